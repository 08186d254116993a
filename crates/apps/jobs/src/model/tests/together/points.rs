//! A model of the machines' restore points, and the stories about them.

use super::application::{SHOP, WEB, Web, data, deployment};
use super::clients::Started;
use super::machine::Data;
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::releases::{
    Archive, DataReturn, Intent, PointReport, RunState, Target, migration_warning,
    rollback_warning, unfinished_release, way_back,
};
use crate::model::volumes::operations::{Command, DataRollback};
use crate::model::volumes::orphans::orphaned_volumes;
use crate::model::volumes::sequence_state::{Directory, Health, Source};
use crate::{ApplicationKeys, VolumeId};
use std::collections::BTreeMap;
use synod_operations::model::sequence::Sequence;

#[derive(Clone)]
pub struct PointPart {
    pub report: PointReport,
    data: BTreeMap<VolumeId, Data>,
}

impl World {
    pub fn target(&self) -> &Target {
        &self.store.view.targets[SHOP].record
    }

    pub fn web_version(&self) -> Option<u64> {
        self.store.view.record(WEB)?.job.command[1].parse().ok()
    }

    pub fn take_points(&mut self) {
        let target = self.store.view.targets.get(SHOP);
        let Some(point) = target.and_then(|target| target.record.pending_point()).cloned() else {
            return;
        };
        for (node, part) in &point.parts {
            let machine = &self.machines[node];
            if !machine.is_up() || machine.points.contains_key(&point.id) {
                continue;
            }

            let ids = Vec::from_iter(part.iter().map(|(id, _)| id.clone()));
            let copied = if machine.is_full {
                Err("the disk is full".into())
            } else {
                self.read(node, &ids)
            };
            let report = PointReport {
                id: point.id,
                taken_ms: self.now_ms,
                error: copied.as_ref().err().cloned(),
                ..PointReport::default()
            };
            self.machine(node)
                .points
                .insert(point.id, PointPart { report, data: copied.unwrap_or_default() });
        }
    }

    pub fn roll_back_with_data(&mut self) -> Started {
        if self.target().last_return().is_some() {
            return Err("the data has returned already".into());
        }

        let request = self.target().data_rollback(None)?;
        let since_ms = self.target().point_of(request.to).unwrap().taken_ms;
        let volumes = self.store.view.volumes.keys().cloned().collect();
        self.replace(Command::DataRollback(request), volumes, since_ms)
    }

    pub fn plan_return(&self, id: u64, request: &DataRollback) -> Result<Option<Sequence>, String> {
        let returned = self.target().points.returned.as_ref();
        if returned.is_some_and(|returned| returned.id == request.mark(None).id) {
            return Ok(None);
        }

        let release = self.store.with_cluster(self.now_ms, |cluster| {
            Archive { read: cluster.read, application: SHOP }.whole_release(request.to)
        });
        let content = release.unwrap().content;
        let wanted =
            DataReturn { application: SHOP.into(), request: request.clone(), user: None, content };

        let view = &self.store.view;
        let plan = wanted.plan(view, &ApplicationKeys::new(), self.now_ms)?;
        Ok(Some(Sequence::switch(id, view, plan.switch, Source::Files, Health::Deferred)))
    }

    pub fn unpack_point(&mut self, point: u64, directories: &[Directory]) -> Result<(), String> {
        for Directory { node, id } in directories {
            let machine = self.machine(node);
            if !machine.is_up() || machine.is_full {
                return Err(format!("cannot write to {node}"));
            }

            let saved =
                machine.points[&point].data.iter().find(|(saved, _)| saved.key() == id.key());
            machine.disk.insert(id.clone(), saved.unwrap().1.clone());
        }
        Ok(())
    }

    /// Checks the moment of a rollback's switch, and notes the versions that must never run again.
    pub fn check_return(&mut self) -> Checked {
        let to = self.target().points.returned.as_ref().unwrap().to;
        let release = self.store.with_cluster(self.now_ms, |cluster| {
            Archive { read: cluster.read, application: SHOP }.whole_release(to)
        });
        let version: u64 =
            release.unwrap().content.service(WEB).unwrap().spec.command[1].parse().unwrap();
        self.ledger.undone_versions = version + 1..self.store.new_id().unsigned_abs();

        // Another application goes on meanwhile.
        let is_idle = self.store.view.grants.keys().all(|key| !key.1.starts_with(SHOP));
        ensure(is_idle, Rule::RightCode, || "a task runs during the switch".into())
    }
}

#[test]
fn first_point_survives_further_attempts_and_brings_back_its_code_and_data() {
    let mut world = World::new();
    let version = world.web_version();
    world.play("failed-release 15").unwrap();
    let point = world.target().points.taken[0].clone();
    let replaced = world.store.view.volumes[&data()].record.created_ms;

    world.play("failed-release 15 deploy 15").unwrap();
    assert_eq!(world.target().points.taken[0], point);

    world.play_to_end("rollback-data").unwrap();
    let run = world.target().release.as_ref().unwrap();
    assert_eq!((run.state, run.returns_to), (RunState::Succeeded, Some(2)));
    assert_eq!(world.web_version(), version);
    assert!(orphaned_volumes(&world.store.view).any(|(_, id)| id.created_ms == replaced));
    assert!(world.store.view.volumes[&data()].record.replaced_ms > point.taken_ms);
    assert_eq!(migration_warning(&world.store.view.offers, &world.store.view.targets, SHOP), "");
}

#[test]
fn failed_release_advises_the_data_first_and_its_failed_rollback_only_that() {
    let mut world = World::new();
    world.play("failed-release 15").unwrap();
    let remedy = unfinished_release(&world.store.view, SHOP, world.now_ms).unwrap().remedy();
    let commands = Vec::from_iter(remedy.split('`').skip(1).step_by(2));
    assert_eq!(
        commands,
        ["synod rollback -p shop --to 2 --with-data", "synod rollback -p shop --to 2"]
    );

    let mut view = world.store.view.clone();
    view.targets.get_mut(SHOP).unwrap().record.release.as_mut().unwrap().returns_to = Some(2);
    let advice = way_back(&view.offers, &view.targets, SHOP).unwrap().to_string();
    assert_eq!(Vec::from_iter(advice.split('`').skip(1).step_by(2)), commands[..1]);

    world.play_to_end("rollback-data").unwrap();
    assert_eq!(way_back(&world.store.view.offers, &world.store.view.targets, SHOP), None);
}

#[test]
fn release_without_room_for_its_point_changes_nothing() {
    let mut world = World::new();
    let version = world.web_version();
    world.play_to_end("full-disk deploy").unwrap();

    assert_eq!(world.web_version(), version);
    assert!(world.errors[0].contains("--no-restore-point"), "{:?}", world.errors);
}

#[test]
fn lost_replica_holds_up_no_release_and_its_point_is_not_advised_as_whole() {
    let mut world = World::new();
    assert!(
        migration_warning(&world.store.view.offers, &world.store.view.targets, SHOP)
            .contains("--to 1 --with-data")
    );

    world.play("other-death deploy 25").unwrap();
    assert_eq!(world.target().last_success(), Some(3));
    assert!(
        !migration_warning(&world.store.view.offers, &world.store.view.targets, SHOP)
            .contains("--with-data")
    );

    world.play_to_end("return 5 rollback-data").unwrap();
    assert!(world.errors[0].contains("--keep-volume rows"), "{:?}", world.errors);
}

#[test]
fn rollback_and_hotfix_overtake_a_release_that_waits_for_its_point() {
    let mut world = World::new();
    world.request(deployment(999, Web::Good)).unwrap();
    assert!(!world.target().pending_point().unwrap().parts.is_empty());

    let mut undone = world.clone();
    undone.play("rollback").unwrap();
    assert!(undone.target().pending_point().is_none());

    let Intent::Deploy(mut hotfix) = deployment(999, Web::Good) else { unreachable!() };
    hotfix.restore_points.is_skipped = true;
    world.request(Intent::Deploy(hotfix)).unwrap();
    assert!(world.target().pending_point().unwrap().parts.is_empty());
}

#[test]
fn namesake_of_a_deleted_volume_gets_no_point() {
    let mut world = World::new();
    let request = world.target().data_rollback(None).unwrap();
    assert!(rollback_warning(&world.store.view, SHOP, 1).unwrap().contains("--to 1 --with-data"));

    world.store.view.volumes.get_mut(&data()).unwrap().record.origin_ms = world.now_ms + 1;
    let refusal = world.plan_return(1, &request).err().unwrap();
    assert!(refusal.contains("was deleted or replaced"), "{refusal}");
}
