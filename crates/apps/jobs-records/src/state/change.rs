//! User changes to jobs, and the writes that apply them.

use crate::releases::{keep_passwords, keep_ports_closed};
use crate::state::keys;
use crate::state::records::encode;
use crate::state::transaction::request_stop;
use crate::volumes::load::cancel_load;
use crate::volumes::orphans::adopt_volume;
use crate::volumes::placement::{admit, volume_removal, volumes_on};
use crate::{
    Drain, Job, JobError, JobRecord, JobSnapshot, LicencePool, Preemptor, QueueShare, Scope,
    StopReason, Stored, Visibility, VolumeId,
};
use serde::{Deserialize, Serialize};
use synod_facts::{Change, Condition};
use synod_jobs_placement::validate_name;

/// A user's change. In the job API, the variant is the method and its fields are the request.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum JobChange {
    /// Submits a job, replacing a finished or a scheduled job of the same name.
    Submit {
        /// The spec.
        job: Box<Job>,
        /// Whether to accept a job that no current node can run.
        #[serde(default)]
        anyway: bool,
        /// Whether to replace a service, or mount a volume, of another application.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        take_over: bool,
    },
    /// Creates or updates a service.
    Deploy {
        /// The spec.
        job: Box<Job>,
        /// Whether to accept a service that no current node can run.
        #[serde(default)]
        anyway: bool,
        /// Whether to restart all instances even if the spec is unchanged.
        #[serde(default)]
        restart: bool,
        /// The revision of the record on which the spec is based; 0 if there was none.
        #[serde(default)]
        revision: Option<i64>,
        /// Whether to replace a service, or mount a volume, of another application.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        take_over: bool,
    },
    /// Rolls a service back.
    Revert {
        /// The service.
        name: String,
        /// The version, or `None` for the previous one.
        #[serde(default)]
        version: Option<u64>,
        /// Whether ports that have been closed since are published again.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        widen_access: bool,
    },
    Stop {
        name: String,
    },
    /// Stops one instance of a service, which then starts again.
    RestartInstance {
        name: String,
        instance: u32,
    },
    /// Asks a volume's node to delete it.
    RemoveVolume {
        /// The volume's name.
        volume: String,
        /// The number of the instance that it belongs to.
        instance: u32,
        /// The create revision of its record, so that a newer volume of the same name is kept.
        created: i64,
        /// Whether to delete only the record, because the node is lost.
        #[serde(default)]
        forget: bool,
    },
    /// Makes an orphaned directory on a node the volume of its name.
    AdoptVolume {
        node: String,
        volume: VolumeId,
        replace: bool,
    },
    /// Lets clients reach a volume whose load has not succeeded.
    CancelLoad {
        volume: String,
        instance: u32,
    },
    /// Starts draining a node, or with `None` makes it schedulable again.
    Drain {
        node: String,
        drain: Option<Drain>,
    },
    /// Deletes an offline node's record and drain request.
    ForgetNode {
        node: String,
    },
    /// Replaces an application's record if it has this `revision`, or with `None` deletes it.
    SetApplication {
        name: String,
        application: Option<crate::Application>,
        revision: Option<i64>,
    },
    /// Sets a queue's share of the cluster.
    SetQueue {
        name: String,
        share: QueueShare,
    },
    /// Sets the size of a licence pool; 0 deletes the pool.
    SetLicences {
        name: String,
        count: u64,
    },
}

/// The conditional write that applies a change. Empty if the change is a no-op.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct JobWrite {
    /// The preconditions of the write.
    pub conditions: Vec<Condition>,
    /// The changes to keys.
    pub changes: Vec<Change>,
    /// The job's new record, if it changes.
    pub record: Option<JobRecord>,
}

impl JobWrite {
    /// Returns the service version that the write stores, or 0.
    pub fn version(&self) -> u64 {
        self.record.as_ref().map_or(0, |record| record.rollout.version)
    }

    /// Names the author of the version that this write creates at `now_ms`, if it creates one.
    pub fn sign(&mut self, user: Option<String>, batch: u64, now_ms: u64) {
        let unsigned = |origin: &&mut crate::Origin| {
            origin.at_ms == now_ms && origin.batch == 0 && origin.user.is_none()
        };
        self.edit_record(|record| {
            if let Some(origin) = record.rollout.origin.as_mut().filter(unsigned) {
                (origin.user, origin.batch) = (user, batch);
            }
        });
    }

    /// Names the release that this write is a step of, unless the instances of `live` only stay.
    pub fn credit(&mut self, release: u64, live: Option<&JobRecord>) {
        self.edit_record(|JobRecord { rollout, .. }| {
            let is_new = live
                .is_none_or(|live| live.stopped || rollout.version > live.rollout.newest_version());
            if is_new && !rollout.is_none() {
                rollout.origin.get_or_insert_default().release = release;
            }
        });
    }

    /// Changes the job record that this write stores, if it stores one.
    pub fn edit_record(&mut self, edit: impl FnOnce(&mut JobRecord)) {
        let Some(record) = &mut self.record else { return };
        edit(record);
        let job_key = keys::job(&record.job.name);
        for change in &mut self.changes {
            if let Change::Put(key, value, _) = change
                && *key == job_key
            {
                *value = encode(&*record);
            }
        }
    }

    pub fn replacing(previous: Option<&Stored<JobRecord>>, record: JobRecord) -> JobWrite {
        let key = keys::job(&record.job.name);
        JobWrite {
            conditions: vec![Condition::Modified(key.clone(), previous.map_or(0, |p| p.modified))],
            changes: vec![Change::Put(key, encode(&record), 0)],
            record: Some(record),
        }
    }

    /// Sets or deletes a cluster-wide setting, and invalidates placements computed from the old one.
    fn setting(key: String, value: Option<impl Serialize>, now_ms: u64) -> JobWrite {
        let change = match value {
            Some(value) => Change::Put(key, encode(&value), 0),
            None => Change::Delete(key),
        };
        let fence = Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms), 0);
        JobWrite { changes: vec![change, fence], ..JobWrite::default() }
    }

    /// Also deletes the task records of the finished job being replaced.
    fn with_fresh_tasks(mut self, name: &str) -> JobWrite {
        self.changes.insert(0, Change::DeleteAll(keys::tasks(name)));
        self
    }
}

impl JobChange {
    /// Returns the name of the affected job, volume, node or setting.
    pub fn name(&self) -> &str {
        match self {
            JobChange::Submit { job, .. } | JobChange::Deploy { job, .. } => &job.name,
            JobChange::Revert { name, .. }
            | JobChange::Stop { name }
            | JobChange::RestartInstance { name, .. } => name,
            JobChange::RemoveVolume { volume, .. } | JobChange::CancelLoad { volume, .. } => volume,
            JobChange::AdoptVolume { volume, .. } => &volume.name,
            JobChange::Drain { node, .. } | JobChange::ForgetNode { node } => node,
            JobChange::SetApplication { name, .. }
            | JobChange::SetQueue { name, .. }
            | JobChange::SetLicences { name, .. } => name,
        }
    }

    /// Returns the key whose writers may make this change without an application's limits.
    pub fn key(&self) -> String {
        let name = self.name();
        match self {
            JobChange::Submit { .. }
            | JobChange::Deploy { .. }
            | JobChange::Revert { .. }
            | JobChange::RestartInstance { .. }
            | JobChange::Stop { .. } => keys::job(name),
            JobChange::RemoveVolume { instance, .. }
            | JobChange::CancelLoad { instance, .. }
            | JobChange::AdoptVolume { volume: VolumeId { instance, .. }, .. } => {
                format!("{}volume/{name}/{instance}", keys::ROOT)
            }
            JobChange::Drain { .. } => keys::drain(name),
            JobChange::ForgetNode { .. } => keys::node(name),
            JobChange::SetApplication { .. } => keys::application(name),
            JobChange::SetQueue { .. } => keys::queue(name),
            JobChange::SetLicences { .. } => keys::licences(name),
        }
    }

    /// Returns the job spec in this change, if any.
    pub fn job_mut(&mut self) -> Option<&mut Job> {
        match self {
            JobChange::Submit { job, .. } | JobChange::Deploy { job, .. } => Some(&mut **job),
            _ => None,
        }
    }

    /// Returns the state that [`JobSnapshot::prepare`] needs. Any job may be using a volume.
    pub fn scope(&self) -> Scope {
        match self {
            JobChange::Submit { job, .. } | JobChange::Deploy { job, .. }
                if job.volumes.is_empty() =>
            {
                Scope::Job(job.name.clone())
            }
            JobChange::Stop { name } | JobChange::RestartInstance { name, .. } => {
                Scope::Job(name.clone())
            }
            JobChange::Drain { node, .. } | JobChange::ForgetNode { node } => {
                Scope::Node(node.clone())
            }
            _ => Scope::All,
        }
    }
}

impl JobSnapshot {
    /// Checks a change against this state, and returns its write.
    pub fn prepare(&self, change: &JobChange, now_ms: u64) -> Result<JobWrite, JobError> {
        self.check_change_readable(change).map_err(JobError::Invalid)?;
        self.within_quotas(self.plan_write(change, now_ms)?)
    }

    fn within_quotas(&self, mut write: JobWrite) -> Result<JobWrite, JobError> {
        let Some(record) = write.record.as_ref().filter(|record| !record.stopped) else {
            return Ok(write);
        };
        self.check_job_quotas(record).map_err(JobError::Invalid)?;
        let name = record.job.application_name();
        if let Some(stored) =
            self.applications.get(name).filter(|stored| stored.record.limits_jobs())
        {
            // Concurrent changes must not both count on the same part of the quota.
            write.conditions.push(Condition::Modified(keys::application(name), stored.modified));
            write.changes.push(Change::Put(keys::application(name), encode(&stored.record), 0));
        }
        Ok(write)
    }

    fn plan_write(&self, change: &JobChange, now_ms: u64) -> Result<JobWrite, JobError> {
        match change {
            JobChange::Submit { job, anyway, take_over } => {
                self.check_spec(job, *anyway, *take_over, now_ms)?;
                self.prepare_submit(job, now_ms)
            }
            JobChange::Deploy { job, anyway, restart, revision, take_over } => {
                let current = self.jobs.get(&job.name).map_or(0, |stored| stored.modified);
                if revision.is_some_and(|revision| revision != current) {
                    return Err(JobError::Contended(job.name.clone()));
                }
                self.check_spec(job, *anyway, *take_over, now_ms)?;
                self.prepare_deploy(job, *restart, now_ms)
            }
            JobChange::Revert { name, version, widen_access } => {
                self.prepare_revert(name, *version, *widen_access, now_ms)
            }
            JobChange::Stop { name } => {
                let stored = self.jobs.get(name).ok_or_else(|| JobError::NotFound(name.clone()))?;
                if stored.record.stopped || self.has_ended(&stored.record) {
                    return Ok(JobWrite::default());
                }
                let record = JobRecord { stopped: true, ..stored.record.clone() };
                Ok(JobWrite::replacing(Some(stored), record))
            }
            JobChange::RestartInstance { name, instance } => self.prepare_restart(name, *instance),
            JobChange::RemoveVolume { volume, instance, created, forget } => {
                let key = (volume.clone(), *instance);
                if self.volumes.get(&key).is_none_or(|stored| stored.created != *created) {
                    return Ok(JobWrite::default());
                }
                let txn = volume_removal(self, &key, *forget, now_ms).map_err(JobError::Invalid)?;
                Ok(JobWrite { conditions: txn.conditions, changes: txn.changes, record: None })
            }
            JobChange::AdoptVolume { node, volume, replace } => {
                adopt_volume(self, node, volume, *replace, now_ms).map_err(JobError::Invalid)
            }
            JobChange::CancelLoad { volume, instance } => {
                Ok(cancel_load(&self.pending_loads, &(volume.clone(), *instance)))
            }
            JobChange::Drain { node, drain } => {
                self.check_drain(node, drain.as_ref()).map_err(JobError::Invalid)?;
                let drain = drain.clone().map(|drain| Drain { since_ms: now_ms, ..drain });
                Ok(JobWrite::setting(change.key(), drain, now_ms))
            }
            JobChange::ForgetNode { node } => self.prepare_forget(node).map_err(JobError::Invalid),
            JobChange::SetApplication { name, application, revision } => {
                validate_name("application", name).map_err(JobError::Invalid)?;
                let current = self.applications.get(name).map_or(0, |stored| stored.modified);
                if revision.is_some_and(|revision| revision != current) {
                    return Err(JobError::Contended(name.clone()));
                }
                let conditions = vec![Condition::Modified(change.key(), current)];
                Ok(JobWrite {
                    conditions,
                    ..JobWrite::setting(change.key(), application.as_ref(), now_ms)
                })
            }
            JobChange::SetQueue { name, share } => {
                validate_name("queue", name)
                    .and_then(|()| share.validate())
                    .map_err(JobError::Invalid)?;
                Ok(JobWrite::setting(
                    change.key(),
                    (*share != QueueShare::default()).then_some(share),
                    now_ms,
                ))
            }
            JobChange::SetLicences { name, count } => {
                validate_name("licence", name).map_err(JobError::Invalid)?;
                Ok(JobWrite::setting(
                    change.key(),
                    (*count > 0).then_some(LicencePool { count: *count }),
                    now_ms,
                ))
            }
        }
    }

    fn prepare_restart(&self, name: &str, instance: u32) -> Result<JobWrite, JobError> {
        let stored = self.jobs.get(name).filter(|stored| stored.record.job.is_service);
        let stored = stored.ok_or_else(|| JobError::NotFound(name.into()))?;
        let found = self.grants.iter().find(|((_, job, task), grant)| {
            job == name && *task == instance && grant.record.stop_reason.is_none()
        });
        let Some((key, grant)) = found.filter(|_| !stored.record.stopped) else {
            return Err(JobError::Invalid(format!(
                "instance {instance} of {name} is not running: restart the whole service instead"
            )));
        };
        let reason = StopReason::Preempted { preemptor: Preemptor::Restart };
        let mut txn = request_stop(key, grant, reason);
        txn.conditions.push(Condition::Modified(keys::job(name), stored.modified));
        Ok(JobWrite { conditions: txn.conditions, changes: txn.changes, record: None })
    }

    fn check_drain(&self, node: &str, drain: Option<&Drain>) -> Result<(), String> {
        if !(self.offers.contains_key(node) || drain.is_none() && self.drains.contains_key(node)) {
            return Err(format!(
                "node {node:?} does not exist or does not run jobs; see `synod machine list`"
            ));
        }
        let volumes = volumes_on(&self.pending_loads, &self.volumes, node);
        if drain.is_some_and(|drain| !drain.leave_volumes) && !volumes.is_empty() {
            return Err(format!(
                "node {node:?} holds volumes: {}. Add `--move-volumes`, or move them first with \
                 `synod volume move`. With `--leave-volumes`, their instances stop and wait until the drain ends",
                volumes.join(", ")
            ));
        }
        Ok(())
    }

    fn prepare_forget(&self, node: &str) -> Result<JobWrite, String> {
        if self.offers.contains_key(node) {
            return Err(format!(
                "node {node:?} is still connected; drain and stop it before you forget it"
            ));
        }
        if !self.nodes.contains_key(node) {
            return Err(format!("there is no node {node:?}; `synod machine list` lists all"));
        }
        let conditions = vec![Condition::Modified(keys::offer(node), 0)];
        let changes = vec![Change::Delete(keys::node(node)), Change::Delete(keys::drain(node))];
        Ok(JobWrite { conditions, changes, record: None })
    }

    fn check_spec(
        &self,
        job: &Job,
        allow_unplaceable: bool,
        take_over: bool,
        now_ms: u64,
    ) -> Result<(), JobError> {
        job.validate().map_err(JobError::Invalid)?;
        if !take_over {
            self.check_namesakes(job).map_err(JobError::Invalid)?;
        }
        if !allow_unplaceable
            && let Some(explanation) =
                self.explain_unplaceable_at(job, now_ms).filter(|w| !w.fits_empty)
        {
            let explanation = self.redact(explanation, Visibility::Applications(&|_: &str| false));
            let name = &job.name;
            let needs = job.resources();
            let message = format!("no node can run job {name:?}: it needs {needs}\n{explanation}");
            return Err(JobError::Invalid(message));
        }
        Ok(())
    }

    pub fn prepare_submit(&self, job: &Job, now_ms: u64) -> Result<JobWrite, JobError> {
        let previous = self.jobs.get(&job.name);
        let active = previous.filter(|stored| !self.has_ended(&stored.record));
        if let Some(stored) = active.filter(|stored| !stored.record.is_replaceable_by(job)) {
            let name = job.name.clone();
            return Err(if stored.record.stopped {
                JobError::Stopping(name)
            } else {
                JobError::StillActive(name)
            });
        }
        admit(self, job).map_err(JobError::Invalid)?;
        let mut record =
            JobRecord::from_submission(job, previous.map(|stored| &stored.record), now_ms);
        record.rollout.port_nodes = self.port_nodes(job);
        Ok(JobWrite::replacing(previous, record).with_fresh_tasks(&job.name))
    }

    fn prepare_deploy(&self, job: &Job, restart: bool, now_ms: u64) -> Result<JobWrite, JobError> {
        if !job.is_service {
            return Err(JobError::Invalid(format!("job {:?} is not a service", job.name)));
        }
        let previous = self.jobs.get(&job.name);
        let Some(active) = previous.filter(|stored| !self.has_ended(&stored.record)) else {
            return self.prepare_submit(job, now_ms);
        };
        if active.record.stopped {
            return Err(JobError::Stopping(job.name.clone()));
        }
        if !active.record.job.is_service {
            return Err(JobError::StillActive(job.name.clone()));
        }
        admit(self, job).map_err(JobError::Invalid)?;
        let restart = restart || self.needs_retry(&active.record, now_ms);
        let mut record = active.record.with_update(job, restart, now_ms);
        // A rollback would repeat work that is done.
        if self.is_finished(&active.record.job) {
            record.rollout.previous = None;
        }
        Ok(JobWrite::replacing(previous, record))
    }

    fn prepare_revert(
        &self,
        name: &str,
        version: Option<u64>,
        widen_access: bool,
        now_ms: u64,
    ) -> Result<JobWrite, JobError> {
        let stored = self.running_service(name)?;
        let live = &stored.record;
        let record = live.with_rollback(version, now_ms).map_err(JobError::Invalid)?;

        // An update that is abandoned takes its passwords with it.
        let keeps_passwords = !live.rollout.is_abandoned_by(version);
        self.write_return(stored, record, (widen_access, keeps_passwords), now_ms)
    }

    /// Returns the write that takes a service back to a spec which its record no longer has.
    pub fn prepare_return(
        &self,
        spec: &Job,
        widen_access: bool,
        now_ms: u64,
    ) -> Result<JobWrite, JobError> {
        let stored = self.running_service(&spec.name)?;
        let live = &stored.record;
        let mut record = live.with_update(&spec.with_size_of(&live.job), false, now_ms);
        record.rollout.mark_as_revert();

        self.within_quotas(self.write_return(stored, record, (widen_access, true), now_ms)?)
    }

    /// Returns a service's record, unless it has been stopped.
    pub fn running_service(&self, name: &str) -> Result<&Stored<JobRecord>, JobError> {
        self.check_job_readable(name).map_err(JobError::Invalid)?;
        let stored = self.jobs.get(name).filter(|stored| stored.record.job.is_service);
        let stored = stored.ok_or_else(|| JobError::NotFound(name.into()))?;
        if stored.record.stopped { Err(JobError::Stopping(name.into())) } else { Ok(stored) }
    }

    /// Stores the record of a rollback, without the ports and the passwords that must not return.
    fn write_return(
        &self,
        stored: &Stored<JobRecord>,
        mut record: JobRecord,
        (widen_access, keeps_passwords): (bool, bool),
        now_ms: u64,
    ) -> Result<JobWrite, JobError> {
        let live = &stored.record;
        let mut spec = record.job.clone();
        if !widen_access {
            spec = keep_ports_closed(&live.serving_specs(), &spec)?.unwrap_or(spec);
        }

        if keeps_passwords {
            keep_passwords(&mut spec, self.settled_spec(live))?;
        }

        if spec != record.job {
            record = live.with_update(&spec, false, now_ms);
            record.rollout.mark_as_revert();
        }

        admit(self, &record.job).map_err(JobError::Invalid)?;
        Ok(JobWrite::replacing(Some(stored), record))
    }
}
