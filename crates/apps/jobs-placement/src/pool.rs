//! Tracks free capacity during a scheduling round.

use crate::machine::{Assignment, Available, Demand, GpuDemand, Machine};
use crate::ranking::{Ranking, estimate_run_ms, rank_nodes};
use crate::spread::Spread;
use crate::{
    Allocation, ClusterState, Constraint, Gpu, GpuAllocation, PlacementRequest, Preferences,
    Resources, RunningTask,
};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Maximum cached node rankings.
const RANKINGS_MAX: usize = 64;

/// Free licences per pool, ordered by name.
#[derive(Clone)]
pub(crate) struct FreeLicences(pub Vec<u64>);

impl FreeLicences {
    fn allocate(&mut self, amounts: &[(usize, u64)]) {
        for (licence, count) in amounts {
            self.0[*licence] = self.0[*licence].saturating_sub(*count);
        }
    }

    fn release(&mut self, amounts: &[(usize, u64)]) {
        amounts.iter().for_each(|(licence, count)| self.0[*licence] += count);
    }

    /// Returns whether there are enough licences for `tasks` tasks.
    fn has_enough(&self, demand: &Demand<'_>, tasks: usize) -> bool {
        let available = |licence: &Option<usize>| licence.map_or(0, |licence| self.0[licence]);
        let is_available =
            |(l, count): &(_, u64)| available(l) >= count.saturating_mul(tasks as u64);
        demand.licences.iter().all(is_available)
    }
}

/// Free machine resources and licences.
#[derive(Clone)]
pub(crate) struct Capacity {
    pub machines: Vec<Available>,
    pub licences: FreeLicences,
}

/// An allocation and its latest end time.
pub(crate) struct Claim {
    machine: usize,
    assignment: Assignment,
    licences: Vec<(usize, u64)>,
    ends_ms: Option<u64>,
    /// The estimated end time.
    expected_end_ms: Option<u64>,
}

impl Capacity {
    fn allocate(&mut self, claim: &Claim) {
        self.machines[claim.machine].allocate(&claim.assignment);
        self.licences.allocate(&claim.licences);
    }

    fn release(&mut self, claim: &Claim) {
        self.machines[claim.machine].release(&claim.assignment);
        self.licences.release(&claim.licences);
    }
}

/// The backfill reservation for the first blocked request.
struct Backfill {
    at_ms: u64,
    /// Per machine, the resources available to tasks that run past `at_ms`.
    spare: BTreeMap<usize, Available>,
    licences: FreeLicences,
}

/// A scratch copy of one machine, for trying out the removal of tasks.
pub(crate) struct ScratchMachine<'a> {
    machine: &'a Machine<'a>,
    free: Available,
    licences: FreeLicences,
}

impl<'a> ScratchMachine<'a> {
    /// Copies the current state of a node's machine.
    pub fn new(pool: &'a ResourcePool<'a>, node: usize) -> ScratchMachine<'a> {
        let machine_index = pool.machine_of[node];
        let Capacity { machines, licences } = &pool.free;
        let free = machines[machine_index].clone();
        ScratchMachine { machine: &pool.machines[machine_index], free, licences: licences.clone() }
    }

    pub fn allocate(&mut self, claim: &Claim) {
        self.free.allocate(&claim.assignment);
        self.licences.allocate(&claim.licences);
    }

    pub fn release(&mut self, claim: &Claim) {
        self.free.release(&claim.assignment);
        self.licences.release(&claim.licences);
    }

    /// Returns the allocation one task would get, if it fits.
    pub fn try_fit(&self, demand: &Demand<'_>) -> Option<Assignment> {
        let has_licences = self.licences.has_enough(demand, 1);
        if has_licences { self.machine.choose(&self.free, None, demand) } else { None }
    }
}

/// A node where one task fits, with its allocation.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub node: usize,
    pub assignment: Assignment,
}

/// The cluster's capacity. Nodes are identified by their index in [`ClusterState::offers`].
pub(crate) struct ResourcePool<'a> {
    pub state: &'a ClusterState,
    /// The machine index of each node.
    pub machine_of: Vec<usize>,
    /// Node indexes by name.
    nodes: BTreeMap<&'a str, usize>,
    pub machines: Vec<Machine<'a>>,
    /// The names of the licence pools.
    pub licences: Vec<&'a str>,
    /// The capacity of the empty cluster.
    pub total: Capacity,
    pub free: Capacity,
    /// The distinct GPU kinds.
    gpu_kinds: Vec<&'a Gpu>,
    claims: Vec<Claim>,
    /// Each machine's allocations, as indexes in `claims`.
    claims_by_machine: Vec<Vec<usize>>,
    backfill: Option<Backfill>,
    rankings: RefCell<Vec<CachedRanking>>,
    pub spread: Spread,
}

/// A cached node ranking, shared by equivalent requests.
struct CachedRanking {
    constraints: Vec<Constraint>,
    preferences: Preferences,
    with_gpus: bool,
    ranking: Ranking,
}

impl CachedRanking {
    fn is_for(&self, request: &PlacementRequest) -> bool {
        self.with_gpus == request.requirements.gpus.is_some()
            && self.constraints == request.constraints
            && self.preferences == request.preferences
    }
}

impl<'a> ResourcePool<'a> {
    pub fn new(state: &'a ClusterState) -> ResourcePool<'a> {
        let mut machine_indexes: BTreeMap<&str, usize> = BTreeMap::new();
        let mut machine_of = Vec::new();
        let mut machines = Vec::new();
        let mut gpu_kinds = Vec::new();
        for offer in &state.offers {
            let next = machine_indexes.len();
            let number = *machine_indexes.entry(&offer.machine).or_insert(next);
            if number == next {
                machines.push(Machine::new(offer, &mut gpu_kinds));
            }
            machine_of.push(number);
        }
        let total = Capacity {
            machines: machines.iter().map(|machine| machine.total.clone()).collect(),
            licences: FreeLicences(state.licences.values().copied().collect()),
        };
        let licences = state.licences.keys().map(|name| &**name).collect();
        let free = total.clone();
        let claims = Vec::with_capacity(state.running.len());
        let claims_by_machine = vec![Vec::new(); machines.len()];
        let nodes = state.offers.iter().enumerate().map(|(n, offer)| (&*offer.node, n)).collect();
        let spread = Spread::new(state, &machine_of);
        let mut pool = ResourcePool {
            state,
            machine_of,
            nodes,
            machines,
            licences,
            total,
            free,
            gpu_kinds,
            claims,
            claims_by_machine,
            backfill: None,
            rankings: RefCell::default(),
            spread,
        };
        pool.allocate_settled();
        for running in &state.running {
            let node = pool.nodes.get(&*running.node).copied();
            if let Some(node) = node {
                pool.spread.add_running(node, running);
            }
            let ends_ms = if running.stopping {
                Some(state.now_ms)
            } else {
                running.ends_ms.map(|ends| ends.max(state.now_ms))
            };
            let node_machine = node.map(|node| pool.machine_of[node]);
            match node_machine.or_else(|| machine_indexes.get(&*running.machine).copied()) {
                Some(machine) => {
                    let claim = pool.claim_of(machine, running, ends_ms);
                    pool.allocate(claim);
                }
                // The machine is no longer offered, so only the cluster-wide licences need
                // accounting.
                None => {
                    let licences = pool.licences_of(&running.allocation.licences);
                    pool.free.licences.allocate(&licences);
                }
            }
        }
        pool
    }

    fn allocate_settled(&mut self) {
        let state = self.state;
        for (name, usage) in &state.settled.nodes {
            let Some(node) = self.nodes.get(name.as_str()).copied() else { continue };
            let machine = self.machine_of[node];
            self.free.machines[machine].allocate_settled(usage, self.machines[machine].gpus);
            self.spread.add_settled(node, usage);
        }
        let licences = self.licences_of(&state.settled.licences);
        self.free.licences.allocate(&licences);
    }

    fn licences_of(&self, licences: &BTreeMap<String, u64>) -> Vec<(usize, u64)> {
        let resolve = |(name, count): (&String, &u64)| Some((self.licence_index(name)?, *count));
        licences.iter().filter_map(resolve).collect()
    }

    fn licence_index(&self, name: &str) -> Option<usize> {
        self.licences.binary_search(&name).ok()
    }

    /// Converts a running task into its allocation on a machine.
    pub fn claim_of(&self, machine: usize, running: &RunningTask, ends_ms: Option<u64>) -> Claim {
        let gpus = self.machines[machine].gpus;
        // Skip GPUs that the machine no longer has.
        let resolve_gpu = |part: &GpuAllocation| {
            gpus.iter().position(|gpu| gpu.id == part.id).map(|gpu| (gpu, part.milli))
        };
        let allocation = &running.allocation;
        let assignment = Assignment {
            amounts: allocation.amounts,
            gpus: allocation.gpus.iter().filter_map(resolve_gpu).collect(),
            ports: allocation.ports.clone(),
        };
        let likely = running.expected_end_ms.map(|likely| likely.max(self.state.now_ms));
        let likely_ms = likely.into_iter().chain(ends_ms).min();
        let licences = self.licences_of(&allocation.licences);
        Claim { machine, assignment, licences, ends_ms, expected_end_ms: likely_ms }
    }

    /// Returns the total capacity of all machines.
    pub fn total_resources(&self) -> Resources {
        let machines = self.total.machines.iter();
        machines.fold(Resources::default(), |sum, machine| sum.plus(&machine.amounts))
    }

    /// Resolves a request's per-task needs for matching against many machines.
    pub fn demand<'b>(&self, request: &'b PlacementRequest) -> Demand<'b> {
        let requirements = &request.requirements;
        let gpus = requirements.gpus.as_ref().map(|need| GpuDemand {
            count: need.count as usize,
            milli: need.milli,
            kinds: self.gpu_kinds.iter().map(|gpu| need.accepts(gpu)).collect(),
        });
        let licences =
            requirements.licences.iter().map(|(name, count)| (self.licence_index(name), *count));
        let licences = licences.collect();
        let nodes = self.ranked_nodes(request);
        Demand { amounts: requirements.total(), gpus, ports: &requirements.ports, licences, nodes }
    }

    /// Returns the request's eligible nodes, best first.
    fn ranked_nodes(&self, request: &PlacementRequest) -> Rc<[usize]> {
        let ranking = self.base_ranking(request);
        if request.spread { self.spread.order(request, &ranking) } else { ranking.nodes }
    }

    fn base_ranking(&self, request: &PlacementRequest) -> Ranking {
        let mut rankings = self.rankings.borrow_mut();
        if let Some(cached) = rankings.iter().rev().find(|cached| cached.is_for(request)) {
            return cached.ranking.clone();
        }
        let ranking = rank_nodes(self.state, request);
        if rankings.len() < RANKINGS_MAX {
            rankings.push(CachedRanking {
                constraints: request.constraints.clone(),
                preferences: request.preferences.clone(),
                with_gpus: request.requirements.gpus.is_some(),
                ranking: ranking.clone(),
            });
        }
        ranking
    }

    fn allocate(&mut self, claim: Claim) {
        self.free.allocate(&claim);
        if let Some(backfill) = &mut self.backfill
            && claim.ends_ms.is_none_or(|ends| ends > backfill.at_ms)
        {
            if let Some(spare) = backfill.spare.get_mut(&claim.machine) {
                spare.allocate(&claim.assignment);
            }
            backfill.licences.allocate(&claim.licences);
        }
        self.claims_by_machine[claim.machine].push(self.claims.len());
        self.claims.push(claim);
    }

    fn ends_ms(&self, request: &PlacementRequest) -> Option<u64> {
        request.run_ms.map(|run| self.state.now_ms.saturating_add(run))
    }

    /// Places all tasks of the request by first fit.
    fn first_fit(
        &self,
        request: &PlacementRequest,
        demand: &Demand<'_>,
        free: &Capacity,
        backfill: Option<&Backfill>,
    ) -> Option<Vec<Candidate>> {
        let tasks = request.tasks.len();
        let has_licences = |licences: &FreeLicences| licences.has_enough(demand, tasks);
        if !has_licences(&free.licences)
            || !backfill.is_none_or(|backfill| has_licences(&backfill.licences))
        {
            return None;
        }
        let mut candidates = Vec::with_capacity(tasks);
        // The remaining resources of machines that already have tasks of this gang.
        let mut remaining: BTreeMap<usize, (Available, Option<Available>)> = BTreeMap::new();
        for node in demand.nodes.iter().copied() {
            let machine = self.machine_of[node];
            if !free.machines[machine].amounts.covers(&demand.amounts) {
                continue;
            }
            while candidates.len() < tasks {
                let (left, spare) = match remaining.get(&machine) {
                    Some((left, spare)) => (left, spare.as_ref()),
                    None => {
                        let spare = backfill.and_then(|backfill| backfill.spare.get(&machine));
                        (&free.machines[machine], spare)
                    }
                };
                let chosen = self.machines[machine].choose(left, spare, demand);
                let Some(taken) = chosen else { break };
                if candidates.len() + 1 < tasks {
                    let mut left = left.clone();
                    let mut spare = spare.cloned();
                    left.allocate(&taken);
                    spare.iter_mut().for_each(|spare| spare.allocate(&taken));
                    remaining.insert(machine, (left, spare));
                }
                candidates.push(Candidate { node, assignment: taken });
            }
            if candidates.len() == tasks {
                return Some(candidates);
            }
        }
        None
    }

    /// Finds where the request fits now without delaying the reservation.
    pub fn fits_now(&self, request: &PlacementRequest) -> Option<Vec<Candidate>> {
        self.fits_now_with_demand(request, &self.demand(request))
    }

    /// Finds where the request fits now among the nodes that hold its data.
    pub fn fits_data_local(&self, request: &PlacementRequest) -> Option<Vec<Candidate>> {
        let allowed = |node: &usize| {
            request.constraints.iter().all(|c| c.matches(&self.state.offers[*node].attributes))
        };
        let preferred =
            request.preferred_nodes.iter().filter_map(|name| self.nodes.get(&**name).copied());
        let nodes = preferred.filter(allowed).collect();
        self.fits_now_with_demand(request, &Demand { nodes, ..self.demand(request) })
    }

    fn fits_now_with_demand(
        &self,
        request: &PlacementRequest,
        demand: &Demand<'_>,
    ) -> Option<Vec<Candidate>> {
        let ends_ms = self.ends_ms(request);
        let would_delay =
            |backfill: &&Backfill| ends_ms.is_none_or(|ends_ms| ends_ms > backfill.at_ms);
        let backfill = self.backfill.as_ref().filter(would_delay);
        self.first_fit(request, demand, &self.free, backfill)
    }

    /// Returns whether the request fits in an empty cluster.
    pub fn ever_fits(&self, request: &PlacementRequest) -> bool {
        self.first_fit(request, &self.demand(request), &self.total, None).is_some()
    }

    /// Commits a placement, and returns each task's node and allocation.
    pub fn place(
        &mut self,
        request: &PlacementRequest,
        candidates: Vec<Candidate>,
    ) -> Vec<(usize, Allocation)> {
        let ends_ms = self.ends_ms(request);
        let licences = self.licences_of(&request.requirements.licences);
        candidates.iter().for_each(|spot| self.spread.add_placed(spot.node, request));
        let commit_candidate = |Candidate { node, assignment: taken }: Candidate| {
            let machine = self.machine_of[node];
            let id = |gpu: usize| self.machines[machine].gpus[gpu].id.clone();
            let gpu_allocation =
                |(gpu, milli): &(usize, u32)| GpuAllocation { id: id(*gpu), milli: *milli };
            let allocation = Allocation {
                amounts: taken.amounts,
                gpus: taken.gpus.iter().map(gpu_allocation).collect(),
                ports: taken.ports.clone(),
                licences: request.requirements.licences.clone(),
            };
            let licences = licences.clone();
            self.allocate(Claim {
                machine,
                assignment: taken,
                licences,
                ends_ms,
                expected_end_ms: ends_ms,
            });
            (node, allocation)
        };
        candidates.into_iter().map(commit_candidate).collect()
    }

    /// Returns the free capacity at `at_ms`, assuming nothing starts before then.
    fn free_at(&self, at_ms: u64) -> Capacity {
        let mut free = self.free.clone();
        let has_ended = |claim: &&Claim| claim.ends_ms.is_some_and(|ends| ends <= at_ms);
        self.claims.iter().filter(has_ended).for_each(|claim| free.release(claim));
        free
    }

    /// Finds the earliest time and placement at which the request fits. Returns `None` if it must
    /// wait for a task without a run time limit.
    pub fn earliest_fit(&self, request: &PlacementRequest) -> Option<(u64, Vec<Candidate>)> {
        let mut end_times: Vec<u64> =
            self.claims.iter().filter_map(|claim| claim.ends_ms).collect();
        end_times.sort_unstable();
        end_times.dedup();
        let demand = self.demand(request);
        let fit_at = |at_ms| self.first_fit(request, &demand, &self.free_at(at_ms), None);
        // Free capacity only grows over time, so binary search works.
        let at_ms = *end_times.get(end_times.partition_point(|at_ms| fit_at(*at_ms).is_none()))?;
        fit_at(at_ms).map(|fit_at| (at_ms, fit_at))
    }

    /// Finds the node where a single task would finish first, and its start time there.
    pub fn fastest(&self, request: &PlacementRequest) -> Option<(u64, Candidate)> {
        let demand = self.demand(request);
        let mut best: Option<(u64, u64, Candidate)> = None;
        // Nodes are ordered by ascending duration.
        for node in demand.nodes.iter().copied() {
            let run_ms = estimate_run_ms(&self.state.offers[node], &request.preferences);
            let soonest = self.state.now_ms.saturating_add(run_ms);
            if best.as_ref().is_some_and(|(ended, ..)| soonest >= *ended) {
                break;
            }
            let Some((at_ms, taken)) = self.estimate_start(node, &demand) else { continue };
            let finish_ms = at_ms.saturating_add(run_ms);
            if best.as_ref().is_none_or(|(least, ..)| finish_ms < *least) {
                best = Some((finish_ms, at_ms, Candidate { node, assignment: taken }));
            }
        }
        best.map(|(_, at_ms, spot)| (at_ms, spot))
    }

    /// Estimates when a task can start on a node, assuming nothing else starts first.
    fn estimate_start(&self, node: usize, demand: &Demand<'_>) -> Option<(u64, Assignment)> {
        let mut scratch = ScratchMachine::new(self, node);
        if let Some(taken) = scratch.try_fit(demand) {
            return Some((self.state.now_ms, taken));
        }
        let claims =
            self.claims_by_machine[self.machine_of[node]].iter().map(|claim| &self.claims[*claim]);
        let mut claims_by_end: Vec<(u64, &Claim)> =
            claims.filter_map(|claim| Some((claim.expected_end_ms?, claim))).collect();
        claims_by_end.sort_by_key(|(at_ms, _)| *at_ms);
        claims_by_end.into_iter().find_map(|(at_ms, claim)| {
            scratch.release(claim);
            scratch.try_fit(demand).map(|taken| (at_ms, taken))
        })
    }

    /// Reserves the candidates' resources for the request, starting at `at_ms`.
    pub fn reserve(&mut self, request: &PlacementRequest, at_ms: u64, candidates: &[Candidate]) {
        let Capacity { machines, mut licences } = self.free_at(at_ms);
        let mut spare: BTreeMap<usize, Available> = BTreeMap::new();
        for spot in candidates {
            let machine = self.machine_of[spot.node];
            spare
                .entry(machine)
                .or_insert_with(|| machines[machine].clone())
                .allocate(&spot.assignment);
            licences.allocate(&self.licences_of(&request.requirements.licences));
        }
        self.backfill = Some(Backfill { at_ms, spare, licences });
    }
}
