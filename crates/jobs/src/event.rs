//! What was decided, and why.

use crate::drain::DRAINED;
use crate::{End, Failed, Leave, MoreHeld};
use std::fmt;

/// A decision of the scheduler, or something that an agent saw.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A task got a place.
    Placed {
        /// Its job.
        job: String,
        /// Its number.
        task: u32,
        /// Where.
        node: String,
        /// What it has there beside cores and memory.
        more: MoreHeld,
        /// The nodes that have its data.
        near: Vec<String>,
    },
    /// A task's node was lost.
    Lost {
        /// Its job.
        job: String,
        /// Its number.
        task: u32,
        /// The node.
        node: String,
        /// Whether it runs again.
        again: bool,
    },
    /// A task is asked to end.
    Leaves {
        /// Its job.
        job: String,
        /// Its number.
        task: u32,
        /// Where it runs.
        node: String,
        /// Why.
        why: Leave,
    },
    /// A program that is no job got resources.
    Granted {
        /// Who it is.
        owner: String,
        /// Where.
        node: String,
        /// What it has there beside cores and memory.
        more: MoreHeld,
    },
    /// The session of such a program has ended, or has asked no more: others can have it.
    Returned {
        /// Who it was.
        owner: String,
        /// Where.
        node: String,
    },
    /// A job that ended long ago is forgotten: there are too many.
    Forgotten {
        /// The job.
        job: String,
    },
    /// An instance of a service makes room for one of another version.
    Replaced {
        /// The service's job.
        job: String,
        /// The instance's number.
        task: u32,
        /// Where it runs.
        node: String,
        /// The version that takes its place.
        version: u64,
    },
    /// An instance of a service is to end: others serve, and its node is to be empty.
    Moved {
        /// The service's job.
        job: String,
        /// The instance's number.
        task: u32,
        /// Where it runs.
        node: String,
    },
    /// A service has more or fewer instances from now on, by its load.
    Resized {
        /// The service's job.
        job: String,
        /// So many it had.
        from: u32,
        /// So many it is to have.
        to: u32,
        /// What asks for the most.
        by: SizedBy,
    },
    /// A service is too slow, and more instances have not changed that: it gets no more.
    GrewInVain {
        /// The service's job.
        job: String,
        /// So many it has.
        count: u32,
    },
    /// A service has enough instances without this one.
    Surplus {
        /// The service's job.
        job: String,
        /// The instance's number.
        task: u32,
        /// Where it runs.
        node: String,
    },
    /// All instances of a service run its version, and are well.
    Updated {
        /// The service's job.
        job: String,
        /// The version.
        version: u64,
    },
    /// A version of a service is a bad one, and the one before returns.
    Returns {
        /// The service's job.
        job: String,
        /// The version that returns.
        to: u64,
        /// What was wrong.
        failed: Failed,
    },
    /// A task began.
    Began {
        /// Its job.
        job: String,
        /// Its number.
        task: u32,
        /// Where.
        node: String,
    },
    /// An agent goes on with a task that an earlier one has begun.
    Adopted {
        /// Its job.
        job: String,
        /// Its number.
        task: u32,
        /// Where.
        node: String,
    },
    /// An agent has found a task of an earlier one, whose place was lost meanwhile.
    Outlived {
        /// Its job.
        job: String,
        /// Its number.
        task: u32,
        /// Where.
        node: String,
    },
    /// A task's run ended.
    Ended {
        /// Its job.
        job: String,
        /// Its number.
        task: u32,
        /// Where.
        node: String,
        /// How.
        end: End,
    },
}

/// What the size of a service follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SizedBy {
    /// Its open requests.
    Requests {
        /// At all balancers.
        open: u64,
        /// So many one instance is to have.
        each: u32,
    },
    /// Its query, which asks for so many instances.
    Query(u32),
    /// Its latency.
    Latency {
        /// The 95th percentile, ms.
        ms: u64,
        /// What that is to be at most.
        target_ms: u32,
    },
}

impl fmt::Display for SizedBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SizedBy::Requests { open, each } => {
                write!(f, "{open} requests are open, and an instance is to have {each}")
            }
            SizedBy::Query(count) => write!(f, "its query asks for {count}"),
            SizedBy::Latency { ms, target_ms } => {
                write!(f, "its latency is {ms} ms, and may be {target_ms} ms")
            }
        }
    }
}

impl Event {
    fn name(&self) -> &'static str {
        match self {
            Event::Placed { .. } => "task_placed",
            Event::Lost { .. } => "task_lost",
            Event::Leaves { .. } => "task_leaves",
            Event::Forgotten { .. } => "job_forgotten",
            Event::Granted { .. } => "resources_granted",
            Event::Returned { .. } => "resources_returned",
            Event::Replaced { .. } => "task_replaced",
            Event::Moved { .. } => "task_moved",
            Event::Resized { .. } => "service_resized",
            Event::GrewInVain { .. } => "service_grew_in_vain",
            Event::Surplus { .. } => "task_surplus",
            Event::Updated { .. } => "service_updated",
            Event::Returns { .. } => "service_returns",
            Event::Began { .. } => "task_began",
            Event::Adopted { .. } => "task_adopted",
            Event::Outlived { .. } => "task_outlived",
            Event::Ended { .. } => "task_ended",
        }
    }

    /// Job, task and node that it is about.
    fn about(&self) -> (Option<&str>, Option<u32>, Option<&str>) {
        match self {
            Event::Placed { job, task, node, .. }
            | Event::Lost { job, task, node, .. }
            | Event::Leaves { job, task, node, .. }
            | Event::Replaced { job, task, node, .. }
            | Event::Moved { job, task, node }
            | Event::Surplus { job, task, node }
            | Event::Began { job, task, node }
            | Event::Adopted { job, task, node }
            | Event::Outlived { job, task, node }
            | Event::Ended { job, task, node, .. } => (Some(job), Some(*task), Some(node)),
            Event::Forgotten { job }
            | Event::Updated { job, .. }
            | Event::Returns { job, .. }
            | Event::GrewInVain { job, .. }
            | Event::Resized { job, .. } => (Some(job), None, None),
            Event::Granted { node, .. } | Event::Returned { node, .. } => (None, None, Some(node)),
        }
    }

    /// Writes it to the log.
    pub(crate) fn tell(&self) {
        let (job, task, node) = self.about();
        let event = self;
        tracing::info!(target: "synod::job", event = self.name(), job, task, node, "{event}");
    }
}

/// What was given out one by one, for a sentence.
fn exactly(more: &MoreHeld) -> String {
    let gpus = more.gpus.iter().map(|part| format!("GPU {}", part.id));
    let ports = more.ports.iter().map(|port| format!("port {port}"));
    let all: Vec<String> = gpus.chain(ports).collect();
    if all.is_empty() { String::new() } else { format!(" with {}", all.join(", ")) }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Placed { job, task, node, more, near } => {
                write!(f, "{job}/{task} gets a place at {node}{}: ", exactly(more))?;
                if near.contains(node) {
                    return write!(f, "it has the task's data");
                }
                write!(f, "the first in the order with room")?;
                if near.is_empty() {
                    return Ok(());
                }
                write!(f, "; its data are at {}, where it cannot begin now", near.join(", "))
            }
            Event::Granted { owner, node, more } => {
                let with = exactly(more);
                write!(
                    f,
                    "{owner:?} gets resources of {node}{with}: the first in the order with room"
                )
            }
            Event::Returned { owner, node } => {
                write!(
                    f,
                    "{owner:?} has no resources of {node} any more: it has let go, or its session is over"
                )
            }
            Event::Lost { job, task, node, again } => {
                let next = if *again { "it runs again" } else { "it was lost too often" };
                write!(f, "{job}/{task} was lost with the session of {node}: {next}")
            }
            Event::Leaves { job, task, node, why: Leave::Stopped } => {
                write!(f, "{job}/{task} at {node} is to end: its job was stopped")
            }
            Event::Leaves { job, task, node, why: Leave::Preempted { by } } if by == DRAINED => {
                write!(f, "{job}/{task} at {node} is to end: its node is to be empty at once")
            }
            Event::Leaves { job, task, node, why: Leave::Preempted { by } } => {
                write!(f, "{job}/{task} at {node} is to end: {by} is more important")
            }
            Event::Forgotten { job } => {
                write!(f, "job {job} is forgotten: it has ended, and there are too many")
            }
            Event::Replaced { job, task, node, version } => {
                write!(f, "{job}/{task} at {node} is to end: version {version} takes its place")
            }
            Event::Moved { job, task, node } => {
                write!(
                    f,
                    "{job}/{task} at {node} is to end: its node is to be empty, and others serve"
                )
            }
            Event::Resized { job, from, to, by } => {
                write!(f, "{job} is to have {to} instances, not {from}: {by}")
            }
            Event::GrewInVain { job, count } => {
                write!(f, "{job} is no faster with {count} instances: look at what it waits for")
            }
            Event::Surplus { job, task, node } => {
                write!(f, "{job}/{task} at {node} is to end: there are enough others")
            }
            Event::Updated { job, version } => {
                write!(f, "all instances of {job} are well with version {version}")
            }
            Event::Returns { job, to, failed } => {
                let (version, why) = (failed.version, failed.words(job));
                write!(
                    f,
                    "version {to} of {job} returns, since version {version} is a bad one: {why}"
                )
            }
            Event::Began { job, task, node } => write!(f, "{job}/{task} begins at {node}"),
            Event::Adopted { job, task, node } => {
                write!(f, "{job}/{task} goes on at {node}: the node is back in time")
            }
            Event::Outlived { job, task, node } => {
                write!(f, "{job}/{task} at {node} is to end: the node was away for too long")
            }
            Event::Ended { job, task, node, end } => write!(f, "{job}/{task} at {node}: {end}"),
        }
    }
}
