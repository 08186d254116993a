//! Runs Synod or etcd clusters on loopback and observes them from outside.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub const PORTS: [u16; 3] = [2379, 22379, 32379];
/// The ZooKeeper client ports, if enabled.
pub const ZOOKEEPER_PORTS: [u16; 3] = [2181, 22181, 32181];
/// The ports of Consul's HTTP API, if enabled.
pub const CONSUL_PORTS: [u16; 3] = [8500, 18500, 28500];

/// The flags that turn TLS on, and their files. Peers present certificates, and clients do not.
const TLS_FILES: [(&str, &str); 5] = [
    ("cert-file", "node.pem"),
    ("key-file", "node.key"),
    ("peer-cert-file", "node.pem"),
    ("peer-key-file", "node.key"),
    ("peer-trusted-ca-file", "ca.pem"),
];

/// Returns the first `nodes` client addresses.
pub fn endpoints(nodes: usize) -> String {
    PORTS[..nodes].iter().map(|p| format!("127.0.0.1:{p}")).collect::<Vec<_>>().join(",")
}

/// A server program.
#[derive(Clone)]
pub enum Side {
    /// Synod with the given protocol.
    Synod(PathBuf, &'static str),
    /// Synod with its ZooKeeper API enabled.
    AsZooKeeper(PathBuf),
    /// Synod with its Consul API enabled.
    AsConsul(PathBuf),
    /// etcd.
    Etcd(PathBuf),
}

/// Server processes, killed on drop.
pub struct Servers {
    side: Side,
    nodes: usize,
    children: Vec<Child>,
    dir: PathBuf,
    /// The directory of `ca.pem`, `node.pem` and `node.key`, if all addresses use TLS.
    certificates: Option<PathBuf>,
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.kill_all();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Child processes, killed on drop.
pub struct ChildGuard(pub Vec<Child>);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Polls until `works` returns true, for up to five minutes.
pub fn wait_until(description: &str, mut works: impl FnMut() -> bool) -> Result<(), String> {
    let started = Instant::now();
    while !works() {
        if started.elapsed() > Duration::from_secs(300) {
            return Err(format!("timed out after five minutes waiting for {description}"));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Returns a free port.
pub fn free_port() -> Result<u16, String> {
    let port = || TcpListener::bind("127.0.0.1:0")?.local_addr();
    port().map(|address| address.port()).map_err(|e| e.to_string())
}

impl Servers {
    fn launch(&mut self) -> Result<(), String> {
        for i in 0..self.nodes {
            let (program, args) = self.side.command(i, self.flags(i));
            let log = self.dir.join(format!("log{i}"));
            self.children.push(spawn(program, &args, &log)?);
        }
        wait_ready(self.nodes, self.certificates.as_deref())
    }

    /// Returns the flags for node `i`. Synod and etcd accept the same ones.
    fn flags(&self, i: usize) -> Vec<String> {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let cluster: Vec<String> =
            (0..self.nodes).map(|n| format!("n{n}={}", url(PORTS[n] + 1))).collect();
        let client = url(PORTS[i]);
        let peer = url(PORTS[i] + 1);
        let mut flags = vec![
            format!("--name=n{i}"),
            format!("--data-dir={}", self.dir.join(format!("n{i}")).display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster={}", cluster.join(",")),
        ];
        if let Some(dir) = &self.certificates {
            let file =
                |(flag, name): (&str, &str)| format!("--{flag}={}", dir.join(name).display());
            flags.extend(TLS_FILES.map(file));
            // The one login of a run should not count as the cost of its requests.
            flags.push("--bcrypt-cost=4".into());
        }
        flags
    }

    /// Returns the total CPU seconds used so far.
    pub fn cpu(&self) -> f64 {
        self.children.iter().map(|c| cpu_of(c.id())).sum()
    }

    /// Returns the total context switches of the threads that are running now.
    pub fn context_switches(&self) -> f64 {
        let threads = |child: &Child| std::fs::read_dir(format!("/proc/{}/task", child.id()));
        let threads = self.children.iter().flat_map(threads).flatten().flatten();
        let ids = threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok());
        let fields = ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"];
        ids.flat_map(|id| fields.map(|field| status_kib(id, field))).sum()
    }

    /// Returns total anonymous memory and total RSS, in MiB.
    pub fn memory_mib(&self) -> (f64, f64) {
        let total_mib = |name: &str| -> f64 {
            let kib = self.children.iter().map(|c| status_kib(c.id(), name)).sum::<f64>();
            kib / 1024.0
        };
        (total_mib("RssAnon:"), total_mib("VmRSS:"))
    }

    /// Returns the highest number of leader changes that any node has seen.
    pub fn elections(&self) -> u64 {
        let seen = |port: &u16| {
            let page = fetch_metrics(*port);
            let line =
                page.lines().find_map(|l| l.strip_prefix("etcd_server_leader_changes_seen_total "));
            line.and_then(|count| count.trim().parse::<f64>().ok()).unwrap_or(0.0) as u64
        };
        PORTS[..self.nodes].iter().map(seen).max().unwrap_or(0)
    }

    /// Kills all servers with `kill -9`, to mimic a power loss.
    pub fn kill_all(&mut self) {
        for mut child in self.children.drain(..) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Restarts the killed servers and returns the time until all accept writes.
    pub fn restart(&mut self) -> Result<Duration, String> {
        let started = Instant::now();
        self.launch()?;
        Ok(started.elapsed())
    }

    /// Kills the leader with `kill -9`.
    pub fn kill_leader(&mut self) -> Result<(), String> {
        let is_leader = |port: &u16| fetch_metrics(*port).contains("\netcd_server_is_leader 1");
        let leader =
            PORTS[..self.nodes].iter().position(is_leader).ok_or("the cluster has no leader")?;
        let child = &mut self.children[leader];
        child.kill().and_then(|()| child.wait()).map(drop).map_err(|e| e.to_string())
    }
}

/// Fetches `/metrics` from a client port.
pub(super) fn fetch_metrics(port: u16) -> String {
    let mut text = String::new();
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else { return text };
    let _ = stream.set_read_timeout(Some(Duration::from_secs(5)));
    let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let _ = stream.write_all(request.as_bytes());
    let _ = stream.read_to_string(&mut text);
    text
}

pub(super) fn status_kib(pid: u32, name: &str) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|l| l.strip_prefix(name)).unwrap_or("0");
    line.split_whitespace().next().and_then(|n| n.parse().ok()).unwrap_or(0.0)
}

/// Returns the TCP segments sent in this network namespace so far.
pub(super) fn tcp_segments() -> f64 {
    let snmp = std::fs::read_to_string("/proc/net/snmp").unwrap_or_default();
    let mut rows = snmp.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let mut columns = rows.next().zip(rows.next()).into_iter().flat_map(|(a, b)| a.zip(b));
    columns.find(|(name, _)| *name == "OutSegs").and_then(|(_, n)| n.parse().ok()).unwrap_or(0.0)
}

pub(super) fn cpu_of(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |s| s.1).split_whitespace().collect();
    let ticks = |i: usize| fields.get(i).and_then(|f| f.parse::<f64>().ok()).unwrap_or(0.0);
    // Clock ticks are hundredths of a second on Linux.
    (ticks(11) + ticks(12)) / 100.0
}

pub(super) fn spawn(program: &Path, args: &[String], log: &Path) -> Result<Child, String> {
    let log = File::create(log).map_err(|e| format!("{}: {e}", log.display()))?;
    let errors = log.try_clone().map_err(|e| e.to_string())?;
    Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .spawn()
        .map_err(|e| format!("cannot start {}: {e}", program.display()))
}

pub(super) fn fresh_dir(root: &Path, name: &str) -> Result<PathBuf, String> {
    let dir = root.join("target/compare").join(name);
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).map_err(|e| e.to_string())?;
    Ok(dir)
}

impl Side {
    /// Starts a fresh cluster and waits until every node accepts writes.
    pub fn start(&self, root: &Path, nodes: usize) -> Result<Servers, String> {
        self.start_with(root, nodes, None)
    }

    /// Like [`Side::start`], with TLS if there is a directory of `certificates`.
    pub fn start_with(
        &self,
        root: &Path,
        nodes: usize,
        certificates: Option<&Path>,
    ) -> Result<Servers, String> {
        let name = match self {
            Side::Synod(..) | Side::AsZooKeeper(_) | Side::AsConsul(_) => "synod",
            Side::Etcd(_) => "etcd",
        };
        let dir = fresh_dir(root, name)?;
        let side = self.clone();
        let certificates = certificates.map(Path::to_owned);
        let mut servers = Servers { side, nodes, children: Vec::new(), dir, certificates };
        servers.launch()?;
        Ok(servers)
    }

    fn command(&self, i: usize, flags: Vec<String>) -> (&Path, Vec<String>) {
        match self {
            Side::Synod(program, protocol) => {
                let extra_flags = ["server", "--listen-http-urls=", "--protocol", protocol];
                (program, extra_flags.map(str::to_owned).into_iter().chain(flags).collect())
            }
            Side::AsZooKeeper(program) => {
                let listen =
                    format!("--listen-zookeeper-urls=http://127.0.0.1:{}", ZOOKEEPER_PORTS[i]);
                let extra_flags = ["server", "--listen-http-urls=", &listen];
                (program, extra_flags.map(str::to_owned).into_iter().chain(flags).collect())
            }
            Side::AsConsul(program) => {
                let listen = format!("--listen-consul-urls=http://127.0.0.1:{}", CONSUL_PORTS[i]);
                let extra_flags = ["server", "--listen-http-urls=", &listen];
                (program, extra_flags.map(str::to_owned).into_iter().chain(flags).collect())
            }
            Side::Etcd(program) => {
                let extra_flags = ["--log-level=error", "--quota-backend-bytes=8589934592"];
                (program, flags.into_iter().chain(extra_flags.map(str::to_owned)).collect())
            }
        }
    }
}

/// Waits until a write through every node succeeds.
fn wait_ready(nodes: usize, certificates: Option<&Path>) -> Result<(), String> {
    let started = Instant::now();
    let synod = super::binary_path(&crate::root());
    for port in &PORTS[..nodes] {
        let endpoint = format!("127.0.0.1:{port}");
        loop {
            let out = Command::new(&synod)
                .args(["bench", "put", "--clients", "1", "--connections", "1", "--requests", "1"])
                .args(["--warmup", "0", "--seconds", "2", "--endpoints", &endpoint])
                .args(certificates.map(|dir| format!("--cacert={}/ca.pem", dir.display())))
                .output()
                .map_err(|e| e.to_string())?;
            if out.status.success() {
                break;
            }
            if started.elapsed() > Duration::from_secs(60) {
                return Err(format!("the server at {endpoint} is not ready after a minute"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    Ok(())
}
