//! Handles storage workers' calls on a member.

use crate::context::StoreContext;
use crate::metadata::keyspace::{
    self as keys, BlobRecord, KeyspaceError, KvPair, NodeRecord, WorkerState, WriteBatch,
};
use crate::replicas::peer_client::NODES_MAX;
use crate::workers::protocol::{TextPair, Welcome, WorkerCall, WorkerRequest};
use http::Uri;
use serde::Serialize;
use synod_kv_coordination::txn::{mod_revision_eq, single_key};
use synod_kv_coordination::{RequiredAccess, worker_user};
use synod_kv_state::AuthStore;

/// The maximum size of a worker's request, in bytes.
pub const WORKER_REQUEST_BYTES_MAX: usize = 4 << 10;
const NAME_BYTES_MAX: usize = 128;

/// The reason that a worker's call failed.
#[derive(Debug, PartialEq, Eq)]
pub enum WorkerCallError {
    /// Every member would refuse the call.
    Refused(String),
    /// Another member, or a later attempt, may succeed.
    Unavailable(String),
}

impl From<KeyspaceError> for WorkerCallError {
    fn from(e: KeyspaceError) -> WorkerCallError {
        WorkerCallError::Unavailable(e.to_string())
    }
}

type CallResult<T> = Result<T, WorkerCallError>;

fn refuse<T>(reason: String) -> CallResult<T> {
    Err(WorkerCallError::Refused(reason))
}

fn to_json(value: impl Serialize) -> CallResult<String> {
    serde_json::to_string(&value).map_err(|e| WorkerCallError::Unavailable(e.to_string()))
}

/// Checks that a name is safe as part of a key.
pub fn check_worker_name(name: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_plain) {
        return Ok(());
    }
    Err(format!(
        "the name of a storage worker must have 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores"
    ))
}

/// Returns whether the worker's user has lost permission to store objects.
pub(crate) fn is_revoked(worker: &WorkerState, users: &AuthStore) -> bool {
    let is_permitted = matches!(RequiredAccess::STORE_OBJECTS, RequiredAccess::Api(key, permission)
        if users.is_permitted(&worker.user, &single_key(key), permission));
    users.enabled && !worker.user.is_empty() && !is_permitted
}

/// Returns whether a worker may read the keys in `from..to`.
fn may_read(worker: &str, from: &[u8], to: &[u8]) -> bool {
    let prefixes = [keys::blobs(), keys::node(""), keys::worker(""), keys::repairs(worker)];
    let covers =
        |prefix: &Vec<u8>| from.starts_with(prefix) && to <= keys::prefix_end(prefix).as_slice();
    prefixes.iter().any(covers)
}

/// Handles a worker's request. `user` is its authenticated user, or empty in a cluster without users.
pub async fn handle(ctx: &StoreContext, user: &str, request: &[u8]) -> CallResult<String> {
    let WorkerRequest { worker, call } = serde_json::from_slice(request)
        .map_err(|e| WorkerCallError::Refused(format!("invalid request: {e}")))?;
    check_worker_name(&worker).map_err(WorkerCallError::Refused)?;
    if user.starts_with(&worker_user("")) && user != worker_user(&worker) {
        return refuse(format!(
            "the user {user:?} belongs to a worker that joined under a different name: use that name as --name"
        ));
    }
    ctx.keys.barrier().await?;
    if ctx.keys.is_member(&worker) {
        return refuse(format!(
            "{worker} is already the name of a cluster member: choose another --name"
        ));
    }
    let existing = ctx.worker_record(&worker).await?;
    let state = existing.as_ref().and_then(|(record, _)| record.worker.as_ref());
    let is_own = state.is_some_and(|state| state.user == user);
    let users = ctx.keys.users();
    let is_taken = |state: &&WorkerState| {
        !is_own && users.enabled && !state.user.is_empty() && !is_revoked(state, &users)
    };
    if let Some(state) = state.filter(is_taken) {
        return refuse(format!("the storage worker {worker} belongs to the user {:?}", state.user));
    }
    let draining = state.is_some_and(|state| state.draining);
    match call {
        WorkerCall::Join => to_json(welcome(ctx, &worker, user).await?),
        WorkerCall::Register { url, location } => {
            let state = Some(WorkerState { user: user.to_owned(), draining });
            let record = NodeRecord { url, lost: false, location, worker: state };
            to_json(register(ctx, &worker, existing, record).await?)
        }
        _ if !is_own => refuse(format!("the storage worker {worker} is not registered")),
        WorkerCall::Get { key }
            if may_read(&worker, key.as_bytes(), &keys::successor(key.as_bytes())) =>
        {
            to_json(ctx.keys.get(key.into_bytes()).await?.map(TextPair::from))
        }
        WorkerCall::Page { from, to, limit }
            if from < to && may_read(&worker, from.as_bytes(), to.as_bytes()) =>
        {
            let pairs = ctx.keys.page(from.into(), to.into(), limit.clamp(1, NODES_MAX)).await?;
            to_json(without_foreign_blobs(&worker, pairs))
        }
        WorkerCall::Acknowledge { key } if key.as_bytes().starts_with(&keys::repairs(&worker)) => {
            let deletes = vec![single_key(key)];
            to_json(ctx.keys.commit(WriteBatch { deletes, ..WriteBatch::default() }).await?)
        }
        WorkerCall::Adopt { blob } => to_json(ctx.adopt_for(&worker, blob).await?),
        WorkerCall::Get { .. } | WorkerCall::Page { .. } | WorkerCall::Acknowledge { .. } => {
            refuse("a storage worker is not allowed to access these keys".into())
        }
    }
}

/// Drops the records of blobs that the worker does not hold. Keeps the last record, which is the
/// cursor for the next page.
fn without_foreign_blobs(worker: &str, mut pairs: Vec<KvPair>) -> Vec<TextPair> {
    let last = pairs.pop();
    let blobs = keys::blobs();
    let is_foreign = |record: BlobRecord| record.nodes.iter().all(|node| node != worker);
    pairs
        .retain(|pair| !(pair.key.starts_with(&blobs) && keys::decode(pair).is_ok_and(is_foreign)));
    pairs.into_iter().chain(last).map(TextPair::from).collect()
}

async fn welcome(ctx: &StoreContext, worker: &str, user: &str) -> CallResult<Welcome> {
    let secret = ctx.peers.secret().await.map_err(WorkerCallError::Unavailable)?;
    let nodes = ctx.peers.records(keys::node("")).await?;
    let members = nodes.into_iter().map(|(name, _)| name).filter(|name| ctx.keys.is_member(name));
    Ok(Welcome {
        own_key: secret.worker_key(worker, user),
        read_key: secret.read_key(),
        members: members.collect(),
        state_created_ms: ctx.state_created_ms,
    })
}

/// Writes a worker's record once the worker is known to be reachable. Returns whether it has changed.
async fn register(
    ctx: &StoreContext,
    worker: &str,
    existing: Option<(NodeRecord, i64)>,
    record: NodeRecord,
) -> CallResult<bool> {
    let (old, revision) = existing.unzip();
    if old.as_ref() == Some(&record) {
        return Ok(false);
    }
    let is_address = record
        .url
        .parse::<Uri>()
        .is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")) && url.path() == "/");
    if !is_address || record.url.contains(['?', '#', '@']) {
        return refuse(format!("{:?} is not a URL such as https://HOST:PORT", record.url));
    }
    if old.is_none() && ctx.peers.records(keys::worker("")).await?.len() >= NODES_MAX {
        return refuse(format!("a cluster can have at most {NODES_MAX} storage workers"));
    }
    let status = ctx.peers.status_at(worker, &record, false).await.map_err(|e| {
        WorkerCallError::Unavailable(format!(
            "{} cannot reach the worker's storage address: {e}",
            ctx.name
        ))
    })?;
    if let Some(old) = old.filter(|old| old.url != record.url)
        && let Ok(other) = ctx.peers.status_at(worker, &old, false).await
        && other.started_ms != status.started_ms
    {
        return refuse(format!("another storage worker named {worker} runs at {}", old.url));
    }
    let mut change = WriteBatch::default();
    change.conditions.push(mod_revision_eq(keys::worker(worker), revision.unwrap_or(0)));
    change.put(keys::worker(worker), &record);
    if !ctx.keys.commit(change).await? {
        return Err(WorkerCallError::Unavailable(
            "the storage worker's registration was modified concurrently".into(),
        ));
    }
    tracing::info!(node = worker, url = record.url, "a storage worker has registered");
    Ok(true)
}

impl StoreContext {
    /// Reads a storage worker's record and its revision.
    pub async fn worker_record(
        &self,
        worker: &str,
    ) -> Result<Option<(NodeRecord, i64)>, KeyspaceError> {
        let pair = self.keys.get(keys::worker(worker)).await?;
        pair.map(|pair| Ok((keys::decode(&pair)?, pair.revision))).transpose()
    }
}
