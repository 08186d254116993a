//! Chooses the dump for each instance with volumes, and says what loading it will do.

use super::database::{self, DatabaseRestore};
use super::files::{self, Restore};
use super::{Counts, Recovery};
use crate::OpResult;
use crate::load::{Load, Loader, POLL_INTERVAL, volumes_label};
use crate::model::postgres_major::{check_postgres_copy, upgraded_since};
use crate::saved::Saved;
use crate::sequence::Earlier;
use crate::summary::describe_copy;
use std::collections::btree_map::{BTreeMap, Entry};
use std::time::{Duration, Instant};
use synod_backup::{InstanceVolumes, Manifest, VolumeCopy};
use synod_base::printable;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::postgres_major::postgres_data;
use synod_jobs_records::{Job, JobSnapshot, VolumeKey, volume_label};
use synod_jobs_rules::volumes::load::{
    LoadRequest, LoadStep, VolumeCondition, next_load_step, volume_condition,
};
use synod_jobs_rules::volumes::orphans::describe_namesake_orphans;

/// How long to wait for a volume's node to come back before planning to abandon the volume.
const NODE_GRACE: Duration = Duration::from_secs(10);

/// Checks that no other application has taken the name of a service, or of one of its volumes. That
/// application would get the dump, or lose its data. `job` is the spec in the backup `saved`.
pub(super) fn check_owner(
    saved: &JobSnapshot,
    job: &Job,
    live: &JobSnapshot,
    service: &str,
) -> OpResult {
    let application = job.application_name();
    let owner_conflict = |subject: String, owner: &str| {
        Err(format!(
            "{subject} now belongs to application {owner:?}, but belonged to {application:?} in the backup"
        ))
    };
    let owner = live.jobs.get(service).map(|stored| stored.record.job.application_name());
    if let Some(owner) = owner.filter(|owner| *owner != application) {
        return owner_conflict(format!("service {service}"), owner);
    }
    for (key, stored) in &live.volumes {
        let owner = stored.record.application_name();
        let saved_owner = saved.volumes.get(key).map(|stored| stored.record.application_name());
        let is_mounted = job.volumes.iter().any(|mount| mount.name == key.0);
        if is_mounted && owner != application && Some(owner) != saved_owner {
            return owner_conflict(format!("volume {}", volume_label(key)), owner);
        }
    }
    Ok(())
}

/// Reads the jobs once the nodes of these services' volumes are up, or have had time to start.
fn settled_view(loader: &Loader<'_>, services: &[&Job]) -> OpResult<JobSnapshot> {
    let started = Instant::now();
    loop {
        let view = loader.view()?;
        let is_down = |job: &&Job| {
            let mut keys = (0..job.count).flat_map(|instance| job.mounted_keys(instance));
            keys.any(|key| {
                matches!(volume_condition(&view, &job.name, &key), VolumeCondition::NodeDown(_))
            })
        };
        if !services.iter().any(is_down) || started.elapsed() > NODE_GRACE {
            return Ok(view);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The dumps to load, and the instances that get none.
pub(super) struct Plan<'a> {
    pub(super) recovery: &'a Recovery<'a>,
    pub(super) view: JobSnapshot,
    /// The jobs in each backup that has been read, by the backup's ID.
    saved: BTreeMap<&'a str, JobSnapshot>,
    pub loads: Vec<Load<'a>>,
    /// The copies of files, which are restored before any dump is loaded.
    pub restores: Vec<Restore<'a>>,
    pub databases: Vec<DatabaseRestore<'a>>,
    /// One line for each load.
    pub lines: Vec<String>,
    /// Whether a load overwrites or abandons data.
    pub is_destructive: bool,
    /// Whether a volume is lost whose service has no dump command.
    has_lost_volume: bool,
    pub(super) counts: Counts,
    /// The volumes to which an earlier attempt may have given their data.
    settled: Vec<VolumeKey>,
    /// The lost volumes that take this dump, because their last files are of an earlier PostgreSQL.
    pub(super) substitutes: BTreeMap<VolumeKey, VolumeCopy<'a>>,
}

impl<'a> Plan<'a> {
    /// Plans the loads for all instances of these services. `saved` is from the selected backup.
    pub fn new(
        recovery: &'a Recovery<'a>,
        loader: &Loader<'_>,
        services: &[&Job],
        saved: &JobSnapshot,
    ) -> OpResult<Plan<'a>> {
        // Whoever selects volumes has dealt with the earlier attempts, in order to select them.
        let earlier = match recovery.only {
            Some(_) => Earlier::default(),
            None => {
                recovery.runtime.block_on(Earlier::finish(recovery.context, &loader.jobs, services))
            }
        };

        let mut plan = Plan {
            recovery,
            view: settled_view(loader, services)?,
            saved: [(recovery.manifest.id.as_str(), saved.clone())].into(),
            loads: Vec::new(),
            restores: Vec::new(),
            databases: Vec::new(),
            lines: Vec::new(),
            is_destructive: false,
            has_lost_volume: false,
            counts: Counts {
                recovered: earlier.done.len() as u64,
                details: earlier.details(),
                failures: earlier.failures,
                ..Counts::default()
            },
            settled: earlier.settled,
            substitutes: BTreeMap::new(),
        };

        // Only the restore of a whole database rolls forward, and that loads no dump.
        let may_roll_forward = |job: &Job| {
            // An extra backup leaves most databases to the one before it.
            let backups = recovery.history.backups();
            let whole = backups.iter().rposition(|backup| !backup.is_extra()).unwrap_or(0);
            let mut copies = backups[whole..].iter().flat_map(Manifest::dumps);
            job.is_reseedable()
                && recovery.only.is_none()
                && copies.any(|(volumes, _)| volumes.is_files && volumes.service == job.name)
        };
        let (databases, services): (Vec<&Job>, Vec<&Job>) =
            services.iter().partition(|job| job.is_replicated_database() || may_roll_forward(job));
        for job in databases {
            let result = if job.replica_keys().any(|key| plan.settled.contains(&key)) {
                database::check_latest(&plan, loader, job)
            } else if job.replica_keys().any(|key| recovery.includes(&key)) {
                database::plan(&mut plan, loader, job)
            } else {
                Ok(())
            };

            if let Err(reason) = result {
                plan.fail(&format!("database {}", job.name), &reason);
            }
        }
        for job in &services {
            if let Err(reason) = plan.substitute_dump(job) {
                plan.fail(&volumes_label(job, 0), &reason);
            }
        }
        files::plan(&mut plan, &services);
        for job in services.iter().filter(|job| job.owns_volumes()) {
            // Whoever replaces a volume by name wants the backup, and not the data of earlier restores.
            if !(recovery.replace && recovery.only.is_some()) {
                let orphans = describe_namesake_orphans(&plan.view, job);
                plan.lines.extend(orphans.iter().map(|orphan| format!("warning: {orphan}")));
            }
            let is_included = |n: &u32| job.volume_keys(*n).any(|key| plan.includes(&key));
            let instances = Vec::from_iter((0..job.count).filter(is_included));
            for instance in instances {
                if let Err(reason) = plan.add(job, instance) {
                    plan.fail(&volumes_label(job, instance), &reason);
                }
            }
            let dumped = recovery.manifest.dumps().map(|(volumes, _)| volumes);
            let dumped = dumped.filter(|_| recovery.only.is_none());
            for volumes in dumped.filter(|v| v.service == job.name && v.instance >= job.count) {
                let reason =
                    format!("service {} has no such instance: raise its --count", job.name);
                plan.fail(&format!("volume {}", volumes.labels().join(", ")), &reason);
            }
        }
        Ok(plan)
    }

    /// Chooses the dump for a database that was lost after an upgrade, and before its next backup.
    fn substitute_dump(&mut self, job: &Job) -> OpResult {
        let Some((_, mount)) = postgres_data(&self.view, &job.name) else { return Ok(()) };
        let key = mount.key(0);
        let is_lost = !volume_condition(&self.view, &job.name, &key).has_data();
        let Some(files) = files::last_copy(self, &key).filter(|_| is_lost && self.includes(&key))
        else {
            return Ok(());
        };

        let backup = files.backup;
        let is_dump = |volumes: &InstanceVolumes| {
            !volumes.is_files
                && volumes.service == job.name
                && volumes.instance == 0
                && volumes.has(&key.0)
        };
        let Some((volumes, dump)) = backup.dumps().find(|(volumes, _)| is_dump(volumes)) else {
            return Ok(());
        };

        self.read_saved(backup)?;
        if upgraded_since(&self.view, &self.saved[backup.id.as_str()], &job.name).is_some() {
            self.lines.push(format!(
                "{} was upgraded after backup {}, and cannot read its files, so it gets the dump",
                job.name, backup.id
            ));
            self.substitutes.insert(key, VolumeCopy { backup, volumes, dump });
        }
        Ok(())
    }

    fn read_saved(&mut self, backup: &'a Manifest) -> OpResult {
        if let Entry::Vacant(slot) = self.saved.entry(&backup.id) {
            slot.insert(Saved::read(self.recovery.context, self.recovery.repository, backup)?.jobs);
        }
        Ok(())
    }

    pub(super) fn includes(&self, key: &VolumeKey) -> bool {
        self.recovery.includes(key) && !self.settled.contains(key)
    }

    pub(super) fn warn_about(&mut self, copy: &VolumeCopy<'_>) {
        let shrinkages = self.recovery.history.shrinkages();
        let warnings = shrinkages.iter().filter(|shrinkage| shrinkage.concerns(copy));
        self.lines.extend(warnings.map(|shrinkage| format!("  warning: {shrinkage}")));
        self.lines.extend(copy.volumes.remark.iter().map(|remark| format!("  warning: {remark}")));
    }

    /// Returns the backup whose copy a volume gets.
    pub fn source_of(&self, key: &VolumeKey) -> Option<&'a Manifest> {
        let restored = self.restores.iter().find_map(|restore| restore.source_of(key));
        let restored =
            restored.or_else(|| self.databases.iter().find_map(|one| one.source_of(key)));
        let covers = |load: &&Load<'a>| {
            load.request.job.volume_keys(load.request.instance).any(|own| own == *key)
        };
        restored.or_else(|| self.loads.iter().find(covers).map(|load| load.copy.backup))
    }

    pub(super) fn fail(&mut self, label: &str, reason: &str) {
        self.counts.skipped += 1;
        self.counts.failures.push(format!("{label}: {reason}"));
    }

    /// Returns the last dump of an instance's volumes. A dump of another volume with the same name
    /// counts only if the same service wrote it.
    fn find_copy(&self, job: &Job, instance: u32) -> Option<VolumeCopy<'a>> {
        let copy_of = |key: VolumeKey| {
            if let Some(dump) = self.substitutes.get(&key) {
                return Some(*dump);
            }
            let record = self.view.volumes.get(&key).map(|stored| &stored.record);
            let created_ms = record.map(|record| record.data_id());
            let copy = self.recovery.history.last_copy(&key.0, instance, created_ms)?;
            let is_same = record.is_some_and(|record| {
                copy.is_of(&key.0, record.data_id()) || record.loaded_from == copy.backup.id
            });
            (!copy.volumes.is_files && (is_same || copy.volumes.service == job.name))
                .then_some(copy)
        };
        job.volume_keys(instance)
            .filter(|key| self.includes(key))
            .filter_map(copy_of)
            .max_by_key(|copy| &copy.backup.id)
    }

    /// Checks that the volumes of a copy belonged to the application that is to get them.
    pub(super) fn check_copy(&mut self, job: &Job, copy: &VolumeCopy<'a>) -> OpResult {
        self.read_saved(copy.backup)?;
        let saved = &self.saved[copy.backup.id.as_str()];

        let has_data = |name: &String| {
            volume_condition(&self.view, &job.name, &(name.clone(), copy.volumes.instance))
                .has_data()
        };
        let is_kept = !self.recovery.replace && copy.volumes.names.iter().all(has_data);
        if copy.volumes.is_files && !is_kept {
            let mut names = copy.volumes.names.clone();
            names.retain(|name| {
                !self.substitutes.contains_key(&(name.clone(), copy.volumes.instance))
            });
            check_postgres_copy(&self.view, job, saved, &names)?;
        }

        if copy.volumes.service.is_empty() {
            let owner = |name: &String| saved.volumes.get(&(name.clone(), copy.volumes.instance));
            let mut owners =
                copy.volumes.names.iter().map(|name| Some(owner(name)?.record.application_name()));
            let is_own = owners.all(|owner| owner == Some(job.application_name()));
            return is_own
                .then_some(())
                .ok_or_else(|| "its copy belongs to another application".into());
        }
        let service = &copy.volumes.service;
        let spec = saved.jobs.get(service).map(|stored| &stored.record.job);
        let spec = spec.ok_or_else(|| format!("the backup has no spec of service {service}"))?;
        check_owner(saved, spec, &self.view, &job.name)
    }

    fn add(&mut self, job: &Job, instance: u32) -> OpResult {
        let copy = self.find_copy(job, instance);
        let mut covered = job.clone();
        // The volumes that the dump lacks, such as uploads, are restored as files. One that is lost and
        // has no copy would keep the instance from running its own restore command.
        if let Some(copy) = copy {
            let is_in_the_way = |key: VolumeKey| {
                copy.volumes.database.is_none()
                    && files::last_copy(self, &key).is_none()
                    && volume_condition(&self.view, &job.name, &key).needs_load()
            };
            covered.volumes.retain(|mount| {
                copy.volumes.has(&mount.name) || is_in_the_way(mount.key(instance))
            });
        }
        let job = &covered;
        let condition = |key: VolumeKey| (volume_condition(&self.view, &job.name, &key), key);
        let conditions: Vec<_> = job.volume_keys(instance).map(condition).collect();
        let Some(copy) = copy else {
            let mut rest = conditions;
            rest.retain(|(_, key)| self.includes(key) && files::last_copy(self, key).is_none());
            return if rest.is_empty() { Ok(()) } else { self.add_without_copy(job, &rest) };
        };
        if let Some((_, key)) = conditions.iter().find(|(_, key)| self.settled.contains(key)) {
            let label = volume_label(key);
            return Err(format!(
                "its dump would replace {label} again, which an earlier attempt has restored"
            ));
        }

        self.check_copy(job, &copy)?;
        let mut load = Load::new(job, instance, copy);
        let mut effects = Vec::new();
        load.request.replace = self.recovery.replace;
        for (condition, key) in &conditions {
            let label = volume_label(key);
            match condition {
                VolumeCondition::NodeDown(node) => {
                    load.request.abandon.push(key.clone());
                    effects.push(format!("abandons {label} on {node}, which is down"));
                }
                VolumeCondition::Stranded(node) => {
                    effects.push(format!("leaves {label} on {node} as an orphan"));
                }
                _ if condition.has_data() => {
                    load.request.abandon.extend(self.recovery.replace.then(|| key.clone()));
                    effects.push(format!("replaces the data in {label}, which becomes an orphan"));
                }
                _ => {}
            }
        }
        let label = load.label();
        let source = describe_copy(self.recovery.history, &copy);
        self.lines.push(match next_load_step(&self.view, &load.request, false, now_ms()) {
            LoadStep::Refuse(reason) => return Err(reason),
            LoadStep::Keep => format!("{label}: keep its data"),
            LoadStep::Wait => {
                format!("{label}: keep its data, or if that is missing, load {source}")
            }
            LoadStep::Begin(_) | LoadStep::Load => {
                load.restore_command()?;
                self.is_destructive |= !effects.is_empty();
                let effects = effects.iter().map(|effect| format!("; this {effect}"));
                format!("{label}: load {source}{}", effects.collect::<String>())
            }
        });
        self.warn_about(&copy);
        let mounts = job.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
        for mount in
            mounts.filter(|mount| mount.content().is_some() && copy.volumes.database.is_none())
        {
            if job.own_volumes().any(|volume| volume.path == mount.path) {
                self.lines.push(format!(
                    "  warning: a new {} starts with the files that were deployed, and keeps those that the restore command leaves",
                    mount.path
                ));
            }
        }
        let mut names = job.own_volumes().map(|mount| &mount.name);
        if job.own_volumes().count() != copy.volumes.names.len()
            || !names.all(|name| copy.volumes.names.contains(name))
        {
            let labels = copy.volumes.labels().join(", ");
            self.lines.push(format!("  warning: the dump is of other volumes: {labels}"));
        }
        self.loads.push(load);
        Ok(())
    }

    pub(super) fn add_without_copy(
        &mut self,
        job: &Job,
        conditions: &[(VolumeCondition, VolumeKey)],
    ) -> OpResult {
        let scope = job.dump_scope();
        let has_command = conditions.iter().any(|(_, key)| scope.volumes.contains(key.0.as_str()));
        let advise = |(condition, key): &(VolumeCondition, VolumeKey)| {
            let label = volume_label(key);
            Some(match condition {
                VolumeCondition::Stranded(node) => {
                    format!(
                        "its data is on {node}, and {} reattaches it",
                        synod_advice::volume_adopt_all(node)
                    )
                }
                VolumeCondition::NodeDown(node) => format!(
                    "start its node {node}, or let it start empty with {}",
                    synod_advice::volume_forget(&label)
                ),
                VolumeCondition::Missing => format!(
                    "put its directory back, or let it start empty with {}",
                    synod_advice::volume_forget(&label)
                ),
                _ if condition.needs_load() => {
                    format!("see {}", synod_advice::job_status(&job.name))
                }
                _ => return None,
            })
        };
        let labels: Vec<String> = conditions.iter().map(|(_, key)| volume_label(key)).collect();
        let label = format!("volume {}", labels.join(", "));
        let advice = conditions.iter().find_map(advise);
        match advice {
            Some(advice) if has_command => return Err(format!("no backup has its dump; {advice}")),
            Some(advice) => {
                self.has_lost_volume = true;
                self.counts.skipped += 1;
                if !conditions.iter().all(|(_, key)| job.excludes_from_backups(&key.0)) {
                    self.counts.omissions.push(format!("{label}: no backup has it"));
                }
                self.recovery
                    .context
                    .warn(&printable(&format!("{label} is lost, and has no dump; {advice}")));
            }
            None if has_command && self.recovery.replace => {
                return Err("no backup has its dump".into());
            }
            None => self.recovery.context.warn(&format!("{label} has no dump")),
        }
        Ok(())
    }

    /// Returns whether a volume was created after its copy, and has never been given that data.
    fn started_empty(&self, Load { request, copy, .. }: &Load<'_>) -> bool {
        request.job.volume_keys(request.instance).any(|key| {
            self.view.volumes.get(&key).map(|stored| &stored.record).is_some_and(|volume| {
                copy.volumes.names.contains(&key.0)
                    && !copy.is_of(&key.0, volume.data_id())
                    && volume.loaded_from.is_empty()
                    && volume.data_id() > copy.backup.created_ms()
            })
        })
    }

    /// Counts the results. In a dry run, counts what the loads would do.
    pub fn into_counts(mut self) -> Counts {
        for restore in std::mem::take(&mut self.restores) {
            restore.count(&mut self);
        }
        for database in std::mem::take(&mut self.databases) {
            database.count(&mut self);
        }
        for load in std::mem::take(&mut self.loads) {
            let LoadRequest { job: Job { name, .. }, instance, .. } = &load.request;
            let planned = || {
                let step = next_load_step(&self.view, &load.request, false, now_ms());
                Ok(matches!(step, LoadStep::Begin(_)))
            };
            let options = format!("--service {name} --backup {}", load.copy.backup.id);
            let result = match load.result.clone().unwrap_or_else(planned) {
                Ok(false) if self.started_empty(&load) => Err(format!(
                    "it was created empty after the backup, so it lacks the data of the dump. \
                     Recovering with `{options} --replace` replaces what it has now"
                )),
                Err(reason) if load.is_unloaded => Err(format!(
                    "{reason}\n    {name} gets no clients until a load succeeds: recover it again, with `{options}`"
                )),
                result => result,
            };
            self.counts.details.push(serde_json::json!({
                "service": name, "instance": instance, "names": load.copy.volumes.names,
                "backup": load.copy.backup.id, "created": load.copy.backup.created,
                "dump_bytes": load.copy.dump.bytes, "loaded": result == Ok(true) && !self.recovery.dry_run,
                "error": result.as_ref().err(),
            }));
            match result {
                Ok(true) => self.counts.recovered += 1,
                Ok(false) => {
                    self.recovery.context.note(&format!(
                        "{} already contains data, which is kept; --replace replaces it",
                        load.label()
                    ));
                    self.counts.existing += 1;
                }
                Err(reason) => self.fail(&load.label(), &reason),
            }
        }
        if self.has_lost_volume && self.counts.recovered + self.counts.existing == 0 {
            self.counts.failures.push("the lost volumes have no dumps".into());
        }
        self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::{JobRecord, Stored, VolumeMount, VolumeRecord};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    /// Returns a state in which these applications own the service `db` and its volume.
    fn owned_by(service: Option<&str>, volume: Option<&str>) -> JobSnapshot {
        let mut view = JobSnapshot::default();
        if let Some(application) = service {
            let volumes = vec![VolumeMount::new("data", "")];
            let job = Job { application: application.into(), volumes, ..Job::default() };
            let record = serde_json::json!({ "job": job, "submitted_ms": 1 });
            let record: JobRecord = serde_json::from_value(record).unwrap();
            view.jobs.insert("db".into(), stored(record));
        }
        if let Some(application) = volume {
            let record =
                VolumeRecord { application: application.into(), ..VolumeRecord::default() };
            view.volumes.insert(("data".into(), 0), stored(record));
        }
        view
    }

    #[test]
    fn names_owned_by_another_application_are_not_recovered() {
        let shop = Some("shop");
        let blog = Some("blog");
        let check_saved = |saved: JobSnapshot, live: JobSnapshot| {
            check_owner(&saved, &saved.jobs["db"].record.job, &live, "db")
        };
        let check = |live: JobSnapshot| check_saved(owned_by(shop, shop), live);
        assert_eq!((check(owned_by(None, None)), check(owned_by(shop, shop))), (Ok(()), Ok(())));
        for (live, taken) in
            [(owned_by(blog, None), "service db"), (owned_by(None, blog), "volume")]
        {
            let error = check(live).expect_err(taken);
            assert!(error.starts_with(taken) && error.contains("\"blog\""), "{error}");
        }
        // An administrator may have given the service a volume of another application.
        assert_eq!(check_saved(owned_by(shop, blog), owned_by(shop, blog)), Ok(()));
    }
}
