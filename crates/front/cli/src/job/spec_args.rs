//! Builds a job from command-line arguments.

use super::lifecycle_args::ProcessArgs;
use super::schedule::ScheduleArgs;
use super::{deploy, jobspec};
use crate::CliResult;
use clap::Args;
use std::hash::{BuildHasher, RandomState};
use std::io::IsTerminal;
use std::path::PathBuf;
use synod_cli_base::note;
use synod_jobs_client::ZoneLookup;
use synod_jobs_placement::{Affinity, Input};
use synod_jobs_records::units::{self, parse_bytes};
use synod_jobs_records::{
    GpuRequest, Job, JobConstraint, JobSnapshot, PinnedImage, Port, Preferences, Strategy,
};

/// A job from a file, or from the command line.
#[derive(Args)]
pub(super) struct JobSpecArgs {
    /// Job file, in the subset of Nomad's syntax described in docs/reference/jobs.md#job-files
    #[arg(
        value_name = "FILE",
        required_unless_present_any = ["command", "image"],
        conflicts_with_all = RESOURCE_ARG_IDS
    )]
    file: Option<PathBuf>,
    /// Job name [default: the program's name followed by digits]
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    name: Option<String>,
    /// Application that owns the job; it prefixes the job's name, and containers run in its
    /// network [default: that of the file or of --like, or else default]
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    /// Container image from Synod's registry, such as shop:1.8
    #[arg(long, value_name = "IMAGE", conflicts_with = "file")]
    image: Option<String>,
    /// Use the image, environment and resources of this service. The job gets neither its volumes
    /// nor stdin; `synod run` has both
    #[arg(long, value_name = "SERVICE", requires = "command", conflicts_with = "file")]
    like: Option<String>,
    #[command(flatten)]
    resources: ResourceArgs,
    #[command(flatten)]
    process: ProcessArgs,
    #[command(flatten)]
    schedule: ScheduleArgs,
    /// Number of tasks [default: 1]
    #[arg(long, value_name = "TASKS", conflicts_with = "file")]
    count: Option<u32>,
    /// Start all tasks together or not at all (gang scheduling)
    #[arg(long, conflicts_with = "file")]
    together: bool,
    /// Stop any task that runs longer than this, such as 90s or 2h
    #[arg(long, value_parser = parse_seconds, value_name = "DURATION", conflicts_with = "file")]
    run_time: Option<u64>,
    /// Maximum number of times a task is rerun after its node is lost [default: 10]
    #[arg(long, value_name = "TIMES", conflicts_with = "file")]
    reruns: Option<u32>,
    /// Number of tasks that are protected from preemption [default: 0]
    #[arg(long, value_name = "TASKS", conflicts_with = "file")]
    keep: Option<u32>,
    /// Placement strategy: dense maximises cluster throughput; fast minimises each task's
    /// completion time, even if it must wait for the best node [default: dense]
    #[arg(long, value_parser = strategy, value_name = "NAME", conflicts_with = "file")]
    strategy: Option<Strategy>,
    /// Prefer nodes whose attribute has, or does not have, this value: disk=ssd, rack!=r7
    #[arg(long = "prefer", value_parser = parse_constraint, value_name = "NAME=VALUE", conflicts_with = "file")]
    affinities: Vec<JobConstraint>,
    /// Kind of work; nodes declare their speed for it in the attribute speed.KIND
    #[arg(long, value_name = "KIND", conflicts_with = "file")]
    kind: Option<String>,
    /// Duration of a task on a node with speed 1, for --strategy fast
    #[arg(long, value_parser = parse_seconds, value_name = "DURATION", conflicts_with = "file")]
    work: Option<u64>,
    /// Size of a task's input and the nodes that hold it, for --strategy fast: 10GiB@rack=r7
    #[arg(long = "input", value_parser = input, value_name = "BYTES@NAME=VALUE", conflicts_with = "file")]
    inputs: Vec<Input>,
    /// Set an environment variable
    #[arg(long, value_parser = parse_variable, value_name = "NAME=VALUE", conflicts_with = "file")]
    env: Vec<(String, String)>,
    /// Set the environment variables in this file, which has the format of .env
    #[arg(long = "env-file", value_name = "FILE", conflicts_with = "file")]
    env_files: Vec<PathBuf>,
    /// Program to run; takes all remaining arguments
    #[arg(
        long,
        num_args = 1..,
        allow_hyphen_values = true,
        value_name = "PROGRAM",
        conflicts_with = "file"
    )]
    command: Vec<String>,
}

/// Argument IDs of the fields of `ResourceArgs` and `ProcessArgs`.
const RESOURCE_ARG_IDS: [&str; 16] = [
    "run_as",
    "stop_signal",
    "stop_grace_period",
    "cores",
    "memory",
    "gpus",
    "gpu_share",
    "gpu_model",
    "gpu_memory",
    "disk",
    "bandwidth",
    "ports",
    "licences",
    "constraints",
    "priority",
    "queue",
];

/// Resource requests, constraints and priority.
#[derive(Args)]
pub(super) struct ResourceArgs {
    /// CPU cores per task, such as 0.5 [default: 1]
    #[arg(long, value_parser = units::parse_cores, value_name = "COUNT")]
    cores: Option<u64>,
    /// Memory request and limit per task, such as 300MiB or 2GiB [default: 512MiB]
    #[arg(long, value_parser = parse_bytes, value_name = "BYTES")]
    memory: Option<u64>,
    /// Number of GPUs per task
    #[arg(long, value_name = "COUNT")]
    gpus: Option<u32>,
    /// Fraction of each GPU, such as 0.5; other tasks may use the rest [default: 1]
    #[arg(long, value_parser = units::parse_share, value_name = "SHARE")]
    gpu_share: Option<u32>,
    /// Require GPUs whose model name contains this: V100, or 'V100|A100'
    #[arg(long, value_name = "MODEL")]
    gpu_model: Option<String>,
    /// Require GPUs with at least this much memory, such as 15GiB
    #[arg(long, value_parser = parse_bytes, value_name = "BYTES")]
    gpu_memory: Option<u64>,
    /// Disk space per task, such as 10GiB
    #[arg(long, value_parser = parse_bytes, value_name = "BYTES")]
    disk: Option<u64>,
    /// Network bandwidth per task, such as 100Mbit
    #[arg(long, value_parser = units::parse_bandwidth, value_name = "BITS")]
    bandwidth: Option<u64>,
    /// Port that each task listens on: NUMBER, or any free port. Passed to the task in
    /// SYNOD_PORT_NAME
    #[arg(long = "port", value_parser = port, value_name = "NAME[=NUMBER]")]
    ports: Vec<Port>,
    /// Cluster licences that each task needs (see `synod job licence`)
    #[arg(long = "licence", value_parser = licence, value_name = "NAME[=COUNT]")]
    licences: Vec<(String, u64)>,
    /// Require nodes whose attribute has, or does not have, this value: node=n1, node!=n1
    #[arg(long = "where", value_parser = parse_constraint, value_name = "NAME=VALUE")]
    constraints: Vec<JobConstraint>,
    /// Priority within the queue, from 0 to 100; can preempt jobs whose priority is at least 10
    /// lower [default: 50]
    #[arg(long, value_name = "NUMBER")]
    priority: Option<u8>,
    /// Queue to submit to; queues share the cluster fairly [default: default]
    #[arg(long, value_name = "NAME")]
    queue: Option<String>,
}

impl ResourceArgs {
    /// Overrides the job's resources with the flags that were given.
    pub fn apply(&self, mut job: Job) -> Job {
        job.cores_milli = self.cores.unwrap_or(job.cores_milli);
        job.memory = self.memory.unwrap_or(job.memory);
        job.priority = self.priority.unwrap_or(job.priority);
        job.queue = self.queue.clone().unwrap_or(job.queue);
        job.extras.disk = self.disk.unwrap_or(job.extras.disk);
        job.extras.bandwidth = self.bandwidth.unwrap_or(job.extras.bandwidth);
        if self.gpus.or(self.gpu_share).is_some()
            || self.gpu_model.is_some()
            || self.gpu_memory.is_some()
        {
            let default = GpuRequest::default();
            let gpus = GpuRequest {
                count: self.gpus.unwrap_or(default.count),
                milli: self.gpu_share.unwrap_or(default.milli),
                model: self.gpu_model.clone().unwrap_or_default(),
                memory: self.gpu_memory.unwrap_or(0),
            };
            job.extras.gpus = (gpus.count > 0).then_some(gpus);
        }
        if !self.ports.is_empty() {
            job.extras.ports.clone_from(&self.ports);
        }
        if !self.licences.is_empty() {
            job.extras.licences = self.licences.iter().cloned().collect();
        }
        if !self.constraints.is_empty() {
            job.constraints.clone_from(&self.constraints);
        }
        job
    }
}

/// Parses a duration into whole seconds.
pub(crate) fn parse_seconds(text: &str) -> Result<u64, String> {
    let duration = humantime::parse_duration(text).ok().filter(|d| d.as_secs() > 0);
    duration
        .map(|d| d.as_secs())
        .ok_or_else(|| format!("{text:?} is not a duration such as 90s or 2h"))
}

fn parse_constraint(text: &str) -> Result<JobConstraint, String> {
    let (attribute, equals, value) = match (text.split_once("!="), text.split_once('=')) {
        (Some((name, value)), _) => (name, false, value),
        (None, Some((name, value))) => (name, true, value),
        _ => return Err(format!("{text:?} is not NAME=VALUE or NAME!=VALUE")),
    };
    Ok(JobConstraint { attribute: attribute.into(), equals, value: value.into() })
}

pub(super) fn strategy(text: &str) -> Result<Strategy, String> {
    match text {
        "dense" => Ok(Strategy::Dense),
        "fast" => Ok(Strategy::Fast),
        _ => Err(format!("{text:?}: expected the strategy `dense` or `fast`")),
    }
}

/// Default weight of an affinity.
pub(super) const DEFAULT_WEIGHT: i32 = 50;

fn input(text: &str) -> Result<Input, String> {
    let (size, location) =
        text.split_once('@').ok_or_else(|| format!("{text:?} is not BYTES@NAME=VALUE"))?;
    Ok(Input { bytes: parse_bytes(size)?, location: parse_constraint(location)?.into() })
}

/// Parses a percentage into thousandths.
pub(super) fn parse_percent(text: &str) -> Result<u32, String> {
    let percent: Option<f64> = text.trim_end_matches('%').trim().parse().ok();
    let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
    percent
        .map(|percent| (percent * 10.0).round() as u32)
        .ok_or_else(|| format!("{text:?} is not a percentage from 0% to 100%"))
}

fn port(text: &str) -> Result<Port, String> {
    let (name, number) = text.split_once('=').map_or((text, None), |(name, n)| (name, Some(n)));
    let number = number.map(str::parse).transpose();
    let number = number.map_err(|_| format!("{text:?} is not NAME or NAME=NUMBER"))?;
    Ok(Port { name: name.into(), number })
}

fn licence(text: &str) -> Result<(String, u64), String> {
    let (name, count) = text.split_once('=').unwrap_or((text, "1"));
    let count = count.parse().map_err(|_| format!("{text:?} is not NAME or NAME=COUNT"))?;
    Ok((name.into(), count))
}

pub(super) fn parse_variable(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| format!("{text:?} is not NAME=VALUE"))?;
    Ok((name.into(), value.into()))
}

impl JobSpecArgs {
    /// Returns the scope that [`JobSpecArgs::job`] reads: the nodes, and the service named by
    /// `--like`.
    pub fn scope(&self) -> synod_jobs_records::Scope {
        synod_jobs_records::Scope::Job(self.like_name().unwrap_or_default())
    }

    /// Fails if the job would silently go without the input that the user has redirected to it.
    /// Warns if it goes without its service's volumes.
    pub fn check_like(&self, view: &JobSnapshot) -> CliResult {
        let Some(service) = self.like_name().and_then(|name| view.jobs.get(&name)) else {
            return Ok(());
        };
        let Job { name, volumes, .. } = &service.record.job;
        check_no_input(name)?;
        if !volumes.is_empty() {
            note(&format!(
                "warning: the job does not get the volumes of {name}; {} does",
                synod_advice::run(super::compose::scope::target_of(&service.record.job))
                    .arg("COMMAND")
            ));
        }
        Ok(())
    }

    pub fn like_name(&self) -> Option<String> {
        let application =
            self.application.as_deref().unwrap_or(synod_jobs_records::DEFAULT_APPLICATION);
        self.like.as_ref().map(|name| synod_jobs_records::qualified_name(application, name))
    }

    pub fn job(mut self, view: &JobSnapshot) -> CliResult<Job> {
        self.env.splice(..0, super::variables::read_files(&self.env_files)?);
        let like = self.like_name().map(|name| {
            let service = view.jobs.get(&name).filter(|service| service.record.job.is_service);
            service
                .map(|service| one_off_job(&service.record.job))
                .ok_or_else(|| deploy::not_a_service(&name))
        });
        let like = like.transpose()?;
        let application = self.application.clone();
        let is_like = like.is_some();
        let is_unnamed = self.name.is_none();
        let mut job = match &self.file {
            Some(path) => {
                let mut groups = jobspec::read(path, false)?;
                let Some(file) = groups.pop().filter(|_| groups.is_empty()) else {
                    return Err(format!(
                        "in {}: a file with several groups can only be run with `synod deploy`",
                        path.display()
                    ));
                };
                if let Some(host) = file.hosts.first() {
                    return Err(format!(
                        "in {file}: host = {host:?} is only supported by {}",
                        synod_advice::deploy(path.display()),
                        file = path.display()
                    ));
                }
                file.job
            }
            None => self.apply_flags(like.unwrap_or_default()),
        };
        let inherited = is_unnamed.then(|| job.application_name().to_owned());
        if let Some(application) = application.or(inherited) {
            job.set_application(&application);
        }
        if view.requires_isolation() {
            job.isolate();
        } else if !is_like {
            job.isolate_in_application();
        }
        job.validate()?;
        job.with_zone_rules()
    }

    fn apply_flags(self, base: Job) -> Job {
        let requested = self.process.apply(self.resources.apply(base));
        // The default name is the base name of the image or program.
        let image = self.image.as_deref().and_then(|image| image.split('@').next());
        let program_path = image.or(self.command.first().map(String::as_str));
        let program = program_path
            .and_then(|program_path| program_path.rsplit('/').next())
            .unwrap_or_default();
        let program = program.split(':').next().filter(|_| image.is_some()).unwrap_or(program);
        let affinity = |like: JobConstraint| Affinity { to: like.into(), weight: DEFAULT_WEIGHT };
        Job {
            // Add a random suffix, because other jobs may run the same program.
            name: self.name.unwrap_or_else(|| {
                format!("{program}-{:05x}", RandomState::new().hash_one(program) & 0xf_ffff)
            }),
            count: self.count.unwrap_or(requested.count),
            schedule: self.schedule.into_schedule(),
            gang: self.together,
            run_s: self.run_time,
            reruns: self.reruns.unwrap_or(requested.reruns),
            protected_tasks: self.keep.unwrap_or(requested.protected_tasks),
            preferences: Preferences {
                strategy: self.strategy.unwrap_or_default(),
                affinities: self.affinities.into_iter().map(affinity).collect(),
                kind: self.kind.unwrap_or_default(),
                work_ms: self.work.unwrap_or(0).saturating_mul(1_000),
                inputs: self.inputs,
            },
            env: requested.env.clone().into_iter().chain(self.env).collect(),
            command: self.command,
            upload: requested.upload.clone().filter(|_| self.image.is_none()),
            image: self
                .image
                .map(|name| PinnedImage { name, digest: None })
                .or(requested.image.clone()),
            ..requested
        }
    }
}

/// Fails if the user has redirected input to a job that is like this service.
pub(super) fn check_no_input(service: &str) -> CliResult {
    if !has_redirected_input() {
        return Ok(());
    }
    Err(format!(
        "a job cannot read stdin: use {}, or add `</dev/null` if it needs no input",
        synod_advice::run(service).arg("COMMAND")
    ))
}

/// Returns whether stdin is an unread file, or a pipe with data.
fn has_redirected_input() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    /// The time that the first program of a pipeline gets to write something.
    const PIPE_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 300_000_000 };
    let stdin = std::io::stdin();
    // A shell loop that reads its lines from a file has already read some.
    if stdin.is_terminal() || rustix::fs::tell(&stdin).is_ok_and(|offset| offset > 0) {
        return false;
    }
    let _ = poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&PIPE_WAIT));
    rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0)
}

/// Returns a one-off job with a service's image, environment, user, resources and constraints.
pub(super) fn one_off_job(service: &Job) -> Job {
    let Job { cores_milli, memory, memory_max, .. } = *service;
    let env = service.env.clone();
    let env_from = service.env_from.clone();
    let image = service.image.clone();
    let constraints = service.constraints.clone();
    let user = service.user.clone();
    let mounts = service.volumes.iter().filter(|_| image.is_some());
    let absent_volumes = mounts.map(|mount| mount.path.clone()).collect();
    let isolation = service.isolation.as_ref().map(synod_jobs_records::Isolation::for_one_off);
    Job {
        application: service.application.clone(),
        cores_milli,
        memory,
        memory_max,
        env,
        env_from,
        image,
        isolation,
        constraints,
        user,
        absent_volumes,
        upload: service.upload.clone(),
        ..Job::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_job_flag_values() {
        assert_eq!(parse_seconds("2m"), Ok(120));
        assert!(parse_seconds("10ms").is_err());
        assert_eq!(
            parse_constraint("node!=a=b"),
            Ok(JobConstraint { attribute: "node".into(), equals: false, value: "a=b".into() })
        );
        assert_eq!((parse_percent("20%"), parse_percent("12.5")), (Ok(200), Ok(125)));
        assert!(parse_percent("101%").is_err() && parse_percent("x").is_err());
        assert_eq!(input("1GiB@rack=r7").map(|input| input.bytes), Ok(1 << 30));
        assert!(input("1GiB").is_err() && strategy("best").is_err());
        assert_eq!(port("web"), Ok(Port { name: "web".into(), number: None }));
        assert_eq!(port("db=5432"), Ok(Port { name: "db".into(), number: Some(5_432) }));
        assert!(port("db=x").is_err() && port("db=70000").is_err());
        assert_eq!((licence("a"), licence("a=3")), (Ok(("a".into(), 1)), Ok(("a".into(), 3))));
    }
}
