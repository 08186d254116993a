//! Finds out what becomes of a deleted file.
//!
//! A bucket with versioning, as all at Backblaze B2 are, only hides it. Synod deletes no version of a
//! backup's files, because versions are what undoes an attack. Only the bucket's own rules free the space.

use super::Bucket;
use super::request::Call;
use super::versions::UNVERSIONED;
use http::{Method, StatusCode};
use serde::Serialize;
use std::io;
use synod_s3_records::xml::{self, Element};

const VERSION_HEADER: &str = "x-amz-version-id";

/// What a bucket's lifecycle rules do to the target's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Lifecycle {
    /// Whether the store shows the rules to this key.
    pub is_known: bool,
    /// The days after which deleted and overwritten versions expire, if a rule covers all of them.
    pub versions_expire_days: Option<u32>,
    /// The age at which a rule deletes files that are in use.
    pub files_expire_days: Option<u32>,
}

impl Lifecycle {
    /// Reads a `LifecycleConfiguration` for the keys that begin with `prefix`.
    fn parse(rules: &Element, prefix: &str) -> Lifecycle {
        let mut versions = Vec::new();
        let mut files = Vec::new();

        for rule in rules.children.iter().filter(|rule| rule.get("Status") == Some("Enabled")) {
            let filter = rule.child("Filter").map(|filter| filter.child("And").unwrap_or(filter));
            let own = filter.unwrap_or(rule).get_untrimmed("Prefix").unwrap_or_default();
            let conditions = filter.into_iter().flat_map(|filter| &filter.children);
            let conditions = Vec::from_iter(conditions.filter(|one| one.name != "Prefix"));
            let days = |action: &Element, name: &str| action.get(name)?.parse::<u32>().ok();

            // A deleted file has one version, which a rule that spares the newest ones keeps for ever.
            let expiry = rule.child("NoncurrentVersionExpiration");
            let expiry =
                expiry.filter(|one| days(one, "NewerNoncurrentVersions").unwrap_or(0) == 0);
            if prefix.starts_with(own) && conditions.is_empty() {
                versions.extend(expiry.and_then(|expiry| days(expiry, "NoncurrentDays")));
            }

            // The files have no tags.
            let overlaps = prefix.starts_with(own) || own.starts_with(&format!("{prefix}chunks"));
            if overlaps && conditions.iter().all(|one| one.name != "Tag") {
                files.extend(rule.child("Expiration").and_then(|expiry| days(expiry, "Days")));
            }
        }

        Lifecycle {
            is_known: true,
            versions_expire_days: versions.into_iter().min(),
            files_expire_days: files.into_iter().min(),
        }
    }

    /// Says when a bucket with versioning frees the space of deleted files, or which rule it lacks.
    pub fn describe_versions(&self) -> String {
        const RULE: &str = "a lifecycle rule that expires noncurrent versions \
             (NoncurrentVersionExpiration; at Backblaze B2, daysFromHidingToDeleting), such as after 30 days";

        match self.versions_expire_days {
            Some(days) => format!("the bucket frees the space of deleted files after {days} d"),
            None if self.is_known => format!(
                "warning: the bucket keeps deleted files for ever, so pruning frees no space: add {RULE}"
            ),
            None => format!(
                "warning: the bucket keeps deleted files, and does not show its rules to this key: \
                 pruning frees space only with {RULE}"
            ),
        }
    }

    /// Warns of a rule that destroys backups.
    pub fn describe_files(&self) -> Option<String> {
        let days = self.files_expire_days?;
        Some(format!(
            "warning: a lifecycle rule deletes files after {days} d, although new backups reuse old \
             files: remove its Expiration (at Backblaze B2, daysFromUploadingToHiding)"
        ))
    }
}

impl Bucket {
    pub(super) fn lifecycle(&self) -> io::Result<Lifecycle> {
        let response = self.send(&Call { query: &[("lifecycle", "")], ..Call::default() })?;

        Ok(match xml::parse_document(response.body(), "LifecycleConfiguration") {
            Ok(rules) => Lifecycle::parse(&rules, &self.url.join("").key),
            Err(_) => Lifecycle {
                is_known: response.status() == StatusCode::NOT_FOUND,
                ..Lifecycle::default()
            },
        })
    }

    /// Returns the bucket's rules if a deletion only hides a file. `name` is a file that exists.
    pub(crate) fn kept_versions(&self, name: &str) -> io::Result<Option<Lifecycle>> {
        let response = self.send(&Call { query: &[("versioning", "")], ..Call::default() })?;

        let keeps_versions = match xml::parse_document(response.body(), "VersioningConfiguration") {
            // With suspended versioning, the earlier files stay too.
            Ok(settings) => settings.get("Status").is_some_and(|status| status != "Disabled"),
            Err(_) => {
                let head = Call { method: Method::HEAD, file: Some(name), ..Call::default() };
                self.call(&head)?.headers().get(VERSION_HEADER).is_some_and(|id| id != UNVERSIONED)
            }
        };
        keeps_versions.then(|| self.lifecycle()).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSIONS: &str = "<NoncurrentVersionExpiration><NoncurrentDays>30</NoncurrentDays></NoncurrentVersionExpiration>";

    fn parse(status: &str, rule: &str) -> (Option<u32>, Option<u32>) {
        let root = "LifecycleConfiguration";
        let text = format!("<{root}><Rule><Status>{status}</Status>{rule}</Rule></{root}>");
        let found =
            Lifecycle::parse(&xml::parse_document(text.as_bytes(), root).unwrap(), "synod/");
        (found.versions_expire_days, found.files_expire_days)
    }

    #[test]
    fn only_a_rule_for_all_versions_of_the_target_frees_their_space() {
        for (filter, days) in [
            ("<Filter/>", Some(30)),
            ("<Prefix>syn</Prefix>", Some(30)),
            ("<Filter><Prefix>synod/</Prefix></Filter>", Some(30)),
            ("<Filter><Prefix>logs/</Prefix></Filter>", None),
            ("<Filter><And><Prefix/><Tag><Key>a</Key></Tag></And></Filter>", None),
        ] {
            assert_eq!(parse("Enabled", &format!("{filter}{VERSIONS}")), (days, None), "{filter}");
        }

        let sparing = "<NewerNoncurrentVersions>1</NewerNoncurrentVersions><NoncurrentDays>";
        assert_eq!(parse("Enabled", &VERSIONS.replace("<NoncurrentDays>", sparing)).0, None);
        assert_eq!(parse("Disabled", VERSIONS).0, None);
    }

    #[test]
    fn rule_that_expires_files_in_use_is_found() {
        let markers = "<ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker>";
        assert_eq!(parse("Enabled", &format!("<Expiration>{markers}</Expiration>")).1, None);
        assert_eq!(parse("Enabled", "<Expiration><Days>90</Days></Expiration>").1, Some(90));
    }
}
