//! Compares predictions with what the scheduler then does.

use super::{Fleet, MIB, service, with_volume};
use crate::model::scheduling::what_if::{Surroundings, machine_losses};
use crate::model::tests::together::world::World;
use crate::{Job, JobSnapshot, Visibility, VolumeCopies};
use synod_base::Rng;
use synod_jobs_rules::what_if::{DataCopy, LossReport, MachineLoss, Outcome, StopCause};

fn around(view: &JobSnapshot, now_ms: u64) -> Surroundings<'static> {
    let voters = view.offers.keys().map(|node| (node.clone(), true)).collect();
    Surroundings { voters, backups: None, visibility: Visibility::All, now_ms }
}

fn outcomes(loss: &MachineLoss) -> Vec<(&str, Outcome, Option<StopCause>)> {
    loss.services.iter().map(|part| (part.service.as_str(), part.outcome, part.cause)).collect()
}

/// Returns three machines, of which `a` has an instance of every service.
fn shop() -> Fleet {
    let mut fleet = Fleet::new(&["a"], 1_000 * MIB);
    let mut blog = with_volume(service("db", 1));
    blog.set_application("blog");
    fleet.deploy(&[blog, service("beat", 1)]);

    fleet.join("b", 1_000 * MIB);
    fleet.join("c", 1_000 * MIB);
    fleet.deploy(&[service("web", 3)]);
    fleet
}

fn loss_of_a(fleet: &Fleet, around: &Surroundings<'_>) -> MachineLoss {
    machine_losses(&fleet.store.view, around, Some("a")).machines.remove(0)
}

#[test]
fn each_service_and_volume_gets_its_fate() {
    let mut fleet = shop();
    let usual = around(&fleet.store.view, fleet.now_ms);
    let loss = loss_of_a(&fleet, &usual);
    let expected = [
        ("beat", Outcome::Restarts, None),
        ("blog-db", Outcome::Stops, Some(StopCause::Volume)),
        ("web", Outcome::Continues, None),
    ];
    assert_eq!(outcomes(&loss), expected);
    assert_eq!(loss.summary, "stops blog-db; may lose all of db-data/0; interrupts beat");
    assert!(loss.keeps_quorum && loss.fits);

    // The first backup is older than the volume.
    for (backup_ms, expected) in [(1, DataCopy::None), (fleet.now_ms, DataCopy::Backup)] {
        let backups = VolumeCopies::from([("db-data/0".to_owned(), backup_ms)]);
        let known =
            Surroundings { backups: Some(&backups), ..around(&fleet.store.view, fleet.now_ms) };
        assert_eq!(loss_of_a(&fleet, &known).volumes[0].copy, expected);
    }

    fleet.measure("beat", 990 * MIB);
    assert!(!loss_of_a(&fleet, &usual).fits);
}

#[test]
fn nothing_restarts_without_a_quorum() {
    let fleet = shop();
    let mut degraded = around(&fleet.store.view, fleet.now_ms);
    degraded.voters.insert("c".into(), false);

    let loss = loss_of_a(&fleet, &degraded);
    assert!(!loss.keeps_quorum);
    assert_eq!(outcomes(&loss)[0], ("beat", Outcome::Stops, Some(StopCause::NoQuorum)));
}

#[test]
fn team_sees_only_its_own() {
    let fleet = shop();
    let report = |application: &str| -> LossReport {
        let visibility = Visibility::Applications(&|name: &str| name == application);
        let team = Surroundings { visibility, ..around(&fleet.store.view, fleet.now_ms) };
        machine_losses(&fleet.store.view, &team, None)
    };

    let blog = serde_json::json!(report("blog")).to_string();
    assert!(
        blog.contains("db-data/0") && !blog.contains("web") && !blog.contains("beat"),
        "{blog}"
    );

    let stranger = serde_json::json!(report("other")).to_string();
    assert!(!stranger.contains("blog") && !stranger.contains("db-data"), "{stranger}");
}

#[test]
fn failover_is_predicted_and_happens() {
    let mut world = World::new();
    let view = &world.store.view;
    let loss =
        machine_losses(view, &around(view, world.now_ms), Some(&world.home())).machines.remove(0);
    let web = loss.services.iter().find(|part| part.service == "shop-web").unwrap();
    assert_eq!(web.outcome, Outcome::FailsOver);
    assert!(loss.volumes.iter().any(|part| part.fails_over && part.copy == DataCopy::Standby));

    world.play("death 60").unwrap();
    assert_eq!(web.restarts_on, [world.home()]);
}

#[test]
fn prediction_is_what_the_scheduler_does_in_random_clusters() {
    let mut without_room = 0;
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut fleet = Fleet::new(&["a", "b", "c"], 1_000 * MIB);
        let random = |name| {
            let memory = (50 + rng.below(350)) * MIB;
            let job = Job { memory, ..service(name, 1 + rng.below(2) as u32) };
            if rng.one_in(4) { with_volume(job) } else { job }
        };
        fleet.deploy(&["p", "q", "r", "s", "t", "u"].map(random));

        let loss = loss_of_a(&fleet, &around(&fleet.store.view, fleet.now_ms));
        fleet.lose("a");
        fleet.run(3);
        for part in &loss.services {
            let nodes = fleet.nodes_of(&part.service);
            assert_eq!(nodes.len(), part.instances - part.missing, "seed {seed}: {part:?}");
            assert_eq!(nodes.is_empty(), part.outcome == Outcome::Stops, "seed {seed}: {part:?}");
            assert!(
                part.restarts_on.iter().all(|node| nodes.contains(&node.as_str())),
                "seed {seed}"
            );
        }
        without_room += usize::from(!loss.fits);
    }
    assert!((5..35).contains(&without_room), "{without_room}");
}
