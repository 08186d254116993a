//! A machine's own firewall, and the commands that open it. Only [`Firewall::detect`] does I/O.

use super::verdict::cluster_ports;
use crate::system::run;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A firewall that is switched on.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Firewall {
    pub kind: Kind,
    /// Whether its rules seem to admit the ports 80 and 443.
    pub admits_web: bool,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Ufw,
    Firewalld,
}

/// Returns whether a listing names both ports, in any rule. A user who has restricted them knows why.
fn names_web_ports(listing: &str) -> bool {
    let words = Vec::from_iter(listing.split([' ', '\n', ',', '/', '"']));
    [["80", "http"], ["443", "https"]].iter().all(|names| names.iter().any(|n| words.contains(n)))
}

impl Firewall {
    pub fn detect() -> Option<Firewall> {
        // ufw translates its output.
        let ufw = run("env", &["LC_ALL=C", "ufw", "status", "verbose"]);
        let firewalld =
            || run("firewall-cmd", &["--list-all"]).ok().map(|z| Self::of_firewalld(&z));
        ufw.ok().and_then(|status| Firewall::of_ufw(&status)).or_else(firewalld)
    }

    fn of_ufw(status: &str) -> Option<Firewall> {
        let admits_web = status.contains("allow (incoming)") || names_web_ports(status);
        status.contains("Status: active").then_some(Firewall { kind: Kind::Ufw, admits_web })
    }

    fn of_firewalld(zone: &str) -> Firewall {
        let admits_web = zone.contains("target: ACCEPT") || names_web_ports(zone);
        Firewall { kind: Kind::Firewalld, admits_web }
    }

    /// Returns the commands that admit the public to the balancer, and `peers` to the cluster's ports. A
    /// rented address may later be a stranger's, so it gets no other port.
    pub fn commands(self, peers: &[IpAddr], s3_port: Option<u16>) -> Vec<String> {
        let web = |rule: &str| (!self.admits_web).then(|| rule.to_owned());
        let openings =
            peers.iter().flat_map(|peer| cluster_ports(s3_port).map(|ports| (*peer, ports)));
        match self.kind {
            Kind::Ufw => {
                let rules = openings.map(|(peer, (protocol, ports))| {
                    let ports = ports.join(",").replace('-', ":");
                    format!("ufw allow from {peer} to any port {ports} proto {protocol}")
                });
                rules.chain(web("ufw allow 80,443/tcp")).collect()
            }
            Kind::Firewalld => {
                let rules = openings.map(|(peer, (protocol, ports))| {
                    let family = if peer.is_ipv4() { "ipv4" } else { "ipv6" };
                    let rule = |port| {
                        format!(
                            "--add-rich-rule='rule family={family} source address={peer} port port={port} protocol={protocol} accept'"
                        )
                    };
                    Vec::from_iter(ports.into_iter().map(rule)).join(" ")
                });
                let changes = rules.chain(web("--add-service=http --add-service=https"));
                // A reload would drop the user's runtime rules.
                let both = |change: String| {
                    ["", "--permanent "].map(|scope| format!("firewall-cmd {scope}{change}"))
                };
                changes.flat_map(both).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn web_ports_are_found_in_rules_profiles_and_defaults() {
        let ufw = |rest: &str| Firewall::of_ufw(&format!("Status: active\n{rest}")).unwrap();
        assert_eq!(Firewall::of_ufw("Status: inactive\n"), None);
        assert!(ufw("80,443/tcp (Nginx Full)  ALLOW IN  Anywhere").admits_web);
        assert!(ufw("Default: allow (incoming), allow (outgoing)").admits_web);
        assert!(!ufw("8080/tcp  ALLOW IN  10.0.0.80\n443  ALLOW IN  Anywhere").admits_web);
        assert!(Firewall::of_firewalld("  services: http https ssh\n").admits_web);
        assert!(!Firewall::of_firewalld("  target: default\n  services: https ssh\n").admits_web);
    }

    #[test]
    fn commands_add_only_what_is_missing() {
        let peers = ["10.0.0.2".parse().unwrap()];
        let commands =
            |kind, admits_web, peers| Firewall { kind, admits_web }.commands(peers, Some(9000));
        assert_eq!(
            commands(Kind::Ufw, false, &peers[..]),
            [
                "ufw allow from 10.0.0.2 to any port 2378:2380,9000,23000:26999 proto tcp",
                "ufw allow from 10.0.0.2 to any port 2380 proto udp",
                "ufw allow 80,443/tcp"
            ]
        );
        assert_eq!(
            commands(Kind::Firewalld, true, &peers[..])[3..],
            [
                "firewall-cmd --permanent --add-rich-rule='rule family=ipv4 source address=10.0.0.2 port port=2380 protocol=udp accept'"
            ]
        );
        assert!(commands(Kind::Firewalld, true, &[]).is_empty());
    }
}
