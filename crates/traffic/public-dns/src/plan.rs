//! Compares a zone's records with those that it should have.
//!
//! A *marker* is a TXT record that names the cluster that owns a host's addresses, or one value of a
//! challenge.
//!
//! **Invariants**
//! - A record is removed only if this cluster's marker covers it, or if the operator has asked to take
//!   its host over.
//! - A routed host never loses its last address.
//! - Records are created and removed in one update with their marker.
//! - A host goes without records only if this cluster's wildcard answers for it.
//! - A new address has the [`Options`] of the records that led to its host before.

use crate::names::is_within;
use crate::roster::best_addresses;
use crate::{HostState, HostStatus, MachineStatus, host_of_route};
use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};

const MARKER: &str = "_synod.";
const WILDCARD_MARKER: &str = "_synod-wildcard.";
const CHALLENGE: &str = "_acme-challenge.";
const OWNED_BY: &str = "synod-owner=";
/// The time for which a host keeps its records without a route. Resolvers cache a name's absence, which
/// would harm an application that is removed and deployed again.
const UNROUTED_S: u64 = 600;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Data {
    /// A or AAAA.
    Address(IpAddr),
    /// CNAME.
    Alias(String),
    /// TXT.
    Text(String),
    /// NS.
    Delegation,
    /// Any other type. It matters only because no wildcard answers for a name that exists.
    Other,
}

/// A DNS record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    pub name: String,
    pub data: Data,
    pub ttl_s: u32,
    /// The provider's ID, if it has one.
    pub id: String,
    pub options: Options,
}

/// The fields of a record that its owner sets at the provider, and that Synod only passes on.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Whether visitors reach the provider's proxy instead. The provider then chooses the TTL.
    pub is_proxied: bool,
    pub comment: Option<String>,
    pub tags: Vec<String>,
    /// Whether the proxy offers only one version of IP.
    pub ipv4_only: bool,
    pub ipv6_only: bool,
}

/// An atomic change, in which the removals come first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Update {
    pub host: String,
    pub remove: Vec<Record>,
    pub add: Vec<Record>,
}

/// The state that a zone should reflect.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    pub zone: String,
    pub owner: String,
    pub ttl_s: u32,
    pub machines: BTreeMap<String, MachineStatus>,
    pub hosts: BTreeSet<String>,
    pub takeovers: BTreeSet<String>,
    /// The host of each challenge, by its value.
    pub challenges: BTreeMap<String, String>,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub updates: Vec<Update>,
    /// The hosts as they are before these updates.
    pub hosts: BTreeMap<String, HostStatus>,
    /// The values of the wanted challenges that the zone has.
    pub challenges: BTreeSet<String>,
}

struct Planner<'a> {
    wanted: &'a Wanted,
    by_name: BTreeMap<&'a str, Vec<&'a Record>>,
    /// The text of this cluster's markers.
    mark: String,
}

fn marker_of(host: &str) -> String {
    match host.strip_prefix("*.") {
        Some(base) => format!("{WILDCARD_MARKER}{base}"),
        None => format!("{MARKER}{host}"),
    }
}

fn host_of_marker(name: &str) -> Option<String> {
    match name.strip_prefix(WILDCARD_MARKER) {
        Some(base) => Some(format!("*.{base}")),
        None => name.strip_prefix(MARKER).and_then(host_of_route).map(String::from),
    }
}

impl Data {
    fn text(&self) -> &str {
        if let Data::Text(text) = self { text } else { "" }
    }

    fn target(&self) -> Option<String> {
        match self {
            Data::Address(address) => Some(address.to_string()),
            Data::Alias(name) => Some(name.clone()),
            Data::Text(_) | Data::Delegation | Data::Other => None,
        }
    }
}

impl Planner<'_> {
    fn find(&self, name: &str, keep: impl Fn(&Data) -> bool) -> Vec<Record> {
        let found = self.by_name.get(name).into_iter().flatten().copied();
        found.filter(|record| keep(&record.data)).cloned().collect()
    }

    fn record(&self, name: &str, data: Data) -> Record {
        let ttl_s = self.wanted.ttl_s;
        Record { name: name.into(), data, ttl_s, id: String::new(), options: Options::default() }
    }

    /// Returns the addresses or the alias at a name.
    fn targets(&self, name: &str) -> Vec<Record> {
        self.find(name, |data| data.target().is_some())
    }

    /// Returns the nearest wildcard above a host that has records.
    fn wildcard_above(&self, host: &str) -> Option<String> {
        std::iter::successors(Some(host), |name| Some(name.split_once('.')?.1))
            .skip(1)
            .map(|parent| format!("*.{parent}"))
            .find(|name| !self.targets(name).is_empty())
    }

    /// Returns the options of the records that lead to a host now.
    fn options(&self, host: &str) -> Options {
        let mut records = self.targets(host);
        if records.is_empty()
            && let Some(wildcard) = self.wildcard_above(host)
        {
            records = self.targets(&wildcard);
        }

        // Cloudflare proxies a name as soon as one of its records asks for that.
        let options = records.into_iter().map(|record| record.options);
        let richest =
            options.max_by_key(|options| (options.is_proxied, *options != Options::default()));
        richest.unwrap_or_default()
    }

    fn is_delegated(&self, host: &str) -> bool {
        std::iter::successors(Some(host), |name| Some(name.split_once('.')?.1))
            .take_while(|name| *name != self.wanted.zone)
            .any(|name| !self.find(name, |data| *data == Data::Delegation).is_empty())
    }

    /// Returns whether the nearest wildcard above a host is someone else's. Records for the host would
    /// take its visitors from that wildcard's servers.
    fn has_foreign_wildcard(&self, host: &str) -> bool {
        self.wildcard_above(host).is_some_and(|name| {
            !self.wanted.takeovers.contains(&name)
                && self.find(&marker_of(&name), |data| data.text() == self.mark).is_empty()
        })
    }

    /// Returns the routed wildcard that answers for a host, which then needs no records. Zones have quotas.
    fn covering_wildcard(&self, host: &str) -> Option<String> {
        let wanted = self.wanted;
        let wildcard = format!("*.{}", host.split_once('.')?.1);
        if wildcard == host || !wanted.hosts.contains(&wildcard) || !wanted.hosts.contains(host) {
            return None;
        }

        // A name exists as soon as it, or any name below it, has a record (RFC 4592, section 2.2).
        let exists = self.by_name.keys().any(|name| is_within(name, host))
            || wanted.hosts.iter().any(|other| other != host && is_within(other, host))
            || wanted.challenges.values().any(|other| other == host);
        let is_ours =
            matches!(self.host(&wildcard, false).0, HostState::Published | HostState::Pending);
        (is_ours && !exists).then_some(wildcard)
    }

    fn host(&self, host: &str, is_expired: bool) -> (HostState, Update) {
        let mut update = Update { host: host.into(), ..Update::default() };
        let existing = self.targets(host);
        let markers = self.find(&marker_of(host), |data| data.text().starts_with(OWNED_BY));
        let is_owned = matches!(&markers[..], [only] if only.data.text() == self.mark)
            && existing.iter().all(|record| matches!(record.data, Data::Address(_)));
        let is_free = existing.is_empty() && markers.is_empty() && !self.has_foreign_wildcard(host);
        if self.is_delegated(host) {
            return (HostState::Delegated, update);
        }
        if is_owned && is_expired {
            update.remove = [existing, markers].concat();
            return (HostState::Pending, update);
        }
        let state = if is_owned || is_free { HostState::Pending } else { HostState::Foreign };
        let may_write = state == HostState::Pending || self.wanted.takeovers.contains(host);
        let mut missing = best_addresses(&self.wanted.machines);
        if missing.is_empty() || !may_write {
            return (state, update);
        }

        for record in existing {
            let has_ttl = record.options.is_proxied || record.ttl_s == self.wanted.ttl_s;
            let stays = matches!(record.data, Data::Address(ip) if has_ttl && missing.remove(&ip));
            if !stays {
                update.remove.push(record);
            }
        }

        let options = self.options(host);
        for ip in missing {
            let record = self.record(host, Data::Address(ip));
            update.add.push(Record { options: options.clone(), ..record });
        }

        if !is_owned {
            update.remove.extend(markers);
            update.add.push(self.record(&marker_of(host), Data::Text(self.mark.clone())));
        }
        (if update.is_empty() { HostState::Published } else { state }, update)
    }

    /// Returns the update that publishes a challenge beside any others.
    fn challenge(&self, host: &str, value: &str) -> Update {
        let name = format!("{CHALLENGE}{}", host.trim_start_matches("*."));
        let mut update = Update { host: name.clone(), ..Update::default() };
        // A value that someone else has published gets no marker.
        if self.find(&name, |data| data.text() == value).is_empty() {
            let marker = marker_of(&name);
            let mark = format!("{} {value}", self.mark);
            update.remove = self.find(&marker, |data| data.text() == mark);
            update.add = vec![
                self.record(&name, Data::Text(value.into())),
                self.record(&marker, Data::Text(mark)),
            ];
        }
        update
    }

    /// Returns the update that removes a challenge, if this is the marker of one that has ended.
    fn ended_challenge(&self, marker: &Record) -> Option<Update> {
        let name = marker.name.strip_prefix(MARKER).filter(|name| name.starts_with(CHALLENGE))?;
        let value = marker.data.text().strip_prefix(self.mark.as_str())?.strip_prefix(' ')?;
        let mut remove = self.find(name, |data| matches!(data, Data::Text(text) if text == value));
        remove.push(marker.clone());
        let update = Update { host: name.into(), remove, add: Vec::new() };
        (!self.wanted.challenges.contains_key(value)).then_some(update)
    }
}

impl Update {
    fn is_empty(&self) -> bool {
        self.remove.is_empty() && self.add.is_empty()
    }
}

/// Plans the updates of a zone, given all its `records` and the hosts of the `earlier` plan.
pub fn plan(
    wanted: &Wanted,
    records: &[Record],
    earlier: &BTreeMap<String, HostStatus>,
    now: u64,
) -> Plan {
    let mark = format!("{OWNED_BY}{}", wanted.owner);
    let mut planner = Planner { wanted, by_name: BTreeMap::new(), mark };
    let mut hosts = wanted.hosts.clone();
    let mut plan = Plan::default();
    for record in records.iter().filter(|record| is_within(&record.name, &wanted.zone)) {
        planner.by_name.entry(record.name.as_str()).or_default().push(record);
        if record.data.text() == planner.mark {
            hosts.extend(host_of_marker(&record.name));
        }
    }
    for host in hosts {
        let since = earlier.get(&host).and_then(|status| status.unrouted_at).unwrap_or(now);
        let unrouted_at = (!wanted.hosts.contains(&host)).then_some(since);
        let is_expired = unrouted_at.is_some() && now.saturating_sub(since) >= UNROUTED_S;
        let wildcard = planner.covering_wildcard(&host);
        let name = wildcard.as_ref().unwrap_or(&host);
        let (state, update) = planner.host(name, is_expired);
        let found = planner.find(name, |_| true);
        let records = found.iter().filter_map(|record| record.data.target()).collect();
        plan.updates.extend(wildcard.is_none().then_some(update));
        let proxied = found.iter().any(|record| record.options.is_proxied);
        plan.hosts.insert(host, HostStatus { state, records, proxied, unrouted_at });
    }
    for (value, host) in &wanted.challenges {
        let update = planner.challenge(host, value);
        plan.challenges.extend(update.is_empty().then(|| value.clone()));
        plan.updates.push(update);
    }
    plan.updates.extend(records.iter().filter_map(|record| planner.ended_challenge(record)));
    plan.updates.retain(|update| !update.is_empty());
    plan
}

#[cfg(test)]
mod tests;
