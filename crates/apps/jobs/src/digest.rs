//! What a node tells the diagnosis about the inside of its tasks. These names are users' text, so they
//! travel as comments of a report, and never enter a series.

use serde::{Deserialize, Serialize};

/// One comment of a report.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeDigest {
    Task(TaskDigest),
    Command(CommandRun),
    Conditions(ConditionDigest),
}

/// The notable processes of a running task.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskDigest {
    pub job: String,
    pub instance: String,
    pub programs: Vec<ProgramUsage>,
    /// The connections that wait to be accepted: the lower of the last two counts.
    pub backlog: u32,
}

/// The processes of a task that have the same name.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgramUsage {
    pub name: String,
    pub processes: u32,
    pub cores: f64,
    /// The sum of their resident memory, in which shared pages count for each process.
    pub resident_bytes: u64,
    /// The most file descriptors that one of them has.
    pub open_files: u64,
    /// The longest time for which a signal has kept one of them stopped.
    pub stopped_ms: u64,
}

/// A command that was run inside a task. Its arguments may hold secrets, and are left out.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CommandRun {
    pub job: String,
    pub program: String,
    pub user: Option<String>,
    /// Whether it is a part of a backup, a restore or a trial.
    #[serde(default)]
    pub is_own: bool,
    pub began_ms: u64,
    pub ended_ms: Option<u64>,
}

/// The conditions under which a service runs, in one of its tasks or volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConditionDigest {
    pub job: String,
    pub changes: Vec<FileChange>,
    pub limits: Vec<ReachedLimit>,
    /// The locks of processes that are not the service's.
    pub locks: Vec<FileLock>,
    /// What the node cannot observe, each as a noun phrase with its reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blind_spots: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileEvent {
    Created,
    Written,
    Emptied,
    Deleted,
    Permissions { mode: u32, owner: u32 },
}

/// An unusual change to a file or a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileChange {
    pub path: String,
    pub event: FileEvent,
    pub at_ms: u64,
    /// The number of unnamed files that were seen to change with it, in the same way.
    pub others: u32,
}

/// Why the file system of a volume takes no more writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReachedLimit {
    Space { volume: String, limit: u64 },
    Inodes { volume: String, limit: u64 },
    ReadOnly { volume: String },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileLock {
    pub path: String,
    pub program: String,
    pub pid: i32,
    pub is_exclusive: bool,
    pub since_ms: u64,
}
