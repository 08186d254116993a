//! Rolling restarts and upgrades under load, as `docs/guides/upgrade.md` describes them.

mod versions;

use crate::common;
use crate::common::synod_binary;
use crate::deploy::{SetOnDrop, WEB, load};

use common::http::try_http;
use common::shell::{foreground_command, text};
use common::{Cluster, free_ports, output, peers};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use synod_testkit::{Process, skip, wait_until};

/// The variables with the binaries of the previous version, and of the one before it.
const PREVIOUS: &str = "SYNOD_PREVIOUS";
const OLDER: &str = "SYNOD_OLDER";

/// The `rolling.py` client workload, running against a cluster.
struct Clients(Child, BufReader<std::process::ChildStdout>);

impl Clients {
    fn start(cluster: &Cluster) -> Clients {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/common/rolling.py");
        let nodes = (0..cluster.nodes.len()).map(|i| cluster.endpoint(i));
        let mut child = Command::new(peers().join("py/bin/python"))
            .arg(script)
            .args(nodes)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut printed = BufReader::new(child.stdout.take().expect("the output is piped"));
        let mut line = String::new();
        printed.read_line(&mut line).unwrap();
        assert_eq!(line, "running\n");
        Clients(child, printed)
    }

    fn finish(mut self) -> serde_json::Value {
        drop(self.0.stdin.take());
        let mut line = String::new();
        self.1.read_line(&mut line).unwrap();
        self.0.wait().unwrap();
        serde_json::from_str(&line).unwrap_or_else(|e| panic!("{e}: {line:?}"))
    }
}

/// Waits until the node has applied more of the clients' writes.
fn wait_for_writes(cluster: &Cluster, node: usize) {
    let revision = || cluster.status(node).and_then(|s| s.header).map_or(0, |h| h.revision);
    let target = revision() + 300;
    wait_until("more writes", || revision() >= target);
}

/// Restarts each node with the current binary, the leader last, and checks what the clients saw.
fn replace_all(cluster: &mut Cluster) {
    let clients = Clients::start(cluster);
    let leader = cluster.leader();
    wait_for_writes(cluster, leader);
    let others = (0..cluster.nodes.len()).filter(|i| *i != leader);
    for i in others.chain([leader]).collect::<Vec<_>>() {
        cluster.signal(i, "-TERM");
        assert!(cluster.wait_end(i, Duration::from_secs(15)), "{}", cluster.log(i));
        cluster.program = None;
        cluster.spawn(i);
        wait_until("the node to be ready", || {
            output(
                Path::new(synod_binary()),
                &["status", "--ready", "--endpoints", &cluster.endpoint(i)],
            )
            .0
        });
        // Longer than the clients' reconnect backoff, so they use the node before the next one stops.
        std::thread::sleep(Duration::from_secs(1));
        wait_for_writes(cluster, i);
    }
    let seen = clients.finish();
    println!("{seen}");
    assert!(seen["acknowledged"].as_u64() > Some(1_000), "{seen}");
    assert_eq!((&seen["lost"], &seen["unseen"]), (&0.into(), &0.into()), "{seen}");
    assert_eq!(seen["lease_kept"], true, "{seen}");
    assert_eq!(seen["failed"], serde_json::json!([]), "{seen}");
    assert_eq!(seen["failed_again"], serde_json::json!([]), "{seen}");
}

#[test]
fn rolling_restart_fails_no_requests() {
    let mut cluster = Cluster::start(3);
    replace_all(&mut cluster);
    let logs: String = (0..3).map(|i| cluster.log(i)).collect();
    let mut incidents: Vec<&str> =
        logs.lines().filter(|l| l.contains("an incident began")).collect();
    // The clients write as fast as they can, which does overload a small machine.
    incidents.retain(|line| !line.contains("overload") && !line.contains("short of CPU"));
    assert_eq!(incidents, [""; 0]);
}

/// Replaces the installed binary as a package manager does, without touching running processes.
fn install(binary: &Path, installed: &Path) {
    let staged = installed.with_extension("new");
    std::fs::copy(binary, &staged).unwrap();
    std::fs::rename(staged, installed).unwrap();
}

/// Returns the path of an earlier release's binary.
fn release(variable: &str) -> String {
    let Ok(path) = std::env::var(variable) else {
        skip(format!("needs a release in {variable} (cargo xtask builds it)"));
    };
    path
}

/// Voters, worker, balancer and service all start on the previous version.
#[test]
fn rolling_upgrade_from_the_previous_version_loses_no_writes_or_requests() {
    let previous = PathBuf::from(release(PREVIOUS));
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.program = Some(previous.clone());
    cluster.start_all();
    let endpoints = cluster.endpoints();
    let installed = cluster.dir().join("synod");
    install(&previous, &installed);
    let synod = |args: &[&str]| {
        let mut command = foreground_command(installed.to_str().unwrap());
        command.env("SYNOD_ENDPOINTS", &endpoints).args(args).stdin(Stdio::null());
        command
    };
    let succeed = |args: &[&str]| {
        let done = synod(args).output().expect("synod runs");
        assert!(done.status.success(), "{args:?}: {}", text(&done.stderr));
        text(&done.stdout)
    };
    let deploy = |version| {
        let options = ["deploy", "web", "--count", "2", "--cores", "0.1", "--check-path", "/up"];
        succeed(&[&options[..], &["--command", "python3", "-c", WEB, version]].concat())
    };

    let mut ports = free_ports(10);
    ports.sort_unstable();
    let [listen, front, pages, dns] = [0, 1, 2, 3].map(|i| format!("127.0.0.1:{}", ports[i]));
    let offer = format!("ports={}-{}", ports[4], ports[9]);
    let data = cluster.dir().join("worker");
    let log = cluster.dir().join("worker.log");
    let mut worker = synod(&["worker", "--name", "w", "--listen", &listen, "--job-offer", &offer]);
    worker.arg("--data-dir").arg(data).stderr(std::fs::File::create(&log).unwrap());
    let worker = Process::spawn(&mut worker);
    let _proxy = Process::spawn(&mut synod(&[
        "proxy", "--listen", &front, "--pages", &pages, "--dns", &dns,
    ]));
    wait_until("the worker", || succeed(&["job", "nodes"]).starts_with("w "));
    deploy("v1");
    // Each response has the version and the process ID.
    let instances = || {
        let get =
            |_| try_http(&front, "GET", "/web/", "", b"").ok().filter(|response| response.0 == 200);
        (0..8).filter_map(get).map(|(_, body)| body).collect::<BTreeSet<String>>()
    };
    wait_until("both instances", || instances().len() == 2);
    let before = instances();

    let stop = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    let failed: Vec<String> = std::thread::scope(|scope| {
        let stops = SetOnDrop(&stop);
        let clients = [(); 3].map(|()| scope.spawn(|| load(&front, "/web/", &stop, &answered)));
        replace_all(&mut cluster);

        install(Path::new(synod_binary()), &installed);
        worker.signal("USR2");
        let adopted = || std::fs::read_to_string(&log).unwrap().matches("continues on w").count();
        wait_until("the new worker to adopt both instances", || adopted() == 2);
        let running = std::fs::read_link(format!("/proc/{}/exe", worker.0.id()));
        assert_eq!(running.unwrap(), installed, "it runs the deleted binary");
        wait_until("the same two processes", || instances() == before);

        // The new scheduler and worker update what the previous release deployed.
        deploy("v2");
        wait_until("the new version", || {
            instances().iter().filter(|i| i.starts_with("v2 ")).count() == 2
        });
        drop(stops);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    println!("the service answered {answered:?} requests");
    assert_eq!(failed, Vec::<String>::new(), "of {answered:?}");
    assert!(answered.load(SeqCst) > 100, "{answered:?}");
    succeed(&["job", "stop", "web"]);
}
