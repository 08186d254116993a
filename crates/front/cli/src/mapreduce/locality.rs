//! Data locality for input in Synod's object store. Map tasks run where their data is, and no task
//! depends on the single node whose address the job was given.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use synod_jobs_records::{DataLocality, S3_URL_VARIABLE};
use synod_mapreduce::{Attempt, FileRange, MAPS_MAX, Phase, Plan};
use synod_s3_client::{S3Client, S3Url};
use synod_s3_records::cluster::ObjectHolders;

/// Environment variable that passes the storage nodes' addresses to tasks.
const STORE_NODES_ENV: &str = "SYNOD_MAPREDUCE_STORE";
/// Maximum number of addresses in that variable.
const STORE_NODES_MAX: usize = 8;
/// Size in bytes below which fetching an object is as fast as locating it.
const MIN_LOCATE_BYTES: u64 = 256 << 10;
/// Maximum number of objects to locate, largest first.
const OBJECTS_MAX: usize = MAPS_MAX;

/// The object store's nodes and object locations.
#[derive(Default)]
pub struct StoreLayout {
    /// Addresses by node name.
    nodes: BTreeMap<String, String>,
    /// Keyed by object name.
    holders: BTreeMap<String, ObjectHolders>,
}

impl StoreLayout {
    /// Queries the store, and configures `buckets` to fail over to its other nodes.
    pub fn fetch(plan: &Plan, buckets: &S3Client) -> StoreLayout {
        // The end offset of an object's last piece is its size.
        let pieces = plan.splits.iter().flat_map(|split| &split.0);
        let sizes: BTreeMap<&String, u64> = pieces.map(|piece| (&piece.path, piece.end)).collect();
        let mut objects: Vec<(S3Url, u64)> = sizes
            .into_iter()
            .filter_map(|(path, size)| Some((S3Url::parse(path)?, size)))
            .collect();
        objects.sort_by_key(|(_, size)| Reverse(*size));
        let first_url = objects.first().map(|(place, _)| place.clone());
        let first_url = first_url.or_else(|| S3Url::parse(plan.shared.as_ref()?));
        let Some(nodes) = first_url.and_then(|place| buckets.nodes(&place)) else {
            return StoreLayout::default();
        };
        let large_objects =
            objects.into_iter().take(OBJECTS_MAX).filter(|(_, size)| *size >= MIN_LOCATE_BYTES);
        let large_objects: Vec<S3Url> = large_objects.map(|(place, _)| place).collect();
        let holders = large_objects
            .iter()
            .map(S3Url::to_string)
            .zip(buckets.holders(&large_objects))
            .collect();
        let store = StoreLayout { nodes, holders };
        buckets.set_endpoints(None, store.urls());
        store
    }

    fn urls(&self) -> impl Iterator<Item = &str> {
        self.nodes.values().map(String::as_str).filter(|url| !url.is_empty()).take(STORE_NODES_MAX)
    }

    /// Returns the environment variable that tasks need for [`prefer_local_node`].
    pub fn env_var(&self) -> Option<(String, String)> {
        let urls: Vec<&str> = self.urls().collect();
        (!urls.is_empty()).then(|| (STORE_NODES_ENV.into(), urls.join(",")))
    }

    /// Returns locality hints for the attempts.
    pub fn locality_hints(&self, plan: &Plan, attempts: &[Attempt]) -> DataLocality {
        let mut locality = DataLocality::new(&self.nodes);
        let holders_of = |piece: &FileRange| {
            Some(self.holders.get(&piece.path)?.in_range(piece.start, piece.end))
        };
        for task in attempts.iter().map(|attempt| attempt.task) {
            match plan.splits.get(task.number as usize).filter(|_| task.kind == Phase::Map) {
                Some(split) => locality
                    .add_task(split.bytes(), split.0.iter().filter_map(holders_of).flatten()),
                None => locality.add_task(0, std::iter::empty()),
            }
        }
        locality
    }
}

/// Directs a task's S3 requests to its own node, which reads local replicas, with failover.
pub fn prefer_local_node(buckets: &S3Client) {
    let own_url = std::env::var(S3_URL_VARIABLE).ok();
    let others = std::env::var(STORE_NODES_ENV).unwrap_or_default();
    buckets.set_endpoints(own_url.as_deref(), others.split_terminator(','));
}
