//! The bounded state of a connection: its unanswered calls, and its prepared statements.

use crate::call::{OTHER, Stop, Text, UNKNOWN};
use std::collections::{BTreeMap, VecDeque};

/// From this length on, a queue merges consecutive calls of one kind.
const MERGE_LEN: usize = 512;
const QUEUE_LEN_MAX: usize = 1_024;
/// The largest default of a common driver's statement cache, that of pgx, and a few portals.
const PREPARED_MAX: usize = 520;
/// An upper estimate of the memory of an entry, without its text.
const ENTRY_BYTES: usize = 128;

/// A call that awaits its response.
#[derive(Clone)]
pub(crate) struct Pending<K> {
    pub kind: K,
    pub statement: Text,
    pub since_us: u64,
}

/// The unanswered calls in their order, each with the number of calls that it stands for.
pub(crate) struct Queue<K>(VecDeque<(Pending<K>, u64)>);

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Queue(VecDeque::new())
    }
}

impl<K: Copy + PartialEq> Queue<K> {
    pub fn push(&mut self, kind: K, statement: Text, since_us: u64) -> Result<(), Stop> {
        let len = self.0.len();
        match self.0.back_mut().filter(|(last, _)| last.kind == kind) {
            Some((last, count)) if len >= MERGE_LEN => {
                *count += 1;
                if last.statement != statement {
                    last.statement = OTHER;
                }
            }
            _ if len >= QUEUE_LEN_MAX => return Err(Stop::Unreadable),
            _ => self.0.push_back((Pending { kind, statement, since_us }, 1)),
        }
        Ok(())
    }

    pub fn front(&self) -> Option<&Pending<K>> {
        self.0.front().map(|(pending, _)| pending)
    }

    pub fn front_kind(&self) -> Option<K> {
        self.front().map(|pending| pending.kind)
    }

    pub fn pop(&mut self) -> Option<Pending<K>> {
        let (pending, count) = self.0.front_mut()?;
        *count -= 1;
        if *count > 0 { Some(pending.clone()) } else { self.0.pop_front().map(|entry| entry.0) }
    }

    /// Removes the latest calls, as long as they are of this kind.
    pub fn drop_last(&mut self, kind: K) {
        while self.0.back().is_some_and(|(last, _)| last.kind == kind) {
            self.0.pop_back();
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.0.capacity() * ENTRY_BYTES
            + self.0.iter().map(|(pending, _)| pending.statement.len()).sum::<usize>()
    }
}

/// The shapes of prepared statements by their IDs. The least recently used one makes room.
#[derive(Default)]
pub(crate) struct Prepared {
    shapes: BTreeMap<u64, (Text, u64)>,
    uses: u64,
}

impl Prepared {
    pub fn insert(&mut self, id: u64, shape: Text) {
        self.uses += 1;
        self.shapes.insert(id, (shape, self.uses));
        if self.shapes.len() > PREPARED_MAX
            && let Some((&oldest, _)) = self.shapes.iter().min_by_key(|(_, (_, used))| *used)
        {
            self.remove(oldest);
        }
    }

    pub fn get(&mut self, id: u64) -> Text {
        let Some((shape, used)) = self.shapes.get_mut(&id) else { return UNKNOWN };
        self.uses += 1;
        *used = self.uses;
        shape.clone()
    }

    pub fn remove(&mut self, id: u64) {
        self.shapes.remove(&id);
    }

    pub fn memory_bytes(&self) -> usize {
        self.shapes.values().map(|(shape, _)| ENTRY_BYTES + shape.len()).sum()
    }
}
