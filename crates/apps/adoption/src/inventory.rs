//! Matches Docker's containers with the services of the Compose file.
//!
//! **Invariant**: each place in which a container keeps data is copied, refused, or left behind at the
//! user's request.

use core::net::{IpAddr, SocketAddr};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use synod_compose::{Project, Service};
use synod_jobs_records::Job;
use synod_oci::{Digest, MountSource};

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum MountKind {
    Volume,
    /// A volume with a driver or options, whose directory is empty while no container runs.
    RemoteVolume,
    Directory,
    /// A file, or a path that does not exist.
    File,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    pub kind: MountKind,
    /// The path on Docker's machine.
    pub source: String,
    /// The path in the container.
    pub target: String,
    pub is_writable: bool,
}

/// The image from which a container was created.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Image {
    /// The name that it had then.
    pub name: String,
    /// The digest of its configuration or, in containerd's store, of its index.
    pub id: String,
    /// In containerd's store, the digest of its manifest. Each build makes another index for the same
    /// manifest, and deletes the one before.
    pub manifest: Option<Digest>,
}

impl Image {
    pub fn is_same(&self, other: &Image) -> bool {
        match (&self.manifest, &other.manifest) {
            (Some(own), Some(other)) => own == other,
            _ => self.id == other.id,
        }
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Container {
    pub id: String,
    pub name: String,
    /// `None` if it belongs to no service of the project.
    pub service: Option<String>,
    pub image: Image,
    pub hostname: String,
    /// The paths that its image declares with `VOLUME`, and those of its other anonymous volumes.
    pub declared_volumes: Vec<String>,
    pub is_running: bool,
    /// The value of `docker update --restart`.
    pub restart: String,
    pub mounts: Vec<Mount>,
    /// The TCP ports on which it listens, if it runs and they could be read.
    pub listening: Option<BTreeSet<u16>>,
    /// Its addresses on Docker's networks.
    pub addresses: BTreeSet<IpAddr>,
    /// The far ends of the connections that it has opened.
    pub calls: BTreeSet<SocketAddr>,
}

/// What Docker's machine has.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Engine {
    /// The machine's name, without its domain.
    pub machine: String,
    /// Those of the project, and all others that run.
    pub containers: Vec<Container>,
    /// The names of all volumes.
    pub volumes: BTreeSet<String>,
}

impl Engine {
    /// Returns each service that has opened a connection to something outside the project, with its far end.
    pub fn outside_calls(&self) -> BTreeMap<String, SocketAddr> {
        let services = || self.containers.iter().filter(|it| it.service.is_some());
        let inside = BTreeSet::from_iter(services().flat_map(|container| &container.addresses));
        let is_outside = |to: &&SocketAddr| !to.ip().is_loopback() && !inside.contains(&to.ip());

        let first =
            |it: &Container| it.service.clone().zip(it.calls.iter().find(is_outside).copied());
        services().filter_map(first).collect()
    }
}

/// What an inventory may do without.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waivers<'a> {
    /// Paths on Docker's machine, and services.
    pub left_behind: &'a [String],
    /// Whether a volume that no container mounts may start empty.
    pub starts_empty: bool,
    /// Whether the project has yet to get the volumes that its images declare. A later inventory judges those.
    pub lacks_image_volumes: bool,
}

/// Where Docker has a volume's data.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Source {
    /// A directory or a file on Docker's machine.
    pub path: String,
    /// If it is a single file: its name in the volume.
    pub file: Option<String>,
    /// The ID of each container that can write to that file, with its path there. A database's logs lie
    /// beside it, in the container's own layer.
    pub writers: BTreeSet<(String, String)>,
}

/// Containers that stop together. Each has its restart policy, by its ID.
pub type Tier = BTreeMap<String, String>;

/// Returns the project's running containers, each before those that it depends on.
pub fn stop_order(project: &Project, containers: &[Container]) -> Vec<Tier> {
    let mut tiers: BTreeMap<usize, Tier> = BTreeMap::new();
    for container in containers.iter().filter(|container| container.is_running) {
        let Some(name) = &container.service else { continue };

        // A service that was dropped from the file is usually the proxy in front.
        let service = project.services.iter().find(|service| service.name == *name);
        let stage = service.map_or(usize::MAX, |service| service.stage);
        tiers.entry(stage).or_default().insert(container.id.clone(), container.restart.clone());
    }
    tiers.into_values().rev().collect()
}

/// Returns the project's stopped containers that Docker may start by itself, as it does after a reboot.
pub fn dormant(containers: &[Container]) -> Tier {
    let stopped = containers.iter().filter(|it| it.service.is_some() && !it.is_running);
    stopped.filter(|it| it.restart != "no").map(|it| (it.id.clone(), it.restart.clone())).collect()
}

/// What moves, and what does not.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Inventory {
    /// By the name of the volume that gets the data.
    pub volumes: BTreeMap<String, Source>,
    /// Docker's image, by its name in the file.
    pub images: BTreeMap<String, Image>,
    /// The host name of each service's container.
    pub hostnames: BTreeMap<String, String>,
    pub warnings: Vec<String>,
    /// The project may be adopted only if this is empty.
    pub refusals: Vec<String>,
}

/// Returns the advice that makes Docker's containers match the file. The project need not be named after
/// its directory.
pub fn compose_up(project: &str) -> String {
    format!("`docker compose --project-name {project} up --detach`")
}

fn is_within(inner: &str, outer: &str) -> bool {
    Path::new(inner).starts_with(outer)
}

/// Returns whether a job's host paths are those of Docker's machine, or it has no machine yet.
fn may_run_on(job: &Job, machine: &str) -> bool {
    !job.every_node && job.named_node().is_none_or(|node| node == machine)
}

impl Inventory {
    pub fn new(project: &Project, engine: &Engine, waivers: Waivers<'_>) -> Inventory {
        let containers = &engine.containers;
        let mut inventory = Inventory::default();
        if containers.iter().all(|container| container.service.is_none()) {
            inventory.refusals.push(format!(
                "Docker has no containers of a project {}. Name the project with --project-name, or create them with {}",
                project.name,
                compose_up(&project.name)
            ));
        }

        // After a change of scale or an interrupted update, stopped containers may have older data.
        let mut adopted: BTreeMap<&str, &Container> = BTreeMap::new();
        for container in containers {
            let Some(service) = container.service.as_deref() else { continue };
            let known = adopted.entry(service).or_insert(container);
            if container.is_running && !known.is_running {
                *known = container;
            }
        }

        for service in &project.services {
            if let Some(container) = adopted.remove(service.name.as_str()) {
                inventory.add_image(&project.name, service, container);
                inventory.add_volumes(&project.name, service, container);
                inventory.hostnames.insert(service.name.clone(), container.hostname.clone());
                inventory.check_other_mounts(service, container, &engine.machine, waivers);
                inventory.check_http_port(&project.name, service, container);
            }
        }
        inventory.add_writers(containers);
        inventory.check_missing_volumes(project, engine, waivers);
        for (name, container) in adopted {
            let problem = format!(
                "{name} does not run on Synod, because the file lacks it or it needs its --profile, and its own data is not copied"
            );
            match container.is_running {
                true => inventory.leave_behind(name, problem, waivers),
                false => inventory.warnings.push(problem),
            }
        }

        let others = containers.iter().filter(|other| other.service.is_none() && other.is_running);
        others.for_each(|other| inventory.check_other_writer(other));
        inventory
    }

    /// Refuses what would not move, unless the user has named it.
    fn leave_behind(&mut self, subject: &str, problem: String, waivers: Waivers<'_>) {
        if waivers.left_behind.iter().any(|named| Path::new(named) == Path::new(subject)) {
            return self.warnings.push(problem);
        }

        let subject = synod_advice::quote_path(Path::new(subject));
        self.refusals
            .push(format!("{problem}. To go on regardless, pass --leave-behind {subject}"));
    }

    fn add_image(&mut self, project: &str, service: &Service, container: &Container) {
        let Some(image) = &service.job.image else { return };

        // A copy would have another digest, so such an image is pulled.
        if image.name.contains('@') {
            return;
        }

        // Docker and Synod give different names to an image that the file only builds.
        if service.build.is_none() && image.name != container.image.name {
            self.warnings.push(format!(
                "{} runs {} under Docker, and will run {} on Synod",
                service.name, container.image.name, image.name
            ));
            return;
        }

        let known =
            self.images.entry(image.name.clone()).or_insert_with(|| container.image.clone());
        if !known.is_same(&container.image) {
            self.refusals.push(format!(
                "the services run two versions of {}: run {} first",
                image.name,
                compose_up(project)
            ));
        }
    }

    fn add_volumes(&mut self, project: &str, service: &Service, container: &Container) {
        let Service { name, job, .. } = service;
        for volume in &job.volumes {
            // The directory of one service may lie inside that of another.
            let around = container.mounts.iter().filter(|it| is_within(&volume.path, &it.target));
            let Some(mount) = around.max_by_key(|mount| mount.target.len()) else { continue };
            let source = mount.source.clone() + &volume.path[mount.target.len()..];
            let file = job.mount_at(&volume.path).and_then(|mount| mount.volume_file());
            let known = self.volumes.entry(volume.name.clone()).or_insert_with(|| Source {
                path: source.clone(),
                file: file.map(str::to_owned),
                writers: BTreeSet::new(),
            });

            let problem = match mount.kind {
                MountKind::RemoteVolume => "has a driver or options, so it cannot be read while its containers are stopped. List it under `x-synod.host_paths`".to_owned(),
                MountKind::File if file.is_none() => format!("is the file {source} under Docker: copy it into this directory first"),
                MountKind::Volume | MountKind::Directory if file.is_some() && source == mount.source => format!("is a file here, but the directory {source} under Docker: run {} first", compose_up(project)),
                _ if job.count > 1 && !volume.shared => "is a separate volume in each replica: adopt the service with one replica".to_owned(),
                _ if known.path != source => format!("is {source} under Docker, but another service has {} for volume {}: run {} first", known.path, volume.name, compose_up(project)),
                _ => continue,
            };
            self.refusals.push(format!("{name}: {} {problem}", volume.path));
        }
    }

    fn add_writers(&mut self, containers: &[Container]) {
        for source in self.volumes.values_mut().filter(|source| source.file.is_some()) {
            for container in containers.iter().filter(|container| container.service.is_some()) {
                let mounts = container.mounts.iter();
                let mounts =
                    mounts.filter(|mount| mount.is_writable && mount.source == source.path);
                source.writers.extend(mounts.map(|it| (container.id.clone(), it.target.clone())));
            }
        }
    }

    /// Reports the volumes that no container has, although Docker may have data under their names.
    fn check_missing_volumes(&mut self, project: &Project, engine: &Engine, waivers: Waivers<'_>) {
        for Service { name, job, .. } in &project.services {
            for volume in job.volumes.iter().filter(|it| !self.volumes.contains_key(&it.name)) {
                let problem = format!(
                    "{name}: volume {} gets nothing from Docker, because no container of the service mounts {}",
                    volume.name, volume.path
                );

                if engine.volumes.contains(&volume.name) && !waivers.starts_empty {
                    self.refusals.push(format!(
                        "{problem}. To move Docker's volume of that name, run {} first; to go on without it, pass --start-empty",
                        compose_up(&project.name)
                    ));
                } else {
                    self.warnings.push(problem);
                }
            }
        }
    }

    /// Reports the mounts whose data no volume gets.
    fn check_other_mounts(
        &mut self,
        Service { name, job, .. }: &Service,
        container: &Container,
        machine: &str,
        waivers: Waivers<'_>,
    ) {
        for Mount { kind, source, target, .. } in
            container.mounts.iter().filter(|it| it.is_writable)
        {
            if job.volumes.iter().any(|volume| volume.path == *target) {
                continue;
            }

            let replacement = job.mount_at(target).map(|mount| &mount.source);
            let is_hidden = job.volumes.iter().any(|volume| is_within(target, &volume.path));
            match (replacement, kind) {
                (Some(MountSource::Tmpfs(_)), _) => {}
                (Some(MountSource::Host(path)), _) if path == source && may_run_on(job, machine) => {}
                (Some(MountSource::Host(path)), _) => {
                    let node = job.named_node().unwrap_or("each node");
                    let problem = format!(
                        "{name}: {source} is not copied, and on Synod, {target} is {path} on {node}. Put the data there yourself, or mount a directory of the project"
                    );
                    self.leave_behind(source, problem, waivers);
                }
                (Some(_), _) => self.warnings.push(format!(
                    "{name}: {target} is read-only on Synod, and has this directory's files instead of {source}"
                )),
                (None, MountKind::Volume) if is_hidden => self.refusals.push(format!(
                    "{name}: Docker keeps {target} in a volume of its own, which would stay behind: add `{target}` to the service's `volumes`"
                )),
                (None, MountKind::Volume)
                    if waivers.lacks_image_volumes && container.declared_volumes.contains(target) => {}
                (None, _) => {
                    let problem = format!(
                        "{name}: {source} is not copied, because the file keeps nothing at {target}"
                    );
                    self.leave_behind(source, problem, waivers);
                }
            }
        }
    }

    /// Refuses a route that would lead nowhere. The balancers can probe it only after the commit.
    fn check_http_port(&mut self, project: &str, service: &Service, container: &Container) {
        let Some(port) = service.http_port() else { return };
        let Some(listening) = &container.listening else {
            if container.is_running {
                self.warnings.push(format!(
                    "{}: its ports under Docker cannot be read. Make sure that it listens on port {port}, to which its routes lead",
                    service.name
                ));
            }
            return;
        };
        if listening.contains(&port) {
            return;
        }

        let found = match Vec::from_iter(listening.iter().map(u16::to_string)).join(", ") {
            ports if ports.is_empty() => "no port".to_owned(),
            ports => ports,
        };
        self.refusals.push(format!(
            "{}: its routes lead to port {port}, but under Docker it listens on {found}. Correct `x-synod.port`, or run {} if the program's port has changed",
            service.name,
            compose_up(project)
        ));
    }

    fn check_other_writer(&mut self, other: &Container) {
        for mount in other.mounts.iter().filter(|mount| mount.is_writable) {
            if self.volumes.values().any(|source| is_within(&mount.source, &source.path)) {
                self.refusals.push(format!(
                    "container {0} is no service of the project, and can write to {1}: stop it first, with `docker stop {0}`",
                    other.name, mount.source
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests;
