//! The results of trials, which start the copies of volumes to see whether they work.

use crate::{BackupError, Repository, Result};
use serde::{Deserialize, Serialize};

/// The key that holds the cluster's [`Trials`]. The target has a copy, which outlives the cluster.
pub const TRIALS_KEY: &str = "synod/backup/trials";
/// Bound to the session of the command that runs trials. Without it, the leader removes them.
pub const TRIAL_LOCK_KEY: &str = "synod/backup/trial-lock";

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
    /// `files` or `dump`.
    pub kind: String,
    pub application: String,
    /// Empty if no service uses the volume.
    pub service: String,
    pub last: Trial,
    /// The last trial that [has worked](Outcome::has_worked).
    pub last_worked: Option<Trial>,
    /// Hashes of the specs that have been healthy in isolation, and so must be again.
    pub healthy_specs: Vec<u32>,
}

/// The trials of a cluster's volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Trials {
    /// When all copies of a backup were last tried, in Unix ms.
    pub finished_ms: u64,
    pub volumes: Vec<VolumeTrials>,
}

impl Trials {
    pub fn find(&self, volume: &str, kind: &str) -> Option<&VolumeTrials> {
        self.volumes.iter().find(|one| one.volume == volume && one.kind == kind)
    }

    /// Replaces a volume's last trial, and keeps the last one that has worked. A blocked trial ends no failure.
    pub fn record(&mut self, mut new: VolumeTrials) {
        if let Some(old) = self.find(&new.volume, &new.kind)
            && (old.last.outcome, new.last.outcome) == (Outcome::Failed, Outcome::Blocked)
        {
            let blocked =
                new.last.notes.first().map(|why| format!("its repetition was blocked: {why}"));
            new.last.notes = old.last.notes.first().cloned().into_iter().chain(blocked).collect();
            new.last.outcome = Outcome::Failed;
        }
        new.last_worked = match new.last.outcome.has_worked() {
            true => Some(Trial { notes: Vec::new(), ..new.last.clone() }),
            false => self.find(&new.volume, &new.kind).and_then(|old| old.last_worked.clone()),
        };
        self.volumes.retain(|old| (&old.volume, &old.kind) != (&new.volume, &new.kind));
        self.volumes.push(new);
        self.volumes.sort_by(|a, b| (&a.volume, &a.kind).cmp(&(&b.volume, &b.kind)));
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
        let Some(json) = self.read_sealed(&name)? else { return Ok(Trials::default()) };
        serde_json::from_slice(&json).map_err(|e| BackupError::damaged(&name, e))
    }

    pub fn store_trials(&self, cluster: &str, trials: &Trials) -> Result<()> {
        self.write_sealed(
            &file_name(cluster),
            &serde_json::to_vec(trials).map_err(BackupError::local)?,
        )
    }
}
