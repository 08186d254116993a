//! Creating, listing and deleting buckets.

use crate::access;
use crate::error::{Outcome, Refused};
use crate::keyspace::{self as keys, Bucket, Change, Lock, Versions};
use crate::multipart::abort_upload;
use crate::payload::Payload;
use crate::publish::{find_bucket, need_bucket};
use crate::router::{Call, xml_answer};
use crate::sign::Checked;
use crate::tags::{self, Tags};
use crate::time;
use crate::xml::{self, Xml};
use http::header::{HeaderValue, LOCATION};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use std::net::Ipv4Addr;
use synod_coord::prefix_range;
use synod_coord::txn::{is_there, nothing_in, one, written_at};
use synod_http::Body;

/// Uploads aborted per batch.
const ABORTED_AT_ONCE: usize = 100;

const CONFIGURATION_MAX: usize = 16 << 10;
const BUCKETS_MAX: usize = 10_000;
/// The owner of all buckets, regardless of who created them.
pub const OWNER: &str = "synod";

/// Checks S3's naming rules, which make a bucket name valid in a host name.
fn check_name(name: &str) -> Outcome<()> {
    let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = name.as_bytes();
    let allowed = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    let good = (3..=63).contains(&bytes.len())
        && bytes.iter().all(allowed)
        && edge(bytes.first())
        && edge(bytes.last())
        && !["..", "-.", ".-"].iter().any(|pair| name.contains(pair))
        && name.parse::<Ipv4Addr>().is_err();
    match good {
        true => Ok(()),
        false => Err(Refused::bad(
            "InvalidBucketName",
            format!(
                "{name:?} cannot be a bucket's name: 3 to 63 lower-case letters, digits, dots and \
                 hyphens, with a letter or digit at both ends and beside each dot, and no IP address."
            ),
        )),
    }
}

pub async fn create(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, checked, None)?;
    let body = payload.whole(CONFIGURATION_MAX).await?;
    check_name(&call.bucket)?;
    let rules = access::of_new_bucket(call)?;
    let (location, tags) = match body.is_empty() {
        true => (String::new(), Tags::new()),
        false => {
            let read = xml::read(&body, "CreateBucketConfiguration")?;
            let location = read.get("LocationConstraint").unwrap_or_default().to_owned();
            (location, tags::of_new_bucket(&read)?)
        }
    };
    call.hub.keys.barrier().await?;
    let key = keys::bucket(&call.bucket);
    let mut change = Change::default();
    change.conditions.push(written_at(key.clone(), 0));
    let locks = call.header("x-amz-bucket-object-lock-enabled");
    let locks = locks.is_some_and(|text| text.eq_ignore_ascii_case("true"));
    let (versions, lock) = (Versions::Enabled, Lock { default: None });
    let (versions, lock) = (locks.then_some(versions), locks.then_some(lock));
    change.put(key, &Bucket { created: time::now(), location, versions, lock });
    if rules != access::Rules::default() {
        change.put(access::key(&call.bucket), &rules);
    }
    if !tags.is_empty() {
        change.put(keys::setting(&call.bucket, tags::SETTING), &tags);
    }
    if !call.hub.keys.commit(change).await? {
        let old = find_bucket(&call.hub, &call.bucket).await?.0;
        // In us-east-1, S3 accepts re-creating a bucket and applies the new ACL.
        if !is_in(&old, "us-east-1") || locks && old.lock.is_none() || !tags.is_empty() {
            let message =
                format!("The bucket {:?} is there already, and it is yours.", call.bucket);
            return Err(Refused::new(StatusCode::CONFLICT, "BucketAlreadyOwnedByYou", message));
        }
        access::renew(call, &rules).await?;
    }
    let mut response = Response::new(Body::empty());
    if let Ok(place) = HeaderValue::from_str(&format!("/{}", call.bucket)) {
        response.headers_mut().insert(LOCATION, place);
    }
    Ok(response)
}

pub async fn head(call: &Call) -> Outcome<Response<Body>> {
    need_bucket(&call.hub, &call.bucket).await?;
    let mut response = Response::new(Body::empty());
    let region = HeaderValue::from_static("us-east-1");
    response.headers_mut().insert("x-amz-bucket-region", region);
    Ok(response)
}

pub async fn location(call: &Call) -> Outcome<Response<Body>> {
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    // An empty element stands for us-east-1.
    let mut xml = Xml::new("LocationConstraint");
    xml.inner(&bucket.location);
    Ok(xml_answer(xml))
}

/// Deletes a bucket if it is empty at commit time. Incomplete uploads are aborted, since most
/// clients do not show them.
pub async fn delete(call: &Call) -> Outcome<Response<Body>> {
    need_bucket(&call.hub, &call.bucket).await?;
    let (objects, uploads) = (keys::object(&call.bucket, ""), keys::uploads(&call.bucket, ""));
    let versions = keys::versions(&call.bucket, "");
    let has = async |all: &Vec<u8>| {
        let found = call.hub.keys.page(all.clone(), keys::end_of(all), 1).await;
        found.map(|found| !found.is_empty())
    };
    if !has(&objects).await? && !has(&versions).await? {
        loop {
            let some = call
                .hub
                .keys
                .page(uploads.clone(), keys::end_of(&uploads), ABORTED_AT_ONCE)
                .await?;
            let names = some.iter().map(|pair| String::from_utf8_lossy(&pair.key[uploads.len()..]));
            for name in names {
                if let Some((key, id)) = name.split_once('\0') {
                    abort_upload(&call.hub, (&call.bucket, key), id).await?;
                }
            }
            if some.len() < ABORTED_AT_ONCE {
                break;
            }
        }
    }
    let change = Change {
        conditions: vec![
            is_there(keys::bucket(&call.bucket)),
            nothing_in(prefix_range(&objects)),
            nothing_in(prefix_range(&versions)),
            nothing_in(prefix_range(&uploads)),
        ],
        deletes: vec![
            one(keys::bucket(&call.bucket)),
            prefix_range(&keys::setting(&call.bucket, "")),
        ],
        ..Change::default()
    };
    if !call.hub.keys.commit(change).await? {
        let mut kept = Vec::new();
        for (what, all) in [
            ("objects", objects),
            ("versions or delete markers of objects", versions),
            ("uploads that were not completed", uploads),
        ] {
            if !call.hub.keys.page(all.clone(), keys::end_of(&all), 1).await?.is_empty() {
                kept.push(what);
            }
        }
        if kept.is_empty() {
            let message = format!("The bucket {:?} was changed meanwhile; try again.", call.bucket);
            return Err(Refused::new(StatusCode::CONFLICT, "OperationAborted", message));
        }
        let message = format!("The bucket {:?} still has {}.", call.bucket, kept.join(", and "));
        return Err(Refused::new(StatusCode::CONFLICT, "BucketNotEmpty", message));
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

/// Returns whether a bucket is in this region. A bucket without a location is in us-east-1.
fn is_in(bucket: &Bucket, region: &str) -> bool {
    match &*bucket.location {
        "" => matches!(region, "" | "us-east-1"),
        location => region.is_empty() || region == location,
    }
}

pub async fn list(call: &Call) -> Outcome<Response<Body>> {
    let most = call.query.number("max-buckets", BUCKETS_MAX)?;
    if most == 0 {
        let message = format!("max-buckets is 0, not a number from 1 to {BUCKETS_MAX}.");
        return Err(Refused::bad("InvalidArgument", message));
    }
    call.hub.keys.barrier().await?;
    let (all, wanted) = (keys::bucket(""), call.query.get("prefix").unwrap_or_default());
    let (mut from, end) = (keys::bucket(wanted), keys::end_of(&keys::bucket(wanted)));
    // The token is the last name returned.
    if let Some(last) = call.query.get("continuation-token").filter(|last| !last.is_empty()) {
        from = from.max(keys::after(&keys::bucket(last)));
    }
    let (mut found, region) = (Vec::new(), call.query.get("bucket-region").unwrap_or_default());
    // Fetch one extra to detect truncation. Buckets hidden from the user do not count.
    while found.len() <= most {
        let page = call.hub.keys.page(from, end.clone(), BUCKETS_MAX).await?;
        let Some(last) = page.last() else { break };
        from = keys::after(&last.key);
        for pair in &page {
            let name = String::from_utf8_lossy(&pair.key[all.len()..]).into_owned();
            let bucket: Bucket = keys::decode(pair)?;
            if is_in(&bucket, region) && call.who.sees(&call.hub, &name) {
                found.push((name, bucket));
            }
        }
    }
    let more = found.len() > most;
    found.truncate(most);
    let mut xml = Xml::new("ListAllMyBucketsResult");
    xml.open("Owner").text("ID", OWNER).text("DisplayName", OWNER).close().open("Buckets");
    for (name, bucket) in &found {
        xml.open("Bucket").text("Name", name);
        xml.text("CreationDate", &time::iso(bucket.created)).close();
    }
    xml.close();
    if let Some((last, _)) = found.last().filter(|_| more) {
        xml.text("ContinuationToken", last);
    }
    if !wanted.is_empty() {
        xml.text("Prefix", wanted);
    }
    Ok(xml_answer(xml))
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::{Nodes, inner};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn buckets_are_listed_by_prefix_and_in_pages() {
        let nodes = Nodes::start().await;
        for name in ["tmp-1", "tmp-2", "tmp-3", "work"] {
            nodes.put(&format!("/{name}"), b"").await;
        }
        let names = async |query: &str| {
            let (status, _, words) = nodes.told("GET", &format!("/?{query}"), &[], "").await;
            assert_eq!(status, 200, "{words}");
            let names = words.split("<Name>").skip(1).filter_map(|rest| rest.split('<').next());
            let names: Vec<_> = names.collect();
            (names.join(" "), inner(&words, "ContinuationToken").to_owned())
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
        nodes.all_tell(&[("GET", "/?max-buckets=0", "", 400, "InvalidArgument")]).await;
    }

    #[test]
    fn names_of_buckets() {
        for good in ["abc", "my.bucket-1", &"a".repeat(63)] {
            assert!(super::check_name(good).is_ok(), "{good}");
        }
        for bad in
            ["ab", "Abc", "a_b", "-abc", "abc.", "a..b", "a-.b", "10.0.0.1", "a/b", &"a".repeat(64)]
        {
            assert!(super::check_name(bad).is_err(), "{bad}");
        }
    }
}
