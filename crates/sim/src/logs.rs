//! Checks log entries as members write them.
//!
//! **Checked here**
//! - Log matching: a ballot has one entry per index. In Raft and Zab that entry has the same
//!   predecessor everywhere, so two logs that agree at an index agree before it.
//! - Leader completeness: a new leader has all entries committed in earlier ballots, and no later
//!   ballot has a different entry at those indices. Multi-Paxos leaders may have holes in their
//!   logs, so the second condition is the relevant one: they propose what was chosen.

use crate::oracle::{FIRST_INDEX, Found};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::{NodeId, crc32c_append};
use synod_consensus::{Entry, Protocol, RecordView};

/// An entry that some member wrote.
struct Written {
    /// The ballot in which it was accepted. In Raft and Zab, the ballot of its proposal.
    ballot: u64,
    sum: u32,
    /// Ballot of the preceding entry, or 0 if unknown.
    before: u64,
}

/// A committed entry.
struct Chosen {
    term: u64,
    /// It was committed in this ballot or earlier.
    by: u64,
}

/// The log checker.
#[derive(Default)]
pub struct Logs {
    /// By index.
    written: Vec<Vec<Written>>,
    /// From [`FIRST_INDEX`] on.
    chosen: Vec<Chosen>,
    /// Ballots of the entries in each member's log, by index; 0 if unknown.
    held: BTreeMap<NodeId, Vec<u64>>,
}

impl Logs {
    /// Records that a member in ballot `by` applied an entry, which was thus committed by then.
    pub fn agreed(&mut self, index: u64, term: u64, by: u64) {
        if index == FIRST_INDEX + self.chosen.len() as u64 {
            // The member that applied the previous entry may have been in a later ballot.
            let by = self.chosen.last().map_or(by, |last| last.by.max(by));
            self.chosen.push(Chosen { term, by });
        }
    }

    /// Records a process start with these journal records and this applied index.
    pub fn starts(&mut self, who: NodeId, applied: u64, records: &[Bytes]) -> Result<(), Found> {
        self.held.remove(&who);
        for record in records {
            let record = RecordView::decode(record.clone());
            let record = record.map_err(|e| ("codec", format!("a record of {who}: {e}")))?;
            self.wrote(who, &record)?;
        }
        // The state may come from a snapshot that the journal does not reflect.
        let held = self.held.entry(who).or_default();
        held.iter_mut().take(applied as usize + 1).for_each(|ballot| *ballot = 0);
        Ok(())
    }

    /// Checks a record that a member writes.
    pub fn wrote(&mut self, who: NodeId, record: &RecordView) -> Result<(), Found> {
        let held = self.held.entry(who).or_default();
        held.truncate(record.void_from.map_or(usize::MAX, |from| from as usize));
        for (ballot, entry) in &record.entries {
            let mut before = 0;
            if record.protocol != Protocol::Paxos {
                held.resize(entry.index as usize, 0);
                before = held.last().copied().unwrap_or(0);
                held.push(entry.term);
            }
            self.written.resize_with(self.written.len().max(entry.index as usize + 1), Vec::new);
            matches(&mut self.written[entry.index as usize], who, *ballot, entry, before)?;
            let other = |c: &&Chosen| c.by < *ballot && c.term != entry.term;
            if let Some(Chosen { term, by }) = at(&self.chosen, entry.index).filter(other) {
                let place = (entry.index, entry.term);
                let what = format!("{who} has {place:?} of ballot {ballot}, {by} agreed on {term}");
                return Err(("leader completeness", what));
            }
        }
        Ok(())
    }

    /// Checks a new leader, given its first own entry's index and its applied index.
    pub fn leads(&self, who: NodeId, term: u64, first: u64, applied: u64) -> Result<(), Found> {
        let earlier = self.chosen.partition_point(|c| c.by < term) as u64 + FIRST_INDEX;
        if first < earlier {
            let what = format!("{who} leads {term} from {first} on, {} is agreed on", earlier - 1);
            return Err(("leader completeness", what));
        }
        let held = self.held.get(&who).map_or(&[][..], |held| held);
        for index in applied + 1..earlier {
            let has = held.get(index as usize).filter(|has| **has != 0);
            let agreed = at(&self.chosen, index).map(|c| &c.term);
            if has.is_some() && has != agreed {
                let what = format!("{who} leads {term} with {has:?} at {index}, not {agreed:?}");
                return Err(("leader completeness", what));
            }
        }
        Ok(())
    }
}

fn at(chosen: &[Chosen], index: u64) -> Option<&Chosen> {
    chosen.get(index.checked_sub(FIRST_INDEX)? as usize)
}

/// Compares an entry with what other members wrote at its index.
fn matches(
    all: &mut Vec<Written>,
    who: NodeId,
    ballot: u64,
    entry: &Entry,
    before: u64,
) -> Result<(), Found> {
    let sum = crc32c_append(&[&entry.term.to_le_bytes(), &[entry.kind as u8], &entry.data]);
    let Some(known) = all.iter_mut().find(|w| w.ballot == ballot) else {
        all.push(Written { ballot, sum, before });
        return Ok(());
    };
    let place = (entry.index, ballot);
    if known.sum != sum {
        return Err(("log matching", format!("{who} has another entry {place:?} than others")));
    }
    if known.before == 0 {
        known.before = before;
    }
    if before != 0 && known.before != before {
        let what = format!("at {who} {place:?} follows {before}, elsewhere {}", known.before);
        return Err(("log matching", what));
    }
    Ok(())
}
