//! A request's values for policy condition keys.

use super::condition::{
    COPY_SOURCE, OBJECT_TAG, PRINCIPAL_ARN, REQUEST_TAG, REQUEST_TAG_KEYS, USER_ARN,
};
use crate::api::bucket_config::PropertyDocument;
use crate::api::copy;
use crate::api::object_lock::{LEGAL_HOLD_HEADER, MODE_HEADER, RETAIN_UNTIL_HEADER};
use crate::api::router::{S3Request, subresource_of};
use crate::api::tagging::{self, Tags};
use crate::api::xml::Element;
use crate::auth::identity::Requester;
use crate::auth::signing::Signing;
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
        let signing = call.head.extensions.get::<Signing>();
        // If the request has an XML body, the body's value is used and the header is ignored.
        let lock_value = |element: &str, name: &str| match self.document() {
            Some(document) => document?.get(element).map(str::to_owned),
            None => header(name),
        };
        let retain_until =
            || synod_formats::parse_timestamp(&lock_value("RetainUntilDate", RETAIN_UNTIL_HEADER)?);
        let found = match key {
            "aws:principalisawsservice" | "aws:viaawsservice" => signing.map(|_| "false".into()),
            "aws:principaltype" => Some(
                match self.requester {
                    Requester::Anonymous => "Anonymous",
                    Requester::Cluster => "Account",
                    Requester::User(..) => "User",
                }
                .into(),
            ),
            PRINCIPAL_ARN => self.requester.name().map(|name| format!("{USER_ARN}{name}")),
            "s3:authtype" => signing.map(|signing| signing.auth_type.into()),
            "s3:signatureversion" => signing.map(|signing| signing.version.into()),
            "s3:signatureage" => signing
                .map(|signing| synod_clock::now_ms().saturating_sub(signing.signed_ms).to_string()),
            // Only a signature in a header can cover the body.
            "s3:x-amz-content-sha256" => match signing.map(|signing| signing.auth_type) {
                Some("REST-HEADER") => header("x-amz-content-sha256"),
                other => other.map(|_| "UNSIGNED-PAYLOAD".into()),
            },
            "s3:tlsversion" => caller.and_then(|caller| caller.tls_version).map(str::to_owned),
            "s3:if-match" => header("if-match"),
            "s3:if-none-match" => header("if-none-match"),
            "s3:objectcreationoperation" => {
                let operation =
                    (call.head.method.as_str(), subresource_of(&call.head.method, &call.query));
                Some(matches!(operation, ("PUT", "") | ("POST", "uploadId")).to_string())
            }
            "s3:object-lock-mode" => lock_value("Mode", MODE_HEADER),
            "s3:object-lock-legal-hold" => lock_value("Status", LEGAL_HOLD_HEADER),
            "s3:object-lock-retain-until-date" => {
                retain_until().map(synod_formats::format_timestamp_ms)
            }
            "s3:object-lock-remaining-retention-days" => retain_until().map(|ms| {
                ms.saturating_sub(synod_clock::now_ms()).div_ceil(synod_formats::DAY_MS).to_string()
            }),
            "aws:currenttime" => Some(synod_formats::format_timestamp_ms(synod_clock::now_ms())),
            "aws:epochtime" => Some((synod_clock::now_ms() / 1_000).to_string()),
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

    /// Returns the request's XML body: `None` if no body is expected, and `Some(None)` if it is
    /// malformed.
    fn document(&self) -> Option<Option<&Element>> {
        self.call.head.extensions.get::<PropertyDocument>().map(|document| document.root().ok())
    }

    fn request_tags(&self) -> Tags {
        if let Some(document) = self.document() {
            return document
                .and_then(|root| tagging::parse_object_tags(root).ok())
                .unwrap_or_default();
        }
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
