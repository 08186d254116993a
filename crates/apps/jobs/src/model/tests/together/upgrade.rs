//! A model of the process that upgrades a database. The plan and the cutover are real. `web` stands for
//! the database, because its volumes also move and fail over. It is submitted without a release, as the job
//! API allows, so that any release may cross it.

use super::application::{WEB, data};
use super::clients::{Client, Started};
use super::world::World;
use crate::model::volumes::operations::Command;
use crate::model::volumes::postgres_major::{DatabaseUpgrade, MAJOR_VARIABLE};
use crate::{Job, JobWrite, PinnedImage, VolumeId};
use synod_operations::model::postgres_upgrade::{Cutover, NextWrite, is_settled, plan_upgrade};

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
            pgdata: Some("/data".into()),
            stated_major: Some("17".into()),
            undo: false,
            step: String::new(),
        }))?;
        self.follow(Client::Operation(id, None))
    }

    fn plan_cutover(&self, request: &DatabaseUpgrade) -> Result<(Cutover, VolumeId), String> {
        let view = &self.store.view;

        // `web` is a PostgreSQL only for the plan, because a database may have no remedies.
        let mut declared = view.clone();
        let job = &mut declared.jobs.get_mut(WEB).unwrap().record.job;
        job.env.insert(MAJOR_VARIABLE.into(), "16".into());
        job.env.insert("PGDATA".into(), request.path.clone());
        job.remedies.clear();

        let mut upgrade = plan_upgrade(request, &declared)?.expect("the versions differ");
        upgrade.new = Job { image: upgrade.new.image, ..view.jobs[WEB].record.job.clone() };

        let switch = upgrade.plan_single(view, self.now_ms)?;
        Ok((Cutover::new(view, &upgrade, switch, self.now_ms)?, upgrade.source.id))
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
