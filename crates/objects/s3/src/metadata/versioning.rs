//! Object versioning: storage and ordering of versions.
//!
//! **Invariants**
//! - The latest version is stored under `object/`, unless it is a delete marker, in which case that
//!   key is absent. Object listings and reads therefore never see markers.
//! - A new version sorts before its predecessor, regardless of clock skew.
//! - Each transaction is conditional on the state it was computed from, so concurrent changes
//!   cannot interleave.

use crate::api::object_lock;
use crate::api::objects::set_version;
use crate::api::preconditions::Preconditions;
use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::disk::blob_id::random;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{
    ObjectWrite, WriteResult, find_object, require_bucket, trash_object,
};
use crate::metadata::keyspace::{
    self as keys, BucketRecord, KeyspaceError, KvPair, ObjectMeta, Snapshot, WriteBatch,
};
use crate::metadata::keyspace::{VersioningState, prefix_end, successor};
use http::{Response, StatusCode};
use synod_base::hex;
use synod_http::Body;
use synod_kv_coordination::txn::{
    between, key_exists, mod_revision_eq, range_is_empty, single_key,
};

/// The ID of a version written while versioning was not enabled.
pub const NULL_VERSION: &str = "null";
/// Version positions count down from this value in ms, so that the newest sorts first.
const MAX_TIME_MS: u64 = (1 << 48) - 1;
const TIME_DIGITS: usize = 12;
/// The length of the random suffix, which keeps deleted version IDs from being reused.
const RANDOM_BYTES: usize = 10;
/// The retry limit for reading or updating a version under concurrent writes.
const MAX_ATTEMPTS: usize = 20;

impl ObjectMeta {
    /// Returns the version ID.
    pub fn version(&self) -> &str {
        if self.null || self.position.is_empty() { NULL_VERSION } else { &self.position }
    }

    /// Returns the sort position among the key's versions. A version that predates versioning sorts
    /// by modification time.
    pub fn position(&self) -> String {
        if self.position.is_empty() {
            format_position(MAX_TIME_MS.saturating_sub(self.modified), [0; RANDOM_BYTES])
        } else {
            self.position.clone()
        }
    }
}

fn format_position(time: u64, random: [u8; RANDOM_BYTES]) -> String {
    format!("{time:0TIME_DIGITS$x}{}", hex(&random))
}

/// Generates a position that sorts before `newest`.
fn position_before(newest: Option<&ObjectMeta>, now: u64) -> String {
    let newest = newest.map(ObjectMeta::position);
    let newest = newest.and_then(|p| u64::from_str_radix(p.get(..TIME_DIGITS)?, 16).ok());
    let before = newest.map_or(MAX_TIME_MS, |time| time.saturating_sub(1));
    format_position(MAX_TIME_MS.saturating_sub(now).min(before), random())
}

/// Returns whether `text` is a well-formed version ID.
pub fn is_version_id(text: &str) -> bool {
    let digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text == NULL_VERSION || text.len() == TIME_DIGITS + 2 * RANDOM_BYTES && text.bytes().all(digit)
}

/// A version with its keyspace key and revision.
#[derive(Clone, Debug)]
pub struct VersionRecord {
    pub head: ObjectMeta,
    pub key: Vec<u8>,
    pub revision: i64,
}

fn decode_version(pair: &KvPair) -> Result<VersionRecord, KeyspaceError> {
    Ok(VersionRecord { head: keys::decode(pair)?, key: pair.key.to_vec(), revision: pair.revision })
}

/// Reads the current object and up to `limit` versions in the range `noncurrent` from one snapshot.
async fn read_versions(
    ctx: &StoreContext,
    (bucket, key): (&str, &str),
    noncurrent: (Vec<u8>, Vec<u8>),
    limit: usize,
) -> S3Result<(Option<VersionRecord>, Vec<VersionRecord>)> {
    let object = keys::object(bucket, key);
    let read = move |snapshot: &dyn Snapshot| {
        let newest = snapshot.page(&object, &successor(&object), 1)?;
        let noncurrent = snapshot.page(&noncurrent.0, &noncurrent.1, limit)?;
        let noncurrent = noncurrent.iter().map(decode_version).collect::<Result<_, _>>()?;
        Ok((newest.first().map(decode_version).transpose()?, noncurrent))
    };
    Ok(ctx.keys.read(read).await?)
}

fn noncurrent_range(bucket: &str, key: &str) -> (Vec<u8>, Vec<u8>) {
    let prefix = keys::version(bucket, key, "");
    let end = prefix_end(&prefix);
    (prefix, end)
}

/// Finds the version `id`, or the latest one. The result may be a delete marker.
pub async fn find_version(
    ctx: &StoreContext,
    bucket: &str,
    key: &str,
    id: Option<&str>,
) -> S3Result<Option<VersionRecord>> {
    let Some(id) = id else {
        if let Some((head, revision)) = find_object(ctx, bucket, key).await? {
            return Ok(Some(VersionRecord { head, key: keys::object(bucket, key), revision }));
        }
        let (object, noncurrent) =
            read_versions(ctx, (bucket, key), noncurrent_range(bucket, key), 1).await?;
        return Ok(object.or(noncurrent.into_iter().next()));
    };
    for _ in 0..MAX_ATTEMPTS {
        let position = match id {
            NULL_VERSION => null_position(ctx, bucket, key).await?.0,
            id => Some(id.to_owned()),
        };
        let version_key = keys::version(bucket, key, position.as_deref().unwrap_or(NULL_VERSION));
        let end = successor(&version_key);
        let (object, noncurrent) = read_versions(ctx, (bucket, key), (version_key, end), 1).await?;
        let mut candidates = object.into_iter().chain(noncurrent);
        let found = candidates.find(|found| found.head.version() == id);
        if found.is_some() || id != NULL_VERSION {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Returns the version `id`, or the latest one. Fails if it is missing or a delete marker.
pub async fn require_version(
    ctx: &StoreContext,
    bucket: &str,
    key: &str,
    id: Option<&str>,
) -> S3Result<VersionRecord> {
    let Some(found) = find_version(ctx, bucket, key, id).await? else {
        return Err(match id {
            Some(id) => S3Error::no_such_version(key, id),
            None => S3Error::no_such_key(key),
        });
    };
    if !found.head.is_delete_marker {
        return Ok(found);
    }
    let error = match id {
        None => S3Error::no_such_key(key),
        Some(id) => {
            let message = format!("{id:?} is a delete marker of {key:?}: it can only be deleted.");
            let error = S3Error::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message);
            let modified = synod_formats::format_http_date(found.head.modified);
            error.with_header("allow", "DELETE").with_header("last-modified", modified)
        }
    };
    let version = found.head.version();
    Err(error.with_header("x-amz-delete-marker", "true").with_header("x-amz-version-id", version))
}

/// Updates a version's metadata without changing its data. The response carries the version ID.
pub async fn update_version(
    call: &S3Request,
    update: impl Fn(&mut ObjectMeta) -> S3Result<()>,
) -> S3Result<Response<Body>> {
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    for _ in 0..MAX_ATTEMPTS {
        let found = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?;
        let mut head = found.head;
        let mut change = WriteBatch::default();
        update(&mut head)?;
        change.conditions.push(mod_revision_eq(found.key.clone(), found.revision));
        change.put(found.key, &head);
        if call.ctx.keys.commit(change).await? {
            let version = bucket.versioning.map(|_| head.version().to_owned());
            let mut response = Response::new(Body::empty());
            set_version(response.headers_mut(), &WriteResult { version, delete_marker: false });
            return Ok(response);
        }
        call.ctx.keys.barrier().await?;
    }
    let message = format!("The object {:?} was modified concurrently; try again.", call.key);
    Err(S3Error::new(StatusCode::CONFLICT, "OperationAborted", message))
}

/// Returns the position of a noncurrent `null` version, and the revision of that pointer.
async fn null_position(
    ctx: &StoreContext,
    bucket: &str,
    key: &str,
) -> S3Result<(Option<String>, i64)> {
    let pair = ctx.keys.get(keys::null(bucket, key)).await?;
    Ok(match pair {
        Some(pair) => (Some(keys::decode(&pair)?), pair.revision),
        None => (None, 0),
    })
}

/// Implements `commit::prepare` for versioned buckets.
pub async fn prepare(
    ctx: &StoreContext,
    (bucket, key): (&str, &str),
    record: &BucketRecord,
    write: ObjectWrite<'_>,
    conditions: &Preconditions,
    change: &mut WriteBatch,
) -> S3Result<WriteResult> {
    let (object, noncurrent) =
        read_versions(ctx, (bucket, key), noncurrent_range(bucket, key), 2).await?;
    // When deleting a specific version, the preconditions apply to that version.
    if !matches!(write, ObjectWrite::DeleteVersion { .. }) {
        conditions.check_write(key, object.as_ref().map(|found| &found.head))?;
    }
    let history = VersionHistory { ctx, bucket, key, object, noncurrent };
    match write {
        ObjectWrite::Put(head) => {
            let mut new = head.clone();
            let default_retention =
                record.lock.and_then(|lock| lock.default_retention(synod_clock::now_ms()));
            new.lock.retention = new.lock.retention.or(default_retention);
            history.add(new, record.versioning, change).await
        }
        ObjectWrite::Delete => {
            let marker = ObjectMeta {
                modified: synod_clock::now_ms(),
                is_delete_marker: true,
                ..ObjectMeta::default()
            };
            history.add(marker, record.versioning, change).await
        }
        ObjectWrite::DeleteVersion { version, bypass } => {
            history.remove((version, bypass), conditions, change).await
        }
    }
}

/// A snapshot of a key's latest versions.
struct VersionHistory<'a> {
    ctx: &'a StoreContext,
    bucket: &'a str,
    key: &'a str,
    object: Option<VersionRecord>,
    /// The two newest noncurrent versions or delete markers.
    noncurrent: Vec<VersionRecord>,
}

impl VersionHistory<'_> {
    fn version_key(&self, position: &str) -> Vec<u8> {
        keys::version(self.bucket, self.key, position)
    }

    fn null_key(&self) -> Vec<u8> {
        keys::null(self.bucket, self.key)
    }

    /// Adds a version as the latest.
    async fn add(
        self,
        mut new: ObjectMeta,
        versioning: Option<VersioningState>,
        change: &mut WriteBatch,
    ) -> S3Result<WriteResult> {
        let newest = self.object.as_ref().or(self.noncurrent.first());
        new.position = position_before(newest.map(|found| &found.head), synod_clock::now_ms());
        new.null = versioning != Some(VersioningState::Enabled);
        let object = keys::object(self.bucket, self.key);
        let revision = self.object.as_ref().map_or(0, |found| found.revision);
        change.conditions.push(mod_revision_eq(object.clone(), revision));
        if self.object.is_none() {
            // Also require that no newer delete marker has appeared.
            let (prefix, end) = noncurrent_range(self.bucket, self.key);
            let end = self.noncurrent.first().map_or(end, |found| found.key.clone());
            change.conditions.push(range_is_empty(between(prefix, end)));
        }
        if new.null {
            self.replace_null(&new, change).await?;
        }
        if let Some(old) = &self.object {
            let is_null = old.head.version() == NULL_VERSION;
            if is_null && new.null {
                trash_object(change, &old.head);
            } else {
                let position = old.head.position();
                let archived =
                    ObjectMeta { position: position.clone(), null: is_null, ..old.head.clone() };
                change.put(self.version_key(&position), &archived);
                if is_null {
                    change.put(self.null_key(), &position);
                }
            }
        }
        if new.is_delete_marker {
            change.put(self.version_key(&new.position), &new);
            if self.object.is_some() {
                change.deletes.push(single_key(object));
            }
        } else {
            change.put(object, &new)
        }
        Ok(WriteResult {
            version: Some(new.version().to_owned()),
            delete_marker: new.is_delete_marker,
        })
    }

    /// Removes the noncurrent `null` version that `new` replaces, since a key has only one.
    async fn replace_null(&self, new: &ObjectMeta, change: &mut WriteBatch) -> S3Result<()> {
        let (old, revision) = null_position(self.ctx, self.bucket, self.key).await?;
        change.conditions.push(mod_revision_eq(self.null_key(), revision));
        if new.is_delete_marker {
            change.put(self.null_key(), &new.position);
        } else if old.is_some() {
            change.deletes.push(single_key(self.null_key()));
        }
        if let Some(old) = old {
            let old = self.version_key(&old);
            if let Some(pair) = self.ctx.keys.get(old.clone()).await? {
                trash_object(change, &keys::decode(&pair)?);
            }
            change.deletes.push(single_key(old));
        }
        Ok(())
    }

    /// Deletes a version. If it was the latest, its predecessor becomes the latest.
    async fn remove(
        self,
        (id, bypass): (&str, bool),
        conditions: &Preconditions,
        change: &mut WriteBatch,
    ) -> S3Result<WriteResult> {
        let write_result =
            |delete_marker| WriteResult { version: Some(id.to_owned()), delete_marker };
        if let Some(object) = self.object.as_ref().filter(|found| found.head.version() == id) {
            conditions.check_write(self.key, Some(&object.head))?;
            object_lock::check_deletable(&object.head, bypass, synod_clock::now_ms())?;
            change.conditions.push(mod_revision_eq(object.key.clone(), object.revision));
            trash_object(change, &object.head);
            if !self.promote(self.noncurrent.first(), change) {
                change.deletes.push(single_key(object.key.clone()));
            }
            return Ok(write_result(false));
        }
        let found = find_version(self.ctx, self.bucket, self.key, Some(id)).await?;
        conditions.check_write(self.key, found.as_ref().map(|found| &found.head))?;
        let Some(found) = found else { return Ok(write_result(false)) };
        object_lock::check_deletable(&found.head, bypass, synod_clock::now_ms())?;
        change.conditions.push(mod_revision_eq(found.key.clone(), found.revision));
        change.deletes.push(single_key(found.key.clone()));
        if found.head.null {
            change.deletes.push(single_key(self.null_key()));
        }
        trash_object(change, &found.head);
        match (&self.object, self.noncurrent.first()) {
            // The deleted version is not the latest as long as this one exists.
            (Some(newer), _) => change.conditions.push(key_exists(newer.key.clone())),
            (None, Some(newer)) if newer.key != found.key => {
                change.conditions.push(key_exists(newer.key.clone()));
            }
            (None, _) => {
                let (prefix, _) = noncurrent_range(self.bucket, self.key);
                change.conditions.push(range_is_empty(between(prefix, found.key)));
                let object = keys::object(self.bucket, self.key);
                change.conditions.push(mod_revision_eq(object, 0));
                self.promote(self.noncurrent.get(1), change);
            }
        }
        Ok(write_result(found.head.is_delete_marker))
    }

    /// Promotes `next` after the latest version was deleted. Returns whether it is an object rather
    /// than a delete marker.
    fn promote(&self, next: Option<&VersionRecord>, change: &mut WriteBatch) -> bool {
        let Some(next) = next else { return false };
        change.conditions.push(mod_revision_eq(next.key.clone(), next.revision));
        if next.head.is_delete_marker {
            return false;
        }
        change.put(keys::object(self.bucket, self.key), &next.head);
        change.deletes.push(single_key(next.key.clone()));
        if next.head.null {
            change.deletes.push(single_key(self.null_key()));
        }
        true
    }
}

#[cfg(test)]
#[path = "versioning_tests.rs"]
mod tests;
