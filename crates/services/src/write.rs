//! The single path for client writes, which protects Synod's reserved keys. An unchecked write
//! could steal a leader lock or bypass file cache invalidation.

use crate::access::{Who, who};
use crate::sealing::{State, seal_op, writes_secret};
use crate::{Error, Keyspace, Result, Stamp, audit};
use synod_coord::file::FILES;
use synod_coord::{Keeper, Over, Sequencer, around_keyring, prefix_range, written_over};
use synod_mvcc::{
    Command, DeleteRequest, KeyRange, Op, OpResult, Outcome, RangeRequest, TxnRequest, check_txn,
};

/// The credentials that accompany a write request.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The sequencer that fences the write.
    pub fence: Option<Sequencer>,
    /// Whether the request declares that it writes job keys.
    pub jobs: bool,
}

fn reserved(keeper: Keeper) -> Error {
    Error::Invalid(match keeper {
        Keeper::Files => format!(
            "keys below {FILES} are written by Synod's File calls only, or caches would not hear of it"
        ),
        Keeper::Objects => "these keys are written by S3's calls only; nothing was written".into(),
        Keeper::Sealing => "only `synod secrets rotate` writes the keyring; nothing was written".into(),
        Keeper::Znodes => {
            "these keys are written by ZooKeeper's clients only; nothing was written".into()
        }
        Keeper::Records | Keeper::Jobs => {
            "these keys are written by the calls for sessions, locks, services, elections and jobs only, \
             Synod's and etcd's; nothing was written"
                .into()
        }
    })
}

/// Creates the error for a deletion that would remove reserved keys.
fn not_deleted(files: bool) -> Error {
    Error::Precondition(match files {
        true => format!(
            "files (keys below {FILES}) are in the range, and only Synod's File calls delete them; nothing \
             was deleted"
        ),
        false => {
            "sessions, what they hold, buckets, znodes or the keyring are in the range, and only the \
             calls for them end them; nothing was deleted"
                .into()
        }
    })
}

/// Refuses an operation that could touch reserved keys.
pub(crate) fn leave_reserved_alone(op: &Op) -> Result<()> {
    if written_over(op, false).map_err(reserved)?.is_nothing() {
        return Ok(());
    }
    let why = "the range that is deleted can hold keys of Synod's own: name a smaller one";
    Err(Error::Invalid(why.into()))
}

/// Wraps an operation in a transaction that requires the affected reserved ranges to be empty. The
/// failure branch reads whether files are the cause.
fn if_nothing_there(op: Op, over: Over) -> TxnRequest {
    let range = prefix_range(FILES.as_bytes());
    let some = RangeRequest { range, limit: 1, keys_only: true, ..RangeRequest::default() };
    let failure = if over.files { vec![Op::Range(some)] } else { Vec::new() };
    TxnRequest { compare: over.nothing_there(), success: vec![op], failure }
}

impl Keyspace {
    /// Executes a client's write, unless it would modify reserved keys.
    pub async fn write(&self, mut op: Op, shown: Credentials) -> Result<(Outcome, Stamp)> {
        let over = written_over(&op, shown.jobs).map_err(reserved)?;
        if writes_secret(&op) {
            // Boxed, so that this rare step does not enlarge the future of every write.
            Box::pin(seal_op(self, &mut op)).await?;
        }
        if over.is_nothing() {
            // The scheduler rewrites records all the time, and is no user.
            let is_audited = shown.jobs && who() != Who::Member;
            let jobs = if is_audited { audit::job_writes(&op) } else { Vec::new() };
            let done = self.write_while_held(op, shown.fence).await?;
            if !matches!(&done.0, Outcome::Txn(result) if !result.succeeded) {
                for (method, name) in &jobs {
                    audit::job_written(method, name);
                }
            }
            return Ok(done);
        }
        if let Op::Delete(delete) = &op
            && let Some(parts) = around_keyring(&delete.range)
            && matches!(self.sealer().state(), State::Sealed | State::WrongKey)
        {
            return Box::pin(self.delete_parts(parts, delete.prev_kv, shown)).await;
        }
        let txn = if_nothing_there(op, over);
        // Revalidate, because the wrapper adds a nesting level.
        check_txn(&txn, usize::MAX)?;
        let (result, at) = match self.write_while_held(Op::Txn(txn), shown.fence).await? {
            (Outcome::Txn(result), at) => (result, at),
            (other, _) => return Err(Error::unexpected(&other)),
        };
        let answer = result.responses.into_iter().next();
        if !result.succeeded {
            let files = matches!(answer, Some(OpResult::Range(found)) if !found.kvs.is_empty());
            return Err(not_deleted(files));
        }
        match answer {
            Some(OpResult::Delete(deleted, prev)) => Ok((Outcome::Delete(deleted, prev), at)),
            Some(OpResult::Txn(inner)) => Ok((Outcome::Txn(inner), at)),
            _ => Err(Error::Internal("a delete was answered with something else".into())),
        }
    }

    /// Deletes several ranges in one revision, and answers as for one. The keyring of a sealed
    /// cluster always exists, so a delete of all keys has to go around it.
    async fn delete_parts(
        &self,
        parts: Vec<KeyRange>,
        prev_kv: bool,
        shown: Credentials,
    ) -> Result<(Outcome, Stamp)> {
        let deletes = parts.into_iter().map(|range| Op::Delete(DeleteRequest { range, prev_kv }));
        let txn = TxnRequest { success: deletes.collect(), ..TxnRequest::default() };
        let (result, at) = match self.write(Op::Txn(txn), shown).await? {
            (Outcome::Txn(result), at) => (result, at),
            (other, _) => return Err(Error::unexpected(&other)),
        };
        let (mut count, mut previous) = (0, Vec::new());
        for response in result.responses {
            if let OpResult::Delete(deleted, pairs) = response {
                count += deleted;
                previous.extend(pairs);
            }
        }
        Ok((Outcome::Delete(count, previous), at))
    }

    async fn write_while_held(&self, op: Op, fence: Option<Sequencer>) -> Result<(Outcome, Stamp)> {
        if let Some(sequencer) = fence {
            // Boxed, so that this rare, large future does not enlarge that of every write.
            return Box::pin(self.run_fenced(&sequencer, op)).await;
        }
        let command = match op {
            Op::Put(put) => Command::Put(put),
            Op::Delete(delete) => Command::Delete(delete),
            Op::Txn(txn) => Command::Txn(txn),
            Op::Range(_) => return Err(Error::Internal("a read is not agreed on".into())),
        };
        self.agree(&command).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_mvcc::PutRequest;

    /// A transaction over several cells shows nothing: what could be wrong is refused.
    #[test]
    fn no_part_of_a_transaction_writes_past_the_caches_of_files() {
        let put = |key: &'static str| PutRequest { key: key.into(), ..PutRequest::default() };
        assert!(leave_reserved_alone(&Op::Put(put("a"))).is_ok());
        assert!(leave_reserved_alone(&Op::Put(put("synod/file/node/01/n"))).is_err());
        let range = KeyRange { key: "a".into(), end: "t".into() };
        let delete = Op::Delete(DeleteRequest { range, prev_kv: false });
        let refused = leave_reserved_alone(&delete).expect_err("synod/ lies within");
        assert!(refused.to_string().contains("name a smaller one"), "{refused}");
    }
}
