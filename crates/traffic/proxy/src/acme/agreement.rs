//! Finds out whether all balancers use the same certificate authority.

use super::renewal::{CHECK_INTERVAL, Entries, RETRY_DELAY, entries_under, open_session};
use super::schedule::Authority;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use synod_client::{Client, Error};
use tokio::sync::watch;
use tokio::time::sleep;

const BALANCERS: &str = "synod/acme/balancer/";
/// The number of consecutive checks that must find agreement. They outlast a balancer's restart.
const AGREEING_CHECKS: u32 = 10;

/// Keeps this balancer's authority published.
pub(super) async fn announce_forever(client: &Client, authority: &Authority) {
    let mut has_warned = false;
    loop {
        match announce(client, authority).await {
            Ok(()) => has_warned = false,
            Err(e) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(target: "synod::proxy", key = BALANCERS, error = %e, "cannot publish this balancer's certificate authority; retrying");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn announce(client: &Client, authority: &Authority) -> Result<(), Error> {
    let session = open_session(client).await?;
    let key = format!("{BALANCERS}{:x}", session.id());
    client.put(&key, authority.id.clone(), session.id()).await?;
    session.over().await;
    Ok(())
}

/// Keeps `is_agreed` up to date.
pub(super) async fn compare_forever(
    authority: &Authority,
    entries: watch::Receiver<Entries>,
    is_agreed: &AtomicBool,
) {
    let mut agreeing_checks = 0u32;
    let mut reported = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let current = entries.borrow();
        let balancers = entries_under(&current, BALANCERS);
        let mut announced = balancers.iter().map(|(_, entry)| &entry.value);
        let other = announced.find(|id| **id != authority.id.as_bytes()).cloned();
        let agrees = other.is_none() && !balancers.is_empty();
        agreeing_checks = if agrees { agreeing_checks.saturating_add(1) } else { 0 };
        is_agreed.store(agreeing_checks >= AGREEING_CHECKS, Relaxed);
        if let Some(id) = other.as_ref().filter(|_| other != reported) {
            tracing::warn!(target: "synod::proxy", url = ?id, "another balancer has a different --acme-directory; certificates are not replaced until all have the same");
        }
        reported = other;
    }
}
