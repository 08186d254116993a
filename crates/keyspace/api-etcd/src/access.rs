//! Permissions required by etcd's RPCs and HTTP endpoints. Anything not listed requires `root`.

use crate::gateway;
use synod_http::{Request, is_grpc, node_permission};
pub(crate) use synod_kv_services::access::{
    AuditMethod, AuthAction, CallerContext, Principal, RequiredAccess, authorize, current_address,
    current_caller, current_principal, permit_txn, run_as, run_as_caller, run_as_caller_sync,
    spawn,
};

/// Returns the permission that a request's path requires.
pub fn required_permission(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        path if is_grpc(request.headers()) => method_permission(path),
        path if gateway::is_gateway_path(path) => gateway::path_permission(path),
        "/version" | "/health" | "/livez" | "/readyz" => RequiredAccess::Public,
        "/metrics" => RequiredAccess::READ_NODE,
        path if path.starts_with("/livez/") || path.starts_with("/readyz/") => {
            RequiredAccess::Public
        }
        path if path.starts_with("/synod/") => node_permission(request),
        _ => RequiredAccess::Root,
    }
}

/// Returns the permission that a gRPC method requires.
pub(crate) fn method_permission(path: &str) -> RequiredAccess {
    let Some((service, method)) = path.trim_start_matches('/').split_once('/') else {
        return RequiredAccess::Root;
    };
    match (service, method) {
        ("grpc.health.v1.Health", _) => RequiredAccess::Public,
        ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _) => {
            RequiredAccess::Public
        }
        ("etcdserverpb.Auth", "Authenticate" | "AuthStatus") => RequiredAccess::Public,
        ("etcdserverpb.Auth", "UserGet" | "RoleGet") => RequiredAccess::User,
        ("etcdserverpb.KV", "Range" | "RangeStream" | "Put" | "DeleteRange" | "Txn") => {
            RequiredAccess::User
        }
        ("etcdserverpb.Watch", "Watch") => RequiredAccess::User,
        ("etcdserverpb.Lease", _) => RequiredAccess::User,
        ("etcdserverpb.Cluster", "MemberList") => RequiredAccess::User,
        ("etcdserverpb.Maintenance", "Status" | "Alarm") => RequiredAccess::User,
        ("v3lockpb.Lock", _) | ("v3electionpb.Election", _) => RequiredAccess::User,
        _ => crate::synod_v1::method_permission(service, method),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::DESCRIPTOR_POOL;

    #[test]
    fn only_login_and_health_methods_are_public() {
        let open: Vec<String> = DESCRIPTOR_POOL
            .services()
            .flat_map(|s| s.methods().collect::<Vec<_>>())
            .map(|m| format!("/{}/{}", m.parent_service().full_name(), m.name()))
            .filter(|path| method_permission(path) == RequiredAccess::Public)
            .collect();
        let expected = [
            "/etcdserverpb.Auth/AuthStatus",
            "/etcdserverpb.Auth/Authenticate",
            "/grpc.health.v1.Health/Check",
            "/grpc.health.v1.Health/Watch",
        ];
        let mut open = open;
        open.sort();
        assert_eq!(open, expected);
        assert_eq!(method_permission("/etcdserverpb.KV/Unheard"), RequiredAccess::Root);
    }
}
