//! The everyday commands, which are named after Docker Compose's: `ps`, `logs`, `exec`, `run`,
//! `cp`, `restart`, `scale`, `stop` and `start`, and also `rollback`, `release`, `env`, `secret`,
//! `promote`, `copy-data`, `port-forward`, `errors`, `events`, `profile` and `history`.
//!
//! They find the jobs that the user means, and leave the work to the code of `synod job`.

mod changes;
mod copy;
mod errors;
mod events;
mod forward;
mod history;
mod logs;
mod profile;
mod ps;
mod release;
mod releases;
mod rollback;
mod run;
mod secret;
mod session;
mod target;
mod verdicts;

pub(super) use rollback::revert;

use super::compose::copy_data::CopyDataArgs;
use super::compose::promote::PromoteArgs;
use super::exec::ExecArgs;
use super::exec_output::Printer;
use super::{variables, with_timeout};
use crate::CliResult;
use clap::{Args, Subcommand};
use std::path::PathBuf;
use synod_cli_base::note;
use synod_compose::Variables;
use synod_jobs_client::exec::Builtin;
use synod_operations::exec::find_run;
use synod_supervisor::terminal;
use target::{Intent, ProjectArgs};

/// The everyday commands.
#[derive(Subcommand)]
pub enum EverydayCommand {
    /// List the instances of services, with health, release and ports
    Ps(ps::PsArgs),
    /// Print the output of an application, a service or an instance
    Logs(logs::LogsArgs),
    /// List the errors and exceptions that services have logged
    Errors(errors::ErrorsArgs),
    /// Filter, count and delete log lines, requests and spans
    Events(Box<events::EventsArgs>),
    /// Show where a service's threads spend their time, now and earlier
    Profile(profile::ProfileArgs),
    /// Run a command, or a shell, in an instance of a service
    Exec(ServiceExecArgs),
    /// Run a command once, in a new container of a service
    Run(run::RunArgs),
    /// Copy files to or from an instance of a service
    Cp(copy::CopyArgs),
    /// Reach a port of a service from this machine
    PortForward(forward::ForwardArgs),
    /// Set, list and remove the secrets of an application
    #[command(subcommand)]
    Secret(secret::SecretCommand),
    /// Restart services, one instance at a time
    Restart(changes::ServicesArgs),
    /// Set the number of instances of services
    Scale(changes::ScaleArgs),
    /// Undo the last release of an application or a service
    Rollback(rollback::RollbackArgs),
    /// Release the images that one environment runs in another
    Promote(Box<PromoteArgs>),
    /// Give an environment a scrubbed copy of another's data
    CopyData(CopyDataArgs),
    /// List, compare and follow the releases of an application
    #[command(subcommand)]
    Release(release::ReleaseCommand),
    /// Print or change the variables of a service
    Env(release::EnvArgs),
    /// List and compare the releases of each service
    Releases(releases::ReleasesArgs),
    /// List who has changed an application or a service, and when
    History(history::HistoryArgs),
    /// Stop an application or a service, and keep its volumes
    Stop(changes::ServicesArgs),
    /// Start a stopped application or service
    Start(changes::ServicesArgs),
}

impl EverydayCommand {
    /// Runs the command.
    pub fn run(self) -> CliResult {
        crate::runtime()?.block_on(async {
            match self {
                EverydayCommand::Ps(args) => args.run().await,
                EverydayCommand::Logs(args) => args.run().await,
                EverydayCommand::Errors(args) => args.run().await,
                EverydayCommand::Events(args) => args.run().await,
                EverydayCommand::Profile(args) => args.run().await,
                EverydayCommand::Exec(args) => args.run().await,
                EverydayCommand::Run(args) => args.run().await,
                EverydayCommand::Cp(args) => args.run().await,
                EverydayCommand::PortForward(args) => args.run().await,
                EverydayCommand::Secret(command) => command.run().await,
                EverydayCommand::Restart(args) => changes::restart(args).await,
                EverydayCommand::Scale(args) => args.run().await,
                EverydayCommand::Rollback(args) => args.run().await,
                EverydayCommand::Promote(args) => args.run().await,
                EverydayCommand::CopyData(args) => args.run().await,
                EverydayCommand::Release(args) => args.run().await,
                EverydayCommand::Env(args) => args.run().await,
                EverydayCommand::Releases(args) => args.run().await,
                EverydayCommand::History(args) => args.run().await,
                EverydayCommand::Stop(args) => changes::stop(args).await,
                EverydayCommand::Start(args) => changes::start(args).await,
            }
        })
    }
}

/// Arguments of `synod exec`.
#[derive(Args)]
pub struct ServiceExecArgs {
    /// Service (web, shop/web) or instance (web/0) [default instance: the first that is running]
    #[arg(value_name = "SERVICE")]
    target: String,
    /// Program and arguments [default: sh]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// Instance, counted from 1 as in Docker Compose: --index 1 is SERVICE/0
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "NUMBER")]
    index: Option<u32>,
    #[command(flatten)]
    process: ProgramArgs,
    #[command(flatten)]
    project: ProjectArgs,
}

// The flags that `exec` and `run` share. Not a doc comment, which clap would take for a description.
#[derive(Args)]
struct ProgramArgs {
    /// Set an environment variable; without a value, to the one that it has here
    #[arg(long, short, value_parser = variables::parse_or_inherit, value_name = "NAME=VALUE")]
    env: Vec<(String, String)>,
    /// Set the environment variables in this file
    #[arg(long, value_name = "FILE")]
    env_from_file: Vec<PathBuf>,
    /// Run the command in this directory
    #[arg(long, short, value_name = "DIR")]
    workdir: Option<String>,
    /// Run the command as this Unix user. --user is your Synod user
    #[arg(short = 'u', value_name = "USER[:GROUP]")]
    unix_user: Option<String>,
    /// Do not allocate a terminal, even if stdin and stdout are terminals
    #[arg(long, short = 'T', alias = "no-TTY")]
    no_tty: bool,
    /// Docker's flags for stdin and a terminal, which are the default
    #[arg(long, short, short_alias = 't', alias = "tty", action = clap::ArgAction::Count, hide = true)]
    interactive: u8,
}

impl ProgramArgs {
    fn variables(&self) -> CliResult<Variables> {
        let mut variables = variables::read_files(&self.env_from_file)?;
        variables.extend(self.env.iter().cloned());
        Ok(variables)
    }

    /// Returns the words that run a command in `--workdir`, where no container runtime does that.
    fn change_directory(&self) -> Vec<String> {
        let script = r#"cd -- "$1" && shift && exec "$@""#;
        self.workdir
            .iter()
            .flat_map(|dir| ["sh", "-c", script, "sh", dir])
            .map(String::from)
            .collect()
    }
}

impl ServiceExecArgs {
    async fn run(self) -> CliResult {
        let command = self.argv()?;
        let finder = self.project.open(Intent::Change).await?;
        let selection = finder.find(&self.target).await?.with_index(self.index)?;
        let job = selection.only_job("exec")?.name.clone();
        let view = with_timeout(&finder.connect, finder.jobs.for_job(&job).view()).await?;
        let is_json = finder.connect.is_json();
        let no_tty = self.process.no_tty || is_json;
        let exec = ExecArgs { job, task: selection.instance, no_tty, command };
        if find_run(&view, &exec.job, exec.task).is_err() {
            note(&format!("{} needs no running instance", synod_advice::run(&self.target)));
        }
        terminal::exit(exec.run(&finder.connect, &view, Printer::new(is_json)).await?)
    }

    /// Wraps the command in the programs that apply `--workdir`, `--env` and `-u`.
    fn argv(&self) -> CliResult<Vec<String>> {
        let mut argv = self.process.change_directory();
        let variables = self.process.variables()?;
        if !variables.is_empty() {
            argv.push("env".into());
            argv.extend(variables.iter().map(|(name, value)| format!("{name}={value}")));
        }
        match self.command.is_empty() {
            true => argv.push("sh".into()),
            false => argv.extend(self.command.iter().cloned()),
        }
        Ok(match self.process.unix_user.clone() {
            Some(user) => Builtin::AsUser { user, command: argv }.to_command(),
            None => argv,
        })
    }
}
