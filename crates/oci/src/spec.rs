//! The OCI runtime spec (`config.json`) for runc and crun. Containers get Docker's default
//! privileges. They share the host's network, PID and UTS namespaces unless they are isolated.

use crate::User;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Docker's default capabilities without `NET_RAW`, which would allow sniffing the host network.
const CAPABILITIES: [&str; 13] = [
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
const MASKED: [&str; 10] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/firmware",
];
const READ_ONLY: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
/// The destination, type and options of each standard mount.
const MOUNTS: [(&str, &str, &[&str]); 7] = [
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
    ("/dev/shm", "tmpfs", &["nosuid", "noexec", "nodev", "mode=1777", "size=65536k"]),
];

/// The settings of a container with PID, UTS and network namespaces of its own.
#[derive(Clone, Debug)]
pub struct Namespaces {
    /// The container's host name.
    pub hostname: String,
    /// The path of the network namespace to join.
    pub network: String,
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
    /// The cgroup path, relative to the runtime's cgroup.
    pub cgroup: String,
    /// Read-only bind mounts, as (host path, container path).
    pub bind_mounts: Vec<(String, String)>,
    /// Writable bind mounts, as (host path, container path).
    pub volumes: Vec<(String, String)>,
}

impl RuntimeSpec {
    /// Returns the contents of `config.json`.
    pub fn to_json(&self) -> Value {
        let mount = |(target, kind, options): &(&str, &str, &[&str])| json!({ "destination": target, "type": kind, "source": kind, "options": options });
        let bind = |(file, target): &(String, String)| {
            let options = ["bind", "ro", "rprivate"];
            json!({ "destination": target, "type": "bind", "source": file, "options": options })
        };
        let volume = |(dir, target): &(String, String)| {
            let options = ["rbind", "rw", "rprivate"];
            json!({ "destination": target, "type": "bind", "source": dir, "options": options })
        };
        let mounts = MOUNTS.iter().map(mount).chain(self.volumes.iter().map(volume));
        let mounts = mounts.chain(self.bind_mounts.iter().map(bind));
        let env = self.env.iter().map(|(name, value)| format!("{name}={value}"));
        let User { uid, gid, groups, .. } = &self.user;
        let mut document = json!({
            "ociVersion": "1.0.2",
            "process": {
                "terminal": false,
                "user": { "uid": uid, "gid": gid, "additionalGids": groups },
                "args": self.command,
                "env": env.collect::<Vec<_>>(),
                "cwd": self.working_dir,
                "capabilities": {
                    "bounding": CAPABILITIES,
                    "effective": CAPABILITIES,
                    "permitted": CAPABILITIES,
                },
            },
            "root": { "path": self.root },
            "mounts": mounts.collect::<Vec<_>>(),
            "linux": {
                "cgroupsPath": self.cgroup,
                // Runtimes add the default devices.
                "resources": { "devices": [{ "allow": false, "access": "rwm" }] },
                "namespaces": [{ "type": "mount" }, { "type": "ipc" }],
                "maskedPaths": MASKED,
                "readonlyPaths": READ_ONLY,
            },
        });
        if let Some(Namespaces { hostname, network }) = &self.namespaces {
            document["hostname"] = json!(hostname);
            document["linux"]["namespaces"] = json!([
                { "type": "mount" },
                { "type": "ipc" },
                { "type": "pid" },
                { "type": "uts" },
                { "type": "network", "path": network },
            ]);
            // Images whose user is not root expect to listen on port 80, as under Docker.
            document["linux"]["sysctl"] = json!({ "net.ipv4.ip_unprivileged_port_start": "0" });
        }
        document
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_shares_the_host_network_unless_isolated() {
        let user = User { uid: 33, gid: 34, groups: vec![40], home: "/srv".into() };
        let spec = RuntimeSpec {
            root: "/images/a".into(),
            command: vec!["httpd".into()],
            namespaces: None,
            env: [("PORT".into(), "80".into())].into(),
            working_dir: "/srv".into(),
            user,
            cgroup: "jobs/web.0.7".into(),
            bind_mounts: vec![("/run/resolv.conf".into(), "/etc/resolv.conf".into())],
            volumes: vec![("/volumes/db".into(), "/data".into())],
        };
        let document = spec.to_json();
        let namespaces = document["linux"]["namespaces"].to_string();
        assert!(!namespaces.contains("network") && !namespaces.contains("pid"), "{namespaces}");
        assert_eq!(document["process"]["env"], json!(["PORT=80"]));
        assert_eq!(document["process"]["user"]["additionalGids"], json!([40]));
        let last = document["mounts"].as_array().and_then(|all| all.last()).expect("a mount");
        assert_eq!(last["options"][1], "ro");
        let volume = &document["mounts"][MOUNTS.len()];
        assert_eq!(
            (&volume["destination"], &volume["options"][1]),
            (&json!("/data"), &json!("rw"))
        );
        assert_eq!(document["linux"]["cgroupsPath"], "jobs/web.0.7");

        let namespaces = Some(Namespaces { hostname: "web-0".into(), network: "/b/netns".into() });
        let isolated = RuntimeSpec { namespaces, ..spec }.to_json();
        assert_eq!(isolated["hostname"], "web-0");
        assert_eq!(isolated["linux"]["namespaces"][2]["type"], "pid");
        assert_eq!(isolated["linux"]["namespaces"][4]["path"], "/b/netns");
    }
}
