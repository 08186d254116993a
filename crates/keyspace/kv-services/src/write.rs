//! The single path for client writes, which protects Synod's reserved keys. An unchecked write
//! could steal a leader lock or bypass file cache invalidation.

use crate::access::{Principal, current_principal};
use crate::sealing::{SealState, seal_op, writes_secret};
use crate::{Error, Keyspace, ResponseMeta, Result, audit};
use synod_kv_coordination::file::FILES;
use synod_kv_coordination::{
    AffectedReserved, KeyOwner, Sequencer, affected_reserved, prefix_range, split_around_keyring,
};
use synod_kv_state::{
    Command, DeleteRequest, KeyRange, Op, OpResult, Outcome, RangeRequest, TxnRequest, check_txn,
};

/// The credentials that accompany a write request.
#[derive(Clone, Debug, Default)]
pub struct WriteCredentials {
    pub fence: Option<Sequencer>,
    /// Whether the request declares that it writes job keys.
    pub writes_job_keys: bool,
}

fn reserved_key_error(owner: KeyOwner) -> Error {
    Error::Invalid(match owner {
        KeyOwner::Files => format!(
            "keys below {FILES} can be written only through Synod's File API, because caches \
             must be invalidated"
        ),
        KeyOwner::Objects => {
            "these keys can be written only through the S3 API; nothing was written".into()
        }
        KeyOwner::Sealing => {
            "only `synod admin secrets rotate` can write the keyring; nothing was written".into()
        }
        KeyOwner::Joins => {
            "only `synod admin join-token` and joining workers can write these keys; nothing was written"
                .into()
        }
        KeyOwner::Znodes => {
            "these keys can be written only through the ZooKeeper API; nothing was written".into()
        }
        KeyOwner::Consul => {
            "these keys can be written only through the Consul API; nothing was written".into()
        }
        KeyOwner::Records | KeyOwner::Jobs => {
            "these keys can be written only through the session, lock, service, election and job \
             APIs; nothing was written"
                .into()
        }
    })
}

/// Creates the error for a deletion that would remove reserved keys.
fn reserved_delete_error(includes_files: bool) -> Error {
    Error::Precondition(if includes_files {
        format!(
            "the range includes files (keys below {FILES}), which can be deleted only through \
             Synod's File API; nothing was deleted"
        )
    } else {
        "the range includes reserved keys (sessions, locks, buckets, znodes, Consul keys or the \
         keyring), which can be deleted only through their own APIs; nothing was deleted"
            .into()
    })
}

/// Refuses an operation that could touch reserved keys.
pub(crate) fn reject_reserved(op: &Op) -> Result<()> {
    if affected_reserved(op, false).map_err(reserved_key_error)?.is_empty() {
        return Ok(());
    }
    let reason = "the range to delete may include Synod's reserved keys: use a narrower range";
    Err(Error::Invalid(reason.into()))
}

/// Wraps an operation in a transaction that requires the affected reserved ranges to be empty. The
/// failure branch reads whether files are the cause.
fn guard_reserved(op: Op, affected: AffectedReserved) -> TxnRequest {
    let range = prefix_range(FILES.as_bytes());
    let request = RangeRequest { range, limit: 1, keys_only: true, ..RangeRequest::default() };
    let failure = if affected.files { vec![Op::Range(request)] } else { Vec::new() };
    TxnRequest { compare: affected.absence_guards(), success: vec![op], failure }
}

impl Keyspace {
    /// Executes a client's write, unless it would modify reserved keys.
    pub async fn write(
        &self,
        mut op: Op,
        credentials: WriteCredentials,
    ) -> Result<(Outcome, ResponseMeta)> {
        let affected =
            affected_reserved(&op, credentials.writes_job_keys).map_err(reserved_key_error)?;
        if writes_secret(&op) {
            // Boxed, so that this rare step does not enlarge the future of every write.
            Box::pin(seal_op(self, &mut op)).await?;
        }
        if affected.is_empty() {
            // Do not audit the scheduler: it rewrites records constantly and is not a user.
            let is_audited =
                credentials.writes_job_keys && current_principal() != Principal::Member;
            let jobs = if is_audited { audit::job_writes(&op) } else { Vec::new() };
            let done = self.write_fenced(op, credentials.fence).await?;
            if !matches!(&done.0, Outcome::Txn(result) if !result.succeeded) {
                for (method, name) in &jobs {
                    audit::log_job_write(method, name);
                }
            }
            return Ok(done);
        }
        if let Op::Delete(delete) = &op
            && let Some(parts) = split_around_keyring(&delete.range)
            && matches!(self.sealer().state(), SealState::Sealed | SealState::WrongKey)
        {
            return Box::pin(self.delete_ranges(parts, delete.prev_kv, credentials)).await;
        }
        let txn = guard_reserved(op, affected);
        // Revalidate, because the wrapper adds a nesting level.
        check_txn(&txn, usize::MAX)?;
        let (result, meta) = match self.write_fenced(Op::Txn(txn), credentials.fence).await? {
            (Outcome::Txn(result), meta) => (result, meta),
            (other, _) => return Err(Error::unexpected(&other)),
        };
        let response = result.responses.into_iter().next();
        if !result.succeeded {
            let includes_files =
                matches!(response, Some(OpResult::Range(found)) if !found.kvs.is_empty());
            return Err(reserved_delete_error(includes_files));
        }
        match response {
            Some(OpResult::Delete(deleted, prev)) => Ok((Outcome::Delete(deleted, prev), meta)),
            Some(OpResult::Txn(inner)) => Ok((Outcome::Txn(inner), meta)),
            _ => Err(Error::Internal("unexpected response to a delete".into())),
        }
    }

    /// Deletes several ranges in one revision and returns a single combined outcome. A sealed
    /// cluster always has a keyring, so a delete of all keys must skip it.
    async fn delete_ranges(
        &self,
        parts: Vec<KeyRange>,
        prev_kv: bool,
        credentials: WriteCredentials,
    ) -> Result<(Outcome, ResponseMeta)> {
        let deletes = parts.into_iter().map(|range| Op::Delete(DeleteRequest { range, prev_kv }));
        let txn = TxnRequest { success: deletes.collect(), ..TxnRequest::default() };
        let (result, meta) = match self.write(Op::Txn(txn), credentials).await? {
            (Outcome::Txn(result), meta) => (result, meta),
            (other, _) => return Err(Error::unexpected(&other)),
        };
        let mut count = 0;
        let mut previous = Vec::new();
        for response in result.responses {
            if let OpResult::Delete(deleted, pairs) = response {
                count += deleted;
                previous.extend(pairs);
            }
        }
        Ok((Outcome::Delete(count, previous), meta))
    }

    async fn write_fenced(
        &self,
        op: Op,
        fence: Option<Sequencer>,
    ) -> Result<(Outcome, ResponseMeta)> {
        if let Some(sequencer) = fence {
            // Boxed, so that this rare, large future does not enlarge that of every write.
            return Box::pin(self.run_fenced(&sequencer, op)).await;
        }
        let command = match op {
            Op::Put(put) => Command::Put(put),
            Op::Delete(delete) => Command::Delete(delete),
            Op::Txn(txn) => Command::Txn(txn),
            Op::Range(_) => return Err(Error::Internal("a read was submitted as a write".into())),
        };
        self.commit(&command).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::PutRequest;

    /// A cross-shard transaction carries no credentials, so anything that could touch reserved keys
    /// is refused.
    #[test]
    fn cross_shard_transaction_cannot_bypass_file_caches() {
        let put = |key: &'static str| PutRequest { key: key.into(), ..PutRequest::default() };
        assert!(reject_reserved(&Op::Put(put("a"))).is_ok());
        assert!(reject_reserved(&Op::Put(put("synod/file/node/01/n"))).is_err());
        let range = KeyRange { key: "a".into(), end: "t".into() };
        let delete = Op::Delete(DeleteRequest { range, prev_kv: false });
        let refused = reject_reserved(&delete).expect_err("synod/ lies within");
        assert!(refused.to_string().contains("use a narrower range"), "{refused}");
    }
}
