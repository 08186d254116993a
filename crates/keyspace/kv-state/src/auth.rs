//! Users, roles and key permissions, following etcd's access control rules.
//!
//! **Invariants**
//! - Every successful change advances [`AuthStore::revision`], so a caller can tell whether an earlier
//!   permission check still holds.
//! - While authentication is enabled, a user `root` with the role `root` exists.
//! - Cells other than the first store only that revision, not the users. They reject commands
//!   authorized at an earlier revision.
//! - User numbers are never reused, so a token signed before a deletion or password change is
//!   invalid afterwards.

use crate::types::KeyRange;
use crate::{Space, meta};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

/// The name of the superuser and of its role.
pub const ROOT: &str = "root";

/// A permission on keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyPermission {
    /// Read access.
    Read,
    /// Write access.
    Write,
}

/// A role's permissions on a key range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeGrant {
    pub range: KeyRange,
    /// Whether the role may read the keys.
    pub read: bool,
    /// Whether the role may write the keys.
    pub write: bool,
}

#[derive(Clone, PartialEq, Eq, Default)]
pub struct User {
    /// A unique number that changes with each password.
    pub number: u64,
    /// The bcrypt password hash. Empty for a user who authenticates only by certificate.
    pub hash: String,
    pub roles: BTreeSet<String>,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("number", &self.number).field("roles", &self.roles).finish()
    }
}

/// All users and roles.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthStore {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The revision, incremented on each change.
    pub revision: u64,
    /// The secret that signs tokens.
    pub secret: Bytes,
    /// The users, by name.
    pub users: BTreeMap<String, User>,
    /// Each role's grants, by role name.
    pub roles: BTreeMap<String, Vec<RangeGrant>>,
}

impl Default for AuthStore {
    fn default() -> AuthStore {
        AuthStore {
            enabled: false,
            revision: 1,
            secret: Bytes::new(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

impl fmt::Debug for AuthStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Users(revision {}, {} users)", self.revision, self.users.len())
    }
}

/// A change of users or roles.
#[derive(Clone, PartialEq, Eq)]
pub enum AuthChange {
    /// Enables authentication. The value becomes the token secret unless one exists.
    Enable(Bytes),
    /// Disables authentication.
    Disable,
    /// Adds a user with a password hash.
    AddUser(String, String),
    DeleteUser(String),
    /// Replaces a user's password hash.
    SetPassword(String, String),
    /// Grants a role to a user.
    GrantRole(String, String),
    /// Revokes a role from a user.
    RevokeRole(String, String),
    AddRole(String),
    /// Deletes a role and revokes it from all users.
    DeleteRole(String),
    /// Sets a role's permissions on a range, replacing any grant on the identical range.
    GrantPermission(String, RangeGrant),
    /// Removes a role's grant on this range.
    RevokePermission(String, KeyRange),
    /// Propagates the first cell's user revision to another cell.
    SyncRevision(u64),
}

impl fmt::Debug for AuthChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Never print secrets or hashes.
        f.write_str(match self {
            AuthChange::Enable(_) => "Enable",
            AuthChange::Disable => "Disable",
            AuthChange::AddUser(..) => "AddUser",
            AuthChange::DeleteUser(_) => "DeleteUser",
            AuthChange::SetPassword(..) => "SetPassword",
            AuthChange::GrantRole(..) => "GrantRole",
            AuthChange::RevokeRole(..) => "RevokeRole",
            AuthChange::AddRole(_) => "AddRole",
            AuthChange::DeleteRole(_) => "DeleteRole",
            AuthChange::GrantPermission(..) => "Allow",
            AuthChange::RevokePermission(..) => "Forbid",
            AuthChange::SyncRevision(_) => "Follow",
        })
    }
}

/// The reason a change was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuthError {
    /// There is no user `root`.
    NoRoot,
    /// The user `root` lacks the role `root`.
    RootWithoutRole,
    /// The name is taken.
    UserExists,
    /// There is no such user.
    UserNotFound,
    /// The name is taken.
    RoleExists,
    /// There is no such role.
    RoleNotFound,
    /// The user does not have this role.
    RoleNotGranted,
    /// The role has no grant on this range.
    PermissionNotGranted,
    /// `root` cannot be removed while authentication is enabled.
    RootRequired,
    /// The command was never authorized, or users or roles have changed since.
    Stale,
}

impl AuthStore {
    /// Returns whether a user has `permission` on the entire range.
    pub fn is_permitted(&self, user: &str, range: &KeyRange, permission: KeyPermission) -> bool {
        let Some(user) = self.users.get(user) else { return false };
        if user.roles.contains(ROOT) {
            return true;
        }
        let grants = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let matching = grants.filter(|grant| match permission {
            KeyPermission::Read => grant.read,
            KeyPermission::Write => grant.write,
        });
        let mut spans: Vec<_> = matching.map(|grant| span(&grant.range)).collect();
        spans.sort_unstable();
        let (from, to) = span(range);
        let mut covered = from;
        for (start, end) in spans {
            if start > covered {
                return false;
            }
            let Some(end) = end else { return true };
            covered = covered.max(end);
            if to.as_ref().is_some_and(|to| covered >= *to) {
                return true;
            }
        }
        false
    }

    /// Returns whether users or roles were ever changed, which implies that all members support
    /// these commands.
    pub fn was_modified(&self) -> bool {
        self.revision > AuthStore::default().revision
    }

    /// Returns the revision to put in a new token. As in etcd, enabling authentication does not
    /// change it.
    pub fn revision_for_tokens(&self) -> u64 {
        self.revision + u64::from(!self.enabled && self.is_root(ROOT))
    }

    /// Returns whether a user has the role `root`.
    pub fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// Returns the next step in bootstrapping authentication with a passwordless `root`, or `None`
    /// if authentication was ever enabled. Any member may propose a step at any time, even from a
    /// stale state.
    pub fn next_bootstrap_step(&self, secret: Bytes) -> Option<AuthChange> {
        // The secret remains after authentication is disabled.
        if !self.secret.is_empty() {
            return None;
        }
        let root = || ROOT.to_owned();
        Some(match self.users.get(ROOT) {
            None => AuthChange::AddUser(root(), String::new()),
            Some(user) if !user.roles.contains(ROOT) => AuthChange::GrantRole(root(), root()),
            Some(_) => AuthChange::Enable(secret),
        })
    }

    /// Applies a change. On error, nothing is modified.
    pub(crate) fn change(&mut self, change: &AuthChange) -> Result<(), AuthError> {
        let next = self.revision + 1;
        let is_protected_root = |name: &str| self.enabled && name == ROOT;
        match change {
            AuthChange::Enable(secret) => {
                let root = self.users.get(ROOT).ok_or(AuthError::NoRoot)?;
                if !root.roles.contains(ROOT) {
                    return Err(AuthError::RootWithoutRole);
                }
                if self.secret.is_empty() {
                    self.secret = secret.clone();
                }
                self.enabled = true;
            }
            AuthChange::Disable => self.enabled = false,
            AuthChange::SyncRevision(revision) => {
                // A command without a revision counts as stale, whether or not authentication is
                // enabled.
                (self.enabled, self.revision) = (true, self.revision.max(*revision));
                return Ok(());
            }
            AuthChange::AddUser(name, hash) => {
                if self.users.contains_key(name) {
                    return Err(AuthError::UserExists);
                }
                let user = User { number: next, hash: hash.clone(), ..User::default() };
                self.users.insert(name.clone(), user);
            }
            AuthChange::DeleteUser(name) if is_protected_root(name) => {
                return Err(AuthError::RootRequired);
            }
            AuthChange::DeleteUser(name) => {
                self.users.remove(name).ok_or(AuthError::UserNotFound)?;
            }
            AuthChange::SetPassword(name, hash) => {
                let user = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
                (user.number, user.hash) = (next, hash.clone());
            }
            AuthChange::GrantRole(name, role) => {
                let role_exists = role == ROOT || self.roles.contains_key(role);
                let user = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
                if !role_exists {
                    return Err(AuthError::RoleNotFound);
                }
                user.roles.insert(role.clone());
            }
            AuthChange::RevokeRole(name, role) if is_protected_root(name) && role == ROOT => {
                return Err(AuthError::RootRequired);
            }
            AuthChange::RevokeRole(name, role) => {
                let user = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
                if !user.roles.remove(role) {
                    return Err(AuthError::RoleNotGranted);
                }
            }
            _ => self.change_role(change)?,
        }
        self.revision = next;
        Ok(())
    }

    fn change_role(&mut self, change: &AuthChange) -> Result<(), AuthError> {
        match change {
            AuthChange::AddRole(role) => {
                if self.roles.contains_key(role) {
                    return Err(AuthError::RoleExists);
                }
                self.roles.insert(role.clone(), Vec::new());
            }
            AuthChange::DeleteRole(role) if self.enabled && role == ROOT => {
                return Err(AuthError::RootRequired);
            }
            AuthChange::DeleteRole(role) => {
                self.roles.remove(role).ok_or(AuthError::RoleNotFound)?;
                for user in self.users.values_mut() {
                    user.roles.remove(role);
                }
            }
            AuthChange::GrantPermission(role, grant) => {
                let grants = self.roles.get_mut(role).ok_or(AuthError::RoleNotFound)?;
                grants.retain(|known| known.range != grant.range);
                grants.push(grant.clone());
                grants.sort_by_key(|grant| span(&grant.range));
            }
            AuthChange::RevokePermission(role, range) => {
                let grants = self.roles.get_mut(role).ok_or(AuthError::RoleNotFound)?;
                let before = grants.len();
                grants.retain(|known| known.range != *range);
                if grants.len() == before {
                    return Err(AuthError::PermissionNotGranted);
                }
            }
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.push(u8::from(self.enabled));
        put_varint(&mut out, self.revision);
        put_bytes(&mut out, &self.secret);
        put_varint(&mut out, self.users.len() as u64);
        for (name, user) in &self.users {
            put_bytes(&mut out, name.as_bytes());
            put_varint(&mut out, user.number);
            put_bytes(&mut out, user.hash.as_bytes());
            put_varint(&mut out, user.roles.len() as u64);
            user.roles.iter().for_each(|role| put_bytes(&mut out, role.as_bytes()));
        }
        put_varint(&mut out, self.roles.len() as u64);
        for (name, grants) in &self.roles {
            put_bytes(&mut out, name.as_bytes());
            put_varint(&mut out, grants.len() as u64);
            grants.iter().for_each(|grant| put_grant(&mut out, grant));
        }
        out.into()
    }

    /// Decodes a record of a snapshot, if it is the one that holds the users.
    pub fn from_record(
        space: Space,
        key: &[u8],
        record: Bytes,
    ) -> Result<Option<AuthStore>, DecodeError> {
        (space == Space::Meta && key == meta::USERS).then(|| AuthStore::decode(record)).transpose()
    }

    pub(crate) fn decode(record: Bytes) -> Result<AuthStore, DecodeError> {
        let mut r = Reader::new(record);
        let mut store = AuthStore {
            enabled: r.u8("auth-enabled flag")? != 0,
            revision: r.varint("auth revision")?,
            secret: r.bytes("secret")?,
            ..AuthStore::default()
        };
        for _ in 0..r.count("number of users")? {
            let name = r.string("user")?;
            let mut user = User {
                number: r.varint("user's number")?,
                hash: r.string("hash")?,
                ..User::default()
            };
            for _ in 0..r.count("number of roles")? {
                user.roles.insert(r.string("role")?);
            }
            store.users.insert(name, user);
        }
        for _ in 0..r.count("number of roles")? {
            let name = r.string("role")?;
            let count = r.count("number of permissions")?;
            let grants = (0..count).map(|_| read_grant(&mut r)).collect::<Result<_, _>>()?;
            store.roles.insert(name, grants);
        }
        r.end("end of the users")?;
        Ok(store)
    }
}

/// Returns a range's start and exclusive end (`None` if unbounded).
fn span(range: &KeyRange) -> (Vec<u8>, Option<Vec<u8>>) {
    let end = match &range.end[..] {
        [] => Some([&range.key[..], &[0]].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    };
    (range.key.to_vec(), end)
}

fn put_grant(out: &mut Vec<u8>, grant: &RangeGrant) {
    out.push(u8::from(grant.read) | u8::from(grant.write) << 1);
    put_bytes(out, &grant.range.key);
    put_bytes(out, &grant.range.end);
}

fn read_grant(r: &mut Reader) -> Result<RangeGrant, DecodeError> {
    let flags = r.u8("rights")?;
    let range = KeyRange { key: r.bytes("key")?, end: r.bytes("range end")? };
    Ok(RangeGrant { range, read: flags & 1 != 0, write: flags & 2 != 0 })
}

/// Appends a change.
pub(crate) fn put_change(out: &mut Vec<u8>, change: &AuthChange) {
    let mut put = |kind: u8, texts: &[&[u8]]| {
        out.push(kind);
        texts.iter().for_each(|text| put_bytes(out, text));
    };
    match change {
        AuthChange::Enable(secret) => put(1, &[secret]),
        AuthChange::Disable => put(2, &[]),
        AuthChange::AddUser(name, hash) => put(3, &[name.as_bytes(), hash.as_bytes()]),
        AuthChange::DeleteUser(name) => put(4, &[name.as_bytes()]),
        AuthChange::SetPassword(name, hash) => put(5, &[name.as_bytes(), hash.as_bytes()]),
        AuthChange::GrantRole(name, role) => put(6, &[name.as_bytes(), role.as_bytes()]),
        AuthChange::RevokeRole(name, role) => put(7, &[name.as_bytes(), role.as_bytes()]),
        AuthChange::AddRole(role) => put(8, &[role.as_bytes()]),
        AuthChange::DeleteRole(role) => put(9, &[role.as_bytes()]),
        AuthChange::GrantPermission(role, grant) => {
            put(10, &[role.as_bytes()]);
            put_grant(out, grant);
        }
        AuthChange::RevokePermission(role, range) => {
            put(11, &[role.as_bytes(), &range.key, &range.end])
        }
        AuthChange::SyncRevision(revision) => {
            put(12, &[]);
            put_varint(out, *revision);
        }
    }
}

/// Reads what [`put_change`] wrote.
pub(crate) fn read_change(r: &mut Reader) -> Result<AuthChange, DecodeError> {
    let kind = r.u8("kind of change")?;
    let mut text = || r.string("name");
    Ok(match kind {
        1 => AuthChange::Enable(r.bytes("secret")?),
        2 => AuthChange::Disable,
        3 => AuthChange::AddUser(text()?, text()?),
        4 => AuthChange::DeleteUser(text()?),
        5 => AuthChange::SetPassword(text()?, text()?),
        6 => AuthChange::GrantRole(text()?, text()?),
        7 => AuthChange::RevokeRole(text()?, text()?),
        8 => AuthChange::AddRole(text()?),
        9 => AuthChange::DeleteRole(text()?),
        10 => AuthChange::GrantPermission(text()?, read_grant(r)?),
        11 => {
            let role = text()?;
            let range = KeyRange { key: r.bytes("key")?, end: r.bytes("range end")? };
            AuthChange::RevokePermission(role, range)
        }
        12 => AuthChange::SyncRevision(r.varint("auth revision")?),
        _ => return Err(DecodeError { item: "kind of change", offset: 2 }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange { key: key.into(), end: end.into() }
    }

    fn store_with_grants(grants: &[(&'static str, &'static str, bool, bool)]) -> AuthStore {
        let mut users = AuthStore::default();
        let name = || "ann".to_owned();
        let role = || "app".to_owned();
        let mut changes = vec![
            AuthChange::AddUser(name(), "hash".into()),
            AuthChange::AddRole(role()),
            AuthChange::GrantRole(name(), role()),
        ];
        for (key, end, read, write) in grants {
            let grant = RangeGrant { range: range(key, end), read: *read, write: *write };
            changes.push(AuthChange::GrantPermission(role(), grant));
        }
        changes.iter().for_each(|change| users.change(change).expect("the change is valid"));
        users
    }

    #[test]
    fn grants_combine_to_cover_a_range() {
        let users = store_with_grants(&[
            ("a", "c", true, false),
            ("c", "e", true, true),
            ("k", "", true, true),
        ]);
        let is_permitted =
            |key, end, permission| users.is_permitted("ann", &range(key, end), permission);
        assert!(
            is_permitted("a", "e", KeyPermission::Read)
                && is_permitted("b", "d", KeyPermission::Read)
        );
        assert!(
            !is_permitted("a", "f", KeyPermission::Read)
                && !is_permitted("b", "d", KeyPermission::Write)
        );
        assert!(
            is_permitted("k", "", KeyPermission::Write)
                && !is_permitted("k", "l", KeyPermission::Read)
        );
        assert!(
            !is_permitted("a", "\0", KeyPermission::Read)
                && !users.is_permitted("bob", &range("a", ""), KeyPermission::Read)
        );
        let read_all = store_with_grants(&[("\0", "\0", true, false)]);
        assert!(read_all.is_permitted("ann", &range("\0", "\0"), KeyPermission::Read));
        assert!(read_all.is_permitted("ann", &range("x", "\0"), KeyPermission::Read));
    }

    #[test]
    fn root_cannot_be_removed_while_auth_is_enabled() {
        let mut users = AuthStore::default();
        let enable = AuthChange::Enable("secret".into());
        assert_eq!(users.change(&enable), Err(AuthError::NoRoot));
        users.change(&AuthChange::AddUser(ROOT.into(), String::new())).unwrap();
        assert_eq!(users.change(&enable), Err(AuthError::RootWithoutRole));
        users.change(&AuthChange::GrantRole(ROOT.into(), ROOT.into())).unwrap();
        let before = users.revision;
        users.change(&enable).unwrap();
        assert_eq!(users.revision, before + 1);
        for change in
            [AuthChange::DeleteUser(ROOT.into()), AuthChange::RevokeRole(ROOT.into(), ROOT.into())]
        {
            assert_eq!(users.change(&change), Err(AuthError::RootRequired));
        }
        assert_eq!(users.revision, before + 1, "what is refused changes nothing");
        assert!(
            users.is_root(ROOT)
                && users.is_permitted(ROOT, &range("a", "\0"), KeyPermission::Write)
        );
    }

    /// Lagging members repeat steps that others have already done.
    #[test]
    fn concurrent_bootstrap_always_enables_auth() {
        for seed in 0..2_000 {
            let mut random = synod_base::Rng::new(seed);
            let mut log = vec![AuthStore::default()];
            let mut seen = [0; 5];
            while seen.iter().any(|index| log[*index].next_bootstrap_step("s".into()).is_some()) {
                let member = random.below(5) as usize;
                seen[member] += random.below((log.len() - seen[member]) as u64) as usize;
                let Some(step) = log[seen[member]].next_bootstrap_step("s".into()) else {
                    assert!(
                        log[seen[member]].enabled,
                        "seed {seed}: member {member} opens too early"
                    );
                    continue;
                };
                let mut next = log.last().unwrap().clone();
                if next.change(&step).is_ok() {
                    log.push(next);
                }
            }
            assert!(
                log.iter().all(|users| users.enabled || users.secret.is_empty()),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn users_and_changes_round_trip() {
        let users = store_with_grants(&[("a", "c", true, false)]);
        assert_eq!(AuthStore::decode(users.encode()), Ok(users));
        let changes = [
            AuthChange::Enable("s".into()),
            AuthChange::Disable,
            AuthChange::SetPassword("u".into(), "h".into()),
            AuthChange::RevokeRole("u".into(), "r".into()),
            AuthChange::DeleteRole("r".into()),
            AuthChange::GrantPermission(
                "r".into(),
                RangeGrant { range: range("a", "b"), read: true, write: true },
            ),
            AuthChange::RevokePermission("r".into(), range("a", "b")),
            AuthChange::SyncRevision(300),
        ];
        for one in changes {
            let mut out = Vec::new();
            put_change(&mut out, &one);
            assert_eq!(read_change(&mut Reader::new(out.into())), Ok(one));
        }
    }
}
