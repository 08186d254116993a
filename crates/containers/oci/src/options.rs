//! The settings of a container that override its image or the defaults.

use crate::Digest;
use crate::project_files::ProjectFiles;
use crate::spec::CAPABILITIES;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of mounts per container.
pub const MOUNTS_MAX: usize = 64;
/// Maximum size in bytes of the archive with one mount's content.
pub const CONTENT_BYTES_MAX: u64 = 256 << 20;
/// The range of `cpus_milli`. The kernel refuses a quota below 1 % of its period.
const CPUS_MILLI: std::ops::RangeInclusive<u64> = 10..=4_096_000;
/// The name of the only top-level entry in an archive of [`Content`].
pub const CONTENT_ENTRY: &str = "content";
/// Capabilities that may be added to the defaults. None of them gives access to the machine's files,
/// devices or other processes.
const ADDABLE_CAPABILITIES: [&str; 6] = [
    "CAP_IPC_LOCK",
    "CAP_NET_ADMIN",
    "CAP_NET_BROADCAST",
    "CAP_NET_RAW",
    "CAP_SYS_NICE",
    "CAP_SYS_PTRACE",
];
const ULIMITS: [&str; 15] = [
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];
const TMPFS_FLAGS: [&str; 8] = ["ro", "rw", "exec", "noexec", "suid", "nosuid", "nodev", "noatime"];
const TMPFS_SETTINGS: [&str; 5] = ["size", "mode", "uid", "gid", "nr_inodes"];

/// Settings of an isolated container, named as in a Compose file.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct ContainerOptions {
    /// Replaces the image's `ENTRYPOINT`. Unless it is empty, it also drops the image's `CMD`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's `WORKDIR`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// Whether the root file system is read-only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Mounts besides the job's volumes, and the options of those volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// Capabilities to add, such as `CAP_NET_ADMIN`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// Default capabilities to drop. `CAP_ALL` drops all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_drop: Vec<String>,
    /// Whether setuid programs are denied their privileges.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    /// Additional groups of the user, by name or number.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub group_add: Vec<String>,
    /// The size of `/dev/shm`, bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<u64>,
    /// Kernel parameters of the container's network namespace.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Resource limits, by names such as `nofile`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// The limit on CPU time, millicores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus_milli: Option<u64>,
    /// The limit on processes and threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids_limit: Option<u64>,
    /// Whether process 1 is an init process, which forwards signals and reaps orphans.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    /// Whether the program's standard streams are a terminal.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Whether reading stdin waits, instead of finding its end.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
}

/// A resource limit. A negative value means no limit.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ulimit {
    /// The limit in effect.
    pub soft: i64,
    /// The maximum to which a process may raise the soft limit.
    pub hard: i64,
}

/// A file, directory or file system mounted at a path in the container.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// The absolute path in the container.
    pub path: String,
    /// Whether writes fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    pub source: MountSource,
}

/// The origin of a mount's files.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum MountSource {
    /// The job's volume with the same path, and the content that initializes it if it is empty.
    Volume(VolumeSeed),
    /// A file or directory of the release. Each task gets its own copy.
    Content(Content),
    /// One of the cluster's small files, read when the task starts.
    File {
        /// Its path in the cluster.
        name: String,
        /// Its generation at deployment time, so that changing the file creates a new version of
        /// the job.
        generation: i64,
        /// Its owner and mode in the container.
        access: FileAccess,
    },
    /// A file system in memory, with these mount options.
    Tmpfs(Vec<String>),
    /// The machine's file or directory at this absolute path. Synod never creates or changes it.
    Host(String),
    /// A device of the machine, or a directory of devices.
    Device {
        /// Its absolute path on the machine.
        path: String,
        /// What the container may do with it: some of `r`, `w` and `m`.
        access: String,
    },
}

/// The initial contents of an empty volume.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum VolumeSeed {
    /// The image's files at the volume's path, as in Docker.
    Image,
    /// Nothing.
    Empty,
    /// A directory of the release, whose later changes do not reach the volume.
    Content(Content),
    /// A file or directory of the release, whose changes are merged into the volume.
    Project(Box<ProjectFiles>),
}

/// A tar archive among the registry's blobs, whose only top-level entry is [`CONTENT_ENTRY`].
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Content {
    /// The archive's digest, or `None` until the archive has been built.
    pub digest: Option<Digest>,
    /// The archive's size, bytes.
    pub size: u64,
    /// A hash of the names, modes and bytes of its files. Unlike the digest, it ignores times and
    /// owners, which differ between two checkouts of the same files.
    pub fingerprint: String,
}

/// The owner and permission bits of a file.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileAccess {
    /// The owner's user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
}

impl Mount {
    /// Returns the archive that this mount needs, if any.
    pub fn content(&self) -> Option<&Content> {
        match &self.source {
            MountSource::Content(content) | MountSource::Volume(VolumeSeed::Content(content)) => {
                Some(content)
            }
            MountSource::Volume(VolumeSeed::Project(files)) => files.content.as_ref(),
            _ => None,
        }
    }

    /// Mutable version of [`Mount::content`].
    pub fn content_mut(&mut self) -> Option<&mut Content> {
        match &mut self.source {
            MountSource::Content(content) | MountSource::Volume(VolumeSeed::Content(content)) => {
                Some(content)
            }
            MountSource::Volume(VolumeSeed::Project(files)) => files.content.as_mut(),
            _ => None,
        }
    }

    /// Returns the files that the project has for this mount's volume, if any.
    pub fn project_files(&self) -> Option<ProjectFiles> {
        match &self.source {
            MountSource::Volume(VolumeSeed::Project(files)) => Some((**files).clone()),
            MountSource::Volume(VolumeSeed::Content(content)) => {
                Some(ProjectFiles { content: Some(content.clone()), ..ProjectFiles::default() })
            }
            _ => None,
        }
    }

    /// Returns the name of the file in its volume, if only that file is mounted.
    pub fn volume_file(&self) -> Option<&str> {
        match &self.source {
            MountSource::Volume(VolumeSeed::Project(files)) => files.file.as_deref(),
            _ => None,
        }
    }

    /// Returns whether a path in a container is where programs keep their configuration.
    pub fn is_configuration_path(path: &str) -> bool {
        path.starts_with("/etc/") || path.starts_with("/usr/local/etc/")
    }

    /// Returns whether the mount is a configuration file that is kept in a volume.
    pub fn is_configuration_file(&self) -> bool {
        self.volume_file().is_some() && Mount::is_configuration_path(&self.path)
    }

    /// Returns the path on the machine, if the mount is one of the machine's files or devices.
    pub fn host_path(&self) -> Option<&str> {
        match &self.source {
            MountSource::Host(path) | MountSource::Device { path, .. } => Some(path),
            _ => None,
        }
    }

    fn validate(&self) -> Result<(), String> {
        let is_name = |part: &str| !["", ".", ".."].contains(&part);
        let is_normal = |path: &str| {
            path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_name))
                && !path.contains(char::is_control)
        };
        let path = self.path.as_str();
        let mut paths = self.host_path().filter(|source| *source != "/").into_iter().chain([path]);
        if let Some(path) = paths.find(|path| !is_normal(path)) {
            return Err(format!(
                "mount {path:?}: expected an absolute path such as /data, without control \
                 characters or empty, `.` or `..` components"
            ));
        }
        if self.volume_file().is_some_and(|name| !is_name(name) || name.contains('/')) {
            return Err(format!("mount {path}: the file in its volume needs a plain name"));
        }
        if self.content().is_some_and(|content| content.size > CONTENT_BYTES_MAX) {
            return Err(format!("mount {path}: the size exceeds {} MiB", CONTENT_BYTES_MAX >> 20));
        }
        let is_known = |option: &&String| match option.split_once('=') {
            Some((name, value)) => {
                TMPFS_SETTINGS.contains(&name)
                    && value.chars().all(|c| c.is_ascii_alphanumeric() || c == '%')
            }
            None => TMPFS_FLAGS.contains(&option.as_str()),
        };
        match &self.source {
            MountSource::Tmpfs(options) => match options.iter().find(|option| !is_known(option)) {
                Some(option) => Err(format!("tmpfs {path}: unsupported option {option:?}")),
                None => Ok(()),
            },
            MountSource::File { access, .. } if access.mode > 0o777 => {
                Err(format!("mount {path}: the mode must be at most 0777"))
            }
            MountSource::Device { access, .. }
                if !(1..=3).contains(&access.len()) || access.contains(|c| !"rwm".contains(c)) =>
            {
                Err(format!("device {path}: the permissions must be some of r, w and m"))
            }
            _ => Ok(()),
        }
    }
}

impl ContainerOptions {
    /// Returns whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == ContainerOptions::default()
    }

    /// Returns the names of the cluster's files that are mounted.
    pub fn files(&self) -> impl Iterator<Item = &String> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::File { name, .. } => Some(name),
            _ => None,
        })
    }

    /// Returns whether a capability such as `CAP_NET_ADMIN` may be in `cap_add`.
    pub fn may_add(capability: &str) -> bool {
        ADDABLE_CAPABILITIES.contains(&capability) || CAPABILITIES.contains(&capability)
    }

    /// Returns whether Docker gives every container this capability.
    pub fn is_default_in_docker(capability: &str) -> bool {
        capability == "CAP_NET_RAW" || CAPABILITIES.contains(&capability)
    }

    /// Validates the settings. Errors are user-facing messages.
    pub fn validate(&self) -> Result<(), String> {
        if self.mounts.len() > MOUNTS_MAX {
            return Err(format!("a container can have at most {MOUNTS_MAX} mounts"));
        }
        for (index, mount) in self.mounts.iter().enumerate() {
            mount.validate()?;
            if self.mounts[..index].iter().any(|other| other.path == mount.path) {
                return Err(format!("mount {}: duplicate mount path", mount.path));
            }
        }
        if self.cpus_milli.is_some_and(|milli| !CPUS_MILLI.contains(&milli)) {
            return Err("cpus: the limit must be 0.01 to 4096".into());
        }
        if self.pids_limit == Some(0) {
            return Err("pids_limit: the limit must be at least 1".into());
        }
        if let Some(dir) = self.working_dir.as_ref().filter(|dir| !dir.starts_with('/')) {
            return Err(format!("working_dir {dir:?}: expected an absolute path"));
        }
        if let Some(name) = self.cap_add.iter().find(|name| !ContainerOptions::may_add(name)) {
            return Err(format!(
                "adding the Linux capability {name:?} to a container is not allowed"
            ));
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let is_network = |name: &&String| name.starts_with("net.") && name.chars().all(is_plain);
        if let Some(name) = self.sysctls.keys().find(|name| !is_network(name)) {
            return Err(format!("sysctl {name:?}: only sysctls under `net.` can be set"));
        }
        match self.ulimits.keys().find(|name| !ULIMITS.contains(&name.as_str())) {
            Some(name) => Err(format!("unknown ulimit {name:?}")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn options_that_break_container_isolation_are_rejected() {
        let tmpfs = |path: &str, option: &str| json!({ "mounts": [{ "path": path, "source": { "tmpfs": [option] } }] });
        let validate = |options: serde_json::Value| {
            serde_json::from_value::<ContainerOptions>(options).expect("known fields").validate()
        };
        assert_eq!(validate(tmpfs("/run", "size=64m")), Ok(()));
        for (options, wanted) in [
            (tmpfs("/run", "bind"), "unsupported option"),
            (tmpfs("/run", "size=1,dev"), "unsupported option"),
            (tmpfs("/a/../b", "rw"), "absolute path"),
            (tmpfs("/", "rw"), "absolute path"),
            (json!({ "cap_add": ["CAP_SYS_ADMIN"] }), "to a container is not allowed"),
            (json!({ "sysctls": { "vm.swappiness": "0" } }), "under `net.`"),
            (json!({ "working_dir": "app" }), "absolute path"),
        ] {
            let error = validate(options).expect_err(wanted);
            assert!(error.contains(wanted), "{error}");
        }
    }
}
