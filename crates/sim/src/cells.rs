//! Simulates cross-cell transactions. Each cell is a full simulated cluster, and the same faults
//! hit the same machines in all cells at the same time. Clients append numbers to lists in several
//! cells and read them. A transaction's coordinator may die at any step.

use crate::check::serial;
use crate::oracle::Found;
use crate::picture::Picture;
use crate::run::Violation;
use crate::scenario::{Fault, Faults, Scenario};
use crate::world::{Waiter, World};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::Rng;
use synod_cell::{CellInput, Failure, Reply, Work};
use synod_consensus::Protocol;
use synod_mvcc::{
    CellInfo, CellsChange, Command, Compare, CompareResult, CompareTarget, Error, KeyRange,
    MemView, Op, OpResult, Outcome, Part, Published, PutRequest, RangeRequest, TxnId, TxnRequest,
    TxnResult,
};
use synod_txn::{
    Answered, Done, Driver, Orphans, Plan, Seen, Step, Why, answer, finished, needless, settle,
    split, was_at_once,
};

const CELLS: u32 = 3;
const LISTS: [&str; 6] = ["a/0", "a/1", "b/0", "b/1", "c/0", "c/1"];
const CLIENTS: usize = 4;
const MACHINES: u64 = 3;
/// Time slice by which the worlds advance in turn, in µs.
const SLICE_US: u64 = 500;
/// Period in which clients start transactions. Afterwards the system must quiesce.
const BUSY_US: u64 = 3_000_000;
const REST_US: u64 = 20_000_000;
/// Time allowed for deciding a transaction, in ms of its home cell's lease clock.
const UNTIL_MS: u64 = 2_000;
/// Timeout for lock waits and lost responses.
const PATIENCE_US: u64 = 1_500_000;
/// Interval of the leaders' transaction cleanup.
const LOOK_US: u64 = 50_000;
/// A coordinator dies at one step in this many.
const DEATHS: u64 = 50;

/// Fault kinds that affect all cells on a machine alike.
const FAULTS: [Fault; 12] = [
    Fault::Storm,
    Fault::SlowLink,
    Fault::Isolate,
    Fault::Cut,
    Fault::Crash,
    Fault::Ambush,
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
enum Asker {
    /// A client, its incarnation, and the index of the response slot.
    Client(usize, u64, usize),
    /// The leader of a participant cell, querying the transaction's home cell.
    Leader(u32, Part),
    Nobody,
}

/// A client's current operation.
enum Doing {
    Nothing,
    /// A snapshot read across cells, with the results of the previous round.
    Reads(Plan, Option<BTreeMap<u32, Seen>>),
    Drives(Box<Driver>),
    /// An ordinary single-cell transaction.
    Plain(u32, TxnRequest),
}

struct Client {
    /// The machine that receives its requests.
    at: usize,
    life: u64,
    doing: Doing,
    /// One slot per outstanding request.
    answers: Vec<Option<Heard>>,
    /// Time of its next step.
    next: u64,
    begun: u64,
    txn: serial::Txn,
    /// The lists that the success and failure branches read.
    asked: [Vec<usize>; 2],
}

#[derive(Clone)]
enum Heard {
    Answer(Answered),
    Look(Seen),
    /// The request must be retried.
    Nothing,
}

struct Cells {
    worlds: Vec<World>,
    rng: Rng,
    now: u64,
    clients: Vec<Client>,
    /// Requester and deadline, by cell and ticket.
    waiting: BTreeMap<(u32, u64), (Asker, u64)>,
    /// Each cell's leader and its orphaned-transaction tracker.
    orphans: BTreeMap<u32, (usize, Orphans)>,
    history: Vec<serial::Txn>,
    numbers: u64,
    report: CellsReport,
}

/// Runs the seed's clients on three cells with the given protocol until the system quiesces.
pub fn run_over_cells(protocol: Protocol, seed: u64) -> CellsReport {
    let mut cells = Cells::new(protocol, seed);
    let found = cells.run().err();
    let at_ms = cells.now / 1_000;
    cells.report.violation = found.map(|(rule, what)| Violation { rule, what, at_ms });
    cells.report
}

fn range(list: usize) -> KeyRange {
    KeyRange { key: Bytes::from_static(LISTS[list].as_bytes()), end: Bytes::new() }
}

fn get(list: usize) -> Op {
    Op::Range(RangeRequest { range: range(list), ..RangeRequest::default() })
}

fn numbers(value: &[u8]) -> Vec<u64> {
    let text = std::str::from_utf8(value).unwrap_or_default();
    text.split_terminator(',').filter_map(|number| number.parse().ok()).collect()
}

fn store(e: &dyn std::fmt::Display) -> Found {
    ("store", e.to_string())
}

impl Cells {
    fn new(protocol: Protocol, seed: u64) -> Cells {
        let mut rng = Rng::new(seed ^ 0xce11_5000);
        let mut faults = Faults(FAULTS.into());
        if !seed.is_multiple_of(4) {
            faults.0.retain(|_| rng.one_in(2));
        }
        let world = |_| {
            // The seed determines the fault schedule, so it is the same in all cells.
            let mut scenario = Scenario::of_seed(protocol, MACHINES, seed);
            scenario.faults = faults.clone();
            (scenario.clients, scenario.file_clients, scenario.writers) = (0, 0, 0);
            scenario.ms = BUSY_US / 1_000;
            let mut world = World::new(scenario, Picture::none());
            world.oracle.made = Some(BTreeMap::new());
            world
        };
        let worlds = (0..CELLS).map(world).collect();
        let client = |_| Client {
            at: 0,
            life: 0,
            doing: Doing::Nothing,
            answers: Vec::new(),
            next: 400_000,
            begun: 0,
            txn: serial::Txn::default(),
            asked: [Vec::new(), Vec::new()],
        };
        Cells {
            worlds,
            rng,
            now: 0,
            clients: (0..CLIENTS).map(client).collect(),
            waiting: BTreeMap::new(),
            orphans: BTreeMap::new(),
            history: Vec::new(),
            numbers: 0,
            report: CellsReport::default(),
        }
    }

    fn world(&mut self, cell: u32) -> &mut World {
        &mut self.worlds[cell as usize - 1]
    }

    fn published(&self, cell: u32, who: usize) -> Option<std::sync::Arc<Published<MemView>>> {
        Some(self.worlds[cell as usize - 1].machines[who].up.as_ref()?.cell.published())
    }

    /// Submits a command, or a read barrier for `None`, to machine `who`'s member of a cell.
    fn ask(&mut self, cell: u32, who: usize, command: Option<Command>, asker: Asker) {
        let world = self.world(cell);
        world.tickets += 1;
        let ticket = world.tickets;
        world.waiting.insert(ticket, Waiter::Outside);
        let input = match command {
            Some(command) => CellInput::Propose { ticket, work: Work::Command(command.encode()) },
            None => CellInput::Read { ticket },
        };
        world.input(who, input);
        self.waiting.insert((cell, ticket), (asker, self.now + PATIENCE_US));
    }

    fn run(&mut self) -> Result<(), Found> {
        self.give_away()?;
        while self.now < BUSY_US {
            self.slice(true)?;
        }
        self.worlds.iter_mut().for_each(World::mend_all);
        let end = self.now + REST_US;
        while !self.rests()? {
            if self.now > end {
                return Err(("transactions end", self.stand()));
            }
            self.slice(false)?;
        }
        let lists = self.lists()?;
        let history = std::mem::take(&mut self.history);
        serial::check(&history, &lists).map_err(|what| ("strict serialisability", what))
    }

    /// Has the first cell delegate a prefix to each of the others.
    fn give_away(&mut self) -> Result<(), Found> {
        for (cell, prefix) in (2..).zip(["b/", "c/"]) {
            let given = |published: &Published<MemView>| published.cells().get(cell).is_some();
            let mut asked = u64::MAX;
            while !self.published(1, 0).is_some_and(|published| given(&published)) {
                if asked == u64::MAX || self.now > asked + PATIENCE_US {
                    asked = self.now;
                    let name = prefix[..1].to_owned();
                    let new = CellInfo { name, prefix: prefix.into(), ..CellInfo::default() };
                    self.ask(1, 0, Some(Command::Cells(CellsChange::Add(new))), Asker::Nobody);
                }
                self.slice(false)?;
            }
        }
        Ok(())
    }

    fn slice(&mut self, busy: bool) -> Result<(), Found> {
        self.now += SLICE_US;
        for cell in 1..=CELLS {
            let now = self.now;
            let world = self.world(cell);
            world.run_until(now)?;
            for (ticket, result) in std::mem::take(&mut world.outside) {
                if let Some((asker, _)) = self.waiting.remove(&(cell, ticket)) {
                    self.heard(cell, asker, result)?;
                }
            }
        }
        let now = self.now;
        let late: Vec<_> =
            self.waiting.iter().filter(|(_, (_, until))| *until < now).map(|(k, _)| *k).collect();
        for key in late {
            if let Some((asker, _)) = self.waiting.remove(&key) {
                self.heard(key.0, asker, Err(Failure::Unknown))?;
            }
        }
        for client in 0..CLIENTS {
            let Client { at, next, .. } = self.clients[client];
            if self.worlds[0].machines[at].up.is_none() {
                self.die(client);
            } else if next <= now && self.clients[client].answers.is_empty() {
                self.go(client, busy)?;
            }
        }
        if now.is_multiple_of(LOOK_US) { self.look() } else { Ok(()) }
    }

    fn heard(
        &mut self,
        cell: u32,
        asker: Asker,
        result: Result<Reply, Failure>,
    ) -> Result<(), Found> {
        match asker {
            Asker::Nobody => {}
            Asker::Leader(from, part) => {
                if let Ok(Reply::Applied { outcome, .. }) = result
                    && let Some(finish) = finished(&part, &outcome)
                    && let Some((leader, _)) = self.orphans.get(&from)
                {
                    self.ask(from, *leader, Some(finish), Asker::Nobody);
                }
            }
            Asker::Client(client, life, place) if self.clients[client].life == life => {
                let heard = match result {
                    Ok(Reply::Applied { outcome, .. }) => Heard::Answer(Answered::Done(outcome)),
                    Ok(Reply::ReadNow) => self.see(cell, client)?,
                    Ok(Reply::Done) => Heard::Nothing,
                    Err(Failure::State(why)) => Heard::Answer(Answered::Refused(why)),
                    Err(Failure::Refused(_) | Failure::TimedOut) => Heard::Answer(Answered::Lost),
                    Err(Failure::Unknown) => Heard::Answer(Answered::Unknown),
                };
                let answers = &mut self.clients[client].answers;
                if let Some(answer) = answers.get_mut(place) {
                    *answer = Some(heard);
                }
                if answers.iter().all(Option::is_some) {
                    let answers = std::mem::take(answers).into_iter().flatten().collect();
                    self.go_on(client, answers)?;
                }
            }
            Asker::Client(..) => {}
        }
        Ok(())
    }

    /// Reads the client's keys in a cell, once its member there is up to date.
    fn see(&self, cell: u32, client: usize) -> Result<Heard, Found> {
        let Client { at, doing, .. } = &self.clients[client];
        let Doing::Reads(plan, _) = doing else { return Ok(Heard::Nothing) };
        let part = &plan.parts[&cell];
        let Some(published) = self.published(cell, *at) else { return Ok(Heard::Nothing) };
        if published.parts().bars_txn(part) {
            return Ok(Heard::Nothing);
        }
        let seen = Seen::look(&published, part).map_err(|e| store(&e))?;
        Ok(seen.map_or(Heard::Nothing, Heard::Look))
    }

    /// Simulates the death of the client or its node.
    fn die(&mut self, client: usize) {
        self.clients[client].doing = Doing::Nothing;
        self.leave_open(client);
        let (at, wait) = (self.rng.below(MACHINES) as usize, self.rng.between(1_000, 200_000));
        let now = self.now;
        let c = &mut self.clients[client];
        c.answers.clear();
        (c.life, c.at, c.next) = (c.life + 1, at, now + wait);
    }

    /// Runs the client's next step.
    fn go(&mut self, client: usize, busy: bool) -> Result<(), Found> {
        match &self.clients[client].doing {
            Doing::Nothing if busy => self.begin(client),
            Doing::Nothing => Ok(()),
            _ => self.go_on(client, Vec::new()),
        }
    }

    /// Starts a transaction that reads or appends to some lists, in one or more cells.
    fn begin(&mut self, client: usize) -> Result<(), Found> {
        let at = self.clients[client].at;
        let mut lists: Vec<usize> = (0..LISTS.len()).filter(|_| self.rng.one_in(3)).collect();
        if lists.is_empty() {
            lists.push(self.rng.below(LISTS.len() as u64) as usize);
        }
        let reads = self.rng.one_in(3);
        self.numbers += 1;
        let mut txn = TxnRequest::default();
        let mut seen = serial::Txn { start: self.now, ..serial::Txn::default() };
        for &list in &lists {
            if reads {
                txn.success.push(get(list));
                continue;
            }
            // Read from the local member. If it is stale, the comparison fails and the failure
            // branch reads the latest value.
            let cell = list as u32 / 2 + 1;
            let Some(published) = self.published(cell, at) else { return Ok(()) };
            let one = RangeRequest { range: range(list), ..RangeRequest::default() };
            let found = published.range(&one).map_err(|e| store(&e))?;
            let found = found.ok().and_then(|found| found.kvs.into_iter().next());
            let (revision, value) =
                found.map_or((0, Bytes::new()), |kv| (kv.mod_revision, kv.value));
            let target = CompareTarget::Mod(revision);
            txn.compare.push(Compare { range: range(list), target, result: CompareResult::Equal });
            let more = [&value[..], format!("{},", self.numbers).as_bytes()].concat();
            let key = range(list).key;
            txn.success.push(Op::Put(PutRequest {
                key,
                value: more.into(),
                ..PutRequest::default()
            }));
            txn.failure.push(get(list));
            seen.reads.push((list as u64, numbers(&value)));
            seen.appends.push((list as u64, self.numbers));
        }
        if !reads && self.rng.one_in(3) {
            self.read_a_cell(at, &mut txn, &mut seen)?;
        }
        let Some(directory) = self.published(1, at).map(|p| p.cells().clone()) else {
            return Ok(());
        };
        let plan = split(&txn, &directory).map_err(|e| ("cells", e.to_string()))?;
        let home = &self.worlds[plan.home() as usize - 1];
        let machine = &home.machines[at];
        let Some(up) = &machine.up else { return Ok(()) };
        let until = up.cell.lease_clock(machine.clock.read(home.now)) + UNTIL_MS;
        let id = TxnId(u128::from(self.rng.next_u64()));
        let c = &mut self.clients[client];
        (c.begun, c.txn) = (self.now, seen);
        c.asked = if reads { [lists, Vec::new()] } else { [Vec::new(), lists] };
        c.doing = match reads {
            true => Doing::Reads(plan, None),
            false if plan.parts.len() == 1 => Doing::Plain(plan.home(), txn),
            false => Doing::Drives(Box::new(Driver::new(id, until, plan))),
        };
        self.go_on(client, Vec::new())
    }

    /// Makes the transaction also depend on all lists of a random cell, without adding writes.
    fn read_a_cell(
        &mut self,
        at: usize,
        txn: &mut TxnRequest,
        seen: &mut serial::Txn,
    ) -> Result<(), Found> {
        let cell = 1 + self.rng.below(CELLS.into()) as u32;
        let Some(published) = self.published(cell, at) else { return Ok(()) };
        let first = (cell as usize - 1) * 2;
        for list in [first, first + 1] {
            let one = RangeRequest { range: range(list), ..RangeRequest::default() };
            let found = published.range(&one).map_err(|e| store(&e))?;
            let value = found.ok().and_then(|f| f.kvs.into_iter().next()).map(|kv| kv.value);
            seen.reads.push((list as u64, numbers(&value.unwrap_or_default())));
        }
        let key = range(first).key.slice(..2);
        // `0` follows `/` in ASCII.
        let all = KeyRange { end: [&key[..1], b"0"].concat().into(), key };
        let target = CompareTarget::Mod(published.revision() + 1);
        txn.compare.push(Compare { range: all, target, result: CompareResult::Less });
        Ok(())
    }

    /// Advances the client's operation with these responses.
    fn go_on(&mut self, client: usize, heard: Vec<Heard>) -> Result<(), Found> {
        if self.rng.one_in(DEATHS) {
            self.die(client);
            return Ok(());
        }
        let late = self.now > self.clients[client].begun + PATIENCE_US;
        let (life, at) = (self.clients[client].life, self.clients[client].at);
        let mut asks: Vec<(u32, Option<Command>)> = Vec::new();
        match std::mem::replace(&mut self.clients[client].doing, Doing::Nothing) {
            Doing::Nothing => {}
            Doing::Reads(..) if late => {}
            Doing::Reads(plan, first) => {
                let cells = plan.parts.keys().copied();
                let seen = cells.clone().zip(heard).filter_map(|(cell, heard)| match heard {
                    Heard::Look(seen) => Some((cell, seen)),
                    _ => None,
                });
                let seen: BTreeMap<u32, Seen> = seen.collect();
                let whole = seen.len() == plan.parts.len();
                if let Some(first) = first.as_ref().filter(|_| whole)
                    && was_at_once(&plan, first, &seen)
                {
                    let done = answer(&plan, first.clone());
                    self.answered(client, done.ok_or(Why::Unknown));
                    return Ok(());
                }
                asks.extend(cells.map(|cell| (cell, None)));
                let first = if whole { Some(seen) } else { None };
                self.clients[client].doing = Doing::Reads(plan, first);
            }
            Doing::Plain(cell, txn) => match heard.into_iter().next() {
                None => {
                    asks.push((cell, Some(Command::Txn(txn.clone()))));
                    self.clients[client].doing = Doing::Plain(cell, txn);
                }
                Some(Heard::Answer(Answered::Refused(Error::Locked))) if !late => {
                    self.clients[client].doing = Doing::Plain(cell, txn);
                    self.clients[client].next = self.now + self.rng.between(500, 20_000);
                }
                Some(Heard::Answer(Answered::Done(Outcome::Txn(result)))) => {
                    let TxnResult { succeeded, responses } = result;
                    self.answered(client, Ok(Done { succeeded, responses }));
                }
                Some(Heard::Answer(Answered::Refused(why))) => {
                    self.answered(client, Err(Why::Refused(why)));
                }
                Some(Heard::Answer(Answered::Lost)) => self.answered(client, Err(Why::TimedOut)),
                Some(_) => self.answered(client, Err(Why::Unknown)),
            },
            Doing::Drives(mut driver) => {
                let answers = heard.into_iter().map(|heard| match heard {
                    Heard::Answer(answer) => answer,
                    _ => Answered::Unknown,
                });
                let mut step = driver.next(answers.collect(), late);
                if let Step::Answer(result) = step {
                    self.answered(client, result);
                    step = driver.next(Vec::new(), late);
                }
                match step {
                    Step::Propose(commands) => {
                        asks.extend(commands.into_iter().map(|(cell, c)| (cell, Some(c))));
                        self.clients[client].doing = Doing::Drives(driver);
                    }
                    Step::Wait => {
                        self.clients[client].doing = Doing::Drives(driver);
                        self.clients[client].next = self.now + self.rng.between(1_000, 20_000);
                    }
                    Step::Answer(_) | Step::End => {}
                }
            }
        }
        self.clients[client].answers = vec![None; asks.len()];
        for (place, (cell, command)) in asks.into_iter().enumerate() {
            self.ask(cell, at, command, Asker::Client(client, life, place));
        }
        Ok(())
    }

    /// Records the outcome of the client's transaction.
    fn answered(&mut self, client: usize, result: Result<Done, Why>) {
        self.clients[client].next = self.now + self.rng.between(1_000, 30_000);
        let done = match result {
            Ok(done) => done,
            Err(Why::Unknown) => return self.leave_open(client),
            // The transaction had no effect.
            Err(_) => {
                self.clients[client].txn = serial::Txn::default();
                return;
            }
        };
        self.report.answered += 1;
        let (c, now) = (&mut self.clients[client], self.now);
        let mut txn = std::mem::take(&mut c.txn);
        txn.end = Some(now);
        if !done.succeeded || txn.appends.is_empty() {
            txn.appends.clear();
            let lists = &c.asked[usize::from(!done.succeeded)];
            let read = |(list, response): (&usize, OpResult)| match response {
                OpResult::Range(found) => {
                    let value = found.kvs.into_iter().next().map(|kv| kv.value);
                    (*list as u64, numbers(&value.unwrap_or_default()))
                }
                other => (*list as u64, vec![u64::MAX, format!("{other:?}").len() as u64]),
            };
            txn.reads = lists.iter().zip(done.responses).map(read).collect();
        }
        self.history.push(txn);
    }

    /// Records the client's transaction as indeterminate. The coordinator keeps running.
    fn leave_open(&mut self, client: usize) {
        let txn = std::mem::take(&mut self.clients[client].txn);
        if !txn.appends.is_empty() {
            self.report.unknown += 1;
            self.history.push(serial::Txn { reads: Vec::new(), ..txn });
        }
    }

    /// Runs each leader's periodic cleanup: resolves orphans and forgets obsolete decisions.
    fn look(&mut self) -> Result<(), Found> {
        for cell in 1..=CELLS {
            let Some(leader) = self.world(cell).leader() else { continue };
            let Some(published) = self.published(cell, leader) else { continue };
            let known = self.orphans.entry(cell).or_insert((leader, Orphans::default()));
            if known.0 != leader {
                *known = (leader, Orphans::default());
            }
            for part in known.1.look(published.parts(), self.now / 1_000) {
                let asker = Asker::Leader(cell, part.clone());
                self.ask(part.home, leader, Some(settle(&part)), asker);
            }
            let machine = &self.worlds[cell as usize - 1].machines[leader];
            let Some(up) = &machine.up else { continue };
            let clock = up.cell.lease_clock(machine.clock.read(self.now));
            let decided = published.decided().map_err(|e| store(&e))?;
            // Learn another cell's state only from a member that has applied every committed entry.
            let is_done = |other: u32, id: TxnId| {
                let world = &self.worlds[other as usize - 1];
                let newest = world.machines.iter().filter_map(|machine| machine.up.as_ref());
                let newest = newest.max_by_key(|up| up.cell.applied());
                newest.is_some_and(|up| {
                    up.cell.applied() == world.oracle.agreed()
                        && !up.cell.published().parts().prepared().contains_key(&id)
                })
            };
            if let Some(forget) = needless(&decided, clock, is_done) {
                self.ask(cell, leader, Some(forget), Asker::Nobody);
            }
        }
        Ok(())
    }

    /// Returns whether all clients are idle and no cell has a lock or decision left.
    fn rests(&self) -> Result<bool, Found> {
        if self.clients.iter().any(|client| !matches!(client.doing, Doing::Nothing)) {
            return Ok(false);
        }
        for world in &self.worlds {
            for machine in &world.machines {
                let Some(up) = &machine.up else { return Ok(false) };
                let published = up.cell.published();
                let decided = published.decided().map_err(|e| store(&e))?;
                let behind = up.cell.applied() != world.oracle.agreed();
                if behind || !published.parts().is_empty() || !decided.is_empty() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn stand(&self) -> String {
        let cells = self.worlds.iter().zip(1..).map(|(world, cell)| {
            let parts = world.leader().and_then(|leader| self.published(cell, leader));
            format!("cell {cell}: {:?}", parts.map(|p| (p.parts().clone(), p.decided())))
        });
        cells.collect::<Vec<_>>().join("; ")
    }

    fn lists(&self) -> Result<BTreeMap<u64, Vec<u64>>, Found> {
        let mut lists = BTreeMap::new();
        for list in 0..LISTS.len() {
            let one = RangeRequest { range: range(list), ..RangeRequest::default() };
            let Some(published) = self.published(list as u32 / 2 + 1, 0) else { continue };
            let found = published.range(&one).map_err(|e| store(&e))?;
            let value = found.ok().and_then(|f| f.kvs.into_iter().next()).map(|kv| kv.value);
            lists.insert(list as u64, numbers(&value.unwrap_or_default()));
        }
        Ok(lists)
    }
}
