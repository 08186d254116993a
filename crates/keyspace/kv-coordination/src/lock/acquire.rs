//! The state machine of one call that acquires a lock or wins an election. It is driven by the
//! cell's responses, and shared by the server and the simulator.

use crate::lock::election::{
    CampaignAction, Candidate, campaign_action, parse_leadership_result, take_leadership,
};
use crate::lock::queue::{Contender, QueueStatus, queue_status};
use crate::lock::sequencer::Sequencer;
use crate::lock::txns::{
    EnqueueResult, QueueEntry, enqueue, mark_held, parse_enqueue_result, resume, withdraw,
};
use bytes::Bytes;
use synod_kv_state::{KeyValue, TxnRequest, TxnResult};

/// The kind of acquisition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AcquireKind {
    /// A FIFO lock. An existing queue entry is reused only if it belongs to an earlier attempt of
    /// the same call.
    Lock,
    /// A FIFO lock that reuses any existing entry of the session, as etcd clients expect.
    Etcd,
    /// An election, won when the leader lock is free and the session is the best candidate.
    Election,
}

/// The driver's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AcquireStep {
    /// Commit this transaction, then call [`Acquisition::on_txn_result`].
    Run(TxnRequest),
    /// Read the queue and any candidates at this revision or later (`i64::MAX`: linearizably), then
    /// call [`Acquisition::on_queue_read`].
    Read(i64),
    /// Like `Read`, but first wait until this key is deleted or, without a key, until the queue or
    /// candidates change after this revision.
    Wait(Option<Bytes>, i64),
    /// The lock is held.
    Held,
    /// Another call of this session already has a queue entry.
    AlreadyQueued,
    /// The entry is gone: the session ended, or another call released it.
    Gone,
    /// The session is not a candidate.
    NotCandidate,
}

/// The purpose of the last transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TxnPurpose {
    Enter,
    Resume,
    MarkHeld,
    Withdraw,
}

/// A lock acquisition or election campaign in progress.
#[derive(Clone, Debug)]
pub struct Acquisition {
    /// The requested queue entry.
    pub entry: QueueEntry,
    /// The next action.
    pub step: AcquireStep,
    /// The fencing token, or 0 without a queue entry.
    pub token: i64,
    /// The session's earlier queue entry, if it had one.
    pub existing: Option<KeyValue>,
    kind: AcquireKind,
    purpose: TxnPurpose,
    /// The revision at which this call last wrote the key, or 0 if this call must not withdraw the
    /// entry.
    mod_revision: i64,
    uncontended: bool,
    read_linearizably: bool,
}

impl Acquisition {
    /// Starts an acquisition.
    pub fn new(entry: QueueEntry, kind: AcquireKind) -> Acquisition {
        let step = AcquireStep::Read(0);
        let purpose = TxnPurpose::Enter;
        let existing = None;
        let token = 0;
        let mod_revision = 0;
        let uncontended = false;
        let read_linearizably = false;
        let mut new = Acquisition {
            entry,
            step,
            token,
            existing,
            kind,
            purpose,
            mod_revision,
            uncontended,
            read_linearizably,
        };
        new.restart(0);
        new
    }

    fn restart(&mut self, revision: i64) {
        (self.token, self.mod_revision, self.purpose) = (0, 0, TxnPurpose::Enter);
        self.step = match self.kind {
            AcquireKind::Election => AcquireStep::Read(revision),
            AcquireKind::Lock | AcquireKind::Etcd => AcquireStep::Run(enqueue(&self.entry)),
        };
    }

    /// Handles the result of a committed transaction. `revision` is the revision after it.
    pub fn on_txn_result(&mut self, result: TxnResult, revision: i64) {
        match self.purpose {
            TxnPurpose::Enter => return self.on_enqueued(result, revision),
            // The entry was withdrawn in the meantime, so enter the queue again.
            TxnPurpose::Resume if !result.succeeded => return self.restart(revision),
            TxnPurpose::Withdraw => return self.restart(revision),
            TxnPurpose::Resume => self.step = AcquireStep::Read(self.token),
            TxnPurpose::MarkHeld if result.succeeded => self.step = AcquireStep::Held,
            TxnPurpose::MarkHeld => return self.step = AcquireStep::Gone,
        }
        self.mod_revision = revision;
    }

    fn on_enqueued(&mut self, result: TxnResult, revision: i64) {
        let enqueued = match self.kind {
            AcquireKind::Election => parse_leadership_result(result),
            AcquireKind::Lock | AcquireKind::Etcd => parse_enqueue_result(result),
        };
        // The candidates have changed.
        let Some(enqueued) = enqueued else { return self.restart(revision) };
        (self.token, self.mod_revision) = (revision, revision);
        self.uncontended = enqueued == EnqueueResult::Acquired;
        self.step = match enqueued {
            EnqueueResult::Acquired => AcquireStep::Held,
            EnqueueResult::Queued => AcquireStep::Read(revision),
            EnqueueResult::AlreadyQueued(kv, existing_claim) => {
                (self.token, self.mod_revision) = (kv.create_revision, 0);
                self.existing = Some(kv);
                let new_claim = &self.entry.claim;
                let is_same_attempt =
                    new_claim.attempt != 0 && new_claim.attempt == existing_claim.attempt;
                match self.kind {
                    AcquireKind::Etcd => AcquireStep::Read(self.token),
                    _ if is_same_attempt && new_claim.mode() == existing_claim.mode() => {
                        self.purpose = TxnPurpose::Resume;
                        AcquireStep::Run(resume(&self.entry, self.token))
                    }
                    _ => AcquireStep::AlreadyQueued,
                }
            }
        };
    }

    /// Handles the queue and candidates as read at `revision`. `now_ms` is Unix time.
    pub fn on_queue_read(
        &mut self,
        queue: &[Contender],
        candidates: &[Candidate],
        revision: i64,
        now_ms: u64,
    ) {
        let name = &self.entry.name;
        let session = self.entry.session;
        if self.token == 0 {
            self.step = match campaign_action(name, queue, candidates, session) {
                CampaignAction::TakeLeadership(since) => {
                    self.entry.claim.asked_ms = now_ms;
                    AcquireStep::Run(take_leadership(&self.entry, since, revision))
                }
                CampaignAction::Wait => AcquireStep::Wait(None, revision),
                // The candidacy may just have been written through another member.
                CampaignAction::NotCandidate if !self.read_linearizably => {
                    self.read_linearizably = true;
                    AcquireStep::Read(i64::MAX)
                }
                CampaignAction::NotCandidate => AcquireStep::NotCandidate,
            };
            return;
        }
        self.step = match queue_status(queue, &self.entry.key(), self.token) {
            QueueStatus::Holds if self.entry.guard == 0 => AcquireStep::Held,
            // A guard protects only holders, so mark the lock as held before telling the client.
            QueueStatus::Holds => {
                self.purpose = TxnPurpose::MarkHeld;
                AcquireStep::Run(mark_held(&self.entry, self.token, now_ms))
            }
            // A non-candidate, such as an etcd client, entered the queue first.
            _ if self.kind == AcquireKind::Election => {
                self.purpose = TxnPurpose::Withdraw;
                AcquireStep::Run(withdraw(&self.entry, self.token, self.mod_revision))
            }
            // Copy the key, which would otherwise keep its whole page alive.
            QueueStatus::WaitsFor(key) => {
                AcquireStep::Wait(Some(Bytes::copy_from_slice(&key)), revision)
            }
            QueueStatus::Gone => AcquireStep::Gone,
        };
    }

    pub fn kind(&self) -> AcquireKind {
        self.kind
    }

    /// Returns whether the acquisition has failed permanently.
    pub fn has_failed(&self) -> bool {
        matches!(
            self.step,
            AcquireStep::AlreadyQueued | AcquireStep::Gone | AcquireStep::NotCandidate
        )
    }

    /// Returns the sequencer that proves ownership of the lock.
    pub fn sequencer(&self) -> Sequencer {
        let QueueEntry { name, session, claim, .. } = &self.entry;
        let token = self.token;
        let mode = claim.mode();
        let session = *session;
        Sequencer { token, mode, session, name: name.clone() }
    }

    /// Returns a transaction that records the grant time for display, if it is still missing.
    pub fn grant_time_txn(&self, now_ms: u64) -> Option<TxnRequest> {
        let needs_mark = !self.uncontended && self.entry.guard == 0 && self.entry.value.is_none();
        needs_mark.then(|| mark_held(&self.entry, self.token, now_ms))
    }

    /// Returns a transaction that withdraws the queue entry, if this call owns it.
    pub fn withdraw_txn(&self) -> Option<TxnRequest> {
        (self.mod_revision != 0).then(|| withdraw(&self.entry, self.token, self.mod_revision))
    }

    /// Keeps the queue entry regardless of how the call ends.
    pub fn keep(&mut self) {
        self.mod_revision = 0;
    }
}
