//! The rules inside a container's namespace, which lead to its keeper and back.

use super::DNS_ADDRESS;
use super::dns::Ports;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;
use synod_jobs_network::Uplink;
use synod_jobs_router::{Attachment, Namespace, keep_half_closed, nft};

/// The packet mark of the keeper's connections to the container. See [`aim`].
const CLIENT_MARK: u32 = 0x5359_4e44;
/// The upper half of the mark of a balancer's socket, whose lower half is a port. See [`confine`].
const BALANCER_MARK: u32 = 0x5342_0000;

/// Redirects DNS queries to the name server, and translates the addresses of marked packets.
pub(super) fn install(
    container: &Namespace,
    attachment: &Attachment,
    balancer_ports: BTreeSet<u16>,
    dns: Ports,
) -> io::Result<()> {
    let (Ports { udp, tcp }, own, gateway) = (dns, attachment.address, attachment.gateway());

    let is_balancer = format!("meta mark & 0xffff0000 == {BALANCER_MARK}");
    let confined = String::from_iter(balancer_ports.iter().map(|port| {
        let mark = BALANCER_MARK | u32::from(*port);
        format!("meta mark {mark} meta l4proto tcp dnat to {own}:{port}; ")
    }));
    let listeners = match balancer_ports.is_empty() {
        true => String::new(),
        false => format!(
            "chain listeners {{ type filter hook output priority 0; \
             {is_balancer} ct direction reply drop; }}; "
        ),
    };

    let rules = format!(
        "table ip synod {{ \
         chain services {{ type nat hook output priority -100; \
         meta mark {CLIENT_MARK} dnat to {own}; {confined}\
         ip daddr {DNS_ADDRESS} udp dport 53 dnat to {DNS_ADDRESS}:{udp}; \
         ip daddr {DNS_ADDRESS} tcp dport 53 dnat to {DNS_ADDRESS}:{tcp}; }}; \
         chain clients {{ type nat hook postrouting priority 100; \
         meta mark {CLIENT_MARK} snat to ct original ip daddr; \
         {is_balancer} snat to {gateway}; }}; {listeners}}}\n"
    );
    container.enter(|| nft(&rules).and_then(|_| keep_half_closed()))
}

/// Prepares a socket in the container's namespace to reach the container on behalf of a client, and
/// returns the address to send to. That is the client's own address: a rule swaps it with the
/// container's in marked packets, so the container sees the client as their source.
pub(super) fn aim(socket: &impl AsFd, client: IpAddr, to: &Attachment) -> io::Result<Ipv4Addr> {
    socket2::SockRef::from(socket).set_mark(CLIENT_MARK)?;
    Ok(visible_address(client).unwrap_or(to.gateway()))
}

/// Ties a socket in the container's namespace to one of the container's ports. A balancer could connect
/// it anew, or listen with it, but lacks the right to change its mark.
pub(super) fn confine(socket: &impl AsFd, port: u16) -> io::Result<()> {
    socket2::SockRef::from(socket).set_mark(BALANCER_MARK | u32::from(port))
}

/// Returns a client's address, if the container can be shown it. Servers such as PostgreSQL trust
/// loopback addresses, and the uplink's address means nothing to a container.
fn visible_address(client: IpAddr) -> Option<Ipv4Addr> {
    let address = match client.to_canonical() {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => return stand_in(address),
    };
    let is_hidden =
        matches!(address.octets(), [0 | 127 | 224.., ..]) || Uplink::has_address(address);
    (!is_hidden).then_some(address)
}

/// Returns the IPv4 address for a client from the IPv6 Internet, which must not look like a neighbour.
/// No host has an address in 192.88.99.0/24 (RFC 7526), and libraries do not count it as private.
fn stand_in(client: Ipv6Addr) -> Option<Ipv4Addr> {
    if client.is_loopback() || client.is_unique_local() || client.is_unicast_link_local() {
        return None;
    }

    // A subscriber has a whole /64.
    let network = client.to_bits() >> 64;
    Some(Ipv4Addr::new(192, 88, 99, (network % 251) as u8 + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_client_appears_to_be_inside_the_container() {
        let visible = |text: &str| visible_address(text.parse().unwrap());
        assert_eq!(visible("::ffff:203.0.113.9"), Some(Ipv4Addr::new(203, 0, 113, 9)));
        for hidden in ["127.0.0.2", "::ffff:127.0.0.1", "0.0.0.0", "::1", "224.0.0.1"] {
            assert_eq!(visible(hidden), None, "{hidden}");
        }
    }

    #[test]
    fn client_from_the_ipv6_internet_has_no_private_address() {
        let visible = |text: &str| visible_address(text.parse().unwrap());
        assert_eq!(visible("2001:db8::1").unwrap().octets()[..3], [192, 88, 99]);
        assert_eq!(visible("2001:db8::1"), visible("2001:db8::2"));
        assert_ne!(visible("2001:db8::1"), visible("2001:db8:0:1::1"));
        assert_eq!(visible("fd00::1"), None);
    }
}
