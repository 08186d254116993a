//! The core thread's event loop: collects inputs, runs one turn of the cell and executes its
//! outputs.

use crate::handle::{CoreRequest, MemberHandle};
use crate::hash_check::HashChecker;
use crate::peer::inbound::InboundPeers;
use crate::peer::quiescence::{QuiesceSignal, QuiesceStatus, Quiescence, SignalKind};
use crate::peer::relay::RelayedMessage;
use crate::peer::state_check;
use crate::peer::transport::PeerLinks;
use crate::storage::journal_writer::JournalJob;
use crate::throttle::ThrottleTracker;
use crate::ticks::{TICK, TickSchedule, is_heartbeat, sends_heartbeat};
use crate::timers::TickTimer;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};
use synod_base::{CellId, NodeId, Tick};
use synod_consensus::{Entries, Role, WriteSeq};
use synod_kv_replica::{
    BackgroundApplyResult, CellEvent, CellInput, CellOutput, CellReply, PeerMessage, Replica,
    RequestFailure, SnapshotChunks, SnapshotJob,
};
use synod_kv_state::{FIRST_CELL, KeyCountResult, StateMachine};
use synod_kv_store::DiskStore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;

/// The cell ID in journal records and peer frames. It is constant, because each cell has its own
/// journal and connections.
pub(crate) const MAIN_CELL: CellId = CellId(1);
/// A longer delay indicates a paused process rather than CPU contention.
const PROCESS_PAUSE_THRESHOLD: Duration = Duration::from_secs(2);
/// The interval at which a quiesced cell checks that its peers are alive.
const QUIESCED_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The Unix nice value for state syncs, which yield to client requests.
const SYNC_NICE: i32 = 5;
/// The Unix nice value for full keyspace scans.
const HASH_NICE: i32 = 10;
const SLOW_APPLY: Duration = Duration::from_millis(100);

pub(crate) type Responder = oneshot::Sender<Result<CellReply, RequestFailure>>;
/// The responses of one turn, with their channels.
pub(crate) type ResponseBatch = Vec<(Responder, Result<CellReply, RequestFailure>)>;

/// Delivers responses on the API runtime, one batch per turn. The core then wakes that runtime once
/// per turn, and connections can coalesce their writes. The number of open requests bounds the
/// channel.
pub(crate) async fn deliver_responses(mut batches: UnboundedReceiver<ResponseBatch>) {
    while let Some(batch) = batches.recv().await {
        for (responder, result) in batch {
            // The requester may have gone away.
            let _ = responder.send(result);
        }
    }
}

/// The failure that has stopped a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MemberFailure {
    /// Its cell has removed it.
    Removed,
    /// Its cluster has continued from another member, the last survivor.
    Superseded,
    Other(String),
}

impl MemberFailure {
    pub fn message(&self) -> &str {
        match self {
            MemberFailure::Removed => {
                "this member was removed from the cluster; to rejoin, add it as a new member with an empty data directory"
            }
            MemberFailure::Superseded => synod_facts::previous::SUPERSEDED,
            MemberFailure::Other(reason) => reason,
        }
    }
}

/// A message to the core thread.
pub(crate) enum CoreMessage {
    Request(CoreRequest, Responder),
    Persisted(WriteSeq),
    Synced(Result<u64, String>),
    SnapshotRead(SnapshotChunks),
    /// Entries for a peer that is catching up; empty if the read failed.
    JournalRead {
        to: NodeId,
        from: u64,
        entries: Entries,
    },
    /// All keys were counted.
    KeysCounted(KeyCountResult),
    /// A long command was applied in the background.
    BackgroundApplied(Box<BackgroundApplyResult<DiskStore>>),
    Peer {
        from: NodeId,
        cell: u32,
        message: PeerMessage,
    },
    /// A peer's quiescence signal.
    Quiesce {
        from: NodeId,
        signal: QuiesceSignal,
    },
    /// A message relayed by another peer.
    Relayed {
        relay: NodeId,
        relayed: RelayedMessage,
    },
    /// A peer connected and advertised its URLs. A matching [`CoreMessage::Disconnected`] will follow.
    Connected {
        from: NodeId,
        urls: Vec<String>,
    },
    Disconnected(NodeId),
    /// The outbound connection to a peer opened. Messages sent before may have been dropped.
    LinkOpened(NodeId),
    /// A keyspace hash was computed locally, for a peer or for this leader's consistency check.
    Hashed {
        peer: Option<NodeId>,
        revision: i64,
        hash: Option<(u32, i64)>,
    },
    /// Sets the quota in bytes.
    Quota(u64),
    Fatal(String),
    /// A peer belongs to the cluster that has replaced this one.
    Superseded,
    Stop,
}

pub(crate) struct CoreLoop {
    pub cell: Replica<DiskStore>,
    pub handle: MemberHandle,
    pub links: PeerLinks,
    pub journal: Sender<JournalJob>,
    pub checker: HashChecker,
    /// Seed addresses, used until the state machine has the members' addresses.
    pub seeds: BTreeMap<NodeId, Vec<String>>,
    pub inbound: InboundPeers,
    pub start: Instant,
    pub next_ticket: u64,
    pub waiting: HashMap<u64, Responder>,
    /// The responses collected in this turn.
    pub responses: ResponseBatch,
    pub members_changed: bool,
    pub was_member: bool,
    pub ticks: TickSchedule,
    pub throttle: ThrottleTracker,
    /// Whether another thread holds the state machine to apply a long command.
    pub is_applying: bool,
    pub exit_result: Option<Result<(), MemberFailure>>,
    pub quiescence: Quiescence,
}

impl CoreMessage {
    fn is_heartbeat(&self) -> bool {
        matches!(self, CoreMessage::Peer { message, .. } if is_heartbeat(message))
    }

    /// Returns whether a quiesced cell can handle this message without waking.
    fn keeps_quiesced(&self) -> bool {
        match self {
            CoreMessage::Quiesce { signal, .. } => signal.kind != SignalKind::Wake,
            CoreMessage::Persisted(_) | CoreMessage::Synced(_) | CoreMessage::KeysCounted(_) => {
                true
            }
            _ => self.is_heartbeat(),
        }
    }
}

impl CoreLoop {
    /// Returns the cell's time, which is paused while the cell is quiesced.
    fn now(&self) -> Tick {
        let real = self.real_ms();
        Tick(real - self.quiescence.paused_ms(real))
    }

    fn real_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn quiesce_status(&self) -> QuiesceStatus {
        let status = self.cell.consensus_status();
        QuiesceStatus {
            // The first cell never quiesces, because it monitors the peers for all cells.
            is_idle: self.handle.cell() != FIRST_CELL && self.cell.is_idle(),
            leader: status.leader,
            is_leader: status.role == Role::Leader,
            term: status.term,
            last: status.last,
        }
    }

    fn peers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.cell.membership().all();
        peers.remove(&self.handle.id());
        peers
    }

    fn send_signal(&self, to: &BTreeSet<NodeId>, kind: SignalKind, status: &QuiesceStatus) {
        let signal = QuiesceSignal { kind, term: status.term, last: status.last };
        to.iter().for_each(|to| self.links.send_signal(*to, &signal));
    }

    /// Proposes quiescence to the peers when it is due.
    fn maybe_quiesce(&mut self) {
        let status = self.quiesce_status();
        let peers = self.peers();
        if self.quiescence.should_propose(self.real_ms(), &status)
            && self.links.all_reachable(&peers)
        {
            if peers.is_empty() {
                self.quiescence.quiesce(self.real_ms())
            } else {
                self.send_signal(&peers, SignalKind::Propose, &status)
            }
        }
    }

    fn on_quiesce_signal(&mut self, from: NodeId, signal: QuiesceSignal) {
        let status = self.quiesce_status();
        let others = self.peers();
        let reply = self.quiescence.on_signal(self.real_ms(), (from, signal), &status, &others);
        if let Some(kind) = reply {
            self.send_signal(&[from].into(), kind, &status);
        }
        self.links.set_quiesced(self.quiescence.is_quiesced());
    }

    /// Records activity. Resumes a quiesced cell's clock and wakes its peers.
    fn wake(&mut self) {
        if self.quiescence.wake(self.real_ms()) {
            self.links.set_quiesced(false);
            self.send_signal(&self.peers(), SignalKind::Wake, &self.quiesce_status());
        }
    }

    /// Runs until a stop request or a fatal error.
    pub async fn run(
        mut self,
        responses: UnboundedSender<ResponseBatch>,
    ) -> Result<(), MemberFailure> {
        let mailbox = self.handle.0.mailbox.clone();
        let mut inbox = Vec::new();
        let mut out = Vec::new();
        let mut ticker = TickTimer::new();
        self.refresh_links();
        loop {
            let is_quiesced = self.quiescence.is_quiesced();
            let mut tick_due_at = tokio::select! {
                biased;
                () = mailbox.wait() => None,
                due = ticker.tick(), if !is_quiesced => Some(due),
                () = tokio::time::sleep(QUIESCED_POLL_INTERVAL), if is_quiesced => {
                    if !self.links.all_alive(&self.peers()) {
                        self.wake();
                    }
                    None
                }
            };
            mailbox.drain_into(&mut inbox);
            if inbox.iter().any(|item| !item.keeps_quiesced()) {
                self.wake();
                if self.ticks.on_activity(self.now()) {
                    ticker.restart();
                }
            }
            if !self.handle.is_leader() && inbox.iter().any(CoreMessage::is_heartbeat) {
                self.ticks.on_heartbeat();
                tick_due_at = tick_due_at.or(ticker.take_postponed().filter(|_| !is_quiesced));
            }
            if is_quiesced && !self.quiescence.is_quiesced() {
                ticker.restart();
            }
            let now = self.now();
            // Handle messages before the tick, so that messages queued during a process pause are
            // not mistaken for silence.
            let started = Instant::now();
            let applied = self.cell.applied();
            for item in inbox.drain(..) {
                self.handle_message(item, now, &mut out);
            }
            if let Some(due) = tick_due_at {
                self.tick(due, now, &mut out);
                if let Some(interval) = self.ticks.idle_interval(now, self.handle.is_leader()) {
                    ticker.postpone(interval);
                }
            }
            self.cell.turn(&mut out);
            if self.cell.applied() > applied {
                self.record_apply_duration(started.elapsed());
            }
            // Publish first, so that a client sees the membership that its response refers to.
            if out.iter().any(|o| matches!(o, CellOutput::Members(_))) {
                self.publish_status();
            }
            for output in out.drain(..) {
                self.execute(output);
            }
            self.publish();
            if !self.responses.is_empty() {
                // Sending fails once the API runtime has shut down.
                let _ = responses.send(std::mem::take(&mut self.responses));
            }
            if let Some(end) = self.exit_result.take() {
                // Release the state's files before reporting a clean stop. A fatal error stops
                // immediately.
                while self.is_applying && end.is_ok() {
                    mailbox.wait().await;
                    mailbox.drain_into(&mut inbox);
                    self.is_applying = !inbox
                        .drain(..)
                        .any(|item| matches!(item, CoreMessage::BackgroundApplied(_)));
                }
                return end;
            }
        }
    }

    fn tick(&mut self, due: tokio::time::Instant, now: Tick, out: &mut Vec<CellOutput>) {
        // Timers are always slightly late. Count only delays of at least one tick.
        if let Some(late) = Some(due.elapsed()).filter(|late| *late >= TICK) {
            self.handle
                .0
                .metrics
                .tick_late_us
                .add(late.min(PROCESS_PAUSE_THRESHOLD).as_micros() as u64);
            self.ticks.on_late_tick(now, late);
        }
        let is_open = |first: MemberHandle| first.0.ports_open.load(Ordering::Acquire);
        if self.cell.leases_paused() && self.handle.for_cell(FIRST_CELL).is_some_and(is_open) {
            self.cell.resume_leases();
        }
        self.cell.step(now, CellInput::Tick, out);
        if out.iter().any(sends_heartbeat) {
            self.ticks.on_heartbeat();
        }
        let is_swept = self.cell.state().is_some_and(|state| !state.is_compaction_due());
        self.ticks.set_alone(is_swept && self.peers().is_empty());
        self.stop_if_removed();
        self.stop_if_promises_lost();
        if self.ticks.is_link_refresh_due(now) || self.members_changed {
            self.refresh_links();
        }
        if self.ticks.is_status_due(now) {
            for event in self.links.poll() {
                self.handle.log(event);
            }
            self.publish_status();
            self.maybe_quiesce();
        }
        if let Some(revision) = self.checker.due(now, self.handle.is_leader(), &self.handle) {
            self.start_hash_round(revision);
        }
    }

    fn handle_message(&mut self, item: CoreMessage, now: Tick, out: &mut Vec<CellOutput>) {
        let input = match item {
            CoreMessage::Request(request, responder) => {
                self.next_ticket += 1;
                let ticket = self.next_ticket;
                self.waiting.insert(ticket, responder);
                match request {
                    CoreRequest::Propose(work) => CellInput::Propose { ticket, work },
                    CoreRequest::Read => CellInput::Read { ticket },
                    CoreRequest::Transfer(to) => CellInput::Transfer { ticket, to },
                }
            }
            CoreMessage::Persisted(seq) => CellInput::Persisted(seq),
            CoreMessage::Synced(Ok(index)) => CellInput::StateSynced(index),
            CoreMessage::SnapshotRead(pieces) => CellInput::SnapshotRead(pieces),
            CoreMessage::JournalRead { to, from, entries } => {
                CellInput::JournalRead { to, from, entries }
            }
            CoreMessage::KeysCounted(counted) => CellInput::KeysCounted(counted),
            CoreMessage::BackgroundApplied(work) => {
                self.is_applying = false;
                self.cell.finish_background_apply(now, *work, out);
                return;
            }
            CoreMessage::Peer { from, cell, message } if cell == MAIN_CELL.0 => {
                CellInput::Peer { from, message }
            }
            CoreMessage::Peer { from, cell, .. } => {
                tracing::warn!(peer = %from, cell, "a message for an unknown cell was dropped");
                return;
            }
            CoreMessage::Quiesce { from, signal } => return self.on_quiesce_signal(from, signal),
            CoreMessage::Relayed { relay, relayed } => {
                let from = relayed.from;
                let Some(message) = self.on_relayed(relay, relayed, now, out) else { return };
                CellInput::Peer { from, message }
            }
            CoreMessage::Connected { from, urls } => {
                self.inbound.on_connect(from, urls);
                self.links.redial(from);
                self.members_changed = true;
                return;
            }
            CoreMessage::LinkOpened(peer) => CellInput::ResendForwards(peer),
            CoreMessage::Disconnected(peer) => {
                self.members_changed |= self.inbound.on_disconnect(peer);
                if self.links.is_relayed(peer) {
                    return;
                }
                CellInput::Disconnected(peer)
            }
            CoreMessage::Hashed { peer, revision, hash } => {
                self.on_hashed(peer, revision, hash);
                return;
            }
            CoreMessage::Quota(bytes) => {
                self.cell.set_quota(bytes);
                return;
            }
            CoreMessage::Synced(Err(reason)) | CoreMessage::Fatal(reason) => {
                self.exit_result = Some(Err(MemberFailure::Other(reason)));
                return;
            }
            CoreMessage::Superseded => {
                self.exit_result = Some(Err(MemberFailure::Superseded));
                return;
            }
            CoreMessage::Stop => {
                self.exit_result = Some(Ok(()));
                return;
            }
        };
        self.cell.step(now, input, out);
    }

    /// Relays a message, or returns it if it is addressed to this member.
    fn on_relayed(
        &mut self,
        relay: NodeId,
        relayed: RelayedMessage,
        now: Tick,
        out: &mut Vec<CellOutput>,
    ) -> Option<PeerMessage> {
        if relayed.to != self.handle.id() {
            self.links.relay(&relayed);
            return None;
        }
        let RelayedMessage { from, incarnation, payload, .. } = relayed;
        if !self.handle.0.incarnations.is_verified(from, incarnation) {
            return None;
        }
        if self.links.record_relayed(from, relay)? {
            // Messages sent directly since the link failed were lost without a disconnect.
            self.cell.step(now, CellInput::ResendForwards(from), out);
        }
        PeerMessage::decode(payload).ok()
    }

    fn execute(&mut self, output: CellOutput) {
        match output {
            CellOutput::Write { seq, record } => {
                let last = self.cell.last_index();
                let job = JournalJob::Write { cell: MAIN_CELL, seq, record, last };
                if self.journal.send(job).is_err() && self.exit_result.is_none() {
                    // The journal thread reports its error through the mailbox.
                    tracing::debug!("the journal thread has exited");
                }
            }
            CellOutput::Send { to, message } => self.links.send(to, MAIN_CELL.0, &message),
            CellOutput::Respond { ticket, result } => {
                if let Err(failure) = &result {
                    self.count_failure(failure);
                }
                if let Some(responder) = self.waiting.remove(&ticket) {
                    self.responses.push((responder, result));
                }
            }
            CellOutput::Revisions(revisions) => self.handle.0.feed.push(revisions),
            CellOutput::StateReplaced => {
                self.handle.0.metrics.snapshots_installed.inc();
                self.handle.0.feed.reset(self.cell.published().revision());
                self.members_changed = true;
            }
            CellOutput::SyncState { index } => self.sync_state(index),
            CellOutput::BackgroundApply => self.apply_in_background(),
            CellOutput::CountKeys(count) => {
                self.spawn_worker("state-count", HASH_NICE, move || {
                    CoreMessage::KeysCounted(count.run())
                });
            }
            CellOutput::ReadSnapshot(job) => self.read_snapshot(job),
            CellOutput::TruncateJournal { upto } => {
                let _ = self.journal.send(JournalJob::Truncate { upto });
            }
            CellOutput::KeepJournal { from } => {
                let _ = self.journal.send(JournalJob::Keep { from });
            }
            CellOutput::ReadJournal { to, from, upto } => {
                let _ = self.journal.send(JournalJob::Read { to, from, upto });
            }
            CellOutput::Members(_) => self.members_changed = true,
            CellOutput::Hash { peer, message } => self.on_hash_message(peer, message),
            CellOutput::Event(event) => self.handle.log(event),
            CellOutput::Fatal(reason) => self.exit_result = Some(Err(MemberFailure::Other(reason))),
        }
    }

    /// Records the duration of a turn that applied entries, which is dominated by the commit to the
    /// store.
    fn record_apply_duration(&self, took: Duration) {
        let metrics = &self.handle.0.metrics;
        metrics.apply.observe_us(took.as_micros() as u64);
        if took > SLOW_APPLY {
            metrics.slow_apply.inc();
        }
    }

    /// Stops a removed member. It learns of its removal by applying it or, if it never received
    /// that entry, from a majority of its peers refusing it.
    fn stop_if_removed(&mut self) {
        let id = self.handle.id();
        let is_member = self.cell.membership().all().contains(&id);
        self.was_member |= is_member;
        let published = self.cell.published();
        let members = published.members();
        let is_unlisted = !members.is_empty() && !members.contains_key(&id);
        if (self.was_member && !is_member && is_unlisted) || self.links.is_removed() {
            self.exit_result = Some(Err(MemberFailure::Removed));
        }
    }

    /// Stops if a peer that was unreachable at startup reports that this member has lost promises.
    fn stop_if_promises_lost(&mut self) {
        let Some(problem) = self.links.lost_promises() else { return };
        let marked = state_check::mark_for_rebuild(&self.handle.0.data_dir, &problem);
        let next = "this node will rejoin as a new member at its next start";
        let reason =
            marked.map(|()| format!("{problem}; {next}")).unwrap_or_else(|e| e.to_string());
        self.exit_result = Some(Err(MemberFailure::Other(reason)));
    }

    fn count_failure(&self, failure: &RequestFailure) {
        match failure {
            RequestFailure::State(_) => {}
            RequestFailure::Rejected(_) | RequestFailure::TimedOut | RequestFailure::Unknown => {
                self.handle.0.metrics.proposals_failed.inc();
            }
        }
    }

    /// Syncs the store in the background.
    fn sync_state(&mut self, index: u64) {
        let Some(syncer) = self.cell.state().map(|state| state.store().waiting_syncer()) else {
            return;
        };
        self.spawn_worker("state-sync", SYNC_NICE, move || {
            CoreMessage::Synced(syncer().map(|()| index).map_err(|e| e.to_string()))
        });
    }

    /// Applies a long command in the background.
    fn apply_in_background(&mut self) {
        let Some(work) = self.cell.take_background_apply() else { return };
        self.is_applying = true;
        let handle = self.handle.clone();
        // Run at normal priority, because requests wait for the state machine.
        self.spawn_worker("state-apply", 0, move || {
            let started = Instant::now();
            let done = work.run();
            handle.0.metrics.apply.observe_us(started.elapsed().as_micros() as u64);
            CoreMessage::BackgroundApplied(Box::new(done))
        });
    }

    /// Reads snapshot chunks in the background.
    fn read_snapshot(&mut self, job: SnapshotJob) {
        self.spawn_worker("state-read", SYNC_NICE, move || CoreMessage::SnapshotRead(job.run()));
    }

    /// Runs `work` on a new thread and sends its result to the core. Threads are not reused,
    /// because a nice value cannot be lowered again.
    fn spawn_worker(
        &mut self,
        name: &str,
        nice: i32,
        work: impl FnOnce() -> CoreMessage + Send + 'static,
    ) {
        let mailbox = self.handle.0.mailbox.clone();
        let run = move || {
            let _ = rustix::process::nice(nice);
            mailbox.push(work());
        };
        if let Err(e) = std::thread::Builder::new().name(name.into()).spawn(run) {
            let reason = format!("cannot start the thread {name}: {e}");
            self.exit_result = Some(Err(MemberFailure::Other(reason)));
        }
    }

    /// Updates the peer links from the state machine, the membership and the seed addresses.
    fn refresh_links(&mut self) {
        self.members_changed = false;
        let mut address_book = BTreeMap::new();
        let published = self.cell.published();
        let members = published.members();
        for id in self.cell.membership().all() {
            let member_urls = members.get(&id).map(|m| m.peer_urls.clone());
            if let Some(urls) = member_urls.or_else(|| self.seeds.get(&id).cloned()) {
                address_book.insert(id, urls);
            }
        }
        if address_book.is_empty() {
            address_book = self.seeds.clone();
        }
        self.inbound.extend_address_book(&mut address_book);
        self.links.update(&address_book);
    }

    /// Publishes the status fields that other threads read directly.
    fn publish(&mut self) {
        let shared = &self.handle.0;
        shared.metrics.turns.inc();
        shared.metrics.pending.set(self.waiting.len() as i64);
        let status = self.cell.consensus_status();
        let leader = status.leader.map_or(0, |l| l.0);
        let is_leader = status.role == Role::Leader;
        if shared.leader.swap(leader, Ordering::AcqRel) != leader {
            if leader != 0 {
                shared.metrics.leader_changes.inc();
            }
            self.publish_status();
        }
        let status = self.cell.consensus_status();
        let shared = &self.handle.0;
        shared.term.store(status.term, Ordering::Release);
        shared.is_leader.store(is_leader, Ordering::Release);
        let learner = !status.membership.is_voter(shared.id);
        shared.learner.store(learner, Ordering::Relaxed);
        shared.reads_alone.store(status.reads_alone, Ordering::Release);
    }

    fn publish_status(&mut self) {
        let shared = &self.handle.0;
        let status = Arc::new(self.cell.status());
        *shared.status.lock().unwrap_or_else(|e| e.into_inner()) = status;
        let clock = self.cell.lease_clock(self.now());
        *shared.lease_clock.lock().unwrap_or_else(|e| e.into_inner()) = (clock, Instant::now());
        *shared.connected.lock().unwrap_or_else(|e| e.into_inner()) = self.links.connected_peers();
        *shared.dial_failures.lock().unwrap_or_else(|e| e.into_inner()) = self.links.silent_peers();
        *shared.suspicions.lock().unwrap_or_else(|e| e.into_inner()) = self.links.suspicions();
        let Some(size) = self.cell.state().map(StateMachine::size) else { return };
        shared.store_disk_bytes.store(size.on_disk, Ordering::Relaxed);
        shared.metrics.store_runs.set(size.backlog.runs as i64);
        shared.metrics.store_buffers.set(size.backlog.buffers as i64);
        let throttled_us =
            size.backlog.throttled_us.saturating_sub(shared.metrics.store_throttled_us.get());
        shared.metrics.store_throttled_us.add(throttled_us);
        self.throttle.poll(size.backlog, self.now(), &self.handle);
    }

    fn start_hash_round(&mut self, revision: i64) {
        let peers = self.peers();
        // A single member has nothing to compare with, so skip the scan.
        if !peers.is_empty() {
            self.compute_hash(None, revision);
        }
        for peer in peers {
            self.links.send(peer, MAIN_CELL.0, &PeerMessage::HashRequest { revision });
        }
    }

    fn compute_hash(&self, peer: Option<NodeId>, revision: i64) {
        let published = self.handle.published();
        let mailbox = self.handle.0.mailbox.clone();
        // Use a separate thread, because hashing reads the whole keyspace.
        let hash = move || {
            let _ = rustix::process::nice(HASH_NICE);
            let hash = match published.hash_kv(revision) {
                Ok(Ok(h)) => Some((h.hash, h.compact_revision)),
                Ok(Err(_)) | Err(_) => None,
            };
            mailbox.push(CoreMessage::Hashed { peer, revision, hash });
        };
        if let Err(e) = std::thread::Builder::new().name("state-hash".into()).spawn(hash) {
            tracing::warn!(error = %e, "skipped a hash comparison with the other members");
        }
    }

    fn on_hash_message(&mut self, peer: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::HashRequest { revision } => self.compute_hash(Some(peer), revision),
            PeerMessage::HashResponse { revision, hash } => {
                let diverged = self.checker.record(peer, revision, hash);
                self.raise_corruption_alarm(diverged);
            }
            _ => {}
        }
    }

    fn on_hashed(&mut self, peer: Option<NodeId>, revision: i64, hash: Option<(u32, i64)>) {
        match peer {
            Some(peer) => {
                self.links.send(peer, MAIN_CELL.0, &PeerMessage::HashResponse { revision, hash });
            }
            None => {
                let diverged = self.checker.record_local(revision, hash);
                self.raise_corruption_alarm(diverged);
            }
        }
    }

    /// Raises the corruption alarm for members whose hash differs.
    fn raise_corruption_alarm(&mut self, members: Vec<NodeId>) {
        use synod_kv_state::{AlarmKind, Command};
        for member in members {
            let kind = AlarmKind::Corrupt;
            if self.cell.published().alarms().contains(&(member, kind)) {
                continue;
            }
            let reason =
                "its keyspace hash differs from other members' at the same revision".to_owned();
            self.handle.log(CellEvent::AlarmProposed { raise: true, member, kind, reason });
            let command = Command::Alarm { raise: true, member, kind }.encode();
            let (tx, _) = oneshot::channel();
            let request = CoreRequest::Propose(synod_kv_replica::WriteRequest::Command(command));
            self.handle.0.mailbox.push(CoreMessage::Request(request, tx));
        }
    }
}
