//! Routes, authenticates and authorizes S3 requests.

use crate::blob_id::{hex, random};
use crate::error::{Outcome, Refused};
use crate::history::is_id;
use crate::hub::Hub;
use crate::payload;
use crate::peers::OWN;
use crate::query::{Query, decode};
use crate::sign::{self, Checked};
use crate::users::Who;
use crate::xml::Xml;
use crate::{
    access, attributes, buckets, copy, cors, delete_many, explain, form, lifecycle, list, lock,
};
use crate::{audit, credentials, hoist, sign_old};
use crate::{multipart, objects, registry, scrub, serve, tags, time, unset, versions};
use http::header::{CONNECTION, CONTENT_TYPE, EXPECT, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use std::sync::Arc;
use synod_http::{Body, Caller, Request};

const KEY_BYTES_MAX: usize = 1_024;

/// Subresource parameters that select an operation. Unimplemented ones must be rejected, since
/// ignoring them would run a different operation.
const OPERATIONS: [&str; 51] = [
    "abac",
    "accelerate",
    "acl",
    "analytics",
    "annotation",
    "append",
    "attributes",
    "cors",
    "default-storage-class",
    "delete",
    "domain",
    "encryption",
    "intelligent-tiering",
    "inventory",
    "legal-hold",
    "lifecycle",
    "location",
    "logging",
    "metadataAnnotationTable",
    "metadataConfiguration",
    "metadataInventoryTable",
    "metadataJournalTable",
    "metadataTable",
    "metrics",
    "notification",
    "object-lock",
    "ownershipControls",
    "part",
    "policy",
    "policyStatus",
    "publicAccessBlock",
    "renameObject",
    "replication",
    "requestPayment",
    "restore",
    "retention",
    "select",
    "session",
    "synod-explain",
    "synod-holders",
    "synod-key",
    "synod-rotate",
    "synod-quarantine",
    "synod-scrub",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versioning",
    "versions",
    "website",
];

/// Parameters that only qualify a write, in addition to those starting with `x-`.
const OF_WRITES: [&str; 5] = ["AWSAccessKeyId", "Expires", "partNumber", "Signature", "versionId"];

/// Returns whether a parameter selects an operation.
pub fn is_operation(name: &str) -> bool {
    OPERATIONS.contains(&name)
}

/// Returns the parameter that selects the operation, or `""`. On a write, an unknown parameter
/// counts too, since it may be a newer S3 operation.
pub fn operation_in<'q>(method: &Method, query: &'q Query) -> &'q str {
    let writes = method != Method::GET && method != Method::HEAD;
    let says_more = |name: &str| {
        OF_WRITES.contains(&name) || name.get(..2).is_some_and(|x| x.eq_ignore_ascii_case("x-"))
    };
    let names = query.0.iter().map(|(name, _)| name.as_str());
    let operations = names.filter(|n| OPERATIONS.contains(n) || writes && !says_more(n));
    operations.min_by_key(|name| (OPERATIONS.contains(name), *name)).unwrap_or_default()
}

/// An authenticated request.
pub struct Call {
    pub hub: Arc<Hub>,
    pub head: Parts,
    pub query: Query,
    pub bucket: String,
    pub key: String,
    pub who: Who,
}

impl Call {
    /// Returns a header's value as text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Returns the scheme and host that the request was sent to.
    pub fn origin(&self) -> String {
        let encrypted = self.head.extensions.get::<Caller>().is_some_and(|caller| caller.encrypted);
        let host = self.header("host").or(self.head.uri.authority().map(|host| host.as_str()));
        let scheme = if encrypted { "https" } else { "http" };
        format!("{scheme}://{}", host.unwrap_or_default())
    }

    /// Returns the requested version ID, or `None` for the latest.
    pub fn version(&self) -> Option<&str> {
        self.query.get("versionId").filter(|id| !id.is_empty())
    }
}

/// Handles a request from a client or another node.
pub async fn answer(hub: Arc<Hub>, mut request: Request) -> Response<Body> {
    let path = request.uri().path().to_owned();
    if path.starts_with(OWN) {
        return serve::answer(&hub, request).await;
    }
    let id = hex(&random::<8>()).to_uppercase();
    let with_body = *request.method() != Method::HEAD;
    let waits = request.version() == Version::HTTP_11 && request.headers().contains_key(EXPECT);
    let is_empty = request.body().is_end_stream();
    let asked = cors::Asked::of(&request).filter(|_| *request.method() != Method::OPTIONS);
    let images = registry::has(&path);
    let attempt = audit::Attempt::attach(&mut request);
    let answered = match images {
        true => registry::answer(hub.clone(), request).await,
        false => operation(hub.clone(), request).await,
    };
    let mut response = match answered {
        Ok(response) => response,
        Err(refused) => {
            attempt.refused(&refused);
            if refused.status.is_server_error() && refused.status != StatusCode::NOT_IMPLEMENTED {
                let (code, error) = (refused.code, &refused.message);
                tracing::warn!(path, code, error, "a request for an object failed");
            }
            match images {
                true => registry::refusal(&refused, with_body),
                false => refused.response(&path, &id, with_body),
            }
        }
    };
    // A client that gets a final response instead of `100 Continue` may have started sending the
    // body. Botocore also hangs on the next response on such a connection.
    if waits && (is_empty || !response.status().is_success()) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if let Some(asked) = asked {
        asked.tell(&hub, &mut response).await;
    }
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert("x-amz-request-id", id);
    }
    response
}

async fn operation(hub: Arc<Hub>, request: Request) -> Outcome<Response<Body>> {
    let (head, body) = request.into_parts();
    if head.method == Method::OPTIONS {
        return cors::preflight(&hub, &head).await;
    }
    if form::is_form(&head) {
        return form::post(hub, head, body).await;
    }
    let waits = head.headers.contains_key(EXPECT);
    let (call, checked) = match admit(hub, head).await {
        Ok(admitted) => admitted,
        Err(refused) => {
            payload::refuse(waits, body).await;
            return Err(refused);
        }
    };
    let named = operation_in(&call.head.method, &call.query);
    let copies = call.head.headers.contains_key("x-amz-copy-source");
    match (call.bucket.is_empty(), call.key.is_empty()) {
        (true, _) => of_all(&call, named, body).await,
        (false, true) => of_bucket(&call, named, body, checked).await,
        (false, false) if copies => of_copy(&call, named, body).await,
        (false, false) => of_object(&call, named, body, checked).await,
    }
}

async fn of_all(call: &Call, named: &str, body: Incoming) -> Outcome<Response<Body>> {
    match (call.head.method.as_str(), named) {
        ("GET", "") => buckets::list(call).await,
        ("GET", "synod-key") => credentials::of_user(call).await,
        ("POST", "synod-rotate") => credentials::rotate(call).await,
        ("POST", "synod-quarantine") => crate::quarantine::answer(call, body).await,
        ("GET" | "POST", "synod-scrub") => scrub::answer(call).await,
        _ => unknown(call, "the service", named, body).await,
    }
}

async fn of_bucket(
    call: &Call,
    named: &str,
    body: Incoming,
    checked: Checked,
) -> Outcome<Response<Body>> {
    match (call.head.method.as_str(), named) {
        ("PUT", "") => buckets::create(call, body, checked).await,
        ("HEAD", "") => buckets::head(call).await,
        ("DELETE", "") => buckets::delete(call).await,
        ("GET", "") => list::objects(call).await,
        ("GET", "location") => buckets::location(call).await,
        ("GET", "uploads") => multipart::list(call).await,
        ("POST", "delete") => delete_many::objects(call, body, checked).await,
        ("GET", "versions") => versions::list(call).await,
        ("GET", "versioning") => versions::get(call).await,
        ("PUT", "versioning") => versions::set(call, body, checked).await,
        ("GET", "tagging") => tags::get_bucket(call).await,
        ("PUT", "tagging") => tags::set_bucket(call, body, checked).await,
        ("DELETE", "tagging") => tags::remove_bucket(call).await,
        ("GET", "object-lock") => lock::get(call).await,
        ("PUT", "object-lock") => lock::set(call, body, checked).await,
        ("GET", "lifecycle") => lifecycle::get(call).await,
        ("PUT", "lifecycle") => lifecycle::set(call, body, checked).await,
        ("DELETE", "lifecycle") => lifecycle::remove(call).await,
        ("GET", "cors") => cors::get(call).await,
        ("PUT", "cors") => cors::set(call, body, checked).await,
        ("DELETE", "cors") => cors::remove(call).await,
        ("GET", "acl") => access::get_acl(call).await,
        ("PUT", "acl") => access::set_acl(call, body, checked).await,
        ("GET", "policy") => access::get_policy(call).await,
        ("PUT", "policy") => access::set_policy(call, body, checked).await,
        ("DELETE", "policy") => access::remove_policy(call).await,
        ("GET", "policyStatus") => access::policy_status(call).await,
        ("GET", "publicAccessBlock") => access::get_block(call).await,
        ("PUT", "publicAccessBlock") => access::set_block(call, body, checked).await,
        ("DELETE", "publicAccessBlock") => access::remove_block(call).await,
        ("GET", "ownershipControls") => access::get_ownership(call).await,
        ("PUT", "ownershipControls") => access::set_ownership(call, body, checked).await,
        ("DELETE", "ownershipControls") => access::remove_ownership(call).await,
        ("GET", named) if unset::is_unset(named) => unset::get(call, named).await,
        _ => unknown(call, "a bucket", named, body).await,
    }
}

async fn of_copy(call: &Call, named: &str, body: Incoming) -> Outcome<Response<Body>> {
    match (call.head.method.as_str(), named) {
        ("PUT", "") => copy::object(call).await,
        ("PUT", "uploadId") => copy::part(call).await,
        _ => unknown(call, "the copy of an object", named, body).await,
    }
}

async fn of_object(
    call: &Call,
    named: &str,
    body: Incoming,
    checked: Checked,
) -> Outcome<Response<Body>> {
    match (call.head.method.as_str(), named) {
        ("GET", "") => objects::get(call, true).await,
        ("HEAD", "") => objects::get(call, false).await,
        ("PUT", "") => objects::put(call, body, checked).await,
        ("DELETE", "") => objects::delete(call).await,
        ("GET", "attributes") => attributes::get(call).await,
        ("GET", "synod-explain") => explain::object(call).await,
        ("GET", "synod-holders") => crate::holders::answer(call).await,
        ("POST", "uploads") => multipart::create(call).await,
        ("PUT", "uploadId") => multipart::part(call, body, checked).await,
        ("GET", "uploadId") => multipart::parts(call).await,
        ("POST", "uploadId") => multipart::complete(call, body, checked).await,
        ("DELETE", "uploadId") => multipart::abort(call).await,
        ("GET", "tagging") => tags::get(call).await,
        ("PUT", "tagging") => tags::set(call, body, checked).await,
        ("DELETE", "tagging") => tags::remove(call).await,
        ("GET", "retention") => lock::get_retention(call).await,
        ("PUT", "retention") => lock::set_retention(call, body, checked).await,
        ("GET", "legal-hold") => lock::get_hold(call).await,
        ("PUT", "legal-hold") => lock::set_hold(call, body, checked).await,
        ("GET", "acl") => access::get_acl(call).await,
        ("PUT", "acl") => access::set_acl(call, body, checked).await,
        _ => unknown(call, "an object", named, body).await,
    }
}

async fn unknown(call: &Call, what: &str, named: &str, body: Incoming) -> Outcome<Response<Body>> {
    payload::refuse(call.head.headers.contains_key(EXPECT), body).await;
    let named = if named.is_empty() { String::new() } else { format!(" with ?{named}") };
    let method = &call.head.method;
    Err(Refused::not_built(&format!("the operation {method} on {what}{named}")))
}

/// Parses, authenticates and authorizes a request.
async fn admit(hub: Arc<Hub>, mut head: Parts) -> Outcome<(Call, Checked)> {
    let query = Query::read(head.uri.query().unwrap_or_default())?;
    let (bucket, key) = name_of(head.uri.path())?;
    // Version 2 signs headers in the query as headers, and version 4 as parameters.
    if sign_old::is_old(&query) || sign_old::in_header(&head).is_some() {
        hoist::into_headers(&query, &mut head.headers)?;
    }
    let (who, checked) = match sign::is_signed(&head, &query) {
        false => (Who::Anybody, sign::unsigned(&head)?),
        true => {
            let access_key = sign::signer(&head, &query);
            audit::claims(&head, access_key.as_deref());
            let (access, who) = hub.signer(access_key.as_deref()).await?;
            (who, sign::check(&head, &query, &access, time::now() / 1_000)?)
        }
    };
    hoist::into_headers(&query, &mut head.headers)?;
    if let Some(id) = query.get("versionId").filter(|id| !id.is_empty() && !is_id(id)) {
        let message = format!("versionId={id} cannot be a version.");
        return Err(Refused::bad("InvalidArgument", message));
    }
    Ok((access::admit(Call { hub, head, query, bucket, key, who }).await?, checked))
}

/// Splits a path into bucket and key, either of which may be empty.
pub fn name_of(path: &str) -> Outcome<(String, String)> {
    // No normalization: `//`, `..` and a trailing slash are part of the key.
    let path = decode(path)?;
    let path = path.strip_prefix('/').unwrap_or(&path);
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    check_key(key)?;
    if bucket.contains('\0') {
        return Err(Refused::bad("InvalidBucketName", "A bucket's name cannot have a zero byte."));
    }
    Ok((bucket.to_owned(), key.to_owned()))
}

/// Validates an object key.
pub fn check_key(key: &str) -> Outcome<()> {
    if key.len() > KEY_BYTES_MAX {
        let message = format!("The key has {} bytes, more than {KEY_BYTES_MAX}.", key.len());
        return Err(Refused::bad("KeyTooLongError", message));
    }
    if key.contains('\0') {
        return Err(Refused::bad("InvalidArgument", "A key cannot have a zero byte."));
    }
    Ok(())
}

/// Builds an XML response.
pub fn xml_answer(xml: Xml) -> Response<Body> {
    let mut response = Response::new(Body::from(xml.finish()));
    let kind = HeaderValue::from_static("application/xml");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
