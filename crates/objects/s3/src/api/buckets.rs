//! Creating, listing and deleting buckets.

use crate::access;
use crate::api::multipart::abort_upload;
use crate::api::payload::Payload;
use crate::api::router::{S3Request, xml_response};
use crate::api::tagging::{self, Tags};
use crate::api::xml::{self, XmlWriter};
use crate::auth::sigv4::VerifiedSignature;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{find_bucket, require_bucket};
use crate::metadata::keyspace::{
    self as keys, BucketRecord, ObjectLockConfig, VersioningState, WriteBatch,
};
use http::header::{HeaderValue, LOCATION};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use std::net::Ipv4Addr;
use synod_http::Body;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{key_exists, mod_revision_eq, range_is_empty, single_key};
use synod_s3_records::xml::OWNER;

/// Uploads aborted per batch.
const ABORT_BATCH_SIZE: usize = 100;

const MAX_CONFIG_BYTES: usize = 16 << 10;
const BUCKETS_MAX: usize = 10_000;

/// Checks S3's naming rules, which make a bucket name valid in a host name.
fn check_name(name: &str) -> S3Result<()> {
    let is_valid_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = name.as_bytes();
    let allowed = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    let valid = (3..=63).contains(&bytes.len())
        && bytes.iter().all(allowed)
        && is_valid_end(bytes.first())
        && is_valid_end(bytes.last())
        && !["..", "-.", ".-"].iter().any(|pair| name.contains(pair))
        && name.parse::<Ipv4Addr>().is_err();
    if valid {
        Ok(())
    } else {
        Err(S3Error::bad_request(
            "InvalidBucketName",
            format!(
                "Invalid bucket name {name:?}: use 3 to 63 lower-case letters, digits, dots and hyphens, \
                 with a letter or digit at both ends and beside each dot. The name must not be an IP address."
            ),
        ))
    }
}

pub async fn create(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, verified, None)?;
    let body = payload.read_all(MAX_CONFIG_BYTES).await?;
    check_name(&call.bucket)?;
    let rules = access::new_bucket_rules(call)?;
    let (location, tags) = if body.is_empty() {
        (String::new(), Tags::new())
    } else {
        let config = xml::parse_document(&body, "CreateBucketConfiguration")?;
        let location = config.get("LocationConstraint").unwrap_or_default().to_owned();
        (location, tagging::from_bucket_config(&config)?)
    };
    call.ctx.keys.barrier().await?;
    let key = keys::bucket(&call.bucket);
    let mut change = WriteBatch::default();
    change.conditions.push(mod_revision_eq(key.clone(), 0));
    let locks = call.header("x-amz-bucket-object-lock-enabled");
    let lock_enabled = locks.is_some_and(|text| text.eq_ignore_ascii_case("true"));
    let versions = VersioningState::Enabled;
    let lock = ObjectLockConfig { default: None };
    let versions = lock_enabled.then_some(versions);
    let lock = lock_enabled.then_some(lock);
    change.put(
        key,
        &BucketRecord { created: synod_clock::now_ms(), location, versioning: versions, lock },
    );
    if rules != access::AccessRules::default() {
        change.put(access::rules_key(&call.bucket), &rules);
    }
    if !tags.is_empty() {
        change.put(keys::setting(&call.bucket, tagging::SETTING), &tags);
    }
    if !call.ctx.keys.commit(change).await? {
        let existing = find_bucket(&call.ctx, &call.bucket).await?.0;
        // In us-east-1, S3 accepts re-creating a bucket and applies the new ACL.
        if !is_in_region(&existing, "us-east-1")
            || lock_enabled && existing.lock.is_none()
            || !tags.is_empty()
        {
            let message = format!("The bucket {:?} already exists, and you own it.", call.bucket);
            return Err(S3Error::new(StatusCode::CONFLICT, "BucketAlreadyOwnedByYou", message));
        }
        access::reapply_bucket_acl(call, &rules).await?;
    }
    let mut response = Response::new(Body::empty());
    if let Ok(place) = HeaderValue::from_str(&format!("/{}", call.bucket)) {
        response.headers_mut().insert(LOCATION, place);
    }
    Ok(response)
}

pub async fn head(call: &S3Request) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let mut response = Response::new(Body::empty());
    let region = HeaderValue::from_static("us-east-1");
    response.headers_mut().insert("x-amz-bucket-region", region);
    Ok(response)
}

pub async fn location(call: &S3Request) -> S3Result<Response<Body>> {
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    // An empty element means us-east-1.
    let mut xml = XmlWriter::new("LocationConstraint");
    xml.write_escaped(&bucket.location);
    Ok(xml_response(xml))
}

/// Deletes a bucket if it is empty at commit time. Incomplete uploads are aborted, since most
/// clients do not show them.
pub async fn delete(call: &S3Request) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let objects = keys::object(&call.bucket, "");
    let uploads = keys::uploads(&call.bucket, "");
    let versions = keys::versions(&call.bucket, "");
    let has_keys = async |prefix: &Vec<u8>| {
        let found = call.ctx.keys.page(prefix.clone(), keys::prefix_end(prefix), 1).await;
        found.map(|found| !found.is_empty())
    };
    if !has_keys(&objects).await? && !has_keys(&versions).await? {
        loop {
            let batch = call
                .ctx
                .keys
                .page(uploads.clone(), keys::prefix_end(&uploads), ABORT_BATCH_SIZE)
                .await?;
            let names =
                batch.iter().map(|pair| String::from_utf8_lossy(&pair.key[uploads.len()..]));
            for name in names {
                if let Some((key, id)) = name.split_once('\0') {
                    abort_upload(&call.ctx, (&call.bucket, key), id).await?;
                }
            }
            if batch.len() < ABORT_BATCH_SIZE {
                break;
            }
        }
    }
    let change = WriteBatch {
        conditions: vec![
            key_exists(keys::bucket(&call.bucket)),
            range_is_empty(prefix_range(&objects)),
            range_is_empty(prefix_range(&versions)),
            range_is_empty(prefix_range(&uploads)),
        ],
        deletes: vec![
            single_key(keys::bucket(&call.bucket)),
            prefix_range(&keys::setting(&call.bucket, "")),
        ],
        ..WriteBatch::default()
    };
    if !call.ctx.keys.commit(change).await? {
        let mut remaining = Vec::new();
        for (label, prefix) in [
            ("objects", objects),
            ("versions or delete markers of objects", versions),
            ("incomplete multipart uploads", uploads),
        ] {
            if !call.ctx.keys.page(prefix.clone(), keys::prefix_end(&prefix), 1).await?.is_empty() {
                remaining.push(label);
            }
        }
        if remaining.is_empty() {
            let message =
                format!("The bucket {:?} was modified concurrently; try again.", call.bucket);
            return Err(S3Error::new(StatusCode::CONFLICT, "OperationAborted", message));
        }
        let message =
            format!("The bucket {:?} still has {}.", call.bucket, remaining.join(", and "));
        return Err(S3Error::new(StatusCode::CONFLICT, "BucketNotEmpty", message));
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

/// Returns whether a bucket is in this region. A bucket without a location is in us-east-1.
fn is_in_region(bucket: &BucketRecord, region: &str) -> bool {
    match &*bucket.location {
        "" => matches!(region, "" | "us-east-1"),
        location => region.is_empty() || region == location,
    }
}

pub async fn list(call: &S3Request) -> S3Result<Response<Body>> {
    let limit = call.query.number("max-buckets", BUCKETS_MAX)?;
    if limit == 0 {
        let message = format!("max-buckets is 0; expected a number from 1 to {BUCKETS_MAX}.");
        return Err(S3Error::bad_request("InvalidArgument", message));
    }
    call.ctx.keys.barrier().await?;
    let bucket_prefix = keys::bucket("");
    let prefix = call.query.get("prefix").unwrap_or_default();
    let mut from = keys::bucket(prefix);
    let end = keys::prefix_end(&keys::bucket(prefix));
    // The token is the last name returned.
    if let Some(last) = call.query.get("continuation-token").filter(|last| !last.is_empty()) {
        from = from.max(keys::successor(&keys::bucket(last)));
    }
    let mut found = Vec::new();
    let region = call.query.get("bucket-region").unwrap_or_default();
    // Fetch one extra to detect truncation. Buckets hidden from the user do not count.
    while found.len() <= limit {
        let page = call.ctx.keys.page(from, end.clone(), BUCKETS_MAX).await?;
        let Some(last) = page.last() else { break };
        from = keys::successor(&last.key);
        for pair in &page {
            let name = String::from_utf8_lossy(&pair.key[bucket_prefix.len()..]).into_owned();
            let bucket: BucketRecord = keys::decode(pair)?;
            if is_in_region(&bucket, region) && call.requester.can_see(&call.ctx, &name) {
                found.push((name, bucket));
            }
        }
    }
    let truncated = found.len() > limit;
    found.truncate(limit);
    let mut xml = XmlWriter::new("ListAllMyBucketsResult");
    xml.open("Owner").text("ID", OWNER).text("DisplayName", OWNER).close().open("Buckets");
    for (name, bucket) in &found {
        xml.open("Bucket").text("Name", name);
        xml.text("CreationDate", &synod_formats::format_timestamp_ms(bucket.created)).close();
    }
    xml.close();
    if let Some((last, _)) = found.last().filter(|_| truncated) {
        xml.text("ContinuationToken", last);
    }
    if !prefix.is_empty() {
        xml.text("Prefix", prefix);
    }
    Ok(xml_response(xml))
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::{TestCluster, element_text};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn buckets_are_listed_by_prefix_and_in_pages() {
        let nodes = TestCluster::start().await;
        for name in ["tmp-1", "tmp-2", "tmp-3", "work"] {
            nodes.put(&format!("/{name}"), b"").await;
        }
        let names = async |query: &str| {
            let (status, _, message) =
                nodes.request_text("GET", &format!("/?{query}"), &[], "").await;
            assert_eq!(status, 200, "{message}");
            let names = message.split("<Name>").skip(1).filter_map(|rest| rest.split('<').next());
            let names: Vec<_> = names.collect();
            (names.join(" "), element_text(&message, "ContinuationToken").to_owned())
        };
        assert_eq!(names("").await, ("b tmp-1 tmp-2 tmp-3 work".into(), String::new()));
        assert_eq!(names("prefix=tmp-").await.0, "tmp-1 tmp-2 tmp-3");
        let (first, token) = names("max-buckets=2&prefix=tmp-").await;
        assert_eq!(first, "tmp-1 tmp-2");
        let rest = names(&format!("continuation-token={token}&max-buckets=2&prefix=tmp-")).await;
        assert_eq!(rest, ("tmp-3".into(), String::new()));
        assert_eq!(names("prefix=none").await.0, "");
        assert_eq!(names("bucket-region=us-east-1&prefix=w").await.0, "work");
        assert_eq!(names("bucket-region=eu-west-1").await.0, "");
        nodes.assert_responses(&[("GET", "/?max-buckets=0", "", 400, "InvalidArgument")]).await;
    }

    #[test]
    fn bucket_names_are_validated() {
        for valid in ["abc", "my.bucket-1", &"a".repeat(63)] {
            assert!(super::check_name(valid).is_ok(), "{valid}");
        }
        for bad in
            ["ab", "Abc", "a_b", "-abc", "abc.", "a..b", "a-.b", "10.0.0.1", "a/b", &"a".repeat(64)]
        {
            assert!(super::check_name(bad).is_err(), "{bad}");
        }
    }
}
