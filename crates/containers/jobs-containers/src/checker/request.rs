//! Derives a check's confinement from the files with which runc has started the container.
//!
//! **Invariant**: a setting that is not understood is an error, so it is never dropped.

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::thread::{CapabilitySet, ThreadNameSpaceType};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io};

static SECCOMP_PROFILE: LazyLock<Value> = LazyLock::new(|| synod_oci::seccomp::profile(&[]));

/// What a supervisor needs to run a check.
#[derive(Serialize, Deserialize, PartialEq, Debug)]
pub(crate) struct Request {
    pub(super) command: Vec<String>,
    pub(super) env: Vec<String>,
    pub(super) working_dir: String,
    pub(super) user: User,
    /// The bits of a [`CapabilitySet`].
    pub(super) capabilities: u64,
    pub(super) no_new_privileges: bool,
    pub(super) apparmor_profile: Option<String>,
    pub(super) rlimits: Vec<Rlimit>,
    /// The bits of a [`ThreadNameSpaceType`].
    pub(super) namespaces: u32,
    pub(super) cgroups: BTreeSet<PathBuf>,
    pub(super) oom_score_adj: String,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct User {
    pub uid: u32,
    pub gid: u32,
    pub additional_gids: Vec<u32>,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
pub(super) struct Rlimit {
    #[serde(rename = "type")]
    pub name: String,
    pub soft: u64,
    pub hard: u64,
}

/// The bundle's `config.json`.
#[derive(Deserialize)]
struct Config {
    process: Process,
    linux: Linux,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Process {
    user: User,
    env: Vec<String>,
    cwd: String,
    capabilities: Capabilities,
    rlimits: Vec<Rlimit>,
    no_new_privileges: bool,
    apparmor_profile: Option<String>,
    #[serde(rename = "args")]
    _args: IgnoredAny,
    #[serde(rename = "terminal")]
    _terminal: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Capabilities {
    bounding: Vec<String>,
    effective: Vec<String>,
    permitted: Vec<String>,
}

#[derive(Deserialize)]
struct Linux {
    namespaces: Vec<Namespace>,
    seccomp: Value,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

/// The settings that a process gets with the container's namespaces and cgroups.
const INHERITED: [&str; 6] =
    ["cgroupsPath", "devices", "maskedPaths", "readonlyPaths", "resources", "sysctl"];

#[derive(Deserialize)]
struct Namespace {
    #[serde(rename = "type")]
    kind: String,
}

/// runc's `state.json`.
#[derive(Deserialize)]
struct State {
    init_process_pid: i32,
    /// In clock ticks since boot.
    init_process_start: u64,
    /// By controller. cgroup v2 has the empty name.
    cgroup_paths: BTreeMap<String, PathBuf>,
}

fn unsupported(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, format!("the container has {what}"))
}

impl Capabilities {
    fn to_set(&self) -> io::Result<CapabilitySet> {
        if self.effective != self.bounding || self.permitted != self.bounding {
            return Err(unsupported("differing sets of capabilities"));
        }

        let parse = |name: &String| {
            let known = name.strip_prefix("CAP_").and_then(CapabilitySet::from_name);
            // With this one, the container could take over a check that is not yet confined.
            known.filter(|flag| *flag != CapabilitySet::SYS_PTRACE).ok_or_else(|| unsupported(name))
        };
        self.bounding.iter().map(parse).collect()
    }
}

impl Namespace {
    fn flag(&self) -> io::Result<ThreadNameSpaceType> {
        Ok(match self.kind.as_str() {
            "cgroup" => ThreadNameSpaceType::CONTROL_GROUP,
            "ipc" => ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION,
            "mount" => ThreadNameSpaceType::MOUNT,
            "network" => ThreadNameSpaceType::NETWORK,
            "pid" => ThreadNameSpaceType::PROCESS_ID,
            "uts" => ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME,
            other => return Err(unsupported(&format!("a {other} namespace"))),
        })
    }
}

impl State {
    /// Opens the main process, unless its ID has passed to another.
    fn open_main_process(&self) -> io::Result<OwnedFd> {
        let has_ended = || io::Error::other("the container has ended");
        let pid = Pid::from_raw(self.init_process_pid.max(0)).ok_or_else(has_ended)?;
        let process = pidfd_open(pid, PidfdFlags::empty())?;

        let stat = Stat::from_file(format!("/proc/{}/stat", self.init_process_pid));
        if stat.map_err(io::Error::other)?.starttime != self.init_process_start {
            return Err(has_ended());
        }
        Ok(process)
    }

    /// A process that joins a frozen cgroup of v1 cannot even be killed.
    fn is_paused(&self) -> bool {
        let differs = |controller: &str, file: &str, thawed: &str| {
            let text =
                self.cgroup_paths.get(controller).map(|dir| fs::read_to_string(dir.join(file)));
            matches!(text, Some(Ok(text)) if text.trim() != thawed)
        };
        differs("freezer", "freezer.state", "THAWED") || differs("", "cgroup.freeze", "0")
    }
}

impl Request {
    /// Describes `command` in a running container, and opens the container's main process. `state_dir` is
    /// runc's directory for that container.
    pub fn prepare(
        state_dir: &Path,
        bundle: &Path,
        command: &[String],
    ) -> io::Result<(Request, OwnedFd)> {
        let state: State = serde_json::from_slice(&fs::read(state_dir.join("state.json"))?)?;
        let main_process = state.open_main_process()?;
        if state.is_paused() {
            return Err(io::Error::other("the container is paused"));
        }

        let oom_file = format!("/proc/{}/oom_score_adj", state.init_process_pid);
        let request = Request::new(
            &fs::read(bundle.join("config.json"))?,
            command,
            state.cgroup_paths.into_values().collect(),
            fs::read_to_string(oom_file)?,
        )?;
        Ok((request, main_process))
    }

    fn new(
        config: &[u8],
        command: &[String],
        cgroups: BTreeSet<PathBuf>,
        oom_score_adj: String,
    ) -> io::Result<Request> {
        let Config { process, linux } = serde_json::from_slice(config)?;
        if let Some(name) = linux.others.keys().find(|name| !INHERITED.contains(&name.as_str())) {
            return Err(unsupported(&format!("the setting {name}")));
        }
        if linux.seccomp != *SECCOMP_PROFILE {
            return Err(unsupported("another seccomp profile"));
        }
        if cgroups.is_empty() {
            return Err(unsupported("no cgroup"));
        }

        let namespaces = linux.namespaces.iter().map(Namespace::flag);
        Ok(Request {
            command: command.to_vec(),
            env: process.env,
            working_dir: process.cwd,
            user: process.user,
            capabilities: process.capabilities.to_set()?.bits(),
            no_new_privileges: process.no_new_privileges,
            apparmor_profile: process.apparmor_profile,
            rlimits: process.rlimits,
            namespaces: namespaces.collect::<io::Result<ThreadNameSpaceType>>()?.bits(),
            cgroups,
            oom_score_adj,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use synod_oci::{ContainerOptions, Namespaces, RuntimeSpec};

    fn config() -> Value {
        let options = json!({
            "cap_drop": ["CAP_ALL"],
            "cap_add": ["CAP_KILL"],
            "no_new_privileges": true,
            "ulimits": { "nofile": { "soft": 100, "hard": -1 } },
        });
        let spec = RuntimeSpec {
            root: "root".into(),
            command: vec!["httpd".into()],
            namespaces: Some(Namespaces { hostname: "web".into(), network: Some("/net".into()) }),
            env: [("PORT".into(), "80".into())].into(),
            working_dir: "/srv".into(),
            user: synod_oci::User { uid: 33, gid: 34, groups: vec![40], home: "/".into() },
            cgroup: Some("jobs/web".into()),
            cgroup_namespace: true,
            has_apparmor: true,
            masked_paths: Vec::new(),
            mounts: Vec::new(),
            devices: Vec::new(),
            options: serde_json::from_value::<ContainerOptions>(options).unwrap(),
        };
        spec.to_json()
    }

    fn request(config: &Value) -> io::Result<Request> {
        let cgroups = ["/cgroup".into()].into();
        Request::new(config.to_string().as_bytes(), &["true".into()], cgroups, "500".into())
    }

    #[test]
    fn request_has_the_settings_of_the_container() {
        let request = request(&config()).unwrap();

        assert_eq!(request.user, User { uid: 33, gid: 34, additional_gids: vec![34, 40] });
        assert_eq!(request.capabilities, CapabilitySet::KILL.bits());
        assert_eq!(request.namespaces.count_ones(), 6);
        assert_eq!(
            request.rlimits,
            [Rlimit { name: "RLIMIT_NOFILE".into(), soft: 100, hard: u64::MAX }]
        );
        assert!(request.no_new_privileges);
        assert_eq!(request.apparmor_profile.as_deref(), Some("synod-default"));
    }

    #[test]
    fn container_with_other_settings_is_left_to_the_runtime() {
        let tracing = json!(["CAP_SYS_PTRACE"]);
        for (section, name, value) in [
            ("process", "selinuxLabel", json!("strict")),
            ("process", "user", json!({ "uid": 0, "gid": 0, "additionalGids": [], "umask": 63 })),
            (
                "process",
                "capabilities",
                json!({ "bounding": tracing, "effective": tracing, "permitted": tracing }),
            ),
            ("linux", "personality", json!({ "domain": "LINUX32" })),
            ("linux", "namespaces", json!([{ "type": "user" }])),
            ("linux", "seccomp", json!({ "defaultAction": "SCMP_ACT_ERRNO" })),
        ] {
            let mut config = config();
            config[section][name] = value;
            assert!(request(&config).is_err(), "{name}");
        }
    }

    #[test]
    fn process_with_a_reused_id_is_not_entered() {
        let pid = std::process::id() as i32;
        let state =
            State { init_process_pid: pid, init_process_start: 0, cgroup_paths: BTreeMap::new() };
        assert_eq!(state.open_main_process().unwrap_err().to_string(), "the container has ended");
    }
}
