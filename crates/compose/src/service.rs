//! Translates one service into a job.

use crate::findings::Section;
use crate::syntax::{boolean, bytes, count, duration_ms, millicores, scalar, split_command};
use crate::{Findings, Variables, dotenv, networks, volumes};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs::{CommandCheck, Isolation, Job, PinnedImage};

/// What a service reserves unless it says otherwise.
const DEFAULT_CORES_MILLI: u64 = 100;
const DEFAULT_MEMORY: u64 = 256 << 20;
/// Docker sets no memory limit by default. A job always has one, so this one is out of reach.
const UNLIMITED_MEMORY: u64 = 1 << 40;
/// Docker's default for `stop_grace_period`.
const DEFAULT_GRACE_MS: u64 = 10_000;

/// Unsupported settings of a service that affect neither data nor exposure.
const HARMLESS: [&str; 22] = [
    "annotations",
    "attach",
    "blkio_config",
    "cap_add",
    "cpu_count",
    "cpu_percent",
    "cpu_period",
    "cpu_quota",
    "cpu_shares",
    "cpus",
    "cpuset",
    "develop",
    "init",
    "labels",
    "logging",
    "memswap_limit",
    "oom_score_adj",
    "platform",
    "shm_size",
    "stdin_open",
    "tty",
    "ulimits",
];

/// Where a service's image comes from if the cluster's registry lacks it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImageSource {
    /// The registry that its name refers to.
    Registry,
    /// The service's `build` section.
    Build,
    /// Nowhere: `pull_policy` is `never`.
    Local,
}

/// A service, and the job that runs it.
#[derive(Clone, PartialEq, Debug)]
pub struct Service {
    /// Its name in the file.
    pub name: String,
    /// Its job. The image is not resolved to a digest yet.
    pub job: Job,
    /// Where its image comes from.
    pub source: ImageSource,
    /// It starts when all services of lower stages are ready.
    pub stage: usize,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) networks: BTreeSet<String>,
    pub(crate) restart: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Dependency {
    pub service: String,
    pub is_required: bool,
    pub must_finish: bool,
}

/// What the services of a file share.
pub(crate) struct Context<'a> {
    pub application: &'a str,
    pub variables: &'a Variables,
    pub unset: BTreeSet<String>,
    /// The name in the cluster of each declared volume.
    pub volumes: BTreeMap<String, String>,
    pub networks: BTreeSet<String>,
    pub read_file: &'a dyn Fn(&str) -> Result<Option<String>, String>,
}

pub(crate) fn job_name(application: &str, service: &str) -> String {
    format!("{application}-{service}")
}

impl Service {
    pub(crate) fn path(&self) -> String {
        format!("services.{}", self.name)
    }

    /// Makes the job run to completion or stay up, and reports a `restart` that says otherwise.
    pub(crate) fn set_lifetime(&mut self, is_one_off: bool, findings: &mut Findings) {
        let path = format!("{}.restart", self.path());
        match (is_one_off, self.restart.as_deref()) {
            (_, None) | (true, Some("no" | "false")) => {}
            (false, Some("always" | "unless-stopped")) => {}
            (true, _) => {
                findings.ignore(&path, "it runs once, because a service waits for its end")
            }
            (false, _) => findings.ignore(&path, "the service is restarted whenever it exits"),
        }
        // A published port may be a database's, whose connections never drain. Docker does not wait
        // for connections either. A service without ports is marked when it is stored.
        self.job.tcp = !is_one_off && !self.job.extras.ports.is_empty();
        if is_one_off {
            self.job.is_service = false;
            self.job.stop_first = false;
            if let Some(isolation) = &mut self.job.isolation {
                isolation.names.clear();
            }
        }
    }
}

pub(crate) fn translate(
    name: &str,
    mut section: Section,
    context: &mut Context<'_>,
    findings: &mut Findings,
) -> Service {
    let job_name = job_name(context.application, name);
    let (image, source) = image(&job_name, &mut section, findings);
    let mut job = Job {
        image: Some(PinnedImage { name: image, digest: None }),
        command: command(&mut section, findings),
        env: environment(&mut section, context, findings),
        user: section.parse("user", findings, scalar).filter(|user| !user.is_empty()),
        volumes: volumes::mounts(&job_name, &mut section, &context.volumes, findings),
        is_service: true,
        name: job_name,
        ..Job::default()
    };
    job.stop.signal = section.parse("stop_signal", findings, scalar);
    job.stop.grace_ms =
        section.parse("stop_grace_period", findings, duration_ms).or(Some(DEFAULT_GRACE_MS));
    deployment(&mut section, &mut job, findings);

    let mut isolation = Isolation {
        application: context.application.to_owned(),
        names: vec![name.to_owned()],
        hostname: section.parse("hostname", findings, scalar),
        health_check: health_check(section.section("healthcheck", findings), findings),
        ..Isolation::default()
    };
    isolation.names.extend(section.parse("container_name", findings, scalar));
    isolation.names.extend(isolation.hostname.clone());
    let networks = networks::join(&mut section, &context.networks, &mut isolation.names, findings);
    let mut seen = BTreeSet::new();
    isolation.names.retain(|name| seen.insert(name.clone()));
    networks::publish(&mut section, &mut job, &mut isolation, findings);
    job.isolation = Some(isolation);

    let dependencies = dependencies(&mut section, findings);
    let restart = section.parse("restart", findings, scalar);
    for key in ["privileged", "read_only"] {
        if section.parse(key, findings, boolean) == Some(true) {
            findings.refuse(&section.path_of(key), "not supported");
        }
    }
    for key in ["entrypoint", "working_dir"] {
        if section.take(key).is_some() {
            findings.refuse(&section.path_of(key), "not supported; set it in the image");
        }
    }
    section.finish(&HARMLESS, findings);
    Service { name: name.to_owned(), job, source, stage: 0, dependencies, networks, restart }
}

fn image(job_name: &str, section: &mut Section, findings: &mut Findings) -> (String, ImageSource) {
    let (image, is_built) =
        (section.parse("image", findings, scalar), section.take("build").is_some());
    if image.is_none() && !is_built {
        findings.refuse(&section.path, "it needs `image` or `build`");
    }
    // `docker compose build` chooses the same default.
    let image = image.unwrap_or_else(|| job_name.to_ascii_lowercase());
    let policy = section.parse("pull_policy", findings, scalar);
    if !matches!(policy.as_deref(), None | Some("missing" | "if_not_present" | "never")) {
        let message = "the image in the cluster's registry is used if there is one";
        findings.ignore(&section.path_of("pull_policy"), message);
    }
    if is_built {
        let message = format!("nothing is built; {image} is taken from the cluster's registry");
        findings.ignore(&section.path_of("build"), message);
        return (image, ImageSource::Build);
    }
    let is_local = policy.as_deref() == Some("never");
    (image, if is_local { ImageSource::Local } else { ImageSource::Registry })
}

fn command(section: &mut Section, findings: &mut Findings) -> Vec<String> {
    let parsed = section.parse("command", findings, |value| match value {
        Value::Array(words) => Ok((scalars(words)?, None)),
        text => split_command(&scalar(text)?),
    });
    let Some((words, operator)) = parsed else { return Vec::new() };
    let path = section.path_of("command");
    if let Some(operator) = operator {
        let message = format!("no shell runs it, so it ends at `{operator}`; use `sh -c '...'`");
        findings.ignore(&path, message);
    }
    if words.is_empty() {
        findings.refuse(&path, "an empty command is not supported");
    }
    words
}

fn scalars(values: &[Value]) -> Result<Vec<String>, String> {
    values.iter().map(scalar).collect()
}

/// Merges `env_file` and `environment`, which takes precedence.
fn environment(
    section: &mut Section,
    context: &mut Context<'_>,
    findings: &mut Findings,
) -> Variables {
    let mut all = Variables::new();
    let path = section.path_of("env_file");
    for entry in section.list("env_file") {
        let (file, is_required) = if entry.is_object() {
            let mut entry = Section::new(path.clone(), entry, findings);
            let file = entry.parse("path", findings, scalar).unwrap_or_default();
            let is_required = entry.parse("required", findings, boolean).unwrap_or(true);
            entry.finish(&[], findings);
            (file, is_required)
        } else {
            (scalar(&entry).unwrap_or_default(), true)
        };
        let result = (context.read_file)(&file).and_then(|text| match text {
            Some(text) => dotenv::parse(&text, context.variables, &mut all, &mut context.unset),
            None if is_required => Err("no such file".into()),
            None => Ok(()),
        });
        findings.check(&path, result.map_err(|error| format!("{file}: {error}")));
    }
    for (name, value) in section.parse("environment", findings, assignments).unwrap_or_default() {
        match value.or_else(|| context.variables.get(&name).cloned()) {
            Some(value) => all.insert(name, value),
            None => all.remove(&name),
        };
    }
    all
}

/// Parses a mapping, or a list of `NAME=VALUE`. A name alone has no value.
fn assignments(value: &Value) -> Result<Vec<(String, Option<String>)>, String> {
    let mut all = Vec::new();
    match value {
        Value::Object(entries) => {
            for (name, value) in entries {
                let value = if value.is_null() { None } else { Some(scalar(value)?) };
                all.push((name.clone(), value));
            }
        }
        Value::Array(items) => {
            for item in scalars(items)? {
                all.push(match item.split_once('=') {
                    Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                    None => (item.clone(), None),
                });
            }
        }
        _ => return Err("expected a mapping or a list".into()),
    }
    Ok(all)
}

fn health_check(mut section: Section, findings: &mut Findings) -> CommandCheck {
    let mut test = section.parse("test", findings, |value| match value {
        Value::Array(words) => scalars(words),
        script => Ok(vec!["CMD-SHELL".into(), scalar(script)?]),
    });
    if section.parse("disable", findings, boolean) == Some(true) {
        test = Some(vec!["NONE".into()]);
    }
    // In Docker, zero selects the default.
    let mut duration = |key: &str| section.parse(key, findings, duration_ms).filter(|ms| *ms > 0);
    let (interval_ms, timeout_ms) = (duration("interval"), duration("timeout"));
    let (start_period_ms, start_interval_ms) =
        (duration("start_period"), duration("start_interval"));
    let retries = section.parse("retries", findings, count).filter(|retries| *retries > 0);
    section.finish(&[], findings);
    let test = test.unwrap_or_default();
    CommandCheck { test, interval_ms, timeout_ms, start_period_ms, start_interval_ms, retries }
}

/// Applies `deploy`, and the older settings that mean the same.
fn deployment(service: &mut Section, job: &mut Job, findings: &mut Findings) {
    let mut deploy = service.section("deploy", findings);
    let scale = service.parse("scale", findings, count);
    let replicas = deploy.parse("replicas", findings, count);
    if scale.zip(replicas).is_some_and(|(scale, replicas)| scale != replicas) {
        findings.refuse(&service.path_of("scale"), conflict(&deploy.path_of("replicas")));
    }
    job.count = replicas.or(scale).unwrap_or(1);
    if deploy.parse("mode", findings, scalar).is_some_and(|mode| mode != "replicated") {
        findings.refuse(&deploy.path_of("mode"), "only `replicated` is supported");
    }

    let mut update = deploy.section("update_config", findings);
    let starts_first = update.parse("order", findings, |order| match order.as_str() {
        Some("start-first") => Ok(true),
        Some("stop-first") => Ok(false),
        _ => Err("expected start-first or stop-first".into()),
    });
    job.stop_first = starts_first != Some(true) || !job.volumes.is_empty();
    if starts_first == Some(true) && job.stop_first {
        findings.ignore(&update.path_of("order"), volumes::STOPS_FIRST);
    }
    let pacing = ["delay", "failure_action", "max_failure_ratio", "monitor", "parallelism"];
    update.finish(&pacing, findings);

    let mut resources = deploy.section("resources", findings);
    let (limit, limits) = memory(service, "mem_limit", &mut resources, "limits", findings);
    let (reserved, mut reservations) =
        memory(service, "mem_reservation", &mut resources, "reservations", findings);
    let limit = limit.unwrap_or(UNLIMITED_MEMORY);
    job.memory = reserved.unwrap_or(DEFAULT_MEMORY.min(limit));
    job.memory_max = Some(limit);
    let cores = reservations.parse("cpus", findings, millicores).filter(|cores| *cores > 0);
    job.cores_milli = cores.unwrap_or(DEFAULT_CORES_MILLI);
    limits.finish(&["cpus", "pids"], findings);
    reservations.finish(&[], findings);
    resources.finish(&[], findings);
    deploy.finish(&["endpoint_mode", "labels", "restart_policy", "rollback_config"], findings);
}

fn conflict(other: &str) -> String {
    format!("it differs from {other}; set only that, or give both the same value")
}

/// Reads a size that is the service's `key`, or `memory` in a `group` of `deploy.resources`.
/// Returns it, and the rest of the group.
fn memory(
    service: &mut Section,
    key: &str,
    resources: &mut Section,
    group: &str,
    findings: &mut Findings,
) -> (Option<u64>, Section) {
    let value = resources.take(group);
    let has_group = value.is_some();
    let mut group = Section::new(resources.path_of(group), value.unwrap_or_default(), findings);
    let nested = group.parse("memory", findings, bytes).filter(|size| *size > 0);
    let direct = service.parse(key, findings, bytes).filter(|size| *size > 0);
    // For Docker Compose, a group without `memory` conflicts too.
    if has_group && direct.is_some() && direct != nested {
        findings.refuse(&service.path_of(key), conflict(&group.path_of("memory")));
    }
    (nested.or(direct), group)
}

fn dependencies(service: &mut Section, findings: &mut Findings) -> Vec<Dependency> {
    let mut all = Vec::new();
    for (name, mut entry) in service.named("depends_on", findings) {
        let must_finish = entry.parse("condition", findings, |value| match value.as_str() {
            Some("service_started" | "service_healthy") => Ok(false),
            Some("service_completed_successfully") => Ok(true),
            _ => Err("expected service_started, service_healthy or \
                      service_completed_successfully"
                .into()),
        });
        let is_required = entry.parse("required", findings, boolean).unwrap_or(true);
        if entry.parse("restart", findings, boolean) == Some(true) {
            findings.ignore(&entry.path_of("restart"), "not supported");
        }
        entry.finish(&[], findings);
        all.push(Dependency { service: name, is_required, must_finish: must_finish == Some(true) });
    }
    for (name, entry) in service.named("links", findings) {
        if name.contains(':') {
            findings
                .refuse(&entry.path, "not supported; use `aliases` under the other's `networks`");
        } else {
            all.push(Dependency { service: name, is_required: true, must_finish: false });
        }
    }
    all
}
