//! Tests the application metrics that Synod records without configuration, job logs, and `synod job
//! exec`. The scenarios are in `observability/scenarios.py`.

use crate::common::{Cluster, etcdctl, free_ports, peers, synod_binary};
use std::path::{Path, PathBuf};
use std::process::Command;
use synod_testkit::require_peer;

/// Runs a scenario against three nodes with an object store. It starts its own workers and balancers.
fn run_scenario(name: &str, peer: Option<PathBuf>) {
    let cluster = Cluster::with_settings(3, &["--listen-s3-urls", "http://127.0.0.1:0"]);
    let script =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/observability/scenarios.py");
    let ports: Vec<String> = free_ports(24).iter().map(u16::to_string).collect();
    let output = Command::new("python3")
        .arg(script)
        .args([name, synod_binary(), &cluster.endpoints(), &ports.join(",")])
        .arg(cluster.dir())
        .args(peer)
        .output()
        .expect("python3 runs");
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{out}{err}");
}

#[test]
fn programs_traced_by_opentelemetry_appear_in_the_request_series() {
    let python = peers().join("otel/bin/python");
    require_peer(&python);
    run_scenario("traces", Some(python));
}

#[test]
fn callers_routes_metrics_and_log_templates_are_recorded_within_limits() {
    run_scenario("series", None);
}

#[test]
fn logs_are_searchable_and_outlive_their_machine() {
    run_scenario("logs", Some(etcdctl()));
}

#[test]
fn exec_needs_the_right_to_change_the_job_and_is_audited() {
    run_scenario("shell", Some(etcdctl()));
}
