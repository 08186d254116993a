//! Sessions that are kept alive.

use crate::backoff::{jittered, mean_pause};
use crate::election::{Candidacy, Candidate};
use crate::files::Files;
use crate::lock::{Acquisitions, Lock, LockOptions};
use crate::{CacheLimits, Client, Error};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use synod_coord::{SessionClock, SessionState};
use synod_etcd_proto::synod::v1;
use synod_etcd_proto::synod::v1::session_client::SessionClient;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Longer than anybody waits, and short enough to be added to any time.
const FOR_EVER: Duration = Duration::from_secs(10 * 365 * 86_400);
/// A sleep does not see that the machine was suspended: none is longer.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Pause between two checks for a renewal that changed no state.
const AFTER_FAILURE: Duration = Duration::from_millis(100);
const NO_ANSWER: &str = "the stream ended without an answer";

/// What a session is like.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    /// What its owner calls itself, for people to read.
    pub name: String,
    /// Time to live: for how long the servers keep it without a sign of life.
    pub ttl: Duration,
    /// For how long its locks stay closed when it was lost (not when they were
    /// given back). Sequencers protect what checks them; this, what does not.
    pub lock_delay: Duration,
    /// For how long a session in jeopardy is not given up.
    pub grace: Duration,
    /// How often it is renewed at least, if more often than it must be: for those who
    /// judge by the rhythm of its renewals whether this process lives.
    pub heartbeat: Option<Duration>,
    /// How much of the cluster's files it caches.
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
    /// The defaults: 12 s to live, 45 s of grace, no lock-delay.
    pub fn named(name: &str) -> SessionOptions {
        SessionOptions { name: name.into(), ..SessionOptions::default() }
    }
}

/// A session that a process has left as it is, so that another one can go on with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeftSession {
    /// Its number.
    pub id: i64,
    /// How often it has asked for locks.
    pub acquisitions: u64,
}

/// A session. What it holds is held as long as it is [`SessionState::Safe`].
pub struct Session {
    client: Client,
    id: i64,
    shared: Arc<Shared>,
    alive: tokio::task::JoinHandle<()>,
    acquisitions: Acquisitions,
    cache: CacheLimits,
    files: OnceLock<Files>,
}

fn clock_of(options: &SessionOptions, sent_ms: u64, ttl_s: i64) -> SessionClock {
    let grace_ms = options.grace.min(FOR_EVER).as_millis() as u64;
    let clock = SessionClock::new(sent_ms, ttl_s as u64 * 1_000, grace_ms);
    match options.heartbeat {
        Some(heartbeat) => clock.with_heartbeat(heartbeat.as_millis() as u64),
        None => clock,
    }
}

/// The machine's time since it was started, the time that it was suspended among it: the
/// servers count that, too. (Tokio's clock stands still meanwhile.)
fn since_boot() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Milliseconds since the machine was started, the same in all its processes; the time
/// that it was suspended counts.
pub fn since_boot_ms() -> u64 {
    since_boot().as_millis() as u64
}

/// What the session's tasks share.
pub(crate) struct Shared {
    /// By [`since_boot`].
    begun: Duration,
    clock: Mutex<SessionClock>,
    state: watch::Sender<SessionState>,
}

impl Shared {
    fn clock(&self) -> MutexGuard<'_, SessionClock> {
        self.clock.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn now_ms(&self) -> u64 {
        since_boot().saturating_sub(self.begun).as_millis() as u64
    }

    /// See [`Session::is_safe`].
    pub fn is_safe(&self) -> bool {
        // A task that tells of changes may be late: this thread may have been paused.
        let now = self.now_ms();
        let clock = self.clock();
        clock.state() == SessionState::Safe && now < clock.deadline_ms()
    }

    /// Returns at this time of the session's clock, soon after it if the machine was
    /// suspended.
    async fn until(&self, ms: u64) {
        loop {
            let left = Duration::from_millis(ms.saturating_sub(self.now_ms()));
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(LOOK_EVERY)).await;
        }
    }

    /// See [`Session::closer_than`].
    async fn closer_than(&self, margin_ms: u64) {
        let mut state = self.state.subscribe();
        loop {
            let stop = self.clock().deadline_ms().saturating_sub(margin_ms);
            let over = stop <= self.now_ms();
            if over || *state.borrow_and_update() != SessionState::Safe {
                return;
            }
            tokio::select! {
                () = self.until(stop) => {}
                // The servers may have ended it long before its deadline.
                _ = state.changed() => {}
            }
        }
    }

    /// See [`Session::kill_margin`].
    fn kill_margin_ms(&self) -> u64 {
        (self.clock().ttl_ms() / 10).min(500)
    }

    /// Returns when the session is safe, for long enough to begin something, or (`false`) over.
    pub async fn relied_on(&self) -> bool {
        let mut state = self.state.subscribe();
        let margin = self.kill_margin_ms();
        while !self.is_safe() || self.now_ms() + margin >= self.clock().deadline_ms() {
            if *state.borrow_and_update() == SessionState::Expired {
                return false;
            }
            // A renewal just after the deadline may be told by no change.
            let _ = tokio::time::timeout(AFTER_FAILURE, state.changed()).await;
        }
        true
    }

    fn tell(&self, state: Option<SessionState>) {
        if let Some(state) = state {
            self.state.send_replace(state);
        }
    }
}

impl Session {
    pub(crate) async fn open(
        client: Client,
        options: SessionOptions,
        within: i64,
    ) -> Result<Session, Error> {
        let open = v1::SessionOpenRequest {
            ttl_s: options.ttl.as_secs_f64().ceil() as i64,
            lock_delay_s: options.lock_delay.as_secs_f64().ceil() as i64,
            name: options.name.clone(),
            within,
        };
        let begun = since_boot();
        // One that was opened without our knowing ends by itself.
        let opening = |channel| {
            let open = open.clone();
            async move {
                // When this call was sent, of several: the session lives from its answer.
                let sent_ms = (since_boot() - begun).as_millis() as u64;
                let opened = SessionClient::new(channel).open(open).await;
                opened.map(|answer| answer.map(|opened| (sent_ms, opened)))
            }
        };
        let (sent_ms, opened) = client.again(opening).await?;
        let clock = clock_of(&options, sent_ms, opened.ttl_s);
        let left = LeftSession { id: opened.session, acquisitions: 0 };
        Ok(Session::begin(client, left, begun, clock, options.cache))
    }

    /// Goes on with a session that another process has left.
    pub(crate) async fn resume(
        client: Client,
        left: LeftSession,
        options: SessionOptions,
    ) -> Result<Session, Error> {
        let begun = since_boot();
        let renewing = |channel| async move {
            let sent_ms = (since_boot() - begun).as_millis() as u64;
            let request = v1::SessionKeepAliveRequest { session: left.id };
            let mut client = SessionClient::new(channel);
            let mut renewals = client.keep_alive(tokio_stream::once(request)).await?.into_inner();
            let answer = renewals.message().await?;
            let answer = answer.ok_or_else(|| Status::unavailable(NO_ANSWER))?;
            Ok(tonic::Response::new((sent_ms, answer.ttl_s)))
        };
        let (sent_ms, ttl_s) = client.again(renewing).await?;
        if ttl_s == 0 {
            return Err(Error::SessionOver);
        }
        let clock = clock_of(&options, sent_ms, ttl_s);
        Ok(Session::begin(client, left, begun, clock, options.cache))
    }

    fn begin(
        client: Client,
        LeftSession { id, acquisitions }: LeftSession,
        begun: Duration,
        clock: SessionClock,
        cache: CacheLimits,
    ) -> Session {
        let shared = Arc::new(Shared {
            begun,
            clock: Mutex::new(clock),
            state: watch::Sender::new(SessionState::Safe),
        });
        let alive = tokio::spawn(keep_alive(client.clone(), id, shared.clone()));
        let acquisitions = Acquisitions::after(acquisitions);
        Session { client, id, shared, alive, acquisitions, cache, files: OnceLock::new() }
    }

    /// Leaves it as it is: whoever goes on with it has what is bound to it, if he comes before its time is over.
    pub fn leave(self) -> LeftSession {
        LeftSession { id: self.id, acquisitions: self.acquisitions.count() }
    }

    /// Its number: a lease, to which keys can be bound.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Whether what it holds can be relied on at this moment.
    pub fn is_safe(&self) -> bool {
        self.shared.is_safe()
    }

    /// The cluster's files, read through the session's cache. It must be called on a
    /// runtime.
    pub fn files(&self) -> &Files {
        let open = || Files::new(self.client.clone(), self.id, self.shared.clone(), self.cache);
        self.files.get_or_init(open)
    }

    /// What was last told of it, and how that changes. Who is about to do something
    /// asks [`Session::is_safe`].
    pub fn state(&self) -> watch::Receiver<SessionState> {
        self.shared.state.subscribe()
    }

    /// Until when it is safe without another answer from the cluster.
    pub fn deadline(&self) -> Instant {
        let deadline = self.shared.clock().deadline_ms();
        Instant::now() + Duration::from_millis(deadline.saturating_sub(self.shared.now_ms()))
    }

    /// Returns when less than `margin` is left before the deadline, or the session is
    /// known to be safe no more: when what takes as long to stop must be stopped.
    pub async fn closer_than(&self, margin: Duration) {
        self.shared.closer_than(margin.as_millis() as u64).await;
    }

    /// A margin in which a process can be killed: a tenth of the time to live, at
    /// most half a second.
    pub fn kill_margin(&self) -> Duration {
        Duration::from_millis(self.shared.kill_margin_ms())
    }

    /// Until when, by [`since_boot_ms`], a process may run that relies on the session, if
    /// nothing more is heard of that: as long as it is safe, less the time that it takes to kill.
    pub fn may_run_until_ms(&self) -> u64 {
        // This clock first: a pause between the two makes the time shorter.
        let now = since_boot_ms();
        let left = self.deadline().saturating_duration_since(Instant::now());
        let left = left.saturating_sub(self.kill_margin() / 2);
        // The servers may have ended the session long before its deadline.
        let left = if self.is_safe() { left } else { Duration::ZERO };
        now + left.as_millis() as u64
    }

    /// Returns when the session is in jeopardy or over.
    pub async fn in_doubt(&self) {
        let mut state = self.state();
        // The sender lives in this session.
        let _ = state.wait_for(|s| *s != SessionState::Safe).await;
    }

    /// Returns when the session is over.
    pub async fn over(&self) {
        let mut state = self.state();
        let _ = state.wait_for(|s| *s == SessionState::Expired).await;
    }

    /// Takes a lock, exclusively, as soon as it is free.
    pub async fn lock(&self, name: &str) -> Result<Lock, Error> {
        self.lock_with(name, LockOptions::default()).await
    }

    /// Takes a lock. A session has one place in each lock's queue: a second call for
    /// a lock that it holds or waits for is refused. When the call is dropped, the
    /// place is given up in the background. It returns a lock only while the session is
    /// safe: of one that comes with the session in jeopardy nobody knows whether it is held,
    /// so the session's next renewal is waited for, or its end.
    pub async fn lock_with(&self, name: &str, options: LockOptions) -> Result<Lock, Error> {
        let end = options.wait.end();
        let taking = async {
            let lock = self.acquisitions.acquire(&self.client, self.id, name, options).await?;
            // Otherwise it is given back in the background.
            self.relied_on().await.then_some(lock).ok_or(Error::SessionOver)
        };
        let late = async {
            match end {
                Some(end) => tokio::time::sleep_until(end).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            lock = taking => lock,
            () = self.over() => Err(Error::SessionOver),
            () = late => Err(Error::Unavailable("the session could not be renewed in time".into())),
        }
    }

    /// Becomes a candidate in an election: the best healthy one gets the office, by
    /// [`Candidate::campaign`]. A candidate that is dropped withdraws in the
    /// background.
    pub async fn stand(&self, name: &str, candidacy: Candidacy) -> Result<Candidate<'_>, Error> {
        Candidate::stand(self, name, candidacy).await
    }

    /// See [`Shared::relied_on`].
    pub(crate) async fn relied_on(&self) -> bool {
        self.shared.relied_on().await
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn acquisitions(&self) -> &Acquisitions {
        &self.acquisitions
    }

    /// Ends the session and gives back all that it holds.
    pub async fn close(self) -> Result<(), Error> {
        self.alive.abort();
        let close = v1::SessionCloseRequest { session: self.id };
        let closing = |channel| async move { SessionClient::new(channel).close(close).await };
        match self.client.again(closing).await {
            // A first try may have done it.
            Ok(_) | Err(Error::SessionOver) => Ok(()),
            Err(e) => Err(e),
        }
    }
}

impl Drop for Session {
    /// Without [`Session::close`] it lives on until its time is over.
    fn drop(&mut self) {
        self.alive.abort();
    }
}

/// The stream of renewals to one member: an answer comes for each request, in order.
struct Renewals {
    /// The member's endpoint.
    number: usize,
    requests: mpsc::Sender<v1::SessionKeepAliveRequest>,
    answers: Streaming<v1::SessionKeepAliveResponse>,
}

impl Renewals {
    /// Opens a stream at the member in use, by a first request.
    async fn open(
        client: &Client,
        request: v1::SessionKeepAliveRequest,
    ) -> Result<Renewals, Error> {
        let (number, channel) = client.endpoints.current();
        let (requests, rx) = mpsc::channel(1);
        let _ = requests.try_send(request);
        let opened = SessionClient::new(channel).keep_alive(ReceiverStream::new(rx)).await;
        let answers = client.note(number, opened)?.into_inner();
        Ok(Renewals { number, requests, answers })
    }

    async fn answer(&mut self) -> Result<v1::SessionKeepAliveResponse, Status> {
        let answer = self.answers.message().await?;
        answer.ok_or_else(|| Status::unavailable(NO_ANSWER))
    }
}

/// Renews the session, and tells what becomes of it, until it is over. One stream
/// carries all renewals until it breaks.
async fn keep_alive(client: Client, session: i64, shared: Arc<Shared>) {
    let (mut stream, mut failures) = (None, 0_u32);
    loop {
        let (renew_at, ends) = {
            let clock = shared.clock();
            (clock.renew_at_ms(), clock.next_ms())
        };
        // Nothing more to tell: it is over.
        let Some(ends) = ends else { return };
        let renewal = async {
            shared.until(renew_at).await;
            renew(&client, session, &shared, &mut stream).await
        };
        tokio::select! {
            answer = renewal => match answer {
                Ok(()) => failures = 0,
                Err(_) => {
                    tick(&shared);
                    failures = failures.saturating_add(1);
                    back_off(&client, &shared, failures, ends).await;
                }
            },
            () = shared.until(ends) => {}
        }
        tick(&shared);
    }
}

/// Pauses after a failed renewal, but not past `ends`, when the session's state changes.
async fn back_off(client: &Client, shared: &Shared, failures: u32, ends: u64) {
    // While the session is safe, each attempt may save its locks, so the pauses stay short. Afterwards
    // all endpoints are still tried well within the time that a returning cluster gives the session.
    let round_ms = if shared.is_safe() { 0 } else { shared.clock().attempt_ms() };
    let mean = mean_pause(failures, client.endpoints.count(), Duration::from_millis(round_ms));
    let _ = tokio::time::timeout(jittered(mean), shared.until(ends)).await;
}

fn tick(shared: &Shared) {
    let now = shared.now_ms();
    let told = shared.clock().tick(now);
    shared.tell(told);
}

/// One renewal. A member that takes too long is given up for the next.
async fn renew(
    client: &Client,
    session: i64,
    shared: &Shared,
    stream: &mut Option<Renewals>,
) -> Result<(), Error> {
    let sent = shared.now_ms();
    let within = Duration::from_millis(shared.clock().attempt_ms());
    // Put back when it has answered: what comes late must not count for a later request.
    let before = stream.take();
    let number = before.as_ref().map_or(client.endpoints.current().0, |open| open.number);
    let asked = async {
        let request = v1::SessionKeepAliveRequest { session };
        let mut open = match before {
            Some(open) if open.requests.try_send(request).is_ok() => open,
            _ => Renewals::open(client, request).await?,
        };
        let answer = client.note(open.number, open.answer().await)?;
        Ok::<_, Error>((open, answer))
    };
    let (open, answer) = match tokio::time::timeout(within, asked).await {
        Ok(done) => done?,
        Err(_) => client.note(number, Err(Status::unavailable("no answer in time")))?,
    };
    *stream = Some(open);
    let told = match answer.ttl_s {
        0 => shared.clock().gone(),
        _ => {
            let now = shared.now_ms();
            shared.clock().renewed(sent, now)
        }
    };
    shared.tell(told);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_was_taken_past_the_deadline_waits_for_a_renewal_or_the_end() {
        let shared = |ttl_ms| Shared {
            begun: since_boot(),
            clock: Mutex::new(SessionClock::new(0, ttl_ms, 3_600_000)),
            state: watch::Sender::new(SessionState::Safe),
        };
        assert!(shared(60_000).relied_on().await, "it is safe");
        for renewed in [true, false] {
            // Its deadline is over, and nobody has told of that yet.
            let shared = shared(0);
            let pause = Duration::from_millis(300);
            assert!(tokio::time::timeout(pause, shared.relied_on()).await.is_err());
            tick(&shared);
            assert!(tokio::time::timeout(pause, shared.relied_on()).await.is_err());
            let told = match renewed {
                true => {
                    *shared.clock() = SessionClock::new(shared.now_ms(), 60_000, 0);
                    Some(SessionState::Safe)
                }
                false => shared.clock().gone(),
            };
            shared.tell(told);
            assert_eq!(shared.relied_on().await, renewed);
        }
    }

    #[tokio::test]
    async fn who_waits_for_the_deadline_hears_of_the_end_before_it() {
        let shared = Shared {
            begun: since_boot(),
            clock: Mutex::new(SessionClock::new(0, 60_000, 0)),
            state: watch::Sender::new(SessionState::Safe),
        };
        let waits = tokio::time::timeout(Duration::from_secs(10), shared.closer_than(500));
        let ends = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let told = shared.clock().gone();
            shared.tell(told);
        };
        let (heard, ()) = tokio::join!(waits, ends);
        heard.expect("a minute before the deadline");
    }
}
