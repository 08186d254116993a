//! Runs one Synod, Prometheus or VictoriaMetrics server on loopback, and sends it HTTP requests.

use super::servers::{cpu_of, fresh_dir, spawn, status_kib};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

pub const READY_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ServerKind {
    Synod,
    Prometheus,
    Victoria,
}

/// The targets that a server scrapes.
#[derive(Clone, Copy)]
pub enum ScrapeTargets<'a> {
    /// Its defaults: Synod scrapes itself.
    Defaults,
    /// The defaults and the metrics page at this address.
    Page(&'a str),
    /// Nothing, so that historical samples can be pushed.
    Nothing,
}

pub struct Server {
    pub kind: ServerKind,
    program: PathBuf,
    pub dir: PathBuf,
    child: Option<Child>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl Server {
    pub fn start(
        root: &Path,
        kind: ServerKind,
        program: &Path,
        targets: ScrapeTargets<'_>,
    ) -> Result<Server, String> {
        let dir = fresh_dir(root, &format!("series-{kind:?}"))?;
        let program = program.to_owned();
        let mut server = Server { kind, program, dir, child: None };
        server.launch(targets)?;
        Ok(server)
    }

    pub fn port(&self) -> u16 {
        match self.kind {
            ServerKind::Synod => 12_379,
            ServerKind::Prometheus => 19_090,
            ServerKind::Victoria => 18_428,
        }
    }

    pub fn launch(&mut self, targets: ScrapeTargets<'_>) -> Result<(), String> {
        let scrape = match targets {
            ScrapeTargets::Page(at) => format!(
                "scrape_configs:\n- job_name: page\n  scrape_interval: 1s\n  scrape_timeout: 1s\n  \
                 static_configs: [{{targets: [\"{at}\"]}}]\n"
            ),
            _ => String::new(),
        };
        let config = self.dir.join("prometheus.yml");
        std::fs::write(&config, scrape).map_err(|e| e.to_string())?;
        let config = config.display();
        let data = self.dir.join("data");
        let data = data.display();
        let port = self.port();
        let mut args: Vec<String> = match self.kind {
            ServerKind::Synod => vec![
                "server".into(),
                format!("--data-dir={data}"),
                format!("--listen-client-urls=http://127.0.0.1:{port}"),
                format!("--listen-peer-urls=http://127.0.0.1:{}", port + 1),
                format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", port + 1),
                format!("--initial-cluster=default=http://127.0.0.1:{}", port + 1),
                "--listen-http-urls=".into(),
                "--monitor-series=300000".into(),
                format!("--monitor-config={config}"),
            ],
            ServerKind::Prometheus => vec![
                format!("--config.file={config}"),
                format!("--storage.tsdb.path={data}"),
                format!("--web.listen-address=127.0.0.1:{port}"),
                "--web.enable-remote-write-receiver".into(),
                "--web.enable-admin-api".into(),
            ],
            ServerKind::Victoria => vec![
                format!("-storageDataPath={data}"),
                format!("-httpListenAddr=127.0.0.1:{port}"),
                format!("-promscrape.config={config}"),
                "-promscrape.maxScrapeSize=268435456".into(),
                "-search.latencyOffset=0s".into(),
            ],
        };
        if matches!((targets, self.kind), (ScrapeTargets::Nothing, ServerKind::Synod)) {
            let idle_flags = ["--monitor-scrape-ms=86400000", "--monitor-shipped-rules=false"];
            args.extend(idle_flags.map(str::to_owned));
        }
        self.child = Some(spawn(&self.program, &args, &self.dir.join("log"))?);
        let started = Instant::now();
        let page = if self.kind == ServerKind::Victoria { "/health" } else { "/-/ready" };
        while !http_get(self.port(), page).is_ok_and(|a| a.starts_with("HTTP/1.1 200")) {
            if started.elapsed() > READY_TIMEOUT {
                return Err(format!("{} did not start", self.program.display()));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn id(&self) -> u32 {
        self.child.as_ref().map_or(0, Child::id)
    }

    pub fn cpu(&self) -> f64 {
        cpu_of(self.id())
    }

    pub fn memory_kib(&self) -> f64 {
        status_kib(self.id(), "RssAnon:")
    }
}

pub fn percent_encode(text: &str) -> String {
    text.bytes().map(|b| format!("%{b:02X}")).collect()
}

pub fn http_get(port: u16, path: &str) -> Result<String, String> {
    request(port, "GET", path, &[])
}

pub fn post(port: u16, path: &str, body: &[u8]) -> Result<String, String> {
    request(port, "POST", path, body)
}

/// Returns the response, including its header. With HTTP/1.0, the body is never chunked.
fn request(port: u16, method: &str, path: &str, body: &[u8]) -> Result<String, String> {
    let report = |e: std::io::Error| format!("127.0.0.1:{port}{path}: {e}");
    let mut stream = TcpStream::connect(("127.0.0.1", port)).map_err(report)?;
    stream.set_read_timeout(Some(Duration::from_secs(120))).map_err(report)?;
    let head = format!(
        "{method} {path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat()).map_err(report)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).map_err(report)?;
    Ok(String::from_utf8_lossy(&response).replacen("HTTP/1.0", "HTTP/1.1", 1))
}
