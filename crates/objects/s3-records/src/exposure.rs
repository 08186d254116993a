//! Finds the data that depends on a single node, from the records alone.

use crate::records::BlobRecord;
use std::collections::BTreeMap;

/// For each live node, counts the readable blobs that could not be read without it.
///
/// `blobs` has the IDs and records under `blob/`. `is_queued` says whether `repair/NODE/ID` exists. Read
/// that after the records, because a new holder and its repair are written together.
pub fn count_sole_copies<'a>(
    blobs: impl Iterator<Item = (&'a str, &'a [u8])>,
    is_live: impl Fn(&str) -> bool,
    is_queued: impl Fn(&str, &str) -> bool,
) -> Result<BTreeMap<String, u64>, synod_facts::Unreadable> {
    let mut counts = BTreeMap::new();
    for (id, record) in blobs {
        let BlobRecord { mut nodes, data_shards, .. } = synod_facts::decode(id.as_bytes(), record)?;
        nodes.retain(|node| is_live(node) && !is_queued(node, id));
        if nodes.len() == data_shards {
            nodes.into_iter().for_each(|node| *counts.entry(node).or_default() += 1);
        }
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    #[test]
    fn holder_counts_only_if_it_is_live_and_has_its_copy() {
        let blobs = [
            ("alone", r#"{"size":1,"nodes":["a"]}"#),
            ("queued", r#"{"size":1,"nodes":["a","b"]}"#),
            ("safe", r#"{"size":1,"nodes":["a","b"]}"#),
            ("lost", r#"{"size":1,"nodes":["gone"]}"#),
            ("shards", r#"{"size":1,"nodes":["a","c","gone"],"data":2}"#),
        ];
        let blobs = blobs.iter().map(|(id, record)| (*id, record.as_bytes()));
        let is_queued = |node: &str, id: &str| (node, id) == ("b", "queued");
        let counts = super::count_sole_copies(blobs, |node| node != "gone", is_queued).unwrap();
        assert_eq!(counts, [("a".into(), 3), ("c".into(), 1)].into());
    }
}
