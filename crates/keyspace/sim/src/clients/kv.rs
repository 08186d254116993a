//! Simulated key-value clients. Each sends one request at a time to any member, and may time out
//! without learning the outcome.

use crate::check::linearizability;
use crate::clients::lock::{self, LockClient};
use crate::invariants::oracle::RuleViolation;
use crate::world::{Event, Waiter, World};
use bytes::Bytes;
use synod_base::NodeId;
use synod_kv_coordination::txn::{change_if, compare_eq, single_key};
use synod_kv_replica::{CellInput, CellReply, RequestFailure, WriteRequest};
use synod_kv_state::{
    Command, CompareTarget, DeleteRequest, KeyRange, MemView, Op, OpResult, Outcome,
    PublishedState, PutRequest, RangeRequest, TxnRequest,
};

/// Number of keys that all clients share.
const KEYS: u64 = 6;
/// Number of extra keys in some runs. Each has a twin key, and transactions always change both.
const TWINS: u64 = 2;
/// Client request timeout, in µs.
pub(crate) const REQUEST_TIMEOUT_US: u64 = 4_000_000;

pub fn key(n: u64) -> Bytes {
    Bytes::from(format!("key-{n}"))
}

/// Returns the twin that always has the same value as key `n`, if any.
fn twin(n: u64) -> Option<Bytes> {
    (n >= KEYS).then(|| Bytes::from(format!("twin-{n}")))
}

/// The operation that a request performs.
#[derive(Clone, Debug)]
pub(crate) enum ClientOp {
    Put { key: u64, value: u64 },
    Delete { key: u64 },
    Swap { key: u64, from: u64, to: u64 },
    Get { key: u64 },
    GetAll,
    Grant { lease: i64, ttl: i64 },
    Renew { lease: i64, guard: i64 },
    Revoke { lease: i64 },
    PutWithLease { lease: i64 },
    Lock(lock::LockStep),
    Compact,
}

pub(crate) struct PendingRequest {
    ticket: (NodeId, u64),
    pub op: ClientOp,
    pub start: u64,
    /// The highest index that any client had observed when the request began.
    frontier: u64,
    /// Total clock jump when the request began.
    pub total_jump_us: u64,
    deadline: u64,
}

pub struct Client {
    number: u64,
    pub(crate) pending: Option<PendingRequest>,
    /// Its session and lock state.
    pub lock_client: LockClient,
    /// The last value that it saw for each key.
    last_seen: Vec<u64>,
    /// Number of answered requests.
    pub answered: u64,
    /// Whether it has stopped issuing requests.
    pub stopped: bool,
    /// Its operations on each key and that key's twin, for the checker.
    pub history: Vec<(u64, linearizability::Op)>,
}

impl Client {
    pub fn new(number: u64) -> Client {
        Client {
            number,
            pending: None,
            lock_client: LockClient::default(),
            last_seen: vec![0; (KEYS + TWINS) as usize],
            answered: 0,
            stopped: false,
            history: Vec::new(),
        }
    }

    /// Shortens the client's guarantees after a server's clock jumps.
    pub fn jump(&mut self, delta_us: u64) {
        self.lock_client.jump(delta_us);
    }

    pub fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }
}

fn value_of(bytes: &[u8]) -> u64 {
    std::str::from_utf8(bytes).ok().and_then(|s| s.trim_end_matches('.').parse().ok()).unwrap_or(0)
}

pub(crate) fn put(key: Bytes, value: u64, pad: u64, lease: i64) -> PutRequest {
    let value = format!("{value}{}", ".".repeat(pad as usize));
    PutRequest {
        key,
        value: value.into(),
        lease,
        prev_kv: pad.is_multiple_of(2),
        ..Default::default()
    }
}

fn txn_of_two(first: Op, other: Op) -> Command {
    Command::Txn(change_if(vec![], vec![first, other]))
}

/// Returns a key's value, or 0 if the key is absent.
fn value_at(published: &PublishedState<MemView>, key: Bytes) -> Result<u64, RuleViolation> {
    let request = RangeRequest { range: single_key(key), ..Default::default() };
    let found = published.range(&request).map_err(|e| ("store", e.to_string()))?;
    let kvs = found.map(|r| r.kvs).unwrap_or_default();
    Ok(kvs.first().map_or(0, |kv| value_of(&kv.value)))
}

impl World {
    /// Runs a client's next step.
    pub fn step_client(&mut self, number: usize) -> Result<(), RuleViolation> {
        let think_time = self.rng.between(2_000, 40_000);
        self.schedule_in(think_time, Event::Client { client: number });
        self.tick_session(number)?;
        let now = self.now;
        if let Some(pending) = &self.clients[number].pending {
            if now < pending.deadline {
                return Ok(());
            }
            self.waiting.remove(&pending.ticket.1);
            self.finish_request(number, None);
        }
        if self.clients[number].stopped {
            return Ok(());
        }
        let node = self.random_machine();
        if self.machines[node].process.is_none() {
            return Ok(());
        }
        if self.rng.one_in(12) {
            self.stale_read(node)?;
        }
        if self.rng.one_in(20) {
            self.move_watch(node);
        }
        self.poll_queue(number, node)?;
        self.poll_election(number, node)?;
        let op = self.choose_op(number);
        self.send_request(number, node, op);
        Ok(())
    }

    /// Performs a stale read, which must match the model at its revision.
    fn stale_read(&mut self, node: usize) -> Result<(), RuleViolation> {
        let Some(up) = &self.machines[node].process else { return Ok(()) };
        let published = up.cell.reader().published();
        self.check_against_model(&published)
    }

    fn check_against_model(
        &self,
        published: &PublishedState<MemView>,
    ) -> Result<(), RuleViolation> {
        let everything = KeyRange { key: b"\0"[..].into(), end: b"\0"[..].into() };
        let request = RangeRequest { range: everything.clone(), ..Default::default() };
        let seen = published.range(&request).map_err(|e| ("store", e.to_string()))?;
        let kvs = seen.map(|r| r.kvs).unwrap_or_default();
        let expected = self.oracle.model.range(&everything, published.revision());
        if kvs != expected {
            let detail =
                format!("at revision {}: {kvs:?}, expected {expected:?}", published.revision());
            return Err(("reads", detail));
        }
        Ok(())
    }

    fn move_watch(&mut self, node: usize) {
        let index = self.rng.below(self.watchers.len() as u64) as usize;
        self.watch_at(index, node);
    }

    fn choose_op(&mut self, number: usize) -> ClientOp {
        self.last_ticket += 1;
        let unique = self.last_ticket;
        let key = self.rng.below(if self.scenario.is_short() { KEYS + TWINS } else { KEYS });
        let now = self.now;
        let client = &self.clients[number];
        if let Some(lease) = client.lock_client.lease.as_ref().filter(|l| l.in_jeopardy(now)) {
            return ClientOp::Renew { lease: lease.id, guard: lease.guard };
        }
        let lease = client.lock_client.live_lease(now).map(|l| (l.id, l.guard));
        match (self.rng.below(20), lease) {
            (0..=4, _) => ClientOp::Put { key, value: unique },
            (5, _) => ClientOp::Delete { key },
            (6 | 7, _) => ClientOp::Swap { key, from: client.last_seen[key as usize], to: unique },
            (8 | 9, _) => ClientOp::Get { key },
            (10, _) => ClientOp::GetAll,
            (11, _) if self.rng.one_in(4) => ClientOp::Compact,
            // A paused process resumes, unaware that its session has expired.
            (12..=14, None) if client.lock_client.has_sequencer() => {
                ClientOp::Lock(lock::LockStep::LateWrite)
            }
            (_, None) => {
                let ttl = self.rng.between(1, 3) as i64;
                ClientOp::Grant { lease: unique as i64, ttl }
            }
            (12, Some((lease, _))) if self.rng.one_in(3) => ClientOp::Revoke { lease },
            (13, Some((lease, _))) => ClientOp::PutWithLease { lease },
            (12..=16, Some((lease, guard))) => match self.next_step(number) {
                Some(step) => ClientOp::Lock(step),
                None => ClientOp::Renew { lease, guard },
            },
            (_, Some((lease, guard))) => ClientOp::Renew { lease, guard },
        }
    }

    fn command(&mut self, number: usize, op: &ClientOp) -> Option<Command> {
        let pad = self.rng.below(60);
        let me = self.clients[number].number;
        Some(match *op {
            ClientOp::Get { .. } | ClientOp::GetAll => return None,
            ClientOp::Put { key: k, value } => {
                let write = |key| put(key, value, pad, 0);
                match twin(k) {
                    None => Command::Put(write(key(k))),
                    Some(twin) => txn_of_two(Op::Put(write(key(k))), Op::Put(write(twin))),
                }
            }
            ClientOp::Delete { key: k } => {
                let delete = |key| DeleteRequest { range: single_key(key), prev_kv: true };
                match twin(k) {
                    None => Command::Delete(delete(key(k))),
                    Some(twin) => txn_of_two(Op::Delete(delete(key(k))), Op::Delete(delete(twin))),
                }
            }
            ClientOp::Swap { key: k, from, to } => {
                // Values are padded, so look up the stored value that begins with `from`.
                let old = self.oracle.model.get(&key(k), i64::MAX);
                let old = old.filter(|kv| value_of(&kv.value) == from).map(|kv| kv.value.clone());
                let compare = match (from, old) {
                    (0, _) => compare_eq(key(k), CompareTarget::Create(0)),
                    (_, old) => {
                        let value = old.unwrap_or_else(|| from.to_string().into());
                        compare_eq(key(k), CompareTarget::Value(value))
                    }
                };
                let written = [Some(key(k)), twin(k)].into_iter().flatten();
                let read_request = RangeRequest {
                    range: single_key(twin(k).unwrap_or_else(|| key(k))),
                    ..Default::default()
                };
                Command::Txn(TxnRequest {
                    compare: vec![compare],
                    success: written.map(|key| Op::Put(put(key, to, pad, 0))).collect(),
                    failure: vec![Op::Range(read_request)],
                })
            }
            ClientOp::Grant { lease, ttl } => Command::LeaseGrant { id: lease, ttl, clock: 0 },
            ClientOp::Renew { lease, guard } => {
                let ids = if guard == 0 { vec![lease] } else { vec![lease, guard] };
                Command::LeaseRenew { ids, clock: 0 }
            }
            ClientOp::Revoke { lease } => Command::LeaseRevoke { id: lease },
            ClientOp::PutWithLease { lease } => {
                Command::Put(put(format!("session-{me}").into(), me, pad, lease))
            }
            ClientOp::Lock(step) => self.step_command(number, step),
            ClientOp::Compact => Command::Compact { revision: self.oracle.model.revision() - 15 },
        })
    }

    fn send_request(&mut self, number: usize, node: usize, op: ClientOp) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let input = match self.command(number, &op) {
            Some(command) => {
                let work = WriteRequest::Command(self.encode_as_root(node, command));
                CellInput::Propose { ticket, work }
            }
            None => CellInput::Read { ticket },
        };
        // Give up the lock before sending: from then on another client may hold it.
        match op {
            ClientOp::Lock(lock::LockStep::Leave) => self.on_leave(number),
            ClientOp::Revoke { .. } => self.drop_lease(number),
            _ => {}
        }
        self.clients[number].pending = Some(PendingRequest {
            ticket: (self.machines[node].id, ticket),
            op,
            start: self.now,
            frontier: self.oracle.frontier,
            total_jump_us: self.oracle.total_jump_us,
            deadline: self.now + REQUEST_TIMEOUT_US,
        });
        self.waiting.insert(ticket, Waiter::Client(number));
        self.input(node, input);
    }

    /// Handles the response to a client's request.
    pub fn on_client_response(
        &mut self,
        number: usize,
        node: usize,
        ticket: u64,
        result: Result<CellReply, RequestFailure>,
    ) -> Result<(), RuleViolation> {
        let Some(pending) = &self.clients[number].pending else { return Ok(()) };
        if pending.ticket.1 != ticket {
            return Ok(());
        }
        let id = pending.ticket;
        let frontier = pending.frontier;
        match result {
            Ok(CellReply::Applied { outcome, revision, .. }) => {
                let response = (outcome, revision);
                self.oracle.check_response(id, frontier, &Ok(response.clone()))?;
                self.clients[number].answered += 1;
                self.on_write_applied(number, &response)
            }
            Err(RequestFailure::State(e)) => {
                self.oracle.check_response(id, frontier, &Err(e))?;
                self.clients[number].answered += 1;
                self.clients[number].pending = None;
                Ok(())
            }
            Ok(CellReply::ReadReady) => {
                self.clients[number].answered += 1;
                self.linearizable_read(number, node, frontier)
            }
            Ok(CellReply::Done) => Ok(()),
            Err(RequestFailure::Rejected(_) | RequestFailure::TimedOut) => {
                let read = matches!(pending.op, ClientOp::Get { .. } | ClientOp::GetAll);
                self.clients[number].pending = None;
                if read { Ok(()) } else { self.oracle.check_rejected(id) }
            }
            Err(RequestFailure::Unknown) => {
                self.finish_request(number, None);
                Ok(())
            }
        }
    }

    /// Ends the pending request and records it in the history. `seen` is the observed result, if
    /// any.
    fn finish_request(
        &mut self,
        number: usize,
        seen: Option<linearizability::KeyAction>,
    ) -> Option<PendingRequest> {
        let end = seen.is_some().then_some(self.now);
        let client = &mut self.clients[number];
        let pending = client.pending.take()?;
        let (key, kind) = match (&pending.op, seen) {
            (
                ClientOp::Put { key, .. } | ClientOp::Delete { key } | ClientOp::Get { key },
                Some(kind),
            )
            | (ClientOp::Swap { key, .. }, Some(kind)) => (*key, kind),
            // The outcome is unknown.
            (ClientOp::Put { key, value }, None) => {
                (*key, linearizability::KeyAction::Write(*value))
            }
            (ClientOp::Delete { key }, None) => (*key, linearizability::KeyAction::Write(0)),
            (ClientOp::Swap { key, from, to }, None) => {
                (*key, linearizability::KeyAction::Swap(*from, *to))
            }
            _ => return Some(pending),
        };
        let parts = match (twin(key), kind) {
            (None, _) => vec![(0, kind)],
            (_, linearizability::KeyAction::Write(_)) => vec![(0, kind), (1, kind)],
            (_, linearizability::KeyAction::Swap(_, to)) => {
                vec![(0, kind), (1, linearizability::KeyAction::Write(to))]
            }
            // A failed swap reads the twin. Other reads record either key.
            (_, linearizability::KeyAction::Read(_)) => {
                let twin = matches!(pending.op, ClientOp::Swap { .. }) || pending.start % 2 == 1;
                vec![(usize::from(twin), kind)]
            }
        };
        client.history.push((key, linearizability::Op { start: pending.start, end, parts }));
        Some(pending)
    }

    /// Updates the client after its write was applied.
    fn on_write_applied(
        &mut self,
        number: usize,
        response: &(Outcome, i64),
    ) -> Result<(), RuleViolation> {
        use linearizability::KeyAction;
        let op = self.clients[number].pending.as_ref().map(|p| p.op.clone());
        let seen = match (&op, &response.0) {
            (Some(ClientOp::Put { value, .. }), _) => Some(KeyAction::Write(*value)),
            (Some(ClientOp::Delete { .. }), _) => Some(KeyAction::Write(0)),
            (Some(ClientOp::Swap { from, to, .. }), Outcome::Txn(txn)) if txn.succeeded => {
                Some(KeyAction::Swap(*from, *to))
            }
            (Some(ClientOp::Swap { .. }), Outcome::Txn(txn)) => match txn.responses.first() {
                Some(OpResult::Range(r)) => {
                    Some(KeyAction::Read(r.kvs.first().map_or(0, |kv| value_of(&kv.value))))
                }
                _ => None,
            },
            _ => Some(KeyAction::Read(0)),
        };
        let Some(pending) = self.finish_request(number, seen) else { return Ok(()) };
        let client = &mut self.clients[number];
        match (pending.op.clone(), &response.0) {
            (ClientOp::Put { key, value }, _) => client.last_seen[key as usize] = value,
            (ClientOp::Swap { key, .. }, _) => {
                if let Some(KeyAction::Read(v) | KeyAction::Swap(_, v)) = seen {
                    client.last_seen[key as usize] = v;
                }
            }
            (ClientOp::Delete { key }, _) => client.last_seen[key as usize] = 0,
            (ClientOp::Grant { lease, ttl }, Outcome::LeaseGranted(granted)) => {
                self.drop_lease(number);
                let until = self.lease_deadline(&pending, (*granted).max(ttl));
                let grace_state = self.grace_clock(pending.start, pending.total_jump_us, *granted);
                self.clients[number].lock_client.on_session_opened(
                    lease,
                    *granted,
                    until,
                    grace_state,
                );
                self.oracle.record_lease_guarantee(lease, until);
            }
            (ClientOp::Renew { lease, .. }, Outcome::LeaseRenewed(list)) => {
                return self.on_renewed(number, &pending, lease, list);
            }
            (ClientOp::Lock(step), outcome) => {
                return self.on_lock_response(number, &pending, step, outcome, response.1);
            }
            _ => {}
        }
        Ok(())
    }

    /// Performs a linearizable read once its barrier has passed.
    fn linearizable_read(
        &mut self,
        number: usize,
        node: usize,
        frontier: u64,
    ) -> Result<(), RuleViolation> {
        let Some(up) = &self.machines[node].process else { return Ok(()) };
        let published = up.cell.reader().published();
        self.oracle.check_read(published.applied(), frontier)?;
        let op = self.clients[number].pending.as_ref().map(|p| p.op.clone());
        let Some(ClientOp::Get { key: k }) = op else {
            self.clients[number].pending = None;
            return self.check_against_model(&published);
        };
        let value = value_at(&published, key(k))?;
        if let Some(twin) = twin(k) {
            let other = value_at(&published, twin)?;
            if other != value {
                let detail = format!("key {k} is {value} and its twin {other}");
                return Err(("transactions are whole", detail));
            }
        }
        self.check_against_model(&published)?;
        self.clients[number].last_seen[k as usize] = value;
        self.finish_request(number, Some(linearizability::KeyAction::Read(value)));
        Ok(())
    }
}
