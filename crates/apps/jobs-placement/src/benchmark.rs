//! A synthetic cluster and workload, with baseline placement policies for comparison.
//!
//! They model a large machine learning cluster: most nodes have GPUs, most tasks need one GPU or
//! part of one, and a few need many.

use crate::pool::{Candidate, ResourcePool};
use crate::{
    ClusterState, Gpu, GpuRequest, Offer, PlacementRequest, Requirements, Resources, WHOLE_GPU,
    plan,
};
use synod_base::Rng;

const GIB: u64 = 1 << 30;
/// Nodes without GPUs, per thousand.
const NO_GPU: u64 = 204;
/// GPU node types: frequency per thousand, GPU count, model and cores.
const GPU_NODES: [(u64, usize, &str, u64); 4] =
    [(300, 2, "P100", 64), (280, 4, "V100", 64), (200, 8, "V100", 96), (220, 8, "T4", 96)];
/// Task types: frequency per thousand and GPU count, where less than 1 means a GPU share.
const TASKS: [(u64, f64); 6] = [(133, 0.0), (378, 0.5), (480, 1.0), (2, 2.0), (2, 4.0), (5, 8.0)];

/// Draws a weighted random element.
fn draw<T: Copy>(rng: &mut Rng, choices: &[T], weight: impl Fn(&T) -> u64) -> T {
    let mut rest = rng.below(choices.iter().map(&weight).sum());
    for choice in choices {
        match rest.checked_sub(weight(choice)) {
            Some(less) => rest = less,
            None => return *choice,
        }
    }
    choices[0]
}

/// Generates `count` nodes, each on its own machine.
pub fn nodes(count: usize, rng: &mut Rng) -> Vec<Offer> {
    let node = |number: usize| {
        let (_, gpus, model, cores) = if rng.below(1_000) < NO_GPU {
            (0, 0, "", [64, 96, 128][rng.below(3) as usize])
        } else {
            draw(rng, &GPU_NODES, |kind| kind.0)
        };
        let gpu = |id: usize| Gpu { id: id.to_string(), model: model.into(), memory: 16 * GIB };
        let name = format!("n{number:04}");
        Offer {
            machine: name.clone(),
            node: name,
            total: Resources {
                cores: cores * 1_000,
                memory: cores * 4 * GIB,
                ..Resources::default()
            },
            gpus: (0..gpus).map(gpu).collect(),
            ..Offer::default()
        }
    };
    (0..count).map(node).collect()
}

/// Generates a task.
pub fn task(number: u64, rng: &mut Rng) -> PlacementRequest {
    let (_, gpus) = draw(rng, &TASKS, |kind| kind.0);
    let is_fractional = gpus > 0.0 && gpus < 1.0;
    let gpu_request = GpuRequest {
        count: if is_fractional { 1 } else { gpus as u32 },
        // Between 0.1 and 0.9 of a GPU.
        milli: if is_fractional { 10 * rng.between(10, 90) as u32 } else { WHOLE_GPU },
        ..GpuRequest::default()
    };
    // 1 to 20 cores per GPU, or per task without one.
    let cores = rng.between(1, 20) * (gpus.ceil() as u64).max(1);
    let amounts =
        Resources { cores: cores * 1_000, memory: cores * 3 * GIB, ..Resources::default() };
    let gpus = (gpus > 0.0).then_some(gpu_request);
    PlacementRequest {
        job: format!("t{number}"),
        tasks: vec![0],
        requirements: Requirements { gpus, ..Requirements::from(amounts) },
        since: number,
        ..PlacementRequest::default()
    }
}

/// Generates tasks until they request `percent` of all GPUs.
pub fn tasks_for(state: &ClusterState, percent: u64, rng: &mut Rng) -> Vec<PlacementRequest> {
    let total_gpu_milli: u64 =
        state.offers.iter().map(|offer| offer.gpus.len() as u64 * 1_000).sum();
    let mut tasks = Vec::new();
    let mut requested = 0;
    while requested < total_gpu_milli * percent / 100 {
        let task = task(tasks.len() as u64, rng);
        requested += task.requirements.total().gpus;
        tasks.push(task);
    }
    tasks
}

/// A node selection policy. Within a node, all policies pick the fullest GPU that fits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Policy {
    /// The `dense` strategy of [`plan`].
    Dense,
    /// The first node that fits.
    FirstFit,
    /// The node with the least capacity remaining.
    BestFit,
    /// The node with the highest [`score`].
    Score,
    /// A random node that fits.
    Random,
}

/// All policies, with their names.
pub const POLICIES: [(Policy, &str); 5] = [
    (Policy::Dense, "Synod (dense)"),
    (Policy::FirstFit, "first fit"),
    (Policy::BestFit, "best fit"),
    (Policy::Score, "Nomad's score"),
    (Policy::Random, "random"),
];

/// Returns Nomad's bin packing score, 0 to 18, from the free fractions of cores and memory.
pub fn score(free_cores: f64, free_memory: f64) -> f64 {
    (20.0 - 10_f64.powf(free_cores) - 10_f64.powf(free_memory)).clamp(0.0, 18.0)
}

/// The utilization a policy reached.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Utilization {
    /// The number of tasks placed.
    pub placed: usize,
    /// Allocated GPUs, percent.
    pub gpus: f64,
    /// Allocated cores, percent.
    pub cores: f64,
}

/// Places the pending tasks one by one. No task ever ends.
pub fn fill(state: &ClusterState, policy: Policy, rng: &mut Rng) -> Utilization {
    let mut pool = ResourcePool::new(state);
    let mut allocated = Resources::default();
    let mut placed = 0;
    if policy == Policy::Dense {
        for place in plan(state, usize::MAX).placements {
            placed += place.allocations.len();
            allocated = place
                .allocations
                .iter()
                .fold(allocated, |allocated, holds| allocated.plus(&holds.amounts));
        }
    } else {
        for request in &state.pending {
            let Some(spot) = choose(&pool, request, policy, rng) else { continue };
            placed += 1;
            allocated = allocated.plus(&spot.assignment.amounts);
            pool.place(request, vec![spot]);
        }
    }
    let capacity = pool.total_resources();
    let percent = |part: u64, total: u64| 100.0 * part as f64 / total.max(1) as f64;
    let gpus = percent(allocated.gpus, capacity.gpus);
    let cores = percent(allocated.cores, capacity.cores);
    Utilization { placed, gpus, cores }
}

fn choose(
    pool: &ResourcePool<'_>,
    request: &PlacementRequest,
    policy: Policy,
    rng: &mut Rng,
) -> Option<Candidate> {
    let demand = pool.demand(request);
    let candidate_on = |node: usize| {
        let machine = pool.machine_of[node];
        let assignment =
            pool.machines[machine].choose(&pool.free.machines[machine], None, &demand)?;
        Some(Candidate { node, assignment })
    };
    let mut fitting = (0..pool.machine_of.len()).filter_map(candidate_on);
    // The node's free fractions after placing the task.
    let free_fractions = |candidate_on: &Candidate| {
        let machine = pool.machine_of[candidate_on.node];
        let total = &pool.total.machines[machine].amounts;
        let free = &pool.free.machines[machine].amounts;
        let free = free.minus(&candidate_on.assignment.amounts);
        let fraction = |free: u64, total: u64| free as f64 / total.max(1) as f64;
        let cores = fraction(free.cores, total.cores);
        (cores, fraction(free.memory, total.memory), fraction(free.gpus, total.gpus))
    };
    match policy {
        Policy::FirstFit | Policy::Dense => fitting.next(),
        Policy::BestFit => fitting.min_by(|a, b| {
            let sum = |candidate_on: &Candidate| {
                let (cores, memory, gpus) = free_fractions(candidate_on);
                cores + memory + gpus
            };
            sum(a).total_cmp(&sum(b))
        }),
        Policy::Score => fitting.max_by(|a, b| {
            let score = |candidate_on: &Candidate| {
                let (cores, memory, _) = free_fractions(candidate_on);
                score(cores, memory)
            };
            score(a).total_cmp(&score(b))
        }),
        Policy::Random => {
            let mut candidates: Vec<Candidate> = fitting.collect();
            if candidates.is_empty() {
                return None;
            }
            Some(candidates.swap_remove(rng.below(candidates.len() as u64) as usize))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_matches_nomad_bin_packing() {
        let round = |score: f64| (score * 100.0).round() / 100.0;
        assert_eq!(round(score(0.0, 0.0)), 18.0);
        assert_eq!(round(score(0.5, 0.5)), 13.68);
        assert_eq!(round(score(0.25, 0.5)), 15.06);
        assert_eq!(round(score(1.0, 1.0)), 0.0);
    }

    #[test]
    fn large_cluster_packs_as_tightly_as_first_fit() {
        let rng = &mut Rng::new(1);
        let mut state = ClusterState { offers: nodes(300, rng), ..ClusterState::default() };
        state.pending = tasks_for(&state, 130, rng);
        let filled = POLICIES.map(|(policy, _)| fill(&state, policy, &mut Rng::new(2)));
        let [ours, first, _, score, random] = filled;
        assert!(ours.gpus + 0.5 > first.gpus, "{filled:?}");
        assert!(
            ours.gpus > 90.0 && ours.gpus > score.gpus && ours.gpus > random.gpus,
            "{filled:?}"
        );
        assert!(filled.iter().all(|f| f.gpus <= 100.0 && f.cores <= 100.0), "{filled:?}");
    }
}
