//! The cluster's version, and the progress of its migrations. Only the first cell stores them.
//!
//! They are not keys, because clients expect a new cluster to be empty and at revision 1.
//!
//! **Invariants**: `migrated <= version`, and neither ever falls. So a change may be repeated, or
//! arrive late from a former leader.

use synod_base::codec::{DecodeError, Reader, put_varint};
use synod_base::{NodeId, Version};

/// The version of a cluster, and of its stored data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterVersion {
    /// No older program may be a node of the cluster, or open its data.
    pub version: Version,
    /// The latest migration that has finished.
    pub migrated: Version,
    /// The member that has saved a snapshot before `version` last rose.
    pub snapshot_member: Option<NodeId>,
}

/// A change of the [`ClusterVersion`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VersionChange {
    /// Sets the version of a new cluster, which has nothing to migrate.
    Found(Version),
    /// Shuts older programs out, so that the migrations can begin.
    Raise { to: Version, snapshot_member: NodeId },
    /// Records that this migration has finished.
    Migrated(Version),
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        let version = Version::UNRECORDED;
        ClusterVersion { version, migrated: version, snapshot_member: None }
    }
}

impl ClusterVersion {
    /// Returns whether the cluster has stored its version.
    pub fn is_recorded(&self) -> bool {
        self.version > Version::UNRECORDED
    }

    /// Applies a change, unless it is out of date.
    pub fn apply(&mut self, change: VersionChange) {
        match change {
            VersionChange::Found(version) if !self.is_recorded() && version > self.version => {
                self.version = version;
                self.migrated = version;
            }
            VersionChange::Raise { to, snapshot_member } if to > self.version => {
                self.version = to;
                self.snapshot_member = Some(snapshot_member);
            }
            VersionChange::Migrated(number) if number <= self.version => {
                self.migrated = self.migrated.max(number);
            }
            _ => {}
        }
    }

    pub(crate) fn write_to(&self, out: &mut Vec<u8>) {
        put_varint(out, self.version.0.into());
        put_varint(out, self.migrated.0.into());
        put_varint(out, self.snapshot_member.map_or(0, |member| member.0));
    }

    pub(crate) fn read_from(r: &mut Reader) -> Result<ClusterVersion, DecodeError> {
        let version = read_version(r)?;
        let migrated = read_version(r)?;
        let member = r.varint("snapshot's member")?;
        let snapshot_member = (member != 0).then_some(NodeId(member));
        Ok(ClusterVersion { version, migrated, snapshot_member })
    }
}

impl VersionChange {
    /// The number of command kinds that the changes take.
    pub(crate) const KINDS: u8 = 3;

    pub(crate) fn write_to(&self, out: &mut Vec<u8>, first_kind: u8) {
        let (kind, version) = match *self {
            VersionChange::Found(version) => (0, version),
            VersionChange::Raise { to, .. } => (1, to),
            VersionChange::Migrated(number) => (2, number),
        };
        out.push(first_kind + kind);
        put_varint(out, version.0.into());

        if let VersionChange::Raise { snapshot_member, .. } = self {
            put_varint(out, snapshot_member.0);
        }
    }

    pub(crate) fn read_from(kind: u8, r: &mut Reader) -> Result<VersionChange, DecodeError> {
        let version = read_version(r)?;
        Ok(match kind {
            0 => VersionChange::Found(version),
            1 => {
                let snapshot_member = NodeId(r.varint("snapshot's member")?);
                VersionChange::Raise { to: version, snapshot_member }
            }
            _ => VersionChange::Migrated(version),
        })
    }
}

fn read_version(r: &mut Reader) -> Result<Version, DecodeError> {
    let number = r.varint("cluster version")?;
    Ok(Version(u32::try_from(number).unwrap_or(u32::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    const RAISE: VersionChange =
        VersionChange::Raise { to: Version(15), snapshot_member: NodeId(7) };

    fn after(changes: &[VersionChange]) -> (u32, u32) {
        let mut cluster = ClusterVersion::default();
        changes.iter().for_each(|change| cluster.apply(*change));
        (cluster.version.0, cluster.migrated.0)
    }

    #[test]
    fn founder_cannot_skip_the_migrations_of_an_upgrade() {
        let found = VersionChange::Found(Version(15));
        assert_eq!(after(&[found]), (15, 15));
        assert_eq!(after(&[RAISE, found]), (15, 12));
    }

    #[test]
    fn late_change_takes_nothing_back() {
        let migrated = |number| VersionChange::Migrated(Version(number));
        let lower = VersionChange::Raise { to: Version(14), snapshot_member: NodeId(8) };

        assert_eq!(after(&[RAISE, migrated(14), migrated(13), lower, RAISE]), (15, 14));
        assert_eq!(after(&[migrated(13)]), (12, 12));
    }

    #[test]
    fn changes_round_trip() {
        for change in
            [VersionChange::Found(Version(13)), RAISE, VersionChange::Migrated(Version(14))]
        {
            let command = Command::Version(change);
            assert_eq!(Command::decode(command.encode()), Ok(command));
        }
    }
}
