//! The cell, its inputs and outputs, and its turn loop.
//!
//! A driver feeds any number of inputs with [`Replica::step`] and then calls [`Replica::turn`] once. The
//! proposals and reads of one turn share one journal write, one append per peer and one read
//! barrier.

use crate::background_apply::{BackgroundApply, BackgroundState};
use crate::envelope::WriteRequest;
use crate::event::CellEvent;
use crate::leader_duties::LeaderDuties;
use crate::message::{Outgoing, PeerMessage};
use crate::peer_states::DurableStateTracker;
use crate::propose::PendingRequests;
use crate::read::PendingReads;
use crate::snapshot::{SnapshotChunks, SnapshotJob, SnapshotProgress, SnapshotTransfers};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use synod_base::{NodeId, Tick, is_planted};
use synod_consensus::{
    Consensus, DurableState, Entries, Input, Limits, Membership, Output, Outputs, Protocol, Record,
    Recovered, Refusal, Role, Status, WriteSeq,
};
use synod_kv_state::{
    Command, KeyCountResult, KeyCountTask, Outcome, PublishedState, Revision, StateMachine,
    StateReader, Store, StoreError,
};

/// Bounds and timings of a cell. Times in milliseconds.
#[derive(Clone, Debug)]
pub struct CellLimits {
    /// The consensus protocol's limits.
    pub consensus: Limits,
    pub request_timeout_ms: u64,
    /// Maximum bytes of pending requests on this node.
    pub pending_bytes_max: usize,
    /// Maximum number of pending requests on this node.
    pub pending_max: usize,
    /// Committed bytes applied in one atomic batch.
    pub apply_batch_bytes: usize,
    /// The store is synced after this many applied bytes.
    pub sync_bytes: usize,
    /// The store is also synced after this interval. Each sync writes all changes, including every
    /// renewed lease, which must then be merged.
    pub sync_ms: u64,
    /// With fewer applied bytes than this, the interval is ten times as long. They are replayed from the
    /// journal in no time, but each sync creates several files, and later a merge.
    pub quiet_bytes: usize,
    /// Logical bytes of the keyspace at which writes are refused; 0: no quota.
    pub quota_bytes: u64,
    /// Maximum keys read or written in one step. A larger command is applied in the background
    /// ([`CellOutput::BackgroundApply`]).
    pub inline_keys_max: usize,
    /// Records of superseded versions removed in one turn.
    pub compact_budget: usize,
    /// Approximate size of a snapshot chunk. Reasonable values are 64 KiB to 4 MiB.
    pub snapshot_chunk_bytes: usize,
    /// Maximum snapshot chunks in flight.
    pub snapshot_window: usize,
    /// The idle timeout of a snapshot transfer.
    pub snapshot_idle_ms: u64,
    /// Pauses the lease clock until [`Replica::resume_leases`], because clients cannot reach this node
    /// yet.
    pub leases_paused: bool,
}

impl Default for CellLimits {
    fn default() -> CellLimits {
        CellLimits {
            consensus: Limits::default(),
            request_timeout_ms: 7_000,
            pending_bytes_max: 64 << 20,
            pending_max: 100_000,
            apply_batch_bytes: 1 << 20,
            sync_bytes: 32 << 20,
            sync_ms: 30_000,
            quiet_bytes: 1 << 20,
            quota_bytes: 2 << 30,
            inline_keys_max: 1_000,
            compact_budget: 500,
            snapshot_chunk_bytes: 256 << 10,
            snapshot_window: 8,
            snapshot_idle_ms: 10_000,
            leases_paused: false,
        }
    }
}

/// An input to a cell.
#[derive(Debug)]
pub enum CellInput {
    /// Time passed.
    Tick,
    /// A peer's message.
    Peer {
        /// The sender.
        from: NodeId,
        message: PeerMessage,
    },
    /// A client's write. Tickets are unique across restarts of the node.
    Propose {
        /// The driver's request ID.
        ticket: u64,
        /// The command or membership change.
        work: WriteRequest,
    },
    /// A client's linearizable read, which waits for a read barrier.
    Read {
        /// The driver's request ID.
        ticket: u64,
    },
    /// A request to transfer leadership.
    Transfer {
        /// The driver's request ID.
        ticket: u64,
        /// The target, or `None` for the most up-to-date voter.
        to: Option<NodeId>,
    },
    /// Every journal write up to this one is durable.
    Persisted(WriteSeq),
    /// The store is durable up to this applied index.
    StateSynced(u64),
    /// The keys were counted.
    KeysCounted(KeyCountResult),
    /// A job of [`CellOutput::ReadSnapshot`] is done.
    SnapshotRead(SnapshotChunks),
    /// The response to [`CellOutput::ReadJournal`].
    JournalRead {
        /// The peer that needs the entries.
        to: NodeId,
        /// The first requested index.
        from: u64,
        /// Entries starting at `from`; empty if the read failed.
        entries: Entries,
    },
    /// The connection to a peer was lost.
    Disconnected(NodeId),
    /// Requests recently forwarded to this peer may have been lost without a disconnect, and should
    /// be resent.
    ResendForwards(NodeId),
}

/// A cell's response to a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CellReply {
    /// The command was applied.
    Applied {
        /// The command's result.
        outcome: Outcome,
        /// The store's revision after the command.
        revision: i64,
        /// The ballot of the entry.
        term: u64,
    },
    /// The read may proceed, because the published state is recent enough.
    ReadReady,
    /// The leadership transfer completed.
    Done,
}

/// The reason why a request failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RequestFailure {
    /// The state machine rejected the request; nothing was changed.
    State(synod_kv_state::Error),
    /// The consensus protocol refused the request; nothing was changed.
    Rejected(Refusal),
    /// The request timed out before reaching the log; nothing was changed.
    TimedOut,
    /// The request may or may not take effect.
    Unknown,
}

/// An action for the driver.
#[derive(Debug)]
pub enum CellOutput {
    /// Append to the journal.
    Write {
        /// The write's sequence number.
        seq: WriteSeq,
        /// The record, which the writer encodes into its own buffer.
        record: Record,
    },
    /// Send a message now. The writes that it depends on are durable.
    Send {
        /// The recipient.
        to: NodeId,
        message: PeerMessage,
    },
    /// Respond to a request.
    Respond {
        /// The driver's request ID.
        ticket: u64,
        /// The response.
        result: Result<CellReply, RequestFailure>,
    },
    /// These revisions were published (for watches), in order.
    Revisions(Vec<Revision>),
    /// A snapshot replaced the state, so watches must resynchronise.
    StateReplaced,
    /// Sync the store, then report [`CellInput::StateSynced`].
    SyncState {
        /// The applied index that the sync makes durable.
        index: u64,
    },
    /// Call [`Replica::take_background_apply`], run the work in the background, then call [`Replica::finish_background_apply`].
    BackgroundApply,
    /// Run this in the background, then report [`CellInput::KeysCounted`].
    CountKeys(KeyCountTask),
    /// Run this in the background, then report [`CellInput::SnapshotRead`].
    ReadSnapshot(SnapshotJob),
    /// Journal records that only concern indexes up to `upto` may be dropped.
    TruncateJournal {
        /// The index.
        upto: u64,
    },
    /// Retain old journal records for a peer, as far as space allows ([`Output::KeepJournal`]).
    KeepJournal {
        /// The lowest index to retain, or `None` to retain nothing.
        from: Option<u64>,
    },
    /// Read entries in the background ([`Output::ReadJournal`]), then report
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
    /// A peer requested or reported a keyspace hash.
    Hash {
        peer: NodeId,
        /// [`PeerMessage::HashRequest`] or [`PeerMessage::HashResponse`].
        message: PeerMessage,
    },
    /// A decision, for logs and metrics.
    Event(CellEvent),
    /// The node must stop, because continuing could violate safety.
    Fatal(String),
}

/// An applied log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedEntry {
    pub index: u64,
    /// The ballot it was proposed in.
    pub term: u64,
    /// The node that received the request, or 0 for none.
    pub origin: NodeId,
    /// The request's ID on that node.
    pub ticket: u64,
    /// The encoded commands, if any.
    pub commands: Vec<Bytes>,
}

/// A cell's current status.
#[derive(Clone, Debug)]
pub struct CellStatus {
    /// The consensus protocol's status.
    pub consensus: Status,
    /// The store's revision.
    pub revision: i64,
    /// The compacted revision.
    pub compacted: i64,
    /// Applied index.
    pub applied: u64,
    /// Logical bytes.
    pub logical_size: u64,
    /// The number of pending requests and reads on this node.
    pub waiting: usize,
    /// The other members' durable state, as observed by this member.
    pub peer_states: Vec<(NodeId, DurableState)>,
    /// The snapshots that this member is sending.
    pub snapshots: Vec<SnapshotProgress>,
}

/// One member of one cell.
pub struct Replica<S: Store> {
    pub(crate) id: NodeId,
    pub(crate) limits: CellLimits,
    pub(crate) core: Box<dyn Consensus>,
    /// The state machine, or `None` while it applies a long command in the background.
    pub(crate) state: Option<StateMachine<S>>,
    pub(crate) background: BackgroundState,
    /// Background work that the driver has not taken yet.
    pub(crate) background_job: Option<BackgroundApply<S>>,
    pub(crate) reader: StateReader<S::StoreView>,
    /// A key count not yet passed to the state machine.
    key_count: Option<KeyCountResult>,
    pub(crate) requests: PendingRequests,
    pub(crate) reads: PendingReads,
    pub(crate) duties: LeaderDuties,
    pub(crate) transfers: SnapshotTransfers<S::StoreView>,
    /// Finished snapshot transfers not yet reported to the protocol.
    pub(crate) snapshots_ended: Vec<(NodeId, Option<u64>)>,
    /// Messages held until a journal write is durable, ordered by write sequence number.
    gated: VecDeque<(WriteSeq, Outgoing)>,
    persisted: WriteSeq,
    pub(crate) unsynced_bytes: usize,
    pub(crate) synced: u64,
    pub(crate) syncing: bool,
    pub(crate) last_sync: Tick,
    /// The latest status of the core, refreshed each turn.
    pub(crate) status: Status,
    /// Whether the protocol has stepped since `status` was refreshed.
    stepped: bool,
    peer_states: DurableStateTracker,
    pub(crate) now: Tick,
    /// Whether the applied index has advanced since the protocol was last notified.
    pub(crate) applied_changed: bool,
    core_out: Outputs,
    /// The applied entries, or `None` if the cell is not being observed.
    pub(crate) observed: Option<Vec<ObservedEntry>>,
}

impl<S: Store> Replica<S> {
    /// Recovers a member from its journal and store. `recovered.applied` and the boundary of any
    /// installed snapshot are read from the state machine.
    pub fn new(
        protocol: Protocol,
        id: NodeId,
        limits: CellLimits,
        state: StateMachine<S>,
        mut recovered: Recovered,
        seed: u64,
        now: Tick,
    ) -> Result<Replica<S>, String> {
        recovered.applied = state.applied();
        let stored = state.boundary().map_err(|e| e.to_string())?;
        let stored = stored.map(crate::snapshot::decode_meta).transpose();
        let stored = stored.map_err(|e| format!("cannot read the applied log position: {e}"))?;
        if let Some(meta) = stored.filter(|meta| meta.index > recovered.snapshot.index) {
            recovered.snapshot = meta;
        }
        let core = protocol
            .start(id, limits.consensus.clone(), seed, recovered, now)
            .map_err(|e| format!("the journal records of this cell are inconsistent: {e}"))?;
        let status = core.status();
        let duties = LeaderDuties::new(state.lease_clock(), now);
        let synced = state.applied();
        Ok(Replica {
            id,
            core,
            requests: PendingRequests::new(seed),
            reads: PendingReads::default(),
            duties,
            transfers: SnapshotTransfers::new(seed),
            snapshots_ended: Vec::new(),
            gated: VecDeque::new(),
            persisted: WriteSeq(0),
            unsynced_bytes: 0,
            synced,
            syncing: false,
            last_sync: now,
            status,
            stepped: false,
            peer_states: DurableStateTracker::default(),
            now,
            applied_changed: false,
            core_out: Vec::new(),
            observed: None,
            limits,
            background: BackgroundState::default(),
            background_job: None,
            key_count: None,
            reader: state.reader(),
            state: Some(state),
        })
    }

    /// Processes one input. Call [`Replica::turn`] after the last available input.
    pub fn step(&mut self, now: Tick, input: CellInput, out: &mut Vec<CellOutput>) {
        self.now = now;
        match input {
            CellInput::Tick => self.tick(out),
            CellInput::Peer { from, message } => self.receive(from, message, out),
            CellInput::Propose { ticket, work } => self.enqueue_request(ticket, work, out),
            CellInput::Read { ticket } => self.enqueue_read(ticket, out),
            CellInput::Transfer { ticket, to } => {
                let ticket = self.requests.expect_transfer(ticket);
                self.drive(Input::Transfer { ticket, to }, out);
            }
            CellInput::Persisted(seq) => {
                self.persisted = seq;
                self.drive(Input::Persisted(seq), out);
                self.release_gated(out);
            }
            CellInput::StateSynced(index) => {
                self.syncing = false;
                self.synced = self.synced.max(index);
                self.report_applied(out);
            }
            CellInput::KeysCounted(counted) => {
                self.key_count = Some(counted);
                self.install_key_count(out);
            }
            CellInput::SnapshotRead(pieces) => self.on_snapshot_read(pieces, out),
            CellInput::JournalRead { to, from, entries } => {
                self.drive(Input::JournalRead { to, from, entries }, out);
            }
            CellInput::ResendForwards(peer) => self.resend_forwards(peer, out),
            CellInput::Disconnected(peer) => {
                self.transfers.on_disconnect(peer);
                self.drive(Input::Disconnected(peer), out);
            }
        }
    }

    /// Ends a turn and passes the batched requests to the protocol.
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
        self.run_leader_duties(out);
        self.pump_transfers(out);
        self.install_key_count(out);
        if let Some(count) = self.state.as_mut().and_then(StateMachine::count_keys) {
            out.push(CellOutput::CountKeys(count));
        }
        if let Some(state) = self.state.as_mut().filter(|state| state.is_compaction_due()) {
            let swept = state.compact_step(self.limits.compact_budget);
            if let Err(e) = swept.and_then(|_| state.commit()) {
                self.fatal(&e, out);
            }
        }
    }

    /// Passes a finished key count to the state machine, unless background work holds it.
    fn install_key_count(&mut self, out: &mut Vec<CellOutput>) {
        if let Some(state) = &mut self.state
            && let Some(counted) = self.key_count.take()
            && let Err(e) = state.install_key_counts(counted)
        {
            self.fatal(&e, out);
        }
    }

    fn receive(&mut self, from: NodeId, message: PeerMessage, out: &mut Vec<CellOutput>) {
        match message {
            PeerMessage::Consensus(message) => {
                if let Some(state) = message.durable_state() {
                    self.peer_states.record(from, &state);
                }
                self.drive(Input::Receive { from, message }, out);
            }
            PeerMessage::Forward { term, id, items } => self.on_forward(from, term, id, items),
            PeerMessage::ForwardResponse(items) => self.on_forward_response(from, items, out),
            PeerMessage::SnapshotChunk { stream, number, last, bytes } => {
                self.on_chunk(from, stream, number, last, bytes, out);
            }
            PeerMessage::SnapshotAck { stream, next, installed, failed } => {
                self.on_chunk_acked(from, stream, next, installed, failed, out);
            }
            message @ (PeerMessage::HashRequest { .. } | PeerMessage::HashResponse { .. }) => {
                out.push(CellOutput::Hash { peer: from, message });
            }
        }
    }

    /// Refreshes the cached protocol status.
    pub(crate) fn refresh(&mut self) {
        if std::mem::take(&mut self.stepped) {
            self.status = self.core.status();
            self.peer_states.record_matched(&self.status);
        }
    }

    /// Steps the protocol and handles its outputs.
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
                        self.on_accepted(ticket, index, term, out);
                    }
                }
                Output::Commit(entries) => self.apply(&entries, out),
                Output::ReadReady { tickets, index } => self.on_reads_ready(&tickets, index, out),
                Output::Refused { ticket, reason, leader } => {
                    self.on_rejected(ticket, reason, leader, out)
                }
                Output::NeedSnapshot { to } => self.start_transfer(to, out),
                Output::Forget { upto } => out.push(CellOutput::TruncateJournal { upto }),
                Output::KeepJournal { from } => out.push(CellOutput::KeepJournal { from }),
                Output::ReadJournal { to, from, upto } => {
                    out.push(CellOutput::ReadJournal { to, from, upto });
                }
                Output::Members(m) => {
                    self.peer_states.retain(&m);
                    out.push(CellOutput::Members(m));
                }
                Output::Event(e) => out.push(CellOutput::Event(CellEvent::Consensus(e))),
            }
        }
        self.core_out = outputs;
        self.notify_applied(out);
    }

    /// Reports the applied index to the protocol and releases the reads that waited for it.
    pub(crate) fn notify_applied(&mut self, out: &mut Vec<CellOutput>) {
        if std::mem::take(&mut self.applied_changed) {
            self.report_applied(out);
            self.release_reads(out);
        }
    }

    fn send_after(
        &mut self,
        to: NodeId,
        message: PeerMessage,
        after: WriteSeq,
        out: &mut Vec<CellOutput>,
    ) {
        if after <= self.persisted || is_planted("cell: messages do not wait for the disk") {
            out.push(CellOutput::Send { to, message });
            return;
        }
        let position = self.gated.partition_point(|(seq, _)| *seq <= after);
        self.gated.insert(position, (after, (to, message)));
    }

    fn release_gated(&mut self, out: &mut Vec<CellOutput>) {
        while self.gated.front().is_some_and(|(seq, _)| *seq <= self.persisted) {
            if let Some((_, (to, message))) = self.gated.pop_front() {
                out.push(CellOutput::Send { to, message });
            }
        }
    }

    pub(crate) fn fatal(&self, e: &StoreError, out: &mut Vec<CellOutput>) {
        out.push(CellOutput::Fatal(format!("the state store failed: {e}")));
    }

    /// Returns whether this node is the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.status.role == Role::Leader
    }

    /// Returns whether this node is the leader and has applied an entry of its ballot. It has then
    /// seen all earlier leaders' lease clock stamps, and its lease clock continues from the last
    /// one.
    pub(crate) fn is_caught_up_leader(&self) -> bool {
        self.is_leader() && self.applied_term() == self.status.term
    }

    /// Returns the current status.
    pub fn status(&self) -> CellStatus {
        let published = self.reader.published();
        CellStatus {
            consensus: self.core.status(),
            revision: published.revision(),
            compacted: published.compacted(),
            applied: self.applied(),
            logical_size: published.logical_size(),
            waiting: self.requests.len() + self.reads.len(),
            peer_states: self.peer_states.entries().to_vec(),
            snapshots: self.transfers.progress(),
        }
    }

    /// Returns this member's ballot, vote stage and last log index.
    pub fn durable_state(&self) -> DurableState {
        self.core.durable_state()
    }

    /// Returns a peer's durable state, as observed by this member.
    pub fn observed_state(&self, peer: NodeId) -> Option<DurableState> {
        self.peer_states.entries().iter().find(|(id, _)| *id == peer).map(|(_, state)| *state)
    }

    /// Returns the protocol's status as of the last turn.
    pub fn consensus_status(&self) -> &Status {
        &self.status
    }

    /// Returns the membership as of the last turn.
    pub fn membership(&self) -> &Membership {
        &self.status.membership
    }

    /// Returns the last log index. No journal record so far concerns a higher one.
    pub fn last_index(&self) -> u64 {
        self.status.last
    }

    /// Returns this node's estimate of the lease clock in milliseconds (exact on the leader).
    pub fn lease_clock(&self, now: Tick) -> u64 {
        self.duties.clock(now)
    }

    /// Returns the applied index.
    pub fn applied(&self) -> u64 {
        self.state.as_ref().map_or(self.background.applied, StateMachine::applied)
    }

    pub(crate) fn applied_term(&self) -> u64 {
        self.state.as_ref().map_or(self.background.applied_term, StateMachine::applied_term)
    }

    /// Returns the state machine, unless it is applying a long command in the background.
    pub fn state(&self) -> Option<&StateMachine<S>> {
        self.state.as_ref()
    }

    /// Returns the published state that readers see.
    pub fn published(&self) -> Arc<PublishedState<S::StoreView>> {
        self.reader.published()
    }

    /// Starts recording applied entries for [`Replica::take_observed`].
    pub fn observe(&mut self) {
        self.observed = Some(Vec::new());
    }

    /// Returns the entries applied since the last call, in order.
    pub fn take_observed(&mut self) -> Vec<ObservedEntry> {
        self.observed.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the state machine at shutdown, or `None` if the driver holds it.
    pub fn into_state(self) -> Option<StateMachine<S>> {
        self.state.or_else(|| self.background_job.map(BackgroundApply::into_state))
    }

    /// Returns a handle that always reads the latest published state.
    pub fn reader(&self) -> StateReader<S::StoreView> {
        self.reader.clone()
    }

    /// Proposes a housekeeping command that no client waits for.
    pub(crate) fn propose_internal(&mut self, command: &Command) {
        self.requests.push_internal(command.encode());
    }
}
