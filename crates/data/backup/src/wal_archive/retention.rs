//! How long a series is kept after its successor's first base backup.
//!
//! The archive has the user's setting, because pruning runs without a cluster.

use super::{Series, WalArchive};
use crate::error::unless_damaged;
use crate::{BackupError, Result};
use synod_formats::DAY_MS;

/// The file of a series that has the number of days, if they have ever exceeded [`DAYS_MIN`].
pub(super) const RETENTION: &str = "retention.json";
/// A mistaken restore can be undone for at least this long.
const DAYS_MIN: u32 = 7;

impl Series {
    /// Records how far back the user wants to restore.
    pub fn set_retention(&self, days: u32) -> Result<()> {
        let days = days.max(DAYS_MIN);
        if unless_damaged(self.retention_days().map(Some))? == Some(days) {
            return Ok(());
        }
        self.put(RETENTION, days.to_string().into_bytes())
    }

    pub(super) fn retention_days(&self) -> Result<u32> {
        let Some(text) = self.read_text(RETENTION)? else { return Ok(DAYS_MIN) };
        text.parse().map_err(|e| BackupError::damaged(RETENTION, e))
    }
}

impl WalArchive {
    /// Returns the retention of the series that has the latest setting.
    pub(super) fn retention_ms(&self) -> Result<u64> {
        for series in self.all_series()?.iter().rev() {
            // A series without a base backup may have yet to get its first report.
            if !series.marks()?.is_empty() || series.read_text(RETENTION)?.is_some() {
                return Ok(u64::from(series.retention_days()?) * DAY_MS);
            }
        }
        Ok(u64::from(DAYS_MIN) * DAY_MS)
    }
}
