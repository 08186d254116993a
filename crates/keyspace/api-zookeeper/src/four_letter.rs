//! ZooKeeper's four-letter commands, sent in place of a connect request.
//!
//! **Invariants**
//! - A server reports that it serves requests only if a quorum confirms it.
//! - A caller learns only what its permissions show it in the other APIs. Other lines are left out.

use crate::server::ServerState;
use crate::traffic::{ClientSummary, TrafficSummary};
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;
use synod_kv_runtime::{MemberHandle, machine};
use synod_kv_services::access::{self, AuthAction, RequiredAccess, ResourcePolicy};
use synod_kv_services::znode::{self, TreeView};

/// The emulated ZooKeeper version. Clients select features by it.
pub const ZOOKEEPER_VERSION: &str = "3.9.6";

/// How long a command waits for a quorum. `zkServer.sh status` and Telegraf give up after 5 s.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// Monitoring tools match these two messages.
const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests\n";
const NOT_ALLOWED: &str = "is not executed because it is not in the whitelist.\n";

/// A node's status as reported to one caller. A part is `None` if the caller may not see it.
struct Report {
    version: String,
    status: Option<Status>,
    load: Option<Load>,
    znodes: Option<i64>,
    lists_clients: bool,
}

/// The part that every user may see, like etcd's `Status` and `MemberList`.
struct Status {
    mode: &'static str,
    zxid: i64,
    voters: usize,
}

/// The part that needs permission to read the node's metrics.
struct Load {
    traffic: TrafficSummary,
    watches: usize,
    uptime_ms: u128,
    /// Open file descriptors, and their limit.
    descriptors: Option<(u64, u64)>,
    /// Set only on the leader.
    followers: Option<Followers>,
}

struct Followers {
    /// Members that respond, with or without a vote.
    connected: usize,
    /// Voters among them that follow the log, as opposed to receiving a snapshot.
    synced: usize,
}

/// Returns whether a connection starts with a four-letter command. Read as a length prefix, four
/// letters would exceed any message size.
pub fn is_command(head: [u8; 4]) -> bool {
    head.iter().all(u8::is_ascii_lowercase)
}

/// Returns the response to the current caller's four-letter command.
pub async fn respond(server: &ServerState, command: [u8; 4]) -> String {
    let needs_quorum = matches!(&command, b"isro" | b"srvr" | b"stat" | b"mntr" | b"conf");
    if needs_quorum && !has_quorum(server).await {
        return String::from(if command == *b"isro" { "null" } else { NOT_SERVING });
    }
    match &command {
        // As in ZooKeeper, this is a liveness check: a restart would not bring a quorum back.
        b"ruok" => "imok".into(),
        b"isro" => "rw".into(),
        b"envi" => format!("Environment:\nzookeeper.version={}\n", version(server)),
        b"srvr" => Report { lists_clients: false, ..Report::collect(server) }.stat(),
        b"stat" => Report::collect(server).stat(),
        b"mntr" => Report::collect(server).mntr(),
        b"conf" if is_allowed(server, RequiredAccess::User) => conf(server),
        _ => format!("{} {NOT_ALLOWED}", String::from_utf8_lossy(&command)),
    }
}

/// Returns whether a linearizable read succeeds. Knowing a leader is not enough, because the
/// leader may have lost its majority.
async fn has_quorum(server: &ServerState) -> bool {
    server.cell.handle().leader().is_some()
        && matches!(tokio::time::timeout(QUORUM_TIMEOUT, server.cell.barrier()).await, Ok(Ok(())))
}

fn is_allowed(server: &ServerState, required: RequiredAccess) -> bool {
    access::allows(&server.cell.users(), AuthAction::Call(required), ResourcePolicy::Abstains)
}

fn version(server: &ServerState) -> String {
    let release = if is_allowed(server, RequiredAccess::User) {
        concat!(" ", env!("CARGO_PKG_VERSION"))
    } else {
        ""
    };
    format!("{ZOOKEEPER_VERSION}-synod, built on Synod{release}")
}

fn conf(server: &ServerState) -> String {
    let port = |port: Option<u16>| port.map_or(-1, i32::from);
    let (min_ms, max_ms) = server.limits.timeout_ms;
    format!(
        "clientPort={}\nsecureClientPort={}\nmaxClientCnxns={}\nminSessionTimeout={min_ms}\n\
         maxSessionTimeout={max_ms}\nserverId={}\n",
        port(server.ports.plain),
        port(server.ports.secure),
        server.counts.max_per_address(),
        server.cell.handle().id().0,
    )
}

impl Followers {
    fn from_leader(leader: &MemberHandle) -> Followers {
        let status = leader.status();
        let suspicions = leader.suspicions();
        let membership = &status.consensus.membership;
        let mut peers = leader.connected_peers();
        peers.retain(|id| {
            membership.contains(*id) && suspicions.get(id).is_none_or(|peer| !peer.suspected)
        });
        let connected = peers.len();
        peers.retain(|id| {
            membership.is_voter(*id) && status.snapshots.iter().all(|snapshot| snapshot.to != *id)
        });
        Followers { connected, synced: peers.len() }
    }
}

impl Report {
    fn collect(server: &ServerState) -> Report {
        let member = server.cell.handle();
        let tree = TreeView::current(&server.cell);
        let voters = member.status().consensus.membership.voters.len();
        let mode = match voters {
            0 | 1 => "standalone",
            _ if member.is_leader() => "leader",
            _ => "follower",
        };
        let status = Status { mode, zxid: tree.revision(), voters };
        let load = is_allowed(server, RequiredAccess::READ_NODE).then(|| Load {
            traffic: server.traffic.summary(),
            watches: server.dispatcher.counts().1,
            uptime_ms: member.started_at().elapsed().unwrap_or_default().as_millis(),
            descriptors: machine::file_descriptors(),
            followers: (mode == "leader").then(|| Followers::from_leader(member)),
        });
        let may_count = znode::may_read_below(&server.cell, b"/");
        Report {
            version: version(server),
            status: is_allowed(server, RequiredAccess::User).then_some(status),
            load,
            znodes: if may_count { tree.count().ok() } else { None },
            lists_clients: is_allowed(server, RequiredAccess::Root),
        }
    }

    /// Formats the response to `stat`. Without the client list, it is the response to `srvr`.
    fn stat(&self) -> String {
        let mut text = format!("Zookeeper version: {}\n", self.version);
        if let Some(Load { traffic, .. }) = &self.load {
            if self.lists_clients {
                text += "Clients:\n";
                text.extend(traffic.clients.iter().map(client_line));
                text += "\n";
            }
            text += &format!(
                "Latency min/avg/max: {}/{}/{}\nReceived: {}\nSent: {}\nConnections: {}\n\
                 Outstanding: {}\n",
                traffic.latency.min_ms,
                traffic.latency.average(),
                traffic.latency.max_ms,
                traffic.received,
                traffic.sent,
                traffic.clients.len(),
                traffic.outstanding(),
            );
        }
        if let Some(Status { zxid, mode, .. }) = &self.status {
            text += &format!("Zxid: {zxid:#x}\nMode: {mode}\n");
        }
        if let Some(znodes) = self.znodes {
            text += &format!("Node count: {znodes}\n");
        }
        text
    }

    fn mntr(&self) -> String {
        let mut text = String::new();
        let mut line = |key: &str, value: &dyn Display| text += &format!("zk_{key}\t{value}\n");
        line("version", &self.version);
        if let Some(status) = &self.status {
            line("server_state", &status.mode);
            if status.voters > 1 {
                line("quorum_size", &status.voters);
            }
        }
        if let Some(znodes) = self.znodes {
            line("znode_count", &znodes);
        }
        if let Some(Load { traffic, watches, uptime_ms, descriptors, followers }) = &self.load {
            line("avg_latency", &traffic.latency.average());
            line("max_latency", &traffic.latency.max_ms);
            line("min_latency", &traffic.latency.min_ms);
            line("packets_received", &traffic.received);
            line("packets_sent", &traffic.sent);
            line("num_alive_connections", &traffic.clients.len());
            line("outstanding_requests", &traffic.outstanding());
            line("watch_count", watches);
            line("uptime", uptime_ms);
            if let Some((open, max)) = descriptors {
                line("open_file_descriptor_count", open);
                line("max_file_descriptor_count", max);
            }
            if let Some(Followers { connected, synced }) = followers {
                line("learners", connected);
                line("synced_followers", synced);
            }
        }
        text
    }
}

/// Formats a connection as ZooKeeper does. `[1]` says that the server reads from it.
fn client_line(client: &ClientSummary) -> String {
    let ClientSummary { address, queued, received, sent } = client;
    let host = match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.to_string(),
        // Java does not abbreviate zeros.
        IpAddr::V6(ip) => format!("[{}]", ip.segments().map(|part| format!("{part:x}")).join(":")),
    };
    format!(" /{host}:{}[1](queued={queued},recved={received},sent={sent})\n", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traffic::Latency;

    fn report() -> Report {
        let mut latency = Latency::default();
        for ms in [4, 1, 2] {
            latency.record(ms);
        }
        let client = |address: &str, queued| ClientSummary {
            address: address.parse().unwrap(),
            queued,
            received: 3,
            sent: 2,
        };
        let clients = vec![client("10.0.0.7:4000", 1), client("[::1]:4001", 0)];
        let load = Load {
            traffic: TrafficSummary { latency, received: 9, sent: 8, clients },
            watches: 5,
            uptime_ms: 1_500,
            descriptors: Some((30, 1_024)),
            followers: Some(Followers { connected: 2, synced: 1 }),
        };
        Report {
            version: "3.9.6".into(),
            status: Some(Status { mode: "leader", zxid: 26, voters: 3 }),
            load: Some(load),
            znodes: Some(6),
            lists_clients: true,
        }
    }

    #[test]
    fn stat_has_zookeepers_format() {
        let expected = [
            "Zookeeper version: 3.9.6",
            "Clients:",
            " /10.0.0.7:4000[1](queued=1,recved=3,sent=2)",
            " /[0:0:0:0:0:0:0:1]:4001[1](queued=0,recved=3,sent=2)",
            "",
            "Latency min/avg/max: 1/2.3333/4",
            "Received: 9",
            "Sent: 8",
            "Connections: 2",
            "Outstanding: 1",
            "Zxid: 0x1a",
            "Mode: leader",
            "Node count: 6",
        ];
        assert_eq!(report().stat(), expected.join("\n") + "\n");
        assert_eq!(Latency::default().average(), "0.0");
    }

    #[test]
    fn mntr_has_a_key_and_a_value_on_each_line() {
        let text = report().mntr();
        assert!(text.starts_with("zk_version\t3.9.6\nzk_server_state\tleader\n"), "{text}");
        assert!(text.ends_with("zk_learners\t2\nzk_synced_followers\t1\n"), "{text}");
        for line in text.lines() {
            assert!(line.starts_with("zk_") && line.split('\t').count() == 2, "{line}");
        }
    }
}
