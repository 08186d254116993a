//! Multi-Paxos journal records: at most one per step.
//!
//! **Invariants**
//! - Every record starts with the promised ballot and a commit hint, so the newest record has the
//!   newest of both.
//! - A value overwrites its slot's value in earlier records. Nothing else is revoked: Paxos has no
//!   truncation.
//! - A record and its predecessors contain the chosen values up to its commit hint, and up to the
//!   state machine's applied index.
//! - The boundary of a [`crate::Output::Forget`] is in a record written in the same step (see
//!   `raft/record.rs` for the driver's obligations).

use crate::contract::{Entry, Recovered, SnapshotMeta};
use crate::entries::Entries;
use crate::membership::Membership;
use crate::parts::codec::{entries_len, put_all, put_entries, read_entries};
use crate::protocol::{Protocol, RecordView};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader};

/// The top bits of the first byte identify the protocol.
const PROTOCOL_TAG: u8 = 0b0100_0000;
const HAS_BOUNDARY: u8 = 1;
/// Bytes reserved for the record header and for each batch header.
const HEAD_LEN: usize = 64;
const BATCH_HEAD_LEN: usize = 20;

/// One journal record.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Record {
    /// The current round. Values of earlier rounds are rejected.
    pub round: u64,
    /// The node that received the promise, or `None` if the round was only observed.
    pub promised: Option<NodeId>,
    /// All slots up to here were known to be chosen; a hint.
    pub commit: u64,
    /// A new start of the retained log.
    pub boundary: Option<Box<SnapshotMeta>>,
    /// Non-empty batches of accepted values, each with its ballot.
    pub accepted: Vec<(u64, Entries)>,
}

impl Record {
    /// Returns the encoded record.
    pub fn to_bytes(&self) -> Bytes {
        let batches_len: usize =
            self.accepted.iter().map(|(_, row)| BATCH_HEAD_LEN + entries_len(row)).sum();
        let mut out = Vec::with_capacity(HEAD_LEN + batches_len);
        self.encode(&mut out);
        out.into()
    }

    /// Appends the encoded record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(PROTOCOL_TAG | if self.boundary.is_some() { HAS_BOUNDARY } else { 0 });
        put_all(out, &[self.round, self.promised.map_or(0, |id| id.0), self.commit]);
        if let Some(meta) = &self.boundary {
            put_all(out, &[meta.index, meta.term, meta.joint_until]);
            meta.membership.encode(out);
        }
        put_all(out, &[self.accepted.len() as u64]);
        for (ballot, row) in &self.accepted {
            put_all(out, &[row.first().map_or(0, |e| e.index), *ballot]);
            put_entries(out, row);
        }
    }

    /// Reads a record; the values' data share `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Record, DecodeError> {
        let mut r = Reader::new(bytes);
        let flags = r.u8("record flags")?;
        if flags & !HAS_BOUNDARY != PROTOCOL_TAG {
            return Err(DecodeError { item: "record flags", offset: 0 });
        }
        let round = r.varint("round")?;
        let promised = Some(NodeId(r.varint("promised")?)).filter(|id| id.is_some());
        let commit = r.varint("commit")?;
        let mut boundary = None;
        if flags & HAS_BOUNDARY != 0 {
            let index = r.varint("boundary slot")?;
            let term = r.varint("boundary ballot")?;
            let joint_until = r.varint("end of the joint membership")?;
            let membership = Membership::decode(&mut r)?;
            boundary = Some(Box::new(SnapshotMeta { index, term, membership, joint_until }));
        }
        let accepted = read_batches(&mut r)?;
        r.end("end of the record")?;
        Ok(Record { round, promised, commit, boundary, accepted })
    }

    pub(crate) fn view(self) -> RecordView {
        RecordView {
            protocol: Protocol::Paxos,
            term: self.round,
            supports: self.promised,
            commit: self.commit,
            boundary: self.boundary.map(|meta| *meta),
            void_from: None,
            entries: self
                .accepted
                .iter()
                .flat_map(|(ballot, row)| row.iter().map(|e| (*ballot, e.clone())))
                .collect(),
        }
    }
}

fn read_batches(r: &mut Reader) -> Result<Vec<(u64, Entries)>, DecodeError> {
    let n = r.count("row count")?;
    // A batch takes at least six bytes, which bounds the allocation for a bogus count.
    let mut batches = Vec::with_capacity(n.min(r.remaining() / 6));
    for _ in 0..n {
        let first = r.varint("first slot")?;
        let ballot = r.varint("ballot")?;
        let batch = read_entries(r, first)?;
        if batch.is_empty() {
            return Err(DecodeError { item: "row of values", offset: 0 });
        }
        batches.push((ballot, batch));
    }
    Ok(batches)
}

/// The state rebuilt by replaying the journal.
#[derive(Debug)]
pub(super) struct Replayed {
    pub round: u64,
    pub promised: Option<NodeId>,
    pub commit: u64,
    pub start: SnapshotMeta,
    pub accepted: BTreeMap<u64, (u64, Entry)>,
}

pub(super) fn replay(recovered: Recovered) -> Result<Replayed, String> {
    let mut round = 0;
    let mut promised = None;
    let mut commit = 0;
    let mut accepted = BTreeMap::new();
    let mut start = recovered.snapshot;
    for (i, bytes) in recovered.records.into_iter().enumerate() {
        let record =
            Record::decode(bytes).map_err(|e| format!("journal record {i} of this cell: {e}"))?;
        (round, promised, commit) = (record.round, record.promised, record.commit);
        if let Some(meta) = record.boundary.filter(|meta| meta.index >= start.index) {
            start = *meta;
        }
        for (ballot, row) in record.accepted {
            accepted.extend(row.iter().map(|e| (e.index, (ballot, e.clone()))));
        }
    }
    let accepted = accepted.split_off(&(start.index + 1));
    let commit = commit.max(start.index).max(recovered.applied);
    for slot in start.index + 1..=commit {
        if !accepted.contains_key(&slot) {
            return Err(format!(
                "slot {slot} is missing from the journal, but all slots \
                 up to {commit} were chosen: journal entries were lost"
            ));
        }
    }
    // Accepting a value in a ballot implies having entered that ballot.
    let max_ballot =
        accepted.values().map(|(ballot, _)| *ballot).max().unwrap_or(0).max(start.term);
    if max_ballot > round {
        (round, promised) = (max_ballot, None);
    }
    Ok(Replayed { round, promised, commit, start, accepted })
}
