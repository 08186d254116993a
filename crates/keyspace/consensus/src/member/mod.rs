//! Protocol-independent logic of a cell member: timers, disk stalls, leader tracking, reads,
//! proposals and leadership transfer. Each protocol implements [`ProtocolRules`].
//!
//! **Invariants**
//! - `role` is [`Role::Leader`] exactly while this node may propose and serve reads. `lead` is then
//!   `Some`.
//! - `applied <= emitted <= commit`, and all emitted entries are locally durable.
//! - Each step writes at most one journal record, built at the end of the step.
//!
//! **Driver guarantees**
//! - `Persisted` reports a contiguous prefix of the writes, in order.
//! - A `Send` starts only after its `after` is durable.
//! - The seed changes on each restart, so a response to a read from before the restart cannot match
//!   a new read.
//! - A node that lost its disk rejoins under a new ID. A failed write or fsync stops the node.
//! - `Disconnected` follows all messages received on that connection. A later message from the
//!   leader would reset the timer and cost a full timeout.
//!
//! **Must not know**: clocks (time is an argument), threads, the specific protocol.

mod follow;
mod lead;
mod read;
mod transfer;

use crate::contract::{
    Consensus, Input, Limits, Output, Outputs, Refusal, Role, SnapshotMeta, Status, WriteSeq,
};
use crate::durable_state::DurableState;
use crate::entries::Entries;
use crate::event::{CampaignReason, Event, StandDownReason};
use crate::membership::{Change, Membership};
use crate::parts::backlog::Backlogs;
use crate::parts::failure_detector::LeaderDetector;
use crate::parts::reads::{FollowerReads, LeaderReads};
use crate::parts::snapshot_throttle::SnapshotThrottle;
use crate::parts::writes::WriteTracker;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use synod_base::{NodeId, Rng, Tick};
use transfer::LeaderTransfer;

/// A cell member. `protocol` is the protocol-specific state.
#[derive(Debug)]
pub(crate) struct Member<R: ProtocolRules> {
    pub id: NodeId,
    pub limits: Limits,
    pub rng: Rng,
    pub now: Tick,
    last_tick: Tick,

    // The journal.
    pub writes: WriteTracker,
    /// Whether the ballot or vote has changed since the last record.
    pub hard_dirty: bool,
    /// The write that makes the current ballot and vote durable.
    pub hard_seq: WriteSeq,
    /// All entries up to here are durable.
    pub persisted: u64,

    // The state machine.
    pub emitted: u64,
    pub applied: u64,
    pub durable: u64,

    // Role and leadership.
    pub role: Role,
    pub detector: LeaderDetector,
    pub lead: Option<Box<Lead<R>>>,
    follower_reads: FollowerReads,
    pub transfer_state: Option<LeaderTransfer>,
    overloaded: bool,
    /// Snapshot transfers to peers that requested compacted entries.
    pub snapshots: SnapshotThrottle,
    pub catching_up: Backlogs,

    pub out: Outputs,
    pub protocol: R,
}

/// The state of a leader or prospective leader. `protocol` is the protocol-specific part.
#[derive(Debug)]
pub(crate) struct Lead<R: ProtocolRules> {
    pub peers: BTreeMap<NodeId, R::Peer>,
    pub reads: LeaderReads,
    pub next_heartbeat: Tick,
    /// Whether the commit index needs to be recomputed.
    pub commit_dirty: bool,
    /// The earliest time from which the quorum check measures silence. Postponed after a process
    /// pause.
    pub quorum_since: Tick,
    pub protocol: R::Lead,
}

/// The leader's protocol-independent view of a peer.
pub(crate) trait Peer: Debug + Send {
    /// Returns the time of the peer's last message in this ballot.
    fn last_heard(&self) -> Tick;
    /// Returns the highest heartbeat round that the peer acknowledged.
    fn round(&self) -> u64;
    /// Returns the index up to which the peer has the log.
    fn match_index(&self) -> u64;
}

/// Constructors for the messages that all protocols have.
pub(crate) trait Body: Sized {
    /// Wraps the body in a message of `ballot`.
    fn with_ballot(self, ballot: u64) -> crate::Message;
    /// Creates a read index request for a batch of reads.
    fn read_index_request(batch: u64) -> Self;
    /// Creates a read index response. `None` means that the sender is not the leader.
    fn read_index_response(batch: u64, index: Option<u64>) -> Self;
    /// Creates a request to take over leadership.
    fn take_over() -> Self;
}

/// The protocol-specific behaviour. Functions that take a `&mut Member` may modify any part of it.
pub(crate) trait ProtocolRules: Debug + Send + Sized {
    type Peer: Peer;
    type Lead: Debug + Send;
    type Body: Body;
    /// The name of the injected bug that skips the read barrier.
    const READS_UNGUARDED: &'static str;

    /// Returns the current term, round or epoch.
    fn ballot(&self) -> u64;
    /// Returns the membership used for quorums.
    fn members(&self) -> &Arc<Membership>;
    /// Returns the first retained index.
    fn first(&self) -> u64;
    /// Returns the last index of the log.
    fn last(&self) -> u64;
    /// Returns the commit index.
    fn commit(&self) -> u64;
    /// Returns this node's stage in the current ballot (`durable_state.rs`).
    fn stage(&self) -> u8;
    /// Returns the metadata for a snapshot at an applied index.
    fn boundary(&self, index: u64) -> Option<SnapshotMeta>;

    /// Handles the inputs that [`Member`] does not handle.
    fn handle_input(m: &mut Member<Self>, input: Input);
    /// Does the follow-up work after the step's input.
    fn settle(m: &mut Member<Self>);
    /// Writes this step's changes as one record, ahead of the pending outputs.
    fn write(m: &mut Member<Self>, out: &mut Outputs);

    /// Starts an election, or a pre-vote if `pre` is set.
    fn campaign(m: &mut Member<Self>, reason: CampaignReason, pre: bool);
    /// Steps down to follower from any role.
    fn step_down(m: &mut Member<Self>, reason: Option<StandDownReason>);
    /// Recounts the votes after a local write became durable.
    fn recount_votes(m: &mut Member<Self>);
    /// Drops entries that are durable in the state machine and exceed the retention limits.
    fn compact(m: &mut Member<Self>);
    /// Handles a tick on a leader or prospective leader.
    fn tick_leader(m: &mut Member<Self>);
    /// Handles a tick on a non-leader that is not yet due to campaign.
    fn tick_idle(_: &mut Member<Self>) {}
    /// Handles a completed journal read for a peer that needs entries from `_next` on. A protocol
    /// that pushes entries sends them in [`ProtocolRules::settle`] and needs nothing here.
    fn backlog_read(_: &mut Member<Self>, _to: NodeId, _next: u64) {}

    /// Returns whether the leader has committed an entry in its ballot, which reads must wait for.
    fn is_ready(m: &Member<Self>) -> bool;
    /// Starts a heartbeat round and returns its number. A response proves that the peer still
    /// followed this leader after the round began.
    fn heartbeat(m: &mut Member<Self>, commit: u64) -> u64;
    /// Returns whether `to` has caught up and can take over.
    fn is_caught_up(m: &Member<Self>, to: NodeId) -> bool;

    /// Returns the index of the next proposal.
    fn next_index(m: &Member<Self>) -> u64 {
        m.protocol.last() + 1
    }
    /// Returns the accounted size of the uncommitted entries.
    fn uncommitted_bytes(m: &Member<Self>) -> u64;
    /// Proposes entries at the next indexes.
    fn append(m: &mut Member<Self>, entries: Entries);
    /// Returns the membership to propose for a change.
    fn plan_change(
        m: &Member<Self>,
        change: &Change,
        has_context: bool,
    ) -> Result<Membership, Refusal>;

    /// Returns the leader, if known.
    fn leader(m: &Member<Self>) -> Option<NodeId> {
        m.detector.leader
    }
    /// Handles a change or loss of the known leader.
    fn leader_changed(m: &mut Member<Self>, leader: Option<NodeId>) {
        m.refuse_follower_reads(match leader {
            Some(_) => Refusal::LeaderChanged,
            None => Refusal::NoLeader,
        });
        let Some(id) = leader else { return };
        if id != m.id {
            let term = m.protocol.ballot();
            m.event(Event::FollowsLeader { leader: id, term });
        }
        m.settle_transfer(id);
    }
    /// Returns whether this node is a voter and may campaign.
    fn is_voter(m: &Member<Self>) -> bool {
        m.protocol.members().is_voter(m.id)
    }
    /// Returns the durable log index after the writes of entries up to `last` have completed.
    fn persisted(m: &Member<Self>, last: u64) -> u64 {
        m.persisted.max(last)
    }
}

/// Builds a message of `ballot` to send once `after` is durable.
pub(crate) fn message_to(ballot: u64, to: NodeId, body: impl Body, after: WriteSeq) -> Output {
    Output::Send { to, message: body.with_ballot(ballot), after }
}

impl<R: ProtocolRules> Member<R> {
    /// Creates a member from recovered state. The log begins after `start`, is durable up to
    /// `persisted`, and is applied up to `applied`.
    pub fn new(
        id: NodeId,
        limits: Limits,
        seed: u64,
        now: Tick,
        [start, applied, persisted]: [u64; 3],
        protocol: R,
    ) -> Member<R> {
        let mut rng = Rng::new(seed ^ id.0.rotate_left(32));
        let mut member = Member {
            id,
            now,
            last_tick: now,
            writes: WriteTracker::default(),
            hard_dirty: false,
            hard_seq: WriteSeq(0),
            persisted,
            emitted: applied,
            applied,
            durable: start,
            role: Role::Follower,
            detector: LeaderDetector::new(now),
            lead: None,
            follower_reads: FollowerReads::new(rng.next_u64() >> 1),
            transfer_state: None,
            overloaded: false,
            snapshots: SnapshotThrottle::default(),
            catching_up: Backlogs::default(),
            out: Vec::new(),
            rng,
            limits,
            protocol,
        };
        member.reset_election_deadline();
        member
    }

    pub fn event(&mut self, event: Event) {
        self.out.push(Output::Event(event));
    }

    /// Sends a message in the current ballot.
    pub fn send(&mut self, to: NodeId, body: R::Body, after: WriteSeq) {
        self.out.push(message_to(self.protocol.ballot(), to, body, after));
    }

    /// Marks the ballot and vote for inclusion in this step's record.
    pub fn mark_hard_state_dirty(&mut self) {
        self.hard_dirty = true;
        self.hard_seq = self.writes.next_seq();
    }

    pub fn reject(&mut self, ticket: u64, reason: Refusal) {
        let leader = R::leader(self);
        self.out.push(Output::Refused { ticket, reason, leader });
    }

    /// Returns the refusal that a non-leader gives to a leader-only request.
    pub fn not_leader(&self) -> Refusal {
        if R::leader(self).is_some() { Refusal::NotLeader } else { Refusal::NoLeader }
    }

    /// Returns whether this node alone is a quorum.
    pub fn is_sole_voter(&self) -> bool {
        self.protocol.members().is_quorum(|id| id == self.id)
    }

    /// Returns the age of the oldest pending write, in milliseconds.
    pub fn write_age(&self) -> u64 {
        self.writes.age(self.now)
    }

    /// Reports a message that belongs to another protocol.
    pub fn report_wrong_protocol(&mut self, input: &Input) {
        if let Input::Receive { from, .. } = input {
            self.event(Event::BadMessage {
                from: *from,
                problem: "message from a different consensus protocol",
            });
        }
    }

    fn on_applied(&mut self, index: u64, durable: u64) {
        self.applied = self.applied.max(index.min(self.emitted));
        self.durable = self.durable.max(durable.min(self.applied));
        R::compact(self);
    }

    /// Updates the peers' backlogs before the protocol sees an input.
    fn track_backlogs(&mut self, input: &Input) {
        match input {
            Input::Tick => {
                let lead = self.lead.as_deref();
                let match_index = |id: NodeId| lead?.peers.get(&id).map(Peer::match_index);
                self.catching_up.tick(self.now, self.limits.election_ms, self.applied, match_index);
            }
            Input::SnapshotSent { to, installed } => {
                self.catching_up.sent(*to, *installed, self.now);
            }
            Input::SnapshotInstalled(_) => self.catching_up.clear(),
            _ => {}
        }
    }

    fn on_persisted(&mut self, seq: WriteSeq) {
        let last = self.writes.mark_durable(seq);
        self.persisted = R::persisted(self, last);
        if let Some(lead) = &mut self.lead {
            lead.commit_dirty = true;
        }
        if self.writes.stalled && self.write_age() <= self.limits.disk_stall_ms {
            self.writes.stalled = false;
            self.event(Event::DiskRecovered);
        }
        R::recount_votes(self);
    }
}

impl<R: ProtocolRules> Consensus for Member<R> {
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
            other => R::handle_input(self, other),
        }
        R::settle(self);
        R::write(self, out);
        self.catching_up.report(out);
    }

    fn status(&self) -> Status {
        let membership = self.protocol.members().clone();
        let role = match self.role {
            Role::Follower if !membership.is_voter(self.id) => Role::Learner,
            role => role,
        };
        let lead = self.lead.as_deref().filter(|_| self.role == Role::Leader);
        let matched = |l: &Lead<R>| l.peers.iter().map(|(&id, p)| (id, p.match_index())).collect();
        Status {
            id: self.id,
            role,
            term: self.protocol.ballot(),
            leader: R::leader(self),
            last: self.protocol.last(),
            commit: self.protocol.commit(),
            applied: self.applied,
            persisted: self.persisted,
            first: self.protocol.first(),
            matched: lead.map(matched).unwrap_or_default(),
            reads_alone: lead.is_some() && R::is_ready(self) && self.is_sole_voter(),
            membership,
        }
    }

    fn durable_state(&self) -> DurableState {
        DurableState {
            ballot: self.protocol.ballot(),
            stage: self.protocol.stage(),
            index: self.protocol.last(),
        }
    }

    fn boundary(&self, index: u64) -> Option<SnapshotMeta> {
        if index > self.emitted {
            return None;
        }
        self.protocol.boundary(index)
    }
}
