//! The small file service, which applies the rules of [`synod_kv_coordination::file`] to the keyspace.

mod events;
mod invalidation;
mod quota;
mod write;

pub use events::{Event, events};
pub use invalidation::{invalidations, release};
pub use quota::{FileQuotas, QuotaCheck, QuotaLookup, directory_bytes};
pub use write::{DeleteFileRequest, SetRequest, WriteResponse, delete, set};

use crate::sealing::is_sealed;
use crate::{Error, Keyspace, ResponseMeta, Result, queue_reads};
use synod_base::crc32c;
use synod_kv_coordination::file::{
    CacheKey, CachedValue, Child, FilePath, LIST_MAX, Node, parse_read, parse_registration,
    read_request, register,
};
use synod_kv_coordination::{holders, key_of_file, keys_below_file};
use synod_kv_state::{KeyPermission, RangeRequest, RangeResult};
use synod_metrics::Counter;

/// This member's file metrics.
#[derive(Default)]
pub struct FileMetrics {
    /// Cache registrations created.
    pub registrations: Counter,
    /// Cache registrations requested but not granted.
    pub uncached: Counter,
    /// Invalidations sent to caches.
    pub invalidations: Counter,
    /// Writes that had to wait for caches.
    pub waits: Counter,
    /// Writes that timed out waiting for caches.
    pub wait_timeouts: Counter,
}

/// Parses a path.
pub fn path(text: &str) -> Result<FilePath> {
    text.parse().map_err(|e| Error::Invalid(format!("{text:?} is {e}")))
}

/// Parses a path, rejecting the root.
pub fn node_path(text: &str) -> Result<FilePath> {
    let path = path(text)?;
    if path.is_root() {
        return Err(Error::Invalid(
            "the root directory has no contents: specify a path below it".into(),
        ));
    }
    Ok(path)
}

/// The result of reading an object.
struct ObjectRead {
    value: CachedValue,
    /// The revision of the new cache registration, or 0.
    registered: i64,
    meta: ResponseMeta,
}

/// Reads an object, and registers `session` for it unless that is 0.
async fn read_object(cell: &Keyspace, object: &CacheKey, session: i64) -> Result<ObjectRead> {
    if session == 0 {
        cell.barrier().await?;
        let (found, meta) = cell.read(read_request(object)).await?;
        return Ok(ObjectRead { value: decode_complete(object, &found)?, registered: 0, meta });
    }
    let registering = cell.commit_txn(register(object, session)).await;
    let (result, meta) = registering.map_err(|e| e.or_no_session(session))?;
    let (registered, found) = parse_registration(result)
        .ok_or_else(|| Error::Internal("unexpected response to a cache registration".into()))?;
    let value = decode_complete(object, &found)?;
    let metrics = cell.file_metrics();
    if registered {
        metrics.registrations.inc()
    } else {
        metrics.uncached.inc()
    }
    Ok(ObjectRead { value, registered: if registered { meta.revision } else { 0 }, meta })
}

/// Reads at most `limit` children after the name `after`, and returns whether more remain.
async fn read_children_page(
    cell: &Keyspace,
    children: &CacheKey,
    limit: i64,
    after: &str,
) -> Result<(ObjectRead, bool)> {
    cell.barrier().await?;
    let mut page = RangeRequest { limit, ..read_request(children) };
    if !after.is_empty() {
        page.range.key = [&page.range.key[..], after.as_bytes(), &[0]].concat().into();
    }
    let (found, meta) = cell.read(page).await?;
    let value = parse_read(children, &found).map_err(|e| Error::Corrupt(e.to_string()))?;
    Ok((ObjectRead { value, registered: 0, meta }, found.more))
}

fn decode_complete(object: &CacheKey, found: &RangeResult) -> Result<CachedValue> {
    if found.more {
        let path = object.path.as_str();
        return Err(Error::Exhausted(format!("{path:?} has more than {LIST_MAX} children")));
    }
    parse_read(object, found).map_err(|e| Error::Corrupt(e.to_string()))
}

/// The result of reading a node.
#[derive(Clone, Debug)]
pub struct GetResponse {
    /// The node, or `None` if it does not exist.
    pub node: Option<Node>,
    /// The fencing token of the node's lock if requested, or 0 if the lock is free.
    pub lock_generation: i64,
    /// The revision of the new cache registration, or 0.
    pub registered: i64,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Reads a node. `cache_for` is the session that caches it, or 0.
pub async fn get(
    cell: &Keyspace,
    path: &str,
    cache_for: i64,
    with_lock: bool,
) -> Result<GetResponse> {
    let path = node_path(path)?;
    let permissions =
        cell.beyond_worker_scope(vec![(key_of_file(&path), KeyPermission::Read)]).await?;
    let get = async {
        let object = CacheKey::contents(path.clone());
        let ObjectRead { value, registered, meta } = read_object(cell, &object, cache_for).await?;
        let CachedValue::Node(mut node) = value else {
            return Err(Error::Internal("unexpected result of a read: expected a node".into()));
        };
        if let Some(node) = node.as_mut().filter(|node| is_sealed(&node.contents)) {
            node.contents = cell.sealer().open(&path.key(), &node.contents)?;
            node.checksum = crc32c(&node.contents);
        }
        let mut lock_generation = 0;
        if with_lock && node.is_some() {
            let (queue, _) = queue_reads::read(cell, path.as_str().as_bytes()).await?;
            lock_generation = holders(&queue).next().map_or(0, |c| c.kv.create_revision);
        }
        Ok(GetResponse { node, lock_generation, registered, meta })
    };
    cell.delegate(permissions, cache_for, get).await
}

/// A request to list a node's children.
#[derive(Clone, Debug, Default)]
pub struct ListRequest {
    /// The node's path, which is empty for the root.
    pub path: String,
    /// The session that caches them, or 0.
    pub cache_for: i64,
    /// Maximum number of children, or 0 for all.
    pub limit: i64,
    /// The name after which to start.
    pub after: String,
}

/// Children of a node, in the order of their names.
#[derive(Clone, Debug)]
pub struct ListResponse {
    pub children: Vec<Child>,
    /// The revision of the new cache registration, or 0.
    pub registered: i64,
    /// Whether more children follow.
    pub has_more: bool,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Lists the children of a node.
pub async fn list(cell: &Keyspace, r: ListRequest) -> Result<ListResponse> {
    let path = path(&r.path)?;
    let permissions = vec![(keys_below_file(&path), KeyPermission::Read)];
    let list = async {
        let is_page = r.limit != 0 || !r.after.is_empty();
        if r.limit < 0 || is_page && r.cache_for != 0 {
            let reason = "limit must not be negative, and a partial listing cannot be cached";
            return Err(Error::Invalid(reason.into()));
        }
        let object = CacheKey::children(path);
        let (ObjectRead { value, registered, meta }, more) = if is_page {
            read_children_page(cell, &object, r.limit, &r.after).await?
        } else {
            (read_object(cell, &object, r.cache_for).await?, false)
        };
        let CachedValue::Children(children) = value else {
            return Err(Error::Internal(
                "unexpected result of a read: expected a list of children".into(),
            ));
        };
        Ok(ListResponse { children, registered, has_more: more, meta })
    };
    cell.delegate(permissions, r.cache_for, list).await
}
