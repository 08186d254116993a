//! Measures what the deletion of a million keys costs each node and the other clients.

use super::servers::Side;
use super::{bench, build, describe_machine, publish};
use crate::peers;
use serde_json::Value;
use std::path::Path;

const KEYS: &str = "1000000";

/// `cargo xtask compare deletion`.
pub fn deletion(root: &Path) -> Result<(), String> {
    let etcd = peers::newest_etcd_server(root)?;
    let synod = build(root)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is etcd {}. Each product runs once, with three nodes and values of 64 bytes.\n\
         - Extra memory is the largest increase on any one node during the deletion, excluding mapped files.\n\
         - During the workload, other clients send reads (serializable), writes and lease renewals to each \
         node. The table shows their longest waits.\n\n\
         | product | time, s | extra memory, MiB | longest read, ms | longest write, ms | longest \
         renewal, ms | elections |\n\
         |---|---|---|---|---|---|---|\n",
        describe_machine(),
        peers::NEWEST_ETCD
    );
    for (name, side) in [("Synod", Side::Synod(synod.clone(), "raft")), ("etcd", Side::Etcd(etcd))]
    {
        let servers = side.start(root, 3)?;
        let before = servers.elections();
        let seen = bench(&synod, &["size", "delete", "--size", KEYS], 3)?;
        let number = |value: &Value| value.as_f64().ok_or_else(|| format!("{seen} lacks a figure"));
        let other_clients = &seen["others"];
        let row = format!(
            "| {name} | {:.1} | {:.0} | {:.0} | {:.0} | {:.0} | {} |\n",
            number(&seen["seconds"])?,
            number(&seen["node_peak_mib"])?,
            number(&other_clients["read_ms"])?,
            number(&other_clients["write_ms"])?,
            number(&other_clients["renewal_ms"])?,
            servers.elections().saturating_sub(before)
        );
        eprint!("{row}");
        text += &row;
    }
    publish(root, "deletion", &text)
}
