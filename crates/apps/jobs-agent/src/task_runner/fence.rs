//! Renews the lease of a task whose volumes can [fail over](synod_jobs::model::volumes::standby::failover).
//!
//! **Invariant**: a lease begins before the linearizable read that finds the task's grant. It therefore ends
//! at most [`LEASE_MS`] after the grant, whatever delays this process.

use super::{Outcome, TaskCommand, TaskRunner};
use crate::container::bundle_dir;
use crate::shim::LaunchSpec;
use crate::shim_handle::ShimHandle;
use std::convert::Infallible;
use std::io;
use std::time::Duration;
use synod_jobs::model::state::keys;
use synod_jobs::{Job, StopReason, TaskRecord};
use synod_jobs_containers::FenceLease;
use synod_jobs_rules::standby::failover::LEASE_MS;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const READ_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(250);

impl TaskRunner {
    /// Returns a new lease, or `None` if the grant is gone.
    async fn lease(&self) -> io::Result<Option<FenceLease>> {
        let key = keys::grant(&self.shared.settings.name, &self.job, self.task);
        let lease = FenceLease::lasting(LEASE_MS);
        let read = timeout(READ_TIMEOUT, self.shared.client.read_all(&key)).await?;
        let (_, entries) = read.map_err(|e| io::Error::other(e.to_string()))?;
        let grant = entries.get(key.as_bytes());
        Ok(grant.is_some_and(|grant| grant.created == self.token).then_some(lease))
    }

    /// Gives a task with failover its first lease.
    pub(super) async fn add_fence(&self, job: &Job, spec: &mut LaunchSpec) -> io::Result<()> {
        if !job.has_failover() {
            return Ok(());
        }
        let network = spec.network.as_mut();
        let network = network.ok_or_else(|| io::Error::other("it has no network to fence"))?;
        let lease = loop {
            match self.lease().await {
                Err(_) if !self.shared.should_give_up() => sleep(RETRY_DELAY).await,
                answer => break answer?,
            }
        };
        network.fence = Some(lease.ok_or_else(|| io::Error::other("it has lost its grant"))?);
        Ok(())
    }

    async fn renew_leases(&self) -> Infallible {
        let mut is_failing = false;
        while let Some(lease) = self.lease().await.transpose() {
            let bundle = bundle_dir(&self.dir());
            let applied = synod_task::spawn_blocking(move || lease?.apply(&bundle)).await;
            let applied = applied.unwrap_or_else(|e| Err(io::Error::other(e)));
            if let (Err(e), false) = (&applied, is_failing) {
                let job = &*self.job;
                let task = self.task;
                tracing::warn!(job, task, error = %e, "cannot renew a task's lease; its network closes unless a retry succeeds");
            }
            is_failing = applied.is_err();
            sleep(if applied.unwrap_or(false) { RENEWAL_INTERVAL } else { RETRY_DELAY }).await;
        }
        std::future::pending().await
    }

    /// Supervises the task, and keeps its fence open meanwhile if it has one.
    pub(super) async fn attend(
        &self,
        job: &Job,
        previous: Option<&TaskRecord>,
        shim: ShimHandle,
        commands: &mut mpsc::Receiver<TaskCommand>,
        stop_reason: &mut Option<StopReason>,
    ) -> Outcome {
        tokio::select! {
            outcome = Box::pin(self.supervise(job, previous, shim, commands, stop_reason)) => outcome,
            never = Box::pin(self.renew_leases()), if job.has_failover() => match never {},
        }
    }
}
