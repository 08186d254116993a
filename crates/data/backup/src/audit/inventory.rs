//! Compares listings of the target with all manifests, and with the chunks of the cluster's backups.
//!
//! An audit lists the manifests and one page of chunks. Rot shows in no listing, so some audits also reread a
//! few chunks, each in its turn.
//!
//! **Invariant**: a chunk counts as intact only up to the time of a write that an audit has authenticated.

use super::Audit;
use super::copies::{self, Contents, VolumeStock};
use crate::error::unless_damaged;
use crate::first_look::FirstLooks;
use crate::prune::{needed_chunks, pruned_ids};
use crate::repository::{MANIFESTS, is_manifest};
use crate::{BackupError, CLOCK_SKEW_MAX_MS, Repository, Result, Target};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most chunks that one audit downloads because they were written after the backups.
const DOWNLOADS_MAX: usize = 64;
/// The most backups whose lists of chunks one audit reads, as after a restart.
const CATCH_UP_MAX: usize = 5;
/// The number of the newest backups whose IDs the cluster remembers.
const REMEMBERED_MAX: usize = 100;
/// Rereading stops at the first of these limits, and goes on an hour later, or a day after the last chunk.
const REREAD_BYTES_MAX: u64 = 8 << 20;
const REREAD_CHUNKS_MAX: usize = 64;
const REREAD_INTERVAL_MS: u64 = 3_600_000;
const REREAD_PAUSE_MS: u64 = 24 * REREAD_INTERVAL_MS;

/// The cluster's good backups in the target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stock {
    pub count: usize,
    pub oldest_ms: u64,
    pub newest_ms: u64,
    /// The copies of the volumes that the newest of them, or a later backup, has; by `NAME/NUMBER`.
    pub volumes: BTreeMap<String, VolumeStock>,
    /// The other backups that have lost files, each with one of those.
    pub broken: BTreeMap<String, String>,
    /// Whether the audits have yet to reach some chunks of the latest backup.
    pub is_unproven: bool,
    /// Newest first.
    ids: Vec<String>,
    /// The chunk after which the next audit continues.
    cursor: String,
    /// The store's time up to which the chunks' files count as intact for a process that has no inventory
    /// yet, and what that time becomes when the cursor has passed all chunks.
    intact_ms: u64,
    next_intact_ms: u64,
    /// Whether the cursor has passed over chunks that are left for its next round.
    is_behind: bool,
    /// A chunk that was missing or damaged. A new backup may reuse it unread.
    damaged_chunk: Option<String>,
    /// The chunk after which rereading continues, and when it has stopped there.
    reread_cursor: String,
    reread_ms: Option<u64>,
}

/// A good or an extra backup of the cluster.
#[derive(Clone, Copy)]
struct Listed {
    began_ms: u64,
    /// The store's time of its manifest.
    written_ms: u64,
    is_extra: bool,
}

struct Chunk {
    /// The time up to which its file counts as intact.
    intact_ms: u64,
    /// The bits of the backups that need it.
    backups: u128,
}

/// The files that a process has read in earlier audits of one target.
#[derive(Default)]
pub struct Inventory {
    /// By the ID and the time of its file. Those of other clusters have no value.
    manifests: BTreeMap<(String, u64), Option<Listed>>,
    /// Of all the cluster's backups, including its applications', by their IDs.
    contents: BTreeMap<String, Contents>,
    /// The backups whose chunks are known, each with its bit.
    bits: BTreeMap<String, u128>,
    chunks: BTreeMap<String, Chunk>,
}

impl Inventory {
    /// Returns the cluster's backups by their IDs.
    fn read_manifests(
        &mut self,
        repository: &Repository,
        cluster: &str,
    ) -> Result<BTreeMap<String, Listed>> {
        let files = repository.parts().0.files_below(MANIFESTS).map_err(BackupError::Target)?;
        let mut manifests = BTreeMap::new();
        let mut own = BTreeMap::new();

        for (name, written_ms) in files.into_iter().filter(|(name, _)| is_manifest(name)) {
            let id = &name[MANIFESTS.len() + 1..];
            let file = (id.to_owned(), written_ms);
            let listed = match self.manifests.get(&file) {
                Some(known) => *known,
                None => match repository.manifest(id) {
                    Ok(backup) => {
                        if backup.cluster_id() == cluster {
                            self.contents.insert(id.to_owned(), Contents::of(&backup));
                        }

                        let is_extra = backup.is_extra();
                        let is_own = backup.cluster == cluster && (backup.is_good() || is_extra);
                        is_own.then(|| Listed {
                            began_ms: backup.created_ms(),
                            written_ms,
                            is_extra,
                        })
                    }
                    Err(BackupError::NotFound(_) | BackupError::Damaged { .. }) => continue,
                    Err(e) => return Err(e),
                },
            };

            own.extend(listed.map(|listed| (id.to_owned(), listed)));
            manifests.insert(file, listed);
        }

        let ids = BTreeSet::from_iter(manifests.keys().map(|(id, _)| id));
        self.contents.retain(|id, _| ids.contains(id));
        self.manifests = manifests;
        Ok(own)
    }

    /// Forgets all other backups, and the chunks that only those need.
    fn keep_only(&mut self, ids: &[&String]) {
        self.bits.retain(|id, _| ids.contains(&id));

        let used = self.bits.values().sum::<u128>();
        self.chunks.retain(|_, chunk| {
            chunk.backups &= used;
            chunk.backups != 0
        });
    }

    /// Adds a backup's chunks. The new ones count as intact up to a time.
    fn add(&mut self, repository: &Repository, id: &str, intact_ms: u64) -> Result<()> {
        let needed = needed_chunks(repository, &[&repository.manifest(id)?])?;
        let bit = 1 << self.bits.values().sum::<u128>().trailing_ones();

        for name in needed.into_iter().map(|chunk| chunk.file_name()) {
            self.chunks.entry(name).or_insert(Chunk { intact_ms, backups: 0 }).backups |= bit;
        }
        self.bits.insert(id.to_owned(), bit);
        Ok(())
    }

    /// Learns the chunks of the newest backups. Returns a damaged file that keeps it from that for `latest`.
    fn follow(
        &mut self,
        repository: &Repository,
        own: &BTreeMap<String, Listed>,
        latest: &String,
        stock: &mut Stock,
    ) -> Result<Option<String>> {
        let others = own.keys().rev().filter(|id| *id != latest).take(u128::BITS as usize - 1);
        let wanted = Vec::from_iter([latest].into_iter().chain(others));

        let mut unknown = wanted.clone();
        unknown.retain(|id| !self.bits.contains_key(*id) && stock.is_watched(id, latest));
        stock.is_behind |= unknown.len() > CATCH_UP_MAX;
        unknown.truncate(CATCH_UP_MAX);

        // The chunks of a pruned backup keep their time until its successors are known.
        if self.bits.len() + unknown.len() > u128::BITS as usize {
            self.keep_only(&wanted);
        }

        for id in unknown {
            match self.add(repository, id, stock.baseline_ms(&own[id])) {
                Err(BackupError::Damaged { name, .. }) if id == latest => return Ok(Some(name)),
                Err(BackupError::Damaged { name, .. }) => {
                    stock.note_broken(repository, id, &name)?
                }
                Err(BackupError::NotFound(_)) if id != latest => {}
                added => added?,
            }
        }

        self.keep_only(&wanted);
        Ok(None)
    }

    /// Checks the next page of chunks. Returns one of `latest` that is missing or damaged.
    fn sweep(
        &mut self,
        repository: &Repository,
        own: &BTreeMap<String, Listed>,
        latest: &String,
        stock: &mut Stock,
    ) -> Result<Option<String>> {
        if stock.cursor.is_empty() {
            stock.next_intact_ms = own[latest].written_ms;
            stock.is_behind = false;
        }

        if let Some(damaged) = self.follow(repository, own, latest, stock)? {
            return Ok(Some(damaged));
        }

        let latest_bit = self.bits[latest];
        if let Some(name) = &stock.damaged_chunk
            && self.chunks.get(name).is_some_and(|chunk| chunk.backups & latest_bit != 0)
            && !repository.is_intact(name)?
        {
            return Ok(Some(name.clone()));
        }

        let page =
            repository.parts().0.page("chunks", &stock.cursor).map_err(BackupError::Target)?;
        let ended_ms = own.values().map(|listed| listed.written_ms).max();
        let mut first_looks = FirstLooks::of_audit();
        let mut downloads = 0;

        for (name, chunk) in &mut self.chunks {
            let is_on_page =
                *name > stock.cursor && page.next.as_ref().is_none_or(|end| name <= end);
            let written_ms = page.files.get(name).copied();
            if !is_on_page || written_ms.is_some_and(|ms| ms <= chunk.intact_ms) {
                continue;
            }

            let owners = self.bits.iter().filter(|(_, bit)| chunk.backups & **bit != 0);
            let owners = owners.map(|(id, _)| id);
            let owners = Vec::from_iter(owners.filter(|id| stock.is_watched(id, latest)));
            if owners.is_empty() {
                continue;
            }

            // The many chunks of a first backup must not hold up the search for losses on later pages.
            let is_first_look = written_ms.is_some() && written_ms <= ended_ms;
            if is_first_look && first_looks.are_used_up() {
                stock.is_behind = true;
                continue;
            }

            let is_intact = if is_first_look {
                first_looks.is_intact(repository, name)?
            } else {
                downloads += 1;
                repository.is_intact(name)?
            };

            if is_intact {
                chunk.intact_ms = written_ms.unwrap_or(chunk.intact_ms);
            } else if owners.contains(&latest) {
                return Ok(Some(name.clone()));
            } else {
                owners.iter().try_for_each(|id| stock.note_broken(repository, id, name))?;
            }

            if downloads == DOWNLOADS_MAX {
                stock.cursor.clone_from(name);
                return Ok(None);
            }
        }

        if page.next.is_none() && !stock.is_behind {
            stock.intact_ms = stock.intact_ms.max(stock.next_intact_ms);
        }
        stock.cursor = page.next.unwrap_or_default();
        Ok(None)
    }

    /// Downloads the next chunks of `latest`, if that is due. Returns one that is missing or damaged.
    fn reread(
        &self,
        repository: &Repository,
        latest: &String,
        stock: &mut Stock,
        now_ms: u64,
    ) -> Result<Option<String>> {
        let pause_ms =
            if stock.reread_cursor.is_empty() { REREAD_PAUSE_MS } else { REREAD_INTERVAL_MS };
        if now_ms.abs_diff(*stock.reread_ms.get_or_insert(now_ms)) < pause_ms {
            return Ok(None);
        }
        stock.reread_ms = Some(now_ms);

        let cursor = std::mem::take(&mut stock.reread_cursor);
        let waiting = self.chunks.iter();
        let waiting = waiting
            .filter(|(name, chunk)| **name > cursor && chunk.backups & self.bits[latest] != 0);

        let mut bytes = 0;
        for (count, (name, _)) in (1..).zip(waiting) {
            let length = unless_damaged(repository.authenticate(name))?;
            bytes += length.unwrap_or(0);

            if length.is_none() || bytes >= REREAD_BYTES_MAX || count == REREAD_CHUNKS_MAX {
                stock.reread_cursor.clone_from(name);
                return Ok(length.is_none().then(|| name.clone()));
            }
        }
        Ok(None)
    }
}

impl Stock {
    /// Returns whether a backup's chunks are audited. One lost file is enough to know of an earlier backup.
    fn is_watched(&self, id: &str, latest: &str) -> bool {
        id == latest || !self.broken.contains_key(id)
    }

    /// Returns the time up to which earlier audits have authenticated the chunks of a backup.
    fn baseline_ms(&self, backup: &Listed) -> u64 {
        if backup.written_ms <= self.intact_ms {
            return backup.written_ms;
        }

        // It may have been running during those audits, which did not know its chunks.
        self.intact_ms.min(backup.began_ms.saturating_sub(CLOCK_SKEW_MAX_MS))
    }

    /// Notes that a backup lacks a file, unless pruning has deleted both since the listing.
    fn note_broken(&mut self, repository: &Repository, id: &str, file: &str) -> Result<()> {
        let manifest = format!("{MANIFESTS}/{id}");
        if repository.is_intact(&manifest)? {
            repository.note_finding(&manifest);
            repository.note_finding(file);
            self.broken.insert(id.to_owned(), file.to_owned());
        }
        Ok(())
    }

    /// Forgets the broken backups that are gone, or whose file is back.
    fn recheck_broken(
        &mut self,
        repository: &Repository,
        own: &BTreeMap<String, Listed>,
    ) -> Result<()> {
        self.broken.retain(|id, _| own.contains_key(id));

        for file in BTreeSet::from_iter(self.broken.values().cloned()) {
            if repository.is_intact(&file)? {
                self.broken.retain(|_, lacking| *lacking != file);
            }
        }
        Ok(())
    }
}

impl Audit {
    /// Audits all backups of the cluster. After an error, the audit is unchanged.
    pub fn audit_backups(
        &mut self,
        repository: &Repository,
        inventory: &mut Inventory,
        cluster: &str,
        now_ms: u64,
    ) -> Result<()> {
        let own = inventory.read_manifests(repository, cluster)?;
        let good = own.iter().filter(|(_, listed)| !listed.is_extra);
        let good = BTreeMap::from_iter(good.map(|(id, listed)| (id.clone(), listed.began_ms)));
        let mut stock = self.stock.clone().unwrap_or_default();
        let mut holding = self.backup.clone();

        stock.recheck_broken(repository, &own)?;
        let known_broken = stock.broken.clone();

        let expected = holding.expected.clone().filter(|id| good.contains_key(id));
        let latest = expected.as_ref().or(good.keys().next_back());
        stock.damaged_chunk = match latest {
            Some(id) => match inventory.sweep(repository, &own, id, &mut stock)? {
                None => inventory.reread(repository, id, &mut stock, now_ms)?,
                damaged => damaged,
            },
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
        if is_bucket && !stock.ids.is_empty() && holding.open_loss().is_none() {
            let pruned = pruned_ids(repository)?;
            if let Some(id) = stock.ids.iter().find(|id| !pruned.contains(id)) {
                holding.record_loss(id.clone(), now_ms);
            }
        }

        // While a loss is being reported, a new backup has already made up for it.
        if holding.loss.is_none()
            && let Some(id) = stock.broken.keys().rfind(|id| !known_broken.contains_key(*id))
        {
            holding.record_loss(id.clone(), now_ms);
        }

        let whole = good.iter().filter(|(id, _)| !stock.broken.contains_key(*id));
        let times = Vec::from_iter(whole.map(|(_, began_ms)| *began_ms));
        let newest_ms = times.iter().copied().max().unwrap_or(0);
        let intact = inventory.contents.iter().filter(|(id, _)| !stock.broken.contains_key(*id));
        let volumes = copies::count(intact.rev().map(|(_, contents)| contents), newest_ms);

        self.backup = holding;
        self.stock = Some(Stock {
            volumes,
            count: times.len(),
            is_unproven: latest.is_some_and(|id| stock.intact_ms < own[id].written_ms),
            oldest_ms: times.iter().copied().min().unwrap_or(0),
            newest_ms,
            ids: good.keys().rev().take(REMEMBERED_MAX).cloned().collect(),
            ..stock
        });
        Ok(())
    }
}
