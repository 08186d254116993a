//! The leader's loop, which advances the applications' targets.

use super::files;
use crate::replica::Replica;
use crate::routes::check_pending;
use crate::service::job_error;
use crate::writes::transaction;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use synod_client::Change;
use synod_jobs::model::releases::{
    Advance, Cluster, Target, Unrestricted, abandon, advance, forget_lone_service, submit,
};
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::state::keys::TARGETS;
use synod_jobs::model::state::records::decode;
use synod_jobs::{
    Entries, JobError, JobEvent, JobSnapshot, Scope, Visibility, lone_service, now_ms,
};
use synod_kv_coordination::txn::unwritten_since;
use synod_kv_coordination::{JOBS, Principal, ROUTES, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::{Command, Outcome};
use tokio::time::{Instant, sleep};

/// The time between rounds while no job changes. An instance can miss a deadline without a write.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a round is this multiple of the time that it has computed, within `PAUSE`.
const PAUSE_FACTOR: u32 = 9;
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));

pub(crate) struct Releaser(pub Keyspace);

/// An application, and what to do for it.
type Task = (String, Result<Advance, JobError>);

/// The tasks of one round, and the state from which they were computed.
#[derive(Default)]
struct Round {
    jobs: Arc<JobSnapshot>,
    tasks: Vec<Task>,
    /// Whether any application has work left.
    is_busy: bool,
}

fn sets_route(txn: &Transaction) -> bool {
    txn.changes.iter().any(|one| matches!(one, Change::Put(key, ..) if key.starts_with(ROUTES)))
}

/// Returns the deletions of the releases whose service is gone.
fn cleanups(replica: &Replica, targets: &Entries) -> Result<Vec<Task>, JobError> {
    let mut tasks = Vec::new();
    for (key, entry) in targets {
        let application = String::from_utf8_lossy(&key[TARGETS.len()..]).into_owned();
        if let Some(txn) = forget_lone_service(replica.reader(), &application, entry.modified)? {
            tasks.push((application, Ok(Advance::Commit(txn))));
        }
    }
    Ok(tasks)
}

fn compute(replica: &Replica) -> Result<Round, JobError> {
    let range = prefix_range(TARGETS.as_bytes());
    let mut targets = replica.reader()(range.key, range.end, 0)?;
    if !targets
        .values()
        .any(|entry| decode::<Target>(&entry.value).is_some_and(|target| target.needs_leader()))
    {
        return Ok(Round { tasks: cleanups(replica, &targets)?, ..Round::default() });
    }
    let jobs = replica.view(&Scope::All, Visibility::All)?;
    let cluster = Cluster { jobs: &jobs, read: replica.reader(), now_ms: now_ms() };
    let active = jobs.targets.iter().filter(|(_, stored)| stored.record.needs_leader());
    let next = |application: &str| -> Result<Option<Advance>, JobError> {
        let task = advance(cluster, application)?;
        if matches!(&task, Some(Advance::Commit(txn)) if sets_route(txn)) {
            check_pending(replica, cluster, application)?;
        }
        Ok(task)
    };
    let tasks = active.filter_map(|(name, _)| Some((name.clone(), next(name).transpose()?)));
    let mut tasks = Vec::from_iter(tasks);

    // Only a target without any job can be due, and a busy leader must not read all records again.
    targets.retain(|key, _| {
        let application = String::from_utf8_lossy(&key[TARGETS.len()..]);
        let record = lone_service(&application).and_then(|job| jobs.record(job));
        record.is_none_or(|record| !record.job.belongs_to(&application))
    });
    tasks.extend(cleanups(replica, &targets)?);
    Ok(Round { jobs, tasks, is_busy: true })
}

impl Releaser {
    /// Returns whether the transaction's conditions held. If not, the change starts another round.
    pub(super) async fn commit(
        &self,
        replica: &Replica,
        txn: Transaction,
    ) -> Result<bool, JobError> {
        let mut write = transaction(&txn.conditions, &txn.changes);
        if sets_route(&txn) {
            // The round's check holds only for the routes that it has seen.
            write.compare.push(unwritten_since(prefix_range(ROUTES.as_bytes()), replica.revision));
        }
        let command = Command::Txn(write);
        let (outcome, _) =
            self.0.commit_if_permitted(&command, |_| Ok(())).await.map_err(job_error)?;
        let has_held = matches!(outcome, Outcome::Txn(result) if result.succeeded);
        txn.events.iter().filter(|_| has_held).for_each(JobEvent::log);

        let ends_run = |event: &JobEvent| matches!(event, JobEvent::RunChanged { state, .. } if !state.is_active());
        if has_held && txn.events.iter().any(ends_run) {
            crate::status::request_scan(self.0.handle());
        }
        Ok(has_held)
    }

    async fn perform(
        &self,
        replica: &Replica,
        jobs: &JobSnapshot,
        application: &str,
        task: Advance,
    ) -> Result<(), JobError> {
        let transactions = match task {
            Advance::Commit(txn) => vec![txn],
            Advance::Finish(chores, txn) => {
                files::finish(&self.0, replica, application, &chores).await?;
                vec![txn]
            }
            Advance::Undo(request) => {
                let submission = {
                    let cluster = Cluster { jobs, read: replica.reader(), now_ms: now_ms() };
                    let read_file = |file: &str| files::read(&self.0, replica, file);
                    submit(
                        cluster,
                        (&request, replica.revision.unsigned_abs()),
                        &Unrestricted,
                        &read_file,
                    )?
                };
                files::write_all(&self.0, &submission.files).await?;
                submission.transactions
            }
        };
        for txn in transactions {
            if !self.commit(replica, txn).await? {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether any application has work left, and the time that the round has computed.
    async fn round(&self, replica: Replica) -> Result<(bool, Duration), JobError> {
        let started = Instant::now();
        let state = replica.clone();
        let Round { jobs, tasks, is_busy } =
            self.0.run_blocking(move || compute(&state)).await.map_err(job_error)??;
        let computed = started.elapsed();
        let replica = &replica;
        let jobs = &jobs;
        let perform = async |(application, task): (String, Result<Advance, JobError>)| {
            let done = match task {
                Ok(task) => self.perform(replica, jobs, &application, task).await,
                Err(error) => Err(error),
            };
            match done {
                Ok(()) | Err(JobError::Contended(_)) => Ok(()),
                Err(error @ JobError::Cluster(_)) => Err(error),
                Err(error) => match abandon(jobs, &application, &error.to_string()) {
                    Some(txn) => self.commit(replica, txn).await.map(drop),
                    None => Ok(()),
                },
            }
        };
        let results = join_all(tasks.into_iter().map(perform)).await;
        results.into_iter().collect::<Result<(), JobError>>().map(|()| (is_busy, computed))
    }
}

impl LeaderJob for Releaser {
    const NAME: &'static str = "releases";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        loop {
            let replica = Replica::from_keyspace(&self.0);
            let next = replica.revision + 1;
            let (is_busy, computed) =
                run_as(Principal::Member, self.round(replica)).await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot advance the releases; will retry");
                    (true, PAUSE.1)
                });
            sleep((computed * PAUSE_FACTOR).clamp(PAUSE.0, PAUSE.1)).await;
            let (prefix, timeout) =
                if is_busy { (JOBS, BUSY_INTERVAL) } else { (TARGETS, IDLE_INTERVAL) };
            self.0
                .wait_for_change_within(prefix_range(prefix.as_bytes()), next, false, timeout)
                .await;
        }
    }
}
