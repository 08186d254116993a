//! Who asks, and what they may. A task works for somebody; every key that it touches is checked
//! where it is known.
//!
//! **Invariants**
//! - Work that nobody is known to have asked for may do nothing ([`who`] is `Nobody`).
//! - A write carries the revision of users at which it was allowed, and does nothing if its cell
//!   has heard of a change since ([`Command::Checked`]); all have when the change is answered.
//! - Only root may ask for one of Synod's secrets by its key, or compare or sort by its value.

pub use synod_coord::{Need, Who};

use crate::delegation::Delegation;
use crate::{Error, Keyspace, Result, session};
use bytes::Bytes;
use std::net::IpAddr;
use std::sync::Arc;
use synod_coord::{covers_secret, governing, is_secret, session_key};
use synod_mvcc::{
    Command, CompareTarget, KeyRange, Op, RangeRequest, Right, SortTarget, TxnRequest, Users,
};
use tokio::task::JoinHandle;

/// Who asks, and from where.
#[derive(Clone, Default)]
pub struct Asker {
    /// On whose behalf.
    pub who: Who,
    /// The address of a client.
    pub from: Option<IpAddr>,
    /// The call that works with keys in the user's place, if one does.
    pub(crate) delegation: Option<Arc<Delegation>>,
}

impl Asker {
    /// Whoever asks for himself.
    pub fn new(who: Who, from: Option<IpAddr>) -> Asker {
        Asker { who, from, delegation: None }
    }
}

tokio::task_local! {
    /// For whom the present task works.
    static ASKER: Asker;
}

/// Who has asked for what the present task does, and from where.
pub fn asker() -> Asker {
    ASKER.try_with(Clone::clone).unwrap_or_default()
}

/// For whom the present task works.
pub fn who() -> Who {
    asker().who
}

/// From where that was asked.
pub fn from() -> Option<IpAddr> {
    ASKER.try_with(|asker| asker.from).unwrap_or_default()
}

/// Work for who has asked.
pub fn asked_by<F: Future>(asker: Asker, work: F) -> impl Future<Output = F::Output> {
    ASKER.scope(asker, work)
}

/// The same work, done for somebody.
pub fn on_behalf<F: Future>(who: Who, work: F) -> impl Future<Output = F::Output> {
    asked_by(Asker::new(who, from()), work)
}

/// Does something at once for who has asked.
pub fn at_once<T>(asker: &Asker, work: impl FnOnce() -> T) -> T {
    ASKER.sync_scope(asker.clone(), work)
}

/// A task for whoever the present one works for.
pub fn spawn<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(asked_by(asker(), work))
}

/// A task of this member's own.
pub fn spawn_own<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(asked_by(Asker::new(Who::Member, None), work))
}

/// Whether somebody may ask for this at all, if access is checked.
pub fn admits(users: &Users, who: &Who, need: Need) -> Result<()> {
    let name = match (need, who) {
        (Need::Nothing, _) | (_, Who::Member) => return Ok(()),
        (_, Who::Nobody) => return Err(Error::Nobody),
        (_, Who::User(name)) => name,
    };
    let range = |key: &'static str| KeyRange { key: key.into(), end: Default::default() };
    let may = match need {
        Need::Nothing => true,
        Need::User => users.users.contains_key(&**name),
        Need::Root => users.is_root(name),
        Need::Api(key, right) => users.may(name, &range(key), right),
    };
    if may { Ok(()) } else { Err(Error::Denied) }
}

impl Keyspace {
    /// Refuses whoever may not use a range so.
    pub fn permit(&self, range: &KeyRange, right: Right) -> Result<()> {
        permit_in(&self.users(), range, right)
    }

    /// Refuses whoever may not use all keys that hang on a lease. A session is its user's,
    /// whatever hangs on it.
    pub fn permit_lease(&self, id: i64, right: Right) -> Result<()> {
        let users = &self.users();
        if !users.enabled || id == 0 {
            return Ok(());
        }
        if let Some(delegation) = asker().delegation {
            return delegation.permit(users);
        }
        let lease = self.handle().published().lease(id)?;
        let keys = lease.map(|lease| lease.keys).unwrap_or_default();
        if keys.contains(&session_key(id))
            && let Some(session) = session::known_here(self, id)?
        {
            admits(users, &who(), Need::User)?;
            // One from before there were users is anybody's who knows of it.
            let is_own = session.user.is_empty() || is_root_or(users, &session.user);
            return if is_own { Ok(()) } else { Err(Error::Denied) };
        }
        for key in keys {
            permit_in(users, &KeyRange { key, end: Default::default() }, right)?;
        }
        Ok(())
    }

    /// The same for all leases that a transaction may use.
    pub(crate) fn permit_leases(&self, txn: &TxnRequest) -> Result<()> {
        txn.leases().into_iter().try_for_each(|id| self.permit_lease(id, Right::Write))
    }

    /// The command as it is proposed: with the revision of users at which it was allowed.
    pub(crate) fn checked(
        &self,
        command: &Command,
        permit: impl Fn(&Users) -> Result<()>,
    ) -> Result<Bytes> {
        let users = &self.users();
        permit(users)?;
        // Before anybody was made, some members may not know this.
        if !users.were_changed() {
            return Ok(command.encode());
        }
        let command = Box::new(command.clone());
        Ok(Command::Checked { revision: users.revision, command }.encode())
    }

    pub(crate) fn permit_command(&self, users: &Users, command: &Command) -> Result<()> {
        let Asker { who, delegation, .. } = asker();
        match command {
            _ if let Some(delegation) = &delegation => delegation.permit(users)?,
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
            Command::LeaseGrant { .. } => admits(users, &who, Need::User)?,
            _ => admits(users, &who, Need::Root)?,
        }
        Ok(())
    }
}

/// Refuses whoever may not use a range so.
pub fn permit_in(users: &Users, range: &KeyRange, right: Right) -> Result<()> {
    if !users.enabled {
        return Ok(());
    }
    let Asker { who, delegation, .. } = asker();
    match who {
        _ if let Some(delegation) = &delegation => delegation.permit(users),
        Who::Member => Ok(()),
        Who::Nobody => Err(Error::Nobody),
        Who::User(name) if users.may(&name, &governing(range), right) => Ok(()),
        Who::User(_) => Err(Error::Denied),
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
    !users.enabled || names_secret(range) && permit_secrets(users).is_ok()
}

fn names_secret(range: &KeyRange) -> bool {
    range.end.is_empty() && is_secret(&range.key)
}

fn permit_secrets(users: &Users) -> Result<()> {
    if users.enabled { admits(users, &who(), Need::Root) } else { Ok(()) }
}

fn permit_put(users: &Users, key: &Bytes, reads: bool) -> Result<()> {
    let range = KeyRange { key: key.clone(), end: Default::default() };
    permit_delete(users, &range, reads)
}

fn permit_delete(users: &Users, range: &KeyRange, reads: bool) -> Result<()> {
    permit_in(users, range, Right::Write)?;
    if reads { permit_in(users, range, Right::Read) } else { Ok(()) }
}

/// Refuses whoever may not do a transaction: both branches, whichever will be taken.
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

/// Whether this is `root`, or the very user.
pub fn is_root_or(users: &Users, name: &str) -> bool {
    match who() {
        Who::Member => true,
        Who::Nobody => false,
        Who::User(user) => *user == *name || users.is_root(&user),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_and_strangers_are_refused() {
        let users = Users { enabled: true, ..Users::default() };
        let ann = Who::User("ann".into());
        assert_eq!(admits(&users, &Who::Nobody, Need::User), Err(Error::Nobody));
        assert_eq!(admits(&users, &ann, Need::User), Err(Error::Denied));
        assert!(admits(&users, &Who::Member, Need::Root).is_ok());
        // An empty name is one like others, and no user's; in a certificate it is nobody's.
        assert_eq!(admits(&users, &Who::User("".into()), Need::User), Err(Error::Denied));
        assert_eq!(Who::certified(Some("".into())), Who::Nobody);
        assert_eq!(who(), Who::Nobody);
        let range = KeyRange { key: "k".into(), end: Default::default() };
        assert!(permit_in(&users, &range, Right::Read).is_err());
        let member = Asker::new(Who::Member, None);
        at_once(&member, || permit_in(&users, &range, Right::Read)).expect("its own");
    }
}
