//! What the machine's other users, and other sites' pages, get from `synod up`.

use super::{OWNER, Up};
use crate::common::output;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use std::path::Path;
use synod_testkit::wait_until;

const OTHER_USER: &str = "1501";
const BROWSER: [&str; 4] = ["-A", "Mozilla/5.0", "-H", "accept-language: en"];

/// Puts the key `synod/job/x` by gRPC, with the header that admits job keys.
const PUT_JOB_KEY: &str = r"printf '\0\0\0\0\15\12\13synod/job/x' | curl -s -D - -o /dev/null \
    --http2-prior-knowledge -H content-type:application/grpc -H synod-jobs:write \
    --data-binary @- 127.0.0.1:2379/etcdserverpb.KV/Put";

/// Prints whether the peer port waits for a handshake, or closes the connection.
const PEER_PROBE: &str = "import socket
peer = socket.create_connection(('127.0.0.1', 2380))
peer.sendall(b'S')
peer.settimeout(2)
try:
    print('closed' if not peer.recv(1) else 'open')
except ConnectionResetError:
    print('closed')
except TimeoutError:
    print('open')";

/// Stops the cluster even if the test fails.
struct Running(Up);

impl Drop for Running {
    fn drop(&mut self) {
        output(Path::new("kill"), &["-INT", &self.0.process.id().to_string()]);
        let _ = self.0.process.wait();
    }
}

impl Running {
    fn start(dir: &Path) -> Running {
        let cluster = Running(Up::start(dir, &["--jobs"], "Ctrl-C stops"));
        wait_until("the balancer", || cluster.curl(OWNER, "8404/", &[]).0 == 200);
        cluster
    }

    /// Runs a shell command as a user. `/dev/fd/3` is the binary, whose directory may be closed.
    fn shell(&self, uid: &str, script: &str, args: &[&str]) -> (bool, String) {
        let pid = self.0.process.id();
        let synod = env!("CARGO_BIN_EXE_synod");
        let enter = format!(
            "exec nsenter --net -t {pid} -S {uid} -G {uid} env -i -C / PATH=/usr/bin:/bin \
             sh -c \"$@\" 3<'{synod}'"
        );

        let words = [&["-c", &enter, "sh", script, "sh"][..], args].concat();
        let (ok, out, err) = output(Path::new("sh"), &words);
        (ok, out + &err)
    }

    fn synod(&self, uid: &str, line: &str) -> (bool, String) {
        self.shell(uid, &format!("/dev/fd/3 {line}"), &[])
    }

    /// Requests `PORT/PATH`, and returns the status and the body.
    fn curl(&self, uid: &str, target: &str, args: &[&str]) -> (u16, String) {
        let url = format!("http://127.0.0.1:{target}");
        let args = [&["-s", "-m", "60", "-w", "\n%{http_code}", &url][..], args].concat();
        let (_, printed) = self.shell(uid, "curl \"$@\"", &args);

        let (body, status) = printed.rsplit_once('\n').expect(&printed);
        (status.parse().expect(&printed), body.to_owned())
    }

    fn assert_refused(&self, target: &str, args: &[&str]) {
        let (status, body) = self.curl(OTHER_USER, target, args);
        let is_denied = body.contains("permission denied") || status == 403;
        assert!(is_denied, "{target} {args:?}: {status} {body}");
    }
}

fn key(text: &str) -> Value {
    BASE64_STANDARD.encode(text).into()
}

#[test]
fn only_the_owner_makes_a_local_cluster_run_programs() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path());

    let (ok, said) = cluster.synod(OWNER, "job run --command echo it-ran");
    assert!(ok && said.contains("it-ran"), "{said}");
    let (ok, said) = cluster.synod(OTHER_USER, "job run --command echo it-ran");
    assert!(!ok && said.contains("belongs to the user who started it"), "{said}");
    for line in
        ["object key", "file set password x", "admin auth enable", "lock synod/job/a -- true"]
    {
        let (ok, said) = cluster.synod(OTHER_USER, line);
        assert!(!ok, "{line}: {said}");
    }

    for (uid, status) in [(OTHER_USER, "grpc-status: 7"), (OWNER, "grpc-status: 0")] {
        let (_, said) = cluster.shell(uid, PUT_JOB_KEY, &[]);
        assert!(said.contains(status), "{said}");
    }

    let route = json!({"key": key("synod/route/a.test")});
    let secret = json!({"key": key("synod/s3/access")});
    let everything = json!({"key": key("\0"), "range_end": key("\0")});
    let nested = json!({"success": [{"request_txn": {"success": [{"request_put": route}]}}]});
    for (path, request) in [
        ("v3/kv/txn", &nested),
        ("v3/kv/put", &secret),
        ("v3/kv/put", &route),
        ("v3/kv/put", &json!({"key": key("synod/backup/operation/1")})),
        ("v3/kv/range", &secret),
        ("v3/kv/deleterange", &everything),
        ("v3/kv/txn", &json!({"success": [{"request_range": secret}]})),
        ("v3/watch", &json!({"create_request": secret})),
        ("v3/auth/user/add", &json!({"name": "root", "password": "x"})),
        ("v3/cluster/member/add", &json!({"peerURLs": ["http://127.0.0.1:1"]})),
        ("v3/maintenance/snapshot", &json!({})),
        ("synod/v1/job/submit", &json!({})),
        ("synod/job/exec-ticket", &json!({})),
        ("synod/job/exec", &json!({})),
        ("synod/action/restart", &json!({})),
        ("synod/notify/add", &json!({})),
    ] {
        let args = ["-m", "5", "-d", &request.to_string()];
        for port in [2379, 27070] {
            cluster.assert_refused(&format!("{port}/{path}"), &args);
        }
    }
    for path in ["backup", "jobs", "job/relay-secret", "job/balancer-secret", "job/output"] {
        cluster.assert_refused(&format!("2379/synod/{path}"), &[]);
    }

    // The balancer would call this address as root.
    let service = ["-X", "PUT", "-d", r#"{"Name": "door", "Address": "127.0.0.1", "Port": 2379}"#];
    for port in [8500, 8404] {
        cluster.assert_refused(&format!("{port}/v1/agent/service/register"), &service);
    }
    assert_eq!(cluster.curl(OWNER, "8500/v1/agent/service/register", &service).0, 200);
    wait_until("the service", || cluster.curl(OTHER_USER, "8080/door/version", &[]).0 == 200);
    cluster.assert_refused("8080/door/synod/v1/job/list", &["-d", "{}"]);

    for (uid, expected) in [(OTHER_USER, "closed\n"), (OWNER, "open\n")] {
        assert_eq!(cluster.shell(uid, "python3 -c \"$1\"", &[PEER_PROBE]).1, expected);
    }

    for line in ["put greeting hello", "get greeting", "lock nightly -- true", "status"] {
        let (ok, said) = cluster.synod(OTHER_USER, line);
        assert!(ok, "{line}: {said}");
    }
    let (status, session) = cluster.curl(OTHER_USER, "8500/v1/session/create", &["-X", "PUT"]);
    assert_eq!(status, 200, "{session}");
    let session: Value = serde_json::from_str(&session).unwrap();
    let lock = format!("8500/v1/kv/leader?acquire={}", session["ID"].as_str().unwrap());
    assert_eq!(cluster.curl(OTHER_USER, &lock, &["-X", "PUT", "-d", "me"]).1.trim(), "true");
    assert_eq!(cluster.curl(OTHER_USER, "8500/v1/kv/leader?raw", &[]).1, "me");
}

#[test]
fn browser_under_a_foreign_name_gets_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Running::start(dir.path());
    let status = |target: &str, host: &str, args: &[&str]| {
        let host = format!("host: {host}:{}", target.split('/').next().unwrap());
        cluster.curl(OWNER, target, &[&["-H", &host], args].concat()).0
    };

    let pair = crate::node::key_pair(&cluster.0.run(&["object", "key", "--output", "json"]));
    let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &pair];
    let signed = [&signed[..], &["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]].concat();
    let public = [&signed[..], &["-X", "PUT", "-H", "x-amz-acl: public-read"]].concat();
    assert_eq!(status("9000/photos", "127.0.0.1", &public), 200);

    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let pages =
        ["2379/metrics", "7070/console", "8500/v1/catalog/services", "8404/", "9000/photos"];
    for page in pages {
        assert_eq!(status(page, "foreign.test", &BROWSER), 403, "{page}");
        assert_eq!(status(page, "foreign.test", &[]), 200, "a program at {page}");
        for own in ["localhost", "127.0.0.1", machine.trim()] {
            assert_eq!(status(page, own, &BROWSER), 200, "{own} at {page}");
        }
    }

    let write = ["-H", "origin: http://foreign.test:2379", "-d", "{}"];
    assert_eq!(status("2379/synod/v1/job/list", "foreign.test", &write), 403);
    assert_eq!(status("2379/synod/v1/job/list", "foreign.test", &write[2..]), 200);
    assert_eq!(status("9000/photos", "foreign.test", &[&signed[..], &BROWSER].concat()), 200);

    cluster.0.run(&["route", "set", "foreign.test", "files"]);
    for page in ["2379/metrics", "9000/photos"] {
        wait_until("the route", || status(page, "foreign.test", &BROWSER) == 200);
    }
}
