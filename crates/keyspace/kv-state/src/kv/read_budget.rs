//! Estimates how much a transaction would read, before it is run or proposed.
//!
//! One range reads each stored pair at most once, but a transaction can repeat it thousands of times.
//! Every member must apply a logged transaction in full, so the limit is enforced ahead of the log.

use crate::kv::compare::satisfies;
use crate::kv::read::ReadContext;
use crate::reader::PublishedState;
use crate::storage::interface::{StoreError, StoreView};
use crate::storage::records::bounds;
use crate::types::*;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Bytes that the ranges and comparisons of one transaction may examine.
pub const TXN_READ_BYTES_MAX: usize = 64 << 20;
/// Charged for each pair besides its key and value, which bounds the work on small pairs.
const PAIR_OVERHEAD_BYTES: usize = 128;
/// Maximum single-key reads that a transaction may do without a cost estimate.
const FREE_KEY_READS: usize = 32;

/// Returns the bytes that a pair is charged.
pub(crate) fn cost(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + PAIR_OVERHEAD_BYTES
}

/// The bytes charged so far, and their limit.
pub(crate) struct ReadBudget {
    spent: usize,
    max: usize,
}

impl ReadBudget {
    /// Charges one pair, and returns whether the total is still within the limit.
    pub(crate) fn charge(&mut self, key: &[u8], value: &[u8]) -> bool {
        self.spent += cost(key, value);
        self.is_within_limit()
    }

    fn is_within_limit(&self) -> bool {
        self.spent <= self.max
    }
}

/// The puts seen so far, which later ranges of the transaction can read back.
type Puts<'a> = BTreeMap<&'a [u8], &'a [u8]>;

impl TxnRequest {
    /// Returns whether the transaction can read much more than a single range request.
    pub fn needs_read_budget(&self) -> bool {
        let (keys, spans) = self.count_reads();
        keys > FREE_KEY_READS || spans > 1
    }

    /// Returns the spans of keys, in both branches, whose pairs can make the response large.
    pub fn returned_spans(&self) -> Vec<RangeRequest> {
        let has_small_limit = |req: &RangeRequest| (1..=FREE_KEY_READS as i64).contains(&req.limit);
        let mut spans = Vec::new();
        for op in self.success.iter().chain(&self.failure) {
            match op {
                Op::Range(req)
                    if !req.range.end.is_empty() && !req.count_only && !has_small_limit(req) =>
                {
                    spans.push(req.clone());
                }
                Op::Delete(req) if req.prev_kv && !req.range.end.is_empty() => {
                    spans.push(RangeRequest { range: req.range.clone(), ..Default::default() });
                }
                Op::Txn(nested) => spans.extend(nested.returned_spans()),
                _ => {}
            }
        }
        spans
    }

    /// Returns the maximum numbers of single-key reads and range scans in one execution.
    fn count_reads(&self) -> (usize, usize) {
        let op_reads = |op: &Op| match op {
            Op::Range(req) if req.range.end.is_empty() => (1, 0),
            Op::Range(_) => (0, 1),
            Op::Txn(nested) => nested.count_reads(),
            Op::Put(_) | Op::Delete(_) => (0, 0),
        };
        let branch_reads = |ops: &[Op]| {
            ops.iter()
                .map(op_reads)
                .fold((0, 0), |sum: (usize, usize), n| (sum.0 + n.0, sum.1 + n.1))
        };
        let success = branch_reads(&self.success);
        let failure = branch_reads(&self.failure);
        let range_compares = self.compare.iter().filter(|c| !c.range.end.is_empty()).count();
        (success.0.max(failure.0), success.1.max(failure.1) + range_compares)
    }
}

impl<V: StoreView> PublishedState<V> {
    /// Returns whether a transaction examines at most `max` bytes of this state. Both branches
    /// count, because the state can change before one is chosen. The estimate itself stops at
    /// `max`.
    pub fn reads_within(&self, txn: &TxnRequest, max: usize) -> Result<bool, StoreError> {
        let mut budget = ReadBudget { spent: 0, max };
        charge_txn(&self.read_context(), txn, &mut Puts::new(), &mut budget)?;
        Ok(budget.is_within_limit())
    }

    /// Returns the bytes that these ranges examine. Counting stops once they exceed `max`.
    pub fn bytes_of(&self, ranges: &[RangeRequest], max: usize) -> Result<usize, StoreError> {
        let mut budget = ReadBudget { spent: 0, max };
        for range in ranges {
            self.read_context().charge_range(range, &mut budget)?;
        }
        Ok(budget.spent)
    }

    /// Executes a range request, passing the running size of the result in bytes to `fits`. Returns
    /// `None` as soon as `fits` returns `false`.
    pub fn range_within(
        &self,
        req: &RangeRequest,
        fits: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<Result<RangeResult, Error>>, StoreError> {
        let mut complete = true;
        let result = self.read_context().range_while(req, &mut |bytes| {
            complete &= fits(bytes);
            complete
        })?;
        Ok(complete.then_some(result))
    }
}

fn charge_txn<'a, V: StoreView>(
    context: &ReadContext<'_, V>,
    txn: &'a TxnRequest,
    puts: &mut Puts<'a>,
    budget: &mut ReadBudget,
) -> Result<(), StoreError> {
    for compare in &txn.compare {
        let Some((from, to)) = bounds(&compare.range) else { continue };
        if !budget.is_within_limit() || to.is_some_and(|to| to <= from) {
            continue;
        }
        for pair in context.pairs(from, to, context.revision) {
            let pair = pair?;
            if !budget.charge(&pair.key, &pair.value) || !satisfies(compare, &pair) {
                break;
            }
        }
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            _ if !budget.is_within_limit() => break,
            Op::Range(req) => {
                context.charge_range(req, budget)?;
                charge_puts(&req.range, puts, budget);
            }
            Op::Put(put) => {
                // Both branches may put the same key: the longer value counts.
                let longest = puts.entry(&put.key[..]).or_default();
                if put.value.len() > longest.len() {
                    *longest = &put.value[..];
                }
            }
            Op::Txn(nested) => charge_txn(context, nested, puts, budget)?,
            Op::Delete(_) => {}
        }
    }
    Ok(())
}

fn charge_puts(range: &KeyRange, puts: &Puts<'_>, budget: &mut ReadBudget) {
    let end = match bounds(range) {
        None => Bound::Included(&range.key[..]),
        Some((from, Some(to))) if to <= from => return,
        Some((_, to)) => to.map_or(Bound::Unbounded, Bound::Excluded),
    };
    for (key, value) in puts.range::<[u8], _>((Bound::Included(&range.key[..]), end)) {
        if !budget.charge(key, value) {
            break;
        }
    }
}
