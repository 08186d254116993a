//! `synod volume restore` and `synod volume recover`. Neither writes to a directory that has data:
//! whatever they displace remains as an orphan.

mod standby;
mod stored;

use super::dumps::Plan;
use super::{Counts, Recovery, files, moment};
use crate::cluster::Jobs;
use crate::load::Loader;
use crate::location::selected;
use crate::saved::Saved;
use crate::sequence::Earlier;
use crate::transfer::{orphan_advice, parse_key};
use crate::volume_move::wait_for_services;
use crate::{Backups, Context, OpResult, new_runtime, of_kind, read_history};
use serde_json::json;
use std::collections::BTreeSet;
use synod_backup::{History, Repository, Selection};
use synod_jobs_records::volumes::operations::{Step, VolumeRecover, VolumeRestore};
use synod_jobs_records::volumes::replicas::{database_with, reseedable_with};
use synod_jobs_records::volumes::status::replica_records;
use synod_jobs_records::volumes::switch::volume_group;
use synod_jobs_records::{Job, JobSnapshot, VolumeId, VolumeKey, volume_label};
use synod_jobs_rules::volumes::load::{VolumeCondition, volume_condition};
use synod_jobs_rules::volumes::status::{LostVolume, lost_volumes};

/// The restore of one volume, or of a replicated database.
pub struct Restore<'a> {
    request: VolumeRestore,
    backups: &'a dyn Backups,
    /// Whether the user may not start a stopped service, whose spec an administrator may have written.
    is_confined: bool,
    /// Whether an earlier attempt may have switched the database to the moment.
    is_resumed: bool,
    /// The revision before which the user may read no backup or archive.
    first_revision: i64,
}

/// The recovery of the volumes of a node that is down.
pub struct NodeRecovery<'a> {
    pub request: VolumeRecover,
    pub backups: &'a dyn Backups,
}

impl<'a> Recovery<'a> {
    fn of_volumes(
        (repository, history): (&'a Repository, &'a History),
        context: &'a Context,
        volumes: BTreeSet<VolumeKey>,
        (replace, dry_run): (bool, bool),
    ) -> OpResult<Recovery<'a>> {
        let manifest = history.backups().last().ok_or("the target holds no complete backup")?;
        let runtime = new_runtime()?;
        let only = Some(volumes);
        Ok(Recovery {
            repository,
            manifest,
            history,
            runtime,
            context,
            replace,
            dry_run,
            approval: super::Approval::Given,
            only,
            replica: None,
        })
    }

    /// Reports the result, once the services of the selected volumes are healthy.
    fn finish(&self, loader: &Loader<'_>, counts: Counts, emptied: &[String]) -> OpResult {
        let must_wait = !self.dry_run && counts.failures.is_empty();
        let keys = Vec::from_iter(self.only.iter().flatten().filter(|_| must_wait).cloned());
        let healthy = self.runtime.block_on(wait_for_services(self.context, &loader.jobs, &keys));
        if healthy.is_err() {
            // A script still learns which data is in place.
            self.context.report(result_json(&counts, emptied, self.dry_run), Vec::new());
            return healthy;
        }
        report(self.context, counts, emptied, self.dry_run)
    }

    /// Plans the recovery of the selected volumes, and fails unless each of them gets a copy.
    fn plan(&'a self, loader: &Loader<'_>, jobs: &[&Job]) -> OpResult<Plan<'a>> {
        let plan = Plan::new(
            self,
            loader,
            jobs,
            &Saved::read_unsealed(self.context, self.repository, self.manifest)?.jobs,
        )?;
        if !plan.counts.failures.is_empty() {
            return Err(format!("nothing was changed:\n  {}", plan.counts.failures.join("\n  ")));
        }
        match self.only.iter().flatten().find(|key| plan.source_of(key).is_none()) {
            Some(key) => Err(format!(
                "nothing was changed: the backups have no copy that volume {} can take",
                volume_label(key)
            )),
            None => Ok(plan),
        }
    }
}

fn result_json(counts: &Counts, emptied: &[String], dry_run: bool) -> serde_json::Value {
    json!({ "volumes": counts.details, "emptied": emptied, "dry_run": dry_run })
}

/// Reports the result, and fails if a volume was not recovered.
fn report(context: &Context, counts: Counts, emptied: &[String], dry_run: bool) -> OpResult {
    let mut lines = Vec::new();
    if !dry_run {
        for copy in counts.details.iter().filter(|copy| copy["loaded"] == true) {
            let names =
                copy["names"].as_array().into_iter().flatten().filter_map(|name| name.as_str());
            let labels: Vec<String> =
                names.map(|name| format!("{name}/{}", copy["instance"])).collect();
            let subject = match copy["service"].as_str().filter(|_| copy["replicas"].is_number()) {
                Some(service) => format!("database {service}"),
                None => labels.join(", "),
            };
            let time = copy["reached"].as_str().or(copy["created"].as_str());
            let time = time.map(|time| format!(" as of {time}")).unwrap_or_default();
            lines.push(format!("restored {subject}{time}"));
        }
        for label in emptied {
            lines.push(format!("{label} starts empty"));
        }
    }
    context.report(result_json(&counts, emptied, dry_run), lines);

    match counts.failures.is_empty() {
        true => Ok(()),
        false => Err(format!("not everything is recovered:\n  {}", counts.failures.join("\n  "))),
    }
}

impl<'a> Restore<'a> {
    pub fn new(request: VolumeRestore, backups: &'a dyn Backups) -> Restore<'a> {
        Restore { request, backups, is_confined: false, is_resumed: false, first_revision: 0 }
    }

    /// Whoever replaces data that still exists may be undoing a release, whose extra backup has the damage.
    fn before_release(&self, context: &Context, history: History) -> OpResult<History> {
        let view = Jobs::connect(context)?.view()?;
        let key = parse_key(&view, &self.request.volume)?;
        let Some((extra, earlier)) = history.around_release(&key.0) else { return Ok(history) };

        let records = replica_records(&view.jobs, &view.volumes, &key);
        let is_up = records.iter().any(|record| view.offers.contains_key(&record.node));
        if !self.request.replace || !is_up || earlier.revision() < self.first_revision {
            return Ok(history);
        }

        let id = earlier.id.clone();
        context.warn(&format!(
            "taking backup {id}, from before a release. For the newer copy, which has that release's changes, pass `--backup {}`",
            extra.id
        ));
        Ok(history.ending_with(&id))
    }

    fn open(&self, context: &Context) -> OpResult<(Repository, History)> {
        let repository = self.backups.open()?.for_volumes();

        // A backup that was made between two attempts has the very data that the user wants to replace.
        let pinned = context.journal.steps().backup.filter(|_| context.journal.is_repeated());
        let selection =
            pinned.as_deref().map_or(selected(&self.request.selection), Selection::Backup);
        let mut history = read_history(context, &repository, selection)?;
        if !matches!(selection, Selection::Backup(_)) && self.request.time.is_none() {
            history = self.before_release(context, history)?;
        }
        if let Some(backup) = history.backups().last().filter(|_| !self.request.dry_run) {
            context.journal.store(Step::Backup(backup.id.clone()))?;
        }

        // An archive needs no backup of its own time, and checks the revision itself.
        let history =
            if self.request.time.is_some() { history } else { history.since(self.first_revision) };
        Ok((repository, of_kind(history, self.request.kind)))
    }

    fn restore_database(&self, context: &Context, view: &JobSnapshot, job: &Job) -> OpResult {
        let is_down =
            |key| matches!(volume_condition(view, &job.name, &key), VolumeCondition::NodeDown(_));
        if !self.request.replace && self.request.time.is_none() && job.replica_keys().any(is_down) {
            return Err(format!(
                "database {} has data on a node that is down. With --replace, all its replicas switch to the backup's data",
                job.name
            ));
        }
        let ((repository, history), flags) =
            (self.open(context)?, (self.request.replace, self.request.dry_run));
        let mut recovery = Recovery::of_volumes(
            (&repository, &history),
            context,
            job.replica_keys().collect(),
            flags,
        )?;
        if let Some(time_ms) = self.request.time {
            if self.is_resumed {
                return moment::resume(&recovery, job, time_ms);
            }
            return moment::restore(&recovery, job, time_ms, self.first_revision);
        }
        recovery.replica = self.request.replica;
        let loader = Loader::connect(&repository, &recovery.runtime, context)?;
        let mut plan = recovery.plan(&loader, &[job])?;
        if recovery.review(&plan.lines, false)? {
            files::restore_all(&mut plan, &loader);
        }
        report(context, plan.into_counts(), &[], self.request.dry_run)
    }

    pub fn run(&self, context: &Context) -> OpResult {
        let view = Jobs::connect(context)?.view()?;
        let key = parse_key(&view, &self.request.volume)?;
        let database = match self.request.time {
            Some(_) => reseedable_with(&view.jobs, &key.0),
            None => database_with(&view.jobs, &key.0),
        };
        if self.request.time.is_some() && !database.is_some_and(Job::archives_wal) {
            return Err(format!(
                "--time: volume {} has no WAL archive, so it can return only to a backup, which --backup chooses. {}",
                key.0,
                crate::archives::HOW_TO_ARCHIVE
            ));
        }
        if let Some(job) = database {
            return self.restore_database(context, &view, job);
        }
        if self.request.replica.is_some() {
            return Err(format!("--replica: volume {} belongs to no replicated database", key.0));
        }
        let label = volume_label(&key);
        let mut jobs = view.jobs_with([&key]);
        let is_used = !jobs.is_empty();
        if !is_used {
            let specs =
                view.jobs.values().filter(|s| s.record.job.mounted_keys(key.1).any(|k| k == key));
            jobs.extend(
                specs.max_by_key(|stored| stored.written()).map(|stored| &stored.record.job),
            );
        }
        let Some(job) = jobs.first() else {
            return Err(format!(
                "no service mounts volume {label}: recover its service with `synod backup recover --service`"
            ));
        };
        let (repository, history) = self.open(context)?;
        if history.last_copy(&key.0, key.1, None).is_none() {
            return Err(format!("nothing was changed: the backups have no copy of volume {label}"));
        }
        let condition = volume_condition(&view, &job.name, &key);
        if !self.request.replace
            && (condition.has_data() || matches!(condition, VolumeCondition::NodeDown(_)))
        {
            return Err(format!(
                "volume {label} has data. With --replace, its services switch to the copy, and that data becomes an orphan"
            ));
        }
        let flags = (self.request.replace, self.request.dry_run);
        let recovery =
            Recovery::of_volumes((&repository, &history), context, [key.clone()].into(), flags)?;
        let loader = Loader::connect(&repository, &recovery.runtime, context)?;
        let mut plan = recovery.plan(&loader, &jobs)?;
        // Only a running service can load a dump.
        let must_start = !is_used && !plan.loads.is_empty();
        if must_start && self.is_confined {
            return Err(stored::start_first(job));
        }
        plan.lines.extend(must_start.then(|| format!("service {}: start", job.name)));
        if recovery.review(&plan.lines, false)? {
            files::restore_all(&mut plan, &loader);
            // This marks the volume before the service starts, so that no client finds it empty.
            loader.advance(&mut plan.loads);
            if must_start && plan.loads.iter().all(|load| load.result.is_none()) {
                loader.call(loader.jobs.deploy(&job.name, false, |_| Ok((*job).clone())))?;
            }
            loader.finish(&mut plan.loads);
        }
        let counts = plan.into_counts();
        let now = loader.view().unwrap_or_else(|_| view.clone());
        let created_ms = |view: &JobSnapshot| view.volumes.get(&key).map(|s| s.record.created_ms);
        if let Some(old) = view.volumes.get(&key).filter(|_| condition.has_data())
            && created_ms(&now) != created_ms(&view)
        {
            context.note(&orphan_advice(&old.record.node, &VolumeId::new(&key, &old.record)));
        }
        recovery.finish(&loader, counts, &[])
    }
}

/// Returns the volumes that an earlier recovery may have switched. No record names the node that one has left.
fn switched_volumes(view: &JobSnapshot) -> Vec<VolumeKey> {
    let view = view.clone().without_trials();
    let switched = view.volumes.iter().filter(|(_, stored)| {
        let record = &stored.record;
        view.offers.contains_key(&record.node)
            && (record.moved_from_ms.is_some() || !record.loaded_from.is_empty())
    });
    switched.map(|(key, _)| key.clone()).collect()
}

impl NodeRecovery<'_> {
    fn selects(&self, key: &VolumeKey) -> bool {
        self.request.only.is_empty() || self.request.only.contains(&volume_label(key))
    }

    /// Returns the selected volumes that services wait for.
    fn lost(&self, view: &JobSnapshot) -> Vec<LostVolume> {
        let mut lost = lost_volumes(view);
        lost.retain(|volume| volume.node == self.request.node && self.selects(&volume.key));
        lost
    }

    /// Fails if the selection names an unknown volume, or only a part of a group.
    fn check_selection(&self, view: &JobSnapshot) -> OpResult {
        for label in &self.request.only {
            let Some(key) = view.volumes.keys().find(|key| volume_label(key) == *label) else {
                return Err(format!(
                    "--only {label}: no volume has this NAME/NUMBER; see `synod volume list`"
                ));
            };

            let mut group = volume_group(&view.jobs, &view.volumes, key).into_iter();
            if let Some(tied) =
                group.find(|key| !self.selects(key) && !view.volume_users(key).is_empty())
            {
                return Err(format!(
                    "nothing was changed: {label} must be on one node with {}, so add that to --only",
                    volume_label(&tied)
                ));
            }
        }
        Ok(())
    }

    /// Divides the node's volumes that take no standby into those that start empty, and those that need a copy.
    fn divide(
        &self,
        context: &Context,
        view: &JobSnapshot,
        history: Option<&History>,
        promoted: &[VolumeKey],
    ) -> OpResult<[BTreeSet<VolumeKey>; 2]> {
        let node = &self.request.node;
        let mut lost = self.lost(view);
        lost.retain(|volume| !promoted.contains(&volume.key));
        if view.offers.contains_key(node) && promoted.is_empty() {
            return Err(format!(
                "node {node} is up: {} loses nothing",
                synod_advice::job_drain_moving_volumes(node)
            ));
        }
        if lost.is_empty() && promoted.is_empty() {
            let which = if self.request.only.is_empty() { "a volume" } else { "these volumes" };
            let nothing = format!("no service waits for {which} on {node:?}");
            // An interrupted recovery may have left a dump unloaded.
            if !view.nodes.contains_key(node) || !view.pending_loads.is_empty() {
                return Err(format!("{nothing}; see `synod volume list`"));
            }
            context.note(&format!("nothing is left to recover: {nothing}"));
            return Ok(Default::default());
        }
        let labels: Vec<String> = lost.iter().map(|volume| volume_label(&volume.key)).collect();
        // An earlier attempt may have abandoned it.
        if let Some(other) = self.request.start_empty.iter().find(|label| !labels.contains(label))
            && !context.journal.is_repeated()
        {
            return Err(format!(
                "--start-empty {other}: the volumes on {node} are {}",
                labels.join(", ")
            ));
        }
        let mut empty = BTreeSet::new();
        let mut restored = BTreeSet::new();
        let mut refusals = Vec::new();
        for (LostVolume { key, has_data, is_replica, .. }, label) in lost.into_iter().zip(labels) {
            let has_copy = history.is_some_and(|h| h.last_copy(&key.0, key.1, None).is_some());
            let flag = format!("`--start-empty {label}`");
            let has_peer = database_with(&view.jobs, &key.0).is_some_and(|job| {
                job.replica_keys().any(|key| volume_condition(view, &job.name, &key).has_data())
            });
            match (self.request.start_empty.contains(&label), is_replica || has_peer, has_copy) {
                _ if !has_data => drop(empty.insert(key)),
                (false, ..) if has_peer => refusals.push(format!(
                    "{label} is a replica of a database that still has data. With {flag}, it copies the primary"
                )),
                (_, false, false) if history.is_some_and(|h| !h.unreadable().is_empty()) => refusals.push(format!(
                    "{label} may be in a backup that cannot be read. If that cannot be repaired, {} lets it start empty",
                    synod_advice::volume_forget(&label)
                )),
                (true, true, _) | (true, false, false) => drop(empty.insert(key)),
                (false, false, true) => drop(restored.insert(key)),
                (true, false, true) => refusals.push(format!("{label} has a copy: leave it out of --start-empty")),
                (false, true, _) => refusals.push(format!(
                    "{label} has healthy peers. If they replicate to it, add {flag}. If not, run {} first",
                    synod_advice::volume_restore(&label)
                )),
                (false, false, false) => refusals.push(format!(
                    "{label} is in none of these backups: it needs --from with a backup that has it, or {flag}, which loses all its data"
                )),
            }
        }
        match refusals.is_empty() {
            true => Ok([empty, restored]),
            false => Err(format!("nothing was changed:\n  {}", refusals.join("\n  "))),
        }
    }

    /// Fails unless the user has accepted the loss of all that is newer than the oldest copy.
    fn check_loss(&self, oldest_ms: u64, oldest: &str) -> OpResult {
        if self.request.accept_loss_since.is_some_and(|since_ms| since_ms <= oldest_ms) {
            return Ok(());
        }
        Err(format!(
            "nothing was changed: to accept the loss of what was written after these copies, pass `--accept-loss-since {oldest}`"
        ))
    }

    /// Abandons volumes, so that their instances start with new ones. Returns those that it did.
    fn abandon(
        &self,
        jobs: &Jobs<'_>,
        view: &JobSnapshot,
        keys: &BTreeSet<VolumeKey>,
        failures: &mut Vec<String>,
    ) -> Vec<String> {
        let mut emptied = Vec::new();
        for key in keys {
            let label = volume_label(key);
            let created = view.volumes[key].created;
            jobs.context.note(&format!(
                "volume {label}: start empty; this abandons it on {}",
                self.request.node
            ));
            let result = if self.request.dry_run {
                Ok(())
            } else {
                jobs.call(jobs.client.remove_volume(key, created, true))
            };
            match result {
                Ok(()) => emptied.push(label),
                Err(reason) => failures.push(format!("volume {label}: {reason}")),
            }
        }
        emptied
    }

    fn open_backups(&self, context: &Context) -> OpResult<(Repository, History)> {
        let repository = self.backups.open()?.for_volumes();
        let history = read_history(context, &repository, selected(&self.request.selection))?;
        Ok((repository, history))
    }

    /// Returns the volumes that only a backup can bring back.
    fn needing_backups(&self, view: &JobSnapshot, promoted: &[VolumeKey]) -> Vec<String> {
        let mut lost = self.lost(view);
        lost.retain(|volume| volume.has_data && !volume.is_replica);
        let keys = lost.iter().map(|volume| &volume.key).filter(|key| !promoted.contains(key));
        keys.map(volume_label).filter(|label| !self.request.start_empty.contains(label)).collect()
    }

    /// A later attempt finishes the stored sequences, and plans anew for the volumes that are still on the
    /// node. It takes no other volume, unless that still waits for its dump, and so replaces nothing twice.
    pub fn run(&self, context: &Context) -> OpResult {
        let jobs = Jobs::connect(context)?;
        if !context.journal.is_repeated() {
            self.check_selection(&jobs.view()?)?;
        }
        if !self.request.dry_run {
            context.journal.store(Step::Resumable)?;
        }

        let earlier = jobs.runtime.block_on(Earlier::finish(context, &jobs.client, &[]));
        let has_begun = !earlier.settled.is_empty() || !earlier.unloaded.is_empty();

        let mut standbys = standby::Promotions::plan(self, &jobs)?;
        let mut waiting = self.needing_backups(&jobs.view()?, &standbys.keys());
        waiting.extend(earlier.unloaded.iter().map(volume_label));
        let needs_backups =
            self.backups.is_named_by_user() || !waiting.is_empty() || standbys.may_be_stale();
        let backups = match needs_backups.then(|| self.open_backups(context)).transpose() {
            Err(reason) if !standbys.keys().is_empty() => {
                context.warn(&format!("going on without the backups: {reason}"));
                None
            }
            opened => opened?,
        };
        let (repository, history) = backups.unzip();
        if let Some(history) = &history {
            standbys.yield_to(history);
        }
        standbys.review()?;
        let promoted = standbys.keys();
        let view = jobs.view()?;
        let is_partial = history.is_none() && !waiting.is_empty();
        let [empty, mut restored] = match is_partial {
            true => [standbys.added.clone(), BTreeSet::new()],
            false if has_begun && self.lost(&view).is_empty() => Default::default(),
            false => self.divide(context, &view, history.as_ref(), &promoted)?,
        };
        let displaces = !restored.is_empty();
        restored.extend(earlier.unloaded.iter().cloned());

        let has_no_work = !has_begun && promoted.is_empty() && empty.is_empty() && !displaces;
        let mut awaited = if has_no_work { switched_volumes(&view) } else { promoted };
        awaited.extend(earlier.done.concat());
        awaited.retain(|key| self.selects(key));
        let wait_for_switched = |counts: &mut Counts| {
            counts.details.extend(earlier.details());
            counts.failures.extend(earlier.failures.iter().cloned());
            if !self.request.dry_run && !awaited.is_empty() && counts.failures.is_empty() {
                let healthy = wait_for_services(context, &jobs.client, &awaited);
                counts.failures.extend(jobs.runtime.block_on(healthy).err());
            }
        };
        let Some(source) =
            repository.as_ref().zip(history.as_ref()).filter(|_| !restored.is_empty())
        else {
            let mut counts = Counts::default();
            standbys.run(self, context, &jobs, &mut counts)?;
            let emptied = self.abandon(&jobs, &view, &empty, &mut counts.failures);
            wait_for_switched(&mut counts);
            let left = |label| format!("{label} needs backups that can be read, or --start-empty");
            counts.failures.extend(waiting.iter().filter(|_| is_partial).map(left));
            return report(context, counts, &emptied, self.request.dry_run);
        };
        let recovery =
            Recovery::of_volumes(source, context, restored.clone(), (false, self.request.dry_run))?;
        let loader = Loader::connect(source.0, &recovery.runtime, context)?;
        let mut plan = recovery.plan(&loader, &view.jobs_with(&restored))?;
        if displaces && plan.view.offers.contains_key(&self.request.node) {
            return Err(format!("nothing was changed: node {} has returned", self.request.node));
        }
        if recovery.review(&plan.lines, false)? {
            let sources = restored.iter().filter_map(|key| plan.source_of(key));
            sources
                .min_by_key(|backup| backup.created_ms())
                .map_or(Ok(()), |b| self.check_loss(b.created_ms(), &b.created))?;
        }
        standbys.run(self, context, &jobs, &mut plan.counts)?;
        if !self.request.dry_run {
            files::restore_all(&mut plan, &loader);
        }
        // An instance that loads a dump may also mount one of these.
        let emptied = self.abandon(&jobs, &view, &empty, &mut plan.counts.failures);
        if !self.request.dry_run {
            loader.finish(&mut plan.loads);
        }
        let mut counts = plan.into_counts();
        wait_for_switched(&mut counts);
        recovery.finish(&loader, counts, &emptied)
    }
}
