//! The state of the cluster's backups, from this node's replica: metrics, and signals for the
//! diagnosis.

use super::schedule::{RUNS_KEY, Run, Runs, Step, TRIALS};
use crate::Config;
use crate::upkeep::{Chore, UPKEEP_KEY, Upkeep};
use serde::de::DeserializeOwned;
use std::time::UNIX_EPOCH;
use synod_backup::audit::{AUDIT_KEY, Audit};
use synod_backup::lineage::{SUCCESSORS_KEY, Successors};
use synod_backup::status::{DECLINED_KEY, LAST_BACKUP_KEY, LastBackup, REHEARSAL_KEY};
use synod_backup::trials::{Outcome, TRIALS_KEY, Trials, VolumeTrials};
use synod_diagnose::{BackupProblem, BackupTarget};
use synod_jobs_client::now_ms;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::KeyValue;
use synod_metrics::{Family, MetricsPage, gauge};

/// The metrics of backups.
pub const METRICS: &[Family] = &[
    gauge(
        "synod_backup_last_success_timestamp_seconds",
        "Start of the cluster's last successful backup, as Unix time.",
    ),
    gauge(
        "synod_backup_max_age_seconds",
        "Age of the last successful backup at which an alert fires (backup-max-age-s). Absent if the setting is 0.",
    ),
    gauge("synod_backup_duration_seconds", "Duration of the last successful backup."),
    gauge(
        "synod_backup_added_bytes",
        "Number of bytes that the last successful backup added to its target.",
    ),
    gauge(
        "synod_backup_volumes_left_out",
        "Number of volumes missing from the last successful backup.",
    ),
    gauge(
        "synod_backup_warnings",
        "Number of warnings of the last successful backup, such as data that has shrunk.",
    ),
    gauge(
        "synod_backup_lost",
        "Whether the target has lost files of the last backup or, with the label service, of a WAL archive. Stays 1 for an hour after the replacement.",
    ),
    gauge(
        "synod_backup_target_unreadable",
        "Whether the last audit could not read the backup target.",
    ),
    gauge(
        "synod_backup_superseded",
        "Whether another cluster was rebuilt from the backups, in this cluster's place.",
    ),
    gauge(
        "synod_backup_step_failed",
        "Whether the last scheduled run of each backup step (create, prune, verify, trial, copy or extend-locks) failed.",
    ),
    gauge(
        "synod_backup_step_timestamp_seconds",
        "Start of the last scheduled run of each backup step, as Unix time.",
    ),
    gauge("synod_backup_trial_failed", "Whether the copy of each volume failed its last trial."),
    gauge(
        "synod_backup_trial_blocked",
        "Whether the last trial of each volume's copy could not be made, as for lack of room.",
    ),
    gauge(
        "synod_backup_trial_success_timestamp_seconds",
        "Start of the last trial in which the copy of each volume worked, as Unix time.",
    ),
];

/// Returns whether the cluster was restored as a rehearsal.
pub fn is_rehearsal(handle: &MemberHandle) -> Result<bool, String> {
    Ok(read_key(handle, REHEARSAL_KEY)?.is_some())
}

/// Reads a key from this node's replica.
pub(super) fn read_key(
    handle: &MemberHandle,
    key: &'static str,
) -> Result<Option<KeyValue>, String> {
    let page = handle.published().page(&single_key(key), 1, usize::MAX);
    page.map(|mut pairs| pairs.pop()).map_err(|e| format!("cannot read {key}: {e}"))
}

/// Reads and decodes a key from this node's replica.
pub(super) fn try_read_record<T: DeserializeOwned>(
    handle: &MemberHandle,
    key: &'static str,
) -> Result<Option<T>, String> {
    let record = read_key(handle, key)?.map(|pair| synod_facts::decode(&pair.key, &pair.value));
    record.transpose().map_err(|e| e.to_string())
}

/// [`BackupStatus::warnings`] reports the errors that this hides.
pub(super) fn read_record<T: DeserializeOwned>(
    handle: &MemberHandle,
    key: &'static str,
) -> Option<T> {
    try_read_record(handle, key).ok()?
}

/// This node's view of the backups.
#[derive(Clone)]
pub struct BackupStatus {
    handle: MemberHandle,
    max_age_s: u64,
    /// The steps that this node runs. Records of other steps may be left over from an earlier
    /// schedule.
    steps: Vec<Step>,
    chores: Vec<Chore>,
    /// When this member was created, in Unix ms. A new cluster is not expected to have a backup.
    created_ms: u64,
}

impl BackupStatus {
    pub fn new(config: &Config, handle: &MemberHandle) -> BackupStatus {
        let identity = config.data_dir.join("member.json").metadata();
        let created = identity.and_then(|file| file.modified()).ok();
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        BackupStatus {
            handle: handle.clone(),
            max_age_s: config.max_age_s,
            steps: Step::configured_steps(config),
            chores: Chore::configured(config),
            created_ms: created.map_or_else(now_ms, |since| since.as_millis() as u64),
        }
    }

    /// Returns the last runs of this node's steps.
    fn runs(&self) -> Runs {
        let mut runs: Runs = read_record(&self.handle, RUNS_KEY).unwrap_or_default();
        runs.extend(read_record::<Runs>(&self.handle, TRIALS.runs_key).unwrap_or_default());
        runs.retain(|name, _| self.steps.iter().any(|step| step.name() == name));
        for (name, done) in self.upkeep() {
            let run = Run {
                node: done.node,
                began_ms: done.began_ms,
                failed: done.failed,
                ..Run::default()
            };
            runs.insert(name, run);
        }
        runs
    }

    /// Returns the last runs of this node's chores.
    fn upkeep(&self) -> Upkeep {
        let mut all: Upkeep = read_record(&self.handle, UPKEEP_KEY).unwrap_or_default();
        all.retain(|name, _| self.chores.iter().any(|chore| chore.name() == name));
        all
    }

    /// Returns what the last audit has found in the target.
    pub fn target(&self) -> Option<BackupTarget> {
        let audit = self.audit()?;
        let copied = self.upkeep().remove(Chore::Copy.name()).filter(|done| !done.failed);
        let copied = copied.map(|done| {
            format!(
                "The backups and WAL archives were copied to the second target at {:.16}Z.",
                synod_s3_client::time::iso(done.began_ms)
            )
        });

        let mut without_base = Vec::from_iter(audit.archives.keys().cloned());
        without_base.retain(|service| super::wal_archive::lacks_base(&self.handle, service));

        Some(BackupTarget {
            checked_ms: audit.checked_ms,
            restorable: audit.restorable(&without_base).into_iter().chain(copied).collect(),
            problems: audit.warnings(),
            successor: super::succession::successor(&self.handle),
        })
    }

    /// Returns the results of trials, if this node repeats them. Otherwise a failure would stay for ever.
    fn trials(&self) -> Trials {
        let stored =
            self.steps.contains(&Step::Trial).then(|| read_record(&self.handle, TRIALS_KEY));
        stored.flatten().unwrap_or_default()
    }

    /// Returns the last audit, if this node has a target. Otherwise a loss would stay for ever.
    fn audit(&self) -> Option<Audit> {
        read_record(&self.handle, AUDIT_KEY).filter(|_| !self.steps.is_empty())
    }

    /// Returns the age at which the last backup is too old, unless no backups are expected.
    fn max_age_s(&self) -> Option<u64> {
        let is_declined =
            self.steps.is_empty() && matches!(read_key(&self.handle, DECLINED_KEY), Ok(Some(_)));
        (self.max_age_s > 0 && !is_declined).then_some(self.max_age_s)
    }

    /// Returns what `synod doctor` warns about.
    pub fn problems(&self) -> Vec<BackupProblem> {
        if is_rehearsal(&self.handle) == Ok(true) {
            return vec![BackupProblem::Rehearsal];
        }
        let failed = self.runs().into_iter().filter(|(_, run)| run.failed);
        let mut problems: Vec<BackupProblem> =
            failed.map(|(step, run)| BackupProblem::Failed { step, node: run.node }).collect();
        let last: Option<LastBackup> = read_record(&self.handle, LAST_BACKUP_KEY);
        let since_ms = last.as_ref().map_or(self.created_ms, |last| last.began_ms);
        if self.max_age_s().is_some_and(|max_s| now_ms().abs_diff(since_ms) / 1_000 > max_s) {
            problems
                .push(last.map_or(BackupProblem::Missing, |l| BackupProblem::TooOld { id: l.id }));
        }
        problems
    }

    /// Returns the warnings of the last good backup, and the records that cannot be read.
    pub fn warnings(&self) -> Vec<String> {
        let last = try_read_record::<LastBackup>(&self.handle, LAST_BACKUP_KEY);
        let mut warnings = last.map_or_else(|e| vec![e], |last| last.unwrap_or_default().warnings);
        warnings.extend(try_read_record::<Runs>(&self.handle, RUNS_KEY).err());
        warnings.extend(try_read_record::<Trials>(&self.handle, TRIALS_KEY).err());
        warnings.extend(try_read_record::<Audit>(&self.handle, AUDIT_KEY).err());
        warnings.extend(try_read_record::<Successors>(&self.handle, SUCCESSORS_KEY).err());
        warnings.extend(super::releases::warning(&self.handle));
        warnings.extend(self.trials().problems().map(
            |VolumeTrials { volume, kind, last, .. }| {
                let end = if last.outcome == Outcome::Failed { "failed" } else { "was blocked" };
                format!("the last trial of the {kind} of volume {volume} {end}")
            },
        ));
        warnings
    }

    fn write_audit_metrics(&self, page: &mut MetricsPage) {
        let Some(audit) = self.audit() else { return };

        let archives = audit.archives.iter().map(|(service, holding)| (service.as_str(), holding));
        let losses = archives.chain([("", &audit.backup)]).map(|(service, holding)| {
            (format!("service={service:?}"), u8::from(holding.loss.is_some()))
        });
        page.samples("synod_backup_lost", losses);
        page.scalar("synod_backup_target_unreadable", u8::from(audit.is_unreadable));
    }

    fn write_trial_metrics(&self, page: &mut MetricsPage) {
        let trials = self.trials().volumes;
        if trials.is_empty() {
            return;
        }
        let labels = |VolumeTrials { volume, kind, service, .. }: &VolumeTrials| {
            format!("volume={volume:?},kind={kind:?},service={service:?}")
        };
        for (name, outcome) in [
            ("synod_backup_trial_failed", Outcome::Failed),
            ("synod_backup_trial_blocked", Outcome::Blocked),
        ] {
            let sample = |one: &VolumeTrials| (labels(one), u8::from(one.last.outcome == outcome));
            page.samples(name, trials.iter().map(sample));
        }
        let time =
            |one: &VolumeTrials| Some((labels(one), one.last_worked.as_ref()?.began_ms / 1_000));
        page.samples(
            "synod_backup_trial_success_timestamp_seconds",
            trials.iter().filter_map(time),
        );
    }

    pub fn write_metrics(&self, page: &mut MetricsPage) {
        page.describe(METRICS);
        if let Some(last) = read_record::<LastBackup>(&self.handle, LAST_BACKUP_KEY) {
            page.scalar("synod_backup_last_success_timestamp_seconds", last.began_ms / 1_000);
            if let Some(max_age_s) = self.max_age_s() {
                page.scalar("synod_backup_max_age_seconds", max_age_s);
            }
            page.scalar("synod_backup_duration_seconds", last.took_ms as f64 / 1e3);
            page.scalar("synod_backup_added_bytes", last.added_bytes);
            page.scalar("synod_backup_volumes_left_out", last.volumes_left_out.len());
            let lacks_release = super::releases::warning(&self.handle).is_some();
            page.scalar("synod_backup_warnings", last.warnings.len() + usize::from(lacks_release));
            let is_superseded = super::succession::successor(&self.handle).is_some();
            page.scalar("synod_backup_superseded", u8::from(is_superseded));
        }
        self.write_audit_metrics(page);
        self.write_trial_metrics(page);
        let runs = self.runs();
        if !runs.is_empty() {
            let labelled = || runs.iter().map(|(step, run)| (format!("step=\"{step}\""), run));
            let failed = labelled().map(|(labels, run)| (labels, u8::from(run.failed)));
            page.samples("synod_backup_step_failed", failed);
            let start_times = labelled().map(|(labels, run)| (labels, run.began_ms / 1_000));
            page.samples("synod_backup_step_timestamp_seconds", start_times);
        }
    }
}
