//! Schedules, stateful peers, services on every node, and the restart of an instance that hangs.

use crate::common::machine::Machine;
use crate::common::shell::{fails_with, succeeds, try_synod};
use crate::common::{Cluster, etcd_program, etcdctl, output};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use synod_testkit::wait_for;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Serves health checks until the file in its argument exists. It then removes the file and hangs.
const HANGS: &str = "
import http.server, os, sys, time
class Web(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if os.path.exists(sys.argv[1]):
            os.remove(sys.argv[1])
            time.sleep(3600)
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(('127.0.0.1', int(os.environ['PORT'])), Web).serve_forever()";

/// Waits until a job's status contains a text, and returns the status.
fn wait_status(endpoints: &str, job: &str, expected: &str) -> String {
    wait_for(expected, TIMEOUT, || {
        let status = try_synod(endpoints, "job status", &[job])?;
        if status.contains(expected) { Ok(status) } else { Err(status) }
    })
}

/// Waits until a file has at least `count` lines, and returns them as sorted numbers.
fn wait_numbers(file: &Path, count: usize) -> Vec<u64> {
    wait_for("more runs", TIMEOUT, || {
        let lines = std::fs::read_to_string(file).unwrap_or_default();
        let mut numbers: Vec<u64> = lines.lines().filter_map(|line| line.parse().ok()).collect();
        numbers.sort_unstable();
        if numbers.len() >= count { Ok(numbers) } else { Err(lines) }
    })
}

#[test]
fn scheduled_runs_start_exactly_once_across_a_change_of_leader() {
    let mut cluster = Cluster::with_settings(3, &["--jobs"]);
    let endpoints = cluster.endpoints();
    let leader = wait_for("a scheduler", TIMEOUT, || {
        (0..3).find(|node| cluster.log(*node).contains("became the scheduler leader")).ok_or("none")
    });
    let file = cluster.dir().join("runs");
    let submit = format!(
        "job run --name tick --anyway --where node=n{} --cores 0.05 --memory 16MiB --overlap allow",
        (leader + 1) % 3
    );
    let record = r#"date +%s -d "$SYNOD_SCHEDULED_TIME" >> "$0""#;
    let path = file.to_string_lossy();
    succeeds(
        &endpoints,
        &submit,
        &["--schedule", "@every 2s", "--command", "sh", "-c", record, &path],
    );
    let before = wait_numbers(&file, 2).len();
    cluster.kill(leader);
    wait_numbers(&file, before + 8);

    succeeds(&endpoints, "job stop tick", &[]);
    let status = wait_for("the last runs to finish", TIMEOUT, || {
        let status = try_synod(&endpoints, "job status tick --output json", &[])?;
        let json: Value = serde_json::from_str(&status).expect("the status is JSON");
        let runs = json["runs"].as_array().expect("a scheduled job has runs");
        let is_idle = runs.len() == 10 && runs.iter().all(|run| run["state"] == "done");
        if is_idle { Ok(json) } else { Err(status) }
    });
    let times = wait_numbers(&file, 0);
    assert!(times.windows(2).all(|pair| pair[1] == pair[0] + 2), "{times:?}\n{status}");
    assert_eq!(status["schedule"]["next_ms"], (times[times.len() - 1] + 2) * 1_000);
}

#[test]
fn schedule_skips_overlapping_runs_and_can_be_replaced_and_triggered() {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let endpoints = cluster.endpoints();
    let submit = "job run --name report --anyway --cores 0.1 --schedule";
    fails_with(&endpoints, submit, &["0 25 * * *", "--command", "true"], "not a valid hour");
    fails_with(
        &endpoints,
        submit,
        &["@daily", "--time-zone", "Mars/Base", "--command", "true"],
        "Mars",
    );

    succeeds(&endpoints, submit, &["@every 1s", "--command", "sleep", "600"]);
    let status = wait_status(&endpoints, "report", "an earlier run had not finished");
    let runs: Vec<&str> = status.split_whitespace().filter(|w| w.starts_with("report.")).collect();
    assert_eq!(runs.len(), 1, "{status}");

    let yearly = ["0 3 1 jan *", "--time-zone", "Asia/Tokyo", "--command", "echo", "reported"];
    succeeds(&endpoints, submit, &yearly);
    wait_status(&endpoints, "report", "-01-01 03:00:00 Asia/Tokyo");
    succeeds(&endpoints, "job stop", &[runs[0]]);
    assert_eq!(succeeds(&endpoints, "job trigger report", &[]), "reported\n");
    assert_eq!(succeeds(&endpoints, "job logs report", &[]), "reported\n");
    assert!(succeeds(&endpoints, "job list", &[]).contains("scheduled"));
}

/// Returns the client address of each instance of the service `etcd`, from its volume's record.
fn client_addresses(endpoints: &str) -> Vec<String> {
    let records = succeeds(endpoints, "get --prefix synod/job/volume/etcd/", &[]);
    let address = |line: &str| {
        let record: Value = serde_json::from_str(&line[line.find('{')?..]).ok()?;
        Some(format!("127.0.0.1:{}", record["ports"]["client"]))
    };
    records.lines().filter_map(address).collect()
}

/// Runs etcdctl against a member until it succeeds, and returns its output.
fn ask_etcd(member: &str, line: &str) -> String {
    let args: Vec<&str> = ["--endpoints", member].into_iter().chain(line.split(' ')).collect();
    wait_for(line, TIMEOUT, || match output(&etcdctl(), &args) {
        (true, stdout, _) => Ok(stdout),
        (false, _, stderr) => Err(stderr),
    })
}

#[test]
fn three_etcd_members_keep_their_data_through_an_update_and_a_reboot() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let mut machines = ["m0", "m1", "m2"].map(|name| Machine::start(&cluster, name));
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/common/etcd_member.sh");
    let script = std::fs::read_to_string(script).unwrap();
    let deploy = "deploy etcd --count 3 --volume etcd --port client --port peer --tcp --cores 0.5 \
                  --check-path /health --stop-grace-period 30s --command sh -c";
    succeeds(&endpoints, deploy, &[&script, &etcd_program().to_string_lossy()]);
    let members = client_addresses(&endpoints);
    assert_eq!(members.iter().collect::<BTreeSet<_>>().len(), 3, "{members:?}");
    let membership = ask_etcd(&members[0], "member list");
    assert!((0..3).all(|n| membership.contains(&format!("started, etcd-{n},"))), "{membership}");
    let list_volumes = || -> Vec<String> {
        let without_size = |row: &str| Vec::from_iter(row.split_whitespace().take(4)).join(" ");
        succeeds(&endpoints, "volume list", &[]).lines().map(without_size).collect()
    };
    let volumes = list_volumes();

    // Keep writing, to one member after the other, while they are replaced.
    let mut written = 0;
    let mut write = |member: &str| {
        ask_etcd(member, &format!("put key{written} value"));
        written += 1;
    };
    write(&members[0]);
    std::thread::scope(|scope| {
        let update =
            scope.spawn(|| succeeds(&endpoints, "deploy etcd --env ETCD_SNAPSHOT_COUNT=500", &[]));
        for member in members.iter().cycle().take_while(|_| !update.is_finished()) {
            write(member);
            std::thread::sleep(Duration::from_millis(200));
        }
    });

    machines[1].power_off();
    wait_status(&endpoints, "etcd", "on m1, which is down");
    write(&members.join(","));
    machines[1].power_on();
    succeeds(&endpoints, "job scale etcd 3", &[]);
    for member in &members {
        let keys = ask_etcd(member, "get --prefix --keys-only key");
        assert_eq!(keys.matches("key").count(), written, "{member}");
    }
    assert_eq!(ask_etcd(&members[1], "member list"), membership);
    assert_eq!((client_addresses(&endpoints), list_volumes()), (members, volumes));
}

#[test]
fn service_on_every_node_follows_joins_and_drains() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let _first = Machine::start(&cluster, "m0");
    let printed =
        succeeds(&endpoints, "deploy agent --every-node --no-port --command sleep 600", &[]);
    assert_eq!(printed, "agent: 1 instance is healthy, at m0\n");
    let _second = Machine::start(&cluster, "m1");
    wait_status(&endpoints, "agent", "running on m1");
    fails_with(&endpoints, "job scale agent 5", &[], "every node");
    succeeds(&endpoints, "job drain m0", &[]);
    let printed = succeeds(&endpoints, "deploy agent --env VERSION=2", &[]);
    assert_eq!(printed, "agent: 1 instance is healthy, at m1\n");
}

#[test]
fn instance_that_hangs_is_restarted() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let _machine = Machine::start(&cluster, "m0");
    let trigger = cluster.dir().join("hang");
    let deploy = "deploy web --check-path /up --check-interval 200ms --check-timeout 1s \
                  --restart-unhealthy 1s --command python3 -c";
    succeeds(&endpoints, deploy, &[HANGS, &trigger.to_string_lossy()]);
    std::fs::write(&trigger, "").expect("the directory is writable");
    wait_status(&endpoints, "web", "restarted because it was unhealthy");
    succeeds(&endpoints, "job scale web 1", &[]);
}
