//! `synod volume restore` as a stored operation: what a team may restore, and what a second attempt does.

use super::Restore;
use crate::cluster::Jobs;
use crate::ownership::{check_own_history, check_owner, first_revision};
use crate::sequence::Earlier;
use crate::transfer::parse_key;
use crate::volume_move::wait_for_services;
use crate::{Context, OpResult};
use serde_json::json;
use synod_backup::Manifest;
use synod_jobs_records::volumes::orphans::orphaned_volumes;
use synod_jobs_records::volumes::replicas::{database_with, reseedable_with};
use synod_jobs_records::volumes::status::{newest_replica_ms, replica_records};
use synod_jobs_records::{Job, JobSnapshot, VolumeKey, volume_label};

/// No quota counts orphans, so a team's restores must not pile them up.
const ORPHANS_MAX: usize = 3;

pub(super) fn start_first(job: &Job) -> String {
    format!(
        "nothing was changed: service {} must run to take this copy, so start it first",
        job.name
    )
}

fn changed(key: &VolumeKey) -> String {
    let label = volume_label(key);
    format!(
        "volume {label} was moved or restored meanwhile: check its data before you restore it again"
    )
}

impl Restore<'_> {
    fn check_confined(
        &self,
        context: &Context,
        view: &JobSnapshot,
        key: &VolumeKey,
        team: &str,
    ) -> OpResult {
        // A dump or a database is restored with all volumes of its service.
        for job in view.jobs.values().map(|stored| &stored.record.job) {
            if job.own_volumes().any(|mount| mount.name == key.0) {
                let owned = job
                    .own_volumes()
                    .try_for_each(|mount| check_owner(view, &mount.name, Some(team)));
                owned.map_err(|e| {
                    format!("{e}, which {} also has: ask an administrator", job.name)
                })?;
            }
        }
        let (repository, history) = self.open(context)?;
        check_own_history(&repository, &history)?;
        let is_stopped = |job: &&Job| view.jobs.get(&job.name).is_none_or(|it| it.record.stopped);
        if let Some(job) = reseedable_with(&view.jobs, &key.0).filter(is_stopped) {
            return Err(start_first(job));
        }
        let orphans = orphaned_volumes(view).filter(|(_, id)| id.key() == *key);
        let times = Vec::from_iter(orphans.map(|(_, id)| id.created_ms.to_string()));
        if self.request.replace && times.len() >= ORPHANS_MAX {
            let remove = synod_advice::volume_remove_orphan(volume_label(key), times.join(","));
            return Err(format!(
                "nothing was changed: the volume has {} orphans with earlier data. At least one must go first, and {remove} deletes them all",
                times.len()
            ));
        }
        Ok(())
    }

    /// Restores on behalf of a user, who may be confined to the application `team`.
    pub fn run_stored(mut self, context: &Context, team: Option<&str>) -> OpResult {
        let jobs = Jobs::connect(context)?;
        let view = jobs.view()?;
        check_owner(&view, &self.request.volume, team)?;
        let key = parse_key(&view, &self.request.volume)?;

        // A moment's sequence may have to go back, for which it needs keys from the backup.
        if self.request.time.is_none() {
            let startable =
                Vec::from_iter(database_with(&view.jobs, &key.0).filter(|_| team.is_none()));
            let mut earlier =
                jobs.runtime.block_on(Earlier::finish(context, &jobs.client, &startable));
            if let Some(failure) = earlier.failures.pop() {
                return Err(failure);
            }
            if !earlier.done.is_empty() {
                let view = jobs.view()?;
                let records = replica_records(&view.jobs, &view.volumes, &key);
                let loaded = records.iter().find(|record| !record.loaded_from.is_empty());
                return confirm(
                    &jobs,
                    context,
                    &key,
                    &loaded.ok_or_else(|| changed(&key))?.loaded_from,
                );
            }
        }

        // Clients may have written since an earlier attempt switched, so nothing is replaced twice. Its
        // sequence may not be stored.
        let is_beside = self.request.time.is_some() && !self.request.replace;
        if !is_beside && newest_replica_ms(&view.jobs, &view.volumes, &key) != self.request.seen_ms
        {
            if !context.journal.is_repeated() {
                return Err(changed(&key));
            }
            self.request.replace = false;
            self.is_resumed = self.request.time.is_some();
            let records = replica_records(&view.jobs, &view.volumes, &key);
            if !self.is_resumed
                && !view.pending_loads.contains_key(&key)
                && !records.iter().any(|it| it.is_unconfirmed)
            {
                let history = self.open(context)?.1;
                let has_copy = |backup: &&Manifest| backup.dumps().any(|(v, _)| v.has(&key.0));
                let backup = history.backups().iter().rfind(has_copy);
                let backup = backup.filter(|b| records.iter().any(|it| it.loaded_from == b.id));
                return confirm(&jobs, context, &key, &backup.ok_or_else(|| changed(&key))?.id);
            }
        }
        self.is_confined = team.is_some();
        self.first_revision = first_revision(&view, team);
        if let Some(team) = team {
            self.check_confined(context, &view, &key, team)?;
        }
        self.run(context)
    }
}

/// Finishes a restore that was interrupted after its data was in place.
fn confirm(jobs: &Jobs<'_>, context: &Context, key: &VolumeKey, backup: &str) -> OpResult {
    let label = volume_label(key);
    jobs.runtime.block_on(wait_for_services(context, &jobs.client, std::slice::from_ref(key)))?;
    let volume = json!({ "names": [key.0], "instance": key.1, "backup": backup, "loaded": true });
    let line = format!(
        "{label} has the data of backup {backup}, and what was written to it since the interruption"
    );
    context.report(json!({ "volumes": [volume], "emptied": [], "dry_run": false }), vec![line]);
    Ok(())
}
