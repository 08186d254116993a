//! Reads the cluster's [`Identity`], and stores it on first use.

use super::schedule::RUNS_KEY;
use super::status::{read_key, try_read_record};
use synod_backup::status::{IDENTITY_KEY, Identity, LAST_BACKUP_KEY};
use synod_kv_coordination::txn::{change_if, mod_revision_eq, put, single_key};
use synod_kv_runtime::{StartError, StateEditor};
use synod_kv_services::Keyspace;
use synod_kv_state::{Command, Outcome};

/// Returns the ID of the cluster's backups. Call it before writing any other key about backups,
/// which would pass for the trace of backups under the members' cluster ID.
pub(super) async fn cluster_id(keyspace: &Keyspace) -> Result<String, String> {
    let handle = keyspace.handle();
    loop {
        keyspace.barrier().await.map_err(|e| e.to_string())?;
        let has_backups =
            read_key(handle, LAST_BACKUP_KEY)?.or(read_key(handle, RUNS_KEY)?).is_some();
        let stored = read_key(handle, IDENTITY_KEY)?.unwrap_or_default();
        // Without it, the cluster would take the ID of its namesakes, and prune their backups.
        let identity = try_read_record(handle, IDENTITY_KEY).map_err(|reason| {
            format!("{reason}; `synod del --prefix synod/backup/` starts a new series of backups")
        })?;
        if let Some(id) = Identity::existing_id(identity, handle.cluster_id(), has_backups) {
            return Ok(id);
        }
        let new = Identity::generate(handle.cluster_id()).map_err(|e| e.to_string())?;
        let json = serde_json::to_vec(&new).map_err(|e| e.to_string())?;
        let unchanged = mod_revision_eq(IDENTITY_KEY, stored.mod_revision);
        let write = Command::Txn(change_if(vec![unchanged], vec![put(IDENTITY_KEY, json, 0)]));
        match keyspace.commit_if_permitted(&write, |_| Ok(())).await {
            Ok((Outcome::Txn(result), _)) if !result.succeeded => {}
            Ok(_) => return Ok(new.id),
            // A cluster that is over its quota must still be backed up.
            Err(e) if e.is_no_space() => return Ok(new.id),
            Err(e) => return Err(e.to_string()),
        }
    }
}

/// Lets a cluster continue its series of backups, although its members' ID changes from `old` to `new`.
pub fn keep_identity(keys: &mut StateEditor<'_>, old: u64, new: u64) -> Result<(), StartError> {
    let read = |key: &'static str| keys.pairs(single_key(key)).map(|mut found| found.pop());
    let has_backups = read(LAST_BACKUP_KEY)?.or(read(RUNS_KEY)?).is_some();
    let stored =
        read(IDENTITY_KEY)?.map(|pair| synod_facts::decode(&pair.key, &pair.value)).transpose();
    // An unreadable record stays as it is, and the next backup reports it.
    let Ok(stored) = stored else { return Ok(()) };
    let Some(id) = Identity::existing_id(stored, old, has_backups) else { return Ok(()) };
    let kept = serde_json::json!(Identity { id, members: format!("{new:016x}") });
    keys.put_all(vec![(IDENTITY_KEY.into(), kept.to_string().into())])
}
