//! Tells the writer of the public DNS that this balancer serves.

use crate::Catalog;
use std::time::Duration;
use synod_client::{Client, Error, SessionOptions};
use synod_public_dns::{Presence, keys};
use tokio::time::sleep;

/// The time until a silent balancer is withdrawn. It outlasts a restart, and a change of leader.
const SESSION_TTL: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Announces a public balancer for as long as the future is polled, once it knows what to serve.
pub async fn announce_presence(catalog: &Catalog, client: &Client, presence: Option<&Presence>) {
    let Some(presence) = presence else { return std::future::pending().await };
    while !catalog.is_loaded()
        || catalog.loaded_rules().is_none()
        || catalog.closed_reason().is_some()
    {
        sleep(RETRY_DELAY).await;
    }
    let mut was_denied = false;
    loop {
        let Err(error @ Error::Refused(_)) = announce(catalog, client, presence).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        if !std::mem::replace(&mut was_denied, true) {
            tracing::info!(target: "synod::proxy", key = keys::PRESENCES, error = %error, "cannot offer this balancer for the public DNS");
        }
        sleep(DENIED_RETRY_DELAY).await;
    }
}

async fn announce(catalog: &Catalog, client: &Client, presence: &Presence) -> Result<(), Error> {
    let options = SessionOptions { ttl: SESSION_TTL, ..SessionOptions::named("dns presence") };
    let session = client.open_session(options).await?;
    let key = format!("{}{:x}", keys::PRESENCES, session.id());
    client.put(&key, serde_json::json!(presence).to_string(), session.id()).await?;
    tokio::select! {
        _ = session.over() => {}
        () = crate::console::report(catalog, client, session.id()) => {}
    }
    Ok(())
}
