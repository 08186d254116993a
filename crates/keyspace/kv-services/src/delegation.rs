//! Privilege delegation for Synod's own calls. Locks, files and services consist of keys that users
//! may not access directly. A call accesses them on the user's behalf while the user has the
//! permissions that the call requires.

use crate::access::{
    AuthAction, Principal, RequiredAccess, authorize, current_caller, is_checked, run_as_caller,
    run_as_caller_sync,
};
use crate::{Error, ErrorCode, Keyspace, Result, session};
use std::future::pending;
use std::sync::Arc;
use synod_kv_state::{AuthStore, KeyPermission, KeyRange};
use tokio::sync::mpsc::{self, Receiver, Sender};

/// The permissions that a call requires.
pub(crate) type RequiredPermissions = Vec<(KeyRange, KeyPermission)>;

/// A response stream. An error ends it.
pub type ResponseReceiver<T> = Receiver<Result<T>>;

/// Maximum responses buffered for a slow client.
const RESPONSE_BUFFER: usize = 16;

/// The user that a call acts for, and the permissions that it requires.
#[derive(Debug, PartialEq, Eq)]
pub struct Delegation {
    pub(crate) user: Arc<str>,
    required: RequiredPermissions,
}

impl Delegation {
    /// Checks that the user still has the required permissions.
    pub(crate) fn permit(&self, users: &AuthStore) -> Result<()> {
        authorize(users, AuthAction::Call(RequiredAccess::User))?;
        self.required.iter().try_for_each(|(range, permission)| {
            authorize(users, AuthAction::Keys(range, *permission)).map_err(|error| {
                match users.enabled {
                    true => self.missing_permission(range, *permission),
                    false => error,
                }
            })
        })
    }

    fn missing_permission(&self, range: &KeyRange, permission: KeyPermission) -> Error {
        let permission = if permission == KeyPermission::Read { "READ" } else { "WRITE" };
        let keys = String::from_utf8_lossy(&range.key);
        let suffix = if range.end.is_empty() { "" } else { " and all keys below it" };
        let user = &self.user;
        Error::MissingPermission(format!(
            "user {user:?} needs a role with {permission} on {keys:?}{suffix}"
        ))
    }
}

fn not_owner_error(e: Error) -> Error {
    match e.kind() {
        ErrorCode::PermissionDenied => {
            Error::MissingPermission("the session belongs to another user".into())
        }
        _ => e,
    }
}

impl Keyspace {
    /// Runs `work` with access to any key, provided the user has `required` and owns `session` (0 for
    /// none).
    pub(crate) async fn delegate<T>(
        &self,
        required: RequiredPermissions,
        session: i64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // Box the future, so that each branch below does not reserve its own space for it.
        let work = Box::pin(work);
        let users = self.users();
        if !is_checked(&users) {
            return work.await;
        }
        let caller = current_caller();
        let user = match &caller.principal {
            _ if caller.delegation.is_some() => return work.await,
            Principal::User(id) => id.name().clone(),
            Principal::Guest if !users.enabled => Arc::default(),
            Principal::Anonymous | Principal::Guest => return Err(Error::Anonymous),
            Principal::Member => return work.await,
        };
        let delegation = Arc::new(Delegation { user, required });
        delegation.permit(&users)?;
        let delegated = caller.with_delegation(delegation);
        let delegated_call = async {
            if session != 0 {
                if session::local_record(self, session)?.is_none() {
                    // The session may just have been opened through another member.
                    self.barrier().await?;
                }
                run_as_caller_sync(&caller, || self.permit_lease(session, KeyPermission::Write))
                    .map_err(not_owner_error)?;
            }
            work.await
        };
        run_as_caller(delegated, delegated_call).await
    }

    /// Like [`Keyspace::delegate`], for a streaming call. A task produces responses until it
    /// finishes or the user loses a permission.
    pub(crate) fn delegate_stream<T: Send + 'static, F>(
        &self,
        required: RequiredPermissions,
        session: i64,
        serve: impl FnOnce(Keyspace, Sender<Result<T>>) -> F,
    ) -> ResponseReceiver<T>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (tx, rx) = mpsc::channel(RESPONSE_BUFFER);
        let cell = self.clone();
        let serving = serve(self.clone(), tx.clone());
        crate::access::spawn(async move {
            let served = async {
                tokio::select! {
                    done = serving => done,
                    error = cell.wait_for_revocation() => Err(error),
                }
            };
            if let Err(reason) = cell.delegate(required, session, served).await {
                let _ = tx.send(Err(reason)).await;
            }
        });
        rx
    }

    /// Waits until the current caller loses a required permission.
    async fn wait_for_revocation(&self) -> Error {
        let mut changes = self.changes();
        while changes.changed().await.is_ok() {
            let users = self.users();
            let error = match current_caller().delegation {
                Some(delegation) => delegation.permit(&users).err(),
                // The call may have started before authentication was enabled.
                None => authorize(&users, AuthAction::Call(RequiredAccess::User)).err(),
            };
            if let Some(error) = error {
                return error;
            }
        }
        pending().await
    }
}
