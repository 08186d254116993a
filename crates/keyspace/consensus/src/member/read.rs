//! Linearizable reads: quorum heartbeat rounds, leases and follower reads.
//!
//! **Invariants** (in addition to those of `parts/reads.rs`)
//! - A read waits until the leader has committed an entry in its ballot.
//! - A heartbeat response proves that the peer had made no newer promise when the heartbeat
//!   arrived. So if a quorum responds, no later ballot had committed anything before the round
//!   began.
//! - A lease is never used during a leadership transfer, or later in a ballot in which the target
//!   was told to take over: that message exempts the target from the lease and may still be in
//!   flight.

use super::{Body, Member, Peer, ProtocolRules};
use crate::contract::{Output, Refusal, WriteSeq};
use crate::event::Event;
use crate::parts::reads::{LeaderReads, ReadBatch};
use synod_base::{NodeId, is_planted};

impl<R: ProtocolRules> Member<R> {
    pub(super) fn read(&mut self, ticket: u64) {
        let max = self.limits.reads_waiting_max;
        let has_leader = R::leader(self).is_some();
        let is_queued = match &mut self.lead {
            Some(lead) => lead.reads.push(ticket, max),
            None if !has_leader => return self.reject(ticket, Refusal::NoLeader),
            None => self.follower_reads.push(ticket, max),
        };
        if !is_queued {
            self.reject(ticket, Refusal::Overloaded);
        }
    }

    pub fn drive_reads(&mut self) {
        if self.lead.as_ref().is_none_or(|l| l.reads.is_idle()) {
            return;
        }
        let answered = self.acked_round();
        let ready = R::is_ready(self);
        let Some(lead) = &mut self.lead else { return };
        let confirmed = lead.reads.take_confirmed(|round| answered >= round);
        let batch = ready.then(|| lead.reads.take()).flatten();
        let leased = self.transfer_state.is_none()
            && lead.reads.lease_holds(answered, self.now, &self.limits);
        if let Some((batch, index)) = confirmed {
            self.complete_reads(batch, index);
        }
        let Some(batch) = batch else { return };
        let index = self.protocol.commit();
        if self.is_sole_voter() || leased || is_planted(R::READS_UNGUARDED) {
            return self.complete_reads(batch, index);
        }
        let round = R::heartbeat(self, index);
        let next = self.now.plus(self.limits.heartbeat_ms);
        if let Some(lead) = &mut self.lead {
            lead.next_heartbeat = next;
            lead.reads.open_round(round, index, batch);
        }
    }

    /// Returns the newest round that a quorum has acknowledged.
    fn acked_round(&self) -> u64 {
        let Some(lead) = &self.lead else { return 0 };
        self.protocol.members().quorum_value(|id| {
            if id == self.id { u64::MAX } else { lead.peers.get(&id).map_or(0, R::Peer::round) }
        })
    }

    fn complete_reads(&mut self, batch: ReadBatch, index: u64) {
        if !batch.tickets.is_empty() {
            self.out.push(Output::ReadReady { tickets: batch.tickets, index });
        }
        for (to, batch) in batch.peers {
            self.send(to, R::Body::read_index_response(batch, Some(index)), WriteSeq(0));
        }
    }

    pub fn on_read_index_request(&mut self, from: NodeId, batch: u64) {
        match &mut self.lead {
            Some(lead) => lead.reads.push_peer(from, batch),
            None => self.send(from, R::Body::read_index_response(batch, None), WriteSeq(0)),
        }
    }

    pub fn on_read_index_response(&mut self, from: NodeId, batch: u64, index: Option<u64>) {
        if self.detector.leader != Some(from) {
            return;
        }
        let Some(tickets) = self.follower_reads.complete(batch) else { return };
        match index {
            Some(index) => self.out.push(Output::ReadReady { tickets, index }),
            None => self.refuse_reads(tickets, Refusal::LeaderChanged),
        }
    }

    /// Requests a read index from the leader for the locally waiting reads.
    pub fn request_read_index(&mut self) {
        let Some(leader) = R::leader(self).filter(|&l| l != self.id) else { return };
        if let Some(batch) = self.follower_reads.start_batch(self.now) {
            self.send(leader, R::Body::read_index_request(batch), WriteSeq(0));
        }
    }

    pub(super) fn retry_reads(&mut self) {
        let Some(leader) = R::leader(self).filter(|&l| l != self.id) else { return };
        if let Some(batch) = self.follower_reads.retry(self.now, self.limits.election_ms / 2) {
            self.send(leader, R::Body::read_index_request(batch), WriteSeq(0));
        }
    }

    fn refuse_reads(&mut self, tickets: Vec<u64>, reason: Refusal) {
        if !tickets.is_empty() {
            self.event(Event::ReadsRefused { count: tickets.len(), reason });
        }
        tickets.into_iter().for_each(|ticket| self.reject(ticket, reason));
    }

    pub fn refuse_follower_reads(&mut self, reason: Refusal) {
        let tickets = self.follower_reads.take();
        self.refuse_reads(tickets, reason);
    }

    pub fn refuse_leader_reads(&mut self, reads: LeaderReads) {
        for batch in reads.into_batches() {
            self.refuse_reads(batch.tickets, Refusal::LeaderChanged);
            for (to, batch) in batch.peers {
                self.send(to, R::Body::read_index_response(batch, None), WriteSeq(0));
            }
        }
    }
}
