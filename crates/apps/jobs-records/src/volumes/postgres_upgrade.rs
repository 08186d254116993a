//! Plans a change of PostgreSQL's major version, and its way back.

use crate::releases::upgrades::awaiting_run;
use crate::volumes::load::running_instance;
use crate::volumes::orphans::orphaned_volumes;
use crate::volumes::postgres_major::{
    DatabaseUpgrade, FIRST_WITH_OWN_DIRECTORY, FormerMajor, HOME, MAJOR_VARIABLE, MANUAL,
    former_major, postgres_data, postgres_data_for,
};
use crate::volumes::replicas::sole_primary;
use crate::volumes::sequence_state::Directory;
use crate::volumes::switch::plan_switch;
use crate::{
    Database, Job, JobSnapshot, PinnedImage, SeedSource, VolumeId, VolumeKey, VolumeMount,
    VolumeRecord, VolumeSwitch,
};
use std::collections::BTreeMap;

/// A request that the cluster's state allows.
#[derive(Clone, Debug)]
pub struct Upgrade {
    pub old: Job,
    pub new: Job,
    pub from: u32,
    pub to: u32,
    /// The directory of the primary, or of the only instance.
    pub source: Directory,
    /// The data to which an undo returns.
    pub back: Option<FormerMajor>,
    /// The owner and the identity of the data, which both stay.
    pub record: VolumeRecord,
    /// [`DatabaseUpgrade::step`].
    pub step: String,
}

/// Returns the request that must precede the deployment of a spec, if it needs one.
pub fn upgrade_before(
    view: &JobSnapshot,
    job: &Job,
    undo: bool,
) -> Result<Option<DatabaseUpgrade>, String> {
    let (Some((held, data)), Some(wanted), Some(image)) =
        (postgres_data_for(view, job), job.postgres_major(), &job.image)
    else {
        return check_not_meant(view, job).map(|()| None);
    };
    if wanted == held || (wanted < held) != undo {
        return Ok(None);
    }

    let Some(mount) = job.postgres_mount().filter(|mount| mount.name == data.name) else {
        let below = if wanted < FIRST_WITH_OWN_DIRECTORY { "/data" } else { "" };
        return Err(format!(
            "PostgreSQL {wanted} would keep its data outside volume {}: mount that at {HOME}{below}, \
             or set PGDATA to a directory in it",
            data.name
        ));
    };

    Ok(Some(request_for(job, image, mount, undo)))
}

fn request_for(job: &Job, image: &PinnedImage, mount: &VolumeMount, undo: bool) -> DatabaseUpgrade {
    DatabaseUpgrade {
        service: job.name.clone(),
        image: image.clone(),
        volume: mount.name.clone(),
        path: mount.path.clone(),
        pgdata: job.env.get("PGDATA").cloned(),
        stated_major: job.env.get(MAJOR_VARIABLE).cloned(),
        undo,
        step: String::new(),
    }
}

impl DatabaseUpgrade {
    /// Returns a spec with the settings that change together with the data.
    pub fn apply_to(&self, old: &Job) -> Job {
        let mut new = Job { image: Some(self.image.clone()), ..old.clone() };
        for (name, value) in [("PGDATA", &self.pgdata), (MAJOR_VARIABLE, &self.stated_major)] {
            new.env.remove(name);
            new.env.extend(value.clone().map(|value| (name.to_owned(), value)));
        }

        if let Some(mount) = new.volumes.iter_mut().find(|mount| mount.name == self.volume) {
            let others = new.isolation.iter_mut().flat_map(|own| &mut own.container.mounts);
            for options in others.filter(|options| options.path == mount.path) {
                options.path.clone_from(&self.path);
            }
            mount.path.clone_from(&self.path);
        }
        new
    }

    /// Returns whether a spec runs on the data that this leaves.
    pub fn leads_to(&self, spec: &Job) -> bool {
        spec.mounts(&self.volume) && self.apply_to(spec) == *spec
    }
}

/// Adapts a spec from before the last change of the major version to the present data. Returns `None`
/// for any other spec.
pub fn with_present_major(view: &JobSnapshot, spec: &Job) -> Option<Job> {
    let (held, mount) = postgres_data_for(view, spec)?;
    let former = former_major(&view.volumes, &mount.name)?;
    let live = &view.record(&spec.name)?.job;

    let is_former = spec.postgres_major() == Some(former.major) && former.major != held;
    let image = live.image.as_ref().filter(|_| is_former && live.postgres_major() == Some(held))?;
    Some(request_for(live, image, mount, false).apply_to(spec))
}

/// Returns whether the holds of an interrupted attempt are gone, and an undo's data is reported.
pub fn is_settled(request: &DatabaseUpgrade, view: &JobSnapshot) -> bool {
    let awaited = former_major(&view.volumes, &request.volume).filter(|_| request.undo);
    view.volume_holds.keys().all(|key| key.0 != request.volume)
        && awaited.is_none_or(|former| is_orphan(view, &former.directory))
}

/// Returns `None` if the service already has the version and its data.
pub fn plan_upgrade(
    request: &DatabaseUpgrade,
    view: &JobSnapshot,
) -> Result<Option<Upgrade>, String> {
    let name = &request.service;
    let live = view.record(name).filter(|live| !live.stopped);
    let live = live.ok_or_else(|| format!("{name} is not running: start it first"))?;
    let old = live.job.clone();
    let new = request.apply_to(&old);
    new.validate()?;

    let data = postgres_data(view, name).filter(|(_, mount)| mount.name == request.volume);
    let (from, mount) = data.ok_or("the version of its data is not known")?;
    let to = new.postgres_major().ok_or("the image's tag names no major version")?;
    if from == to {
        return Ok(None);
    }
    if (to < from) != request.undo {
        return Err(format!("{name} has gone to PostgreSQL {from} meanwhile"));
    }

    let is_single = old.count == 1 && old.primary_check().is_none();
    let is_template = old.is_replicated_database() && old.archives_wal();
    if old.isolation.is_none() || !(is_single || is_template) {
        return Err(format!(
            "only a single container, or the replicas of deploy/postgres.yaml, can be upgraded: see {MANUAL}"
        ));
    }

    if view.volume_holds.keys().any(|key| key.0 == request.volume) {
        return Err("an operation is changing its data: see `synod backup operations`".into());
    }

    let application = old.application_name();
    let has_other_release = if request.step.is_empty() {
        view.targets.get(application).is_some_and(|stored| stored.record.is_active())
    } else {
        awaiting_run(view, application, &request.step)?;
        false
    };
    if has_other_release || live.rollout.in_progress && !request.undo {
        return Err("a release is unfinished: wait for its end, or roll it back".into());
    }
    if !request.undo {
        check_health(view, &old)?;
    }

    let key = mount.key(sole_primary(view, &old).map_or(0, |(primary, _)| primary));
    let current = &view.volumes.get(&key).ok_or("its volume does not exist")?.record;
    let source = Directory { node: current.node.clone(), id: VolumeId::new(&key, current) };
    let record = VolumeRecord {
        application: current.application.clone(),
        origin_ms: current.data_id(),
        ..VolumeRecord::default()
    };

    let back = request.undo.then(|| way_back(request, view, to)).transpose()?;
    Ok(Some(Upgrade { old, new, from, to, source, back, record, step: request.step.clone() }))
}

fn way_back(
    request: &DatabaseUpgrade,
    view: &JobSnapshot,
    major: u32,
) -> Result<FormerMajor, String> {
    let former =
        former_major(&view.volumes, &request.volume).filter(|former| former.major == major);
    former.cloned().ok_or_else(|| format!("its last upgrade was not from {major}: see {MANUAL}"))
}

/// Fails if a PostgreSQL of an unknown version gets another image, which the user takes for an upgrade.
fn check_not_meant(view: &JobSnapshot, job: &Job) -> Result<(), String> {
    let changed = view.record(&job.name).map(|live| &live.job).filter(|old| old.image != job.image);
    let is_database = |old: &Job| {
        old.own_volumes().any(|mount| old.database_in(mount) == Some(Database::Postgresql))
    };

    if changed.is_some_and(is_database) {
        return Err(format!(
            "an upgrade needs a healthy deployment and a file with the same volume, and each must name its \
             major version in the tag or in {MAJOR_VARIABLE}: see {MANUAL}"
        ));
    }
    Ok(())
}

fn is_orphan(view: &JobSnapshot, directory: &Directory) -> bool {
    orphaned_volumes(view).any(|(node, id)| node == directory.node && *id == directory.id)
}

/// A replica that is out of reach might become the primary unseen.
fn check_health(view: &JobSnapshot, job: &Job) -> Result<(), String> {
    for instance in 0..job.count {
        let running = running_instance(view, &job.name, instance);
        if running.is_none_or(|(task, _)| task.healthy_ms.is_none()) {
            return Err(format!("{}/{instance} is not healthy: see `synod explain`", job.name));
        }
    }

    if job.is_replicated_database() && sole_primary(view, job).is_none() {
        return Err(format!("{} has no primary: see `synod explain`", job.name));
    }
    Ok(())
}

impl Upgrade {
    /// Returns the volume that gets the data.
    pub fn seed(&self) -> VolumeKey {
        self.back.as_ref().map_or(&self.source, |former| &former.directory).id.key()
    }

    fn records(&self) -> BTreeMap<VolumeKey, VolumeRecord> {
        BTreeMap::from([(self.seed(), self.record.clone())])
    }

    /// Fails if an undo's data is gone.
    pub fn check_way_back(&self, view: &JobSnapshot) -> Result<(), String> {
        match self.back.as_ref().filter(|former| !is_orphan(view, &former.directory)) {
            Some(FormerMajor { major, directory, .. }) => Err(format!(
                "the data of PostgreSQL {major} was deleted, or its node {} is down: see {MANUAL}",
                directory.node
            )),
            None => Ok(()),
        }
    }

    /// Returns the source for the switch of a replicated database.
    pub fn seed_source(&self) -> SeedSource {
        match self.back.as_ref().map(|former| &former.directory) {
            Some(Directory { node, id }) => SeedSource::Orphans(node.clone(), id.created_ms),
            None => SeedSource::Copies(self.records()),
        }
    }

    /// Plans the switch of a database without replicas.
    pub fn plan_single(&self, view: &JobSnapshot, now_ms: u64) -> Result<VolumeSwitch, String> {
        let home = &self.source.node;
        let mut switch = plan_switch(view, self.records(), &[&self.new], home, now_ms)?;
        let Some(FormerMajor { directory, .. }) = &self.back else { return Ok(switch) };

        // The volume must not leave those that it is tied to.
        if directory.node != *home {
            let relocation = synod_advice::volume_move(&directory.id.name, &directory.node);
            return Err(format!("the old data is on {}: run {relocation} first", directory.node));
        }

        switch.created_ms = directory.id.created_ms;
        switch.records.values_mut().for_each(|record| record.created_ms = directory.id.created_ms);
        Ok(switch)
    }
}
