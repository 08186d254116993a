//! Routes, authenticates and authorizes S3 requests.

use crate::api::bucket_config::PropertyDocument;
use crate::api::query::{Query, decode};
use crate::api::xml::XmlWriter;
use crate::api::{encryption, payload};
use crate::api::{multipart, objects, tagging, unsupported, versions};
use crate::auth::identity::Requester;
use crate::auth::loan;
use crate::auth::signing::Signing;
use crate::auth::sigv4::{self, VerifiedSignature};
use crate::context::StoreContext;
use crate::disk::blob_id::random;
use crate::error::{S3Error, S3Result};
use crate::metadata::versioning::is_version_id;
use crate::registry;
use crate::repair::scrub;
use crate::replicas::peer_client::PEER_PATH_PREFIX;
use crate::replicas::peer_server;
use crate::{
    access, api::attributes, api::buckets, api::copy, api::cors, api::delete_objects, api::explain,
    api::lifecycle, api::list, api::object_lock, api::post_object,
};
use crate::{auth::audit, auth::credentials, auth::query_headers, auth::rebinding, auth::sigv2};
use http::header::{CONNECTION, CONTENT_TYPE, EXPECT, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use std::sync::Arc;
use synod_base::hex;
use synod_http::{Body, Caller, Request, Resource, is_read_only, record_use};
use synod_s3_records::Loan;

const KEY_BYTES_MAX: usize = 1_024;

/// Subresource parameters that select an operation. Unimplemented ones must be rejected, since
/// ignoring them would run a different operation.
const SUBRESOURCES: [&str; 53] = [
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
    "synod-backup",
    "synod-explain",
    "synod-holders",
    "synod-key",
    "synod-rotate",
    "synod-quarantine",
    "synod-scrub",
    "synod-worker",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versioning",
    "versions",
    "website",
];

/// Parameters that only qualify a write, in addition to those starting with `x-`.
const WRITE_QUALIFIERS: [&str; 5] =
    ["AWSAccessKeyId", "Expires", "partNumber", "Signature", "versionId"];

/// Returns whether a parameter selects an operation.
pub fn is_subresource(name: &str) -> bool {
    SUBRESOURCES.contains(&name)
}

/// Returns the parameter that selects the operation, or `""`. On a write, an unknown parameter
/// counts too, since it may be a newer S3 operation.
pub fn subresource_of<'q>(method: &Method, query: &'q Query) -> &'q str {
    let is_write = method != Method::GET && method != Method::HEAD;
    let is_qualifier = |name: &str| {
        WRITE_QUALIFIERS.contains(&name)
            || name.get(..2).is_some_and(|x| x.eq_ignore_ascii_case("x-"))
    };
    let names = query.0.iter().map(|(name, _)| name.as_str());
    let operations = names.filter(|n| SUBRESOURCES.contains(n) || is_write && !is_qualifier(n));
    operations.min_by_key(|name| (SUBRESOURCES.contains(name), *name)).unwrap_or_default()
}

/// An authenticated request.
pub struct S3Request {
    pub ctx: Arc<StoreContext>,
    pub head: Parts,
    pub query: Query,
    pub bucket: String,
    pub key: String,
    pub requester: Requester,
}

/// Returns a value as text. One that is not UTF-8 matches nothing, but does not count as absent.
pub(super) fn header_text(value: &http::HeaderValue) -> &str {
    std::str::from_utf8(value.as_bytes()).unwrap_or("\u{fffd}")
}

impl S3Request {
    /// Returns a header's value as text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).map(header_text)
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
pub async fn handle(ctx: Arc<StoreContext>, mut request: Request) -> Response<Body> {
    let path = request.uri().path().to_owned();
    if path.starts_with(PEER_PATH_PREFIX) {
        return peer_server::handle(&ctx, request).await;
    }
    let id = hex(&random::<8>()).to_uppercase();
    let with_body = *request.method() != Method::HEAD;
    let expects_continue =
        request.version() == Version::HTTP_11 && request.headers().contains_key(EXPECT);
    let is_empty = request.body().is_end_stream();
    let cors_request =
        cors::CorsRequest::from_request(&request).filter(|_| *request.method() != Method::OPTIONS);
    let is_registry = registry::is_registry_path(&path);
    let audit_context = audit::AuditContext::attach(&mut request);
    let result = if is_registry {
        registry::handle(ctx.clone(), request).await
    } else {
        dispatch(ctx.clone(), request).await
    };
    let mut response = match result {
        Ok(response) => response,
        Err(refused) => {
            audit_context.log_denial(&refused);
            if refused.status.is_server_error() && refused.status != StatusCode::NOT_IMPLEMENTED {
                let code = refused.code;
                let error = &refused.message;
                tracing::warn!(path, code, error, "S3 request failed");
            }
            if is_registry {
                registry::error_response(&refused, with_body)
            } else {
                refused.into_response(&path, &id, with_body)
            }
        }
    };
    // A client that gets a final response instead of `100 Continue` may have started sending the
    // body. Botocore also hangs on the next response on such a connection.
    if expects_continue && (is_empty || !response.status().is_success()) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if let Some(cors_request) = cors_request {
        cors_request.add_headers(&ctx, &mut response).await;
    }
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert("x-amz-request-id", id);
    }
    response
}

async fn dispatch(ctx: Arc<StoreContext>, request: Request) -> S3Result<Response<Body>> {
    let (head, body) = request.into_parts();
    if head.method == Method::OPTIONS {
        return cors::preflight(&ctx, &head).await;
    }
    if post_object::is_form(&head) {
        return post_object::post(ctx, head, body).await;
    }
    let expects_continue = head.headers.contains_key(EXPECT);
    let authorized = match authenticate(ctx, head).await {
        Ok((call, checked)) if PropertyDocument::is_expected(&call) => {
            return route_property(call, body, checked).await;
        }
        Ok((call, checked)) => access::authorize(call).await.map(|call| (call, checked)),
        Err(refused) => Err(refused),
    };
    let (call, checked) = match authorized {
        Ok(authorized) => authorized,
        Err(refused) => {
            payload::drain_rejected(expects_continue, body).await;
            return Err(refused);
        }
    };
    let subresource = subresource_of(&call.head.method, &call.query);
    let is_copy = call.head.headers.contains_key("x-amz-copy-source");
    let started = std::time::Instant::now();
    let result = match (call.bucket.is_empty(), call.key.is_empty()) {
        (true, _) => return route_service(&call, subresource, body).await,
        (false, true) => route_bucket(&call, subresource, body, checked).await,
        (false, false) if is_copy => route_copy(&call, subresource, body).await,
        (false, false) => route_object(&call, subresource, body, checked).await,
    };
    let operation = if is_read_only(&call.head.method) { "read" } else { "write" };
    record_use(Resource::Bucket, call.bucket.as_bytes(), operation, started.elapsed());
    result
}

/// Handles the requests whose body is read before they are authorized, because policies can have
/// conditions on it.
async fn route_property(
    mut call: S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let document = PropertyDocument::read(&call, body, verified).await;
    call.head.extensions.insert(document.clone());
    let call = access::authorize(call).await?;
    let subresource = subresource_of(&call.head.method, &call.query);
    match (call.head.method.as_str(), subresource) {
        ("PUT", "tagging") => tagging::put(&call, document.root()?).await,
        ("PUT", "retention") => object_lock::put_retention(&call, document.root()?).await,
        ("PUT", "legal-hold") => object_lock::put_legal_hold(&call, document.root()?).await,
        _ => Err(S3Error::internal("The request does not specify an object property to set.")),
    }
}

async fn route_service(
    call: &S3Request,
    subresource: &str,
    body: Incoming,
) -> S3Result<Response<Body>> {
    match (call.head.method.as_str(), subresource) {
        ("GET", "") => buckets::list(call).await,
        ("GET", "synod-key") => credentials::get_user_key(call).await,
        ("POST", "synod-rotate") => credentials::rotate(call).await,
        ("POST", "synod-backup") => crate::backup::handle(call, body).await,
        ("POST", "synod-quarantine") => crate::repair::quarantine::handle(call, body).await,
        ("POST", "synod-worker") => crate::workers::commands::handle(call, body).await,
        ("GET" | "POST", "synod-scrub") => scrub::handle(call).await,
        _ => reject_unsupported(call, "the service", subresource, body).await,
    }
}

async fn route_bucket(
    call: &S3Request,
    subresource: &str,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    match (call.head.method.as_str(), subresource) {
        ("PUT", "") => buckets::create(call, body, verified).await,
        ("HEAD", "") => buckets::head(call).await,
        ("DELETE", "") => buckets::delete(call).await,
        ("GET", "") => list::list_objects(call).await,
        ("GET", "location") => buckets::location(call).await,
        ("GET", "uploads") => multipart::list_uploads(call).await,
        ("POST", "delete") => delete_objects::handle(call, body, verified).await,
        ("GET", "versions") => versions::list_versions(call).await,
        ("GET", "versioning") => versions::get_versioning(call).await,
        ("PUT", "versioning") => versions::put_versioning(call, body, verified).await,
        ("GET", "tagging") => tagging::get_bucket(call).await,
        ("PUT", "tagging") => tagging::put_bucket(call, body, verified).await,
        ("DELETE", "tagging") => tagging::delete_bucket(call).await,
        ("GET", "object-lock") => object_lock::get_config(call).await,
        ("PUT", "object-lock") => object_lock::put_config(call, body, verified).await,
        ("GET", "lifecycle") => lifecycle::get(call).await,
        ("PUT", "lifecycle") => lifecycle::put(call, body, verified).await,
        ("DELETE", "lifecycle") => lifecycle::delete(call).await,
        ("GET", "encryption") => encryption::get(call).await,
        ("PUT", "encryption") => encryption::put(call, body, verified).await,
        ("DELETE", "encryption") => encryption::delete(call).await,
        ("GET", "cors") => cors::get(call).await,
        ("PUT", "cors") => cors::put(call, body, verified).await,
        ("DELETE", "cors") => cors::delete(call).await,
        ("GET", "acl") => access::get_acl(call).await,
        ("PUT", "acl") => access::put_acl(call, body, verified).await,
        ("GET", "policy") => access::get_policy(call).await,
        ("PUT", "policy") => access::put_policy(call, body, verified).await,
        ("DELETE", "policy") => access::delete_policy(call).await,
        ("GET", "policyStatus") => access::get_policy_status(call).await,
        ("GET", "publicAccessBlock") => access::get_public_access_block(call).await,
        ("PUT", "publicAccessBlock") => access::put_public_access_block(call, body, verified).await,
        ("DELETE", "publicAccessBlock") => access::delete_public_access_block(call).await,
        ("GET", "ownershipControls") => access::get_ownership(call).await,
        ("PUT", "ownershipControls") => access::put_ownership(call, body, verified).await,
        ("DELETE", "ownershipControls") => access::delete_ownership(call).await,
        ("GET", subresource) if unsupported::handles(subresource) => {
            unsupported::get(call, subresource).await
        }
        _ => reject_unsupported(call, "a bucket", subresource, body).await,
    }
}

async fn route_copy(
    call: &S3Request,
    subresource: &str,
    body: Incoming,
) -> S3Result<Response<Body>> {
    match (call.head.method.as_str(), subresource) {
        ("PUT", "") => copy::copy_object(call).await,
        ("PUT", "uploadId") => copy::upload_part_copy(call).await,
        _ => reject_unsupported(call, "the copy of an object", subresource, body).await,
    }
}

async fn route_object(
    call: &S3Request,
    subresource: &str,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    match (call.head.method.as_str(), subresource) {
        ("GET", "") => objects::get(call, true).await,
        ("HEAD", "") => objects::get(call, false).await,
        ("PUT", "") => objects::put(call, body, verified).await,
        ("DELETE", "") => objects::delete(call).await,
        ("GET", "attributes") => attributes::get(call).await,
        ("GET", "synod-explain") => explain::explain_object(call).await,
        ("GET", "synod-holders") => crate::api::locality::handle(call).await,
        ("POST", "uploads") => multipart::create(call).await,
        ("PUT", "uploadId") => multipart::upload_part(call, body, verified).await,
        ("GET", "uploadId") => multipart::list_parts(call).await,
        ("POST", "uploadId") => multipart::complete(call, body, verified).await,
        ("DELETE", "uploadId") => multipart::abort(call).await,
        ("GET", "tagging") => tagging::get(call).await,
        ("DELETE", "tagging") => tagging::delete(call).await,
        ("GET", "retention") => object_lock::get_retention(call).await,
        ("GET", "legal-hold") => object_lock::get_legal_hold(call).await,
        ("GET", "acl") => access::get_acl(call).await,
        ("PUT", "acl") => access::put_acl(call, body, verified).await,
        _ => reject_unsupported(call, "an object", subresource, body).await,
    }
}

async fn reject_unsupported(
    call: &S3Request,
    resource: &str,
    subresource: &str,
    body: Incoming,
) -> S3Result<Response<Body>> {
    payload::drain_rejected(call.head.headers.contains_key(EXPECT), body).await;
    let subresource =
        if subresource.is_empty() { String::new() } else { format!(" with ?{subresource}") };
    let method = &call.head.method;
    Err(S3Error::not_implemented(&format!("the operation {method} on {resource}{subresource}")))
}

/// Parses and authenticates a request.
async fn authenticate(
    ctx: Arc<StoreContext>,
    mut head: Parts,
) -> S3Result<(S3Request, VerifiedSignature)> {
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    let (bucket, key) = split_path(head.uri.path())?;
    // Version 2 signs headers in the query as headers, and version 4 as parameters.
    if sigv2::is_presigned(&query) || sigv2::parse_header(&head).is_some() {
        query_headers::copy_to_headers(&query, &mut head.headers)?;
    }
    let mut terms = None;
    let (requester, checked) = if sigv4::is_signed(&head, &query) {
        let access_key = sigv4::claimed_key(&head, &query);
        audit::record_access_key(&head, access_key.as_deref());
        let (access, requester) = match access_key.as_deref().and_then(Loan::parse) {
            Some((loan, lender)) => ctx.resolve_borrower(terms.insert(loan), lender).await?,
            None => ctx.resolve_signer(access_key.as_deref()).await?,
        };
        let checked = sigv4::verify_request(&head, &query, &access, synod_clock::now_ms() / 1_000)?;
        let signing = Signing::from_request(&head, &query);
        head.extensions.insert(signing);
        (requester, checked)
    } else {
        // A form has its signature in its body, and any page can post one.
        if head.method != Method::POST || !key.is_empty() || query.has("delete") {
            rebinding::check_unsigned(&ctx, &head).await?;
        }
        (Requester::Anonymous, sigv4::accept_unsigned(&head)?)
    };
    query_headers::copy_to_headers(&query, &mut head.headers)?;
    if let Some(id) = query.get("versionId").filter(|id| !id.is_empty() && !is_version_id(id)) {
        let message = format!("Invalid versionId {id}.");
        return Err(S3Error::bad_request("InvalidArgument", message));
    }

    let call = S3Request { ctx, head, query, bucket, key, requester };
    if let Some(terms) = &terms {
        loan::check_terms(terms, &call)?;
    }
    Ok((call, checked))
}

/// Splits a path into bucket and key, either of which may be empty.
pub fn split_path(path: &str) -> S3Result<(String, String)> {
    // No normalization: `//`, `..` and a trailing slash are part of the key.
    let path = decode(path)?;
    let path = path.strip_prefix('/').unwrap_or(&path);
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    check_key(key)?;
    if bucket.contains('\0') {
        return Err(S3Error::bad_request(
            "InvalidBucketName",
            "A bucket's name cannot have a zero byte.",
        ));
    }
    Ok((bucket.to_owned(), key.to_owned()))
}

/// Validates an object key.
pub fn check_key(key: &str) -> S3Result<()> {
    if key.len() > KEY_BYTES_MAX {
        let message = format!("The key has {} bytes, more than {KEY_BYTES_MAX}.", key.len());
        return Err(S3Error::bad_request("KeyTooLongError", message));
    }
    if key.contains('\0') {
        return Err(S3Error::bad_request("InvalidArgument", "A key cannot have a zero byte."));
    }
    Ok(())
}

/// Builds an XML response.
pub fn xml_response(xml: XmlWriter) -> Response<Body> {
    let mut response = Response::new(Body::from(xml.finish()));
    let content_type = HeaderValue::from_static("application/xml");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
