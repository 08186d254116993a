//! `synod mapreduce task`: runs one attempt on a cluster node.

use super::VERSION;
use super::locality::prefer_local_node;
use super::replay::{log, plan_paths};
use crate::CliResult;
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_cli_base::note;
use synod_mapreduce::{Attempt, Plan};
use synod_mapreduce_runner::{
    AttemptBatch, CancelHandle, SharedStore, TaskContext, WorkDir, s3_client_for,
};

/// Exit code of a task whose job cannot run on its node.
pub const EXIT_CANNOT_RUN: i32 = 78;
/// Environment variable with the job directory's name, if it is on a shared file system.
pub const JOB_DIR_ENV: &str = "SYNOD_MAPREDUCE_FOLDER";
/// Working directory, within the task's private directory that the node cleans up.
const WORK_DIR: &str = "job";
/// Carries the job's `env` as JSON, which a plan in a bucket lacks. The cluster seals it.
pub(super) const VARIABLES_ENV: &str = "SYNOD_MAPREDUCE_VARIABLES";
/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// This node's assignment.
struct Assignment {
    plan: Plan,
    round: AttemptBatch,
    attempt: Attempt,
}

fn read_assignment(shared: &SharedStore, round: u32, number: usize) -> std::io::Result<Assignment> {
    let mut plan = shared.read_plan()?;
    if let Ok(variables) = std::env::var(VARIABLES_ENV) {
        plan.job.env = serde_json::from_str(&variables)?;
    }

    let round = shared.read_round(round)?;
    let attempt = round.attempts.get(number).cloned();
    let attempt = attempt.ok_or_else(|| std::io::Error::other("task attempt not found"))?;
    Ok(Assignment { plan, round, attempt })
}

/// Reports the number of bytes read on stdout, which the submitter polls.
#[derive(Default)]
struct ProgressReporter {
    bytes_read: AtomicU64,
    last_report: Mutex<Option<Instant>>,
}

impl ProgressReporter {
    fn add(&self, bytes: u64) {
        let read = self.bytes_read.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let mut last = self.last_report.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|last| last.elapsed() > REPORT_INTERVAL) {
            *last = Some(Instant::now());
            // A failed write only loses a progress update.
            let _ = writeln!(std::io::stdout(), "{read}");
        }
    }
}

/// Runs this task's attempt in a round. `location` is the location of the job's shared data, or its
/// parent directory.
pub fn run(location: &str, round: u32) -> CliResult {
    let dir = std::env::var(JOB_DIR_ENV).map(|dir| format!("{location}/{dir}"));
    let location = &dir.unwrap_or_else(|_| location.to_owned());
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let node = variable("SYNOD_NODE");
    let token = variable("SYNOD_TOKEN");
    let number = variable("SYNOD_TASK").parse();
    let number =
        number.map_err(|_| "this command is internal: only `synod mapreduce run` can start it")?;
    let exit_cannot_run = |reason: String| -> ! {
        note(&reason);
        std::process::exit(EXIT_CANNOT_RUN)
    };
    let s3 = s3_client_for([location]).map_err(|e| e.to_string())?;
    s3.iter().for_each(prefer_local_node);
    let shared = SharedStore::open(location, s3.as_ref());
    let Assignment { mut plan, round, attempt } = match read_assignment(&shared, round, number) {
        Ok(order) if order.plan.version == VERSION => order,
        Ok(order) => {
            let submitter_version = order.plan.version;
            exit_cannot_run(format!(
                "{node} runs synod {VERSION}, but the job was submitted with synod {submitter_version}"
            ))
        }
        Err(e) if s3.is_some() => exit_cannot_run(format!(
            "{node} cannot read the job's files from the output bucket ({e}): the AWS_ENDPOINT_URL that the job was submitted with must be reachable from every node"
        )),
        Err(e) => exit_cannot_run(format!(
            "{node} cannot read {e}: a job on the cluster needs its input and output in \
             directories that all nodes see, or in buckets (s3://BUCKET/PREFIX)"
        )),
    };
    let work_dir =
        std::env::current_dir().map_err(|e| format!("the task's directory: {e}"))?.join(WORK_DIR);
    plan.work_dir = work_dir.display().to_string();
    shared
        .fetch_files(&WorkDir::from_path(&work_dir))
        .map_err(|e| format!("the job's files: {e}"))?;
    let s3 = match s3 {
        None => {
            s3_client_for(plan_paths(&plan)).map_err(|e| e.to_string())?.inspect(prefer_local_node)
        }
        some => some,
    };
    let stop = CancelHandle::default();
    let reporter = ProgressReporter::default();
    let suffix = format!(".{token}");
    let on_read = |_, bytes| reporter.add(bytes);
    let plan = &plan;
    let map_outputs = &|| round.maps.clone();
    let s3 = s3.as_ref();
    let context = TaskContext {
        plan,
        shared: &shared,
        s3,
        map_outputs,
        suffix,
        cancel: &stop,
        log: &log,
        on_read: &on_read,
    };
    let recorded = match context.run(&attempt) {
        Ok(mut report) => {
            report.times.node = node;
            shared.write_outcome(attempt.task, false, &report)
        }
        Err(failure) => {
            let recorded = shared.write_outcome(attempt.task, true, &failure);
            recorded.map_err(|e| format!("cannot record the task's failure: {e}"))?;
            return Err(format!("{} has failed", attempt.task));
        }
    };
    recorded.map_err(|e| format!("cannot record the task's result: {e}"))
}
