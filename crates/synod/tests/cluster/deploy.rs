//! Services on real nodes: rolling updates under load, crashes, and bad versions.

use crate::common;

use common::http::try_http;
use common::shell::{run, synod, text, until};
use common::{Cluster, free_ports};
use std::collections::BTreeSet;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use synod_testkit::{Process, wait_for};

/// A web server that responds after a short delay with its version, node and PID. It exits
/// immediately on SIGTERM, without draining. Version `broken` passes only its health checks, and
/// `serial` handles one request at a time.
pub const WEB: &str = "
import contextlib, http.server, os, sys, threading, time
turn = threading.Lock() if sys.argv[1] == 'serial' else contextlib.nullcontext()
class Web(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        self.rfile.read(int(self.headers.get('Content-Length') or 0))
        with contextlib.nullcontext() if self.path == '/up' else turn:
            time.sleep(1.5 if 'slow' in self.path else 0.05)
        said = ' '.join([sys.argv[1], os.environ['SYNOD_NODE'], str(os.getpid())]).encode()
        self.send_response(500 if sys.argv[1] == 'broken' and self.path != '/up' else 200)
        self.send_header('Content-Length', str(len(said)))
        self.end_headers()
        self.wfile.write(said)
    do_POST = do_GET
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), Web).serve_forever()";

fn deploy(endpoints: &str, version: &str, extra_args: &[&str]) -> Output {
    let command = ["--command", "python3", "-c", WEB, version];
    run(endpoints, &[&["deploy", "web", "--check-path", "/up"], extra_args, &command].concat())
}

fn assert_success(output: &Output) -> String {
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert!(output.status.success(), "{out}{err}");
    out
}

/// Sends alternating GETs and POSTs at a steady rate until stopped. Counts successes and returns
/// the failures.
pub fn load(front: &str, path: &str, stop: &AtomicBool, answered: &AtomicUsize) -> Vec<String> {
    let mut lost = Vec::new();
    for method in ["GET", "POST"].into_iter().cycle() {
        if stop.load(SeqCst) {
            break;
        }
        match try_http(front, method, path, "", b"abc") {
            Ok((200, _)) => drop(answered.fetch_add(1, SeqCst)),
            other => lost.push(format!("{method}: {other:?}")),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    lost
}

/// Starts three nodes that run jobs, and a load balancer.
fn start_with_proxy() -> (Cluster, String, Process) {
    served_by(3)
}

pub fn served_by(nodes: usize) -> (Cluster, String, Process) {
    let mut ports = free_ports(15);
    let proxy_address = format!("127.0.0.1:{}", ports.remove(0));
    let pages = format!("127.0.0.1:{}", ports.remove(0));
    let dns = format!("127.0.0.1:{}", ports.remove(0));
    let first = ports.iter().min().unwrap();
    let last = ports.iter().max().unwrap();
    let offer = format!("ports={first}-{last}");
    let cluster = Cluster::with_settings(nodes, &["--jobs", "--job-offer", &offer]);
    let endpoints = cluster.endpoints();
    let mut proxy =
        synod(&endpoints, &["proxy", "--listen", &proxy_address, "--pages", &pages, "--dns", &dns]);
    let proxy = proxy.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Process);
    until("all nodes", || {
        text(&run(&endpoints, &["job", "nodes"]).stdout).matches("arch=").count() == nodes
    });
    (cluster, proxy_address, proxy.unwrap())
}

#[test]
fn rolling_update_under_load_drops_no_requests() {
    let (mut cluster, front, _proxy) = start_with_proxy();
    let endpoints = cluster.endpoints();
    let printed = assert_success(&deploy(&endpoints, "v1", &["--count", "3"]));
    assert_eq!(printed, "web: 3 instances are healthy, at n0, n1, n2\n");
    let get =
        || try_http(&front, "GET", "/web/", "", b"").map_or(String::new(), |response| response.1);
    // Collects the responses of all instances, without their PIDs.
    let seen = || -> BTreeSet<String> {
        let nodes = (0..6).map(|_| get());
        nodes.map(|printed| printed.rsplit_once(' ').unwrap_or_default().0.to_owned()).collect()
    };
    let all_serve = |version: &str| {
        let expected: BTreeSet<String> = (0..3).map(|node| format!("{version} n{node}")).collect();
        let mut last = BTreeSet::new();
        until(&format!("{version} on each node"), || {
            let before = std::mem::replace(&mut last, seen());
            if before != last {
                let status = text(&run(&endpoints, &["job", "status", "web"]).stdout);
                eprintln!("waiting for {version}: {last:?}\n{status}");
            }
            last == expected
        });
    };
    all_serve("v1");

    let stop = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let clients: Vec<_> =
            (0..6).map(|_| scope.spawn(|| load(&front, "/web/", &stop, &answered))).collect();
        // Slow requests must not be dropped either.
        let slow = scope.spawn(|| load(&front, "/web/slow", &stop, &answered));
        let updated = deploy(&endpoints, "v2", &[]);
        // A bad version fails with a reason, and the old instances keep running.
        let failing_args =
            ["deploy", "web", "--command", "sh", "-c", "echo no database >&2; exit 7"];
        let failed_deploy = run(&endpoints, &failing_args);
        stop.store(true, SeqCst);
        let lost: Vec<String> =
            clients.into_iter().chain([slow]).flat_map(|c| c.join().unwrap()).collect();
        assert_success(&updated);
        let error = text(&failed_deploy.stderr);
        assert_eq!(failed_deploy.status.code(), Some(1), "{error}");
        assert!(
            error.contains("failed with exit code 7") && error.contains("no database"),
            "{error}"
        );
        assert!(error.contains("web keeps running release 2"), "{error}");
        assert_eq!(lost, Vec::<String>::new(), "of {}", answered.load(SeqCst));
        assert!(answered.load(SeqCst) > 200, "{answered:?}");
    });
    all_serve("v2");

    // A killed instance is restarted.
    let killed = get();
    let pid = killed.rsplit(' ').next().unwrap().to_owned();
    let kill = std::process::Command::new("kill").args(["-KILL", &pid]).status();
    assert!(kill.is_ok_and(|status| status.success()), "{killed}");
    until("it to end", || {
        text(&run(&endpoints, &["job", "status", "web"]).stdout).contains("by signal 9")
    });
    all_serve("v2");

    assert_success(&run(&endpoints, &["job", "revert", "web"]));
    all_serve("v1");
    assert_success(&run(&endpoints, &["job", "revert", "web"]));
    all_serve("v2");

    assert_eq!(
        assert_success(&run(&endpoints, &["job", "scale", "web", "1"])),
        "web: 1 instance is healthy, at n0\n"
    );
    let started = get();
    assert_success(&run(&endpoints, &["job", "restart", "web"]));
    until("another process", || get() != started && get().starts_with("v2 "));
    assert_success(&run(&endpoints, &["job", "stop", "web"]));
    let left = text(&run(&endpoints, &["service", "list", "web"]).stdout);
    assert!(!left.contains("web/") && !left.contains('@'), "{left}");
    for i in 0..cluster.nodes.len() {
        cluster.signal(i, "-TERM");
    }
    for i in 0..cluster.nodes.len() {
        assert!(cluster.wait_end(i, Duration::from_secs(15)), "n{i} does not end");
    }
}

/// Nothing is written to the store while its health check keeps failing.
#[test]
fn unhealthy_service_is_diagnosed_among_unschedulable_jobs() {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let endpoints = cluster.endpoints();
    let run_ok =
        |line: &str| assert_success(&run(&endpoints, &line.split(' ').collect::<Vec<_>>()));
    until("its offer", || run_ok("job nodes").contains("n0"));
    for i in 0..25 {
        run_ok(&format!("job run --name a{i} --gpus 9 --anyway --detach --command true"));
    }
    run_ok("deploy mute --detach --cores 0.05 --command sleep 900");
    until("the sum", || run_ok("explain").contains("25 tasks wait for resources that no node has"));
    let page = |find: &str| {
        try_http(&endpoints, "GET", &format!("/synod/jobs?find={find}"), "", b"").unwrap().1
    };
    assert!(!page("a0").contains(r#""why":"""#), "the oldest has its reason, too");
    until("its check", || page("mute").contains(r#""unwell":1"#));
    // The diagnosis gives a service 30 s to start.
    wait_for("the verdict", Duration::from_secs(60), || {
        std::thread::sleep(Duration::from_millis(500));
        let verdict = run_ok("explain");
        if verdict.starts_with("The service mute has no") { Ok(()) } else { Err(verdict) }
    });
    run_ok("job stop mute");
}

#[test]
fn earlier_runs_keep_their_logs_and_version() {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let at = cluster.endpoints();
    let once = cluster.dir().join("once");
    let script = format!(
        "if mkdir {} 2>&-; then echo begins; echo no database >&2; exit 3; fi; exec python3 -c \"$0\" $1",
        once.display()
    );
    until("its offer", || text(&run(&at, &["job", "nodes"]).stdout).contains("n0"));
    for version in ["v1", "v2"] {
        assert_success(&run(
            &at,
            &["deploy", "web", "--command", "sh", "-c", &script, WEB, version],
        ));
    }
    let earlier = run(&at, &["job", "logs", "web", "--earlier"]);
    assert_eq!(assert_success(&earlier), "begins\nno database\n");
    let failed = "earlier run on n0, release 1: failed with exit code 3";
    assert!(text(&earlier.stderr).contains(&format!("web/0 {failed}")), "{earlier:?}");
    let printed = assert_success(&run(&at, &["explain", "job", "web"]));
    assert!(printed.contains(failed), "{printed}");
    let mut extra = printed.lines().filter(|line| line.starts_with("  task 1"));
    assert!(extra.all(|line| line.contains("extra instance during the update")), "{printed}");
    assert!(
        text(&run(&at, &["explain", "job"]).stderr)
            .contains(&format!("`synod job list --endpoints {at}` shows the names"))
    );
}

#[test]
fn release_that_crashes_after_a_while_is_rolled_back_unless_it_has_data() {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let at = cluster.endpoints();
    until("its offer", || text(&run(&at, &["job", "nodes"]).stdout).contains("n0"));
    // With a volume, the old instance stops first, and no canary is on trial.
    for (name, flags, outcome) in [
        ("worker", &[][..], "worker keeps running release 1"),
        ("db", &["--volume", "data"][..], "db stays on the new release"),
    ] {
        let deploy = |script: &str| {
            let args = [&["deploy", name, "--no-port"], flags, &["--command", "sh", "-c", script]];
            let mut command = crate::common::shell::synod(&at, &args.concat());
            command.env_remove("SYNOD_MIN_HEALTHY_TIME").output().unwrap()
        };
        assert_success(&deploy("sleep 600"));
        let update = deploy("sleep 3; exit 1");
        let error = text(&update.stderr);
        assert!(!update.status.success() && error.contains(outcome), "{update:?}");
    }
}

/// The job file defines routing and scaling limits. The service scales up under load, and draining
/// a node drops no requests.
#[test]
fn job_file_service_autoscales_and_survives_node_drain() {
    let (cluster, front, _proxy) = start_with_proxy();
    let endpoints = cluster.endpoints();
    let dir = cluster.nodes[0].dir.parent().unwrap().to_owned();
    let program = dir.join("web.py");
    let file = dir.join("shop.hcl");
    std::fs::write(&program, WEB).unwrap();
    let job = format!(
        r#"
job "shop" {{
  group "web" {{
    network {{
      port "http" {{ }}
    }}
    service {{
      host = "x"
      check {{ path = "/up" }}
    }}
    scaling {{
      min      = 2
      max      = 4
      requests = 1
    }}
    task "web" {{
      config {{
        command = "sh"
        args    = ["-c", "exec python3 {} $GREETING"]
      }}
      files {{ GREETING = "shop/greeting" }}
    }}
  }}
}}
"#,
        program.display()
    );
    std::fs::write(&file, job).unwrap();
    let file = file.display().to_string();
    let greeting = ["file", "set", "shop/greeting", "hello", "--parents"];
    assert_success(&run(&endpoints, &greeting));
    let printed = assert_success(&run(&endpoints, &["deploy", &file]));
    assert!(printed.starts_with("shop: 2 instances are healthy"), "{printed}");
    let get = || {
        // The test client always sends the host name that the job file routes.
        try_http(&front, "GET", "/", "", b"").map_or(String::new(), |response| response.1)
    };
    until("an answer", || get().starts_with("hello n"));

    let stop = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let clients: Vec<_> =
            (0..12).map(|_| scope.spawn(|| load(&front, "/shop/", &stop, &answered))).collect();
        let running = || {
            let listing = text(&run(&endpoints, &["job", "status", "shop"]).stdout);
            listing.lines().filter(|line| line.contains(" running on ")).count()
        };
        until("it grows", || running() == 4);
        let empty = run(&endpoints, &["job", "drain", "n1"]);
        let status = text(&run(&endpoints, &["job", "status", "shop"]).stdout);
        stop.store(true, SeqCst);
        let lost: Vec<String> =
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect();
        assert!(assert_success(&empty).starts_with("n1 is drained"), "{empty:?}");
        assert!(!status.contains(" on n1 for") && status.contains("2 to 4 instances"), "{status}");
        assert_eq!(lost, Vec::<String>::new(), "of {}", answered.load(SeqCst));
    });
    // Redeploying keeps the current instance count.
    let redeployed = assert_success(&run(&endpoints, &["deploy", &file]));
    assert!(redeployed.starts_with("shop: 4 instances"), "{redeployed}");
    assert_success(&run(&endpoints, &["job", "drain", "n1", "--off"]));
    let unknown = run(&endpoints, &["job", "drain", "n7"]);
    assert!(text(&unknown.stderr).contains("machine list"), "{unknown:?}");
}

/// Health checks detect neither errors nor latency; the load balancer measures both.
#[test]
fn errors_trigger_rollback_and_latency_triggers_scaling() {
    let (cluster, front, _proxy) = start_with_proxy();
    let endpoints = cluster.endpoints();
    assert_success(&deploy(&endpoints, "serial", &[]));
    let get =
        || try_http(&front, "GET", "/web/", "", b"").map_or(String::new(), |response| response.1);
    until("an answer", || get().starts_with("serial "));
    let before = get();
    let explained = || assert_success(&run(&endpoints, &["explain", "job", "web"]));

    let stop = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let _stops = SetOnDrop(&stop);
        (0..6).for_each(|_| drop(scope.spawn(|| load(&front, "/web/", &stop, &answered))));
        let broken = deploy(&endpoints, "broken", &[]);
        let error = text(&broken.stderr);
        assert_eq!(broken.status.code(), Some(1), "{error}");
        assert!(
            error.contains("requests to the new instances failed, compared with 0 of"),
            "{error}"
        );
        let reported = explained();
        assert!(reported.contains("  release 1\n  release 2 failed"), "{reported}");
        until("the same process", || (0..4).all(|_| get() == before));

        let sized = ["deploy", "web", "--count", "1..2", "--latency", "100ms"];
        assert_success(&run(&endpoints, &sized));
        until("its latency", || explained().contains("target p95 latency 100 ms: now"));
        let logs = || (0..3).map(|node| cluster.log(node)).collect::<String>();
        until("it grows", || logs().contains("from 1 to 2 instances: its latency is"));
        until("the second instance", || get() != before && get().starts_with("serial "));
    });
}

/// Stops the load on drop, even if the test fails.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

fn signal(pid: impl ToString, signal: &str) {
    let sent = std::process::Command::new("kill").args([signal, &pid.to_string()]).status();
    assert!(sent.is_ok_and(|status| status.success()));
}

fn runs(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    !pid.is_empty() && !stat.is_empty() && !stat.contains(") Z ")
}

/// Returns the PID that serves a service, or an empty string if there is none.
fn process_of(front: &str, service: &str) -> String {
    match try_http(front, "GET", &format!("/{service}/"), "", b"") {
        Ok((200, printed)) => printed.rsplit(' ').next().unwrap_or_default().to_owned(),
        _ => String::new(),
    }
}

/// Waits until a process other than the given one serves the service.
fn next_process(front: &str, service: &str, than: &str) -> String {
    let found = std::cell::RefCell::new(String::new());
    until(service, || {
        found.replace(process_of(front, service));
        runs(&found.borrow()) && *found.borrow() != than
    });
    found.into_inner()
}

/// The only node is stopped, and later killed. The load balancer keeps its routing table, and the
/// service stays up.
#[test]
fn service_keeps_running_while_its_node_restarts() {
    let (mut cluster, front, _proxy) = served_by(1);
    let endpoints = cluster.endpoints();
    assert_success(&deploy(&endpoints, "v1", &[]));
    // Each run locks a file, or creates a marker if another run holds the lock.
    let lock = cluster.dir().join("lock");
    let twice = cluster.dir().join("twice");
    let script = "flock -n 9 || touch \"$1\"; exec python3 -c \"$2\" v1";
    let script = format!("exec 9>\"$0\"; {script}");
    let files = [&lock, &twice].map(|file| file.to_str().unwrap());
    let deploy_args = ["deploy", "alone", "--once", "--command", "sh", "-c", &script];
    assert_success(&run(&endpoints, &[&deploy_args[..], &files, &[WEB]].concat()));
    let web = next_process(&front, "web", "");
    let mut script = next_process(&front, "alone", "");

    let stop = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let stops = SetOnDrop(&stop);
        let client = scope.spawn(|| load(&front, "/web/", &stop, &answered));
        for (round, signal) in ["-TERM", "-KILL"].into_iter().enumerate() {
            cluster.signal(0, signal);
            assert!(cluster.wait_end(0, Duration::from_secs(15)), "it does not end");
            // Without a node, nothing renews the at-most-once task's permission to run.
            until("the single-instance service to stop", || !runs(&script));
            cluster.spawn(0);
            cluster.wait_node(0);
            script = next_process(&front, "alone", &script);
            assert_eq!(cluster.log(0).matches("web/0 continues on n0").count(), round + 1);
        }
        // Longer than the TTL of any session.
        std::thread::sleep(Duration::from_secs(8));
        drop(stops);
        assert_eq!(client.join().unwrap(), Vec::<String>::new(), "of {answered:?}");
    });
    assert_eq!(process_of(&front, "web"), web);
    assert!(!twice.exists(), "two ran at once");

    // An exit during the node's downtime is reported after the restart.
    cluster.kill(0);
    signal(&web, "-USR1");
    until("it to end", || !runs(&web));
    cluster.spawn(0);
    cluster.wait_node(0);
    let web = next_process(&front, "web", &web);
    let status = assert_success(&run(&endpoints, &["job", "status", "web"]));
    assert!(status.contains("ended by signal 10") && !status.contains("lost"), "{status}");

    cluster.signal(0, "-INT");
    assert!(cluster.wait_end(0, Duration::from_secs(15)), "it does not end");
    assert!(!runs(&web), "an interrupt ends all");
}

/// Two of three nodes are paused for longer than any session's TTL.
#[test]
fn quorum_loss_stops_only_at_most_once_services() {
    let (cluster, front, _proxy) = start_with_proxy();
    let endpoints = cluster.endpoints();
    assert_success(&deploy(&endpoints, "v1", &["--count", "3"]));
    assert_success(&run(
        &endpoints,
        &["deploy", "alone", "--once", "--command", "python3", "-c", WEB, "v1"],
    ));
    let of_alone = next_process(&front, "alone", "");
    let get =
        || try_http(&front, "GET", "/web/", "", b"").map_or(String::new(), |response| response.1);
    let seen = || -> BTreeSet<String> { (0..9).map(|_| get()).collect() };
    until("all three", || seen().len() == 3);
    let before = seen();

    let stop = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let clients: Vec<_> =
            (0..4).map(|_| scope.spawn(|| load(&front, "/web/", &stop, &answered))).collect();
        [1, 2].iter().for_each(|node| cluster.signal(*node, "-STOP"));
        std::thread::sleep(Duration::from_secs(12));
        let runs_on = runs(&of_alone);
        [1, 2].iter().for_each(|node| cluster.signal(*node, "-CONT"));
        // Longer than the cluster keeps anything that sends no heartbeats.
        std::thread::sleep(Duration::from_secs(8));
        stop.store(true, SeqCst);
        let lost: Vec<String> =
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect();
        assert!(!runs_on, "it kept running without a quorum");
        assert_eq!(lost, Vec::<String>::new(), "of {}", answered.load(SeqCst));
    });
    // The same processes are still serving.
    until("all three", || seen().len() == 3);
    assert_eq!(seen(), before);
    next_process(&front, "alone", &of_alone);
}

/// A worker re-executes the installed binary, or is killed and restarted. Its tasks are unaffected
/// unless the worker is down for too long.
#[test]
fn tasks_survive_worker_upgrade_and_restart() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let mut ports = free_ports(6);
    ports.sort_unstable();
    let [ingress, listen, dns, pages] = [0, 1, 2, 3].map(|i| format!("127.0.0.1:{}", ports[i]));
    let offer = format!("ports={}-{}", ports[4], ports[5]);
    let dir = cluster.dir().join("worker");
    std::fs::create_dir_all(&dir).unwrap();
    let log = dir.join("log");
    let worker =
        ["worker", "--name", "w", "--listen", &listen, "--job-offer", &offer, "--data-dir"];
    let start = || {
        let log = std::fs::File::options().create(true).append(true).open(&log).unwrap();
        let mut worker = synod(&endpoints, &worker);
        Process::spawn(worker.arg(&dir).stdout(Stdio::null()).stderr(log))
    };
    let reported = || std::fs::read_to_string(&log).unwrap_or_default();
    let mut worker = start();
    let mut proxy =
        synod(&endpoints, &["proxy", "--listen", &ingress, "--pages", &pages, "--dns", &dns]);
    let _proxy = proxy.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Process);
    until("the worker", || text(&run(&endpoints, &["job", "nodes"]).stdout).starts_with("w "));
    assert_success(&deploy(&endpoints, "v1", &[]));
    let get = || try_http(&ingress, "GET", "/web/", "", b"").map_or(String::new(), |reply| reply.1);
    until("an answer", || get().starts_with("v1 w "));
    let before = get();

    let stop = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    let gate = dir.join("gate");
    let script =
        format!("echo begins; until [ -e {} ]; do sleep 0.1; done; exit 3", gate.display());
    let command =
        ["job", "run", "--name", "batch", "--cores", "0.1", "--command", "sh", "-c", &script];
    std::thread::scope(|scope| {
        let _stops = SetOnDrop(&stop);
        let client = scope.spawn(|| load(&ingress, "/web/", &stop, &answered));
        let batch = scope.spawn(|| run(&endpoints, &command));
        until("its output", || {
            text(&run(&endpoints, &["job", "logs", "batch"]).stdout) == "begins\n"
        });
        for round in 1..3 {
            if round == 1 {
                signal(worker.0.id(), "-USR2");
            } else {
                signal(worker.0.id(), "-KILL");
                worker.0.wait().unwrap();
                worker = start();
            }
            until("both tasks", || reported().matches("continues on w").count() == 2 * round);
            // Longer than the TTL of any session.
            std::thread::sleep(Duration::from_secs(8));
        }
        std::fs::write(&gate, "").unwrap();
        let ended = batch.join().expect("the task does not panic");
        assert_eq!((ended.status.code(), &*text(&ended.stdout)), (Some(3), "begins\n"));
        stop.store(true, SeqCst);
        assert_eq!(client.join().unwrap(), Vec::<String>::new(), "of {answered:?}");
    });
    assert_eq!(get(), before);
    let status = text(&run(&endpoints, &["job", "status", "batch"]).stdout);
    assert!(!status.contains("lost"), "{status}");
    let logs = try_http(&endpoints, "GET", "/synod/job/logs?job=batch", "", b"").unwrap().1;
    assert!(logs.contains("begins"), "a node serves a worker's output: {logs}");
    // The adopted service can still be managed.
    let first = process_of(&ingress, "web");
    assert_success(&run(&endpoints, &["job", "restart", "web"]));
    let instances = || assert_success(&run(&endpoints, &["service", "list", "web"]));
    until("one instance", || instances().lines().count() == 1);
    let second = next_process(&ingress, "web", &first);

    let other = ["worker", "--name", "x", "--listen", "127.0.0.1:0", "--data-dir"];
    let other = synod(&endpoints, &other).arg(&dir).output().unwrap();
    assert!(text(&other.stderr).contains("already running jobs in"), "{other:?}");

    signal(worker.0.id(), "-TERM");
    worker.0.wait().unwrap();
    let grants = || assert_success(&run(&endpoints, &["get", "--prefix", "synod/job/grant/"]));
    assert!(grants().contains("web/0"), "the allocation is kept for the worker");
    until("the allocation is released", || grants().is_empty());
    assert!(runs(&second));
    let worker = start();
    until("it to end", || !runs(&second) && reported().contains("disconnected too long"));
    let third = next_process(&ingress, "web", &second);

    // Without the worker's data directory, no worker could adopt the task.
    drop(worker);
    std::fs::remove_dir_all(&dir).unwrap();
    until("it to end", || !runs(&third));
}
