//! Lets a higher layer refuse the values of its own keys, which this crate cannot decode.

use crate::{Keyspace, Result};
use synod_kv_state::{Command, Op, PutRequest, TxnRequest};

/// A check of each put under a prefix.
#[derive(Clone, Copy)]
pub struct PutGuard {
    pub prefix: &'static str,
    pub admit: fn(&Keyspace, &PutRequest) -> Result<()>,
}

impl PutGuard {
    pub(crate) fn check(&self, keyspace: &Keyspace, command: &Command) -> Result<()> {
        match command {
            Command::Put(put) => self.check_put(keyspace, put),
            Command::Txn(txn) => self.check_txn(keyspace, txn),
            _ => Ok(()),
        }
    }

    fn check_put(&self, keyspace: &Keyspace, put: &PutRequest) -> Result<()> {
        if !put.key.starts_with(self.prefix.as_bytes()) {
            return Ok(());
        }
        (self.admit)(keyspace, put)
    }

    fn check_txn(&self, keyspace: &Keyspace, txn: &TxnRequest) -> Result<()> {
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            Op::Put(put) => self.check_put(keyspace, put),
            Op::Txn(inner) => self.check_txn(keyspace, inner),
            Op::Range(_) | Op::Delete(_) => Ok(()),
        })
    }
}
