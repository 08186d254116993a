//! Estimates from the records how the loss of each zone would affect the objects.

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::metadata::keyspace::{self as keys, BlobRecord, KeyspaceError, ObjectMeta, Snapshot};
use std::collections::{BTreeMap, BTreeSet};
pub use synod_s3_records::admin::ObjectLoss;

/// The maximum number of objects and versions examined, and of queued repairs read.
const EXAMINED_MAX: usize = 100_000;
const PAGE_SIZE: usize = 500;

/// The cost of losing each zone that has storage nodes.
#[derive(Clone, Default, Debug)]
pub struct ObjectsByZone {
    /// The number of objects and older versions that were examined.
    pub examined: u64,
    /// Whether the scan stopped at its limit.
    pub is_partial: bool,
    /// The costs, by zone.
    pub zones: BTreeMap<String, ObjectLoss>,
}

/// The zone of each storage node that is not lost. Empty for a node without a zone.
type NodeZones = BTreeMap<String, String>;

impl StoreContext {
    /// Estimates the cost of losing each zone. `declared` has the zones of members, whose records lack
    /// them during an upgrade.
    pub async fn objects_by_zone(
        &self,
        declared: &BTreeMap<String, String>,
    ) -> Result<ObjectsByZone, KeyspaceError> {
        let mut zones = NodeZones::new();
        for (name, node) in self.peers.nodes().await?.into_iter().filter(|(_, node)| !node.lost) {
            let node_zone = Some(node.location.zone).filter(|zone| !zone.is_empty());
            let zone = node_zone.or_else(|| declared.get(&name).cloned()).unwrap_or_default();
            zones.insert(name, zone);
        }
        if zones.values().all(String::is_empty) {
            return Ok(ObjectsByZone::default());
        }
        self.keys.read(move |snapshot| examine(snapshot, &zones)).await
    }
}

/// Calls `visit` for up to `limit` pairs of a kind, and returns whether there are more.
fn scan(
    snapshot: &dyn Snapshot,
    kind: &str,
    mut limit: usize,
    mut visit: impl FnMut(&keys::KvPair) -> Result<(), KeyspaceError>,
) -> Result<bool, KeyspaceError> {
    let mut from = format!("{}{kind}/", keys::ROOT).into_bytes();
    let end = keys::prefix_end(&from);
    loop {
        let page = snapshot.page(&from, &end, PAGE_SIZE)?;
        let Some(last) = page.last() else { return Ok(false) };
        from = keys::successor(&last.key);
        for pair in &page {
            let Some(left) = limit.checked_sub(1) else { return Ok(true) };
            limit = left;
            visit(pair)?;
        }
    }
}

fn examine(snapshot: &dyn Snapshot, nodes: &NodeZones) -> Result<ObjectsByZone, KeyspaceError> {
    let mut queued = BTreeSet::new();
    let mut report = ObjectsByZone::default();
    report.is_partial |= scan(snapshot, "repair", EXAMINED_MAX, |pair| {
        queued.insert(pair.key.to_vec());
        Ok(())
    })?;
    let zones = nodes.values().filter(|zone| !zone.is_empty());
    report.zones.extend(zones.map(|zone| (zone.clone(), ObjectLoss::default())));
    for kind in ["object", "version"] {
        let limit = EXAMINED_MAX - report.examined as usize;
        let has_more = scan(snapshot, kind, limit, |pair| {
            let mut is_readable = BTreeMap::<&str, bool>::new();
            for (blob, _) in keys::decode::<ObjectMeta>(pair)?.pieces {
                let Some(record) = read_blob(snapshot, blob)? else { continue };
                let intact =
                    record.nodes.iter().filter(|node| !queued.contains(&keys::repair(node, blob)));
                let intact_zones: Vec<&String> =
                    intact.filter_map(|node| nodes.get(node)).collect();
                for zone in intact_zones.iter().copied() {
                    let survivors = intact_zones.iter().filter(|other| **other != zone).count();
                    *is_readable.entry(zone).or_insert(true) &= survivors >= record.data_shards;
                }
            }
            for (zone, is_readable) in is_readable {
                if let Some(loss) = report.zones.get_mut(zone) {
                    loss.degraded += u64::from(is_readable);
                    loss.unreadable += u64::from(!is_readable);
                }
            }
            report.examined += 1;
            Ok(())
        })?;
        report.is_partial |= has_more;
    }
    Ok(report)
}

fn read_blob(snapshot: &dyn Snapshot, blob: BlobId) -> Result<Option<BlobRecord>, KeyspaceError> {
    let key = keys::blob(blob);
    snapshot.page(&key, &keys::successor(&key), 1)?.first().map(keys::decode).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::keyspace::{Keyspace, WriteBatch};
    use crate::test_nodes::MemoryKeyspace;

    #[test]
    fn only_intact_holders_outside_the_zone_keep_an_object_readable() {
        let store = MemoryKeyspace::default();
        let mut change = WriteBatch::default();
        let objects = [
            ("spread", 1, "a1 b1 c1"),
            ("crowded", 2, "a1 a2 a3 b1"),
            ("lost holder", 1, "b1 gone"),
            ("queued", 1, "c1 a1"),
        ];
        for ((name, data, holders), number) in objects.into_iter().zip(0..) {
            let blob = BlobId([number; 16]);
            let nodes = holders.split(' ').map(String::from).collect();
            change.put(
                keys::blob(blob),
                &BlobRecord { size: 1, nodes, data_shards: data, object: None },
            );
            let meta = ObjectMeta { pieces: vec![(blob, 1)], ..ObjectMeta::default() };
            change.put(keys::object("b", name), &meta);
        }
        change.put(keys::repair("a1", BlobId([3; 16])), &());
        assert!(store.apply(change));
        let nodes =
            ["a1", "a2", "a3", "b1", "c1"].map(|node| (node.to_owned(), node[..1].to_owned()));
        let found = examine(&*store.snapshot(), &nodes.into()).expect("the records are valid");
        let costs: Vec<_> =
            found.zones.values().map(|loss| (loss.unreadable, loss.degraded)).collect();
        assert_eq!(
            (costs, found.examined, found.is_partial),
            (vec![(1, 1), (1, 2), (1, 1)], 4, false)
        );
    }
}
