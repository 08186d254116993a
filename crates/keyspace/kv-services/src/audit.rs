//! The audit log, under the target `synod::audit`: logins, denied requests, and changes to users,
//! roles, members and cells.

use crate::access::{Principal, current_address, current_principal};
use crate::{Error, Result};
use std::net::IpAddr;
use synod_kv_coordination::{DenialReason, JOB_RECORDS, REVOKED_PREFIX, is_record};
use synod_kv_state::{AuthChange, CellsChange, Command, KeyPermission, Op, RangeGrant};
use synod_tls::audit::Entry;

/// Logs a request that failed authentication or authorization. `code` is the gRPC status name.
pub fn log_rejected(
    principal: &Principal,
    address: Option<IpAddr>,
    method: &str,
    key: &[u8],
    code: &str,
) {
    log_denied(principal, address, method, key, code, None);
}

/// Logs a denial, with the authorizer's reason if the authorizer made the decision.
pub(crate) fn log_denied(
    principal: &Principal,
    address: Option<IpAddr>,
    method: &str,
    key: &[u8],
    code: &str,
    denial: Option<DenialReason>,
) {
    let user = principal.user().map(|user| &**user);
    let key = key.escape_ascii().to_string();
    let key = Some(key.as_str()).filter(|key| !key.is_empty());
    let reason = denial.map(|denial| denial.to_string());
    Entry { user, address, method, key, code }.log_refusal(reason.as_deref());
}

/// Logs a successful login.
pub(crate) fn log_login(user: &str) {
    let address = current_address().map(tracing::field::display);
    tracing::info!(target: "synod::audit", event = "logged_in", user, address, "a user logged in");
}

/// Logs that the caller has begun to save a snapshot.
pub fn log_snapshot() {
    let principal = current_principal();
    let address = current_address().map(tracing::field::display);
    let user = principal.user().map(|user| &**user);
    tracing::info!(target: "synod::audit", event = "snapshot", user, address, "a snapshot was requested");
}

/// Returns the job records that an operation writes if its conditions hold, each with its method.
pub(crate) fn job_writes(op: &Op) -> Vec<(&'static str, String)> {
    let (method, key) = match op {
        Op::Put(put) => ("JobWrite", &put.key),
        Op::Delete(delete) => ("JobDelete", &delete.range.key),
        Op::Txn(txn) => return txn.success.iter().flat_map(job_writes).collect(),
        Op::Range(_) => return Vec::new(),
    };
    let name = key.strip_prefix(JOB_RECORDS.as_bytes());
    name.map(|name| (method, name.escape_ascii().to_string())).into_iter().collect()
}

/// Logs that the caller has written a job's record. The record may hold secrets and is left out.
pub(crate) fn log_job_write(method: &str, key: &str) {
    let principal = current_principal();
    let address = current_address().map(tracing::field::display);
    let user = principal.user().map(|user| &**user);
    tracing::info!(target: "synod::audit", event = "job", user, address, method, key, "a job was changed");
}

/// Logs that the caller has written or deleted a file, if that is a secret of an application.
pub(crate) fn log_file_write(path: &str, is_deletion: bool) {
    if path.split('/').nth(1) != Some("secrets") || path.split('/').count() != 3 {
        return;
    }

    let principal = current_principal();
    let user = principal.user().map(|user| &**user);
    let address = current_address().map(tracing::field::display);
    let method = if is_deletion { "SecretDelete" } else { "SecretWrite" };
    tracing::info!(target: "synod::audit", event = "secret", user, address, method, key = path, "a secret was changed");
}

/// Returns the method name and target of an audited command. Never includes a password or its hash.
fn describe_command(command: &Command) -> Option<(&'static str, String)> {
    Some(match command {
        Command::Users(change) => return describe_auth_change(change),
        Command::MemberUpdate(member) => {
            ("MemberUpdate", format!("{} {}", member.id, member.peer_urls.join(",")))
        }
        Command::Cells(CellsChange::Add(cell)) => ("CellCreate", cell.name.clone()),
        Command::Cells(CellsChange::Set { name, .. }) => ("CellChange", name.clone()),
        Command::Cells(CellsChange::Remove(name)) => ("CellRemove", name.clone()),
        _ => return None,
    })
}

fn describe_auth_change(change: &AuthChange) -> Option<(&'static str, String)> {
    let join_args = |a: &str, b: &str| format!("{a} {b}");
    Some(match change {
        AuthChange::Enable(_) => ("AuthEnable", String::new()),
        AuthChange::Disable => ("AuthDisable", String::new()),
        AuthChange::AddUser(name, _) => ("UserAdd", name.clone()),
        AuthChange::DeleteUser(name) => ("UserDelete", name.clone()),
        AuthChange::SetPassword(name, _) => ("UserChangePassword", name.clone()),
        AuthChange::GrantRole(user, role) => ("UserGrantRole", join_args(user, role)),
        AuthChange::RevokeRole(user, role) => ("UserRevokeRole", join_args(user, role)),
        AuthChange::AddRole(role) if is_record(role) => {
            // The record of a deletion is followed by its `UserDelete`.
            ("CertificateRevoke", role.strip_prefix(REVOKED_PREFIX)?.to_owned())
        }
        AuthChange::AddRole(role) => ("RoleAdd", role.clone()),
        AuthChange::DeleteRole(role) => ("RoleDelete", role.clone()),
        AuthChange::GrantPermission(role, RangeGrant { range, read, write }) => {
            let flags = [(KeyPermission::Read, read), (KeyPermission::Write, write)].into_iter();
            let permissions = flags
                .filter(|(_, is_granted)| **is_granted)
                .map(|(permission, _)| format!("{permission:?}"));
            let keys = format_range(range);
            let permissions = permissions.collect::<Vec<_>>().join("+");
            ("RoleGrantPermission", format!("{role} {permissions} {keys}"))
        }
        AuthChange::RevokePermission(role, range) => {
            ("RoleRevokePermission", join_args(role, &format_range(range)))
        }
        AuthChange::SyncRevision(_) => return None,
    })
}

fn format_range(range: &synod_kv_state::KeyRange) -> String {
    let end = if range.end.is_empty() {
        String::new()
    } else {
        format!("..{}", range.end.escape_ascii())
    };
    format!("{}{end}", range.key.escape_ascii())
}

/// Logs a command and its result, if it is an audited kind.
pub(crate) fn log_command<T, E: Clone + Into<Error>>(command: &Command, result: &Result<T, E>) {
    if let Some((method, key)) = describe_command(command) {
        log_change(method, &key, result);
    }
}

/// Logs a change to users, roles, members or cells.
pub(crate) fn log_change<T, E: Clone + Into<Error>>(
    method: &str,
    key: &str,
    result: &Result<T, E>,
) {
    let principal = current_principal();
    let address = current_address();
    let code = match result {
        Ok(_) => "OK".to_owned(),
        Err(reason) => format!("{:?}", reason.clone().into().kind()),
    };
    let user = principal.user().map(|user| &**user);
    Entry { user, address, method, key: Some(key), code: &code }.log_change();
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::KeyRange;

    #[test]
    fn only_job_records_count_as_deployments() {
        use synod_kv_coordination::txn::{change_if, delete, put, single_key};
        let ops = vec![
            put(format!("{JOB_RECORDS}web"), "secret", 0),
            put("synod/job/task/web/0", "", 0),
            delete(single_key(format!("{JOB_RECORDS}old"))),
        ];
        let found = job_writes(&Op::Txn(change_if(Vec::new(), ops)));
        assert_eq!(found, [("JobWrite", "web".to_owned()), ("JobDelete", "old".to_owned())]);
    }

    #[test]
    fn audit_entries_contain_no_secrets() {
        let describe = |change| {
            describe_command(&Command::Users(change)).expect("the command has a description")
        };
        let password = AuthChange::SetPassword("ann".into(), "hash".into());
        assert_eq!(describe(password), ("UserChangePassword", "ann".to_owned()));
        assert_eq!(describe(AuthChange::Enable("secret".into())), ("AuthEnable", String::new()));
        let range = KeyRange { key: "app/".into(), end: "app0".into() };
        let grant = RangeGrant { range, read: true, write: true };
        let (_, key) = describe(AuthChange::GrantPermission("app".into(), grant));
        assert_eq!(key, "app Read+Write app/..app0");
        assert_eq!(describe_command(&Command::Compact { revision: 1 }), None);
    }
}
