//! `synod init --from-backup`: founds a cluster with the keys and objects of a backup, and loads its volumes.
//!
//! **Invariants**
//! - It begins only on empty machines, and all of its runs use the backup that the first has chosen.
//! - The new cluster makes no backup before it has all volumes, because the next restore would take that.
//! - A rehearsal is marked before its node first starts, and never becomes a real cluster.
//! - It does not succeed while an application runs on data of another release or of a superseded archive,
//!   unless the user accepts that.
//! - The data goes from the bucket to the first machine, and never through the user's computer.

mod bucket;
mod file;
pub mod founder;
mod mismatch;
mod plan;
mod survey;

use crate::error::{Error, Result};
use crate::layout::BINARY;
use crate::plan::Step;
use crate::report::Plan;
use crate::ssh::Host;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;
use synod_jobs_records::releases::ReleaseStandings;
use synod_kv_coordination::JOINS;

pub use file::{RecoveryFile, write_recovery_file};
pub use mismatch::StaleVolume;

#[derive(Args)]
pub struct RestoreArgs {
    /// Bring back a lost cluster, with the recovery file from `synod init` or `synod backup recovery-file`
    #[arg(long, value_name = "FILE", requires = "hosts", conflicts_with = "backup_to")]
    from_backup: Option<PathBuf>,
    /// Backup to restore [default: the newest]
    #[arg(long, value_name = "ID", requires = "from_backup")]
    backup: Option<String>,
    #[command(flatten)]
    bucket: bucket::BucketArgs,
    /// Restore a copy that can run beside the original: it sends no alerts, runs no schedules, makes no
    /// backups and calls nothing outside
    #[arg(long, requires = "from_backup", conflicts_with_all = ["notify", "context"])]
    rehearse: bool,
    /// Restore although a machine of the original still answers
    #[arg(long, requires = "from_backup", conflicts_with = "rehearse")]
    despite_original: bool,
    /// Succeed although an application's data is from another release than its code, or from a superseded
    /// WAL archive
    #[arg(long, requires = "from_backup")]
    accept_mismatch: bool,
    /// Only do the part of a restore that standard input describes
    #[arg(long, hide = true)]
    pub restore_part: bool,
    /// Found the cluster of the restore that this machine has begun
    #[arg(long, hide = true)]
    pub restoring: bool,
}

/// How far a restore has come.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Planned,
    Begun,
    /// The node has the backup's keys, and has forgotten the old machines.
    Founded,
    /// All volumes have their data.
    Loaded,
    Finished,
}

/// What the first machine is asked to do.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    Plan,
    Begin,
    Load,
    /// Waits for the services.
    Check,
    Finish,
}

/// What the user has asked for.
#[derive(Serialize, Deserialize)]
pub struct Restore {
    pub file: RecoveryFile,
    backup: Option<String>,
    #[serde(default)]
    pub is_rehearsal: bool,
    #[serde(default)]
    as_of_ms: Option<u64>,
    #[serde(default)]
    accepts_mismatch: bool,
    #[serde(skip)]
    despite_original: bool,
}

#[derive(Serialize, Deserialize, Clone)]
pub struct Progress {
    backup: plan::Backup,
    pub stage: Stage,
    /// The time up to which the bucket's earlier versions are read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    as_of_ms: Option<u64>,
    #[serde(default, rename = "rehearsal")]
    is_rehearsal: bool,
    /// What does not return as it was at the time of the backup.
    #[serde(default)]
    gaps: Vec<String>,
    /// The backup's releases that the original has replaced since.
    #[serde(default)]
    outdated: ReleaseStandings,
    #[serde(default)]
    stale: Vec<StaleVolume>,
    /// The volumes whose database has gone on beyond the end of its WAL archive.
    #[serde(default)]
    superseded: Vec<String>,
    /// The addresses at which the original answered when the restore was planned.
    #[serde(default)]
    original_machines: Vec<String>,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plan::Backup { id, created, .. } = &self.backup;
        match self.stage {
            Stage::Planned if self.is_rehearsal => write!(
                f,
                "The cluster gets the data of backup {id}, of {created}.\n\
                 It is a rehearsal: it sends no alerts, runs no schedules, makes no backups, and calls nothing outside."
            ),
            Stage::Planned => write!(
                f,
                "The cluster gets the data of backup {id}, and loses what was written after {created},\n\
                 except that a PostgreSQL with a WAL archive rolls forward from the newest backup.\n\
                 It takes the original's place: it runs the same services and schedules, sends alerts, backs up to the same bucket,\n\
                 and gets your login. Do not go on while the original runs."
            ),
            Stage::Finished => {
                let extent = if self.gaps.is_empty() { "" } else { " with gaps" };
                write!(f, "The cluster was restored{extent} from backup {id}, of {created}.")
            }
            _ => write!(f, "The restore of backup {id}, of {created}, continues."),
        }?;
        if let Some(time_ms) = self.as_of_ms.filter(|_| self.stage == Stage::Planned) {
            write!(
                f,
                "\nIt reads the authentic versions that the bucket had up to {}, even if they were deleted or overwritten.",
                synod_s3_client::time::iso(time_ms)
            )?;
        }
        self.gaps.iter().try_for_each(|gap| write!(f, "\n  gap: {gap}"))
    }
}

impl RestoreArgs {
    pub fn check(self) -> Result<Option<Restore>> {
        let mut file = self.from_backup.as_deref().map(RecoveryFile::read).transpose()?;
        if let Some(file) = &mut file {
            self.bucket.apply(&mut file.backups)?;
        }

        Ok(file.map(|file| Restore {
            file,
            backup: self.backup,
            as_of_ms: self.bucket.as_of,
            accepts_mismatch: self.accept_mismatch,
            is_rehearsal: self.rehearse,
            despite_original: self.despite_original,
        }))
    }
}

impl Restore {
    pub fn run(&self, part: Part, first: &Host) -> Result<Progress> {
        first.synod("init --restore-part", &format!("{}\n", serde_json::json!((part, self))))
    }

    /// Chooses the backup. Fails unless the machines are empty, or have begun this restore.
    pub fn plan(&mut self, first: &Host, plans: &[Plan]) -> Result<Progress> {
        let progress = self.run(Part::Plan, first)?;
        // A machine of the original has the same CA, and would pass for one that has joined.
        for Plan { name, address, .. } in
            plans.iter().skip(1).filter(|plan| !plan.has(&Step::Enroll))
        {
            let key = synod_advice::quote(&format!("{JOINS}worker/{name}"), "NAME");
            let get = format!("env SYNOD_CONTEXT=local {BINARY} get --print-value-only {key}");
            if progress.stage < Stage::Founded
                || !first
                    .as_root(&get, "look up a machine", "")?
                    .contains(&format!("\"{address}\""))
            {
                return Err(Error::BadArgument(format!(
                    "a restore needs empty machines, but {name} is part of a cluster"
                )));
            }
        }
        let running = progress.original_machines.join(", ");
        if progress.stage == Stage::Planned && !running.is_empty() && !self.despite_original {
            return Err(Error::BadArgument(format!(
                "the original still runs at {running}, and two clusters would run the same services and schedules. \
                 To test the backup, add --rehearse. If a voter has survived, `synod machine recover` keeps its newer \
                 data. Otherwise turn those machines off, or add --despite-original"
            )));
        }
        self.backup = Some(progress.backup.id.clone());
        self.as_of_ms = progress.as_of_ms;
        Ok(progress)
    }
}
