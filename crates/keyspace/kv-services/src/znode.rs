//! ZooKeeper's tree and sessions, for use by the protocol layer.
//!
//! A session is a lease with a record. A connection that resumes the session rewrites the record,
//! and its writes carry that revision, which fences off late writes from earlier connections.
//!
//! **Permissions**: access to a path requires the same access to the placeholder key
//! `synod/zookeeper/PATH`.

use crate::access::{AuthAction, ResourcePolicy, allows, authorize_resource};
use crate::delegation::RequiredPermissions;
use crate::lease::{grant, random_id, renew_together, renewal_batch_delay, revoke};
use crate::{Error, ErrorCode, Keyspace, Result, unix_ms};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, mod_revision_eq, put, single_key};
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::{
    Acl, AuthId, Command, Compare, KeyPermission, KeyRange, KeyValue, NewZnode, Op, Outcome,
    PublishedState, RangeRequest, StoreError, StoredAcl, Znode, ZnodeOp, ZnodeResponse, ZnodeStat,
    ZnodeWrites, encode_ids, join_path, znode_acl_key, znode_children, znode_counts_key,
    znode_descendants, znode_ids_key, znode_key, znode_of_key, znode_range, znode_session_key,
    znode_stat,
};

/// The prefix of the placeholder keys on which users are granted permissions.
const PERMISSION_PREFIX: &str = "synod/zookeeper";
/// A session's TTL is its timeout plus `timeout / GRACE_DIVISOR`, because renewals are batched.
const GRACE_DIVISOR: u64 = 8;
/// Children are read in pages, because each key repeats the path of the parent.
const PAGE_PAIRS: usize = 256;
const PAGE_BYTES: usize = 256 << 10;

/// The secret with which a client proves that it owns a session.
pub type Password = [u8; 16];

/// A session on one connection.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    pub id: i64,
    /// The session timeout in milliseconds.
    pub timeout_ms: u32,
    /// The revision at which this connection attached to the session.
    attach_revision: i64,
}

impl Session {
    /// Returns whether a write to the session's record at `revision` means that another connection
    /// took over.
    pub fn is_taken_by(&self, revision: i64) -> bool {
        revision > self.attach_revision
    }

    /// Returns the interval at which to renew the lease while the client is active.
    pub fn renew_interval_ms(&self) -> u64 {
        u64::from(self.timeout_ms) / (2 * GRACE_DIVISOR)
    }
}

fn permission_for(path: &[u8], permission: KeyPermission) -> (KeyRange, KeyPermission) {
    (single_key([PERMISSION_PREFIX.as_bytes(), path].concat()), permission)
}

/// Returns the placeholder keys of all descendants of a znode.
fn descendants(path: &[u8]) -> KeyRange {
    let path = path.strip_suffix(b"/").unwrap_or(path);
    prefix_range(&[PERMISSION_PREFIX.as_bytes(), path, b"/"].concat())
}

/// Returns whether the caller may read a znode. Its ACL can only narrow what roles allow.
pub fn may_read(cell: &Keyspace, path: &[u8], acl_allows: bool) -> bool {
    let policy = if acl_allows { ResourcePolicy::Abstains } else { ResourcePolicy::Denies };
    let (range, permission) = permission_for(path, KeyPermission::Read);
    allows(&cell.users(), AuthAction::Keys(&range, permission), policy)
}

/// Returns whether the caller's current roles let it read every descendant of a znode.
pub fn may_read_below(cell: &Keyspace, path: &[u8]) -> bool {
    allows(
        &cell.users(),
        AuthAction::Keys(&descendants(path), KeyPermission::Read),
        ResourcePolicy::Abstains,
    )
}

/// Refuses and audits an operation on a znode that the caller's roles do not allow, or that `acl`
/// denies.
pub fn authorize(
    cell: &Keyspace,
    method: &dyn Display,
    path: &[u8],
    permission: KeyPermission,
    acl: ResourcePolicy,
) -> Result<()> {
    let users = cell.users();
    // This runs on every read, so skip building the key unless access can be denied.
    if !users.enabled && acl != ResourcePolicy::Denies {
        return Ok(());
    }
    let (range, permission) = permission_for(path, permission);
    authorize_resource(&users, method, path, AuthAction::Keys(&range, permission), acl)
}

/// Refuses and audits an operation unless the caller's roles let it read every descendant of a znode.
pub fn authorize_below(cell: &Keyspace, method: &dyn Display, path: &[u8]) -> Result<()> {
    let range = descendants(path);
    let action = AuthAction::Keys(&range, KeyPermission::Read);
    authorize_resource(&cell.users(), method, path, action, ResourcePolicy::Abstains)
}

/// Encodes a session's record: its timeout and the hash of its password.
fn record(timeout_ms: u32, password: &Password) -> Bytes {
    [&timeout_ms.to_be_bytes()[..], &Sha256::digest(password)[..]].concat().into()
}

/// Returns the put that stores a session's identities.
fn put_ids(session: i64, ids: &[AuthId]) -> Op {
    put(znode_ids_key(session), encode_ids(ids), session)
}

/// Opens a session with this timeout and these identities.
pub async fn open(cell: &Keyspace, timeout_ms: u32, ids: &[AuthId]) -> Result<(Session, Password)> {
    let opened = async {
        ensure_tree(cell).await?;
        let mut password = [0; 16];
        for half in password.chunks_mut(8) {
            // Each half has 63 random bits.
            half.copy_from_slice(&random_id()?.to_be_bytes());
        }
        let ms = u64::from(timeout_ms);
        let ttl_s = (ms + ms / GRACE_DIVISOR).div_ceil(1_000) as i64;
        let id = grant(cell, 0, ttl_s).await?.id;
        let key = znode_session_key(id);
        let value = record(timeout_ms, &password);
        let changes = vec![put(key, value, id), put_ids(id, ids)];
        let (_, meta) = cell.commit_txn(change_if(Vec::new(), changes)).await?;
        Ok((Session { id, timeout_ms, attach_revision: meta.revision }, password))
    };
    cell.delegate(RequiredPermissions::new(), 0, opened).await
}

/// Creates the tree for the first session.
async fn ensure_tree(cell: &Keyspace) -> Result<()> {
    let tree_exists = |cell: &Keyspace| -> Result<bool> {
        Ok(TreeView::current(cell).pair(znode_key(b"/"))?.is_some())
    };
    if tree_exists(cell)? {
        return Ok(());
    }
    cell.barrier().await?;
    if tree_exists(cell)? {
        return Ok(());
    }
    let empty_writes = ZnodeWrites { at_ms: unix_ms(), ..ZnodeWrites::default() };
    cell.commit(&Command::Znodes(empty_writes)).await.map(drop)
}

/// Returns the condition that a session's record was last written at `revision`.
fn record_unchanged_since(session: i64, revision: i64) -> Vec<Compare> {
    vec![mod_revision_eq(znode_session_key(session), revision)]
}

/// Resumes a session on a new connection. Returns `None` if it has ended or the password is wrong.
pub async fn resume(
    cell: &Keyspace,
    id: i64,
    password: &Password,
    ids: &[AuthId],
) -> Result<Option<Session>> {
    let resumed = async {
        cell.barrier().await?;
        loop {
            let key = znode_session_key(id);
            let found = TreeView::current(cell).pair(key.clone())?.filter(|kv| kv.lease == id);
            let Some(known) = found else { return Ok(None) };
            let timeout_ms = known.value.first_chunk().map_or(0, |ms| u32::from_be_bytes(*ms));
            if known.value != record(timeout_ms, password)
                || renew(cell, id, Duration::ZERO).await? == 0
            {
                return Ok(None);
            }
            let changes = vec![put(key, known.value, id), put_ids(id, ids)];
            match cell
                .commit_txn(change_if(record_unchanged_since(id, known.mod_revision), changes))
                .await
            {
                Ok((done, meta)) if done.succeeded => {
                    return Ok(Some(Session { id, timeout_ms, attach_revision: meta.revision }));
                }
                // Another connection resumed first. Retry, since the later connection wins.
                Ok(_) => {}
                Err(e) if e.kind() == ErrorCode::NotFound => return Ok(None),
                Err(e) => return Err(e),
            }
        }
    };
    cell.delegate(RequiredPermissions::new(), 0, resumed).await
}

/// Replaces the session's identities. Returns `false` if the session has ended or moved to another
/// connection.
pub async fn set_auth_ids(cell: &Keyspace, session: &Session, ids: &[AuthId]) -> Result<bool> {
    let unchanged = record_unchanged_since(session.id, session.attach_revision);
    let written = cell.commit_txn(change_if(unchanged, vec![put_ids(session.id, ids)]));
    Ok(cell.delegate(RequiredPermissions::new(), 0, written).await?.0.succeeded)
}

/// Renews the lease, with a batching delay of at most `max_delay`.
async fn renew(cell: &Keyspace, id: i64, max_delay: Duration) -> Result<i64> {
    let [ttl] = renew_together(cell, [id], max_delay).await?;
    Ok(ttl)
}

/// Renews a session after client activity, and returns whether it is still alive.
pub async fn keep_alive(cell: &Keyspace, session: &Session) -> Result<bool> {
    let max_delay = renewal_batch_delay(i64::from(session.timeout_ms / 1_000));
    let renewed = renew(cell, session.id, max_delay);
    Ok(cell.delegate(RequiredPermissions::new(), 0, renewed).await? != 0)
}

/// Returns whether this connection still owns the session, according to local state.
pub fn owns_session(cell: &Keyspace, session: &Session) -> Result<bool> {
    let found = TreeView::current(cell).pair(znode_session_key(session.id))?;
    Ok(found.is_some_and(|kv| kv.mod_revision == session.attach_revision))
}

/// Closes a session and deletes its ephemeral znodes. Returns the resulting revision.
pub async fn close(cell: &Keyspace, session: &Session) -> Result<i64> {
    Ok(cell.delegate(RequiredPermissions::new(), 0, revoke(cell, session.id)).await?.revision)
}

/// Commits these requests in one command. Fails with [`ErrorCode::NotFound`] if the session has ended or
/// moved to another connection.
pub async fn write(
    cell: &Keyspace,
    session: &Session,
    requests: Vec<Vec<ZnodeOp>>,
) -> Result<Vec<ZnodeResponse>> {
    let permissions = requests.iter().flatten().map(|op| match op {
        ZnodeOp::Create(NewZnode { path, .. })
        | ZnodeOp::Delete { path, .. }
        | ZnodeOp::Set { path, .. }
        | ZnodeOp::SetAcl { path, .. }
        | ZnodeOp::DeleteContainer { path } => permission_for(path, KeyPermission::Write),
        ZnodeOp::Check { path, .. } => permission_for(path, KeyPermission::Read),
    });
    let permissions = permissions.collect();
    let (session, session_revision) = (session.id, session.attach_revision);
    let writes = ZnodeWrites { session, session_revision, at_ms: unix_ms(), requests };
    let commit = async {
        match cell.commit(&Command::Znodes(writes)).await? {
            (Outcome::Znodes(responses), _) => Ok(responses),
            (other, _) => Err(Error::unexpected(&other)),
        }
    };
    cell.delegate(permissions, 0, commit).await
}

/// A znode.
#[derive(Clone, Debug)]
pub struct Node {
    pub stat: ZnodeStat,
    /// The znode's ACL.
    pub acl: Acl,
    pair: KeyValue,
}

impl Node {
    /// Returns the znode's data.
    pub fn data(&self) -> Option<Bytes> {
        Znode::decode(&self.pair.value).unwrap_or_default().data
    }
}

/// Returns a znode's ACL at a revision (0 for the latest), or `None` if it has always been open to
/// all.
fn stored_acl(
    published: &PublishedState<HostView>,
    path: &[u8],
    revision: i64,
) -> Result<Option<StoredAcl>> {
    let range = single_key(znode_acl_key(path));
    let found = published.range(&RangeRequest { range, revision, ..RangeRequest::default() })??;
    let stored = found.kvs.into_iter().next().map(|kv| StoredAcl::decode(kv.value));
    Ok(stored.transpose().map_err(StoreError::from)?)
}

/// Returns a znode's ACL as of a revision.
pub fn acl_at_revision(member: &MemberHandle, path: &[u8], revision: i64) -> Result<Acl> {
    Ok(stored_acl(&member.published(), path, revision)?.unwrap_or_default().acl)
}

/// A bounded list of children's names.
struct ChildNames {
    names: Vec<Bytes>,
    bytes: usize,
    count_max: usize,
    bytes_max: usize,
}

impl ChildNames {
    fn is_full(&self) -> bool {
        self.names.len() >= self.count_max || self.bytes > self.bytes_max
    }

    fn add(&mut self, pairs: &[KeyValue]) {
        for (_, name) in pairs.iter().filter_map(|kv| znode_of_key(&kv.key)) {
            if self.is_full() {
                return;
            }
            self.bytes += 4 + name.len();
            // A slice would keep the whole key in memory.
            self.names.push(Bytes::copy_from_slice(name));
        }
    }

    fn read(
        mut self,
        published: &PublishedState<HostView>,
        mut range: KeyRange,
    ) -> Result<Vec<Bytes>> {
        while !self.is_full() {
            let page = published.page(&range, PAGE_PAIRS, PAGE_BYTES)?;
            let Some(last) = page.last() else { break };
            range.key = [&last.key[..], b"\0"].concat().into();
            self.add(&page);
        }
        Ok(self.names)
    }
}

/// A point-in-time view of the tree on this member.
pub struct TreeView {
    cell: Keyspace,
    published: Arc<PublishedState<HostView>>,
}

impl TreeView {
    pub fn current(cell: &Keyspace) -> TreeView {
        TreeView { cell: cell.clone(), published: cell.handle().published() }
    }

    pub fn revision(&self) -> i64 {
        self.published.revision()
    }

    /// Returns the number of znodes.
    pub fn count(&self) -> Result<i64> {
        let request =
            RangeRequest { range: znode_range(), count_only: true, ..RangeRequest::default() };
        Ok(self.published.range(&request)??.count)
    }

    fn pair(&self, key: Bytes) -> Result<Option<KeyValue>> {
        let request = RangeRequest { range: single_key(key), ..RangeRequest::default() };
        Ok(self.published.range(&request)??.kvs.pop())
    }

    /// Returns the znode at `path`, if the caller may read it.
    pub async fn node(&self, path: &[u8]) -> Result<Option<Node>> {
        let read = || {
            let Some(pair) = self.pair(znode_key(path))? else { return Ok(None) };
            let counts = self.pair(znode_counts_key(path))?;
            let acl = stored_acl(&self.published, path, 0)?;
            let stat = znode_stat(&pair, counts.as_ref(), acl.as_ref());
            Ok(Some(Node { stat, acl: acl.unwrap_or_default().acl, pair }))
        };
        // This runs on every read, so skip the delegation's allocations unless access can be denied.
        if !self.cell.users().enabled {
            return read();
        }
        let required = vec![permission_for(path, KeyPermission::Read)];
        self.cell.delegate(required, 0, async { read() }).await
    }

    /// Returns the names of a znode's children. The list ends after `count_max` names, or with the
    /// name that takes it over `bytes_max`, counting four extra bytes per name.
    pub async fn children(
        &self,
        path: &[u8],
        count_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>> {
        let list = async {
            let range = znode_children(path);
            let request = RangeRequest { range, keys_only: true, ..RangeRequest::default() };
            let mut names = ChildNames { names: Vec::new(), bytes: 0, count_max, bytes_max };
            if let Some(inline_result) =
                self.published.range_if_cheap(&request, PAGE_PAIRS, PAGE_BYTES)?
            {
                names.add(&inline_result?.kvs);
                return Ok(names.names);
            }
            let published = self.published.clone();
            self.cell.run_blocking(move || names.read(&published, request.range)).await?
        };
        self.cell.delegate(vec![permission_for(path, KeyPermission::Read)], 0, list).await
    }

    /// Counts all descendants of a znode.
    pub async fn count_descendants(&self, path: &[u8]) -> Result<i64> {
        let count = async {
            let mut total = 0;
            for range in [znode_children(path), znode_descendants(path)] {
                let request = RangeRequest { range, count_only: true, ..RangeRequest::default() };
                total += self
                    .cell
                    .read_as(self.published.clone(), request, |found, _| found.count)
                    .await?;
            }
            Ok(total)
        };
        self.cell.delegate(vec![permission_for(path, KeyPermission::Read)], 0, count).await
    }

    /// Returns the paths of a session's ephemeral znodes that the caller's roles let it read.
    pub fn ephemerals(&self, session: &Session) -> Result<Vec<Bytes>> {
        let keys = self.published.lease(session.id)?.map(|lease| lease.keys).unwrap_or_default();
        let nodes = keys.iter().filter_map(|key| znode_of_key(key));
        let paths = nodes.map(|(parent, name)| join_path(parent, name));
        Ok(paths.filter(|path| may_read(&self.cell, path, true)).collect())
    }
}
