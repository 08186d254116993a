//! A secure node with the users of the matrix.

use crate::common::zookeeper::Client;
use crate::common::{free_ports, output};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use synod_net::{Tls, TlsOptions};
use synod_testkit::{Process, wait_until};

const TEAM: [&str; 5] =
    ["team/", "synod/file/team", "synod/s3/team", "synod/s3/synod-images/", "synod/zookeeper/team"];
const OTHER_TEAM: [&str; 4] =
    ["other/", "synod/file/other", "synod/s3/other/", "synod/zookeeper/other"];

/// An HTTP response.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

impl Answer {
    pub fn is_refused(&self) -> bool {
        let phrases = ["permission denied", "user name is empty", "<Code>AccessDenied</Code>"];
        matches!(self.status, 401 | 403) || phrases.iter().any(|one| self.body.contains(one))
    }

    pub fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).expect("JSON")
    }
}

pub struct Node {
    _process: Process,
    pub url: String,
    pub s3_url: String,
    zookeeper: String,
    runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.read("log"));
        }
    }
}

impl Node {
    /// Starts a node. Each certificate is issued before its user exists.
    pub fn start() -> Node {
        let (dir, ports) = (tempfile::tempdir().expect("a folder"), free_ports(4));
        let [url, peer, s3_url, zookeeper] =
            [0, 1, 2, 3].map(|n| format!("https://127.0.0.1:{}", ports[n]));
        let process = Process::spawn(
            Command::new(env!("CARGO_BIN_EXE_synod"))
                .current_dir(dir.path())
                .args(["server", "--data-dir", "data", "--cluster-file", "cluster.pem"])
                .args(["--listen-client-urls", &url, "--listen-peer-urls", &peer])
                .args(["--listen-s3-urls", &s3_url, "--listen-zookeeper-urls", &zookeeper])
                .args(["--listen-http-urls", ""])
                .stdin(Stdio::null())
                .stderr(std::fs::File::create(dir.path().join("log")).expect("a log")),
        );
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let zookeeper = zookeeper.replace("https://", "");
        let node = Node { _process: process, url, s3_url, zookeeper, runtime, dir };
        wait_until("access is checked", || {
            String::from_utf8_lossy(&node.run("auth status --output json").stdout).contains("true")
        });
        wait_until("objects are served", || node.read("log").contains("ready to serve objects"));
        node.add_users();
        node
    }

    fn add_users(&self) {
        self.admin("certificate root");
        for user in ["norole", "other", "removed", "recreated", "reader", "owner"] {
            self.admin(&format!("certificate {user}"));
            self.admin(&format!("user add {user} --no-password"));
        }
        for (role, right, prefixes) in [
            ("owner", "readwrite", &TEAM[..]),
            ("reader", "read", &TEAM[..]),
            ("other", "readwrite", &OTHER_TEAM[..]),
        ] {
            self.admin(&format!("role add {role}"));
            for prefix in prefixes {
                self.admin(&format!("role grant-permission {role} {right} {prefix} --prefix"));
            }
            self.admin(&format!("user grant-role {role} {role}"));
        }
        self.admin("user grant-role removed owner");
        self.admin("user grant-role recreated owner");
    }

    /// Deletes `removed` and `recreated`, and adds a new `recreated` with the same role.
    pub fn delete_users(&self) {
        self.admin("user delete removed");
        self.admin("user delete recreated");
        self.admin("user add recreated --no-password");
        self.admin("user grant-role recreated owner");
    }

    fn run(&self, command: &str) -> Output {
        Command::new(env!("CARGO_BIN_EXE_synod"))
            .current_dir(self.dir.path())
            .env("SYNOD_CLUSTER_FILE", "cluster.pem")
            .env("SYNOD_ENDPOINTS", self.url.replace("https://", ""))
            .args(command.split(' '))
            .output()
            .expect("synod runs")
    }

    /// Runs a command as root, and returns its output.
    pub fn admin(&self, command: &str) -> String {
        let done = self.run(command);
        assert!(done.status.success(), "{command}: {}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8_lossy(&done.stdout).into_owned()
    }

    pub fn path(&self, file: &str) -> String {
        self.dir.path().join(file).display().to_string()
    }

    pub fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.path(file)).unwrap_or_default()
    }

    /// Returns curl's arguments for the caller's certificate.
    pub fn tls(&self, caller: &str) -> Vec<String> {
        let mut args = vec!["--cacert".to_owned(), self.path("ca.pem")];
        if caller != "anonymous" {
            args.extend(["--cert".to_owned(), self.path(&format!("{caller}.pem"))]);
            args.extend(["--key".to_owned(), self.path(&format!("{caller}.key"))]);
        }
        args
    }

    pub fn curl(&self, caller: &str, args: &[&str]) -> Answer {
        let tls = self.tls(caller);
        let mut all = vec!["-sS", "--http1.1", "-m", "60", "-w", "\n%{http_code}"];
        all.extend(tls.iter().map(String::as_str));
        all.extend_from_slice(args);
        let (ok, out, why) = output(Path::new("curl"), &all);
        assert!(ok, "{caller} {args:?}: {why}");
        let (body, status) = out.rsplit_once('\n').expect("a status");
        Answer { status: status.parse().expect("a number"), body: body.to_owned() }
    }

    /// Calls the JSON gateway.
    pub fn call(&self, caller: &str, path: &str, request: &Value) -> Answer {
        self.curl(caller, &["-d", &request.to_string(), &format!("{}{path}", self.url)])
    }

    /// Returns the address of a relay for one connection to the ZooKeeper API, which adds TLS with
    /// the caller's certificate.
    pub fn relay(&self, caller: &str) -> String {
        let _context = self.runtime.enter();
        let file = |name: &str| self.dir.path().join(name);
        let (cert, key) = (file(&format!("{caller}.pem")), file(&format!("{caller}.key")));
        let options = TlsOptions { cert, key, ca: file("ca.pem"), ..TlsOptions::default() };
        let tls = (caller != "anonymous").then(|| Tls::open(options).expect("a certificate"));
        let anonymous = synod_net::CallerTls::open(&file("ca.pem"), None).expect("the authority");
        let relay = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        relay.set_nonblocking(true).expect("set");
        let address = relay.local_addr().expect("an address").to_string();
        let relay = tokio::net::TcpListener::from_std(relay).expect("a listener");
        let server = self.zookeeper.clone();
        self.runtime.spawn(async move {
            let (mut plain, _) = relay.accept().await.expect("the client");
            let stream = tokio::net::TcpStream::connect(server).await.expect("it listens");
            let secure = match tls {
                Some(tls) => tls.connect("127.0.0.1", stream).await,
                None => anonymous.connect("127.0.0.1", "http/1.1", stream).await,
            };
            let mut secure = secure.expect("a handshake");
            let _ = tokio::io::copy_bidirectional(&mut plain, &mut secure).await;
        });
        address
    }

    /// Opens a ZooKeeper session.
    pub fn connect(&self, caller: &str) -> Client {
        Client::with_timeout(&self.relay(caller), 0, &[0; 16], 40_000)
    }
}
