//! What is decided about: nodes, what runs there, and what waits.

use crate::{Amounts, Gpu, Holds, Needs, QueueShare, Wishes};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A node that takes tasks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Offer {
    /// Its name.
    pub node: String,
    /// Nodes on the same machine share what it has.
    pub machine: String,
    /// What the machine has in all, but for GPUs.
    pub total: Amounts,
    /// Its GPUs.
    pub gpus: Vec<Gpu>,
    /// The first and the last port for tasks that want any; 0 and 0: none.
    pub ports: (u16, u16),
    /// What it says of itself: names and values.
    pub attributes: BTreeMap<String, String>,
}

/// How an attribute is compared.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Test {
    /// It has this value.
    Is,
    /// It has another one, or none.
    IsNot,
}

/// What a node must be like.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Constraint {
    /// The attribute's name.
    pub attribute: String,
    /// How it is compared.
    pub test: Test,
    /// With what.
    pub value: String,
}

impl Constraint {
    /// Whether it holds there.
    pub fn holds(&self, attributes: &BTreeMap<String, String>) -> bool {
        let is = attributes.get(&self.attribute) == Some(&self.value);
        is == (self.test == Test::Is)
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let test = if self.test == Test::Is { "=" } else { "!=" };
        write!(f, "{} {test} {}", self.attribute, self.value)
    }
}

/// Something that waits for a place.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Request {
    /// Its job.
    pub job: String,
    /// The numbers of its tasks: one, or a gang, which begins together or not at all.
    pub tasks: Vec<u32>,
    /// What each of them needs.
    pub needs: Needs,
    /// What their nodes must be like.
    pub constraints: Vec<Constraint>,
    /// Among whom the cluster is shared fairly.
    pub queue: String,
    /// 0 to 100; in a queue the greatest is first.
    pub priority: u8,
    /// Of equal priorities the smallest is first.
    pub since: u64,
    /// How long it runs at most, if it says so.
    pub run_ms: Option<u64>,
    /// What it would like of its nodes.
    pub wishes: Wishes,
    /// It goes where the fewest tasks of its job run, so that few are lost with a node.
    pub spread: bool,
    /// The nodes that have its data, the best first. It takes their room before the other tasks of its
    /// job do, and does not wait for it.
    pub near: Vec<String>,
}

/// A task that has a place.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Running {
    /// Its job.
    pub job: String,
    /// Its number in the job.
    pub task: u32,
    /// Where.
    pub node: String,
    /// What it holds.
    pub holds: Holds,
    /// The queue that it came from.
    pub queue: String,
    /// See [`Request::priority`].
    pub priority: u8,
    /// Since when: the greater, the younger.
    pub since: u64,
    /// When it has ended at the latest, if it said so.
    pub ends_ms: Option<u64>,
    /// When it has ended if it runs as long as its like did, if that is known.
    pub likely_ms: Option<u64>,
    /// At least so many of its job's tasks go on, whoever wants their room.
    pub keeps: u32,
    /// It was asked to end: its room is free soon.
    pub leaving: bool,
    /// It goes soon though nobody has asked it to: those that stay are spread without it.
    pub passing: bool,
    /// It is no task but a grant to a program elsewhere, which nobody asks to end.
    pub grant: bool,
    /// The machine, if it holds room there also when its node offers nothing any more.
    pub machine: String,
}

/// All that is known when something is decided.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct State {
    /// The nodes, in the order in which they are filled.
    pub offers: Vec<Offer>,
    /// What runs.
    pub running: Vec<Running>,
    /// What waits, in any order.
    pub waiting: Vec<Request>,
    /// What queues are to have; those that are not here: as usual.
    pub queues: BTreeMap<String, QueueShare>,
    /// By name, how many licences the cluster has.
    pub licences: BTreeMap<String, u64>,
    /// The time by which it is told when something ends.
    pub now_ms: u64,
}
