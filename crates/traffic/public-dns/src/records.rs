//! The stored settings and observations. Times are in Unix seconds.

use core::net::IpAddr;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The age at which a status shows that no leader looks after its zone.
const STALE_S: u64 = 180;

pub type Addresses = BTreeSet<IpAddr>;

/// The seconds until all name servers have a challenge's record, or why it is not published.
pub type ChallengeAnswer = Result<u32, String>;

/// The way in which a zone is read and changed.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Provider {
    Rfc2136 { server: String, key_name: String },
    Cloudflare { url: String },
}

/// A zone's settings. Its token is in a secret file.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Zone {
    pub provider: Provider,
    pub ttl_s: u32,
    /// The time that a change takes to reach all of the zone's name servers.
    pub propagation_s: u32,
}

/// A balancer that serves the public.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct Presence {
    pub machine: String,
    /// The address by which it knows its machine, which may be private.
    pub address: Option<IpAddr>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum MachineState {
    Serving,
    /// It has not served for long enough.
    Returning,
    /// It is about to stop.
    Withdrawn,
    NoAddress,
}

/// A machine whose balancer is up.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct MachineStatus {
    pub state: MachineState,
    pub addresses: Addresses,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum HostState {
    /// The provider has exactly the wanted records.
    Published,
    /// It has others, or no address is known.
    Pending,
    /// Its records belong to someone else.
    Foreign,
    /// Other name servers answer for it.
    Delegated,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct HostStatus {
    pub state: HostState,
    /// The addresses or the alias that were read from the provider.
    pub records: BTreeSet<String>,
    /// Whether its visitors reach the provider's proxy first.
    #[serde(default)]
    pub proxied: bool,
    /// The time since which it has had no route.
    pub unrouted_at: Option<u64>,
}

/// The outcome of the leader's last attempt to bring a zone up to date.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct ZoneStatus {
    pub writer: String,
    /// The keyspace's revision, from which the attempt took the settings.
    pub revision: i64,
    pub attempted_at: u64,
    pub error: Option<String>,
    /// The time until which the provider has asked not to be called, or 0.
    pub paused_until: u64,
    pub machines: BTreeMap<String, MachineStatus>,
    /// The time at which `hosts` was read from the provider.
    pub observed_at: Option<u64>,
    pub hosts: BTreeMap<String, HostStatus>,
}

impl ZoneStatus {
    /// Returns why the records may not follow the machines.
    pub fn problem(&self, now: u64) -> Option<&str> {
        if now.saturating_sub(self.attempted_at.max(self.paused_until)) > STALE_S {
            return Some("no leader has checked the zone lately");
        }
        let lacks_addresses = !self.hosts.is_empty()
            && self.machines.values().all(|machine| machine.addresses.is_empty());
        let reason = "no running balancer has a public address, so the records stay as they are";
        self.error.as_deref().or(lacks_addresses.then_some(reason))
    }

    /// Returns the hosts that should get their certificates by HTTP challenges: those that lead
    /// straight to the cluster, and those for which this zone cannot answer a DNS challenge.
    pub fn http_hosts(&self) -> BTreeSet<String> {
        let hosts = self.hosts.iter().filter(|(_, host)| match host.state {
            HostState::Published => !host.proxied,
            HostState::Delegated => true,
            HostState::Pending | HostState::Foreign => false,
        });
        hosts.map(|(name, _)| name.clone()).collect()
    }

    /// Returns a host that was seen to have an address of this machine.
    pub fn host_at(&self, machine: &str) -> Option<&String> {
        let addresses = &self.machines.get(machine)?.addresses;
        let leads_there =
            |host: &HostStatus| addresses.iter().any(|one| host.records.contains(&one.to_string()));
        self.hosts.iter().find(|(_, host)| leads_there(host)).map(|(name, _)| name)
    }
}
