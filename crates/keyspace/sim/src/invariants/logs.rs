//! Checks log entries as members write them.
//!
//! **Checked here**
//! - Log matching: a ballot has one entry per index. In Raft and Zab that entry has the same
//!   predecessor everywhere, so two logs that agree at an index agree before it.
//! - Leader completeness: a new leader has all entries committed in earlier ballots, and no later
//!   ballot has a different entry at those indices. Multi-Paxos leaders may have holes in their
//!   logs, so the second condition is the relevant one: they propose what was chosen.

use crate::invariants::oracle::{FIRST_INDEX, RuleViolation};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::{NodeId, crc32c_concat};
use synod_consensus::{Entry, Protocol, RecordView};

/// An entry that some member wrote.
struct WrittenEntry {
    /// The ballot in which it was accepted. In Raft and Zab, the ballot of its proposal.
    ballot: u64,
    checksum: u32,
    /// Ballot of the preceding entry, or 0 if unknown.
    prev_ballot: u64,
}

/// A committed entry.
struct ChosenEntry {
    term: u64,
    /// It was committed in this ballot or earlier.
    commit_term: u64,
}

#[derive(Default)]
pub struct LogChecker {
    /// By index.
    written: Vec<Vec<WrittenEntry>>,
    /// From [`FIRST_INDEX`] on.
    chosen: Vec<ChosenEntry>,
    /// Ballots of the entries in each member's log, by index; 0 if unknown.
    terms: BTreeMap<NodeId, Vec<u64>>,
}

impl LogChecker {
    /// Records that a member in ballot `commit_term` applied an entry, which was thus committed by
    /// then.
    pub fn on_commit(&mut self, index: u64, term: u64, commit_term: u64) {
        if index == FIRST_INDEX + self.chosen.len() as u64 {
            // The member that applied the previous entry may have been in a later ballot.
            let commit_term =
                self.chosen.last().map_or(commit_term, |last| last.commit_term.max(commit_term));
            self.chosen.push(ChosenEntry { term, commit_term });
        }
    }

    /// Records a process start with these journal records and this applied index.
    pub fn on_start(
        &mut self,
        node: NodeId,
        applied: u64,
        records: &[Bytes],
    ) -> Result<(), RuleViolation> {
        self.terms.remove(&node);
        for record in records {
            let record = RecordView::decode(record.clone());
            let record = record.map_err(|e| ("codec", format!("a record of {node}: {e}")))?;
            self.on_write(node, &record)?;
        }
        // The state may come from a snapshot that the journal does not reflect.
        let terms = self.terms.entry(node).or_default();
        terms.iter_mut().take(applied as usize + 1).for_each(|ballot| *ballot = 0);
        Ok(())
    }

    /// Checks a record that a member writes.
    pub fn on_write(&mut self, node: NodeId, record: &RecordView) -> Result<(), RuleViolation> {
        let terms = self.terms.entry(node).or_default();
        terms.truncate(record.void_from.map_or(usize::MAX, |from| from as usize));
        for (ballot, entry) in &record.entries {
            let mut prev_ballot = 0;
            if record.protocol != Protocol::Paxos {
                terms.resize(entry.index as usize, 0);
                prev_ballot = terms.last().copied().unwrap_or(0);
                terms.push(entry.term);
            }
            self.written.resize_with(self.written.len().max(entry.index as usize + 1), Vec::new);
            check_log_matching(
                &mut self.written[entry.index as usize],
                node,
                *ballot,
                entry,
                prev_ballot,
            )?;
            let conflicts = |c: &&ChosenEntry| c.commit_term < *ballot && c.term != entry.term;
            if let Some(ChosenEntry { term, commit_term }) =
                chosen_entry_at(&self.chosen, entry.index).filter(conflicts)
            {
                let position = (entry.index, entry.term);
                let detail = format!(
                    "{node} has {position:?} of ballot {ballot}, {commit_term} agreed on {term}"
                );
                return Err(("leader completeness", detail));
            }
        }
        Ok(())
    }

    /// Checks a new leader, given its first own entry's index and its applied index.
    pub fn on_elected(
        &self,
        node: NodeId,
        term: u64,
        first: u64,
        applied: u64,
    ) -> Result<(), RuleViolation> {
        let committed_end =
            self.chosen.partition_point(|c| c.commit_term < term) as u64 + FIRST_INDEX;
        if first < committed_end {
            let detail =
                format!("{node} leads {term} from {first} on, {} is agreed on", committed_end - 1);
            return Err(("leader completeness", detail));
        }
        let terms = self.terms.get(&node).map_or(&[][..], |held| held);
        for index in applied + 1..committed_end {
            let held_term = terms.get(index as usize).filter(|held_entry| **held_entry != 0);
            let chosen_term = chosen_entry_at(&self.chosen, index).map(|c| &c.term);
            if held_term.is_some() && held_term != chosen_term {
                let detail = format!(
                    "{node} leads {term} with {held_term:?} at {index}, not {chosen_term:?}"
                );
                return Err(("leader completeness", detail));
            }
        }
        Ok(())
    }
}

fn chosen_entry_at(chosen: &[ChosenEntry], index: u64) -> Option<&ChosenEntry> {
    chosen.get(index.checked_sub(FIRST_INDEX)? as usize)
}

/// Compares an entry with what other members wrote at its index.
fn check_log_matching(
    entries: &mut Vec<WrittenEntry>,
    node: NodeId,
    ballot: u64,
    entry: &Entry,
    prev_ballot: u64,
) -> Result<(), RuleViolation> {
    let checksum = crc32c_concat(&[&entry.term.to_le_bytes(), &[entry.kind as u8], &entry.data]);
    let Some(known) = entries.iter_mut().find(|w| w.ballot == ballot) else {
        entries.push(WrittenEntry { ballot, checksum, prev_ballot });
        return Ok(());
    };
    let position = (entry.index, ballot);
    if known.checksum != checksum {
        return Err(("log matching", format!("{node} has another entry {position:?} than others")));
    }
    if known.prev_ballot == 0 {
        known.prev_ballot = prev_ballot;
    }
    if prev_ballot != 0 && known.prev_ballot != prev_ballot {
        let detail = format!(
            "at {node} {position:?} follows {prev_ballot}, elsewhere {}",
            known.prev_ballot
        );
        return Err(("log matching", detail));
    }
    Ok(())
}
