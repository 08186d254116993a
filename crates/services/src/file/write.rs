//! Executes file writes and deletes.

use super::node_path;
use crate::access::spawn;
use crate::delegation::Needs;
use crate::lock::to_see;
use crate::sealing::{State, is_sealed};
use crate::{Error, Keyspace, Kind, Result, Stamp, lease, session};
use bytes::Bytes;
use std::time::Duration;
use synod_coord::file::{CONTENTS_BYTES_MAX, Change, Expect, FilePath, Need, Object, Refused};
use synod_coord::file::{Node, Write, Writer};
use synod_coord::{Sequencer, key_of_file};
use synod_mvcc::{KeyRange, RangeRequest, Right};
use tokio::time::Instant;

/// The default timeout for unresponsive caches. It exceeds the default session TTL, so a dead
/// client cannot fail a write.
const WAIT_MS: u64 = 15_000;
/// The maximum timeout that a client may request.
const WAIT_MS_MAX: u64 = 60_000;
/// The seconds by which marks outlive the timeout.
const MARKS_MORE_S: i64 = 5;

/// The lease of a write's marks, revoked on drop.
struct Marks {
    cell: Keyspace,
    lease: i64,
}

impl Drop for Marks {
    fn drop(&mut self) {
        let (cell, id) = (self.cell.clone(), self.lease);
        if id == 0 {
            return;
        }
        spawn(async move {
            // If this fails, the lease expires shortly anyway.
            if let Err(e) = lease::revoke(&cell, id).await {
                tracing::debug!(error = %e, "ending the marks of a write failed");
            }
        });
    }
}

/// The result of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// The new content generation.
    pub generation: i64,
    /// Whether the node was created or deleted.
    pub names_changed: bool,
    /// The response header.
    pub at: Stamp,
}

fn wait(ms: u64) -> Result<Duration> {
    match ms {
        0 => Ok(Duration::from_millis(WAIT_MS)),
        ms if ms > WAIT_MS_MAX => Err(Error::Invalid(format!("wait_ms is at most {WAIT_MS_MAX}"))),
        ms => Ok(Duration::from_millis(ms)),
    }
}

/// Returns the permissions for writing a file, including read access to the sequencer's lock.
fn to_write(path: &FilePath, sequencer: Option<&Sequencer>) -> Needs {
    let mut needs = vec![(key_of_file(path), Right::Write)];
    needs.extend(sequencer.into_iter().flat_map(|s| to_see(&s.name)));
    needs
}

async fn check_mode(cell: &Keyspace, sequencer: Option<&Sequencer>) -> Result<()> {
    match sequencer {
        Some(sequencer) => cell.check_mode(sequencer).await,
        None => Ok(()),
    }
}

/// A request to write a node's contents.
#[derive(Clone, Debug, Default)]
pub struct Set {
    /// The node's path.
    pub path: String,
    /// The contents.
    pub contents: Bytes,
    /// Seal the contents. A file that is secret stays so until it is deleted.
    pub secret: bool,
    /// The precondition.
    pub expect: Expect,
    /// The owning session for an ephemeral node, or 0.
    pub session: i64,
    /// If set, the write succeeds only while this sequencer is valid.
    pub sequencer: Option<Sequencer>,
    /// Whether to create missing ancestors.
    pub parents: bool,
    /// The timeout for cache invalidation in milliseconds, or 0 for the default.
    pub wait_ms: u64,
}

/// Writes a node's contents.
pub async fn set(cell: &Keyspace, r: Set) -> Result<Written> {
    let path = node_path(&r.path)?;
    let (needs, session) = (to_write(&path, r.sequencer.as_ref()), r.session);
    cell.delegate(needs, session, set_any(cell, path, r)).await
}

async fn set_any(cell: &Keyspace, path: FilePath, r: Set) -> Result<Written> {
    if r.contents.len() > CONTENTS_BYTES_MAX {
        let why = format!("contents have at most {CONTENTS_BYTES_MAX} bytes");
        return Err(Error::Invalid(why));
    }
    check_mode(cell, r.sequencer.as_ref()).await?;
    let until = Instant::now() + wait(r.wait_ms)?;
    let contents = stored_contents(cell, &path, &r).await?;
    // An expected generation implies that the node and its ancestors exist.
    if r.parents && !matches!(r.expect, Expect::Generation(_)) {
        if r.session != 0 {
            // Do not create ancestors for an expired session.
            session::known(cell, r.session).await?;
        }
        make_parents(cell, &path, r.sequencer.as_ref(), until).await?;
    }
    let Set { expect, session, sequencer, .. } = r;
    let write = Write { path, change: Change::Set(contents), expect, session, sequencer };
    write_file(cell, write, until).await
}

/// Returns the contents as they are stored: sealed, if the file is or becomes secret.
async fn stored_contents(cell: &Keyspace, path: &FilePath, r: &Set) -> Result<Bytes> {
    // Contents that look sealed are sealed, or a read would try to open them.
    let mut secret = r.secret || is_sealed(&r.contents);
    if secret || cell.sealer().state() != State::NoKey {
        // Another member may have made the file secret or sealed the cluster.
        cell.barrier().await?;
        let (found, _) = cell.read_one(path.key()).await?;
        secret |= found.is_some_and(|kv| Node::decode(&kv).is_ok_and(|n| is_sealed(&n.contents)));
    }
    if !secret {
        return Ok(r.contents.clone());
    }
    if matches!(cell.sealer().state(), State::NoKey | State::Unsealed) {
        let why = "a secret file needs a sealed cluster: see `synod secrets`; nothing was written";
        return Err(Error::Precondition(why.into()));
    }
    cell.sealer().seal(&path.key(), &r.contents)
}

/// A request to delete a node.
#[derive(Clone, Debug, Default)]
pub struct Delete {
    /// The node's path.
    pub path: String,
    /// The precondition.
    pub expect: Expect,
    /// If set, the delete succeeds only while this sequencer is valid.
    pub sequencer: Option<Sequencer>,
    /// The timeout for cache invalidation in milliseconds, or 0 for the default.
    pub wait_ms: u64,
}

/// Deletes a node without children.
pub async fn delete(cell: &Keyspace, r: Delete) -> Result<Written> {
    let path = node_path(&r.path)?;
    let needs = to_write(&path, r.sequencer.as_ref());
    let delete = async {
        let until = Instant::now() + wait(r.wait_ms)?;
        check_mode(cell, r.sequencer.as_ref()).await?;
        let Delete { expect, sequencer, .. } = r;
        let write = Write { path, change: Change::Delete, expect, session: 0, sequencer };
        write_file(cell, write, until).await
    };
    cell.delegate(needs, 0, delete).await
}

/// Creates the missing ancestors of a path, top down. Each creation is fenced by `sequencer`, if
/// given.
async fn make_parents(
    cell: &Keyspace,
    path: &FilePath,
    sequencer: Option<&Sequencer>,
    until: Instant,
) -> Result<()> {
    let above = std::iter::successors(path.parent(), FilePath::parent);
    let mut above: Vec<FilePath> = above.filter(|p| !p.is_root()).collect();
    above.reverse();
    for path in above {
        if is_key(cell, path.key()).await? {
            continue;
        }
        let (change, expect) = (Change::Set(Bytes::new()), Expect::Absent);
        let sequencer = sequencer.cloned();
        let write = Write { path, change, expect, session: 0, sequencer };
        match write_file(cell, write, until).await {
            Err(e) if e.kind() != Kind::AlreadyExists => return Err(e),
            _ => {}
        }
    }
    Ok(())
}

/// Returns whether the key exists on this member.
async fn is_key(cell: &Keyspace, key: Bytes) -> Result<bool> {
    let range = KeyRange { key, end: Bytes::new() };
    let one = RangeRequest { range, keys_only: true, ..RangeRequest::default() };
    Ok(!cell.read(one).await?.0.kvs.is_empty())
}

async fn write_file(cell: &Keyspace, write: Write, until: Instant) -> Result<Written> {
    let (path, session) = (write.path.clone(), write.session);
    let sequencer = write.sequencer.clone();
    let there = is_key(cell, path.key()).await?;
    let mut writer = Writer::new(write, there);
    let mut marks = Marks { cell: cell.clone(), lease: 0 };
    let mut at = cell.stamp_now();
    loop {
        match writer.need() {
            Need::Run(txn) => {
                let result;
                (result, at) = cell.run(txn).await.map_err(|e| e.over(session))?;
                writer.ran(&result, at.revision).ok_or_else(|| {
                    Error::Internal("a write was answered with something else".into())
                })?;
            }
            Need::Lease => {
                cell.file_metrics().waits.inc();
                let left = until.saturating_duration_since(Instant::now());
                let ttl = left.as_secs() as i64 + MARKS_MORE_S;
                marks.lease = lease::grant(cell, 0, ttl).await?.id;
                writer.leased(marks.lease);
            }
            Need::Quiet(objects) => {
                let quiet = tokio::time::timeout_at(until, quiet(cell, &objects)).await;
                let Ok(quiet) = quiet else {
                    cell.file_metrics().in_vain.inc();
                    return Err(in_vain(&path, registered(cell, &objects).await?));
                };
                quiet?;
                writer.quiet();
            }
            Need::Done { revision, names_changed } => {
                return Ok(Written { generation: revision, names_changed, at });
            }
            Need::Refused(Refused::Stale) => {
                let stale = sequencer.map(Error::Stale);
                return Err(
                    stale.unwrap_or_else(|| Error::Internal("no sequencer is stale".into()))
                );
            }
            Need::Refused(why) => return Err(refused(&path, &why)),
        }
    }
}

/// Waits until these objects have no registrations.
async fn quiet(cell: &Keyspace, objects: &[Object]) -> Result<()> {
    for object in objects {
        loop {
            let range = object.registrations();
            let some = RangeRequest {
                range: range.clone(),
                limit: 1,
                keys_only: true,
                ..RangeRequest::default()
            };
            let (found, at) = cell.read(some).await?;
            if found.kvs.is_empty() {
                break;
            }
            cell.changed(range, at.revision + 1, true).await;
        }
    }
    Ok(())
}

/// Returns the number of registrations for these objects, and one registered session.
async fn registered(cell: &Keyspace, objects: &[Object]) -> Result<(i64, i64)> {
    let (mut count, mut session) = (0, 0);
    for object in objects {
        let range = object.registrations();
        let all = RangeRequest { range, limit: 1, keys_only: true, ..RangeRequest::default() };
        let found = cell.read(all).await?.0;
        count += found.count;
        session = found.kvs.first().map_or(session, |kv| kv.lease);
    }
    Ok((count, session))
}

/// Creates the error for caches that did not release in time.
fn in_vain(path: &FilePath, (count, session): (i64, i64)) -> Error {
    let path = path.as_str();
    Error::TimedOut(format!(
        "caches that did not let go of {path:?} in time: {count} (session {session:x} is one); nothing \
         was written"
    ))
}

fn refused(path: &FilePath, why: &Refused) -> Error {
    let path = path.as_str();
    Error::Precondition(match why {
        Refused::Missing => return Error::Missing(format!("there is no node {path:?}")),
        Refused::Exists(generation) => {
            let why = format!("node {path:?} is there, and is of generation {generation}");
            return Error::Exists(why);
        }
        Refused::Generation(generation) => format!("node {path:?} is of generation {generation}"),
        Refused::NoParent => {
            format!("there is no node above {path:?}: make it first, or ask for parents")
        }
        Refused::EphemeralParent => {
            format!("the node above {path:?} ends with a session, and so has no children")
        }
        Refused::HasChildren => format!("node {path:?} has children"),
        Refused::OtherSession(0) => format!("node {path:?} ends with no session"),
        Refused::OtherSession(session) => {
            format!("node {path:?} ends with session {session:x}")
        }
        Refused::Stale => "the sequencer is stale".into(),
    })
}
