//! Compares listings of the target with all manifests, and with all chunks of the latest backup.
//!
//! An audit lists the manifests and one page of chunks. It downloads only what has changed.

use super::Audit;
use crate::prune::{needed_chunks, pruned_ids};
use crate::repository::{MANIFESTS, is_manifest};
use crate::{BackupError, Repository, Result, Target};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most chunks that one audit downloads because of their time.
const DOWNLOADS_MAX: usize = 64;
/// The number of the newest backups whose IDs the cluster remembers.
const REMEMBERED_MAX: usize = 100;

/// The cluster's good backups in the target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stock {
    pub count: usize,
    pub oldest_ms: u64,
    pub newest_ms: u64,
    /// Newest first.
    ids: Vec<String>,
    /// The backup whose chunks the last audit has checked.
    swept: String,
    /// The chunk after which the next audit continues.
    cursor: String,
    /// The store's time up to which the chunks' files count as intact for a process that has no inventory
    /// yet, and what that time becomes when the cursor has passed all chunks.
    intact_ms: Option<u64>,
    next_intact_ms: u64,
    /// A chunk that was missing or damaged. A new backup may reuse it unread.
    damaged_chunk: Option<String>,
}

/// The files that a process has read in earlier audits of one target.
#[derive(Default)]
pub struct Inventory {
    /// By the ID and the time of its file: the start of each backup, if it is a good one of this cluster.
    manifests: BTreeMap<(String, u64), Option<u64>>,
    latest: String,
    /// The chunks of `latest`, each with the time up to which its file counts as intact.
    chunks: BTreeMap<String, u64>,
}

impl Inventory {
    /// Returns the start of each good backup of the cluster, by its ID.
    fn read_manifests(
        &mut self,
        repository: &Repository,
        cluster: &str,
    ) -> Result<BTreeMap<String, u64>> {
        let listed = repository.parts().0.files_below(MANIFESTS).map_err(BackupError::Target)?;
        let mut manifests = BTreeMap::new();
        let mut good = BTreeMap::new();

        for (name, written_ms) in listed.into_iter().filter(|(name, _)| is_manifest(name)) {
            let id = &name[MANIFESTS.len() + 1..];
            let file = (id.to_owned(), written_ms);
            let began_ms = match self.manifests.get(&file) {
                Some(known) => *known,
                None => match repository.manifest(id) {
                    Ok(one) => (one.cluster == cluster && one.is_good() && !one.is_extra())
                        .then(|| one.created_ms()),
                    Err(BackupError::NotFound(_) | BackupError::Damaged { .. }) => continue,
                    Err(e) => return Err(e),
                },
            };

            good.extend(began_ms.map(|ms| (id.to_owned(), ms)));
            manifests.insert(file, began_ms);
        }

        self.manifests = manifests;
        Ok(good)
    }

    /// Checks the next page of a backup's chunks. Returns one that is missing or damaged.
    fn sweep(
        &mut self,
        repository: &Repository,
        id: &str,
        stock: &mut Stock,
    ) -> Result<Option<String>> {
        let written_ms = self.manifests.keys().find(|file| file.0 == id).map_or(0, |file| file.1);
        let swept_ms = *stock.intact_ms.get_or_insert(written_ms);
        if stock.cursor.is_empty() {
            stock.next_intact_ms = written_ms;
        }

        if self.latest != id {
            let needed = repository.manifest(id).and_then(|one| needed_chunks(repository, &[&one]));
            let needed = match needed {
                Err(BackupError::Damaged { name, .. }) => return Ok(Some(name)),
                needed => needed?,
            };

            // A backup does not read all chunks that it reuses, so they keep their earlier time. Only the
            // inventory of the previous backup tells which those are.
            let knows_reused = stock.swept == self.latest && !self.latest.is_empty();
            let new_ms = if knows_reused { written_ms } else { swept_ms };
            let chunks = needed.into_iter().map(|chunk| {
                let name = chunk.file_name();
                let intact_ms = self.chunks.get(&name).copied().unwrap_or(new_ms);
                (name, intact_ms)
            });
            self.chunks = chunks.collect();
            self.latest = id.to_owned();
        }
        id.clone_into(&mut stock.swept);

        if let Some(name) = &stock.damaged_chunk
            && self.chunks.contains_key(name)
            && !repository.is_intact(name)?
        {
            return Ok(Some(name.clone()));
        }

        let page =
            repository.parts().0.page("chunks", &stock.cursor).map_err(BackupError::Target)?;
        let mut downloads = 0;
        for (name, intact_ms) in &mut self.chunks {
            let is_on_page =
                *name > stock.cursor && page.next.as_ref().is_none_or(|end| name <= end);
            let written_ms = page.files.get(name).copied();
            if !is_on_page || written_ms.is_some_and(|ms| ms <= *intact_ms) {
                continue;
            }

            if !repository.is_intact(name)? {
                return Ok(Some(name.clone()));
            }

            *intact_ms = written_ms.unwrap_or(*intact_ms);
            downloads += 1;
            if downloads == DOWNLOADS_MAX {
                stock.cursor.clone_from(name);
                return Ok(None);
            }
        }

        if page.next.is_none() {
            stock.intact_ms = Some(stock.next_intact_ms.max(swept_ms));
        }
        stock.cursor = page.next.unwrap_or_default();
        Ok(None)
    }
}

impl Audit {
    /// Audits all backups of the cluster. After an error, the audit is unchanged.
    ///
    /// A node of version 0.4 prunes without a note, so no backup is missed if the schedule `has_pruned`.
    pub fn audit_backups(
        &mut self,
        repository: &Repository,
        inventory: &mut Inventory,
        cluster: &str,
        has_pruned: bool,
        now_ms: u64,
    ) -> Result<()> {
        let good = inventory.read_manifests(repository, cluster)?;
        let mut stock = self.stock.clone().unwrap_or_default();
        let mut holding = self.backup.clone();

        let expected = holding.expected.clone().filter(|id| good.contains_key(id));
        let latest = expected.as_ref().or(good.keys().next_back());
        stock.damaged_chunk = match latest {
            Some(id) => inventory.sweep(repository, id, &mut stock)?,
            None => None,
        };

        if let Some((id, chunk)) = latest.zip(stock.damaged_chunk.as_ref()) {
            repository.note_finding(chunk);
            holding.record_loss(id.clone(), now_ms);
        } else if expected.is_some() && !holding.sample.is_empty() && holding.open_loss().is_none()
        {
            holding.record_presence(now_ms);
        } else {
            // An overwritten file may have kept its length.
            holding.sample.clear();
            holding.audit_backup(repository, cluster, now_ms)?;
        }

        let is_bucket = matches!(repository.parts().0, Target::S3(_));
        stock.ids.retain(|id| !good.contains_key(id));
        if is_bucket && !has_pruned && !stock.ids.is_empty() && holding.open_loss().is_none() {
            let pruned = pruned_ids(repository)?;
            if let Some(id) = stock.ids.iter().find(|id| !pruned.contains(id)) {
                holding.record_loss(id.clone(), now_ms);
            }
        }

        self.backup = holding;
        self.stock = Some(Stock {
            count: good.len(),
            oldest_ms: good.values().copied().min().unwrap_or(0),
            newest_ms: good.values().copied().max().unwrap_or(0),
            ids: good.keys().rev().take(REMEMBERED_MAX).cloned().collect(),
            ..stock
        });
        Ok(())
    }
}
