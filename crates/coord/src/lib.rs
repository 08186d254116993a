//! Chubby-style sessions, locks, fencing and small files (Burrows, OSDI'06, sections 2.3 to 2.8),
//! built on the keyspace's leases, keys and transactions.
//!
//! **Why a crate**: the API layer, the client and the simulator share these rules, and none may add
//! its own.
//!
//! **Keyspace layout**
//! - A session is a lease with a record under [`SESSIONS`].
//! - A lock `N` is a queue with one key `N/<session>` per contender, ordered by create revision.
//!   etcd's clients use the same layout, so both exclude each other.
//! - An election candidate is a session with a record under [`CANDIDATES`]. The best healthy
//!   candidate enters the leader lock's queue when that lock is free.
//! - A service instance is a session with a record under [`SERVICES`]. In active/passive mode, the
//!   active instance holds a lock. The cluster leader marks instances whose agents miss heartbeats
//!   under [`SILENCES`].
//! - A session with a lock-delay has a second lease, its *guard*, which outlives it by the delay.
//!   The guard has a second key in each queue, created with the first, which blocks other
//!   contenders if the session is lost.
//! - For small files and their caches, see [`mod@file`].
//!
//! **Invariants**
//! - A holder's fencing token is its key's create revision. Queues are FIFO, so tokens increase
//!   from one exclusive holder to the next. A holder keeps the lock until its key is deleted.
//! - A write with a [`Sequencer`] is a transaction that requires the holder's key to exist with
//!   that create revision and session. Every member evaluates it identically from the log. The
//!   check proves only a queue position; it implies ownership because only holders receive tokens.
//! - A client's [`SessionClock`] never reports *safe* when the server may have ended the session,
//!   provided their clock rates differ by less than [`DRIFT_MAX_PERCENT`].
//!
//! **Must not know**: protobuf, clocks, sockets. Times are passed in as milliseconds.

mod access;
mod acquire;
mod authorize;
mod claim;
mod clock;
mod deadlock;
mod elect;
pub mod file;
mod identity;
mod listener;
mod newest;
mod phi;
mod queue;
mod registry;
mod reserved;
mod rights;
mod sequencer;
mod service;
mod steps;
#[cfg(test)]
mod tests;
pub mod txn;

pub use access::{Kind, Need, Who};
pub use acquire::{Acquisition, Step, Way};
pub use authorize::{Action, Denial, ResourcePolicy, by_roles, decide};
pub use claim::{Claim, SessionRecord};
pub use clock::{DRIFT_MAX_PERCENT, SessionClock, SessionState};
pub use deadlock::{Wait, circle};
pub use elect::{
    CANDIDATES, Candidate, CandidateRecord, Choice, best, candidate_key, candidates, choice,
    outranked, read_candidates, take_office, took_office,
};
pub use identity::{Certificate, Deletion, RECORDS_HEADER, REVOKED, UserId, is_record};
pub use listener::{Hearing, Listener, Verdict};
pub use newest::Newest;
pub use phi::{PhiDetector, PhiOptions};
pub use queue::{
    Contender, Standing, behind, contenders, delays, holders, is_ahead, is_contender, is_free,
    key_of, read_queue, standing, without_idle_guards, would_hold,
};
pub use registry::{
    Instance, Unregistered, cannot_follow, check_service_name, follower, hands_over, need_not_wait,
    read_instances, register,
};
pub use reserved::{
    KEYRING, Keeper, Over, Touches, around_keyring, is_of_jobs, is_reserved, touches, written_over,
};
pub use reserved::{S3_ACCESS, S3_BUCKETS, S3_SECRET, S3_USERS, covers_secret, is_secret};
pub use rights::{
    governing, key_of_file, keys_below_file, keys_of_lock, keys_of_service, keys_of_sessions,
};
pub use sequencer::{BadSequencer, Mode, Sequencer};
pub use service::{
    Duty, Health, InstanceRecord, OFFICES, Report, Role, SERVICES, SILENCES, ServiceMode, WARNING,
    handover_key, instance_key, office, report_key, silence_key,
};
pub use steps::{
    ASKS, Entered, HELD, JOB_OFFICE, JOB_RECORDS, JOBS, JOBS_HEADER, Place, SESSIONS, ask_id,
    claim_key, enter, entered, fence, fenced, leave, mark_held, read_ask_id, resign, resume,
    session_key, withdraw,
};

use bytes::Bytes;
use synod_mvcc::KeyRange;

/// Returns the range of all keys that start with `prefix`.
pub fn prefix_range(prefix: &[u8]) -> KeyRange {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return KeyRange { key: Bytes::copy_from_slice(prefix), end: end.into() };
        }
    }
    KeyRange { key: Bytes::copy_from_slice(prefix), end: Bytes::from_static(&[0]) }
}
