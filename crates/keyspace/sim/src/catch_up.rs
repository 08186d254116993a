//! Tests that a member whose snapshot transfer stalls under writes catches up from the sender's
//! journal.

use crate::machine::limits;
use crate::scenario::{Faults, Scenario};
use crate::trace::Tracer;
use crate::world::World;
use synod_consensus::Protocol;
use synod_kv_replica::CellStatus;

/// Number of entries that the sender drops from memory during the transfer.
const BACKLOG: u64 = 150;
/// Shorter than the message latency, so that the test sees a transfer before it can end.
const STEP_US: u64 = 50;

fn status(world: &World, node: usize) -> CellStatus {
    world.machines[node].process.as_ref().expect("the process is running").cell.status()
}

/// Runs until `done` returns true. The time limit is shorter than the timeout of a stalled
/// transfer.
fn step_until(world: &mut World, description: &str, done: impl Fn(&World) -> bool) {
    let end = world.now + 9_000_000;
    while !done(world) {
        assert!(world.now < end, "{}: never: {description}", world.scenario.protocol);
        let next = world.now + STEP_US;
        world.run_until(next).expect("no rule is broken");
    }
}

fn scenario(protocol: Protocol) -> Scenario {
    let fault_free = |seed| Scenario {
        faults: Faults::default(),
        clients: 10,
        file_clients: 0,
        ..Scenario::from_seed(protocol, 3, seed)
    };
    let short_log = |s: &Scenario| limits(s).consensus.retained_entries_max == 20;
    (0..100).map(fault_free).find(short_log).expect("a seed with a short log")
}

fn one_snapshot_is_enough(protocol: Protocol) {
    let mut world = World::new(scenario(protocol), Tracer::for_interval(0, 0));
    world.run_until(1_000_000).expect("no rule is broken");
    let leader = world.leader().expect("a leader");
    let member = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    world.pinned_machine = Some(leader);

    let left_at = status(&world, leader).consensus.last;
    world.kill(member, false);
    step_until(&mut world, "the log moves on", |w| {
        status(w, leader).consensus.first > left_at + 50
    });
    world.start_process(member).expect("the member starts");
    step_until(&mut world, "a transfer begins", |w| !status(w, leader).snapshots.is_empty());

    let index = status(&world, leader).snapshots[0].index;
    world.network.keep_only(3, |from, to| from != member && to != member);
    step_until(&mut world, "the backlog leaves the sender's memory", |w| {
        status(w, leader).consensus.first > index + BACKLOG
    });
    assert_eq!(status(&world, leader).snapshots[0].index, index, "the same transfer continues");

    world.network.heal();
    let target = status(&world, other).applied + BACKLOG;
    step_until(&mut world, "the member catches up", |w| status(w, member).applied >= target);
    let lines = world.tracer.into_lines();
    let count = |needle: &str| lines.iter().filter(|line| line.contains(needle)).count();
    assert_eq!(count("installed a snapshot from"), 1, "{protocol}");
    assert!(count("reads a backlog from its journal") > 0, "{protocol}");
}

#[test]
fn raft_needs_one_snapshot() {
    one_snapshot_is_enough(Protocol::Raft);
}

#[test]
fn paxos_needs_one_snapshot() {
    one_snapshot_is_enough(Protocol::Paxos);
}

#[test]
fn zab_needs_one_snapshot() {
    one_snapshot_is_enough(Protocol::Zab);
}
