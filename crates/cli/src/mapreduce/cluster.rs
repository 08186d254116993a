//! Runs a MapReduce job on the cluster. Attempts that can start together are submitted as one
//! scheduler job (a round), with one task per attempt.

use super::near::Store;
use super::node::{FOLDER, NOT_HERE};
use super::progress::Progress;
use super::screen::Screen;
use super::{Done, interrupted};
use crate::client::Connect;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_agent::note;
use synod_client::Mirror;
use synod_jobs::{End, Jobs, Like, TaskState, View};
use synod_mapreduce::{Attempt, Cause, Failure, Kind, Report, Tasks, Verdict};
use synod_s3::client::VARIABLES;
use synod_streaming::{Prepared, Refused, Round as Together, Shared, Watch};
use tokio::task::JoinSet;

/// Polling interval for task state.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Delay before explaining why a job is waiting.
const QUIET: Duration = Duration::from_secs(1);
/// Time to wait for nodes to offer resources.
const OFFERS_WITHIN: Duration = Duration::from_secs(3);
/// Number of reports read concurrently.
const HEARD_AT_ONCE: usize = 16;
/// Maximum priority boost for later rounds. A boost of ten would preempt other jobs.
const LATER_MAX: usize = 9;
/// Polling interval for task progress, which triggers no notifications.
const TICK: Duration = Duration::from_secs(1);
/// Time that a finished job waits for redundant speculative attempts to stop.
const END_WITHIN: Duration = Duration::from_secs(10);
/// Each task has one core.
const CORES_MILLI: u64 = 1_000;

/// Attempts submitted together as one scheduler job.
struct Round {
    job: String,
    /// Unfinished attempts, keyed by task number in the scheduler job.
    open: BTreeMap<u32, Attempt>,
    /// Whether a stop was requested.
    stopped: bool,
}

/// The state of a running MapReduce job.
struct Run<'a> {
    jobs: Jobs,
    job: &'a Prepared,
    store: Store,
    tasks: Tasks,
    rounds: Vec<Round>,
    screen: &'a Screen,
    progress: Progress,
    begun: Instant,
}

/// Executes the plan.
pub async fn run(connect: &Connect, job: &Prepared, screen: &Arc<Screen>) -> Result<Done, Refused> {
    let within = Duration::from_secs(connect.timeout);
    let late = || Refused::Io(format!("no endpoint answers within {} s", connect.timeout));
    let client = synod_agent::access::connect(&connect.endpoints).await.map_err(Refused::Io)?;
    let (jobs, plan) = (Jobs::new(client), &job.plan);
    // In the recommended setup, tasks run as a different user, who needs access.
    if plan.shared.is_none() {
        job.folder.let_in().map_err(|e| Refused::Io(e.to_string()))?;
    }
    let store = job.buckets.as_ref().map(|buckets| Store::ask(plan, buckets)).unwrap_or_default();
    let tasks = Tasks::of(plan);
    let (progress, begun) = (Progress::new(connect), Instant::now());
    let mut run = Run { jobs, job, store, tasks, rounds: Vec::new(), screen, progress, begun };
    let view = loop {
        let view = tokio::time::timeout(within, run.jobs.view()).await.map_err(|_| late())?;
        let view = view.map_err(|e| Refused::Io(e.to_string()))?;
        // In a cluster that has just started, node offers arrive slightly later.
        if !view.offers.is_empty() || begun.elapsed() > OFFERS_WITHIN {
            break view;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    };
    if view.offers.is_empty() {
        let why = "no node of the cluster runs jobs: start its nodes with --jobs";
        return Err(Refused::Settings(why.into()));
    }
    if let Some(why) = view.why_not(&run.scheduled(0, 1)).filter(|why| !why.ever) {
        return Err(Refused::Settings(format!("no node can run a task of this job\n{why}")));
    }
    let done = run.finish().await;
    if !matches!(done, Ok(Done::Well(..))) {
        run.stop().await;
    }
    done
}

impl Run<'_> {
    /// Builds the scheduler job for a round.
    fn scheduled(&self, round: usize, count: u32) -> synod_jobs::Job {
        let plan = &self.job.plan;
        // The ID's timestamp distinguishes runs of the same job.
        let run = plan.id.trim_start_matches("job_").split('_').next().unwrap_or_default();
        // Any user on a node can see a command line, but not its environment. Pass the directory's
        // secret name in the environment.
        let folder = self.job.folder.path();
        let (place, secret) = match (&plan.shared, folder.parent(), folder.file_name()) {
            (None, Some(place), Some(name)) => (place.display().to_string(), Some(name)),
            (shared, ..) => (shared.clone().unwrap_or_default(), None),
        };
        let secret = secret.map(|name| (FOLDER.to_owned(), name.to_string_lossy().into_owned()));
        let usual = synod_jobs::Job::default();
        // Tasks access buckets with the submitter's credentials.
        let own = |name: &str| std::env::var(name).ok().map(|value| (name.to_owned(), value));
        let names = VARIABLES.iter().filter(|_| self.job.buckets.is_some());
        // The node's own binary, wherever it is installed.
        let command = ["/proc/self/exe", "mapreduce", "task"].map(str::to_owned);
        synod_jobs::Job {
            name: format!("{}-{run}.{round}", plan.job.name),
            command: command.into_iter().chain([place, round.to_string()]).collect(),
            env: names
                .filter_map(|name| own(name))
                .chain(secret)
                .chain(self.store.variable())
                .collect(),
            count,
            // Run retries first, so that a job that always fails ends early.
            priority: usual.priority + round.min(LATER_MAX) as u8,
            cores_milli: CORES_MILLI,
            memory: plan.job.memory,
            ..usual
        }
    }

    async fn finish(&mut self) -> Result<Done, Refused> {
        let mut known = self.jobs.follow();
        let stopped = interrupted();
        tokio::pin!(stopped);
        let (mut busy, mut said, mut done) = (Instant::now(), false, None);
        loop {
            let attempts: Vec<Attempt> = std::iter::from_fn(|| self.tasks.begin()).collect();
            self.begin(attempts, Vec::new()).await?;
            match self.tasks.verdict() {
                Verdict::Done => {
                    // Wait for redundant attempts, whose writes could interfere with the output.
                    let late = done.get_or_insert_with(Instant::now).elapsed() > END_WITHIN;
                    if late || self.rounds.iter().all(|round| round.open.is_empty()) {
                        let reports = self.tasks.reports().clone();
                        return Ok(Done::Well(Box::new(self.tasks.totals()), reports));
                    }
                }
                Verdict::Failed(failure) => return Ok(Done::Failed(*failure)),
                Verdict::Goes => {}
            }
            tokio::select! {
                _ = known.changed() => gather(&mut known).await,
                () = tokio::time::sleep(TICK) => {}
                () = &mut stopped => return Ok(Done::Interrupted),
            }
            let view = View::of(known.entries());
            self.look(&view).await;
            self.copy(&view).await?;
            // While some tasks run, it is normal for the others to wait.
            let own = |job: &String| self.rounds.iter().any(|round| round.job == *job);
            if view.grants.keys().any(|(_, job, _)| own(job)) {
                busy = Instant::now();
            }
            if !said && busy.elapsed() > QUIET {
                let waits = self.rounds.iter().find_map(|round| view.jobs.get(&round.job));
                if let Some(why) = waits.and_then(|job| view.why(job)) {
                    self.screen.end();
                    note(&format!("its tasks wait\n{why}"));
                    said = true;
                }
            }
        }
    }

    /// Updates progress and stops redundant attempts. If no task is waiting, speculatively reruns a
    /// straggler on another node.
    async fn copy(&mut self, view: &View) -> Result<(), Refused> {
        let now_ms = self.begun.elapsed().as_millis() as u64;
        let (mut waits, mut running, mut nodes) = (false, Vec::new(), BTreeMap::new());
        for round in &self.rounds {
            for (number, attempt) in &round.open {
                match view.task(&round.job, *number).map(|task| &task.state) {
                    Some(TaskState::Running { node, address, token, .. }) => {
                        let run = format!("{}.{number}.{token}", round.job);
                        self.tasks.seen(attempt, now_ms, self.progress.of(&run));
                        running.push((address.clone(), run));
                        nodes.insert(attempt.task, node.clone());
                    }
                    Some(TaskState::Granted { .. }) => {}
                    _ => waits = true,
                }
            }
        }
        self.progress.ask(running);
        for round in &mut self.rounds {
            let needless = |attempt| self.tasks.is_needless(attempt);
            if !round.open.is_empty() && !round.stopped && round.open.values().all(needless) {
                round.stopped = true;
                // If this fails, the round ends on its own or with the job.
                let _ = self.jobs.stop(&round.job).await;
            }
        }
        if waits || view.offers.len() < 2 {
            return Ok(());
        }
        let Some(copy) = self.tasks.second(now_ms) else { return Ok(()) };
        let node = nodes.remove(&copy.task).into_iter();
        let elsewhere = node.map(|value| Like { attribute: "node".into(), is: false, value });
        self.begin(vec![copy], elsewhere.collect()).await
    }

    /// Submits the attempts as a new round with the given placement constraints.
    async fn begin(
        &mut self,
        attempts: Vec<Attempt>,
        constraints: Vec<Like>,
    ) -> Result<(), Refused> {
        if attempts.is_empty() {
            return Ok(());
        }
        let round = self.rounds.len();
        let job = self.scheduled(round, attempts.len() as u32);
        let near = self.store.near(&self.job.plan, &attempts);
        let job = synod_jobs::Job { constraints, near, ..job };
        let is_reduce = attempts.iter().any(|attempt| attempt.task.kind == Kind::Reduce);
        let maps = if is_reduce { self.tasks.sorted() } else { Vec::new() };
        let (shared, together) = (self.job.shared.clone(), Together { attempts, maps });
        let written = tokio::task::spawn_blocking(move || {
            let written = shared.write_round(round as u32, &together);
            written.map(|()| together.attempts)
        });
        let written = written.await.map_err(|e| Refused::Io(e.to_string()))?;
        let attempts = written.map_err(|e| Refused::Io(format!("the tasks' list: {e}")))?;
        self.jobs.submit(&job).await.map_err(|e| Refused::Io(e.to_string()))?;
        let open = (0..).zip(attempts).collect();
        self.rounds.push(Round { job: job.name, open, stopped: false });
        Ok(())
    }

    /// Records the outcomes of attempts that have ended.
    async fn look(&mut self, view: &View) {
        let mut over = Vec::new();
        for round in &mut self.rounds {
            let Some(known) = view.jobs.get(&round.job) else { continue };
            let stopped = view.has_ended(&known.record);
            for (number, attempt) in std::mem::take(&mut round.open) {
                let state = view.task(&round.job, number).map(|task| &task.state);
                match state {
                    Some(TaskState::Ended { end, stderr, node, .. }) => {
                        over.push((attempt, Some((node.clone(), end.clone(), stderr.clone()))));
                    }
                    _ if stopped => over.push((attempt, None)),
                    _ => drop(round.open.insert(number, attempt)),
                }
            }
        }
        // Reading a report from a bucket is slow, so read several concurrently.
        while !over.is_empty() {
            let mut heard = JoinSet::new();
            for (attempt, end) in over.drain(over.len().saturating_sub(HEARD_AT_ONCE)..) {
                let shared = self.job.shared.clone();
                heard.spawn_blocking(move || {
                    let outcome = match end {
                        Some((node, end, stderr)) => ended(&shared, &attempt, &node, &end, &stderr),
                        None => Err(other(&attempt, "it was stopped".into())),
                    };
                    (attempt, outcome)
                });
            }
            while let Some(Ok((attempt, outcome))) = heard.join_next().await {
                let needed = !self.tasks.is_needless(&attempt);
                let failure = outcome.as_ref().err().filter(|_| needed).cloned();
                self.tasks.ended(&attempt, outcome);
                Watch::tasks(self.screen, &self.tasks, failure.as_ref());
            }
        }
        Watch::tasks(self.screen, &self.tasks, None);
    }

    /// Stops all unfinished rounds.
    async fn stop(&self) {
        for round in self.rounds.iter().filter(|round| !round.open.is_empty()) {
            if let Err(e) = self.jobs.stop(&round.job).await {
                note(&e.to_string());
            }
        }
    }
}

/// Batches updates until the next poll, because each task changes state several times.
async fn gather(known: &mut Mirror) {
    let next = Instant::now() + LOOK_EVERY;
    // After an error, such as a lost node, retry at the next poll.
    while let Ok(Ok(())) = tokio::time::timeout_at(next.into(), known.changed()).await {}
    tokio::time::sleep_until(next.into()).await;
}

fn other(attempt: &Attempt, error: String) -> Failure {
    Failure { task: attempt.task, attempt: attempt.number, cause: Cause::Other { error } }
}

/// Returns a finished attempt's report or failure.
fn ended(
    shared: &Shared,
    attempt: &Attempt,
    node: &str,
    end: &End,
    stderr: &str,
) -> Result<Report, Failure> {
    if end.is_success() {
        return shared.hear(attempt.task, false).map_err(|e| {
            other(attempt, format!("{node} has run it, and its report cannot be read: {e}"))
        });
    }
    if let Ok(failure) = shared.hear::<Failure>(attempt.task, true) {
        return Err(failure);
    }
    let words = stderr.trim_end();
    let cause = match end {
        End::Exited { code: NOT_HERE } => Cause::Final { error: format!("{node}: {words}") },
        End::OutOfMemory { limit } => {
            let limit = limit >> 20;
            let error = format!("{node}: it used more than {limit} MiB: give it more `memory`");
            Cause::Other { error }
        }
        end => Cause::Other { error: format!("{node}: {end} {words}") },
    };
    Err(Failure { task: attempt.task, attempt: attempt.number, cause })
}
