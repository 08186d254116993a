//! Checks that the simulator finds each planted bug within its budget of seeds. Needs `--features
//! planted`.
//!
//! `docs/internals/planted-bugs.md` lists the check that found each bug and the seeds needed.
//! `SYNOD_REWRITE=1` regenerates it. `SYNOD_BUG=text` runs only bugs whose names contain the text.

#![cfg(feature = "planted")]

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use synod_consensus::Protocol;
use synod_sim::{Fault, Faults, Scenario, run};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Seeds within which a bug must be found.
const BUDGET: u64 = 4_000;
const TABLE_HEADER: &str = "| planted bug | protocol | seeds needed | violated invariant |";

const RAFT: &[Protocol] = &[Protocol::Raft];
const PAXOS: &[Protocol] = &[Protocol::Paxos];
const ZAB: &[Protocol] = &[Protocol::Zab];
const EACH: &[Protocol] = &[Protocol::Raft, Protocol::Paxos, Protocol::Zab];

/// The planted bugs and the protocols to run them on. Bugs that affect coordination run on every
/// protocol. Bugs that a whole cluster rarely exposes (a vote or promise that is not durable,
/// figure 8, a membership change without a quorum of the old voters) are left to the explorer
/// (`crates/keyspace/consensus/tests/explore_planted.rs`).
const BUGS: &[(&str, &[Protocol])] = &[
    ("raft: any log gets a vote", RAFT),
    ("raft: leads without a quorum of votes", RAFT),
    ("raft: an append is acknowledged before it is durable", RAFT),
    ("raft: a conflicting suffix is not truncated", RAFT),
    ("raft: a leader counts itself before its own write", RAFT),
    ("raft: a leader reads before its first commit", RAFT),
    ("raft: a read without a barrier", RAFT),
    ("paxos: leads without a quorum of promises", PAXOS),
    ("paxos: a value of a lower ballot is proposed again", PAXOS),
    ("paxos: a hole is not filled", PAXOS),
    ("paxos: a leader counts itself before its own write", PAXOS),
    ("paxos: a partial report is treated as complete", PAXOS),
    ("paxos: values of earlier ballots are reordered", PAXOS),
    ("paxos: a value is acknowledged before it is durable", PAXOS),
    ("paxos: a watermark covers what an earlier ballot accepted", PAXOS),
    ("paxos: a leader reads before its first slot is chosen", PAXOS),
    ("paxos: a read without a barrier", PAXOS),
    ("zab: an epoch is not bumped", ZAB),
    ("zab: accepted epoch is not persisted", ZAB),
    ("zab: the newest history is not chosen", ZAB),
    ("zab: a truncation is skipped", ZAB),
    ("zab: NEWLEADER is acknowledged before the history is durable", ZAB),
    ("zab: a proposal is acknowledged before it is durable", ZAB),
    ("zab: a proposal is committed without a quorum", ZAB),
    ("zab: a gap in the proposals is accepted", ZAB),
    ("zab: a read without a barrier", ZAB),
    ("journal: a batch is not synced", RAFT),
    ("journal: a torn tail is accepted", RAFT),
    ("journal: data from a failed sync is trusted after a restart", RAFT),
    ("journal: damage in the middle is cut off as a torn tail", RAFT),
    ("journal: an emptied segment is treated as new", RAFT),
    ("journal: a segment is dropped too early", RAFT),
    ("journal: a segment in the old format is treated as empty", RAFT),
    ("cell: messages do not wait for the disk", RAFT),
    ("cell: a forwarded request is proposed twice", RAFT),
    ("cell: an open request is proposed again too early", RAFT),
    ("cell: an installed snapshot loses its log position", RAFT),
    ("cell: a read does not wait for the state", RAFT),
    ("lease: a new leader's clock is ahead of the stamps", EACH),
    ("lease: ended by a clock that runs fast", EACH),
    ("lease: a renewal does not prevent expiry", EACH),
    ("lease: its keys outlive it", EACH),
    ("state: the applied index is stored apart from the data", RAFT),
    ("state: a lock is granted twice", RAFT),
    ("state: a compaction deletes a live pair", RAFT),
    ("users: a permission is not rechecked", EACH),
    ("lock: shared and exclusive holders coexist", EACH),
    ("lock: the lock-delay is not enforced", EACH),
    ("lock: a shared waiter checks only its predecessor", EACH),
    ("lock: a write is not fenced", EACH),
    ("lock: a queue that is not empty counts as empty", EACH),
    ("file: a write does not wait for caches", EACH),
    ("file: a new name does not wait for caches", EACH),
    ("file: absence is cached without a registration", EACH),
    ("file: an ephemeral file is cached", EACH),
    ("file: a release removes a newer registration", EACH),
    ("file: a cache outlives its session", EACH),
    ("file: a cache keeps a released entry", EACH),
    ("file: a stale response is cached", EACH),
    ("election: priorities do not count", EACH),
    ("election: a candidate's health does not count", EACH),
    ("election: the candidates may have changed since", EACH),
    ("service: active without the leader lock", EACH),
    ("service: others may have registered since", EACH),
    ("session: no grace is given", EACH),
    ("session: a renewal is timed from its response", EACH),
    ("member: lost state is not detected", EACH),
    ("watch: an event is dropped", RAFT),
    ("watch: history begins one revision late", RAFT),
    ("watch: a new watcher misses recent events", RAFT),
    ("watch: a lagging watcher loses an event", RAFT),
    ("watch: progress notifications overtake events", RAFT),
];

/// Bugs that show too rarely under mixed faults run with only these faults.
const UNDER: &[(&str, &[Fault])] = &[
    ("paxos: a value of a lower ballot is proposed again", LOST_WITH_THE_LEADER),
    ("paxos: a hole is not filled", LOST_WITH_THE_LEADER),
    // A member crashes just after promising an epoch, while others are electing a leader.
    (
        "zab: accepted epoch is not persisted",
        &[Fault::CrashOnDecision, Fault::Blackout, Fault::Cut],
    ),
    (
        "member: lost state is not detected",
        &[Fault::OldCopy, Fault::Cut, Fault::Crash, Fault::Blackout],
    ),
];

/// A proposal is lost, and the leader that would resend it crashes.
const LOST_WITH_THE_LEADER: &[Fault] = &[Fault::Storm, Fault::Crash, Fault::Blackout];

fn scenario(bug: &str, protocol: Protocol, seed: u64) -> Scenario {
    let nodes = [3, 5, 3][seed as usize % 3];
    let mut scenario = Scenario::from_seed(protocol, nodes, seed);
    if let Some((_, faults)) = UNDER.iter().find(|(rare, _)| *rare == bug) {
        scenario.faults = Faults(faults.iter().copied().collect());
    }
    if bug.starts_with("users: ") {
        scenario.writers = 3;
    }
    scenario
}

/// Returns the number of seeds needed and the violated invariant.
fn look_for(bug: &'static str, protocol: Protocol) -> Option<(u64, &'static str)> {
    (0..BUDGET).find_map(|seed| {
        let scenario = scenario(bug, protocol, seed);
        synod_base::plant(bug);
        let report = run(&scenario);
        synod_base::plant("");
        let violation = report.violation?;
        let baseline = run(&scenario).violation;
        match baseline {
            None => Some((seed + 1, violation.rule)),
            Some(v) => {
                println!("seed {seed} ({} nodes) fails by itself: {v:?}", scenario.nodes);
                Some((0, "a seed fails without it too"))
            }
        }
    })
}

#[test]
fn every_planted_bug_is_found() {
    // Many bugs trigger an assertion in the core. Silence those expected panics.
    std::panic::set_hook(Box::new(|_| {}));
    let only = std::env::var("SYNOD_BUG").unwrap_or_default();
    let next = AtomicUsize::new(0);
    let work = || {
        let mut found = Vec::new();
        while let Some((bug, protocols)) = BUGS.get(next.fetch_add(1, Ordering::Relaxed)) {
            if !bug.contains(&only) {
                continue;
            }
            let seen: Vec<_> = protocols.iter().map(|p| (*p, look_for(bug, *p))).collect();
            found.push((*bug, seen));
        }
        found
    };
    let mut results = std::thread::scope(|s| {
        let other = s.spawn(work);
        let mut results = work();
        results.extend(other.join().unwrap());
        results
    });
    results.sort_by_key(|(bug, _)| BUGS.iter().position(|(b, ..)| b == bug));
    let _ = std::panic::take_hook();
    let mut table = format!("{TABLE_HEADER}\n|---|---|---|---|\n");
    let mut missed = Vec::new();
    for (bug, seen) in results {
        let mut cells = Vec::new();
        let mut needed = Vec::new();
        let mut rules = Vec::new();
        for (protocol, found) in seen {
            match found {
                Some((0, why)) => missed.push(format!("{bug}: {why}")),
                Some((seeds, rule)) => {
                    cells.push(protocol.to_string());
                    needed.push(seeds.to_string());
                    if !rules.contains(&rule) {
                        rules.push(rule);
                    }
                }
                None => missed.push(format!("{bug}: {protocol}")),
            }
        }
        let cells = cells.join(", ");
        let needed = needed.join(", ");
        let rules = rules.join("; ");
        let _ = writeln!(table, "| {bug} | {cells} | {needed} | {rules} |");
    }
    println!("{table}");
    assert!(missed.is_empty(), "not found within {BUDGET} seeds: {missed:#?}");
    if !only.is_empty() {
        return;
    }
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/internals/planted-bugs.md");
    let mut written = std::fs::read_to_string(&path).unwrap_or_default();
    if std::env::var_os("SYNOD_REWRITE").is_some() {
        // Preserve the handwritten text above and below the table.
        let (introduction, _) = written.split_once(TABLE_HEADER).expect("the page has the table");
        let remainder = written.find("\n## ").map_or("", |at| &written[at..]);
        written = format!("{introduction}{table}{remainder}");
        std::fs::write(&path, &written).expect("the table can be written");
    }
    let names = |t: &str| -> Vec<String> {
        let rows = t.lines().filter(|l| l.starts_with("| ") && !l.starts_with("| planted"));
        rows.filter_map(|l| l.split(" | ").next().map(str::to_owned)).collect()
    };
    assert_eq!(names(&written), names(&table), "docs/internals/planted-bugs.md lists other bugs");
}
