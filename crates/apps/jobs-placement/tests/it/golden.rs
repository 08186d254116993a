//! Examples whose results were worked out by hand.

use synod_jobs_placement::{
    Affinity, CONTAINER_ERROR_ATTRIBUTE, ClusterState, Constraint, Gpu, GpuRequest,
    IMAGES_ATTRIBUTE, Input, Offer, Operator, PlacementRequest, Preferences, QueueShare,
    RejectReason, Requirements, Resources, RunningTask, Strategy, WHOLE_GPU, explain, plan,
};

const GIB: u64 = 1 << 30;

fn amounts(cores: u64, gib: u64) -> Resources {
    Resources { cores: cores * 1_000, memory: gib * GIB, ..Resources::default() }
}

fn node(name: &str, total: Resources) -> Offer {
    Offer { node: name.into(), machine: name.into(), total, ..Offer::default() }
}

fn request(job: &str, since: u64, needs: impl Into<Requirements>) -> PlacementRequest {
    let requirements = needs.into();
    PlacementRequest {
        job: job.into(),
        tasks: vec![0],
        requirements,
        since,
        ..PlacementRequest::default()
    }
}

fn running(job: &str, node: &str, holds: Resources) -> RunningTask {
    RunningTask {
        job: job.into(),
        node: node.into(),
        allocation: holds.into(),
        ..RunningTask::default()
    }
}

fn placed_jobs(state: &ClusterState) -> Vec<&str> {
    let plan = plan(state, usize::MAX);
    plan.placements.iter().map(|place| &*state.pending[place.request].job).collect()
}

#[test]
fn queues_with_different_needs_get_equal_dominant_shares() {
    let mut state =
        ClusterState { offers: vec![node("n", amounts(9, 18))], ..ClusterState::default() };
    for since in 0..10 {
        for (queue, needs) in [("A", amounts(1, 4)), ("B", amounts(3, 1))] {
            let request = request(queue, since, needs);
            state.pending.push(PlacementRequest { queue: queue.into(), ..request });
        }
    }
    assert_eq!(placed_jobs(&state), ["A", "B", "A", "B", "A"]);
}

#[test]
fn service_spreads_to_the_node_with_fewest_instances() {
    let offers = ["a", "b", "c"].map(|name| node(name, amounts(8, 8))).to_vec();
    let mut state = ClusterState { offers, ..ClusterState::default() };
    state.running = vec![running("web", "a", amounts(1, 1)), running("other", "b", amounts(1, 1))];
    // A terminating instance does not count.
    state.running.push(RunningTask { stopping: true, ..running("web", "c", amounts(1, 1)) });
    let web_task =
        |since| PlacementRequest { spread: true, ..request("web", since, amounts(1, 1)) };
    state.pending = (0..5).map(web_task).collect();
    let nodes: Vec<usize> =
        plan(&state, usize::MAX).placements.iter().map(|place| place.nodes[0]).collect();
    assert_eq!(nodes, [2, 1, 0, 2, 1]);
    state.pending.iter_mut().for_each(|request| request.spread = false);
    assert!(plan(&state, usize::MAX).placements.iter().all(|place| place.nodes == [0]));
}

/// Places one instance for each name, and returns their nodes.
fn spread(state: &ClusterState, jobs: &[&str]) -> Vec<usize> {
    let task_of = |job: &&str| PlacementRequest { spread: true, ..request(job, 1, amounts(1, 1)) };
    let state = ClusterState { pending: jobs.iter().map(task_of).collect(), ..state.clone() };
    plan(&state, usize::MAX).placements.iter().map(|place| place.nodes[0]).collect()
}

#[test]
fn service_spreads_over_machines_then_zones_then_racks() {
    let node_in = |(name, zone, rack): (&str, &str, &str)| {
        with_attributes(node(name, amounts(8, 8)), &[("zone", zone), ("rack", rack)])
    };
    let topology = [("a", "z1", "r1"), ("b", "z1", "r1"), ("c", "z1", "r2"), ("d", "z2", "r1")];
    let mut state =
        ClusterState { offers: topology.map(node_in).to_vec(), ..ClusterState::default() };
    assert_eq!(spread(&state, &["web"; 4]), [0, 3, 2, 1]);
    state.offers[3].machine = "a".into();
    assert_eq!(spread(&state, &["web"; 4]), [0, 2, 1, 3]);
}

#[test]
fn services_share_the_nodes_and_avoid_one_that_is_busy_starting() {
    let offers = ["a", "b", "c"].map(|name| node(name, amounts(16, 16))).to_vec();
    let mut state = ClusterState { offers, ..ClusterState::default() };
    assert_eq!(spread(&state, &["v", "w", "x", "y"]), [0, 1, 2, 0]);
    // The empty node does not get all new instances at once.
    state.running =
        ["a", "b"].repeat(6).iter().map(|at| running("old", at, amounts(1, 1))).collect();
    assert_eq!(spread(&state, &["v", "w", "x", "y"]), [2, 2, 0, 1]);
}

#[test]
fn service_spreads_across_racks_on_ties() {
    let offer_in_rack = |(name, rack): (&str, &str)| {
        let attributes = [("rack".to_owned(), rack.to_owned())].into();
        Offer { attributes, ..node(name, amounts(8, 8)) }
    };
    let offers = [("a", "r1"), ("b", "r1"), ("c", "r2"), ("d", "r2")].map(offer_in_rack).to_vec();
    let mut state = ClusterState { offers, ..ClusterState::default() };
    let web_task =
        |since| PlacementRequest { spread: true, ..request("web", since, amounts(1, 1)) };
    state.pending = (0..4).map(web_task).collect();
    let nodes: Vec<usize> =
        plan(&state, usize::MAX).placements.iter().map(|place| place.nodes[0]).collect();
    assert_eq!(nodes, [0, 2, 1, 3]);
}

#[test]
fn priority_comes_before_age() {
    let mut state =
        ClusterState { offers: vec![node("n", amounts(2, 2))], ..ClusterState::default() };
    state.pending = vec![
        request("younger", 2, amounts(1, 1)),
        request("older", 1, amounts(1, 1)),
        PlacementRequest { priority: 1, ..request("important", 3, amounts(1, 1)) },
    ];
    assert_eq!(placed_jobs(&state), ["important", "older"]);
}

#[test]
fn small_jobs_backfill_without_delaying_a_large_one() {
    let busy = RunningTask { ends_ms: Some(10_000), ..running("busy", "n", amounts(2, 0)) };
    let mut state = ClusterState {
        offers: vec![node("n", amounts(4, 0))],
        running: vec![busy],
        ..ClusterState::default()
    };
    let run = |job, since, cores, seconds: Option<u64>| PlacementRequest {
        run_ms: seconds.map(|s| s * 1_000),
        ..request(job, since, amounts(cores, 0))
    };
    state.pending = vec![run("X", 1, 4, None), run("Z", 2, 2, Some(20)), run("Y", 3, 2, Some(8))];
    let decided = plan(&state, usize::MAX);
    assert_eq!(placed_jobs(&state), ["Y"]);
    let reserved = decided.reserved.expect("X has a time");
    assert_eq!((reserved.request, reserved.at_ms), (0, 10_000));
    // A job with no declared run time could also delay the reservation.
    state.pending[1].run_ms = None;
    assert_eq!(placed_jobs(&state), ["Y"]);
    // Once X has finished, Z is placed.
    state.running.clear();
    state.pending.remove(0);
    assert_eq!(placed_jobs(&state), ["Z", "Y"]);
}

fn four_cores_each() -> ClusterState {
    let victim = |job: &str, node, cores, priority, since| RunningTask {
        priority,
        since,
        ..running(job, node, amounts(cores, 0))
    };
    ClusterState {
        offers: ["n1", "n2", "n3"].map(|name| node(name, amounts(4, 0))).to_vec(),
        running: vec![
            victim("a", "n1", 2, 20, 1),
            victim("b", "n1", 2, 50, 2),
            victim("c", "n2", 4, 30, 3),
            victim("older", "n3", 2, 10, 4),
            victim("younger", "n3", 2, 10, 5),
        ],
        ..ClusterState::default()
    }
}

#[test]
fn preemption_picks_lowest_priority_then_youngest() {
    let victims = |cores, priority| {
        let mut state = four_cores_each();
        let resources = amounts(cores, 0);
        state.pending.push(PlacementRequest { priority, ..request("important", 9, resources) });
        let plan = plan(&state, usize::MAX);
        assert!(plan.placements.is_empty());
        let victims = plan.preemptions.iter().flat_map(|p| p.victims.clone());
        let mut names: Vec<_> = victims.map(|v| state.running[v].job.clone()).collect();
        names.sort();
        names
    };
    assert_eq!(victims(2, 70), ["younger"]);
    assert_eq!(victims(4, 70), ["older", "younger"]);
    assert!(victims(2, 19).is_empty(), "ten more are needed");
}

#[test]
fn no_preemption_when_capacity_is_already_being_freed() {
    let mut state = four_cores_each();
    state.running[4].stopping = true;
    state.pending = vec![
        PlacementRequest { priority: 70, ..request("important", 9, amounts(2, 0)) },
        request("sly", 8, amounts(1, 0)),
    ];
    let decided = plan(&state, usize::MAX);
    assert!(decided.preemptions.is_empty() && decided.placements.is_empty(), "{decided:?}");
    state.running.pop();
    assert_eq!(placed_jobs(&state), ["important"]);
}

#[test]
fn unschedulable_gang_does_not_block_other_jobs() {
    let mut state =
        ClusterState { offers: vec![node("n", amounts(10, 0))], ..ClusterState::default() };
    let gang = PlacementRequest { tasks: vec![0, 1, 2], ..request("gang", 1, amounts(4, 0)) };
    state.pending = vec![gang, request("other", 2, amounts(3, 0))];
    assert_eq!(placed_jobs(&state), ["other"]);
    let explanation = explain(&state, &state.pending[0]).expect("the request is pending");
    assert!(!explanation.fits_empty);
    assert_eq!(explanation.gang, Some((2, 3)));
    // On a second machine there is room for the third.
    state.offers.push(node("m", amounts(4, 0)));
    assert_eq!(placed_jobs(&state), ["gang"]);
}

#[test]
fn nodes_on_one_machine_share_its_resources() {
    let mut state =
        ClusterState { offers: vec![node("n1", amounts(2, 2))], ..ClusterState::default() };
    state.offers.push(Offer { machine: "n1".into(), ..node("n2", amounts(2, 2)) });
    state.running.push(running("busy", "n2", amounts(1, 1)));
    state.pending = (0..3).map(|n| request("r", n, amounts(1, 1))).collect();
    assert_eq!(placed_jobs(&state).len(), 1);
}

#[test]
fn pending_job_explains_the_missing_resources() {
    let mut state = ClusterState {
        offers: vec![
            node("n1", amounts(4, 8)),
            node("n2", amounts(8, 4)),
            node("n3", amounts(2, 2)),
        ],
        running: vec![RunningTask {
            ends_ms: Some(60_000),
            ..running("eval", "n1", amounts(3, 1))
        }],
        ..ClusterState::default()
    };
    state.offers[2].attributes.insert("disk".into(), "ssd".into());
    let pending = request("train", 1, amounts(3, 6));
    let explanation = explain(&state, &pending).expect("the request is pending");
    assert!(explanation.fits_empty && explanation.free_ms == Some(60_000));
    let text = explanation.to_string();
    assert!(
        text.contains("nearest: n1 (free): 3 cores needed, 1 core available, 2 cores missing"),
        "{text}"
    );
    assert!(text.contains("in use by eval/0 (at most 60 s left)"), "{text}");
    assert!(text.contains("1 node busy: not enough cores free"), "{text}");
    assert!(text.contains("1 node too small: not enough memory"), "{text}");
    assert!(text.contains("1 node too small: not enough cores"), "{text}");
    assert!(text.ends_with("would start now with: --cores 1"), "{text}");
    assert_eq!(explanation.nearest.unwrap().holders[0].job, "eval");

    let explanation =
        explain(&state, &request("huge", 1, amounts(64, 1))).expect("the request is pending");
    assert!(!explanation.fits_empty && explanation.free_ms.is_none());
    let text = explanation.to_string();
    assert!(
        text.contains("n2 (total): 64 cores needed, 8 cores available, 56 cores missing"),
        "{text}"
    );

    let ssd = Constraint { attribute: "disk".into(), operator: Operator::Is, value: "ssd".into() };
    let pending =
        PlacementRequest { constraints: vec![ssd.clone()], ..request("local", 1, amounts(1, 3)) };
    let explanation = explain(&state, &pending).expect("the request is pending");
    assert_eq!(explanation.reasons[0], (RejectReason::Violates(ssd), 2));
    assert!(explain(&state, &request("fits", 1, amounts(1, 1))).is_none());
}

#[test]
fn explanation_quotes_each_container_error_once() {
    let failing = |(name, error): (&str, &str)| {
        let mut offer = node(name, amounts(8, 8));
        offer.attributes.insert(CONTAINER_ERROR_ATTRIBUTE.into(), error.into());
        offer
    };
    let errors = [("n1", "needs root"), ("n2", "needs root"), ("n3", "runc is missing")];
    let state = ClusterState { offers: errors.map(failing).into(), ..ClusterState::default() };
    let attribute = IMAGES_ATTRIBUTE.0.into();
    let value = IMAGES_ATTRIBUTE.1.into();
    let constraints = vec![Constraint { attribute, operator: Operator::Is, value }];
    let image = PlacementRequest { constraints, ..request("web", 1, amounts(1, 1)) };
    assert_eq!(
        explain(&state, &image).expect("no node runs images").to_string(),
        "3 nodes that cannot run images\nn1: needs root\nn3: runc is missing"
    );
    let process = explain(&state, &request("large", 1, amounts(64, 1))).expect("it is too large");
    assert_eq!(process.container_errors, []);
}

/// Returns a node with 64 cores and these GPUs, numbered from 0.
fn with_gpus(name: &str, models: &[(&str, u64)]) -> Offer {
    let gpu = |(number, (model, gib)): (usize, &(&str, u64))| Gpu {
        id: number.to_string(),
        model: (*model).into(),
        memory: gib * GIB,
    };
    Offer {
        gpus: models.iter().enumerate().map(gpu).collect(),
        ports: (20_000, 20_002),
        ..node(name, amounts(64, 64))
    }
}

fn gpus(count: u32, milli: u32, model: &str) -> Requirements {
    let need = GpuRequest { count, milli, model: model.into(), memory: 0 };
    Requirements { gpus: Some(need), ..amounts(1, 1).into() }
}

/// Starts the placed tasks, and returns each one's node, GPU shares and ports.
fn run_all(state: &mut ClusterState) -> Vec<String> {
    let mut placed = Vec::new();
    for place in plan(state, usize::MAX).placements {
        for (node, allocation) in place.nodes.into_iter().zip(place.allocations) {
            let node = state.offers[node].node.clone();
            let gpus = allocation.gpus.iter().map(|part| format!(" {}:{}", part.id, part.milli));
            let ports = allocation.ports.iter().map(|port| format!(" {port}"));
            placed.push(format!("{node}{}", gpus.chain(ports).collect::<String>()));
            let PlacementRequest { job, queue, .. } = state.pending[place.request].clone();
            state.running.push(RunningTask {
                node,
                job,
                queue,
                allocation,
                ..RunningTask::default()
            });
        }
    }
    state.pending.clear();
    placed
}

#[test]
fn fractional_gpu_requests_pack_onto_the_fullest_gpu() {
    let offers = vec![with_gpus("small", &[("T4", 16)]), with_gpus("big", &[("V100", 32); 3])];
    let mut state = ClusterState { offers, ..ClusterState::default() };
    let mut try_place = |needs: Requirements| {
        state.pending = vec![request("r", 1, needs)];
        run_all(&mut state).join(", ")
    };
    assert_eq!(try_place(gpus(1, 400, "v100")), "big 0:400");
    assert_eq!(try_place(gpus(1, WHOLE_GPU, "V100")), "big 1:1000");
    assert_eq!(try_place(gpus(1, 500, "P100|V100")), "big 0:500", "a whole one stays whole");
    assert_eq!(try_place(gpus(1, 200, "V100")), "big 2:200");
    assert_eq!(try_place(gpus(1, WHOLE_GPU, "")), "small 0:1000");
    assert_eq!(
        try_place(gpus(1, 900, "")),
        "",
        "there are 100 and 800 thousandths left, of two GPUs"
    );
    assert_eq!(try_place(gpus(2, 100, "")), "big 0:100 2:100");

    let why_pending = |needs: Requirements| {
        let explanation =
            explain(&state, &request("train", 1, needs)).expect("the request is pending");
        (explanation.reasons.clone(), explanation.to_string())
    };
    let (reasons, text) = why_pending(gpus(3, WHOLE_GPU, "V100"));
    assert_eq!(reasons[0], (RejectReason::UnsuitableGpus, 1));
    assert!(text.contains("nearest: big (free): 3 GPUs needed, 0 GPUs available"), "{text}");
    assert!(text.contains("1 node busy: not enough gpus free"), "{text}");
    let (_, text) = why_pending(gpus(4, WHOLE_GPU, "V100"));
    assert!(text.contains("big (total): 4 GPUs needed, 3 GPUs available, 1 GPU missing"), "{text}");
    assert!(text.ends_with("would start on an empty node with: --gpus 3"), "{text}");
}

#[test]
fn static_and_dynamic_ports_are_exclusive() {
    let mut state = ClusterState { offers: vec![with_gpus("n", &[])], ..ClusterState::default() };
    let mut try_place = |ports: &[Option<u16>]| {
        state.pending =
            vec![request("r", 1, Requirements { ports: ports.to_vec(), ..amounts(1, 1).into() })];
        run_all(&mut state).join(", ")
    };
    assert_eq!(try_place(&[None, Some(20_000), Some(80)]), "n 20001 20000 80");
    assert_eq!(try_place(&[Some(80)]), "");
    assert_eq!(try_place(&[None, None]), "", "one is left");
    let requirements = Requirements { ports: vec![Some(80)], ..amounts(1, 1).into() };
    let text = explain(&state, &request("web", 1, requirements))
        .expect("the request is pending")
        .to_string();
    assert!(text.contains("port 80 needed, but another task is using it\nin use by r/0"), "{text}");
    let requirements = Requirements { ports: vec![None, None], ..amounts(1, 1).into() };
    let text = explain(&state, &request("web", 1, requirements))
        .expect("the request is pending")
        .to_string();
    assert!(text.contains("2 ports needed, 1 port available, 1 port missing"), "{text}");
}

#[test]
fn licences_are_counted_cluster_wide() {
    let mut state = ClusterState {
        offers: vec![node("n1", amounts(4, 4)), node("n2", amounts(4, 4))],
        licences: [("matlab".to_owned(), 3)].into(),
        ..ClusterState::default()
    };
    let with_licences = |count| Requirements {
        licences: [("matlab".to_owned(), count)].into(),
        ..Requirements::from(amounts(1, 1))
    };
    state.pending = vec![request("a", 1, with_licences(2)), request("b", 2, with_licences(2))];
    assert_eq!(placed_jobs(&state), ["a"]);
    run_all(&mut state);
    let explanation =
        explain(&state, &request("b", 2, with_licences(2))).expect("the request is pending");
    assert_eq!(explanation.reasons, [(RejectReason::Licence, 2)]);
    let text = explanation.to_string();
    assert!(text.contains("cluster-wide: 2 licences matlab needed, 1 licence matlab"), "{text}");
    assert!(text.contains("held by a/0 (no time limit)") && explanation.fits_empty, "{text}");
    let explanation =
        explain(&state, &request("c", 2, with_licences(4))).expect("the request is pending");
    assert!(!explanation.fits_empty);
}

fn attribute_is(attribute: &str, value: &str) -> Constraint {
    Constraint { attribute: attribute.into(), operator: Operator::Is, value: value.into() }
}

fn with_attributes(mut offer: Offer, attributes: &[(&str, &str)]) -> Offer {
    let pairs = attributes.iter().map(|(name, value)| ((*name).into(), (*value).into()));
    offer.attributes.extend(pairs);
    offer
}

/// The task needs 20 s and reads 10 GB. Node `a` is free but must fetch the data at 1 GB/s. Node
/// `b` has the data and is free in 4 s. Node `c` must fetch it, is free in 8 s, and is twice as
/// fast.
#[test]
fn fast_strategy_waits_for_the_earliest_finishing_node() {
    let node = |name: &str, speed: &str| {
        let total = Resources { bandwidth: 8_000_000_000, ..amounts(4, 4) };
        with_attributes(node(name, total), &[("node", name), ("speed", speed)])
    };
    let busy = |node: &str, until_ms| RunningTask {
        ends_ms: Some(until_ms),
        ..running("other", node, amounts(4, 4))
    };
    let mut state = ClusterState {
        offers: vec![node("a", "1"), node("b", "1"), node("c", "2")],
        running: vec![busy("b", 4_000), busy("c", 8_000)],
        ..ClusterState::default()
    };
    let inputs = vec![Input { bytes: 10_000_000_000, location: attribute_is("node", "b") }];
    let preferences =
        Preferences { strategy: Strategy::Fast, work_ms: 20_000, inputs, ..Preferences::default() };
    state.pending = vec![PlacementRequest { preferences, ..request("hurry", 1, amounts(4, 4)) }];
    let ends_first = |state: &ClusterState| {
        let plan = plan(state, usize::MAX);
        match &plan.reserved {
            Some(reserved) => (state.offers[reserved.nodes[0]].node.clone(), reserved.at_ms),
            None => (state.offers[plan.placements[0].nodes[0]].node.clone(), state.now_ms),
        }
    };
    assert_eq!(ends_first(&state), ("b".into(), 4_000));
    let explanation = explain(&state, &state.pending[0]).expect("the request is pending");
    assert!(explanation.to_string().contains("finishes sooner if it waits for b"), "{explanation}");
    // The task would finish after 24 s on b, 28 s on c, and 30 s on a.
    state.running[0].ends_ms = Some(9_000);
    assert_eq!(ends_first(&state), ("c".into(), 8_000));
    state.running[1].ends_ms = None;
    state.running[0].ends_ms = Some(11_000);
    assert_eq!(ends_first(&state), ("a".into(), 0));
    // The scheduler waits for a task that usually finishes before its time limit.
    state.running[0].expected_end_ms = Some(9_000);
    assert_eq!(ends_first(&state), ("b".into(), 9_000));
}

#[test]
fn scarce_resources_are_left_for_jobs_requesting_them() {
    let slow = with_attributes(node("slow", amounts(4, 4)), &[("speed", "0.5")]);
    let fine = with_attributes(node("fine", amounts(4, 4)), &[("speed", "0.95"), ("disk", "ssd")]);
    let mut state = ClusterState {
        offers: vec![with_gpus("gpu", &[("V100", 16)]), slow, fine, node("plain", amounts(4, 4))],
        ..ClusterState::default()
    };
    let mut first = |request: PlacementRequest| {
        state.pending = vec![request];
        state.offers[plan(&state, 1).placements[0].nodes[0]].node.clone()
    };
    let pending = request("r", 1, amounts(1, 1));
    assert_eq!(first(pending.clone()), "plain");
    assert_eq!(first(request("r", 1, gpus(1, WHOLE_GPU, ""))), "gpu");
    let likes = |to: Constraint, weight| {
        let affinities = vec![Affinity { to, weight }];
        PlacementRequest {
            preferences: Preferences { affinities, ..Preferences::default() },
            ..pending.clone()
        }
    };
    assert_eq!(first(likes(attribute_is("disk", "ssd"), 50)), "fine");
    assert_eq!(first(likes(attribute_is("speed", "0.5"), 1)), "slow", "a wish beats speed");
    assert_eq!(first(likes(attribute_is("disk", "ssd"), -50)), "plain");
}

#[test]
fn tasks_prefer_data_locality_without_idling_cores() {
    let offers =
        ["a", "b", "c"].map(|name| with_attributes(node(name, amounts(1, 1)), &[("node", name)]));
    let mut state = ClusterState { offers: offers.to_vec(), ..ClusterState::default() };
    let task = |near: &[&str]| PlacementRequest {
        preferred_nodes: near.iter().map(|name| name.to_string()).collect(),
        ..request("job", 1, amounts(1, 1))
    };
    let placements = |state: &ClusterState| -> Vec<(usize, usize)> {
        plan(state, usize::MAX)
            .placements
            .iter()
            .map(|place| (place.request, place.nodes[0]))
            .collect()
    };
    // The second task leaves b to the fourth, and takes the remaining node.
    state.pending = vec![task(&["c"]), task(&["c"]), task(&["gone"]), task(&["c", "b"])];
    assert_eq!(placements(&state), [(0, 2), (3, 1), (1, 0)]);
    // An older job takes precedence over the data locality of others.
    state.running = vec![running("x", "a", amounts(1, 1)), running("x", "b", amounts(1, 1))];
    state.pending.push(request("earlier", 0, amounts(1, 1)));
    assert_eq!(placements(&state), [(4, 2)]);
    state.running.clear();
    state.pending =
        vec![PlacementRequest { constraints: vec![attribute_is("node", "b")], ..task(&["c"]) }];
    assert_eq!(placements(&state), [(0, 1)], "a constraint beats data");
}

fn in_queue(queue: &str, since: u64, cores: u64) -> PlacementRequest {
    PlacementRequest { queue: queue.into(), ..request(queue, since, amounts(cores, 0)) }
}

#[test]
fn queues_honor_weight_minimum_and_maximum_share() {
    let mut state =
        ClusterState { offers: vec![node("n", amounts(12, 0))], ..ClusterState::default() };
    let queue = |weight, min, max| QueueShare { weight, min, max };
    let count = |state: &ClusterState| {
        let placements = placed_jobs(state);
        ["A", "B"].map(|queue| placements.iter().filter(|job| **job == queue).count())
    };
    for since in 0..12 {
        state.pending.extend([in_queue("A", since, 1), in_queue("B", since, 1)]);
    }
    assert_eq!(count(&state), [6, 6]);
    state.queues.insert("A".into(), queue(2, 0, 1_000));
    assert_eq!(count(&state), [8, 4]);
    state.queues.insert("B".into(), queue(1, 500, 1_000));
    assert_eq!(count(&state), [6, 6], "half is B's own");
    state.queues.insert("A".into(), queue(2, 0, 250));
    assert_eq!(count(&state), [3, 9]);
    state.pending.retain(|request| request.queue == "A");
    assert_eq!(count(&state), [3, 0], "nobody else wants it");
    run_all(&mut state);
    let explanation = explain(&state, &in_queue("A", 99, 1)).expect("the request is pending");
    assert_eq!(explanation.reasons, [(RejectReason::QueueLimit, 1)]);
    let text = explanation.to_string();
    assert!(text.contains("queue A uses 25.0 % of the cluster, and its limit is 25 %"), "{text}");
    assert!(!explain(&state, &in_queue("A", 99, 4)).expect("the request is pending").fits_empty);
}

#[test]
fn queue_preempts_only_up_to_its_guaranteed_share() {
    let mut state =
        ClusterState { offers: vec![node("n", amounts(4, 0))], ..ClusterState::default() };
    let guaranteed = |min| QueueShare { min, ..QueueShare::default() };
    state.queues = [("A".to_owned(), guaranteed(500)), ("B".to_owned(), guaranteed(250))].into();
    let task_in_queue = |queue: &str, since, priority| RunningTask {
        queue: queue.into(),
        priority,
        since,
        ..running(&format!("{queue}{since}"), "n", amounts(1, 0))
    };
    state.running = (0..4).map(|since| task_in_queue("B", since, 90)).collect();
    let victims = |state: &ClusterState, request: PlacementRequest| {
        let state = ClusterState { pending: vec![request], ..state.clone() };
        let plan = plan(&state, usize::MAX);
        let victims = plan.preemptions.iter().flat_map(|p| p.victims.clone());
        victims.map(|v| state.running[v].job.clone()).collect::<Vec<_>>()
    };
    assert_eq!(victims(&state, in_queue("A", 9, 1)), ["B3"], "whatever their priorities");
    assert_eq!(victims(&state, in_queue("A", 9, 2)), ["B2", "B3"]);
    assert!(victims(&state, in_queue("A", 9, 3)).is_empty(), "half is A's own");
    // B is down to its guaranteed share, which no priority can preempt.
    state.running = vec![
        task_in_queue("A", 0, 0),
        task_in_queue("A", 1, 0),
        task_in_queue("C", 2, 50),
        task_in_queue("B", 3, 0),
    ];
    let important = |cores| PlacementRequest { priority: 100, ..in_queue("D", 9, cores) };
    assert_eq!(victims(&state, important(1)), ["C2"]);
    assert!(victims(&state, important(2)).is_empty());
}

#[test]
fn preemption_respects_the_disruption_budget() {
    let mut state =
        ClusterState { offers: vec![node("n", amounts(4, 0))], ..ClusterState::default() };
    state.running = (0..4)
        .map(|since| RunningTask {
            since,
            protected_tasks: 3,
            ..running("web", "n", amounts(1, 0))
        })
        .collect();
    let victims = |state: &ClusterState, cores| {
        let request =
            PlacementRequest { priority: 50, ..request("important", 9, amounts(cores, 0)) };
        let state = ClusterState { pending: vec![request], ..state.clone() };
        plan(&state, usize::MAX).preemptions.into_iter().flat_map(|p| p.victims).collect::<Vec<_>>()
    };
    assert_eq!(victims(&state, 1), [3]);
    assert!(victims(&state, 2).is_empty());
    state.running[0].stopping = true;
    assert!(victims(&state, 2).is_empty(), "one leaves already");
}

#[test]
fn resource_grant_outlives_its_node_on_the_machine() {
    let mut state =
        ClusterState { offers: vec![node("n2", amounts(2, 2))], ..ClusterState::default() };
    state.offers[0].machine = "m".into();
    let reservation = RunningTask {
        is_reservation: true,
        machine: "m".into(),
        ..running("p", "n1", amounts(1, 1))
    };
    state.running = vec![reservation];
    state.pending = vec![request("two", 1, amounts(2, 2)), request("one", 2, amounts(1, 1))];
    assert_eq!(placed_jobs(&state), ["one"]);
}

#[test]
fn priority_does_not_preempt_another_application() {
    let task_of = |application: &str| RunningTask {
        application: application.into(),
        queue: "default".into(),
        ..running(&format!("{application}-web"), "n", amounts(2, 0))
    };
    let mut state = ClusterState {
        offers: vec![node("n", amounts(6, 0))],
        running: vec![task_of("shop"), task_of("blog"), task_of("")],
        ..ClusterState::default()
    };
    let victims = |state: &ClusterState, application: &str, queue: &str, cores| {
        let application = application.to_owned();
        let request = PlacementRequest { application, priority: 100, ..in_queue(queue, 9, cores) };
        let plan = plan(&ClusterState { pending: vec![request], ..state.clone() }, usize::MAX);
        plan.preemptions.iter().flat_map(|p| p.victims.clone()).collect::<Vec<_>>()
    };
    for queue in ["default", "shop"] {
        assert_eq!(victims(&state, "shop", queue, 2), [0]);
        assert!(victims(&state, "shop", queue, 4).is_empty());
    }
    assert_eq!(
        victims(&state, "", "default", 6).len(),
        3,
        "the default application is not confined"
    );
    state.queues = [("shop".to_owned(), QueueShare { min: 1_000, ..QueueShare::default() })].into();
    assert_eq!(victims(&state, "shop", "shop", 4).len(), 2, "a guarantee can be reclaimed");
    assert_eq!(victims(&state, "blog", "shop", 2), [1], "but only by its application");
}
