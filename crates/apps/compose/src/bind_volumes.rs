//! Decides which of the project's files the jobs carry for the volumes of writable bind mounts.
//!
//! A job's spec changes only if its volume lacks the project's present files, so that a deployment without
//! edits restarts nothing.

use crate::release::stored_mount;
use crate::{PathKind, Project};
use std::collections::BTreeMap;
use synod_jobs_records::{JobSnapshot, VolumeRecord};
use synod_oci::project_files::{Marker, Merge, ProjectFiles, has_same_files};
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

    /// Returns whether it is a directory that was streamed, imported or adopted, and whose files no release
    /// knows.
    pub(crate) fn lacks_base(&self) -> bool {
        self.deployed.is_empty() && self.files.as_ref().is_none_or(|files| files.file.is_none())
    }

    /// Returns whether it is a single file that has had no edit since it came from Docker.
    pub(crate) fn is_adopted_file(&self) -> bool {
        let is_adopted = |files: &ProjectFiles| files.file.is_some() && files.revision == 0;
        !self.deployed.is_empty() && self.deployed.iter().all(is_adopted)
    }

    /// Returns whether only their times tell which of the local files the user has edited.
    pub fn needs_times(&self) -> bool {
        self.files.is_none() || self.lacks_base() || self.is_adopted_file()
    }

    /// Returns a time at which the local files were those of the volume. A copy from Docker ends after the
    /// volume's creation, and before the first version of its services.
    pub fn filled_ms(&self, volume: &VolumeRecord, view: &JobSnapshot) -> u64 {
        let created_ms = if volume.origin_ms > 0 { volume.origin_ms } else { volume.created_ms };

        let mut times = Vec::new();
        for record in view.jobs.values().map(|stored| &stored.record) {
            if record.job.volumes.iter().any(|mount| mount.name == self.name) {
                let past = record.rollout.past.iter().flat_map(|version| &version.origin);
                times.extend(past.chain(&record.rollout.origin).map(|origin| origin.at_ms));
                times.push(record.submitted_ms);
            }
        }

        // Earlier versions belong to an attempt that has failed.
        times.into_iter().filter(|at_ms| *at_ms >= created_ms).min().unwrap_or(created_ms)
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

    /// Deploys no files to a volume.
    pub(crate) fn keep_files(&mut self, volume: &BindVolume, view: &JobSnapshot) {
        let file = volume.deployed.first().filter(|files| files.file.is_some());
        let seed = file.map_or(VolumeSeed::Empty, |it| VolumeSeed::Project(Box::new(it.clone())));

        self.change_mounts(&volume.name, view, |mount, deployed| {
            let new = MountSource::Volume(seed.clone());
            mount.source = deployed.map_or(new, |deployed| deployed.source.clone());
        });
    }

    /// Deploys the project's files to a volume. `compared` has the seed and the preferences with which they
    /// were compared with the volume, its marker, and the result. It is `None` if nothing is known about the
    /// volume.
    pub fn deploy_files(
        &mut self,
        volume: &BindVolume,
        compared: Option<(&ProjectFiles, Option<&Marker>, &Merge)>,
        view: &JobSnapshot,
    ) {
        let marker = compared.and_then(|(_, marker, _)| marker);
        let revisions = volume.deployed.iter().map(|files| files.revision);
        let highest = revisions.chain(marker.map(|marker| marker.revision)).max().unwrap_or(0);

        let is_enough = |deployed: &ProjectFiles| {
            let Some((proposal, marker, merge)) = compared else { return true };
            let base = marker.map_or(&proposal.seed, |marker| &marker.content);
            has_same_files(base.as_ref(), deployed.content.as_ref()) && merge.changes.is_empty()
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
            if let Some((proposal, marker, _)) = compared {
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
