//! etcd's Auth service: users, roles and tokens.

use crate::access::{AuthAction, Principal, authorize, current_address};
use crate::handler::EtcdApi;
use crate::{convert, error};
use bytes::Bytes;
use synod_api_proto::authpb::{Permission, permission};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::auth_server::Auth;
use synod_kv_coordination::{RECORDS_HEADER, is_record};
use synod_kv_services::audit;
use synod_kv_services::login::WRONG_PASSWORD;
use synod_kv_services::users;
use synod_kv_state::{AuthChange, KeyRange, ROOT, RangeGrant};
use tonic::{Request, Response, Status};

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

impl EtcdApi {
    async fn change_users(&self, change: AuthChange) -> Result<pb::ResponseHeader, Status> {
        let meta = users::change(self.keyspace(), change).await.map_err(error::to_status)?;
        Ok(convert::header(meta))
    }

    async fn hash_password(&self, password: String) -> Result<String, Status> {
        self.login().hash_password(password).await.map_err(error::to_status)
    }
}

fn require_name(name: &str, empty: fn() -> Status) -> Result<String, Status> {
    if name.is_empty() { Err(empty()) } else { Ok(name.to_owned()) }
}

fn to_permission(grant: &RangeGrant) -> Permission {
    let kind = match (grant.read, grant.write) {
        (true, true) => permission::Type::Readwrite,
        (false, _) => permission::Type::Write,
        (true, false) => permission::Type::Read,
    };
    let KeyRange { key, end } = grant.range.clone();
    Permission { perm_type: kind.into(), key, range_end: end }
}

/// Implements `Auth`. Each entry defines a simple RPC: its name, request and response types, and
/// the change that it applies.
macro_rules! changes {
    ($($name:ident: $request:ident => $response:ident, |$r:ident| $change:expr;)*) => {
        #[tonic::async_trait]
        impl Auth for EtcdApi {
            $(async fn $name(
                &self,
                request: Request<pb::$request>,
            ) -> Result<Response<pb::$response>, Status> {
                let $r = request.into_inner();
                let header = Some(self.change_users($change).await?);
                Ok(Response::new(pb::$response { header }))
            })*

            async fn auth_enable(
                &self,
                _: Request<pb::AuthEnableRequest>,
            ) -> Result<Response<pb::AuthEnableResponse>, Status> {
                let meta = users::enable(self.keyspace()).await.map_err(error::to_status)?;
                let header = Some(convert::header(meta));
                Ok(Response::new(pb::AuthEnableResponse { header }))
            }

            async fn auth_status(
                &self,
                _: Request<pb::AuthStatusRequest>,
            ) -> Result<Response<pb::AuthStatusResponse>, Status> {
                let users = self.handle().published().users().clone();
                let header = Some(self.current_header());
                let enabled = users.enabled;
                let auth_revision = users.revision_for_tokens();
                Ok(Response::new(pb::AuthStatusResponse { header, enabled, auth_revision }))
            }

            async fn authenticate(
                &self,
                request: Request<pb::AuthenticateRequest>,
            ) -> Result<Response<pb::AuthenticateResponse>, Status> {
                let r = request.into_inner();
                let token = self.login().authenticate(&r.name, r.password).await.map_err(|err| {
                    if err == WRONG_PASSWORD {
                        let user = Principal::User(r.name.into());
                        audit::log_rejected(&user, current_address(), AUTHENTICATE, b"", "Unauthenticated");
                    }
                    error::to_status(err)
                })?;
                let header = Some(self.current_header());
                Ok(Response::new(pb::AuthenticateResponse { header, token }))
            }

            async fn user_add(
                &self,
                request: Request<pb::AuthUserAddRequest>,
            ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
                let r = request.into_inner();
                let name = require_name(&r.name, error::user_empty)?;
                let hash = self.hash_password(r.password).await?;
                let header = Some(self.change_users(AuthChange::AddUser(name, hash)).await?);
                Ok(Response::new(pb::AuthUserAddResponse { header }))
            }

            async fn user_change_password(
                &self,
                request: Request<pb::AuthUserChangePasswordRequest>,
            ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
                let r = request.into_inner();
                let hash = self.hash_password(r.password).await?;
                let header = Some(self.change_users(AuthChange::SetPassword(r.name, hash)).await?);
                Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
            }

            async fn user_get(
                &self,
                request: Request<pb::AuthUserGetRequest>,
            ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
                let name = request.into_inner().name;
                let users = self.handle().published().users().clone();
                authorize(&users, AuthAction::OwnedBy(&name)).map_err(error::to_status)?;
                let user = users.users.get(&name).ok_or_else(error::no_user)?;
                let header = Some(self.current_header());
                let roles = user.roles.iter().cloned().collect();
                Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
            }

            async fn user_list(
                &self,
                _: Request<pb::AuthUserListRequest>,
            ) -> Result<Response<pb::AuthUserListResponse>, Status> {
                let users = self.handle().published().users().users.keys().cloned().collect();
                Ok(Response::new(pb::AuthUserListResponse { header: Some(self.current_header()), users }))
            }

            async fn role_get(
                &self,
                request: Request<pb::AuthRoleGetRequest>,
            ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
                let role = request.into_inner().role;
                let users = self.handle().published().users().clone();
                authorize(&users, AuthAction::ReadRole(&role)).map_err(error::to_status)?;
                let full_grant = RangeGrant {
                    range: KeyRange { key: Bytes::new(), end: Bytes::from_static(&[0]) },
                    read: true,
                    write: true,
                };
                let perm = match users.roles.get(&role) {
                    _ if role == ROOT => vec![to_permission(&full_grant)],
                    Some(grants) => grants.iter().map(to_permission).collect(),
                    None => return Err(error::no_role()),
                };
                Ok(Response::new(pb::AuthRoleGetResponse { header: Some(self.current_header()), perm }))
            }

            async fn role_list(
                &self,
                request: Request<pb::AuthRoleListRequest>,
            ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
                let users = self.handle().published().users().clone();
                let with_records = request.metadata().contains_key(RECORDS_HEADER);
                let names = users.roles.keys();
                let roles = names.filter(|role| with_records || !is_record(role)).cloned().collect();
                Ok(Response::new(pb::AuthRoleListResponse { header: Some(self.current_header()), roles }))
            }
        }
    };
}

changes! {
    auth_disable: AuthDisableRequest => AuthDisableResponse, |_r| AuthChange::Disable;
    user_delete: AuthUserDeleteRequest => AuthUserDeleteResponse, |r| AuthChange::DeleteUser(r.name);
    user_grant_role: AuthUserGrantRoleRequest => AuthUserGrantRoleResponse,
        |r| AuthChange::GrantRole(r.user, r.role);
    user_revoke_role: AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse,
        |r| AuthChange::RevokeRole(r.name, r.role);
    role_add: AuthRoleAddRequest => AuthRoleAddResponse,
        |r| AuthChange::AddRole(require_name(&r.name, error::role_empty)?);
    role_delete: AuthRoleDeleteRequest => AuthRoleDeleteResponse, |r| AuthChange::DeleteRole(r.role);
    role_grant_permission: AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse, |r| {
        let perm = r.perm.ok_or_else(error::permission_not_given)?;
        let kind = permission::Type::try_from(perm.perm_type);
        let kind = kind.map_err(|_| error::permission_not_given())?;
        // A range end of one zero byte means all keys from `key` onward.
        let is_empty = !matches!(&perm.range_end[..], [] | [0]) && perm.range_end <= perm.key;
        if is_empty || perm.key.is_empty() {
            return Err(error::invalid_auth_management());
        }
        AuthChange::GrantPermission(r.name, RangeGrant {
            range: KeyRange { key: perm.key, end: perm.range_end },
            read: kind != permission::Type::Write,
            write: kind != permission::Type::Read,
        })
    };
    role_revoke_permission: AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse,
        |r| AuthChange::RevokePermission(r.role, KeyRange { key: r.key, end: r.range_end });
}
