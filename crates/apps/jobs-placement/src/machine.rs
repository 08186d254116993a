//! Resource accounting and GPU and port assignment on one machine.

use crate::settled::NodeUsage;
use crate::{Gpu, Offer, Resources};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

/// A machine's free resources.
#[derive(Clone, Default, Debug)]
pub(crate) struct Available {
    pub amounts: Resources,
    /// Free thousandths of each GPU, in the machine's order.
    pub gpus: Vec<u32>,
    /// Ports in use.
    ports: BTreeSet<u16>,
    /// The ports of settled tasks, for each node of the machine.
    settled_ports: Vec<Arc<BTreeSet<u16>>>,
}

/// A task's allocation on a machine.
#[derive(Clone, Default, Debug)]
pub(crate) struct Assignment {
    pub amounts: Resources,
    /// Pairs of GPU index and thousandths.
    pub gpus: Vec<(usize, u32)>,
    pub ports: Vec<u16>,
}

impl Available {
    pub fn is_taken(&self, port: u16) -> bool {
        self.ports.contains(&port) || self.settled_ports.iter().any(|ports| ports.contains(&port))
    }

    /// Subtracts what the settled tasks of one node use. `gpus` are the machine's.
    pub fn allocate_settled(&mut self, usage: &NodeUsage, gpus: &[Gpu]) {
        self.amounts = self.amounts.minus(&usage.amounts);
        for (free, gpu) in self.gpus.iter_mut().zip(gpus) {
            *free = free.saturating_sub(usage.gpus.get(&gpu.id).copied().unwrap_or(0));
        }
        self.settled_ports.push(usage.ports.clone());
    }

    pub fn allocate(&mut self, assignment: &Assignment) {
        self.amounts = self.amounts.minus(&assignment.amounts);
        for (gpu, milli) in &assignment.gpus {
            self.gpus[*gpu] = self.gpus[*gpu].saturating_sub(*milli);
        }
        self.ports.extend(&assignment.ports);
    }

    pub fn release(&mut self, assignment: &Assignment) {
        self.amounts = self.amounts.plus(&assignment.amounts);
        for (gpu, milli) in &assignment.gpus {
            self.gpus[*gpu] += milli;
        }
        self.ports.retain(|port| !assignment.ports.contains(port));
    }
}

/// A task's needs, with names resolved once for all machines.
pub(crate) struct Demand<'a> {
    pub amounts: Resources,
    pub gpus: Option<GpuDemand>,
    pub ports: &'a [Option<u16>],
    /// Pairs of pool index (`None` for an unknown pool) and count.
    pub licences: Vec<(Option<usize>, u64)>,
    /// The eligible nodes, best first.
    pub nodes: Rc<[usize]>,
}

pub(crate) struct GpuDemand {
    pub count: usize,
    pub milli: u32,
    /// Whether each GPU kind is acceptable.
    pub kinds: Vec<bool>,
}

/// A machine's capacity.
pub(crate) struct Machine<'a> {
    /// The free resources when the machine is empty.
    pub total: Available,
    pub gpus: &'a [Gpu],
    /// The kind of each GPU.
    kinds: Vec<usize>,
    /// The dynamic port range, inclusive.
    ports: (u16, u16),
}

impl<'a> Machine<'a> {
    /// Builds a machine from a node's offer. `kinds` collects the cluster's distinct combinations
    /// of GPU model and memory.
    pub fn new(offer: &'a Offer, kinds: &mut Vec<&'a Gpu>) -> Machine<'a> {
        let kind = |gpu: &'a Gpu| {
            let is_same_kind = |kind: &&Gpu| kind.model == gpu.model && kind.memory == gpu.memory;
            kinds.iter().position(is_same_kind).unwrap_or_else(|| {
                kinds.push(gpu);
                kinds.len() - 1
            })
        };
        let gpus = vec![crate::WHOLE_GPU; offer.gpus.len()];
        let amounts = Resources { gpus: 1_000 * gpus.len() as u64, ..offer.total };
        Machine {
            total: Available { amounts, gpus, ..Available::default() },
            gpus: &offer.gpus,
            kinds: offer.gpus.iter().map(kind).collect(),
            ports: offer.ports,
        }
    }

    /// Picks an allocation that fits both `free` and `spare`, the resources a reservation leaves
    /// over. Returns `None` if there is none.
    pub fn choose(
        &self,
        free: &Available,
        spare: Option<&Available>,
        demand: &Demand<'_>,
    ) -> Option<Assignment> {
        let has_capacity = |rest: &Available| rest.amounts.covers(&demand.amounts);
        if !has_capacity(free) || !spare.is_none_or(has_capacity) {
            return None;
        }
        let gpus = match &demand.gpus {
            Some(gpus) => self.choose_gpus(free, spare, gpus)?,
            None => Vec::new(),
        };
        let ports = self.choose_ports(free, spare, demand.ports)?;
        Some(Assignment { amounts: demand.amounts, gpus, ports })
    }

    /// Counts the suitable GPUs with enough free capacity.
    pub fn count_fitting_gpus(&self, free: &Available, demand: &GpuDemand) -> usize {
        self.fitting_gpus(free, None, demand).count()
    }

    fn fitting_gpus<'b>(
        &'b self,
        free: &'b Available,
        spare: Option<&'b Available>,
        demand: &'b GpuDemand,
    ) -> impl Iterator<Item = usize> + 'b {
        let milli = demand.milli;
        let has_capacity = move |rest: &Available, gpu: usize| rest.gpus[gpu] >= milli;
        (0..self.kinds.len()).filter(move |gpu| {
            let is_suitable = demand.kinds[self.kinds[*gpu]];
            is_suitable
                && has_capacity(free, *gpu)
                && spare.is_none_or(|spare| has_capacity(spare, *gpu))
        })
    }

    /// Picks the fullest GPUs that fit, saving empty ones for tasks that need a whole GPU.
    fn choose_gpus(
        &self,
        free: &Available,
        spare: Option<&Available>,
        demand: &GpuDemand,
    ) -> Option<Vec<(usize, u32)>> {
        if self.fitting_gpus(free, spare, demand).count() < demand.count {
            return None;
        }
        let mut gpus: Vec<usize> = self.fitting_gpus(free, spare, demand).collect();
        gpus.sort_by_key(|gpu| free.gpus[*gpu]);
        gpus.truncate(demand.count);
        gpus.sort_unstable();
        Some(gpus.into_iter().map(|gpu| (gpu, demand.milli)).collect())
    }

    /// Counts the free dynamic ports.
    pub fn free_ports(&self, free: &Available) -> u64 {
        self.dynamic_ports().filter(|port| !free.is_taken(*port)).count() as u64
    }

    fn dynamic_ports(&self) -> impl Iterator<Item = u16> {
        // There is no port 0.
        self.ports.0.max(1)..=self.ports.1
    }

    fn choose_ports(
        &self,
        free: &Available,
        spare: Option<&Available>,
        demand: &[Option<u16>],
    ) -> Option<Vec<u16>> {
        let is_taken =
            |port: &u16| free.is_taken(*port) || spare.is_some_and(|spare| spare.is_taken(*port));
        let is_requested = |port: &u16| demand.contains(&Some(*port));
        if demand.iter().flatten().any(is_taken) {
            return None;
        }
        let mut free_ports =
            self.dynamic_ports().filter(|port| !is_taken(port) && !is_requested(port));
        demand.iter().map(|port| port.or_else(|| free_ports.next())).collect()
    }
}
