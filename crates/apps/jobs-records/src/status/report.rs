//! Cluster-wide job status, which any member can compute from its local replica.

use crate::{JobRecord, JobSnapshot, RunEnd, TaskState};
use serde::Serialize;
use std::collections::BTreeSet;
use synod_jobs_placement::{Resources, explain, free_capacity, unschedulable};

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

/// Totals over all jobs.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct JobTotals {
    /// Nodes that accept jobs.
    pub nodes: usize,
    /// Placed tasks and reservations.
    pub running: usize,
    /// Pending tasks and reservations.
    pub waiting: usize,
    /// Lost instances whose replacement is delayed after a mass loss. They do not count as
    /// `waiting`.
    pub delayed: usize,
    /// The time the oldest pending task became pending, Unix time, ms.
    pub since_ms: Option<u64>,
    /// The first few unschedulable jobs, services first, each with the reason.
    pub unschedulable: Vec<(String, String)>,
    /// Those of them that have a volume on a node that is down.
    pub without_volume: Vec<String>,
    /// The services that have a pending instance, or none that runs.
    pub incomplete: Vec<String>,
    /// Pending tasks in all unschedulable jobs.
    pub unschedulable_tasks: usize,
    /// Services with a crash-looping or unhealthy instance, each with a description.
    pub crashing: Vec<(String, String)>,
    /// Services that are down while they start again after a fault, each with a description.
    pub recovering: Vec<(String, String)>,
    /// Instances that fail most requests: service, instance name and request counts.
    pub failing: Vec<(String, String, crate::RequestCounts)>,
    /// The status of each service.
    pub services: Vec<ServiceStatus>,
    /// The status of each active schedule.
    pub schedules: Vec<crate::ScheduleStatus>,
    /// The cluster's total resources.
    pub total: Resources,
    /// The unallocated resources.
    pub free: Resources,
    /// Each queue's current share of the cluster, 0 to 1.
    pub queues: Vec<(String, f64)>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct ServiceStatus {
    /// Its name.
    pub service: String,
    /// The desired instance count.
    pub desired: u32,
    /// Healthy instances of any version.
    pub healthy: usize,
    /// In-flight requests, if any balancer reports.
    pub in_flight: Option<f64>,
}

/// Maximum services reported.
const SERVICES_MAX: usize = 500;
/// Maximum unschedulable jobs reported.
const UNSCHEDULABLE_MAX: usize = 5;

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

    fn service_statuses(&self) -> Vec<ServiceStatus> {
        let services = self.jobs.values().map(|stored| &stored.record);
        let services =
            services.filter(|record| record.job.is_service && !record.stopped).take(SERVICES_MAX);
        let serving = self.serving_counts();
        let to_status = |record: &JobRecord| {
            let name = &*record.job.name;
            ServiceStatus {
                service: name.to_owned(),
                desired: self.desired_count(&record.job) as u32,
                healthy: serving.get(name).copied().unwrap_or(0),
                in_flight: self.in_flight(name),
            }
        };
        services.map(to_status).collect()
    }

    /// Returns totals over all jobs.
    pub fn totals(&self, now_ms: u64) -> JobTotals {
        let state = self.cluster_state(now_ms);
        let capacity = free_capacity(&state);
        // Count a machine once, even if several nodes share it.
        let mut machines: Vec<&str> = Vec::new();
        let mut total = Resources::default();
        let mut free = Resources::default();
        for (offer, node) in state.offers.iter().zip(&capacity.nodes) {
            if !machines.contains(&&*offer.machine) {
                machines.push(&offer.machine);
                (total, free) = (total.plus(&node.total), free.plus(&node.free));
            }
        }
        let has_pending_tasks =
            |stored: &&crate::Stored<JobRecord>| self.task_counts(&stored.record)[0] > 0;
        let jobs = self
            .jobs
            .values()
            .filter(has_pending_tasks)
            .map(|stored| self.pending_since(&stored.record));
        let pending_reservations =
            self.reservation_requests.iter().filter(|(id, _)| !self.reservations.contains_key(*id));
        let since_ms =
            jobs.chain(pending_reservations.map(|(_, stored)| stored.record.requested_ms)).min();
        let mut unplaceable: Vec<_> =
            unschedulable(&state).iter().map(|index| &state.pending[*index]).collect();
        let is_service =
            |name: &str| self.jobs.get(name).is_some_and(|stored| stored.record.job.is_service);
        unplaceable.sort_by_key(|request| !is_service(&request.job));
        let names: BTreeSet<&str> = unplaceable.iter().map(|request| &*request.job).collect();
        let blocked = state.pending.iter().filter(|request| names.contains(&*request.job));
        let describe = |request: &&synod_jobs_placement::PlacementRequest| {
            let explanation = self.describe_lost_volume(&request.job).or_else(|| {
                explain(&state, request)?.to_string().lines().next().map(str::to_owned)
            });
            (request.job.clone(), explanation.unwrap_or_default())
        };
        let reported = unplaceable.iter().take(UNSCHEDULABLE_MAX);
        let jobs = reported.clone().map(|request| request.job.clone());
        let services = self.jobs.values().map(|stored| &stored.record);
        let incomplete = services.filter(|r| r.job.is_service && !r.stopped).filter(|record| {
            let [waiting, running, _, failed] = self.task_counts(record);
            waiting > 0 || running == 0 && failed > 0
        });
        JobTotals {
            incomplete: incomplete.take(SERVICES_MAX).map(|r| r.job.name.clone()).collect(),
            without_volume: jobs.filter(|job| self.describe_lost_volume(job).is_some()).collect(),
            nodes: state.offers.len(),
            running: self.grants.len() + self.reservations.len(),
            waiting: state.pending.iter().map(|request| request.tasks.len()).sum(),
            delayed: self.replacement_waits_ms(now_ms).count(),
            since_ms,
            crashing: self.crashing_services(now_ms),
            recovering: self.recovering_services(now_ms),
            failing: self.failing_instances(),
            services: self.service_statuses(),
            schedules: self.schedule_statuses(),
            unschedulable: reported.map(describe).collect(),
            unschedulable_tasks: blocked.map(|request| request.tasks.len()).sum(),
            total,
            free,
            queues: capacity
                .queues
                .into_iter()
                .map(|(queue, share)| (queue, share as f64 / 1e9))
                .collect(),
        }
    }
}
