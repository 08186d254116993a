//! The state machine of one call that acquires a lock or wins an election. It is driven by the
//! cell's responses, and shared by the server and the simulator.

use crate::elect::{Candidate, Choice, choice, take_office, took_office};
use crate::queue::{Contender, Standing, standing};
use crate::sequencer::Sequencer;
use crate::steps::{Entered, Place, enter, entered, mark_held, resume, withdraw};
use bytes::Bytes;
use synod_mvcc::{KeyValue, TxnRequest, TxnResult};

/// The kind of acquisition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// A FIFO lock. An existing queue entry is reused only if it belongs to an earlier attempt of
    /// the same call.
    Lock,
    /// A FIFO lock that reuses any existing entry of the session, as etcd clients expect.
    Plain,
    /// An election, won when the leader lock is free and the session is the best candidate.
    Office,
}

/// The driver's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Commit this transaction, then call [`Acquisition::ran`].
    Run(TxnRequest),
    /// Read the queue and any candidates at this revision or later (`i64::MAX`: linearizably), then
    /// call [`Acquisition::saw`].
    Look(i64),
    /// Like `Look`, but first wait until this key is deleted or, without a key, until the queue or
    /// candidates change after this revision.
    Wait(Option<Bytes>, i64),
    /// The lock is held.
    Held,
    /// Another call of this session already has a queue entry.
    Another,
    /// The entry is gone: the session ended, or another call released it.
    Gone,
    /// The session is not a candidate.
    Stranger,
}

/// The purpose of the last transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Aim {
    Enter,
    Resume,
    Mark,
    Withdraw,
}

/// A lock acquisition or election campaign in progress.
#[derive(Clone, Debug)]
pub struct Acquisition {
    /// The requested queue entry.
    pub place: Place,
    /// The next action.
    pub step: Step,
    /// The fencing token, or 0 without a queue entry.
    pub token: i64,
    /// The session's earlier queue entry, if it had one.
    pub before: Option<KeyValue>,
    way: Way,
    aim: Aim,
    /// The revision at which this call last wrote the key, or 0 if this call must not withdraw the
    /// entry.
    modified: i64,
    at_once: bool,
    asked_others: bool,
}

impl Acquisition {
    /// Starts an acquisition.
    pub fn new(place: Place, way: Way) -> Acquisition {
        let (step, aim, before) = (Step::Look(0), Aim::Enter, None);
        let (token, modified, at_once, asked_others) = (0, 0, false, false);
        let mut new =
            Acquisition { place, step, token, before, way, aim, modified, at_once, asked_others };
        new.begin(0);
        new
    }

    fn begin(&mut self, revision: i64) {
        (self.token, self.modified, self.aim) = (0, 0, Aim::Enter);
        self.step = match self.way {
            Way::Office => Step::Look(revision),
            Way::Lock | Way::Plain => Step::Run(enter(&self.place)),
        };
    }

    /// Handles the result of a committed transaction. `revision` is the revision after it.
    pub fn ran(&mut self, result: TxnResult, revision: i64) {
        match self.aim {
            Aim::Enter => return self.entered(result, revision),
            // The entry was withdrawn in the meantime, so enter the queue again.
            Aim::Resume if !result.succeeded => return self.begin(revision),
            Aim::Withdraw => return self.begin(revision),
            Aim::Resume => self.step = Step::Look(self.token),
            Aim::Mark if result.succeeded => self.step = Step::Held,
            Aim::Mark => return self.step = Step::Gone,
        }
        self.modified = revision;
    }

    fn entered(&mut self, result: TxnResult, revision: i64) {
        let entered = match self.way {
            Way::Office => took_office(result),
            Way::Lock | Way::Plain => entered(result),
        };
        // The candidates have changed.
        let Some(entered) = entered else { return self.begin(revision) };
        (self.token, self.modified) = (revision, revision);
        self.at_once = entered == Entered::Holds;
        self.step = match entered {
            Entered::Holds => Step::Held,
            Entered::Waits => Step::Look(revision),
            Entered::Already(kv, there) => {
                (self.token, self.modified) = (kv.create_revision, 0);
                self.before = Some(kv);
                let wanted = &self.place.claim;
                let same = wanted.attempt != 0 && wanted.attempt == there.attempt;
                match self.way {
                    Way::Plain => Step::Look(self.token),
                    _ if same && wanted.mode() == there.mode() => {
                        self.aim = Aim::Resume;
                        Step::Run(resume(&self.place, self.token))
                    }
                    _ => Step::Another,
                }
            }
        };
    }

    /// Handles the queue and candidates as read at `revision`. `now_ms` is Unix time.
    pub fn saw(&mut self, queue: &[Contender], all: &[Candidate], revision: i64, now_ms: u64) {
        let (name, session) = (&self.place.name, self.place.session);
        if self.token == 0 {
            self.step = match choice(name, queue, all, session) {
                Choice::Take(since) => {
                    self.place.claim.asked_ms = now_ms;
                    Step::Run(take_office(&self.place, since, revision))
                }
                Choice::Wait => Step::Wait(None, revision),
                // The candidacy may just have been written through another member.
                Choice::Stranger if !self.asked_others => {
                    self.asked_others = true;
                    Step::Look(i64::MAX)
                }
                Choice::Stranger => Step::Stranger,
            };
            return;
        }
        self.step = match standing(queue, &self.place.key(), self.token) {
            Standing::Holds if self.place.guard == 0 => Step::Held,
            // A guard protects only holders, so mark the lock as held before telling the client.
            Standing::Holds => {
                self.aim = Aim::Mark;
                Step::Run(mark_held(&self.place, self.token, now_ms))
            }
            // A non-candidate, such as an etcd client, entered the queue first.
            _ if self.way == Way::Office => {
                self.aim = Aim::Withdraw;
                Step::Run(withdraw(&self.place, self.token, self.modified))
            }
            // Copy the key, which would otherwise keep its whole page alive.
            Standing::WaitsFor(key) => Step::Wait(Some(Bytes::copy_from_slice(&key)), revision),
            Standing::Gone => Step::Gone,
        };
    }

    /// Returns the kind of acquisition.
    pub fn way(&self) -> Way {
        self.way
    }

    /// Returns whether the acquisition has failed permanently.
    pub fn is_over(&self) -> bool {
        matches!(self.step, Step::Another | Step::Gone | Step::Stranger)
    }

    /// Returns the sequencer that proves ownership of the lock.
    pub fn sequencer(&self) -> Sequencer {
        let Place { name, session, claim, .. } = &self.place;
        let (token, mode, session) = (self.token, claim.mode(), *session);
        Sequencer { token, mode, session, name: name.clone() }
    }

    /// Returns a transaction that records the grant time for display, if it is still missing.
    pub fn note(&self, now_ms: u64) -> Option<TxnRequest> {
        let lacks = !self.at_once && self.place.guard == 0 && self.place.value.is_none();
        lacks.then(|| mark_held(&self.place, self.token, now_ms))
    }

    /// Returns a transaction that withdraws the queue entry, if this call owns it.
    pub fn withdrawal(&self) -> Option<TxnRequest> {
        (self.modified != 0).then(|| withdraw(&self.place, self.token, self.modified))
    }

    /// Keeps the queue entry regardless of how the call ends.
    pub fn keep(&mut self) {
        self.modified = 0;
    }
}
