//! Applies long commands in the background while the cell keeps running.
//!
//! Deleting a million keys takes seconds, and a leader that did so within a step would appear dead.
//! So the driver takes the whole state machine ([`LongWork`]), runs the command in the background
//! and returns the state machine.
//!
//! **Invariants**
//! - During background work, committed entries queue in order and nothing else modifies the state
//!   machine.
//! - A lease renewal does not wait. It is answered on commit, unless an earlier unapplied entry
//!   could create or end its leases. The leader expires leases only when it has the state machine
//!   and has applied all answered renewals.

use crate::apply::{Agreement, Applied, read, take_in};
use crate::cell::{Cell, CellOutput, Reply};
use crate::event::CellEvent;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use synod_base::Tick;
use synod_consensus::Entry;
use synod_mvcc::{Command, Event, Outcome, Revision, State, Store};

/// A long command and the state machine to apply it to.
pub struct LongWork<S: Store> {
    state: State<S>,
    agreement: Agreement,
}

/// The state machine and the result of the long command.
pub struct LongWorkDone<S: Store> {
    state: State<S>,
    agreement: Agreement,
    /// The result, the new revisions and the approximate number of bytes written.
    done: Result<(Applied, Vec<Revision>, usize), String>,
}

impl<S: Store> LongWork<S> {
    pub(crate) fn new(state: State<S>, agreement: Agreement) -> LongWork<S> {
        LongWork { state, agreement }
    }

    /// Applies the command, which may take seconds. Readers see its effects atomically.
    pub fn run(self) -> LongWorkDone<S> {
        let LongWork { mut state, agreement } = self;
        let done = take_in(&mut state, &agreement).and_then(|result| {
            let revisions = state.commit().map_err(|e| format!("the state's store failed: {e}"))?;
            let written = revisions.iter().flat_map(|r| &r.events).map(written).sum();
            Ok((result, revisions, written))
        });
        LongWorkDone { state, agreement, done }
    }

    /// Returns the state machine without applying the command, for shutdown.
    pub fn into_state(self) -> State<S> {
        self.state
    }
}

impl<S: Store> fmt::Debug for LongWorkDone<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LongWorkDone(index {})", self.agreement.index)
    }
}

/// The cell's bookkeeping during background work. It is kept until the queue is empty, so each
/// entry is scanned once however many long commands follow.
#[derive(Default)]
pub(crate) struct Away {
    pub applied: u64,
    pub applied_term: u64,
    /// Term of the last entry that was seen, applied or not.
    seen_term: u64,
    /// The latest stamp of the lease clock that was seen.
    clock: u64,
    /// Whether this member was a caught-up leader when the work began.
    led: bool,
    since: Tick,
    /// Committed entries that wait to be applied.
    waiting: VecDeque<Entry>,
    /// The index of the last entry that creates or ends each lease. The lease's state is uncertain
    /// until that entry is applied.
    unsure: BTreeMap<i64, u64>,
    /// The index of the last entry that changes users or permissions.
    rights_change: u64,
}

impl Away {
    /// Records the start of background work on `agreement`.
    pub fn begin<S: Store>(
        &mut self,
        state: &State<S>,
        agreement: &Agreement,
        led: bool,
        since: Tick,
    ) {
        (self.applied, self.applied_term) = (state.applied(), state.applied_term());
        (self.led, self.since) = (led, since);
        self.clock = self.clock.max(state.lease_clock());
        let applied = self.applied;
        self.unsure.retain(|_, index| *index > applied);
        self.see(agreement);
    }

    /// Scans an unapplied entry and returns whether it carries a lease clock stamp.
    fn see(&mut self, agreement: &Agreement) -> bool {
        self.seen_term = self.seen_term.max(agreement.term);
        agreement.commands.iter().for_each(|command| self.note(agreement.index, command));
        let stamp = agreement.commands.iter().filter_map(Command::clock).max();
        self.clock = self.clock.max(stamp.unwrap_or(0));
        stamp.is_some()
    }

    /// Records the leases and permissions that an unapplied command will change.
    fn note(&mut self, index: u64, command: &Command) {
        let ids = match command {
            Command::LeaseGrant { id, .. } | Command::LeaseRevoke { id } => {
                std::slice::from_ref(id)
            }
            Command::LeaseExpire { ids, .. } => ids,
            Command::Users(_) => {
                self.rights_change = self.rights_change.max(index);
                return;
            }
            Command::Checked { command, .. } => return self.note(index, command),
            _ => return,
        };
        for id in ids {
            let last = self.unsure.entry(*id).or_default();
            *last = index.max(*last);
        }
    }

    /// Returns whether no unapplied entry creates or ends this lease.
    fn is_sure_of(&self, lease: i64) -> bool {
        self.unsure.get(&lease).is_none_or(|index| *index <= self.applied)
    }
}

/// Returns the approximate stored size of an event.
fn written(event: &Event) -> usize {
    event.kv.key.len() + event.kv.value.len() + 100
}

impl<S: Store> Cell<S> {
    /// Takes the work announced by [`CellOutput::Apply`]. Run it and pass the result to
    /// [`Cell::worked`].
    pub fn take_work(&mut self) -> Option<LongWork<S>> {
        self.long_work.take()
    }

    /// Returns the state machine to the cell. Call [`Cell::turn`] afterwards, as for any input.
    pub fn worked(&mut self, now: Tick, work: LongWorkDone<S>, out: &mut Vec<CellOutput>) {
        self.now = now;
        let LongWorkDone { state, agreement, done } = work;
        let revision = state.revision();
        self.state = Some(state);
        let (result, revisions, written) = match done {
            Ok(done) => done,
            Err(why) => return out.push(CellOutput::Fatal(why)),
        };
        let (led, before) = (self.away.led, self.away.applied_term);
        let (index, took_ms) = (agreement.index, now.since(self.away.since));
        out.push(CellOutput::Event(CellEvent::AppliedApart { index, took_ms }));
        let mut answers = Vec::new();
        self.settle(agreement, result, revision, before, &mut answers);
        // A command that changes no key must also become durable.
        self.is_published(revisions, written + 32, led, &mut answers, out);
        self.take_up(out);
        self.tell_news(out);
    }

    /// Applies the queued entries until another one must run in the background.
    fn take_up(&mut self, out: &mut Vec<CellOutput>) {
        let mut waiting = std::mem::take(&mut self.away.waiting);
        let taken = self.apply_here(waiting.iter(), out);
        if self.state.is_some() {
            self.away = Away::default();
            return;
        }
        waiting.drain(..taken);
        self.away.waiting = waiting;
        // The state machine reported an older lease clock than the queued entries carry.
        let leads = self.knows_clock();
        self.duties.heard(self.away.clock, leads, self.now);
    }

    /// Queues committed entries during background work.
    pub(crate) fn put_off(&mut self, entries: &[Entry], out: &mut Vec<CellOutput>) {
        for entry in entries {
            // An undecodable entry is reported when it is applied.
            if let Ok(agreement) = read(entry, false) {
                self.answer_renewal(&agreement, out);
                let leads = self.knows_clock();
                if self.away.see(&agreement) {
                    self.duties.applied_stamp();
                    self.duties.heard(self.away.clock, leads, self.now);
                }
            }
            self.away.waiting.push_back(entry.clone());
        }
    }

    /// Returns whether this node is the leader and has seen all earlier leaders' lease clock
    /// stamps, applied or not.
    pub(crate) fn knows_clock(&self) -> bool {
        let seen = self.state.as_ref().map_or(self.away.seen_term, State::applied_term);
        self.leads() && seen == self.status.term
    }

    fn answer_renewal(&mut self, agreement: &Agreement, out: &mut Vec<CellOutput>) {
        let [command] = &agreement.commands[..] else { return };
        let published = self.reader.published();
        let (command, allowed) = match command {
            Command::Checked { revision, command } => {
                let known = self.away.rights_change <= self.away.applied;
                (&**command, known && *revision >= published.users().revision)
            }
            command => (command, true),
        };
        let Command::LeaseRenew { ids, .. } = command else { return };
        let sure = ids.iter().all(|id| self.away.is_sure_of(*id));
        if agreement.origin != self.id || !allowed || !sure {
            return;
        }
        let ttl =
            |id: &i64| Some((*id, published.lease_times(*id).ok()?.map_or(0, |(ttl, _)| ttl)));
        let Some(renewed) = ids.iter().map(ttl).collect::<Option<Vec<_>>>() else { return };
        if self.requests.answered(agreement.ticket) {
            let outcome = Outcome::LeaseRenewed(renewed);
            let (revision, term) = (published.revision(), agreement.term);
            let result = Ok(Reply::Applied { outcome, revision, term });
            out.push(CellOutput::Done { ticket: agreement.ticket, result });
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::cell::{CellInput, CellLimits};
    use crate::envelope::Work;
    use crate::snapshot::tests::Member;
    use synod_base::{NodeId, Tick};
    use synod_consensus::{Membership, Role};
    use synod_mvcc::{Command, DeleteRequest, KeyRange, PutRequest};

    /// Others hear from it, and leases are renewed.
    #[test]
    fn a_leader_goes_on_while_a_long_command_is_applied() {
        let mut membership = Membership::of_voters([NodeId(1)]);
        membership.learners.insert(NodeId(9));
        let limits = CellLimits { long_keys: 10, ..CellLimits::default() };
        let election_ms = limits.consensus.election_ms;
        let mut member = Member::with(NodeId(1), membership, limits);
        while member.cell.status().consensus.role != Role::Leader {
            member.wait(50);
        }
        let mut ticket = 0;
        let mut ask = |member: &mut Member, command: Command| {
            ticket += 1;
            member.step(CellInput::Propose { ticket, work: Work::Command(command.encode()) });
            ticket
        };
        for i in 0..20 {
            let key = format!("k/{i:02}").into();
            ask(&mut member, Command::Put(PutRequest { key, ..PutRequest::default() }));
        }
        ask(&mut member, Command::LeaseGrant { id: 7, ttl: 60, clock: 0 });
        let range = KeyRange { key: "k/".into(), end: "k0".into() };
        let long = ask(&mut member, Command::Delete(DeleteRequest { range, prev_kv: false }));
        assert_eq!((member.applies, member.done.contains(&long)), (1, false));
        let sent = member.sent;
        member.wait(2 * election_ms);
        assert_eq!(member.cell.status().consensus.role, Role::Leader);
        assert!(member.sent > sent, "its learner hears from it");
        let renewal = ask(&mut member, Command::LeaseRenew { ids: vec![7], clock: 0 });
        member.wait(20);
        assert!(member.done.contains(&renewal) && !member.done.contains(&long));
        let work = member.cell.take_work().expect("it is there").run();
        let mut out = Vec::new();
        member.cell.worked(Tick(member.now), work, &mut out);
        member.cell.turn(&mut out);
        member.take(out);
        assert!(member.done.contains(&long));
    }
}
