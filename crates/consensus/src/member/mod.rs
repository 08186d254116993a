//! A member of a cell: what is the same whichever protocol it runs. Time, the own disk, whom it holds
//! for the leader, reads, proposals, handing over. [`Rules`] are what makes a protocol.
//!
//! **Invariants**
//! - `role` is [`Role::Leader`] exactly while this node may propose and answer; then `lead` is there.
//! - `applied <= emitted <= commit`, and all emitted entries are durable here.
//! - At most one journal record a step, written after everything else of that step.
//!
//! **What the driver guarantees**: `Persisted` reports a contiguous prefix of the writes, in order; a
//! `Send` starts after its `after` is durable; a seed differs between two lives of a node, so that an
//! answer to a read of an earlier life is not taken for one of this; a node that lost its disk comes
//! back under another id; a failed write or fsync stops the node. `Disconnected` comes after all that
//! was received over that connection: a later message of the leader would count as a sign of life and
//! cost a full time-out.
//!
//! **Must not know**: clocks (time is an argument), threads, which protocol it runs.

mod follow;
mod lead;
mod read;
mod transfer;

use crate::config::{Change, Membership};
use crate::contract::{
    Consensus, Input, Limits, Output, Outputs, Refusal, Role, SnapshotMeta, Status, WriteSeq,
};
use crate::entries::Entries;
use crate::event::{CampaignReason, Event, StandDownReason};
use crate::parts::catching_up::CatchingUp;
use crate::parts::reads::{AskedReads, LeaderReads};
use crate::parts::streams::Streams;
use crate::parts::watch::Watch;
use crate::parts::writes::Writes;
use crate::pledge::Pledge;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use synod_base::{NodeId, Rng, Tick};
use transfer::Handover;

/// One member of a cell; `own` is what only its protocol has.
#[derive(Debug)]
pub(crate) struct Member<R: Rules> {
    pub id: NodeId,
    pub limits: Limits,
    pub rng: Rng,
    pub now: Tick,
    last_tick: Tick,

    // The journal.
    pub writes: Writes,
    /// Ballot and vote have changed since the last record.
    pub hard_dirty: bool,
    /// The write that makes the present ballot and vote durable.
    pub hard_seq: WriteSeq,
    /// All entries up to here are durable.
    pub persisted: u64,

    // The state machine.
    pub emitted: u64,
    pub applied: u64,
    pub durable: u64,

    // What part this node plays.
    pub role: Role,
    pub watch: Watch,
    pub lead: Option<Box<Lead<R>>>,
    asked: AskedReads,
    pub handover: Option<Handover>,
    overloaded: bool,
    /// Snapshots for those who ask for what is not held here any more.
    pub snapshots: Streams,
    pub catching_up: CatchingUp,

    pub out: Outputs,
    pub own: R,
}

/// What only a leader has, or who is about to lead; `own` is what its protocol adds.
#[derive(Debug)]
pub(crate) struct Lead<R: Rules> {
    pub peers: BTreeMap<NodeId, R::Peer>,
    pub reads: LeaderReads,
    pub next_heartbeat: Tick,
    /// Something that commit depends on has moved.
    pub moved: bool,
    /// Silence counts from here on (put off when the process was starved).
    pub quorum_since: Tick,
    pub own: R::Lead,
}

/// What a leader knows of a peer, whichever protocol.
pub(crate) trait Peer: Debug + Send {
    /// When anything of this ballot was last heard from it.
    fn heard(&self) -> Tick;
    /// The highest round of heartbeats that it answered.
    fn round(&self) -> u64;
    /// It holds everything up to here.
    fn holds(&self) -> u64;
}

/// What members say to each other, whichever protocol.
pub(crate) trait Body: Sized {
    /// As a message of that ballot.
    fn at(self, ballot: u64) -> crate::Message;
    /// Asks the leader what a batch of reads must wait for.
    fn read_ask(batch: u64) -> Self;
    /// The leader's answer; `None`: it does not lead.
    fn read_answer(batch: u64, index: Option<u64>) -> Self;
    /// The leader wants its follower to take over.
    fn take_over() -> Self;
}

/// What makes a protocol. Those that take a member may change all of it.
pub(crate) trait Rules: Debug + Send + Sized {
    type Peer: Peer;
    type Lead: Debug + Send;
    type Body: Body;
    /// The planted bug by which reads wait for nothing.
    const READS_UNGUARDED: &'static str;

    /// The present term, round or epoch.
    fn ballot(&self) -> u64;
    /// Whose quorums count.
    fn members(&self) -> &Arc<Membership>;
    /// The first index that is held.
    fn first(&self) -> u64;
    /// The last index that is held.
    fn last(&self) -> u64;
    /// The last index that is known to be agreed on.
    fn commit(&self) -> u64;
    /// How far this node went in the present ballot (`pledge.rs`).
    fn stage(&self) -> u8;
    /// What a snapshot at an applied index stands for.
    fn boundary(&self, index: u64) -> Option<SnapshotMeta>;

    /// Inputs that are none of [`Member`]'s own.
    fn take(m: &mut Member<Self>, input: Input);
    /// What follows from the step's input.
    fn settle(m: &mut Member<Self>);
    /// Writes what has changed in this step, as one record, before what waits in `out`.
    fn write(m: &mut Member<Self>, out: &mut Outputs);

    /// Stands for election, or asks whether it could win (`pre`).
    fn campaign(m: &mut Member<Self>, why: CampaignReason, pre: bool);
    /// Whatever this node was, it follows or waits now.
    fn stand_down(m: &mut Member<Self>, why: Option<StandDownReason>);
    /// More of this node's own is durable: it may have won what it stands for.
    fn count(m: &mut Member<Self>);
    /// Drops what is durable in the state and more than slow peers may need.
    fn compact(m: &mut Member<Self>);
    /// Time has passed for one that leads, or is about to.
    fn tick_leader(m: &mut Member<Self>);
    /// Time has passed for one that has no reason to stand for election yet.
    fn wait(_: &mut Member<Self>) {}
    /// The journal was read for a peer that wanted entries from an index on. A protocol that
    /// pushes entries sends them in [`Rules::settle`] and needs nothing here.
    fn backlog_read(_: &mut Member<Self>, _to: NodeId, _next: u64) {}

    /// Whether an entry of this leader's own ballot is committed: before that nothing may be read.
    fn is_ready(m: &Member<Self>) -> bool;
    /// Starts a round: what answers it says that this leader was followed after now.
    fn heartbeat(m: &mut Member<Self>, commit: u64) -> u64;
    /// Whether `to` lacks nothing, so that it can take over.
    fn has_all(m: &Member<Self>, to: NodeId) -> bool;

    /// Where the next proposal will be.
    fn coming(m: &Member<Self>) -> u64 {
        m.own.last() + 1
    }
    /// Cost of what is proposed and not committed.
    fn open_bytes(m: &Member<Self>) -> u64;
    /// Proposes what is to be at the next indexes.
    fn append(m: &mut Member<Self>, entries: Entries);
    /// The membership to propose for a change.
    fn plan(m: &Member<Self>, change: &Change, has_context: bool) -> Result<Membership, Refusal>;

    /// The leader, as far as this node knows.
    fn leader(m: &Member<Self>) -> Option<NodeId> {
        m.watch.leader
    }
    /// This node holds another one for the leader now, or none.
    fn leader_changed(m: &mut Member<Self>, leader: Option<NodeId>) {
        m.refuse_asked_reads(match leader {
            Some(_) => Refusal::LeaderChanged,
            None => Refusal::NoLeader,
        });
        let Some(id) = leader else { return };
        if id != m.id {
            let term = m.own.ballot();
            m.event(Event::FollowsLeader { leader: id, term });
        }
        m.settle_transfer(id);
    }
    /// Whether this node counts, and so may stand for election.
    fn counts(m: &Member<Self>) -> bool {
        m.own.members().is_voter(m.id)
    }
    /// Up to which index all is durable, when writes up to `last` are.
    fn persisted(m: &Member<Self>, last: u64) -> u64 {
        m.persisted.max(last)
    }
}

/// A message of that ballot, to be sent once `after` is durable.
pub(crate) fn message_to(ballot: u64, to: NodeId, body: impl Body, after: WriteSeq) -> Output {
    Output::Send { to, message: body.at(ballot), after }
}

impl<R: Rules> Member<R> {
    /// Starts from what an earlier life left: all up to `persisted` is durable, the log begins after
    /// `start`, and the state has applied `applied`.
    pub fn new(
        id: NodeId,
        limits: Limits,
        seed: u64,
        now: Tick,
        [start, applied, persisted]: [u64; 3],
        own: R,
    ) -> Member<R> {
        let mut rng = Rng::new(seed ^ id.0.rotate_left(32));
        let mut member = Member {
            id,
            now,
            last_tick: now,
            writes: Writes::default(),
            hard_dirty: false,
            hard_seq: WriteSeq(0),
            persisted,
            emitted: applied,
            applied,
            durable: start,
            role: Role::Follower,
            watch: Watch::new(now),
            lead: None,
            asked: AskedReads::new(rng.next_u64() >> 1),
            handover: None,
            overloaded: false,
            snapshots: Streams::default(),
            catching_up: CatchingUp::default(),
            out: Vec::new(),
            rng,
            limits,
            own,
        };
        member.draw_deadline();
        member
    }

    pub fn event(&mut self, event: Event) {
        self.out.push(Output::Event(event));
    }

    /// Sends what belongs to the present ballot.
    pub fn send(&mut self, to: NodeId, body: R::Body, after: WriteSeq) {
        self.out.push(message_to(self.own.ballot(), to, body, after));
    }

    /// Ballot or vote have changed: this step's record holds them.
    pub fn hard_changed(&mut self) {
        self.hard_dirty = true;
        self.hard_seq = self.writes.coming();
    }

    pub fn refused(&mut self, ticket: u64, why: Refusal) {
        let leader = R::leader(self);
        self.out.push(Output::Refused { ticket, why, leader });
    }

    /// What a request that only a leader can take is answered elsewhere.
    pub fn not_leader(&self) -> Refusal {
        if R::leader(self).is_some() { Refusal::NotLeader } else { Refusal::NoLeader }
    }

    /// Whether this node by itself is a quorum.
    pub fn alone(&self) -> bool {
        self.own.members().quorum(|id| id == self.id)
    }

    /// This many milliseconds ago the oldest write began that is not durable yet.
    pub fn write_age(&self) -> u64 {
        self.writes.age(self.now)
    }

    /// An input that this protocol does not know.
    pub fn foreign(&mut self, input: &Input) {
        if let Input::Receive { from, .. } = input {
            self.event(Event::BadMessage { from: *from, what: "of another protocol" });
        }
    }

    fn on_applied(&mut self, index: u64, durable: u64) {
        self.applied = self.applied.max(index.min(self.emitted));
        self.durable = self.durable.max(durable.min(self.applied));
        R::compact(self);
    }

    /// Keeps the peers' backlogs in step with an input, before the protocol sees it.
    fn track_backlogs(&mut self, input: &Input) {
        match input {
            Input::Tick => {
                let lead = self.lead.as_deref();
                let holds = |id: NodeId| lead?.peers.get(&id).map(Peer::holds);
                self.catching_up.tick(self.now, self.limits.election_ms, self.applied, holds);
            }
            Input::SnapshotSent { to, installed } => {
                self.catching_up.sent(*to, *installed, self.now);
            }
            Input::SnapshotInstalled(_) => self.catching_up.clear(),
            _ => {}
        }
    }

    fn on_persisted(&mut self, seq: WriteSeq) {
        let last = self.writes.finished(seq);
        self.persisted = R::persisted(self, last);
        if let Some(lead) = &mut self.lead {
            lead.moved = true;
        }
        if self.writes.stalled && self.write_age() <= self.limits.disk_stall_ms {
            self.writes.stalled = false;
            self.event(Event::DiskRecovered);
        }
        R::count(self);
    }
}

impl<R: Rules> Consensus for Member<R> {
    fn step(&mut self, now: Tick, input: Input, out: &mut Outputs) {
        self.now = self.now.max(now);
        self.track_backlogs(&input);
        match input {
            Input::Tick => self.on_tick(),
            Input::Propose(batch) => self.propose(batch),
            Input::Read { ticket } => self.read(ticket),
            Input::Transfer { ticket, to } => self.transfer(ticket, to),
            Input::Reconfigure { ticket, change, context } => {
                self.reconfigure(ticket, &change, &context);
            }
            Input::Persisted(seq) => self.on_persisted(seq),
            Input::Applied { index, durable } => self.on_applied(index, durable),
            Input::JournalRead { to, from, entries } => {
                if let Some(next) = self.catching_up.read(to, from, entries, self.now) {
                    R::backlog_read(self, to, next);
                }
            }
            other => R::take(self, other),
        }
        R::settle(self);
        R::write(self, out);
        self.catching_up.report(out);
    }

    fn status(&self) -> Status {
        let membership = self.own.members().clone();
        let role = match self.role {
            Role::Follower if !membership.is_voter(self.id) => Role::Learner,
            role => role,
        };
        let lead = self.lead.as_deref().filter(|_| self.role == Role::Leader);
        let matched = |l: &Lead<R>| l.peers.iter().map(|(&id, p)| (id, p.holds())).collect();
        Status {
            id: self.id,
            role,
            term: self.own.ballot(),
            leader: R::leader(self),
            last: self.own.last(),
            commit: self.own.commit(),
            applied: self.applied,
            persisted: self.persisted,
            first: self.own.first(),
            matched: lead.map(matched).unwrap_or_default(),
            reads_alone: lead.is_some() && R::is_ready(self) && self.alone(),
            membership,
        }
    }

    fn pledge(&self) -> Pledge {
        Pledge { ballot: self.own.ballot(), stage: self.own.stage(), index: self.own.last() }
    }

    fn boundary(&self, index: u64) -> Option<SnapshotMeta> {
        if index > self.emitted {
            return None;
        }
        self.own.boundary(index)
    }
}
