//! Bind mounts. The nodes do not have the user's files, so bind mounts become uploaded content or
//! volumes.

use crate::canonical::RELATIVE;
use crate::findings::Section;
use crate::release::stored_mount;
use crate::service::Context;
use crate::volumes::{anonymous, shortened};
use crate::{Findings, PathKind, Project, Service, Source, Upload, host, nesting, writable_files};
use std::collections::BTreeMap;
use std::path::Path;
use synod_jobs_records::{JobSnapshot, VolumeMount};
use synod_oci::project_files::ProjectFiles;
use synod_oci::{Content, Mount, MountSource, VolumeSeed};

/// Files outside the project that are often mounted, and that mean the same on every machine.
pub(crate) const PORTABLE: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// A bind mount as declared in the Compose file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Bind {
    /// The absolute local path.
    pub source: String,
    pub target: String,
    pub read_only: bool,
    pub kind: PathKind,
    /// The volume that it becomes, if a container writes to it.
    pub volume: String,
    /// If the file does not declare it: the target of the mount whose directory contains it.
    pub parent: Option<String>,
}

impl Bind {
    pub fn new(source: String, target: String, read_only: bool) -> Bind {
        Bind {
            source,
            target,
            read_only,
            kind: PathKind::Empty,
            volume: String::new(),
            parent: None,
        }
    }

    /// Returns the source of its mount if it is a volume. The files have yet to be packed.
    fn volume_source(&self) -> MountSource {
        let name = Path::new(&self.source).file_name().unwrap_or_default();
        let content = (self.kind != PathKind::Empty).then(Content::default);
        MountSource::Volume(VolumeSeed::Project(Box::new(ProjectFiles {
            file: (self.kind == PathKind::File).then(|| name.to_string_lossy().into_owned()),
            revision: u64::from(content.is_some()),
            content,
            ..ProjectFiles::default()
        })))
    }
}

/// Returns the name of a writable directory's volume. It depends only on the directory's place in
/// the project, so the data follows the directory when a service is renamed.
pub(crate) fn volume_name(
    application: &str,
    (source, kind): (&str, PathKind),
    project_dir: &str,
) -> String {
    let ancestors = Path::new(project_dir).ancestors().enumerate();
    let mut below =
        ancestors.filter_map(|(up, dir)| Some((up, Path::new(source).strip_prefix(dir).ok()?)));
    let (up, rest) = below.next().unwrap_or((0, Path::new(source)));
    let relative = "../".repeat(up) + &rest.to_string_lossy();
    let readable = relative.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    // The checksum tells the directory `data` from the volume `data`, and `a-b` from `a/b`.
    let checksum = synod_base::crc32c(relative.as_bytes());
    // A file must not find the volume of a directory that had its path.
    let checksum = if kind == PathKind::File { !checksum } else { checksum };
    shortened(format!("{application}_{readable}-{checksum:08x}"), application.len() + "-x".len())
}

/// Returns whether a volume's name ends as those from [`volume_name`] do.
fn is_of_directory(volume: &str) -> bool {
    let checksum = volume.rsplit_once('-').map_or("", |(_, checksum)| checksum);
    checksum.len() == 8 && checksum.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Returns whether a volume with an anonymous one's name may hold a writable directory. That of an
/// image's `VOLUME` is filled from the image instead.
fn may_be_of_directory(view: &JobSnapshot, job: &str, volume: &str) -> bool {
    let Some(job) = view.jobs.get(job).map(|stored| &stored.record.job) else { return true };
    let at_path = job.volumes.iter().find(|mount| anonymous(&job.name, &mount.path).name == volume);
    let Some(VolumeMount { name, path, .. }) = at_path else { return true };
    let mut mounts = job.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
    name == volume
        && mounts.any(|mount| {
            mount.path == *path && mount.source != MountSource::Volume(VolumeSeed::Image)
        })
}

impl Project {
    /// Keeps the volume of a mounted file that the project has renamed, or that this checkout lacks.
    pub(crate) fn keep_file_volumes(&mut self, view: &JobSnapshot) {
        let mounts = self.services.iter().flat_map(|service| &service.job.volumes);
        let planned = Vec::from_iter(mounts.map(|mount| mount.name.clone()));
        let exists = |name: &String| view.volumes.contains_key(&(name.clone(), 0));

        let mut kept = BTreeMap::new();
        for Service { job, binds, .. } in &self.services {
            let Some(old) = view.record(&job.name).map(|record| &record.job) else { continue };
            for bind in binds.iter().filter(|bind| bind.kind != PathKind::Directory) {
                let volume = old.volumes.iter().find(|volume| volume.path == bind.target);
                let mount = old.mount_at(&bind.target).filter(|it| it.volume_file().is_some());
                if let Some((VolumeMount { name, .. }, mount)) = volume.zip(mount)
                    && exists(name)
                    && !exists(&bind.volume)
                    && !planned.contains(name)
                {
                    kept.insert(bind.volume.clone(), (name, mount));
                }
            }
        }

        for service in &mut self.services {
            for bind in service.binds.clone() {
                let Some((name, old)) = kept.get(&bind.volume) else { continue };
                let mut volumes = service.job.volumes.iter_mut();
                let Some(volume) = volumes.find(|it| it.path == bind.target) else { continue };
                volume.name.clone_from(name);

                let mut source = bind.volume_source();
                if bind.kind == PathKind::Empty {
                    let own = stored_mount(view, &service.job.name, &bind.target);
                    source =
                        own.filter(|it| it.volume_file().is_some()).unwrap_or(old).source.clone();
                } else if let MountSource::Volume(VolumeSeed::Project(files)) = &mut source {
                    files.file = old.volume_file().map(str::to_owned);
                }
                set_source(service, &bind.target, &source);
            }
        }
    }

    /// Keeps the volumes of writable directories that are named after a service and a mount path.
    /// Such a volume does not say which directory it was, so a service that may be the renamed owner
    /// of one is refused. So is a renamed directory.
    pub(crate) fn keep_bind_volumes(&mut self, view: &JobSnapshot) {
        let names: Vec<String> = self.services.iter().map(|s| s.job.name.clone()).collect();
        let exists = |name: &str| view.volumes.contains_key(&(name.to_owned(), 0));
        let mut renames = Vec::new();
        for service in self.services.iter_mut().filter(|service| service.job.is_service) {
            let yaml_path = format!("{}.volumes", service.path());
            let job = &mut service.job;
            for Bind { source, target, .. } in service.binds.iter().filter(|bind| !bind.read_only) {
                if job.mount_at(target).is_some_and(|mount| mount.volume_file().is_some()) {
                    continue;
                }
                let Some(volume) = job.volumes.iter_mut().find(|v| v.path == *target) else {
                    continue;
                };

                // Up to version 0.5, a service's second mount of a directory got a volume of its own.
                let own = anonymous(&job.name, target).name;
                let first = service.binds.iter().find(|it| it.source == *source && !it.read_only);
                if first.is_some_and(|first| first.target != *target)
                    && exists(&own)
                    && may_be_of_directory(view, &job.name, &own)
                {
                    volume.name = own;
                    volume.shared = false;
                    continue;
                }

                if !exists(&volume.name) && exists(&anonymous(&job.name, target).name) {
                    let old = anonymous(&job.name, target).name;
                    if may_be_of_directory(view, &job.name, &old) {
                        renames.push((std::mem::replace(&mut volume.name, old.clone()), old));
                    } else {
                        let message = format!(
                            "{target} now shows {source}. Its earlier data stays in volume {old}"
                        );
                        self.findings.ignore(&yaml_path, message);
                    }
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
        // The other services that mount such a directory share its volume.
        for (new, old) in renames {
            let mounts = self.services.iter_mut().flat_map(|service| &mut service.job.volumes);
            mounts.filter(|mount| mount.name == new).for_each(|mount| mount.name.clone_from(&old));
        }
        crate::sharing::set_groups(&mut self.services);
    }
}

/// Adds a bind mount to a service. `entry` has the rest of its settings.
pub(crate) fn mount(
    service: &mut Service,
    mut bind: Bind,
    entry: &mut Section,
    context: &Context<'_>,
    findings: &mut Findings,
) {
    let input = context.input;
    let mut options = entry.section("bind", findings);
    options.take("create_host_path");
    options.take("selinux");
    options.drop_usual("propagation", &["private", "rprivate"]);
    options.drop_usual("recursive", &["enabled", "writable"]);
    if !bind.read_only {
        let advice = "mounts that appear later would stay out of sight, and writes would go to the directory beneath them; remove it, or add `:ro`";
        options.refuse_unsupported(&[("propagation", advice)], findings);
    }
    options
        .refuse_unsupported(&[("recursive", "mount each file system by its own path")], findings);
    options.finish(&["propagation"], findings);
    let yaml_path = entry.path.clone();
    let source = bind.source.clone();
    let path = bind.target.clone();
    let is_relative = entry.take(RELATIVE).is_some();
    let is_on_host = !is_relative
        && !Path::new(&source).starts_with(input.directory)
        && !PORTABLE.contains(&&*source);
    if let Some(live) =
        context.host.live_path(&source).or_else(|| is_on_host.then(|| source.clone()))
    {
        return host::mount(service, live, (path, bind.read_only), findings);
    }
    if let Some(live) = context.host.paths.keys().find(|live| Path::new(live).starts_with(&source))
    {
        let message = format!("{source} contains {live}; list it under `x-synod.host_paths` too");
        return findings.refuse(&yaml_path, message);
    }
    bind.kind = (input.path_kind)(&source);
    // Many systems have no `/etc/timezone`, and a node's file would tie the service to that node.
    if bind.kind == PathKind::Empty && bind.read_only && PORTABLE.contains(&&*source) {
        let message = format!("this machine has no {source}, so it is not mounted");
        return findings.ignore(&yaml_path, message);
    }
    bind.volume =
        volume_name(service.job.application_name(), (&source, bind.kind), input.directory);
    add(service, bind);
}

/// Adds the mount, the upload and the volume of a bind mount.
pub(crate) fn add(service: &mut Service, bind: Bind) {
    let source = bind.source.clone();
    let path = bind.target.clone();
    let content = match bind.read_only {
        true => MountSource::Content(Content::default()),
        false => bind.volume_source(),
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
        service.job.volumes.push(VolumeMount::new(&bind.volume, &path));
    }
    service.add_mount(mount);
    service.binds.push(bind);
}

/// Lists the bind mounts of all services.
pub(crate) fn list(services: &[Service]) -> Vec<Bind> {
    services.iter().flat_map(|service| service.binds.clone()).collect()
}

/// Decides which bind mounts become volumes. Runs after it is known which services are one-off jobs.
pub(crate) fn resolve_writable(services: &mut [Service], findings: &mut Findings) {
    writable_files::resolve(services, findings);
    nesting::add_inner_mounts(services);

    let binds = list(services);
    for service in services {
        let path = format!("{}.volumes", service.path());
        for bind in &service.binds.clone() {
            let Bind { source, target, .. } = bind;
            let is_written = binds.iter().any(|other| other.source == *source && !other.read_only);
            let has_inner = service.binds.iter().any(|inner| inner.parent.as_ref() == Some(target));
            match (bind.read_only, bind.kind) {
                (true, _) if is_written => volume_instead_of_copy(service, bind),
                (true, PathKind::Empty) if has_inner => volume_instead_of_copy(service, bind),
                (true, PathKind::Empty) => {
                    let message = format!(
                        "{source} does not exist or is empty; put its files there, or if it is on a \
                         node, list it under the top-level `x-synod.host_paths`"
                    );
                    findings.refuse(&path, message)
                }
                (true, _) => continue,
                (false, _) => {
                    let message = format!(
                        "{source} is writable, so it becomes a volume on one machine; if nothing \
                         writes to it, add `:ro`"
                    );
                    findings.ignore(&path, message);
                }
            }
        }
    }
}

pub(crate) fn set_source(service: &mut Service, path: &str, source: &MountSource) {
    let mounts = service.isolation().container.mounts.iter_mut();
    mounts.filter(|mount| mount.path == path).for_each(|mount| mount.source = source.clone());
}

/// Replaces the volume at `path` with a copy of the files.
pub(crate) fn copy_instead_of_volume(service: &mut Service, path: &str) {
    set_source(service, path, &MountSource::Content(Content::default()));
    service.job.volumes.retain(|volume| volume.path != path);
}

/// Makes a read-only mount show the volume to which another mount writes.
pub(crate) fn volume_instead_of_copy(service: &mut Service, bind: &Bind) {
    if bind.kind == PathKind::Empty {
        service.uploads.retain(|upload| upload.path != bind.target);
    }
    set_source(service, &bind.target, &bind.volume_source());
    service.job.volumes.push(VolumeMount::new(&bind.volume, &bind.target));
}
