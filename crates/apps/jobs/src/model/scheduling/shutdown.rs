//! The order in which a machine that shuts down stops its tasks. It needs no quorum, because all
//! machines may shut down at once.

use core::time::Duration;
use synod_jobs_records::{Job, Preemptor, StopReason};

/// How long a stage can delay the next. Clouds cut the power after a minute or two, and the last
/// stage has the data.
pub const STAGE_TIMEOUT: Duration = Duration::from_secs(15);
/// The part of that time in which an instance finishes its requests.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A set of tasks that stop together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShutdownStage {
    /// Instances that elect a primary, which another machine takes over.
    Replicas,
    /// Tasks that may need the databases to finish their work.
    Clients,
    /// Services with data that take no requests from balancers. They may be clients or databases.
    Storage,
    /// Recognised databases.
    Databases,
}

impl ShutdownStage {
    pub const ORDER: [ShutdownStage; 4] =
        [Self::Replicas, Self::Clients, Self::Storage, Self::Databases];

    pub fn of(job: &Job) -> ShutdownStage {
        let has_data = job.owns_volumes() || job.written_host_paths().next().is_some();
        if job.primary_check().is_some() && job.count > 1 {
            Self::Replicas
        } else if !job.is_service {
            Self::Clients
        } else if job.own_volumes().any(|mount| job.database_in(mount).is_some()) {
            Self::Databases
        } else if has_data && (job.tcp || job.extras.ports.is_empty()) {
            Self::Storage
        } else {
            Self::Clients
        }
    }
}

/// Returns the reason that requeues a task, whatever its exit code and restart policy.
pub fn stop_reason() -> StopReason {
    StopReason::Preempted { preemptor: Preemptor::Shutdown }
}

pub fn is_cause_of(reason: &StopReason) -> bool {
    *reason == stop_reason()
}
