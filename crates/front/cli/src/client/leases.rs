//! `synod lease`: grants, renews, inspects and revokes leases.

use super::{CellFlag, ConnectArgs, display_bytes};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::json;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_cli_base::{print, words};
use synod_client::Connection;

pub(crate) fn parse_id(text: &str) -> CliResult<i64> {
    let digits = text.trim_start_matches("0x");
    u64::from_str_radix(digits, 16).map(|id| id as i64).map_err(|_| {
        format!("{text:?} is not a valid ID: copy one from `lease list` or `session list`")
    })
}

/// Arguments of `synod lease`.
#[derive(Args)]
pub struct LeaseArgs {
    #[command(subcommand)]
    command: LeaseCommand,
    #[command(flatten)]
    cell: CellFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum LeaseCommand {
    /// Create a lease
    Grant {
        /// Time to live, in seconds
        seconds: i64,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// Lease ID
        id: String,
    },
    /// Keep a lease alive until interrupted
    KeepAlive {
        /// Lease ID
        id: String,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
    /// Show a lease's remaining time and its keys
    Show {
        /// Lease ID
        id: String,
    },
    /// List leases
    List,
}

impl LeaseArgs {
    /// Returns whether this is a keep-alive, which must continue if stdout is closed.
    pub fn is_keep_alive(&self) -> bool {
        matches!(self.command, LeaseCommand::KeepAlive { .. })
    }

    pub(crate) async fn run(self) -> CliResult {
        let c = &self.connect;
        let cell = &self.cell;
        let channel = c.open().await?;
        let mut client = LeaseClient::new(channel.clone());
        match self.command {
            LeaseCommand::Grant { seconds } => {
                let request = pb::LeaseGrantRequest { ttl: seconds, id: 0 };
                let request = cell.wrap_request(c, &channel, request).await?;
                let lease = c.call(client.lease_grant(request)).await?;
                print_lease(c, lease.id, lease.ttl);
            }
            LeaseCommand::Revoke { id } => {
                let id = parse_id(&id)?;
                let request = cell.wrap_request(c, &channel, pb::LeaseRevokeRequest { id }).await?;
                c.call(client.lease_revoke(request)).await?;
            }
            LeaseCommand::KeepAlive { id, once } => {
                let id = parse_id(&id)?;
                loop {
                    let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
                    let ttl =
                        renew(&mut client, cell.wrap_request(c, &channel, request).await?).await?;
                    let ttl = ttl.ok_or_else(|| {
                        format!("lease {id:x} not found: it may have expired or been revoked")
                    })?;
                    print_lease(c, id, ttl);
                    if once {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(ttl as u64 * 1_000 / 3)).await;
                }
            }
            LeaseCommand::Show { id } => {
                let request = pb::LeaseTimeToLiveRequest { id: parse_id(&id)?, keys: true };
                let request = cell.wrap_request(c, &channel, request).await?;
                let lease = c.call(client.lease_time_to_live(request)).await?;
                if lease.ttl < 0 {
                    return Err(format!("lease {id} not found"));
                }
                let keys: Vec<String> = lease.keys.iter().map(|k| display_bytes(k)).collect();
                let left = lease.ttl;
                let granted = lease.granted_ttl;
                let json = json!({ "id": id, "left_s": left, "granted_s": granted, "keys": keys });
                c.print_raw(json, format!("{left} of {granted} s left; keys: {}", keys.join(" ")));
            }
            LeaseCommand::List => {
                let request = cell.wrap_request(c, &channel, pb::LeaseLeasesRequest {}).await?;
                let response = c.call(client.lease_leases(request)).await?;
                response.leases.iter().for_each(|l| println!("{:x}", l.id));
            }
        }
        Ok(())
    }
}

fn print_lease(c: &ConnectArgs, id: i64, ttl: i64) {
    match c.is_json() {
        true => print::out(&json!({ "id": format!("{id:x}"), "ttl_s": ttl }).to_string()),
        false => print::out(&format!("{id:x}  {ttl} s")),
    }
}

/// Renews a lease, and returns its TTL, or `None` if it has expired.
pub(super) async fn renew(
    client: &mut LeaseClient<Connection>,
    request: impl tonic::IntoStreamingRequest<Message = pb::LeaseKeepAliveRequest>,
) -> CliResult<Option<i64>> {
    let mut responses = client.lease_keep_alive(request).await.map_err(|e| words(&e))?.into_inner();
    let response = responses.message().await.map_err(|e| words(&e))?;
    Ok(response.map(|response| response.ttl).filter(|ttl| *ttl != 0))
}
