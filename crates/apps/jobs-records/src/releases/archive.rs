//! The keys that hold an application's releases. A spec is stored once, under its hash, because a
//! release may not fit into one transaction.

use super::record::{guarded, hash};
use super::{Content, Release, Target};
use crate::state::keys;
use crate::state::records::{decode, encode};
use crate::{Entries, Job, JobError, JobSnapshot, JobWrite, ReadRange};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use synod_facts::{Change, Entry};
use synod_kv_coordination::{RELEASES, prefix_range};

/// Maximum changes and bytes in a transaction, beside the target. A server accepts 128 changes.
pub const CHANGES_MAX: usize = 100;
pub const BYTES_MAX: usize = 1 << 20;

pub fn read_prefix(read: ReadRange<'_>, prefix: &str) -> Result<Entries, JobError> {
    read(prefix.to_owned().into(), prefix_range(prefix.as_bytes()).end, 0)
}

pub fn read_key(read: ReadRange<'_>, key: &str) -> Result<Option<Entry>, JobError> {
    Ok(read(key.to_owned().into(), format!("{key}\0").into(), 0)?.into_values().next())
}

pub fn prefix(application: &str) -> String {
    format!("{RELEASES}{application}/")
}

pub fn release_key(application: &str, number: u64) -> String {
    format!("{}release/{number}", prefix(application))
}

/// Returns the key of a release's Compose files, which the node seals.
pub fn source_key(application: &str, number: u64) -> String {
    format!("{}source/{number}", prefix(application))
}

fn is_key_of_kind(key: &[u8], kind: &[u8]) -> bool {
    let rest = key.strip_prefix(RELEASES.as_bytes());
    rest.is_some_and(|rest| rest.split(|byte| *byte == b'/').nth(1) == Some(kind))
}

pub fn is_source_key(key: &[u8]) -> bool {
    is_key_of_kind(key, b"source")
}

pub fn is_spec_key(key: &[u8]) -> bool {
    is_key_of_kind(key, b"spec")
}

/// An application's stored releases.
#[derive(Clone, Copy)]
pub struct Archive<'a> {
    pub read: ReadRange<'a>,
    pub application: &'a str,
}

impl Archive<'_> {
    fn release_key(&self, number: u64) -> String {
        release_key(self.application, number)
    }

    fn spec_key(&self, hash: &str) -> String {
        format!("{}spec/{hash}", prefix(self.application))
    }

    fn document_key(&self, hash: &str) -> String {
        format!("{}document/{hash}", prefix(self.application))
    }

    fn load<T: DeserializeOwned>(&self, key: &str) -> Result<T, JobError> {
        let record = read_key(self.read, key)?.and_then(|entry| decode(&entry.value));
        record.ok_or_else(|| JobError::Invalid(format!("the record {key:?} is missing or damaged")))
    }

    pub fn release(&self, number: u64) -> Result<Release, JobError> {
        self.load(&self.release_key(number))
    }

    pub fn spec(&self, hash: &str) -> Result<Job, JobError> {
        self.load(&self.spec_key(hash))
    }

    /// Reads the text of a rule file or a dashboard.
    pub fn document(&self, hash: &str) -> Result<String, JobError> {
        let key = self.document_key(hash);
        let stored = read_key(self.read, &key)?.filter(|entry| self::hash(&entry.value) == hash);
        let text = stored.and_then(|entry| String::from_utf8(entry.value.into()).ok());
        text.ok_or_else(|| JobError::Invalid(format!("the record {key:?} is missing or damaged")))
    }

    /// Returns the hash of a document, and adds it to `new` if it is not stored yet.
    pub fn store_document(&self, text: &str, new: &mut BTreeMap<String, Bytes>) -> String {
        let hash = hash(text.as_bytes());
        if self.document(&hash).is_err() {
            new.insert(self.document_key(&hash), Bytes::copy_from_slice(text.as_bytes()));
        }
        hash
    }

    /// Reads the last release that has succeeded, if there is one.
    pub fn settled(&self) -> Result<Option<Release>, JobError> {
        let key = keys::target(self.application);
        if read_key(self.read, &key)?.is_none() {
            return Ok(None);
        }
        self.load::<Target>(&key)?.last_success().map(|number| self.release(number)).transpose()
    }

    /// Reads a release with its specs.
    pub fn whole_release(&self, number: u64) -> Result<Release<Job>, JobError> {
        let Release { number, kind, user, at_ms, commit, source, promoted_from, content } =
            self.release(number)?;
        let mut content = content.try_map(|hash| self.spec(hash))?;
        // A stored release may have these, and a rollback would start them without their data.
        content.services.retain(|service| !service.spec.is_moment_copy());

        Ok(Release { number, kind, user, at_ms, commit, source, promoted_from, content })
    }

    /// Returns a release's Compose files as they are stored, with their key.
    pub fn source(&self, number: u64) -> Result<Option<(String, Bytes)>, JobError> {
        let key = source_key(self.application, number);
        Ok(read_key(self.read, &key)?.map(|entry| (key, entry.value)))
    }

    /// Replaces the specs with their hashes, and adds those that are not stored yet to `new`.
    pub fn store_specs(
        &self,
        content: &Content<Job>,
        new: &mut BTreeMap<String, Bytes>,
    ) -> Result<Content<String>, JobError> {
        content.try_map(|spec| {
            let bytes = encode(&spec.to_stored());
            let hash = hash(&bytes);
            let key = self.spec_key(&hash);

            // Sealing changes the order of the fields.
            let stored = read_key(self.read, &key)?.and_then(|entry| decode::<Job>(&entry.value));
            if stored.is_none_or(|stored| encode(&stored) != bytes) {
                new.insert(key, bytes);
            }
            Ok(hash)
        })
    }

    pub fn put(&self, release: &Release) -> Change {
        Change::Put(self.release_key(release.number), encode(release), 0)
    }

    /// Returns the keys that no kept release needs. Fails if one of those cannot be read.
    pub fn garbage(&self, target: &Target) -> Result<Vec<String>, JobError> {
        let mut needed = BTreeSet::new();
        for outcome in target.outcomes() {
            let release = self.release(outcome.number)?;
            needed.insert(self.release_key(release.number));
            needed.insert(super::verdict::key(self.application, release.number));
            needed.extend(release.source.map(|number| source_key(self.application, number)));
            needed.extend(release.content.services.iter().map(|one| self.spec_key(&one.spec)));

            let documents = release.content.monitoring.documents.values();
            needed.extend(documents.map(|hash| self.document_key(hash)));
        }
        let all = read_prefix(self.read, &prefix(self.application))?.into_keys();
        let all = all.map(|key| String::from_utf8_lossy(&key).into_owned());
        Ok(all.filter(|key| !needed.contains(key)).collect())
    }
}

/// Builds the write that deletes an application's releases, if it has any.
pub fn forget_releases(view: &JobSnapshot, application: &str) -> Result<Option<JobWrite>, String> {
    view.check_target_readable(application)?;
    let Some(stored) = view.targets.get(application) else { return Ok(None) };
    if stored.record.is_active() {
        return Err(format!("a release of {application} is running: cancel it first"));
    }
    let changes =
        vec![Change::DeleteAll(prefix(application)), Change::Delete(keys::target(application))];
    let conditions = guarded(application, Some(stored)).conditions;
    Ok(Some(JobWrite { conditions, changes, record: None }))
}
