//! Shared helpers for parsing and storing bucket configuration.

use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Bucket, Change};
use crate::payload::Payload;
use crate::publish::{find_bucket, need_bucket};
use crate::router::Call;
use crate::sign::Checked;
use crate::xml::{self, Element};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use serde::Serialize;
use serde::de::DeserializeOwned;
use synod_coord::txn::{is_there, one, written_at};
use synod_http::Body;

/// Enough for a thousand rules with long prefixes and tags.
const DOCUMENT_MAX: usize = 4 << 20;
/// The keyspace's maximum value size.
const SETTING_MAX: usize = 1 << 20;
/// The retry limit for conflicting updates of a bucket.
const TRIES_MAX: usize = 20;

/// Parses the request's XML body.
pub async fn document(
    call: &Call,
    body: Incoming,
    checked: Checked,
    root: &str,
) -> Outcome<Element> {
    let payload = Payload::new(body, &call.head.headers, checked, None)?;
    xml::read(&payload.whole(DOCUMENT_MAX).await?, root)
}

/// Updates a bucket's record, retrying on conflicts.
pub async fn change_bucket(call: &Call, set: impl Fn(&mut Bucket) -> Outcome<()>) -> Outcome<()> {
    for _ in 0..TRIES_MAX {
        call.hub.keys.barrier().await?;
        let (mut bucket, revision) = find_bucket(&call.hub, &call.bucket).await?;
        set(&mut bucket)?;
        let (key, mut change) = (keys::bucket(&call.bucket), Change::default());
        change.conditions.push(written_at(key.clone(), revision));
        change.put(key, &bucket);
        if call.hub.keys.commit(change).await? {
            return Ok(());
        }
    }
    let message = format!("The bucket {:?} is being changed; try again.", call.bucket);
    Err(Refused::new(StatusCode::CONFLICT, "OperationAborted", message))
}

/// Reads a setting that is stored under its own key.
pub async fn read<T: DeserializeOwned>(hub: &Hub, bucket: &str, name: &str) -> Outcome<Option<T>> {
    let pair = hub.keys.get(keys::setting(bucket, name)).await?;
    Ok(pair.map(|pair| keys::decode(&pair)).transpose()?)
}

/// Reads a setting for a client, and fails with the error `code` if it is unset.
pub async fn need<T: DeserializeOwned>(call: &Call, name: &str, code: &'static str) -> Outcome<T> {
    need_bucket(&call.hub, &call.bucket).await?;
    let found = read(&call.hub, &call.bucket, name).await?;
    found.ok_or_else(|| {
        let message = format!("The bucket {:?} has no {name}.", call.bucket);
        Refused::new(StatusCode::NOT_FOUND, code, message)
    })
}

/// Writes a setting under its own key.
pub async fn write(call: &Call, name: &str, record: &impl Serialize) -> Outcome<()> {
    call.hub.keys.barrier().await?;
    let mut change = Change::default();
    change.conditions.push(is_there(keys::bucket(&call.bucket)));
    change.put(keys::setting(&call.bucket, name), record);
    let length = change.puts.iter().map(|(_, value)| value.len()).max().unwrap_or_default();
    if length > SETTING_MAX {
        let message = format!("These settings take {length} bytes, more than {SETTING_MAX}.");
        return Err(Refused::bad("InvalidRequest", message));
    }
    match call.hub.keys.commit(change).await? {
        true => Ok(()),
        false => Err(Refused::no_bucket(&call.bucket)),
    }
}

/// Removes a setting if it exists.
pub async fn remove(call: &Call, name: &str) -> Outcome<Response<Body>> {
    need_bucket(&call.hub, &call.bucket).await?;
    let deletes = vec![one(keys::setting(&call.bucket, name))];
    call.hub.keys.commit(Change { deletes, ..Change::default() }).await?;
    Ok(nothing())
}

/// Returns a `204 No Content` response.
pub fn nothing() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
