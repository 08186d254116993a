//! The tags by which a service instance announces its relay.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use synod_jobs_network::{Subnet, Uplink};
use synod_kv_coordination::{InstanceRecord, RELAY_TAG};

/// The prefix of the tag that holds a container's own address.
pub const ADDRESS_TAG: &str = "synod-address=";
/// The tag of a draining instance whose successor is about to start. Balancers hold requests for that.
pub const REPLACED_TAG: &str = "synod-replaced";
/// The start of a tag with a public port at which the instance expects a PROXY protocol header.
pub const PROXY_PROTOCOL_TAG: &str = "synod-proxy-protocol=";

/// The callers that a relay accepts by TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsSupport {
    /// The instance announces no TLS.
    None,
    /// Other relays. The instance has no port for balancers.
    Calls,
    /// Balancers too, which may instead connect to the instance's registered address.
    Balancers,
    /// Balancers too, which must not connect to the registered address.
    Required,
}

const TAGS: [(TlsSupport, &str); 3] = [
    (TlsSupport::Calls, "synod-relay-tls=calls"),
    (TlsSupport::Balancers, "synod-relay-tls=balancers"),
    (TlsSupport::Required, "synod-relay-tls=required"),
];

impl TlsSupport {
    /// Returns the tag that announces it.
    pub fn tag(self) -> Option<String> {
        TAGS.iter().find(|(support, _)| *support == self).map(|(_, tag)| (*tag).to_owned())
    }

    /// Returns whether balancers and monitors can reach the instance through its relay.
    pub fn serves_balancers(self) -> bool {
        matches!(self, TlsSupport::Balancers | TlsSupport::Required)
    }
}

/// What a balancer passes to a container from its visitor's address. A container that has published a
/// port expects no proxy, and may trust the private address that a balancer has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ShownVisitors {
    #[default]
    None,
    /// The connections of TLS and TCP routes.
    Connections,
    /// Those, and the requests of HTTP routes.
    All,
}

impl ShownVisitors {
    /// Returns the tag that announces it.
    pub fn tag(self) -> Option<&'static str> {
        match self {
            ShownVisitors::None => None,
            ShownVisitors::Connections => Some("synod-visitors=connections"),
            ShownVisitors::All => Some("synod-visitors=all"),
        }
    }

    /// Returns what an instance with these tags announces.
    fn of(tags: &[String]) -> ShownVisitors {
        let is_announced =
            |shown: &ShownVisitors| tags.iter().any(|tag| Some(tag.as_str()) == shown.tag());
        [ShownVisitors::All, ShownVisitors::Connections]
            .into_iter()
            .find(is_announced)
            .unwrap_or_default()
    }
}

/// An instance's relay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Announcement {
    /// The relay's `HOST:PORT`.
    pub address: String,
    /// The public ID from which its keys are derived.
    pub id: String,
    pub tls: TlsSupport,
    /// The container's own address.
    pub container: Option<Ipv4Addr>,
    pub visitors: ShownVisitors,
}

impl Announcement {
    /// Returns an instance's relay, if it has one.
    pub fn of(instance: &InstanceRecord) -> Option<Announcement> {
        let (host, _) = instance.address.rsplit_once(':')?;
        let tag = instance.tags.iter().find_map(|tag| tag.strip_prefix(RELAY_TAG))?;
        let (port, id) = tag.split_once('/')?;
        let found = TAGS.iter().find(|(_, tag)| instance.tags.iter().any(|own| own == tag));
        let tls = found.map_or(TlsSupport::None, |(support, _)| *support);
        let container =
            instance.tags.iter().find_map(|tag| tag.strip_prefix(ADDRESS_TAG)?.parse().ok());
        let visitors = ShownVisitors::of(&instance.tags);
        let address = format!("{host}:{port}");
        Some(Announcement { address, id: id.to_owned(), tls, container, visitors })
    }

    /// Returns the `HOST:PORT` at which this machine reaches the relay: in the containers' network if a
    /// router here leads there, and otherwise on the relay's machine.
    pub fn nearest_address(&self) -> String {
        let inside = || {
            let gateway = Subnet::of(self.container?).gateway();
            let port = self.address.rsplit(':').next()?;
            // Connecting a UDP socket looks up the route, and sends nothing.
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
            socket.connect((gateway, port.parse().ok()?)).ok()?;
            let IpAddr::V4(source) = socket.local_addr().ok()?.ip() else { return None };
            Uplink::has_address(source).then(|| format!("{gateway}:{port}"))
        };
        inside().unwrap_or_else(|| self.address.clone())
    }
}
