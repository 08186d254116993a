//! Spreads a service's instances over failure domains, and all services over the nodes.

use crate::ranking::Ranking;
use crate::settled::NodeUsage;
use crate::{ClusterState, PlacementRequest, RunningTask};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The attributes that name a node's failure domains. Nodes that lack the attribute share one
/// domain.
const ZONE: &str = "zone";
const RACK: &str = "rack";
/// A node with this many starting tasks ranks behind equal nodes with fewer. An empty node would
/// otherwise get every new instance until it has as many as the others.
const STARTING_MAX: u32 = 2;
/// A machine that a task would fill beyond this share of its memory ranks behind others.
const HIGH_WATER_PERCENT: u64 = 90;
/// Machines whose fullness lies in one such step rank by their numbers of tasks.
const FULLNESS_STEP_PERCENT: u64 = 5;

/// A node's failure domains, as indexes, and its load.
#[derive(Clone, Copy, Default)]
struct Node {
    machine: usize,
    zone: usize,
    rack: usize,
    tasks: u32,
    starting: u32,
    /// The memory that its machine offers, bytes.
    memory: u64,
}

/// How a node would suit a service's next instance.
pub(crate) struct Standing {
    /// The machines that have any of the service's other instances.
    pub machines: usize,
    pub on_machine: u32,
    pub in_zone: u32,
    pub is_above_mark: bool,
    pub is_overfull: bool,
}

/// The task counts and the memory that decide where the next instance of a service goes.
pub(crate) struct Spread {
    nodes: Vec<Node>,
    /// By machine, bytes.
    expected_memory: Vec<u64>,
    /// Task counts per node, for each job or set of siblings that is spread.
    jobs: BTreeMap<String, BTreeMap<usize, u32>>,
}

impl Spread {
    /// Creates empty counts. `machines` has the machine of each node.
    pub fn new(state: &ClusterState, machines: &[usize]) -> Spread {
        let mut zones = BTreeMap::new();
        let mut racks = BTreeMap::new();
        let mut nodes = Vec::new();
        for (offer, machine) in state.offers.iter().zip(machines) {
            let next = nodes.len();
            let zone: usize = *zones.entry(offer.attributes.get(ZONE)).or_insert(next);
            // Racks in different zones may have the same name.
            let rack: usize = *racks.entry((zone, offer.attributes.get(RACK))).or_insert(next);
            let memory = offer.total.memory;
            nodes.push(Node { machine: *machine, zone, rack, memory, ..Node::default() });
        }
        let mut jobs = BTreeMap::new();
        for request in state.pending.iter().filter(|request| request.spread) {
            if !jobs.contains_key(request.spread_key()) {
                jobs.insert(request.spread_key().to_owned(), BTreeMap::new());
            }
        }
        Spread { expected_memory: vec![0; nodes.len()], nodes, jobs }
    }

    pub fn add_settled(&mut self, node: usize, usage: &NodeUsage) {
        self.nodes[node].tasks += usage.tasks;
        self.nodes[node].starting += usage.starting;
        self.add_memory(node, usage.expected_memory);
    }

    pub fn add_running(&mut self, node: usize, task: &RunningTask) {
        if !task.stopping && !task.temporary {
            self.add(node, task.siblings.as_ref().unwrap_or(&task.job), task.starting);
            self.add_memory(node, task.expected_memory());
        }
    }

    /// Counts a task that this round has placed.
    pub fn add_placed(&mut self, node: usize, request: &PlacementRequest) {
        self.add(node, request.spread_key(), true);
        self.add_memory(node, request.expected_memory());
    }

    fn add(&mut self, node: usize, job: &str, is_starting: bool) {
        self.nodes[node].tasks += 1;
        self.nodes[node].starting += u32::from(is_starting);
        if let Some(nodes) = self.jobs.get_mut(job) {
            *nodes.entry(node).or_default() += 1;
        }
    }

    fn add_memory(&mut self, node: usize, bytes: u64) {
        let expected = &mut self.expected_memory[self.nodes[node].machine];
        *expected = expected.saturating_add(bytes);
    }

    /// Returns the memory that a machine's tasks are expected to need, bytes.
    pub fn expected_memory(&self, machine: usize) -> u64 {
        self.expected_memory[machine]
    }

    /// Returns how full a node's machine would be with one more task, in percent, rounded up.
    fn fullness(&self, request: &PlacementRequest, node: usize) -> u64 {
        let Node { machine, memory, .. } = self.nodes[node];
        let expected = self.expected_memory[machine].saturating_add(request.expected_memory());
        expected.saturating_mul(100).div_ceil(memory.max(1))
    }

    /// Counts a job's instances on each machine and node, and in each zone and rack.
    fn counts(&self, job: &str) -> Vec<[u32; 4]> {
        let mut counts = vec![[0_u32; 4]; self.nodes.len()];
        for (index, tasks) in self.jobs.get(job).into_iter().flatten() {
            let Node { machine, zone, rack, .. } = self.nodes[*index];
            for (level, domain) in [machine, *index, zone, rack].into_iter().enumerate() {
                counts[domain][level] += tasks;
            }
        }
        counts
    }

    pub fn standing(&self, request: &PlacementRequest, node: usize) -> Standing {
        let counts = self.counts(request.spread_key());
        let fullness = self.fullness(request, node);
        let Node { machine, zone, .. } = self.nodes[node];

        Standing {
            machines: machines_in(&counts),
            on_machine: counts[machine][0],
            in_zone: counts[zone][2],
            is_above_mark: fullness > HIGH_WATER_PERCENT,
            is_overfull: fullness > 100,
        }
    }

    /// Orders the eligible nodes for a job's next instance, best first.
    pub fn order(&self, request: &PlacementRequest, ranking: &Ranking) -> Rc<[usize]> {
        let counts = self.counts(request.spread_key());
        let survives_a_machine = machines_in(&counts) > 1;

        let mut order: Vec<usize> = (0..ranking.nodes.len()).collect();
        order.sort_by_cached_key(|position| {
            let index = ranking.nodes[*position];
            let rank = ranking.ranks[*position];
            let Node { machine, zone, rack, tasks, starting, .. } = self.nodes[index];
            let fullness = self.fullness(request, index);
            let excess = fullness.saturating_sub(HIGH_WATER_PERCENT);
            (
                survives_a_machine && excess > 0,
                (counts[machine][0], counts[index][1]),
                rank.preference,
                excess,
                (counts[zone][2], counts[rack][3]),
                (rank.is_slow, rank.wastes_gpus),
                (starting / STARTING_MAX, fullness / FULLNESS_STEP_PERCENT, tasks),
            )
        });
        order.into_iter().map(|position| ranking.nodes[position]).collect()
    }
}

fn machines_in(counts: &[[u32; 4]]) -> usize {
    counts.iter().filter(|count| count[0] > 0).count()
}
