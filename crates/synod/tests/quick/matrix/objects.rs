//! S3 and the image registry. The operations are read from their routers' source.

use super::node::{Answer, Node};
use super::{CALLERS, Effect};

const ROUTER: &str = include_str!("../../../../s3/src/router.rs");
const REGISTRY: &str = include_str!("../../../../s3/src/registry/mod.rs");

/// Returns the patterns of a function's match arms that begin with an HTTP method.
fn arms<'a>(source: &'a str, function: &str) -> Vec<&'a str> {
    let (_, rest) = source.split_once(&format!("async fn {function}(")).expect(function);
    let lines = rest.lines().take_while(|line| *line != "}").map(str::trim);
    let arms = lines.filter(|line| line.starts_with("(\""));
    let all: Vec<&str> = arms.filter_map(|line| Some(line.split_once(" =>")?.0)).collect();
    assert!(!all.is_empty(), "{function} has no arms");
    all
}

/// Returns the method and the path of each operation of a function in the S3 router.
fn operations(function: &str, resource: &str) -> Vec<(&'static str, String)> {
    let operation = |arm: &'static str| {
        let mut quoted = arm.split('"').skip(1).step_by(2);
        // The arm without a name is for settings that no bucket has.
        let (method, name) = (quoted.next().expect("a method"), quoted.next().unwrap_or("website"));
        let path = match (method, name) {
            ("PUT", "") if function == "of_bucket" => format!("{resource}-new"),
            (_, "") => resource.to_owned(),
            (_, "uploadId") => format!("{resource}?partNumber=1&uploadId=1"),
            _ => format!("{resource}?{name}="),
        };
        (method, path)
    };
    arms(ROUTER, function).into_iter().map(operation).collect()
}

/// Returns each caller's key pair as `ACCESS:SECRET`, fetched before users are deleted.
fn pairs(node: &Node) -> [Option<String>; CALLERS.len()] {
    let pairs = CALLERS.map(|caller| {
        (caller != "anonymous").then(|| {
            let pair = node.curl(caller, &[&format!("{}/synod/objects/key", node.url)]).json();
            let field = |name: &str| pair[name].as_str().expect("a field").to_owned();
            format!("{}:{}", field("access_key"), field("secret_key"))
        })
    });
    node.delete_users();
    pairs
}

/// Sends a request with a key pair and without a certificate.
fn send(node: &Node, pair: Option<&str>, method: &str, path: &str, more: &[&str]) -> Answer {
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
    args.extend_from_slice(more);
    args.push(&url);
    node.curl("anonymous", &args)
}

#[test]
fn every_s3_operation_follows_roles() {
    let node = Node::start();
    let pairs = pairs(&node);
    let root = pairs[CALLERS.len() - 1].as_deref();
    let copy = ["-H", "x-amz-copy-source: /team/object"];
    let groups = [
        (operations("of_copy", "/team/copy"), &copy[..]),
        (operations("of_object", "/team/object"), &copy[..0]),
        (operations("of_bucket", "/team"), &copy[..0]),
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
        for (operations, more) in &groups {
            for (method, path) in operations {
                let answer = send(&node, pair.as_deref(), method, path, more);
                let allowed = Effect::of_method(method).is_allowed(caller);
                assert_eq!(!answer.is_refused(), allowed, "{caller} {method} {path}: {answer:?}");
            }
        }
    }
}

#[test]
fn every_registry_operation_follows_roles() {
    let node = Node::start();
    let pairs = pairs(&node);
    let blob = format!("/v2/team/blobs/sha256:{}", "0".repeat(64));
    let upload = format!("/v2/team/blobs/uploads/{}", "1".repeat(32));
    let rows = [
        ("GET", "/v2/"),
        ("GET", "/v2/_catalog"),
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
    assert_eq!(rows.len(), arms(REGISTRY, "operation").len(), "an operation has no row");
    for (caller, pair) in CALLERS.into_iter().zip(&pairs) {
        for (method, path) in rows {
            let allowed = match path {
                // This is how `docker login` checks a key pair.
                "/v2/" => !matches!(caller, "anonymous" | "removed" | "recreated"),
                _ => Effect::of_method(method).is_allowed(caller),
            };
            let answer = send(&node, pair.as_deref(), method, path, &[]);
            assert_eq!(!answer.is_refused(), allowed, "{caller} {method} {path}: {answer:?}");
        }
    }
}
