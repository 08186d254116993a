//! The single authorization decision for all APIs.

use crate::txn::one;
use crate::{Need, Who};
use std::fmt;
use synod_mvcc::{Grant, KeyRange, Right, Users};

/// An action on a resource, to be authorized.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Make a call, before its keys are known.
    Call(Need),
    /// Use keys. Locks, files, services, buckets and znodes have keys that stand for them.
    Keys(&'a KeyRange, Right),
    /// Use at least one key of a range.
    AnyKey(&'a KeyRange, Right),
    /// Use something that belongs to the user of this name.
    OwnedBy(&'a str),
    /// Read the rights of a role.
    ReadRole(&'a str),
}

impl Action<'_> {
    /// Returns the resource's name for the audit log. It is empty if the call names none.
    pub fn resource(&self) -> &[u8] {
        match self {
            Action::Call(_) => b"",
            Action::Keys(range, _) | Action::AnyKey(range, _) => &range.key,
            Action::OwnedBy(name) | Action::ReadRole(name) => name.as_bytes(),
        }
    }
}

/// The verdict of the resource's own rules: a bucket's policy and ACLs, or a znode's ACL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResourcePolicy {
    /// Roles decide.
    Abstains,
    /// The action is allowed even without a role.
    Allows,
    /// The action is refused even with a role.
    Denies,
}

/// Why an action is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Denial {
    /// The request names no user.
    Anonymous,
    /// The user does not exist, or has been deleted since authenticating.
    UnknownUser,
    /// The caller's certificate is revoked.
    Revoked,
    /// The action needs the role `root`.
    NotRoot,
    /// No role of the user has the right.
    NoRight,
    /// The resource is another user's.
    NotOwner,
    /// The resource's policy or ACL forbids it.
    Policy,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Denial::Anonymous => "the request names no user",
            Denial::UnknownUser => "the user does not exist, or was deleted",
            Denial::Revoked => "the certificate is revoked",
            Denial::NotRoot => "the user lacks the role root",
            Denial::NoRight => "no role of the user has the right",
            Denial::NotOwner => "it belongs to another user",
            Denial::Policy => "a policy or an ACL forbids it",
        })
    }
}

impl ResourcePolicy {
    /// Combines this verdict with that of the caller's roles: a denial wins, and otherwise one
    /// permission is enough.
    pub fn combine(self, by_roles: Result<(), Denial>) -> Result<(), Denial> {
        match self {
            ResourcePolicy::Abstains => by_roles,
            ResourcePolicy::Allows => Ok(()),
            ResourcePolicy::Denies => Err(Denial::Policy),
        }
    }
}

/// Decides whether `who` may perform an action. While users are off, only the policy can refuse.
pub fn decide(
    users: &Users,
    who: &Who,
    action: Action<'_>,
    policy: ResourcePolicy,
) -> Result<(), Denial> {
    policy.combine(if users.enabled { by_roles(users, who, action) } else { Ok(()) })
}

/// Returns the verdict of the caller's roles, even while users are off. S3 needs it in this form: its
/// requests are always signed, and it reads a bucket's ACLs only if the roles refuse.
pub fn by_roles(users: &Users, who: &Who, action: Action<'_>) -> Result<(), Denial> {
    let id = match (who, action) {
        (Who::Member, _) | (_, Action::Call(Need::Nothing)) => return Ok(()),
        (Who::Nobody, _) => return Err(Denial::Anonymous),
        (Who::User(id), _) => id,
    };
    if id.is_revoked(users) {
        return Err(Denial::Revoked);
    }
    let name: &str = id.name();
    let user = users.users.get(name).filter(|_| id.exists(users)).ok_or(Denial::UnknownUser)?;
    let (allowed, denial) = match action {
        Action::Call(Need::Nothing | Need::User) => return Ok(()),
        Action::Call(Need::Root) => (false, Denial::NotRoot),
        Action::Call(Need::Api(key, right)) => (users.may(name, &one(key), right), Denial::NoRight),
        Action::Keys(range, right) => (users.may(name, range, right), Denial::NoRight),
        Action::AnyKey(range, right) => {
            let mut grants = user.roles.iter().filter_map(|role| users.roles.get(role)).flatten();
            let gives = |grant: &Grant| if right == Right::Read { grant.read } else { grant.write };
            (grants.any(|grant| gives(grant) && grant.range.overlaps(range)), Denial::NoRight)
        }
        Action::OwnedBy(owner) => (owner == name, Denial::NotOwner),
        Action::ReadRole(role) => (user.roles.contains(role), Denial::NotRoot),
    };
    if allowed || users.is_root(name) { Ok(()) } else { Err(denial) }
}

#[cfg(test)]
mod tests {
    use super::ResourcePolicy::{Abstains, Allows, Denies};
    use super::*;
    use crate::prefix_range;
    use synod_mvcc::{ROOT, User};

    fn users() -> Users {
        let mut users = Users { enabled: true, ..Users::default() };
        for (name, role) in [("ann", "reader"), (ROOT, ROOT)] {
            let user = User { roles: [role.to_owned()].into(), ..User::default() };
            users.users.insert(name.into(), user);
        }
        let grant = Grant { range: prefix_range(b"app/"), read: true, write: false };
        users.roles.insert("reader".into(), vec![grant]);
        users
    }

    #[test]
    fn each_refusal_has_its_reason() {
        let (users, key) = (users(), one("app/x"));
        let (wider, apart) = (prefix_range(b"a"), prefix_range(b"b"));
        let ask = |who: Who, action| decide(&users, &who, action, Abstains).err();
        for (action, for_ann) in [
            (Action::Call(Need::User), None),
            (Action::Call(Need::Root), Some(Denial::NotRoot)),
            (Action::Call(Need::SEE_NODE), Some(Denial::NoRight)),
            (Action::Keys(&key, Right::Read), None),
            (Action::Keys(&key, Right::Write), Some(Denial::NoRight)),
            (Action::AnyKey(&wider, Right::Read), None),
            (Action::AnyKey(&wider, Right::Write), Some(Denial::NoRight)),
            (Action::AnyKey(&apart, Right::Read), Some(Denial::NoRight)),
            (Action::OwnedBy("ann"), None),
            (Action::OwnedBy("bob"), Some(Denial::NotOwner)),
            (Action::ReadRole("reader"), None),
            (Action::ReadRole("writer"), Some(Denial::NotRoot)),
        ] {
            assert_eq!(ask(Who::User("ann".into()), action), for_ann, "{action:?}");
            assert_eq!(ask(Who::User("bob".into()), action), Some(Denial::UnknownUser));
            assert_eq!(ask(Who::User("".into()), action), Some(Denial::UnknownUser));
            assert_eq!(ask(Who::Nobody, action), Some(Denial::Anonymous));
            assert_eq!(ask(Who::User(ROOT.into()), action), None);
            assert_eq!(ask(Who::Member, action), None);
        }
        assert_eq!(ask(Who::Nobody, Action::Call(Need::Nothing)), None);
    }

    #[test]
    fn a_policy_overrides_roles_and_holds_without_users() {
        let (root, action) = (Who::User(ROOT.into()), Action::Call(Need::Root));
        assert_eq!(decide(&users(), &root, action, Denies), Err(Denial::Policy));
        assert_eq!(decide(&users(), &Who::Nobody, action, Allows), Ok(()));
        let off = Users::default();
        assert_eq!(decide(&off, &Who::Nobody, action, Abstains), Ok(()));
        assert_eq!(decide(&off, &Who::Nobody, action, Denies), Err(Denial::Policy));
    }
}
