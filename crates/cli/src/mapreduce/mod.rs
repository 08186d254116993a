//! `synod mapreduce`: runs two programs as mapper and reducer, as Hadoop Streaming does.

mod cluster;
mod file;
mod near;
mod node;
mod progress;
mod replay;
mod screen;
mod slow;
mod spark;

use crate::Outcome;
use crate::client::Connect;
use clap::{Args, Subcommand};
pub use file::job_name;
use screen::Screen;
pub use screen::{Voice, log_line};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use synod_agent::note;
use synod_mapreduce::{Failure, Report, TaskId, Totals};
use synod_streaming::{Local, Prepared, Refused, Stop, Wanted, prepare};

/// The Synod version recorded in plans. Nodes must run the same version.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Exit code of an interrupted job.
const INTERRUPTED: i32 = 130;

/// Arguments of `synod mapreduce`.
#[derive(Args)]
pub struct MapreduceArgs {
    #[command(subcommand)]
    command: MapreduceCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Subcommand)]
enum MapreduceCommand {
    /// Run a job
    Run {
        /// A job file: docs/use/mapreduce.md has an example
        file: PathBuf,
        /// Where: local, cluster (its nodes run with --jobs), spark://HOST:PORT, or spark:MASTER
        /// with any master that Spark knows, such as spark:local[2]
        #[arg(long, value_name = "WHERE", default_value = "local")]
        on: Back,
        /// Tasks that run at once on this machine [default: one a core]
        #[arg(long, value_name = "COUNT")]
        tasks: Option<usize>,
    },
    /// Run one task of a failed job again, on this machine, with the programs as they are now
    Replay {
        /// The job's output: a folder, or s3://BUCKET/PREFIX
        #[arg(id = "job-output", value_name = "OUTPUT")]
        output: String,
        /// The task, such as m-00017
        task: TaskId,
        /// Print the lines that its program gets, and run nothing
        #[arg(long)]
        input: bool,
    },
    /// Find out about a job that is done, or runs
    Explain {
        #[command(subcommand)]
        what: Explain,
    },
    /// Runs one task of a job on a node of the cluster
    #[command(hide = true)]
    Task { place: String, round: u32 },
}

#[derive(Subcommand)]
enum Explain {
    /// What has cost the most time, and what to do about it
    Slow {
        /// The job's file, or its output: a folder, or s3://BUCKET/PREFIX
        #[arg(id = "job-output", value_name = "JOB")]
        output: String,
    },
}

/// The backend that runs the tasks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Back {
    /// This machine.
    Local,
    /// The cluster's job scheduler.
    Cluster,
    /// Spark, with the given master or else the one in its configuration.
    Spark(Option<String>),
}

impl FromStr for Back {
    type Err = String;
    fn from_str(text: &str) -> Result<Back, String> {
        match text {
            "local" => Ok(Back::Local),
            "cluster" => Ok(Back::Cluster),
            "spark" => Ok(Back::Spark(None)),
            _ if text.starts_with("spark://") => Ok(Back::Spark(Some(text.into()))),
            _ => match text.strip_prefix("spark:") {
                Some(master) if !master.is_empty() => Ok(Back::Spark(Some(master.into()))),
                _ => Err("it is local, cluster, spark, spark://HOST:PORT or spark:MASTER".into()),
            },
        }
    }
}

/// Runs `synod mapreduce`.
pub fn run(args: MapreduceArgs) -> Outcome {
    match args.command {
        MapreduceCommand::Run { file, on, tasks } => {
            let voice = if args.connect.json() { Voice::Json } else { Voice::Text };
            let wanted = file::read(&file, &on);
            end(wanted.and_then(|wanted| start(&args.connect, &wanted, &on, tasks, voice)))
        }
        MapreduceCommand::Replay { output, task, input } => replay::run(&output, task, input),
        MapreduceCommand::Explain { what: Explain::Slow { output } } => {
            slow::run(&output, args.connect.json())
        }
        MapreduceCommand::Task { place, round } => node::run(&place, round),
    }
}

/// A job's outcome.
enum Done {
    Well(Box<Totals>, BTreeMap<TaskId, Report>),
    Failed(Failure),
    Interrupted,
}

/// Exits with a job's exit code, or returns if that is 0.
pub fn end(code: Result<i32, Refused>) -> Outcome {
    let code = code.unwrap_or_else(|refused| {
        note(&refused.to_string());
        refused.code()
    });
    match code {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}

/// Runs a job to completion and returns its exit code.
pub fn start(
    connect: &Connect,
    wanted: &Wanted,
    on: &Back,
    tasks: Option<usize>,
    voice: Voice,
) -> Result<i32, Refused> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|e| Refused::Io(format!("cannot start a runtime: {e}")))?;
    let job = prepare(wanted, VERSION)?;
    let screen = Arc::new(Screen::new(&job.plan, voice));
    let done = match on {
        Back::Local => runtime.block_on(local(&job, &screen, tasks))?,
        Back::Cluster => runtime.block_on(cluster::run(connect, &job, &screen))?,
        Back::Spark(master) => runtime.block_on(spark::run(master.as_deref(), &job, &screen))?,
    };
    match done {
        Done::Well(totals, reports) => {
            let output = job.finish(&reports, &screen.notes.summary(&reports))?;
            screen.done(&totals, &output);
            Ok(0)
        }
        Done::Failed(failure) => {
            job.give_up(&failure);
            screen.failed(&job.plan, &failure);
            Ok(1)
        }
        Done::Interrupted => {
            screen.end();
            note("interrupted; the output is not complete");
            Ok(INTERRUPTED)
        }
    }
}

/// Runs a job on this machine.
async fn local(
    job: &Prepared,
    screen: &Arc<Screen>,
    tasks: Option<usize>,
) -> Result<Done, Refused> {
    let slots = tasks.or_else(|| std::thread::available_parallelism().ok().map(Into::into));
    let (stop, screen, plan) = (Arc::new(Stop::default()), screen.clone(), job.plan.clone());
    let (stopped, buckets) = (stop.clone(), job.buckets.clone());
    let work = tokio::task::spawn_blocking(move || {
        let (slots, buckets) = (slots.unwrap_or(1), buckets.as_ref());
        Local { slots, stop: &stopped, watch: &*screen, buckets }.run(&plan)
    });
    tokio::pin!(work);
    let (done, interrupted) = tokio::select! {
        done = &mut work => (done, false),
        () = interrupted() => {
            stop.stop();
            (work.await, true)
        }
    };
    match done {
        _ if interrupted => Ok(Done::Interrupted),
        Ok(Ok(tasks)) => Ok(Done::Well(Box::new(tasks.totals()), tasks.reports().clone())),
        Ok(Err(failure)) => Ok(Done::Failed(failure)),
        Err(e) => Err(Refused::Io(format!("a task cannot be run: {e}"))),
    }
}

/// Waits for SIGINT, SIGTERM or SIGHUP.
async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let ends = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let [Ok(mut int), Ok(mut term), Ok(mut hup)] = ends.map(signal) else {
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
    fn back_ends_as_people_name_them() {
        let spark = |master: &str| Ok(Back::Spark(Some(master.into())));
        assert_eq!("spark://h:7077".parse(), spark("spark://h:7077"));
        assert_eq!("spark:local[2]".parse(), spark("local[2]"));
        assert_eq!("spark".parse(), Ok(Back::Spark(None)));
        assert!("spark:".parse::<Back>().is_err() && "hadoop".parse::<Back>().is_err());
    }
}
