//! `synod server --print-config` refuses what a node would, and errors say where a setting was written.

use std::path::Path;
use std::process::Command;

/// Runs the server with a variable, and returns its error if it fails.
fn server(dir: &Path, variable: &str, flags: &[&str]) -> Result<(), String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    command.args(["server", "--config", "n.toml"]).args(flags).current_dir(dir);
    let done = command.envs(variable.split_once('=')).output().unwrap();
    if done.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&done.stderr).into_owned())
    }
}

#[test]
fn mistakes_are_refused_with_their_variable_or_line() {
    for (line, variable, origin) in [
        ("log-level = 'info.'", "", "n.toml, line 2"),
        ("listen-s3-urls = 'ftp://127.0.0.1:1'", "", "n.toml, line 2"),
        ("listen-consul-urls = 'https://127.0.0.1:1'", "", "n.toml, line 2"),
        ("sealing-key-file = 'missing.key'", "", "n.toml, line 2"),
        ("monitor-config = 'missing.yml'", "", "n.toml, line 2"),
        ("monitor-webhooks = 'example'", "", "n.toml, line 2"),
        ("zookeeper-require-sasl = true", "", "n.toml, line 2"),
        ("initial-cluster = 'other=http://127.0.0.1:1'", "", "n.toml, line 2"),
        ("cert-file = 'missing.pem'", "SYNOD_KEY_FILE=missing.key", "n.toml, line 2"),
        ("", "SYNOD_ELECTION_MS=1", "SYNOD_ELECTION_MS"),
        ("", "SYNOD_ELECTION_MS=1s", "SYNOD_ELECTION_MS"),
        ("", "SYNOD_JOBS=maybe", "SYNOD_JOBS"),
        ("", "SYNOD_NAME=n1  # checked", "SYNOD_NAME"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("n.toml"), format!("\n{line}\n")).unwrap();
        let error = server(dir.path(), variable, &["--print-config"]).expect_err(line);
        assert!(error.contains(origin), "{line}{variable}: {error}");
    }
}

#[test]
fn the_check_creates_nothing() {
    for line in ["cluster-file = 'new.pem'", "auto-tls = true"] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("n.toml"), line).unwrap();
        assert_eq!(server(dir.path(), "SYNOD_HEAL=TRUE", &["--print-config"]), Ok(()));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "{line}");
    }
}
