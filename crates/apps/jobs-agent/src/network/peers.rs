//! A router's WireGuard peers, and which of them answer.

use super::topology::Topology;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_client::since_boot_ms;
use synod_jobs::model::state::records::{decode, encode};
use synod_jobs_network::{Liveness, PROBE_INTERVAL_MS, Subnet};
use synod_jobs_router::{Peer, Router, replace_file};

/// A new peer is probed this often, for this long, because containers wait for the node to join.
const FIRST_PROBES: Duration = Duration::from_millis(200);
const FIRST_PROBES_TIME: Duration = Duration::from_secs(10);
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const SILENT_FILE: &str = "silent.json";

#[derive(Default)]
pub(super) struct Peers {
    subnets: Vec<Subnet>,
    pub liveness: Liveness,
    /// The answers to the probes of the full size, from the nodes that answer at all.
    full_size: Liveness,
    changed_at: Option<Instant>,
    /// The addresses of the endpoints that have host names. A thread looks them up.
    resolved: Arc<Mutex<BTreeMap<String, SocketAddr>>>,
    hosts: BTreeSet<String>,
    resolved_at: Option<Instant>,
    /// The addresses that the router has for them.
    applied: BTreeMap<String, SocketAddr>,
}

impl Peers {
    fn resolved(&self) -> BTreeMap<String, SocketAddr> {
        self.resolved.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Continues from the agent that has left `dir`, so that calls stay away from the silent nodes.
    pub fn resume(dir: &Path) -> Peers {
        let silent = std::fs::read(dir.join(SILENT_FILE)).ok().and_then(|bytes| decode(&bytes));
        let subnets: Vec<Subnet> = silent.unwrap_or_default();
        Peers { liveness: Liveness::with_silent(&subnets), subnets, ..Peers::default() }
    }

    /// Returns the nodes whose keys the router is to have. Its own key is `own`.
    pub fn update(&mut self, own: [u8; 32], topology: &Topology<'_>) -> Vec<Peer> {
        let mut peers = Vec::<Peer>::new();
        let mut hosts = BTreeSet::new();
        self.applied = self.resolved();
        // A renamed node has the key of its old record, and a cloned one that of its original.
        let mut others = Vec::from_iter(topology.others());
        others.sort_by_key(|(name, ..)| (!topology.is_live(name), !topology.has_joined(name)));
        let mut keys = BTreeSet::from([own]);
        for (_, subnet, report) in others {
            let tunnel = report.tunnel.as_ref().filter(|tunnel| keys.insert(tunnel.public_key));
            let Some(tunnel) = tunnel else { continue };
            let endpoint = tunnel.endpoint.parse().ok().or_else(|| {
                hosts.insert(tunnel.endpoint.clone());
                self.applied.get(&tunnel.endpoint).copied()
            });
            peers.push(Peer { public_key: tunnel.public_key, endpoint, subnet });
        }
        peers.sort_by_key(|peer| peer.subnet);
        if hosts != self.hosts {
            (self.hosts, self.resolved_at) = (hosts, None);
        }
        let subnets = Vec::from_iter(peers.iter().map(|peer| peer.subnet));
        if subnets != self.subnets {
            (self.subnets, self.changed_at) = (subnets, Some(Instant::now()));
        }
        peers
    }

    fn resolve(&mut self) {
        let is_running = Arc::strong_count(&self.resolved) > 1;
        let is_fresh = self.resolved_at.is_some_and(|at| at.elapsed() < RESOLVE_INTERVAL);
        if self.hosts.is_empty() || is_running || is_fresh {
            return;
        }
        self.resolved_at = Some(Instant::now());
        let hosts = self.hosts.clone();
        let resolved = self.resolved.clone();
        // If the thread or a lookup fails, the last address stays.
        let _ = std::thread::Builder::new().spawn(move || {
            for host in hosts {
                let all = host.to_socket_addrs().into_iter().flatten();
                let first = all.min_by_key(|address| (address.is_ipv6(), *address));
                let mut resolved = resolved.lock().unwrap_or_else(PoisonError::into_inner);
                resolved.extend(first.map(|address| (host, address)));
            }
        });
    }

    /// Takes the answers to the last probes, and sends the next. Returns whether anything has changed.
    pub fn probe(&mut self, router: &mut Router, dir: &Path) -> bool {
        let before = self.liveness.summary();
        let full_size_before = self.full_size.summary();

        // A node that goes down must not seem to lose only large packets on its way.
        let echoes = router.answers();
        let answering =
            Vec::from_iter(self.subnets.iter().copied().filter(|s| echoes.any.contains(s)));
        self.liveness.record(&self.subnets, &echoes.any, since_boot_ms());
        self.full_size.record(&answering, &echoes.full, since_boot_ms());

        if answering.iter().any(|subnet| self.loses_large_packets(*subnet)) {
            // The operator may have lowered the machine's MTU. Until then, the loss is reported.
            let _ = router.refit_mtu();
        }

        router.ping(&self.subnets);
        self.resolve();
        let has_changed = before != self.liveness.summary();
        // Without the file, the next agent finds out by itself.
        let _ = has_changed.then(|| replace_file(&dir.join(SILENT_FILE), &encode(&self.silent())));
        has_changed
            || full_size_before != self.full_size.summary()
            || self.applied != self.resolved()
    }

    /// Returns whether a node answers only small probes.
    pub fn loses_large_packets(&self, subnet: Subnet) -> bool {
        self.full_size.is_silent(subnet)
    }

    /// Returns the time between the probes of the node with the subnet `own`.
    pub fn interval(&self, own: Subnet) -> Duration {
        let is_new = self.changed_at.is_some_and(|at| at.elapsed() < FIRST_PROBES_TIME);
        if !is_new || self.subnets.iter().all(|subnet| self.liveness.is_reached(*subnet)) {
            return Duration::from_millis(PROBE_INTERVAL_MS);
        }
        // Two handshakes that cross each other both fail.
        FIRST_PROBES + Duration::from_millis(u64::from(own.gateway().octets()[2] % 8) * 15)
    }

    /// Returns whether the router has a node's key, and the node has not fallen silent.
    pub fn is_usable(&self, subnet: Subnet) -> bool {
        self.subnets.binary_search(&subnet).is_ok() && !self.liveness.is_silent(subnet)
    }

    pub fn silent(&self) -> BTreeSet<Subnet> {
        self.subnets.iter().copied().filter(|subnet| self.liveness.is_silent(*subnet)).collect()
    }
}
