//! Compatibility of `synod etcd` with scripts, unit files and log parsers written for etcd.

use crate::common::shell::{run, text, until};
use crate::common::{etcdctls, free_ports, output, synod_binary};
use crate::secure::pem;
use crate::snapshots::Process;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const READY: &str = "ready to serve client requests";

struct Member {
    _process: Process,
    log: PathBuf,
}

impl Member {
    /// Starts the member with this index, given the peer URLs of all members.
    fn start(
        dir: &Path,
        number: usize,
        peers: &[String],
        clients: &str,
        extra: &[String],
    ) -> Member {
        let members: Vec<String> =
            peers.iter().enumerate().map(|(n, url)| format!("n{n}={url}")).collect();
        let log = dir.join(format!("n{number}.log"));
        let child = Command::new(synod_binary())
            .current_dir(dir)
            .env("SYNOD_PROTOCOL", "zab")
            .args(["etcd", &format!("--name=n{number}"), "--initial-cluster", &members.join(",")])
            .args(["--listen-client-urls", clients, "--advertise-client-urls", clients])
            .args(["--listen-peer-urls", &peers[number]])
            .args(["--initial-advertise-peer-urls", &peers[number]])
            .args(extra)
            .stdin(Stdio::null())
            .stderr(std::fs::File::create(&log).unwrap())
            .spawn();
        Member { _process: Process(child.unwrap()), log }
    }

    fn has_logged(&self, words: &str) -> bool {
        std::fs::read_to_string(&self.log).is_ok_and(|log| log.contains(words))
    }
}

#[test]
fn serves_http_and_https_on_one_port_and_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let socket = format!("unix://{}", dir.path().join("socket").display());
    let [plain, secure] = ["http", "https"].map(|how| format!("{how}://127.0.0.1:{}", ports[0]));
    let tls =
        [format!("--cert-file={}", pem("server.pem")), format!("--key-file={}", pem("server.key"))];
    let peers = [format!("http://127.0.0.1:{}", ports[1])];
    let clients = format!("{plain},{secure},{socket}");
    let ctl = |args: &[&str]| output(&etcdctls()[1], args);
    // The second start finds the socket file left by the first.
    for _ in 0..2 {
        let member = Member::start(dir.path(), 0, &peers, &clients, &tls);
        until("a member", || member.has_logged(READY));
        let ca = format!("--cacert={}", pem("ca.pem"));
        for how in [&[&*plain][..], &[&socket], &[&secure, &ca]] {
            let (ok, _, err) = ctl(&[&["put", "a", "b", "--endpoints"], how].concat());
            assert!(ok, "{how:?}: {err}");
        }
        for line in std::fs::read_to_string(&member.log).unwrap().lines() {
            let entry: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
            assert!(
                ["level", "ts", "caller", "msg"].iter().all(|name| entry[name].is_string()),
                "{line}"
            );
        }
    }
    let member = Member::start(dir.path(), 0, &peers, &clients, &tls);
    until("a member", || member.has_logged(READY));
    assert!(text(&run(&plain, &["status"]).stdout).to_lowercase().contains("zab"));
    let add = |port: u16, extra: &[&str]| {
        let peer_flag = format!("--peer-urls=http://127.0.0.1:{port}");
        ctl(&[&["--endpoints", &plain, "member", "add", "new", &peer_flag], extra].concat())
    };
    assert!(add(ports[2], &[]).0);
    let (ok, _, err) = add(1, &["--learner"]);
    assert!(!ok && err.contains("unhealthy cluster"), "{err}");
}

#[test]
fn readiness_requires_quorum_that_accepts_peer_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(4);
    let peers = [0, 1].map(|n| format!("https://127.0.0.1:{}", ports[n]));
    let start = |number: usize, names: &str| {
        let files = [
            ("cert", "server.pem"),
            ("key", "server.key"),
            ("client-cert", "client.pem"),
            ("client-key", "client.key"),
            ("trusted-ca", "ca.pem"),
        ];
        let mut flags =
            files.map(|(flag, file)| format!("--peer-{flag}-file={}", pem(file))).to_vec();
        flags.push(format!("--peer-cert-allowed-cn={names}"));
        let clients = format!("http://127.0.0.1:{}", ports[2 + number]);
        Member::start(dir.path(), number, &peers, &clients, &flags)
    };
    let servers = "synod test server";
    let both = "synod test server,synod test client";
    let processes = [0, 1].map(|number| start(number, both));
    until("two members", || processes.iter().all(|member| member.has_logged(READY)));
    drop(processes);
    // Members connect to each other with the client certificate, whose CN is no longer allowed.
    let processes = [0, 1].map(|number| start(number, servers));
    until("refusals", || processes.iter().all(|member| member.has_logged("not_allowed")));
    until("open ports", || {
        processes.iter().all(|member| member.has_logged(r#""msg":"listening""#))
    });
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(!processes.iter().any(|member| member.has_logged(READY)), "ready without a quorum");
}
