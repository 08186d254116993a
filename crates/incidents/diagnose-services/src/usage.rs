//! `/synod/usage`: the requests, errors, latency, CPU and memory of a service's instances, and its
//! calls. The console, `synod top SERVICE` and `synod explain service` show it.

use crate::digests::Digests;
use crate::peers::{self, Addresses};
use crate::reader::Reader;
use crate::statements;
use http::StatusCode;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_api_records::usage::ResourceUsage;
pub use synod_api_records::usage::{CallUsage, InstanceUsage, ServiceUsage, USAGE_PATH};
use synod_diagnose::Audience;
use synod_diagnose_collector::viewer::{Viewer, Viewers};
use synod_http::{Caller, Request, Router, query_param, respond};
use synod_jobs::JobSnapshot;
use synod_kv_coordination::RequiredAccess;
use synod_kv_runtime::MemberHandle;
use synod_monitor::{Monitor, ReportKind};
use synod_resources::{Resource, Row, stated_limits};

/// The window of rates and percentiles, in seconds.
const WINDOW_SECS: f64 = 30.0;
/// An instance is slow if its median exceeds its siblings' by this factor and by this margin.
const SLOW_FACTOR: f64 = 3.0;
const SLOW_MARGIN_SECS: f64 = 0.02;
/// With fewer requests in the window, an instance is not compared.
const REQUESTS_MIN: f64 = 3.0;

/// Stores a query result in an instance's row.
type Setter = fn(&mut InstanceUsage, f64);

/// Returns the query for each field. Request metrics are summed over all balancers.
fn queries(service: &str) -> [(Setter, String); 7] {
    let rate = |name: &str, extra_matchers: &str, group_by: &str| {
        format!(
            "sum by ({group_by}) (rate({name}{{service={service}{extra_matchers}}}[{WINDOW_SECS}s]))"
        )
    };
    let requests =
        |extra_matchers: &str| rate("synod_service_requests_total", extra_matchers, "task");
    let errors = format!("{} / {}", requests(",code_class=\"5xx\""), requests(""));
    let buckets = rate("synod_service_request_seconds_bucket", "", "task, le");
    let fine = rate("synod_service_request_seconds", "", "task");
    // Only an earlier version reports no fine buckets.
    // Its last bucket spans 10 to 60 s, so its estimates are limited by the time that was really spent.
    let percentile = |q: f64| {
        let seconds = |part: &str, matchers| {
            rate(&format!("synod_service_request_seconds_{part}"), matchers, "task")
        };
        let slow = format!("{} - {}", seconds("count", ""), seconds("bucket", r#",le=~"10(.0)?""#));
        let estimate = format!("histogram_quantile({q}, {buckets})");
        let coarse = format!("{} / ({slow} > 0) < {estimate} or {estimate}", seconds("sum", ""));
        format!("histogram_quantile({q}, {fine}) or {coarse}")
    };
    let gauge = |name: &str| format!("max by (task) ({name}{{service={service}}})");
    let query = |setter: Setter, text: String| (setter, text);
    [
        query(|row, x| row.requests_per_second = Some(x), requests("")),
        query(|row, x| row.error_share = Some(x), errors),
        query(|row, x| row.p50_seconds = Some(x), percentile(0.5)),
        query(|row, x| row.p99_seconds = Some(x), percentile(0.99)),
        query(|row, x| row.cpu_cores = Some(x), rate("synod_task_cpu_seconds_total", "", "task")),
        query(|row, x| row.memory_bytes = Some(x as u64), gauge("synod_task_memory_bytes")),
        query(
            |row, x| row.memory_limit_bytes = Some(x as u64),
            gauge("synod_task_memory_limit_bytes"),
        ),
    ]
}

/// Sets `times_slower` for the instances that stand out.
fn mark_slow(rows: &mut [InstanceUsage]) {
    let comparable = |row: &InstanceUsage| {
        let requests = row.requests_per_second.unwrap_or(0.0) * WINDOW_SECS;
        row.p50_seconds.filter(|p50| *p50 > 0.0 && requests >= REQUESTS_MIN)
    };
    let mut medians: Vec<f64> = rows.iter().filter_map(comparable).collect();
    medians.sort_by(f64::total_cmp);
    // Compute the median as if one slow instance were removed, which leaves the indexes of the
    // faster ones unchanged.
    let Some(usual) = medians.len().checked_sub(2).map(|last| medians[last / 2]) else { return };
    for row in rows {
        let is_slow =
            |latency: &f64| *latency >= SLOW_FACTOR * usual && latency - usual >= SLOW_MARGIN_SECS;
        row.times_slower = comparable(row).filter(is_slow).map(|latency| latency / usual);
    }
}

fn calls(reader: &Reader<'_>, service: &str) -> Vec<CallUsage> {
    let rate = |matchers: String| {
        let rate = format!("rate(synod_service_requests_total{{{matchers}}}[{WINDOW_SECS}s])");
        format!("sum by (caller, service, code_class) ({rate}) > 0")
    };
    let incoming = rate(format!("service={service},caller!=\"\""));
    let outgoing = rate(format!("caller={service}"));
    let mut sums = BTreeMap::<(String, String), (f64, f64)>::new();
    for (labels, rate) in reader.query(&format!("{incoming} or {outgoing}")) {
        let pair = (labels.get("caller").to_owned(), labels.get("service").to_owned());
        let (total, failed) = sums.entry(pair).or_default();
        *total += rate;
        *failed += if labels.get("code_class") == "5xx" { rate } else { 0.0 };
    }
    let call = |((caller, service), (total, failed)): ((String, String), (f64, f64))| CallUsage {
        caller,
        service,
        requests_per_second: total,
        error_share: failed / total,
    };
    sums.into_iter().map(call).collect()
}

/// What a report is made from.
#[derive(Clone)]
pub struct Sources {
    pub monitor: Monitor,
    pub handle: MemberHandle,
    /// Reads the jobs from this node's replica.
    pub jobs: fn(&MemberHandle) -> Option<Arc<JobSnapshot>>,
}

fn resources(
    Sources { monitor, handle, jobs }: &Sources,
    reader: &Reader<'_>,
    audience: &Audience,
    service: &str,
) -> Vec<ResourceUsage> {
    // The nodes keep only their latest digests, and the jobs their present limits.
    let is_present = synod_jobs::now_ms() < reader.now_ms + WINDOW_SECS as u64 * 1_000;
    let digests = if is_present { monitor.digests(ReportKind::Tasks) } else { Vec::new() };
    let tasks = Digests::parse(&[], &digests).tasks;
    let stated = jobs(handle).filter(|_| is_present).map(|jobs| stated_limits(&jobs));
    let stated = stated.as_ref().and_then(|all| all.get(service));

    let usage = |Row { subject, used, limit, is_reached, holder }: Row| {
        let resource = subject.resource;
        let limit = limit.map(|limit| limit.amount);
        let amounts = [used].into_iter().chain(limit).map(|amount| resource.format(amount));

        let holder = holder.filter(|holder| match resource {
            Resource::Connections => audience.sees_service(holder),
            _ => audience.reads_output(service),
        });
        ResourceUsage {
            resource: resource.name().into(),
            name: subject.name,
            amount: Vec::from_iter(amounts).join(" of "),
            used,
            limit,
            is_reached,
            holder,
        }
    };
    let rows = synod_resources::rows(monitor, (service, stated), &tasks, reader.now_ms);
    reader.or_report(rows, "the resources").into_iter().map(usage).collect()
}

fn report(sources: &Sources, viewer: &Viewer, service: String, at_ms: u64) -> ServiceUsage {
    let Sources { monitor, handle, .. } = sources;
    let audience = viewer.audience.at(at_ms);
    let reader = Reader::new(monitor, at_ms);
    let quoted = synod_promql::quoted(&service);
    let mut rows = BTreeMap::<String, InstanceUsage>::new();
    for (set, query) in queries(&quoted) {
        for (labels, value) in reader.query(&query).into_iter().filter(|entry| entry.1.is_finite())
        {
            set(rows.entry(labels.get("task").to_owned()).or_default(), value);
        }
    }
    rows.retain(|name, row| !name.is_empty() || row.requests_per_second > Some(0.0));
    let usages = rows.into_iter().map(|(instance, row)| InstanceUsage { instance, ..row });
    let mut instances: Vec<InstanceUsage> = usages.collect();
    mark_slow(&mut instances);
    let calls = calls(&reader, &quoted);
    let mut connections = peers::read(&reader, || Addresses::read(handle));
    connections.retain(|row| row.caller == service || row.peer == service);
    // A container calls only the services of its own application.
    let may_read = audience.reads_output(&service);
    let statements = may_read.then(|| statements::report(&reader, &service)).flatten();
    let resources = resources(sources, &reader, &audience, &service);
    let warnings = Vec::from_iter(reader.take_problem());
    ServiceUsage {
        service,
        window_seconds: WINDOW_SECS,
        instances,
        resources,
        calls,
        connections,
        statements,
        warnings,
    }
}

async fn handle_request(
    sources: Sources,
    viewer: Viewer,
    request: Request,
) -> Result<ServiceUsage, (StatusCode, String)> {
    let invalid = |reason: &str| (StatusCode::BAD_REQUEST, reason.to_owned());
    let service = query_param(&request, "service");
    let service = service.ok_or_else(|| invalid("the query parameter `service` is missing"))?;
    if !viewer.reads_all_series && !viewer.audience.own_jobs.contains(&service) {
        return Err((StatusCode::FORBIDDEN, "permission denied".into()));
    }
    let at_ms = match query_param(&request, "at").map(|text| text.parse::<u64>()) {
        None => synod_jobs::now_ms(),
        Some(Ok(at_ms)) if at_ms < 1 << 53 => at_ms,
        Some(_) => return Err(invalid("`at` is not a Unix time in milliseconds")),
    };
    if !sources.monitor.is_ready() {
        return Err((StatusCode::SERVICE_UNAVAILABLE, "the monitor is starting".into()));
    }
    let found = synod_task::spawn_blocking(move || report(&sources, &viewer, service, at_ms)).await;
    found.map_err(|e| (StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

/// Registers the report's route. Responses use the JSON envelope of the Prometheus API.
pub fn route(router: &mut Router, sources: Sources, viewers: &Viewers) {
    let shared = (sources, viewers.clone());
    let handler = move |request: Request, caller: Caller| {
        let (sources, viewers) = shared.clone();
        async move {
            let viewer = viewers.of(&caller.identity).await;
            let (status, body) = match handle_request(sources, viewer, request).await {
                Ok(usage) => (StatusCode::OK, json!({"status": "success", "data": usage})),
                Err((status, reason)) => (status, json!({"status": "error", "error": reason})),
            };
            respond(status, "application/json", format!("{body}\n"))
        }
    };
    router.route(USAGE_PATH, |_| RequiredAccess::READ_OWN_SERIES, handler);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which instances are slow, given each one's request rate and median.
    fn slow(stats: &[(f64, f64)]) -> Vec<bool> {
        let row = |&(requests, p50): &(f64, f64)| InstanceUsage {
            requests_per_second: Some(requests),
            p50_seconds: Some(p50),
            ..InstanceUsage::default()
        };
        let mut rows: Vec<InstanceUsage> = stats.iter().map(row).collect();
        mark_slow(&mut rows);
        rows.iter().map(|row| row.times_slower.is_some()).collect()
    }

    #[test]
    fn instance_is_slow_only_by_a_clear_margin_and_with_enough_requests() {
        assert_eq!(slow(&[(1.0, 0.04), (1.0, 1.5), (1.0, 0.05)]), [false, true, false]);
        assert_eq!(slow(&[(1.0, 0.04), (1.0, 1.5), (1.0, 1.5)]), [false, true, true]);
        assert_eq!(slow(&[(1.0, 0.001), (1.0, 0.01)]), [false, false]);
        assert_eq!(slow(&[(1.0, 0.04), (0.03, 1.5)]), [false, false]);
        assert_eq!(slow(&[(1.0, 1.5)]), [false]);
    }
}
