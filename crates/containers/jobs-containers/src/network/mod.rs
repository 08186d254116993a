//! The network of an isolated container.
//!
//! The container has a network namespace with one interface, which leads to its node's router. The
//! task's shim runs the [`Network`] beside that path: the name server, the recorder of calls, and the
//! relay that brings in the connections to published ports. So all of it keeps working while the agent
//! is down. The agent passes it the names through the files of each [`Zone`].

mod bindings;
mod calls;
mod datagram;
mod dns;
mod encryption;
mod fence;
mod filter;
mod gateway;
mod liveness;
mod names;
mod peers;
mod pump;
mod recorder;
mod redirect;
mod relay;
mod relayed_calls;
mod shortcuts;
mod tap;
mod udp;
mod unpublished;
mod zones;

pub use bindings::{Binding, Bindings};
pub use calls::{CallOutbox, Calls, MethodCalls, load_attempts, load_holds, load_statements};
pub use encryption::{Admission, has_balancer_connections};
pub use fence::FenceLease;
pub use gateway::{ETCD_HOSTS, S3_HOST, TELEMETRY_HOST, Upstreams, listen_for_telemetry};
pub use names::EtcSettings;
pub use names::NameTable;
pub use peers::{Destination, PeerNames, host_name};
pub use synod_jobs_relay::{Endpoint, Services};
pub use zones::{Answer, Candidate, Member, Membership, ServiceName, Zone};

use bindings::BindingLog;
use calls::CallLog;
use recorder::Recorder;
use relay::Relay;
use relayed_calls::RelayedCalls;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use synod_jobs_relay::RelayKeys;
use synod_jobs_router::{Namespace, Router};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// The link in the bundle through which the runtime finds the network namespace.
pub(crate) const NAMESPACE_LINK: &str = "netns";
/// The files in the bundle that are mounted in the container's `/etc`.
pub(crate) const ETC_FILES: [&str; 3] = [names::HOSTS, names::HOSTNAME, names::RESOLV_CONF];

/// The address of Docker's embedded name server, which configuration files often name.
const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Maximum connections that one container's relay carries at once.
const CONNECTIONS_MAX: u32 = 8_192;
/// The open file limit that the relay requests and the container inherits.
const OPEN_FILES_LIMIT: u64 = 65_536;
/// The file in the bundle that holds the relay's key after a rotation.
const KEY_FILE: &str = "relay-key";
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The time connections get to deliver their last bytes after the container has ended.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of a container's network.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct NetworkSpec {
    /// The container's bundle directory.
    pub dir: PathBuf,
    /// The key that callers without TLS must present, until [`NetworkSpec::replace_key`] is called.
    pub key: String,
    /// The keys for TLS, unless the [`NameTable`] has later ones.
    #[serde(default)]
    pub tls_keys: Option<RelayKeys>,
    /// The container port that balancers reach through the relay.
    #[serde(default)]
    pub served_port: Option<u16>,
    /// The ports whose connections balancers pass through, as (public port, container port).
    #[serde(default)]
    pub routed: Vec<(u16, u16)>,
    /// The address at which other relays connect, if the container is a service.
    pub relay: Option<SocketAddr>,
    /// The published ports, as (host port, container port).
    pub published: Vec<(u16, u16)>,
    /// The published UDP ports, as (host port, container port).
    #[serde(default)]
    pub published_udp: Vec<(u16, u16)>,
    /// The bind address of each host port that does not listen on all addresses.
    #[serde(default)]
    pub addresses: Vec<(u16, IpAddr)>,
    /// The host ports that listen on all IPv4 addresses, and not on IPv6 as well.
    #[serde(default)]
    pub ipv4_only: Vec<u16>,
    /// The name servers for other names than those of services, if not the machine's.
    #[serde(default)]
    pub name_servers: Vec<IpAddr>,
    /// The host ports that the job has not published. Only the node itself may connect to them.
    #[serde(default)]
    pub unpublished: Vec<u16>,
    /// Whether the container may connect only to services.
    #[serde(default)]
    pub is_internal: bool,
    /// A file whose existence makes the published TCP ports refuse connections.
    #[serde(default)]
    pub closed_while: Option<PathBuf>,
    /// Its address and its networks.
    #[serde(default)]
    pub membership: Option<Membership>,
    /// Its first lease, if its packets may pass only while it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<FenceLease>,
    /// Whether its calls, look-ups and connections are not to be recorded.
    #[serde(default)]
    pub is_unrecorded: bool,
}

impl NetworkSpec {
    /// Creates settings with a new key and no open ports.
    pub fn new(dir: &Path) -> io::Result<NetworkSpec> {
        let key = NetworkSpec::random_key()?;
        Ok(NetworkSpec { dir: dir.to_owned(), key, ..NetworkSpec::default() })
    }

    /// Returns the bind address of a published host port.
    fn host_address(&self, port: u16) -> SocketAddr {
        let ip =
            self.addresses.iter().find(|(known_port, _)| *known_port == port).map(|(_, ip)| *ip);
        SocketAddr::new(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port)
    }

    /// Returns the container ports that balancers may reach.
    fn balancer_ports(&self) -> BTreeSet<u16> {
        self.routed.iter().map(|(_, port)| *port).chain(self.served_port).collect()
    }

    /// Returns the key that callers without TLS must present now.
    pub fn current_key(&self) -> String {
        std::fs::read_to_string(self.dir.join(KEY_FILE)).unwrap_or_else(|_| self.key.clone())
    }

    /// Rotates the key: the running relay requires `key` for new connections.
    pub fn replace_key(&self, key: &str) -> io::Result<()> {
        let temporary = self.dir.join(KEY_FILE).with_extension("new");
        std::fs::write(&temporary, key)?;
        std::fs::rename(temporary, self.dir.join(KEY_FILE))
    }

    /// Returns 128 random bits in hexadecimal.
    pub fn random_key() -> io::Result<String> {
        let mut bytes = [0; 16];
        SystemRandom::new()
            .fill(&mut bytes)
            .map_err(|_| io::Error::other("the system random number generator failed"))?;
        Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
    }
}

/// A running network. Its dedicated thread exits when this is dropped.
pub struct Network {
    container: Arc<Namespace>,
    /// One permit for each connection that the relay may still carry.
    connections: Arc<Semaphore>,
    failure: oneshot::Receiver<io::Error>,
}

impl Network {
    /// Checks that this machine can isolate containers. The error says what to install.
    pub async fn probe(dir: &Path) -> io::Result<()> {
        if dir.to_string_lossy().contains(',') {
            let message = "runc cannot isolate containers in a directory whose path has a comma";
            return Err(io::Error::other(format!("{message}: rename the data directory")));
        }
        synod_task::spawn_blocking(Router::probe).await?
    }

    /// Sets up the network for a container to join. Raises this process's limit on open files.
    pub async fn start(spec: &NetworkSpec) -> io::Result<Network> {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let target_limit = maximum.unwrap_or(OPEN_FILES_LIMIT).min(OPEN_FILES_LIMIT);
        let current = current.map(|current| current.max(target_limit));
        setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
        let started = Network::spawn(spec.clone()).await;
        started.map_err(|e| io::Error::other(format!("cannot set up the container's network: {e}")))
    }

    async fn spawn(spec: NetworkSpec) -> io::Result<Network> {
        let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX as usize));
        let container = Arc::new(Namespace::create()?);
        let (ready, is_ready) = oneshot::channel();
        let (mut failed, failure) = oneshot::channel();
        let namespace = container.clone();
        let permits = connections.clone();
        // A dedicated thread can switch namespaces, and keeps traffic from delaying the shim's
        // deadline handling.
        std::thread::Builder::new().name("network".into()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let ended = runtime.and_then(|runtime| {
                runtime.block_on(async {
                    tokio::select! {
                        ended = run(spec, namespace, permits, ready) => ended,
                        () = failed.closed() => Ok(()),
                    }
                })
            });
            if let Err(e) = ended {
                let _ = failed.send(e);
            }
        })?;
        let mut network = Network { container, connections, failure };
        match timeout(START_TIMEOUT, is_ready).await {
            Ok(Ok(())) => Ok(network),
            Ok(Err(_)) => Err(network.wait_for_failure().await),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Waits until the network stops working. Must not be called again after it has returned.
    pub async fn wait_for_failure(&mut self) -> io::Error {
        (&mut self.failure)
            .await
            .unwrap_or_else(|_| io::Error::other("the container's network relay has stopped"))
    }

    /// Waits briefly for open connections to finish, after the container has ended.
    pub async fn flush(&self) {
        let flushed = async {
            let _relayed = self.connections.acquire_many(CONNECTIONS_MAX).await;
            while self.container.enter(is_sending).unwrap_or(false) {
                tokio::time::sleep(FLUSH_TIMEOUT / 20).await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flushed).await;
    }
}

/// Returns whether a closed connection in this thread's namespace has data that is not acknowledged.
fn is_sending() -> io::Result<bool> {
    // The kernel's codes of FIN_WAIT1, LAST_ACK and CLOSING.
    let is_closing =
        |line: &str| matches!(line.split_whitespace().nth(3), Some("04" | "09" | "0B"));
    let table = |name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}"));
    Ok((table("tcp")? + &table("tcp6").unwrap_or_default()).lines().any(is_closing))
}

/// Sets up the network, and runs it until it fails.
async fn run(
    spec: NetworkSpec,
    container: Arc<Namespace>,
    connections: Arc<Semaphore>,
    ready: oneshot::Sender<()>,
) -> io::Result<()> {
    let membership = spec.membership.clone().ok_or(io::ErrorKind::InvalidInput)?;
    let attachment = membership.attachment.clone();
    let router = Arc::new(attachment.open_router()?);
    attachment.attach(&container, &router)?;
    let calls = Arc::new(CallLog::new(spec.is_unrecorded));
    let bindings = Arc::new(BindingLog::open(&spec.dir)?);
    redirect::install(
        &container,
        &attachment,
        spec.balancer_ports(),
        dns::start(&container, router.clone(), &spec, bindings.clone(), calls.clone())?,
    )?;
    spec.fence.map_or(Ok(()), |lease| lease.install(&container))?;
    container.link_at(&spec.dir.join(NAMESPACE_LINK))?;
    for &(port, target) in &spec.published_udp {
        udp::publish(container.clone(), attachment.clone(), spec.host_address(port), target)?;
    }
    synod_task::spawn(calls.clone().keep_saved(spec.dir.clone()));
    let recorder = Recorder::open(
        [&container, &router],
        membership.clone(),
        &spec.dir,
        bindings.clone(),
        calls.clone(),
    )?;
    RelayedCalls::start(&router, &spec.dir, membership, bindings, calls, connections.clone())?;
    Relay::start([container, router.clone()], attachment, spec, connections)?;
    let _ = ready.send(());
    Err(recorder.run().await)
}
