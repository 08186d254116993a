//! Reads and writes the cluster's records of public DNS.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_client::{Change, Client};
use synod_public_dns::{Presence, Zone, ZoneStatus, keys};

/// The time for the leader's current attempt, and for the next one.
const ATTEMPTS_TIMEOUT: Duration = Duration::from_secs(100);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub type Zones = BTreeMap<String, (Zone, ZoneStatus)>;

/// Reads the zones, and what the leader has observed at their providers.
pub async fn read(client: &Client) -> Result<Zones, String> {
    let (_, entries) = client.read_all(keys::ROOT).await.map_err(|e| e.to_string())?;
    let mut zones = Zones::new();
    for (key, entry) in &entries {
        let key = String::from_utf8_lossy(key);
        let Some(name) = key.strip_prefix(keys::ZONES) else { continue };
        let zone: Zone = synod_facts::decode(key.as_bytes(), &entry.value)?;
        let stored = entries.get(format!("{}{name}", keys::STATUSES).as_bytes());
        let status = stored.and_then(|found| synod_facts::if_readable::<ZoneStatus>(&found.value));
        zones.insert(name.to_owned(), (zone, status.unwrap_or_default()));
    }
    Ok(zones)
}

/// Waits until the leader has tried to apply a revision to each zone.
pub async fn after(client: &Client, revision: i64) -> Result<Zones, String> {
    let started = Instant::now();
    while let Some(left) = ATTEMPTS_TIMEOUT.checked_sub(started.elapsed()) {
        if let Ok(Ok(zones)) = tokio::time::timeout(left, read(client)).await
            && zones.values().all(|(_, status)| status.revision >= revision)
        {
            return Ok(zones);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err("no leader has checked the DNS zones: the cluster may have no quorum".into())
}

/// Commits changes, and returns their revision.
pub async fn write(client: &Client, changes: Vec<Change>) -> Result<i64, String> {
    let revision = client.write_if(Vec::new(), changes, None).await.map_err(|e| e.to_string())?;
    revision.ok_or_else(|| "nothing was written".to_owned())
}

/// Returns whether a machine's balancer is up.
pub async fn is_present(client: &Client, machine: &str) -> Result<bool, String> {
    let all = client.list(keys::PRESENCES).await.map_err(|e| e.to_string())?;

    // A machine that counts as absent is stopped without leaving the DNS first.
    let mut answer = Ok(false);
    for (key, value) in &all {
        match synod_facts::decode::<Presence>(key, value) {
            Ok(found) if found.machine == machine => return Ok(true),
            Ok(_) => {}
            Err(unreadable) => answer = Err(String::from(unreadable)),
        }
    }
    answer
}
