//! Measures the cost of an idle cluster, its monitoring, and idle sessions.

use super::servers::Side;
use super::{bench, build, describe_machine, write_section};
use std::path::Path;
use std::time::Duration;

/// Time for leaders to be elected, allocators to settle, and the first minute of series to fill.
const SETTLE_TIME: Duration = Duration::from_secs(45);
const MEASURE_TIME: Duration = Duration::from_secs(60);

/// CPU (percent of one core) and memory (MiB, excluding mapped files) of all nodes.
struct Cost {
    cpu: f64,
    mib: f64,
}

/// `cargo xtask compare idle`.
pub fn idle(root: &Path) -> Result<(), String> {
    let synod = build(root)?;
    let (with, without) = (Side::Synod(synod.clone(), "raft"), Side::Unmonitored(synod.clone()));
    let (mut watched, mut bare) = (Vec::new(), Vec::new());
    for (side, costs) in [(&with, 0), (&without, 1), (&without, 1), (&with, 0)] {
        let servers = side.start(root, 3)?;
        std::thread::sleep(SETTLE_TIME);
        let before = servers.cpu();
        std::thread::sleep(MEASURE_TIME);
        let cpu = (servers.cpu() - before) * 100.0 / MEASURE_TIME.as_secs_f64();
        let cost = Cost { cpu, mib: servers.memory_mib().0 };
        eprintln!("{:.2} % of a core, {:.1} MiB", cost.cpu, cost.mib);
        [&mut watched, &mut bare][costs].push(cost);
    }
    let mean = |all: &[Cost], of: fn(&Cost) -> f64| all.iter().map(of).sum::<f64>() / 2.0;
    let row = |all: &[Cost]| {
        let each: Vec<String> = all.iter().map(|c| format!("{:.1}", c.cpu)).collect();
        let mib = mean(all, |c| c.mib) / 3.0;
        format!("{:.1} ({}) | {mib:.0} a node", mean(all, |c| c.cpu), each.join(", "))
    };
    let more = |of: fn(&Cost) -> f64| mean(&watched, of) - mean(&bare, of);
    let mut text = format!(
        "Machine: {}. Three nodes, Raft, packaged build, a minute each after 45 s of rest, two runs interleaved; \
         CPU of all nodes together, memory without mapped files. Sessions of 12 s, 48 s with them and without, from \
         when each was renewed once (`synod bench session`).\n\n\
         | | % of one core | MiB | bars |\n|---|---|---|---|\n\
         | a cluster without monitoring | {} | |\n\
         | as it is, with monitoring, rules and alerts | {} | |\n\
         | what monitoring costs | {:.1} | {:.0} a node | 2, 64 a node |\n",
        describe_machine(),
        row(&bare),
        row(&watched),
        more(|c| c.cpu),
        more(|c| c.mib) / 3.0
    );
    for (name, connections) in [("on 12 connections", "4"), ("with a connection each", "3334")] {
        let servers = with.start(root, 3)?;
        std::thread::sleep(SETTLE_TIME);
        let report = bench(&synod, &["session", "--connections", connections], 3)?;
        drop(servers);
        let number = |name: &str| report[name].as_f64().unwrap_or(f64::NAN);
        if number("unsafe_sessions") != 0.0 {
            return Err(format!("not all sessions lived: {report}"));
        }
        text += &format!(
            "| what 10,000 idle sessions cost {name} | {:.1} | {:.0} in all | 5, 95 (100 MB) |\n",
            number("cpu_percent"),
            number("memory_mib")
        );
    }
    eprint!("{text}");
    write_section(&root.join("docs/internals/performance.md"), "compare idle", &text)
}
