//! Bind mounts whose directories overlap.
//!
//! The inner directory is a volume of its own, and a service that mounts the outer one also gets that
//! volume at its place. No node has to resolve a path inside a volume, where a container could have
//! put a link to the machine's files.

use crate::bind_mounts::{self, Bind};
use crate::{PathKind, Project, Service, sharing};
use std::path::Path;
use synod_jobs_records::{Job, JobSnapshot};
use synod_oci::{Mount, MountSource, VolumeSeed};

fn is_below(inner: &str, outer: &str) -> bool {
    inner != outer && Path::new(inner).starts_with(outer)
}

fn mount_paths(job: &Job) -> Vec<String> {
    let mounts = job.isolation.iter().flat_map(|own| &own.container.mounts).map(|m| &m.path);
    mounts.chain(job.volumes.iter().map(|volume| &volume.path)).cloned().collect()
}

/// Adds the inner files and directories that are written to, to each service that mounts an outer one.
pub(crate) fn add_inner_mounts(services: &mut [Service]) {
    let all = bind_mounts::list(services);
    let is_shared = |inner: &&Bind| {
        // A service must not join another's machine only for its configuration file.
        let is_configuration =
            inner.kind == PathKind::File && Mount::is_configuration_path(&inner.target);
        all.iter().filter(|bind| !bind.read_only).any(|bind| {
            bind.source == inner.source
                || !is_configuration && is_below(&inner.source, &bind.source)
        })
    };
    let shared = Vec::from_iter(all.iter().filter(is_shared));
    for service in services {
        let declared = mount_paths(&service.job);
        for outer in service.binds.clone().iter().filter(|bind| bind.kind != PathKind::File) {
            for inner in &shared {
                if !is_below(&inner.source, &outer.source) {
                    continue;
                }
                let rest = inner.source[outer.source.len()..].trim_start_matches('/');
                let target = format!("{}/{rest}", outer.target);
                let hides = |path: &String| {
                    is_below(path, &outer.target) && Path::new(&target).starts_with(path)
                };
                if declared.iter().any(hides)
                    || service.binds.iter().any(|bind| bind.target == target)
                {
                    continue;
                }
                let read_only = outer.read_only;
                let parent = Some(outer.target.clone());
                bind_mounts::add(service, Bind { target, read_only, parent, ..(*inner).clone() });
            }
        }
    }
}

/// Returns whether deployed jobs have kept the files of an inner directory in the outer one's volume.
fn has_own_files(job: &Job, inner: &Bind, view: &JobSnapshot) -> bool {
    let Some(outer) = job.volumes.iter().find(|mount| Some(&mount.path) == inner.parent.as_ref())
    else {
        return false;
    };
    let rest = &inner.target[outer.path.len()..];
    let deployed = view.jobs.values().map(|stored| &stored.record.job);
    let nests = deployed.filter_map(|other| {
        let path = other.volumes.iter().find(|mount| mount.name == outer.name)?.path.clone() + rest;
        Some(other.volumes.iter().any(|mount| mount.path == path))
    });
    view.volumes.contains_key(&outer.key(0)) && nests.max() == Some(false)
}

impl Project {
    /// Returns the inner directories whose files deployed jobs keep in volumes of their own.
    fn deployed_inner_mounts(&self, job: &Job, outer: &Bind, view: &JobSnapshot) -> Vec<Bind> {
        let Some(volume) = job.volumes.iter().find(|mount| mount.path == outer.target) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for mounts in view.jobs.values().map(|stored| &stored.record.job.volumes) {
            let Some(top) = mounts.iter().find(|mount| mount.name == volume.name) else { continue };
            for inner in mounts.iter().filter(|mount| is_below(&mount.path, &top.path)) {
                let rest = &inner.path[top.path.len()..];
                let bind = Bind::new(
                    outer.source.clone() + rest,
                    outer.target.clone() + rest,
                    outer.read_only,
                );
                let name = |kind| {
                    bind_mounts::volume_name(&self.name, (&bind.source, kind), &self.directory)
                };
                let kind = [PathKind::Empty, PathKind::File]
                    .into_iter()
                    .find(|it| name(*it) == inner.name);
                if let Some(kind) = kind.filter(|_| view.volumes.contains_key(&inner.key(0))) {
                    let parent = Some(outer.target.clone());
                    found.push(Bind { volume: inner.name.clone(), kind, parent, ..bind });
                }
            }
        }
        found
    }

    /// Keeps the inner mounts whose other service has left the file. Returns whether there are any.
    fn keep_inner_mounts(&mut self, view: &JobSnapshot) -> bool {
        let mut has_changed = false;
        for index in 0..self.services.len() {
            let Service { job, binds, .. } = &self.services[index];
            let found = binds.iter().flat_map(|outer| self.deployed_inner_mounts(job, outer, view));
            for inner in found.collect::<Vec<_>>() {
                let service = &mut self.services[index];
                if mount_paths(&service.job).contains(&inner.target) {
                    continue;
                }
                bind_mounts::add(service, inner.clone());
                if inner.read_only {
                    bind_mounts::volume_instead_of_copy(service, &inner);
                }
                // Nobody has looked at the local directory, which must not count as emptied.
                if inner.kind == PathKind::Empty {
                    let source = MountSource::Volume(VolumeSeed::Empty);
                    bind_mounts::set_source(service, &inner.target, &source);
                }
                has_changed = true;
            }
        }
        has_changed
    }

    /// Keeps existing data in sight: adds the inner mounts that have some, and leaves out those that
    /// would hide some.
    pub(crate) fn keep_nesting(&mut self, view: &JobSnapshot) {
        let mut has_changed = self.keep_inner_mounts(view);
        for service in &mut self.services {
            let hiding =
                service.binds.extract_if(.., |bind| has_own_files(&service.job, bind, view));
            for Bind { source, target, .. } in hiding.collect::<Vec<_>>() {
                service.job.volumes.retain(|volume| volume.path != target);
                service.isolation().container.mounts.retain(|mount| mount.path != target);
                service.uploads.retain(|upload| upload.path != target);
                let message = format!(
                    "{target} stays apart from {source} of the other services, because this service's \
                     volume may have files there. To hide those and share it, mount {source} at {target}"
                );
                self.findings.ignore(&format!("{}.volumes", service.path()), message);
                has_changed = true;
            }
        }
        if !has_changed {
            return;
        }
        // A directory that nobody writes to any longer is a copy again.
        let all = bind_mounts::list(&self.services);
        let is_written = |source: &String| all.iter().any(|b| b.source == *source && !b.read_only);
        for service in &mut self.services {
            service.job.volume_group.clear();
            for bind in service.binds.clone() {
                if bind.kind != PathKind::Empty && !is_written(&bind.source) {
                    bind_mounts::copy_instead_of_volume(service, &bind.target);
                }
            }
        }
        sharing::resolve(&mut self.services, &mut crate::Findings::default());
    }
}
