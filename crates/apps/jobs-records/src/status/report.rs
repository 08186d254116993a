//! Cluster-wide job status, which any member can compute from its local replica.

use crate::{JobRecord, JobSnapshot, RunEnd, TaskState};
use serde::Serialize;
use synod_jobs_placement::{Resources, explain, free_capacity};

/// Maximum jobs in a report; the newest are kept.
const JOBS_MAX: usize = 200;
/// Maximum pending jobs that get an explanation.
const EXPLANATIONS_MAX: usize = 20;

/// The status of nodes, queues and jobs.
#[derive(Serialize, Clone, PartialEq, Debug, Default)]
pub struct ClusterReport {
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
    #[serde(rename = "whole")]
    pub total: Resources,
    /// The unallocated resources.
    pub free: Resources,
}

#[derive(Serialize, Clone, PartialEq, Debug)]
pub struct QueueReport {
    /// Its name.
    pub queue: String,
    /// Its current share of the cluster, 0 to 1.
    pub share: f64,
}

#[derive(Serialize, Clone, PartialEq, Debug)]
pub struct JobReport {
    /// Its name.
    pub job: String,
    /// A one-word status.
    pub state: &'static str,
    pub queue: String,
    /// When it was submitted, Unix time, ms.
    pub submitted_ms: u64,
    /// Pending tasks.
    pub waiting: usize,
    /// Running tasks.
    pub running: usize,
    /// Running tasks whose health checks fail.
    #[serde(rename = "unwell")]
    pub unhealthy: usize,
    /// Succeeded tasks.
    pub done: usize,
    /// Failed tasks.
    pub failed: usize,
    /// The reason it is pending; empty if it is not, or if too many jobs are.
    #[serde(rename = "why")]
    pub pending_reason: String,
}

impl JobSnapshot {
    /// Counts a job's pending, running, succeeded and failed tasks.
    pub fn task_counts(&self, job: &JobRecord) -> [usize; 4] {
        let mut counts = [0; 4];
        let count = if job.job.schedule.is_some() { 0 } else { job.job.count };
        for number in (0..count).filter(|number| !self.is_vacant(&job.job, *number)) {
            let index = match self.task(&job.job.name, number).map(|task| &task.state) {
                None | Some(TaskState::Waiting) if job.stopped => 3,
                None | Some(TaskState::Waiting) => 0,
                Some(TaskState::Granted { .. } | TaskState::Running { .. }) => 1,
                Some(TaskState::Ended { .. }) if self.is_pending(job, number) => 0,
                Some(TaskState::Ended { end, .. }) if end.is_success() => 2,
                // Being stopped is a service's normal end.
                Some(TaskState::Ended { end: RunEnd::Stopped, .. }) if job.job.is_service => 2,
                Some(TaskState::Ended { .. }) => 3,
            };
            counts[index] += 1;
        }
        if job.stopped {
            // The job is still stopping while a surplus instance drains.
            let is_surplus = |number| number >= count || self.is_vacant(&job.job, number);
            let job_grants = self.grants.keys().filter(|(_, name, _)| *name == job.job.name);
            counts[1] += job_grants.filter(|(.., number)| is_surplus(*number)).count();
        }
        counts
    }

    /// Returns a job's one-word status from its task counts.
    pub fn status_name(
        job: &JobRecord,
        [waiting, running, done, failed]: [usize; 4],
    ) -> &'static str {
        match (waiting, running, failed) {
            (_, 1.., _) if job.stopped => "stopping",
            (_, 1.., _) => "runs",
            (1.., ..) => "waits",
            _ if job.stopped => "stopped",
            _ if job.job.schedule.is_some() => "scheduled",
            (0, 0, 0) if job.job.is_service && done == 0 => "waits",
            (0, 0, 0) => "done",
            _ => "failed",
        }
    }

    /// Builds a report of the jobs that match `is_wanted`.
    pub fn report(
        &self,
        now_ms: u64,
        mut is_wanted: impl FnMut(&JobRecord) -> bool,
    ) -> ClusterReport {
        let state = self.cluster_state(now_ms);
        let capacity = free_capacity(&state);
        let node = |(offer, capacity): (
            &synod_jobs_placement::Offer,
            &synod_jobs_placement::NodeCapacity,
        )| {
            NodeReport { node: offer.node.clone(), total: capacity.total, free: capacity.free }
        };
        let mut jobs: Vec<_> = self.jobs.values().map(|stored| &stored.record).collect();
        jobs.retain(|job| is_wanted(job));
        jobs.sort_by_key(|job| std::cmp::Reverse(job.submitted_ms));
        let mut explained = 0;
        let mut describe = |name: &str| {
            explained += 1;
            let pending = state.pending.iter().find(|request| request.job == name);
            let pending = pending.filter(|_| explained <= EXPLANATIONS_MAX);
            pending
                .and_then(|pending| explain(&state, pending))
                .or_else(|| self.explain_pacing(name, now_ms))
                .map_or(String::new(), |reason| reason.to_string())
        };
        let job = |job: &JobRecord| {
            let counts = self.task_counts(job);
            let [waiting, running, done, failed] = counts;
            let is_unhealthy = |number: &u32| {
                self.task(&job.job.name, *number).is_some_and(|task| {
                    matches!(task.state, TaskState::Running { .. }) && !task.health_error.is_empty()
                })
            };
            JobReport {
                job: job.job.name.clone(),
                state: JobSnapshot::status_name(job, counts),
                queue: job.job.queue.clone(),
                submitted_ms: job.submitted_ms,
                waiting,
                running,
                unhealthy: (0..job.job.count).filter(is_unhealthy).count(),
                done,
                failed,
                pending_reason: if waiting > 0 { describe(&job.job.name) } else { String::new() },
            }
        };
        let queue = |(queue, share)| QueueReport { queue, share: share as f64 / 1e9 };
        ClusterReport {
            nodes: state.offers.iter().zip(&capacity.nodes).map(node).collect(),
            queues: capacity.queues.into_iter().map(queue).collect(),
            jobs: jobs.into_iter().take(JOBS_MAX).map(job).collect(),
        }
    }
}
