//! Machine resources for programs that do not run as jobs.
//!
//! A session's request is a key under [`RESOURCE_REQUESTS`], attached to the session. The job scheduler grants
//! it with a key under [`RESOURCE_GRANTS`], and deletes the grant only when the request is gone, so the
//! resources are not reassigned while the session holds them.

use crate::access::spawn;
use crate::delegation::RequiredPermissions;
use crate::lease::random_id;
use crate::lock::{check_owner, check_session};
use crate::{Error, Keyspace, ResponseMeta, Result, session, unix_ms};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::time::Duration;
use synod_jobs_placement::{GrantedReservation, ReservationRequest};
use synod_kv_coordination::txn::{change_if, compare_eq, delete, put};
use synod_kv_coordination::{
    RESOURCE_GRANTS, RESOURCE_REQUESTS, parse_resource_request_id, prefix_range,
    resource_request_id,
};
use synod_kv_state::{
    Compare, CompareTarget, KeyPermission, KeyRange, KeyValue, Op, OpResult, RangeRequest,
    TxnRequest,
};

fn request_permissions() -> RequiredPermissions {
    vec![(prefix_range(RESOURCE_REQUESTS.as_bytes()), KeyPermission::Write)]
}

fn read_permissions() -> RequiredPermissions {
    vec![(prefix_range(RESOURCE_REQUESTS.as_bytes()), KeyPermission::Read)]
}

fn key(prefix: &str, id: &str) -> KeyRange {
    KeyRange { key: format!("{prefix}{id}").into(), end: Bytes::new() }
}

fn decode<T: DeserializeOwned>(kv: &KeyValue) -> Option<T> {
    synod_facts::if_readable(&kv.value)
}

/// A request for resources.
#[derive(Clone, Debug, Default)]
pub struct AcquireRequest {
    /// The requesting session.
    pub session: i64,
    /// The client's number for this request, which lets a retry resume it, or 0.
    pub attempt: u64,
    /// The requested resources.
    pub request: ReservationRequest,
    /// The timeout in milliseconds, or 0 to wait indefinitely.
    pub wait_ms: u64,
}

/// A grant.
#[derive(Clone, Debug)]
pub struct AcquiredResources {
    /// The granted resources and their machine.
    pub grant: GrantedReservation,
    /// The fencing token.
    pub token: i64,
    /// The number for releasing the grant.
    pub attempt: u64,
    /// The grant's key.
    pub key: String,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Requests resources for the caller's session, and waits for the grant.
pub async fn acquire(cell: &Keyspace, r: AcquireRequest) -> Result<AcquiredResources> {
    let session = r.session;
    cell.delegate(request_permissions(), session, acquire_inner(cell, r)).await
}

async fn acquire_inner(cell: &Keyspace, mut r: AcquireRequest) -> Result<AcquiredResources> {
    check_session(r.session)?;
    check_owner(&r.request.owner)?;
    r.request.validate().map_err(Error::Invalid)?;
    let record = session::lookup(cell, r.session).await?.unwrap_or_default();
    if r.request.owner.is_empty() {
        r.request.owner = record.name;
    }
    r.request.requested_ms = unix_ms();
    if r.attempt == 0 {
        r.attempt = random_id()?.unsigned_abs();
    }
    let id = resource_request_id(r.session, r.attempt);
    let revision = write(cell, &id, r.session, &r.request).await?;
    // This guard withdraws the request even if the caller is cancelled.
    let mut guard = RequestGuard { cell, id, revision, is_granted: false };
    let granted = wait_for_grant(cell, &guard.id, r.session);
    let (grant, token, meta) = match r.wait_ms {
        0 => granted.await?,
        ms => match tokio::time::timeout(Duration::from_millis(ms), granted).await {
            Ok(done) => done?,
            Err(_) => {
                let reason = "no machine had enough free resources (see `synod job grants`)";
                return Err(Error::TimedOut(format!("{reason}; waited {ms} ms")));
            }
        },
    };
    guard.is_granted = true;
    let key = format!("{RESOURCE_GRANTS}{}", guard.id);
    Ok(AcquiredResources { grant, token, attempt: r.attempt, key, meta })
}

/// Writes the request, or resumes an identical earlier one. Returns the revision.
async fn write(
    cell: &Keyspace,
    id: &str,
    session: i64,
    request: &ReservationRequest,
) -> Result<i64> {
    let range = key(RESOURCE_REQUESTS, id);
    let mut last_seen: Option<KeyValue> = None;
    loop {
        let (value, modified) = match &last_seen {
            Some(kv)
                if decode::<ReservationRequest>(kv)
                    .is_some_and(|before| before.is_same(request)) =>
            {
                (kv.value.clone(), kv.mod_revision)
            }
            Some(_) => {
                let reason =
                    format!("the session has already used request ID {id} for a different request");
                return Err(Error::AlreadyExists(reason));
            }
            // Serializing plain fields cannot fail.
            None => (serde_json::to_vec(request).unwrap_or_default().into(), 0),
        };
        let lookup = RangeRequest { range: range.clone(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![compare_eq(range.key.clone(), CompareTarget::Mod(modified))],
            success: vec![put(range.key.clone(), value, session)],
            failure: vec![Op::Range(lookup)],
        };
        let (done, meta) = cell.commit_txn(txn).await.map_err(|e| e.or_no_session(session))?;
        if done.succeeded {
            return Ok(meta.revision);
        }
        last_seen = match done.responses.into_iter().next() {
            Some(OpResult::Range(found)) => found.kvs.into_iter().next(),
            _ => None,
        };
    }
}

/// Waits for the scheduler's grant.
async fn wait_for_grant(
    cell: &Keyspace,
    id: &str,
    session: i64,
) -> Result<(GrantedReservation, i64, ResponseMeta)> {
    let request_range = key(RESOURCE_REQUESTS, id);
    let held = key(RESOURCE_GRANTS, id);
    loop {
        let (request, meta) = cell.read_one(request_range.key.clone()).await?;
        let (found, _) = cell.read_one(held.key.clone()).await?;
        if request.is_none() {
            // Either the session ended or the request was released.
            session::lookup(cell, session).await?;
            return Err(Error::Unavailable("the request was released while it was pending".into()));
        }
        if let Some(kv) = found {
            let held = synod_facts::decode(&kv.key, &kv.value)?;
            return Ok((held, kv.create_revision, cell.current_meta()));
        }
        let next = meta.revision + 1;
        tokio::select! {
            result = cell.wait_for_change_or_sync(held.clone(), next, false) => result?,
            result = cell.wait_for_change_or_sync(request_range.clone(), next, true) => result?,
        }
    }
}

fn withdraw_txn(id: &str, compare: Vec<Compare>) -> TxnRequest {
    change_if(compare, vec![delete(key(RESOURCE_REQUESTS, id)), delete(key(RESOURCE_GRANTS, id))])
}

/// A guard that withdraws an ungranted request on drop, unless a later call has resumed it.
struct RequestGuard<'a> {
    cell: &'a Keyspace,
    id: String,
    revision: i64,
    is_granted: bool,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        if self.is_granted {
            return;
        }
        let unchanged =
            compare_eq(key(RESOURCE_REQUESTS, &self.id).key, CompareTarget::Mod(self.revision));
        let cell = self.cell.clone();
        let txn = withdraw_txn(&self.id, vec![unchanged]);
        spawn(async move {
            // If this fails, the request ends with its session.
            if let Err(e) = cell.commit_txn(txn).await {
                tracing::debug!(error = %e, "cannot withdraw a resource request");
            }
        });
    }
}

/// Releases a grant or cancels a pending request.
pub async fn release(cell: &Keyspace, session: i64, attempt: u64) -> Result<ResponseMeta> {
    let release = async {
        check_session(session)?;
        Ok(cell
            .commit_txn(withdraw_txn(&resource_request_id(session, attempt), Vec::new()))
            .await?
            .1)
    };
    cell.delegate(request_permissions(), session, release).await
}

/// A session's request and its grant.
#[derive(Clone, Debug)]
pub struct RequestInfo {
    pub session: i64,
    /// The request's number within the session.
    pub attempt: u64,
    /// The requested resources.
    pub request: ReservationRequest,
    /// The grant and its fencing token, if granted.
    pub grant: Option<(GrantedReservation, i64)>,
}

/// Lists all grants and pending requests.
pub async fn list(cell: &Keyspace) -> Result<(Vec<RequestInfo>, ResponseMeta)> {
    cell.delegate(read_permissions(), 0, list_inner(cell)).await
}

async fn list_inner(cell: &Keyspace) -> Result<(Vec<RequestInfo>, ResponseMeta)> {
    cell.barrier().await?;
    let prefix_request = |prefix: &str| RangeRequest {
        range: prefix_range(prefix.as_bytes()),
        ..RangeRequest::default()
    };
    let (requests, meta) = cell.read(prefix_request(RESOURCE_REQUESTS)).await?;
    let (grant, _) = cell.read(prefix_request(RESOURCE_GRANTS)).await?;
    let id = |kv: &KeyValue, prefix: &str| {
        let key = std::str::from_utf8(&kv.key).ok()?;
        key.strip_prefix(prefix).map(str::to_owned)
    };
    let info = |kv: &KeyValue| {
        let request_id = id(kv, RESOURCE_REQUESTS)?;
        let (session, attempt) = parse_resource_request_id(&request_id)?;
        let grant =
            grant.kvs.iter().find(|kv| id(kv, RESOURCE_GRANTS).as_ref() == Some(&request_id));
        let grant = grant.and_then(|kv| Some((decode(kv)?, kv.create_revision)));
        Some(RequestInfo { session, attempt, request: decode(kv)?, grant })
    };
    Ok((requests.kvs.iter().filter_map(info).collect(), meta))
}
