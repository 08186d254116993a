//! Data locality for input in Synod's object store. Map tasks run where their data is, and no task
//! depends on the single node whose address the job was given.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use synod_jobs::{Near, S3_URL};
use synod_mapreduce::{Attempt, Kind, MAPS_MAX, Piece, Plan};
use synod_s3::Holders;
use synod_s3::client::{Buckets, Place};

/// Environment variable that passes the storage nodes' addresses to tasks.
const OTHERS: &str = "SYNOD_MAPREDUCE_STORE";
/// Maximum number of addresses in that variable.
const OTHERS_MAX: usize = 8;
/// Size in bytes below which fetching an object is as fast as locating it.
const SMALL: u64 = 256 << 10;
/// Maximum number of objects to locate, largest first.
const OBJECTS_MAX: usize = MAPS_MAX;

/// The object store's nodes and object locations.
#[derive(Default)]
pub struct Store {
    /// Addresses by node name.
    nodes: BTreeMap<String, String>,
    /// Keyed by object name.
    holders: BTreeMap<String, Holders>,
}

impl Store {
    /// Queries the store, and configures `buckets` to fail over to its other nodes.
    pub fn ask(plan: &Plan, buckets: &Buckets) -> Store {
        // The end offset of an object's last piece is its size.
        let pieces = plan.splits.iter().flat_map(|split| &split.0);
        let sizes: BTreeMap<&String, u64> = pieces.map(|piece| (&piece.path, piece.end)).collect();
        let mut objects: Vec<(Place, u64)> =
            sizes.into_iter().filter_map(|(path, size)| Some((Place::read(path)?, size))).collect();
        objects.sort_by_key(|(_, size)| Reverse(*size));
        let any = objects.first().map(|(place, _)| place.clone());
        let any = any.or_else(|| Place::read(plan.shared.as_ref()?));
        let Some(nodes) = any.and_then(|place| buckets.nodes(&place)) else {
            return Store::default();
        };
        let large = objects.into_iter().take(OBJECTS_MAX).filter(|(_, size)| *size >= SMALL);
        let large: Vec<Place> = large.map(|(place, _)| place).collect();
        let holders = large.iter().map(Place::to_string).zip(buckets.holders(&large)).collect();
        let store = Store { nodes, holders };
        buckets.ask_at(None, store.urls());
        store
    }

    fn urls(&self) -> impl Iterator<Item = &str> {
        self.nodes.values().map(String::as_str).filter(|url| !url.is_empty()).take(OTHERS_MAX)
    }

    /// Returns the environment variable that tasks need for [`turn_to_own_node`].
    pub fn variable(&self) -> Option<(String, String)> {
        let urls: Vec<&str> = self.urls().collect();
        (!urls.is_empty()).then(|| (OTHERS.into(), urls.join(",")))
    }

    /// Returns locality hints for the attempts.
    pub fn near(&self, plan: &Plan, attempts: &[Attempt]) -> Near {
        let mut near = Near::new(&self.nodes);
        let held = |piece: &Piece| Some(self.holders.get(&piece.path)?.of(piece.start, piece.end));
        for task in attempts.iter().map(|attempt| attempt.task) {
            match plan.splits.get(task.number as usize).filter(|_| task.kind == Kind::Map) {
                Some(split) => near.add(split.bytes(), split.0.iter().filter_map(held).flatten()),
                None => near.add(0, std::iter::empty()),
            }
        }
        near
    }
}

/// Directs a task's S3 requests to its own node, which reads local replicas, with failover.
pub fn turn_to_own_node(buckets: &Buckets) {
    let (own, others) = (std::env::var(S3_URL).ok(), std::env::var(OTHERS).unwrap_or_default());
    buckets.ask_at(own.as_deref(), others.split_terminator(','));
}
