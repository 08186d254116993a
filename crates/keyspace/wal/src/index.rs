//! Maps log indexes to segments, so that old entries can be retained and read for a peer that is
//! catching up.
//!
//! **Invariants**
//! - Segments are dropped oldest first, so if any version of an entry remains, its last version
//!   does.
//! - A [`ReadPlan`] names every segment that may hold an index of its range.
//! - A read either returns all records that its segments had at planning time, or fails. A corrupt,
//!   deleted or recycled segment therefore cannot hide a later version of an entry.

use crate::disk::Disk;
use crate::format::Record;
use crate::scan::{scan_segment, segment_name};
use std::collections::VecDeque;
use std::io;

/// A summary of each live segment of one cell's journal.
#[derive(Debug, Default)]
pub struct SegmentIndex {
    segments: VecDeque<SegmentSummary>,
    /// The oldest segment that recovery needs.
    oldest_needed: u64,
    /// The lowest index that a peer may need.
    kept_from: Option<u64>,
}

#[derive(Debug)]
struct SegmentSummary {
    segment: u64,
    records: usize,
    /// The lowest and the highest index of its entries.
    span: Option<(u64, u64)>,
}

/// The segments to read for a range of indexes. The read can run on any thread, concurrently with
/// appends.
#[derive(Debug)]
pub struct ReadPlan {
    /// The first index.
    pub from: u64,
    /// The last index that these segments fully cover.
    pub upto: u64,
    /// Each segment, with the number of records that it must have.
    segments: Vec<(u64, usize)>,
}

impl SegmentIndex {
    /// Registers a durable record with entries in `span`. Every record must be registered, in
    /// order.
    pub fn register(&mut self, segment: u64, span: Option<(u64, u64)>) {
        match self.segments.back_mut() {
            Some(last) if last.segment == segment => {
                last.records += 1;
                let spans = last.span.into_iter().chain(span);
                last.span = spans.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            }
            _ => self.segments.push_back(SegmentSummary { segment, records: 1, span }),
        }
    }

    /// Records that recovery no longer needs the segments before `segment`.
    pub fn release_before(&mut self, segment: u64) {
        self.oldest_needed = self.oldest_needed.max(segment);
    }

    /// Returns the oldest segment that recovery needs.
    pub fn oldest_needed(&self) -> u64 {
        self.oldest_needed
    }

    /// Sets the lowest index that peers may need, or `None` if they need nothing.
    pub fn keep_from(&mut self, index: Option<u64>) {
        self.kept_from = index;
    }

    /// Returns the oldest segment to keep, with at most `extra_max` segments more than recovery
    /// needs, and removes older ones from the index.
    pub fn trim(&mut self, extra_max: u64) -> u64 {
        let oldest_kept = self.kept_from.and_then(|from| {
            self.segments.iter().find(|s| s.span.is_some_and(|(_, last)| last >= from))
        });
        let oldest_kept = oldest_kept.map_or(self.oldest_needed, |s| s.segment);
        let first =
            oldest_kept.clamp(self.oldest_needed.saturating_sub(extra_max), self.oldest_needed);
        while self.segments.front().is_some_and(|s| s.segment < first) {
            self.segments.pop_front();
        }
        first
    }

    /// Plans a read from `from` up to `upto`. The plan ends early where it would need a segment
    /// that does not span `from`. Usually only one segment does.
    pub fn plan(&self, from: u64, upto: u64) -> ReadPlan {
        let mut plan = ReadPlan { from, upto, segments: Vec::new() };
        for summary in &self.segments {
            match summary.span {
                Some((first, _)) if first > from => plan.upto = plan.upto.min(first - 1),
                Some((_, last)) if last >= from => {
                    plan.segments.push((summary.segment, summary.records));
                }
                _ => {}
            }
        }
        plan
    }
}

impl ReadPlan {
    /// Reads the records from the journal of `node`, in the order written.
    pub fn read(&self, disk: &mut impl Disk, node: u64) -> io::Result<Vec<Record>> {
        let mut records = Vec::new();
        for &(segment, expected) in &self.segments {
            let file = segment_name(segment);
            let scan = scan_segment(&disk.read(&file)?).ok();
            let scan = scan.filter(|scan| scan.owner == Some((node, segment)));
            let before = records.len();
            records.extend(scan.into_iter().flat_map(|s| s.batches).flat_map(|b| b.records));
            let found = records.len() - before;
            if found < expected {
                let message =
                    format!("{file} has only {found} readable records; expected {expected}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Journal, JournalOptions, MemDisk};

    fn index(spans: &[(u64, u64)]) -> SegmentIndex {
        let mut index = SegmentIndex::default();
        for (segment, span) in (1..).zip(spans) {
            index.register(segment, Some(*span));
            index.register(segment, None);
        }
        index
    }

    #[test]
    fn read_plan_stops_before_overwritten_entries() {
        let index = index(&[(1, 10), (11, 20), (15, 30)]);
        let plan = |from| {
            let plan = index.plan(from, 25);
            (plan.upto, plan.segments)
        };
        assert_eq!(plan(3), (10, vec![(1, 2)]));
        assert_eq!(plan(11), (14, vec![(2, 2)]));
        assert_eq!(plan(15), (25, vec![(2, 2), (3, 2)]));
        assert_eq!(plan(21), (25, vec![(3, 2)]));
    }

    #[test]
    fn segments_are_kept_for_peers_within_the_bound() {
        let mut index = index(&[(1, 10), (11, 20), (21, 30), (31, 40), (41, 50)]);
        assert_eq!(index.trim(0), 0, "recovery needs them all");
        index.release_before(4);
        index.keep_from(Some(10));
        assert_eq!(index.trim(9), 1);
        assert_eq!(index.trim(2), 2);
        assert!(index.plan(10, 30).segments.is_empty());
        index.keep_from(Some(45));
        assert_eq!(index.trim(9), 4, "recovery still needs it");
    }

    #[test]
    fn damaged_or_missing_segment_fails_the_read() {
        let options = JournalOptions { segment_bytes: 32 << 10, ..JournalOptions::default() };
        let (mut journal, _) = Journal::open(MemDisk::default(), 7, options).unwrap();
        let mut index = SegmentIndex::default();
        let payload = [1_u8; 2_000];
        for _ in 0..2 {
            let segment = journal.append([(1, &payload[..])].into_iter()).unwrap();
            index.register(segment, Some((1, 1)));
        }
        let plan = index.plan(1, 1);
        let file = segment_name(journal.segment());
        let mut disk = journal.into_disk();
        assert_eq!(plan.read(&mut disk, 7).expect("the file is readable").len(), 2);
        assert!(plan.read(&mut disk, 8).is_err(), "another node's");
        // Corrupt the second record, which supersedes the first.
        disk.overwrite(&file, 3_000, &[0; 64]);
        assert!(plan.read(&mut disk, 7).is_err());
        disk.remove(&file).unwrap();
        assert!(plan.read(&mut disk, 7).is_err());
    }
}
