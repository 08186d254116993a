//! The permissions that each call requires. The common authorizer decides, and audits refusals.

use crate::catalog::change::Permission;
use crate::kv::KvOp;
use crate::layout::{entry_key, entry_range};
use crate::session::SessionRecord;
use std::net::IpAddr;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    AuthAction, Principal, RequiredAccess, ResourcePolicy, UserDeletion, check_access,
    keys_of_service,
};
use synod_kv_services::Result;
use synod_kv_services::access::authorize_caller;
use synod_kv_state::{AuthStore, KeyPermission, KeyRange};

/// The permission to register HTTP and TCP checks. A node sends them from its own address, and
/// their results reveal what is listening at the target.
const REGISTER_PROBES: RequiredAccess =
    RequiredAccess::Api("synod/api/checks", KeyPermission::Write);

/// The caller of one request.
#[derive(Clone)]
pub struct Client {
    pub principal: Principal,
    pub address: IpAddr,
    /// The call's name in the audit log.
    pub method: String,
    /// Whether the caller is a guest who may register services and checks.
    pub is_welcome_guest: bool,
}

/// Returns the stored keys of an entry or of a prefix. Permissions on them govern Consul's keys.
pub fn stored_range(key: &str, is_tree: bool) -> KeyRange {
    if is_tree { entry_range(key) } else { single_key(entry_key(key)) }
}

fn session_action<'a>(users: &AuthStore, record: &'a SessionRecord) -> AuthAction<'a> {
    match &record.owner {
        None => AuthAction::Call(RequiredAccess::User),
        // A later user of the same name does not inherit the session.
        Some((name, number)) => match UserDeletion::last(users, name) {
            Some(deletion) if *number <= deletion.number => AuthAction::Call(RequiredAccess::Root),
            _ => AuthAction::OwnedBy(name),
        },
    }
}

impl Client {
    fn permit(&self, users: &AuthStore, action: AuthAction<'_>) -> Result<()> {
        let method = Some(self.method.as_str());
        authorize_caller(users, &self.principal, Some(self.address), method, action)
    }

    pub fn permit_read(&self, users: &AuthStore, range: &KeyRange) -> Result<()> {
        self.permit(users, AuthAction::Keys(range, KeyPermission::Read))
    }

    pub fn permit_ops(&self, users: &AuthStore, ops: &[KvOp]) -> Result<()> {
        ops.iter().try_for_each(|op| {
            let permission =
                if op.verb.is_write() { KeyPermission::Write } else { KeyPermission::Read };
            self.permit(
                users,
                AuthAction::Keys(&stored_range(&op.key, op.verb.is_tree()), permission),
            )
        })
    }

    /// Sessions are limited in number, so only a user who can lock some key gets one.
    pub fn permit_new_session(&self, users: &AuthStore) -> Result<()> {
        self.permit(users, AuthAction::AnyKey(&entry_range(""), KeyPermission::Write))
    }

    pub fn permit_session(&self, users: &AuthStore, record: &SessionRecord) -> Result<()> {
        self.permit(users, session_action(users, record))
    }

    /// Like [`Client::permit_session`], for filtering a list. It audits nothing.
    pub fn can_see_session(&self, users: &AuthStore, record: &SessionRecord) -> bool {
        self.is_allowed(users, session_action(users, record))
    }

    fn is_allowed(&self, users: &AuthStore, action: AuthAction<'_>) -> bool {
        check_access(users, &self.principal, action, ResourcePolicy::Abstains).is_ok()
    }

    pub fn is_root(&self, users: &AuthStore) -> bool {
        self.is_allowed(users, AuthAction::Call(RequiredAccess::Root))
    }

    pub fn permit_user(&self, users: &AuthStore) -> Result<()> {
        self.permit(users, AuthAction::Call(RequiredAccess::User))
    }

    /// Checks the permissions for a catalog change. They are the same as for Synod's own services.
    pub fn check_permissions(&self, users: &AuthStore, permissions: &[Permission]) -> Result<()> {
        self.permit_user(users)?;
        permissions.iter().try_for_each(|permission| match permission {
            Permission::Root => self.permit(users, AuthAction::Call(RequiredAccess::Root)),
            Permission::Probe | Permission::Service(_) if self.is_welcome_guest => Ok(()),
            Permission::Probe => self.permit(users, AuthAction::Call(REGISTER_PROBES)),
            Permission::Service(name) => {
                self.permit(users, AuthAction::Keys(&keys_of_service(name), KeyPermission::Write))
            }
        })
    }

    /// Returns whether a list may show the service. It audits nothing.
    pub fn can_see_service(&self, users: &AuthStore, name: &str) -> bool {
        !users.enabled
            || self.is_allowed(users, AuthAction::Keys(&keys_of_service(name), KeyPermission::Read))
    }

    /// Returns the name and number of the user, if there is one.
    pub fn owner(&self) -> Option<(String, u64)> {
        match &self.principal {
            Principal::User(id) => Some((id.name().to_string(), id.number())),
            Principal::Anonymous | Principal::Guest | Principal::Member => None,
        }
    }
}
