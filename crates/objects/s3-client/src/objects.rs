//! Listing, reading, writing and batch-deleting objects.

use crate::transport::{ClientRequest, S3Client};
use crate::{ObjectReader, S3Url};
use base64::prelude::{BASE64_STANDARD, Engine};
use http::Method;
use percent_encoding::percent_decode_str;
use std::io::{self, ErrorKind};
use synod_s3_records::xml::{self, Element, XmlWriter};

/// The maximum number of keys per `DeleteObjects` request.
const DELETE_BATCH_SIZE: usize = 1_000;

/// An object's summary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectInfo {
    pub key: String,
    /// The size in bytes.
    pub size: u64,
    /// The ETag, which changes with the content.
    pub etag: String,
}

/// A listing of a prefix.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The objects, sorted by key.
    pub objects: Vec<ObjectInfo>,
    /// The common prefixes, including the trailing slash.
    pub prefixes: Vec<String>,
}

pub(crate) fn parse_xml(text: &[u8], root: &str, url: &S3Url) -> io::Result<Element> {
    let failed = |e| io::Error::other(format!("{url}: cannot read the store's response: {e}"));
    xml::parse_document(text, root).map_err(failed)
}

/// Decodes a key from a listing. Some stores ignore the requested URL encoding.
fn decode_key(element: &Element, name: &str, encoded: bool) -> String {
    let text = element.get_untrimmed(name).unwrap_or_default();
    let decoded = encoded
        .then(|| Some(percent_decode_str(&text.replace('+', " ")).decode_utf8().ok()?.into_owned()))
        .flatten();
    decoded.unwrap_or_else(|| text.to_owned())
}

impl S3Client {
    /// Lists the objects under a prefix: recursively if `recursive` is set, otherwise grouped at the
    /// next slash.
    pub fn list(&self, prefix: &S3Url, recursive: bool) -> io::Result<Listing> {
        let bucket = S3Url { bucket: prefix.bucket.clone(), key: String::new() };
        let mut listing = Listing::default();
        let mut token = None::<String>;
        loop {
            let mut request = ClientRequest::new(Method::GET, &bucket)
                .query("list-type", 2)
                .query("encoding-type", "url")
                .query("prefix", &prefix.key);
            if !recursive {
                request = request.query("delimiter", "/");
            }
            if let Some(token) = &token {
                request = request.query("continuation-token", token);
            }
            let page = parse_xml(self.send(request)?.body(), "ListBucketResult", prefix)?;
            let encoded = page.get("EncodingType") == Some("url");
            for element in &page.children {
                match &*element.name {
                    "Contents" => listing.objects.push(ObjectInfo {
                        key: decode_key(element, "Key", encoded),
                        size: element.get("Size").and_then(|size| size.parse().ok()).unwrap_or(0),
                        etag: element.get("ETag").unwrap_or_default().to_owned(),
                    }),
                    "CommonPrefixes" => {
                        listing.prefixes.push(decode_key(element, "Prefix", encoded))
                    }
                    _ => {}
                }
            }
            token = page.get("NextContinuationToken").map(str::to_owned);
            if page.get("IsTruncated") != Some("true") || token.is_none() {
                return Ok(listing);
            }
        }
    }

    /// Returns the object with exactly this key, if any.
    pub fn find(&self, url: &S3Url) -> io::Result<Option<ObjectInfo>> {
        let response = match self.send(ClientRequest::new(Method::HEAD, url)) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            response => response?,
        };
        let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
        let size = header("content-length").and_then(|length| length.parse().ok());
        let size = size.ok_or_else(|| {
            io::Error::other(format!("{url}: the response has no valid Content-Length"))
        })?;
        let etag = header("etag").unwrap_or_default().to_owned();
        Ok(Some(ObjectInfo { key: url.key.clone(), size, etag }))
    }

    /// Opens a reader at offset `from` that prefetches up to `prefetch_end` and reads on demand after
    /// that. If `etag` is given, the ETag must match.
    pub fn read(
        &self,
        url: &S3Url,
        from: u64,
        prefetch_end: u64,
        etag: Option<&str>,
    ) -> ObjectReader {
        ObjectReader::new(self.clone(), url.clone(), (from, prefetch_end), etag.map(str::to_owned))
    }

    /// Reads a small object into memory.
    pub fn get(&self, url: &S3Url) -> io::Result<Vec<u8>> {
        Ok(self.send(ClientRequest::new(Method::GET, url))?.into_body().to_vec())
    }

    /// Writes a small object.
    pub fn put(&self, url: &S3Url, bytes: Vec<u8>) -> io::Result<()> {
        self.send(ClientRequest::new(Method::PUT, url).body(bytes)).map(drop)
    }

    /// Deletes objects from a bucket. Missing objects are not an error.
    pub fn delete(&self, bucket: &str, keys: &[String]) -> io::Result<()> {
        let bucket = S3Url { bucket: bucket.to_owned(), key: String::new() };
        for batch in keys.chunks(DELETE_BATCH_SIZE) {
            let mut xml = XmlWriter::new("Delete");
            xml.text("Quiet", "true");
            for key in batch {
                xml.open("Object").text("Key", key).close();
            }
            let body = xml.finish();
            let sum = BASE64_STANDARD.encode(synod_s3_md5::md5(body.as_bytes()));
            let request = ClientRequest::new(Method::POST, &bucket)
                .query("delete", "")
                .header("content-md5", sum);
            let response = self.send(request.body(body))?;
            let response = parse_xml(response.body(), "DeleteResult", &bucket)?;
            if let Some(error) = response.child("Error") {
                let get = |name| error.get(name).unwrap_or_default();
                let key = get("Key");
                let reason = get("Message");
                return Err(io::Error::other(format!("{}: {reason}", bucket.join(key))));
            }
        }
        Ok(())
    }
}
