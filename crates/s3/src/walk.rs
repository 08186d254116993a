//! Iterates over all object versions in a bucket, by key and then newest first.

use crate::error::Outcome;
use crate::hub::Hub;
use crate::keyspace::{self as keys, Fault, Head, Snapshot, after, end_of};

/// One version.
pub struct Entry {
    pub key: String,
    pub head: Head,
    /// The key of the version's record.
    pub record: Vec<u8>,
    pub revision: i64,
    /// Whether this is the key's latest version.
    pub newest: bool,
}

/// A cursor over a bucket's versions.
#[derive(Clone)]
pub struct Walk {
    bucket: String,
    /// The remaining half-open key range of current versions.
    objects: (Vec<u8>, Vec<u8>),
    /// The remaining half-open key range of noncurrent versions and delete markers.
    others: (Vec<u8>, Vec<u8>),
    /// The object key of the last version returned.
    last: String,
}

impl Walk {
    /// Creates a cursor over all keys with this prefix.
    pub fn new(bucket: &str, prefix: &str) -> Walk {
        let (objects, others) = (keys::object(bucket, prefix), keys::versions(bucket, prefix));
        let (objects_end, others_end) = (end_of(&objects), end_of(&others));
        Walk {
            bucket: bucket.to_owned(),
            objects: (objects, objects_end),
            others: (others, others_end),
            last: String::new(),
        }
    }

    fn go_on_from(&mut self, objects: Vec<u8>, others: Vec<u8>) {
        // Never move backwards or before the prefix.
        self.objects.0 = std::mem::take(&mut self.objects.0).max(objects);
        self.others.0 = std::mem::take(&mut self.others.0).max(others);
    }

    /// Skips all keys with this prefix.
    pub fn pass(&mut self, prefix: &str) {
        let objects = end_of(&keys::object(&self.bucket, prefix));
        self.go_on_from(objects, end_of(&keys::versions(&self.bucket, prefix)));
    }

    /// Skips all keys up to and including `key`.
    pub fn pass_key(&mut self, key: &str) {
        let objects = after(&keys::object(&self.bucket, key));
        self.go_on_from(objects, end_of(&keys::version(&self.bucket, key, "")));
    }

    /// Skips up to and including the version of `key` at `place`.
    pub fn pass_version(&mut self, key: &str, place: &str) {
        let objects = after(&keys::object(&self.bucket, key));
        self.go_on_from(objects, after(&keys::version(&self.bucket, key, place)));
        key.clone_into(&mut self.last);
    }

    /// Runs [`Self::next`] against a current snapshot.
    pub async fn next_now(&mut self, hub: &Hub, most: usize) -> Outcome<Vec<Entry>> {
        let mut walk = self.clone();
        let read = move |now: &dyn Snapshot| Ok((walk.next(now, most)?, walk));
        let (entries, walk) = hub.keys.read(read).await?;
        *self = walk;
        Ok(entries)
    }

    /// Returns up to `most` further versions. An empty result means the end.
    pub fn next(&mut self, now: &dyn Snapshot, most: usize) -> Result<Vec<Entry>, Fault> {
        let objects = now.page(&self.objects.0, &self.objects.1, most)?;
        let others = now.page(&self.others.0, &self.others.1, most)?;
        let before = (keys::object(&self.bucket, "").len(), keys::versions(&self.bucket, "").len());
        let key_of = |key: &[u8], before| String::from_utf8_lossy(&key[before..]).into_owned();
        let (mut object, mut other) = (objects.iter().peekable(), others.iter().peekable());
        let mut entries = Vec::new();
        while entries.len() < most {
            // Stop when either page runs out: its next page may sort before the other's remaining
            // entries.
            let next_object = object.peek().map(|pair| key_of(&pair.key, before.0));
            let next_other = other.peek().map(|pair| {
                let key = key_of(&pair.key, before.1);
                key.split_once('\0').map_or(key.clone(), |(key, _)| key.to_owned())
            });
            let takes_object = match (&next_object, &next_other) {
                (Some(object), Some(other)) => object <= other,
                (Some(_), None) if others.is_empty() => true,
                (None, Some(_)) if objects.is_empty() => false,
                _ => break,
            };
            let pair = if takes_object { object.next() } else { other.next() };
            let Some((pair, key)) = pair.zip(if takes_object { next_object } else { next_other })
            else {
                break;
            };
            let newest = takes_object || self.last != key;
            let head: Head = keys::decode(pair)?;
            // Versions written from now on are newer, so the cursor skips them.
            self.pass_version(&key, &head.place());
            let (record, revision) = (pair.key.to_vec(), pair.revision);
            entries.push(Entry { key, head, record, revision, newest });
        }
        Ok(entries)
    }
}
