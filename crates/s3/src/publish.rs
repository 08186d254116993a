//! Commits object writes, each in one transaction that is conditional on the previous state.

use crate::blob_id::BlobId;
use crate::conditions::Conditions;
use crate::error::{Outcome, Refused};
use crate::history::{self, NULL};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Bucket, Change, Head, Pair};
use crate::time;
use http::StatusCode;
use synod_coord::txn::{is_there, one, written_at};

/// The retry limit for conflicts. Each conflict means that another write of the object succeeded.
const TRIES_MAX: usize = 200;

/// A write to an object.
#[derive(Clone, Copy)]
pub enum Write<'a> {
    /// Creates or overwrites the object.
    Put(&'a Head),
    /// Deletes the object. A versioned bucket keeps its versions.
    Delete,
    /// Permanently deletes one version.
    Remove {
        /// The version ID.
        version: &'a str,
        /// Whether to bypass governance retention.
        passes: bool,
    },
}

/// The result of a write.
#[derive(Clone, Default, Debug)]
pub struct Done {
    /// The ID of the version created or deleted, or `None` in an unversioned bucket.
    pub version: Option<String>,
    /// Whether that version is a delete marker.
    pub marker: bool,
}

/// Reads an object's metadata and revision, if it exists.
pub async fn find(hub: &Hub, bucket: &str, key: &str) -> Outcome<Option<(Head, i64)>> {
    let pair = hub.keys.get(keys::object(bucket, key)).await?;
    let read = |pair: Pair| Ok((keys::decode(&pair)?, pair.revision));
    pair.map(read).transpose()
}

/// Returns a bucket or fails, after a read barrier that makes later reads linearizable.
pub async fn need_bucket(hub: &Hub, name: &str) -> Outcome<Bucket> {
    hub.keys.barrier().await?;
    find_bucket(hub, name).await.map(|(bucket, _)| bucket)
}

/// Reads a bucket and its revision from the local replica.
pub async fn find_bucket(hub: &Hub, name: &str) -> Outcome<(Bucket, i64)> {
    let pair = hub.keys.get(keys::bucket(name)).await?;
    let pair = pair.ok_or_else(|| Refused::no_bucket(name))?;
    Ok((keys::decode(&pair)?, pair.revision))
}

/// Moves unreferenced blobs to the trash.
pub fn discard(change: &mut Change, blobs: &[BlobId]) {
    if !blobs.is_empty() {
        let now = time::now();
        change.put(keys::trash(now, BlobId::new(now)), &blobs);
    }
}

/// Moves all blobs of an object to the trash.
pub fn discard_pieces(change: &mut Change, head: &Head) {
    discard(change, &head.pieces.iter().map(|(blob, _)| *blob).collect::<Vec<_>>());
}

/// Adds a write's operations to `change`, conditional on the current state. A no-op adds no
/// operations.
pub async fn prepare(
    hub: &Hub,
    (bucket, key): (&str, &str),
    write: Write<'_>,
    conditions: &Conditions,
    change: &mut Change,
) -> Outcome<Done> {
    let (record, revision) = find_bucket(hub, bucket).await?;
    change.conditions.push(written_at(keys::bucket(bucket), revision));
    if record.versions.is_some() {
        return history::prepare(hub, (bucket, key), &record, write, conditions, change).await;
    }
    let old = find(hub, bucket, key).await?;
    conditions.check_write(key, old.as_ref().map(|(old, _)| old))?;
    let name = keys::object(bucket, key);
    match write {
        Write::Put(head) => change.put(name.clone(), head),
        Write::Remove { version, .. } if version != NULL => return Ok(Done::default()),
        Write::Delete | Write::Remove { .. } if old.is_none() => return Ok(Done::default()),
        Write::Delete | Write::Remove { .. } => change.deletes.push(one(name.clone())),
    }
    let revision = old.as_ref().map_or(0, |(_, revision)| *revision);
    change.conditions.push(written_at(name, revision));
    if let Some((old, _)) = old {
        discard_pieces(change, &old);
    }
    Ok(Done::default())
}

/// Commits a write atomically with `more`, if the preconditions hold at commit time.
pub async fn publish(
    hub: &Hub,
    (bucket, key): (&str, &str),
    write: Write<'_>,
    conditions: &Conditions,
    more: &Change,
) -> Outcome<Done> {
    for attempt in 0..TRIES_MAX {
        if attempt > 0 || conditions.for_writes() {
            hub.keys.barrier().await?;
        }
        let mut change = more.clone();
        let done = prepare(hub, (bucket, key), write, conditions, &mut change).await?;
        if change.is_empty() || hub.keys.commit(change).await? {
            return Ok(done);
        }
        // The conditions of `more` may no longer hold.
        for condition in &more.conditions {
            let key = &condition.range.key;
            if *condition == is_there(key.clone()) && hub.keys.get(key.to_vec()).await?.is_none() {
                let message = "What this request needs was removed meanwhile.";
                return Err(Refused::new(StatusCode::CONFLICT, "OperationAborted", message));
            }
        }
    }
    let message = format!("{key:?} was written {TRIES_MAX} times meanwhile; try again.");
    Err(Refused::new(StatusCode::CONFLICT, "ConditionalRequestConflict", message))
}
