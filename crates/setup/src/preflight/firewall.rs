//! A machine's own firewall, and the commands that open it. Only [`Firewall::detect`] does I/O.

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

    /// Returns the commands that admit the public to the balancer, and `peers` to all ports. Balancers
    /// call programs on any port that a user chooses.
    pub fn commands(self, peers: &[IpAddr]) -> Vec<String> {
        let web = |rule: &str| (!self.admits_web).then(|| rule.to_owned());
        match self.kind {
            Kind::Ufw => {
                let peers = peers.iter().map(|peer| format!("ufw allow from {peer}"));
                peers.chain(web("ufw allow 80,443/tcp")).collect()
            }
            Kind::Firewalld => {
                let sources: String =
                    peers.iter().map(|ip| format!(" --add-source={ip}")).collect();
                let trust = (!peers.is_empty()).then(|| format!("--zone=trusted{sources}"));
                let changes =
                    trust.into_iter().chain(web("--add-service=http --add-service=https"));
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
        let commands = |kind, admits_web, peers| Firewall { kind, admits_web }.commands(peers);
        assert_eq!(
            commands(Kind::Ufw, false, &peers[..]),
            ["ufw allow from 10.0.0.2", "ufw allow 80,443/tcp"]
        );
        assert_eq!(
            commands(Kind::Firewalld, true, &peers[..]),
            [
                "firewall-cmd --zone=trusted --add-source=10.0.0.2",
                "firewall-cmd --permanent --zone=trusted --add-source=10.0.0.2"
            ]
        );
        assert!(commands(Kind::Firewalld, true, &[]).is_empty());
    }
}
