//! Committed entries become state; those who waited are answered.

use crate::away::LongWork;
use crate::cell::{Agreed, Cell, CellOutput, Failure, Reply};
use crate::envelope::{ConfigContext, open};
use bytes::Bytes;
use synod_base::NodeId;
use synod_consensus::{Entry, EntryKind, Input, Membership};
use synod_mvcc::{Command, Outcome, State, Store, StoreError};

/// What was agreed on at one place of the log.
pub(crate) struct Agreement {
    pub index: u64,
    pub term: u64,
    pub origin: NodeId,
    pub ticket: u64,
    pub commands: Vec<Command>,
    /// The same as bytes, if somebody watches the cell from outside.
    encoded: Vec<Bytes>,
}

/// What a command came to: refused by the state, or done.
pub(crate) type Applied = Result<Outcome, synod_mvcc::Error>;

/// Reads an entry of the log.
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

/// The state takes the commands of one entry in. An error is the store's, and fatal.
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

/// Commands that are not long are applied in one turn until they touch so many times the keys of a
/// long one. Then the next is taken elsewhere.
const LONG_TURN: usize = 8;

impl<S: Store> Cell<S> {
    pub(crate) fn apply(&mut self, entries: &[Entry], out: &mut Vec<CellOutput>) {
        let taken = if self.state.is_some() { self.apply_here(entries.iter(), out) } else { 0 };
        if self.state.is_none() {
            self.put_off(&entries[taken..], out);
        }
    }

    /// Applies entries until one has the state sent away; gives how many it took, that one among
    /// them. The protocol hears of it once its present outputs are all begun: what it then writes
    /// comes after what it wrote before.
    pub(crate) fn apply_here<'e>(
        &mut self,
        entries: impl Iterator<Item = &'e Entry>,
        out: &mut Vec<CellOutput>,
    ) -> usize {
        self.applied_news = true;
        let mut answers = Vec::new();
        let (mut bytes, mut keys) = (0, LONG_TURN * self.limits.long_keys);
        // Stamps of earlier leaders count for a new one as for everybody.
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
                    // Who waits for what came before is answered first.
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

    /// How many keys an entry touches; `None`: more than `most`.
    fn cost(&self, agreement: &Agreement, most: usize) -> Result<Option<usize>, StoreError> {
        match (&self.state, &agreement.commands[..]) {
            (Some(state), [command]) => state.cost(command, most),
            _ => Ok(Some(0)),
        }
    }

    /// Has the state taken elsewhere, where it takes in what would hold the cell up.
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

    /// An entry was applied: whoever waited for it is told. `before`: the term of the entry
    /// before it.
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
            // Another leader's entry took its place, so it will never be.
            let result = Err(Failure::Refused(synod_consensus::Refusal::LeaderChanged));
            answers.push(CellOutput::Done { ticket, result });
        }
        if term > before {
            self.requests.lost_before(term);
        }
    }

    /// One atomic batch to the store; then, and only then, the answers.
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

    /// Readers see what was applied: now it may be told.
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

    /// Asks for the store to be made durable when enough has gathered.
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
