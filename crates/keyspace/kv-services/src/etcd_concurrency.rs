//! etcd-compatible locks and elections, where each contender has a queue key with any lease. The
//! key with the lowest create revision under the name is the owner, and each other contender waits
//! for its predecessor. An election's owner is the leader, and its key holds its value.

use crate::access::spawn;
use crate::delegation::{RequiredPermissions, ResponseReceiver};
use crate::lock::{acquire_permissions, check_not_reserved, read_permissions};
use crate::lock_queue::QueueTicket;
use crate::queue_reads::read;
use crate::{AbortOnDrop, Error, ErrorCode, Keyspace, ResponseMeta, Result, lease};
use bytes::Bytes;
use std::time::Duration;
use synod_kv_coordination::txn::{change_if, compare_eq, delete, put, single_key};
use synod_kv_coordination::{
    AcquireKind, LockClaim, QueueEntry, governing_range, holders, prefix_range, queue_prefix,
};
use synod_kv_state::{Command, CompareTarget, DeleteRequest, InvalidTxn, KeyPermission, KeyValue};
use tokio::sync::mpsc::Sender;

/// The TTL of the lease created for a call that has none.
const LEASE_TTL_S: i64 = 60;

const NO_LEADER: Error = Error::Etcd(ErrorCode::Unknown, "election: no leader");
const NOT_LEADER: Error = Error::Etcd(ErrorCode::Unknown, "election: not leader");

/// A leader's proof of leadership.
#[derive(Clone, Debug)]
pub struct LeaderKey {
    pub key: Bytes,
    /// The key's create revision.
    pub revision: i64,
    pub lease: i64,
}

/// Returns the permissions for writing a leader's key.
fn write_permissions(key: &Bytes) -> RequiredPermissions {
    vec![(governing_range(&single_key(key.clone())).into_owned(), KeyPermission::Write)]
}

/// Like [`Keyspace::delegate`], but reports denials with etcd's exact message.
async fn delegate<T>(
    cell: &Keyspace,
    required: RequiredPermissions,
    lease: i64,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let done = cell.delegate(required, lease, work).await;
    done.map_err(|e| if e.kind() == ErrorCode::PermissionDenied { Error::Denied } else { e })
}

/// Enters the queue under `name` with a value, as etcd clients do. Each lease has one entry.
async fn contend(cell: &Keyspace, name: &[u8], lease: i64, value: Bytes) -> Result<QueueTicket> {
    check_not_reserved(name)?;
    let mut session = lease;
    let mut own_lease = None;
    if session == 0 {
        session = lease::grant(cell, 0, LEASE_TTL_S).await?.id;
        let cell = cell.clone();
        own_lease = Some(AbortOnDrop(spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(LEASE_TTL_S as u64 / 3)).await;
                if !matches!(lease::renew(&cell, session).await, Ok(1..) | Err(_)) {
                    return;
                }
            }
        })));
    }
    let claim = LockClaim::default();
    let entry = QueueEntry { name: name.to_vec(), session, guard: 0, claim, value: Some(value) };
    let mut ticket = QueueTicket::enter(cell, entry, AcquireKind::Etcd).await?;
    ticket.own_lease = own_lease;
    Ok(ticket)
}

/// Waits for a lock and returns the key that holds it.
pub async fn lock(cell: &Keyspace, name: &[u8], lease: i64) -> Result<Bytes> {
    let lock = async {
        let mut ticket = contend(cell, name, lease, Bytes::new()).await?;
        ticket.wait_turn(true).await?;
        Ok(ticket.keep())
    };
    delegate(cell, acquire_permissions(name), lease, lock).await
}

/// Releases a lock by its key.
pub async fn unlock(cell: &Keyspace, key: &Bytes) -> Result<ResponseMeta> {
    if key.is_empty() {
        return Err(InvalidTxn::EmptyKey.into());
    }
    check_not_reserved(key)?;
    // Bypass `Keyspace::write`, because the key may belong to a reserved leader lock.
    let key = DeleteRequest { range: single_key(key.clone()), prev_kv: false };
    Ok(cell.commit(&Command::Delete(key)).await?.1)
}

/// Waits until the lease leads the election, with a value.
pub async fn campaign(cell: &Keyspace, name: &[u8], lease: i64, value: Bytes) -> Result<LeaderKey> {
    let campaign = async {
        let mut ticket = contend(cell, name, lease, value.clone()).await?;
        let revision = ticket.acquisition.token;
        let lease = ticket.acquisition.entry.session;
        if ticket.acquisition.existing.as_ref().is_some_and(|kv| kv.value != value) {
            let leader = LeaderKey { key: ticket.acquisition.entry.key(), revision, lease };
            set_value(cell, &leader, value).await?;
        }
        ticket.wait_turn(true).await?;
        Ok(LeaderKey { key: ticket.keep(), revision, lease })
    };
    delegate(cell, acquire_permissions(name), lease, campaign).await
}

/// Updates the leader's value.
pub async fn proclaim(cell: &Keyspace, leader: &LeaderKey, value: Bytes) -> Result<ResponseMeta> {
    let set = set_value(cell, leader, value);
    delegate(cell, write_permissions(&leader.key), leader.lease, set).await
}

async fn set_value(cell: &Keyspace, leader: &LeaderKey, value: Bytes) -> Result<ResponseMeta> {
    let LeaderKey { key, revision, lease } = leader;
    check_not_reserved(key)?;
    let leader_guard = vec![compare_eq(key.clone(), CompareTarget::Create(*revision))];
    let set = change_if(leader_guard, vec![put(key.clone(), value, *lease)]);
    let (result, meta) = cell.commit_txn(set).await?;
    if result.succeeded { Ok(meta) } else { Err(NOT_LEADER) }
}

/// Resigns leadership, if this key still holds it.
pub async fn resign(cell: &Keyspace, leader: &LeaderKey) -> Result<ResponseMeta> {
    check_not_reserved(&leader.key)?;
    let leader_guard = vec![compare_eq(leader.key.clone(), CompareTarget::Create(leader.revision))];
    let txn = change_if(leader_guard, vec![delete(single_key(leader.key.clone()))]);
    let (_, meta) = delegate(cell, write_permissions(&leader.key), 0, cell.commit_txn(txn)).await?;
    Ok(meta)
}

/// Returns the leader's key-value pair.
pub async fn leader(cell: &Keyspace, name: &[u8]) -> Result<(KeyValue, ResponseMeta)> {
    let (head, meta) = delegate(cell, read_permissions(name), 0, head(cell, name)).await?;
    Ok((head.ok_or(NO_LEADER)?, meta))
}

/// Returns the head of the queue under `name`.
async fn head(cell: &Keyspace, name: &[u8]) -> Result<(Option<KeyValue>, ResponseMeta)> {
    check_not_reserved(name)?;
    cell.handle().barrier().await?;
    let (queue, revision) = read(cell, name).await?;
    let first = holders(&queue).next().map(|c| c.kv.clone());
    Ok((first, cell.response_meta(revision, cell.handle().term())))
}

/// Streams the leader's key-value pair, initially and after each change.
pub fn observe(cell: &Keyspace, name: Bytes) -> ResponseReceiver<(KeyValue, ResponseMeta)> {
    let permissions = read_permissions(&name);
    cell.delegate_stream(permissions, 0, |cell, tx| async move {
        stream_leaders(&cell, &name, &tx).await
    })
}

async fn stream_leaders(
    cell: &Keyspace,
    name: &[u8],
    tx: &Sender<Result<(KeyValue, ResponseMeta)>>,
) -> Result<()> {
    let mut last_revision = 0;
    loop {
        let (head, meta) = head(cell, name).await?;
        if let Some(kv) = head.filter(|kv| kv.mod_revision != last_revision) {
            last_revision = kv.mod_revision;
            if tx.send(Ok((kv, meta))).await.is_err() {
                return Ok(());
            }
        }
        let next = meta.revision + 1;
        tokio::select! {
            _ = cell.wait_for_change(prefix_range(&queue_prefix(name)), next, false) => {}
            () = tx.closed() => return Ok(()),
        }
    }
}
