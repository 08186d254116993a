//! Detects commands that may be slow because they touch many keys.

use crate::kv::compare::satisfies;
use crate::kv::read::has_revision_filters;
use crate::state::StateMachine;
use crate::storage::interface::{
    SKIPPED_TOMBSTONES_MAX, Space, Store, StoreError, StoreRead, TombstoneBudget,
};
use crate::storage::records::{self, LiveRecord};
use crate::twophase::prepared::TwoPhaseStep;
use crate::types::{Command, Compare, KeyRange, Op, SortTarget, TxnRequest};

/// The remaining budget of keys to examine and tombstones to skip.
struct CostBudget<'s, S: Store> {
    state: &'s StateMachine<S>,
    keys: usize,
    tombstones: &'s TombstoneBudget,
}

impl<S: Store> StateMachine<S> {
    /// Returns the number of keys that a command writes or examines, or `None` if it exceeds
    /// `max_keys`. The estimate itself examines no more than `max_keys` keys.
    pub fn cost(&self, command: &Command, max_keys: usize) -> Result<Option<usize>, StoreError> {
        let tombstones = TombstoneBudget::new(SKIPPED_TOMBSTONES_MAX);
        let mut budget = CostBudget { state: self, keys: max_keys, tombstones: &tombstones };
        let is_within_budget = budget.charge_command(command)? && tombstones.has_remaining();
        Ok(is_within_budget.then(|| max_keys - budget.keys))
    }
}

impl<S: Store> CostBudget<'_, S> {
    fn charge_command(&mut self, command: &Command) -> Result<bool, StoreError> {
        match command {
            Command::Delete(req) => self.charge_range(&req.range),
            Command::Txn(txn) => self.charge_txn(txn),
            Command::LeaseRevoke { id } => self.charge_lease(*id),
            Command::LeaseExpire { ids, .. } => {
                self.charge_all(ids, |budget, id| budget.charge_lease(*id))
            }
            Command::TwoPhase(TwoPhaseStep::Prepare(part) | TwoPhaseStep::Decide { part, .. }) => {
                self.charge_txn(&part.txn)
            }
            Command::TwoPhase(TwoPhaseStep::Finish { id, .. }) => {
                match self.state.prepared_txns.prepared().get(id) {
                    Some(part) => self.charge_txn(&part.txn),
                    None => Ok(true),
                }
            }
            // The znode, its parent, both child counters and the container marker.
            Command::Znodes(writes) => {
                self.spend(5 * writes.requests.iter().map(Vec::len).sum::<usize>())
            }
            Command::Checked { command, .. } => self.charge_command(command),
            _ => self.spend(1),
        }
    }

    fn charge_all<'a, T: 'a>(
        &mut self,
        items: impl IntoIterator<Item = &'a T>,
        charge: impl Fn(&mut Self, &'a T) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        for item in items {
            if !charge(self, item)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn charge_txn(&mut self, txn: &TxnRequest) -> Result<bool, StoreError> {
        let ops = txn.success.iter().chain(&txn.failure);
        Ok(self.charge_all(&txn.compare, Self::charge_compare)?
            && self.charge_all(ops, |budget, op| match op {
                // Keys beyond the limit are not scanned, even for the count.
                Op::Range(req)
                    if req.limit > 0
                        && req.revision <= 0
                        && req.target == SortTarget::Key
                        && !has_revision_filters(req)
                        && budget.state.key_counts.index().is_some() =>
                {
                    budget.spend(req.limit as usize)
                }
                Op::Range(req) => budget.charge_range(&req.range),
                Op::Delete(req) => budget.charge_range(&req.range),
                Op::Put(_) => budget.spend(1),
                Op::Txn(nested) => budget.charge_txn(nested),
            })?)
    }

    /// Charges a comparison only up to the first key that fails it, so testing whether a long queue
    /// is empty is cheap.
    fn charge_compare(&mut self, compare: &Compare) -> Result<bool, StoreError> {
        let Some((from, to)) = records::bounds(&compare.range) else { return self.spend(1) };
        let view = self.state.overlay();
        for item in view.pairs(Space::Latest, from, to, false, Some(self.tombstones)) {
            let (key, record) = item?;
            if !self.spend(1)? {
                return Ok(false);
            }
            if !satisfies(compare, &LiveRecord::decode(key, record)?.kv) {
                break;
            }
        }
        Ok(true)
    }

    fn charge_range(&mut self, range: &KeyRange) -> Result<bool, StoreError> {
        match records::bounds(range) {
            Some((from, to)) => self.charge_scan(Space::Latest, from, to),
            None => self.spend(1),
        }
    }

    fn charge_lease(&mut self, id: i64) -> Result<bool, StoreError> {
        let from = records::lease_key(id);
        let to = records::lease_end(id);
        self.charge_scan(Space::LeaseKeys, &from, to.as_ref().map(|to| &to[..]))
    }

    fn charge_scan(
        &mut self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<bool, StoreError> {
        let view = self.state.overlay();
        for item in view.pairs(space, from, to, false, Some(self.tombstones)) {
            item?;
            if !self.spend(1)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn spend(&mut self, keys: usize) -> Result<bool, StoreError> {
        let left = self.keys.checked_sub(keys);
        self.keys = left.unwrap_or(0);
        Ok(left.is_some())
    }
}
