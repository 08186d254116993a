//! Third-party clients with TLS and user authentication, against a node secured by a cluster file.

use crate::common::{free_ports, output, peers, synod_binary};
use crate::prometheus::{Prometheus, until};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

struct Secure {
    address: String,
    /// The ZooKeeper client address.
    zookeeper: String,
    dir: tempfile::TempDir,
    node: Child,
}

impl Drop for Secure {
    fn drop(&mut self) {
        let _ = self.node.kill();
        let _ = self.node.wait();
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(self.path("log")).unwrap_or_default());
        }
    }
}

pub fn pem(name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../monitoring/monitor/tests/it/tls");
    dir.join(name).display().to_string()
}

impl Secure {
    /// Starts a node that issues JWTs, and adds users whose passwords are their names.
    fn start() -> Secure {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(3);
        let url = |port: u16| format!("https://127.0.0.1:{port}");
        let tokens = format!("jwt,sign-method=ES256,priv-key={}", pem("server.key"));
        let node = Command::new(synod_binary())
            .current_dir(dir.path())
            .args(["server", "--data-dir", "data", "--cluster-file", "cluster.pem"])
            .args(["--listen-client-urls", &url(ports[0]), "--listen-peer-urls", &url(ports[1])])
            .args(["--listen-zookeeper-urls", &url(ports[2])])
            .args(["--listen-http-urls", "", "--auth-token", &tokens, "--bcrypt-cost", "4"])
            .args(["--monitor-scrape-ms", "200", "--monitor-sync-ms", "200"])
            .stdin(Stdio::null())
            .stderr(std::fs::File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        let address = format!("127.0.0.1:{}", ports[0]);
        let zookeeper = format!("127.0.0.1:{}", ports[2]);
        let secure = Secure { address, zookeeper, dir, node };
        let started = Instant::now();
        while !secure.run_synod(&["put", "a", "1"]).0 {
            assert!(
                started.elapsed() < scaled(WAIT_TIMEOUT),
                "{:?}",
                secure.run_synod(&["get", "a"])
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        assert!(secure.run_synod(&["certificate", "root"]).0);
        for (user, right, keys) in [
            ("ann", "readwrite", &["py/", "--prefix"][..]),
            // The Python client keeps its locks here.
            ("ann", "readwrite", &["/locks/", "--prefix"]),
            ("rust", "readwrite", &["r/", "--prefix"]),
            ("patroni", "readwrite", &["/service/", "--prefix"]),
            ("kafka", "readwrite", &["synod/zookeeper/app", "--prefix"]),
            ("prom", "read", &["synod/api/metrics"]),
            ("prom", "write", &["synod/api/series"]),
            ("graf", "read", &["synod/api/series"]),
        ] {
            // For a user's second permission, the user already exists, so errors are ignored.
            secure.ctl(&["user", "add", &format!("{user}:{user}")]);
            secure.ctl(&["role", "add", user]);
            secure.ctl(&["user", "grant-role", user, user]);
            let grant = [&["role", "grant-permission", user, right], keys].concat();
            let (ok, _, err) = secure.ctl(&grant);
            assert!(ok, "{grant:?}: {err}");
        }
        secure
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a command with the cluster file.
    fn run_synod(&self, args: &[&str]) -> (bool, String, String) {
        let done = Command::new(synod_binary())
            .current_dir(self.dir.path())
            .env("SYNOD_CLUSTER_FILE", "cluster.pem")
            .env("SYNOD_ENDPOINTS", &self.address)
            .args(args)
            .output()
            .expect("synod runs");
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (done.status.success(), text(done.stdout), text(done.stderr))
    }

    /// Runs etcdctl as root.
    fn ctl(&self, args: &[&str]) -> (bool, String, String) {
        let file = |name: &str| self.path(name).display().to_string();
        let ca = file("ca.pem");
        let cert = file("root.pem");
        let key = file("root.key");
        let tls_flags = ["--cacert", &ca, "--cert", &cert, "--key", &key];
        let url = format!("https://{}", self.address);
        output(
            &peers().join("py/bin/etcdctl"),
            &[&["--endpoints", &url], &tls_flags[..], args].concat(),
        )
    }
}

const PYTHON: &str = r"
import etcd3, sys
port, ca = int(sys.argv[1]), sys.argv[2]
client = etcd3.client(host='127.0.0.1', port=port, ca_cert=ca, user='ann', password='ann')
client.put('py/a', 'one')
assert client.get('py/a')[0] == b'one'
events, cancel = client.watch('py/w')
client.put('py/w', '1')
assert next(events).value == b'1'
cancel()
with client.lock('py/lock', ttl=20):
    pass
for refused in (lambda: client.get('a'), lambda: client.put('a', '2')):
    try:
        refused()
    except Exception as e:
        assert 'permission denied' in str(e) + repr(getattr(e, '__cause__', '')), repr(e)
    else:
        raise AssertionError('it was allowed')
try:
    etcd3.client(host='127.0.0.1', port=port, ca_cert=ca, user='ann', password='wrong')
except Exception:
    pass
else:
    raise AssertionError('any password will do')
";

#[test]
fn python_client_and_prometheus_authenticate() {
    let secure = Secure::start();
    let (_, port) = secure.address.split_once(':').unwrap();
    let ca = secure.path("ca.pem").display().to_string();
    let (ok, out, err) = output(&peers().join("py/bin/python"), &["-c", PYTHON, port, &ca]);
    assert!(ok, "{out}{err}");

    let address = &secure.address;
    let auth_config = |user: &str| {
        format!("tls_config: {{ca_file: {ca}}}, basic_auth: {{username: {user}, password: {user}}}")
    };
    let prometheus = Prometheus::start(&format!(
        "global: {{scrape_interval: 500ms, external_labels: {{from: real}}}}\n\
         scrape_configs:\n\
         - {{job_name: allowed, scheme: https, static_configs: [{{targets: ['{address}']}}], {}}}\n\
         - {{job_name: refused, scheme: https, static_configs: [{{targets: ['{address}']}}], {}}}\n\
         remote_write: [{{url: 'https://{address}/api/v1/write', queue_config: {{batch_send_deadline: 200ms}}, {}}}]\n",
        auth_config("prom"),
        auth_config("ann"),
        auth_config("prom"),
    ));
    until(&prometheus.address, "up{job=\"allowed\"}", "1");
    until(&prometheus.address, "up{job=\"refused\"}", "0");
    // Its remote writes have arrived, and are visible to users who may read series.
    let page = format!("https://{address}/api/v1/query?query=up%7Bjob%3D%22allowed%22%7D");
    let fetch_as =
        |user: &str| output(Path::new("curl"), &["-s", "--cacert", &ca, "-u", user, &page]).1;
    let started = Instant::now();
    while !fetch_as("graf:graf").contains("\"from\":\"real\"") {
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{}", fetch_as("graf:graf"));
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(fetch_as("prom:prom").contains("permission denied"), "{}", fetch_as("prom:prom"));
}

#[test]
fn rust_client_authenticates() {
    let program = peers().join("rust/debug/rust-client");
    let secure = Secure::start();
    let at = format!("https://{}", secure.address);
    let ca = secure.path("ca.pem");
    let (ok, out, err) = output(&program, &[&at, &ca.display().to_string(), "rust", "rust"]);
    assert!(ok && out == "done\n", "{out}{err}");
}

/// Two Patroni nodes without PostgreSQL: one authenticates by password, the other by certificate.
const PATRONI: &str = r#"
import logging, sys, time
from patroni.dcs import get_dcs
logging.basicConfig(level=logging.INFO)
address, ca, cert, key = sys.argv[1:]

def node(name, **access):
    etcd3 = {'hosts': [address], 'protocol': 'https', 'cacert': ca, **access}
    return get_dcs({'scope': 'demo', 'name': name, 'ttl': 30, 'loop_wait': 10, 'retry_timeout': 10,
                    'etcd3': etcd3})

def wait_for_leader(dcs, name):
    """Patroni reads from a cache that a watch fills, so another node's write takes a moment."""
    deadline = time.monotonic() + 30
    while not (cluster := dcs.get_cluster()).leader or cluster.leader.name != name:
        assert time.monotonic() < deadline, cluster
        time.sleep(0.05)
    return cluster

one = node('one', username='patroni', password='patroni')
two = node('two', cert=cert, key=key)
assert one.initialize(create_new=True, sysid='1')
assert not two.initialize(create_new=True, sysid='2')
for each in (one, two):
    assert each.touch_member({'conn_url': 'postgres://h/', 'state': 'running'})
assert one.attempt_to_acquire_leader()
assert not two.attempt_to_acquire_leader()
cluster = wait_for_leader(two, 'one')
assert len(cluster.members) == 2, cluster
two.event.clear()
assert one.set_config_value('{"ttl": 20}') and one.set_config_value('{"ttl": 30}')
assert two.event.wait(20), 'the watch delivered no event'
assert one.update_leader(wait_for_leader(one, 'one'), 42)
assert one.delete_leader(one.get_cluster().leader)
assert two.attempt_to_acquire_leader()
wait_for_leader(one, 'two')
"#;

#[test]
fn patroni_works_with_password_and_certificate_auth() {
    let secure = Secure::start();
    let (ok, _, err) = secure.run_synod(&["certificate", "patroni"]);
    assert!(ok, "{err}");
    let file = |name: &str| secure.path(name).display().to_string();
    let ca = file("ca.pem");
    let cert = file("patroni.pem");
    let key = file("patroni.key");
    let python = peers().join("patroni/bin/python");
    let (ok, out, err) = output(&python, &["-c", PATRONI, &secure.address, &ca, &cert, &key]);
    assert!(ok, "{out}{err}");
}

const KAZOO: &str = r#"
import sys
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.handlers.threading import KazooTimeoutError
hosts, ca, cert, key = sys.argv[1:]

client = KazooClient(hosts, use_ssl=True, ca=ca, certfile=cert, keyfile=key)
client.start()
client.create('/app', b'1')
client.create('/app/x', b'2', ephemeral=True)
assert client.get_children('/app') == ['x']
for refused in (lambda: client.create('/other', b''), lambda: client.get('/zookeeper')):
    try:
        refused()
    except NoAuthError:
        continue
    raise AssertionError('it was allowed')
# What is allowed is done, whatever was asked in the same moment.
asked = [client.create_async(path, b'') for path in ('/app/1', '/no', '/app/2')]
assert [type(one.exception) for one in asked if one.wait(10)] == [type(None), NoAuthError, type(None)]
client.stop()
try:
    KazooClient(hosts, use_ssl=True, ca=ca).start(timeout=3)
except KazooTimeoutError:
    print('done')
"#;

#[test]
fn zookeeper_client_authenticates_by_certificate() {
    let secure = Secure::start();
    let (ok, _, err) = secure.run_synod(&["certificate", "kafka"]);
    assert!(ok, "{err}");
    let file = |name: &str| secure.path(name).display().to_string();
    let ca = file("ca.pem");
    let cert = file("kafka.pem");
    let key = file("kafka.key");
    let python = peers().join("kazoo/bin/python");
    let (ok, out, err) = output(&python, &["-c", KAZOO, &secure.zookeeper, &ca, &cert, &key]);
    assert!(ok && out == "done\n", "{out}{err}");
}
