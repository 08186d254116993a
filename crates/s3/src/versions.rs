//! Bucket versioning configuration and version listings.

use crate::error::{Outcome, Refused};
use crate::history::{NULL, find_version, is_id};
use crate::keyspace::{Bucket, Fault, Head, Snapshot, Versions};
use crate::list::{PAGE_MAX, common, first_read, in_url_encoding};
use crate::publish::need_bucket;
use crate::query::encode_path;
use crate::router::{Call, xml_answer};
use crate::settings::{change_bucket, document};
use crate::sign::Checked;
use crate::time;
use crate::walk::{Entry, Walk};
use crate::xml::Xml;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use synod_http::Body;

/// PutBucketVersioning.
pub async fn set(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let request = document(call, body, checked, "VersioningConfiguration").await?;
    let versions = match request.get("Status") {
        Some("Enabled") => Versions::Enabled,
        Some("Suspended") => Versions::Suspended,
        other => {
            let message = format!("The status is {other:?}, not Enabled or Suspended.");
            return Err(Refused::bad("MalformedXML", message));
        }
    };
    if request.get("MfaDelete") == Some("Enabled") {
        return Err(Refused::not_built("deletes that need a second factor (MfaDelete)"));
    }
    let set = |bucket: &mut Bucket| {
        if bucket.lock.is_some() && versions == Versions::Suspended {
            let message = "A bucket with object lock must keep versions.";
            return Err(Refused::new(StatusCode::CONFLICT, "InvalidBucketState", message));
        }
        bucket.versions = Some(versions);
        Ok(())
    };
    change_bucket(call, set).await?;
    Ok(Response::new(Body::empty()))
}

/// GetBucketVersioning.
pub async fn get(call: &Call) -> Outcome<Response<Body>> {
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    let mut xml = Xml::new("VersioningConfiguration");
    if let Some(versions) = bucket.versions {
        xml.text("Status", &format!("{versions:?}"));
    }
    Ok(xml_answer(xml))
}

/// A listing entry.
enum Item {
    Version(Box<Entry>),
    /// A common prefix.
    Prefix(String),
}

/// Returns a cursor positioned after the request's markers.
async fn start(call: &Call, prefix: &str, delimiter: &str) -> Outcome<Walk> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let (key, id) = (get("key-marker"), get("version-id-marker"));
    let mut walk = Walk::new(&call.bucket, prefix);
    // Skip everything under a common prefix.
    if let Some(common) = common(key, prefix, delimiter) {
        walk.pass(common);
        return Ok(walk);
    }
    match (key, id) {
        ("", "") => {}
        ("", _) => {
            let message = "There is a version-id-marker, and no key-marker.";
            return Err(Refused::bad("InvalidArgument", message));
        }
        (key, "") => walk.pass_key(key),
        (key, NULL) => match find_version(&call.hub, &call.bucket, key, Some(NULL)).await? {
            Some(found) => walk.pass_version(key, &found.head.place()),
            None => walk.pass_key(key),
        },
        (key, place) if is_id(place) => walk.pass_version(key, place),
        (_, other) => {
            let message = format!("version-id-marker={other} is no version.");
            return Err(Refused::bad("InvalidArgument", message));
        }
    }
    Ok(walk)
}

/// Returns the next page of versions and prefixes, and whether it is truncated.
fn page(
    now: &dyn Snapshot,
    mut walk: Walk,
    (prefix, delimiter): (&str, &str),
    most: usize,
) -> Result<(Vec<Item>, bool), Fault> {
    let mut shown = Vec::new();
    let mut few = first_read(delimiter);
    'pages: loop {
        // Read one extra to detect truncation.
        let entries = walk.next(now, few.min(most + 1 - shown.len()))?;
        if most == 0 || entries.is_empty() {
            return Ok((shown, false));
        }
        for entry in entries {
            if shown.len() == most {
                return Ok((shown, true));
            }
            if let Some(common) = common(&entry.key, prefix, delimiter) {
                walk.pass(common);
                shown.push(Item::Prefix(common.to_owned()));
                few = 1;
                continue 'pages;
            }
            shown.push(Item::Version(Box::new(entry)));
        }
        few = few.saturating_mul(8);
    }
}

/// ListObjectVersions.
pub async fn list(call: &Call) -> Outcome<Response<Body>> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let url = in_url_encoding(call)?;
    let show = |text: &str| if url { encode_path(text) } else { text.to_owned() };
    let (prefix, delimiter) = (get("prefix"), get("delimiter"));
    let most = call.query.number("max-keys", PAGE_MAX)?;
    need_bucket(&call.hub, &call.bucket).await?;
    let walk = start(call, prefix, delimiter).await?;
    let of = (prefix.to_owned(), delimiter.to_owned());
    let read = move |now: &dyn Snapshot| page(now, walk, (&of.0, &of.1), most);
    let (shown, more) = call.hub.keys.read(read).await?;
    let mut xml = Xml::new("ListVersionsResult");
    xml.text("Name", &call.bucket).text("Prefix", &show(prefix));
    xml.text("KeyMarker", &show(get("key-marker")));
    xml.text("VersionIdMarker", get("version-id-marker")).value("MaxKeys", most);
    if !delimiter.is_empty() {
        xml.text("Delimiter", &show(delimiter));
    }
    if url {
        xml.text("EncodingType", "url");
    }
    xml.value("IsTruncated", more);
    match shown.last().filter(|_| more) {
        Some(Item::Version(entry)) => {
            xml.text("NextKeyMarker", &show(&entry.key));
            // Use the position, which is stable even for a `null` version.
            xml.text("NextVersionIdMarker", &entry.head.place());
        }
        Some(Item::Prefix(prefix)) => {
            xml.text("NextKeyMarker", &show(prefix));
        }
        None => {}
    }
    for shown in &shown {
        if let Item::Version(entry) = shown {
            version(&mut xml, &show(&entry.key), &entry.head, entry.newest);
        }
    }
    for shown in &shown {
        if let Item::Prefix(prefix) = shown {
            xml.open("CommonPrefixes").text("Prefix", &show(prefix)).close();
        }
    }
    Ok(xml_answer(xml))
}

fn version(xml: &mut Xml, key: &str, head: &Head, newest: bool) {
    xml.open(if head.marker { "DeleteMarker" } else { "Version" });
    xml.text("Key", key).text("VersionId", head.version()).value("IsLatest", newest);
    xml.text("LastModified", &time::iso(head.modified));
    if !head.marker {
        xml.text("ETag", &format!("\"{}\"", head.etag));
        for (kind, sum) in &head.sums {
            let whole = if sum.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" };
            xml.text("ChecksumAlgorithm", kind.name()).text("ChecksumType", whole);
        }
        xml.value("Size", head.size).text("StorageClass", "STANDARD");
    }
    xml.owner("Owner", &head.owner).close();
}
