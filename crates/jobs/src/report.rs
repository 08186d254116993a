//! Cluster-wide job status, which any member can compute from its local replica.

use crate::{End, JobRecord, TaskState, View};
use serde::Serialize;
use std::collections::BTreeSet;
use synod_schedule::{Amounts, hopeless, left, why};

/// Maximum jobs in a report; the newest are kept.
const JOBS_MAX: usize = 200;
/// Maximum pending jobs that get an explanation.
const WHY_MAX: usize = 20;

/// The status of nodes, queues and jobs.
#[derive(Serialize, Clone, PartialEq, Debug, Default)]
pub struct Report {
    /// Each node's capacity.
    pub nodes: Vec<NodeReport>,
    /// Queues that hold resources or have settings.
    pub queues: Vec<QueueReport>,
    /// Jobs, newest first.
    pub jobs: Vec<JobReport>,
}

/// A node that accepts jobs.
#[derive(Serialize, Clone, PartialEq, Debug)]
pub struct NodeReport {
    /// Its name.
    pub node: String,
    /// The machine's total resources.
    pub whole: Amounts,
    /// The unallocated resources.
    pub free: Amounts,
}

/// A queue.
#[derive(Serialize, Clone, PartialEq, Debug)]
pub struct QueueReport {
    /// Its name.
    pub queue: String,
    /// Its current share of the cluster, 0 to 1.
    pub share: f64,
}

/// A job.
#[derive(Serialize, Clone, PartialEq, Debug)]
pub struct JobReport {
    /// Its name.
    pub job: String,
    /// A one-word status.
    pub state: &'static str,
    /// Its queue.
    pub queue: String,
    /// When it was submitted, Unix time, ms.
    pub submitted_ms: u64,
    /// Pending tasks.
    pub waiting: usize,
    /// Running tasks.
    pub running: usize,
    /// Running tasks whose health checks fail.
    pub unwell: usize,
    /// Succeeded tasks.
    pub done: usize,
    /// Failed tasks.
    pub failed: usize,
    /// The reason it is pending; empty if it is not, or if too many jobs are.
    pub why: String,
}

/// Totals over all jobs.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Load {
    /// Nodes that accept jobs.
    pub nodes: usize,
    /// Placed tasks and reservations.
    pub running: usize,
    /// Pending tasks and reservations.
    pub waiting: usize,
    /// The time the oldest of them became pending, Unix time, ms.
    pub since_ms: Option<u64>,
    /// The first few unschedulable jobs, services first, each with the reason.
    pub hopeless: Vec<(String, String)>,
    /// Pending tasks in all unschedulable jobs.
    pub hopeless_tasks: usize,
    /// Services with a crash-looping or unhealthy instance, each with a description.
    pub crashing: Vec<(String, String)>,
    /// Instances that fail most requests: service, instance name and request counts.
    pub failing: Vec<(String, String, crate::Answers)>,
    /// The status of each service.
    pub services: Vec<ServiceLoad>,
    /// The cluster's total resources.
    pub whole: Amounts,
    /// The unallocated resources.
    pub free: Amounts,
    /// Each queue's current share of the cluster, 0 to 1.
    pub queues: Vec<(String, f64)>,
}

/// The status of a service.
#[derive(Clone, PartialEq, Debug)]
pub struct ServiceLoad {
    /// Its name.
    pub service: String,
    /// The desired instance count.
    pub wanted: u32,
    /// Healthy instances of any version.
    pub well: usize,
    /// In-flight requests, if any balancer reports.
    pub open: Option<f64>,
}

/// Maximum services reported.
const SERVICES_MAX: usize = 500;
/// Maximum unschedulable jobs reported.
const HOPELESS_MAX: usize = 5;

impl View {
    /// Counts a job's pending, running, succeeded and failed tasks.
    pub fn counts(&self, job: &JobRecord) -> [usize; 4] {
        let mut counts = [0; 4];
        for number in 0..job.job.count {
            let place = match self.task(&job.job.name, number).map(|task| &task.state) {
                None | Some(TaskState::Waiting) if job.stopped => 3,
                None | Some(TaskState::Waiting) => 0,
                Some(TaskState::Granted { .. } | TaskState::Running { .. }) => 1,
                Some(TaskState::Ended { .. }) if job.job.stays && !job.stopped => 0,
                Some(TaskState::Ended { end, .. }) if end.is_success() => 2,
                // Being stopped is a service's normal end.
                Some(TaskState::Ended { end: End::Stopped, .. }) if job.job.stays => 2,
                Some(TaskState::Ended { .. }) => 3,
            };
            counts[place] += 1;
        }
        counts
    }

    /// Returns a job's one-word status from its task counts.
    pub fn word(job: &JobRecord, [waiting, running, _, failed]: [usize; 4]) -> &'static str {
        match (waiting, running, failed) {
            (_, 1.., _) if job.stopped => "stopping",
            (_, 1.., _) => "runs",
            (1.., ..) => "waits",
            _ if job.stopped => "stopped",
            (0, 0, 0) => "done",
            _ => "failed",
        }
    }

    /// Builds a report of the jobs that match `is_wanted`.
    pub fn report(&self, now_ms: u64, mut is_wanted: impl FnMut(&JobRecord) -> bool) -> Report {
        let state = self.state(now_ms);
        let left = left(&state);
        let node = |(offer, left): (&synod_schedule::Offer, &synod_schedule::NodeLeft)| {
            NodeReport { node: offer.node.clone(), whole: left.whole, free: left.free }
        };
        let mut all: Vec<_> = self.jobs.values().map(|known| &known.record).collect();
        all.retain(|job| is_wanted(job));
        all.sort_by_key(|job| std::cmp::Reverse(job.submitted_ms));
        let mut told = 0;
        let mut tell = |name: &str| {
            told += 1;
            let waits = state.waiting.iter().find(|request| request.job == name);
            let waits = waits.filter(|_| told <= WHY_MAX);
            waits.and_then(|waits| why(&state, waits)).map_or(String::new(), |why| why.to_string())
        };
        let job = |job: &JobRecord| {
            let counts = self.counts(job);
            let [waiting, running, done, failed] = counts;
            let is_unwell = |number: &u32| {
                self.task(&job.job.name, *number).is_some_and(|task| {
                    matches!(task.state, TaskState::Running { .. }) && !task.unwell.is_empty()
                })
            };
            JobReport {
                job: job.job.name.clone(),
                state: View::word(job, counts),
                queue: job.job.queue.clone(),
                submitted_ms: job.submitted_ms,
                waiting,
                running,
                unwell: (0..job.job.count).filter(is_unwell).count(),
                done,
                failed,
                why: if waiting > 0 { tell(&job.job.name) } else { String::new() },
            }
        };
        let queue = |(queue, share)| QueueReport { queue, share: share as f64 / 1e9 };
        Report {
            nodes: state.offers.iter().zip(&left.nodes).map(node).collect(),
            queues: left.queues.into_iter().map(queue).collect(),
            jobs: all.into_iter().take(JOBS_MAX).map(job).collect(),
        }
    }

    fn services_load(&self) -> Vec<ServiceLoad> {
        let stay = self.jobs.values().map(|known| &known.record);
        let stay = stay.filter(|record| record.job.stays && !record.stopped).take(SERVICES_MAX);
        let serving = self.serving();
        let load = |record: &JobRecord| {
            let name = &*record.job.name;
            ServiceLoad {
                service: name.to_owned(),
                wanted: record.job.count,
                well: serving.get(name).copied().unwrap_or(0),
                open: self.open_requests(name),
            }
        };
        stay.map(load).collect()
    }

    /// Returns totals over all jobs.
    pub fn load(&self, now_ms: u64) -> Load {
        let state = self.state(now_ms);
        let left = left(&state);
        // Count a machine once, even if several nodes share it.
        let mut machines: Vec<&str> = Vec::new();
        let (mut whole, mut free) = (Amounts::default(), Amounts::default());
        for (offer, node) in state.offers.iter().zip(&left.nodes) {
            if !machines.contains(&&*offer.machine) {
                machines.push(&offer.machine);
                (whole, free) = (whole.plus(&node.whole), free.plus(&node.free));
            }
        }
        let waits = |known: &&crate::Known<JobRecord>| self.counts(&known.record)[0] > 0;
        let jobs = self.jobs.values().filter(waits).map(|known| self.waits_since(&known.record));
        let asks = self.asks.iter().filter(|(id, _)| !self.held.contains_key(*id));
        let since_ms = jobs.chain(asks.map(|(_, known)| known.record.asked_ms)).min();
        let mut hopeless: Vec<_> = hopeless(&state).iter().map(|at| &state.waiting[*at]).collect();
        let stays = |name: &str| self.jobs.get(name).is_some_and(|known| known.record.job.stays);
        hopeless.sort_by_key(|request| !stays(&request.job));
        let names: BTreeSet<&str> = hopeless.iter().map(|request| &*request.job).collect();
        let in_vain = state.waiting.iter().filter(|request| names.contains(&*request.job));
        let lacks = |request: &&synod_schedule::Request| {
            let why = why(&state, request)
                .and_then(|why| why.to_string().lines().next().map(str::to_owned));
            (request.job.clone(), why.unwrap_or_default())
        };
        Load {
            nodes: state.offers.len(),
            running: state.running.len(),
            waiting: state.waiting.iter().map(|request| request.tasks.len()).sum(),
            since_ms,
            crashing: self.crashing(now_ms),
            failing: self.failing(),
            services: self.services_load(),
            hopeless: hopeless.iter().take(HOPELESS_MAX).map(lacks).collect(),
            hopeless_tasks: in_vain.map(|request| request.tasks.len()).sum(),
            whole,
            free,
            queues: left
                .queues
                .into_iter()
                .map(|(queue, share)| (queue, share as f64 / 1e9))
                .collect(),
        }
    }
}
