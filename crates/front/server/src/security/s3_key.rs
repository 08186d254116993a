//! `GET /synod/objects/key?user=NAME`: gives a user their own S3 key pair.
//!
//! The S3 listener authenticates callers only by key pair, so the first pair has to come from a
//! listener that checks passwords and certificates. `GET /synod/objects/urls` tells a user who may not
//! read the keys where those listeners are.

use http::header::{CACHE_CONTROL, HeaderValue};
use http::{Response, StatusCode};
use synod_http::{Body, Caller, Request, Router, is_read_only, respond};
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{ErrorCode, Principal, RequiredAccess, S3_SECRET, prefix_range};
use synod_kv_services::{Keyspace, audit};
use synod_s3::CertificateBinding;
use synod_s3_records::cluster::{NODES, NodeRecord, URLS_PATH};

const KEY_PATH: &str = "/synod/objects/key";

/// Registers the pages.
pub fn route(router: &mut Router, keyspace: &Keyspace) {
    let own = keyspace.clone();
    router.route(
        URLS_PATH,
        |_| RequiredAccess::READ_OWN_JOBS,
        move |_: Request, _: Caller| {
            let keyspace = own.clone();
            async move {
                let urls = member_urls(&keyspace).await;
                to_response(urls.map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason)))
            }
        },
    );
    let keyspace = keyspace.clone();
    let permission = |request: &Request| {
        if is_read_only(request.method()) { RequiredAccess::User } else { RequiredAccess::Root }
    };
    router.route(KEY_PATH, permission, move |request: Request, caller: Caller| {
        let keyspace = keyspace.clone();
        let query = request.uri().query().unwrap_or_default().as_bytes();
        let requested_user = form_urlencoded::parse(query).find(|(name, _)| name == "user");
        let requested_user = requested_user.map(|(_, user)| user.into_owned());
        async move { to_response(caller_key_pair(&keyspace, &caller, requested_user.as_deref()).await) }
    });
}

fn to_response(pair: Result<String, (StatusCode, String)>) -> Response<Body> {
    let mut response = match pair {
        Ok(json) => respond(StatusCode::OK, "application/json", json),
        Err((status, reason)) => respond(status, "text/plain; charset=utf-8", reason + "\n"),
    };
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns the S3 URLs of the members as JSON. Storage workers serve no clients.
async fn member_urls(keyspace: &Keyspace) -> Result<String, String> {
    keyspace.barrier().await.map_err(|e| e.to_string())?;
    let range = prefix_range(NODES.as_bytes());
    let found = keyspace.handle().published().page(&range, usize::MAX, usize::MAX);
    let found = found.map_err(|e| e.to_string())?;
    let nodes = found.iter().filter_map(|node| synod_facts::if_readable(&node.value));
    let members = nodes.filter(|node: &NodeRecord| node.worker.is_none());
    Ok(serde_json::json!(Vec::from_iter(members.map(|node| node.url))).to_string())
}

/// Reads what [`CertificateBinding::for_caller`] needs.
fn read_binding(
    keyspace: &Keyspace,
    caller: &Caller,
) -> Result<Option<CertificateBinding>, String> {
    let Principal::User(user) = &caller.identity else { return Ok(None) };
    let Some(serial) = user.serial() else { return Ok(None) };

    // A member that is not upgraded would refuse such a pair.
    let published = keyspace.handle().published();
    if !published.cluster_version().is_recorded() {
        return Ok(None);
    }

    let record = published.page(&single_key(synod_join::key_of_serial(serial)), 1, usize::MAX);
    let is_credential = !record.map_err(|e| e.to_string())?.is_empty();

    let certificate = caller.certificate.as_deref();
    Ok(CertificateBinding::for_caller(
        published.users(),
        &caller.identity,
        certificate,
        is_credential,
    ))
}

/// Returns the caller's S3 key pair as JSON. If given, `requested_user` must be the caller.
async fn caller_key_pair(
    keyspace: &Keyspace,
    caller: &Caller,
    requested_user: Option<&str>,
) -> Result<String, (StatusCode, String)> {
    let unavailable = |reason: String| (StatusCode::SERVICE_UNAVAILABLE, reason);
    let Some(user) = caller.identity.user() else {
        let reason =
            "this endpoint returns the caller's S3 key pair, so the request must be authenticated";
        return Err((StatusCode::BAD_REQUEST, reason.into()));
    };
    let deny = |reason: String| {
        let from = Some(caller.address.ip());
        let code = format!("{:?}", ErrorCode::PermissionDenied);
        audit::log_rejected(
            &caller.identity,
            from,
            KEY_PATH,
            requested_user.unwrap_or_default().as_bytes(),
            &code,
        );
        (StatusCode::FORBIDDEN, reason)
    };
    if let Some(other) = requested_user.filter(|requested_user| *requested_user != &**user) {
        return Err(deny(format!("user {user:?} may not read the S3 key pair of {other:?}")));
    }
    // Read before the barrier: a password that changes meanwhile must not yield the new pair.
    let number = keyspace.users().users.get(&**user).map(|user| user.number);
    let number = number.ok_or_else(|| deny(format!("user {user:?} not found")))?;
    keyspace.barrier().await.map_err(|e| unavailable(e.to_string()))?;
    let found = keyspace.handle().published().page(&single_key(S3_SECRET), 1, usize::MAX);
    let record = found.map_err(|e| unavailable(e.to_string()))?.pop().ok_or_else(|| {
        let reason = "the cluster has no object store: start its nodes with --listen-s3-urls";
        (StatusCode::NOT_FOUND, reason.to_owned())
    })?;
    let secret = keyspace.sealer().open(&record.key, &record.value);
    let secret = secret.map_err(|e| unavailable(e.to_string()))?;
    let binding = read_binding(keyspace, caller).map_err(unavailable)?;
    let pair = synod_s3::user_key_pair(&secret, user, number, binding.as_ref())
        .ok_or_else(|| unavailable(format!("the key {S3_SECRET} is damaged")))?;
    Ok(serde_json::json!(pair).to_string())
}
