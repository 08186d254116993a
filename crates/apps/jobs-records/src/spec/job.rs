//! The job spec.

use crate::spec::isolation::{Isolation, RELAY_PORT};
use crate::{CheckSettings, DataLocality, ScalingPolicy, Schedule, StopSettings, VolumeMount};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_images::PinnedImage;
use synod_jobs_placement::{
    Constraint, GpuRequest, IMAGES_ATTRIBUTE, ISOLATION_ATTRIBUTE, Operator, Preferences,
    Requirements, Resources, validate_name,
};
use synod_oci::{Content, ImageReference};

/// Maximum tasks per job.
pub const TASKS_MAX: u32 = 10_000;
/// Maximum tasks in a gang-scheduled job, which is placed in one transaction.
pub const GANG_MAX: u32 = 40;
/// Maximum length of a health check path, bytes.
const CHECK_PATH_MAX: usize = 1_024;
/// Maximum time that an instance may be unhealthy before it is restarted, ms.
const RESTART_UNHEALTHY_MS_MAX: u64 = 24 * 3_600_000;
/// The default and the maximum of [`Job::min_healthy_ms`]. The default is Nomad's.
const DEFAULT_MIN_HEALTHY_MS: u64 = 10_000;
const MIN_HEALTHY_MS_MAX: u64 = 3_600_000;
/// Maximum combined size of a job's command and environment, bytes.
const COMMAND_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a spec as JSON, bytes. The scheduler must be able to write the job's record in one
/// request, and that of a service or a schedule holds or comes with several specs.
const SPEC_BYTES_MAX: usize = 1 << 20;
const SERVICE_SPEC_BYTES_MAX: usize = 384 << 10;

/// A job: a command that runs as one task or as many.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(remote = "Self")]
pub struct Job {
    /// The job's unique name.
    pub name: String,
    /// The owning application, for a job that is not isolated. See [`Job::application_name`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub application: String,
    /// The program and its arguments, run without a shell.
    pub command: Vec<String>,
    /// Environment variables.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// The number of tasks.
    pub count: u32,
    /// Gang scheduling: the tasks start together or not at all.
    #[serde(rename = "together")]
    pub gang: bool,
    /// CPU per task, millicores.
    pub cores_milli: u64,
    /// Memory per task, bytes.
    pub memory: u64,
    /// The hard memory limit in bytes, if higher than `memory`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max: Option<u64>,
    /// The priority within the queue, 0 to 100.
    pub priority: u8,
    /// The fair-share queue.
    pub queue: String,
    /// The run time limit per task, s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_s: Option<u64>,
    /// Maximum reruns of a task after node loss.
    pub reruns: u32,
    /// Placement constraints on node attributes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<JobConstraint>,
    /// Additional resources per task.
    #[serde(flatten)]
    pub extras: ExtraResources,
    /// Placement preferences.
    #[serde(rename = "wishes", default, skip_serializing_if = "is_default")]
    pub preferences: Preferences,
    /// The nodes that hold the objects its tasks read.
    #[serde(rename = "near", default, skip_serializing_if = "DataLocality::is_empty")]
    pub locality: DataLocality,
    /// The number of tasks protected from preemption.
    #[serde(rename = "keeps", default, skip_serializing_if = "is_zero_count")]
    pub protected_tasks: u32,
    /// Whether this is a service, whose tasks restart after any exit unless it has a `restart_limit`.
    #[serde(rename = "stays", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_service: bool,
    /// At-most-once execution: a task is killed before its grant can expire, so it never overlaps
    /// with its replacement.
    #[serde(rename = "once", default, skip_serializing_if = "std::ops::Not::not")]
    pub at_most_once: bool,
    /// The HTTP health check path of a service with a port. `None` means a TCP check of the first
    /// port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_path: Option<String>,
    /// The timing of a service's health check, and its `Host` header.
    #[serde(default, skip_serializing_if = "CheckSettings::is_default")]
    pub check: CheckSettings,
    /// Whether the service speaks plain TCP. Its connections may last forever, so the stop signal
    /// does not wait for them to close.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tcp: bool,
    /// Whether an update stops each instance before it starts the replacement.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop_first: bool,
    /// The stop signal and the grace period.
    #[serde(default, skip_serializing_if = "StopSettings::is_default")]
    pub stop: StopSettings,
    /// The Unix user as `USER[:GROUP]`, by name or number. The default is the image's or the node's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The local volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeMount>,
    /// The other volumes of the jobs that it shares volumes with, directly or through other jobs. Its
    /// new volumes are created on the node that has these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_group: Vec<String>,
    /// Runs a batch job repeatedly. Each run is a job of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// A command that runs once for each new version of a service, with its image and environment.
    /// No instance of that version starts unless it succeeds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub release_command: Vec<String>,
    /// Whether a service has one instance on each suitable machine. The scheduler then sets `count`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_node: bool,
    /// Restarts a service instance that has been unhealthy for this long, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_unhealthy_ms: Option<u64>,
    /// If set, a task that exits with 0 is finished, and one that fails is restarted at most this
    /// many times in a row. The loss of its node does not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_limit: Option<u32>,
    /// How long a new version must stay healthy before it counts as deployed, ms. See
    /// [`Job::min_healthy_millis`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_healthy_ms: Option<u64>,
    /// Whether a failed update is rolled back even if it may have migrated data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_rollback: bool,
    /// The mount paths of the volumes of the service that this job was derived from. The job does
    /// not have these volumes, and fails if it writes there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent_volumes: Vec<String>,
    /// The faults that Synod may remedy by itself.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub remedies: BTreeSet<crate::Fault>,
    /// A service's autoscaling policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<ScalingPolicy>,
    /// Gives each container its own namespaces and network. With `None`, it shares the host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// Environment variables read from cluster files: variable name to file path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env_from: BTreeMap<String, String>,
    /// The container image. With an image, the command may be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<PinnedImage>,
    /// The archive that fills the working directory of a task without an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<Content>,
    /// Whether a batch task's program starts only when a client attaches, uses that client's streams,
    /// and ends when the client is gone.
    #[serde(rename = "attached", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_attached: bool,
}

fn is_default(preferences: &Preferences) -> bool {
    *preferences == Preferences::default()
}

fn is_zero_count(count: &u32) -> bool {
    *count == 0
}

/// Resources a task needs besides cores and memory.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ExtraResources {
    /// Disk space, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: u64,
    /// Bandwidth, bits per second.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bandwidth: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuRequest>,
    /// Ports to listen on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// Licence counts by pool name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub licences: BTreeMap<String, u64>,
}

pub(crate) fn is_zero(amount: &u64) -> bool {
    *amount == 0
}

/// A port that a task listens on.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Port {
    /// The name, which determines the port's environment variable.
    pub name: String,
    /// A static port number, or `None` for a dynamic port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u16>,
}

/// A constraint on a node attribute.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct JobConstraint {
    /// The attribute's name.
    pub attribute: String,
    /// Whether the attribute must equal the value or differ from it.
    #[serde(rename = "is")]
    pub equals: bool,
    pub value: String,
}

impl Default for Job {
    fn default() -> Job {
        Job {
            name: String::new(),
            application: String::new(),
            command: Vec::new(),
            env: BTreeMap::new(),
            count: 1,
            gang: false,
            cores_milli: 1_000,
            memory: 512 << 20,
            memory_max: None,
            priority: 50,
            queue: "default".into(),
            run_s: None,
            reruns: 10,
            constraints: Vec::new(),
            extras: ExtraResources::default(),
            preferences: Preferences::default(),
            locality: DataLocality::default(),
            protected_tasks: 0,
            is_service: false,
            at_most_once: false,
            check_path: None,
            check: CheckSettings::default(),
            tcp: false,
            stop_first: false,
            stop: StopSettings::default(),
            user: None,
            volumes: Vec::new(),
            volume_group: Vec::new(),
            schedule: None,
            release_command: Vec::new(),
            every_node: false,
            restart_unhealthy_ms: None,
            restart_limit: None,
            min_healthy_ms: None,
            auto_rollback: false,
            absent_volumes: Vec::new(),
            remedies: BTreeSet::new(),
            scaling: None,
            isolation: None,
            env_from: BTreeMap::new(),
            image: None,
            upload: None,
            is_attached: false,
        }
    }
}

impl Port {
    /// Returns the name of the environment variable that holds the port number.
    pub fn variable(&self) -> String {
        let to_env_char =
            |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        format!("SYNOD_PORT_{}", self.name.chars().map(to_env_char).collect::<String>())
    }
}

impl Job {
    /// The value of `memory_max` that stands for no limit, which is Docker's default.
    pub const UNLIMITED_MEMORY: u64 = 1 << 40;

    /// Returns a service with default settings. It reserves little CPU, because most servers are
    /// idle most of the time.
    pub fn service(name: &str) -> Job {
        Job {
            name: name.into(),
            cores_milli: 100,
            memory: 256 << 20,
            is_service: true,
            ..Job::default()
        }
    }

    /// Validates the job. Errors are user-facing messages.
    pub fn validate(&self) -> Result<(), String> {
        validate_name("name", &self.name)?;
        validate_name("queue", &self.queue)?;
        self.validate_application()?;
        if let Some(image) = &self.image {
            image.name.parse::<ImageReference>()?;
            if self.extras.gpus.is_some() {
                return Err(format!(
                    "job {:?}: a job with an image cannot use GPUs yet",
                    self.name
                ));
            }
        } else if self.command.first().is_none_or(String::is_empty) {
            return Err(format!("job {:?} has no command", self.name));
        }
        if let Some(isolation) = &self.isolation {
            isolation.validate(self)?;
        }
        self.validate_command()?;
        self.validate_size()?;
        let max_tasks = if self.gang { GANG_MAX } else { TASKS_MAX };
        let together = if self.gang { " that start together" } else { "" };
        if self.count == 0 || self.count > max_tasks {
            return Err(format!(
                "count {}: a job must have 1 to {max_tasks} tasks{together}",
                self.count
            ));
        }
        if self.cores_milli == 0 || self.memory == 0 {
            return Err("cores and memory must be more than 0".into());
        }
        if let Some(max) = self.memory_max.filter(|max| *max < self.memory) {
            return Err(format!("memory_max ({max}) is less than memory ({})", self.memory));
        }
        if self.priority > 100 {
            return Err(format!("priority {}: must be 0 to 100", self.priority));
        }
        if self.run_s == Some(0) {
            return Err("the run time limit must be more than 0 s".into());
        }
        if self.is_service && (self.gang || self.run_s.is_some()) {
            return Err(format!(
                "job {:?} is a service: it cannot use --together or --run-time",
                self.name
            ));
        }
        if let Some(path) = &self.check_path {
            let is_valid_path = path.starts_with('/') && path.chars().all(|c| c.is_ascii_graphic());
            if !is_valid_path || path.len() > CHECK_PATH_MAX {
                return Err(format!(
                    "check path {path:?}: must start with / and have at most {CHECK_PATH_MAX} printable ASCII characters"
                ));
            }
            if !self.is_service || self.extras.ports.is_empty() {
                return Err("only a service with a port can have a health check".into());
            }
        }
        if let Some(scaling) = &self.scaling {
            scaling.validate()?;
            if !self.is_service || self.extras.ports.is_empty() && scaling.metric.is_none() {
                return Err("only a service with a port, a query or a queue can autoscale".into());
            }
        }
        for (index, port) in self.extras.ports.iter().enumerate() {
            validate_name("port", &port.name)?;
            let has_same_variable = |other: &Port| port.variable() == other.variable();
            if self.extras.ports[..index].iter().any(has_same_variable) {
                return Err(format!("port {:?}: duplicate name", port.name));
            }
        }
        self.validate_lifecycle()?;
        self.preferences.validate()?;
        self.resources().validate()
    }

    fn validate_size(&self) -> Result<(), String> {
        let limit = if self.is_service || self.schedule.is_some() {
            SERVICE_SPEC_BYTES_MAX
        } else {
            SPEC_BYTES_MAX
        };
        match crate::state::records::encode(self).len() {
            bytes if bytes > limit => Err(format!(
                "job {:?}: its spec has {bytes} bytes as JSON, over the limit of {limit}",
                self.name
            )),
            _ => Ok(()),
        }
    }

    /// Checks that the commands and the environment can be passed to a process.
    fn validate_command(&self) -> Result<(), String> {
        let variables = self.env.iter().chain(&self.env_from);
        let variables = variables.flat_map(|(name, value)| [name, value]);
        let strings = || self.command.iter().chain(&self.release_command).chain(variables.clone());
        if strings().any(|text| text.contains('\0')) {
            return Err(format!(
                "job {:?}: the command and environment must not contain a zero byte",
                self.name
            ));
        }
        let mut names = self.env.keys().chain(self.env_from.keys());
        if let Some(name) = names.find(|name| name.is_empty() || name.contains('=')) {
            return Err(format!("env: {name:?} is not a valid variable name"));
        }
        let bytes: usize = strings().map(String::len).sum();
        if bytes > COMMAND_BYTES_MAX {
            return Err(format!(
                "job {:?}: its command and environment have {bytes} bytes, over the limit of {COMMAND_BYTES_MAX}; pass the data in a file instead",
                self.name
            ));
        }
        Ok(())
    }

    fn validate_lifecycle(&self) -> Result<(), String> {
        self.stop.validate()?;
        self.check.validate()?;
        let has_port = self.is_service && !self.extras.ports.is_empty();
        if !has_port && (self.tcp || !self.check.is_default()) {
            return Err("only a service with a port can have a health check or a protocol".into());
        }
        if self.check.host.is_some() && self.check_path.is_none() {
            return Err("a health check with a host also needs a path".into());
        }
        for part in self.user.iter().flat_map(|user| user.splitn(2, ':')) {
            validate_name("user", part)?;
        }
        if let Some(limit_ms) = self.restart_unhealthy_ms {
            let has_check = has_port || self.is_service && self.isolation.is_some();
            if !has_check || limit_ms > RESTART_UNHEALTHY_MS_MAX {
                return Err(
                    "--restart-unhealthy needs a service with a port, and must be at most 24h"
                        .into(),
                );
            }
        }
        if self.min_healthy_millis() > MIN_HEALTHY_MS_MAX {
            return Err("--min-healthy-time must be at most 1h".into());
        }
        self.validate_schedule()?;
        self.validate_release_command()?;
        self.validate_every_node()?;
        self.validate_remedies()?;
        self.validate_volumes()
    }

    /// Returns how long a new version must stay healthy before it counts as deployed, ms.
    pub fn min_healthy_millis(&self) -> u64 {
        self.min_healthy_ms.unwrap_or(DEFAULT_MIN_HEALTHY_MS)
    }

    /// Returns this job with the count and autoscaling policy of `other`. If only this job owns one of
    /// its volumes, it keeps its size, because further instances would get empty volumes.
    pub fn with_size_of(&self, other: &Job) -> Job {
        if self.own_volumes().any(|mount| !other.owns(&mount.name)) {
            return self.clone();
        }
        Job { count: other.count, scaling: other.scaling.clone(), ..self.clone() }
    }

    /// Returns whether the jobs differ only in their size, their remedies, in how long a new version is
    /// watched, or in having a virtual address.
    pub fn has_instances_of(&self, other: &Job) -> bool {
        let mut aligned = Job {
            min_healthy_ms: other.min_healthy_ms,
            remedies: other.remedies.clone(),
            ..self.with_size_of(other)
        };
        if let Some((own, other)) = aligned.isolation.as_mut().zip(other.isolation.as_ref()) {
            own.virtual_address = other.virtual_address;
        }
        aligned == *other
    }

    /// Returns the resources each task needs.
    pub fn resources(&self) -> Requirements {
        let ExtraResources { disk, bandwidth, gpus, ports, licences } = &self.extras;
        let cores = self.cores_milli;
        let memory = self.memory;
        Requirements {
            amounts: Resources { cores, memory, disk: *disk, bandwidth: *bandwidth, gpus: 0 },
            gpus: gpus.clone(),
            ports: ports.iter().map(|port| port.number).collect(),
            licences: licences.clone(),
        }
    }

    /// Returns the job in its stored form, with constraints that name what its node must support.
    pub fn to_stored(&self) -> Job {
        let mut job = self.clone();
        job.set_requirement(IMAGES_ATTRIBUTE, job.image.is_some());
        job.set_requirement(ISOLATION_ATTRIBUTE, job.isolation.is_some());
        job.application =
            if job.isolation.is_some() { String::new() } else { job.stored_application() };
        job.add_relay_port();
        job
    }

    fn set_requirement(&mut self, (name, value): (&str, &str), is_needed: bool) {
        let supports = JobConstraint { attribute: name.into(), equals: true, value: value.into() };
        self.constraints.retain(|existing| *existing != supports);
        self.constraints.extend(is_needed.then_some(supports));
    }

    /// Adds the relay port of an isolated service.
    fn add_relay_port(&mut self) {
        self.extras.ports.retain(|port| port.name != RELAY_PORT);
        if self.isolation.is_some() {
            // Unpublished services are often databases, whose connections never drain.
            self.tcp |= self.is_service && self.extras.ports.is_empty();
            let relay = Port { name: RELAY_PORT.into(), number: None };
            self.extras.ports.extend(self.is_service.then_some(relay));
        }
    }

    pub fn constraints(&self) -> Vec<Constraint> {
        self.constraints.iter().cloned().map(Constraint::from).collect()
    }
}

impl From<JobConstraint> for Constraint {
    fn from(JobConstraint { attribute, equals, value }: JobConstraint) -> Constraint {
        Constraint {
            attribute,
            operator: if equals { Operator::Is } else { Operator::IsNot },
            value,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_names_the_invalid_field() {
        let valid_job = Job { name: "a".into(), command: vec!["true".into()], ..Job::default() };
        assert_eq!(valid_job.validate(), Ok(()));
        type Mutation = fn(&mut Job);
        let port = |name: &str, number| Port { name: name.into(), number };
        for (other, wanted) in [("db", "port 80 is requested twice"), ("WEB", "duplicate name")] {
            let ports = vec![port("web", Some(80)), port(other, Some(80))];
            let extras = ExtraResources { ports, ..ExtraResources::default() };
            let error = Job { extras, ..valid_job.clone() }
                .validate()
                .expect_err("duplicates are rejected");
            assert!(error.contains(wanted), "{error}");
        }
        let invalid_cases: [(&str, Mutation); 14] = [
            ("name", |job| job.name = "a/b".into()),
            ("name", |job| job.name = "..".into()),
            ("queue", |job| job.queue = String::new()),
            ("no command", |job| job.command.clear()),
            ("zero byte", |job| job.command.push("\0".into())),
            ("variable", |job| drop(job.env.insert("A=B".into(), String::new()))),
            ("262145 bytes", |job| job.command = vec!["x".repeat((256 << 10) + 1)]),
            ("40 tasks that start together", |job| (job.count, job.gang) = (41, true)),
            ("priority", |job| job.priority = 101),
            ("memory_max", |job| job.memory_max = Some(1)),
            ("1 to 64", |job| {
                job.extras.gpus = Some(GpuRequest { count: 65, ..GpuRequest::default() })
            }),
            ("gpu share 1.5", |job| {
                job.extras.gpus = Some(GpuRequest { milli: 1_500, ..GpuRequest::default() });
            }),
            ("licence \"a b\"", |job| job.extras.licences = [("a b".into(), 1)].into()),
            ("at least 1", |job| job.extras.licences = [("a".into(), 0)].into()),
        ];
        for (wanted, mutate) in invalid_cases {
            let mut job = valid_job.clone();
            mutate(&mut job);
            let error = job.validate().expect_err(wanted);
            assert!(error.contains(wanted), "{error}");
        }
    }
}
