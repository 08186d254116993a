//! Runs the benchmarks that are scenarios, such as those of containers, interfaces and events.

use super::{build, describe_machine, publish};
use crate::peers;
use std::path::Path;
use std::process::{Command, Stdio};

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

/// `cargo xtask compare sampling`.
pub fn sampling(root: &Path) -> Result<(), String> {
    peers::containers(root)?;
    run_module(root, Path::new("python3"), "sampling", "benchmarks.sampling", &[])
}

/// `cargo xtask compare interfaces`.
pub fn interfaces(root: &Path, args: &[&str]) -> Result<(), String> {
    peers::containers(root)?;
    run_module(root, Path::new("python3"), "interfaces", "benchmarks.interfaces", args)
}

/// `cargo xtask compare events`.
pub fn events(root: &Path, args: &[&str]) -> Result<(), String> {
    peers::containers(root)?;
    peers::victoria_logs(root)?;
    run_module(root, &peers::python_with_duckdb(root)?, "events", "benchmarks.events", args)
}

/// Like [`run_module`], for a module that needs Docker or a load generator.
fn run(root: &Path, benchmark: &str, module: &str) -> Result<(), String> {
    peers::docker(root)?;
    peers::balancers(root)?;
    run_module(root, Path::new("python3"), benchmark, module, &[])
}

/// Runs a module of `crates/synod/tests/scenarios` that prints a table, and publishes the table.
fn run_module(
    root: &Path,
    python: &Path,
    benchmark: &str,
    module: &str,
    args: &[&str],
) -> Result<(), String> {
    let mut command = Command::new(python);
    command.env("PYTHONPATH", "crates/synod/tests").current_dir(root);
    command.args(["-B", "-m", &format!("scenarios.{module}")]);
    command.args([build(root)?, peers::dir(root)]).args(args).stderr(Stdio::inherit());

    let output = command.output().map_err(|e| format!("cannot run {}: {e}", python.display()))?;
    let table = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        return Err(format!("{module} failed: {table}"));
    }

    let text = format!("Machine: {}.\n\n{table}", describe_machine());
    eprint!("{text}");
    publish(root, benchmark, &text)
}
