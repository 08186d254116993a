//! Changes of users, roles and their rights.

use crate::{Error, Keyspace, Result, Stamp, unix_ms};
use bytes::Bytes;
use std::time::Duration;
use synod_cell::Work;
use synod_coord::txn::{change_if, put};
use synod_coord::{Deletion, S3_BUCKETS, S3_USERS, prefix_range};
use synod_host::{Handle, HostView};
use synod_mvcc::{Command, Published, ROOT, UsersChange};

/// Makes a change. Returns when no cell does any more what was allowed before.
pub async fn change(cell: &Keyspace, change: UsersChange) -> Result<Stamp> {
    let is_first = !cell.handle().published().users().were_changed();
    if is_first && let Some(old) = cell.handle().behind().await.iter().find(|m| m.is_old) {
        return Err(Error::Precondition(format!("nothing was changed: {old}")));
    }
    match &change {
        UsersChange::AddUser(name, _) => void_earlier_grants(cell, name).await?,
        UsersChange::DeleteUser(name) => record_deletion(cell, name).await?,
        _ => {}
    }
    let (_, at) = cell.agree(&Command::Users(change)).await?;
    let cells = cell.handle().published().cells().clone();
    let tell = |other| async move { (other, cell.handle().tell_cell_of_users(other).await) };
    let told = futures_util::future::join_all(cells.iter().map(tell)).await;
    match told.iter().find(|(_, told)| !told) {
        None => Ok(at),
        Some((other, _)) => Err(Error::TimedOut(format!(
            "the change is made, but cell {} has not confirmed it: what was asked of that cell before may \
             still be done. It follows when most of its members are up",
            other.name
        ))),
    }
}

/// Records a deletion before it is made, so that no crash leaves a deleted user without a record.
async fn record_deletion(cell: &Keyspace, name: &str) -> Result<()> {
    cell.barrier().await?;
    let users = cell.users();
    let is_refused = users.enabled && name == ROOT;
    let Some(user) = users.users.get(name).filter(|_| !is_refused) else { return Ok(()) };
    let record = Deletion { number: user.number, at_ms: unix_ms() }.record(name);
    cell.agree(&Command::Users(UsersChange::AddRole(record))).await.map(drop)
}

/// Records that the name is about to go to a new user, who must not inherit objects, ACL grants or
/// policy statements. Without buckets there are none, and the keyspace's revision stays as in etcd.
async fn void_earlier_grants(cell: &Keyspace, name: &str) -> Result<()> {
    cell.barrier().await?;
    let published = cell.handle().published();
    let users = published.users();
    let buckets = published.page(&prefix_range(S3_BUCKETS.as_bytes()), 1, usize::MAX)?;
    if buckets.is_empty() || users.users.contains_key(name) {
        return Ok(());
    }
    let mark = put(format!("{S3_USERS}{name}"), users.revision.to_string(), 0);
    cell.run(change_if(Vec::new(), vec![mark])).await.map(drop)
}

/// Has access checked from now on.
pub async fn enable(cell: &Keyspace) -> Result<Stamp> {
    change(cell, UsersChange::Enable(secret()?)).await
}

/// What signs the tokens of users.
fn secret() -> Result<Bytes> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(|e| Error::Internal(format!("no entropy: {e}")))?;
    Ok(Bytes::copy_from_slice(&secret))
}

/// Between two looks at a new cluster's users.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Has access checked in a new cluster, where nothing was written yet: by a user `root` without a
/// password, who comes by his certificate. Returns when this member knows that it is.
pub async fn found(handle: &Handle) -> Result<()> {
    take_steps(handle, |published| {
        // Else somebody has written, or has decided about users.
        let is_new = published.revision() <= 1;
        Ok(published.users().next_of_founding(secret()?).filter(|_| is_new).map(Command::Users))
    })
    .await
}

/// Users that came from an etcd have nothing yet that signs their tokens: each member has made its data
/// by itself. Returns when they have.
pub async fn agree_on_secret(handle: &Handle) -> Result<()> {
    take_steps(handle, |published| {
        let (users, enable) = (published.users(), UsersChange::Enable(secret()?));
        let lacks = users.enabled && users.secret.is_empty() && users.is_root(ROOT);
        Ok(lacks.then(|| published.own(Command::Users(enable))))
    })
    .await
}

/// Has the next step agreed on until there is none.
pub(crate) async fn take_steps(
    handle: &Handle,
    next: impl Fn(&Published<HostView>) -> Result<Option<Command>>,
) -> Result<()> {
    while next(&handle.published())?.is_some() {
        // This member may be new, and the others not.
        let asked = handle.barrier().await.is_ok();
        let done = match next(&handle.published())?.filter(|_| asked) {
            // Another member may have done it before.
            Some(step) => handle.propose(Work::Command(step.encode())).await.is_ok(),
            None => false,
        };
        if !done {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
    Ok(())
}
