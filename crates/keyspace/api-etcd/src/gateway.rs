//! The JSON gateway: each `/v3/...` path maps to one gRPC method. Requests are converted to
//! protobuf by reflection and run through the same services; responses are converted back.
//!
//! The JSON matches etcd's gateway: field names as in the `.proto` files, 64-bit numbers as
//! strings, bytes in base64, and default values omitted. A stream has one `{"result": ...}` per
//! line.

use crate::access::{RequiredAccess, method_permission};
use crate::error;
use crate::grpc::{StreamBody, requires_leader, split_messages};
use crate::metrics::{CallTimer, MeteredBody};
use crate::server::EtcdRouter;
use crate::synod_v1::{FENCE_HEADER, reject_unchecked_fence, sequencer_from};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
    Value,
};
use std::borrow::Cow;
use std::sync::LazyLock;
use synod_api_proto::DESCRIPTORS;
use synod_api_proto::etcdserverpb::RangeRequest;
use synod_facts::{ErrorKind, KIND_HEADER};
use synod_http::{Body, BodyError, RequestTarget, read_body, respond};
use tonic::{Code, Status};
use tower_service::Service;

/// Maps HTTP paths to gRPC methods. `/v3beta/` and `/v3alpha/` are aliases for older clients.
const ETCD_PATHS: &[(&str, &str)] = &[
    ("/v3/kv/range", "/etcdserverpb.KV/Range"),
    ("/v3/kv/put", "/etcdserverpb.KV/Put"),
    ("/v3/kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("/v3/kv/txn", "/etcdserverpb.KV/Txn"),
    ("/v3/kv/compaction", "/etcdserverpb.KV/Compact"),
    ("/v3/watch", "/etcdserverpb.Watch/Watch"),
    ("/v3/lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("/v3/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("/v3/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("/v3/kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("/v3/cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("/v3/cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("/v3/cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("/v3/cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("/v3/cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("/v3/maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("/v3/maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("/v3/maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("/v3/maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("/v3/maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("/v3/maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("/v3/maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("/v3/maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("/v3/auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("/v3/auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("/v3/auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("/v3/auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("/v3/auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("/v3/auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("/v3/auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("/v3/auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("/v3/auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("/v3/auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("/v3/auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("/v3/auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("/v3/auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("/v3/auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("/v3/auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("/v3/auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("/v3/auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("/v3/lock/lock", "/v3lockpb.Lock/Lock"),
    ("/v3/lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("/v3/election/campaign", "/v3electionpb.Election/Campaign"),
    ("/v3/election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("/v3/election/leader", "/v3electionpb.Election/Leader"),
    ("/v3/election/observe", "/v3electionpb.Election/Observe"),
    ("/v3/election/resign", "/v3electionpb.Election/Resign"),
];

/// Maps the HTTP paths of Synod's own API to gRPC methods.
const SYNOD_PATHS: &[(&str, &str)] = &[
    ("/synod/v1/session/open", "/synod.v1.Session/Open"),
    ("/synod/v1/session/keepalive", "/synod.v1.Session/KeepAlive"),
    ("/synod/v1/session/close", "/synod.v1.Session/Close"),
    ("/synod/v1/session/list", "/synod.v1.Session/List"),
    ("/synod/v1/lock/acquire", "/synod.v1.Lock/Acquire"),
    ("/synod/v1/lock/release", "/synod.v1.Lock/Release"),
    ("/synod/v1/lock/check", "/synod.v1.Lock/Check"),
    ("/synod/v1/lock/describe", "/synod.v1.Lock/Describe"),
    ("/synod/v1/file/get", "/synod.v1.File/Get"),
    ("/synod/v1/file/set", "/synod.v1.File/Set"),
    ("/synod/v1/file/delete", "/synod.v1.File/Delete"),
    ("/synod/v1/file/list", "/synod.v1.File/List"),
    ("/synod/v1/file/events", "/synod.v1.File/Events"),
    ("/synod/v1/file/invalidations", "/synod.v1.File/Invalidations"),
    ("/synod/v1/file/release", "/synod.v1.File/Release"),
    ("/synod/v1/election/stand", "/synod.v1.Election/Stand"),
    ("/synod/v1/election/campaign", "/synod.v1.Election/Campaign"),
    ("/synod/v1/election/proclaim", "/synod.v1.Election/Proclaim"),
    ("/synod/v1/election/resign", "/synod.v1.Election/Resign"),
    ("/synod/v1/election/withdraw", "/synod.v1.Election/Withdraw"),
    ("/synod/v1/election/observe", "/synod.v1.Election/Observe"),
    ("/synod/v1/service/register", "/synod.v1.Service/Register"),
    ("/synod/v1/service/report", "/synod.v1.Service/Report"),
    ("/synod/v1/service/list", "/synod.v1.Service/List"),
    ("/synod/v1/service/health", "/synod.v1.Service/Health"),
    ("/synod/v1/service/failover", "/synod.v1.Service/Failover"),
    ("/synod/v1/resource/acquire", "/synod.v1.Resource/Acquire"),
    ("/synod/v1/resource/release", "/synod.v1.Resource/Release"),
    ("/synod/v1/resource/list", "/synod.v1.Resource/List"),
    ("/synod/v1/cell/create", "/synod.v1.Cells/Create"),
    ("/synod/v1/cell/change", "/synod.v1.Cells/Change"),
    ("/synod/v1/cell/list", "/synod.v1.Cells/List"),
    ("/synod/v1/cell/remove", "/synod.v1.Cells/Remove"),
    ("/synod/v1/transaction/run", "/synod.v1.Transaction/Run"),
    ("/synod/v1/transaction/list", "/synod.v1.Transaction/List"),
];

/// Returns all paths that accept JSON.
pub fn json_paths() -> impl Iterator<Item = &'static str> {
    ETCD_PATHS.iter().chain(SYNOD_PATHS).map(|(path, _)| *path)
}

const JSON: &str = "application/json";
const ETCD_PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];

/// Descriptors of all the API's messages and services.
pub(crate) static DESCRIPTOR_POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    // Compiled into this binary, so a decoding failure would fail every test.
    DescriptorPool::decode(DESCRIPTORS).expect("invalid embedded protobuf descriptors")
});

fn resolve_method(path: &str) -> Option<(&'static str, MethodDescriptor)> {
    let grpc = match ETCD_PREFIXES.iter().find_map(|p| path.strip_prefix(p)) {
        Some(rest) => ETCD_PATHS.iter().find(|(p, _)| p.strip_prefix("/v3/") == Some(rest))?.1,
        None => SYNOD_PATHS.iter().find(|(p, _)| *p == path)?.1,
    };
    let (service, method) = grpc.trim_start_matches('/').split_once('/')?;
    let service = DESCRIPTOR_POOL.get_service_by_name(service)?;
    let method = service.methods().find(|m| m.name() == method)?;
    Some((grpc, method))
}

/// Returns the permission that a gateway path requires, which is that of its gRPC method.
pub(crate) fn path_permission(path: &str) -> RequiredAccess {
    resolve_method(path).map_or(RequiredAccess::Root, |(grpc, _)| method_permission(grpc))
}

/// Returns whether `path` belongs to the gateway.
pub(crate) fn is_gateway_path(path: &str) -> bool {
    path.starts_with("/synod/v1/") || ETCD_PREFIXES.iter().any(|p| path.starts_with(p))
}

/// Handles a JSON request.
pub(crate) async fn handle(
    router: &mut EtcdRouter,
    request: synod_http::Request,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let Some((grpc, method)) = resolve_method(&path) else {
        return error_response(
            &Status::new(Code::Unimplemented, "Not Found"),
            Some(StatusCode::NOT_FOUND),
        );
    };
    if request.method() != Method::POST {
        let reason = Status::new(Code::Unimplemented, "Method Not Allowed");
        return error_response(&reason, Some(StatusCode::METHOD_NOT_ALLOWED));
    }
    // JSON is larger than the equivalent protobuf.
    let max_bytes = router.api.config().request_bytes_max * 2 + (512 << 10);
    let (mut head, body) = request.into_parts();
    copy_metadata(&mut head.headers);
    let fence =
        reject_unchecked_fence(&head.headers, grpc).and_then(|()| sequencer_from(&head.headers));
    if let Err(status) = fence {
        return error_response(&status, None);
    }
    let encoding = head.headers.get("content-encoding").filter(|coding| *coding != "identity");
    if let Some(encoding) = encoding {
        let encoding = String::from_utf8_lossy(encoding.as_bytes());
        let reason =
            format!("unsupported Content-Encoding {encoding:?}: send the body uncompressed");
        return error_response(
            &Status::invalid_argument(reason),
            Some(StatusCode::UNSUPPORTED_MEDIA_TYPE),
        );
    }
    match call_grpc(router, grpc, &method, &head.headers, body, max_bytes).await {
        Ok(response) => response,
        Err(status) => error_response(&status, None),
    }
}

/// Copies grpc-gateway's `Grpc-Metadata-NAME` headers, including a sequencer, to `NAME`. Duplicates
/// are rejected later.
fn copy_metadata(headers: &mut HeaderMap) {
    let forwarded: Vec<(HeaderName, HeaderValue)> = headers
        .iter()
        .filter_map(|(name, value)| {
            let name = name.as_str().strip_prefix("grpc-metadata-")?;
            Some((name.parse().ok()?, value.clone()))
        })
        .collect();
    for (name, value) in forwarded {
        headers.append(name, value);
    }
}

async fn call_grpc(
    router: &mut EtcdRouter,
    grpc: &str,
    method: &MethodDescriptor,
    headers: &HeaderMap,
    body: Incoming,
    max_bytes: usize,
) -> Result<Response<Body>, Status> {
    router.check_learner(grpc)?;
    let wants_leader = requires_leader(headers);
    if wants_leader && router.api.lacks_leader_for(grpc) {
        return Err(crate::error::no_leader());
    }
    let json = read_body(body, max_bytes).await.map_err(|reason| match reason {
        BodyError::TooLarge(_) => crate::error::request_too_large(),
        BodyError::TimedOut => Status::deadline_exceeded(reason.to_string()),
        BodyError::Broken(_) => Status::cancelled(reason.to_string()),
    })?;
    let (messages, subject) = parse_request(method, &json)?;
    let limit = router.api.message_bytes_max();
    if messages.len() > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({} vs. {limit})",
            messages.len()
        )));
    }
    let is_client_streaming = method.is_client_streaming();
    let timer = router.api.call_metrics().start(grpc).with_trace(headers).with_subject(subject);
    if grpc == "/etcdserverpb.KV/Range" {
        return handle_range(router, method, messages, timer).await;
    }
    let reply = if grpc == "/etcdserverpb.Watch/Watch" {
        router.watch_messages(messages, wants_leader)?.map(tonic::body::Body::new)
    } else {
        let body = Full::new(Bytes::from(messages));
        let mut request = Request::post(grpc)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(body)
            .map_err(|e| Status::internal(e.to_string()))?;
        for name in [FENCE_HEADER, synod_kv_coordination::file::SECRET_HEADER] {
            if let Some(value) = headers.get(name) {
                request.headers_mut().insert(name, value.clone());
            }
        }
        match router.routes.call(request).await {
            Ok(reply) => reply,
            Err(never) => match never {},
        }
    };
    if let Some(status) = Status::from_header_map(reply.headers()).filter(|s| s.code() != Code::Ok)
    {
        timer.finish(status.code());
        return Err(status);
    }
    let body =
        MeteredBody::new(reply.into_body(), timer).until_drained(grpc, router.api.connections());
    if method.is_server_streaming() || is_client_streaming {
        return Ok(stream_json(method.clone(), body));
    }
    let body = body.collect().await?;
    if let Some(status) = body.trailers().and_then(Status::from_header_map)
        && status.code() != Code::Ok
    {
        return Err(status);
    }
    let mut bytes = BytesMut::from(body.to_bytes());
    let message = take_message(&mut bytes);
    let message = message.ok_or_else(|| Status::internal("the service returned no response"))?;
    let method = method.clone();
    let size = (1, message.len());
    let text = router.api.keyspace().run_sized(size, move || to_json(&method, message)).await;
    Ok(respond(StatusCode::OK, JSON, text.map_err(error::to_status)??))
}

/// Handles a Range request. A large result is serialized on the thread that read it.
async fn handle_range(
    router: &EtcdRouter,
    method: &MethodDescriptor,
    messages: BytesMut,
    timer: CallTimer,
) -> Result<Response<Body>, Status> {
    let mut requests = split_messages::<RangeRequest>(messages)?;
    let request = requests.pop().unwrap_or_default();
    let method = method.clone();
    let text = router.api.range_with(request, move |response| {
        to_json(&method, Bytes::from(prost::Message::encode_to_vec(&response)))
    });
    let text = text.await.and_then(|text| text);
    timer.finish(text.as_ref().err().map_or(Code::Ok, Status::code));
    text.map(|text| respond(StatusCode::OK, JSON, text))
}

/// Converts a JSON request to gRPC-framed messages. Returns `None` for an unknown path or invalid
/// input.
pub fn json_to_frames(path: &str, json: &[u8]) -> Option<BytesMut> {
    let (_, method) = resolve_method(path)?;
    parse_request(&method, json).ok().map(|(framed, _)| framed)
}

/// Converts one JSON object (several for a streaming method) to framed messages. Also returns the
/// subject of the last one.
fn parse_request(
    method: &MethodDescriptor,
    json: &[u8],
) -> Result<(BytesMut, RequestTarget), Status> {
    let mut out = BytesMut::new();
    let mut subject = RequestTarget::default();
    let invalid_json = |e: serde_json::Error| {
        Status::invalid_argument(if e.is_eof() {
            "unexpected end of JSON input".into()
        } else {
            let line = e.line();
            let column = e.column();
            format!("invalid JSON at line {line} column {column}: expected an object")
        })
    };
    // etcd's gateway ignores unknown fields; Synod's own API rejects them.
    let is_synod_api = method.parent_service().package_name().starts_with("synod.");
    let values = serde_json::Deserializer::from_slice(json).into_iter::<serde_json::Value>();
    let mut count = 0;
    for value in values {
        let mut value = value.map_err(invalid_json)?;
        if !is_synod_api {
            drop_unknown(&method.input(), &mut value);
        }
        let message = DynamicMessage::deserialize(method.input(), &value);
        let message = message.map_err(|_| {
            let reason = describe_mismatch(&method.input(), &value, "");
            Status::invalid_argument(
                reason.unwrap_or_else(|| "the request has an invalid combination of fields".into()),
            )
        })?;
        subject = subject_of(&message);
        put_frame(&mut out, &message);
        count += 1;
    }
    if count == 0 {
        put_frame(&mut out, &DynamicMessage::new(method.input()));
    }
    if count > 1 && !method.is_client_streaming() {
        return Err(Status::invalid_argument("expected a single JSON object"));
    }
    Ok((out, subject))
}

/// Names the invalid field and its expected type, without echoing its value.
fn describe_mismatch(
    message: &MessageDescriptor,
    value: &serde_json::Value,
    path: &str,
) -> Option<String> {
    let serde_json::Value::Object(fields) = value else {
        return Some(format!("{path}: expected a JSON object"));
    };
    fields.iter().find_map(|(name, value)| {
        let single_field = [(name.clone(), value.clone())].into_iter().collect();
        DynamicMessage::deserialize(message.clone(), serde_json::Value::Object(single_field))
            .err()?;
        let dot = if path.is_empty() { "" } else { "." };
        let field_path = format!("{path}{dot}{name}");
        let field =
            message.get_field_by_name(name).or_else(|| message.get_field_by_json_name(name));
        let Some(field) = field else { return Some(format!("unknown field {field_path}")) };
        let expected = match field.kind() {
            Kind::Message(inner) if !field.is_map() => {
                let elements = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                return elements
                    .iter()
                    .find_map(|value| describe_mismatch(&inner, value, &field_path));
            }
            Kind::Bytes => "expected a base64 string, such as \"Zm9v\" for foo".into(),
            Kind::String => "expected a string".into(),
            Kind::Bool => "expected true or false".into(),
            Kind::Float | Kind::Double => "expected a number".into(),
            Kind::Enum(enum_type) => {
                let names: Vec<String> = enum_type.values().map(|v| v.name().to_owned()).collect();
                format!("expected one of {}", names.join(", "))
            }
            _ => "expected a whole number".to_owned(),
        };
        Some(format!("{field_path}: {expected}"))
    })
}

/// Removes unknown fields. Unknown enum values must remain errors, or a comparison would silently
/// change its meaning.
fn drop_unknown(message: &MessageDescriptor, value: &mut serde_json::Value) {
    let serde_json::Value::Object(fields) = value else { return };
    fields.retain(|name, value| {
        let field =
            message.get_field_by_name(name).or_else(|| message.get_field_by_json_name(name));
        let Some(field) = field else { return false };
        if let Kind::Message(inner) = field.kind()
            && !field.is_map()
        {
            match value {
                serde_json::Value::Array(elements) => {
                    elements.iter_mut().for_each(|value| drop_unknown(&inner, value));
                }
                single => drop_unknown(&inner, single),
            }
        }
        true
    });
}

/// Extracts a message's key, name or path, and its revision.
fn subject_of(message: &DynamicMessage) -> RequestTarget {
    let field = |name| message.get_field_by_name(name).map(Cow::into_owned);
    let text = |value| match value {
        Value::Bytes(bytes) => Some(bytes),
        Value::String(text) => Some(text.into()),
        _ => None,
    };
    let key = ["key", "name", "path"].into_iter().filter_map(field).find_map(text);
    let compared = || field("compare")?.as_list()?.first()?.as_message().map(subject_of);
    let key = key.or_else(|| compared().map(|c| c.key)).unwrap_or_default();
    let revision = field("revision").and_then(|r| r.as_i64()).unwrap_or_default();
    RequestTarget { key, revision }
}

fn put_frame(out: &mut BytesMut, message: &DynamicMessage) {
    use prost_reflect::prost::Message;
    let bytes = message.encode_to_vec();
    out.put_u8(0);
    out.put_u32(bytes.len() as u32);
    out.put_slice(&bytes);
}

fn to_json(method: &MethodDescriptor, message: Bytes) -> Result<String, Status> {
    let internal = |e: &dyn std::fmt::Display| Status::internal(format!("to JSON: {e}"));
    let message = DynamicMessage::decode(method.output(), message).map_err(|e| internal(&e))?;
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(true);
    let mut out = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut out);
    message.serialize_with_options(&mut serializer, &options).map_err(|e| internal(&e))?;
    String::from_utf8(out).map_err(|e| internal(&e))
}

/// Converts a message stream to newline-delimited JSON.
fn stream_json(
    method: MethodDescriptor,
    mut body: MeteredBody<tonic::body::Body>,
) -> Response<Body> {
    let (tx, rx) = tokio::sync::mpsc::channel::<Result<Bytes, Status>>(4);
    crate::access::spawn(async move {
        let mut buffer = BytesMut::new();
        while let Some(Ok(frame)) = body.frame().await {
            if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                if status.code() != Code::Ok {
                    let line = format!("{{\"error\":{}}}\n", error_json(&status));
                    let _ = tx.send(Ok(line.into())).await;
                }
                return;
            }
            let Ok(data) = frame.into_data() else { continue };
            buffer.extend_from_slice(&data);
            while let Some(message) = take_message(&mut buffer) {
                let Ok(text) = to_json(&method, message) else { return };
                let line = format!("{{\"result\":{text}}}\n");
                if tx.send(Ok(line.into())).await.is_err() {
                    return;
                }
            }
        }
    });
    respond(StatusCode::OK, JSON, Body::stream(StreamBody::unframed(rx)))
}

fn take_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let head: [u8; 5] = buffer.get(..5)?.try_into().ok()?;
    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
    if buffer.len() < 5 + length {
        return None;
    }
    buffer.advance(5);
    Some(buffer.split_to(length).freeze())
}

fn error_json(status: &Status) -> String {
    let text = status.message();
    let code = status.code() as i32;
    let mut json = serde_json::json!({ "error": text, "message": text, "code": code });

    // The errors that etcd has too keep exactly etcd's fields.
    let kind = status.metadata().get(KIND_HEADER).and_then(|name| name.to_str().ok());
    if let Some(name) = kind.filter(|name| *name != ErrorKind::Other.name()) {
        json["kind"] = name.into();
    }

    json.to_string()
}

pub(crate) fn error_response(status: &Status, code: Option<StatusCode>) -> Response<Body> {
    let code = code.unwrap_or(match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    });
    respond(code, JSON, error_json(status))
}
