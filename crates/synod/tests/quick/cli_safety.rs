//! Commands, and the commands that they advise, act only on what the user has named.

use crate::common::Cluster;
use crate::common::shell::text;
use std::fs;
use std::path::Path;
use std::process::Command;

const SHOP: &str = "name: shop
services: { web: { image: web, pull_policy: never, secrets: [KEY] } }
secrets: { KEY: { external: true } }
";

/// Runs a line in a fresh shell whose home is `dir`. Returns its stdout, or its stderr if it fails.
fn shell(dir: &Path, line: &str) -> Result<String, String> {
    let programs = Path::new(env!("CARGO_BIN_EXE_synod")).parent().unwrap().display();
    let mut command = Command::new("/bin/sh");
    command.env_clear().env("PATH", format!("{programs}:/usr/bin:/bin")).env("HOME", dir);
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    let done = command.args(["-c", line]).current_dir(dir).output().expect("sh runs");
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
}

#[test]
fn pasted_advice_reaches_the_same_application_and_cluster() {
    let cluster = Cluster::with_settings(1, &["--jobs", "--listen-s3-urls=http://127.0.0.1:0"]);
    let dir = tempfile::tempdir().unwrap();
    let at = format!("--endpoints {}", cluster.endpoints());
    let run = |line: &str| shell(dir.path(), &format!("{line} {at}"));
    fs::write(dir.path().join("compose.yaml"), SHOP).unwrap();
    let advice = format!("synod secret set KEY -p staging {at}");
    for (line, expected) in [
        ("synod deploy", &format!("synod secret set KEY {at}")),
        ("synod deploy -p staging", &advice),
        ("COMPOSE_PROJECT_NAME=staging synod deploy", &advice),
    ] {
        let error = run(&format!("{line} --anyway")).expect_err(line);
        assert!(error.contains(&format!("`{expected}`")), "{line}: {error}");
    }
    shell(dir.path(), &format!("echo trial | {advice}")).unwrap();
    assert!(run("synod secret list -p staging").unwrap().contains("KEY"));
    assert!(!run("synod secret list").unwrap().contains("KEY"));

    let error = run("echo 'PW=pa$word9' | synod secret import").unwrap_err();
    assert!(error.contains("single quotes") && !error.contains("word9"), "{error}");

    run("synod route set shop.example shop-web").unwrap();
    let public = "secrets: [KEY], ports: ['80'], x-synod: { hosts: [shop.example] }";
    fs::write(dir.path().join("compose.yaml"), SHOP.replace("secrets: [KEY]", public)).unwrap();
    let error = run("synod deploy -p staging --anyway").unwrap_err();
    assert!(error.contains("a host of its own") && !error.contains("route set"), "{error}");
}

#[test]
fn empty_variable_does_not_select_stored_credentials() {
    let cluster = Cluster::start(1);
    let dir = tempfile::tempdir().unwrap();
    let contexts = dir.path().join(".config/synod/contexts");
    fs::create_dir_all(&contexts).unwrap();
    fs::write(contexts.join("current"), "prod\n").unwrap();
    let put = format!("synod put a b --endpoints {}", cluster.endpoints());
    for (variable, rest) in [
        ("SYNOD_CREDENTIAL", put.as_str()),
        ("SYNOD_CREDENTIAL", "SYNOD_CONTEXT=prod synod put a b"),
        ("SYNOD_USER", "SYNOD_CONTEXT=prod synod put a b"),
        ("SYNOD_CONTEXT", "synod logout --forget"),
        ("SYNOD_ENDPOINTS", "synod upgrade"),
    ] {
        let error = shell(dir.path(), &format!("{variable}= {rest}")).expect_err(rest);
        assert!(error.contains(&format!("{variable} is set but empty")), "{rest}: {error}");
    }
    shell(dir.path(), &format!("SYNOD_CONTEXT=local SYNOD_CREDENTIAL= {put}")).unwrap();
    shell(dir.path(), &format!("SYNOD_CACERT= SYNOD_USER= {put}")).unwrap();
}

#[test]
fn oversized_input_is_refused() {
    let cluster = Cluster::start(1);
    let dir = tempfile::tempdir().unwrap();
    fs::File::create(dir.path().join("big")).unwrap().set_len(17 << 20).unwrap();
    for (command, limit) in [
        ("login -", "64 KiB"),
        ("notify add ops", "64 KiB"),
        ("user add ann", "64 KiB"),
        ("file set a", "256 KiB"),
        ("deploy web --env-file big", "1 MiB"),
        ("txn", "16 MiB"),
        ("rules check big", "16 MiB"),
    ] {
        let line = format!("SYNOD_ENDPOINTS={} synod {command} <big >&2", cluster.endpoints());
        let error = shell(dir.path(), &line).expect_err(command);
        assert!(error.contains(&format!("the limit of {limit}")), "{command}: {error}");
    }
}
