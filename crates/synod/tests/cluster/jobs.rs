//! Jobs on real nodes: placement, status, and rescheduling after node loss.

use crate::common;
use crate::common::synod_binary;

use common::{Cluster, output};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// Runs a `job` command against any live node.
fn job(cluster: &Cluster, args: &[&str]) -> (bool, String, String) {
    let endpoints = cluster.endpoints();
    let all_args = [&["job", "--endpoints", &endpoints][..], args].concat();
    output(Path::new(synod_binary()), &all_args)
}

fn done(cluster: &Cluster, args: &[&str]) -> String {
    let (ok, out, err) = job(cluster, args);
    assert!(ok, "{args:?}: {out}{err}");
    out
}

/// The record of a job's only task.
fn task(cluster: &Cluster, name: &str) -> Value {
    let status = done(cluster, &["status", name, "--output", "json"]);
    let status: Value = serde_json::from_str(&status).unwrap();
    status["tasks"][0]["record"].clone()
}

/// Waits until the job's only task runs on a node other than the given one, and returns that node's
/// index.
fn runs_elsewhere(cluster: &Cluster, name: &str, than: Option<usize>, timeout_s: u64) -> usize {
    let started = Instant::now();
    loop {
        let record = task(cluster, name);
        let node = record["state"]["node"].as_str().and_then(|node| node[1..].parse().ok());
        if let ("running", Some(node)) = (record["state"]["state"].as_str().unwrap_or(""), node)
            && than != Some(node)
        {
            return node;
        }
        assert!(
            started.elapsed() < scaled(Duration::from_secs(timeout_s)),
            "{name} does not run: {record}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Waits for a job's first output, and asserts that it equals this text.
fn assert_output(cluster: &Cluster, name: &str, expected: &str) {
    let started = Instant::now();
    loop {
        match done(cluster, &["logs", name]) {
            printed
                if printed.is_empty() && started.elapsed() < scaled(Duration::from_secs(10)) =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            printed => return assert_eq!(printed, expected),
        }
    }
}

fn until_nodes_offer(cluster: &Cluster, count: usize) {
    let started = Instant::now();
    loop {
        // Probe each node by its attribute. A task for a node that has not registered yet would
        // wait.
        let offers = (0..cluster.nodes.len()).filter(|i| {
            let constraint = format!("node=n{i}");
            let plan = done(
                cluster,
                &["plan", "--where", &constraint, "--cores", "0.001", "--command", "true"],
            );
            plan.contains("would start now")
        });
        if offers.count() == count {
            return;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "not all nodes take jobs");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Shuts the nodes down gracefully, which removes their cgroups, and asserts that they exit in
/// time.
fn end(mut cluster: Cluster) {
    for i in 0..cluster.nodes.len() {
        cluster.signal(i, "-TERM");
    }
    for i in 0..cluster.nodes.len() {
        assert!(cluster.wait_end(i, Duration::from_secs(15)), "n{i} does not end");
    }
}

#[test]
fn job_runs_and_oversized_job_reports_missing_resources() {
    let cluster = Cluster::with_settings(3, &["--jobs", "--job-session-ttl-s", "20"]);
    until_nodes_offer(&cluster, 3);

    let echo = ["run", "--name", "hello", "--where", "node=n1", "--command", "sh", "-c"];
    let out =
        done(&cluster, &[&echo[..], &["echo \"hello from $SYNOD_NODE\"; echo aside >&2"]].concat());
    assert_eq!(out, "hello from n1\n");
    // Any node can serve the output.
    for i in 0..3 {
        let endpoint = cluster.endpoint(i);
        let logs = ["job", "logs", "hello", "--stderr", "--endpoints", &endpoint];
        let reported = output(Path::new(synod_binary()), &logs);
        assert_eq!(reported, (true, "aside\n".into(), String::new()));
        let page = common::http::try_http(&endpoint, "GET", "/synod/job/logs?job=hello", "", b"");
        let page: Value = serde_json::from_str(&page.unwrap().1).unwrap();
        assert_eq!(
            page,
            serde_json::json!([{"task": 0, "stdout": "hello from n1\n", "stderr": "aside\n"}])
        );
    }

    let (ok, out, err) =
        job(&cluster, &["run", "--name", "big", "--cores", "9999", "--command", "true"]);
    let cores = std::thread::available_parallelism().unwrap().get();
    assert!(!ok && out.is_empty());
    assert!(err.contains(&format!("{} cores missing", 9_999 - cores)), "{err}");
    assert!(err.contains("3 nodes too small: not enough cores"), "{err}");
    assert!(!done(&cluster, &["list"]).contains("big"), "nothing was submitted");

    // The task's exit status is reported, and becomes the command's exit code.
    let exit_cases = [
        ("exit 3", 3, "failed with exit code 3"),
        ("kill -KILL $$", 137, "ended by signal 9"),
        // The task gets SIGTERM first.
        ("trap 'echo so be it >&2; exit' TERM; while :; do sleep 0.1; done", 1, "so be it"),
        ("echo why >&2; sleep 60 & sleep 60", 1, "run time limit reached: 6 s"),
    ];
    // If the machine supports resource limits, also check an out-of-memory kill.
    let limited = done(&cluster, &["plan", "--where", "limits!=none", "--command", "true"]);
    let greedy = "python3 -c 'bytearray(200 << 20)'; exit $?";
    let greedy = (greedy, 1, "out of memory: its limit is 100 MiB");
    let greedy = limited.contains("would start now").then_some(greedy);
    for (script, code, words) in greedy.into_iter().chain(exit_cases) {
        // A script that ends by itself must not race the limit on a busy machine.
        let run_time = if script.contains("sleep") { "6s" } else { "10m" };
        let run = std::process::Command::new(synod_binary())
            .args(["job", "run", "--endpoints", &cluster.endpoints()])
            .args(["--run-time", run_time, "--memory", "100MiB"])
            .args(["--name", "ends", "--command", "sh", "-c", script])
            .output()
            .unwrap();
        let err = String::from_utf8_lossy(&run.stderr);
        assert!(run.status.code() == Some(code) && err.contains(words), "{script}: {run:?}");
    }
    assert!(done(&cluster, &["status", "ends"]).contains("why"), "the record has the stderr tail");
    end(cluster);
}

#[test]
fn gpus_ports_and_licences_are_allocated_exclusively() {
    // No other test uses these ports.
    let first = 8_500 + (std::process::id() % 300) as u16;
    let offer = format!("gpus=2xV100:16GiB,ports={first}-{}", first + 50);
    let settings = ["--jobs", "--job-offer", &offer, "--job-attributes", "rack=r7"];
    let cluster = Cluster::with_settings(1, &settings);
    until_nodes_offer(&cluster, 1);
    let script = "echo $CUDA_VISIBLE_DEVICES $SYNOD_PORT_WEB $PORT";
    let base_args = ["run", "--cores", "0.1", "--memory", "64MiB", "--port", "web"];
    let run = |extra: &[&str], script: &str| {
        done(&cluster, &[&base_args[..], extra, &["--command", "sh", "-c", script]].concat())
    };

    done(&cluster, &["licence", "matlab", "1"]);
    let holder_args = ["--detach", "--name", "holder", "--gpus", "1", "--licence", "matlab"];
    run(&holder_args, &format!("{script}; sleep 600"));
    runs_elsewhere(&cluster, "holder", None, 10);
    assert_output(&cluster, "holder", &format!("0 {first} {first}\n"));
    let share = ["--name", "a", "--gpu-share", "0.5", "--gpu-model", "v100", "--where", "rack=r7"];
    assert_eq!(run(&share, script), format!("1 {0} {0}\n", first + 1));
    assert_eq!(run(&["--name", "b"], script), format!("{0} {0}\n", first + 1), "it sees no GPU");

    let reported = done(&cluster, &["plan", "--gpus", "2", "--command", "true"]);
    assert!(reported.contains("2 GPUs needed, 1 GPU available, 1 GPU missing"), "{reported}");
    assert!(reported.contains("in use by holder/0"), "{reported}");
    let reported = done(&cluster, &["plan", "--licence", "matlab", "--command", "true"]);
    assert!(
        reported.contains("1 licence matlab needed, 0 licences matlab available"),
        "{reported}"
    );
    let (ok, _, err) = job(&cluster, &["run", "--gpus", "3", "--command", "true"]);
    assert!(!ok && err.contains("3 GPUs needed, 2 GPUs available"), "{err}");
    let nodes: Value = serde_json::from_str(&done(&cluster, &["nodes", "--output", "json"]))
        .expect("a line of JSON");
    assert_eq!(
        (&nodes["gpus"][0]["free_milli"], &nodes["gpus"][1]["free_milli"]),
        (&0.into(), &1_000.into())
    );

    // Dynamic port allocation skips ports that another program listens on.
    let listener = std::net::TcpListener::bind(("127.0.0.1", first + 1)).unwrap();
    assert_eq!(run(&["--name", "c"], script), format!("{0} {0}\n", first + 2));
    let port_spec = format!("web={}", first + 1);
    let (ok, _, err) =
        job(&cluster, &["run", "--name", "d", "--port", &port_spec, "--command", "true"]);
    assert!(!ok && err.contains("in use by another process, which `ss -ltnp"), "{err}");
    drop(listener);
    done(&cluster, &["stop", "holder"]);
    end(cluster);
}

#[test]
fn job_hold_reserves_resources_without_a_job() {
    let cluster = Cluster::with_settings(1, &["--jobs", "--job-offer", "gpus=V100"]);
    until_nodes_offer(&cluster, 1);
    let file = cluster.dir().join("first");
    let script = "echo $CUDA_VISIBLE_DEVICES $SYNOD_TOKEN >$0.new; mv $0.new $0; sleep 600";
    let endpoints = cluster.endpoints();
    let hold = ["job", "hold", "--endpoints", &endpoints, "--cores", "0.1", "--gpus", "1"];
    let first = std::process::Command::new(synod_binary())
        .args(hold)
        .args(["--ttl", "2", "--owner", "first", "--", "sh", "-c", script])
        .arg(&file)
        .spawn()
        .map(Worker)
        .unwrap();
    let started = Instant::now();
    while !file.exists() {
        assert!(started.elapsed() < scaled(Duration::from_secs(10)), "it holds nothing");
        std::thread::sleep(Duration::from_millis(20));
    }
    let reported = done(&cluster, &["plan", "--gpus", "1", "--command", "true"]);
    assert!(reported.contains("in use by a reservation for first"), "{reported}");
    let reported = done(&cluster, &["grants"]);
    assert!(
        reported.contains("first") && reported.contains("at n0") && reported.contains("GPU 0"),
        "{reported}"
    );
    let (ok, _, err) =
        job(&cluster, &["hold", "--gpus", "1", "--wait", "1s", "--", "echo", "never"]);
    assert!(!ok && err.contains("no machine had enough free resources"), "{err}");

    // A killed holder cannot release its grant; its session expires instead.
    drop(first);
    let script = "echo $CUDA_VISIBLE_DEVICES $SYNOD_TOKEN";
    let second = done(&cluster, &["hold", "--gpus", "1", "--", "sh", "-c", script]);
    let token = |text: &str| -> i64 {
        let token = text.trim().strip_prefix("0 ").expect("GPU 0 and a token");
        token.parse().unwrap()
    };
    let first = token(&std::fs::read_to_string(&file).expect("the file is readable"));
    assert!(token(&second) > first, "{second} after {first}");
    assert_eq!(done(&cluster, &["grants", "--output", "json"]), "");
    // Released resources are immediately available to jobs.
    assert_eq!(done(&cluster, &["run", "--gpus", "1", "--command", "echo", "here"]), "here\n");
    end(cluster);
}

#[test]
fn scheduler_respects_queues_and_preferences() {
    let settings = ["--jobs", "--job-offer", "cores=4,memory=4GiB"];
    let mut cluster = Cluster::prepare(2, &settings);
    cluster.spawn_with(0, &[]);
    cluster.spawn_with(1, &["--job-attributes", "disk=ssd"]);
    cluster.wait_ready();
    until_nodes_offer(&cluster, 2);
    let here = ["run", "--cores", "1", "--memory", "64MiB"];
    let node = |extra: &[&str]| {
        let echo = ["--command", "sh", "-c", "echo $SYNOD_NODE"];
        done(&cluster, &[&here[..], extra, &echo].concat())
    };
    // A node with a rare attribute is kept for tasks that want it.
    assert_eq!(node(&[]), "n0\n");
    assert_eq!(node(&["--prefer", "disk=ssd"]), "n1\n");

    done(&cluster, &["queue", "batch", "--max", "50%", "--weight", "2"]);
    let reported = done(&cluster, &["queue"]);
    assert!(reported.contains("batch") && reported.contains("max 50 %"), "{reported}");
    let plan_args = ["plan", "--queue", "batch", "--count", "4", "--memory", "64MiB"];
    let reported = done(&cluster, &[&plan_args[..], &["--command", "true"]].concat());
    assert!(reported.contains("2 of 4 tasks would wait"), "{reported}");
    assert!(
        reported.contains("queue batch uses 50.0 % of the cluster, and its limit is 50 %"),
        "{reported}"
    );
    let (ok, _, err) = job(&cluster, &["queue", "batch", "--min", "60%"]);
    assert!(!ok && err.contains("min must not exceed max"), "{err}");
    end(cluster);
}

#[test]
fn lost_node_tasks_are_rescheduled_without_overlap() {
    let mut cluster = Cluster::with_settings(3, &["--jobs"]);
    until_nodes_offer(&cluster, 3);
    let file = cluster.dir().join("runs");
    // Each run checks whether an earlier run is alive, and records its own PID. A child in a
    // separate session counts too.
    let script = "for run in $(cat \"$0\" 2>/dev/null); do
            case \"$(cat /proc/$run/stat 2>/dev/null)\" in ''|*') Z '*) ;; *) echo twice;; esac
        done
        setsid sleep 600 & echo $! >>\"$0\"; echo $$ >>\"$0\"; echo begun; wait";
    let path = file.to_str().unwrap();
    done(&cluster, &["run", "--detach", "--name", "long", "--command", "sh", "-c", script, path]);
    let first = runs_elsewhere(&cluster, "long", None, 10);
    assert_output(&cluster, "long", "begun\n");

    cluster.kill(first);
    let second = runs_elsewhere(&cluster, "long", Some(first), 10);
    assert_output(&cluster, "long", "begun\n");

    // A paused node cannot kill its own tasks.
    cluster.spawn(first);
    cluster.wait_node(first);
    until_nodes_offer(&cluster, 3);
    cluster.signal(second, "-STOP");
    let third = runs_elsewhere(&cluster, "long", Some(second), 20);
    cluster.signal(second, "-CONT");
    assert_output(&cluster, "long", "begun\n");
    let record = task(&cluster, "long");
    let before: Vec<&str> =
        record["before"].as_array().unwrap().iter().filter_map(|b| b["node"].as_str()).collect();
    assert_eq!(before, [format!("n{first}"), format!("n{second}")]);

    done(&cluster, &["stop", "long"]);
    let started = Instant::now();
    while task(&cluster, "long")["state"]["end"]["why"] != "stopped" {
        assert!(started.elapsed() < scaled(Duration::from_secs(10)), "n{third}: it is not stopped");
        std::thread::sleep(Duration::from_millis(20));
    }
    for run in std::fs::read_to_string(&file).unwrap().lines() {
        let stat = std::fs::read_to_string(format!("/proc/{run}/stat")).unwrap_or_default();
        assert!(stat.is_empty() || stat.contains(") Z "), "{stat} outlives its job");
    }
    end(cluster);
}

/// Pausing a node may end a run, but never the task: it continues or is restarted.
#[test]
fn task_survives_node_pause() {
    let cluster = Cluster::with_settings(3, &["--jobs"]);
    until_nodes_offer(&cluster, 3);
    let file = cluster.dir().join("runs");
    let path = file.to_str().unwrap();
    let script = "echo $$ >>\"$0\"; exec sleep 600";
    let run = ["run", "--detach", "--name", "long", "--where", "node=n1"];
    done(&cluster, &[&run[..], &["--command", "sh", "-c", script, path]].concat());
    runs_elsewhere(&cluster, "long", None, 20);
    let runs = || std::fs::read_to_string(&file).unwrap_or_default();
    let lives = || {
        let last = runs().lines().last().unwrap().to_owned();
        std::fs::read_to_string(format!("/proc/{last}/cmdline")).is_ok_and(|c| c.contains("600"))
    };
    for pause in [4_500, 5_000, 5_500] {
        cluster.signal(1, "-STOP");
        std::thread::sleep(Duration::from_millis(pause));
        cluster.signal(1, "-CONT");
        let started = Instant::now();
        let mut since = Instant::now();
        // Long enough to detect a lost session.
        while since.elapsed() < Duration::from_secs(3) {
            let record = task(&cluster, "long");
            assert!(record["state"]["state"] != "ended", "it has ended permanently: {record}");
            assert!(
                started.elapsed() < scaled(Duration::from_secs(20)),
                "it does not run: {record}"
            );
            if !lives() || record["state"]["state"] != "running" {
                since = Instant::now();
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    println!("{} runs: {}", runs().lines().count(), task(&cluster, "long"));
    assert!(runs().lines().count() > 1, "no pause was long enough to end a run");
    done(&cluster, &["stop", "long"]);
    end(cluster);
}

/// A process that is killed on drop.
pub struct Worker(pub std::process::Child);

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn twenty_non_voting_workers_run_jobs() {
    let cluster = Cluster::start(3);
    let dir = tempfile::tempdir().unwrap();
    let ports = common::free_ports(20);
    let start = |(number, port): (usize, &u16)| {
        let log = std::fs::File::create(dir.path().join(format!("{number}.log"))).unwrap();
        let child = std::process::Command::new(synod_binary())
            .args(["worker", "--endpoints", &cluster.endpoints(), "--name", &format!("w{number}")])
            .args(["--listen", &format!("127.0.0.1:{port}"), "--data-dir"])
            .arg(dir.path().join(number.to_string()))
            .stderr(log)
            .spawn();
        Worker(child.unwrap())
    };
    let workers: Vec<Worker> = ports.iter().enumerate().map(start).collect();
    for number in 0..workers.len() {
        let name = format!("on-{number}");
        let wanted = format!("node=w{number}");
        let hello = ["--command", "sh", "-c", "echo here is $SYNOD_NODE"];
        let run = ["run", "--anyway", "--name", &name, "--cores", "0.001", "--where", &wanted];
        assert_eq!(done(&cluster, &[&run[..], &hello].concat()), format!("here is w{number}\n"));
    }
    let members =
        output(Path::new(synod_binary()), &["member", "list", "--endpoints", &cluster.endpoints()]);
    assert_eq!(members.1.lines().count(), 3, "{}", members.1);
}
