//! A container registry (OCI distribution, Docker Registry HTTP API V2) backed by one bucket. `/v2`
//! cannot collide with a bucket, whose name has at least three characters.
//!
//! | object in the bucket [`BUCKET`] | content |
//! |---|---|
//! | `blobs/sha256/HEX` | a layer, a configuration or a manifest, as in an OCI image layout |
//! | `tags/NAME/TAG` | the digest of a manifest |
//!
//! **Invariants**
//! - An object under `blobs/` matches the SHA-256 in its name.
//! - Everything that a manifest references existed when the manifest was accepted.

mod blobs;
mod lists;
mod manifests;
mod path;
pub mod sweep;
mod uploads;

use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Bucket, Change};
use crate::lifecycle::Rule;
use crate::query::Query;
use crate::router::Call;
use crate::users::Who;
use crate::{payload, time};
use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::{AUTHORIZATION, CONTENT_TYPE, EXPECT, HeaderValue, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use path::{Path, Reference};
use ring::hmac;
use serde_json::json;
use std::sync::Arc;
use synod_coord::txn::written_at;
use synod_http::{Body, Request};
use synod_oci::Digest;

/// The bucket with all images.
pub const BUCKET: &str = "synod-images";
/// Days after which an incomplete push is aborted.
const UNFINISHED_DAYS: u32 = 1;
/// Registry error codes that pass through unchanged. Others are derived from the HTTP status.
const CODES: [&str; 13] = [
    "BLOB_UNKNOWN",
    "BLOB_UPLOAD_INVALID",
    "BLOB_UPLOAD_UNKNOWN",
    "DIGEST_INVALID",
    "MANIFEST_BLOB_UNKNOWN",
    "MANIFEST_INVALID",
    "MANIFEST_UNKNOWN",
    "NAME_INVALID",
    "NAME_UNKNOWN",
    "SIZE_INVALID",
    "TAG_INVALID",
    "UNAUTHORIZED",
    "UNSUPPORTED",
];

/// Returns the object key of a blob.
pub fn blob_key(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Returns the key of the object that holds a tag's digest.
fn tag_key(name: &str, tag: &str) -> String {
    format!("tags/{name}/{tag}")
}

/// Returns whether a request path belongs to the registry.
pub fn has(path: &str) -> bool {
    path == "/v2" || path.starts_with("/v2/")
}

/// Handles a registry request.
pub async fn answer(hub: Arc<Hub>, request: Request) -> Outcome<Response<Body>> {
    let (head, body) = request.into_parts();
    let waits = head.headers.contains_key(EXPECT);
    let admitted = async {
        let who = admit(&hub, &head).await?;
        let path = path::read(head.uri.path())?;
        let query = Query::read(head.uri.query().unwrap_or_default())?;
        if path != Path::Base {
            let reads = head.method == Method::GET || head.method == Method::HEAD;
            who.permit(&hub, BUCKET, !reads)?;
        }
        Ok((who, path, query))
    };
    let (who, path, query) = match admitted.await {
        Ok(admitted) => admitted,
        Err(refused) => {
            payload::refuse(waits, body).await;
            return Err(refused);
        }
    };
    let hub = who.limit(hub, BUCKET, None);
    let call = Call { hub, head, query, bucket: BUCKET.into(), key: String::new(), who };
    let mut response = operation(call, path, body).await?;
    response
        .headers_mut()
        .insert("docker-distribution-api-version", HeaderValue::from_static("registry/2.0"));
    Ok(response)
}

async fn operation(call: Call, path: Path, body: Incoming) -> Outcome<Response<Body>> {
    let method = call.head.method.clone();
    let with_body = method != Method::HEAD;
    match (method.as_str(), path) {
        ("GET" | "HEAD", Path::Base) => Ok(json_answer(&json!({}))),
        ("GET", Path::Catalog) => lists::catalog(&call).await,
        ("GET", Path::Tags(name)) => lists::tags(&call, &name).await,
        ("GET" | "HEAD", Path::Blob(_, digest)) => blobs::get(call, &digest, with_body).await,
        ("POST", Path::Uploads(name)) => uploads::begin(call, &name, body).await,
        ("PATCH", Path::Upload(name, id)) => uploads::more(call, &name, &id, body).await,
        ("PUT", Path::Upload(name, id)) => uploads::finish(call, &name, &id, body).await,
        ("GET", Path::Upload(name, id)) => uploads::status(call, &name, &id).await,
        ("DELETE", Path::Upload(name, id)) => uploads::cancel(call, &name, &id).await,
        ("GET" | "HEAD", Path::Manifest(name, which)) => {
            manifests::get(call, &name, &which, with_body).await
        }
        ("PUT", Path::Manifest(name, which)) => manifests::put(call, &name, &which, body).await,
        ("DELETE", Path::Manifest(name, which)) => manifests::delete(call, &name, &which).await,
        (method, _) => {
            payload::refuse(call.head.headers.contains_key(EXPECT), body).await;
            let message = format!("This registry has no {method} of {}.", call.head.uri.path());
            Err(Refused::new(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", message))
        }
    }
}

/// Authenticates a request by HTTP Basic, with an S3 key pair as the credentials.
async fn admit(hub: &Hub, head: &Parts) -> Outcome<Who> {
    let refused = |why: &str| {
        let message = format!(
            "{why}: use `docker login` with a key pair of the objects. `synod object key` prints it."
        );
        let refused = Refused::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", message);
        refused.with(WWW_AUTHENTICATE.as_str(), "Basic realm=\"Synod's objects\"")
    };
    let shown = head.headers.get(AUTHORIZATION).and_then(|shown| shown.to_str().ok());
    let shown = shown.ok_or_else(|| refused("The request names no user"))?;
    let pair = shown.split_once(' ').filter(|(kind, _)| kind.eq_ignore_ascii_case("basic"));
    let pair = pair.and_then(|(_, pair)| BASE64_STANDARD.decode(pair.trim()).ok());
    let pair = pair.and_then(|pair| String::from_utf8(pair).ok());
    let (user, password) =
        pair.as_deref().and_then(|pair| pair.split_once(':')).unwrap_or_default();
    let (access, who) = hub.signer(Some(user)).await?;
    // Compared in constant time.
    let key = hmac::Key::new(hmac::HMAC_SHA256, access.secret_key.as_bytes());
    let wanted = hmac::sign(&key, access.secret_key.as_bytes());
    let right = hmac::verify(&key, password.as_bytes(), wanted.as_ref()).is_ok();
    match access.access_key == user && right {
        true => Ok(who),
        false => Err(refused("The user or the password is wrong")),
    }
}

/// Converts an error into the registry's JSON error response.
pub fn refusal(refused: &Refused, with_body: bool) -> Response<Body> {
    let code = match refused.status {
        _ if CODES.contains(&refused.code) => refused.code,
        StatusCode::PAYLOAD_TOO_LARGE => "SIZE_INVALID",
        StatusCode::UNAUTHORIZED => "UNAUTHORIZED",
        StatusCode::FORBIDDEN => "DENIED",
        StatusCode::NOT_FOUND => "NAME_UNKNOWN",
        StatusCode::SERVICE_UNAVAILABLE => "UNAVAILABLE",
        status if status.is_server_error() => "UNKNOWN",
        _ => "UNSUPPORTED",
    };
    let error = json!({ "code": code, "message": refused.message, "detail": null });
    let mut response = match with_body {
        true => json_answer(&json!({ "errors": [error] })),
        false => Response::new(Body::empty()),
    };
    *response.status_mut() = refused.status;
    for (name, value) in &refused.headers {
        if let Ok(value) = HeaderValue::from_str(value) {
            response.headers_mut().insert(*name, value);
        }
    }
    response
}

fn json_answer(value: &serde_json::Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Builds a response with a location and an optional digest header.
fn at(status: StatusCode, location: &str, digest: Option<&Digest>) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    crate::objects::set(response.headers_mut(), "location", location);
    if let Some(digest) = digest {
        crate::objects::set(response.headers_mut(), "docker-content-digest", digest.as_str());
    }
    response
}

/// Creates the registry's bucket if it does not exist.
pub async fn make_bucket(hub: &Hub) -> Outcome<()> {
    hub.keys.barrier().await?;
    let key = keys::bucket(BUCKET);
    if hub.keys.get(key.clone()).await?.is_none() {
        let mut change = Change::default();
        change.conditions.push(written_at(key.clone(), 0));
        change.put(key, &Bucket { created: time::now(), ..Bucket::default() });
        let rule = Rule::of_uploads("unfinished pushes", UNFINISHED_DAYS);
        change.put(keys::setting(BUCKET, crate::lifecycle::SETTING), &[rule]);
        // A failed condition means that a concurrent push created it.
        hub.keys.commit(change).await?;
    }
    Ok(())
}

/// Replaces any 404 error with this registry error code.
fn unknown(refused: Refused, code: &'static str, message: impl FnOnce() -> String) -> Refused {
    match refused.status {
        StatusCode::NOT_FOUND => Refused::new(StatusCode::NOT_FOUND, code, message()),
        _ => refused,
    }
}

/// Resolves a tag or digest reference to a digest.
async fn resolve(hub: &Arc<Hub>, name: &str, which: &Reference) -> Outcome<Digest> {
    let tag = match which {
        Reference::Digest(digest) => return Ok(digest.clone()),
        Reference::Tag(tag) => tag,
    };
    let no_tag = || format!("There is no image {name}:{tag}.");
    let text = blobs::read(hub, &tag_key(name, tag), Digest::LENGTH).await;
    let text = text.map_err(|refused| unknown(refused, "MANIFEST_UNKNOWN", no_tag))?;
    path::digest_of(&String::from_utf8_lossy(&text))
}

#[cfg(test)]
mod tests;
