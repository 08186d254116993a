//! Reads which data is in no backup, for the diagnosis.

use crate::replica::Replica;
use synod_backup::status::{DECLINED_KEY, LAST_BACKUP_KEY, LastBackup, REHEARSAL_KEY};
use synod_diagnose::{BackupGap, BackupPolicy, UnbackedData};
use synod_facts::Record;
use synod_jobs::{JobSnapshot, VOLUME_COPIES_KEY, VolumeCopies};
use synod_jobs_rules::volumes::coverage::{UncopiedData, uncopied_data};

/// The keys that a backup, or a decision about backups, writes.
const KEYS: [&str; 4] = [DECLINED_KEY, REHEARSAL_KEY, VOLUME_COPIES_KEY, LAST_BACKUP_KEY];

fn revisions(replica: &Replica) -> Option<Vec<i64>> {
    let revision =
        |key: &&str| Some(replica.get(key.as_bytes()).ok()?.map_or(0, |entry| entry.modified));
    KEYS.iter().map(revision).collect()
}

/// The data without a backup at the time of a scan.
#[derive(Clone, Default)]
pub(crate) struct Uncopied {
    data: Vec<UncopiedData>,
    /// `None` if the records of backups cannot be decoded.
    policy: Option<BackupPolicy>,
    /// The revisions of [`KEYS`]. `None` on a node that has not scanned.
    revisions: Option<Vec<i64>>,
}

impl Uncopied {
    /// `settings` has the node's part of the policy. Returns `None` if the replica cannot be read.
    pub fn read(replica: &Replica, view: &JobSnapshot, settings: BackupPolicy) -> Option<Uncopied> {
        let read = |key: &str| Some(replica.get(key.as_bytes()).ok()?.map(|entry| entry.value));
        let revisions = Some(revisions(replica)?);
        let policy = BackupPolicy { has_declined: read(DECLINED_KEY)?.is_some(), ..settings };
        if policy.is_declined() || read(REHEARSAL_KEY)?.is_some() {
            return Some(Uncopied { revisions, ..Uncopied::default() });
        }

        let copies = read(VOLUME_COPIES_KEY)?;
        let copies = Record::<VolumeCopies>::read(VOLUME_COPIES_KEY, copies.as_deref()).known();
        let last = read(LAST_BACKUP_KEY)?;
        let last = Record::<LastBackup>::read(LAST_BACKUP_KEY, last.as_deref()).known();

        let last = last.ok().filter(|_| copies.is_ok());
        let policy = last
            .map(|last| BackupPolicy { last_backup_ms: last.map(|last| last.began_ms), ..policy });
        let data = uncopied_data(view, &copies.ok().flatten().unwrap_or_default());
        Some(Uncopied { data, policy, revisions })
    }

    /// Returns whether a backup was made or declined since the scan.
    pub fn is_outdated(&self, replica: &Replica) -> bool {
        self.revisions
            .as_ref()
            .is_some_and(|seen| revisions(replica).is_some_and(|now| now != *seen))
    }

    /// Judges the data anew, because a grace ends without a write. The most urgent comes first.
    pub fn into_signals(self, now_ms: u64) -> Vec<UnbackedData> {
        let policy = self.policy;
        let judge = |UncopiedData { name, application, writer, since_ms }| {
            let gap = policy.map_or(BackupGap::Unknown, |policy| policy.gap(since_ms, now_ms));
            UnbackedData { name, application, writer, gap }
        };

        let mut signals = Vec::from_iter(self.data.into_iter().map(judge));
        signals.sort_by_key(|data| std::cmp::Reverse(data.gap));
        signals
    }
}
