//! The event loop: processes one event at a time, in simulated time order.

use crate::clients::auth::Writer;
use crate::clients::file::FileClient;
use crate::clients::kv::Client;
use crate::clients::watch::Watcher;
use crate::faults::schedule::{FaultAction, draw};
use crate::invariants::oracle::{Oracle, RuleViolation};
use crate::machine::{Clock, JournalJob, Machine, Process, READ_US_MAX, StartError};
use crate::network::Network;
use crate::scenario::{Fault, Scenario};
use crate::trace::Tracer;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BinaryHeap};
use synod_base::{NodeId, Rng};
use synod_consensus::Role;
use synod_kv_replica::{CellEvent, CellInput, CellOutput, CellReply, PeerMessage, RequestFailure};
use synod_kv_state::KeyRange;

const TICK_US: u64 = 5_000;
/// Delay from an input's arrival to the turn that processes it, in µs.
const TURN_US: u64 = 20;
/// Maximum duration of a long-running command, in µs. Only a few may outlast an election, or other
/// requests would starve.
const WORK_US_MAX: u64 = 1_000;
const RARE_WORK_US_MAX: u64 = 1_500_000;
const RARE_WORK_ODDS: u64 = 200;

/// A scheduled event. One with an `incarnation` applies only if that incarnation of the process is
/// still running.
pub enum Event {
    Tick { node: usize, incarnation: u64 },
    Turn { node: usize, incarnation: u64 },
    Arrive(Arrival),
    Disconnect { from: NodeId, to: usize },
    Written { node: usize, incarnation: u64 },
    Synced { node: usize, incarnation: u64 },
    SnapshotRead { node: usize, incarnation: u64 },
    JournalRead { node: usize, incarnation: u64 },
    WorkDone { node: usize, incarnation: u64 },
    Start { node: usize },
    Restart { node: usize, down: u64, upgrade: bool },
    RestoreCopy { node: usize, down: u64 },
    InjectFault { act: usize },
    EndFault { act: usize },
    CrashOnDecision { node: usize, incarnation: u64 },
    Client { client: usize },
    FileClient { filer: usize },
    Writer { writer: usize },
    Rejoin { node: usize },
    Retire { node: usize },
    Promote { node: usize, id: NodeId },
    Leave { node: usize },
    DispatchWatches { node: usize, incarnation: u64 },
    Watch { which: usize },
}

/// A message being delivered.
pub struct Arrival {
    from: NodeId,
    /// Sending machine, send time and receiving machine.
    link: (usize, u64, usize),
    /// The addressee.
    id: NodeId,
    bytes: Bytes,
}

/// The event queue. The heap holds slot indices, so its entries are cheap to move.
#[derive(Default)]
struct EventQueue {
    heap: BinaryHeap<HeapEntry>,
    events: Vec<Option<Event>>,
    free: Vec<u32>,
    next_number: u64,
}

/// A heap entry. The earliest event compares greatest, and ties go to the one created first.
struct HeapEntry {
    when: u64,
    number: u64,
    slot: u32,
}

impl EventQueue {
    fn push(&mut self, when: u64, event: Event) {
        self.next_number += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() as u32 - 1
        });
        self.events[slot as usize] = Some(event);
        self.heap.push(HeapEntry { when, number: self.next_number, slot });
    }

    /// Returns the next event and its time, if it is due by `end`.
    fn pop(&mut self, end: u64) -> Option<(u64, Event)> {
        let due = self.heap.peek().filter(|due| due.when <= end)?;
        let when = due.when;
        let slot = due.slot;
        self.heap.pop();
        self.free.push(slot);
        self.events[slot as usize].take().map(|event| (when, event))
    }
}

impl Ord for HeapEntry {
    fn cmp(&self, other: &HeapEntry) -> Ordering {
        (other.when, other.number).cmp(&(self.when, self.number))
    }
}

impl PartialOrd for HeapEntry {
    fn partial_cmp(&self, other: &HeapEntry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for HeapEntry {
    fn eq(&self, other: &HeapEntry) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for HeapEntry {}

/// The simulated cluster with its clients, checkers and event queue.
pub struct World {
    pub scenario: Scenario,
    pub rng: Rng,
    /// Time since the start, in µs.
    pub now: u64,
    queue: EventQueue,
    pub machines: Vec<Machine>,
    pub network: Network,
    pub oracle: Oracle,
    pub clients: Vec<Client>,
    pub file_clients: Vec<FileClient>,
    /// Includes the administrator, unless empty.
    pub writers: Vec<Writer>,
    pub last_ticket: u64,
    /// Requesters by ticket.
    pub waiting: BTreeMap<u64, Waiter>,
    /// Responses for [`Waiter::MultiCell`], by ticket.
    pub multi_cell_responses: Vec<(u64, Result<CellReply, RequestFailure>)>,
    pub watchers: Vec<Watcher>,
    /// If set, the only machine that receives client requests.
    pub pinned_machine: Option<usize>,
    pub schedule: Vec<(u64, FaultAction)>,
    pub faults_injected: usize,
    pub faults_stopped: bool,
    /// Each decision kills the process with a probability of 1 in this value; 0 disables this
    /// fault.
    pub crash_odds: u64,
    pub tracer: Tracer,
    pub last_node_id: u64,
    pub messages: u64,
    /// Sessions that recovered from jeopardy.
    pub jeopardy_recoveries: u64,
}

#[derive(Clone, Copy)]
pub enum Waiter {
    Client(usize),
    FileClient(usize),
    Writer(usize),
    /// A machine that requested to rejoin.
    Joiner(usize),
    /// The multi-cell simulation, which drives several worlds.
    MultiCell,
    Nobody,
}

fn is_decision(event: &CellEvent) -> bool {
    use synod_consensus::Event as E;
    match event {
        CellEvent::Consensus(e) => matches!(
            e,
            E::VoteGranted { .. }
                | E::BecameLeader { .. }
                | E::MembersChanged { .. }
                | E::SnapshotAdopted { .. }
                | E::LogTruncated { .. }
        ),
        CellEvent::SnapshotInstalled { .. } => true,
        _ => false,
    }
}

impl World {
    pub fn new(scenario: Scenario, tracer: Tracer) -> World {
        let mut rng = Rng::new(scenario.seed);
        let drifts =
            scenario.faults.contains(Fault::Clock) || scenario.faults.contains(Fault::Drift);
        let machines = (0..scenario.nodes as usize)
            .map(|n| Machine::new(n, Clock::draw(&mut rng, drifts)))
            .collect();
        let full_range =
            KeyRange { key: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0") };
        let single_key = KeyRange { key: crate::clients::kv::key(1), end: Bytes::new() };
        let writers = if scenario.writers > 0 { scenario.writers + 1 } else { 0 };
        let mut world = World {
            schedule: draw(&scenario),
            clients: (0..scenario.clients).map(Client::new).collect(),
            file_clients: (0..scenario.file_clients).map(|_| FileClient::default()).collect(),
            writers: (0..writers).map(|_| Writer::default()).collect(),
            watchers: vec![
                Watcher::new(0, full_range.clone(), false),
                Watcher::new(1, single_key, false),
                Watcher::new(2, full_range, true),
            ],
            pinned_machine: None,
            oracle: Oracle::new(crate::machine::TTL_MIN, scenario.writers),
            scenario,
            rng,
            now: 0,
            queue: EventQueue::default(),
            machines,
            network: Network::default(),
            last_ticket: 0,
            waiting: BTreeMap::new(),
            multi_cell_responses: Vec::new(),
            faults_injected: 0,
            faults_stopped: false,
            crash_odds: 0,
            tracer,
            last_node_id: 100,
            messages: 0,
            jeopardy_recoveries: 0,
        };
        world.schedule_joins();
        for node in 0..world.machines.len() {
            world.schedule_at(node as u64 * 700, Event::Start { node });
        }
        for client in 0..world.clients.len() {
            world.schedule_at(300_000 + client as u64 * 1_000, Event::Client { client });
        }
        for filer in 0..world.file_clients.len() {
            world.schedule_at(300_500 + filer as u64 * 1_000, Event::FileClient { filer });
        }
        for writer in 0..world.writers.len() {
            world.schedule_at(300_700 + writer as u64 * 1_000, Event::Writer { writer });
        }
        for act in 0..world.schedule.len() {
            if !world.scenario.skipped_faults.contains(&act) {
                world.schedule_at(world.schedule[act].0, Event::InjectFault { act });
            }
        }
        world
    }

    pub fn schedule_at(&mut self, when: u64, event: Event) {
        self.queue.push(when, event);
    }

    pub fn schedule_in(&mut self, wait: u64, event: Event) {
        self.schedule_at(self.now + wait, event);
    }

    pub fn log(&mut self, node: usize, text: impl FnOnce() -> String) {
        self.tracer.log(self.now, (node, self.machines[node].id), text);
    }

    /// Picks a machine for a client request.
    pub fn random_machine(&mut self) -> usize {
        let index = self.rng.below(self.machines.len() as u64) as usize;
        self.pinned_machine.unwrap_or(index)
    }

    fn name(&self, node: usize) -> String {
        crate::trace::name(self.machines[node].id)
    }

    /// Runs until time `end`.
    pub fn run_until(&mut self, end: u64) -> Result<(), RuleViolation> {
        while let Some((when, event)) = self.queue.pop(end) {
            self.now = when;
            match self.handle_event(event) {
                Err(("store", problem)) => self.store_failed(problem)?,
                done => done?,
            }
        }
        self.now = end;
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Result<(), RuleViolation> {
        match event {
            Event::Tick { node, incarnation } => {
                if self.is_running(node, incarnation) {
                    self.input(node, CellInput::Tick);
                    self.schedule_in(TICK_US, Event::Tick { node, incarnation });
                }
            }
            Event::Turn { node, incarnation } => {
                if self.is_running(node, incarnation) {
                    self.turn(node)?;
                }
            }
            Event::Arrive(arrival) => self.arrive(arrival)?,
            Event::Disconnect { from, to } => self.input(to, CellInput::Disconnected(from)),
            Event::Written { node, incarnation } => {
                if self.is_running(node, incarnation) {
                    self.on_written(node);
                }
            }
            Event::Synced { node, incarnation } => {
                if self.is_running(node, incarnation) {
                    self.on_synced(node)?;
                }
            }
            Event::SnapshotRead { node, incarnation } => {
                if self.is_running(node, incarnation) {
                    self.snapshot_read(node);
                }
            }
            Event::JournalRead { node, incarnation } => self.journal_read(node, incarnation),
            Event::WorkDone { node, incarnation } => {
                if self.is_running(node, incarnation) {
                    self.on_work_done(node);
                }
            }
            Event::Start { node } => self.start(node)?,
            Event::Restart { node, down, upgrade } => self.restart(node, down, upgrade),
            Event::RestoreCopy { node, down } => self.restore_copy(node, down)?,
            Event::InjectFault { act } => self.inject_fault(act),
            Event::EndFault { act } => self.end_fault(act),
            Event::CrashOnDecision { node, incarnation } => {
                if self.is_running(node, incarnation) && !self.faults_stopped {
                    let power_loss = self.rng.one_in(2);
                    self.kill(node, power_loss);
                    let wait = self.rng.between(100, 20_000);
                    self.schedule_in(wait, Event::Start { node });
                }
            }
            Event::Client { client } => self.step_client(client)?,
            Event::FileClient { filer } => self.step_file_client(filer)?,
            Event::Writer { writer } => self.step_writer(writer),
            Event::Rejoin { node } => self.rejoin(node)?,
            Event::Retire { node } => self.retry_removal(node)?,
            Event::Promote { node, id } => self.promote(node, id),
            Event::Leave { node } => self.leave(node),
            Event::DispatchWatches { node, incarnation } => {
                if self.is_running(node, incarnation) {
                    self.dispatch_watches(node);
                }
            }
            Event::Watch { which } => self.step_watch(which)?,
        }
        Ok(())
    }

    pub fn is_running(&self, node: usize, incarnation: u64) -> bool {
        self.machines[node].process.is_some() && self.machines[node].incarnation == incarnation
    }

    /// Queues an input for a process's next turn.
    pub fn input(&mut self, node: usize, input: CellInput) {
        if let Some(up) = &mut self.machines[node].process {
            up.inbox.push(input);
            self.wake(node);
        }
    }

    fn wake(&mut self, node: usize) {
        let incarnation = self.machines[node].incarnation;
        let Some(up) = &mut self.machines[node].process else { return };
        if !up.turn_scheduled && !up.paused {
            up.turn_scheduled = true;
            self.schedule_in(TURN_US, Event::Turn { node, incarnation });
        }
    }

    fn turn(&mut self, node: usize) -> Result<(), RuleViolation> {
        let now = self.machines[node].clock.read(self.now);
        let Some(up) = &mut self.machines[node].process else { return Ok(()) };
        up.turn_scheduled = false;
        if up.paused {
            return Ok(());
        }
        let mut out = std::mem::take(&mut up.out);
        // Run the work and report it in the same turn, so the oracle sees everything that is
        // applied.
        if std::mem::take(&mut up.background_apply_done)
            && let Some(work) = up.background_apply.take()
        {
            up.cell.finish_background_apply(now, work.run(), &mut out);
        }
        for input in up.inbox.drain(..) {
            up.cell.step(now, input, &mut out);
        }
        up.cell.turn(&mut out);
        let id = self.machines[node].id;
        if let Some(up) = &mut self.machines[node].process {
            let ballot = up.cell.consensus_status().term;
            for entry in up.cell.take_observed() {
                self.tracer.committed(self.now, node, entry.index);
                self.oracle.logs.on_commit(entry.index, entry.term, ballot);
                self.oracle.check_applied(id, entry, self.now)?;
            }
        }
        for output in out.drain(..) {
            self.handle_output(node, output)?;
        }
        if let Some(up) = &mut self.machines[node].process {
            up.out = out;
            if up.begin_batch() {
                self.start_sync(node);
            }
        }
        Ok(())
    }

    fn handle_output(&mut self, node: usize, output: CellOutput) -> Result<(), RuleViolation> {
        let Some(up) = &mut self.machines[node].process else { return Ok(()) };
        match output {
            CellOutput::Write { seq, record } => {
                let span = record.span();
                let last = up.cell.last_index();
                up.jobs.push_back(JournalJob::Write { seq, record: record.to_bytes(), span, last });
                self.oracle.logs.on_write(up.id, &record.view())?;
            }
            CellOutput::TruncateJournal { upto } => {
                up.jobs.push_back(JournalJob::TruncateUpto { upto })
            }
            CellOutput::KeepJournal { from } => up.segments.keep_from(from),
            CellOutput::ReadJournal { to, from, upto } => {
                up.journal_reads.push_back((to, up.segments.plan(from, upto)));
                let incarnation = self.machines[node].incarnation;
                let took = 100 + self.rng.below(READ_US_MAX / 4);
                self.schedule_in(took, Event::JournalRead { node, incarnation });
            }
            CellOutput::Send { to, message } => self.send(node, to, &message),
            CellOutput::Respond { ticket, result } => {
                self.dispatch_response(node, ticket, result)?
            }
            CellOutput::Revisions(revisions) => {
                let id = up.id;
                let hash = up.milestone_hash(&revisions)?;
                let listed: Vec<_> = revisions.iter().map(|r| self.oracle.list_events(r)).collect();
                self.oracle.check_revisions(id, &listed)?;
                if let Some(hash) = hash {
                    self.oracle.check_hash(id, hash)?;
                }
                self.on_revisions(node, revisions);
            }
            CellOutput::StateReplaced => self.reset_hub(node),
            CellOutput::SyncState { index } => {
                let Some(state) = up.cell.state() else { return Ok(()) };
                up.syncing = Some((index, synod_kv_state::Store::syncer(state.store())));
                let incarnation = self.machines[node].incarnation;
                let took = 2_000 + self.rng.below(30_000);
                self.schedule_in(took, Event::Synced { node, incarnation });
            }
            CellOutput::BackgroundApply => {
                up.background_apply = up.cell.take_background_apply();
                let rare = self.rng.one_in(RARE_WORK_ODDS);
                let max_us = if rare { RARE_WORK_US_MAX } else { WORK_US_MAX };
                let incarnation = self.machines[node].incarnation;
                let took = 100 + self.rng.below(max_us);
                self.schedule_in(took, Event::WorkDone { node, incarnation });
            }
            CellOutput::CountKeys(count) => self.input(node, CellInput::KeysCounted(count.run())),
            CellOutput::ReadSnapshot(job) => {
                up.pending_chunks.push_back(job.run());
                let incarnation = self.machines[node].incarnation;
                let took = 100 + self.rng.below(READ_US_MAX - 100);
                self.schedule_in(took, Event::SnapshotRead { node, incarnation });
            }
            CellOutput::Members(_) | CellOutput::Hash { .. } => {}
            CellOutput::Event(event) => self.on_cell_event(node, &event)?,
            CellOutput::Fatal(reason) if self.machines[node].is_corrupt(self.now) => {
                return Err(("store", reason));
            }
            CellOutput::Fatal(reason) => {
                return Err(("no node stops by itself", format!("{}: {reason}", self.name(node))));
            }
        }
        Ok(())
    }

    fn on_cell_event(&mut self, node: usize, event: &CellEvent) -> Result<(), RuleViolation> {
        self.log(node, || event.to_string());
        match event {
            CellEvent::Consensus(synod_consensus::Event::BecameLeader { term, index }) => {
                self.tracer.became_leader(self.now, node);
                let Machine { id, process: up, .. } = &self.machines[node];
                let applied = up.as_ref().map_or(0, |up| up.cell.applied());
                self.oracle.check_leader(*id, *term)?;
                self.oracle.logs.on_elected(*id, *term, *index, applied)?;
            }
            CellEvent::Consensus(synod_consensus::Event::StoodDown { .. }) => {
                self.tracer.stepped_down(self.now, node);
            }
            _ => {}
        }
        if self.crash_odds > 0 && is_decision(event) && self.rng.one_in(self.crash_odds) {
            // Some of its outgoing messages still leave; the rest die with the process.
            let wait = self.rng.below(1_500);
            self.schedule_in(
                wait,
                Event::CrashOnDecision { node, incarnation: self.machines[node].incarnation },
            );
        }
        Ok(())
    }

    fn send(&mut self, from: usize, to: NodeId, message: &PeerMessage) {
        let Some(target) = self.machines.iter().position(|m| m.id == to) else { return };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let bytes = Bytes::from(bytes);
        let sender = self.machines[from].id;
        let times = self.network.send(self.now, from, target, &mut self.rng);
        self.messages += 1;
        self.tracer.message(self.now, from, target, times[0], message);
        for arrival_time in times.into_iter().flatten() {
            let bytes = bytes.clone();
            let link = (from, self.now, target);
            self.schedule_at(
                arrival_time,
                Event::Arrive(Arrival { from: sender, link, id: to, bytes }),
            );
        }
    }

    fn arrive(&mut self, arrival: Arrival) -> Result<(), RuleViolation> {
        let Arrival { from, link: (sender, sent, to), id, bytes } = arrival;
        let is_up = self.machines[to].process.is_some() && self.machines[to].id == id;
        if !is_up || self.network.was_closed(sender, to, sent) {
            return Ok(());
        }
        let message = PeerMessage::decode(bytes);
        let message = message.map_err(|e| ("codec", format!("from {from}: {e}")))?;
        self.input(to, CellInput::Peer { from, message });
        Ok(())
    }

    fn start_sync(&mut self, node: usize) {
        let machine = &self.machines[node];
        let incarnation = machine.incarnation;
        let min_us = machine.sync_us;
        let duration_us = 100 + self.rng.below(300) + min_us;
        self.schedule_in(duration_us, Event::Written { node, incarnation });
    }

    fn on_written(&mut self, node: usize) {
        let Some(up) = &mut self.machines[node].process else { return };
        match up.write_batch() {
            Ok(done) => {
                if up.begin_batch() {
                    self.start_sync(node);
                }
                if let Some(seq) = done {
                    self.input(node, CellInput::Persisted(seq));
                }
            }
            // A node stops when its journal fails, and its supervisor restarts it.
            Err(e) => {
                self.log(node, || format!("stops: {e}"));
                self.kill(node, false);
                let wait = self.rng.between(20_000, 400_000);
                self.schedule_in(wait, Event::Start { node });
            }
        }
    }

    fn on_synced(&mut self, node: usize) -> Result<(), RuleViolation> {
        let Some(up) = &mut self.machines[node].process else { return Ok(()) };
        if let Some((index, syncer)) = up.syncing.take() {
            syncer().map_err(|e| ("store", e.to_string()))?;
            self.input(node, CellInput::StateSynced(index));
        }
        Ok(())
    }

    /// Marks a long-running command as finished. The cell gets its state back in the next turn.
    fn on_work_done(&mut self, node: usize) {
        if let Some(up) = &mut self.machines[node].process {
            up.background_apply_done = true;
            self.wake(node);
        }
    }

    fn journal_read(&mut self, node: usize, incarnation: u64) {
        if self.is_running(node, incarnation)
            && let Some(response) =
                self.machines[node].process.as_mut().and_then(Process::read_journal)
        {
            self.log(node, || "reads a backlog from its journal".into());
            self.input(node, response);
        }
    }

    fn snapshot_read(&mut self, node: usize) {
        let running = self.machines[node].process.as_mut();
        if let Some(pieces) = running.and_then(|running| running.pending_chunks.pop_front()) {
            self.input(node, CellInput::SnapshotRead(pieces));
        }
    }

    fn start(&mut self, node: usize) -> Result<(), RuleViolation> {
        let machine = &self.machines[node];
        if machine.process.is_some() || machine.wiped || machine.held_down {
            return Ok(());
        }
        self.start_process(node)
    }

    pub fn start_process(&mut self, node: usize) -> Result<(), RuleViolation> {
        let seed = self.rng.next_u64();
        let now = self.now;
        match self.machines[node].start(&self.scenario, now, seed) {
            Ok(records) => {
                self.log(node, || "starts".into());
                if self.has_lost_promises(node)? {
                    self.log(node, || "has forgotten what it promised".into());
                    self.replace(node, 10_000);
                    return Ok(());
                }
                let Machine { id, process: up, .. } = &self.machines[node];
                let applied = up.as_ref().map_or(0, |up| up.cell.applied());
                self.oracle.logs.on_start(*id, applied, &records)?;
                self.tracer.node_started(now, node, self.machines[node].id);
                let incarnation = self.machines[node].incarnation;
                let phase = self.rng.below(TICK_US);
                self.schedule_in(phase, Event::Tick { node, incarnation });
            }
            Err(StartError::Damaged(problem)) if self.machines[node].journal_corrupted => {
                self.log(node, || format!("refuses to start: {problem}; it is rebuilt"));
                self.replace(node, 10_000);
            }
            Err(StartError::CorruptState(problem)) => {
                self.log(node, || format!("cannot start: {problem}; it is rebuilt"));
                self.replace(node, 10_000);
            }
            Err(StartError::Disk(problem)) => {
                self.log(node, || format!("cannot start: {problem}"));
                self.schedule_in(50_000, Event::Start { node });
            }
            Err(StartError::Damaged(problem) | StartError::Other(problem)) => {
                return Err((
                    "a node starts with what it wrote",
                    format!("{}: {problem}", self.name(node)),
                ));
            }
        }
        Ok(())
    }

    /// Kills the process. With `power_loss`, the whole machine loses power.
    pub fn kill(&mut self, node: usize, power_loss: bool) {
        if self.machines[node].process.is_none() {
            return;
        }
        self.log(node, || if power_loss { "loses power".into() } else { "dies".into() });
        self.tracer.node_stopped(self.now, node);
        let id = self.machines[node].id;
        self.machines[node].crash(&mut self.rng, power_loss);
        for watcher in self.watchers.iter_mut().filter(|w| w.machine == Some(node)) {
            watcher.machine = None;
        }
        // A dead process's connections close, whereas those of a dead machine may hang.
        for to in 0..self.machines.len() {
            if to != node
                && (!power_loss || self.rng.one_in(2))
                && self.network.is_connected(node, to)
            {
                self.schedule_in(400, Event::Disconnect { from: id, to });
            }
        }
    }

    pub fn leader(&self) -> Option<usize> {
        let is_leader = |m: &&Machine| {
            m.process.as_ref().is_some_and(|u| u.cell.consensus_status().role == Role::Leader)
        };
        let term = |m: &&Machine| m.process.as_ref().map(|u| u.cell.consensus_status().term);
        self.machines.iter().filter(is_leader).max_by_key(term).map(|m| m.number)
    }
}
