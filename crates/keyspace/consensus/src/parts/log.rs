//! The suffix of the replicated log that is held in memory.
//!
//! **Invariants**
//! - Entries are contiguous from `start + 1`; terms never decrease.
//! - `start` is a real position: its term is known, all at or below it is
//!   committed, applied and durable in the state.
//! - Only [`Log::truncate`] and [`Log::reset`] remove entries at the end.

use crate::contract::{Entry, Limits, Proposal};
use crate::entries::{Entries, cost};
use std::collections::VecDeque;
use std::fmt;

/// Batches smaller than this are copied into a larger batch instead of being applied separately.
pub const BATCH_MIN: u64 = 64;

pub struct Log {
    start: u64,
    start_term: u64,
    start_sum: u64,
    last: u64,
    last_term: u64,
    /// The batches as appended. Most requests are for exactly one batch, which is shared without
    /// copying.
    runs: VecDeque<Run>,
}

/// A batch of entries appended together. Never empty.
struct Run {
    first: u64,
    entries: Entries,
    /// The cumulative size of the log through this run, for computing range sizes quickly.
    sum: u64,
}

impl Run {
    fn entry_at(&self, index: u64) -> &Entry {
        &self.entries[(index - self.first) as usize]
    }

    fn last(&self) -> u64 {
        self.first + self.entries.len() as u64 - 1
    }

    /// Returns the entries with indexes `from..=to`.
    fn part(&self, from: u64, to: u64) -> Entries {
        self.entries.subrange((from - self.first) as usize..(to + 1 - self.first) as usize)
    }
}

/// Returns the first position in `0..count` from which `later` holds. Searches exponentially from
/// the end, because most lookups are for recent entries.
pub fn search_from_end(count: usize, later: impl Fn(usize) -> bool) -> usize {
    let mut low = 0;
    let mut high = count;
    let mut step = 1;
    while low < high {
        let probe = high.saturating_sub(step).max(low);
        if later(probe) {
            (high, step) = (probe, 2 * step);
        } else {
            low = probe + 1;
            break;
        }
    }
    while low < high {
        let mid = low.midpoint(high);
        if later(mid) {
            high = mid;
        } else {
            low = mid + 1;
        }
    }
    high
}

/// Returns how many proposals fit within `max`, given `uncommitted` bytes. The first always fits if
/// nothing is uncommitted.
pub fn count_fitting(batch: &[Proposal], mut uncommitted: u64, max: u64) -> usize {
    let fits = |p: &&Proposal| {
        let before = uncommitted;
        let cost = cost(p.data.len());
        uncommitted += cost;
        before == 0 || uncommitted <= max
    };
    batch.iter().take_while(fits).count()
}

impl Log {
    pub fn new(start: u64, start_term: u64) -> Log {
        let last = start;
        let last_term = start_term;
        Log { start, start_term, start_sum: 0, last, last_term, runs: VecDeque::new() }
    }

    pub fn start(&self) -> u64 {
        self.start
    }

    pub fn start_term(&self) -> u64 {
        self.start_term
    }

    pub fn first(&self) -> u64 {
        self.start + 1
    }

    pub fn last(&self) -> u64 {
        self.last
    }

    pub fn last_term(&self) -> u64 {
        self.last_term
    }

    /// Returns the position of the run that contains `index`.
    fn run_position(&self, index: u64) -> Option<usize> {
        if index <= self.start || index > self.last {
            return None;
        }
        search_from_end(self.runs.len(), |i| self.runs[i].first > index).checked_sub(1)
    }

    fn run(&self, index: u64) -> Option<&Run> {
        self.run_position(index).map(|position| &self.runs[position])
    }

    /// Returns the term at `index`, if it is within the log.
    pub fn term(&self, index: u64) -> Option<u64> {
        if index == self.last {
            return Some(self.last_term);
        }
        if index == self.start {
            return Some(self.start_term);
        }
        self.run(index).map(|r| r.entry_at(index).term)
    }

    /// Appends entries to the end of the log.
    pub fn append(&mut self, entries: Entries) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        assert_eq!(first.index, self.last + 1, "appended entries leave a gap in the log");
        assert!(
            first.term >= self.last_term,
            "appended entry has a lower term than the last entry"
        );
        let follows = |w: &[Entry]| w[0].index + 1 == w[1].index && w[0].term <= w[1].term;
        debug_assert!(
            entries.windows(2).all(follows),
            "appended entries are not contiguous or their terms decrease"
        );
        let sum = self.cumulative_size(self.last) + entries.cost();
        (self.last, self.last_term) = (last.index, last.term);
        self.runs.push_back(Run { first: first.index, entries, sum });
    }

    /// Removes the entries from `from` on.
    pub fn truncate(&mut self, from: u64) {
        assert!(
            from > self.start,
            "cannot truncate committed entries at or before the log's start"
        );
        let sum = self.cumulative_size(from - 1);
        while self.runs.back().is_some_and(|r| r.first >= from) {
            self.runs.pop_back();
        }
        if let Some(run) = self.runs.back_mut().filter(|r| r.last() >= from) {
            (run.entries, run.sum) = (run.part(run.first, from - 1), sum);
        }
        self.last = self.last.min(from - 1);
        let last_term = self.runs.back().map(|r| r.entry_at(r.last()).term);
        self.last_term = last_term.unwrap_or(self.start_term);
    }

    /// Removes the entries up to and including `upto`.
    pub fn drop_to(&mut self, upto: u64) {
        let Some(term) = self.term(upto) else { return };
        self.start_sum = self.cumulative_size(upto);
        while self.runs.front().is_some_and(|r| r.last() <= upto) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut().filter(|r| r.first <= upto) {
            (run.entries, run.first) = (run.part(upto + 1, run.last()), upto + 1);
        }
        (self.start, self.start_term) = (upto, term);
    }

    /// Clears the log, which then starts after `start`.
    pub fn reset(&mut self, start: u64, term: u64) {
        *self = Log::new(start, term);
    }

    /// Returns the cumulative size up to and including `index`.
    fn cumulative_size(&self, index: u64) -> u64 {
        let Some(run) = self.run(index.min(self.last)) else { return self.start_sum };
        let after = (index.min(self.last) + 1 - run.first) as usize;
        run.sum - run.entries.cost_of(after..run.entries.len())
    }

    /// Returns the accounted size of the entries in `(after, upto]`.
    pub fn bytes(&self, after: u64, upto: u64) -> u64 {
        self.cumulative_size(upto).saturating_sub(self.cumulative_size(after))
    }

    /// Returns the entries in `from..=to`, limited to `max` bytes but at least one.
    pub fn entries(&self, from: u64, to: u64, max: u64) -> Entries {
        let to = to.min(self.last);
        let Some(position) = self.run_position(from).filter(|_| from <= to) else {
            return Entries::default();
        };
        let fits = max == u64::MAX || self.bytes(from - 1, to) <= max;
        let end = if fits { to } else { self.last_index_within(position, from, max) };
        let run = &self.runs[position];
        if end <= run.last() {
            return run.part(from, end);
        }
        let runs = self.runs.range(position..).flat_map(|r| &r.entries);
        runs.skip((from - run.first) as usize).take((end - from + 1) as usize).cloned().collect()
    }

    /// Returns the next batch to apply from `from..=to`: the rest of the run, or the whole range if
    /// that rest is small.
    pub fn batch(&self, from: u64, to: u64) -> Entries {
        let end = self.run(from).map_or(to, |run| run.last().min(to));
        let is_small = end + 1 - from < BATCH_MIN;
        self.entries(from, if is_small { to } else { end }, u64::MAX)
    }

    /// Returns the last index within `max` bytes from `from`, and at least `from`.
    fn last_index_within(&self, position: usize, from: u64, max: u64) -> u64 {
        let skipped = (from - self.runs[position].first) as usize;
        let rest = self.runs.range(position..).flat_map(|r| &r.entries).skip(skipped);
        let mut bytes = 0;
        let fitting = rest.take_while(|e| {
            bytes += cost(e.data.len());
            bytes <= max
        });
        from + (fitting.count() as u64).max(1) - 1
    }

    /// Returns the highest index at or below `index` whose term is at most `term`, and its term.
    /// This is the last position at which two logs can match, found by binary search. Never below
    /// the start.
    pub fn find_match_point(&self, index: u64, term: u64) -> (u64, u64) {
        let runs = self.runs.partition_point(|r| r.entries[0].term <= term);
        let last_in_term = runs.checked_sub(1).map_or(self.start, |i| {
            let run = &self.runs[i];
            run.first + run.entries.partition_point(|e| e.term <= term) as u64 - 1
        });
        let match_index = last_in_term.min(index).max(self.start);
        (match_index, self.term(match_index).unwrap_or(self.start_term))
    }

    /// Returns the index to compact to, if compaction is due. Compacts in steps, because each costs
    /// a journal record.
    pub fn compaction_target(&self, durable: u64, limits: &Limits) -> Option<u64> {
        let bytes = limits.retained_bytes_max as u64;
        let entries = limits.retained_entries_max as u64;
        let durable = durable.min(self.last);
        let should_compact = durable > self.start + entries + entries / 8
            || self.bytes(self.start, durable) > bytes + bytes / 8;
        should_compact.then(|| self.droppable(durable, bytes, entries))
    }

    /// Returns the index to compact to so that the retained entries up to `durable` fit both
    /// limits.
    fn droppable(&self, durable: u64, bytes_max: u64, entries_max: u64) -> u64 {
        let durable = durable.min(self.last);
        if durable <= self.start {
            return self.start;
        }
        let floor = self.cumulative_size(durable).saturating_sub(bytes_max);
        let by_bytes = if floor <= self.start_sum { self.start } else { self.index_at_size(floor) };
        by_bytes.max(durable.saturating_sub(entries_max)).clamp(self.start, durable)
    }

    /// Returns the first index at which the cumulative size reaches `floor`.
    fn index_at_size(&self, floor: u64) -> u64 {
        let position = self.runs.partition_point(|r| r.sum < floor);
        let Some(run) = self.runs.get(position) else { return self.last };
        let mut sum = run.sum - run.entries.cost();
        let below_floor = run.entries.iter().take_while(|e| {
            sum += cost(e.data.len());
            sum < floor
        });
        run.first + below_floor.count() as u64
    }
}

impl fmt::Debug for Log {
    /// Prints the entries without their batching, which does not affect behaviour.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Log after {}:{} ", self.start, self.start_term)?;
        f.debug_list().entries(self.runs.iter().flat_map(|r| &r.entries)).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::EntryKind;
    use bytes::Bytes;

    fn log(terms: &[u64]) -> Log {
        let mut log = Log::new(0, 0);
        for (&term, index) in terms.iter().zip(1..) {
            log.append(Entry { index, term, kind: EntryKind::Command, data: Bytes::new() }.into());
        }
        log
    }

    #[test]
    fn search_finds_first_match_at_any_position() {
        for count in 0..40 {
            for first in 0..=count {
                assert_eq!(search_from_end(count, |i| i >= first), first);
            }
        }
    }

    #[test]
    fn finds_last_index_where_logs_may_match() {
        let log = log(&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6]);
        assert_eq!(log.find_match_point(10, 6), (10, 6));
        assert_eq!(log.find_match_point(10, 4), (5, 4));
        assert_eq!(log.find_match_point(10, 3), (3, 1));
        assert_eq!(log.find_match_point(2, 9), (2, 1));
        assert_eq!(log.find_match_point(10, 0), (0, 0));
    }

    #[test]
    fn retained_entries_stay_within_limits() {
        let mut log = log(&[1; 100]);
        assert_eq!(log.droppable(80, u64::MAX, 10), 70);
        assert_eq!(log.droppable(80, 10 * cost(0), u64::MAX), 70);
        assert_eq!(log.droppable(80, u64::MAX, u64::MAX), 0);
        assert_eq!(log.droppable(80, 0, 0), 80);
        log.drop_to(70);
        assert_eq!((log.first(), log.last(), log.term(70), log.term(69)), (71, 100, Some(1), None));
        assert_eq!(log.droppable(80, 10 * cost(0), u64::MAX), 70);
        assert_eq!(log.bytes(70, 80), 10 * cost(0));
        assert_eq!(log.entries(75, 100, 3 * cost(0)).len(), 3);
        assert_eq!(log.entries(75, 100, 0).len(), 1);
        assert_eq!(log.entries(101, 101, u64::MAX).len(), 0);
    }

    #[test]
    fn log_behavior_is_independent_of_append_batching() {
        let entry = |index| Entry {
            index,
            term: index / 4 + 1,
            kind: EntryKind::Command,
            data: vec![0; index as usize].into(),
        };
        for size in [1, 2, 3, 7, 20] {
            let mut one = Log::new(0, 0);
            let mut runs = Log::new(0, 0);
            (1..=20).for_each(|i| one.append(entry(i).into()));
            for from in (1..=20).step_by(size) {
                runs.append((from..=20.min(from + size as u64 - 1)).map(entry).collect());
            }
            let assert_same = |one: &Log, runs: &Log| {
                assert_eq!(format!("{one:?}"), format!("{runs:?}"));
                assert_eq!((one.last(), one.last_term()), (runs.last(), runs.last_term()));
                for (a, b) in (0..22).flat_map(|a| (0..22).map(move |b| (a, b))) {
                    assert_eq!(one.term(a), runs.term(a));
                    assert_eq!(one.bytes(a, b), runs.bytes(a, b));
                    assert_eq!(one.find_match_point(a, b), runs.find_match_point(a, b));
                    let droppable = |log: &Log| log.droppable(a, b * 20, 20 - b.min(20));
                    assert_eq!(droppable(one), droppable(runs));
                    for max in [0, 40, 200, u64::MAX] {
                        assert_eq!(one.entries(a, b, max), runs.entries(a, b, max));
                    }
                }
            };
            assert_same(&one, &runs);
            one.truncate(18);
            runs.truncate(18);
            assert_same(&one, &runs);
            one.drop_to(5);
            runs.drop_to(5);
            assert_same(&one, &runs);
            assert_eq!((runs.start(), runs.start_term(), runs.last()), (5, 2, 17));
        }
    }
}
