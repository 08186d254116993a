//! Keeps the members in the nodes' settings current. A node that has lost its data finds the others there.

use crate::apply::edit_node_settings;
use crate::command::read_line;
use crate::error::{Error, Result};
use crate::layout::CLUSTER_FILE;
use crate::ssh::Host;
use crate::{inspect, removal, system};
use synod_cli_base::connect::ConnectArgs;
use synod_cli_base::note;

/// Sends the members to these machines. One that misses them works all the same, so it only gets a note.
pub fn send<'a>(connect: &ConnectArgs, hosts: impl Iterator<Item = &'a Host>) -> Result {
    let members = removal::ask(connect, removal::list_members(connect))?.into_iter();
    let started = members.filter(|member| !member.name.is_empty());
    let peers = started.filter_map(|one| Some((one.name, one.peer_ur_ls.into_iter().next()?)));
    let input = format!("{}\n", serde_json::json!(Vec::from_iter(peers)));
    for host in hosts {
        if let Err(e) = host.synod_lines("init --set-peers", &input) {
            note(&format!("{e}; its `initial-cluster` may be out of date"));
        }
    }
    Ok(())
}

/// Stores the members from standard input, if this machine runs a node.
pub fn receive() -> Result {
    let peers = serde_json::from_str::<Vec<(String, String)>>(&read_line()?);
    let peers = peers.map_err(|e| Error::BadArgument(format!("invalid members: {e}")))?;
    let _lock = system::take_machine()?;
    match inspect::claim()? {
        Some(machine) if system::exists(CLUSTER_FILE)? => {
            edit_node_settings(|text| machine.with_peers(text, &peers))
        }
        _ => Ok(()),
    }
}
