//! The server-side state machine of one file write.
//!
//! **Invariant**: a single transaction checks every precondition and makes the change. The driver
//! may stop at any time, and the file is unchanged unless that transaction was in flight.

use super::txns::{AttemptOutcome, mark};
use super::{CacheKey, Expect, FileWrite, WriteRejection};
use bytes::Bytes;
use synod_kv_state::{TxnRequest, TxnResult};

/// The driver's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteStep {
    /// Run this transaction, then call [`FileWriter::on_txn_result`].
    Run(TxnRequest),
    /// Grant a lease for the marks that outlasts the wait, then call [`FileWriter::on_lease_granted`].
    GrantLease,
    /// Wait until these objects have no registrations, then call [`FileWriter::on_released`].
    AwaitRelease(Vec<CacheKey>),
    /// The write succeeded.
    Done {
        /// The revision of the change, which is the new content generation.
        revision: i64,
        /// Whether the node was created or deleted.
        names_changed: bool,
    },
    /// The write was rejected.
    Rejected(WriteRejection),
}

enum State {
    Attempt,
    Lease(Vec<CacheKey>),
    Mark(Vec<CacheKey>),
    Wait(Vec<CacheKey>),
    Finished(WriteStep),
}

/// A file write in progress.
pub struct FileWriter {
    write: FileWrite,
    /// Whether the node is believed to exist.
    exists: bool,
    /// The lease of the writer's marks, or 0.
    lease: i64,
    marked: Vec<CacheKey>,
    state: State,
}

impl FileWriter {
    /// Starts a write. `exists` is a hint of whether the node exists.
    pub fn new(write: FileWrite, exists: bool) -> FileWriter {
        let exists = match write.expect {
            Expect::Absent => false,
            _ => exists || write.needs_node(),
        };
        FileWriter { write, exists, lease: 0, marked: Vec::new(), state: State::Attempt }
    }

    /// Returns the lease of the marks, if any. Revoke it when the write ends.
    pub fn lease(&self) -> Option<i64> {
        (self.lease != 0).then_some(self.lease)
    }

    /// Returns the next action.
    pub fn next_step(&self) -> WriteStep {
        match &self.state {
            State::Attempt => {
                let mark_keys: Vec<Bytes> =
                    self.marked.iter().map(|o| o.mark(self.lease)).collect();
                WriteStep::Run(self.write.attempt(self.exists, mark_keys))
            }
            State::Lease(_) => WriteStep::GrantLease,
            State::Mark(objects) => WriteStep::Run(mark(objects, self.lease)),
            State::Wait(objects) => WriteStep::AwaitRelease(objects.clone()),
            State::Finished(end) => end.clone(),
        }
    }

    /// Handles a transaction's result and the revision after it. Returns `None` if the result has
    /// an unexpected shape.
    pub fn on_txn_result(&mut self, result: &TxnResult, revision: i64) -> Option<()> {
        match std::mem::replace(&mut self.state, State::Attempt) {
            State::Mark(objects) => {
                self.marked.extend(objects.iter().cloned());
                self.state = State::Wait(objects);
            }
            _ => self.on_attempt(self.write.interpret(self.exists, result)?, revision),
        }
        Some(())
    }

    fn on_attempt(&mut self, outcome: AttemptOutcome, revision: i64) {
        self.state = match outcome {
            AttemptOutcome::Done => {
                let deletes = self.write.change == super::FileChange::Delete;
                State::Finished(WriteStep::Done {
                    revision,
                    names_changed: deletes || !self.exists,
                })
            }
            AttemptOutcome::Rejected(reason) => State::Finished(WriteStep::Rejected(reason)),
            AttemptOutcome::Retry(exists) => {
                self.exists = exists;
                State::Attempt
            }
            AttemptOutcome::Cached(objects) => {
                let new: Vec<CacheKey> =
                    objects.iter().filter(|o| !self.marked.contains(o)).cloned().collect();
                match (new.is_empty(), self.lease) {
                    (true, _) => State::Wait(objects),
                    (false, 0) => State::Lease(new),
                    (false, _) => State::Mark(new),
                }
            }
        };
    }

    /// Handles a granted lease.
    pub fn on_lease_granted(&mut self, lease: i64) {
        self.lease = lease;
        if let State::Lease(objects) = std::mem::replace(&mut self.state, State::Attempt) {
            self.state = State::Mark(objects);
        }
    }

    /// Handles the apparent release of all registrations.
    pub fn on_released(&mut self) {
        if let State::Wait(_) = self.state {
            self.state = State::Attempt;
        }
    }
}
