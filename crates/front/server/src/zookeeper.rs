//! A node's ZooKeeper listener, and the page that shows the znode tree.

use crate::CliResult;
use crate::security::sealing::read_private;
use crate::settings::Settings;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use std::sync::Arc;
use synod_api_zookeeper::{ClientProblem, Limits, SaslConfig, SaslUsers, Server};
use synod_diagnose::ZooKeeperSignals;
use synod_http::{
    Body, Caller, ListenConfig, Request, RequiredAccess, Router, ServerStats, is_read_only, respond,
};
use synod_kv_services::access::{AuditMethod, CallerContext, is_root, run_as_caller};
use synod_kv_services::znode::TreeView;
use synod_kv_services::{ErrorCode, Keyspace};
use synod_kv_state::{AclEntry, perms};

/// Maximum children and data bytes shown per znode.
const CHILDREN_MAX: usize = 500;
const DATA_MAX: usize = 16 << 10;

/// The shortest session timeout that a lease can represent.
const SESSION_MS_MIN: u32 = 1_000;

/// Validates and returns the configured ZooKeeper limits.
pub(crate) fn limits(settings: &Settings) -> CliResult<Limits> {
    let timeout_ms = (settings.zookeeper_min_session_ms, settings.zookeeper_max_session_ms);
    if !(SESSION_MS_MIN..=timeout_ms.1).contains(&timeout_ms.0) || timeout_ms.1 > i32::MAX as u32 {
        return Err(format!(
            "zookeeper-min-session-ms must be between {SESSION_MS_MIN} and zookeeper-max-session-ms, \
             which must be below 2^31"
        ));
    }
    let message_bytes = settings.zookeeper_max_request_bytes;
    let default = Limits::default();
    if !(1_024..=default.message_bytes.max(settings.max_request_bytes)).contains(&message_bytes) {
        return Err("zookeeper-max-request-bytes must be from 1024 to max-request-bytes".into());
    }
    Ok(Limits { message_bytes, timeout_ms, ..default })
}

/// Reads the SASL users from the JAAS file.
pub(crate) fn sasl(settings: &Settings) -> CliResult<SaslConfig> {
    let file = &settings.zookeeper_jaas_file;
    let is_required = settings.zookeeper_require_sasl;
    if file.as_os_str().is_empty() {
        if is_required {
            return Err("zookeeper-require-sasl needs zookeeper-jaas-file".into());
        }
        return Ok(SaslConfig::default());
    }
    let users =
        read_private(file).and_then(|text| SaslUsers::from_jaas(&text).map_err(|e| e.to_string()));
    Ok(SaslConfig { users: users.map_err(|e| format!("zookeeper-jaas-file: {e}"))?, is_required })
}

/// Starts the ZooKeeper server, if any addresses are configured.
pub async fn open(
    settings: &Settings,
    listening: &[ListenConfig],
    keyspace: &Keyspace,
    clients: &Arc<ServerStats>,
) -> CliResult<Option<Arc<Server>>> {
    if listening.is_empty() {
        return Ok(None);
    }
    let limits = limits(settings)?;
    let sasl = sasl(settings)?;
    let opened = Server::open(keyspace.clone(), listening, clients.clone(), limits, sasl).await;
    opened.map(|server| Some(Arc::new(server))).map_err(|e| e.to_string())
}

/// Returns the ZooKeeper signals for the diagnosis.
pub fn signals(server: &Server) -> ZooKeeperSignals {
    let ((sessions, watches), troubles) = (server.counts(), server.problems());
    let no_session = troubles.session_failure().unwrap_or_default();
    let mut report = ZooKeeperSignals {
        listens: true,
        sessions,
        watches,
        refusal_reason: no_session,
        ..ZooKeeperSignals::default()
    };
    for (client, trouble, count) in troubles.recent() {
        match trouble {
            ClientProblem::Unsupported(feature) => {
                report.unsupported.push((client.to_string(), feature.into()))
            }
            ClientProblem::Unauthenticated => report.unauthenticated.push(client.to_string()),
            ClientProblem::Expired => report.expired.push((client.to_string(), count)),
        }
    }
    report
}

/// Registers the page. Every node has the tree, even without a ZooKeeper listener.
pub fn route(router: &mut Router, keyspace: &Keyspace) {
    let permission = |request: &Request| {
        if is_read_only(request.method()) { RequiredAccess::User } else { RequiredAccess::Root }
    };
    let keyspace = keyspace.clone();
    router.route("/synod/zookeeper", permission, move |request: Request, caller: Caller| {
        let query = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
        let path = query.filter(|(name, _)| name == "path").last();
        let path = path.map_or_else(|| "/".to_owned(), |(_, path)| path.into_owned());
        let context = CallerContext::new(caller.identity, Some(caller.address.ip()));
        run_as_caller(
            context.with_method(AuditMethod::Static("/synod/zookeeper")),
            page(keyspace.clone(), path),
        )
    });
}

async fn page(keyspace: Keyspace, path: String) -> Response<Body> {
    let error_response =
        |status, message: String| respond(status, "text/plain; charset=utf-8", message + "\n");
    if !path.starts_with('/') || path.contains('\0') {
        return error_response(
            StatusCode::BAD_REQUEST,
            format!("invalid path {path:?}: it must begin with /"),
        );
    }
    // Accept `/a/` for `/a`.
    let path = Some(path.trim_end_matches('/')).filter(|path| !path.is_empty()).unwrap_or("/");
    match describe_znode(&keyspace, path).await {
        Ok(Some(found)) => respond(StatusCode::OK, "application/json", found.to_string()),
        Ok(None) => error_response(StatusCode::NOT_FOUND, format!("there is no znode {path:?}")),
        Err(e) if e.kind() == ErrorCode::PermissionDenied => {
            error_response(StatusCode::FORBIDDEN, e.to_string())
        }
        Err(e) => error_response(StatusCode::SERVICE_UNAVAILABLE, e.to_string()),
    }
}

/// Describes a znode from the local replica. If its ACL denies anonymous reads, only `root` sees
/// its data, child names and ACL.
async fn describe_znode(
    keyspace: &Keyspace,
    path: &str,
) -> synod_kv_services::Result<Option<Value>> {
    let tree = TreeView::current(keyspace);
    let Some(node) = tree.node(path.as_bytes()).await? else { return Ok(None) };
    let stat = node.stat;
    let users = keyspace.users();
    let mut found = json!({
        "path": path, "version": stat.version, "czxid": stat.czxid, "mzxid": stat.mzxid,
        "created_ms": stat.ctime, "changed_ms": stat.mtime, "bytes": stat.data_length,
        "children": stat.children, "owner": (stat.owner != 0).then(|| format!("{:x}", stat.owner)),
    });
    if is_root(&users) || node.acl.allows(&[], perms::READ) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let data = node.data().unwrap_or_default();
        let names = tree.children(path.as_bytes(), CHILDREN_MAX, usize::MAX).await?;
        found["data"] = text(&data[..data.len().min(DATA_MAX)]).into();
        found["names"] = names.iter().map(|name| text(name)).collect();
        found["acl"] = node.acl.entries().iter().map(format_acl_entry).collect();
    }
    Ok(Some(found))
}

/// Formats an ACL entry as ZooKeeper's CLI does, without the password hash.
fn format_acl_entry(AclEntry { perms: allowed, grantee }: &AclEntry) -> String {
    let bits = [perms::CREATE, perms::DELETE, perms::READ, perms::WRITE, perms::ADMIN];
    let letters = bits.into_iter().zip("cdrwa".chars()).filter(|(perm, _)| allowed & perm != 0);
    let scheme = String::from_utf8_lossy(&grantee.scheme);
    let id = String::from_utf8_lossy(&grantee.id);
    let id = if scheme == "digest" { id.split(':').next().unwrap_or_default() } else { &id };
    format!("{scheme}:{id}:{}", letters.map(|(_, letter)| letter).collect::<String>())
}
