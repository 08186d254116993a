//! The small file service, which applies the rules of [`synod_coord::file`] to the keyspace.

mod caches;
mod events;
mod write;

pub use caches::{invalidations, release};
pub use events::{Event, events};
pub use write::{Delete, Set, Written, delete, set};

use crate::sealing::is_sealed;
use crate::{Error, Keyspace, Result, Stamp, readings};
use synod_base::crc32c;
use synod_coord::file::{
    Cached, Child, FilePath, LIST_MAX, Node, Object, look, looked, register, registered_keys,
};
use synod_coord::{holders, key_of_file, keys_below_file};
use synod_metrics::Counter;
use synod_mvcc::{RangeRequest, RangeResult, Right};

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
    pub in_vain: Counter,
}

/// Parses a path.
pub fn path(text: &str) -> Result<FilePath> {
    text.parse().map_err(|e| Error::Invalid(format!("{text:?} is {e}")))
}

/// Parses a path, rejecting the root.
pub fn node_path(text: &str) -> Result<FilePath> {
    let path = path(text)?;
    if path.is_root() {
        return Err(Error::Invalid("the root has no contents: a path is needed".into()));
    }
    Ok(path)
}

/// The result of reading an object.
struct Look {
    seen: Cached,
    /// The revision of the new cache registration, or 0.
    registered: i64,
    at: Stamp,
}

/// Reads an object, and registers `session` for it unless that is 0.
async fn look_at(cell: &Keyspace, object: &Object, session: i64) -> Result<Look> {
    if session == 0 {
        cell.barrier().await?;
        let (found, at) = cell.read(look(object)).await?;
        return Ok(Look { seen: whole(object, &found)?, registered: 0, at });
    }
    let registering = cell.run(register(object, session)).await;
    let (result, at) = registering.map_err(|e| e.over(session))?;
    let (registered, found) = registered_keys(result)
        .ok_or_else(|| Error::Internal("a registration was answered with something else".into()))?;
    let seen = whole(object, &found)?;
    let metrics = cell.file_metrics();
    if registered {
        metrics.registrations.inc()
    } else {
        metrics.uncached.inc()
    }
    Ok(Look { seen, registered: if registered { at.revision } else { 0 }, at })
}

/// Reads at most `limit` children after the name `after`, and returns whether more remain.
async fn look_at_page(
    cell: &Keyspace,
    children: &Object,
    limit: i64,
    after: &str,
) -> Result<(Look, bool)> {
    cell.barrier().await?;
    let mut page = RangeRequest { limit, ..look(children) };
    if !after.is_empty() {
        page.range.key = [&page.range.key[..], after.as_bytes(), &[0]].concat().into();
    }
    let (found, at) = cell.read(page).await?;
    let seen = looked(children, &found).map_err(|e| Error::Damaged(e.to_string()))?;
    Ok((Look { seen, registered: 0, at }, found.more))
}

fn whole(object: &Object, found: &RangeResult) -> Result<Cached> {
    if found.more {
        let path = object.path.as_str();
        return Err(Error::Exhausted(format!("{path:?} has more than {LIST_MAX} children")));
    }
    looked(object, found).map_err(|e| Error::Damaged(e.to_string()))
}

/// The result of reading a node.
#[derive(Clone, Debug)]
pub struct Got {
    /// The node, or `None` if it does not exist.
    pub node: Option<Node>,
    /// The fencing token of the node's lock if requested, or 0 if the lock is free.
    pub lock_generation: i64,
    /// The revision of the new cache registration, or 0.
    pub registered: i64,
    /// The response header.
    pub at: Stamp,
}

/// Reads a node. `cache_for` is the session that caches it, or 0.
pub async fn get(cell: &Keyspace, path: &str, cache_for: i64, with_lock: bool) -> Result<Got> {
    let path = node_path(path)?;
    let needs = vec![(key_of_file(&path), Right::Read)];
    let get = async {
        let object = Object::contents(path.clone());
        let Look { seen, registered, at } = look_at(cell, &object, cache_for).await?;
        let Cached::Node(mut node) = seen else {
            return Err(Error::Internal("no node was read".into()));
        };
        if let Some(node) = node.as_mut().filter(|node| is_sealed(&node.contents)) {
            node.contents = cell.sealer().open(&path.key(), &node.contents)?;
            node.checksum = crc32c(&node.contents);
        }
        let mut lock_generation = 0;
        if with_lock && node.is_some() {
            let (queue, _) = readings::read(cell, path.as_str().as_bytes()).await?;
            lock_generation = holders(&queue).next().map_or(0, |c| c.kv.create_revision);
        }
        Ok(Got { node, lock_generation, registered, at })
    };
    cell.delegate(needs, cache_for, get).await
}

/// A request to list a node's children.
#[derive(Clone, Debug, Default)]
pub struct Names {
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
pub struct Listed {
    /// The children.
    pub children: Vec<Child>,
    /// The revision of the new cache registration, or 0.
    pub registered: i64,
    /// Whether more children follow.
    pub more: bool,
    /// The response header.
    pub at: Stamp,
}

/// Lists the children of a node.
pub async fn list(cell: &Keyspace, r: Names) -> Result<Listed> {
    let path = path(&r.path)?;
    let needs = vec![(keys_below_file(&path), Right::Read)];
    let list = async {
        let is_page = r.limit != 0 || !r.after.is_empty();
        if r.limit < 0 || is_page && r.cache_for != 0 {
            let why = "limit is not negative, and a part of the names is not cached";
            return Err(Error::Invalid(why.into()));
        }
        let object = Object::children(path);
        let (Look { seen, registered, at }, more) = match is_page {
            true => look_at_page(cell, &object, r.limit, &r.after).await?,
            false => (look_at(cell, &object, r.cache_for).await?, false),
        };
        let Cached::Children(children) = seen else {
            return Err(Error::Internal("no names were read".into()));
        };
        Ok(Listed { children, registered, more, at })
    };
    cell.delegate(needs, r.cache_for, list).await
}
