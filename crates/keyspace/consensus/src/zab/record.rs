//! Zab journal records: at most one per step.
//!
//! **Invariants**
//! - Every record starts with the full hard state, so the newest record has the newest epochs and
//!   commit hint even if older records were dropped.
//! - A record is encoded and replayed in the order hard state, boundary, cut, entries. A current
//!   epoch is never journaled without its history (ZOOKEEPER-4643), which is in the same record or
//!   earlier ones.
//! - A cut truncates everything at or above its index. Entries replace everything from their first
//!   index on.
//! - The boundary of a [`crate::Output::Forget`] is in a record written in the same step. **The
//!   driver** drops only whole segments that were closed before that record was written, and only
//!   once the record is durable.
//! - The stored commit index is a hint: replay caps it at the last entry found.
//! - The first byte's upper two bits are `10`, which identifies the protocol.

use crate::contract::{Entry, Recovered, SnapshotMeta};
use crate::entries::Entries;
use crate::membership::Membership;
use crate::parts::codec::{entries_len, put_all, put_entries, read_entries};
use crate::parts::recover::RecoverError;
use crate::protocol::{Protocol, RecordView};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader, put_varint};

/// The persistent state other than the history.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct HardState {
    /// The last epoch that was promised (ZooKeeper's acceptedEpoch).
    pub accepted: u64,
    /// The node that received the promise.
    pub leader: Option<NodeId>,
    /// The last epoch whose history was acknowledged (currentEpoch).
    pub current: u64,
    /// Commit index when written; a hint.
    pub commit: u64,
}

/// The start of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Boundary {
    /// Metadata of the compacted prefix.
    pub meta: SnapshotMeta,
    /// Whether to discard the entries written before this record (a snapshot replaced a history
    /// that did not match).
    pub reset: bool,
}

/// One journal record.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Record {
    pub hard: HardState,
    /// A new start of the log.
    pub boundary: Option<Box<Boundary>>,
    /// The index from which the log was truncated.
    pub cut: Option<u64>,
    /// Index of the first entry.
    pub first: u64,
    /// Entries; they replace all from `first` on.
    pub entries: Entries,
}

/// The upper two bits of the first byte.
const PROTOCOL_TAG: u8 = 0b1000_0000;
/// Bytes reserved for the record header.
const HEAD_LEN: usize = 64;

const HAS_BOUNDARY: u8 = 1;
const HAS_RESET: u8 = 2;
const HAS_ENTRIES: u8 = 4;
const HAS_CUT: u8 = 8;

impl Record {
    /// Returns the encoded record.
    pub fn to_bytes(&self) -> Bytes {
        let entry_bytes = if self.entries.is_empty() { 0 } else { entries_len(&self.entries) };
        let mut out = Vec::with_capacity(HEAD_LEN + entry_bytes);
        self.encode(&mut out);
        out.into()
    }

    /// Appends the encoded record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Record { hard, boundary, cut, first, entries } = self;
        let mut flags = PROTOCOL_TAG;
        if let Some(b) = boundary {
            flags |= HAS_BOUNDARY | if b.reset { HAS_RESET } else { 0 };
        }
        if cut.is_some() {
            flags |= HAS_CUT;
        }
        if !entries.is_empty() {
            flags |= HAS_ENTRIES;
        }
        out.push(flags);
        put_all(out, &[hard.accepted, hard.leader.map_or(0, |id| id.0), hard.current, hard.commit]);
        if let Some(Boundary { meta, .. }) = boundary.as_deref() {
            put_varint(out, meta.index);
            put_varint(out, meta.term);
            meta.membership.encode(out);
        }
        if let Some(from) = cut {
            put_varint(out, *from);
        }
        if !entries.is_empty() {
            put_varint(out, *first);
            put_entries(out, entries);
        }
    }

    /// Reads a record; the entries' data share `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Record, DecodeError> {
        let mut r = Reader::new(bytes);
        let flags = r.u8("record flags")?;
        if flags & !(HAS_BOUNDARY | HAS_RESET | HAS_ENTRIES | HAS_CUT) != PROTOCOL_TAG {
            return Err(DecodeError { item: "record flags", offset: 0 });
        }
        let accepted = r.varint("accepted epoch")?;
        let leader = Some(NodeId(r.varint("leader")?)).filter(|id| id.is_some());
        let current = r.varint("current epoch")?;
        let hard_state = HardState { accepted, leader, current, commit: r.varint("commit")? };
        let mut boundary = None;
        if flags & HAS_BOUNDARY != 0 {
            let index = r.varint("boundary index")?;
            let term = r.varint("boundary epoch")?;
            let membership = Membership::decode(&mut r)?;
            let meta = SnapshotMeta { index, term, membership, joint_until: 0 };
            boundary = Some(Box::new(Boundary { meta, reset: flags & HAS_RESET != 0 }));
        }
        let cut = if flags & HAS_CUT != 0 { Some(r.varint("cut")?) } else { None };
        let mut first = 0;
        let mut entries = Entries::default();
        if flags & HAS_ENTRIES != 0 {
            first = r.varint("first index")?;
            entries = read_entries(&mut r, first)?;
        }
        r.end("end of the record")?;
        Ok(Record { hard: hard_state, boundary, cut, first, entries })
    }

    pub(crate) fn view(self) -> RecordView {
        let void_from = if self.boundary.as_ref().is_some_and(|b| b.reset) {
            Some(0)
        } else {
            self.cut.into_iter().chain(self.entries.first().map(|e| e.index)).min()
        };
        RecordView {
            protocol: Protocol::Zab,
            term: self.hard.accepted,
            supports: self.hard.leader,
            commit: self.hard.commit,
            boundary: self.boundary.map(|b| b.meta),
            void_from,
            entries: self.entries.iter().map(|e| (e.term, e.clone())).collect(),
        }
    }
}

/// The state rebuilt by replaying the journal.
pub(super) struct Replayed {
    pub hard: HardState,
    pub start: SnapshotMeta,
    pub entries: Vec<Entry>,
}

/// The state after applying the journal records, before it is reconciled with the snapshot.
struct RawReplay {
    hard: HardState,
    start: Option<SnapshotMeta>,
    log: BTreeMap<u64, Entry>,
}

fn read_all(records: Vec<Bytes>) -> Result<RawReplay, RecoverError> {
    let mut state = RawReplay { hard: HardState::default(), start: None, log: BTreeMap::new() };
    for (i, bytes) in records.into_iter().enumerate() {
        let record =
            Record::decode(bytes).map_err(|error| RecoverError::Malformed { record: i, error })?;
        state.hard = record.hard;
        if let Some(Boundary { meta, reset }) = record.boundary.map(|b| *b) {
            if reset {
                state.log.clear();
            }
            state.start = Some(meta);
        }
        if let Some(from) = record.cut {
            state.log.split_off(&from);
        }
        if !record.entries.is_empty() {
            state.log.split_off(&record.first);
            state.log.extend(record.entries.iter().map(|e| (e.index, e.clone())));
        }
    }
    Ok(state)
}

pub(super) fn replay(recovered: Recovered) -> Result<Replayed, RecoverError> {
    let RawReplay { mut hard, start, mut log } = read_all(recovered.records)?;
    let snapshot = recovered.snapshot;
    let start = match start {
        Some(boundary) if boundary.index >= snapshot.index => boundary,
        boundary => {
            // A snapshot installed just before a crash may be newer than the
            // journal and replace a history that conflicts with it.
            let boundary_term = boundary.filter(|b| b.index == snapshot.index).map(|b| b.term);
            let log_term = log.get(&snapshot.index).map(|e| e.term).or(boundary_term);
            if log_term.is_some_and(|term| term != snapshot.term) {
                log.clear();
            }
            snapshot
        }
    };
    let entries: Vec<Entry> = log.split_off(&(start.index + 1)).into_values().collect();
    for (e, want) in entries.iter().zip(start.index + 1..) {
        if e.index != want {
            return Err(RecoverError::Gap { missing: want, found: e.index });
        }
    }
    let last = start.index + entries.len() as u64;
    if recovered.applied > last {
        return Err(RecoverError::AppliedAhead { applied: recovered.applied, last });
    }
    // An epoch that appears in the history supersedes all earlier epochs.
    let last_epoch = entries.last().map_or(start.term, |e| e.term);
    if last_epoch > hard.accepted {
        (hard.accepted, hard.leader) = (last_epoch, None);
    }
    hard.commit = hard.commit.min(last).max(start.index).max(recovered.applied);
    Ok(Replayed { hard, start, entries })
}
