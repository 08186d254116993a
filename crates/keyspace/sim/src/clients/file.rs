//! Simulated file clients with caches, built on [`synod_kv_coordination::file`] like the server API and the
//! real client. They read from their caches constantly, receive invalidations from any member with
//! varying delay, and occasionally stall.

use crate::clients::kv::REQUEST_TIMEOUT_US;
use crate::invariants::cache::check_cached;
use crate::invariants::oracle::RuleViolation;
use crate::world::{Event, Waiter, World};
use synod_base::NodeId;
use synod_kv_coordination::file::{
    CacheKey, CacheLimits, Expect, FileCache, FileChange, FilePath, FileWrite, FileWriter, FillId,
    Registration, WriteStep, mark_range, parse_mark, parse_read, parse_registration, register,
    release,
};
use synod_kv_coordination::{SessionClock, SessionState};
use synod_kv_replica::{CellInput, CellReply, RequestFailure, WriteRequest};
use synod_kv_state::{Command, KeyRange, KeyValue, Outcome, RangeRequest};

/// The possible paths. The first is the parent of the next two.
const PATHS: [&str; 4] = ["d", "d/0", "d/1", "e"];
/// Time a writer waits for cache invalidation, in µs. Longer than a session's TTL.
const WAIT_US: u64 = 6_000_000;
/// TTL of a writer's marks, in seconds.
const MARKS_TTL_S: i64 = 8;
/// Grace period of a session in jeopardy, in ms.
const GRACE_MS: u64 = 2_000;

/// The operation that a request performs.
enum FileOp {
    Open { lease: i64 },
    Renew { lease: i64 },
    Fill { lease: i64, fill: FillId, object: CacheKey },
    MarksLease { lease: i64 },
    Write,
}

struct PendingRequest {
    ticket: (NodeId, u64),
    op: FileOp,
    start: u64,
    frontier: u64,
    /// Total clock jump when the request began.
    total_jump_us: u64,
    deadline: u64,
    /// A delayed response and its arrival time.
    response: Option<(u64, Outcome, i64)>,
}

struct Session {
    lease: i64,
    clock: SessionClock,
}

/// A simulated file client.
#[derive(Default)]
pub struct FileClient {
    session: Option<Session>,
    cache: FileCache,
    pending: Option<PendingRequest>,
    /// Dropped registrations, with the time at which to release them on the servers.
    delayed_releases: Vec<(u64, i64, Vec<Registration>)>,
    /// The write in progress and its deadline.
    writing: Option<(FileWriter, u64)>,
    /// Number of cache hits.
    pub cache_hits: u64,
    /// Number of completed reads and writes.
    pub answered: u64,
    /// Number of completed writes, to check that none waits forever.
    pub written: u64,
    /// Whether it has stopped issuing requests.
    pub stopped: bool,
}

fn path(text: &str) -> FilePath {
    text.parse().unwrap_or_default()
}

fn ms(us: u64) -> u64 {
    us / 1_000
}

impl FileClient {
    pub fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    /// Drops the session and cache, because a server's clock jump voids their guarantees.
    pub fn jump(&mut self) {
        self.reset_session();
    }

    /// Drops the session, and the cache that depends on it.
    fn reset_session(&mut self) {
        self.session = None;
        // Small enough to fill up occasionally.
        self.cache = FileCache::new(CacheLimits { entries_max: 3, bytes_max: 1 << 20 });
    }

    fn lease(&self) -> Option<i64> {
        self.session.as_ref().map(|s| s.lease)
    }

    fn is_safe(&self, now: u64) -> bool {
        self.session.as_ref().is_some_and(|s| {
            s.clock.state() == SessionState::Safe && ms(now) < s.clock.deadline_ms()
        })
    }
}

impl World {
    /// Runs a file client's next step.
    pub fn step_file_client(&mut self, number: usize) -> Result<(), RuleViolation> {
        let stalls = self.rng.one_in(100);
        let think_time = if stalls {
            self.rng.between(400_000, 2_500_000)
        } else {
            self.rng.between(1_000, 20_000)
        };
        self.schedule_in(think_time, Event::FileClient { filer: number });
        let now = self.now;
        let client = &mut self.file_clients[number];
        if let Some(session) = &mut client.session
            && session.clock.tick(ms(now)) == Some(SessionState::Expired)
        {
            client.reset_session();
        }
        let node = self.random_machine();
        self.read_cached(number)?;
        if !self.rng.one_in(4) {
            self.deliver_invalidations(number, node)?;
        }
        self.release_due(number);
        self.deliver_response(number)?;
        let client = &mut self.file_clients[number];
        if let Some(pending) = &client.pending {
            if now < pending.deadline {
                return Ok(());
            }
            let ticket = pending.ticket.1;
            self.waiting.remove(&ticket);
            self.abandon_request(number);
        }
        if self.machines[node].process.is_some() {
            self.advance_file_client(number, node)?;
        }
        Ok(())
    }

    /// Abandons the pending request.
    fn abandon_request(&mut self, number: usize) {
        let client = &mut self.file_clients[number];
        match client.pending.take().map(|b| b.op) {
            Some(FileOp::Fill { fill, object, .. }) => {
                client.cache.finish_fill(fill, object, None, true);
            }
            Some(FileOp::Write | FileOp::MarksLease { .. }) => self.end_write(number),
            _ => {}
        }
    }

    fn end_write(&mut self, number: usize) {
        let Some((writer, _)) = self.file_clients[number].writing.take() else { return };
        if let Some(id) = writer.lease() {
            self.send_and_forget(Command::LeaseRevoke { id });
        }
    }

    /// Sends a request to any member without waiting for the response.
    fn send_and_forget(&mut self, command: Command) {
        let node = self.random_machine();
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.waiting.insert(ticket, Waiter::Nobody);
        let work = WriteRequest::Command(self.encode_as_root(node, command));
        self.input(node, CellInput::Propose { ticket, work });
    }

    /// Releases registrations on the servers, sometimes after a long delay.
    fn release(&mut self, number: usize, lease: i64, registrations: Vec<Registration>) {
        if registrations.is_empty() {
            return;
        }
        let wait = if self.rng.one_in(3) { self.rng.between(20_000, 600_000) } else { 0 };
        self.file_clients[number].delayed_releases.push((self.now + wait, lease, registrations));
        self.release_due(number);
    }

    fn release_due(&mut self, number: usize) {
        let now = self.now;
        let due =
            self.file_clients[number].delayed_releases.extract_if(.., |(when, ..)| *when <= now);
        for (_, lease, registrations) in due.collect::<Vec<_>>() {
            self.send_and_forget(Command::Txn(release(lease, &registrations)));
        }
    }

    fn random_object(&mut self) -> CacheKey {
        let chosen = PATHS[self.rng.below(PATHS.len() as u64) as usize];
        match self.rng.below(6) {
            0 => CacheKey::children(path("")),
            1 => CacheKey::children(path(PATHS[0])),
            _ => CacheKey::contents(path(chosen)),
        }
    }

    fn read_cached(&mut self, number: usize) -> Result<(), RuleViolation> {
        let object = self.random_object();
        let now = self.now;
        let client = &mut self.file_clients[number];
        let safe = client.is_safe(now);
        let Some(seen) = client.cache.get(&object, safe) else { return Ok(()) };
        client.cache_hits += 1;
        check_cached(&object, seen, &self.oracle.model)
    }

    fn read_at(&self, node: usize, request: &RangeRequest) -> Result<Vec<KeyValue>, RuleViolation> {
        let Some(up) = &self.machines[node].process else { return Ok(Vec::new()) };
        let found = up.cell.reader().published().range(request);
        let found = found.map_err(|e| ("store", e.to_string()))?;
        Ok(found.map(|r| r.kvs).unwrap_or_default())
    }

    /// Simulates a member's invalidation stream: delivers its marks on the objects that this
    /// session has registered.
    fn deliver_invalidations(&mut self, number: usize, node: usize) -> Result<(), RuleViolation> {
        let Some(lease) = self.file_clients[number].lease() else { return Ok(()) };
        let request = RangeRequest { range: mark_range(), ..RangeRequest::default() };
        for object in self.read_at(node, &request)?.iter().filter_map(|kv| parse_mark(&kv.key)) {
            let range = KeyRange { key: object.registration(lease), end: Default::default() };
            let range_request = RangeRequest { range, ..RangeRequest::default() };
            if let Some(kv) = self.read_at(node, &range_request)?.first() {
                let own_registration =
                    self.file_clients[number].cache.invalidate(&object, kv.mod_revision);
                self.release(number, lease, vec![own_registration]);
            }
        }
        Ok(())
    }

    fn advance_file_client(&mut self, number: usize, node: usize) -> Result<(), RuleViolation> {
        let now = self.now;
        let unique = self.last_ticket as i64 + 1;
        let client = &self.file_clients[number];
        if client.stopped {
            return Ok(());
        }
        let Some(session) = &client.session else {
            let ttl = self.rng.between(1, 2) as i64;
            let command = Command::LeaseGrant { id: unique, ttl, clock: 0 };
            self.send_file_request(number, node, FileOp::Open { lease: unique }, command);
            return Ok(());
        };
        let lease = session.lease;
        if session.clock.renew_at_ms() <= ms(now) {
            // A client that stalls here may renew too late.
            let command = Command::LeaseRenew { ids: vec![lease], clock: 0 };
            self.send_file_request(number, node, FileOp::Renew { lease }, command);
            return Ok(());
        }
        if client.writing.is_some() {
            return self.advance_write(number, node);
        }
        if self.rng.one_in(3) {
            self.begin_write(number);
            return self.advance_write(number, node);
        }
        let object = self.random_object();
        if self.file_clients[number].is_safe(now) {
            let fill = self.file_clients[number].cache.begin_fill(object.clone());
            let command = Command::Txn(register(&object, lease));
            self.send_file_request(number, node, FileOp::Fill { lease, fill, object }, command);
        }
        Ok(())
    }

    fn begin_write(&mut self, number: usize) {
        let file_path = path(PATHS[self.rng.below(PATHS.len() as u64) as usize]);
        let change = if self.rng.one_in(3) {
            FileChange::Delete
        } else {
            FileChange::Set(format!("{}", self.last_ticket).into())
        };
        let expect = if self.rng.one_in(6) { Expect::Absent } else { Expect::Anything };
        let lease = self.file_clients[number].lease().unwrap_or(0);
        let session = if self.rng.one_in(5) { lease } else { 0 };
        let parent = CacheKey::children(file_path.parent().unwrap_or_default());
        for object in [CacheKey::contents(file_path.clone()), parent] {
            let own_registration = self.file_clients[number].cache.forget(&object);
            self.release(number, lease, own_registration.into_iter().collect());
        }
        let write = FileWrite { path: file_path, change, expect, session, sequencer: None };
        let guess = self.rng.one_in(2);
        let until = self.now + WAIT_US;
        self.file_clients[number].writing = Some((FileWriter::new(write, guess), until));
    }

    fn advance_write(&mut self, number: usize, node: usize) -> Result<(), RuleViolation> {
        let unique = self.last_ticket as i64 + 1;
        let Some((writer, until)) = &self.file_clients[number].writing else { return Ok(()) };
        let is_overdue = self.now >= *until;
        match writer.next_step() {
            WriteStep::Run(txn) => {
                self.send_file_request(number, node, FileOp::Write, Command::Txn(txn))
            }
            WriteStep::GrantLease => {
                let command = Command::LeaseGrant { id: unique, ttl: MARKS_TTL_S, clock: 0 };
                self.send_file_request(number, node, FileOp::MarksLease { lease: unique }, command);
            }
            WriteStep::AwaitRelease(_) if is_overdue => self.end_write(number),
            WriteStep::AwaitRelease(objects) => {
                for object in objects {
                    let range = object.registrations();
                    let request = RangeRequest { range, ..RangeRequest::default() };
                    if !self.read_at(node, &request)?.is_empty() {
                        return Ok(());
                    }
                }
                if let Some((writer, _)) = &mut self.file_clients[number].writing {
                    writer.on_released();
                }
            }
            WriteStep::Done { .. } | WriteStep::Rejected(_) => {
                self.file_clients[number].answered += 1;
                self.file_clients[number].written += 1;
                self.end_write(number);
            }
        }
        Ok(())
    }

    fn send_file_request(&mut self, number: usize, node: usize, op: FileOp, command: Command) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.file_clients[number].pending = Some(PendingRequest {
            ticket: (self.machines[node].id, ticket),
            op,
            start: self.now,
            frontier: self.oracle.frontier,
            total_jump_us: self.oracle.total_jump_us,
            deadline: self.now + REQUEST_TIMEOUT_US,
            response: None,
        });
        self.waiting.insert(ticket, Waiter::FileClient(number));
        let work = WriteRequest::Command(self.encode_as_root(node, command));
        self.input(node, CellInput::Propose { ticket, work });
    }

    /// Handles the response to a file client's request.
    pub fn on_file_response(
        &mut self,
        number: usize,
        ticket: u64,
        result: Result<CellReply, RequestFailure>,
    ) -> Result<(), RuleViolation> {
        let pending = self.file_clients[number].pending.as_ref().filter(|b| b.ticket.1 == ticket);
        let Some(pending) = pending else { return Ok(()) };
        let id = pending.ticket;
        let frontier = pending.frontier;
        match result {
            Ok(CellReply::Applied { outcome, revision, .. }) => {
                self.oracle.check_response(id, frontier, &Ok((outcome.clone(), revision)))?;
                let wait = if self.rng.one_in(3) { self.rng.between(1_000, 200_000) } else { 0 };
                let when = self.now + wait;
                if let Some(pending) = &mut self.file_clients[number].pending {
                    pending.response = Some((when, outcome, revision));
                }
                self.deliver_response(number)
            }
            Err(RequestFailure::State(e)) => {
                self.oracle.check_response(id, frontier, &Err(e))?;
                // The session no longer exists.
                self.abandon_request(number);
                self.file_clients[number].reset_session();
                Ok(())
            }
            Err(RequestFailure::Rejected(_) | RequestFailure::TimedOut) => {
                self.abandon_request(number);
                self.oracle.check_rejected(id)
            }
            Ok(CellReply::ReadReady | CellReply::Done) | Err(RequestFailure::Unknown) => {
                self.abandon_request(number);
                Ok(())
            }
        }
    }

    /// Processes the delayed response if it has arrived.
    fn deliver_response(&mut self, number: usize) -> Result<(), RuleViolation> {
        let now = self.now;
        let has_arrived =
            |b: &mut PendingRequest| b.response.as_ref().is_some_and(|(when, ..)| *when <= now);
        match self.file_clients[number].pending.take_if(has_arrived) {
            Some(pending) => self.apply_file_response(number, pending),
            None => Ok(()),
        }
    }

    fn apply_file_response(
        &mut self,
        number: usize,
        pending: PendingRequest,
    ) -> Result<(), RuleViolation> {
        let now = self.now;
        let client = &mut self.file_clients[number];
        let Some((_, outcome, revision)) = pending.response else { return Ok(()) };
        let sent = ms(pending.start);
        let holds = pending.total_jump_us == self.oracle.total_jump_us;
        match (pending.op, &outcome) {
            (FileOp::Open { lease }, Outcome::LeaseGranted(ttl)) if holds => {
                client.reset_session();
                let clock = SessionClock::new(sent, *ttl as u64 * 1_000, GRACE_MS);
                self.oracle.record_lease_guarantee(lease, clock.deadline_ms() * 1_000);
                client.session = Some(Session { lease, clock });
            }
            (FileOp::Renew { lease }, Outcome::LeaseRenewed(list)) => {
                let is_alive = list.iter().any(|(id, ttl)| *id == lease && *ttl > 0);
                let Some(session) = client.session.as_mut().filter(|s| s.lease == lease) else {
                    return Ok(());
                };
                if !is_alive || !holds {
                    client.reset_session();
                    return Ok(());
                }
                session.clock.on_renewed(sent, ms(now));
                self.oracle.record_lease_guarantee(lease, session.clock.deadline_ms() * 1_000);
            }
            (FileOp::Fill { lease, fill, object }, Outcome::Txn(result)) => {
                let detail = || ("files", "unexpected response to a cache registration".into());
                let (done, found) = parse_registration(result.clone()).ok_or_else(detail)?;
                let seen = parse_read(&object, &found).map_err(|e| ("files", e.to_string()))?;
                client.answered += 1;
                // Ignore a fill for an abandoned session.
                if client.lease() == Some(lease) {
                    let safe = client.is_safe(now);
                    let response = done.then_some((revision, seen));
                    let released = client.cache.finish_fill(fill, object, response, safe);
                    self.release(number, lease, released);
                }
            }
            (FileOp::MarksLease { lease }, Outcome::LeaseGranted(_)) => {
                if let Some((writer, _)) = &mut client.writing {
                    writer.on_lease_granted(lease);
                }
            }
            (FileOp::Write, Outcome::Txn(result)) => {
                if let Some((writer, _)) = &mut client.writing {
                    let detail = || ("files", "unexpected response to a write".into());
                    writer.on_txn_result(result, revision).ok_or_else(detail)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
