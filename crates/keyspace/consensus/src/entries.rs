//! Batches of entries, shared between the log, messages and commits.

use crate::contract::{Entry, EntryKind, Proposal};
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

/// Per-entry overhead in bytes, for size accounting.
const ENTRY_COST: u64 = 32;

/// Returns the accounted size of an entry.
pub(crate) fn cost(data_len: usize) -> u64 {
    data_len as u64 + ENTRY_COST
}

fn total_cost(entries: &[Entry]) -> u64 {
    entries.iter().map(|e| cost(e.data.len())).sum()
}

/// Entries in index order; contiguous in a message, a commit or a log. Clones and slices share
/// memory, so a proposed batch passes through the cell without copying. The total size is cached.
#[derive(Clone, Default)]
pub struct Entries {
    buffer: Arc<[Entry]>,
    from: u32,
    to: u32,
    cost: u64,
    /// Whether `buffer` contains a configuration entry.
    configs: bool,
}

impl Entries {
    /// Returns the entries at these positions in the batch (not log indexes).
    pub fn subrange(&self, positions: Range<usize>) -> Entries {
        let cost = self.cost_of(positions.clone());
        let from = self.from + positions.start as u32;
        Entries {
            buffer: self.buffer.clone(),
            from,
            to: from + positions.len() as u32,
            cost,
            ..*self
        }
    }

    /// Returns the total accounted size.
    pub(crate) fn cost(&self) -> u64 {
        self.cost
    }

    /// Returns the accounted size of a range, by summing the range or its complement, whichever is
    /// shorter.
    pub(crate) fn cost_of(&self, positions: Range<usize>) -> u64 {
        assert!(
            positions.start <= positions.end && positions.end <= self.len(),
            "range out of bounds"
        );
        if 2 * positions.len() <= self.len() {
            return total_cost(&self[positions]);
        }
        self.cost - total_cost(&self[..positions.start]) - total_cost(&self[positions.end..])
    }

    /// Returns the configuration entries.
    pub(crate) fn configs(&self) -> impl Iterator<Item = &Entry> {
        let entries = if self.configs { &self[..] } else { &[] };
        entries.iter().filter(|e| e.kind == EntryKind::Config)
    }

    /// Returns all but the first `count` entries.
    pub fn skip(&self, count: usize) -> Entries {
        self.subrange(count.min(self.len())..self.len())
    }

    /// Converts proposals into their tickets and entries starting at index `first`.
    pub(crate) fn propose(batch: Vec<Proposal>, first: u64, term: u64) -> (Vec<u64>, Entries) {
        let tickets = batch.iter().map(|p| p.ticket).collect();
        let entry = |(p, index): (Proposal, u64)| Entry {
            index,
            term,
            kind: EntryKind::Command,
            data: p.data,
        };
        (tickets, batch.into_iter().zip(first..).map(entry).collect())
    }
}

impl Deref for Entries {
    type Target = [Entry];

    fn deref(&self) -> &[Entry] {
        &self.buffer[self.from as usize..self.to as usize]
    }
}

impl From<Arc<[Entry]>> for Entries {
    fn from(buffer: Arc<[Entry]>) -> Entries {
        assert!(u32::try_from(buffer.len()).is_ok(), "entry count exceeds u32::MAX");
        let configs = buffer.iter().any(|e| e.kind == EntryKind::Config);
        Entries { from: 0, to: buffer.len() as u32, cost: total_cost(&buffer), configs, buffer }
    }
}

impl From<Vec<Entry>> for Entries {
    fn from(entries: Vec<Entry>) -> Entries {
        Entries::from(Arc::<[Entry]>::from(entries))
    }
}

impl From<Entry> for Entries {
    fn from(entry: Entry) -> Entries {
        Entries::from(Arc::<[Entry]>::from([entry]))
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Entries {
        Entries::from(entries.into_iter().collect::<Arc<[Entry]>>())
    }
}

impl<'a> IntoIterator for &'a Entries {
    type Item = &'a Entry;
    type IntoIter = std::slice::Iter<'a, Entry>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Entries) -> bool {
        **self == **other
    }
}

impl Eq for Entries {}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
