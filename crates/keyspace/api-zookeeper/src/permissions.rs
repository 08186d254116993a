//! Turns ZooKeeper's operations into actions for the common authorizer, which audits refusals.

use crate::connection::{Connection, protocol_error};
use bytes::Bytes;
use std::{fmt, io};
use synod_kv_services::access::{self, AuthAction, RequiredAccess, ResourcePolicy};
use synod_kv_services::znode;
use synod_kv_state::{Acl, AuthId, AuthStore, KeyPermission, ZnodeOp, perms};

/// An operation's name in the audit log.
struct Method(&'static str);

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ZooKeeper/{}", self.0)
    }
}

/// Returns whether the caller may have a connection.
pub fn admit(users: &AuthStore) -> bool {
    let method = Method("connect");
    let action = AuthAction::Call(RequiredAccess::User);
    access::authorize_resource(users, &method, b"", action, ResourcePolicy::Abstains).is_ok()
}

/// An operation on a znode, and the permission that it needs.
pub struct AuditTarget {
    operation: &'static str,
    path: Bytes,
    permission: KeyPermission,
}

impl AuditTarget {
    pub fn from_op(op: &ZnodeOp) -> AuditTarget {
        let (operation, path, right) = match op {
            ZnodeOp::Create(new) => ("create", &new.path, KeyPermission::Write),
            ZnodeOp::Delete { path, .. } | ZnodeOp::DeleteContainer { path } => {
                ("delete", path, KeyPermission::Write)
            }
            ZnodeOp::Set { path, .. } => ("setData", path, KeyPermission::Write),
            ZnodeOp::SetAcl { path, .. } => ("setACL", path, KeyPermission::Write),
            ZnodeOp::Check { path, .. } => ("check", path, KeyPermission::Read),
        };
        AuditTarget { operation, path: path.clone(), permission: right }
    }
}

impl Connection<'_> {
    /// Returns whether both the znode's ACL and the user's current roles allow reading it.
    pub fn may_read(&self, path: &[u8], acl: &Acl) -> bool {
        znode::may_read(&self.server.cell, path, acl.allows(&self.ids, perms::READ))
    }

    /// Fails if the user was deleted, or has gained or lost the `root` role. Both are fixed when a
    /// client connects. All other permissions are checked for each request and event.
    pub fn check_user(&self) -> io::Result<()> {
        let users = self.server.cell.users();
        if !admit(&users) || access::is_root(&users) != self.ids.contains(&AuthId::SUPER) {
            return Err(protocol_error(
                "the connection's user was deleted, or has gained or lost the root role",
            ));
        }
        Ok(())
    }

    /// Returns whether the current read is allowed, given the verdict of the znode's ACL.
    pub fn authorize_read(&self, path: &[u8], acl: ResourcePolicy) -> bool {
        znode::authorize(&self.server.cell, &Method(self.operation), path, KeyPermission::Read, acl)
            .is_ok()
    }

    /// Returns whether the current read may cover all descendants of a znode.
    pub fn authorize_read_below(&self, path: &[u8]) -> bool {
        znode::authorize_below(&self.server.cell, &Method(self.operation), path).is_ok()
    }

    /// Audits the first forbidden operation of a rejected write, through the authorizer. The cell
    /// already enforced the decision when it proposed or applied the write.
    pub fn audit_write(&self, targets: &[AuditTarget], acl: ResourcePolicy) {
        for AuditTarget { operation, path, permission: right } in targets {
            if znode::authorize(&self.server.cell, &Method(operation), path, *right, acl).is_err() {
                return;
            }
        }
    }
}
