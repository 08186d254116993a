//! A reference model of the documented access control, limited to the changes that simulated
//! administrators make. User `wN` may write key `own-wN` while the user has role `wN` and that role
//! has the permission.

use bytes::Bytes;
use std::collections::BTreeSet;
use synod_kv_state::{AuthChange, AuthError, Command, KeyRange, PutRequest, ROOT, RangeGrant};

/// The access control model.
pub struct AuthModel {
    /// Whether access control is enabled.
    enabled: bool,
    /// The auth revision, incremented by every change.
    revision: u64,
    /// Users that have their role.
    users_with_role: BTreeSet<String>,
    /// Roles that have their permission.
    permitted_roles: BTreeSet<String>,
}

pub fn name_of(writer: usize) -> String {
    format!("w{writer}")
}

pub fn own_key(name: &str) -> KeyRange {
    KeyRange { key: format!("own-{name}").into(), end: Bytes::new() }
}

/// Returns the change that grants a role its permission.
pub fn grant(name: &str) -> AuthChange {
    let grant = RangeGrant { range: own_key(name), read: false, write: true };
    AuthChange::GrantPermission(name.into(), grant)
}

/// Returns the initial auth setup for this many writers, which is empty for 0.
pub fn initial_changes(writers: u64) -> Vec<AuthChange> {
    if writers == 0 {
        return Vec::new();
    }
    let root = || ROOT.to_owned();
    let mut changes = vec![
        AuthChange::AddUser(root(), String::new()),
        AuthChange::GrantRole(root(), root()),
        AuthChange::Enable(Bytes::from_static(b"secret")),
    ];
    for name in (0..writers as usize).map(name_of) {
        changes.push(AuthChange::AddUser(name.clone(), String::new()));
        changes.push(AuthChange::AddRole(name.clone()));
        changes.push(grant(&name));
        changes.push(AuthChange::GrantRole(name.clone(), name));
    }
    changes
}

impl AuthModel {
    pub fn new(writers: u64) -> AuthModel {
        let members = BTreeSet::new();
        let permitted_roles = BTreeSet::new();
        let mut model =
            AuthModel { enabled: false, revision: 1, users_with_role: members, permitted_roles };
        for change in initial_changes(writers) {
            // None of them can fail.
            let _ = model.change(&change);
        }
        model
    }

    pub fn change(&mut self, change: &AuthChange) -> Result<(), AuthError> {
        match change {
            AuthChange::Enable(_) => self.enabled = true,
            AuthChange::GrantPermission(role, _) => {
                self.permitted_roles.insert(role.clone());
            }
            AuthChange::RevokePermission(role, _) if !self.permitted_roles.remove(role) => {
                return Err(AuthError::PermissionNotGranted);
            }
            AuthChange::GrantRole(user, _) => {
                self.users_with_role.insert(user.clone());
            }
            AuthChange::RevokeRole(user, _) if !self.users_with_role.remove(user) => {
                return Err(AuthError::RoleNotGranted);
            }
            _ => {}
        }
        self.revision += 1;
        Ok(())
    }

    /// Checks whether a command authorized at auth revision `allowed_at` may run. `None` means that
    /// it carries no authorization.
    pub fn admit(&self, command: &Command, allowed_at: Option<u64>) -> Result<(), AuthError> {
        let needs_authorization = matches!(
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
            None => !self.enabled || !needs_authorization,
        };
        if admitted { Ok(()) } else { Err(AuthError::Stale) }
    }

    /// Returns the value that a command would write without permission, if any.
    pub fn unauthorized_value<'a>(&self, command: &'a Command) -> Option<&'a Bytes> {
        let put: &PutRequest = match command {
            Command::Checked { command, .. } => return self.unauthorized_value(command),
            Command::Put(put) => put,
            _ => return None,
        };
        let name = std::str::from_utf8(&put.key).ok()?.strip_prefix("own-")?;
        let is_permitted =
            self.users_with_role.contains(name) && self.permitted_roles.contains(name);
        (!is_permitted).then_some(&put.value)
    }
}
