//! Creates a node's router, takes it over from an earlier agent, and keeps it as the policy says.

use crate::attachment::link_name;
use crate::firewall::{self, Unrouted};
use crate::links::{Links, Route};
use crate::probes::{Echoes, Probes};
use crate::programs::{nft, replace_file, set_sysctl};
use crate::uplink::{add_uplink, blocks_answers, remove_uplink};
use crate::{
    Attachment, Conntrack, Namespace, Peer, bell, holder, keep_half_closed, machine, tunnel,
    wireguard,
};
use ipnet::{IpNet, Ipv6Net};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};
use synod_jobs_network::{
    CONTAINER_LINKS, Flow, FlowAction, MESH_LINK, PORT, Policy, Range, Subnet, UPLINK, Uplink,
};

const STATE_FILE: &str = "router.json";
/// The name of the agent's link to the namespace.
const AGENT: &str = "agent";
/// The number of UDP ports that are tried.
const PORTS: u16 = 16;
/// How long a router waits for its last port, which the previous one may still be closing.
const PORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The bytes that WireGuard adds to a packet over IPv6, and the MTU of a usual network.
const OVERHEAD: u32 = 80;
const ETHERNET_MTU: u32 = 1_500;
/// The kernel takes IPv6 off an interface with a smaller MTU.
const IPV6_MTU_MIN: u32 = 1_280;
/// The time between two checks of a firewall that has not visibly changed.
const FIREWALL_INTERVAL: Duration = Duration::from_secs(60);
/// The time that the ends of a condemned connection get to fetch their resets.
const RESET_TIME: Duration = Duration::from_secs(2);

/// The router's fixed settings. Later releases must be able to read them.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub(crate) struct State {
    boot_id: String,
    pub namespace: u64,
    range: Range,
    subnet: Subnet,
    pub uplink: Uplink,
    /// The hardware address of the machine's end of the uplink.
    #[serde(default)]
    uplink_mac: Option<[u8; 6]>,
    /// The address at which the tunnel listens, if it runs in user space.
    listen: IpAddr,
    port: u16,
    pub is_userspace: bool,
    #[serde(default)]
    unrouted: Unrouted,
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

impl State {
    pub fn load(dir: &Path) -> Option<State> {
        serde_json::from_slice(&std::fs::read(dir.join(STATE_FILE)).ok()?).ok()
    }

    fn save(&self, dir: &Path) -> io::Result<()> {
        replace_file(&dir.join(STATE_FILE), &serde_json::to_vec(self)?)
    }

    pub fn is_of_this_boot(&self) -> bool {
        self.boot_id == boot_id()
    }
}

/// Opens the tunnel's socket. The unspecified address includes IPv6 if the machine has it.
fn bind(address: IpAddr, port: u16) -> io::Result<UdpSocket> {
    match address.is_unspecified().then(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))) {
        Some(Err(e)) if e.kind() == ErrorKind::AddrInUse => Err(e),
        Some(Ok(socket)) => Ok(socket),
        _ => UdpSocket::bind((address, port)),
    }
}

/// Opens the first free port. Firewalls know only the first, so a router waits for its `last` one.
fn first_port<T>(last: Option<u16>, open: impl Fn(u16) -> io::Result<T>) -> io::Result<(u16, T)> {
    let deadline = Instant::now() + PORT_TIMEOUT;
    for port in PORT..PORT + PORTS {
        loop {
            match open(port) {
                Err(e) if e.kind() != ErrorKind::AddrInUse => return Err(e),
                Err(_) if last == Some(port) && Instant::now() < deadline => {}
                Err(_) => break,
                Ok(opened) => return Ok((port, opened)),
            }
            std::thread::sleep(PORT_TIMEOUT / 20);
        }
    }
    Err(io::Error::other(format!("the UDP ports {PORT} to {} are in use", PORT + PORTS - 1)))
}

/// Creates a namespace that forwards by an empty policy, and has no interfaces yet.
fn create_namespace(range: Range, subnet: Subnet, uplink: Uplink) -> io::Result<Namespace> {
    let namespace = Namespace::create()?;
    namespace.enter(|| {
        nft(&Policy::empty(range, subnet, uplink).ruleset())?;
        // A new namespace inherits these from the machine.
        for (name, value) in [("rp_filter", "1"), ("send_redirects", "0"), ("arp_ignore", "0")] {
            set_sysctl(&format!("ipv4/conf/all/{name}"), value)?;
            set_sysctl(&format!("ipv4/conf/default/{name}"), value)?;
        }
        set_sysctl("ipv4/ip_forward", "1")?;
        // A segment outside the window would otherwise skip NAT, and get its connection reset.
        set_sysctl("netfilter/nf_conntrack_tcp_be_liberal", "1")?;
        let _ = set_sysctl("ipv6/conf/all/forwarding", "1");
        let _ = set_sysctl("ipv6/conf/default/accept_dad", "0");
        let links = Links::open()?;
        links.set_up("lo")?;
        for address in [subnet.gateway(), Subnet::relay_of(subnet.gateway()).0] {
            links.add_address("lo", IpAddr::from(address).into(), false)?;
        }
        links.add_route(Route { to: subnet.net().into(), ..Route::default() })
    })?;
    Ok(namespace)
}

/// A node's router. Dropping it leaves the router to the next agent.
pub struct Router {
    dir: PathBuf,
    state: State,
    public_key: [u8; 32],
    namespace: Namespace,
    links: Links,
    machine: Links,
    conntrack: Conntrack,
    probes: Probes,
    holder: Option<Child>,
    /// What this agent has applied last.
    policy: Option<Policy>,
    peers: Option<Vec<Peer>>,
    gateways: BTreeSet<Subnet>,
    /// The peers that the kernel's WireGuard has.
    known_peers: Vec<Peer>,
    /// The generation of the machine's rules at their last repair, and its time.
    repaired: Option<(Option<u32>, Instant)>,
    condemned: Vec<(Flow, Instant)>,
    /// The MTU of the interface to the other nodes.
    mtu: u32,
    is_uplink_blocked: bool,
}

impl Router {
    /// Checks that the machine can have a router, without changing the machine.
    pub fn probe() -> io::Result<()> {
        let range = Range::avoiding(&[]);
        let router = create_namespace(range, Subnet::of(range.net().addr()), Uplink(0))?;
        add_uplink(&Namespace::create()?.enter(Links::open)?, &router).map(drop)
    }

    /// Returns whether `dir` has had a router since the machine's boot.
    pub fn has_run(dir: &Path) -> bool {
        State::load(dir).is_some_and(|state| state.is_of_this_boot())
    }

    /// Returns the subnet of the last router in `dir`.
    pub fn last_subnet(dir: &Path) -> Option<Subnet> {
        State::load(dir).map(|state| state.subnet)
    }

    /// Takes over the router in `dir`, if a process still holds it.
    pub fn adopt(dir: &Path) -> io::Result<Option<Router>> {
        let found = State::load(dir).zip(holder::hold(dir, AGENT).ok());
        found.map(|(state, namespace)| Router::open(dir, state, namespace)).transpose()
    }

    fn open(dir: &Path, state: State, namespace: Namespace) -> io::Result<Router> {
        namespace.enter(keep_half_closed)?;

        Ok(Router {
            dir: dir.to_owned(),
            public_key: wireguard::public_key(dir)?,
            links: namespace.enter(Links::open)?,
            machine: Links::open()?,
            conntrack: Conntrack::open(&namespace)?,
            probes: Probes::open(&namespace, state.subnet)?,
            holder: None,
            policy: None,
            peers: None,
            gateways: BTreeSet::new(),
            known_peers: holder::load_peers(dir).unwrap_or_default(),
            repaired: None,
            condemned: Vec::new(),
            mtu: ETHERNET_MTU - OVERHEAD,
            is_uplink_blocked: false,
            state,
            namespace,
        })
    }

    /// Creates a router in `dir`. A tunnel in user space listens at the address `listen`.
    pub fn create(dir: &Path, range: Range, subnet: Subnet, listen: IpAddr) -> io::Result<Router> {
        std::fs::create_dir_all(dir)?;
        let last = State::load(dir);
        let machine = Links::open()?;
        // A machine that is itself a container can keep its interfaces across a boot.
        if let Some(State { uplink, uplink_mac: Some(mac), .. }) = &last {
            remove_uplink(&machine, *uplink, *mac)?;
        }
        let recent = last.clone().filter(State::is_of_this_boot);
        if let Some(last) =
            recent.as_ref().filter(|last| machine.index(&last.uplink.name()).is_err())
        {
            firewall::remove(last.uplink);
        }
        let namespace = create_namespace(range, subnet, Uplink(0))?;
        let links = namespace.enter(Links::open)?;
        let key = wireguard::private_key(dir)?;
        let is_userspace = machine.add_wireguard(MESH_LINK, &namespace).is_err();
        if is_userspace {
            tunnel::open_device(&namespace)?;
        }
        let _ = namespace.enter(|| set_sysctl(&format!("ipv6/conf/{MESH_LINK}/disable_ipv6"), "1"));
        links.set_mtu(MESH_LINK, ETHERNET_MTU - OVERHEAD)?;
        let (port, socket) = first_port(last.map(|last| last.port), |port| {
            let socket = is_userspace.then(|| bind(listen, port)).transpose()?;
            if !is_userspace {
                wireguard::listen(&namespace, &key, port)?;
            }
            links.set_up(MESH_LINK).map(|()| socket)
        })?;
        links.add_route(Route {
            to: range.net().into(),
            link: Some(MESH_LINK),
            ..Route::default()
        })?;
        let (uplink, mac) = add_uplink(&machine, &namespace)?;
        let state = State {
            boot_id: boot_id(),
            namespace: namespace.id()?,
            uplink,
            uplink_mac: Some(mac),
            unrouted: recent.map(|last| last.unrouted).unwrap_or_default(),
            range,
            subnet,
            listen,
            port,
            is_userspace,
        };
        replace_file(&dir.join(holder::PEERS_FILE), b"[]")?;
        state.save(dir)?;
        holder::register(dir, AGENT, &namespace)?;
        let mut router = Router::open(dir, state, namespace)?;
        router.holder = Some(holder::spawn(dir, router.state.namespace, socket)?);
        Ok(router)
    }

    /// Removes the router. Containers that still run lose their network, and their keepers stop them.
    pub fn destroy(mut self) {
        holder::notify(&self.dir, self.state.namespace, Signal::KILL);
        let _ = self.holder.take().map(|mut child| child.kill().and(child.wait()));
        // The kernel would remove them too, but later, and only after the last keeper has exited.
        for link in self.namespace.enter(Links::names).unwrap_or_default() {
            let _ = self.links.delete(&link);
        }
        firewall::remove(self.state.uplink);
    }

    pub fn range(&self) -> Range {
        self.state.range
    }

    pub fn subnet(&self) -> Subnet {
        self.state.subnet
    }

    pub fn uplink(&self) -> Uplink {
        self.state.uplink
    }

    pub fn public_key(&self) -> [u8; 32] {
        self.public_key
    }

    /// Returns whether someone has deleted the uplink.
    pub fn is_broken(&self) -> bool {
        let gone = rustix::io::Errno::NODEV.raw_os_error();
        self.links.index(UPLINK).is_err_and(|e| e.raw_os_error() == Some(gone))
    }

    /// Describes this end of WireGuard, on a machine that others reach at `host`.
    pub fn tunnel(&self, host: &str) -> synod_jobs_network::Tunnel {
        let State { port, is_userspace, .. } = self.state;
        let public_key = self.public_key;
        let endpoint = format!("{host}:{port}");
        synod_jobs_network::Tunnel { public_key, endpoint, is_userspace }
    }

    /// Returns what a keeper needs to connect a container with this address.
    pub fn attachment(&self, address: Ipv4Addr) -> Attachment {
        let dir = self.dir.clone();
        let range = self.state.range;
        let has_ipv6 = self.mtu >= IPV6_MTU_MIN && machine::has_ipv6_route();
        Attachment { dir, range, address, has_ipv6, mtu: Some(self.mtu) }
    }

    /// Opens the socket at which keepers [ask for new rules](crate::ring_agent). It holds the namespace.
    pub fn open_bell(&self) -> io::Result<UnixListener> {
        bell::listen(&self.namespace)
    }

    /// Returns the router's address on the uplink, if the machine's firewall blocks output to it.
    pub fn blocked_uplink(&self) -> Option<Ipv4Addr> {
        self.is_uplink_blocked.then(|| self.state.uplink.ipv4()[1])
    }

    /// Applies a policy, removes the links of other containers, and ends the connections that it forbids.
    pub fn set_policy(&mut self, policy: &Policy) -> io::Result<()> {
        if self.policy.as_ref() == Some(policy) {
            return Ok(());
        }
        let before = self.policy.take();
        self.namespace.enter(|| nft(&policy.ruleset()))?;
        if before
            .is_none_or(|old| old.containers.keys().any(|a| !policy.containers.contains_key(a)))
        {
            let kept = BTreeSet::from_iter(policy.containers.keys().copied().map(link_name));
            for link in self.namespace.enter(Links::names)? {
                if link.starts_with(CONTAINER_LINKS) && !kept.contains(&link) {
                    self.links.delete(&link)?;
                }
            }
            holder::prune(&self.dir, self.state.namespace);
        }
        let mut stale = Vec::new();
        self.conntrack
            .for_each(|flow| stale.extend(policy.review(&flow).map(|how| (flow, how))))?;
        // A flow may have ended by itself meanwhile.
        for (flow, action) in stale {
            if action == FlowAction::Forget {
                let _ = self.conntrack.forget(&flow);
            } else if self.conntrack.condemn(&flow).is_ok() {
                for (from, to) in [(flow.destination, flow.client), (flow.source, flow.server)] {
                    if policy.range.net().contains(to.ip()) || Uplink::has_address(*to.ip()) {
                        self.probes.provoke(from, to);
                    }
                }
                self.condemned.push((flow, Instant::now()));
            }
        }
        self.policy = Some(policy.clone());
        Ok(())
    }

    /// Sets the nodes whose packets are accepted.
    pub fn set_peers(&mut self, peers: &[Peer]) -> io::Result<()> {
        if self.peers.as_deref() == Some(peers) {
            return Ok(());
        }
        if !self.state.is_userspace {
            wireguard::set_peers(&self.namespace, &self.known_peers, peers)?;
            self.known_peers = peers.to_vec();
        }
        if holder::load_peers(&self.dir).as_deref() != Some(peers) {
            replace_file(&self.dir.join(holder::PEERS_FILE), &serde_json::to_vec(peers)?)?;
        }
        holder::notify(&self.dir, self.state.namespace, Signal::HUP);
        self.fit_mtu(peers)?;
        self.peers = Some(peers.to_vec());
        Ok(())
    }

    /// Makes the tunnel's packets fit the machine's routes to these peers.
    fn fit_mtu(&mut self, peers: &[Peer]) -> io::Result<()> {
        let paths = peers.iter().filter_map(|peer| machine::path_mtu(peer.endpoint?));
        self.mtu = paths.fold(ETHERNET_MTU, u32::min).saturating_sub(OVERHEAD);
        self.links.set_mtu(MESH_LINK, self.mtu)
    }

    /// Follows a change of the MTU of the machine's interfaces.
    pub fn refit_mtu(&mut self) -> io::Result<()> {
        self.peers.clone().map_or(Ok(()), |peers| self.fit_mtu(&peers))
    }

    fn route_to(
        &self,
        subnet: Subnet,
        change: fn(&Links, Route<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let to = IpAddr::from(subnet.gateway()).into();
        let uplink = self.state.uplink;
        let [source, via] = uplink.ipv4().map(|address| Some(address.into()));
        let route = Route { to, link: Some(&uplink.name()), via, source, metric: uplink.0.into() };
        change(&self.machine, route)
    }

    /// Gives the machine's balancer and monitor a route to the routers of these subnets, and to no other.
    pub fn set_gateways(&mut self, reached: BTreeSet<Subnet>) -> io::Result<()> {
        if self.gateways.is_empty() {
            let uplink = self.state.uplink.name();
            let routes = machine::routes_through(&uplink);
            let stale = routes.filter(|to| self.state.range.net().contains(to)).map(Subnet::of);
            self.gateways = stale.filter(|subnet| !reached.contains(subnet)).collect();
        }
        for subnet in self.gateways.difference(&reached) {
            self.route_to(*subnet, Links::delete_route)?;
        }
        for subnet in reached.difference(&self.gateways) {
            self.route_to(*subnet, Links::add_route)?;
        }
        self.gateways = reached;
        Ok(())
    }

    /// Pings the routers of these subnets.
    pub fn ping(&self, subnets: &[Subnet]) {
        subnets.iter().for_each(|subnet| self.probes.ping(*subnet, self.mtu));
    }

    /// Returns the routers that have answered since the last call.
    pub fn answers(&self) -> Echoes {
        self.probes.answers()
    }

    /// Restores what others may have removed: the `network-keeper`, the uplink's addresses, and the
    /// machine's rules.
    pub fn maintain(&mut self) -> io::Result<()> {
        for (flow, _) in self.condemned.extract_if(.., |(_, since)| since.elapsed() >= RESET_TIME) {
            let _ = self.conntrack.forget(&flow);
        }
        let State { namespace, is_userspace, listen, port, .. } = self.state;
        if holder::find(&self.dir, namespace).is_none() {
            let _ = self.holder.take().map(|mut child| child.kill().and(child.wait()));
            let socket = is_userspace.then(|| bind(listen, port)).transpose()?;
            self.holder = Some(holder::spawn(&self.dir, namespace, socket)?);
        }
        let generation = firewall::generation();
        let is_due = self
            .repaired
            .is_none_or(|(seen, at)| seen != generation || at.elapsed() > FIREWALL_INTERVAL)
            || !machine::is_forwarding(false);
        if is_due {
            self.connect_uplink()?;
            self.refit_mtu()?;
            self.repaired = Some((generation, Instant::now()));
        }

        if (is_due || self.is_uplink_blocked)
            && let Ok(is_blocked) = blocks_answers(self.state.uplink, &self.namespace)
        {
            self.is_uplink_blocked = is_blocked;
        }
        Ok(())
    }

    fn connect_uplink(&mut self) -> io::Result<()> {
        let uplink = self.state.uplink;
        let name = self.state.uplink.name();
        self.machine.set_up(&name)?;
        self.links.set_up(UPLINK)?;
        self.forward(uplink.ipv4().map(IpAddr::from), 31, IpNet::default())?;
        self.gateways.iter().try_for_each(|subnet| self.route_to(*subnet, Links::add_route))?;
        firewall::repair(uplink, &self.state.unrouted)?;
        if machine::has_ipv6_route() {
            set_sysctl(&format!("ipv6/conf/{name}/disable_ipv6"), "0")?;
            self.namespace
                .enter(|| set_sysctl(&format!("ipv6/conf/{UPLINK}/disable_ipv6"), "0"))?;
            self.forward(uplink.ipv6().map(IpAddr::from), 64, Ipv6Net::default().into())?;
        }
        Ok(())
    }

    /// Gives the uplink's ends the addresses of one IP version, and makes the machine forward that.
    fn forward(&mut self, [near, far]: [IpAddr; 2], prefix: u8, to: IpNet) -> io::Result<()> {
        self.machine.add_address(
            &self.state.uplink.name(),
            IpNet::new_assert(near, prefix),
            true,
        )?;
        self.links.add_address(UPLINK, IpNet::new_assert(far, prefix), true)?;
        self.links.add_route(Route {
            to,
            link: Some(UPLINK),
            via: Some(near),
            ..Route::default()
        })?;
        if machine::is_forwarding(near.is_ipv6()) {
            return Ok(());
        }
        let links = machine::own_interfaces()?;
        firewall::guard(near.is_ipv6(), &links)?;
        self.state.unrouted.0[usize::from(near.is_ipv6())] = links;
        machine::enable_forwarding(near.is_ipv6())?;
        self.state.save(&self.dir)
    }
}
