//! Sessions: a lease with a record, and a guard that outlives it by the
//! lock-delay.

use crate::access::{Who, who};
use crate::lease::{grant, patience, random_id, renew_together, revoke};
use crate::{Error, Keyspace, Kind, Result, Stamp, unix_ms};
use bytes::Bytes;
use synod_coord::{SESSIONS, SessionRecord, keys_of_sessions, prefix_range, session_key};
use synod_mvcc::{
    Command, Error as StateError, KeyRange, LEASE_TTL_MAX, PutRequest, RangeRequest, Right,
};
use synod_net::MEMBER;

/// The default session TTL in seconds, as in Chubby.
const TTL_S: i64 = 12;
/// Maximum lock-delay, in seconds.
const LOCK_DELAY_MAX_S: i64 = 3_600;
/// Maximum length of a name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// Picks lease IDs for a session and its guard so that the session's key sorts first. Both queue
/// keys have the same create revision, and etcd's client takes the first by name as an election's
/// leader.
fn session_and_guard() -> Result<(i64, i64)> {
    let (a, b) = (random_id()?, random_id()?);
    let a_is_first = format!("{a:x}") <= format!("{b:x}");
    Ok(if a_is_first { (a, b) } else { (b, a) })
}

/// Returns a session's record, using a read barrier if it is not found locally. Returns `None` for
/// a lease without a record.
pub(crate) async fn known(cell: &Keyspace, session: i64) -> Result<Option<SessionRecord>> {
    if let Some(record) = known_here(cell, session)? {
        return Ok(Some(record));
    }
    // The session may just have been opened through another member.
    cell.barrier().await?;
    if let Some(record) = known_here(cell, session)? {
        return Ok(Some(record));
    }
    let lease = cell.handle().published().lease(session)?;
    if lease.is_some() { Ok(None) } else { Err(Error::NoSession(session)) }
}

/// Returns a session's record from this member's state.
pub(crate) fn known_here(cell: &Keyspace, session: i64) -> Result<Option<SessionRecord>> {
    let range = KeyRange { key: session_key(session), end: Default::default() };
    let one = RangeRequest { range, ..RangeRequest::default() };
    let found = cell.handle().published().range(&one)??;
    // Only a key attached to the lease counts as its record.
    let own = found.kvs.into_iter().find(|kv| kv.lease == session);
    Ok(own.and_then(|kv| SessionRecord::decode(&kv.value)))
}

/// A request to open a session.
#[derive(Clone, Debug, Default)]
pub struct Open {
    /// The name chosen by the session's owner.
    pub name: String,
    /// The TTL in seconds, or 0 for the default.
    pub ttl_s: i64,
    /// The seconds for which the session's locks stay unavailable after it is lost.
    pub lock_delay_s: i64,
    /// The parent session that waits for this one to end, or 0.
    pub within: i64,
}

/// A session that was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// The session ID.
    pub session: i64,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// The response header.
    pub at: Stamp,
}

/// Opens a session for the caller.
pub async fn open(cell: &Keyspace, r: Open) -> Result<Opened> {
    cell.delegate(Vec::new(), 0, open_own(cell, r)).await
}

async fn open_own(cell: &Keyspace, r: Open) -> Result<Opened> {
    if r.ttl_s < 0 || !(0..=LOCK_DELAY_MAX_S).contains(&r.lock_delay_s) {
        return Err(Error::Invalid(format!(
            "ttl_s must not be negative, and lock_delay_s from 0 to {LOCK_DELAY_MAX_S}"
        )));
    }
    if r.name.len() > NAME_BYTES_MAX {
        let why = format!("a session's name has at most {NAME_BYTES_MAX} bytes");
        return Err(Error::Invalid(why));
    }
    let ttl = if r.ttl_s == 0 { TTL_S } else { r.ttl_s };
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
        within: if r.within == 0 { String::new() } else { format!("{:x}", r.within) },
        opened_ms: unix_ms(),
        user: match who() {
            Who::Member => MEMBER.into(),
            who => who.user().map(|name| &**name).unwrap_or_default().into(),
        },
        user_number: match who() {
            Who::User(id) => Some(id.number()),
            Who::Nobody | Who::Member => None,
        },
    };
    if guarded {
        let guard = grant(cell, guard, granted.ttl_s + r.lock_delay_s).await?;
        record.guard = format!("{:x}", guard.id);
    }
    let (session, value) = (granted.id, record.encode());
    let key = session_key(session);
    let put = PutRequest { key, value, lease: session, ..PutRequest::default() };
    let (_, at) = cell.agree(&Command::Put(put)).await?;
    Ok(Opened { session, ttl_s: granted.ttl_s, at })
}

/// A session's immutable attributes, cached between renewals.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    guard: i64,
    ttl_s: i64,
}

/// The answer to a renewal.
#[derive(Clone, Copy, Debug)]
pub struct Renewed {
    /// The attributes to pass to the next renewal, which saves a lookup.
    pub known: Option<Known>,
    /// The new TTL in seconds, or 0 if the session has ended.
    pub ttl_s: i64,
    /// The response header, taken before the renewal.
    pub at: Stamp,
}

/// Renews a session of the caller's.
pub async fn keep_alive(cell: &Keyspace, session: i64, known: Option<Known>) -> Result<Renewed> {
    // A session's owner never changes, so check it only once.
    let unknown = if known.is_none() { session } else { 0 };
    cell.delegate(Vec::new(), unknown, keep_own_alive(cell, session, known)).await
}

async fn keep_own_alive(cell: &Keyspace, session: i64, told: Option<Known>) -> Result<Renewed> {
    // Take the header before the renewal, so that it never reports a revision newer than was
    // observed.
    let at = cell.stamp_now();
    let found = match told {
        Some(known) => Some(known),
        None => match known(cell, session).await {
            Ok(Some(r)) => Some(Known { guard: r.guard(), ttl_s: r.ttl_s }),
            Ok(None) => Some(Known { guard: 0, ttl_s: 0 }),
            Err(e) if e.kind() == Kind::NotFound => None,
            Err(e) => return Err(e),
        },
    };
    let ttl_s = match found {
        Some(found) => renew(cell, session, found).await?,
        None => 0,
    };
    // Do not cache a lease without a record, because it may still get one.
    let known = found.filter(|known| ttl_s != 0 && known.ttl_s != 0);
    Ok(Renewed { known, ttl_s, at })
}

/// Renews a session and its guard. Returns the granted TTL, or 0 if either is gone, since a session
/// cannot hold locks without its guard.
async fn renew(cell: &Keyspace, session: i64, known: Known) -> Result<i64> {
    let patience = patience(known.ttl_s);
    if known.guard == 0 {
        let [ttl] = renew_together(cell, [session], patience).await?;
        return Ok(ttl);
    }
    let [ttl, guarded] = renew_together(cell, [session, known.guard], patience).await?;
    Ok(if guarded == 0 { 0 } else { ttl })
}

/// Closes the caller's session and releases its locks.
pub async fn close(cell: &Keyspace, session: i64) -> Result<Stamp> {
    cell.delegate(Vec::new(), session, close_own(cell, session)).await
}

async fn close_own(cell: &Keyspace, session: i64) -> Result<Stamp> {
    let record = known(cell, session).await?;
    // This releases the locks without a lock-delay. Revoke the guard first, so that an interrupted
    // call can be retried.
    if let Some(guard) = record.map(|r| r.guard()).filter(|g| *g != 0) {
        match revoke(cell, guard).await {
            Err(e) if e.kind() != Kind::NotFound => return Err(e),
            _ => {}
        }
    }
    revoke(cell, session).await.map_err(|e| e.over(session))
}

/// The current state of a session.
#[derive(Clone, Debug)]
pub struct Info {
    /// The session ID.
    pub session: i64,
    /// The record written when the session was opened.
    pub record: SessionRecord,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// The remaining TTL in milliseconds.
    pub left_ms: i64,
    /// The attached keys.
    pub keys: Vec<Bytes>,
}

/// Sessions, in the order of their keys.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The sessions.
    pub sessions: Vec<Info>,
    /// Whether more sessions follow.
    pub more: bool,
    /// The response header.
    pub at: Stamp,
}

/// Lists at most `limit` sessions (0 for all), starting after the session `after` (0 for the
/// beginning).
pub async fn list(cell: &Keyspace, limit: i64, after: i64) -> Result<Listed> {
    let needs = vec![(keys_of_sessions(), Right::Read)];
    cell.delegate(needs, 0, list_any(cell, limit, after)).await
}

async fn list_any(cell: &Keyspace, limit: i64, after: i64) -> Result<Listed> {
    if limit < 0 || after < 0 {
        return Err(Error::Invalid("neither limit nor after is negative".into()));
    }
    cell.barrier().await?;
    let mut range = prefix_range(SESSIONS.as_bytes());
    if after != 0 {
        range.key = [&session_key(after)[..], &[0]].concat().into();
    }
    let page = RangeRequest { range, limit, ..RangeRequest::default() };
    let (found, at) = cell.read(page).await?;
    let more = found.more;
    let published = cell.handle().published();
    let clock = cell.handle().lease_clock();
    let mut sessions = Vec::new();
    for kv in found.kvs {
        let Some(record) = SessionRecord::decode(&kv.value) else { continue };
        let Some(lease) = published.lease(kv.lease)? else { continue };
        if kv.key != session_key(kv.lease) {
            continue;
        }
        sessions.push(Info {
            session: kv.lease,
            record,
            ttl_s: lease.granted_ttl,
            left_ms: lease.expiry_clock.saturating_sub(clock) as i64,
            keys: lease.keys.into_iter().filter(|k| *k != kv.key).collect(),
        });
    }
    Ok(Listed { sessions, more, at })
}
