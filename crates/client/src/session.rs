//! Sessions and their keep-alive loop.

use crate::backoff::{jittered, mean_delay};
use crate::election::{Candidacy, Candidate};
use crate::files::Files;
use crate::lock::{Acquisitions, Lock, LockOptions};
use crate::{CacheLimits, Client, Error};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::session_client::SessionClient;
use synod_kv_coordination::{SessionClock, SessionState};
use synod_task::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Effectively infinite, but small enough to add to any instant without overflow.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Maximum single sleep, because timers do not count time spent suspended.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// Polling interval for renewals that do not change the session's state.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const NO_RESPONSE: &str = "the stream ended without a response";

/// Options for opening a session.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    /// Human-readable name of the owner.
    pub name: String,
    /// Time for which the servers keep the session without a renewal.
    pub ttl: Duration,
    /// Time for which the session's locks stay blocked after it expires (not after a release).
    /// Protects resources that do not check sequencers.
    pub lock_delay: Duration,
    /// Time for which a session in jeopardy keeps trying to renew.
    pub grace: Duration,
    /// Maximum renewal interval, for failure detectors that judge liveness by the timing of
    /// renewals.
    pub heartbeat: Option<Duration>,
    /// Limits of the file cache.
    pub cache: CacheLimits,
}

impl Default for SessionOptions {
    fn default() -> SessionOptions {
        SessionOptions {
            name: String::new(),
            ttl: Duration::from_secs(12),
            lock_delay: Duration::ZERO,
            grace: Duration::from_secs(45),
            heartbeat: None,
            cache: CacheLimits::default(),
        }
    }
}

impl SessionOptions {
    /// Returns the defaults: 12 s TTL, 45 s grace period, no lock-delay.
    pub fn named(name: &str) -> SessionOptions {
        SessionOptions { name: name.into(), ..SessionOptions::default() }
    }
}

/// A detached session that another process can resume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeftSession {
    /// Session ID.
    pub id: i64,
    /// Number of lock acquisitions so far.
    pub acquisitions: u64,
}

/// A session. Its locks and other holdings are valid while it is [`SessionState::Safe`].
pub struct Session {
    client: Client,
    id: i64,
    shared: Arc<SessionShared>,
    renew_task: tokio::task::JoinHandle<()>,
    acquisitions: Acquisitions,
    cache: CacheLimits,
    files: OnceLock<Files>,
}

fn new_clock(options: &SessionOptions, sent_ms: u64, ttl_s: i64) -> SessionClock {
    let grace_ms = options.grace.min(FOREVER).as_millis() as u64;
    let clock = SessionClock::new(sent_ms, ttl_s as u64 * 1_000, grace_ms);
    match options.heartbeat {
        Some(heartbeat) => clock.with_heartbeat(heartbeat.as_millis() as u64),
        None => clock,
    }
}

/// Returns the time since boot, including time spent suspended, which the servers count but Tokio's
/// clock does not.
fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    // On macOS, this clock goes on during sleep.
    #[cfg(not(target_os = "linux"))]
    let clock = rustix::time::ClockId::Monotonic;
    let now = rustix::time::clock_gettime(clock);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Returns the milliseconds since boot, including time spent suspended. All processes on a machine
/// share this clock.
pub fn since_boot_ms() -> u64 {
    since_boot().as_millis() as u64
}

/// State shared by the session's tasks.
pub(crate) struct SessionShared {
    /// Start time, measured by [`since_boot`].
    started: Duration,
    clock: Mutex<SessionClock>,
    /// See [`Session::align_renewals`].
    is_aligned: AtomicBool,
    state: watch::Sender<SessionState>,
}

impl SessionShared {
    fn clock(&self) -> MutexGuard<'_, SessionClock> {
        self.clock.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn now_ms(&self) -> u64 {
        since_boot().saturating_sub(self.started).as_millis() as u64
    }

    /// See [`Session::is_safe`].
    pub fn is_safe(&self) -> bool {
        // Check the clock too: after a process pause, the task that updates the state may lag.
        let now = self.now_ms();
        let clock = self.clock();
        clock.state() == SessionState::Safe && now < clock.deadline_ms()
    }

    /// Sleeps until `ms` on the session's clock, or slightly longer after a suspend.
    async fn sleep_until(&self, ms: u64) {
        loop {
            let left = Duration::from_millis(ms.saturating_sub(self.now_ms()));
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(MAX_SLEEP)).await;
        }
    }

    /// See [`Session::closer_than`].
    async fn closer_than(&self, margin_ms: u64) {
        let mut state = self.state.subscribe();
        loop {
            let stop = self.clock().deadline_ms().saturating_sub(margin_ms);
            let is_due = stop <= self.now_ms();
            if is_due || *state.borrow_and_update() != SessionState::Safe {
                return;
            }
            tokio::select! {
                () = self.sleep_until(stop) => {}
                // The servers may end the session long before its deadline.
                _ = state.changed() => {}
            }
        }
    }

    /// See [`Session::kill_margin`].
    fn kill_margin_ms(&self) -> u64 {
        (self.clock().ttl_ms() / 10).min(500)
    }

    /// Waits until the session is safe with enough margin to start work. Returns `false` if it
    /// expires.
    pub async fn wait_until_safe(&self) -> bool {
        let mut state = self.state.subscribe();
        let margin = self.kill_margin_ms();
        while !self.is_safe() || self.now_ms() + margin >= self.clock().deadline_ms() {
            if *state.borrow_and_update() == SessionState::Expired {
                return false;
            }
            // A renewal just after the deadline may not trigger a state change.
            let _ = tokio::time::timeout(RETRY_DELAY, state.changed()).await;
        }
        true
    }

    fn publish(&self, state: Option<SessionState>) {
        if let Some(state) = state {
            self.state.send_replace(state);
        }
    }
}

impl Session {
    pub(crate) fn open(
        client: Client,
        options: SessionOptions,
        parent_session: i64,
    ) -> BoxFuture<'static, Result<Session, Error>> {
        Box::pin(async move {
            let open = v1::SessionOpenRequest {
                ttl_s: options.ttl.as_secs_f64().ceil() as i64,
                lock_delay_s: options.lock_delay.as_secs_f64().ceil() as i64,
                name: options.name.clone(),
                within: parent_session,
            };
            let started = since_boot();
            // Safe to retry: an orphaned session simply expires.
            let opening = |channel| {
                let open = open.clone();
                async move {
                    // Record the send time per attempt: the TTL counts from the one that succeeds.
                    let sent_ms = (since_boot() - started).as_millis() as u64;
                    let opened = SessionClient::new(channel).open(open).await;
                    opened.map(|response| response.map(|opened| (sent_ms, opened)))
                }
            };
            let (sent_ms, opened) = client.call_with_retry(opening).await?;
            let clock = new_clock(&options, sent_ms, opened.ttl_s);
            let left = LeftSession { id: opened.session, acquisitions: 0 };
            Ok(Session::start(client, left, started, clock, options.cache))
        })
    }

    /// Resumes a session that another process detached.
    pub(crate) async fn resume(
        client: Client,
        left: LeftSession,
        options: SessionOptions,
    ) -> Result<Session, Error> {
        let started = since_boot();
        let renewing = |channel| async move {
            let sent_ms = (since_boot() - started).as_millis() as u64;
            let request = v1::SessionKeepAliveRequest { session: left.id };
            let mut client = SessionClient::new(channel);
            let mut renewals = client.keep_alive(tokio_stream::once(request)).await?.into_inner();
            let response = renewals.message().await?;
            let response = response.ok_or_else(|| Status::unavailable(NO_RESPONSE))?;
            Ok(tonic::Response::new((sent_ms, response.ttl_s)))
        };
        let (sent_ms, ttl_s) = client.call_with_retry(renewing).await?;
        if ttl_s == 0 {
            return Err(Error::SessionOver);
        }
        let clock = new_clock(&options, sent_ms, ttl_s);
        Ok(Session::start(client, left, started, clock, options.cache))
    }

    fn start(
        client: Client,
        LeftSession { id, acquisitions }: LeftSession,
        started: Duration,
        clock: SessionClock,
        cache: CacheLimits,
    ) -> Session {
        let shared = Arc::new(SessionShared {
            started,
            clock: Mutex::new(clock),
            is_aligned: AtomicBool::new(false),
            state: watch::Sender::new(SessionState::Safe),
        });
        let renew_task = synod_task::spawn(keep_alive(client.clone(), id, shared.clone()));
        let acquisitions = Acquisitions::starting_after(acquisitions);
        Session { client, id, shared, renew_task, acquisitions, cache, files: OnceLock::new() }
    }

    /// Detaches without closing the session. A process that resumes it before it expires keeps
    /// everything attached to it.
    pub fn leave(self) -> LeftSession {
        LeftSession { id: self.id, acquisitions: self.acquisitions.count() }
    }

    /// Renews the session at the same instants as this machine's other aligned sessions, and never later
    /// than otherwise. The servers then commit these renewals with one write to their disks.
    pub fn align_renewals(&self) {
        self.shared.is_aligned.store(true, Ordering::Relaxed);
    }

    /// Returns the session ID, which is also a lease ID for attaching keys.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Returns whether the session's holdings can be relied on right now.
    pub fn is_safe(&self) -> bool {
        self.shared.is_safe()
    }

    /// Returns the cluster's files, read through the session's cache. Must be called within a Tokio
    /// runtime.
    pub fn files(&self) -> &Files {
        let open = || Files::new(self.client.clone(), self.id, self.shared.clone(), self.cache);
        self.files.get_or_init(open)
    }

    /// Subscribes to the last reported state. Check [`Session::is_safe`] before acting on it.
    pub fn state(&self) -> watch::Receiver<SessionState> {
        self.shared.state.subscribe()
    }

    /// Returns the time until which the session is safe without another renewal.
    pub fn deadline(&self) -> Instant {
        let deadline = self.shared.clock().deadline_ms();
        Instant::now() + Duration::from_millis(deadline.saturating_sub(self.shared.now_ms()))
    }

    /// Waits until less than `margin` remains before the deadline, or the session is no longer
    /// safe. Work that takes `margin` to stop must be stopped then.
    pub async fn closer_than(&self, margin: Duration) {
        self.shared.closer_than(margin.as_millis() as u64).await;
    }

    /// Returns the time reserved for killing a process: a tenth of the TTL, at most 500 ms.
    pub fn kill_margin(&self) -> Duration {
        Duration::from_millis(self.shared.kill_margin_ms())
    }

    /// Returns the time, by [`since_boot_ms`], until which a dependent process may run without
    /// another renewal: the deadline minus half of [`Session::kill_margin`].
    pub fn may_run_until_ms(&self) -> u64 {
        // Read this clock first, so that a pause between the two reads only shortens the result.
        let now = since_boot_ms();
        let left = self.deadline().saturating_duration_since(Instant::now());
        let left = left.saturating_sub(self.kill_margin() / 2);
        // The servers may end the session long before its deadline.
        let left = if self.is_safe() { left } else { Duration::ZERO };
        now + left.as_millis() as u64
    }

    /// Waits until the session is in jeopardy or has ended.
    pub async fn in_doubt(&self) {
        let mut state = self.state();
        // Cannot fail: `self` owns the sender.
        let _ = state.wait_for(|s| *s != SessionState::Safe).await;
    }

    /// Waits until the session has ended.
    pub async fn over(&self) {
        let mut state = self.state();
        let _ = state.wait_for(|s| *s == SessionState::Expired).await;
    }

    /// Acquires an exclusive lock, waiting until it is free.
    pub async fn lock(&self, name: &str) -> Result<Lock, Error> {
        self.lock_with(name, LockOptions::default()).await
    }

    /// Acquires a lock. A session has one entry per lock queue, so a second call for a lock that it
    /// holds or awaits is rejected. Dropping the future leaves the queue in the background.
    ///
    /// Succeeds only while the session is safe. A lock granted in jeopardy may already be lost, so
    /// the call then waits until the session is renewed or ends.
    pub async fn lock_with(&self, name: &str, options: LockOptions) -> Result<Lock, Error> {
        let end = options.wait.hard_deadline();
        let acquire = async {
            let lock = self.acquisitions.acquire(&self.client, self.id, name, options).await?;
            // On failure, dropping `lock` releases it in the background.
            self.wait_until_safe().await.then_some(lock).ok_or(Error::SessionOver)
        };
        let timeout = async {
            match end {
                Some(end) => tokio::time::sleep_until(end).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            lock = acquire => lock,
            () = self.over() => Err(Error::SessionOver),
            () = timeout => Err(Error::Unavailable("the session could not be renewed in time".into())),
        }
    }

    /// Registers as a candidate in an election. The best healthy candidate becomes leader through
    /// [`Candidate::campaign`]. A dropped candidate withdraws in the background.
    pub async fn stand(&self, name: &str, candidacy: Candidacy) -> Result<Candidate<'_>, Error> {
        Candidate::stand(self, name, candidacy).await
    }

    /// See [`SessionShared::wait_until_safe`].
    pub(crate) async fn wait_until_safe(&self) -> bool {
        self.shared.wait_until_safe().await
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn acquisitions(&self) -> &Acquisitions {
        &self.acquisitions
    }

    /// Closes the session and releases everything it holds.
    pub fn close(self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move {
            self.renew_task.abort();
            let close = v1::SessionCloseRequest { session: self.id };
            let closing = |channel| async move { SessionClient::new(channel).close(close).await };
            match self.client.call_with_retry(closing).await {
                // An earlier attempt may have succeeded.
                Ok(_) | Err(Error::SessionOver) => Ok(()),
                Err(e) => Err(e),
            }
        })
    }
}

impl Drop for Session {
    /// Without [`Session::close`], the session lives until its TTL expires.
    fn drop(&mut self) {
        self.renew_task.abort();
    }
}

/// A keep-alive stream to one member. Each request gets one response, in order.
struct KeepAliveStream {
    /// Endpoint index.
    endpoint: usize,
    requests: mpsc::Sender<v1::SessionKeepAliveRequest>,
    responses: Streaming<v1::SessionKeepAliveResponse>,
}

impl KeepAliveStream {
    /// Opens a stream to the current endpoint and sends the first request.
    async fn open(
        client: &Client,
        request: v1::SessionKeepAliveRequest,
    ) -> Result<KeepAliveStream, Error> {
        let (endpoint, channel) = client.endpoints.current();
        let (requests, rx) = mpsc::channel(1);
        let _ = requests.try_send(request);
        let opened = SessionClient::new(channel).keep_alive(ReceiverStream::new(rx)).await;
        let responses = client.record_outcome(endpoint, opened)?.into_inner();
        Ok(KeepAliveStream { endpoint, requests, responses })
    }

    async fn next_response(&mut self) -> Result<v1::SessionKeepAliveResponse, Status> {
        let response = self.responses.message().await?;
        response.ok_or_else(|| Status::unavailable(NO_RESPONSE))
    }
}

/// Renews the session and publishes its state until it ends. One stream carries all renewals until
/// it breaks.
async fn keep_alive(client: Client, session: i64, shared: Arc<SessionShared>) {
    let mut stream = None;
    let mut failures = 0_u32;
    loop {
        let (renew_at, ends) = {
            let clock = shared.clock();
            let due_ms = match shared.is_aligned.load(Ordering::Relaxed) {
                true => clock.aligned_renewal_ms(shared.started.as_millis() as u64),
                false => clock.renew_at_ms(),
            };
            (due_ms, clock.next_tick_ms())
        };
        // The session has ended.
        let Some(ends) = ends else { return };
        let renewal = async {
            shared.sleep_until(renew_at).await;
            renew(&client, session, &shared, &mut stream).await
        };
        tokio::select! {
            response = renewal => match response {
                Ok(()) => failures = 0,
                Err(_) => {
                    tick(&shared);
                    failures = failures.saturating_add(1);
                    back_off(&client, &shared, failures, ends).await;
                }
            },
            () = shared.sleep_until(ends) => {}
        }
        tick(&shared);
    }
}

/// Backs off after a failed renewal, but not past `next_tick_ms`, the next state change.
async fn back_off(client: &Client, shared: &SessionShared, failures: u32, next_tick_ms: u64) {
    // While the session is safe, any attempt may save its locks, so delays stay short. Afterwards,
    // all endpoints are still tried well within the time that a recovered cluster gives the
    // session.
    let round_ms = if shared.is_safe() { 0 } else { shared.clock().attempt_timeout_ms() };
    let mean = mean_delay(failures, client.endpoints.count(), Duration::from_millis(round_ms));
    let _ = tokio::time::timeout(jittered(mean), shared.sleep_until(next_tick_ms)).await;
}

fn tick(shared: &SessionShared) {
    let now = shared.now_ms();
    let transition = shared.clock().tick(now);
    shared.publish(transition);
}

/// Renews once, failing over if the member times out.
async fn renew(
    client: &Client,
    session: i64,
    shared: &SessionShared,
    stream: &mut Option<KeepAliveStream>,
) -> Result<(), Error> {
    let sent = shared.now_ms();
    let attempt_timeout = Duration::from_millis(shared.clock().attempt_timeout_ms());
    // Restored only on success: a late response must not count for a later request.
    let previous_stream = stream.take();
    let number =
        previous_stream.as_ref().map_or(client.endpoints.current().0, |open| open.endpoint);
    let renewal = async {
        let request = v1::SessionKeepAliveRequest { session };
        let mut open = match previous_stream {
            Some(open) if open.requests.try_send(request).is_ok() => open,
            _ => KeepAliveStream::open(client, request).await?,
        };
        let response = client.record_outcome(open.endpoint, open.next_response().await)?;
        Ok::<_, Error>((open, response))
    };
    let (open, response) = match tokio::time::timeout(attempt_timeout, renewal).await {
        Ok(done) => done?,
        Err(_) => client
            .record_outcome(number, Err(Status::unavailable("the session renewal timed out")))?,
    };
    *stream = Some(open);
    let transition = match response.ttl_s {
        0 => shared.clock().on_not_found(),
        _ => {
            let now = shared.now_ms();
            shared.clock().on_renewed(sent, now)
        }
    };
    shared.publish(transition);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn acquisition_past_deadline_waits_for_renewal_or_expiry() {
        let shared = |ttl_ms| SessionShared {
            is_aligned: AtomicBool::new(false),
            started: since_boot(),
            clock: Mutex::new(SessionClock::new(0, ttl_ms, 3_600_000)),
            state: watch::Sender::new(SessionState::Safe),
        };
        assert!(shared(60_000).wait_until_safe().await, "it is safe");
        for renewed in [true, false] {
            // The deadline has passed, but the state has not been updated yet.
            let shared = shared(0);
            let pause = Duration::from_millis(300);
            assert!(tokio::time::timeout(pause, shared.wait_until_safe()).await.is_err());
            tick(&shared);
            assert!(tokio::time::timeout(pause, shared.wait_until_safe()).await.is_err());
            let transition = if renewed {
                *shared.clock() = SessionClock::new(shared.now_ms(), 60_000, 0);
                Some(SessionState::Safe)
            } else {
                shared.clock().on_not_found()
            };
            shared.publish(transition);
            assert_eq!(shared.wait_until_safe().await, renewed);
        }
    }

    #[tokio::test]
    async fn deadline_waiter_wakes_when_session_ends_early() {
        let shared = SessionShared {
            is_aligned: AtomicBool::new(false),
            started: since_boot(),
            clock: Mutex::new(SessionClock::new(0, 60_000, 0)),
            state: watch::Sender::new(SessionState::Safe),
        };
        let waiter = tokio::time::timeout(Duration::from_secs(10), shared.closer_than(500));
        let expire = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let transition = shared.clock().on_not_found();
            shared.publish(transition);
        };
        let (notified, ()) = tokio::join!(waiter, expire);
        notified.expect("a minute before the deadline");
    }
}
