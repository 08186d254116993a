//! The part of `synod volume recover` that switches volumes to their standbys.

use super::{Counts, NodeRecovery};
use crate::cluster::Jobs;
use crate::model::sequence::{Effect, Sequence};
use crate::sequence::{Runner, new_id};
use crate::{Context, OpResult, volume_transfer};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use synod_backup::History;
use synod_formats::format_timestamp;
use synod_jobs_client::exec::VolumeOperation;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::sequence_state::{Health, Source};
use synod_jobs_records::volumes::standby::is_out_of_reach;
use synod_jobs_records::volumes::switch::volume_group;
use synod_jobs_records::{
    JobSnapshot, VOLUME_COPIES_KEY, VolumeCopies, VolumeId, VolumeKey, volume_label,
};
use synod_jobs_rules::standby::recovery::{has_newer_backups, uncopied_additions, without_volumes};
use synod_jobs_rules::standby::status::{
    StandbyCopy, plan_promotion, standby_copy, standby_statuses,
};
use tokio::sync::mpsc;

fn names(group: &BTreeSet<VolumeKey>) -> String {
    Vec::from_iter(group.iter().map(volume_label)).join(", ")
}

/// The groups of a node's volumes that are to take their standbys.
pub(super) struct Promotions {
    context: Context,
    view: JobSnapshot,
    groups: BTreeMap<BTreeSet<VolumeKey>, StandbyCopy>,
    /// The volumes that are newer than their groups' copies, and start empty. `view` lacks them.
    pub added: BTreeSet<VolumeKey>,
    /// The cluster's own notes, because a recovery must not depend on the backups' target.
    backups: VolumeCopies,
}

impl Promotions {
    pub fn plan(recovery: &NodeRecovery<'_>, jobs: &Jobs<'_>) -> OpResult<Promotions> {
        let view = jobs.view()?;
        let mut groups = BTreeMap::new();
        let mut added = BTreeSet::new();
        if recovery.request.no_standby || recovery.request.selection.backup.is_some() {
            return Ok(Promotions {
                context: jobs.context.clone(),
                view,
                groups,
                added,
                backups: VolumeCopies::new(),
            });
        }
        let additions = uncopied_additions(&view).into_iter().filter(|key| recovery.selects(key));
        for key in additions.filter(|key| view.volumes[key].record.node == recovery.request.node) {
            let label = volume_label(&key);
            if recovery.request.start_empty.contains(&label)
                || !view.volumes[&key].record.initialized
            {
                added.insert(key);
            } else {
                jobs.context.warn(&format!(
                    "{label} was added after the standby's last copy. With `--start-empty {label}`, the volumes that are tied to it take that copy"
                ));
            }
        }
        let view = without_volumes(view, &added);
        for (key, status) in standby_statuses(&view, now_ms()) {
            let group = volume_group(&view.jobs, &view.volumes, &key);
            if view.volumes[&key].record.node != recovery.request.node
                || !recovery.selects(&key)
                || !is_out_of_reach(&view, &key)
                || view.volume_users(&key).is_empty()
            {
                continue;
            }
            if let Some(copy) = standby_copy(&view, &key) {
                if group.iter().any(|key| recovery.request.start_empty.contains(&volume_label(key)))
                {
                    let label = volume_label(&key);
                    let node = &copy.node;
                    jobs.context.warn(&format!(
                        "because of --start-empty, {label} does not take its standby on {node}, which becomes an orphan"
                    ));
                } else {
                    groups.insert(group, copy);
                }
            } else {
                let reason = status.problem.map(|reason| format!(": {reason}")).unwrap_or_default();
                jobs.context
                    .warn(&format!("no standby has a copy of {}{reason}", volume_label(&key)));
            }
        }
        let backups = noted_backups(jobs).unwrap_or_else(|reason| {
            if !groups.is_empty() {
                jobs.context.warn(&format!("cannot tell whether a backup is newer: {reason}"));
            }
            VolumeCopies::new()
        });
        Ok(Promotions { context: jobs.context.clone(), view, groups, added, backups })
    }

    /// Returns whether the backups should be opened, to see if they have newer data.
    pub fn may_be_stale(&self) -> bool {
        self.keys().iter().any(|key| has_newer_backups(&self.view, key, &self.backups))
    }

    /// Leaves to the backups the groups of which they have newer copies.
    pub fn yield_to(&mut self, history: &History) {
        let time_of = |key: &VolumeKey| {
            let data_id = self.view.volumes.get(key)?.record.data_id();
            let copy = history.last_copy(&key.0, key.1, Some(data_id))?;
            copy.is_of(&key.0, data_id).then(|| (volume_label(key), copy.backup.created_ms()))
        };
        let found = VolumeCopies::from_iter(self.keys().iter().filter_map(time_of));
        self.groups.retain(|group, copy| {
            let is_stale = group.iter().all(|key| has_newer_backups(&self.view, key, &found));
            if is_stale {
                let names = names(group);
                let time = format_timestamp(copy.copied_ms);
                self.context.note(&format!(
                    "{names}: a backup is newer than the standby of {time}, which becomes an orphan"
                ));
            }
            !is_stale
        });
    }

    /// Reports the plan, and fails if a standby's node cannot run the services.
    pub fn review(&self) -> OpResult {
        for (group, copy) in &self.groups {
            let names = names(group);
            let time = format_timestamp(copy.copied_ms);
            plan_promotion(&self.view, group, copy, now_ms()).map_err(|reason| {
                format!("nothing was changed: the standby of {names} cannot take over: {reason}")
            })?;
            self.context.note(&format!("{names}: take the standby on {}, as of {time}", copy.node));
            warn_of_newer_backups(&self.context, &self.backups, group, copy);
        }
        Ok(())
    }

    pub fn keys(&self) -> Vec<VolumeKey> {
        self.groups.keys().flatten().cloned().collect()
    }

    /// Switches each group, if the user has accepted the loss. A group that fails does not stop the others.
    pub fn run(
        &self,
        recovery: &NodeRecovery<'_>,
        context: &Context,
        jobs: &Jobs<'_>,
        counts: &mut Counts,
    ) -> OpResult {
        let oldest_ms = self.groups.values().map(|copy| copy.copied_ms).min();
        if let Some(ms) = oldest_ms.filter(|_| !recovery.request.dry_run) {
            recovery.check_loss(ms, &format_timestamp(ms))?;
        }
        for (group, copy) in &self.groups {
            let promoted = if recovery.request.dry_run {
                Ok(copy.copied_ms)
            } else {
                self.promote(context, jobs, group, copy)
            };
            let time = match promoted {
                Ok(copied_ms) => format_timestamp(copied_ms),
                Err(reason) => {
                    counts.failures.push(format!("{}: {reason}", names(group)));
                    continue;
                }
            };
            for key in group {
                let label = volume_label(key);
                let node = &recovery.request.node;
                let old_ms = self.view.volumes[key].record.created_ms;
                counts.details.push(json!({
                    "names": [key.0], "instance": key.1, "standby": copy.node, "created": time,
                    "loaded": !recovery.request.dry_run, "orphan": { "node": node, "created_ms": old_ms },
                }));
                if !recovery.request.dry_run {
                    self.context.note(&format!(
                        "{label} lacks what was written on {node} after {time}. If {node} returns with that \
                         data, it keeps it as an orphan: {} goes back to it, and {} deletes it",
                        synod_advice::volume_adopt_replacing(node, &label, old_ms),
                        synod_advice::volume_remove_orphan(&label, old_ms)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the time of the copy that the volumes now have.
    fn promote(
        &self,
        context: &Context,
        jobs: &Jobs<'_>,
        group: &BTreeSet<VolumeKey>,
        copy: &StandbyCopy,
    ) -> OpResult<u64> {
        // An earlier group may have taken the node's room. The switch itself refuses volumes that have
        // changed since the plan.
        plan_promotion(&without_volumes(jobs.view()?, &self.added), group, copy, now_ms())?;
        let switch = plan_promotion(&self.view, group, copy, now_ms())?;
        let directories = switch.copies();
        let sequence =
            Sequence::switch(new_id(), &self.view, switch, Source::Standby, Health::Deferred);

        let mut copied_ms = copy.copied_ms;
        Runner::new(context, &jobs.client, sequence).run(&jobs.runtime, &mut |effect, view| {
            // The standby's node has staged the copy, and checks it when it seals it.
            if effect == Effect::Seal {
                copied_ms =
                    jobs.runtime.block_on(seal(context, view, copy, directories.clone()))?;
            }
            Ok(())
        })?;
        Ok(copied_ms)
    }
}

/// Turns a standby into these directories, and returns the time of its copy.
async fn seal(
    context: &Context,
    view: &JobSnapshot,
    copy: &StandbyCopy,
    directories: Vec<VolumeId>,
) -> OpResult<u64> {
    let (_input, frames) = mpsc::channel(1);
    let (sender, mut output) = mpsc::channel(1);
    let request = (VolumeOperation::PromoteStandby { id: copy.id }, directories);
    let stream = volume_transfer::start(context, view, &copy.node, request, frames).await?;
    volume_transfer::receive(stream, sender, false).await?;

    let answer = output.recv().await.unwrap_or_default();
    let sealed_ms = String::from_utf8_lossy(&answer).parse::<u64>().ok();
    let sealed_ms = sealed_ms.filter(|ms| *ms >= copy.copied_ms);
    sealed_ms.ok_or_else(|| "the copy is older than its node has reported".to_owned())
}

fn noted_backups(jobs: &Jobs<'_>) -> OpResult<VolumeCopies> {
    let client = jobs.client.client();
    let (_, entries) = jobs.call(client.read_all(VOLUME_COPIES_KEY))?;
    match entries.get(VOLUME_COPIES_KEY.as_bytes()) {
        Some(entry) => Ok(synod_facts::decode(VOLUME_COPIES_KEY.as_bytes(), &entry.value)?),
        None => Ok(VolumeCopies::new()),
    }
}

fn warn_of_newer_backups(
    context: &Context,
    backups: &VolumeCopies,
    group: &BTreeSet<VolumeKey>,
    copy: &StandbyCopy,
) {
    for label in group.iter().map(volume_label) {
        if let Some(ms) = backups.get(&label).filter(|ms| **ms > copy.copied_ms) {
            let time = format_timestamp(*ms);
            context.warn(&format!(
                "a backup has a newer copy of {label}, as of {time}. With --no-standby, the backups are used instead"
            ));
        }
    }
}
