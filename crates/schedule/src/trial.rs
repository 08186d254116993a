//! A synthetic cluster and workload, with baseline placement policies for comparison.
//!
//! They model a large machine learning cluster: most nodes have GPUs, most tasks need one GPU or
//! part of one, and a few need many.

use crate::room::{Room, Spot};
use crate::{Amounts, Gpu, GpuNeed, Needs, Offer, Request, State, WHOLE, plan};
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
fn draw<T: Copy>(rng: &mut Rng, all: &[T], often: impl Fn(&T) -> u64) -> T {
    let mut rest = rng.below(all.iter().map(&often).sum());
    for one in all {
        match rest.checked_sub(often(one)) {
            Some(less) => rest = less,
            None => return *one,
        }
    }
    all[0]
}

/// Generates `count` nodes, each on its own machine.
pub fn nodes(count: usize, rng: &mut Rng) -> Vec<Offer> {
    let node = |number: usize| {
        let (_, gpus, model, cores) = match rng.below(1_000) < NO_GPU {
            true => (0, 0, "", [64, 96, 128][rng.below(3) as usize]),
            false => draw(rng, &GPU_NODES, |kind| kind.0),
        };
        let gpu = |id: usize| Gpu { id: id.to_string(), model: model.into(), memory: 16 * GIB };
        let name = format!("n{number:04}");
        Offer {
            machine: name.clone(),
            node: name,
            total: Amounts { cores: cores * 1_000, memory: cores * 4 * GIB, ..Amounts::default() },
            gpus: (0..gpus).map(gpu).collect(),
            ..Offer::default()
        }
    };
    (0..count).map(node).collect()
}

/// Generates a task.
pub fn task(number: u64, rng: &mut Rng) -> Request {
    let (_, gpus) = draw(rng, &TASKS, |kind| kind.0);
    let part = gpus > 0.0 && gpus < 1.0;
    let need = GpuNeed {
        count: if part { 1 } else { gpus as u32 },
        // Between 0.1 and 0.9 of a GPU.
        milli: if part { 10 * rng.between(10, 90) as u32 } else { WHOLE },
        ..GpuNeed::default()
    };
    // 1 to 20 cores per GPU, or per task without one.
    let cores = rng.between(1, 20) * (gpus.ceil() as u64).max(1);
    let amounts = Amounts { cores: cores * 1_000, memory: cores * 3 * GIB, ..Amounts::default() };
    let gpus = (gpus > 0.0).then_some(need);
    Request {
        job: format!("t{number}"),
        tasks: vec![0],
        needs: Needs { gpus, ..Needs::from(amounts) },
        since: number,
        ..Request::default()
    }
}

/// Generates tasks until they request `percent` of all GPUs.
pub fn tasks_for(state: &State, percent: u64, rng: &mut Rng) -> Vec<Request> {
    let all: u64 = state.offers.iter().map(|offer| offer.gpus.len() as u64 * 1_000).sum();
    let (mut tasks, mut asked) = (Vec::new(), 0);
    while asked < all * percent / 100 {
        let task = task(tasks.len() as u64, rng);
        asked += task.needs.total().gpus;
        tasks.push(task);
    }
    tasks
}

/// A node selection policy. Within a node, all policies pick the fullest GPU that fits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The `dense` strategy of [`plan`].
    Own,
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
pub const RULES: [(Rule, &str); 5] = [
    (Rule::Own, "Synod (dense)"),
    (Rule::FirstFit, "first fit"),
    (Rule::BestFit, "best fit"),
    (Rule::Score, "Nomad's score"),
    (Rule::Random, "random"),
];

/// Returns Nomad's bin packing score, 0 to 18, from the free fractions of cores and memory.
pub fn score(free_cores: f64, free_memory: f64) -> f64 {
    (20.0 - 10_f64.powf(free_cores) - 10_f64.powf(free_memory)).clamp(0.0, 18.0)
}

/// The utilization a policy reached.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Filled {
    /// The number of tasks placed.
    pub placed: usize,
    /// Allocated GPUs, percent.
    pub gpus: f64,
    /// Allocated cores, percent.
    pub cores: f64,
}

/// Places the pending tasks one by one. No task ever ends.
pub fn fill(state: &State, rule: Rule, rng: &mut Rng) -> Filled {
    let mut room = Room::new(state);
    let mut given = Amounts::default();
    let mut placed = 0;
    if rule == Rule::Own {
        for place in plan(state, usize::MAX).places {
            placed += place.holds.len();
            given = place.holds.iter().fold(given, |given, holds| given.plus(&holds.amounts));
        }
    } else {
        for request in &state.waiting {
            let Some(spot) = choose(&room, request, rule, rng) else { continue };
            placed += 1;
            given = given.plus(&spot.taken.amounts);
            room.place(request, vec![spot]);
        }
    }
    let all = room.all();
    let percent = |part: u64, whole: u64| 100.0 * part as f64 / whole.max(1) as f64;
    let (gpus, cores) = (percent(given.gpus, all.gpus), percent(given.cores, all.cores));
    Filled { placed, gpus, cores }
}

fn choose(room: &Room<'_>, request: &Request, rule: Rule, rng: &mut Rng) -> Option<Spot> {
    let wanted = room.wanted(request);
    let spot = |node: usize| {
        let machine = room.machine[node];
        let taken = room.machines[machine].choose(&room.free.machines[machine], None, &wanted)?;
        Some(Spot { node, taken })
    };
    let mut fit = (0..room.machine.len()).filter_map(spot);
    // The node's free fractions after placing the task.
    let left = |spot: &Spot| {
        let machine = room.machine[spot.node];
        let (whole, free) =
            (&room.whole.machines[machine].amounts, &room.free.machines[machine].amounts);
        let free = free.minus(&spot.taken.amounts);
        let part = |free: u64, whole: u64| free as f64 / whole.max(1) as f64;
        let cores = part(free.cores, whole.cores);
        (cores, part(free.memory, whole.memory), part(free.gpus, whole.gpus))
    };
    match rule {
        Rule::FirstFit | Rule::Own => fit.next(),
        Rule::BestFit => fit.min_by(|a, b| {
            let sum = |spot: &Spot| {
                let (cores, memory, gpus) = left(spot);
                cores + memory + gpus
            };
            sum(a).total_cmp(&sum(b))
        }),
        Rule::Score => fit.max_by(|a, b| {
            let score = |spot: &Spot| {
                let (cores, memory, _) = left(spot);
                score(cores, memory)
            };
            score(a).total_cmp(&score(b))
        }),
        Rule::Random => {
            let mut all: Vec<Spot> = fit.collect();
            if all.is_empty() {
                return None;
            }
            Some(all.swap_remove(rng.below(all.len() as u64) as usize))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nomads_score() {
        let round = |score: f64| (score * 100.0).round() / 100.0;
        assert_eq!(round(score(0.0, 0.0)), 18.0);
        assert_eq!(round(score(0.5, 0.5)), 13.68);
        assert_eq!(round(score(0.25, 0.5)), 15.06);
        assert_eq!(round(score(1.0, 1.0)), 0.0);
    }

    #[test]
    fn a_large_cluster_gets_as_full_as_by_first_fit() {
        let rng = &mut Rng::new(1);
        let mut state = State { offers: nodes(300, rng), ..State::default() };
        state.waiting = tasks_for(&state, 130, rng);
        let filled = RULES.map(|(rule, _)| fill(&state, rule, &mut Rng::new(2)));
        let [own, first, _, score, random] = filled;
        assert!(own.gpus + 0.5 > first.gpus, "{filled:?}");
        assert!(own.gpus > 90.0 && own.gpus > score.gpus && own.gpus > random.gpus, "{filled:?}");
        assert!(filled.iter().all(|f| f.gpus <= 100.0 && f.cores <= 100.0), "{filled:?}");
    }
}
