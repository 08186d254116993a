//! The requests that `object_store` lacks: those for versions, Object Lock and recursive listings.

use super::Bucket;
use crate::target::Page;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::{Method, Request, Response};
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpRequest, HttpRequestBody};
use std::io;
use std::time::Duration;
use synod_formats::parse_timestamp;
use synod_s3_client::describe_response;
use synod_s3_records::signing::{encode, encode_path};
use synod_s3_records::xml::{self, Element};

const RETRY_PAUSE: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: usize = 120;

/// A request. The default reads the bucket itself.
#[derive(Default)]
pub(super) struct Call<'a> {
    pub method: Method,
    pub file: Option<&'a str>,
    pub query: &'a [(&'a str, &'a str)],
    pub header: Option<(&'static str, &'static str)>,
    pub body: &'a str,
}

pub(super) fn field<'a>(element: &'a Element, name: &str) -> io::Result<&'a str> {
    let missing = || io::Error::other(format!("the store's answer lacks <{name}>"));
    element.get_untrimmed(name).ok_or_else(missing)
}

pub(super) fn time_field(element: &Element, name: &str) -> io::Result<u64> {
    let invalid = || io::Error::other(format!("the store's answer has an invalid <{name}>"));
    parse_timestamp(field(element, name)?.trim()).ok_or_else(invalid)
}

pub(super) fn is_truncated(listing: &Element) -> bool {
    listing.get("IsTruncated") == Some("true")
}

impl Bucket {
    fn sign(&self, call: &Call<'_>) -> io::Result<HttpRequest> {
        let mut url = format!("{}/{}", self.endpoint, encode_path(&self.url.bucket));
        if let Some(name) = call.file {
            url += &format!("/{}", encode_path(&self.url.join(name).key));
        }
        for (index, (name, value)) in call.query.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            url += &format!("{separator}{name}={}", encode(value));
        }

        let mut head = Request::builder().method(call.method.clone()).uri(url);
        if let Some((name, value)) = call.header {
            head = head.header(name, value);
        }
        if call.method == Method::PUT {
            let sum = synod_s3_md5::md5(call.body.as_bytes());
            head = head.header("content-md5", BASE64_STANDARD.encode(sum));
        }

        let body = HttpRequestBody::from(call.body.to_owned());
        let mut request = head.body(body).map_err(io::Error::other)?;
        let provider = self.root.credentials().clone();
        let credential = self.wait(async move { provider.get_credential().await })?;
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
        authorizer.try_authorize(&mut request, None).map_err(io::Error::other)?;
        Ok(request)
    }

    /// Returns the store's answer, even if that is a refusal.
    pub(super) fn send(&self, call: &Call<'_>) -> io::Result<Response<Bytes>> {
        let mut attempts = 0;
        loop {
            let request = self.sign(call)?;
            let service = self.service.clone();
            let (result, should_retry) =
                self.wait(async move { Ok(service.attempt(request).await) })?;

            attempts += 1;
            if !should_retry || attempts == ATTEMPTS_MAX {
                return self.with_name(call.file.unwrap_or_default(), result);
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Like [`Bucket::send`], but a refusal is an error.
    pub(super) fn call(&self, call: &Call<'_>) -> io::Result<Response<Bytes>> {
        let response = self.send(call)?;
        if response.status().is_success() {
            return Ok(response);
        }

        let (kind, reason) = describe_response(&response);
        self.with_name(call.file.unwrap_or_default(), Err(io::Error::new(kind, reason)))
    }

    pub(super) fn document(&self, call: &Call<'_>, root: &str) -> io::Result<Element> {
        xml::parse_document(self.call(call)?.body(), root).map_err(io::Error::other)
    }

    /// Returns the name in the target of a listing's entry.
    pub(super) fn name_of(&self, entry: &Element) -> io::Result<String> {
        let name = field(entry, "Key")?.strip_prefix(self.url.join("").key.as_str());
        name.map(str::to_owned).ok_or_else(|| io::Error::other("the store lists another prefix"))
    }

    /// See [`crate::Target::page`].
    pub(crate) fn page(&self, dir: &str, after: &str) -> io::Result<Page> {
        if let Some(past) = &self.past {
            return Ok(past.page(dir, after));
        }

        let prefix = self.url.join(dir).join("").key;
        let start = self.url.join(after).key;
        let mut query = vec![("list-type", "2"), ("prefix", prefix.as_str())];
        query.extend((!after.is_empty()).then_some(("start-after", start.as_str())));

        let call = Call { query: &query, ..Call::default() };
        let mut listing = self.document(&call, "ListBucketResult")?;

        // S3 may return an empty page if it has passed over many delete markers.
        while is_truncated(&listing) && listing.child("Contents").is_none() {
            let token = field(&listing, "NextContinuationToken")?.to_owned();
            let next = [query[0], query[1], ("continuation-token", token.as_str())];
            listing =
                self.document(&Call { query: &next, ..Call::default() }, "ListBucketResult")?;
        }

        let mut page = Page::default();
        for entry in listing.children.iter().filter(|entry| entry.name == "Contents") {
            page.files.insert(self.name_of(entry)?, time_field(entry, "LastModified")?);
        }

        page.next = page.files.keys().next_back().filter(|_| is_truncated(&listing)).cloned();
        if page.next.as_deref().is_some_and(|next| next <= after) {
            return Err(io::Error::other("the store's listing does not advance"));
        }
        Ok(page)
    }
}
