//! Listing, reading, writing and batch-deleting objects.

use super::send::{Ask, Buckets};
use super::{Place, Reader};
use crate::query::decode;
use crate::xml::{self, Element, Xml};
use base64::prelude::{BASE64_STANDARD, Engine};
use http::Method;
use std::io::{self, ErrorKind};

/// The maximum number of keys per `DeleteObjects` request.
const DELETED_AT_ONCE: usize = 1_000;

/// An object's summary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    /// The key.
    pub key: String,
    /// The size in bytes.
    pub bytes: u64,
    /// The ETag, which changes with the content.
    pub tag: String,
}

/// A listing of a prefix.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The objects, sorted by key.
    pub objects: Vec<Found>,
    /// The common prefixes, including the trailing slash.
    pub folders: Vec<String>,
}

pub(super) fn document(text: &[u8], root: &str, place: &Place) -> io::Result<Element> {
    let failed = |e| io::Error::other(format!("{place}: the store's answer cannot be read: {e}"));
    xml::read(text, root).map_err(failed)
}

/// Decodes a key from a listing. Some stores ignore the requested URL encoding.
fn key(element: &Element, name: &str, encoded: bool) -> String {
    let text = element.exact(name).unwrap_or_default();
    let decoded = encoded.then(|| decode(&text.replace('+', " ")).ok()).flatten();
    decoded.unwrap_or_else(|| text.to_owned())
}

impl Buckets {
    /// Lists the objects under a prefix: recursively if `flat` is set, otherwise grouped at the
    /// next slash.
    pub fn list(&self, below: &Place, flat: bool) -> io::Result<Listing> {
        let bucket = Place { bucket: below.bucket.clone(), key: String::new() };
        let (mut all, mut token) = (Listing::default(), None::<String>);
        loop {
            let mut ask = Ask::new(Method::GET, &bucket)
                .query("list-type", 2)
                .query("encoding-type", "url")
                .query("prefix", &below.key);
            if !flat {
                ask = ask.query("delimiter", "/");
            }
            if let Some(token) = &token {
                ask = ask.query("continuation-token", token);
            }
            let page = document(self.send(ask)?.body(), "ListBucketResult", below)?;
            let encoded = page.get("EncodingType") == Some("url");
            for element in &page.children {
                match &*element.name {
                    "Contents" => all.objects.push(Found {
                        key: key(element, "Key", encoded),
                        bytes: element.get("Size").and_then(|size| size.parse().ok()).unwrap_or(0),
                        tag: element.get("ETag").unwrap_or_default().to_owned(),
                    }),
                    "CommonPrefixes" => all.folders.push(key(element, "Prefix", encoded)),
                    _ => {}
                }
            }
            token = page.get("NextContinuationToken").map(str::to_owned);
            if page.get("IsTruncated") != Some("true") || token.is_none() {
                return Ok(all);
            }
        }
    }

    /// Returns the object with exactly this key, if any.
    pub fn find(&self, place: &Place) -> io::Result<Option<Found>> {
        let answer = match self.send(Ask::new(Method::HEAD, place)) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            answer => answer?,
        };
        let header = |name| answer.headers().get(name).and_then(|value| value.to_str().ok());
        let bytes = header("content-length").and_then(|length| length.parse().ok());
        let bytes = bytes.ok_or_else(|| io::Error::other(format!("{place}: it has no length")))?;
        let tag = header("etag").unwrap_or_default().to_owned();
        Ok(Some(Found { key: place.key.clone(), bytes, tag }))
    }

    /// Opens a reader at offset `from` that prefetches up to `wanted` and reads on demand after
    /// that. If `tag` is given, the ETag must match.
    pub fn read(&self, place: &Place, from: u64, wanted: u64, tag: Option<&str>) -> Reader {
        Reader::new(self.clone(), place.clone(), (from, wanted), tag.map(str::to_owned))
    }

    /// Reads a small object into memory.
    pub fn get(&self, place: &Place) -> io::Result<Vec<u8>> {
        Ok(self.send(Ask::new(Method::GET, place))?.into_body().to_vec())
    }

    /// Writes a small object.
    pub fn put(&self, place: &Place, bytes: Vec<u8>) -> io::Result<()> {
        self.send(Ask::new(Method::PUT, place).body(bytes)).map(drop)
    }

    /// Deletes objects from a bucket. Missing objects are not an error.
    pub fn delete(&self, bucket: &str, keys: &[String]) -> io::Result<()> {
        let bucket = Place { bucket: bucket.to_owned(), key: String::new() };
        for some in keys.chunks(DELETED_AT_ONCE) {
            let mut xml = Xml::new("Delete");
            xml.text("Quiet", "true");
            for key in some {
                xml.open("Object").text("Key", key).close();
            }
            let body = xml.finish();
            let sum = BASE64_STANDARD.encode(synod_md5::md5(body.as_bytes()));
            let ask =
                Ask::new(Method::POST, &bucket).query("delete", "").header("content-md5", sum);
            let answer = self.send(ask.body(body))?;
            let answer = document(answer.body(), "DeleteResult", &bucket)?;
            if let Some(error) = answer.child("Error") {
                let get = |name| error.get(name).unwrap_or_default();
                let (key, why) = (get("Key"), get("Message"));
                return Err(io::Error::other(format!("{}: {why}", bucket.join(key))));
            }
        }
        Ok(())
    }
}
