//! The OCI runtime spec (`config.json`) for runc and crun. Containers get Docker's default
//! privileges. They share the host's network and UTS namespaces unless they are isolated.

use crate::{ContainerOptions, FileAccess, User, apparmor, seccomp};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Docker's default capabilities without `NET_RAW`, which would allow sniffing the host network.
pub(crate) const CAPABILITIES: [&str; 13] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];
/// Paths hidden from the container.
const MASKED: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READ_ONLY: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
/// The destination, type and options of each standard mount.
const MOUNTS: [(&str, &str, &[&str]); 6] = [
    ("/proc", "proc", &["nosuid", "noexec", "nodev"]),
    ("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
    (
        "/dev/pts",
        "devpts",
        &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
    ),
    ("/sys", "sysfs", &["nosuid", "noexec", "nodev", "ro"]),
    ("/sys/fs/cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", "ro"]),
    ("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
];
/// Docker's default size of `/dev/shm`, bytes.
const SHM_BYTES: u64 = 64 << 20;

/// The settings of a container with UTS and network namespaces of its own.
#[derive(Clone, Debug)]
pub struct Namespaces {
    /// The container's host name.
    pub hostname: String,
    /// The path of the network namespace to join, or `None` to stay in the machine's.
    pub network: Option<String>,
}

/// A device node that the runtime creates in the container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceNode {
    /// Its path in the container.
    pub path: String,
    /// Whether it is a block device, and not a character device.
    pub is_block: bool,
    /// Its major and minor number.
    pub number: (u32, u32),
    /// Its owner and mode.
    pub file: FileAccess,
    /// What the container may do with it: some of `r`, `w` and `m`.
    pub access: String,
}

impl DeviceNode {
    /// Returns the node, and the cgroup rule that allows its use.
    fn to_json(&self) -> (Value, Value) {
        let DeviceNode { path, is_block, number: (major, minor), file, access } = self;
        let (kind, FileAccess { uid, gid, mode }) = (if *is_block { "b" } else { "c" }, file);
        (
            json!({ "path": path, "type": kind, "major": major, "minor": minor, "fileMode": mode, "uid": uid, "gid": gid }),
            json!({ "allow": true, "type": kind, "major": major, "minor": minor, "access": access }),
        )
    }
}

/// The parameters of a container.
#[derive(Clone, Debug)]
pub struct RuntimeSpec {
    /// The root file system directory.
    pub root: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The container's own namespaces, if it is isolated.
    pub namespaces: Option<Namespaces>,
    /// The environment variables.
    pub env: BTreeMap<String, String>,
    /// The working directory.
    pub working_dir: String,
    /// The user to run as.
    pub user: User,
    /// The cgroup path: absolute, or relative to the runtime's cgroup. With `None`, the container
    /// stays in the runtime's cgroup, where nothing limits its access to devices.
    pub cgroup: Option<String>,
    /// Whether the container sees its own cgroup as the root. Programs look for their limits there.
    /// As in Docker, this is for cgroup v2: with v1, the runtime's mounts have the same effect.
    pub cgroup_namespace: bool,
    /// Whether the machine has loaded [`apparmor::PROFILE`].
    pub has_apparmor: bool,
    /// The paths to hide, besides those that every machine has.
    pub masked_paths: Vec<String>,
    /// Mounts besides the standard ones. If two have the same path, the later one shadows the
    /// earlier.
    pub mounts: Vec<RuntimeMount>,
    /// Devices besides the standard ones.
    pub devices: Vec<DeviceNode>,
    /// Privileges and limits. Its `mounts`, `entrypoint`, `working_dir` and `group_add` are not read,
    /// since the other fields already reflect them.
    pub options: ContainerOptions,
}

/// A mount, as the runtime performs it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RuntimeMount {
    path: String,
    kind: &'static str,
    source: String,
    options: Vec<String>,
}

impl RuntimeMount {
    /// Bind-mounts the host file or directory `source` at `path` in the container.
    pub fn bind(source: String, path: &str, read_only: bool) -> RuntimeMount {
        let options = ["rbind", if read_only { "ro" } else { "rw" }, "rprivate", "nodev"];
        let options = options.map(str::to_owned).into();
        RuntimeMount { path: path.into(), kind: "bind", source, options }
    }

    /// Mounts a tmpfs at `path` with Docker's default options, followed by `overrides`.
    pub fn tmpfs(path: &str, overrides: &[String]) -> RuntimeMount {
        let defaults = ["nosuid", "noexec", "nodev"].map(str::to_owned);
        let options = defaults.into_iter().chain(overrides.iter().cloned()).collect();
        RuntimeMount { path: path.into(), kind: "tmpfs", source: "tmpfs".into(), options }
    }

    fn to_json(&self) -> Value {
        let RuntimeMount { path, kind, source, options } = self;
        json!({ "destination": path, "type": kind, "source": source, "options": options })
    }
}

impl RuntimeSpec {
    fn capabilities(&self) -> BTreeSet<&str> {
        let ContainerOptions { cap_add, cap_drop, .. } = &self.options;
        let mut capabilities = BTreeSet::from(CAPABILITIES);
        capabilities.extend(self.namespaces.as_ref().map(|_| "CAP_NET_RAW"));
        capabilities
            .retain(|name| !cap_drop.iter().any(|dropped| dropped == name || dropped == "CAP_ALL"));
        capabilities.extend(cap_add.iter().map(String::as_str));
        if self.cgroup.is_none() {
            capabilities.remove("CAP_MKNOD");
        }
        capabilities
    }

    fn all_mounts(&self) -> Vec<Value> {
        let standard = |(path, kind, options): &(&str, &str, &[&str])| json!({ "destination": path, "type": kind, "source": kind, "options": options });
        let size = format!("size={}", self.options.shm_size.unwrap_or(SHM_BYTES));
        let shm = RuntimeMount::tmpfs("/dev/shm", &["mode=1777".into(), size]);
        let mut task_mounts: Vec<&RuntimeMount> = [&shm].into_iter().chain(&self.mounts).collect();
        // Order parent mounts before the mounts nested in them.
        task_mounts.sort_by_key(|mount| mount.path.trim_end_matches('/').matches('/').count());
        MOUNTS
            .iter()
            .map(standard)
            .chain(task_mounts.into_iter().map(RuntimeMount::to_json))
            .collect()
    }

    fn all_namespaces(&self) -> Vec<Value> {
        let create = |kind: &str| json!({ "type": kind });
        let mut all = vec![create("mount"), create("ipc"), create("pid")];
        if let Some(Namespaces { network, .. }) = &self.namespaces {
            all.push(create("uts"));
            all.extend(network.iter().map(|path| json!({ "type": "network", "path": path })));
        }
        all.extend(self.cgroup_namespace.then(|| create("cgroup")));
        all
    }

    /// Returns the contents of `config.json`.
    pub fn to_json(&self) -> Value {
        let env = self.env.iter().map(|(name, value)| format!("{name}={value}"));
        let User { uid, gid, groups, .. } = &self.user;
        // Otherwise a setgid program could shed the primary group, and with it a denial for that group.
        let groups: BTreeSet<&u32> = groups.iter().chain([gid]).collect();
        let capabilities = self.capabilities();
        let rlimit_value = |limit: i64| u64::try_from(limit).unwrap_or(u64::MAX);
        let rlimits = self.options.ulimits.iter().map(|(name, limit)| {
            let kind = format!("RLIMIT_{}", name.to_ascii_uppercase());
            json!({ "type": kind, "soft": rlimit_value(limit.soft), "hard": rlimit_value(limit.hard) })
        });
        let masked = MASKED.into_iter().chain(self.masked_paths.iter().map(String::as_str));
        let mut document = json!({
            "ociVersion": "1.0.2",
            "process": {
                "terminal": self.options.tty,
                "user": { "uid": uid, "gid": gid, "additionalGids": groups },
                "args": self.command,
                "env": env.collect::<Vec<_>>(),
                "cwd": self.working_dir,
                "capabilities": {
                    "bounding": capabilities,
                    "effective": capabilities,
                    "permitted": capabilities,
                },
                "rlimits": rlimits.collect::<Vec<_>>(),
                "noNewPrivileges": self.options.no_new_privileges,
            },
            "root": { "path": self.root, "readonly": self.options.read_only },
            "mounts": self.all_mounts(),
            "linux": {
                "namespaces": self.all_namespaces(),
                "maskedPaths": masked.collect::<Vec<_>>(),
                "readonlyPaths": READ_ONLY,
                "seccomp": seccomp::profile(&self.options.cap_add),
            },
        });
        if self.has_apparmor {
            document["process"]["apparmorProfile"] = json!(apparmor::NAME);
        }
        let (nodes, mut rules): (Vec<_>, Vec<_>) =
            self.devices.iter().map(DeviceNode::to_json).unzip();
        document["linux"]["devices"] = json!(nodes);
        if let Some(cgroup) = &self.cgroup {
            document["linux"]["cgroupsPath"] = json!(cgroup);
            // Runtimes add the default devices.
            rules.insert(0, json!({ "allow": false, "access": "rwm" }));
            document["linux"]["resources"] = json!({ "devices": rules });
        }
        if let Some(Namespaces { hostname, .. }) = &self.namespaces {
            document["hostname"] = json!(hostname);
        }
        if self.namespaces.as_ref().is_some_and(|own| own.network.is_some()) {
            let mut sysctls = self.options.sysctls.clone();
            // Images whose user is not root expect to listen on port 80 and to ping, as under Docker.
            sysctls.entry("net.ipv4.ip_unprivileged_port_start".into()).or_insert("0".into());
            sysctls.entry("net.ipv4.ping_group_range".into()).or_insert("0 2147483647".into());
            document["linux"]["sysctl"] = json!(sysctls);
        }
        document
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> RuntimeSpec {
        RuntimeSpec {
            root: "/images/a".into(),
            command: vec!["httpd".into()],
            namespaces: None,
            env: [("PORT".into(), "80".into())].into(),
            working_dir: "/srv".into(),
            user: User { uid: 33, gid: 34, groups: vec![40], home: "/srv".into() },
            cgroup: Some("jobs/web.0.7".into()),
            cgroup_namespace: false,
            has_apparmor: false,
            masked_paths: Vec::new(),
            mounts: Vec::new(),
            devices: Vec::new(),
            options: ContainerOptions::default(),
        }
    }

    #[test]
    fn container_shares_the_host_network_unless_isolated() {
        let document = spec().to_json();
        let namespaces = document["linux"]["namespaces"].to_string();
        assert!(!namespaces.contains("network") && namespaces.contains("pid"), "{namespaces}");
        assert_eq!(document["process"]["env"], json!(["PORT=80"]));
        assert_eq!(document["process"]["user"]["additionalGids"], json!([34, 40]));
        assert_eq!(document["linux"]["cgroupsPath"], "jobs/web.0.7");

        let namespaces =
            Some(Namespaces { hostname: "web-0".into(), network: Some("/b/netns".into()) });
        let isolated = RuntimeSpec { namespaces, ..spec() }.to_json();
        assert_eq!(isolated["hostname"], "web-0");
        assert_eq!(isolated["linux"]["namespaces"][2]["type"], "pid");
        assert_eq!(isolated["linux"]["namespaces"][4]["path"], "/b/netns");
    }

    #[test]
    fn cgroup_namespace_does_not_depend_on_isolation() {
        let isolated = Namespaces { hostname: "web-0".into(), network: Some("/b/netns".into()) };
        for namespaces in [None, Some(isolated)] {
            for cgroup_namespace in [false, true] {
                let spec =
                    RuntimeSpec { namespaces: namespaces.clone(), cgroup_namespace, ..spec() };
                let listed = spec.to_json()["linux"]["namespaces"].to_string();
                assert_eq!(listed.contains("cgroup"), cgroup_namespace, "{listed}");
            }
        }
    }

    #[test]
    fn nested_mounts_come_after_their_parents() {
        let mounts = vec![
            RuntimeMount::bind("/volumes/modules".into(), "/app/lib/modules", false),
            RuntimeMount::bind("/bundle/0".into(), "/app", true),
        ];
        let all_mounts = RuntimeSpec { mounts, ..spec() }.all_mounts();
        let destinations: Vec<&Value> =
            all_mounts[MOUNTS.len()..].iter().map(|mount| &mount["destination"]).collect();
        assert_eq!(json!(destinations), json!(["/app", "/dev/shm", "/app/lib/modules"]));
        assert_eq!(all_mounts[MOUNTS.len()]["options"][1], "ro");
    }

    #[test]
    fn capabilities_are_dropped_and_then_added() {
        let mut spec = spec();
        assert!(spec.capabilities().contains("CAP_MKNOD"));
        spec.cgroup = None;
        assert!(!spec.capabilities().contains("CAP_MKNOD"));
        spec.options.cap_drop = vec!["CAP_ALL".into()];
        spec.options.cap_add = vec!["CAP_CHOWN".into()];
        assert_eq!(spec.capabilities(), BTreeSet::from(["CAP_CHOWN"]));
    }
}
