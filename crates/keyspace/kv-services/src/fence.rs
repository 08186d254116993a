//! Fenced writes, which succeed only while the sender holds a lock.

use crate::history::IS_SCHEDULER;
use crate::lock::{read_claim, read_permissions};
use crate::{Error, Keyspace, ResponseMeta, Result};
use synod_kv_coordination::{JOB_LEADER_LOCK, Sequencer, fenced};
use synod_kv_state::{Op, OpResult, Outcome, check_txn};

impl Keyspace {
    /// Rejects a sequencer whose queue entry is gone or has a different mode. The fencing
    /// transaction cannot compare the mode, but the mode never changes.
    pub(crate) async fn check_mode(&self, sequencer: &Sequencer) -> Result<()> {
        let (mut found, _) = read_claim(self, sequencer).await?;
        if found.is_none() {
            // This member may be lagging.
            self.barrier().await?;
            found = read_claim(self, sequencer).await?.0;
        }
        match found {
            Some(claim) if claim.mode() == sequencer.mode => Ok(()),
            _ => Err(Error::StaleSequencer(sequencer.clone())),
        }
    }

    /// Applies an operation only if the sequencer is valid at commit time.
    pub(crate) async fn run_fenced(
        &self,
        s: &Sequencer,
        op: Op,
    ) -> Result<(Outcome, ResponseMeta)> {
        self.delegate(read_permissions(&s.name), 0, self.check_mode(s)).await?;
        let txn = fenced(s, op);
        // Revalidate, because fencing adds a nesting level.
        check_txn(&txn, usize::MAX)?;

        let is_scheduler = s.name == JOB_LEADER_LOCK.as_bytes();
        let (result, meta) = IS_SCHEDULER.scope(is_scheduler, self.commit_txn(txn)).await?;
        if !result.succeeded {
            return Err(Error::StaleSequencer(s.clone()));
        }
        let outcome = match result.responses.into_iter().next() {
            Some(OpResult::Put(prev)) => Outcome::Put(prev),
            Some(OpResult::Delete(deleted, prev)) => Outcome::Delete(deleted, prev),
            Some(OpResult::Txn(inner)) => Outcome::Txn(inner),
            _ => {
                let reason = "a fenced operation returned no response";
                return Err(Error::Internal(reason.into()));
            }
        };
        Ok((outcome, meta))
    }
}
