//! The leader's loops around the real decisions. A decision is written one tick after it is made, so
//! anything can happen in between.

use super::bugs::Bug;
use super::remedies::RemedyWrite;
use super::world::World;
use crate::model::releases::{Advance, Unrestricted, abandon, advance, submit};
use crate::model::scheduling::decide::{Transaction, decide};
use crate::model::scheduling::node_upkeep::node_upkeep;
use crate::model::scheduling::rebalance::{SETTLE_MS, rebalance, withdraw_failed_move};
use crate::model::state::keys;
use crate::model::state::node_state::RecordChange;
use crate::model::state::records::encode;
use crate::{JobEvent, JobSnapshot};
use synod_jobs_rules::standby::failover::FailoverWatch;
use synod_jobs_rules::standby::upkeep::standby_upkeep;

/// The time between two rounds for standbys, unless a failover is under way.
pub const ROUND_MS: u64 = 3_000;

#[derive(Clone, Default)]
pub struct Leader {
    pub watch: FailoverWatch,
    pub in_flight: Vec<Transaction>,
    /// The writes for standbys, and those that are held up. None arrives before `late_until_ms`.
    pub slow: Vec<Transaction>,
    pub remedies: Vec<RemedyWrite>,
    pub late_until_ms: u64,
    /// What the scheduler sees instead of the current keys.
    pub stale_view: Option<JobSnapshot>,
    pub last_round_ms: u64,
    offers: usize,
}

impl World {
    pub fn commit_decisions(&mut self) {
        if self.now_ms >= self.leader.late_until_ms {
            self.leader.in_flight.append(&mut self.leader.slow);
        }

        for txn in std::mem::take(&mut self.leader.in_flight) {
            if self.store.write(&txn.conditions, txn.changes) {
                txn.events.iter().for_each(|event| self.trace(format_args!("{event:?}")));
                txn.events.iter().for_each(|event| self.check_move(event));
            }
        }
    }

    fn check_move(&self, event: &JobEvent) {
        let JobEvent::Rebalanced { job, .. } = event else { return };
        let view = &self.store.view;
        let marks = view.grants.values().filter_map(|grant| grant.record.rebalancing.as_ref());
        let moving = marks.filter(|marked| marked.is_active());

        assert_eq!(moving.count(), 1, "several instances move at once");
        assert!(view.serving_counts()[job] > 0, "the last serving instance of {job} stops");
        assert!(view.jobs[job].record.job.volumes.is_empty(), "a volume moves for balance");
    }

    pub fn lead(&mut self) {
        for (node, _, change) in node_upkeep(&self.store.view, self.now_ms, 0).changes {
            if let RecordChange::MarkLost(record) = change {
                self.store.put(keys::node(&node), encode(&record), 0);
            }
        }

        let view = &self.store.view;
        let mut txns = decide(self.leader.stale_view.as_ref().unwrap_or(view), self.now_ms);
        for (application, target) in &view.targets {
            if target.record.needs_leader() {
                txns.extend(self.advance_release(application).unwrap_or_default());
            }
        }
        self.leader.in_flight.extend(txns);

        self.balance();
        self.tend_remedies();

        let offers = self.store.view.offers.len();
        let has_loss = std::mem::replace(&mut self.leader.offers, offers) > offers;
        let is_due = self.now_ms >= self.leader.last_round_ms + ROUND_MS;
        if has_loss || is_due || self.leader.watch.is_urgent() {
            self.tend_standbys();
        }
    }

    fn balance(&mut self) {
        let view = &self.store.view;
        self.leader.in_flight.extend(withdraw_failed_move(view, self.now_ms));

        // A round is costly, so it is left out while only instances with volumes have siblings.
        let mut jobs = view.jobs.values().map(|stored| &stored.record.job);
        if jobs.any(|job| job.is_service && job.count > 1 && job.volumes.is_empty()) {
            // Nothing has to settle first, so that the moves fall among the other operations.
            self.leader.in_flight.extend(rebalance(view, &|_| false, self.now_ms + SETTLE_MS));
        }
    }

    fn advance_release(&self, application: &str) -> Option<Vec<Transaction>> {
        let next = self.store.with_cluster(self.now_ms, |cluster| advance(cluster, application));
        match next.transpose()? {
            Ok(Advance::Commit(txn) | Advance::Finish(_, txn)) => Some(vec![txn]),
            Ok(Advance::Undo(request)) => self.store.with_cluster(self.now_ms, |cluster| {
                let submitted = submit(cluster, (&request, 0), &Unrestricted, &|_| Ok(None));
                Some(submitted.expect("the release of a rollback with data").transactions)
            }),
            Err(error) => {
                abandon(&self.store.view, application, &error.to_string()).map(|txn| vec![txn])
            }
        }
    }

    fn tend_standbys(&mut self) {
        let view = &self.store.view;
        let leader = &mut self.leader;
        leader.last_round_ms = self.now_ms;

        // The leader's monotonic clock runs 5% fast.
        leader.slow.extend(match self.bug {
            None => leader.watch.round(view, self.now_ms, self.now_ms * 105 / 100),
            Some(bug) => Bug::round(bug, &mut leader.watch, view.clone(), self.now_ms),
        });
        leader.slow.extend(standby_upkeep(view, self.now_ms));
    }
}
