//! One cell's two-phase commit state for cross-cell transactions: its prepared parts with their
//! locks, and its decisions as coordinator.
//!
//! **Invariants**
//! - A part stays in [`Parts::prepared`] until its transaction finishes in this cell. Meanwhile, no
//!   one else writes the keys it compares, reads or writes, and reads of the keys it may write must
//!   wait.
//! - A decision is kept until its deadline has passed and every other cell has finished. A
//!   participant that still holds a prepared part and finds no decision may presume an abort.

use crate::command::{put_txn, txn_request};
use crate::reader::Published;
use crate::records;
use crate::store::{Read, Space, StoreError, View};
use crate::types::*;
use crate::znode::all_znodes;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_base::codec::{Malformed, Reader, put_varint};
use synod_base::planted;

/// Maximum number of prepared parts per cell.
pub const PREPARED_MAX: usize = 1_000;
/// Key prefixes of the records for prepared parts and for decisions.
pub(crate) const PREPARED: &[u8] = b"txn/p/";
pub(crate) const DECIDED: &[u8] = b"txn/d/";

/// A transaction ID, chosen by the transaction's driver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TxnId(pub u128);

impl TxnId {
    fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }

    fn take(r: &mut Reader) -> Result<TxnId, Malformed> {
        let (low, high) = (r.u64("transaction's number")?, r.u64("transaction's number")?);
        Ok(TxnId(u128::from(high) << 64 | u128::from(low)))
    }
}

/// One cell's share of a cross-cell transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Part {
    /// The transaction.
    pub id: TxnId,
    /// The coordinator (home) cell.
    pub home: u32,
    /// The commit deadline, in milliseconds of the coordinator's lease clock.
    pub until: u64,
    /// This cell's comparisons and its operations for both branches.
    pub txn: TxnRequest,
}

/// The coordinator cell's commit or abort decision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Decision {
    /// Whether all comparisons held, which selects the branch to commit. `None` means abort.
    pub done: Option<bool>,
    /// The earliest time to discard the decision, in milliseconds of this cell's lease clock.
    pub until: u64,
    /// The other participant cells.
    pub others: Vec<u32>,
}

/// A two-phase commit step of a cross-cell transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PartStep {
    /// Evaluates the comparisons, locks the keys and promises to commit.
    Prepare(Part),
    /// Evaluates and applies the coordinator's own part, and decides for all participants.
    Decide {
        /// The coordinator's part.
        part: Part,
        /// Whether the comparisons of all other participants held.
        votes: bool,
        /// The other participant cells.
        others: Vec<u32>,
        /// The leader's lease clock, ms; stamped by the leader.
        clock: u64,
    },
    /// Returns the decision, and aborts the transaction if there is none yet.
    Settle {
        /// The transaction.
        id: TxnId,
        /// The commit deadline.
        until: u64,
        /// The leader's lease clock, ms; stamped by the leader.
        clock: u64,
    },
    /// Applies the decision and releases the locks.
    Finish {
        /// The transaction.
        id: TxnId,
        /// See [`Decision::done`].
        done: Option<bool>,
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
pub enum PartOutcome {
    /// The part is prepared.
    Prepared {
        /// Whether this cell's comparisons hold.
        holds: bool,
        /// The result of each operation, for the success branch and for the failure branch.
        answers: [Vec<OpResult>; 2],
    },
    /// The decision and, for [`PartStep::Decide`], the results of the coordinator's part.
    Decided(Option<bool>, Vec<OpResult>),
    /// No record of the transaction remains.
    Forgotten,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lock {
    Shared,
    Exclusive,
}

/// Locked keys and ranges.
#[derive(Clone, Default, Debug)]
struct Locks {
    /// The holders and modes of single-key locks.
    keys: BTreeMap<Bytes, Vec<(TxnId, Lock)>>,
    ranges: Vec<(KeyRange, TxnId, Lock)>,
    leases: Vec<(i64, TxnId)>,
}

impl Locks {
    fn add(&mut self, id: TxnId, range: KeyRange, lock: Lock) {
        match range.end.is_empty() {
            true => self.keys.entry(range.key).or_default().push((id, lock)),
            false => self.ranges.push((range, id, lock)),
        }
    }

    fn drop_all(&mut self, part: &Part) {
        for (range, _) in touched(&part.txn) {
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
    fn bar(&self, range: &KeyRange, writes: bool) -> bool {
        let bars = |lock: &Lock| writes || *lock == Lock::Exclusive;
        let keys_bar = match records::bounds(range) {
            None => self.keys.get(&range.key).is_some_and(|held| held.iter().any(|(_, l)| bars(l))),
            Some((from, to)) => {
                let behind = self.keys.range::<[u8], _>((
                    std::ops::Bound::Included(from),
                    std::ops::Bound::Unbounded,
                ));
                let within = behind.take_while(|(key, _)| to.is_none_or(|to| &key[..] < to));
                within.flat_map(|(_, held)| held).any(|(_, lock)| bars(lock))
            }
        };
        keys_bar || self.ranges.iter().any(|(own, _, lock)| bars(lock) && own.overlaps(range))
    }
}

/// Returns the ranges that either branch may touch, each with whether it is written.
fn touched(txn: &TxnRequest) -> Vec<(KeyRange, bool)> {
    let one = |key: &Bytes| KeyRange { key: key.clone(), end: Bytes::new() };
    let mut all: Vec<_> = txn.compare.iter().map(|c| (c.range.clone(), false)).collect();
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(req) => all.push((req.range.clone(), false)),
            Op::Put(req) => all.push((one(&req.key), true)),
            Op::Delete(req) => all.push((req.range.clone(), true)),
            Op::Txn(nested) => all.append(&mut touched(nested)),
        }
    }
    all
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
pub struct Parts {
    prepared: BTreeMap<TxnId, Arc<Part>>,
    locks: Locks,
}

impl Parts {
    /// Returns whether no part is prepared.
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty()
    }

    /// Returns the parts that await a decision.
    pub fn prepared(&self) -> &BTreeMap<TxnId, Arc<Part>> {
        &self.prepared
    }

    /// Returns whether a read of the latest state must wait for a lock.
    pub fn bars_reading(&self, range: &KeyRange) -> bool {
        !planted("txn: a read does not wait")
            && !self.prepared.is_empty()
            && self.locks.bar(range, false)
    }

    /// Returns whether a write must wait for a lock.
    pub fn bars_writing(&self, range: &KeyRange) -> bool {
        !self.prepared.is_empty() && self.locks.bar(range, true)
    }

    /// Returns whether a transaction must wait for a lock.
    pub fn bars_txn(&self, txn: &TxnRequest) -> bool {
        !self.prepared.is_empty()
            && touched(txn).iter().any(|(range, writes)| self.locks.bar(range, *writes))
    }

    /// Returns whether a command must wait for a lock.
    pub(crate) fn bar(&self, command: &Command) -> bool {
        if self.prepared.is_empty() {
            return false;
        }
        match command {
            Command::Put(put) => {
                self.bars_writing(&KeyRange { key: put.key.clone(), end: Bytes::new() })
            }
            Command::Delete(delete) => self.bars_writing(&delete.range),
            Command::Txn(txn) => self.bars_txn(txn),
            // A coarse check suffices, because cross-cell transactions rarely touch znodes.
            Command::Znodes(_) => self.bars_writing(&all_znodes()),
            _ => false,
        }
    }

    /// Returns whether a prepared part pins the lease or locks one of its keys.
    pub(crate) fn bar_lease(&self, id: i64, keys: &[Bytes]) -> bool {
        !self.prepared.is_empty()
            && (self.locks.leases.iter().any(|(lease, _)| *lease == id)
                || keys.iter().any(|key| {
                    self.locks.bar(&KeyRange { key: key.clone(), end: Bytes::new() }, true)
                }))
    }

    pub(crate) fn add(&mut self, part: Part) {
        for (range, writes) in touched(&part.txn) {
            if !writes && planted("txn: what is only read is not locked") {
                continue;
            }
            let range = match planted("txn: of a range one key is locked") {
                true => KeyRange { end: Bytes::new(), ..range },
                false => range,
            };
            self.locks.add(part.id, range, if writes { Lock::Exclusive } else { Lock::Shared });
        }
        self.locks.leases.extend(part.txn.leases().into_iter().map(|lease| (lease, part.id)));
        self.prepared.insert(part.id, Arc::new(part));
    }

    pub(crate) fn remove(&mut self, id: TxnId) -> Option<Arc<Part>> {
        let part = self.prepared.remove(&id)?;
        self.locks.drop_all(&part);
        Some(part)
    }
}

pub(crate) fn record_key(kind: &[u8], id: TxnId) -> Bytes {
    [kind, &id.0.to_be_bytes()].concat().into()
}

fn id_of(kind: &[u8], key: &[u8]) -> Result<TxnId, Malformed> {
    let id = key.strip_prefix(kind).and_then(|id| id.try_into().ok()).map(u128::from_be_bytes);
    id.map(TxnId).ok_or(Malformed { what: "transaction's number", at: 0 })
}

impl Part {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        put_varint(out, u64::from(self.home));
        put_varint(out, self.until);
        put_txn(out, &self.txn);
    }

    pub(crate) fn take(r: &mut Reader, total: usize) -> Result<Part, Malformed> {
        Ok(Part {
            id: TxnId::take(r)?,
            home: r.varint("home cell")? as u32,
            until: r.varint("time of a transaction")?,
            txn: txn_request(r, total)?,
        })
    }

    pub(crate) fn decode(record: Bytes) -> Result<Part, Malformed> {
        let total = record.len();
        let mut r = Reader::new(record);
        let part = Part::take(&mut r, total)?;
        r.end("end of a prepared part")?;
        Ok(part)
    }
}

fn put_done(out: &mut Vec<u8>, done: Option<bool>) {
    out.push(done.map_or(0, |succeeded| 1 + u8::from(succeeded)));
}

fn done(r: &mut Reader) -> Result<Option<bool>, Malformed> {
    match r.u8("decision")? {
        0 => Ok(None),
        n @ (1 | 2) => Ok(Some(n == 2)),
        _ => Err(Malformed { what: "decision", at: 0 }),
    }
}

fn put_others(out: &mut Vec<u8>, others: &[u32]) {
    put_varint(out, others.len() as u64);
    others.iter().for_each(|cell| put_varint(out, u64::from(*cell)));
}

fn others(r: &mut Reader) -> Result<Vec<u32>, Malformed> {
    let count = r.count("number of cells")?;
    (0..count).map(|_| Ok(r.varint("cell")? as u32)).collect()
}

impl Decision {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_done(&mut out, self.done);
        put_varint(&mut out, self.until);
        put_others(&mut out, &self.others);
        out.into()
    }

    fn decode(record: Bytes) -> Result<Decision, Malformed> {
        let mut r = Reader::new(record);
        let decision = Decision {
            done: done(&mut r)?,
            until: r.varint("time of a decision")?,
            others: others(&mut r)?,
        };
        r.end("end of a decision")?;
        Ok(decision)
    }
}

/// The retained decisions. There can be many, so readers load them from the store.
pub(crate) type Decided = BTreeMap<TxnId, Decision>;

/// Loads the prepared parts and the decisions.
pub(crate) fn load(view: &impl Read) -> Result<(Parts, Decided), StoreError> {
    let mut parts = Parts::default();
    let prepared = view.scan(Space::Meta, PREPARED, Some(b"txn/p0"), false);
    for item in prepared.filter(|_| !planted("txn: a snapshot has no locks")) {
        parts.add(Part::decode(item?.1)?);
    }
    Ok((parts, decided(view)?))
}

fn decided(view: &impl Read) -> Result<Decided, StoreError> {
    let all = view.scan(Space::Meta, DECIDED, Some(b"txn/d0"), false);
    all.map(|item| {
        let (key, record) = item?;
        Ok((id_of(DECIDED, &key)?, Decision::decode(record)?))
    })
    .collect()
}

impl<V: View> Published<V> {
    /// Returns this cell's retained decisions on cross-cell transactions.
    pub fn decided(&self) -> Result<BTreeMap<TxnId, Decision>, StoreError> {
        decided(&self.view)
    }
}

/// Appends a step.
pub(crate) fn put_step(out: &mut Vec<u8>, step: &PartStep) {
    match step {
        PartStep::Prepare(part) => part.put(out),
        PartStep::Decide { part, votes, others, clock } => {
            put_varint(out, *clock);
            out.push(u8::from(*votes));
            put_others(out, others);
            part.put(out);
        }
        PartStep::Settle { id, until, clock } => {
            put_varint(out, *clock);
            put_varint(out, *until);
            id.put(out);
        }
        PartStep::Finish { id, done } => {
            put_done(out, *done);
            id.put(out);
        }
        PartStep::Forget { ids, clock } => {
            put_varint(out, *clock);
            put_varint(out, ids.len() as u64);
            ids.iter().for_each(|id| id.put(out));
        }
    }
}

impl PartStep {
    /// Returns the step's zero-based kind number.
    pub(crate) fn kind(&self) -> u8 {
        match self {
            PartStep::Prepare(_) => 0,
            PartStep::Decide { .. } => 1,
            PartStep::Settle { .. } => 2,
            PartStep::Finish { .. } => 3,
            PartStep::Forget { .. } => 4,
        }
    }

    /// Reads what [`put_step`] wrote.
    pub(crate) fn take(kind: u8, r: &mut Reader, total: usize) -> Result<PartStep, Malformed> {
        Ok(match kind {
            0 => PartStep::Prepare(Part::take(r, total)?),
            1 => PartStep::Decide {
                clock: r.varint("lease clock")?,
                votes: r.u8("votes")? != 0,
                others: others(r)?,
                part: Part::take(r, total)?,
            },
            2 => PartStep::Settle {
                clock: r.varint("lease clock")?,
                until: r.varint("time of a transaction")?,
                id: TxnId::take(r)?,
            },
            3 => PartStep::Finish { done: done(r)?, id: TxnId::take(r)? },
            _ => {
                let clock = r.varint("lease clock")?;
                let count = r.count("number of transactions")?;
                let ids = (0..count).map(|_| TxnId::take(r)).collect::<Result<_, _>>()?;
                PartStep::Forget { ids, clock }
            }
        })
    }
}
