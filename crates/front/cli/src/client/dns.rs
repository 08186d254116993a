//! `synod dns`: lets the cluster keep the public DNS records of its hosts.

mod certificates;
mod settings;
mod status;

pub(crate) use status::obstacle;

use super::ConnectArgs;
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::IpAddr;
use synod_changes::dns::{is_present, write};
use synod_cli_base::note;
use synod_client::{Change, Client, SessionOptions};
use synod_public_dns::{HostState, is_name, is_public, keys};

/// Arguments of `synod dns`.
#[derive(Args)]
pub struct DnsArgs {
    #[command(subcommand)]
    command: DnsCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum DnsCommand {
    /// Show the records that the providers were seen to have; exit with 1 if a zone has a problem
    #[command(alias = "list")]
    Status,
    /// Add a zone, or replace its settings and token. The token is read from standard input
    #[command(alias = "add")]
    Set(settings::SetArgs),
    /// Set the public addresses of a machine that is behind NAT or in a private network
    Address {
        /// Machine name
        machine: String,
        /// IPv4 and IPv6 addresses
        #[arg(required_unless_present = "unset", value_name = "ADDRESS")]
        addresses: Vec<IpAddr>,
        /// Use the machine's address in the cluster again, if that is public
        #[arg(long, conflicts_with = "addresses")]
        unset: bool,
    },
    /// Replace the A, AAAA and CNAME records that someone else has created for routed hosts
    TakeOver {
        /// Hosts that `synod dns status` shows as foreign
        #[arg(required_unless_present = "all", value_name = "HOST")]
        hosts: Vec<String>,
        /// Take over all such hosts, as after a restore
        #[arg(long, conflicts_with = "hosts")]
        all: bool,
        /// Do not wait for the hosts' certificates. HTTPS fails until they are issued
        #[arg(long)]
        skip_certificates: bool,
    },
    /// Forget a zone and its token. Its records stay as they are
    Remove {
        /// Zone name
        #[arg(value_parser = parse_zone)]
        zone: String,
    },
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

fn parse_zone(text: &str) -> CliResult<String> {
    let zone = normalize(text);
    is_name(&zone).then_some(zone).ok_or_else(|| "expected a name such as example.com".to_owned())
}

impl DnsArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        let client = &self.connect.client().await?;
        let zones = connect.in_time(status::read(client)).await?;
        match self.command {
            DnsCommand::Status if zones.is_empty() => {
                connect.print_hint(&format!(
                    "no zones; add one with {}",
                    synod_advice::dns_set("ZONE")
                ));
                Ok(())
            }
            DnsCommand::Status => status::report(connect, &zones),
            DnsCommand::Set(args) => args.run(connect, client).await,
            DnsCommand::Address { machine, addresses, unset } => {
                let addresses = if unset { Vec::new() } else { addresses };
                let revision = connect.in_time(set_addresses(client, &machine, &addresses)).await?;
                status::report(connect, &status::after(client, revision).await?)
            }
            DnsCommand::TakeOver { hosts, all, skip_certificates } => {
                take_over(connect, client, &zones, (!all).then_some(hosts), skip_certificates).await
            }
            DnsCommand::Remove { zone } if !zones.contains_key(&zone) => {
                Err(format!("zone {zone} not found; see {}", synod_advice::dns_status()))
            }
            DnsCommand::Remove { zone } => {
                connect.in_time(remove(client, &zone)).await?;
                connect.print(
                    json!({ "zone": zone, "removed": true }),
                    format!(
                        "{zone} is forgotten. Its records stay, and no longer follow the machines."
                    ),
                );
                Ok(())
            }
        }
    }
}

async fn set_addresses(client: &Client, machine: &str, addresses: &[IpAddr]) -> CliResult<i64> {
    for address in addresses {
        if address.is_unspecified() || address.is_multicast() {
            return Err(format!("{address} is not the address of a machine"));
        }
        if !is_public(*address) {
            note(&format!("{address} is a private address, which the Internet cannot reach"));
        }
    }
    if !addresses.is_empty()
        && !is_present(client, machine).await?
        && synod_join::machine::host_of(client, machine).await?.is_none()
    {
        return Err(format!("no machine or running balancer has the name {machine:?}"));
    }
    let key = format!("{}{machine}", keys::ADDRESSES);
    write(client, vec![Change::Put(key, json!(addresses).to_string().into(), 0)]).await
}

/// Takes over the `named` hosts, or else all foreign ones.
async fn take_over(
    connect: &ConnectArgs,
    client: &Client,
    zones: &status::Zones,
    named: Option<Vec<String>>,
    skip_certificates: bool,
) -> CliResult {
    let mut chosen = status::hosts(zones);
    if let Some(named) = named {
        let mut found = BTreeMap::new();
        for host in named.iter().map(|host| normalize(host)) {
            let unknown = || {
                format!("{host} is no routed host of a zone; see {}", synod_advice::dns_status())
            };
            let (name, seen) = chosen.get_key_value(&host).ok_or_else(unknown)?;
            found.insert(name.clone(), seen.clone());
        }
        chosen = found;
    } else {
        chosen.retain(|_, seen| seen.state == HostState::Foreign);
    }
    if chosen.is_empty() {
        note("no host has foreign records");
    }

    // Hosts that already lead here lose nothing by a missing certificate.
    let moving = chosen.iter().filter(|(_, seen)| seen.state == HostState::Foreign);
    let moving = Vec::from_iter(moving.map(|(host, _)| host.as_str()));
    if !skip_certificates {
        certificates::obtain(connect, client, &moving).await.map_err(|reason| {
            format!("no record was changed, because {reason}; --skip-certificates switches without HTTPS")
        })?;
    }

    // The session ends the requests if this command is interrupted.
    let session = connect.in_time(client.open_session(SessionOptions::named("synod dns"))).await?;
    let mut revision = 0;
    for (host, seen) in &chosen {
        note(&format!("{host}: replacing {:?}", Vec::from_iter(&seen.records)));
        let put = Change::Put(format!("{}{host}", keys::TAKEOVERS), "true".into(), session.id());
        revision = connect.in_time(write(client, vec![put])).await?;
    }
    let zones = status::after(client, revision).await;
    let _ = connect.in_time(session.close()).await;
    let zones = zones?;

    // An HTTP challenge can succeed now, so the backoff has lost its reason.
    if skip_certificates {
        certificates::retry(connect, client, &moving).await?;
    }

    status::report(connect, &zones)?;
    let now = status::hosts(&zones);
    match chosen
        .keys()
        .find(|host| now.get(*host).is_none_or(|seen| seen.state != HostState::Published))
    {
        Some(host) => Err(format!("{host} was not taken over")),
        None => Ok(()),
    }
}

/// Deletes the token first, so that an interrupted removal can be repeated.
async fn remove(client: &Client, zone: &str) -> Result<(), synod_client::Error> {
    let session = client.open_session(SessionOptions::named("synod dns")).await?;
    let file = keys::token_file(zone);
    if session.files().lock_generation(&file).await?.is_some() {
        session.files().delete(&file, 0).await?;
    }
    let deletions =
        [keys::ZONES, keys::STATUSES].map(|prefix| Change::Delete(format!("{prefix}{zone}")));
    client.write_if(Vec::new(), deletions.into(), None).await?;
    session.close().await
}
