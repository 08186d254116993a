//! A node's drain request, and what holds it up. A draining node gets no new tasks.

use crate::state::snapshot::GrantKey;
use crate::volumes::stateful::returns_to_volumes;
use crate::{JobRecord, JobSnapshot};
use serde::{Deserialize, Serialize};
use synod_jobs_placement::{
    ClusterState, Constraint, Explanation, Operator, PlacementRequest, explain, plan,
};

/// The attribute added to a draining node's offer.
const ATTRIBUTE: (&str, &str) = ("drained", "yes");

/// A request to drain a node.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Drain {
    /// The start of the drain, Unix time, ms.
    #[serde(default)]
    pub since_ms: u64,
    /// Whether to also preempt batch tasks, which then restart elsewhere.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "now")]
    pub force: bool,
    /// Whether to stop instances with volumes, which then wait for the drain to end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leave_volumes: bool,
}

/// Returns the attribute that marks a draining node.
pub fn attribute() -> (String, String) {
    (ATTRIBUTE.0.into(), ATTRIBUTE.1.into())
}

/// Returns the constraint that excludes draining nodes.
pub(crate) fn not_draining() -> Constraint {
    let (attribute, value) = attribute();
    Constraint { attribute, operator: Operator::IsNot, value }
}

impl JobSnapshot {
    /// Returns whether this instance is on a draining node and has to stop before its replacement
    /// starts. It must not stop unless there is capacity for the replacement.
    pub fn must_stop_to_move(&self, (node, job, _): &GrantKey) -> bool {
        let is_stop_first_service = |r: &JobRecord| {
            r.job.is_service && !r.job.every_node && r.job.volumes.is_empty() && self.stops_first(r)
        };
        self.drains.contains_key(node)
            && self.jobs.get(job).is_some_and(|known| is_stop_first_service(&known.record))
    }

    /// Returns the cluster state after an instance stops, and the placement request for its
    /// replacement.
    pub fn state_after_stop(
        &self,
        (_, job, task): &GrantKey,
        now_ms: u64,
    ) -> Option<(ClusterState, PlacementRequest)> {
        let stored_job = self.jobs.get(job)?;
        let mut state = self.cluster_state(now_ms);
        state
            .running
            .retain(|other| other.is_reservation || other.job != *job || other.task != *task);
        let request =
            self.request(&stored_job.record.job, vec![*task], stored_job.written().unsigned_abs());
        if returns_to_volumes(&self.jobs, &self.volumes, &request) {
            // An instance that returns to its volumes is placed before all other requests.
            state.pending.clear();
        }
        Some((state, request))
    }

    /// Returns whether an instance could be placed elsewhere if it stopped now, without taking the
    /// capacity of a task that is about to start.
    pub fn has_capacity_elsewhere(&self, grant_key: &GrantKey, now_ms: u64) -> bool {
        let Some((mut state, request)) = self.state_after_stop(grant_key, now_ms) else {
            return false;
        };
        let first_drained = state.pending.len();
        let others = plan(&state, usize::MAX).placements.len();
        state.pending.push(request);
        let plan = plan(&state, usize::MAX);
        let placed = plan.placements.iter().any(|grant_key| grant_key.request == first_drained);
        let preempts =
            plan.preemptions.iter().any(|preemption| preemption.request == first_drained);
        (placed || preempts) && plan.placements.len() >= others + usize::from(placed)
    }

    /// Returns whether the desired version would be placed if this instance stopped now.
    pub fn has_capacity_for_update(&self, grant_key: &GrantKey, now_ms: u64) -> bool {
        let Some((mut state, request)) = self.state_after_stop(grant_key, now_ms) else {
            return false;
        };
        let request_index = state.pending.len();
        state.pending.push(request);
        let plan = plan(&state, usize::MAX);
        plan.placements.iter().any(|grant_key| grant_key.request == request_index)
            || plan.preemptions.iter().any(|preemption| preemption.request == request_index)
    }

    /// Explains why a stop-first update leaves an old instance running, if there is no capacity for
    /// the new version.
    pub fn explain_blocked_update(&self, job: &str, now_ms: u64) -> Option<Explanation> {
        if let Some(found) = &self.blocked_reasons {
            return found.get(job)?.update.clone();
        }
        let record = &self.jobs.get(job)?.record;
        if record.rollout.release.is_some() || !self.stops_first(record) {
            return None;
        }
        let (place, _) = self.grants.iter().find(|(place, grant)| {
            place.1 == job
                && grant.record.version != record.rollout.version
                && grant.record.stop_reason.is_none()
                && !self.has_capacity_for_update(place, now_ms)
        })?;
        let (mut state, request) = self.state_after_stop(place, now_ms)?;
        state.pending.push(request.clone());
        explain(&state, &request)
    }

    /// Explains why a stop-first instance keeps running on a draining node, if there is no capacity
    /// elsewhere.
    pub fn explain_blocked_drain(&self, job: &str, now_ms: u64) -> Option<Explanation> {
        if let Some(found) = &self.blocked_reasons {
            return found.get(job)?.drain.clone();
        }
        let (place, _) = self.grants.iter().find(|(place, grant)| {
            place.1 == job
                && grant.record.stop_reason.is_none()
                && self.must_stop_to_move(place)
                && !self.has_capacity_elsewhere(place, now_ms)
        })?;
        let (mut state, request) = self.state_after_stop(place, now_ms)?;
        state.pending.push(request.clone());
        explain(&state, &request)
    }

    /// Lists what still runs on a node: tasks as `job/number`, and reservations by owner.
    pub fn remaining_on(&self, node: &str) -> Vec<String> {
        let tasks = self.grants.keys().filter(|(grant_node, ..)| grant_node == node);
        let tasks = tasks.map(|(_, job, task)| format!("{job}/{task}"));
        let reservations = self.reservations.values().filter(|held| held.record.node == node);
        tasks
            .chain(reservations.map(|reservations| format!("{:?}", reservations.record.owner)))
            .collect()
    }
}
