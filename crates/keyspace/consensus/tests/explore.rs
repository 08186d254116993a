//! Explores every order of events in minimal clusters, starting from scripted states: see
//! `support/explorer.rs` and `support/scenarios.rs`. `docs/internals/explorer.md` lists the depths
//! and results. `explore_planted.rs` shows that the explorer can find bugs.
//!
//! `SYNOD_DEPTH=n` explores n events deeper than the default.

mod support;

use support::explorer::{self, explore};
use support::scenarios;
use synod_consensus::Protocol;

/// Returns whether `TEST_SHORT` explores the scenario one event less deep. These have many states,
/// and no planted bug needs the last event.
fn is_wide(protocol: Protocol, scenario: &str) -> bool {
    match scenario {
        "nothing yet" | "a leader" => true,
        "two stand for one ballot" => protocol != Protocol::Zab,
        "an entry in flight while another stands" => protocol == Protocol::Zab,
        _ => false,
    }
}

fn explore_all(protocol: Protocol) {
    let deeper = std::env::var("SYNOD_DEPTH").ok().and_then(|d| d.parse().ok()).unwrap_or(0);
    let is_short = std::env::var_os("TEST_SHORT").is_some();
    let mut unknown = Vec::new();
    for mut scenario in scenarios::for_protocol(protocol) {
        let shallower = usize::from(is_short && is_wide(protocol, scenario.name));
        scenario.depth = scenario.depth + deeper - shallower;
        let name = scenario.name;
        let row = format!("| {protocol} | {name} | {} |", scenario.depth);
        match explore(&scenario) {
            Ok(states) => {
                println!("{row} {states} |");
                assert!(states > 100, "{protocol}, {name}: {states} states are too few");
            }
            Err(path) => panic!("{protocol}, {name}: a rule is broken by {path:?}"),
        }
        if deeper == shallower && !explorer::is_documented(&row) {
            unknown.push(row);
        }
    }
    assert!(unknown.is_empty(), "not in docs/internals/explorer.md: {unknown:#?}");
}

#[test]
fn paxos() {
    explore_all(Protocol::Paxos);
}

#[test]
fn raft() {
    explore_all(Protocol::Raft);
}

#[test]
fn zab() {
    explore_all(Protocol::Zab);
}
