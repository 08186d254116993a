//! Validation of `remote_write` sections.

use super::field_error::FieldError;
use super::http_client::{http, with_unsupported_auth};
use super::validate::{IgnoredFields, Validated, check_url, duration_or, relabel_rules};
use super::{QueueConfig, RemoteWrite};
use std::path::Path;
use std::time::Duration;
use synod_monitor_config::{self as yaml, Section};

/// Default `max_samples_per_send`.
const SAMPLES_PER_SEND: usize = 2_000;
/// Default `max_shards`, the number of concurrent requests.
const SHARDS_MAX: usize = 50;

pub(super) fn build_remote_write(
    raw: &yaml::RemoteWrite,
    base: &Path,
    index: usize,
    ignored: &mut IgnoredFields<'_>,
) -> Validated<RemoteWrite> {
    ignored.add(raw.ignored());
    check_url(&raw.url)?;
    let version2 = match raw.protobuf_message.as_deref() {
        None | Some("prometheus.WriteRequest") => false,
        Some("io.prometheus.write.v2.Request") => true,
        Some(other) => {
            return Err(FieldError::new("protobuf_message", &format!("unknown value {other:?}"))
                .with_value(other));
        }
    };
    check_headers(&raw.headers)?;
    let methods = [("sigv4", raw.sigv4), ("azuread", raw.azuread), ("google_iam", raw.google_iam)];
    let queue = build_queue(&raw.queue_config)?;
    if raw.queue_config.capacity.is_some() {
        ignored.add(vec!["queue_config.capacity"]);
    }
    let name = if raw.name.is_empty() { format!("{index}") } else { raw.name.clone() };
    Ok(RemoteWrite {
        name,
        url: raw.url.clone(),
        timeout: duration_or(&raw.remote_timeout, "remote_timeout", Duration::from_secs(30))?,
        headers: raw.headers.clone().into_iter().collect(),
        relabel: relabel_rules(&raw.write_relabel_configs, "write_relabel_configs")?,
        version2,
        // Remote-write 2.0 always sends native histograms.
        histograms: raw.send_native_histograms || version2,
        exemplars: raw.send_exemplars,
        queue,
        http: with_unsupported_auth(http(raw.http(), base, ignored)?, &methods)?,
    })
}

fn build_queue(raw: &yaml::Queue) -> Validated<QueueConfig> {
    let positive = |number: Option<usize>, default: usize, name: &str| match number {
        Some(0) => {
            let field = format!("queue_config.{name}");
            Err(FieldError::verbatim(&field, &format!("{field} must be at least 1")))
        }
        number => Ok(number.unwrap_or(default)),
    };
    positive(raw.capacity, 1, "capacity")?;
    let max = positive(raw.max_shards, SHARDS_MAX, "max_shards")?;
    let min = positive(raw.min_shards, 1, "min_shards")?;
    if min > max {
        let message = format!("queue_config.min_shards is {min}, but max_shards is only {max}");
        return Err(FieldError::verbatim("queue_config.min_shards", &message));
    }
    let ms = Duration::from_millis;
    let min_backoff = duration_or(&raw.min_backoff, "queue_config.min_backoff", ms(30))?;
    let max_backoff = duration_or(&raw.max_backoff, "queue_config.max_backoff", ms(5_000))?;
    if max_backoff < min_backoff {
        return Err(FieldError::verbatim(
            "queue_config.max_backoff",
            "queue_config.max_backoff is shorter than min_backoff",
        ));
    }
    Ok(QueueConfig {
        samples_max: positive(raw.max_samples_per_send, SAMPLES_PER_SEND, "max_samples_per_send")?,
        shards: (min, max),
        deadline: duration_or(
            &raw.batch_send_deadline,
            "queue_config.batch_send_deadline",
            ms(5_000),
        )?,
        backoff: (min_backoff, max_backoff),
        retry_429: raw.retry_on_http_429,
        age_max: duration_or(
            &raw.sample_age_limit,
            "queue_config.sample_age_limit",
            Duration::ZERO,
        )?,
    })
}

/// Rejects headers that are fixed or that other settings control.
fn check_headers(headers: &yaml::Map<String>) -> Validated<()> {
    const RESERVED: [&str; 12] = [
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
            return Err(FieldError::new(
                "headers",
                "the Authorization header cannot be set here: use basic_auth, authorization or oauth2",
            ));
        }
        if RESERVED.contains(&&*lower) {
            return Err(FieldError::invalid("headers", name, "is reserved and cannot be set"));
        }
    }
    Ok(())
}
