//! Preemption: chooses victims for a request that has a higher priority or is reclaiming its
//! queue's guaranteed share.

use crate::fair_share::QueueUsage;
use crate::machine::Demand;
use crate::pool::{Candidate, Claim, ResourcePool, ScratchMachine};
use crate::{PlacementRequest, Resources, RunningTask};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The minimum priority difference for preemption.
pub const PRIORITY_GAP: u8 = 10;

/// The cost of a set of victims: prefer low priorities, then few tasks, then young tasks, which
/// lose the least work.
type Cost = (u8, u64, usize, Reverse<u64>);

/// The victim search for one request.
struct VictimSearch<'a> {
    pool: &'a ResourcePool<'a>,
    shares: &'a QueueUsage<'a>,
    request: &'a PlacementRequest,
    /// Whether the request fits within its queue's guaranteed share.
    guaranteed: bool,
    /// Each job's number of tasks that are not already stopping.
    running_counts: BTreeMap<&'a str, u32>,
}

/// Returns the best node for the request, and the indexes of the tasks to preempt there.
pub(crate) fn find_victims(
    pool: &ResourcePool<'_>,
    shares: &QueueUsage<'_>,
    request: &PlacementRequest,
) -> Option<(Candidate, Vec<usize>)> {
    // A gang would need victims on several nodes, which end at different times.
    if request.tasks.len() != 1 {
        return None;
    }
    let demand = pool.demand(request);
    let guaranteed = shares.is_within_guarantee(&request.queue, &demand.amounts);
    if !guaranteed && request.priority < PRIORITY_GAP {
        return None;
    }
    let mut running_counts: BTreeMap<&str, u32> = BTreeMap::new();
    for running in pool.state.running.iter().filter(|running| !running.stopping) {
        *running_counts.entry(&running.job).or_default() += 1;
    }
    let search = VictimSearch { pool, shares, request, guaranteed, running_counts };
    let machines: BTreeMap<&str, usize> = (pool.state.offers.iter().enumerate())
        .map(|(node, offer)| (&*offer.node, pool.machine_of[node]))
        .collect();
    let mut candidates: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (number, running) in pool.state.running.iter().enumerate() {
        if let (true, Some(machine)) =
            (search.is_preemptible(running), machines.get(&*running.node))
        {
            candidates.entry(*machine).or_default().push(number);
        }
    }
    let mut best: Option<(Cost, Candidate, Vec<usize>)> = None;
    for node in demand.nodes.iter().copied() {
        let Some(candidates) = candidates.get(&pool.machine_of[node]) else { continue };
        let Some((spot, victims)) = search.minimal_victims(node, &demand, candidates) else {
            continue;
        };
        let cost = search.cost(&victims);
        if best.as_ref().is_none_or(|(least, ..)| cost < *least) {
            best = Some((cost, spot, victims));
        }
    }
    best.map(|(_, spot, victims)| (spot, victims))
}

impl VictimSearch<'_> {
    fn running(&self, index: usize) -> &RunningTask {
        &self.pool.state.running[index]
    }

    /// Returns whether a task, considered alone, could be preempted. Another queue never loses its
    /// guaranteed share, whatever the priority. An application preempts other applications' tasks
    /// only to reclaim the guaranteed share of the queue named after it.
    fn is_preemptible(&self, running: &RunningTask) -> bool {
        let PlacementRequest { application, queue, priority, .. } = self.request;
        let is_foreign = !application.is_empty() && running.application != *application;
        if is_foreign && queue != application {
            return false;
        }
        let is_lower_priority =
            !is_foreign && running.priority.saturating_add(PRIORITY_GAP) <= *priority;
        let may_preempt = if running.queue == self.request.queue {
            is_lower_priority
        } else {
            let is_borrowed = self.shares.is_borrowed(&running.queue, &running.allocation.amounts);
            is_borrowed && (is_lower_priority || self.guaranteed)
        };
        may_preempt && !running.stopping && !running.is_reservation
    }

    /// Returns candidates that can be preempted together without violating a job's
    /// `protected_tasks` or another queue's guarantee. Ordered by descending priority, then oldest
    /// first.
    fn compatible_victims(&self, candidates: &[usize]) -> Vec<usize> {
        let mut order = candidates.to_vec();
        order.sort_by_key(|n| (self.running(*n).priority, Reverse(self.running(*n).since)));
        let mut jobs: BTreeMap<&str, u32> = BTreeMap::new();
        let mut queues: BTreeMap<&str, Resources> = BTreeMap::new();
        order.retain(|n| {
            let running = self.running(*n);
            let preempted = jobs.entry(&running.job).or_default();
            let running_count = self.running_counts.get(&*running.job).copied().unwrap_or(0);
            let lost = queues.entry(&running.queue).or_default();
            let lost_with_task = lost.plus(&running.allocation.amounts);
            let is_same_queue = running.queue == self.request.queue;
            let can_preempt = running_count.saturating_sub(*preempted + 1)
                >= running.protected_tasks
                && (is_same_queue || self.shares.is_borrowed(&running.queue, &lost_with_task));
            if can_preempt {
                *preempted += 1;
                *lost = lost_with_task;
            }
            can_preempt
        });
        order.reverse();
        order
    }

    /// Finds a minimal set of victims: removes all candidates, then restores each, most important
    /// first, if the request still fits.
    fn minimal_victims(
        &self,
        node: usize,
        demand: &Demand<'_>,
        candidates: &[usize],
    ) -> Option<(Candidate, Vec<usize>)> {
        let machine = self.pool.machine_of[node];
        let free = self.pool.free.machines[machine].amounts;
        let freed = candidates
            .iter()
            .fold(free, |freed, n| freed.plus(&self.running(*n).allocation.amounts));
        if !freed.covers(&demand.amounts) {
            return None;
        }
        let order = self.compatible_victims(candidates);
        let mut scratch = ScratchMachine::new(self.pool, node);
        let claims: Vec<Claim> =
            order.iter().map(|n| self.pool.claim_of(machine, self.running(*n), None)).collect();
        claims.iter().for_each(|hold| scratch.release(hold));
        let mut assignment = scratch.try_fit(demand)?;
        let mut victims = Vec::new();
        for (number, hold) in order.into_iter().zip(&claims) {
            scratch.allocate(hold);
            match scratch.try_fit(demand) {
                Some(beside) => assignment = beside,
                None => {
                    scratch.release(hold);
                    victims.push(number);
                }
            }
        }
        Some((Candidate { node, assignment }, victims))
    }

    fn cost(&self, victims: &[usize]) -> Cost {
        let victim_tasks = || victims.iter().map(|n| self.running(*n));
        (
            victim_tasks().map(|v| v.priority).max().unwrap_or(0),
            victim_tasks().map(|v| u64::from(v.priority)).sum(),
            victims.len(),
            Reverse(victim_tasks().map(|v| v.since).min().unwrap_or(0)),
        )
    }
}
