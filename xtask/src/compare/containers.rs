//! Measures containers: their network, their cost while idle, and the update of a large image.

use super::{build, describe_machine, publish};
use crate::peers;
use std::path::Path;
use std::process::Command;

/// `cargo xtask compare docker`.
pub fn docker(root: &Path) -> Result<(), String> {
    run(root, "docker", "benchmarks.throughput")
}

/// `cargo xtask compare visitors`.
pub fn visitors(root: &Path) -> Result<(), String> {
    peers::traefik(root)?;
    run(root, "visitors", "benchmarks.visitors")
}

/// `cargo xtask compare containers`.
pub fn containers(root: &Path) -> Result<(), String> {
    run(root, "containers", "benchmarks.latency")
}

/// `cargo xtask compare machines`.
pub fn machines(root: &Path) -> Result<(), String> {
    run(root, "machines", "benchmarks.machines")
}

/// `cargo xtask compare footprint`.
pub fn footprint(root: &Path) -> Result<(), String> {
    run(root, "footprint", "benchmarks.footprint")
}

/// `cargo xtask compare age`.
pub fn age(root: &Path) -> Result<(), String> {
    run(root, "age", "benchmarks.age")
}

/// `cargo xtask compare redeploy`.
pub fn redeploy(root: &Path) -> Result<(), String> {
    run(root, "redeploy", "benchmarks.redeploy")
}

/// Runs a module of `crates/synod/tests/scenarios` that prints a table, and publishes the table.
fn run(root: &Path, benchmark: &str, script: &str) -> Result<(), String> {
    peers::docker(root)?;
    peers::balancers(root)?;
    let mut command = Command::new("python3");
    command.env("PYTHONPATH", "crates/synod/tests");
    command.args(["-B", "-m", &format!("scenarios.{script}")]);
    command.args([build(root)?, peers::dir(root)]).current_dir(root);
    let output = command.output().map_err(|e| format!("cannot run python3: {e}"))?;
    let table = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        return Err(format!("{script} failed: {table}{}", String::from_utf8_lossy(&output.stderr)));
    }
    let text = format!("Machine: {}.\n\n{table}", describe_machine());
    eprint!("{text}");
    publish(root, benchmark, &text)
}
