//! Restores the volumes that were copied as files. The files go to new directories, so the data that
//! they replace remains as an orphan.

use super::dumps::Plan;
use crate::OpResult;
use crate::load::Loader;
use crate::model::sequence::{Effect, Sequence};
use crate::sequence::{Runner, new_id};
use crate::summary::describe_copy;
use crate::volumes::RemoteCommand;
use std::collections::BTreeMap;
use synod_backup::{Manifest, VolumeCopy};
use synod_jobs_client::exec::VolumeOperation;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::placement::volume_user;
use synod_jobs_records::volumes::sequence_state::{Health, Source};
use synod_jobs_records::volumes::standby::is_out_of_reach;
use synod_jobs_records::volumes::switch::plan_replacement;
use synod_jobs_records::{
    DEFAULT_APPLICATION, Job, JobSnapshot, VolumeKey, VolumeRecord, VolumeSwitch, volume_label,
};
use synod_jobs_rules::volumes::load::{VolumeCondition, volume_condition};

/// The restore of some volumes from one copy.
pub(super) struct Restore<'a> {
    copy: VolumeCopy<'a>,
    /// The volumes, each with the owner and the identity of its data.
    records: BTreeMap<VolumeKey, VolumeRecord>,
    /// The jobs that mount them.
    jobs: Vec<Job>,
    result: Option<OpResult>,
}

/// Returns a volume's last copy, if that consists of files.
pub(super) fn last_copy<'a>(plan: &Plan<'a>, key: &VolumeKey) -> Option<VolumeCopy<'a>> {
    let data_id = plan.view.volumes.get(key).map(|stored| stored.record.data_id());
    let copy = plan.recovery.history.last_copy(&key.0, key.1, data_id);
    copy.filter(|copy| copy.volumes.is_files && !plan.substitutes.contains_key(key))
}

/// Plans the restores for the volumes that these jobs mount.
pub(super) fn plan(plan: &mut Plan<'_>, jobs: &[&Job]) {
    let mut users: BTreeMap<VolumeKey, &Job> = BTreeMap::new();
    for job in jobs {
        users.extend((0..job.count).flat_map(|task| job.mounted_keys(task)).map(|key| (key, *job)));
    }
    users.retain(|key, _| plan.includes(key));
    for (key, job) in users {
        let condition = volume_condition(&plan.view, &job.name, &key);
        let has_owner = jobs.iter().any(|job| job.volume_keys(key.1).any(|own| own == key));
        let added = match last_copy(plan, &key) {
            Some(copy) => add(plan, job, &key, &condition, copy),
            None if has_owner
                || volume_user(&plan.view.grants, &plan.view.jobs, &key).is_some() =>
            {
                Ok(())
            }
            None => plan.add_without_copy(job, &[(condition, key.clone())]),
        };
        if let Err(reason) = added {
            plan.fail(&format!("volume {}", volume_label(&key)), &reason);
        }
    }
    for restore in &mut plan.restores {
        let mounts =
            |job: &Job| job.volumes.iter().any(|m| restore.copy.volumes.names.contains(&m.name));
        let mut all: BTreeMap<&str, &Job> = plan
            .view
            .jobs_with(restore.records.keys())
            .into_iter()
            .map(|job| (&*job.name, job))
            .collect();
        all.extend(
            jobs.iter()
                .filter(|job| mounts(job) && (job.is_service || job.schedule.is_some()))
                .map(|job| (&*job.name, *job)),
        );
        restore.jobs = all.into_values().cloned().collect();
    }
}

fn add<'a>(
    plan: &mut Plan<'a>,
    job: &Job,
    key: &VolumeKey,
    condition: &VolumeCondition,
    copy: VolumeCopy<'a>,
) -> OpResult {
    plan.check_copy(job, &copy)?;
    let label = volume_label(key);
    let replace = plan.recovery.replace;
    let record = plan.view.volumes.get(key).map(|stored| &stored.record);
    let effect = match condition {
        VolumeCondition::Removing => return Err("it is being removed".into()),
        VolumeCondition::Stranded(node) if !replace => {
            return Err(format!(
                "its data is on {node}: {} reattaches it",
                synod_advice::volume_adopt_all(node)
            ));
        }
        _ if condition.has_data() && !replace => {
            let is_new = |r: &VolumeRecord| {
                !copy.is_of(&key.0, r.data_id()) && r.data_id() > copy.backup.created_ms()
            };
            if record.is_some_and(is_new) {
                return Err(format!(
                    "it was created empty after the backup. Recovering with `--service {} --backup {} \
                     --replace` replaces what it has now",
                    job.name, copy.backup.id
                ));
            }
            plan.lines.push(format!("volume {label}: keep its data"));
            plan.counts.existing += 1;
            return Ok(());
        }
        VolumeCondition::NodeDown(node) => {
            format!("; this abandons {label} on {node}, which is down")
        }
        VolumeCondition::Stranded(node) => format!("; this leaves {label} on {node} as an orphan"),
        _ if condition.has_data() => {
            format!("; this replaces the data in {label}, which becomes an orphan")
        }
        _ => String::new(),
    };
    plan.is_destructive |= !effect.is_empty();
    plan.lines.push(format!(
        "volume {label}: restore {}{effect}",
        describe_copy(plan.recovery.history, &copy)
    ));
    plan.warn_about(&copy);
    // The files of a volume that no service used were all the data there was.
    let is_current = copy.volumes.service.is_empty() || copy.volumes.flushed.contains(&job.name);
    if !is_current && job.volumes.iter().any(|m| m.name == key.0 && job.keeps_in_memory(m)) {
        plan.lines.push(format!(
            "  warning: {} keeps its data in memory. Without an append-only file, these files have only its last snapshot, if any, which may be older than the backup",
            job.name
        ));
    }
    let record = restored_record(plan, job, key, &copy);
    match plan.restores.iter_mut().find(|restore| std::ptr::eq(restore.copy.volumes, copy.volumes))
    {
        Some(restore) => drop(restore.records.insert(key.clone(), record)),
        None => plan.restores.push(Restore {
            copy,
            records: [(key.clone(), record)].into(),
            jobs: Vec::new(),
            result: None,
        }),
    }
    Ok(())
}

/// Returns the owner of a restored volume, and the identity of its data.
pub(super) fn restored_record(
    plan: &Plan<'_>,
    job: &Job,
    key: &VolumeKey,
    copy: &VolumeCopy<'_>,
) -> VolumeRecord {
    let recorded = plan.view.volumes.get(key).map(|stored| stored.record.application.as_str());
    let application = Some(job.application_name()).filter(|name| *name != DEFAULT_APPLICATION);
    VolumeRecord {
        application: recorded.or(application).unwrap_or_default().into(),
        origin_ms: copy.volumes.created_ms.get(&key.0).copied().unwrap_or_default(),
        loaded_from: copy.backup.id.clone(),
        ..VolumeRecord::default()
    }
}

impl<'a> Restore<'a> {
    fn label(&self) -> String {
        format!("volume {}", Vec::from_iter(self.records.keys().map(volume_label)).join(", "))
    }

    pub fn source_of(&self, key: &VolumeKey) -> Option<&'a Manifest> {
        self.records.contains_key(key).then_some(self.copy.backup)
    }

    fn plan_switch(&self, view: &JobSnapshot) -> OpResult<VolumeSwitch> {
        plan_replacement(view, &self.records, &Vec::from_iter(&self.jobs), now_ms())
    }

    /// Sends the files to a node, and switches the volumes to them.
    fn try_run(&self, plan: &Plan<'_>, loader: &Loader<'_>) -> OpResult {
        let recovery = plan.recovery;
        let view = loader.view()?;
        // The user has approved the plan, and nothing that has happened since.
        for key in self.records.keys() {
            let state = |view: &JobSnapshot| {
                let record =
                    &view.volumes.get(key).filter(|stored| stored.record.initialized)?.record;
                Some((record.created_ms, view.offers.contains_key(&record.node)))
            };
            if state(&view) != state(&plan.view) {
                return Err("the volume or its node has changed meanwhile: recover it again".into());
            }
        }
        let switch = self.plan_switch(&view)?;

        // A node that returns during the transfer has newer data than the backup.
        let is_lost = |key: &&VolumeKey| {
            let record = view.volumes.get(*key).map(|stored| &stored.record);
            !recovery.replace
                && record.is_some_and(|record| record.initialized)
                && is_out_of_reach(&view, key)
        };
        let lost = self.records.keys().filter(is_lost).cloned().collect();
        let sequence =
            Sequence::switch(new_id(), &view, switch.clone(), Source::Files, Health::Deferred);

        let context = recovery.context;
        let mut runner = Runner::new(context, &loader.jobs, sequence.only_while_lost(lost));
        let result = runner.run(&recovery.runtime, &mut |effect, view| {
            // Each piece is authenticated on its way, so nothing is left to verify.
            if effect != Effect::Stage {
                return Ok(());
            }

            context.note(&format!("restoring the files of {} to {}", self.label(), switch.node));
            let request = (VolumeOperation::Receive, switch.copies());
            let receiver = RemoteCommand::start_transfer(context, view, &switch.node, request)?;
            receiver.load(recovery.repository, self.copy.dump, &context.progress())
        });

        if !runner.is_done() && !runner.view.volumes.is_empty() {
            runner.note_leftovers();
        }
        result
    }

    /// Counts the result. In a dry run, counts what the restore would do.
    pub fn count(self, plan: &mut Plan<'_>) {
        let result = self.result.clone().unwrap_or_else(|| self.plan_switch(&plan.view).map(drop));
        let VolumeCopy { backup, volumes, dump } = self.copy;
        plan.counts.details.push(serde_json::json!({
            "service": volumes.service, "instance": volumes.instance, "kind": "files",
            "names": Vec::from_iter(self.records.keys().map(|key| &key.0)),
            "backup": backup.id, "created": backup.created, "dump_bytes": dump.content_bytes(),
            "loaded": self.result == Some(Ok(())), "error": result.as_ref().err(),
        }));
        match result {
            Ok(()) => plan.counts.recovered += 1,
            Err(reason) => plan.fail(&self.label(), &reason),
        }
    }
}

/// Runs the planned restores. One that fails stops no other. Returns whether all have succeeded.
pub(super) fn restore_all(plan: &mut Plan<'_>, loader: &Loader<'_>) -> bool {
    for index in 0..plan.restores.len() {
        plan.restores[index].result = Some(plan.restores[index].try_run(plan, loader));
    }
    for index in 0..plan.databases.len() {
        let database = &plan.databases[index];
        let result = database.run(plan, loader);

        // The other services can still use this database.
        if result.is_ok()
            && let Err(reason) = super::database::check_latest(plan, loader, &database.job)
        {
            plan.counts.failures.push(format!("database {}: {reason}", database.job.name));
        }
        plan.databases[index].result = Some(result);
    }
    plan.restores.iter().all(|restore| restore.result == Some(Ok(())))
        && plan.databases.iter().all(|database| matches!(database.result, Some(Ok(_))))
}
