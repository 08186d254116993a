//! Serves the entries that a peer needs after its snapshot from the journal on disk.
//!
//! The log in memory is compacted as usual during a transfer. The driver is asked to keep the
//! journal instead ([`Output::KeepJournal`]), and entries are read back one window at a time
//! ([`Output::ReadJournal`]). They go out in the protocol's ordinary messages.
//!
//! **Invariants**
//! - Only indexes in `(floor, start]` are read, where `floor` is the start of the log when the
//!   transfer began and `start` is its start now. Each of them was in this node's log and left it
//!   by compaction. So it is committed, and the *last* journal record that holds it holds the
//!   committed entry: earlier ones may have been truncated or overwritten, later ones cannot exist.
//! - Installing a snapshot here skips indexes for which the journal may hold entries that never
//!   committed, so it ends every backlog.
//! - A window holds committed entries only, so it stays true across changes of leader.
//! - A peer has at most one window and one read, whatever the length of its backlog.
//! - Nothing depends on the journal being kept. A read that fails ends the backlog, and the peer
//!   gets another snapshot. So does a restart: nothing here is durable.

use super::log::Log;
use crate::contract::{Output, Outputs};
use crate::entries::Entries;
use std::collections::BTreeMap;
use synod_base::{NodeId, Tick};

/// A peer that makes no progress for this many election timeouts loses its backlog.
const IDLE_ELECTIONS_MAX: u64 = 200;

/// The source of the entries after a given index.
#[derive(Debug)]
pub enum EntrySource<'a> {
    /// The in-memory log. If it lacks the entries, the peer needs a snapshot.
    Memory,
    /// A window of the journal that covers the index and at least one more.
    Journal(&'a Log),
    /// A journal read is in progress.
    Reading,
}

/// The backlogs of peers that are receiving, or have received, a snapshot from this node.
#[derive(Debug, Default)]
pub struct Backlogs {
    peers: BTreeMap<NodeId, Backlog>,
    /// The index from which the driver was last asked to retain the journal.
    kept_from: Option<u64>,
}

#[derive(Debug)]
struct Backlog {
    floor: u64,
    floor_term: u64,
    /// The peer is known to have all entries up to this index.
    reached: u64,
    /// The time of the peer's last progress, or `None` during the snapshot transfer.
    progressed: Option<Tick>,
    window: Log,
    /// The read in flight: its first index, and the index after which the peer wanted entries.
    reading: Option<(u64, u64)>,
}

impl Backlogs {
    /// Starts a backlog when a snapshot is requested for `to`. The log starts after the entry
    /// (`start`, `term`).
    pub fn begin(&mut self, to: NodeId, start: u64, term: u64) {
        // A transfer in progress continues and needs its older floor.
        if self.peers.get(&to).is_some_and(|b| b.progressed.is_none()) {
            return;
        }
        let backlog = Backlog {
            floor: start,
            floor_term: term,
            reached: start,
            progressed: None,
            window: Log::new(start, term),
            reading: None,
        };
        self.peers.insert(to, backlog);
    }

    /// Records the end of the transfer to `to`. `installed` is `None` if it failed.
    pub fn sent(&mut self, to: NodeId, installed: Option<u64>, now: Tick) {
        let Some(index) = installed else {
            self.peers.remove(&to);
            return;
        };
        if let Some(backlog) = self.peers.get_mut(&to) {
            backlog.reached = backlog.reached.max(index);
            backlog.progressed = Some(now);
        }
    }

    /// Ends every backlog.
    pub fn clear(&mut self) {
        self.peers.clear();
    }

    /// Records each peer's progress and ends the backlogs of peers that are idle or have reached
    /// `applied`. Reaching the in-memory log is not enough, because the next compaction could
    /// overtake the peer.
    pub fn tick(
        &mut self,
        now: Tick,
        election_ms: u64,
        applied: u64,
        match_index_of: impl Fn(NodeId) -> Option<u64>,
    ) {
        self.peers.retain(|id, backlog| {
            let Some(progressed) = &mut backlog.progressed else { return true };
            let match_index = match_index_of(*id);
            if let Some(index) = match_index.filter(|index| *index > backlog.reached) {
                (backlog.reached, *progressed) = (index, now);
            }
            let last = backlog.window.last();
            let term = backlog.window.last_term();
            if backlog.reached >= last {
                backlog.window.reset(last, term);
            }
            match_index.is_none_or(|index| index < applied)
                && now.since(*progressed) < election_ms * IDLE_ELECTIONS_MAX
        });
    }

    /// Returns whether the entries after `prev` may be read from the journal for `to`.
    pub fn covers(&self, to: NodeId, prev: u64) -> bool {
        self.peers.get(&to).is_some_and(|backlog| prev >= backlog.floor)
    }

    /// Locates the entries after `prev` for `to`, starting a journal read if needed. The in-memory
    /// log starts after `start`.
    pub fn source(
        &mut self,
        to: NodeId,
        prev: u64,
        start: u64,
        out: &mut Outputs,
    ) -> EntrySource<'_> {
        let Some(backlog) = self.peers.get_mut(&to).filter(|b| (b.floor..start).contains(&prev))
        else {
            return EntrySource::Memory;
        };
        if (backlog.window.start()..backlog.window.last()).contains(&prev) {
            return EntrySource::Journal(&backlog.window);
        }
        if backlog.reading.is_none() {
            if prev == backlog.floor {
                backlog.window.reset(prev, backlog.floor_term);
            }
            // The term of `prev` goes into the message, so that entry is read unless it is known.
            let from = if prev == backlog.window.last() { prev + 1 } else { prev };
            backlog.reading = Some((from, prev));
            out.push(Output::ReadJournal { to, from, upto: start });
        }
        EntrySource::Reading
    }

    /// Handles the result of a journal read. On success, returns the next index that the peer
    /// needs.
    pub fn read(&mut self, to: NodeId, from: u64, entries: Entries, now: Tick) -> Option<u64> {
        let backlog = self.peers.get_mut(&to)?;
        let (_, prev) = backlog.reading.filter(|(requested, _)| *requested == from)?;
        let Some(window) = next_window(&backlog.window, from, entries) else {
            self.peers.remove(&to);
            return None;
        };
        (backlog.window, backlog.reading) = (window, None);
        backlog.progressed = backlog.progressed.map(|_| now);
        Some(prev + 1)
    }

    /// Tells the driver how much of the journal to keep, if that has changed.
    pub fn report(&mut self, out: &mut Outputs) {
        let from = self.peers.values().map(|backlog| backlog.reached).min();
        if std::mem::replace(&mut self.kept_from, from) != from {
            out.push(Output::KeepJournal { from });
        }
    }
}

/// Returns the window that replaces `old`, or `None` unless `entries` are a valid log segment
/// starting at `from`.
fn next_window(old: &Log, from: u64, entries: Entries) -> Option<Log> {
    let first_term = entries.first().filter(|e| e.index == from)?.term;
    let (mut window, rest) = if from == old.last() + 1 {
        (Log::new(old.last(), old.last_term()), entries)
    } else {
        (Log::new(from, first_term), entries.skip(1))
    };
    let mut last = (window.last(), window.last_term());
    for entry in &rest {
        if entry.index != last.0 + 1 || entry.term < last.1 {
            return None;
        }
        last = (entry.index, entry.term);
    }
    window.append(rest);
    Some(window)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::{Entry, EntryKind};
    use bytes::Bytes;

    const PEER: NodeId = NodeId(2);
    const START: u64 = 100;

    fn entries(from: u64, to: u64, term: u64) -> Entries {
        let entry = |index| Entry { index, term, kind: EntryKind::Command, data: Bytes::new() };
        (from..=to).map(entry).collect()
    }

    /// A transfer that began when the log started after index 10, and brought the peer to index 20.
    fn after_snapshot() -> Backlogs {
        let mut backlogs = Backlogs::default();
        backlogs.begin(PEER, 10, 1);
        backlogs.sent(PEER, Some(20), Tick(0));
        backlogs
    }

    fn describe_source(backlogs: &mut Backlogs, prev: u64) -> String {
        let mut out = Vec::new();
        let source = backlogs.source(PEER, prev, START, &mut out);
        match (source, out.first()) {
            (EntrySource::Memory, _) => "memory".into(),
            (EntrySource::Journal(log), _) => format!("{:?} to {}", log.term(prev), log.last()),
            (_, Some(Output::ReadJournal { from, upto, .. })) => format!("read {from}-{upto}"),
            (EntrySource::Reading, _) => "wait".into(),
        }
    }

    fn reported_floors(backlogs: &mut Backlogs) -> Vec<Option<u64>> {
        let mut out = Vec::new();
        backlogs.report(&mut out);
        let keep_from = |output: Output| match output {
            Output::KeepJournal { from } => from,
            other => panic!("{other:?}"),
        };
        out.into_iter().map(keep_from).collect()
    }

    #[test]
    fn backlog_is_read_one_window_at_a_time() {
        let mut backlogs = after_snapshot();
        assert_eq!(describe_source(&mut backlogs, 9), "memory", "below the floor");
        assert_eq!(describe_source(&mut backlogs, START), "memory");
        assert_eq!(describe_source(&mut backlogs, 20), "read 20-100");
        assert_eq!(describe_source(&mut backlogs, 20), "wait");
        // A segment may end with the entry that was read for its term.
        backlogs.read(PEER, 20, entries(20, 20, 2), Tick(1));
        assert_eq!(describe_source(&mut backlogs, 20), "read 21-100");
        assert_eq!(backlogs.read(PEER, 21, entries(21, 50, 3), Tick(2)), Some(21));
        assert_eq!(describe_source(&mut backlogs, 20), "Some(2) to 50");
        assert_eq!(describe_source(&mut backlogs, 50), "read 51-100");
        backlogs.read(PEER, 51, entries(51, 100, 3), Tick(3));
        assert_eq!(describe_source(&mut backlogs, 50), "Some(3) to 100");
        assert_eq!(
            describe_source(&mut backlogs, 10),
            "read 11-100",
            "the floor itself is never read"
        );
    }

    #[test]
    fn failed_read_ends_backlog_but_stray_response_does_not() {
        let gap = entries(20, 30, 2).iter().filter(|e| e.index != 25).cloned().collect();
        for bad in [Entries::default(), entries(21, 30, 2), gap] {
            let mut backlogs = after_snapshot();
            assert_eq!(describe_source(&mut backlogs, 20), "read 20-100");
            backlogs.read(PEER, 15, Entries::default(), Tick(1));
            assert_eq!(describe_source(&mut backlogs, 20), "wait");
            backlogs.read(PEER, 20, bad, Tick(1));
            assert_eq!(describe_source(&mut backlogs, 20), "memory");
        }
    }

    #[test]
    fn journal_is_retained_only_while_peer_needs_it() {
        let mut backlogs = Backlogs::default();
        backlogs.begin(PEER, 10, 1);
        backlogs.begin(PEER, 15, 1);
        backlogs.tick(Tick(1_000_000), 100, START, |_| None);
        assert_eq!(reported_floors(&mut backlogs), [Some(10)], "the first transfer is under way");
        backlogs.sent(PEER, None, Tick(1_000_000));
        assert_eq!(reported_floors(&mut backlogs), [None], "it failed");

        let mut backlogs = after_snapshot();
        backlogs.tick(Tick(19_000), 100, START, |_| Some(40));
        assert_eq!(reported_floors(&mut backlogs), [Some(40)]);
        backlogs.tick(Tick(38_999), 100, START, |_| Some(40));
        assert!(reported_floors(&mut backlogs).is_empty());
        backlogs.tick(Tick(39_000), 100, START, |_| Some(40));
        assert_eq!(reported_floors(&mut backlogs), [None], "it is idle");

        let mut backlogs = after_snapshot();
        backlogs.tick(Tick(1), 100, START, |_| Some(START));
        assert!(!backlogs.covers(PEER, 20), "it has caught up");
    }
}
