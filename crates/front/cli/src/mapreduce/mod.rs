//! `synod mapreduce`: runs two programs as mapper and reducer, as Hadoop Streaming does.

mod cluster;
mod explain_slow;
mod job_file;
mod loan;
mod locality;
mod progress;
mod replay;
mod screen;
mod spark;
mod task;

use crate::CliResult;
use crate::client::ConnectArgs;
use clap::{Args, Subcommand};
pub use job_file::job_name;
use screen::Screen;
pub use screen::{OutputStyle, log_line};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use synod_cli_base::note;
use synod_mapreduce::{JobTotals, TaskFailure, TaskId, TaskReport};
use synod_mapreduce_runner::{
    CancelHandle, JobError, JobRequest, LocalRunner, PreparedJob, prepare,
};
use synod_supervisor::terminal::EXIT_INTERRUPTED;

/// The Synod version recorded in plans. Nodes must run the same version.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Arguments of `synod mapreduce`.
#[derive(Args)]
pub struct MapreduceArgs {
    #[command(subcommand)]
    command: MapreduceCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum MapreduceCommand {
    /// Run a job
    Run {
        /// Job file; see docs/replacing/hadoop.md#describe-a-job-in-a-file for an example
        file: PathBuf,
        /// Where to run: local, cluster (nodes must run with --jobs), spark://HOST:PORT, or
        /// spark:MASTER with any Spark master, such as spark:local[2]
        #[arg(long, value_name = "WHERE", default_value = "local")]
        on: Backend,
        /// Number of concurrent tasks on this machine [default: one per core]
        #[arg(long, value_name = "COUNT")]
        tasks: Option<usize>,
    },
    /// Rerun one task of a failed job locally, with the current versions of the programs
    Replay {
        /// Job output: a directory, or s3://BUCKET/PREFIX
        #[arg(id = "job-output", value_name = "OUTPUT")]
        output: String,
        /// Task ID, such as m-00017
        task: TaskId,
        /// Print the task's input lines instead of running it
        #[arg(long)]
        input: bool,
    },
    /// Analyse a finished or running job
    Explain {
        #[command(subcommand)]
        command: ExplainCommand,
    },
    /// Run one task of a job on a cluster node
    #[command(hide = true)]
    Task { place: String, round: u32 },
}

#[derive(Subcommand)]
enum ExplainCommand {
    /// Show what took the most time and how to improve it
    Slow {
        /// Job file, or job output: a directory, or s3://BUCKET/PREFIX
        #[arg(id = "job-output", value_name = "JOB")]
        output: String,
    },
}

/// The backend that runs the tasks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Backend {
    /// This machine.
    Local,
    /// The cluster's job scheduler.
    Cluster,
    /// Spark, with the given master or else the one in its configuration.
    Spark(Option<String>),
}

impl FromStr for Backend {
    type Err = String;
    fn from_str(text: &str) -> Result<Backend, String> {
        match text {
            "local" => Ok(Backend::Local),
            "cluster" => Ok(Backend::Cluster),
            "spark" => Ok(Backend::Spark(None)),
            _ if text.starts_with("spark://") => Ok(Backend::Spark(Some(text.into()))),
            _ => match text.strip_prefix("spark:") {
                Some(master) if !master.is_empty() => Ok(Backend::Spark(Some(master.into()))),
                _ => {
                    Err("expected local, cluster, spark, spark://HOST:PORT or spark:MASTER".into())
                }
            },
        }
    }
}

/// Runs `synod mapreduce`.
pub fn run(args: MapreduceArgs) -> CliResult {
    match args.command {
        MapreduceCommand::Run { file, on, tasks } => {
            let style = if args.connect.is_json() { OutputStyle::Json } else { OutputStyle::Text };
            let spec = job_file::read(&file, &on);
            exit_with(spec.and_then(|spec| run_job(&args.connect, &spec, &on, tasks, style)))
        }
        MapreduceCommand::Replay { output, task, input } => replay::run(&output, task, input),
        MapreduceCommand::Explain { command: ExplainCommand::Slow { output } } => {
            explain_slow::run(&output, args.connect.is_json())
        }
        MapreduceCommand::Task { place, round } => task::run(&place, round),
    }
}

/// A job's outcome.
enum JobOutcome {
    Succeeded(Box<JobTotals>, BTreeMap<TaskId, TaskReport>),
    Failed(TaskFailure),
    Interrupted,
}

/// Exits with a job's exit code, or returns if that is 0.
pub fn exit_with(code: Result<i32, JobError>) -> CliResult {
    let code = code.unwrap_or_else(|refused| {
        note(&refused.to_string());
        refused.exit_code()
    });
    match code {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}

/// Runs a job to completion and returns its exit code.
pub fn run_job(
    connect: &ConnectArgs,
    spec: &JobRequest,
    backend: &Backend,
    tasks: Option<usize>,
    style: OutputStyle,
) -> Result<i32, JobError> {
    let runtime = crate::runtime().map_err(JobError::Io)?;
    let job = prepare(spec, VERSION)?;
    let screen = Arc::new(Screen::new(&job.plan, style));
    let outcome = match backend {
        Backend::Local => runtime.block_on(run_local(&job, &screen, tasks))?,
        Backend::Cluster => runtime.block_on(cluster::run(connect, &job, &screen))?,
        Backend::Spark(master) => {
            runtime.block_on(spark::run(connect, master.as_deref(), &job, &screen))?
        }
    };
    match outcome {
        JobOutcome::Succeeded(totals, reports) => {
            let output = job.commit(&reports, &screen.stats.summary(&reports))?;
            screen.report_success(&totals, &output);
            Ok(0)
        }
        JobOutcome::Failed(failure) => {
            job.abort(&failure);
            screen.report_failure(&job.plan, &failure);
            Ok(1)
        }
        JobOutcome::Interrupted => {
            screen.clear_progress();
            note("interrupted; the output is not complete");
            Ok(EXIT_INTERRUPTED)
        }
    }
}

/// Runs a job on this machine.
async fn run_local(
    job: &PreparedJob,
    screen: &Arc<Screen>,
    tasks: Option<usize>,
) -> Result<JobOutcome, JobError> {
    let slots = tasks.or_else(|| std::thread::available_parallelism().ok().map(Into::into));
    let stop = Arc::new(CancelHandle::default());
    let screen = screen.clone();
    let plan = job.plan.clone();
    let stopped = stop.clone();
    let s3 = job.s3.clone();
    let work = synod_task::spawn_blocking(move || {
        let slots = slots.unwrap_or(1);
        let s3 = s3.as_ref();
        LocalRunner { slots, cancel: &stopped, observer: &*screen, s3 }.run(&plan)
    });
    tokio::pin!(work);
    let (done, interrupted) = tokio::select! {
        done = &mut work => (done, false),
        () = wait_for_interrupt() => {
            stop.cancel();
            (work.await, true)
        }
    };
    match done {
        _ if interrupted => Ok(JobOutcome::Interrupted),
        Ok(Ok(tasks)) => {
            Ok(JobOutcome::Succeeded(Box::new(tasks.totals()), tasks.reports().clone()))
        }
        Ok(Err(failure)) => Ok(JobOutcome::Failed(failure)),
        Err(e) => Err(JobError::Io(format!("cannot run a task: {e}"))),
    }
}

/// Waits for SIGINT, SIGTERM or SIGHUP.
async fn wait_for_interrupt() {
    use tokio::signal::unix::{SignalKind, signal};
    let stop_signals = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let [Ok(mut int), Ok(mut term), Ok(mut hup)] = stop_signals.map(signal) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = int.recv() => {}
        _ = term.recv() => {}
        _ = hup.recv() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_backend_names() {
        let spark = |master: &str| Ok(Backend::Spark(Some(master.into())));
        assert_eq!("spark://h:7077".parse(), spark("spark://h:7077"));
        assert_eq!("spark:local[2]".parse(), spark("local[2]"));
        assert_eq!("spark".parse(), Ok(Backend::Spark(None)));
        assert!("spark:".parse::<Backend>().is_err() && "hadoop".parse::<Backend>().is_err());
    }
}
