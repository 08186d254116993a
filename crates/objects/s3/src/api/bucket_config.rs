//! Shared helpers for parsing and storing bucket configuration.

use crate::api::payload::Payload;
use crate::api::router::{S3Request, subresource_of};
use crate::api::xml::{self, Element};
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{find_bucket, require_bucket};
use crate::metadata::keyspace::{self as keys, BucketRecord, WriteBatch};
use http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use synod_http::Body;
use synod_kv_coordination::txn::{key_exists, mod_revision_eq, single_key};

/// Enough for a thousand rules with long prefixes and tags.
const MAX_DOCUMENT_BYTES: usize = 4 << 20;
/// The keyspace's maximum value size.
const SETTING_MAX: usize = 1 << 20;
/// The retry limit for conflicting updates of a bucket.
const MAX_ATTEMPTS: usize = 20;

/// Parses the request's XML body.
pub async fn read_xml_body(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
    root: &str,
) -> S3Result<Element> {
    let payload = Payload::new(body, &call.head.headers, verified, None)?;
    xml::parse_document(&payload.read_all(MAX_DOCUMENT_BYTES).await?, root)
}

/// The body of a request that sets an object's tags, retention or legal hold. It is stored in the
/// request's `extensions`.
#[derive(Clone)]
pub struct PropertyDocument(S3Result<Arc<Element>>);

impl PropertyDocument {
    /// Large enough for ten tags, and small enough to read before the caller is authorized.
    const BYTES_MAX: usize = 128 << 10;

    fn root_name(call: &S3Request) -> Option<&'static str> {
        let is_put =
            call.head.method == Method::PUT && !call.head.headers.contains_key("x-amz-copy-source");
        match subresource_of(&call.head.method, &call.query) {
            _ if !is_put || call.bucket.is_empty() || call.key.is_empty() => None,
            "tagging" => Some("Tagging"),
            "retention" => Some("Retention"),
            "legal-hold" => Some("LegalHold"),
            _ => None,
        }
    }

    pub fn is_expected(call: &S3Request) -> bool {
        PropertyDocument::root_name(call).is_some()
    }

    /// Reads the body. An error is stored instead of returned, because an access denial takes
    /// precedence.
    pub async fn read(
        call: &S3Request,
        body: Incoming,
        verified: VerifiedSignature,
    ) -> PropertyDocument {
        let read = async {
            let payload = Payload::new(body, &call.head.headers, verified, None)?;
            let text = payload.read_all(PropertyDocument::BYTES_MAX).await?;
            xml::parse_document(&text, PropertyDocument::root_name(call).unwrap_or_default())
        };
        PropertyDocument(read.await.map(Arc::new))
    }

    pub fn root(&self) -> S3Result<&Element> {
        self.0.as_deref().map_err(S3Error::clone)
    }
}

/// Updates a bucket's record, retrying on conflicts.
pub async fn update_bucket(
    call: &S3Request,
    update: impl Fn(&mut BucketRecord) -> S3Result<()>,
) -> S3Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        call.ctx.keys.barrier().await?;
        let (mut bucket, revision) = find_bucket(&call.ctx, &call.bucket).await?;
        update(&mut bucket)?;
        let key = keys::bucket(&call.bucket);
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(key.clone(), revision));
        change.put(key, &bucket);
        if call.ctx.keys.commit(change).await? {
            return Ok(());
        }
    }
    let message = format!("The bucket {:?} was modified concurrently; try again.", call.bucket);
    Err(S3Error::new(StatusCode::CONFLICT, "OperationAborted", message))
}

/// Reads a setting that is stored under its own key.
pub async fn read<T: DeserializeOwned>(
    ctx: &StoreContext,
    bucket: &str,
    name: &str,
) -> S3Result<Option<T>> {
    let pair = ctx.keys.get(keys::setting(bucket, name)).await?;
    Ok(pair.map(|pair| keys::decode(&pair)).transpose()?)
}

/// Reads a setting for a client, and fails with the error `code` if it is unset.
pub async fn require<T: DeserializeOwned>(
    call: &S3Request,
    name: &str,
    code: &'static str,
) -> S3Result<T> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let found = read(&call.ctx, &call.bucket, name).await?;
    found.ok_or_else(|| {
        let message = format!("The bucket {:?} has no {name}.", call.bucket);
        S3Error::new(StatusCode::NOT_FOUND, code, message)
    })
}

/// Writes a setting under its own key.
pub async fn write(call: &S3Request, name: &str, record: &impl Serialize) -> S3Result<()> {
    call.ctx.keys.barrier().await?;
    let mut change = WriteBatch::default();
    change.conditions.push(key_exists(keys::bucket(&call.bucket)));
    change.put(keys::setting(&call.bucket, name), record);
    let length = change.puts.iter().map(|(_, value)| value.len()).max().unwrap_or_default();
    if length > SETTING_MAX {
        let message =
            format!("The bucket configuration is {length} bytes; the limit is {SETTING_MAX}.");
        return Err(S3Error::bad_request("InvalidRequest", message));
    }
    if call.ctx.keys.commit(change).await? {
        Ok(())
    } else {
        Err(S3Error::no_such_bucket(&call.bucket))
    }
}

/// Removes a setting if it exists.
pub async fn remove(call: &S3Request, name: &str) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let deletes = vec![single_key(keys::setting(&call.bucket, name))];
    call.ctx.keys.commit(WriteBatch { deletes, ..WriteBatch::default() }).await?;
    Ok(no_content())
}

/// Returns a `204 No Content` response.
pub fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
