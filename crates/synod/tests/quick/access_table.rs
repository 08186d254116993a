//! Checks which callers may make which requests on every listener, for the three ways to secure a
//! node. The expected result is the human-readable `data/who.txt`; `SYNOD_REWRITE=1` regenerates
//! it.
//!
//! The requests have an empty or malformed body, so they have no effect. An error about the body
//! means that the caller passed the access check.

use crate::common::{etcdctl, free_ports, output};
use crate::http_access::PAGES;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The callers and their certificates. `stranger` has root's name from another CA; `ann` has no
/// permissions; `app` has every permission but is not root; `reader` has read-only access to the
/// same keys. `removed` and `recreated` present the certificates of deleted users, and a new user
/// `recreated` has the role of `app`.
const CALLERS: [&str; 8] =
    ["nobody", "stranger", "ann", "removed", "recreated", "reader", "app", "root"];

/// The key prefixes granted to `app`.
const RIGHTS: [&str; 2] = ["synod/api/", "synod/job/"];

struct Processes(Vec<Child>, tempfile::TempDir);

impl Drop for Processes {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.1.path().join("node.log")).unwrap_or_default();
            eprintln!("{log}");
        }
    }
}

impl Processes {
    fn synod(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
        command.current_dir(self.1.path()).args(args).stdin(Stdio::null());
        command
    }

    fn start(&mut self, name: &str, args: &[&str]) {
        let log = std::fs::File::create(self.1.path().join(name).with_extension("log"));
        let child = self.synod(args).stdout(Stdio::null()).stderr(log.unwrap()).spawn();
        self.0.push(child.unwrap());
    }

    fn done(&self, args: &[&str]) {
        let done = self.synod(args).output().unwrap();
        assert!(done.status.success(), "{args:?}: {}", String::from_utf8_lossy(&done.stderr));
    }

    fn path(&self, name: &str) -> String {
        self.1.path().join(name).display().to_string()
    }
}

/// Sends one caller's requests to one address, and returns whether each was allowed, or `None` if
/// the handshake failed.
fn send_probes(
    processes: &Processes,
    address: &str,
    caller: &str,
    probes: &[Probe],
) -> Option<Vec<bool>> {
    // curl would repeat a failed handshake for each probe.
    if probes.len() > 1 {
        send_probes(processes, address, caller, &probes[..1])?;
    }
    let mut config = String::new();
    let ca = processes.path("ca.pem");
    let cert = processes.path("root.pem");
    let key = processes.path("root.key");
    let identity_of = |name: &str| {
        (processes.path(&format!("{name}.pem")), processes.path(&format!("{name}.key")))
    };
    let identity = match caller {
        "nobody" => None,
        "root" => Some((cert, key)),
        name => Some(identity_of(name)),
    };
    for (n, probe) in probes.iter().enumerate() {
        let next = if n == 0 { "" } else { "next\n" };
        // This stream stays open until the client disconnects.
        let wait = if probe.path.ends_with("Health/Watch") { "0.3" } else { "20" };
        let _ = write!(
            config,
            "{next}silent\nmax-time = {wait}\ncacert = \"{ca}\"\nurl = \"{address}{}\"\n",
            probe.path
        );
        if let Some((cert, key)) = &identity {
            let _ = write!(config, "cert = \"{cert}\"\nkey = \"{key}\"\n");
        }
        config += match probe.how {
            RequestKind::Get => "",
            RequestKind::Post => "data = \"\"\n",
            RequestKind::Json => "data = \"{\"\n",
            RequestKind::Grpc => {
                "http2\nheader = \"content-type: application/grpc\"\nheader = \"te: trailers\"\nrequest = POST\n"
            }
        };
        config += "write-out = \"\\n@@%{http_code} %header{grpc-message} %{errormsg}\\n\"\n";
    }
    let file = processes.path("asked");
    std::fs::write(&file, config).unwrap();
    let done = Command::new("curl").args(["-K", &file]).output().expect("curl runs");
    let text = String::from_utf8_lossy(&done.stdout).into_owned();
    // Each response body is followed by its status line.
    let mut answers = Vec::new();
    let mut printed = String::new();
    for line in text.lines() {
        match line.strip_prefix("@@") {
            None => printed += line,
            Some(end) if end.starts_with("000") => {
                assert!(answers.is_empty(), "{caller}, {}: {end}", probes[answers.len()].path);
                return None;
            }
            Some(end) => {
                let combined = format!("{printed} {end}");
                let refused = [
                    "user name is empty",
                    "user%20name%20is%20empty",
                    "ermission denied",
                    "ermission%20denied",
                    "404 page",
                ];
                let code = end.split(' ').next().unwrap_or_default();
                answers.push(
                    !matches!(code, "401" | "403" | "404")
                        && !refused.iter().any(|reason| combined.contains(reason)),
                );
                printed.clear();
            }
        }
    }
    assert_eq!(answers.len(), probes.len(), "{text}");
    Some(answers)
}

#[derive(Clone, Copy)]
enum RequestKind {
    Get,
    Post,
    Json,
    Grpc,
}

struct Probe {
    how: RequestKind,
    path: String,
}

/// Returns every HTTP endpoint, every JSON gateway path, and every method in the `.proto` files.
fn everything() -> Vec<Probe> {
    let pages = PAGES.iter().map(|(method, path, _)| {
        let kind = if *method == "GET" { RequestKind::Get } else { RequestKind::Post };
        Probe { how: kind, path: (*path).to_owned() }
    });
    let json = synod_api_etcd::json_paths()
        .map(|path| Probe { how: RequestKind::Json, path: path.into() });
    let mut probes: Vec<Probe> = pages.chain(json).collect();
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../keyspace/api-proto/proto");
    for file in std::fs::read_dir(dir).expect("the directory is readable").flatten() {
        let text = std::fs::read_to_string(file.path()).unwrap();
        let mut package = "";
        let mut service = "";
        for line in text.lines() {
            let mut words = line.split([' ', '(', ';']).filter(|word| !word.is_empty());
            match (words.next(), words.next()) {
                (Some("package"), Some(name)) => package = name,
                (Some("service"), Some(name)) => service = name,
                (Some("rpc"), Some(name)) => {
                    probes.push(Probe {
                        how: RequestKind::Grpc,
                        path: format!("/{package}.{service}/{name}"),
                    });
                }
                _ => {}
            }
        }
    }
    assert!(probes.iter().filter(|probe| matches!(probe.how, RequestKind::Grpc)).count() > 80);
    probes
}

/// Formats the allowed paths, grouped by set of callers.
fn table(processes: &Processes, address: &str, probes: &[Probe]) -> String {
    let answers = CALLERS.map(|caller| (caller, send_probes(processes, address, caller, probes)));
    let of_caller = |name: &str| answers.iter().find(|(caller, _)| *caller == name)?.1.as_ref();
    // Where a certificate is optional, a deleted user's certificate is treated as anonymous.
    if let Some(anonymous) = of_caller("nobody") {
        assert_eq!(of_caller("removed"), Some(anonymous), "{address}");
    }
    assert_eq!(of_caller("recreated"), of_caller("removed"), "{address}");
    let mut shut = Vec::new();
    let mut by_callers: BTreeMap<Vec<&str>, Vec<String>> = BTreeMap::new();
    for (caller, let_in) in &answers {
        if let_in.is_none() {
            shut.push(*caller);
        }
    }
    for (n, probe) in probes.iter().enumerate() {
        let callers =
            answers.iter().filter(|(_, let_in)| let_in.as_ref().is_some_and(|results| results[n]));
        let path = probe.path.split('?').next().unwrap_or_default();
        let path = if matches!(probe.how, RequestKind::Post) {
            format!("POST {path}")
        } else {
            path.to_owned()
        };
        by_callers.entry(callers.map(|(caller, _)| *caller).collect()).or_default().push(path);
    }
    let mut text = String::new();
    if !shut.is_empty() {
        let _ = writeln!(text, "  no answer: {}", shut.join(", "));
    }
    if shut.len() == CALLERS.len() {
        return text;
    }
    for (callers, mut paths) in by_callers {
        paths.sort();
        paths.dedup();
        if callers.is_empty() && paths.len() > 20 {
            text += "  not served: all others\n";
            continue;
        }
        let allowed = if callers.is_empty() { "not served".into() } else { callers.join(", ") };
        let _ = write!(text, "  {allowed}:");
        let mut before = "";
        for path in &paths {
            let (temp_dir, name) = path.rsplit_once('/').unwrap();
            let _ = match temp_dir == before && !temp_dir.is_empty() {
                true => write!(text, " {name}"),
                false => write!(text, "\n    {temp_dir}/{name}"),
            };
            before = temp_dir;
        }
        text += "\n";
    }
    text
}

fn listens(address: &str) {
    let started = Instant::now();
    while std::net::TcpStream::connect(address).is_err() {
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "nothing is listening on {address}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Issues certificates from one CA for everyone but the stranger.
fn certify(processes: &Processes) {
    processes.done(&["cluster-file", "other.pem"]);
    processes.done(&["certificate", "root", "--cluster-file", "other.pem"]);
    for end in ["pem", "key"] {
        let [from, to] = ["root", "stranger"].map(|name| processes.path(&format!("{name}.{end}")));
        std::fs::rename(from, to).unwrap();
    }
    processes.done(&["cluster-file", "cluster.pem"]);
    for user in CALLERS.into_iter().skip(2) {
        processes.done(&[
            "certificate",
            user,
            "--cluster-file",
            "cluster.pem",
            "--hosts",
            "127.0.0.1",
        ]);
    }
}

/// Returns the flags for one of the three ways to secure a node, with every listener enabled.
fn flags(way: &str, url: impl Fn(usize) -> String) -> String {
    let client = url(0);
    let peer = url(1);
    let metrics = url(2);
    let always = format!(
        "--data-dir data --listen-client-urls {client} --listen-peer-urls {peer} \
         --listen-metrics-urls {metrics} --initial-cluster default={peer}"
    );
    let extra = format!("--listen-http-urls {} --listen-s3-urls {}", url(3), url(4));
    let cert_flags = "--cert-file root.pem --key-file root.key --trusted-ca-file ca.pem \
               --peer-cert-file root.pem --peer-key-file root.key --peer-trusted-ca-file ca.pem";
    match way {
        "cluster file" => format!("server {always} {extra} --cluster-file cluster.pem"),
        "own certificates" => format!("server {always} {extra} {cert_flags}"),
        _ => format!(
            "etcd {always} {cert_flags} --client-cert-auth --peer-client-cert-auth \
             --advertise-client-urls {client} --initial-advertise-peer-urls {peer}"
        ),
    }
}

/// Waits until the node responds, then creates the callers' users.
fn make_users(processes: &Processes, way: &str, url: &str) {
    let ca = processes.path("ca.pem");
    let cert = processes.path("root.pem");
    let key = processes.path("root.key");
    let connection_flags = ["--endpoints", url, "--cacert", &ca, "--cert", &cert, "--key", &key];
    let run = |args: &[&str]| output(&etcdctl(), &[&connection_flags[..], args].concat());
    let started = Instant::now();
    while !run(&["put", "a", "b"]).0 {
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{:?}", run(&["get", "a"]));
        std::thread::sleep(Duration::from_millis(50));
    }
    // With a cluster file, root already exists.
    let root = ["user add root --no-password", "user grant-role root root"];
    let root = root.iter().filter(|_| way != "cluster file").map(|step| (*step).to_owned());
    let users = ["ann", "app", "reader", "removed", "recreated"];
    let users = users.map(|user| format!("user add {user} --no-password"));
    let mut steps: Vec<String> = root.chain(users).collect();
    for (role, right) in [("app", "readwrite"), ("reader", "read")] {
        steps.push(format!("role add {role}"));
        steps.extend(
            RIGHTS.map(|keys| format!("role grant-permission {role} {right} {keys} --prefix")),
        );
        steps.push(format!("user grant-role {role} {role}"));
    }
    steps.extend(
        [
            "user delete removed",
            "user delete recreated",
            "user add recreated --no-password",
            "user grant-role recreated app",
        ]
        .map(String::from),
    );
    steps.extend((way != "cluster file").then(|| "auth enable".to_owned()));
    for step in steps {
        let (ok, _, err) = run(&step.split(' ').collect::<Vec<_>>());
        assert!(ok, "{step}: {err}");
    }
}

/// Returns the access table for every listener of a node secured in the given way.
fn access_table_for(way: &str, probes: &[Probe]) -> String {
    let mut processes = Processes(Vec::new(), tempfile::tempdir().unwrap());
    let ports = free_ports(9);
    let url = |n: usize| format!("https://127.0.0.1:{}", ports[n]);
    let address = |n: usize| format!("127.0.0.1:{}", ports[n]);
    certify(&processes);
    processes.start("node", &flags(way, url).split_whitespace().collect::<Vec<_>>());
    make_users(&processes, way, &url(0));
    let at = address(5);
    let pages = address(6);
    let client_flags =
        format!("--endpoints {} --cacert ca.pem --cert root.pem --key root.key", address(0));
    let proxy = format!(
        "proxy --listen {at} --pages {pages} --dns {} --tls-cert root.pem --tls-key root.key {client_flags}",
        address(7)
    );
    processes.start("proxy", &proxy.split(' ').collect::<Vec<_>>());
    // Workers do not use a cluster file.
    let worker = (way != "cluster file").then(|| address(8));
    if let Some(at) = &worker {
        let worker = format!("worker --name w --listen {at} {client_flags}");
        processes.start("worker", &worker.split(' ').collect::<Vec<_>>());
    }
    let get = |paths: &[&str]| -> Vec<Probe> {
        paths.iter().map(|path| Probe { how: RequestKind::Get, path: (*path).into() }).collect()
    };
    let mut text = String::new();
    let mut append = |kind: &str, reported: String| {
        let _ = write!(text, "\n{way}, {kind}\n{reported}");
    };
    let of_clients = table(&processes, &url(0), probes);
    append("listen-client-urls", of_clients.clone());
    if way != "etcd" {
        let user_table = table(&processes, &url(3), probes);
        let is_same = user_table == of_clients;
        append(
            "listen-http-urls",
            if is_same { "  as listen-client-urls\n".into() } else { user_table },
        );
        let objects = get(&["/", "/bucket/key"]);
        append("listen-s3-urls, without a signature", table(&processes, &url(4), &objects));
    }
    append("listen-metrics-urls", table(&processes, &url(2), probes));
    append("listen-peer-urls", table(&processes, &url(1), &probes[..1]));
    listens(&pages);
    append(
        "synod proxy --listen",
        table(&processes, &format!("https://{at}"), &get(&["/", "/web/x"])),
    );
    let page_probes = get(&["/", "/metrics", "/v1/catalog/services"]);
    append("synod proxy --pages", table(&processes, &format!("http://{pages}"), &page_probes));
    if let Some(worker) = worker {
        listens(&worker);
        let worker_probes = get(&["/", "/synod/job/output?task=a.0.1", "/metrics"]);
        append(
            "synod worker --listen, without its key",
            table(&processes, &format!("https://{worker}"), &worker_probes),
        );
    }
    text
}

#[test]
fn access_on_every_listener_matches_golden_file() {
    let probes = everything();
    let setups = ["cluster file", "own certificates", "etcd"];
    let text: String = std::thread::scope(|scope| {
        let threads = setups.map(|way| scope.spawn(|| access_table_for(way, &probes)));
        threads.into_iter().map(|thread| thread.join().expect("the task does not panic")).collect()
    });
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/quick/data/who.txt");
    if std::env::var_os("SYNOD_REWRITE").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let page = std::fs::read_to_string(&path).unwrap_or_default();
    let first_difference = text.lines().zip(page.lines()).find(|(actual, page)| actual != page);
    assert!(
        text == page,
        "run again with SYNOD_REWRITE=1 and read the difference: {first_difference:?}"
    );
}
