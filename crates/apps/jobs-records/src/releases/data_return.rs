//! Plans the rollback with data, which returns an application to a restore point and to its release.
//!
//! One switch gives the volumes their copies and the jobs their earlier specs, and ends the running release.
//! It leaves a mark in the target, for which the leader submits an ordinary rollback. That restores routes
//! and secrets, and awaits the services' health.

use super::passwords::ReplacedPasswords;
use super::record::{fingerprint, put_target};
use super::{
    Action, Content, Intent, ReleaseRequest, RestorePoint, Run, RunState, Target, keep_ports_closed,
};
use crate::releases::points::point_report;
use crate::releases::progress::has_completed;
use crate::state::keys;
use crate::volumes::operations::DataRollback;
use crate::volumes::postgres_major::{check_postgres_major, check_postgres_orphan};
use crate::volumes::postgres_upgrade::with_present_major;
use crate::volumes::replicas::{database_with, plan_reseed};
use crate::volumes::switch::plan_switch;
use crate::{
    ApplicationKeys, Job, JobRecord, JobSnapshot, JobWrite, Reseed, SeedSource, VolumeKey,
    VolumeRecord, VolumeSwitch, volume_label,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_formats::format_timestamp;

/// The ID of a dry run that is always planned. With the ID of an earlier run, it would skip all checks.
pub const TRIAL_ID: u64 = u64::MAX;

/// A rollback with data whose switch is committed.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Returned {
    /// The ID of the run that completes it.
    pub id: u64,
    pub to: u64,
    /// The newest release at the time of the switch.
    pub after: u64,
    pub user: Option<String>,
    /// Whether that user is confined to the application, as the run then is.
    pub is_confined: bool,
    /// Whether the leader has yet to submit that run. No other request is accepted until then.
    pub is_pending: bool,
    /// Why the leader could not submit it.
    pub error: String,
}

impl Returned {
    pub fn request(&self, application: &str) -> ReleaseRequest {
        let intent = Intent::Rollback { to: Some(self.to), widen_access: false };
        ReleaseRequest {
            application: application.to_owned(),
            id: self.id,
            dry_run: false,
            intent,
            seen: None,
        }
    }
}

impl DataRollback {
    /// Returns the mark that its switch leaves. Its ID is the same in each attempt.
    pub fn mark(&self, user: Option<String>) -> Returned {
        let id = synod_base::hash64(&[&self.point.to_le_bytes(), &self.seen.to_le_bytes()]) >> 12;
        Returned {
            id,
            to: self.to,
            after: self.seen,
            user,
            is_confined: self.is_confined,
            is_pending: true,
            error: String::new(),
        }
    }

    /// Returns a dry run that makes the checks for the code's part.
    pub fn trial(&self, application: &str) -> ReleaseRequest {
        ReleaseRequest {
            id: TRIAL_ID,
            dry_run: true,
            seen: Some(self.seen),
            ..self.mark(None).request(application)
        }
    }
}

impl Target {
    pub fn pending_return(&self) -> Option<&Returned> {
        self.points.returned.as_ref().filter(|returned| returned.is_pending)
    }

    /// Returns the rollback with data, unless a release has gone elsewhere since.
    pub fn last_return(&self) -> Option<&Returned> {
        let run = self.release.as_ref()?;
        self.points.returned.as_ref().filter(|returned| {
            let is_exposed = self.points.taken.iter().any(|point| point.before > returned.after);
            !is_exposed && (run.number() == returned.after || run.returns_to == Some(returned.to))
        })
    }

    /// Builds the request to return to a release, by default to the one before the last change.
    pub fn data_rollback(&self, to: Option<u64>) -> Result<DataRollback, String> {
        let release = to.or(self.point_of_last_change().map(|point| point.release));
        let Some(point) = release.and_then(|release| self.point_of(release)) else {
            let subject = to.map_or("the last change".into(), |to| format!("release {to}"));
            let usable = self.points.taken.iter().filter(|point| !point.parts.is_empty());
            let others = usable.map(|point| {
                format!(
                    "\n  --to {} has the data of {}",
                    point.release,
                    format_timestamp(point.taken_ms)
                )
            });
            return Err(format!(
                "{subject} has no restore point; `synod volume restore` uses a backup instead{}",
                String::from_iter(others)
            ));
        };

        Ok(DataRollback {
            to: point.release,
            point: point.id,
            seen: self.release.as_ref().map_or(0, Run::number),
            ..DataRollback::default()
        })
    }

    /// Returns the action for a service that has its spec. After a rollback with data, all services start at
    /// once, so one may have failed before its dependencies were ready.
    pub fn action_if_unchanged(&self, view: &JobSnapshot, spec: &Job) -> Action {
        let may_lack_instances = spec.owns_volumes() && spec.count > 1
            || view.describe_lost_volume(&spec.name).is_some();
        match self.pending_return().is_some() && spec.is_service && !may_lack_instances {
            true => Action::Retry,
            false => Action::Unchanged,
        }
    }
}

/// A rollback with data, and the release to which it returns.
#[derive(Clone, PartialEq, Debug)]
pub struct DataReturn {
    pub application: String,
    pub request: DataRollback,
    pub user: Option<String>,
    pub content: Content<Job>,
}

/// The switch of a [`DataReturn`], and what it means for its user.
pub struct ReturnPlan {
    pub switch: VolumeSwitch,
    /// Later writes are discarded.
    pub since_ms: u64,
    pub effects: Vec<String>,
}

impl DataReturn {
    /// Lets the databases keep a major version that they got before the restore point was taken.
    pub fn keep_majors(&mut self, view: &JobSnapshot) -> Result<(), String> {
        let (_, point) = self.find(view)?;
        let fits_point = |spec: &Job| point.has_major_of(spec);

        for service in &mut self.content.services {
            if let Some(spec) = with_present_major(view, &service.spec).filter(fits_point) {
                service.spec = spec;
            }
        }
        Ok(())
    }

    fn find<'a>(&self, view: &'a JobSnapshot) -> Result<(&'a Target, &'a RestorePoint), String> {
        let DataRollback { to, point, seen, .. } = self.request;
        let application = &self.application;
        view.check_target_readable(application)?;
        view.check_jobs_readable(application)?;

        let target = view.targets.get(application).map(|stored| &stored.record);
        let is_as_seen = |target: &&Target| {
            target.release.as_ref().map(Run::number) == Some(seen)
                && target.pending_return().is_none()
        };
        let target = target.filter(is_as_seen).ok_or_else(|| {
            format!("nothing was changed, because {application} has moved on from release {seen}: see `synod release list`")
        })?;

        let found = target.point_of(to).filter(|found| found.id == point);
        Ok((target, found.ok_or_else(|| format!("release {to} has no restore point"))?))
    }

    fn is_kept(&self, name: &str) -> bool {
        self.request.keep.iter().any(|kept| self.is_named(name, kept))
    }

    fn is_named(&self, volume: &str, name: &str) -> bool {
        volume == name || volume == format!("{}_{name}", self.application)
    }

    /// Fails if the earlier code would find later data in a volume that the user has not chosen to keep.
    fn check_whole(&self, view: &JobSnapshot, point: &RestorePoint) -> Result<(), String> {
        let copied = || point.parts.values().flatten().map(|(id, _)| id);
        for (key, stored) in view.volumes.iter().filter(|(key, _)| point.names.contains(&key.0)) {
            let label = volume_label(key);
            if self.is_kept(&key.0) || !stored.record.initialized {
                continue;
            }

            let is_replica = database_with(&view.jobs, &key.0).is_some();
            if !copied().any(|id| id.name == key.0 && (is_replica || id.instance == key.1)) {
                let why = point.gaps.get(&label).map_or("it is newer", String::as_str);
                return Err(format!(
                    "the restore point lacks {label} ({why}). If release {} can read its present data, pass --keep-volume {}",
                    point.release, key.0
                ));
            }
        }

        for spec in self.content.services.iter().map(|service| &service.spec) {
            if let Some(mount) = spec.postgres_mount().filter(|mount| !self.is_kept(&mount.name))
                && let Some(major) = point.postgres_majors.get(&mount.name)
                && spec.postgres_major() != Some(*major)
            {
                return Err(format!(
                    "the restore point has data of PostgreSQL {major}, which release {} cannot read. To return the rest, pass --keep-volume {}",
                    point.release, mount.name
                ));
            }
        }
        Ok(())
    }

    /// Returns the records for the copies in a node's part.
    fn records_on(
        &self,
        view: &JobSnapshot,
        point: &RestorePoint,
        node: &str,
    ) -> Result<BTreeMap<VolumeKey, VolumeRecord>, String> {
        let mut records = BTreeMap::new();
        for (id, data_id) in point.parts[node].iter().filter(|(id, _)| !self.is_kept(&id.name)) {
            let label = volume_label(&id.key());
            if point_report(&view.offers, node, point.id)
                .is_none_or(|report| report.error.is_some())
            {
                let state =
                    if view.offers.contains_key(node) { "no longer has it" } else { "is down" };
                return Err(format!(
                    "the restore point of {label} was taken on {node}, which {state}. If release {} can read the present data, pass --keep-volume {}",
                    point.release, id.name
                ));
            }

            check_postgres_orphan(view, id)?;

            let current = view.volumes.get(&id.key()).map(|stored| &stored.record);
            if current.is_some_and(|current| current.application_name() != self.application) {
                return Err(format!(
                    "volume {label} belongs to another application: pass --keep-volume {}",
                    id.name
                ));
            }

            // Whoever has the name after a deletion must not get the deleted data.
            let has_survived = view.volumes.iter().any(|(key, stored)| {
                key.0 == id.name
                    && !stored.record.removing
                    && stored.record.data_id() <= point.taken_ms.max(*data_id)
            });
            if !has_survived {
                return Err(format!(
                    "volume {label} was deleted or replaced after the restore point. To return the rest, pass --keep-volume {}",
                    id.name
                ));
            }

            let record = VolumeRecord {
                application: self.application.clone(),
                origin_ms: *data_id,
                loaded_from: current.map(|current| current.loaded_from.clone()).unwrap_or_default(),
                ..VolumeRecord::default()
            };
            records.insert(id.key(), record);
        }
        Ok(records)
    }

    /// Plans the switch. `live_keys` are the application's etcd keys.
    pub fn plan(
        &self,
        view: &JobSnapshot,
        live_keys: &ApplicationKeys,
        now_ms: u64,
    ) -> Result<ReturnPlan, String> {
        let (_, point) = self.find(view)?;
        let is_unknown = |kept: &&String| !point.names.iter().any(|name| self.is_named(name, kept));
        if let Some(name) = self.request.keep.iter().find(is_unknown) {
            return Err(format!(
                "the restore point has no volume {name:?}, only {}",
                point.labels().join(", ")
            ));
        }
        self.write(view, now_ms)?;

        let mut switches = Vec::new();
        for node in point.parts.keys() {
            let mut records = self.records_on(view, point, node)?;
            while let Some((job, seed)) = find_seed(view, &records) {
                let (own, rest) = records.into_iter().partition(|(key, _)| job.owns(&key.0));
                records = rest;

                let source = SeedSource::Copies(own);
                let reseed = Reseed {
                    job,
                    seed,
                    source,
                    live_keys: live_keys.clone(),
                    saved_keys: ApplicationKeys::new(),
                };
                let switch = plan_reseed(view, &reseed, now_ms)?;
                if switch.node != *node {
                    return Err(format!(
                        "the restore point of {} is on {node}: move its replica {seed} back there first",
                        job.name
                    ));
                }
                switches.push(switch);
            }

            if !records.is_empty() {
                let mut jobs = view.jobs_with(records.keys());
                jobs.retain(|job| job.is_service);
                switches.push(plan_switch(view, records, &jobs, node, now_ms)?);
            }
        }

        let first =
            switches.pop().ok_or("no volume would change: roll back without --with-data")?;
        let switch = switches.into_iter().try_fold(first, VolumeSwitch::join)?;
        Ok(ReturnPlan {
            switch: switch.with_release(self.clone()),
            since_ms: point.taken_ms,
            effects: self.effects(view, point, now_ms),
        })
    }

    fn effects(&self, view: &JobSnapshot, point: &RestorePoint, now_ms: u64) -> Vec<String> {
        let time = format_timestamp(point.taken_ms);
        let minutes = now_ms.saturating_sub(point.taken_ms).div_ceil(60_000);
        let mut effects = vec![format!(
            "all running services of {} stop, and start again as in release {}",
            self.application, point.release
        )];

        for job in
            view.jobs_of(&self.application).map(|live| &live.job).filter(|job| job.is_lasting())
        {
            let mut lines = Vec::from_iter(
                job.written_host_paths()
                    .map(|path| format!("host path {path}: keeps its present data")),
            );
            for mount in &job.volumes {
                let name = &mount.name;
                if self.is_kept(name) || !point.names.contains(name) {
                    lines.push(format!("volume {name}: keeps its present data"));
                    continue;
                }

                lines.push(format!(
                    "volume {name}: discards all writes since {time} ({minutes} min ago)"
                ));
                if job.keeps_in_memory(mount) {
                    lines.push(format!(
                        "warning: {} also loses what it had only in memory at that time",
                        job.name
                    ));
                }
            }
            lines.retain(|line| !effects.contains(line));
            effects.extend(lines);
        }

        effects.extend(self.replaced_passwords(view).1);
        effects.push("the replaced data is kept as orphans".into());
        effects
    }

    /// Returns the passwords that stay replaced, and a warning for each database whose password does not.
    fn replaced_passwords(&self, view: &JobSnapshot) -> (ReplacedPasswords, Vec<String>) {
        let earlier = Vec::from_iter(self.content.services.iter().map(|service| &service.spec));
        let current = view.jobs_of(&self.application).map(|live| view.settled_spec(live));
        let mut replaced = ReplacedPasswords::between(&earlier, &Vec::from_iter(current));

        // A database checks the passwords that are in its data.
        let mut warnings = Vec::new();
        for spec in earlier {
            let mut returning = spec.volumes.iter().filter(|mount| !self.is_kept(&mount.name));
            if returning.any(|mount| spec.database_in(mount).is_some())
                && replaced.return_with_data(spec)
            {
                warnings.push(format!(
                    "warning: the earlier password of {} returns with its data; replace it again if it has leaked",
                    spec.name
                ));
            }
        }
        (replaced, warnings)
    }

    /// Builds the part of the switch that changes the jobs and the target.
    pub fn write(&self, view: &JobSnapshot, now_ms: u64) -> Result<JobWrite, String> {
        let application = &self.application;
        let (target, point) = self.find(view)?;
        self.check_whole(view, point)?;

        let is_removal =
            |run: &Run| run.state.is_active() && matches!(run.kind, super::RunKind::Removal { .. });
        if target.is_restored
            || target.runs().any(|run| run.state == RunState::Finishing || is_removal(run))
        {
            return Err(format!(
                "nothing was changed, because another change of {application} is finishing: try again"
            ));
        }

        let mut target = target.clone();
        let mut write = JobWrite::default();
        let (passwords, _) = self.replaced_passwords(view);
        for live in view.jobs_of(application).filter(|live| !live.job.is_temporary()) {
            self.return_job(view, (live, &passwords), &mut target, &mut write, now_ms)?;
        }

        for run in target.release.iter_mut().chain(&mut target.operation) {
            run.undoes_failure = false;
            run.resumes_until_ms = None;
            if run.state.is_active() {
                run.enter(application, RunState::Superseded, "by a rollback with data");
            }
        }
        target.points.returned = Some(self.request.mark(self.user.clone()));

        write.require(keys::target(application), view.targets.get(application));
        write.changes.push(put_target(application, &target));
        Ok(write)
    }

    fn return_job(
        &self,
        view: &JobSnapshot,
        (live, passwords): (&JobRecord, &ReplacedPasswords),
        target: &mut Target,
        write: &mut JobWrite,
        now_ms: u64,
    ) -> Result<(), String> {
        let name = &live.job.name;
        let Some(spec) = self.content.service(name).map(|service| &service.spec) else {
            // A deployment repeats a finished migration only if that is marked as stopped.
            let is_past_run = !live.job.is_lasting() && name.contains('.') && view.has_ended(live);
            if !live.stopped && !is_past_run {
                target.dropped.extend(live.job.is_lasting().then(|| name.clone()));
                write.put_job(view, &JobRecord { stopped: true, ..live.clone() });
            }
            return Ok(());
        };

        let mut spec = spec.clone();
        passwords.keep(&mut spec).map_err(|e| e.to_string())?;
        let spec = &spec;

        if fingerprint(spec) == fingerprint(&live.job) && live.rollout.previous.is_none() {
            return Ok(());
        }

        if self.request.is_confined {
            view.check_claims(spec)?;
            view.check_volume_owners(spec)?;
        }

        let outcome = target.outcomes().find(|outcome| outcome.number == self.request.to);
        if !spec.is_lasting() || outcome.is_some_and(|outcome| outcome.completed.contains(name)) {
            // The data has its work already, so it must not run.
            let mut record = JobRecord { job: spec.to_stored(), ..live.clone() };
            record.stopped |= !has_completed(view, live) || spec.is_service != live.job.is_service;
            record.rollout.previous = None;
            write.put_job(view, &record);
            return Ok(());
        }

        check_postgres_major(view, spec)?;
        let spec = spec.with_size_of(&live.job);
        let narrow = keep_ports_closed(&live.serving_specs(), &spec).map_err(|e| e.to_string())?;
        write.replace_spec(view, &narrow.unwrap_or(spec), now_ms);
        Ok(())
    }
}

/// Returns a replicated database that has one of these volumes, and the number of that replica.
fn find_seed<'a>(
    view: &'a JobSnapshot,
    records: &BTreeMap<VolumeKey, VolumeRecord>,
) -> Option<(&'a Job, u32)> {
    records.keys().find_map(|key| Some((database_with(&view.jobs, &key.0)?, key.1)))
}
