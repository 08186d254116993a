//! Lets a higher layer refuse or convert the values of its own keys, which this crate cannot decode.

use crate::{Keyspace, Result};
use bytes::Bytes;
use synod_kv_state::{Command, Op, PutRequest, TxnRequest};

/// A check of each put under some prefixes.
#[derive(Clone, Copy)]
pub struct PutGuard {
    pub prefixes: &'static [&'static str],
    /// May return another value to store.
    pub admit: fn(&Keyspace, &PutRequest) -> Result<Option<Bytes>>,
}

impl PutGuard {
    /// Returns the command to commit instead, if a value has been converted.
    pub(crate) fn apply(
        &self,
        keyspace: &Keyspace,
        command: &Command,
    ) -> Result<Option<Box<Command>>> {
        match command {
            Command::Put(put) if self.concerns_put(put) => {}
            Command::Txn(txn) if self.concerns_txn(txn) => {}
            _ => return Ok(None),
        }

        let mut command = Box::new(command.clone());
        let has_changed = match &mut *command {
            Command::Put(put) => self.apply_to_put(keyspace, put)?,
            Command::Txn(txn) => self.apply_to_txn(keyspace, txn)?,
            _ => false,
        };
        Ok(has_changed.then_some(command))
    }

    fn concerns_put(&self, put: &PutRequest) -> bool {
        self.prefixes.iter().any(|prefix| put.key.starts_with(prefix.as_bytes()))
    }

    fn concerns_txn(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put(put) => self.concerns_put(put),
            Op::Txn(inner) => self.concerns_txn(inner),
            Op::Range(_) | Op::Delete(_) => false,
        })
    }

    fn apply_to_put(&self, keyspace: &Keyspace, put: &mut PutRequest) -> Result<bool> {
        if self.concerns_put(put)
            && let Some(value) = (self.admit)(keyspace, put)?
        {
            put.value = value;
            return Ok(true);
        }
        Ok(false)
    }

    fn apply_to_txn(&self, keyspace: &Keyspace, txn: &mut TxnRequest) -> Result<bool> {
        let mut has_changed = false;
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            has_changed |= match op {
                Op::Put(put) => self.apply_to_put(keyspace, put)?,
                Op::Txn(inner) => self.apply_to_txn(keyspace, inner)?,
                Op::Range(_) | Op::Delete(_) => false,
            };
        }
        Ok(has_changed)
    }
}
