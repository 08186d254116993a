//! The specification's keys of a service that Synod does not apply.

use crate::findings::Section;
use crate::{Findings, host};

/// Without these, no data is lost, no other code runs, and no access is wider.
const HARMLESS: [&str; 15] = [
    "annotations",
    "attach",
    "blkio_config",
    "cpu_count",
    "cpu_percent",
    "cpu_shares",
    "cpuset",
    "develop",
    "labels",
    "mac_address",
    "mem_swappiness",
    "memswap_limit",
    "oom_kill_disable",
    "oom_score_adj",
    "pull_refresh_after",
];

/// The values that ask for what every container gets.
const USUAL: [(&str, &[&str]); 5] = [
    ("cgroup", &["private"]),
    ("ipc", &["private", "shareable"]),
    ("isolation", &["default"]),
    ("runtime", &["runc"]),
    ("userns_mode", &["host"]),
];

const ON_THE_MACHINE: &str =
    "run the program on the machine itself, with `synod deploy NAME --command`";
const REAL_TIME: &str = "remove it if the service can do without real-time scheduling";

/// The refused keys, and what to do instead.
const REFUSED: [(&str, &str); 20] = [
    ("cgroup", ON_THE_MACHINE),
    ("cgroup_parent", "set the service's own `cpus` and `mem_limit`"),
    ("cpu_rt_period", REAL_TIME),
    ("cpu_rt_runtime", REAL_TIME),
    ("credential_spec", "it is for Windows containers"),
    ("device_cgroup_rules", "list the devices under `devices`"),
    ("external_links", "let both applications join a network that has a `name`"),
    ("gpus", ON_THE_MACHINE),
    ("ipc", "remove it, and set `shm_size` if the service needs more shared memory"),
    ("isolation", "it is for Windows containers"),
    ("models", "run the model's server as a service"),
    ("pid", ON_THE_MACHINE),
    (
        "pre_start",
        "make the command a service, and depend on it with `service_completed_successfully`",
    ),
    ("provider", "create the resource yourself, and pass its address in `environment`"),
    ("runtime", "containers run under the node's runc or crun"),
    ("storage_opt", "keep the data in a volume, and limit that with `x-synod.size`"),
    ("use_api_socket", "Docker's socket is not offered"),
    ("userns_mode", "containers have no user namespace; set `user`"),
    ("uts", "set `hostname`"),
    ("volumes_from", "mount the same named volumes in both services"),
];

/// Reports the keys of the service `name` that nothing has read.
pub(super) fn finish(name: &str, mut section: Section, findings: &mut Findings) {
    if section.flag("privileged", findings) {
        let message = format!(
            "not supported; list what the service needs under `devices` and `cap_add`. {}",
            host::how_to_drop(name)
        );
        findings.refuse(&section.path_of("privileged"), message);
    }

    for (key, usual) in USUAL {
        section.drop_usual(key, usual);
    }
    section.refuse_unsupported(&REFUSED, findings);
    section.finish(&HARMLESS, findings);
}
