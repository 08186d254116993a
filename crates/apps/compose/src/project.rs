//! Reads a whole file: selects services by profile and orders them by their dependencies.

use crate::canonical::Origin;
use crate::document::{self, Document};
use crate::environments::Declarations;
use crate::findings::Section;
use crate::service::{self, Context};
use crate::syntax::scalar;
use crate::{
    Condition, Findings, Service, Source, Variables, bind_mounts, files, host, networks, sharing,
    volumes,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::releases::Environment;

/// Maximum number of services in a file.
pub(crate) const SERVICES_MAX: usize = 200;

/// The kind of file at a local path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathKind {
    /// A missing path, or an empty directory.
    Empty,
    /// A directory with entries.
    Directory,
    /// Anything else.
    File,
}

/// A project's Compose files, variables and file system access.
pub struct Input<'a> {
    /// The name and content of each file. Later ones override earlier ones.
    pub files: &'a [(String, String)],
    /// The absolute path of the first file's directory, whose name is the application's default.
    pub directory: &'a str,
    /// The name that the user chose, if any.
    pub project_name: Option<&'a str>,
    /// The profiles that the user chose. If there are none, `COMPOSE_PROFILES` applies.
    pub profiles: &'a [String],
    /// The shell's variables.
    pub environment: &'a Variables,
    /// The name and content of `.env`, or of the files that replace it.
    pub env_files: &'a [(String, String)],
    /// Reads a file by its absolute path. Returns `None` if it does not exist.
    pub read_file: &'a dyn Fn(&str) -> Result<Option<String>, String>,
    /// Returns the kind of file at an absolute path.
    pub path_kind: &'a dyn Fn(&str) -> PathKind,
}

/// An application, as its Compose file describes it.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Project {
    /// The application's name. Empty if loading failed before the name was determined.
    pub name: String,
    /// The environment that the application is, if the file declares environments.
    pub environment: Option<Environment>,
    pub(crate) declarations: Declarations,
    /// The variables that the file uses, and that are not set.
    pub(crate) unset: BTreeSet<String>,
    /// The enabled services, each after its dependencies.
    pub services: Vec<Service>,
    /// The enabled services with `replicas: 0`, which a deployment stops.
    pub idle: Vec<Service>,
    /// The disabled services that are additional contexts. They have only their images.
    pub(crate) bases: Vec<Service>,
    /// The jobs of services that no active profile enables.
    pub disabled_jobs: BTreeSet<String>,
    /// For each of those services: its profiles, and the active ones.
    pub profiles_for: BTreeMap<String, Vec<String>>,
    /// The cluster's files that the services mount, by name. One without a source is external.
    pub secrets: BTreeMap<String, Option<Source>>,
    /// Whether the deployment first stops the services that are no longer in the file.
    pub stops_orphans: bool,
    /// The name of the machine on which the user works, which may be a node.
    pub local_machine: String,
    /// The images that the caller stores in the cluster, each with its `VOLUME` paths. They are neither
    /// built nor pulled.
    pub supplied_images: BTreeMap<String, Vec<String>>,
    /// The name and text of each Compose file.
    pub source: Vec<(String, String)>,
    /// The texts of the rule files and dashboards, by `KIND/NAME`.
    pub(crate) documents: BTreeMap<String, String>,
    /// Whether a release that fails is rolled back as a whole.
    pub(crate) undoes_failure: bool,
    pub(crate) skips_restore_points: bool,
    /// The absolute path of its directory.
    pub(crate) directory: String,
    /// The node that the file names for the services that need a particular machine.
    pub(crate) node: Option<String>,
    /// The top-level `volumes`, by key.
    pub(crate) volumes: BTreeMap<String, volumes::Declared>,
    /// All settings that are not applied as written.
    pub findings: Findings,
}

/// Reads a Compose file. The result may be deployed only if `findings.refused` is empty.
pub fn read(input: &Input<'_>) -> Project {
    read_with(input, false)
}

/// Like [`read`], but goes on where a variable or an included file is missing.
pub(crate) fn read_leniently(input: &Input<'_>) -> Project {
    read_with(input, true)
}

fn read_with(input: &Input<'_>, is_lenient: bool) -> Project {
    let mut findings = Findings::default();
    let mut name = String::new();
    let document = document::load(input, &mut findings, &mut name);
    let document = document.filter(|_| is_lenient || findings.refused.is_empty());
    let project = document.map(|document| translate(input, document, &mut findings));
    let directory = input.directory.to_owned();
    let source = input.files.to_vec();
    Project { name, findings, directory, source, ..project.unwrap_or_default() }
}

fn translate(input: &Input<'_>, document: Document, findings: &mut Findings) -> Project {
    let Document { name, root, variables, unset } = document;
    let mut root = Section::new(String::new(), root, findings);
    root.take("name");
    // The specification calls `version` obsolete.
    root.take("version");
    let origin = Origin { directory: input.directory, variables: &variables };
    let host = host::Settings::read(&mut root, (input, origin), findings);
    let mut context = Context {
        application: &name,
        variables: &variables,
        unset,
        volumes: volumes::parse_declared(&name, &mut root, &host, findings),
        host,
        networks: networks::parse_declared(&name, &mut root, findings),
        files: files::parse_declared(&mut root, findings),
        secrets: BTreeMap::new(),
        input,
    };
    let profiles: Vec<&str> = match variables.get("COMPOSE_PROFILES") {
        Some(list) if input.profiles.is_empty() => list.split(',').map(str::trim).collect(),
        _ => input.profiles.iter().map(String::as_str).collect(),
    };
    let mut sections = root.named_sections("services", findings);
    root.refuse_unsupported(&[("models", "run the model's server as a service")], findings);
    root.finish(&[], findings);
    if sections.len() > SERVICES_MAX {
        findings.refuse("services", format!("a file can have at most {SERVICES_MAX} services"));
        sections.clear();
    }
    let mount_sources = mount_sources(&sections);
    let mut services = Vec::new();
    let mut disabled_jobs = BTreeSet::new();
    let mut disabled = Vec::new();
    let mut profiles_for = BTreeMap::<String, Vec<String>>::new();
    for (service, mut section) in sections {
        let service_profiles = section.list("profiles");
        let is_active =
            |profile: String| profiles.iter().any(|name| *name == profile || *name == "*");
        if service_profiles.is_empty() || service_profiles.iter().flat_map(scalar).any(is_active) {
            services.push(service::translate(&service, section, &mut context, findings));
        } else {
            disabled_jobs.insert(service::job_name(&name, &service));
            disabled.push(service::translate_image(&service, section, &context));
            let active = profiles.iter().map(|profile| (*profile).to_owned());
            profiles_for
                .insert(service, service_profiles.iter().flat_map(scalar).chain(active).collect());
        }
    }
    if services.is_empty() && findings.refused.is_empty() {
        findings.refuse("services", "no services are defined, or none is in an active profile");
    }
    for variable in &context.unset {
        findings.ignore(&format!("${variable}"), "not set, so it is replaced by an empty string");
    }
    context.host.refuse_unused(&mount_sources, findings);
    let documents = std::mem::take(&mut context.host.documents);
    let (secrets, host::Settings { node, undoes_failure, skips_restore_points, declarations, .. }) =
        (context.secrets, context.host);
    let (volumes, unset) = (context.volumes, context.unset);
    resolve_dependencies(&mut services, findings);
    networks::add_link_aliases(&mut services);
    bind_mounts::resolve_writable(&mut services, findings);
    let bases = crate::build::resolve_contexts(&mut services, disabled, findings);
    let idle = take_idle(&mut services);
    sharing::resolve(&mut services, findings);
    volumes::share_subpaths(&mut services, findings);
    networks::check_ports(&services, findings);
    networks::check_fixed_addresses(&services, findings);
    crate::extension::check_queues(&services, findings);
    for service in &mut services {
        service.route_on_every_machine(findings);
        findings.check(&service.path(), service.job.validate());
    }
    let services = in_start_order(services, findings);
    Project {
        name,
        services,
        idle,
        bases,
        disabled_jobs,
        profiles_for,
        secrets,
        node,
        undoes_failure,
        skips_restore_points,
        volumes,
        declarations,
        documents,
        unset,
        ..Project::default()
    }
}

impl Project {
    /// Limits the deployment to the named services, and optionally all that they depend on.
    pub fn select(&mut self, names: &[String], with_dependencies: bool) {
        let known = BTreeSet::from_iter(self.declared().map(|service| service.name.clone()));
        for name in names.iter().filter(|name| !known.contains(*name)) {
            let message = format!("{name} is not in the file, or needs its --profile");
            self.findings.refuse("--service", message);
        }
        let mut wanted: BTreeSet<String> = names.iter().cloned().collect();
        let mut files = BTreeSet::new();
        for service in self.services.iter_mut().rev() {
            service.is_skipped = !wanted.contains(&service.name);
            if service.is_skipped {
                (service.uploads, service.routes) = (Vec::new(), Vec::new());
                continue;
            }
            files.extend(service.isolation().container.files().cloned());
            let dependencies = service.dependencies.iter().filter(|_| with_dependencies);
            wanted.extend(dependencies.map(|dependency| dependency.service.clone()));
        }
        self.secrets.retain(|name, _| files.contains(name));
        for service in &mut self.idle {
            service.is_skipped = !wanted.contains(&service.name);
        }
    }

    /// Returns the enabled services, with or without replicas.
    pub fn declared(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().chain(&self.idle)
    }

    /// Gives a service one replica if it has none.
    pub fn wake(&mut self, name: &str) {
        if let Some(index) = self.idle.iter().position(|service| service.name == name) {
            let mut service = self.idle.remove(index);
            service.job.count = 1;
            self.services.push(service);
        }
    }

    /// Returns the services that the deployment covers.
    pub fn selected(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(|service| !service.is_skipped)
    }
}

/// Returns the volumes and the paths that services mount, in any profile.
fn mount_sources(services: &[(String, Section)]) -> BTreeSet<String> {
    let mounts = services.iter().flat_map(|(_, section)| section.clone().list("volumes"));
    mounts.filter_map(|mount| scalar(&mount["source"]).ok()).collect()
}

/// Takes out the services without replicas. As in Docker Compose, nothing waits for them.
fn take_idle(services: &mut Vec<Service>) -> Vec<Service> {
    let is_idle = |service: &mut Service| service.job.count == 0 && service.job.scaling.is_none();
    let idle = Vec::from_iter(services.extract_if(.., is_idle));
    for service in services {
        service.dependencies.retain(|on| idle.iter().all(|other| other.name != on.service));
    }
    idle
}

/// Drops dependencies on absent services, and turns a service into a batch job if another service
/// waits for it to complete.
fn resolve_dependencies(services: &mut [Service], findings: &mut Findings) {
    let names: BTreeSet<String> = services.iter().map(|service| service.name.clone()).collect();
    let mut one_off = BTreeSet::new();
    for service in services.iter_mut() {
        let path = format!("{}.depends_on", service.path());
        for dependency in &service.dependencies {
            let name = &dependency.service;
            if dependency.is_required && !names.contains(name) {
                findings
                    .refuse(&path, format!("{name} is not defined, or its profile is not active"));
            }
            if dependency.condition == Condition::Completed {
                one_off.insert(name.clone());
            }
        }
        service.dependencies.retain(|dependency| names.contains(&dependency.service));
    }
    let kind = |one: &Service| (one.may_finish(services), one.may_be_script(services));
    let kinds = Vec::from_iter(services.iter().map(kind));
    for (service, kind) in services.iter_mut().zip(kinds) {
        let is_scheduled = service.job.schedule.is_some();
        if is_scheduled && one_off.contains(&service.name) {
            findings.refuse(
                &service.path(),
                "a service cannot wait for a scheduled service to complete",
            );
        }
        service.set_lifetime(is_scheduled || one_off.contains(&service.name));
        service.apply_restart(kind, findings);
    }
}

/// Sorts the services into stages, each of which depends only on earlier ones.
fn in_start_order(mut waiting: Vec<Service>, findings: &mut Findings) -> Vec<Service> {
    let mut ordered: Vec<Service> = Vec::new();
    while !waiting.is_empty() {
        let stage = ordered.last().map_or(0, |last| last.stage + 1);
        let is_started = |name: &str| ordered.iter().any(|service| service.name == name);
        let (ready, blocked): (Vec<Service>, Vec<Service>) = waiting
            .into_iter()
            .partition(|service| service.dependencies.iter().all(|on| is_started(&on.service)));
        if ready.is_empty() {
            let names: Vec<&str> = blocked.iter().map(|service| service.name.as_str()).collect();
            findings.refuse(
                "services",
                format!(
                    "these services cannot start because of a dependency cycle: {}",
                    names.join(", ")
                ),
            );
            break;
        }
        ordered.extend(ready.into_iter().map(|service| Service { stage, ..service }));
        waiting = blocked;
    }
    ordered
}
