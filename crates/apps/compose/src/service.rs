//! Translates one service into a job.

mod hooks;
mod logging;
mod unsupported;

use crate::defaults::Reservations;
use crate::findings::Section;
use crate::syntax::{boolean, bytes, count, duration_ms, millicores, scalar, split_command};
use crate::{Build, Findings, Input, Source, Upload, Variables};
use crate::{build, container, dotenv, extension, files, host, networks, restart, volumes};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::releases::FailureAction;
use synod_jobs_records::{CommandCheck, Isolation, Job, JobConstraint, PinnedImage};

/// Docker's default for `stop_grace_period`.
const DEFAULT_GRACE_MS: u64 = 10_000;

/// Settings for which an empty string selects the default.
const EMPTY_IS_UNSET: [&str; 9] = [
    "container_name",
    "domainname",
    "hostname",
    "image",
    "network_mode",
    "platform",
    "pull_policy",
    "restart",
    "stop_signal",
];

/// Where a service's image comes from if the cluster's registry lacks it. Later variants are
/// less willing to pull.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum ImageSource {
    /// The registry that its name refers to.
    #[default]
    Registry,
    /// The service's `build` section, or that registry if the image is not built.
    BuildOrRegistry,
    /// Nowhere: `pull_policy` is `never`.
    Local,
    /// The service's `build` section.
    Build,
}

/// A service, and the job that runs it.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Service {
    /// Its name in the file.
    pub name: String,
    /// Its job. The image is not resolved to a digest yet.
    pub job: Job,
    /// Where its image comes from.
    pub source: ImageSource,
    /// Whether each deployment pulls the image, even if the cluster has a copy.
    pub pulls_always: bool,
    /// How its image is built, if it has a `build` section.
    pub build: Option<Build>,
    /// The mounts whose content has yet to be packed.
    pub uploads: Vec<Upload>,
    /// The balancer's routes to it, as `HOST`, `HOST/PATH`, `tls:HOST` or `tcp:PORT`.
    pub routes: Vec<String>,
    pub(crate) routing: crate::routing::Routing,
    /// Whether the balancers obtain a certificate for the host of each route.
    pub wants_certificates: bool,
    /// Its start stage. All its dependencies have lower stages.
    pub stage: usize,
    /// The services that it waits for.
    pub dependencies: Vec<Dependency>,
    /// Whether this deployment leaves the service alone. It still shapes the jobs of its group.
    pub is_skipped: bool,
    /// How a copy of its data is scrubbed. Without this, its data is never copied.
    pub scrub: Option<synod_jobs_records::volumes::operations::Scrub>,
    /// The paths under its `env_file`.
    pub(crate) env_files: Vec<String>,
    /// Its bind mounts.
    pub(crate) binds: Vec<crate::bind_mounts::Bind>,
    /// The aliases that its `links` define, as (service, alias).
    pub(crate) link_aliases: Vec<(String, String)>,
    /// The addresses that its `networks` ask for, and that it does not get.
    pub(crate) fixed_addresses: Vec<String>,
    pub(crate) restart: Option<restart::Restart>,
    pub(crate) failure_action: Option<FailureAction>,
    pub(crate) restore_point: Option<bool>,
    /// The reservations that the file sets.
    pub(crate) reservations: Reservations,
    /// The names of the tmpfs volumes that it mounts.
    pub(crate) tmpfs_volumes: Vec<String>,
}

/// An entry of `depends_on`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dependency {
    /// The other service's name in the file.
    pub service: String,
    pub is_required: bool,
    pub condition: Condition,
}

/// The state that a dependency has to reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// It is healthy, or has exited with 0.
    Started,
    Healthy,
    Completed,
}

/// The context shared by the services of a file.
pub(crate) struct Context<'a> {
    pub application: &'a str,
    pub variables: &'a Variables,
    pub unset: BTreeSet<String>,
    pub volumes: BTreeMap<String, volumes::Declared>,
    pub host: host::Settings,
    pub networks: BTreeMap<String, networks::Declared>,
    /// The declarations of secrets and configs.
    pub files: files::Declared,
    /// The cluster files mounted by the services translated so far.
    pub secrets: BTreeMap<String, Option<Source>>,
    pub input: &'a Input<'a>,
}

pub(crate) fn job_name(application: &str, service: &str) -> String {
    format!("{application}-{service}")
}

impl Service {
    pub(crate) fn path(&self) -> String {
        format!("services.{}", self.name)
    }

    /// Returns the settings of its containers.
    pub(crate) fn isolation(&mut self) -> &mut Isolation {
        self.job.isolation.get_or_insert_default()
    }

    /// Makes the job a one-off job or a long-running service.
    pub(crate) fn set_lifetime(&mut self, is_one_off: bool) {
        // A published port may belong to a database, whose connections never drain. Docker does not
        // wait for connections either. A service without ports is marked as TCP when it is stored.
        // A service with routes speaks HTTP.
        self.job.tcp = !is_one_off && self.routes.is_empty() && !self.job.extras.ports.is_empty();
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
    section.drop_empty(&EMPTY_IS_UNSET);
    let mut env_files = Vec::new();
    let job = Job {
        command: words(&mut section, "command", findings).unwrap_or_default(),
        env: environment(&mut section, &mut env_files, context, findings),
        user: section.parse("user", findings, scalar).filter(|user| !user.is_empty()),
        ..Job::service(&job_name(context.application, name))
    };
    let mut service = Service { name: name.to_owned(), job, env_files, ..Service::default() };
    apply_image(&mut service, &mut section, context, findings);
    service.job.stop.signal = section.parse("stop_signal", findings, scalar);
    service.job.stop.grace_ms =
        section.parse("stop_grace_period", findings, duration_ms).or(Some(DEFAULT_GRACE_MS));

    let isolation = service.isolation();
    isolation.application = context.application.to_owned();
    isolation.hostname = section.parse("hostname", findings, scalar);
    isolation.domainname = section.parse("domainname", findings, scalar);
    isolation.post_start = hooks::read(&mut section, "post_start", findings);
    isolation.pre_stop = hooks::read(&mut section, "pre_stop", findings);
    isolation.discards_output = logging::discards_output(&mut section, findings);
    isolation.health_check = health_check(section.section("healthcheck", findings), findings);
    isolation.container = container::options(&mut section, findings);
    let container_name = section.parse("container_name", findings, scalar);
    for name in
        [name.to_owned()].into_iter().chain(container_name).chain(isolation.hostname.clone())
    {
        if !isolation.names.contains(&name) {
            isolation.names.push(name);
        }
    }
    let mode = host::read_network_mode(&mut section, findings);
    let port_address = networks::join(&mut section, &context.networks, &mut service, findings);
    service.apply_network_mode(mode);
    host::add_devices(&mut service, &mut section, findings);
    networks::publish(&mut section, &mut service, port_address, findings);
    volumes::mount(&mut service, &mut section, context, findings);
    files::mount(&mut service, &mut section, context, findings);
    let mut deploy = section.section("deploy", findings);
    service.restart = restart::read(&mut section, &mut deploy, findings);
    service.failure_action = apply_update_config(&mut deploy, &mut service.job, findings);
    service.reservations = apply_deploy(&mut section, deploy, &mut service.job, findings);
    extension::apply(&mut service, section.section("x-synod", findings), context.input, findings);
    add_dependencies(&mut service, &mut section, findings);
    check_label_files(&mut section, context, findings);
    unsupported::finish(name, section, findings);
    service
}

/// Reads only the image of a service that no profile enables, because a build may be based on it.
pub(crate) fn translate_image(
    name: &str,
    mut section: Section,
    context: &Context<'_>,
) -> (Service, Findings) {
    let job = Job::service(&job_name(context.application, name));
    let mut service = Service { name: name.to_owned(), job, ..Service::default() };
    let mut findings = Findings::default();

    section.drop_empty(&EMPTY_IS_UNSET);
    apply_image(&mut service, &mut section, context, &mut findings);
    (service, findings)
}

fn apply_image(
    service: &mut Service,
    section: &mut Section,
    context: &Context<'_>,
    findings: &mut Findings,
) {
    let image = section.parse("image", findings, scalar);
    let platform = section.parse("platform", findings, scalar).filter(|name| name != "linux");
    if let Some(platform) = &platform {
        let architecture = platform.split('/').nth(1).unwrap_or(platform);
        service.job.constraints.push(constraint("arch", true, rust_architecture(architecture)));
    }
    service.build = build::read(section, platform, context, findings);
    if image.is_none() && service.build.is_none() {
        findings.refuse(&section.path, "`image` or `build` is required");
    }
    let has_name = image.is_some();
    // `docker compose build` chooses the same default.
    let name = image.unwrap_or_else(|| service.job.name.to_ascii_lowercase());
    // A file that carries its own Dockerfile names the image after the application, whose name anyone
    // may own at Docker Hub.
    let is_private = name.starts_with(&format!("{}/", context.application))
        && service.build.as_ref().is_some_and(|build| build.dockerfile_inline.is_some());
    service.job.image = Some(PinnedImage { name, digest: None });
    let policy = section.parse("pull_policy", findings, scalar);
    match policy.as_deref() {
        None | Some("missing" | "if_not_present" | "never" | "build") => {}
        // Pulling an unchanged image costs a few small requests, so an interval would save little.
        Some("always" | "refresh" | "daily" | "weekly") => service.pulls_always = true,
        Some(interval) if interval.starts_with("every_") => service.pulls_always = true,
        Some(_) => findings.refuse(
            &section.path_of("pull_policy"),
            "expected always, missing, never, build, daily, weekly or every_DURATION",
        ),
    }
    service.source = match policy.as_deref() {
        Some("never" | "build") if service.build.is_some() => ImageSource::Build,
        None if is_private => ImageSource::Build,
        _ if service.build.is_some() && has_name => ImageSource::BuildOrRegistry,
        _ if service.build.is_some() => ImageSource::Build,
        Some("never") => ImageSource::Local,
        _ => ImageSource::Registry,
    };
}

/// Translates Docker's name of an architecture into that of the node attribute `arch`.
pub fn rust_architecture(name: &str) -> &str {
    match name {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    }
}

fn constraint(attribute: &str, equals: bool, value: &str) -> JobConstraint {
    JobConstraint { attribute: attribute.into(), equals, value: value.into() }
}

/// Reads a command, which is a list of words or a string to split.
pub(crate) fn words(
    section: &mut Section,
    key: &str,
    findings: &mut Findings,
) -> Option<Vec<String>> {
    let (words, operator) = section.parse(key, findings, |value| match value {
        Value::Array(words) => Ok((scalars(words)?, None)),
        text => split_command(&scalar(text)?),
    })?;
    if let Some(operator) = operator {
        let message = format!(
            "the command does not run in a shell, so it is cut off at `{operator}`; use `sh -c \
             '...'`"
        );
        findings.ignore(&section.path_of(key), message);
    }
    Some(words)
}

fn scalars(values: &[Value]) -> Result<Vec<String>, String> {
    values.iter().map(scalar).collect()
}

/// Merges `env_file` and `environment`, which takes precedence. Adds the files that exist to `files`.
fn environment(
    section: &mut Section,
    files: &mut Vec<String>,
    context: &mut Context<'_>,
    findings: &mut Findings,
) -> Variables {
    let mut values = Variables::new();
    let path = section.path_of("env_file");
    for entry in section.list("env_file") {
        let mut entry = Section::new(path.clone(), entry, findings);
        let file = entry.parse("path", findings, scalar).unwrap_or_default();
        let is_required = entry.parse("required", findings, boolean).unwrap_or(true);
        let is_raw = entry.parse("format", findings, |format| match format.as_str() {
            Some("raw") => Ok(true),
            Some("") => Ok(false),
            _ => Err("expected raw, or no format".into()),
        });
        entry.finish(&[], findings);
        let text = (context.input.read_file)(&file);
        files.extend(matches!(text, Ok(Some(_))).then(|| file.clone()));
        let result = text.and_then(|text| match text {
            Some(text) if is_raw == Some(true) => {
                dotenv::parse_raw(&text, context.variables, &mut values)
            }
            Some(text) => dotenv::parse(&text, context.variables, &mut values, &mut context.unset),
            None if is_required => Err("no such file; create it, or set `required: false`".into()),
            None => Ok(()),
        });
        findings.check(&path, result.map_err(|error| format!("{file}: {error}")));
    }
    for (name, value) in section.parse("environment", findings, assignments).unwrap_or_default() {
        match value {
            Some(value) => values.insert(name, value),
            None => values.remove(&name),
        };
    }
    values
}

/// Checks the files in `label_file`. Their labels, like those in `labels`, change nothing in a container.
fn check_label_files(section: &mut Section, context: &Context<'_>, findings: &mut Findings) {
    let path = section.path_of("label_file");
    for file in section.strings("label_file", findings) {
        let labels = (context.input.read_file)(&file).and_then(|text| {
            dotenv::read_env_file(&text.ok_or("no such file")?, &Variables::new())
        });

        let labels = findings.check(&path, labels.map_err(|error| format!("{file}: {error}")));
        if labels.is_some_and(|labels| !labels.is_empty()) {
            findings.ignore(&path, "labels have no effect");
        }
    }
}

/// Parses a mapping of variables, some of which may have no value.
pub(crate) fn assignments(value: &Value) -> Result<Vec<(String, Option<String>)>, String> {
    let entry = |(name, value): (&String, &Value)| -> Result<(String, Option<String>), String> {
        Ok((name.clone(), if value.is_null() { None } else { Some(scalar(value)?) }))
    };
    value.as_object().ok_or("expected a mapping or a list")?.iter().map(entry).collect()
}

fn health_check(mut section: Section, findings: &mut Findings) -> CommandCheck {
    let mut test = section.parse("test", findings, check_command);
    if section.parse("disable", findings, boolean) == Some(true) {
        test = Some(vec!["NONE".into()]);
    }
    // In Docker, zero selects the default.
    let mut duration = |key: &str| section.parse(key, findings, duration_ms).filter(|ms| *ms > 0);
    let interval_ms = duration("interval");
    let timeout_ms = duration("timeout");
    let start_period_ms = duration("start_period");
    let start_interval_ms = duration("start_interval");
    let retries = section.parse("retries", findings, count).filter(|retries| *retries > 0);
    section.finish(&[], findings);
    let test = test.unwrap_or_default();
    CommandCheck { test, interval_ms, timeout_ms, start_period_ms, start_interval_ms, retries }
}

/// Reads the `test` of a check.
pub(crate) fn check_command(value: &Value) -> Result<Vec<String>, String> {
    match value {
        Value::Array(words) => scalars(words),
        script => Ok(vec!["CMD-SHELL".into(), scalar(script)?]),
    }
}

/// Applies `deploy.update_config`, and returns its `failure_action`.
fn apply_update_config(
    deploy: &mut Section,
    job: &mut Job,
    findings: &mut Findings,
) -> Option<FailureAction> {
    let mut update = deploy.section("update_config", findings);
    let starts_first = update.parse("order", findings, |order| match order.as_str() {
        Some("start-first") => Ok(true),
        Some("stop-first") => Ok(false),
        _ => Err("expected start-first or stop-first".into()),
    });
    job.stop_first = starts_first != Some(true) || !job.volumes.is_empty() || job.uses_host();
    if starts_first == Some(true) && job.stop_first {
        findings.ignore(&update.path_of("order"), volumes::STOPS_FIRST);
    }
    job.min_healthy_ms = update.parse("monitor", findings, duration_ms);

    let action = match update.parse("failure_action", findings, scalar).as_deref() {
        None | Some("") => None,
        Some("rollback") => Some(FailureAction::Rollback),
        Some("pause") => Some(FailureAction::Pause),
        Some("continue") => {
            findings.ignore(&update.path_of("failure_action"), "treated as `pause`");
            Some(FailureAction::Pause)
        }
        Some(_) => {
            findings.refuse(&update.path_of("failure_action"), "expected `pause` or `rollback`");
            None
        }
    };
    update.finish(&["delay", "max_failure_ratio", "parallelism"], findings);
    action
}

/// Applies `deploy`, and its legacy equivalents. Returns the reservations that they set.
fn apply_deploy(
    service: &mut Section,
    mut deploy: Section,
    job: &mut Job,
    findings: &mut Findings,
) -> Reservations {
    let scale = service.parse("scale", findings, count);
    let replicas = deploy.parse("replicas", findings, count);
    if scale.zip(replicas).is_some_and(|(scale, replicas)| scale != replicas) {
        findings.refuse(&service.path_of("scale"), conflict_message(&deploy.path_of("replicas")));
    }
    job.count = replicas.or(scale).unwrap_or(1);
    match deploy.parse("mode", findings, scalar).as_deref() {
        None | Some("replicated") => {}
        Some("global") => job.every_node = true,
        Some(_) => findings.refuse(&deploy.path_of("mode"), "only replicated and global are supported; a service runs to completion if another depends on it with `service_completed_successfully`"),
    }

    let mut placement = deploy.section("placement", findings);
    for text in placement.strings("constraints", findings) {
        match findings.check(&placement.path_of("constraints"), parse_constraint(&text)) {
            Some(Some(constraint)) => job.constraints.push(constraint),
            Some(None) => findings.ignore(
                &placement.path_of("constraints"),
                "role constraints are not supported, because nodes have no roles",
            ),
            None => {}
        }
    }
    placement.finish(&["max_replicas_per_node", "preferences"], findings);

    let mut resources = deploy.section("resources", findings);
    let (limit, mut limits) = memory(service, "mem_limit", &mut resources, "limits", findings);
    let (reserved, mut reservations) =
        memory(service, "mem_reservation", &mut resources, "reservations", findings);
    job.memory_max = Some(limit.unwrap_or(Job::UNLIMITED_MEMORY));
    let cores = reservations.parse("cpus", findings, millicores).filter(|cores| *cores > 0);
    let reserved = Reservations { memory: reserved, cores_milli: cores };
    reserved.apply(job);
    container::apply_limits(service, &mut limits, job, findings);
    limits.finish(&[], findings);
    let advice = "list the machine's devices under the service's `devices`, and name its node";
    reservations
        .refuse_unsupported(&[("devices", advice), ("generic_resources", advice)], findings);
    reservations.finish(&[], findings);
    resources.finish(&[], findings);
    let dns_round_robin = deploy.parse("endpoint_mode", findings, |mode| match mode.as_str() {
        Some("dnsrr") => Ok(true),
        Some("vip") => Ok(false),
        _ => Err("expected vip or dnsrr".into()),
    });
    if let Some(dns_round_robin) = dns_round_robin {
        let isolation = job.isolation.get_or_insert_default();
        isolation.dns_round_robin = dns_round_robin;
        isolation.virtual_address = !dns_round_robin;
    }
    deploy.finish(&["labels", "rollback_config"], findings);
    reserved
}

/// Parses one of Docker Swarm's placement constraints. Returns `None` for one about `node.role`.
fn parse_constraint(text: &str) -> Result<Option<JobConstraint>, String> {
    let split = |operator: &str| text.split_once(operator).map(|sides| (sides, operator == "=="));
    let invalid = || {
        format!(
            "{text:?}: expected KEY==VALUE or KEY!=VALUE, where KEY is node.hostname, node.labels.NAME, node.platform.os or node.platform.arch"
        )
    };
    let ((name, value), equals) = split("==").or_else(|| split("!=")).ok_or_else(invalid)?;
    let value = value.trim();
    Ok(Some(match name.trim() {
        "node.role" => return Ok(None),
        "node.hostname" => constraint("node", equals, value),
        "node.platform.os" => constraint("os", equals, value),
        "node.platform.arch" => constraint("arch", equals, rust_architecture(value)),
        other => constraint(other.strip_prefix("node.labels.").ok_or_else(invalid)?, equals, value),
    }))
}

pub(crate) fn conflict_message(other: &str) -> String {
    format!("conflicts with {other}; set only that field, or give both the same value")
}

/// Reads a memory size from the service's `key`, or from `memory` in a `group` of
/// `deploy.resources`. Returns the size and the rest of the group.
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
        findings.refuse(&service.path_of(key), conflict_message(&group.path_of("memory")));
    }
    (nested.or(direct), group)
}

fn add_dependencies(service: &mut Service, section: &mut Section, findings: &mut Findings) {
    let dependencies = &mut service.dependencies;
    for (name, mut entry) in section.named_sections("depends_on", findings) {
        let condition = entry.parse("condition", findings, |value| match value.as_str() {
            Some("service_started") => Ok(Condition::Started),
            Some("service_healthy") => Ok(Condition::Healthy),
            Some("service_completed_successfully") => Ok(Condition::Completed),
            _ => Err("expected service_started, service_healthy or \
                      service_completed_successfully"
                .into()),
        });
        let is_required = entry.parse("required", findings, boolean).unwrap_or(true);
        if entry.parse("restart", findings, boolean) == Some(true) {
            let reason =
                "the service is not restarted with its dependency, whose address stays the same";
            findings.ignore(&entry.path_of("restart"), reason);
        }
        entry.finish(&[], findings);
        dependencies.push(Dependency {
            service: name,
            is_required,
            condition: condition.unwrap_or(Condition::Started),
        });
    }
    for link in section.strings("links", findings) {
        let (name, alias) = link.split_once(':').unwrap_or((&link, &link));
        service.link_aliases.push((name.to_owned(), alias.to_owned()));
        if dependencies.iter().all(|known| known.service != name) {
            dependencies.push(Dependency {
                service: name.into(),
                is_required: true,
                condition: Condition::Started,
            });
        }
    }
}
