//! The network of an isolated container.
//!
//! The container has a network namespace that is connected to nothing. Its outbound TCP connections
//! are carried by [`outbound`], and other outbound traffic by slirp4netns.
//!
//! Each service name has a virtual address, which an nftables rule in the namespace redirects to the
//! relay. The relay also brings in the connections to published ports, and those from other
//! containers' relays. The names are in DNS.
//!
//! The task's shim runs the [`Network`], so it keeps working while the agent is down. The agent
//! passes it the service endpoints through the files of a [`NameTable`].

mod calls;
mod datagram;
mod dns;
mod encryption;
mod gateway;
mod handoff;
mod liveness;
mod names;
mod namespace;
mod outbound;
mod peers;
mod pump;
mod relay;
mod syn;
mod udp;

pub use calls::{Calls, load_statements};
pub use encryption::{Admission, has_balancer_connections};
pub use gateway::{ETCD_HOSTS, S3_HOST, Upstreams};
pub use names::NameTable;
pub use peers::{Destination, PeerNames};
pub use synod_jobs_relay::{Endpoint, Services};

use namespace::Namespace;
use outbound::Outbound;
use relay::Relay;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use synod_jobs_relay::RelayKeys;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// The link in the bundle through which the runtime finds the network namespace.
pub(crate) const NAMESPACE_LINK: &str = "netns";
/// The files in the bundle that are mounted in the container's `/etc`.
pub(crate) const ETC_FILES: [&str; 3] = [names::HOSTS, names::HOSTNAME, names::RESOLV_CONF];

/// The container's subnet, and the address that slirp4netns gives it. Like the virtual
/// addresses, they are in the benchmarking range (RFC 2544), so they shadow no private network.
const LINK_RANGE: &str = "198.19.255.0/24";
const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 100);
/// The address of Docker's embedded name server, which configuration files often name.
const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The virtual addresses of service names.
const VIRTUAL_RANGE: &str = "198.19.0.0/17";
const FIRST_VIRTUAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);
/// The loopback port in the container to which virtual addresses are redirected. It belongs to the
/// obsolete TCPMUX protocol.
const REDIRECT_PORT: u16 = 1;

/// The packet mark of the relay's connections to published ports. See [`Namespace::aim`].
const CLIENT_MARK: u32 = 0x5359_4e44;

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
    /// The keys for TLS, unless the [`NameTable`] has later ones. A relay of release 0.2 has none.
    #[serde(default)]
    pub tls_keys: Option<RelayKeys>,
    /// The container port that balancers reach through the relay.
    #[serde(default)]
    pub served_port: Option<u16>,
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
    /// Whether the container may connect only to services.
    #[serde(default)]
    pub is_internal: bool,
    /// A file whose existence makes the published TCP ports refuse connections.
    #[serde(default)]
    pub closed_while: Option<PathBuf>,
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
    /// One permit for each connection that may still be opened: with services and through published
    /// ports, and outbound.
    connections: [Arc<Semaphore>; 2],
    failure: oneshot::Receiver<io::Error>,
}

impl Network {
    /// Checks that this machine can isolate containers. The error says what to install.
    pub async fn probe(dir: &Path) -> io::Result<()> {
        if dir.to_string_lossy().contains(',') {
            let message = "runc cannot isolate containers in a directory whose path has a comma";
            return Err(io::Error::other(format!("{message}: rename the data directory")));
        }
        Network::spawn(NetworkSpec::new(dir)?).await?;
        std::fs::remove_file(dir.join(NAMESPACE_LINK))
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
        let connections = [(); 2].map(|()| Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)));
        let (ready, is_ready) = oneshot::channel();
        let (mut failed, failure) = oneshot::channel();
        let permits = connections.clone();
        // A dedicated thread can switch namespaces, and keeps traffic from delaying the shim's
        // deadline handling.
        std::thread::Builder::new().name("network".into()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let ended = runtime.and_then(|runtime| {
                runtime.block_on(async {
                    tokio::select! {
                        ended = run(spec, permits, ready) => ended,
                        () = failed.closed() => Ok(()),
                    }
                })
            });
            if let Err(e) = ended {
                let _ = failed.send(e);
            }
        })?;
        let mut network = Network { connections, failure };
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
        let [relayed, outbound] =
            self.connections.each_ref().map(|permits| permits.acquire_many(CONNECTIONS_MAX));
        let _ = timeout(FLUSH_TIMEOUT, async { tokio::join!(relayed, outbound) }).await;
    }
}

/// Sets up the network, and runs it until it fails.
async fn run(
    spec: NetworkSpec,
    [connections, outbound_connections]: [Arc<Semaphore>; 2],
    ready: oneshot::Sender<()>,
) -> io::Result<()> {
    let namespace = Namespace::create()?;
    let mut uplink = namespace.connect_uplink().await?;
    let dns_ports = dns::start(&namespace, &spec)?;
    if spec.is_internal {
        namespace.redirect_services(true, dns_ports, "").await?;
    } else if let Err(e) = Outbound::start(
        &namespace,
        dns_ports,
        outbound_connections,
        peers::Failures::new(&spec.dir),
    )
    .await
    {
        namespace.redirect_services(false, dns_ports, "").await?;
        tracing::warn!(
            error = %e,
            "containers' outbound TCP is slower without the kernel modules nfnetlink_log and nft_log"
        );
    }
    let link = spec.dir.join(NAMESPACE_LINK);
    let _ = std::fs::remove_file(&link);
    std::os::unix::fs::symlink(namespace.path(), link)?;
    let namespace = Arc::new(namespace);
    for &(port, target) in &spec.published_udp {
        udp::publish(namespace.clone(), spec.host_address(port), target)?;
    }
    Relay::start(namespace, spec, connections)?;
    let _ = ready.send(());
    let error = uplink.wait_for_exit().await;
    // The shim also kills slirp4netns when the container exits, and the relay may still have data.
    tokio::time::sleep(2 * FLUSH_TIMEOUT).await;
    Err(error)
}
