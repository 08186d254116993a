//! A manually driven replica with an in-memory journal and state. It stands in for the runtime in
//! the transcripts and the random runs.
//!
//! **Invariants**: a message is sent only after the write it depends on is durable; a crash loses
//! unsynced writes; the journal is truncated as early as the contract allows.

#![allow(dead_code)]

pub mod explorer;
pub mod scenarios;

use std::collections::{BTreeMap, VecDeque};
use synod_base::{NodeId, Tick};
use synod_consensus::{
    Consensus, Entry, Event, Input, Limits, Message, Output, Protocol, RecordView, Recovered,
    Refusal, SnapshotMeta, WriteSeq,
};

/// The externally visible effects of a step.
#[derive(Debug)]
pub enum Effect {
    Send { to: NodeId, message: Message },
    Wrote { seq: WriteSeq, record: RecordView },
    Applied(Vec<Entry>),
    Accepted { ticket: u64, index: u64, term: u64 },
    Refused { ticket: u64, reason: Refusal, leader: Option<NodeId> },
    ReadReady { tickets: Vec<u64>, index: u64 },
    NeedSnapshot { to: NodeId },
    Event(Event),
    Forget { upto: u64 },
}

/// The replicated state: all applied entries and the snapshot boundary.
#[derive(Clone, Default)]
pub struct State {
    pub applied: Vec<Entry>,
    pub snapshot: SnapshotMeta,
}

impl State {
    pub fn index(&self) -> u64 {
        self.applied.len() as u64
    }
}

pub struct Node {
    pub id: NodeId,
    pub limits: Limits,
    pub protocol: Protocol,
    pub core: Option<Box<dyn Consensus>>,
    pub now: Tick,
    pub lives: u64,
    /// Whether writes become durable automatically.
    pub disk_runs: bool,
    journal: VecDeque<(u64, Vec<u8>)>,
    written: u64,
    buffered: VecDeque<(WriteSeq, u64, Vec<u8>)>,
    done: WriteSeq,
    forget: Vec<(WriteSeq, u64, u64)>,
    held_messages: Vec<(WriteSeq, NodeId, Message)>,
    pub state: State,
    pub durable: State,
}

impl Node {
    pub fn new(protocol: Protocol, id: NodeId, limits: Limits, first: SnapshotMeta) -> Node {
        let state = State { applied: Vec::new(), snapshot: first };
        Node {
            id,
            limits,
            protocol,
            core: None,
            now: Tick(0),
            lives: 0,
            disk_runs: true,
            journal: VecDeque::new(),
            written: 0,
            buffered: VecDeque::new(),
            done: WriteSeq(0),
            forget: Vec::new(),
            held_messages: Vec::new(),
            durable: state.clone(),
            state,
        }
    }

    /// Adds a record to the journal as if an earlier run had written it.
    pub fn plant(&mut self, record: Vec<u8>) {
        self.written += 1;
        self.journal.push_back((self.written, record));
    }

    /// Starts the node from its durable state.
    pub fn start(&mut self, seed: u64) -> Vec<Effect> {
        self.lives += 1;
        self.state = self.durable.clone();
        let recovered = Recovered {
            snapshot: self.state.snapshot.clone(),
            records: self.journal.iter().map(|(_, r)| r.clone().into()).collect(),
            applied: self.state.index(),
        };
        let seed = seed.wrapping_add(self.lives << 20);
        let core = self.protocol.start(self.id, self.limits.clone(), seed, recovered, self.now);
        self.core = Some(core.unwrap_or_else(|e| panic!("{:?} cannot start: {e}", self.id)));
        self.done = WriteSeq(0);
        Vec::new()
    }

    /// Crashes the process. The given number of pending writes reach the disk.
    pub fn crash(&mut self, survive: usize) {
        let n = survive.min(self.buffered.len());
        let flushed: Vec<_> = self.buffered.drain(..n).map(|(_, i, r)| (i, r)).collect();
        self.journal.extend(flushed);
        self.buffered.clear();
        self.held_messages.clear();
        self.forget.clear();
        self.core = None;
    }

    pub fn is_up(&self) -> bool {
        self.core.is_some()
    }

    /// Describes all state that affects the node's future behavior.
    pub fn describe(&self) -> String {
        format!(
            "{:?} {:?} {:?} {:?} {:?} {:?} {:?}",
            self.core,
            self.now,
            self.journal,
            self.buffered,
            self.held_messages,
            self.state.applied,
            self.durable.applied.len()
        )
    }

    /// Returns the entries in the journal, including pending writes.
    pub fn journal_entries(&self) -> BTreeMap<u64, Entry> {
        let buffered = self.buffered.iter().map(|(_, _, r)| r);
        let mut entries = BTreeMap::new();
        for record in self.journal.iter().map(|(_, r)| r).chain(buffered) {
            let record =
                RecordView::decode(record.clone().into()).expect("own records can be read");
            if let Some(from) = record.void_from {
                entries.split_off(&from);
            }
            entries.extend(record.entries.into_iter().map(|(_, e)| (e.index, e)));
        }
        entries
    }

    pub fn unwritten(&self) -> usize {
        self.buffered.len()
    }

    pub fn step(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let Some(core) = &mut self.core else { break };
            let mut out = Vec::new();
            core.step(self.now, input, &mut out);
            self.take(out, &mut inputs, &mut effects);
            if self.disk_runs && inputs.is_empty() && !self.buffered.is_empty() {
                inputs.push_back(Input::Persisted(self.sync(usize::MAX, &mut effects)));
            }
        }
        effects
    }

    fn take(&mut self, out: Vec<Output>, inputs: &mut VecDeque<Input>, fx: &mut Vec<Effect>) {
        let mut last_seq = WriteSeq(0);
        for o in out {
            match o {
                Output::Write { seq, record } => {
                    last_seq = seq;
                    self.written += 1;
                    let record = record.to_bytes();
                    self.buffered.push_back((seq, self.written, record.to_vec()));
                    let record = RecordView::decode(record).expect("own records can be read");
                    fx.push(Effect::Wrote { seq, record });
                }
                Output::Send { to, message, after } if after <= self.done => {
                    fx.push(Effect::Send { to, message });
                }
                Output::Send { to, message, after } => {
                    self.held_messages.push((after, to, message))
                }
                Output::Commit(entries) => {
                    for e in &entries {
                        assert_eq!(e.index, self.state.index() + 1, "applied in order");
                        self.state.applied.push(e.clone());
                    }
                    fx.push(Effect::Applied(entries.to_vec()));
                    let index = self.state.index();
                    let durable = self.durable.index();
                    inputs.push_back(Input::Applied { index, durable });
                }
                Output::Forget { upto } => {
                    assert!(last_seq > WriteSeq(0), "a boundary is written before a Forget");
                    self.forget.push((last_seq, self.written, upto));
                    fx.push(Effect::Forget { upto });
                }
                Output::Accepted { tickets, index, term } => {
                    let indexed_tickets = tickets.into_iter().zip(index..);
                    fx.extend(indexed_tickets.map(|(ticket, index)| Effect::Accepted {
                        ticket,
                        index,
                        term,
                    }));
                }
                Output::Refused { ticket, reason: why, leader } => {
                    fx.push(Effect::Refused { ticket, reason: why, leader });
                }
                Output::ReadReady { tickets, index } => {
                    fx.push(Effect::ReadReady { tickets, index });
                }
                Output::NeedSnapshot { to } => fx.push(Effect::NeedSnapshot { to }),
                Output::ReadJournal { to, from, upto } => {
                    // A few at a time, so that a backlog takes several reads.
                    let in_range = |e: &&Entry| (from..=upto).contains(&e.index);
                    let entries =
                        self.state.applied.iter().filter(in_range).take(4).cloned().collect();
                    inputs.push_back(Input::JournalRead { to, from, entries });
                }
                Output::Members(_) | Output::KeepJournal { .. } => {}
                Output::Event(e) => fx.push(Effect::Event(e)),
            }
        }
    }

    /// Makes the oldest `n` writes durable and sends the messages that waited for them.
    fn sync(&mut self, n: usize, fx: &mut Vec<Effect>) -> WriteSeq {
        for (seq, place, record) in self.buffered.drain(..n.min(self.buffered.len())) {
            self.done = seq;
            self.journal.push_back((place, record));
        }
        for (seq, place, upto) in std::mem::take(&mut self.forget) {
            if seq > self.done {
                self.forget.push((seq, place, upto));
                continue;
            }
            // The strictest case: each record is its own segment.
            while self.journal.front().is_some_and(|(p, r)| {
                let record = RecordView::decode(r.clone().into()).expect("own records can be read");
                *p < place && record.last_index() <= upto
            }) {
                self.journal.pop_front();
            }
        }
        let done = self.done;
        self.held_messages.retain(|(after, to, message)| {
            if *after <= done {
                fx.push(Effect::Send { to: *to, message: message.clone() });
            }
            *after > done
        });
        done
    }

    /// The disk finishes `n` writes.
    pub fn persist(&mut self, n: usize) -> Vec<Effect> {
        let mut effects = Vec::new();
        let done = self.sync(n, &mut effects);
        effects.extend(self.step(Input::Persisted(done)));
        effects
    }

    /// Makes the applied state durable.
    pub fn checkpoint(&mut self) -> Vec<Effect> {
        self.durable = self.state.clone();
        let index = self.state.index();
        self.step(Input::Applied { index, durable: index })
    }

    /// A snapshot of the present state.
    pub fn snapshot(&self) -> Option<State> {
        let snapshot = self.core.as_ref()?.boundary(self.state.index())?;
        Some(State { applied: self.state.applied.clone(), snapshot })
    }

    /// Installs a snapshot unless it is stale. Notifies the protocol either way.
    pub fn install(&mut self, state: State) -> Vec<Effect> {
        let meta = state.snapshot.clone();
        if meta.index > self.state.index() {
            self.durable = state.clone();
            self.state = state;
        }
        self.step(Input::SnapshotInstalled(meta))
    }
}
