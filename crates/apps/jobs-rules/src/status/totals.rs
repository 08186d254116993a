//! The totals of all jobs, which any member can compute from its local replica.

use crate::status::services::{crashing_services, pending_since, recovering_services};
use std::collections::BTreeSet;
use synod_jobs_placement::{Resources, explain, free_capacity, unschedulable};
use synod_jobs_records::{JobRecord, JobSnapshot};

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
    pub failing: Vec<(String, String, synod_jobs_records::RequestCounts)>,
    /// The status of each service.
    pub services: Vec<ServiceStatus>,
    /// The status of each active schedule.
    pub schedules: Vec<synod_jobs_records::ScheduleStatus>,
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

fn service_statuses(view: &JobSnapshot) -> Vec<ServiceStatus> {
    let services = view.jobs.values().map(|stored| &stored.record);
    let services =
        services.filter(|record| record.job.is_service && !record.stopped).take(SERVICES_MAX);
    let serving = view.serving_counts();
    let to_status = |record: &JobRecord| {
        let name = &*record.job.name;
        ServiceStatus {
            service: name.to_owned(),
            desired: view.desired_count(&record.job) as u32,
            healthy: serving.get(name).copied().unwrap_or(0),
            in_flight: view.in_flight(name),
        }
    };
    services.map(to_status).collect()
}

/// Returns totals over all jobs.
pub fn job_totals(view: &JobSnapshot, now_ms: u64) -> JobTotals {
    let state = view.cluster_state(now_ms);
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
        |stored: &&synod_jobs_records::Stored<JobRecord>| view.task_counts(&stored.record)[0] > 0;
    let jobs = view
        .jobs
        .values()
        .filter(has_pending_tasks)
        .map(|stored| pending_since(view, &stored.record));
    let pending_reservations =
        view.reservation_requests.iter().filter(|(id, _)| !view.reservations.contains_key(*id));
    let since_ms =
        jobs.chain(pending_reservations.map(|(_, stored)| stored.record.requested_ms)).min();
    let mut unplaceable: Vec<_> =
        unschedulable(&state).iter().map(|index| &state.pending[*index]).collect();
    let is_service =
        |name: &str| view.jobs.get(name).is_some_and(|stored| stored.record.job.is_service);
    unplaceable.sort_by_key(|request| !is_service(&request.job));
    let names: BTreeSet<&str> = unplaceable.iter().map(|request| &*request.job).collect();
    let blocked = state.pending.iter().filter(|request| names.contains(&*request.job));
    let describe = |request: &&synod_jobs_placement::PlacementRequest| {
        let explanation = view
            .describe_lost_volume(&request.job)
            .or_else(|| explain(&state, request)?.to_string().lines().next().map(str::to_owned));
        (request.job.clone(), explanation.unwrap_or_default())
    };
    let reported = unplaceable.iter().take(UNSCHEDULABLE_MAX);
    let jobs = reported.clone().map(|request| request.job.clone());
    let services = view.jobs.values().map(|stored| &stored.record);
    let incomplete = services.filter(|r| r.job.is_service && !r.stopped).filter(|record| {
        let [waiting, running, _, failed] = view.task_counts(record);
        waiting > 0 || running == 0 && failed > 0
    });
    JobTotals {
        incomplete: incomplete.take(SERVICES_MAX).map(|r| r.job.name.clone()).collect(),
        without_volume: jobs.filter(|job| view.describe_lost_volume(job).is_some()).collect(),
        nodes: state.offers.len(),
        running: view.grants.len() + view.reservations.len(),
        waiting: state.pending.iter().map(|request| request.tasks.len()).sum(),
        delayed: view.replacement_waits_ms(now_ms).count(),
        since_ms,
        crashing: crashing_services(view, now_ms),
        recovering: recovering_services(view, now_ms),
        failing: view.failing_instances(),
        services: service_statuses(view),
        schedules: view.schedule_statuses(),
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
