//! Cross-shard transactions under faults, on each protocol. `SYNOD_SEEDS` sets the number of runs
//! per protocol.

use synod_consensus::Protocol;
use synod_sim::run_multi_cell;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EACH: [Protocol; 3] = [Protocol::Raft, Protocol::Paxos, Protocol::Zab];

#[cfg(not(feature = "planted"))]
#[test]
fn cross_shard_transactions_are_strictly_serializable() {
    let seeds: u64 = std::env::var("SYNOD_SEEDS").map_or(12, |n| n.parse().unwrap());
    let sweep = |protocol: Protocol| {
        let mut answered = 0;
        let mut unknown = 0;
        for seed in 0..seeds {
            let report = run_multi_cell(protocol, seed);
            assert_eq!(report.violation, None, "{protocol}, seed {seed}");
            answered += report.answered;
            unknown += report.unknown;
        }
        println!(
            "{protocol}: {answered} transactions in {seeds} runs, {unknown} without an answer"
        );
        assert!(answered > 20 * seeds && unknown > seeds / 2, "{answered} {unknown}");
    };
    std::thread::scope(|scope| {
        for protocol in EACH {
            scope.spawn(move || sweep(protocol));
        }
    });
}

/// Needs `--features planted`. Bugs in the commit protocol's own steps are covered by
/// `crates/keyspace/kv-twophase/tests`.
#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    for bug in [
        "txn: read keys are not locked",
        "txn: only one key of a range is locked",
        "txn: reads are not validated",
        "txn: a snapshot has no locks",
    ] {
        let found = (0..4_000).find_map(|seed| {
            let protocol = EACH[seed as usize % 3];
            synod_base::plant(bug);
            let violation = run_multi_cell(protocol, seed).violation;
            synod_base::plant("");
            violation.map(|violation| (seed, violation.rule))
        });
        println!("{bug}: {found:?}");
        assert!(found.is_some(), "{bug} was not found");
    }
}
