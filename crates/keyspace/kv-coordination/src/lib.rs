//! Chubby-style sessions, locks, fencing and small files (Burrows, OSDI'06, sections 2.3 to 2.8),
//! built on the keyspace's leases, keys and transactions.
//!
//! **Why a crate**: the API layer, the client and the simulator share these rules, and none may add
//! its own.
//!
//! **Keyspace layout**
//! - A session is a lease with a record under [`SESSIONS`].
//! - A lock `N` is a queue with one key `N/<session>` per contender, ordered by create revision.
//!   etcd's clients use the same layout, so their locks and ours exclude each other.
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
//! **Where to look**
//! - `lock/`: locks, fencing and elections.
//! - `file/`: small files and their caches.
//! - `discovery/`: service discovery and failure detection.
//! - `auth/`: authorization, and the table of reserved keys.
//!
//! **Must not know**: protobuf, clocks, sockets. Times are passed in as milliseconds.

mod auth;
mod discovery;
pub mod file;
mod lock;
mod session_clock;
#[cfg(test)]
mod tests;
pub mod txn;

pub use auth::access::{APPLICATIONS, ErrorCode, Principal, RequiredAccess};
pub use auth::authorize::{AuthAction, DenialReason, ResourcePolicy, check_access, check_roles};
pub use auth::identity::{
    ClientCertificate, RECORDS_HEADER, REVOKED_PREFIX, UserDeletion, UserId, is_record,
};
pub use auth::patterns::{APPLICATION_ROOTS, covering_patterns, matches_pattern, pattern_prefix};
pub use auth::permission_keys::{
    governing_range, key_of_file, keys_below_file, keys_of_lock, keys_of_service, keys_of_sessions,
};
pub use auth::reserved_keys::{
    AffectedReserved, KEYRING, KeyOwner, ReservedOverlap, affected_reserved, is_job_range,
    is_reserved, reserved_overlap, split_around_keyring,
};
pub use auth::reserved_keys::{
    CONSOLE_SESSIONS, CONSUL_KEYS, CONSUL_META, CONSUL_SESSIONS, S3_ACCESS, S3_BUCKETS,
    S3_IMAGES_BUCKET, S3_SECRET, S3_USERS, covers_secret, is_secret,
};
pub use auth::workers::{
    JOINS, VolumeWrite, WORKER_ROLE, is_worker_txn, worker_name, worker_role_grants, worker_user,
    written_volumes,
};
pub use discovery::heartbeats::{HeartbeatMonitor, LivenessChange, Suspicion};
pub use discovery::instance::{
    CHECK_TIMED_OUT, HealthReport, HealthTracker, InstanceAction, InstanceRecord, InstanceRole,
    LEADER_LOCKS, META_TAG, RELAY_TAG, SERVICES, SILENCES, ServiceMode, WARNING_PREFIX,
    handover_key, instance_key, leader_lock_name, report_key, silence_key,
};
pub use discovery::phi_accrual::{PhiDetector, PhiOptions};
pub use discovery::registry::{
    Instance, RegisterError, can_stop_yielding, check_handover, check_service_name, find_successor,
    handover_blocker, read_instances, register,
};
pub use lock::acquire::{AcquireKind, AcquireStep, Acquisition};
pub use lock::claim::{LockClaim, SessionRecord};
pub use lock::deadlock::{WaitEdge, find_cycle};
pub use lock::election::{
    CANDIDATES, CampaignAction, Candidate, CandidateRecord, best_candidate, campaign_action,
    candidate_key, candidates_prefix, parse_leadership_result, preempting_candidate,
    read_candidates, take_leadership,
};
pub use lock::queue::{
    Contender, QueueStatus, delaying_guards, holders, is_ahead, is_contender, is_free,
    next_scan_key, queue_key, queue_prefix, queue_status, read_queue, remove_idle_guards,
    would_hold,
};
pub use lock::sequencer::{BadSequencer, Mode, Sequencer};
pub use lock::token_tracker::Newest;
pub use lock::txns::{
    ACME_PAUSED, CONSOLE_ROUTE, EnqueueResult, JOB_LEADER_LOCK, JOB_PENDING_LOADS, JOB_RECORDS,
    JOB_TARGETS, JOBS, JOBS_CONFINED, JOBS_HEADER, MOMENT_COPY_COMMAND, QueueEntry, RELEASES,
    RESOURCE_GRANTS, RESOURCE_REQUESTS, ROUTES, SESSIONS, claim_key, enqueue, fence, fenced, leave,
    mark_held, parse_enqueue_result, parse_resource_request_id, resign, resource_request_id,
    resume, session_key, withdraw,
};
pub use session_clock::{DRIFT_MAX_PERCENT, SessionClock, SessionState};

use bytes::Bytes;
use synod_kv_state::KeyRange;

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
