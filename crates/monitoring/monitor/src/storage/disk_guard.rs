//! Disk space guard. Monitoring shares a disk with the keyspace, and the node stops if the keyspace
//! cannot write, so monitoring must back off first. With less than the reserve free, only samples
//! from the cluster's own nodes and from rules are ingested, so that alerts keep working. With less
//! than half of it free, nothing is ingested and the oldest blocks are deleted. The reserve comes
//! from `synod-disk`.

use crate::monitor::{Monitor, lock_ignoring_poison};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Hysteresis against flapping: to recover, free space must exceed the threshold by the reserve
/// divided by this value.
const HYSTERESIS_DIVISOR: u64 = 10;
/// Minimum interval between disk checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the total and free bytes of the disk that holds the series.
pub type DiskUsageFn = Arc<dyn Fn() -> Option<(u64, u64)> + Send + Sync>;

/// The ingestion allowed by the free disk space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum IngestLevel {
    /// All samples.
    All,
    /// Only samples from the cluster's own nodes and from rules.
    ClusterOnly,
    /// No samples.
    Nothing,
}

/// Tracks free disk space and the resulting ingestion level.
pub(crate) struct DiskGuard {
    disk: DiskUsageFn,
    configured_reserve: u64,
    level: AtomicU8,
    /// Free bytes at the last check. `reserve` is the effective reserve for that disk.
    free: AtomicU64,
    reserve: AtomicU64,
    checked_at: Mutex<Option<Instant>>,
}

impl DiskGuard {
    /// Creates a guard with a reserve of `configured_reserve` bytes. 0 disables it.
    pub fn new(disk: DiskUsageFn, configured_reserve: u64) -> DiskGuard {
        DiskGuard {
            disk,
            configured_reserve,
            level: AtomicU8::new(IngestLevel::All as u8),
            free: AtomicU64::new(u64::MAX),
            reserve: AtomicU64::new(0),
            checked_at: Mutex::default(),
        }
    }

    pub fn level(&self) -> IngestLevel {
        match self.level.load(Ordering::Relaxed) {
            0 => IngestLevel::All,
            1 => IngestLevel::ClusterOnly,
            _ => IngestLevel::Nothing,
        }
    }

    /// Returns the effective reserve in bytes, or 0 if there is none.
    pub fn reserve(&self) -> u64 {
        self.reserve.load(Ordering::Relaxed)
    }

    /// Checks the disk unless it was checked recently, and logs any change of level.
    pub fn check(&self) {
        let mut checked_at = lock_ignoring_poison(&self.checked_at);
        if checked_at.is_some_and(|time| time.elapsed() < CHECK_INTERVAL) {
            return;
        }
        *checked_at = Some(Instant::now());
        let Some((total, free)) = (self.disk)().filter(|_| self.configured_reserve > 0) else {
            return;
        };
        let reserve = match synod_disk::reserve(total) {
            // A setting above the default is capped at a tenth of the disk.
            default if self.configured_reserve > synod_disk::RESERVE_MAX => {
                default.max(self.configured_reserve.min(total / 10))
            }
            default => default.min(self.configured_reserve),
        };
        self.free.store(free, Ordering::Relaxed);
        self.reserve.store(reserve, Ordering::Relaxed);
        let before = self.level();
        let current = level(self.level(), free, reserve);
        self.level.store(current as u8, Ordering::Relaxed);
        let taken = match current {
            IngestLevel::All => "everything",
            IngestLevel::ClusterOnly => "the cluster's own metrics",
            IngestLevel::Nothing => "nothing",
        };
        if current > before {
            tracing::error!(
                free_bytes = free,
                reserve_bytes = reserve,
                taken,
                "free disk space is below the reserve; limiting the ingestion of samples"
            );
        } else if current < before {
            tracing::info!(
                free_bytes = free,
                reserve_bytes = reserve,
                taken,
                "free disk space has recovered; easing the limit on the ingestion of samples"
            );
        }
    }

    /// Returns whether `bytes` of replacement data can be written. Half of the reserve must stay
    /// free while both the old and the new data exist.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        let free = self.free.load(Ordering::Relaxed);
        free.saturating_sub(self.reserve() / 2) >= bytes
    }

    /// Returns how many bytes of old blocks must be deleted to free half of the reserve, and counts
    /// them as free. Returns 0 if deleting all `evictable` bytes would not suffice, so that history
    /// is not lost for nothing.
    pub fn take_shortfall(&self, evictable: u64) -> u64 {
        let shortfall = (self.reserve() / 2).saturating_sub(self.free.load(Ordering::Relaxed));
        if shortfall > evictable {
            return 0;
        }
        self.free.fetch_add(shortfall, Ordering::Relaxed);
        shortfall
    }

    /// Returns the error message for a rejected scrape or push.
    fn rejection_message(&self) -> String {
        format!(
            "the disk has {} bytes free, and {} bytes are reserved for the keyspace \
             (monitor-reserve-bytes): ingestion resumes when space is freed",
            self.free.load(Ordering::Relaxed),
            self.reserve()
        )
    }
}

/// Computes the new level, applying hysteresis relative to `before`.
fn level(before: IngestLevel, free: u64, reserve: u64) -> IngestLevel {
    let is_above = |bound: u64, level: IngestLevel| {
        let margin = if before >= level { reserve / HYSTERESIS_DIVISOR } else { 0 };
        free >= bound.saturating_add(margin)
    };
    if is_above(reserve, IngestLevel::ClusterOnly) {
        IngestLevel::All
    } else if is_above(reserve / 2, IngestLevel::Nothing) {
        IngestLevel::ClusterOnly
    } else {
        IngestLevel::Nothing
    }
}

impl Monitor {
    /// Checks that there is disk space for a scrape or push, and counts a rejection. `is_cluster` marks a
    /// scrape of the cluster's own nodes.
    pub(crate) fn check_disk_space(&self, is_cluster: bool) -> Result<(), String> {
        let max = if is_cluster { IngestLevel::ClusterOnly } else { IngestLevel::All };
        if self.0.disk_guard.level() <= max {
            return Ok(());
        }
        self.metrics().disk_rejections.inc();
        Err(self.0.disk_guard.rejection_message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_reserve_has_two_levels_with_hysteresis() {
        let mut now = IngestLevel::All;
        for (free, configured_reserve) in [
            (1_000, IngestLevel::All),
            (999, IngestLevel::ClusterOnly),
            (1_050, IngestLevel::ClusterOnly),
            (500, IngestLevel::ClusterOnly),
            (499, IngestLevel::Nothing),
            (599, IngestLevel::Nothing),
            (600, IngestLevel::ClusterOnly),
            (1_100, IngestLevel::All),
            (10, IngestLevel::Nothing),
            (1_099, IngestLevel::ClusterOnly),
            (5_000, IngestLevel::All),
        ] {
            now = level(now, free, 1_000);
            assert_eq!(now, configured_reserve, "{free} free");
        }
    }

    #[test]
    fn reserve_shrinks_on_small_disks_and_zero_disables() {
        let guard = DiskGuard::new(Arc::new(|| Some((1_000, 350))), 1 << 30);
        assert!(guard.has_space_for(u64::MAX / 2), "nothing is known yet");
        guard.check();
        assert_eq!((guard.level(), guard.reserve()), (IngestLevel::ClusterOnly, 400));
        assert!(guard.has_space_for(150) && !guard.has_space_for(151));
        assert_eq!(guard.take_shortfall(1_000), 0);
        let guard = DiskGuard::new(Arc::new(|| Some((1_000, 150))), 1 << 30);
        guard.check();
        assert_eq!([49, 50, 50].map(|blocks| guard.take_shortfall(blocks)), [0, 50, 0]);
        let guard = DiskGuard::new(Arc::new(|| Some((4_000, 0))), 0);
        guard.check();
        assert_eq!((guard.level(), guard.reserve()), (IngestLevel::All, 0));
    }
}
