//! Shrinks a failing scenario while it still violates the same rule: fewer machines, clients, fault
//! kinds and scheduled faults, and less time.

use crate::faults::schedule::draw;
use crate::run::{Violation, run};
use crate::scenario::{Faults, Scenario};

/// Returns the smallest failing scenario found within `budget` runs, with its violation.
pub fn shrink(scenario: &Scenario, budget: usize) -> Option<(Scenario, Violation)> {
    let mut best = (scenario.clone(), run(scenario).violation?);
    let mut runs_left = budget;
    loop {
        let mut smaller = false;
        for candidate in candidates(&best.0, best.1.at_ms) {
            if runs_left == 0 {
                return Some(best);
            }
            runs_left -= 1;
            // A different rule would indicate a different bug.
            let reproduced = run(&candidate).violation.filter(|v| v.rule == best.1.rule);
            if let Some(violation) = reproduced {
                best = (candidate, violation);
                smaller = true;
                break;
            }
        }
        if !smaller {
            return Some(best);
        }
    }
}

/// Returns smaller variants of a scenario, largest reduction first.
fn candidates(s: &Scenario, failed_ms: u64) -> Vec<Scenario> {
    let mut candidates = Vec::new();
    let mut add = |change: &dyn Fn(&mut Scenario)| {
        let mut smaller = s.clone();
        change(&mut smaller);
        if smaller != *s {
            candidates.push(smaller);
        }
    };
    if s.nodes > 3 {
        add(&|c| c.nodes = 3);
    }
    if failed_ms + 1 < s.ms {
        add(&|c| c.ms = failed_ms + 1);
    }
    add(&|c| c.ms = (s.ms / 2).max(1_000).min(s.ms));
    add(&|c| c.clients = (s.clients / 2).max(1));
    add(&|c| c.file_clients = 0);
    add(&|c| c.file_clients = s.file_clients / 2);
    add(&|c| c.writers = s.writers / 2);
    if s.skipped_faults.is_empty() {
        for fault in &s.faults.0 {
            add(&|c| {
                c.faults = Faults(s.faults.0.iter().copied().filter(|f| f != fault).collect())
            });
        }
    }
    let fault_count = draw(s).len();
    let remaining: Vec<usize> =
        (0..fault_count).filter(|n| !s.skipped_faults.contains(n)).collect();
    let mut size = remaining.len().div_ceil(2);
    while size > 0 {
        for chunk in remaining.chunks(size) {
            add(&|c| c.skipped_faults.extend(chunk));
        }
        size /= 2;
    }
    candidates
}

#[test]
fn candidates_shrink_every_dimension() {
    let scenario = Scenario::from_seed(synod_consensus::Protocol::Raft, 5, 4);
    let smaller = candidates(&scenario, 3_000);
    for predicate in [
        &(|c: &Scenario| c.nodes < 5) as &dyn Fn(&Scenario) -> bool,
        &|c| c.ms <= 3_001,
        &|c| c.clients < scenario.clients,
        &|c| c.file_clients == 0,
        &|c| c.faults.0.len() < scenario.faults.0.len(),
        &|c| !c.skipped_faults.is_empty(),
    ] {
        assert!(smaller.iter().any(predicate));
    }
    assert!(!smaller.contains(&scenario));
    // A passing scenario cannot be shrunk.
    let fault_free = Scenario { faults: Faults::default(), ms: 1_000, file_clients: 0, ..scenario };
    assert!(shrink(&fault_free, 5).is_none());
}
