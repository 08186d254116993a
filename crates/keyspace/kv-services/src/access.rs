//! Caller identity and authorization. Each task runs on behalf of a caller, and each key that it
//! touches is checked where that key is known.
//!
//! **Invariants**
//! - A task without a known caller has no permissions ([`current_principal`] is `Anonymous`).
//! - A write carries the user revision at which it was authorized, and is rejected if its cell has
//!   since seen a change ([`Command::Checked`]). All cells have seen a change by the time it is
//!   acknowledged.
//! - Every check ends in [`synod_kv_coordination::check_access`], through either [`authorize`], which audits
//!   denials, or [`allows`], which only filters what the caller sees.
//! - Only root may read one of Synod's secrets by its key, or compare or sort by its value.

pub use synod_kv_coordination::{
    AuthAction, ClientCertificate, Principal, RequiredAccess, ResourcePolicy, UserId,
};

use crate::delegation::Delegation;
use crate::{Error, Keyspace, Result, audit, session};
use bytes::Bytes;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use synod_kv_coordination::{
    DenialReason, JOBS, check_access, covers_secret, governing_range, is_secret, session_key,
};
use synod_kv_state::{
    AuthStore, Command, CompareTarget, KeyPermission, KeyRange, Op, RangeRequest, SortTarget,
    TxnRequest,
};
use tokio::task::JoinHandle;

/// The caller's identity and address.
#[derive(Clone, Default)]
pub struct CallerContext {
    pub principal: Principal,
    /// The address of a client.
    pub address: Option<IpAddr>,
    /// The name of the call in the audit log. Without one, [`authorize`] audits nothing.
    method: Option<AuditMethod>,
    /// The active delegation, if a service call is accessing keys on the user's behalf.
    pub(crate) delegation: Option<Arc<Delegation>>,
}

/// The name of a call. The most frequent calls have constant names, which need no allocation.
#[derive(Clone)]
pub enum AuditMethod {
    /// A constant.
    Static(&'static str),
    /// A request's path.
    Path(Arc<str>),
}

impl CallerContext {
    /// Creates a caller without a delegation.
    pub fn new(principal: Principal, address: Option<IpAddr>) -> CallerContext {
        CallerContext { principal, address, method: None, delegation: None }
    }

    /// Sets the method name under which denials are audited.
    pub fn with_method(self, method: AuditMethod) -> CallerContext {
        CallerContext { method: Some(method), ..self }
    }

    pub(crate) fn with_delegation(&self, delegation: Arc<Delegation>) -> CallerContext {
        CallerContext { delegation: Some(delegation), ..self.clone() }
    }

    fn method(&self) -> Option<&str> {
        self.method.as_ref().map(|method| match method {
            AuditMethod::Static(name) => *name,
            AuditMethod::Path(path) => &**path,
        })
    }
}

tokio::task_local! {
    /// The current task's caller.
    static CALLER: CallerContext;
}

/// Returns the current task's caller and address.
pub fn current_caller() -> CallerContext {
    CALLER.try_with(Clone::clone).unwrap_or_default()
}

/// Returns the current task's principal.
pub fn current_principal() -> Principal {
    with_caller(|caller| caller.principal.clone())
}

/// Returns the address of the current task's caller.
pub fn current_address() -> Option<IpAddr> {
    CALLER.try_with(|caller| caller.address).unwrap_or_default()
}

/// Runs a future on behalf of `caller`.
pub fn run_as_caller<F: Future>(caller: CallerContext, work: F) -> impl Future<Output = F::Output> {
    CALLER.scope(caller, work)
}

/// Runs a future as `principal`, keeping the current caller's address.
pub fn run_as<F: Future>(principal: Principal, work: F) -> impl Future<Output = F::Output> {
    run_as_caller(CallerContext::new(principal, current_address()), work)
}

/// Runs a synchronous closure on behalf of `caller`.
pub fn run_as_caller_sync<T>(caller: &CallerContext, work: impl FnOnce() -> T) -> T {
    CALLER.sync_scope(caller.clone(), work)
}

/// Spawns a task that inherits the current caller.
pub fn spawn<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    synod_task::spawn(run_as_caller(current_caller(), work))
}

/// Spawns a task that runs as this member.
pub fn spawn_as_member<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    synod_task::spawn(run_as_caller(CallerContext::new(Principal::Member, None), work))
}

fn with_caller<T>(inspect: impl Fn(&CallerContext) -> T) -> T {
    CALLER.try_with(&inspect).unwrap_or_else(|_| inspect(&CallerContext::default()))
}

fn delegation() -> Option<Arc<Delegation>> {
    with_caller(|caller| caller.delegation.clone())
}

/// Runs checks without auditing their denials, for checks that do not fail the request.
pub(crate) fn unaudited<T>(checks: impl FnOnce() -> T) -> T {
    CALLER.sync_scope(CallerContext { method: None, ..current_caller() }, checks)
}

/// Refuses an action that `principal` may not perform, and audits the refusal under `method`.
pub fn authorize_caller(
    users: &AuthStore,
    principal: &Principal,
    from: Option<IpAddr>,
    method: Option<&str>,
    action: AuthAction<'_>,
) -> Result<()> {
    check_access(users, principal, action, ResourcePolicy::Abstains)
        .map_err(|denial| refuse(principal, from, method, action.resource(), denial))
}

/// Like [`authorize`], for an API whose resources have their own names and rules. A refusal is audited
/// under `method` and `resource`.
pub fn authorize_resource(
    users: &AuthStore,
    method: &dyn Display,
    resource: &[u8],
    action: AuthAction<'_>,
    policy: ResourcePolicy,
) -> Result<()> {
    with_caller(|CallerContext { principal, address, .. }| {
        check_access(users, principal, action, policy).map_err(|denial| {
            refuse(principal, *address, Some(&method.to_string()), resource, denial)
        })
    })
}

/// Audits a denial if the call has a name, and returns the error for the caller.
fn refuse(
    principal: &Principal,
    address: Option<IpAddr>,
    method: Option<&str>,
    resource: &[u8],
    denial: DenialReason,
) -> Error {
    let error = match denial {
        DenialReason::Anonymous => Error::Anonymous,
        DenialReason::Guest => Error::MissingPermission(denial.to_string()),
        _ => Error::Denied,
    };
    if let Some(method) = method {
        audit::log_denied(
            principal,
            address,
            method,
            resource,
            &format!("{:?}", error.kind()),
            Some(denial),
        );
    }
    error
}

/// Calls [`authorize_caller`] for the current task's caller.
pub fn authorize(users: &AuthStore, action: AuthAction<'_>) -> Result<()> {
    with_caller(|caller| {
        authorize_caller(users, &caller.principal, caller.address, caller.method(), action)
    })
}

/// Returns whether the current task's caller may perform an action. Audits nothing.
pub fn allows(users: &AuthStore, action: AuthAction<'_>, policy: ResourcePolicy) -> bool {
    with_caller(|caller| check_access(users, &caller.principal, action, policy).is_ok())
}

/// Returns whether the current caller's permissions must be checked: always with authentication, and
/// otherwise for a guest.
pub fn is_checked(users: &AuthStore) -> bool {
    users.enabled || with_caller(|caller| caller.principal == Principal::Guest)
}

/// Returns whether authentication is enabled and the current caller has root access.
pub fn is_root(users: &AuthStore) -> bool {
    users.enabled && allows(users, AuthAction::Call(RequiredAccess::Root), ResourcePolicy::Abstains)
}

impl Keyspace {
    /// Checks that the caller has `permission` on a range.
    pub fn permit(&self, range: &KeyRange, permission: KeyPermission) -> Result<()> {
        permit_in(&self.users(), range, permission)
    }

    /// Checks that the caller has `permission` on all keys attached to a lease. For a session, checks
    /// ownership instead.
    pub fn permit_lease(&self, id: i64, permission: KeyPermission) -> Result<()> {
        let users = &self.users();
        if id == 0 || !is_checked(users) {
            return Ok(());
        }
        if let Some(delegation) = delegation() {
            return delegation.permit(users);
        }
        let lease = self.handle().published().lease(id)?;
        let keys = lease.map(|lease| lease.keys).unwrap_or_default();
        if keys.contains(&session_key(id))
            && let Some(session) = session::local_record(self, id)?
        {
            // A session from before authentication was enabled is open to any user who knows its
            // ID.
            return match &*session.user {
                // A guest must not end the session of a worker, whose tasks would start again.
                "" if !users.enabled && keys.iter().any(|key| key.starts_with(JOBS.as_bytes())) => {
                    authorize(users, AuthAction::Call(RequiredAccess::WRITE_JOBS))
                }
                "" => authorize(users, AuthAction::Call(RequiredAccess::User)),
                _ if session.is_orphaned(users) => {
                    authorize(users, AuthAction::Call(RequiredAccess::Root))
                }
                owner => authorize(users, AuthAction::OwnedBy(owner)),
            };
        }
        for key in keys {
            permit_in(users, &KeyRange { key, end: Default::default() }, permission)?;
        }
        Ok(())
    }

    /// Checks write permission on all leases that a transaction may use.
    pub(crate) fn permit_leases(&self, txn: &TxnRequest) -> Result<()> {
        txn.leases().into_iter().try_for_each(|id| self.permit_lease(id, KeyPermission::Write))
    }

    /// Authorizes a command and encodes it with the current user revision.
    pub(crate) fn authorize_and_encode(
        &self,
        command: &Command,
        permit: impl Fn(&AuthStore) -> Result<()>,
    ) -> Result<Bytes> {
        let users = &self.users();
        permit(users)?;
        // Until users are first changed, some members may not support `Checked`.
        if !users.was_modified() {
            return Ok(command.encode());
        }
        let command = Box::new(command.clone());
        Ok(Command::Checked { revision: users.revision, command }.encode())
    }

    /// On its dedicated ports, a cell accepts any key. Storing one outside the cell's prefix needs
    /// WRITE on the whole prefix, or every user could fill the cell's quota. Leases count
    /// against the quota too, and need WRITE on some key of the prefix.
    fn permit_cell(&self, users: &AuthStore, command: &Command) -> Result<()> {
        if self.stores_users() {
            return Ok(());
        }
        let published = self.first_cell().published();
        // A cell that was removed from the directory accepts no writes.
        let Some(cell) = published.cells().get(self.handle().cell()) else { return Ok(()) };
        let is_outside = match command {
            Command::Put(put) => !put.key.starts_with(&cell.prefix),
            Command::Txn(txn) => puts_outside(txn, &cell.prefix),
            Command::LeaseGrant { .. } => {
                return authorize(users, AuthAction::AnyKey(&cell.range(), KeyPermission::Write));
            }
            _ => false,
        };
        if is_outside {
            authorize(users, AuthAction::Keys(&cell.range(), KeyPermission::Write))
        } else {
            Ok(())
        }
    }

    pub(crate) fn permit_command(&self, users: &AuthStore, command: &Command) -> Result<()> {
        self.permit_cell(users, command)?;
        match command {
            _ if let Some(delegation) = delegation() => delegation.permit(users)?,
            Command::Put(put) => {
                permit_put(users, &put.key, put.prev_kv)?;
                self.permit_lease(put.lease, KeyPermission::Write)?;
            }
            Command::Delete(delete) => permit_delete(users, &delete.range, delete.prev_kv)?,
            Command::Txn(txn) => {
                permit_txn(users, txn)?;
                self.permit_volumes(users, txn)?;
                self.permit_leases(txn)?;
            }
            Command::LeaseRevoke { id } => self.permit_lease(*id, KeyPermission::Write)?,
            Command::LeaseRenew { ids, .. } => {
                ids.iter().try_for_each(|id| self.permit_lease(*id, KeyPermission::Write))?;
            }
            Command::LeaseGrant { .. } => authorize(users, AuthAction::Call(RequiredAccess::User))?,
            _ => authorize(users, AuthAction::Call(RequiredAccess::Root))?,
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

/// Checks that the caller has `permission` on a range.
fn permit_in(users: &AuthStore, range: &KeyRange, permission: KeyPermission) -> Result<()> {
    if !is_checked(users) {
        return Ok(());
    }
    match delegation() {
        Some(delegation) => delegation.permit(users),
        None => authorize(users, AuthAction::Keys(&governing_range(range), permission)),
    }
}

/// Refuses a read that the caller's roles do not cover, or that would disclose a secret.
pub fn permit_range(users: &AuthStore, request: &RangeRequest) -> Result<()> {
    let range = &request.range;
    permit_in(users, range, KeyPermission::Read)?;
    // Sorting a secret among values that the caller chose would leak it bit by bit.
    let discloses =
        is_single_secret_key(range) || request.target == SortTarget::Value && covers_secret(range);
    if discloses { permit_secrets(users) } else { Ok(()) }
}

/// Returns whether the caller may see the values of secrets in this range. With authentication
/// enabled, this requires root and the exact key, so that no listing or dump includes them by
/// accident.
pub fn shows_secrets(users: &AuthStore, range: &KeyRange) -> bool {
    !is_checked(users) || is_single_secret_key(range) && is_root(users)
}

fn is_single_secret_key(range: &KeyRange) -> bool {
    range.end.is_empty() && is_secret(&range.key)
}

fn permit_secrets(users: &AuthStore) -> Result<()> {
    authorize(users, AuthAction::Call(RequiredAccess::Root))
}

fn permit_put(users: &AuthStore, key: &Bytes, prev_kv: bool) -> Result<()> {
    let range = KeyRange { key: key.clone(), end: Default::default() };
    permit_delete(users, &range, prev_kv)
}

fn permit_delete(users: &AuthStore, range: &KeyRange, prev_kv: bool) -> Result<()> {
    permit_in(users, range, KeyPermission::Write)?;
    if prev_kv { permit_in(users, range, KeyPermission::Read) } else { Ok(()) }
}

/// Checks the caller's permissions for both branches of a transaction.
pub fn permit_txn(users: &AuthStore, txn: &TxnRequest) -> Result<()> {
    permit_conditions(users, txn)?;
    // This exemption applies only to the top-level transaction, which `permit_volumes` also checks.
    if users.enabled && crate::workers::is_own_txn(users, txn) {
        return Ok(());
    }
    permit_operations(users, txn)
}

fn permit_conditions(users: &AuthStore, txn: &TxnRequest) -> Result<()> {
    for compare in &txn.compare {
        permit_in(users, &compare.range, KeyPermission::Read)?;
        if matches!(compare.target, CompareTarget::Value(_)) && covers_secret(&compare.range) {
            permit_secrets(users)?;
        }
    }
    Ok(())
}

fn permit_operations(users: &AuthStore, txn: &TxnRequest) -> Result<()> {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => permit_range(users, range)?,
            Op::Put(put) => permit_put(users, &put.key, put.prev_kv)?,
            Op::Delete(delete) => permit_delete(users, &delete.range, delete.prev_kv)?,
            Op::Txn(inner) => {
                permit_conditions(users, inner)?;
                permit_operations(users, inner)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_and_unknown_users_are_refused() {
        let users = AuthStore { enabled: true, ..AuthStore::default() };
        let ann = Principal::User("ann".into());
        let admits = |principal: &Principal| {
            authorize_caller(&users, principal, None, None, AuthAction::Call(RequiredAccess::User))
        };
        assert_eq!(admits(&Principal::Anonymous), Err(Error::Anonymous));
        assert_eq!(admits(&ann), Err(Error::Denied));
        assert_eq!(current_principal(), Principal::Anonymous);
        let range = KeyRange { key: "k".into(), end: Default::default() };
        assert!(permit_in(&users, &range, KeyPermission::Read).is_err());
        let member = CallerContext::new(Principal::Member, None);
        run_as_caller_sync(&member, || permit_in(&users, &range, KeyPermission::Read)).unwrap();
    }
}
