//! The Pushgateway API: batch jobs push groups of metrics, which remain until deleted. A group is
//! persisted before its push is acknowledged, and its samples are appended periodically, as if a
//! gateway were being scraped.

mod admin;

use crate::api::fanout::{Fanout, Peer};
use crate::api::json::text_response;
use crate::api::params::{CancelFlag, Params};
use crate::api::request_limits::{check_delimited, check_text};
use crate::compression::{BODY_BYTES_MAX, decode_body};
use crate::ingest::families::{self, Family};
use crate::memory::{self, LABEL_BYTES, label_bytes};
use crate::monitor::{Monitor, lock_ignoring_poison, now_ms};
use crate::scrape::exposition::{self, parse_labels};
use crate::storage::disk_guard::IngestLevel;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use synod_kv_runtime::memory::{Exhausted, Reservation};
use synod_promql::{Labels, NAME, STALE};

const TEXT: &str = "text/plain; charset=utf-8";
const GROUPS_MAX: usize = 10_000;
/// Timeout for notifying other nodes of a change.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of samples across all groups.
const SAMPLES_MAX: usize = 200_000;
/// Copies of each pushed label in memory: one in its group, and two more while the groups are being
/// saved.
const LABEL_COPIES: usize = 3;
/// Interval at which pushed samples are appended again.
const APPEND_INTERVAL: Duration = Duration::from_secs(15);
/// File header, ending in the format version.
const MAGIC: &str = "synod-pushed-1";

/// Grouping key: the labels in the URL path. A label with an empty value is omitted from the series
/// but still identifies a distinct group.
type GroupingKey = BTreeMap<String, String>;

/// The pushed groups on this node.
#[derive(Default)]
pub(crate) struct Gateway {
    groups: Mutex<Groups>,
    /// The generation of `groups` that is on disk.
    saved_generation: Mutex<u64>,
}

#[derive(Default)]
struct Groups {
    by_key: BTreeMap<GroupingKey, Group>,
    generation: u64,
}

/// The metrics pushed under one grouping key.
#[derive(Clone, Default)]
struct Group {
    families: BTreeMap<String, Family>,
    /// Times of the last successful and last failed push, in Unix seconds.
    pushed_at: f64,
    failed_at: f64,
}

/// The on-disk form of a group.
#[derive(Serialize, Deserialize)]
struct StoredGroup {
    labels: GroupingKey,
    pushed: f64,
    failed: f64,
    families: BTreeMap<String, StoredFamily>,
}

#[derive(Serialize, Deserialize)]
struct StoredFamily {
    kind: String,
    help: String,
    /// Labels and the value's bit pattern.
    samples: Vec<(BTreeMap<String, String>, u64)>,
}

type HttpError = (StatusCode, String);

/// A rejected push.
struct Rejection {
    status: StatusCode,
    reason: String,
    /// Whether to record the failure time on the group: the push parsed but was not acceptable.
    record_failure: bool,
}

impl Rejection {
    fn malformed(reason: impl Into<String>) -> Rejection {
        Rejection { status: StatusCode::BAD_REQUEST, reason: reason.into(), record_failure: false }
    }

    fn exhausted(reason: Exhausted) -> Rejection {
        let status = memory::status(reason, StatusCode::PAYLOAD_TOO_LARGE);
        Rejection { status, ..Rejection::malformed(reason.to_string()) }
    }

    fn invalid(reason: impl Into<String>) -> Rejection {
        Rejection { record_failure: true, ..Rejection::malformed(reason) }
    }
}

/// Handles a request to `/metrics/job…`.
pub(crate) fn handle(monitor: &Monitor, request: &Request<Bytes>) -> Response<Bytes> {
    match apply_request(monitor, request) {
        Ok(status) => text_response(status, TEXT, String::new()),
        Err((status, reason)) => text_response(status, TEXT, reason + "\n"),
    }
}

fn apply_request(monitor: &Monitor, request: &Request<Bytes>) -> Result<StatusCode, HttpError> {
    let bad_request = |reason: String| (StatusCode::BAD_REQUEST, reason);
    let key = parse_grouping_key(request.uri().path()).map_err(bad_request)?;
    let form = Params::new(request.uri().query().unwrap_or_default(), &[]);
    let gateway = monitor.gateway();
    let now = now_ms();
    let mut reservation = Reservation::default();
    let (ended, forgotten, status) = match *request.method() {
        Method::PUT | Method::POST => {
            monitor
                .check_disk_space(false)
                .map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason))?;
            let replace_all = request.method() == Method::PUT;
            let names = match apply_push(monitor, request, &key, replace_all, now, &mut reservation)
            {
                Ok(names) => names,
                Err(rejection) => {
                    if rejection.record_failure {
                        gateway.record_failure(&key, now);
                        append(monitor, &key, &[], now);
                        gateway.save(monitor.pushed_file()).map_err(internal)?;
                    }
                    return Err((rejection.status, rejection.reason));
                }
            };
            (Vec::new(), (!replace_all).then_some(names), StatusCode::OK)
        }
        Method::DELETE => match form.get("families") {
            // Another node accepted a newer push of these families.
            Some(names) => {
                let names: Vec<&str> = names.split(',').collect();
                (gateway.remove_families(&key, &names), None, StatusCode::ACCEPTED)
            }
            None => (gateway.delete(&key), None, StatusCode::ACCEPTED),
        },
        // Unreachable: the router allows no other method.
        _ => return Err((StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed".into())),
    };
    if !ended.is_empty() {
        append(monitor, &key, &ended, now);
    }
    gateway.save(monitor.pushed_file()).map_err(internal)?;
    if form.get("nodes") != Some("local") {
        notify_peers(monitor, request.uri().path(), forgotten.as_deref());
    }
    Ok(status)
}

/// Applies a push atomically and returns the names of its families.
fn apply_push(
    monitor: &Monitor,
    request: &Request<Bytes>,
    key: &GroupingKey,
    replace_all: bool,
    now: i64,
    reservation: &mut Reservation,
) -> Result<Vec<String>, Rejection> {
    let new = parse_push(request, key, reservation)?;
    let kept_bytes = monitor.gateway().kept_bytes(key, &new, replace_all);
    reservation.grow(kept_bytes * LABEL_COPIES).map_err(Rejection::exhausted)?;
    let names = new.keys().cloned().collect();
    let mut acquired = Vec::new();
    // Create the series first, so that the client is informed if a limit is hit.
    let mut samples = new.values().flat_map(|family| &family.samples);
    let acquire_result = samples.try_for_each(|(labels, _)| match monitor.pushed_series(labels) {
        Ok(id) => {
            acquired.push(id);
            Ok(())
        }
        Err((status, reason)) => {
            Err(Rejection { status, ..Rejection::invalid(format!("{labels}: {reason}")) })
        }
    });
    let pushed = acquire_result.and_then(|()| {
        let ended =
            monitor.gateway().push(key, new, replace_all, now).map_err(Rejection::invalid)?;
        append(monitor, key, &ended, now);
        Ok(names)
    });
    monitor.release(&acquired);
    pushed
}

/// Asks the other nodes to delete their copy of the group, or only the given families, because the
/// latest push wins on whichever node it arrives. Unreachable nodes are logged.
fn notify_peers(monitor: &Monitor, path: &str, families: Option<&[String]>) {
    let fanout =
        Fanout::new(monitor, false, &CancelFlag::default(), Instant::now() + NOTIFY_TIMEOUT);
    let mut query = form_urlencoded::Serializer::new(String::from("nodes=local"));
    if let Some(names) = families {
        query.append_pair("families", &names.join(","));
    }
    let query = query.finish();
    let delete_request =
        |peer: &Peer| Request::delete(format!("{}{path}?{query}", peer.url)).body(Bytes::new());
    fanout.broadcast(delete_request, |_| Ok(()));
    for warning in fanout.warnings() {
        tracing::warn!(
            path,
            error = warning,
            "cannot remove a pushed group from another node, which may still serve its old samples"
        );
    }
}

fn internal(reason: String) -> HttpError {
    (StatusCode::INTERNAL_SERVER_ERROR, reason)
}

/// Validates a push without storing it, and returns its number of families.
pub fn validate_push(request: &Request<Bytes>) -> Result<usize, String> {
    let key = parse_grouping_key(request.uri().path())?;
    parse_push(request, &key, &mut Reservation::default())
        .map(|families| families.len())
        .map_err(|rejection| rejection.reason)
}

/// Parses the grouping key from `/metrics/job/J{/L/V}`. A label name ending in `@base64` has an
/// encoded value.
fn parse_grouping_key(path: &str) -> Result<GroupingKey, String> {
    let mut parts = path.strip_prefix("/metrics/").unwrap_or_default().split('/');
    let mut labels = GroupingKey::new();
    while let Some(name) = parts.next() {
        let decoded = |part: &str| {
            let text = percent_decode_str(part).decode_utf8();
            text.map(|t| t.into_owned()).map_err(|_| format!("{part:?} is not UTF-8"))
        };
        let name = decoded(name)?;
        let value = match parts.next() {
            Some(value) => value,
            // Allow a trailing slash.
            None if name.is_empty() && !labels.is_empty() => break,
            None => return Err(format!("label {name:?} in the URL has no value")),
        };
        let (name, value) = match name.strip_suffix("@base64") {
            Some(name) => (name.to_owned(), base64(value)?),
            None => (name, decoded(value)?),
        };
        let is_valid_name = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            && name.starts_with(|c: char| !c.is_ascii_digit());
        if !is_valid_name || name == NAME || name.starts_with("__") {
            return Err(format!("invalid label name {name:?} in the URL"));
        }
        if labels.is_empty() && (name != "job" || value.is_empty()) {
            return Err("the path must begin with /metrics/job/NAME, with a non-empty name".into());
        }
        labels.insert(name, value);
    }
    Ok(labels)
}

fn base64(text: &str) -> Result<String, String> {
    use base64::Engine;
    // An empty value is encoded as padding only.
    let text = text.trim_end_matches('=');
    let bytes = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(text);
    let bytes = bytes.map_err(|e| format!("base64 {text:?}: {e}"))?;
    String::from_utf8(bytes).map_err(|_| format!("base64 {text:?} is not UTF-8"))
}

/// Parses the families of a push and adds the grouping labels to each series.
fn parse_push(
    request: &Request<Bytes>,
    key: &GroupingKey,
    reservation: &mut Reservation,
) -> Result<BTreeMap<String, Family>, Rejection> {
    let content_type_header =
        request.headers().get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
    let content_type = content_type_header.unwrap_or_default();
    let to_rejection = |(status, reason): (StatusCode, String)| Rejection {
        status,
        ..Rejection::malformed(reason)
    };
    let body =
        decode_body(request.headers(), request.body(), BODY_BYTES_MAX).map_err(to_rejection)?;
    let parsed = if content_type.starts_with("application/vnd.google.protobuf") {
        check_delimited(&body).map_err(to_rejection)?;
        families::decode(&body, reservation)
    } else {
        check_text(&body, b"\n").map_err(to_rejection)?;
        // Pushed files may be in any encoding that editors and shells produce.
        let text =
            synod_formats::decode_text(&body).map_err(|e| Rejection::malformed(e.to_string()))?;
        parse_text(&text, content_type.starts_with("application/openmetrics-text"))
    };
    let (mut families, has_timestamp) = parsed.map_err(|reason| {
        reservation.refusal().map_or_else(|| Rejection::malformed(reason), Rejection::exhausted)
    })?;
    if has_timestamp {
        return Err(Rejection::invalid("pushed metrics must not have timestamps"));
    }
    let key_bytes: usize = key.iter().map(|(n, v)| n.len() + v.len() + LABEL_BYTES).sum();
    for (labels, _) in families.values().flat_map(|family| &family.samples) {
        let bytes = (label_bytes(labels) + key_bytes) * LABEL_COPIES;
        reservation.grow(bytes).map_err(Rejection::exhausted)?;
    }
    let mut seen = BTreeSet::new();
    for family in families.values_mut() {
        for (labels, _) in &mut family.samples {
            let grouping = key.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            *labels = Labels::new(labels.iter().chain(grouping));
            if !seen.insert(labels.clone()) {
                return Err(Rejection::invalid(format!(
                    "series {labels} is pushed twice in the same request"
                )));
            }
        }
    }
    Ok(families)
}

/// Parses the text format into families. Also returns whether any sample has a timestamp.
fn parse_text(text: &str, openmetrics: bool) -> Result<(BTreeMap<String, Family>, bool), String> {
    let mut lines = Vec::new();
    let mut families = BTreeMap::<String, Family>::new();
    let mut has_timestamp = false;
    let sample = |line: exposition::SampleLine<'_>| {
        has_timestamp |= line.timestamp_ms.is_some();
        lines.push((parse_labels(line.series)?, line.value));
        Ok(())
    };
    exposition::parse(text, openmetrics, sample, |keyword, name, argument| {
        let family = families.entry(name.to_owned()).or_default();
        match keyword {
            "TYPE" => family.kind = argument.to_owned(),
            "HELP" => family.help = argument.to_owned(),
            _ => {}
        }
    })
    .map_err(|e| e.to_string())?;
    for (labels, value) in lines {
        let name =
            families::family_of(labels.get(NAME), |name| families.get(name).map(|f| &*f.kind));
        families.entry(name).or_default().samples.push((labels, value));
    }
    families.retain(|_, family| !family.samples.is_empty());
    Ok((families, has_timestamp))
}

impl Gateway {
    /// Returns the size in bytes of the stored labels that a push does not replace.
    fn kept_bytes(
        &self,
        key: &GroupingKey,
        new: &BTreeMap<String, Family>,
        replace_all: bool,
    ) -> usize {
        let groups = lock_ignoring_poison(&self.groups);
        let mut bytes = 0;
        for (other, group) in &groups.by_key {
            for (name, family) in &group.families {
                let replaced = other == key && (replace_all || new.contains_key(name));
                if !replaced {
                    bytes += family.samples.iter().map(|(l, _)| label_bytes(l)).sum::<usize>();
                }
            }
        }
        bytes
    }

    /// Stores a push and returns the series that it removed.
    fn push(
        &self,
        key: &GroupingKey,
        new: BTreeMap<String, Family>,
        replace_all: bool,
        now: i64,
    ) -> Result<Vec<Labels>, String> {
        let mut groups = lock_ignoring_poison(&self.groups);
        for (name, family) in &new {
            let other = groups.by_key.iter().filter(|(k, _)| *k != key);
            let other = other.filter_map(|(_, g)| g.families.get(name));
            let kind = |f: &Family| match &*f.kind {
                "untyped" | "unknown" => String::new(),
                kind => kind.to_owned(),
            };
            if let Some(other) = other.into_iter().find(|o| kind(o) != kind(family)) {
                return Err(format!(
                    "{name} has type {:?} in this push, but type {:?} in another pushed group",
                    family.kind, other.kind
                ));
            }
        }
        let before = groups.by_key.get(key).cloned().unwrap_or_default();
        let mut after = if replace_all { BTreeMap::new() } else { before.families.clone() };
        after.extend(new);
        let count =
            |f: &BTreeMap<String, Family>| f.values().map(|f| f.samples.len()).sum::<usize>();
        let other_samples: usize =
            groups.by_key.iter().filter(|(k, _)| *k != key).map(|(_, g)| count(&g.families)).sum();
        if other_samples + count(&after) > SAMPLES_MAX {
            return Err(format!(
                "this push would exceed the limit of {SAMPLES_MAX} pushed samples"
            ));
        }
        let series_labels = |families: &BTreeMap<String, Family>| -> BTreeSet<Labels> {
            families.values().flat_map(|f| f.samples.iter().map(|(l, _)| l.clone())).collect()
        };
        let ended =
            series_labels(&before.families).difference(&series_labels(&after)).cloned().collect();
        if groups.by_key.len() >= GROUPS_MAX && !groups.by_key.contains_key(key) {
            return Err(format!("the limit of {GROUPS_MAX} pushed groups is reached"));
        }
        let group =
            Group { families: after, pushed_at: now as f64 / 1e3, failed_at: before.failed_at };
        groups.by_key.insert(key.clone(), group);
        groups.generation += 1;
        Ok(ended)
    }

    /// Records a failed push, creating the group if necessary.
    fn record_failure(&self, key: &GroupingKey, now: i64) {
        let mut groups = lock_ignoring_poison(&self.groups);
        if groups.by_key.len() < GROUPS_MAX || groups.by_key.contains_key(key) {
            groups.by_key.entry(key.clone()).or_default().failed_at = now as f64 / 1e3;
            groups.generation += 1;
        }
    }

    /// Removes the named families and the push times from a group. Returns the series that ended.
    fn remove_families(&self, key: &GroupingKey, names: &[&str]) -> Vec<Labels> {
        let mut groups = lock_ignoring_poison(&self.groups);
        let Some(group) = groups.by_key.get_mut(key) else { return Vec::new() };
        let before: Vec<Labels> = group.samples(key).into_iter().map(|(l, _)| l).collect();
        group.families.retain(|name, _| !names.contains(&&**name));
        (group.pushed_at, group.failed_at) = (0.0, 0.0);
        let after: BTreeSet<Labels> = if group.families.is_empty() {
            BTreeSet::new()
        } else {
            group.samples(key).into_iter().map(|(l, _)| l).collect()
        };
        if group.families.is_empty() {
            groups.by_key.remove(key);
        }
        groups.generation += 1;
        before.into_iter().filter(|labels| !after.contains(labels)).collect()
    }

    fn delete(&self, key: &GroupingKey) -> Vec<Labels> {
        let mut groups = lock_ignoring_poison(&self.groups);
        let Some(removed) = groups.by_key.remove(key) else { return Vec::new() };
        groups.generation += 1;
        removed.samples(key).into_iter().map(|(labels, _)| labels).collect()
    }

    /// Persists the groups if they have changed. Concurrent callers share one write.
    fn save(&self, file: PathBuf) -> Result<(), String> {
        let min_generation = lock_ignoring_poison(&self.groups).generation;
        let mut saved = lock_ignoring_poison(&self.saved_generation);
        if *saved >= min_generation {
            return Ok(());
        }
        let (text, generation) = {
            let groups = lock_ignoring_poison(&self.groups);
            (groups.to_text(), groups.generation)
        };
        write_atomically(&file, &text).map_err(|e| format!("writing {}: {e}", file.display()))?;
        *saved = generation;
        Ok(())
    }

    /// Loads the groups from `file`. A corrupt file is moved aside.
    pub fn load(&self, file: &Path) {
        let text = match std::fs::read_to_string(file) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return,
            Err(e) => {
                return tracing::error!(file = %file.display(), error = %e, "cannot read the pushed metrics file");
            }
        };
        match Groups::parse_text(&text) {
            Ok(groups) => *lock_ignoring_poison(&self.groups) = groups,
            Err(reason) => {
                let quarantine_path = file.with_extension(format!("damaged-{}", now_ms() / 1_000));
                let moved = std::fs::rename(file, &quarantine_path);
                tracing::error!(
                    file = %file.display(),
                    error = reason,
                    aside = %match moved {
                        Ok(()) => quarantine_path.display().to_string(),
                        Err(e) => format!("cannot move the file: {e}"),
                    },
                    "the pushed metrics file is corrupt; starting with no pushed metrics"
                );
            }
        }
    }
}

fn write_atomically(file: &Path, text: &str) -> std::io::Result<()> {
    use std::io::Write;
    let temp_path = file.with_extension("new");
    let mut temp_file = std::fs::File::create(&temp_path)?;
    temp_file.write_all(text.as_bytes())?;
    temp_file.sync_all()?;
    std::fs::rename(&temp_path, file)?;
    let dir = file.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::File::open(dir)?.sync_all()
}

fn pairs(labels: &Labels) -> BTreeMap<String, String> {
    labels.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect()
}

fn from_pairs(pairs: BTreeMap<String, String>) -> Labels {
    Labels::new(pairs)
}

impl Groups {
    /// Serialises the groups as a header line with a checksum, followed by JSON.
    fn to_text(&self) -> String {
        let stored = |(labels, group): (&GroupingKey, &Group)| StoredGroup {
            labels: labels.clone(),
            pushed: group.pushed_at,
            failed: group.failed_at,
            families: group.families.iter().map(|(n, f)| (n.clone(), stored_family(f))).collect(),
        };
        let stored_groups: Vec<StoredGroup> = self.by_key.iter().map(stored).collect();
        let json = serde_json::to_string(&stored_groups).unwrap_or_default();
        format!("{MAGIC} {:08x}\n{json}\n", synod_base::crc32c(json.as_bytes()))
    }

    fn parse_text(text: &str) -> Result<Groups, String> {
        let (head, json) = text.split_once('\n').ok_or("the file is truncated")?;
        let json = json.trim_end_matches('\n');
        let checksum = head.strip_prefix(MAGIC).ok_or("unsupported format version")?.trim();
        if u32::from_str_radix(checksum, 16) != Ok(synod_base::crc32c(json.as_bytes())) {
            return Err("checksum mismatch".into());
        }
        let stored_groups: Vec<StoredGroup> =
            serde_json::from_str(json).map_err(|e| e.to_string())?;
        let group = |s: StoredGroup| {
            let families = s.families.into_iter().map(|(n, f)| (n, load_family(f))).collect();
            (s.labels, Group { families, pushed_at: s.pushed, failed_at: s.failed })
        };
        Ok(Groups { by_key: stored_groups.into_iter().map(group).collect(), generation: 0 })
    }
}

fn stored_family(family: &Family) -> StoredFamily {
    let sample = |(labels, value): &(Labels, f64)| (pairs(labels), value.to_bits());
    StoredFamily {
        kind: family.kind.clone(),
        help: family.help.clone(),
        samples: family.samples.iter().map(sample).collect(),
    }
}

fn load_family(family: StoredFamily) -> Family {
    let samples = family.samples.into_iter().map(|(l, bits)| (from_pairs(l), f64::from_bits(bits)));
    Family { kind: family.kind, help: family.help, samples: samples.collect() }
}

impl Group {
    /// Returns the group's samples, including the push time metrics.
    fn samples(&self, key: &GroupingKey) -> Vec<(Labels, f64)> {
        let mut samples: Vec<(Labels, f64)> =
            self.families.values().flat_map(|f| f.samples.iter().cloned()).collect();
        samples.extend(self.time_metrics(key));
        samples
    }

    /// Returns the metrics for the last push time and last failure time. They are omitted once
    /// another node has accepted a later push, because that node reports them.
    fn time_metrics(&self, key: &GroupingKey) -> Vec<(Labels, f64)> {
        let labels = from_pairs(key.clone());
        let make_sample = |name: &str, value: f64| (labels.with(NAME, name), value);
        let pushed =
            (self.pushed_at > 0.0).then(|| make_sample("push_time_seconds", self.pushed_at));
        let was_pushed = self.pushed_at > 0.0 || self.failed_at > 0.0;
        let failed = was_pushed.then(|| make_sample("push_failure_time_seconds", self.failed_at));
        pushed.into_iter().chain(failed).collect()
    }
}

/// Appends a group's samples, and staleness markers for the series in `ended`.
fn append(monitor: &Monitor, key: &GroupingKey, ended: &[Labels], now: i64) {
    let group = lock_ignoring_poison(&monitor.gateway().groups).by_key.get(key).cloned();
    let mut samples = group.map(|g| g.samples(key)).unwrap_or_default();
    if let Some(group) = lock_ignoring_poison(&monitor.gateway().groups).by_key.get(key) {
        for (name, family) in &group.families {
            monitor.set_metadata("TYPE", name, &family.kind);
            monitor.set_metadata("HELP", name, &family.help);
        }
    }
    samples.extend(ended.iter().map(|labels| (labels.clone(), STALE)));
    let mut resolved = Vec::with_capacity(samples.len());
    for (labels, value) in samples {
        match monitor.series(&labels) {
            Ok(id) => resolved.push((id, value)),
            Err(reason) => {
                tracing::warn!(series = %labels, error = %reason, "a pushed series was refused")
            }
        }
    }
    // `append` logs any rejected samples.
    monitor.append(now, &resolved);
    monitor.release(&resolved.iter().map(|(id, _)| *id).collect::<Vec<_>>());
}

/// Periodically appends the samples of all groups.
pub(crate) async fn append_loop(monitor: Monitor) {
    let mut ticker = tokio::time::interval(APPEND_INTERVAL);
    loop {
        ticker.tick().await;
        if !monitor.is_ready() || monitor.0.disk_guard.level() != IngestLevel::All {
            continue;
        }
        let keys: Vec<GroupingKey> =
            lock_ignoring_poison(&monitor.gateway().groups).by_key.keys().cloned().collect();
        // Use one timestamp for all groups, so the first group wins if several have the same
        // series.
        let now = now_ms();
        for key in keys {
            append(&monitor, &key, &[], now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_path_is_parsed_into_grouping_key() {
        let parse_key = |path: &str| {
            let pairs = parse_grouping_key(path)?
                .into_iter()
                .map(|(name, value)| format!("{name}={value}"));
            Ok::<_, String>(pairs.collect::<Vec<_>>().join(" "))
        };
        assert_eq!(parse_key("/metrics/job/a").as_deref(), Ok("job=a"));
        assert_eq!(
            parse_key("/metrics/job/some%20job/instance/x").as_deref(),
            Ok("instance=x job=some job")
        );
        assert_eq!(
            parse_key("/metrics/job/d/path@base64/L3Zhci90bXA").as_deref(),
            Ok("job=d path=/var/tmp")
        );
        // A label with an empty value is part of the grouping key too.
        assert_eq!(
            parse_key("/metrics/job@base64/YQ==/none@base64/=").as_deref(),
            Ok("job=a none=")
        );
        for bad in ["/metrics/job/", "/metrics/jobs/a", "/metrics/job/a/x", "/metrics/job/a/1/2"] {
            assert!(parse_key(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn pushed_groups_are_restored_from_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pushed");
        let key = GroupingKey::from([
            ("job".to_owned(), "a".to_owned()),
            ("zone".to_owned(), String::new()),
        ]);
        let text = "# TYPE t counter\nt{l=\"1\"} NaN\nu 0.1\n";
        let gateway = Gateway::default();
        let (families, _) = parse_text(text, false).unwrap();
        gateway.push(&key, families, true, 1_500).unwrap();
        gateway.save(file.clone()).unwrap();
        let reloaded = Gateway::default();
        reloaded.load(&file);
        let dump = |g: &Gateway| {
            format!("{:?}", lock_ignoring_poison(&g.groups).by_key[&key].samples(&key))
        };
        assert_eq!(dump(&reloaded), dump(&gateway));
        // A flipped bit is detected, and the corrupt file is kept for inspection.
        let mut bytes = std::fs::read(&file).unwrap();
        let last = bytes.len() - 10;
        bytes[last] ^= 1;
        std::fs::write(&file, bytes).unwrap();
        let reloaded = Gateway::default();
        reloaded.load(&file);
        assert!(lock_ignoring_poison(&reloaded.groups).by_key.is_empty());
        assert!(!file.exists() && std::fs::read_dir(dir.path()).unwrap().count() == 1);
    }
}
