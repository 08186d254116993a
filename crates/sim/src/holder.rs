//! A client's session and the lock that it holds or waits for. Uses [`synod_coord::Acquisition`],
//! as servers do for real clients. A client may pause at any moment and resume as if it still held
//! its lock.

use crate::client::{Pending, put};
use crate::grace::Graced;
use crate::office::{OFFICE, Official};
use crate::oracle::Found;
use crate::world::World;
use synod_coord as coord;
use synod_coord::{Acquisition, Claim, Mode, Place, Sequencer, Way, fenced, leave, resign};
use synod_mvcc::{Command, Op, Outcome};

const LOCKS: u64 = 2;

/// A client's lock operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Adds a guard lease to the session, for a lock-delay.
    Guard { guard: i64, ttl: i64 },
    /// Enters the queue.
    Enter { lock: u64, mode: Mode },
    /// Becomes an election candidate, or updates its candidacy.
    Stand { priority: i64, failing: bool },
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
    pub graced: Option<Graced>,
}

/// A client's session and lock state.
#[derive(Default)]
pub struct Holder {
    pub(crate) lease: Option<Lease>,
    pub(crate) taken: Option<Acquisition>,
    /// Sequencer of the lock that it lost most recently.
    lost: Option<Sequencer>,
    /// Its state as an election candidate and service instance.
    pub(crate) office: Official,
}

impl Holder {
    /// Returns the lock that the client believes it holds.
    pub(crate) fn held(&self) -> Option<&Acquisition> {
        self.taken.as_ref().filter(|taken| taken.step == coord::Step::Held)
    }

    /// Returns whether the client believes it is the elected leader.
    pub(crate) fn in_office(&self, now: u64) -> bool {
        self.held().is_some_and(|t| t.place.name == OFFICE) && self.alive(now).is_some()
    }

    /// Returns the session if the client can rely on it.
    pub(crate) fn alive(&self, now: u64) -> Option<&Lease> {
        self.lease.as_ref().filter(|l| l.until > now)
    }

    /// Returns whether the client holds a lock or remembers a lost one.
    pub(crate) fn remembers(&self) -> bool {
        self.lost.is_some() || self.held().is_some()
    }

    /// Notes that a queue may now refer to the session.
    pub(crate) fn lease_is_used(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.used = true;
        }
    }

    pub(crate) fn opened(&mut self, id: i64, ttl: i64, until: u64, graced: Option<Graced>) {
        let (guard, guard_ttl, guard_until, used) = (0, 0, 0, false);
        self.lease = Some(Lease { id, ttl, until, guard, guard_ttl, guard_until, used, graced });
    }

    pub(crate) fn jump(&mut self, by: u64) {
        if let Some(lease) = &mut self.lease {
            lease.until = lease.until.saturating_sub(by);
            lease.guard_until = lease.guard_until.saturating_sub(by);
            // A client does not know how far the server's clock jumped.
            lease.graced = None;
        }
    }

    /// The sequencer of a late write.
    fn late(&self) -> Option<Sequencer> {
        self.lost.clone().or_else(|| self.held().map(Acquisition::sequencer))
    }
}

impl World {
    /// Returns the deadline that a renewal guarantees, measured from the request, with a margin for
    /// clock drift.
    pub(crate) fn until(&self, pending: &Pending, ttl: i64) -> u64 {
        let until = pending.start + ttl as u64 * 950_000;
        until.saturating_sub(self.oracle.jumped - pending.jumped)
    }

    /// Picks the next lock operation, or `None` to wait.
    pub(crate) fn next_step(&mut self, number: usize) -> Option<Step> {
        let unique = self.tickets as i64;
        let (lock, shared) = (self.rng.below(LOCKS), self.rng.one_in(3));
        let (guards, leaves) = (self.rng.one_in(3), self.rng.one_in(3));
        let more = self.rng.between(1, 2) as i64;
        if let Some(step) = self.office_step(number) {
            return Some(step);
        }
        let holder = &self.clients[number].holder;
        let lease = holder.lease.as_ref()?;
        match holder.taken.as_ref().map(|taken| &taken.step) {
            None if guards && !lease.used && lease.guard == 0 => {
                Some(Step::Guard { guard: unique, ttl: lease.ttl + more })
            }
            None => {
                let mode = if shared { Mode::Shared } else { Mode::Exclusive };
                Some(Step::Enter { lock, mode })
            }
            Some(coord::Step::Held) => Some(if leaves { Step::Leave } else { Step::Write }),
            // This also retries a transaction whose outcome is unknown.
            Some(coord::Step::Run(_)) => Some(Step::Run),
            // Occasionally a waiter gives up.
            Some(_) => (guards && leaves).then_some(Step::Leave),
        }
    }

    pub(crate) fn step_command(&mut self, number: usize, step: Step) -> Command {
        let nothing = || Command::LeaseRenew { ids: Vec::new(), clock: 0 };
        if let Step::Stand { priority, failing } = step {
            return self.stand(number, priority, failing).unwrap_or_else(nothing);
        }
        if let Step::Register = step {
            let registers = self.clients[number].holder.office.registers.take();
            return registers.map_or_else(nothing, Command::Txn);
        }
        let attempt = self.tickets;
        let holder = &mut self.clients[number].holder;
        if let Step::Guard { guard, ttl } = step {
            return Command::LeaseGrant { id: guard, ttl, clock: 0 };
        }
        if let Step::LateWrite = step {
            let Some(sequencer) = holder.late() else { return nothing() };
            return Command::Txn(fenced_write(&sequencer));
        }
        if let Step::Enter { lock, mode } = step {
            let Some(lease) = &mut holder.lease else { return nothing() };
            lease.used = true;
            let claim = Claim::new(mode, &format!("c{number}"), 1).attempt(attempt);
            let (name, session) = (format!("lock-{lock}").into_bytes(), lease.id);
            let place = Place { name, session, guard: lease.guard, claim, value: None };
            holder.taken = Some(Acquisition::new(place, Way::Lock));
        }
        let Some(taken) = &holder.taken else { return nothing() };
        Command::Txn(match (step, &taken.step) {
            (Step::Write, _) => fenced_write(&taken.sequencer()),
            (Step::Leave, coord::Step::Held) if taken.place.value.is_some() => {
                resign(&taken.place, taken.token)
            }
            (Step::Leave, coord::Step::Held) => leave(&taken.place, taken.token),
            (Step::Leave, _) => return taken.withdrawal().map_or_else(nothing, Command::Txn),
            (_, coord::Step::Run(txn)) => txn.clone(),
            _ => return nothing(),
        })
    }

    /// Records that a client is about to release its lock or leave the queue.
    pub(crate) fn leaves(&mut self, number: usize) {
        if let Some(taken) = self.clients[number].holder.taken.take() {
            self.oracle.locks.gave_up(&taken.place.name, number as u64, false);
            self.oracle.active.rests(number);
        }
    }

    /// Ends the session on the client's side. Any lock that it held is lost.
    pub(crate) fn drop_lease(&mut self, number: usize) {
        let holder = &mut self.clients[number].holder;
        holder.lease = None;
        self.oracle.active.rests(number);
        if let Some(sequencer) = holder.held().map(Acquisition::sequencer) {
            self.oracle.locks.gave_up(&sequencer.name, number as u64, true);
            holder.lost = Some(sequencer);
        }
        holder.taken = None;
    }

    /// Polls any member to see whether a waiter's turn has come.
    pub(crate) fn look_at_the_queue(&mut self, number: usize, who: usize) -> Result<(), Found> {
        let Some(mut taken) = self.clients[number].holder.taken.clone() else { return Ok(()) };
        if !matches!(taken.step, coord::Step::Look(_) | coord::Step::Wait(..)) {
            return Ok(());
        }
        let Some((queue, candidates, revision)) = self.queue_at(who, &taken.place.name)? else {
            return Ok(());
        };
        if revision < taken.token {
            return Ok(());
        }
        taken.saw(&queue, &candidates, revision, 2);
        self.goes_on_with(number, taken)
    }

    /// Stores the new state of a client's acquisition.
    pub(crate) fn goes_on_with(&mut self, number: usize, taken: Acquisition) -> Result<(), Found> {
        let (holds, over) = (taken.step == coord::Step::Held, taken.is_over());
        self.clients[number].holder.taken = (!over).then_some(taken);
        if holds { self.granted(number) } else { Ok(()) }
    }

    /// Records that a client now holds its lock.
    fn granted(&mut self, number: usize) -> Result<(), Found> {
        let now = self.now;
        let holder = &mut self.clients[number].holder;
        let Some(taken) = &mut holder.taken else { return Ok(()) };
        let Some(lease) = holder.lease.as_ref().filter(|l| l.until > now) else {
            // The client must renew its session before relying on the lock.
            taken.step = coord::Step::Look(taken.token);
            return Ok(());
        };
        let (sequencer, ends) = (taken.sequencer(), (lease.until, lease.guard_until));
        self.oracle.locks.holds(&sequencer, number as u64, now, ends)
    }

    /// Handles the response to a renewal.
    pub(crate) fn renewed(
        &mut self,
        number: usize,
        pending: &Pending,
        lease: i64,
        list: &[(i64, i64)],
    ) -> Result<(), Found> {
        let lives = |id: i64| list.iter().any(|(i, ttl)| *i == id && *ttl > 0);
        if !lives(lease) {
            if self.clients[number].holder.lease.as_ref().is_some_and(|l| l.id == lease) {
                self.drop_lease(number);
            }
            return Ok(());
        }
        let now = self.now;
        let Some(held) = &self.clients[number].holder.lease else { return Ok(()) };
        let (own, ttl) = (held.id == lease, held.ttl);
        let by_clock = match own {
            true => self.answered_in_grace(number, pending.start, pending.jumped),
            false => None,
        };
        let until = by_clock.unwrap_or_else(|| self.until(pending, ttl));
        let Some(held) = &self.clients[number].holder.lease else { return Ok(()) };
        let guard_until = match lives(held.guard) {
            true => self.until(pending, held.guard_ttl),
            false => 0,
        };
        let guard = held.guard;
        let holder = &mut self.clients[number].holder;
        let Some(held) = holder.lease.as_mut().filter(|l| l.id == lease) else { return Ok(()) };
        let relied = held.until;
        held.until = held.until.max(until);
        held.guard_until = held.guard_until.max(guard_until);
        self.oracle.promise(lease, held.until);
        if guard != 0 {
            self.oracle.promise(guard, held.guard_until);
        }
        let goes_on = relied <= now && by_clock.is_some();
        if goes_on && held.until > now {
            self.goes_on(number)?;
        }
        let holder = &mut self.clients[number].holder;
        match holder.held().map(Acquisition::sequencer) {
            Some(_) if goes_on => self.granted(number),
            // The client had already considered the lock lost.
            Some(sequencer) if relied <= now => {
                self.oracle.locks.gave_up(&sequencer.name, number as u64, true);
                (holder.lost, holder.taken) = (Some(sequencer), None);
                Ok(())
            }
            Some(_) => self.granted(number),
            None => Ok(()),
        }
    }

    /// Handles the response to a lock operation.
    pub(crate) fn stepped(
        &mut self,
        number: usize,
        pending: &Pending,
        step: Step,
        outcome: &Outcome,
        revision: i64,
    ) -> Result<(), Found> {
        match (step, outcome) {
            (Step::Guard { guard, ttl }, Outcome::LeaseGranted(granted)) => {
                let guard_until = self.until(pending, (*granted).max(ttl));
                self.oracle.promise(guard, guard_until);
                if let Some(lease) = &mut self.clients[number].holder.lease {
                    (lease.guard, lease.guard_ttl) = (guard, *granted);
                    lease.guard_until = guard_until;
                }
                Ok(())
            }
            (Step::Enter { .. } | Step::Run, Outcome::Txn(result)) => {
                let taken = self.clients[number].holder.taken.clone();
                let Some(mut taken) = taken else { return Ok(()) };
                taken.ran(result.clone(), revision);
                self.goes_on_with(number, taken)
            }
            (Step::Write, Outcome::Txn(result)) => {
                let now = self.now;
                let holder = &self.clients[number].holder;
                let Some(taken) = &holder.taken else { return Ok(()) };
                let sequencer = taken.sequencer();
                if result.succeeded {
                    return self.oracle.locks.wrote(&sequencer, revision);
                }
                if holder.alive(now).is_some() && holder.held().is_some() {
                    return Err(("fence", format!("{sequencer} is refused, and it holds")));
                }
                Ok(())
            }
            (Step::LateWrite, Outcome::Txn(result)) => {
                let late = self.clients[number].holder.late();
                self.clients[number].holder.lost = None;
                match late {
                    Some(sequencer) if result.succeeded => {
                        self.oracle.locks.wrote(&sequencer, revision)
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

fn fenced_write(s: &Sequencer) -> synod_mvcc::TxnRequest {
    let key = [b"fenced-", &s.name[..]].concat().into();
    fenced(s, Op::Put(put(key, s.token as u64, 1, 0)))
}
