//! Keeps files locked for as long as they are in use.
//!
//! A bucket's default retention counts from a file's upload, but a backup reuses chunks of any age.

use super::Bucket;
use super::request::{Call, field, time_field};
use crate::repository::needed_for_restores;
use crate::target::if_exists;
use crate::upload::in_parallel;
use crate::{BackupError, CLOCK_SKEW_MAX_MS, Result, Target};
use http::Method;
use serde::{Deserialize, Serialize};
use std::io;
use synod_s3_client::time::{DAY_MS, iso};
use synod_s3_client::xml::{self, XmlWriter};

/// The retention that a bucket gives to each new file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DefaultLock {
    /// `COMPLIANCE` or `GOVERNANCE`.
    pub mode: String,
    pub days: u32,
}

impl DefaultLock {
    pub fn period_ms(&self) -> u64 {
        u64::from(self.days) * DAY_MS
    }
}

/// The result of [`Target::extend_locks`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Extension {
    pub lock: Option<DefaultLock>,
    pub files: usize,
}

impl Bucket {
    /// Returns nothing if the bucket has no default retention, or does not show it to this key.
    pub(super) fn default_lock(&self) -> io::Result<Option<DefaultLock>> {
        let response = self.send(&Call { query: &[("object-lock", "")], ..Call::default() })?;
        let settings = xml::parse_document(response.body(), "ObjectLockConfiguration").ok();
        let rule = settings.as_ref().and_then(|all| all.child("Rule")?.child("DefaultRetention"));
        let Some(rule) = rule else { return Ok(None) };

        let number =
            |name: &str| rule.get(name).unwrap_or("0").parse::<u16>().map_err(io::Error::other);
        let days = u32::from(number("Days")?) + 365 * u32::from(number("Years")?);
        Ok(Some(DefaultLock { mode: field(rule, "Mode")?.to_owned(), days }))
    }

    pub(super) fn put_retention(&self, name: &str, mode: &str, until_ms: u64) -> io::Result<()> {
        let mut document = XmlWriter::new("Retention");
        document.text("Mode", mode).text("RetainUntilDate", &iso(until_ms));

        let body = document.finish();
        self.call(&Call { method: Method::PUT, body: &body, ..retention_of(name) }).map(drop)
    }

    fn extend_lock(&self, name: &str, mode: &str, until_ms: u64) -> io::Result<()> {
        let Err(refusal) = self.put_retention(name, mode, until_ms) else { return Ok(()) };

        // Pruning may have deleted the file since the listing.
        if if_exists(self.length(name))?.is_none() {
            return Ok(());
        }

        // The bucket's rule may have been longer or stricter when the file was written.
        let Ok(current) = self.document(&retention_of(name), "Retention") else {
            return Err(refusal);
        };
        if time_field(&current, "RetainUntilDate")? >= until_ms {
            return Ok(());
        }
        self.put_retention(name, field(&current, "Mode")?, until_ms)
    }
}

fn retention_of(name: &str) -> Call<'_> {
    Call { file: Some(name), query: &[("retention", "")], ..Call::default() }
}

impl Target {
    /// Locks each file that pruning has left for the bucket's default retention, counted from now.
    pub fn extend_locks(&self, now_ms: u64) -> Result<Extension> {
        let Target::S3(bucket) = self else { return Ok(Extension::default()) };
        bucket.check_present().map_err(BackupError::Target)?;
        let Some(lock) = bucket.default_lock().map_err(BackupError::Target)? else {
            return Ok(Extension::default());
        };

        let files = self.files_below("").map_err(BackupError::Target)?;
        // A lock in compliance mode cannot be undone, so other files under the prefix must get none.
        let names = needed_for_restores(files.into_keys().collect());

        let until_ms = now_ms + lock.period_ms() + CLOCK_SKEW_MAX_MS;
        let files = in_parallel(&names, &|name| {
            bucket
                .extend_lock(name, &lock.mode, until_ms)
                .map(|()| true)
                .map_err(BackupError::Target)
        })?;
        Ok(Extension { lock: Some(lock), files })
    }
}
