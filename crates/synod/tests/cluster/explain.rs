//! Tests of `synod explain`. Each fault in a catalogue is injected with real processes and packets,
//! and the first stable verdict must name its cause and location. `SYNOD_FAULTS=all` runs all
//! faults; other values select faults by name.

mod actions;
mod false_positives;
mod faults;
mod harness;
mod postmortems;
mod reported;
mod timeline;

use crate::common::load::Load;
use crate::common::shell::{run, text, until};
use crate::common::{Cluster, output, synod_binary};
use faults::{DEFAULT_CASES, FAULTS, Fault};
use harness::Stage;
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_testkit::skip;

/// The fraction of faults that must be diagnosed correctly.
const RIGHT: f64 = 0.9;

/// Runs a command and parses its JSON output.
fn run_json(endpoints: &str, args: &[&str]) -> Value {
    let done = run(endpoints, &[args, &["--output", "json"]].concat());
    serde_json::from_slice(&done.stdout)
        .unwrap_or_else(|_| panic!("{args:?}: {}", text(&done.stderr)))
}

/// Stops a node with SIGTERM, as a supervisor would.
fn stop(cluster: &mut Cluster, node: usize) {
    cluster.signal(node, "-TERM");
    assert!(cluster.wait_end(node, Duration::from_secs(30)), "{}", cluster.log(node));
}

#[test]
fn injected_faults_are_diagnosed() {
    let selected = std::env::var("SYNOD_FAULTS").unwrap_or_default();
    let is_asked = |fault: &&Fault| match &selected[..] {
        "" => DEFAULT_CASES.contains(&fault.name),
        "all" => true,
        names => names.split(',').any(|name| fault.name.contains(name)),
    };
    if !FAULTS.iter().any(|fault| is_asked(&fault)) {
        assert!(postmortems::has_case(&selected), "no fault has a name with {selected:?}");
        skip("SYNOD_FAULTS selects postmortems only");
    }
    let mut stage = Stage::new();
    let load = Load::start(&stage.cluster, Duration::from_millis(50));
    let mut right = 0;
    let mut times = Vec::new();
    let mut lines = Vec::new();
    for fault in FAULTS.iter().filter(is_asked) {
        let (before, _) = stage.verdict(false);
        assert_eq!(before.0, "", "before {}", fault.name);
        stage.leader = stage.cluster.leader();
        (stage.follower, stage.other) = ((stage.leader + 1) % 3, (stage.leader + 2) % 3);
        (fault.make)(&mut stage);
        let (found, elapsed) = stage.verdict(true);
        let expected = (fault.cause.to_owned(), stage.resolve_location(fault.location));
        let is_right = found == expected;
        if !is_right {
            eprintln!("{:#}", stage.diagnosis().2["incidents"]);
        }
        let verdict = if is_right { found.0 } else { format!("{found:?} instead of {expected:?}") };
        let line = format!("| {} | {verdict} | {:.1} |", fault.name, elapsed.as_secs_f64());
        eprintln!("{line}");
        lines.push(line);
        right += usize::from(is_right);
        times.push(elapsed);
        (fault.mend)(&mut stage);
    }
    drop(load.finish());
    times.sort();
    let total = times.len();
    println!(
        "{}\n{right} of {total} right, in the median after {:?}",
        lines.join("\n"),
        times[total / 2]
    );
    assert!(right as f64 >= total as f64 * RIGHT, "{right} of {total} faults were named");
}

/// A person diagnoses each fault from the console. `SYNOD_GUESSES` names a directory: for each
/// fault, `console` holds the console's URL, and the fault lasts until `guess` exists. At the end,
/// `faults` lists each fault with its guess.
#[test]
#[ignore = "interactive: a person reads the console"]
fn person_diagnoses_faults_from_the_console() {
    let temp_dir = std::env::var("SYNOD_GUESSES").expect("SYNOD_GUESSES names a folder");
    let temp_dir = Path::new(&temp_dir);
    let mut stage = Stage::new();
    let load = Load::start(&stage.cluster, Duration::from_millis(50));
    let mut printed = String::new();
    let mut left: Vec<&Fault> = FAULTS.iter().collect();
    for round in 1..=8 {
        let (before, _) = stage.verdict(false);
        assert_eq!(before.0, "", "before round {round}");
        stage.leader = stage.cluster.leader();
        (stage.follower, stage.other) = ((stage.leader + 1) % 3, (stage.leader + 2) % 3);
        let random = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("the clock is after 1970")
            .subsec_micros();
        let fault = left.swap_remove(random as usize % left.len());
        (fault.make)(&mut stage);
        // Wait for the fault to become visible.
        std::thread::sleep(Duration::from_secs(15));
        let healthy_nodes = [stage.other, stage.follower, stage.leader];
        let answers = |i: &usize| stage.cluster.status(*i).is_some();
        let console_node = healthy_nodes.into_iter().find(answers).unwrap_or(stage.other);
        let console = format!("{round} http://{}/console\n", stage.cluster.endpoint(console_node));
        std::fs::write(temp_dir.join("console"), console).unwrap();
        let guess = loop {
            if let Ok(guess) = std::fs::read_to_string(temp_dir.join("guess")) {
                break guess;
            }
            std::thread::sleep(Duration::from_millis(200));
        };
        std::fs::remove_file(temp_dir.join("console")).unwrap();
        std::fs::remove_file(temp_dir.join("guess")).unwrap();
        let location = stage.resolve_location(fault.location);
        printed += &format!("{}, {} {location}: {}\n", fault.name, fault.cause, guess.trim());
        (fault.mend)(&mut stage);
    }
    drop(load.finish());
    std::fs::write(temp_dir.join("faults"), printed).unwrap();
}

#[test]
fn dead_cluster_is_explained_from_its_data_directory() {
    let mut cluster = Cluster::start(3);
    let program = Path::new(synod_binary());
    let dir = cluster.nodes[1].dir.display().to_string();
    until("the record of all nodes", || {
        output(program, &["explain", "--data-dir", &dir]).1.contains("3 of 3 nodes")
    });
    (0..3).for_each(|i| cluster.kill(i));
    let (ok, _, err) = output(program, &["explain", "--endpoints", &cluster.endpoints()]);
    assert!(!ok && err.contains("--data-dir"), "{err}");
    // One node's recording is enough to know the state of the others.
    let (ok, out, err) = output(program, &["explain", "--data-dir", &dir]);
    assert!(ok, "{out}{err}");
    assert!(out.contains("the last record of") && out.contains("Earlier events:"), "{out}");
    assert!(out.contains("3 of 3 nodes"), "{out}");
}

#[test]
fn doctor_warns_of_old_revisions_before_quota_is_exhausted() {
    let cluster = Cluster::with_settings(1, &["--quota-bytes", "1000000"]);
    let at = cluster.endpoints();
    let value = "x".repeat(90_000);
    (0..10).for_each(|_| assert!(run(&at, &["put", "one", &value]).status.success()));
    let warned = || run_json(&at, &["doctor"])["warnings"].to_string();
    let before = warned();
    assert!(before.contains("is old versions") && before.contains("current values"), "{before}");
    until("the quota to be used up", || !run(&at, &["put", "one", &value]).status.success());
    until("its verdict", || {
        run_json(&at, &["explain"])["incidents"][0]["cause"] == "quota used up"
    });
    let remedy = run_json(&at, &["explain"])["incidents"][0]["remedy"].to_string();
    let compact = remedy.find("compact");
    let delete = remedy.find("delete");
    assert!(compact.is_some() && (delete.is_none() || compact < delete), "{remedy}");
    assert!(run(&at, &["compact", "11"]).status.success());
    until("the remedy to work", || !warned().contains("old versions"));
    assert!(text(&run(&at, &["get", "one"]).stdout).contains(&value));
}

#[test]
fn alert_on_one_node_is_visible_from_others() {
    let mut cluster = Cluster::prepare(3, &[]);
    let rules = cluster.dir().join("own.yml");
    let rule = "groups:\n- name: own\n  interval: 1s\n  rules:\n  - alert: OnlyHere\n    expr: vector(1)\n";
    std::fs::write(&rules, rule).unwrap();
    (0..2).for_each(|i| cluster.spawn(i));
    cluster.spawn_with(2, &["--monitor-rules", rules.to_str().unwrap()]);
    cluster.wait_ready();
    until("the alert at another node", || {
        let alerts = run_json(&cluster.endpoint(0), &["alerts"]);
        let is_it =
            |alert: &Value| alert["labels"]["alertname"] == "OnlyHere" && alert["nodes"][0] == "n2";
        alerts["alerts"].as_array().is_some_and(|alerts| alerts.iter().any(is_it))
    });
}
