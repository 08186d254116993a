//! The everyday commands, which are named after Docker Compose's: `ps`, `logs`, `exec`, `restart`,
//! `scale`, `rollback`, `releases`, `stop` and `start`, and also `errors`.
//!
//! They find the jobs that the user means, and leave the work to the code of `synod job`.

mod changes;
mod errors;
mod logs;
mod ps;
mod releases;
mod target;

use super::exec::ExecArgs;
use super::with_timeout;
use crate::CliResult;
use clap::{Args, Subcommand};
use synod_supervisor::terminal;
use target::{Intent, ProjectArgs};

/// The everyday commands.
#[derive(Subcommand)]
pub enum EverydayCommand {
    /// List the instances of services, with health, version and ports
    Ps(ps::PsArgs),
    /// Print the output of an application, a service or an instance
    Logs(logs::LogsArgs),
    /// List the errors and exceptions that services have logged
    Errors(errors::ErrorsArgs),
    /// Run a command, or a shell, in an instance of a service
    Exec(ServiceExecArgs),
    /// Restart services, one instance at a time
    Restart(changes::ServicesArgs),
    /// Set the number of instances of services
    Scale(changes::ScaleArgs),
    /// Return a service to an earlier version
    Rollback(changes::RollbackArgs),
    /// List the versions of services, and what changed in each
    Releases(changes::ServicesArgs),
    /// Stop an application or a service, and keep its volumes
    Stop(changes::ServicesArgs),
    /// Start a stopped application or service
    Start(changes::ServicesArgs),
}

impl EverydayCommand {
    /// Runs the command.
    pub fn run(self) -> CliResult {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| format!("cannot start a runtime: {e}"))?;
        runtime.block_on(async {
            match self {
                EverydayCommand::Ps(args) => args.run().await,
                EverydayCommand::Logs(args) => args.run().await,
                EverydayCommand::Errors(args) => args.run().await,
                EverydayCommand::Exec(args) => args.run().await,
                EverydayCommand::Restart(args) => changes::restart(args).await,
                EverydayCommand::Scale(args) => args.run().await,
                EverydayCommand::Rollback(args) => args.run().await,
                EverydayCommand::Releases(args) => releases::run(args).await,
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
    /// Set an environment variable; the instance needs the program env
    #[arg(long, short, value_parser = super::spec_args::parse_variable, value_name = "NAME=VALUE")]
    env: Vec<(String, String)>,
    /// Run the command in this directory; the instance needs the program sh
    #[arg(long, short, value_name = "DIR")]
    workdir: Option<String>,
    /// Do not allocate a terminal, even if stdin and stdout are terminals
    #[arg(long, short = 'T', alias = "no-TTY")]
    no_tty: bool,
    /// Docker's flags for stdin and a terminal, which are the default
    #[arg(long, short, short_alias = 't', alias = "tty", action = clap::ArgAction::Count, hide = true)]
    interactive: u8,
    /// Docker's flag for the Unix user, which is refused with an explanation
    #[arg(short = 'u', hide = true)]
    unix_user: Option<String>,
    #[command(flatten)]
    project: ProjectArgs,
}

impl ServiceExecArgs {
    async fn run(self) -> CliResult {
        if self.unix_user.is_some() {
            return Err("-u is not supported: the command runs as the service's own user".into());
        }
        let finder = self.project.open(Intent::Change).await?;
        let selection = finder.find(&self.target).await?.with_index(self.index)?;
        let job = selection.only_job("exec")?.name.clone();
        let view = with_timeout(&finder.connect, finder.jobs.for_job(&job).view()).await?;
        let exec =
            ExecArgs { job, task: selection.instance, no_tty: self.no_tty, command: self.argv() };
        terminal::exit(exec.run(&finder.connect, &view).await?)
    }

    /// Wraps the command in the programs that apply `--workdir` and `--env`.
    fn argv(&self) -> Vec<String> {
        let mut argv = Vec::new();
        if let Some(dir) = &self.workdir {
            argv.extend(
                ["sh", "-c", r#"cd -- "$1" && shift && exec "$@""#, "sh", dir].map(String::from),
            );
        }
        if !self.env.is_empty() {
            argv.push("env".into());
            argv.extend(self.env.iter().map(|(name, value)| format!("{name}={value}")));
        }
        match self.command.is_empty() {
            true => argv.push("sh".into()),
            false => argv.extend(self.command.iter().cloned()),
        }
        argv
    }
}
