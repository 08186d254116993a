//! `synod top SERVICE`: the requests, errors, latency, CPU and memory of each instance.

use super::query::fetch_with_warnings;
use super::{ConnectArgs, table};
use crate::CliResult;
use synod_api_records::usage::{
    CallUsage, InstanceUsage, PeerUsage, ResourceUsage, ServiceUsage, StatementUsage, Statements,
    USAGE_PATH,
};
use synod_cli_base::printable;
use synod_formats::format_bytes;

/// Fetches a service's usage, now or at a past time in Unix milliseconds.
pub(super) async fn fetch(
    connect: &ConnectArgs,
    service: &str,
    at_ms: Option<u64>,
) -> CliResult<ServiceUsage> {
    let mut params = vec![("service", service.to_owned())];
    params.extend(at_ms.map(|ms| ("at", ms.to_string())));
    let (data, _) = fetch_with_warnings(connect, USAGE_PATH, &params).await?;
    serde_json::from_value(data)
        .map_err(|e| format!("cannot read the resource usage of {service}: {e}"))
}

fn instance_cells(row: &InstanceUsage) -> [String; 9] {
    let show = |value: Option<f64>, how: fn(f64) -> String| value.map_or("-".to_owned(), how);
    let millis: fn(f64) -> String = |seconds| format!("{:.1} ms", seconds * 1e3);
    let bytes = |value: Option<u64>| value.map_or("-".to_owned(), format_bytes);
    [
        if row.instance.is_empty() { "(no instance)".to_owned() } else { row.instance.clone() },
        show(row.requests_per_second, |rate| format!("{rate:.1}")),
        show(row.error_share, |share| format!("{:.1} %", share * 100.0)),
        show(row.p50_seconds, millis),
        show(row.p99_seconds, millis),
        show(row.cpu_cores, |cores| format!("{cores:.2}")),
        bytes(row.memory_bytes),
        bytes(row.memory_limit_bytes),
        row.times_slower.map_or(String::new(), |n| format!("{n:.0} times slower")),
    ]
}

/// Formats one row for each resource of the instances, that of the fullest, and the other resources.
fn format_resources(resources: &[ResourceUsage]) -> Vec<String> {
    let fullness = |row: &ResourceUsage| row.used / row.limit.unwrap_or(1.0);
    let mut shown = Vec::new();
    for rows in resources.chunk_by(|one, next| one.resource == next.resource) {
        match rows[0].resource.as_str() {
            "queue" | "volume" => shown.extend(rows),
            _ => shown.extend(rows.iter().max_by(|a, b| {
                a.is_reached.cmp(&b.is_reached).then(fullness(a).total_cmp(&fullness(b)))
            })),
        }
    }

    let cells = |row: &ResourceUsage| {
        [
            row.resource.replace('_', " "),
            if row.name.is_empty() { "-".into() } else { row.name.clone() },
            row.amount.clone(),
            row.holder.clone().unwrap_or("-".into()),
            if row.is_reached { "at its limit".into() } else { String::new() },
        ]
    };
    let rows = Vec::from_iter(shown.into_iter().map(cells));
    table::lines(Some(["resource", "of", "used", "largest holder", ""]), &rows)
}

fn call_cells(call: &CallUsage) -> [String; 3] {
    [
        format!("{} -> {}", call.caller, call.service),
        format!("{:.1}", call.requests_per_second),
        format!("{:.1} %", call.error_share * 100.0),
    ]
}

/// Formats each list of statements as a table, whose last column is the widest.
fn format_statements(statements: &Statements) -> Vec<String> {
    let cells = |row: &StatementUsage| {
        let codes = row.errors.iter().map(|(code, count)| format!("{code}: {count}"));
        [
            format!("{} -> {}", row.caller, row.service),
            row.mean_seconds.map_or("-".into(), |seconds| format!("{:.1} ms", seconds * 1e3)),
            row.calls.to_string(),
            row.calls_per_request.map_or("-".into(), |calls| format!("{calls:.2}")),
            if row.errors.is_empty() { "-".into() } else { Vec::from_iter(codes).join(", ") },
            row.statement.clone(),
        ]
    };
    let Statements { window_seconds, slowest, most_frequent, failing } = statements;
    let lists = [("Failing", failing), ("Slowest", slowest), ("Most frequent", most_frequent)];
    let headings = ["call", "mean", "calls", "per request", "errors", "statement"];
    let mut lines = Vec::new();
    for (name, rows) in lists.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        lines.push(format!("\n{name} statements, over {} min", window_seconds / 60.0));
        lines.extend(table::lines(Some(headings), &Vec::from_iter(rows.iter().map(cells))));
    }
    lines
}

/// Formats the instances, calls and statements as tables.
pub(super) fn render(usage: &ServiceUsage) -> String {
    let mut rows: Vec<[String; 9]> = usage.instances.iter().map(instance_cells).collect();
    // Slow instances come first, because the screen may not hold all rows.
    rows.sort_by_key(|row| row[8].is_empty());
    let service = printable(&usage.service);
    let mut lines = vec![if rows.is_empty() && usage.calls.is_empty() {
        format!("no data for {service}; check the name with `synod service list`")
    } else {
        format!("{service}, over {} s", usage.window_seconds)
    }];
    let headings =
        ["instance", "requests/s", "errors", "p50", "p99", "cores", "memory", "limit", ""];
    lines.extend(table::lines(Some(headings), &rows));
    if !usage.resources.is_empty() {
        lines.push(String::new());
        lines.extend(format_resources(&usage.resources));
    }
    if !usage.calls.is_empty() {
        let calls: Vec<[String; 3]> = usage.calls.iter().map(call_cells).collect();
        lines.push(String::new());
        lines.extend(table::lines(Some(["call", "requests/s", "errors"]), &calls));
    }
    if !usage.connections.is_empty() {
        let cells = |PeerUsage { caller, peer, open, waiting }: &PeerUsage| {
            [format!("{caller} -> {peer}"), format!("{open:.1}"), format!("{waiting:.1}")]
        };
        let rows: Vec<[String; 3]> = usage.connections.iter().map(cells).collect();
        lines.push(String::new());
        lines.extend(table::lines(Some(["connections", "open", "waiting"]), &rows));
    }
    lines.extend(usage.statements.iter().flat_map(format_statements));
    lines.extend(usage.warnings.iter().map(|warning| printable(warning)));
    lines.join("\n") + "\n"
}
