//! The agent's side of an isolated container: its network settings and its health checks.

use crate::NodeSettings;
use crate::builtins::ANY_REMOTE;
use crate::container::bundle_dir;
use crate::directory::Peers;
use crate::entrypoint::is_initialising;
use crate::registration::host_of;
use crate::task_runner::AgentContext;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_health::{CheckFailure, CheckPass, CheckResult};
use synod_jobs::model::services::applications::relay_tag;
use synod_jobs::model::spec::container_check::{CheckHistory, ContainerCheck};
use synod_jobs::model::spec::routed::HTTP;
use synod_jobs::model::state::records::{decode, encode};
use synod_jobs::{Isolation, Job, Port, PrimaryCheck, RELAY_PORT};
use synod_jobs_containers::{
    Admission, ContainerRuntime, Endpoint, EtcSettings, NameTable, NetworkSpec,
};
use synod_jobs_network::Lease;
use synod_jobs_relay::{
    ADDRESS_TAG, PROXY_PROTOCOL_TAG, RelayKeys, ShownVisitors, TlsSupport, derive_key,
};
use synod_oci::ImageConfig;
use tokio::sync::mpsc;

/// The file in the bundle that holds an [`IsolatedTask`].
const SETTINGS_FILE: &str = "isolation.json";
/// The time limit of a primary check.
const PRIMARY_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of an isolated container. Later releases must be able to read them.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct IsolatedTask {
    pub hostname: String,
    pub network: NetworkSpec,
    /// The public ID from which the relay's key is derived.
    relay_id: String,
    check: Option<ContainerCheck>,
    /// Whether it uses the machine's network, so that no relay runs.
    #[serde(default)]
    has_host_network: bool,
    #[serde(default)]
    primary_check: Option<PrimaryCheck>,
    #[serde(default)]
    is_replica: bool,
    /// Whether it was started with [`crate::MachineSettings::private_ports`].
    #[serde(default)]
    requires_tls: bool,
    /// Whether its first port is unpublished, and so listens on the loopback address.
    #[serde(default)]
    has_private_port: bool,
    /// The public ports that expect a PROXY protocol header, each with the number by which the relay
    /// knows it.
    #[serde(default)]
    proxied_ports: Vec<(u16, u16)>,
    /// The public numbers of its routed ports, at which it is shown its visitors' addresses.
    #[serde(default)]
    visited_ports: Vec<u16>,
}

impl IsolatedTask {
    /// Derives the settings from the job and the task's variables `env`, which hold its host ports.
    /// Rewrites `env` with the in-container values.
    pub fn new(
        job: &Job,
        isolation: &Isolation,
        image: &ImageConfig,
        bundle: &Path,
        node: &NodeSettings,
        secret: &str,
        env: &mut BTreeMap<String, String>,
    ) -> io::Result<IsolatedTask> {
        let relay_id = NetworkSpec::random_key()?;
        let mut network = NetworkSpec {
            key: derive_key(secret, &relay_id),
            tls_keys: Some(RelayKeys::derive(secret, &relay_id)),
            is_internal: isolation.internal,
            name_servers: isolation.dns.servers.clone(),
            is_unrecorded: !crate::task_usage::is_recorded(job),
            ..NetworkSpec::new(bundle)?
        };
        let requires_tls = node.overrides.private_ports;
        let has_private_port = job.balancer_port().is_some();
        // `PORT` normally holds the job's first port, but is unset if that port maps to a container
        // port, which the image chooses.
        let mut keeps_port = job.env.contains_key("PORT") || job.env_from.contains_key("PORT");
        let mut proxied_ports = Vec::new();
        for (index, port) in job.extras.ports.iter().enumerate() {
            let host = env.remove(&port.variable()).and_then(|number| number.parse::<u16>().ok());
            let host = host.ok_or_else(|| {
                io::Error::other("no host port was allocated for one of the task's ports")
            })?;
            if port.name == RELAY_PORT {
                network.relay = Some(SocketAddr::new(relay_ip(&node.address), host));
                continue;
            }
            network.addresses.extend(isolation.addresses.get(&port.name).map(|ip| (host, *ip)));
            network.ipv4_only.extend(isolation.ipv4_only.contains(&port.name).then_some(host));
            if let Some(target) = isolation.published_udp.get(&port.name) {
                network.published_udp.push((host, *target));
                if !isolation.published.contains_key(&port.name) {
                    continue;
                }
            }
            let target = isolation.published.get(&port.name).copied().or(image.exposed_port());
            keeps_port |= index == 0 && target.is_none();
            let target = target.unwrap_or(host);
            network.published.push((host, target));
            if let Some(public) = port.routed_number() {
                // A client that arrives without a header can write its own. So the relay
                // must not know the public number, by which a caller without one would ask.
                let is_proxied = isolation.proxy_protocol.contains(&public);
                network.routed.push((if is_proxied { host } else { public }, target));
                proxied_ports.extend(is_proxied.then_some((public, host)));
            }
            if port.routed_number().is_some() || index == 0 && has_private_port {
                network.addresses.push((host, Ipv4Addr::LOCALHOST.into()));
                network.unpublished.push(host);
            }
            // A port that the job keeps on loopback is not for balancers.
            if index == 0 && !isolation.addresses.get(&port.name).is_some_and(IpAddr::is_loopback) {
                network.served_port = Some(target);
            }
            env.insert(port.variable(), target.to_string());
        }
        if !keeps_port {
            env.remove("PORT");
        }
        let task = env.get("SYNOD_TASK").map_or("0", String::as_str);
        let hostname = isolation.hostname_of(&job.name, task);
        env.entry("HOSTNAME".into()).or_insert_with(|| hostname.clone());
        crate::gateway::add_variables(isolation, env);
        Ok(IsolatedTask {
            primary_check: isolation.primary_check.clone(),
            is_replica: job.is_replicated(),
            hostname,
            network,
            relay_id,
            requires_tls,
            has_private_port,
            proxied_ports,
            visited_ports: job.extras.ports.iter().filter_map(Port::routed_number).collect(),
            has_host_network: job.has_host_network(),
            check: ContainerCheck::for_job(job, &image.health_check()),
        })
    }

    /// Describes the container of a run to the node's network. `env` has the task's variables.
    pub fn lease(
        job: &Job,
        isolation: &Isolation,
        run: &str,
        env: &BTreeMap<String, String>,
    ) -> Lease {
        let task = env.get("SYNOD_TASK").map_or("0", String::as_str);

        Lease {
            run: run.to_owned(),
            application: isolation.application.clone(),
            job: job.name.clone(),
            task: task.parse().unwrap_or(0),
            hostname: isolation.hostname_of(&job.name, task),
            networks: isolation.network_order(),
            is_internal: isolation.internal,
            // The instances of a replicated service need each other's ports to become ready.
            is_gated: job.count == 1,
            is_service: job.is_service,
            released_ms: None,
        }
    }

    /// Writes the settings and the name resolution files into the bundle.
    pub fn save(
        &self,
        isolation: &Isolation,
        peers: &Peers,
        node: &NodeSettings,
    ) -> io::Result<()> {
        let bundle = &self.network.dir;
        let names: Vec<String> = isolation.all_names().cloned().collect();
        let extra = isolation.extra_hosts.iter().map(|(name, ip)| (name.clone(), ip.to_string()));
        let mut extra_hosts = Vec::from_iter(extra);
        for name in &isolation.machine_hosts {
            match machine_ip(&node.address) {
                Some(ip) => extra_hosts.push((name.clone(), ip.to_string())),
                None => {
                    tracing::warn!(
                        host = name,
                        "this machine has no address that a container can reach"
                    )
                }
            }
        }

        let settings = EtcSettings {
            extra_hosts,
            domain: isolation.domainname.as_deref(),
            name_servers: &isolation.dns.servers,
            search: &isolation.dns.search,
            options: &isolation.dns.options,
        };
        let membership = self.network.membership.clone();
        let table = NameTable::create(bundle, &self.hostname, &names, &settings, membership)?;
        self.save_peers(table, peers)?;
        std::fs::write(bundle.join(SETTINGS_FILE), encode(self))
    }

    fn save_peers(&self, mut table: NameTable, peers: &Peers) -> io::Result<()> {
        table.admission = Some(Admission::new(RelayKeys::derive(&peers.secret, &self.relay_id)));
        table.save(&self.network.dir)
    }

    fn load(bundle: &Path) -> io::Result<IsolatedTask> {
        let settings = std::fs::read(bundle.join(SETTINGS_FILE))?;
        decode(&settings).ok_or_else(|| io::Error::other(format!("{SETTINGS_FILE} is invalid")))
    }

    /// Updates the relay's keys of the running container in `bundle`.
    pub fn update(bundle: &Path, peers: &Peers) -> io::Result<()> {
        let task = IsolatedTask::load(bundle)?;
        let key = derive_key(&peers.secret, &task.relay_id);
        if key != task.network.current_key() {
            task.network.replace_key(&key)?;
        }
        task.save_peers(NameTable::load(bundle)?, peers)
    }

    /// Returns the network settings of the container in `bundle`, if that is isolated.
    pub fn network_of(bundle: &Path) -> Option<NetworkSpec> {
        IsolatedTask::load(bundle).ok().map(|task| task.network)
    }

    /// Returns whether the registered port of the container in `bundle` listens only on loopback.
    pub fn has_private_port(bundle: &Path) -> bool {
        IsolatedTask::load(bundle).is_ok_and(|task| task.has_private_port)
    }

    fn tls_support(&self) -> TlsSupport {
        match (&self.network.tls_keys, self.network.served_port) {
            (None, _) => TlsSupport::None,
            (_, None) => TlsSupport::Calls,
            _ if self.requires_tls => TlsSupport::Required,
            _ => TlsSupport::Balancers,
        }
    }

    fn shown_visitors(&self) -> ShownVisitors {
        match &self.visited_ports[..] {
            [] => ShownVisitors::None,
            ports if ports.contains(&HTTP) => ShownVisitors::All,
            _ => ShownVisitors::Connections,
        }
    }

    fn own_relay(&self) -> Option<Endpoint> {
        let mut address = self.network.relay?;
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let address = address.to_string();
        let key = self.network.current_key();
        Some(Endpoint { address, key, ..Endpoint::default() })
    }

    /// Runs one primary check.
    async fn is_primary(
        &self,
        check: &PrimaryCheck,
        runtime: &ContainerRuntime,
        name: &str,
    ) -> bool {
        let dir = &self.network.dir;
        let Some((port, path)) = &check.http else {
            let command = check.command();
            return ContainerRuntime::pid_file(dir).exists()
                && runtime.check_health(name, dir, &command, PRIMARY_CHECK_TIMEOUT).await.is_ok();
        };
        let status = async {
            let stream = self.own_relay()?.connect(*port).await.ok()?;
            let host = format!("{}:{port}", self.hostname);
            Some(synod_client::http::get_over(stream, &host, path).await.ok()?.0)
        };
        matches!(tokio::time::timeout(PRIMARY_CHECK_TIMEOUT, status).await, Ok(Some(200..300)))
    }

    /// Starts the primary check, if there is one. It runs until the result is dropped.
    fn watch_role(
        self: Arc<Self>,
        runtime: ContainerRuntime,
        name: String,
    ) -> Option<mpsc::Receiver<bool>> {
        let check = self.primary_check.clone()?;
        let (sender, roles) = mpsc::channel(1);
        synod_task::spawn(async move {
            let pause = Duration::from_millis(check.interval_millis());
            while let Ok(permit) = sender.reserve().await {
                permit.send(self.is_primary(&check, &runtime, &name).await);
                tokio::time::sleep(pause).await;
            }
        });
        Some(roles)
    }

    /// Runs one health check of a container that has not been healthy yet.
    async fn check_start(
        &self,
        check: &ContainerCheck,
        runtime: &ContainerRuntime,
        name: &str,
    ) -> Result<(), CheckFailure> {
        let pid_file = ContainerRuntime::pid_file(&self.network.dir);
        let is_temporary = || check.is_of_database && is_initialising(&pid_file);

        // The temporary server may begin or end during the check.
        let was_temporary = is_temporary();
        self.check_once(check, runtime, name).await?;
        if was_temporary || is_temporary() {
            return Err("its entrypoint is still initialising the database".to_owned().into());
        }
        Ok(())
    }

    /// Runs one health check.
    async fn check_once(
        &self,
        check: &ContainerCheck,
        runtime: &ContainerRuntime,
        name: &str,
    ) -> Result<(), CheckFailure> {
        let NetworkSpec { dir, published, .. } = &self.network;
        let limit = Duration::from_millis(check.timeout_ms);
        if !ContainerRuntime::pid_file(dir).exists() {
            return Err("the container has not started".to_owned().into());
        }
        if !check.command.is_empty() {
            return runtime.check_health(name, dir, &check.command, limit).await;
        }
        if self.has_host_network {
            return Ok(());
        }
        // Published host ports always accept connections, so probe the container's ports through
        // the relay.
        let endpoint = self.own_relay().ok_or_else(|| {
            "the container has no network relay, so its ports cannot be checked".to_owned()
        })?;
        let mut ports: Vec<u16> = published.iter().map(|(_, target)| *target).collect();
        if ports.is_empty() {
            ports.push(0);
        }
        let mut errors = Vec::new();
        let mut has_timed_out = false;
        for port in ports {
            match tokio::time::timeout(limit, endpoint.connect(port)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(e)) => errors.push(e.to_string()),
                Err(_) => has_timed_out = true,
            }
        }
        Err(if has_timed_out { CheckFailure::TimedOut(limit) } else { errors.join("; ").into() })
    }
}

/// Returns the relay's listen address: the node's address, which callers use. If that is a host
/// name or belongs to a NAT gateway, the relay listens on all addresses.
pub(crate) fn relay_ip(node_address: &str) -> IpAddr {
    let host = host_of(node_address);
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok() => ip,
        _ if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Returns an address at which a container reaches its machine: the node's, or that of the default route.
fn machine_ip(node_address: &str) -> Option<IpAddr> {
    let own = relay_ip(node_address);
    if own.is_ipv4() && !own.is_loopback() && !own.is_unspecified() {
        return Some(own);
    }

    // Connecting a UDP socket sends nothing.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(ANY_REMOTE).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The extra data that an isolated container adds to its service registration.
#[derive(Default)]
pub(crate) struct IsolatedInstance {
    /// The tags that tell other containers how to reach it.
    pub tags: Vec<String>,
    /// The health check results, or `None` if it uses the regular HTTP check. Each result is
    /// conclusive.
    pub check_results: Option<mpsc::Receiver<CheckResult>>,
    /// The results of the primary check, if it has one.
    pub roles: Option<mpsc::Receiver<bool>>,
    /// Whether other containers reach it before it is healthy.
    pub is_listed_early: bool,
}

impl IsolatedInstance {
    /// Starts checking the task in `run_dir`. Returns `None` if it is not an isolated service.
    /// `instead_of_http` replaces the regular HTTP check, which needs a published port.
    pub fn start(
        shared: &AgentContext,
        run_dir: &Path,
        is_healthy: bool,
        instead_of_http: Option<ContainerCheck>,
    ) -> Option<IsolatedInstance> {
        let task = Arc::new(IsolatedTask::load(&bundle_dir(run_dir)).ok()?);
        let tag = relay_tag(task.network.relay?.port(), &task.relay_id);
        let address = task.network.membership.as_ref().map(|one| one.attachment.address);
        let address_tag = address.map(|address| format!("{ADDRESS_TAG}{address}"));
        let tags = [tag].into_iter().chain(task.tls_support().tag()).chain(address_tag);
        let tags = tags.chain(task.shown_visitors().tag().map(str::to_owned));
        let proxied = task.proxied_ports.iter();
        let tags =
            tags.chain(proxied.map(|(public, own)| format!("{PROXY_PROTOCOL_TAG}{public}/{own}")));
        let tags = tags.filter(|_| !task.has_host_network).collect();
        let runtime = shared.containers.as_ref()?.runtime().clone();
        let name = run_dir.file_name()?.to_string_lossy().into_owned();
        let roles = task.clone().watch_role(runtime.clone(), name.clone());
        let is_listed_early = task.is_replica || address.is_some();
        let instance = IsolatedInstance { tags, check_results: None, roles, is_listed_early };
        let Some(check) = task.check.clone().or(instead_of_http) else { return Some(instance) };
        let (sender, verdicts) = mpsc::channel(1);
        // A check is never cancelled, since that would leave its process in the container.
        synod_task::spawn(async move {
            let started = Instant::now();
            let mut history = CheckHistory::new(is_healthy);
            let mut has_warned = false;
            let mut pause = Duration::from_millis(history.first_pause_ms(&check));
            while tokio::time::timeout(pause, sender.closed()).await.is_err() {
                let begun_ms = started.elapsed().as_millis() as u64;
                let result = match history.has_passed() {
                    true => task.check_once(&check, &runtime, &name).await,
                    false => task.check_start(&check, &runtime, &name).await,
                };
                let ages_ms = begun_ms..started.elapsed().as_millis() as u64;
                let (decides, pause_ms) = if let Err(CheckFailure::NotRun(error)) = &result {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(task = %name, %error, "cannot run a health check; retrying");
                    }
                    history.record_not_run(&check, ages_ms)
                } else {
                    has_warned = false;
                    history.record(&check, result.is_ok(), ages_ms)
                };

                // Probes of healthy ports run together. Commands would compete for the CPU.
                let is_routine = result.is_ok() && check.command.is_empty();
                if decides {
                    let _ = sender.send(result.map(|()| CheckPass::All)).await;
                }
                pause = Duration::from_millis(pause_ms);
                if is_routine {
                    pause = crate::wakeups::until_multiple(pause);
                }
            }
        });
        Some(IsolatedInstance { check_results: Some(verdicts), ..instance })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::ExtraResources;

    /// Returns the published ports, and whether `PORT` is set, for a task with two ports.
    fn ports(published: &[(&str, u16)], image: &str) -> (Vec<(u16, u16)>, bool) {
        let published = published.iter().map(|&(name, port)| (name.to_owned(), port)).collect();
        let isolation = Isolation { published, ..Isolation::default() };
        let ports = ["http", RELAY_PORT].map(|name| Port { name: name.into(), number: None });
        let variables = [("PORT".into(), 1), (ports[0].variable(), 1), (ports[1].variable(), 2)];
        let mut env = BTreeMap::from(variables.map(|(name, port)| (name, format!("2000{port}"))));
        let extras = ExtraResources { ports: ports.into(), ..ExtraResources::default() };
        let job = Job { name: "web".into(), extras, ..Job::default() };
        let image = ImageConfig::parse(image.as_bytes()).unwrap();
        let bundle = Path::new("/b");
        let node = NodeSettings::default();
        let task = IsolatedTask::new(&job, &isolation, &image, bundle, &node, "s", &mut env);
        let network = task.unwrap().network;
        assert_eq!(network.relay, Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 20_002))));
        assert_eq!(env["SYNOD_PORT_HTTP"], network.published[0].1.to_string());
        assert_eq!(env["HOSTNAME"], "web-0");
        (network.published, env.contains_key("PORT"))
    }

    /// Returns what the relay of a service with this port announces, and the port's bind address.
    fn exposure(
        name: &str,
        address: Option<IpAddr>,
        is_private: bool,
    ) -> (TlsSupport, Vec<IpAddr>) {
        let addresses = address.iter().map(|ip| (name.to_owned(), *ip)).collect();
        let isolation = Isolation { addresses, ..Isolation::default() };
        let mut job = Job { isolation: Some(isolation.clone()), ..Job::service("web") };
        job.extras.ports = vec![Port { name: name.into(), number: None }];
        let mut env = BTreeMap::from([(job.extras.ports[0].variable(), "20001".to_owned())]);
        let image = ImageConfig::parse(b"{}").unwrap();
        let mut node = NodeSettings::default();
        node.overrides.private_ports = is_private;
        let task = IsolatedTask::new(&job, &isolation, &image, "/b".as_ref(), &node, "s", &mut env);
        let task = task.unwrap();
        (task.tls_support(), task.network.addresses.iter().map(|(_, ip)| *ip).collect())
    }

    #[test]
    fn only_the_balancers_port_is_private_and_balancers_get_no_loopback_port() {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        assert_eq!(exposure("http", None, false), (TlsSupport::Balancers, vec![loopback]));
        assert_eq!(exposure("p80", None, false), (TlsSupport::Balancers, vec![]));
        assert_eq!(exposure("http", None, true), (TlsSupport::Required, vec![loopback]));
        assert_eq!(exposure("p80", None, true), (TlsSupport::Required, vec![]));
        assert_eq!(exposure("p80", Some(loopback), true), (TlsSupport::Calls, vec![loopback]));
        assert_eq!(exposure(RELAY_PORT, None, true), (TlsSupport::Calls, vec![]));
    }

    #[test]
    fn port_with_the_proxy_protocol_is_out_of_reach_for_a_balancer_without_it() {
        let ports = [Port::routed(25), Port::routed(2222)];
        let mut env = BTreeMap::from_iter(
            ports.iter().zip(["20001", "20002"]).map(|(port, host)| (port.variable(), host.into())),
        );
        let isolation = Isolation {
            published: ports.iter().map(|port| port.name.clone()).zip([25, 22]).collect(),
            proxy_protocol: vec![25],
            ..Isolation::default()
        };
        let mut job = Job::service("mail");
        job.extras.ports = ports.into();

        let image = ImageConfig::parse(b"{}").unwrap();
        let node = NodeSettings::default();
        let task = IsolatedTask::new(&job, &isolation, &image, "/b".as_ref(), &node, "s", &mut env);
        let task = task.unwrap();

        assert_eq!(task.network.routed, [(20_001, 25), (2_222, 22)]);
        assert_eq!(task.proxied_ports, [(25, 20_001)]);
        assert!(task.network.addresses.contains(&(20_001, Ipv4Addr::LOCALHOST.into())));
    }

    #[test]
    fn relay_of_a_loopback_node_stays_on_loopback() {
        for node in ["http://localhost:2379", "127.0.0.2:2379", "https://[::1]:2379"] {
            assert!(relay_ip(node).is_loopback(), "{node}");
        }
        assert!(relay_ip("n1.example:2379").is_unspecified());
    }

    #[test]
    fn container_port_falls_back_from_mapping_to_expose_to_host_port() {
        let exposes = r#"{"config":{"ExposedPorts":{"80/tcp":{}}}}"#;
        assert_eq!(ports(&[("http", 81)], exposes), (vec![(20_001, 81)], false));
        assert_eq!(ports(&[], exposes), (vec![(20_001, 80)], false));
        assert_eq!(ports(&[], "{}"), (vec![(20_001, 20_001)], true));
    }
}
