//! Changes the keys of a restored state before its node starts.

use crate::bootstrap::StartError;
use std::collections::BTreeSet;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{between, change_if, delete, put};
use synod_kv_state::{Command, KeyRange, KeyValue, Op, StateMachine};
use synod_kv_store::DiskStore;

/// The number of keys that one command deletes.
const DELETE_BATCH_SIZE: usize = 1_000;

/// Writes to a restored state. All members of the new cluster must make the same changes.
pub struct StateEditor<'a>(pub(crate) &'a mut StateMachine<DiskStore>);

fn edit_error(reason: impl std::fmt::Display) -> StartError {
    StartError(format!("cannot change the restored keys: {reason}"))
}

impl StateEditor<'_> {
    fn apply(&mut self, ops: Vec<Op>) -> Result<(), StartError> {
        self.run(Command::Txn(change_if(Vec::new(), ops)))
    }

    fn run(&mut self, command: Command) -> Result<(), StartError> {
        // An alarm that is not tied to a member survives the membership change, and would reject
        // the write.
        for (member, kind) in self.0.alarms().clone() {
            let cleared = self.0.apply(1, 1, &Command::Alarm { raise: false, member, kind });
            cleared.map_err(edit_error)?.map_err(|e| edit_error(format!("{e:?}")))?;
        }
        let command = self.0.reader().published().authorize_internal(command);
        let applied = self.0.apply(1, 1, &command).map_err(edit_error)?;
        applied.map_err(|e| edit_error(format!("{e:?}")))?;
        self.0.commit().map(drop).map_err(edit_error)
    }

    fn scan(&self, mut rest: KeyRange, mut visit: impl FnMut(KeyValue)) -> Result<(), StartError> {
        loop {
            let page = self.0.reader().published().page(&rest, DELETE_BATCH_SIZE, usize::MAX);
            let page = page.map_err(edit_error)?;
            let Some(last) = page.last() else { return Ok(()) };
            rest.key = [&last.key[..], &[0]].concat().into();
            page.into_iter().for_each(&mut visit);
        }
    }

    /// Returns the pairs in a range.
    pub fn pairs(&self, range: KeyRange) -> Result<Vec<KeyValue>, StartError> {
        let mut pairs = Vec::new();
        self.scan(range, |pair| pairs.push(pair)).map(|()| pairs)
    }

    /// Revokes the leases of the keys in a range, which deletes all keys that have these leases.
    pub fn revoke_leases(&mut self, range: KeyRange) -> Result<(), StartError> {
        let mut leases = BTreeSet::new();
        self.scan(range, |pair| leases.extend((pair.lease != 0).then_some(pair.lease)))?;
        leases.into_iter().try_for_each(|id| self.run(Command::LeaseRevoke { id }))
    }

    /// Writes the pairs in one revision.
    pub fn put_all(&mut self, pairs: Vec<(Vec<u8>, Vec<u8>)>) -> Result<(), StartError> {
        if pairs.is_empty() {
            return Ok(());
        }
        self.apply(pairs.into_iter().map(|(key, value)| put(key, value, 0)).collect())
    }

    /// Deletes all keys with this prefix, and returns their number.
    pub fn delete_prefix(&mut self, prefix: &[u8]) -> Result<usize, StartError> {
        let mut rest = prefix_range(prefix);
        let mut count = 0;
        loop {
            let page = self.0.reader().published().page(&rest, DELETE_BATCH_SIZE, usize::MAX);
            let page = page.map_err(edit_error)?;
            let Some(last) = page.last() else { return Ok(count) };
            let next = [&last.key[..], &[0]].concat();
            self.apply(vec![delete(between(rest.key.clone(), next.clone()))])?;
            rest.key = next.into();
            count += page.len();
        }
    }
}
