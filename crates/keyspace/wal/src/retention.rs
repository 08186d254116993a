//! Tracks which segments a journal still needs.
//!
//! **Invariant**: a segment is kept while it or an earlier segment may hold a record above the
//! compacted index.

/// Tracks the last log index of each live segment, for one cell. A driver of several cells must
/// keep the minimum of their results.
#[derive(Debug, Default)]
pub struct SegmentRetention {
    /// (segment, last index it may hold), oldest first.
    segments: Vec<(u64, u64)>,
}

impl SegmentRetention {
    /// Creates the tracker after recovery. No record in `segments` may concern an index above
    /// `last`.
    pub fn new(segments: &[u64], last: u64) -> SegmentRetention {
        SegmentRetention { segments: segments.iter().map(|s| (*s, last)).collect() }
    }

    /// Records that a batch with indexes up to `last` was written to `segment`.
    pub fn record_write(&mut self, segment: u64, last: u64) {
        match self.segments.last_mut() {
            Some((s, l)) if *s == segment => *l = last.max(*l),
            _ => self.segments.push((segment, last)),
        }
    }

    /// Releases the indexes up to `upto` and returns the first segment to keep. `current` is the
    /// segment being written.
    pub fn release(&mut self, upto: u64, current: u64) -> u64 {
        let upto = if synod_base::is_planted("journal: a segment is dropped too early") {
            upto + 300
        } else {
            upto
        };
        let keep = self.segments.iter().find(|(_, l)| *l > upto).map_or(current, |(s, _)| *s);
        self.segments.retain(|(s, _)| *s >= keep.min(current));
        keep
    }
}
