//! Tracks pending journal writes.

use crate::contract::WriteSeq;
use std::collections::VecDeque;
use synod_base::Tick;

#[derive(Debug)]
struct Unfinished {
    seq: WriteSeq,
    /// The last log index that this write makes durable. Truncation lowers it.
    last: u64,
    since: Tick,
}

/// Assigns sequence numbers to writes and tracks which are durable.
#[derive(Debug, Default)]
pub struct Writes {
    minted: WriteSeq,
    done: WriteSeq,
    unfinished: VecDeque<Unfinished>,
    /// Whether the oldest write is stalled. Maintained by the protocol.
    pub stalled: bool,
}

impl Writes {
    /// Returns the sequence number that this step's record will get.
    pub fn coming(&self) -> WriteSeq {
        WriteSeq(self.minted.0 + 1)
    }

    /// Returns the sequence number up to which all writes are durable.
    pub fn done(&self) -> WriteSeq {
        self.done
    }

    /// Registers a write of entries up to `last` and returns its sequence number.
    pub fn mint(&mut self, last: u64, now: Tick) -> WriteSeq {
        self.minted = self.coming();
        self.unfinished.push_back(Unfinished { seq: self.minted, last, since: now });
        self.minted
    }

    /// Caps all pending writes at index `last`, after a truncation.
    pub fn cut(&mut self, last: u64) {
        for write in &mut self.unfinished {
            write.last = write.last.min(last);
        }
    }

    /// Marks writes up to `seq` as durable and returns the last log index that they covered.
    pub fn finished(&mut self, seq: WriteSeq) -> u64 {
        self.done = self.done.max(seq.min(self.minted));
        let mut last = 0;
        while let Some(write) = self.unfinished.front().filter(|w| w.seq <= seq) {
            last = last.max(write.last);
            self.unfinished.pop_front();
        }
        last
    }

    /// Returns the age of the oldest pending write, in milliseconds.
    pub fn age(&self, now: Tick) -> u64 {
        self.unfinished.front().map_or(0, |w| now.since(w.since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// openraft cecb5de8: the end of a write whose entries were cut since, and others put
    /// in their place, makes none of the others durable.
    #[test]
    fn the_end_of_a_write_before_a_reversion_says_nothing_about_what_came_after() {
        let mut writes = Writes::default();
        let first = writes.mint(7, Tick(0));
        writes.cut(3);
        let second = writes.mint(9, Tick(1));
        assert_eq!(writes.finished(first), 3);
        assert_eq!(writes.finished(second), 9);
    }

    /// openraft #1960: what is told late, twice or for several at once neither stalls nor
    /// goes back.
    #[test]
    fn ends_that_come_together_late_or_again_do_not_stall() {
        let mut writes = Writes::default();
        let all: Vec<WriteSeq> = (1..=5).map(|last| writes.mint(last, Tick(last))).collect();
        assert_eq!(writes.finished(all[3]), 4);
        assert_eq!((writes.done(), writes.age(Tick(10))), (all[3], 5));
        assert_eq!(writes.finished(all[1]), 0, "that is known");
        assert_eq!(writes.done(), all[3]);
        assert_eq!(writes.finished(all[4]), 5);
        assert_eq!((writes.done(), writes.age(Tick(10))), (all[4], 0));
        assert_eq!(writes.finished(WriteSeq(99)), 0);
        assert_eq!(writes.done(), all[4], "nothing is durable that was not written");
    }
}
