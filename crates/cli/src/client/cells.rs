//! `synod cell`: lists, creates, changes and removes cells.

use super::{ConnectArgs, display_inline, table, text_or_base64};
use crate::Outcome;
use clap::{Args, Subcommand};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::cells_client::CellsClient;

/// Arguments of `synod cell`.
#[derive(Args)]
pub struct CellArgs {
    #[command(subcommand)]
    what: CellCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum CellCommand {
    /// All cells: their keys, leader, revision and size
    List,
    /// Give all keys with a prefix a log, a leader and revisions of their own
    Create {
        /// Its name: a-z, 0-9 and -
        name: String,
        /// All keys that begin so; there are none yet
        #[arg(long)]
        prefix: String,
        /// What it runs: raft, paxos or zab; as cell main if not said
        #[arg(long, default_value = "", hide_default_value = true)]
        protocol: String,
        /// Bytes of keys and values at which writes are refused; as cell main if not said
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "BYTES")]
        quota_bytes: u64,
        /// Also make it an etcd of its own, at each node's ports for clients plus this number
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "NUMBER")]
        port_offset: u32,
    },
    /// Give a cell another quota or other ports; what is not said stays
    Change {
        /// Which
        name: String,
        /// Bytes of keys and values at which writes are refused; 0: no quota
        #[arg(long, value_name = "BYTES")]
        quota_bytes: Option<u64>,
        /// Make it an etcd of its own, at each node's ports for clients plus this number; 0: no longer
        #[arg(long, value_name = "NUMBER")]
        port_offset: Option<u32>,
    },
    /// Remove a cell
    Remove {
        /// Which
        name: String,
        /// Also if it has keys; they are lost
        #[arg(long)]
        with_keys: bool,
    },
}

impl CellArgs {
    pub(crate) async fn run(self) -> Outcome {
        let c = &self.connect;
        let mut client = CellsClient::new(c.open().await?);
        match self.what {
            CellCommand::List => {
                print(c, &c.call(client.list(v1::CellListRequest {})).await?.cells);
            }
            CellCommand::Create { name, prefix, protocol, quota_bytes, port_offset } => {
                let prefix = prefix.into_bytes().into();
                let request =
                    v1::CellCreateRequest { name, prefix, protocol, quota_bytes, port_offset };
                let made = c.call(client.create(request)).await?;
                print(c, made.cell.as_slice());
            }
            CellCommand::Change { quota_bytes: None, port_offset: None, .. } => {
                return Err("say what is to change: --quota-bytes or --port-offset".into());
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
        let of =
            if cell.quota_bytes > 0 { format!(" of {}", cell.quota_bytes) } else { String::new() };
        let alarms: String = cell.alarms.iter().map(|alarm| format!(", {alarm}")).collect();
        let size = format!("revision {}, {}{of} bytes{alarms}", cell.revision, cell.size);
        [cell.name.clone(), cell.protocol.clone(), leader.to_owned(), size, keys]
    };
    if !c.is_json() {
        let rows: Vec<_> = cells.iter().map(row).collect();
        return table::print(["CELL", "PROTOCOL", "LEADER", "SIZE", "KEYS"], &rows);
    }
    for cell in cells {
        let value = serde_json::json!({
            "number": cell.number, "name": cell.name, "prefix": text_or_base64(&cell.prefix),
            "protocol": cell.protocol, "leader": cell.leader, "revision": cell.revision,
            "size": cell.size, "port_offset": cell.port_offset, "quota_bytes": cell.quota_bytes,
            "alarms": cell.alarms,
        });
        println!("{value}");
    }
}
