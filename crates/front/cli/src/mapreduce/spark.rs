//! Runs a job on Spark. A Python driver executes the same plan with the same semantics.

use super::loan::{TaskKey, any_url};
use super::screen::Screen;
use super::{JobOutcome, wait_for_interrupt};
use crate::client::ConnectArgs;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use synod_mapreduce::{FailureCause, JobTotals, TaskFailure, TaskId, TaskReport};
use synod_mapreduce_runner::{JobError, PreparedJob, SharedStore};

/// Reports of finished tasks.
type Reports = BTreeMap<TaskId, TaskReport>;

/// The driver script, which needs only PySpark and Python's standard library.
const DRIVER_SCRIPT: &str = include_str!("spark.py");
/// The driver's S3 client, which Spark ships to the workers.
const BUCKETS_SCRIPT: &str = include_str!("buckets.py");
/// Polling interval for progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of Spark log lines shown if Spark fails without a task failure.
const LOG_LINES_SHOWN: usize = 20;

/// Finds `spark-submit` in `SPARK_HOME`, or else in `PATH`.
fn find_spark_submit() -> Result<PathBuf, JobError> {
    let home = std::env::var_os("SPARK_HOME").map(|home| Path::new(&home).join("bin"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = home.into_iter().chain(std::env::split_paths(&path));
    let mut programs = dirs.map(|dir| dir.join("spark-submit"));
    programs.find(|program| program.is_file()).ok_or_else(|| {
        JobError::Settings(
            "spark-submit is neither in SPARK_HOME nor in PATH; `pip install pyspark` installs it \
             (it needs Java 17)"
                .into(),
        )
    })
}

/// Returns a key pair that ends with the job, if the job's buckets are in Synod's object store.
async fn lend_key(connect: &ConnectArgs, job: &PreparedJob) -> Result<Option<TaskKey>, JobError> {
    let Some((buckets, url)) = job.s3.as_ref().zip(any_url(&job.plan)) else { return Ok(None) };
    let is_synod = buckets.is_synod(&url).map_err(|e| {
        JobError::Io(format!(
            "nothing was run, because the store did not say whether it lends key pairs to Spark's workers: {e}"
        ))
    })?;
    if !is_synod {
        return Ok(None);
    }

    let refusal = |reason: String| {
        JobError::Settings(format!(
            "nothing was run, because Spark's workers need an S3 key pair that ends with the job, and \
             only the cluster of {} can lend one: {reason}. Log in to that cluster, or name it with --endpoints",
            buckets.account().endpoint
        ))
    };
    let client = connect.client().await.map_err(refusal)?;
    let key = TaskKey::lend(&client, &job.plan, buckets).await;
    let key = key.map_err(|e| refusal(e.to_string()))?;
    if !key.is_lent() {
        key.end().await;
        return Err(refusal("the store refuses a pair from the selected cluster".into()));
    }
    Ok(Some(key))
}

/// Executes the plan.
pub async fn run(
    connect: &ConnectArgs,
    master: Option<&str>,
    job: &PreparedJob,
    screen: &Arc<Screen>,
) -> Result<JobOutcome, JobError> {
    // A local run sends the key pair nowhere.
    let is_local = master.is_some_and(|master| master.starts_with("local"));
    let key = if is_local { None } else { lend_key(connect, job).await? };

    let outcome = run_driver(master, job, key.as_ref(), screen).await;
    if let Some(key) = key {
        key.end().await;
    }
    outcome
}

async fn run_driver(
    master: Option<&str>,
    job: &PreparedJob,
    key: Option<&TaskKey>,
    screen: &Arc<Screen>,
) -> Result<JobOutcome, JobError> {
    let submit = find_spark_submit()?;
    let dir = job.work_dir.path();
    let io_error =
        |path: &Path, e: std::io::Error| JobError::Io(format!("{}: {e}", path.display()));
    let driver = dir.join("spark.py");
    let log = dir.join("spark.log");
    let buckets = dir.join("buckets.py");
    for (path, text) in [(&driver, DRIVER_SCRIPT), (&buckets, BUCKETS_SCRIPT)] {
        std::fs::write(path, text).map_err(|e| io_error(path, e))?;
    }
    let out = File::create(&log).map_err(|e| io_error(&log, e))?;
    let err = out.try_clone().map_err(|e| io_error(&log, e))?;
    let mut command = tokio::process::Command::new(&submit);
    if let Some(master) = master {
        command.args(["--master", master]);
        // A local run must not be reachable from other machines.
        if master.starts_with("local") {
            command.args(["--conf", "spark.ui.enabled=false"]);
            if std::env::var_os("SPARK_LOCAL_IP").is_none() {
                command.env("SPARK_LOCAL_IP", "127.0.0.1");
            }
        }
    }
    if let Some(key) = key {
        command.envs(key.variables());
    }
    // Use the Python next to a PyPI install of PySpark; it may not be first in `PATH`.
    let python = submit.with_file_name("python3");
    if std::env::var_os("PYSPARK_PYTHON").is_none() && python.exists() {
        command.env("PYSPARK_PYTHON", python);
    }
    command.arg("--py-files").arg(&buckets).arg(&driver).arg(dir);
    command.stdin(Stdio::null()).stdout(out).stderr(err).process_group(0).kill_on_drop(true);
    let mut child = command.spawn().map_err(|e| io_error(&submit, e))?;
    let stopped = wait_for_interrupt();
    tokio::pin!(stopped);
    let mut reports = Reports::new();
    let status = loop {
        tokio::select! {
            status = child.wait() => break status.map_err(|e| io_error(&submit, e))?,
            () = &mut stopped => {
                // Spark stops its tasks when the driver is terminated.
                if let Some(group) = child.id().and_then(|id| rustix::process::Pid::from_raw(id as i32)) {
                    let _ = rustix::process::kill_process_group(group, rustix::process::Signal::TERM);
                }
                let _ = child.wait().await;
                return Ok(JobOutcome::Interrupted);
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {
                reports = read_reports(job, reports).await;
                screen.stats.write(&reports);
                screen.update_totals(totals(&reports), [0, 0], 0);
            }
        }
    };
    reports = read_reports(job, reports).await;
    if status.success() {
        return Ok(JobOutcome::Succeeded(Box::new(totals(&reports)), reports));
    }
    let shared = job.shared.clone();
    let failure = synod_task::spawn_blocking(move || find_failure(&shared, &reports)).await;
    match failure.unwrap_or_default() {
        Some(failure) => Ok(JobOutcome::Failed(failure)),
        None => Err(JobError::Io(format!("Spark has failed ({status}):\n{}", last_lines(&log)))),
    }
}

/// Reads the tasks' reports. A rerun replaces the task's earlier report.
async fn read_reports(job: &PreparedJob, mut reports: Reports) -> Reports {
    let shared = job.shared.clone();
    let loaded = synod_task::spawn_blocking(move || {
        // Reports that cannot be read now are retried at the next poll.
        for task in shared.list_outcomes(false).unwrap_or_default() {
            reports.extend(shared.take_outcome(task, false).ok().map(|report| (task, report)));
        }
        reports
    });
    loaded.await.unwrap_or_default()
}

fn totals(reports: &Reports) -> JobTotals {
    let mut totals = JobTotals::default();
    reports.iter().for_each(|(task, report)| totals.add(*task, report));
    totals
}

/// Returns the failure of a task that did not succeed later.
fn find_failure(shared: &SharedStore, reports: &Reports) -> Option<TaskFailure> {
    let failed = shared.list_outcomes(true).unwrap_or_default();
    let failed = failed.iter().filter(|task| !reports.contains_key(task));
    let failures: Vec<TaskFailure> =
        failed.filter_map(|task| shared.read_outcome(*task, true).ok()).collect();
    let by_program = |f: &&TaskFailure| !matches!(f.cause, FailureCause::Other { .. });
    failures.iter().find(by_program).or(failures.first()).cloned()
}

fn last_lines(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    let tail = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
    tail.iter().map(|line| format!("  {}\n", synod_cli_base::printable(line))).collect()
}
