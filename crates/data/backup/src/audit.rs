//! Finds out, in a few requests, whether the target still has the latest backup and the archives.
//!
//! **Invariants**
//! - The cluster remembers what the target has held, so emptying the target cannot hide a loss.
//! - A failed request neither begins nor ends a loss.
//! - A loss ends only after something that can be restored was seen in the target.

mod archive;
mod copies;
mod findings;
mod inventory;
mod restorable;

pub use copies::VolumeStock;
pub use inventory::{Inventory, Stock};
pub use restorable::Restorable;

use crate::repository::MANIFESTS;
use crate::{BackupError, Manifest, Repository, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key that holds the cluster's [`Audit`].
pub const AUDIT_KEY: &str = "synod/backup/audit";
/// The time between audits, and after one that could not read the target.
const INTERVAL_MS: u64 = 5 * 60_000;
const RETRY_MS: u64 = 60_000;
/// How long a loss is reported after its replacement, which may be quicker than any alert.
const REPORT_MS: u64 = 3_600_000;
/// The pause after a new backup that has not ended the loss.
const REPLACEMENT_PAUSE_MS: u64 = 3_600_000;
const SAMPLED_CHUNKS_MAX: usize = 6;

/// The latest look at the target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Audit {
    pub node: String,
    /// When it ended, in Unix ms.
    pub checked_ms: u64,
    /// A hash of the target's location.
    pub target: u64,
    /// The ID of the cluster's last good backup at that time, in whichever target.
    pub last_backup: String,
    pub is_unreadable: bool,
    pub backup: Holding,
    pub stock: Option<Stock>,
    /// By the name of the database's service.
    pub archives: BTreeMap<String, Holding>,
}

/// What the target must hold of the cluster's backups, or of one archive.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Holding {
    /// The ID of a backup, or the label of a base backup.
    expected: Option<String>,
    /// The lengths of some of the backup's files, which were authenticated once.
    sample: BTreeMap<String, u64>,
    memory: archive::Memory,
    pub loss: Option<Loss>,
    /// The first and the last moment of an archive's latest unbroken span, in Unix ms.
    pub span: Option<(u64, u64)>,
}

/// A backup or base backup that could no longer be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// Its ID or label.
    pub name: String,
    pub found_ms: u64,
    /// When something could be restored again.
    pub replaced_ms: Option<u64>,
}

impl Audit {
    pub fn is_due(&self, last_backup: &str, now_ms: u64) -> bool {
        let interval_ms = if self.is_unreadable { RETRY_MS } else { INTERVAL_MS };
        self.last_backup != last_backup || now_ms.abs_diff(self.checked_ms) >= interval_ms
    }

    /// Returns whether to replace a lost backup now, given the times of the last scheduled one.
    pub fn needs_backup(&self, began_ms: u64, ended_ms: u64, now_ms: u64) -> bool {
        // If the auditor's clock is ahead, backups must not repeat until this one has caught up.
        self.backup.open_loss().is_some_and(|loss| {
            (began_ms < loss.found_ms && loss.found_ms <= now_ms)
                || now_ms.saturating_sub(ended_ms) >= REPLACEMENT_PAUSE_MS
        })
    }

    /// Says what can be restored, for `synod doctor`. The databases `without_base` have reported that their
    /// current series restores nothing, which may be newer than the audit.
    pub fn restorable(&self, without_base: &[String]) -> Option<String> {
        let stock = self.stock.as_ref().filter(|_| !self.is_unreadable)?;
        let time = |ms: u64| format!("{:.16}Z", synod_formats::format_timestamp_ms(ms));
        let newest = time(stock.newest_ms);
        let mut parts = vec![match stock.count {
            0 => "no backup".to_owned(),
            _ if self.backup.open_loss().is_some() => "no backup for certain".to_owned(),
            1 => format!("the backup of {newest}"),
            count => format!("{count} backups, from {} to {newest}", time(stock.oldest_ms)),
        }];

        if stock.is_unproven && self.backup.open_loss().is_none() {
            parts[0] += ", of which the audits have yet to reach some new files";
        }

        parts.extend(stock.broken.keys().next_back().map(|id| match stock.broken.len() - 1 {
            0 => format!("not backup {id}, which has lost files"),
            more => format!("not backup {id} and {more} earlier ones, which have lost files"),
        }));
        parts.extend(self.archives.iter().map(|(service, archive)| match archive.span {
            Some(_) if without_base.contains(service) => {
                format!("no new commit of {service} until its base backup has ended")
            }
            Some((first, last)) => {
                format!("any moment of {service} from {} to at least {}", time(first), time(last))
            }
            None => format!("no moment of {service}"),
        }));
        Some(format!(
            "Can be restored, as read from the target at {}: {}.",
            time(self.checked_ms),
            parts.join("; ")
        ))
    }

    /// Describes the problems, for `synod doctor`.
    pub fn warnings(&self) -> Vec<String> {
        let describe = |what: String, loss: &Loss| match loss.replaced_ms {
            None => format!("the target has lost files of {what}, and has no replacement yet"),
            Some(_) => format!("the target had lost files of {what}, and now has a replacement"),
        };

        let backup =
            self.backup.loss.iter().map(|loss| describe(format!("backup {}", loss.name), loss));
        let archives = self.archives.iter().filter_map(|(service, archive)| {
            Some(describe(format!("the WAL archive of {service}"), archive.loss.as_ref()?))
        });
        let unreadable = self
            .is_unreadable
            .then(|| format!("{} cannot read the target, and its log has the reason", self.node));
        backup.chain(archives).chain(unreadable).collect()
    }
}

impl Holding {
    /// Returns the loss, unless it has been replaced.
    pub fn open_loss(&self) -> Option<&Loss> {
        self.loss.as_ref().filter(|loss| loss.replaced_ms.is_none())
    }

    /// Notes that a backup was written to the target.
    pub fn expect_backup(&mut self, id: &str) {
        if self.expected.as_deref() != Some(id) {
            self.expected = Some(id.to_owned());
            self.sample.clear();
        }
    }

    fn record_loss(&mut self, name: String, now_ms: u64) {
        let found_ms = self.open_loss().map_or(now_ms, |loss| loss.found_ms);
        self.loss = Some(Loss { name, found_ms, replaced_ms: None });
    }

    fn record_presence(&mut self, now_ms: u64) {
        if let Some(loss) = &mut self.loss
            && now_ms.abs_diff(*loss.replaced_ms.get_or_insert(now_ms)) >= REPORT_MS
        {
            self.loss = None;
        }
    }

    fn is_sample_unchanged(&self, repository: &Repository) -> Result<bool> {
        for (name, length) in &self.sample {
            if repository.parts().0.length(name).map_err(BackupError::Target)? != Some(*length) {
                return Ok(false);
            }
        }
        Ok(!self.sample.is_empty())
    }

    /// Looks for the expected backup, or a later good one, in whose favour it may have been pruned.
    pub fn audit_backup(
        &mut self,
        repository: &Repository,
        cluster: &str,
        now_ms: u64,
    ) -> Result<()> {
        if self.is_sample_unchanged(repository)? {
            self.record_presence(now_ms);
            return Ok(());
        }

        let mut later = repository.list()?;
        later.retain(|id| Some(id) > self.expected.as_ref());
        for id in self.expected.clone().into_iter().chain(later.into_iter().rev()) {
            let manifest = match repository.manifest(&id) {
                Err(BackupError::NotFound(_) | BackupError::Damaged { .. }) => continue,
                manifest => manifest?,
            };

            let is_own = manifest.cluster == cluster || self.expected.as_ref() == Some(&id);
            if is_own
                && manifest.is_good()
                && !manifest.is_extra()
                && let Some(sample) = take_sample(repository, &manifest)?
            {
                self.sample = sample;
                self.expected.get_or_insert(id);
                self.record_presence(now_ms);
                return Ok(());
            }
        }

        self.sample.clear();
        if let Some(id) = self.expected.clone() {
            self.record_loss(id, now_ms);
        }
        Ok(())
    }
}

/// Authenticates a backup's manifest and some chunks. Returns their lengths if all are intact.
fn take_sample(
    repository: &Repository,
    backup: &Manifest,
) -> Result<Option<BTreeMap<String, u64>>> {
    let cells = backup.cells.iter().flat_map(|cell| &cell.state.chunks);
    let dumps = backup.dumps().flat_map(|(_, dump)| &dump.chunks);
    let chunks = Vec::from_iter(cells.chain(dumps).chain(&backup.catalog.chunks));
    let step = chunks.len().div_ceil(SAMPLED_CHUNKS_MAX).max(1);
    let names = chunks.iter().step_by(step).map(|id| id.file_name());

    let mut sample = BTreeMap::new();
    for name in names.chain([format!("{MANIFESTS}/{}", backup.id)]) {
        match repository.authenticate(&name) {
            Ok(Some(length)) => sample.insert(name, length),
            Ok(None) | Err(BackupError::Damaged { .. }) => return Ok(None),
            Err(e) => return Err(e),
        };
    }
    Ok(Some(sample))
}
