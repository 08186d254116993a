//! The core thread's event loop: collects inputs, runs one turn of the cell and executes its
//! outputs.

use crate::callers::Callers;
use crate::check::Checker;
use crate::detour::Passed;
use crate::handle::{Ask, Handle};
use crate::journal::JournalJob;
use crate::recall;
use crate::rest::{Rest, Signal, Stand, Word};
use crate::transport::Links;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};
use synod_base::{CellId, NodeId, Tick};
use synod_cell::{
    Cell, CellEvent, CellInput, CellOutput, Failure, LongWorkDone, PeerMessage, Reply, SnapshotJob,
    SnapshotPieces,
};
use synod_consensus::{Entries, Role, WriteSeq};
use synod_mvcc::{Backlog, Counted, FIRST_CELL, State, Store};
use synod_store::DiskStore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;

/// The cell ID in journal records and peer frames. It is constant, because each cell has its own
/// journal and connections.
pub(crate) const MAIN_CELL: CellId = CellId(1);
pub(crate) const TICK: Duration = Duration::from_millis(5);
/// A longer delay indicates a paused process rather than CPU contention.
const PAUSED: Duration = Duration::from_secs(2);
/// The interval at which a quiesced cell checks that its peers are alive.
const RESTING_LOOK: Duration = Duration::from_millis(500);
/// Ticks between two publications of the full status.
pub(crate) const STATUS_EVERY: u64 = 10;
pub(crate) const REMOVED: &str = "this member was removed from the cluster; to take part again it must be \
                       added as a new one, with an empty data directory";
/// The Unix nice value for state syncs, which yield to client requests.
const SYNC_NICE: i32 = 5;
/// The Unix nice value for full keyspace scans.
const HASH_NICE: i32 = 10;
/// Throttling counts as over once no commit has been throttled for this long.
const SLOWED_OVER_MS: u64 = 2_000;
const SLOW_APPLY: Duration = Duration::from_millis(100);

pub(crate) type Answer = oneshot::Sender<Result<Reply, Failure>>;
/// The responses of one turn, with their channels.
pub(crate) type Answered = Vec<(Answer, Result<Reply, Failure>)>;

/// Delivers responses on the API runtime, one batch per turn. The core then wakes that runtime once
/// per turn, and connections can coalesce their writes. The number of open requests bounds the
/// channel.
pub(crate) async fn give_out(mut turns: UnboundedReceiver<Answered>) {
    while let Some(answered) = turns.recv().await {
        for (answer, result) in answered {
            // The requester may have gone away.
            let _ = answer.send(result);
        }
    }
}

/// A message to the core thread.
pub(crate) enum ToCore {
    Ask(Ask, Answer),
    Persisted(WriteSeq),
    Synced(Result<u64, String>),
    SnapshotRead(SnapshotPieces),
    /// Entries for a peer that catches up; none if the read failed.
    JournalRead {
        to: NodeId,
        from: u64,
        entries: Entries,
    },
    /// All keys were counted.
    Counted(Counted),
    /// A long command was applied in the background.
    Worked(Box<LongWorkDone<DiskStore>>),
    Peer {
        from: NodeId,
        cell: u32,
        message: PeerMessage,
    },
    /// A peer's quiescence signal.
    Rest {
        from: NodeId,
        said: Signal,
    },
    /// A message relayed by another peer.
    Passed {
        by: NodeId,
        passed: Passed,
    },
    /// A peer connected and advertised its URLs. A matching [`ToCore::Disconnected`] will follow.
    Called {
        from: NodeId,
        urls: Vec<String>,
    },
    Disconnected(NodeId),
    /// A hash was computed here, for a peer or for the check of this leader.
    Hashed {
        peer: Option<NodeId>,
        revision: i64,
        hash: Option<(u32, i64)>,
    },
    /// Sets the quota in bytes.
    Quota(u64),
    Fatal(String),
    Stop,
}

/// Logs the start and end of commit throttling.
#[derive(Default)]
pub(crate) struct Slowed {
    since: Option<Tick>,
    last: Tick,
    total_us: u64,
}

impl Slowed {
    fn look(&mut self, backlog: Backlog, now: Tick, handle: &Handle) {
        if std::mem::replace(&mut self.total_us, backlog.slowed_us) != backlog.slowed_us {
            self.last = now;
            if self.since.is_none() {
                self.since = Some(now);
                handle.log(CellEvent::Slowed { backlog, ended_ms: None });
            }
        } else if now.since(self.last) > SLOWED_OVER_MS
            && let Some(since) = self.since.take()
        {
            let ended_ms = Some(self.last.since(since));
            handle.log(CellEvent::Slowed { backlog, ended_ms });
        }
    }
}

pub(crate) struct CoreLoop {
    pub cell: Cell<DiskStore>,
    pub handle: Handle,
    pub links: Links,
    pub journal: Sender<JournalJob>,
    pub checker: Checker,
    /// Seed addresses, used until the state machine has the members' addresses.
    pub seeds: BTreeMap<NodeId, Vec<String>>,
    pub callers: Callers,
    pub start: Instant,
    pub next_ticket: u64,
    pub waiting: HashMap<u64, Answer>,
    /// The responses collected in this turn.
    pub answered: Answered,
    pub members_changed: bool,
    pub was_member: bool,
    pub ticks: u64,
    pub slowed: Slowed,
    /// Whether another thread holds the state machine to apply a long command.
    pub working: bool,
    pub end: Option<Result<(), String>>,
    pub rest: Rest,
}

impl ToCore {
    /// Returns whether a quiesced cell can handle this message without waking.
    fn is_calm(&self) -> bool {
        match self {
            ToCore::Peer { message: PeerMessage::Consensus(message), .. } => message.is_heartbeat(),
            ToCore::Rest { said, .. } => said.word != Word::Wake,
            ToCore::Persisted(_) | ToCore::Synced(_) | ToCore::Counted(_) => true,
            _ => false,
        }
    }
}

impl CoreLoop {
    /// Returns the cell's time, which is paused while the cell is quiesced.
    fn now(&self) -> Tick {
        let real = self.real_ms();
        Tick(real - self.rest.stood(real))
    }

    fn real_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn stand(&self) -> Stand {
        let status = self.cell.consensus_status();
        Stand {
            // The first cell never quiesces, because it monitors the peers for all cells.
            at_rest: self.handle.cell() != FIRST_CELL && self.cell.is_at_rest(),
            leader: status.leader,
            leads: status.role == Role::Leader,
            term: status.term,
            last: status.last,
        }
    }

    fn others(&self) -> BTreeSet<NodeId> {
        let mut all = self.cell.membership().all();
        all.remove(&self.handle.id());
        all
    }

    fn say(&self, to: &BTreeSet<NodeId>, word: Word, stand: &Stand) {
        let said = Signal { word, term: stand.term, last: stand.last };
        to.iter().for_each(|to| self.links.say(*to, &said));
    }

    /// Proposes quiescence to the peers when it is due.
    fn maybe_rest(&mut self) {
        let stand = self.stand();
        let others = self.others();
        if self.rest.look(self.real_ms(), &stand) && self.links.all_hear(&others) {
            match others.is_empty() {
                true => self.rest.begin(self.real_ms()),
                false => self.say(&others, Word::Rest, &stand),
            }
        }
    }

    fn told_of_rest(&mut self, from: NodeId, said: Signal) {
        let (stand, others) = (self.stand(), self.others());
        let answer = self.rest.told(self.real_ms(), (from, said), &stand, &others);
        if let Some(word) = answer {
            self.say(&[from].into(), word, &stand);
        }
        self.links.rest(self.rest.is_on());
    }

    /// Records activity. Resumes a quiesced cell's clock and wakes its peers.
    fn disturb(&mut self) {
        if self.rest.disturb(self.real_ms()) {
            self.links.rest(false);
            self.say(&self.others(), Word::Wake, &self.stand());
        }
    }

    /// Runs until a stop request or a fatal error.
    pub async fn run(mut self, answers: UnboundedSender<Answered>) -> Result<(), String> {
        let mailbox = self.handle.0.mailbox.clone();
        let (mut inbox, mut out) = (Vec::new(), Vec::new());
        let mut ticker = tokio::time::interval(TICK);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        self.refresh_links();
        loop {
            let rests = self.rest.is_on();
            let ticked = tokio::select! {
                biased;
                () = mailbox.wait() => None,
                due = ticker.tick(), if !rests => Some(due),
                () = tokio::time::sleep(RESTING_LOOK), if rests => {
                    if !self.links.all_live(&self.others()) {
                        self.disturb();
                    }
                    None
                }
            };
            mailbox.take(&mut inbox);
            if inbox.iter().any(|item| !item.is_calm()) {
                self.disturb();
            }
            if rests && !self.rest.is_on() {
                ticker.reset();
            }
            let now = self.now();
            // Handle messages before the tick, so that messages queued during a process pause are
            // not mistaken for silence.
            let (begun, applied) = (Instant::now(), self.cell.applied());
            for item in inbox.drain(..) {
                self.take(item, now, &mut out);
            }
            if let Some(due) = ticked {
                self.tick(due, now, &mut out);
            }
            self.cell.turn(&mut out);
            if self.cell.applied() > applied {
                self.count_apply(begun.elapsed());
            }
            // Publish first, so that a client sees the membership that its response refers to.
            if out.iter().any(|o| matches!(o, CellOutput::Members(_))) {
                self.publish_status();
            }
            for output in out.drain(..) {
                self.carry_out(output);
            }
            self.publish();
            if !self.answered.is_empty() {
                // Sending fails once the API runtime has shut down.
                let _ = answers.send(std::mem::take(&mut self.answered));
            }
            if let Some(end) = self.end.take() {
                // Release the state's files before reporting a clean stop. A fatal error stops
                // immediately.
                while self.working && end.is_ok() {
                    mailbox.wait().await;
                    mailbox.take(&mut inbox);
                    self.working = !inbox.drain(..).any(|item| matches!(item, ToCore::Worked(_)));
                }
                return end;
            }
        }
    }

    fn tick(&mut self, due: tokio::time::Instant, now: Tick, out: &mut Vec<CellOutput>) {
        // Timers are always slightly late. Count only delays of at least one tick.
        if let Some(late) = Some(due.elapsed()).filter(|late| *late >= TICK) {
            self.handle.0.metrics.tick_late_us.add(late.min(PAUSED).as_micros() as u64);
        }
        self.ticks += 1;
        let is_open = |first: Handle| first.0.ports_open.load(Ordering::Acquire);
        if self.cell.leases_paused() && self.handle.of_cell(FIRST_CELL).is_some_and(is_open) {
            self.cell.resume_leases();
        }
        self.cell.step(now, CellInput::Tick, out);
        self.stop_if_removed();
        self.stop_if_it_forgot();
        if self.members_changed || self.ticks.is_multiple_of(100) {
            self.refresh_links();
        }
        if self.ticks.is_multiple_of(STATUS_EVERY) {
            for event in self.links.look() {
                self.handle.log(event);
            }
            self.publish_status();
            self.maybe_rest();
        }
        if let Some(revision) = self.checker.due(now, self.handle.leads(), &self.handle) {
            self.start_hash_round(revision);
        }
    }

    fn take(&mut self, item: ToCore, now: Tick, out: &mut Vec<CellOutput>) {
        let input = match item {
            ToCore::Ask(ask, answer) => {
                self.next_ticket += 1;
                let ticket = self.next_ticket;
                self.waiting.insert(ticket, answer);
                match ask {
                    Ask::Propose(work) => CellInput::Propose { ticket, work },
                    Ask::Read => CellInput::Read { ticket },
                    Ask::Transfer(to) => CellInput::Transfer { ticket, to },
                }
            }
            ToCore::Persisted(seq) => CellInput::Persisted(seq),
            ToCore::Synced(Ok(index)) => CellInput::StateSynced(index),
            ToCore::SnapshotRead(pieces) => CellInput::SnapshotRead(pieces),
            ToCore::JournalRead { to, from, entries } => {
                CellInput::JournalRead { to, from, entries }
            }
            ToCore::Counted(counted) => CellInput::Counted(counted),
            ToCore::Worked(work) => {
                self.working = false;
                self.cell.worked(now, *work, out);
                return;
            }
            ToCore::Peer { from, cell, message } if cell == MAIN_CELL.0 => {
                CellInput::Peer { from, message }
            }
            ToCore::Peer { from, cell, .. } => {
                tracing::warn!(peer = %from, cell, "a message for an unknown cell was dropped");
                return;
            }
            ToCore::Rest { from, said } => return self.told_of_rest(from, said),
            ToCore::Passed { by, passed } => {
                let from = passed.from;
                let Some(message) = self.pass(by, passed, now, out) else { return };
                CellInput::Peer { from, message }
            }
            ToCore::Called { from, urls } => {
                self.callers.enter(from, urls);
                self.members_changed = true;
                return;
            }
            ToCore::Disconnected(peer) => {
                self.members_changed |= self.callers.leave(peer);
                if self.links.hears_by_others(peer) {
                    return;
                }
                CellInput::Disconnected(peer)
            }
            ToCore::Hashed { peer, revision, hash } => {
                self.hashed(peer, revision, hash);
                return;
            }
            ToCore::Quota(bytes) => {
                self.cell.set_quota(bytes);
                return;
            }
            ToCore::Synced(Err(why)) | ToCore::Fatal(why) => {
                self.end = Some(Err(why));
                return;
            }
            ToCore::Stop => {
                self.end = Some(Ok(()));
                return;
            }
        };
        self.cell.step(now, input, out);
    }

    /// Relays a message, or returns it if it is addressed to this member.
    fn pass(
        &mut self,
        by: NodeId,
        passed: Passed,
        now: Tick,
        out: &mut Vec<CellOutput>,
    ) -> Option<PeerMessage> {
        if passed.to != self.handle.id() {
            self.links.pass_on(&passed);
            return None;
        }
        let Passed { from, life, payload, .. } = passed;
        if !self.handle.0.lives.know(from, life) {
            return None;
        }
        if self.links.heard_by(from, by)? {
            // Messages sent directly since the link failed were lost without a disconnect.
            self.cell.step(now, CellInput::Again(from), out);
        }
        PeerMessage::decode(payload).ok()
    }

    fn carry_out(&mut self, output: CellOutput) {
        match output {
            CellOutput::Write { seq, record } => {
                let last = self.cell.last_index();
                let job = JournalJob::Write { cell: MAIN_CELL, seq, record, last };
                if self.journal.send(job).is_err() && self.end.is_none() {
                    // The journal thread reports its error through the mailbox.
                    tracing::debug!("the journal's thread has ended");
                }
            }
            CellOutput::Send { to, message } => self.links.send(to, MAIN_CELL.0, &message),
            CellOutput::Done { ticket, result } => {
                if let Err(failure) = &result {
                    self.count_failure(failure);
                }
                if let Some(answer) = self.waiting.remove(&ticket) {
                    self.answered.push((answer, result));
                }
            }
            CellOutput::Revisions(revisions) => self.handle.0.feed.push(revisions),
            CellOutput::Replaced => {
                self.handle.0.metrics.snapshots_installed.inc();
                self.handle.0.feed.reset(self.cell.published().revision());
                self.members_changed = true;
            }
            CellOutput::SyncState { index } => self.sync_state(index),
            CellOutput::Apply => self.apply_apart(),
            CellOutput::CountKeys(count) => {
                self.beside("state-count", HASH_NICE, move || ToCore::Counted(count.run()));
            }
            CellOutput::ReadSnapshot(job) => self.read_snapshot(job),
            CellOutput::Forget { upto } => {
                let _ = self.journal.send(JournalJob::Forget { upto });
            }
            CellOutput::KeepJournal { from } => {
                let _ = self.journal.send(JournalJob::Keep { from });
            }
            CellOutput::ReadJournal { to, from, upto } => {
                let _ = self.journal.send(JournalJob::Read { to, from, upto });
            }
            CellOutput::Members(_) => self.members_changed = true,
            CellOutput::Hash { peer, message } => self.hash_message(peer, message),
            CellOutput::Event(event) => self.handle.log(event),
            CellOutput::Fatal(why) => self.end = Some(Err(why)),
        }
    }

    /// Records the duration of a turn that applied entries, which is dominated by the commit to the
    /// store.
    fn count_apply(&self, took: Duration) {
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
        let here = self.cell.membership().all().contains(&id);
        self.was_member |= here;
        let published = self.cell.published();
        let members = published.members();
        let told = !members.is_empty() && !members.contains_key(&id);
        if (self.was_member && !here && told) || self.links.is_removed() {
            self.end = Some(Err(REMOVED.into()));
        }
    }

    /// Stops if a peer that was unreachable at startup reports that this member has lost promises.
    fn stop_if_it_forgot(&mut self) {
        let Some(what) = self.links.forgotten() else { return };
        let noted = recall::give_up(&self.handle.0.data, &what);
        let next = "at its next start it comes back as a new member";
        let end = noted.map(|()| format!("{what}; {next}")).unwrap_or_else(|e| e.to_string());
        self.end = Some(Err(end));
    }

    fn count_failure(&self, failure: &Failure) {
        match failure {
            Failure::State(_) => {}
            Failure::Refused(_) | Failure::TimedOut | Failure::Unknown => {
                self.handle.0.metrics.proposals_failed.inc();
            }
        }
    }

    /// Syncs the store in the background.
    fn sync_state(&mut self, index: u64) {
        let Some(syncer) = self.cell.state().map(|state| state.store().syncer()) else { return };
        self.beside("state-sync", SYNC_NICE, move || {
            ToCore::Synced(syncer().map(|()| index).map_err(|e| e.to_string()))
        });
    }

    /// Applies a long command in the background.
    fn apply_apart(&mut self) {
        let Some(work) = self.cell.take_work() else { return };
        self.working = true;
        let handle = self.handle.clone();
        // Run at normal priority, because requests wait for the state machine.
        self.beside("state-apply", 0, move || {
            let begun = Instant::now();
            let done = work.run();
            handle.0.metrics.apply.observe_us(begun.elapsed().as_micros() as u64);
            ToCore::Worked(Box::new(done))
        });
    }

    /// Reads snapshot chunks in the background.
    fn read_snapshot(&mut self, job: SnapshotJob) {
        self.beside("state-read", SYNC_NICE, move || ToCore::SnapshotRead(job.run()));
    }

    /// Runs `work` on a new thread and sends its result to the core. Threads are not reused,
    /// because a nice value cannot be lowered again.
    fn beside(&mut self, name: &str, nice: i32, work: impl FnOnce() -> ToCore + Send + 'static) {
        let mailbox = self.handle.0.mailbox.clone();
        let run = move || {
            let _ = rustix::process::nice(nice);
            mailbox.push(work());
        };
        if let Err(e) = std::thread::Builder::new().name(name.into()).spawn(run) {
            self.end = Some(Err(format!("cannot start the thread {name}: {e}")));
        }
    }

    /// Updates the peer links from the state machine, the membership and the seed addresses.
    fn refresh_links(&mut self) {
        self.members_changed = false;
        let mut book = BTreeMap::new();
        let published = self.cell.published();
        let members = published.members();
        for id in self.cell.membership().all() {
            let known = members.get(&id).map(|m| m.peer_urls.clone());
            if let Some(urls) = known.or_else(|| self.seeds.get(&id).cloned()) {
                book.insert(id, urls);
            }
        }
        if book.is_empty() {
            book = self.seeds.clone();
        }
        self.callers.complete(&mut book);
        self.links.update(&book);
    }

    /// Publishes the status fields that other threads read directly.
    fn publish(&mut self) {
        let shared = &self.handle.0;
        shared.metrics.turns.inc();
        shared.metrics.pending.set(self.waiting.len() as i64);
        let status = self.cell.consensus_status();
        let leader = status.leader.map_or(0, |l| l.0);
        let leads = status.role == Role::Leader;
        if shared.leader.swap(leader, Ordering::AcqRel) != leader {
            if leader != 0 {
                shared.metrics.leader_changes.inc();
            }
            self.publish_status();
        }
        let status = self.cell.consensus_status();
        let shared = &self.handle.0;
        shared.term.store(status.term, Ordering::Release);
        shared.leads.store(leads, Ordering::Release);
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
        *shared.connected.lock().unwrap_or_else(|e| e.into_inner()) = self.links.connected();
        *shared.silent.lock().unwrap_or_else(|e| e.into_inner()) = self.links.silent();
        *shared.hearings.lock().unwrap_or_else(|e| e.into_inner()) = self.links.hearings();
        let Some(size) = self.cell.state().map(State::size) else { return };
        shared.store_disk.store(size.on_disk, Ordering::Relaxed);
        shared.metrics.store_runs.set(size.backlog.runs as i64);
        shared.metrics.store_buffers.set(size.backlog.buffers as i64);
        let slowed = size.backlog.slowed_us.saturating_sub(shared.metrics.store_slowed_us.get());
        shared.metrics.store_slowed_us.add(slowed);
        self.slowed.look(size.backlog, self.now(), &self.handle);
    }

    fn start_hash_round(&mut self, revision: i64) {
        let others = self.others();
        // A single member has nothing to compare with, so skip the scan.
        if !others.is_empty() {
            self.compute_hash(None, revision);
        }
        for peer in others {
            self.links.send(peer, MAIN_CELL.0, &PeerMessage::HashAsk { revision });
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
            mailbox.push(ToCore::Hashed { peer, revision, hash });
        };
        if let Err(e) = std::thread::Builder::new().name("state-hash".into()).spawn(hash) {
            tracing::warn!(error = %e, "a comparison with the other members is left out");
        }
    }

    fn hash_message(&mut self, peer: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::HashAsk { revision } => self.compute_hash(Some(peer), revision),
            PeerMessage::HashTell { revision, hash } => {
                let differs = self.checker.told(peer, revision, hash);
                self.corrupt(differs);
            }
            _ => {}
        }
    }

    fn hashed(&mut self, peer: Option<NodeId>, revision: i64, hash: Option<(u32, i64)>) {
        match peer {
            Some(peer) => {
                self.links.send(peer, MAIN_CELL.0, &PeerMessage::HashTell { revision, hash });
            }
            None => {
                let differs = self.checker.own(revision, hash);
                self.corrupt(differs);
            }
        }
    }

    /// Raises the corruption alarm for members whose hash differs.
    fn corrupt(&mut self, members: Vec<NodeId>) {
        use synod_mvcc::{AlarmKind, Command};
        for member in members {
            let kind = AlarmKind::Corrupt;
            if self.cell.published().alarms().contains(&(member, kind)) {
                continue;
            }
            let why = "its hash of the keyspace differs at an equal revision".to_owned();
            self.handle.log(CellEvent::AlarmProposed { raise: true, member, kind, why });
            let command = Command::Alarm { raise: true, member, kind }.encode();
            let (tx, _) = oneshot::channel();
            let ask = Ask::Propose(synod_cell::Work::Command(command));
            self.handle.0.mailbox.push(ToCore::Ask(ask, tx));
        }
    }
}
