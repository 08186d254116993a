//! ZooKeeper's four-letter commands, sent in place of a connect request.

use crate::server::ServerState;
use synod_kv_services::znode::{self, TreeView};

/// The emulated ZooKeeper version. Clients select features by it.
pub const ZOOKEEPER_VERSION: &str = "3.9.6";

/// Returns whether a connection starts with a four-letter command. Read as a length, one would
/// exceed any message.
pub fn is_command(head: [u8; 4]) -> bool {
    head.iter().all(u8::is_ascii_lowercase)
}

/// Returns the response to a four-letter command.
pub fn respond(server: &ServerState, command: [u8; 4]) -> String {
    let version =
        format!("{ZOOKEEPER_VERSION}-synod, built on Synod {}", env!("CARGO_PKG_VERSION"));
    match &command {
        b"srvr" => srvr_report(server, &version),
        b"envi" => format!("Environment:\nzookeeper.version={version}\n"),
        b"ruok" => "imok".into(),
        _ => {
            let command = String::from_utf8_lossy(&command).into_owned();
            format!("{command} is not answered here: srvr, envi and ruok are.\n")
        }
    }
}

fn srvr_report(server: &ServerState, version: &str) -> String {
    let member = server.cell.handle();
    let mode = match member.status().consensus.membership.voters.len() {
        0 | 1 => "standalone",
        _ if member.is_leader() => "leader",
        _ => "follower",
    };
    let tree = TreeView::current(&server.cell);
    let nodes = if znode::may_read_below(&server.cell, b"/") {
        format!("Node count: {}\n", tree.count().unwrap_or_default())
    } else {
        String::new()
    };
    format!(
        "Zookeeper version: {version}\nConnections: {}\nZxid: {:#x}\nMode: {mode}\n{nodes}",
        server.dispatcher.counts().0,
        tree.revision(),
    )
}
