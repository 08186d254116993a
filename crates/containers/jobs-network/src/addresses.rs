//! The layout of the cluster's address range.

use core::net::{Ipv4Addr, Ipv6Addr};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

const SUBNET_PREFIX: u8 = 23;
const SUBNET_SIZE: u32 = 1 << (32 - SUBNET_PREFIX);
/// The virtual addresses take the last eighth of the range.
const VIRTUAL_BITS: u8 = 3;
const PREFIXES: RangeInclusive<u8> = 11..=18;
/// A subnet's first three addresses and its last one belong to no container.
const FIRST_CONTAINER: u32 = 3;
pub const CONTAINERS_MAX: u16 = (SUBNET_SIZE - FIRST_CONTAINER - 1) as u16;
/// The number of virtual addresses that are kept for the names of the cluster's own APIs.
pub const RESERVED_NAMES: u32 = 16;
/// The default ranges, by preference. They avoid those of Docker, Kubernetes, Tailscale and the clouds'
/// default networks. Outside 10/8, that leaves only 172.16/16, whose lower half many networks use.
const CANDIDATES: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 72, 0, 0), 13),
    Ipv4Net::new_assert(Ipv4Addr::new(10, 56, 0, 0), 13),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 128, 0), 17),
];
/// The unique local prefix of outbound IPv6.
const IPV6_PREFIX: u128 = 0xfd73_796e_6f64 << 80;

/// The addresses of a cluster's containers and service names.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(try_from = "String", into = "String")]
pub struct Range(Ipv4Net);

fn offset(net: Ipv4Net, offset: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(net.network().to_bits() + offset)
}

impl Range {
    /// Returns the first default range that overlaps the fewest of the machines' routes.
    pub fn avoiding(routes: &[Ipv4Net]) -> Range {
        let all = CANDIDATES.map(Range);
        let overlaps = |range: &Range| routes.iter().filter(|net| range.overlaps(net)).count();
        all.into_iter().min_by_key(overlaps).unwrap_or(all[0])
    }

    pub fn net(self) -> Ipv4Net {
        self.0
    }

    pub fn overlaps(self, other: &Ipv4Net) -> bool {
        self.0.contains(other) || other.contains(&self.0)
    }

    /// Returns the number of nodes that it has room for.
    pub fn subnet_count(self) -> u32 {
        (self.virtual_net().network().to_bits() - self.0.network().to_bits()) / SUBNET_SIZE
    }

    pub fn subnet(self, index: u32) -> Option<Subnet> {
        (index < self.subnet_count()).then(|| Subnet(offset(self.0, index * SUBNET_SIZE)))
    }

    /// Returns the block of the virtual addresses.
    pub fn virtual_net(self) -> Ipv4Net {
        Ipv4Net::new_assert(self.0.broadcast(), self.0.prefix_len() + VIRTUAL_BITS).trunc()
    }

    /// Returns the number of virtual addresses. The first and the last of the block are left out.
    pub fn virtual_count(self) -> u32 {
        self.virtual_net().hostmask().to_bits() - 1
    }

    pub fn virtual_address(self, index: u32) -> Option<Ipv4Addr> {
        (index < self.virtual_count()).then(|| offset(self.virtual_net(), index + 1))
    }
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Range, String> {
        let net: Ipv4Net =
            text.parse().map_err(|_| format!("{text:?} is not a range such as 10.72.0.0/13"))?;
        let is_shared = matches!(net.addr().octets(), [100, 64..128, ..]);
        if !PREFIXES.contains(&net.prefix_len()) {
            Err(format!("{net}: the prefix must be /{} to /{}", PREFIXES.start(), PREFIXES.end()))
        } else if net != net.trunc() {
            Err(format!("{net} does not begin at its first address: use {}", net.trunc()))
        } else if !(is_shared || net.network().is_private() && net.broadcast().is_private()) {
            Err(format!(
                "{net} is not within 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 or 100.64.0.0/10"
            ))
        } else {
            Ok(Range(net))
        }
    }
}

impl TryFrom<String> for Range {
    type Error = String;

    fn try_from(text: String) -> Result<Range, String> {
        text.parse()
    }
}

impl From<Range> for String {
    fn from(range: Range) -> String {
        range.to_string()
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The addresses of one node.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Subnet(Ipv4Addr);

impl Subnet {
    /// Returns the subnet that a container's address belongs to.
    pub fn of(address: Ipv4Addr) -> Subnet {
        Subnet(Ipv4Net::new_assert(address, SUBNET_PREFIX).network())
    }

    pub fn net(self) -> Ipv4Net {
        Ipv4Net::new_assert(self.0, SUBNET_PREFIX).trunc()
    }

    /// Returns the address of the node's router.
    pub fn gateway(self) -> Ipv4Addr {
        offset(self.net(), 1)
    }

    /// Returns the address of a lease.
    pub fn container(self, index: u16) -> Ipv4Addr {
        offset(self.net(), FIRST_CONTAINER + u32::from(index % CONTAINERS_MAX))
    }

    /// Returns where the keeper of a container accepts the calls that it relays.
    pub fn relay_of(container: Ipv4Addr) -> (Ipv4Addr, u16) {
        (offset(Subnet::of(container).net(), 2), (container.to_bits() % SUBNET_SIZE) as u16)
    }
}

/// Returns the IPv6 address from which a container connects to the outside.
pub fn outbound_ipv6(container: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(IPV6_PREFIX | u128::from(container.to_bits()))
}

/// The link between a node's router and its machine. Each node of a machine has another number.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Uplink(pub u8);

impl Uplink {
    pub const COUNT: u8 = 128;

    /// Returns whether an address is that of any uplink.
    pub fn has_address(address: Ipv4Addr) -> bool {
        matches!(address.octets(), [169, 254, 213, _])
    }

    /// Returns the name of the machine's interface, and of its nftables table.
    pub fn name(self) -> String {
        format!("synod{}", self.0)
    }

    /// Returns the machine's address and the router's.
    pub fn ipv4(self) -> [Ipv4Addr; 2] {
        [0, 1].map(|end| Ipv4Addr::new(169, 254, 213, self.0 % Uplink::COUNT * 2 + end))
    }

    /// Returns the machine's address and the router's.
    pub fn ipv6(self) -> [Ipv6Addr; 2] {
        [1, 2].map(|end| Ipv6Addr::from_bits(IPV6_PREFIX | ((u128::from(self.0) + 1) << 64) | end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_and_virtual_addresses_divide_the_range() {
        let range = Range::avoiding(&[]);
        assert_eq!((range.to_string(), range.subnet_count()), ("10.72.0.0/13".into(), 896));
        let last = range.subnet(895).unwrap();
        assert_eq!(last.container(CONTAINERS_MAX - 1).to_string(), "10.78.255.254");
        assert_eq!(Subnet::of(last.container(300)).gateway().to_string(), "10.78.254.1");
        assert_eq!(range.subnet(896), None);
        let ends = [0, range.virtual_count() - 1].map(|i| range.virtual_address(i).unwrap());
        assert_eq!(format!("{ends:?}"), "[10.79.0.1, 10.79.255.254]");
    }

    #[test]
    fn default_range_avoids_the_routes_of_the_machines() {
        let chosen = |routes: &[&str]| {
            Range::avoiding(&Vec::from_iter(routes.iter().map(|net| net.parse().unwrap())))
        };
        assert_eq!(chosen(&["10.0.0.0/16", "172.17.0.0/16"]).to_string(), "10.72.0.0/13");
        assert_eq!(chosen(&["10.73.4.1/32"]).to_string(), "10.56.0.0/13");

        let fallback = chosen(&["10.0.0.0/8", "172.16.0.0/20", "172.17.0.0/16", "172.31.0.0/20"]);
        assert_eq!((fallback.to_string(), fallback.subnet_count()), ("172.16.128.0/17".into(), 56));
        assert_eq!(fallback.to_string().parse(), Ok(fallback));
    }

    #[test]
    fn unusable_range_is_refused() {
        for (text, wanted) in [
            ("10.1.0.0", "not a range"),
            ("10.1.0.0/24", "/11 to /18"),
            ("10.1.0.1/16", "use 10.1.0.0/16"),
            ("192.168.0.0/15", "not within"),
            ("169.254.0.0/16", "not within"),
        ] {
            assert!(text.parse::<Range>().unwrap_err().contains(wanted), "{text}");
        }
    }
}
