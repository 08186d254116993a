//! The slow comparisons with etcd: restarts and failovers.

use super::servers::Side;
use super::{bench, build, describe_machine, failover_gap, publish};
use crate::peers;
use std::fmt::Write;
use std::path::Path;

/// Number of leader kills per side.
const KILLS: usize = 5;

/// `cargo xtask compare etcd-extras`.
pub fn etcd_extras(root: &Path) -> Result<(), String> {
    let etcd = peers::newest_etcd_server(root)?;
    let synod = build(root)?;
    let sides = [Side::Synod(synod.clone(), "raft"), Side::Etcd(etcd)];
    let mut text =
        format!("Machine: {}. The peer is etcd {}.\n", describe_machine(), peers::NEWEST_ETCD);
    text += &measure_million_keys(root, &synod, &sides)?;
    text += &measure_failover_gaps(root, &synod, &sides)?;
    publish(root, "etcd-extras", &text)
}

/// Measures memory and restart time with a million keys on one node.
fn measure_million_keys(root: &Path, synod: &Path, sides: &[Side; 2]) -> Result<String, String> {
    let mut text = String::from(
        "\n**Restart.** One node stores a million keys of 256 bytes, written in transactions of 100. The node is \
         then killed with `kill -9` and restarted.\n\n\
         | product | memory, MiB: without mapped files, with them | time until ready, s |\n\
         |---|---|---|\n",
    );
    for (side, name) in sides.iter().zip(["Synod", "etcd"]) {
        let mut servers = side.start(root, 1)?;
        let fill = ["batch", "--fill", "--keys", "10000", "--clients", "16"];
        bench(synod, &fill, 1)?;
        let (own, all) = servers.memory_mib();
        servers.kill_all();
        let ready = servers.restart()?.as_secs_f64();
        let line = format!("| {name} | {own:.0}, {all:.0} | {ready:.2} |\n");
        eprint!("{line}");
        text += &line;
    }
    Ok(text)
}

fn measure_failover_gaps(root: &Path, synod: &Path, sides: &[Side; 2]) -> Result<String, String> {
    let mut text = format!(
        "\n**Failover.** The leader of a three-node cluster is killed with `kill -9`, {KILLS} times per \
         product. The products alternate, and both use their default timeouts.\n\
         Each figure is the longest time during which no write succeeded:\n\n"
    );
    let mut gaps_by_side: [Vec<f64>; 2] = [Vec::new(), Vec::new()];
    for _ in 0..KILLS {
        for (side, gaps) in sides.iter().zip(&mut gaps_by_side) {
            gaps.push(failover_gap(synod, &mut side.start(root, 3)?)?);
        }
    }
    for (gaps, name) in gaps_by_side.iter().zip(["Synod", "etcd"]) {
        let list: Vec<String> = gaps.iter().map(|g| format!("{g:.0}")).collect();
        let _ = writeln!(text, "- {name}: {} ms", list.join(", "));
    }
    eprint!("{text}");
    Ok(text)
}
