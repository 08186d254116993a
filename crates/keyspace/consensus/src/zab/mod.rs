//! Zab (Junqueira, Reed, Serafini, DSN'11), with ZooKeeper's practice where the paper is silent:
//! fast leader election, DIFF, TRUNC and SNAP, observers, and reconfiguration as in Shraer et al.,
//! USENIX ATC'12.
//!
//! A zxid is (epoch, counter). An entry's `term` is the epoch in which it was proposed, and its
//! `index` is the counter, which does not reset between epochs. Leader election (`elect.rs`) finds
//! a node that a quorum can reach. Discovery (`discover.rs`) has a quorum promise a new epoch and
//! finds its newest history. Synchronisation (`sync.rs`) replicates that history to a quorum, which
//! establishes the epoch. Broadcast (`broadcast.rs`) replicates new proposals.
//!
//! **Invariants**
//! - An epoch is promised to one leader only (`accepted`, `accepted_from`), and the promise is
//!   durable before it is sent. So an epoch has at most one leader.
//! - `current` is the last epoch whose initial history this node has acknowledged. That history is
//!   journaled no later than `current`, and `current` is durable before the acknowledgement is sent
//!   (ZOOKEEPER-4643, -4646, -3911).
//! - Of two histories, the one with the greater (`current`, last zxid) contains all entries
//!   committed in the other. `current` takes precedence, because NEWLEADER acknowledgements alone
//!   commit an old epoch's entries.
//! - The history is truncated only while `current < accepted`, before any acknowledgement in the
//!   leader's epoch. Once `current == accepted`, it is a prefix of the leader's history despite
//!   delayed, duplicated or reordered messages.
//! - An acknowledgement counts towards commits only if its sender's `current` is the leader's
//!   epoch.
//! - `commit <= last`, `persisted <= last`.
//!
//! **Must not know**: other protocols.

mod broadcast;
mod discover;
mod elect;
mod members;
mod message;
mod receive;
mod record;
mod snapshot;
mod sync;

#[cfg(test)]
mod tests;

pub use crate::parts::recover::RecoverError;
pub use message::{Body, Look, Message, Rank};
pub use record::{Boundary, HardState, Record};

use crate::contract::{
    Input, Limits, Output, Outputs, Recovered, Refusal, Role, SnapshotMeta, WriteSeq,
};
use crate::durable_state;
use crate::entries::Entries;
use crate::event::{CampaignReason, Event, StandDownReason};
use crate::member::{self, Member, ProtocolRules};
use crate::membership::{Change, Membership};
use crate::parts::history::MembershipHistory;
use crate::parts::log::Log;
use crate::parts::progress::Phase;
use crate::parts::recover::restore_log;
use discover::{Peer, Stage, ZabLeader};
use elect::Looking;
use std::sync::Arc;
use synod_base::{NodeId, Tick, is_planted};

/// Zab-specific member state.
#[derive(Debug)]
pub(crate) struct Zab {
    // Persistent state; writes may still be pending.
    accepted: u64,
    accepted_from: Option<NodeId>,
    current: u64,
    commit: u64,
    log: Log,
    history: MembershipHistory,
    members: members::EffectiveMembers,

    /// The write that makes the newest entry durable.
    log_seq: WriteSeq,
    dirty: Dirty,
    following: Following,
    /// The highest epoch that any node is known to have accepted.
    seen: u64,
    /// Number of the last election.
    round: u64,
    looking: Option<Looking>,
}

/// The follower's synchronisation state with its leader.
#[derive(Debug, Default)]
struct Following {
    /// A quorum is known to have acknowledged the epoch.
    established: bool,
    /// The history is known to be a prefix of the leader's, in this session.
    in_sync: bool,
    /// The time and index of the last synchronisation request.
    sync_requested: Option<(Tick, u64)>,
}

/// The changes to include in this step's record, besides the epochs.
#[derive(Debug, Default)]
struct Dirty {
    cut: Option<u64>,
    entries_from: Option<u64>,
    boundary: Option<Box<Boundary>>,
}

impl Zab {
    /// Starts a member from recovered state, all of which is treated as durable. A new cell passes
    /// a [`SnapshotMeta`] with the initial membership.
    pub fn start(
        id: NodeId,
        limits: Limits,
        seed: u64,
        recovered: Recovered,
        now: Tick,
    ) -> Result<Member<Zab>, RecoverError> {
        let applied = recovered.applied.max(recovered.snapshot.index);
        let replayed = record::replay(recovered)?;
        let (log, history) = restore_log(replayed.start, replayed.entries)?;
        let applied = applied.max(log.start());
        let indexes = [log.start(), applied, log.last()];
        let zab = Zab {
            accepted: replayed.hard.accepted,
            accepted_from: replayed.hard.leader,
            current: replayed.hard.current,
            commit: replayed.hard.commit.max(applied),
            log,
            history,
            members: members::EffectiveMembers::default(),
            log_seq: WriteSeq(0),
            dirty: Dirty::default(),
            following: Following::default(),
            seen: replayed.hard.accepted,
            round: 0,
            looking: None,
        };
        let mut member = Member::new(id, limits, seed, now, indexes, zab);
        member.init_members();
        Ok(member)
    }
}

impl Member<Zab> {
    /// Returns the write that makes all current state durable.
    fn all_seq(&self) -> WriteSeq {
        self.hard_seq.max(self.protocol.log_seq)
    }

    fn rank(&self) -> Rank {
        Rank {
            current: self.protocol.current,
            term: self.protocol.log.last_term(),
            index: self.protocol.log.last(),
        }
    }

    /// Returns the effective membership for quorums.
    fn voters(&self) -> &Membership {
        &self.protocol.members.now
    }

    /// Appends entries to the log. The caller must have validated any configuration entries.
    fn append(&mut self, entries: Entries) {
        let Some(index) = entries.first().map(|e| e.index) else { return };
        for config in entries.configs() {
            // Checked by the caller; an unreadable one would change nothing.
            let _ = self.protocol.history.record(config);
        }
        self.protocol.log.append(entries);
        let from = self.protocol.dirty.entries_from.map_or(index, |from| from.min(index));
        self.protocol.dirty.entries_from = Some(from);
        self.protocol.log_seq = self.writes.next_seq();
    }

    /// Removes the entries from `from` on, which conflict with `leader`'s history.
    fn truncate(&mut self, from: u64, leader: NodeId) {
        assert!(from > self.protocol.commit, "cannot truncate committed entries");
        assert!(
            self.protocol.current < self.protocol.accepted,
            "cannot truncate entries acknowledged in this epoch"
        );
        self.event(Event::LogTruncated { from, to: self.protocol.log.last(), leader });
        self.protocol.log.truncate(from);
        self.persisted = self.persisted.min(from - 1);
        self.writes.cap_at(from - 1);
        self.protocol.dirty.entries_from =
            self.protocol.dirty.entries_from.filter(|&first| first < from);
        self.protocol.dirty.cut = Some(self.protocol.dirty.cut.map_or(from, |cut| cut.min(from)));
        self.protocol.log_seq = self.writes.next_seq();
        let fell_back = self.protocol.history.truncate(from);
        self.refresh_members(fell_back);
    }

    /// Writes what changed in this step, as one record.
    fn flush(&mut self, out: &mut Outputs) {
        let hard_state_changed = std::mem::take(&mut self.hard_dirty);
        let Dirty { cut, entries_from, boundary } = std::mem::take(&mut self.protocol.dirty);
        if hard_state_changed || cut.is_some() || entries_from.is_some() || boundary.is_some() {
            let skip_persist = is_planted("zab: accepted epoch is not persisted");
            let accepted =
                if skip_persist { self.protocol.current } else { self.protocol.accepted };
            let leader = self.protocol.accepted_from.filter(|_| !skip_persist);
            let hard_state_changed = HardState {
                accepted,
                leader,
                current: self.protocol.current,
                commit: self.protocol.commit,
            };
            let first = entries_from.unwrap_or(self.protocol.log.last() + 1);
            let entries = self.protocol.log.entries(first, self.protocol.log.last(), u64::MAX);
            if let Some(b) = &boundary {
                self.out.push(Output::Forget { upto: b.meta.index });
            }
            let record = Record { hard: hard_state_changed, boundary, cut, first, entries };
            let seq = self.writes.issue(self.protocol.log.last(), self.now);
            out.push(Output::Write { seq, record: crate::Record::Zab(record) });
        }
        out.append(&mut self.out);
    }

    fn on_disconnected(&mut self, peer: NodeId) {
        match &mut self.lead {
            // In-flight messages were probably lost, so resynchronise after reconnecting.
            Some(lead) => {
                let session = lead.peers.get_mut(&peer).and_then(|p| p.session.as_mut());
                if let Some(s) = session.filter(|s| s.phase() == Phase::Replicate) {
                    s.probe(Tick(0));
                }
            }
            None => {
                if self.detector.leader == Some(peer) {
                    self.protocol.following.in_sync = false;
                }
                self.detector.on_disconnect(peer, self.now, &self.limits, &mut self.rng);
            }
        }
    }

    /// Does the follow-up work after the step's input.
    fn settle(&mut self) {
        self.refresh_members(false);
        if self.lead.is_some() {
            self.advance_commit();
            self.drive_transfer();
            self.stream();
            self.drive_reads();
            self.leave_if_removed();
        }
        self.request_read_index();
        self.emit_commits();
    }

    fn emit_commits(&mut self) {
        let mut upto = self.protocol.commit.min(self.persisted);
        // Do not apply a membership entry until its activation is durable.
        if self.writes.done() < self.protocol.members.active_seq {
            upto = upto.min(self.protocol.members.active - 1);
        }
        while upto > self.emitted {
            let entries = self.protocol.log.batch(self.emitted + 1, upto);
            self.emitted += entries.len() as u64;
            self.out.push(Output::Commit(entries));
        }
        assert!(self.applied <= self.emitted && self.protocol.commit <= self.protocol.log.last());
    }
}

impl ProtocolRules for Zab {
    type Peer = Peer;
    type Lead = ZabLeader;
    type Body = Body;
    const READS_UNGUARDED: &'static str = "zab: a read without a barrier";

    fn ballot(&self) -> u64 {
        self.accepted
    }

    fn members(&self) -> &Arc<Membership> {
        &self.members.now
    }

    fn first(&self) -> u64 {
        self.log.first()
    }

    fn last(&self) -> u64 {
        self.log.last()
    }

    fn commit(&self) -> u64 {
        self.commit
    }

    fn stage(&self) -> u8 {
        match self.accepted_from {
            _ if self.current == self.accepted => durable_state::ENTERED,
            Some(_) => durable_state::VOTED,
            None => durable_state::SEEN,
        }
    }

    fn boundary(&self, index: u64) -> Option<SnapshotMeta> {
        let term = self.log.term(index)?;
        let membership = members::without_outgoing(self.history.at(index));
        Some(SnapshotMeta { index, term, membership, joint_until: 0 })
    }

    fn handle_input(m: &mut Member<Zab>, input: Input) {
        match input {
            Input::Receive { from, message: crate::Message::Zab(message) } => {
                m.receive(from, message);
            }
            Input::SnapshotInstalled(meta) => m.on_snapshot_installed(meta),
            Input::SnapshotSent { to, installed } => m.on_snapshot_sent(to, installed),
            Input::Disconnected(peer) => m.on_disconnected(peer),
            other => m.report_wrong_protocol(&other),
        }
    }

    fn settle(m: &mut Member<Zab>) {
        m.settle();
    }

    fn write(m: &mut Member<Zab>, out: &mut Outputs) {
        m.flush(out);
    }

    fn campaign(m: &mut Member<Zab>, reason: CampaignReason, pre: bool) {
        if pre { m.start_election(reason, m.protocol.round + 1) } else { m.discover(reason) }
    }

    fn step_down(m: &mut Member<Zab>, reason: Option<StandDownReason>) {
        m.abandon(reason);
    }

    fn recount_votes(m: &mut Member<Zab>) {
        m.count_promises();
        m.count_settled();
    }

    fn compact(m: &mut Member<Zab>) {
        m.compact();
    }

    fn tick_leader(m: &mut Member<Zab>) {
        match m.lead.as_ref().map(|l| l.protocol.stage) {
            Some(Stage::Discovery) => m.tick_discovery(),
            _ => m.tick_leader(),
        }
    }

    fn tick_idle(m: &mut Member<Zab>) {
        m.tick_looking();
    }

    fn is_ready(m: &Member<Zab>) -> bool {
        m.lead.as_ref().is_some_and(|l| l.is_established(m.protocol.commit))
    }

    fn heartbeat(m: &mut Member<Zab>, _: u64) -> u64 {
        m.ping()
    }

    fn is_caught_up(m: &Member<Zab>, to: NodeId) -> bool {
        let peer = m.lead.as_ref().and_then(|l| l.peers.get(&to));
        peer.is_some_and(|p| p.settled && p.acked == m.protocol.log.last())
    }

    fn uncommitted_bytes(m: &Member<Zab>) -> u64 {
        m.protocol.log.bytes(m.protocol.commit, m.protocol.log.last())
    }

    fn append(m: &mut Member<Zab>, entries: Entries) {
        m.append(entries);
    }

    fn plan_change(
        m: &Member<Zab>,
        change: &Change,
        has_context: bool,
    ) -> Result<Membership, Refusal> {
        m.plan(change, has_context)
    }

    /// Returns the leader only if its epoch is established.
    fn leader(m: &Member<Zab>) -> Option<NodeId> {
        match &m.lead {
            Some(_) => (m.role == Role::Leader).then_some(m.id),
            None => m.detector.leader.filter(|_| m.protocol.following.established),
        }
    }

    /// Resets the follower state. The new leader is not yet known to have a quorum.
    fn leader_changed(m: &mut Member<Zab>, leader: Option<NodeId>) {
        m.protocol.following = Following::default();
        m.refuse_follower_reads(match leader {
            Some(_) => Refusal::LeaderChanged,
            None => Refusal::NoLeader,
        });
    }
}

impl member::Body for Body {
    fn with_ballot(self, ballot: u64) -> crate::Message {
        crate::Message::Zab(Message { epoch: ballot, body: self })
    }

    fn read_index_request(batch: u64) -> Body {
        Body::ReadAsk { batch }
    }

    fn read_index_response(batch: u64, index: Option<u64>) -> Body {
        Body::ReadAnswer { batch, index }
    }

    fn take_over() -> Body {
        Body::TakeOver
    }
}
