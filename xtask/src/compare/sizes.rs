//! Compares how Synod and etcd scale to ten times the size, and how long other clients wait
//! meanwhile.

use super::servers::Side;
use super::{bench, build, describe_machine, publish};
use crate::peers;
use serde_json::Value;
use std::path::Path;

/// Workload name, base size and description.
const ROWS: [(&str, u64, &str); 7] = [
    ("keys", 100_000, "write a key (100 per transaction)"),
    ("page", 100_000, "read the first 100 keys and the total count"),
    ("read", 100_000, "read all keys in one request"),
    ("watchers", 1_000, "create a watcher (one key each)"),
    ("leases", 2_000, "renew a lease (all on one stream)"),
    ("waiters", 300, "queue a client (all on one lock)"),
    ("instances", 50, "register an instance of a service"),
];
/// Workloads that etcd has no API for.
const SYNOD_ONLY: [&str; 1] = ["instances"];

/// Runs `cargo xtask compare sizes`. Arguments select rows, which are then only printed.
pub fn sizes(root: &Path, rows: &[&str]) -> Result<(), String> {
    let names = ROWS.map(|(what, ..)| what);
    if let Some(other) = rows.iter().find(|row| !names.contains(row)) {
        return Err(format!("unknown row {other:?}; the rows are {}", names.join(", ")));
    }
    let etcd = Side::Etcd(peers::newest_etcd_server(root)?);
    let synod = build(root)?;
    let raft = Side::Synod(synod.clone(), "raft");
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is etcd {}. Each run uses a new three-node cluster and values of 64 bytes.\n\
         - The size is the number of keys, watchers, leases, waiting clients or instances.\n\
         - CPU time is the total of the three servers, per operation.\n\
         - Memory is the change in the total of the three servers over the whole workload, excluding \
         mapped files.\n\
         - During the workload, other clients send reads (serializable), writes and lease renewals to each \
         node. The table shows their longest waits.\n\n\
         | operation | size | CPU ms: Synod, etcd | memory change, MiB: Synod, etcd | longest wait on \
         Synod, ms: read, write, renewal | longest wait on etcd, ms: read, write, renewal | lost leases: \
         Synod, etcd | elections: Synod, etcd |\n\
         |---|---|---|---|---|---|---|---|\n",
        describe_machine(),
        peers::NEWEST_ETCD
    );
    let selected = ROWS.iter().filter(|(what, ..)| rows.is_empty() || rows.contains(what));
    for (what, default, description) in selected {
        for size in [*default, 10 * default] {
            let ours = Cost::measure(root, &synod, &raft, what, size)?;
            let theirs = match SYNOD_ONLY.contains(what) {
                true => None,
                false => Some(Cost::measure(root, &synod, &etcd, what, size)?),
            };
            let format_pair = |of: fn(&Cost) -> String| {
                format!("{}, {}", of(&ours), theirs.as_ref().map_or("–".into(), of))
            };
            let cells = [
                format_pair(|c| format_number(c.cpu_ms)),
                format_pair(|c| format!("{:.0}", c.memory_mib)),
                ours.format_latencies(),
                theirs.as_ref().map_or("–".into(), Cost::format_latencies),
                format_pair(|c| c.lost.to_string()),
                format_pair(|c| c.elections.to_string()),
            ];
            let line = format!("| {description} | {size} | {} |\n", cells.join(" | "));
            eprint!("{line}");
            text += &line;
        }
    }
    if rows.is_empty() { publish(root, "sizes", &text) } else { Ok(()) }
}

/// The result of one `synod tool bench size` run.
struct Cost {
    cpu_ms: f64,
    memory_mib: f64,
    lost: u64,
    /// Longest waits of reads, writes and renewals, ms.
    max_latencies: [f64; 3],
    elections: u64,
}

impl Cost {
    fn measure(
        root: &Path,
        synod: &Path,
        side: &Side,
        workload: &str,
        size: u64,
    ) -> Result<Cost, String> {
        let servers = side.start(root, 3)?;
        let before = servers.elections();
        let seen = bench(synod, &["size", workload, "--size", &size.to_string()], 3)?;
        let number = |of: &Value, name: &str| of[name].as_f64().unwrap_or(f64::NAN);
        let max_latencies =
            ["read_ms", "write_ms", "renewal_ms"].map(|n| number(&seen["others"], n));
        Ok(Cost {
            cpu_ms: number(&seen, "cpu_ms"),
            memory_mib: number(&seen, "memory_mib"),
            lost: seen["lost"].as_u64().unwrap_or(0),
            max_latencies,
            elections: servers.elections().saturating_sub(before),
        })
    }

    fn format_latencies(&self) -> String {
        self.max_latencies.map(|ms| format!("{ms:.0}")).join(", ")
    }
}

/// Formats a value with about three digits.
fn format_number(value: f64) -> String {
    match value {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 1.0 => format!("{v:.1}"),
        v => format!("{v:.3}"),
    }
}
