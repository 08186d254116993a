//! Decides which of the project's files the jobs carry for the volumes of writable bind mounts.
//!
//! A job's spec changes only if its volume lacks the project's present files, so that a deployment without
//! edits restarts nothing.

use crate::release::stored_mount;
use crate::{PathKind, Project};
use std::collections::BTreeMap;
use synod_jobs_records::JobSnapshot;
use synod_oci::project_files::{Marker, ProjectFiles, has_same_files};
use synod_oci::{Mount, MountSource, VolumeSeed};

/// The volume of a local file or directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BindVolume {
    /// The absolute local path.
    pub source: String,
    pub name: String,
    /// The project's present files, or `None` if they are not uploaded.
    pub files: Option<ProjectFiles>,
    /// The files that the cluster's jobs carry for the volume, the oldest job's first.
    pub deployed: Vec<ProjectFiles>,
}

impl BindVolume {
    /// Returns the files to compare with the volume. A volume without a marker has got its own from the
    /// first job that has mounted it.
    pub fn proposal(&self) -> Option<ProjectFiles> {
        let seed = self.deployed.first().and_then(|first| match first.is_next_for(None) {
            true => first.seed.clone(),
            false => first.content.clone(),
        });
        Some(ProjectFiles { seed, ..self.files.clone()? })
    }

    /// Returns the files that were deployed for the volume as it is now, and that no container has merged.
    pub fn pending(&self, marker: Option<&Marker>) -> Option<&ProjectFiles> {
        self.deployed.iter().rfind(|files| files.is_next_for(marker))
    }
}

impl Project {
    /// Returns the volumes of the selected services' bind mounts. The files must have been packed.
    pub fn bind_volumes(&self, view: &JobSnapshot) -> Vec<BindVolume> {
        let mut found = BTreeMap::new();
        for service in self.selected() {
            let job = &service.job;
            for bind in &service.binds {
                let Some(volume) = job.volumes.iter().find(|it| it.path == bind.target) else {
                    continue;
                };

                let files = job.mount_at(&bind.target).and_then(Mount::project_files);
                // The file is only in its volume, as a database that Git ignores may be.
                if bind.kind == PathKind::Empty && files.iter().any(|files| files.file.is_some()) {
                    continue;
                }

                found.entry(&volume.name).or_insert_with(|| BindVolume {
                    source: bind.source.clone(),
                    name: volume.name.clone(),
                    files,
                    deployed: deployed_files(view, &volume.name),
                });
            }
        }
        found.into_values().collect()
    }

    /// Calls `change` with each bind mount of a volume, and with its deployed counterpart.
    fn change_mounts(
        &mut self,
        volume: &str,
        view: &JobSnapshot,
        change: impl Fn(&mut Mount, Option<&Mount>),
    ) {
        for service in self.services.iter_mut().filter(|service| !service.is_skipped) {
            let job = &mut service.job;
            let stored = view.jobs.get(&job.name).map(|stored| &stored.record.job.volumes);

            for mount in job.isolation.iter_mut().flat_map(|own| &mut own.container.mounts) {
                let is_meant = |it: &synod_jobs_records::VolumeMount| {
                    it.name == volume && it.path == mount.path
                };
                let is_bind = service.binds.iter().any(|bind| bind.target == mount.path);
                if !is_bind || !job.volumes.iter().any(is_meant) {
                    continue;
                }

                let was_mounted = stored.is_some_and(|volumes| volumes.iter().any(is_meant));
                let deployed = stored_mount(view, &job.name, &mount.path).filter(|_| was_mounted);
                change(mount, deployed);
            }
        }
    }

    /// Deploys no files to a directory's volume.
    pub fn keep_files(&mut self, volume: &BindVolume, view: &JobSnapshot) {
        self.change_mounts(&volume.name, view, |mount, deployed| {
            let empty = MountSource::Volume(VolumeSeed::Empty);
            mount.source = deployed.map_or(empty, |deployed| deployed.source.clone());
        });
    }

    /// Deploys the project's files to a volume. `compared` has the seed and the preferences with which they
    /// were compared with the volume, and its marker. It is `None` if nothing is known about the volume.
    pub fn deploy_files(
        &mut self,
        volume: &BindVolume,
        compared: Option<(&ProjectFiles, Option<&Marker>)>,
        view: &JobSnapshot,
    ) {
        let marker = compared.and_then(|(_, marker)| marker);
        let revisions = volume.deployed.iter().map(|files| files.revision);
        let highest = revisions.chain(marker.map(|marker| marker.revision)).max().unwrap_or(0);

        let is_enough = |deployed: &ProjectFiles| {
            let Some((proposal, marker)) = compared else { return true };
            let base = marker.map_or(&proposal.seed, |marker| &marker.content);
            has_same_files(base.as_ref(), deployed.content.as_ref())
                || deployed.is_next_for(marker) && deployed.preferences == proposal.preferences
        };

        self.change_mounts(&volume.name, view, |mount, deployed| {
            let MountSource::Volume(VolumeSeed::Project(files)) = &mut mount.source else { return };

            if let Some(deployed) = deployed {
                // An empty directory of an earlier version has no files in its spec.
                let old = deployed.project_files().unwrap_or_default();
                if has_same_files(old.content.as_ref(), files.content.as_ref()) && is_enough(&old) {
                    return mount.source = deployed.source.clone();
                }
            }

            // A directory that has never had files needs no marker.
            files.revision = highest + u64::from(highest > 0 || files.content.is_some());
            if let Some((proposal, marker)) = compared {
                files.revision = files.revision.max(u64::from(proposal.seed.is_some()));
                files.follows = Some(marker.map_or(0, |marker| marker.revision));
                files.seed = proposal.seed.clone().filter(|_| marker.is_none());
                files.preferences = proposal.preferences.clone();
            }
        });
    }
}

fn deployed_files(view: &JobSnapshot, volume: &str) -> Vec<ProjectFiles> {
    let mut jobs = Vec::from_iter(view.jobs.values());
    jobs.sort_by_key(|stored| stored.created);

    let mut found = Vec::new();
    for job in jobs.into_iter().map(|stored| &stored.record.job) {
        let mounts = job.volumes.iter().filter(|mount| mount.name == volume);
        found.extend(mounts.filter_map(|mount| job.mount_at(&mount.path)?.project_files()));
    }
    found
}
