//! The machine's own resources: its directories, devices and network. A service that uses one runs on
//! one node, which `machine.rs` chooses.

use crate::canonical::{Origin, clean};
use crate::environments::{Declarations, read_declarations};
use crate::findings::Section;
use crate::syntax::scalar;
use crate::{Findings, Input, Project, Service};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use synod_jobs_records::{HOST_NETWORK, Job, JobSnapshot, NetworkMembership};
use synod_oci::{Mount, MountSource};

/// The sockets of container engines.
const ENGINE_SOCKETS: [&str; 3] = ["docker.sock", "podman.sock", "containerd.sock"];
/// The network that stands for Docker's default bridge.
const BRIDGE_NETWORK: &str = "docker-bridge";

/// The file's top-level `x-synod`.
#[derive(Default)]
pub(crate) struct Settings {
    /// The node of the services that need a particular machine.
    pub node: Option<String>,
    /// The path on that machine of each live directory, by its local path, and of each such volume,
    /// by its key.
    pub paths: BTreeMap<String, String>,
    /// Whether a release that fails is rolled back as a whole.
    pub undoes_failure: bool,
    pub skips_restore_points: bool,
    pub declarations: Declarations,
    /// The texts of the rule files and dashboards, by `KIND/NAME`.
    pub documents: BTreeMap<String, String>,
}

impl Settings {
    pub fn read(
        root: &mut Section,
        (input, origin): (&Input<'_>, Origin<'_>),
        findings: &mut Findings,
    ) -> Settings {
        let mut section = root.section("x-synod", findings);
        let node = section.parse("node", findings, scalar).filter(|node| !node.is_empty());
        let entry = |(from, to): (&String, &Value)| -> Result<(String, String), String> {
            let is_path = from.starts_with(['.', '/', '~']);
            let key = if is_path { origin.resolve(from) } else { from.clone() };
            match to {
                Value::Null if is_path => Ok((key.clone(), key)),
                Value::String(path) if path.starts_with('/') => Ok((key, clean(path))),
                _ => Err(format!("{from}: expected an absolute path on the node")),
            }
        };
        let paths = section.parse("host_paths", findings, |value| {
            let expected = "expected a mapping, such as `./data: /srv/data`";
            value.as_object().ok_or(expected)?.iter().map(entry).collect()
        });
        let undoes_failure =
            section.parse("failure_action", findings, |value| match value.as_str() {
                Some("rollback") => Ok(true),
                Some("pause") => Ok(false),
                _ => Err("expected `rollback` or `pause`".into()),
            });
        let restore_point = section.parse("restore_point", findings, crate::syntax::boolean);
        let declarations = read_declarations(&mut section, findings);
        let documents = crate::monitoring::read_documents(&mut section, (input, origin), findings);
        section.finish(&[], findings);
        Settings {
            documents,
            declarations,
            skips_restore_points: restore_point == Some(false),
            node,
            paths: paths.unwrap_or_default(),
            undoes_failure: undoes_failure == Some(true),
        }
    }

    /// Refuses each directory in `host_paths` that has none of the `mount_sources`. If it is misspelt, the
    /// intended one would become a new volume, without the machine's data.
    pub fn refuse_unused(&self, mount_sources: &BTreeSet<String>, findings: &mut Findings) {
        for local in self.paths.keys().filter(|local| local.starts_with('/')) {
            if !mount_sources.iter().any(|source| Path::new(source).starts_with(local)) {
                let message = format!("no service mounts {local}; correct the entry, or remove it");
                findings.refuse("x-synod.host_paths", message);
            }
        }
    }

    /// Returns the path on the machine of a bind mount's source, if that is in a live directory.
    pub fn live_path(&self, source: &str) -> Option<String> {
        self.paths.iter().rev().filter(|(local, _)| local.starts_with('/')).find_map(
            |(local, host)| {
                let rest = Path::new(source).strip_prefix(local).ok()?;
                Some(clean(&format!("{host}/{}", rest.display())))
            },
        )
    }
}

/// Explains how to run a file without one of its services.
pub(crate) fn how_to_drop(service: &str) -> String {
    format!(
        "To drop the service, put `services: {{ {service}: !reset null }}` in compose.override.yaml"
    )
}

/// Mounts one of the machine's files or directories.
pub(crate) fn mount(
    service: &mut Service,
    source: String,
    (path, read_only): (String, bool),
    findings: &mut Findings,
) {
    if ENGINE_SOCKETS.iter().any(|name| Path::new(&source).ends_with(name)) {
        let message = format!(
            "{source}: Docker's socket is not offered. Synod's routes (`x-synod.hosts`) replace \
             Traefik, health checks with `x-synod.restart_unhealthy` replace autoheal, `x-synod.schedule` \
             replaces schedulers, and `synod logs` and its metrics replace collectors. {}; to keep it \
             without the socket, list its other mounts there under `volumes: !override`",
            how_to_drop(&service.name)
        );
        return findings.refuse(&format!("{}.volumes", service.path()), message);
    }
    service.add_mount(Mount { path, read_only, source: MountSource::Host(source) });
}

/// Reads a service's `devices`.
pub(crate) fn add_devices(service: &mut Service, section: &mut Section, findings: &mut Findings) {
    let yaml_path = section.path_of("devices");
    for entry in section.list("devices") {
        let mut parts: Vec<String> = match scalar(&entry) {
            Ok(text) => text.splitn(3, ':').map(str::to_owned).collect(),
            Err(_) => {
                let mut entry = Section::new(yaml_path.clone(), entry, findings);
                let keys = ["source", "target", "permissions"];
                let parts = keys.map(|key| entry.parse(key, findings, scalar).unwrap_or_default());
                entry.finish(&[], findings);
                parts.into()
            }
        };
        if parts.len() == 2 && !parts[1].starts_with('/') {
            parts.insert(1, String::new());
        }
        let part =
            |index: usize| parts.get(index).map(String::as_str).filter(|part| !part.is_empty());
        let Some(source) = part(0).filter(|source| source.starts_with('/')) else {
            findings.refuse(&yaml_path, "name each device by its path, such as /dev/dri");
            continue;
        };
        let path = clean(part(1).unwrap_or(source));
        let access = part(2).unwrap_or("rwm").to_owned();
        let source = MountSource::Device { path: clean(source), access };
        service.add_mount(Mount { path, read_only: false, source });
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NetworkMode {
    /// The service is on its `networks`.
    Default,
    /// It is apart from those, with the other services that have this mode.
    Bridge,
    Host,
}

/// Reads a service's `network_mode`. Runs before its networks and ports are read.
pub(crate) fn read_network_mode(section: &mut Section, findings: &mut Findings) -> NetworkMode {
    let path = section.path_of("network_mode");
    let mode = match section.parse("network_mode", findings, scalar).as_deref() {
        None | Some("" | "default") => return NetworkMode::Default,
        Some("host") => NetworkMode::Host,
        Some("bridge") => NetworkMode::Bridge,
        Some(_) => {
            let message = "only `host` and `bridge` are supported; remove it, and let the services reach each other \
                           by name. A network with `internal: true` keeps a service off the internet";
            findings.refuse(&path, message);
            return NetworkMode::Default;
        }
    };

    if section.take("networks").is_some() {
        findings
            .refuse(&path, "a service with this mode cannot have `networks`; remove one of them");
    }
    if mode == NetworkMode::Host && !section.list("ports").is_empty() {
        findings.ignore(&section.path_of("ports"), "it has no effect on the host network");
    }
    mode
}

impl Service {
    pub(crate) fn apply_network_mode(&mut self, mode: NetworkMode) {
        let isolation = self.isolation();
        let name = match mode {
            NetworkMode::Default => return,
            NetworkMode::Bridge => BRIDGE_NETWORK,
            NetworkMode::Host => {
                isolation.names.clear();
                HOST_NETWORK
            }
        };
        isolation.networks = vec![NetworkMembership { name: name.into(), ..Default::default() }];
        isolation.internal = false;
    }
}

impl Project {
    /// Refuses an external volume that does not exist, and reports data that goes out of sight.
    pub(crate) fn check_existing_volumes(&mut self, view: &JobSnapshot) {
        for service in &self.services {
            let path = format!("{}.volumes", service.path());
            let job = &service.job;
            for name in job.volumes.iter().map(|mount| &mount.name) {
                if self.volumes.values().any(|volume| volume.is_external && volume.name == *name)
                    && !view.volumes.contains_key(&(name.clone(), 0))
                {
                    let message = format!(
                        "the external volume {name} is not in `synod volume list`. To create it empty, \
                         remove `external`; to use a directory that Docker has left on a node, map the \
                         volume to it under the top-level `x-synod.host_paths`"
                    );
                    self.findings.refuse(&path, message);
                }
            }
            let earlier = view.jobs.get(&job.name).map(|stored| &stored.record.job);
            for message in earlier.map(|old| data_left_behind(old, job)).unwrap_or_default() {
                self.findings.ignore(&path, message);
            }
        }
    }
}

/// Describes the data that a service stops seeing, because a mount has changed its kind or its place.
fn data_left_behind(old: &Job, new: &Job) -> Vec<String> {
    fn mount_at<'a>(job: &'a Job, path: &str) -> Option<&'a Mount> {
        job.isolation.as_ref()?.container.mounts.iter().find(|mount| mount.path == path)
    }
    let mut messages = Vec::new();
    for volume in &old.volumes {
        let replacement = match mount_at(new, &volume.path).map(|mount| &mount.source) {
            Some(MountSource::Host(path)) => path,
            Some(MountSource::Content(_)) => "a copy of your local files",
            _ => continue,
        };
        let name = &volume.name;
        messages.push(format!(
            "{replacement} replaces volume {name}, whose data is kept but not copied"
        ));
    }
    for mount in old.isolation.iter().flat_map(|own| &own.container.mounts) {
        let MountSource::Host(source) = &mount.source else { continue };
        let is_kept = old.named_node() == new.named_node()
            && mount_at(new, &mount.path).is_some_and(|now| now.source == mount.source);
        if !mount.read_only && !is_kept {
            let path = &mount.path;
            let node = old.named_node().unwrap_or("each node");
            messages.push(format!(
                "{path} is no longer {source} of {node}, whose data is kept but not copied"
            ));
        }
    }
    messages
}
