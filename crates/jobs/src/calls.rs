//! The client API for jobs.

use crate::contain::resolved;
use crate::records::encode;
use crate::{Job, JobRecord, Known, Licences, View, keys, now_ms};
use std::fmt;
use std::time::Duration;
use synod_client::{Change, Client, Condition, Error, Mirror};
use synod_schedule::{QueueShare, Running, Why, check_name, plan, why};

/// Maximum attempts at a write that conflicts with concurrent changes.
const TRIES: usize = 10;
/// Poll interval while waiting for a stopped job to end.
const ENDED_AGAIN: Duration = Duration::from_millis(200);

/// An error from the jobs API.
#[derive(Debug)]
pub enum Refused {
    /// The job or request is invalid.
    Bad(String),
    /// A job with this name is still active.
    Runs(String),
    /// The job is stopping.
    Ends(String),
    /// There is no job of this name.
    Unknown(String),
    /// Every attempt conflicted with a concurrent change.
    Contended(String),
    /// The request to the cluster failed.
    Cluster(Error),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refused::Bad(why) => write!(f, "{why}"),
            Refused::Runs(name) => write!(
                f,
                "job {name:?} has not ended; stop it first (`synod job stop {name}`) or take \
                 another name"
            ),
            Refused::Ends(name) => {
                write!(f, "job {name:?} is being stopped: try again in some seconds")
            }
            Refused::Unknown(name) => {
                write!(f, "there is no job {name:?} (`synod job list` shows all)")
            }
            Refused::Contended(name) => {
                write!(f, "job {name:?} was changed by others meanwhile; try again")
            }
            Refused::Cluster(e) => write!(f, "{e}"),
        }
    }
}

impl std::error::Error for Refused {}

impl From<Error> for Refused {
    fn from(e: Error) -> Refused {
        Refused::Cluster(e)
    }
}

/// A client for the cluster's jobs.
#[derive(Clone)]
pub struct Jobs {
    client: Client,
}

impl Jobs {
    /// Wraps a cluster client.
    pub fn new(client: Client) -> Jobs {
        Jobs { client }
    }

    /// Returns the underlying cluster client.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Reads a snapshot of all job state.
    pub async fn view(&self) -> Result<View, Refused> {
        Ok(View::of(&self.client.read_all(keys::ROOT).await?.1))
    }

    /// Watches all job state. Parse the entries with [`View::of`].
    pub fn follow(&self) -> Mirror {
        self.client.mirror(keys::ROOT)
    }

    /// Submits a job, replacing a finished job of the same name.
    pub async fn submit(&self, job: &Job) -> Result<(), Refused> {
        job.check().map_err(Refused::Bad)?;
        let job = &resolved(&self.client, job.clone()).await?;
        let key = keys::job(&job.name);
        for _ in 0..TRIES {
            let view = self.view().await?;
            let before = view.jobs.get(&job.name);
            if let Some(known) = before.filter(|known| !view.has_ended(&known.record)) {
                let name = job.name.clone();
                return Err(if known.record.stopped {
                    Refused::Ends(name)
                } else {
                    Refused::Runs(name)
                });
            }
            let was = before.map_or(0, |known| known.modified);
            let record = JobRecord::begins(job, before.map(|known| &known.record), now_ms());
            let old = Change::DeleteAll(keys::tasks(&job.name));
            let changes = vec![old, Change::Put(key.clone(), encode(&record), 0)];
            let conditions = vec![Condition::Modified(key.clone(), was)];
            if self.client.write_if(conditions, changes, None).await?.is_some() {
                return Ok(());
            }
        }
        Err(Refused::Contended(job.name.clone()))
    }

    /// Creates or updates a service, and returns its version. `change` maps the current spec, if
    /// any, to the new one. `anew` restarts all instances even if the spec is unchanged.
    pub async fn deploy(
        &self,
        name: &str,
        anew: bool,
        change: impl Fn(Option<&Job>) -> Result<Job, String>,
    ) -> Result<u64, Refused> {
        let key = keys::job(name);
        for _ in 0..TRIES {
            let view = self.view().await?;
            let before = view.jobs.get(name);
            let runs = before.filter(|known| !view.has_ended(&known.record));
            match runs.map(|known| &known.record) {
                Some(record) if record.stopped => return Err(Refused::Ends(name.into())),
                Some(record) if !record.job.stays => return Err(Refused::Runs(name.into())),
                _ => {}
            }
            // Retry a failed version, since the cause may have been external.
            let fails = |known: &Known<JobRecord>| view.failure(&known.record, now_ms()).is_some();
            let anew = anew || runs.is_some_and(fails);
            let was = before.map(|known| &known.record).filter(|record| record.job.stays);
            let job = change(was.map(|record| &record.job)).map_err(Refused::Bad)?;
            job.check().map_err(Refused::Bad)?;
            let job = resolved(&self.client, job).await?;
            let (record, old) = match runs {
                Some(known) => (known.record.becomes(&job, anew, now_ms()), None),
                None => {
                    let old = Change::DeleteAll(keys::tasks(name));
                    (JobRecord::begins(&job, was, now_ms()), Some(old))
                }
            };
            let put = Change::Put(key.clone(), encode(&record), 0);
            let seen = before.map_or(0, |known| known.modified);
            let conditions = vec![Condition::Modified(key.clone(), seen)];
            let changes = old.into_iter().chain([put]).collect();
            if self.client.write_if(conditions, changes, None).await?.is_some() {
                return Ok(record.rollout.version);
            }
        }
        Err(Refused::Contended(name.into()))
    }

    /// Rolls a service back to version `to`, or to the previous one. Returns the resulting version
    /// number.
    pub async fn revert(&self, name: &str, to: Option<u64>) -> Result<u64, Refused> {
        let key = keys::job(name);
        for _ in 0..TRIES {
            let view = self.view().await?;
            let known = view.jobs.get(name).filter(|known| known.record.job.stays);
            let known = known.ok_or_else(|| Refused::Unknown(name.into()))?;
            if known.record.stopped {
                return Err(Refused::Ends(name.into()));
            }
            let record = known.record.reverts(to, now_ms()).map_err(Refused::Bad)?;
            let conditions = vec![Condition::Modified(key.clone(), known.modified)];
            let put = Change::Put(key.clone(), encode(&record), 0);
            if self.client.write_if(conditions, vec![put], None).await?.is_some() {
                return Ok(record.rollout.version);
            }
        }
        Err(Refused::Contended(name.into()))
    }

    /// Stops a job's running tasks and prevents the rest from starting.
    pub async fn stop(&self, name: &str) -> Result<(), Refused> {
        let key = keys::job(name);
        for _ in 0..TRIES {
            let view = self.view().await?;
            let Some(known) = view.jobs.get(name) else {
                return Err(Refused::Unknown(name.into()));
            };
            if known.record.stopped || view.has_ended(&known.record) {
                return Ok(());
            }
            let record = JobRecord { stopped: true, ..known.record.clone() };
            let conditions = vec![Condition::Modified(key.clone(), known.modified)];
            let put = Change::Put(key.clone(), encode(&record), 0);
            if self.client.write_if(conditions, vec![put], None).await?.is_some() {
                return Ok(());
            }
        }
        Err(Refused::Contended(name.into()))
    }

    /// Restarts all tasks of a job.
    ///
    /// A service gets a rolling restart, whose version is returned. A batch job is stopped, then
    /// resubmitted once it has ended; if this future is dropped in between, the job stays stopped.
    pub async fn restart(&self, name: &str) -> Result<Option<u64>, Refused> {
        let unknown = || Refused::Unknown(name.into());
        let was = self.view().await?.jobs.remove(name).ok_or_else(unknown)?.record;
        if was.job.stays {
            let same = |job: Option<&Job>| job.cloned().ok_or_else(|| unknown().to_string());
            return self.deploy(name, true, same).await.map(Some);
        }
        self.stop(name).await?;
        loop {
            match self.submit(&was.job).await {
                Err(Refused::Ends(_)) => tokio::time::sleep(ENDED_AGAIN).await,
                done => return done.map(|()| None),
            }
        }
    }

    /// Sets the size of a licence pool; 0 deletes the pool. Running tasks keep their licences even
    /// if the pool shrinks below the number in use.
    pub async fn set_licences(&self, name: &str, count: u64) -> Result<(), Refused> {
        check_name("licence", name).map_err(Refused::Bad)?;
        let key = keys::licences(name);
        self.set(match count {
            0 => Change::Delete(key),
            count => Change::Put(key, encode(&Licences { count }), 0),
        })
        .await
    }

    /// Sets a queue's share of the cluster.
    pub async fn set_queue(&self, name: &str, share: QueueShare) -> Result<(), Refused> {
        check_name("queue", name).and_then(|()| share.check()).map_err(Refused::Bad)?;
        let key = keys::queue(name);
        self.set(match share == QueueShare::default() {
            true => Change::Delete(key),
            false => Change::Put(key, encode(&share), 0),
        })
        .await
    }

    /// Writes a cluster-wide scheduling setting.
    pub(crate) async fn set(&self, change: Change) -> Result<(), Refused> {
        // Invalidate placements computed from the old setting.
        let turn = Change::Put(keys::TURN.into(), encode(&now_ms()), 0);
        self.client.write_if(Vec::new(), vec![change, turn], None).await?;
        Ok(())
    }
}

/// The result of a scheduling dry run.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Forecast {
    /// The tasks that would start now, and their nodes.
    pub places: Vec<(u32, String)>,
    /// The tasks that would be preempted: job, task number and node.
    pub victims: Vec<(String, u32, String)>,
    /// The reason the remaining tasks would wait.
    pub why: Option<Why>,
}

impl View {
    /// Runs the scheduler for a job without writing anything.
    pub fn forecast(&self, job: &Job) -> Forecast {
        let job = &job.to_keep();
        let mut state = self.state(now_ms());
        let others = state.waiting.len();
        let all = 0..job.count;
        let tasks = if job.together { vec![all.collect()] } else { all.map(|n| vec![n]).collect() };
        state
            .waiting
            .extend(tasks.into_iter().map(|tasks: Vec<u32>| self.request(job, tasks, u64::MAX)));
        let plan = plan(&state, usize::MAX);
        let mut forecast = Forecast::default();
        for place in plan.places.iter().filter(|place| place.request >= others) {
            let tasks = &state.waiting[place.request].tasks;
            let nodes = place.nodes.iter().map(|node| state.offers[*node].node.clone());
            forecast.places.extend(tasks.iter().copied().zip(nodes));
        }
        for preemption in plan.preemptions.iter().filter(|p| p.request >= others) {
            let victims = preemption.victims.iter().map(|victim| &state.running[*victim]);
            forecast.victims.extend(victims.map(|v| (v.job.clone(), v.task, v.node.clone())));
        }
        let waits = (others..state.waiting.len())
            .find(|request| !plan.places.iter().any(|place| place.request == *request));
        // Tasks that would start now also consume resources.
        let begun = plan.places.iter().flat_map(|place| {
            let request = &state.waiting[place.request];
            let nodes = place.nodes.iter().map(|node| state.offers[*node].node.clone());
            let given = nodes.zip(&place.holds);
            request.tasks.iter().zip(given).map(|(task, (node, holds))| Running {
                job: request.job.clone(),
                task: *task,
                node,
                holds: holds.clone(),
                queue: request.queue.clone(),
                ends_ms: request.run_ms.map(|run| state.now_ms.saturating_add(run)),
                ..Running::default()
            })
        });
        let begun: Vec<Running> = begun.collect();
        let waits = waits.map(|waits| state.waiting[waits].clone());
        state.running.extend(begun);
        state.waiting.clear();
        forecast.why = waits.and_then(|waits| why(&state, &waits));
        forecast
    }

    /// Explains why a job's tasks are pending. Returns `None` if none is, or they are about to
    /// start.
    pub fn why(&self, job: &Known<JobRecord>) -> Option<Why> {
        let state = self.state(now_ms());
        let waits = state.waiting.iter().find(|request| request.job == job.record.job.name)?;
        why(&state, waits)
    }

    /// Explains why a job could not start now if it were submitted.
    pub fn why_not(&self, job: &Job) -> Option<Why> {
        let job = &job.to_keep();
        let mut state = self.state(now_ms());
        let tasks = if job.together { (0..job.count).collect() } else { vec![0] };
        let asked = self.request(job, tasks, u64::MAX);
        state.waiting.push(asked.clone());
        why(&state, &asked)
    }
}
