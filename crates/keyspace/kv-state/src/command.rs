//! The encoding of a [`Command`] in the journal and between peers.
//!
//! **Format**: version byte, kind byte, fields. Numbers are varints (two's complement if signed),
//! strings are length-prefixed, and flags share one byte.
//!
//! **Invariants**: decoding shares the buffer instead of copying keys and values, never panics, and
//! allocates at most a multiple of the input size. Encoding round-trips. Trailing bytes are an
//! error.

use crate::auth;
use crate::cells;
use crate::meta;
use crate::twophase::prepared::{self, TwoPhaseStep};
use crate::types::*;
use crate::version::VersionChange;
use crate::znode::layout;
use bytes::Bytes;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

/// Version of the format.
const VERSION: u8 = 1;

/// The kind of [`Command::Checked`], and the size of its header: version, kind and revision.
const CHECKED: u8 = 15;
const CHECKED_HEADER_BYTES: usize = 10;

/// The range of kinds used by [`TwoPhaseStep`].
const TWO_PHASE_FIRST: u8 = 17;
const TWO_PHASE_LAST: u8 = 21;

/// The kind of [`Command::Znodes`].
const ZNODES: u8 = 22;

/// The range of kinds used by [`VersionChange`].
const VERSION_FIRST: u8 = 23;
const VERSION_LAST: u8 = VERSION_FIRST + VersionChange::KINDS - 1;

/// Maximum nesting depth of transactions.
pub const TXN_DEPTH_MAX: usize = 64;

impl Command {
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.size_hint());
        self.encode_into(&mut out);
        out.into()
    }

    /// Appends the encoded command to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        out.push(VERSION);
        match self {
            Command::Put(req) => {
                out.push(1);
                put_put(out, req);
            }
            Command::Delete(req) => {
                out.push(2);
                put_delete(out, req);
            }
            Command::Txn(req) => {
                out.push(3);
                put_txn(out, req);
            }
            Command::Compact { revision } => put_numbers(out, 4, &[*revision as u64]),
            Command::LeaseGrant { id, ttl, clock } => {
                put_numbers(out, 5, &[*id as u64, *ttl as u64, *clock]);
            }
            Command::LeaseRevoke { id } => put_numbers(out, 6, &[*id as u64]),
            Command::LeaseRenew { ids, clock } => put_ids(out, 7, ids, *clock),
            Command::LeaseExpire { ids, clock } => put_ids(out, 8, ids, *clock),
            Command::LeaseClock { clock } => put_numbers(out, 9, &[*clock]),
            Command::Alarm { raise, member, kind } => {
                let kind = u64::from(meta::alarm_number(*kind));
                put_numbers(out, 10, &[u64::from(*raise), member.0, kind]);
            }
            Command::MemberSet(member) => {
                out.push(11);
                meta::put_member(out, member);
            }
            Command::MemberRemove(id) => put_numbers(out, 12, &[id.0]),
            Command::MemberUpdate(member) => {
                out.push(13);
                meta::put_member(out, member);
            }
            Command::Users(change) => {
                out.push(14);
                auth::put_change(out, change);
            }
            Command::Cells(change) => {
                out.push(16);
                cells::put_change(out, change);
            }
            Command::TwoPhase(step) => {
                out.push(TWO_PHASE_FIRST + step.kind());
                prepared::put_step(out, step);
            }
            Command::Znodes(writes) => {
                out.push(ZNODES);
                layout::put_writes(out, writes);
            }
            Command::Version(change) => change.write_to(out, VERSION_FIRST),
            Command::Checked { revision, command } => {
                out.push(CHECKED);
                out.extend_from_slice(&revision.to_le_bytes());
                command.encode_into(out);
            }
        }
    }

    fn size_hint(&self) -> usize {
        match self {
            Command::Put(req) => 32 + req.key.len() + req.value.len(),
            Command::Checked { command, .. } => CHECKED_HEADER_BYTES + command.size_hint(),
            Command::LeaseRenew { ids, .. } | Command::LeaseExpire { ids, .. } => {
                16 + 10 * ids.len()
            }
            _ => 128,
        }
    }

    pub fn decode(bytes: Bytes) -> Result<Command, DecodeError> {
        Command::decode_one(bytes, false)
    }

    /// `checked` is set inside a [`Command::Checked`], which must not nest.
    fn decode_one(bytes: Bytes, checked: bool) -> Result<Command, DecodeError> {
        let total = bytes.len();
        let mut r = Reader::new(bytes);
        if r.u8("command version")? != VERSION {
            return Err(DecodeError { item: "command version", offset: 0 });
        }
        let command = match r.u8("command kind")? {
            1 => Command::Put(read_put(&mut r)?),
            2 => Command::Delete(read_delete(&mut r)?),
            3 => Command::Txn(read_nested_txn(&mut r, 0, total)?),
            4 => Command::Compact { revision: read_signed(&mut r, "revision")? },
            5 => Command::LeaseGrant {
                id: read_signed(&mut r, "lease id")?,
                ttl: read_signed(&mut r, "lease ttl")?,
                clock: r.varint("lease clock")?,
            },
            6 => Command::LeaseRevoke { id: read_signed(&mut r, "lease id")? },
            7 => {
                let (ids, clock) = read_lease_ids(&mut r)?;
                Command::LeaseRenew { ids, clock }
            }
            8 => {
                let (ids, clock) = read_lease_ids(&mut r)?;
                Command::LeaseExpire { ids, clock }
            }
            9 => Command::LeaseClock { clock: r.varint("lease clock")? },
            10 => Command::Alarm {
                raise: read_enum(&mut r, total, "alarm action", |n| match n {
                    0 => Some(false),
                    1 => Some(true),
                    _ => None,
                })?,
                member: NodeId(r.varint("alarm's member")?),
                kind: read_enum(&mut r, total, "alarm kind", meta::alarm_kind)?,
            },
            11 => Command::MemberSet(meta::read_member(&mut r)?),
            12 => Command::MemberRemove(NodeId(r.varint("member id")?)),
            13 => Command::MemberUpdate(meta::read_member(&mut r)?),
            14 => Command::Users(auth::read_change(&mut r)?),
            16 => Command::Cells(cells::read_change(&mut r)?),
            kind @ TWO_PHASE_FIRST..=TWO_PHASE_LAST => {
                Command::TwoPhase(TwoPhaseStep::read_from(kind - TWO_PHASE_FIRST, &mut r, total)?)
            }
            ZNODES => Command::Znodes(layout::read_writes(&mut r, total)?),
            kind @ VERSION_FIRST..=VERSION_LAST => {
                Command::Version(VersionChange::read_from(kind - VERSION_FIRST, &mut r)?)
            }
            CHECKED if !checked => {
                let revision = r.u64("auth revision")?;
                let command = Box::new(Command::decode_one(r.rest(), true)?);
                return Ok(Command::Checked { revision, command });
            }
            _ => {
                return Err(DecodeError { item: "command kind", offset: 1 });
            }
        };
        r.end("end of the command")?;
        Ok(command)
    }

    /// Returns whether an encoded command carries a lease clock for the proposer to stamp.
    pub fn has_clock(encoded: &[u8]) -> bool {
        let kind = match encoded.get(1) {
            Some(&CHECKED) => encoded.get(CHECKED_HEADER_BYTES + 1),
            kind => kind,
        };
        matches!(kind, Some(5 | 7 | 8 | 9 | 18 | 19 | 21))
    }

    /// Returns the command's lease clock, if it has one.
    pub fn clock(&self) -> Option<u64> {
        match self {
            Command::LeaseGrant { clock, .. }
            | Command::LeaseRenew { clock, .. }
            | Command::LeaseExpire { clock, .. }
            | Command::LeaseClock { clock }
            | Command::TwoPhase(
                TwoPhaseStep::Decide { clock, .. }
                | TwoPhaseStep::Resolve { clock, .. }
                | TwoPhaseStep::Forget { clock, .. },
            ) => Some(*clock),
            Command::Checked { command, .. } => command.clock(),
            _ => None,
        }
    }

    /// Sets the lease clock in a command that carries one.
    pub fn stamp_clock(&mut self, now: u64) {
        match self {
            Command::LeaseGrant { clock, .. }
            | Command::LeaseRenew { clock, .. }
            | Command::LeaseExpire { clock, .. }
            | Command::LeaseClock { clock }
            | Command::TwoPhase(
                TwoPhaseStep::Decide { clock, .. }
                | TwoPhaseStep::Resolve { clock, .. }
                | TwoPhaseStep::Forget { clock, .. },
            ) => {
                *clock = now;
            }
            Command::Checked { command, .. } => command.stamp_clock(now),
            _ => {}
        }
    }
}

fn put_numbers(out: &mut Vec<u8>, kind: u8, numbers: &[u64]) {
    out.push(kind);
    for number in numbers {
        put_varint(out, *number);
    }
}

fn put_ids(out: &mut Vec<u8>, kind: u8, ids: &[i64], clock: u64) {
    put_numbers(out, kind, &[clock, ids.len() as u64]);
    for id in ids {
        put_varint(out, *id as u64);
    }
}

fn read_lease_ids(r: &mut Reader) -> Result<(Vec<i64>, u64), DecodeError> {
    let clock = r.varint("lease clock")?;
    let n = r.count("number of leases")?;
    let ids = (0..n).map(|_| read_signed(r, "lease id")).collect::<Result<_, _>>()?;
    Ok((ids, clock))
}

fn read_signed(r: &mut Reader, field: &'static str) -> Result<i64, DecodeError> {
    Ok(r.varint(field)? as i64)
}

fn read_enum<T>(
    r: &mut Reader,
    total: usize,
    field: &'static str,
    choose: impl Fn(u8) -> Option<T>,
) -> Result<T, DecodeError> {
    let offset = total - r.remaining();
    choose(r.u8(field)?).ok_or(DecodeError { item: field, offset })
}

fn put_range_bounds(out: &mut Vec<u8>, range: &KeyRange) {
    put_bytes(out, &range.key);
    put_bytes(out, &range.end);
}

fn read_range_bounds(r: &mut Reader) -> Result<KeyRange, DecodeError> {
    Ok(KeyRange { key: r.bytes("key")?, end: r.bytes("range end")? })
}

fn put_put(out: &mut Vec<u8>, req: &PutRequest) {
    let flags =
        u8::from(req.prev_kv) | u8::from(req.ignore_value) << 1 | u8::from(req.ignore_lease) << 2;
    out.push(flags);
    put_varint(out, req.lease as u64);
    put_bytes(out, &req.key);
    put_bytes(out, &req.value);
}

fn read_put(r: &mut Reader) -> Result<PutRequest, DecodeError> {
    let flags = r.u8("put flags")?;
    Ok(PutRequest {
        lease: read_signed(r, "lease id")?,
        key: r.bytes("key")?,
        value: r.bytes("value")?,
        prev_kv: flags & 1 != 0,
        ignore_value: flags & 2 != 0,
        ignore_lease: flags & 4 != 0,
    })
}

fn put_delete(out: &mut Vec<u8>, req: &DeleteRequest) {
    out.push(u8::from(req.prev_kv));
    put_range_bounds(out, &req.range);
}

fn read_delete(r: &mut Reader) -> Result<DeleteRequest, DecodeError> {
    let prev_kv = r.u8("delete flags")? & 1 != 0;
    Ok(DeleteRequest { prev_kv, range: read_range_bounds(r)? })
}

const TARGETS: [SortTarget; 5] =
    [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];
const ORDERS: [SortOrder; 3] = [SortOrder::None, SortOrder::Ascend, SortOrder::Descend];

fn put_range(out: &mut Vec<u8>, req: &RangeRequest) {
    out.push(u8::from(req.keys_only) | u8::from(req.count_only) << 1);
    out.push(req.order as u8);
    out.push(req.target as u8);
    put_range_bounds(out, &req.range);
    for number in [
        req.limit,
        req.revision,
        req.min_mod_revision,
        req.max_mod_revision,
        req.min_create_revision,
        req.max_create_revision,
    ] {
        put_varint(out, number as u64);
    }
}

fn read_range(r: &mut Reader, total: usize) -> Result<RangeRequest, DecodeError> {
    let flags = r.u8("range flags")?;
    Ok(RangeRequest {
        keys_only: flags & 1 != 0,
        count_only: flags & 2 != 0,
        order: read_enum(r, total, "sort order", |n| ORDERS.get(usize::from(n)).copied())?,
        target: read_enum(r, total, "sort target", |n| TARGETS.get(usize::from(n)).copied())?,
        range: read_range_bounds(r)?,
        limit: read_signed(r, "limit")?,
        revision: read_signed(r, "revision")?,
        min_mod_revision: read_signed(r, "revision filter")?,
        max_mod_revision: read_signed(r, "revision filter")?,
        min_create_revision: read_signed(r, "revision filter")?,
        max_create_revision: read_signed(r, "revision filter")?,
    })
}

const RESULTS: [CompareResult; 4] =
    [CompareResult::Equal, CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual];

fn put_compare(out: &mut Vec<u8>, compare: &Compare) {
    out.push(compare.result as u8);
    put_range_bounds(out, &compare.range);
    match &compare.target {
        CompareTarget::Version(v) => put_numbers(out, 0, &[*v as u64]),
        CompareTarget::Create(v) => put_numbers(out, 1, &[*v as u64]),
        CompareTarget::Mod(v) => put_numbers(out, 2, &[*v as u64]),
        CompareTarget::Lease(v) => put_numbers(out, 3, &[*v as u64]),
        CompareTarget::Value(v) => {
            out.push(4);
            put_bytes(out, v);
        }
    }
}

fn read_compare(r: &mut Reader, total: usize) -> Result<Compare, DecodeError> {
    let result = read_enum(r, total, "comparison", |n| RESULTS.get(usize::from(n)).copied())?;
    let range = read_range_bounds(r)?;
    let offset = total - r.remaining();
    let target = match r.u8("compare target")? {
        0 => CompareTarget::Version(read_signed(r, "version")?),
        1 => CompareTarget::Create(read_signed(r, "revision")?),
        2 => CompareTarget::Mod(read_signed(r, "revision")?),
        3 => CompareTarget::Lease(read_signed(r, "lease id")?),
        4 => CompareTarget::Value(r.bytes("value")?),
        _ => {
            return Err(DecodeError { item: "compare target", offset });
        }
    };
    Ok(Compare { range, target, result })
}

pub(crate) fn read_txn_request(r: &mut Reader, total: usize) -> Result<TxnRequest, DecodeError> {
    read_nested_txn(r, 0, total)
}

/// Appends a transaction.
pub(crate) fn put_txn(out: &mut Vec<u8>, txn: &TxnRequest) {
    put_varint(out, txn.compare.len() as u64);
    for compare in &txn.compare {
        put_compare(out, compare);
    }
    for ops in [&txn.success, &txn.failure] {
        put_varint(out, ops.len() as u64);
        for op in ops {
            match op {
                Op::Range(req) => {
                    out.push(0);
                    put_range(out, req);
                }
                Op::Put(req) => {
                    out.push(1);
                    put_put(out, req);
                }
                Op::Delete(req) => {
                    out.push(2);
                    put_delete(out, req);
                }
                Op::Txn(txn) => {
                    out.push(3);
                    put_txn(out, txn);
                }
            }
        }
    }
}

fn read_nested_txn(r: &mut Reader, depth: usize, total: usize) -> Result<TxnRequest, DecodeError> {
    if depth > TXN_DEPTH_MAX {
        return Err(DecodeError {
            item: "transaction nested at most 64 deep",
            offset: total - r.remaining(),
        });
    }
    let mut request = TxnRequest::default();
    // Grow as items are read, so that an untrusted count cannot force an allocation.
    for _ in 0..r.count("number of comparisons")? {
        request.compare.push(read_compare(r, total)?);
    }
    for ops in [&mut request.success, &mut request.failure] {
        for _ in 0..r.count("number of operations")? {
            let offset = total - r.remaining();
            ops.push(match r.u8("operation kind")? {
                0 => Op::Range(read_range(r, total)?),
                1 => Op::Put(read_put(r)?),
                2 => Op::Delete(read_delete(r)?),
                3 => Op::Txn(read_nested_txn(r, depth + 1, total)?),
                _ => {
                    return Err(DecodeError { item: "operation kind", offset });
                }
            });
        }
    }
    Ok(request)
}
