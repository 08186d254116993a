//! Machine resources for programs that do not run as jobs.
//!
//! A session's request is a key under [`ASKS`], attached to the session. The job scheduler grants
//! it with a key under [`HELD`], and deletes the grant only when the request is gone, so the
//! resources are not reassigned while the session holds them.

use crate::access::spawn;
use crate::delegation::Needs;
use crate::lease::random_id;
use crate::lock::{check_owner, check_session};
use crate::{Error, Keyspace, Result, Stamp, session, unix_ms};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::time::Duration;
use synod_coord::txn::{change_if, delete, is, put};
use synod_coord::{ASKS, HELD, ask_id, prefix_range, read_ask_id};
use synod_mvcc::{
    Compare, CompareTarget, KeyRange, KeyValue, Op, OpResult, RangeRequest, Right, TxnRequest,
};
use synod_schedule::{Ask, Held};

fn to_ask() -> Needs {
    vec![(prefix_range(ASKS.as_bytes()), Right::Write)]
}

fn to_see() -> Needs {
    vec![(prefix_range(ASKS.as_bytes()), Right::Read)]
}

fn key(prefix: &str, id: &str) -> KeyRange {
    KeyRange { key: format!("{prefix}{id}").into(), end: Bytes::new() }
}

fn decode<T: DeserializeOwned>(kv: &KeyValue) -> Option<T> {
    serde_json::from_slice(&kv.value).ok()
}

/// A request for resources.
#[derive(Clone, Debug, Default)]
pub struct Acquire {
    /// The requesting session.
    pub session: i64,
    /// The client's number for this request, which lets a retry resume it, or 0.
    pub attempt: u64,
    /// The requested resources.
    pub ask: Ask,
    /// The timeout in milliseconds, or 0 to wait indefinitely.
    pub wait_ms: u64,
}

/// A grant.
#[derive(Clone, Debug)]
pub struct Acquired {
    /// The granted resources and their machine.
    pub held: Held,
    /// The fencing token.
    pub token: i64,
    /// The number for releasing the grant.
    pub attempt: u64,
    /// The grant's key.
    pub key: String,
    /// The response header.
    pub at: Stamp,
}

/// Requests resources for the caller's session, and waits for the grant.
pub async fn acquire(cell: &Keyspace, r: Acquire) -> Result<Acquired> {
    let session = r.session;
    cell.delegate(to_ask(), session, acquire_any(cell, r)).await
}

async fn acquire_any(cell: &Keyspace, mut r: Acquire) -> Result<Acquired> {
    check_session(r.session)?;
    check_owner(&r.ask.owner)?;
    r.ask.check().map_err(Error::Invalid)?;
    let record = session::known(cell, r.session).await?.unwrap_or_default();
    if r.ask.owner.is_empty() {
        r.ask.owner = record.name;
    }
    r.ask.asked_ms = unix_ms();
    if r.attempt == 0 {
        r.attempt = random_id()?.unsigned_abs();
    }
    let id = ask_id(r.session, r.attempt);
    let revision = write(cell, &id, r.session, &r.ask).await?;
    // This guard withdraws the request even if the caller is cancelled.
    let mut asking = Asking { cell, id, revision, answered: false };
    let granted = granted(cell, &asking.id, r.session);
    let (held, token, at) = match r.wait_ms {
        0 => granted.await?,
        ms => match tokio::time::timeout(Duration::from_millis(ms), granted).await {
            Ok(done) => done?,
            Err(_) => {
                let why = "no machine had room for it (`synod job grants` says why)";
                return Err(Error::TimedOut(format!("{why}; waited {ms} ms")));
            }
        },
    };
    asking.answered = true;
    let key = format!("{HELD}{}", asking.id);
    Ok(Acquired { held, token, attempt: r.attempt, key, at })
}

/// Writes the request, or resumes an identical earlier one. Returns the revision.
async fn write(cell: &Keyspace, id: &str, session: i64, ask: &Ask) -> Result<i64> {
    let range = key(ASKS, id);
    let mut known: Option<KeyValue> = None;
    loop {
        let (value, modified) = match &known {
            Some(kv) if decode::<Ask>(kv).is_some_and(|before| before.is_same(ask)) => {
                (kv.value.clone(), kv.mod_revision)
            }
            Some(_) => {
                let why =
                    format!("the session has asked for something else by the same number: {id}");
                return Err(Error::Exists(why));
            }
            // Serializing plain fields cannot fail.
            None => (serde_json::to_vec(ask).unwrap_or_default().into(), 0),
        };
        let there = RangeRequest { range: range.clone(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![is(range.key.clone(), CompareTarget::Mod(modified))],
            success: vec![put(range.key.clone(), value, session)],
            failure: vec![Op::Range(there)],
        };
        let (done, at) = cell.run(txn).await.map_err(|e| e.over(session))?;
        if done.succeeded {
            return Ok(at.revision);
        }
        known = match done.responses.into_iter().next() {
            Some(OpResult::Range(found)) => found.kvs.into_iter().next(),
            _ => None,
        };
    }
}

/// Waits for the scheduler's grant.
async fn granted(cell: &Keyspace, id: &str, session: i64) -> Result<(Held, i64, Stamp)> {
    let (asked, held) = (key(ASKS, id), key(HELD, id));
    loop {
        let (ask, at) = cell.read_one(asked.key.clone()).await?;
        let (found, _) = cell.read_one(held.key.clone()).await?;
        if ask.is_none() {
            // Either the session ended or the request was released.
            session::known(cell, session).await?;
            return Err(Error::Unavailable("it was released while it was waited for".into()));
        }
        if let Some(kv) = found
            && let Some(held) = decode(&kv)
        {
            return Ok((held, kv.create_revision, cell.stamp_now()));
        }
        let next = at.revision + 1;
        tokio::select! {
            news = cell.news(held.clone(), next, false) => news?,
            news = cell.news(asked.clone(), next, true) => news?,
        }
    }
}

fn take_back(id: &str, compare: Vec<Compare>) -> TxnRequest {
    change_if(compare, vec![delete(key(ASKS, id)), delete(key(HELD, id))])
}

/// A guard that withdraws an ungranted request on drop, unless a later call has resumed it.
struct Asking<'a> {
    cell: &'a Keyspace,
    id: String,
    revision: i64,
    answered: bool,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if self.answered {
            return;
        }
        let same = is(key(ASKS, &self.id).key, CompareTarget::Mod(self.revision));
        let (cell, txn) = (self.cell.clone(), take_back(&self.id, vec![same]));
        spawn(async move {
            // If this fails, the request ends with its session.
            if let Err(e) = cell.run(txn).await {
                tracing::debug!(error = %e, "taking back what a program asked for failed");
            }
        });
    }
}

/// Releases a grant or cancels a pending request.
pub async fn release(cell: &Keyspace, session: i64, attempt: u64) -> Result<Stamp> {
    let release = async {
        check_session(session)?;
        Ok(cell.run(take_back(&ask_id(session, attempt), Vec::new())).await?.1)
    };
    cell.delegate(to_ask(), session, release).await
}

/// A session's request and its grant.
#[derive(Clone, Debug)]
pub struct Info {
    /// The session.
    pub session: i64,
    /// The request's number within the session.
    pub attempt: u64,
    /// The requested resources.
    pub ask: Ask,
    /// The grant and its fencing token, if granted.
    pub held: Option<(Held, i64)>,
}

/// Lists all grants and pending requests.
pub async fn list(cell: &Keyspace) -> Result<(Vec<Info>, Stamp)> {
    cell.delegate(to_see(), 0, list_any(cell)).await
}

async fn list_any(cell: &Keyspace) -> Result<(Vec<Info>, Stamp)> {
    cell.barrier().await?;
    let all = |prefix: &str| RangeRequest {
        range: prefix_range(prefix.as_bytes()),
        ..RangeRequest::default()
    };
    let (asks, at) = cell.read(all(ASKS)).await?;
    let (held, _) = cell.read(all(HELD)).await?;
    let id = |kv: &KeyValue, prefix: &str| {
        let key = std::str::from_utf8(&kv.key).ok()?;
        key.strip_prefix(prefix).map(str::to_owned)
    };
    let info = |kv: &KeyValue| {
        let own = id(kv, ASKS)?;
        let (session, attempt) = read_ask_id(&own)?;
        let held = held.kvs.iter().find(|kv| id(kv, HELD).as_ref() == Some(&own));
        let held = held.and_then(|kv| Some((decode(kv)?, kv.create_revision)));
        Some(Info { session, attempt, ask: decode(kv)?, held })
    };
    Ok((asks.kvs.iter().filter_map(info).collect(), at))
}
