//! Finds out what the bucket's access key may do, by trying it on a file of its own.

use super::request::Call;
use super::{Bucket, DefaultLock, Lifecycle};
use crate::key::random;
use crate::manifest::hex;
use crate::{BackupError, CLOCK_SKEW_MAX_MS, Result, Target};
use http::Method;
use serde::Serialize;
use std::io;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct KeyRights {
    pub overwrites: bool,
    pub deletes: bool,
    pub versioned: bool,
    pub reads_versions: bool,
    pub deletes_versions: bool,
    pub lock: Option<DefaultLock>,
    pub extends_locks: bool,
    pub lifecycle: Lifecycle,
}

impl KeyRights {
    /// Returns whether a file's content has outlasted all that the key could do to it.
    pub fn survives_theft(&self) -> bool {
        if self.versioned { !self.deletes_versions } else { !self.overwrites && !self.deletes }
    }

    /// Says what the backups are protected against, when their space is freed, and what is missing.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = self.describe_protection();
        lines.extend(self.versioned.then(|| self.lifecycle.describe_versions()));
        lines.extend(self.lifecycle.describe_files());
        lines
    }

    fn describe_protection(&self) -> Vec<String> {
        if !self.survives_theft() {
            let right = match (self.versioned, self.deletes) {
                (true, _) => "delete the versions of files",
                (false, true) => "delete files",
                (false, false) => "overwrite files",
            };
            return vec![format!(
                "the backups survive the loss of all machines, but not a stolen access key, which may {right}: \
                 see docs/guides/backup.md#protect-the-backups-from-an-attacker"
            )];
        }

        let reason = match &self.lock {
            Some(lock) => format!("the bucket locks each version for {} d", lock.days),
            None if self.versioned => {
                "it may not delete versions. Make sure that it may not change lifecycle rules"
                    .into()
            }
            None => "it may neither delete nor overwrite a new file".into(),
        };
        let caveats = [
            (
                self.versioned && self.lock.is_none(),
                "the key sees no default retention, so no locks are extended: with Object Lock, allow s3:GetBucketObjectLockConfiguration",
            ),
            (
                self.lock.is_some() && !self.extends_locks,
                "warning: reused data will outlive its lock: allow s3:PutObjectRetention",
            ),
            (
                self.versioned && !self.reads_versions,
                "a restore after an attack needs another key, with s3:ListBucketVersions and s3:GetObjectVersion",
            ),
            (
                !self.deletes,
                "to free space, prune from another computer, with a key that may delete",
            ),
        ];

        let verdict = format!("the backups survive a stolen access key, because {reason}");
        let caveats = caveats.into_iter().filter(|(applies, _)| *applies);
        std::iter::once(verdict).chain(caveats.map(|(_, text)| text.to_owned())).collect()
    }
}

impl Bucket {
    fn permits(&self, call: Call<'_>) -> io::Result<bool> {
        Ok(self.send(&call)?.status().is_success())
    }

    fn test_key(&self, name: &str) -> io::Result<KeyRights> {
        self.check_present()?;
        let on_file = |method| Call { method, file: Some(name), ..Call::default() };
        let written = self.call(&Call { body: "first", ..on_file(Method::PUT) })?;
        let version = written.headers().get("x-amz-version-id").and_then(|id| id.to_str().ok());

        let mut rights = KeyRights {
            lock: self.default_lock()?,
            lifecycle: self.lifecycle()?,
            ..KeyRights::default()
        };
        if let Some(lock) = &rights.lock {
            let until_ms = self.time_ms()? + lock.period_ms() + CLOCK_SKEW_MAX_MS;
            rights.extends_locks = self.put_retention(name, &lock.mode, until_ms).is_ok();
        }

        rights.overwrites = self.permits(Call { body: "second", ..on_file(Method::PUT) })?;
        rights.deletes = self.permits(on_file(Method::DELETE))?;
        let Some(version) = version.filter(|id| *id != "null") else { return Ok(rights) };

        // Some stores return the IDs of versions that they do not keep.
        let query = [("versionId", version)];
        let read = self.send(&Call { query: &query, ..on_file(Method::GET) })?;
        let is_kept = read.body().starts_with(b"first");
        if !is_kept && read.status() != http::StatusCode::FORBIDDEN {
            return Ok(rights);
        }

        let prefix = self.url.join(name).key;
        let listing = [("versions", ""), ("prefix", prefix.as_str())];
        rights.versioned = true;
        rights.reads_versions =
            is_kept && self.permits(Call { query: &listing, ..Call::default() })?;

        for header in [None, Some(("x-amz-bypass-governance-retention", "true"))] {
            let call = Call { query: &query, header, ..on_file(Method::DELETE) };
            rights.deletes_versions |= self.permits(call)?;
        }
        Ok(rights)
    }
}

impl Target {
    /// Writes a small file under a new name, and tries to destroy it.
    pub fn test_key(&self) -> Result<KeyRights> {
        let Target::S3(bucket) = self else {
            return Err(BackupError::Unsupported("a directory has no access key".into()));
        };

        // A bucket's rules may depend on the prefix, so the file lies among the chunks.
        let name = format!("chunks/key-test-{}", hex(&random::<8>()?));
        bucket.test_key(&name).map_err(BackupError::Target)
    }
}
