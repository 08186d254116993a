//! Changes to users, roles and permissions.

use crate::{Error, Keyspace, ResponseMeta, Result, unix_ms};
use bytes::Bytes;
use std::time::Duration;
use synod_kv_coordination::txn::{change_if, put};
use synod_kv_coordination::{S3_BUCKETS, S3_USERS, UserDeletion, prefix_range};
use synod_kv_replica::WriteRequest;
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::{AuthChange, Command, PublishedState, ROOT};

/// Applies a change, and returns once no cell accepts commands authorized before it.
pub async fn change(cell: &Keyspace, change: AuthChange) -> Result<ResponseMeta> {
    let mut deleted = None;
    match &change {
        AuthChange::AddUser(name, _) => void_earlier_grants(cell, name).await?,
        AuthChange::DeleteUser(name) => {
            record_deletion(cell, name).await?;
            deleted = Some(name.clone());
        }
        _ => {}
    }
    let (_, meta) = cell.commit(&Command::Users(change)).await?;

    // Only now can the deleted user fetch no further certificate.
    for name in deleted.iter().flat_map(|borrower| lent_to(cell, borrower)) {
        record_deletion(cell, &name).await?;
        cell.commit(&Command::Users(AuthChange::DeleteUser(name))).await?;
    }

    let cells = cell.handle().published().cells().clone();
    let notify = |other| async move { (other, cell.handle().propagate_auth_revision(other).await) };
    let confirmed = futures_util::future::join_all(cells.iter().map(notify)).await;
    match confirmed.iter().find(|(_, confirmed)| !confirmed) {
        None => Ok(meta),
        Some((other, _)) => Err(Error::TimedOut(format!(
            "the change was applied, but cell {} has not confirmed it: earlier requests to that \
             cell may still be applied. The cell will catch up when a majority of its members is up",
            other.name
        ))),
    }
}

/// Returns the user with an application's keys whose certificates are lent to `borrower`, or to the members.
pub fn etcd_user(application: &str, borrower: Option<&str>) -> String {
    match borrower {
        Some(borrower) => format!("etcd:{application}@{borrower}"),
        None => format!("etcd:{application}"),
    }
}

/// Returns each [`etcd_user`] of a borrower. They are deleted with the borrower.
pub fn lent_to(cell: &Keyspace, borrower: &str) -> Vec<String> {
    let is_lent = |name: &&String| {
        let parts = name.strip_prefix("etcd:").and_then(|rest| rest.split_once('@'));
        parts.is_some_and(|(_, holder)| holder == borrower)
    };
    cell.users().users.keys().filter(is_lent).cloned().collect()
}

/// Records a deletion before it is made, so that no crash leaves a deleted user without a record.
async fn record_deletion(cell: &Keyspace, name: &str) -> Result<()> {
    cell.barrier().await?;
    let users = cell.users();
    let is_refused = users.enabled && name == ROOT;
    let Some(user) = users.users.get(name).filter(|_| !is_refused) else { return Ok(()) };
    let record = UserDeletion { number: user.number, at_ms: unix_ms() }.record(name);
    cell.commit(&Command::Users(AuthChange::AddRole(record))).await.map(drop)
}

/// Records that the name is about to be assigned to a new user, who must not inherit objects, ACL
/// grants or policy statements. If there are no buckets, there is nothing to inherit and nothing is
/// written, so the keyspace's revision matches etcd's.
async fn void_earlier_grants(cell: &Keyspace, name: &str) -> Result<()> {
    cell.barrier().await?;
    let published = cell.handle().published();
    let users = published.users();
    let buckets = published.page(&prefix_range(S3_BUCKETS.as_bytes()), 1, usize::MAX)?;
    if buckets.is_empty() || users.users.contains_key(name) {
        return Ok(());
    }
    let mark = put(format!("{S3_USERS}{name}"), users.revision.to_string(), 0);
    cell.commit_txn(change_if(Vec::new(), vec![mark])).await.map(drop)
}

/// Enables authentication.
pub async fn enable(cell: &Keyspace) -> Result<ResponseMeta> {
    change(cell, AuthChange::Enable(secret()?)).await
}

/// Generates a secret for signing tokens.
fn secret() -> Result<Bytes> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(|e| Error::Internal(format!("no entropy: {e}")))?;
    Ok(Bytes::copy_from_slice(&secret))
}

/// The retry interval for bootstrap steps.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Enables authentication in a cluster that has never had it, with a passwordless `root` who
/// authenticates by certificate. Returns once this member has applied the change.
pub async fn bootstrap_auth(handle: &MemberHandle, only_if_empty: bool) -> Result<()> {
    propose_until_done(handle, |published| {
        let is_due = !only_if_empty || published.revision() <= 1;
        Ok(published.users().next_bootstrap_step(secret()?).filter(|_| is_due).map(Command::Users))
    })
    .await
}

/// Waits until the cluster has a token signing secret. Users imported from etcd have none, because
/// each member converts its data independently.
pub async fn ensure_token_secret(handle: &MemberHandle) -> Result<()> {
    propose_until_done(handle, |published| {
        let users = published.users();
        let enable = AuthChange::Enable(secret()?);
        let lacks_secret = users.enabled && users.secret.is_empty() && users.is_root(ROOT);
        Ok(lacks_secret.then(|| published.authorize_internal(Command::Users(enable))))
    })
    .await
}

/// Proposes the command that `next` returns until it returns `None`.
pub(crate) async fn propose_until_done(
    handle: &MemberHandle,
    next: impl Fn(&PublishedState<HostView>) -> Result<Option<Command>>,
) -> Result<()> {
    while next(&handle.published())?.is_some() {
        // This member may be new in an existing cluster.
        let caught_up = handle.barrier().await.is_ok();
        let succeeded = match next(&handle.published())?.filter(|_| caught_up) {
            // Another member may already have taken this step.
            Some(step) => handle.propose(WriteRequest::Command(step.encode())).await.is_ok(),
            None => false,
        };
        if !succeeded {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}
