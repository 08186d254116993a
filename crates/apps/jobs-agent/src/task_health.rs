//! A running task's health, and the decision to restart an instance that hangs.

use crate::registration::{InstanceStatus, Registration};
use std::time::Duration;
use synod_client::Session;
use synod_jobs::model::services::rollout::HEALTHY_DEADLINE_MS;
use synod_jobs::{Job, TaskRecord, now_ms};
use tokio::time::Instant;

/// An instance without a port becomes healthy after running this long, so one that crashes at
/// startup never does.
const PORTLESS_START_MS: u64 = 1_000;
/// How often a node with a hung instance checks whether the cluster is reachable again.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A task's last known health.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskHealth {
    /// The time it became healthy, if it is.
    pub since_ms: Option<u64>,
    /// The health check's error.
    pub error: String,
    /// Whether its volumes are unloaded, and it is ready for its restore command.
    pub accepts_load: bool,
    pub is_primary: bool,
    /// The time it became unhealthy, if it is.
    failing_since: Option<Instant>,
    was_healthy: bool,
}

impl TaskHealth {
    /// Returns the health that a previous agent recorded.
    pub fn from_record(record: &TaskRecord) -> TaskHealth {
        let since_ms = record.healthy_ms;
        let error = record.health_error.clone();
        let was_healthy = since_ms.is_some();
        let is_primary = record.is_primary;
        TaskHealth { since_ms, error, was_healthy, is_primary, ..TaskHealth::default() }
    }

    /// Returns the health of an instance whose volumes are unloaded.
    pub fn unloaded(job: &Job, accepts_load: bool) -> TaskHealth {
        let error = match job.has_trial_variable() {
            true => {
                "a temporary copy without clients, which the cluster deletes after its operation"
            }
            false => {
                "it gets no clients until its dump is loaded. If that was interrupted, run `synod volume restore` or `synod backup recover` again"
            }
        };
        TaskHealth { error: error.into(), accepts_load, ..TaskHealth::default() }
    }

    pub fn with_check(&self, InstanceStatus { health, is_primary }: InstanceStatus) -> TaskHealth {
        let Some(status) = health else { return TaskHealth { is_primary, ..self.clone() } };
        let is_healthy = status.is_ok();
        let error = status.err();
        TaskHealth {
            since_ms: is_healthy.then(|| self.since_ms.unwrap_or_else(now_ms)),
            failing_since: error.is_some().then(|| self.failing_since.unwrap_or_else(Instant::now)),
            error: error.unwrap_or_default(),
            accepts_load: false,
            is_primary,
            was_healthy: self.was_healthy || is_healthy,
        }
    }

    /// Completes when the instance has been unhealthy for longer than its job allows. An instance
    /// that is still starting gets at least the rollout's health deadline.
    pub async fn wait_until_hung(&self, job: &Job, session: &Session) {
        let (Some(limit_ms), Some(since)) = (job.restart_unhealthy_ms, self.failing_since) else {
            return std::future::pending().await;
        };
        // A start may be migrating or recovering its data.
        if !self.was_healthy && job.writes_data() {
            return std::future::pending().await;
        }

        let limit_ms = if self.was_healthy { limit_ms } else { limit_ms.max(HEALTHY_DEADLINE_MS) };
        tokio::time::sleep_until(since + Duration::from_millis(limit_ms)).await;
        // Without the cluster, a recovery goes unnoticed and nothing can start a replacement.
        while !session.is_safe() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits for an instance's health to change. `starting` is the start time of an instance without a
/// port that is not healthy yet.
pub(crate) async fn next_health(
    instance: &mut Option<Registration>,
    starting: Option<u64>,
) -> InstanceStatus {
    match (instance, starting) {
        (Some(instance), _) => instance.status_changed().await,
        (None, Some(since_ms)) => {
            let left = PORTLESS_START_MS.saturating_sub(now_ms().abs_diff(since_ms));
            tokio::time::sleep(Duration::from_millis(left)).await;
            InstanceStatus { health: Some(Ok(())), is_primary: false }
        }
        (None, None) => std::future::pending().await,
    }
}
