//! The client API for jobs.

use crate::agent::container::pin_image;
use crate::model::records::encode;
use crate::{
    BalancerLoad, Drain, DryRun, Job, JobRecord, JobSnapshot, LicencePool, Stored, VolumeKey,
    model::keys, now_ms,
};
use std::fmt;
use std::time::Duration;
use synod_client::{Change, Client, Condition, Error, Mirror};
use synod_jobs_placement::{Explanation, QueueShare, validate_name};

/// Maximum attempts at a write that conflicts with concurrent changes.
const ATTEMPTS_MAX: usize = 10;
/// Poll interval while waiting for a stopped job to end.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An error from the jobs API.
#[derive(Debug)]
pub enum JobError {
    /// The job or request is invalid.
    Invalid(String),
    /// A job with this name is still active.
    StillActive(String),
    /// The job is stopping.
    Stopping(String),
    /// There is no job of this name.
    NotFound(String),
    /// Every attempt conflicted with a concurrent change.
    Contended(String),
    /// The request to the cluster failed.
    Cluster(Error),
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JobError::Invalid(why) => write!(f, "{why}"),
            JobError::StillActive(name) => write!(
                f,
                "job {name:?} has not ended; stop it first (`synod job stop {name}`) or use \
                 another name"
            ),
            JobError::Stopping(name) => {
                write!(f, "job {name:?} is being stopped: try again in a few seconds")
            }
            JobError::NotFound(name) => {
                write!(f, "there is no job {name:?} (`synod job list` shows all)")
            }
            JobError::Contended(name) => {
                write!(f, "job {name:?} was changed concurrently; try again")
            }
            JobError::Cluster(e) => write!(f, "{e}"),
        }
    }
}

impl std::error::Error for JobError {}

impl From<Error> for JobError {
    fn from(e: Error) -> JobError {
        JobError::Cluster(e)
    }
}

/// A client for the cluster's jobs.
#[derive(Clone)]
pub struct JobClient {
    client: Client,
}

impl JobClient {
    /// Wraps a cluster client.
    pub fn new(client: Client) -> JobClient {
        JobClient { client }
    }

    /// Returns the underlying cluster client.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Reads a snapshot of all job state.
    pub async fn view(&self) -> Result<JobSnapshot, JobError> {
        Ok(JobSnapshot::from_entries(&self.client.read_all(keys::ROOT).await?.1))
    }

    /// Watches all job state. Parse the entries with [`JobSnapshot::from_entries`].
    pub fn follow(&self) -> Mirror {
        self.client.mirror(keys::ROOT)
    }

    /// Submits a job, replacing a finished or a scheduled job of the same name.
    pub async fn submit(&self, job: &Job) -> Result<(), JobError> {
        job.validate().map_err(JobError::Invalid)?;
        let job = job.clone().with_zone_rules().map_err(JobError::Invalid)?;
        let job = &pin_image(&self.client, job).await?;
        let key = keys::job(&job.name);
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view().await?;
            let before = view.jobs.get(&job.name);
            if let Some(stored) = before.filter(|stored| {
                !view.has_ended(&stored.record) && !stored.record.is_replaceable_by(job)
            }) {
                let name = job.name.clone();
                return Err(if stored.record.stopped {
                    JobError::Stopping(name)
                } else {
                    JobError::StillActive(name)
                });
            }
            view.admit(job).map_err(JobError::Invalid)?;
            let previous = before.map_or(0, |stored| stored.modified);
            let record = JobRecord::submitted(job, before.map(|stored| &stored.record), now_ms());
            let old = Change::DeleteAll(keys::tasks(&job.name));
            let changes = vec![old, Change::Put(key.clone(), encode(&record), 0)];
            let conditions = vec![Condition::Modified(key.clone(), previous)];
            if self.client.write_if(conditions, changes, None).await?.is_some() {
                return Ok(());
            }
        }
        Err(JobError::Contended(job.name.clone()))
    }

    /// Creates or updates a service, and returns its version. `change` maps the current spec, if
    /// any, to the new one. `force_restart` restarts all instances even if the spec is unchanged.
    pub async fn deploy(
        &self,
        name: &str,
        force_restart: bool,
        change: impl Fn(Option<&Job>) -> Result<Job, String>,
    ) -> Result<u64, JobError> {
        let key = keys::job(name);
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view().await?;
            let before = view.jobs.get(name);
            let active = before.filter(|stored| !view.has_ended(&stored.record));
            match active.map(|stored| &stored.record) {
                Some(record) if record.stopped => return Err(JobError::Stopping(name.into())),
                Some(record) if !record.job.is_service => {
                    return Err(JobError::StillActive(name.into()));
                }
                _ => {}
            }
            // Retry a failed version, since the cause may have been external.
            let fails =
                |stored: &Stored<JobRecord>| view.failure(&stored.record, now_ms()).is_some();
            let force_restart = force_restart || active.is_some_and(fails);
            let previous =
                before.map(|stored| &stored.record).filter(|record| record.job.is_service);
            let job = change(previous.map(|record| &record.job)).map_err(JobError::Invalid)?;
            job.validate().map_err(JobError::Invalid)?;
            view.admit(&job).map_err(JobError::Invalid)?;
            let job = pin_image(&self.client, job).await?;
            let (record, old) = match active {
                Some(stored) => (stored.record.updated(&job, force_restart, now_ms()), None),
                None => {
                    let old = Change::DeleteAll(keys::tasks(name));
                    (JobRecord::submitted(&job, previous, now_ms()), Some(old))
                }
            };
            let put = Change::Put(key.clone(), encode(&record), 0);
            let seen = before.map_or(0, |stored| stored.modified);
            let conditions = vec![Condition::Modified(key.clone(), seen)];
            let changes = old.into_iter().chain([put]).collect();
            if self.client.write_if(conditions, changes, None).await?.is_some() {
                return Ok(record.rollout.version);
            }
        }
        Err(JobError::Contended(name.into()))
    }

    /// Rolls a service back to version `to`, or to the previous one. Returns the resulting version
    /// number.
    pub async fn revert(&self, name: &str, to: Option<u64>) -> Result<u64, JobError> {
        let key = keys::job(name);
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view().await?;
            let stored = view.jobs.get(name).filter(|stored| stored.record.job.is_service);
            let stored = stored.ok_or_else(|| JobError::NotFound(name.into()))?;
            if stored.record.stopped {
                return Err(JobError::Stopping(name.into()));
            }
            let record = stored.record.reverted(to, now_ms()).map_err(JobError::Invalid)?;
            view.admit(&record.job).map_err(JobError::Invalid)?;
            let conditions = vec![Condition::Modified(key.clone(), stored.modified)];
            let put = Change::Put(key.clone(), encode(&record), 0);
            if self.client.write_if(conditions, vec![put], None).await?.is_some() {
                return Ok(record.rollout.version);
            }
        }
        Err(JobError::Contended(name.into()))
    }

    /// Stops a job's running tasks and prevents the rest from starting.
    pub async fn stop(&self, name: &str) -> Result<(), JobError> {
        let key = keys::job(name);
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view().await?;
            let Some(stored) = view.jobs.get(name) else {
                return Err(JobError::NotFound(name.into()));
            };
            if stored.record.stopped || view.has_ended(&stored.record) {
                return Ok(());
            }
            let record = JobRecord { stopped: true, ..stored.record.clone() };
            let conditions = vec![Condition::Modified(key.clone(), stored.modified)];
            let put = Change::Put(key.clone(), encode(&record), 0);
            if self.client.write_if(conditions, vec![put], None).await?.is_some() {
                return Ok(());
            }
        }
        Err(JobError::Contended(name.into()))
    }

    /// Restarts all tasks of a job.
    ///
    /// A service gets a rolling restart, whose version is returned. A batch job is stopped, then
    /// resubmitted once it has ended; if this future is dropped in between, the job stays stopped.
    pub async fn restart(&self, name: &str) -> Result<Option<u64>, JobError> {
        let unknown = || JobError::NotFound(name.into());
        let previous = self.view().await?.jobs.remove(name).ok_or_else(unknown)?.record;
        if previous.job.is_service {
            let same = |job: Option<&Job>| job.cloned().ok_or_else(|| unknown().to_string());
            return self.deploy(name, true, same).await.map(Some);
        }
        self.stop(name).await?;
        loop {
            match self.submit(&previous.job).await {
                Err(JobError::Stopping(_)) => tokio::time::sleep(STOP_POLL_INTERVAL).await,
                done => return done.map(|()| None),
            }
        }
    }

    /// Sets the size of a licence pool; 0 deletes the pool. Running tasks keep their licences even
    /// if the pool shrinks below the number in use.
    pub async fn set_licences(&self, name: &str, count: u64) -> Result<(), JobError> {
        validate_name("licence", name).map_err(JobError::Invalid)?;
        let key = keys::licences(name);
        self.write_setting(match count {
            0 => Change::Delete(key),
            count => Change::Put(key, encode(&LicencePool { count }), 0),
        })
        .await
    }

    /// Sets a queue's share of the cluster.
    pub async fn set_queue(&self, name: &str, share: QueueShare) -> Result<(), JobError> {
        validate_name("queue", name).and_then(|()| share.validate()).map_err(JobError::Invalid)?;
        let key = keys::queue(name);
        self.write_setting(match share == QueueShare::default() {
            true => Change::Delete(key),
            false => Change::Put(key, encode(&share), 0),
        })
        .await
    }

    /// Starts draining a node, or with `None` makes it schedulable again.
    pub async fn drain(&self, node: &str, drain: Option<Drain>) -> Result<(), JobError> {
        let view = self.view().await?;
        let exists =
            view.offers.contains_key(node) || drain.is_none() && view.drains.contains_key(node);
        if !exists {
            return Err(JobError::Invalid(format!(
                "no node {node:?} takes jobs; `synod job nodes` shows those that do"
            )));
        }
        let volumes = view.volumes_on(node);
        if drain.as_ref().is_some_and(|drain| !drain.leave_volumes) && !volumes.is_empty() {
            return Err(JobError::Invalid(format!(
                "node {node:?} holds volumes, which cannot move: {}. With `synod job drain \
                 --leave-volumes`, their instances stop and wait until the drain ends",
                volumes.join(", ")
            )));
        }
        let key = keys::drain(node);
        self.write_setting(match drain {
            Some(drain) => Change::Put(key, encode(&Drain { since_ms: now_ms(), ..drain }), 0),
            None => Change::Delete(key),
        })
        .await
    }

    /// Asks a volume's node to delete it. With `forget`, deletes only the record of a volume whose
    /// node is lost. `created` is the record's create revision, which spares a newer volume.
    pub async fn remove_volume(
        &self,
        key: &VolumeKey,
        created: i64,
        forget: bool,
    ) -> Result<(), JobError> {
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view().await?;
            if view.volumes.get(key).is_none_or(|stored| stored.created != created) {
                return Ok(());
            }
            let txn = view.volume_removal(key, forget, now_ms()).map_err(JobError::Invalid)?;
            if self.client.write_if(txn.conditions, txn.changes, None).await?.is_some() {
                return Ok(());
            }
        }
        Err(JobError::Invalid("the cluster kept placing tasks meanwhile; try again".into()))
    }

    /// Writes a cluster-wide scheduling setting.
    async fn write_setting(&self, change: Change) -> Result<(), JobError> {
        // Invalidate placements computed from the old setting.
        let fence = Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms()), 0);
        self.client.write_if(Vec::new(), vec![change, fence], None).await?;
        Ok(())
    }
}

impl BalancerLoad {
    /// Publishes the report under the balancer's name, bound to its session.
    pub async fn publish(
        &self,
        client: &Client,
        balancer: &str,
        session: i64,
    ) -> Result<(), Error> {
        let put = Change::Put(keys::load(balancer), encode(self), session);
        client.write_if(Vec::new(), vec![put], None).await.map(drop)
    }
}

impl JobSnapshot {
    /// Runs the scheduler for a job without writing anything.
    pub fn dry_run(&self, job: &Job) -> DryRun {
        self.dry_run_at(job, now_ms())
    }

    /// Explains why a job's tasks are pending. Returns `None` if none is, or they are about to
    /// start.
    pub fn explain_pending(&self, job: &Stored<JobRecord>) -> Option<Explanation> {
        self.explain_pending_at(job, now_ms())
    }

    /// Explains why a job could not start now if it were submitted.
    pub fn explain_unplaceable(&self, job: &Job) -> Option<Explanation> {
        self.explain_unplaceable_at(job, now_ms())
    }
}
