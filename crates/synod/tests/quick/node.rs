//! A single node for tests of access control, and the clients that call it.

use crate::common::zookeeper::Client;
use crate::common::{free_ports, output};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use synod_testkit::{Process, wait_until};
use synod_tls::{Tls, TlsOptions};

const SYNOD: &str = env!("CARGO_BIN_EXE_synod");

/// An HTTP response.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

impl Answer {
    pub fn is_refused(&self) -> bool {
        let phrases = ["permission denied", "user name is empty", "<Code>AccessDenied</Code>"];
        matches!(self.status, 401 | 403) || phrases.iter().any(|phrase| self.body.contains(phrase))
    }

    pub fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).unwrap()
    }
}

/// Turns the JSON of an S3 key pair into `ACCESS::SECRET`.
pub fn key_pair(json: &str) -> String {
    let pair: Value = serde_json::from_str(json).expect(json);
    let field = |name: &str| pair[name].as_str().unwrap().to_owned();
    format!("{}:{}", field("access_key"), field("secret_key"))
}

/// A working directory and ports, which nodes can use one after another.
#[derive(Clone)]
pub struct Site {
    dir: Rc<tempfile::TempDir>,
    ports: Vec<u16>,
}

impl Site {
    pub fn create() -> Site {
        Site { dir: Rc::new(tempfile::tempdir().unwrap()), ports: free_ports(5) }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn address(&self, port: usize) -> String {
        format!("127.0.0.1:{}", self.ports[port])
    }

    /// Returns the value of `--initial-cluster`.
    pub fn members(&self, scheme: &str) -> String {
        format!("default={scheme}://{}", self.address(1))
    }

    /// Runs `synod` here, and returns its output, or its error output if it fails.
    pub fn synod(&self, line: &str, vars: &[(&str, &str)]) -> Result<String, String> {
        let mut command = Command::new(SYNOD);
        command.current_dir(self.dir()).envs(vars.iter().copied()).args(line.split(' '));
        let done = command.stdin(Stdio::null()).output().expect("synod runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    }

    /// Starts a node on the data directory `data`, with TLS if there is a cluster file. `apis` names
    /// the optional listeners: `s3`, `zookeeper` and `consul`.
    pub fn start(&self, data: &str, cluster_file: Option<&'static str>, apis: &[&str]) -> Node {
        let scheme = if cluster_file.is_some() { "https" } else { "http" };
        let [url, peer, s3_url, zookeeper, consul_url] =
            [0, 1, 2, 3, 4].map(|port| format!("{scheme}://{}", self.address(port)));
        let log = format!("{data}.log");
        let mut command = Command::new(SYNOD);
        command
            .current_dir(self.dir())
            .args(["server", "--data-dir", data, "--bcrypt-cost", "4", "--listen-http-urls", ""])
            .args(["--listen-client-urls", &url, "--listen-peer-urls", &peer])
            .args(["--initial-cluster", &self.members(scheme)])
            .args(cluster_file.into_iter().flat_map(|file| ["--cluster-file", file]))
            .stdin(Stdio::null())
            .stderr(std::fs::File::create(self.dir().join(&log)).unwrap());
        for (api, url) in [("s3", &s3_url), ("zookeeper", &zookeeper), ("consul", &consul_url)] {
            if apis.contains(&api) {
                command.arg(format!("--listen-{api}-urls")).arg(url);
            }
        }
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _process = Process::spawn(&mut command);
        let site = self.clone();
        let node = Node { _process, url, s3_url, consul_url, cluster_file, log, runtime, site };
        node.wait_for_log("ready to serve client requests");
        node
    }
}

pub struct Node {
    _process: Process,
    pub url: String,
    pub s3_url: String,
    pub consul_url: String,
    cluster_file: Option<&'static str>,
    log: String,
    runtime: tokio::runtime::Runtime,
    pub site: Site,
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

impl Node {
    /// Starts a node with a new cluster file, and issues root's certificate.
    pub fn secure(apis: &[&str]) -> Node {
        let node = Site::create().start("data", Some("cluster.pem"), apis);
        wait_until("access is checked", || {
            node.try_admin("auth status --output json").is_ok_and(|out| out.contains("true"))
        });
        if apis.contains(&"s3") {
            node.wait_for_log("ready to serve objects");
        }
        node.admin("certificate root");
        node
    }

    /// Runs a command against this node, as root if the node has a cluster file.
    pub fn try_admin(&self, line: &str) -> Result<String, String> {
        let endpoint = self.site.address(0);
        let mut vars = vec![("SYNOD_ENDPOINTS", endpoint.as_str())];
        vars.extend(self.cluster_file.map(|file| ("SYNOD_CLUSTER_FILE", file)));
        self.site.synod(line, &vars)
    }

    /// Like [`Node::try_admin`], for a command that must succeed.
    pub fn admin(&self, line: &str) -> String {
        self.try_admin(line).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    pub fn log(&self) -> String {
        self.read(&self.log)
    }

    pub fn wait_for_log(&self, words: &str) {
        wait_until(words, || self.log().contains(words));
    }

    pub fn path(&self, file: &str) -> String {
        self.site.dir().join(file).display().to_string()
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
        let mut curl_args = vec!["-sS", "--http1.1", "-m", "60", "-w", "\n%{http_code}"];
        curl_args.extend(tls.iter().map(String::as_str));
        curl_args.extend_from_slice(args);
        let (ok, out, reason) = output(Path::new("curl"), &curl_args);
        assert!(ok, "{caller} {args:?}: {reason}");
        let (body, status) = out.rsplit_once('\n').unwrap();
        Answer { status: status.parse().unwrap(), body: body.to_owned() }
    }

    /// Calls the JSON gateway.
    pub fn call(&self, caller: &str, path: &str, request: &Value) -> Answer {
        self.curl(caller, &["-d", &request.to_string(), &format!("{}{path}", self.url)])
    }

    /// Returns the address of a relay for one connection to the ZooKeeper API, which adds TLS with
    /// the caller's certificate.
    pub fn relay(&self, caller: &str) -> String {
        let _context = self.runtime.enter();
        let file = |name: &str| self.site.dir().join(name);
        let cert = file(&format!("{caller}.pem"));
        let key = file(&format!("{caller}.key"));
        let options = TlsOptions { cert, key, ca: file("ca.pem"), ..TlsOptions::default() };
        let tls = (caller != "anonymous").then(|| Tls::open(options).unwrap());
        let anonymous = synod_tls::ClientTls::open(&file("ca.pem"), None).unwrap();
        let relay = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        relay.set_nonblocking(true).unwrap();
        let address = relay.local_addr().unwrap().to_string();
        let relay = tokio::net::TcpListener::from_std(relay).unwrap();
        let server = self.site.address(3);
        self.runtime.spawn(async move {
            let (mut plain, _) = relay.accept().await.unwrap();
            let stream = tokio::net::TcpStream::connect(server).await.unwrap();
            let secure = match tls {
                Some(tls) => tls.connect("127.0.0.1", stream).await,
                None => anonymous.connect("127.0.0.1", "http/1.1", stream).await,
            };
            let mut secure = secure.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut plain, &mut secure).await;
        });
        address
    }

    /// Opens a ZooKeeper session.
    pub fn connect(&self, caller: &str) -> Client {
        Client::with_timeout(&self.relay(caller), 0, &[0; 16], 40_000)
    }
}
