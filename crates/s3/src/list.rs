//! Object listings.
//!
//! **Invariant**: a page's cost is proportional to its size, because the scan seeks past each
//! common prefix.

use crate::error::{Outcome, Refused};
use crate::keyspace::{self as keys, Fault, Head, Snapshot, after, end_of};
use crate::publish::need_bucket;
use crate::query::encode_path;
use crate::router::{Call, xml_answer};
use crate::sums::whole_or_parts;
use crate::time;
use crate::xml::Xml;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::Response;
use serde::de::DeserializeOwned;
use synod_http::Body;

/// The maximum number of entries per page.
pub const PAGE_MAX: usize = 1_000;

/// A listing entry.
pub enum Entry<T> {
    One(String, T),
    /// A common prefix.
    Prefix(String),
}

pub struct Page<T> {
    pub entries: Vec<Entry<T>>,
    /// Whether the listing is truncated.
    pub more: bool,
}

/// A listing scan over the records under the key prefix `root`.
pub struct Scan {
    pub root: Vec<u8>,
    pub prefix: String,
    pub delimiter: String,
    pub most: usize,
}

impl Scan {
    /// Returns the keyspace key for an object name or prefix.
    fn of(&self, name: &str) -> Vec<u8> {
        [&self.root, name.as_bytes()].concat()
    }

    /// Returns the first key after `start`, which is the previous page's last entry or the client's
    /// marker.
    pub fn from(&self, start: &str) -> Vec<u8> {
        match common(start, &self.prefix, &self.delimiter) {
            _ if start < self.prefix.as_str() || start.is_empty() => self.of(&self.prefix),
            // Skip everything under a common prefix.
            Some(common) => end_of(&self.of(common)),
            None => after(&self.of(start)),
        }
    }

    /// Reads a page.
    pub fn page<T: DeserializeOwned>(
        &self,
        now: &dyn Snapshot,
        mut from: Vec<u8>,
    ) -> Result<Page<T>, Fault> {
        let (end, most) = (end_of(&self.of(&self.prefix)), self.most);
        let mut page = Page { entries: Vec::new(), more: false };
        let mut few = first_read(&self.delimiter);
        'pages: while from < end && most > 0 {
            // Read one extra to detect truncation.
            let wanted = few.min(most + 1 - page.entries.len());
            let pairs = now.page(&from, &end, wanted)?;
            let Some(last) = pairs.last() else { break };
            from = after(&last.key);
            for pair in &pairs {
                if page.entries.len() == most {
                    page.more = true;
                    break 'pages;
                }
                let name = String::from_utf8_lossy(&pair.key[self.root.len()..]).into_owned();
                // An upload ID may follow a NUL.
                let key = name.split('\0').next().unwrap_or_default();
                if let Some(common) = common(key, &self.prefix, &self.delimiter) {
                    from = end_of(&self.of(common));
                    page.entries.push(Entry::Prefix(common.to_owned()));
                    few = 1;
                    continue 'pages;
                }
                page.entries.push(Entry::One(name, keys::decode(pair)?));
            }
            few = few.saturating_mul(8);
        }
        Ok(page)
    }
}

/// Returns the initial batch size. With a delimiter it is 1, since records read under a common
/// prefix are wasted.
pub fn first_read(delimiter: &str) -> usize {
    if delimiter.is_empty() { usize::MAX } else { 1 }
}

/// Returns a key's common prefix: up to and including the first delimiter after `prefix`.
pub fn common<'a>(key: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let rest = key.strip_prefix(prefix).filter(|_| !delimiter.is_empty())?;
    let at = rest.find(delimiter)?;
    Some(&key[..prefix.len() + at + delimiter.len()])
}

/// Returns whether the client wants URL-encoded keys, since XML cannot carry all characters.
pub fn in_url_encoding(call: &Call) -> Outcome<bool> {
    match call.query.get("encoding-type").unwrap_or_default() {
        "" => Ok(false),
        "url" => Ok(true),
        other => {
            let message = format!("encoding-type={other} is not url.");
            Err(Refused::bad("InvalidArgument", message))
        }
    }
}

/// ListObjects and ListObjectsV2.
pub async fn objects(call: &Call) -> Outcome<Response<Body>> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let second = match get("list-type") {
        "" => false,
        "2" => true,
        other => {
            let message = format!("list-type={other} is not known.");
            return Err(Refused::bad("InvalidArgument", message));
        }
    };
    let url = in_url_encoding(call)?;
    let show = |text: &str| if url { encode_path(text) } else { text.to_owned() };
    let (prefix, delimiter, token) = (get("prefix"), get("delimiter"), get("continuation-token"));
    let most = call.query.number("max-keys", PAGE_MAX)?;
    let start = match (second, token) {
        (false, _) => get("marker").to_owned(),
        (true, "") => get("start-after").to_owned(),
        (true, token) => {
            let text = BASE64_URL_SAFE_NO_PAD.decode(token).ok();
            text.and_then(|text| String::from_utf8(text).ok()).ok_or_else(|| {
                Refused::bad(
                    "InvalidArgument",
                    "The continuation-token is none that was given out.",
                )
            })?
        }
    };
    need_bucket(&call.hub, &call.bucket).await?;
    let (root, prefix_of) = (keys::object(&call.bucket, ""), prefix.to_owned());
    let scan = Scan { root, prefix: prefix_of, delimiter: delimiter.to_owned(), most };
    let from = scan.from(&start);
    let read = move |now: &dyn Snapshot| scan.page::<Box<Head>>(now, from);
    let page = call.hub.keys.read(read).await?;
    let last = page.entries.last().filter(|_| page.more).map(|entry| match entry {
        Entry::One(name, _) | Entry::Prefix(name) => name.as_str(),
    });
    let mut xml = Xml::new("ListBucketResult");
    xml.text("Name", &call.bucket).text("Prefix", &show(prefix)).value("MaxKeys", most);
    if !delimiter.is_empty() {
        xml.text("Delimiter", &show(delimiter));
    }
    if url {
        xml.text("EncodingType", "url");
    }
    xml.value("IsTruncated", page.more);
    if second {
        xml.value("KeyCount", page.entries.len());
        if call.query.has("start-after") {
            xml.text("StartAfter", &show(get("start-after")));
        }
        if call.query.has("continuation-token") {
            xml.text("ContinuationToken", token);
        }
        if let Some(last) = last {
            xml.text("NextContinuationToken", &BASE64_URL_SAFE_NO_PAD.encode(last));
        }
    } else {
        xml.text("Marker", &show(get("marker")));
        if let Some(last) = last.filter(|_| !delimiter.is_empty()) {
            xml.text("NextMarker", &show(last));
        }
    }
    let with_owner = !second || get("fetch-owner") == "true";
    for entry in &page.entries {
        if let Entry::One(key, head) = entry {
            object(&mut xml, &show(key), head, with_owner);
        }
    }
    for entry in &page.entries {
        if let Entry::Prefix(prefix) = entry {
            xml.open("CommonPrefixes").text("Prefix", &show(prefix)).close();
        }
    }
    Ok(xml_answer(xml))
}

fn object(xml: &mut Xml, key: &str, head: &Head, with_owner: bool) {
    xml.open("Contents").text("Key", key).text("LastModified", &time::iso(head.modified));
    xml.text("ETag", &format!("\"{}\"", head.etag));
    for (kind, sum) in &head.sums {
        xml.text("ChecksumAlgorithm", kind.name()).text("ChecksumType", whole_or_parts(sum));
    }
    xml.value("Size", head.size);
    if with_owner {
        xml.owner("Owner", &head.owner);
    }
    xml.text("StorageClass", "STANDARD").close();
}

#[cfg(test)]
mod tests {
    use super::common;
    use crate::test_nodes::Nodes;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_listing_that_begins_in_a_folder_does_not_show_it_again() {
        let nodes = Nodes::start().await;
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
            let (_, _, words) = nodes.told("GET", &format!("/b?{query}"), &[], "").await;
            let entries = words.split("<IsTruncated>").nth(1).unwrap_or_default();
            let entries = entries.replace("<Prefix>", "<Key>");
            let found = entries.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next());
            assert_eq!(found.collect::<Vec<_>>().join(" "), names, "{query}: {words}");
        }
    }

    #[test]
    fn common_prefixes() {
        assert_eq!(common("a/b/c", "", "/"), Some("a/"));
        assert_eq!(common("a/b/c", "a/", "/"), Some("a/b/"));
        assert_eq!(common("a/b/c", "a/b/", "/"), None);
        assert_eq!(common("a/b/c", "a/b", "/"), Some("a/b/"));
        assert_eq!(common("a/b/c", "", ""), None);
        assert_eq!(common("a::b", "", "::"), Some("a::"));
    }
}
