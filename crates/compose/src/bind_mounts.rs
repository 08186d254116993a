//! Bind mounts. The nodes do not have the user's files, so bind mounts become uploaded content or
//! volumes.

use crate::canonical::RELATIVE;
use crate::findings::Section;
use crate::volumes::anonymous;
use crate::{Findings, Input, PathKind, Service, Source, Upload};
use std::path::Path;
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
        service.job.volumes.push(anonymous(&service.job.name, &path));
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
            if !service.job.is_service {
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
            } else {
                let volume = anonymous(&service.job.name, target).name;
                let message = format!(
                    "{source} is writable, so it becomes the volume {volume}. The files are copied \
                     only when the volume is empty; add `:ro` to update them on every deployment"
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
