//! Remembers what each series has held, so that its deletion is noticed.
//!
//! A series' *receipt* lists its base backups that have had a mark. It lies outside `archives/`, where no
//! database can reach it. It is written after the marks, and deleted before them.

use super::catalog::MARKS;
use super::{Series, WalArchive};
use crate::{BackupError, Damage, Repository, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const RECEIPTS: &str = "receipts";

#[derive(Serialize, Deserialize, PartialEq, Default)]
struct Receipt {
    labels: BTreeSet<String>,
    /// The first base backup after all earlier ones were deleted, until it expires.
    restarted_at: Option<String>,
}

/// Returns the counterpart of a path below `archives/`.
pub(super) fn receipt_path(path: &str) -> String {
    path.replacen("archives", RECEIPTS, 1)
}

impl WalArchive {
    /// Lists the series that have a receipt, oldest first.
    fn receipted(&self) -> Result<Vec<Series>> {
        let target = self.repository.parts().0;
        let names = target.list(&receipt_path(&self.root)).map_err(BackupError::Target)?;
        let mut all = Vec::from_iter(names.iter().filter_map(|name| self.series(name).ok()));
        all.sort_by_key(|series| series.revision);
        Ok(all)
    }

    /// Returns whether the target has permitted all deletions.
    pub(super) fn delete_receipts_before(&self, revision: u64) -> Result<bool> {
        let old = self.receipted()?.into_iter().filter(|series| series.revision < revision);
        let names = Vec::from_iter(old.map(|series| receipt_path(&series.root())));
        let gone = self.repository.parts().0.try_delete(&names).map_err(BackupError::Target)?;
        Ok(!gone.contains(&false))
    }
}

impl Series {
    fn receipt(&self) -> Result<Receipt> {
        let name = receipt_path(&self.root());
        let Some(json) = self.archive.repository.read_mutable(&name)? else {
            return Ok(Receipt::default());
        };
        serde_json::from_slice(&json).map_err(|e| BackupError::damaged(&name, e))
    }

    /// Adds the labels that have a mark to the receipt, and drops those that have expired.
    pub(super) fn update_receipt(
        &self,
        mut labels: BTreeSet<String>,
        exists: impl Fn(&str) -> bool,
    ) -> Result<()> {
        if labels.is_empty() {
            return Ok(());
        }
        let old = match self.receipt() {
            // A damaged receipt must not stall the archive. It stays for the check to report, because
            // a new one would hide earlier deletions.
            Err(BackupError::Damaged { .. }) => return Ok(()),
            other => other?,
        };
        let kept =
            Vec::from_iter(old.labels.iter().filter(|label| exists(label.as_str())).cloned());
        // Expiry always leaves an old base backup. A running database fills a deleted series anew.
        let restarted_at = match kept.is_empty() && !old.labels.is_empty() {
            true => labels.first().cloned(),
            false => old.restarted_at.clone().filter(|label| exists(label.as_str())),
        };
        labels.extend(kept);
        let new = Receipt { labels, restarted_at };
        if new == old {
            return Ok(());
        }
        let json = serde_json::to_vec(&new).map_err(BackupError::local)?;
        self.change(&receipt_path(&self.root()), &json)
    }

    /// Compares the series with its receipt. It may be gone as a whole, unless it `is_needed`.
    fn loss(&self, is_needed: impl Fn() -> bool) -> Result<Option<Damage>> {
        let (Receipt { labels, restarted_at }, root) = (self.receipt()?, self.root());
        if labels.is_empty() {
            return Ok(None);
        }
        if self.list("")?.is_empty() {
            let receipt = receipt_path(&root);
            let reason = format!(
                "all its files are missing; if you have deleted them, delete {receipt} too"
            );
            return Ok(is_needed().then_some(Damage { name: root, reason }));
        }
        if let Some(label) = restarted_at {
            let reason = format!("all moments before base backup {label} were deleted");
            return Ok(Some(Damage { name: root, reason }));
        }
        // A running database writes new marks, but only for its last two base backups.
        let reason = match self.read_text(MARKS)? {
            None => Some("the file is missing".to_owned()),
            Some(_) if self.windows()?.is_empty() => Some("it has lost all its moments".to_owned()),
            Some(_) => {
                let lost = self.unmarked()?.into_iter().find(|label| labels.contains(label));
                lost.map(|label| format!("it has lost the moments of base backup {label}"))
            }
        };
        Ok(reason.map(|reason| Damage { name: format!("{root}/{MARKS}"), reason }))
    }
}

/// Returns the series and the marks that were deleted from a cluster's archives.
///
/// Users delete the archives of removed databases, so `is_needed` decides about a series that is gone. It
/// gets the service, the series' revision, and whether that series is the service's last.
pub fn find_deleted(
    repository: &Repository,
    cluster: &str,
    is_needed: impl Fn(&str, u64, bool) -> bool,
) -> Result<Vec<Damage>> {
    let mut damage = Vec::new();
    for archive in WalArchive::all(repository, RECEIPTS, cluster)? {
        let service = archive.root.rsplit('/').next().unwrap_or("");
        let all = archive.receipted()?;
        for (index, series) in all.iter().enumerate() {
            let is_last = index + 1 == all.len();
            let find = || match series.loss(|| is_needed(service, series.revision, is_last)) {
                // `check` reports the series' own files.
                Err(BackupError::Damaged { name, reason }) => {
                    let reason = format!(
                        "{reason}; deletions from its archive go unnoticed until you delete this file"
                    );
                    Ok(name.starts_with(RECEIPTS).then_some(Damage { name, reason }))
                }
                Err(BackupError::Unsupported(_)) => Ok(None),
                other => other,
            };
            // The series may have expired during the first look.
            if find()?.is_some() {
                damage.extend(find()?);
            }
        }
    }
    Ok(damage)
}
