//! Surveys the databases of the applications that have an incident.
//!
//! **Invariants**
//! - No database is asked unless a node's diagnosis has named its application within [`FRESH_MS`].
//! - A survey runs like any command in the task, so it has the task's user and limits.
//! - A survey that is late is left to end by itself. Killing it would hand its processes to the
//!   container's first process, and PostgreSQL takes their death for a crash.

use super::{Run, TaskUsage, wire};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_diagnose_databases::{DatabaseDigest, Engine, Finding, Surveyor};
use synod_jobs::exec::{self, ExecRequest, FRAME_BYTES_MAX, FrameKind};
use synod_jobs::{Database, Job, now_ms};
use synod_jobs_rules::volumes::databases::{Script, script_for};
use tokio::io::AsyncWriteExt;
use tokio::task::{JoinHandle, JoinSet};

/// The environment variable that a service sets to `off` to be left alone.
const SURVEY_VARIABLE: &str = "SYNOD_SURVEY_DATABASE";
const INTERVAL_MS: u64 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(8);
/// How long a request for surveys, and the findings of one, remain valid.
const FRESH_MS: u64 = 30_000;
/// The pause after a failure. The database logs a refused login, and the diagnosis would quote that.
const FAILURE_PAUSE_MS: u64 = 600_000;
/// Maximum surveys that a node runs at once.
const CONCURRENT_MAX: usize = 4;
const OUTPUT_BYTES_MAX: usize = 256 << 10;
/// The room for the client program. With less, the kernel might kill the server for it.
pub(super) const CLIENT_BYTES: u64 = 24 << 20;

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether a job's database may be asked without a user's request.
pub(super) fn may_survey(job: &Job) -> bool {
    let is_off = job.env.get(SURVEY_VARIABLE).is_some_and(|value| value == "off");
    !is_off && job.is_service && wire::is_recorded(job)
}

/// The applications whose databases are to be surveyed.
#[derive(Default, Debug)]
pub(super) struct Wanted {
    applications: BTreeSet<String>,
    at_ms: u64,
}

/// The database of a run.
#[derive(Debug)]
pub(super) struct Subject {
    job: String,
    application: String,
    engine: Engine,
    run_name: String,
    run_dir: PathBuf,
    script: Script,
    memory_max: Option<u64>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    surveyor: Surveyor,
    due_ms: u64,
    findings: Vec<Finding>,
    found_ms: u64,
    /// The script of a survey that was late.
    late: Option<JoinHandle<io::Result<()>>>,
}

/// Runs a script in a task. Dropping the future kills it.
pub(super) async fn run_script(
    script: &Script,
    run: &str,
    run_dir: &Path,
    output: &Mutex<Vec<u8>>,
) -> io::Result<()> {
    let command = ["sh", "-c", &script.command].map(str::to_owned).into();
    let request = ExecRequest { run: run.to_owned(), command, terminal: None };
    let mut shim = exec::connect(run_dir, &request).await?;

    let input = script.input.as_bytes().chunks(FRAME_BYTES_MAX);
    for frame in input.chain([&[][..]]) {
        shim.write_all(&FrameKind::Stdin.encode(frame)).await?;
    }

    loop {
        match FrameKind::read(&mut shim).await? {
            (FrameKind::Stdout, data) if lock(output).len() < OUTPUT_BYTES_MAX => {
                lock(output).extend(data);
            }
            (FrameKind::Exit, code) if code == [0] => return Ok(()),
            (FrameKind::Exit, code) => {
                return Err(io::Error::other(format!("its script ended with {code:?}")));
            }
            _ => {}
        }
    }
}

impl Subject {
    /// Returns `None` unless the job is a database that may be surveyed.
    pub fn of(job: &Job, run_name: String, run_dir: PathBuf) -> Option<Subject> {
        if !may_survey(job) {
            return None;
        }

        let database = job.reachable_database()?;
        let engine = match database {
            Database::Postgresql => Engine::Postgresql,
            Database::Mysql => Engine::Mysql,
            Database::Redis => Engine::Redis,
            Database::Mongodb => return None,
        };

        let surveyor = Surveyor::new(engine);
        Some(Subject {
            job: job.name.clone(),
            application: job.application_name().to_owned(),
            engine,
            run_name,
            run_dir,
            script: script_for(database, job, engine.script()),
            memory_max: job.memory_max,
            state: Mutex::new(State {
                surveyor,
                due_ms: 0,
                findings: Vec::new(),
                found_ms: 0,
                late: None,
            }),
        })
    }

    /// Returns the script's output so far, and its result unless it is late.
    async fn ask(self: &Arc<Self>) -> (Vec<u8>, Option<io::Result<()>>) {
        if lock(&self.state).late.as_ref().is_some_and(|script| !script.is_finished()) {
            return (Vec::new(), None);
        }

        let output = Arc::new(Mutex::new(Vec::new()));
        let subject = self.clone();
        let written = output.clone();
        let mut script = synod_task::spawn(async move {
            run_script(&subject.script, &subject.run_name, &subject.run_dir, &written).await
        });

        let result = tokio::time::timeout(TIMEOUT, &mut script).await.ok();
        lock(&self.state).late = result.is_none().then_some(script);

        let output = std::mem::take(&mut *lock(&output));
        (output, result.map(|joined| joined?))
    }

    async fn survey(self: Arc<Self>) {
        let (output, outcome) = self.ask().await;

        let now_ms = now_ms();
        let mut state = lock(&self.state);
        state.found_ms = now_ms;
        state.due_ms = now_ms + INTERVAL_MS;

        // A database in trouble answers slowly, so the output of an unfinished script counts too.
        state.findings = state.surveyor.observe(&String::from_utf8_lossy(&output), now_ms);
        match outcome {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                tracing::info!(job = self.job, %error, "cannot survey a database");
                state.due_ms = now_ms + FAILURE_PAUSE_MS;
                state.findings = vec![Finding::Unreadable];
            }
            None if state.findings.is_empty() => state.findings.push(Finding::NoAnswer),
            None => {}
        }
    }
}

impl Run {
    /// Returns its database, and since when that is due for a survey.
    fn due_database(&self, wanted: &Wanted, now_ms: u64) -> Option<(u64, Arc<Subject>)> {
        let subject = self.database.as_ref()?;
        let due_ms = lock(&subject.state).due_ms;
        let needed = lock(&self.totals).last.memory_bytes + CLIENT_BYTES;

        let has_room = subject.memory_max.is_none_or(|limit| needed <= limit);
        let is_due = wanted.applications.contains(&subject.application) && due_ms <= now_ms;
        (is_due && has_room).then(|| (due_ms, subject.clone()))
    }
}

impl TaskUsage {
    /// Takes the applications whose databases the diagnosis wants to know about.
    pub fn request_surveys(&self, applications: BTreeSet<String>) {
        *lock(&self.wanted) = Wanted { applications, at_ms: now_ms() };
        self.survey_request.notify_one();
    }

    /// Returns the applications that the diagnosis has named lately.
    pub(super) fn troubled_applications(&self, now_ms: u64) -> BTreeSet<String> {
        let wanted = lock(&self.wanted);
        let is_fresh = now_ms.saturating_sub(wanted.at_ms) <= FRESH_MS;
        if is_fresh { wanted.applications.clone() } else { BTreeSet::new() }
    }

    /// Runs the surveys that are due after each request, for as long as the future is polled.
    pub async fn run_surveys(&self) {
        loop {
            self.survey_request.notified().await;

            let mut surveys = JoinSet::new();
            for subject in self.due_databases(now_ms()) {
                surveys.spawn(synod_task::boxed(subject.survey()));
            }
            surveys.join_all().await;
        }
    }

    /// Returns the databases that have waited longest.
    fn due_databases(&self, now_ms: u64) -> Vec<Arc<Subject>> {
        let wanted = lock(&self.wanted);
        if wanted.applications.is_empty() || now_ms.saturating_sub(wanted.at_ms) > FRESH_MS {
            return Vec::new();
        }

        let runs = Vec::from_iter(self.lock().values().filter_map(|entry| entry.run.clone()));
        let mut due =
            Vec::from_iter(runs.iter().filter_map(|run| run.due_database(&wanted, now_ms)));
        due.sort_by_key(|(due_ms, _)| *due_ms);
        due.into_iter().take(CONCURRENT_MAX).map(|(_, subject)| subject).collect()
    }

    /// Returns the findings of the latest surveys.
    pub fn database_digests(&self, now_ms: u64) -> Vec<DatabaseDigest> {
        let mut digests = Vec::new();
        for ((job, _), entry) in self.lock().iter() {
            let Some(subject) = entry.run.as_ref().and_then(|run| run.database.as_ref()) else {
                continue;
            };

            let state = lock(&subject.state);
            let valid_until_ms = state.due_ms.max(state.found_ms + FRESH_MS);
            if now_ms <= valid_until_ms && !state.findings.is_empty() {
                digests.push(DatabaseDigest {
                    database: job.clone(),
                    engine: subject.engine,
                    findings: state.findings.clone(),
                });
            }
        }
        digests
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_script_outlasts_its_command_after_a_hangup() {
        let dir = tempfile::tempdir().unwrap();
        let main = "rows=$(kill -HUP $$; sleep 0.3; touch finished)\ntouch continued";
        let script = script_for(Database::Postgresql, &Job::service("db"), main);

        std::fs::write(dir.path().join("input"), script.input).unwrap();
        let input = std::fs::File::open(dir.path().join("input")).unwrap();
        // Under `nohup`, the shell would inherit an ignored signal, which it cannot trap.
        let mut shell = Command::new("env");
        shell.args(["--default-signal=HUP", "sh"]);
        shell.args(["-c", &script.command]).current_dir(&dir).stdin(Stdio::from(input));

        assert_eq!(shell.status().unwrap().code(), Some(1));
        assert_eq!(
            ["finished", "continued"].map(|name| dir.path().join(name).exists()),
            [true, false]
        );
    }
}
