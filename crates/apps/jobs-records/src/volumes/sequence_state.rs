//! The stored state of the sequence that gives volumes other data. `synod-operations` has its steps.

use crate::{Job, VolumeId, VolumeKey};
use serde::{Deserialize, Serialize};

/// Where the new data comes from.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The volumes' own directories, whose last changes are copied after the stop.
    Move { deletes_old: bool },
    /// The standby of volumes that are out of reach.
    Standby,
    /// Files from a backup or an import, or an orphan.
    Files,
    /// A base backup and its WAL. If the replay fails, the database returns to its former primary's data.
    Moment,
    /// A dump in this backup.
    Dump { backup: String },
}

/// What shows that the new data works.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// The services may need further volumes, so the caller awaits them after its last sequence.
    Deferred,
    /// Each instance that mounts one of the volumes is healthy. After a move, it must stay so for as long
    /// as a new version must.
    Services { timeout_ms: u64 },
    /// The replica that got the data is the primary, and the others have copied it.
    Database { job: String, timeout_ms: u64 },
    /// A service that is created for the data becomes healthy in its first run.
    NewService { job: String, timeout_ms: u64 },
}

impl Health {
    pub fn of_database(job: &Job) -> Health {
        Health::Database { job: job.name.clone(), timeout_ms: job.catch_up_millis() }
    }

    pub fn timeout_ms(&self) -> u64 {
        match self {
            Health::Deferred => 0,
            Health::Services { timeout_ms }
            | Health::Database { timeout_ms, .. }
            | Health::NewService { timeout_ms, .. } => *timeout_ms,
        }
    }
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Stage,
    Verify,
    Stop,
    Switch,
    Start,
    AwaitHealth,
    /// Looks for the former primary's directory. The phases from `Stop` on then repeat with that.
    GoBack,
    Finish,
    Done,
}

/// A directory on a node.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Directory {
    pub node: String,
    pub id: VolumeId,
}

/// What outlives an attempt. It has no spec and no application's keys, because those may hold secrets.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct SequenceState {
    /// A random number other than 0.
    pub id: u64,
    pub source: Source,
    pub health: Health,
    pub phase: Phase,
    pub volumes: Vec<VolumeKey>,
    /// The directories that the volumes had at the start.
    pub old: Vec<Directory>,
    /// The directories with the new data. Those of a dump are the scheduler's choice, and not listed.
    pub new: Vec<Directory>,
    /// Once the sequence goes back: the directories to which it returns, as soon as they are found.
    pub back: Option<Vec<Directory>>,
    /// Whether a database was seen to have a primary with the new data.
    pub has_served: bool,
}
