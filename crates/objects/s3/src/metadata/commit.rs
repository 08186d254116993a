//! Commits object writes, each in one transaction that is conditional on the previous state.

use crate::api::preconditions::Preconditions;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, BucketRecord, KvPair, ObjectMeta, WriteBatch};
use crate::metadata::versioning::{self, NULL_VERSION};
use http::StatusCode;
use synod_kv_coordination::txn::{key_exists, mod_revision_eq, single_key};

/// The retry limit for conflicts. Each conflict means that another write of the object succeeded.
const MAX_ATTEMPTS: usize = 200;

/// A write to an object.
#[derive(Clone, Copy)]
pub enum ObjectWrite<'a> {
    /// Creates or overwrites the object.
    Put(&'a ObjectMeta),
    /// Deletes the object. A versioned bucket keeps its versions.
    Delete,
    /// Permanently deletes one version.
    DeleteVersion {
        /// The version ID.
        version: &'a str,
        /// Whether to bypass governance retention.
        bypass: bool,
    },
}

#[derive(Clone, Default, Debug)]
pub struct WriteResult {
    /// The ID of the version created or deleted, or `None` in an unversioned bucket.
    pub version: Option<String>,
    /// Whether that version is a delete marker.
    pub delete_marker: bool,
}

/// Reads an object's metadata and revision, if it exists.
pub async fn find_object(
    ctx: &StoreContext,
    bucket: &str,
    key: &str,
) -> S3Result<Option<(ObjectMeta, i64)>> {
    let pair = ctx.keys.get(keys::object(bucket, key)).await?;
    let read = |pair: KvPair| Ok((keys::decode(&pair)?, pair.revision));
    pair.map(read).transpose()
}

/// Returns a bucket or fails, after a read barrier that makes later reads linearizable.
pub async fn require_bucket(ctx: &StoreContext, name: &str) -> S3Result<BucketRecord> {
    ctx.keys.barrier().await?;
    find_bucket(ctx, name).await.map(|(bucket, _)| bucket)
}

/// Reads a bucket and its revision from the local replica.
pub async fn find_bucket(ctx: &StoreContext, name: &str) -> S3Result<(BucketRecord, i64)> {
    let pair = ctx.keys.get(keys::bucket(name)).await?;
    let pair = pair.ok_or_else(|| S3Error::no_such_bucket(name))?;
    Ok((keys::decode(&pair)?, pair.revision))
}

/// Moves unreferenced blobs to the trash.
pub fn trash_blobs(change: &mut WriteBatch, blobs: &[BlobId]) {
    if !blobs.is_empty() {
        let now = synod_clock::now_ms();
        change.put(keys::trash(now, BlobId::new(now)), &blobs);
    }
}

/// Moves all blobs of an object to the trash.
pub fn trash_object(change: &mut WriteBatch, head: &ObjectMeta) {
    trash_blobs(change, &head.pieces.iter().map(|(blob, _)| *blob).collect::<Vec<_>>());
}

/// Adds a write's operations to `change`, conditional on the current state. A no-op adds no
/// operations.
pub async fn prepare(
    ctx: &StoreContext,
    (bucket, key): (&str, &str),
    write: ObjectWrite<'_>,
    conditions: &Preconditions,
    change: &mut WriteBatch,
) -> S3Result<WriteResult> {
    let (record, revision) = find_bucket(ctx, bucket).await?;
    change.conditions.push(mod_revision_eq(keys::bucket(bucket), revision));
    if record.versioning.is_some() {
        return versioning::prepare(ctx, (bucket, key), &record, write, conditions, change).await;
    }
    let old = find_object(ctx, bucket, key).await?;
    conditions.check_write(key, old.as_ref().map(|(old, _)| old))?;
    let object_key = keys::object(bucket, key);
    match write {
        ObjectWrite::Put(head) => change.put(object_key.clone(), head),
        ObjectWrite::DeleteVersion { version, .. } if version != NULL_VERSION => {
            return Ok(WriteResult::default());
        }
        ObjectWrite::Delete | ObjectWrite::DeleteVersion { .. } if old.is_none() => {
            return Ok(WriteResult::default());
        }
        ObjectWrite::Delete | ObjectWrite::DeleteVersion { .. } => {
            change.deletes.push(single_key(object_key.clone()))
        }
    }
    let revision = old.as_ref().map_or(0, |(_, revision)| *revision);
    change.conditions.push(mod_revision_eq(object_key, revision));
    if let Some((old, _)) = old {
        trash_object(change, &old);
    }
    Ok(WriteResult::default())
}

/// Commits a write atomically with `extra`, if the preconditions hold at commit time.
pub async fn commit_write(
    ctx: &StoreContext,
    (bucket, key): (&str, &str),
    write: ObjectWrite<'_>,
    conditions: &Preconditions,
    extra: &WriteBatch,
) -> S3Result<WriteResult> {
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 || conditions.applies_to_writes() {
            ctx.keys.barrier().await?;
        }
        let mut change = extra.clone();
        let result = prepare(ctx, (bucket, key), write, conditions, &mut change).await?;
        if change.is_empty() || ctx.keys.commit(change).await? {
            return Ok(result);
        }
        // The conditions of `extra` may no longer hold.
        for condition in &extra.conditions {
            let key = &condition.range.key;
            if *condition == key_exists(key.clone()) && ctx.keys.get(key.to_vec()).await?.is_none()
            {
                let message = "The bucket or upload was deleted concurrently.";
                return Err(S3Error::new(StatusCode::CONFLICT, "OperationAborted", message));
            }
        }
    }
    let message = format!(
        "The write to {key:?} conflicted with concurrent writes {MAX_ATTEMPTS} times; try again."
    );
    Err(S3Error::new(StatusCode::CONFLICT, "ConditionalRequestConflict", message))
}
