//! Prometheus's HTTP API, as Grafana, promtool and curl use it.

use crate::api::fanout::Fanout;
use crate::api::federate;
use crate::api::json::{self, ApiError, ApiResponse, QueryStats, respond, text, text_response};
use crate::api::params::{CancelFlag, Params, QueueTime};
use crate::api::parse_query;
use crate::api::remote_read;
use crate::api::request_limits::check_parameters;
use crate::api::routes;
use crate::api::scope::SeriesScope;
use crate::api::status::build_info;
use crate::ingest;
use crate::memory::{self, answer_bytes};
use crate::monitor::{Monitor, now_ms};
use crate::scrape::exposition::MetricMetadata;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use std::fmt::Write;
use std::time::{Duration, Instant};
use synod_kv_runtime::memory::{Exhausted, count_until_sent};
use synod_promql::{
    Annotation, Coverage, Limits, QueryRange, QueryValue, ValueType, evaluate_with_stats, parse,
};
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of warnings, and of infos, in a response.
const ANNOTATIONS_MAX: usize = 10;
/// Maximum number of steps in a range query.
const STEPS_MAX: i64 = 11_000;
const TEXT: &str = "text/plain; charset=utf-8";

/// Warning added when a list is truncated to the request's `limit`.
pub(super) const TRUNCATED: &str = "results truncated due to limit";

impl Monitor {
    /// Path prefixes served by the monitoring API.
    pub const PATHS: [&str; 6] =
        ["/api/v1/", "/v1/metrics", "/-/", "/federate", "/graph", "/metrics/job"];

    /// Handles a request to the monitoring API. The work runs on the blocking thread pool because
    /// queries can be slow.
    pub async fn handle(&self, mut request: Request<Bytes>) -> Response<Bytes> {
        let monitor = self.clone();
        let started = Instant::now();
        // If the client disconnects, this future and the guard are dropped, which cancels the
        // query.
        let cancel = CancelFlag::default();
        let _guard = cancel.guard();
        request.extensions_mut().insert(cancel);
        let permit = match self.acquire_query_permits(&request).await {
            Ok(permit) => permit,
            Err(late) => return respond(Err(late)),
        };
        request.extensions_mut().insert(QueueTime(started.elapsed()));
        let handling = synod_task::spawn_blocking(move || {
            let response = monitor.handle_blocking(&request).map(count_until_sent);
            drop(permit);
            response
        });
        let handled = handling.await;
        let ok = handled
            .as_ref()
            .is_ok_and(|a| !a.status().is_client_error() && !a.status().is_server_error());
        self.metrics().observe_request(started, ok);
        match handled {
            Ok(response) => response,
            Err(e) => respond(Err(ApiError {
                status: StatusCode::INTERNAL_SERVER_ERROR,
                kind: "internal",
                reason: format!("answering failed: {e}"),
            })),
        }
    }

    /// Waits for a query permit. Concurrency is limited so that queries cannot starve the rest of
    /// the node of CPU.
    async fn acquire_query_permits(
        &self,
        request: &Request<Bytes>,
    ) -> Result<Vec<OwnedSemaphorePermit>, ApiError> {
        let scope = request.extensions().get::<SeriesScope>();
        let is_low_priority = scope.is_some_and(|scope| scope.is_low_priority);
        let is_query = matches!(request.uri().path(), "/api/v1/query" | "/api/v1/query_range");
        let semaphores =
            [(is_low_priority, &self.0.low_priority_permits), (is_query, &self.0.query_permits)];
        let acquiring = async {
            let mut permits = Vec::new();
            for (is_needed, semaphore) in semaphores {
                if is_needed {
                    // The semaphores are never closed.
                    permits.extend(semaphore.clone().acquire_owned().await);
                }
            }
            permits
        };
        match tokio::time::timeout(self.0.settings.query_timeout, acquiring).await {
            Ok(permits) => Ok(permits),
            Err(_) => Err(ApiError {
                status: StatusCode::SERVICE_UNAVAILABLE,
                kind: "timeout",
                reason: "query timed out in query queue".into(),
            }),
        }
    }

    fn handle_blocking(&self, request: &Request<Bytes>) -> Response<Bytes> {
        let path = request.uri().path();
        match routes::allowed_methods(path) {
            None => return respond(Err(not_found(path))),
            Some(allowed) if !allowed.contains(request.method()) => {
                return routes::not_allowed(allowed);
            }
            Some(_) => {}
        }
        let query = request.uri().query().unwrap_or_default();
        if let Err((status, reason)) = check_parameters(query.as_bytes()) {
            return respond(Err(ApiError { status, kind: "bad_data", reason }));
        }
        match path {
            "/-/healthy" => {
                return text_response(StatusCode::OK, TEXT, "Synod is Healthy.\n".into());
            }
            _ if !self.is_ready() => {
                let reason = "Service Unavailable: the series WAL is being replayed\n".into();
                return text_response(StatusCode::SERVICE_UNAVAILABLE, TEXT, reason);
            }
            "/-/ready" => return text_response(StatusCode::OK, TEXT, "Synod is Ready.\n".into()),
            "/-/reload" => {
                return match self.reload() {
                    Ok(()) => text_response(StatusCode::OK, TEXT, String::new()),
                    Err(reason) => {
                        let reason = format!("failed to reload config: {reason}\n");
                        text_response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, reason)
                    }
                };
            }
            "/api/v1/write" => return ingest::write(self, request),
            "/api/v1/read" => return remote_read::handle(self, request),
            "/v1/metrics" | "/api/v1/otlp/v1/metrics" => {
                return ingest::otlp::handle(self, request);
            }
            // Alerts link to Prometheus's graph page, so redirect it to the query API.
            "/graph" => {
                let form = Params::from_request(request, &[]);
                let query = form.get("g0.expr").unwrap_or_default();
                return Response::builder()
                    .status(StatusCode::FOUND)
                    .header("location", format!("/api/v1/query?query={}", url_encode(query)))
                    .body(Bytes::new())
                    .unwrap_or_default();
            }
            "/federate" => return federate::handle(self, request),
            "/api/v1/admin/wipe" => {
                return match self.wipe_pushed(path, &Params::from_request(request, &[])) {
                    Ok(status) => text_response(status, TEXT, String::new()),
                    Err(failure) => respond(Err(failure)),
                };
            }
            _ if path.starts_with("/metrics/job") => return ingest::gateway::handle(self, request),
            _ => {}
        }
        let form = match request.method() {
            &Method::POST => {
                routes::form_body(request).map(|body| Params::from_request(request, &body))
            }
            _ => Ok(Params::from_request(request, &[])),
        };
        respond(form.and_then(|form| self.dispatch(path, &form)))
    }

    fn dispatch(&self, path: &str, form: &Params) -> Result<ApiResponse, ApiError> {
        match path {
            "/api/v1/query" => return self.query(form, false),
            "/api/v1/query_range" => return self.query(form, true),
            "/api/v1/series" => return self.series_api(form),
            "/api/v1/metadata" => return self.metadata_api(form),
            "/api/v1/query_exemplars" => return self.exemplars_api(path, form),
            "/api/v1/metrics" => return self.pushed_groups(path, form),
            "/api/v1/labels" => {
                return self.labels_api(path, form, None, |l| {
                    l.iter().map(|(n, _)| n.to_owned()).collect()
                });
            }
            _ => {}
        }
        if let Some(name) =
            path.strip_prefix("/api/v1/label/").and_then(|p| p.strip_suffix("/values"))
        {
            let name = unescape_name(name);
            if name.is_empty() {
                return Err(ApiError::bad_data("invalid label name: \"\""));
            }
            return self.labels_api(path, form, Some(&name), |l| match l.get(&name) {
                "" => Vec::new(),
                value => vec![value.to_owned()],
            });
        }
        let data = match path {
            "/api/v1/targets" => self.targets_api(form)?,
            "/api/v1/targets/metadata" => self.targets_metadata(form)?,
            "/api/v1/scrape_pools" => self.scrape_pools(),
            "/api/v1/format_query" => {
                let query = form.get("query").unwrap_or_default();
                let node = parse(query).map_err(|e| ApiError::from_query(&e, query))?;
                text(&node.to_string())
            }
            "/api/v1/parse_query" => {
                let query = form.get("query").unwrap_or_default();
                let node = parse(query).map_err(|e| ApiError::from_query(&e, query))?;
                parse_query::to_json(&node, query).to_string()
            }
            "/api/v1/rules" => self.rules_api(form)?,
            "/api/v1/alerts" => self.alerts_api(),
            "/api/v1/alertmanagers" => self.alertmanagers_api(),
            "/api/v1/status" => self.gateway_status(),
            "/api/v1/status/config" => format!("{{\"yaml\":{}}}", text(&self.config().to_yaml())),
            "/api/v1/status/buildinfo" => build_info(),
            "/api/v1/status/runtimeinfo" => self.runtime_info(),
            "/api/v1/status/flags" => self.flags(),
            "/api/v1/status/tsdb" => self.tsdb_status(form)?,
            _ => return Err(not_found(path)),
        };
        Ok(data.into())
    }

    /// Returns a source that queries all nodes, or only this node with `nodes=local`.
    pub(crate) fn fanout(&self, form: &Params, timeout: Duration) -> Result<Fanout<'_>, ApiError> {
        let local = match form.get("nodes").unwrap_or("all") {
            "all" => false,
            "local" => true,
            other => {
                let reason =
                    format!("invalid parameter \"nodes\": expected all or local, got {other:?}");
                return Err(ApiError::bad_data(reason));
            }
        };
        Ok(Fanout::new(self, local, form.cancel_flag(), Instant::now() + timeout)
            .within(form.scope()))
    }

    fn query(&self, form: &Params, is_range: bool) -> Result<ApiResponse, ApiError> {
        let started = Instant::now();
        let series_limit = form.limit().map_err(ApiError::bad_data)?;
        let text = form.get("query").unwrap_or_default();
        let require = |time: Option<i64>, name: &str| {
            time.ok_or_else(|| {
                ApiError::bad_data(format!("invalid parameter {name:?}: a value is required"))
            })
        };
        let query = if is_range {
            let start = require(form.time("start").map_err(ApiError::bad_data)?, "start")?;
            let end = require(form.time("end").map_err(ApiError::bad_data)?, "end")?;
            let step = require(form.duration("step").map_err(ApiError::bad_data)?, "step")?;
            check_range(start, end, step)?;
            QueryRange { start, end, step }
        } else {
            let time_ms = form.time("time").map_err(ApiError::bad_data)?;
            QueryRange::instant(time_ms.unwrap_or_else(now_ms))
        };
        let max_timeout = self.0.settings.query_timeout;
        let requested = form.duration("timeout").map_err(ApiError::bad_data)?;
        let timeout = requested
            .map_or(max_timeout, |ms| max_timeout.min(Duration::from_millis(ms.max(0) as u64)));
        let lookback = form.duration("lookback_delta").map_err(ApiError::bad_data)?;
        let mut limits: Limits = self.0.settings.query;
        limits.lookback = lookback.filter(|l| *l > 0).unwrap_or(limits.lookback);
        let failed = |e: synod_promql::Error| ApiError::from_query(&e, text);
        let node = parse(text).map_err(failed)?;
        if is_range && !matches!(node.kind(), ValueType::Scalar | ValueType::Vector) {
            return Err(ApiError::bad_data(format!(
                "invalid parameter \"query\": invalid expression type \"{}\" for range query, must \
                 be Scalar or instant Vector",
                node.kind().name()
            )));
        }
        let source = self.fanout(form, timeout)?;
        let mut stats = QueryStats { prepared: started.elapsed(), ..QueryStats::default() };
        let evaluated = evaluate_with_stats(&node, query, &source, limits);
        let (mut result, notes, counts) =
            evaluated.map_err(|e| memory_error_or(&source, failed(e)))?;
        (stats.evaluated, stats.counts) = (started.elapsed() - stats.prepared, counts);
        if is_range && let QueryValue::Vector(series) = &mut result {
            series.sort_by(|a, b| a.labels.cmp(&b.labels));
        }
        stats.sorted = started.elapsed() - stats.prepared - stats.evaluated;
        let truncated = truncate(&mut result, series_limit);
        let reserved = source.reserve_bytes(answer_bytes(&result));
        reserved.map_err(|reason| memory_error_or(&source, ApiError::internal(reason)))?;
        let mut data = json::query_data(&result, query, is_range);
        if form.get("stats").is_some_and(|stats| !stats.is_empty()) {
            stats.queued = form.queue_time();
            data.truncate(data.len() - 1);
            stats.write_to(&mut data);
            data.push('}');
        }
        // Only on request, since Prometheus has no such field.
        if let Some(Coverage { range_ms, covered_ms }) = counts.shortfall
            && form.get("coverage").is_some()
        {
            data.truncate(data.len() - 1);
            data +=
                &format!(r#","coverage":{{"range_ms":{range_ms},"covered_ms":{covered_ms}}}}}"#);
        }
        let mut response = ApiResponse { data, warnings: source.warnings(), infos: Vec::new() };
        response.warnings.extend(truncated.then(|| TRUNCATED.to_owned()));
        response.warnings.extend(format_annotations(&notes, true, text));
        response.infos.extend(format_annotations(&notes, false, text));
        Ok(response)
    }

    /// Forwards the request to the other nodes and concatenates their lists. Requests `limit + 1`
    /// items from each node so that truncation can be detected.
    pub(crate) fn query_peers(
        &self,
        path: &str,
        form: &Params,
        limit: usize,
    ) -> Result<(Vec<serde_json::Value>, Vec<String>), ApiError> {
        let fanout = self.fanout(form, self.0.settings.query_timeout)?;
        let limit = if limit == usize::MAX { 0 } else { limit + 1 };
        let query = form.encoded_with(&[("nodes", "local"), ("limit", &limit.to_string())]);
        let responses = fanout.broadcast(
            |peer| http::Request::get(format!("{}{path}?{query}", peer.url)).body(Bytes::new()),
            parse_list,
        );
        Ok((responses.into_iter().flatten().collect(), fanout.warnings()))
    }

    fn metadata_api(&self, form: &Params) -> Result<ApiResponse, ApiError> {
        let limit = form.limit().map_err(ApiError::bad_data)?;
        let metric = form.get("metric");
        let mut metadata = self.metadata().clone();
        let source = self.fanout(form, self.0.settings.query_timeout)?;
        let filter = metric.map(|name| format!("&metric={}", url_encode(name))).unwrap_or_default();
        let remote = source.broadcast(
            |peer| {
                let url = format!("{}/api/v1/metadata?nodes=local{filter}", peer.url);
                Request::get(url).body(Bytes::new())
            },
            parse_metadata,
        );
        for (name, meta) in remote.into_iter().flatten() {
            metadata.entry(name).or_insert(meta);
        }
        let chosen = metadata.iter().filter(|(name, _)| metric.is_none_or(|w| w == **name));
        let mut out = String::from("{");
        for (i, (name, m)) in chosen.take(limit).enumerate() {
            let comma = if i > 0 { "," } else { "" };
            let kind = if m.kind.is_empty() { "unknown" } else { &m.kind };
            let _ = write!(
                out,
                "{comma}{}:[{{\"type\":{},\"help\":{},\"unit\":{}}}]",
                text(name),
                text(kind),
                text(&m.help),
                text(&m.unit)
            );
        }
        Ok(ApiResponse { data: out + "}", warnings: source.warnings(), infos: Vec::new() })
    }
}

/// Returns the memory budget error if the query exhausted the budget, or else `fallback`.
fn memory_error_or(source: &Fanout<'_>, fallback: ApiError) -> ApiError {
    source.memory_refusal().map_or(fallback, over_budget)
}

pub(super) fn over_budget(reason: Exhausted) -> ApiError {
    ApiError {
        status: memory::status(reason, StatusCode::UNPROCESSABLE_ENTITY),
        kind: if reason.retryable { "unavailable" } else { "execution" },
        reason: reason.to_string(),
    }
}

/// Truncates the result to `max` series. Returns whether any were removed.
fn truncate(result: &mut QueryValue, max: usize) -> bool {
    match result {
        QueryValue::Vector(series) | QueryValue::Matrix(series) if series.len() > max => {
            series.truncate(max);
            true
        }
        _ => false,
    }
}

fn check_range(start: i64, end: i64, step: i64) -> Result<(), ApiError> {
    if end < start {
        return Err(ApiError::bad_data(
            "invalid parameter \"end\": end timestamp must not be before start time",
        ));
    }
    if step <= 0 {
        return Err(ApiError::bad_data(
            "invalid parameter \"step\": zero or negative query resolution step widths are not \
             accepted. Try a positive integer",
        ));
    }
    if (end - start) / step > STEPS_MAX {
        return Err(ApiError::bad_data(format!(
            "exceeded maximum resolution of {STEPS_MAX} points per timeseries. Try decreasing the \
             query resolution (?step=XX)"
        )));
    }
    Ok(())
}

/// Prometheus endpoints that Synod does not implement.
const UNIMPLEMENTED_PATHS: [&str; 10] = [
    "/-/quit",
    "/api/v1/admin/tsdb/clean_tombstones",
    "/api/v1/admin/tsdb/delete_series",
    "/api/v1/admin/tsdb/snapshot",
    "/api/v1/features",
    "/api/v1/notifications",
    "/api/v1/notifications/live",
    "/api/v1/status/tsdb/blocks",
    "/api/v1/status/walreplay",
    "/api/v1/targets/relabel_steps",
];

/// Returns 501 for an unimplemented Prometheus endpoint and 404 for any other path.
fn not_found(path: &str) -> ApiError {
    if UNIMPLEMENTED_PATHS.contains(&path) {
        let reason = format!("this Prometheus API endpoint is not implemented: {path}");
        return ApiError { status: StatusCode::NOT_IMPLEMENTED, kind: "not_implemented", reason };
    }
    ApiError {
        status: StatusCode::NOT_FOUND,
        kind: "not_found",
        reason: format!("no such path: {path}"),
    }
}

/// Percent-encodes a URL query parameter.
pub(crate) fn url_encode(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// Parses another node's response whose data is a list.
pub(super) fn parse_list(body: &[u8]) -> Result<Vec<serde_json::Value>, String> {
    let mut response: serde_json::Value =
        serde_json::from_slice(body).map_err(|e| e.to_string())?;
    match response["data"].take() {
        serde_json::Value::Array(items) => Ok(items),
        _ => Err("the response's `data` field is not a list".into()),
    }
}

/// Parses another node's response to `/api/v1/metadata`.
fn parse_metadata(body: &[u8]) -> Result<Vec<(String, MetricMetadata)>, String> {
    let response: serde_json::Value = serde_json::from_slice(body).map_err(|e| e.to_string())?;
    let data =
        response["data"].as_object().ok_or("the response's `data` field is not an object")?;
    let text =
        |m: &serde_json::Value, field: &str| m[field].as_str().unwrap_or_default().to_owned();
    let meta = |(name, entries): (&String, &serde_json::Value)| {
        let m = entries.get(0)?;
        let kind = text(m, "type");
        let help = text(m, "help");
        let unit = text(m, "unit");
        Some((name.clone(), MetricMetadata { kind, help, unit }))
    };
    Ok(data.iter().filter_map(meta).collect())
}

/// Decodes a `U__`-escaped UTF-8 name, in which `_XX_` is a hex code point and `__` is an
/// underscore.
fn unescape_name(name: &str) -> String {
    let Some(rest) = name.strip_prefix("U__") else { return name.to_owned() };
    let mut out = String::new();
    let mut rest = rest;
    while let Some(pos) = rest.find('_') {
        out.push_str(&rest[..pos]);
        rest = &rest[pos + 1..];
        if let Some(after) = rest.strip_prefix('_') {
            out.push('_');
            rest = after;
            continue;
        }
        let code = rest.split_once('_').and_then(|(hex, after)| {
            Some((char::from_u32(u32::from_str_radix(hex, 16).ok()?)?, after))
        });
        match code {
            Some((c, after)) => {
                out.push(c);
                rest = after;
            }
            None => return name.to_owned(),
        }
    }
    out + rest
}

/// Formats the warnings or the infos as Prometheus does: the first few, then a count of the rest.
fn format_annotations(annotations: &[Annotation], is_warning: bool, query: &str) -> Vec<String> {
    let kind = if is_warning { "warning" } else { "info" };
    let matching: Vec<&Annotation> =
        annotations.iter().filter(|note| note.is_warning == is_warning).collect();
    let format_note = |note: &&Annotation| {
        format!("PromQL {kind}: {} ({})", note.text, synod_promql::line_column(query, note.offset))
    };
    let mut lines: Vec<String> = matching.iter().take(ANNOTATIONS_MAX).map(format_note).collect();
    if matching.len() > ANNOTATIONS_MAX {
        lines.push(format!("{} more {kind} annotations omitted", matching.len() - ANNOTATIONS_MAX));
    }
    lines
}
