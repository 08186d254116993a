//! Executes file writes and deletes.

use super::node_path;
use crate::access::spawn;
use crate::delegation::RequiredPermissions;
use crate::lock::read_permissions;
use crate::sealing::{SealState, is_sealed};
use crate::{Error, ErrorCode, Keyspace, ResponseMeta, Result, audit, lease, session};
use bytes::Bytes;
use std::time::Duration;
use synod_facts::ErrorKind;
use synod_kv_coordination::file::{
    CONTENTS_BYTES_MAX, CacheKey, Expect, FileChange, FilePath, WriteRejection, WriteStep,
};
use synod_kv_coordination::file::{FileWrite, FileWriter, Node};
use synod_kv_coordination::{Sequencer, key_of_file};
use synod_kv_state::{KeyPermission, KeyRange, RangeRequest};
use tokio::time::Instant;

/// The default timeout for unresponsive caches. It exceeds the default session TTL, so a dead
/// client cannot fail a write.
const DEFAULT_WAIT_MS: u64 = 15_000;
/// The maximum timeout that a client may request.
const WAIT_MS_MAX: u64 = 60_000;
/// The seconds by which marks outlive the timeout.
const MARK_TTL_MARGIN_S: i64 = 5;

/// The lease of a write's marks, revoked on drop.
struct MarkLease {
    cell: Keyspace,
    lease: i64,
}

impl Drop for MarkLease {
    fn drop(&mut self) {
        let cell = self.cell.clone();
        let id = self.lease;
        if id == 0 {
            return;
        }
        spawn(async move {
            // If this fails, the lease expires shortly anyway.
            if let Err(e) = lease::revoke(&cell, id).await {
                tracing::debug!(error = %e, "cannot revoke the lease of a file write");
            }
        });
    }
}

/// The result of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteResponse {
    /// The new content generation.
    pub generation: i64,
    /// Whether the node was created or deleted.
    pub names_changed: bool,
    /// The response header.
    pub meta: ResponseMeta,
}

fn invalidation_timeout(ms: u64) -> Result<Duration> {
    match ms {
        0 => Ok(Duration::from_millis(DEFAULT_WAIT_MS)),
        ms if ms > WAIT_MS_MAX => {
            Err(Error::Invalid(format!("wait_ms must be at most {WAIT_MS_MAX}")))
        }
        ms => Ok(Duration::from_millis(ms)),
    }
}

/// Returns the permissions for writing a file, including read access to the sequencer's lock.
fn write_permissions(path: &FilePath, sequencer: Option<&Sequencer>) -> RequiredPermissions {
    let mut permissions = vec![(key_of_file(path), KeyPermission::Write)];
    permissions.extend(sequencer.into_iter().flat_map(|s| read_permissions(&s.name)));
    permissions
}

async fn check_mode(cell: &Keyspace, sequencer: Option<&Sequencer>) -> Result<()> {
    match sequencer {
        Some(sequencer) => cell.check_mode(sequencer).await,
        None => Ok(()),
    }
}

/// A request to write a node's contents.
#[derive(Clone, Debug, Default)]
pub struct SetRequest {
    /// The node's path.
    pub path: String,
    pub contents: Bytes,
    /// Whether to seal the contents. A secret file stays secret until it is deleted.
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
pub async fn set(cell: &Keyspace, r: SetRequest) -> Result<WriteResponse> {
    let path = node_path(&r.path)?;
    let permissions = write_permissions(&path, r.sequencer.as_ref());
    let session = r.session;
    cell.delegate(permissions, session, set_inner(cell, path, r)).await
}

async fn set_inner(cell: &Keyspace, path: FilePath, r: SetRequest) -> Result<WriteResponse> {
    if r.contents.len() > CONTENTS_BYTES_MAX {
        let reason = format!("the contents must be at most {CONTENTS_BYTES_MAX} bytes");
        return Err(Error::Invalid(reason));
    }
    check_mode(cell, r.sequencer.as_ref()).await?;
    let deadline = Instant::now() + invalidation_timeout(r.wait_ms)?;
    let contents = stored_contents(cell, &path, &r).await?;
    // An expected generation implies that the node and its ancestors exist.
    if r.parents && !matches!(r.expect, Expect::Generation(_)) {
        if r.session != 0 {
            // Do not create ancestors for an expired session.
            session::lookup(cell, r.session).await?;
        }
        make_parents(cell, &path, r.sequencer.as_ref(), deadline).await?;
    }
    let SetRequest { expect, session, sequencer, .. } = r;
    let write = FileWrite { path, change: FileChange::Set(contents), expect, session, sequencer };
    write_file(cell, write, deadline).await
}

/// Returns the contents as they are stored: sealed, if the file is or becomes secret.
async fn stored_contents(cell: &Keyspace, path: &FilePath, r: &SetRequest) -> Result<Bytes> {
    // Also seal contents that merely look sealed, because a read would try to decrypt them.
    let mut secret = r.secret || is_sealed(&r.contents);
    if secret || cell.sealer().state() != SealState::NoKey {
        // Another member may have made the file secret or sealed the cluster.
        cell.barrier().await?;
        let (found, _) = cell.read_one(path.key()).await?;
        secret |= found.is_some_and(|kv| Node::decode(&kv).is_ok_and(|n| is_sealed(&n.contents)));
    }
    if !secret {
        return Ok(r.contents.clone());
    }
    if matches!(cell.sealer().state(), SealState::NoKey | SealState::Unsealed) {
        let reason = "a secret file needs a sealed cluster (one that encrypts stored secrets), but this cluster is not sealed: see `synod admin secrets`; nothing was written";
        return Err(Error::precondition(ErrorKind::NotSealed, reason.into()));
    }
    cell.sealer().seal(&path.key(), &r.contents)
}

/// A request to delete a node.
#[derive(Clone, Debug, Default)]
pub struct DeleteFileRequest {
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
pub async fn delete(cell: &Keyspace, r: DeleteFileRequest) -> Result<WriteResponse> {
    let path = node_path(&r.path)?;
    let permissions = write_permissions(&path, r.sequencer.as_ref());
    let delete = async {
        let deadline = Instant::now() + invalidation_timeout(r.wait_ms)?;
        check_mode(cell, r.sequencer.as_ref()).await?;
        let DeleteFileRequest { expect, sequencer, .. } = r;
        let write = FileWrite { path, change: FileChange::Delete, expect, session: 0, sequencer };
        write_file(cell, write, deadline).await
    };
    cell.delegate(permissions, 0, delete).await
}

/// Creates the missing ancestors of a path, top down. Each creation is fenced by `sequencer`, if
/// given.
async fn make_parents(
    cell: &Keyspace,
    path: &FilePath,
    sequencer: Option<&Sequencer>,
    deadline: Instant,
) -> Result<()> {
    let ancestors = std::iter::successors(path.parent(), FilePath::parent);
    let mut ancestors: Vec<FilePath> = ancestors.filter(|p| !p.is_root()).collect();
    ancestors.reverse();
    for path in ancestors {
        if has_key(cell, path.key()).await? {
            continue;
        }
        let change = FileChange::Set(Bytes::new());
        let expect = Expect::Absent;
        let sequencer = sequencer.cloned();
        let write = FileWrite { path, change, expect, session: 0, sequencer };
        match write_file(cell, write, deadline).await {
            Err(e) if e.kind() != ErrorCode::AlreadyExists => return Err(e),
            _ => {}
        }
    }
    Ok(())
}

/// Returns whether the key exists on this member.
async fn has_key(cell: &Keyspace, key: Bytes) -> Result<bool> {
    let range = KeyRange { key, end: Bytes::new() };
    let request = RangeRequest { range, keys_only: true, ..RangeRequest::default() };
    Ok(!cell.read(request).await?.0.kvs.is_empty())
}

async fn write_file(cell: &Keyspace, write: FileWrite, deadline: Instant) -> Result<WriteResponse> {
    let _turn = super::quota::admit(cell, &write).await?;
    let path = write.path.clone();
    let session = write.session;
    let sequencer = write.sequencer.clone();
    let is_deletion = write.change == FileChange::Delete;
    let exists = has_key(cell, path.key()).await?;
    let mut writer = FileWriter::new(write, exists);
    let mut mark_lease = MarkLease { cell: cell.clone(), lease: 0 };
    let mut meta = cell.current_meta();
    loop {
        match writer.next_step() {
            WriteStep::Run(txn) => {
                let result;
                (result, meta) =
                    cell.commit_txn(txn).await.map_err(|e| e.or_no_session(session))?;
                writer
                    .on_txn_result(&result, meta.revision)
                    .ok_or_else(|| Error::Internal("unexpected response to a write".into()))?;
            }
            WriteStep::GrantLease => {
                cell.file_metrics().waits.inc();
                let remaining = deadline.saturating_duration_since(Instant::now());
                let ttl = remaining.as_secs() as i64 + MARK_TTL_MARGIN_S;
                mark_lease.lease = lease::grant(cell, 0, ttl).await?.id;
                writer.on_lease_granted(mark_lease.lease);
            }
            WriteStep::AwaitRelease(objects) => {
                let released =
                    tokio::time::timeout_at(deadline, wait_for_release(cell, &objects)).await;
                let Ok(released) = released else {
                    cell.file_metrics().wait_timeouts.inc();
                    return Err(invalidation_timeout_error(
                        &path,
                        count_registrations(cell, &objects).await?,
                    ));
                };
                released?;
                writer.on_released();
            }
            WriteStep::Done { revision, names_changed } => {
                audit::log_file_write(path.as_str(), is_deletion);
                return Ok(WriteResponse { generation: revision, names_changed, meta });
            }
            WriteStep::Rejected(WriteRejection::Stale) => {
                let stale = sequencer.map(Error::StaleSequencer);
                return Err(stale.unwrap_or_else(|| {
                    Error::Internal("a write without a sequencer was rejected as stale".into())
                }));
            }
            WriteStep::Rejected(reason) => return Err(rejection_error(&path, &reason)),
        }
    }
}

/// Waits until these objects have no registrations.
async fn wait_for_release(cell: &Keyspace, objects: &[CacheKey]) -> Result<()> {
    for object in objects {
        loop {
            let range = object.registrations();
            let request = RangeRequest {
                range: range.clone(),
                limit: 1,
                keys_only: true,
                ..RangeRequest::default()
            };
            let (found, meta) = cell.read(request).await?;
            if found.kvs.is_empty() {
                break;
            }
            cell.wait_for_change(range, meta.revision + 1, true).await;
        }
    }
    Ok(())
}

/// Returns the number of registrations for these objects, and one registered session.
async fn count_registrations(cell: &Keyspace, objects: &[CacheKey]) -> Result<(i64, i64)> {
    let mut count = 0;
    let mut session = 0;
    for object in objects {
        let range = object.registrations();
        let request = RangeRequest { range, limit: 1, keys_only: true, ..RangeRequest::default() };
        let found = cell.read(request).await?.0;
        count += found.count;
        session = found.kvs.first().map_or(session, |kv| kv.lease);
    }
    Ok((count, session))
}

/// Creates the error for caches that did not release in time.
fn invalidation_timeout_error(path: &FilePath, (count, session): (i64, i64)) -> Error {
    let path = path.as_str();
    Error::Specific(
        ErrorCode::DeadlineExceeded,
        ErrorKind::FileCached,
        format!(
            "{count} clients did not drop their cached copy of {path:?} in time (including session \
         {session:x}); nothing was written"
        ),
    )
}

fn rejection_error(path: &FilePath, reason: &WriteRejection) -> Error {
    let path = path.as_str();
    Error::Precondition(match reason {
        WriteRejection::Missing => {
            let reason = format!("there is no node {path:?}");
            return Error::Specific(ErrorCode::NotFound, ErrorKind::NoFile, reason);
        }
        WriteRejection::Exists(generation) => {
            let reason = format!("node {path:?} already exists, and is of generation {generation}");
            return Error::Specific(ErrorCode::AlreadyExists, ErrorKind::FileChanged, reason);
        }
        WriteRejection::Generation(generation) => {
            let reason = format!("node {path:?} is of generation {generation}");
            return Error::precondition(ErrorKind::FileChanged, reason);
        }
        WriteRejection::NoParent => {
            let reason =
                format!("there is no node above {path:?}: create it first, or ask for parents");
            return Error::precondition(ErrorKind::NoParent, reason);
        }
        WriteRejection::EphemeralParent => {
            format!("the parent of {path:?} is ephemeral and cannot have children")
        }
        WriteRejection::HasChildren => format!("node {path:?} has children"),
        WriteRejection::OtherSession(0) => format!("node {path:?} is not ephemeral"),
        WriteRejection::OtherSession(session) => {
            format!("node {path:?} is ephemeral and belongs to session {session:x}")
        }
        WriteRejection::Stale => {
            return Error::precondition(ErrorKind::StaleSequencer, "the sequencer is stale".into());
        }
    })
}
