//! What is written in the keys, as JSON.

use crate::drain::DRAINED;
use crate::job::is_zero;
use crate::rollout::VERSION;
use crate::{Again, Job, Rollout};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use synod_schedule::{Amounts, Gpu, GpuPart, Holds};

/// What a node offers, for as long as its session lives.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Offer {
    /// Where its pages are.
    pub address: String,
    /// The machine, which other nodes may share.
    pub machine: String,
    /// What that has, thousandths of a core.
    pub cores_milli: u64,
    /// What that has, bytes.
    pub memory: u64,
    /// What it is like.
    pub attributes: BTreeMap<String, String>,
    /// The disk space that it has for tasks, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: u64,
    /// Its bandwidth, bits a second.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bandwidth: u64,
    /// Its GPUs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<Gpu>,
    /// The first and the last port for tasks that take any; 0 and 0: none.
    #[serde(default)]
    pub ports: (u16, u16),
    /// When the node's process began; 0: not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub begun_ms: u64,
}

/// Licences of one name, which all nodes share.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Licences {
    /// How many tasks may have one at a time.
    pub count: u64,
}

/// A job as it is kept.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct JobRecord {
    /// What was asked for.
    pub job: Job,
    /// When.
    pub submitted_ms: u64,
    /// Somebody has stopped it.
    #[serde(default)]
    pub stopped: bool,
    /// Of a service: what its instances run, and how far an update is.
    #[serde(default, skip_serializing_if = "Rollout::is_none")]
    pub rollout: Rollout,
}

/// What somebody has beside cores and memory.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct MoreHeld {
    /// Disk space, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: u64,
    /// Bandwidth, bits a second.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bandwidth: u64,
    /// GPUs, or shares of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuPart>,
    /// Ports, in the order in which they were asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// Licences of the cluster: by name, how many.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub licences: BTreeMap<String, u64>,
}

impl MoreHeld {
    pub(crate) fn of(holds: &Holds) -> MoreHeld {
        MoreHeld {
            disk: holds.amounts.disk,
            bandwidth: holds.amounts.bandwidth,
            gpus: holds.gpus.clone(),
            ports: holds.ports.clone(),
            licences: holds.licences.clone(),
        }
    }

    /// With cores and memory, as the scheduler knows it.
    pub(crate) fn holds(&self, cores: u64, memory: u64) -> Holds {
        let MoreHeld { disk, bandwidth, gpus, ports, licences } = self;
        let in_all = gpus.iter().map(|part| u64::from(part.milli)).sum();
        Holds {
            amounts: Amounts { cores, memory, disk: *disk, bandwidth: *bandwidth, gpus: in_all },
            gpus: gpus.clone(),
            ports: ports.clone(),
            licences: licences.clone(),
        }
    }
}

/// A task's place at a node. The key's create revision is its fencing token.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// What it has there, thousandths of a core.
    pub cores_milli: u64,
    /// What it has there, bytes.
    pub memory: u64,
    /// The job's.
    pub queue: String,
    /// The job's.
    pub priority: u8,
    /// When it was given.
    pub since_ms: u64,
    /// When its task has ended at the latest, if that is known.
    pub ends_ms: Option<u64>,
    /// Its task is to end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leave: Option<Leave>,
    /// Which version of its service it runs; 0: the one that is kept.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
    /// What else it has there.
    #[serde(flatten)]
    pub more: MoreHeld,
}

/// Why a task is asked to end.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum Leave {
    /// Its job was stopped.
    Stopped,
    /// A more important job needs the room.
    Preempted {
        /// That job.
        by: String,
    },
}

/// How a task's run ended.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum End {
    /// By itself.
    Exited {
        /// Its exit code.
        code: i32,
    },
    /// By a signal that it got.
    Signalled {
        /// The signal's number.
        signal: i32,
    },
    /// It used more memory than it may.
    OutOfMemory {
        /// How much it may use, bytes.
        limit: u64,
    },
    /// It ran for longer than it may.
    TimeOver {
        /// How long it may run, s.
        limit_s: u64,
    },
    /// Its job was stopped.
    Stopped,
    /// A more important job needed the room.
    Preempted {
        /// That job.
        by: String,
    },
    /// Its node was lost, and the work with it.
    NodeLost,
    /// It could not be started.
    NotStarted {
        /// Why.
        error: String,
    },
}

impl End {
    /// Whether the task did what it was there for.
    pub fn is_success(&self) -> bool {
        *self == End::Exited { code: 0 }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Exited { code: 0 } => write!(f, "done"),
            End::Exited { code } => write!(f, "failed with exit code {code}"),
            End::Signalled { signal } => write!(f, "ended by signal {signal}"),
            End::OutOfMemory { limit } => {
                let limit = synod_schedule::bytes_text(*limit);
                write!(f, "out of memory: it may use {limit} (--memory)")
            }
            End::TimeOver { limit_s } => write!(f, "run time over: {limit_s} s (--run-time)"),
            End::Stopped => write!(f, "stopped"),
            End::Preempted { by } if by == DRAINED => write!(f, "its node is to be empty"),
            End::Preempted { by } => match by.split_once(VERSION) {
                Some((_, version)) => write!(f, "version {version} took its place"),
                None => write!(f, "made room for job {by}"),
            },
            End::NodeLost => write!(f, "its node was lost"),
            End::NotStarted { error } => write!(f, "not started: {error}"),
        }
    }
}

/// A run that came to nothing.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// Where.
    pub node: String,
    /// How it ended.
    pub end: End,
    /// When.
    pub at_ms: u64,
    /// The node was not lost: it stood still. That does not count.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The node's pages, its output among them; empty: it has not begun.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The grant's fencing token, by which its output is found.
    #[serde(default)]
    pub token: i64,
    /// The version of a service that it ran; 0: not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
}

impl Attempt {
    /// One of which nothing else is known.
    pub(crate) fn at(node: &str, end: End, at_ms: u64) -> Attempt {
        let (node, address) = (node.to_owned(), String::new());
        Attempt { node, end, at_ms, paused: false, address, token: 0, version: 0 }
    }

    /// Where its output is, if it has begun: the node's address, and the name of the run.
    pub fn output(&self, job: &str, task: u32) -> Option<(String, String)> {
        let begun = !self.address.is_empty() && !matches!(self.end, End::NotStarted { .. });
        begun.then(|| (self.address.clone(), crate::work::run_name(job, task, self.token)))
    }
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.paused {
            true => write!(f, "its node stood still"),
            false => write!(f, "{}", self.end),
        }
    }
}

/// What became of a task. One that never had a place has no record.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct TaskRecord {
    /// How it is.
    pub state: TaskState,
    /// Runs before this one that came to nothing, the latest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<Attempt>,
    /// How often its node was lost.
    #[serde(default)]
    pub lost: u32,
    /// Of a program that stays up: its last run, if one has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub again: Option<Again>,
    /// Of one that runs: since when it is well by its checks, Unix time, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_ms: Option<u64>,
    /// Of one that runs: why its checks fail, if they do.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub unwell: String,
}

/// How a task is.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum TaskState {
    /// It waits for a place again.
    Waiting,
    /// It has a place and is about to begin.
    Granted {
        /// Where.
        node: String,
    },
    /// It runs.
    Running {
        /// Where.
        node: String,
        /// The node's pages, its output among them.
        address: String,
        /// The grant's fencing token.
        token: i64,
        /// Since when.
        since_ms: u64,
    },
    /// It has ended and does not run again.
    Ended {
        /// Where it ran.
        node: String,
        /// The node's pages, its output among them.
        address: String,
        /// The grant's fencing token.
        token: i64,
        /// When.
        at_ms: u64,
        /// How.
        end: End,
        /// The last of what it wrote to its standard error.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        stderr: String,
        /// How long it had its place, ms; 0: not known.
        #[serde(default, skip_serializing_if = "is_zero")]
        ran_ms: u64,
    },
}

/// Earlier runs that a task's record tells of.
const BEFORE_MAX: usize = 8;

impl TaskRecord {
    /// A task in this state that has a past, or none.
    pub(crate) fn after(before: Option<&TaskRecord>, state: TaskState) -> TaskRecord {
        let (lost, again) = before.map_or((0, None), |b| (b.lost, b.again.clone()));
        let before = before.map_or_else(Vec::new, |b| b.before.clone());
        TaskRecord { state, before, lost, again, healthy_ms: None, unwell: String::new() }
    }

    /// One more run came to nothing.
    pub(crate) fn and(mut self, attempt: Attempt) -> TaskRecord {
        self.lost += u32::from(attempt.end == End::NodeLost && !attempt.paused);
        self.before.push(attempt);
        let old = self.before.len().saturating_sub(BEFORE_MAX);
        self.before.drain(..old);
        self
    }

    /// The same, if some of what counts as a lost node was none.
    pub(crate) fn without_pauses(&self, paused: impl Fn(&Attempt) -> bool) -> Option<TaskRecord> {
        let mut record = self.clone();
        let wrong = |a: &&mut Attempt| a.end == End::NodeLost && !a.paused && paused(a);
        for attempt in record.before.iter_mut().filter(wrong) {
            attempt.paused = true;
            record.lost = record.lost.saturating_sub(1);
        }
        (record != *self).then_some(record)
    }
}

pub(crate) fn encode<T: Serialize>(record: &T) -> bytes::Bytes {
    // Its maps have names as keys, and nothing else in a record can fail.
    serde_json::to_vec(record).unwrap_or_default().into()
}

pub(crate) fn decode<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    serde_json::from_slice(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_older_releases_are_read() {
        let offer = r#"{"address":"http://a","machine":"m","cores_milli":2000,"memory":5,"attributes":{"os":"linux"}}"#;
        let offer: Offer = decode(offer.as_bytes()).expect("an offer");
        assert_eq!((offer.cores_milli, offer.gpus.len(), offer.ports), (2_000, 0, (0, 0)));
        let grant = r#"{"cores_milli":1000,"memory":5,"queue":"default","priority":50,"since_ms":7,"ends_ms":null}"#;
        let grant: Grant = decode(grant.as_bytes()).expect("a grant");
        assert_eq!((grant.cores_milli, grant.more), (1_000, MoreHeld::default()));
        let job = r#"{"job":{"name":"a","command":["true"],"count":1,"together":false,"cores_milli":1000,
            "memory":5,"priority":50,"queue":"default","reruns":10},"submitted_ms":1,"stopped":false}"#;
        let job: JobRecord = decode(job.as_bytes()).expect("a job");
        assert_eq!(job.job.more, crate::More::default());
    }

    #[test]
    fn what_is_held_is_read_as_it_was_written() {
        let gpus = vec![GpuPart { id: "GPU-7f".into(), milli: 500 }];
        let licences = [("x".to_owned(), 2)].into();
        let more =
            MoreHeld { disk: 1 << 40, bandwidth: 7, gpus, ports: vec![80, 20_000], licences };
        let grant = Grant {
            cores_milli: 500,
            memory: u64::MAX,
            queue: "q".into(),
            priority: 1,
            since_ms: 2,
            ends_ms: Some(3),
            leave: Some(Leave::Stopped),
            version: 2,
            more,
        };
        assert_eq!(decode::<Grant>(&encode(&grant)), Some(grant.clone()));
        let holds = grant.more.holds(grant.cores_milli, grant.memory);
        assert_eq!((holds.amounts.gpus, MoreHeld::of(&holds)), (500, grant.more));
    }
}
