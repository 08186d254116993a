//! Runs a MapReduce job on the cluster. Attempts that can start together are submitted as one
//! scheduler job (a round), with one task per attempt.

use super::loan::TaskKey;
use super::locality::StoreLayout;
use super::progress::ProgressPoller;
use super::screen::Screen;
use super::task::{EXIT_CANNOT_RUN, JOB_DIR_ENV};
use super::{JobOutcome, wait_for_interrupt};
use crate::client::ConnectArgs;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_cli_base::note;
use synod_client::Client;
use synod_jobs_client::{JobClient, explain_pending};
use synod_jobs_records::{JobConstraint, JobSnapshot, RunEnd, Scope, TaskState};
use synod_mapreduce::{
    Attempt, FailureCause, JobStatus, Phase, TaskFailure, TaskReport, TaskTracker,
};
use synod_mapreduce_runner::{
    AttemptBatch as Together, JobError, PreparedJob, ProgressObserver, SharedStore,
};
use tokio::task::JoinSet;

/// Polling interval for task state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before explaining why a job is waiting.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Time to wait for nodes to offer resources.
const OFFERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of reports read concurrently.
const CONCURRENT_READS: usize = 16;
/// Maximum priority boost for later rounds. A boost of ten would preempt other jobs.
const MAX_PRIORITY_BOOST: usize = 9;
/// Polling interval for task progress, which triggers no notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a finished job waits for redundant speculative attempts to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Each task has one core.
const CORES_MILLI: u64 = 1_000;

/// Attempts submitted together as one scheduler job.
struct Round {
    job: String,
    /// Unfinished attempts, keyed by task number in the scheduler job.
    unfinished: BTreeMap<u32, Attempt>,
    /// Whether a stop was requested.
    stopped: bool,
}

/// The state of a running MapReduce job.
struct ClusterRun<'a> {
    client: Client,
    jobs: JobClient,
    job: &'a PreparedJob,
    /// The key pair of the tasks, from the first round on, if the job uses buckets.
    key: Option<TaskKey>,
    store: StoreLayout,
    tasks: TaskTracker,
    rounds: Vec<Round>,
    screen: &'a Screen,
    progress: ProgressPoller,
    started: Instant,
}

/// Executes the plan.
pub async fn run(
    connect: &ConnectArgs,
    job: &PreparedJob,
    screen: &Arc<Screen>,
) -> Result<JobOutcome, JobError> {
    let client = connect.client().await.map_err(JobError::Io)?;
    let jobs = JobClient::new(client.clone());
    let plan = &job.plan;
    // In the recommended setup, tasks run as a different user, who needs access.
    if plan.shared.is_none() {
        job.work_dir.grant_access().map_err(io_error)?;
    }
    let store =
        job.s3.as_ref().map(|buckets| StoreLayout::fetch(plan, buckets)).unwrap_or_default();
    let tasks = TaskTracker::from_plan(plan);
    let progress = ProgressPoller::new(connect);
    let started = Instant::now();
    let mut run = ClusterRun {
        client,
        jobs,
        job,
        key: None,
        store,
        tasks,
        rounds: Vec::new(),
        screen,
        progress,
        started,
    };
    let first = run.round_job(0, 1);
    run.jobs = run.jobs.scoped(Scope::Prefix(first.name.trim_end_matches('0').to_owned()));
    let view = loop {
        let view =
            crate::job::view_for_job(connect, &run.jobs, &first).await.map_err(JobError::Io)?;
        // In a cluster that has just started, node offers arrive slightly later.
        if !view.offers.is_empty() || started.elapsed() > OFFERS_TIMEOUT {
            break view;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if view.offers.is_empty() && view.nodes.is_empty() {
        let reason = "no node of the cluster runs jobs: start its nodes with --jobs";
        return Err(JobError::Settings(reason.into()));
    }
    if let Some(reason) = crate::job::never_fits(&view, &first) {
        let reason = crate::job::refusal_reason(&view, &reason);
        return Err(JobError::Settings(format!("no node can run a task of this job\n{reason}")));
    }
    let outcome = run.run_to_completion().await;
    if !matches!(outcome, Ok(JobOutcome::Succeeded(..))) {
        run.stop().await;
    }
    if let Some(key) = run.key {
        key.end().await;
    }
    outcome
}

fn io_error(error: impl ToString) -> JobError {
    JobError::Io(error.to_string())
}

impl ClusterRun<'_> {
    /// Builds the scheduler job for a round.
    fn round_job(&self, round: usize, count: u32) -> synod_jobs_records::Job {
        let plan = &self.job.plan;
        // The ID's timestamp distinguishes runs of the same job.
        let run = plan.id.trim_start_matches("job_").split('_').next().unwrap_or_default();
        // Any user on a node can see a command line, but not its environment. Pass the directory's
        // secret name in the environment.
        let dir = self.job.work_dir.path();
        let (place, secret) = match (&plan.shared, dir.parent(), dir.file_name()) {
            (None, Some(place), Some(name)) => (place.display().to_string(), Some(name)),
            (shared, ..) => (shared.clone().unwrap_or_default(), None),
        };
        let secret =
            secret.map(|name| (JOB_DIR_ENV.to_owned(), name.to_string_lossy().into_owned()));
        let default = synod_jobs_records::Job::default();
        let s3 = self.key.as_ref().map(TaskKey::variables).unwrap_or_default();
        let variables = plan.shared.as_ref().filter(|_| !plan.job.env.is_empty());
        let variables = variables.map(|_| {
            (super::task::VARIABLES_ENV.to_owned(), serde_json::json!(plan.job.env).to_string())
        });
        // The node's own binary, wherever it is installed.
        let command = ["/proc/self/exe", "mapreduce", "task"].map(str::to_owned);
        synod_jobs_records::Job {
            name: format!("{}-{run}.{round}", plan.job.name),
            command: command.into_iter().chain([place, round.to_string()]).collect(),
            env: s3
                .into_iter()
                .chain(secret)
                .chain(variables)
                .chain(self.store.env_var())
                .collect(),
            env_from: self.key.as_ref().map(TaskKey::files).unwrap_or_default(),
            count,
            // Run retries first, so that a job that always fails ends early.
            priority: default.priority + round.min(MAX_PRIORITY_BOOST) as u8,
            cores_milli: CORES_MILLI,
            memory: plan.job.memory,
            ..default
        }
    }

    async fn run_to_completion(&mut self) -> Result<JobOutcome, JobError> {
        let mut views = self.jobs.watch().await.map_err(io_error)?;
        let stopped = wait_for_interrupt();
        tokio::pin!(stopped);
        let mut busy = Instant::now();
        let mut reported_pending = false;
        let mut done = None;
        loop {
            let attempts: Vec<Attempt> = std::iter::from_fn(|| self.tasks.start_next()).collect();
            self.submit_round(attempts, Vec::new()).await?;
            match self.tasks.status() {
                JobStatus::Done => {
                    // Wait for redundant attempts, whose writes could interfere with the output.
                    let timed_out = done.get_or_insert_with(Instant::now).elapsed() > STOP_TIMEOUT;
                    if timed_out || self.rounds.iter().all(|round| round.unfinished.is_empty()) {
                        let reports = self.tasks.reports().clone();
                        return Ok(JobOutcome::Succeeded(Box::new(self.tasks.totals()), reports));
                    }
                }
                JobStatus::Failed(failure) => return Ok(JobOutcome::Failed(*failure)),
                JobStatus::Running => {}
            }
            tokio::select! {
                // Let further changes accumulate.
                _ = views.changed() => tokio::time::sleep(POLL_INTERVAL).await,
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
                () = &mut stopped => return Ok(JobOutcome::Interrupted),
            }
            let view = views.borrow_and_update().clone();
            self.collect_outcomes(&view).await;
            self.speculate(&view).await?;
            // While some tasks run, it is normal for the others to wait.
            let is_own_job = |job: &String| self.rounds.iter().any(|round| round.job == *job);
            if view.grants.keys().any(|(_, job, _)| is_own_job(job)) {
                busy = Instant::now();
            }
            if !reported_pending && busy.elapsed() > REPORT_DELAY {
                let pending_job = self.rounds.iter().find_map(|round| view.jobs.get(&round.job));
                if let Some(reason) = pending_job.and_then(|job| explain_pending(&view, job)) {
                    self.screen.clear_progress();
                    note(&format!("the job's tasks are pending\n{reason}"));
                    reported_pending = true;
                }
            }
        }
    }

    /// Updates progress and stops redundant attempts. If no task is waiting, speculatively reruns a
    /// straggler on another node.
    async fn speculate(&mut self, view: &JobSnapshot) -> Result<(), JobError> {
        let now_ms = self.started.elapsed().as_millis() as u64;
        let mut waits = false;
        let mut running = Vec::new();
        let mut nodes = BTreeMap::new();
        for round in &self.rounds {
            for (number, attempt) in &round.unfinished {
                match view.task(&round.job, *number).map(|task| &task.state) {
                    Some(TaskState::Running { node, address, token, .. }) => {
                        let run = format!("{}.{number}.{token}", round.job);
                        self.tasks.record_progress(attempt, now_ms, self.progress.bytes_read(&run));
                        running.push((address.clone(), run));
                        nodes.insert(attempt.task, node.clone());
                    }
                    Some(TaskState::Granted { .. }) => {}
                    _ => waits = true,
                }
            }
        }
        self.progress.poll(running);
        for round in &mut self.rounds {
            let is_redundant = |attempt| self.tasks.is_superseded(attempt);
            if !round.unfinished.is_empty()
                && !round.stopped
                && round.unfinished.values().all(is_redundant)
            {
                round.stopped = true;
                // If this fails, the round ends on its own or with the job.
                let _ = self.jobs.stop(&round.job).await;
            }
        }
        if waits || view.offers.len() < 2 {
            return Ok(());
        }
        let Some(copy) = self.tasks.start_backup(now_ms) else { return Ok(()) };
        let node = nodes.remove(&copy.task).into_iter();
        let anti_affinity =
            node.map(|value| JobConstraint { attribute: "node".into(), equals: false, value });
        self.submit_round(vec![copy], anti_affinity.collect()).await
    }

    /// Lends the tasks a key pair, if they need one and have none. An outage may have ended the last.
    async fn ensure_key(&mut self) -> Result<(), JobError> {
        let Some(buckets) = &self.job.s3 else { return Ok(()) };
        if self.key.as_ref().is_some_and(|key| !key.has_ended()) {
            return Ok(());
        }

        let key = TaskKey::lend(&self.client, &self.job.plan, buckets).await?;
        self.key.insert(key).store().await
    }

    /// Submits the attempts as a new round with the given placement constraints.
    async fn submit_round(
        &mut self,
        attempts: Vec<Attempt>,
        constraints: Vec<JobConstraint>,
    ) -> Result<(), JobError> {
        if attempts.is_empty() {
            return Ok(());
        }
        self.ensure_key().await?;

        let round = self.rounds.len();
        let job = self.round_job(round, attempts.len() as u32);
        let locality = self.store.locality_hints(&self.job.plan, &attempts);
        let job = synod_jobs_records::Job { constraints, locality, ..job };
        let is_reduce = attempts.iter().any(|attempt| attempt.task.kind == Phase::Reduce);
        let maps = if is_reduce { self.tasks.map_outputs() } else { Vec::new() };
        let shared = self.job.shared.clone();
        let together = Together { attempts, maps };
        let written = synod_task::spawn_blocking(move || {
            let written = shared.write_round(round as u32, &together);
            written.map(|()| together.attempts)
        });
        let written = written.await.map_err(io_error)?;
        let attempts = written.map_err(|e| io_error(format!("cannot write the task list: {e}")))?;
        self.jobs.submit(&job).await.map_err(io_error)?;
        let unfinished = (0..).zip(attempts).collect();
        self.rounds.push(Round { job: job.name, unfinished, stopped: false });
        Ok(())
    }

    /// Records the outcomes of attempts that have ended.
    async fn collect_outcomes(&mut self, view: &JobSnapshot) {
        let mut ended_attempts = Vec::new();
        for round in &mut self.rounds {
            let Some(known) = view.jobs.get(&round.job) else { continue };
            let stopped = view.has_ended(&known.record);
            for (number, attempt) in std::mem::take(&mut round.unfinished) {
                match view.task(&round.job, number).map(|task| &task.state) {
                    Some(state @ TaskState::Ended { .. }) => {
                        ended_attempts.push((attempt, Some(state.clone())))
                    }
                    _ if stopped => ended_attempts.push((attempt, None)),
                    _ => drop(round.unfinished.insert(number, attempt)),
                }
            }
        }
        // Reading a report from a bucket is slow, so read several concurrently.
        while !ended_attempts.is_empty() {
            let mut reports = JoinSet::new();
            let batch = ended_attempts.len().saturating_sub(CONCURRENT_READS)..;
            for (attempt, state) in ended_attempts.drain(batch) {
                let shared = self.job.shared.clone();
                reports.spawn_blocking(move || (attempt_result(&shared, &attempt, state), attempt));
            }
            while let Some(Ok((outcome, attempt))) = reports.join_next().await {
                let needed = !self.tasks.is_superseded(&attempt);
                let failure = outcome.as_ref().err().filter(|_| needed).cloned();
                self.tasks.record_outcome(&attempt, outcome);
                ProgressObserver::on_attempt_end(self.screen, &self.tasks, failure.as_ref());
            }
        }
        ProgressObserver::on_attempt_end(self.screen, &self.tasks, None);
    }

    /// Stops all unfinished rounds.
    async fn stop(&self) {
        for round in self.rounds.iter().filter(|round| !round.unfinished.is_empty()) {
            if let Err(e) = self.jobs.stop(&round.job).await {
                note(&e.to_string());
            }
        }
    }
}

/// Returns a finished attempt's report or failure.
fn attempt_result(
    shared: &SharedStore,
    attempt: &Attempt,
    state: Option<TaskState>,
) -> Result<TaskReport, TaskFailure> {
    let failure = |cause| TaskFailure { task: attempt.task, attempt: attempt.number, cause };
    let Some(TaskState::Ended { end, stderr, node, .. }) = state else {
        return Err(failure(FailureCause::Other { error: "the task was stopped".into() }));
    };
    if end.is_success() {
        return shared.take_outcome(attempt.task, false).map_err(|e| {
            let error = format!("the task ran on {node}, but its report cannot be read: {e}");
            failure(FailureCause::Other { error })
        });
    }
    if let Ok(failure) = shared.take_outcome::<TaskFailure>(attempt.task, true) {
        return Err(failure);
    }
    let message = stderr.trim_end();
    let cause = match end {
        RunEnd::Exited { code: EXIT_CANNOT_RUN } => {
            FailureCause::Final { error: format!("{node}: {message}") }
        }
        RunEnd::OutOfMemory { limit: limit @ 1.. } => {
            let limit = limit >> 20;
            let error = format!("{node}: the task used more than {limit} MiB: increase `memory`");
            FailureCause::Other { error }
        }
        end => FailureCause::Other { error: format!("{node}: {end} {message}") },
    };
    Err(failure(cause))
}
