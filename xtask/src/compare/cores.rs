//! Benchmarks the consensus cores in isolation against other crates, using `benches/cores`.

use super::{describe_machine, write_section};
use crate::peers;
use std::path::Path;
use std::process::{Command, Stdio};

/// Runs `cargo xtask bench cores [--full] [--ms MS]`. With `--elections`, measures election times.
pub fn cores(root: &Path, args: &[&str]) -> Result<(), String> {
    // The `raft` crate's build script needs protoc.
    let protox = peers::protox(&peers::dir(root))?;
    let out = Command::new("cargo")
        .args(["run", "--release", "--locked", "--manifest-path", "benches/cores/Cargo.toml"])
        .args(["--target-dir", "target/bench-cores", "--"])
        .args(args)
        .current_dir(root)
        .env("PROTOC", protox)
        .stderr(Stdio::inherit())
        .output()
        .map_err(|e| format!("cannot run cargo: {e}"))?;
    if !out.status.success() {
        return Err("benches/cores failed".into());
    }
    let text =
        format!("Machine: {}. {}\n", describe_machine(), String::from_utf8_lossy(&out.stdout));
    match args.contains(&"--elections") {
        true => write_section(&root.join("docs/internals/cores.md"), "bench elections", &text),
        false => write_section(&root.join("benches/cores/README.md"), "bench cores", &text),
    }
}
