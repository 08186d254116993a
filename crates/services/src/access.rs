//! Caller identity and authorization. Each task runs on behalf of a caller, and each key that it
//! touches is checked where that key is known.
//!
//! **Invariants**
//! - A task without a known caller has no permissions ([`who`] is `Nobody`).
//! - A write carries the user revision at which it was authorized, and is rejected if its cell has
//!   since seen a change ([`Command::Checked`]). All cells have seen a change by the time it is
//!   acknowledged.
//! - Every check ends in [`synod_coord::decide`], through either [`authorize`], which audits
//!   denials, or [`allows`], which only filters what the caller sees.
//! - Only root may read one of Synod's secrets by its key, or compare or sort by its value.

pub use synod_coord::{Action, Certificate, Need, ResourcePolicy, UserId, Who};

use crate::delegation::Delegation;
use crate::{Error, Keyspace, Result, audit, session};
use bytes::Bytes;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use synod_coord::{Denial, covers_secret, decide, governing, is_secret, session_key};
use synod_mvcc::{
    Command, CompareTarget, KeyRange, Op, RangeRequest, Right, SortTarget, TxnRequest, Users,
};
use tokio::task::JoinHandle;

/// The caller's identity and address.
#[derive(Clone, Default)]
pub struct Asker {
    /// The principal.
    pub who: Who,
    /// The address of a client.
    pub from: Option<IpAddr>,
    /// The name of the call in the audit log. Without one, [`authorize`] audits nothing.
    method: Option<Method>,
    /// The active delegation, if a service call is accessing keys on the user's behalf.
    pub(crate) delegation: Option<Arc<Delegation>>,
}

/// The name of a call. The most frequent calls have constant names, which need no allocation.
#[derive(Clone)]
pub enum Method {
    /// A constant.
    Static(&'static str),
    /// A request's path.
    Path(Arc<str>),
}

impl Asker {
    /// Creates a caller without a delegation.
    pub fn new(who: Who, from: Option<IpAddr>) -> Asker {
        Asker { who, from, method: None, delegation: None }
    }

    /// Sets the method name under which denials are audited.
    pub fn calling(self, method: Method) -> Asker {
        Asker { method: Some(method), ..self }
    }

    pub(crate) fn delegating(&self, delegation: Arc<Delegation>) -> Asker {
        Asker { delegation: Some(delegation), ..self.clone() }
    }

    fn method(&self) -> Option<&str> {
        self.method.as_ref().map(|method| match method {
            Method::Static(name) => *name,
            Method::Path(path) => &**path,
        })
    }
}

tokio::task_local! {
    /// The current task's caller.
    static ASKER: Asker;
}

/// Returns the current task's caller and address.
pub fn asker() -> Asker {
    ASKER.try_with(Clone::clone).unwrap_or_default()
}

/// Returns the current task's principal.
pub fn who() -> Who {
    with_asker(|asker| asker.who.clone())
}

/// Returns the address of the current task's caller.
pub fn from() -> Option<IpAddr> {
    ASKER.try_with(|asker| asker.from).unwrap_or_default()
}

/// Runs a future on behalf of `asker`.
pub fn asked_by<F: Future>(asker: Asker, work: F) -> impl Future<Output = F::Output> {
    ASKER.scope(asker, work)
}

/// Runs a future as `who`, keeping the current caller's address.
pub fn on_behalf<F: Future>(who: Who, work: F) -> impl Future<Output = F::Output> {
    asked_by(Asker::new(who, from()), work)
}

/// Runs a synchronous closure on behalf of `asker`.
pub fn at_once<T>(asker: &Asker, work: impl FnOnce() -> T) -> T {
    ASKER.sync_scope(asker.clone(), work)
}

/// Spawns a task that inherits the current caller.
pub fn spawn<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(asked_by(asker(), work))
}

/// Spawns a task that runs as this member.
pub fn spawn_own<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(asked_by(Asker::new(Who::Member, None), work))
}

fn with_asker<T>(look: impl Fn(&Asker) -> T) -> T {
    ASKER.try_with(&look).unwrap_or_else(|_| look(&Asker::default()))
}

fn delegation() -> Option<Arc<Delegation>> {
    with_asker(|asker| asker.delegation.clone())
}

/// Runs checks whose refusals do not refuse the request, and so are not audited.
pub(crate) fn unaudited<T>(checks: impl FnOnce() -> T) -> T {
    ASKER.sync_scope(Asker { method: None, ..asker() }, checks)
}

/// Refuses an action that `who` may not perform, and audits the refusal under `method`.
pub fn authorize_caller(
    users: &Users,
    who: &Who,
    from: Option<IpAddr>,
    method: Option<&str>,
    action: Action<'_>,
) -> Result<()> {
    decide(users, who, action, ResourcePolicy::Abstains)
        .map_err(|denial| refuse(who, from, method, action.resource(), denial))
}

/// Like [`authorize`], for an API whose resources have their own names and rules. A refusal is audited
/// under `method` and `resource`.
pub fn authorize_resource(
    users: &Users,
    method: &dyn Display,
    resource: &[u8],
    action: Action<'_>,
    policy: ResourcePolicy,
) -> Result<()> {
    with_asker(|Asker { who, from, .. }| {
        decide(users, who, action, policy)
            .map_err(|denial| refuse(who, *from, Some(&method.to_string()), resource, denial))
    })
}

/// Audits a denial if the call has a name, and returns the error for the caller.
fn refuse(
    who: &Who,
    from: Option<IpAddr>,
    method: Option<&str>,
    resource: &[u8],
    denial: Denial,
) -> Error {
    let error = if denial == Denial::Anonymous { Error::Nobody } else { Error::Denied };
    if let Some(method) = method {
        audit::denied(who, from, method, resource, &format!("{:?}", error.kind()), Some(denial));
    }
    error
}

/// Calls [`authorize_caller`] for the present task's caller.
pub fn authorize(users: &Users, action: Action<'_>) -> Result<()> {
    with_asker(|asker| authorize_caller(users, &asker.who, asker.from, asker.method(), action))
}

/// Returns whether the present task's caller may perform an action. Audits nothing.
pub fn allows(users: &Users, action: Action<'_>, policy: ResourcePolicy) -> bool {
    with_asker(|asker| decide(users, &asker.who, action, policy).is_ok())
}

/// Returns whether authentication is enabled and the current caller has root access.
pub fn is_root(users: &Users) -> bool {
    users.enabled && allows(users, Action::Call(Need::Root), ResourcePolicy::Abstains)
}

impl Keyspace {
    /// Checks that the caller has `right` on a range.
    pub fn permit(&self, range: &KeyRange, right: Right) -> Result<()> {
        permit_in(&self.users(), range, right)
    }

    /// Checks that the caller has `right` on all keys attached to a lease. For a session, checks
    /// ownership instead.
    pub fn permit_lease(&self, id: i64, right: Right) -> Result<()> {
        let users = &self.users();
        if !users.enabled || id == 0 {
            return Ok(());
        }
        if let Some(delegation) = delegation() {
            return delegation.permit(users);
        }
        let lease = self.handle().published().lease(id)?;
        let keys = lease.map(|lease| lease.keys).unwrap_or_default();
        if keys.contains(&session_key(id))
            && let Some(session) = session::known_here(self, id)?
        {
            // A session from before authentication was enabled is open to any user who knows its
            // ID.
            return match &*session.user {
                "" => authorize(users, Action::Call(Need::User)),
                _ if session.is_orphaned(users) => authorize(users, Action::Call(Need::Root)),
                owner => authorize(users, Action::OwnedBy(owner)),
            };
        }
        for key in keys {
            permit_in(users, &KeyRange { key, end: Default::default() }, right)?;
        }
        Ok(())
    }

    /// Checks write permission on all leases that a transaction may use.
    pub(crate) fn permit_leases(&self, txn: &TxnRequest) -> Result<()> {
        txn.leases().into_iter().try_for_each(|id| self.permit_lease(id, Right::Write))
    }

    /// Authorizes a command and encodes it with the current user revision.
    pub(crate) fn checked(
        &self,
        command: &Command,
        permit: impl Fn(&Users) -> Result<()>,
    ) -> Result<Bytes> {
        let users = &self.users();
        permit(users)?;
        // Until users are first changed, some members may not support `Checked`.
        if !users.were_changed() {
            return Ok(command.encode());
        }
        let command = Box::new(command.clone());
        Ok(Command::Checked { revision: users.revision, command }.encode())
    }

    /// On its dedicated ports, a cell accepts any key. Storing one outside the cell's prefix needs
    /// WRITE on the whole prefix, or every user could fill the cell's quota. Leases count
    /// against the quota too, and need WRITE on some key of the prefix.
    fn permit_cell(&self, users: &Users, command: &Command) -> Result<()> {
        if self.has_users() {
            return Ok(());
        }
        let published = self.first().published();
        // A cell that has left the directory takes no writes.
        let Some(cell) = published.cells().get(self.handle().cell()) else { return Ok(()) };
        let is_outside = match command {
            Command::Put(put) => !put.key.starts_with(&cell.prefix),
            Command::Txn(txn) => puts_outside(txn, &cell.prefix),
            Command::LeaseGrant { .. } => {
                return authorize(users, Action::AnyKey(&cell.range(), Right::Write));
            }
            _ => false,
        };
        if is_outside {
            authorize(users, Action::Keys(&cell.range(), Right::Write))
        } else {
            Ok(())
        }
    }

    pub(crate) fn permit_command(&self, users: &Users, command: &Command) -> Result<()> {
        self.permit_cell(users, command)?;
        match command {
            _ if let Some(delegation) = delegation() => delegation.permit(users)?,
            Command::Put(put) => {
                permit_put(users, &put.key, put.prev_kv)?;
                self.permit_lease(put.lease, Right::Write)?;
            }
            Command::Delete(delete) => permit_delete(users, &delete.range, delete.prev_kv)?,
            Command::Txn(txn) => {
                permit_txn(users, txn)?;
                self.permit_leases(txn)?;
            }
            Command::LeaseRevoke { id } => self.permit_lease(*id, Right::Write)?,
            Command::LeaseRenew { ids, .. } => {
                ids.iter().try_for_each(|id| self.permit_lease(*id, Right::Write))?;
            }
            Command::LeaseGrant { .. } => authorize(users, Action::Call(Need::User))?,
            _ => authorize(users, Action::Call(Need::Root))?,
        }
        Ok(())
    }
}

fn puts_outside(txn: &TxnRequest, prefix: &[u8]) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(put) => !put.key.starts_with(prefix),
        Op::Txn(inner) => puts_outside(inner, prefix),
        Op::Range(_) | Op::Delete(_) => false,
    })
}

/// Checks that the caller has `right` on a range.
fn permit_in(users: &Users, range: &KeyRange, right: Right) -> Result<()> {
    if !users.enabled {
        return Ok(());
    }
    match delegation() {
        Some(delegation) => delegation.permit(users),
        None => authorize(users, Action::Keys(&governing(range), right)),
    }
}

/// Refuses a read that the caller's roles do not cover, or that would disclose a secret.
pub fn permit_range(users: &Users, request: &RangeRequest) -> Result<()> {
    let range = &request.range;
    permit_in(users, range, Right::Read)?;
    // The position of a value among values that the caller has chosen gives it away, bit by bit.
    let discloses =
        names_secret(range) || request.target == SortTarget::Value && covers_secret(range);
    if discloses { permit_secrets(users) } else { Ok(()) }
}

/// Returns whether the caller gets the values of secrets in this range. With users, that takes root
/// and the exact key, so that no listing or dump includes them by accident.
pub fn shows_secrets(users: &Users, range: &KeyRange) -> bool {
    !users.enabled || names_secret(range) && is_root(users)
}

fn names_secret(range: &KeyRange) -> bool {
    range.end.is_empty() && is_secret(&range.key)
}

fn permit_secrets(users: &Users) -> Result<()> {
    authorize(users, Action::Call(Need::Root))
}

fn permit_put(users: &Users, key: &Bytes, reads: bool) -> Result<()> {
    let range = KeyRange { key: key.clone(), end: Default::default() };
    permit_delete(users, &range, reads)
}

fn permit_delete(users: &Users, range: &KeyRange, reads: bool) -> Result<()> {
    permit_in(users, range, Right::Write)?;
    if reads { permit_in(users, range, Right::Read) } else { Ok(()) }
}

/// Checks the caller's permissions for both branches of a transaction.
pub fn permit_txn(users: &Users, txn: &TxnRequest) -> Result<()> {
    for compare in &txn.compare {
        permit_in(users, &compare.range, Right::Read)?;
        if matches!(compare.target, CompareTarget::Value(_)) && covers_secret(&compare.range) {
            permit_secrets(users)?;
        }
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => permit_range(users, range)?,
            Op::Put(put) => permit_put(users, &put.key, put.prev_kv)?,
            Op::Delete(delete) => permit_delete(users, &delete.range, delete.prev_kv)?,
            Op::Txn(txn) => permit_txn(users, txn)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_and_strangers_are_refused() {
        let users = Users { enabled: true, ..Users::default() };
        let ann = Who::User("ann".into());
        let admits =
            |who: &Who| authorize_caller(&users, who, None, None, Action::Call(Need::User));
        assert_eq!(admits(&Who::Nobody), Err(Error::Nobody));
        assert_eq!(admits(&ann), Err(Error::Denied));
        assert_eq!(who(), Who::Nobody);
        let range = KeyRange { key: "k".into(), end: Default::default() };
        assert!(permit_in(&users, &range, Right::Read).is_err());
        let member = Asker::new(Who::Member, None);
        at_once(&member, || permit_in(&users, &range, Right::Read)).expect("its own");
    }
}
