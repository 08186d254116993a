//! A simulation of three shards with perfect consensus, an unreliable network, and clients.

use std::collections::{BTreeMap, BTreeSet};
use synod_base::{Rng, is_planted};
use synod_kv_state::*;
use synod_kv_twophase::*;

/// Virtual time in ms.
type Ms = u64;

const ACCOUNTS: [&str; 6] = ["a/0", "a/1", "b/0", "b/1", "c/0", "c/1"];
const EACH: i64 = 100;
const CLIENTS: usize = 5;
/// The deadline for deciding a transaction, and how long clients start new ones.
const UNTIL: Ms = 1_000;
const BUSY: Ms = 6_000;
/// A lease in the second shard, to which transfers attach a receipt. It is never renewed.
const LEASE: i64 = 7;
const RECEIPT: &str = "b/receipt";
const LEASE_TTL: i64 = 1;
/// Time enough for everything to settle.
const END: Ms = 20_000;

/// The recipient of a shard's response.
#[derive(Clone, Debug)]
enum Proposer {
    /// The client, its coordinator's incarnation, and the response's position.
    Client(usize, u64, usize),
    /// The leader of a participant shard, waiting for the transaction's home shard.
    Leader(u32, TxnPart),
    Nobody,
}

enum Event {
    /// A command arrives at a shard. The response goes to the requester unless it timed out.
    Apply(u32, Command, Proposer),
    Answer(Proposer, ProposalResult),
    /// The client takes its next step.
    Go(usize),
    /// The leaders scan for orphaned transactions and obsolete decisions.
    Look,
}

#[derive(Default)]
struct Client {
    incarnation: u64,
    driver: Option<TwoPhaseDriver>,
    answers: Vec<Option<ProposalResult>>,
    /// The keys being written. Empty for a read-only sum.
    writes: Vec<&'static str>,
    give_up_at: Ms,
}

pub struct World {
    rng: Rng,
    now: Ms,
    events: BTreeMap<(Ms, u64), Event>,
    count: u64,
    cells: BTreeMap<u32, (StateMachine<MemStore>, u64)>,
    /// The offset of each shard's lease clock from virtual time.
    ahead: BTreeMap<u32, i64>,
    orphans: BTreeMap<u32, OrphanTracker>,
    clients: Vec<Client>,
    /// The number of acknowledged writes to each key.
    versions: BTreeMap<&'static str, i64>,
    pub committed: u64,
    pub unknown: u64,
    broken: Option<String>,
}

fn get(key: &str) -> RangeRequest {
    let range = KeyRange { key: key.to_owned().into(), end: Default::default() };
    RangeRequest { range, ..RangeRequest::default() }
}

fn amount(kv: &KeyValue) -> i64 {
    std::str::from_utf8(&kv.value).unwrap().parse().unwrap()
}

impl World {
    pub fn new(seed: u64) -> World {
        let open = || {
            (
                StateMachine::open(MemStore::new(), StateLimits::default())
                    .expect("the state machine opens"),
                0,
            )
        };
        let mut world = World {
            rng: Rng::new(seed),
            now: 0,
            events: BTreeMap::new(),
            count: 0,
            cells: [1, 2, 3].map(|n| (n, open())).into(),
            ahead: [1, 2, 3].map(|n| (n, i64::from(n) * 1_000)).into(),
            orphans: [1, 2, 3].map(|n| (n, OrphanTracker::default())).into(),
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            versions: ACCOUNTS.map(|key| (key, 1)).into(),
            committed: 0,
            unknown: 0,
            broken: None,
        };
        for prefix in ["b/", "c/"] {
            let name = prefix[..1].to_owned();
            let new = CellInfo { name, prefix: prefix.into(), ..CellInfo::default() };
            world.apply(1, Command::Cells(CellsChange::Add(new))).unwrap();
        }
        for key in ACCOUNTS {
            let cell = world.cell_of(key);
            let value = EACH.to_string().into();
            let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
            world.apply(cell, Command::Put(put)).unwrap();
        }
        for client in 0..CLIENTS {
            world.after(0, 50, Event::Go(client));
        }
        world.after(50, 50, Event::Look);
        world
    }

    fn after(&mut self, least: Ms, most: Ms, event: Event) {
        self.count += 1;
        let due = self.now + self.rng.between(least, most);
        self.events.insert((due, self.count), event);
    }

    fn directory(&self) -> std::sync::Arc<CellDirectory> {
        self.cells[&1].0.reader().published().cells().clone()
    }

    fn cell_of(&self, key: &str) -> u32 {
        match self.directory().locate(&get(key).range) {
            RangeLocation::Within(cell) => cell,
            RangeLocation::Spans(_) => unreachable!("one key"),
        }
    }

    fn clock(&self, cell: u32) -> u64 {
        (self.now as i64 + self.ahead[&cell]) as u64
    }

    fn apply(&mut self, cell: u32, mut command: Command) -> Result<Outcome, Error> {
        command.stamp_clock(self.clock(cell));
        let (state, index) = self.cells.get_mut(&cell).unwrap();
        let command = Command::decode(command.encode()).expect("read as written");
        *index += 1;
        match state.apply(*index, 1, &command) {
            Ok(answer) => {
                state.commit().unwrap();
                answer
            }
            Err(e) => {
                self.broken = Some(format!("cell {cell} stops: {e}"));
                Err(Error::Locked)
            }
        }
    }

    /// Runs to the end, or to the first violated invariant.
    pub fn run(&mut self) -> Result<(), String> {
        while let Some(((at, _), event)) = self.events.pop_first() {
            self.now = at;
            if at > END {
                break;
            }
            self.step(event);
            if let Some(broken) = self.broken.take() {
                return Err(format!("at {at} ms: {broken}"));
            }
        }
        let total: i64 = ACCOUNTS.iter().map(|key| amount(&self.read(key))).sum();
        if total != EACH * ACCOUNTS.len() as i64 {
            return Err(format!("there are {total} in the end"));
        }
        let second = self.cells[&2].0.reader().published();
        let receipt = second.range(&get(RECEIPT)).expect("the range is readable").unwrap();
        if !receipt.kvs.is_empty() {
            return Err("a key has outlived its lease".into());
        }
        for (cell, (state, _)) in &self.cells {
            let published = state.reader().published();
            let parts = published.prepared_txns();
            let decided = published.decisions().expect("the decisions are readable");
            if !parts.is_empty() || !decided.is_empty() {
                return Err(format!("cell {cell} is left with {parts:?} and {decided:?}"));
            }
        }
        Ok(())
    }

    fn read(&self, key: &str) -> KeyValue {
        let state = &self.cells[&self.cell_of(key)].0;
        let found =
            state.reader().published().range(&get(key)).expect("the range is readable").unwrap();
        found.kvs[0].clone()
    }

    /// A linearizable read. Returns `None` if it would block.
    fn read_newest(&mut self, key: &'static str) -> Option<KeyValue> {
        let state = &self.cells[&self.cell_of(key)].0;
        if state.reader().published().prepared_txns().blocks_read(&get(key).range) {
            return None;
        }
        let kv = self.read(key);
        if kv.version < self.versions[key] {
            self.broken = Some(format!("{key} is read as it was before an answered write"));
        }
        Some(kv)
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Go(client) => self.go(client),
            Event::Look => self.look(),
            Event::Apply(cell, command, proposer) => {
                let answer = match self.apply(cell, command) {
                    Ok(outcome) => ProposalResult::Applied(outcome),
                    Err(why) => ProposalResult::Rejected(why),
                };
                self.after(0, 5, Event::Answer(proposer, answer));
            }
            Event::Answer(Proposer::Client(client, incarnation, place), answer) => {
                let c = &mut self.clients[client];
                if c.incarnation == incarnation && c.answers.get(place).is_some_and(Option::is_none)
                {
                    c.answers[place] = Some(answer);
                    if c.answers.iter().all(Option::is_some) {
                        let answers = std::mem::take(&mut c.answers).into_iter().flatten();
                        self.drive(client, answers.collect());
                    }
                }
            }
            Event::Answer(Proposer::Leader(cell, part), ProposalResult::Applied(outcome)) => {
                if let Some(finish) = finish_command(&part, &outcome) {
                    self.propose(cell, finish, Proposer::Nobody);
                }
            }
            Event::Answer(..) => {}
        }
    }

    /// Sends a command. Most arrive quickly, some late and some never. On a timeout, the requester
    /// gets an unknown outcome.
    fn propose(&mut self, cell: u32, command: Command, proposer: Proposer) {
        match self.rng.below(40) {
            0 => self.after(100, 100, Event::Answer(proposer, ProposalResult::Unknown)),
            1 => {
                self.after(100, 100, Event::Answer(proposer, ProposalResult::Unknown));
                self.after(1, 2 * UNTIL, Event::Apply(cell, command, Proposer::Nobody));
            }
            2 => self.after(100, 2 * UNTIL, Event::Apply(cell, command, proposer)),
            _ => self.after(1, 10, Event::Apply(cell, command, proposer)),
        }
    }

    fn go(&mut self, client: usize) {
        if self.now > BUSY {
            return;
        }
        if self.clients[client].driver.is_some() {
            return self.drive(client, Vec::new());
        }
        let Some((txn, writes)) = self.random_txn() else {
            return self.after(1, 10, Event::Go(client));
        };
        let plan = split(&txn, &self.directory()).expect("the transaction can be split");
        if plan.parts.len() < 2 {
            return self.after(1, 10, Event::Go(client));
        }
        let until = self.clock(plan.coordinator()) + UNTIL;
        let id = TxnId(u128::from(self.rng.next_u64()));
        let c = &mut self.clients[client];
        c.incarnation += 1;
        c.driver = Some(TwoPhaseDriver::new(id, until, plan));
        c.give_up_at = self.now + UNTIL;
        c.writes = writes;
        self.drive(client, Vec::new());
    }

    /// Generates a transfer that fails if either account changed, or a sum of all accounts.
    fn random_txn(&mut self) -> Option<(TxnRequest, Vec<&'static str>)> {
        if self.rng.one_in(4) {
            let reads = ACCOUNTS.map(|key| Op::Range(get(key)));
            return Some((TxnRequest { success: reads.into(), ..Default::default() }, Vec::new()));
        }
        let mut keys = BTreeSet::new();
        while keys.len() < 2 {
            keys.insert(ACCOUNTS[self.rng.below(6) as usize]);
        }
        let mut txn = TxnRequest::default();
        for (key, change) in keys.iter().zip([-7, 7]) {
            let kv = self.read_newest(key)?;
            txn.compare.push(Compare {
                range: get(key).range,
                target: CompareTarget::Mod(kv.mod_revision),
                result: CompareResult::Equal,
            });
            let value = (amount(&kv) + change).to_string().into();
            let put = PutRequest { key: (*key).into(), value, ..PutRequest::default() };
            txn.success.push(Op::Put(put));
        }
        if self.rng.one_in(2) {
            let put = PutRequest { key: RECEIPT.into(), lease: LEASE, ..PutRequest::default() };
            txn.success.push(Op::Put(put));
        }
        Some((txn, keys.into_iter().collect()))
    }

    fn drive(&mut self, client: usize, answers: Vec<ProposalResult>) {
        // The coordinator's node crashes.
        if self.rng.one_in(60) {
            self.clients[client].driver = None;
            self.clients[client].answers.clear();
            self.clients[client].incarnation += 1;
            return self.after(100, 500, Event::Go(client));
        }
        let c = &mut self.clients[client];
        let Some(driver) = &mut c.driver else { return };
        match driver.next(answers, self.now > c.give_up_at) {
            DriverStep::Propose(commands) => {
                c.answers = vec![None; commands.len()];
                let incarnation = c.incarnation;
                for (place, (cell, command)) in commands.into_iter().enumerate() {
                    self.propose(cell, command, Proposer::Client(client, incarnation, place));
                }
            }
            DriverStep::Wait => self.after(1, 20, Event::Go(client)),
            DriverStep::Respond(answer) => {
                self.on_response(client, answer);
                self.drive(client, Vec::new());
            }
            DriverStep::End => {
                c.driver = None;
                self.after(1, 30, Event::Go(client));
            }
        }
    }

    fn on_response(&mut self, client: usize, answer: Result<CommittedTxn, TxnFailure>) {
        let writes = std::mem::take(&mut self.clients[client].writes);
        match answer {
            Ok(done) if writes.is_empty() => {
                let balances = done.responses.iter().map(|response| match response {
                    OpResult::Range(found) => amount(&found.kvs[0]),
                    other => panic!("{other:?} for a read"),
                });
                let total: i64 = balances.sum();
                if total != EACH * ACCOUNTS.len() as i64 {
                    self.broken = Some(format!("somebody counted {total}"));
                }
            }
            Ok(done) if done.succeeded => {
                self.committed += 1;
                for key in writes {
                    *self.versions.get_mut(key).unwrap() += 1;
                }
            }
            Ok(_) => {}
            Err(TxnFailure::Unknown | TxnFailure::TimedOut) => self.unknown += 1,
            Err(_) => {}
        }
    }

    /// Expires the second shard's lease when it is due, and grants it again while transfers run.
    fn look_at_lease(&mut self) {
        let clock = self.clock(2);
        let known = !self.cells[&2].0.expired_leases(u64::MAX, 1).is_empty();
        match known {
            true => {
                let due = self.cells[&2].0.expired_leases(clock, 1);
                if !due.is_empty() {
                    let _ = self.apply(2, Command::LeaseExpire { ids: due, clock });
                }
            }
            false if self.now < BUSY => {
                let grant = Command::LeaseGrant { id: LEASE, ttl: LEASE_TTL, clock };
                self.apply(2, grant).unwrap();
            }
            false => {}
        }
    }

    /// Runs each shard leader's periodic work.
    fn look(&mut self) {
        self.look_at_lease();
        for cell in [1, 2, 3] {
            let published = self.cells[&cell].0.reader().published();
            let left =
                self.orphans.get_mut(&cell).unwrap().poll(published.prepared_txns(), self.now);
            for part in left {
                self.propose(
                    part.coordinator,
                    resolve_command(&part),
                    Proposer::Leader(cell, part.clone()),
                );
            }
            if self.rng.one_in(40) {
                // All members restart, and the clock resumes from the last timestamp.
                let stamp = self.cells[&cell].0.lease_clock();
                self.ahead.insert(cell, stamp as i64 - self.now as i64);
                self.orphans.insert(cell, OrphanTracker::default());
            }
            let clock = self.clock(cell);
            let forgets_early = is_planted("txn: a commit is forgotten early");
            let forget = forget_command(
                &published.decisions().expect("the decisions are readable"),
                clock + if forgets_early { UNTIL } else { 0 },
                |other, id| {
                    forgets_early
                        || !self.cells[&other]
                            .0
                            .reader()
                            .published()
                            .prepared_txns()
                            .prepared()
                            .contains_key(&id)
                },
            );
            if let Some(forget) = forget {
                self.propose(cell, forget, Proposer::Nobody);
            }
        }
        self.after(50, 50, Event::Look);
    }
}
