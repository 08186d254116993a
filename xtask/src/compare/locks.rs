//! Compares Synod's locks with ZooKeeper's.

use super::servers::{Side, endpoints};
use super::zookeeper::{Ensemble, WARM_UP, ensemble_addresses, measure, run_json};
use super::{Sample, bench, build, describe_machine, mean, ratio, seconds, write_section};
use crate::peers;
use std::path::Path;
use std::process::Command;

const CLIENTS: &str = "64";
/// The Python clients. They run in a separate process, so the results reflect Python's overhead.
const SCRIPT: &str = include_str!("locks.py");

/// The load generator, which is the same for both sides.
#[derive(Clone, Copy, PartialEq)]
enum Tool {
    Bench,
    Python,
}

/// Settings shared by all runs.
struct RunContext<'a> {
    root: &'a Path,
    synod: &'a Path,
    zookeeper: &'a peers::ZooKeeper,
    seconds: &'a str,
}

/// `cargo xtask compare locks [--seconds S]`.
pub fn locks(root: &Path, args: &[&str]) -> Result<(), String> {
    let seconds = seconds(args)?;
    let zookeeper = peers::zookeeper(&peers::fetch(root)?)?;
    let synod = build(root)?;
    let context = RunContext { root, synod: &synod, zookeeper: &zookeeper, seconds };
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is ZooKeeper 3.8.0 (Debian's packages, OpenJDK 17, default settings). Each cluster has \
         three servers.\n\
         - There are {CLIENTS} clients, each with its own session and connection. In one cycle, a client \
         picks a lock at random, acquires it and releases it.\n\
         - A run lasts {seconds} s after a warm-up of {WARM_UP} s. Each product runs twice, in the order A B \
         B A.\n\
         - Both products sync their logs to disk before they acknowledge a write.\n\
         - `synod bench` uses Synod's lock API, and ZooKeeper's lock recipe: create a sequential znode, list \
         the znodes, watch the predecessor, and delete.\n\
         - The Python clients use the `Lock` of kazoo 2.11.0 for ZooKeeper, and `http.client` for Synod's \
         JSON API.\n\
         - They run as threads in four processes (`xtask/src/compare/locks.py`). Their rows show what a \
         Python application sees, which is mostly Python's own overhead.\n\n\
         | client | locks | Synod cycles/s | ZooKeeper cycles/s | ratio (spread) | p99 ms: Synod, ZooKeeper | \
         p99 ratio | server CPU s per 1,000 cycles: Synod, ZooKeeper | target ratio |\n\
         |---|---|---|---|---|---|---|---|---|\n",
        describe_machine()
    );
    for tool in [Tool::Bench, Tool::Python] {
        for names in ["1", "64"] {
            let line = row(&context, tool, names)?;
            eprint!("{line}");
            text += &line;
        }
    }
    write_section(&root.join("docs/internals/performance.md"), "compare locks", &text)
}

fn row(context: &RunContext, tool: Tool, names: &str) -> Result<String, String> {
    let mut samples: [Vec<Sample>; 2] = [Vec::new(), Vec::new()];
    for which in [0, 1, 1, 0] {
        let sample = if which == 0 {
            run_synod(context, tool, names)
        } else {
            run_zookeeper(context, tool, names)
        };
        samples[which].push(sample?);
    }
    let (a, b) = (&samples[0], &samples[1]);
    let rate = |samples: &[Sample]| mean(samples, |s| s.per_second);
    let p99 = |samples: &[Sample]| mean(samples, |s| s.p99_ms);
    let cpu = |samples: &[Sample]| mean(samples, |s| s.cpu_s_per_1000);
    Ok(format!(
        "| {} | {names} | {:.0} | {:.0} | {} | {:.1}, {:.1} | {:.2} | {:.3}, {:.3} | \
         ≥ 3, p99 ≤ 0.5 |\n",
        if tool == Tool::Bench { "`synod bench`" } else { "Python" },
        rate(a),
        rate(b),
        ratio(a, b),
        p99(a),
        p99(b),
        p99(a) / p99(b),
        cpu(a),
        cpu(b),
    ))
}

fn run_synod(context: &RunContext, tool: Tool, names: &str) -> Result<Sample, String> {
    let servers = Side::Synod(context.synod.to_owned(), "raft").start(context.root, 3)?;
    measure(
        |seconds| match tool {
            Tool::Python => python(context, "synod", &endpoints(3), names, seconds),
            // 22 connections to each of three nodes give every client its own.
            Tool::Bench => {
                let load = ["fenced-lock", "--keys", names, "--clients", CLIENTS];
                let flags = ["--connections", "22", "--warmup", "0", "--seconds", seconds];
                bench(context.synod, &[&load[..], &flags[..]].concat(), 3)
            }
        },
        || servers.cpu(),
        context.seconds,
    )
}

fn run_zookeeper(context: &RunContext, tool: Tool, names: &str) -> Result<Sample, String> {
    let servers = Ensemble::start(context.root, &context.zookeeper.java, &context.zookeeper.jars)?;
    measure(
        |seconds| match tool {
            Tool::Python => python(context, "kazoo", &ensemble_addresses(), names, seconds),
            Tool::Bench => zookeeper_bench(context, names, seconds),
        },
        || servers.cpu(),
        context.seconds,
    )
}

fn zookeeper_bench(
    context: &RunContext,
    names: &str,
    seconds: &str,
) -> Result<serde_json::Value, String> {
    let load = ["bench", "zookeeper-lock", "--keys", names, "--clients", CLIENTS];
    let flags = ["--warmup", "0", "--seconds", seconds, "--output", "json", "--endpoints"];
    let mut command = Command::new(context.synod);
    run_json(command.args(load).args(flags).arg(ensemble_addresses()))
}

fn python(
    context: &RunContext,
    kind: &str,
    hosts: &str,
    names: &str,
    seconds: &str,
) -> Result<serde_json::Value, String> {
    let mut command = Command::new(&context.zookeeper.python);
    run_json(command.args(["-c", SCRIPT, kind, hosts, CLIENTS, names, "0", seconds]))
}
