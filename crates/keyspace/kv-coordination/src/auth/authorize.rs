//! The single authorization decision for all APIs.

use crate::txn::single_key;
use crate::{APPLICATIONS, Principal, RequiredAccess, prefix_range};
use std::fmt;
use synod_kv_state::{AuthStore, KeyPermission, KeyRange, RangeGrant};

/// An action on a resource, to be authorized.
#[derive(Clone, Copy, Debug)]
pub enum AuthAction<'a> {
    /// Make a call, before its keys are known.
    Call(RequiredAccess),
    /// Access to keys. Locks, files, services, buckets and znodes are authorized through keys that
    /// represent them.
    Keys(&'a KeyRange, KeyPermission),
    /// Use at least one key of a range.
    AnyKey(&'a KeyRange, KeyPermission),
    /// Use a resource owned by the named user.
    OwnedBy(&'a str),
    /// Read the permissions of a role.
    ReadRole(&'a str),
}

impl AuthAction<'_> {
    /// Returns the resource's name for the audit log. It is empty if the call names none.
    pub fn resource(&self) -> &[u8] {
        match self {
            AuthAction::Call(_) => b"",
            AuthAction::Keys(range, _) | AuthAction::AnyKey(range, _) => &range.key,
            AuthAction::OwnedBy(name) | AuthAction::ReadRole(name) => name.as_bytes(),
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
pub enum DenialReason {
    /// The request names no user.
    Anonymous,
    /// The user does not exist, or has been deleted since authenticating.
    UnknownUser,
    /// The caller's certificate is revoked.
    Revoked,
    /// The action needs the role `root`.
    NotRoot,
    /// No role of the user has the permission.
    NoPermission,
    /// The resource is another user's.
    NotOwner,
    /// The cluster is another local user's.
    Guest,
    /// The resource's policy or ACL forbids it.
    Policy,
}

impl fmt::Display for DenialReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DenialReason::Anonymous => "the request does not specify a user",
            DenialReason::UnknownUser => "the user does not exist, or was deleted",
            DenialReason::Revoked => "the certificate is revoked",
            DenialReason::NotRoot => "the user does not have the root role",
            DenialReason::NoPermission => "none of the user's roles grants this permission",
            DenialReason::NotOwner => "the resource belongs to another user",
            DenialReason::Guest => {
                "permission denied: this cluster belongs to the user who started it, and others may \
                 only use keys outside synod/. Start your own with `synod up --port-offset 1000`"
            }
            DenialReason::Policy => "a policy or an ACL forbids the request",
        })
    }
}

impl ResourcePolicy {
    /// Combines this verdict with the verdict of the caller's roles. A policy denial always wins;
    /// otherwise the action is allowed if either allows it.
    pub fn combine(self, by_roles: Result<(), DenialReason>) -> Result<(), DenialReason> {
        match self {
            ResourcePolicy::Abstains => by_roles,
            ResourcePolicy::Allows => Ok(()),
            ResourcePolicy::Denies => Err(DenialReason::Policy),
        }
    }
}

/// Decides whether `principal` may perform an action. While authentication is disabled, only the
/// policy can deny it, except to a guest.
pub fn check_access(
    users: &AuthStore,
    principal: &Principal,
    action: AuthAction<'_>,
    policy: ResourcePolicy,
) -> Result<(), DenialReason> {
    policy.combine(match principal {
        _ if users.enabled => check_roles(users, principal, action),
        Principal::Guest if !super::guests::allows(action) => Err(DenialReason::Guest),
        _ => Ok(()),
    })
}

/// Returns the verdict of the caller's roles, even while authentication is disabled. S3 needs this:
/// its requests are always signed, and it reads a bucket's ACLs only if the roles deny access.
pub fn check_roles(
    users: &AuthStore,
    principal: &Principal,
    action: AuthAction<'_>,
) -> Result<(), DenialReason> {
    let id = match (principal, action) {
        (Principal::Member, _) | (_, AuthAction::Call(RequiredAccess::Public)) => return Ok(()),
        (Principal::Anonymous | Principal::Guest, _) => return Err(DenialReason::Anonymous),
        (Principal::User(id), _) => id,
    };
    if id.is_revoked(users) {
        return Err(DenialReason::Revoked);
    }
    let name: &str = id.name();
    let user =
        users.users.get(name).filter(|_| id.exists(users)).ok_or(DenialReason::UnknownUser)?;
    let has_any_key = |range: &KeyRange, permission| {
        let mut grants = user.roles.iter().filter_map(|role| users.roles.get(role)).flatten();
        let permits = |grant: &RangeGrant| {
            if permission == KeyPermission::Read { grant.read } else { grant.write }
        };
        grants.any(|grant| permits(grant) && grant.range.overlaps(range))
    };
    let (allowed, denial) = match action {
        AuthAction::Call(RequiredAccess::Public | RequiredAccess::User) => return Ok(()),
        AuthAction::Call(RequiredAccess::Root) => (false, DenialReason::NotRoot),
        AuthAction::Call(RequiredAccess::Api(key, permission)) => {
            (users.is_permitted(name, &single_key(key), permission), DenialReason::NoPermission)
        }
        AuthAction::Call(RequiredAccess::ApiOrApplication(key, permission)) => (
            users.is_permitted(name, &single_key(key), permission)
                || has_any_key(&prefix_range(APPLICATIONS.as_bytes()), permission),
            DenialReason::NoPermission,
        ),
        AuthAction::Call(RequiredAccess::Worker) => (
            crate::worker_name(users, principal).is_some()
                || users.is_permitted(name, &single_key(crate::JOBS), KeyPermission::Write),
            DenialReason::NoPermission,
        ),
        AuthAction::Keys(range, permission) => (
            users.is_permitted(name, range, permission)
                || super::patterns::is_permitted(users, name, range, permission),
            DenialReason::NoPermission,
        ),
        AuthAction::AnyKey(range, permission) => {
            (has_any_key(range, permission), DenialReason::NoPermission)
        }
        AuthAction::OwnedBy(owner) => (owner == name, DenialReason::NotOwner),
        AuthAction::ReadRole(role) => (user.roles.contains(role), DenialReason::NotRoot),
    };
    if allowed || users.is_root(name) { Ok(()) } else { Err(denial) }
}

#[cfg(test)]
mod tests {
    use super::ResourcePolicy::{Abstains, Allows, Denies};
    use super::*;
    use crate::prefix_range;
    use synod_kv_state::{ROOT, User};

    fn users() -> AuthStore {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        for (name, role) in [("ann", "reader"), (ROOT, ROOT)] {
            let user = User { roles: [role.to_owned()].into(), ..User::default() };
            users.users.insert(name.into(), user);
        }
        let grant = RangeGrant { range: prefix_range(b"app/"), read: true, write: false };
        users.roles.insert("reader".into(), vec![grant]);
        users
    }

    #[test]
    fn each_denial_has_the_right_reason() {
        let users = users();
        let key = single_key("app/x");
        let wider = prefix_range(b"a");
        let disjoint = prefix_range(b"b");
        let denial =
            |principal: Principal, action| check_access(&users, &principal, action, Abstains).err();
        for (action, for_ann) in [
            (AuthAction::Call(RequiredAccess::User), None),
            (AuthAction::Call(RequiredAccess::Root), Some(DenialReason::NotRoot)),
            (AuthAction::Call(RequiredAccess::READ_NODE), Some(DenialReason::NoPermission)),
            (AuthAction::Keys(&key, KeyPermission::Read), None),
            (AuthAction::Keys(&key, KeyPermission::Write), Some(DenialReason::NoPermission)),
            (AuthAction::AnyKey(&wider, KeyPermission::Read), None),
            (AuthAction::AnyKey(&wider, KeyPermission::Write), Some(DenialReason::NoPermission)),
            (AuthAction::AnyKey(&disjoint, KeyPermission::Read), Some(DenialReason::NoPermission)),
            (AuthAction::OwnedBy("ann"), None),
            (AuthAction::OwnedBy("bob"), Some(DenialReason::NotOwner)),
            (AuthAction::ReadRole("reader"), None),
            (AuthAction::ReadRole("writer"), Some(DenialReason::NotRoot)),
        ] {
            assert_eq!(denial(Principal::User("ann".into()), action), for_ann, "{action:?}");
            assert_eq!(
                denial(Principal::User("bob".into()), action),
                Some(DenialReason::UnknownUser)
            );
            assert_eq!(denial(Principal::User("".into()), action), Some(DenialReason::UnknownUser));
            assert_eq!(denial(Principal::Anonymous, action), Some(DenialReason::Anonymous));
            assert_eq!(denial(Principal::User(ROOT.into()), action), None);
            assert_eq!(denial(Principal::Member, action), None);
        }
        assert_eq!(denial(Principal::Anonymous, AuthAction::Call(RequiredAccess::Public)), None);
    }

    #[test]
    fn policy_overrides_roles_and_applies_without_auth() {
        let root = Principal::User(ROOT.into());
        let action = AuthAction::Call(RequiredAccess::Root);
        assert_eq!(check_access(&users(), &root, action, Denies), Err(DenialReason::Policy));
        assert_eq!(check_access(&users(), &Principal::Anonymous, action, Allows), Ok(()));
        let off = AuthStore::default();
        assert_eq!(check_access(&off, &Principal::Anonymous, action, Abstains), Ok(()));
        assert_eq!(
            check_access(&off, &Principal::Anonymous, action, Denies),
            Err(DenialReason::Policy)
        );
    }
}
