//! Spreads instances out again, after machines have been away.
//!
//! **Invariant**: an instance moves only if its replacement can be healthy before it stops.

use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::state::snapshot::GrantKey;
use crate::{Grant, JobSnapshot, JobWrite, Stored};
use std::ops::RangeInclusive;
use synod_client::{Change, Condition};
use synod_jobs_placement::plan;

/// The move of one instance.
pub struct Move {
    pub job: String,
    pub task: u32,
    pub from: String,
    /// The write that begins it. The scheduler does the rest.
    pub write: JobWrite,
}

impl JobSnapshot {
    /// Returns the revision at which the newest task was placed.
    pub fn last_placement(&self) -> i64 {
        self.grants.values().map(|grant| grant.created).max().unwrap_or(0)
    }

    /// Returns whether a service has exactly its instances, and all are healthy and stay where they are.
    pub fn is_at_rest(&self, job: &str) -> bool {
        let Some(record) = self.record(job).filter(|record| !record.stopped) else { return true };
        let mut own = self.grants.iter().filter(|((_, name, _), _)| name == job);
        own.all(|((.., task), grant)| *task < record.job.count && !grant.record.should_move)
            && !record.rollout.in_progress
            && self.healthy_count(record) == record.job.count as usize
    }

    /// Returns whether the scheduler would put an instance on a node that has fewer of its service, or as
    /// many and fewer tasks.
    fn has_better_node(&self, place @ (node, job, _): &GrantKey, now_ms: u64) -> bool {
        let Some((mut state, request)) = self.state_after_stop(place, now_ms) else { return false };
        state.pending = vec![request];
        let placement = plan(&state, 1).placements.pop();
        let chosen = placement.and_then(|one| self.offers.keys().nth(*one.nodes.first()?));
        let load = |node: &str| {
            let others = || self.grants.keys().filter(|other| other.0 == node && *other != place);
            (others().filter(|other| other.1 == *job).count(), others().count())
        };
        chosen.is_some_and(|chosen| load(chosen) < load(node))
    }

    /// Returns the next move among the instances that were placed at these revisions. A replacement is
    /// placed later, so the moves come to an end.
    pub fn next_move(&self, placed: &RangeInclusive<i64>, now_ms: u64) -> Option<Move> {
        let is_due = |(place, grant): &(&GrantKey, &Stored<Grant>)| {
            let is_movable = self.record(&place.1).is_some_and(|record| {
                let has_fixed_port =
                    record.job.extras.ports.iter().any(|port| port.number.is_some());
                record.job.is_service
                    && !record.stopped
                    && !self.stops_first(record)
                    && !has_fixed_port
            });
            placed.contains(&grant.created)
                && is_movable
                && !grant.record.extras.has_volumes()
                && self.is_at_rest(&place.1)
                && self.has_better_node(place, now_ms)
        };
        let ((from, job, task), grant) = self.grants.iter().find(is_due)?;
        let key = keys::grant(from, job, *task);
        let marked = Grant { should_move: true, ..grant.record.clone() };
        let write = JobWrite {
            conditions: vec![Condition::Modified(key.clone(), grant.modified)],
            changes: vec![Change::Put(key, encode(&marked), grant.session)],
            record: None,
        };
        Some(Move { job: job.clone(), task: *task, from: from.clone(), write })
    }
}
