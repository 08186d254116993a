//! Runs `synod backup` on a temporary directory.

use super::{json, synod};
use crate::storage_client::WITHIN;
use serde_json::Value;
use synod_testkit::wait_for;

/// A key file and a directory for backups.
pub struct Target {
    pub dir: tempfile::TempDir,
    pub key: String,
    pub path: String,
}

impl Target {
    pub fn new() -> Target {
        let dir = tempfile::tempdir().unwrap();
        let [key, path] =
            ["key", "backups"].map(|name| dir.path().join(name).display().to_string());
        synod(&[], &["backup", "key", &key]).unwrap();
        Target { dir, key, path }
    }

    /// Runs a subcommand of `synod backup`, and returns its lines of JSON.
    pub fn run(&self, endpoints: &str, line: &str) -> Result<Vec<Value>, String> {
        let flag = if line == "create" { "--to" } else { "--from" };
        let rest = [flag, &self.path, "--key-file", &self.key, "-o", "json"];
        let args: Vec<&str> = ["backup"].into_iter().chain(line.split(' ')).chain(rest).collect();
        let output = synod(&[("SYNOD_ENDPOINTS", endpoints)], &args)?;
        Ok(output.lines().map(|line| json(Ok(line.to_owned()))).collect())
    }

    /// Returns the numbers `recovered`, `existing` and `skipped` of each kind.
    #[track_caller]
    pub fn recover(&self, endpoints: &str, flags: &str) -> Vec<[u64; 3]> {
        let lines = self.run(endpoints, &format!("recover {flags}")).unwrap();
        let count = |line: &Value, name: &str| line[name].as_u64().unwrap();
        let counts = |line: &Value| ["recovered", "existing", "skipped"].map(|n| count(line, n));
        lines.iter().map(counts).collect()
    }

    #[track_caller]
    pub fn assert_fails(&self, endpoints: &str, line: &str, expected: &str) {
        let result = self.run(endpoints, line);
        assert!(result.as_ref().is_err_and(|e| e.contains(expected)), "{line}: {result:?}");
    }
}

pub fn wait_for_text(description: &str, expected: &str, read: impl Fn() -> String) {
    wait_for(description, WITHIN, || {
        let found = read();
        if found.contains(expected) { Ok(()) } else { Err(found) }
    });
}
