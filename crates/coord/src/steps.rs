//! The transactions that implement locks.

use crate::claim::Claim;
use crate::elect::candidate_key;
use crate::prefix_range;
use crate::queue::{contenders, key_of};
use crate::sequencer::Sequencer;
use crate::txn::{change_if, delete, is, one, put};
use bytes::Bytes;
use synod_base::planted;
use synod_mvcc::{
    Compare, CompareResult, CompareTarget, KeyValue, Op, OpResult, PutRequest, RangeRequest,
    TxnRequest, TxnResult,
};

/// The key prefix of session records.
pub const SESSIONS: &str = "synod/session/";

/// The key prefix of candidates' claims.
pub(crate) const CLAIMS: &str = "synod/claim/";

/// The key prefix of jobs. Writing a job runs a program, so writes require [`JOBS_HEADER`], which
/// web pages cannot send.
pub const JOBS: &str = "synod/job/";

/// The prefix of the records that describe jobs; the name follows.
pub const JOB_RECORDS: &str = "synod/job/job/";

/// The header (gRPC metadata) of requests that write the keys of jobs.
pub const JOBS_HEADER: &str = "synod-jobs";

/// The job scheduler's leader lock.
pub const JOB_OFFICE: &str = "synod/job/office";

/// The key prefix of sessions' requests for machine resources. Each key is attached to its session.
pub const ASKS: &str = "synod/job/ask/";

/// The key prefix of resource grants. The scheduler writes them and deletes those whose request is
/// gone, which frees the resources.
pub const HELD: &str = "synod/job/held/";

/// Returns the key suffix under [`ASKS`] and [`HELD`]: the session and its request number.
pub fn ask_id(session: i64, attempt: u64) -> String {
    format!("{session:x}/{attempt}")
}

/// Parses the output of [`ask_id`].
pub fn read_ask_id(id: &str) -> Option<(i64, u64)> {
    let (session, attempt) = id.split_once('/')?;
    Some((i64::from_str_radix(session, 16).ok()?, attempt.parse().ok()?))
}

/// Returns the key of a session's record.
pub fn session_key(session: i64) -> Bytes {
    format!("{SESSIONS}{session:x}").into()
}

/// Returns the key of a candidate's claim, which is separate because its queue key holds the
/// proclaimed value.
pub fn claim_key(name: &[u8], session: i64) -> Bytes {
    [format!("{CLAIMS}{session:x}/").as_bytes(), name].concat().into()
}

/// One session's entry in one lock's queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// The lock's name.
    pub name: Vec<u8>,
    /// The session's lease.
    pub session: i64,
    /// The guard's lease, or 0.
    pub guard: i64,
    /// The session's claim.
    pub claim: Claim,
    /// In an election, the value to store in the key instead of the claim.
    pub value: Option<Bytes>,
}

impl Place {
    /// Returns the entry's key.
    pub fn key(&self) -> Bytes {
        key_of(&self.name, self.session)
    }

    fn claim_key(&self) -> Bytes {
        claim_key(&self.name, self.session)
    }

    /// Returns the puts that write the entry's keys with this claim.
    fn puts(&self, claim: &Claim) -> Vec<Op> {
        let value = self.value.clone().unwrap_or_else(|| claim.encode());
        let mut puts = vec![put(self.key(), value, self.session)];
        if self.value.is_some() && claim.asked_ms > 0 {
            puts.push(put(self.claim_key(), claim.encode(), self.session));
        }
        if self.guard != 0 {
            let value = claim.guarding(self.session).encode();
            puts.push(put(key_of(&self.name, self.guard), value, self.guard));
        }
        puts
    }

    /// Returns all keys of the entry.
    fn keys(&self) -> Vec<Bytes> {
        let guard = (self.guard != 0).then(|| key_of(&self.name, self.guard));
        let claim = self.value.is_some().then(|| self.claim_key());
        std::iter::once(self.key()).chain(claim).chain(guard).collect()
    }
}

/// Builds a transaction that enters the queue, and atomically grants the lock if the queue was
/// empty.
pub fn enter(place: &Place) -> TxnRequest {
    let key = place.key();
    let nobody = Compare {
        range: prefix_range(&contenders(&place.name)),
        target: CompareTarget::Create(1),
        result: match planted("lock: a queue that is not empty counts as empty") {
            true => CompareResult::NotEqual,
            false => CompareResult::Less,
        },
    };
    let granted = TxnRequest {
        compare: vec![nobody],
        success: place.puts(&place.claim.held(place.claim.asked_ms)),
        failure: place.puts(&place.claim),
    };
    let get = |key| Op::Range(RangeRequest { range: one(key), ..RangeRequest::default() });
    TxnRequest {
        compare: vec![is(key.clone(), CompareTarget::Create(0))],
        success: vec![Op::Txn(granted)],
        failure: vec![get(key), get(place.claim_key())],
    }
}

/// The result of [`enter`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Entered {
    /// The queue was empty, so the lock is held.
    Holds,
    /// The session is queued. See [`crate::standing`] for its status.
    Waits,
    /// The session already had this entry and claim, which are unchanged.
    Already(KeyValue, Claim),
}

/// Parses the result of [`enter`]. Returns `None` if it has an unexpected shape.
pub fn entered(result: TxnResult) -> Option<Entered> {
    let mut responses = result.responses.into_iter();
    match responses.next()? {
        OpResult::Txn(granted) if granted.succeeded => Some(Entered::Holds),
        OpResult::Txn(_) => Some(Entered::Waits),
        OpResult::Range(found) => {
            let kv = found.kvs.into_iter().next()?;
            let candidate = match responses.next()? {
                OpResult::Range(found) => found.kvs.into_iter().next(),
                _ => return None,
            };
            let claim = Claim::decode(&candidate.as_ref().unwrap_or(&kv).value);
            Some(Entered::Already(kv, claim))
        }
        _ => None,
    }
}

/// Builds a transaction that records the grant in the keys, for display and for the guard. It fails
/// if the session has ended.
pub fn mark_held(place: &Place, token: i64, held_ms: u64) -> TxnRequest {
    let fence = fence_of(&place.key(), token, place.session);
    change_if(fence, place.puts(&place.claim.held(held_ms)))
}

/// Builds a transaction that releases the lock or leaves the queue, if the entry still has this
/// token.
pub fn leave(place: &Place, token: i64) -> TxnRequest {
    let deletes = place.keys().into_iter().map(|key| delete(one(key)));
    change_if(fence_of(&place.key(), token, place.session), deletes.collect())
}

/// Builds a transaction that releases leadership and ends the candidacy.
pub fn resign(place: &Place, token: i64) -> TxnRequest {
    let mut txn = leave(place, token);
    txn.success.push(delete(one(candidate_key(&place.name, place.session))));
    txn
}

/// Like [`leave`], for a call that gives up. Does nothing if another call has resumed the entry by
/// writing its key after `modified`.
pub fn withdraw(place: &Place, token: i64, modified: i64) -> TxnRequest {
    let mut txn = leave(place, token);
    txn.compare.push(is(place.key(), CompareTarget::Mod(modified)));
    txn
}

/// Builds a transaction that takes over the session's existing entry, so that an earlier call can
/// no longer withdraw it.
pub fn resume(place: &Place, token: i64) -> TxnRequest {
    let put = PutRequest {
        key: place.key(),
        ignore_value: true,
        ignore_lease: true,
        ..PutRequest::default()
    };
    change_if(fence_of(&place.key(), token, place.session), vec![Op::Put(put)])
}

/// Returns the conditions for a write that carries this sequencer.
pub fn fence(sequencer: &Sequencer) -> Vec<Compare> {
    if planted("lock: a write is not fenced") {
        return Vec::new();
    }
    let key = key_of(&sequencer.name, sequencer.session);
    fence_of(&key, sequencer.token, sequencer.session)
}

fn fence_of(key: &Bytes, token: i64, session: i64) -> Vec<Compare> {
    vec![
        is(key.clone(), CompareTarget::Create(token)),
        is(key.clone(), CompareTarget::Lease(session)),
    ]
}

/// Builds a transaction that runs `op` only while the sequencer is valid.
pub fn fenced(sequencer: &Sequencer, op: Op) -> TxnRequest {
    change_if(fence(sequencer), vec![op])
}
