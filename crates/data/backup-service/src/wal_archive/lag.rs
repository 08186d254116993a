//! How far each archive is behind. The keyspace has it, so it is known while the target is down.

use std::collections::BTreeMap;
use synod_backup::status::{ARCHIVES as PREFIX, WITHOUT_BASE};
use synod_jobs_client::now_ms;
use synod_jobs_records::JobRecord;
use synod_jobs_records::state::keys;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, delete, mod_revision_eq, put, single_key};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::{Command, KeyValue, TxnRequest};
use synod_metrics::{Family, MetricsPage, gauge};

const DATABASES_MAX: usize = 10_000;
/// How long the progress of a removed database is kept. A backup of the volume that it has left needs it,
/// while the archive may be ahead of that volume's copy.
const REMOVED_RETENTION_MS: u64 = 7 * synod_formats::DAY_MS;
/// The most databases that one transaction forgets.
const FORGOTTEN_MAX: usize = 30;
/// The threshold of the alert `SynodWalArchiveStalled`.
const STALLED_S: u64 = 180;
const LAG: &str = "synod_backup_archive_lag_seconds";

/// The metrics of WAL archives.
pub const METRICS: &[Family] = &[gauge(
    LAG,
    "Age of the latest moment to which each running database can be restored from its WAL archive.",
)];

pub(super) fn read(handle: &MemberHandle, key: String) -> Result<Option<KeyValue>, String> {
    let page = handle.published().page(&single_key(key), 1, usize::MAX);
    page.map(|mut pairs| pairs.pop()).map_err(|e| e.to_string())
}

/// Returns the record of a service that archives its WAL.
pub(super) fn database(handle: &MemberHandle, service: &str) -> Result<Option<JobRecord>, String> {
    let record =
        read(handle, keys::job(service))?.map(|pair| synod_facts::decode(&pair.key, &pair.value));
    let record: Option<JobRecord> = record.transpose().map_err(|_| "unreadable service")?;
    Ok(record.filter(|record| record.job.archives_wal()))
}

/// A database that has begun to archive.
pub(crate) struct Archived {
    pub application: String,
    /// The latest moment that a gateway has stored, or 0.
    pub until_ms: u64,
}

/// Returns the databases that have begun to archive, by their service.
pub(crate) fn databases(handle: &MemberHandle) -> Result<BTreeMap<String, Archived>, String> {
    let pairs =
        handle.published().page(&prefix_range(PREFIX.as_bytes()), DATABASES_MAX, usize::MAX);

    let mut databases = BTreeMap::new();
    for pair in pairs.map_err(|e| e.to_string())? {
        let service = String::from_utf8_lossy(&pair.key[PREFIX.len()..]).into_owned();
        match database(handle, &service) {
            Ok(Some(record)) => {
                let application = record.job.application_name().to_owned();
                let until_ms = String::from_utf8_lossy(&pair.value).parse().unwrap_or(0);
                databases.insert(service, Archived { application, until_ms });
            }
            Ok(None) => {}
            // One service's record must not stop the audit of everything else.
            Err(error) => tracing::warn!(service, error, "cannot audit a WAL archive"),
        }
    }
    Ok(databases)
}

/// Returns the write that deletes the old progress of services that have no record.
fn removals(
    progress: &[KeyValue],
    has_record: impl Fn(&str) -> bool,
    now_ms: u64,
) -> Option<TxnRequest> {
    let mut conditions = Vec::new();
    let mut deletions = Vec::new();

    let is_old = |until_ms: u64| now_ms.saturating_sub(until_ms) > REMOVED_RETENTION_MS;
    let removed = progress.iter().filter_map(|pair| {
        let service = std::str::from_utf8(&pair.key[PREFIX.len()..]).ok()?;
        let until_ms = std::str::from_utf8(&pair.value).ok()?.parse().ok()?;
        (is_old(until_ms) && !has_record(service)).then_some((service, pair))
    });

    for (service, pair) in removed.take(FORGOTTEN_MAX) {
        // The service may be deployed again meanwhile.
        conditions.push(mod_revision_eq(keys::job(service), 0));
        conditions.push(mod_revision_eq(pair.key.clone(), pair.mod_revision));

        deletions.push(delete(single_key(pair.key.clone())));
        deletions.push(delete(single_key(format!("{WITHOUT_BASE}{service}"))));
    }
    (!deletions.is_empty()).then(|| change_if(conditions, deletions))
}

/// Deletes the progress of removed databases, which each scrape of the metrics would read for ever.
pub(crate) async fn forget_removed(keyspace: &Keyspace) -> Result<(), String> {
    let handle = keyspace.handle();
    let progress = crate::trials::list(handle, PREFIX)?;
    let has_record = |service: &str| !matches!(read(handle, keys::job(service)), Ok(None));
    let now_ms = synod_clock::expiry_time_ms(REMOVED_RETENTION_MS);
    let Some(txn) = removals(&progress, has_record, now_ms) else { return Ok(()) };

    let write = Command::Txn(txn);
    keyspace.commit_if_permitted(&write, |_| Ok(())).await.map(drop).map_err(|e| e.to_string())
}

/// Stores how far an archive reaches. Without a time, only makes sure that it is watched.
pub(super) async fn record(keyspace: &Keyspace, service: &str, until_ms: Option<u64>) {
    let key = format!("{PREFIX}{service}");
    if until_ms.is_none() && !matches!(read(keyspace.handle(), key.clone()), Ok(None)) {
        return;
    }
    store(keyspace, service, key, until_ms.unwrap_or_else(now_ms).to_string()).await;
}

/// Stores that a database's current series restores nothing. The next progress outdates that.
pub(super) async fn record_missing_base(keyspace: &Keyspace, service: &str) {
    store(keyspace, service, format!("{WITHOUT_BASE}{service}"), String::new()).await;
}

/// Returns whether a database's new commits cannot be restored, or that is unknown.
pub(crate) fn lacks_base(handle: &MemberHandle, service: &str) -> bool {
    let revision = |prefix: &str| {
        read(handle, format!("{prefix}{service}")).map(|pair| pair.map(|pair| pair.mod_revision))
    };

    match (revision(WITHOUT_BASE), revision(PREFIX)) {
        (Ok(reported), Ok(advanced)) => reported > advanced,
        _ => true,
    }
}

async fn store(keyspace: &Keyspace, service: &str, key: String, value: String) {
    let write = Command::Txn(change_if(Vec::new(), vec![put(key, value, 0)]));
    if let Err(error) = keyspace.commit_if_permitted(&write, |_| Ok(())).await {
        tracing::warn!(service, %error, "cannot record the progress of a WAL archive");
    }
}

/// Returns the lag of each running database, in seconds.
fn lags(handle: &MemberHandle) -> Vec<(String, u64)> {
    let pairs =
        handle.published().page(&prefix_range(PREFIX.as_bytes()), DATABASES_MAX, usize::MAX);
    Vec::from_iter(pairs.iter().flatten().filter_map(|pair| {
        let service = String::from_utf8_lossy(&pair.key[PREFIX.len()..]);
        let record = database(handle, &service).ok()?.filter(|record| !record.stopped)?;
        let until_ms = String::from_utf8_lossy(&pair.value).parse().unwrap_or(0);
        Some((record.job.name, now_ms().saturating_sub(until_ms) / 1_000))
    }))
}

/// Returns the databases whose archives have stalled.
pub fn stalled(handle: &MemberHandle) -> Vec<String> {
    if crate::status::is_rehearsal(handle) == Ok(true) {
        return Vec::new();
    }
    lags(handle).into_iter().filter(|(_, lag)| *lag > STALLED_S).map(|(name, _)| name).collect()
}

pub(super) fn write_metrics(handle: &MemberHandle, page: &mut MetricsPage) {
    let labelled = |(name, lag): (String, u64)| (format!("service=\"{name}\""), lag);
    let lags = Vec::from_iter(lags(handle).into_iter().map(labelled));
    page.describe(METRICS);
    if !lags.is_empty() {
        page.samples(LAG, lags);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(service: &str, until_ms: &str) -> KeyValue {
        KeyValue {
            key: format!("{PREFIX}{service}").into(),
            value: until_ms.to_owned().into(),
            mod_revision: 7,
            ..KeyValue::default()
        }
    }

    #[test]
    fn only_old_progress_without_a_service_is_forgotten() {
        let stored = [
            progress("damaged", "soon"),
            progress("recent", "5"),
            progress("removed", "1"),
            progress("stopped", "1"),
        ];
        let removals_at = |now_ms| removals(&stored, |service| service == "stopped", now_ms);
        assert_eq!(removals_at(REMOVED_RETENTION_MS), None);

        let key = format!("{PREFIX}removed");
        let conditions =
            vec![mod_revision_eq(keys::job("removed"), 0), mod_revision_eq(key.clone(), 7)];
        let deletions =
            vec![delete(single_key(key)), delete(single_key(format!("{WITHOUT_BASE}removed")))];
        assert_eq!(removals_at(REMOVED_RETENTION_MS + 2), Some(change_if(conditions, deletions)));
    }
}
