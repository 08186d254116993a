//! The cell itself: its inputs and outputs, and the turn that binds them.
//!
//! A driver feeds any number of inputs with [`Cell::step`] and then calls
//! [`Cell::turn`] once: proposals and reads that came in one turn share one
//! journal write, one append per peer and one barrier.

use crate::away::{Away, LongWork};
use crate::envelope::Work;
use crate::event::CellEvent;
use crate::lease::LeaseDuties;
use crate::message::{Outgoing, PeerMessage};
use crate::pledges::Pledges;
use crate::propose::Requests;
use crate::read::Reads;
use crate::snapshot::{SnapshotJob, SnapshotPieces, SnapshotProgress, Transfers};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use synod_base::{NodeId, Tick, planted};
use synod_consensus::{
    Consensus, Entries, Input, Limits, Membership, Output, Outputs, Pledge, Protocol, Record,
    Recovered, Refusal, Role, Status, WriteSeq,
};
use synod_mvcc::{
    Command, Count, Counted, Outcome, Published, Reader, Revision, State, Store, StoreError,
};

/// Bounds and timings of a cell. Times in milliseconds.
#[derive(Clone, Debug)]
pub struct CellLimits {
    /// The protocol's.
    pub consensus: Limits,
    /// A request that is not answered by then is given up as unknown.
    pub request_ms: u64,
    /// Most bytes of requests that wait at this node.
    pub waiting_bytes_max: usize,
    /// Most requests that wait at this node.
    pub waiting_max: usize,
    /// Committed bytes applied in one atomic batch.
    pub apply_batch_bytes: usize,
    /// The state's copy is made durable after this many applied bytes...
    pub sync_bytes: usize,
    /// ...or after this long, whichever is first. Each time writes what changed meanwhile,
    /// all leases that were renewed among it, and has it merged.
    pub sync_ms: u64,
    /// Logical bytes of the keyspace at which writes are refused; 0: no quota.
    pub quota_bytes: u64,
    /// Keys that may be written or looked at in one step. A command that needs more is applied
    /// beside the cell ([`CellOutput::Apply`]).
    pub long_keys: usize,
    /// Records of superseded versions removed in one turn.
    pub compact_budget: usize,
    /// Bytes of a snapshot's piece, about. Sane: 64 KiB to 4 MiB.
    pub snapshot_piece_bytes: usize,
    /// Pieces of a snapshot on their way at once.
    pub snapshot_window: usize,
    /// A peer's silence after which a snapshot's stream is given up.
    pub snapshot_idle_ms: u64,
    /// The lease clock stands still until [`Cell::resume_leases`]: clients cannot reach this node yet.
    pub leases_paused: bool,
}

impl Default for CellLimits {
    fn default() -> CellLimits {
        CellLimits {
            consensus: Limits::default(),
            request_ms: 7_000,
            waiting_bytes_max: 64 << 20,
            waiting_max: 100_000,
            apply_batch_bytes: 1 << 20,
            sync_bytes: 32 << 20,
            sync_ms: 30_000,
            quota_bytes: 2 << 30,
            long_keys: 1_000,
            compact_budget: 500,
            snapshot_piece_bytes: 256 << 10,
            snapshot_window: 8,
            snapshot_idle_ms: 10_000,
            leases_paused: false,
        }
    }
}

/// What happens to a cell.
#[derive(Debug)]
pub enum CellInput {
    /// Time passed.
    Tick,
    /// A peer's message.
    Peer {
        /// Who sent it.
        from: NodeId,
        /// What it says.
        message: PeerMessage,
    },
    /// A client's write. Tickets are unique over all lives of the node.
    Propose {
        /// The driver's number.
        ticket: u64,
        /// The work.
        work: Work,
    },
    /// A client's linearizable read asks when it may look.
    Read {
        /// The driver's number.
        ticket: u64,
    },
    /// Hand over leadership.
    Transfer {
        /// The driver's number.
        ticket: u64,
        /// To whom.
        to: Option<NodeId>,
    },
    /// The journal holds every write up to this one.
    Persisted(WriteSeq),
    /// The store's copy is durable up to this applied index.
    StateSynced(u64),
    /// The keys were counted.
    Counted(Counted),
    /// A job of [`CellOutput::ReadSnapshot`] is done.
    SnapshotRead(SnapshotPieces),
    /// The answer to [`CellOutput::ReadJournal`].
    JournalRead {
        /// The peer that it was read for.
        to: NodeId,
        /// The first index that was asked for.
        from: u64,
        /// Entries from there on; none if the read failed.
        entries: Entries,
    },
    /// The connection to a peer was lost.
    Disconnected(NodeId),
    /// Requests that were sent to this peer of late may be lost, though nothing else shows that.
    Again(NodeId),
}

/// What a cell answers a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The command was applied.
    Applied {
        /// What it answered.
        outcome: Outcome,
        /// The store's revision then.
        revision: i64,
        /// The ballot it was agreed on in.
        term: u64,
    },
    /// Look now: what is published is recent enough.
    ReadNow,
    /// Done (transfers).
    Done,
}

/// Why a request was not answered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The state refused it; nothing was changed.
    State(synod_mvcc::Error),
    /// Consensus refused it; nothing was changed.
    Refused(Refusal),
    /// It never reached the log within its time; nothing was changed.
    TimedOut,
    /// It may or may not take effect.
    Unknown,
}

/// What a cell wants done.
#[derive(Debug)]
pub enum CellOutput {
    /// Append to the journal.
    Write {
        /// Its number.
        seq: WriteSeq,
        /// What it holds; whoever writes it encodes it, into its own buffer.
        record: Record,
    },
    /// Send now; what it relies on is durable.
    Send {
        /// To whom.
        to: NodeId,
        /// What.
        message: PeerMessage,
    },
    /// Answer a request.
    Done {
        /// The driver's number.
        ticket: u64,
        /// The answer.
        result: Result<Reply, Failure>,
    },
    /// These revisions were published (for watches), in order.
    Revisions(Vec<Revision>),
    /// The past was replaced (a snapshot was installed): watches must look again.
    Replaced,
    /// Make the store's copy durable, then say [`CellInput::StateSynced`].
    SyncState {
        /// The applied index that it will hold.
        index: u64,
    },
    /// Take [`Cell::take_work`], run it beside everything else, then call [`Cell::worked`].
    Apply,
    /// Run this beside everything else, then say [`CellInput::Counted`].
    CountKeys(Count),
    /// Run this beside everything else, then say [`CellInput::SnapshotRead`].
    ReadSnapshot(SnapshotJob),
    /// Journal records that only concern indexes up to this may go.
    Forget {
        /// The index.
        upto: u64,
    },
    /// Keep old journal records for a peer, as far as there is room ([`Output::KeepJournal`]).
    KeepJournal {
        /// The lowest index to keep; `None`: nothing.
        from: Option<u64>,
    },
    /// Read entries beside everything else ([`Output::ReadJournal`]), then say
    /// [`CellInput::JournalRead`].
    ReadJournal {
        /// The peer that needs them.
        to: NodeId,
        /// The first index.
        from: u64,
        /// The last index that may be returned.
        upto: u64,
    },
    /// The membership changed.
    Members(Membership),
    /// A peer asks for, or told, a hash of the keyspace.
    Hash {
        /// The peer.
        peer: NodeId,
        /// [`PeerMessage::HashAsk`] or [`PeerMessage::HashTell`].
        message: PeerMessage,
    },
    /// A decision was made.
    Event(CellEvent),
    /// The node must stop: going on could break a promise.
    Fatal(String),
}

/// An entry of the log as it was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Agreed {
    /// Its index.
    pub index: u64,
    /// The ballot it was proposed in.
    pub term: u64,
    /// Who took the request; 0: nobody.
    pub origin: NodeId,
    /// Its number there.
    pub ticket: u64,
    /// The encoded commands; none for an entry without.
    pub commands: Vec<Bytes>,
}

/// Where a cell stands.
#[derive(Clone, Debug)]
pub struct CellStatus {
    /// The protocol's view.
    pub consensus: Status,
    /// The store's revision.
    pub revision: i64,
    /// The compacted revision.
    pub compacted: i64,
    /// Applied index.
    pub applied: u64,
    /// Logical bytes.
    pub logical_size: u64,
    /// Requests waiting here.
    pub waiting: usize,
    /// What the other members have bound themselves to, as far as this one knows.
    pub pledges: Vec<(NodeId, Pledge)>,
    /// The snapshots that this member is sending.
    pub snapshots: Vec<SnapshotProgress>,
}

/// One member of one cell.
pub struct Cell<S: Store> {
    pub(crate) id: NodeId,
    pub(crate) limits: CellLimits,
    pub(crate) core: Box<dyn Consensus>,
    /// `None` while it takes in a long command elsewhere.
    pub(crate) state: Option<State<S>>,
    pub(crate) away: Away,
    /// The state on its way to the driver.
    pub(crate) long_work: Option<LongWork<S>>,
    pub(crate) reader: Reader<S::View>,
    /// Not given to the state yet.
    counted: Option<Counted>,
    pub(crate) requests: Requests,
    pub(crate) reads: Reads,
    pub(crate) duties: LeaseDuties,
    pub(crate) transfers: Transfers<S::View>,
    /// Streams that ended, not yet told to the protocol.
    pub(crate) snapshots_ended: Vec<(NodeId, Option<u64>)>,
    /// Messages that wait for a write, in order of that write.
    gated: VecDeque<(WriteSeq, Outgoing)>,
    persisted: WriteSeq,
    pub(crate) unsynced_bytes: usize,
    pub(crate) synced: u64,
    pub(crate) syncing: bool,
    pub(crate) last_sync: Tick,
    /// The latest status of the core, refreshed each turn.
    pub(crate) status: Status,
    /// The protocol made a step since `status` was asked for.
    stepped: bool,
    pledges: Pledges,
    pub(crate) now: Tick,
    /// The state moved on and the protocol does not know yet.
    pub(crate) applied_news: bool,
    core_out: Outputs,
    /// What was applied, for who watches the cell from outside; `None`: nobody.
    pub(crate) observed: Option<Vec<Agreed>>,
}

impl<S: Store> Cell<S> {
    /// A member recovered from its journal and store. `recovered.applied`, and
    /// the boundary of a snapshot that was installed, are taken from the state.
    pub fn new(
        protocol: Protocol,
        id: NodeId,
        limits: CellLimits,
        state: State<S>,
        mut recovered: Recovered,
        seed: u64,
        now: Tick,
    ) -> Result<Cell<S>, String> {
        recovered.applied = state.applied();
        let stored = state.boundary().map_err(|e| e.to_string())?;
        let stored = stored.map(crate::snapshot::decode_meta).transpose();
        let stored = stored.map_err(|e| format!("the state's place in the log: {e}"))?;
        if let Some(meta) = stored.filter(|meta| meta.index > recovered.snapshot.index) {
            recovered.snapshot = meta;
        }
        let core = protocol
            .start(id, limits.consensus.clone(), seed, recovered, now)
            .map_err(|e| format!("the journal's records of this cell do not fit: {e}"))?;
        let status = core.status();
        let duties = LeaseDuties::new(state.lease_clock(), now);
        let synced = state.applied();
        Ok(Cell {
            id,
            core,
            requests: Requests::new(seed),
            reads: Reads::default(),
            duties,
            transfers: Transfers::new(seed),
            snapshots_ended: Vec::new(),
            gated: VecDeque::new(),
            persisted: WriteSeq(0),
            unsynced_bytes: 0,
            synced,
            syncing: false,
            last_sync: now,
            status,
            stepped: false,
            pledges: Pledges::default(),
            now,
            applied_news: false,
            core_out: Vec::new(),
            observed: None,
            limits,
            away: Away::default(),
            long_work: None,
            counted: None,
            reader: state.reader(),
            state: Some(state),
        })
    }

    /// Takes one input. Call [`Cell::turn`] after the last one at hand.
    pub fn step(&mut self, now: Tick, input: CellInput, out: &mut Vec<CellOutput>) {
        self.now = now;
        match input {
            CellInput::Tick => self.tick(out),
            CellInput::Peer { from, message } => self.receive(from, message, out),
            CellInput::Propose { ticket, work } => self.take_request(ticket, work, out),
            CellInput::Read { ticket } => self.take_read(ticket, out),
            CellInput::Transfer { ticket, to } => {
                let ticket = self.requests.expect_transfer(ticket);
                self.drive(Input::Transfer { ticket, to }, out);
            }
            CellInput::Persisted(seq) => {
                self.persisted = seq;
                self.drive(Input::Persisted(seq), out);
                self.release(out);
            }
            CellInput::StateSynced(index) => {
                self.syncing = false;
                self.synced = self.synced.max(index);
                self.tell_applied(out);
            }
            CellInput::Counted(counted) => {
                self.counted = Some(counted);
                self.take_count(out);
            }
            CellInput::SnapshotRead(pieces) => self.snapshot_read(pieces, out),
            CellInput::JournalRead { to, from, entries } => {
                self.drive(Input::JournalRead { to, from, entries }, out);
            }
            CellInput::Again(peer) => self.forward_again(peer, out),
            CellInput::Disconnected(peer) => {
                self.transfers.disconnected(peer);
                self.drive(Input::Disconnected(peer), out);
            }
        }
    }

    /// Ends a turn: what was gathered goes to the protocol at once.
    pub fn turn(&mut self, out: &mut Vec<CellOutput>) {
        self.refresh();
        self.flush_requests(out);
        self.flush_reads(out);
        self.report_ended_transfers(out);
        self.maybe_sync(out);
        self.refresh();
    }

    fn tick(&mut self, out: &mut Vec<CellOutput>) {
        self.drive(Input::Tick, out);
        self.refresh();
        self.expire_requests(out);
        self.lead_duties(out);
        self.pump_transfers(out);
        self.take_count(out);
        if let Some(count) = self.state.as_mut().and_then(State::count_keys) {
            out.push(CellOutput::CountKeys(count));
        }
        if let Some(state) = self.state.as_mut().filter(|state| state.compaction_due()) {
            let swept = state.compact_step(self.limits.compact_budget);
            if let Err(e) = swept.and_then(|_| state.commit()) {
                self.fatal(&e, out);
            }
        }
    }

    /// The number of keys is known from now on, once the state is here.
    fn take_count(&mut self, out: &mut Vec<CellOutput>) {
        if let Some(state) = &mut self.state
            && let Some(counted) = self.counted.take()
            && let Err(e) = state.counted(counted)
        {
            self.fatal(&e, out);
        }
    }

    fn receive(&mut self, from: NodeId, message: PeerMessage, out: &mut Vec<CellOutput>) {
        match message {
            PeerMessage::Consensus(message) => {
                if let Some(shown) = message.pledge() {
                    self.pledges.heard(from, &shown);
                }
                self.drive(Input::Receive { from, message }, out);
            }
            PeerMessage::Forward { term, id, items } => self.take_forwarded(from, term, id, items),
            PeerMessage::Forwarded(items) => self.forwarded(from, items, out),
            PeerMessage::SnapshotChunk { stream, number, last, bytes } => {
                self.take_chunk(from, stream, number, last, bytes, out);
            }
            PeerMessage::SnapshotAck { stream, next, installed, failed } => {
                self.chunk_acked(from, stream, next, installed, failed, out);
            }
            message @ (PeerMessage::HashAsk { .. } | PeerMessage::HashTell { .. }) => {
                out.push(CellOutput::Hash { peer: from, message });
            }
        }
    }

    /// Sees where the protocol stands now.
    pub(crate) fn refresh(&mut self) {
        if std::mem::take(&mut self.stepped) {
            self.status = self.core.status();
            self.pledges.look(&self.status);
        }
    }

    /// One step of the protocol, with what it wants done.
    pub(crate) fn drive(&mut self, input: Input, out: &mut Vec<CellOutput>) {
        let mut outputs = std::mem::take(&mut self.core_out);
        self.core.step(self.now, input, &mut outputs);
        self.stepped = true;
        for output in outputs.drain(..) {
            match output {
                Output::Write { seq, record } => out.push(CellOutput::Write { seq, record }),
                Output::Send { to, message, after } => {
                    self.send_after(to, PeerMessage::Consensus(message), after, out);
                }
                Output::Accepted { tickets, index, term } => {
                    for (ticket, index) in tickets.into_iter().zip(index..) {
                        self.accepted(ticket, index, term, out);
                    }
                }
                Output::Commit(entries) => self.apply(&entries, out),
                Output::ReadReady { tickets, index } => self.reads_ready(&tickets, index, out),
                Output::Refused { ticket, why, leader } => self.refused(ticket, why, leader, out),
                Output::NeedSnapshot { to } => self.start_transfer(to, out),
                Output::Forget { upto } => out.push(CellOutput::Forget { upto }),
                Output::KeepJournal { from } => out.push(CellOutput::KeepJournal { from }),
                Output::ReadJournal { to, from, upto } => {
                    out.push(CellOutput::ReadJournal { to, from, upto });
                }
                Output::Members(m) => {
                    self.pledges.retain(&m);
                    out.push(CellOutput::Members(m));
                }
                Output::Event(e) => out.push(CellOutput::Event(CellEvent::Consensus(e))),
            }
        }
        self.core_out = outputs;
        self.tell_news(out);
    }

    /// The protocol hears how far the state is, and so do those who wait to read.
    pub(crate) fn tell_news(&mut self, out: &mut Vec<CellOutput>) {
        if std::mem::take(&mut self.applied_news) {
            self.tell_applied(out);
            self.answer_reads(out);
        }
    }

    fn send_after(
        &mut self,
        to: NodeId,
        message: PeerMessage,
        after: WriteSeq,
        out: &mut Vec<CellOutput>,
    ) {
        if after <= self.persisted || planted("cell: messages do not wait for the disk") {
            out.push(CellOutput::Send { to, message });
            return;
        }
        let at = self.gated.partition_point(|(seq, _)| *seq <= after);
        self.gated.insert(at, (after, (to, message)));
    }

    fn release(&mut self, out: &mut Vec<CellOutput>) {
        while self.gated.front().is_some_and(|(seq, _)| *seq <= self.persisted) {
            if let Some((_, (to, message))) = self.gated.pop_front() {
                out.push(CellOutput::Send { to, message });
            }
        }
    }

    pub(crate) fn fatal(&self, e: &StoreError, out: &mut Vec<CellOutput>) {
        out.push(CellOutput::Fatal(format!("the state's store failed: {e}")));
    }

    /// Whether this node leads.
    pub(crate) fn leads(&self) -> bool {
        self.status.role == Role::Leader
    }

    /// Whether this node leads and has applied an entry of its own ballot: then
    /// it has heard every stamp of the lease clock that earlier leaders gave,
    /// and its own reckoning counts from the last of them.
    pub(crate) fn leads_caught_up(&self) -> bool {
        self.leads() && self.applied_term() == self.status.term
    }

    /// Where it stands.
    pub fn status(&self) -> CellStatus {
        let published = self.reader.published();
        CellStatus {
            consensus: self.core.status(),
            revision: published.revision(),
            compacted: published.compacted(),
            applied: self.applied(),
            logical_size: published.logical_size(),
            waiting: self.requests.len() + self.reads.len(),
            pledges: self.pledges.all().to_vec(),
            snapshots: self.transfers.progress(),
        }
    }

    /// What this member holds of what it has bound itself to.
    pub fn pledge(&self) -> Pledge {
        self.core.pledge()
    }

    /// What a peer has bound itself to, as far as this member knows.
    pub fn pledge_of(&self, peer: NodeId) -> Option<Pledge> {
        self.pledges.all().iter().find(|(id, _)| *id == peer).map(|(_, pledge)| *pledge)
    }

    /// The protocol's view as of the last turn.
    pub fn consensus_status(&self) -> &Status {
        &self.status
    }

    /// Membership in force as of the last turn.
    pub fn membership(&self) -> &Membership {
        &self.status.membership
    }

    /// No journal record so far concerns an index above this one.
    pub fn last_index(&self) -> u64 {
        self.status.last
    }

    /// Lease time now by this node's reckoning, ms (exact on the leader).
    pub fn lease_clock(&self, now: Tick) -> u64 {
        self.duties.clock(now)
    }

    /// Index of the last entry that the state has taken in.
    pub fn applied(&self) -> u64 {
        self.state.as_ref().map_or(self.away.applied, State::applied)
    }

    pub(crate) fn applied_term(&self) -> u64 {
        self.state.as_ref().map_or(self.away.applied_term, State::applied_term)
    }

    /// The state, unless it takes in a long command elsewhere.
    pub fn state(&self) -> Option<&State<S>> {
        self.state.as_ref()
    }

    /// What readers see.
    pub fn published(&self) -> Arc<Published<S::View>> {
        self.reader.published()
    }

    /// From now on everything applied is also kept for [`Cell::take_observed`].
    pub fn observe(&mut self) {
        self.observed = Some(Vec::new());
    }

    /// What was applied since the last call, in order.
    pub fn take_observed(&mut self) -> Vec<Agreed> {
        self.observed.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The state, when the member's life ends; `None`: the driver has it.
    pub fn into_state(self) -> Option<State<S>> {
        self.state.or_else(|| self.long_work.map(LongWork::into_state))
    }

    /// A handle that always reads what was last published.
    pub fn reader(&self) -> Reader<S::View> {
        self.reader.clone()
    }

    /// Proposes a command that nobody waits for (leader's own duties).
    pub(crate) fn propose_own(&mut self, command: &Command) {
        self.requests.push_own(command.encode());
    }
}
