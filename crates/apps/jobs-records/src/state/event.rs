//! Log events that record each decision and its reason.

use crate::releases::{Action, RunKind, RunState, StepState};
use crate::scheduling::rebalance::Rebalancing;
use crate::volumes::standby::failover::FailoverEvent;
use crate::{
    ExtraAllocation, Preemptor, ReplacementDelay, RolloutFailure, RunEnd, SkipReason, StopReason,
};
use std::fmt;

/// A scheduler decision or an agent's observation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobEvent {
    /// A task was placed.
    Placed {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        node: String,
        /// Resources allocated besides cores and memory.
        extras: ExtraAllocation,
        /// The nodes that hold the task's data.
        near: Vec<String>,
    },
    /// A task's node was lost.
    Lost {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        node: String,
        /// Whether the task is rescheduled.
        rescheduled: bool,
    },
    /// A lost instance is replaced later, because many workers were lost at once.
    Delayed {
        /// The service name.
        job: String,
        /// The instance's number.
        task: u32,
        /// The lost node.
        node: String,
        /// The extent of the loss.
        delay: ReplacementDelay,
        /// The time until the replacement may start, ms.
        wait_ms: u64,
    },
    /// A task was asked to stop.
    StopRequested {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        node: String,
        reason: StopReason,
    },
    /// Resources were reserved for a program that is not a job.
    Reserved {
        /// The reservation's owner.
        owner: String,
        node: String,
        /// Resources allocated besides cores and memory.
        extras: ExtraAllocation,
    },
    /// A reservation was freed because its owner released it or lost its session.
    Released {
        /// The former owner.
        owner: String,
        node: String,
    },
    /// A finished job was deleted to stay within the retention limit.
    Pruned {
        /// The job name.
        job: String,
    },
    /// A service instance is being replaced by another version.
    Replaced {
        /// The service name.
        job: String,
        /// The instance's number.
        task: u32,
        node: String,
        /// The release that replaces it, or `a restart`.
        change: String,
    },
    /// A service instance is being moved off a draining node.
    Moved {
        /// The service name.
        job: String,
        /// The instance's number.
        task: u32,
        node: String,
    },
    /// A healthy instance begins to leave `node`, because another suits it better.
    Rebalanced { job: String, task: u32, node: String, rebalancing: Rebalancing },
    /// An instance stays on `node`, because the one that was to replace it has failed.
    MoveWithdrawn { job: String, task: u32, node: String },
    /// The autoscaler changed a service's instance count.
    Scaled {
        /// The service name.
        job: String,
        /// The old count.
        from: u32,
        /// The new count.
        to: u32,
        /// The signal that required the most instances.
        signal: ScalingSignal,
    },
    /// Scaling up did not improve a service's latency, so the autoscaler stops adding instances.
    ScaleUpIneffective {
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
        node: String,
    },
    /// A rollout finished: all instances run the new version and are healthy.
    Updated {
        /// The service name.
        job: String,
        version: u64,
        /// That version, as people know it.
        label: String,
    },
    /// A service is rolling back from a failed version.
    RollingBack {
        /// The service name.
        job: String,
        /// What has failed, and what the service returns to.
        setback: String,
        failed: RolloutFailure,
    },
    /// A run of a scheduled job was submitted.
    RunSubmitted {
        /// The scheduled job.
        job: String,
        /// The run's job name.
        run: String,
    },
    /// A run of a scheduled job was skipped.
    RunSkipped {
        /// The scheduled job.
        job: String,
        /// The name that the run would have had.
        run: String,
        reason: SkipReason,
    },
    /// A service's release step was submitted.
    ReleaseSubmitted {
        /// The service name.
        job: String,
        /// The release that waits for the step.
        label: String,
    },
    /// A service's release step succeeded, so its rollout starts.
    ReleaseSucceeded {
        /// The service name.
        job: String,
        /// The release that has waited for the step.
        label: String,
    },
    /// A service's release step failed.
    ReleaseFailed {
        /// The service name.
        job: String,
        /// The release that has waited for the step.
        label: String,
        failed: RolloutFailure,
    },
    /// An application's release or operation began or ended.
    RunChanged { application: String, run: RunKind, state: RunState, error: String },
    /// One of its steps began or ended.
    StepChanged {
        application: String,
        run: RunKind,
        job: String,
        action: Action,
        state: Box<StepState>,
    },
    /// The set of machines changed for a service that runs on every node.
    NodesChanged {
        /// The service name.
        job: String,
        /// The desired instance count.
        count: usize,
    },
    /// An instance with volumes was assigned a node, and waits until its peers are assigned too.
    Assigned {
        /// The service name.
        job: String,
        /// The instance's number.
        task: u32,
        node: String,
    },
    /// The failover of these volumes on `node` has changed its state.
    Failover { volumes: Vec<String>, node: String, event: Box<FailoverEvent> },
    /// A task started.
    Started {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        node: String,
    },
    /// An agent adopted a task started by a previous agent.
    Adopted {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        node: String,
    },
    /// An agent found a previous agent's task whose grant has expired.
    Orphaned {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        node: String,
    },
    /// A task's run ended.
    Ended {
        /// The job name.
        job: String,
        /// The task number.
        task: u32,
        node: String,
        /// The outcome.
        end: RunEnd,
    },
}

/// The signal behind an autoscaling decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScalingSignal {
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

impl fmt::Display for ScalingSignal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ScalingSignal::Requests { open, each } => {
                write!(f, "{open} requests are in flight, and the target is {each} per instance")
            }
            ScalingSignal::Query(count) => {
                write!(f, "its scaling query calls for {count} instances")
            }
            ScalingSignal::Latency { ms, target_ms } => {
                write!(f, "its latency is {ms} ms, and the target is {target_ms} ms")
            }
        }
    }
}

impl JobEvent {
    pub fn name(&self) -> &'static str {
        match self {
            JobEvent::Placed { .. } => "task_placed",
            JobEvent::Lost { .. } => "task_lost",
            JobEvent::Delayed { .. } => "task_delayed",
            JobEvent::StopRequested { .. } => "task_leaves",
            JobEvent::Pruned { .. } => "job_forgotten",
            JobEvent::Reserved { .. } => "resources_granted",
            JobEvent::Released { .. } => "resources_returned",
            JobEvent::Replaced { .. } => "task_replaced",
            JobEvent::Moved { .. } => "task_moved",
            JobEvent::Rebalanced { .. } => "task_rebalanced",
            JobEvent::MoveWithdrawn { .. } => "task_move_withdrawn",
            JobEvent::Scaled { .. } => "service_resized",
            JobEvent::ScaleUpIneffective { .. } => "service_grew_in_vain",
            JobEvent::Surplus { .. } => "task_surplus",
            JobEvent::Updated { .. } => "service_updated",
            JobEvent::RollingBack { .. } => "service_returns",
            JobEvent::RunSubmitted { .. } => "run_submitted",
            JobEvent::RunSkipped { .. } => "run_skipped",
            JobEvent::ReleaseSubmitted { .. } => "release_submitted",
            JobEvent::ReleaseSucceeded { .. } => "release_succeeded",
            JobEvent::ReleaseFailed { .. } => "release_failed",
            JobEvent::RunChanged { .. } => "application_run",
            JobEvent::StepChanged { .. } => "application_step",
            JobEvent::NodesChanged { .. } => "service_nodes_changed",
            JobEvent::Assigned { .. } => "task_assigned",
            JobEvent::Failover { event, .. } => event.name(),
            JobEvent::Started { .. } => "task_began",
            JobEvent::Adopted { .. } => "task_adopted",
            JobEvent::Orphaned { .. } => "task_outlived",
            JobEvent::Ended { .. } => "task_ended",
        }
    }

    /// Returns the job, task and node that the event concerns.
    pub(crate) fn subject(&self) -> (Option<&str>, Option<u32>, Option<&str>) {
        match self {
            JobEvent::Placed { job, task, node, .. }
            | JobEvent::Lost { job, task, node, .. }
            | JobEvent::Delayed { job, task, node, .. }
            | JobEvent::StopRequested { job, task, node, .. }
            | JobEvent::Replaced { job, task, node, .. }
            | JobEvent::Moved { job, task, node }
            | JobEvent::Rebalanced { job, task, node, .. }
            | JobEvent::MoveWithdrawn { job, task, node }
            | JobEvent::Surplus { job, task, node }
            | JobEvent::Assigned { job, task, node }
            | JobEvent::Started { job, task, node }
            | JobEvent::Adopted { job, task, node }
            | JobEvent::Orphaned { job, task, node }
            | JobEvent::Ended { job, task, node, .. } => (Some(job), Some(*task), Some(node)),
            JobEvent::Pruned { job }
            | JobEvent::RunSubmitted { job, .. }
            | JobEvent::RunSkipped { job, .. }
            | JobEvent::ReleaseSubmitted { job, .. }
            | JobEvent::ReleaseSucceeded { job, .. }
            | JobEvent::ReleaseFailed { job, .. }
            | JobEvent::StepChanged { job, .. }
            | JobEvent::NodesChanged { job, .. }
            | JobEvent::Updated { job, .. }
            | JobEvent::RollingBack { job, .. }
            | JobEvent::ScaleUpIneffective { job, .. }
            | JobEvent::Scaled { job, .. } => (Some(job), None, None),
            JobEvent::RunChanged { .. } => (None, None, None),
            JobEvent::Failover { node, .. }
            | JobEvent::Reserved { node, .. }
            | JobEvent::Released { node, .. } => (None, None, Some(node)),
        }
    }
}

/// Formats the allocated GPUs and ports for a log message.
fn format_extras(extras: &ExtraAllocation) -> String {
    let gpus = extras.gpus.iter().map(|part| format!("GPU {}", part.id));
    let ports = extras.ports.iter().map(|port| format!("port {port}"));
    let parts: Vec<String> = gpus.chain(ports).collect();
    if parts.is_empty() { String::new() } else { format!(" with {}", parts.join(", ")) }
}

/// Explains the choice of a node. `data_nodes` lists the nodes that hold the task's data.
fn placement_reason(node: &str, data_nodes: &[String]) -> String {
    let default_reason = "the highest-ranked node with capacity";
    if data_nodes.iter().any(|holder| holder == node) {
        "the node has the task's data".into()
    } else if data_nodes.is_empty() {
        default_reason.into()
    } else {
        format!(
            "{default_reason}; the task's data is on {}, where the task cannot start now",
            data_nodes.join(", ")
        )
    }
}

fn stop_reason(reason: &StopReason) -> String {
    let StopReason::Preempted { preemptor } = reason else { return "its job was stopped".into() };
    match preemptor {
        Preemptor::Job { name } => format!("preempted by {name}"),
        Preemptor::Update { job, .. } => format!("a new instance of {job} replaces it"),
        Preemptor::Drain => "its node is drained with --now".into(),
        Preemptor::Shutdown => "its machine shuts down".into(),
        Preemptor::Restart => "a user restarts it".into(),
        Preemptor::Hang => "it hangs".into(),
        Preemptor::Leak => "it is running out of memory".into(),
        Preemptor::VolumeChange => "preempted by a change of its volume".into(),
    }
}

impl fmt::Display for JobEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JobEvent::Placed { job, task, node, extras, near } => {
                let with = format_extras(extras);
                let reason = placement_reason(node, near);
                write!(f, "{job}/{task} is placed on {node}{with}: {reason}")
            }
            JobEvent::Reserved { owner, node, extras } => {
                let (with, why) = (format_extras(extras), "the highest-ranked node with capacity");
                write!(f, "{owner:?} reserved resources on {node}{with}: {why}")
            }
            JobEvent::Released { owner, node } => {
                let reason = "it released them, or its session ended";
                write!(f, "{owner:?} no longer holds resources on {node}: {reason}")
            }
            JobEvent::Lost { job, task, node, rescheduled } => {
                let never = "not rescheduling it, because it was lost too many times";
                let next = if *rescheduled { "rescheduling it" } else { never };
                write!(f, "{job}/{task} was lost when the session of {node} ended: {next}")
            }
            JobEvent::Delayed { job, task, delay, wait_ms, .. } => {
                let lost = delay.lost_workers;
                let total = delay.workers;
                let s = wait_ms.div_ceil(1_000);
                write!(f, "rescheduling of {job}/{task} is delayed by {s} s: ")?;
                write!(f, "{lost} of {total} workers were lost at once")
            }
            JobEvent::StopRequested { job, task, node, reason } => {
                write!(f, "{job}/{task} on {node} is stopping: {}", stop_reason(reason))
            }
            JobEvent::Failover { volumes, node, event } => {
                write!(f, "{} on {node}: {event}", volumes.join(", "))
            }
            JobEvent::Pruned { job } => {
                write!(f, "job {job} is pruned: it has ended, and there are too many finished jobs")
            }
            JobEvent::Replaced { job, task, node, change } => {
                write!(f, "{job}/{task} on {node} is stopping: {change} replaces it")
            }
            JobEvent::Moved { job, task, node } => {
                write!(f, "{job}/{task} on {node} is stopping, to move to another node")
            }
            JobEvent::Rebalanced {
                job,
                task,
                node,
                rebalancing: Rebalancing { reason, to, .. },
            } => {
                write!(f, "{job}/{task} moves from {node} to {to}: {reason}")
            }
            JobEvent::MoveWithdrawn { job, task, node } => {
                write!(f, "{job}/{task} stays on {node}: its replacement has not stayed healthy")
            }
            JobEvent::Scaled { job, from, to, signal } => {
                write!(f, "{job} scales from {from} to {to} instances: {signal}")
            }
            JobEvent::ScaleUpIneffective { job, count } => {
                let hint = "check whether a service that it calls is the bottleneck";
                write!(f, "{job} did not get faster with {count} instances: {hint}")
            }
            JobEvent::Surplus { job, task, node } => {
                write!(f, "{job}/{task} on {node} is stopping: it is no longer needed")
            }
            JobEvent::Updated { job, label, .. } => {
                write!(f, "all instances of {job} are healthy with {label}")
            }
            JobEvent::RollingBack { job, setback, failed } => {
                write!(f, "{job} {setback}: {}", failed.describe(job))
            }
            JobEvent::RunSubmitted { job, run } => write!(f, "{job} is due: submitted {run}"),
            JobEvent::RunSkipped { run, reason, .. } => write!(f, "skipped {run}: {reason}"),
            JobEvent::ReleaseSubmitted { job, label } => {
                write!(f, "{label} of {job} waits for its release command")
            }
            JobEvent::ReleaseSucceeded { job, label } => {
                write!(f, "rolling out {label} of {job}: its release command succeeded")
            }
            JobEvent::ReleaseFailed { job, label, failed } => {
                write!(f, "{label} of {job} does not start: {}", failed.reason)
            }
            JobEvent::RunChanged { application, run, state, error } => {
                f.write_str(format!("{run} of {application}: {} {error}", state.name()).trim_end())
            }
            JobEvent::StepChanged { application, run, job, action, state } => {
                write!(f, "{run} of {application}: {job} ({}) {state}", action.name())
            }
            JobEvent::NodesChanged { job, count } => {
                write!(f, "{job} now runs on {count} machines")
            }
            JobEvent::Assigned { job, task, node } => {
                let others = "the job's other instances to be assigned";
                write!(f, "{job}/{task} is assigned to {node}, and waits for {others}")
            }
            JobEvent::Started { job, task, node } => write!(f, "{job}/{task} started on {node}"),
            JobEvent::Adopted { job, task, node } => {
                write!(f, "{job}/{task} continues on {node}: the node reconnected in time")
            }
            JobEvent::Orphaned { job, task, node } => {
                write!(f, "{job}/{task} on {node} is stopping: the node was disconnected too long")
            }
            JobEvent::Ended { job, task, node, end } => write!(f, "{job}/{task} on {node}: {end}"),
        }
    }
}
