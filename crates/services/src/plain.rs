//! etcd-compatible locks and elections, where each contender has a queue key with any lease. The
//! key with the lowest create revision under the name is the owner, and each other contender waits
//! for its predecessor. An election's owner is the leader, and its key holds its value.

use crate::access::spawn;
use crate::delegation::{Answers, Needs};
use crate::lock::{not_reserved, to_see, to_take};
use crate::queue::Taken;
use crate::readings::read;
use crate::{Error, Keyspace, Kind, Result, Stamp, Task, lease};
use bytes::Bytes;
use std::time::Duration;
use synod_coord::txn::{change_if, delete, is, one, put};
use synod_coord::{Claim, Place, Way, contenders, governing, holders, prefix_range};
use synod_mvcc::{Command, CompareTarget, DeleteRequest, KeyValue, Right, TxnProblem};
use tokio::sync::mpsc::Sender;

/// The TTL of the lease created for a call that has none.
const LEASE_TTL_S: i64 = 60;

const NO_LEADER: Error = Error::Etcd(Kind::Unknown, "election: no leader");
const NOT_LEADER: Error = Error::Etcd(Kind::Unknown, "election: not leader");

/// A leader's proof of leadership.
#[derive(Clone, Debug)]
pub struct LeaderKey {
    /// The key.
    pub key: Bytes,
    /// The key's create revision.
    pub revision: i64,
    /// The key's lease.
    pub lease: i64,
}

/// Returns the permissions for writing a leader's key.
fn to_write(key: &Bytes) -> Needs {
    vec![(governing(&one(key.clone())).into_owned(), Right::Write)]
}

/// Like [`Keyspace::delegate`], but reports denials with etcd's exact message.
async fn delegate<T>(
    cell: &Keyspace,
    needs: Needs,
    lease: i64,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let done = cell.delegate(needs, lease, work).await;
    done.map_err(|e| if e.kind() == Kind::PermissionDenied { Error::Denied } else { e })
}

/// Enters the queue under `name` with a value, as etcd clients do. Each lease has one entry.
async fn contend(cell: &Keyspace, name: &[u8], lease: i64, value: Bytes) -> Result<Taken> {
    not_reserved(name)?;
    let mut session = lease;
    let mut own_lease = None;
    if session == 0 {
        session = lease::grant(cell, 0, LEASE_TTL_S).await?.id;
        let cell = cell.clone();
        own_lease = Some(Task(spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(LEASE_TTL_S as u64 / 3)).await;
                if !matches!(lease::renew(&cell, session).await, Ok(1..) | Err(_)) {
                    return;
                }
            }
        })));
    }
    let claim = Claim::default();
    let place = Place { name: name.to_vec(), session, guard: 0, claim, value: Some(value) };
    let mut taken = Taken::enter(cell, place, Way::Plain).await?;
    taken.own_lease = own_lease;
    Ok(taken)
}

/// Waits for a lock and returns the key that holds it.
pub async fn lock(cell: &Keyspace, name: &[u8], lease: i64) -> Result<Bytes> {
    let lock = async {
        let mut taken = contend(cell, name, lease, Bytes::new()).await?;
        taken.turn(true).await?;
        Ok(taken.keep())
    };
    delegate(cell, to_take(name), lease, lock).await
}

/// Releases a lock by its key.
pub async fn unlock(cell: &Keyspace, key: &Bytes) -> Result<Stamp> {
    if key.is_empty() {
        return Err(TxnProblem::EmptyKey.into());
    }
    not_reserved(key)?;
    // Bypass `Keyspace::write`, because the key may belong to a reserved leader lock.
    let key = DeleteRequest { range: one(key.clone()), prev_kv: false };
    Ok(cell.agree(&Command::Delete(key)).await?.1)
}

/// Waits until the lease leads the election, with a value.
pub async fn campaign(cell: &Keyspace, name: &[u8], lease: i64, value: Bytes) -> Result<LeaderKey> {
    let campaign = async {
        let mut taken = contend(cell, name, lease, value.clone()).await?;
        let (revision, lease) = (taken.steps.token, taken.steps.place.session);
        if taken.steps.before.as_ref().is_some_and(|kv| kv.value != value) {
            let leader = LeaderKey { key: taken.steps.place.key(), revision, lease };
            set_value(cell, &leader, value).await?;
        }
        taken.turn(true).await?;
        Ok(LeaderKey { key: taken.keep(), revision, lease })
    };
    delegate(cell, to_take(name), lease, campaign).await
}

/// Updates the leader's value.
pub async fn proclaim(cell: &Keyspace, leader: &LeaderKey, value: Bytes) -> Result<Stamp> {
    let set = set_value(cell, leader, value);
    delegate(cell, to_write(&leader.key), leader.lease, set).await
}

async fn set_value(cell: &Keyspace, leader: &LeaderKey, value: Bytes) -> Result<Stamp> {
    let LeaderKey { key, revision, lease } = leader;
    not_reserved(key)?;
    let leads = vec![is(key.clone(), CompareTarget::Create(*revision))];
    let set = change_if(leads, vec![put(key.clone(), value, *lease)]);
    let (result, at) = cell.run(set).await?;
    if result.succeeded { Ok(at) } else { Err(NOT_LEADER) }
}

/// Resigns leadership, if this key still holds it.
pub async fn resign(cell: &Keyspace, leader: &LeaderKey) -> Result<Stamp> {
    not_reserved(&leader.key)?;
    let leads = vec![is(leader.key.clone(), CompareTarget::Create(leader.revision))];
    let txn = change_if(leads, vec![delete(one(leader.key.clone()))]);
    let (_, at) = delegate(cell, to_write(&leader.key), 0, cell.run(txn)).await?;
    Ok(at)
}

/// Returns the leader's pair.
pub async fn leader(cell: &Keyspace, name: &[u8]) -> Result<(KeyValue, Stamp)> {
    let (head, at) = delegate(cell, to_see(name), 0, head(cell, name)).await?;
    Ok((head.ok_or(NO_LEADER)?, at))
}

/// Returns the head of the queue under `name`.
async fn head(cell: &Keyspace, name: &[u8]) -> Result<(Option<KeyValue>, Stamp)> {
    not_reserved(name)?;
    cell.handle().barrier().await?;
    let (queue, revision) = read(cell, name).await?;
    let first = holders(&queue).next().map(|c| c.kv.clone());
    Ok((first, cell.stamp(revision, cell.handle().term())))
}

/// Streams the leader's pair, initially and after each change.
pub fn observe(cell: &Keyspace, name: Bytes) -> Answers<(KeyValue, Stamp)> {
    let needs = to_see(&name);
    cell.answers(needs, 0, |cell, tx| async move { tell_leaders(&cell, &name, &tx).await })
}

async fn tell_leaders(
    cell: &Keyspace,
    name: &[u8],
    tx: &Sender<Result<(KeyValue, Stamp)>>,
) -> Result<()> {
    let mut last = 0;
    loop {
        let (head, at) = head(cell, name).await?;
        if let Some(kv) = head.filter(|kv| kv.mod_revision != last) {
            last = kv.mod_revision;
            if tx.send(Ok((kv, at))).await.is_err() {
                return Ok(());
            }
        }
        tokio::select! {
            _ = cell.changed(prefix_range(&contenders(name)), at.revision + 1, false) => {}
            () = tx.closed() => return Ok(()),
        }
    }
}
