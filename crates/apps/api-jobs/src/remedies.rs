//! The leader's loop that carries out remedies, and the job API's methods for them. The decisions are in
//! [`synod_remedies`].

use crate::access::Permissions;
use crate::releases::{files, on_behalf_of};
use crate::replica::Replica;
use crate::service::{JobApi, job_error, parse};
use crate::writes::transaction;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_http::Caller;
use synod_jobs::api::{
    ForecastReport, PauseRequest, RemediesRequest, RemediesResponse, RemedyReport, RemedySwitch,
};
use synod_jobs::model::releases::{Cluster, ReleaseRequest, Submission, submit};
use synod_jobs::{JobError, JobEvent, JobSnapshot, Scope, Visibility, now_ms};
use synod_kv_coordination::{JOBS, Principal, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::{Command, KeyPermission, Outcome};
use synod_remedies::{Ledger, Observations, Remedy, Step, Switch, advance, read_forecasts};

/// The pause between rounds, and that while no service has remedies.
const INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The pause is at least this multiple of a round's time, up to `IDLE_INTERVAL`.
const PAUSE_FACTOR: u32 = 20;

/// Measures the services. It may block.
pub type ObserveFn = Box<dyn Fn(&JobSnapshot) -> Observations + Send + Sync>;

struct Healer {
    keyspace: Keyspace,
    observe: ObserveFn,
}

/// A step's writes, and the remedy that they store.
type Write = (Submission, Option<Remedy>);

impl Healer {
    /// Plans a rollback with the present rights of the worse release's author. Otherwise a team could
    /// regain a revoked privilege or host by making a release fail.
    fn plan_rollback(
        &self,
        replica: &Replica,
        jobs: &JobSnapshot,
        request: &ReleaseRequest,
    ) -> Result<Submission, JobError> {
        let application = request.application.as_str();
        let target = jobs.targets.get(application);
        let author = target.and_then(|target| target.record.release.as_ref()?.user.as_deref());

        let cluster = Cluster { jobs, read: replica.reader(), now_ms: now_ms() };
        let read_file = |file: &str| files::read(&self.keyspace, replica, file);
        let attempt = replica.revision.unsigned_abs();
        let submission = on_behalf_of(&self.keyspace.users(), author, application, |authority| {
            submit(cluster, (request, attempt), authority, &read_file)
        })?;

        crate::routes::check_release(replica, &submission)?;
        Ok(submission)
    }

    fn prepare(
        &self,
        replica: &Replica,
        jobs: &JobSnapshot,
        step: Step,
    ) -> Result<Write, JobError> {
        let Step { remedy, transaction, rollback } = step;

        let planned = rollback.map(|request| self.plan_rollback(replica, jobs, &request));
        let mut submission = match planned {
            Some(Ok(submission)) => submission,
            Some(Err(error @ (JobError::Contended(_) | JobError::Cluster(_)))) => {
                return Err(error);
            }
            // The record without its release ends as a failure, which pages.
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot roll back a worse release");
                Submission::default()
            }
            None => Submission::default(),
        };

        match submission.transactions.last_mut() {
            Some(last) => {
                last.conditions.extend(transaction.conditions);
                last.changes.extend(transaction.changes);
            }
            None => submission.transactions.push(transaction),
        }
        Ok((submission, remedy))
    }

    /// Returns the writes of a round, or `None` if nothing uses remedies. Blocks.
    fn compute(&self) -> Result<Option<Vec<Write>>, JobError> {
        let replica = Replica::from_keyspace(&self.keyspace);
        let mut ledger = Ledger::read(replica.reader())?;
        ledger.clock_jump_ms = synod_clock::jump_ms(synod_clock::PROBATION_MAX_MS);
        let jobs = replica.view(&Scope::All, Visibility::All)?;
        if ledger.is_empty()
            && jobs.jobs.values().all(|stored| stored.record.job.remedies.is_empty())
        {
            return Ok(None);
        }

        // If the operations cannot be read, any application may have one.
        let operations = crate::operations::read_signals(self.keyspace.handle(), &jobs, &[]);
        let has_operation = |application: &str| {
            operations.as_ref().is_none_or(|operations| {
                let services = operations.iter().flat_map(|operation| &operation.services);
                let mut records = services.filter_map(|service| jobs.jobs.get(service));
                records.any(|stored| stored.record.job.application_name() == application)
            })
        };

        let production = jobs.clone().production();
        let cluster = Cluster { jobs: &production, read: replica.reader(), now_ms: now_ms() };
        let steps = advance(cluster, &ledger, &(self.observe)(&production), &has_operation);

        // One application's failure must not hold up the remedies of the others.
        let mut writes = Vec::new();
        for step in steps {
            match self.prepare(&replica, &jobs, step) {
                Ok(write) => writes.push(write),
                Err(error) => tracing::warn!(%error, "cannot plan a rollback; will retry"),
            }
        }
        Ok(Some(writes))
    }

    /// If a condition fails, the next round starts from what is stored.
    async fn commit(&self, (submission, remedy): Write) -> Result<(), JobError> {
        files::write_all(&self.keyspace, &submission.files).await?;
        for write in submission.transactions {
            let command = Command::Txn(transaction(&write.conditions, &write.changes));
            let (outcome, _) =
                self.keyspace.commit_if_permitted(&command, |_| Ok(())).await.map_err(job_error)?;
            if !matches!(outcome, Outcome::Txn(result) if result.succeeded) {
                return Ok(());
            }
            write.events.iter().for_each(JobEvent::log);
        }

        if let Some(remedy) = remedy {
            tracing::info!(
                job = remedy.service,
                reason = remedy.summary(),
                "a remedy has begun or ended"
            );
        }
        Ok(())
    }

    /// Returns the pause until the next round.
    async fn round(self: Arc<Self>) -> Result<Duration, JobError> {
        let started = Instant::now();
        let healer = self.clone();
        let writes =
            self.keyspace.run_blocking(move || healer.compute()).await.map_err(job_error)??;
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, IDLE_INTERVAL);

        let Some(writes) = writes else { return Ok(IDLE_INTERVAL) };
        for write in writes {
            self.commit(write).await?;
        }
        Ok(pause)
    }
}

impl LeaderJob for Healer {
    const NAME: &'static str = "remedies";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        loop {
            let pause =
                run_as(Principal::Member, self.clone().round()).await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot advance the remedies; will retry");
                    INTERVAL
                });
            tokio::time::sleep(pause).await;
        }
    }
}

/// Carries out remedies whenever this node leads.
pub fn start(keyspace: &Keyspace, observe: ObserveFn) {
    keyspace.jobs().add(Healer { keyspace: keyspace.clone(), observe });
}

/// Lists the remedies, oldest first, and the forecasts. Each item has its fields and its sentences.
fn report(
    replica: &Replica,
    visibility: Visibility<'_>,
    application: Option<&str>,
) -> Result<RemediesResponse, JobError> {
    let now_ms = now_ms();
    let sees_all = matches!(visibility, Visibility::All);
    let is_shown = |owner: &str| {
        application.is_none_or(|wanted| wanted == owner)
            && (sees_all || !owner.is_empty() && visibility.includes(owner))
    };

    let ledger = Ledger::read(replica.reader())?;
    let scope = application.map_or(Scope::All, |name| Scope::Application(name.into()));
    let jobs = if ledger.is_empty() {
        Arc::default()
    } else {
        // A team may not read all jobs. These only tell which remedies exist, and `is_shown` filters those.
        replica.view(&scope, Visibility::All)?
    };
    let mut remedies = Vec::new();
    for remedy in ledger.remedies(&jobs).filter(|remedy| is_shown(&remedy.application)) {
        remedies.push(RemedyReport {
            summary: remedy.summary(),
            details: remedy.details(),
            needs_help: ledger.unhelped(&jobs).any(|other| other == remedy),
            record: parse(json!(remedy))?,
        });
    }

    let mut forecasts = Vec::new();
    for forecast in read_forecasts(replica.reader())? {
        if forecast.ended_ms.is_none() && is_shown(&forecast.application) {
            forecasts.push(ForecastReport {
                summary: forecast.summary(now_ms),
                advice: forecast.advice(),
                left_ms: forecast.left_ms(now_ms),
                record: parse(json!(forecast))?,
            });
        }
    }

    let Switch { is_paused, user, at_ms } = ledger.switch.clone();
    let switch = RemedySwitch { is_paused, user: user.filter(|_| sees_all), at_ms };
    Ok(RemediesResponse { switch, remedies, forecasts })
}

impl JobApi {
    pub(crate) async fn remedies(
        &self,
        request: RemediesRequest,
        caller: &Caller,
    ) -> Result<RemediesResponse, JobError> {
        let read = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                report(replica, visibility, request.application.as_deref())
            })
        });
        read.await
    }

    pub(crate) async fn pause_remedies(
        &self,
        request: PauseRequest,
        caller: &Caller,
    ) -> Result<RemedySwitch, JobError> {
        let check = |permissions: Permissions<'_>| match permissions
            .has_permission(&prefix_range(JOBS.as_bytes()), KeyPermission::Write)
        {
            true => Ok(()),
            false => Err(JobError::Denied(format!(
                "the switch applies to all applications, so it needs WRITE on the prefix {JOBS}"
            ))),
        };

        let user = caller.identity.user().map(|user| user.to_string());
        let switch = Switch { is_paused: request.is_paused, user, at_ms: now_ms() };
        let method = if switch.is_paused { "PauseRemedies" } else { "ResumeRemedies" };
        self.commit_for(caller, transaction(&[], &[switch.put()]), (method, ""), check).await?;

        let Switch { is_paused, user, at_ms } = switch;
        Ok(RemedySwitch { is_paused, user, at_ms })
    }
}
