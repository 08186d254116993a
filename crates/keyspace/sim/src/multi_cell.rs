//! Simulates cross-cell transactions. Each cell is a full simulated cluster, and the same faults
//! hit the same machines in all cells at the same time. Clients append numbers to lists in several
//! cells and read them. A transaction's coordinator may die at any step.

use crate::check::serializability;
use crate::invariants::oracle::RuleViolation;
use crate::run::Violation;
use crate::scenario::{Fault, Faults, Scenario};
use crate::trace::Tracer;
use crate::world::{Waiter, World};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::Rng;
use synod_consensus::Protocol;
use synod_kv_replica::{CellInput, CellReply, RequestFailure, WriteRequest};
use synod_kv_state::{
    CellInfo, CellsChange, Command, Compare, CompareResult, CompareTarget, Error, KeyRange,
    MemView, Op, OpResult, Outcome, PublishedState, PutRequest, RangeRequest, TxnId, TxnPart,
    TxnRequest, TxnResult,
};
use synod_kv_twophase::{
    CellRead, CommittedTxn, DriverStep, OrphanTracker, ProposalResult, TwoPhaseDriver, TxnFailure,
    TxnPlan, combine_reads, finish_command, forget_command, is_consistent, resolve_command, split,
};

const CELLS: u32 = 3;
const LISTS: [&str; 6] = ["a/0", "a/1", "b/0", "b/1", "c/0", "c/1"];
const CLIENTS: usize = 4;
const MACHINES: u64 = 3;
/// Time slice by which the worlds advance in turn, in µs.
const SLICE_US: u64 = 500;
/// Period in which clients start transactions. Afterwards the system must quiesce.
const BUSY_US: u64 = 3_000_000;
const QUIESCE_US: u64 = 20_000_000;
/// Time allowed for deciding a transaction, in ms of its home cell's lease clock.
const DECISION_TIMEOUT_MS: u64 = 2_000;
/// Timeout for lock waits and lost responses.
const TIMEOUT_US: u64 = 1_500_000;
/// Interval of the leaders' transaction cleanup.
const CLEANUP_INTERVAL_US: u64 = 50_000;
/// A coordinator crashes at each step with a probability of 1 in this value.
const CRASH_ODDS: u64 = 50;

/// Fault kinds that affect all cells on a machine alike.
const FAULTS: [Fault; 12] = [
    Fault::Storm,
    Fault::SlowLink,
    Fault::Isolate,
    Fault::Cut,
    Fault::Crash,
    Fault::CrashOnDecision,
    Fault::Blackout,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::Transfer,
    Fault::Close,
    Fault::Drift,
];

/// The result of a multi-cell run.
#[derive(Clone, Debug, Default)]
pub struct CellsReport {
    /// The violated rule, if any.
    pub violation: Option<Violation>,
    /// Transactions that received a response.
    pub answered: u64,
    /// Transactions whose outcome the client does not know.
    pub unknown: u64,
}

/// The requester waiting for a cell's response.
#[derive(Clone)]
enum Requester {
    /// A client, its incarnation, and the index of the response slot.
    Client(usize, u64, usize),
    /// The leader of a participant cell, querying the transaction's home cell.
    Leader(u32, TxnPart),
    Nobody,
}

/// A client's current operation.
enum ClientState {
    Idle,
    /// A snapshot read across cells, with the results of the previous round.
    Reading(TxnPlan, Option<BTreeMap<u32, CellRead>>),
    Coordinating(Box<TwoPhaseDriver>),
    /// An ordinary single-cell transaction.
    SingleCell(u32, TxnRequest),
}

struct Client {
    /// The machine that receives its requests.
    machine: usize,
    incarnation: u64,
    state: ClientState,
    /// One slot per outstanding request.
    responses: Vec<Option<CellResponse>>,
    /// Time of its next step.
    next_step_at: u64,
    started: u64,
    txn: serializability::Txn,
    /// The lists that the success and failure branches read.
    branch_reads: [Vec<usize>; 2],
}

#[derive(Clone)]
enum CellResponse {
    Applied(ProposalResult),
    Read(CellRead),
    /// The request must be retried.
    Retry,
}

struct MultiCellSim {
    worlds: Vec<World>,
    rng: Rng,
    now: u64,
    clients: Vec<Client>,
    /// Requester and deadline, by cell and ticket.
    waiting: BTreeMap<(u32, u64), (Requester, u64)>,
    /// Each cell's leader and its orphaned-transaction tracker.
    orphans: BTreeMap<u32, (usize, OrphanTracker)>,
    history: Vec<serializability::Txn>,
    last_number: u64,
    report: CellsReport,
}

/// Runs the seed's clients on three cells with the given protocol until the system quiesces.
pub fn run_multi_cell(protocol: Protocol, seed: u64) -> CellsReport {
    let mut cells = MultiCellSim::new(protocol, seed);
    let found = cells.run().err();
    let at_ms = cells.now / 1_000;
    cells.report.violation = found.map(|(rule, detail)| Violation { rule, detail, at_ms });
    cells.report
}

fn range(list: usize) -> KeyRange {
    KeyRange { key: Bytes::from_static(LISTS[list].as_bytes()), end: Bytes::new() }
}

fn get(list: usize) -> Op {
    Op::Range(RangeRequest { range: range(list), ..RangeRequest::default() })
}

fn parse_list(value: &[u8]) -> Vec<u64> {
    let text = std::str::from_utf8(value).unwrap_or_default();
    text.split_terminator(',').filter_map(|number| number.parse().ok()).collect()
}

fn store_error(e: &dyn std::fmt::Display) -> RuleViolation {
    ("store", e.to_string())
}

impl MultiCellSim {
    fn new(protocol: Protocol, seed: u64) -> MultiCellSim {
        let mut rng = Rng::new(seed ^ 0xce11_5000);
        let mut faults = Faults(FAULTS.into());
        if !seed.is_multiple_of(4) {
            faults.0.retain(|_| rng.one_in(2));
        }
        let world = |_| {
            // The seed determines the fault schedule, so it is the same in all cells.
            let mut scenario = Scenario::from_seed(protocol, MACHINES, seed);
            scenario.faults = faults.clone();
            (scenario.clients, scenario.file_clients, scenario.writers) = (0, 0, 0);
            scenario.ms = BUSY_US / 1_000;
            let mut world = World::new(scenario, Tracer::disabled());
            world.oracle.cross_cell_revisions = Some(BTreeMap::new());
            world
        };
        let worlds = (0..CELLS).map(world).collect();
        let client = |_| Client {
            machine: 0,
            incarnation: 0,
            state: ClientState::Idle,
            responses: Vec::new(),
            next_step_at: 400_000,
            started: 0,
            txn: serializability::Txn::default(),
            branch_reads: [Vec::new(), Vec::new()],
        };
        MultiCellSim {
            worlds,
            rng,
            now: 0,
            clients: (0..CLIENTS).map(client).collect(),
            waiting: BTreeMap::new(),
            orphans: BTreeMap::new(),
            history: Vec::new(),
            last_number: 0,
            report: CellsReport::default(),
        }
    }

    fn world(&mut self, cell: u32) -> &mut World {
        &mut self.worlds[cell as usize - 1]
    }

    fn published(&self, cell: u32, node: usize) -> Option<std::sync::Arc<PublishedState<MemView>>> {
        Some(self.worlds[cell as usize - 1].machines[node].process.as_ref()?.cell.published())
    }

    /// Submits a command, or a read barrier for `None`, to machine `node`'s member of a cell.
    fn submit(&mut self, cell: u32, node: usize, command: Option<Command>, requester: Requester) {
        let world = self.world(cell);
        world.last_ticket += 1;
        let ticket = world.last_ticket;
        world.waiting.insert(ticket, Waiter::MultiCell);
        let input = match command {
            Some(command) => {
                CellInput::Propose { ticket, work: WriteRequest::Command(command.encode()) }
            }
            None => CellInput::Read { ticket },
        };
        world.input(node, input);
        self.waiting.insert((cell, ticket), (requester, self.now + TIMEOUT_US));
    }

    fn run(&mut self) -> Result<(), RuleViolation> {
        self.delegate_prefixes()?;
        while self.now < BUSY_US {
            self.run_slice(true)?;
        }
        self.worlds.iter_mut().for_each(World::heal_all);
        let end = self.now + QUIESCE_US;
        while !self.is_quiescent()? {
            if self.now > end {
                return Err(("transactions end", self.describe_state()));
            }
            self.run_slice(false)?;
        }
        let lists = self.lists()?;
        let history = std::mem::take(&mut self.history);
        serializability::check(&history, &lists)
            .map_err(|detail| ("strict serialisability", detail))
    }

    /// Has the first cell delegate a prefix to each of the others.
    fn delegate_prefixes(&mut self) -> Result<(), RuleViolation> {
        for (cell, prefix) in (2..).zip(["b/", "c/"]) {
            let has_cell =
                |published: &PublishedState<MemView>| published.cells().get(cell).is_some();
            let mut requested_at = u64::MAX;
            while !self.published(1, 0).is_some_and(|published| has_cell(&published)) {
                if requested_at == u64::MAX || self.now > requested_at + TIMEOUT_US {
                    requested_at = self.now;
                    let name = prefix[..1].to_owned();
                    let cell_info = CellInfo { name, prefix: prefix.into(), ..CellInfo::default() };
                    self.submit(
                        1,
                        0,
                        Some(Command::Cells(CellsChange::Add(cell_info))),
                        Requester::Nobody,
                    );
                }
                self.run_slice(false)?;
            }
        }
        Ok(())
    }

    fn run_slice(&mut self, busy: bool) -> Result<(), RuleViolation> {
        self.now += SLICE_US;
        for cell in 1..=CELLS {
            let now = self.now;
            let world = self.world(cell);
            world.run_until(now)?;
            for (ticket, result) in std::mem::take(&mut world.multi_cell_responses) {
                if let Some((requester, _)) = self.waiting.remove(&(cell, ticket)) {
                    self.on_response(cell, requester, result)?;
                }
            }
        }
        let now = self.now;
        let expired: Vec<_> =
            self.waiting.iter().filter(|(_, (_, until))| *until < now).map(|(k, _)| *k).collect();
        for key in expired {
            if let Some((requester, _)) = self.waiting.remove(&key) {
                self.on_response(key.0, requester, Err(RequestFailure::Unknown))?;
            }
        }
        for client in 0..CLIENTS {
            let Client { machine, next_step_at: next, .. } = self.clients[client];
            if self.worlds[0].machines[machine].process.is_none() {
                self.crash_client(client);
            } else if next <= now && self.clients[client].responses.is_empty() {
                self.step_client(client, busy)?;
            }
        }
        if now.is_multiple_of(CLEANUP_INTERVAL_US) { self.run_cleanup() } else { Ok(()) }
    }

    fn on_response(
        &mut self,
        cell: u32,
        requester: Requester,
        result: Result<CellReply, RequestFailure>,
    ) -> Result<(), RuleViolation> {
        match requester {
            Requester::Nobody => {}
            Requester::Leader(from, part) => {
                if let Ok(CellReply::Applied { outcome, .. }) = result
                    && let Some(finish) = finish_command(&part, &outcome)
                    && let Some((leader, _)) = self.orphans.get(&from)
                {
                    self.submit(from, *leader, Some(finish), Requester::Nobody);
                }
            }
            Requester::Client(client, incarnation, place)
                if self.clients[client].incarnation == incarnation =>
            {
                let response = match result {
                    Ok(CellReply::Applied { outcome, .. }) => {
                        CellResponse::Applied(ProposalResult::Applied(outcome))
                    }
                    Ok(CellReply::ReadReady) => self.read_keys(cell, client)?,
                    Ok(CellReply::Done) => CellResponse::Retry,
                    Err(RequestFailure::State(reason)) => {
                        CellResponse::Applied(ProposalResult::Rejected(reason))
                    }
                    Err(RequestFailure::Rejected(_) | RequestFailure::TimedOut) => {
                        CellResponse::Applied(ProposalResult::Lost)
                    }
                    Err(RequestFailure::Unknown) => CellResponse::Applied(ProposalResult::Unknown),
                };
                let responses = &mut self.clients[client].responses;
                if let Some(answer) = responses.get_mut(place) {
                    *answer = Some(response);
                }
                if responses.iter().all(Option::is_some) {
                    let responses = std::mem::take(responses).into_iter().flatten().collect();
                    self.advance(client, responses)?;
                }
            }
            Requester::Client(..) => {}
        }
        Ok(())
    }

    /// Reads the client's keys in a cell, once its member there is up to date.
    fn read_keys(&self, cell: u32, client: usize) -> Result<CellResponse, RuleViolation> {
        let Client { machine, state, .. } = &self.clients[client];
        let ClientState::Reading(plan, _) = state else { return Ok(CellResponse::Retry) };
        let part = &plan.parts[&cell];
        let Some(published) = self.published(cell, *machine) else {
            return Ok(CellResponse::Retry);
        };
        if published.prepared_txns().blocks_txn(part) {
            return Ok(CellResponse::Retry);
        }
        let seen = CellRead::read(&published, part).map_err(|e| store_error(&e))?;
        Ok(seen.map_or(CellResponse::Retry, CellResponse::Read))
    }

    /// Simulates the death of the client or its node.
    fn crash_client(&mut self, client: usize) {
        self.clients[client].state = ClientState::Idle;
        self.record_unknown(client);
        let machine = self.rng.below(MACHINES) as usize;
        let wait = self.rng.between(1_000, 200_000);
        let now = self.now;
        let c = &mut self.clients[client];
        c.responses.clear();
        (c.incarnation, c.machine, c.next_step_at) = (c.incarnation + 1, machine, now + wait);
    }

    /// Runs the client's next step.
    fn step_client(&mut self, client: usize, busy: bool) -> Result<(), RuleViolation> {
        match &self.clients[client].state {
            ClientState::Idle if busy => self.begin_txn(client),
            ClientState::Idle => Ok(()),
            _ => self.advance(client, Vec::new()),
        }
    }

    /// Starts a transaction that reads or appends to some lists, in one or more cells.
    fn begin_txn(&mut self, client: usize) -> Result<(), RuleViolation> {
        let node = self.clients[client].machine;
        let mut lists: Vec<usize> = (0..LISTS.len()).filter(|_| self.rng.one_in(3)).collect();
        if lists.is_empty() {
            lists.push(self.rng.below(LISTS.len() as u64) as usize);
        }
        let is_read_only = self.rng.one_in(3);
        self.last_number += 1;
        let mut txn = TxnRequest::default();
        let mut history_entry =
            serializability::Txn { start: self.now, ..serializability::Txn::default() };
        for &list in &lists {
            if is_read_only {
                txn.success.push(get(list));
                continue;
            }
            // Read from the local member. If it is stale, the comparison fails and the failure
            // branch reads the latest value.
            let cell = list as u32 / 2 + 1;
            let Some(published) = self.published(cell, node) else { return Ok(()) };
            let request = RangeRequest { range: range(list), ..RangeRequest::default() };
            let found = published.range(&request).map_err(|e| store_error(&e))?;
            let found = found.ok().and_then(|found| found.kvs.into_iter().next());
            let (revision, value) =
                found.map_or((0, Bytes::new()), |kv| (kv.mod_revision, kv.value));
            let target = CompareTarget::Mod(revision);
            txn.compare.push(Compare { range: range(list), target, result: CompareResult::Equal });
            let appended = [&value[..], format!("{},", self.last_number).as_bytes()].concat();
            let key = range(list).key;
            txn.success.push(Op::Put(PutRequest {
                key,
                value: appended.into(),
                ..PutRequest::default()
            }));
            txn.failure.push(get(list));
            history_entry.reads.push((list as u64, parse_list(&value)));
            history_entry.appends.push((list as u64, self.last_number));
        }
        if !is_read_only && self.rng.one_in(3) {
            self.add_cell_read(node, &mut txn, &mut history_entry)?;
        }
        let Some(directory) = self.published(1, node).map(|p| p.cells().clone()) else {
            return Ok(());
        };
        let plan = split(&txn, &directory).map_err(|e| ("cells", e.to_string()))?;
        let coordinator = &self.worlds[plan.coordinator() as usize - 1];
        let machine = &coordinator.machines[node];
        let Some(up) = &machine.process else { return Ok(()) };
        let until = up.cell.lease_clock(machine.clock.read(coordinator.now)) + DECISION_TIMEOUT_MS;
        let id = TxnId(u128::from(self.rng.next_u64()));
        let c = &mut self.clients[client];
        (c.started, c.txn) = (self.now, history_entry);
        c.branch_reads = if is_read_only { [lists, Vec::new()] } else { [Vec::new(), lists] };
        c.state = match is_read_only {
            true => ClientState::Reading(plan, None),
            false if plan.parts.len() == 1 => ClientState::SingleCell(plan.coordinator(), txn),
            false => ClientState::Coordinating(Box::new(TwoPhaseDriver::new(id, until, plan))),
        };
        self.advance(client, Vec::new())
    }

    /// Makes the transaction also depend on all lists of a random cell, without adding writes.
    fn add_cell_read(
        &mut self,
        node: usize,
        txn: &mut TxnRequest,
        history_entry: &mut serializability::Txn,
    ) -> Result<(), RuleViolation> {
        let cell = 1 + self.rng.below(CELLS.into()) as u32;
        let Some(published) = self.published(cell, node) else { return Ok(()) };
        let first = (cell as usize - 1) * 2;
        for list in [first, first + 1] {
            let request = RangeRequest { range: range(list), ..RangeRequest::default() };
            let found = published.range(&request).map_err(|e| store_error(&e))?;
            let value = found.ok().and_then(|f| f.kvs.into_iter().next()).map(|kv| kv.value);
            history_entry.reads.push((list as u64, parse_list(&value.unwrap_or_default())));
        }
        let key = range(first).key.slice(..2);
        // `0` follows `/` in ASCII.
        let cell_range = KeyRange { end: [&key[..1], b"0"].concat().into(), key };
        let target = CompareTarget::Mod(published.revision() + 1);
        txn.compare.push(Compare { range: cell_range, target, result: CompareResult::Less });
        Ok(())
    }

    /// Advances the client's operation with these responses.
    fn advance(&mut self, client: usize, response: Vec<CellResponse>) -> Result<(), RuleViolation> {
        if self.rng.one_in(CRASH_ODDS) {
            self.crash_client(client);
            return Ok(());
        }
        let timed_out = self.now > self.clients[client].started + TIMEOUT_US;
        let incarnation = self.clients[client].incarnation;
        let machine = self.clients[client].machine;
        let mut requests: Vec<(u32, Option<Command>)> = Vec::new();
        match std::mem::replace(&mut self.clients[client].state, ClientState::Idle) {
            ClientState::Idle => {}
            ClientState::Reading(..) if timed_out => {}
            ClientState::Reading(plan, first) => {
                let cells = plan.parts.keys().copied();
                let seen =
                    cells.clone().zip(response).filter_map(|(cell, response)| match response {
                        CellResponse::Read(seen) => Some((cell, seen)),
                        _ => None,
                    });
                let seen: BTreeMap<u32, CellRead> = seen.collect();
                let is_complete = seen.len() == plan.parts.len();
                if let Some(first) = first.as_ref().filter(|_| is_complete)
                    && is_consistent(&plan, first, &seen)
                {
                    let done = combine_reads(&plan, first.clone());
                    self.record_outcome(client, done.ok_or(TxnFailure::Unknown));
                    return Ok(());
                }
                requests.extend(cells.map(|cell| (cell, None)));
                let first = if is_complete { Some(seen) } else { None };
                self.clients[client].state = ClientState::Reading(plan, first);
            }
            ClientState::SingleCell(cell, txn) => match response.into_iter().next() {
                None => {
                    requests.push((cell, Some(Command::Txn(txn.clone()))));
                    self.clients[client].state = ClientState::SingleCell(cell, txn);
                }
                Some(CellResponse::Applied(ProposalResult::Rejected(Error::Locked)))
                    if !timed_out =>
                {
                    self.clients[client].state = ClientState::SingleCell(cell, txn);
                    self.clients[client].next_step_at = self.now + self.rng.between(500, 20_000);
                }
                Some(CellResponse::Applied(ProposalResult::Applied(Outcome::Txn(result)))) => {
                    let TxnResult { succeeded, responses } = result;
                    self.record_outcome(client, Ok(CommittedTxn { succeeded, responses }));
                }
                Some(CellResponse::Applied(ProposalResult::Rejected(reason))) => {
                    self.record_outcome(client, Err(TxnFailure::Rejected(reason)));
                }
                Some(CellResponse::Applied(ProposalResult::Lost)) => {
                    self.record_outcome(client, Err(TxnFailure::TimedOut))
                }
                Some(_) => self.record_outcome(client, Err(TxnFailure::Unknown)),
            },
            ClientState::Coordinating(mut driver) => {
                let answers = response.into_iter().map(|response| match response {
                    CellResponse::Applied(answer) => answer,
                    _ => ProposalResult::Unknown,
                });
                let mut step = driver.next(answers.collect(), timed_out);
                if let DriverStep::Respond(result) = step {
                    self.record_outcome(client, result);
                    step = driver.next(Vec::new(), timed_out);
                }
                match step {
                    DriverStep::Propose(commands) => {
                        requests.extend(commands.into_iter().map(|(cell, c)| (cell, Some(c))));
                        self.clients[client].state = ClientState::Coordinating(driver);
                    }
                    DriverStep::Wait => {
                        self.clients[client].state = ClientState::Coordinating(driver);
                        self.clients[client].next_step_at =
                            self.now + self.rng.between(1_000, 20_000);
                    }
                    DriverStep::Respond(_) | DriverStep::End => {}
                }
            }
        }
        self.clients[client].responses = vec![None; requests.len()];
        for (place, (cell, command)) in requests.into_iter().enumerate() {
            self.submit(cell, machine, command, Requester::Client(client, incarnation, place));
        }
        Ok(())
    }

    /// Records the outcome of the client's transaction.
    fn record_outcome(&mut self, client: usize, result: Result<CommittedTxn, TxnFailure>) {
        self.clients[client].next_step_at = self.now + self.rng.between(1_000, 30_000);
        let committed = match result {
            Ok(done) => done,
            Err(TxnFailure::Unknown) => return self.record_unknown(client),
            // The transaction had no effect.
            Err(_) => {
                self.clients[client].txn = serializability::Txn::default();
                return;
            }
        };
        self.report.answered += 1;
        let c = &mut self.clients[client];
        let now = self.now;
        let mut txn = std::mem::take(&mut c.txn);
        txn.end = Some(now);
        if !committed.succeeded || txn.appends.is_empty() {
            txn.appends.clear();
            let lists = &c.branch_reads[usize::from(!committed.succeeded)];
            let read = |(list, response): (&usize, OpResult)| match response {
                OpResult::Range(found) => {
                    let value = found.kvs.into_iter().next().map(|kv| kv.value);
                    (*list as u64, parse_list(&value.unwrap_or_default()))
                }
                other => (*list as u64, vec![u64::MAX, format!("{other:?}").len() as u64]),
            };
            txn.reads = lists.iter().zip(committed.responses).map(read).collect();
        }
        self.history.push(txn);
    }

    /// Records the client's transaction as indeterminate. The coordinator keeps running.
    fn record_unknown(&mut self, client: usize) {
        let txn = std::mem::take(&mut self.clients[client].txn);
        if !txn.appends.is_empty() {
            self.report.unknown += 1;
            self.history.push(serializability::Txn { reads: Vec::new(), ..txn });
        }
    }

    /// Runs each leader's periodic cleanup: resolves orphans and forgets obsolete decisions.
    fn run_cleanup(&mut self) -> Result<(), RuleViolation> {
        for cell in 1..=CELLS {
            let Some(leader) = self.world(cell).leader() else { continue };
            let Some(published) = self.published(cell, leader) else { continue };
            let tracker = self.orphans.entry(cell).or_insert((leader, OrphanTracker::default()));
            if tracker.0 != leader {
                *tracker = (leader, OrphanTracker::default());
            }
            for part in tracker.1.poll(published.prepared_txns(), self.now / 1_000) {
                let requester = Requester::Leader(cell, part.clone());
                self.submit(part.coordinator, leader, Some(resolve_command(&part)), requester);
            }
            let machine = &self.worlds[cell as usize - 1].machines[leader];
            let Some(up) = &machine.process else { continue };
            let clock = up.cell.lease_clock(machine.clock.read(self.now));
            let decided = published.decisions().map_err(|e| store_error(&e))?;
            // Learn another cell's state only from a member that has applied every committed entry.
            let is_done = |other: u32, id: TxnId| {
                let world = &self.worlds[other as usize - 1];
                let newest = world.machines.iter().filter_map(|machine| machine.process.as_ref());
                let newest = newest.max_by_key(|up| up.cell.applied());
                newest.is_some_and(|up| {
                    up.cell.applied() == world.oracle.committed()
                        && !up.cell.published().prepared_txns().prepared().contains_key(&id)
                })
            };
            if let Some(forget) = forget_command(&decided, clock, is_done) {
                self.submit(cell, leader, Some(forget), Requester::Nobody);
            }
        }
        Ok(())
    }

    /// Returns whether all clients are idle and no cell has a lock or decision left.
    fn is_quiescent(&self) -> Result<bool, RuleViolation> {
        if self.clients.iter().any(|client| !matches!(client.state, ClientState::Idle)) {
            return Ok(false);
        }
        for world in &self.worlds {
            for machine in &world.machines {
                let Some(up) = &machine.process else { return Ok(false) };
                let published = up.cell.published();
                let decided = published.decisions().map_err(|e| store_error(&e))?;
                let is_behind = up.cell.applied() != world.oracle.committed();
                if is_behind || !published.prepared_txns().is_empty() || !decided.is_empty() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn describe_state(&self) -> String {
        let cells = self.worlds.iter().zip(1..).map(|(world, cell)| {
            let parts = world.leader().and_then(|leader| self.published(cell, leader));
            format!("cell {cell}: {:?}", parts.map(|p| (p.prepared_txns().clone(), p.decisions())))
        });
        cells.collect::<Vec<_>>().join("; ")
    }

    fn lists(&self) -> Result<BTreeMap<u64, Vec<u64>>, RuleViolation> {
        let mut lists = BTreeMap::new();
        for list in 0..LISTS.len() {
            let request = RangeRequest { range: range(list), ..RangeRequest::default() };
            let Some(published) = self.published(list as u32 / 2 + 1, 0) else { continue };
            let found = published.range(&request).map_err(|e| store_error(&e))?;
            let value = found.ok().and_then(|f| f.kvs.into_iter().next()).map(|kv| kv.value);
            lists.insert(list as u64, parse_list(&value.unwrap_or_default()));
        }
        Ok(lists)
    }
}
