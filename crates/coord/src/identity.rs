//! Tells a user from earlier users of the same name, and a valid certificate from a revoked one.
//!
//! Deletions of users and revocations of certificates are recorded as roles without rights, under
//! reserved names. Unlike keys, roles change the revision of users, which ends open streams and
//! writes in flight, and no deletion of a range can remove them. Members of every version can
//! apply and store them.

use crate::Who;
use std::ops::Bound;
use std::sync::Arc;
use synod_mvcc::Users;

/// Followed by the name's length, the name, the user's last number and the time, with colons.
const DELETED: &str = "synod:deleted:";
/// The prefix of the record of a revoked certificate. Its serial number follows, in lowercase
/// hexadecimal without leading zeros.
pub const REVOKED: &str = "synod:revoked:";
/// The gRPC metadata that makes `RoleList` include records.
pub const RECORDS_HEADER: &str = "synod-records";

/// Returns whether a role is a record of a deletion or a revocation.
pub fn is_record(role: &str) -> bool {
    role.starts_with(DELETED) || role.starts_with(REVOKED)
}

/// The deletion of a user.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Deletion {
    /// The user's last number. Later users of the name have higher ones.
    pub number: u64,
    /// Unix time, ms.
    pub at_ms: u64,
}

fn deletions_of(name: &str) -> String {
    format!("{DELETED}{}:{name}:", name.len())
}

impl Deletion {
    /// Returns the name of the role that records this deletion.
    pub fn record(self, name: &str) -> String {
        format!("{}{}:{}", deletions_of(name), self.number, self.at_ms)
    }

    /// Returns the latest deletion of a user of this name.
    pub fn last(users: &Users, name: &str) -> Option<Deletion> {
        Deletion::last_below(users, &deletions_of(name))
    }

    fn last_below(users: &Users, prefix: &str) -> Option<Deletion> {
        let roles = users.roles.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let parse = |rest: &str| {
            let (number, at_ms) = rest.split_once(':')?;
            Some(Deletion { number: number.parse().ok()?, at_ms: at_ms.parse().ok()? })
        };
        roles.map_while(|(role, _)| role.strip_prefix(prefix)).filter_map(parse).max()
    }
}

/// A user's identity: the name, and the user's number when the caller authenticated. An ID made
/// from a name alone means the first user who ever had that name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UserId {
    name: Arc<str>,
    number: u64,
    /// The record that would revoke the certificate with which the caller authenticated.
    revocation: Option<Arc<str>>,
}

impl From<&str> for UserId {
    fn from(name: &str) -> UserId {
        UserId { name: name.into(), number: 0, revocation: None }
    }
}

impl From<String> for UserId {
    fn from(name: String) -> UserId {
        UserId::from(name.as_str())
    }
}

impl UserId {
    /// Returns the ID of the user who has this name now or, if there is none, gets it next.
    pub fn current(users: &Users, name: Arc<str>) -> UserId {
        let number = users.users.get(&*name).map_or(users.revision + 1, |user| user.number);
        UserId { name, number, revocation: None }
    }

    /// Returns the user's name.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Returns the user's number at the time of authentication.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether this user still exists. A new password changes a user's number too, so a
    /// different number proves nothing without a recorded deletion.
    pub fn exists(&self, users: &Users) -> bool {
        users.users.get(&*self.name).is_some_and(|user| {
            user.number == self.number
                || Deletion::last(users, &self.name).is_none_or(|last| last.number < self.number)
        })
    }

    /// Returns whether the caller authenticated with a certificate that is now revoked.
    pub fn is_revoked(&self, users: &Users) -> bool {
        self.revocation.as_deref().is_some_and(|record| users.roles.contains_key(record))
    }
}

/// A verified client certificate. The names of its records are built once per connection.
#[derive(Debug)]
pub struct Certificate {
    name: Option<Arc<str>>,
    issued_ms: u64,
    revocation: Arc<str>,
    deletions: String,
}

impl Certificate {
    /// `serial` is written as after [`REVOKED`], and `issued_ms` is Unix time.
    pub fn new(name: Option<Arc<str>>, serial: &str, issued_ms: u64) -> Certificate {
        let name = name.filter(|name| !name.is_empty());
        let deletions = deletions_of(name.as_deref().unwrap_or_default());
        Certificate { name, issued_ms, revocation: format!("{REVOKED}{serial}").into(), deletions }
    }

    /// Returns whether the certificate is revoked.
    pub fn is_revoked(&self, users: &Users) -> bool {
        users.roles.contains_key(&*self.revocation)
    }

    /// Returns whom the certificate identifies. One that was issued before the latest deletion of
    /// its name identifies a deleted user.
    pub fn holder(&self, users: &Users) -> Who {
        let Some(name) = &self.name else { return Who::Nobody };
        let mut id = UserId::current(users, name.clone());
        let deletion = Deletion::last_below(users, &self.deletions);
        if deletion.is_some_and(|deletion| self.issued_ms <= deletion.at_ms) {
            id.number = 0;
        }
        id.revocation = Some(self.revocation.clone());
        Who::User(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Action, Denial, Need, ResourcePolicy, decide};
    use synod_mvcc::User;

    /// Adds a user, or changes the password.
    fn set(users: &mut Users, name: &str) {
        users.revision += 1;
        users.users.insert(name.into(), User { number: users.revision, ..User::default() });
    }

    fn delete(users: &mut Users, name: &str, at_ms: u64) {
        let number = users.users.remove(name).expect("a user").number;
        users.roles.insert(Deletion { number, at_ms }.record(name), Vec::new());
        users.revision += 2;
    }

    fn denial(users: &Users, who: &Who) -> Option<Denial> {
        decide(users, who, Action::Call(Need::User), ResourcePolicy::Abstains).err()
    }

    #[test]
    fn an_id_outlives_a_password_but_not_its_user() {
        let mut users = Users { enabled: true, ..Users::default() };
        let mut earlier = Vec::new();
        // Enough rounds for numbers of one and of two digits.
        for round in 0..5 {
            set(&mut users, "ann");
            let who = Who::User(UserId::current(&users, "ann".into()));
            set(&mut users, "ann");
            assert_eq!(denial(&users, &who), None);
            assert!(earlier.iter().all(|old| denial(&users, old) == Some(Denial::UnknownUser)));
            delete(&mut users, "ann", round);
            assert_eq!(denial(&users, &who), Some(Denial::UnknownUser));
            earlier.push(who);
        }
        assert_eq!(Deletion::last(&users, "an"), None);
        assert_eq!(Deletion::last(&users, "ann:3"), None);
    }

    #[test]
    fn a_certificate_counts_until_its_user_is_deleted() {
        let mut users = Users { enabled: true, ..Users::default() };
        let issued = |ms| Certificate::new(Some("ann".into()), "1f", ms);
        let before_the_user = issued(10).holder(&users);
        set(&mut users, "ann");
        assert_eq!(denial(&users, &before_the_user), None);
        delete(&mut users, "ann", 20);
        let before_the_next = issued(21).holder(&users);
        set(&mut users, "ann");
        assert_eq!(denial(&users, &before_the_user), Some(Denial::UnknownUser));
        assert_eq!(denial(&users, &issued(10).holder(&users)), Some(Denial::UnknownUser));
        assert_eq!(denial(&users, &before_the_next), None);
        assert_eq!(Certificate::new(Some("".into()), "1f", 30).holder(&users), Who::Nobody);
    }

    #[test]
    fn a_revocation_reaches_callers_who_have_authenticated() {
        let mut users = Users { enabled: true, ..Users::default() };
        set(&mut users, "ann");
        let holder = |serial| Certificate::new(Some("ann".into()), serial, 1).holder(&users);
        let (leaked, other) = (holder("1f"), holder("1f0"));
        users.roles.insert(format!("{REVOKED}1f"), Vec::new());
        assert_eq!(denial(&users, &leaked), Some(Denial::Revoked));
        assert_eq!(denial(&users, &other), None);
    }
}
