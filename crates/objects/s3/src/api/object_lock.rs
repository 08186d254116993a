//! S3 Object Lock: retention periods and legal holds.
//!
//! **Invariant**: the transaction that deletes a version also checks its lock, so a concurrently
//! set lock is never missed.

use crate::api::bucket_config::{read_xml_body, update_bucket};
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::{Element, XmlWriter};
use crate::auth::sigv4::VerifiedSignature;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use crate::metadata::keyspace::{
    BucketRecord, LockState, ObjectLockConfig, ObjectMeta, Retention, RetentionMode,
    RetentionPeriod, VersioningState,
};
use crate::metadata::versioning::{require_version, update_version};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use synod_formats::DAY_MS;
use synod_http::Body;

/// S3's limits on a bucket's default retention.
const DAYS_MAX: u32 = 36_500;
const YEARS_MAX: u32 = 100;
pub const MODE_HEADER: &str = "x-amz-object-lock-mode";
pub const RETAIN_UNTIL_HEADER: &str = "x-amz-object-lock-retain-until-date";
pub const LEGAL_HOLD_HEADER: &str = "x-amz-object-lock-legal-hold";

impl RetentionMode {
    fn parse(text: &str) -> Option<RetentionMode> {
        [RetentionMode::Governance, RetentionMode::Compliance]
            .into_iter()
            .find(|mode| mode.as_str() == text)
    }

    fn as_str(self) -> &'static str {
        match self {
            RetentionMode::Governance => "GOVERNANCE",
            RetentionMode::Compliance => "COMPLIANCE",
        }
    }
}

impl ObjectLockConfig {
    /// Returns the default retention for a version written at `now`.
    pub fn default_retention(&self, now: u64) -> Option<Retention> {
        let (mode, period) = self.default?;
        let until = match period {
            RetentionPeriod::Days(days) => now + u64::from(days) * DAY_MS,
            RetentionPeriod::Years(years) => synod_formats::years_after(now, u64::from(years)),
        };
        Some(Retention { mode, until })
    }
}

fn hold_status(hold: bool) -> &'static str {
    if hold { "ON" } else { "OFF" }
}

fn parse_hold(text: &str) -> Option<bool> {
    [true, false].into_iter().find(|hold| hold_status(*hold) == text)
}

/// Parses the Object Lock headers for a new object.
pub fn from_headers(headers: &HeaderMap, bucket: &BucketRecord) -> S3Result<LockState> {
    let text = |name: &str| headers.get(name).map(|text| text.to_str().unwrap_or_default());
    let invalid = |message: String| S3Error::bad_request("InvalidArgument", message);
    let retention = match (text(MODE_HEADER), text(RETAIN_UNTIL_HEADER)) {
        (None, None) => None,
        (Some(mode), Some(until)) => Some(parse_retention(mode, until).map_err(invalid)?),
        _ => {
            return Err(invalid(format!(
                "{MODE_HEADER} and {RETAIN_UNTIL_HEADER} must be specified together."
            )));
        }
    };
    let hold = text(LEGAL_HOLD_HEADER).map(|text| {
        parse_hold(text)
            .ok_or_else(|| invalid(format!("{LEGAL_HOLD_HEADER} is {text:?}, not ON or OFF.")))
    });
    let lock_state = LockState { retention, hold: hold.transpose()? };
    if lock_state != LockState::default() {
        require_lock(bucket)?;
    }
    Ok(lock_state)
}

fn parse_retention(mode: &str, until: &str) -> Result<Retention, String> {
    let parsed_mode = RetentionMode::parse(mode)
        .ok_or(format!("The mode is {mode:?}, not GOVERNANCE or COMPLIANCE."));
    let until_ms = synod_formats::parse_timestamp(until)
        .ok_or(format!("Invalid date {until:?}: expected the form 2030-01-31T00:00:00Z."))?;
    if until_ms > synod_clock::now_ms() {
        Ok(Retention { mode: parsed_mode?, until: until_ms })
    } else {
        Err(format!("{until} is not in the future."))
    }
}

fn require_lock(bucket: &BucketRecord) -> S3Result<()> {
    match bucket.lock {
        Some(_) => Ok(()),
        None => Err(S3Error::bad_request(
            "InvalidRequest",
            "Object lock is not enabled for the bucket.",
        )),
    }
}

/// Sets a version's Object Lock response headers.
pub fn set_headers(headers: &mut HeaderMap, lock_state: &LockState) {
    if let Some(retention) = lock_state.retention {
        headers.insert(MODE_HEADER, HeaderValue::from_static(retention.mode.as_str()));
        if let Ok(until) = synod_formats::format_timestamp_ms(retention.until).parse() {
            headers.insert(RETAIN_UNTIL_HEADER, until);
        }
    }
    if let Some(hold) = lock_state.hold {
        headers.insert(LEGAL_HOLD_HEADER, HeaderValue::from_static(hold_status(hold)));
    }
}

/// Returns whether the request bypasses governance retention, which requires root.
pub fn bypasses_governance(call: &S3Request) -> S3Result<bool> {
    let requested = call.header("x-amz-bypass-governance-retention");
    let requested = requested.is_some_and(|text| text.eq_ignore_ascii_case("true"));
    if requested && !call.requester.is_root(&call.ctx) {
        let message = "Only root can bypass governance retention.";
        return Err(S3Error::denied("AccessDenied", message));
    }
    Ok(requested)
}

/// Rejects the deletion of a locked version.
pub fn check_deletable(head: &ObjectMeta, bypass: bool, now: u64) -> S3Result<()> {
    let reason = match head.lock {
        LockState { hold: Some(true), .. } => "by a legal hold".to_owned(),
        LockState { retention: Some(Retention { mode, until }), .. }
            if until > now && !(bypass && mode == RetentionMode::Governance) =>
        {
            format!("until {} ({})", synod_formats::format_timestamp_ms(until), mode.as_str())
        }
        _ => return Ok(()),
    };
    let message = format!("The version {:?} is locked {reason}.", head.version());
    Err(S3Error::denied("AccessDenied", message))
}

/// PutObjectLockConfiguration.
pub async fn put_config(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let request = read_xml_body(call, body, verified, "ObjectLockConfiguration").await?;
    let malformed = |reason: &str| S3Error::bad_request("MalformedXML", reason);
    if request.get("ObjectLockEnabled") != Some("Enabled") {
        return Err(malformed("ObjectLockEnabled must be set to Enabled."));
    }
    let default = match request.child("Rule") {
        None => None,
        Some(rule) => {
            let default_retention = rule.child("DefaultRetention");
            Some(parse_default_retention(
                default_retention.ok_or_else(|| malformed("The Rule has no DefaultRetention."))?,
            )?)
        }
    };
    let set = |bucket: &mut BucketRecord| {
        if bucket.versioning != Some(VersioningState::Enabled) {
            let message = "Object lock requires versioning to be enabled.";
            return Err(S3Error::new(StatusCode::CONFLICT, "InvalidBucketState", message));
        }
        bucket.lock = Some(ObjectLockConfig { default });
        Ok(())
    };
    update_bucket(call, set).await?;
    Ok(Response::new(Body::empty()))
}

fn parse_default_retention(element: &Element) -> S3Result<(RetentionMode, RetentionPeriod)> {
    let malformed = |reason: &str| S3Error::bad_request("MalformedXML", reason);
    let mode = element.get("Mode").and_then(RetentionMode::parse);
    let mode = mode.ok_or_else(|| malformed("The Mode is not GOVERNANCE or COMPLIANCE."))?;
    let (text, limit) = match (element.get("Days"), element.get("Years")) {
        (Some(days), None) => (days, DAYS_MAX),
        (None, Some(years)) => (years, YEARS_MAX),
        _ => return Err(malformed("Specify either Days or Years.")),
    };
    let number = text.parse::<i64>().map_err(|_| malformed("Days or Years must be a number."))?;
    let number = u32::try_from(number).ok().filter(|number| (1..=limit).contains(number));
    let number = number.ok_or_else(|| {
        S3Error::bad_request(
            "InvalidRetentionPeriod",
            format!("The retention period {text} must be from 1 to {limit}."),
        )
    })?;
    let period = if limit == DAYS_MAX {
        RetentionPeriod::Days(number)
    } else {
        RetentionPeriod::Years(number)
    };
    Ok((mode, period))
}

/// GetObjectLockConfiguration.
pub async fn get_config(call: &S3Request) -> S3Result<Response<Body>> {
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    let lock = bucket.lock.ok_or_else(|| {
        let message = format!("Object lock is not enabled for the bucket {:?}.", call.bucket);
        S3Error::new(StatusCode::NOT_FOUND, "ObjectLockConfigurationNotFoundError", message)
    })?;
    let mut xml = XmlWriter::new("ObjectLockConfiguration");
    xml.text("ObjectLockEnabled", "Enabled");
    if let Some((mode, period)) = lock.default {
        xml.open("Rule").open("DefaultRetention").text("Mode", mode.as_str());
        match period {
            RetentionPeriod::Days(days) => xml.value("Days", days),
            RetentionPeriod::Years(years) => xml.value("Years", years),
        };
    }
    Ok(xml_response(xml))
}

/// PutObjectRetention.
pub async fn put_retention(call: &S3Request, request: &Element) -> S3Result<Response<Body>> {
    let new = match (request.get("Mode"), request.get("RetainUntilDate")) {
        (None, None) => None,
        (Some(mode), Some(until)) if RetentionMode::parse(mode).is_some() => {
            let new = parse_retention(mode, until);
            Some(new.map_err(|message| S3Error::bad_request("InvalidArgument", message))?)
        }
        _ => {
            let message = "A Mode (GOVERNANCE or COMPLIANCE) and a RetainUntilDate are required.";
            return Err(S3Error::bad_request("MalformedXML", message));
        }
    };
    let bypass = bypasses_governance(call)?;
    require_lock(&require_bucket(&call.ctx, &call.bucket).await?)?;
    let set = |head: &mut ObjectMeta| {
        let is_extended =
            |old: Retention| new.is_some_and(|n| n.mode == old.mode && n.until >= old.until);
        if head.lock.retention.is_some_and(|old| !is_extended(old)) {
            // Shortening the retention or changing its mode counts as removing it.
            let lock_state = LockState { hold: None, ..head.lock };
            check_deletable(
                &ObjectMeta { lock: lock_state, ..head.clone() },
                bypass,
                synod_clock::now_ms(),
            )?;
        }
        head.lock.retention = new;
        Ok(())
    };
    update_version(call, set).await
}

fn not_configured(call: &S3Request, subject: &str) -> S3Error {
    let message = format!("The object {:?} has no {subject}.", call.key);
    S3Error::new(StatusCode::NOT_FOUND, "NoSuchObjectLockConfiguration", message)
}

async fn load_lock_state(call: &S3Request) -> S3Result<LockState> {
    require_lock(&require_bucket(&call.ctx, &call.bucket).await?)?;
    let found = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?;
    Ok(found.head.lock)
}

/// GetObjectRetention.
pub async fn get_retention(call: &S3Request) -> S3Result<Response<Body>> {
    let retention =
        load_lock_state(call).await?.retention.ok_or_else(|| not_configured(call, "retention"))?;
    let mut xml = XmlWriter::new("Retention");
    xml.text("Mode", retention.mode.as_str());
    xml.text("RetainUntilDate", &synod_formats::format_timestamp_ms(retention.until));
    Ok(xml_response(xml))
}

/// PutObjectLegalHold.
pub async fn put_legal_hold(call: &S3Request, request: &Element) -> S3Result<Response<Body>> {
    let hold = request.get("Status").and_then(parse_hold);
    let hold =
        hold.ok_or_else(|| S3Error::bad_request("MalformedXML", "The Status is not ON or OFF."))?;
    require_lock(&require_bucket(&call.ctx, &call.bucket).await?)?;
    let set = |head: &mut ObjectMeta| {
        head.lock.hold = Some(hold);
        Ok(())
    };
    update_version(call, set).await
}

/// GetObjectLegalHold.
pub async fn get_legal_hold(call: &S3Request) -> S3Result<Response<Body>> {
    let hold =
        load_lock_state(call).await?.hold.ok_or_else(|| not_configured(call, "legal hold"))?;
    let mut xml = XmlWriter::new("LegalHold");
    xml.text("Status", hold_status(hold));
    Ok(xml_response(xml))
}

#[cfg(test)]
#[path = "object_lock_tests.rs"]
mod tests;
