//! Drives a [`synod_coord::Acquisition`] against the keyspace, for both etcd's and Synod's locks
//! and elections.

use crate::access::{spawn, spawn_own};
use crate::election::{changed, office};
use crate::error::STOPPED;
use crate::readings::read;
use crate::waiting::LOOK_AGAIN;
use crate::{Error, Keyspace, Kind, Result, Task, unix_ms};
use bytes::Bytes;
use std::time::Duration;
use synod_coord::{Acquisition, Place, Step, Way, is_ahead};
use synod_mvcc::{KeyRange, TxnRequest};

/// A pending or granted queue entry. Dropping it before [`Taken::keep`] withdraws the entry, for
/// example when the client disconnects.
pub(crate) struct Taken {
    cell: Keyspace,
    pub steps: Acquisition,
    /// Renews a lease that the call itself made, until the call ends.
    pub own_lease: Option<Task>,
}

impl Taken {
    /// Enters the queue, or finds the session's existing entry.
    pub async fn enter(cell: &Keyspace, place: Place, way: Way) -> Result<Taken> {
        let steps = Acquisition::new(place, way);
        Taken { cell: cell.clone(), steps, own_lease: None }.run().await
    }

    /// Commits all transactions that are ready. Runs to completion even if the caller is cancelled,
    /// because a withdrawal must know what was written.
    pub async fn run(mut self) -> Result<Taken> {
        if !matches!(self.steps.step, Step::Run(_)) {
            return Ok(self);
        }
        let running = spawn(async move {
            while let Step::Run(txn) = &self.steps.step {
                let (result, at) = self.cell.run(txn.clone()).await?;
                self.steps.ran(result, at.revision);
            }
            self.may_go_on().map(|()| self)
        });
        running.await.map_err(|_| STOPPED)?
    }

    /// Waits until the lock is held or a transaction must run. Without `waits`, returns as soon as
    /// the entry is blocked. Older entries can only disappear, so local state suffices once it
    /// includes this entry.
    pub async fn turn(&mut self, waits: bool) -> Result<()> {
        loop {
            let (cell, name) = (&self.cell, &self.steps.place.name);
            match &self.steps.step {
                Step::Wait(..) if !waits => return Ok(()),
                Step::Wait(Some(ahead), revision) => self.until_gone(ahead, *revision).await?,
                Step::Wait(None, revision) => changed(cell, name, *revision).await?,
                Step::Look(least) if cell.handle().published().revision() < *least => {
                    cell.handle().barrier().await?;
                }
                Step::Look(_) => {}
                _ => return self.may_go_on(),
            }
            // Drop the queue before waiting again, so that thousands of waiters do not each retain
            // a copy.
            if self.steps.way() == Way::Office {
                let office = office(cell, name).await?;
                self.steps.saw(&office.queue, &office.candidates, office.revision, unix_ms());
            } else {
                let (queue, revision) = read(cell, name).await?;
                self.steps.saw(&queue, &[], revision, unix_ms());
            }
        }
    }

    /// Waits until the predecessor or this entry is gone, without rereading the whole queue.
    async fn until_gone(&self, ahead: &Bytes, mut revision: i64) -> Result<()> {
        let (range, token) = (KeyRange { key: ahead.clone(), end: Bytes::new() }, self.steps.token);
        loop {
            self.cell.news(range.clone(), revision + 1, true).await?;
            let (found, at) = self.cell.read_one(ahead.clone()).await?;
            let (own, _) = self.cell.read_one(self.steps.place.key()).await?;
            let is_there = own.is_some_and(|kv| kv.create_revision == token);
            if !is_ahead(found.as_ref(), token) || !is_there {
                return Ok(());
            }
            revision = at.revision;
        }
    }

    fn may_go_on(&self) -> Result<()> {
        let Acquisition { step, place, token, .. } = &self.steps;
        let (session, name) = (place.session, String::from_utf8_lossy(&place.name));
        match step {
            Step::Another => Err(Error::Exists(format!(
                "session {session:x} has a place in the queue of lock {name:?} already, by token {token}"
            ))),
            Step::Stranger => Err(Error::Precondition(format!(
                "session {session:x} is no candidate in election {name:?}"
            ))),
            Step::Gone => Err(Error::Expired),
            _ => Ok(()),
        }
    }

    /// Keeps the entry beyond this call and returns its key.
    pub fn keep(mut self) -> Bytes {
        self.steps.keep();
        self.steps.place.key()
    }

    /// Withdraws the entry if this call owns it, and waits for the commit.
    pub async fn give_up(mut self) -> Result<()> {
        if let Some(txn) = self.steps.withdrawal() {
            self.cell.run(txn).await?;
            self.steps.keep();
        }
        Ok(())
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        if let Some(txn) = self.steps.withdrawal() {
            spawn_own(withdraw_at_last(self.cell.clone(), txn));
        }
    }
}

/// Retries a withdrawal with exponential backoff, because clients tend to disconnect exactly when
/// the cluster is unavailable. Does nothing if the entry is gone or another call has resumed it.
async fn withdraw_at_last(cell: Keyspace, txn: TxnRequest) {
    let mut pause = Duration::from_millis(100);
    loop {
        match cell.run(txn.clone()).await {
            Err(e) if e.kind() == Kind::Unavailable && e != STOPPED => {}
            Err(e) => return tracing::debug!(error = %e, "giving up a place in a queue failed"),
            Ok(_) => return,
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LOOK_AGAIN);
    }
}
