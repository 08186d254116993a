//! Drives a [`synod_kv_coordination::Acquisition`] against the keyspace, for both etcd's and Synod's locks
//! and elections.

use crate::access::{spawn, spawn_as_member};
use crate::election::{read_election, wait_for_change};
use crate::error::STOPPED;
use crate::queue_reads::read;
use crate::waiters::RECHECK_INTERVAL;
use crate::{AbortOnDrop, Error, ErrorCode, Keyspace, Result, unix_ms};
use bytes::Bytes;
use std::time::Duration;
use synod_facts::ErrorKind;
use synod_kv_coordination::{AcquireKind, AcquireStep, Acquisition, QueueEntry, is_ahead};
use synod_kv_state::{KeyRange, TxnRequest};

/// A pending or granted queue entry. Dropping it before [`QueueTicket::keep`] withdraws the entry, for
/// example when the client disconnects.
pub(crate) struct QueueTicket {
    cell: Keyspace,
    pub acquisition: Acquisition,
    /// The task that renews a lease created by this call, until the call ends.
    pub own_lease: Option<AbortOnDrop>,
}

impl QueueTicket {
    /// Enters the queue, or finds the session's existing entry.
    pub async fn enter(
        cell: &Keyspace,
        entry: QueueEntry,
        kind: AcquireKind,
    ) -> Result<QueueTicket> {
        let acquisition = Acquisition::new(entry, kind);
        QueueTicket { cell: cell.clone(), acquisition, own_lease: None }.run().await
    }

    /// Commits all transactions that are ready. Runs to completion even if the caller is cancelled,
    /// because a withdrawal must know what was written.
    pub async fn run(mut self) -> Result<QueueTicket> {
        if !matches!(self.acquisition.step, AcquireStep::Run(_)) {
            return Ok(self);
        }
        let running = spawn(async move {
            while let AcquireStep::Run(txn) = &self.acquisition.step {
                let (result, meta) = self.cell.commit_txn(txn.clone()).await?;
                self.acquisition.on_txn_result(result, meta.revision);
            }
            self.check_not_failed().map(|()| self)
        });
        running.await.map_err(|_| STOPPED)?
    }

    /// Waits until the lock is held or a transaction must run. Without `should_wait`, returns as
    /// soon as the entry is blocked. Older entries can only disappear, so local state suffices once
    /// it includes this entry.
    pub async fn wait_turn(&mut self, should_wait: bool) -> Result<()> {
        loop {
            let cell = &self.cell;
            let name = &self.acquisition.entry.name;
            match &self.acquisition.step {
                AcquireStep::Wait(..) if !should_wait => return Ok(()),
                AcquireStep::Wait(Some(ahead), revision) => {
                    self.wait_for_deletion(ahead, *revision).await?
                }
                AcquireStep::Wait(None, revision) => wait_for_change(cell, name, *revision).await?,
                AcquireStep::Read(min_revision)
                    if cell.handle().published().revision() < *min_revision =>
                {
                    cell.handle().barrier().await?;
                }
                AcquireStep::Read(_) => {}
                _ => return self.check_not_failed(),
            }
            // Drop the queue before waiting again, so that thousands of waiters do not each retain
            // a copy.
            if self.acquisition.kind() == AcquireKind::Election {
                let election = read_election(cell, name).await?;
                self.acquisition.on_queue_read(
                    &election.queue,
                    &election.candidates,
                    election.revision,
                    unix_ms(),
                );
            } else {
                let (queue, revision) = read(cell, name).await?;
                self.acquisition.on_queue_read(&queue, &[], revision, unix_ms());
            }
        }
    }

    /// Waits until the predecessor or this entry is gone, without rereading the whole queue.
    async fn wait_for_deletion(&self, predecessor: &Bytes, mut revision: i64) -> Result<()> {
        let range = KeyRange { key: predecessor.clone(), end: Bytes::new() };
        let token = self.acquisition.token;
        loop {
            self.cell.wait_for_change_or_sync(range.clone(), revision + 1, true).await?;
            let (found, meta) = self.cell.read_one(predecessor.clone()).await?;
            let (own_entry, _) = self.cell.read_one(self.acquisition.entry.key()).await?;
            let is_queued = own_entry.is_some_and(|kv| kv.create_revision == token);
            if !is_ahead(found.as_ref(), token) || !is_queued {
                return Ok(());
            }
            revision = meta.revision;
        }
    }

    fn check_not_failed(&self) -> Result<()> {
        let Acquisition { step, entry, token, .. } = &self.acquisition;
        let session = entry.session;
        let name = String::from_utf8_lossy(&entry.name);
        match step {
            AcquireStep::AlreadyQueued => Err(Error::AlreadyExists(format!(
                "session {session:x} is already queued for lock {name:?} with token {token}"
            ))),
            AcquireStep::NotCandidate => Err(Error::precondition(
                ErrorKind::NoCandidate,
                format!("session {session:x} is no candidate in election {name:?}"),
            )),
            AcquireStep::Gone => Err(Error::Expired),
            _ => Ok(()),
        }
    }

    /// Keeps the entry beyond this call and returns its key.
    pub fn keep(mut self) -> Bytes {
        self.acquisition.keep();
        self.acquisition.entry.key()
    }

    /// Withdraws the entry if this call owns it, and waits for the commit.
    pub async fn withdraw(mut self) -> Result<()> {
        if let Some(txn) = self.acquisition.withdraw_txn() {
            self.cell.commit_txn(txn).await?;
            self.acquisition.keep();
        }
        Ok(())
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        if let Some(txn) = self.acquisition.withdraw_txn() {
            spawn_as_member(withdraw_with_retry(self.cell.clone(), txn));
        }
    }
}

/// Retries a withdrawal with exponential backoff, because clients tend to disconnect exactly when
/// the cluster is unavailable. Does nothing if the entry is gone or another call has resumed it.
async fn withdraw_with_retry(cell: Keyspace, txn: TxnRequest) {
    let mut backoff = Duration::from_millis(100);
    loop {
        match cell.commit_txn(txn.clone()).await {
            Err(e) if e.kind() == ErrorCode::Unavailable && e != STOPPED => {}
            Err(e) => {
                return tracing::debug!(error = %e, "cannot remove an entry from a lock queue");
            }
            Ok(_) => return,
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(RECHECK_INTERVAL);
    }
}
