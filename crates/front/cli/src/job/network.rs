//! `synod network`: shows the containers' network, and changes its range.

use crate::CliResult;
use crate::client::{ConnectArgs, table};
use clap::{Args, Subcommand};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_cli_base::input::Confirmation;
use synod_cli_base::{printable, scoped};
use synod_client::{Change, Client, Condition};
use synod_jobs_network::{MachineStatus, NetworkRecord, NetworkStatus, Path, RECORD_KEY, Range};
use synod_jobs_records::NodeRecord;
use synod_jobs_records::services::network::machines;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::{decode, encode};

/// How long `synod doctor` waits for the records, which need a quorum.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(1);

/// Arguments of `synod network`.
#[derive(Args)]
pub struct NetworkArgs {
    #[command(subcommand)]
    command: Option<NetworkCommand>,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum NetworkCommand {
    /// Show each node's subnet, the path of its calls, and what is missing (the default)
    Status,
    /// Take the containers' addresses from another range. All isolated containers restart at once
    SetRange {
        /// A private range from /11 to /18, such as 10.200.0.0/13
        range: Range,
        /// Do not ask before the restart
        #[arg(short, long)]
        yes: bool,
    },
}

struct Stored {
    /// `None` until the cluster has had an isolated job.
    record: Option<NetworkRecord>,
    revision: i64,
    nodes: BTreeMap<String, Option<NodeRecord>>,
}

impl Stored {
    async fn read(client: &Client) -> CliResult<Stored> {
        let read = async |prefix| client.read_all(prefix).await.map_err(|e| e.to_string());
        let entry = read(RECORD_KEY).await?.1.remove(RECORD_KEY.as_bytes());
        let unreadable = || format!("{RECORD_KEY} is damaged, or a newer version wrote it");
        let record = entry.as_ref().map(|one| decode(&one.value).ok_or_else(unreadable));
        let name = |key: &[u8]| String::from_utf8_lossy(&key[keys::NODES.len()..]).into_owned();
        let (_, nodes) = read(keys::NODES).await?;
        let nodes = nodes.iter().map(|(key, node)| (name(key), decode(&node.value))).collect();
        let revision = entry.map_or(0, |entry| entry.modified);
        Ok(Stored { record: record.transpose()?, revision, nodes })
    }

    fn status(&self, record: &NetworkRecord) -> NetworkStatus {
        let nodes = self.nodes.iter().map(|(name, node)| (name, node.as_ref()));
        NetworkStatus::new(record, &machines(nodes))
    }
}

fn show(connect: &ConnectArgs, stored: &Stored) {
    let Some(record) = &stored.record else {
        let text = "The containers' network is set up with the first isolated container.";
        return connect.print(json!({ "range": null, "nodes": [] }), text);
    };
    let status = stored.status(record);
    if connect.is_json() {
        return println!("{}", json!(status));
    }
    println!("The containers' range is {}.\n", status.range);
    let row = |node: &MachineStatus| {
        let subnet = node.subnet.map_or("-".into(), |subnet| subnet.to_string());
        let endpoint = node.endpoint.clone().unwrap_or("-".into());
        [node.node.clone(), subnet, node.containers.to_string(), node.path.to_string(), endpoint]
    };
    let header = ["NODE", "SUBNET", "CONTAINERS", "CALLS TO OTHER NODES", "UDP ENDPOINT"];
    table::print(header, status.nodes.iter().map(row));
    if status.nodes.iter().any(|node| node.path == Path::Relay) {
        println!("\nA node's calls take the relay until it has reached all others by WireGuard.");
    }
    for problem in status.problems() {
        println!(
            "\n{}\n  do  {}",
            printable(&problem.summary),
            scoped(&printable(&problem.remedy))
        );
    }
}

async fn set_range(
    connect: &ConnectArgs,
    client: &Client,
    stored: &Stored,
    range: Range,
    yes: bool,
) -> CliResult {
    let record = match stored.record.clone() {
        Some(record) if record.range == range => return Ok(()),
        Some(record) => record.with_range(range),
        None => NetworkRecord::new(range),
    };
    let status = stored.status(&record);
    if status.nodes.len() > range.subnet_count() as usize {
        let room = range.subnet_count();
        let count = status.nodes.len();
        return Err(format!("{range} has room for {room} nodes, but the cluster has {count}"));
    }
    for (name, node) in &stored.nodes {
        let mut routes = node.iter().flat_map(|node| &node.network).flat_map(|one| &one.routes);
        if let Some(route) = routes.find(|route| range.overlaps(route)) {
            return Err(format!("{range} overlaps {route}, to which {name} has a route"));
        }
    }
    let containers: usize = status.nodes.iter().map(|node| node.containers).sum();
    if containers > 0 {
        let effect = format!("restarts {containers} containers at once");
        let refusal = format!("nothing was changed, because a new range {effect}");
        Confirmation::of(yes).require(&format!("A new range {effect}. Continue?"), &refusal)?;
    }

    let unchanged = vec![Condition::Modified(RECORD_KEY.into(), stored.revision)];
    let written =
        client.write_if(unchanged, vec![Change::Put(RECORD_KEY.into(), encode(&record), 0)], None);
    let revision = connect.await_quorum(written).await?.map_err(|e| e.to_string())?;
    revision.map(drop).ok_or_else(|| "the network was changed concurrently; try again".into())
}

/// Runs `synod network`.
pub fn run(NetworkArgs { command, connect }: NetworkArgs) -> CliResult {
    crate::runtime()?.block_on(async {
        let client = connect.client().await?;
        let stored = connect.await_quorum(Stored::read(&client)).await??;
        if let Some(NetworkCommand::SetRange { range, yes }) = command {
            set_range(&connect, &client, &stored, range, yes).await?;
            let text = format!(
                "The range is {range}. `synod admin network` shows when each node has taken it."
            );
            connect.print(json!({ "range": range }), scoped(&text));
        } else {
            show(&connect, &stored);
        }
        Ok(())
    })
}

/// Returns the note of `synod doctor` about the nodes whose kernels lack WireGuard, if it can find any.
pub(crate) async fn fallback_note(connect: &ConnectArgs) -> Option<String> {
    let read = async { Stored::read(&connect.client().await?).await };
    let stored = tokio::time::timeout(DOCTOR_TIMEOUT, read).await.ok()?.ok()?;
    let nodes = stored.status(stored.record.as_ref()?).nodes;
    let slow = Vec::from_iter(nodes.iter().filter(|n| n.path == Path::Userspace).map(|n| &*n.node));
    (nodes.len() > 1 && !slow.is_empty()).then(|| {
        format!(
            "The kernel has no WireGuard on {}, so a slower tunnel in user space carries the calls to other machines.",
            printable(&slow.join(", "))
        )
    })
}
