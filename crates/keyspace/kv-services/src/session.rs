//! Sessions: a lease with a record, and a guard that outlives it by the
//! lock-delay.

use crate::access::{Principal, current_principal};
use crate::lease::{grant, random_id, renew_together, renewal_batch_delay, revoke};
use crate::{Error, ErrorCode, Keyspace, ResponseMeta, Result, unix_ms};
use bytes::Bytes;
use synod_kv_coordination::{SESSIONS, SessionRecord, keys_of_sessions, prefix_range, session_key};
use synod_kv_state::{
    Command, Error as StateError, KeyPermission, KeyRange, LEASE_TTL_MAX, PutRequest, RangeRequest,
};
use synod_tls::MEMBER_COMMON_NAME;

/// The default session TTL in seconds, as in Chubby.
const DEFAULT_TTL_S: i64 = 12;
/// Maximum lock-delay, in seconds.
const LOCK_DELAY_MAX_S: i64 = 3_600;
/// Maximum length of a name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// Picks lease IDs for a session and its guard so that the session's key sorts first. Both queue
/// keys have the same create revision, and etcd's client takes the first by name as an election's
/// leader.
fn session_and_guard() -> Result<(i64, i64)> {
    let a = random_id()?;
    let b = random_id()?;
    let a_is_first = format!("{a:x}") <= format!("{b:x}");
    Ok(if a_is_first { (a, b) } else { (b, a) })
}

/// Returns a session's record, using a read barrier if it is not found locally. Returns `None` for
/// a lease without a record.
pub(crate) async fn lookup(cell: &Keyspace, session: i64) -> Result<Option<SessionRecord>> {
    if let Some(record) = local_record(cell, session)? {
        return Ok(Some(record));
    }
    // The session may just have been opened through another member.
    cell.barrier().await?;
    if let Some(record) = local_record(cell, session)? {
        return Ok(Some(record));
    }
    let lease = cell.handle().published().lease(session)?;
    if lease.is_some() { Ok(None) } else { Err(Error::NoSession(session)) }
}

/// Returns a session's record from this member's state.
pub(crate) fn local_record(cell: &Keyspace, session: i64) -> Result<Option<SessionRecord>> {
    let range = KeyRange { key: session_key(session), end: Default::default() };
    let request = RangeRequest { range, ..RangeRequest::default() };
    let found = cell.handle().published().range(&request)??;
    // Only a key attached to the lease counts as its record.
    let record_kv = found.kvs.into_iter().find(|kv| kv.lease == session);
    Ok(record_kv.and_then(|kv| SessionRecord::decode(&kv.value)))
}

/// A request to open a session.
#[derive(Clone, Debug, Default)]
pub struct OpenRequest {
    /// The name chosen by the session's owner.
    pub name: String,
    /// The TTL in seconds, or 0 for the default.
    pub ttl_s: i64,
    /// The seconds for which the session's locks stay unavailable after it is lost.
    pub lock_delay_s: i64,
    /// The parent session that waits for this one to end, or 0.
    pub parent: i64,
}

/// A session that was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenedSession {
    /// The session ID.
    pub session: i64,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Opens a session for the caller.
pub async fn open(cell: &Keyspace, r: OpenRequest) -> Result<OpenedSession> {
    cell.delegate(Vec::new(), 0, open_inner(cell, r)).await
}

async fn open_inner(cell: &Keyspace, r: OpenRequest) -> Result<OpenedSession> {
    if r.ttl_s < 0 || !(0..=LOCK_DELAY_MAX_S).contains(&r.lock_delay_s) {
        return Err(Error::Invalid(format!(
            "ttl_s must not be negative, and lock_delay_s must be from 0 to {LOCK_DELAY_MAX_S}"
        )));
    }
    if r.name.len() > NAME_BYTES_MAX {
        let reason = format!("a session name must be at most {NAME_BYTES_MAX} bytes");
        return Err(Error::Invalid(reason));
    }
    let ttl = if r.ttl_s == 0 { DEFAULT_TTL_S } else { r.ttl_s };
    if ttl > LEASE_TTL_MAX - LOCK_DELAY_MAX_S {
        return Err(StateError::LeaseTtlTooLarge.into());
    }
    let guarded = r.lock_delay_s > 0;
    let (id, guard) = if guarded { session_and_guard()? } else { (0, 0) };
    let granted = grant(cell, id, ttl).await?;
    let mut record = SessionRecord {
        name: r.name,
        ttl_s: granted.ttl_s,
        lock_delay_s: r.lock_delay_s,
        guard: String::new(),
        parent: if r.parent == 0 { String::new() } else { format!("{:x}", r.parent) },
        opened_ms: unix_ms(),
        user: match current_principal() {
            Principal::Member => MEMBER_COMMON_NAME.into(),
            principal => principal.user().map(|name| &**name).unwrap_or_default().into(),
        },
        user_number: match current_principal() {
            Principal::User(id) => Some(id.number()),
            Principal::Anonymous | Principal::Guest | Principal::Member => None,
        },
    };
    if guarded {
        let guard = grant(cell, guard, granted.ttl_s + r.lock_delay_s).await?;
        record.guard = format!("{:x}", guard.id);
    }
    let session = granted.id;
    let value = record.encode();
    let key = session_key(session);
    let put = PutRequest { key, value, lease: session, ..PutRequest::default() };
    let (_, meta) = cell.commit(&Command::Put(put)).await?;
    Ok(OpenedSession { session, ttl_s: granted.ttl_s, meta })
}

/// A session's immutable attributes, cached between renewals.
#[derive(Clone, Copy, Debug)]
pub struct SessionAttrs {
    guard: i64,
    ttl_s: i64,
}

/// The answer to a renewal.
#[derive(Clone, Copy, Debug)]
pub struct RenewedSession {
    /// The attributes to pass to the next renewal, which saves a lookup.
    pub attrs: Option<SessionAttrs>,
    /// The new TTL in seconds, or 0 if the session has ended.
    pub ttl_s: i64,
    /// The response header, taken before the renewal.
    pub meta: ResponseMeta,
}

/// Renews a session of the caller's.
pub async fn keep_alive(
    cell: &Keyspace,
    session: i64,
    attrs: Option<SessionAttrs>,
) -> Result<RenewedSession> {
    // A session's owner never changes, so check it only once.
    let session_to_check = if attrs.is_none() { session } else { 0 };
    cell.delegate(Vec::new(), session_to_check, keep_alive_inner(cell, session, attrs)).await
}

async fn keep_alive_inner(
    cell: &Keyspace,
    session: i64,
    cached: Option<SessionAttrs>,
) -> Result<RenewedSession> {
    // Take the header before the renewal, so that it never reports a revision newer than was
    // observed.
    let meta = cell.current_meta();
    let found = match cached {
        Some(attrs) => Some(attrs),
        None => match lookup(cell, session).await {
            Ok(Some(r)) => Some(SessionAttrs { guard: r.guard(), ttl_s: r.ttl_s }),
            Ok(None) => Some(SessionAttrs { guard: 0, ttl_s: 0 }),
            Err(e) if e.kind() == ErrorCode::NotFound => None,
            Err(e) => return Err(e),
        },
    };
    let ttl_s = match found {
        Some(found) => renew(cell, session, found).await?,
        None => 0,
    };
    // Do not cache a lease without a record, because it may still get one.
    let attrs = found.filter(|attrs| ttl_s != 0 && attrs.ttl_s != 0);
    Ok(RenewedSession { attrs, ttl_s, meta })
}

/// Renews a session and its guard. Returns the granted TTL, or 0 if either is gone, since a session
/// cannot hold locks without its guard.
async fn renew(cell: &Keyspace, session: i64, attrs: SessionAttrs) -> Result<i64> {
    let max_delay = renewal_batch_delay(attrs.ttl_s);
    if attrs.guard == 0 {
        let [ttl] = renew_together(cell, [session], max_delay).await?;
        return Ok(ttl);
    }
    let [ttl, guarded] = renew_together(cell, [session, attrs.guard], max_delay).await?;
    Ok(if guarded == 0 { 0 } else { ttl })
}

/// Closes the caller's session and releases its locks.
pub async fn close(cell: &Keyspace, session: i64) -> Result<ResponseMeta> {
    cell.delegate(Vec::new(), session, close_inner(cell, session)).await
}

async fn close_inner(cell: &Keyspace, session: i64) -> Result<ResponseMeta> {
    let record = lookup(cell, session).await?;
    // This releases the locks without a lock-delay. Revoke the guard first, so that an interrupted
    // call can be retried.
    if let Some(guard) = record.map(|r| r.guard()).filter(|g| *g != 0) {
        match revoke(cell, guard).await {
            Err(e) if e.kind() != ErrorCode::NotFound => return Err(e),
            _ => {}
        }
    }
    revoke(cell, session).await.map_err(|e| e.or_no_session(session))
}

/// The current state of a session.
#[derive(Clone, Debug)]
pub struct SessionDetails {
    /// The session ID.
    pub session: i64,
    /// The record written when the session was opened.
    pub record: SessionRecord,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// The remaining TTL in milliseconds.
    pub remaining_ms: i64,
    /// The attached keys.
    pub keys: Vec<Bytes>,
}

/// Sessions, in the order of their keys.
#[derive(Clone, Debug)]
pub struct SessionList {
    pub sessions: Vec<SessionDetails>,
    /// Whether more sessions follow.
    pub has_more: bool,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Lists at most `limit` sessions (0 for all), starting after the session `after` (0 for the
/// beginning).
pub async fn list(cell: &Keyspace, limit: i64, after: i64) -> Result<SessionList> {
    let permissions = vec![(keys_of_sessions(), KeyPermission::Read)];
    cell.delegate(permissions, 0, list_inner(cell, limit, after)).await
}

async fn list_inner(cell: &Keyspace, limit: i64, after: i64) -> Result<SessionList> {
    if limit < 0 || after < 0 {
        return Err(Error::Invalid("`limit` and `after` must not be negative".into()));
    }
    cell.barrier().await?;
    let mut range = prefix_range(SESSIONS.as_bytes());
    if after != 0 {
        range.key = [&session_key(after)[..], &[0]].concat().into();
    }
    let page = RangeRequest { range, limit, ..RangeRequest::default() };
    let (found, meta) = cell.read(page).await?;
    let has_more = found.more;
    let published = cell.handle().published();
    let clock = cell.handle().lease_clock();
    let mut sessions = Vec::new();
    for kv in found.kvs {
        let Some(record) = SessionRecord::decode(&kv.value) else { continue };
        let Some(lease) = published.lease(kv.lease)? else { continue };
        if kv.key != session_key(kv.lease) {
            continue;
        }
        sessions.push(SessionDetails {
            session: kv.lease,
            record,
            ttl_s: lease.granted_ttl,
            remaining_ms: lease.expiry_clock.saturating_sub(clock) as i64,
            keys: lease.keys.into_iter().filter(|k| *k != kv.key).collect(),
        });
    }
    Ok(SessionList { sessions, has_more, meta })
}
