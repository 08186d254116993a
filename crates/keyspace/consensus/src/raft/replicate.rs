//! Log replication.
//!
//! **Invariants**
//! - A proposal batch produces one record, and one append per follower.
//! - A leader never removes or replaces its own entries.
//! - A follower truncates its log only where an entry's term differs, and never at or below its
//!   commit index.
//! - A follower acknowledges entries only after they are durable. A heartbeat response acknowledges
//!   no entries.
//! - A commit index sent outside an append never exceeds the follower's match index.

use super::Raft;
use super::message::Body;
use crate::contract::{Entry, EntryKind, Output, Outputs, WriteSeq};
use crate::entries::Entries;
use crate::event::{Event, SnapshotReason};
use crate::member::{Lead, Member, message_to};
use crate::membership::Membership;
use crate::parts::backlog::EntrySource;
use crate::parts::progress::{Phase, Progress};
use synod_base::{NodeId, is_planted};

impl Member<Raft> {
    pub(super) fn tick_leader(&mut self) {
        self.check_quorum();
        let now = self.now;
        let commit = self.protocol.commit;
        let term = self.protocol.term;
        let Some(lead) = &mut self.lead else { return };
        for p in lead.peers.values_mut() {
            // If the last append is lost, only a timeout can detect it.
            if p.is_overdue(now, self.limits.election_ms) {
                p.probe(now);
            }
        }
        if now >= lead.next_heartbeat {
            lead.next_heartbeat = now.plus(self.limits.heartbeat_ms);
            lead.heartbeat(term, now, commit, &mut self.out);
        }
    }

    /// Sends each peer its missing entries, within the flow-control limits.
    pub(super) fn replicate(&mut self) {
        let Some(lead) = &mut self.lead else { return };
        for (&to, p) in &mut lead.peers {
            while p.may_send(
                self.now,
                self.limits.inflight_messages_max,
                self.limits.inflight_bytes_max,
            ) {
                let prev_index = p.next() - 1;
                let replicating = p.phase() == Phase::Replicate;
                if replicating && prev_index >= self.protocol.log.last() {
                    break;
                }
                let start = self.protocol.log.start();
                let log = match self.catching_up.source(to, prev_index, start, &mut self.out) {
                    EntrySource::Memory => &self.protocol.log,
                    EntrySource::Journal(window) => window,
                    EntrySource::Reading => break,
                };
                let Some(prev_term) = log.term(prev_index) else {
                    if p.try_start(start) {
                        continue;
                    }
                    let reason = SnapshotReason::BelowLog {
                        next: p.next(),
                        first: self.protocol.log.first(),
                    };
                    p.snapshot();
                    self.out.push(Output::Event(Event::SnapshotNeeded { to, reason }));
                    self.catching_up.begin(to, start, self.protocol.log.start_term());
                    self.out.push(Output::NeedSnapshot { to });
                    break;
                };
                let max = self.limits.append_bytes_max as u64;
                let entries = log.entries(prev_index + 1, log.last(), max);
                let last = prev_index + entries.len() as u64;
                let bytes = log.bytes(prev_index, last);
                p.sent(last, bytes, self.now, self.limits.heartbeat_ms);
                p.commit_sent = self.protocol.commit.min(last);
                let body =
                    Body::Append { prev_index, prev_term, commit: self.protocol.commit, entries };
                self.out.push(message_to(self.protocol.term, to, body, WriteSeq(0)));
            }
            send_commit(to, p, self.protocol.term, self.protocol.commit, &mut self.out);
        }
    }

    pub(super) fn on_heartbeat_response(&mut self, from: NodeId, round: u64) {
        let Some(lead) = &mut self.lead else { return };
        if round > lead.reads.round() {
            return self.event(Event::BadMessage {
                from,
                problem: "response to a heartbeat that has not been sent",
            });
        }
        if let Some(p) = lead.peers.get_mut(&from) {
            p.round = p.round.max(round);
        }
    }

    pub(super) fn advance_commit(&mut self) {
        let Some(lead) = &mut self.lead else { return };
        if !std::mem::take(&mut lead.commit_dirty) {
            return;
        }
        let count_early = is_planted("raft: a leader counts itself before its own write");
        let local_index = if count_early { self.protocol.log.last() } else { self.persisted };
        let id = self.id;
        let matched_index = |peer| {
            if peer == id {
                local_index
            } else {
                lead.peers.get(&peer).map_or(0, Progress::matched)
            }
        };
        let mut quorum_index = self.protocol.history.current().quorum_value(matched_index);
        if is_planted("raft: a change needs no quorum of the old voters") {
            let voters = self.protocol.history.current().voters.clone();
            quorum_index = crate::Membership::of_voters(voters).quorum_value(matched_index);
        }
        // Count replicas only for entries of the current term (figure 8).
        let is_current_term = self.protocol.log.term(quorum_index) == Some(self.protocol.term)
            || is_planted("raft: an entry of an old term is committed directly");
        if quorum_index > self.protocol.commit && is_current_term {
            self.protocol.commit = quorum_index;
        }
    }

    pub(super) fn learn_commit(&mut self, commit: u64) {
        self.protocol.commit = self.protocol.commit.max(commit.min(self.protocol.log.last()));
    }

    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev_index: u64,
        prev_term: u64,
        commit: u64,
        entries: Entries,
    ) {
        if let Err(problem) = self.check_append(prev_term, &entries) {
            return self.event(Event::BadMessage { from, problem });
        }
        let end = prev_index.saturating_add(entries.len() as u64);
        if end <= self.protocol.commit {
            // Nothing new: committed entries already match the leader's log.
            return self.acknowledge(from, self.protocol.commit);
        }
        // Entries before the start of the log are committed, so they match the leader's.
        if prev_index >= self.protocol.log.start()
            && self.protocol.log.term(prev_index) != Some(prev_term)
        {
            let (hint_index, hint_term) = self
                .protocol
                .log
                .find_match_point(prev_index.min(self.protocol.log.last()), prev_term);
            let body = Body::Conflict { rejected: prev_index, hint_index, hint_term };
            return self.send(from, body, self.hard_seq);
        }
        self.append_missing(from, &entries);
        self.learn_commit(commit.min(end));
        self.acknowledge(from, end);
    }

    pub(super) fn check_append(
        &self,
        prev_term: u64,
        entries: &[Entry],
    ) -> Result<(), &'static str> {
        let mut term = prev_term;
        for e in entries {
            if e.term < term || e.term > self.protocol.term {
                return Err("entries with decreasing or future terms");
            }
            term = e.term;
            if e.kind == EntryKind::Config && Membership::decode_entry(e.data.clone()).is_err() {
                return Err("an unreadable configuration");
            }
        }
        Ok(())
    }

    /// Appends the entries that the log lacks, truncating any conflicting suffix.
    pub(super) fn append_missing(&mut self, leader: NodeId, entries: &Entries) {
        let is_stored = |e: &&Entry| {
            let is_same_term =
                |term| term == e.term || is_planted("raft: a conflicting suffix is not truncated");
            e.index <= self.protocol.log.start()
                || self.protocol.log.term(e.index).is_some_and(is_same_term)
        };
        let new = entries.skip(entries.iter().take_while(is_stored).count());
        let Some(first) = new.first() else { return };
        let from = first.index;
        let to = self.protocol.log.last();
        if from <= to {
            self.truncate(from);
            self.event(Event::LogTruncated { from, to, leader });
        }
        self.append(new);
    }

    fn acknowledge(&mut self, to: NodeId, matched: u64) {
        let durable = matched <= self.persisted
            || is_planted("raft: an append is acknowledged before it is durable");
        let after = if durable { WriteSeq(0) } else { self.protocol.log_seq };
        self.send(to, Body::Appended { matched }, after.max(self.hard_seq));
    }

    pub(super) fn on_appended(&mut self, from: NodeId, matched: u64) {
        let start = self.protocol.log.start();
        let last = self.protocol.log.last();
        let Some(p) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&from)) else { return };
        if matched > last {
            return self.event(Event::BadMessage {
                from,
                problem: "acknowledgement beyond the end of the log",
            });
        }
        let advanced = p.on_ack(matched, start);
        if let Some(lead) = &mut self.lead {
            lead.commit_dirty |= advanced;
        }
    }

    pub(super) fn on_conflict(&mut self, from: NodeId, rejected: u64, hint: u64, hint_term: u64) {
        let match_point = self.protocol.log.find_match_point(hint, hint_term);
        let Some(p) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&from)) else { return };
        // Terms below the retained log are unknown, so use the hint as is. The peer probably needs
        // a snapshot.
        let match_index = if hint < self.protocol.log.start() { hint } else { match_point.0 };
        p.on_rejected(rejected, match_index, self.protocol.log.start());
    }
}

/// Sends a new commit index separately if no append is in flight, so that followers apply promptly.
/// Follower reads wait for it.
fn send_commit(to: NodeId, p: &mut Progress, term: u64, commit: u64, out: &mut Outputs) {
    let peer_commit = commit.min(p.matched());
    if p.phase() == Phase::Replicate && p.is_idle() && peer_commit > p.commit_sent {
        p.commit_sent = peer_commit;
        out.push(message_to(term, to, Body::Committed { commit: peer_commit }, WriteSeq(0)));
    }
}

impl Lead<Raft> {
    /// Starts a heartbeat round. A response proves that the peer still followed this leader after
    /// the round began.
    pub(super) fn heartbeat(
        &mut self,
        term: u64,
        now: synod_base::Tick,
        commit: u64,
        out: &mut Outputs,
    ) -> u64 {
        let round = self.reads.new_round(now);
        for (&to, p) in &mut self.peers {
            let commit = commit.min(p.matched());
            p.commit_sent = p.commit_sent.max(commit);
            out.push(message_to(term, to, Body::Heartbeat { commit, round }, WriteSeq(0)));
        }
        round
    }
}
