//! A model of the process that upgrades a database. The cutover is real. `web` stands for the database,
//! because its volumes also move and fail over.

use super::application::{SHOP, WEB, data};
use super::clients::{Client, Started};
use super::world::World;
use crate::model::volumes::operations::Command;
use crate::model::volumes::postgres_major::DatabaseUpgrade;
use crate::model::volumes::switch::plan_switch;
use crate::{Job, JobWrite, PinnedImage, VolumeId, VolumeRecord};
use synod_operations::model::postgres_upgrade::{Cutover, NextWrite, is_settled};

/// The progress of one attempt.
#[derive(Clone, Default)]
pub struct Upgrading {
    /// The plan, and the directory that it reads.
    planned: Option<(Cutover, VolumeId)>,
    is_filled: bool,
}

impl World {
    pub fn upgrade_database(&mut self) -> Started {
        let name = format!("image:{}", self.store.new_id());
        let id = self.submit(Command::DatabaseUpgrade(DatabaseUpgrade {
            service: WEB.into(),
            image: PinnedImage { name, digest: None },
            volume: data().0,
            path: "/data".into(),
            pgdata: None,
            stated_major: None,
            undo: false,
        }))?;
        self.follow(Client::Operation(id, None))
    }

    fn plan_cutover(&self, request: &DatabaseUpgrade) -> Result<(Cutover, VolumeId), String> {
        let view = &self.store.view;
        let live = &view.jobs[WEB].record;
        let is_releasing = live.rollout.in_progress || view.targets[SHOP].record.is_active();
        if is_releasing || !self.is_serving(WEB, 0) {
            return Err("the database is not steady".into());
        }

        let current = &view.volumes[&data()].record;
        let new = Job { image: Some(request.image.clone()), ..live.job.clone() };
        let record = VolumeRecord {
            application: SHOP.into(),
            origin_ms: current.data_id(),
            ..VolumeRecord::default()
        };

        let records = [(data(), record)].into();
        let switch = plan_switch(view, records, &[&new], &current.node, self.now_ms)?;
        Ok((Cutover::new(view, new, switch)?, VolumeId::new(&data(), current)))
    }
}

impl Upgrading {
    pub fn next(
        &mut self,
        world: &mut World,
        request: &DatabaseUpgrade,
        session: i64,
    ) -> NextWrite {
        let view = &world.store.view;
        let Some((cutover, source)) = &self.planned else {
            if view.jobs[WEB].record.job.image.as_ref() == Some(&request.image) {
                return Ok(None);
            }
            if is_settled(request, view) {
                self.planned = Some(world.plan_cutover(request)?);
            }
            return Ok(Some(JobWrite::default()));
        };

        if self.is_filled {
            return cutover.commit(view, session, world.now_ms);
        }
        if let Some(write) = cutover.stop(view, None, session, world.now_ms)? {
            return Ok(Some(write));
        }

        let node = &cutover.switch.node;
        let rows = world.read(node, std::slice::from_ref(source))?.into_values();
        if world.machines[node].is_full {
            return Err(format!("cannot write to {node}"));
        }

        world.machine(node).disk.extend(cutover.switch.copies().into_iter().zip(rows));
        self.is_filled = true;
        Ok(Some(JobWrite::default()))
    }
}
