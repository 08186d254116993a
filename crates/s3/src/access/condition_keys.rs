//! A request's values for policy condition keys.

use super::condition::{COPY_SOURCE, OBJECT_TAG, REQUEST_TAG, REQUEST_TAG_KEYS};
use crate::api::router::S3Request;
use crate::api::tagging::{self, Tags};
use crate::auth::identity::Requester;
use crate::{api::copy, time};
use synod_http::Caller;

/// A request and its target object.
pub struct ConditionKeys<'a> {
    pub call: &'a S3Request,
    pub requester: &'a Requester,
    /// The target version, which is not in the URL for a copy source or in `DeleteObjects`.
    pub version: Option<&'a str>,
    /// The tags of the existing object.
    pub tags: Option<&'a Tags>,
}

impl ConditionKeys<'_> {
    /// Returns the values of a lowercase key, or none if the request lacks the key.
    pub fn get(&self, key: &str) -> Vec<String> {
        let call = self.call;
        let caller = call.head.extensions.get::<Caller>();
        // A header that is not ASCII still takes effect, so it must not look absent.
        let header = |name: &str| {
            let value = call.head.headers.get(name)?;
            Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
        };
        let found = match key {
            "aws:currenttime" => Some(time::iso(time::now())),
            "aws:epochtime" => Some((time::now() / 1_000).to_string()),
            "aws:referer" => header("referer"),
            "aws:securetransport" => caller.map(|caller| caller.encrypted.to_string()),
            "aws:sourceip" => caller.map(|caller| caller.address.ip().to_canonical().to_string()),
            "aws:useragent" => header("user-agent"),
            "aws:username" => self.requester.name().map(str::to_owned),
            "s3:versionid" => self.version.map(str::to_owned),
            COPY_SOURCE => copy::parse_source(call).ok().map(|s| format!("{}/{}", s.bucket, s.key)),
            REQUEST_TAG_KEYS => return self.request_tags().into_keys().collect(),
            key => match (key.strip_prefix(OBJECT_TAG), key.strip_prefix(REQUEST_TAG)) {
                (Some(name), _) => self.tags.and_then(|tags| tags.get(name).cloned()),
                (_, Some(name)) => self.request_tags().remove(name),
                _ => match key.strip_prefix("s3:").unwrap_or_default() {
                    name if name.starts_with("x-amz-") => header(name),
                    name => call.query.get(name).map(str::to_owned),
                },
            },
        };
        found.into_iter().collect()
    }

    fn request_tags(&self) -> Tags {
        if sets_tags(self.call) {
            tagging::from_headers(&self.call.head.headers).unwrap_or_default()
        } else {
            Tags::new()
        }
    }
}

/// Returns whether the request tags a new object. A copy ignores the header unless its tagging
/// directive is `REPLACE`.
pub fn sets_tags(call: &S3Request) -> bool {
    let headers = &call.head.headers;
    let is_ignored = headers.contains_key("x-amz-copy-source")
        && call.header("x-amz-tagging-directive") != Some("REPLACE");
    !is_ignored && headers.get("x-amz-tagging").is_some_and(|tags| !tags.is_empty())
}
