//! Randomized tests: no resource is ever allocated twice.

use std::collections::BTreeMap;
use synod_base::Rng;
use synod_jobs_placement::{
    ClusterState, Gpu, GpuRequest, Offer, PlacementRequest, Requirements, Resources, RunningTask,
    WHOLE_GPU, explain, plan,
};

fn amounts(rng: &mut Rng, cores: u64) -> Resources {
    let (cores, memory) = (rng.below(cores) * 500, rng.below(cores) << 28);
    Resources { cores, memory, ..Resources::default() }
}

const MODELS: [&str; 2] = ["T4", "V100"];

fn gpus(rng: &mut Rng) -> Vec<Gpu> {
    let count = rng.below(4);
    let gpu = |id: u64| Gpu {
        id: id.to_string(),
        model: MODELS[rng.below(2) as usize].into(),
        memory: 16 << 30,
    };
    (0..count).map(gpu).collect()
}

/// Returns random requirements, sometimes with GPUs, ports and licences.
fn random_requirements(rng: &mut Rng) -> Requirements {
    let mut requirements = Requirements::from(amounts(rng, 12));
    if rng.below(3) == 0 {
        let count = 1 + rng.below(2) as u32;
        let milli = [WHOLE_GPU, 300, 500][rng.below(3) as usize];
        let model = ["", "T4", "V100"][rng.below(3) as usize].into();
        requirements.gpus = Some(GpuRequest { count, milli, model, memory: 0 });
    }
    if rng.below(4) == 0 {
        requirements.ports = vec![None, Some(1_000 + rng.below(4) as u16)];
        requirements.ports.truncate(1 + rng.below(2) as usize);
    }
    if rng.below(6) == 0 {
        requirements.licences.insert("x".into(), 1 + rng.below(2));
    }
    requirements
}

fn state(rng: &mut Rng) -> ClusterState {
    let machines = 1 + rng.below(4);
    let capacities: Vec<_> = (0..machines).map(|_| (amounts(rng, 32), gpus(rng))).collect();
    let offer = |n: u64| {
        let machine = n % machines;
        let (total, gpus) = capacities[machine as usize].clone();
        let node = format!("n{n}");
        let machine = machine.to_string();
        let ports = (1_000, 1_005);
        Offer { node, machine, total, gpus, ports, ..Offer::default() }
    };
    ClusterState {
        offers: (0..machines + rng.below(4)).map(offer).collect(),
        licences: [("x".to_owned(), 3)].into(),
        ..ClusterState::default()
    }
}

fn request(rng: &mut Rng, since: u64) -> PlacementRequest {
    PlacementRequest {
        job: since.to_string(),
        tasks: (0..1 + rng.below(3) as u32 * u32::from(rng.below(4) == 0)).collect(),
        requirements: random_requirements(rng),
        queue: rng.below(3).to_string(),
        priority: rng.below(100) as u8,
        since,
        run_ms: (rng.below(2) == 0).then(|| 1 + rng.below(30)),
        preferred_nodes: (0..rng.below(3)).map(|_| format!("n{}", rng.below(8))).collect(),
        ..PlacementRequest::default()
    }
}

/// Checks that no machine is overcommitted and no exclusive resource has two holders.
fn check(state: &ClusterState, context: &str) {
    let mut by_machine: BTreeMap<&str, Resources> = BTreeMap::new();
    let mut gpus = BTreeMap::new();
    let mut ports = BTreeMap::new();
    let mut licences = 0;
    for running in &state.running {
        let offer = state.offers.iter().find(|o| o.node == running.node).unwrap();
        let machine = &*offer.machine;
        let allocated = by_machine.entry(machine).or_default();
        *allocated = allocated.plus(&running.allocation.amounts);
        for part in &running.allocation.gpus {
            assert!(offer.gpus.iter().any(|gpu| gpu.id == part.id), "{context}: no such GPU");
            *gpus.entry((machine, &*part.id)).or_insert(0) += part.milli;
        }
        for port in &running.allocation.ports {
            let other = ports.insert((machine, *port), &running.job);
            assert_eq!(other, None, "{context}: {machine} gave port {port} to {} too", running.job);
        }
        licences += running.allocation.licences.values().sum::<u64>();
    }
    for (machine, by_machine) in by_machine {
        let offer = state.offers.iter().find(|o| o.machine == machine).unwrap();
        let total = Resources { gpus: 1_000 * offer.gpus.len() as u64, ..offer.total };
        assert!(total.covers(&by_machine), "{context}: {machine} gave {by_machine} of {total}");
    }
    assert!(gpus.values().all(|milli| *milli <= WHOLE_GPU), "{context}: {gpus:?}");
    assert!(licences <= 3, "{context}: {licences} licences of 3");
}

/// Checks that a reserved request can start at its reserved time, whatever was placed meanwhile.
fn keeps(state: &ClusterState, request: &PlacementRequest, at_ms: u64) {
    let runs = |r: &&RunningTask| !r.stopping && r.ends_ms.is_none_or(|ends| ends > at_ms);
    let next_state = ClusterState {
        running: state.running.iter().filter(runs).cloned().collect(),
        now_ms: at_ms,
        pending: vec![request.clone()],
        ..state.clone()
    };
    assert_eq!(
        plan(&next_state, usize::MAX).placements.len(),
        1,
        "{request:?} is delayed: {next_state:?}"
    );
}

#[test]
fn no_resource_is_granted_twice() {
    let mut placed = 0;
    let mut preempted = 0;
    let mut passed = 0;
    for seed in 0..150 {
        let rng = &mut Rng::new(seed);
        let mut state = state(rng);
        for turn in 0..40 {
            state.now_ms = turn;
            for n in 0..rng.below(4) {
                state.pending.push(request(rng, turn * 10 + n));
            }
            let plan = plan(&state, 1 + rng.below(8) as usize);
            preempted += plan.preemptions.len();
            for preemption in &plan.preemptions {
                let important = state.pending[preemption.request].priority;
                for victim in &preemption.victims {
                    assert!(state.running[*victim].priority + 10 <= important, "seed {seed}");
                    state.running[*victim].stopping = true;
                }
            }
            for place in &plan.placements {
                let request = &state.pending[place.request];
                assert_eq!(place.nodes.len(), request.tasks.len(), "a gang is whole");
                let assignments = place.nodes.iter().zip(&place.allocations);
                for (task, (node, holds)) in request.tasks.iter().zip(assignments) {
                    state.running.push(RunningTask {
                        job: request.job.clone(),
                        task: *task,
                        node: state.offers[*node].node.clone(),
                        allocation: holds.clone(),
                        queue: request.queue.clone(),
                        priority: request.priority,
                        since: turn,
                        ends_ms: request.run_ms.map(|run| turn + run),
                        ..RunningTask::default()
                    });
                    placed += 1;
                }
            }
            check(&state, &format!("seed {seed}, turn {turn}"));
            if let Some(reserved) = &plan.reserved {
                passed += plan.placements.len();
                keeps(&state, &state.pending[reserved.request], reserved.at_ms);
            }
            let placed_jobs: Vec<&str> =
                plan.placements.iter().map(|p| &*state.pending[p.request].job).collect();
            for request in &state.pending {
                let explanation = explain(&state, request);
                assert!(
                    placed_jobs.contains(&&*request.job)
                        || explanation.is_none_or(|w| !w.to_string().is_empty())
                );
            }
            let placed_requests: Vec<usize> =
                plan.placements.iter().map(|place| place.request).collect();
            let mut number = 0;
            state.pending.retain(|_| {
                number += 1;
                !placed_requests.contains(&(number - 1))
            });
            // Some tasks finish early, and all preempted or overdue tasks finish.
            let ended: Vec<bool> = (0..state.running.len()).map(|_| rng.below(8) == 0).collect();
            let mut ended = ended.into_iter();
            state.running.retain(|running| {
                let has_ended =
                    running.stopping || running.ends_ms.is_some_and(|at| at <= turn + 1);
                !ended.next().unwrap_or(false) && !has_ended
            });
        }
    }
    assert!(placed > 1_000 && preempted > 50 && passed > 50, "{placed} {preempted} {passed}");
}
