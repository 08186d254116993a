//! The machine's side of a router's uplink: its routes, and its permission to forward.

use crate::links::Links;
use crate::programs::{set_sysctl, sysctl};
use ipnet::Ipv4Net;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::{fs, io};
use synod_jobs_network::Range;

/// The most routes that a node reports.
const ROUTES_MAX: usize = 64;
/// The flag of a route that rejects packets.
const RTF_REJECT: u32 = 0x200;

fn table(name: &str) -> Vec<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
    text.lines().map(|line| line.split_whitespace().map(String::from).collect()).collect()
}

/// Returns the interface and the destination of each of the machine's IPv4 routes.
fn ipv4_routes() -> impl Iterator<Item = (String, Ipv4Net)> {
    let address =
        |hex: &str| Some(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?.to_ne_bytes()));
    table("route").into_iter().filter_map(move |mut row| {
        let net = Ipv4Net::with_netmask(address(row.get(1)?)?, address(row.get(7)?)?).ok()?;
        Some((row.swap_remove(0), net))
    })
}

/// Returns the destinations of the machine's routes, the widest first. It leaves out those as wide as a
/// VPN's default route, and those to the routers in the cluster's `own` range.
pub fn routes(own: Option<Range>) -> Vec<Ipv4Net> {
    let is_foreign = |(link, net): &(String, Ipv4Net)| {
        let is_own = own.is_some_and(|range| range.overlaps(net)) || net.addr().is_link_local();
        net.prefix_len() >= 8 && !(link.starts_with("synod") && is_own)
    };
    let mut found = Vec::from_iter(ipv4_routes().filter(is_foreign).map(|(_, net)| net));
    found.sort_by_key(|net| (net.prefix_len(), *net));
    found.dedup();
    found.truncate(ROUTES_MAX);
    found
}

/// Returns the destinations of the routes through an interface.
pub(crate) fn routes_through(link: &str) -> impl Iterator<Item = Ipv4Addr> {
    ipv4_routes().filter(move |(name, _)| name == link).map(|(_, net)| net.addr())
}

/// Returns whether the machine has a default route for IPv6.
pub fn has_ipv6_route() -> bool {
    table("ipv6_route").iter().any(|row| {
        let flags = row.get(8).and_then(|hex| u32::from_str_radix(hex, 16).ok());
        flags.is_some_and(|flags| flags & RTF_REJECT == 0) && row[1] == "00"
    })
}

/// Returns the MTU of the route to an address. Connecting a UDP socket sends nothing.
pub(crate) fn path_mtu(to: SocketAddr) -> Option<u32> {
    use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(to).ok()?;
    if to.is_ipv4() { ip_mtu(&socket) } else { ipv6_mtu(&socket) }.ok()
}

/// Returns the setting that makes the machine forward packets of one IP version.
fn forwarding(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ipv6/conf/all/forwarding" } else { "ipv4/ip_forward" }
}

pub(crate) fn is_forwarding(is_ipv6: bool) -> bool {
    sysctl(forwarding(is_ipv6)).is_some_and(|value| value != "0")
}

/// Returns the interfaces between which the machine would route once it forwards.
pub(crate) fn own_interfaces() -> io::Result<Vec<String>> {
    let is_plain =
        |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    // With br_netfilter, the rules for routed packets also see the frames within a bridge.
    let links = Links::open()?;
    let is_own = |name: &String| !name.starts_with("synod") && !links.is_bridge(name);
    Ok(Links::names()?.into_iter().filter(|name| is_plain(name) && is_own(name)).collect())
}

pub(crate) fn enable_forwarding(is_ipv6: bool) -> io::Result<()> {
    // A machine that forwards ignores router advertisements, and would lose its default route.
    for link in if is_ipv6 { Links::names()? } else { Vec::new() } {
        let setting = format!("ipv6/conf/{link}/accept_ra");
        if sysctl(&setting).as_deref() == Some("1") {
            set_sysctl(&setting, "2")?;
        }
    }
    set_sysctl(forwarding(is_ipv6), "1")
}

pub(crate) fn disable_forwarding(is_ipv6: bool) -> io::Result<()> {
    set_sysctl(forwarding(is_ipv6), "0")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Namespace;
    use crate::programs::run;

    #[test]
    fn bridge_is_not_guarded_although_sys_shows_another_namespace() {
        synod_testkit::require_root("create network namespaces");

        let guarded = Namespace::create().unwrap().enter(|| {
            run("ip", &["link", "add", "guests", "type", "bridge"], "")?;
            run("ip", &["link", "add", "wan", "type", "veth", "peer", "name", "lan"], "")?;
            own_interfaces()
        });

        let guarded = guarded.unwrap();
        assert!(
            guarded.contains(&"wan".into()) && !guarded.contains(&"guests".into()),
            "{guarded:?}"
        );
    }
}
