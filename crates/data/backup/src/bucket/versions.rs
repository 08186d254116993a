//! The earlier versions of a bucket's files, and the bucket as it was at an earlier time.
//!
//! An attack takes a while, and nobody knows its first request. A view of the past therefore passes over
//! deletions, and over versions that fail authentication. A key that may not delete leaves the same surplus
//! files.

use super::Bucket;
use super::request::{Call, field, is_truncated, time_field};
use crate::BackupKey;
use crate::repository::is_authentic;
use crate::target::{FILE_BYTES_MAX, Page, if_exists};
use http::StatusCode;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use synod_s3_client::describe_response;
use synod_s3_client::xml::{self, Element};

/// The most versions that are held in memory.
const VERSIONS_MAX: usize = 10_000_000;
const LISTING: &str = "ListVersionsResult";
/// The ID of a file that was written while the bucket kept no versions.
pub(crate) const UNVERSIONED: &str = "null";

#[derive(Clone)]
pub(crate) struct Version {
    pub id: String,
    /// On the store's clock.
    pub time_ms: u64,
    /// `None` for a delete marker.
    pub length: Option<u64>,
    is_latest: bool,
}

/// The versions of each file, newest first. Each file has at least one.
pub(crate) type Versions = BTreeMap<String, Vec<Version>>;

pub(crate) struct Past {
    pub versions: Versions,
    /// The sealed files that are shown instead of any version.
    pub substitutes: BTreeMap<String, Vec<u8>>,
    pub key: BackupKey,
}

impl Past {
    /// Returns the versions of a file that the view may show, from its newest content on.
    fn candidates(&self, name: &str) -> &[Version] {
        let all = self.versions.get(name).map(Vec::as_slice).unwrap_or_default();
        let newest = all.iter().position(|version| version.length.is_some());
        &all[newest.unwrap_or(all.len())..]
    }

    pub(super) fn length(&self, name: &str) -> io::Result<u64> {
        let newest = self.candidates(name).first();
        newest.and_then(|version| version.length).ok_or_else(|| ErrorKind::NotFound.into())
    }

    pub(super) fn get(&self, bucket: &Bucket, name: &str) -> io::Result<Vec<u8>> {
        if let Some(file) = self.substitutes.get(name) {
            return Ok(file.clone());
        }

        let candidates = self.candidates(name);
        if candidates.len() > 1
            && let Some((_, file)) = bucket.first_authentic(name, candidates, &self.key)?
        {
            return Ok(file);
        }

        // The caller authenticates it, and reports any damage.
        bucket.get_version(name, &candidates.first().ok_or(ErrorKind::NotFound)?.id)
    }

    pub(super) fn page(&self, dir: &str, after: &str) -> Page {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let names =
            self.versions.keys().filter(|name| name.starts_with(&prefix) && name.as_str() > after);
        let files =
            names.filter_map(|name| Some((name.clone(), self.candidates(name).first()?.time_ms)));
        Page { files: files.collect(), next: None }
    }

    pub(super) fn list(&self, dir: &str) -> Vec<(String, Option<u64>)> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let mut entries = Vec::new();
        for (name, _) in self.versions.range(prefix.clone()..) {
            let Some(rest) = name.strip_prefix(prefix.as_str()) else { break };
            let Ok(length) = self.length(name) else { continue };

            entries.push(match rest.split_once('/') {
                Some((child, _)) => (child.to_owned(), None),
                None => (rest.to_owned(), Some(length)),
            });
        }

        entries.dedup();
        entries
    }
}

impl Bucket {
    /// Lists the versions of all files up to a time, or nothing if the bucket keeps none. Later ones take no
    /// memory, so a flood cannot hide what came before it. Too many are [`ErrorKind::OutOfMemory`],
    /// and a store that shows none to this key is [`ErrorKind::Unsupported`].
    pub(crate) fn versions(&self, until_ms: u64) -> io::Result<Option<Versions>> {
        let prefix = self.url.join("").key;
        let mut versions = Versions::new();
        let mut markers: Vec<(&str, String)> = Vec::new();
        let mut count = 0;
        let mut is_versioned = false;

        loop {
            let mut query = vec![("versions", ""), ("prefix", prefix.as_str())];
            query.extend(markers.iter().map(|(name, value)| (*name, value.as_str())));
            let call = Call { query: &query, ..Call::default() };
            let listing = if markers.is_empty() {
                self.first_page(&call)?
            } else {
                self.document(&call, LISTING)?
            };

            for entry in &listing.children {
                let length = match entry.name.as_str() {
                    "Version" => {
                        Some(field(entry, "Size")?.parse::<u64>().map_err(io::Error::other)?)
                    }
                    "DeleteMarker" => None,
                    _ => continue,
                };
                let version = Version {
                    id: field(entry, "VersionId")?.to_owned(),
                    time_ms: time_field(entry, "LastModified")?,
                    length,
                    is_latest: entry.get("IsLatest") == Some("true"),
                };

                is_versioned |= version.id != UNVERSIONED;
                if version.time_ms <= until_ms {
                    versions.entry(self.name_of(entry)?).or_default().push(version);
                    count += 1;
                }
            }

            if count > VERSIONS_MAX {
                let reason = format!(
                    "{} has more than {VERSIONS_MAX} versions: read it with an --as-of before most were written",
                    self.url
                );
                return Err(io::Error::new(ErrorKind::OutOfMemory, reason));
            }
            if !is_truncated(&listing) {
                break;
            }

            let id = listing.get("NextVersionIdMarker").filter(|id| !id.is_empty());
            markers = vec![("key-marker", field(&listing, "NextKeyMarker")?.to_owned())];
            markers.extend(id.map(|id| ("version-id-marker", id.to_owned())));
        }

        // Some stores list the delete markers apart from the contents.
        for all in versions.values_mut() {
            all.sort_by_key(|version| Reverse((version.is_latest, version.time_ms)));
        }
        Ok(is_versioned.then_some(versions))
    }

    /// Tells a refusal from other failures, which whoever can write to the bucket might cause.
    fn first_page(&self, call: &Call<'_>) -> io::Result<Element> {
        let response = self.send(call)?;
        let status = response.status();
        if status.is_success() && String::from_utf8_lossy(response.body()).contains(LISTING) {
            return xml::parse_document(response.body(), LISTING).map_err(io::Error::other);
        }

        // A key without this right must still restore.
        let refusals =
            [StatusCode::NOT_IMPLEMENTED, StatusCode::METHOD_NOT_ALLOWED, StatusCode::FORBIDDEN];
        let is_unknown = status.is_success() || refusals.contains(&status);

        let (kind, reason) = describe_response(&response);
        let kind = if is_unknown { ErrorKind::Unsupported } else { kind };
        Err(io::Error::new(kind, format!("cannot list the versions in {}: {reason}", self.url)))
    }

    fn get_version(&self, name: &str, id: &str) -> io::Result<Vec<u8>> {
        let call = Call { file: Some(name), query: &[("versionId", id)], ..Call::default() };
        Ok(self.call(&call)?.into_body().into())
    }

    /// Returns the index and the bytes of the first of these versions that is authentic.
    pub(crate) fn first_authentic(
        &self,
        name: &str,
        versions: &[Version],
        key: &BackupKey,
    ) -> io::Result<Option<(usize, Vec<u8>)>> {
        for (index, version) in versions.iter().enumerate() {
            if version.length.is_some_and(|length| length <= FILE_BYTES_MAX)
                && let Some(file) = if_exists(self.get_version(name, &version.id))?
                && is_authentic(key, name, &file)
            {
                return Ok(Some((index, file)));
            }
        }
        Ok(None)
    }

    pub(crate) fn check_present(&self) -> io::Result<()> {
        if self.past.is_some() {
            return Err(io::Error::other("with --as-of, this command cannot use the bucket"));
        }
        Ok(())
    }
}
