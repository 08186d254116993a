//! OTLP metrics over HTTP, in protobuf or JSON (`opentelemetry.proto.collector.metrics.v1`).
//!
//! Names are translated to Prometheus conventions: invalid characters become underscores, and the
//! unit and `_total` are appended. A resource's `service.namespace/service.name` becomes `job`,
//! `service.instance.id` becomes `instance`, and its other attributes go into `target_info`. Delta
//! points are accumulated, starting from zero whenever the node starts. Their series carry the
//! node's name as a label, because one sender's points may reach several nodes, each of which holds
//! only a partial sum.

use crate::api::json::format_float;
use crate::config::{OtlpConfig, OtlpNaming};
use crate::ingest::otlp_exponential::{ExponentialPoint, to_native};
use crate::ingest::otlp_http::{Outcome, checked_body, is_json, reserve, respond};
use crate::ingest::otlp_json;
use crate::ingest::otlp_names::{label_name, metric_name};
use crate::ingest::otlp_size::{IDENTITY, expanded_bytes};
use crate::ingest::otlp_wire::{
    AnyValue, Data, ExportRequest, HistogramData, HistogramPoint, KeyValue, Metric, NumberData,
    PartialSuccess, PointExemplar, Scope, SummaryPoint, Value,
};
use crate::monitor::{Monitor, now_ms};
use crate::scrape::deployed;
use crate::storage::rejections::status_of;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use synod_kv_runtime::memory::Reservation;
use synod_promql::{Histogram, Labels, NAME, STALE};
use synod_tsdb::{AppendError, EXEMPLAR_CHARS_MAX, Exemplar, SeriesId};

/// Maximum number of accumulated delta series.
const DELTA_SERIES_MAX: usize = 200_000;

/// Running sum of each delta series, with the timestamp of its latest point.
#[derive(Default)]
pub(crate) struct DeltaSums(Mutex<HashMap<Labels, (i64, f64)>>);

const DELTA: i32 = 1;
/// The label that distinguishes each node's partial sum of a delta series.
const NODE: &str = "synod_node";
/// Data point flag for "no recorded value", which becomes a staleness marker.
const NO_VALUE: u32 = 1;

/// The container that has sent a request, as an extension of that request. Its series are treated
/// like those that are scraped from it, whatever its resource says.
#[derive(Clone, Debug)]
pub struct SeriesOwner {
    pub application: String,
    pub service: String,
    pub task: String,
}

/// Handles `POST /api/v1/otlp/v1/metrics`.
pub(crate) fn handle(monitor: &Monitor, request: &Request<Bytes>) -> Response<Bytes> {
    respond(is_json(request.headers()), "rejectedDataPoints", export(monitor, request))
}

/// Ingests a request. Returns a partial success if any points were rejected.
fn export(monitor: &Monitor, request: &Request<Bytes>) -> Outcome {
    monitor.check_disk_space(false).map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason))?;

    let body = checked_body(request)?;
    let exported = if is_json(request.headers()) {
        otlp_json::parse_request(&body)
    } else {
        ExportRequest::decode(body).map_err(|e| e.to_string())
    };
    let exported = exported.map_err(|reason| (StatusCode::BAD_REQUEST, reason))?;

    let mut reservation = Reservation::default();
    reserve(&mut reservation, expanded_bytes(&exported, &monitor.config().otlp))?;

    let batch = ingest_export(monitor, exported, request.extensions().get::<SeriesOwner>());
    match batch.rejected.len() as i64 {
        0 => Ok(None),
        // The sender retries the whole request, and accepted points are recognised as duplicates.
        _ if batch.retryable => Err((StatusCode::SERVICE_UNAVAILABLE, batch.reason)),
        rejected_data_points => {
            Ok(Some(PartialSuccess { rejected_data_points, error_message: batch.reason }))
        }
    }
}

/// The number of a data point in the request, or `None` for a derived sample such as `target_info`.
type PointId = Option<u32>;

/// Samples and rejections collected from a request.
#[derive(Default)]
struct OtlpBatch {
    by_time: BTreeMap<i64, Vec<(Labels, f64, PointId)>>,
    histograms: BTreeMap<i64, Vec<(Labels, Histogram, PointId)>>,
    exemplars: Vec<(Labels, Exemplar, PointId)>,
    /// Number of points so far, which is also the number of the current point.
    points: u32,
    rejected: BTreeSet<u32>,
    reason: String,
    /// Whether any rejection is retryable.
    retryable: bool,
    /// The application that is charged for the series, if a container has sent them.
    application: Option<String>,
}

/// Labels shared by all series of a resource and scope.
#[derive(Clone, Default)]
struct BaseLabels {
    /// Labels that override point attributes.
    overrides: Labels,
    /// Promoted resource attributes, which point attributes override.
    promoted: Labels,
    naming: OtlpNaming,
}

impl BaseLabels {
    fn with(&self, name: &str, value: &str) -> BaseLabels {
        BaseLabels { overrides: self.overrides.with(name, value), ..self.clone() }
    }

    /// Returns the labels for a point. Values of attributes that map to the same name are joined
    /// with semicolons.
    fn labels_for(&self, attributes: &[KeyValue]) -> Labels {
        let mut sorted: Vec<&KeyValue> = attributes.iter().collect();
        sorted.sort_by(|a, b| a.key.cmp(&b.key));
        let mut joined = BTreeMap::<String, String>::new();
        for attribute in sorted {
            let value = joined.entry(label_name(&attribute.key, self.naming)).or_default();
            if !value.is_empty() {
                value.push(';');
            }
            value.push_str(&attribute.value.as_ref().map(attribute_text).unwrap_or_default());
        }
        let pairs = joined.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let non_empty = pairs.filter(|(_, value)| !value.is_empty());
        Labels::new(self.promoted.iter().chain(non_empty).chain(self.overrides.iter()))
    }
}

impl OtlpBatch {
    /// Advances to the next point.
    fn next_point(&mut self) {
        self.points += 1;
    }

    /// Rejects a point. It counts once, even if it maps to several series.
    fn reject(&mut self, point: PointId, reason: impl FnOnce() -> String) {
        if self.reason.is_empty() {
            self.reason = reason();
        }
        self.rejected.extend(point);
    }

    fn reject_current(&mut self, reason: impl FnOnce() -> String) {
        self.reject(Some(self.points), reason);
    }

    fn add(&mut self, timestamp_ms: i64, labels: Labels, value: f64) {
        self.by_time.entry(timestamp_ms).or_default().push((labels, value, Some(self.points)));
    }

    /// Records the current point's exemplars. `series` maps an exemplar's value to the labels of
    /// its series.
    fn add_exemplars(
        &mut self,
        timestamp_ms: i64,
        point_exemplars: &[PointExemplar],
        series: impl Fn(f64) -> Labels,
    ) {
        let point = Some(self.points);
        for raw in point_exemplars {
            let exemplar = convert_exemplar(raw, timestamp_ms);
            self.exemplars.push((series(exemplar.value), exemplar, point));
        }
    }
}

/// Converts an exemplar. Its labels are the trace ID, the span ID and as many attributes as fit.
fn convert_exemplar(raw: &PointExemplar, default_timestamp_ms: i64) -> Exemplar {
    let trace = synod_base::hex(&raw.trace_id);
    let span = synod_base::hex(&raw.span_id);
    let mut labels = Labels::new([("trace_id", &*trace), ("span_id", &*span)]);
    let chars = |n: &str, v: &str| n.chars().count() + v.chars().count();
    let mut used: usize = labels.iter().map(|(n, v)| chars(n, v)).sum();
    for (name, value) in BaseLabels::default().labels_for(&raw.filtered_attributes).iter() {
        used += chars(name, value);
        if used > EXEMPLAR_CHARS_MAX {
            break;
        }
        labels = labels.with(name, value);
    }
    let value = raw.as_double.or(raw.as_int.map(|i| i as f64)).unwrap_or(0.0);
    let timestamp_ms = if raw.time_unix_nano == 0 {
        default_timestamp_ms
    } else {
        nanos_to_ms(raw.time_unix_nano)
    };
    Exemplar { labels, value, timestamp_ms }
}

/// Ingests the acceptable points and returns the rejections.
fn ingest_export(
    monitor: &Monitor,
    exported: ExportRequest,
    owner: Option<&SeriesOwner>,
) -> OtlpBatch {
    let application = owner.map(|owner| owner.application.clone());
    let mut batch = OtlpBatch { application, ..OtlpBatch::default() };
    let config = monitor.config();
    for resource in exported.resource_metrics {
        let attributes = resource.resource.map(|r| r.attributes).unwrap_or_default();
        let (base, info) = resource_labels(&attributes, &config.otlp, owner);
        let mut latest = 0;
        for part in resource.scope_metrics {
            let scope = part.scope.filter(|scope| config.otlp.scopes && !scope.name.is_empty());
            let base = match scope {
                Some(scope) => scope_labels(&base, &scope, &part.schema_url),
                None => base.clone(),
            };
            for metric in part.metrics {
                latest = latest.max(add_metric(monitor, &mut batch, &base, metric));
            }
        }
        if let Some(info) = info.filter(|_| latest > 0) {
            batch.by_time.entry(latest).or_default().push((info, 1.0, None));
        }
    }
    let by_time = std::mem::take(&mut batch.by_time);
    let histograms = std::mem::take(&mut batch.histograms);
    let times: BTreeSet<i64> = by_time.keys().chain(histograms.keys()).copied().collect();
    for timestamp in times {
        let numbers = by_time.get(&timestamp).map_or(&[][..], |rows| rows);
        let histograms = histograms.get(&timestamp).map_or(&[][..], |rows| rows);
        append(monitor, &mut batch, timestamp, numbers, histograms);
    }
    for (series, exemplar, point) in std::mem::take(&mut batch.exemplars) {
        if point.is_some_and(|point| batch.rejected.contains(&point)) {
            continue;
        }
        if let Err(reason) = monitor.add_exemplar(&series, exemplar) {
            tracing::debug!(%series, error = %reason, "an exemplar was refused");
        }
    }
    batch
}

/// Appends the samples of one timestamp.
fn append(
    monitor: &Monitor,
    batch: &mut OtlpBatch,
    timestamp_ms: i64,
    numbers: &[(Labels, f64, PointId)],
    histograms: &[(Labels, Histogram, PointId)],
) {
    if let Some(application) = &batch.application {
        let rows = numbers.iter().map(|(labels, _, point)| (labels, *point));
        let rows = rows.chain(histograms.iter().map(|(labels, _, point)| (labels, *point)));

        if let Err(reason) = monitor.admit_series(application, rows.clone().map(|row| row.0)) {
            return rows.for_each(|(_, point)| batch.reject(point, || reason.clone()));
        }
    }

    let mut points: HashMap<SeriesId, PointId> = HashMap::new();
    let is_charged = batch.application.is_some();
    let explain = |reason: AppendError| (status_of(&reason), reason.to_string());
    let acquire = |labels| match is_charged {
        true => monitor.series(labels).map_err(explain),
        false => monitor.pushed_series(labels),
    };
    let mut reject = |labels: &Labels, point: PointId, (status, reason): (StatusCode, String)| {
        // Rejections of derived samples are not reported to the sender.
        if point.is_some() {
            batch.retryable |= status == StatusCode::SERVICE_UNAVAILABLE;
            batch.reject(point, || format!("series {labels}: {reason}"));
        }
    };
    let mut floats = Vec::with_capacity(numbers.len());
    for (labels, value, point) in numbers {
        match acquire(labels) {
            Ok(id) => {
                points.insert(id, *point);
                floats.push((id, *value));
            }
            Err(reason) => reject(labels, *point, reason),
        }
    }
    let mut natives = Vec::with_capacity(histograms.len());
    for (labels, histogram, point) in histograms {
        match acquire(labels) {
            Ok(id) => {
                points.insert(id, *point);
                natives.push((id, Arc::new(histogram.clone())));
            }
            Err(reason) => reject(labels, *point, reason),
        }
    }
    let rejected = monitor.append(timestamp_ms, &floats);
    for (id, reason) in
        rejected.into_iter().chain(monitor.append_histograms(timestamp_ms, &natives))
    {
        let labels = monitor.head().labels(id).unwrap_or_default();
        reject(&labels, points.get(&id).copied().flatten(), explain(reason));
    }
    let acquired: Vec<SeriesId> =
        floats.iter().map(|(id, _)| *id).chain(natives.iter().map(|(id, _)| *id)).collect();
    if let Some(application) = &batch.application {
        monitor.0.shares.charge(application, &acquired);
    }
    monitor.release(&acquired);
}

/// Returns a resource's shared labels and its `target_info` series.
fn resource_labels(
    attributes: &[KeyValue],
    otlp: &OtlpConfig,
    owner: Option<&SeriesOwner>,
) -> (BaseLabels, Option<Labels>) {
    let get = |key: &str| {
        let found = attributes.iter().find(|a| a.key == key);
        found.and_then(|a| a.value.as_ref()).map(attribute_text).unwrap_or_default()
    };
    let space = get("service.namespace");
    let name = get("service.name");
    let job = if space.is_empty() { name } else { format!("{space}/{name}") };
    let instance = get("service.instance.id");
    let overrides = match owner {
        None => Labels::new([("job", job), ("instance", instance)]),
        // The processes of one container count separately, so `instance` stays theirs.
        Some(SeriesOwner { service, task, .. }) => Labels::new([
            ("job", deployed::JOB),
            ("instance", if instance.is_empty() { task.as_str() } else { instance.as_str() }),
            ("service", service.as_str()),
            ("task", task.as_str()),
        ]),
    };
    let filter_attributes = |is: &dyn Fn(&str) -> bool| -> Vec<KeyValue> {
        attributes.iter().filter(|a| is(&a.key)).cloned().collect()
    };
    let rest = filter_attributes(&|key| !IDENTITY.contains(&key));
    let info_attributes = if otlp.keep_identifying { attributes } else { &rest };
    let empty_base = BaseLabels { naming: otlp.naming, ..BaseLabels::default() };
    let base = BaseLabels {
        promoted: empty_base.labels_for(&filter_attributes(&|key| otlp.promoted.contains(key))),
        overrides,
        ..empty_base
    };
    let info = BaseLabels { promoted: Labels::default(), ..base.clone() };
    let info = (!rest.is_empty() && !base.overrides.is_empty())
        .then(|| info.labels_for(info_attributes).with(NAME, "target_info"));
    (base, info)
}

/// Adds the `otel_scope_` labels to `base`.
fn scope_labels(base: &BaseLabels, scope: &Scope, schema_url: &str) -> BaseLabels {
    let empty_base = BaseLabels { naming: base.naming, ..BaseLabels::default() };
    let add_prefix = |attribute: &KeyValue| KeyValue {
        key: format!("otel_scope_{}", attribute.key),
        ..attribute.clone()
    };
    let attributes: Vec<KeyValue> = scope.attributes.iter().map(add_prefix).collect();
    let scope_fields = [
        ("otel_scope_name", &*scope.name),
        ("otel_scope_version", &*scope.version),
        ("otel_scope_schema_url", schema_url),
    ];
    let attributes = empty_base.labels_for(&attributes);
    let pairs = attributes.iter().chain(scope_fields).filter(|(_, value)| !value.is_empty());
    BaseLabels { overrides: Labels::new(base.overrides.iter().chain(pairs)), ..base.clone() }
}

/// Converts an attribute to a label value: strings unchanged, everything else as JSON.
pub fn attribute_text(value: &AnyValue) -> String {
    match &value.value {
        None => String::new(),
        Some(Value::Text(text)) => text.clone(),
        _ => attribute_json(value).to_string(),
    }
}

/// Maximum nesting depth rendered in attribute values.
const DEPTH_MAX: usize = 16;

pub fn attribute_json(value: &AnyValue) -> serde_json::Value {
    nested_json(value, 0)
}

fn nested_json(value: &AnyValue, depth: usize) -> serde_json::Value {
    use base64::Engine;
    use serde_json::Value as Json;
    if depth > DEPTH_MAX {
        return Json::Null;
    }
    match &value.value {
        None => Json::Null,
        Some(Value::Text(t)) => t.clone().into(),
        Some(Value::Bool(b)) => (*b).into(),
        Some(Value::Int(i)) => (*i).into(),
        Some(Value::Double(d)) => (*d).into(),
        Some(Value::Bytes(b)) => base64::engine::general_purpose::STANDARD.encode(b).into(),
        Some(Value::Array(a)) => a.values.iter().map(|v| nested_json(v, depth + 1)).collect(),
        Some(Value::Map(m)) => {
            let pair = |kv: &KeyValue| {
                let value = kv.value.as_ref().map_or(Json::Null, |v| nested_json(v, depth + 1));
                (kv.key.clone(), value)
            };
            Json::Object(m.values.iter().map(pair).collect())
        }
    }
}

fn nanos_to_ms(nanos: u64) -> i64 {
    (nanos / 1_000_000) as i64
}

/// Collects one metric and returns the timestamp of its latest point.
fn add_metric(monitor: &Monitor, batch: &mut OtlpBatch, base: &BaseLabels, metric: Metric) -> i64 {
    let Metric { name, description, unit, data } = metric;
    let Some(data) = data else { return 0 };
    let kind = match &data {
        Data::Gauge(_) => "gauge",
        Data::Sum(s) if s.monotonic => "counter",
        Data::Sum(_) => "gauge",
        Data::Histogram(_) => "histogram",
        Data::Summary(_) => "summary",
        Data::Exponential(e) if e.temporality == DELTA => {
            for _ in &e.data_points {
                batch.next_point();
                batch.reject_current(|| {
                    format!(
                        "{name}: exponential histograms with delta temporality are not supported"
                    )
                });
            }
            return 0;
        }
        Data::Exponential(_) => "histogram",
    };
    let full_name = metric_name(&name, &unit, kind, base.naming);
    if batch.application.is_some() && synod_monitor_rules::is_reserved_name(&full_name) {
        for _ in 0..data.point_count() {
            batch.next_point();
            batch.reject_current(|| format!("{full_name}: this name is reserved for Synod"));
        }
        return 0;
    }

    monitor.set_metadata("TYPE", &full_name, kind);
    for (keyword, text) in [("HELP", &description), ("UNIT", &unit)] {
        if !text.is_empty() {
            monitor.set_metadata(keyword, &full_name, text);
        }
    }
    let base = base.with(NAME, &full_name);
    let sums = monitor.delta_sums();
    let base = match &data {
        Data::Sum(NumberData { temporality: DELTA, .. })
        | Data::Histogram(HistogramData { temporality: DELTA, .. }) => {
            base.with(NODE, monitor.node())
        }
        _ => base,
    };
    match data {
        Data::Gauge(n) => add_numbers(batch, &base, &n, None),
        Data::Sum(n) if n.temporality == DELTA => add_numbers(batch, &base, &n, Some(sums)),
        Data::Sum(n) => add_numbers(batch, &base, &n, None),
        Data::Histogram(h) => {
            let sums = (h.temporality == DELTA).then_some(sums);
            let points = h.data_points.iter();
            points.map(|p| add_histogram(batch, &base, &full_name, p, sums)).max().unwrap_or(0)
        }
        Data::Summary(s) => {
            let points = s.data_points.iter();
            points.map(|p| add_summary(batch, &base, &full_name, p)).max().unwrap_or(0)
        }
        Data::Exponential(e) => {
            let points = e.data_points.iter();
            points.map(|p| add_exponential(batch, &base, p)).max().unwrap_or(0)
        }
    }
}

fn add_numbers(
    batch: &mut OtlpBatch,
    base: &BaseLabels,
    numbers: &NumberData,
    sums: Option<&DeltaSums>,
) -> i64 {
    let mut latest = 0;
    for point in &numbers.data_points {
        batch.next_point();
        let timestamp_ms = nanos_to_ms(point.time_unix_nano);
        latest = latest.max(timestamp_ms);
        let labels = base.labels_for(&point.attributes);
        let value = point.as_double.or(point.as_int.map(|i| i as f64)).unwrap_or(0.0);
        batch.add_exemplars(timestamp_ms, &point.exemplars, |_| labels.clone());
        add_sample(batch, timestamp_ms, labels, value, point.flags, sums);
    }
    latest
}

fn add_sample(
    batch: &mut OtlpBatch,
    timestamp_ms: i64,
    labels: Labels,
    value: f64,
    flags: u32,
    sums: Option<&DeltaSums>,
) {
    if flags & NO_VALUE != 0 {
        return batch.add(timestamp_ms, labels, STALE);
    }
    match sums {
        None => batch.add(timestamp_ms, labels, value),
        Some(sums) => match sums.add(&labels, timestamp_ms, value) {
            Ok(sum) => batch.add(timestamp_ms, labels, sum),
            Err(reason) => batch.reject_current(|| format!("series {labels}: {reason}")),
        },
    }
}

fn add_histogram(
    batch: &mut OtlpBatch,
    base: &BaseLabels,
    name: &str,
    point: &HistogramPoint,
    sums: Option<&DeltaSums>,
) -> i64 {
    batch.next_point();
    let timestamp_ms = nanos_to_ms(point.time_unix_nano);
    let labels = base.labels_for(&point.attributes);
    if !point.bucket_counts.is_empty()
        && point.bucket_counts.len() != point.explicit_bounds.len() + 1
    {
        batch.reject_current(|| {
            format!(
                "{name}: a histogram must have exactly one more bucket count than explicit bounds"
            )
        });
        return timestamp_ms;
    }
    let suffixed = |suffix: &str| labels.with(NAME, &format!("{name}{suffix}"));
    let buckets = suffixed("_bucket");
    let le = |value: f64| {
        let bound = point.explicit_bounds.iter().find(|bound| value <= **bound);
        bound.map_or("+Inf".to_owned(), |bound| format_float(*bound))
    };
    batch.add_exemplars(timestamp_ms, &point.exemplars, |value| buckets.with("le", &le(value)));
    let mut cumulative = 0u64;
    for (count, le) in point.bucket_counts.iter().zip(&point.explicit_bounds) {
        cumulative = cumulative.saturating_add(*count);
        let le = buckets.with("le", &format_float(*le));
        add_sample(batch, timestamp_ms, le, cumulative as f64, point.flags, sums);
    }
    add_sample(
        batch,
        timestamp_ms,
        buckets.with("le", "+Inf"),
        point.count as f64,
        point.flags,
        sums,
    );
    add_sample(batch, timestamp_ms, suffixed("_count"), point.count as f64, point.flags, sums);
    if let Some(sum) = point.sum {
        add_sample(batch, timestamp_ms, suffixed("_sum"), sum, point.flags, sums);
    }
    timestamp_ms
}

fn add_exponential(batch: &mut OtlpBatch, base: &BaseLabels, point: &ExponentialPoint) -> i64 {
    batch.next_point();
    let timestamp_ms = nanos_to_ms(point.time_unix_nano);
    let labels = base.labels_for(&point.attributes);
    if point.flags & NO_VALUE != 0 {
        batch.add(timestamp_ms, labels, STALE);
        return timestamp_ms;
    }
    match to_native(point) {
        Ok(histogram) => {
            batch.add_exemplars(timestamp_ms, &point.exemplars, |_| labels.clone());
            let point_number = Some(batch.points);
            batch.histograms.entry(timestamp_ms).or_default().push((
                labels,
                histogram,
                point_number,
            ));
        }
        Err(reason) => {
            batch.reject_current(|| format!("series {labels}: exponential histogram: {reason}"))
        }
    }
    timestamp_ms
}

fn add_summary(batch: &mut OtlpBatch, base: &BaseLabels, name: &str, point: &SummaryPoint) -> i64 {
    batch.next_point();
    let timestamp_ms = nanos_to_ms(point.time_unix_nano);
    let labels = base.labels_for(&point.attributes);
    let suffixed = |suffix: &str| labels.with(NAME, &format!("{name}{suffix}"));
    for q in &point.quantile_values {
        add_sample(
            batch,
            timestamp_ms,
            labels.with("quantile", &format_float(q.quantile)),
            q.value,
            point.flags,
            None,
        );
    }
    add_sample(batch, timestamp_ms, suffixed("_sum"), point.sum, point.flags, None);
    add_sample(batch, timestamp_ms, suffixed("_count"), point.count as f64, point.flags, None);
    timestamp_ms
}

impl DeltaSums {
    /// Adds a delta and returns the running sum. Rejects duplicate and out-of-order points.
    fn add(&self, labels: &Labels, timestamp_ms: i64, value: f64) -> Result<f64, String> {
        let mut sums = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if sums.len() >= DELTA_SERIES_MAX && !sums.contains_key(labels) {
            // Evict series idle for an hour. If one returns, it looks like a counter reset.
            let oldest = now_ms() - 3_600_000;
            sums.retain(|_, (timestamp_ms, _)| *timestamp_ms > oldest);
            if sums.len() >= DELTA_SERIES_MAX {
                return Err(format!(
                    "the limit of {DELTA_SERIES_MAX} series with delta temporality is reached"
                ));
            }
        }
        let (last, sum) = sums.entry(labels.clone()).or_insert((i64::MIN, 0.0));
        if timestamp_ms <= *last {
            return Err("a data point with delta temporality is not later than the previous point of its series".into());
        }
        (*last, *sum) = (timestamp_ms, *sum + value);
        Ok(*sum)
    }
}
