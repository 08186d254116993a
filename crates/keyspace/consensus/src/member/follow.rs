//! Timers and leader tracking.
//!
//! **Invariants**
//! - Time during which this process was paused does not count as leader silence.
//! - A node campaigns only if it is a voter and its journal is not stalled.
//! - With lease reads, a node neither campaigns nor votes until the lease it granted has expired.

use super::{Member, ProtocolRules};
use crate::contract::Role;
use crate::event::{CampaignReason, Event};
use synod_base::NodeId;

impl<R: ProtocolRules> Member<R> {
    pub(super) fn on_tick(&mut self) {
        let gap = self.now.since(self.last_tick);
        self.last_tick = self.now;
        if gap > self.limits.election_ms / 2 {
            self.on_process_pause(gap);
        } else {
            self.check_disk_stall();
        }
        match self.lead {
            Some(_) => R::tick_leader(self),
            None => self.tick_follower(),
        }
        self.tick_transfer();
    }

    /// Extends timeouts after a process pause, because peers' messages may still be queued locally.
    fn on_process_pause(&mut self, gap_ms: u64) {
        let extended_ms = gap_ms.min(self.limits.election_ms);
        if let Some(lead) = &mut self.lead {
            lead.quorum_since = self.now.plus(extended_ms);
        } else if self.now >= self.detector.deadline && self.may_campaign() && !self.is_sole_voter()
        {
            self.detector.deadline = self.now.plus(extended_ms);
            self.event(Event::Starved { gap_ms, extended_ms });
        }
    }

    fn check_disk_stall(&mut self) {
        let age_ms = self.write_age();
        if self.writes.stalled || age_ms <= self.limits.disk_stall_ms {
            return;
        }
        self.writes.stalled = true;
        let leading = self.role == Role::Leader;
        self.event(Event::DiskStalled { age_ms, leading });
        if self.lead.is_some() && !self.is_sole_voter() {
            self.yield_on_disk_stall();
        }
    }

    fn tick_follower(&mut self) {
        // A node that has just become the sole voter still honours the lease that it granted to the
        // departing leader.
        if self.is_sole_voter()
            && self.role == Role::Follower
            && self.may_campaign()
            && !self.is_leader_alive()
        {
            return R::campaign(self, CampaignReason::Alone, false);
        }
        if self.now < self.detector.deadline || self.detector.is_lease_bound(self.now, &self.limits)
        {
            self.retry_reads();
            return R::tick_idle(self);
        }
        let is_disconnected = self.detector.dropped && self.detector.leader.is_some();
        let silent_ms = self.detector.silent_ms(self.now);
        if let Some(leader) = self.detector.leader.filter(|_| silent_ms >= self.limits.election_ms)
        {
            self.event(Event::LeaderLost { leader, silent_ms });
            // The leader may only have paused. Record half the silence so that the timeout does not
            // double at once.
            self.detector.note_silence(silent_ms / 2, self.now);
            self.set_leader(None);
        }
        if !self.may_campaign() {
            return self.reset_election_deadline();
        }
        let reason = if is_disconnected {
            CampaignReason::LeaderDisconnected
        } else {
            CampaignReason::LeaderSilent
        };
        R::campaign(self, reason, true);
    }

    pub fn reset_election_deadline(&mut self) {
        self.detector.reset_deadline(self.now, &self.limits, &mut self.rng);
    }

    pub fn may_campaign(&self) -> bool {
        R::is_voter(self) && self.write_age() <= self.limits.disk_stall_ms
    }

    pub fn is_leader_alive(&self) -> bool {
        self.role == Role::Leader || self.detector.is_leader_alive(self.now, &self.limits)
    }

    pub fn set_leader(&mut self, leader: Option<NodeId>) {
        if self.detector.set(leader, self.now) {
            R::leader_changed(self, leader);
        }
    }

    /// Records a message from the leader of the current ballot.
    pub fn on_leader_message(&mut self, from: NodeId) {
        if self.role != Role::Follower {
            R::step_down(self, None);
        }
        self.set_leader(Some(from));
        self.detector.on_message(self.now);
        self.reset_election_deadline();
    }

    /// Handles the leader's request to take over leadership.
    pub fn on_take_over(&mut self) {
        if self.may_campaign() && self.role == Role::Follower {
            R::campaign(self, CampaignReason::Transfer, false);
        }
    }
}
