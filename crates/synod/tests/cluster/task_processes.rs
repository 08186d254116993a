//! A task's processes: none outlives its shim, and none remains a zombie.

use crate::common::Cluster;
use crate::common::shell::{run, text};
use std::process::Command;
use synod_testkit::wait_until;

/// Starts a node, and runs a script as a task with the given command. The script writes process IDs
/// to the file `$0`.
fn start(command: &[&str], script: &str) -> (Cluster, Vec<u32>) {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let endpoints = cluster.endpoints();
    wait_until("the node to take jobs", || {
        text(&run(&endpoints, &["job", "nodes"]).stdout).starts_with("n0")
    });
    let file = cluster.dir().join("pids").display().to_string();
    let args = [command, &["--detach", "--command", "sh", "-c", script, &file]].concat();
    let output = run(&endpoints, &args);
    assert!(output.status.success(), "{}", text(&output.stderr));
    let read = || std::fs::read_to_string(&file).unwrap_or_default();
    wait_until("the task to start", || read().ends_with('\n'));
    let pids = read().split_whitespace().map(|pid| pid.parse().unwrap()).collect();
    (cluster, pids)
}

fn is_running(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

fn signal(name: &str, pid: u32) {
    let status = Command::new("kill").args([name, &pid.to_string()]).status();
    assert!(status.expect("kill runs").success());
}

#[test]
fn child_dies_when_node_and_shim_are_killed() {
    let script = "sleep 300 & echo $PPID $! > $0; wait";
    let (mut cluster, pids) = start(&["deploy", "db", "--once"], script);
    let keeper = pids[0];
    let child = pids[1];
    assert!(is_running(child));
    // The node is stopped first, so that it cannot clean up after the shim.
    cluster.signal(0, "-STOP");
    signal("-KILL", keeper);
    cluster.kill(0);
    wait_until("the shell's child to die", || !is_running(child));
}

#[test]
fn shim_reaps_orphans() {
    let script = "all=$(for i in $(seq 20); do (sleep 0.1 & echo $!); done); \
                  echo $$ $all > $0; exec sleep 300";
    let (_cluster, pids) = start(&["job", "run"], script);
    assert_eq!(pids.len(), 21);
    let exists = |pid: &u32| std::fs::exists(format!("/proc/{pid}")).expect("a readable /proc");
    wait_until("the orphans to be reaped", || !pids[1..].iter().any(exists));
    assert!(is_running(pids[0]), "the task keeps running");
}
