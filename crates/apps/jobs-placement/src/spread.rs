//! Spreads a service's instances over failure domains, and all services over the nodes.

use crate::ranking::Ranking;
use crate::settled::NodeUsage;
use crate::{ClusterState, RunningTask};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The attributes that name a node's failure domains. Nodes that lack the attribute share one
/// domain.
const ZONE: &str = "zone";
const RACK: &str = "rack";
/// A node with this many starting tasks ranks behind equal nodes with fewer. An empty node would
/// otherwise get every new instance until it has as many as the others.
const STARTING_MAX: u32 = 2;

/// A node's failure domains, as indexes, and its load.
#[derive(Clone, Copy, Default)]
struct Node {
    machine: usize,
    zone: usize,
    rack: usize,
    tasks: u32,
    starting: u32,
}

/// The task counts that decide where the next instance of a service goes.
pub(crate) struct Spread {
    nodes: Vec<Node>,
    /// Task counts per node, for each job that is spread.
    jobs: BTreeMap<String, BTreeMap<usize, u32>>,
}

impl Spread {
    /// Creates empty counts. `machines` has the machine of each node.
    pub fn new(state: &ClusterState, machines: &[usize]) -> Spread {
        let (mut zones, mut racks, mut nodes) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for (offer, machine) in state.offers.iter().zip(machines) {
            let next = nodes.len();
            let zone: usize = *zones.entry(offer.attributes.get(ZONE)).or_insert(next);
            // Racks in different zones may have the same name.
            let rack: usize = *racks.entry((zone, offer.attributes.get(RACK))).or_insert(next);
            nodes.push(Node { machine: *machine, zone, rack, ..Node::default() });
        }
        let mut jobs = BTreeMap::new();
        for request in state.pending.iter().filter(|request| request.spread) {
            if !jobs.contains_key(&request.job) {
                jobs.insert(request.job.clone(), BTreeMap::new());
            }
        }
        Spread { nodes, jobs }
    }

    pub fn add_settled(&mut self, node: usize, usage: &NodeUsage) {
        self.nodes[node].tasks += usage.tasks;
        self.nodes[node].starting += usage.starting;
    }

    pub fn add_running(&mut self, node: usize, task: &RunningTask) {
        if !task.stopping && !task.temporary {
            self.add(node, &task.job, task.starting);
        }
    }

    /// Counts one more task of a job on a node.
    pub fn add(&mut self, node: usize, job: &str, is_starting: bool) {
        self.nodes[node].tasks += 1;
        self.nodes[node].starting += u32::from(is_starting);
        if let Some(nodes) = self.jobs.get_mut(job) {
            *nodes.entry(node).or_default() += 1;
        }
    }

    /// Orders the eligible nodes for a job's next instance, best first.
    pub fn order(&self, job: &str, ranking: &Ranking) -> Rc<[usize]> {
        // The job's instances on each machine and node, and in each zone and rack.
        let mut counts = vec![[0_u32; 4]; self.nodes.len()];
        for (index, tasks) in self.jobs.get(job).into_iter().flatten() {
            let Node { machine, zone, rack, .. } = self.nodes[*index];
            for (level, domain) in [machine, *index, zone, rack].into_iter().enumerate() {
                counts[domain][level] += tasks;
            }
        }
        let mut order: Vec<usize> = (0..ranking.nodes.len()).collect();
        order.sort_by_cached_key(|position| {
            let (index, rank) = (ranking.nodes[*position], ranking.ranks[*position]);
            let Node { machine, zone, rack, tasks, starting } = self.nodes[index];
            (
                (counts[machine][0], counts[index][1]),
                rank.preference,
                (counts[zone][2], counts[rack][3]),
                (rank.is_slow, rank.wastes_gpus),
                (starting / STARTING_MAX, tasks),
            )
        });
        order.into_iter().map(|position| ranking.nodes[position]).collect()
    }
}
