//! What a sequence asks of its caller, and what the caller answers.

use std::fmt;
use synod_jobs_records::state::keys;
use synod_jobs_records::{JobWrite, VolumeKey, VolumeSwitch};

#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    Run(Effect),
    /// Answer [`Outcome::Committed`] if the write is known to be committed, and otherwise nothing.
    Commit(Box<JobWrite>),
    /// Ask again soon. The sequence fails once its phase has waited for `limit_ms`.
    Wait {
        wait: Wait,
        limit_ms: Option<u64>,
    },
    /// The end of a resumed sequence that had not switched. Plan again, and begin one with a new ID.
    Replan,
    /// The end of a load whose volumes have data, which it was not asked to replace.
    Kept,
    Done,
    Failed(Failure),
}

/// Work outside the keyspace. Each is answered with [`Outcome::Succeeded`] or [`Outcome::Failed`], unless
/// it says otherwise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Fill the new directories, or run a dump's restore command. A move that had to fill other
    /// directories answers [`Outcome::Planned`].
    Stage,
    /// Make the last checks before services stop.
    Verify,
    /// Open the session for the holds, and answer [`Outcome::Session`].
    OpenSession,
    /// Complete the directories while no task runs: copy a move's last changes, or promote the standby.
    Seal,
    /// Deploy the service that [`super::Health`] names.
    Start,
    /// Plan the reseed from this orphan, and answer [`Outcome::Planned`].
    PlanReturn(super::Directory),
    /// Delete [`super::SequenceState::old`], provided that the volumes have the directories of this time.
    DeleteOld { by_ms: u64 },
}

#[derive(Clone, PartialEq, Debug)]
pub enum Outcome {
    Succeeded,
    Failed(String),
    Committed,
    Session(i64),
    Planned(Box<VolumeSwitch>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wait {
    OtherCommand {
        volume: VolumeKey,
    },
    Stopping {
        job: String,
    },
    /// The leases of the instances on a lost node may not have ended.
    Fence {
        node: String,
    },
    /// The instance cannot take its dump yet.
    NotReady {
        job: String,
        instance: u32,
    },
    Unhealthy {
        job: String,
    },
    /// The services are healthy, but not for long enough.
    Settling,
    /// The node of a move's copies is down, or lacks them.
    OutOfReach {
        node: String,
    },
    Electing {
        job: String,
        seed: u32,
    },
    CatchingUp {
        job: String,
        replicas: Vec<u32>,
    },
    /// No node has reported the directory to go back to.
    Orphan,
}

impl Wait {
    /// Says what a person can do about it.
    pub fn way_out(&self) -> String {
        match self {
            Wait::OtherCommand { .. } => "see `synod backup operations`".into(),
            Wait::Stopping { job } => format!("see {}", synod_advice::job_status(job)),
            Wait::NotReady { job, .. }
            | Wait::Unhealthy { job }
            | Wait::Electing { job, .. }
            | Wait::CatchingUp { job, .. } => {
                format!("{} may say why", synod_advice::job_logs(job))
            }
            Wait::Fence { .. } => "that takes a few seconds".into(),
            Wait::Settling => "see `synod ps`".into(),
            Wait::OutOfReach { .. } | Wait::Orphan => "see `synod explain`".into(),
        }
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Wait::OtherCommand { volume } => {
                write!(f, "another command is moving or restoring volume {}", keys::label(volume))
            }
            Wait::Stopping { job } => write!(f, "{job} has not stopped yet"),
            Wait::NotReady { job, instance } => {
                write!(f, "{job}/{instance} is not ready: see {}", synod_advice::job_status(job))
            }
            Wait::Unhealthy { job } => write!(f, "{job} is not healthy"),
            Wait::Fence { node } => write!(f, "the fence on {node} may not have closed yet"),
            Wait::Settling => f.write_str("the services have not stayed healthy"),
            Wait::OutOfReach { node } => write!(f, "the data on {node} is out of reach"),
            Wait::Electing { job, seed } => write!(f, "{job}/{seed} is not the primary yet"),
            Wait::CatchingUp { job, replicas } => {
                let names = Vec::from_iter(replicas.iter().map(|number| format!("{job}/{number}")));
                write!(f, "these replicas have not caught up yet: {}", names.join(", "))
            }
            Wait::Orphan => f.write_str("no node that is up has the former primary's directory"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub aftermath: Aftermath,
    pub reason: String,
}

/// The state in which a failure leaves the volumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Aftermath {
    /// They have their old directories.
    Unchanged,
    /// The switch may or may not have been committed.
    Unknown,
    /// They get no clients until another load succeeds.
    Unloaded,
    /// Something else has given them other directories.
    Superseded,
    /// Something else has switched them to a move's directories, which may lack the last writes.
    Overtaken,
    /// They were switched, and the old directories are orphans.
    Switched,
    /// A move has succeeded, except for the deletion of the old directories.
    OldDataRemains,
    /// The database runs with its earlier data again.
    Returned,
    /// Going back has failed too, for this reason.
    NotReturned(String),
}
