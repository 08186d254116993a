//! Says which WAL segments lead from a base backup to a later position.

use serde::{Deserialize, Serialize};

/// A primary's statement that all commits before a time are in the WAL before a position.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    pub time_ms: u64,
    pub timeline: u32,
    pub lsn: u64,
    pub segment_bytes: u32,
}

impl Mark {
    /// Returns the number of the segment that holds the last byte before the mark.
    pub(super) fn segment(&self) -> u64 {
        self.segment_at(self.lsn.saturating_sub(1))
    }

    pub(super) fn segment_at(&self, lsn: u64) -> u64 {
        lsn / u64::from(self.segment_bytes.max(1))
    }
}

/// Parses a position such as `1/A0000028`.
pub(super) fn parse_lsn(text: &str) -> Option<u64> {
    let half = |text| u32::from_str_radix(text, 16).ok().map(u64::from);
    let (high, low) = text.split_once('/')?;
    Some((half(high)? << 32) | half(low)?)
}

/// The timelines that lead to a mark.
pub(super) struct Chain {
    mark: Mark,
    /// Each earlier timeline and the position at which it was left, oldest first.
    forks: Vec<(u32, u64)>,
}

impl Chain {
    /// `history` is the text of the history file of the mark's timeline.
    pub fn new(mark: Mark, history: &str) -> Chain {
        let fork = |line: &str| {
            let mut words = line.split_whitespace();
            words.next()?.parse().ok().zip(parse_lsn(words.next()?))
        };
        Chain { mark, forks: history.lines().filter_map(fork).collect() }
    }

    /// Returns whether a position is in the mark's past, and not on a branch that a failover has left.
    pub fn passes(&self, timeline: u32, lsn: u64) -> bool {
        let mut ends = self.forks.iter().copied().chain([(self.mark.timeline, self.mark.lsn)]);
        ends.any(|(own, end)| own == timeline && lsn <= end)
    }

    /// Returns a segment's name. The segment of a fork is complete only on the new timeline.
    pub fn name(&self, segment: u64) -> String {
        let fork = self.forks.iter().find(|(_, end)| segment < self.mark.segment_at(*end));
        let timeline = fork.map_or(self.mark.timeline, |(timeline, _)| *timeline);
        let per_log = self.mark.segment_at(1 << 32);
        format!("{timeline:08X}{:08X}{:08X}", segment / per_log, segment % per_log)
    }
}
