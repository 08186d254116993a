//! One scheduling round.

use crate::preempt::victims;
use crate::room::Room;
use crate::shares::Shares;
use crate::{Amounts, Holds, Request, State, Strategy};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum blocked requests per round for which a reservation or preemption is attempted. The rest
/// of a long queue waits until these are placed.
const LOOKS_MAX: usize = 64;

/// The placement of a request's tasks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// The index in [`State::waiting`].
    pub request: usize,
    /// Each task's node, as an index in [`State::offers`].
    pub nodes: Vec<usize>,
    /// Each task's allocation.
    pub holds: Vec<Holds>,
}

/// A preemption. The request starts once the victims have stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preemption {
    /// The index in [`State::waiting`].
    pub request: usize,
    /// The node, as an index in [`State::offers`].
    pub node: usize,
    /// The tasks to stop, as indexes in [`State::running`].
    pub victims: Vec<usize>,
}

/// A backfill reservation: the time by which a blocked request will fit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reservation {
    /// The index in [`State::waiting`].
    pub request: usize,
    /// The reserved start time.
    pub at_ms: u64,
    /// Each task's node, as an index in [`State::offers`].
    pub nodes: Vec<usize>,
}

/// The decisions of one round.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// The placements, in order.
    pub places: Vec<Place>,
    /// The preemptions.
    pub preemptions: Vec<Preemption>,
    /// The reservation for the first blocked request.
    pub reserved: Option<Reservation>,
}

/// The set of nodes to search.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// Only nodes that hold the request's data.
    Near,
    Anywhere,
}

/// Computes a scheduling round. Picks the queue with the smallest weighted share, then within it
/// the highest priority, then the oldest request. Stops at `tasks_max` tasks, though the first
/// request is never held back by that limit.
pub fn plan(state: &State, tasks_max: usize) -> Plan {
    let mut room = Room::new(state);
    let mut shares = Shares::new(state, room.all());
    let mut queues = queues(state);
    let mut plan = Plan::default();
    let (mut tasks, mut looks) = (0, 0);
    // Jobs with a task that did not fit. Their other tasks will not either, since capacity only
    // shrinks.
    let mut full: BTreeSet<&str> = BTreeSet::new();
    let mut placed = vec![false; state.waiting.len()];
    loop {
        let next = queues.iter_mut().filter(|(_, waiting)| !waiting.is_empty());
        // Ties go to the first queue by name.
        let Some((_, waiting)) = next.min_by_key(|(queue, _)| shares.order(queue)) else {
            return plan;
        };
        let Some((number, reach)) = waiting.pop_front() else { return plan };
        let request = &state.waiting[number];
        let is_one = request.tasks.len() == 1;
        if placed[number]
            || is_one && full.contains(&*request.job)
            || !shares.may_have(&request.queue, &in_all(request))
        {
            continue;
        }
        let spots = match reach {
            Reach::Near => room.fits_near(request),
            Reach::Anywhere if is_one && waits_by_choice(&mut room, &mut plan, number) => continue,
            Reach::Anywhere => room.fits_now(request),
        };
        if let Some(spots) = spots {
            tasks += spots.len();
            if tasks > tasks_max && !plan.places.is_empty() {
                return plan;
            }
            let (nodes, holds): (Vec<usize>, Vec<Holds>) =
                room.place(request, spots).into_iter().unzip();
            holds.iter().for_each(|holds| shares.add(&request.queue, &holds.amounts));
            plan.places.push(Place { request: number, nodes, holds });
            placed[number] = true;
            continue;
        }
        if reach == Reach::Near {
            continue;
        }
        if is_one {
            full.insert(&request.job);
        }
        if plan.reserved.is_none() && looks < LOOKS_MAX && room.ever_fits(request) {
            looks += 1;
            wait(&mut room, &shares, &mut plan, number);
        }
    }
}

/// Returns the total needs of all tasks in a request.
pub(crate) fn in_all(request: &Request) -> Amounts {
    let one = request.needs.total();
    request.tasks.iter().fold(Amounts::default(), |all, _| all.plus(&one))
}

/// Reserves a busy node for a `Fast` task that finishes sooner by waiting for it. A round has only
/// one reservation, so other such tasks start where they can.
fn waits_by_choice(room: &mut Room<'_>, plan: &mut Plan, number: usize) -> bool {
    let request = &room.state.waiting[number];
    if request.wishes.strategy != Strategy::Fast || plan.reserved.is_some() {
        return false;
    }
    match room.fastest(request) {
        Some((at_ms, spot)) if at_ms > room.state.now_ms => {
            let nodes = vec![spot.node];
            room.keep(request, at_ms, &[spot]);
            plan.reserved = Some(Reservation { request: number, at_ms, nodes });
            true
        }
        _ => false,
    }
}

/// Handles the first blocked request: reserves resources that are about to be freed, or else
/// preempts, or else reserves a later start.
fn wait(room: &mut Room<'_>, shares: &Shares<'_>, plan: &mut Plan, number: usize) {
    let request = &room.state.waiting[number];
    let earliest = room.earliest(request);
    let now_ms = room.state.now_ms;
    let soon = earliest.as_ref().is_some_and(|(at_ms, _)| *at_ms <= now_ms);
    if !soon && let Some((spot, victims)) = victims(room, shares, request) {
        let node = spot.node;
        // Reserve the victims' resources for this request.
        room.keep(request, now_ms, &[spot]);
        plan.reserved = Some(Reservation { request: number, at_ms: now_ms, nodes: vec![node] });
        plan.preemptions.push(Preemption { request: number, node, victims });
        return;
    }
    if let Some((at_ms, spots)) = earliest {
        room.keep(request, at_ms, &spots);
        let nodes = spots.iter().map(|spot| spot.node).collect();
        plan.reserved = Some(Reservation { request: number, at_ms, nodes });
    }
}

/// Returns each queue's request indexes in scheduling order. A job's tasks tie on age, so all try
/// their data-local nodes before any tries the others.
fn queues(state: &State) -> BTreeMap<&str, VecDeque<(usize, Reach)>> {
    let all = 0..state.waiting.len();
    let near = all.clone().filter(|n| !state.waiting[*n].near.is_empty()).map(|n| (n, Reach::Near));
    let mut order: Vec<(usize, Reach)> = near.chain(all.map(|n| (n, Reach::Anywhere))).collect();
    order.sort_by_key(|(n, reach)| {
        (Reverse(state.waiting[*n].priority), state.waiting[*n].since, *reach)
    });
    let mut queues: BTreeMap<&str, VecDeque<(usize, Reach)>> = BTreeMap::new();
    for (number, reach) in order {
        queues.entry(&state.waiting[number].queue).or_default().push_back((number, reach));
    }
    queues
}
