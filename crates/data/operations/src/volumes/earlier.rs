//! Chooses the earlier copy of files on which a new one builds. The node compares the volumes with that
//! copy's index, so a poor choice only costs time.

use crate::model::backup::DumpTarget;
use std::collections::BTreeMap;
use synod_backup::{Dump, InstanceVolumes, Repository};

/// The number of backups that are searched, from the latest.
const BACKUPS_MAX: usize = 200;

/// Reads the manifests of a target as they are needed.
#[derive(Default)]
pub(super) struct EarlierCopies {
    /// The IDs of the backups that have not been read, latest first.
    unread: Option<std::vec::IntoIter<String>>,
    /// The latest packed copy of each set of directories, latest first.
    copies: Vec<InstanceVolumes>,
}

impl EarlierCopies {
    fn of(&self, instance: u32, created_ms: &BTreeMap<String, u64>) -> Option<&InstanceVolumes> {
        self.copies.iter().find(|copy| copy.instance == instance && copy.created_ms == *created_ms)
    }

    /// Returns the latest copy of the same directories, or else of a volume with the same name, which is
    /// what a move or a restore leaves.
    pub fn find(&mut self, repository: &Repository, target: &DumpTarget) -> Option<&Dump> {
        // The backup reports the manifests that it cannot read when it compares itself with them.
        let list = || {
            let latest = repository.list().unwrap_or_default().into_iter().rev().take(BACKUPS_MAX);
            Vec::from_iter(latest).into_iter()
        };
        while self.of(target.instance, &target.volumes).is_none()
            && let Some(id) = self.unread.get_or_insert_with(list).next()
        {
            for copy in repository.manifest(&id).into_iter().flat_map(|backup| backup.volumes) {
                let is_packed = copy.dump().is_some_and(|dump| dump.packed.is_some());
                if is_packed && self.of(copy.instance, &copy.created_ms).is_none() {
                    self.copies.push(copy);
                }
            }
        }
        let is_namesake = |copy: &&InstanceVolumes| {
            copy.instance == target.instance && target.volumes.keys().any(|name| copy.has(name))
        };
        let same = self.of(target.instance, &target.volumes);
        same.or_else(|| self.copies.iter().find(is_namesake))?.dump()
    }
}
