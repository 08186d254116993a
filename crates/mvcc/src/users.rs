//! Users, roles and key permissions, following etcd's access control rules.
//!
//! **Invariants**
//! - Every successful change advances [`Users::revision`], so a caller can tell whether an earlier
//!   permission check still holds.
//! - While authentication is enabled, a user `root` with the role `root` exists.
//! - Cells other than the first store only that revision, not the users. They reject commands
//!   authorized at an earlier revision.
//! - User numbers are never reused, so a token signed before a deletion or password change is
//!   invalid afterwards.

use crate::types::KeyRange;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use synod_base::codec::{Malformed, Reader, put_bytes, put_varint};

/// The name of the superuser and of its role.
pub const ROOT: &str = "root";

/// A permission on keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Right {
    /// Read access.
    Read,
    /// Write access.
    Write,
}

/// A role's permissions on a key range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The keys.
    pub range: KeyRange,
    /// Whether the role may read the keys.
    pub read: bool,
    /// Whether the role may write the keys.
    pub write: bool,
}

/// One user.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct User {
    /// A unique number that changes with each password.
    pub number: u64,
    /// The bcrypt password hash. Empty for a user who authenticates only by certificate.
    pub hash: String,
    /// The user's roles.
    pub roles: BTreeSet<String>,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("number", &self.number).field("roles", &self.roles).finish()
    }
}

/// All users and roles.
#[derive(Clone, PartialEq, Eq)]
pub struct Users {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The revision, incremented on each change.
    pub revision: u64,
    /// The secret that signs tokens.
    pub secret: Bytes,
    /// The users, by name.
    pub users: BTreeMap<String, User>,
    /// Each role's grants, by role name.
    pub roles: BTreeMap<String, Vec<Grant>>,
}

impl Default for Users {
    fn default() -> Users {
        Users {
            enabled: false,
            revision: 1,
            secret: Bytes::new(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Users(revision {}, {} users)", self.revision, self.users.len())
    }
}

/// A change of users or roles.
#[derive(Clone, PartialEq, Eq)]
pub enum UsersChange {
    /// Enables authentication. The value becomes the token secret unless one exists.
    Enable(Bytes),
    /// Disables authentication.
    Disable,
    /// Adds a user with a password hash.
    AddUser(String, String),
    /// Deletes a user.
    DeleteUser(String),
    /// Replaces a user's password hash.
    SetPassword(String, String),
    /// Grants a role to a user.
    GrantRole(String, String),
    /// Revokes a role from a user.
    RevokeRole(String, String),
    /// Adds a role.
    AddRole(String),
    /// Deletes a role and revokes it from all users.
    DeleteRole(String),
    /// Sets a role's permissions on a range, replacing any grant on the identical range.
    Allow(String, Grant),
    /// Removes a role's grant on this range.
    Forbid(String, KeyRange),
    /// Propagates the first cell's user revision to another cell.
    Follow(u64),
}

impl fmt::Debug for UsersChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Never print secrets or hashes.
        f.write_str(match self {
            UsersChange::Enable(_) => "Enable",
            UsersChange::Disable => "Disable",
            UsersChange::AddUser(..) => "AddUser",
            UsersChange::DeleteUser(_) => "DeleteUser",
            UsersChange::SetPassword(..) => "SetPassword",
            UsersChange::GrantRole(..) => "GrantRole",
            UsersChange::RevokeRole(..) => "RevokeRole",
            UsersChange::AddRole(_) => "AddRole",
            UsersChange::DeleteRole(_) => "DeleteRole",
            UsersChange::Allow(..) => "Allow",
            UsersChange::Forbid(..) => "Forbid",
            UsersChange::Follow(_) => "Follow",
        })
    }
}

/// The reason a change was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UsersError {
    /// There is no user `root`.
    NoRoot,
    /// The user `root` lacks the role `root`.
    RootWithoutRole,
    /// The name is taken.
    UserExists,
    /// There is no such user.
    NoUser,
    /// The name is taken.
    RoleExists,
    /// There is no such role.
    NoRole,
    /// The user does not have this role.
    RoleNotGranted,
    /// The role has no grant on this range.
    NotAllowed,
    /// `root` cannot be removed while authentication is enabled.
    RootStays,
    /// The command was never authorized, or users or roles have changed since.
    Stale,
}

impl Users {
    /// Returns whether a user has `right` on the entire range.
    pub fn may(&self, user: &str, range: &KeyRange, right: Right) -> bool {
        let Some(user) = self.users.get(user) else { return false };
        if user.roles.contains(ROOT) {
            return true;
        }
        let grants = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let fit = grants.filter(|grant| match right {
            Right::Read => grant.read,
            Right::Write => grant.write,
        });
        let mut spans: Vec<_> = fit.map(|grant| span(&grant.range)).collect();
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
    pub fn were_changed(&self) -> bool {
        self.revision > Users::default().revision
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
    pub fn next_of_founding(&self, secret: Bytes) -> Option<UsersChange> {
        // The secret remains after authentication is disabled.
        if !self.secret.is_empty() {
            return None;
        }
        let root = || ROOT.to_owned();
        Some(match self.users.get(ROOT) {
            None => UsersChange::AddUser(root(), String::new()),
            Some(user) if !user.roles.contains(ROOT) => UsersChange::GrantRole(root(), root()),
            Some(_) => UsersChange::Enable(secret),
        })
    }

    /// Applies a change. On error, nothing is modified.
    pub(crate) fn change(&mut self, change: &UsersChange) -> Result<(), UsersError> {
        let next = self.revision + 1;
        let rooted = |name: &str| self.enabled && name == ROOT;
        match change {
            UsersChange::Enable(secret) => {
                let root = self.users.get(ROOT).ok_or(UsersError::NoRoot)?;
                if !root.roles.contains(ROOT) {
                    return Err(UsersError::RootWithoutRole);
                }
                if self.secret.is_empty() {
                    self.secret = secret.clone();
                }
                self.enabled = true;
            }
            UsersChange::Disable => self.enabled = false,
            UsersChange::Follow(revision) => {
                // A command without a revision counts as stale, whether or not authentication is
                // enabled.
                (self.enabled, self.revision) = (true, self.revision.max(*revision));
                return Ok(());
            }
            UsersChange::AddUser(name, hash) => {
                if self.users.contains_key(name) {
                    return Err(UsersError::UserExists);
                }
                let user = User { number: next, hash: hash.clone(), ..User::default() };
                self.users.insert(name.clone(), user);
            }
            UsersChange::DeleteUser(name) if rooted(name) => return Err(UsersError::RootStays),
            UsersChange::DeleteUser(name) => {
                self.users.remove(name).ok_or(UsersError::NoUser)?;
            }
            UsersChange::SetPassword(name, hash) => {
                let user = self.users.get_mut(name).ok_or(UsersError::NoUser)?;
                (user.number, user.hash) = (next, hash.clone());
            }
            UsersChange::GrantRole(name, role) => {
                let known = role == ROOT || self.roles.contains_key(role);
                let user = self.users.get_mut(name).ok_or(UsersError::NoUser)?;
                if !known {
                    return Err(UsersError::NoRole);
                }
                user.roles.insert(role.clone());
            }
            UsersChange::RevokeRole(name, role) if rooted(name) && role == ROOT => {
                return Err(UsersError::RootStays);
            }
            UsersChange::RevokeRole(name, role) => {
                let user = self.users.get_mut(name).ok_or(UsersError::NoUser)?;
                if !user.roles.remove(role) {
                    return Err(UsersError::RoleNotGranted);
                }
            }
            _ => self.change_role(change)?,
        }
        self.revision = next;
        Ok(())
    }

    fn change_role(&mut self, change: &UsersChange) -> Result<(), UsersError> {
        match change {
            UsersChange::AddRole(role) => {
                if self.roles.contains_key(role) {
                    return Err(UsersError::RoleExists);
                }
                self.roles.insert(role.clone(), Vec::new());
            }
            UsersChange::DeleteRole(role) if self.enabled && role == ROOT => {
                return Err(UsersError::RootStays);
            }
            UsersChange::DeleteRole(role) => {
                self.roles.remove(role).ok_or(UsersError::NoRole)?;
                for user in self.users.values_mut() {
                    user.roles.remove(role);
                }
            }
            UsersChange::Allow(role, grant) => {
                let grants = self.roles.get_mut(role).ok_or(UsersError::NoRole)?;
                grants.retain(|known| known.range != grant.range);
                grants.push(grant.clone());
                grants.sort_by_key(|grant| span(&grant.range));
            }
            UsersChange::Forbid(role, range) => {
                let grants = self.roles.get_mut(role).ok_or(UsersError::NoRole)?;
                let before = grants.len();
                grants.retain(|known| known.range != *range);
                if grants.len() == before {
                    return Err(UsersError::NotAllowed);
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

    pub(crate) fn decode(record: Bytes) -> Result<Users, Malformed> {
        let mut r = Reader::new(record);
        let mut all = Users {
            enabled: r.u8("whether access is checked")? != 0,
            revision: r.varint("revision of users")?,
            secret: r.bytes("secret")?,
            ..Users::default()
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
            all.users.insert(name, user);
        }
        for _ in 0..r.count("number of roles")? {
            let name = r.string("role")?;
            let count = r.count("number of rights")?;
            let grants = (0..count).map(|_| grant(&mut r)).collect::<Result<_, _>>()?;
            all.roles.insert(name, grants);
        }
        r.end("end of the users")?;
        Ok(all)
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

fn put_grant(out: &mut Vec<u8>, grant: &Grant) {
    out.push(u8::from(grant.read) | u8::from(grant.write) << 1);
    put_bytes(out, &grant.range.key);
    put_bytes(out, &grant.range.end);
}

fn grant(r: &mut Reader) -> Result<Grant, Malformed> {
    let flags = r.u8("rights")?;
    let range = KeyRange { key: r.bytes("key")?, end: r.bytes("range end")? };
    Ok(Grant { range, read: flags & 1 != 0, write: flags & 2 != 0 })
}

/// Appends a change.
pub(crate) fn put_change(out: &mut Vec<u8>, change: &UsersChange) {
    let mut put = |kind: u8, texts: &[&[u8]]| {
        out.push(kind);
        texts.iter().for_each(|text| put_bytes(out, text));
    };
    match change {
        UsersChange::Enable(secret) => put(1, &[secret]),
        UsersChange::Disable => put(2, &[]),
        UsersChange::AddUser(name, hash) => put(3, &[name.as_bytes(), hash.as_bytes()]),
        UsersChange::DeleteUser(name) => put(4, &[name.as_bytes()]),
        UsersChange::SetPassword(name, hash) => put(5, &[name.as_bytes(), hash.as_bytes()]),
        UsersChange::GrantRole(name, role) => put(6, &[name.as_bytes(), role.as_bytes()]),
        UsersChange::RevokeRole(name, role) => put(7, &[name.as_bytes(), role.as_bytes()]),
        UsersChange::AddRole(role) => put(8, &[role.as_bytes()]),
        UsersChange::DeleteRole(role) => put(9, &[role.as_bytes()]),
        UsersChange::Allow(role, grant) => {
            put(10, &[role.as_bytes()]);
            put_grant(out, grant);
        }
        UsersChange::Forbid(role, range) => put(11, &[role.as_bytes(), &range.key, &range.end]),
        UsersChange::Follow(revision) => {
            put(12, &[]);
            put_varint(out, *revision);
        }
    }
}

/// Reads what [`put_change`] wrote.
pub(crate) fn change(r: &mut Reader) -> Result<UsersChange, Malformed> {
    let kind = r.u8("kind of change")?;
    let mut text = || r.string("name");
    Ok(match kind {
        1 => UsersChange::Enable(r.bytes("secret")?),
        2 => UsersChange::Disable,
        3 => UsersChange::AddUser(text()?, text()?),
        4 => UsersChange::DeleteUser(text()?),
        5 => UsersChange::SetPassword(text()?, text()?),
        6 => UsersChange::GrantRole(text()?, text()?),
        7 => UsersChange::RevokeRole(text()?, text()?),
        8 => UsersChange::AddRole(text()?),
        9 => UsersChange::DeleteRole(text()?),
        10 => UsersChange::Allow(text()?, grant(r)?),
        11 => {
            let role = text()?;
            let range = KeyRange { key: r.bytes("key")?, end: r.bytes("range end")? };
            UsersChange::Forbid(role, range)
        }
        12 => UsersChange::Follow(r.varint("revision of users")?),
        _ => return Err(Malformed { what: "kind of change", at: 2 }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange { key: key.into(), end: end.into() }
    }

    fn with(grants: &[(&'static str, &'static str, bool, bool)]) -> Users {
        let mut users = Users::default();
        let name = || "ann".to_owned();
        let role = || "app".to_owned();
        let mut changes = vec![
            UsersChange::AddUser(name(), "hash".into()),
            UsersChange::AddRole(role()),
            UsersChange::GrantRole(name(), role()),
        ];
        for (key, end, read, write) in grants {
            let grant = Grant { range: range(key, end), read: *read, write: *write };
            changes.push(UsersChange::Allow(role(), grant));
        }
        changes.iter().for_each(|change| users.change(change).expect("it fits"));
        users
    }

    #[test]
    fn rights_of_all_grants_together_cover_a_range() {
        let users = with(&[("a", "c", true, false), ("c", "e", true, true), ("k", "", true, true)]);
        let may = |key, end, right| users.may("ann", &range(key, end), right);
        assert!(may("a", "e", Right::Read) && may("b", "d", Right::Read));
        assert!(!may("a", "f", Right::Read) && !may("b", "d", Right::Write));
        assert!(may("k", "", Right::Write) && !may("k", "l", Right::Read));
        assert!(!may("a", "\0", Right::Read) && !users.may("bob", &range("a", ""), Right::Read));
        let all = with(&[("\0", "\0", true, false)]);
        assert!(all.may("ann", &range("\0", "\0"), Right::Read));
        assert!(all.may("ann", &range("x", "\0"), Right::Read));
    }

    #[test]
    fn root_cannot_be_lost_while_access_is_checked() {
        let mut users = Users::default();
        let enable = UsersChange::Enable("secret".into());
        assert_eq!(users.change(&enable), Err(UsersError::NoRoot));
        users.change(&UsersChange::AddUser(ROOT.into(), String::new())).expect("new");
        assert_eq!(users.change(&enable), Err(UsersError::RootWithoutRole));
        users.change(&UsersChange::GrantRole(ROOT.into(), ROOT.into())).expect("granted");
        let before = users.revision;
        users.change(&enable).expect("enabled");
        assert_eq!(users.revision, before + 1);
        for change in [
            UsersChange::DeleteUser(ROOT.into()),
            UsersChange::RevokeRole(ROOT.into(), ROOT.into()),
        ] {
            assert_eq!(users.change(&change), Err(UsersError::RootStays));
        }
        assert_eq!(users.revision, before + 1, "what is refused changes nothing");
        assert!(users.is_root(ROOT) && users.may(ROOT, &range("a", "\0"), Right::Write));
    }

    /// Members that see the log late do steps again that others have done.
    #[test]
    fn no_order_of_members_leaves_a_new_cluster_open() {
        for seed in 0..2_000 {
            let mut random = synod_base::Rng::new(seed);
            let mut log = vec![Users::default()];
            let mut seen = [0; 5];
            while seen.iter().any(|at| log[*at].next_of_founding("s".into()).is_some()) {
                let member = random.below(5) as usize;
                seen[member] += random.below((log.len() - seen[member]) as u64) as usize;
                let Some(step) = log[seen[member]].next_of_founding("s".into()) else {
                    assert!(
                        log[seen[member]].enabled,
                        "seed {seed}: member {member} opens too early"
                    );
                    continue;
                };
                let mut next = log.last().expect("the first").clone();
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
    fn records_and_changes_are_read_as_written() {
        let users = with(&[("a", "c", true, false)]);
        assert_eq!(Users::decode(users.encode()), Ok(users));
        let all = [
            UsersChange::Enable("s".into()),
            UsersChange::Disable,
            UsersChange::SetPassword("u".into(), "h".into()),
            UsersChange::RevokeRole("u".into(), "r".into()),
            UsersChange::DeleteRole("r".into()),
            UsersChange::Allow(
                "r".into(),
                Grant { range: range("a", "b"), read: true, write: true },
            ),
            UsersChange::Forbid("r".into(), range("a", "b")),
            UsersChange::Follow(300),
        ];
        for one in all {
            let mut out = Vec::new();
            put_change(&mut out, &one);
            assert_eq!(change(&mut Reader::new(out.into())), Ok(one));
        }
    }
}
