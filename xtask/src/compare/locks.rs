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
        "Machine: {}; clients and all servers on it. Peer: ZooKeeper 3.8.0 (Debian's packages, OpenJDK 17, default \
         settings). {CLIENTS} contenders, each with a session and a connection of its own, three servers; each takes a \
         lock, by random choice of the names, and gives it back; {seconds} s a run after {WARM_UP} s that are not counted, two \
         runs a side, interleaved A B B A; the spread is that of the four ratios. Both sides sync their logs before they \
         acknowledge. \"The load tool\" is `synod bench` on both sides: Synod's own calls, and ZooKeeper's lock recipe on \
         its wire (create in order, list, watch the one before, delete). \"Python\" is kazoo 2.11.0's `Lock` against the same \
         loop over Synod's JSON door by `http.client`, in four processes of threads (`xtask/src/compare/locks.py`): what \
         an application in Python sees, and for the most part the cost of Python.\n\n\
         | who asks | names | Synod pairs/s | ZooKeeper pairs/s | ratio (spread) | p99 ms: Synod, ZooKeeper | ratio of p99 | \
         server CPU s per 1,000: Synod, ZooKeeper | bars |\n|---|---|---|---|---|---|---|---|---|\n",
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
         3, p99 0.5 |\n",
        if tool == Tool::Bench { "the load tool" } else { "Python" },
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
