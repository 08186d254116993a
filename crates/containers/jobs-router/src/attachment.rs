//! Connects a container to its node's router.

use crate::links::{Links, Route};
use crate::programs::set_sysctl;
use crate::{Namespace, holder};
use ipnet::{IpNet, Ipv6Net};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use synod_jobs_network::{CONTAINER_LINKS, Range, Subnet, outbound_ipv6};

/// The container's interface.
pub const CONTAINER_LINK: &str = "eth0";
/// The router's IPv6 address on each link to a container.
const IPV6_GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// A container's place in the network. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Attachment {
    /// The directory of the node's router.
    pub dir: PathBuf,
    pub range: Range,
    pub address: Ipv4Addr,
    /// Whether it gets an address for outbound IPv6.
    pub has_ipv6: bool,
    /// The largest packet that reaches other machines in one piece, bytes.
    #[serde(default)]
    pub mtu: Option<u32>,
}

/// Returns the name of the router's interface to a container.
pub(crate) fn link_name(container: Ipv4Addr) -> String {
    format!("{CONTAINER_LINKS}{:08x}", container.to_bits())
}

impl Attachment {
    pub fn gateway(&self) -> Ipv4Addr {
        Subnet::of(self.address).gateway()
    }

    /// Opens the router, and keeps it alive for as long as the result exists.
    pub fn open_router(&self) -> io::Result<Namespace> {
        holder::hold(&self.dir, &std::process::id().to_string())
    }

    /// Links a new namespace to the router.
    pub fn attach(&self, container: &Namespace, router: &Namespace) -> io::Result<()> {
        let outer = router.enter(Links::open)?;
        let inner = container.enter(Links::open)?;
        let (link, [a, b, c, d]) = (link_name(self.address), self.address.octets());
        // The namespace of the last container with this address may not have ended yet.
        outer.delete(&link)?;
        outer.add_veth(&link, [2, 0x73, a, b, c, d], CONTAINER_LINK, container)?;
        if let Some(mtu) = self.mtu {
            outer.set_mtu(&link, mtu)?;
            inner.set_mtu(CONTAINER_LINK, mtu)?;
        }
        // A kernel without IPv6 lacks these settings.
        let is_off = if self.has_ipv6 { "0" } else { "1" };
        let switch = |link: &str| set_sysctl(&format!("ipv6/conf/{link}/disable_ipv6"), is_off);
        let _ = (router.enter(|| switch(&link)), container.enter(|| switch(CONTAINER_LINK)));
        outer.set_up(&link)?;
        inner.set_up("lo")?;
        inner.set_up(CONTAINER_LINK)?;
        let connect = |own: IpNet, gateway: IpAddr, everywhere: IpNet| {
            inner.add_address(CONTAINER_LINK, own, false)?;
            outer.add_route(Route {
                to: own.addr().into(),
                link: Some(&link),
                ..Route::default()
            })?;
            let link = Some(CONTAINER_LINK);
            let via = Some(gateway);
            inner.add_route(Route { to: everywhere, link, via, ..Route::default() })
        };
        // With the range's prefix, settings such as PostgreSQL's `samenet` cover the other containers.
        let own = IpNet::new_assert(self.address.into(), self.range.net().prefix_len());
        connect(own, self.gateway().into(), IpNet::default())?;
        if self.has_ipv6 {
            outer.add_address(&link, IpNet::new_assert(IPV6_GATEWAY.into(), 64), true)?;
            let own = IpAddr::from(outbound_ipv6(self.address));
            connect(own.into(), IPV6_GATEWAY.into(), Ipv6Net::default().into())?;
        }
        Ok(())
    }
}
