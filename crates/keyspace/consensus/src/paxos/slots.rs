//! The acceptor's in-memory store of accepted values, by slot.
//!
//! **Invariants**
//! - All slots up to `start` are chosen, applied and durable in the state machine.
//! - All slots up to `commit` are chosen and present. Later slots may have holes.
//! - A chosen value never changes.

use crate::contract::{Entry, WriteSeq};
use crate::entries::{Entries, cost};
use crate::parts::log::{BATCH_MIN, search_from_end};
use std::collections::VecDeque;
use std::fmt;
use std::ops::{Range, RangeInclusive};

/// Values of consecutive slots that were accepted together. Never empty.
#[derive(Clone, Debug)]
pub struct Run {
    /// The first slot.
    pub first: u64,
    /// The values.
    pub entries: Entries,
    /// The ballot in which this node accepted the values.
    pub ballot: u64,
    /// The write that makes them durable.
    pub seq: WriteSeq,
    /// Whether they are known to be chosen (all slots up to the commit index are).
    pub chosen: bool,
}

impl Run {
    /// Returns the last slot.
    pub fn last(&self) -> u64 {
        self.first + self.entries.len() as u64 - 1
    }

    /// Returns the positions of `slots` within this run. The two must overlap.
    fn positions(&self, slots: &RangeInclusive<u64>) -> Range<usize> {
        let from = self.first.max(*slots.start());
        let to = self.last().min(*slots.end());
        (from - self.first) as usize..(to + 1 - self.first) as usize
    }

    /// Returns this run's values within `slots`. The two must overlap.
    pub fn part(&self, slots: &RangeInclusive<u64>) -> Entries {
        self.entries.subrange(self.positions(slots))
    }

    /// Returns the accounted size of this run's values within `slots`.
    pub fn cost(&self, slots: &RangeInclusive<u64>) -> u64 {
        self.entries.cost_of(self.positions(slots))
    }

    /// Returns whether the values were proposed in `round` and are not marked as chosen. Meaningful
    /// only beyond the commit index.
    pub fn is_open(&self, round: u64) -> bool {
        self.ballot == round && !self.chosen
    }

    fn entry_at(&self, slot: u64) -> &Entry {
        &self.entries[(slot - self.first) as usize]
    }
}

#[derive(Debug)]
pub struct SlotValue<'a> {
    /// The ballot in which this node accepted the value.
    pub ballot: u64,
    pub entry: &'a Entry,
    /// Whether it is known to be chosen.
    pub chosen: bool,
}

pub struct Slots {
    start: u64,
    start_term: u64,
    commit: u64,
    /// The batches as accepted, in slot order.
    runs: VecDeque<Run>,
    bytes: u64,
}

impl Slots {
    pub fn new(start: u64, start_term: u64) -> Slots {
        Slots { start, start_term, commit: start, runs: VecDeque::new(), bytes: 0 }
    }

    pub fn start(&self) -> u64 {
        self.start
    }

    /// Returns the last slot of the contiguous chosen prefix.
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// Returns the last slot that has a value.
    pub fn last(&self) -> u64 {
        self.runs.back().map_or(self.start, Run::last)
    }

    /// Returns the accounted size of all stored values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the position of the first run that ends at or after `slot`.
    fn run_position(&self, slot: u64) -> usize {
        search_from_end(self.runs.len(), |i| self.runs[i].last() >= slot)
    }

    /// Returns the run that contains `slot`.
    pub fn run(&self, slot: u64) -> Option<&Run> {
        self.runs.get(self.run_position(slot)).filter(|r| r.first <= slot)
    }

    /// Returns the runs that overlap `slots`.
    pub fn runs(&self, slots: RangeInclusive<u64>) -> impl Iterator<Item = &Run> + Clone {
        let end = *slots.end();
        self.runs.range(self.run_position(*slots.start())..).take_while(move |r| r.first <= end)
    }

    pub fn get(&self, slot: u64) -> Option<SlotValue<'_>> {
        self.run(slot).map(|run| self.slot_value(run, slot))
    }

    fn slot_value<'a>(&self, run: &'a Run, slot: u64) -> SlotValue<'a> {
        let chosen = run.chosen || slot <= self.commit;
        SlotValue { ballot: run.ballot, entry: run.entry_at(slot), chosen }
    }

    /// Returns the ballot in which the slot's value was first proposed.
    pub fn term(&self, slot: u64) -> Option<u64> {
        if slot == self.start {
            return Some(self.start_term);
        }
        self.get(slot).map(|s| s.entry.term)
    }

    /// Stores values. The caller must have checked that accepting them is allowed.
    pub fn put(&mut self, run: Run) {
        let first = run.first;
        let last = run.last();
        if run.first <= self.start {
            return;
        }
        self.bytes += run.entries.cost();
        if first > self.last() {
            return self.runs.push_back(run);
        }
        self.split(first);
        self.split(last + 1);
        let from = self.run_position(first);
        let to = self.run_position(last + 1);
        for old in self.runs.drain(from..to) {
            assert!(!old.chosen && old.first > self.commit, "attempted to replace a chosen value");
            self.bytes -= old.entries.cost();
        }
        self.runs.insert(from, run);
    }

    /// Splits the run that contains `slot`, if any, so that a run starts at `slot`.
    fn split(&mut self, slot: u64) {
        let position = self.run_position(slot);
        let Some(run) = self.runs.get_mut(position).filter(|r| r.first < slot) else { return };
        let tail = Run { first: slot, entries: run.part(&(slot..=run.last())), ..run.clone() };
        run.entries = run.part(&(run.first..=slot - 1));
        self.runs.insert(position + 1, tail);
    }

    /// Marks `slot` as chosen.
    pub fn set_chosen(&mut self, slot: u64) {
        self.split(slot);
        self.split(slot + 1);
        let position = self.run_position(slot);
        self.runs[position].chosen = true;
    }

    /// Advances the commit index. All slots up to `upto` must be chosen and present.
    pub fn set_commit(&mut self, upto: u64) {
        self.commit = self.commit.max(upto);
    }

    /// Returns the end of the contiguous prefix of `from..=to` whose runs satisfy `fits`, or `from -
    /// 1` if it is empty.
    pub fn contiguous_end(&self, from: u64, to: u64, fits: impl Fn(&Run) -> bool) -> u64 {
        let mut end = from - 1;
        for run in self.runs(from..=to) {
            if run.first > end + 1 || !fits(run) {
                break;
            }
            end = run.last();
        }
        end.min(to.max(from - 1))
    }

    /// Returns the values in `from..=to`, limited to `max` bytes but at least one. All must be
    /// present.
    pub fn entries(&self, from: u64, to: u64, max: u64) -> Entries {
        let Some(first) = self.run(from).filter(|_| from <= to) else { return Entries::default() };
        let mut end = from - 1;
        let mut left = max;
        for run in self.runs(from..=to) {
            let positions = run.positions(&(from..=to));
            let cost_all = run.entries.cost_of(positions.clone());
            if cost_all <= left {
                (end, left) = (end + positions.len() as u64, left - cost_all);
                continue;
            }
            let fits = |e: &&Entry| {
                let rest = left.checked_sub(cost(e.data.len()));
                left = rest.unwrap_or(0);
                rest.is_some()
            };
            end += run.entries[positions].iter().take_while(fits).count() as u64;
            break;
        }
        self.slice(first, from, end.max(from))
    }

    /// Returns the next batch to apply from `from..=to`: the rest of the run, or the whole range if
    /// that rest is small.
    pub fn batch(&self, from: u64, to: u64) -> Entries {
        let Some(run) = self.run(from) else { return Entries::default() };
        let end = run.last().min(to);
        let is_small = end + 1 - from < BATCH_MIN;
        self.slice(run, from, if is_small { to } else { end })
    }

    /// Returns the values in `from..=to`. `run` must contain `from`.
    fn slice(&self, run: &Run, from: u64, to: u64) -> Entries {
        if to <= run.last() {
            return run.part(&(from..=to));
        }
        let entries = self.runs(from..=to).flat_map(|r| &r.entries);
        entries.filter(|e| (from..=to).contains(&e.index)).cloned().collect()
    }

    /// Returns the accepted values in `from..=upto`, limited to `max` bytes but at least one, and
    /// the slot to continue from.
    pub fn range(&self, from: u64, upto: u64, max: u64) -> (Vec<SlotValue<'_>>, Option<u64>) {
        let mut found = Vec::new();
        let mut bytes = 0;
        for run in self.runs(from..=upto) {
            for slot in from.max(run.first)..=upto.min(run.last()) {
                let value = self.slot_value(run, slot);
                bytes += cost(value.entry.data.len());
                if bytes > max && !found.is_empty() {
                    return (found, Some(slot));
                }
                found.push(value);
            }
        }
        (found, None)
    }

    /// Drops the slots up to and including `upto`, which must be chosen.
    pub fn drop_to(&mut self, upto: u64) {
        let Some(term) = self.term(upto) else { return };
        self.reset(upto, term);
    }

    /// Drops the slots up to `start`, whose value was first proposed in `term`. Keeps later slots.
    pub fn reset(&mut self, start: u64, term: u64) {
        self.split(start + 1);
        while let Some(run) = self.runs.pop_front_if(|r| r.first <= start) {
            self.bytes -= run.entries.cost();
        }
        (self.start, self.start_term) = (start, term);
        self.commit = self.commit.max(start);
    }

    /// Returns the slot to compact to, at most `durable`, so that the retained values fit both
    /// limits.
    pub fn droppable(&self, durable: u64, bytes_max: u64, entries_max: u64) -> u64 {
        let durable = durable.min(self.commit);
        let mut upto = self.start;
        let mut bytes = self.bytes;
        let is_within_limits = |upto: u64, bytes| {
            upto >= durable || (bytes <= bytes_max && durable - upto <= entries_max)
        };
        for run in &self.runs {
            if !is_within_limits(run.last(), bytes - run.entries.cost()) {
                (upto, bytes) = (run.last(), bytes - run.entries.cost());
                continue;
            }
            for entry in &run.entries {
                if is_within_limits(upto, bytes) {
                    return upto;
                }
                (upto, bytes) = (entry.index, bytes - cost(entry.data.len()));
            }
        }
        upto
    }
}

impl fmt::Debug for Slots {
    /// Prints the slots without their batching, which does not affect behaviour.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Slots after {}:{} commit {} ", self.start, self.start_term, self.commit)?;
        let slots = |r: &'_ Run| (r.first..=r.last()).map(|s| (s, r.seq)).collect::<Vec<_>>();
        let all_slots = self.runs.iter().flat_map(slots);
        f.debug_list().entries(all_slots.map(|(slot, seq)| (self.get(slot), seq))).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::EntryKind;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn run(first: u64, len: u64, ballot: u64) -> Run {
        let entry = |index| Entry {
            index,
            term: 1,
            kind: EntryKind::Command,
            data: vec![ballot as u8; (index % 5) as usize].into(),
        };
        let entries = (first..first + len).map(entry).collect();
        Run { first, entries, ballot, seq: WriteSeq(ballot), chosen: false }
    }

    proptest! {
        /// The model is a map from slots to values.
        #[test]
        fn runs_are_a_map(puts: Vec<(u8, u8)>, chosen: Vec<u8>, from in 1..40u64, to in 1..60u64, max in 0..300u64) {
            let mut slots = Slots::new(0, 0);
            let mut map = BTreeMap::new();
            for (ballot, (first, len)) in (1..).zip(puts) {
                let run = run(u64::from(first % 40) + 1, u64::from(len % 9) + 1, ballot);
                map.extend(run.entries.iter().map(|e| (e.index, (ballot, e.clone(), false))));
                slots.put(run);
            }
            for slot in chosen.iter().map(|&s| u64::from(s)) {
                if let Some(held) = map.get_mut(&slot) {
                    held.2 = true;
                    slots.set_chosen(slot);
                }
            }
            for slot in 1..60 {
                let actual = slots.get(slot).map(|h| (h.ballot, h.entry.clone(), h.chosen));
                prop_assert_eq!(actual, map.get(&slot).cloned());
            }
            let cost_all: u64 = map.values().map(|(_, e, _)| cost(e.data.len())).sum();
            prop_assert_eq!(slots.bytes(), cost_all);
            prop_assert_eq!(slots.last(), map.last_key_value().map_or(0, |(s, _)| *s));
            let row: Vec<Entry> = (from..=to).map_while(|s| map.get(&s).map(|v| v.1.clone())).collect();
            let end = from + row.len() as u64 - 1;
            prop_assert_eq!(slots.contiguous_end(from, to, |_| true), end);
            prop_assert_eq!(&slots.entries(from, end, u64::MAX)[..], &row[..]);
            let some = slots.entries(from, end, max);
            prop_assert_eq!(&some[..], &row[..some.len()]);
            prop_assert!(some.len() <= 1 || some.cost() <= max);
            prop_assert!(some.len() == row.len() || row[..=some.len()].iter().map(|e| cost(e.data.len())).sum::<u64>() > max);
            if !row.is_empty() {
                let batch = slots.batch(from, end);
                prop_assert_eq!(&batch[..], &row[..batch.len()]);
                prop_assert!(!batch.is_empty());
            }
            slots.reset(from, 1);
            let tail = map.split_off(&(from + 1));
            let (found, _) = slots.range(1, 60, u64::MAX);
            let found: Vec<u64> = found.iter().map(|h| h.entry.index).collect();
            prop_assert_eq!(found, tail.keys().copied().collect::<Vec<_>>());
        }
    }
}
