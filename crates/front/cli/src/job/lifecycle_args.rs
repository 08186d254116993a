//! Flags for how a task runs, is checked and is stopped.

use clap::Args;
use synod_jobs_records::spec::units::parse_bytes;
use synod_jobs_records::{CheckSettings, Job, Port, StopSettings, VolumeMount};

/// How a task's process runs and stops.
#[derive(Args)]
pub(super) struct ProcessArgs {
    /// Unix user to run as, by name or ID; '' resets it [default: the image's or the node's user]
    #[arg(long, value_name = "USER[:GROUP]")]
    run_as: Option<String>,
    /// Signal sent to stop a task, such as SIGINT [default: the image's stop signal, or SIGTERM]
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL, such as 30s [default: 5s]
    #[arg(long, value_parser = parse_millis, value_name = "DURATION")]
    stop_grace_period: Option<u64>,
}

impl ProcessArgs {
    /// Overrides the job's settings with the flags that were given.
    pub fn apply(&self, job: Job) -> Job {
        let stop = StopSettings {
            signal: self.stop_signal.clone().or(job.stop.signal),
            grace_ms: self.stop_grace_period.or(job.stop.grace_ms),
        };
        let user = self.run_as.clone().or(job.user).filter(|user| !user.is_empty());
        Job { stop, user, ..job }
    }
}

/// A service's volumes, protocol and health check.
#[derive(Args, Clone)]
pub(super) struct ServiceArgs {
    /// Store data in a local volume. Containers mount it at PATH; other programs find it in
    /// $SYNOD_VOLUME_NAME and through the link PATH in their working directory. A suffix such as
    /// :size=10GiB limits its size
    #[arg(long = "volume", value_parser = parse_volume, value_name = "NAME[:PATH]")]
    volumes: Vec<VolumeMount>,
    /// Detach a volume. Its data is kept until `synod volume remove`
    #[arg(long, value_name = "NAME")]
    unset_volume: Vec<String>,
    /// The service listens on no port, like a queue worker, and is healthy while it runs
    #[arg(long, conflicts_with_all = PORT_ARG_IDS)]
    pub no_port: bool,
    /// The service uses plain TCP, like a database; stopping it does not wait for connections to
    /// close
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    tcp: Option<bool>,
    /// During an update, stop each instance before its replacement starts
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    stop_first: Option<bool>,
    /// Shell command that runs once for each release, such as a database migration. New instances
    /// start only if it succeeds; '' removes it
    #[arg(long, value_name = "COMMAND")]
    release_command: Option<String>,
    /// Run one instance on every machine that meets the constraints, instead of --count
    #[arg(long, conflicts_with = "count", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    every_node: Option<bool>,
    /// Restart an instance that has been unhealthy for this long, such as 1m; 0s turns it off
    /// [default: off]
    #[arg(long, value_parser = parse_millis, value_name = "DURATION")]
    restart_unhealthy: Option<u64>,
    /// Interval between health checks [default: 2s]
    #[arg(long, value_parser = parse_millis, value_name = "DURATION")]
    check_interval: Option<u64>,
    /// Timeout for each health check [default: 5s]
    #[arg(long, value_parser = parse_millis, value_name = "DURATION")]
    check_timeout: Option<u64>,
    /// Number of consecutive failed checks that mark an instance unhealthy [default: 3]
    #[arg(long, value_name = "COUNT")]
    check_failures: Option<u32>,
    /// Host header for --check-path requests [default: the first --host, or the address]
    #[arg(long, value_name = "HOST")]
    check_host: Option<String>,
}

/// Argument IDs of the flags of `synod deploy` that need a port.
const PORT_ARG_IDS: [&str; 9] = [
    "restart_unhealthy",
    "ports",
    "hosts",
    "check_path",
    "tcp",
    "check_interval",
    "check_timeout",
    "check_failures",
    "check_host",
];

impl ServiceArgs {
    /// Acts as if these volumes had been given with `--volume`.
    pub fn add_volumes(&mut self, volumes: Vec<VolumeMount>) {
        self.volumes.extend(volumes);
    }

    /// Overrides the job's settings with the flags that were given. `current` is the deployed
    /// version, and `hosts` are the routes of this deployment.
    pub fn apply(&self, mut job: Job, current: Option<&Job>, hosts: &[String]) -> Job {
        // Job files have no volumes, and deploying one must not detach the service from its data.
        if let Some(current) = current.filter(|_| job.volumes.is_empty()) {
            job.volumes.clone_from(&current.volumes);
        }
        let is_replaced = |name: &String| self.volumes.iter().any(|given| given.name == *name);
        job.volumes.retain(|v| !is_replaced(&v.name) && !self.unset_volume.contains(&v.name));
        job.volumes.extend(self.volumes.iter().cloned());
        // Sort, so that a different order does not create a new version.
        job.volumes.sort_by(|a, b| a.name.cmp(&b.name));
        job.stop_first = self.stop_first.unwrap_or(job.stop_first);
        job.every_node = self.every_node.unwrap_or(job.every_node);
        if let Some(script) = &self.release_command {
            let argv = ["/bin/sh", "-c", script.as_str()].map(str::to_owned);
            job.release_command = if script.is_empty() { Vec::new() } else { argv.to_vec() };
        }
        if let Some(limit_ms) = self.restart_unhealthy {
            job.restart_unhealthy_ms = (limit_ms > 0).then_some(limit_ms);
        }
        if self.no_port {
            job.restart_unhealthy_ms = None;
            job.extras.ports.clear();
            return Job { tcp: false, check_path: None, check: CheckSettings::default(), ..job };
        }
        job.tcp = self.tcp.unwrap_or(job.tcp);
        let mut routed = hosts.iter().filter_map(|route| route.split('/').next());
        let routed = routed.find(|host| !host.starts_with('*') && job.check_path.is_some());
        job.check = CheckSettings {
            interval_ms: self.check_interval.or(job.check.interval_ms),
            timeout_ms: self.check_timeout.or(job.check.timeout_ms),
            failures: self.check_failures.or(job.check.failures),
            host: self.check_host.clone().or(job.check.host).or(routed.map(str::to_owned)),
        };
        let is_worker = current.is_some_and(|current| current.extras.ports.is_empty());
        let needs_port =
            job.tcp || job.check_path.is_some() || !job.check.is_default() || !hosts.is_empty();
        if job.extras.ports.is_empty() && (needs_port || !is_worker) {
            job.extras
                .ports
                .push(Port { name: synod_jobs_records::BALANCER_PORT.into(), number: None });
        }
        job
    }
}

/// Parses a duration into milliseconds.
pub(super) fn parse_millis(text: &str) -> Result<u64, String> {
    let duration = humantime::parse_duration(text).ok();
    duration
        .and_then(|duration| u64::try_from(duration.as_millis()).ok())
        .ok_or_else(|| format!("{text:?} is not a duration such as 500ms or 30s"))
}

fn parse_volume(text: &str) -> Result<VolumeMount, String> {
    let (text, size) =
        text.rsplit_once(":size=").map_or((text, None), |(text, size)| (text, Some(size)));
    let invalid = |_| "expected a size such as size=10GiB".to_owned();
    let limit = size.map(parse_bytes).transpose().map_err(invalid)?;
    let (name, path) = text.split_once(':').unwrap_or((text, ""));
    if name.starts_with(['/', '.', '~']) {
        return Err("expected a volume name, such as data; host paths cannot be mounted".into());
    }
    Ok(VolumeMount { limit, ..VolumeMount::new(name, path) })
}
