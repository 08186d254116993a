//! Object versioning: storage and ordering of versions.
//!
//! **Invariants**
//! - The latest version is stored under `object/`, unless it is a delete marker, in which case that
//!   key is absent. Object listings and reads therefore never see markers.
//! - A new version sorts before its predecessor, regardless of clock skew.
//! - Each transaction is conditional on the state it was computed from, so concurrent changes
//!   cannot interleave.

use crate::blob_id::{hex, random};
use crate::conditions::Conditions;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Bucket, Change, Fault, Head, Pair, Snapshot};
use crate::keyspace::{Versions, after, end_of};
use crate::objects::tell_version;
use crate::publish::{Done, Write, discard_pieces, find, need_bucket};
use crate::router::Call;
use crate::{lock, time};
use http::{Response, StatusCode};
use synod_coord::txn::{between, is_there, nothing_in, one, written_at};
use synod_http::Body;

/// The ID of a version written while versioning was not enabled.
pub const NULL: &str = "null";
/// Version positions count down from this value in ms, so that the newest sorts first.
const LAST: u64 = (1 << 48) - 1;
const TIME_DIGITS: usize = 12;
/// The length of the random suffix, which keeps deleted version IDs from being reused.
const RANDOM_BYTES: usize = 10;
/// The retry limit for reading or updating a version under concurrent writes.
const TRIES_MAX: usize = 20;

impl Head {
    /// Returns the version ID.
    pub fn version(&self) -> &str {
        if self.null || self.place.is_empty() { NULL } else { &self.place }
    }

    /// Returns the sort position among the key's versions. A version that predates versioning sorts
    /// by modification time.
    pub fn place(&self) -> String {
        match self.place.is_empty() {
            true => place(LAST.saturating_sub(self.modified), [0; RANDOM_BYTES]),
            false => self.place.clone(),
        }
    }
}

fn place(time: u64, random: [u8; RANDOM_BYTES]) -> String {
    format!("{time:0TIME_DIGITS$x}{}", hex(&random))
}

/// Generates a position that sorts before `newest`.
fn place_before(newest: Option<&Head>, now: u64) -> String {
    let newest = newest.map(Head::place);
    let newest = newest.and_then(|p| u64::from_str_radix(p.get(..TIME_DIGITS)?, 16).ok());
    let before = newest.map_or(LAST, |time| time.saturating_sub(1));
    place(LAST.saturating_sub(now).min(before), random())
}

/// Returns whether `text` is a well-formed version ID.
pub fn is_id(text: &str) -> bool {
    let digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text == NULL || text.len() == TIME_DIGITS + 2 * RANDOM_BYTES && text.bytes().all(digit)
}

/// A version with its keyspace key and revision.
#[derive(Clone, Debug)]
pub struct Found {
    pub head: Head,
    pub key: Vec<u8>,
    pub revision: i64,
}

fn found(pair: &Pair) -> Result<Found, Fault> {
    Ok(Found { head: keys::decode(pair)?, key: pair.key.to_vec(), revision: pair.revision })
}

/// Reads the current object and up to `most` versions in the range `others` from one snapshot.
async fn moment(
    hub: &Hub,
    (bucket, key): (&str, &str),
    others: (Vec<u8>, Vec<u8>),
    most: usize,
) -> Outcome<(Option<Found>, Vec<Found>)> {
    let object = keys::object(bucket, key);
    let read = move |now: &dyn Snapshot| {
        let newest = now.page(&object, &after(&object), 1)?;
        let others = now.page(&others.0, &others.1, most)?;
        let others = others.iter().map(found).collect::<Result<_, _>>()?;
        Ok((newest.first().map(found).transpose()?, others))
    };
    Ok(hub.keys.read(read).await?)
}

fn all_others(bucket: &str, key: &str) -> (Vec<u8>, Vec<u8>) {
    let all = keys::version(bucket, key, "");
    let end = end_of(&all);
    (all, end)
}

/// Finds the version `id`, or the latest one. The result may be a delete marker.
pub async fn find_version(
    hub: &Hub,
    bucket: &str,
    key: &str,
    id: Option<&str>,
) -> Outcome<Option<Found>> {
    let Some(id) = id else {
        if let Some((head, revision)) = find(hub, bucket, key).await? {
            return Ok(Some(Found { head, key: keys::object(bucket, key), revision }));
        }
        let (object, others) = moment(hub, (bucket, key), all_others(bucket, key), 1).await?;
        return Ok(object.or(others.into_iter().next()));
    };
    for _ in 0..TRIES_MAX {
        let place = match id {
            NULL => null_place(hub, bucket, key).await?.0,
            id => Some(id.to_owned()),
        };
        let other = keys::version(bucket, key, place.as_deref().unwrap_or(NULL));
        let end = after(&other);
        let (object, others) = moment(hub, (bucket, key), (other, end), 1).await?;
        let mut both = object.into_iter().chain(others);
        let found = both.find(|found| found.head.version() == id);
        if found.is_some() || id != NULL {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Returns the version `id`, or the latest one. Fails if it is missing or a delete marker.
pub async fn need_version(hub: &Hub, bucket: &str, key: &str, id: Option<&str>) -> Outcome<Found> {
    let Some(found) = find_version(hub, bucket, key, id).await? else {
        return Err(match id {
            Some(id) => Refused::no_version(key, id),
            None => Refused::no_key(key),
        });
    };
    if !found.head.marker {
        return Ok(found);
    }
    let refused = match id {
        None => Refused::no_key(key),
        Some(id) => {
            let message = format!("{id:?} is a delete marker of {key:?}: it can only be deleted.");
            let refused = Refused::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message);
            let modified = time::http(found.head.modified);
            refused.with("allow", "DELETE").with("last-modified", modified)
        }
    };
    let version = found.head.version();
    Err(refused.with("x-amz-delete-marker", "true").with("x-amz-version-id", version))
}

/// Updates a version's metadata without changing its data. The response carries the version ID.
pub async fn alter(call: &Call, set: impl Fn(&mut Head) -> Outcome<()>) -> Outcome<Response<Body>> {
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    for _ in 0..TRIES_MAX {
        let found = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?;
        let (mut head, mut change) = (found.head, Change::default());
        set(&mut head)?;
        change.conditions.push(written_at(found.key.clone(), found.revision));
        change.put(found.key, &head);
        if call.hub.keys.commit(change).await? {
            let version = bucket.versions.map(|_| head.version().to_owned());
            let mut answer = Response::new(Body::empty());
            tell_version(answer.headers_mut(), &Done { version, marker: false });
            return Ok(answer);
        }
        call.hub.keys.barrier().await?;
    }
    let message = format!("{:?} is being written; try again.", call.key);
    Err(Refused::new(StatusCode::CONFLICT, "OperationAborted", message))
}

/// Returns the position of a noncurrent `null` version, and the revision of that pointer.
async fn null_place(hub: &Hub, bucket: &str, key: &str) -> Outcome<(Option<String>, i64)> {
    let pair = hub.keys.get(keys::null(bucket, key)).await?;
    Ok(match pair {
        Some(pair) => (Some(keys::decode(&pair)?), pair.revision),
        None => (None, 0),
    })
}

/// Implements `publish::prepare` for versioned buckets.
pub async fn prepare(
    hub: &Hub,
    (bucket, key): (&str, &str),
    record: &Bucket,
    write: Write<'_>,
    conditions: &Conditions,
    change: &mut Change,
) -> Outcome<Done> {
    let (object, others) = moment(hub, (bucket, key), all_others(bucket, key), 2).await?;
    // When deleting a specific version, the preconditions apply to that version.
    if !matches!(write, Write::Remove { .. }) {
        conditions.check_write(key, object.as_ref().map(|found| &found.head))?;
    }
    let history = History { hub, bucket, key, object, others };
    match write {
        Write::Put(head) => {
            let mut new = head.clone();
            let default = record.lock.and_then(|lock| lock.of_new(time::now()));
            new.kept.retention = new.kept.retention.or(default);
            history.add(new, record.versions, change).await
        }
        Write::Delete => {
            let marker = Head { modified: time::now(), marker: true, ..Head::default() };
            history.add(marker, record.versions, change).await
        }
        Write::Remove { version, passes } => {
            history.remove((version, passes), conditions, change).await
        }
    }
}

/// A snapshot of a key's latest versions.
struct History<'a> {
    hub: &'a Hub,
    bucket: &'a str,
    key: &'a str,
    object: Option<Found>,
    /// The newest two of the other versions.
    others: Vec<Found>,
}

impl History<'_> {
    fn at(&self, place: &str) -> Vec<u8> {
        keys::version(self.bucket, self.key, place)
    }

    fn null(&self) -> Vec<u8> {
        keys::null(self.bucket, self.key)
    }

    /// Adds a version as the latest.
    async fn add(
        self,
        mut new: Head,
        versions: Option<Versions>,
        change: &mut Change,
    ) -> Outcome<Done> {
        let newest = self.object.as_ref().or(self.others.first());
        new.place = place_before(newest.map(|found| &found.head), time::now());
        new.null = versions != Some(Versions::Enabled);
        let object = keys::object(self.bucket, self.key);
        let revision = self.object.as_ref().map_or(0, |found| found.revision);
        change.conditions.push(written_at(object.clone(), revision));
        if self.object.is_none() {
            // Also require that no newer delete marker has appeared.
            let (all, end) = all_others(self.bucket, self.key);
            let end = self.others.first().map_or(end, |found| found.key.clone());
            change.conditions.push(nothing_in(between(all, end)));
        }
        if new.null {
            self.replace_null(&new, change).await?;
        }
        if let Some(old) = &self.object {
            let is_null = old.head.version() == NULL;
            if is_null && new.null {
                discard_pieces(change, &old.head);
            } else {
                let place = old.head.place();
                let kept = Head { place: place.clone(), null: is_null, ..old.head.clone() };
                change.put(self.at(&place), &kept);
                if is_null {
                    change.put(self.null(), &place);
                }
            }
        }
        match new.marker {
            false => change.put(object, &new),
            true => {
                change.put(self.at(&new.place), &new);
                if self.object.is_some() {
                    change.deletes.push(one(object));
                }
            }
        }
        Ok(Done { version: Some(new.version().to_owned()), marker: new.marker })
    }

    /// Removes the noncurrent `null` version that `new` replaces, since a key has only one.
    async fn replace_null(&self, new: &Head, change: &mut Change) -> Outcome<()> {
        let (old, revision) = null_place(self.hub, self.bucket, self.key).await?;
        change.conditions.push(written_at(self.null(), revision));
        if new.marker {
            change.put(self.null(), &new.place);
        } else if old.is_some() {
            change.deletes.push(one(self.null()));
        }
        if let Some(old) = old {
            let old = self.at(&old);
            if let Some(pair) = self.hub.keys.get(old.clone()).await? {
                discard_pieces(change, &keys::decode(&pair)?);
            }
            change.deletes.push(one(old));
        }
        Ok(())
    }

    /// Deletes a version. If it was the latest, its predecessor becomes the latest.
    async fn remove(
        self,
        (id, passes): (&str, bool),
        conditions: &Conditions,
        change: &mut Change,
    ) -> Outcome<Done> {
        let done = |marker| Done { version: Some(id.to_owned()), marker };
        if let Some(object) = self.object.as_ref().filter(|found| found.head.version() == id) {
            conditions.check_write(self.key, Some(&object.head))?;
            lock::check(&object.head, passes, time::now())?;
            change.conditions.push(written_at(object.key.clone(), object.revision));
            discard_pieces(change, &object.head);
            if !self.follow(self.others.first(), change) {
                change.deletes.push(one(object.key.clone()));
            }
            return Ok(done(false));
        }
        let found = find_version(self.hub, self.bucket, self.key, Some(id)).await?;
        conditions.check_write(self.key, found.as_ref().map(|found| &found.head))?;
        let Some(found) = found else { return Ok(done(false)) };
        lock::check(&found.head, passes, time::now())?;
        change.conditions.push(written_at(found.key.clone(), found.revision));
        change.deletes.push(one(found.key.clone()));
        if found.head.null {
            change.deletes.push(one(self.null()));
        }
        discard_pieces(change, &found.head);
        match (&self.object, self.others.first()) {
            // The deleted version is not the latest as long as this one exists.
            (Some(newer), _) => change.conditions.push(is_there(newer.key.clone())),
            (None, Some(newer)) if newer.key != found.key => {
                change.conditions.push(is_there(newer.key.clone()));
            }
            (None, _) => {
                let (all, _) = all_others(self.bucket, self.key);
                change.conditions.push(nothing_in(between(all, found.key)));
                let object = keys::object(self.bucket, self.key);
                change.conditions.push(written_at(object, 0));
                self.follow(self.others.get(1), change);
            }
        }
        Ok(done(found.head.marker))
    }

    /// Promotes `next` after the latest version was deleted. Returns whether it is an object rather
    /// than a delete marker.
    fn follow(&self, next: Option<&Found>, change: &mut Change) -> bool {
        let Some(next) = next else { return false };
        change.conditions.push(written_at(next.key.clone(), next.revision));
        if next.head.marker {
            return false;
        }
        change.put(keys::object(self.bucket, self.key), &next.head);
        change.deletes.push(one(next.key.clone()));
        if next.head.null {
            change.deletes.push(one(self.null()));
        }
        true
    }
}

#[cfg(test)]
#[path = "history_tests.rs"]
mod tests;
