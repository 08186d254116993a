//! Calls of Synod's own for ordinary users. A lock, a file or a service is made of keys that its
//! user may not touch himself; so the call works with them in his place, as long as he has the
//! rights that the call needs.

use crate::access::{Action, Need, Who, asked_by, asker, at_once, authorize};
use crate::{Error, Keyspace, Kind, Result, session};
use std::future::pending;
use std::sync::Arc;
use synod_mvcc::{KeyRange, Right, Users};
use tokio::sync::mpsc::{self, Receiver, Sender};

/// Rights that a call needs, all of them.
pub(crate) type Needs = Vec<(KeyRange, Right)>;

/// Answers that come one after another; an error is the last.
pub type Answers<T> = Receiver<Result<T>>;

/// Answers that wait for a client that is slow.
const ANSWERS_WAITING: usize = 16;

/// What a call does for its user.
#[derive(Debug, PartialEq, Eq)]
pub struct Delegation {
    pub(crate) user: Arc<str>,
    needs: Needs,
}

impl Delegation {
    /// Refuses it if the user has not, or no longer, the rights that it needs.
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
    /// Does a call's work with whatever keys it takes, if the user has these rights and the
    /// session (0: none) is his.
    pub(crate) async fn delegate<T>(
        &self,
        needs: Needs,
        session: i64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // Room for it once, and not on each of the ways below.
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
                    // It may have been opened at another member a moment ago.
                    self.barrier().await?;
                }
                at_once(&asker, || self.permit_lease(session, Right::Write)).map_err(not_own)?;
            }
            work.await
        };
        asked_by(delegated, own).await
    }

    /// The same for a call with many answers, which a task gives until it ends or the user has
    /// lost a right.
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

    /// Returns when whoever the present task works for has lost a right that it needs.
    async fn withdrawn(&self) -> Error {
        let mut changes = self.changes();
        while changes.changed().await.is_ok() {
            let users = self.users();
            let refused = match asker().delegation {
                Some(delegation) => delegation.permit(&users).err(),
                // It may have begun when nobody had to say who asks.
                None => authorize(&users, Action::Call(Need::User)).err(),
            };
            if let Some(refused) = refused {
                return refused;
            }
        }
        pending().await
    }
}
