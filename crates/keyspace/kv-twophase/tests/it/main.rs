//! Transfers between accounts in three shards, with delayed or lost calls and crashing
//! coordinators. The total must be conserved, every read must see that total, and no lock may
//! remain.

mod simulation;

use simulation::World;

fn play(seed: u64) -> Result<World, String> {
    let mut world = World::new(seed);
    world.run().map_err(|broken| format!("seed {seed}: {broken}"))?;
    Ok(world)
}

#[cfg(not(feature = "planted"))]
#[test]
fn transfers_conserve_total_balance() {
    let mut done = 0;
    let mut unknown = 0;
    let seeds = if std::env::var_os("TEST_SHORT").is_some() { 50 } else { 200 };
    for seed in 0..seeds {
        let simulation = play(seed).unwrap_or_else(|broken| panic!("{broken}"));
        done += simulation.committed;
        unknown += simulation.unknown;
    }
    assert!(done > seeds * 20 && unknown > seeds, "{done} transfers, {unknown} without an answer");
}

/// Needs `--features planted`.
#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    for bug in [
        "txn: read keys are not locked",
        "txn: a read does not wait",
        "txn: decided after its deadline",
        "txn: an abort is not kept",
        "txn: a commit is forgotten early",
        "txn: a lease that is needed expires",
    ] {
        synod_base::plant(bug);
        let found = (0..3_000).find_map(|seed| play(seed).err());
        synod_base::plant("");
        assert!(found.is_some(), "{bug} was not found");
    }
}
