//! The volumes that the file does not name: those of writable directories, and anonymous ones.

use crate::volumes::Declared;
use crate::{PathKind, Project, Service};
use std::collections::BTreeMap;
use synod_jobs_records::VolumeMount;
use synod_oci::{MountSource, VolumeSeed};

/// A local directory that has files, and that becomes one volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Directory {
    /// Its absolute path.
    pub source: String,
    /// The name of its volume.
    pub volume: String,
}

impl Service {
    /// Returns whether all instances use the same directory for this mount.
    fn has_one_copy(&self, mount: &VolumeMount) -> bool {
        mount.shared || self.job.count == 1
    }

    /// Deploys no files to a volume. A single file is still uploaded, as the base of later edits.
    fn drop_seed(&mut self, volume: &str) {
        let mounts = self.job.volumes.iter().filter(|mount| mount.name == volume);
        let mounts = mounts.filter(|mount| self.has_one_copy(mount));
        let mut paths = Vec::from_iter(mounts.map(|mount| mount.path.clone()));

        for mount in &mut self.isolation().container.mounts {
            if !paths.contains(&mount.path) || mount.content().is_none() {
                continue;
            }

            match &mut mount.source {
                MountSource::Volume(VolumeSeed::Project(files)) if files.file.is_some() => {
                    files.revision = 0;
                    paths.retain(|path| *path != mount.path);
                }
                source => *source = MountSource::Volume(VolumeSeed::Empty),
            }
        }
        self.uploads.retain(|upload| !paths.contains(&upload.path));
    }
}

fn smaller(first: Option<u64>, second: Option<u64>) -> Option<u64> {
    first.into_iter().chain(second).min()
}

impl Project {
    /// Returns the directories of the selected services.
    pub fn directories(&self) -> Vec<Directory> {
        let mut found: BTreeMap<&str, Directory> = BTreeMap::new();
        for service in self.selected() {
            let job = &service.job;
            for bind in service.binds.iter().filter(|bind| bind.kind == PathKind::Directory) {
                let volume = job.volumes.iter().find(|volume| volume.path == bind.target);
                let Some(volume) = volume.filter(|volume| service.has_one_copy(volume)) else {
                    continue;
                };

                found.entry(&volume.name).or_insert_with(|| Directory {
                    source: bind.source.clone(),
                    volume: volume.name.clone(),
                });
            }
        }
        found.into_values().collect()
    }

    /// Notes that a volume has its data, or gets it from the caller before the release.
    pub fn expect_volume(&mut self, name: &str) {
        let declared = self.volumes.values_mut().filter(|volume| volume.name == name);
        declared.for_each(|volume| volume.is_external = false);
        self.services.iter_mut().for_each(|service| service.drop_seed(name));
    }

    /// Gives each volume the size and the standby of the top-level entry that has its name, and
    /// refuses the entries whose settings reach no volume.
    pub(crate) fn apply_volume_settings(&mut self) {
        let has_settings = |volume: &Declared| volume.limit.or(volume.standby_ms).is_some();
        let mut unused = Vec::new();

        for (key, declared) in self.volumes.iter().filter(|(_, declared)| has_settings(declared)) {
            // The name of an anonymous volume lacks the application's prefix, so a key may be a whole name.
            let is_whole_name = self.volumes.values().all(|other| other.name != *key);
            let is_meant = |name: &str| name == declared.name || is_whole_name && name == key;

            let services = self.services.iter_mut().chain(&mut self.idle);
            let mounts = services.flat_map(|service| &mut service.job.volumes);
            let mounts = Vec::from_iter(mounts.filter(|mount| is_meant(&mount.name)));
            unused.extend(mounts.is_empty().then_some(key));
            for mount in mounts {
                mount.limit = smaller(mount.limit, declared.limit);
                mount.standby_ms = smaller(mount.standby_ms, declared.standby_ms);
                mount.max_loss_ms = smaller(mount.max_loss_ms, declared.max_loss_ms);
            }
        }

        let prefix = format!("{}_", self.name);
        let mut message =
            "no service mounts this volume, so its settings have no effect".to_owned();
        for Directory { source, volume } in self.directories() {
            let key = volume.strip_prefix(&prefix).unwrap_or(&volume);
            message += &format!("; the volume of {source} is {key}");
        }
        for key in unused {
            let path = format!("volumes.{key}.x-synod");

            // The volume may be that of an inactive profile, or of an image that is not known yet.
            if !self.disabled_jobs.is_empty() || key.starts_with(&format!("{}-", self.name)) {
                self.findings.ignore(&path, message.clone());
            } else {
                self.findings.refuse(&path, message.clone());
            }
        }
    }
}
