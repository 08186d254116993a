//! Explores every order of events in minimal clusters, starting from scripted states: see
//! `support/explorer.rs` and `support/scenarios.rs`. `docs/internals/explorer.md` lists the depths
//! and results. `explore_planted.rs` shows that the explorer can find bugs.
//!
//! `SYNOD_DEPTH=n` explores n events deeper than the default.

mod support;

use support::explorer::{self, explore};
use support::scenarios;
use synod_consensus::Protocol;

/// The scenarios that `TEST_SHORT` explores one event less deep. They have the most states, and no
/// planted bug needs them.
const WIDEST: [&str; 2] = ["nothing yet", "a leader"];

fn explore_all(protocol: Protocol) {
    let deeper = std::env::var("SYNOD_DEPTH").ok().and_then(|d| d.parse().ok()).unwrap_or(0);
    let is_short = std::env::var_os("TEST_SHORT").is_some();
    let mut unknown = Vec::new();
    for mut scenario in scenarios::for_protocol(protocol) {
        let shallower = usize::from(is_short && WIDEST.contains(&scenario.name));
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
