//! S3 Object Lock: retention periods and legal holds.
//!
//! **Invariant**: the transaction that deletes a version also checks its lock, so a concurrently
//! set lock is never missed.

use crate::error::{Outcome, Refused};
use crate::history::{alter, need_version};
use crate::keyspace::{Bucket, Head, Kept, Lock, Mode, Period, Retention, Versions};
use crate::publish::need_bucket;
use crate::router::{Call, xml_answer};
use crate::settings::{change_bucket, document};
use crate::sign::Checked;
use crate::time::{self, DAY_MS};
use crate::xml::{Element, Xml};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use synod_http::Body;

/// S3's limits on a bucket's default retention.
const DAYS_MAX: u32 = 36_500;
const YEARS_MAX: u32 = 100;
pub const MODE: &str = "x-amz-object-lock-mode";
pub const UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub const HOLD: &str = "x-amz-object-lock-legal-hold";

impl Mode {
    fn read(text: &str) -> Option<Mode> {
        [Mode::Governance, Mode::Compliance].into_iter().find(|mode| mode.text() == text)
    }

    fn text(self) -> &'static str {
        match self {
            Mode::Governance => "GOVERNANCE",
            Mode::Compliance => "COMPLIANCE",
        }
    }
}

impl Lock {
    /// Returns the default retention for a version written at `now`.
    pub fn of_new(&self, now: u64) -> Option<Retention> {
        let (mode, period) = self.default?;
        let until = match period {
            Period::Days(days) => now + u64::from(days) * DAY_MS,
            Period::Years(years) => time::years_after(now, u64::from(years)),
        };
        Some(Retention { mode, until })
    }
}

fn on(hold: bool) -> &'static str {
    if hold { "ON" } else { "OFF" }
}

fn read_hold(text: &str) -> Option<bool> {
    [true, false].into_iter().find(|hold| on(*hold) == text)
}

/// Parses the Object Lock headers for a new object.
pub fn of_headers(headers: &HeaderMap, bucket: &Bucket) -> Outcome<Kept> {
    let text = |name: &str| headers.get(name).map(|text| text.to_str().unwrap_or_default());
    let invalid = |message: String| Refused::bad("InvalidArgument", message);
    let retention = match (text(MODE), text(UNTIL)) {
        (None, None) => None,
        (Some(mode), Some(until)) => Some(retention(mode, until).map_err(invalid)?),
        _ => return Err(invalid(format!("{MODE} and {UNTIL} must come together."))),
    };
    let hold = text(HOLD).map(|text| {
        read_hold(text).ok_or_else(|| invalid(format!("{HOLD} is {text:?}, not ON or OFF.")))
    });
    let kept = Kept { retention, hold: hold.transpose()? };
    if kept != Kept::default() {
        need_lock(bucket)?;
    }
    Ok(kept)
}

fn retention(mode: &str, until: &str) -> Result<Retention, String> {
    let read =
        Mode::read(mode).ok_or(format!("The mode is {mode:?}, not GOVERNANCE or COMPLIANCE."));
    let at = time::of_iso(until).ok_or(format!("{until:?} is no date as 2030-01-31T00:00:00Z."))?;
    match at > time::now() {
        true => Ok(Retention { mode: read?, until: at }),
        false => Err(format!("{until} is not in the future.")),
    }
}

fn need_lock(bucket: &Bucket) -> Outcome<()> {
    match bucket.lock {
        Some(_) => Ok(()),
        None => Err(Refused::bad("InvalidRequest", "The bucket has no object lock.")),
    }
}

/// Sets a version's Object Lock response headers.
pub fn tell(headers: &mut HeaderMap, kept: &Kept) {
    if let Some(retention) = kept.retention {
        headers.insert(MODE, HeaderValue::from_static(retention.mode.text()));
        if let Ok(until) = time::iso(retention.until).parse() {
            headers.insert(UNTIL, until);
        }
    }
    if let Some(hold) = kept.hold {
        headers.insert(HOLD, HeaderValue::from_static(on(hold)));
    }
}

/// Returns whether the request bypasses governance retention, which requires root.
pub fn passes(call: &Call) -> Outcome<bool> {
    let asked = call.header("x-amz-bypass-governance-retention");
    let asked = asked.is_some_and(|text| text.eq_ignore_ascii_case("true"));
    if asked && !call.who.is_root(&call.hub) {
        let message = "Only who may do everything can remove what is kept in governance mode.";
        return Err(Refused::denied("AccessDenied", message));
    }
    Ok(asked)
}

/// Rejects the deletion of a locked version.
pub fn check(head: &Head, passes: bool, now: u64) -> Outcome<()> {
    let why = match head.kept {
        Kept { hold: Some(true), .. } => "while there is a legal hold on it".to_owned(),
        Kept { retention: Some(Retention { mode, until }), .. }
            if until > now && !(passes && mode == Mode::Governance) =>
        {
            format!("until {} ({})", time::iso(until), mode.text())
        }
        _ => return Ok(()),
    };
    let message = format!("The version {:?} is kept {why}.", head.version());
    Err(Refused::denied("AccessDenied", message))
}

/// PutObjectLockConfiguration.
pub async fn set(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let request = document(call, body, checked, "ObjectLockConfiguration").await?;
    let malformed = |why: &str| Refused::bad("MalformedXML", why);
    if request.get("ObjectLockEnabled") != Some("Enabled") {
        return Err(malformed("ObjectLockEnabled is not Enabled."));
    }
    let default = match request.child("Rule") {
        None => None,
        Some(rule) => {
            let of_new = rule.child("DefaultRetention");
            Some(default(of_new.ok_or_else(|| malformed("The Rule has no DefaultRetention."))?)?)
        }
    };
    let set = |bucket: &mut Bucket| {
        if bucket.versions != Some(Versions::Enabled) {
            let message = "Object lock needs a bucket that keeps versions.";
            return Err(Refused::new(StatusCode::CONFLICT, "InvalidBucketState", message));
        }
        bucket.lock = Some(Lock { default });
        Ok(())
    };
    change_bucket(call, set).await?;
    Ok(Response::new(Body::empty()))
}

fn default(element: &Element) -> Outcome<(Mode, Period)> {
    let malformed = |why: &str| Refused::bad("MalformedXML", why);
    let mode = element.get("Mode").and_then(Mode::read);
    let mode = mode.ok_or_else(|| malformed("The Mode is not GOVERNANCE or COMPLIANCE."))?;
    let (text, most) = match (element.get("Days"), element.get("Years")) {
        (Some(days), None) => (days, DAYS_MAX),
        (None, Some(years)) => (years, YEARS_MAX),
        _ => return Err(malformed("There must be Days or Years.")),
    };
    let number = text.parse::<i64>().map_err(|_| malformed("Days or Years are no number."))?;
    let number = u32::try_from(number).ok().filter(|number| (1..=most).contains(number));
    let number = number.ok_or_else(|| {
        Refused::bad("InvalidRetentionPeriod", format!("{text} is not from 1 to {most}."))
    })?;
    let period = if most == DAYS_MAX { Period::Days(number) } else { Period::Years(number) };
    Ok((mode, period))
}

/// GetObjectLockConfiguration.
pub async fn get(call: &Call) -> Outcome<Response<Body>> {
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    let lock = bucket.lock.ok_or_else(|| {
        let message = format!("The bucket {:?} has no object lock.", call.bucket);
        Refused::new(StatusCode::NOT_FOUND, "ObjectLockConfigurationNotFoundError", message)
    })?;
    let mut xml = Xml::new("ObjectLockConfiguration");
    xml.text("ObjectLockEnabled", "Enabled");
    if let Some((mode, period)) = lock.default {
        xml.open("Rule").open("DefaultRetention").text("Mode", mode.text());
        match period {
            Period::Days(days) => xml.value("Days", days),
            Period::Years(years) => xml.value("Years", years),
        };
    }
    Ok(xml_answer(xml))
}

/// PutObjectRetention.
pub async fn set_retention(
    call: &Call,
    body: Incoming,
    checked: Checked,
) -> Outcome<Response<Body>> {
    let request = document(call, body, checked, "Retention").await?;
    let new = match (request.get("Mode"), request.get("RetainUntilDate")) {
        (None, None) => None,
        (Some(mode), Some(until)) if Mode::read(mode).is_some() => {
            let new = retention(mode, until);
            Some(new.map_err(|message| Refused::bad("InvalidArgument", message))?)
        }
        _ => {
            let message = "There must be a Mode, GOVERNANCE or COMPLIANCE, and a RetainUntilDate.";
            return Err(Refused::bad("MalformedXML", message));
        }
    };
    let passes = passes(call)?;
    need_lock(&need_bucket(&call.hub, &call.bucket).await?)?;
    let set = |head: &mut Head| {
        let stays =
            |old: Retention| new.is_some_and(|n| n.mode == old.mode && n.until >= old.until);
        if head.kept.retention.is_some_and(|old| !stays(old)) {
            // Shortening the retention or changing its mode counts as removing it.
            let kept = Kept { hold: None, ..head.kept };
            check(&Head { kept, ..head.clone() }, passes, time::now())?;
        }
        head.kept.retention = new;
        Ok(())
    };
    alter(call, set).await
}

fn unset(call: &Call, what: &str) -> Refused {
    let message = format!("The object {:?} has no {what}.", call.key);
    Refused::new(StatusCode::NOT_FOUND, "NoSuchObjectLockConfiguration", message)
}

async fn kept(call: &Call) -> Outcome<Kept> {
    need_lock(&need_bucket(&call.hub, &call.bucket).await?)?;
    let found = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?;
    Ok(found.head.kept)
}

/// GetObjectRetention.
pub async fn get_retention(call: &Call) -> Outcome<Response<Body>> {
    let retention = kept(call).await?.retention.ok_or_else(|| unset(call, "retention"))?;
    let mut xml = Xml::new("Retention");
    xml.text("Mode", retention.mode.text());
    xml.text("RetainUntilDate", &time::iso(retention.until));
    Ok(xml_answer(xml))
}

/// PutObjectLegalHold.
pub async fn set_hold(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let request = document(call, body, checked, "LegalHold").await?;
    let hold = request.get("Status").and_then(read_hold);
    let hold = hold.ok_or_else(|| Refused::bad("MalformedXML", "The Status is not ON or OFF."))?;
    need_lock(&need_bucket(&call.hub, &call.bucket).await?)?;
    let set = |head: &mut Head| {
        head.kept.hold = Some(hold);
        Ok(())
    };
    alter(call, set).await
}

/// GetObjectLegalHold.
pub async fn get_hold(call: &Call) -> Outcome<Response<Body>> {
    let hold = kept(call).await?.hold.ok_or_else(|| unset(call, "legal hold"))?;
    let mut xml = Xml::new("LegalHold");
    xml.text("Status", on(hold));
    Ok(xml_answer(xml))
}

#[cfg(test)]
#[path = "lock_tests.rs"]
mod tests;
