//! Keeps files locked for as long as they are in use.
//!
//! A bucket's default retention counts from a file's upload, but a backup reuses chunks of any age.

use super::Bucket;
use super::request::{Call, field, time_field};
use crate::prune::needed_chunks;
use crate::repository::{MANIFESTS, is_manifest, needed_for_restores};
use crate::target::if_exists;
use crate::upload::in_parallel;
use crate::{BackupError, Repository, Result, Target};
use http::Method;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use synod_formats::{DAY_MS, format_timestamp_ms, parse_http_date};
use synod_s3_records::xml::{self, XmlWriter};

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

/// The result of [`Repository::extend_locks`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Extension {
    pub lock: Option<DefaultLock>,
    pub files: usize,
    /// The IDs of the backups with a missing or damaged file, whose earlier version will lose its lock.
    pub damaged: Vec<String>,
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

    /// Reads the store's clock. A lock cannot be shortened, so this machine's must not decide its end.
    pub(super) fn time_ms(&self) -> io::Result<u64> {
        let response = self.send(&Call { query: &[("object-lock", "")], ..Call::default() })?;
        let date =
            response.headers().get("date").and_then(|date| parse_http_date(date.to_str().ok()?));
        let seconds = date.ok_or_else(|| io::Error::other("the store's answer has no date"))?;
        Ok(seconds * 1_000)
    }

    pub(super) fn put_retention(&self, name: &str, mode: &str, until_ms: u64) -> io::Result<()> {
        let mut document = XmlWriter::new("Retention");
        document.text("Mode", mode).text("RetainUntilDate", &format_timestamp_ms(until_ms));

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

/// Collects the manifests and chunks that are worth a lock.
struct LiveFiles<'a> {
    repository: &'a Repository,
    /// The time of each file's last write.
    listed: &'a BTreeMap<String, u64>,
    /// What a write before this time has replaced has lost its lock already.
    horizon_ms: u64,
    names: BTreeSet<String>,
}

impl LiveFiles<'_> {
    /// Adds the intact files of a backup, and returns whether all are. Earlier backups must come first.
    fn add_backup(&mut self, name: &str, id: &str) -> Result<bool> {
        let backup = self.repository.manifest(id)?;
        self.names.insert(name.to_owned());

        // Anybody can upload a manifest again, but no scheduled backup takes a day.
        let trusted_ms = self.listed[name].min(backup.created_ms() + DAY_MS).max(self.horizon_ms);
        let mut is_whole = true;
        for chunk in needed_chunks(self.repository, &[&backup])? {
            let chunk = chunk.file_name();
            if self.names.contains(&chunk)
                || self.listed.get(&chunk).is_some_and(|ms| *ms <= trusted_ms)
                || self.repository.is_intact(&chunk)?
            {
                self.names.insert(chunk);
            } else {
                is_whole = false;
            }
        }
        Ok(is_whole)
    }
}

impl Repository {
    /// Returns the files that a restore may read, and the IDs of the damaged backups.
    pub(crate) fn files_in_use(&self, horizon_ms: u64) -> Result<(Vec<String>, Vec<String>)> {
        let listed = self.parts().0.files_below("").map_err(BackupError::Target)?;
        let mut live =
            LiveFiles { repository: self, listed: &listed, horizon_ms, names: BTreeSet::new() };
        let mut damaged = Vec::new();

        for name in listed.keys().filter(|name| is_manifest(name)) {
            let id = &name[MANIFESTS.len() + 1..];
            match live.add_backup(name, id) {
                Ok(true) | Err(BackupError::NotFound(_)) => {}
                Ok(false) | Err(BackupError::Damaged { .. }) => damaged.push(id.to_owned()),
                Err(e) => return Err(e),
            }
        }

        // Pruning may have run meanwhile.
        let remaining = self.list()?;
        damaged.retain(|id| remaining.contains(id));

        let mut names =
            needed_for_restores(listed.keys().cloned().collect(), &|name| self.is_intact(name))?;
        names.retain(|name| !name.starts_with("chunks/") && !name.starts_with(MANIFESTS));
        names.extend(live.names);
        Ok((names, damaged))
    }

    /// Locks each file in use for the bucket's default retention, counted from now on the store's clock.
    pub fn extend_locks(&self) -> Result<Extension> {
        let Target::S3(bucket) = self.parts().0 else { return Ok(Extension::default()) };
        bucket.check_present().map_err(BackupError::Target)?;
        let Some(lock) = bucket.default_lock().map_err(BackupError::Target)? else {
            return Ok(Extension::default());
        };

        let now_ms = bucket.time_ms().map_err(BackupError::Target)?;
        let (names, damaged) = self.files_in_use(now_ms.saturating_sub(lock.period_ms()))?;

        let until_ms = now_ms + lock.period_ms();
        let files = in_parallel(&names, &|name| {
            bucket
                .extend_lock(name, &lock.mode, until_ms)
                .map(|()| true)
                .map_err(BackupError::Target)
        })?;
        Ok(Extension { lock: Some(lock), files, damaged })
    }
}
