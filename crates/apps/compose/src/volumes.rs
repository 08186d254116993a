//! Volumes and the mounts of services.

use crate::canonical::clean;
use crate::findings::Section;
use crate::service::Context;
use crate::syntax::{boolean, bytes, file_mode, scalar};
use crate::{Findings, Project, Service, bind_mounts, host, sharing};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use synod_jobs_records::{Job, JobSnapshot, NAME_MAX, VolumeMount};
use synod_oci::{Mount, MountSource, VolumeSeed};

/// The length at which a generated name is shortened. Existing volumes are found by such names.
const GENERATED_NAME_MAX: usize = 64;
/// The finding for `order: start-first` on a service with a volume.
pub(crate) const STOPS_FIRST: &str =
    "a service with a volume is always updated with `order: stop-first`";

/// An entry of the top-level `volumes`.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Declared {
    /// Its name in the cluster.
    pub name: String,
    /// Whether it has to exist already.
    pub is_external: bool,
    /// The directory on a node that stands for it, if any.
    host_path: Option<String>,
    /// Its `x-synod.size`.
    pub limit: Option<u64>,
    /// The interval of its `x-synod.standby`.
    pub standby_ms: Option<u64>,
    pub max_loss_ms: Option<u64>,
    /// Its mount options, if it is a tmpfs.
    tmpfs: Option<Vec<String>>,
}

/// Reads the top-level `volumes`.
pub(crate) fn parse_declared(
    application: &str,
    root: &mut Section,
    host: &host::Settings,
    findings: &mut Findings,
) -> BTreeMap<String, Declared> {
    let mut volumes = BTreeMap::new();
    let advice = "mount the storage on a node, and map the volume to it under the top-level `x-synod.host_paths`";
    for (key, mut volume) in root.named_sections("volumes", findings) {
        let mut host_path = host.paths.get(&key).cloned();
        let driver = volume.parse("driver", findings, scalar);
        if host_path.is_none() && driver.is_some_and(|driver| driver != "local") {
            findings
                .refuse(&volume.path_of("driver"), format!("only `local` is supported; {advice}"));
        }
        let options = volume.take("driver_opts").filter(|options| *options != json!({}));
        let options = options.filter(|_| host_path.is_none());
        let tmpfs = options.as_ref().filter(|options| options["type"] == "tmpfs").map(|options| {
            let own = options["o"].as_str().unwrap_or_default().split(',').map(str::trim);
            // Unlike a service's `tmpfs`, a volume allows programs by default.
            ["exec"].into_iter().chain(own).filter(|o| !o.is_empty()).map(str::to_owned).collect()
        });
        if let Some(options) = options.filter(|_| tmpfs.is_none()) {
            let is_bind = matches!(options["o"].as_str(), Some("bind" | "bind,rw" | "rw,bind"));
            host_path = options["device"]
                .as_str()
                .filter(|path| is_bind && path.starts_with('/'))
                .map(clean);
            if host_path.is_none() {
                let message = format!(
                    "only `type: tmpfs`, and `o: bind` with an absolute `device`, are supported; {advice}"
                );
                findings.refuse(&volume.path_of("driver_opts"), message);
            }
        }
        let external = volume.take("external").filter(|external| boolean(external) != Ok(false));
        let default = match &external {
            Some(external) => external["name"].as_str().unwrap_or(&key).to_owned(),
            None => format!("{application}_{key}"),
        };
        let name = volume.parse("name", findings, scalar).unwrap_or(default);
        let mut extension = volume.section("x-synod", findings);
        let limit = extension.parse("size", findings, bytes);
        if limit.is_some() && host_path.is_some() {
            findings.refuse(&extension.path_of("size"), "a host path cannot have a size");
        }
        let (standby_ms, max_loss_ms) = crate::standby::parse(&mut extension, findings).unzip();
        let max_loss_ms = max_loss_ms.flatten();
        if standby_ms.is_some() && (host_path.is_some() || tmpfs.is_some()) {
            findings.refuse(
                &extension.path_of("standby"),
                "a host path or a tmpfs cannot have a standby",
            );
        }
        extension.finish(&[], findings);
        volume.finish(&["labels"], findings);
        let is_external = external.is_some();
        volumes.insert(
            key,
            Declared { name, is_external, host_path, limit, standby_ms, max_loss_ms, tmpfs },
        );
    }
    for key in host.paths.keys().filter(|key| !key.starts_with('/') && !volumes.contains_key(*key))
    {
        let message =
            format!("{key} is not declared under `volumes`; write a directory as ./{key}");
        findings.refuse("x-synod.host_paths", message);
    }
    volumes
}

/// Reads a service's `volumes`.
pub(crate) fn mount(
    service: &mut Service,
    section: &mut Section,
    context: &Context<'_>,
    findings: &mut Findings,
) {
    let path = section.path_of("volumes");
    for entry in section.list("volumes") {
        let mut entry = Section::new(path.clone(), entry, findings);
        let mut text = |key: &str| entry.parse(key, findings, scalar).unwrap_or_default();
        let kind = text("type");
        let source = text("source");
        let target = text("target");
        let read_only = entry.flag("read_only", findings);
        for other in ["bind", "image", "tmpfs", "volume"].into_iter().filter(|key| *key != kind) {
            entry.refuse_unsupported(&[(other, &format!("it needs `type: {other}`"))], findings);
        }

        match kind.as_str() {
            "volume" => {
                let mut options = entry.section("volume", findings);
                let copies = !options.flag("nocopy", findings);
                let subpath = options.parse("subpath", findings, subpath).unwrap_or_default();
                options.finish(&["labels"], findings);

                let declared = context.volumes.get(&source);
                if !subpath.is_empty()
                    && declared.is_none_or(|it| it.host_path.is_some() || it.tmpfs.is_some())
                {
                    let message = "not supported for an anonymous volume, a tmpfs or a host path; \
                                   mount a named volume, or the machine's directory by its own path";
                    findings.refuse(&format!("{path}.volume.subpath"), message);
                }

                let volume = match declared {
                    Some(Declared { host_path: Some(live), .. }) => {
                        host::mount(service, live.clone(), (target, read_only), findings);
                        entry.finish(&["consistency"], findings);
                        continue;
                    }
                    Some(Declared { name, tmpfs: Some(options), .. }) => {
                        service.tmpfs_volumes.push(name.clone());
                        let options = options.iter().cloned().chain(read_only.then(|| "ro".into()));
                        let source = MountSource::Tmpfs(options.collect());
                        service.add_mount(Mount { path: target, read_only: false, source });
                        entry.finish(&["consistency"], findings);
                        continue;
                    }
                    Some(Declared { name, limit, standby_ms, max_loss_ms, .. }) => VolumeMount {
                        subpath,
                        limit: *limit,
                        standby_ms: *standby_ms,
                        max_loss_ms: *max_loss_ms,
                        ..VolumeMount::new(name.clone(), target.clone())
                    },
                    None => anonymous(&service.job.name, &target),
                };
                if !source.is_empty() && !context.volumes.contains_key(&source) {
                    findings.refuse(&path, format!("{source} is not declared under `volumes`"));
                }
                service.job.volumes.push(volume);
                if read_only || !copies {
                    let seed = if copies { VolumeSeed::Image } else { VolumeSeed::Empty };
                    service.add_mount(Mount {
                        path: target,
                        read_only,
                        source: MountSource::Volume(seed),
                    });
                }
            }
            "bind" => {
                let bind = bind_mounts::Bind::new(source, target, read_only);
                bind_mounts::mount(service, bind, &mut entry, context, findings);
            }
            "tmpfs" => {
                let mut tmpfs = entry.section("tmpfs", findings);
                let size = tmpfs.parse("size", findings, bytes).map(|size| format!("size={size}"));
                let mode =
                    tmpfs.parse("mode", findings, file_mode).map(|mode| format!("mode={mode:o}"));
                tmpfs.finish(&[], findings);
                let options =
                    size.into_iter().chain(mode).chain(read_only.then(|| "ro".to_owned()));
                let source = MountSource::Tmpfs(options.collect());
                service.add_mount(Mount { path: target, read_only: false, source });
            }
            _ => {
                let message =
                    format!("{target}: only the types volume, bind and tmpfs are supported");
                findings.refuse(&path, message);
                continue;
            }
        }
        entry.finish(&["consistency"], findings);
    }
}

/// Parses a path in a volume. The job's validation refuses one that leaves the volume.
fn subpath(value: &Value) -> Result<String, String> {
    let text = scalar(value)?;
    if text.starts_with('/') {
        return Err("expected a relative path".into());
    }
    Ok(Vec::from_iter(text.split('/').filter(|part| !["", "."].contains(part))).join("/"))
}

/// Leaves each volume of which a service mounts only a part without an owner. An owner's dump would stand
/// for the whole volume in backups.
pub(crate) fn share_subpaths(services: &mut [Service], findings: &mut Findings) {
    let mounts = services.iter().flat_map(|service| &service.job.volumes);
    let parted = mounts.filter(|mount| !mount.subpath.is_empty()).map(|mount| mount.name.clone());
    let parted = BTreeSet::from_iter(parted);

    for service in services.iter_mut() {
        let path = format!("{}.volumes", service.path());
        let is_per_replica = service.isolation().volume_per_replica;
        for mount in service.job.volumes.iter_mut().filter(|mount| parted.contains(&mount.name)) {
            if is_per_replica {
                findings
                    .refuse(&path, "`subpath` is not supported with `x-synod.volume_per_replica`");
            }
            mount.shared = true;
        }
    }
    sharing::set_groups(services);
}

/// Returns the mount of an anonymous volume. Docker Compose keeps such volumes across updates, so
/// the name must be stable.
pub(crate) fn anonymous(job_name: &str, path: &str) -> VolumeMount {
    let name = job_name.to_owned() + &path.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    VolumeMount::new(shortened(name, job_name.len()), path.to_owned())
}

/// Shortens a generated volume name. If its job's name is long, more of it is kept, so that it still
/// starts with its application's name.
pub(crate) fn shortened(name: String, job_name_len: usize) -> String {
    let max = if job_name_len > GENERATED_NAME_MAX { NAME_MAX } else { GENERATED_NAME_MAX };
    if name.len() <= max {
        return name;
    }
    format!("{name:.*}-{:08x}", max - 9, synod_base::crc32c(name.as_bytes()))
}

/// Refuses each tmpfs volume that is mounted more than once. Containers cannot share a tmpfs, and its files
/// may be secrets that are not meant for a disk or a backup.
pub(crate) fn share_tmpfs(services: &[Service], findings: &mut Findings) {
    let all = Vec::from_iter(services.iter().flat_map(|service| &service.tmpfs_volumes));
    for service in services {
        for name in &service.tmpfs_volumes {
            if all.iter().filter(|other| **other == name).count() > 1 {
                let message = format!(
                    "volume {name} is a tmpfs, which cannot be mounted twice; if its files may be on \
                     disk and in backups, remove its `driver_opts`"
                );
                findings.refuse(&format!("{}.volumes", service.path()), message);
            }
        }
    }
}

pub(crate) fn is_anonymous(job: &Job, mount: &VolumeMount) -> bool {
    mount.name == anonymous(&job.name, &mount.path).name
}

/// Adds an anonymous volume for each image `VOLUME` that the file does not cover. `declared` maps
/// image names to these paths. A service whose image is not listed keeps its anonymous volumes from
/// `view`. All volumes have their names then, and get their settings. The project may be deployed only
/// if `findings.refused` is still empty afterwards.
pub fn add_image_volumes(
    project: &mut Project,
    declared: &BTreeMap<String, Vec<String>>,
    view: &JobSnapshot,
) {
    for service in &mut project.services {
        let job = &service.job;
        let image_volumes = job.image.as_ref().and_then(|image| declared.get(&image.name));
        let paths: BTreeSet<String> = match image_volumes {
            Some(paths) => paths.iter().cloned().collect(),
            None => {
                let stored = view.jobs.get(&job.name).into_iter();
                let mounts = stored.flat_map(|stored| &stored.record.job.volumes);
                mounts.filter(|m| is_anonymous(job, m)).map(|m| m.path.clone()).collect()
            }
        };

        for mount in image_volumes_of(job, &Vec::from_iter(paths), view) {
            add_image_volume(service, mount, &mut project.findings);
        }
    }
    project.apply_volume_settings();
    sharing::check_owners(&project.services, &mut project.findings);
    sharing::set_groups(&mut project.services);
}

/// Returns an anonymous volume for each of an image's `VOLUME` paths that a job's mounts do not cover.
pub fn image_volumes_of(job: &Job, declared: &[String], view: &JobSnapshot) -> Vec<VolumeMount> {
    let mut paths = BTreeSet::from_iter(declared.iter().map(|path| clean(path)));

    // A volume mounted at a parent directory already covers the path, because nothing else is
    // mounted there.
    paths
        .retain(|path| !job.volumes.iter().any(|volume| Path::new(path).starts_with(&volume.path)));
    let mounts = job.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
    paths.retain(|path| !mounts.clone().any(|volume| Path::new(path).starts_with(&volume.path)));

    // PostgreSQL 18 declares the parent of the usual mount point. With PGDATA in a volume, that stays empty.
    if let Some(data) = job.postgres_mount() {
        let deployed = view.jobs.get(&job.name).map(|stored| &stored.record.job);
        paths.retain(|path| {
            !Path::new(&data.path).starts_with(path)
                || deployed.is_some_and(|live| {
                    live.volumes
                        .iter()
                        .any(|mount| mount.path == *path && is_anonymous(live, mount))
                })
        });
    }

    paths.iter().map(|path| anonymous(&job.name, path)).collect()
}

fn add_image_volume(service: &mut Service, mount: VolumeMount, findings: &mut Findings) {
    let path = mount.path.clone();
    let yaml_path = service.path();
    let subject = format!("the image's VOLUME {path}");
    let job = &mut service.job;

    // A one-off job owns no volume, and each of its runs finds what the last has left.
    let mount = VolumeMount { shared: !job.is_service, ..mount };
    let has_replicas = job.is_service && job.count > 1 && !job.is_replicated();

    // Each replica with a volume needs its own machine, so the user must ask for that explicitly.
    if has_replicas && job.volumes.iter().all(|mount| !mount.shared) {
        let message = format!(
            "{subject} would be lost at each update; add `{path}` to the service's \
             `volumes` (each replica then needs its own machine), or run one replica"
        );
        findings.refuse(&yaml_path, message);
        return;
    }
    let name = mount.name.clone();
    job.volumes.push(mount);
    if let Err(error) = job.validate() {
        job.volumes.pop();
        let message = format!(
            "{subject} cannot get a volume ({error}); mount a named volume at or above it, as in \
             `volumes: [data:{path}]`"
        );
        findings.refuse(&yaml_path, message);
        return;
    }
    let message = format!("{subject} is kept on one node, in volume {name}");
    findings.ignore(&yaml_path, message);
    if job.is_service && !job.stop_first {
        job.stop_first = true;
        findings.ignore(&format!("{yaml_path}.deploy.update_config.order"), STOPS_FIRST);
    }
}
