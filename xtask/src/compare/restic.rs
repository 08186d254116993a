//! Compares `synod backup` with restic.

use super::servers::fresh_dir;
use super::{build, describe_machine, publish};
use crate::peers;
use std::path::Path;
use std::process::{Command, Stdio};

const SCRIPT: &str = include_str!("restic.py");

/// `cargo xtask compare restic [OPTIONS]`. Only a run without options writes the page.
pub fn restic(root: &Path, options: &[&str]) -> Result<(), String> {
    let restic = peers::restic(root)?;
    let synod = build(root)?;
    let synod = synod.canonicalize().map_err(|e| format!("{}: {e}", synod.display()))?;
    let dir = fresh_dir(root, "restic")?;
    let mut script = Command::new("python3");
    script.args(["-c", SCRIPT]).arg(synod).arg(restic).args(options);
    let output = script.current_dir(&dir).stderr(Stdio::inherit()).output();
    let _ = std::fs::remove_dir_all(&dir);
    let output = output.map_err(|e| format!("cannot run python3: {e}"))?;
    if !output.status.success() {
        return Err(format!("the comparison failed: {}", output.status));
    }
    let table = String::from_utf8_lossy(&output.stdout);
    let text = format!("Machine: {}.\n\n{table}", describe_machine());
    eprint!("{text}");
    if !options.is_empty() {
        return Ok(());
    }
    publish(root, "restic", &text)
}
