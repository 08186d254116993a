//! Securing a cluster: at bootstrap with a cluster file, or later, node by node.

use crate::common::{etcdctl, free_ports, output};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use synod_client::{Access, Client};
use synod_testkit::scaled;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes that a test can restart with different flags.
struct ThreeNodes {
    ports: Vec<u16>,
    dir: tempfile::TempDir,
    children: [Option<Child>; 3],
}

impl Drop for ThreeNodes {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for n in 0..3 {
                let log = std::fs::read_to_string(self.dir.path().join(format!("n{n}.log")));
                eprintln!("n{n}: {}", log.unwrap_or_default());
            }
        }
    }
}

fn synod() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_synod"))
}

fn pem(name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../monitoring/monitor/tests/it/tls");
    dir.join(name).display().to_string()
}

impl ThreeNodes {
    fn new() -> ThreeNodes {
        let dir = tempfile::tempdir().unwrap();
        ThreeNodes { ports: free_ports(6), dir, children: [None, None, None] }
    }

    fn client(&self, n: usize) -> String {
        format!("127.0.0.1:{}", self.ports[n])
    }

    fn peer(&self, n: usize) -> String {
        format!("127.0.0.1:{}", self.ports[n + 3])
    }

    fn endpoints(&self, scheme: &str) -> String {
        (0..3).map(|n| format!("{scheme}{}", self.client(n))).collect::<Vec<_>>().join(",")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a node, after stopping it gracefully if it is running.
    fn start(&mut self, n: usize, scheme: &str, extra: &[&str]) {
        if let Some(mut child) = self.children[n].take() {
            let pid = child.id().to_string();
            assert!(output(Path::new("kill"), &["-TERM", &pid]).0);
            assert!(child.wait().unwrap().success());
        }
        let first: Vec<_> = (0..3).map(|n| format!("n{n}=http://{}", self.peer(n))).collect();
        let log = self.path(&format!("n{n}.log"));
        let log = std::fs::File::options().create(true).append(true).open(log).unwrap();
        let child = Command::new(synod())
            .args(["server", "--name", &format!("n{n}"), "--data-dir"])
            .arg(self.path(&format!("n{n}")))
            .args(["--initial-cluster", &first.join(","), "--listen-http-urls", ""])
            .args(["--listen-client-urls", &format!("{scheme}{}", self.client(n))])
            .args(["--listen-peer-urls", &format!("{scheme}{}", self.peer(n))])
            .args(extra)
            .stdin(Stdio::null())
            .stderr(log)
            .spawn();
        self.children[n] = Some(child.unwrap());
    }

    /// Runs etcdctl against all nodes over TLS.
    fn ctl(&self, args: &[&str]) -> (bool, String, String) {
        output(&etcdctl(), &[&["--endpoints", &self.endpoints("https://")], args].concat())
    }

    fn until(&self, description: &str, condition: impl Fn() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "waited in vain for {description}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Writes keys sequentially until stopped, and returns the count and the maximum latency.
fn write_on(client: Client, prefix: &'static str, stop: Arc<AtomicBool>) -> Writer {
    tokio::spawn(async move {
        let mut count = 0;
        let mut longest = Duration::ZERO;
        while !stop.load(Ordering::Relaxed) {
            let started = Instant::now();
            // Retry, so that the client fails over to another node.
            while client.put(&format!("{prefix}{count:06}"), "x", 0).await.is_err() {
                assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "nobody answers");
            }
            longest = longest.max(started.elapsed());
            count += 1;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        (count, longest)
    })
}

type Writer = tokio::task::JoinHandle<(usize, Duration)>;

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_cluster_migrates_to_tls_node_by_node() {
    let mut cluster = ThreeNodes::new();
    for n in 0..3 {
        cluster.start(n, "http://", &[]);
    }
    let first = format!("http://{}", cluster.client(0));
    let serves = || output(&etcdctl(), &["--endpoints", &first, "endpoint", "health"]).0;
    cluster.until("a cluster", serves);
    let plain = Arc::new(AtomicBool::new(false));
    let tls = Arc::new(AtomicBool::new(false));
    let old = Client::connect(cluster.endpoints("").split(',')).await.unwrap();
    let old = write_on(old, "old/", plain.clone());
    let cert = pem("server.pem");
    let key = pem("server.key");
    let ca = pem("ca.pem");
    let secure = ["--cert-file", &cert, "--key-file", &key, "--peer-cert-file", &cert];
    let secure = [&secure[..], &["--peer-key-file", &key, "--peer-trusted-ca-file", &ca]].concat();
    let mixed_flags = [&secure[..], &["--allow-plain"]].concat();
    let healthy = |cluster: &ThreeNodes, n: usize| {
        let client_url = format!("https://{}", cluster.client(n));
        let health = output(
            &etcdctl(),
            &["--endpoints", &client_url, "--cacert", &ca, "endpoint", "health"],
        );
        health.0
    };
    let restart = |cluster: &mut ThreeNodes, flags: &[&str]| {
        for n in 0..3 {
            cluster.start(n, "https://", flags);
            cluster.until("a node that serves", || healthy(cluster, n));
        }
    };
    // First accept both plaintext and TLS, then switch the peer URLs to TLS, then disable
    // plaintext.
    restart(&mut cluster, &mixed_flags);
    let members = cluster.ctl(&["--cacert", &ca, "member", "list"]).1;
    for member in members.lines() {
        let mut fields = member.split(", ");
        let id = fields.next().unwrap();
        let url = fields.nth(2).unwrap();
        let url = format!("--peer-urls={}", url.replace("http://", "https://"));
        let (ok, _, err) = cluster.ctl(&["--cacert", &ca, "member", "update", id, &url]);
        assert!(ok, "{err}");
    }
    let access = Access::default().with_tls(Path::new(&ca), None).unwrap();
    let endpoints = cluster.endpoints("https://");
    let new = Client::connect_as(endpoints.split(','), &access).await.unwrap();
    let new = write_on(new.clone(), "new/", tls.clone());
    plain.store(true, Ordering::Relaxed);
    let (before, waited) = old.await.unwrap();
    restart(&mut cluster, &secure);
    tls.store(true, Ordering::Relaxed);
    let (after, longer) = new.await.unwrap();
    assert!(waited.max(longer) < Duration::from_secs(15), "{waited:?} {longer:?}");
    assert!(before > 10 && after > 10, "{before} {after}");
    for (prefix, count) in [("old/", before), ("new/", after)] {
        let found = cluster.ctl(&["--cacert", &ca, "get", prefix, "--prefix", "--keys-only"]).1;
        assert_eq!(found.split_whitespace().count(), count, "{prefix}");
    }
    let plain_url = format!("http://{}/health", cluster.client(0));
    assert!(
        !output(Path::new("curl"), &["-sfm", "5", &plain_url]).0,
        "no plaintext client is served"
    );
    let page = format!("https://{}/metrics", cluster.client(0));
    cluster.until("peers that speak TLS", || {
        let metrics = output(Path::new("curl"), &["-s", "--cacert", &ca, &page]).1;
        metrics
            .lines()
            .filter(|l| l.starts_with("synod_peer_connected{") && l.ends_with(" 1"))
            .count()
            == 2
    });
}

/// A worker with its own certificate runs jobs and serves their output over TLS. It also registers
/// service instances.
fn a_worker_prints_by_tls(dir: &Path, endpoints: &str, flags: &[&str]) {
    let ports = free_ports(2);
    let listen = format!("127.0.0.1:{}", ports[0]);
    let offer = format!("ports={0}-{0}", ports[1]);
    let mut worker = Command::new(synod())
        .current_dir(dir)
        .args(["worker", "--name", "w1", "--endpoints", endpoints, "--listen", &listen])
        .args(["--cacert", "ca.pem", "--cert", "worker.pem", "--key", "worker.key"])
        .args(["--job-offer", &offer])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let job = ["run", "--anyway", "--cores", "0.001", "--command", "echo", "hello"];
    let done = Command::new(synod()).current_dir(dir).arg("job").args(flags).args(job).output();
    let port = ports[1].to_string();
    let web = ["--command", "python3", "-m", "http.server", "--bind", "127.0.0.1"];
    let web = [&["web", "--cores", "0.001"], &web[..], &[&port]].concat();
    let served =
        Command::new(synod()).current_dir(dir).arg("deploy").args(flags).args(web).output();
    worker.kill().and_then(|()| worker.wait()).unwrap();
    let expectations = [(done, "hello\n"), (served, "web: 1 instance is healthy, at w1\n")];
    for (done, expectations) in expectations {
        let done = done.expect("the process is running");
        let printed = String::from_utf8_lossy(&done.stdout);
        assert_eq!(printed, expectations, "{}", String::from_utf8_lossy(&done.stderr));
    }
}

#[test]
fn cluster_file_secures_new_cluster() {
    let mut cluster = ThreeNodes::new();
    let file = cluster.path("cluster.pem").display().to_string();
    let run = |dir: &Path, args: &[&str]| {
        let done = Command::new(synod()).current_dir(dir).args(args).output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (done.status.success(), text(done.stdout), text(done.stderr))
    };
    let dir = cluster.dir.path().to_owned();
    assert!(run(&dir, &["cluster-file", &file]).0);
    assert!(!run(&dir, &["cluster-file", &file]).0, "it is not written over");
    for n in 0..3 {
        cluster.start(n, "http://", &["--cluster-file", &file]);
    }
    let endpoints = cluster.endpoints("");
    let flags = ["--cluster-file", &file, "--endpoints", &endpoints];
    let run_synod =
        |command: &str, args: &[&str]| run(&dir, &[&[command], &flags[..], args].concat());
    cluster.until("a leader", || run_synod("put", &["a", "1"]).0);
    assert_eq!(run_synod("get", &["a"]).1, "1\n");
    let jobs = ["server", "--jobs", "--data-dir", "none", "--cluster-file", &file];
    assert!(run(&dir, &jobs).2.contains("synod worker"), "jobs could read the file");

    for (user, hosts) in [("root", &[][..]), ("ann", &[]), ("worker", &["--hosts", "127.0.0.1"])] {
        let (ok, _, err) = run(&dir, &[&["certificate", user], &flags[..2], hosts].concat());
        assert!(ok, "{err}");
    }
    assert!(!run(&dir, &["certificate", "synod member", "--cluster-file", &file]).0);
    let path = |name: String| dir.join(name).display().to_string();
    let ca = path("ca.pem".into());
    let run_as = |user: &str, args: &[&str]| {
        let cert = path(format!("{user}.pem"));
        let key = path(format!("{user}.key"));
        cluster.ctl(&[&["--cacert", &ca, "--cert", &cert, "--key", &key], args].concat())
    };
    for args in [
        &["user", "add", "ann", "--no-password"][..],
        &["role", "add", "app"],
        &["role", "grant-permission", "app", "readwrite", "app/", "--prefix"],
        &["user", "grant-role", "ann", "app"],
        &["user", "add", "worker", "--no-password"],
        &["role", "add", "worker"],
        &["role", "grant-permission", "worker", "readwrite", "synod/job/", "--prefix"],
        &["role", "grant-permission", "worker", "readwrite", "synod/service/", "--prefix"],
        &["user", "grant-role", "worker", "worker"],
    ] {
        let (ok, _, err) = run_as("root", args);
        assert!(ok, "{args:?}: {err}");
    }
    assert_eq!(run_as("ann", &["put", "app/x", "1"]).1, "OK\n");
    assert!(run_as("ann", &["put", "a", "1"]).2.contains("permission denied"));
    assert!(cluster.ctl(&["--cacert", &ca, "get", "a"]).2.contains("user name is empty"));
    let logs = ["job", "logs", "any", "--endpoints", &endpoints, "--cacert", "ca.pem"];
    let logs = run(&dir, &[&logs[..], &["--cert", "ann.pem", "--key", "ann.key"]].concat()).2;
    assert!(logs.contains("permission denied"), "{logs}");
    a_worker_prints_by_tls(&dir, &endpoints, &flags);
    let log = std::fs::read_to_string(cluster.path("n0.log")).unwrap()
        + &std::fs::read_to_string(cluster.path("n1.log")).unwrap()
        + &std::fs::read_to_string(cluster.path("n2.log")).unwrap();
    for reported in ["method=\"UserGrantRole\" key=\"ann app\"", "event=\"refused\" user=\"ann\""] {
        assert!(log.contains(reported), "{reported}");
    }
    // A user certificate is not accepted as a peer certificate.
    let curl = |user: &str, url: &str| {
        let cert = path(format!("{user}.pem"));
        let key = path(format!("{user}.key"));
        output(
            Path::new("curl"),
            &["-sm", "5", "--cacert", &ca, "--cert", &cert, "--key", &key, url],
        )
    };
    curl("ann", &format!("https://{}/", cluster.peer(0)));
    let metrics = curl("root", &format!("https://{}/metrics", cluster.client(0))).1;
    let refused = "synod_tls_handshake_failures_total{shown_to=\"peers\",reason=\"not_allowed\"} 1";
    assert!(metrics.contains(refused), "{metrics}");
    let expires = "synod_certificate_expires_timestamp_seconds{shown_to=\"clients\"} ";
    assert!(metrics.contains(expires), "{metrics}");
    // A node that restarts alone serves its diagnosis without a quorum.
    for child in cluster.children.iter_mut().filter_map(Option::take).collect::<Vec<_>>().iter_mut()
    {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    cluster.start(0, "http://", &["--cluster-file", &file]);
    let page = format!("https://{}/synod/diagnosis", cluster.client(0));
    let tells = || {
        let cert = path("root.pem".into());
        let key = path("root.key".into());
        let flags = ["-sfm", "5", "--cacert", &ca, "--cert", &cert, "--key", &key];
        output(Path::new("curl"), &[&flags[..], &[&page]].concat()).0
    };
    cluster.until("a page without a quorum", tells);
}

#[test]
fn objects_replicate_over_tls() {
    let mut cluster = ThreeNodes::new();
    let dir = cluster.dir.path().to_owned();
    let ports = free_ports(3);
    let run = |args: &[&str]| {
        let mut command = Command::new(synod());
        command.current_dir(&dir).env("SYNOD_CLUSTER_FILE", "cluster.pem").args(args);
        let done = command.output().unwrap();
        let out = String::from_utf8_lossy(&done.stdout).into_owned();
        (done.status.success(), out, String::from_utf8_lossy(&done.stderr).into_owned())
    };
    assert!(run(&["cluster-file", "cluster.pem"]).0);
    assert!(run(&["certificate", "root"]).0);
    let file = cluster.path("cluster.pem").display().to_string();
    for (n, port) in ports.iter().enumerate() {
        let listen = format!("http://127.0.0.1:{port}");
        cluster.start(n, "http://", &["--cluster-file", &file, "--listen-s3-urls", &listen]);
    }
    let endpoints = cluster.endpoints("");
    let key = || run(&["object", "key", "--endpoints", &endpoints]);
    cluster.until("the key pair", || key().0);
    let pair = key().1;
    let pair: Vec<&str> =
        pair.split_whitespace().filter_map(|p| Some(p.split_once('=')?.1)).collect();
    let pair = pair.join(":");
    let ca = cluster.path("ca.pem").display().to_string();
    let s3_request = |n: usize, path: &str, args: &[&str]| {
        let url = format!("https://127.0.0.1:{}/{path}", ports[n]);
        let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &pair];
        // This curl version does not add the payload hash header itself.
        let reported = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        let curl_args = [&["-sfm", "20", "--cacert", &ca], &signed[..], &reported].concat();
        output(Path::new("curl"), &[&curl_args[..], args, &[&url]].concat())
    };
    let put = ["-X", "PUT", "--data-binary", "hello"];
    cluster.until("a bucket", || s3_request(0, "box", &["-X", "PUT"]).0);
    let explain = ["object", "explain", "box/a", "--endpoints", &endpoints];
    cluster.until("three whole copies", || {
        s3_request(0, "box/a", &put).0 && run(&explain).1.matches("whole\n").count() >= 3
    });
    for n in 0..3 {
        assert_eq!(s3_request(n, "box/a", &[]).1, "hello");
    }
    let plain_url = format!("http://127.0.0.1:{}/box/a", ports[0]);
    assert!(
        !output(Path::new("curl"), &["-sfm", "5", &plain_url]).0,
        "nothing is served in plaintext"
    );
}
