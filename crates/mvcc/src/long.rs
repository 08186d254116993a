//! Detects commands that may be slow because they touch many keys.

use crate::decide::satisfies;
use crate::parts::PartStep;
use crate::read::filters;
use crate::records::{self, Live};
use crate::state::State;
use crate::store::{PASSED_MAX, Read, Space, Steps, Store, StoreError};
use crate::types::{Command, Compare, KeyRange, Op, SortTarget, TxnRequest};

/// The remaining budget of keys to examine and tombstones to skip.
struct Budget<'s, S: Store> {
    state: &'s State<S>,
    keys: usize,
    steps: &'s Steps,
}

impl<S: Store> State<S> {
    /// Returns the number of keys that a command writes or examines, or `None` if it exceeds
    /// `most`. The estimate itself examines no more than `most` keys.
    pub fn cost(&self, command: &Command, most: usize) -> Result<Option<usize>, StoreError> {
        let steps = Steps::new(PASSED_MAX);
        let mut budget = Budget { state: self, keys: most, steps: &steps };
        let covers = budget.covers(command)? && steps.were_enough();
        Ok(covers.then(|| most - budget.keys))
    }
}

impl<S: Store> Budget<'_, S> {
    fn covers(&mut self, command: &Command) -> Result<bool, StoreError> {
        match command {
            Command::Delete(req) => self.keys_in(&req.range),
            Command::Txn(txn) => self.txn(txn),
            Command::LeaseRevoke { id } => self.lease(*id),
            Command::LeaseExpire { ids, .. } => self.all(ids, |budget, id| budget.lease(*id)),
            Command::Part(PartStep::Prepare(part) | PartStep::Decide { part, .. }) => {
                self.txn(&part.txn)
            }
            Command::Part(PartStep::Finish { id, .. }) => {
                match self.state.parts.prepared().get(id) {
                    Some(part) => self.txn(&part.txn),
                    None => Ok(true),
                }
            }
            // The znode, its parent, both child counters and the container marker.
            Command::Znodes(writes) => {
                self.spend(5 * writes.requests.iter().map(Vec::len).sum::<usize>())
            }
            Command::Checked { command, .. } => self.covers(command),
            _ => self.spend(1),
        }
    }

    fn all<'a, T: 'a>(
        &mut self,
        all: impl IntoIterator<Item = &'a T>,
        covers: impl Fn(&mut Self, &'a T) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        for one in all {
            if !covers(self, one)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn txn(&mut self, txn: &TxnRequest) -> Result<bool, StoreError> {
        let ops = txn.success.iter().chain(&txn.failure);
        Ok(self.all(&txn.compare, Self::compare)?
            && self.all(ops, |budget, op| match op {
                // Keys beyond the limit are not scanned, even for the count.
                Op::Range(req)
                    if req.limit > 0
                        && req.revision <= 0
                        && req.target == SortTarget::Key
                        && !filters(req)
                        && budget.state.tallied.known().is_some() =>
                {
                    budget.spend(req.limit as usize)
                }
                Op::Range(req) => budget.keys_in(&req.range),
                Op::Delete(req) => budget.keys_in(&req.range),
                Op::Put(_) => budget.spend(1),
                Op::Txn(nested) => budget.txn(nested),
            })?)
    }

    /// Charges a comparison only up to the first key that fails it, so testing whether a long queue
    /// is empty is cheap.
    fn compare(&mut self, compare: &Compare) -> Result<bool, StoreError> {
        let Some((from, to)) = records::bounds(&compare.range) else { return self.spend(1) };
        let view = self.state.overlay();
        for item in view.pairs(Space::Latest, from, to, false, Some(self.steps)) {
            let (key, record) = item?;
            if !self.spend(1)? {
                return Ok(false);
            }
            if !satisfies(compare, &Live::decode(key, record)?.kv) {
                break;
            }
        }
        Ok(true)
    }

    fn keys_in(&mut self, range: &KeyRange) -> Result<bool, StoreError> {
        match records::bounds(range) {
            Some((from, to)) => self.look(Space::Latest, from, to),
            None => self.spend(1),
        }
    }

    fn lease(&mut self, id: i64) -> Result<bool, StoreError> {
        let (from, to) = (records::lease_key(id), records::lease_end(id));
        self.look(Space::LeaseKeys, &from, to.as_ref().map(|to| &to[..]))
    }

    fn look(&mut self, space: Space, from: &[u8], to: Option<&[u8]>) -> Result<bool, StoreError> {
        let view = self.state.overlay();
        for item in view.pairs(space, from, to, false, Some(self.steps)) {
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
