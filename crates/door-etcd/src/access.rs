//! Permissions required by etcd's RPCs and HTTP endpoints. Anything not listed requires `root`.

use crate::gateway;
use synod_http::{Request, about_node, is_grpc};
pub(crate) use synod_services::access::{
    Action, Asker, Method, Need, Who, asked_by, asker, at_once, authorize, from, on_behalf,
    permit_txn, spawn, who,
};

/// Returns the permission that a request's path requires.
pub fn needs(request: &Request) -> Need {
    match request.uri().path() {
        path if is_grpc(request.headers()) => need_of_method(path),
        path if gateway::is_mine(path) => gateway::need(path),
        "/version" | "/health" | "/livez" | "/readyz" => Need::Nothing,
        "/metrics" => Need::SEE_NODE,
        path if path.starts_with("/livez/") || path.starts_with("/readyz/") => Need::Nothing,
        path if path.starts_with("/synod/") => about_node(request),
        _ => Need::Root,
    }
}

/// Returns the permission that a gRPC method requires.
pub(crate) fn need_of_method(path: &str) -> Need {
    let Some((service, method)) = path.trim_start_matches('/').split_once('/') else {
        return Need::Root;
    };
    match (service, method) {
        ("grpc.health.v1.Health", _) => Need::Nothing,
        ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _) => {
            Need::Nothing
        }
        ("etcdserverpb.Auth", "Authenticate" | "AuthStatus") => Need::Nothing,
        ("etcdserverpb.Auth", "UserGet" | "RoleGet") => Need::User,
        ("etcdserverpb.KV", "Range" | "RangeStream" | "Put" | "DeleteRange" | "Txn") => Need::User,
        ("etcdserverpb.Watch", "Watch") => Need::User,
        ("etcdserverpb.Lease", _) => Need::User,
        ("etcdserverpb.Cluster", "MemberList") => Need::User,
        ("etcdserverpb.Maintenance", "Status" | "Alarm") => Need::User,
        ("v3lockpb.Lock", _) | ("v3electionpb.Election", _) => Need::User,
        _ => crate::coord::need_of_method(service, method),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::POOL;

    #[test]
    fn every_method_needs_something_but_a_few() {
        let open: Vec<String> = POOL
            .services()
            .flat_map(|s| s.methods().collect::<Vec<_>>())
            .map(|m| format!("/{}/{}", m.parent_service().full_name(), m.name()))
            .filter(|path| need_of_method(path) == Need::Nothing)
            .collect();
        let wanted = [
            "/etcdserverpb.Auth/AuthStatus",
            "/etcdserverpb.Auth/Authenticate",
            "/grpc.health.v1.Health/Check",
            "/grpc.health.v1.Health/Watch",
        ];
        let mut open = open;
        open.sort();
        assert_eq!(open, wanted);
        assert_eq!(need_of_method("/etcdserverpb.KV/Unheard"), Need::Root);
    }
}
