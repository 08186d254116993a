//! The stored verdicts of releases.

use super::world::{SHOP, World, file};
use super::{ROLLBACK, deployed};
use crate::model::releases::Archive;
use crate::model::releases::verdict::{Assessment, Judgement, Verdict, watches, worse_releases};
use crate::model::scheduling::decide::Transaction;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{NodeRecord, NodeState};
use synod_client::Change;

fn writes(world: &World, verdict: Verdict) -> Vec<Transaction> {
    let is_final = verdict == Verdict::Worse;
    let judgement = Judgement { verdict, regressions: Vec::new(), is_final };

    world.with_cluster(|cluster| {
        let watches = watches(cluster, SHOP).unwrap().into_iter();
        watches.filter_map(|watch| watch.conclude(cluster, Some(judgement.clone()))).collect()
    })
}

fn judge(world: &mut World, verdict: Verdict) {
    for txn in writes(world, verdict) {
        assert!(world.write(&txn.conditions, txn.changes));
    }
}

fn stored(world: &World, number: u64) -> Assessment {
    world.with_cluster(|cluster| {
        Archive { read: cluster.read, application: SHOP }.assessment(number).unwrap().unwrap().0
    })
}

#[test]
fn first_release_has_no_verdict() {
    assert!(writes(&deployed(&[file(1)]), Verdict::Worse).is_empty());
}

#[test]
fn worse_is_final_and_advises_a_rollback_until_that_is_done() {
    let mut world = deployed(&[file(1), file(2)]);
    let of_deposed_leader = writes(&world, Verdict::NoWorse).remove(0);

    judge(&mut world, Verdict::Worse);

    assert!(!world.write(&of_deposed_leader.conditions, of_deposed_leader.changes));
    assert!(writes(&world, Verdict::NoWorse).is_empty());
    let worse = world.with_cluster(worse_releases).remove(0);
    assert_eq!(worse.summary(), "Release 2 of shop is worse than release 1");
    assert!(worse.remedy.contains("rollback -p shop --to 1"), "{}", worse.remedy);

    world.submit(ROLLBACK);
    world.settle();

    assert!(world.with_cluster(worse_releases).is_empty());
    assert_eq!(stored(&world, 2).label(), "worse");
}

#[test]
fn worse_release_is_news_for_an_hour_and_accepted_after_a_day() {
    let mut world = deployed(&[file(1), file(2)]);
    judge(&mut world, Verdict::Worse);
    assert!(world.with_cluster(worse_releases)[0].is_news(world.now));

    world.now += 3_600_000;
    assert!(!world.with_cluster(worse_releases)[0].is_news(world.now));

    world.now += 23 * 3_600_000;
    assert!(world.with_cluster(worse_releases).is_empty());
    assert_eq!(stored(&world, 2).label(), "worse");
}

#[test]
fn replaced_release_is_not_blamed_for_its_successor() {
    let mut world = deployed(&[file(1), file(2)]);
    judge(&mut world, Verdict::NoWorse);
    assert_eq!(stored(&world, 2).label(), "no worse so far");
    assert!(writes(&world, Verdict::NoWorse).is_empty(), "nothing has changed");

    world.deploy(&file(3));
    world.settle();
    judge(&mut world, Verdict::Worse);

    assert_eq!(stored(&world, 2).label(), "no worse");
    assert_eq!(stored(&world, 3).baseline_ms.start, stored(&world, 2).since_ms);
}

#[test]
fn time_without_a_machine_is_one_gap() {
    let mut world = deployed(&[file(1), file(2)]);
    judge(&mut world, Verdict::TooLittleTraffic);
    assert!(stored(&world, 2).gaps_ms.is_empty());

    let lost_ms = world.now;
    let node = NodeRecord {
        state: NodeState::Lost,
        since_ms: lost_ms,
        session: 1,
        machine: "m".into(),
        attributes: Default::default(),
        network: None,
    };
    world.write(&[], vec![Change::Put(keys::node("n"), encode(&node), 0)]);
    for _ in 0..20 {
        world.now += 30_000;
        judge(&mut world, Verdict::TooLittleTraffic);
    }

    let gaps = stored(&world, 2).gaps_ms;
    assert_eq!(gaps.len(), 1);
    assert!(gaps[0].contains(&lost_ms) && gaps[0].contains(&world.now), "{gaps:?}");
}

#[test]
fn plan_and_verdict_say_why_a_release_with_a_migration_is_not_rolled_back() {
    let mut world = deployed(&[file(1)]);
    let mut deployment = file(3).deployment(&world.view);
    for spec in deployment.services.iter_mut().filter_map(|service| service.spec.as_mut()) {
        if spec.name == "shop-web" {
            spec.remedies = [crate::Fault::WorseRelease].into();
        }
    }
    let reason = "by itself, because it runs shop-migrate, which may migrate data";

    let plan = world.submit(crate::model::releases::Intent::Deploy(deployment.into()));
    assert!(plan.notices.concat().contains(reason), "{:?}", plan.notices);

    world.settle();
    judge(&mut world, Verdict::Worse);
    let worse = world.with_cluster(worse_releases).remove(0);
    assert!(worse.remedy.contains(reason), "{}", worse.remedy);
    assert!(!world.with_cluster(|cluster| worse.may_roll_back(cluster)).unwrap());
}
