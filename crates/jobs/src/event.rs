//! Log events that record each decision and its reason.

use crate::drain::DRAINED;
use crate::{End, Failed, Leave, MoreHeld};
use std::fmt;

/// A scheduler decision or an agent's observation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A task was placed.
    Placed {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        /// The node.
        node: String,
        /// Resources allocated besides cores and memory.
        more: MoreHeld,
        /// The nodes that hold the task's data.
        near: Vec<String>,
    },
    /// A task's node was lost.
    Lost {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        /// The node.
        node: String,
        /// Whether the task is rescheduled.
        again: bool,
    },
    /// A task was asked to stop.
    Leaves {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        /// The node.
        node: String,
        /// The reason.
        why: Leave,
    },
    /// Resources were reserved for a program that is not a job.
    Granted {
        /// The reservation's owner.
        owner: String,
        /// The node.
        node: String,
        /// Resources allocated besides cores and memory.
        more: MoreHeld,
    },
    /// A reservation was freed because its owner released it or lost its session.
    Returned {
        /// The former owner.
        owner: String,
        /// The node.
        node: String,
    },
    /// A finished job was deleted to stay within the retention limit.
    Forgotten {
        /// The job name.
        job: String,
    },
    /// A service instance is being replaced by another version.
    Replaced {
        /// The service name.
        job: String,
        /// The instance's number.
        task: u32,
        /// The node.
        node: String,
        /// The replacing version.
        version: u64,
    },
    /// A service instance is being moved off a draining node.
    Moved {
        /// The service name.
        job: String,
        /// The instance's number.
        task: u32,
        /// The node.
        node: String,
    },
    /// The autoscaler changed a service's instance count.
    Resized {
        /// The service name.
        job: String,
        /// The old count.
        from: u32,
        /// The new count.
        to: u32,
        /// The signal that required the most instances.
        by: SizedBy,
    },
    /// Scaling up did not improve a service's latency, so the autoscaler stops adding instances.
    GrewInVain {
        /// The service name.
        job: String,
        /// The current instance count.
        count: u32,
    },
    /// A surplus service instance is being stopped.
    Surplus {
        /// The service name.
        job: String,
        /// The instance's number.
        task: u32,
        /// The node.
        node: String,
    },
    /// A rollout finished: all instances run the new version and are healthy.
    Updated {
        /// The service name.
        job: String,
        /// The version.
        version: u64,
    },
    /// A service is rolling back from a failed version.
    Returns {
        /// The service name.
        job: String,
        /// The version being restored.
        to: u64,
        /// The failure.
        failed: Failed,
    },
    /// A task started.
    Began {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        /// The node.
        node: String,
    },
    /// An agent adopted a task started by a previous agent.
    Adopted {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        /// The node.
        node: String,
    },
    /// An agent found a previous agent's task whose grant has expired.
    Outlived {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        /// The node.
        node: String,
    },
    /// A task's run ended.
    Ended {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        /// The node.
        node: String,
        /// The outcome.
        end: End,
    },
}

/// The signal behind an autoscaling decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SizedBy {
    /// In-flight requests.
    Requests {
        /// The total over all balancers.
        open: u64,
        /// The target per instance.
        each: u32,
    },
    /// A custom query, with the instance count it requires.
    Query(u32),
    /// Response latency.
    Latency {
        /// The 95th percentile, ms.
        ms: u64,
        /// The target for the 95th percentile, ms.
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

    /// Returns the job, task and node that the event concerns.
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

    /// Logs the event.
    pub(crate) fn tell(&self) {
        let (job, task, node) = self.about();
        let event = self;
        tracing::info!(target: "synod::job", event = self.name(), job, task, node, "{event}");
    }
}

/// Formats the allocated GPUs and ports for a log message.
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
