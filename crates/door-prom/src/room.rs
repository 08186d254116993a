//! Disk space guard. Monitoring shares a disk with the keyspace, and the node stops if the keyspace
//! cannot write, so monitoring must back off first. With less than the reserve free, only samples
//! from the cluster's own nodes and from rules are ingested, so that alerts keep working. With less
//! than half of it free, nothing is ingested and the oldest blocks are deleted. The reserve comes
//! from `synod-disk`.

use crate::store::{Monitor, held};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Hysteresis against flapping: to recover, free space must exceed the threshold by the reserve
/// divided by this value.
const MORE: u64 = 10;
/// Minimum interval between disk checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Returns the total and free bytes of the disk that holds the series.
pub type Disk = Arc<dyn Fn() -> Option<(u64, u64)> + Send + Sync>;

/// The ingestion allowed by the free disk space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Level {
    /// All samples.
    All,
    /// Only samples from the cluster's own nodes and from rules.
    Own,
    /// No samples.
    Nothing,
}

/// Tracks free disk space and the resulting ingestion level.
pub(crate) struct Room {
    disk: Disk,
    /// The configured reserve.
    wanted: u64,
    level: AtomicU8,
    /// Free bytes at the last check. `reserve` is the effective reserve for that disk.
    free: AtomicU64,
    reserve: AtomicU64,
    looked: Mutex<Option<Instant>>,
}

impl Room {
    /// Creates a guard with a reserve of `wanted` bytes. 0 disables it.
    pub fn new(disk: Disk, wanted: u64) -> Room {
        Room {
            disk,
            wanted,
            level: AtomicU8::new(Level::All as u8),
            free: AtomicU64::new(u64::MAX),
            reserve: AtomicU64::new(0),
            looked: Mutex::default(),
        }
    }

    pub fn level(&self) -> Level {
        match self.level.load(Ordering::Relaxed) {
            0 => Level::All,
            1 => Level::Own,
            _ => Level::Nothing,
        }
    }

    /// Returns the effective reserve in bytes, or 0 if there is none.
    pub fn reserve(&self) -> u64 {
        self.reserve.load(Ordering::Relaxed)
    }

    /// Checks the disk unless it was checked recently, and logs any change of level.
    pub fn look(&self) {
        let mut looked = held(&self.looked);
        if looked.is_some_and(|at| at.elapsed() < LOOK_EVERY) {
            return;
        }
        *looked = Some(Instant::now());
        let Some((all, free)) = (self.disk)().filter(|_| self.wanted > 0) else { return };
        let reserve = match synod_disk::reserve(all) {
            // A setting above the default is capped at a tenth of the disk.
            usual if self.wanted > synod_disk::RESERVE_MAX => usual.max(self.wanted.min(all / 10)),
            usual => usual.min(self.wanted),
        };
        self.free.store(free, Ordering::Relaxed);
        self.reserve.store(reserve, Ordering::Relaxed);
        let (before, now) = (self.level(), level(self.level(), free, reserve));
        self.level.store(now as u8, Ordering::Relaxed);
        let taken = match now {
            Level::All => "everything",
            Level::Own => "what the cluster says of itself",
            Level::Nothing => "nothing",
        };
        if now > before {
            tracing::error!(
                free_bytes = free,
                reserve_bytes = reserve,
                taken,
                "the disk has less free than monitoring leaves to the keyspace: it takes less"
            );
        } else if now < before {
            tracing::info!(
                free_bytes = free,
                reserve_bytes = reserve,
                taken,
                "the disk has more free again: monitoring takes more"
            );
        }
    }

    /// Returns whether `bytes` of replacement data can be written. Half of the reserve must stay
    /// free while both the old and the new data exist.
    pub fn fits(&self, bytes: u64) -> bool {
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
    fn why(&self) -> String {
        format!(
            "the disk has {} bytes free, and monitoring leaves {} bytes to the keyspace \
             (monitor-reserve-bytes): samples are taken again when there is more",
            self.free.load(Ordering::Relaxed),
            self.reserve()
        )
    }
}

/// Computes the new level, applying hysteresis relative to `before`.
fn level(before: Level, free: u64, reserve: u64) -> Level {
    let kept = |bound: u64, level: Level| {
        let more = if before >= level { reserve / MORE } else { 0 };
        free >= bound.saturating_add(more)
    };
    if kept(reserve, Level::Own) {
        Level::All
    } else if kept(reserve / 2, Level::Nothing) {
        Level::Own
    } else {
        Level::Nothing
    }
}

impl Monitor {
    /// Checks that there is disk space for a scrape or push, and counts a rejection. `own` marks a
    /// scrape of the cluster's own nodes.
    pub(crate) fn has_room(&self, own: bool) -> Result<(), String> {
        let most = if own { Level::Own } else { Level::All };
        if self.0.room.level() <= most {
            return Ok(());
        }
        self.own().no_room.inc();
        Err(self.0.room.why())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_kept_in_two_steps_and_given_back_with_a_margin() {
        let mut now = Level::All;
        for (free, wanted) in [
            (1_000, Level::All),
            (999, Level::Own),
            (1_050, Level::Own),
            (500, Level::Own),
            (499, Level::Nothing),
            (599, Level::Nothing),
            (600, Level::Own),
            (1_100, Level::All),
            (10, Level::Nothing),
            (1_099, Level::Own),
            (5_000, Level::All),
        ] {
            now = level(now, free, 1_000);
            assert_eq!(now, wanted, "{free} free");
        }
    }

    #[test]
    fn a_small_disk_has_a_small_reserve_and_one_that_is_not_wanted_is_none() {
        let room = Room::new(Arc::new(|| Some((1_000, 350))), 1 << 30);
        assert!(room.fits(u64::MAX / 2), "nothing is known yet");
        room.look();
        assert_eq!((room.level(), room.reserve()), (Level::Own, 400));
        assert!(room.fits(150) && !room.fits(151));
        assert_eq!(room.take_shortfall(1_000), 0);
        let room = Room::new(Arc::new(|| Some((1_000, 150))), 1 << 30);
        room.look();
        assert_eq!([49, 50, 50].map(|blocks| room.take_shortfall(blocks)), [0, 50, 0]);
        let room = Room::new(Arc::new(|| Some((4_000, 0))), 0);
        room.look();
        assert_eq!((room.level(), room.reserve()), (Level::All, 0));
    }
}
