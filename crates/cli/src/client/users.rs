//! `synod user`, `synod role` and `synod auth`, modeled on etcdctl's commands.

use super::application_roles::{self, GrantApplicationArgs};
use super::{ConnectArgs, display_inline, key_range, password, table, text_or_base64};
use crate::CliResult;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use synod_api_proto::authpb::{Permission, permission};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::auth_client::AuthClient;
use synod_kv_coordination::prefix_range;

/// Arguments of `synod user`.
#[derive(Args)]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum UserCommand {
    /// List users
    List,
    /// Show a user's roles
    Get {
        /// User name
        name: String,
    },
    /// Add a user, reading the password from the terminal or standard input
    Add {
        /// User name
        #[arg(value_parser = without_password)]
        name: String,
        /// Create the user without a password, for certificate authentication only
        #[arg(long)]
        no_password: bool,
    },
    /// Change a user's password, reading it from the terminal or standard input
    Passwd {
        /// User name
        name: String,
    },
    /// Delete a user
    Delete {
        /// User name
        name: String,
    },
    /// Grant a role to a user
    GrantRole {
        /// User name
        name: String,
        /// Role name
        role: String,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// User name
        name: String,
        /// Role name
        role: String,
    },
}

/// Rejects etcdctl's `NAME:PASSWORD` form, which would put the password in the user name.
fn without_password(name: &str) -> Result<String, String> {
    if name.contains(':') {
        Err("a user name cannot contain a colon: pass only the name, and give the password on standard input".into())
    } else {
        Ok(name.to_owned())
    }
}

impl UserArgs {
    pub(crate) async fn run(self) -> CliResult {
        let c = &self.connect;
        let mut auth = AuthClient::new(c.open().await?);
        match self.command {
            UserCommand::List => {
                print_names(
                    c,
                    "user",
                    &c.call(auth.user_list(pb::AuthUserListRequest {})).await?.users,
                );
            }
            UserCommand::Get { name } => {
                let user = c.call(auth.user_get(pb::AuthUserGetRequest { name })).await?;
                print_names(c, "role", &user.roles);
            }
            UserCommand::Add { name, no_password } => {
                let message = format!("user {name} was added");
                let password = if no_password { String::new() } else { password::read(&name)? };
                let add = pb::AuthUserAddRequest { name, password, ..Default::default() };
                print_result(c, c.call(auth.user_add(add)).await, &message)?;
            }
            UserCommand::Passwd { name } => {
                let message = format!("the password of user {name} was changed");
                let password = password::read(&name)?;
                let request =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                print_result(c, c.call(auth.user_change_password(request)).await, &message)?;
            }
            UserCommand::Delete { name } => {
                let message = format!("user {name} was deleted");
                print_result(
                    c,
                    c.call(auth.user_delete(pb::AuthUserDeleteRequest { name })).await,
                    &message,
                )?;
            }
            UserCommand::GrantRole { name, role } => {
                let message = format!("user {name} has the role {role}");
                let grant = pb::AuthUserGrantRoleRequest { user: name, role };
                print_result(c, c.call(auth.user_grant_role(grant)).await, &message)?;
            }
            UserCommand::RevokeRole { name, role } => {
                let message = format!("user {name} no longer has the role {role}");
                let revoke = pb::AuthUserRevokeRoleRequest { name, role };
                print_result(c, c.call(auth.user_revoke_role(revoke)).await, &message)?;
            }
        }
        Ok(())
    }
}

/// Arguments of `synod role`.
#[derive(Args)]
pub struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum RoleCommand {
    /// List roles
    List,
    /// Show a role's permissions
    Get {
        /// Role name
        role: String,
    },
    /// Add a role with no permissions
    Add {
        /// Role name
        role: String,
    },
    /// Delete a role
    Delete {
        /// Role name
        role: String,
    },
    /// Grant a role a permission on keys
    GrantPermission {
        /// Role name
        role: String,
        /// Permission type
        right: PermissionKind,
        #[command(flatten)]
        keys: KeyRangeArgs,
    },
    /// Give a role one application: its jobs, logs, volumes, secret files, images and hosts. Replaces
    /// the role's earlier grant of that application
    GrantApplication(GrantApplicationArgs),
    /// Take an application away from a role
    RevokeApplication {
        /// Role name
        role: String,
        /// Application name, or the pattern that was granted
        application: String,
    },
    /// Revoke a role's permission on keys
    RevokePermission {
        /// Role name
        role: String,
        #[command(flatten)]
        keys: KeyRangeArgs,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum PermissionKind {
    Read,
    Write,
    Readwrite,
}

#[derive(Args)]
struct KeyRangeArgs {
    /// Key, or start of a range
    key: String,
    /// End of the range (exclusive)
    #[arg(conflicts_with = "prefix")]
    end: Option<String>,
    /// Match all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
}

impl KeyRangeArgs {
    fn permission(&self, permission_kind: PermissionKind) -> Permission {
        let (key, end) = key_range(&self.key, self.prefix, self.end.as_deref());
        let kind = match permission_kind {
            PermissionKind::Read => permission::Type::Read,
            PermissionKind::Write => permission::Type::Write,
            PermissionKind::Readwrite => permission::Type::Readwrite,
        };
        Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() }
    }
}

fn format_access(permission: &Permission) -> String {
    permission.perm_type().as_str_name().to_lowercase()
}

fn format_key_range(Permission { key, range_end, .. }: &Permission) -> String {
    let first = display_inline(key);
    match &range_end[..] {
        [] => first,
        [0] if key[..] == [0] => "all keys".into(),
        end if *end == prefix_range(key).end[..] => format!("{first}..."),
        [0] => format!("{first} and all keys after it"),
        end => format!("{first} up to {}", display_inline(end)),
    }
}

impl RoleArgs {
    pub(crate) async fn run(self) -> CliResult {
        let c = &self.connect;
        let mut auth = AuthClient::new(c.open().await?);
        match self.command {
            RoleCommand::List => {
                print_names(
                    c,
                    "role",
                    &c.call(auth.role_list(pb::AuthRoleListRequest {})).await?.roles,
                );
            }
            RoleCommand::Get { role } => {
                print_permissions(
                    c,
                    &c.call(auth.role_get(pb::AuthRoleGetRequest { role })).await?.perm,
                );
            }
            RoleCommand::Add { role } => {
                let message = format!("role {role} was added");
                print_result(
                    c,
                    c.call(auth.role_add(pb::AuthRoleAddRequest { name: role })).await,
                    &message,
                )?;
            }
            RoleCommand::Delete { role } => {
                let message = format!("role {role} was deleted");
                print_result(
                    c,
                    c.call(auth.role_delete(pb::AuthRoleDeleteRequest { role })).await,
                    &message,
                )?;
            }
            RoleCommand::GrantPermission { role, right: kind, keys } => {
                let perm = keys.permission(kind);
                let message = format!(
                    "role {role} has {} on {}",
                    format_access(&perm),
                    format_key_range(&perm)
                );
                let grant = pb::AuthRoleGrantPermissionRequest { name: role, perm: Some(perm) };
                print_result(c, c.call(auth.role_grant_permission(grant)).await, &message)?;
            }
            RoleCommand::GrantApplication(args) => {
                let message =
                    format!("role {} has access to application {}", args.role, args.application);
                print_result(c, args.grant(c, &mut auth).await, &message)?;
            }
            RoleCommand::RevokeApplication { role, application } => {
                let message =
                    format!("role {role} no longer has access to application {application}");
                let revoked = application_roles::revoke(c, &mut auth, &role, &application).await;
                print_result(c, revoked, &message)?;
            }
            RoleCommand::RevokePermission { role, keys } => {
                let perm = keys.permission(PermissionKind::Read);
                let message = format!(
                    "role {role} no longer has its permission on {}",
                    format_key_range(&perm)
                );
                let Permission { key, range_end, .. } = perm;
                let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                print_result(c, c.call(auth.role_revoke_permission(revoke)).await, &message)?;
            }
        }
        Ok(())
    }
}

/// Arguments of `synod auth`.
#[derive(Args)]
pub struct AuthArgs {
    #[command(subcommand)]
    command: AuthCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum AuthCommand {
    /// Show whether authentication is enabled
    Status,
    /// Require authentication for every request. Add the root user first
    Enable,
    /// Disable authentication, giving full access to anyone who can reach the cluster
    Disable,
}

impl AuthArgs {
    pub(crate) async fn run(self) -> CliResult {
        let c = &self.connect;
        let mut auth = AuthClient::new(c.open().await?);
        let enabled = match self.command {
            AuthCommand::Status => {
                c.call(auth.auth_status(pb::AuthStatusRequest {})).await?.enabled
            }
            AuthCommand::Enable => {
                let mut enabled = c.call(auth.auth_enable(pb::AuthEnableRequest {})).await;
                // Like etcdctl, grant the `root` user the `root` role that it needs.
                if enabled.as_ref().is_err_and(|reason| reason.ends_with("does not have root role"))
                {
                    let root = || "root".to_owned();
                    // The role may already exist. If it is still missing, the next call fails.
                    let _ = c.call(auth.role_add(pb::AuthRoleAddRequest { name: root() })).await;
                    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
                    c.call(auth.user_grant_role(grant)).await?;
                    enabled = c.call(auth.auth_enable(pb::AuthEnableRequest {})).await;
                }
                enabled.map(|_| true).map_err(with_hint)?
            }
            AuthCommand::Disable => {
                c.call(auth.auth_disable(pb::AuthDisableRequest {})).await.map(|_| false)?
            }
        };
        match (c.is_json(), enabled) {
            (true, _) => println!("{}", json!({ "enabled": enabled })),
            (false, true) => {
                println!("authentication is enabled: every request must be authenticated")
            }
            (false, false) => println!("authentication is disabled: requests need no credentials"),
        }
        Ok(())
    }
}

/// Appends a suggested command to an etcd error message.
fn with_hint(reason: String) -> String {
    let advice = match reason.strip_prefix("etcdserver: ") {
        Some("root user does not exist") => "add it with `synod user add root`",
        Some("user name not found") => "`synod user list` shows all users",
        Some("role name not found") => {
            "`synod role list` shows all roles, `synod role add` adds one"
        }
        _ => return reason,
    };
    format!("{reason}; {advice}")
}

fn print_result<T>(connect: &ConnectArgs, response: CliResult<T>, message: &str) -> CliResult {
    response.map_err(with_hint)?;
    if connect.is_json() {
        println!("{}", json!({ "done": message }))
    } else {
        println!("{}", display_inline(message.as_bytes()))
    }
    Ok(())
}

fn print_names(connect: &ConnectArgs, kind: &str, names: &[String]) {
    for name in names {
        if connect.is_json() {
            println!("{}", json!({ kind: name }))
        } else {
            println!("{}", display_inline(name.as_bytes()))
        }
    }
}

fn print_permissions(connect: &ConnectArgs, permissions: &[Permission]) {
    if !connect.is_json() {
        let rows: Vec<_> = permissions
            .iter()
            .map(|permission| [format_access(permission), format_key_range(permission)])
            .collect();
        return table::print(["PERMISSION", "KEYS"], &rows);
    }
    for permission in permissions {
        let (key, end) = (text_or_base64(&permission.key), text_or_base64(&permission.range_end));
        println!("{}", json!({ "right": format_access(permission), "key": key, "range_end": end }));
    }
}
