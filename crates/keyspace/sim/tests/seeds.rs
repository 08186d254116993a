//! Whole clusters under all faults. `SYNOD_SEED=n` runs one seed. `SYNOD_SEEDS=n` runs n seeds,
//! starting at `SYNOD_FROM`. `SYNOD_NODES=n` sets the cluster size.

use synod_consensus::Protocol;
use synod_sim::{Report, Scenario, run, run_traced, shrink};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns `SYNOD_SEEDS`, or else the full count, which `TEST_SHORT` halves.
fn seed_count(full: u64) -> u64 {
    let is_short = std::env::var_os("TEST_SHORT").is_some();
    number("SYNOD_SEEDS").unwrap_or(if is_short { full / 2 } else { full })
}

fn nodes(seed: u64) -> u64 {
    if let Some(nodes) = number("SYNOD_NODES") {
        return nodes;
    }
    [3, 3, 3, 5, 1, 3, 7, 5][seed as usize % 8]
}

/// Runs a seed. A failure is shrunk and reported with the command that replays it.
fn check(protocol: Protocol, seed: u64) -> u64 {
    check_scenario(Scenario::from_seed(protocol, nodes(seed), seed)).ms
}

fn check_scenario(scenario: Scenario) -> Report {
    let protocol = scenario.protocol;
    let seed = scenario.seed;
    let report = run(&scenario);
    if let Some(violation) = &report.violation {
        let (small, why) = shrink(&scenario, 60).unwrap();
        panic!(
            "{protocol} seed {seed}: {violation:?}\nsmaller: {}: {}\nrun it again: {}",
            why.rule,
            why.detail,
            small.command()
        );
    }
    if number("SYNOD_SEED").is_some() {
        println!("{report:?}");
    }
    report
}

fn sweep(protocol: Protocol) {
    if let Some(seed) = number("SYNOD_SEED") {
        check(protocol, seed);
        return;
    }
    let seeds = seed_count(24);
    // Seeds below 10,000 are long runs, and the rest are short.
    let first_seeds = number("SYNOD_FROM").map_or(vec![0, 10_000], |from| vec![from]);
    for from in first_seeds {
        let half =
            |first: u64| (first..from + seeds).step_by(2).map(|s| check(protocol, s)).sum::<u64>();
        let (a, b) = std::thread::scope(|s| {
            let other = s.spawn(|| half(from + 1));
            (half(from), other.join().expect("the task does not panic"))
        });
        println!("{protocol}: {seeds} seeds from {from}, {} s simulated", (a + b) / 1_000);
    }
}

/// Seeds that found bugs.
#[test]
fn regressions() {
    for seed in [3, 6, 129, 233, 295, 400, 979, 1295, 1527, 10_869] {
        check(Protocol::Raft, seed);
    }
    for seed in [1025, 84647] {
        check(Protocol::Paxos, seed);
    }
    for seed in [787, 1358, 20415, 35991, 72310, 91959] {
        check(Protocol::Zab, seed);
    }
    // A promotion that most members had accepted was lost, and the operator did not retry.
    let faults = "storm,slow-link,isolate,ambush,blackout,pause,clock,slow-disk,bad-disk,state-rot,\
        astray,upgrade,replace,transfer,close,partial,members";
    let faults = faults.parse().expect("the input is valid");
    let base = Scenario::from_seed(Protocol::Raft, 5, 300_486);
    check_scenario(Scenario {
        faults,
        ms: 2_500,
        skipped_faults: [4, 5].into(),
        clients: 5,
        file_clients: 0,
        writers: 0,
        ..base
    });
}

#[test]
fn raft_under_all_faults() {
    sweep(Protocol::Raft);
}

/// Every run has file clients, and more than usual.
#[test]
fn caches_under_all_faults() {
    let from = number("SYNOD_FROM").unwrap_or(0);
    let seeds = seed_count(24) / 4;
    let protocols = [Protocol::Raft, Protocol::Paxos, Protocol::Zab];
    for seed in from..from + seeds {
        for protocol in protocols {
            let scenario = Scenario::from_seed(protocol, nodes(seed), seed);
            check_scenario(Scenario { file_clients: 5, clients: 2, ..scenario });
        }
    }
}

/// Users write while their permissions are revoked and granted again.
#[test]
fn permissions_under_all_faults() {
    let from = number("SYNOD_FROM").unwrap_or(0);
    let seeds = seed_count(24) / 4;
    for protocol in [Protocol::Raft, Protocol::Paxos, Protocol::Zab] {
        let run = |seed| {
            let scenario = Scenario::from_seed(protocol, nodes(seed), seed);
            check_scenario(Scenario { writers: 3, clients: 2, ..scenario }).revoked_writes
        };
        let withdrawn: u64 = (from..from + seeds).map(run).sum();
        println!("{protocol}: {withdrawn} writes lost their right on the way");
        assert!(withdrawn > seeds, "{protocol}: {withdrawn}");
    }
}

/// Some sessions must recover from jeopardy within the grace period, or the grace checks test
/// nothing.
#[test]
fn sessions_outlive_jeopardy() {
    for protocol in [Protocol::Raft, Protocol::Paxos, Protocol::Zab] {
        let has_recovery =
            |seed| check_scenario(Scenario::from_seed(protocol, 3, seed)).jeopardy_recoveries > 0;
        assert!((0..40).filter(|seed| matches!(seed % 8, 4 | 5)).any(has_recovery), "{protocol}");
    }
}

/// Some runs must pack deletions, or the path of very large deletions is not simulated.
#[test]
fn packed_deletions_under_all_faults() {
    let mut packed = 0;
    let has_enough = (10_000..10_100).any(|seed| {
        let scenario = Scenario::from_seed(Protocol::Raft, 3, seed);
        packed += check_scenario(scenario).packed_deletions;
        packed >= 30
    });
    assert!(has_enough, "only {packed} deletions were packed");
}

/// The rarer faults must occur and be handled, or their runs test nothing.
#[test]
fn disk_corruption_and_upgrade_faults_are_exercised() {
    let mut occurrences = [("refuses to start", 0), ("stops: ", 0), ("is of another release", 0)];
    for seed in 0..30 {
        let faults = "astray,state-rot,upgrade,crash".parse().expect("the input is valid");
        let scenario = Scenario { faults, ..Scenario::from_seed(Protocol::Raft, 3, seed) };
        let (report, lines, _) = run_traced(&scenario, 0, 0);
        assert_eq!(report.violation, None, "seed {seed}");
        for (what, times) in &mut occurrences {
            *times += lines.iter().filter(|line| line.contains(*what)).count();
        }
    }
    println!("{occurrences:?}");
    assert!(occurrences.iter().all(|(_, times)| *times > 5), "{occurrences:?}");
}

#[test]
fn paxos_under_all_faults() {
    sweep(Protocol::Paxos);
}

#[test]
fn zab_under_all_faults() {
    sweep(Protocol::Zab);
}

/// A diagram renders for any time window and shows that window's events.
#[test]
fn diagrams_show_faults_and_commits() {
    let scenario = Scenario {
        faults: "pause,cut,crash,slow-disk,storm".parse().expect("the input is valid"),
        ms: 30_000,
        ..Scenario::from_seed(Protocol::Raft, 3, 5)
    };
    for (from, to) in [(0, 0), (5_000, 100), (900_000, 5), (u64::MAX, 1), (u64::MAX, u64::MAX)] {
        let short_scenario = Scenario { ms: 1_000, ..scenario.clone() };
        assert!(run_traced(&short_scenario, from, to).2.ends_with("</svg>\n"), "{from} {to}");
    }
    let (_, lines, svg) = run_traced(&scenario, 0, 30_000);
    for what in ["n1 ", "n2 ", "n3 ", "is paused", "cut n", "slow disk of", "storm", "crashes"] {
        assert!(lines.iter().any(|line| line.contains(what)), "{what} in the lines");
        assert!(svg.contains(what.trim_end()), "{what} in the diagram");
    }
    assert!(svg.contains(">leads") && !svg.contains("machine"));
    // The first entry is committed within the first second, on each lane.
    let (_, _, svg) = run_traced(&scenario, 0, 1_000);
    assert!(svg.matches(">2<title>2</title>").count() == 3, "commits are marked");
}

/// Members, including leaders, are removed and rejoin. Repeating a run gives the same trace.
#[test]
fn members_are_removed_and_rejoin() {
    let mut occurrences = [0; 3];
    let words = ["is to be removed", "whoever leads is removed", "will take its place"];
    for protocol in [Protocol::Raft, Protocol::Paxos, Protocol::Zab] {
        for seed in 0..seed_count(12) {
            let faults =
                "members,crash,cut,transfer,slow-link".parse().expect("the input is valid");
            let nodes = [3, 5][seed as usize % 2];
            let scenario = Scenario { faults, ..Scenario::from_seed(protocol, nodes, seed) };
            let (report, lines, _) = run_traced(&scenario, 0, 0);
            assert_eq!(report.violation, None, "{}", scenario.command());
            for (what, times) in words.iter().zip(&mut occurrences) {
                *times += lines.iter().filter(|line| line.contains(what)).count();
            }
            if seed == 0 {
                assert_eq!(run_traced(&scenario, 0, 0).1, lines, "the same seed, the same run");
            }
        }
    }
    println!("{occurrences:?}");
    assert!(occurrences.iter().all(|times| *times > 5), "{occurrences:?}");
}

/// A member with an old copy of its data is distinguished from one that only lags, and rejoins like
/// one that lost its disk.
#[test]
fn member_with_rolled_back_data_is_detected() {
    for protocol in [Protocol::Raft, Protocol::Paxos, Protocol::Zab] {
        let mut put_back = 0;
        let mut noticed = 0;
        for seed in 0..seed_count(12) {
            let faults = "old-copy,crash,cut,transfer".parse().expect("the input is valid");
            let nodes = [3, 5][seed as usize % 2];
            let scenario = Scenario { faults, ..Scenario::from_seed(protocol, nodes, seed) };
            let (report, lines, _) = run_traced(&scenario, 0, 0);
            assert_eq!(report.violation, None, "{}", scenario.command());
            let count = |what: &str| lines.iter().filter(|line| line.contains(what)).count();
            put_back += count("has an old copy of its data");
            noticed += count("has forgotten what it promised");
        }
        println!("{protocol}: {put_back} copies put back, {noticed} noticed");
        assert!(noticed > 5 && noticed <= put_back, "{protocol}: {noticed} of {put_back}");
    }
}

/// Close and partial-partition faults occur in the seeds that select them.
#[test]
fn connection_faults_occur_in_selected_seeds() {
    let words = ["closes", "is reached, for", "a chain from", "the only one that the others"];
    let mut occurrences = [0; 4];
    for seed in (0..60).filter(|seed| matches!(seed % 13, 0 | 1 | 2 | 5)) {
        let scenario = Scenario::from_seed(Protocol::Paxos, 5, seed);
        let lines = run_traced(&scenario, 0, 0).1;
        for (what, times) in words.iter().zip(&mut occurrences) {
            *times += lines.iter().filter(|line| line.contains(what)).count();
        }
    }
    println!("{occurrences:?}");
    assert!(occurrences.iter().all(|times| *times > 1), "{occurrences:?}");
}

/// From three machines to five and back, or from five to seven.
#[test]
fn clusters_grow_and_shrink() {
    let mut joined = 0;
    let mut left = 0;
    let mut runs = 0;
    // The quick test level runs half of the seeds.
    let step = if number("SYNOD_SEEDS").is_some() { 3 } else { 6 };
    for protocol in [Protocol::Raft, Protocol::Paxos, Protocol::Zab] {
        for seed in (10_002..10_062).step_by(step) {
            runs += 1;
            let faults = "members,crash,cut,slow-link".parse().expect("the input is valid");
            let nodes = [5, 7][seed as usize % 2];
            let scenario =
                Scenario { faults, ms: 8_000, ..Scenario::from_seed(protocol, nodes, seed) };
            let (report, lines, _) = run_traced(&scenario, 0, 0);
            assert_eq!(report.violation, None, "{}", scenario.command());
            // `took the membership of INDEX: voters [..]`
            let has_grown = |line: &String| {
                let voters = line.split_once("voters [").and_then(|(_, all)| all.split_once(']'));
                voters.is_some_and(|(all, _)| all.split(',').count() as u64 == nodes)
            };
            joined += usize::from(lines.iter().any(has_grown));
            left += lines.iter().filter(|line| line.contains("has left")).count();
        }
    }
    println!("{joined} of {runs} grew, {left} machines left");
    assert!(joined > runs / 2 && left > runs, "{joined} {left}");
}
