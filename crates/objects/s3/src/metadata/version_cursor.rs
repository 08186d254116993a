//! Iterates over all object versions in a bucket, by key and then newest first.

use crate::context::StoreContext;
use crate::error::S3Result;
use crate::metadata::keyspace::{
    self as keys, KeyspaceError, ObjectMeta, Snapshot, prefix_end, successor,
};

pub struct VersionEntry {
    pub key: String,
    pub head: ObjectMeta,
    pub record_key: Vec<u8>,
    pub revision: i64,
    /// Whether this is the key's latest version.
    pub is_latest: bool,
}

/// A cursor over a bucket's versions.
#[derive(Clone)]
pub struct VersionCursor {
    bucket: String,
    /// The remaining half-open key range of current versions.
    objects: (Vec<u8>, Vec<u8>),
    /// The remaining half-open key range of noncurrent versions and delete markers.
    noncurrent: (Vec<u8>, Vec<u8>),
    /// The object key of the last version returned.
    last_key: String,
}

impl VersionCursor {
    /// Creates a cursor over all keys with this prefix.
    pub fn new(bucket: &str, prefix: &str) -> VersionCursor {
        let objects = keys::object(bucket, prefix);
        let others = keys::versions(bucket, prefix);
        let objects_end = prefix_end(&objects);
        let others_end = prefix_end(&others);
        VersionCursor {
            bucket: bucket.to_owned(),
            objects: (objects, objects_end),
            noncurrent: (others, others_end),
            last_key: String::new(),
        }
    }

    fn advance_to(&mut self, objects: Vec<u8>, noncurrent: Vec<u8>) {
        // Never move backwards or before the prefix.
        self.objects.0 = std::mem::take(&mut self.objects.0).max(objects);
        self.noncurrent.0 = std::mem::take(&mut self.noncurrent.0).max(noncurrent);
    }

    /// Skips all keys with this prefix.
    pub fn skip_prefix(&mut self, prefix: &str) {
        let objects = prefix_end(&keys::object(&self.bucket, prefix));
        self.advance_to(objects, prefix_end(&keys::versions(&self.bucket, prefix)));
    }

    /// Skips all keys up to and including `key`.
    pub fn skip_key(&mut self, key: &str) {
        let objects = successor(&keys::object(&self.bucket, key));
        self.advance_to(objects, prefix_end(&keys::version(&self.bucket, key, "")));
    }

    /// Skips up to and including the version of `key` at `position`.
    pub fn skip_version(&mut self, key: &str, position: &str) {
        let objects = successor(&keys::object(&self.bucket, key));
        self.advance_to(objects, successor(&keys::version(&self.bucket, key, position)));
        key.clone_into(&mut self.last_key);
    }

    /// Runs [`Self::next`] against a current snapshot.
    pub async fn next_page(
        &mut self,
        ctx: &StoreContext,
        limit: usize,
    ) -> S3Result<Vec<VersionEntry>> {
        let mut cursor = self.clone();
        let read = move |snapshot: &dyn Snapshot| Ok((cursor.next(snapshot, limit)?, cursor));
        let (entries, cursor) = ctx.keys.read(read).await?;
        *self = cursor;
        Ok(entries)
    }

    /// Returns up to `limit` further versions. An empty result means the end.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        limit: usize,
    ) -> Result<Vec<VersionEntry>, KeyspaceError> {
        let objects = snapshot.page(&self.objects.0, &self.objects.1, limit)?;
        let noncurrent = snapshot.page(&self.noncurrent.0, &self.noncurrent.1, limit)?;
        let prefix_lens =
            (keys::object(&self.bucket, "").len(), keys::versions(&self.bucket, "").len());
        let key_of =
            |key: &[u8], prefix_lens| String::from_utf8_lossy(&key[prefix_lens..]).into_owned();
        let mut object = objects.iter().peekable();
        let mut other = noncurrent.iter().peekable();
        let mut entries = Vec::new();
        while entries.len() < limit {
            // Stop when either page runs out: its next page may sort before the other's remaining
            // entries.
            let next_object = object.peek().map(|pair| key_of(&pair.key, prefix_lens.0));
            let next_noncurrent = other.peek().map(|pair| {
                let key = key_of(&pair.key, prefix_lens.1);
                key.split_once('\0').map_or(key.clone(), |(key, _)| key.to_owned())
            });
            let takes_object = match (&next_object, &next_noncurrent) {
                (Some(object), Some(other)) => object <= other,
                (Some(_), None) if noncurrent.is_empty() => true,
                (None, Some(_)) if objects.is_empty() => false,
                _ => break,
            };
            let pair = if takes_object { object.next() } else { other.next() };
            let Some((pair, key)) =
                pair.zip(if takes_object { next_object } else { next_noncurrent })
            else {
                break;
            };
            let is_latest = takes_object || self.last_key != key;
            let head: ObjectMeta = keys::decode(pair)?;
            // Versions written from now on are newer, so the cursor skips them.
            self.skip_version(&key, &head.position());
            let record_key = pair.key.to_vec();
            let revision = pair.revision;
            entries.push(VersionEntry { key, head, record_key, revision, is_latest });
        }
        Ok(entries)
    }
}
