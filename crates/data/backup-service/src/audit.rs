//! Audits the target every few minutes, and stores the result for the alerts and the schedule.

use crate::schedule::{BACKUPS, RUNS_KEY, Runs, Step};
use crate::status::{is_rehearsal, read_key, try_read_record};
use crate::{Config, identity, wal_archive};
use std::collections::BTreeMap;
use std::time::Duration;
use synod_backup::audit::{AUDIT_KEY, Audit, Inventory};
use synod_backup::status::{LAST_BACKUP_KEY, LastBackup};
use synod_backup::wal_archive::WalArchive;
use synod_backup::{BackupError, BackupKey, Repository, Target};
use synod_jobs_client::now_ms;
use synod_kv_coordination::txn::{change_if, mod_revision_eq, put};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::Command;
use synod_s3_client::S3Url;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long the other nodes leave an audit to the node that made the last one.
const HEAD_START: Duration = Duration::from_secs(20);
/// The pause after the cluster could not be read or written.
const ERROR_PAUSE: Duration = Duration::from_secs(60);

pub(super) async fn run_forever(config: Config, keyspace: Keyspace) {
    let mut inventory = Inventory::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Err(error) = run_if_due(&config, &keyspace, &mut inventory).await {
            tracing::warn!(error, "cannot coordinate the audit of the backup target");
            tokio::time::sleep(ERROR_PAUSE).await;
        }
    }
}

fn may_audit(config: &Config, handle: &MemberHandle) -> Result<bool, String> {
    if handle.leader().is_none() || is_rehearsal(handle)? {
        return Ok(false);
    }

    let runs: Runs = try_read_record(handle, RUNS_KEY)?.unwrap_or_default();
    let Some(backup) = runs.get(Step::Create.name()) else { return Ok(false) };
    if S3Url::parse(&config.target).is_some() {
        return Ok(true);
    }

    // If a directory is not shared, only the node that has written the backup can see it.
    Ok(backup.node == config.name && read_key(handle, BACKUPS.running_key)?.is_none())
}

async fn run_if_due(
    config: &Config,
    keyspace: &Keyspace,
    kept: &mut Inventory,
) -> Result<(), String> {
    let handle = keyspace.handle();
    let stored = read_key(handle, AUDIT_KEY)?.unwrap_or_default();
    let last_revision = read_key(handle, LAST_BACKUP_KEY)?.unwrap_or_default().mod_revision;
    let last: LastBackup = try_read_record(handle, LAST_BACKUP_KEY)?.unwrap_or_default();

    // A damaged record must not end the audits. The next one still expects the last backup.
    let mut audit: Audit = synod_facts::if_readable(&stored.value).unwrap_or_default();
    if !audit.is_due(&last.id, now_ms()) || !may_audit(config, handle)? {
        return Ok(());
    }

    if !audit.node.is_empty() && audit.node != config.name {
        tokio::time::sleep(HEAD_START).await;
    }

    // This also brings the node's replica up to date.
    let cluster = identity::cluster_id(keyspace).await?;
    if read_key(handle, AUDIT_KEY)?.unwrap_or_default().mod_revision != stored.mod_revision {
        return Ok(());
    }

    if let Err(error) = wal_archive::forget_removed(keyspace).await {
        tracing::warn!(error, "cannot delete the archiving progress of removed databases");
    }

    let databases = wal_archive::databases(handle)?;
    let mut inventory = std::mem::take(kept);
    let config = config.clone();
    let work = synod_task::spawn_blocking(move || {
        let result = inspect(&mut audit, &mut inventory, &config, &cluster, &last, &databases);
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot read the backup target");
        }

        let audit = Audit {
            node: config.name,
            checked_ms: now_ms(),
            last_backup: last.id,
            is_unreadable: result.is_err(),
            ..audit
        };
        (audit, inventory)
    });
    let (audit, inventory) = work.await.map_err(|e| e.to_string())?;
    *kept = inventory;
    for reason in audit.warnings() {
        tracing::warn!(reason, "the audit of the backup target has found a problem");
    }

    // After a further backup, pruning may have deleted the files that the audit has missed.
    let mut unchanged = vec![mod_revision_eq(AUDIT_KEY, stored.mod_revision)];
    if audit.backup.open_loss().is_some() {
        unchanged.push(mod_revision_eq(LAST_BACKUP_KEY, last_revision));
    }

    let json = serde_json::to_vec(&audit).map_err(|e| e.to_string())?;
    let write = Command::Txn(change_if(unchanged, vec![put(AUDIT_KEY, json, 0)]));
    keyspace.commit_if_permitted(&write, |_| Ok(())).await.map(drop).map_err(|e| e.to_string())
}

/// Updates all parts of the audit that can be read, and returns the first error. It blocks.
fn inspect(
    audit: &mut Audit,
    inventory: &mut Inventory,
    config: &Config,
    cluster: &str,
    last: &LastBackup,
    databases: &BTreeMap<String, wal_archive::Archived>,
) -> Result<(), BackupError> {
    let target = Target::parse(&config.target, |name| std::env::var(name).ok(), |_| {});
    let target = target.map_err(BackupError::Local)?;
    target.check_location().map_err(BackupError::Local)?;

    // A new target has lost nothing.
    if audit.target != target.fingerprint() {
        *audit = Audit { target: target.fingerprint(), ..Audit::default() };
    }
    if last.target == audit.target {
        audit.backup.expect_backup(&last.id);
    }
    audit.archives.retain(|service, _| databases.contains_key(service));

    let repository = Repository::open(target, BackupKey::read(&config.key_file)?)?;
    let mut result = audit.audit_backups(&repository, inventory, cluster, now_ms());
    for (service, database) in databases {
        let archive = WalArchive::new(&repository, cluster, &database.application, service);
        let audited = archive.and_then(|archive| {
            audit.audit_archive(service, &archive, database.until_ms, now_ms())
        });
        result = result.and(audited);
    }
    result
}
