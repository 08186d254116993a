//! Applies committed entries to the state machine and responds to waiting requests.

use crate::away::LongWork;
use crate::cell::{Agreed, Cell, CellOutput, Failure, Reply};
use crate::envelope::{ConfigContext, open};
use bytes::Bytes;
use synod_base::NodeId;
use synod_consensus::{Entry, EntryKind, Input, Membership};
use synod_mvcc::{Command, Outcome, State, Store, StoreError};

/// A decoded committed entry.
pub(crate) struct Agreement {
    pub index: u64,
    pub term: u64,
    pub origin: NodeId,
    pub ticket: u64,
    pub commands: Vec<Command>,
    /// The encoded commands, kept only if the cell is being observed.
    encoded: Vec<Bytes>,
}

/// The result of a command: its outcome, or the state machine's rejection.
pub(crate) type Applied = Result<Outcome, synod_mvcc::Error>;

/// Decodes a log entry.
pub(crate) fn read(entry: &Entry, observed: bool) -> Result<Agreement, String> {
    let (index, term) = (entry.index, entry.term);
    let broken = |e: &dyn std::fmt::Display| {
        format!("the agreed entry {index} cannot be applied: {e}; its bytes must have been damaged")
    };
    let mut agreement = Agreement {
        index,
        term,
        origin: NodeId::NONE,
        ticket: 0,
        commands: Vec::with_capacity(1),
        encoded: Vec::new(),
    };
    let mut add = |command: Bytes| {
        agreement.encoded.extend(observed.then(|| command.clone()));
        Command::decode(command).map(|command| agreement.commands.push(command)).map_err(|e| {
            format!("the agreed entry {index} is not a command that this version knows: {e}")
        })
    };
    (agreement.origin, agreement.ticket) = match entry.kind {
        EntryKind::Noop => (NodeId::NONE, 0),
        EntryKind::Command => {
            let (origin, ticket, command) = open(entry.data.clone()).map_err(|e| broken(&e))?;
            add(command)?;
            (origin, ticket)
        }
        EntryKind::Config => {
            let (_, context) =
                Membership::decode_entry(entry.data.clone()).map_err(|e| broken(&e))?;
            let context = ConfigContext::decode(context).map_err(|e| broken(&e))?;
            context.commands.into_iter().try_for_each(add)?;
            (context.origin, context.ticket)
        }
    };
    Ok(agreement)
}

/// Applies one entry's commands to the state machine. An error comes from the store and is fatal.
pub(crate) fn take_in<S: Store>(
    state: &mut State<S>,
    agreement: &Agreement,
) -> Result<Applied, String> {
    let (index, term) = (agreement.index, agreement.term);
    let mut result = Ok(Outcome::Done);
    if agreement.commands.is_empty() {
        state.skip(index, term);
    }
    for command in &agreement.commands {
        let applied = state.apply(index, term, command);
        result = applied.map_err(|e| format!("the state's store failed: {e}"))?;
    }
    Ok(result)
}

/// The inline apply budget, as a multiple of `long_keys`. Once short commands have touched that
/// many keys, the next one is applied in the background.
const LONG_TURN: usize = 8;

impl<S: Store> Cell<S> {
    pub(crate) fn apply(&mut self, entries: &[Entry], out: &mut Vec<CellOutput>) {
        let taken = if self.state.is_some() { self.apply_here(entries.iter(), out) } else { 0 };
        if self.state.is_none() {
            self.put_off(&entries[taken..], out);
        }
    }

    /// Applies entries until one must run in the background, and returns the number consumed,
    /// including that one. The protocol is notified only after all its current outputs have
    /// started, which keeps its writes in order.
    pub(crate) fn apply_here<'e>(
        &mut self,
        entries: impl Iterator<Item = &'e Entry>,
        out: &mut Vec<CellOutput>,
    ) -> usize {
        self.applied_news = true;
        let mut answers = Vec::new();
        let (mut bytes, mut keys) = (0, LONG_TURN * self.limits.long_keys);
        // A new leader treats earlier leaders' lease clock stamps as a follower does.
        let led = self.leads_caught_up();
        let mut taken = 0;
        for entry in entries {
            taken += 1;
            if entry.index <= self.applied() {
                continue;
            }
            let agreement = match read(entry, self.observed.is_some()) {
                Ok(agreement) => agreement,
                Err(why) => {
                    out.push(CellOutput::Fatal(why));
                    return taken;
                }
            };
            match self.cost(&agreement, keys.min(self.limits.long_keys)) {
                Ok(Some(cost)) => keys -= cost,
                Ok(None) => {
                    // Respond to the preceding requests first.
                    if bytes > 0 {
                        self.publish(bytes, led, &mut answers, out);
                    }
                    self.send_away(agreement, led, out);
                    return taken;
                }
                Err(e) => {
                    self.fatal(&e, out);
                    return taken;
                }
            }
            bytes += entry.data.len() + 32;
            if let Err(why) = self.apply_one(agreement, &mut answers) {
                out.push(CellOutput::Fatal(why));
                return taken;
            }
            if bytes >= self.limits.apply_batch_bytes {
                self.publish(std::mem::take(&mut bytes), led, &mut answers, out);
            }
        }
        if bytes > 0 {
            self.publish(bytes, led, &mut answers, out);
        }
        taken
    }

    /// Returns the number of keys that an entry touches, or `None` if it exceeds `most`.
    fn cost(&self, agreement: &Agreement, most: usize) -> Result<Option<usize>, StoreError> {
        match (&self.state, &agreement.commands[..]) {
            (Some(state), [command]) => state.cost(command, most),
            _ => Ok(Some(0)),
        }
    }

    /// Hands the state machine to the driver to apply a long command in the background.
    fn send_away(&mut self, agreement: Agreement, led: bool, out: &mut Vec<CellOutput>) {
        let Some(state) = self.state.take() else { return };
        self.away.begin(&state, &agreement, led, self.now);
        self.long_work = Some(LongWork::new(state, agreement));
        out.push(CellOutput::Apply);
    }

    fn apply_one(
        &mut self,
        agreement: Agreement,
        answers: &mut Vec<CellOutput>,
    ) -> Result<(), String> {
        let Some(state) = &mut self.state else { return Ok(()) };
        let before = state.applied_term();
        let result = take_in(state, &agreement)?;
        let revision = state.revision();
        self.settle(agreement, result, revision, before, answers);
        Ok(())
    }

    /// Responds to the request waiting for an applied entry. `before` is the previous entry's term.
    pub(crate) fn settle(
        &mut self,
        agreement: Agreement,
        result: Applied,
        revision: i64,
        before: u64,
        answers: &mut Vec<CellOutput>,
    ) {
        let Agreement { index, term, origin, ticket, commands, encoded } = agreement;
        if commands.iter().any(|command| command.clock().is_some()) {
            self.duties.applied_stamp();
        }
        if let Some(observed) = &mut self.observed {
            observed.push(Agreed { index, term, origin, ticket, commands: encoded });
        }
        let ours = (origin == self.id).then_some(ticket);
        let (answered, lost) = self.requests.settle(index, ours);
        if let Some(ticket) = answered {
            let result = result
                .map(|outcome| Reply::Applied { outcome, revision, term })
                .map_err(Failure::State);
            answers.push(CellOutput::Done { ticket, result });
        }
        if let Some(ticket) = lost {
            // Another leader's entry took its index, so the request can never commit.
            let result = Err(Failure::Refused(synod_consensus::Refusal::LeaderChanged));
            answers.push(CellOutput::Done { ticket, result });
        }
        if term > before {
            self.requests.lost_before(term);
        }
    }

    /// Commits the batch atomically to the store, and only then emits the responses.
    fn publish(
        &mut self,
        bytes: usize,
        led: bool,
        answers: &mut Vec<CellOutput>,
        out: &mut Vec<CellOutput>,
    ) {
        let Some(state) = &mut self.state else { return };
        match state.commit() {
            Ok(revisions) => self.is_published(revisions, bytes, led, answers, out),
            Err(e) => self.fatal(&e, out),
        }
    }

    /// Emits the revisions and responses, now that readers can see the applied entries.
    pub(crate) fn is_published(
        &mut self,
        revisions: Vec<synod_mvcc::Revision>,
        bytes: usize,
        led: bool,
        answers: &mut Vec<CellOutput>,
        out: &mut Vec<CellOutput>,
    ) {
        if !revisions.is_empty() {
            out.push(CellOutput::Revisions(revisions));
        }
        out.append(answers);
        self.unsynced_bytes += bytes;
        let leads = led && self.leads_caught_up();
        if let Some(state) = &self.state {
            self.duties.heard(state.lease_clock(), leads, self.now);
        }
    }

    pub(crate) fn tell_applied(&mut self, out: &mut Vec<CellOutput>) {
        let index = self.applied();
        self.drive(Input::Applied { index, durable: self.synced.min(index) }, out);
    }

    /// Requests a store sync once enough bytes or time have accumulated.
    pub(crate) fn maybe_sync(&mut self, out: &mut Vec<CellOutput>) {
        let due = self.unsynced_bytes >= self.limits.sync_bytes
            || (self.unsynced_bytes > 0 && self.now.since(self.last_sync) >= self.limits.sync_ms);
        if due && !self.syncing && self.state.is_some() {
            self.syncing = true;
            self.unsynced_bytes = 0;
            self.last_sync = self.now;
            out.push(CellOutput::SyncState { index: self.applied() });
        }
    }
}
