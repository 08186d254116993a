//! Measures the cost of an idle cluster and of idle sessions.

use super::servers::{ChildGuard, Side, cpu_of, fresh_dir, spawn, status_kib, wait_until};
use super::{bench, build, describe_machine, publish};
use std::path::Path;
use std::time::Duration;

/// Time for leaders to be elected, allocators to settle, and the first minute of series to fill.
const SETTLE_TIME: Duration = Duration::from_secs(45);
const MEASURE_TIME: Duration = Duration::from_secs(60);

/// `cargo xtask compare sessions`.
pub fn sessions(root: &Path) -> Result<(), String> {
    let synod = build(root)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - `synod tool bench session` opens 10,000 sessions with a TTL of 12 s on a three-node cluster.\n\
         - The cluster is measured for 48 s without the sessions, and for 48 s after each has been renewed once.\n\
         - The table shows the increase, summed over all nodes. Memory excludes mapped files.\n\n\
         | sessions | CPU, % of one core | memory, MiB |\n\
         |---|---|---|\n",
        describe_machine()
    );
    for (name, connections) in [("on 12 connections", "4"), ("with one connection each", "3334")] {
        let servers = Side::Synod(synod.clone(), "raft").start(root, 3)?;
        std::thread::sleep(SETTLE_TIME);
        let report = bench(&synod, &["session", "--connections", connections], 3)?;
        drop(servers);
        let number = |name: &str| report[name].as_f64().unwrap_or(f64::NAN);
        if number("unsafe_sessions") != 0.0 {
            return Err(format!("some sessions were not renewed in time: {report}"));
        }
        text +=
            &format!("| {name} | {:.1} | {:.0} |\n", number("cpu_percent"), number("memory_mib"));
    }
    eprint!("{text}");
    publish(root, "sessions", &text)
}

/// Returns the children of `parent` that run this subcommand, in the order of their IDs.
fn children(parent: u32, subcommand: &str) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse::<u32>().ok());
    let runs_subcommand = |pid: &u32| {
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split('\0').nth(1) == Some(subcommand)
    };
    let is_child = |pid: &u32| status_kib(*pid, "PPid:") as u32 == parent;
    pids.filter(is_child).filter(runs_subcommand).collect()
}

/// `cargo xtask compare idle`.
pub fn idle(root: &Path) -> Result<(), String> {
    let synod = build(root)?;
    let dir = fresh_dir(root, "up")?;
    let args = ["up".to_owned(), format!("--data-dir={}", dir.join("data").display())];
    let log = dir.join("log");
    // The nodes and the balancer end with their parent.
    let mut cluster = ChildGuard(vec![spawn(&synod, &args, &log)?]);
    let output = || std::fs::read_to_string(&log).unwrap_or_default();
    wait_until("`synod up`", || {
        output().contains("nodes are up") || !matches!(cluster.0[0].try_wait(), Ok(None))
    })?;
    let [nodes, balancers] = ["server", "proxy"].map(|name| children(cluster.0[0].id(), name));
    if nodes.len() != 3 {
        return Err(format!("`synod up` runs {} nodes:\n{}", nodes.len(), output()));
    }
    let pids = [nodes.as_slice(), balancers.as_slice()].concat();
    std::thread::sleep(SETTLE_TIME);
    let before: Vec<f64> = pids.iter().map(|pid| cpu_of(*pid)).collect();
    std::thread::sleep(MEASURE_TIME);
    let mut text = format!(
        "Machine: {}.\n\n\
         - `synod up` runs once, with default options and no clients.\n\
         - CPU use is measured for one minute, after 45 s of settling. Memory is measured at the end, and \
         excludes mapped files.\n\n\
         | process | CPU, % of one core | memory, MiB |\n\
         |---|---|---|\n",
        describe_machine()
    );
    for (at, (pid, before)) in pids.iter().copied().zip(before).enumerate() {
        let cpu = (cpu_of(pid) - before) * 100.0 / MEASURE_TIME.as_secs_f64();
        let mib = status_kib(pid, "RssAnon:") / 1024.0;
        if mib <= 0.0 {
            return Err(format!("a process has ended:\n{}", output()));
        }
        text += &if at < nodes.len() {
            format!("| node {} | {cpu:.1} | {mib:.0} |\n", at + 1)
        } else {
            format!("| load balancer | {cpu:.1} | {mib:.0} |\n")
        };
    }
    eprint!("{text}");
    // The nodes shut down after their parent, and the next benchmark needs their ports.
    drop(cluster);
    wait_until("the nodes to stop", || pids.iter().all(|pid| status_kib(*pid, "VmRSS:") <= 0.0))?;
    publish(root, "idle", &text)
}
