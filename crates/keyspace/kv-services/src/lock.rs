//! Locks with sequencers that prove ownership.

use crate::access::spawn;
use crate::delegation::RequiredPermissions;
use crate::lock_queue::QueueTicket;
use crate::queue_reads::read;
use crate::{Error, ErrorCode, Keyspace, ResponseMeta, Result, session, unix_ms};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_kv_coordination::{
    AcquireKind, AcquireStep, Contender, LockClaim, Mode, QueueEntry, QueueStatus, Sequencer,
    claim_key, delaying_guards, holders, is_reserved, keys_of_lock, leave, queue_key, queue_status,
    would_hold,
};
use synod_kv_state::{KeyPermission, KeyRange, KeyValue, TxnRequest};

/// Maximum length of a lock name, in bytes.
const NAME_BYTES_MAX: usize = 1_024;
/// Maximum length of an owner name, in bytes.
const OWNER_BYTES_MAX: usize = 256;

/// Maximum candidates whose claims are looked up.
const CLAIM_LOOKUPS_MAX: usize = 100;

/// Validates a lock name.
pub(crate) fn check_name(cell: &Keyspace, name: &[u8]) -> Result<()> {
    let range = KeyRange { key: Bytes::copy_from_slice(name), ..KeyRange::default() };
    if let Some(other) = crate::cells::route_range(cell, &range)? {
        let published = cell.handle().published();
        let other = published.cells().name(other);
        return Err(Error::Invalid(format!(
            "this name belongs to cell {other}, but locks and elections belong to cell main: \
             choose a name that does not begin with that cell's prefix"
        )));
    }
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        let reason = format!("a lock name must have 1 to {NAME_BYTES_MAX} bytes");
        return Err(Error::Invalid(reason));
    }
    check_not_reserved(name)
}

/// Rejects a lock name or queue key that is reserved for Synod.
pub(crate) fn check_not_reserved(name: &[u8]) -> Result<()> {
    if is_reserved(name) {
        Err(Error::Invalid("names below synod/ are reserved".into()))
    } else {
        Ok(())
    }
}

pub(crate) fn check_session(session: i64) -> Result<()> {
    match session {
        ..=0 => Err(Error::Invalid("a session is required: create one with Session/Open".into())),
        _ => Ok(()),
    }
}

pub(crate) fn check_owner(owner: &str) -> Result<()> {
    if owner.len() > OWNER_BYTES_MAX {
        Err(Error::Invalid(format!("the owner must be at most {OWNER_BYTES_MAX} bytes")))
    } else {
        Ok(())
    }
}

/// Returns the permissions for acquiring a lock.
pub(crate) fn acquire_permissions(name: &[u8]) -> RequiredPermissions {
    vec![(keys_of_lock(name), KeyPermission::Write)]
}

/// Returns the permissions for inspecting a lock.
pub(crate) fn read_permissions(name: &[u8]) -> RequiredPermissions {
    vec![(keys_of_lock(name), KeyPermission::Read)]
}

/// A request to acquire a lock.
#[derive(Clone, Debug, Default)]
pub struct AcquireRequest {
    /// The lock's name.
    pub name: Bytes,
    /// The acquiring session.
    pub session: i64,
    /// Exclusive or shared.
    pub mode: Mode,
    /// Whether to fail instead of waiting.
    pub try_only: bool,
    /// The timeout in milliseconds, or 0 to wait indefinitely.
    pub wait_ms: u64,
    /// The client's number for this acquisition, which lets a retry resume it, or 0.
    pub attempt: u64,
    /// A human-readable name. Defaults to the session's name.
    pub owner: String,
    /// For an election, the value to store in the key instead of the claim.
    pub value: Bytes,
}

/// A lock that was acquired.
#[derive(Clone, Debug)]
pub struct AcquiredLock {
    /// The proof of ownership.
    pub sequencer: Sequencer,
    /// The holder's key in the queue.
    pub key: Bytes,
    /// The response header.
    pub meta: ResponseMeta,
}

impl AcquiredLock {
    /// Keeps the granted queue entry and builds the response.
    pub(crate) fn from_ticket(cell: &Keyspace, ticket: QueueTicket) -> AcquiredLock {
        AcquiredLock {
            sequencer: ticket.acquisition.sequencer(),
            meta: cell.current_meta(),
            key: ticket.keep(),
        }
    }
}

/// Acquires a lock for one of the caller's sessions.
pub async fn acquire(cell: &Keyspace, r: AcquireRequest) -> Result<AcquiredLock> {
    let needs = acquire_permissions(&r.name);
    let session = r.session;
    cell.delegate(needs, session, acquire_inner(cell, r)).await
}

async fn acquire_inner(cell: &Keyspace, r: AcquireRequest) -> Result<AcquiredLock> {
    check_name(cell, &r.name)?;
    check_session(r.session)?;
    check_owner(&r.owner)?;
    let mode = r.mode;
    if mode == Mode::Shared && !r.value.is_empty() {
        let reason = "an election candidate (a request with a value) cannot use shared mode";
        return Err(Error::Invalid(reason.into()));
    }
    let record = session::lookup(cell, r.session).await?.unwrap_or_default();
    let owner = if r.owner.is_empty() { &record.name } else { &r.owner };
    let claim = LockClaim::new(mode, owner, unix_ms()).attempt(r.attempt);
    let value = (!r.value.is_empty()).then_some(r.value);
    let name = r.name.to_vec();
    let session = r.session;
    let guard = record.guard();
    if r.try_only {
        fail_if_held(cell, &name, session, mode).await?;
    }
    let entry = QueueEntry { name, session, guard, claim, value };
    let ticket = QueueTicket::enter(cell, entry, AcquireKind::Lock).await;
    let mut ticket = ticket.map_err(|e| e.or_no_session(session))?;
    if let Err(e) = wait_with_timeout(cell, &mut ticket, r.try_only, r.wait_ms).await {
        // Keep the entry if a retry can resume it, so that a client does not lose its position
        // because its member lost the quorum.
        if e.kind() == ErrorCode::Unavailable && r.attempt != 0 {
            ticket.acquisition.keep();
        }
        ticket.withdraw().await?;
        return Err(e);
    }
    let ticket = ticket.run().await?;
    if let Some(note) = ticket.acquisition.grant_time_txn(unix_ms()) {
        let cell = cell.clone();
        spawn(async move {
            if let Err(e) = cell.commit_txn(note).await {
                tracing::debug!(error = %e, "cannot record when a lock was acquired");
            }
        });
    }
    Ok(AcquiredLock::from_ticket(cell, ticket))
}

/// Fails a try-lock on a held lock without writing anything.
async fn fail_if_held(cell: &Keyspace, name: &[u8], session: i64, mode: Mode) -> Result<()> {
    cell.barrier().await?;
    let (queue, _) = read(cell, name).await?;
    // The session's entry may be from an earlier attempt of the same call.
    let session_key = queue_key(name, session);
    if queue.iter().any(|c| c.kv.key == session_key) || would_hold(&queue, mode) {
        return Ok(());
    }
    Err(Error::LockHeld(held_message(name, &queue)))
}

/// Waits for the lock until the requested timeout.
async fn wait_with_timeout(
    cell: &Keyspace,
    ticket: &mut QueueTicket,
    try_only: bool,
    wait_ms: u64,
) -> Result<()> {
    let session = ticket.acquisition.entry.session;
    let turn = async {
        match ticket.wait_turn(!try_only).await {
            Err(Error::Expired) => {
                // Either the session ended or another call withdrew the entry.
                session::lookup(cell, session).await?;
                Err(Error::Unavailable(
                    "another call removed this request from the lock's queue; try again".into(),
                ))
            }
            done => done,
        }
    };
    let timeout = match wait_ms {
        ms @ 1.. if !try_only => Duration::from_millis(ms),
        _ => Duration::MAX,
    };
    let in_time = tokio::time::timeout(timeout, turn).await.ok().transpose()?.is_some();
    if in_time && !matches!(ticket.acquisition.step, AcquireStep::Wait(..)) {
        return Ok(());
    }
    let name = &ticket.acquisition.entry.name;
    let reason = held_message(name, &read(cell, name).await?.0);
    Err(if in_time {
        Error::LockHeld(reason)
    } else {
        Error::TimedOut(format!("{reason}; waited {wait_ms} ms"))
    })
}

/// Releases the lock that a sequencer holds.
pub async fn release(cell: &Keyspace, s: &Sequencer) -> Result<ResponseMeta> {
    check_name(cell, &s.name)?;
    cell.delegate(acquire_permissions(&s.name), s.session, release_entry(cell, s, leave)).await
}

/// Releases a sequencer's queue entry with the transaction that `build_txn` builds.
pub(crate) async fn release_entry(
    cell: &Keyspace,
    s: &Sequencer,
    build_txn: fn(&QueueEntry, i64) -> TxnRequest,
) -> Result<ResponseMeta> {
    let record = session::lookup(cell, s.session).await;
    let guard = match record {
        Ok(record) => record.map_or(0, |r| r.guard()),
        Err(e) if e.kind() == ErrorCode::NotFound => return Err(Error::StaleSequencer(s.clone())),
        Err(e) => return Err(e),
    };
    let name = s.name.clone();
    let claim = LockClaim::default();
    // Treat it as a candidate's entry, so that any separate claim is deleted too.
    let value = Some(Bytes::new());
    let entry = QueueEntry { name, session: s.session, guard, claim, value };
    let (left, meta) = cell.commit_txn(build_txn(&entry, s.token)).await?;
    if left.succeeded { Ok(meta) } else { Err(Error::StaleSequencer(s.clone())) }
}

/// Returns whether a sequencer is valid.
pub async fn check(cell: &Keyspace, s: &Sequencer) -> Result<(bool, ResponseMeta)> {
    check_name(cell, &s.name)?;
    cell.delegate(read_permissions(&s.name), 0, check_inner(cell, s)).await
}

async fn check_inner(cell: &Keyspace, s: &Sequencer) -> Result<(bool, ResponseMeta)> {
    cell.barrier().await?;
    let (found, meta) = read_claim(cell, s).await?;
    let is_valid = match found {
        Some(claim) if claim.mode() != s.mode => false,
        // A granted lock is held as long as its key exists.
        Some(claim) if claim.held_ms > 0 => true,
        // The grant may not have been recorded yet.
        Some(_) => {
            let (queue, _) = read(cell, &s.name).await?;
            queue_status(&queue, &queue_key(&s.name, s.session), s.token) == QueueStatus::Holds
        }
        None => false,
    };
    Ok((is_valid, meta))
}

/// Returns the claim of a sequencer's queue entry, or `None` if the entry is gone or has not
/// reached this member.
pub(crate) async fn read_claim(
    cell: &Keyspace,
    s: &Sequencer,
) -> Result<(Option<LockClaim>, ResponseMeta)> {
    let (found, meta) = cell.read_one(queue_key(&s.name, s.session)).await?;
    let is_own = |kv: &KeyValue| kv.create_revision == s.token && kv.lease == s.session;
    let Some(kv) = found.filter(is_own) else { return Ok((None, meta)) };
    let claim = LockClaim::decode(&kv.value);
    let is_guard = claim.guards().is_some();
    let mut queue = [Contender { kv, claim }];
    read_claims(cell, &s.name, &mut queue).await?;
    let [Contender { claim, .. }] = queue;
    Ok(((!is_guard).then_some(claim), meta))
}

/// Loads candidates' claims, which are stored separately because their queue keys hold values.
pub(crate) async fn read_claims(
    cell: &Keyspace,
    name: &[u8],
    queue: &mut [Contender],
) -> Result<()> {
    let candidates = queue.iter_mut().filter(|c| c.claim.asked_ms == 0 && c.kv.lease != 0);
    for c in candidates.take(CLAIM_LOOKUPS_MAX) {
        let (found, _) = cell.read_one(claim_key(name, c.kv.lease)).await?;
        // Ignore a key that is not attached to the same session.
        let claim_kv = found.filter(|kv| kv.lease == c.kv.lease);
        c.claim = claim_kv.map_or_else(LockClaim::default, |kv| LockClaim::decode(&kv.value));
    }
    Ok(())
}

/// A description of a lock's queue.
#[derive(Clone, Debug)]
pub struct LockDescription {
    /// The exclusive holder or the shared holders.
    pub holders: Vec<Contender>,
    /// The waiting contenders.
    pub waiters: Vec<Contender>,
    /// The guards that enforce the lock-delay of lost sessions.
    pub delays: Vec<Contender>,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Returns a lock's holders and waiters.
pub async fn describe(cell: &Keyspace, name: &[u8]) -> Result<LockDescription> {
    cell.delegate(read_permissions(name), 0, describe_inner(cell, name)).await
}

async fn describe_inner(cell: &Keyspace, name: &[u8]) -> Result<LockDescription> {
    check_name(cell, name)?;
    cell.barrier().await?;
    let (queue, revision) = read(cell, name).await?;
    let mut queue = Arc::unwrap_or_clone(queue);
    read_claims(cell, name, &mut queue).await?;
    let holder_tokens: Vec<i64> = holders(&queue).map(|c| c.kv.create_revision).collect();
    let is_waiting = |c: &&Contender| {
        c.claim.guards().is_none() && !holder_tokens.contains(&c.kv.create_revision)
    };
    Ok(LockDescription {
        holders: holders(&queue).cloned().collect(),
        waiters: queue.iter().filter(is_waiting).cloned().collect(),
        delays: delaying_guards(&queue).cloned().collect(),
        meta: cell.response_meta(revision, cell.handle().term()),
    })
}

/// Explains why a lock is unavailable.
fn held_message(name: &[u8], queue: &[Contender]) -> String {
    let name = String::from_utf8_lossy(name);
    let first = holders(queue).next();
    match (first, delaying_guards(queue).next()) {
        (Some(c), _) if c.kv.lease == 0 => format!(
            "key {:?} holds lock {name:?} and has no lease, so it never expires",
            String::from_utf8_lossy(&c.kv.key)
        ),
        (Some(c), _) => {
            let owner = Some(owner(c)).filter(|o| !o.is_empty());
            let owner = owner.as_deref().unwrap_or("a client");
            let session = c.kv.lease;
            let token = c.kv.create_revision;
            format!("lock {name:?} is held by {owner} (session {session:x}, token {token})")
        }
        (None, Some(_)) => format!(
            "lock {name:?} is unavailable until the lock-delay of its expired holder has passed"
        ),
        (None, None) => {
            format!("lock {name:?} was held when requested, and has just been released")
        }
    }
}

/// Returns a contender's display name, from its claim or else from a candidate's value.
pub fn owner(c: &Contender) -> String {
    let value = std::str::from_utf8(&c.kv.value).unwrap_or_default();
    match c.claim.asked_ms {
        0 => value.chars().filter(|c| !c.is_control()).take(OWNER_BYTES_MAX).collect(),
        _ => c.claim.owner.clone(),
    }
}
