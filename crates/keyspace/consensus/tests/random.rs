//! Whole clusters under random faults: loss, duplication, reordering, partitions, crashes that lose
//! unsynced writes, slow disks, membership changes, snapshots and leadership transfers. Each run is
//! determined by its seed. `SYNOD_SEED=n` runs one seed, and `SYNOD_SEEDS=n` runs n seeds.
//!
//! Invariants: one leader per term; log matching; a leader has all committed entries; committed
//! entries never change; a read index is at or above everything applied anywhere before the read
//! began. After the faults stop, a command must commit and all members must agree.

mod support;

use std::collections::{BTreeMap, BTreeSet};
use support::{Effect, Node, State};
use synod_base::{NodeId, Rng, Tick};
use synod_consensus::{
    Change, Entry, Event, Input, Limits, Membership, Message, Proposal, Protocol, RecordView, Role,
    SnapshotMeta,
};

enum Packet {
    Message(Message),
    Snapshot(Box<State>),
}

struct World {
    rng: Rng,
    now: u64,
    nodes: BTreeMap<NodeId, Node>,
    network: BTreeMap<(u64, u64), (NodeId, NodeId, Packet)>,
    sent: u64,
    cut: BTreeSet<(NodeId, NodeId)>,
    faulty: bool,
    ticket: u64,
    reads: BTreeMap<u64, u64>,
    // State for the invariant checks.
    leaders: BTreeMap<u64, NodeId>,
    committed: Vec<Entry>,
    seen: BTreeMap<(u64, u64), (Entry, Option<u64>)>,
    values: BTreeMap<(u64, u64), Entry>,
    reads_done: u64,
    history: Vec<String>,
}

impl World {
    fn new(protocol: Protocol, seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let voters = [1, 3, 3, 3, 5][rng.below(5) as usize];
        let membership = Membership::of_voters((1..=voters).map(NodeId));
        let first = SnapshotMeta { membership, ..SnapshotMeta::default() };
        let limits = Limits {
            lease_reads: rng.one_in(3),
            append_bytes_max: 200,
            inflight_messages_max: 4,
            inflight_bytes_max: 600,
            retained_entries_max: 10,
            disk_stall_ms: 300,
            uncommitted_bytes_max: 2_000,
            ..Limits::default()
        };
        let mut nodes = BTreeMap::new();
        for id in (1..=voters + 2).map(NodeId) {
            // Nodes that join later start with an empty membership.
            let first = if id.0 <= voters { first.clone() } else { SnapshotMeta::default() };
            let mut node = Node::new(protocol, id, limits.clone(), first);
            node.disk_runs = false;
            node.start(seed);
            nodes.insert(id, node);
        }
        World {
            rng,
            now: 0,
            nodes,
            network: BTreeMap::new(),
            sent: 0,
            cut: BTreeSet::new(),
            faulty: true,
            ticket: 0,
            reads: BTreeMap::new(),
            leaders: BTreeMap::new(),
            committed: Vec::new(),
            seen: BTreeMap::new(),
            values: BTreeMap::new(),
            reads_done: 0,
            history: Vec::new(),
        }
    }

    fn transmit(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        let slow = if self.faulty && self.rng.one_in(20) { self.rng.below(300) } else { 0 };
        let deliver_at = self.now + 1 + self.rng.below(3) + slow;
        self.sent += 1;
        self.network.insert((deliver_at, self.sent), (from, to, packet));
    }

    fn take(&mut self, from: NodeId, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    let lost = self.faulty && self.rng.one_in(15);
                    if self.faulty && self.rng.one_in(20) {
                        self.transmit(from, to, Packet::Message(message.clone()));
                    }
                    if !lost {
                        let mut bytes = Vec::new();
                        message.encode(&mut bytes);
                        let message = Message::decode(bytes.into()).unwrap();
                        self.transmit(from, to, Packet::Message(message));
                    }
                }
                Effect::Wrote { record, .. } => self.check_log(record),
                Effect::Applied(entries) => self.check_applied(from, entries),
                Effect::ReadReady { tickets, index } => {
                    for t in tickets {
                        let Some(least) = self.reads.remove(&t) else { continue };
                        assert!(index >= least, "{from:?} read at {index}, {least} was applied");
                        self.reads_done += 1;
                    }
                }
                Effect::NeedSnapshot { to } => match self.nodes[&from].snapshot() {
                    Some(state) => self.transmit(from, to, Packet::Snapshot(Box::new(state))),
                    None => self.snapshot_sent(from, to, None),
                },
                Effect::Event(e) => {
                    if let Event::BecameLeader { term, index } = e {
                        let other = self.leaders.insert(term, from);
                        assert!(other.is_none(), "{other:?} and {from:?} lead term {term}");
                        let committed_count = self.committed.len() as u64;
                        assert!(
                            index > committed_count,
                            "{from:?} leads from {index}, {committed_count} are committed"
                        );
                    }
                    self.history.push(format!("{:6} {from:?} {e}", self.now));
                }
                Effect::Accepted { .. } | Effect::Refused { .. } | Effect::Forget { .. } => {}
            }
        }
    }

    /// Checks log matching: two logs that agree at an index agree before it. Multi-Paxos lacks that
    /// property, so there it checks that a ballot has one value per slot.
    fn check_log(&mut self, record: RecordView) {
        let mut before = None;
        for (ballot, e) in &record.entries {
            if record.protocol == Protocol::Paxos {
                let known = self.values.entry((e.index, *ballot)).or_insert(e.clone());
                assert!(
                    *ballot == u64::MAX || known == e,
                    "two values for {} in {ballot}",
                    e.index
                );
                continue;
            }
            let known = self.seen.entry((e.index, e.term)).or_insert((e.clone(), before));
            assert_eq!(known.0, *e, "two entries with one index and term");
            if let (Some(a), Some(b)) = (known.1, before) {
                assert_eq!(a, b, "logs that agree at {} differ before it", e.index);
            }
            known.1 = known.1.or(before);
            before = Some(e.term);
        }
    }

    fn check_applied(&mut self, at: NodeId, entries: Vec<Entry>) {
        for e in entries {
            match self.committed.get(e.index as usize - 1) {
                Some(known) => assert_eq!(*known, e, "{at:?} applied something else"),
                None => {
                    assert_eq!(self.committed.len() as u64 + 1, e.index);
                    self.committed.push(e);
                }
            }
        }
    }

    fn step(&mut self, id: NodeId, input: Input) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        // The nodes' clocks are not synchronized.
        node.now = Tick(now + id.0 * 1_000);
        let effects = node.step(input);
        self.take(id, effects);
    }

    fn snapshot_sent(&mut self, from: NodeId, to: NodeId, installed: Option<u64>) {
        self.step(from, Input::SnapshotSent { to, installed });
    }

    fn deliver(&mut self) {
        while let Some(entry) = self.network.first_entry().filter(|e| e.key().0 <= self.now) {
            let (from, to, packet) = entry.remove();
            let is_lost = self.cut.contains(&(from, to)) || !self.nodes[&to].is_up();
            match packet {
                Packet::Message(message) if !is_lost => {
                    self.step(to, Input::Receive { from, message });
                }
                Packet::Message(_) => {}
                Packet::Snapshot(_) if is_lost => self.snapshot_sent(from, to, None),
                Packet::Snapshot(state) => {
                    let index = state.snapshot.index;
                    let effects = self.nodes.get_mut(&to).unwrap().install(*state);
                    self.take(to, effects);
                    if self.faulty && self.rng.one_in(4) {
                        self.crash(to);
                    }
                    self.snapshot_sent(from, to, Some(index));
                }
            }
        }
    }

    fn crash(&mut self, id: NodeId) {
        let survive = self.rng.below(3) as usize;
        self.nodes.get_mut(&id).unwrap().crash(survive);
        self.history.push(format!("{:6} {id:?} crashes", self.now));
        if self.rng.one_in(2) {
            let node_ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            node_ids.into_iter().for_each(|o| self.step(o, Input::Disconnected(id)));
        }
    }

    fn restart(&mut self, id: NodeId) {
        let seed = self.rng.next_u64();
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        node.now = Tick(now + id.0 * 1_000);
        node.start(seed);
        self.history.push(format!("{now:6} {id:?} starts"));
    }

    /// Advances time by one millisecond.
    fn advance(&mut self) {
        self.now += 1;
        self.deliver();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            if !self.nodes[&id].is_up() {
                continue;
            }
            if (self.now + id.0).is_multiple_of(5) {
                self.step(id, Input::Tick);
            }
            let slow =
                if self.faulty && (self.now / 400 + id.0).is_multiple_of(7) { 400 } else { 2 };
            if self.nodes[&id].unwritten() > 0 && self.rng.one_in(slow) {
                let n = 1 + self.rng.below(4) as usize;
                let effects = self.nodes.get_mut(&id).unwrap().persist(n);
                self.take(id, effects);
            }
            if self.rng.one_in(60) {
                let effects = self.nodes.get_mut(&id).unwrap().checkpoint();
                self.take(id, effects);
            }
        }
    }

    fn random_node(&mut self) -> NodeId {
        let n = self.nodes.len() as u64;
        NodeId(1 + self.rng.below(n))
    }

    fn leader(&self) -> Option<NodeId> {
        let statuses = self.nodes.values().filter_map(|n| n.core.as_ref()).map(|r| r.status());
        let leaders = statuses.filter(|s| s.role == Role::Leader);
        leaders.max_by_key(|s| s.term).map(|s| s.id)
    }

    fn request(&mut self) {
        self.ticket += 1;
        let ticket = self.ticket;
        let id = self.random_node();
        let id = if self.rng.one_in(2) { self.leader().unwrap_or(id) } else { id };
        match self.rng.below(10) {
            0..5 => {
                let size = self.rng.below(120) as usize;
                let mut data = ticket.to_le_bytes().to_vec();
                data.resize(8 + size, 0);
                self.step(id, Input::Propose(vec![Proposal { ticket, data: data.into() }]));
            }
            _ => {
                self.reads.insert(ticket, self.committed.len() as u64);
                self.step(id, Input::Read { ticket });
            }
        }
    }

    fn change_members(&mut self) {
        self.ticket += 1;
        let ticket = self.ticket;
        let leader = self.leader();
        let Some(leader) = leader else { return };
        let mut change = Change::default();
        for _ in 0..=self.rng.below(3) {
            let id = self.random_node();
            match self.rng.below(4) {
                0 => change.add_learners.insert(id),
                1 => change.promote.insert(id),
                2 => change.add_voters.insert(id),
                _ => change.remove.insert(id),
            };
        }
        let context = bytes::Bytes::from_static(b"ctx");
        self.step(leader, Input::Reconfigure { ticket, change: Box::new(change), context });
    }

    fn fault(&mut self) {
        let id = self.random_node();
        match self.rng.below(9) {
            0 | 1 if self.nodes[&id].is_up() => self.crash(id),
            0..4 if !self.nodes[&id].is_up() => self.restart(id),
            2 => {
                let other = self.random_node();
                self.cut.insert((id, other));
                if self.rng.one_in(2) {
                    self.cut.insert((other, id));
                }
            }
            3 => {
                let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
                for o in ids {
                    self.cut.insert((id, o));
                    self.cut.insert((o, id));
                }
            }
            4 | 5 => self.cut.clear(),
            6 => {
                self.ticket += 1;
                let ticket = self.ticket;
                let to = Some(self.random_node()).filter(|_| self.ticket.is_multiple_of(2));
                self.step(id, Input::Transfer { ticket, to });
            }
            7 => self.change_members(),
            _ => {
                // A connection closes while both nodes stay up.
                let other = self.leader().unwrap_or(id);
                self.step(id, Input::Disconnected(other));
                if self.rng.one_in(2) {
                    self.step(other, Input::Disconnected(id));
                }
            }
        }
    }

    fn settle(&mut self) {
        self.faulty = false;
        self.cut.clear();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            if !self.nodes[&id].is_up() {
                self.restart(id);
            }
        }
        let before = self.committed.len();
        for i in 0..4_000 {
            self.advance();
            if i % 40 == 0 {
                let Some(leader) = self.leader() else { continue };
                self.ticket += 1;
                let data = self.ticket.to_le_bytes().to_vec().into();
                self.step(leader, Input::Propose(vec![Proposal { ticket: self.ticket, data }]));
                self.reads.insert(self.ticket, self.committed.len() as u64);
                self.step(leader, Input::Read { ticket: self.ticket });
            }
            if i > 800 && i % 40 == 39 && self.has_converged(before) {
                return;
            }
        }
        let statuses: Vec<_> =
            self.nodes.values().map(|n| n.core.as_ref().unwrap().status()).collect();
        panic!("no progress after the faults stopped: {statuses:#?}");
    }

    fn has_converged(&self, before: usize) -> bool {
        let Some(leader) = self.leader() else { return false };
        let status = self.nodes[&leader].core.as_ref().unwrap().status();
        let members = status.membership.all();
        let close = |id: &NodeId| self.nodes[id].state.index() + 3 >= self.committed.len() as u64;
        self.committed.len() > before + 5 && members.iter().all(close)
    }
}

fn run(protocol: Protocol, seed: u64) -> (usize, u64) {
    let mut w = World::new(protocol, seed);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        for _ in 0..2_500 {
            w.advance();
            if w.rng.one_in(8) {
                w.request();
            }
            if w.rng.one_in(90) {
                w.fault();
            }
        }
        w.settle();
    }));
    if let Err(cause) = result {
        let from = w.history.len().saturating_sub(number("SYNOD_LINES").unwrap_or(60) as usize);
        for line in &w.history[from..] {
            eprintln!("{line}");
        }
        eprintln!("{protocol} seed {seed} failed; SYNOD_SEED={seed} runs it again");
        std::panic::resume_unwind(cause);
    }
    (w.committed.len(), w.reads_done)
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn survive_random_faults(protocol: Protocol) {
    if let Some(seed) = number("SYNOD_SEED") {
        run(protocol, seed);
        return;
    }
    let is_short = std::env::var_os("TEST_SHORT").is_some();
    let seeds = number("SYNOD_SEEDS").unwrap_or(if is_short { 100 } else { 400 });
    let half = |from: u64| {
        let mut sum = (0, 0);
        for seed in (from..seeds).step_by(2) {
            let (commits, reads) = run(protocol, seed);
            sum = (sum.0 + commits, sum.1 + reads);
        }
        sum
    };
    let (a, b) = std::thread::scope(|s| {
        let other = s.spawn(|| half(1));
        (half(0), other.join().expect("the task does not panic"))
    });
    // Guards against so many faults that nothing is tested.
    let commits = a.0 + b.0;
    let reads = a.1 + b.1;
    assert!(commits as u64 > seeds * 20 && reads > seeds * 20, "{commits} commits, {reads} reads");
}

#[test]
fn paxos_survives_random_faults() {
    survive_random_faults(Protocol::Paxos);
}

#[test]
fn raft_survives_random_faults() {
    survive_random_faults(Protocol::Raft);
}

/// Measures the time from killing the leader, which closes its connections, to the next commit.
fn gap_after_kill(protocol: Protocol, seed: u64) -> Option<u64> {
    let mut w = World::new(protocol, seed);
    w.faulty = false;
    // With lease reads, voters honor the dead leader's lease, which costs a timeout.
    if w.nodes[&NodeId(1)].limits.lease_reads {
        return None;
    }
    while w.committed.is_empty() {
        w.advance();
    }
    (0..100).for_each(|_| w.advance());
    let leader = w.leader().unwrap();
    if w.nodes[&leader].core.as_ref()?.status().membership.voters.len() < 3 {
        return None;
    }
    w.nodes.get_mut(&leader).unwrap().crash(0);
    let killed = w.now;
    let before = w.committed.len();
    let followers: Vec<NodeId> = w.nodes.keys().copied().filter(|&id| id != leader).collect();
    // Messages in flight arrive before the connection closes.
    (0..4).for_each(|_| w.advance());
    for id in followers {
        (0..w.rng.below(3)).for_each(|_| w.advance());
        w.step(id, Input::Disconnected(leader));
    }
    while w.committed.len() == before && w.now < killed + 2_000 {
        w.advance();
    }
    Some(w.now - killed)
}

fn a_killed_leader_is_replaced_in_time(protocol: Protocol) {
    let mut gaps: Vec<u64> = (0..300).filter_map(|s| gap_after_kill(protocol, s)).collect();
    gaps.sort_unstable();
    let percentile = |percent: usize| gaps[(gaps.len() - 1) * percent / 100];
    println!(
        "{protocol}: ms without commits: p50 {} p99 {} most {}",
        percentile(50),
        percentile(99),
        percentile(100)
    );
    assert!(percentile(99) < 200, "p99 {} ms", percentile(99));
}

#[test]
fn killed_paxos_leader_is_replaced_in_time() {
    a_killed_leader_is_replaced_in_time(Protocol::Paxos);
}

#[test]
fn killed_raft_leader_is_replaced_in_time() {
    a_killed_leader_is_replaced_in_time(Protocol::Raft);
}

#[test]
fn zab_survives_random_faults() {
    survive_random_faults(Protocol::Zab);
}

#[test]
fn killed_zab_leader_is_replaced_in_time() {
    a_killed_leader_is_replaced_in_time(Protocol::Zab);
}
