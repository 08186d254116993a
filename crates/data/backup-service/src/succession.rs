//! Learns from the target that another cluster was rebuilt in this one's place.
//!
//! The cluster remembers its successors and their dismissal, so neither deleting a record from the target
//! nor putting it back changes anything. It stops no service, because it may have the newer data.

use crate::Config;
use crate::status::{is_rehearsal, read_key, read_record, try_read_record};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_backup::lineage::{DISMISSED_KEY, SUCCESSORS_KEY, Successors};
use synod_backup::status::{IDENTITY_KEY, Identity, LAST_BACKUP_KEY};
use synod_backup::{BackupError, BackupKey, Repository, Target};
use synod_kv_coordination::txn::{change_if, mod_revision_eq, put};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::Command;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The time between two looks at the target, and after one that has failed.
const LOOK_INTERVAL: Duration = Duration::from_secs(300);
const ERROR_PAUSE: Duration = Duration::from_secs(30);

/// What this process has read, by the members' cluster ID. A machine that returns alone can store nothing.
static SEEN: Mutex<BTreeMap<u64, Successors>> = Mutex::new(BTreeMap::new());

fn seen() -> MutexGuard<'static, BTreeMap<u64, Successors>> {
    SEEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the ID of a cluster that has superseded this one.
pub(crate) fn successor(handle: &MemberHandle) -> Option<String> {
    let mut found: Successors = read_record(handle, SUCCESSORS_KEY).unwrap_or_default();
    found.extend(seen().get(&handle.cluster_id()).cloned().unwrap_or_default());

    let dismissed: Successors = read_record(handle, DISMISSED_KEY).unwrap_or_default();
    found.into_iter().find(|id| !dismissed.contains(id))
}

/// Returns whether this cluster may delete backups. Those of a superseded one are its successor's past too,
/// and a record that cannot be read may name a successor.
pub(crate) fn may_prune(handle: &MemberHandle) -> bool {
    try_read_record::<Successors>(handle, SUCCESSORS_KEY).is_ok() && successor(handle).is_none()
}

/// Returns the name under which a superseded cluster sends its messages.
pub fn superseded_name(handle: &MemberHandle) -> Option<String> {
    successor(handle)?;

    let published = handle.published();
    let mut names = Vec::from_iter(published.members().values().map(|member| member.name.clone()));
    names.sort();
    Some(format!("superseded cluster on {}", names.join(", ")))
}

pub(crate) fn target(config: &Config) -> Result<Target, BackupError> {
    Target::parse(&config.target, |name| std::env::var(name).ok(), |_| {})
        .map_err(BackupError::Local)
}

/// Opens the node's target. It blocks.
pub(crate) fn open(config: &Config) -> Result<Repository, BackupError> {
    Repository::open(target(config)?, BackupKey::read(&config.key_file)?)
}

pub(crate) async fn run_forever(config: Config, keyspace: Keyspace) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match look(&config, &keyspace).await {
            Ok(true) => tokio::time::sleep(LOOK_INTERVAL).await,
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(error, "cannot check whether this cluster is superseded");
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }
}

/// Reads the target, unless that is another node's task. Returns whether it has.
async fn look(config: &Config, keyspace: &Keyspace) -> Result<bool, String> {
    let handle = keyspace.handle();
    let is_follower = handle.leader().is_some() && !handle.is_leader();
    if is_follower || is_rehearsal(handle)? {
        return Ok(false);
    }

    let has_backups = read_key(handle, LAST_BACKUP_KEY)?.is_some();
    let identity = try_read_record(handle, IDENTITY_KEY)?;
    let Some(cluster) = Identity::existing_id(identity, handle.cluster_id(), has_backups) else {
        return Ok(false);
    };

    let config = config.clone();
    let read = synod_task::spawn_blocking(move || open(&config)?.lineage());
    let lineage = read.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
    let mut found = lineage.successors(&cluster);
    found.extend(seen().get(&handle.cluster_id()).cloned().unwrap_or_default());
    seen().insert(handle.cluster_id(), found.clone());

    remember(keyspace, found).await.map(|()| true)
}

async fn remember(keyspace: &Keyspace, mut found: Successors) -> Result<(), String> {
    let stored = read_key(keyspace.handle(), SUCCESSORS_KEY)?.unwrap_or_default();
    let known: Successors = synod_facts::if_readable(&stored.value).unwrap_or_default();
    if found.is_subset(&known) {
        return Ok(());
    }

    tracing::error!("this cluster is superseded, because another was rebuilt in its place");
    found.extend(known);
    let json = serde_json::to_vec(&found).map_err(|e| e.to_string())?;
    let unchanged = mod_revision_eq(SUCCESSORS_KEY, stored.mod_revision);
    let write = Command::Txn(change_if(vec![unchanged], vec![put(SUCCESSORS_KEY, json, 0)]));
    keyspace.commit_if_permitted(&write, |_| Ok(())).await.map(drop).map_err(|e| e.to_string())
}
