//! The volumes that a job asks for.

use crate::{Job, VolumeKey};
use serde::{Deserialize, Serialize};
use synod_jobs_placement::validate_name;
use synod_oci::Mount;

/// Maximum volumes per job.
const VOLUMES_MAX: usize = 32;
/// Maximum names in [`Job::volume_group`].
const GROUP_MAX: usize = 200;
/// The smallest limit on a volume's size, bytes.
const LIMIT_MIN: u64 = 1 << 20;
/// Maximum length of a mount path, bytes.
const PATH_MAX: usize = 255;

/// A local volume of a job. Unless it is shared, the job *owns* it, and each instance gets a directory
/// of its own under this name.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeMount {
    /// The volume's name, unique in the cluster.
    pub name: String,
    /// With an image, the absolute path of the mount. Otherwise the name of a link in the task's
    /// working directory, or empty for no link.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// The file or directory in the volume that a container mounts, or empty for the whole volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subpath: String,
    /// Whether all tasks mount the directory of instance 0, together with the other jobs of the
    /// application that mount it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// The size in bytes above which the tasks that add to the volume are killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// The interval at which the volume, and those tied to it, are copied to a standby on another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_ms: Option<u64>,
    /// The longest period of writes that the standby may lack if it takes over by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss_ms: Option<u64>,
}

impl VolumeMount {
    /// Creates the mount of a volume that the job owns.
    pub fn new(name: impl Into<String>, path: impl Into<String>) -> VolumeMount {
        VolumeMount { name: name.into(), path: path.into(), ..VolumeMount::default() }
    }

    /// Returns the volume that a task mounts.
    pub fn key(&self, task: u32) -> VolumeKey {
        (self.name.clone(), if self.shared { 0 } else { task })
    }

    /// Returns the name of the environment variable that holds the volume's directory.
    pub fn variable(&self) -> String {
        let to_env_char =
            |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        format!("SYNOD_VOLUME_{}", self.name.chars().map(to_env_char).collect::<String>())
    }

    fn validate(&self, in_image: bool) -> Result<(), String> {
        let VolumeMount { name, path, .. } = self;
        validate_name("volume", name)?;
        if self.limit.is_some_and(|limit| limit < LIMIT_MIN) {
            return Err(format!("volume {name}: its size must be at least 1MiB"));
        }
        let is_file_name = |part: &str| !["", ".", ".."].contains(&part) && !part.contains('/');
        if path.len() > PATH_MAX || path.contains(|c: char| c.is_control() || c == ':') {
            return Err(format!(
                "volume {name}: the path must not exceed {PATH_MAX} bytes or contain \
                 ':' or control characters; options such as :ro are not supported"
            ));
        }
        if !self.subpath.is_empty() {
            let subpath = &self.subpath;
            if !in_image
                || subpath.contains(char::is_control)
                || !subpath.split('/').all(is_file_name)
            {
                return Err(format!(
                    "volume {name}: the subpath {subpath:?} must be a relative path inside the volume of a container"
                ));
            }
        }
        let is_absolute =
            |rest: &str| rest.strip_suffix('/').unwrap_or(rest).split('/').all(is_file_name);
        if in_image && !path.strip_prefix('/').is_some_and(is_absolute) {
            return Err(format!(
                "volume {name}: a job with an image needs an absolute mount path, such as {name}:/data"
            ));
        }
        if !in_image && !path.is_empty() && !is_file_name(path) {
            return Err(format!(
                "volume {name}: only a job with an image can mount a volume at \
                 {path}. Use `--volume {name}` and read the directory from ${}, or \
                 `--volume {name}:data` for a link named data in the working directory",
                self.variable()
            ));
        }
        Ok(())
    }
}

impl Job {
    /// Returns the mounts that are not shared.
    pub fn own_volumes(&self) -> impl Iterator<Item = &VolumeMount> {
        self.volumes.iter().filter(|mount| !mount.shared)
    }

    pub fn owns_volumes(&self) -> bool {
        self.own_volumes().next().is_some()
    }

    /// Returns the volumes that one instance owns.
    pub fn volume_keys(&self, instance: u32) -> impl Iterator<Item = VolumeKey> {
        self.own_volumes().map(move |mount| mount.key(instance))
    }

    /// Returns the volumes that one task owns or shares.
    pub fn mounted_keys(&self, task: u32) -> impl Iterator<Item = VolumeKey> {
        self.volumes.iter().map(move |mount| mount.key(task))
    }

    /// Returns the volumes that must be on a task's node: those that it mounts, and its group's.
    pub fn colocated_keys(&self, task: u32) -> impl Iterator<Item = VolumeKey> {
        self.mounted_keys(task).chain(self.volume_group.iter().map(|name| (name.clone(), 0)))
    }

    /// Returns whether the job's tasks must run with those of other jobs, or with each other.
    pub fn shares_volumes(&self) -> bool {
        self.volumes.iter().any(|mount| mount.shared) || !self.volume_group.is_empty()
    }

    /// Returns the settings of the mount at a path in the container. A plain volume has none.
    pub fn mount_at(&self, path: &str) -> Option<&Mount> {
        self.isolation.as_ref()?.container.mounts.iter().find(|mount| mount.path == path)
    }

    /// Returns whether a task's container mounts this volume read-only.
    pub fn is_read_only(&self, volume: &VolumeMount) -> bool {
        self.mount_at(&volume.path).is_some_and(|mount| mount.read_only)
    }

    /// Returns a volume that both jobs can write to.
    pub fn volume_written_with(&self, other: &Job) -> Option<&str> {
        let writes = |job: &Job, name: &str| {
            job.volumes.iter().any(|mount| mount.name == name && !job.is_read_only(mount))
        };
        let mut names = self.volumes.iter().map(|mount| mount.name.as_str());
        names.find(|name| writes(self, name) && writes(other, name))
    }

    pub(crate) fn validate_volumes(&self) -> Result<(), String> {
        self.validate_standbys()?;
        self.validate_failover()?;
        if self.owns_volumes() && (!self.is_service || self.scaling.is_some()) {
            return Err("only a service with a fixed number of instances can have volumes".into());
        }
        if self.gang && !self.volumes.is_empty() {
            return Err("tasks that start together cannot have volumes".into());
        }
        if self.volume_group.len() > if self.volumes.is_empty() { 0 } else { GROUP_MAX } {
            return Err(format!("a volume group needs a volume, and at most {GROUP_MAX} names"));
        }
        self.volume_group.iter().try_for_each(|name| validate_name("volume", name))?;
        if self.volumes.len() > VOLUMES_MAX {
            return Err(format!("a service can have at most {VOLUMES_MAX} volumes"));
        }
        for (index, mount) in self.volumes.iter().enumerate() {
            mount.validate(self.image.is_some())?;
            let clashes = |other: &VolumeMount| {
                let is_second_mount = other.name == mount.name && mount.shared;
                other.variable() == mount.variable() && !is_second_mount
                    || !mount.path.is_empty() && other.path == mount.path
            };
            if self.volumes[..index].iter().any(clashes) {
                return Err(format!("volume {}: duplicate name or path", mount.name));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_take_absolute_paths_and_programs_take_link_names() {
        let accepts =
            |path: &str, in_image: bool| VolumeMount::new("db", path).validate(in_image).is_ok();
        assert!(accepts("/var/lib/db", true) && accepts("/data/", true));
        assert!(accepts("", false) && accepts("data", false));
        for path in ["", "/", "data", "/a/../b", "/a:ro", "/a\n"] {
            assert!(!accepts(path, true), "{path:?}");
        }
        for path in ["/data", "a/b", ".."] {
            assert!(!accepts(path, false), "{path:?}");
        }
    }
}
