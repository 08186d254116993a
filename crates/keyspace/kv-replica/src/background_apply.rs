//! Applies long commands in the background while the cell keeps running.
//!
//! Deleting a million keys takes seconds, and a leader that did so within a step would appear dead.
//! So the driver takes the whole state machine ([`BackgroundApply`]), runs the command in the background
//! and returns the state machine.
//!
//! **Invariants**
//! - During background work, committed entries queue in order and nothing else modifies the state
//!   machine.
//! - A lease renewal does not wait. It is answered on commit, unless an earlier unapplied entry
//!   could create or end its leases. The leader expires leases only when it has the state machine
//!   and has applied all answered renewals.

use crate::apply::{ApplyResult, CommittedEntry, apply_committed, decode_committed};
use crate::cell::{CellOutput, CellReply, Replica};
use crate::event::CellEvent;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use synod_base::Tick;
use synod_consensus::Entry;
use synod_kv_state::{Command, Event, Outcome, Revision, StateMachine, Store};

/// A long command and the state machine to apply it to.
pub struct BackgroundApply<S: Store> {
    state: StateMachine<S>,
    committed: CommittedEntry,
}

/// The state machine and the result of the long command.
pub struct BackgroundApplyResult<S: Store> {
    state: StateMachine<S>,
    committed: CommittedEntry,
    /// The result, the new revisions and the approximate number of bytes written.
    result: Result<(ApplyResult, Vec<Revision>, usize), String>,
}

impl<S: Store> BackgroundApply<S> {
    pub(crate) fn new(state: StateMachine<S>, committed: CommittedEntry) -> BackgroundApply<S> {
        BackgroundApply { state, committed }
    }

    /// Applies the command, which may take seconds. Readers see its effects atomically.
    pub fn run(self) -> BackgroundApplyResult<S> {
        let BackgroundApply { mut state, committed } = self;
        let done = apply_committed(&mut state, &committed).and_then(|result| {
            let revisions = state.commit().map_err(|e| format!("the state store failed: {e}"))?;
            let events = revisions.iter().flat_map(|r| r.events.iter());
            let written = events.map(|event| stored_size(&event)).sum();
            Ok((result, revisions, written))
        });
        BackgroundApplyResult { state, committed, result: done }
    }

    /// Returns the state machine without applying the command, for shutdown.
    pub fn into_state(self) -> StateMachine<S> {
        self.state
    }
}

impl<S: Store> fmt::Debug for BackgroundApplyResult<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LongWorkDone(index {})", self.committed.index)
    }
}

/// The cell's bookkeeping during background work. It is kept until the queue is empty, so each
/// entry is scanned once however many long commands follow.
#[derive(Default)]
pub(crate) struct BackgroundState {
    pub applied: u64,
    pub applied_term: u64,
    /// Term of the last entry that was seen, applied or not.
    seen_term: u64,
    /// The latest stamp of the lease clock that was seen.
    clock: u64,
    /// Whether this member was a caught-up leader when the work began.
    was_leader: bool,
    started_at: Tick,
    /// Committed entries that wait to be applied.
    queued: VecDeque<Entry>,
    /// The index of the last entry that creates or ends each lease. The lease's state is uncertain
    /// until that entry is applied.
    lease_change_index: BTreeMap<i64, u64>,
    /// The index of the last entry that changes users or permissions.
    auth_change_index: u64,
}

impl BackgroundState {
    /// Records the start of background work on `committed`.
    pub fn begin<S: Store>(
        &mut self,
        state: &StateMachine<S>,
        committed: &CommittedEntry,
        was_leader: bool,
        since: Tick,
    ) {
        (self.applied, self.applied_term) = (state.applied(), state.applied_term());
        (self.was_leader, self.started_at) = (was_leader, since);
        self.clock = self.clock.max(state.lease_clock());
        let applied = self.applied;
        self.lease_change_index.retain(|_, index| *index > applied);
        self.scan_entry(committed);
    }

    /// Scans an unapplied entry and returns whether it carries a lease clock stamp.
    fn scan_entry(&mut self, committed: &CommittedEntry) -> bool {
        self.seen_term = self.seen_term.max(committed.term);
        committed.commands.iter().for_each(|command| self.record_command(committed.index, command));
        let stamp = committed.commands.iter().filter_map(Command::clock).max();
        self.clock = self.clock.max(stamp.unwrap_or(0));
        stamp.is_some()
    }

    /// Records the leases and permissions that an unapplied command will change.
    fn record_command(&mut self, index: u64, command: &Command) {
        let ids = match command {
            Command::LeaseGrant { id, .. } | Command::LeaseRevoke { id } => {
                std::slice::from_ref(id)
            }
            Command::LeaseExpire { ids, .. } => ids,
            Command::Users(_) => {
                self.auth_change_index = self.auth_change_index.max(index);
                return;
            }
            Command::Checked { command, .. } => return self.record_command(index, command),
            _ => return,
        };
        for id in ids {
            let last = self.lease_change_index.entry(*id).or_default();
            *last = index.max(*last);
        }
    }

    /// Returns whether no unapplied entry creates or ends this lease.
    fn is_lease_stable(&self, lease: i64) -> bool {
        self.lease_change_index.get(&lease).is_none_or(|index| *index <= self.applied)
    }
}

/// Returns the approximate stored size of an event.
fn stored_size(event: &Event) -> usize {
    event.kv.key.len() + event.kv.value.len() + 100
}

impl<S: Store> Replica<S> {
    /// Takes the work announced by [`CellOutput::BackgroundApply`]. Run it and pass the result to
    /// [`Replica::finish_background_apply`].
    pub fn take_background_apply(&mut self) -> Option<BackgroundApply<S>> {
        self.background_job.take()
    }

    /// Returns the state machine to the cell. Call [`Replica::turn`] afterwards, as for any input.
    pub fn finish_background_apply(
        &mut self,
        now: Tick,
        work: BackgroundApplyResult<S>,
        out: &mut Vec<CellOutput>,
    ) {
        self.now = now;
        let BackgroundApplyResult { state, committed, result: done } = work;
        let revision = state.revision();
        self.state = Some(state);
        let (result, revisions, written) = match done {
            Ok(done) => done,
            Err(reason) => return out.push(CellOutput::Fatal(reason)),
        };
        let was_leader = self.background.was_leader;
        let before = self.background.applied_term;
        let index = committed.index;
        let took_ms = now.since(self.background.started_at);
        out.push(CellOutput::Event(CellEvent::AppliedApart { index, took_ms }));
        let mut responses = Vec::new();
        self.respond_applied(committed, result, revision, before, &mut responses);
        // A command that changes no key must also become durable.
        self.on_published(revisions, written + 32, was_leader, &mut responses, out);
        self.apply_queued(out);
        self.notify_applied(out);
    }

    /// Applies the queued entries until another one must run in the background.
    fn apply_queued(&mut self, out: &mut Vec<CellOutput>) {
        let mut queued = std::mem::take(&mut self.background.queued);
        let consumed = self.apply_inline(queued.iter(), out);
        if self.state.is_some() {
            self.background = BackgroundState::default();
            return;
        }
        queued.drain(..consumed);
        self.background.queued = queued;
        // The state machine reported an older lease clock than the queued entries carry.
        let is_leader = self.has_current_lease_clock();
        self.duties.sync_clock(self.background.clock, is_leader, self.now);
    }

    /// Queues committed entries during background work.
    pub(crate) fn queue_entries(&mut self, entries: &[Entry], out: &mut Vec<CellOutput>) {
        for entry in entries {
            // An undecodable entry is reported when it is applied.
            if let Ok(committed) = decode_committed(entry, false) {
                self.respond_to_renewal(&committed, out);
                let is_leader = self.has_current_lease_clock();
                if self.background.scan_entry(&committed) {
                    self.duties.on_stamp_applied();
                    self.duties.sync_clock(self.background.clock, is_leader, self.now);
                }
            }
            self.background.queued.push_back(entry.clone());
        }
    }

    /// Returns whether this node is the leader and has seen all earlier leaders' lease clock
    /// stamps, applied or not.
    pub(crate) fn has_current_lease_clock(&self) -> bool {
        let seen =
            self.state.as_ref().map_or(self.background.seen_term, StateMachine::applied_term);
        self.is_leader() && seen == self.status.term
    }

    fn respond_to_renewal(&mut self, committed: &CommittedEntry, out: &mut Vec<CellOutput>) {
        let [command] = &committed.commands[..] else { return };
        let published = self.reader.published();
        let (command, allowed) = match command {
            Command::Checked { revision, command } => {
                let is_auth_current = self.background.auth_change_index <= self.background.applied;
                (&**command, is_auth_current && *revision >= published.users().revision)
            }
            command => (command, true),
        };
        let Command::LeaseRenew { ids, .. } = command else { return };
        let is_stable = ids.iter().all(|id| self.background.is_lease_stable(*id));
        if committed.origin != self.id || !allowed || !is_stable {
            return;
        }
        let ttl =
            |id: &i64| Some((*id, published.lease_times(*id).ok()?.map_or(0, |(ttl, _)| ttl)));
        let Some(renewed) = ids.iter().map(ttl).collect::<Option<Vec<_>>>() else { return };
        if self.requests.complete(committed.ticket) {
            let outcome = Outcome::LeaseRenewed(renewed);
            let revision = published.revision();
            let term = committed.term;
            let result = Ok(CellReply::Applied { outcome, revision, term });
            out.push(CellOutput::Respond { ticket: committed.ticket, result });
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::cell::{CellInput, CellLimits};
    use crate::envelope::WriteRequest;
    use crate::snapshot::tests::Member;
    use synod_base::{NodeId, Tick};
    use synod_consensus::{Membership, Role};
    use synod_kv_state::{Command, DeleteRequest, KeyRange, PutRequest};

    /// The leader keeps sending to its peers and renewing leases.
    #[test]
    fn leader_stays_responsive_while_applying_long_command() {
        let mut membership = Membership::of_voters([NodeId(1)]);
        membership.learners.insert(NodeId(9));
        let limits = CellLimits { inline_keys_max: 10, ..CellLimits::default() };
        let election_ms = limits.consensus.election_ms;
        let mut member = Member::with_config(NodeId(1), membership, limits);
        while member.cell.status().consensus.role != Role::Leader {
            member.wait(50);
        }
        let mut ticket = 0;
        let mut submit = |member: &mut Member, command: Command| {
            ticket += 1;
            member
                .step(CellInput::Propose { ticket, work: WriteRequest::Command(command.encode()) });
            ticket
        };
        for i in 0..20 {
            let key = format!("k/{i:02}").into();
            submit(&mut member, Command::Put(PutRequest { key, ..PutRequest::default() }));
        }
        submit(&mut member, Command::LeaseGrant { id: 7, ttl: 60, clock: 0 });
        let range = KeyRange { key: "k/".into(), end: "k0".into() };
        let slow_ticket =
            submit(&mut member, Command::Delete(DeleteRequest { range, prev_kv: false }));
        assert_eq!((member.applies, member.done.contains(&slow_ticket)), (1, false));
        let sent = member.sent;
        member.wait(2 * election_ms);
        assert_eq!(member.cell.status().consensus.role, Role::Leader);
        assert!(member.sent > sent, "its learner hears from it");
        let renewal = submit(&mut member, Command::LeaseRenew { ids: vec![7], clock: 0 });
        member.wait(20);
        assert!(member.done.contains(&renewal) && !member.done.contains(&slow_ticket));
        let work = member.cell.take_background_apply().expect("work is pending").run();
        let mut out = Vec::new();
        member.cell.finish_background_apply(Tick(member.now), work, &mut out);
        member.cell.turn(&mut out);
        member.take(out);
        assert!(member.done.contains(&slow_ticket));
    }
}
