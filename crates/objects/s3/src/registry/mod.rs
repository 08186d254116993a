//! A container registry (OCI distribution, Docker Registry HTTP API V2) backed by one bucket. `/v2`
//! cannot collide with a bucket, whose name has at least three characters.
//!
//! | object in the bucket [`BUCKET`] | content |
//! |---|---|
//! | `blobs/sha256/HEX` | a layer, a configuration or a manifest, as in an OCI image layout |
//! | `tags/NAME/TAG` | the digest of a manifest, and its provenance in the metadata |
//! | `manifests/NAME/HEX` | nothing; the repository has this manifest |
//! | `uploaded/NAME/HEX` | nothing; the repository has this blob |
//! | `referrers/NAME/@SUBJECT/HEX` | nothing; this manifest has that subject |
//!
//! **Invariants**
//! - An object under `blobs/` matches the SHA-256 in its name.
//! - Everything that a manifest references existed when the manifest was accepted.
//! - A caller who may not read the whole bucket reaches a blob only through a repository that has
//!   it ([`ownership`]).

pub(crate) mod blobs;
pub mod gc;
mod inventory;
mod links;
mod lists;
mod manifests;
mod ownership;
mod path;
pub(crate) mod quota;
mod uploads;

use crate::api::lifecycle::LifecycleRule;
use crate::api::payload;
use crate::api::query::Query;
use crate::api::router::S3Request;
use crate::auth::identity::Requester;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, BucketRecord, WriteBatch};
use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::{AUTHORIZATION, CONTENT_TYPE, EXPECT, HeaderValue, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use ownership::Role;
use path::{Reference, Route};
use ring::hmac;
use serde_json::json;
use std::sync::Arc;
use synod_http::{Body, Request};
use synod_kv_coordination::txn::mod_revision_eq;
use synod_oci::Digest;
pub use synod_s3_records::cluster::{IMAGES as BUCKET, OWN_PARAM};
use synod_s3_records::inventory::UNUSED_PARAM;

/// Days after which an incomplete push is aborted.
const UNFINISHED_DAYS: u32 = 1;
/// Registry error codes that pass through unchanged. Others are derived from the HTTP status.
const ERROR_CODES: [&str; 13] = [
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
pub fn is_registry_path(path: &str) -> bool {
    path == "/v2" || path.starts_with("/v2/")
}

/// Returns the scope that a request needs permission for: its repository, or the whole bucket.
fn permission_scope(route: &Route) -> String {
    match route {
        Route::Tags(name)
        | Route::Manifest(name, _)
        | Route::Blob(name, _)
        | Route::Referrers(name, _)
        | Route::Uploads(name)
        | Route::Upload(name, _) => format!("{BUCKET}/{name}"),
        _ => BUCKET.to_owned(),
    }
}

/// Handles a registry request.
pub async fn handle(ctx: Arc<StoreContext>, request: Request) -> S3Result<Response<Body>> {
    let (head, body) = request.into_parts();
    let expects_continue = head.headers.contains_key(EXPECT);
    let authenticated = async {
        let requester = authenticate(&ctx, &head).await?;
        let reads = head.method == Method::GET || head.method == Method::HEAD;
        let path = path::parse(head.uri.path()).map_err(|error| match error.code {
            // No manifest can have an invalid tag.
            "TAG_INVALID" if reads => {
                S3Error::new(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", error.message)
            }
            _ => error,
        })?;
        let query = Query::parse(head.uri.query().unwrap_or_default())?;
        // The list of images checks each repository.
        if !matches!(path, Route::Base | Route::Images) {
            requester.check_role(&ctx, &permission_scope(&path), !reads)?;
        }
        Ok((requester, path, query))
    };
    let (requester, path, query) = match authenticated.await {
        Ok(authenticated) => authenticated,
        Err(error) => {
            payload::drain_rejected(expects_continue, body).await;
            return Err(error);
        }
    };
    let ctx = requester.restrict(ctx, &permission_scope(&path), None);
    let call = S3Request { ctx, head, query, bucket: BUCKET.into(), key: String::new(), requester };
    let mut response = dispatch(call, path, body).await?;
    response
        .headers_mut()
        .insert("docker-distribution-api-version", HeaderValue::from_static("registry/2.0"));
    Ok(response)
}

async fn dispatch(call: S3Request, route: Route, body: Incoming) -> S3Result<Response<Body>> {
    let method = call.head.method.clone();
    let with_body = method != Method::HEAD;
    let asks_owner = call.query.has(OWN_PARAM);
    match (method.as_str(), route) {
        ("GET" | "HEAD", Route::Base) => Ok(json_response(&json!({}))),
        ("GET", Route::Catalog) => lists::catalog(&call).await,
        ("GET", Route::Images) => inventory::list(&call).await,
        ("DELETE", Route::Manifest(name, Reference::Tag(tag))) if call.query.has(UNUSED_PARAM) => {
            inventory::remove_unused(&call, &name, &tag).await
        }
        ("GET", Route::Tags(name)) => lists::tags(&call, &name).await,
        ("GET", Route::Referrers(name, subject)) => links::referrers(&call, &name, &subject).await,
        ("HEAD", Route::Blob(name, digest)) if asks_owner => {
            ownership::handle_ownership_query(&call, &name, Role::Blob, &digest).await
        }
        ("HEAD", Route::Manifest(name, Reference::Digest(digest))) if asks_owner => {
            ownership::handle_ownership_query(&call, &name, Role::Manifest, &digest).await
        }
        ("GET" | "HEAD", Route::Blob(name, digest)) => {
            if !ownership::may_use(&call, &name, Role::Blob, &digest).await? {
                return Err(blobs::no_blob(&digest));
            }
            blobs::get(call, &digest, with_body).await
        }
        ("POST", Route::Uploads(name)) => uploads::start_upload(call, &name, body).await,
        ("PATCH", Route::Upload(name, id)) => uploads::append_chunk(call, &name, &id, body).await,
        ("PUT", Route::Upload(name, id)) => uploads::finish(call, &name, &id, body).await,
        ("GET", Route::Upload(name, id)) => uploads::status(call, &name, &id).await,
        ("DELETE", Route::Upload(name, id)) => uploads::cancel(call, &name, &id).await,
        ("GET" | "HEAD", Route::Manifest(name, reference)) => {
            manifests::get(call, &name, &reference, with_body).await
        }
        ("PUT", Route::Manifest(name, reference)) => {
            manifests::put(call, &name, &reference, body).await
        }
        ("DELETE", Route::Manifest(name, reference)) => {
            manifests::delete(call, &name, &reference).await
        }
        (method, _) => {
            payload::drain_rejected(call.head.headers.contains_key(EXPECT), body).await;
            let message =
                format!("This registry does not support {method} on {}.", call.head.uri.path());
            Err(S3Error::new(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", message))
        }
    }
}

/// Authenticates a request by HTTP Basic, with an S3 key pair as the credentials.
async fn authenticate(ctx: &StoreContext, head: &Parts) -> S3Result<Requester> {
    let error = |reason: &str| {
        let message = format!(
            "{reason}: use `docker login` with an S3 access key as the user and its secret key as the password. `synod object key` prints both."
        );
        let error = S3Error::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", message);
        error.with_header(WWW_AUTHENTICATE.as_str(), "Basic realm=\"Synod's objects\"")
    };
    let header = head.headers.get(AUTHORIZATION).and_then(|header| header.to_str().ok());
    let header = header.ok_or_else(|| error("Authentication is required"))?;
    let pair = header.split_once(' ').filter(|(kind, _)| kind.eq_ignore_ascii_case("basic"));
    let pair = pair.and_then(|(_, pair)| BASE64_STANDARD.decode(pair.trim()).ok());
    let pair = pair.and_then(|pair| String::from_utf8(pair).ok());
    let (user, password) =
        pair.as_deref().and_then(|pair| pair.split_once(':')).unwrap_or_default();
    let (key_pair, requester) = ctx.resolve_signer(Some(user)).await?;
    // Compared in constant time.
    let key = hmac::Key::new(hmac::HMAC_SHA256, key_pair.secret_key.as_bytes());
    let expected_tag = hmac::sign(&key, key_pair.secret_key.as_bytes());
    let valid = hmac::verify(&key, password.as_bytes(), expected_tag.as_ref()).is_ok();
    if key_pair.access_key == user && valid {
        Ok(requester)
    } else {
        Err(error("The user or the password is wrong"))
    }
}

/// Converts an error into the registry's JSON error response.
pub fn error_response(s3_error: &S3Error, with_body: bool) -> Response<Body> {
    let code = match s3_error.status {
        _ if ERROR_CODES.contains(&s3_error.code) => s3_error.code,
        StatusCode::PAYLOAD_TOO_LARGE => "SIZE_INVALID",
        StatusCode::UNAUTHORIZED => "UNAUTHORIZED",
        StatusCode::FORBIDDEN => "DENIED",
        StatusCode::NOT_FOUND => "NAME_UNKNOWN",
        StatusCode::SERVICE_UNAVAILABLE => "UNAVAILABLE",
        status if status.is_server_error() => "UNKNOWN",
        _ => "UNSUPPORTED",
    };
    let error = json!({ "code": code, "message": s3_error.message, "detail": null });
    let mut response = if with_body {
        json_response(&json!({ "errors": [error] }))
    } else {
        Response::new(Body::empty())
    };
    *response.status_mut() = s3_error.status;
    for (name, value) in &s3_error.headers {
        if let Ok(value) = HeaderValue::from_str(value) {
            response.headers_mut().insert(*name, value);
        }
    }
    response
}

fn json_response(value: &serde_json::Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Builds a response with a location and an optional digest header.
fn location_response(
    status: StatusCode,
    location: &str,
    digest: Option<&Digest>,
) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    crate::api::objects::set(response.headers_mut(), "location", location);
    if let Some(digest) = digest {
        crate::api::objects::set(response.headers_mut(), "docker-content-digest", digest.as_str());
    }
    response
}

/// Creates the registry's bucket if it does not exist.
pub async fn ensure_bucket(ctx: &StoreContext) -> S3Result<()> {
    ctx.keys.barrier().await?;
    let key = keys::bucket(BUCKET);
    if ctx.keys.get(key.clone()).await?.is_none() {
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(key.clone(), 0));
        change
            .put(key, &BucketRecord { created: synod_clock::now_ms(), ..BucketRecord::default() });
        let rule = LifecycleRule::abort_uploads("unfinished pushes", UNFINISHED_DAYS);
        change.put(keys::setting(BUCKET, crate::api::lifecycle::SETTING), &[rule]);
        // A failed condition means that a concurrent push created it.
        ctx.keys.commit(change).await?;
    }
    Ok(())
}

/// Replaces any 404 error with this registry error code.
fn map_not_found(error: S3Error, code: &'static str, message: impl FnOnce() -> String) -> S3Error {
    match error.status {
        StatusCode::NOT_FOUND => S3Error::new(StatusCode::NOT_FOUND, code, message()),
        _ => error,
    }
}

/// Resolves a tag or digest reference to a digest.
async fn resolve(ctx: &Arc<StoreContext>, name: &str, reference: &Reference) -> S3Result<Digest> {
    let tag = match reference {
        Reference::Digest(digest) => return Ok(digest.clone()),
        Reference::Tag(tag) => tag,
    };
    let no_tag = || format!("The image {name}:{tag} does not exist.");
    let text = blobs::read(ctx, &tag_key(name, tag), Digest::LENGTH).await;
    let text = text.map_err(|error| map_not_found(error, "MANIFEST_UNKNOWN", no_tag))?;
    path::parse_digest(&String::from_utf8_lossy(&text))
}

#[cfg(test)]
mod tests;
