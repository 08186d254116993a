//! Takes a machine out of DNS before it stops.

use std::time::Duration;
use synod_changes::dns::{self, is_present, write};
use synod_cli_base::{CliResult, note};
use synod_client::{Change, Client, Session, SessionOptions};
use synod_public_dns::keys;

/// The time for which a withdrawal outlasts a command that does not close its session.
const SESSION_TTL: Duration = Duration::from_secs(60);

/// Withdraws a machine, and waits until resolvers have forgotten it. It stays out for as long as the
/// returned session lasts. There is no session if the cluster has no zone, or the machine no balancer.
pub async fn withdraw(client: &Client, machine: &str) -> CliResult<Option<Session>> {
    if dns::read(client).await?.is_empty() || !is_present(client, machine).await? {
        return Ok(None);
    }
    note(&format!("{machine}: withdraw from DNS"));
    let options = SessionOptions { ttl: SESSION_TTL, ..SessionOptions::named("dns withdrawal") };
    let session = client.open_session(options).await.map_err(|e| e.to_string())?;
    let put = Change::Put(format!("{}{machine}", keys::WITHDRAWALS), "true".into(), session.id());
    let revision = write(client, vec![put]).await?;
    let mut wait_s = 0;
    for (name, (zone, status)) in dns::after(client, revision).await? {
        if let Some(error) = &status.error {
            return Err(format!("cannot withdraw {machine} from the DNS zone {name}: {error}"));
        }
        if let Some(host) = status.host_at(machine) {
            note(&format!(
                "warning: {host} still leads to {machine}, because no other machine serves it, or its records are foreign"
            ));
        }
        if status.machines.len() > 1 && !status.hosts.is_empty() {
            wait_s = u32::max(wait_s, zone.ttl_s.saturating_add(zone.propagation_s));
        }
    }
    if wait_s > 0 {
        note(&format!("{machine}: wait {wait_s} s for the resolvers' caches"));
        tokio::time::sleep(Duration::from_secs(u64::from(wait_s))).await;
    }
    Ok(Some(session))
}

/// Forgets a removed machine's public addresses, which a namesake must not inherit.
pub async fn forget_address(client: &Client, machine: &str) -> CliResult {
    write(client, vec![Change::Delete(format!("{}{machine}", keys::ADDRESSES))]).await.map(drop)
}
