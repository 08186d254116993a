//! Applies committed entries to the state machine and responds to waiting requests.

use crate::background_apply::BackgroundApply;
use crate::cell::{CellOutput, CellReply, ObservedEntry, Replica, RequestFailure};
use crate::envelope::{ConfigContext, decode_envelope};
use bytes::Bytes;
use synod_base::NodeId;
use synod_consensus::{Entry, EntryKind, Input, Membership};
use synod_kv_state::{Command, Outcome, StateMachine, Store, StoreError};

/// See [`crate::cell::CellLimits::quiet_bytes`].
const QUIET_SYNC_FACTOR: u64 = 10;

/// A decoded committed entry.
pub(crate) struct CommittedEntry {
    pub index: u64,
    pub term: u64,
    pub origin: NodeId,
    pub ticket: u64,
    pub commands: Vec<Command>,
    /// The encoded commands, kept only if the cell is being observed.
    encoded: Vec<Bytes>,
}

/// The result of a command: its outcome, or the state machine's rejection.
pub(crate) type ApplyResult = Result<Outcome, synod_kv_state::Error>;

/// Decodes a log entry.
pub(crate) fn decode_committed(entry: &Entry, observed: bool) -> Result<CommittedEntry, String> {
    let index = entry.index;
    let term = entry.term;
    let corrupt_error = |e: &dyn std::fmt::Display| {
        format!("cannot apply committed entry {index}: {e}; the entry is corrupt")
    };
    let mut committed = CommittedEntry {
        index,
        term,
        origin: NodeId::NONE,
        ticket: 0,
        commands: Vec::with_capacity(1),
        encoded: Vec::new(),
    };
    let mut add = |command: Bytes| {
        committed.encoded.extend(observed.then(|| command.clone()));
        Command::decode(command).map(|command| committed.commands.push(command)).map_err(|e| {
            format!("committed entry {index} contains a command unknown to this version: {e}")
        })
    };
    (committed.origin, committed.ticket) = match entry.kind {
        EntryKind::Noop => (NodeId::NONE, 0),
        EntryKind::Command => {
            let (origin, ticket, command) =
                decode_envelope(entry.data.clone()).map_err(|e| corrupt_error(&e))?;
            add(command)?;
            (origin, ticket)
        }
        EntryKind::Config => {
            let (_, context) =
                Membership::decode_entry(entry.data.clone()).map_err(|e| corrupt_error(&e))?;
            let context = ConfigContext::decode(context).map_err(|e| corrupt_error(&e))?;
            context.commands.into_iter().try_for_each(add)?;
            (context.origin, context.ticket)
        }
    };
    Ok(committed)
}

/// Applies one entry's commands to the state machine. An error comes from the store and is fatal.
pub(crate) fn apply_committed<S: Store>(
    state: &mut StateMachine<S>,
    committed: &CommittedEntry,
) -> Result<ApplyResult, String> {
    let index = committed.index;
    let term = committed.term;
    let mut result = Ok(Outcome::Done);
    if committed.commands.is_empty() {
        state.skip(index, term);
    }
    for command in &committed.commands {
        let applied = state.apply(index, term, command);
        result = applied.map_err(|e| format!("the state store failed: {e}"))?;
    }
    Ok(result)
}

/// The inline apply budget, as a multiple of `inline_keys_max`. Once short commands have touched that
/// many keys, the next one is applied in the background.
const INLINE_BUDGET_FACTOR: usize = 8;

impl<S: Store> Replica<S> {
    pub(crate) fn apply(&mut self, entries: &[Entry], out: &mut Vec<CellOutput>) {
        let consumed =
            if self.state.is_some() { self.apply_inline(entries.iter(), out) } else { 0 };
        if self.state.is_none() {
            self.queue_entries(&entries[consumed..], out);
        }
    }

    /// Applies entries until one must run in the background, and returns the number consumed,
    /// including that one. The protocol is notified only after all its current outputs have
    /// started, which keeps its writes in order.
    pub(crate) fn apply_inline<'e>(
        &mut self,
        entries: impl Iterator<Item = &'e Entry>,
        out: &mut Vec<CellOutput>,
    ) -> usize {
        self.applied_changed = true;
        let mut responses = Vec::new();
        let mut bytes = 0;
        let mut keys = INLINE_BUDGET_FACTOR * self.limits.inline_keys_max;
        // A new leader treats earlier leaders' lease clock stamps as a follower does.
        let was_leader = self.is_caught_up_leader();
        let mut consumed = 0;
        for entry in entries {
            consumed += 1;
            if entry.index <= self.applied() {
                continue;
            }
            let committed = match decode_committed(entry, self.observed.is_some()) {
                Ok(committed) => committed,
                Err(reason) => {
                    out.push(CellOutput::Fatal(reason));
                    return consumed;
                }
            };
            match self.cost(&committed, keys.min(self.limits.inline_keys_max)) {
                Ok(Some(cost)) => keys -= cost,
                Ok(None) => {
                    // Respond to the preceding requests first.
                    if bytes > 0 {
                        self.publish(bytes, was_leader, &mut responses, out);
                    }
                    self.start_background_apply(committed, was_leader, out);
                    return consumed;
                }
                Err(e) => {
                    self.fatal(&e, out);
                    return consumed;
                }
            }
            bytes += entry.data.len() + 32;
            if let Err(reason) = self.apply_one(committed, &mut responses) {
                out.push(CellOutput::Fatal(reason));
                return consumed;
            }
            if bytes >= self.limits.apply_batch_bytes {
                self.publish(std::mem::take(&mut bytes), was_leader, &mut responses, out);
            }
        }
        if bytes > 0 {
            self.publish(bytes, was_leader, &mut responses, out);
        }
        consumed
    }

    /// Returns the number of keys that an entry touches, or `None` if it exceeds `max_keys`.
    fn cost(
        &self,
        committed: &CommittedEntry,
        max_keys: usize,
    ) -> Result<Option<usize>, StoreError> {
        match (&self.state, &committed.commands[..]) {
            (Some(state), [command]) => state.cost(command, max_keys),
            _ => Ok(Some(0)),
        }
    }

    /// Hands the state machine to the driver to apply a long command in the background.
    fn start_background_apply(
        &mut self,
        committed: CommittedEntry,
        was_leader: bool,
        out: &mut Vec<CellOutput>,
    ) {
        let Some(state) = self.state.take() else { return };
        self.background.begin(&state, &committed, was_leader, self.now);
        self.background_job = Some(BackgroundApply::new(state, committed));
        out.push(CellOutput::BackgroundApply);
    }

    fn apply_one(
        &mut self,
        committed: CommittedEntry,
        responses: &mut Vec<CellOutput>,
    ) -> Result<(), String> {
        let Some(state) = &mut self.state else { return Ok(()) };
        let prev_term = state.applied_term();
        let result = apply_committed(state, &committed)?;
        let revision = state.revision();
        self.respond_applied(committed, result, revision, prev_term, responses);
        Ok(())
    }

    /// Responds to the request waiting for an applied entry. `prev_term` is the previous entry's term.
    pub(crate) fn respond_applied(
        &mut self,
        committed: CommittedEntry,
        result: ApplyResult,
        revision: i64,
        prev_term: u64,
        responses: &mut Vec<CellOutput>,
    ) {
        let CommittedEntry { index, term, origin, ticket, commands, encoded } = committed;
        if commands.iter().any(|command| command.clock().is_some()) {
            self.duties.on_stamp_applied();
        }
        if let Some(observed) = &mut self.observed {
            observed.push(ObservedEntry { index, term, origin, ticket, commands: encoded });
        }
        let local_ticket = (origin == self.id).then_some(ticket);
        let (answered, lost) = self.requests.resolve_index(index, local_ticket);
        if let Some(ticket) = answered {
            let result = result
                .map(|outcome| CellReply::Applied { outcome, revision, term })
                .map_err(RequestFailure::State);
            responses.push(CellOutput::Respond { ticket, result });
        }
        if let Some(ticket) = lost {
            // Another leader's entry took its index, so the request can never commit.
            let result = Err(RequestFailure::Rejected(synod_consensus::Refusal::LeaderChanged));
            responses.push(CellOutput::Respond { ticket, result });
        }
        if term > prev_term {
            self.requests.requeue_before(term);
        }
    }

    /// Commits the batch atomically to the store, and only then emits the responses.
    fn publish(
        &mut self,
        bytes: usize,
        was_leader: bool,
        responses: &mut Vec<CellOutput>,
        out: &mut Vec<CellOutput>,
    ) {
        let Some(state) = &mut self.state else { return };
        match state.commit() {
            Ok(revisions) => self.on_published(revisions, bytes, was_leader, responses, out),
            Err(e) => self.fatal(&e, out),
        }
    }

    /// Emits the revisions and responses, now that readers can see the applied entries.
    pub(crate) fn on_published(
        &mut self,
        revisions: Vec<synod_kv_state::Revision>,
        bytes: usize,
        was_leader: bool,
        responses: &mut Vec<CellOutput>,
        out: &mut Vec<CellOutput>,
    ) {
        if !revisions.is_empty() {
            out.push(CellOutput::Revisions(revisions));
        }
        out.append(responses);
        self.unsynced_bytes += bytes;
        let is_leader = was_leader && self.is_caught_up_leader();
        if let Some(state) = &self.state {
            self.duties.sync_clock(state.lease_clock(), is_leader, self.now);
        }
    }

    pub(crate) fn report_applied(&mut self, out: &mut Vec<CellOutput>) {
        let index = self.applied();
        self.drive(Input::Applied { index, durable: self.synced.min(index) }, out);
    }

    /// Requests a store sync once enough bytes or time have accumulated.
    pub(crate) fn maybe_sync(&mut self, out: &mut Vec<CellOutput>) {
        let is_quiet = self.unsynced_bytes < self.limits.quiet_bytes;
        let interval_ms = self.limits.sync_ms * if is_quiet { QUIET_SYNC_FACTOR } else { 1 };
        let due = self.unsynced_bytes >= self.limits.sync_bytes
            || (self.unsynced_bytes > 0 && self.now.since(self.last_sync) >= interval_ms);
        if due && !self.syncing && self.state.is_some() {
            self.syncing = true;
            self.unsynced_bytes = 0;
            self.last_sync = self.now;
            out.push(CellOutput::SyncState { index: self.applied() });
        }
    }
}
