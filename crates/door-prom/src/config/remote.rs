//! Validation of `remote_write` sections.

use super::check::{Checked, Notes, rules, time, url};
use super::requests::{demanding, http};
use super::{Queue, RemoteWrite};
use std::path::Path;
use std::time::Duration;
use synod_prom_yaml::{self as yaml, Section};

/// Default `max_samples_per_send`.
const SEND_SAMPLES: usize = 2_000;
/// Default `max_shards`, the number of concurrent requests.
const SHARDS_MAX: usize = 50;

pub(super) fn remote(
    one: &yaml::RemoteWrite,
    base: &Path,
    number: usize,
    notes: &mut Notes<'_>,
) -> Checked<RemoteWrite> {
    notes.add(one.ignored());
    url(&one.url)?;
    let version2 = match one.protobuf_message.as_deref() {
        None | Some("prometheus.WriteRequest") => false,
        Some("io.prometheus.write.v2.Request") => true,
        Some(other) => return Err(format!("protobuf_message: {other:?} is not known")),
    };
    reserved(&one.headers)?;
    let ways = [("sigv4", one.sigv4), ("azuread", one.azuread), ("google_iam", one.google_iam)];
    let queue = queue(&one.queue_config)?;
    if one.queue_config.capacity.is_some() {
        notes.add(vec!["queue_config.capacity"]);
    }
    let name = if one.name.is_empty() { format!("{number}") } else { one.name.clone() };
    Ok(RemoteWrite {
        name,
        url: one.url.clone(),
        timeout: time(&one.remote_timeout, "remote_timeout", Duration::from_secs(30))?,
        headers: one.headers.clone().into_iter().collect(),
        relabel: rules(&one.write_relabel_configs, "write_relabel_configs")?,
        version2,
        // Remote-write 2.0 always sends native histograms.
        histograms: one.send_native_histograms || version2,
        exemplars: one.send_exemplars,
        queue,
        http: demanding(http(one.http(), base, notes)?, &ways)?,
    })
}

fn queue(said: &yaml::Queue) -> Checked<Queue> {
    let positive = |number: Option<usize>, usual: usize, name: &str| match number {
        Some(0) => Err(format!("queue_config.{name} must be 1 at least")),
        number => Ok(number.unwrap_or(usual)),
    };
    positive(said.capacity, 1, "capacity")?;
    let most = positive(said.max_shards, SHARDS_MAX, "max_shards")?;
    let least = positive(said.min_shards, 1, "min_shards")?;
    if least > most {
        return Err(format!("queue_config.min_shards is {least}, and max_shards only {most}"));
    }
    let ms = Duration::from_millis;
    let first = time(&said.min_backoff, "queue_config.min_backoff", ms(30))?;
    let longest = time(&said.max_backoff, "queue_config.max_backoff", ms(5_000))?;
    if longest < first {
        return Err("queue_config.max_backoff is shorter than min_backoff".into());
    }
    Ok(Queue {
        samples_max: positive(said.max_samples_per_send, SEND_SAMPLES, "max_samples_per_send")?,
        shards: (least, most),
        deadline: time(&said.batch_send_deadline, "queue_config.batch_send_deadline", ms(5_000))?,
        backoff: (first, longest),
        retry_429: said.retry_on_http_429,
        age_max: time(&said.sample_age_limit, "queue_config.sample_age_limit", Duration::ZERO)?,
    })
}

/// Rejects headers that are fixed or that other settings control.
fn reserved(headers: &yaml::Map<String>) -> Checked<()> {
    const FIXED: [&str; 12] = [
        "host",
        "content-encoding",
        "content-length",
        "content-type",
        "user-agent",
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "www-authenticate",
        "accept-encoding",
        "x-prometheus-remote-write-version",
    ];
    for name in headers.keys() {
        let lower = name.to_ascii_lowercase();
        if lower == "authorization" {
            return Err("headers: use basic_auth, authorization or oauth2 to authorise".into());
        }
        if FIXED.contains(&&*lower) {
            return Err(format!("headers: {name:?} is not to be changed"));
        }
    }
    Ok(())
}
