//! The JSON records stored in the keys.

use crate::scheduling::rebalance::Rebalancing;
use crate::scheduling::usage::MemoryPeaks;
use crate::spec::job::is_zero;
use crate::state::runs::run_name;
use crate::{Job, ReplacementDelay, RestartBackoff, Rollout, ScheduleState, Stored};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use synod_jobs_placement::{Allocation, Gpu, GpuAllocation, Resources};

/// The resources a node offers. Expires with the node's session.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeOffer {
    /// The node's HTTP address.
    pub address: String,
    /// The machine, which other nodes may share.
    pub machine: String,
    /// The machine's CPU, millicores.
    pub cores_milli: u64,
    /// The machine's memory, bytes.
    pub memory: u64,
    /// Attributes for constraints.
    #[serde(with = "crate::previous::attributes")]
    pub attributes: BTreeMap<String, String>,
    /// Disk space for tasks, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: u64,
    /// Bandwidth, bits per second.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bandwidth: u64,
    /// The machine's GPUs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<Gpu>,
    /// The dynamic port range, inclusive; `(0, 0)` if there is none.
    #[serde(default)]
    pub ports: (u16, u16),
    /// The node's network namespace, whose ports other nodes and balancers may share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_space: Option<String>,
    /// The ports at which the node itself listens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_ports: Vec<u16>,
    /// The start time of the node's process; 0 if unknown.
    #[serde(rename = "begun_ms", default, skip_serializing_if = "is_zero")]
    pub started_ms: u64,
    /// The volume directories on the node that no record assigns to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub orphaned_volumes: Vec<crate::VolumeId>,
    /// The node's volumes whose directories are gone, or `None` if it has not looked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_volumes: Option<Vec<crate::VolumeId>>,
    /// The approximate bytes of each application's volumes and writable layers on the node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_bytes: BTreeMap<String, u64>,
    /// The approximate sizes of the node's volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_sizes: Vec<crate::VolumeSize>,
    /// The standbys that the node keeps of other nodes' volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<crate::volumes::standby::StandbyReport>,
    /// The node's parts of restore points.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restore_points: Vec<crate::releases::PointReport>,
    /// The free and the total bytes of a separate disk of volumes, while that is nearly full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_disk: Option<(u64, u64)>,
    /// The approximate free bytes, and the total bytes, of the disk on which new volumes are created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_space: Option<(u64, u64)>,
    /// Whether an update of the machine's packages asks for a reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_reboot: bool,
    /// The number of runs that may still write to a volume, with neither a grant nor a fence. It is
    /// `None` if the node has not counted them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfenced_strays: Option<usize>,
}

/// A cluster-wide licence pool.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct LicencePool {
    /// The number of licences.
    pub count: u64,
}

/// A stored job.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(from = "crate::previous::AnyJobRecord")]
pub struct JobRecord {
    /// The job spec.
    pub job: Job,
    /// The submission time.
    pub submitted_ms: u64,
    /// Whether a user stopped the job.
    pub stopped: bool,
    /// A service's versions and rollout progress.
    pub rollout: Rollout,
    /// The progress of a scheduled job.
    pub schedule: ScheduleState,
    /// The revision that the record had when a migration rewrote it. It is never encoded, so it ends
    /// with the next change. See [`Stored::written`].
    pub written: Option<i64>,
}

/// The name under which a migration stores [`JobRecord::written`].
pub const WRITTEN_FIELD: &str = "written";

impl Stored<JobRecord> {
    /// Returns the revision at which the job has last changed. Use it to order jobs, and `modified` for
    /// the conditions of a write.
    pub fn written(&self) -> i64 {
        self.record.written.unwrap_or(self.modified)
    }
}

impl Serialize for JobRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let JobRecord { job, submitted_ms, stopped, rollout, schedule, written: _ } = self;
        let mut record = serializer.serialize_struct("JobRecord", 5)?;
        record.serialize_field("job", job)?;
        record.serialize_field("submitted_ms", submitted_ms)?;
        record.serialize_field("stopped", stopped)?;
        if !rollout.is_none() {
            record.serialize_field("rollout", rollout)?;
        }
        if job.schedule.is_some() {
            record.serialize_field("schedule", schedule)?;
        }
        record.end()
    }
}

/// Allocated resources besides cores and memory.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ExtraAllocation {
    /// Disk space, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: u64,
    /// Bandwidth, bits per second.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bandwidth: u64,
    /// GPUs, or shares of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuAllocation>,
    /// Ports, in request order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// Licence counts by pool name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub licences: BTreeMap<String, u64>,
    /// The names of the volumes that the task owns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The names of the volumes that it shares.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_volumes: Vec<String>,
}

impl ExtraAllocation {
    pub fn has_volumes(&self) -> bool {
        !self.volumes.is_empty() || !self.shared_volumes.is_empty()
    }

    /// Returns whether the task with this number owns or shares a volume.
    pub fn mounts(&self, task: u32, (name, number): &crate::VolumeKey) -> bool {
        *number == task && self.volumes.contains(name)
            || *number == 0 && self.shared_volumes.contains(name)
    }

    pub fn from_allocation(allocation: &Allocation) -> ExtraAllocation {
        ExtraAllocation {
            disk: allocation.amounts.disk,
            bandwidth: allocation.amounts.bandwidth,
            gpus: allocation.gpus.clone(),
            ports: allocation.ports.clone(),
            licences: allocation.licences.clone(),
            volumes: Vec::new(),
            shared_volumes: Vec::new(),
        }
    }

    /// Adds cores and memory, and converts to the scheduler's type.
    pub fn to_allocation(&self, cores: u64, memory: u64) -> Allocation {
        let ExtraAllocation { disk, bandwidth, gpus, ports, licences, .. } = self;
        let total = gpus.iter().map(|part| u64::from(part.milli)).sum();
        Allocation {
            amounts: Resources { cores, memory, disk: *disk, bandwidth: *bandwidth, gpus: total },
            gpus: gpus.clone(),
            ports: ports.clone(),
            licences: licences.clone(),
        }
    }
}

/// A task's allocation on a node. The key's create revision is its fencing token.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// Allocated CPU, millicores.
    pub cores_milli: u64,
    /// Allocated memory, bytes.
    pub memory: u64,
    /// The job's queue.
    pub queue: String,
    /// The job's priority.
    pub priority: u8,
    /// The time of placement.
    pub since_ms: u64,
    /// The latest time the task can end, if known.
    pub ends_ms: Option<u64>,
    /// Set when the task has been asked to stop.
    #[serde(rename = "leave", default, skip_serializing_if = "Option::is_none")]
    pub stop_reason: Option<StopReason>,
    /// Whether the instance is to be replaced as in a drain, because another node suits it better.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub should_move: bool,
    /// Whether the instance is to be replaced in the same way, because it is running out of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub should_restart: bool,
    /// Set if the instance is leaving because another node suits it better.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalancing: Option<Rebalancing>,
    /// The service version to run; 0 means the stored spec.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
    /// Whether the task may run only behind a fence. It is `None` if the task has no volumes, or if the
    /// grant does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_fenced: Option<bool>,
    /// Other allocated resources.
    #[serde(flatten)]
    pub extras: ExtraAllocation,
}

/// The reason a task is asked to stop.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum StopReason {
    /// Its job was stopped.
    Stopped,
    /// It has to make way, and is requeued.
    Preempted {
        #[serde(rename = "by")]
        preemptor: Preemptor,
    },
}

/// What a task makes way for.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(remote = "Self", tag = "kind", rename_all = "snake_case")]
pub enum Preemptor {
    /// A job with a higher priority, which needs its resources.
    Job { name: String },
    /// Another version of its service.
    Update { job: String, version: u64 },
    /// A move to another node, because its own is drained or suits it less.
    Drain,
    /// The shutdown of its machine.
    Shutdown,
    /// A user's restart.
    Restart,
    /// The remedy for an instance that hangs.
    Hang,
    /// The remedy for an instance that is running out of memory.
    Leak,
    /// The load or the replacement of its volume.
    VolumeChange,
}

/// The outcome of a task's run.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(remote = "Self", tag = "why", rename_all = "snake_case")]
pub enum RunEnd {
    /// The process exited.
    Exited {
        /// Its exit code.
        code: i32,
    },
    /// A signal killed the process.
    Signalled {
        /// The signal's number.
        signal: i32,
    },
    /// The task exceeded its memory limit.
    OutOfMemory {
        /// The limit, bytes.
        limit: u64,
    },
    /// The task exceeded its run time limit.
    #[serde(rename = "time_over")]
    TimedOut { limit_s: u64 },
    /// Its job was stopped.
    Stopped,
    /// The task was preempted.
    Preempted {
        #[serde(rename = "by")]
        preemptor: Preemptor,
    },
    /// The task's node was lost.
    NodeLost,
    /// The instance was stopped because its health checks kept failing.
    Unhealthy {
        /// The last check's error.
        error: String,
    },
    /// Its node killed it for the space that it took.
    Killed {
        /// The limit that it reached, in words.
        reason: String,
        /// Whether it was killed at its volume's own limit, which harms no other application.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_own_limit: bool,
    },
    /// It could not be started.
    NotStarted {
        /// The error message.
        error: String,
    },
    /// It was not started, because the directory of one of its volumes is gone.
    DataMissing { volume: crate::VolumeKey, dir: String },
}

impl RunEnd {
    /// The task was killed below its own limit, because its machine ran out of memory.
    pub const MACHINE_OUT_OF_MEMORY: RunEnd = RunEnd::OutOfMemory { limit: 0 };

    /// Returns whether its node has killed it to keep space for other applications.
    pub fn is_killed_for_others(&self) -> bool {
        matches!(self, RunEnd::Killed { is_own_limit: false, .. })
    }

    /// Returns whether the run ended before its program began.
    pub fn is_failed_start(&self) -> bool {
        matches!(self, RunEnd::NotStarted { .. } | RunEnd::DataMissing { .. })
    }

    /// Returns whether the task exited with code 0.
    pub fn is_success(&self) -> bool {
        *self == RunEnd::Exited { code: 0 }
    }
}

impl fmt::Display for RunEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RunEnd::Exited { code: 0 } => write!(f, "done"),
            RunEnd::Exited { code } => write!(f, "failed with exit code {code}"),
            RunEnd::Signalled { signal } => write!(f, "ended by signal {signal}"),
            RunEnd::OutOfMemory { limit: 0 } => write!(
                f,
                "killed because its machine ran out of memory; the task that is furthest over its reservation (--memory) goes first"
            ),
            RunEnd::OutOfMemory { limit } => {
                let limit = synod_formats::format_bytes(*limit);
                write!(f, "out of memory: its limit is {limit} (--memory)")
            }
            RunEnd::TimedOut { limit_s } => {
                write!(f, "run time limit reached: {limit_s} s (--run-time)")
            }
            RunEnd::Stopped => write!(f, "stopped"),
            RunEnd::Preempted { preemptor } => match preemptor {
                Preemptor::Job { name } => write!(f, "preempted by job {name}"),
                Preemptor::Update { .. } => write!(f, "a new instance replaced it"),
                Preemptor::Drain => write!(f, "it was moved off its node"),
                Preemptor::Shutdown => write!(f, "its machine shut down"),
                Preemptor::Restart => write!(f, "restarted by a user"),
                Preemptor::Hang => write!(f, "restarted by Synod, because it hung"),
                Preemptor::Leak => {
                    write!(f, "restarted by Synod, because it was running out of memory")
                }
                Preemptor::VolumeChange => write!(f, "restarted for a change of its volume"),
            },
            RunEnd::NodeLost => write!(f, "its node was lost"),
            RunEnd::Unhealthy { error } => write!(f, "restarted because it was unhealthy: {error}"),
            RunEnd::Killed { reason, .. } => write!(f, "killed: {reason}"),
            RunEnd::NotStarted { error } => write!(f, "not started: {error}"),
            RunEnd::DataMissing { volume: (name, number), dir } => write!(
                f,
                "not started: volume {name}/{number}: {dir}: its data is missing, and the instance \
                 will not start with an empty volume. Put the directory back, or load its dump with \
                 `synod backup recover --volumes`"
            ),
        }
    }
}

/// An earlier run of a task that was then requeued.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// The node it ran on.
    pub node: String,
    /// The outcome.
    pub end: RunEnd,
    /// The end time.
    pub at_ms: u64,
    /// Whether the node only stalled. Such a run does not count against `reruns`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "paused")]
    pub stalled: bool,
    /// The HTTP address that serves the output; empty if the run never started.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The grant's fencing token, which identifies the output.
    #[serde(default)]
    pub token: i64,
    /// The service version; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
}

impl Attempt {
    /// Creates an attempt without output or version.
    pub fn new(node: &str, end: RunEnd, at_ms: u64) -> Attempt {
        let node = node.to_owned();
        let address = String::new();
        Attempt { node, end, at_ms, stalled: false, address, token: 0, version: 0 }
    }

    /// Returns the node address and run name that locate the output, if the run started.
    pub fn output_location(&self, job: &str, task: u32) -> Option<(String, String)> {
        let started = !self.address.is_empty() && !self.end.is_failed_start();
        started.then(|| (self.address.clone(), run_name(job, task, self.token)))
    }
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.stalled {
            true => write!(f, "its node stalled"),
            false => write!(f, "{}", self.end),
        }
    }
}

/// A task's state and history. A task that was never placed has no record.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct TaskRecord {
    /// The current state.
    pub state: TaskState,
    /// Earlier runs, oldest first.
    #[serde(rename = "before", default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<Attempt>,
    /// The number of runs lost with their node.
    #[serde(default)]
    pub lost: u32,
    /// A service task's restart backoff, once a run has ended.
    #[serde(rename = "again", default, skip_serializing_if = "Option::is_none")]
    pub backoff: Option<RestartBackoff>,
    /// The delay of a waiting instance that was lost together with many others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<ReplacementDelay>,
    /// The time a running task's health checks began to pass, Unix time, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_ms: Option<u64>,
    /// The reason a running task's health checks fail, if they do.
    #[serde(rename = "unwell", default, skip_serializing_if = "String::is_empty")]
    pub health_error: String,
    /// Whether a running task whose volumes are unloaded is ready for its restore command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_load: bool,
    /// Whether a running task passes its job's primary check.
    #[serde(rename = "primary", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_primary: bool,
    /// Whether this run or an earlier one has shown that it is no [script](crate::Job::may_be_script), by
    /// listening on a port or by its age.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_served: bool,
    /// The memory that a service's instance has used, in this run and in earlier ones.
    #[serde(default, skip_serializing_if = "MemoryPeaks::is_empty")]
    pub peaks: MemoryPeaks,
}

/// A task's lifecycle state.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum TaskState {
    /// Requeued and waiting for placement.
    Waiting,
    /// Placed and about to start.
    Granted { node: String },
    Running {
        node: String,
        /// The HTTP address that serves the output.
        address: String,
        /// The grant's fencing token.
        token: i64,
        /// The start time.
        since_ms: u64,
    },
    /// Finished, and will not run again.
    Ended {
        /// The node it ran on.
        node: String,
        /// The HTTP address that serves the output.
        address: String,
        /// The grant's fencing token.
        token: i64,
        /// The end time.
        at_ms: u64,
        /// The outcome.
        end: RunEnd,
        /// The tail of its stderr.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        stderr: String,
        /// The time from placement to end, ms; 0 if unknown.
        #[serde(default, skip_serializing_if = "is_zero")]
        ran_ms: u64,
    },
}

/// Maximum earlier runs kept in a task's record.
const ATTEMPTS_MAX: usize = 8;

impl TaskRecord {
    /// Creates a record in `state` that keeps the history of `previous`.
    pub fn transition(previous: Option<&TaskRecord>, state: TaskState) -> TaskRecord {
        let (lost, backoff) = previous.map_or((0, None), |b| (b.lost, b.backoff.clone()));
        let attempts = previous.map_or_else(Vec::new, |b| b.attempts.clone());
        TaskRecord {
            state,
            attempts,
            lost,
            backoff,
            delay: None,
            healthy_ms: None,
            health_error: String::new(),
            accepts_load: false,
            is_primary: false,
            has_served: previous.is_some_and(|before| before.has_served),
            peaks: previous.map(|before| before.peaks.clone()).unwrap_or_default(),
        }
    }

    /// Appends an attempt to the history.
    pub fn with_attempt(mut self, attempt: Attempt) -> TaskRecord {
        self.lost += u32::from(attempt.end == RunEnd::NodeLost && !attempt.stalled);
        self.attempts.push(attempt);
        let excess = self.attempts.len().saturating_sub(ATTEMPTS_MAX);
        self.attempts.drain(..excess);
        self
    }

    /// Reclassifies the node losses matched by `is_stall` as stalls. Returns `None` if nothing
    /// changes.
    pub fn refund_stalls(&self, is_stall: impl Fn(&Attempt) -> bool) -> Option<TaskRecord> {
        let is_misclassified = |a: &Attempt| a.end == RunEnd::NodeLost && !a.stalled && is_stall(a);
        if !self.attempts.iter().any(is_misclassified) {
            return None;
        }
        let mut record = self.clone();
        for attempt in record.attempts.iter_mut().filter(|a| is_misclassified(a)) {
            attempt.stalled = true;
            record.lost = record.lost.saturating_sub(1);
        }
        Some(record)
    }
}

pub fn encode<T: Serialize>(record: &T) -> bytes::Bytes {
    // Serialization cannot fail: all map keys are valid in JSON.
    serde_json::to_vec(record).unwrap_or_default().into()
}

pub use synod_facts::if_readable as decode;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_without_optional_fields_are_read() {
        let offer = r#"{"address":"http://a","machine":"m","cores_milli":2000,"memory":5,"attributes":{"os":"linux"}}"#;
        let offer: NodeOffer = decode(offer.as_bytes()).unwrap();
        assert_eq!((offer.cores_milli, offer.gpus.len(), offer.ports), (2_000, 0, (0, 0)));
        let grant = r#"{"cores_milli":1000,"memory":5,"queue":"default","priority":50,"since_ms":7,"ends_ms":null}"#;
        let grant: Grant = decode(grant.as_bytes()).unwrap();
        assert_eq!((grant.cores_milli, grant.extras), (1_000, ExtraAllocation::default()));
        let job = r#"{"job":{"name":"a","command":["true"],"count":1,"together":false,"cores_milli":1000,
            "memory":5,"priority":50,"queue":"default","reruns":10},"submitted_ms":1,"stopped":false}"#;
        let job: JobRecord = decode(job.as_bytes()).unwrap();
        assert_eq!(job.job.extras, crate::ExtraResources::default());
    }

    #[test]
    fn grant_round_trips_through_its_encoding() {
        let gpus = vec![GpuAllocation { id: "GPU-7f".into(), milli: 500 }];
        let licences = [("x".to_owned(), 2)].into();
        let extras = ExtraAllocation {
            disk: 1 << 40,
            bandwidth: 7,
            gpus,
            ports: vec![80, 20_000],
            licences,
            volumes: Vec::new(),
            shared_volumes: Vec::new(),
        };
        let grant = Grant {
            cores_milli: 500,
            memory: u64::MAX,
            queue: "q".into(),
            priority: 1,
            since_ms: 2,
            ends_ms: Some(3),
            stop_reason: Some(StopReason::Stopped),
            should_move: false,
            should_restart: false,
            rebalancing: None,
            version: 2,
            is_fenced: Some(true),
            extras,
        };
        assert_eq!(decode::<Grant>(&encode(&grant)), Some(grant.clone()));
        let allocation = grant.extras.to_allocation(grant.cores_milli, grant.memory);
        assert_eq!(
            (allocation.amounts.gpus, ExtraAllocation::from_allocation(&allocation)),
            (500, grant.extras)
        );
    }
}
