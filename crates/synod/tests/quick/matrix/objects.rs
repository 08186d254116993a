//! S3 and the image registry. The operations are read from their routers' source.

use super::users::{delete_users, node_with_users};
use super::{CALLERS, Effect};
use crate::node::{Answer, Node, key_pair};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;
use sha2::{Digest, Sha256};

const ROUTER: &str = include_str!("../../../../objects/s3/src/api/router.rs");
const REGISTRY: &str = include_str!("../../../../objects/s3/src/registry/mod.rs");

/// Returns a function's match arms that begin with HTTP methods: each method, with the rest of the
/// arm's pattern.
fn arms(source: &'static str, function: &str) -> Vec<(&'static str, &'static str)> {
    let (_, rest) = source.split_once(&format!("async fn {function}(")).expect(function);
    let lines = rest.lines().take_while(|line| *line != "}").map(str::trim);
    let mut cases = Vec::new();
    for line in lines.filter(|line| line.starts_with("(\"")) {
        let (pattern, _) = line.split_once(" =>").expect(line);
        let (methods, rest) = pattern.split_once(", ").expect(line);
        cases.extend(methods.split('"').skip(1).step_by(2).map(|method| (method, rest)));
    }
    assert!(!cases.is_empty(), "{function} has no arms");
    cases
}

/// Returns the method and the path of each operation of a function in the S3 router.
fn operations(function: &str, resource: &str) -> Vec<(&'static str, String)> {
    let operation = |(method, rest): (&'static str, &'static str)| {
        // The arm without a name is for settings that no bucket has.
        let name = rest.split('"').nth(1).unwrap_or("website");
        let path = match (method, name) {
            ("PUT", "") if function == "route_bucket" => format!("{resource}-new"),
            (_, "") => resource.to_owned(),
            (_, "uploadId") => format!("{resource}?partNumber=1&uploadId=1"),
            _ => format!("{resource}?{name}="),
        };
        (method, path)
    };
    arms(ROUTER, function).into_iter().map(operation).collect()
}

/// Returns each caller's key pair as `ACCESS::SECRET`, fetched before users are deleted.
fn pairs(node: &Node) -> [Option<String>; CALLERS.len()] {
    let pairs = CALLERS.map(|caller| {
        (caller != "anonymous").then(|| {
            key_pair(&node.curl(caller, &[&format!("{}/synod/objects/key", node.url)]).body)
        })
    });
    delete_users(node);
    pairs
}

/// Sends a request with a key pair and without a certificate.
fn send(node: &Node, pair: Option<&str>, method: &str, path: &str, extra: &[&str]) -> Answer {
    let url = format!("{}{path}", node.s3_url);
    let mut args = if method == "HEAD" { vec!["-I"] } else { vec!["-X", method] };
    if let Some(pair) = pair {
        args.extend(["-u", pair]);
        if !path.starts_with("/v2/") {
            args.extend(["--aws-sigv4", "aws:amz:us-east-1:s3"]);
            args.extend(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        }
    }
    if path.ends_with("?delete=") {
        args.extend(["-H", "content-type: application/xml"]);
        args.extend(["-d", "<Delete><Object><Key>object</Key></Object></Delete>"]);
    }
    args.extend_from_slice(extra);
    args.push(&url);
    node.curl("anonymous", &args)
}

#[test]
fn every_s3_operation_follows_roles() {
    let node = node_with_users();
    let pairs = pairs(&node);
    let root = pairs[CALLERS.len() - 1].as_deref();
    let copy = ["-H", "x-amz-copy-source: /team/object"];
    let groups = [
        (operations("route_copy", "/team/copy"), &copy[..]),
        (operations("route_object", "/team/object"), &copy[..0]),
        (operations("route_property", "/team/object"), &copy[..0]),
        (operations("route_bucket", "/team"), &copy[..0]),
    ];
    for path in ["/team", "/team/object"] {
        assert_eq!(send(&node, root, "PUT", path, &[]).status, 200, "{path}");
    }
    let state = || send(&node, root, "GET", "/team?versions=", &[]).body;
    let before = state();
    for (caller, pair) in CALLERS.into_iter().zip(&pairs) {
        if caller == "owner" {
            assert_eq!(state(), before, "a refused write took effect");
        }
        for (operations, extra) in &groups {
            for (method, path) in operations {
                let answer = send(&node, pair.as_deref(), method, path, extra);
                let allowed = Effect::of_method(method).is_allowed(caller);
                assert_eq!(!answer.is_refused(), allowed, "{caller} {method} {path}: {answer:?}");
            }
        }
    }
}

#[test]
fn every_service_operation_but_listing_needs_root() {
    let node = node_with_users();
    let pairs = pairs(&node);
    let root = pairs[CALLERS.len() - 1].as_deref();
    assert_eq!(send(&node, root, "PUT", "/team", &[]).status, 200);
    let mut operations = operations("route_service", "/");
    // A rotation ends the pair that asks for it.
    operations.sort_by_key(|(_, path)| path.contains("synod-rotate"));
    for (caller, pair) in CALLERS.into_iter().zip(&pairs) {
        for (method, path) in &operations {
            let answer = send(&node, pair.as_deref(), method, path, &[]);
            let effect = if path == "/" { Effect::AnyUser } else { Effect::RootOnly };
            let allowed = effect.is_allowed(caller);
            assert_eq!(!answer.is_refused(), allowed, "{caller} {method} {path}: {answer:?}");
            if path == "/" {
                let is_listed = answer.body.contains("<Name>team</Name>");
                assert_eq!(is_listed, Effect::Reads.is_allowed(caller), "{caller}: {answer:?}");
            }
        }
    }
}

/// HMAC-SHA256 (RFC 2104) with a key of at most one block.
fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let mut block = [0; 64];
    block[..key.len()].copy_from_slice(key);
    let padded = |pad: u8| Sha256::new().chain_update(block.map(|byte| byte ^ pad));
    padded(0x5c).chain_update(padded(0x36).chain_update(text).finalize()).finalize().to_vec()
}

/// Returns the fields, as `NAME=VALUE`, that sign a form for any key of the team's bucket.
fn signed_fields(pair: &str) -> Vec<String> {
    let (access, secret) = pair.split_once(':').unwrap();
    let scope = "20260101/us-east-1/s3/aws4_request";
    let credential = format!("{access}/{scope}");
    let fields = [
        ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
        ("x-amz-credential", credential.as_str()),
        ("x-amz-date", "20260101T000000Z"),
    ];
    let mut conditions = vec![json!({"bucket": "team"}), json!(["starts-with", "$key", ""])];
    conditions.extend(fields.map(|(name, value)| json!(["eq", format!("${name}"), value])));
    let policy = json!({"expiration": "2099-01-01T00:00:00Z", "conditions": conditions});
    let policy = BASE64_STANDARD.encode(policy.to_string());
    let key = format!("AWS4{secret}").into_bytes();
    let key = scope.split('/').fold(key, |key, part| hmac(&key, part));
    let digits: Vec<String> =
        hmac(&key, &policy).iter().map(|byte| format!("{byte:02x}")).collect();
    let signature = digits.concat();
    let proof = [("policy", policy.as_str()), ("x-amz-signature", signature.as_str())];
    fields.into_iter().chain(proof).map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn form_uploads_follow_roles() {
    let node = node_with_users();
    let pairs = pairs(&node);
    let root = pairs[CALLERS.len() - 1].as_deref();
    assert_eq!(send(&node, root, "PUT", "/team", &[]).status, 200);
    let url = format!("{}/team", node.s3_url);
    for (caller, pair) in CALLERS.into_iter().zip(&pairs) {
        let mut fields = pair.as_deref().map(signed_fields).unwrap_or_default();
        fields.push(format!("key={caller}"));
        let mut args: Vec<&str> =
            fields.iter().flat_map(|field| ["--form-string", field.as_str()]).collect();
        args.extend(["-F", "file=data;filename=data.txt", url.as_str()]);
        let answer = node.curl("anonymous", &args);
        let stored = send(&node, root, "GET", &format!("/team/{caller}"), &[]);
        let expected = if Effect::Writes.is_allowed(caller) { (204, 200) } else { (403, 404) };
        assert_eq!((answer.status, stored.status), expected, "{caller}: {answer:?}");
    }
}

#[test]
fn every_registry_operation_follows_roles() {
    let node = node_with_users();
    let pairs = pairs(&node);
    let blob = format!("/v2/team/blobs/sha256:{}", "0".repeat(64));
    let upload = format!("/v2/team/blobs/uploads/{}", "1".repeat(32));
    let referrers = blob.replace("blobs", "referrers");
    let own_blob = format!("{blob}?synod-own=");
    let own_manifest = own_blob.replace("blobs", "manifests");
    let rows = [
        ("HEAD", own_blob.as_str()),
        ("HEAD", own_manifest.as_str()),
        ("GET", referrers.as_str()),
        ("GET", "/v2/"),
        ("HEAD", "/v2/"),
        ("HEAD", blob.as_str()),
        ("HEAD", "/v2/team/manifests/latest"),
        ("GET", "/v2/_catalog"),
        ("GET", "/v2/_images"),
        ("DELETE", "/v2/team/manifests/latest?synod-unused=1"),
        ("GET", "/v2/team/tags/list"),
        ("GET", blob.as_str()),
        ("POST", "/v2/team/blobs/uploads/"),
        ("PATCH", upload.as_str()),
        ("PUT", upload.as_str()),
        ("GET", upload.as_str()),
        ("DELETE", upload.as_str()),
        ("GET", "/v2/team/manifests/latest"),
        ("PUT", "/v2/team/manifests/latest"),
        ("DELETE", "/v2/team/manifests/latest"),
    ];
    assert_eq!(rows.len(), arms(REGISTRY, "dispatch").len(), "an operation has no row");
    for (caller, pair) in CALLERS.into_iter().zip(&pairs) {
        for (method, path) in rows {
            let allowed = match path {
                // This is how `docker login` checks a key pair.
                "/v2/" => Effect::AnyUser.is_allowed(caller),
                // It leaves out the repositories that the caller may not read.
                "/v2/_images" => Effect::AnyUser.is_allowed(caller),
                _ => Effect::of_method(method).is_allowed(caller),
            };
            let answer = send(&node, pair.as_deref(), method, path, &[]);
            assert_eq!(!answer.is_refused(), allowed, "{caller} {method} {path}: {answer:?}");
        }
    }
}
