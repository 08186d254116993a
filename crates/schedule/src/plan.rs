//! A turn of the scheduler.

use crate::preempt::victims;
use crate::room::Room;
use crate::shares::Shares;
use crate::{Amounts, Holds, Request, State, Strategy};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// For so many that do not fit a turn looks when they will, or who could make room: the others
/// of a long queue are looked at when these have a place.
const LOOKS_MAX: usize = 64;

/// A request's tasks begin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// Its place in [`State::waiting`].
    pub request: usize,
    /// The node of each of its tasks, by its place in [`State::offers`].
    pub nodes: Vec<usize>,
    /// What each of them gets there.
    pub holds: Vec<Holds>,
}

/// Tasks make room for a request, which begins when they have ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preemption {
    /// Its place in [`State::waiting`].
    pub request: usize,
    /// Where, by its place in [`State::offers`].
    pub node: usize,
    /// The tasks that end, by their places in [`State::running`].
    pub victims: Vec<usize>,
}

/// From when on there is room for a request that waits, at the latest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reservation {
    /// Its place in [`State::waiting`].
    pub request: usize,
    /// When.
    pub at_ms: u64,
    /// The node of each of its tasks, by its place in [`State::offers`].
    pub nodes: Vec<usize>,
}

/// What was decided.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// What begins now, in this order.
    pub places: Vec<Place>,
    /// Who makes room for whom.
    pub preemptions: Vec<Preemption>,
    /// The first that has to wait.
    pub reserved: Option<Reservation>,
}

/// Where a place is looked for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// At the nodes that have the request's data.
    Near,
    Anywhere,
}

/// Decides what begins: the queue with the smallest share for its weight comes next, in it the
/// greatest priority, then who waits longest. At most so many tasks are placed; the rest waits for
/// the next turn.
pub fn plan(state: &State, tasks_max: usize) -> Plan {
    let mut room = Room::new(state);
    let mut shares = Shares::new(state, room.all());
    let mut queues = queues(state);
    let mut plan = Plan::default();
    let (mut tasks, mut looks) = (0, 0);
    // Their other tasks fit no better: room only shrinks.
    let mut full: BTreeSet<&str> = BTreeSet::new();
    let mut placed = vec![false; state.waiting.len()];
    loop {
        let next = queues.iter_mut().filter(|(_, waiting)| !waiting.is_empty());
        // Of equal shares the first by name.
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

/// What all tasks of a request need together.
pub(crate) fn in_all(request: &Request) -> Amounts {
    let one = request.needs.total();
    request.tasks.iter().fold(Amounts::default(), |all, _| all.plus(&one))
}

/// A task that wants to have ended soon may do so by waiting for another node than one that has
/// room: its place there is kept. That is done for one at a time; others begin where they can.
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

/// The first that does not fit: it gets what is free soon anyway, or others make room for it,
/// or it gets a time.
fn wait(room: &mut Room<'_>, shares: &Shares<'_>, plan: &mut Plan, number: usize) {
    let request = &room.state.waiting[number];
    let earliest = room.earliest(request);
    let now_ms = room.state.now_ms;
    let soon = earliest.as_ref().is_some_and(|(at_ms, _)| *at_ms <= now_ms);
    if !soon && let Some((spot, victims)) = victims(room, shares, request) {
        let node = spot.node;
        // What they leave is for this request alone.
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

/// What waits in each queue, by its place in the state, the next one first. The tasks of a job wait
/// equally long: all of them are tried beside their data before any is tried elsewhere.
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
