//! The volumes that a job asks for.

use crate::Job;
use serde::{Deserialize, Serialize};
use synod_jobs_placement::validate_name;

/// Maximum volumes per job.
const VOLUMES_MAX: usize = 8;
/// Maximum length of a mount path, bytes.
const PATH_MAX: usize = 255;

/// A local volume of a service. Each instance gets a directory of its own under this name.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeMount {
    /// The volume's name, unique in the cluster.
    pub name: String,
    /// With an image, the absolute path of the mount. Otherwise the name of a link in the task's
    /// working directory, or empty for no link.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
}

impl VolumeMount {
    /// Returns the name of the environment variable that holds the volume's directory.
    pub fn variable(&self) -> String {
        let to_env_char =
            |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        format!("SYNOD_VOLUME_{}", self.name.chars().map(to_env_char).collect::<String>())
    }

    fn validate(&self, in_image: bool) -> Result<(), String> {
        let VolumeMount { name, path } = self;
        validate_name("volume", name)?;
        let is_file_name = |part: &str| !["", ".", ".."].contains(&part) && !part.contains('/');
        if path.len() > PATH_MAX || path.contains(|c: char| c.is_control() || c == ':') {
            return Err(format!(
                "volume {name}: the path must not exceed {PATH_MAX} bytes or contain \
                 ':' or control characters; options such as :ro are not supported"
            ));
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
    pub(crate) fn validate_volumes(&self) -> Result<(), String> {
        if self.volumes.is_empty() {
            return Ok(());
        }
        if !self.is_service || self.scaling.is_some() {
            return Err("only a service with a fixed number of instances can have volumes".into());
        }
        if self.volumes.len() > VOLUMES_MAX {
            return Err(format!("a service can have at most {VOLUMES_MAX} volumes"));
        }
        for (index, mount) in self.volumes.iter().enumerate() {
            mount.validate(self.image.is_some())?;
            let clashes = |other: &VolumeMount| {
                other.variable() == mount.variable()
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
        let accepts = |path: &str, in_image: bool| {
            VolumeMount { name: "db".into(), path: path.into() }.validate(in_image).is_ok()
        };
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
