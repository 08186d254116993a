//! Dead, unresponsive and full workers stay listed, are diagnosed, and get no new work.

use crate::common::shell::{run, synod, text};
use crate::common::{Cluster, Mounted, free_ports};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::time::Duration;
use synod_client::{Change, Client};
use synod_testkit::{Process, scaled, wait_for};

const NAMES: [&str; 5] = ["dead", "full", "good", "paused", "retired"];
const TIMEOUT: Duration = Duration::from_secs(40);

fn start_worker(cluster: &Cluster, name: &str, port: u16) -> Process {
    start_worker_with(cluster, name, port, &[])
}

fn start_worker_with(cluster: &Cluster, name: &str, port: u16, flags: &[&str]) -> Process {
    let log = File::create(cluster.dir().join(format!("{name}.log"))).unwrap();
    let listen = format!("127.0.0.1:{port}");
    let mut worker = synod(&cluster.endpoints(), &["worker", "--name", name, "--listen", &listen]);
    Process::spawn(worker.args(flags).arg("--data-dir").arg(cluster.dir().join(name)).stderr(log))
}

fn logs(cluster: &Cluster) -> String {
    let read = |name: &str| {
        let log = fs::read_to_string(cluster.dir().join(format!("{name}.log")));
        format!("--- {name}\n{}", log.unwrap_or_default())
    };
    format!("{}--- member\n{}", NAMES.map(read).concat(), cluster.log(0))
}

/// Runs a command line. Returns its output, or its error message if it fails.
fn command(cluster: &Cluster, line: &str) -> Result<String, String> {
    let output = run(&cluster.endpoints(), &line.split(' ').collect::<Vec<_>>());
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn run_ok(cluster: &Cluster, line: &str) -> String {
    command(cluster, line).unwrap_or_else(|error| panic!("{line}: {error}\n{}", logs(cluster)))
}

/// Waits until a command's output passes the check, and returns the output.
fn wait_for_output(cluster: &Cluster, line: &str, check: impl Fn(&str) -> bool) -> String {
    wait_for(line, TIMEOUT, || match command(cluster, line) {
        Ok(output) if check(&output) => Ok(output),
        Ok(output) | Err(output) => Err(format!("{output}\n{}", logs(cluster))),
    })
}

/// Waits until the listed nodes are exactly these, and each state has a start time.
fn wait_for_states(cluster: &Cluster, expected: &[(&str, &str)]) {
    wait_for_output(cluster, "job nodes --output json", |output| {
        let nodes: Vec<Value> =
            output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        nodes.len() == expected.len()
            && nodes.iter().zip(expected).all(|(node, (name, state))| {
                node["node"] == *name && node["state"] == *state && node["since_ms"].is_u64()
            })
    });
}

/// Waits until the incidents about workers are exactly these, as node and cause.
fn wait_for_incidents(cluster: &Cluster, expected: &[(&str, &str)]) {
    let expected: BTreeMap<&str, &str> = expected.iter().copied().collect();
    wait_for_output(cluster, "explain --output json", |output| {
        let diagnosis: Value = serde_json::from_str(output).unwrap();
        let incidents = diagnosis["incidents"].as_array().unwrap().iter();
        let found: BTreeMap<&str, &str> = incidents
            .filter_map(|entry| Some((entry["node"].as_str()?, entry["cause"].as_str()?)))
            .filter(|(_, cause)| cause.starts_with("worker "))
            .collect();
        found == expected
    });
}

#[test]
fn faulty_workers_stay_listed_are_explained_and_get_no_work() {
    let cluster = Cluster::start(1);
    // The reserve of this disk is 8 MiB.
    let _disk = Mounted::new(&cluster.dir().join("full"), "20m");
    let ports = free_ports(NAMES.len());
    let [dead, full, good, paused, retired] =
        [0, 1, 2, 3, 4].map(|i: usize| start_worker(&cluster, NAMES[i], ports[i]));
    wait_for_states(&cluster, &NAMES.map(|name| (name, "ready")));

    let filler = cluster.dir().join("full/filler");
    fs::write(&filler, vec![1_u8; 15 << 20]).unwrap();
    retired.signal("TERM");
    dead.signal("KILL");
    // To the cluster, a paused worker looks like one that is cut off.
    paused.signal("STOP");
    let states = ["lost", "full", "ready", "lost", "stopped"];
    wait_for_states(&cluster, &NAMES.into_iter().zip(states).collect::<Vec<_>>());
    let list = run_ok(&cluster, "job nodes");
    assert!(list.starts_with("dead ") && list.contains(" lost since 2"), "{list}");
    wait_for_incidents(
        &cluster,
        &[("dead", "worker lost"), ("full", "worker disk full"), ("paused", "worker lost")],
    );
    let verdict = run_ok(&cluster, "explain");
    assert!(!verdict.contains("All is well") && verdict.contains("forget-node"), "{verdict}");

    let job = "--cores 0.01 --memory 128MiB --command printenv SYNOD_NODE";
    assert_eq!(run_ok(&cluster, &format!("job run --name anywhere {job}")), "good\n");
    let pinned = format!("--name pinned --where node=full {job}");
    let refusal = command(&cluster, &format!("job run {pinned}")).expect_err("the disk is full");
    assert!(refusal.contains("1 node with a full disk"), "{refusal}");
    run_ok(&cluster, &format!("job run --anyway --detach {pinned}"));
    let status = run_ok(&cluster, "job status pinned");
    assert!(status.contains("1 node with a full disk"), "{status}");

    let refusal = command(&cluster, "job forget-node good").expect_err("command fails");
    assert!(refusal.contains("still connected"), "{refusal}");
    let refusal = command(&cluster, "job forget-node nobody").expect_err("command fails");
    assert!(refusal.contains("there is no node"), "{refusal}");
    assert_eq!(run_ok(&cluster, "job forget-node dead"), "removed the record of dead\n");
    fs::remove_file(&filler).unwrap();
    paused.signal("CONT");
    wait_for_states(
        &cluster,
        &[("full", "ready"), ("good", "ready"), ("paused", "recovering"), ("retired", "stopped")],
    );
    wait_for_output(&cluster, "job logs pinned", |output| output == "full\n");
    wait_for_incidents(&cluster, &[]);

    // A clean stop removes the workers' control groups.
    for mut worker in [full, good, paused] {
        worker.signal("TERM");
        worker.0.wait().unwrap();
    }
}

#[test]
fn worker_with_a_longer_session_outlasts_a_pause() {
    let cluster = Cluster::start(1);
    let refusal =
        command(&cluster, "worker --name w --job-session-ttl-s 2").expect_err("too short");
    assert!(refusal.contains("must be 3 to 600"), "{refusal}");
    let ports = free_ports(2);
    let workers = [
        start_worker_with(&cluster, "good", ports[0], &["--job-session-ttl-s", "600"]),
        start_worker(&cluster, "paused", ports[1]),
    ];
    wait_for_states(&cluster, &[("good", "ready"), ("paused", "ready")]);
    workers.iter().for_each(|worker| worker.signal("STOP"));
    wait_for_states(&cluster, &[("good", "ready"), ("paused", "lost")]);
    workers.iter().for_each(|worker| worker.signal("CONT"));
    wait_for_states(&cluster, &[("good", "ready"), ("paused", "recovering")]);
    for mut worker in workers {
        worker.signal("TERM");
        worker.0.wait().unwrap();
    }
}

#[test]
fn job_for_a_reloading_worker_is_not_refused() {
    let cluster = Cluster::start(1);
    let port = free_ports(1)[0];
    let worker = start_worker(&cluster, "good", port);
    wait_for_states(&cluster, &[("good", "ready")]);
    worker.signal("TERM");
    wait_for_states(&cluster, &[("good", "stopped")]);
    drop(worker);

    let refusal = command(&cluster, "job run --name refused --where node=good --command true");
    let refusal = refusal.expect_err("no node is up");
    assert!(refusal.contains("not considered: node good is down"), "{refusal}");

    // A real reload is too short to be met reliably.
    let record = run_ok(&cluster, "get --print-value-only synod/job/node/good");
    let record = record.trim().replace("\"stopped\"", "\"reloading\"");
    let put = Change::Put("synod/job/node/good".into(), record.into(), 0);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect([cluster.endpoints()]).await.unwrap();
        client.write_if(Vec::new(), vec![put], None).await.unwrap();
    });
    let _other = start_worker(&cluster, "other", free_ports(1)[0]);
    wait_for_states(&cluster, &[("good", "reloading"), ("other", "ready")]);

    let line = "job run --timeout 30 --name anywhere --cores 0.01 --memory 128MiB --command true";
    let output = run(&cluster.endpoints(), &Vec::from_iter(line.split(' ')));
    let errors = text(&output.stderr);
    assert!(output.status.success() && !errors.contains("reloads"), "{errors}");

    std::thread::scope(|scope| {
        let job = "--where node=good --cores 0.01 --memory 128MiB --command printenv SYNOD_NODE";
        let line = format!("job run --timeout 30 --name pinned {job}");
        let endpoints = cluster.endpoints();
        let job = scope.spawn(move || run(&endpoints, &Vec::from_iter(line.split(' '))));
        std::thread::sleep(scaled(Duration::from_secs(4)));
        let _worker = start_worker(&cluster, "good", port);

        let output = job.join().unwrap();
        let errors = text(&output.stderr);
        assert_eq!(text(&output.stdout), "good\n", "{errors}");
        assert!(errors.contains("for node good, which reloads"), "{errors}");
    });
}
