//! Everything that can begin at any moment. To add an operation, add a row: the searches pair it with all
//! others, and the general checks apply.

use super::adoption::File;
use super::application::{DB, FRONT, WEB, WORKER, Web, data};
use super::clients::{Client, Started};
use super::leader::Leader;
use super::machine::{Health, Machine, Takeover};
use super::queue::Queue;
use super::remedies::Symptom;
use super::world::World;
use crate::model::releases::Intent;
use crate::model::scheduling::decide::decide;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::volumes::standby::is_out_of_reach;
use crate::{Job, JobChange};
use Class::{Command, Fault, Variant};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Alone, it succeeds. It makes no other command fail halfway.
    Command,
    /// Its effect lasts until the end of the story.
    Fault,
    /// It is like another row, so only the random stories have it.
    Variant,
}

pub struct Operation {
    pub name: &'static str,
    pub class: Class,
    start: fn(&mut World) -> Started,
}

const fn row(name: &'static str, class: Class, start: fn(&mut World) -> Started) -> Operation {
    Operation { name, class, start }
}

pub const OPERATIONS: &[Operation] = &[
    row("deploy", Command, |world| world.deploy(Web::Good)),
    row("rollback", Command, |world| {
        world.request(Intent::Rollback { to: None, widen_access: false })
    }),
    row("rollback-data", Command, World::roll_back_with_data),
    row("restart", Command, |world| world.request(Intent::Restart(vec![WORKER.into()]))),
    row("scale", Command, scale),
    row("backup", Command, World::back_up),
    row("move", Command, |world| world.move_volume(&data(), standby(world)?, None)),
    row("restore", Command, World::restore),
    row("recover", Command, recover),
    row("drain", Command, |world| world.evacuate(world.home())),
    row("reboot", Command, |world| world.reboot(world.home())),
    row("new-leader", Command, new_leader),
    row("adopt", Command, |world| world.adopt(File::Sound)),
    // It fails a release that was planned with the old image.
    row("upgrade-db", Fault, World::upgrade_database),
    row("new-member", Fault, new_member),
    row("death", Fault, |world| strike(world, &world.home(), Health::Dead)),
    row("cut", Fault, |world| strike(world, &world.home(), Health::Cut)),
    row("standby-death", Fault, |world| strike(world, &standby(world)?, Health::Dead)),
    row("return", Fault, return_all),
    row("full-disk", Fault, |world| fill_disk(world, &world.home())),
    row("no-bucket", Fault, |world| set(&mut world.is_bucket_down)),
    row("failed-release", Fault, |world| world.deploy(Web::Broken)),
    row("rebuild", Fault, rebuild),
    row("hang", Fault, |world| world.afflict(&[WEB], Symptom::Hang)),
    row("worse-release", Fault, World::deploy_worse),
    row("leak", Variant, |world| world.afflict(&[WEB, WORKER], Symptom::Leak)),
    row("pause-remedies", Variant, |world| world.pause_remedies(true)),
    row("patch", Variant, patch),
    row("stop", Variant, |world| world.request(Intent::Stop(Some(vec![WORKER.into()])))),
    row("failed-adoption", Variant, |world| world.adopt(File::Broken)),
    row("kill-adoption", Variant, World::kill_adoption),
    row("start-docker", Variant, World::start_docker),
    row("deploy-blog", Variant, World::deploy_blog),
    row("stop-blog", Variant, World::stop_blog),
    row("new-agent", Variant, new_agent),
    row("unfence", Variant, |world| world.deploy(Web::WithoutFailover)),
    row("restart-db", Variant, |world| world.request(Intent::Restart(vec![DB.into()]))),
    row("move-afar", Variant, |world| world.move_volume(&data(), bystander(world)?, None)),
    row("maintenance", Variant, |world| world.drain(world.home(), true)),
    row("standby-maintenance", Variant, |world| world.drain(standby(world)?, true)),
    row("standby-drain", Variant, |world| world.evacuate(standby(world)?)),
    row("discard-task", Variant, |world| discard(world, keys::task(WEB, 0))),
    row("discard-grant", Variant, |world| discard(world, keys::grant(&world.home(), WEB, 0))),
    row("freeze", Variant, |world| strike(world, &world.home(), Health::Frozen)),
    row("standby-cut", Variant, |world| strike(world, &standby(world)?, Health::Cut)),
    row("other-death", Variant, |world| strike(world, &bystander(world)?, Health::Dead)),
    row("standby-full", Variant, |world| fill_disk(world, &standby(world)?)),
    row("stalled-copies", Variant, |world| set(&mut world.are_copies_stalled)),
    row("late-writes", Variant, delay_writes),
    row("crowd", Variant, crowd),
];

/// Returns the operations with these names, which spaces divide.
pub fn named(names: &str) -> Vec<&'static Operation> {
    let find = |name| {
        let found = OPERATIONS.iter().find(|operation| operation.name == name);
        found.unwrap_or_else(|| panic!("{name} is no operation"))
    };
    names.split_whitespace().map(find).collect()
}

impl Operation {
    pub fn start(&self, world: &mut World) -> Started {
        let changes = world.store.changes;
        let started = (self.start)(world);
        world.trace(format_args!("{}: {started:?}", self.name.to_uppercase()));
        assert!(started.is_ok() || world.store.changes == changes, "refused after a change");

        world.has_had_fault |= started.is_ok() && self.class != Command;
        world.is_busy |= started.is_ok();
        started
    }
}

pub fn require(is_possible: bool) -> Started {
    if is_possible { Ok(()) } else { Err("it would change nothing".into()) }
}

fn set(condition: &mut bool) -> Started {
    require(!std::mem::replace(condition, true))
}

/// Returns the machine of the newest standby.
fn standby(world: &World) -> Result<String, String> {
    let newest = world.store.view.standbys.values().last().ok_or("there is no standby")?;
    Ok(newest.record.node.clone())
}

fn bystander(world: &World) -> Result<String, String> {
    let involved = [world.home(), standby(world)?];
    Ok(world.machines.keys().find(|name| !involved.contains(name)).unwrap().clone())
}

fn scale(world: &mut World) -> Started {
    let live = &world.store.view.jobs[WORKER].record.job;
    world.deploy_job(Job { count: live.count % 2 + 1, ..live.clone() })
}

/// Gives `worker` other code, without a release.
fn patch(world: &mut World) -> Started {
    let command = vec!["patched".into(), world.store.new_id().to_string()];
    world.deploy_job(Job { command, ..world.store.view.jobs[WORKER].record.job.clone() })
}

fn new_agent(world: &mut World) -> Started {
    let machine = world.machines.get_mut(&world.home()).unwrap();
    require(machine.is_up())?;
    machine.restart_agent(&mut world.store, world.now_ms, Takeover::InTime);
    Ok(())
}

/// Deploys three replicas as if the machine of `web` were the only one, so that two of them have to move.
fn crowd(world: &mut World) -> Started {
    require(!world.store.view.jobs.contains_key(FRONT))?;
    let job = Box::new(Job {
        command: vec!["serve".into()],
        count: 3,
        stop_first: true,
        min_healthy_ms: Some(1_000),
        ..Job::service(FRONT)
    });
    world.change(&JobChange::Submit { job, anyway: true, take_over: false })?;

    let mut view = world.store.view.clone();
    let home = world.home();
    view.offers.retain(|node, _| *node == home);
    for txn in
        decide(&view, world.now_ms).into_iter().filter(|txn| txn.job().as_deref() == Some(FRONT))
    {
        world.store.write(&txn.conditions, txn.changes);
    }
    Ok(())
}

/// Recovers what is lost. If nothing is, the machine of `web` dies first.
fn recover(world: &mut World) -> Started {
    let view = &world.store.view;
    if view.volumes.keys().any(|key| is_out_of_reach(view, key)) {
        return world.recover_all();
    }

    let home = world.home();
    if world.machines[&home].is_up() {
        strike(world, &home, Health::Dead)?;
    }
    world.has_had_fault = true;
    world.follow(Client::Recovery(home))
}

fn new_leader(world: &mut World) -> Started {
    let late_until_ms = world.leader.late_until_ms;
    world.leader = Leader::default();
    world.leader.late_until_ms = late_until_ms;
    Ok(())
}

fn new_member(world: &mut World) -> Started {
    require(world.queue.interrupt(world.now_ms))
}

fn delay_writes(world: &mut World) -> Started {
    world.leader.late_until_ms = world.now_ms + 8_000;
    world.leader.slow.append(&mut world.leader.in_flight);
    Ok(())
}

/// One machine always stays up, and runs the operations.
fn strike(world: &mut World, node: &str, health: Health) -> Started {
    let count = world.machines.values().filter(|machine| machine.is_up()).count();
    require(count > 1 && world.machines[node].is_up())?;
    world.machine(node).strike(health);
    Ok(())
}

fn return_all(world: &mut World) -> Started {
    require(!world.machines.values().all(Machine::is_up))?;
    world.machines.values_mut().for_each(|machine| machine.strike(Health::Up));
    Ok(())
}

fn fill_disk(world: &mut World, node: &str) -> Started {
    set(&mut world.machine(node).is_full)
}

/// Damages a record, and runs `synod application discard`.
fn discard(world: &mut World, key: String) -> Started {
    let session = world.store.keys.entries.get(key.as_bytes()).ok_or("it is absent")?.session;
    world.store.put(key.clone(), "{".into(), session);
    let write = world.store.view.discard_unreadable(&key).unwrap();
    assert!(world.store.write(&write.conditions, write.changes));

    // An agent follows its offer and its grants separately, so it may write the one before it reads the other.
    for machine in
        world.machines.values_mut().filter(|machine| machine.is_up() && machine.session.is_some())
    {
        machine.publish(&mut world.store, world.now_ms);
    }
    Ok(())
}

/// Replaces all machines with empty ones, and gives them a backup of the keys at this moment.
fn rebuild(world: &mut World) -> Started {
    world.store.restore(world.store.keys.clone());
    for (application, stored) in world.store.view.targets.clone() {
        let mut target = serde_json::json!(stored.record);
        target["is_restored"] = true.into();
        world.store.put(keys::target(&application), encode(&target), 0);
    }

    world.machines.values_mut().for_each(|machine| *machine = Machine::new(&machine.name));
    world.ledger.note_loss_of_all_disks();
    world.queue = Queue::default();
    world.clients.clear();
    world.cut_off_adoption();
    new_leader(world)
}
