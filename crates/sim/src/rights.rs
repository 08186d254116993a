//! A reference model of the documented access control, limited to the changes that simulated
//! administrators make. User `wN` may write key `own-wN` while the user has role `wN` and that role
//! has the permission.

use bytes::Bytes;
use std::collections::BTreeSet;
use synod_mvcc::{Command, Grant, KeyRange, PutRequest, ROOT, UsersChange, UsersError};

/// The access control model.
pub struct Rights {
    /// Whether access control is enabled.
    enabled: bool,
    /// The auth revision, incremented by every change.
    revision: u64,
    /// Users that have their role.
    members: BTreeSet<String>,
    /// Roles that have their permission.
    rights: BTreeSet<String>,
}

pub fn name_of(writer: usize) -> String {
    format!("w{writer}")
}

pub fn own_key(name: &str) -> KeyRange {
    KeyRange { key: format!("own-{name}").into(), end: Bytes::new() }
}

/// Returns the change that grants a role its permission.
pub fn grant(name: &str) -> UsersChange {
    let grant = Grant { range: own_key(name), read: false, write: true };
    UsersChange::Allow(name.into(), grant)
}

/// Returns the initial auth setup for this many writers, which is empty for 0.
pub fn first_changes(writers: u64) -> Vec<UsersChange> {
    if writers == 0 {
        return Vec::new();
    }
    let root = || ROOT.to_owned();
    let mut all = vec![
        UsersChange::AddUser(root(), String::new()),
        UsersChange::GrantRole(root(), root()),
        UsersChange::Enable(Bytes::from_static(b"secret")),
    ];
    for name in (0..writers as usize).map(name_of) {
        all.push(UsersChange::AddUser(name.clone(), String::new()));
        all.push(UsersChange::AddRole(name.clone()));
        all.push(grant(&name));
        all.push(UsersChange::GrantRole(name.clone(), name));
    }
    all
}

impl Rights {
    pub fn new(writers: u64) -> Rights {
        let (members, rights) = (BTreeSet::new(), BTreeSet::new());
        let mut all = Rights { enabled: false, revision: 1, members, rights };
        for change in first_changes(writers) {
            // None of them can fail.
            let _ = all.change(&change);
        }
        all
    }

    pub fn change(&mut self, change: &UsersChange) -> Result<(), UsersError> {
        match change {
            UsersChange::Enable(_) => self.enabled = true,
            UsersChange::Allow(role, _) => {
                self.rights.insert(role.clone());
            }
            UsersChange::Forbid(role, _) if !self.rights.remove(role) => {
                return Err(UsersError::NotAllowed);
            }
            UsersChange::GrantRole(user, _) => {
                self.members.insert(user.clone());
            }
            UsersChange::RevokeRole(user, _) if !self.members.remove(user) => {
                return Err(UsersError::RoleNotGranted);
            }
            _ => {}
        }
        self.revision += 1;
        Ok(())
    }

    /// Checks whether a command authorized at auth revision `allowed_at` may run. `None` means that
    /// it carries no authorization.
    pub fn admit(&self, command: &Command, allowed_at: Option<u64>) -> Result<(), UsersError> {
        let is_asked_for = matches!(
            command,
            Command::Put(_)
                | Command::Delete(_)
                | Command::Txn(_)
                | Command::LeaseGrant { .. }
                | Command::LeaseRevoke { .. }
                | Command::Users(_)
        );
        let admitted = match allowed_at {
            Some(revision) => revision == self.revision,
            None => !self.enabled || !is_asked_for,
        };
        if admitted { Ok(()) } else { Err(UsersError::Stale) }
    }

    /// Returns the value that a command would write without permission, if any.
    pub fn unlawful<'a>(&self, command: &'a Command) -> Option<&'a Bytes> {
        let put: &PutRequest = match command {
            Command::Checked { command, .. } => return self.unlawful(command),
            Command::Put(put) => put,
            _ => return None,
        };
        let name = std::str::from_utf8(&put.key).ok()?.strip_prefix("own-")?;
        let may = self.members.contains(name) && self.rights.contains(name);
        (!may).then_some(&put.value)
    }
}
