//! Compares dashboard queries with Prometheus, using the `dashboards` example of `synod-monitor`.

use super::{describe_machine, write_section};
use crate::peers;
use std::path::Path;
use std::process::{Command, Stdio};

/// `cargo xtask compare dashboards`.
pub fn dashboards(root: &Path) -> Result<(), String> {
    let dir = peers::dir(root);
    std::fs::create_dir_all(&dir).map_err(|e| format!("cannot make {}: {e}", dir.display()))?;
    peers::debian(&dir, "prometheus", "2.42.")?;
    let out = Command::new("cargo")
        .args(["run", "--profile", "dist", "--locked", "--package", "synod-monitor"])
        .args(["--example", "dashboards", "--"])
        .arg(dir.join("deb/prometheus/usr/bin/prometheus"))
        .current_dir(root)
        .stderr(Stdio::inherit())
        .output()
        .map_err(|e| format!("cannot run cargo: {e}"))?;
    if !out.status.success() {
        return Err("the example dashboards failed".into());
    }
    let text =
        format!("Machine: {}.\n\n{}", describe_machine(), String::from_utf8_lossy(&out.stdout));
    write_section(&root.join("docs/internals/performance.md"), "compare dashboards", &text)
}
