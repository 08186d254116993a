//! The leader's periodic duties: expiring leases, advancing the lease clock, and raising and
//! clearing the quota alarm.
//!
//! The lease clock is a millisecond counter that the leader stamps into lease commands. A node that
//! applies such a command continues from the stamp with its own monotonic clock, so leases keep
//! their remaining time across a leader change. The delay between stamping and applying can extend
//! a lease, but never shortens it. Leases are also extended by any time during which they could not
//! be renewed: there was no leader, its process was paused, or its client ports were not yet open.

use crate::cell::{CellOutput, Replica};
use crate::event::CellEvent;
use synod_base::{NodeId, Tick, is_planted};
use synod_consensus::Change;
use synod_kv_state::{AlarmKind, Command, Store};

/// Maximum leases expired by one command.
const EXPIRE_BATCH_MAX: usize = 500;
/// Minimum interval between two expiry commands.
const EXPIRE_INTERVAL_MS: u64 = 500;
/// The lease clock's checkpoint interval, which bounds how much a restart of all members extends
/// leases.
const CLOCK_CHECKPOINT_INTERVAL_MS: u64 = 10_000;
const QUOTA_CHECK_INTERVAL_MS: u64 = 500;
const PROMOTE_INTERVAL_MS: u64 = 500;
/// Maximum lag, in entries, at which a rejoining member is promoted.
const PROMOTE_LAG_MAX: u64 = 1_000;

pub(crate) struct LeaderDuties {
    /// The lease clock's value at `clock_set_at`.
    clock: u64,
    /// The local time at which `clock` was set, shifted by pauses.
    clock_set_at: Tick,
    /// The time up to which pauses have been accounted for.
    accounted_until: Tick,
    /// The latest stamp seen.
    stamp: u64,
    /// Whether any stamp, not necessarily the latest, has been applied since the last `sync_clock`.
    stamped: bool,
    last_expire: Tick,
    /// The time of the last quota check in this leadership.
    last_quota_check: Option<Tick>,
    /// Whether the keyspace has been seen to reach the quota.
    over_quota: bool,
    /// Whether an active alarm may stem from the quota. Otherwise a client raised it, and it is not
    /// cleared automatically.
    quota_alarm: bool,
    last_checkpoint: Tick,
    last_promote: Tick,
}

impl LeaderDuties {
    pub fn new(clock: u64, now: Tick) -> LeaderDuties {
        LeaderDuties {
            clock,
            clock_set_at: now,
            accounted_until: now,
            stamp: clock,
            stamped: false,
            last_expire: Tick(0),
            last_quota_check: None,
            over_quota: false,
            quota_alarm: false,
            last_checkpoint: now,
            last_promote: now,
        }
    }

    pub fn clock(&self, now: Tick) -> u64 {
        self.clock + now.since(self.clock_set_at)
    }

    /// Accounts for the time since the last call. The time counts only if leases were `renewable`,
    /// and for at most `max_gap_ms` ms, because a paused leader serves no renewals.
    pub fn account_elapsed(&mut self, now: Tick, renewable: bool, max_gap_ms: u64) {
        let gap = now.since(self.accounted_until);
        self.accounted_until = now;
        let paused_ms = if renewable { gap.saturating_sub(max_gap_ms) } else { gap };
        self.clock_set_at = self.clock_set_at.plus(paused_ms).min(now);
    }

    /// Records that a stamped command was applied.
    pub fn on_stamp_applied(&mut self) {
        self.stamped = true;
    }

    /// Synchronises with the state machine's lease clock. The leader keeps its own clock unless
    /// `clock` is ahead. Other nodes adopt `clock` after each applied stamp, even an outdated one,
    /// so that local drift never accumulates.
    pub fn sync_clock(&mut self, clock: u64, is_leader: bool, now: Tick) {
        let stamped = std::mem::take(&mut self.stamped);
        if clock == self.stamp && (is_leader || !stamped) {
            return;
        }
        self.stamp = clock;
        let runs_ahead = is_planted("lease: a new leader's clock is ahead of the stamps");
        if (!is_leader && !runs_ahead) || clock > self.clock(now) {
            self.clock = clock;
            self.clock_set_at = now;
        }
    }
}

impl<S: Store> Replica<S> {
    pub(crate) fn run_leader_duties(&mut self, out: &mut Vec<CellOutput>) {
        self.expire_reads(out);
        let renewable = self.status.leader.is_some() && !self.limits.leases_paused;
        self.duties.account_elapsed(self.now, renewable, self.limits.consensus.election_ms);
        if !self.is_caught_up_leader() {
            self.duties.last_quota_check = None;
            return;
        }
        if self.state.is_none() {
            return;
        }
        self.expire_leases(out);
        self.checkpoint_clock();
        self.check_quota(out);
        self.promote_joiners(out);
    }

    /// Returns whether the lease clock is paused because clients cannot reach this node yet.
    pub fn leases_paused(&self) -> bool {
        self.limits.leases_paused
    }

    /// Resumes the lease clock. A pause only extends leases, so clients still time out first.
    pub fn resume_leases(&mut self) {
        self.limits.leases_paused = false;
    }

    fn expire_leases(&mut self, out: &mut Vec<CellOutput>) {
        let Some(state) = &self.state else { return };
        let clock = self.duties.clock(self.now);
        if state.next_lease_expiry().is_none_or(|due| due > clock)
            || self.now.since(self.duties.last_expire) < EXPIRE_INTERVAL_MS
                && self.duties.last_expire != Tick(0)
        {
            return;
        }
        let skew = if is_planted("lease: ended by a clock that runs fast") { clock / 4 } else { 0 };
        let clock = clock + skew;
        let ids = state.expired_leases(clock, EXPIRE_BATCH_MAX);
        if ids.is_empty() {
            return;
        }
        self.duties.last_expire = self.now;
        out.push(CellOutput::Event(CellEvent::LeasesExpired { count: ids.len() }));
        self.propose_internal(&Command::LeaseExpire { ids, clock });
    }

    fn checkpoint_clock(&mut self) {
        if self.state.as_ref().is_some_and(|state| state.next_lease_expiry().is_some())
            && self.now.since(self.duties.last_checkpoint) >= CLOCK_CHECKPOINT_INTERVAL_MS
        {
            self.duties.last_checkpoint = self.now;
            let clock = self.duties.clock(self.now);
            self.propose_internal(&Command::LeaseClock { clock });
        }
    }

    /// Sets the keyspace quota in logical bytes. 0 disables it.
    pub fn set_quota(&mut self, bytes: u64) {
        self.limits.quota_bytes = bytes;
    }

    fn check_quota(&mut self, out: &mut Vec<CellOutput>) {
        let Some(state) = &self.state else { return };
        let size = state.logical_size();
        let quota = self.limits.quota_bytes;
        // React immediately on reaching the quota, because writes continue until the alarm is
        // raised.
        let is_over_quota = quota > 0 && size >= quota;
        let just_reached_quota =
            !std::mem::replace(&mut self.duties.over_quota, is_over_quota) && is_over_quota;
        let is_recent = |seen| self.now.since(seen) < QUOTA_CHECK_INTERVAL_MS;
        if !just_reached_quota && self.duties.last_quota_check.is_some_and(is_recent) {
            return;
        }
        let is_first = self.duties.last_quota_check.replace(self.now).is_none();
        let alarms = state.alarms().iter();
        let raised = alarms.filter(|(_, kind)| *kind == AlarmKind::NoSpace);
        let raised: Vec<NodeId> = raised.map(|(member, _)| *member).collect();
        // An alarm that exists when leadership begins may come from another leader. Once the quota
        // was reached, its alarm may still be in flight regardless of the current size.
        let had_quota_alarm = if is_first { !raised.is_empty() } else { self.duties.quota_alarm };
        self.duties.quota_alarm = is_over_quota || had_quota_alarm;
        if is_over_quota && raised.is_empty() {
            let reason =
                format!("the keyspace size of {size} bytes has reached the quota of {quota}");
            self.propose_alarm(true, self.id, reason, out);
        } else if self.duties.quota_alarm && (quota == 0 || size < quota - quota / 20) {
            for member in raised {
                let reason = format!(
                    "the keyspace size of {size} bytes is below 95 % of the quota of {quota}"
                );
                self.propose_alarm(false, member, reason, out);
            }
        }
    }

    fn propose_alarm(
        &mut self,
        raise: bool,
        member: NodeId,
        reason: String,
        out: &mut Vec<CellOutput>,
    ) {
        let kind = AlarmKind::NoSpace;
        out.push(CellOutput::Event(CellEvent::AlarmProposed { raise, member, kind, reason }));
        self.propose_internal(&Command::Alarm { raise, member, kind });
    }

    /// Promotes rejoining members. A learner with a voter's peer URLs is that voter after losing
    /// its disk, under a new ID because its promises are lost. Once in sync, it replaces the old
    /// voter in one joint change.
    fn promote_joiners(&mut self, out: &mut Vec<CellOutput>) {
        if self.now.since(self.duties.last_promote) < PROMOTE_INTERVAL_MS {
            return;
        }
        self.duties.last_promote = self.now;
        let membership = &self.status.membership;
        if membership.is_joint() {
            return;
        }
        let Some(state) = &self.state else { return };
        let members = state.members();
        let replaced_voter = |learner: &NodeId| {
            let urls = &members.get(learner)?.peer_urls;
            let has_same_urls = |v: &&NodeId| members.get(v).is_some_and(|m| m.peer_urls == *urls);
            membership.voters.iter().find(has_same_urls).copied()
        };
        let ready = membership.learners.iter().find_map(|learner| {
            let old = replaced_voter(learner)?;
            let matched = self.status.matched.iter().find(|(id, _)| id == learner)?.1;
            (matched > 0 && matched + PROMOTE_LAG_MAX >= self.status.last)
                .then_some((*learner, old))
        });
        if let Some((new, old)) = ready {
            let change =
                Change { promote: [new].into(), remove: [old].into(), ..Change::default() };
            out.push(CellOutput::Event(CellEvent::AutoPromoted {
                member: new,
                replaces: Some(old),
            }));
            self.requests.push_internal_change(change, vec![Command::MemberRemove(old).encode()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cell::{CellInput, CellLimits};
    use crate::snapshot::tests::Member;
    use synod_consensus::Membership;

    /// A follower's clock jumps ahead, then a leader with a lagging clock commits a timestamp. The
    /// state's clock does not move, but the follower must still correct its own.
    #[test]
    fn stale_timestamp_still_corrects_follower_clock() {
        let mut duties = LeaderDuties::new(1_000, Tick(0));
        assert_eq!(duties.clock(Tick(4_000)), 5_000);
        duties.sync_clock(1_000, false, Tick(4_000));
        assert_eq!(duties.clock(Tick(4_000)), 5_000, "nothing was stamped");
        duties.on_stamp_applied();
        duties.sync_clock(1_000, false, Tick(4_000));
        assert_eq!(duties.clock(Tick(4_100)), 1_100);
        // The leader's own clock is not set back.
        duties.on_stamp_applied();
        duties.sync_clock(1_000, true, Tick(5_000));
        assert_eq!(duties.clock(Tick(5_000)), 2_000);
    }

    #[test]
    fn lease_time_pauses_while_renewal_is_impossible() {
        let mut duties = LeaderDuties::new(0, Tick(0));
        for now in (0..=1_000).step_by(100) {
            duties.account_elapsed(Tick(now), true, 150);
        }
        assert_eq!(duties.clock(Tick(1_000)), 1_000);
        duties.account_elapsed(Tick(9_000), false, 150);
        assert_eq!(duties.clock(Tick(9_000)), 1_000, "there was no leader");
        duties.account_elapsed(Tick(20_000), true, 150);
        assert_eq!(duties.clock(Tick(20_000)), 1_150, "its process stood still");
    }

    #[test]
    fn lease_time_waits_for_the_client_ports() {
        let limits = CellLimits { leases_paused: true, ..CellLimits::default() };
        let mut member = Member::with_config(NodeId(1), Membership::of_voters([NodeId(1)]), limits);
        let run_ten_seconds = |member: &mut Member| {
            for _ in 0..1_000 {
                member.now += 10;
                member.step(CellInput::Tick);
            }
            member.cell.lease_clock(Tick(member.now))
        };
        assert_eq!(run_ten_seconds(&mut member), 0);
        assert!(member.cell.is_leader());
        member.cell.resume_leases();
        assert_eq!(run_ten_seconds(&mut member), 10_000);
    }
}
