//! Judges the volumes and host paths that are in no backup.
//!
//! **Invariant**: such data always keeps all from being well, unless the user has declined its backup. It
//! is a failure only once waiting no longer helps.

use crate::{Diagnosis, Warning};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long new data may wait for its first backup, if the backups' age has no limit.
const DEFAULT_GRACE_MS: u64 = 36 * 3_600_000;
/// The most names in one warning.
const NAMES_MAX: usize = 3;

/// What a node knows about the cluster's backups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BackupPolicy {
    pub has_schedule: bool,
    /// The setting `backup-max-age-s`, in ms. 0 is no limit.
    pub max_age_ms: u64,
    /// Whether a user has run `synod backup decline`.
    pub has_declined: bool,
    /// The start of the last good backup, in Unix ms.
    pub last_backup_ms: Option<u64>,
}

/// The reason why data is in no backup, the least urgent first.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum BackupGap {
    /// The records of backups cannot be read.
    Unknown,
    /// It is new, and the next backup will have it.
    Pending,
    /// It is a host path that no dump command stands for.
    HostPath,
    /// The backups should have had it by now.
    Overdue,
    /// The cluster makes no backups.
    NoBackups,
}

impl BackupPolicy {
    /// Returns whether the cluster is meant to have no backups. A schedule overrides that.
    pub fn is_declined(&self) -> bool {
        !self.has_schedule && (self.has_declined || self.max_age_ms == 0)
    }

    /// Judges data without a copy, which backups could have had since `since_ms`, if ever.
    pub fn gap(&self, since_ms: Option<u64>, now_ms: u64) -> BackupGap {
        let grace_ms = if self.max_age_ms == 0 { DEFAULT_GRACE_MS } else { self.max_age_ms };
        let is_recent = |ms: u64| now_ms.saturating_sub(ms) <= grace_ms;

        // The user may run `synod backup create` on a schedule of their own.
        if !self.has_schedule && !self.last_backup_ms.is_some_and(is_recent) {
            return BackupGap::NoBackups;
        }
        match since_ms {
            None => BackupGap::HostPath,
            Some(ms) if is_recent(ms) => BackupGap::Pending,
            Some(_) => BackupGap::Overdue,
        }
    }
}

/// A volume or a host path that needs a backup, and is not known to be in one.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct UnbackedData {
    /// `NAME/NUMBER`, or the absolute path.
    pub name: String,
    pub application: String,
    /// A job that writes to it, and the entry that would exclude it there.
    pub writer: Option<(String, String)>,
    pub gap: BackupGap,
}

impl UnbackedData {
    fn subject(&self) -> String {
        let kind = if self.name.starts_with('/') { "host path" } else { "volume" };
        format!("{kind} {}", self.name)
    }

    pub(crate) fn caveat(&self) -> String {
        let predicate = match self.gap {
            BackupGap::Unknown => "may be in no backup",
            BackupGap::Pending => "awaits its first backup",
            _ => "is in no backup",
        };
        format!("{} {predicate}", self.subject())
    }

    /// Returns `None` if there is nothing to do but wait.
    fn remedy(&self) -> Option<String> {
        let (job, entry) = self.writer.as_ref().map_or(("", ""), |(job, entry)| (job, entry));
        let fix = match self.gap {
            BackupGap::Unknown | BackupGap::Pending => return None,
            BackupGap::NoBackups => "the cluster makes no backups: schedule them with `synod init \
                 --backup-to` or the backup-to setting. If the cluster needs none, run `synod backup decline`"
                .to_owned(),
            BackupGap::Overdue => {
                "run `synod backup create`, which says why it leaves something out".to_owned()
            }
            BackupGap::HostPath => format!(
                "backups copy no files from host paths: give {job} a dump command, such as \
                 SYNOD_BACKUP_DUMP=\"tar -c -C {entry} .\" with SYNOD_BACKUP_DUMP_OF={entry}"
            ),
        };

        let subject = self.subject();
        Some(match self.writer {
            Some(_) => format!(
                "{fix}. If {subject} needs no backup, list {entry} in the variable SYNOD_BACKUP_EXCLUDE of {job}"
            ),
            None => format!(
                "{fix}. If nothing needs {subject}, {} deletes it",
                synod_advice::volume_remove(&self.name)
            ),
        })
    }
}

/// Returns a warning for each application with data that waiting will not bring into a backup.
pub(crate) fn warnings(all: &[UnbackedData]) -> BTreeMap<&str, Warning> {
    let mut applications = BTreeMap::<&str, Vec<&UnbackedData>>::new();
    for data in all.iter().filter(|data| data.gap > BackupGap::Pending) {
        applications.entry(&data.application).or_default().push(data);
    }

    let warning = |own: Vec<&UnbackedData>| {
        let shown =
            Vec::from_iter(own.iter().take(NAMES_MAX).map(|data| data.subject())).join(", ");
        let summary = match own.len().saturating_sub(NAMES_MAX) {
            0 => format!("No backup has {shown}"),
            more => format!("No backup has {shown} and {more} more"),
        };
        let mut services =
            Vec::from_iter(own.iter().filter_map(|data| data.writer.clone()).map(|(job, _)| job));
        services.sort();
        services.dedup();
        Some(Warning { summary, remedy: own.first()?.remedy()?, services })
    };
    applications.into_iter().filter_map(|(name, own)| Some((name, warning(own)?))).collect()
}

impl Diagnosis {
    /// Returns the warnings about data without a backup, by application, or `None` if that is unknown.
    pub fn backup_gaps(&self) -> Option<BTreeMap<&str, Warning>> {
        let jobs = crate::jobs::leader_jobs(&self.nodes).filter(|jobs| jobs.nodes > 0)?;
        let is_known = jobs.unbacked.iter().all(|data| data.gap != BackupGap::Unknown);
        is_known.then(|| warnings(&jobs.unbacked))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{JobSignals, Node, Signals};

    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = 100 * HOUR_MS;
    const UNSCHEDULED: BackupPolicy = BackupPolicy {
        has_schedule: false,
        max_age_ms: 36 * HOUR_MS,
        has_declined: false,
        last_backup_ms: None,
    };

    #[test]
    fn new_data_gets_a_grace_only_if_a_backup_is_coming() {
        let scheduled = BackupPolicy { has_schedule: true, ..UNSCHEDULED };
        let by_hand = |last_ms| BackupPolicy { last_backup_ms: Some(last_ms), ..UNSCHEDULED };
        let new = Some(NOW_MS - HOUR_MS);

        assert_eq!(UNSCHEDULED.gap(new, NOW_MS), BackupGap::NoBackups);
        assert_eq!(scheduled.gap(new, NOW_MS), BackupGap::Pending);
        assert_eq!(scheduled.gap(Some(HOUR_MS), NOW_MS), BackupGap::Overdue);
        assert_eq!(scheduled.gap(None, NOW_MS), BackupGap::HostPath);
        assert_eq!(by_hand(NOW_MS - 2 * HOUR_MS).gap(new, NOW_MS), BackupGap::Pending);
        assert_eq!(by_hand(HOUR_MS).gap(new, NOW_MS), BackupGap::NoBackups);
    }

    #[test]
    fn schedule_overrides_a_decline() {
        let declined = BackupPolicy { has_declined: true, ..UNSCHEDULED };
        assert!(declined.is_declined() && !UNSCHEDULED.is_declined());
        assert!(!BackupPolicy { has_schedule: true, max_age_ms: 0, ..declined }.is_declined());
    }

    #[test]
    fn data_without_a_backup_is_never_well_and_fails_after_its_grace() {
        let diagnose = |gap| {
            let writer = Some(("shop-web".to_owned(), "/data".to_owned()));
            let data =
                UnbackedData { name: "data/0".into(), application: "shop".into(), writer, gap };
            let jobs = JobSignals { nodes: 1, unbacked: vec![data], ..JobSignals::default() };
            let signals = Signals { leader: "a".into(), jobs, ..Signals::default() };
            let leader = Node { id: "a".into(), signals: Some(signals), ..Node::default() };
            crate::analyze(vec![leader], &[])
        };

        let pending = diagnose(BackupGap::Pending);
        assert!(pending.summary.contains("data/0 awaits its first backup"), "{pending:?}");
        assert_eq!((pending.warnings.len(), pending.backup_gaps()), (0, Some(BTreeMap::new())));
        assert_eq!(diagnose(BackupGap::Unknown).backup_gaps(), None);

        let failed = diagnose(BackupGap::NoBackups);
        assert!(failed.summary.contains("but volume data/0 is in no backup"), "{failed:?}");
        assert_eq!(failed.warnings, [failed.backup_gaps().unwrap()["shop"].clone()]);
        assert!(failed.warnings[0].remedy.contains("list /data in"), "{failed:?}");
    }
}
