//! The calls that the tasks' sockets reveal. They make every dependency a suspect: a database that a
//! plain process calls, or a host outside the cluster.

use crate::WINDOW;
use crate::reader::Reader;
use crate::service_signals::{SERVICE, signal};
use std::collections::{BTreeMap, BTreeSet};
pub use synod_api_records::usage::PeerUsage;
use synod_diagnose::EvidenceKind;
use synod_diagnose_ranker::{Kind, Observation, Signal, Thresholds, Unit};
use synod_formats::Address;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;

/// The gauge of the connections that tasks have opened, by `peer`.
pub const CONNECTIONS: &str = "synod_task_connections";
/// The gauge of those on which the peer has yet to respond.
pub const WAITING: &str = "synod_task_connections_waiting";

const WAITING_SIGNAL: &str = "the number of connections that wait for a response";
const OPEN_SIGNAL: &str = "the number of connections to";

/// What a worker cannot know about the addresses on other machines.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Addresses {
    /// The service at each `HOST:PORT`.
    services: BTreeMap<String, String>,
    /// The hosts of the members, whose other ports are most likely Synod's own.
    members: BTreeSet<String>,
}

fn host_of(address: &str) -> Option<String> {
    Some(Address::parse(address)?.host().to_owned())
}

impl Addresses {
    pub fn read(handle: &MemberHandle) -> Addresses {
        let instances = registry::list_local(handle, "").unwrap_or_default().into_iter();
        let published = handle.published();
        let urls =
            published.members().values().flat_map(|m| m.peer_urls.iter().chain(&m.client_urls));
        Addresses {
            services: instances.map(|one| (one.record.address, one.service)).collect(),
            members: urls
                .filter_map(|url| host_of(url))
                .filter(|host| host != "localhost")
                .collect(),
        }
    }

    /// Returns the services that have a registered instance.
    pub fn registered(&self) -> BTreeSet<&str> {
        self.services.values().map(String::as_str).collect()
    }

    fn resolve<'a>(&'a self, peer: &'a str) -> Option<&'a str> {
        let is_member =
            peer.contains(':') && host_of(peer).is_some_and(|host| self.members.contains(&host));
        self.services.get(peer).map(String::as_str).or((!is_member).then_some(peer))
    }
}

/// Returns the connections of all services.
pub(crate) fn read(reader: &Reader<'_>, addresses: impl FnOnce() -> Addresses) -> Vec<PeerUsage> {
    let addresses = std::cell::LazyCell::new(addresses);
    let mut sums = BTreeMap::new();
    let [open, waiting] =
        [CONNECTIONS, WAITING].map(|name| format!("avg_over_time({name}[{WINDOW}])"));
    // The samples of sockets miss short connections.
    let dialed = format!(r#"0 * {}{{peer=~".+:.+"}}"#, crate::wire_series::CONNECTS[0]);
    for (column, values) in [(0, open), (1, waiting), (0, dialed)] {
        let query = format!("sum by ({SERVICE}, peer) ({values})");
        for (labels, value) in reader.query(&query) {
            let caller = labels.get(SERVICE);
            if let Some(peer) = addresses.resolve(labels.get("peer")).filter(|peer| *peer != caller)
            {
                let key = (caller.to_owned(), peer.to_owned());
                sums.entry(key).or_insert([0.0; 2])[column] += value;
            }
        }
    }
    let row = |((caller, peer), [open, waiting]): (_, [f64; 2])| PeerUsage {
        caller,
        peer,
        open,
        waiting,
    };
    sums.into_iter().map(row).collect()
}

/// Returns the signals whose values [`observations`] supplies. By Little's law, the waiting connections
/// grow with the peer's latency.
pub(crate) fn signals() -> [Signal; 2] {
    let waiting = signal(WAITING_SIGNAL, Kind::Latency, String::new(), Unit::Number(""), 0.5);
    let thresholds = Thresholds { is_zero_if_absent: true, ..waiting.thresholds };
    [
        Signal { evidence: EvidenceKind::Waiting, thresholds, ..waiting },
        signal(OPEN_SIGNAL, Kind::Detail, String::new(), Unit::Number(""), 5.0),
    ]
}

pub(crate) fn observations(signals: &[Signal], rows: &[PeerUsage]) -> Vec<Observation> {
    let index = |name| signals.iter().position(|signal| signal.name == name).unwrap_or(usize::MAX);
    let mut waiting = BTreeMap::<&String, f64>::new();
    let mut found = Vec::new();
    for row in rows {
        *waiting.entry(&row.peer).or_default() += row.waiting;
        let owner = row.caller.clone();
        let instance = Some(row.peer.clone());
        found.push(Observation { signal: index(OPEN_SIGNAL), owner, instance, value: row.open });
    }
    let signal = index(WAITING_SIGNAL);
    let of_peer = |(peer, value): (&String, f64)| Observation {
        signal,
        owner: peer.clone(),
        instance: None,
        value,
    };
    found.extend(waiting.into_iter().map(of_peer));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_on_a_member_is_a_service_or_nothing() {
        let addresses = Addresses {
            services: [("10.0.0.1:5432".into(), "db".into())].into(),
            members: host_of("https://10.0.0.1:2380").into_iter().collect(),
        };
        let peers = ["10.0.0.1:5432", "10.0.0.1:2379", "10.0.0.9:443", "cache"];
        let resolved = peers.map(|peer| addresses.resolve(peer));
        assert_eq!(resolved, [Some("db"), None, Some("10.0.0.9:443"), Some("cache")]);
    }
}
