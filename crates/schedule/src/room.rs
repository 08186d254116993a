//! Tracks free capacity during a scheduling round.

use crate::choice::{lasts_ms, order};
use crate::machine::{Machine, Rest, Taken, Wanted, WantedGpus};
use crate::{Amounts, Constraint, Gpu, GpuPart, Holds, Request, Running, State, Wishes};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Maximum cached node rankings.
const ORDERS_MAX: usize = 64;

/// Free licences per pool, ordered by name.
#[derive(Clone)]
pub(crate) struct Licences(pub Vec<u64>);

impl Licences {
    fn take(&mut self, all: &[(usize, u64)]) {
        for (licence, count) in all {
            self.0[*licence] = self.0[*licence].saturating_sub(*count);
        }
    }

    fn give(&mut self, all: &[(usize, u64)]) {
        all.iter().for_each(|(licence, count)| self.0[*licence] += count);
    }

    /// Returns whether there are enough licences for `tasks` tasks.
    fn enough(&self, wanted: &Wanted<'_>, tasks: usize) -> bool {
        let has = |licence: &Option<usize>| licence.map_or(0, |licence| self.0[licence]);
        let enough = |(l, count): &(_, u64)| has(l) >= count.saturating_mul(tasks as u64);
        wanted.licences.iter().all(enough)
    }
}

/// Free machine resources and licences.
#[derive(Clone)]
pub(crate) struct Free {
    pub machines: Vec<Rest>,
    pub licences: Licences,
}

/// An allocation and its latest end time.
pub(crate) struct Hold {
    machine: usize,
    taken: Taken,
    licences: Vec<(usize, u64)>,
    ends_ms: Option<u64>,
    /// The estimated end time.
    likely_ms: Option<u64>,
}

impl Free {
    fn take(&mut self, hold: &Hold) {
        self.machines[hold.machine].take(&hold.taken);
        self.licences.take(&hold.licences);
    }

    fn give(&mut self, hold: &Hold) {
        self.machines[hold.machine].give(&hold.taken);
        self.licences.give(&hold.licences);
    }
}

/// The backfill reservation for the first blocked request.
struct Kept {
    at_ms: u64,
    /// Per machine, the resources available to tasks that run past `at_ms`.
    spare: BTreeMap<usize, Rest>,
    licences: Licences,
}

/// A scratch copy of one machine, for trying out the removal of tasks.
pub(crate) struct Without<'a> {
    machine: &'a Machine<'a>,
    left: Rest,
    licences: Licences,
}

impl<'a> Without<'a> {
    /// Copies the current state of a node's machine.
    pub fn of(room: &'a Room<'a>, node: usize) -> Without<'a> {
        let number = room.machine[node];
        let Free { machines, licences } = &room.free;
        let left = machines[number].clone();
        Without { machine: &room.machines[number], left, licences: licences.clone() }
    }

    pub fn take(&mut self, hold: &Hold) {
        self.left.take(&hold.taken);
        self.licences.take(&hold.licences);
    }

    pub fn give(&mut self, hold: &Hold) {
        self.left.give(&hold.taken);
        self.licences.give(&hold.licences);
    }

    /// Returns the allocation one task would get, if it fits.
    pub fn fits(&self, wanted: &Wanted<'_>) -> Option<Taken> {
        let enough = self.licences.enough(wanted, 1);
        if enough { self.machine.choose(&self.left, None, wanted) } else { None }
    }
}

/// A node where one task fits, with its allocation.
#[derive(Clone)]
pub(crate) struct Spot {
    pub node: usize,
    pub taken: Taken,
}

/// The attribute that names a node's failure domain.
const RACK: &str = "rack";

/// The cluster's capacity. Nodes are identified by their index in [`State::offers`].
pub(crate) struct Room<'a> {
    pub state: &'a State,
    /// The machine of each node.
    pub machine: Vec<usize>,
    /// Node indexes by name.
    nodes: BTreeMap<&'a str, usize>,
    pub machines: Vec<Machine<'a>>,
    /// The names of the licence pools.
    pub licences: Vec<&'a str>,
    /// The capacity of the empty cluster.
    pub whole: Free,
    pub free: Free,
    /// The distinct GPU kinds.
    kinds: Vec<&'a Gpu>,
    holds: Vec<Hold>,
    /// Each machine's allocations, as indexes in `holds`.
    of_machine: Vec<Vec<usize>>,
    kept: Option<Kept>,
    orders: RefCell<Vec<Known>>,
    /// Task counts per node, for each job that is spread.
    spread: BTreeMap<String, BTreeMap<usize, u32>>,
}

/// A cached node ranking, shared by equivalent requests.
struct Known {
    constraints: Vec<Constraint>,
    wishes: Wishes,
    with_gpus: bool,
    nodes: Rc<[usize]>,
}

impl Known {
    fn is_for(&self, request: &Request) -> bool {
        self.with_gpus == request.needs.gpus.is_some()
            && self.constraints == request.constraints
            && self.wishes == request.wishes
    }
}

impl<'a> Room<'a> {
    pub fn new(state: &'a State) -> Room<'a> {
        let mut numbers: BTreeMap<&str, usize> = BTreeMap::new();
        let (mut machine, mut machines, mut kinds) = (Vec::new(), Vec::new(), Vec::new());
        for offer in &state.offers {
            let next = numbers.len();
            let number = *numbers.entry(&offer.machine).or_insert(next);
            if number == next {
                machines.push(Machine::new(offer, &mut kinds));
            }
            machine.push(number);
        }
        let whole = Free {
            machines: machines.iter().map(|machine| machine.whole.clone()).collect(),
            licences: Licences(state.licences.values().copied().collect()),
        };
        let licences = state.licences.keys().map(|name| &**name).collect();
        let (free, holds) = (whole.clone(), Vec::with_capacity(state.running.len()));
        let of_machine = vec![Vec::new(); machines.len()];
        let nodes = state.offers.iter().enumerate().map(|(n, offer)| (&*offer.node, n)).collect();
        let mut room = Room {
            state,
            machine,
            nodes,
            machines,
            licences,
            whole,
            free,
            kinds,
            holds,
            of_machine,
            kept: None,
            orders: RefCell::default(),
            spread: state
                .waiting
                .iter()
                .filter(|r| r.spread)
                .map(|r| (r.job.clone(), BTreeMap::new()))
                .collect(),
        };
        for running in &state.running {
            let node = room.nodes.get(&*running.node).copied();
            if let Some(node) = node.filter(|_| !running.leaving && !running.passing) {
                room.count(&running.job, node);
            }
            let ends_ms = match running.leaving {
                true => Some(state.now_ms),
                false => running.ends_ms.map(|ends| ends.max(state.now_ms)),
            };
            let of_node = node.map(|node| room.machine[node]);
            match of_node.or_else(|| numbers.get(&*running.machine).copied()) {
                Some(machine) => {
                    let hold = room.hold_of(machine, running, ends_ms);
                    room.take(hold);
                }
                // The machine is no longer offered, so only the cluster-wide licences need
                // accounting.
                None => {
                    let licences = room.licences_of(&running.holds.licences);
                    room.free.licences.take(&licences);
                }
            }
        }
        room
    }

    fn licences_of(&self, licences: &BTreeMap<String, u64>) -> Vec<(usize, u64)> {
        let known = |(name, count): (&String, &u64)| Some((self.licence(name)?, *count));
        licences.iter().filter_map(known).collect()
    }

    fn licence(&self, name: &str) -> Option<usize> {
        self.licences.binary_search(&name).ok()
    }

    /// Converts a running task into its allocation on a machine.
    pub fn hold_of(&self, machine: usize, running: &Running, ends_ms: Option<u64>) -> Hold {
        let all = self.machines[machine].gpus;
        // Skip GPUs that the machine no longer has.
        let part = |part: &GpuPart| {
            all.iter().position(|gpu| gpu.id == part.id).map(|gpu| (gpu, part.milli))
        };
        let holds = &running.holds;
        let taken = Taken {
            amounts: holds.amounts,
            gpus: holds.gpus.iter().filter_map(part).collect(),
            ports: holds.ports.clone(),
        };
        let likely = running.likely_ms.map(|likely| likely.max(self.state.now_ms));
        let likely_ms = likely.into_iter().chain(ends_ms).min();
        let licences = self.licences_of(&holds.licences);
        Hold { machine, taken, licences, ends_ms, likely_ms }
    }

    /// Returns the total capacity of all machines.
    pub fn all(&self) -> Amounts {
        let machines = self.whole.machines.iter();
        machines.fold(Amounts::default(), |all, machine| all.plus(&machine.amounts))
    }

    /// Resolves a request's per-task needs for matching against many machines.
    pub fn wanted<'b>(&self, request: &'b Request) -> Wanted<'b> {
        let needs = &request.needs;
        let gpus = needs.gpus.as_ref().map(|need| WantedGpus {
            count: need.count as usize,
            milli: need.milli,
            kinds: self.kinds.iter().map(|gpu| need.suits(gpu)).collect(),
        });
        let licences = needs.licences.iter().map(|(name, count)| (self.licence(name), *count));
        let (licences, nodes) = (licences.collect(), self.order(request));
        Wanted { amounts: needs.total(), gpus, ports: &needs.ports, licences, nodes }
    }

    /// Counts one more task of a job on a node, for spreading.
    fn count(&mut self, job: &str, node: usize) {
        if let Some(nodes) = self.spread.get_mut(job) {
            *nodes.entry(node).or_default() += 1;
        }
    }

    /// Returns the request's eligible nodes, best first.
    fn order(&self, request: &Request) -> Rc<[usize]> {
        let nodes = self.usual_order(request);
        let Some(has) = self.spread.get(&request.job).filter(|_| request.spread) else {
            return nodes;
        };
        let rack = |node: usize| self.state.offers[node].attributes.get(RACK);
        let mut racks: BTreeMap<&String, u32> = BTreeMap::new();
        for (node, tasks) in has {
            if let Some(rack) = rack(*node) {
                *racks.entry(rack).or_default() += tasks;
            }
        }
        let mut nodes = nodes.to_vec();
        nodes.sort_by_key(|node| (has.get(node), rack(*node).and_then(|rack| racks.get(rack))));
        nodes.into()
    }

    fn usual_order(&self, request: &Request) -> Rc<[usize]> {
        let mut orders = self.orders.borrow_mut();
        if let Some(known) = orders.iter().rev().find(|known| known.is_for(request)) {
            return known.nodes.clone();
        }
        let nodes: Rc<[usize]> = order(self.state, request).into();
        if orders.len() < ORDERS_MAX {
            orders.push(Known {
                constraints: request.constraints.clone(),
                wishes: request.wishes.clone(),
                with_gpus: request.needs.gpus.is_some(),
                nodes: nodes.clone(),
            });
        }
        nodes
    }

    fn take(&mut self, hold: Hold) {
        self.free.take(&hold);
        if let Some(kept) = &mut self.kept
            && hold.ends_ms.is_none_or(|ends| ends > kept.at_ms)
        {
            if let Some(spare) = kept.spare.get_mut(&hold.machine) {
                spare.take(&hold.taken);
            }
            kept.licences.take(&hold.licences);
        }
        self.of_machine[hold.machine].push(self.holds.len());
        self.holds.push(hold);
    }

    fn ends_ms(&self, request: &Request) -> Option<u64> {
        request.run_ms.map(|run| self.state.now_ms.saturating_add(run))
    }

    /// Places all tasks of the request by first fit.
    fn first_fit(
        &self,
        request: &Request,
        wanted: &Wanted<'_>,
        free: &Free,
        kept: Option<&Kept>,
    ) -> Option<Vec<Spot>> {
        let tasks = request.tasks.len();
        let enough = |licences: &Licences| licences.enough(wanted, tasks);
        if !enough(&free.licences) || !kept.is_none_or(|kept| enough(&kept.licences)) {
            return None;
        }
        let mut spots = Vec::with_capacity(tasks);
        // The remaining resources of machines that already have tasks of this gang.
        let mut shared: BTreeMap<usize, (Rest, Option<Rest>)> = BTreeMap::new();
        for node in wanted.nodes.iter().copied() {
            let number = self.machine[node];
            if !free.machines[number].amounts.has(&wanted.amounts) {
                continue;
            }
            while spots.len() < tasks {
                let (left, spare) = match shared.get(&number) {
                    Some((left, spare)) => (left, spare.as_ref()),
                    None => {
                        let spare = kept.and_then(|kept| kept.spare.get(&number));
                        (&free.machines[number], spare)
                    }
                };
                let chosen = self.machines[number].choose(left, spare, wanted);
                let Some(taken) = chosen else { break };
                if spots.len() + 1 < tasks {
                    let (mut left, mut spare) = (left.clone(), spare.cloned());
                    left.take(&taken);
                    spare.iter_mut().for_each(|spare| spare.take(&taken));
                    shared.insert(number, (left, spare));
                }
                spots.push(Spot { node, taken });
            }
            if spots.len() == tasks {
                return Some(spots);
            }
        }
        None
    }

    /// Finds where the request fits now without delaying the reservation.
    pub fn fits_now(&self, request: &Request) -> Option<Vec<Spot>> {
        self.fits_now_at(request, &self.wanted(request))
    }

    /// Finds where the request fits now among the nodes that hold its data.
    pub fn fits_near(&self, request: &Request) -> Option<Vec<Spot>> {
        let allowed = |node: &usize| {
            request.constraints.iter().all(|c| c.holds(&self.state.offers[*node].attributes))
        };
        let near = request.near.iter().filter_map(|name| self.nodes.get(&**name).copied());
        let nodes = near.filter(allowed).collect();
        self.fits_now_at(request, &Wanted { nodes, ..self.wanted(request) })
    }

    fn fits_now_at(&self, request: &Request, wanted: &Wanted<'_>) -> Option<Vec<Spot>> {
        let ends = self.ends_ms(request);
        let delays = |kept: &&Kept| ends.is_none_or(|ends| ends > kept.at_ms);
        let kept = self.kept.as_ref().filter(delays);
        self.first_fit(request, wanted, &self.free, kept)
    }

    /// Returns whether the request fits in an empty cluster.
    pub fn ever_fits(&self, request: &Request) -> bool {
        self.first_fit(request, &self.wanted(request), &self.whole, None).is_some()
    }

    /// Commits a placement, and returns each task's node and allocation.
    pub fn place(&mut self, request: &Request, spots: Vec<Spot>) -> Vec<(usize, Holds)> {
        let ends_ms = self.ends_ms(request);
        let licences = self.licences_of(&request.needs.licences);
        spots.iter().for_each(|spot| self.count(&request.job, spot.node));
        let place = |Spot { node, taken }: Spot| {
            let machine = self.machine[node];
            let id = |gpu: usize| self.machines[machine].gpus[gpu].id.clone();
            let part = |(gpu, milli): &(usize, u32)| GpuPart { id: id(*gpu), milli: *milli };
            let holds = Holds {
                amounts: taken.amounts,
                gpus: taken.gpus.iter().map(part).collect(),
                ports: taken.ports.clone(),
                licences: request.needs.licences.clone(),
            };
            let licences = licences.clone();
            self.take(Hold { machine, taken, licences, ends_ms, likely_ms: ends_ms });
            (node, holds)
        };
        spots.into_iter().map(place).collect()
    }

    /// Returns the free capacity at `at_ms`, assuming nothing starts before then.
    fn free_at(&self, at_ms: u64) -> Free {
        let mut free = self.free.clone();
        let over = |hold: &&Hold| hold.ends_ms.is_some_and(|ends| ends <= at_ms);
        self.holds.iter().filter(over).for_each(|hold| free.give(hold));
        free
    }

    /// Finds the earliest time and placement at which the request fits. Returns `None` if it must
    /// wait for a task without a run time limit.
    pub fn earliest(&self, request: &Request) -> Option<(u64, Vec<Spot>)> {
        let mut ends: Vec<u64> = self.holds.iter().filter_map(|hold| hold.ends_ms).collect();
        ends.sort_unstable();
        ends.dedup();
        let wanted = self.wanted(request);
        let spots = |at_ms| self.first_fit(request, &wanted, &self.free_at(at_ms), None);
        // Free capacity only grows over time, so binary search works.
        let at_ms = *ends.get(ends.partition_point(|at_ms| spots(*at_ms).is_none()))?;
        spots(at_ms).map(|spots| (at_ms, spots))
    }

    /// Finds the node where a single task would finish first, and its start time there.
    pub fn fastest(&self, request: &Request) -> Option<(u64, Spot)> {
        let wanted = self.wanted(request);
        let mut best: Option<(u64, u64, Spot)> = None;
        // Nodes are ordered by ascending duration.
        for node in wanted.nodes.iter().copied() {
            let lasts = lasts_ms(&self.state.offers[node], &request.wishes);
            let soonest = self.state.now_ms.saturating_add(lasts);
            if best.as_ref().is_some_and(|(ended, ..)| soonest >= *ended) {
                break;
            }
            let Some((at_ms, taken)) = self.begins_at(node, &wanted) else { continue };
            let ended = at_ms.saturating_add(lasts);
            if best.as_ref().is_none_or(|(least, ..)| ended < *least) {
                best = Some((ended, at_ms, Spot { node, taken }));
            }
        }
        best.map(|(_, at_ms, spot)| (at_ms, spot))
    }

    /// Estimates when a task can start on a node, assuming nothing else starts first.
    fn begins_at(&self, node: usize, wanted: &Wanted<'_>) -> Option<(u64, Taken)> {
        let mut without = Without::of(self, node);
        if let Some(taken) = without.fits(wanted) {
            return Some((self.state.now_ms, taken));
        }
        let holds = self.of_machine[self.machine[node]].iter().map(|hold| &self.holds[*hold]);
        let mut ends: Vec<(u64, &Hold)> =
            holds.filter_map(|hold| Some((hold.likely_ms?, hold))).collect();
        ends.sort_by_key(|(at_ms, _)| *at_ms);
        ends.into_iter().find_map(|(at_ms, hold)| {
            without.give(hold);
            without.fits(wanted).map(|taken| (at_ms, taken))
        })
    }

    /// Reserves these spots for the request from `at_ms` on.
    pub fn keep(&mut self, request: &Request, at_ms: u64, spots: &[Spot]) {
        let Free { machines, mut licences } = self.free_at(at_ms);
        let mut spare: BTreeMap<usize, Rest> = BTreeMap::new();
        for spot in spots {
            let machine = self.machine[spot.node];
            spare.entry(machine).or_insert_with(|| machines[machine].clone()).take(&spot.taken);
            licences.take(&self.licences_of(&request.needs.licences));
        }
        self.kept = Some(Kept { at_ms, spare, licences });
    }
}
