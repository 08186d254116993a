//! Acquiring and releasing locks.

use crate::backoff::jittered;
use crate::client::failed_over_status;
use crate::files::wait_for_failover;
use crate::{Client, Error, Mode, Sequencer};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_client::LockClient;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Delay before retrying on another endpoint.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum calls per acquisition left pending on unresponsive members.
const MAX_PENDING_CALLS: usize = 64;
/// Time by which a call may exceed the caller's timeout.
const TIMEOUT_SLACK: Duration = Duration::from_secs(5);

/// Timeout for acquiring a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Wait {
    /// Waits until the lock is free or the session ends.
    #[default]
    Forever,
    /// Waits at most this long, plus a few seconds if the cluster does not respond.
    AtMost(Duration),
    /// Fails immediately if the lock is not free.
    Never,
}

impl Wait {
    /// Returns the deadline for a call that starts now, if any.
    fn deadline(self) -> Option<Instant> {
        match self {
            Wait::Forever => None,
            Wait::AtMost(wait) => Instant::now().checked_add(wait),
            Wait::Never => Some(Instant::now()),
        }
    }

    /// Returns the hard deadline. It falls just after the acquire call's own deadline, because that
    /// call's error message is more useful.
    pub(crate) fn hard_deadline(self) -> Option<Instant> {
        self.deadline()?.checked_add(TIMEOUT_SLACK + RETRY_DELAY)
    }
}

/// Options for acquiring a lock.
#[derive(Clone, Debug, Default)]
pub struct LockOptions {
    /// Exclusive or shared.
    pub mode: Mode,
    /// Acquisition timeout.
    pub wait: Wait,
    /// Human-readable owner; defaults to the session's name if empty.
    pub owner: String,
    /// In an election, the value shown to observers.
    pub value: Bytes,
}

/// A session's lock acquisitions.
#[derive(Default)]
pub(crate) struct Acquisitions {
    /// Latest attempt number. It lets a retry find its own queue entry and never another call's.
    latest: AtomicU64,
    /// Cleanup progress of abandoned acquisitions.
    cleanups: Arc<watch::Sender<CleanupCounts>>,
}

/// An acquired lock, held while its session is safe and until it is released. Use its [`Sequencer`]
/// for fencing. Dropping it releases the lock in the background.
pub struct Lock {
    client: Client,
    sequencer: Sequencer,
    is_held: bool,
    runtime: Handle,
}

/// Counts of abandoned acquisitions.
#[derive(Clone, Copy, Default)]
struct CleanupCounts {
    /// Cleanups pending.
    pending: usize,
    /// Cleanups completed.
    done: u64,
}

impl Acquisitions {
    /// Continues a resumed session's numbering. The first acquisition reuses the last attempt
    /// number, so it takes over that queue entry, which may hold the lock.
    pub fn starting_after(count: u64) -> Acquisitions {
        Acquisitions { latest: AtomicU64::new(count.saturating_sub(1)), ..Acquisitions::default() }
    }

    /// Returns the number of acquisitions so far.
    pub fn count(&self) -> u64 {
        self.latest.load(Ordering::Relaxed)
    }

    /// Allocates an attempt number that is unique within the session.
    pub fn next(&self) -> u64 {
        self.latest.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns a guard that cleans up the call unless it is disarmed.
    pub fn guard(&self, client: &Client, request: v1::LockAcquireRequest) -> AcquireGuard {
        let client = client.clone();
        let cleanups = self.cleanups.clone();
        AcquireGuard { client, request: Some(request), cleanups, runtime: Handle::current() }
    }

    /// Returns the number of completed cleanups.
    pub fn cleanup_count(&self) -> u64 {
        self.cleanups.borrow().done
    }

    /// Waits for pending cleanups. Returns `false` if none is pending and the completed count still
    /// equals `cleanups_before`. (A cleanup may have finished while a response was in flight.)
    pub async fn wait_for_cleanups(&self, cleanups_before: u64) -> bool {
        let mut cleanups = self.cleanups.subscribe();
        let counts = *cleanups.borrow();
        if counts.pending == 0 {
            return counts.done != cleanups_before;
        }
        // Cannot fail: `self` owns the sender.
        let _ = cleanups.wait_for(|l| l.pending == 0).await;
        true
    }

    pub async fn acquire(
        &self,
        client: &Client,
        session: i64,
        name: &str,
        options: LockOptions,
    ) -> Result<Lock, Error> {
        let mode = match options.mode {
            Mode::Exclusive => v1::LockMode::Exclusive,
            Mode::Shared => v1::LockMode::Shared,
        };
        let request = v1::LockAcquireRequest {
            name: Bytes::copy_from_slice(name.as_bytes()),
            session,
            mode: mode.into(),
            r#try: options.wait == Wait::Never,
            wait_ms: 0,
            attempt: self.next(),
            owner: options.owner,
            value: options.value,
        };
        let deadline = options.wait.deadline();
        let mut guard = self.guard(client, request.clone());
        let acquiring = self.acquire_with_retry(client, request, deadline);
        let result = match deadline.and_then(|deadline| deadline.checked_add(TIMEOUT_SLACK)) {
            None => acquiring.await,
            Some(end) => tokio::time::timeout_at(end, acquiring).await.unwrap_or_else(|_| {
                Err(Error::Unavailable("timed out joining the lock's queue".into()))
            }),
        };
        // A call that got a definite answer needs no cleanup.
        if !matches!(result, Err(Error::Unavailable(_))) {
            guard.disarm();
        }
        let sequencer = result?.parse::<Sequencer>();
        let invalid_sequencer = |e| Error::Refused(Status::internal(format!("{e}")));
        let client = client.clone();
        let runtime = Handle::current();
        Ok(Lock {
            client,
            sequencer: sequencer.map_err(invalid_sequencer)?,
            is_held: true,
            runtime,
        })
    }

    /// Retries until a server gives a definite answer, and returns the sequencer.
    async fn acquire_with_retry(
        &self,
        client: &Client,
        mut request: v1::LockAcquireRequest,
        until: Option<Instant>,
    ) -> Result<String, Error> {
        let mut rounds = 0;
        let mut pending_calls = Vec::new();
        loop {
            if let Some(until) = until {
                let left = until.saturating_duration_since(Instant::now());
                request.wait_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
            }
            let (number, channel) = client.endpoints.current();
            let cleanups_before = self.cleanup_count();
            let attempt_request = request.clone();
            let mut call =
                Box::pin(async move { LockClient::new(channel).acquire(attempt_request).await });
            let done = tokio::select! {
                biased;
                done = &mut call => done,
                () = wait_for_failover(client, number) => {
                    // Dropping the call could give up our position in the queue, so keep it until a
                    // retry takes the position over.
                    pending_calls.truncate(MAX_PENDING_CALLS - 1);
                    pending_calls.push(call);
                    Err(failed_over_status())
                }
            };
            match client.record_outcome(number, done) {
                Ok(response) => return Ok(response.into_inner().sequencer),
                Err(Error::Unavailable(e)) => {
                    rounds += 1;
                    let timed_out = until.is_some_and(|until| Instant::now() >= until);
                    if timed_out && rounds >= client.endpoints.count() {
                        return Err(Error::Unavailable(e));
                    }
                    tokio::time::sleep(jittered(RETRY_DELAY)).await;
                }
                // The entry may belong to a call that was just cancelled.
                Err(Error::Refused(s)) if s.code() == Code::AlreadyExists => {
                    if !self.wait_for_cleanups(cleanups_before).await {
                        return Err(Error::Refused(s));
                    }
                }
                Err(e) => return Err(e),
            }
        }
    }
}

/// Guard for an acquire call with an unknown outcome. If the caller stops waiting, the session must
/// not hold the lock unknowingly.
pub(crate) struct AcquireGuard {
    client: Client,
    request: Option<v1::LockAcquireRequest>,
    cleanups: Arc<watch::Sender<CleanupCounts>>,
    runtime: Handle,
}

impl AcquireGuard {
    /// Disarms the guard because the outcome is known.
    pub fn disarm(&mut self) {
        self.request = None;
    }
}

impl Drop for AcquireGuard {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        let client = self.client.clone();
        let leaving = self.cleanups.clone();
        leaving.send_modify(|l| l.pending += 1);
        self.runtime.spawn(synod_task::boxed(async move {
            abandon(&client, v1::LockAcquireRequest { r#try: true, wait_ms: 0, ..request }).await;
            leaving
                .send_modify(|l| *l = CleanupCounts { pending: l.pending - 1, done: l.done + 1 });
        }));
    }
}

/// Takes over the call's queue entry (or creates one) in order to remove it, releasing the lock if
/// it was granted. Retries until a server gives a definite answer, because nothing else would free
/// the lock.
async fn abandon(client: &Client, request: v1::LockAcquireRequest) {
    let acquiring = |channel| {
        let request = request.clone();
        async move { LockClient::new(channel).acquire(request).await }
    };
    let mut backoff = RETRY_DELAY;
    loop {
        let result =
            match tokio::time::timeout(TIMEOUT_SLACK, client.call_with_retry(acquiring)).await {
                Ok(Ok(held)) => match held.sequencer.parse() {
                    Ok(sequencer) => release(client, &sequencer).await,
                    Err(_) => return,
                },
                Ok(Err(e)) => Err(e),
                Err(_) => Err(Error::Unavailable("the request timed out".into())),
            };
        if !matches!(result, Err(Error::Unavailable(_))) {
            return;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(TIMEOUT_SLACK);
    }
}

impl Lock {
    /// Returns the sequencer that proves ownership.
    pub fn sequencer(&self) -> &Sequencer {
        &self.sequencer
    }

    /// Returns the fencing token. For an exclusive lock, it is greater than that of every earlier
    /// holder.
    pub fn token(&self) -> i64 {
        self.sequencer.token
    }

    /// Waits until the servers report the lock lost: released with its sequencer, its key deleted,
    /// or its session ended. While no server responds, rely on the session's deadline instead.
    pub async fn lost(&self) {
        self.client.lost(&self.sequencer).await;
    }

    /// Releases the lock. Returns [`Error::Stale`] if it was already lost.
    pub async fn release(mut self) -> Result<(), Error> {
        let released = release(&self.client, &self.sequencer).await;
        // If unavailable, `Drop` retries in the background.
        self.is_held = matches!(released, Err(Error::Unavailable(_)));
        released
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.is_held {
            let client = self.client.clone();
            let sequencer = self.sequencer.clone();
            // If this fails, the lock is released when the session ends.
            self.runtime
                .spawn(synod_task::boxed(async move { release(&client, &sequencer).await }));
        }
    }
}

async fn release(client: &Client, sequencer: &Sequencer) -> Result<(), Error> {
    let sequencer = sequencer.to_string();
    let mut tries = 0;
    loop {
        tries += 1;
        let (number, channel) = client.endpoints.current();
        let release = v1::LockReleaseRequest { sequencer: sequencer.clone() };
        let done = LockClient::new(channel).release(release).await;
        match client.record_outcome(number, done) {
            Ok(_) => return Ok(()),
            // An earlier attempt may have released it, making the token stale.
            Err(Error::Stale(_)) if tries > 1 => return Ok(()),
            Err(Error::Unavailable(e)) if tries > 2 * client.endpoints.count() => {
                return Err(Error::Unavailable(e));
            }
            Err(Error::Unavailable(_)) => tokio::time::sleep(jittered(RETRY_DELAY)).await,
            Err(e) => return Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn response_older_than_last_cleanup_is_retried() {
        let acquisitions = Acquisitions::default();
        let before = acquisitions.cleanup_count();
        assert!(!acquisitions.wait_for_cleanups(before).await, "none was given up");
        acquisitions.cleanups.send_modify(|l| l.pending += 1);
        acquisitions.cleanups.send_modify(|l| *l = CleanupCounts { pending: 0, done: 1 });
        assert!(acquisitions.wait_for_cleanups(before).await, "one was, meanwhile");
        assert!(
            !acquisitions.wait_for_cleanups(acquisitions.cleanup_count()).await,
            "not since then"
        );
    }
}
