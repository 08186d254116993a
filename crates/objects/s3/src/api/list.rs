//! Object listings.
//!
//! **Invariant**: a page's cost is proportional to its size, because the scan seeks past each
//! common prefix.

use crate::api::checksum::checksum_type;
use crate::api::query::encode_path;
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::XmlWriter;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use crate::metadata::keyspace::{
    self as keys, KeyspaceError, ObjectMeta, Snapshot, prefix_end, successor,
};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::Response;
use serde::de::DeserializeOwned;
use synod_http::Body;

/// The maximum number of entries per page.
pub const PAGE_MAX: usize = 1_000;

/// A listing entry.
pub enum ListEntry<T> {
    Item(String, T),
    /// A common prefix.
    Prefix(String),
}

pub struct ListPage<T> {
    pub entries: Vec<ListEntry<T>>,
    /// Whether the listing is truncated.
    pub truncated: bool,
}

/// A listing scan over the records under the key prefix `root`.
pub struct ListScan {
    pub root: Vec<u8>,
    pub prefix: String,
    pub delimiter: String,
    pub limit: usize,
}

impl ListScan {
    /// Returns the keyspace key for an object name or prefix.
    fn key_for(&self, name: &str) -> Vec<u8> {
        [&self.root, name.as_bytes()].concat()
    }

    /// Returns the first key after `start`, which is the previous page's last entry or the client's
    /// marker.
    pub fn start_key(&self, start: &str) -> Vec<u8> {
        match common_prefix(start, &self.prefix, &self.delimiter) {
            _ if start < self.prefix.as_str() || start.is_empty() => self.key_for(&self.prefix),
            // Skip everything under a common prefix.
            Some(common) => prefix_end(&self.key_for(common)),
            None => successor(&self.key_for(start)),
        }
    }

    /// Reads a page.
    pub fn page<T: DeserializeOwned>(
        &self,
        snapshot: &dyn Snapshot,
        mut from: Vec<u8>,
    ) -> Result<ListPage<T>, KeyspaceError> {
        let end = prefix_end(&self.key_for(&self.prefix));
        let limit = self.limit;
        let mut page = ListPage { entries: Vec::new(), truncated: false };
        let mut batch_size = initial_batch_size(&self.delimiter);
        'pages: while from < end && limit > 0 {
            // Read one extra to detect truncation.
            let fetch_count = batch_size.min(limit + 1 - page.entries.len());
            let pairs = snapshot.page(&from, &end, fetch_count)?;
            let Some(last) = pairs.last() else { break };
            from = successor(&last.key);
            for pair in &pairs {
                if page.entries.len() == limit {
                    page.truncated = true;
                    break 'pages;
                }
                let name = String::from_utf8_lossy(&pair.key[self.root.len()..]).into_owned();
                // An upload ID may follow a NUL.
                let key = name.split('\0').next().unwrap_or_default();
                if let Some(common) = common_prefix(key, &self.prefix, &self.delimiter) {
                    from = prefix_end(&self.key_for(common));
                    page.entries.push(ListEntry::Prefix(common.to_owned()));
                    batch_size = 1;
                    continue 'pages;
                }
                page.entries.push(ListEntry::Item(name, keys::decode(pair)?));
            }
            batch_size = batch_size.saturating_mul(8);
        }
        Ok(page)
    }
}

/// Returns the initial batch size. With a delimiter it is 1, since records read under a common
/// prefix are wasted.
pub fn initial_batch_size(delimiter: &str) -> usize {
    if delimiter.is_empty() { usize::MAX } else { 1 }
}

/// Returns a key's common prefix: up to and including the first delimiter after `prefix`.
pub fn common_prefix<'a>(key: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let rest = key.strip_prefix(prefix).filter(|_| !delimiter.is_empty())?;
    let index = rest.find(delimiter)?;
    Some(&key[..prefix.len() + index + delimiter.len()])
}

/// Returns whether the client wants URL-encoded keys, since XML cannot carry all characters.
pub fn wants_url_encoding(call: &S3Request) -> S3Result<bool> {
    match call.query.get("encoding-type").unwrap_or_default() {
        "" => Ok(false),
        "url" => Ok(true),
        other => {
            let message = format!("Invalid encoding-type {other}: expected url.");
            Err(S3Error::bad_request("InvalidArgument", message))
        }
    }
}

/// ListObjects and ListObjectsV2.
pub async fn list_objects(call: &S3Request) -> S3Result<Response<Body>> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let is_v2 = match get("list-type") {
        "" => false,
        "2" => true,
        other => {
            let message = format!("Invalid list-type {other}.");
            return Err(S3Error::bad_request("InvalidArgument", message));
        }
    };
    let url_encode = wants_url_encoding(call)?;
    let encode_key = |text: &str| if url_encode { encode_path(text) } else { text.to_owned() };
    let prefix = get("prefix");
    let delimiter = get("delimiter");
    let token = get("continuation-token");
    let limit = call.query.number("max-keys", PAGE_MAX)?;
    let start = match (is_v2, token) {
        (false, _) => get("marker").to_owned(),
        (true, "") => get("start-after").to_owned(),
        (true, token) => {
            let text = BASE64_URL_SAFE_NO_PAD.decode(token).ok();
            text.and_then(|text| String::from_utf8(text).ok()).ok_or_else(|| {
                S3Error::bad_request("InvalidArgument", "The continuation-token is invalid.")
            })?
        }
    };
    require_bucket(&call.ctx, &call.bucket).await?;
    let root = keys::object(&call.bucket, "");
    let prefix_of = prefix.to_owned();
    let scan = ListScan { root, prefix: prefix_of, delimiter: delimiter.to_owned(), limit };
    let from = scan.start_key(&start);
    let read = move |snapshot: &dyn Snapshot| scan.page::<Box<ObjectMeta>>(snapshot, from);
    let page = call.ctx.keys.read(read).await?;
    let last = page.entries.last().filter(|_| page.truncated).map(|entry| match entry {
        ListEntry::Item(name, _) | ListEntry::Prefix(name) => name.as_str(),
    });
    let mut xml = XmlWriter::new("ListBucketResult");
    xml.text("Name", &call.bucket).text("Prefix", &encode_key(prefix)).value("MaxKeys", limit);
    if !delimiter.is_empty() {
        xml.text("Delimiter", &encode_key(delimiter));
    }
    if url_encode {
        xml.text("EncodingType", "url");
    }
    xml.value("IsTruncated", page.truncated);
    if is_v2 {
        xml.value("KeyCount", page.entries.len());
        if call.query.has("start-after") {
            xml.text("StartAfter", &encode_key(get("start-after")));
        }
        if call.query.has("continuation-token") {
            xml.text("ContinuationToken", token);
        }
        if let Some(last) = last {
            xml.text("NextContinuationToken", &BASE64_URL_SAFE_NO_PAD.encode(last));
        }
    } else {
        xml.text("Marker", &encode_key(get("marker")));
        if let Some(last) = last.filter(|_| !delimiter.is_empty()) {
            xml.text("NextMarker", &encode_key(last));
        }
    }
    let with_owner = !is_v2 || get("fetch-owner") == "true";
    for entry in &page.entries {
        if let ListEntry::Item(key, head) = entry {
            write_object(&mut xml, &encode_key(key), head, with_owner);
        }
    }
    for entry in &page.entries {
        if let ListEntry::Prefix(prefix) = entry {
            xml.open("CommonPrefixes").text("Prefix", &encode_key(prefix)).close();
        }
    }
    Ok(xml_response(xml))
}

fn write_object(xml: &mut XmlWriter, key: &str, head: &ObjectMeta, with_owner: bool) {
    xml.open("Contents")
        .text("Key", key)
        .text("LastModified", &synod_formats::format_timestamp_ms(head.modified));
    xml.text("ETag", &format!("\"{}\"", head.etag));
    for (kind, sum) in &head.sums {
        xml.text("ChecksumAlgorithm", kind.name()).text("ChecksumType", checksum_type(sum));
    }
    xml.value("Size", head.size);
    if with_owner {
        xml.owner("Owner", &head.owner);
    }
    xml.text("StorageClass", "STANDARD").close();
}

#[cfg(test)]
mod tests {
    use super::common_prefix;
    use crate::test_nodes::TestCluster;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn listing_omits_the_common_prefix_containing_its_marker() {
        let nodes = TestCluster::start().await;
        for key in ["a", "d/1", "d/2", "e/1", "f"] {
            nodes.put(&format!("/b/{key}"), b"").await;
        }
        for (query, names) in [
            ("delimiter=%2F&list-type=2&start-after=d%2F1", "f e/"),
            ("delimiter=%2F&marker=d%2F1", "f e/"),
            ("delimiter=%2F&marker=d", "f d/ e/"),
            ("delimiter=%2F&marker=d%2F1&prefix=d%2F", "d/2"),
            ("delimiter=%2F&key-marker=d%2F1&versions=", "f e/"),
        ] {
            let (_, _, message) = nodes.request_text("GET", &format!("/b?{query}"), &[], "").await;
            let entries = message.split("<IsTruncated>").nth(1).unwrap_or_default();
            let entries = entries.replace("<Prefix>", "<Key>");
            let found = entries.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next());
            assert_eq!(found.collect::<Vec<_>>().join(" "), names, "{query}: {message}");
        }
    }

    #[test]
    fn computes_common_prefixes() {
        assert_eq!(common_prefix("a/b/c", "", "/"), Some("a/"));
        assert_eq!(common_prefix("a/b/c", "a/", "/"), Some("a/b/"));
        assert_eq!(common_prefix("a/b/c", "a/b/", "/"), None);
        assert_eq!(common_prefix("a/b/c", "a/b", "/"), Some("a/b/"));
        assert_eq!(common_prefix("a/b/c", "", ""), None);
        assert_eq!(common_prefix("a::b", "", "::"), Some("a::"));
    }
}
