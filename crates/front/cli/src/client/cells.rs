//! `synod cell`: lists, creates, changes and removes cells.

use super::{ConnectArgs, display_inline, text_or_base64};
use crate::CliResult;
use clap::{Args, Subcommand};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::cells_client::CellsClient;

/// Arguments of `synod cell`.
#[derive(Args)]
pub struct CellArgs {
    #[command(subcommand)]
    command: CellCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum CellCommand {
    /// List cells with their keys, leader, revision and size
    List,
    /// Create a cell: a key prefix with its own log, leader and revisions
    Create {
        /// Cell name; may contain a-z, 0-9 and -
        name: String,
        /// Key prefix that the cell owns; no keys may exist under it yet
        #[arg(long)]
        prefix: String,
        /// Consensus protocol: raft, paxos or zab. Defaults to that of the main cell
        #[arg(long, default_value = "", hide_default_value = true)]
        protocol: String,
        /// Size of keys and values at which writes are rejected, in bytes. Defaults to the quota of
        /// the main cell
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "BYTES")]
        quota_bytes: u64,
        /// Also serve the cell as a separate etcd, on each node's client ports plus this offset
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "NUMBER")]
        port_offset: u32,
    },
    /// Change a cell's quota or ports; omitted options stay unchanged
    Change {
        /// Cell name
        name: String,
        /// Size of keys and values at which writes are rejected, in bytes; 0 disables the quota
        #[arg(long, value_name = "BYTES")]
        quota_bytes: Option<u64>,
        /// Serve the cell as a separate etcd, on each node's client ports plus this offset; 0 turns
        /// this off
        #[arg(long, value_name = "NUMBER")]
        port_offset: Option<u32>,
    },
    /// Remove a cell
    Remove {
        /// Cell name
        name: String,
        /// Remove the cell even if it has keys, and delete them
        #[arg(long)]
        with_keys: bool,
    },
}

impl CellArgs {
    pub(crate) async fn run(self) -> CliResult {
        let c = &self.connect;
        let mut client = CellsClient::new(c.open().await?);
        match self.command {
            CellCommand::List => {
                print(c, &c.call(client.list(v1::CellListRequest {})).await?.cells);
            }
            CellCommand::Create { name, prefix, protocol, quota_bytes, port_offset } => {
                let prefix = prefix.into_bytes().into();
                let request =
                    v1::CellCreateRequest { name, prefix, protocol, quota_bytes, port_offset };
                let created = c.call(client.create(request)).await?;
                print(c, created.cell.as_slice());
            }
            CellCommand::Change { quota_bytes: None, port_offset: None, .. } => {
                return Err("nothing to change: pass --quota-bytes or --port-offset".into());
            }
            CellCommand::Change { name, quota_bytes, port_offset } => {
                let request = v1::CellChangeRequest { name, quota_bytes, port_offset };
                print(c, c.call(client.change(request)).await?.cell.as_slice());
            }
            CellCommand::Remove { name, with_keys } => {
                c.call(client.remove(v1::CellRemoveRequest { name, with_keys })).await?;
            }
        }
        Ok(())
    }
}

fn print(c: &ConnectArgs, cells: &[v1::Cell]) {
    let row = |cell: &v1::Cell| {
        let leader = if cell.leader.is_empty() { "no leader" } else { &cell.leader };
        let keys = match cell.number {
            1 => "all other keys".to_owned(),
            _ => format!("{}...", display_inline(&cell.prefix)),
        };
        let quota_suffix =
            if cell.quota_bytes > 0 { format!(" of {}", cell.quota_bytes) } else { String::new() };
        let alarms: String = cell.alarms.iter().map(|alarm| format!(", {alarm}")).collect();
        let size = format!("revision {}, {}{quota_suffix} bytes{alarms}", cell.revision, cell.size);
        [cell.name.clone(), cell.protocol.clone(), leader.to_owned(), size, keys]
    };
    let json = |cell: &v1::Cell| {
        serde_json::json!({
            "number": cell.number, "name": cell.name, "prefix": text_or_base64(&cell.prefix),
            "protocol": cell.protocol, "leader": cell.leader, "revision": cell.revision,
            "size": cell.size, "port_offset": cell.port_offset, "quota_bytes": cell.quota_bytes,
            "alarms": cell.alarms,
        })
    };
    c.print_list(cells, json, ["CELL", "PROTOCOL", "LEADER", "SIZE", "KEYS"], row);
}
