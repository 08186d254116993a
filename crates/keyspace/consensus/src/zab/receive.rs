//! Filters and dispatches incoming messages.
//!
//! **Invariants**
//! - A node handles a leader's messages only if it has promised that epoch to that leader.
//!   Otherwise it refuses, unless the epoch is newer (that leader will request a promise anyway).
//! - A follower's messages are handled only by the leader of their epoch, and only if the sender is
//!   a member.

use super::Zab;
use super::message::{Body, Message};
use crate::contract::WriteSeq;
use crate::event::VoteRefusal;
use crate::member::{Member, message_to};
use synod_base::NodeId;

impl Member<Zab> {
    pub(super) fn receive(&mut self, from: NodeId, message: Message) {
        if from == self.id || !from.is_some() {
            return;
        }
        let Message { epoch, body } = message;
        match body {
            Body::Look(look) => self.on_notification(from, epoch, look),
            Body::LookRefused { round } => self.on_notification_refused(from, epoch, round),
            Body::LeaderInfo { won, transfer } => self.on_leader_info(from, epoch, won, transfer),
            Body::Refused { epoch: asked, reason: cause } => {
                self.on_refused(from, epoch, asked, cause)
            }
            _ if body.is_from_leader() => {
                if self.lead.is_none()
                    && (epoch, Some(from)) == (self.protocol.accepted, self.protocol.accepted_from)
                {
                    self.on_leader_message(from);
                    self.receive_from_leader(from, body);
                } else if epoch <= self.protocol.accepted {
                    // The sender may be a stale leader that was partitioned. The leader of a later
                    // epoch will request a promise anyway.
                    let is_stale = epoch < self.protocol.accepted;
                    let reason =
                        if is_stale { VoteRefusal::OldTerm } else { VoteRefusal::AlreadyVoted };
                    self.send(from, Body::Refused { epoch, reason }, self.hard_seq);
                }
            }
            _ => self.receive_as_leader(from, epoch, body),
        }
    }

    /// Handles a message from the leader of the accepted epoch.
    fn receive_from_leader(&mut self, from: NodeId, body: Body) {
        match body {
            Body::Fetch { index, term } => self.on_fetch(from, index, term),
            Body::Sync { prev_index, prev_term, entries, .. } => {
                self.on_sync(from, prev_index, prev_term, entries);
            }
            Body::NewLeader { last } => self.on_new_leader(from, last),
            Body::UpToDate { commit } => {
                self.epoch_established(from);
                self.learn_commit(commit);
            }
            Body::Propose { prev_index, commit, entries } => {
                self.on_propose(from, prev_index, commit, entries);
            }
            Body::Commit { commit } => self.learn_commit(commit),
            Body::Ping { round, commit, established } => {
                self.on_ping(from, round, commit, established);
            }
            Body::ReadAnswer { batch, index } => self.on_read_index_response(from, batch, index),
            Body::TakeOver => self.on_take_over(),
            _ => {}
        }
    }

    /// Handles a message from a follower.
    fn receive_as_leader(&mut self, from: NodeId, epoch: u64, body: Body) {
        let current_lead = self.lead.as_mut().filter(|_| epoch == self.protocol.accepted);
        let Some(peer) = current_lead.and_then(|l| l.peers.get_mut(&from)) else {
            if let Body::ReadAsk { batch } = body {
                self.out.push(message_to(
                    epoch,
                    from,
                    Body::ReadAnswer { batch, index: None },
                    WriteSeq(0),
                ));
            }
            return;
        };
        peer.last_heard = self.now;
        match body {
            Body::AckEpoch(rank) => self.on_ack_epoch(from, rank),
            Body::History { prev_index, prev_term, entries } => {
                self.on_history(from, prev_index, prev_term, entries);
            }
            Body::Diverged { index, term } => self.on_diverged(from, index, term),
            Body::SyncAck { matched } => self.on_ack(from, matched, false),
            Body::NewLeaderAck { matched } => self.on_new_leader_ack(from, matched),
            Body::Ack { matched } => self.on_ack(from, matched, true),
            Body::Pong { round, active } => self.on_pong(from, round, active),
            Body::ReadAsk { batch } => self.on_read_index_request(from, batch),
            _ => {}
        }
    }
}
