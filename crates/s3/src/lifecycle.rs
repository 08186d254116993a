//! Bucket lifecycle rules, which `expire.rs` enforces.

use crate::blob_id::{hex, random};
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::Head;
use crate::objects::set as set_header;
use crate::query::encode;
use crate::router::{Call, xml_answer};
use crate::settings::{self, document};
use crate::sign::Checked;
use crate::tags::{Tags, pair};
use crate::time::{self, DAY_MS};
use crate::xml::{Element, Xml};
use http::{HeaderMap, Response};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_http::Body;

/// S3's limits on rules per bucket, ID length and retained noncurrent versions.
const RULES_MAX: usize = 1_000;
const ID_MAX: usize = 255;
const NEWER_MAX: u32 = 100;
/// The name of the setting.
pub const SETTING: &str = "lifecycle";

/// A rule's filter. All conditions must match.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Filter {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(default, skip_serializing_if = "Tags::is_empty")]
    tags: Tags,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    larger_than: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    smaller_than: Option<u64>,
}

/// The filter's original XML form, preserved because clients compare it with what they sent.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Written {
    /// A `Prefix` without a `Filter` element.
    Bare,
    /// A `Filter` with at most one condition.
    One,
    /// A `Filter` with `And`.
    And,
}

/// An expiration action.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum When {
    /// Expire this many days after the write.
    Days(u32),
    /// Expire from this date on (Unix ms).
    From(u64),
    /// Remove delete markers that have no other versions.
    LoneMarkers,
}

/// A lifecycle rule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rule {
    id: String,
    on: bool,
    filter: Filter,
    written: Written,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    objects: Option<When>,
    /// `NoncurrentDays` and `NewerNoncurrentVersions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    old: Option<(u32, u32)>,
    /// `DaysAfterInitiation` for aborting incomplete uploads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    uploads: Option<u32>,
}

fn malformed(why: impl Into<String>) -> Refused {
    Refused::bad("MalformedXML", why)
}

fn invalid(why: impl Into<String>) -> Refused {
    Refused::bad("InvalidArgument", why)
}

/// Parses a positive number of days or versions.
fn number(element: &Element, name: &str) -> Outcome<Option<u32>> {
    let Some(text) = element.get(name) else { return Ok(None) };
    let number = text.parse::<i64>().map_err(|_| malformed(format!("{name} is no number.")))?;
    let number = i32::try_from(number).ok().filter(|number| *number > 0);
    let number = number.ok_or_else(|| invalid(format!("{name} is {text}, not from 1 on.")))?;
    Ok(Some(number.unsigned_abs()))
}

impl Filter {
    fn read(element: &Element) -> Outcome<Filter> {
        let bytes = |name: &str| {
            let text = element.get(name);
            let number = text.map(|text| text.parse::<u64>());
            number.transpose().map_err(|_| malformed(format!("{name} is no number of bytes.")))
        };
        let tags = element.children.iter().filter(|child| child.name == "Tag");
        let tags = tags.map(|tag| pair(tag).ok_or_else(|| malformed("A Tag needs Key and Value.")));
        let tags: Vec<(String, String)> = tags.collect::<Outcome<_>>()?;
        let count = tags.len();
        let tags = Tags::from_iter(tags);
        if tags.len() < count {
            return Err(invalid("A filter names the same tag twice."));
        }
        Ok(Filter {
            prefix: element.exact("Prefix").map(str::to_owned),
            tags,
            larger_than: bytes("ObjectSizeGreaterThan")?,
            smaller_than: bytes("ObjectSizeLessThan")?,
        })
    }

    fn write(&self, xml: &mut Xml) {
        if let Some(prefix) = &self.prefix {
            xml.text("Prefix", prefix);
        }
        for (name, value) in &self.tags {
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

    fn fits(&self, key: &str, head: &Head) -> bool {
        key.starts_with(self.prefix.as_deref().unwrap_or_default())
            && self.tags.iter().all(|(name, value)| head.tags.get(name) == Some(value))
            && self.larger_than.is_none_or(|size| head.size > size)
            && self.smaller_than.is_none_or(|size| head.size < size)
    }
}

impl When {
    fn read(element: &Element) -> Outcome<When> {
        let days = number(element, "Days")?.map(When::Days);
        let date = match element.get("Date") {
            None => None,
            Some(text) => {
                let date = time::of_iso(text).ok_or_else(|| malformed("The Date is none."))?;
                if date % DAY_MS != 0 {
                    return Err(invalid("The Date is not at midnight, UTC."));
                }
                Some(When::From(date))
            }
        };
        let markers = element.get("ExpiredObjectDeleteMarker").filter(|text| *text == "true");
        let markers = markers.map(|_| When::LoneMarkers);
        match (days, date, markers) {
            (Some(when), None, None) | (None, Some(when), None) | (None, None, Some(when)) => {
                Ok(when)
            }
            _ => Err(malformed("An Expiration has one of Days, Date, ExpiredObjectDeleteMarker.")),
        }
    }
}

impl Rule {
    fn read(element: &Element) -> Outcome<Rule> {
        for name in ["Transition", "NoncurrentVersionTransition"] {
            if element.child(name).is_some() {
                return Err(Refused::not_built("other storage classes, which a Transition needs"));
            }
        }
        let on = match element.get("Status") {
            Some("Enabled") => true,
            Some("Disabled") => false,
            other => {
                return Err(malformed(format!("The Status {other:?} is not Enabled or Disabled.")));
            }
        };
        let (filter, written) = match (element.child("Filter"), element.exact("Prefix")) {
            (None, Some(prefix)) => {
                (Filter { prefix: Some(prefix.to_owned()), ..Filter::default() }, Written::Bare)
            }
            (Some(filter), None) => match filter.child("And") {
                Some(and) if filter.children.len() == 1 => (Filter::read(and)?, Written::And),
                Some(_) => return Err(malformed("Beside And there is something in a Filter.")),
                None => (Filter::read(filter)?, Written::One),
            },
            _ => return Err(malformed("A rule needs a Filter, which may be empty.")),
        };
        if written == Written::One && filter.count() > 1 {
            return Err(malformed("A Filter with several conditions needs And."));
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
        let old = match element.child("NoncurrentVersionExpiration") {
            None => None,
            Some(old) => {
                let days = number(old, "NoncurrentDays")?;
                let days = days.ok_or_else(|| malformed("There are no NoncurrentDays."))?;
                let newer = number(old, "NewerNoncurrentVersions")?.unwrap_or_default();
                if newer > NEWER_MAX {
                    let message = format!("NewerNoncurrentVersions is more than {NEWER_MAX}.");
                    return Err(invalid(message));
                }
                Some((days, newer))
            }
        };
        let uploads = match element.child("AbortIncompleteMultipartUpload") {
            None => None,
            Some(uploads) => {
                let days = number(uploads, "DaysAfterInitiation")?;
                Some(days.ok_or_else(|| malformed("There are no DaysAfterInitiation."))?)
            }
        };
        let objects = element.child("Expiration").map(When::read).transpose()?;
        let rule = Rule { id, on, filter, written, objects, old, uploads };
        rule.check().map(|()| rule)
    }

    fn check(&self) -> Outcome<()> {
        let refused = |message: &str| Err(Refused::bad("InvalidRequest", message));
        if self.objects.is_none() && self.old.is_none() && self.uploads.is_none() {
            return refused("A rule must have an action.");
        }
        let of_objects = self.filter.count() > usize::from(self.filter.prefix.is_some());
        if of_objects && (self.uploads.is_some() || self.objects == Some(When::LoneMarkers)) {
            return refused("Uploads and delete markers have no tags and no size to go by.");
        }
        Ok(())
    }

    fn write(&self, xml: &mut Xml) {
        xml.open("Rule");
        match &self.objects {
            Some(When::Days(days)) => {
                xml.open("Expiration").value("Days", days).close();
            }
            Some(When::From(date)) => {
                xml.open("Expiration").text("Date", &time::iso(*date)).close();
            }
            Some(When::LoneMarkers) => {
                xml.open("Expiration").value("ExpiredObjectDeleteMarker", true).close();
            }
            None => {}
        }
        xml.text("ID", &self.id);
        match self.written {
            Written::Bare => self.filter.write(xml),
            Written::One => {
                xml.open("Filter");
                self.filter.write(xml);
                xml.close();
            }
            Written::And => {
                xml.open("Filter").open("And");
                self.filter.write(xml);
                xml.close().close();
            }
        }
        xml.text("Status", if self.on { "Enabled" } else { "Disabled" });
        if let Some((days, newer)) = self.old {
            xml.open("NoncurrentVersionExpiration").value("NoncurrentDays", days);
            if newer > 0 {
                xml.value("NewerNoncurrentVersions", newer);
            }
            xml.close();
        }
        if let Some(days) = self.uploads {
            xml.open("AbortIncompleteMultipartUpload").value("DaysAfterInitiation", days).close();
        }
        xml.close();
    }

    /// Creates a rule that aborts incomplete uploads after `days`.
    pub fn of_uploads(id: &str, days: u32) -> Rule {
        Rule {
            id: id.into(),
            on: true,
            filter: Filter { prefix: Some(String::new()), ..Filter::default() },
            written: Written::One,
            objects: None,
            old: None,
            uploads: Some(days),
        }
    }

    /// Returns the rule's key prefix.
    pub fn prefix(&self) -> &str {
        self.filter.prefix.as_deref().unwrap_or_default()
    }

    pub fn is_on(&self) -> bool {
        self.on
    }

    /// Returns when a current version expires, if the rule applies to it.
    fn end(&self, key: &str, head: &Head) -> Option<u64> {
        let end = match self.objects? {
            When::Days(days) => days_after(head.modified, days),
            When::From(date) => date,
            When::LoneMarkers => return None,
        };
        (!head.marker && self.filter.fits(key, head)).then_some(end)
    }

    /// Returns whether a current version has expired.
    pub fn ends_object(&self, key: &str, head: &Head, now: u64) -> bool {
        self.end(key, head).is_some_and(|end| end <= now)
    }

    /// Returns whether a delete marker has expired, provided that it has no other versions.
    pub fn ends_marker(&self, key: &str, head: &Head, now: u64) -> bool {
        let due = match self.objects {
            Some(When::Days(days)) => is_past(head.modified, days, now),
            Some(When::LoneMarkers) => true,
            Some(When::From(_)) | None => false,
        };
        due && head.marker && self.filter.fits(key, head)
    }

    /// Returns whether a noncurrent version has expired, given when it was replaced and the number
    /// of newer noncurrent versions.
    pub fn ends_old(&self, key: &str, head: &Head, replaced: u64, newer: u32, now: u64) -> bool {
        let due = |(days, stay)| is_past(replaced, days, now) && newer >= stay;
        self.old.is_some_and(due) && self.filter.fits(key, head)
    }

    /// Returns whether an incomplete upload has expired.
    pub fn ends_upload(&self, key: &str, started: u64, now: u64) -> bool {
        self.uploads.is_some_and(|days| is_past(started, days, now))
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
pub async fn tell(call: &Call, head: &Head, headers: &mut HeaderMap) -> Outcome<()> {
    let rules = rules(&call.hub, &call.bucket).await?;
    let ends = rules.iter().filter(|rule| rule.on);
    let ends = ends.filter_map(|rule| Some((rule.end(&call.key, head)?, rule)));
    if let Some((end, rule)) = ends.min_by_key(|(end, _)| *end) {
        let (date, id) = (time::http(end), encode(&rule.id));
        set_header(
            headers,
            "x-amz-expiration",
            &format!("expiry-date=\"{date}\", rule-id=\"{id}\""),
        );
    }
    Ok(())
}

/// Reads a bucket's lifecycle rules.
pub async fn rules(hub: &Hub, bucket: &str) -> Outcome<Vec<Rule>> {
    Ok(settings::read(hub, bucket, SETTING).await?.unwrap_or_default())
}

/// PutBucketLifecycleConfiguration.
pub async fn set(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let request = document(call, body, checked, "LifecycleConfiguration").await?;
    let rules = request.children.iter().filter(|child| child.name == "Rule");
    let count = rules.clone().count();
    if count == 0 || count > RULES_MAX {
        return Err(malformed(format!("There are {count} rules, not 1 to {RULES_MAX}.")));
    }
    let rules = rules.map(Rule::read).collect::<Outcome<Vec<_>>>()?;
    let ids: BTreeSet<&str> = rules.iter().map(|rule| rule.id.as_str()).collect();
    if ids.len() < count {
        return Err(invalid("Two rules have the same ID."));
    }
    settings::write(call, SETTING, &rules).await?;
    Ok(Response::new(Body::empty()))
}

/// GetBucketLifecycleConfiguration.
pub async fn get(call: &Call) -> Outcome<Response<Body>> {
    let rules: Vec<Rule> = settings::need(call, SETTING, "NoSuchLifecycleConfiguration").await?;
    let mut xml = Xml::new("LifecycleConfiguration");
    rules.iter().for_each(|rule| rule.write(&mut xml));
    Ok(xml_answer(xml))
}

/// DeleteBucketLifecycle.
pub async fn remove(call: &Call) -> Outcome<Response<Body>> {
    settings::remove(call, SETTING).await
}

#[cfg(test)]
#[path = "lifecycle_tests.rs"]
mod tests;
