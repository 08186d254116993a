//! One simulated cluster for each protocol. `seeds.rs` and `cells.rs` search through many.

use synod_consensus::Protocol;
use synod_sim::{Scenario, run, run_multi_cell};

#[test]
fn each_protocol_keeps_its_invariants_under_faults() {
    for protocol in [Protocol::Raft, Protocol::Paxos, Protocol::Zab] {
        let scenario = Scenario::from_seed(protocol, 3, 10_000);
        assert_eq!(run(&scenario).violation, None, "{}", scenario.command());
    }
}

#[test]
fn transactions_across_cells_are_serializable_under_faults() {
    let report = run_multi_cell(Protocol::Raft, 0);

    assert_eq!(report.violation, None);
    assert!(report.answered > 0);
}
