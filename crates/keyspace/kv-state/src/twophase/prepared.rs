//! One cell's two-phase commit state for cross-cell transactions: its prepared parts with their
//! locks, and its decisions as coordinator.
//!
//! **Invariants**
//! - A part stays in [`PreparedTxns::prepared`] until its transaction finishes in this cell. Meanwhile, no
//!   one else writes the keys it compares, reads or writes, and reads of the keys it may write must
//!   wait.
//! - A decision is kept until its deadline has passed and every other cell has finished. A
//!   participant that still holds a prepared part and finds no decision may presume an abort.

use crate::command::{put_txn, read_txn_request};
use crate::reader::PublishedState;
use crate::storage::interface::{Space, StoreError, StoreRead, StoreView};
use crate::storage::records;
use crate::types::*;
use crate::znode::layout::zookeeper_range;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_base::codec::{DecodeError, Reader, put_varint};
use synod_base::is_planted;

/// Maximum number of prepared parts per cell.
pub const PREPARED_MAX: usize = 1_000;
/// Key prefixes of the records for prepared parts and for decisions.
pub(crate) const PREPARED_PREFIX: &[u8] = b"txn/p/";
pub(crate) const DECISION_PREFIX: &[u8] = b"txn/d/";

/// A transaction ID, chosen by the transaction's driver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TxnId(pub u128);

impl TxnId {
    fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }

    fn read_from(r: &mut Reader) -> Result<TxnId, DecodeError> {
        let low = r.u64("transaction's number")?;
        let high = r.u64("transaction's number")?;
        Ok(TxnId(u128::from(high) << 64 | u128::from(low)))
    }
}

/// One cell's share of a cross-cell transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnPart {
    /// The transaction.
    pub id: TxnId,
    /// The coordinator (home) cell.
    pub coordinator: u32,
    /// The commit deadline, in milliseconds of the coordinator's lease clock.
    pub deadline_ms: u64,
    /// This cell's comparisons and its operations for both branches.
    pub txn: TxnRequest,
}

/// The coordinator cell's commit or abort decision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnDecision {
    /// Whether all comparisons held, which selects the branch to commit. `None` means abort.
    pub committed_branch: Option<bool>,
    /// The earliest time to discard the decision, in milliseconds of this cell's lease clock.
    pub keep_until_ms: u64,
    /// The other participant cells.
    pub participants: Vec<u32>,
}

/// A two-phase commit step of a cross-cell transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TwoPhaseStep {
    /// Evaluates the comparisons, locks the keys and promises to commit.
    Prepare(TxnPart),
    /// Evaluates and applies the coordinator's own part, and decides for all participants.
    Decide {
        /// The coordinator's part.
        part: TxnPart,
        /// Whether the comparisons of all other participants held.
        others_hold: bool,
        /// The other participant cells.
        other_cells: Vec<u32>,
        /// The leader's lease clock, ms; stamped by the leader.
        clock: u64,
    },
    /// Returns the decision, and aborts the transaction if there is none yet.
    Resolve {
        /// The transaction.
        id: TxnId,
        /// The commit deadline.
        deadline_ms: u64,
        /// The leader's lease clock, ms; stamped by the leader.
        clock: u64,
    },
    /// Applies the decision and releases the locks.
    Finish {
        /// The transaction.
        id: TxnId,
        /// See [`TxnDecision::committed_branch`].
        committed_branch: Option<bool>,
    },
    /// Discards expired decisions that all participants have finished.
    Forget {
        /// The finished transactions.
        ids: Vec<TxnId>,
        /// The leader's lease clock, ms; stamped by the leader. It is persisted so that a new
        /// leader does not resume from an earlier time.
        clock: u64,
    },
}

/// The result of a two-phase commit step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TwoPhaseOutcome {
    /// The part is prepared.
    Prepared {
        /// Whether this cell's comparisons hold.
        compares_hold: bool,
        /// The result of each operation, for the success branch and for the failure branch.
        results: [Vec<OpResult>; 2],
    },
    /// The decision and, for [`TwoPhaseStep::Decide`], the results of the coordinator's part.
    DecisionLog(Option<bool>, Vec<OpResult>),
    /// No record of the transaction remains.
    Forgotten,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LockMode {
    Shared,
    Exclusive,
}

/// Locked keys and ranges.
#[derive(Clone, Default, Debug)]
struct LockTable {
    /// The holders and modes of single-key locks.
    keys: BTreeMap<Bytes, Vec<(TxnId, LockMode)>>,
    ranges: Vec<(KeyRange, TxnId, LockMode)>,
    leases: Vec<(i64, TxnId)>,
}

impl LockTable {
    fn add(&mut self, id: TxnId, range: KeyRange, lock: LockMode) {
        if range.end.is_empty() {
            self.keys.entry(range.key).or_default().push((id, lock))
        } else {
            self.ranges.push((range, id, lock))
        }
    }

    fn release_all(&mut self, part: &TxnPart) {
        for (range, _) in touched_ranges(&part.txn) {
            if let Some(held) = self.keys.get_mut(&range.key) {
                held.retain(|(id, _)| *id != part.id);
                if held.is_empty() {
                    self.keys.remove(&range.key);
                }
            }
        }
        self.ranges.retain(|(_, id, _)| *id != part.id);
        self.leases.retain(|(_, id)| *id != part.id);
    }

    /// Returns whether reading or writing a range conflicts with the held locks.
    fn conflicts(&self, range: &KeyRange, writes: bool) -> bool {
        let conflicts_with = |lock: &LockMode| writes || *lock == LockMode::Exclusive;
        let key_conflict = match records::bounds(range) {
            None => self
                .keys
                .get(&range.key)
                .is_some_and(|held| held.iter().any(|(_, l)| conflicts_with(l))),
            Some((from, to)) => {
                let tail = self.keys.range::<[u8], _>((
                    std::ops::Bound::Included(from),
                    std::ops::Bound::Unbounded,
                ));
                let in_range = tail.take_while(|(key, _)| to.is_none_or(|to| &key[..] < to));
                in_range.flat_map(|(_, held)| held).any(|(_, lock)| conflicts_with(lock))
            }
        };
        key_conflict
            || self
                .ranges
                .iter()
                .any(|(locked, _, lock)| conflicts_with(lock) && locked.overlaps(range))
    }
}

/// Returns the ranges that either branch may touch, each with whether it is written.
fn touched_ranges(txn: &TxnRequest) -> Vec<(KeyRange, bool)> {
    let single_key = |key: &Bytes| KeyRange { key: key.clone(), end: Bytes::new() };
    let mut ranges: Vec<_> = txn.compare.iter().map(|c| (c.range.clone(), false)).collect();
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(req) => ranges.push((req.range.clone(), false)),
            Op::Put(req) => ranges.push((single_key(&req.key), true)),
            Op::Delete(req) => ranges.push((req.range.clone(), true)),
            Op::Txn(nested) => ranges.append(&mut touched_ranges(nested)),
        }
    }
    ranges
}

impl TxnRequest {
    /// Returns the leases referenced by puts in any branch.
    pub fn leases(&self) -> Vec<i64> {
        let ops = self.success.iter().chain(&self.failure);
        ops.flat_map(|op| match op {
            Op::Put(put) if put.lease != 0 && !put.ignore_lease => vec![put.lease],
            Op::Txn(nested) => nested.leases(),
            _ => Vec::new(),
        })
        .collect()
    }
}

/// A cell's prepared parts and their locks.
#[derive(Clone, Default, Debug)]
pub struct PreparedTxns {
    prepared: BTreeMap<TxnId, Arc<TxnPart>>,
    locks: LockTable,
}

impl PreparedTxns {
    /// Returns whether no part is prepared.
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty()
    }

    /// Returns the parts that await a decision.
    pub fn prepared(&self) -> &BTreeMap<TxnId, Arc<TxnPart>> {
        &self.prepared
    }

    /// Returns the ranges that prepared parts have locked for writing.
    pub fn write_locks(&self) -> Vec<KeyRange> {
        let touched = self.prepared.values().flat_map(|part| touched_ranges(&part.txn));
        touched.filter_map(|(range, writes)| writes.then_some(range)).collect()
    }

    /// Returns whether a read of the latest state must wait for a lock.
    pub fn blocks_read(&self, range: &KeyRange) -> bool {
        !is_planted("txn: a read does not wait")
            && !self.prepared.is_empty()
            && self.locks.conflicts(range, false)
    }

    /// Returns whether a write must wait for a lock.
    pub fn blocks_write(&self, range: &KeyRange) -> bool {
        !self.prepared.is_empty() && self.locks.conflicts(range, true)
    }

    /// Returns whether a transaction must wait for a lock.
    pub fn blocks_txn(&self, txn: &TxnRequest) -> bool {
        !self.prepared.is_empty()
            && touched_ranges(txn)
                .iter()
                .any(|(range, writes)| self.locks.conflicts(range, *writes))
    }

    /// Returns whether a command must wait for a lock.
    pub(crate) fn blocks_command(&self, command: &Command) -> bool {
        if self.prepared.is_empty() {
            return false;
        }
        match command {
            Command::Put(put) => {
                self.blocks_write(&KeyRange { key: put.key.clone(), end: Bytes::new() })
            }
            Command::Delete(delete) => self.blocks_write(&delete.range),
            Command::Txn(txn) => self.blocks_txn(txn),
            // A coarse check suffices, because cross-cell transactions rarely touch znodes.
            Command::Znodes(_) => self.blocks_write(&zookeeper_range()),
            _ => false,
        }
    }

    /// Returns whether a prepared part pins the lease or locks one of its keys.
    pub(crate) fn pins_lease(&self, id: i64, keys: &[Bytes]) -> bool {
        !self.prepared.is_empty()
            && (self.locks.leases.iter().any(|(lease, _)| *lease == id)
                || keys.iter().any(|key| {
                    self.locks.conflicts(&KeyRange { key: key.clone(), end: Bytes::new() }, true)
                }))
    }

    pub(crate) fn add(&mut self, part: TxnPart) {
        for (range, writes) in touched_ranges(&part.txn) {
            if !writes && is_planted("txn: read keys are not locked") {
                continue;
            }
            let range = if is_planted("txn: only one key of a range is locked") {
                KeyRange { end: Bytes::new(), ..range }
            } else {
                range
            };
            self.locks.add(
                part.id,
                range,
                if writes { LockMode::Exclusive } else { LockMode::Shared },
            );
        }
        self.locks.leases.extend(part.txn.leases().into_iter().map(|lease| (lease, part.id)));
        self.prepared.insert(part.id, Arc::new(part));
    }

    pub(crate) fn remove(&mut self, id: TxnId) -> Option<Arc<TxnPart>> {
        let part = self.prepared.remove(&id)?;
        self.locks.release_all(&part);
        Some(part)
    }
}

pub(crate) fn record_key(prefix: &[u8], id: TxnId) -> Bytes {
    [prefix, &id.0.to_be_bytes()].concat().into()
}

fn parse_txn_id(prefix: &[u8], key: &[u8]) -> Result<TxnId, DecodeError> {
    let id = key.strip_prefix(prefix).and_then(|id| id.try_into().ok()).map(u128::from_be_bytes);
    id.map(TxnId).ok_or(DecodeError { item: "transaction's number", offset: 0 })
}

impl TxnPart {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        put_varint(out, u64::from(self.coordinator));
        put_varint(out, self.deadline_ms);
        put_txn(out, &self.txn);
    }

    pub(crate) fn read_from(r: &mut Reader, total: usize) -> Result<TxnPart, DecodeError> {
        Ok(TxnPart {
            id: TxnId::read_from(r)?,
            coordinator: r.varint("home cell")? as u32,
            deadline_ms: r.varint("time of a transaction")?,
            txn: read_txn_request(r, total)?,
        })
    }

    pub(crate) fn decode(record: Bytes) -> Result<TxnPart, DecodeError> {
        let total = record.len();
        let mut r = Reader::new(record);
        let part = TxnPart::read_from(&mut r, total)?;
        r.end("end of a prepared part")?;
        Ok(part)
    }
}

fn put_committed_branch(out: &mut Vec<u8>, committed_branch: Option<bool>) {
    out.push(committed_branch.map_or(0, |succeeded| 1 + u8::from(succeeded)));
}

fn read_committed_branch(r: &mut Reader) -> Result<Option<bool>, DecodeError> {
    match r.u8("decision")? {
        0 => Ok(None),
        n @ (1 | 2) => Ok(Some(n == 2)),
        _ => Err(DecodeError { item: "decision", offset: 0 }),
    }
}

fn put_cells(out: &mut Vec<u8>, cells: &[u32]) {
    put_varint(out, cells.len() as u64);
    cells.iter().for_each(|cell| put_varint(out, u64::from(*cell)));
}

fn read_cells(r: &mut Reader) -> Result<Vec<u32>, DecodeError> {
    let count = r.count("number of cells")?;
    (0..count).map(|_| Ok(r.varint("cell")? as u32)).collect()
}

impl TxnDecision {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_committed_branch(&mut out, self.committed_branch);
        put_varint(&mut out, self.keep_until_ms);
        put_cells(&mut out, &self.participants);
        out.into()
    }

    fn decode(record: Bytes) -> Result<TxnDecision, DecodeError> {
        let mut r = Reader::new(record);
        let decision = TxnDecision {
            committed_branch: read_committed_branch(&mut r)?,
            keep_until_ms: r.varint("time of a decision")?,
            participants: read_cells(&mut r)?,
        };
        r.end("end of a decision")?;
        Ok(decision)
    }
}

/// The retained decisions. There can be many, so readers load them from the store.
pub(crate) type DecisionLog = BTreeMap<TxnId, TxnDecision>;

/// Loads the prepared parts and the decisions.
pub(crate) fn load(view: &impl StoreRead) -> Result<(PreparedTxns, DecisionLog), StoreError> {
    let mut parts = PreparedTxns::default();
    let prepared = view.scan(Space::Meta, PREPARED_PREFIX, Some(b"txn/p0"), false);
    for item in prepared.filter(|_| !is_planted("txn: a snapshot has no locks")) {
        parts.add(TxnPart::decode(item?.1)?);
    }
    Ok((parts, read_decisions(view)?))
}

fn read_decisions(view: &impl StoreRead) -> Result<DecisionLog, StoreError> {
    let decisions = view.scan(Space::Meta, DECISION_PREFIX, Some(b"txn/d0"), false);
    decisions
        .map(|item| {
            let (key, record) = item?;
            Ok((parse_txn_id(DECISION_PREFIX, &key)?, TxnDecision::decode(record)?))
        })
        .collect()
}

impl<V: StoreView> PublishedState<V> {
    /// Returns this cell's retained decisions on cross-cell transactions.
    pub fn decisions(&self) -> Result<BTreeMap<TxnId, TxnDecision>, StoreError> {
        read_decisions(&self.view)
    }
}

/// Appends a step.
pub(crate) fn put_step(out: &mut Vec<u8>, step: &TwoPhaseStep) {
    match step {
        TwoPhaseStep::Prepare(part) => part.put(out),
        TwoPhaseStep::Decide { part, others_hold: votes, other_cells: others, clock } => {
            put_varint(out, *clock);
            out.push(u8::from(*votes));
            put_cells(out, others);
            part.put(out);
        }
        TwoPhaseStep::Resolve { id, deadline_ms: until, clock } => {
            put_varint(out, *clock);
            put_varint(out, *until);
            id.put(out);
        }
        TwoPhaseStep::Finish { id, committed_branch: done } => {
            put_committed_branch(out, *done);
            id.put(out);
        }
        TwoPhaseStep::Forget { ids, clock } => {
            put_varint(out, *clock);
            put_varint(out, ids.len() as u64);
            ids.iter().for_each(|id| id.put(out));
        }
    }
}

impl TwoPhaseStep {
    /// Returns the step's zero-based kind number.
    pub(crate) fn kind(&self) -> u8 {
        match self {
            TwoPhaseStep::Prepare(_) => 0,
            TwoPhaseStep::Decide { .. } => 1,
            TwoPhaseStep::Resolve { .. } => 2,
            TwoPhaseStep::Finish { .. } => 3,
            TwoPhaseStep::Forget { .. } => 4,
        }
    }

    /// Reads what [`put_step`] wrote.
    pub(crate) fn read_from(
        kind: u8,
        r: &mut Reader,
        total: usize,
    ) -> Result<TwoPhaseStep, DecodeError> {
        Ok(match kind {
            0 => TwoPhaseStep::Prepare(TxnPart::read_from(r, total)?),
            1 => TwoPhaseStep::Decide {
                clock: r.varint("lease clock")?,
                others_hold: r.u8("votes")? != 0,
                other_cells: read_cells(r)?,
                part: TxnPart::read_from(r, total)?,
            },
            2 => TwoPhaseStep::Resolve {
                clock: r.varint("lease clock")?,
                deadline_ms: r.varint("time of a transaction")?,
                id: TxnId::read_from(r)?,
            },
            3 => TwoPhaseStep::Finish {
                committed_branch: read_committed_branch(r)?,
                id: TxnId::read_from(r)?,
            },
            _ => {
                let clock = r.varint("lease clock")?;
                let count = r.count("number of transactions")?;
                let ids = (0..count).map(|_| TxnId::read_from(r)).collect::<Result<_, _>>()?;
                TwoPhaseStep::Forget { ids, clock }
            }
        })
    }
}
