//! Runs the scripts in `consul/`, which start their own nodes beside other programs.

use crate::common::peers;
use crate::common::synod_binary;
use std::path::Path;
use std::process::Command;
use synod_testkit::{require_peer, require_root};

fn run(script: &str, scenario: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/consul").join(script);
    let mut python = Command::new("python3");
    python.arg("-B").arg(script).arg(synod_binary()).arg(peers()).arg(scenario);
    let done = python.output().expect("python3 runs");
    let [out, err] = [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(done.status.success(), "{out}{err}");
}

fn compare(scenario: &str) {
    require_peer(&peers().join("conda/bin/consul"));
    run("differential.py", scenario);
}

fn run_program(name: &str) {
    require_peer(&peers().join("consul-clients/bin").join(name));
    run("programs.py", name);
}

#[test]
fn random_catalog_operations_match_a_real_consul() {
    compare("catalog");
}

#[test]
fn blocking_queries_return_when_consuls_do() {
    compare("blocking");
}

#[test]
fn consul_kv_export_and_import_work_in_both_directions() {
    compare("export");
}

#[test]
fn lock_never_has_two_holders_while_the_leader_is_killed() {
    run("programs.py", "locks");
}

#[test]
fn vault_fails_over_when_its_node_is_killed() {
    run_program("vault");
}

#[test]
fn traefik_watches_the_catalog_while_a_node_is_killed() {
    run_program("traefik");
}

#[test]
fn prometheus_discovers_targets_while_a_node_is_killed() {
    run_program("prometheus");
}

#[test]
fn nomad_registers_services_and_renders_templates_while_a_node_is_killed() {
    require_root("a Nomad client");
    run_program("nomad");
}
