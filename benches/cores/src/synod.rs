//! Adapter for Synod's cores, through their common trait.

use crate::RETAINED;
use crate::journal::Journal;
use crate::meter::State;
use crate::pump::{Failure, Replica, TICK_MS};
use synod_base::{NodeId, Tick};
use synod_consensus::{
    Consensus, EntryKind, Input, Limits, Membership, Message, Output, Outputs, Proposal, Protocol,
    Recovered, Role, SnapshotMeta,
};

pub const RAFT: u8 = 0;
pub const PAXOS: u8 = 1;
pub const ZAB: u8 = 2;

/// A replica of the protocol at index `WHICH` in [`Protocol::ALL`].
pub struct Synod<const WHICH: u8> {
    core: Box<dyn Consensus>,
    journal: Journal,
    now: Tick,
    out: Outputs,
    applied: u64,
    /// The progress last reported to the core.
    told: u64,
}

impl<const WHICH: u8> Synod<WHICH> {
    fn step(&mut self, input: Input) {
        self.core.step(self.now, input, &mut self.out);
    }

    /// Writes and syncs pending records before any message is sent.
    fn write(&mut self) -> Result<(), Failure> {
        let mut seen = 0;
        while seen < self.out.len() {
            let mut written = None;
            for output in &self.out[seen..] {
                if let Output::Write { seq, record } = output {
                    self.journal.append(true, |buffer| record.encode(buffer));
                    written = Some(*seq);
                }
            }
            seen = self.out.len();
            if let Some(seq) = written {
                self.journal.sync()?;
                self.step(Input::Persisted(seq));
            }
        }
        Ok(())
    }
}

impl<const WHICH: u8> Replica for Synod<WHICH> {
    type Message = Message;

    fn new(id: u64, round: u64, journal: Journal) -> Result<Self, Failure> {
        let membership = Membership::of_voters((1..=3).map(NodeId));
        let snapshot = SnapshotMeta { membership, ..SnapshotMeta::default() };
        let recovered = Recovered { snapshot, ..Recovered::default() };
        let protocol = Protocol::ALL[usize::from(WHICH)];
        let core =
            protocol.start(NodeId(id), Limits::default(), id + 3 * round, recovered, Tick(0))?;
        Ok(Synod { core, journal, now: Tick(0), out: Vec::new(), applied: 0, told: 0 })
    }

    fn tick(&mut self) {
        self.now = self.now.plus(TICK_MS);
        self.step(Input::Tick);
    }

    fn hung_up(&mut self, peer: u64) {
        self.step(Input::Disconnected(NodeId(peer)));
    }

    fn leads(&self) -> bool {
        let status = self.core.status();
        status.role == Role::Leader && status.commit > 0 && status.commit == status.last
    }

    fn receive(&mut self, from: u64, message: Message) -> Result<(), Failure> {
        self.step(Input::Receive { from: NodeId(from), message });
        Ok(())
    }

    fn propose(&mut self, commands: Vec<Vec<u8>>) -> Result<(), Failure> {
        let proposal = |data: Vec<u8>| Proposal { ticket: 0, data: data.into() };
        self.step(Input::Propose(commands.into_iter().map(proposal).collect()));
        Ok(())
    }

    fn turn(&mut self, state: &mut State, sent: &mut Vec<(u64, Message)>) -> Result<(), Failure> {
        // The core uses this to truncate its log, which it does in batches.
        if self.applied >= self.told + RETAINED / 20 {
            self.told = self.applied;
            self.step(Input::Applied { index: self.told, durable: self.told });
        }
        self.write()?;
        for output in self.out.drain(..) {
            match output {
                Output::Send { to, message, .. } => sent.push((to.0, message)),
                Output::Commit(entries) => {
                    for entry in &entries {
                        self.applied = entry.index;
                        if entry.kind == EntryKind::Command {
                            state.apply(&entry.data);
                        }
                    }
                }
                Output::Refused { reason, .. } => {
                    return Err(format!("refused: {reason:?}").into());
                }
                Output::NeedSnapshot { to } | Output::ReadJournal { to, .. } => {
                    return Err(format!("{to} wants the state").into());
                }
                Output::Write { .. }
                | Output::Accepted { .. }
                | Output::ReadReady { .. }
                | Output::Forget { .. }
                | Output::KeepJournal { .. }
                | Output::Members(_)
                | Output::Event(_) => {}
            }
        }
        Ok(())
    }
}
