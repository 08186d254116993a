//! `synod job`: runs programs on the cluster and shows their status and logs.

mod application_command;
mod compose;
mod database_upgrade;
mod deploy;
mod drain;
mod event_feed;
mod everyday;
mod exec;
mod exec_output;
mod follow;
mod hold;
mod image_command;
mod jobspec;
mod jobspec_blocks;
mod lifecycle_args;
mod locality;
mod log_search;
mod logs;
pub mod network;
mod node_list;
mod nodes;
pub(crate) mod output;
mod placement_bench;
mod probes;
mod ready;
mod remedies;
mod scaling;
mod schedule;
mod shells;
mod show;
mod spec_args;
mod terminal_filter;
mod upload;
mod variables;
mod volume_command;
mod volume_prune;
mod volume_standby;
mod volumes;

use crate::CliResult;
use crate::client::{ConnectArgs, join_tokens};
pub use application_command::{ApplicationArgs, run as run_application};
use clap::{Args, Subcommand};
pub(crate) use compose::discover::full_name;
pub use compose::discover::has_compose_file;
pub(crate) use compose::environment::EnvironmentFlag;
pub use compose::environment::ask_for_confirmations;
pub use deploy::{DeployArgs, run as run_deploy, service_help};
pub use everyday::EverydayCommand;
pub use image_command::ImageArgs;
#[cfg(feature = "server")]
pub(crate) use jobspec::read_job_file;
pub use node_list::NodesArgs;
#[cfg(feature = "server")]
pub(crate) use ready::view_for_job;
pub(crate) use show::refusal_reason;
use spec_args::JobSpecArgs;
pub(crate) use spec_args::parse_seconds;
use std::path::PathBuf;
use synod_cli_base::note;
pub use synod_cli_operations::stored as operations;
use synod_jobs_client::{JobClient, explain_unplaceable};
use synod_jobs_placement::Explanation;
pub(crate) use synod_jobs_records::units::parse_bytes;
use synod_jobs_records::{Job, JobError, JobRecord, JobSnapshot, QueueShare, Scope, Stored};
use synod_join::messages::Revocation;
use synod_supervisor::terminal;
use tokio::signal::unix::{SignalKind, signal};
pub use volume_command::{VolumeCommand, run as run_volume};

pub use synod_jobs_records::TRIAL_VARIABLE;

/// Arguments of `synod job`.
#[derive(Args)]
pub struct JobArgs {
    #[command(subcommand)]
    command: JobCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum JobCommand {
    /// Run a job and stream its output until it finishes
    Run {
        #[command(flatten)]
        spec: Box<JobSpecArgs>,
        /// Return without waiting for the job to finish
        #[arg(long)]
        detach: bool,
        /// Submit even if no current node can run it, in case a suitable node joins
        #[arg(long)]
        anyway: bool,
    },
    /// Show where a job would run and what it would wait for, without starting it
    Plan(Box<JobSpecArgs>),
    /// Show the status of a job and its tasks, and why it is waiting
    Status {
        /// Job name
        job: String,
    },
    /// Print a task's output, from whichever node has it
    Logs(logs::LogsArgs),
    /// Run a command, or a shell, inside a running task, with its user and environment
    Exec(exec::ExecArgs),
    /// List the commands and shells that `synod exec` is running, or end one
    Shells {
        /// End the shell with this ID
        #[arg(long, value_name = "ID")]
        end: Option<String>,
    },
    /// Stop a job and wait for its tasks to exit; they are signalled, then killed after their grace
    /// period
    Stop {
        /// Job name
        job: String,
    },
    /// Set a service's instance count and wait until the instances are healthy
    Scale {
        /// Service name, as given to `synod deploy`
        job: String,
        /// Number of instances, or a range to autoscale within: 5, or 2..10
        #[arg(value_parser = scaling::parse_count)]
        count: scaling::InstanceCount,
    },
    /// Return a service to an earlier release, and wait until it is healthy
    Revert {
        /// Service name, as given to `synod deploy`
        job: String,
        /// A release from `synod releases` [default: the one before the last change]
        #[arg(value_name = "RELEASE")]
        number: Option<synod_jobs_records::releases::Number>,
    },
    /// Restart a service's instances one at a time, or stop a job and run it again
    Restart {
        /// Service or job name
        job: String,
    },
    /// Start a run of a scheduled job now, and stream its output until it finishes
    Trigger {
        /// Job name
        job: String,
        /// Return without waiting for the run to finish
        #[arg(long)]
        detach: bool,
    },
    /// Drain a node: move services elsewhere first, let jobs finish, and start no new tasks
    Drain(drain::DrainArgs),
    /// List jobs
    List {
        /// List only this application's jobs
        #[arg(long, value_name = "NAME")]
        application: Option<String>,
    },
    /// List nodes with their state and their offered and free resources
    Nodes(node_list::NodesArgs),
    /// Remove a lost or stopped node from `synod machine list` and from the diagnosis
    ForgetNode {
        /// Node name
        node: String,
    },
    /// Revoke a worker that has joined with a token: it loses its rights, its connections and its tasks
    RevokeNode {
        /// Node name
        node: String,
    },
    /// Reserve resources on a node without a job, and run a local command while holding them
    Hold(Box<hold::HoldArgs>),
    /// List programs that hold or are waiting for resources without a job
    Grants,
    /// List the licences that jobs share, or set a licence's count
    Licence {
        /// Licence name
        #[arg(requires = "count")]
        name: Option<String>,
        /// Number of tasks that may hold the licence at once; 0 removes it
        count: Option<u64>,
    },
    /// Show each queue's share of the cluster, or configure a queue
    Queue {
        /// Queue name
        name: Option<String>,
        /// Relative weight: a queue with 2 gets twice the share of a queue with 1 [default: 1]
        #[arg(long, requires = "name", value_name = "NUMBER")]
        weight: Option<u32>,
        /// Share of the cluster guaranteed to the queue when it needs it, such as 20% [default: 0%]
        #[arg(long, requires = "name", value_parser = spec_args::parse_percent, value_name = "PERCENT")]
        min: Option<u32>,
        /// Maximum share of the cluster, such as 50% [default: 100%]
        #[arg(long, requires = "name", value_parser = spec_args::parse_percent, value_name = "PERCENT")]
        max: Option<u32>,
    },
    /// Benchmark placement speed and cluster utilisation with a generated workload, in this process
    Trial(placement_bench::TrialArgs),
    /// Serve `synod deploy --adopt` on Docker's machine
    #[command(hide = true)]
    DockerAgent,
    #[command(flatten)]
    Internal(InternalCommand),
}

/// The commands with which a node's agent starts a task.
#[derive(Subcommand)]
pub enum InternalCommand {
    /// Supervise this node's tasks
    #[command(hide = true)]
    Keep,
    /// Run the health checks of this node's containers
    #[command(hide = true)]
    Check,
    /// Sample the threads of this node's tasks
    #[command(hide = true)]
    Sample,
    /// Keep this node's router for containers alive
    #[command(hide = true)]
    KeepNetwork { dir: PathBuf },
    /// Wait for a worker to exit, and stop the tasks that it has left running
    #[command(hide = true)]
    StopRemaining { data_dir: PathBuf },
    /// Execute the runtime that starts a task's container
    #[command(hide = true)]
    Contain {
        image: PathBuf,
        bundle: PathBuf,
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Copy files or forward a connection for a task
    #[command(hide = true)]
    Builtin {
        #[arg(long)]
        pid_file: Option<PathBuf>,
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Execute a task's program
    #[command(hide = true)]
    Enter {
        #[arg(long)]
        run_as: Option<String>,
        cgroup_files: Vec<PathBuf>,
        #[arg(last = true)]
        command: Vec<String>,
    },
}

impl JobCommand {
    /// Returns the jobs that the command reads.
    fn scope(&self) -> Scope {
        match self {
            JobCommand::Run { spec, .. } | JobCommand::Plan(spec) => spec.scope(),
            JobCommand::Status { job }
            | JobCommand::Logs(logs::LogsArgs { job, .. })
            | JobCommand::Trigger { job, .. }
            | JobCommand::Exec(exec::ExecArgs { job, .. })
            | JobCommand::Stop { job }
            | JobCommand::Scale { job, .. }
            | JobCommand::Revert { job, .. }
            | JobCommand::Restart { job } => Scope::Job(job.clone()),
            JobCommand::Shells { .. }
            | JobCommand::Nodes(_)
            | JobCommand::Licence { .. }
            | JobCommand::Queue { .. } => Scope::Capacity,
            _ => Scope::All,
        }
    }
}

impl JobArgs {
    /// Returns whether the command supervises a task or holds resources, and so must survive a
    /// closed stdout.
    pub fn holds_resource(&self) -> bool {
        matches!(self.command, JobCommand::Internal(InternalCommand::Keep) | JobCommand::Hold(_))
    }

    /// Returns the command if it is the agent's, which [`run`] does not run.
    pub fn internal(&self) -> Option<&InternalCommand> {
        match &self.command {
            JobCommand::Internal(command) => Some(command),
            _ => None,
        }
    }
}

/// Runs `synod job`.
pub fn run(args: JobArgs) -> CliResult {
    match args.command {
        JobCommand::DockerAgent => compose::adopt::agent::run(),
        _ => crate::runtime()?.block_on(args.run()),
    }
}

impl JobArgs {
    async fn run(self) -> CliResult {
        let connect = self.connect;
        if let JobCommand::Trial(trial) = &self.command {
            trial.run(&connect);
            return Ok(());
        }
        let jobs = ready::connect(&connect).await?.scoped(self.command.scope());
        let view = || with_timeout(&connect, jobs.view());
        match self.command {
            JobCommand::Run { spec, detach, anyway: force } => {
                let like = spec.like_name();
                let job = prepare(&connect, &jobs, *spec, force).await?;
                run_job(&connect, &jobs, &job, detach || job.schedule.is_some()).await?;
                // A slow pipe may have been silent when the job was submitted.
                like.map_or(Ok(()), |service| spec_args::check_no_input(&service))
            }
            JobCommand::Trigger { job, detach } => {
                let run = schedule::run_now(&view().await?, &job)?;
                run_job(&connect, &jobs, &run, detach).await
            }
            JobCommand::Plan(spec) => {
                let job = locality::add_hints(spec.job(&view().await?)?).await;
                show::print_plan(&connect, &job, &with_timeout(&connect, jobs.plan(&job)).await?);
                Ok(())
            }
            JobCommand::Status { job } => show::print_job(&connect, &view().await?, &job),
            JobCommand::Logs(args) => args.run(&connect, &jobs).await,
            JobCommand::Exec(args) => {
                terminal::exit(args.run(&connect, &view().await?, exec_output::Printer::Raw).await?)
            }
            JobCommand::Shells { end } => shells::run(&connect, &view().await?, end).await,
            JobCommand::Stop { job } => {
                with_timeout(&connect, jobs.stop(&job)).await?;
                logs::wait_ended(&connect, &jobs, &job).await
            }
            JobCommand::Scale { job, count } => deploy::scale(&connect, &jobs, &job, count).await,
            JobCommand::Revert { job, number } => {
                everyday::revert(&connect, &jobs, &job, number).await
            }
            JobCommand::Restart { job } => deploy::restart(&connect, &jobs, &job).await,
            JobCommand::Drain(args) => args.run(&connect, &jobs).await,
            JobCommand::List { application } => show::list(&connect, &jobs, application).await,
            JobCommand::Hold(args) => args.run(&connect, jobs.client()).await,
            JobCommand::Grants => hold::list(&connect, &jobs.client()).await,
            JobCommand::Nodes(args) => view().await.map(|view| args.print(&connect, &view)),
            JobCommand::ForgetNode { node } => {
                with_timeout(&connect, jobs.forget_node(&node)).await?;
                let text = format!("removed the record of {node}");
                connect.print(serde_json::json!({ "node": node, "forgotten": true }), text);
                Ok(())
            }
            JobCommand::RevokeNode { node } => {
                join_tokens::revoke(&connect, Revocation::Worker(node)).await
            }
            JobCommand::Licence { name: Some(name), count } => {
                with_timeout(&connect, jobs.set_licences(&name, count.unwrap_or(0))).await
            }
            JobCommand::Licence { .. } => {
                view().await.map(|view| nodes::print_licences(&connect, &view))
            }
            JobCommand::Queue { name: Some(name), weight, min, max } => {
                // Omitted values stay as they are.
                let current = view().await?.queues.get(&name).copied().unwrap_or_default();
                let share = QueueShare {
                    weight: weight.unwrap_or(current.weight),
                    min: min.unwrap_or(current.min),
                    max: max.unwrap_or(current.max),
                };
                with_timeout(&connect, jobs.set_queue(&name, share)).await
            }
            JobCommand::Queue { .. } => {
                view().await.map(|view| nodes::print_queues(&connect, &view))
            }
            JobCommand::Internal(_) | JobCommand::Trial(_) | JobCommand::DockerAgent => Ok(()),
        }
    }
}

/// Submits a job, streams its output and exits with its exit code. With `detach`, only prints its name.
async fn run_job(connect: &ConnectArgs, jobs: &JobClient, job: &Job, detach: bool) -> CliResult {
    // Once the job may exist, a Ctrl-C must stop it, and not only this process.
    let interrupts = (!detach).then(|| signal(SignalKind::interrupt())).transpose();
    let interrupts = interrupts.map_err(|e| format!("cannot listen for signals: {e}"))?;

    with_timeout(connect, jobs.submit(job)).await?;
    schedule::describe_next_run(job).iter().for_each(|text| note(text));

    let Some(interrupts) = interrupts else {
        show::print_submitted(connect, &job.name);
        return Ok(());
    };
    crate::exit_like(logs::follow_or_stop(connect, jobs, &job.name, interrupts).await?)
}

/// Builds the job to submit. Unless `force` is set, rejects a job that no node could run.
async fn prepare(
    connect: &ConnectArgs,
    jobs: &JobClient,
    spec: JobSpecArgs,
    force: bool,
) -> CliResult<Job> {
    let view = with_timeout(connect, jobs.view()).await?;
    spec.check_like(&view)?;
    let job = locality::add_hints(spec.job(&view)?).await;
    if !force && never_fits(&view, &job).is_some() {
        check_placeable(&ready::view_for_job(connect, jobs, &job).await?, &job)?;
    }
    volumes::warn_of_unmounted_volumes(connect, jobs, &job).await;
    Ok(job)
}

/// Explains why no node could run a job, even without its other tasks.
pub(crate) fn never_fits(view: &JobSnapshot, job: &Job) -> Option<Explanation> {
    explain_unplaceable(view, job).filter(|reason| !reason.fits_empty)
}

fn check_placeable(view: &JobSnapshot, job: &Job) -> CliResult {
    never_fits(view, job)
        .map_or(Ok(()), |reason| Err(show::unplaceable_message(view, job, &reason)))
}

fn find_job<'a>(view: &'a JobSnapshot, name: &str) -> CliResult<&'a Stored<JobRecord>> {
    view.jobs.get(name).ok_or_else(|| JobError::NotFound(name.into()).to_string())
}

/// Runs `synod explain job`, which shows a job's status and why it is waiting.
pub(crate) async fn explain(connect: &ConnectArgs, name: &str) -> CliResult {
    let jobs = JobClient::new(connect.client().await?);
    show::print_job(connect, &with_timeout(connect, jobs.for_job(name).view()).await?, name)
}

/// Applies the timeout to a call and converts its error to a message.
async fn with_timeout<T>(
    connect: &ConnectArgs,
    call: impl Future<Output = Result<T, JobError>>,
) -> CliResult<T> {
    connect.await_quorum(call).await?.map_err(|e| e.to_string())
}
