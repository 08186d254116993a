//! Writes a router's policy in the language of nftables.
//!
//! The text holds addresses and numbers, and no name that a user has chosen. No chain has the policy
//! `drop`, because a replaced chain would drop everything for a moment.

use crate::{LocalContainer, Policy, RESERVED_NAMES, Service, Subnet, outbound_ipv6};
use core::net::Ipv4Addr;
use std::collections::BTreeSet;
use std::fmt::Display;

/// The router's interfaces: to other nodes, to the machine, and the prefix of those to containers.
pub const MESH_LINK: &str = "mesh";
pub const UPLINK: &str = "uplink";
pub const CONTAINER_LINKS: &str = "c";
/// The mark of a connection that is being reset, and of the packets that provoke the reset.
pub const RESET_MARK: u32 = 1;
/// The marks of a connection that a keeper has admitted for a balancer, before and after its first
/// packet. The kernel would let whoever gets the balancer's port next reopen it after a reset.
pub const PASS_MARK: u32 = 2;
const USED_PASS_MARK: u32 = 3;
/// Link-local addresses, and the other addresses at which clouds hand out a machine's credentials.
const METADATA_IPV4: &str = "{ 169.254.0.0/16, 100.100.100.200, 168.63.129.16, 192.0.0.192 }";
const METADATA_IPV6: &str = "{ fd00:ec2::/32, fd20:ce::254, fd00:c1::a9fe:a9fe, fd00:42::42, \
                             fd00:a9fe:a9fe::1 }";

/// Returns a rule about a set, or nothing if the set is empty, which nftables does not accept.
fn rule(before: &str, elements: impl IntoIterator<Item = impl Display>, after: &str) -> String {
    let elements = Vec::from_iter(elements.into_iter().map(|one| one.to_string())).join(", ");
    if elements.is_empty() { String::new() } else { format!("{before} {{ {elements} }} {after}\n") }
}

/// Returns the statement that sends new connections to a service's backends in turn, after `before`.
fn round_robin(before: &str, service: &Service) -> String {
    let count = service.backends.len();
    let turns = service.backends.iter().enumerate().map(|(i, to)| format!("{i} : {to}"));
    rule(&format!("{before} dnat ip to numgen inc mod {count} map"), turns, "")
}

fn chain_of(name: Ipv4Addr) -> String {
    format!("name{:08x}", name.to_bits())
}

impl Policy {
    fn locals(&self, is_wanted: fn(&LocalContainer) -> bool) -> impl Iterator<Item = Ipv4Addr> {
        self.containers.iter().filter(move |(_, one)| is_wanted(one)).map(|(address, _)| *address)
    }

    /// Returns the rules that translate virtual addresses.
    fn translations(&self) -> String {
        let reserved = (0..RESERVED_NAMES).filter_map(|index| self.range.virtual_address(index));
        let relayed = self.services.iter().filter(|(_, one)| one.is_relayed).map(|(a, _)| *a);
        let mut rules = rule("ip daddr", reserved.chain(relayed), "meta l4proto tcp goto relay");
        let mut single = Vec::new();
        for (address, service) in &self.services {
            if let [only] = service.backends[..] {
                single.push(format!("{address} : {only}"));
                continue;
            }
            rules += &round_robin(&format!("ip daddr {address}"), service);
        }
        rules + &rule("dnat ip to ip daddr map", single, "")
    }

    /// Returns the rule that picks out the calls to forwarded addresses, and the chains that it leads to.
    fn forwarding(&self) -> (String, String) {
        let jump = |((caller, address), name): (&(Ipv4Addr, Ipv4Addr), &Ipv4Addr)| {
            format!("{caller} . {address} : goto {}", chain_of(*name))
        };
        let selection = rule("ip saddr . ip daddr vmap", self.forwards.iter().map(jump), "");

        let mut chains = String::new();
        for name in BTreeSet::from_iter(self.forwards.values()) {
            let service = self.services.get(name).cloned().unwrap_or_default();
            let relay = if service.is_relayed { "meta l4proto tcp goto relay\n" } else { "" };
            let backends = round_robin("", &service);

            // Without a backend, the call is refused, as one to the virtual address is.
            let chain = chain_of(*name);
            chains += &format!("chain {chain} {{\n{relay}{backends}dnat ip to {name}\n}}\n");
        }
        (selection, chains)
    }

    /// Returns the rules for connections that leave the cluster's range.
    fn outbound(&self) -> String {
        let both = |is_wanted, action| {
            rule("ip saddr", self.locals(is_wanted), action)
                + &rule("ip6 saddr", self.locals(is_wanted).map(outbound_ipv6), action)
        };
        both(|one| !one.is_internal && one.has_link_local, "accept")
            + &format!("ip daddr {METADATA_IPV4} goto refuse\n")
            + &format!("ip6 daddr {METADATA_IPV6} goto refuse\n")
            + &both(|one| !one.is_internal, "accept")
    }

    /// Returns the script that replaces the router's rules in one step.
    pub fn ruleset(&self) -> String {
        let gateway = self.subnet.gateway();
        let names = self.range.virtual_net();
        let ([machine, uplink], [_, uplink_ipv6]) = (self.uplink.ipv4(), self.uplink.ipv6());
        let is_gateway = format!("& {} == 0.0.0.1", self.subnet.net().hostmask());
        let relay = Subnet::relay_of(gateway).0;
        let mut sets = String::new();
        let mut shared = String::new();
        let mut relays = String::new();
        for (i, members) in self.networks.iter().enumerate().filter(|(_, m)| !m.is_empty()) {
            sets += &rule(&format!("set network{i} {{ type ipv4_addr; elements ="), members, "}");
            shared += &format!("ip saddr @network{i} ip daddr @network{i} accept\n");
        }
        for address in self.containers.keys() {
            let (_, port) = Subnet::relay_of(*address);
            relays += &format!("ip saddr {address} meta l4proto tcp dnat ip to {relay}:{port}\n");
        }
        let translations = self.translations();
        let outbound = self.outbound();
        let (forwards, forwarded_names) = self.forwarding();
        let closed = rule("ip daddr", self.locals(|one| one.is_closed), "goto refuse");
        let to_itself = self.containers.keys().map(|address| format!("{address} . {address}"));
        let hairpin = rule("ip saddr . ip daddr", to_itself, &format!("snat ip to {gateway}"));
        format!(
            "table inet synod
            delete table inet synod
            table inet synod {{
            {sets}
            chain refuse {{
                meta l4proto tcp reject with tcp reset
                reject
            }}
            chain relay {{
                {relays}
            }}
            {forwarded_names}
            chain outbound {{
                ct state invalid drop
                {outbound} goto refuse
            }}
            chain forged {{
                type filter hook prerouting priority -300;
                iifname \"{CONTAINER_LINKS}*\" fib saddr . iif oif missing drop
            }}
            chain resets {{
                type filter hook output priority -300;
                meta mark {RESET_MARK} notrack
            }}
            chain names {{
                type nat hook prerouting priority -100;
                iifname != \"{CONTAINER_LINKS}*\" accept
                {forwards}
                ip daddr != {names} accept
                {translations}
            }}
            chain input {{
                type filter hook input priority 0;
                ct mark {RESET_MARK} goto refuse
                ct state established,related accept
                icmp type echo-request accept
                icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
                ct status dnat ip daddr {relay} accept
                iifname \"{UPLINK}\" ip saddr {machine} ip daddr {gateway} accept
                iifname \"{MESH_LINK}\" ip saddr {is_gateway} ip daddr {gateway} accept
                goto refuse
            }}
            chain handshake {{
                ct mark {USED_PASS_MARK} ct direction original goto refuse
                ct mark {PASS_MARK} ct mark set {USED_PASS_MARK}
                oifname \"{MESH_LINK}\" tcp option maxseg size set rt mtu
            }}
            chain forward {{
                type filter hook forward priority 0;
                ct mark {RESET_MARK} goto refuse
                tcp flags & syn == syn jump handshake
                ct state established,related accept
                oifname \"{UPLINK}\" goto outbound
                iifname \"{UPLINK}\" ip saddr {machine} ip daddr {is_gateway} accept
                ip daddr {names} goto refuse
                {closed}{shared}
                tcp flags & syn == 0 goto refuse
                drop
            }}
            chain sources {{
                type nat hook postrouting priority 100;
                oifname \"{UPLINK}\" meta nfproto ipv4 snat ip to {uplink}
                oifname \"{UPLINK}\" ip6 saddr != fe80::/10 snat ip6 to {uplink_ipv6}
                ip saddr {machine} snat ip to {gateway}
                {hairpin}
            }}
            }}\n"
        )
    }
}
