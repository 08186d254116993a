//! Changes the interfaces, addresses and routes of a network namespace.

use crate::Namespace;
use crate::netlink::Netlink;
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rustix::io::Errno;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

/// The command of `linux/ethtool.h` that describes an interface's driver, and the size of its answer.
const ETHTOOL_GDRVINFO: u32 = 3;
const DRIVER_INFO_BYTES: usize = 196;

/// A route in the main table. Without a link, its destination is unreachable.
#[derive(Clone, Copy, Default)]
pub(crate) struct Route<'a> {
    pub to: IpNet,
    pub link: Option<&'a str>,
    pub via: Option<IpAddr>,
    pub source: Option<IpAddr>,
    pub metric: u32,
}

/// The interfaces of the namespace in which this was opened.
pub(crate) struct Links(Netlink);

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn named(name: &str, attributes: impl IntoIterator<Item = LinkAttribute>) -> LinkMessage {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.into()));
    link.attributes.extend(attributes);
    link
}

fn in_namespace(namespace: &Namespace) -> LinkAttribute {
    LinkAttribute::NetNsFd(namespace.as_fd().as_raw_fd())
}

/// Treats the error `absent` as success.
fn unless(absent: Errno, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| if Errno::from_io_error(&e) == Some(absent) { Ok(()) } else { Err(e) })
}

impl Links {
    pub fn open() -> io::Result<Links> {
        Netlink::open(None).map(Links)
    }

    /// Lists the interfaces of this thread's namespace.
    pub fn names() -> io::Result<Vec<String>> {
        let table = std::fs::read_to_string("/proc/thread-self/net/dev")?;
        Ok(table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().into())).collect())
    }

    fn send(&self, message: Message, flags: u16) -> io::Result<()> {
        self.0.request(message, flags, drop)
    }

    pub fn index(&self, link: &str) -> io::Result<u32> {
        Ok(rustix::net::netdevice::name_to_index(&self.0.socket, link)?)
    }

    #[allow(unsafe_code)]
    pub fn hardware_address(&self, link: &str) -> io::Result<[u8; 6]> {
        // A `struct ifreq`: the name, and a `sockaddr` whose data follow two bytes for its family.
        let mut request = [0_u8; size_of::<libc::ifreq>()];
        request[..link.len()].copy_from_slice(link.as_bytes());
        let socket = self.0.socket.as_raw_fd();
        // SAFETY: the descriptor is open, and `request` has the size that the call accesses.
        if unsafe { libc::ioctl(socket, libc::SIOCGIFHWADDR as _, request.as_mut_ptr()) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(std::array::from_fn(|i| request[libc::IFNAMSIZ + 2 + i]))
    }

    /// Returns whether an interface is a bridge. `/sys` may show another namespace than this one.
    #[allow(unsafe_code)]
    pub fn is_bridge(&self, link: &str) -> bool {
        // A `struct ethtool_drvinfo`: the command, and the name of the driver.
        let mut info = [0_u8; DRIVER_INFO_BYTES];
        info[..4].copy_from_slice(&ETHTOOL_GDRVINFO.to_ne_bytes());

        // A `struct ifreq`: the name, and a pointer to the command.
        let mut request = [0_u8; size_of::<libc::ifreq>()];
        let pointer = info.as_mut_ptr().expose_provenance().to_ne_bytes();
        request[..link.len()].copy_from_slice(link.as_bytes());
        request[libc::IFNAMSIZ..][..pointer.len()].copy_from_slice(&pointer);

        let socket = self.0.socket.as_raw_fd();
        // SAFETY: the descriptor is open, and both buffers have the sizes that the call accesses.
        let status = unsafe { libc::ioctl(socket, libc::SIOCETHTOOL as _, request.as_mut_ptr()) };
        status == 0 && info[4..].starts_with(b"bridge\0")
    }

    /// Creates a veth pair, whose other end is in `there`. This end gets the hardware address `mac`,
    /// because udev would replace a random one after the other end has learned it.
    pub fn add_veth(
        &self,
        name: &str,
        mac: [u8; 6],
        peer: &str,
        there: &Namespace,
    ) -> io::Result<()> {
        let peer = InfoData::Veth(InfoVeth::Peer(named(peer, [in_namespace(there)])));
        let info = vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(peer)];
        let link = named(name, [LinkAttribute::Address(mac.into()), LinkAttribute::LinkInfo(info)]);
        self.send(Message::NewLink(link), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Creates a WireGuard interface in `there`. Its UDP socket stays in this namespace.
    pub fn add_wireguard(&self, name: &str, there: &Namespace) -> io::Result<()> {
        let info = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]);
        let link = named(name, [in_namespace(there), info]);
        self.send(Message::NewLink(link), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes an interface, if it exists.
    pub fn delete(&self, link: &str) -> io::Result<()> {
        unless(Errno::NODEV, self.send(Message::DelLink(named(link, [])), 0))
    }

    /// Deletes the interface with this index.
    pub fn delete_at(&self, index: u32) -> io::Result<()> {
        let mut link = LinkMessage::default();
        link.header.index = index;
        self.send(Message::DelLink(link), 0)
    }

    pub fn set_up(&self, link: &str) -> io::Result<()> {
        let mut link = named(link, []);
        (link.header.flags, link.header.change_mask) = (LinkFlags::Up, LinkFlags::Up);
        self.send(Message::SetLink(link), 0)
    }

    pub fn set_mtu(&self, link: &str, mtu: u32) -> io::Result<()> {
        self.send(Message::SetLink(named(link, [LinkAttribute::Mtu(mtu)])), 0)
    }

    /// Adds an address, which is usable at once. With `is_on_link`, its whole network is on the link.
    pub fn add_address(&self, link: &str, net: IpNet, is_on_link: bool) -> io::Result<()> {
        let mut message = AddressMessage::default();
        (message.header.family, message.header.prefix_len) = (family(net.addr()), net.prefix_len());
        message.header.index = self.index(link)?;
        if matches!(net.addr(), IpAddr::V4(address) if address.is_link_local()) {
            message.header.scope = AddressScope::Link;
        }
        let mut flags = AddressFlags::Nodad;
        flags.set(AddressFlags::Noprefixroute, !is_on_link);
        message.attributes = vec![
            AddressAttribute::Local(net.addr()),
            AddressAttribute::Address(net.addr()),
            AddressAttribute::Flags(flags),
        ];
        self.send(Message::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    fn route_message(&self, route: Route<'_>) -> io::Result<RouteMessage> {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        header.address_family = family(route.to.addr());
        header.destination_prefix_length = route.to.prefix_len();
        (header.table, header.protocol) = (RouteHeader::RT_TABLE_MAIN, RouteProtocol::Static);
        header.kind =
            if route.link.is_some() { RouteType::Unicast } else { RouteType::Unreachable };
        match route.via {
            Some(IpAddr::V4(_)) => header.flags = RouteFlags::Onlink,
            None if route.link.is_some() => header.scope = RouteScope::Link,
            _ => {}
        }
        let link = route.link.map(|link| self.index(link)).transpose()?;
        let attributes = [
            Some(RouteAttribute::Destination(route.to.addr().into())),
            Some(RouteAttribute::Priority(route.metric)),
            link.map(RouteAttribute::Oif),
            route.via.map(RouteAddress::from).map(RouteAttribute::Gateway),
            route.source.map(RouteAddress::from).map(RouteAttribute::PrefSource),
        ];
        message.attributes = attributes.into_iter().flatten().collect();
        Ok(message)
    }

    pub fn add_route(&self, route: Route<'_>) -> io::Result<()> {
        self.send(Message::NewRoute(self.route_message(route)?), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Deletes a route, if it exists.
    pub fn delete_route(&self, route: Route<'_>) -> io::Result<()> {
        unless(Errno::SRCH, self.send(Message::DelRoute(self.route_message(route)?), 0))
    }
}
