//! The scheduler's input: nodes, running tasks and pending requests.

use crate::{Allocation, Gpu, Preferences, QueueShare, Requirements, Resources, SettledUsage};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// A node that accepts tasks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Offer {
    /// Its name.
    pub node: String,
    /// The machine ID. Nodes on one machine share its resources.
    pub machine: String,
    /// The machine's total resources, excluding GPUs.
    pub total: Resources,
    pub gpus: Vec<Gpu>,
    /// The dynamic port range, inclusive; `(0, 0)` if there is none.
    pub ports: (u16, u16),
    /// The node's attributes.
    pub attributes: BTreeMap<String, String>,
}

/// A comparison operator for attributes.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Operator {
    /// The attribute equals the value.
    Is,
    /// The attribute differs from the value or is missing.
    IsNot,
}

/// A constraint on a node attribute.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Constraint {
    /// The attribute's name.
    pub attribute: String,
    #[serde(rename = "test")]
    pub operator: Operator,
    /// The value to compare with.
    pub value: String,
}

impl Constraint {
    /// Returns whether the attributes satisfy the constraint.
    pub fn matches(&self, attributes: &BTreeMap<String, String>) -> bool {
        let is_equal = attributes.get(&self.attribute) == Some(&self.value);
        is_equal == (self.operator == Operator::Is)
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let test = if self.operator == Operator::Is { "=" } else { "!=" };
        write!(f, "{} {test} {}", self.attribute, self.value)
    }
}

/// A pending placement request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PlacementRequest {
    pub job: String,
    /// The job's application, to which its priority is scoped. Empty means none.
    pub application: String,
    /// The task numbers: one task, or a gang that starts together or not at all.
    pub tasks: Vec<u32>,
    /// The resources per task.
    pub requirements: Requirements,
    /// Constraints on the nodes.
    pub constraints: Vec<Constraint>,
    /// The fair-share queue.
    pub queue: String,
    /// The priority within the queue, 0 to 100; highest first.
    pub priority: u8,
    /// The arrival order, which breaks priority ties; lowest first.
    pub since: u64,
    /// The run time limit, if any.
    pub run_ms: Option<u64>,
    pub preferences: Preferences,
    /// Whether to prefer the machines, zones and racks with the fewest tasks of this job, and then
    /// the nodes with the fewest tasks of all jobs. That limits the impact of a failure.
    pub spread: bool,
    /// The key of the jobs whose tasks are spread as if they were those of one job.
    pub siblings: Option<String>,
    /// The nodes that hold the request's data, best first. The request has precedence on them over
    /// its job's other tasks, but does not wait for them.
    pub preferred_nodes: Vec<String>,
    /// The most memory that a task is known to have used, bytes. It ranks nodes, and excludes none.
    pub peak_memory: u64,
}

impl PlacementRequest {
    /// Returns the name under which its tasks are counted for spreading.
    pub(crate) fn spread_key(&self) -> &str {
        self.siblings.as_ref().unwrap_or(&self.job)
    }

    pub(crate) fn expected_memory(&self) -> u64 {
        self.peak_memory.max(self.requirements.amounts.memory)
    }
}

/// A placed task.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunningTask {
    pub job: String,
    /// The job's application, or empty.
    pub application: String,
    /// Its number in the job.
    pub task: u32,
    pub node: String,
    /// The allocated resources.
    pub allocation: Allocation,
    /// The queue it is charged to.
    pub queue: String,
    /// See [`PlacementRequest::priority`].
    pub priority: u8,
    /// The placement order; higher is younger.
    pub since: u64,
    /// The latest end time, if it has a run time limit.
    pub ends_ms: Option<u64>,
    /// The end time estimated from similar tasks, if known.
    pub expected_end_ms: Option<u64>,
    /// The number of its job's tasks that are protected from preemption.
    pub protected_tasks: u32,
    /// Whether it has been asked to stop, so its resources will be free soon.
    pub stopping: bool,
    /// Whether it has yet to start or to become healthy.
    pub starting: bool,
    /// Whether it is temporary. Spreading ignores such tasks.
    pub temporary: bool,
    /// See [`PlacementRequest::siblings`].
    pub siblings: Option<String>,
    /// Whether it is an external program's reservation, which is never preempted.
    pub is_reservation: bool,
    /// The machine, if the resources stay allocated after the node's offer is gone.
    pub machine: String,
    /// See [`PlacementRequest::peak_memory`].
    pub peak_memory: u64,
}

impl RunningTask {
    pub(crate) fn expected_memory(&self) -> u64 {
        self.peak_memory.max(self.allocation.amounts.memory)
    }
}

/// The complete input of a scheduling round.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterState {
    /// The nodes, in the order in which they are filled.
    pub offers: Vec<Offer>,
    /// Placed tasks.
    pub running: Vec<RunningTask>,
    /// The resources of the placed tasks that are not in `running`.
    pub settled: Arc<SettledUsage>,
    /// Pending requests, in any order.
    pub pending: Vec<PlacementRequest>,
    /// Queue shares by name. Absent queues have the default share.
    pub queues: BTreeMap<String, QueueShare>,
    /// Licence pool sizes by name.
    pub licences: BTreeMap<String, u64>,
    /// The current time, on the same clock as the end times.
    pub now_ms: u64,
}
