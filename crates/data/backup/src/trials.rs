//! The results of trials, which start the copies of volumes to see whether they work.

use crate::manifest::{ChunkId, Dump};
use crate::{BackupError, Repository, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key that holds the cluster's [`Trials`]. The target has a copy, which outlives the cluster.
pub const TRIALS_KEY: &str = "synod/backup/trials";
/// Bound to the session of the command that runs trials. Without it, the leader removes them.
pub const TRIAL_LOCK_KEY: &str = "synod/backup/trial-lock";
/// The kind of the trials that replay a database's WAL archive.
pub const WAL_KIND: &str = "wal";
/// The size from which a copy may [rest](Trials::may_rest), and for how long: every fourth weekly
/// trial takes it.
const RESTING_BYTES_MIN: u64 = 4 << 30;
const REST_MS: u64 = 27 * synod_formats::DAY_MS;
const SAMPLED_CHUNKS: usize = 16;

/// The result of a trial. The worse ones sort last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The copy was restored, and has passed all checks.
    Passed,
    /// The copy was restored, and no check has failed, but some could not be made.
    Partial,
    /// The copy cannot be restored in isolation.
    #[default]
    Untested,
    /// The trial lacked something, such as room, and says nothing about the copy.
    Blocked,
    Failed,
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Passed => "passed",
            Outcome::Partial => "partial",
            Outcome::Untested => "untested",
            Outcome::Blocked => "blocked",
            Outcome::Failed => "failed",
        }
    }

    pub fn has_worked(self) -> bool {
        self <= Outcome::Partial
    }

    /// Returns whether somebody has to act.
    pub fn is_problem(self) -> bool {
        self >= Outcome::Blocked
    }
}

/// One trial of one copy.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Trial {
    /// The ID of the copy's backup.
    pub backup: String,
    /// When it began, in Unix ms.
    pub began_ms: u64,
    pub took_ms: u64,
    pub outcome: Outcome,
    /// What has failed, or was not tested. These may quote the application's programs.
    pub notes: Vec<String>,
}

/// The trials of one kind of copy of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeTrials {
    /// `NAME/NUMBER`, or only `NAME` for all replicas of a database.
    pub volume: String,
    /// `files`, `dump` or [`WAL_KIND`].
    pub kind: String,
    pub application: String,
    /// Empty if no service uses the volume.
    pub service: String,
    pub last: Trial,
    /// The last trial that [has worked](Outcome::has_worked).
    pub last_worked: Option<Trial>,
    /// Hashes of the specs that have been healthy in isolation, and so must be again.
    pub healthy_specs: Vec<u32>,
    /// The checks that have failed since a trial last worked.
    pub failed_checks: BTreeSet<String>,
    /// The paths at which each service has had SQLite databases.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sqlite_files: BTreeMap<String, Vec<String>>,
    /// Describes the copy of the last trial, if that was large.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sample: Option<Sample>,
}

/// Enough of a copy to estimate how much of a later one is new.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sample {
    /// A hash of the services that try it.
    specs: u32,
    /// The beginnings of the lowest IDs, which are random.
    chunks: BTreeSet<u32>,
}

impl Sample {
    /// Returns `None` for a copy that is cheap to download.
    pub fn of(copy: &Dump, specs: u32) -> Option<Sample> {
        let prefix = |ChunkId([a, b, c, d, ..]): ChunkId| u32::from_be_bytes([a, b, c, d]);
        let all = BTreeSet::from_iter(copy.chunks.iter().copied().map(prefix));
        let chunks = all.into_iter().take(SAMPLED_CHUNKS).collect();

        (copy.bytes >= RESTING_BYTES_MIN).then_some(Sample { specs, chunks })
    }
}

/// The trials of a cluster's volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Trials {
    /// When the trials of all copies, or of all with a problem, last ended, in Unix ms.
    pub finished_ms: u64,
    pub volumes: Vec<VolumeTrials>,
}

impl Trials {
    pub fn find(&self, volume: &str, kind: &str) -> Option<&VolumeTrials> {
        self.volumes.iter().find(|one| one.volume == volume && one.kind == kind)
    }

    /// Replaces a volume's last trial, and keeps the last one that has worked.
    ///
    /// Only a pass ends a failure. Some services never get more than a partial result, which is enough
    /// if all checks that had failed are among those that have now `passed`.
    pub fn record(&mut self, mut new: VolumeTrials, passed: &BTreeSet<String>) {
        if let Some(old) = self.find(&new.volume, &new.kind)
            && old.last.outcome == Outcome::Failed
        {
            let is_refuted = !old.failed_checks.is_empty() && old.failed_checks.is_subset(passed);
            match new.last.outcome {
                Outcome::Passed => {}
                Outcome::Partial if is_refuted => {}
                Outcome::Failed => new.failed_checks.extend(old.failed_checks.iter().cloned()),
                outcome => {
                    let later =
                        |why: &String| format!("its repetition was {}: {why}", outcome.name());
                    let reason = old.last.notes.iter().take(1).cloned();
                    new.last.notes = reason.chain(new.last.notes.iter().map(later)).collect();
                    new.last.outcome = Outcome::Failed;
                    new.failed_checks.clone_from(&old.failed_checks);
                }
            }
        }
        new.last_worked = match new.last.outcome.has_worked() {
            true => Some(Trial { notes: Vec::new(), ..new.last.clone() }),
            false => self.find(&new.volume, &new.kind).and_then(|old| old.last_worked.clone()),
        };
        self.volumes.retain(|old| (&old.volume, &old.kind) != (&new.volume, &new.kind));
        self.volumes.push(new);
        self.volumes.sort_by(|a, b| (&a.volume, &a.kind).cmp(&(&b.volume, &b.kind)));
    }

    /// Returns whether the schedule may skip a large copy that has worked with the same services: because
    /// little has changed in a short time, or because the replays of an archive try the same data.
    pub fn may_rest(&self, volume: &str, kind: &str, copy: &Sample, now_ms: u64) -> bool {
        let working =
            |kind: &str| self.find(volume, kind).filter(|it| it.last.outcome.has_worked());
        let Some(VolumeTrials { last, sample: Some(tried), .. }) = working(kind) else {
            return false;
        };

        let is_recent = now_ms.checked_sub(last.began_ms).is_some_and(|age| age < REST_MS);
        let is_similar = tried.chunks.intersection(&copy.chunks).count() > SAMPLED_CHUNKS / 2;
        let is_replayed = kind == "files" && working(WAL_KIND).is_some();
        tried.specs == copy.specs && (is_replayed || is_recent && is_similar)
    }

    pub fn problems(&self) -> impl Iterator<Item = &VolumeTrials> {
        self.volumes.iter().filter(|one| one.last.outcome.is_problem())
    }
}

fn file_name(cluster: &str) -> String {
    format!("trials/{}", cluster.replace(|c: char| !c.is_ascii_alphanumeric(), "_"))
}

impl Repository {
    /// Reads the trials of a cluster's backups.
    pub fn trials(&self, cluster: &str) -> Result<Trials> {
        let name = file_name(cluster);
        let Some(json) = self.read_mutable(&name)? else { return Ok(Trials::default()) };
        serde_json::from_slice(&json).map_err(|e| BackupError::damaged(&name, e))
    }

    pub fn store_trials(&self, cluster: &str, trials: &Trials) -> Result<()> {
        self.append_mutable(
            &file_name(cluster),
            &serde_json::to_vec(trials).map_err(BackupError::local)?,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_copy_rests_until_it_has_changed_or_four_weeks_have_passed() {
        let sample = |first: u8, bytes, specs| {
            let chunks = (first..100).map(|byte| ChunkId([byte; 32])).collect();
            Sample::of(&Dump { bytes, chunks, packed: None }, specs)
        };
        assert_eq!(sample(0, RESTING_BYTES_MIN - 1, 1), None);

        for (case, outcome, first, specs, now_ms, rests) in [
            ("little has changed", Outcome::Partial, 2, 1, 1, true),
            ("much has changed", Outcome::Passed, 9, 1, 1, false),
            ("another release", Outcome::Passed, 0, 2, 1, false),
            ("the fourth week", Outcome::Passed, 0, 1, REST_MS, false),
            ("it has not worked", Outcome::Blocked, 0, 1, 1, false),
        ] {
            let earlier = VolumeTrials {
                last: Trial { outcome, ..Trial::default() },
                sample: sample(0, RESTING_BYTES_MIN, 1),
                ..VolumeTrials::default()
            };
            let copy = sample(first, RESTING_BYTES_MIN, specs).unwrap();
            let trials = Trials { volumes: vec![earlier], ..Trials::default() };
            assert_eq!(trials.may_rest("", "", &copy, now_ms), rests, "{case}");
        }
    }

    #[test]
    fn files_rest_while_their_archive_replays() {
        let copy = Sample { specs: 1, chunks: BTreeSet::new() };
        let tried = |kind: &str, outcome| VolumeTrials {
            kind: kind.into(),
            last: Trial { outcome, ..Trial::default() },
            sample: Some(copy.clone()),
            ..VolumeTrials::default()
        };

        for (replay, rests) in [(Outcome::Passed, true), (Outcome::Failed, false)] {
            let volumes = vec![tried("files", Outcome::Partial), tried(WAL_KIND, replay)];
            let trials = Trials { volumes, ..Trials::default() };
            assert_eq!(trials.may_rest("", "files", &copy, REST_MS), rests);
            assert!(!trials.may_rest("", WAL_KIND, &copy, REST_MS));
        }
    }

    #[test]
    fn failure_lasts_until_its_check_passes() {
        let mut trials = Trials::default();
        let mut has_problem_after = |outcome: Outcome, passed: &str| {
            let failed_checks =
                BTreeSet::from_iter((outcome == Outcome::Failed).then(|| "own".to_owned()));
            let last = Trial { outcome, ..Trial::default() };
            let new = VolumeTrials { last, failed_checks, ..VolumeTrials::default() };
            trials.record(new, &BTreeSet::from([passed.to_owned()]));
            trials.problems().count() == 1
        };
        for outcome in [Outcome::Failed, Outcome::Blocked, Outcome::Untested, Outcome::Partial] {
            assert!(has_problem_after(outcome, "start"));
        }
        assert!(has_problem_after(Outcome::Untested, "own"));
        assert!(!has_problem_after(Outcome::Partial, "own"));
        assert!(has_problem_after(Outcome::Failed, "start"));
        assert!(!has_problem_after(Outcome::Passed, "start"));
    }
}
