//! Preemption: chooses victims for a request that has a higher priority or is reclaiming its
//! queue's guaranteed share.

use crate::machine::Wanted;
use crate::room::{Hold, Room, Spot, Without};
use crate::shares::Shares;
use crate::{Amounts, Request, Running};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The minimum priority difference for preemption.
const PRIORITY_MORE: u8 = 10;

/// The cost of a set of victims: prefer low priorities, then few tasks, then young tasks, which
/// lose the least work.
type Harm = (u8, u64, usize, Reverse<u64>);

/// The victim search for one request.
struct Victims<'a> {
    room: &'a Room<'a>,
    shares: &'a Shares<'a>,
    request: &'a Request,
    /// Whether the request fits within its queue's guaranteed share.
    owed: bool,
    /// Each job's number of tasks that are not already stopping.
    run: BTreeMap<&'a str, u32>,
}

/// Returns the best node for the request, and the indexes of the tasks to preempt there.
pub(crate) fn victims(
    room: &Room<'_>,
    shares: &Shares<'_>,
    request: &Request,
) -> Option<(Spot, Vec<usize>)> {
    // A gang would need victims on several nodes, which end at different times.
    if request.tasks.len() != 1 {
        return None;
    }
    let wanted = room.wanted(request);
    let owed = shares.is_owed(&request.queue, &wanted.amounts);
    if !owed && request.priority < PRIORITY_MORE {
        return None;
    }
    let mut run: BTreeMap<&str, u32> = BTreeMap::new();
    for running in room.state.running.iter().filter(|running| !running.leaving) {
        *run.entry(&running.job).or_default() += 1;
    }
    let all = Victims { room, shares, request, owed, run };
    let machines: BTreeMap<&str, usize> = (room.state.offers.iter().enumerate())
        .map(|(node, offer)| (&*offer.node, room.machine[node]))
        .collect();
    let mut lesser: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (number, running) in room.state.running.iter().enumerate() {
        if let (true, Some(machine)) = (all.may_go(running), machines.get(&*running.node)) {
            lesser.entry(*machine).or_default().push(number);
        }
    }
    let mut best: Option<(Harm, Spot, Vec<usize>)> = None;
    for node in wanted.nodes.iter().copied() {
        let Some(lesser) = lesser.get(&room.machine[node]) else { continue };
        let Some((spot, victims)) = all.fewest(node, &wanted, lesser) else { continue };
        let harm = all.harm(&victims);
        if best.as_ref().is_none_or(|(least, ..)| harm < *least) {
            best = Some((harm, spot, victims));
        }
    }
    best.map(|(_, spot, victims)| (spot, victims))
}

impl Victims<'_> {
    fn running(&self, number: usize) -> &Running {
        &self.room.state.running[number]
    }

    /// Returns whether a task could be preempted on its own. Another queue never loses its
    /// guaranteed share, whatever the priority.
    fn may_go(&self, running: &Running) -> bool {
        let lesser = running.priority.saturating_add(PRIORITY_MORE) <= self.request.priority;
        let for_it = match running.queue == self.request.queue {
            true => lesser,
            false => {
                let lent = self.shares.has_lent(&running.queue, &running.holds.amounts);
                lent && (lesser || self.owed)
            }
        };
        for_it && !running.leaving && !running.grant
    }

    /// Returns candidates that can be preempted together without violating a job's `keeps` or
    /// another queue's guarantee. Ordered by descending priority, then oldest first.
    fn together(&self, lesser: &[usize]) -> Vec<usize> {
        let mut order = lesser.to_vec();
        order.sort_by_key(|n| (self.running(*n).priority, Reverse(self.running(*n).since)));
        let mut jobs: BTreeMap<&str, u32> = BTreeMap::new();
        let mut queues: BTreeMap<&str, Amounts> = BTreeMap::new();
        order.retain(|n| {
            let running = self.running(*n);
            let gone = jobs.entry(&running.job).or_default();
            let run = self.run.get(&*running.job).copied().unwrap_or(0);
            let lost = queues.entry(&running.queue).or_default();
            let with_it = lost.plus(&running.holds.amounts);
            let own = running.queue == self.request.queue;
            let goes = run.saturating_sub(*gone + 1) >= running.keeps
                && (own || self.shares.has_lent(&running.queue, &with_it));
            if goes {
                *gone += 1;
                *lost = with_it;
            }
            goes
        });
        order.reverse();
        order
    }

    /// Finds a minimal set of victims: removes all candidates, then restores each, most important
    /// first, if the request still fits.
    fn fewest(
        &self,
        node: usize,
        wanted: &Wanted<'_>,
        lesser: &[usize],
    ) -> Option<(Spot, Vec<usize>)> {
        let machine = self.room.machine[node];
        let left = self.room.free.machines[machine].amounts;
        let all = lesser.iter().fold(left, |all, n| all.plus(&self.running(*n).holds.amounts));
        if !all.has(&wanted.amounts) {
            return None;
        }
        let order = self.together(lesser);
        let mut without = Without::of(self.room, node);
        let holds: Vec<Hold> =
            order.iter().map(|n| self.room.hold_of(machine, self.running(*n), None)).collect();
        holds.iter().for_each(|hold| without.give(hold));
        let mut taken = without.fits(wanted)?;
        let mut victims = Vec::new();
        for (number, hold) in order.into_iter().zip(&holds) {
            without.take(hold);
            match without.fits(wanted) {
                Some(beside) => taken = beside,
                None => {
                    without.give(hold);
                    victims.push(number);
                }
            }
        }
        Some((Spot { node, taken }, victims))
    }

    fn harm(&self, victims: &[usize]) -> Harm {
        let all = || victims.iter().map(|n| self.running(*n));
        (
            all().map(|v| v.priority).max().unwrap_or(0),
            all().map(|v| u64::from(v.priority)).sum(),
            victims.len(),
            Reverse(all().map(|v| v.since).min().unwrap_or(0)),
        )
    }
}
