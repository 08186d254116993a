//! Bucket lifecycle rules, which [`crate::repair::expiration`] enforces.

use crate::api::bucket_config::{self, read_xml_body};
use crate::api::objects::set as set_header;
use crate::api::query::encode;
use crate::api::router::{S3Request, xml_response};
use crate::api::tagging::{Tags, parse_tag};
use crate::api::xml::{Element, XmlWriter};
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::disk::blob_id::{hex, random};
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{ObjectMeta, is_default};
use crate::time::{self, DAY_MS};
use http::{HeaderMap, Response};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_http::Body;

/// S3's limits on rules per bucket, ID length and retained noncurrent versions.
const RULES_MAX: usize = 1_000;
const ID_MAX: usize = 255;
const MAX_NEWER_NONCURRENT: u32 = 100;
/// The name of the setting.
pub const SETTING: &str = "lifecycle";
/// A header that concerns only transitions, and its values. Clients expect to read it back.
const MINIMUM_SIZE_HEADER: &str = "x-amz-transition-default-minimum-object-size";
const MINIMUM_SIZES: [&str; 2] = ["all_storage_classes_128K", "varies_by_storage_class"];

/// A rule's filter. All conditions must match.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Filter {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(default, skip_serializing_if = "Tags::is_empty")]
    tags: Tags,
    /// The names of the tags in the order in which they were written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tag_order: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    larger_than: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    smaller_than: Option<u64>,
}

/// The filter's original XML form, preserved because clients compare it with what they sent.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum FilterForm {
    /// A `Prefix` without a `Filter` element.
    Bare,
    /// A `Filter` with at most one condition.
    One,
    /// A `Filter` with `And`.
    And,
}

/// An expiration action.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Expiration {
    /// Expire this many days after the write.
    Days(u32),
    /// Expire from this date on (Unix ms).
    From(u64),
    /// Remove delete markers that have no other versions.
    LoneMarkers,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LifecycleRule {
    id: String,
    #[serde(rename = "on")]
    enabled: bool,
    filter: Filter,
    #[serde(rename = "written")]
    filter_form: FilterForm,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "objects")]
    expiration: Option<Expiration>,
    /// `NoncurrentDays` and `NewerNoncurrentVersions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "old")]
    noncurrent_expiration: Option<(u32, u32)>,
    /// `DaysAfterInitiation` for aborting incomplete uploads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "uploads")]
    abort_upload_days: Option<u32>,
    /// Whether `ExpiredObjectDeleteMarker` was written as false, which has no effect.
    #[serde(default, skip_serializing_if = "is_default")]
    keeps_markers: bool,
    /// Whether the configuration was set with `varies_by_storage_class` (see [`MINIMUM_SIZES`]).
    /// The flag is stored in every rule, since the setting is a list of rules.
    #[serde(default, skip_serializing_if = "is_default")]
    minimum_size_varies: bool,
}

fn malformed(reason: impl Into<String>) -> S3Error {
    S3Error::bad_request("MalformedXML", reason)
}

fn invalid(reason: impl Into<String>) -> S3Error {
    S3Error::bad_request("InvalidArgument", reason)
}

/// Parses a positive number of days or versions.
fn parse_positive(element: &Element, name: &str) -> S3Result<Option<u32>> {
    let Some(text) = element.get(name) else { return Ok(None) };
    let number = text.parse::<i64>().map_err(|_| malformed(format!("{name} must be a number.")))?;
    let number = i32::try_from(number).ok().filter(|number| *number > 0);
    let number = number.ok_or_else(|| invalid(format!("{name} must be positive, not {text}.")))?;
    Ok(Some(number.unsigned_abs()))
}

impl Filter {
    fn from_xml(element: &Element) -> S3Result<Filter> {
        let bytes = |name: &str| {
            let text = element.get(name);
            let number = text.map(|text| text.parse::<u64>());
            number.transpose().map_err(|_| malformed(format!("{name} must be a number of bytes.")))
        };
        let tags = element.children.iter().filter(|child| child.name == "Tag");
        let tags =
            tags.map(|tag| parse_tag(tag).ok_or_else(|| malformed("A Tag needs Key and Value.")));
        let tags: Vec<(String, String)> = tags.collect::<S3Result<_>>()?;
        let tag_order: Vec<String> = tags.iter().map(|(name, _)| name.clone()).collect();
        let tags = Tags::from_iter(tags);
        if tags.len() < tag_order.len() {
            return Err(invalid("A filter names the same tag twice."));
        }
        Ok(Filter {
            prefix: element.get_untrimmed("Prefix").map(str::to_owned),
            tags,
            tag_order,
            larger_than: bytes("ObjectSizeGreaterThan")?,
            smaller_than: bytes("ObjectSizeLessThan")?,
        })
    }

    fn write_xml(&self, xml: &mut XmlWriter) {
        if let Some(prefix) = &self.prefix {
            xml.text("Prefix", prefix);
        }
        let mut tags: Vec<_> = self.tags.iter().collect();
        tags.sort_by_key(|(name, _)| self.tag_order.iter().position(|written| written == *name));
        for (name, value) in tags {
            xml.open("Tag").text("Key", name).text("Value", value).close();
        }
        if let Some(size) = self.larger_than {
            xml.value("ObjectSizeGreaterThan", size);
        }
        if let Some(size) = self.smaller_than {
            xml.value("ObjectSizeLessThan", size);
        }
    }

    /// Returns the number of conditions.
    fn count(&self) -> usize {
        let sizes = [self.larger_than, self.smaller_than].iter().flatten().count();
        self.tags.len() + sizes + usize::from(self.prefix.is_some())
    }

    fn matches(&self, key: &str, head: &ObjectMeta) -> bool {
        key.starts_with(self.prefix.as_deref().unwrap_or_default())
            && self.tags.iter().all(|(name, value)| head.tags.get(name) == Some(value))
            && self.larger_than.is_none_or(|size| head.size > size)
            && self.smaller_than.is_none_or(|size| head.size < size)
    }
}

impl Expiration {
    fn from_xml(element: &Element) -> S3Result<Expiration> {
        let days = parse_positive(element, "Days")?.map(Expiration::Days);
        let date = match element.get("Date") {
            None => None,
            Some(text) => {
                let date = time::parse_iso(text)
                    .ok_or_else(|| malformed("The Date is not a valid ISO 8601 date."))?;
                if date % DAY_MS != 0 {
                    return Err(invalid("The Date must be at midnight UTC."));
                }
                Some(Expiration::From(date))
            }
        };
        let markers = element.get("ExpiredObjectDeleteMarker").filter(|text| *text == "true");
        let markers = markers.map(|_| Expiration::LoneMarkers);
        match (days, date, markers) {
            (Some(expiration), None, None)
            | (None, Some(expiration), None)
            | (None, None, Some(expiration)) => Ok(expiration),
            _ => Err(malformed(
                "An Expiration needs exactly one of Days, Date, ExpiredObjectDeleteMarker.",
            )),
        }
    }
}

impl LifecycleRule {
    fn from_xml(element: &Element) -> S3Result<LifecycleRule> {
        for name in ["Transition", "NoncurrentVersionTransition"] {
            if element.child(name).is_some() {
                return Err(S3Error::not_implemented("transitions to other storage classes"));
            }
        }
        let enabled = match element.get("Status") {
            Some("Enabled") => true,
            Some("Disabled") => false,
            other => {
                return Err(malformed(format!("The Status {other:?} is not Enabled or Disabled.")));
            }
        };
        let (filter, written) = match (element.child("Filter"), element.get_untrimmed("Prefix")) {
            (None, Some(prefix)) => {
                (Filter { prefix: Some(prefix.to_owned()), ..Filter::default() }, FilterForm::Bare)
            }
            (Some(filter), None) => match filter.child("And") {
                Some(and) if filter.children.len() == 1 => {
                    (Filter::from_xml(and)?, FilterForm::And)
                }
                Some(_) => {
                    return Err(malformed(
                        "If a Filter has an And element, all conditions must be inside it.",
                    ));
                }
                None => (Filter::from_xml(filter)?, FilterForm::One),
            },
            _ => return Err(malformed("A rule needs a Filter, which may be empty.")),
        };
        if written == FilterForm::One && filter.count() > 1 {
            return Err(malformed(
                "A Filter with several conditions must wrap them in an And element.",
            ));
        }
        let id = match element.get("ID").filter(|id| !id.is_empty()) {
            Some(id) if id.chars().count() > ID_MAX => {
                return Err(invalid(format!(
                    "The ID of a rule has more than {ID_MAX} characters."
                )));
            }
            Some(id) => id.to_owned(),
            None => hex(&random::<16>()),
        };
        let noncurrent_expiration = match element.child("NoncurrentVersionExpiration") {
            None => None,
            Some(old) => {
                let days = parse_positive(old, "NoncurrentDays")?;
                let days = days.ok_or_else(|| malformed("NoncurrentDays is required."))?;
                let newer = parse_positive(old, "NewerNoncurrentVersions")?.unwrap_or_default();
                if newer > MAX_NEWER_NONCURRENT {
                    let message =
                        format!("NewerNoncurrentVersions must be at most {MAX_NEWER_NONCURRENT}.");
                    return Err(invalid(message));
                }
                Some((days, newer))
            }
        };
        let abort_upload_days = match element.child("AbortIncompleteMultipartUpload") {
            None => None,
            Some(uploads) => {
                let days = parse_positive(uploads, "DaysAfterInitiation")?;
                Some(days.ok_or_else(|| malformed("DaysAfterInitiation is required."))?)
            }
        };
        let expiration = element.child("Expiration");
        let keeps_markers =
            expiration.and_then(|e| e.get("ExpiredObjectDeleteMarker")) == Some("false");
        let expiration = expiration.filter(|e| !keeps_markers || e.children.len() > 1);
        let objects = expiration.map(Expiration::from_xml).transpose()?;
        let rule = LifecycleRule {
            id,
            enabled,
            filter,
            filter_form: written,
            expiration: objects,
            noncurrent_expiration,
            abort_upload_days,
            keeps_markers,
            minimum_size_varies: false,
        };
        rule.check().map(|()| rule)
    }

    fn check(&self) -> S3Result<()> {
        let reject = |message: &str| Err(S3Error::bad_request("InvalidRequest", message));
        if self.expiration.is_none()
            && self.noncurrent_expiration.is_none()
            && self.abort_upload_days.is_none()
            && !self.keeps_markers
        {
            return reject("A rule must have an action.");
        }
        let filters_by_tag_or_size =
            self.filter.count() > usize::from(self.filter.prefix.is_some());
        if filters_by_tag_or_size
            && (self.abort_upload_days.is_some()
                || self.expiration == Some(Expiration::LoneMarkers))
        {
            return reject(
                "A rule for incomplete uploads or delete markers cannot filter by tag or size.",
            );
        }
        Ok(())
    }

    fn write_xml(&self, xml: &mut XmlWriter) {
        xml.open("Rule");
        if self.expiration.is_some() || self.keeps_markers {
            xml.open("Expiration");
            if let Some(expiration) = self.expiration {
                match expiration {
                    Expiration::Days(days) => xml.value("Days", days),
                    Expiration::From(date) => xml.text("Date", &time::iso(date)),
                    Expiration::LoneMarkers => xml.value("ExpiredObjectDeleteMarker", true),
                };
            }
            if self.keeps_markers {
                xml.value("ExpiredObjectDeleteMarker", false);
            }
            xml.close();
        }
        xml.text("ID", &self.id);
        match self.filter_form {
            FilterForm::Bare => self.filter.write_xml(xml),
            FilterForm::One => {
                xml.open("Filter");
                self.filter.write_xml(xml);
                xml.close();
            }
            FilterForm::And => {
                xml.open("Filter").open("And");
                self.filter.write_xml(xml);
                xml.close().close();
            }
        }
        xml.text("Status", if self.enabled { "Enabled" } else { "Disabled" });
        if let Some((days, newer)) = self.noncurrent_expiration {
            xml.open("NoncurrentVersionExpiration").value("NoncurrentDays", days);
            if newer > 0 {
                xml.value("NewerNoncurrentVersions", newer);
            }
            xml.close();
        }
        if let Some(days) = self.abort_upload_days {
            xml.open("AbortIncompleteMultipartUpload").value("DaysAfterInitiation", days).close();
        }
        xml.close();
    }

    /// Creates a rule that aborts incomplete uploads after `days`.
    pub fn abort_uploads(id: &str, days: u32) -> LifecycleRule {
        LifecycleRule {
            id: id.into(),
            enabled: true,
            filter: Filter { prefix: Some(String::new()), ..Filter::default() },
            filter_form: FilterForm::One,
            expiration: None,
            noncurrent_expiration: None,
            abort_upload_days: Some(days),
            keeps_markers: false,
            minimum_size_varies: false,
        }
    }

    /// Returns the rule's key prefix.
    pub fn prefix(&self) -> &str {
        self.filter.prefix.as_deref().unwrap_or_default()
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns when a current version expires, if the rule applies to it.
    fn expires_at(&self, key: &str, head: &ObjectMeta) -> Option<u64> {
        let expiry = match self.expiration? {
            Expiration::Days(days) => days_after(head.modified, days),
            Expiration::From(date) => date,
            Expiration::LoneMarkers => return None,
        };
        (!head.is_delete_marker && self.filter.matches(key, head)).then_some(expiry)
    }

    /// Returns whether a current version has expired.
    pub fn expires_object(&self, key: &str, head: &ObjectMeta, now: u64) -> bool {
        self.expires_at(key, head).is_some_and(|end| end <= now)
    }

    /// Returns whether a delete marker has expired, provided that it has no other versions.
    pub fn expires_marker(&self, key: &str, head: &ObjectMeta, now: u64) -> bool {
        let due = match self.expiration {
            Some(Expiration::Days(days)) => is_past(head.modified, days, now),
            Some(Expiration::LoneMarkers) => true,
            Some(Expiration::From(_)) | None => false,
        };
        due && head.is_delete_marker && self.filter.matches(key, head)
    }

    /// Returns whether a noncurrent version has expired, given when it was replaced and the number
    /// of newer noncurrent versions.
    pub fn expires_noncurrent(
        &self,
        key: &str,
        head: &ObjectMeta,
        replaced_at: u64,
        newer_versions: u32,
        now: u64,
    ) -> bool {
        let due = |(days, stay)| is_past(replaced_at, days, now) && newer_versions >= stay;
        self.noncurrent_expiration.is_some_and(due) && self.filter.matches(key, head)
    }

    /// Returns whether an incomplete upload has expired.
    pub fn expires_upload(&self, key: &str, started: u64, now: u64) -> bool {
        self.abort_upload_days.is_some_and(|days| is_past(started, days, now))
            && key.starts_with(self.prefix())
    }
}

/// Adds `days` and rounds up to midnight UTC.
fn days_after(since: u64, days: u32) -> u64 {
    let end = since.saturating_add(u64::from(days) * DAY_MS);
    end.div_ceil(DAY_MS).saturating_mul(DAY_MS)
}

/// Returns whether `days` have passed, rounded up to midnight UTC.
fn is_past(since: u64, days: u32, now: u64) -> bool {
    days_after(since, days) <= now
}

/// Sets `x-amz-expiration` to the object's earliest expiry and its rule.
pub async fn set_expiration_header(
    call: &S3Request,
    head: &ObjectMeta,
    headers: &mut HeaderMap,
) -> S3Result<()> {
    let rules = load_rules(&call.ctx, &call.bucket).await?;
    let expirations = rules.iter().filter(|rule| rule.enabled);
    let expirations =
        expirations.filter_map(|rule| Some((rule.expires_at(&call.key, head)?, rule)));
    if let Some((end, rule)) = expirations.min_by_key(|(end, _)| *end) {
        let date = time::http(end);
        let id = encode(&rule.id);
        set_header(
            headers,
            "x-amz-expiration",
            &format!("expiry-date=\"{date}\", rule-id=\"{id}\""),
        );
    }
    Ok(())
}

/// Reads a bucket's lifecycle rules.
pub async fn load_rules(ctx: &StoreContext, bucket: &str) -> S3Result<Vec<LifecycleRule>> {
    Ok(bucket_config::read(ctx, bucket, SETTING).await?.unwrap_or_default())
}

/// PutBucketLifecycleConfiguration.
pub async fn put(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let request = read_xml_body(call, body, verified, "LifecycleConfiguration").await?;
    let rules = request.children.iter().filter(|child| child.name == "Rule");
    let count = rules.clone().count();
    if count == 0 || count > RULES_MAX {
        return Err(malformed(format!(
            "The configuration has {count} rules; expected 1 to {RULES_MAX}."
        )));
    }
    let mut rules = rules.map(LifecycleRule::from_xml).collect::<S3Result<Vec<_>>>()?;
    let size = call.header(MINIMUM_SIZE_HEADER).unwrap_or(MINIMUM_SIZES[0]);
    if !MINIMUM_SIZES.contains(&size) {
        return Err(invalid(format!("{MINIMUM_SIZE_HEADER} must be one of {MINIMUM_SIZES:?}.")));
    }
    rules.iter_mut().for_each(|rule| rule.minimum_size_varies = size == MINIMUM_SIZES[1]);
    let ids: BTreeSet<&str> = rules.iter().map(|rule| rule.id.as_str()).collect();
    if ids.len() < count {
        return Err(invalid("Two rules have the same ID."));
    }
    bucket_config::write(call, SETTING, &rules).await?;
    Ok(with_minimum_size(Response::new(Body::empty()), &rules))
}

fn with_minimum_size(mut response: Response<Body>, rules: &[LifecycleRule]) -> Response<Body> {
    let varies = rules.iter().any(|rule| rule.minimum_size_varies);
    set_header(response.headers_mut(), MINIMUM_SIZE_HEADER, MINIMUM_SIZES[usize::from(varies)]);
    response
}

/// GetBucketLifecycleConfiguration.
pub async fn get(call: &S3Request) -> S3Result<Response<Body>> {
    let rules: Vec<LifecycleRule> =
        bucket_config::require(call, SETTING, "NoSuchLifecycleConfiguration").await?;
    let mut xml = XmlWriter::new("LifecycleConfiguration");
    rules.iter().for_each(|rule| rule.write_xml(&mut xml));
    Ok(with_minimum_size(xml_response(xml), &rules))
}

/// DeleteBucketLifecycle.
pub async fn delete(call: &S3Request) -> S3Result<Response<Body>> {
    bucket_config::remove(call, SETTING).await
}

#[cfg(test)]
#[path = "lifecycle_tests.rs"]
mod tests;
