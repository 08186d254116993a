//! Runs a real Prometheus with the same samples.

use serde_json::Value;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{require_peer, scaled};

/// Startup timeout.
const START_MAX: Duration = Duration::from_secs(30);

/// Features that need flags in 3.x and are always on in Synod.
const FEATURES: &str = "promql-experimental-functions,promql-duration-expr,\
                        promql-extended-range-selectors,promql-binop-fill-modifiers";

/// A Prometheus process, killed on drop.
pub struct Prometheus {
    process: Child,
    port: u16,
    dir: tempfile::TempDir,
}

impl Prometheus {
    /// Creates blocks from OpenMetrics text and starts a server on them.
    pub fn start(text: &str) -> Prometheus {
        let dir = tempfile::tempdir().unwrap();
        let input = dir.path().join("samples.txt");
        std::fs::write(&input, text).unwrap();
        std::fs::write(dir.path().join("prometheus.yml"), "global: {}\n").unwrap();
        let output = Command::new(program("promtool"))
            .args(["tsdb", "create-blocks-from", "openmetrics"])
            .args([&input, &dir.path().join("data")])
            .output()
            .expect("promtool runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let port = free_port();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let mut command = Command::new(program("prometheus"));
        if newer().is_some() {
            command.arg(format!("--enable-feature={FEATURES}"));
        }
        let process = command
            .current_dir(dir.path())
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg("--storage.tsdb.retention.time=100y")
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("prometheus starts");
        let mut server = Prometheus { process, port, dir };
        server.wait();
        server
    }

    fn wait(&mut self) {
        let started = Instant::now();
        loop {
            let ended = self.process.try_wait().unwrap();
            let ready = self.request("GET", "/-/ready", "").is_ok_and(|a| a.contains("Ready"));
            if ready && ended.is_none() {
                return;
            }
            if ended.is_some() || started.elapsed() > scaled(START_MAX) {
                let log = std::fs::read_to_string(self.dir.path().join("log"));
                panic!("prometheus is not ready: {ended:?}: {}", log.unwrap_or_default());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Posts a form and returns the JSON response.
    pub fn json(&self, path: &str, form: &[(&str, &str)]) -> Value {
        let pairs = form.iter().map(|(name, value)| format!("{name}={}", percent_encode(value)));
        let body = pairs.collect::<Vec<_>>().join("&");
        let answer = self.request("POST", path, &body).unwrap();
        serde_json::from_str(&answer).unwrap_or_else(|e| panic!("{e}: {answer}"))
    }

    /// Returns the response body. Uses HTTP/1.0, so the body ends when the connection closes.
    fn request(&self, method: &str, path: &str, body: &str) -> std::io::Result<String> {
        let mut connection = TcpStream::connect(("127.0.0.1", self.port))?;
        connection.set_read_timeout(Some(scaled(Duration::from_secs(20))))?;
        let kind = "application/x-www-form-urlencoded";
        let length = body.len();
        write!(
            connection,
            "{method} {path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Type: {kind}\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        )?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer)?;
        Ok(answer.split_once("\r\n\r\n").map_or(String::new(), |(_, body)| body.to_owned()))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|b| format!("%{b:02X}")).collect()
}

/// Returns the directory of `prometheus` and `promtool` 3.x binaries to use instead of the packaged
/// ones.
pub fn newer() -> Option<PathBuf> {
    std::env::var_os("SYNOD_PROMETHEUS_3").map(PathBuf::from)
}

fn program(name: &str) -> PathBuf {
    if let Some(directory) = newer() {
        return directory.join(name);
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let program = root.join("target/peers/deb/prometheus/usr/bin").join(name);
    require_peer(&program);
    program
}

/// Returns a currently free port below the ephemeral range.
fn free_port() -> u16 {
    let first = std::process::id().wrapping_mul(101);
    let ports = (0..22_000).map(|i| 10_240 + (first.wrapping_add(i) % 22_000) as u16);
    let free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    ports.into_iter().find(free).unwrap()
}
