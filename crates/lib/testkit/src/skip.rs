//! Ends a test whose prerequisite is missing.
//!
//! Rust's test harness cannot skip a test at run time, and an early return would count as a pass.
//! So a skip is a panic with a marker. `cargo xtask test` reports it as skipped, and plain
//! `cargo test` as a failure with the reason.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Ends the test as skipped. The reason should say how to provide what is missing.
#[track_caller]
pub fn skip(reason: impl Display) -> ! {
    // `xtask/src/runner` looks for this prefix.
    panic!("SKIPPED: {reason}")
}

/// Skips the test unless it runs as root. `purpose` completes "needs root to".
#[track_caller]
pub fn require_root(purpose: &str) {
    if !std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        skip(format!("needs root to {purpose}"));
    }
}

/// Skips the test unless a file of `target/peers` exists.
#[track_caller]
pub fn require_peer(path: &Path) {
    if !path.exists() {
        skip(format!("needs {} (cargo xtask peers)", path.display()));
    }
}

/// Finds a program in `PATH`, or skips the test with the command that installs the program.
#[track_caller]
pub fn require_program(name: &str, install: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    match std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file()) {
        Some(file) => file,
        None => skip(format!("needs {name} ({install})")),
    }
}
