//! Decides when the keyspace must stop growing on a member's disk.
//!
//! Every member stores every write, so one member's verdict binds the cluster. A disk that something
//! else has filled is only that member's fault, and must not stop the others. The pressure therefore
//! rises only if the keyspace goes on growing on a disk that is short of space.

use crate::{DiskSpace, reserve};

/// The most that one merge of the state's tables writes before it frees the old tables.
const MERGE_BYTES_MAX: u64 = 384 << 20;

/// Which writes that add data must be refused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum KeyspacePressure {
    #[default]
    None,
    /// Large ones. That usually stops the cause, and spares the other clients.
    Low,
    /// All of them.
    Full,
}

/// Follows one member's disk and the size of its keyspace, old versions included.
#[derive(Clone, Copy, Debug)]
pub struct KeyspaceGauge {
    pressure: KeyspacePressure,
    /// The keyspace's size when the disk last had room, or when the pressure last changed.
    baseline: u64,
}

impl KeyspaceGauge {
    pub fn new(pressure: KeyspacePressure, keyspace_bytes: u64) -> KeyspaceGauge {
        KeyspaceGauge { pressure, baseline: keyspace_bytes }
    }

    /// Takes a measurement, and returns the pressure.
    pub fn update(&mut self, space: DiskSpace, keyspace_bytes: u64) -> KeyspacePressure {
        use KeyspacePressure::{Full, Low, None};
        let reserve = reserve(space.total);
        let merge = keyspace_bytes.min(MERGE_BYTES_MAX);
        let step = reserve / 32;
        // Leaving a level takes more space than entering it, so that the result does not flap.
        let is_below = |level: KeyspacePressure, floor: u64| {
            let margin = if self.pressure >= level { step } else { 0 };
            space.total > 0 && space.free < floor + merge + margin
        };
        let is_low = is_below(Low, reserve / 2);
        let is_full = is_below(Full, reserve / 3);
        let grown = keyspace_bytes.saturating_sub(self.baseline);
        // The state frees deleted data only when later writes make it merge its tables.
        let has_shrunk = keyspace_bytes + step < self.baseline;
        // The keyspace is stopped long before this, so stopping it would not save such a member.
        let is_lost = space.free < reserve / 8;
        let next = match self.pressure {
            _ if !is_low || has_shrunk => None,
            None if grown > step && !is_lost => Low,
            Low if is_full && grown > 2 * step => Full,
            Full if !is_full => Low,
            same => same,
        };
        if !is_low || has_shrunk || next != self.pressure {
            self.baseline = keyspace_bytes;
        }
        self.pressure = next;
        next
    }
}

#[cfg(test)]
mod tests {
    use super::KeyspacePressure::{Full, Low, None};
    use super::*;

    /// Feeds pairs of free space and keyspace size in MiB, on a disk whose reserve is 1 GiB.
    fn follow<const N: usize>(steps: [(u64, u64); N]) -> [KeyspacePressure; N] {
        let mut gauge = KeyspaceGauge::new(None, steps[0].1 << 20);
        steps.map(|(free, size)| {
            gauge.update(DiskSpace { total: 1 << 40, free: free << 20 }, size << 20)
        })
    }

    #[test]
    fn growing_keyspace_loses_large_writes_before_small_ones() {
        let steps = [(900, 5_000), (890, 5_010), (850, 5_050), (750, 5_150), (700, 5_200)];
        assert_eq!(follow(steps), [None, None, Low, Low, Full]);
    }

    #[test]
    fn disk_filled_by_something_else_refuses_nothing() {
        assert_eq!(follow([(9_000, 500), (600, 510), (600, 520), (0, 900)]), [None; 4]);
    }

    #[test]
    fn free_space_or_compaction_ends_the_pressure() {
        let fill = [(900, 5_000), (800, 5_100), (700, 5_200)];
        let after = |last| follow([fill[0], fill[1], fill[2], last])[3];
        let ends = [(740, 5_200), (900, 5_200), (950, 5_200), (700, 100)];
        assert_eq!(ends.map(after), [Full, Low, None, None]);
    }
}
