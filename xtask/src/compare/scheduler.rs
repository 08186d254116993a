//! Measures the job scheduler: its cost for one deployment, and its placements beside Nomad's.

use super::servers::fresh_dir;
use super::{build, describe_machine, publish};
use crate::peers;
use std::path::Path;
use std::process::{Command, Stdio};

const SCRIPT: &str = include_str!("scheduler.py");

/// `cargo xtask compare scheduler [OPTIONS]`. Only a run without options writes the page.
pub fn scheduler(root: &Path, options: &[&str]) -> Result<(), String> {
    let nomad = peers::nomad(root)?;
    let synod = build(root)?;
    let synod = synod.canonicalize().map_err(|e| format!("{}: {e}", synod.display()))?;
    let dir = fresh_dir(root, "scheduler")?;
    let mut script = Command::new("python3");
    script.args(["-c", SCRIPT]).arg(synod).arg(nomad).args(options);
    let output = script.current_dir(&dir).stderr(Stdio::inherit()).output();
    let output = output.map_err(|e| format!("cannot run python3: {e}"))?;
    if !output.status.success() {
        return Err(format!("the comparison failed; the logs are in {}", dir.display()));
    }
    let _ = std::fs::remove_dir_all(&dir);
    let tables = String::from_utf8_lossy(&output.stdout);
    let text = format!("Machine: {}.\n\n{tables}", describe_machine());
    eprint!("{text}");
    if !options.is_empty() {
        return Ok(());
    }
    publish(root, "scheduler", &text)
}
