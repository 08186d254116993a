//! `synod doctor --bundle`: writes a single-file support bundle.
//!
//! **Invariant**: the bundle contains only numbers, node names and strings that Synod defines. User
//! data (keys, values, service names, addresses) is excluded.

use super::ConnectArgs;
use super::diagnosis::parse;
use super::explain::diagnosis_at;
use super::node_http::get;
use crate::CliResult;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use synod_cli_base::note;
use synod_diagnose::{Cause, Diagnosis, Incident, Node, ReportedCause};

/// Number of past diagnoses to include, one per minute.
const PAST_DIAGNOSES: u64 = 60;
const MINUTE_MS: u64 = 60_000;
/// Timeout for fetching a node's metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);
/// Node report fields that contain no user data.
const SAFE_FIELDS: [&str; 30] = [
    "id",
    "name",
    "signals",
    "ahead_ms",
    "leader",
    "term",
    "votes",
    "applied",
    "revision",
    "writes",
    "write_ms",
    "writing_ms",
    "io_wait",
    "cpu_wait",
    "late",
    "stood_ms",
    "memory",
    "memory_wait",
    "clock_ms",
    "version",
    "up_ms",
    "disk",
    "alarms",
    "peers",
    "connected",
    "refused",
    "round_trip_ms",
    "suspected",
    "silence_ms",
    "election_ms",
];
/// Causes whose `node` field names a service, a client or a key.
const USER_DATA_CAUSES: [Cause; 13] = [
    Cause::SiteFails,
    Cause::ServiceDown,
    Cause::ClientsSuffer,
    Cause::InstanceFailsRequests,
    Cause::LargeReads,
    Cause::BadCredentials,
    Cause::WatchIsCompacted,
    Cause::TooManyConnections,
    Cause::BadVersion,
    Cause::CheckFlaps,
    Cause::LeasesRenewedLate,
    Cause::WritesCollide,
    Cause::ZookeeperSessionsLost,
];
/// Metric labels whose values Synod defines.
const SAFE_LABELS: [&str; 12] = [
    "le",
    "quantile",
    "grpc_code",
    "grpc_method",
    "grpc_service",
    "grpc_type",
    "kind",
    "reason",
    "resource",
    "event",
    "cell",
    "protocol",
];

/// Recursively removes all fields that are not in `SAFE_FIELDS`.
fn redact(value: &Value) -> Value {
    match value {
        Value::Object(children) => {
            let safe_fields =
                children.iter().filter(|(name, _)| SAFE_FIELDS.contains(&name.as_str()));
            safe_fields.map(|(name, value)| (name.clone(), redact(value))).collect()
        }
        Value::Array(children) => children.iter().map(redact).collect(),
        other => other.clone(),
    }
}

/// Returns the samples whose labels are all in `SAFE_LABELS`.
fn safe_samples(page: &str) -> Vec<&str> {
    let is_safe = |line: &&str| {
        let labels = line.split_once('{').and_then(|(_, rest)| rest.rsplit_once('}'));
        let name = |pair: &str| {
            pair.split_once('=').map_or("", |(name, _)| name).trim_start_matches(',').to_owned()
        };
        // A value with commas and quotes may be split; its fragments then fail the check.
        labels.is_none_or(|(labels, _)| {
            labels.split("\",").all(|pair| SAFE_LABELS.contains(&name(pair).as_str()))
        })
    };
    page.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).filter(is_safe).collect()
}

/// Collects node reports and metrics and writes them to a new file.
pub(super) async fn write(connect: &ConnectArgs, file: &Path) -> CliResult {
    let now = synod_jobs_client::now_ms();
    let diagnosis = diagnosis_at(connect, None).await?;
    let view = parse(&diagnosis)?;
    let mut metrics = serde_json::Map::new();
    let mut unreachable_nodes = BTreeSet::new();
    for Node { name, url, .. } in &view.nodes {
        match tokio::time::timeout(METRICS_TIMEOUT, get(url, "/metrics")).await {
            Ok(Ok((200, page))) => drop(metrics.insert(name.clone(), json!(safe_samples(&page)))),
            _ => drop(unreachable_nodes.insert(name.clone())),
        }
    }
    // Run concurrently, because each request may wait for a hung node.
    let times = (1..=PAST_DIAGNOSES).map(|minutes| now.saturating_sub(minutes * MINUTE_MS));
    let mut history: Vec<Value> = Vec::new();
    for snapshot in join_all(times.map(|at_ms| diagnosis_at(connect, Some(at_ms)))).await {
        // There may be no record of that time.
        if let Ok(snapshot) = snapshot
            && let Ok(view) = parse(&snapshot)
        {
            history.push(json!({"at_ms": snapshot["at_ms"], "incidents": redacted_causes(&view), "nodes": redact(&snapshot["nodes"])}));
        }
    }
    history.sort_by_key(|snapshot| snapshot["at_ms"].as_u64());
    let sample_count = history.len();
    let bundle = json!({
        "made_ms": now, "by": env!("CARGO_PKG_VERSION"), "incidents": redacted_causes(&view),
        "nodes": redact(&diagnosis["nodes"]), "past": history, "metrics": metrics, "silent": unreachable_nodes,
    });
    let opened = File::options().write(true).create_new(true).mode(0o600).open(file);
    let written = opened.and_then(|mut file| writeln!(file, "{bundle:#}"));
    written.map_err(|e| format!("cannot write {}: {e}", file.display()))?;
    note(&format!(
        "wrote {}: the metrics and health signals of {} nodes, with {sample_count} samples from the \
         last hour; it contains no keys, values, addresses or service names",
        file.display(),
        view.nodes.len()
    ));
    for name in unreachable_nodes {
        note(&format!(
            "{name} did not respond; the bundle contains only what the other nodes report about it"
        ));
    }
    Ok(())
}

/// Lists the incidents without any text that may name a service.
fn redacted_causes(diagnosis: &Diagnosis<ReportedCause>) -> Value {
    let format_incident = |incident: &Incident<ReportedCause>| {
        let has_user_data = match &incident.cause {
            ReportedCause::Known(cause) => USER_DATA_CAUSES.contains(cause),
            ReportedCause::Unknown(_) => true,
        };
        let node = (!has_user_data).then_some(&incident.node);
        json!({"cause": incident.cause, "node": node, "certainty": incident.certainty})
    };
    diagnosis.incidents.iter().map(format_incident).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::tests::incident;

    #[test]
    fn support_bundle_excludes_user_data() {
        let node = json!({"name": "n1", "url": "http://10.0.0.1:2379", "signals":
            {"term": 3, "before": "killed: secret", "peers": [{"id": "a", "silence_ms": 1, "x": "y"}]}});
        let expected =
            json!({"name": "n1", "signals": {"term": 3, "peers": [{"id": "a", "silence_ms": 1}]}});
        assert_eq!(redact(&node), expected);
        let page = "# HELP a b\na 1\nb{le=\"1\",grpc_code=\"OK\"} 2\nc{service=\"secret\"} 3\n\
                    d{le=\"1\",x=\"a\",le=\"b\"} 4\n";
        assert_eq!(safe_samples(page), ["a 1", "b{le=\"1\",grpc_code=\"OK\"} 2"]);

        let incidents = ["service down", "solar flare"].map(|cause| incident(cause, "secret", ""));
        let found = json!({"summary": "", "incidents": incidents});
        let found = parse(&found).unwrap();
        assert!(!redacted_causes(&found).to_string().contains("secret"));
    }
}
