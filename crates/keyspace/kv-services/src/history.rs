//! Adds the entries of the applications' histories to the transactions that they describe.
//!
//! **Invariants**
//! - An entry is in the same branch as its change, so both take effect or neither does.
//! - The command is conditional on the values from which its entries were derived.
//! - A command is refused if the historian fails.
//! - The limits on a request's size and operations apply to the caller's command, not to its entries.
//! - The caller is authorized for its own command, and gets that command's outcome.

use crate::access::{CallerContext, current_caller};
use crate::{Error, Keyspace, Result};
use bytes::Bytes;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, mod_revision_eq, single_key};
use synod_kv_runtime::RequestError;
use synod_kv_state::{
    Command, Compare, InvalidTxn, KeyRange, Op, OpResult, Outcome, RangeRequest, TxnRequest,
    TxnResult, check_txn,
};

/// Each repetition means that another write to the same key has succeeded.
const ATTEMPTS_MAX: usize = 100;

tokio::task_local! {
    /// Whether the current write is fenced by the scheduler's lock.
    pub(crate) static IS_SCHEDULER: bool;
}

/// The sender of a command.
pub struct Writer {
    pub caller: CallerContext,
    pub is_scheduler: bool,
    /// False once the keyspace has refused the command as full. It then accepts only deletions.
    pub has_space: bool,
}

/// A key, with its values before and after a write.
pub type TrackedWrite = (Bytes, [Option<Bytes>; 2]);

/// Decides which writes have a history, and describes them.
#[derive(Clone, Copy)]
pub struct Historian {
    /// The prefixes in which a deleted range is searched for tracked keys.
    pub prefixes: &'static [&'static str],
    /// Gets a key and its new value, which is empty for a deletion. Every write calls it.
    pub tracks: fn(&[u8], &[u8]) -> bool,
    /// Returns the operations that record the writes of one branch. It may block. It must not fail
    /// for a value that it cannot decode, or nobody could repair that value.
    pub record: fn(&Keyspace, &Writer, &[TrackedWrite]) -> Result<Vec<Op>>,
}

impl Historian {
    fn overlapped(&self, range: &KeyRange) -> impl Iterator<Item = KeyRange> {
        let tracked = self.prefixes.iter().map(|prefix| prefix_range(prefix.as_bytes()));
        tracked.filter(move |tracked| tracked.overlaps(range))
    }

    fn tracks_deletion(&self, range: &KeyRange) -> bool {
        match range.end.is_empty() {
            true => (self.tracks)(&range.key, b""),
            false => self.overlapped(range).next().is_some(),
        }
    }

    fn tracks_txn(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put(put) => (self.tracks)(&put.key, &put.value),
            Op::Delete(delete) => self.tracks_deletion(&delete.range),
            Op::Txn(inner) => self.tracks_txn(inner),
            Op::Range(_) => false,
        })
    }

    /// Returns `None` if a command writes no tracked key.
    pub(crate) fn recorder(&self, command: &Command) -> Option<Box<Recorder>> {
        let original = match command {
            Command::Put(put) if (self.tracks)(&put.key, &put.value) => Op::Put(put.clone()),
            Command::Delete(delete) if self.tracks_deletion(&delete.range) => {
                Op::Delete(delete.clone())
            }
            Command::Txn(txn) if self.tracks_txn(txn) => Op::Txn(txn.clone()),
            _ => return None,
        };

        Some(Box::new(Recorder { historian: *self, original, attempts: 0, has_space: true }))
    }
}

/// One attempt to add the entries.
struct Amendment {
    historian: Historian,
    keyspace: Keyspace,
    writer: Writer,
    guards: Vec<Compare>,
}

impl Amendment {
    fn deleted_keys(&self, deleted: &KeyRange) -> Result<Vec<Bytes>> {
        if deleted.end.is_empty() {
            return Ok(vec![deleted.key.clone()]);
        }

        let mut keys = Vec::new();
        for range in self.historian.overlapped(deleted) {
            let request = RangeRequest { range, keys_only: true, ..RangeRequest::default() };
            let found = self.keyspace.handle().published().range(&request)??;
            keys.extend(found.kvs.into_iter().map(|pair| pair.key));
        }

        keys.retain(|key| deleted.overlaps(&single_key(key.clone())));
        Ok(keys)
    }

    fn extend(&mut self, branch: &mut Vec<Op>) -> Result<()> {
        let mut written = Vec::<(Bytes, Option<Bytes>)>::new();
        for op in branch.iter_mut() {
            match op {
                Op::Put(put) if !put.ignore_value => {
                    written.push((put.key.clone(), Some(put.value.clone())));
                }
                Op::Delete(delete) => {
                    let keys = self.deleted_keys(&delete.range)?;
                    written.extend(keys.into_iter().map(|key| (key, None)));
                }
                Op::Txn(inner) => {
                    self.extend(&mut inner.success)?;
                    self.extend(&mut inner.failure)?;
                }
                Op::Put(_) | Op::Range(_) => {}
            }
        }

        let state = self.keyspace.handle().published();
        let mut writes = Vec::new();
        for (key, after) in written {
            if (self.historian.tracks)(&key, after.as_deref().unwrap_or_default()) {
                let mut stored = state.page(&single_key(key.clone()), 1, usize::MAX)?.pop();
                stored.iter_mut().for_each(|pair| self.keyspace.handle().open(pair));
                let revision = stored.as_ref().map_or(0, |pair| pair.mod_revision);
                self.guards.push(mod_revision_eq(key.clone(), revision));
                writes.push((key, [stored.map(|pair| pair.value), after]));
            }
        }

        if !writes.is_empty() {
            branch.extend((self.historian.record)(&self.keyspace, &self.writer, &writes)?);
        }
        Ok(())
    }
}

/// The outcome of a proposal, with its revision and term.
type Proposed = Result<(Outcome, i64, u64), RequestError>;

/// A command that writes tracked keys.
pub(crate) struct Recorder {
    historian: Historian,
    original: Op,
    attempts: usize,
    has_space: bool,
}

impl Recorder {
    /// Returns the command to propose in place of the caller's.
    pub async fn amend(&mut self, keyspace: &Keyspace) -> Result<Box<Command>> {
        if self.attempts == ATTEMPTS_MAX {
            let reason = "others keep changing the same keys; nothing was written";
            return Err(Error::TimedOut(reason.into()));
        }
        if self.attempts > 0 {
            keyspace.barrier().await?;
        }
        self.attempts += 1;

        let is_scheduler = IS_SCHEDULER.try_with(|is_scheduler| *is_scheduler).unwrap_or(false);
        let mut amendment = Amendment {
            historian: self.historian,
            keyspace: keyspace.clone(),
            writer: Writer { caller: current_caller(), is_scheduler, has_space: self.has_space },
            guards: Vec::new(),
        };
        let mut branch = vec![self.original.clone()];
        let built = synod_task::spawn_blocking(move || -> Result<TxnRequest> {
            amendment.extend(&mut branch)?;
            Ok(change_if(amendment.guards, branch))
        });
        let built = built.await.unwrap_or_else(|error| Err(Error::Internal(error.to_string())));

        // If the fault is in this node's store, another member can take the command.
        let txn = built.map_err(|error| {
            tracing::error!(%error, "cannot add a change to its application's history");
            Error::Unavailable(format!("nothing was written, because this node cannot add the change to the history: {error}"))
        })?;

        // The guards add a level of nesting, which the members must still be able to decode.
        if let Err(error @ InvalidTxn::TooManyOps) = check_txn(&txn, usize::MAX) {
            return Err(error.into());
        }
        Ok(Box::new(Command::Txn(txn)))
    }

    /// Returns the outcome of the caller's command, or `None` if that has to be amended again.
    pub fn conclude(&mut self, proposed: Proposed) -> Option<Proposed> {
        match proposed {
            // A full keyspace accepts only deletions, and its history must not prevent them.
            Err(reason) if reason == crate::error::NO_SPACE && self.has_space => {
                self.has_space = false;
                None
            }
            Ok((Outcome::Txn(result), revision, term)) => {
                Some(Ok((own_outcome(&self.original, result)?, revision, term)))
            }
            other => Some(other),
        }
    }
}

/// Returns `None` if a guard has failed.
fn own_outcome(original: &Op, guarded: TxnResult) -> Option<Outcome> {
    let mut response = guarded.responses.into_iter().next()?;
    drop_added(original, &mut response);

    match response {
        OpResult::Put(previous) => Some(Outcome::Put(previous)),
        OpResult::Delete(count, previous) => Some(Outcome::Delete(count, previous)),
        OpResult::Txn(result) => Some(Outcome::Txn(result)),
        OpResult::Range(_) => None,
    }
}

fn drop_added(original: &Op, response: &mut OpResult) {
    let (Op::Txn(txn), OpResult::Txn(result)) = (original, response) else { return };
    let branch = if result.succeeded { &txn.success } else { &txn.failure };

    result.responses.truncate(branch.len());
    for (op, response) in branch.iter().zip(&mut result.responses) {
        drop_added(op, response);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_coordination::txn::put;

    #[test]
    fn caller_gets_only_the_responses_to_its_own_operations() {
        let inner = TxnRequest { failure: vec![put("a", "", 0)], ..TxnRequest::default() };
        let original = Op::Txn(change_if(Vec::new(), vec![Op::Txn(inner)]));
        let around = |inner| TxnResult { succeeded: true, responses: vec![OpResult::Txn(inner)] };
        let puts =
            |count| TxnResult { succeeded: false, responses: vec![OpResult::Put(None); count] };

        let outcome = own_outcome(&original, around(around(puts(3))));
        assert_eq!(outcome, Some(Outcome::Txn(around(puts(1)))));
        assert_eq!(own_outcome(&original, TxnResult::default()), None);
    }
}
