//! Where standbys go, and when their copies may be deleted.

use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::rollout::World;
use crate::model::tests::volume::{database, lose, run};
use crate::model::volumes::operations::{Evacuation, EvacuationStep, Purpose};
use crate::model::volumes::placement::volume_removal;
use crate::model::volumes::standby::planned::{
    has_only_standby_volumes, plan_move_for_reboot, plan_move_to_standby,
};
use crate::model::volumes::standby::{StandbyRecord, StandbyReport};
use crate::model::volumes::switch::{plan_move, plan_move_away, volume_group};
use crate::{
    Application, Drain, Job, JobRecord, NodeOffer, NodeRecord, NodeState, QuotaKind, VolumeId,
    VolumeKey, VolumeMount, VolumeRecord, VolumeSize, VolumeSwitch,
};
use synod_jobs_rules::standby::recovery::{has_newer_backups, uncopied_additions, without_volumes};
use synod_jobs_rules::standby::status::{
    keeps_standby, plan_promotion, standby_copy, standby_statuses,
};
use synod_jobs_rules::standby::upkeep::standby_upkeep;
use synod_jobs_rules::volumes::switch::{SwitchStep, next_switch_step};

const GIB: u64 = 1 << 30;

fn data() -> VolumeKey {
    ("data".into(), 0)
}

fn service(standby_ms: Option<u64>) -> Job {
    let volumes = vec![
        VolumeMount { standby_ms, ..VolumeMount::new("data", "") },
        VolumeMount::new("logs", ""),
    ];
    Job { volumes, ..database("v1", 1) }
}

fn edit_offer(world: &mut World, node: &str, edit: impl FnOnce(&mut NodeOffer)) {
    let mut offer = world.keys.snapshot().offers[node].clone();
    edit(&mut offer.record);
    world.keys.put(keys::offer(node), encode(&offer.record), offer.session);
}

/// Does the agents' part for new volumes.
fn measure(world: &mut World) {
    for (key, stored) in world.keys.snapshot().volumes {
        let record = VolumeRecord { initialized: true, ..stored.record };
        world.keys.put(keys::volume(&key.0, key.1), encode(&record), 0);
        let size = VolumeSize {
            volume: VolumeId::new(&key, &record),
            application: String::new(),
            bytes: GIB,
        };
        edit_offer(world, &record.node, |offer| offer.volume_sizes.push(size));
    }
}

fn deployed() -> World {
    let mut world = World::new();
    for (node, offer) in world.keys.snapshot().offers {
        edit_offer(&mut world, &node, |offer| {
            offer.disk_space = Some((50 * GIB, 100 * GIB));
        });
        world.keys.put(
            keys::node(&node),
            encode(&NodeRecord::new(&offer.record, offer.session, 0)),
            0,
        );
    }
    world.deploy(&service(Some(60_000)), false);
    run(&mut world, 100);
    measure(&mut world);
    world
}

fn home(world: &World) -> String {
    world.keys.snapshot().volumes[&data()].record.node.clone()
}

/// Returns the standbys once the scheduler has nothing left to do, oldest first.
fn upkeep(world: &mut World) -> Vec<StandbyRecord> {
    for txn in standby_upkeep(&world.keys.snapshot(), world.now) {
        assert!(world.keys.write(&txn.conditions, txn.changes));
    }
    let view = world.keys.snapshot();
    assert_eq!(standby_upkeep(&view, world.now), Vec::new());
    view.standbys.into_values().map(|stored| stored.record).collect()
}

fn retired(world: &mut World) -> Vec<bool> {
    upkeep(world).iter().map(|standby| standby.is_retired).collect()
}

/// Reports a copy for the newest standby.
fn report(world: &mut World, report: StandbyReport) {
    let (id, stored) = world.keys.snapshot().standbys.pop_last().unwrap();
    let report = StandbyReport { id, copied_ms: Some(world.now), ..report };
    edit_offer(world, &stored.record.node, |offer| {
        offer.standbys.retain(|other| other.id != id);
        offer.standbys.push(report);
    });
}

/// Returns a cluster with a copy, and the copy's node.
fn protected() -> (World, String) {
    let mut world = deployed();
    let standby = upkeep(&mut world).remove(0);
    assert!(standby.node != home(&world) && standby.volumes.len() == 2);
    report(&mut world, StandbyReport::default());
    (world, standby.node)
}

fn commit(world: &mut World, switch: &VolumeSwitch) {
    for _ in 0..2 {
        let step = next_switch_step(&world.keys.snapshot(), switch, 77, false, world.now);
        let (SwitchStep::Hold(write) | SwitchStep::Commit(write)) = step else {
            panic!("{step:?}")
        };
        assert!(world.keys.write(&write.conditions, write.changes));
        run(world, 20);
    }
    measure(world);
}

#[test]
fn standby_needs_another_machine_with_room_and_quota() {
    for reason in ["no room", "could not run", "own machine", "quota"] {
        let mut world = deployed();
        let view = world.keys.snapshot();
        let home = home(&world);
        for node in view.offers.keys().filter(|node| **node != home) {
            edit_offer(&mut world, node, |offer| match reason {
                "no room" => offer.disk_space = Some((3 * GIB, 100 * GIB)),
                "could not run" => offer.cores_milli = 50,
                "own machine" => offer.machine.clone_from(&view.offers[&home].record.machine),
                _ => {}
            });
        }
        if reason == "quota" {
            let limited =
                Application { quota: [(QuotaKind::Volumes, GIB)].into(), ..Application::default() };
            world.keys.put(keys::application(crate::DEFAULT_APPLICATION), encode(&limited), 0);
        }
        assert!(upkeep(&mut world).is_empty(), "{reason}");
        let status = standby_statuses(&world.keys.snapshot(), world.now)[&data()].clone();
        assert!(
            !status.is_current && status.problem.as_ref().unwrap().contains(reason),
            "{status:?}"
        );
    }
}

#[test]
fn unfinished_first_copy_counts_for_the_quota() {
    for (quota, standbys) in [(3 * GIB, 1), (6 * GIB, 2)] {
        let mut world = deployed();
        let limited =
            Application { quota: [(QuotaKind::Volumes, quota)].into(), ..Application::default() };
        world.keys.put(keys::application(crate::DEFAULT_APPLICATION), encode(&limited), 0);
        let node = upkeep(&mut world).remove(0).node;
        world.keys.put(keys::drain(&node), encode(&Drain::default()), 0);
        assert_eq!(upkeep(&mut world).len(), standbys);
    }
}

#[test]
fn planned_move_takes_the_standby_unless_it_is_sealed_and_gets_a_new_one() {
    let (mut world, node) = protected();
    let view = world.keys.snapshot();
    assert!(
        has_only_standby_volumes(&view, &home(&world)) && !has_only_standby_volumes(&view, &node)
    );
    assert_eq!(plan_move_for_reboot(&view, &data(), world.now).as_ref(), Ok(&node));
    assert_eq!(plan_move_to_standby(&view, &data(), Some("other"), world.now), None);
    let switch = plan_move_away(&view, &data(), world.now + 5).unwrap();
    assert_eq!(switch.created_ms, standby_copy(&view, &data()).unwrap().id);
    report(&mut world, StandbyReport { is_sealed: true, ..StandbyReport::default() });
    assert_eq!(plan_move_to_standby(&world.keys.snapshot(), &data(), None, world.now), None);
    commit(&mut world, &switch);
    assert_eq!((home(&world), retired(&mut world)), (node, vec![true, false]));
}

#[test]
fn volume_that_cannot_move_stops_a_drain_but_no_reboot() {
    let (mut world, standby) = protected();
    let drain = Evacuation { node: home(&world), purpose: Purpose::Drain };
    let reboot = Evacuation { node: home(&world), purpose: Purpose::Reboot { avoid: Vec::new() } };

    let view = world.keys.snapshot();
    let to_standby = Ok(EvacuationStep::Move { key: data(), to: standby });
    assert_eq!(drain.next_step(&view, world.now), to_standby);
    assert_eq!(reboot.next_step(&view, world.now), to_standby);

    for node in view.offers.keys().filter(|node| **node != drain.node) {
        world.keys.put(keys::drain(node), encode(&Drain::default()), 0);
    }

    let view = world.keys.snapshot();
    assert!(drain.next_step(&view, world.now).is_err());
    let step = reboot.next_step(&view, world.now);
    assert!(matches!(step, Ok(EvacuationStep::Done { staying }) if staying.len() == 2));
}

#[test]
fn reboot_passes_over_a_standby_whose_machine_is_still_to_reboot() {
    let (world, standby) = protected();
    let view = world.keys.snapshot();
    let target = |avoid: Vec<String>| {
        let reboot = Evacuation { node: home(&world), purpose: Purpose::Reboot { avoid } };
        match reboot.next_step(&view, world.now) {
            Ok(EvacuationStep::Move { to, .. }) => to,
            other => panic!("{other:?}"),
        }
    };

    assert_ne!(target(vec![standby.clone()]), standby);
    assert_eq!(target(view.offers.keys().cloned().collect()), standby);
}

#[test]
fn backups_win_only_if_they_are_newer_for_the_whole_group() {
    let (mut world, _) = protected();
    let old = home(&world);
    let ms = world.now;
    lose(&mut world, &old);
    for (logs_ms, expected) in [(ms, false), (ms + 1, true)] {
        let backups = [("data/0".to_owned(), ms + 1), ("logs/0".to_owned(), logs_ms)].into();
        assert_eq!(has_newer_backups(&world.keys.snapshot(), &data(), &backups), expected);
    }
}

#[test]
fn copy_serves_a_group_whose_added_volume_starts_empty() {
    let (mut world, node) = protected();
    let old = home(&world);
    let mut job = service(Some(60_000));
    job.volumes.push(VolumeMount::new("new", ""));
    world.deploy(&job, false);
    run(&mut world, 100);
    lose(&mut world, &old);
    assert_eq!(retired(&mut world), [false]);
    let view = world.keys.snapshot();
    let added = uncopied_additions(&view);
    assert_eq!(Vec::from_iter(added.iter().map(keys::label)), ["new/0"]);
    assert_eq!(standby_copy(&view, &data()), None);
    let view = without_volumes(view, &added);
    let copy = standby_copy(&view, &data()).unwrap();
    let switch =
        plan_promotion(&view, &volume_group(&view.jobs, &view.volumes, &data()), &copy, world.now)
            .unwrap();
    assert_eq!((switch.copies().len(), switch.node), (2, node));
}

#[test]
fn copy_stays_until_its_replacement_is_complete() {
    for event in ["drain", "loss", "move"] {
        let (mut world, node) = protected();
        let view = world.keys.snapshot();
        if event == "drain" {
            world.keys.put(keys::drain(&node), encode(&Drain::default()), 0);
        } else if event == "move" {
            let switch = plan_move(&view, &data(), &node, world.now + 5).unwrap();
            commit(&mut world, &switch);
        } else {
            lose(&mut world, &node);
            let lost = NodeRecord {
                state: NodeState::Lost,
                since_ms: world.now,
                ..view.nodes[&node].record.clone()
            };
            world.keys.put(keys::node(&node), encode(&lost), 0);
            assert_eq!(retired(&mut world), [false]);
            world.now += 300_000;
        }
        assert_eq!(retired(&mut world), [false, false], "{event}");
        report(&mut world, StandbyReport::default());
        assert_eq!(retired(&mut world), [true, false], "{event}");
    }
}

#[test]
fn copy_of_an_emptied_volume_deletes_no_other() {
    let (mut world, node) = protected();
    world.keys.put(keys::drain(&node), encode(&Drain::default()), 0);
    upkeep(&mut world);
    report(
        &mut world,
        StandbyReport { empty: ["data/0".to_owned()].into(), ..StandbyReport::default() },
    );
    assert_eq!(retired(&mut world), [false]);
}

#[test]
fn recovery_takes_the_whole_group_and_gets_a_new_standby() {
    let (mut world, node) = protected();
    let old = home(&world);
    lose(&mut world, &old);
    assert_eq!(retired(&mut world), [false]);
    let view = world.keys.snapshot();
    let copy = standby_copy(&view, &data()).unwrap();
    let plan = |now_ms| {
        plan_promotion(&view, &volume_group(&view.jobs, &view.volumes, &data()), &copy, now_ms)
            .unwrap()
    };
    let switch = plan(world.now);
    assert_eq!(switch, plan(world.now + 1_000));
    commit(&mut world, &switch);
    for (key, stored) in world.keys.snapshot().volumes {
        assert_eq!(
            (&stored.record.node, stored.record.data_id()),
            (&node, view.volumes[&key].record.data_id())
        );
    }
    assert_eq!(retired(&mut world), [true, false]);
    assert_eq!(standby_copy(&world.keys.snapshot(), &data()), None);
}

#[test]
fn removed_setting_frees_the_copy_only_while_the_volume_is_known_to_be_there() {
    let (mut world, _) = protected();
    world.deploy(&service(None), false);
    assert_eq!(retired(&mut world), [false]);
    run(&mut world, 100);
    let home = home(&world);
    let volume = world.keys.snapshot().volumes[&data()].record.clone();
    edit_offer(&mut world, &home, |offer| {
        offer.missing_volumes = Some(vec![VolumeId::new(&data(), &volume)])
    });
    assert_eq!(retired(&mut world), [false]);
    edit_offer(&mut world, &home, |offer| offer.missing_volumes = None);
    world.keys.put(keys::volume("data", 0), "{".into(), 0);
    assert_eq!(retired(&mut world), [false]);
    world.keys.put(keys::volume("data", 0), encode(&volume), 0);
    assert_eq!(retired(&mut world), [true]);
    report(&mut world, StandbyReport { is_deleted: true, ..StandbyReport::default() });
    assert!(upkeep(&mut world).is_empty());
}

#[test]
fn deleted_volumes_lose_their_copy_and_abandoned_ones_leave_orphans() {
    for (forget, expected) in [(false, vec![true]), (true, Vec::new())] {
        let (mut world, _) = protected();
        let stopped = JobRecord { stopped: true, ..world.record() };
        let home = home(&world);
        world.keys.put(keys::job("web"), encode(&stopped), 0);
        run(&mut world, 20);
        if forget {
            lose(&mut world, &home);
        }
        for key in world.keys.snapshot().volumes.into_keys() {
            assert_eq!(retired(&mut world), [false]);
            let txn = volume_removal(&world.keys.snapshot(), &key, forget, world.now).unwrap();
            assert!(world.keys.write(&txn.conditions, txn.changes));
        }
        assert_eq!(retired(&mut world), expected);
    }
}

#[test]
fn reported_room_attracts_no_standby() {
    let chosen = upkeep(&mut deployed()).remove(0).node;
    let mut world = deployed();
    for node in world.keys.snapshot().offers.keys().filter(|node| **node != chosen) {
        edit_offer(&mut world, node, |offer| offer.disk_space = Some((900 * GIB, 900 * GIB)));
    }
    assert_eq!(upkeep(&mut world)[0].node, chosen);
}

#[test]
fn long_pauses_lengthen_the_interval_and_the_age_that_is_tolerated() {
    let (mut world, _) = protected();
    for (paused_ms, expected) in [(600, (60_000, false)), (2_000, (200_000, true))] {
        report(&mut world, StandbyReport { paused_ms, ..StandbyReport::default() });
        let statuses = standby_statuses(&world.keys.snapshot(), world.now + 300_000);
        assert_eq!((statuses[&data()].interval_ms, statuses[&data()].is_current), expected);
    }
}

#[test]
fn only_the_assigned_node_may_read_and_only_the_assigned_volumes() {
    let (world, node) = protected();
    let view = world.keys.snapshot();
    let (id, stored) = view.standbys.first_key_value().unwrap();
    let StandbyRecord { source, volumes, .. } = &stored.record;
    assert!(keeps_standby(&view.standbys, &node, *id, source, volumes));
    assert!(!keeps_standby(&view.standbys, "other", *id, source, volumes));
    assert!(!keeps_standby(
        &view.standbys,
        &node,
        *id,
        source,
        &[VolumeId { name: "other".into(), ..volumes[0].clone() }]
    ));
}

#[test]
fn damaged_copy_is_kept_and_shown_but_not_offered() {
    let (mut world, node) = protected();
    edit_offer(&mut world, &node, |offer| {
        offer.standbys[0].is_damaged = true;
        offer.standbys[0].copied_ms = None;
    });
    assert_eq!(retired(&mut world), [false]);

    let view = world.keys.snapshot();
    let status = standby_statuses(&view, world.now)[&data()].clone();
    assert_eq!(standby_copy(&view, &data()), None);
    assert!(status.is_damaged && !status.is_current);
    assert_eq!(
        status.problem,
        Some(format!("the copy on {node} is damaged, and is being repaired"))
    );
}
