//! Watches the jobs in a scope.

use crate::JobClient;
use std::time::Duration;
use synod_client::{Error, Mirror};
use synod_jobs_records::api::{ReadRequest, methods};
use synod_jobs_records::{Entries, JobError, JobSnapshot, Scope};
use tokio::sync::watch;

/// The initial and maximum long-poll timeouts, ms. A poll that ends without a change returns the
/// reasons why jobs are blocked.
const WAIT_MS_INITIAL: u64 = 500;
const WAIT_MS_MAX: u64 = 4_000;
/// If a node takes this much longer than the long-poll timeout, the watcher fails over to another
/// node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay between requests, per key in the scope, so that watching a large job stays cheap.
const DELAY_PER_KEY: Duration = Duration::from_micros(20);

struct Watcher {
    jobs: JobClient,
    request: ReadRequest,
    entries: Entries,
    /// Set when the watcher mirrors the keys directly instead of polling the job API.
    mirror: Option<Mirror>,
}

impl Watcher {
    /// Returns the state immediately on the first call, and then after each change or long-poll
    /// timeout.
    async fn next(&mut self) -> Result<JobSnapshot, JobError> {
        loop {
            if let Some(mirror) = &mut self.mirror {
                mirror.changed().await?;
                return Ok(JobSnapshot::from_entries(mirror.entries()));
            }
            let timeout = Duration::from_millis(self.request.wait_ms) + RESPONSE_TIMEOUT;
            let timeout = self.request.fingerprint.is_some().then_some(timeout);
            let response = self.jobs.call_within::<methods::Read>(&self.request, timeout).await?;
            let Some(entries) = response.complete(&self.entries) else {
                self.request.since = 0;
                continue;
            };
            let request = &mut self.request;
            let is_unchanged = request.fingerprint.as_ref() == Some(&response.fingerprint);
            request.wait_ms =
                if is_unchanged { WAIT_MS_MAX.min(2 * request.wait_ms) } else { WAIT_MS_INITIAL };
            request.fingerprint = Some(response.fingerprint.clone());
            (request.since, request.explain) = (response.revision, true);
            self.entries = entries;
            return Ok(response.into_snapshot(&self.entries));
        }
    }

    async fn publish(mut self, views: watch::Sender<JobSnapshot>) {
        while !views.is_closed() {
            match self.next().await {
                Ok(view) => drop(views.send_replace(view)),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
            tokio::time::sleep(DELAY_PER_KEY * self.entries.len() as u32).await;
        }
    }
}

impl JobClient {
    /// Returns a channel with the state of this client's scope and its updates. Waits while no node
    /// is available; any other error of the first read is returned.
    pub async fn watch(&self) -> Result<watch::Receiver<JobSnapshot>, JobError> {
        let mut watcher = Watcher {
            jobs: self.clone(),
            request: ReadRequest { scope: self.scope.clone(), ..ReadRequest::default() },
            entries: Entries::new(),
            mirror: (self.scope == Scope::All).then(|| self.follow()),
        };
        let first = loop {
            match watcher.next().await {
                Err(JobError::Cluster(Error::Unavailable(_))) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                first => break first?,
            }
        };
        let (sender, views) = watch::channel(first);
        synod_task::spawn(watcher.publish(sender));
        Ok(views)
    }
}
