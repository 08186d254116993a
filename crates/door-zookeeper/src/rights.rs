//! Access checks that outlast a single request, and the audit log of refusals.

use crate::connection::{Connection, broken};
use bytes::Bytes;
use std::io;
use synod_mvcc::{Acl, AuthId, Right, Users, ZnodeOp, perms};
use synod_services::access::{self, Action, Need, ResourcePolicy, Who};
use synod_services::{audit, znode};

/// Returns whether the caller may have a connection, and audits a refusal.
pub fn admit(users: &Users) -> bool {
    let admitted = access::allows(users, Action::Call(Need::User), ResourcePolicy::Abstains);
    if !admitted {
        audit_refusal("connect", b"");
    }
    admitted
}

/// Writes to the audit log that the caller was refused an operation on a path.
pub fn audit_refusal(operation: &str, path: &[u8]) {
    let who = access::who();
    let code = if who == Who::Nobody { "Unauthenticated" } else { "PermissionDenied" };
    audit::refused(&who, access::from(), &format!("ZooKeeper/{operation}"), path, code);
}

/// The details of a write that the audit log needs.
pub struct Target {
    operation: &'static str,
    path: Bytes,
    right: Right,
}

impl Target {
    pub fn of(op: &ZnodeOp) -> Target {
        let (operation, path, right) = match op {
            ZnodeOp::Create(new) => ("create", &new.path, Right::Write),
            ZnodeOp::Delete { path, .. } | ZnodeOp::Clear { path } => {
                ("delete", path, Right::Write)
            }
            ZnodeOp::Set { path, .. } => ("setData", path, Right::Write),
            ZnodeOp::SetAcl { path, .. } => ("setACL", path, Right::Write),
            ZnodeOp::Check { path, .. } => ("check", path, Right::Read),
        };
        Target { operation, path: path.clone(), right }
    }

    pub fn audit(&self) {
        audit_refusal(self.operation, &self.path);
    }
}

impl Connection<'_> {
    /// Returns whether both the znode's ACL and the user's current roles allow reading it.
    pub fn may_read(&self, path: &[u8], acl: &Acl) -> bool {
        znode::may_read(&self.server.cell, path, acl.allows(&self.ids, perms::READ))
    }

    /// Fails if the user is gone, or has gained or lost the role `root`. These two are decided when a
    /// client connects. All other rights are checked for each request and event.
    pub fn check_user(&self) -> io::Result<()> {
        let users = self.server.cell.users();
        if !admit(&users) || access::is_root(&users) != self.ids.contains(&AuthId::SUPER) {
            return Err(broken("the connection's user has changed"));
        }
        Ok(())
    }

    /// Audits a request that the user's roles do not allow, by its first forbidden operation.
    pub fn audit_forbidden(&self, targets: &[Target]) {
        let cell = &self.server.cell;
        let forbidden = targets.iter().find(|one| !znode::may(cell, &one.path, one.right));
        if let Some(target) = forbidden.or(targets.first()) {
            target.audit();
        }
    }
}
