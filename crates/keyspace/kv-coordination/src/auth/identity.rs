//! Distinguishes a user from earlier users of the same name, and a valid certificate from a revoked
//! one.
//!
//! User deletions and certificate revocations are recorded as roles without permissions, under
//! reserved names. Unlike keys, roles change the auth revision, which ends open streams and
//! in-flight writes, and a range deletion cannot remove them. Members of every version can apply
//! and store them.

use crate::Principal;
use std::ops::Bound;
use std::sync::Arc;
use synod_kv_state::AuthStore;

/// The prefix of a user deletion record. It is followed by the name's length, the name, the user's
/// last number and the time, separated by colons.
const DELETED_PREFIX: &str = "synod:deleted:";
/// The prefix of the record of a revoked certificate. Its serial number follows, in lowercase
/// hexadecimal without leading zeros.
pub const REVOKED_PREFIX: &str = "synod:revoked:";
/// The gRPC metadata that makes `RoleList` include records.
pub const RECORDS_HEADER: &str = "synod-records";

/// Returns whether a role is a record of a deletion or a revocation.
pub fn is_record(role: &str) -> bool {
    role.starts_with(DELETED_PREFIX) || role.starts_with(REVOKED_PREFIX)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UserDeletion {
    /// The user's last number. Later users with the same name have higher numbers.
    pub number: u64,
    /// Unix time, ms.
    pub at_ms: u64,
}

fn deletion_prefix(name: &str) -> String {
    format!("{DELETED_PREFIX}{}:{name}:", name.len())
}

impl UserDeletion {
    /// Returns the name of the role that records this deletion.
    pub fn record(self, name: &str) -> String {
        format!("{}{}:{}", deletion_prefix(name), self.number, self.at_ms)
    }

    /// Returns the latest deletion of a user of this name.
    pub fn last(users: &AuthStore, name: &str) -> Option<UserDeletion> {
        UserDeletion::last_with_prefix(users, &deletion_prefix(name))
    }

    fn last_with_prefix(users: &AuthStore, prefix: &str) -> Option<UserDeletion> {
        let roles = users.roles.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let parse = |rest: &str| {
            let (number, at_ms) = rest.split_once(':')?;
            Some(UserDeletion { number: number.parse().ok()?, at_ms: at_ms.parse().ok()? })
        };
        roles.map_while(|(role, _)| role.strip_prefix(prefix)).filter_map(parse).max()
    }
}

/// A user's identity: the name, and the user's number when the caller authenticated. An ID created
/// from a name alone refers to the first user who ever had that name.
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
    /// Returns the ID of the current user with this name or, if there is none, of the next user
    /// created with it.
    pub fn current(users: &AuthStore, name: Arc<str>) -> UserId {
        let number = users.users.get(&*name).map_or(users.revision + 1, |user| user.number);
        UserId { name, number, revocation: None }
    }

    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Returns the user's number at the time of authentication.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the same user, whose rights no longer depend on a certificate.
    #[must_use]
    pub fn without_certificate(self) -> UserId {
        UserId { revocation: None, ..self }
    }

    /// Encodes the identity, for a node that will check its rights again later.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(&*self.name, self.number, self.revocation.as_deref()))
            .unwrap_or_default()
    }

    /// Decodes the result of [`UserId::encode`]. The caller must have verified where it comes from.
    pub fn decode(bytes: &[u8]) -> Option<UserId> {
        let (name, number, revocation): (String, u64, Option<String>) =
            serde_json::from_slice(bytes).ok()?;
        Some(UserId { name: name.into(), number, revocation: revocation.map(Into::into) })
    }

    /// Returns whether this user still exists. A new password changes a user's number too, so a
    /// different number proves nothing without a recorded deletion.
    pub fn exists(&self, users: &AuthStore) -> bool {
        users.users.get(&*self.name).is_some_and(|user| {
            user.number == self.number
                || UserDeletion::last(users, &self.name)
                    .is_none_or(|last| last.number < self.number)
        })
    }

    /// Returns the serial number of the certificate with which the caller authenticated.
    pub fn serial(&self) -> Option<&str> {
        self.revocation.as_deref()?.strip_prefix(REVOKED_PREFIX)
    }

    /// Returns whether the caller authenticated with a certificate that is now revoked.
    pub fn is_revoked(&self, users: &AuthStore) -> bool {
        self.revocation.as_deref().is_some_and(|record| users.roles.contains_key(record))
    }
}

/// A verified client certificate. The names of its records are built once per connection.
#[derive(Debug)]
pub struct ClientCertificate {
    name: Option<Arc<str>>,
    issued_ms: u64,
    expires_ms: u64,
    revocation: Arc<str>,
    deletion_prefix: String,
}

impl ClientCertificate {
    /// Creates a certificate. `serial` has the format described at [`REVOKED_PREFIX`], and
    /// `issued_ms` is Unix time.
    pub fn new(name: Option<Arc<str>>, serial: &str, issued_ms: u64) -> ClientCertificate {
        let name = name.filter(|name| !name.is_empty());
        let deletions = deletion_prefix(name.as_deref().unwrap_or_default());
        ClientCertificate {
            name,
            issued_ms,
            expires_ms: u64::MAX,
            revocation: format!("{REVOKED_PREFIX}{serial}").into(),
            deletion_prefix: deletions,
        }
    }

    /// Sets the end of the certificate's validity, in Unix time.
    pub fn expiring(self, expires_ms: u64) -> ClientCertificate {
        ClientCertificate { expires_ms, ..self }
    }

    pub fn expires_ms(&self) -> u64 {
        self.expires_ms
    }

    pub fn serial(&self) -> &str {
        &self.revocation[REVOKED_PREFIX.len()..]
    }

    /// Returns the certificate's common name.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns whether the certificate's user was deleted after the certificate was issued.
    pub fn is_of_deleted_user(&self, users: &AuthStore) -> bool {
        let deletion = UserDeletion::last_with_prefix(users, &self.deletion_prefix);
        deletion.is_some_and(|deletion| self.issued_ms <= deletion.at_ms)
    }

    /// Returns whether the certificate is revoked.
    pub fn is_revoked(&self, users: &AuthStore) -> bool {
        users.roles.contains_key(&*self.revocation)
    }

    /// Returns the certificate's principal. A certificate issued before the latest deletion of a
    /// user with its name identifies a deleted user.
    pub fn principal(&self, users: &AuthStore) -> Principal {
        let Some(name) = &self.name else { return Principal::Anonymous };
        let mut id = UserId::current(users, name.clone());
        if self.is_of_deleted_user(users) {
            id.number = 0;
        }
        id.revocation = Some(self.revocation.clone());
        Principal::User(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AuthAction, DenialReason, RequiredAccess, ResourcePolicy, check_access};
    use synod_kv_state::User;

    /// Adds a user, or changes the password.
    fn set(users: &mut AuthStore, name: &str) {
        users.revision += 1;
        users.users.insert(name.into(), User { number: users.revision, ..User::default() });
    }

    fn delete(users: &mut AuthStore, name: &str, at_ms: u64) {
        let number = users.users.remove(name).unwrap().number;
        users.roles.insert(UserDeletion { number, at_ms }.record(name), Vec::new());
        users.revision += 2;
    }

    fn denial(users: &AuthStore, principal: &Principal) -> Option<DenialReason> {
        check_access(
            users,
            principal,
            AuthAction::Call(RequiredAccess::User),
            ResourcePolicy::Abstains,
        )
        .err()
    }

    #[test]
    fn user_id_survives_password_change_but_not_deletion() {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        let mut earlier = Vec::new();
        // Enough rounds for numbers of one and of two digits.
        for round in 0..5 {
            set(&mut users, "ann");
            let principal = Principal::User(UserId::current(&users, "ann".into()));
            set(&mut users, "ann");
            assert_eq!(denial(&users, &principal), None);
            assert!(
                earlier.iter().all(|old| denial(&users, old) == Some(DenialReason::UnknownUser))
            );
            delete(&mut users, "ann", round);
            assert_eq!(denial(&users, &principal), Some(DenialReason::UnknownUser));
            earlier.push(principal);
        }
        assert_eq!(UserDeletion::last(&users, "an"), None);
        assert_eq!(UserDeletion::last(&users, "ann:3"), None);
    }

    #[test]
    fn certificate_is_valid_until_its_user_is_deleted() {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        let issued = |ms| ClientCertificate::new(Some("ann".into()), "1f", ms);
        let before_the_user = issued(10).principal(&users);
        set(&mut users, "ann");
        assert_eq!(denial(&users, &before_the_user), None);
        delete(&mut users, "ann", 20);
        let before_the_next = issued(21).principal(&users);
        set(&mut users, "ann");
        assert_eq!(denial(&users, &before_the_user), Some(DenialReason::UnknownUser));
        assert_eq!(denial(&users, &issued(10).principal(&users)), Some(DenialReason::UnknownUser));
        assert_eq!(denial(&users, &before_the_next), None);
        assert_eq!(
            ClientCertificate::new(Some("".into()), "1f", 30).principal(&users),
            Principal::Anonymous
        );
    }

    #[test]
    fn revocation_applies_to_authenticated_callers() {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        set(&mut users, "ann");
        let holder =
            |serial| ClientCertificate::new(Some("ann".into()), serial, 1).principal(&users);
        let leaked = holder("1f");
        let other = holder("1f0");
        users.roles.insert(format!("{REVOKED_PREFIX}1f"), Vec::new());
        assert_eq!(denial(&users, &leaked), Some(DenialReason::Revoked));
        assert_eq!(denial(&users, &other), None);
    }
}
