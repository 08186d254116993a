//! Bind mounts. The nodes do not have the user's files, so bind mounts become uploaded content or
//! volumes.

use crate::canonical::RELATIVE;
use crate::findings::Section;
use crate::volumes::{anonymous, shortened};
use crate::{Findings, Input, PathKind, Project, Service, Source, Upload};
use std::path::Path;
use synod_jobs::{JobSnapshot, VolumeMount};
use synod_oci::{Content, Mount, MountSource, VolumeSeed};

/// Files outside the project that are often mounted, and that mean the same on every machine.
const PORTABLE: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// A bind mount as declared in the Compose file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Bind {
    /// The absolute local path.
    pub source: String,
    pub target: String,
    pub read_only: bool,
}

/// Returns the name of a writable directory's volume. It depends only on the directory's place in
/// the project, so the data follows the directory when a service is renamed.
fn volume_name(application: &str, source: &str, project_dir: &str) -> String {
    let ancestors = Path::new(project_dir).ancestors().enumerate();
    let mut below =
        ancestors.filter_map(|(up, dir)| Some((up, Path::new(source).strip_prefix(dir).ok()?)));
    let (up, rest) = below.next().unwrap_or((0, Path::new(source)));
    let relative = "../".repeat(up) + &rest.to_string_lossy();
    let readable = relative.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    // The checksum tells the directory `data` from the volume `data`, and `a-b` from `a/b`.
    shortened(format!("{application}_{readable}-{:08x}", synod_base::crc32c(relative.as_bytes())))
}

/// Returns whether a volume's name ends as those from [`volume_name`] do.
fn is_of_directory(volume: &str) -> bool {
    let checksum = volume.rsplit_once('-').map_or("", |(_, checksum)| checksum);
    checksum.len() == 8 && checksum.bytes().all(|digit| digit.is_ascii_hexdigit())
}

impl Project {
    /// Keeps the volumes that older releases created for writable directories, which are named
    /// after a service and a mount path. Such a volume does not say which directory it was, so a
    /// service that may be the renamed owner of one is refused. So is a renamed directory.
    pub(crate) fn keep_bind_volumes(&mut self, view: &JobSnapshot) {
        let names: Vec<String> = self.services.iter().map(|s| s.job.name.clone()).collect();
        let exists = |name: &str| view.volumes.contains_key(&(name.to_owned(), 0));
        for service in self.services.iter_mut().filter(|service| service.job.is_service) {
            let (yaml_path, job) = (format!("{}.volumes", service.path()), &mut service.job);
            for Bind { source, target, .. } in service.binds.iter().filter(|bind| !bind.read_only) {
                let Some(volume) = job.volumes.iter_mut().find(|v| v.path == *target) else {
                    continue;
                };
                if !exists(&volume.name) && exists(&anonymous(&job.name, target).name) {
                    *volume = anonymous(&job.name, target);
                }
                let deployed = view.jobs.values().map(|stored| &stored.record.job);
                let deployed = deployed.filter(|other| other.application_name() == self.name);
                let mut earlier = deployed.filter_map(|other| {
                    let old = if other.name == job.name {
                        let mut mounts = other.volumes.iter();
                        mounts.find(|v| v.path == *target && is_of_directory(&v.name))?.name.clone()
                    } else if !names.contains(&other.name) {
                        anonymous(&other.name, target).name
                    } else {
                        return None;
                    };
                    Some((&other.name, old))
                });
                let name = &volume.name;
                if let Some((owner, old)) = earlier.find(|(_, old)| exists(old) && !exists(name)) {
                    let message = format!(
                        "{owner} has left its data at {target} in volume {old}, and {source} may be \
                         older. To go on with that data, declare a volume with `name: {old}` and \
                         mount it at {target}; to start without it, mount a new named volume"
                    );
                    self.findings.refuse(&yaml_path, message);
                }
            }
        }
    }
}

/// Adds a bind mount to a service. `entry` has the rest of its settings.
pub(crate) fn mount(
    service: &mut Service,
    mut bind: Bind,
    entry: &mut Section,
    input: &Input<'_>,
    findings: &mut Findings,
) {
    let mut options = entry.section("bind", findings);
    options.take("create_host_path");
    options.take("selinux");
    options.finish(&["propagation"], findings);
    let (yaml_path, source, path) = (entry.path.clone(), bind.source.clone(), bind.target.clone());
    let is_relative = entry.take(RELATIVE).is_some();
    if !is_relative
        && !Path::new(&source).starts_with(input.directory)
        && !PORTABLE.contains(&&*source)
    {
        let message = format!(
            "{source}: host paths cannot be mounted; use a named volume, or a path \
             relative to the Compose file"
        );
        return findings.refuse(&yaml_path, message);
    }
    let content = match ((input.path_kind)(&source), bind.read_only) {
        (PathKind::Empty, true) => {
            return findings.refuse(&yaml_path, format!("{source} does not exist or is empty"));
        }
        (PathKind::Empty, false) => MountSource::Volume(VolumeSeed::Empty),
        (PathKind::Directory, false) => {
            MountSource::Volume(VolumeSeed::Content(Content::default()))
        }
        (PathKind::File, false) => {
            // A copy that could be written would lose its changes at each restart.
            findings
                .ignore(&yaml_path, format!("{path} is read-only, because it is a single file"));
            bind.read_only = true;
            MountSource::Content(Content::default())
        }
        (_, true) => MountSource::Content(Content::default()),
    };
    let mount = Mount { path: path.clone(), read_only: bind.read_only, source: content };
    if mount.content().is_some() {
        service.uploads.push(Upload {
            path: path.clone(),
            source: Source::File(source),
            access: None,
        });
    }
    if !bind.read_only {
        let name = volume_name(service.job.application_name(), &bind.source, input.directory);
        let is_mounted = service.job.volumes.iter().any(|volume| volume.name == name);
        let volume = VolumeMount { name, path: path.clone() };
        // A service cannot mount one volume twice.
        service.job.volumes.push(if is_mounted {
            anonymous(&service.job.name, &path)
        } else {
            volume
        });
    }
    service.add_mount(mount);
    service.binds.push(bind);
}

/// Resolves writable bind mounts. Runs after it is known which services are one-off jobs.
pub(crate) fn resolve_writable(services: &mut [Service], findings: &mut Findings) {
    let long_running = services.iter().filter(|service| service.job.is_service);
    let users: Vec<(String, String)> = long_running
        .flat_map(|service| {
            service.binds.iter().map(|bind| (service.name.clone(), bind.source.clone()))
        })
        .collect();
    for service in services {
        let volumes_path = format!("{}.volumes", service.path());
        for Bind { source, target, .. } in
            service.binds.clone().iter().filter(|bind| !bind.read_only)
        {
            let other = users.iter().find(|(name, path)| *name != service.name && path == source);
            if service.job.schedule.is_some() {
                let message = format!(
                    "{source} is writable, but a scheduled service has no volumes, so its files \
                     would be lost: add `:ro`, or store the results in a bucket"
                );
                findings.refuse(&volumes_path, message);
                service.job.volumes.retain(|volume| volume.path != *target);
            } else if !service.job.is_service {
                if copy_instead_of_volume(service, target) {
                    findings.ignore(&volumes_path, format!("writes to {target} are not persisted"));
                }
            } else if other.is_some() || service.job.count > 1 {
                let other = other.map_or("its replicas", |(name, _)| name.as_str());
                let message = format!(
                    "{source} is writable, and cannot be shared with {other}; add `:ro` if nothing \
                     writes to it"
                );
                findings.refuse(&volumes_path, message);
                service.job.volumes.retain(|volume| volume.path != *target);
            } else {
                let message = format!(
                    "{source} is writable, so it becomes a volume. The files are copied only when \
                     the volume is empty; add `:ro` to update them on every deployment"
                );
                findings.ignore(&volumes_path, message);
            }
        }
    }
}

/// Replaces a one-off job's volume at `path` with a writable copy of the directory, if the
/// directory has files. Returns whether it has files.
fn copy_instead_of_volume(service: &mut Service, path: &str) -> bool {
    let mounts = &mut service.isolation().container.mounts;
    let found = mounts.iter_mut().find(|mount| mount.path == path && mount.content().is_some());
    let Some(mount) = found else { return false };
    mount.source = MountSource::Content(Content::default());
    service.job.volumes.retain(|volume| volume.path != path);
    true
}
