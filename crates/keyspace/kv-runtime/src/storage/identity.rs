//! A member's identity, stored in `member.json` in its data directory.

use crate::bootstrap::{StartError, with_context};
use crate::storage::disk::{sync_dir, write_atomically};
use crate::wire::PeerInfo;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use synod_base::{Version, hash64};
use synod_consensus::Protocol;

/// The format of a data directory whose cluster has stored no version yet.
const UNVERSIONED_FORMAT: u32 = 1;

/// A member's identity, stored in `member.json` in its data directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberIdentity {
    /// The cluster's version, as far as this directory has recorded it, or else 1.
    pub format: u32,
    /// The cluster ID.
    pub cluster: u64,
    pub id: u64,
    /// The consensus protocol.
    pub protocol: String,
    /// The initial voters, or empty if this member joined later.
    pub(crate) voters: Vec<u64>,
    /// The members at the time it joined.
    pub(crate) seeds: Vec<PeerInfo>,
    /// Whether the journal has been created. From then on, a missing journal is an error.
    #[serde(default)]
    pub(crate) journal: bool,
    /// The IDs of the clusters of which this member was the last survivor.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) supersedes: Vec<u64>,
}

/// Reads `member.json`, if it exists.
pub(crate) fn read_identity(dir: &Path) -> Result<Option<MemberIdentity>, StartError> {
    let path = dir.join("member.json");
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(StartError(format!("cannot read {}: {e}", path.display()))),
    };
    let identity: MemberIdentity = serde_json::from_slice(&bytes)
        .map_err(with_context(format!("{} is damaged; start with --rebuild", path.display())))?;
    if identity.version() > Version::CURRENT {
        return Err(StartError(format!(
            "nothing was changed: {} has cluster version {}, but this program supports up to {}. Use \
             a newer program, or restore the snapshot from before the upgrade",
            dir.display(),
            identity.format,
            Version::CURRENT
        )));
    }
    Ok(Some(identity))
}

pub(crate) fn member_id(urls: &[String], token: &str, incarnation: u64) -> u64 {
    let mut sorted = urls.to_vec();
    sorted.sort();
    hash64(&[sorted.join(",").as_bytes(), token.as_bytes(), &incarnation.to_le_bytes()]).max(1)
}

/// Returns the name and peer URLs of each initial member, by ID.
pub(crate) fn initial_members(initial_cluster: &[(String, String)], token: &str) -> InitialMembers {
    let mut by_name: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (name, url) in initial_cluster {
        by_name.entry(name).or_default().push(url.clone());
    }
    by_name
        .into_iter()
        .map(|(name, urls)| (member_id(&urls, token, 0), (name.to_owned(), urls)))
        .collect()
}

pub(crate) type InitialMembers = BTreeMap<u64, (String, Vec<String>)>;

/// Returns whether a data directory may contain a journal segment. A journal that cannot be listed is
/// not lost, and must not start a rebuild.
pub(crate) fn has_journal(dir: &Path) -> bool {
    use std::io::ErrorKind::{NotADirectory, NotFound};
    match std::fs::read_dir(dir.join("journal")) {
        Ok(mut files) => files.any(|file| {
            file.ok().is_none_or(|file| file.path().extension().is_some_and(|x| x == "seg"))
        }),
        Err(e) => !matches!(e.kind(), NotFound | NotADirectory),
    }
}

impl MemberIdentity {
    /// Returns the version below which programs must not open the directory.
    pub(crate) fn version(&self) -> Version {
        Version(self.format).max(Version::UNRECORDED)
    }

    /// Describes any data that this member had written and that is now missing.
    pub(crate) fn missing_data(&self, dir: &Path) -> Option<String> {
        let journal = dir.join("journal");
        (self.journal && !has_journal(dir)).then(|| {
            format!("the journal is missing: there are no segments in {}", journal.display())
        })
    }

    /// Writes `member.json` durably.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), StartError> {
        let json = serde_json::to_vec_pretty(self).map_err(with_context("member.json"))?;
        write_atomically(&dir.join("member.json"), &json)
            .map_err(with_context("cannot write member.json"))?;
        sync_dir(dir).map_err(with_context("cannot sync the data directory"))
    }

    /// Creates the identity of an initial member of a new cluster.
    pub(crate) fn for_initial_member(
        name: &str,
        members: &InitialMembers,
        token: &str,
        protocol: Protocol,
    ) -> Result<MemberIdentity, StartError> {
        let Some((&id, _)) = members.iter().find(|(_, (n, _))| n == name) else {
            let names: Vec<_> = members.values().map(|(n, _)| n.as_str()).collect();
            return Err(StartError(format!(
                "the member's name {name:?} is not in the initial cluster ({})",
                names.join(", ")
            )));
        };
        let voters: Vec<u64> = members.keys().copied().collect();
        let voter_bytes = voters.iter().flat_map(|id| id.to_le_bytes()).collect::<Vec<_>>();
        // Hash the protocol too, so that members configured with different protocols cannot form a
        // cluster.
        let protocol_name = protocol.to_string();
        let cluster = hash64(&[&voter_bytes, token.as_bytes(), protocol_name.as_bytes()]).max(1);
        Ok(MemberIdentity {
            format: UNVERSIONED_FORMAT,
            cluster,
            id,
            protocol: protocol_name,
            voters,
            seeds: Vec::new(),
            journal: false,
            supersedes: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_that_cannot_be_listed_is_not_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!has_journal(dir.path()));
        std::os::unix::fs::symlink("journal", dir.path().join("journal")).unwrap();
        assert!(has_journal(dir.path()));
    }
}
