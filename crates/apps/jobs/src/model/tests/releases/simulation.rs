//! Concurrent releases, whose clients and leaders are killed or delayed after any write.

use super::service_rollbacks::rollback;
use super::updates::update;
use super::world::{File, SHOP, TYPO, World, Writes, file, secret};
use crate::model::releases::{
    Archive, Goal, Intent, Release, RunState, unfinished_release, version_file,
};
use crate::{Job, JobError};
use std::collections::BTreeSet;
use synod_base::Rng;

const TICKS: u64 = 60;

/// A command that has not been stored yet.
struct Client {
    /// The Compose file of a deployment.
    file: Option<File>,
    intent: Intent,
    writes: Writes,
}

fn random_file(rng: &mut Rng, version: u64) -> File {
    File {
        version,
        broken: ["web", "worker", "migrate"]
            .get(rng.below(9) as usize)
            .copied()
            .unwrap_or_default(),
        password: [TYPO, "second"].get(rng.below(6) as usize).copied().unwrap_or("first").into(),
        only: rng.one_in(5).then_some("web"),
        undoes_failure: rng.one_in(3),
        keeps_failures: version.is_multiple_of(2),
    }
}

/// Returns a change of one or two services, as flags or a job file make it.
fn random_change(rng: &mut Rng, world: &World, tick: u64) -> Intent {
    let mut names = ["web", "worker"];
    names.rotate_left(rng.below(2) as usize);
    let job = format!("shop-{}", names[0]);
    let newest = world.target().release.as_ref().unwrap().number();

    match rng.below(5) {
        0 => rollback(&job, None),
        1 => rollback(&job, Some(Goal::Release(1 + rng.below(newest)))),
        kind => {
            let edited = |name: &&str| {
                let program = if rng.one_in(5) { "fail" } else { "serve" };
                world.edited(&format!("shop-{name}"), [program, &format!("{name} at {tick}")])
            };
            let count = if kind == 2 { 2 } else { 1 };
            update(names.iter().take(count).map(edited).collect())
        }
    }
}

fn release(world: &World, number: u64) -> Release<Job> {
    world
        .with_cluster(|cluster| {
            Archive { read: cluster.read, application: SHOP }.whole_release(number)
        })
        .unwrap()
}

fn lasting_commands(release: &Release<Job>) -> BTreeSet<String> {
    let specs = release.content.services.iter().map(|service| &service.spec);
    let lasting = specs.filter(|spec| spec.is_lasting() && spec.restart_limit.is_none());
    lasting.map(|spec| spec.command[1].clone()).collect()
}

fn assert_whole(world: &World) {
    let run = world.target().release.as_ref().unwrap();
    let release = release(world, run.number());
    assert_eq!(
        (run.state, world.running()),
        (RunState::Succeeded, lasting_commands(&release)),
        "{run:?}"
    );
    assert_eq!(world.routes(), release.content.routes.keys().cloned().collect());
    let version = version_file(&secret(), release.content.secrets[&secret()]).unwrap();
    let value = world.read_file(&version).map(|file| file.value);
    assert_eq!(
        (world.password(), world.read_file(&secret()).map(|file| file.value)),
        (value.clone(), value)
    );
}

/// Returns the services of a release that crash whenever they start.
fn broken_services(world: &World, number: u64) -> Vec<String> {
    let services = release(world, number).content.services.into_iter();
    let lasting = services.filter(|service| service.spec.restart_limit.is_none());
    lasting.filter(|service| service.spec.command[0] == "fail").map(|service| service.job).collect()
}

/// Checks that a release succeeds beside a broken service only if it has left that service out.
fn assert_no_false_success(world: &World) {
    let run = world.target().release.as_ref().unwrap();
    if run.state == RunState::Succeeded {
        let broken = broken_services(world, run.number());
        assert!(broken.iter().all(|job| run.step(job).is_none()), "{run:#?}");
    }
}

/// Checks that each service has the spec of the release whose number it shows.
fn assert_numbers_are_true(world: &World) {
    for job in ["shop-web", "shop-worker"] {
        let number = world.release_of(job).unwrap();
        if world.target().outcomes().any(|kept| kept.number == number) {
            let content = release(world, number).content;
            let command = &world.view.jobs[job].record.job.command;
            assert_eq!(&content.service(job).unwrap().spec.command, command, "release {number}");
        }
    }
}

/// Makes a client's next write. Returns whether it has more to do.
fn step_client(world: &mut World, client: &mut Client) -> bool {
    if client.writes.is_empty() {
        if let Some(file) = &client.file {
            client.intent = Intent::Deploy(file.deployment(&world.view).into());
        }
        return match world.plan(client.intent.clone()) {
            Ok((_, writes)) => {
                client.writes = writes;
                !client.writes.is_empty()
            }
            Err(error) => matches!(error, JobError::Contended(_)),
        };
    }
    if !world.write_next(&mut client.writes) || !client.writes.is_empty() {
        return true;
    }
    // Going back to an older file runs its migration, as under Docker.
    let version = client.file.as_ref().filter(|file| file.only.is_none()).map(|file| file.version);
    for (name, version) in ["migrate", "seed"].into_iter().zip([version; 2].into_iter().flatten()) {
        let command = format!("{name} {version}");
        if world.view.jobs[&format!("shop-{name}")].record.job.command[1] != command {
            world.completed.remove(&command);
        }
    }
    false
}

/// With `changes_services`, some commands change single services.
fn simulate(seed: u64, changes_services: bool) {
    let mut rng = Rng::new(seed);
    let mut world = World::new();
    world.deploy(&file(1));
    world.settle();
    let mut clients = Vec::<Client>::new();
    let mut leaders = Vec::<Writes>::new();
    let mut last = file(1);
    for tick in 0..TICKS {
        let command = match rng.below(40) {
            0..=2 => {
                last = random_file(&mut rng, last.version + 1);
                // Flags keep the secret of a failed version, which the programs would take for a mix-up.
                if changes_services && last.password == TYPO {
                    last.password = "third".into();
                }
                Some((Some(last.clone()), Intent::Cancel))
            }
            3 => Some((Some(last.clone()), Intent::Cancel)),
            4 => Some((None, Intent::Rollback { to: None, widen_access: true })),
            5 if rng.one_in(2) => Some((None, Intent::Cancel)),
            6..=9 if changes_services => Some((None, random_change(&mut rng, &world, tick))),
            _ => None,
        };
        clients.extend(command.map(|(file, intent)| Client {
            file,
            intent,
            writes: Writes::new(),
        }));
        for _ in 0..3 {
            clients.retain_mut(|client| {
                rng.one_in(3) || step_client(&mut world, client) && !rng.one_in(20)
            });
            // Each leader computes one task. Its writes may come late, twice or never.
            leaders.extend((leaders.len() < 3).then(|| world.lead()));
            let index = rng.below(leaders.len() as u64) as usize;
            let again = rng.one_in(10).then(|| leaders[index].clone());
            world.write_next(&mut leaders[index]);
            leaders.extend(again);
            leaders.retain(|writes| !writes.is_empty() && !rng.one_in(10));
        }
        world.tick(if rng.one_in(30) { "shop-web" } else { "" });
        assert_no_false_success(&world);
        assert_numbers_are_true(&world);
    }
    // The last crash may have been in the last tick.
    let is_up = |world: &World| world.running().iter().any(|command| command.starts_with("web"));
    let restarted_by = world.now + 61_000;
    world.run_until(|world| is_up(world) || world.now > restarted_by);
    world.settle();
    assert_no_false_success(&world);

    let run = world.target().release.as_ref().unwrap();
    let good = world.target().last_success().unwrap();
    let is_sound = broken_services(&world, good).is_empty();
    if is_sound && run.state == RunState::Succeeded {
        assert_eq!(world.running(), lasting_commands(&release(&world, good)), "{run:#?}");
    }

    // No rollback helps if a hotfix for one service has succeeded beside a broken one. After changes of
    // single services, only a file gives all of them the same secret again.
    if !is_sound || changes_services {
        world.deploy(&file(last.version + 1));
        world.settle();
        return assert_whole(&world);
    }
    if run.state == RunState::Succeeded {
        return assert_whole(&world);
    }
    let is_either = [good, run.number()]
        .iter()
        .any(|one| lasting_commands(&release(&world, *one)) == world.running());
    assert!(
        is_either || unfinished_release(&world.view, SHOP, world.now).is_some(),
        "unreported: {run:#?}"
    );
    world.submit(Intent::Rollback { to: Some(good), widen_access: true });
    world.settle();
    assert_whole(&world);
    assert_eq!(world.running(), lasting_commands(&release(&world, good)));
}

fn simulate_seeds(count: u64, changes_services: bool) {
    for seed in 0..count {
        let has_passed = std::panic::catch_unwind(|| simulate(seed, changes_services)).is_ok();
        assert!(has_passed, "seed {seed}");
    }
}

#[test]
fn release_ends_whole_or_reported() {
    simulate_seeds(crate::model::tests::seed_count(40), false);
}

#[test]
fn changes_of_single_services_mix_with_deployments() {
    simulate_seeds(crate::model::tests::seed_count(40), true);
}

#[test]
#[ignore = "takes minutes; `cargo xtask qualify planted` runs it"]
fn release_ends_whole_or_reported_with_1000_seeds() {
    simulate_seeds(1_000, false);
    simulate_seeds(1_000, true);
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    for bug in [
        "releases: a write ignores the target",
        "releases: a step is recorded after its write",
        "releases: a secret changes at once",
        "releases: a rollback repeats a seed",
    ] {
        crate::model::tests::fake_keyspace::assert_bug_found((bug, || simulate_seeds(200, false)));
    }
}
