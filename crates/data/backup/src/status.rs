//! The backup status that a cluster records in its own keys.

use crate::key::random;
use crate::manifest::hex;
use serde::{Deserialize, Serialize};

/// The prefix of the keys about a cluster's own backups. A restore deletes them.
pub const ROOT: &str = "synod/backup/";
pub const IDENTITY_KEY: &str = "synod/backup/identity";
pub const LAST_BACKUP_KEY: &str = "synod/backup/last";
/// Exists while a user has declared that the cluster needs no backups.
pub const DECLINED_KEY: &str = "synod/backup/declined";
/// Followed by a service's name. The value is the latest time that can be restored, in Unix ms, or at
/// first the time at which the service began to archive.
pub const ARCHIVES: &str = "synod/backup/archives/";
/// Followed by a service's name. If it is newer than that service's key in [`ARCHIVES`], the database's
/// current series has no base backup yet.
pub const WITHOUT_BASE: &str = "synod/backup/without-base/";
/// Exists in a cluster that was restored as a rehearsal, which must not write to the backups.
pub const REHEARSAL_KEY: &str = "synod/backup/rehearsal";
/// A restore writes the job nodes of the original cluster here, each with its last session.
pub const ORIGINAL_NODES_KEY: &str = "synod/backup/original-nodes";

/// The ID under which a cluster's backups are stored and pruned.
///
/// The members' cluster ID does not suffice. It is a hash of their settings, so a cluster that
/// starts on empty disks has the ID of its predecessor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// 64 random bits in hex.
    pub id: String,
    /// The members' cluster ID in hex. A cluster that gets a copy of the key has another.
    pub members: String,
}

impl Identity {
    /// Creates an identity for the members with this cluster ID.
    pub fn generate(members: u64) -> crate::Result<Identity> {
        Ok(Identity { id: hex(&random::<8>()?), members: format!("{members:016x}") })
    }

    /// Returns the ID that a cluster already has, if any. A cluster that `has_backups` but no
    /// stored identity has made them under the members' cluster ID.
    pub fn existing_id(
        stored: Option<Identity>,
        members: u64,
        has_backups: bool,
    ) -> Option<String> {
        let members = format!("{members:016x}");
        match stored {
            Some(identity) => (identity.members == members).then_some(identity.id),
            None => has_backups.then_some(members),
        }
    }
}

/// The cluster's latest [good](crate::Manifest::is_good) backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LastBackup {
    pub id: String,
    /// When it began, in Unix ms.
    pub began_ms: u64,
    /// How long it took.
    pub took_ms: u64,
    /// The bytes that it added to the target.
    pub added_bytes: u64,
    /// The volumes that it does not hold, as `NAME/NUMBER`.
    pub volumes_left_out: Vec<String>,
    /// A hash of the target's location.
    pub target: u64,
    /// The reasons to doubt that it protects the cluster's data.
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_with_older_backups_keeps_the_id_of_its_members() {
        assert_eq!(Identity::existing_id(None, 7, true).as_deref(), Some("0000000000000007"));
        assert_eq!(Identity::existing_id(None, 7, false), None);
        let [first, second] = [7, 7].map(|members| Identity::generate(members).unwrap());
        assert_ne!(first.id, second.id);
        assert_eq!(Identity::existing_id(Some(first.clone()), 7, true), Some(first.id));
        assert_eq!(Identity::existing_id(Some(second), 8, true), None);
    }
}
