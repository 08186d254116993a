//! The server-side state machine of one file write.
//!
//! **Invariant**: a single transaction checks every precondition and makes the change. The driver
//! may stop at any time, and the file is unchanged unless that transaction was in flight.

use super::steps::{Settled, mark};
use super::{Expect, Object, Refused, Write};
use bytes::Bytes;
use synod_mvcc::{TxnRequest, TxnResult};

/// The driver's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Need {
    /// Run this transaction, then call [`Writer::ran`].
    Run(TxnRequest),
    /// Grant a lease for the marks that outlasts the wait, then call [`Writer::leased`].
    Lease,
    /// Wait until these objects have no registrations, then call [`Writer::quiet`].
    Quiet(Vec<Object>),
    /// The write succeeded.
    Done {
        /// The revision of the change, which is the new content generation.
        revision: i64,
        /// Whether the node was created or deleted.
        names_changed: bool,
    },
    /// The write was rejected.
    Refused(Refused),
}

enum State {
    Attempt,
    Lease(Vec<Object>),
    Mark(Vec<Object>),
    Wait(Vec<Object>),
    Over(Need),
}

/// A file write in progress.
pub struct Writer {
    write: Write,
    /// Whether the node is believed to exist.
    there: bool,
    /// The lease of the writer's marks, or 0.
    lease: i64,
    marked: Vec<Object>,
    state: State,
}

impl Writer {
    /// Starts a write. `there` is a hint of whether the node exists.
    pub fn new(write: Write, there: bool) -> Writer {
        let there = match write.expect {
            Expect::Absent => false,
            _ => there || write.needs_node(),
        };
        Writer { write, there, lease: 0, marked: Vec::new(), state: State::Attempt }
    }

    /// Returns the lease of the marks, if any. Revoke it when the write ends.
    pub fn lease(&self) -> Option<i64> {
        (self.lease != 0).then_some(self.lease)
    }

    /// Returns the next action.
    pub fn need(&self) -> Need {
        match &self.state {
            State::Attempt => {
                let marks: Vec<Bytes> = self.marked.iter().map(|o| o.mark(self.lease)).collect();
                Need::Run(self.write.attempt(self.there, marks))
            }
            State::Lease(_) => Need::Lease,
            State::Mark(objects) => Need::Run(mark(objects, self.lease)),
            State::Wait(objects) => Need::Quiet(objects.clone()),
            State::Over(end) => end.clone(),
        }
    }

    /// Handles a transaction's result and the revision after it. Returns `None` if the result has
    /// an unexpected shape.
    pub fn ran(&mut self, result: &TxnResult, revision: i64) -> Option<()> {
        match std::mem::replace(&mut self.state, State::Attempt) {
            State::Mark(objects) => {
                self.marked.extend(objects.iter().cloned());
                self.state = State::Wait(objects);
            }
            _ => self.tried(self.write.settle(self.there, result)?, revision),
        }
        Some(())
    }

    fn tried(&mut self, settled: Settled, revision: i64) {
        self.state = match settled {
            Settled::Done => {
                let deletes = self.write.change == super::Change::Delete;
                State::Over(Need::Done { revision, names_changed: deletes || !self.there })
            }
            Settled::Refused(why) => State::Over(Need::Refused(why)),
            Settled::Guess(there) => {
                self.there = there;
                State::Attempt
            }
            Settled::Cached(objects) => {
                let new: Vec<Object> =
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
    pub fn leased(&mut self, lease: i64) {
        self.lease = lease;
        if let State::Lease(objects) = std::mem::replace(&mut self.state, State::Attempt) {
            self.state = State::Mark(objects);
        }
    }

    /// Handles the apparent release of all registrations.
    pub fn quiet(&mut self) {
        if let State::Wait(_) = self.state {
            self.state = State::Attempt;
        }
    }
}
