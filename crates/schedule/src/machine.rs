//! Resource accounting and GPU and port assignment on one machine.

use crate::{Amounts, Gpu, Offer};
use std::collections::BTreeSet;
use std::rc::Rc;

/// A machine's free resources.
#[derive(Clone, Default, Debug)]
pub(crate) struct Rest {
    pub amounts: Amounts,
    /// Free thousandths of each GPU, in the machine's order.
    pub gpus: Vec<u32>,
    /// Ports in use.
    pub ports: BTreeSet<u16>,
}

/// A task's allocation on a machine.
#[derive(Clone, Default, Debug)]
pub(crate) struct Taken {
    pub amounts: Amounts,
    /// Pairs of GPU index and thousandths.
    pub gpus: Vec<(usize, u32)>,
    pub ports: Vec<u16>,
}

impl Rest {
    pub fn take(&mut self, taken: &Taken) {
        self.amounts = self.amounts.minus(&taken.amounts);
        for (gpu, milli) in &taken.gpus {
            self.gpus[*gpu] = self.gpus[*gpu].saturating_sub(*milli);
        }
        self.ports.extend(&taken.ports);
    }

    pub fn give(&mut self, taken: &Taken) {
        self.amounts = self.amounts.plus(&taken.amounts);
        for (gpu, milli) in &taken.gpus {
            self.gpus[*gpu] += milli;
        }
        self.ports.retain(|port| !taken.ports.contains(port));
    }
}

/// A task's needs, with names resolved once for all machines.
pub(crate) struct Wanted<'a> {
    pub amounts: Amounts,
    pub gpus: Option<WantedGpus>,
    pub ports: &'a [Option<u16>],
    /// Pairs of pool index (`None` for an unknown pool) and count.
    pub licences: Vec<(Option<usize>, u64)>,
    /// The eligible nodes, best first.
    pub nodes: Rc<[usize]>,
}

pub(crate) struct WantedGpus {
    pub count: usize,
    pub milli: u32,
    /// Whether each GPU kind is acceptable.
    pub kinds: Vec<bool>,
}

/// A machine's capacity.
pub(crate) struct Machine<'a> {
    /// The free resources when the machine is empty.
    pub whole: Rest,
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
            let same = |kind: &&Gpu| kind.model == gpu.model && kind.memory == gpu.memory;
            kinds.iter().position(same).unwrap_or_else(|| {
                kinds.push(gpu);
                kinds.len() - 1
            })
        };
        let gpus = vec![crate::WHOLE; offer.gpus.len()];
        let amounts = Amounts { gpus: 1_000 * gpus.len() as u64, ..offer.total };
        Machine {
            whole: Rest { amounts, gpus, ports: BTreeSet::new() },
            gpus: &offer.gpus,
            kinds: offer.gpus.iter().map(kind).collect(),
            ports: offer.ports,
        }
    }

    /// Picks an allocation that fits both `left` and `spare`, the resources a reservation leaves
    /// over. Returns `None` if there is none.
    pub fn choose(&self, left: &Rest, spare: Option<&Rest>, wanted: &Wanted<'_>) -> Option<Taken> {
        let fits = |rest: &Rest| rest.amounts.has(&wanted.amounts);
        if !fits(left) || !spare.is_none_or(fits) {
            return None;
        }
        let gpus = match &wanted.gpus {
            Some(gpus) => self.choose_gpus(left, spare, gpus)?,
            None => Vec::new(),
        };
        let ports = self.choose_ports(left, spare, wanted.ports)?;
        Some(Taken { amounts: wanted.amounts, gpus, ports })
    }

    /// Counts the suitable GPUs with enough free capacity.
    pub fn gpus_with_room(&self, left: &Rest, wanted: &WantedGpus) -> usize {
        self.fitting(left, None, wanted).count()
    }

    fn fitting<'b>(
        &'b self,
        left: &'b Rest,
        spare: Option<&'b Rest>,
        wanted: &'b WantedGpus,
    ) -> impl Iterator<Item = usize> + 'b {
        let milli = wanted.milli;
        let has = move |rest: &Rest, gpu: usize| rest.gpus[gpu] >= milli;
        (0..self.kinds.len()).filter(move |gpu| {
            let suits = wanted.kinds[self.kinds[*gpu]];
            suits && has(left, *gpu) && spare.is_none_or(|spare| has(spare, *gpu))
        })
    }

    /// Picks the fullest GPUs that fit, saving empty ones for tasks that need a whole GPU.
    fn choose_gpus(
        &self,
        left: &Rest,
        spare: Option<&Rest>,
        wanted: &WantedGpus,
    ) -> Option<Vec<(usize, u32)>> {
        if self.fitting(left, spare, wanted).count() < wanted.count {
            return None;
        }
        let mut gpus: Vec<usize> = self.fitting(left, spare, wanted).collect();
        gpus.sort_by_key(|gpu| left.gpus[*gpu]);
        gpus.truncate(wanted.count);
        gpus.sort_unstable();
        Some(gpus.into_iter().map(|gpu| (gpu, wanted.milli)).collect())
    }

    /// Counts the free dynamic ports.
    pub fn ports_left(&self, left: &Rest) -> u64 {
        self.any_ports().filter(|port| !left.ports.contains(port)).count() as u64
    }

    fn any_ports(&self) -> impl Iterator<Item = u16> {
        // There is no port 0.
        self.ports.0.max(1)..=self.ports.1
    }

    fn choose_ports(
        &self,
        left: &Rest,
        spare: Option<&Rest>,
        wanted: &[Option<u16>],
    ) -> Option<Vec<u16>> {
        let taken = |port: &u16| {
            left.ports.contains(port) || spare.is_some_and(|spare| spare.ports.contains(port))
        };
        let named = |port: &u16| wanted.contains(&Some(*port));
        if wanted.iter().flatten().any(taken) {
            return None;
        }
        let mut any = self.any_ports().filter(|port| !taken(port) && !named(port));
        wanted.iter().map(|port| port.or_else(|| any.next())).collect()
    }
}
