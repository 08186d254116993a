//! The record of a healthy instance's move, and whether a service is at rest.

use crate::{Grant, JobSnapshot};
use serde::{Deserialize, Serialize};
pub use synod_jobs_placement::MoveReason;

/// Says in a grant why its instance is moving.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Rebalancing {
    pub reason: MoveReason,
    /// The node that the scheduler would have chosen when the move began.
    pub to: String,
    /// When the move began, Unix time, ms.
    #[serde(default)]
    pub began_ms: u64,
    /// When it was given up. The instance then stays, and the mark keeps the move from being repeated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawn_ms: Option<u64>,
}

impl Rebalancing {
    pub fn new(reason: MoveReason, to: &str, now_ms: u64) -> Rebalancing {
        Rebalancing { reason, to: to.into(), began_ms: now_ms, withdrawn_ms: None }
    }

    pub fn is_active(&self) -> bool {
        self.withdrawn_ms.is_none()
    }

    pub fn was_withdrawn(&self, window_ms: u64, now_ms: u64) -> bool {
        self.withdrawn_ms.is_some_and(|at_ms| now_ms.abs_diff(at_ms) < window_ms)
    }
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
        let stays = |grant: &Grant| !grant.should_move && !grant.should_restart;
        own.all(|((.., task), grant)| *task < record.job.count && stays(&grant.record))
            && !record.rollout.in_progress
            && self.healthy_count(record) == record.job.count as usize
    }
}
