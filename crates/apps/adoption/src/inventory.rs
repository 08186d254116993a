//! Matches Docker's containers with the services of the Compose file.
//!
//! **Invariant**: each place in which a container keeps data is copied, refused, or named in a warning.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use synod_compose::{Project, Service};
use synod_jobs_records::{Job, VolumeMount};
use synod_oci::MountSource;

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum MountKind {
    Volume,
    /// A volume with a driver or options, whose directory is empty while no container runs.
    RemoteVolume,
    Directory,
    /// A file, a socket, or a path that does not exist.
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

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Container {
    pub id: String,
    pub name: String,
    /// `None` if it belongs to no service of the project.
    pub service: Option<String>,
    /// The name with which it was created.
    pub image: String,
    pub image_id: String,
    /// The paths that its image declares with `VOLUME`, and those of its other anonymous volumes.
    pub declared_volumes: Vec<String>,
    pub is_running: bool,
    /// The value of `docker update --restart`.
    pub restart: String,
    pub mounts: Vec<Mount>,
    /// The TCP ports on which it listens, if it runs and they could be read.
    pub listening: Option<BTreeSet<u16>>,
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
    /// The directory on Docker's machine, by the name of the volume that gets its files.
    pub volumes: BTreeMap<String, String>,
    /// The ID of Docker's image, by its name in the file.
    pub images: BTreeMap<String, String>,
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

/// Returns the volumes that Docker's directories fill. That of a single file gets the project's file.
fn copied_volumes(job: &Job) -> impl Iterator<Item = &VolumeMount> {
    let is_file = |path: &str| job.mount_at(path).is_some_and(|it| it.volume_file().is_some());
    job.volumes.iter().filter(move |volume| !is_file(&volume.path))
}

impl Inventory {
    pub fn new(project: &Project, containers: &[Container]) -> Inventory {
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
                inventory.check_other_mounts(service, container);
                inventory.check_http_port(&project.name, service, container);
            }
        }
        inventory.check_missing_volumes(project);
        for name in adopted.keys() {
            inventory.warnings.push(format!(
                "{name} does not run on Synod, because the file lacks it or it needs its --profile. It is stopped, and its own data is not copied"
            ));
        }

        let others = containers.iter().filter(|other| other.service.is_none() && other.is_running);
        others.for_each(|other| inventory.check_other_writer(other));
        inventory
    }

    fn add_image(&mut self, project: &str, service: &Service, container: &Container) {
        let Some(image) = &service.job.image else { return };

        // A copy would have another digest, so such an image is pulled.
        if image.name.contains('@') {
            return;
        }

        // Docker and Synod give different names to an image that the file only builds.
        if service.build.is_none() && image.name != container.image {
            self.warnings.push(format!(
                "{} runs {} under Docker, and will run {} on Synod",
                service.name, container.image, image.name
            ));
            return;
        }

        let id =
            self.images.entry(image.name.clone()).or_insert_with(|| container.image_id.clone());
        if *id != container.image_id {
            self.refusals.push(format!(
                "the services run two versions of {}: run {} first",
                image.name,
                compose_up(project)
            ));
        }
    }

    fn add_volumes(&mut self, project: &str, service: &Service, container: &Container) {
        let Service { name, job, .. } = service;
        for volume in copied_volumes(job) {
            // The directory of one service may lie inside that of another.
            let around = container.mounts.iter().filter(|it| is_within(&volume.path, &it.target));
            let Some(mount) = around.max_by_key(|mount| mount.target.len()) else { continue };
            let source = mount.source.clone() + &volume.path[mount.target.len()..];
            let known = self.volumes.entry(volume.name.clone()).or_insert_with(|| source.clone());

            let problem = match mount.kind {
                MountKind::RemoteVolume => "has a driver or options, so it cannot be read while its containers are stopped. List it under `x-synod.host_paths`".to_owned(),
                MountKind::File => format!("is the file {source} under Docker: copy it into this directory first"),
                _ if job.count > 1 && !volume.shared => "is a separate volume in each replica: adopt the service with one replica".to_owned(),
                _ if *known != source => format!("is {source} under Docker, but another service has {known} for volume {}: run {} first", volume.name, compose_up(project)),
                _ => continue,
            };
            self.refusals.push(format!("{name}: {} {problem}", volume.path));
        }
    }

    /// Reports the volumes that no container has, although Docker may have data under their names.
    fn check_missing_volumes(&mut self, project: &Project) {
        for Service { name, job, .. } in &project.services {
            for volume in
                copied_volumes(job).filter(|volume| !self.volumes.contains_key(&volume.name))
            {
                self.warnings.push(format!(
                    "{name}: volume {} gets nothing from Docker, because no container of the service mounts {}",
                    volume.name, volume.path
                ));
            }
        }
    }

    /// Reports the mounts whose data no volume gets.
    fn check_other_mounts(&mut self, Service { name, job, .. }: &Service, container: &Container) {
        for Mount { kind, source, target, .. } in
            container.mounts.iter().filter(|it| it.is_writable)
        {
            if copied_volumes(job).any(|volume| volume.path == *target) {
                continue;
            }

            let mut mounts = job.isolation.iter().flat_map(|own| &own.container.mounts);
            let replacement = mounts.find(|mount| mount.path == *target).map(|mount| &mount.source);
            let is_hidden = job.volumes.iter().any(|volume| is_within(target, &volume.path));
            match (replacement, kind) {
                (Some(MountSource::Tmpfs(_)), _) => {}
                (Some(MountSource::Host(path)), _) => self.warnings.push(format!(
                    "{name}: {source} is not copied. On Synod, {target} is the node's {path}"
                )),
                (Some(_), _) => self.warnings.push(format!(
                    "{name}: {target} is uploaded from this directory now, so what the container writes to {source} is not copied"
                )),
                (None, MountKind::Volume) if is_hidden => self.refusals.push(format!(
                    "{name}: Docker keeps {target} in a volume of its own, which would stay behind: add `{target}` to the service's `volumes`"
                )),
                (None, _) => self.warnings.push(format!(
                    "{name}: {source} is not copied, because the file keeps nothing at {target}"
                )),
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
            if self.volumes.values().any(|source| is_within(&mount.source, source)) {
                self.refusals.push(format!(
                    "container {0} is no service of the project, and can write to {1}: stop it first, with `docker stop {0}`",
                    other.name, mount.source
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_compose::{Input, PathKind};

    const FILE: &str = "
name: blog
services:
  web:
    image: web
    volumes: ['./site:/site']
    depends_on: [db]
    x-synod: { hosts: [blog.test], port: 80 }
  cron: { build: ., volumes: ['./site/uploads:/uploads'], depends_on: [db] }
  db: { image: 'db:2', volumes: ['data:/var/db'] }
volumes: { data: }
";

    fn project() -> Project {
        synod_compose::read(&Input {
            files: &[("compose.yaml".into(), FILE.into())],
            directory: "/laptop/blog",
            project_name: None,
            profiles: &[],
            environment: &Default::default(),
            env_files: &[],
            read_file: &|_| Ok(None),
            path_kind: &|_| PathKind::Empty,
        })
    }

    fn mount(kind: MountKind, source: &str, target: &str) -> Mount {
        Mount { kind, source: source.into(), target: target.into(), is_writable: true }
    }

    fn container(service: &str, image: &str, mount: Mount) -> Container {
        Container {
            id: service.into(),
            name: format!("blog-{service}-1"),
            service: Some(service.into()),
            image: image.into(),
            image_id: format!("id-{service}"),
            declared_volumes: Vec::new(),
            is_running: true,
            restart: "always".into(),
            mounts: vec![mount],
            listening: Some(BTreeSet::from([80])),
        }
    }

    fn containers() -> Vec<Container> {
        vec![
            container("db", "db:2", mount(MountKind::Volume, "/docker/data", "/var/db")),
            container("web", "web", mount(MountKind::Directory, "/srv/site", "/site")),
            container(
                "cron",
                "blog-cron",
                mount(MountKind::Directory, "/srv/site/uploads", "/uploads"),
            ),
        ]
    }

    #[test]
    fn volumes_and_images_are_those_that_the_containers_use() {
        let mut containers = containers();
        let stale = container("db", "db:2", mount(MountKind::Volume, "/docker/old", "/var/db"));
        containers.insert(0, Container { id: "old".into(), is_running: false, ..stale });

        let inventory = Inventory::new(&project(), &containers);
        let sources = Vec::from_iter(inventory.volumes.values());
        assert_eq!(sources, ["/docker/data", "/srv/site", "/srv/site/uploads"]);
        assert_eq!(inventory.images.len(), 3);
        assert_eq!(inventory.images["db:2"], "id-db");
        assert!(inventory.refusals.is_empty() && inventory.warnings.is_empty(), "{inventory:?}");

        let tiers = stop_order(&project(), &containers);
        let ids = Vec::from_iter(tiers.iter().map(|tier| Vec::from_iter(tier.keys())));
        assert_eq!(ids, [vec!["cron", "web"], vec!["db"]]);
        assert_eq!(dormant(&containers), Tier::from([("old".into(), "always".into())]));
    }

    #[test]
    fn route_to_a_port_without_a_listener_is_refused() {
        let mut containers = containers();
        containers[1].listening = Some(BTreeSet::from([443, 8080]));
        let refusals = Inventory::new(&project(), &containers).refusals.concat();
        assert!(
            refusals.contains("port 80, but under Docker it listens on 443, 8080"),
            "{refusals}"
        );

        containers[1].listening = None;
        let Inventory { refusals, warnings, .. } = Inventory::new(&project(), &containers);
        assert!(refusals.is_empty(), "{refusals:?}");
        assert!(
            warnings.concat().contains("its ports under Docker cannot be read"),
            "{warnings:?}"
        );
    }

    #[test]
    fn data_that_would_stay_behind_is_refused_or_named() {
        let after = |change: &dyn Fn(&mut Vec<Container>)| {
            let mut containers = containers();
            change(&mut containers);
            let Inventory { refusals, warnings, .. } = Inventory::new(&project(), &containers);
            (refusals.concat(), warnings.concat())
        };

        let inner = mount(MountKind::Volume, "/docker/inner", "/var/db/data");
        assert!(after(&|all| all[0].mounts.push(inner.clone())).0.contains("would stay behind"));
        assert!(after(&|all| all[0].mounts[0].kind = MountKind::RemoteVolume).0.contains("driver"));
        assert!(after(&|all| all[1].mounts[0].kind = MountKind::File).0.contains("is the file"));
        assert!(
            after(&|all| all[2].mounts[0].source = "/other".into()).0.contains("another service")
        );

        let writer = Container { service: None, ..containers().remove(0) };
        assert!(after(&|all| all.push(writer.clone())).0.contains("stop it first"));

        let extra = mount(MountKind::Directory, "/srv/logs", "/logs");
        assert!(
            after(&|all| all[1].mounts.push(extra.clone())).1.contains("/srv/logs is not copied")
        );
        assert!(after(&|all| drop(all.remove(0))).1.contains("blog_data gets nothing"));
        assert!(after(&|all| all[0].image = "db:1".into()).1.contains("will run db:2"));
        assert!(
            after(&|all| all[2].service = Some("proxy".into())).1.contains("proxy does not run")
        );
    }
}
