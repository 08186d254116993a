//! `synod run`: a job that is like a service, and is attached to this process's streams.

use super::ProgramArgs;
use super::target::{Finder, FoundJob, Intent, ProjectArgs, label};
use crate::CliResult;
use crate::job::exec::{ExecArgs, terminal_kind, uses_terminal};
use crate::job::exec_output::Printer;
use crate::job::logs::{wait_ended, watch_views};
use crate::job::spec_args::{check_no_input, one_off_job};
use crate::job::{ready, show, with_timeout};
use clap::Args;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;
use synod_cli_base::note;
use synod_jobs_client::exec::Builtin;
use synod_jobs_client::explain_pending;
use synod_jobs_records::{
    Job, JobSnapshot, NAME_MAX, RunEnd, TaskState, VolumeMount, qualified_name,
};
use synod_supervisor::signals::{Signals, abandon_wait};
use synod_supervisor::terminal;

/// Delay before reporting why the job has not started.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// Separates the service's name from the digits in the name of a job.
const INFIX: &str = "-run-";

/// Returns whether a job looks like one of `synod run`, which nobody wants to be offered as a name.
pub(super) fn is_one_off(job: &Job) -> bool {
    job.is_attached || !job.is_service && job.reruns == 0 && job.name.contains(INFIX)
}

/// Arguments of `synod run`.
#[derive(Args)]
pub struct RunArgs {
    /// Service (web, shop/web) whose image, environment, networks, files and volumes are used
    #[arg(value_name = "SERVICE")]
    target: String,
    /// Program and arguments [default: the service's command]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// Replace the entry point, and drop the service's command
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Print the job's name and return; `synod logs` has its output
    #[arg(long, short)]
    detach: bool,
    /// Name of the job [default: SERVICE-run-DIGITS]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Docker's flag. The container is always removed
    #[arg(long = "rm")]
    _rm: bool,
    /// Do not start the dependencies of a service that is not deployed
    #[arg(long)]
    no_deps: bool,
    /// For a service that is not deployed: replace the volume's version of this mounted file with yours, or
    /// of each file in this directory that you have changed; repeatable
    #[arg(long, value_name = "PATH")]
    prefer_local: Vec<PathBuf>,
    /// For a service that is not deployed: leave out your changes to this mounted file or directory;
    /// repeatable
    #[arg(long, value_name = "PATH")]
    prefer_volume: Vec<PathBuf>,
    /// For a service that is not deployed: create new volumes empty, even if Docker on this computer has
    /// data for them
    #[arg(long)]
    start_empty: bool,
    #[command(flatten)]
    process: ProgramArgs,
    #[command(flatten)]
    project: ProjectArgs,
}

impl RunArgs {
    pub(super) async fn run(mut self) -> CliResult {
        // No process stays to forward the input, and a program that finds none would end with success.
        if self.detach {
            check_no_input(&self.target)?;
        }

        let finder = self.project.open(Intent::Change).await?;
        self.process.no_tty |= finder.connect.is_json();
        let Finder { connect, jobs, .. } = &finder;
        let service = match self.project.undeployed(&finder, &self.target).await? {
            Some(mut undeployed) => {
                undeployed.args.prefer_local.clone_from(&self.prefer_local);
                undeployed.args.prefer_volume.clone_from(&self.prefer_volume);
                undeployed.args.start_empty = self.start_empty;
                Box::pin(undeployed.prepare(connect, !self.no_deps)).await?
            }
            None if !(self.prefer_local.is_empty() && self.prefer_volume.is_empty()) => {
                return Err(format!(
                    "{} is deployed, so the command gets the deployed files: pass --prefer-local or --prefer-volume to `synod deploy`",
                    self.target
                ));
            }
            None => self.deployed_spec(&finder).await?,
        };

        let job = self.job(&service)?;
        let view = ready::view(connect, &jobs.for_job(&service.name)).await?;
        if let Some(reason) = view.describe_lost_volume(&service.name) {
            return Err(format!("cannot run a command for {}: {reason}", label(&service)));
        }
        crate::job::check_placeable(&view, &job)?;
        let mut signals = Signals::listen()?;
        with_timeout(connect, jobs.submit(&job)).await?;
        if self.detach {
            show::print_submitted(connect, &job.name);
            return Ok(());
        }
        let started = tokio::select! {
            started = wait_running(&finder, &job.name) => started,
            signal = signals.termination() => Err(abandon_wait(signal)),
        };
        // From here on the node ends the job if this process dies. Outliving a Ctrl-C would pass the
        // end of an interrupted pipeline on as the end of the input.
        signals.restore();
        let command = Builtin::Attach.to_command();
        let attach =
            ExecArgs { job: job.name.clone(), task: Some(0), no_tty: self.process.no_tty, command };
        let printer = Printer::new(connect.is_json());
        let code = async { attach.run(connect, &started?, printer).await }.await;
        if code.is_err() && with_timeout(connect, jobs.stop(&job.name)).await.is_err() {
            return code.map(drop);
        }
        let end = read_end(&finder, &job.name).await;
        if let Some(
            end @ (RunEnd::OutOfMemory { .. }
            | RunEnd::Unhealthy { .. }
            | RunEnd::Killed { .. }
            | RunEnd::NodeLost),
        ) = end
        {
            note(&format!("{}: {end}", job.name));
        }
        terminal::exit(code?)
    }

    async fn deployed_spec(&self, finder: &Finder) -> CliResult<Job> {
        let selection = finder.find(&self.target).await.map_err(|error| {
            format!(
                "{error}\n`synod run` takes a service; `synod job run` takes any image or program"
            )
        })?;
        let selection = selection.without_instance("run")?;
        let service = selection.only_job("run")?;
        self.check_volumes(service)?;
        Ok(service.spec().clone())
    }

    /// Checks the use of the volumes that the service shares with no other.
    fn check_volumes(&self, service: &FoundJob) -> CliResult {
        let spec = service.spec();
        let label = service.label();
        let Some(VolumeMount { name, .. }) = spec.own_volumes().next() else { return Ok(()) };
        let is_own_program =
            self.entrypoint.is_none() && (self.command.is_empty() || self.command == spec.command);
        if is_own_program && !service.has_ended() {
            return Err(format!(
                "a second {label} could damage its volume {name}: name another program, or stop it first with {}",
                synod_advice::stop(service.target())
            ));
        }
        if spec.count > 1 {
            note(&format!(
                "each instance of {label} has volumes of its own: using those of {label}/0"
            ));
        }
        Ok(())
    }

    fn job(&self, service: &Job) -> CliResult<Job> {
        let digits = RandomState::new().hash_one(&service.name) & 0xff_ffff;
        let suffix = format!("{INFIX}{digits:06x}");
        let name = match &self.name {
            Some(name) => qualified_name(service.application_name(), name),
            None => format!("{:.*}{suffix}", NAME_MAX - suffix.len(), service.name),
        };
        let shared = |mount: &VolumeMount| VolumeMount { shared: true, ..mount.clone() };
        let keeps_command = self.command.is_empty() && self.entrypoint.is_none();
        let mut job = Job {
            name,
            command: if keeps_command { &service.command } else { &self.command }.clone(),
            user: self.process.unix_user.clone().or(service.user.clone()),
            volumes: service.volumes.iter().map(shared).collect(),
            volume_group: service.volume_group.clone(),
            absent_volumes: Vec::new(),
            stop: service.stop.clone(),
            // The command may not be safe to repeat.
            reruns: 0,
            protected_tasks: 1,
            ..one_off_job(service)
        };
        let has_terminal = !self.detach && uses_terminal(self.process.no_tty);
        job.env.extend(has_terminal.then(|| ("TERM".to_owned(), terminal_kind())));
        for (name, value) in self.process.variables()? {
            job.env_from.remove(&name);
            job.env.insert(name, value);
        }
        if let Some((own, original)) = job.isolation.as_mut().zip(service.isolation.as_ref()) {
            let entrypoint =
                self.entrypoint.as_deref().map(synod_compose::split_words).transpose()?;
            own.post_start.clone_from(&original.post_start);
            let container = &mut own.container;
            container.mounts.clone_from(&original.container.mounts);
            container.entrypoint = entrypoint.or(container.entrypoint.take());
            container.working_dir = self.process.workdir.clone().or(container.working_dir.take());
            container.tty = has_terminal;
        } else if self.entrypoint.is_some() || job.image.is_some() && self.process.workdir.is_some()
        {
            return Err("--entrypoint and --workdir need a container with --isolate".into());
        } else {
            job.command.splice(..0, self.process.change_directory());
        }
        job.is_attached = !self.detach;
        job.validate().map(|()| job)
    }
}

/// Waits until the job's task is ready for its client.
async fn wait_running(finder: &Finder, name: &str) -> CliResult<JobSnapshot> {
    let mut views = watch_views(&finder.connect, &finder.jobs.for_job(name)).await?;
    let mut reported = None;
    loop {
        let view = views.borrow_and_update().clone();
        let stored = view.jobs.get(name).filter(|stored| !stored.record.stopped);
        let stored = stored.ok_or_else(|| format!("{name} was stopped"))?;
        match view.task(name, 0).map(|task| &task.state) {
            Some(TaskState::Running { .. }) => return Ok(view),
            Some(TaskState::Ended { end, .. }) => return Err(format!("{name}: {end}")),
            _ => {}
        }
        tokio::select! {
            Ok(()) = views.changed() => {}
            () = tokio::time::sleep(REPORT_DELAY) => {
                let reason = explain_pending(&view, stored).map(|reason| reason.to_string());
                if let Some(reason) = reason.filter(|reason| reported.as_ref() != Some(reason)) {
                    note(&show::pending_message(name, &reason));
                    reported = Some(reason);
                }
            }
        }
    }
}

/// Waits until the job has released its volumes and resources, and returns how it ended.
async fn read_end(Finder { connect, jobs, .. }: &Finder, name: &str) -> Option<RunEnd> {
    wait_ended(connect, jobs, name).await.ok()?;
    match &with_timeout(connect, jobs.for_job(name).view()).await.ok()?.task(name, 0)?.state {
        TaskState::Ended { end, .. } => Some(end.clone()),
        _ => None,
    }
}
