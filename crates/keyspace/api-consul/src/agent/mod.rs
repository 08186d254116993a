//! The Consul agent: keeps its node in the catalog, and runs that node's checks.
//!
//! The agent is idle until some client uses the catalog, so that a cluster that does not use it
//! stores and renews nothing.

mod checks;
mod probe;

use crate::catalog::change::Change;
use crate::catalog::instances::copy_txn;
use crate::catalog::{
    Catalog, Check, NODE_CHECK, Node, NodeInfo, SERVER_SERVICE, Service, Status, split_host_port,
};
use crate::error::Result;
use crate::kv_store::Store;
use crate::layout;
use crate::permissions::Client;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_formats::Address;
use synod_kv_services::lease;
use synod_kv_state::{Command, MemberInfo};
use tokio::sync::{Notify, OnceCell};
use tokio::time::Instant;

/// A node that has not renewed its lease for this long fails [`NODE_CHECK`].
const LEASE_TTL_S: i64 = 10;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the first read waits for this node to register itself.
const FIRST_JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns a member's peer address as `HOST:PORT`.
pub fn peer_address(member: &MemberInfo) -> String {
    let address = member.peer_urls.first().and_then(|url| Address::parse(url));
    address.map(|address| address.to_string()).unwrap_or_default()
}

/// The agent of one node.
pub struct Agent {
    pub store: Store,
    /// The node's name.
    pub name: String,
    activation: Notify,
    first_join: OnceCell<()>,
    /// When each TTL check was last registered or reported.
    reports: Mutex<BTreeMap<String, Instant>>,
}

fn passes_node_check(node: &Node) -> bool {
    node.checks.get(NODE_CHECK).is_some_and(|check| check.status == Status::Passing)
}

fn has_failed(node: &Node) -> bool {
    node.info.is_agent && node.lease == 0 && passes_node_check(node)
}

impl Agent {
    pub fn new(store: Store, name: String) -> Agent {
        let is_needed = Notify::new();
        let first_join = OnceCell::new();
        Agent { store, name, activation: is_needed, first_join, reports: Mutex::default() }
    }

    /// Runs the agent's background work.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.activation.notified() => {}
            () = self.store.wait_for_catalog() => {}
        }
        tokio::join!(
            self.store.follow_catalog(),
            self.renew_lease(),
            self.reconcile_forever(),
            self.run_checks(),
            self.deregister_critical_services(),
        );
    }

    /// Starts the background work. The first call also tries to register this node, so that the
    /// first answer lists it.
    pub async fn activate(&self) {
        let join = || async move {
            self.activation.notify_one();
            if !self.has_joined(&self.store.catalog.current()) {
                // The background work retries, and logs errors.
                let _ = tokio::time::timeout(FIRST_JOIN_TIMEOUT, self.join()).await;
            }
        };
        self.first_join.get_or_init(join).await;
    }

    /// Applies a client's change.
    pub async fn apply(&self, client: &Client, change: &Change) -> Result<()> {
        self.activate().await;
        if change.node().is_none() && self.store.catalog.current().node(&self.name).is_none() {
            self.join().await?;
        }
        self.store
            .update_node(
                change.node().unwrap_or(&self.name),
                |users, node| client.check_permissions(users, &change.required_permissions(node)),
                |node| {
                    change.apply(node)?;
                    self.restart_ttls(&change.restarted_checks());
                    Ok(Vec::new())
                },
            )
            .await
    }

    /// Changes a node on the agent's own behalf, if the node exists.
    async fn edit(&self, name: &str, edit: impl Fn(&mut Node)) -> Result<()> {
        let edit = |node: &mut Option<Node>| {
            node.iter_mut().for_each(&edit);
            Ok(Vec::new())
        };
        self.store.update_node(name, |_, _| Ok(()), edit).await
    }

    /// Returns this node's record and its peer port.
    pub fn describe(&self) -> (NodeInfo, u16) {
        let (state, id) = (self.store.state(), self.store.keyspace.handle().id());
        let address = state.members().get(&id).map(peer_address).unwrap_or_default();
        let (host, port) = split_host_port(&address).unwrap_or((&address, 0));
        let networks: &[&str] = match host.parse() {
            Ok(IpAddr::V4(_)) => &["lan", "lan_ipv4", "wan", "wan_ipv4"],
            Ok(IpAddr::V6(_)) => &["lan", "lan_ipv6", "wan", "wan_ipv6"],
            Err(_) => &["lan", "wan"],
        };
        let info = NodeInfo {
            id: layout::uuid(u128::from(id.0)),
            address: host.into(),
            tagged_addresses: networks.iter().map(|name| (name.to_string(), host.into())).collect(),
            is_agent: true,
            ..NodeInfo::default()
        };
        (info, port)
    }

    fn has_joined(&self, catalog: &Catalog) -> bool {
        let node = catalog.node(&self.name);
        node.is_some_and(|node| node.lease != 0 && passes_node_check(node))
    }

    /// Registers this node as alive. It keeps its services, its checks and its `Meta`.
    async fn join(&self) -> Result<()> {
        self.store.keyspace.barrier().await?;
        let stored_lease =
            self.store.load_catalog().await?.node(&self.name).map_or(0, |node| node.lease);
        let lease = match stored_lease {
            0 => lease::grant(&self.store.keyspace, 0, LEASE_TTL_S).await?.id,
            id => id,
        };
        let (info, port) = self.describe();
        let edit = |node: &mut Option<Node>| {
            let node = node.get_or_insert_default();
            node.info = NodeInfo { meta: node.info.meta.clone(), ..info.clone() };
            if node.lease == 0 {
                node.lease = lease;
            }
            let id = SERVER_SERVICE.to_owned();
            let name = SERVER_SERVICE.to_owned();
            let server = Service {
                id,
                name,
                port,
                passing_weight: 1,
                warning_weight: 1,
                ..Service::default()
            };
            node.services.insert(SERVER_SERVICE.into(), Arc::new(server));
            let check = Check {
                id: NODE_CHECK.into(),
                name: "Serf Health Status".into(),
                status: Status::Passing,
                output: "Agent alive and reachable".into(),
                ..Check::default()
            };
            node.checks.insert(NODE_CHECK.into(), Arc::new(check));
            Ok(Vec::new())
        };
        self.store.update_node(&self.name, |_, _| Ok(()), edit).await
    }

    async fn renew_lease(&self) {
        loop {
            let lease = self.store.catalog.current().node(&self.name).map_or(0, |node| node.lease);
            let renewal = Command::LeaseRenew { ids: vec![lease], clock: 0 };
            // A renewal that was lost with the leader must not hold up the next one.
            let next = Instant::now() + RENEWAL_INTERVAL;
            if lease != 0 {
                let _ = tokio::time::timeout_at(next, self.store.keyspace.commit(&renewal)).await;
            }
            tokio::time::sleep_until(next).await;
        }
    }

    async fn reconcile_forever(&self) {
        let mut changes = self.store.catalog.subscribe();
        // The first round always joins, because the node's address may have changed.
        let mut must_join = true;
        let mut last_error = None;
        loop {
            changes.mark_unchanged();
            let reconciled = self.reconcile(must_join).await;
            if let Err(reason) = &reconciled {
                if last_error.as_ref() != Some(reason) {
                    tracing::warn!(error = %reason, "cannot update this node in the Consul catalog; retrying");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            } else {
                must_join = false;
                let _ = changes.changed().await;
            }
            last_error = reconciled.err();
        }
    }

    /// Rejoins if necessary, marks agents with expired leases as failed, and copies this node's
    /// services to the registry.
    async fn reconcile(&self, must_join: bool) -> Result<()> {
        if must_join || !self.has_joined(&*self.store.load_catalog().await?) {
            self.join().await?;
        }
        let catalog = self.store.load_catalog().await?;
        for node in catalog.nodes.values() {
            if !has_failed(node) {
                continue;
            }
            let mark = |node: &mut Node| {
                if has_failed(node) {
                    node.set_status(NODE_CHECK, Status::Critical, "Agent not live or unreachable");
                }
            };
            self.edit(&node.name, mark).await?;
            tracing::info!(
                node = node.name,
                "a node in the Consul catalog is presumed down: it stopped renewing its lease"
            );
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let local_node = catalog.node(&self.name).filter(|node| node.lease != 0);
        if let Some(txn) =
            local_node.and_then(|node| copy_txn(&catalog, node, now.as_millis() as u64))
        {
            // Whether the transaction succeeds or its guards fail, the catalog changes, which
            // triggers another round.
            self.store.commit(txn, |_| Ok(())).await?;
        }
        Ok(())
    }
}
