//! The part of the job spec that gives containers namespaces and a network of their own.

use crate::{HOST_NETWORK, Hook, Job, Port, PrimaryCheck, Resolver};
use core::net::IpAddr;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::validate_name;
use synod_oci::{ContainerOptions, MountSource};

/// The name of the dynamic port on which an isolated service accepts connections from the other
/// containers of its application. It is appended to the job's ports when the job is stored.
pub const RELAY_PORT: &str = "synod-relay";
/// The name of the dynamic port that a service gets so that balancers can reach it.
pub const BALANCER_PORT: &str = "http";
/// Maximum number of names per service.
const NAMES_MAX: usize = 32;
/// Maximum number of networks per container.
const NETWORKS_MAX: usize = 16;
/// The network of a container that names none.
const DEFAULT_NETWORK: &str = "default";
/// The kernel's limit on a host name, bytes.
const HOSTNAME_MAX: usize = 64;
/// Maximum size of a health check's command, bytes.
const CHECK_BYTES_MAX: usize = 16 << 10;

/// Runs each task in PID, UTS, IPC and network namespaces of its own. The job needs an image.
///
/// The containers of one application reach every TCP port of its services by name, so ports that
/// only they use (Compose's `expose`) are not declared anywhere.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Isolation {
    /// The application, such as a Compose project. Names resolve only within it.
    pub application: String,
    /// The names that resolve to this service, such as `db` and its aliases. A name that several
    /// jobs share reaches all of them. A job that is not a service can connect to services, but has
    /// no names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The container's host name. The default is `JOB-TASK`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The domain that completes the host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domainname: Option<String>,
    /// The container port behind each of the job's ports, by the port's name. The job's ports are
    /// the published ones: Compose's `8080:80` is `Port { name: "p80", number: Some(8080) }` in
    /// `extras.ports` and `"p80" => 80` here. A port that is not listed leads to the lowest TCP port
    /// of the image's `EXPOSE`, or else to the same number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub published: BTreeMap<String, u16>,
    /// Like `published`, for UDP. A port that is listed only here is not published for TCP.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub published_udp: BTreeMap<String, u16>,
    /// The host address that each port binds to, by the port's name. The default is all addresses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, IpAddr>,
    /// The names of the ports that bind to all IPv4 addresses, and not to IPv6 as well.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ipv4_only: BTreeSet<String>,
    /// The public ports whose connections the balancers begin with a PROXY protocol header.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol: Vec<u16>,
    /// The networks that the container joins. It reaches their services, and its names resolve on
    /// them. If empty, it joins the application's default network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkMembership>,
    /// Whether its names resolve to virtual addresses, as with `endpoint_mode: vip`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_address: bool,
    /// Whether they resolve to its containers even if it scales itself, as with `endpoint_mode: dnsrr`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dns_round_robin: bool,
    /// Whether the container may connect only to services.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Additional lines of `/etc/hosts`, as (name, address).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_hosts: Vec<(String, IpAddr)>,
    /// The names in `/etc/hosts` that lead to the container's machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub machine_hosts: Vec<String>,
    #[serde(default, skip_serializing_if = "Resolver::is_empty")]
    pub dns: Resolver,
    /// Run in turn once the container's program has started. The task counts as running after the last,
    /// and fails if one does.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub post_start: Vec<Hook>,
    /// Run in turn before the stop signal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pre_stop: Vec<Hook>,
    /// Whether the output of the container's program and hooks is stored nowhere.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_output: bool,
    /// Whether a service's failure is final, unless its task [has served](crate::TaskRecord::has_served).
    /// A script may not be safe to repeat.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_script: bool,
    /// The entry point, mounts, privileges and limits.
    #[serde(default, skip_serializing_if = "ContainerOptions::is_empty")]
    pub container: ContainerOptions,
    /// Overrides of the image's `HEALTHCHECK`. Only services are checked. Without a command from
    /// either, a service is healthy while one of its published ports accepts connections, or
    /// while it runs if it publishes none. The job's `check_path` replaces the image's command.
    #[serde(default, skip_serializing_if = "CommandCheck::is_empty")]
    pub health_check: CommandCheck,
    /// Routes calls only to the instance that passes this check, and updates that instance last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_check: Option<PrimaryCheck>,
    /// Whether each instance has its own named volumes. Docker would share them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub volume_per_replica: bool,
    /// Whether the container may use the keys under [`crate::etcd_prefix`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub etcd: bool,
    /// Whether the container reaches the object store by name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub s3: bool,
}

/// A container's membership in a network.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct NetworkMembership {
    pub name: String,
    /// Whether all applications that name the network share it. Otherwise it is this application's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// The service's additional names on this network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// A health check that runs a command in the container. A field that is not set has the value of
/// the image's `HEALTHCHECK`, or else Docker's default.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct CommandCheck {
    /// As in Compose: `["CMD", PROGRAM, ARGUMENT...]`, `["CMD-SHELL", SCRIPT]`, `["NONE"]` to
    /// disable the image's check, or empty to keep it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    /// The time between checks, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The time limit of one check, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// The time after the start during which failures do not count, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_period_ms: Option<u64>,
    /// The time between checks until the first one passes, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_interval_ms: Option<u64>,
    /// The number of consecutive failures that make the instance unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
}

impl CommandCheck {
    fn is_empty(&self) -> bool {
        *self == CommandCheck::default()
    }

    pub fn validate(&self) -> Result<(), String> {
        let words: Vec<&str> = self.test.iter().map(String::as_str).collect();
        if !matches!(words[..], [] | ["NONE", ..] | ["CMD" | "CMD-SHELL", _, ..]) {
            return Err(
                "health check: the test must be NONE, or CMD or CMD-SHELL followed by a command"
                    .into(),
            );
        }
        let bytes: usize = words.iter().map(|word| word.len()).sum();
        if bytes > CHECK_BYTES_MAX || words.iter().any(|word| word.contains('\0')) {
            return Err(format!(
                "health check: the test must not exceed {CHECK_BYTES_MAX} bytes or contain a NUL byte"
            ));
        }
        Ok(())
    }
}

/// Returns the name that resolves to one instance of a service.
pub fn instance_host(job: &str, task: &str) -> String {
    if job.len() > HOSTNAME_MAX {
        // Such names may differ only at their ends, and a DNS label has at most 63 bytes.
        return format!("{job:.44}-{:08x}-{task}", synod_base::crc32c(job.as_bytes()));
    }
    let max_len = HOSTNAME_MAX.saturating_sub(task.len() + 1);
    format!("{job:.max_len$}-{task}")
}

/// Returns the words of a command or a variable that may be host names.
pub fn hosts_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c))
}

impl Job {
    /// Returns whether the service's names resolve to virtual addresses. Callers that keep an address
    /// would not find the next primary, or the instances that an autoscaler or an operator adds.
    pub fn has_virtual_address(&self) -> bool {
        self.isolation.as_ref().is_some_and(|isolation| {
            let may_grow = self.scaling.is_some() || self.count == 0;

            isolation.virtual_address
                || isolation.primary_check.is_some()
                || may_grow && !isolation.dns_round_robin
        })
    }

    /// Returns whether the service's names resolve to all who have them within its own containers too.
    pub fn finds_replicas(&self) -> bool {
        let Some(isolation) = &self.isolation else { return false };
        let has_aliases = isolation.networks.iter().any(|network| !network.aliases.is_empty());

        // A check that calls the service by name would pass because of another replica.
        let is_called = |name: &String| {
            isolation.health_check.test.iter().any(|text| hosts_in(text).any(|host| host == name))
        };

        (self.count > 1 || self.scaling.is_some() || has_aliases)
            && !self.has_virtual_address()
            && !isolation.all_names().any(is_called)
    }

    /// See [`Isolation::discards_output`].
    pub fn discards_output(&self) -> bool {
        self.isolation.as_ref().is_some_and(|isolation| isolation.discards_output)
    }

    /// See [`Isolation::may_be_script`].
    pub fn may_be_script(&self) -> bool {
        self.isolation.as_ref().is_some_and(|isolation| isolation.may_be_script)
    }

    /// Returns the port of an isolated service that exists only so that balancers can reach it.
    pub fn balancer_port(&self) -> Option<&Port> {
        let isolation = self.isolation.as_ref().filter(|_| self.is_service)?;
        let is_chosen = isolation.addresses.contains_key(BALANCER_PORT)
            || isolation.published_udp.contains_key(BALANCER_PORT);
        let first = self.extras.ports.first().filter(|_| !is_chosen);
        first.filter(|port| {
            port.name == BALANCER_PORT && port.number.is_none() || port.routed_number().is_some()
        })
    }
}

impl Isolation {
    /// Returns the cluster-wide ID of each of the container's networks, with its aliases there.
    pub fn network_ids(&self) -> Vec<(String, &[String])> {
        if self.networks.is_empty() {
            return vec![(format!("{}/{DEFAULT_NETWORK}", self.application), [].as_slice())];
        }
        let owner = |shared: bool| if shared { "" } else { self.application.as_str() };
        let memberships = self.networks.iter();
        memberships
            .map(|membership| {
                (
                    format!("{}/{}", owner(membership.shared), membership.name),
                    &membership.aliases[..],
                )
            })
            .collect()
    }

    /// Returns the IDs of its networks. The application's own come first, so that their names shadow those
    /// on a shared network, where any member can claim a name.
    pub fn network_order(&self) -> Vec<String> {
        let mut ids = Vec::from_iter(self.network_ids().into_iter().map(|(id, _)| id));
        ids.sort_by_key(|id| id.starts_with('/'));
        ids
    }

    /// Returns the service's names and its aliases on all networks.
    pub fn all_names(&self) -> impl Iterator<Item = &String> {
        self.names.iter().chain(self.networks.iter().flat_map(|network| &network.aliases))
    }

    /// Returns the settings for a one-off job based on this service. The job can connect to the
    /// same services and has the same files, but has no names, ports, volumes or hooks.
    pub fn for_one_off(&self) -> Isolation {
        let without_aliases = |membership: &NetworkMembership| NetworkMembership {
            aliases: Vec::new(),
            ..membership.clone()
        };
        let mut container = self.container.clone();
        // Nobody could type into the job, so a program that reads its input would wait for ever.
        (container.tty, container.stdin_open) = (false, false);
        for mount in container.mounts.iter_mut().filter(|mount| mount.is_configuration_file()) {
            if let Some(content) = mount.content().cloned() {
                mount.source = MountSource::Content(content);
                mount.read_only = true;
            }
        }
        container.mounts.retain(|mount| !matches!(mount.source, MountSource::Volume(_)));
        Isolation {
            application: self.application.clone(),
            networks: self.networks.iter().map(without_aliases).collect(),
            internal: self.internal,
            extra_hosts: self.extra_hosts.clone(),
            machine_hosts: self.machine_hosts.clone(),
            dns: self.dns.clone(),
            discards_output: self.discards_output,
            container,
            etcd: self.etcd,
            s3: self.s3,
            ..Isolation::default()
        }
    }

    fn validate_mounts(&self, job: &Job) -> Result<(), String> {
        self.container.validate()?;
        for mount in &self.container.mounts {
            let has_volume = job.volumes.iter().any(|volume| volume.path == mount.path);
            if has_volume && !matches!(mount.source, MountSource::Volume(_)) {
                return Err(format!(
                    "mount {}: a volume is already mounted at this path",
                    mount.path
                ));
            }
        }
        Ok(())
    }

    /// Returns the host name of one of the job's tasks.
    pub fn hostname_of(&self, job: &str, task: &str) -> String {
        let is_shared = task == "0" || self.adopted_hostname().is_none();
        self.hostname.clone().filter(|_| is_shared).unwrap_or_else(|| instance_host(job, task))
    }

    /// Returns the host name if it is one that Docker has generated. It belongs to the first instance only.
    pub fn adopted_hostname(&self) -> Option<&str> {
        self.hostname.as_deref().filter(|name| Isolation::is_docker_hostname(name))
    }

    /// Returns whether a name looks like the start of a container's ID, which is Docker's default host name.
    pub fn is_docker_hostname(name: &str) -> bool {
        name.len() == 12 && name.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    }

    /// Validates these settings as part of `job`.
    pub fn validate(&self, job: &Job) -> Result<(), String> {
        if job.image.is_none() {
            return Err(format!("job {:?}: only a job with an image can be isolated", job.name));
        }
        validate_name("application", &self.application)?;
        let extra_hosts = self.extra_hosts.iter().map(|(name, _)| name).chain(&self.machine_hosts);
        if self.all_names().count().max(extra_hosts.clone().count()) > NAMES_MAX {
            return Err(format!(
                "job {:?}: a service can have at most {NAMES_MAX} host names and {NAMES_MAX} extra hosts",
                job.name
            ));
        }
        for name in self.all_names().chain(extra_hosts) {
            validate_name("service name", name)?;
        }
        if self.networks.len() > NETWORKS_MAX {
            return Err(format!(
                "job {:?}: a job can have at most {NETWORKS_MAX} networks",
                job.name
            ));
        }
        job.validate_host_network()?;
        for network in self.networks.iter().filter(|network| network.name != HOST_NETWORK) {
            validate_name("network", &network.name)?;
        }
        self.validate_mounts(job)?;
        if let Some(hostname) = &self.hostname {
            validate_name("hostname", hostname)?;
            if hostname.len() > HOSTNAME_MAX {
                return Err(format!("hostname {hostname:?}: must not exceed {HOSTNAME_MAX} bytes"));
            }
        }
        let mut targets = self.published.iter().chain(&self.published_udp);
        if let Some((name, _)) = targets.find(|(_, target)| **target == 0) {
            return Err(format!("port {name:?}: a container port must be from 1 to 65535"));
        }
        if job.check_path.is_some() {
            if self.health_check.test.first().is_some_and(|kind| kind != "NONE") {
                return Err(
                    "a service can have a check path or a check command, but not both".into()
                );
            }
            if job.extras.ports.iter().all(|port| port.name == RELAY_PORT) {
                return Err("an HTTP health check needs a published port".into());
            }
        }
        if job.is_replicated() && self.hostname.is_some() {
            return Err("replicas need different host names: remove `hostname`".into());
        }
        if job.uses_gateway() && job.has_host_network() {
            return Err("`etcd` and `s3` need a container with a network of its own".into());
        }
        self.domainname.iter().try_for_each(|name| validate_name("domainname", name))?;
        self.dns.validate()?;
        Hook::validate_all("post_start", &self.post_start)?;
        Hook::validate_all("pre_stop", &self.pre_stop)?;
        self.primary_check.iter().try_for_each(|check| check.validate(job))?;
        self.health_check.validate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PinnedImage;

    fn service(isolation: Isolation) -> Job {
        let image = Some(PinnedImage { name: "db:1".into(), digest: None });
        Job {
            name: "db".into(),
            is_service: true,
            image,
            isolation: Some(isolation),
            ..Job::default()
        }
    }

    fn shop() -> Isolation {
        Isolation { application: "shop".into(), names: vec!["db".into()], ..Isolation::default() }
    }

    #[test]
    fn stored_service_has_one_relay_port() {
        let stored = service(shop()).to_stored();
        let ports: Vec<&str> = stored.extras.ports.iter().map(|port| port.name.as_str()).collect();
        assert_eq!(ports, [RELAY_PORT]);
        assert_eq!(stored.validate(), Ok(()));
        assert_eq!(stored.to_stored(), stored);
        assert!(Job { is_service: false, ..service(shop()) }.to_stored().extras.ports.is_empty());
    }

    #[test]
    fn invalid_settings_are_refused() {
        let health_check = CommandCheck { test: vec!["true".into()], ..CommandCheck::default() };
        for (job, wanted) in [
            (service(Isolation::default()), "application"),
            (service(Isolation { names: vec!["a\n1.2.3.4 b".into()], ..shop() }), "service name"),
            (service(Isolation { published: [("p".into(), 0)].into(), ..shop() }), "1 to 65535"),
            (service(Isolation { health_check, ..shop() }), "CMD-SHELL"),
            (Job { image: None, command: vec!["db".into()], ..service(shop()) }, "with an image"),
        ] {
            let error = job.validate().expect_err(wanted);
            assert!(error.contains(wanted), "{error}");
        }
    }

    #[test]
    fn replicas_find_each_other_unless_that_could_pass_their_check() {
        let checked = |command: &str| {
            let test = vec!["CMD-SHELL".into(), command.into()];
            let health_check = CommandCheck { test, ..CommandCheck::default() };
            Job { count: 3, ..service(Isolation { health_check, ..shop() }) }
        };

        assert!(checked("curl localhost/mydb").finds_replicas());
        assert!(!checked("curl http://db:80/").finds_replicas());
        assert!(!Job { count: 1, ..checked("true") }.finds_replicas());
    }

    #[test]
    fn default_hostname_fits_the_kernel_limit() {
        let hostname = shop().hostname_of(&"x".repeat(64), "12");
        assert!(hostname.len() == HOSTNAME_MAX && hostname.ends_with("x-12"), "{hostname}");
        let [web, db] =
            ["web", "db"].map(|name| instance_host(&format!("{:x<70}-{name}", ""), "0"));
        assert!(web != db && web.len() < HOSTNAME_MAX, "{web}");
    }
}
