//! Lets the traffic of a router's uplink through the machine's firewall.
//!
//! A packet must pass every table, so a table of our own cannot overrule the `drop` of Docker, ufw or
//! firewalld. Each of those gets an exception for the uplink. A repair changes nothing if nothing is
//! missing, because any change makes the other nodes of the machine check their rules.

use crate::links::Links;
use crate::machine;
use crate::netlink::Netlink;
use crate::programs::{nft, run};
use netlink_packet_netfilter::nftables::{GenAttribute, GenMessage, NfTablesMessage};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use serde::{Deserialize, Serialize};
use std::io;
use synod_jobs_network::Uplink;

const IPTABLES: [&str; 4] = ["iptables", "ip6tables", "iptables-legacy", "ip6tables-legacy"];
/// The files that list the tables of the last two. Running those programs would create them.
const LEGACY_TABLES: [&str; 2] = ["ip_tables_names", "ip6_tables_names"];

/// The interfaces between which the machine did not forward before Synod switched that on, for IPv4
/// and for IPv6. It still does not.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Unrouted(pub [Vec<String>; 2]);

/// Returns a number that changes with any table of nftables.
pub(crate) fn generation() -> Option<u32> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let body = NfTablesMessage::GetGen(GenMessage { attributes: Vec::new() });
    let socket = Netlink::open(Some(rustix::net::netlink::NETFILTER)).ok()?;
    let mut found = None;
    let visit = |answer: NetfilterMessage| {
        if let NetfilterMessageInner::NfTables(NfTablesMessage::NewGen(answer)) = answer.inner
            && let [GenAttribute::Id(id), ..] = answer.attributes[..]
        {
            found = Some(id);
        }
    };
    socket.request(NetfilterMessage::new(header, body), 0, visit).ok().and(found)
}

/// Returns the script that replaces our own table.
fn own_table(uplink: Uplink) -> String {
    let (name, [_, ipv4], [_, ipv6]) = (uplink.name(), uplink.ipv4(), uplink.ipv6());
    // A metadata service limits the hops of its answers. Only granted containers can have asked it.
    format!(
        "table inet {name}
        delete table inet {name}
        table inet {name} {{
        chain prerouting {{
            type filter hook prerouting priority -150;
            ip saddr 169.254.0.0/16 ct direction reply ct original ip saddr {ipv4} ip ttl set 64
        }}
        chain forward {{
            type filter hook forward priority -1;
            tcp flags & syn == syn iifname \"{name}\" tcp option maxseg size set rt mtu
            oifname \"{name}\" ct state new,invalid,untracked drop
        }}
        chain postrouting {{
            type nat hook postrouting priority 100;
            ip saddr {ipv4} masquerade
            ip6 saddr {ipv6} masquerade
        }}
        }}\n"
    )
}

/// Returns the rules for iptables, as `iptables -S` prints them after `-A`.
fn iptables_rules(uplink: Uplink) -> [String; 3] {
    let name = uplink.name();
    [format!("INPUT -i {name}"), format!("FORWARD -i {name}"), format!("FORWARD -o {name}")]
        .map(|rule| rule + " -j ACCEPT")
}

/// Returns each program of iptables that has a filter, with that filter's rules.
fn iptables_filters() -> impl Iterator<Item = (&'static str, String)> {
    let has_filter = |file: &str| {
        let tables = std::fs::read_to_string(format!("/proc/thread-self/net/{file}"));
        tables.is_ok_and(|tables| tables.contains("filter"))
    };
    let is_used = [true, true].into_iter().chain(LEGACY_TABLES.map(has_filter));
    let programs = IPTABLES.into_iter().zip(is_used).filter(|(_, is_used)| *is_used);
    programs.filter_map(|(program, _)| Some((program, run(program, &["-w", "5", "-S"], "").ok()?)))
}

fn iptables(program: &str, verb: &str, rule: &str) -> io::Result<()> {
    let args = Vec::from_iter(["-w", "5", verb].into_iter().chain(rule.split(' ')));
    run(program, &args, "").map(drop)
}

/// A chain of another program that drops the packets that it does not know.
#[derive(PartialEq, Eq, Debug)]
struct ClosedChain {
    /// Its `FAMILY TABLE CHAIN`.
    name: String,
    /// The handles of our rules in it.
    own_rules: Vec<String>,
}

/// Finds them in a listing of the ruleset. Those of iptables and firewalld are left to these programs.
fn closed_chains(listing: &str, uplink: Uplink) -> Vec<ClosedChain> {
    let marker = format!("comment \"{}\" # handle ", uplink.name());
    let mut table = String::new();
    let mut name = String::new();
    let mut found = Vec::new();
    let mut is_on_path = false;
    let mut drops = false;
    let mut own_rules = Vec::new();
    for line in listing.lines() {
        own_rules.extend(line.split_once(&marker).map(|(_, handle)| handle.to_owned()));
        let words = Vec::from_iter(line.split_whitespace().take_while(|word| *word != "#"));
        match words[..] {
            ["table", family, title, ..] => table = format!("{family} {title}"),
            ["chain", title, ..] => (name, drops) = (format!("{table} {title}"), false),
            ["type", "filter", "hook", "input" | "forward", .., policy] => {
                let is_managed = [" filter INPUT", " filter FORWARD", " firewalld "];
                is_on_path =
                    table.starts_with('i') && !is_managed.iter().any(|one| name.contains(one));
                drops = policy == "drop;";
            }
            ["drop" | "reject" | "counter" | "log", ..] => {
                drops |= words.contains(&"drop") || words.contains(&"reject");
            }
            ["}"] => {
                let own_rules = std::mem::take(&mut own_rules);
                let is_closed = std::mem::take(&mut is_on_path) && drops;
                found.extend(is_closed.then(|| ClosedChain { name: name.clone(), own_rules }));
            }
            _ => {}
        }
    }
    found
}

/// Lists the machine's rules, without the elements of their sets.
fn ruleset() -> io::Result<String> {
    run("nft", &["--terse", "--handle", "list", "ruleset"], "")
}

fn guard_table(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ip6 synod-forwarding" } else { "ip synod-forwarding" }
}

/// Keeps the machine from routing between these interfaces. All nodes of a machine share the table.
pub(crate) fn guard(is_ipv6: bool, links: &[String]) -> io::Result<()> {
    let table = guard_table(is_ipv6);
    let set = links.join("\", \"");
    let rule = format!("iifname {{ \"{set}\" }} oifname {{ \"{set}\" }} drop");
    let chain = format!("chain forward {{ type filter hook forward priority -1; {rule}; }}");
    nft(&format!("table {table}\ndelete table {table}\ntable {table} {{ {chain}; }}\n")).map(drop)
}

/// Switches forwarding off again, unless another node or a later interface may need it.
fn stop_forwarding(uplink: Uplink) -> io::Result<()> {
    let links = Links::names()?;
    for is_ipv6 in [false, true] {
        let Ok(table) = nft(&format!("list table {}", guard_table(is_ipv6))) else { continue };
        let is_guarded = |link: &String| table.contains(&format!("\"{link}\""));
        if links.iter().all(|link| *link == uplink.name() || is_guarded(link)) {
            machine::disable_forwarding(is_ipv6)?;
            nft(&format!("delete table {}", guard_table(is_ipv6)))?;
        }
    }
    Ok(())
}

/// Returns whether firewalld runs, and trusts the uplink.
fn firewalld_trusts(uplink: Uplink) -> Option<bool> {
    std::fs::exists("/run/firewalld").ok().filter(|exists| *exists)?;
    let trusted = run("firewall-cmd", &["--zone=trusted", "--list-interfaces"], "").ok()?;
    Some(trusted.split_whitespace().any(|link| link == uplink.name()))
}

fn firewalld(option: &str, uplink: Uplink) -> io::Result<()> {
    run("firewall-cmd", &["--zone=trusted", option, &uplink.name()], "").map(drop)
}

/// Adds the rules that are missing.
pub(crate) fn repair(uplink: Uplink, unrouted: &Unrouted) -> io::Result<()> {
    let name = uplink.name();
    let listing = ruleset()?;
    for (links, is_ipv6) in unrouted.0.iter().zip([false, true]) {
        if !links.is_empty() && !listing.contains(guard_table(is_ipv6)) {
            guard(is_ipv6, links)?;
        }
    }
    if !listing.contains(&format!("ip saddr {} masquerade", uplink.ipv4()[1])) {
        nft(&own_table(uplink))?;
    }
    for (program, filter) in iptables_filters() {
        let is_open = filter.lines().all(|line| line.ends_with(" ACCEPT"));
        for rule in iptables_rules(uplink).iter().filter(|rule| !is_open && !filter.contains(*rule))
        {
            iptables(program, "-I", rule)?;
        }
    }
    for chain in closed_chains(&listing, uplink).iter().filter(|chain| chain.own_rules.is_empty()) {
        let accept =
            |side| format!("insert rule {} {side} {name} accept comment {name}\n", chain.name);
        nft(&["iifname", "oifname"].map(accept).concat())?;
    }
    match firewalld_trusts(uplink) {
        Some(false) => firewalld("--change-interface", uplink),
        _ => Ok(()),
    }
}

/// Removes all rules for an uplink. One that stays behind has no effect without the uplink.
pub(crate) fn remove(uplink: Uplink) {
    let _ = nft(&format!("delete table inet {}", uplink.name()));
    for (program, filter) in iptables_filters() {
        for rule in iptables_rules(uplink).iter().filter(|rule| filter.contains(*rule)) {
            let _ = iptables(program, "-D", rule);
        }
    }
    for chain in closed_chains(&ruleset().unwrap_or_default(), uplink) {
        for handle in chain.own_rules {
            let _ = nft(&format!("delete rule {} handle {handle}", chain.name));
        }
    }
    let _ = stop_forwarding(uplink);
    if firewalld_trusts(uplink) == Some(true) {
        let _ = firewalld("--remove-interface", uplink);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chains_that_drop_by_default_get_an_exception() {
        let chain = |name: &str, hook: &str, policy: &str, rule: &str| {
            let head = format!("type filter hook {hook} priority filter; policy {policy};");
            format!("chain {name} {{ # handle 1\n{head}\n{rule} # handle 7\n}}\n")
        };
        let listing = [
            "table ip filter {\n".into(),
            chain("FORWARD", "forward", "drop", "accept"),
            "}\ntable inet filter { # handle 2\n".into(),
            chain("bans", "input", "accept", "ip saddr @banned drop"),
            chain("input", "input", "accept", "counter packets 0 bytes 0 reject"),
            chain("forward", "forward", "drop", "iifname \"synod0\" accept comment \"synod0\""),
            chain("output", "output", "drop", "accept"),
        ];
        let found = closed_chains(&listing.concat(), Uplink(0));
        let found = Vec::from_iter(found.iter().map(|one| (&*one.name, one.own_rules.concat())));
        assert_eq!(found, [("inet filter input", "".into()), ("inet filter forward", "7".into())]);
    }
}
