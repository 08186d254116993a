//! Tracks pending journal writes.

use crate::contract::WriteSeq;
use std::collections::VecDeque;
use synod_base::Tick;

#[derive(Debug)]
struct PendingWrite {
    seq: WriteSeq,
    /// The last log index that this write makes durable. Truncation lowers it.
    last: u64,
    since: Tick,
}

/// Assigns sequence numbers to writes and tracks which are durable.
#[derive(Debug, Default)]
pub struct WriteTracker {
    last_issued: WriteSeq,
    done: WriteSeq,
    pending: VecDeque<PendingWrite>,
    /// Whether the oldest write is stalled. Maintained by the protocol.
    pub stalled: bool,
}

impl WriteTracker {
    /// Returns the sequence number that this step's record will get.
    pub fn next_seq(&self) -> WriteSeq {
        WriteSeq(self.last_issued.0 + 1)
    }

    /// Returns the sequence number up to which all writes are durable.
    pub fn done(&self) -> WriteSeq {
        self.done
    }

    /// Registers a write of entries up to `last` and returns its sequence number.
    pub fn issue(&mut self, last: u64, now: Tick) -> WriteSeq {
        self.last_issued = self.next_seq();
        self.pending.push_back(PendingWrite { seq: self.last_issued, last, since: now });
        self.last_issued
    }

    /// Caps all pending writes at index `last`, after a truncation.
    pub fn cap_at(&mut self, last: u64) {
        for write in &mut self.pending {
            write.last = write.last.min(last);
        }
    }

    /// Marks writes up to `seq` as durable and returns the last log index that they covered.
    pub fn mark_durable(&mut self, seq: WriteSeq) -> u64 {
        self.done = self.done.max(seq.min(self.last_issued));
        let mut last = 0;
        while let Some(write) = self.pending.front().filter(|w| w.seq <= seq) {
            last = last.max(write.last);
            self.pending.pop_front();
        }
        last
    }

    /// Returns the age of the oldest pending write, in milliseconds.
    pub fn age(&self, now: Tick) -> u64 {
        self.pending.front().map_or(0, |w| now.since(w.since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// openraft cecb5de8: if a write's entries were truncated and replaced, its completion does not
    /// make the replacements durable.
    #[test]
    fn write_before_truncation_does_not_cover_later_entries() {
        let mut writes = WriteTracker::default();
        let first = writes.issue(7, Tick(0));
        writes.cap_at(3);
        let second = writes.issue(9, Tick(1));
        assert_eq!(writes.mark_durable(first), 3);
        assert_eq!(writes.mark_durable(second), 9);
    }

    /// openraft #1960: late, duplicate or batched completions neither stall nor reverse progress.
    #[test]
    fn batched_late_or_duplicate_completions_do_not_stall() {
        let mut writes = WriteTracker::default();
        let seqs: Vec<WriteSeq> = (1..=5).map(|last| writes.issue(last, Tick(last))).collect();
        assert_eq!(writes.mark_durable(seqs[3]), 4);
        assert_eq!((writes.done(), writes.age(Tick(10))), (seqs[3], 5));
        assert_eq!(writes.mark_durable(seqs[1]), 0, "that is known");
        assert_eq!(writes.done(), seqs[3]);
        assert_eq!(writes.mark_durable(seqs[4]), 5);
        assert_eq!((writes.done(), writes.age(Tick(10))), (seqs[4], 0));
        assert_eq!(writes.mark_durable(WriteSeq(99)), 0);
        assert_eq!(writes.done(), seqs[4], "nothing is durable that was not written");
    }
}
