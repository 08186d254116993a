//! Runs the scheduler, rebalancing, releases, standbys, drains, remedies, adoptions and stored operations
//! together, and starts each operation at each step of each other. See
//! `docs/internals/operations-simulation.md`.
//!
//! The decisions are the real ones. Machines, disks, the bucket and the users' commands are models. No check
//! knows which operations a story has.

mod adoption;
mod application;
mod attempt;
mod batch;
mod bugs;
mod clients;
mod copies;
mod dumps;
mod failover;
mod leader;
mod ledger;
mod machine;
mod operations;
mod points;
mod progress;
mod queue;
mod remedies;
mod searches;
pub(super) mod store;
mod story;
mod upgrade;
pub(super) mod world;

use operations::{Class, OPERATIONS, named};
use story::{Moment, Search, stride};
use world::World;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rule {
    /// No acknowledged write is lost, beyond what a user has accepted.
    NoLoss,
    /// Only the directory that a volume's record names acknowledges writes.
    OneWriter,
    /// No version that a rollback with data has undone gets the restored data.
    RightCode,
    /// A remedy yields to what people do, undoes nothing but a worse release, and gives no data other code.
    NoMeddling,
    /// No cores, GPUs, ports or licences are in use twice, and no task runs twice at once.
    NoOveruse,
    /// Each run of a schedule is submitted once, and only its own exit ends a task for good.
    EachRun,
    /// An instance with a volume keeps its node and its ports, and has a machine of its own.
    SamePlace,
    /// What the cluster says about a wait or an end is true.
    TrueReason,
    /// An operation ends, or has a reason to wait and a way out. Without faults, the application serves and
    /// is protected.
    Progress,
}

#[derive(Debug)]
pub(super) struct Violation {
    rule: Rule,
    detail: String,
}

type Checked<T = ()> = Result<T, Violation>;

fn ensure(holds: bool, rule: Rule, describe: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation { rule, detail: describe() }) }
}

/// A cluster that refused everything would pass the searches.
#[test]
fn each_command_succeeds_alone() {
    let beginning = World::new();
    for operation in OPERATIONS.iter().filter(|operation| operation.class == Class::Command) {
        let mut world = beginning.clone();
        world.play_to_end(operation.name).expect(operation.name);
        assert_eq!(world.errors, [""; 0], "{}", operation.name);
    }
}

#[test]
fn sample_of_pairs() {
    let mut search = Search::default();
    search.pairs(&Moment::beginning(), &searches::paired(), 0, 149);
    search.assert_passed();
}

#[test]
fn rebalancing_overlaps_with_every_operation() {
    let mut alone = World::new();
    alone.play_to_end("crowd").unwrap();
    let nodes = alone.store.view.grants.keys().filter(|key| key.1 == application::FRONT);
    assert_eq!(std::collections::BTreeSet::from_iter(nodes.map(|key| &key.0)).len(), 3);

    let mut search = Search::default();
    search.overlap(&Moment::beginning(), &named("crowd"), &searches::paired(), stride(2));
    search.assert_passed();
}

/// Each of these needs a rule of its own in the real code, and the sample may miss it.
#[test]
fn rare_stories() {
    let beginning = World::new();
    for story in [
        "cut 3 recover",
        "cut 4 restore",
        "drain 14 restart",
        "other-death 4 restart-db 5 rollback",
        "move 2 standby-maintenance",
        "move 5 standby-maintenance",
        "worse-release 12 patch",
        "worse-release 17 stop",
        "upgrade-db 1 worse-release",
    ] {
        beginning.clone().play_to_end(story).expect(story);
    }
}

#[test]
fn database_upgrade_changes_image_and_directory_together() {
    let pair = |world: &World| {
        let view = &world.store.view;
        let image = view.jobs[application::WEB].record.job.image.clone();
        (image, view.volumes[&application::data()].record.created_ms)
    };
    let beginning = World::new();
    let (old_image, old_directory) = pair(&beginning);

    let interrupted = (1..8).map(|ticks| format!("upgrade-db {ticks} new-member"));
    for story in interrupted.chain(["upgrade-db".to_owned()]) {
        let mut world = beginning.clone();
        world.play_to_end(&story).expect(&story);

        let (image, directory) = pair(&world);
        assert_eq!(image == old_image, directory == old_directory, "{story}");
        assert!(image != old_image || story != "upgrade-db", "{:?}", world.errors);
    }
}

/// Prints each event of the story in `TEST_STORY`.
#[test]
fn replay() {
    let story = std::env::var("TEST_STORY").unwrap_or("restore 8 rollback 4 death".into());
    World { is_traced: true, ..World::new() }.play_to_end(&story).unwrap();
}
