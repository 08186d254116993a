//! Compares services with Docker Swarm and HAProxy: the client impact of updates and failures.

use super::servers::fresh_dir;
use super::{build, describe_machine, publish};
use crate::peers;
use serde_json::Value;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The script that starts either side and sends it requests.
const SCRIPT: &str = include_str!("deploys.py");
const SCENARIOS: [(&str, &str); 6] = [
    ("first answer", "first deployment, until the first response"),
    ("update", "update to a new version"),
    ("bad version", "update to a version that exits immediately"),
    ("drain", "a machine is drained"),
    ("kill of a node", "a machine crashes"),
    ("a minute without quorum", "quorum is lost for a minute"),
];

/// Runs one side in its own network namespace.
fn run(
    root: &Path,
    kind: &str,
    programs: &[PathBuf],
    set: &[(&str, String)],
) -> Result<Value, String> {
    let dir = fresh_dir(root, kind)?;
    let mut script = Command::new("unshare");
    // Mounts in the namespace disappear with its last process.
    script
        .args(["--net", "--mount", "/usr/bin/python3", "-c", SCRIPT, kind])
        .arg(&dir)
        .args(programs);
    let done = script
        .envs(set.iter().map(|(name, value)| (name, value)))
        .stderr(Stdio::inherit())
        .output();
    let done = done.map_err(|e| format!("cannot run unshare: {e}"))?;
    let _ = std::fs::remove_dir_all(&dir);
    serde_json::from_slice(&done.stdout).map_err(|e| format!("{kind}: no result: {e}"))
}

/// Builds an empty image. Everything that its program needs is mounted.
fn image(root: &Path) -> Result<PathBuf, String> {
    let dir = fresh_dir(root, "image")?;
    let path = root.join("target/image.tar");
    for name in ["usr", "lib", "lib64", "srv", "tmp"] {
        std::fs::create_dir_all(dir.join(name)).map_err(|e| e.to_string())?;
    }
    let to = path.to_string_lossy();
    let from = dir.to_string_lossy();
    crate::run(root, "tar", &["--create", "--file", &to, "--directory", &from, "."])?;
    Ok(path)
}

fn row(side: &Value, scenario: &str) -> String {
    let result = &side[scenario];
    match result["lost"].as_u64() {
        Some(lost) => format!(
            "{lost} of {}, {} s",
            lost + result["answered"].as_u64().unwrap_or(0),
            result["seconds"]
        ),
        None => format!("{} s", result["seconds"]),
    }
}

/// `cargo xtask compare deploys`.
pub fn deploys(root: &Path) -> Result<(), String> {
    peers::docker(root)?;
    let balancers = peers::balancers(root)?;
    let synod = run(root, "synod", &[build(root)?], &[])?;
    let deb = peers::dir(root).join("deb");
    let bin_dirs =
        ["docker.io/usr/sbin", "docker.io/usr/bin", "containerd/usr/bin", "runc/usr/sbin"];
    let bin_dirs = bin_dirs.map(|place| deb.join(place).display().to_string()).join(":");
    let set = [
        ("PATH", format!("{bin_dirs}:{}", std::env::var("PATH").unwrap_or_default())),
        ("LD_LIBRARY_PATH", balancers.libraries),
    ];
    let swarm = run(root, "swarm", &[balancers.haproxy, image(root)?], &set)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - The host simulates three machines, which run three instances of a service.\n\
         - Four clients send requests continuously. Half of the requests are POSTs.\n\
         - The first row shows a duration. The other rows show how many requests failed, out of how many, and \
         how long the scenario took.\n\n\
         | scenario | Synod | Docker Swarm 20.10 with HAProxy 2.6 |\n\
         |---|---|---|\n",
        describe_machine()
    );
    for (scenario, name) in SCENARIOS {
        let _ =
            writeln!(text, "| {name} | {} | {} |", row(&synod, scenario), row(&swarm, scenario));
    }
    publish(root, "deploys", &text)
}
