//! `synod user`, `synod role` and `synod auth`, modeled on etcdctl's commands.

use super::application_roles::{self, GrantApplicationArgs};
use super::{ConnectArgs, credentials, display_inline, key_range, password, text_or_base64};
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
    /// Delete a user, and list what they could have copied that still works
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
        let (done, message) = match self.command {
            UserCommand::List => {
                let users = c.call(auth.user_list(pb::AuthUserListRequest {})).await?.users;
                return print_names(c, "user", &users);
            }
            UserCommand::Get { name } => {
                let user = c.call(auth.user_get(pb::AuthUserGetRequest { name })).await?;
                return print_names(c, "role", &user.roles);
            }
            UserCommand::Add { name, no_password } => {
                let message = format!("user {name} was added");
                let password = if no_password { String::new() } else { password::read(&name)? };
                let add = pb::AuthUserAddRequest { name, password, ..Default::default() };
                (c.call(auth.user_add(add)).await.map(drop), message)
            }
            UserCommand::Passwd { name } => {
                let message = format!("the password of user {name} was changed");
                let password = password::read(&name)?;
                let request =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                (c.call(auth.user_change_password(request)).await.map(drop), message)
            }
            UserCommand::Delete { name } => return credentials::delete_user(c, &name).await,
            UserCommand::GrantRole { name, role } => {
                let message = format!("user {name} has the role {role}");
                let grant = pb::AuthUserGrantRoleRequest { user: name, role };
                (c.call(auth.user_grant_role(grant)).await.map(drop), message)
            }
            UserCommand::RevokeRole { name, role } => {
                let message = format!("user {name} no longer has the role {role}");
                let revoke = pb::AuthUserRevokeRoleRequest { name, role };
                (c.call(auth.user_revoke_role(revoke)).await.map(drop), message)
            }
        };
        print_result(c, done, &message)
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
        let end = self.end.as_deref().map(str::as_bytes);
        let (key, range_end) = key_range(self.key.as_bytes(), self.prefix, end);
        let kind = match permission_kind {
            PermissionKind::Read => permission::Type::Read,
            PermissionKind::Write => permission::Type::Write,
            PermissionKind::Readwrite => permission::Type::Readwrite,
        };
        Permission { perm_type: kind.into(), key, range_end }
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
        let (done, message) = match self.command {
            RoleCommand::List => {
                let roles = c.call(auth.role_list(pb::AuthRoleListRequest {})).await?.roles;
                return print_names(c, "role", &roles);
            }
            RoleCommand::Get { role } => {
                let role = c.call(auth.role_get(pb::AuthRoleGetRequest { role })).await?;
                print_permissions(c, &role.perm);
                return Ok(());
            }
            RoleCommand::Add { role } => {
                let add = pb::AuthRoleAddRequest { name: role.clone() };
                (c.call(auth.role_add(add)).await.map(drop), format!("role {role} was added"))
            }
            RoleCommand::Delete { role } => {
                let message = format!("role {role} was deleted");
                (
                    c.call(auth.role_delete(pb::AuthRoleDeleteRequest { role })).await.map(drop),
                    message,
                )
            }
            RoleCommand::GrantPermission { role, right: kind, keys } => {
                let perm = keys.permission(kind);
                let access = format_access(&perm);
                let range = format_key_range(&perm);
                let message = format!("role {role} has {access} on {range}");
                let grant = pb::AuthRoleGrantPermissionRequest { name: role, perm: Some(perm) };
                (c.call(auth.role_grant_permission(grant)).await.map(drop), message)
            }
            RoleCommand::GrantApplication(args) => (
                args.grant(c, &mut auth).await,
                format!("role {} has access to application {}", args.role, args.application),
            ),
            RoleCommand::RevokeApplication { role, application } => (
                application_roles::revoke(c, &mut auth, &role, &application).await,
                format!("role {role} no longer has access to application {application}"),
            ),
            RoleCommand::RevokePermission { role, keys } => {
                let perm = keys.permission(PermissionKind::Read);
                let range = format_key_range(&perm);
                let done = application_roles::revoke_all(c, &mut auth, &role, vec![perm]).await;
                (done, format!("role {role} no longer has its permission on {range}"))
            }
        };
        print_result(c, done, &message)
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
        let text = match enabled {
            true => "authentication is enabled: every request must be authenticated",
            false => "authentication is disabled: requests need no credentials",
        };
        c.print(json!({ "enabled": enabled }), text);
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

fn print_result(connect: &ConnectArgs, done: CliResult, message: &str) -> CliResult {
    done.map_err(with_hint)?;
    connect.print_raw(json!({ "done": message }), display_inline(message.as_bytes()));
    Ok(())
}

fn print_names(connect: &ConnectArgs, kind: &str, names: &[String]) -> CliResult {
    for name in names {
        connect.print_raw(json!({ kind: name }), display_inline(name.as_bytes()));
    }
    Ok(())
}

fn print_permissions(connect: &ConnectArgs, permissions: &[Permission]) {
    let json = |permission: &Permission| {
        let key = text_or_base64(&permission.key);
        let end = text_or_base64(&permission.range_end);
        json!({ "right": format_access(permission), "key": key, "range_end": end })
    };
    let row = |permission| [format_access(permission), format_key_range(permission)];
    connect.print_list(permissions, json, ["PERMISSION", "KEYS"], row);
}
