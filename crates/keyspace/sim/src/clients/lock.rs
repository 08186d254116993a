//! A client's session and the lock that it holds or waits for. Uses [`synod_kv_coordination::Acquisition`],
//! as servers do for real clients. A client may pause at any moment and resume as if it still held
//! its lock.

use crate::clients::election::{ELECTION, ElectionClient};
use crate::clients::jeopardy::GraceClock;
use crate::clients::kv::{PendingRequest, put};
use crate::invariants::oracle::RuleViolation;
use crate::world::World;
use synod_kv_coordination as coord;
use synod_kv_coordination::{
    AcquireKind, Acquisition, LockClaim, Mode, QueueEntry, Sequencer, fenced, leave, resign,
};
use synod_kv_state::{Command, Op, Outcome};

const LOCKS: u64 = 2;

/// A client's lock operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockStep {
    /// Adds a guard lease to the session, for a lock-delay.
    Guard { guard: i64, ttl: i64 },
    /// Enters the queue.
    Enter { lock: u64, mode: Mode },
    /// Becomes an election candidate, or updates its candidacy.
    Campaign { priority: i64, failing: bool },
    /// Registers as an instance of a service.
    Register,
    /// Runs the next transaction that the acquisition needs.
    Run,
    /// Writes with its sequencer.
    Write,
    /// Writes with its sequencer after it should have given up the lock.
    LateWrite,
    /// Releases the lock, or leaves the queue.
    Leave,
}

pub(crate) struct Lease {
    pub id: i64,
    ttl: i64,
    /// Time until which the client relies on the lease, in µs.
    pub until: u64,
    /// ID of the guard lease, or 0.
    pub guard: i64,
    guard_ttl: i64,
    guard_until: u64,
    /// Whether a queue may already refer to the lease, in which case no guard can be added.
    used: bool,
    /// The session clock, if the session has a grace period.
    pub grace_state: Option<GraceClock>,
}

/// A client's session and lock state.
#[derive(Default)]
pub struct LockClient {
    pub(crate) lease: Option<Lease>,
    pub(crate) acquisition: Option<Acquisition>,
    /// Sequencer of the lock that it lost most recently.
    lost: Option<Sequencer>,
    /// Its state as an election candidate and service instance.
    pub(crate) election: ElectionClient,
}

impl LockClient {
    /// Returns the lock that the client believes it holds.
    pub(crate) fn held_lock(&self) -> Option<&Acquisition> {
        self.acquisition.as_ref().filter(|acquisition| acquisition.step == coord::AcquireStep::Held)
    }

    /// Returns whether the client believes it is the elected leader.
    pub(crate) fn is_leader(&self, now: u64) -> bool {
        self.held_lock().is_some_and(|t| t.entry.name == ELECTION) && self.live_lease(now).is_some()
    }

    /// Returns the session if the client can rely on it.
    pub(crate) fn live_lease(&self, now: u64) -> Option<&Lease> {
        self.lease.as_ref().filter(|l| l.until > now)
    }

    /// Returns whether the client holds a lock or remembers a lost one.
    pub(crate) fn has_sequencer(&self) -> bool {
        self.lost.is_some() || self.held_lock().is_some()
    }

    /// Notes that a queue may now refer to the session.
    pub(crate) fn mark_lease_used(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.used = true;
        }
    }

    pub(crate) fn on_session_opened(
        &mut self,
        id: i64,
        ttl: i64,
        until: u64,
        grace_state: Option<GraceClock>,
    ) {
        let guard = 0;
        let guard_ttl = 0;
        let guard_until = 0;
        let used = false;
        self.lease =
            Some(Lease { id, ttl, until, guard, guard_ttl, guard_until, used, grace_state });
    }

    pub(crate) fn jump(&mut self, delta_us: u64) {
        if let Some(lease) = &mut self.lease {
            lease.until = lease.until.saturating_sub(delta_us);
            lease.guard_until = lease.guard_until.saturating_sub(delta_us);
            // A client does not know how far the server's clock jumped.
            lease.grace_state = None;
        }
    }

    /// The sequencer of a late write.
    fn late_sequencer(&self) -> Option<Sequencer> {
        self.lost.clone().or_else(|| self.held_lock().map(Acquisition::sequencer))
    }
}

impl World {
    /// Returns the deadline that a renewal guarantees, measured from the request, with a margin for
    /// clock drift.
    pub(crate) fn lease_deadline(&self, pending: &PendingRequest, ttl: i64) -> u64 {
        let until = pending.start + ttl as u64 * 950_000;
        until.saturating_sub(self.oracle.total_jump_us - pending.total_jump_us)
    }

    /// Picks the next lock operation, or `None` to wait.
    pub(crate) fn next_step(&mut self, number: usize) -> Option<LockStep> {
        let unique = self.last_ticket as i64;
        let lock = self.rng.below(LOCKS);
        let shared = self.rng.one_in(3);
        let guards = self.rng.one_in(3);
        let leaves = self.rng.one_in(3);
        let extra_ttl = self.rng.between(1, 2) as i64;
        if let Some(step) = self.election_step(number) {
            return Some(step);
        }
        let holder = &self.clients[number].lock_client;
        let lease = holder.lease.as_ref()?;
        match holder.acquisition.as_ref().map(|acquisition| &acquisition.step) {
            None if guards && !lease.used && lease.guard == 0 => {
                Some(LockStep::Guard { guard: unique, ttl: lease.ttl + extra_ttl })
            }
            None => {
                let mode = if shared { Mode::Shared } else { Mode::Exclusive };
                Some(LockStep::Enter { lock, mode })
            }
            Some(coord::AcquireStep::Held) => {
                Some(if leaves { LockStep::Leave } else { LockStep::Write })
            }
            // This also retries a transaction whose outcome is unknown.
            Some(coord::AcquireStep::Run(_)) => Some(LockStep::Run),
            // Occasionally a waiter gives up.
            Some(_) => (guards && leaves).then_some(LockStep::Leave),
        }
    }

    pub(crate) fn step_command(&mut self, number: usize, step: LockStep) -> Command {
        let noop = || Command::LeaseRenew { ids: Vec::new(), clock: 0 };
        if let LockStep::Campaign { priority, failing } = step {
            return self.campaign(number, priority, failing).unwrap_or_else(noop);
        }
        if let LockStep::Register = step {
            let registration = self.clients[number].lock_client.election.registration.take();
            return registration.map_or_else(noop, Command::Txn);
        }
        let attempt = self.last_ticket;
        let holder = &mut self.clients[number].lock_client;
        if let LockStep::Guard { guard, ttl } = step {
            return Command::LeaseGrant { id: guard, ttl, clock: 0 };
        }
        if let LockStep::LateWrite = step {
            let Some(sequencer) = holder.late_sequencer() else { return noop() };
            return Command::Txn(fenced_write(&sequencer));
        }
        if let LockStep::Enter { lock, mode } = step {
            let Some(lease) = &mut holder.lease else { return noop() };
            lease.used = true;
            let claim = LockClaim::new(mode, &format!("c{number}"), 1).attempt(attempt);
            let name = format!("lock-{lock}").into_bytes();
            let session = lease.id;
            let entry = QueueEntry { name, session, guard: lease.guard, claim, value: None };
            holder.acquisition = Some(Acquisition::new(entry, AcquireKind::Lock));
        }
        let Some(acquisition) = &holder.acquisition else { return noop() };
        Command::Txn(match (step, &acquisition.step) {
            (LockStep::Write, _) => fenced_write(&acquisition.sequencer()),
            (LockStep::Leave, coord::AcquireStep::Held) if acquisition.entry.value.is_some() => {
                resign(&acquisition.entry, acquisition.token)
            }
            (LockStep::Leave, coord::AcquireStep::Held) => {
                leave(&acquisition.entry, acquisition.token)
            }
            (LockStep::Leave, _) => {
                return acquisition.withdraw_txn().map_or_else(noop, Command::Txn);
            }
            (_, coord::AcquireStep::Run(txn)) => txn.clone(),
            _ => return noop(),
        })
    }

    /// Records that a client is about to release its lock or leave the queue.
    pub(crate) fn on_leave(&mut self, number: usize) {
        if let Some(acquisition) = self.clients[number].lock_client.acquisition.take() {
            self.oracle.locks.on_release(&acquisition.entry.name, number as u64, false);
            self.oracle.active.on_inactive(number);
        }
    }

    /// Ends the session on the client's side. Any lock that it held is lost.
    pub(crate) fn drop_lease(&mut self, number: usize) {
        let holder = &mut self.clients[number].lock_client;
        holder.lease = None;
        self.oracle.active.on_inactive(number);
        if let Some(sequencer) = holder.held_lock().map(Acquisition::sequencer) {
            self.oracle.locks.on_release(&sequencer.name, number as u64, true);
            holder.lost = Some(sequencer);
        }
        holder.acquisition = None;
    }

    /// Polls any member to see whether a waiter's turn has come.
    pub(crate) fn poll_queue(&mut self, number: usize, node: usize) -> Result<(), RuleViolation> {
        let Some(mut acquisition) = self.clients[number].lock_client.acquisition.clone() else {
            return Ok(());
        };
        if !matches!(acquisition.step, coord::AcquireStep::Read(_) | coord::AcquireStep::Wait(..)) {
            return Ok(());
        }
        let Some((queue, candidates, revision)) = self.queue_at(node, &acquisition.entry.name)?
        else {
            return Ok(());
        };
        if revision < acquisition.token {
            return Ok(());
        }
        acquisition.on_queue_read(&queue, &candidates, revision, 2);
        self.update_acquisition(number, acquisition)
    }

    /// Stores the new state of a client's acquisition.
    pub(crate) fn update_acquisition(
        &mut self,
        number: usize,
        acquisition: Acquisition,
    ) -> Result<(), RuleViolation> {
        let holds = acquisition.step == coord::AcquireStep::Held;
        let over = acquisition.has_failed();
        self.clients[number].lock_client.acquisition = (!over).then_some(acquisition);
        if holds { self.on_granted(number) } else { Ok(()) }
    }

    /// Records that a client now holds its lock.
    fn on_granted(&mut self, number: usize) -> Result<(), RuleViolation> {
        let now = self.now;
        let holder = &mut self.clients[number].lock_client;
        let Some(acquisition) = &mut holder.acquisition else { return Ok(()) };
        let Some(lease) = holder.lease.as_ref().filter(|l| l.until > now) else {
            // The client must renew its session before relying on the lock.
            acquisition.step = coord::AcquireStep::Read(acquisition.token);
            return Ok(());
        };
        let sequencer = acquisition.sequencer();
        let deadlines = (lease.until, lease.guard_until);
        self.oracle.locks.on_hold(&sequencer, number as u64, now, deadlines)
    }

    /// Handles the response to a renewal.
    pub(crate) fn on_renewed(
        &mut self,
        number: usize,
        pending: &PendingRequest,
        lease: i64,
        list: &[(i64, i64)],
    ) -> Result<(), RuleViolation> {
        let is_alive = |id: i64| list.iter().any(|(i, ttl)| *i == id && *ttl > 0);
        if !is_alive(lease) {
            if self.clients[number].lock_client.lease.as_ref().is_some_and(|l| l.id == lease) {
                self.drop_lease(number);
            }
            return Ok(());
        }
        let now = self.now;
        let Some(held) = &self.clients[number].lock_client.lease else { return Ok(()) };
        let is_own = held.id == lease;
        let ttl = held.ttl;
        let grace_deadline = if is_own {
            self.on_grace_renewal(number, pending.start, pending.total_jump_us)
        } else {
            None
        };
        let until = grace_deadline.unwrap_or_else(|| self.lease_deadline(pending, ttl));
        let Some(held) = &self.clients[number].lock_client.lease else { return Ok(()) };
        let guard_until =
            if is_alive(held.guard) { self.lease_deadline(pending, held.guard_ttl) } else { 0 };
        let guard = held.guard;
        let holder = &mut self.clients[number].lock_client;
        let Some(held) = holder.lease.as_mut().filter(|l| l.id == lease) else { return Ok(()) };
        let relied_until = held.until;
        held.until = held.until.max(until);
        held.guard_until = held.guard_until.max(guard_until);
        self.oracle.record_lease_guarantee(lease, held.until);
        if guard != 0 {
            self.oracle.record_lease_guarantee(guard, held.guard_until);
        }
        let recovers_from_jeopardy = relied_until <= now && grace_deadline.is_some();
        if recovers_from_jeopardy && held.until > now {
            self.check_lock_survived(number)?;
        }
        let holder = &mut self.clients[number].lock_client;
        match holder.held_lock().map(Acquisition::sequencer) {
            Some(_) if recovers_from_jeopardy => self.on_granted(number),
            // The client had already considered the lock lost.
            Some(sequencer) if relied_until <= now => {
                self.oracle.locks.on_release(&sequencer.name, number as u64, true);
                (holder.lost, holder.acquisition) = (Some(sequencer), None);
                Ok(())
            }
            Some(_) => self.on_granted(number),
            None => Ok(()),
        }
    }

    /// Handles the response to a lock operation.
    pub(crate) fn on_lock_response(
        &mut self,
        number: usize,
        pending: &PendingRequest,
        step: LockStep,
        outcome: &Outcome,
        revision: i64,
    ) -> Result<(), RuleViolation> {
        match (step, outcome) {
            (LockStep::Guard { guard, ttl }, Outcome::LeaseGranted(granted)) => {
                let guard_until = self.lease_deadline(pending, (*granted).max(ttl));
                self.oracle.record_lease_guarantee(guard, guard_until);
                if let Some(lease) = &mut self.clients[number].lock_client.lease {
                    (lease.guard, lease.guard_ttl) = (guard, *granted);
                    lease.guard_until = guard_until;
                }
                Ok(())
            }
            (LockStep::Enter { .. } | LockStep::Run, Outcome::Txn(result)) => {
                let acquisition = self.clients[number].lock_client.acquisition.clone();
                let Some(mut acquisition) = acquisition else { return Ok(()) };
                acquisition.on_txn_result(result.clone(), revision);
                self.update_acquisition(number, acquisition)
            }
            (LockStep::Write, Outcome::Txn(result)) => {
                let now = self.now;
                let holder = &self.clients[number].lock_client;
                let Some(acquisition) = &holder.acquisition else { return Ok(()) };
                let sequencer = acquisition.sequencer();
                if result.succeeded {
                    return self.oracle.locks.on_write(&sequencer, revision);
                }
                if holder.live_lease(now).is_some() && holder.held_lock().is_some() {
                    return Err(("fence", format!("{sequencer} is refused, and it holds")));
                }
                Ok(())
            }
            (LockStep::LateWrite, Outcome::Txn(result)) => {
                let late_sequencer = self.clients[number].lock_client.late_sequencer();
                self.clients[number].lock_client.lost = None;
                match late_sequencer {
                    Some(sequencer) if result.succeeded => {
                        self.oracle.locks.on_write(&sequencer, revision)
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

fn fenced_write(s: &Sequencer) -> synod_kv_state::TxnRequest {
    let key = [b"fenced-", &s.name[..]].concat().into();
    fenced(s, Op::Put(put(key, s.token as u64, 1, 0)))
}
