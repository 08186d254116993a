//! `synod deploy`: creates or updates a long-running service.

use super::compose::adopt::{self, WithRoot};
use super::compose::{self, ComposeArgs, PullPolicy, ServiceOptions};
use super::follow::{Application, print_notices};
use super::jobspec_blocks::scaling_metric;
use super::lifecycle_args::{ProcessArgs, ServiceArgs, parse_millis};
use super::logs::{StartupLogs, watch_views};
use super::scaling::{self, InstanceCount, ScalingTargets, apply_scaling, scaled};
use super::spec_args::{ResourceArgs, parse_variable};
use super::{jobspec, probes, ready, show, upload, variables, volumes, with_timeout};
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::{Args, FromArgMatches};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_cli_base::note;
use synod_jobs_client::{ATTEMPTS_MAX, JobClient, explain_pending, now_ms};
use synod_jobs_records::releases::{
    Aftermath, Failure, Intent, Plan, Progress, Target, Update, WayBack, rollout_progress,
    runs_steadily, way_back,
};
use synod_jobs_records::{
    DEFAULT_APPLICATION, Digest, Job, JobError, JobRecord, JobSnapshot, PinnedImage, RELAY_PORT,
    Stored, TaskState, qualified_name,
};

/// Stands for the Compose file in the current directory. No service can have this name.
const CURRENT_DIRECTORY: &str = ".";
const MEMORY_MIN: u64 = 1 << 20;
/// Polling interval for time-based conditions.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before reporting why an instance is not healthy yet.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// The time without progress after which a wait shows the log, and says how to end it.
const LONG_WAIT: Duration = Duration::from_secs(15);

/// Arguments of `synod deploy`.
#[derive(Args)]
pub struct DeployArgs {
    #[command(flatten)]
    given: ServiceOptions,
    /// A service's name, a job file (NAME.hcl) or a Compose file (compose.yaml) [default: the
    /// Compose file in the current directory]
    #[arg(value_name = "NAME|FILE", default_value = CURRENT_DIRECTORY, hide_default_value = true)]
    name: String,
    #[command(flatten)]
    pub(super) compose: ComposeArgs,
    /// Application that owns the service; it prefixes the service's name, and containers run
    /// in its network [default: the current one, or else default]
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    /// Number of instances, or a range to autoscale within: 5, or 2..10 [default: 1, or the current
    /// count]
    #[arg(long, value_parser = scaling::parse_count, value_name = "INSTANCES")]
    count: Option<InstanceCount>,
    /// With --count MIN..MAX: target number of in-flight requests per instance [default: 20]
    #[arg(long, value_name = "NUMBER")]
    requests: Option<u32>,
    /// With --count MIN..MAX: target 95th percentile of the time until a response starts, such as
    /// 200ms; 0s disables scaling on latency
    #[arg(long, value_parser = scaling::parse_latency, value_name = "DURATION")]
    latency: Option<u32>,
    /// With --count MIN..MAX: PromQL query that returns a single number to also scale on
    #[arg(long, value_name = "PROMQL", requires = "target")]
    query: Option<String>,
    /// Target value of the query per instance
    #[arg(long, value_name = "NUMBER", requires = "query")]
    target: Option<f64>,
    /// Route requests for this host, or a path prefix on it, to the service (see `synod route`)
    #[arg(long = "host", value_name = "HOST[/PATH]")]
    hosts: Vec<String>,
    /// HTTP health check path, such as /up [default: check that the port accepts connections]
    #[arg(long, value_name = "PATH")]
    check_path: Option<String>,
    /// Stop an instance whose node cannot reach the cluster before a replacement may start, so that
    /// two never run at once. By default, it keeps running
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    once: Option<bool>,
    /// Container image, such as shop:1.8. It is pulled if Synod's registry lacks it
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Upload the current directory, and start the program in a copy of it (/app in a container).
    /// The service is named after the directory by default
    #[arg(long)]
    upload: bool,
    /// When to pull images [default: missing, or a Compose service's pull_policy]
    #[arg(long, value_name = "POLICY")]
    pub(super) pull: Option<PullPolicy>,
    /// Give each container its own network, process IDs and host name, as a Compose service has
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    isolate: Option<bool>,
    #[arg(skip)]
    must_isolate: bool,
    #[command(flatten)]
    resources: ResourceArgs,
    #[command(flatten)]
    process: ProcessArgs,
    #[command(flatten)]
    service: ServiceArgs,
    /// Set an environment variable
    #[arg(long, value_parser = parse_variable, value_name = "NAME=VALUE")]
    env: Vec<(String, String)>,
    /// Set an environment variable from a file stored in the cluster (`synod file set`); the value
    /// is not saved in the job's records
    #[arg(long, value_parser = parse_variable, value_name = "NAME=FILE")]
    env_from: Vec<(String, String)>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    unset: Vec<String>,
    /// Submit even if no current node can run it, in case a suitable node joins
    #[arg(long)]
    pub(super) anyway: bool,
    /// Replace a service, or mount a volume, that has the same name in another application
    #[arg(long)]
    pub(super) take_over: bool,
    /// How long a new instance must stay healthy before it counts as deployed. In a Compose file,
    /// deploy.update_config.monitor takes precedence [default: 10s]
    #[arg(long, env = "SYNOD_MIN_HEALTHY_TIME", value_parser = parse_millis, value_name = "DURATION")]
    pub(super) min_healthy_time: Option<u64>,
    /// Roll back a release that fails, even if it may have migrated a volume
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    auto_rollback: Option<bool>,
    /// Return immediately instead of waiting for all instances to become healthy
    #[arg(long)]
    pub(super) detach: bool,
    #[command(flatten)]
    pub(super) connect: ConnectArgs,
    /// Program to run; takes all remaining arguments. It must listen on the port in $PORT
    #[arg(long, num_args = 1.., allow_hyphen_values = true, value_name = "PROGRAM")]
    command: Vec<String>,
    // Set by `synod promote`.
    #[arg(skip)]
    pub(super) origin: Option<compose::promote::Origin>,
}

/// Lists the options of single services apart, and with their defaults, which are lower than those of
/// `synod job run`.
pub fn service_help(mut argument: clap::Arg) -> clap::Arg {
    if ServiceOptions::includes(&argument) {
        argument = argument.help_heading("Single services");
    }
    match argument.get_id().as_str() {
        "cores" => argument.help("CPU cores per instance, such as 0.5 [default: 0.1]"),
        "memory" => {
            argument.help("Memory request and limit per instance, such as 2GiB [default: 256MiB]")
        }
        _ => argument,
    }
}

/// Runs `synod deploy`.
pub fn run(mut args: DeployArgs, with_root: WithRoot) -> CliResult {
    let runtime = crate::runtime()?;
    if args.upload && args.name == CURRENT_DIRECTORY {
        args.name = upload::directory_name()?;
    }
    let is_discovered = args.name == CURRENT_DIRECTORY;
    if is_discovered {
        if let Some(option) = args.given.0.first() {
            return Err(format!(
                "{option} needs the name of a service: `synod deploy NAME {option} ...`. To deploy this directory, add --upload"
            ));
        }
        let file = compose::discover::find_file(&mut args.compose).ok_or(
            "there is no Compose file (compose.yaml) in this directory: name a file, or deploy \
             this directory with `synod deploy --upload --command PROGRAM`",
        )?;
        args.name = file.display().to_string();
    }
    if is_discovered || compose::is_compose_file(&args.name, &args.given) {
        if let Some(option) = args.given.0.first() {
            return Err(format!("{option} does not apply to a Compose file"));
        }
        let file = Path::new(&args.name);
        return match &args.compose.adopt {
            Some(destination) => adopt::run(&runtime, file, &args, destination, with_root),
            None => runtime.block_on(compose::run(file, &args)),
        };
    }
    let mut from_files = variables::read_files(&std::mem::take(&mut args.compose.env_files))?;
    from_files.retain(|name, _| args.env_from.iter().all(|(other, _)| other != name));
    args.env.splice(..0, from_files);
    if args.compose != (ComposeArgs { dry_run: args.compose.dry_run, ..ComposeArgs::default() }) {
        return Err(format!(
            "{} is not a Compose file: the options under \"Compose files\" in --help apply only to \
             Compose files",
            args.name
        ));
    }
    runtime.block_on(args.run())
}

impl DeployArgs {
    /// Returns the arguments of a bare `synod deploy`.
    pub(super) fn without_options() -> CliResult<DeployArgs> {
        let command = DeployArgs::augment_args(clap::Command::new("deploy"));
        let matches = command.try_get_matches_from(["deploy"]).map_err(|e| e.to_string())?;
        DeployArgs::from_arg_matches(&matches).map_err(|e| e.to_string())
    }

    async fn run(mut self) -> CliResult {
        let groups = self.read_groups()?;
        let jobs = ready::connect(&self.connect).await?;

        for _ in 0..ATTEMPTS_MAX {
            let update = self.update(&jobs, &groups).await?;
            let names = Vec::from_iter(update.services.iter().map(|job| job.name.clone()));
            let application = update.services[0].released_as();

            with_timeout(&self.connect, jobs.check_ready()).await?;
            let intent = Intent::Update(Box::new(update));
            match jobs.release(&application, intent, self.compose.dry_run).await {
                Err(JobError::Contended(name)) if names.contains(&name) => {}
                planned => {
                    let plan = planned.map_err(|error| error.to_string())?;
                    let application =
                        Application { connect: &self.connect, jobs: &jobs, name: &application };
                    return self.report(application, &plan, &names).await;
                }
            }
        }
        Err(JobError::Contended(self.name).to_string())
    }

    /// Returns the groups of a job file, or none if the flags describe the service.
    fn read_groups(&self) -> CliResult<Vec<jobspec::JobFile>> {
        if self.upload && self.compose.dry_run {
            return Err("--dry-run cannot tell what --upload changes: leave one out".into());
        }
        if !is_job_file(&self.name) {
            return Ok(Vec::new());
        }

        let groups = jobspec::read(Path::new(&self.name), true)?;
        if groups.len() > 1 {
            let given = self.given.0.first().map(String::as_str);
            if let Some(option) = given.or((!self.env.is_empty()).then_some("--env-file")) {
                return Err(format!("{option} does not apply to a file with several groups"));
            }
            groups.iter().try_for_each(|group| group.job.validate())?;
        }
        Ok(groups)
    }

    /// Describes all services as one change.
    async fn update(&mut self, jobs: &JobClient, groups: &[jobspec::JobFile]) -> CliResult<Update> {
        // `describe` has checked that a node can run them, with a better message.
        let mut update = Update { anyway: true, take_over: self.take_over, ..Update::default() };
        if groups.is_empty() {
            self.describe(jobs, None, &mut update).await?;
        }

        let (hosts, service) = (self.hosts.clone(), self.service.clone());
        for group in groups {
            self.name.clone_from(&group.job.name);
            self.hosts.extend(group.hosts.iter().cloned());
            self.describe(jobs, Some(&group.job), &mut update).await?;
            (self.hosts, self.service) = (hosts.clone(), service.clone());
        }

        if groups.len() > 1 && update.services[0].application_name() == DEFAULT_APPLICATION {
            return Err(format!(
                "the groups of a file are deployed as one application, which cannot be {DEFAULT_APPLICATION:?}"
            ));
        }
        Ok(update)
    }

    async fn report(
        &self,
        application: Application<'_>,
        plan: &Plan,
        jobs: &[String],
    ) -> CliResult {
        if self.compose.dry_run {
            application.print_dry_run(plan);
            return Ok(());
        }

        print_notices(plan);
        match (jobs, self.detach) {
            ([job], false) => application.follow_service(plan, job).await,
            (_, false) => application.follow_services(plan, jobs).await,
            (_, true) => {
                for job in jobs {
                    let json = json!({ "job": job, "version": plan.version, "release": plan.release, "nodes": [] });
                    self.connect.print(json, job);
                }
                Ok(())
            }
        }
    }

    /// Adds one service to an update, from a job file's group or from the flags alone.
    async fn describe(
        &mut self,
        jobs: &JobClient,
        file: Option<&Job>,
        update: &mut Update,
    ) -> CliResult {
        if let Some(application) = &self.application {
            self.name = qualified_name(application, &self.name);
        }
        let jobs = jobs.for_job(&self.name);
        let view = match self.anyway {
            true => with_timeout(&self.connect, jobs.view()).await?,
            false => ready::view(&self.connect, &jobs).await?,
        };
        let current = view.jobs.get(&self.name).map(|known| &known.record.job);
        if let Some(file) = file {
            self.service.no_port = self.is_worker(file, &view);
        }
        self.must_isolate = view.requires_isolation();
        let current = current.filter(|job| job.is_service);
        let mut job = self.job(file, current)?;
        if !self.take_over {
            view.check_namesakes(&job)?;
        }
        super::volume_command::warn_about_orphans(&view, &job);
        if !self.anyway {
            super::check_placeable(&view, &job)?;
        }
        let policy = self.pull.unwrap_or(PullPolicy::Missing);
        let is_open =
            |image: &&mut PinnedImage| image.digest.is_none() || policy == PullPolicy::Always;
        let mut pinned = None;
        if let Some(image) = job.image.as_mut().filter(is_open) {
            image.digest = match self.compose.dry_run {
                true => self.stored_digest(&jobs, &image.name).await?,
                false => {
                    compose::find_or_pull(&self.connect, &jobs, &view, &image.name, policy).await?
                }
            };
            pinned = Some(image.clone());
        }
        if self.pull.is_some() && job.image.is_none() {
            note(&format!("--pull is ignored, because {} has no image", self.name));
        }

        let is_stored = !self.compose.dry_run || job.image.iter().all(|one| one.digest.is_some());
        let image_volumes = match is_stored {
            true => volumes::of_image(&self.connect, &jobs, (&job, &view)).await?,
            false => Default::default(),
        };
        if !image_volumes.is_empty() {
            self.service.add_volumes(image_volumes);
            job = Job { image: job.image, ..self.job(file, current)? };
            super::volume_command::warn_about_orphans(&view, &job);
        }

        let files = match self.upload {
            true => Some(upload::store(&jobs.client(), &job).await?),
            false => None,
        };
        for arg in self.misplaced_options() {
            note(&format!(
                "{arg} comes after --command, so it is passed to the program; if it is meant for \
                 synod, put it before --command"
            ));
        }

        // The service may have changed during a pull or an upload.
        let view = with_timeout(&self.connect, jobs.view()).await?;
        let stored = view.jobs.get(&self.name);
        let current = stored.map(|stored| &stored.record.job).filter(|job| job.is_service);
        let mut job = self.job(file, current)?;
        upload::apply(&mut job, files.as_ref());
        job.image = pinned.or(job.image);
        job.validate()?;

        update.revisions.insert(job.name.clone(), stored.map_or(0, |stored| stored.modified));
        for host in &self.hosts {
            if let Some(other) = update.hosts.insert(host.clone(), job.name.clone())
                && other != job.name
            {
                return Err(format!("both {other} and {} have the host {host}", job.name));
            }
        }
        update.services.push(job);
        Ok(())
    }

    /// Returns the digest of an image in the cluster's registry, unless a deployment would pull it.
    async fn stored_digest(&self, jobs: &JobClient, image: &str) -> CliResult<Option<Digest>> {
        if self.pull == Some(PullPolicy::Always) {
            return Ok(None);
        }

        match self.connect.await_quorum(jobs.image(image)).await? {
            Ok(found) => Ok(found.image.digest),
            Err(error @ (JobError::Denied(_) | JobError::Cluster(_))) => Err(error.to_string()),
            Err(_) => Ok(None),
        }
    }

    /// Returns whether a job file's group runs without a port. A service that is healthy at its `$PORT`
    /// keeps that, although its file names none.
    fn is_worker(&self, group: &Job, view: &JobSnapshot) -> bool {
        let is_serving = view.jobs.get(&self.name).is_some_and(|current| {
            let job = &current.record.job;
            let mut tasks = (0..job.count).filter_map(|number| view.task(&job.name, number));
            let has_port = job.extras.ports.iter().any(|port| port.name != RELAY_PORT);
            has_port && tasks.any(|task| task.healthy_ms.is_some())
        });
        let has_port_flag = |flag: &String| {
            flag.starts_with("--check-")
                || ["--port", "--tcp", "--restart-unhealthy"].contains(&&**flag)
        };
        let needs_port = !group.extras.ports.is_empty()
            || group.check_path.is_some()
            || !group.check.is_default()
            || group.scaling.is_some()
            || !self.hosts.is_empty()
            || matches!(self.count, Some(count) if !matches!(count, InstanceCount::Fixed(_)))
            || self.given.0.iter().any(has_port_flag);
        self.given.0.iter().any(|flag| flag == "--no-port") || !needs_port && !is_serving
    }

    /// Returns the program's arguments that match an option of `synod deploy`.
    fn misplaced_options(&self) -> Vec<&String> {
        let deploy = DeployArgs::augment_args(clap::Command::new("deploy"));
        let is_deploy_flag = |arg: &&String| {
            let name = arg.split('=').next().and_then(|flag| flag.strip_prefix("--"));
            deploy.get_arguments().filter_map(clap::Arg::get_long).any(|long| name == Some(long))
        };
        self.command.iter().skip(1).filter(is_deploy_flag).collect()
    }

    /// Assigns the service to its application. A new container service runs in the application's
    /// network; an existing one keeps its network.
    fn assign_application(&self, job: &mut Job, current: Option<&Job>) {
        let job_application = Some(job.application.clone()).filter(|name| !name.is_empty());
        let inherited = current.map(|current| current.application_name().to_owned());
        if job.isolation.is_none() && job.image.is_some() {
            job.isolation = current.and_then(|current| current.isolation.clone());
        }
        if let Some(application) = self.application.clone().or(job_application).or(inherited) {
            job.set_application(&application);
        }
        job.name.clone_from(&self.name);
        match self.isolate {
            Some(true) => job.isolate(),
            Some(false) => job.isolation = None,
            None if self.must_isolate => job.isolate(),
            None if current.is_none_or(|current| current.image.is_none()) => {
                job.isolate_in_application();
            }
            None => {}
        }
    }

    /// Builds the job by applying the flags to the job file, or else to the current job.
    fn job(&self, file: Option<&Job>, current: Option<&Job>) -> CliResult<Job> {
        let base = match file {
            // Keep the count that the autoscaler chose.
            Some(file) if file.scaling.is_some() => {
                Job { count: current.map_or(file.count, |current| current.count), ..file.clone() }
            }
            Some(file) => file.clone(),
            None => current.cloned().unwrap_or_else(|| Job::service(&self.name)),
        };
        let mut job = self.resources.apply(base);
        // The current user owns the volumes' files, so keep that user if the job file names none.
        let owner = current.filter(|current| !current.volumes.is_empty());
        job.user = job.user.or_else(|| owner?.user.clone());
        job.check_path = self.check_path.clone().or(job.check_path);
        job = self.service.apply(self.process.apply(job), current, &self.hosts);
        let metric = scaling_metric(self.query.clone(), self.target)?;
        job = apply_scaling(
            job,
            self.count,
            ScalingTargets { requests: self.requests, latency_ms: self.latency, metric },
        )?;
        job.min_healthy_ms = self.min_healthy_time.or(job.min_healthy_ms);
        job.auto_rollback = self.auto_rollback.unwrap_or(job.auto_rollback);
        job.at_most_once = self.once.unwrap_or(job.at_most_once);
        // A variable may be in `env` or `env_from`, but not both.
        let env_names = self.env.iter().chain(&self.env_from).map(|(name, _)| name);
        for name in env_names.chain(&self.unset) {
            job.env.remove(name);
            job.env_from.remove(name);
        }
        job.env.extend(self.env.iter().cloned());
        job.env_from.extend(self.env_from.iter().cloned());
        if job.memory < MEMORY_MIN {
            return Err(format!(
                "a memory limit of {} bytes is too small to run a program",
                job.memory
            ));
        }
        if let Some(name) = &self.image {
            if job.image.is_none() {
                // The previous command was a host program, which is not in the image.
                job.command.clear();
            }
            job.image = Some(PinnedImage { name: name.clone(), digest: None });
        }
        if !self.command.is_empty() {
            let has_own_files = job.image.is_some() || self.upload || job.upload.is_some();
            job.command =
                if has_own_files { self.command.clone() } else { absolute_command(&self.command)? };
        }
        if self.isolate == Some(true) && job.image.is_none() {
            return Err("--isolate needs a container image: pass --image IMAGE".into());
        }
        self.assign_application(&mut job, current);
        match job.command.is_empty() && job.image.is_none() {
            true if compose::discover::has_compose_file() => Err(format!(
                "service {0:?} not found: {1} deploys a service of the \
                 Compose file. To create another, pass --image IMAGE or --command PROGRAM",
                self.name,
                synod_advice::deploy_service(&self.name)
            )),
            true => Err(format!(
                "service {:?} not found: to create it, \
                 pass --image IMAGE or --command PROGRAM",
                self.name
            )),
            false => Ok(job),
        }
    }
}

/// Returns whether the argument is a job file rather than a job name.
fn is_job_file(name: &str) -> bool {
    name.contains('/') || name.ends_with(".hcl") || name.ends_with(".nomad")
}

/// Runs `synod job scale`, which sets the instance count.
pub(super) async fn scale(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: &str,
    count: InstanceCount,
) -> CliResult {
    let change = |current: Option<&Job>| scaled(current.ok_or_else(|| not_a_service(name))?, count);
    let version = with_timeout(connect, jobs.deploy(name, false, change)).await?;
    wait_serving(connect, jobs, name, version).await
}

/// Runs `synod job restart`: a rolling restart for a service, or a rerun for a batch job.
pub(super) async fn restart(connect: &ConnectArgs, jobs: &JobClient, name: &str) -> CliResult {
    let Some(version) = with_timeout(connect, jobs.restart(name)).await? else {
        show::print_submitted(connect, name);
        return Ok(());
    };
    wait_serving(connect, jobs, name, version).await
}

pub(super) fn not_a_service(name: &str) -> String {
    format!("service {name:?} not found: create it with `synod deploy`")
}

/// Makes a relative program path absolute, because an instance starts in an empty directory.
fn absolute_command(command: &[String]) -> CliResult<Vec<String>> {
    let mut command = command.to_vec();
    if let Some(program) = command.first_mut().filter(|program| program.contains('/')) {
        let absolute: PathBuf = std::path::absolute(Path::new(program))
            .map_err(|e| format!("{program}: cannot determine its absolute path: {e}"))?;
        *program = absolute.into_os_string().into_string().map_err(|path| {
            format!("{}: the program path must be valid UTF-8", path.to_string_lossy())
        })?;
    }
    Ok(command)
}

fn print_deployed(connect: &ConnectArgs, record: &JobRecord, version: u64, nodes: &[String]) {
    let name = &record.job.name;
    let release = record.release_of(version);
    let text = match nodes {
        [] => name.to_owned(),
        [node] => format!("{name}: 1 instance is healthy, at {node}"),
        _ => format!("{name}: {} instances are healthy, at {}", nodes.len(), nodes.join(", ")),
    };
    connect.print(
        json!({ "job": name, "version": version, "release": release, "nodes": nodes }),
        text,
    );
}

/// Waits until all instances run `version` and have stayed healthy, and prints their nodes. Fails
/// if the rollout does.
pub(super) async fn wait_healthy(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: &str,
    version: u64,
) -> CliResult {
    let mut views = watch_views(connect, &jobs.for_job(name)).await?;
    let mut progress = RolloutProgress::new();
    let mut logs = StartupLogs::new(connect);
    loop {
        let view = views.borrow_and_update().clone();
        match rollout_progress(&view, name, version, now_ms()) {
            Progress::Failed(failure) => return Err(format_failure(&view, name, &failure)),
            Progress::Complete => {
                print_healthy(connect, &view, &view.jobs[name].record.job, version);
                return Ok(());
            }
            Progress::Pending | Progress::Usable => progress.report(&view, &view.jobs[name]),
        }
        progress.show_migration(&view, &view.jobs[name].record, &mut logs).await;
        let _ = tokio::time::timeout(POLL_INTERVAL, views.changed()).await;
    }
}

/// Like [`wait_healthy`], and then waits until the service's routes answer.
pub(super) async fn wait_serving(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: &str,
    version: u64,
) -> CliResult {
    wait_healthy(connect, jobs, name, version).await?;
    probes::check(connect, jobs, name).await
}

/// Says why a change has failed, without the state in which that leaves the job.
pub(super) fn format_cause(failure: &Failure) -> String {
    let mut lines = vec![failure.reason.clone()];
    if !failure.stderr.is_empty() {
        lines.push(format!(
            "  stderr (last lines):\n{}",
            show::printable_lines(&failure.stderr, "    ")
        ));
    }

    lines.join("\n")
}

pub(super) fn format_failure(view: &JobSnapshot, name: &str, failure: &Failure) -> String {
    let mut lines = vec![format_cause(failure)];

    let record = view.jobs.get(name).map(|stored| &stored.record);
    if let Some(record) = record.filter(|record| record.rollout.is_kept()) {
        let way = match way_back_from(view, record) {
            Some(way) => format!("You can {way}"),
            None => format!(
                "If the previous release can read that data, return to it with {}",
                rollback_command(view, record)
            ),
        };
        lines.push(format!(
            "{name} stays on the new release, because its data may have been migrated. {way}"
        ));
    }

    let label =
        |version: u64| record.map_or(format!("v{version}"), |one| one.version_label(version));
    lines.extend(failure.aftermath.map(|aftermath| match aftermath {
        Aftermath::RolledBack(version) if record.is_some_and(|record| record.job.writes_data()) => {
            format!("{name} returns to {}, but its data is not rolled back", label(version))
        }
        Aftermath::RolledBack(version)
            if record.is_some_and(|record| runs_steadily(view, record, now_ms())) =>
        {
            format!("{name} keeps running {}", label(version))
        }
        Aftermath::RolledBack(version) => {
            format!("{name} returns to {}, which has no healthy instance now", label(version))
        }
        Aftermath::Blocked => "no instance starts until you deploy again".into(),
        Aftermath::Ended => "it does not run again until you deploy or restart it".into(),
        Aftermath::Exited => format!(
            "{} prints its whole output, and {} runs it again",
            synod_advice::logs(name),
            synod_advice::deploy_application(
                record.map_or("APPLICATION", |record| record.job.application_name())
            )
        ),
        Aftermath::Retrying => {
            let target = view
                .jobs
                .get(name)
                .map_or(name.into(), |one| compose::scope::target_of(&one.record.job));
            format!("the service keeps retrying until you stop it: {}", synod_advice::stop(target))
        }
    }));
    lines.join("\n")
}

/// Returns the target whose newest release has made a service's version.
fn release_of<'a>(view: &'a JobSnapshot, record: &JobRecord) -> Option<&'a Target> {
    let target = &view.targets.get(record.job.application_name())?.record;
    let step = target.release.as_ref()?.step(&record.job.name)?;
    (step.version == record.rollout.version).then_some(target)
}

/// Returns the rollback with data that undoes the release of a service's version.
fn way_back_from(view: &JobSnapshot, record: &JobRecord) -> Option<WayBack> {
    release_of(view, record)?;
    way_back(&view.offers, &view.targets, record.job.application_name())
}

/// Returns the command that abandons a service's update, with the release that it is part of.
fn rollback_command(view: &JobSnapshot, record: &JobRecord) -> synod_advice::Command {
    let application = record.job.application_name();
    match release_of(view, record).and_then(Target::advised_release) {
        Some(number) => synod_advice::rollback_to(application, number),
        None => synod_advice::rollback(compose::scope::target_of(&record.job)),
    }
}

/// Prints the nodes that run a service's healthy instances.
pub(super) fn print_healthy(connect: &ConnectArgs, view: &JobSnapshot, job: &Job, version: u64) {
    let healthy =
        |number: u32| view.task(&job.name, number).filter(|task| task.healthy_ms.is_some());
    let node = |number| match &healthy(number)?.state {
        TaskState::Running { node, .. } => Some(node.clone()),
        _ => None,
    };

    if let Some(record) = view.record(&job.name) {
        print_deployed(connect, record, version, &Vec::from_iter((0..job.count).filter_map(node)));
    }
}

/// The rollout progress reported so far.
pub(super) struct RolloutProgress {
    started: Instant,
    reported: BTreeSet<String>,
    healthy: usize,
}

impl RolloutProgress {
    pub fn new() -> RolloutProgress {
        RolloutProgress { started: Instant::now(), reported: BTreeSet::new(), healthy: 0 }
    }

    pub fn restart_timer(&mut self) {
        self.started = Instant::now();
    }

    pub fn has_waited_long(&self) -> bool {
        self.started.elapsed() >= LONG_WAIT
    }

    /// Explains the wait for a slow start that has no deadline, and prints its new output.
    pub async fn show_migration(
        &mut self,
        view: &JobSnapshot,
        record: &JobRecord,
        logs: &mut StartupLogs,
    ) {
        let is_due = self.has_waited_long() && record.rollout.caution.is_some();
        let Some(number) = view.migrating_instance(record).filter(|_| is_due) else { return };

        let name = &record.job.name;
        let way_out = match (way_back_from(view, record), record.rollout.has_returned()) {
            (Some(way), has_tried_code) => {
                format!("deploy a correction, or {}", WayBack { has_tried_code, ..way })
            }
            (None, true) => "deploy a correction".to_owned(),
            (None, false) => format!(
                "deploy a correction, or run {}{}",
                rollback_command(view, record),
                view.migration_warning_of(record)
            ),
        };
        self.say(format!(
            "{name} may be migrating its data, so Synod waits for as long as it runs. If it is stuck, {way_out}"
        ));
        logs.print(view, name, number).await;
    }

    pub fn say(&mut self, message: String) {
        if !self.reported.contains(&message) {
            note(&message);
            self.reported.insert(message);
        }
    }

    /// Reports why a job that runs to completion has not finished.
    pub fn report_one_off(&mut self, view: &JobSnapshot, stored: &Stored<JobRecord>) {
        let name = &stored.record.job.name;
        if self.started.elapsed() >= REPORT_DELAY && !view.has_ended(&stored.record) {
            self.say(match explain_pending(view, stored) {
                Some(reason) => show::pending_message(name, reason),
                None => {
                    format!("waiting for {name} to finish: {}", synod_advice::job_logs_follow(name))
                }
            });
        }
    }

    /// Reports how many instances are healthy and what blocks the rest, without repeats.
    pub fn report(&mut self, view: &JobSnapshot, stored_job: &Stored<JobRecord>) {
        let record = &stored_job.record;
        let name = &stored_job.record.job.name;
        let healthy = view.healthy_count(record);
        let desired = view.desired_count(&record.job);
        if std::mem::replace(&mut self.healthy, healthy) != healthy && healthy > 0 {
            note(&format!("{name}: {healthy} of {desired} instances are healthy"));
            self.started = Instant::now();
        }
        if self.started.elapsed() < REPORT_DELAY {
            return;
        }
        let mut messages = Vec::from_iter(show::describe_release_step(record));
        let problem = view.primary_problem(&record.job).filter(|_| healthy == desired);
        messages.extend(problem.map(|problem| format!("{name}: {problem}")));
        if let Some(reason) = view.describe_lost_volume(name) {
            messages.push(format!("{name} is pending: {reason}"));
        } else if let Some(reason) = explain_pending(view, stored_job)
            .or_else(|| view.explain_blocked_drain(name, now_ms()))
            .or_else(|| view.explain_blocked_update(name, now_ms()))
        {
            messages.push(show::pending_message(name, reason));
        }
        for number in 0..=record.job.count {
            if let Some(task) = view.task(name, number).filter(|task| !task.health_error.is_empty())
            {
                messages.push(format!("{name}/{number} is not healthy yet: {}", task.health_error));
            }
        }
        let is_starting = |number: u32| {
            view.task(name, number).is_some_and(|task| {
                matches!(task.state, TaskState::Running { .. })
                    && task.healthy_ms.is_none()
                    && task.health_error.is_empty()
            })
        };
        if record.job.isolation.is_some() && (0..=record.job.count).any(is_starting) {
            messages.push(format!("{name} is starting: its health check has not passed yet"));
        }
        let trial = Duration::from_millis(record.job.min_healthy_millis());
        if healthy == desired && self.started.elapsed() < trial + REPORT_DELAY {
            let trial = humantime::format_duration(trial);
            messages
                .push(format!("{name} counts as deployed once it has stayed healthy for {trial}"));
        } else if healthy == desired && record.rollout.previous.is_none() {
            messages.push(format!(
                "all instances of {name} are healthy, but the scheduler has not marked the deployment complete: the scheduler \
                 may be overloaded"
            ));
        }
        messages.into_iter().for_each(|message| self.say(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the job that `synod deploy db FLAGS` builds from a job file and the current version.
    fn deployed_job(flags: &str, file: Option<&Job>, current: Option<&Job>) -> Job {
        use clap::FromArgMatches;
        let command = DeployArgs::augment_args(clap::Command::new("deploy"));
        let matches = command.try_get_matches_from(format!("deploy db {flags}").split(' '));
        let args = DeployArgs::from_arg_matches(&matches.expect("valid flags")).unwrap();
        let job = args.job(file, current).unwrap();
        assert_eq!(job.validate(), Ok(()));
        job
    }

    #[test]
    fn service_has_a_port_unless_it_was_deployed_without_one() {
        assert_eq!(deployed_job("--command web", None, None).extras.ports.len(), 1);
        let worker = deployed_job("--no-port --command mail", None, None);
        assert!(deployed_job("--command mail2", None, Some(&worker)).extras.ports.is_empty());
        let web = deployed_job("--host shop.example/a --check-path /up", None, Some(&worker));
        assert_eq!((web.extras.ports.len(), web.check.host.as_deref()), (1, Some("shop.example")));
    }

    #[test]
    fn volumes_stay_attached_until_they_are_unset() {
        let db = deployed_job("--volume a:data --volume b --run-as db --command db", None, None);
        assert_eq!(deployed_job("--volume a:data", None, Some(&db)), db);
        let file = Job { command: vec!["db2".into()], ..Job::service("db") };
        let from_file = deployed_job("--detach", Some(&file), Some(&db));
        assert_eq!((&from_file.volumes, &from_file.user), (&db.volumes, &db.user));
        assert_eq!(deployed_job("--unset-volume a", None, Some(&db)).volumes, db.volumes[1..]);
    }

    #[test]
    fn relative_program_path_is_made_absolute() {
        let message =
            |parts: &[&str]| parts.iter().map(|arg| (*arg).to_owned()).collect::<Vec<_>>();
        let current_dir = std::env::current_dir().unwrap().display().to_string();
        assert_eq!(
            absolute_command(&message(&["./web", "./a"])),
            Ok(vec![format!("{current_dir}/web"), "./a".into()])
        );
        for plain in [message(&["sh", "-c", "x/y"]), message(&["/srv/web"]), Vec::new()] {
            assert_eq!(absolute_command(&plain), Ok(plain.clone()));
        }
    }
}
