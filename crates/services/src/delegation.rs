//! Privilege delegation for Synod's own calls. Locks, files and services consist of keys that users
//! may not access directly. A call accesses them on the user's behalf while the user has the
//! permissions that the call requires.

use crate::access::{Action, Need, Who, asked_by, asker, at_once, authorize};
use crate::{Error, Keyspace, Kind, Result, session};
use std::future::pending;
use std::sync::Arc;
use synod_mvcc::{KeyRange, Right, Users};
use tokio::sync::mpsc::{self, Receiver, Sender};

/// The permissions that a call requires.
pub(crate) type Needs = Vec<(KeyRange, Right)>;

/// A response stream. An error ends it.
pub type Answers<T> = Receiver<Result<T>>;

/// Maximum responses buffered for a slow client.
const ANSWERS_WAITING: usize = 16;

/// The user that a call acts for, and the permissions that it requires.
#[derive(Debug, PartialEq, Eq)]
pub struct Delegation {
    pub(crate) user: Arc<str>,
    needs: Needs,
}

impl Delegation {
    /// Checks that the user still has the required permissions.
    pub(crate) fn permit(&self, users: &Users) -> Result<()> {
        authorize(users, Action::Call(Need::User))?;
        self.needs.iter().try_for_each(|(range, right)| {
            authorize(users, Action::Keys(range, *right)).map_err(|_| self.lacks(range, *right))
        })
    }

    fn lacks(&self, range: &KeyRange, right: Right) -> Error {
        let right = if right == Right::Read { "READ" } else { "WRITE" };
        let keys = String::from_utf8_lossy(&range.key);
        let below = if range.end.is_empty() { "" } else { " and all below" };
        let user = &self.user;
        Error::Lacks(format!("user {user:?} needs a role with {right} on {keys:?}{below}"))
    }
}

fn not_own(e: Error) -> Error {
    match e.kind() {
        Kind::PermissionDenied => Error::Lacks("the session is another user's".into()),
        _ => e,
    }
}

impl Keyspace {
    /// Runs `work` with access to any key, provided the user has `needs` and owns `session` (0 for
    /// none).
    pub(crate) async fn delegate<T>(
        &self,
        needs: Needs,
        session: i64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // Box the future, so that each branch below does not reserve its own space for it.
        let work = Box::pin(work);
        let users = self.users();
        if !users.enabled {
            return work.await;
        }
        let asker = asker();
        let user = match &asker.who {
            _ if asker.delegation.is_some() => return work.await,
            Who::User(id) => id.name().clone(),
            Who::Nobody => return Err(Error::Nobody),
            Who::Member => return work.await,
        };
        let delegation = Arc::new(Delegation { user, needs });
        delegation.permit(&users)?;
        let delegated = asker.delegating(delegation);
        let own = async {
            if session != 0 {
                if session::known_here(self, session)?.is_none() {
                    // The session may just have been opened through another member.
                    self.barrier().await?;
                }
                at_once(&asker, || self.permit_lease(session, Right::Write)).map_err(not_own)?;
            }
            work.await
        };
        asked_by(delegated, own).await
    }

    /// Like [`Keyspace::delegate`], for a streaming call. A task produces responses until it
    /// finishes or the user loses a permission.
    pub(crate) fn answers<T: Send + 'static, F>(
        &self,
        needs: Needs,
        session: i64,
        serve: impl FnOnce(Keyspace, Sender<Result<T>>) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (tx, rx) = mpsc::channel(ANSWERS_WAITING);
        let (cell, serving) = (self.clone(), serve(self.clone(), tx.clone()));
        crate::access::spawn(async move {
            let served = async {
                tokio::select! {
                    done = serving => done,
                    refused = cell.withdrawn() => Err(refused),
                }
            };
            if let Err(why) = cell.delegate(needs, session, served).await {
                let _ = tx.send(Err(why)).await;
            }
        });
        rx
    }

    /// Waits until the current caller loses a required permission.
    async fn withdrawn(&self) -> Error {
        let mut changes = self.changes();
        while changes.changed().await.is_ok() {
            let users = self.users();
            let refused = match asker().delegation {
                Some(delegation) => delegation.permit(&users).err(),
                // The call may have started before authentication was enabled.
                None => authorize(&users, Action::Call(Need::User)).err(),
            };
            if let Some(refused) = refused {
                return refused;
            }
        }
        pending().await
    }
}
