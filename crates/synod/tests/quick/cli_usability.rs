//! The commands that newcomers try first either work, or the error suggests the right one.

use crate::common::shell::{run, synod, text};
use crate::common::{Cluster, output};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_synod"))
}

/// Runs a command that must succeed, and returns its stdout.
fn stdout_of(endpoints: &str, line: &str) -> String {
    let done = run(endpoints, &line.split(' ').collect::<Vec<_>>());
    assert!(done.status.success(), "{line}: {}", text(&done.stderr));
    text(&done.stdout)
}

/// Runs a command that must fail, and returns its stderr.
fn refuses(endpoints: &str, line: &str) -> String {
    let done = run(endpoints, &line.split(' ').collect::<Vec<_>>());
    assert!(!done.status.success(), "{line}: {}", text(&done.stdout));
    text(&done.stderr)
}

#[test]
fn aliases_and_hints_cover_other_tools_commands() {
    let cluster = Cluster::start(1);
    let endpoints = &cluster.endpoints();
    for line in ["set app/a 1", "put app/b 2", "put app/c 3", "put other 4", "delete app/c"] {
        stdout_of(endpoints, line);
    }
    assert_eq!(stdout_of(endpoints, "ls app/"), "app/a\napp/b\n");
    assert_eq!(stdout_of(endpoints, "rm other"), "1 deleted\n");
    stdout_of(endpoints, "put synod/own 5");
    stdout_of(endpoints, "put zoo 6");
    assert_eq!(stdout_of(endpoints, "list"), "app/a\napp/b\nzoo\n");
    assert_eq!(stdout_of(endpoints, "list --limit 2"), "app/a\napp/b\n");
    assert_eq!(stdout_of(endpoints, "list synod/own"), "synod/own\n");

    let before =
        |words: &[&str]| output(program(), &[&["--endpoints", endpoints.as_str()], words].concat());
    assert_eq!(before(&["--timeout=20", "get", "app/a"]).1, "1\n");
    assert_eq!(
        before(&["-ojson", "auth", "status"]).1,
        stdout_of(endpoints, "auth status -o json")
    );
    assert_eq!(stdout_of(endpoints, "get app/ --prefix --print-value-only"), "1\n2\n");
    assert_eq!(stdout_of(endpoints, "get app/ --prefix --count-only"), "2\n");
    assert!(stdout_of(endpoints, "watch app/a --rev 1 --events 1").ends_with("put app/a\t1\n"));
    assert_eq!(
        before(&["job", "run", "--name", "nap", "--detach", "--anyway", "--", "sleep", "5"]).1,
        "nap\n"
    );
    for (line, tip) in [
        ("kv get a", "`synod get`"),
        ("job run sleep 5", "after --command"),
        ("down", "`synod stop`"),
        ("revert web", "`synod rollback SERVICE`"),
        ("get a -w json", "`--output json`"),
        ("--write-out=json member list", "`--output json`"),
    ] {
        let reason = before(&line.split(' ').collect::<Vec<_>>()).2;
        assert!(reason.contains(tip) && reason.matches("tip:").count() == 1, "{line}: {reason}");
    }

    assert!(refuses(endpoints, "file put /shop/config x").contains("add --parents"));
    stdout_of(endpoints, "file put /shop/config x --parents");
    assert_eq!(stdout_of(endpoints, "file cat shop/config"), "x\n");
    assert_eq!(stdout_of(endpoints, "file ls /"), "shop\n");
    assert_eq!(stdout_of(endpoints, "file ls /shop/"), "config\n");
    stdout_of(endpoints, "file rm /shop/config");
    assert_eq!(stdout_of(endpoints, "member ls"), stdout_of(endpoints, "member list"));

    assert_eq!(stdout_of(endpoints, "lock nightly --try echo --shared -- x"), "--shared -- x\n");
    assert_eq!(stdout_of(endpoints, "lock nightly -- echo held"), "held\n");
    assert!(refuses(endpoints, "lock nightly --wait 60 -- true").contains("--wait=60"));

    let version = |word| output(program(), &[word]);
    assert_eq!(version("version"), version("--version"));
}

#[test]
fn cli_manages_users_and_roles() {
    let cluster = Cluster::start(1);
    let endpoints = &cluster.endpoints();
    let with_password = |line: &str, password: &str| {
        let mut command = synod(endpoints, &line.split(' ').collect::<Vec<_>>());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        writeln!(child.stdin.take().unwrap(), "{password}").unwrap();
        assert!(child.wait().unwrap().success(), "{line}");
    };
    assert!(refuses(endpoints, "auth enable").contains("synod user add root"));
    assert!(refuses(endpoints, "user add root").contains("--no-password"));
    assert!(refuses(endpoints, "user add root:hush").contains("standard input"));
    with_password("user add root", "hush");
    with_password("user add ann", "first");
    with_password("user passwd ann", "second");
    assert!(refuses(endpoints, "user grant-role ann app").contains("synod role add"));
    stdout_of(endpoints, "role add app");
    stdout_of(endpoints, "role grant-permission app readwrite app/ --prefix");
    stdout_of(endpoints, "role grant-permission app read b d");
    stdout_of(endpoints, "user grant-role ann app");
    assert_eq!(stdout_of(endpoints, "user list"), "ann\nroot\n");
    assert_eq!(stdout_of(endpoints, "user get ann -o json"), "{\"role\":\"app\"}\n");
    assert_eq!(stdout_of(endpoints, "role get app"), "readwrite  app/...\nread       b up to d\n");
    assert!(stdout_of(endpoints, "auth enable").starts_with("authentication is enabled"));

    stdout_of(endpoints, "put app/x 1 --user ann:second");
    assert!(refuses(endpoints, "put c 1 --user ann:second").contains("permission denied"));
    let file = cluster.dir().join("backup.db");
    let file = file.to_str().unwrap();
    let save = ["snapshot", "save", file, "--endpoints", endpoints, "--user", "ann:second"];
    let (saved, _, reason) = output(program(), &save);
    assert!(!saved && reason.contains("root role"), "{reason}");
    stdout_of(endpoints, "role revoke-permission app app/ --prefix --user root:hush");
    assert!(refuses(endpoints, "put app/x 2 --user ann:second").contains("permission denied"));
    for line in ["user revoke-role ann app", "role delete app", "user delete ann", "auth disable"] {
        stdout_of(endpoints, &format!("{line} --user root:hush"));
    }
    assert_eq!(
        stdout_of(endpoints, "user list") + &stdout_of(endpoints, "role list"),
        "root\nroot\n"
    );
    assert_eq!(stdout_of(endpoints, "auth status -o json"), "{\"enabled\":false}\n");
}
