//! Keeps a decoded copy of the catalog, and commits changes to it.
//!
//! Every write to a node's records also writes the node's version key, and fails if that key has
//! changed. So a write sees the whole node, and a reader decodes only the nodes that have changed.

use super::change::{failed_checks, writes};
use super::{Catalog, Check, Indexes, Node, NodeInfo, Service};
use crate::error::{Error, Result};
use crate::kv_store::{State, Store, get};
use crate::layout::{self, ALIVE, CHECK, INFO, SERVICE, VERSION};
use crate::limits::NODES_MAX;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::txn::{change_if, compare_eq, delete, mod_revision_eq, put, single_key};
use synod_kv_coordination::{
    Instance, LEADER_LOCKS, SERVICES, SILENCES, instance_key, prefix_range, read_instances,
};
use synod_kv_services::lease;
use synod_kv_state::{AuthStore, CompareTarget, KeyRange, KeyValue, Op};
use tokio::sync::{Mutex, watch};

/// How long a watch of the catalog's keys lasts before it is set up again.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The pause after a reload, in which further changes accumulate.
const RELOAD_PAUSE: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// This node's copy of the catalog.
#[derive(Default)]
pub struct CatalogCache {
    current: watch::Sender<Arc<Catalog>>,
    source: Mutex<Source>,
    /// Held during a write, so that this node's own writes do not conflict with each other.
    writer: Mutex<()>,
}

/// The raw data that the cached catalog was decoded from.
#[derive(Default)]
struct Source {
    revision: i64,
    /// The pairs in each of [`source_ranges`].
    pairs: [Vec<KeyValue>; 4],
    deletion_revision: u64,
    /// The revision at which the registry's instances were last seen to change. Instances expire
    /// with their leases, which leaves no record of the revision.
    instances_changed: u64,
}

/// Returns the ranges that change whenever the catalog does.
fn source_ranges() -> [KeyRange; 4] {
    let [records, silences, locks] =
        [SERVICES, SILENCES, LEADER_LOCKS].map(|prefix| prefix_range(prefix.as_bytes()));
    [layout::all_nodes(), records, silences, locks]
}

fn indexes(pair: &KeyValue) -> Indexes {
    Indexes { create: pair.create_revision as u64, modify: pair.mod_revision as u64 }
}

fn decode<T: DeserializeOwned>(pair: &KeyValue) -> Result<T> {
    synod_facts::if_readable(&pair.value).ok_or_else(|| Error::corrupt(&pair.key))
}

/// Decodes a node's records. Those that are unchanged are shared with `old`.
fn decode_node(name: &str, pairs: &[KeyValue], old: Option<&Node>) -> Result<Node> {
    let mut node = Node { name: name.into(), ..Node::default() };
    let prefix_len = layout::record_key(name, "").len();
    for pair in pairs {
        let key = str::from_utf8(&pair.key[prefix_len..]).map_err(|_| Error::corrupt(&pair.key))?;
        let indexes = indexes(pair);
        if let Some(id) = key.strip_prefix(SERVICE) {
            let service = match old.and_then(|old| old.services.get(id)) {
                Some(known) if known.indexes == indexes => known.clone(),
                _ => Arc::new(Service { indexes, ..decode(pair)? }),
            };
            node.services.insert(id.into(), service);
        } else if let Some(id) = key.strip_prefix(CHECK) {
            let check = match old.and_then(|old| old.checks.get(id)) {
                Some(known) if known.indexes == indexes => known.clone(),
                _ => Arc::new(Check { indexes, ..decode(pair)? }),
            };
            node.checks.insert(id.into(), check);
        } else if key == INFO {
            node.info = NodeInfo { indexes, ..decode(pair)? };
        }
    }
    Ok(node)
}

impl CatalogCache {
    /// Returns the current copy.
    pub fn current(&self) -> Arc<Catalog> {
        self.current.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Catalog>> {
        self.current.subscribe()
    }
}

impl Store {
    /// Returns the catalog as of this node's state.
    pub async fn load_catalog(&self) -> Result<Arc<Catalog>> {
        let mut source = self.catalog.source.lock().await;
        let (state, old) = (self.state(), self.catalog.current());
        let revision = state.revision();
        if revision == source.revision {
            return Ok(old);
        }
        let mut pairs: [Vec<KeyValue>; 4] = Default::default();
        for (found, range) in pairs.iter_mut().zip(source_ranges()) {
            *found = self.read(&state, range, false).await?;
        }
        let marker = get(&state, layout::catalog_deletion_marker())?;
        let deletion = marker.map_or(0, |pair| pair.mod_revision as u64);
        let is_first = source.revision == 0;
        if !is_first && pairs == source.pairs && deletion == source.deletion_revision {
            source.revision = revision;
            return Ok(old);
        }
        let [versions, records, silences, locks] = &pairs;
        let nodes = self.load_nodes(&state, versions, &old).await?;
        let instances = read_instances(records, silences, locks);
        let by_key: BTreeMap<&[u8], &KeyValue> =
            records.iter().map(|pair| (&pair.key[..], pair)).collect();
        let indexes_of = |instance: &Instance| {
            let key = instance_key(&instance.service, &instance.instance);
            by_key.get(key.as_bytes()).map_or_else(Indexes::default, |pair| indexes(pair))
        };
        let catalog = Catalog { nodes, instances, ..Catalog::default() }.with_hosts(indexes_of);
        let mut instances_changed = source.instances_changed;
        if is_first || catalog.native_instances() != old.native_instances() {
            instances_changed = revision as u64;
        }
        let catalog = Arc::new(Catalog { index_floor: deletion.max(instances_changed), ..catalog });
        *source = Source { revision, pairs, deletion_revision: deletion, instances_changed };
        self.catalog.current.send_replace(catalog.clone());
        Ok(catalog)
    }

    async fn load_nodes(
        &self,
        state: &State,
        pairs: &[KeyValue],
        old: &Catalog,
    ) -> Result<BTreeMap<String, Arc<Node>>> {
        let leases: BTreeMap<&[u8], i64> =
            pairs.iter().map(|pair| (&pair.key[..], pair.lease)).collect();
        let mut nodes = BTreeMap::new();
        for pair in pairs {
            if !pair.key.ends_with(VERSION.as_bytes()) {
                continue;
            }
            let name = str::from_utf8(&pair.value).map_err(|_| Error::corrupt(&pair.key))?;
            let lease = leases.get(layout::node_key(name, ALIVE).as_bytes()).map_or(0, |id| *id);
            let version = pair.mod_revision;
            let node = match old.nodes.get(name) {
                Some(known) if (known.version, known.lease) == (version, lease) => known.clone(),
                _ => {
                    let records = self.read(state, layout::record_range(name), false).await?;
                    Arc::new(Node {
                        lease,
                        version,
                        ..decode_node(name, &records, old.node(name))?
                    })
                }
            };
            nodes.insert(name.to_owned(), node);
        }
        Ok(nodes)
    }

    /// Reloads the catalog whenever its keys change, which wakes its subscribers.
    pub async fn follow_catalog(&self) {
        loop {
            let from = self.state().revision() + 1;
            let loaded = self.load_catalog().await;
            if let Err(reason) = loaded {
                tracing::warn!(error = %reason, "cannot load the Consul catalog; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            let [nodes, records, silences, locks] = source_ranges().map(|range| {
                self.keyspace.wait_for_change_within(range, from, false, WATCH_TIMEOUT)
            });
            tokio::select! {
                _ = nodes => {}
                _ = records => {}
                _ = silences => {}
                _ = locks => {}
            }
            tokio::time::sleep(RELOAD_PAUSE).await;
        }
    }

    /// Resolves once the catalog has a node.
    pub async fn wait_for_catalog(&self) {
        loop {
            let state = self.state();
            if state.page(&layout::all_nodes(), 1, 0).is_ok_and(|pairs| !pairs.is_empty()) {
                return;
            }
            let from = state.revision() + 1;
            drop(state);
            self.keyspace
                .wait_for_change_within(layout::all_nodes(), from, false, WATCH_TIMEOUT)
                .await;
        }
    }

    /// Changes a node atomically, and ends the sessions of the checks that fail as a result.
    ///
    /// `edit` gets a copy of the node, and returns extra writes for the same transaction. It may
    /// run several times. `permit` checks the caller's permissions against the node before the
    /// edit.
    pub async fn update_node(
        &self,
        name: &str,
        permit: impl Fn(&AuthStore, Option<&Node>) -> synod_kv_services::Result<()>,
        edit: impl Fn(&mut Option<Node>) -> Result<Vec<Op>>,
    ) -> Result<()> {
        let mut is_synced = false;
        let mut first_conflict = None;
        loop {
            let writer = self.catalog.writer.lock().await;
            let catalog = self.load_catalog().await?;
            let old = catalog.node(name);
            permit(&self.keyspace.users(), old)?;
            let mut new = old.cloned();
            let planned =
                edit(&mut new).map(|extra| [writes(name, old, new.as_ref()), extra].concat());
            let mut ops = match planned {
                Ok(ops) if !ops.is_empty() => ops,
                unchanged if is_synced => return unchanged.map(drop),
                _ => {
                    drop(writer);
                    self.keyspace.barrier().await?;
                    is_synced = true;
                    continue;
                }
            };
            if old.is_none() && catalog.nodes.len() >= NODES_MAX {
                return Err(Error::Busy(format!(
                    "the catalog has reached its limit of {NODES_MAX} nodes"
                )));
            }
            let failed = old.map_or_else(Vec::new, |old| failed_checks(old, new.as_ref()));
            let ended = self.invalidated_sessions(name, &failed, new.is_none()).await?;
            ops.extend(
                ended.iter().map(|id| delete(single_key(layout::session_key(id, layout::NODE)))),
            );
            let version_key = layout::node_key(name, VERSION);
            ops.extend(new.is_some().then(|| put(version_key.clone(), name.to_owned(), 0)));
            let (version, lease) = old.map_or((0, 0), |old| (old.version, old.lease));
            let on_lease = compare_eq(layout::node_key(name, ALIVE), CompareTarget::Lease(lease));
            let txn = change_if(vec![mod_revision_eq(version_key, version), on_lease], ops);
            let committed = self.commit(txn, |users| permit(users, old)).await?;
            drop(writer);
            if committed.is_some() {
                self.load_catalog().await?;
                // If any of this fails, the lease expires and the reaper ends the sessions.
                if new.is_none() && lease != 0 {
                    let _ = lease::revoke(&self.keyspace, lease).await;
                }
                for id in &ended {
                    let _ = self.end_session(id).await;
                }
                return Ok(());
            }
            self.back_off(*first_conflict.get_or_insert_with(Instant::now)).await?;
            is_synced = true;
        }
    }
}
