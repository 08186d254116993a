//! The transactions that implement locks.

use crate::lock::claim::LockClaim;
use crate::lock::election::candidate_key;
use crate::lock::queue::{queue_key, queue_prefix};
use crate::lock::sequencer::Sequencer;
use crate::prefix_range;
use crate::txn::{change_if, compare_eq, delete, put, single_key};
use bytes::Bytes;
use synod_base::is_planted;
use synod_kv_state::{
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

/// The key prefix of job records, followed by the job name.
pub const JOB_RECORDS: &str = "synod/job/job/";

/// The command in the record of a job that runs a database's moment beside the original.
pub const MOMENT_COPY_COMMAND: [&str; 3] = ["sh", "/etc/patroni/start.sh", "copy"];
/// The key prefix of the marks of the volumes whose dumps have not been loaded.
pub const JOB_PENDING_LOADS: &str = "synod/job/unloaded/";

/// The key prefix of the progress of applications' releases.
pub const JOB_TARGETS: &str = "synod/job/target/";
/// The key prefix of the releases themselves, which the scheduler does not read.
pub const RELEASES: &str = "synod/release/";
/// The key prefix of the balancers' routes, followed by `HOST/PATH`.
pub const ROUTES: &str = "synod/route/";
/// The value of the route for the console's host. It names no service, so no request is forwarded by it.
pub const CONSOLE_ROUTE: &[u8] = br#"{"console":true}"#;
/// Exists in a rehearsal of a restore, and tells the workers that no task may call anything outside.
pub const JOBS_CONFINED: &str = "synod/job/confined";
/// Exists in a rehearsal of a restore, and tells the balancers to call no certificate authority.
pub const ACME_PAUSED: &str = "synod/acme/paused";

/// The header (gRPC metadata) of requests that write the keys of jobs.
pub const JOBS_HEADER: &str = "synod-jobs";

/// The job scheduler's leader lock.
pub const JOB_LEADER_LOCK: &str = "synod/job/office";

/// The key prefix of sessions' requests for machine resources. Each key is attached to its session.
pub const RESOURCE_REQUESTS: &str = "synod/job/ask/";

/// The key prefix of resource grants. The scheduler writes them and deletes those whose request is
/// gone, which frees the resources.
pub const RESOURCE_GRANTS: &str = "synod/job/held/";

/// Returns the key suffix under [`RESOURCE_REQUESTS`] and [`RESOURCE_GRANTS`]: the session and its request number.
pub fn resource_request_id(session: i64, attempt: u64) -> String {
    format!("{session:x}/{attempt}")
}

/// Parses the output of [`resource_request_id`].
pub fn parse_resource_request_id(id: &str) -> Option<(i64, u64)> {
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
pub struct QueueEntry {
    /// The lock's name.
    pub name: Vec<u8>,
    /// The session's lease.
    pub session: i64,
    /// The guard's lease, or 0.
    pub guard: i64,
    /// The session's claim.
    pub claim: LockClaim,
    /// In an election, the value to store in the key instead of the claim.
    pub value: Option<Bytes>,
}

impl QueueEntry {
    pub fn key(&self) -> Bytes {
        queue_key(&self.name, self.session)
    }

    fn claim_key(&self) -> Bytes {
        claim_key(&self.name, self.session)
    }

    /// Returns the puts that write the entry's keys with this claim.
    fn puts(&self, claim: &LockClaim) -> Vec<Op> {
        let value = self.value.clone().unwrap_or_else(|| claim.encode());
        let mut puts = vec![put(self.key(), value, self.session)];
        if self.value.is_some() && claim.asked_ms > 0 {
            puts.push(put(self.claim_key(), claim.encode(), self.session));
        }
        if self.guard != 0 {
            let value = claim.guarding(self.session).encode();
            puts.push(put(queue_key(&self.name, self.guard), value, self.guard));
        }
        puts
    }

    /// Returns all keys of the entry.
    fn keys(&self) -> Vec<Bytes> {
        let guard = (self.guard != 0).then(|| queue_key(&self.name, self.guard));
        let claim = self.value.is_some().then(|| self.claim_key());
        std::iter::once(self.key()).chain(claim).chain(guard).collect()
    }
}

/// Builds a transaction that enters the queue, and atomically grants the lock if the queue was
/// empty.
pub fn enqueue(entry: &QueueEntry) -> TxnRequest {
    let key = entry.key();
    let queue_is_empty = Compare {
        range: prefix_range(&queue_prefix(&entry.name)),
        target: CompareTarget::Create(1),
        result: if is_planted("lock: a queue that is not empty counts as empty") {
            CompareResult::NotEqual
        } else {
            CompareResult::Less
        },
    };
    let granted = TxnRequest {
        compare: vec![queue_is_empty],
        success: entry.puts(&entry.claim.with_held_ms(entry.claim.asked_ms)),
        failure: entry.puts(&entry.claim),
    };
    let get = |key| Op::Range(RangeRequest { range: single_key(key), ..RangeRequest::default() });
    TxnRequest {
        compare: vec![compare_eq(key.clone(), CompareTarget::Create(0))],
        success: vec![Op::Txn(granted)],
        failure: vec![get(key), get(entry.claim_key())],
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EnqueueResult {
    /// The queue was empty, so the lock is held.
    Acquired,
    /// The session is queued. See [`crate::queue_status`] for its status.
    Queued,
    /// The session already had this entry and claim, which are unchanged.
    AlreadyQueued(KeyValue, LockClaim),
}

/// Parses the result of [`enqueue`]. Returns `None` if it has an unexpected shape.
pub fn parse_enqueue_result(result: TxnResult) -> Option<EnqueueResult> {
    let mut responses = result.responses.into_iter();
    match responses.next()? {
        OpResult::Txn(granted) if granted.succeeded => Some(EnqueueResult::Acquired),
        OpResult::Txn(_) => Some(EnqueueResult::Queued),
        OpResult::Range(found) => {
            let kv = found.kvs.into_iter().next()?;
            let candidate = match responses.next()? {
                OpResult::Range(found) => found.kvs.into_iter().next(),
                _ => return None,
            };
            let claim = LockClaim::decode(&candidate.as_ref().unwrap_or(&kv).value);
            Some(EnqueueResult::AlreadyQueued(kv, claim))
        }
        _ => None,
    }
}

/// Builds a transaction that records the grant in the keys, for display and for the guard. It fails
/// if the session has ended.
pub fn mark_held(entry: &QueueEntry, token: i64, held_ms: u64) -> TxnRequest {
    let fence = fence_of(&entry.key(), token, entry.session);
    change_if(fence, entry.puts(&entry.claim.with_held_ms(held_ms)))
}

/// Builds a transaction that releases the lock or leaves the queue, if the entry still has this
/// token.
pub fn leave(entry: &QueueEntry, token: i64) -> TxnRequest {
    let deletes = entry.keys().into_iter().map(|key| delete(single_key(key)));
    change_if(fence_of(&entry.key(), token, entry.session), deletes.collect())
}

/// Builds a transaction that releases leadership and ends the candidacy.
pub fn resign(entry: &QueueEntry, token: i64) -> TxnRequest {
    let mut txn = leave(entry, token);
    txn.success.push(delete(single_key(candidate_key(&entry.name, entry.session))));
    txn
}

/// Like [`leave`], for a call that gives up. Does nothing if another call has resumed the entry by
/// writing its key after `modified`.
pub fn withdraw(entry: &QueueEntry, token: i64, modified: i64) -> TxnRequest {
    let mut txn = leave(entry, token);
    txn.compare.push(compare_eq(entry.key(), CompareTarget::Mod(modified)));
    txn
}

/// Builds a transaction that takes over the session's existing entry, so that an earlier call can
/// no longer withdraw it.
pub fn resume(entry: &QueueEntry, token: i64) -> TxnRequest {
    let put = PutRequest {
        key: entry.key(),
        ignore_value: true,
        ignore_lease: true,
        ..PutRequest::default()
    };
    change_if(fence_of(&entry.key(), token, entry.session), vec![Op::Put(put)])
}

/// Returns the conditions for a write that carries this sequencer.
pub fn fence(sequencer: &Sequencer) -> Vec<Compare> {
    if is_planted("lock: a write is not fenced") {
        return Vec::new();
    }
    let key = queue_key(&sequencer.name, sequencer.session);
    fence_of(&key, sequencer.token, sequencer.session)
}

fn fence_of(key: &Bytes, token: i64, session: i64) -> Vec<Compare> {
    vec![
        compare_eq(key.clone(), CompareTarget::Create(token)),
        compare_eq(key.clone(), CompareTarget::Lease(session)),
    ]
}

/// Builds a transaction that runs `op` only while the sequencer is valid.
pub fn fenced(sequencer: &Sequencer, op: Op) -> TxnRequest {
    change_if(fence(sequencer), vec![op])
}
