//! Services with real agents: one active instance, health, failover.

use crate::common;

#[path = "../../../client/examples/services.rs"]
mod example;

use common::http::http;
use common::shell::{run, synod, text, until};
use common::{Cluster, block_on};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_testkit::scaled;

/// An agent whose instance is healthy while its file exists. It records its transitions in a log
/// that all agents share.
struct Agent {
    child: Child,
    healthy: PathBuf,
}

/// A script that writes heartbeats while it runs, and logs when it gets SIGTERM.
const WORK: &str = r#"
trap 'echo "stopped $SYNOD_INSTANCE $SYNOD_TOKEN" >>"$LOG"; exit 0' TERM
while :; do date +%s%N >"$LOG.$SYNOD_INSTANCE"; sleep 0.05; done
"#;

const PROMOTED: &str = r#"echo "promoted $SYNOD_INSTANCE $SYNOD_TOKEN" >>"$LOG""#;

impl Agent {
    fn start(endpoints: &str, dir: &Path, name: &str, extra: &[&str]) -> Agent {
        let healthy = dir.join(format!("{name}.up"));
        let log = dir.join("log");
        std::fs::write(&healthy, "").unwrap();
        let check = format!("exec:test -e {}", healthy.display());
        let mut args = vec!["service", "register", "web", "--instance", name, "--check", &check];
        args.extend(["--every", "100", "--address", "127.0.0.1:1"]);
        if !extra.contains(&"--on-promote") {
            args.extend(["--on-promote", PROMOTED]);
        }
        args.extend(["--on-demote", "echo \"demoted $SYNOD_INSTANCE\" >>\"$LOG\""]);
        args.extend(extra);
        args.extend(["--", "sh", "-c", WORK]);
        let child = synod(endpoints, &args)
            .env("LOG", log)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Agent { child: child.unwrap(), healthy }
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let term = Command::new("kill").args(["-TERM", &self.child.id().to_string()]).status();
        if term.is_ok_and(|s| s.success()) {
            let started = Instant::now();
            while started.elapsed() < scaled(Duration::from_secs(10)) {
                if self.child.try_wait().is_ok_and(|s| s.is_some()) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The instances with this role.
fn instances_with(endpoints: &str, role: &str) -> Vec<String> {
    let list = text(&run(endpoints, &["service", "list", "web"]).stdout);
    let has_role = |l: &&str| l.contains(role);
    list.lines()
        .filter(has_role)
        .filter_map(|l| l.split_whitespace().nth(1))
        .map(str::to_owned)
        .collect()
}

fn active(endpoints: &str) -> Option<String> {
    let active = instances_with(endpoints, " active ");
    assert!(active.len() <= 1, "{active:?}");
    active.into_iter().next()
}

fn log(dir: &Path) -> Vec<String> {
    let log = std::fs::read_to_string(dir.join("log")).unwrap_or_default();
    log.lines().map(str::to_owned).collect()
}

/// Asserts that each promotion has a greater token and follows the previous instance's stop. An
/// instance interrupted during promotion logs only its demotion.
fn in_order(log: &[String], killed: &[&str]) {
    let (mut serving, mut last): (Option<String>, i64) = (None, 0);
    for line in log {
        let words: Vec<&str> = line.split(' ').collect();
        match words[0] {
            "promoted" => {
                let token: i64 = words[2].parse().unwrap();
                let before = serving.replace(words[1].to_owned());
                let lost = before.as_deref().is_none_or(|b| killed.contains(&b));
                assert!(lost && token > last, "{line}: {log:?}");
                last = token;
            }
            "demoted" => {
                let of_another = serving.take().is_some_and(|s| s != words[1]);
                assert!(!of_another, "{line}: {log:?}");
            }
            _ => {}
        }
    }
}

/// The check probes the command, which runs only on an active instance; the two must not deadlock.
/// A crash-looping command does not count as healthy just because it has restarted.
#[test]
fn health_distinguishes_slow_start_from_crash_loop() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let register = |name: &str, extra: &[&str]| {
        let mut agent = synod(&endpoints, &["service", "register", "web", "--instance", name]);
        agent.args(["--mode", "active/active"]).args(extra);
        let child = agent.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        Agent { child, healthy: PathBuf::new() }
    };
    let port = common::free_ports(1)[0].to_string();
    let check = format!("tcp:127.0.0.1:{port}");
    let serve = format!("sleep 2; exec python3 -m http.server --bind 127.0.0.1 {port}");
    let _serves = register("serves", &["--check", &check, "--", "sh", "-c", &serve]);
    let _ends = register("ends", &["--", "sh", "-c", "sleep 0.2; exit 3"]);
    until("its port answers", || {
        instances_with(&endpoints, "healthy").contains(&"serves".to_owned())
    });
    let reason = "times shortly after starting (exit status: 3)";
    until("its ends", || instances_with(&endpoints, reason) == ["ends"]);
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(
        (instances_with(&endpoints, reason), instances_with(&endpoints, "healthy")),
        (vec!["ends".into()], vec!["serves".into()])
    );
}

#[test]
fn passive_instance_takes_over_from_active() {
    let cluster = Cluster::start(3);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let health = || run(&at, &["service", "health", "web"]);
    assert_eq!(health().status.code(), Some(1));
    let mut a = Agent::start(&at, dir, "a", &[]);
    until("a", || active(&at).as_deref() == Some("a"));
    let b = Agent::start(&at, dir, "b", &[]);
    let c = Agent::start(&at, dir, "c", &[]);
    until("all healthy", || instances_with(&at, "healthy").len() == 3);
    assert!(health().status.success() && active(&at).as_deref() == Some("a"));

    // When the agent dies, its command dies too, and another instance takes over.
    a.kill();
    until("another", || active(&at).is_some_and(|n| n != "a"));
    let beat = || std::fs::read_to_string(dir.join("log.a")).expect("a's heartbeat");
    std::thread::sleep(Duration::from_millis(200));
    let last = beat();
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(beat(), last, "the command of a killed agent kept running");

    // It returns as a passive instance.
    let a = Agent::start(&at, dir, "a", &[]);
    until("a's return", || instances_with(&at, "passive").contains(&"a".to_owned()));
    until("all healthy", || instances_with(&at, "healthy").len() == 3);

    // The active instance fails its checks, and recovers as a passive one.
    let instances = [("a", &a), ("b", &b), ("c", &c)];
    let failing = active(&at).expect("an instance is active");
    let (_, agent) = instances.iter().find(|(n, _)| *n == failing).unwrap();
    std::fs::remove_file(&agent.healthy).unwrap();
    until("another", || active(&at).is_some_and(|n| n != failing));
    until("its failure", || instances_with(&at, "failing").contains(&failing));
    std::fs::write(&agent.healthy, "").unwrap();
    until("its recovery", || instances_with(&at, "healthy").len() == 3);
    assert_ne!(active(&at).as_deref(), Some(failing.as_str()), "it takes nothing back");

    // Manual failover.
    let before = active(&at).expect("an instance is active");
    let to = instances.iter().map(|(n, _)| *n).find(|n| **n != before).unwrap();
    let moved = run(&at, &["service", "failover", "web", "--to", to]);
    assert!(moved.status.success(), "{}", text(&moved.stderr));
    assert!(
        text(&moved.stdout).starts_with(&format!("{to} is now active, with token")),
        "{moved:?}"
    );
    assert_eq!(active(&at).as_deref(), Some(to));
    let second_failover = run(&at, &["service", "failover", "web", "--to", to]);
    assert!(text(&second_failover.stderr).contains("is already active"), "{second_failover:?}");
    let nobody = run(&at, &["service", "failover", "web", "--to", "x"]);
    assert!(text(&nobody.stderr).contains("no healthy instance x"), "{nobody:?}");
    drop((a, b, c));
    assert_eq!(text(&run(&at, &["service", "list"]).stdout), "");
    in_order(&log(dir), &["a"]);
}

#[test]
fn active_active_mode_activates_all_healthy_instances() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let extra = ["--mode", "active/active"];
    let agents: Vec<Agent> =
        ["a", "b"].iter().map(|n| Agent::start(&at, dir.path(), n, &extra)).collect();
    until("both", || instances_with(&at, " active ").len() == 2);
    std::fs::remove_file(&agents[0].healthy).unwrap();
    until("one", || instances_with(&at, " active ") == ["b"]);
    let stuck = run(&at, &["service", "failover", "web"]);
    assert!(text(&stuck.stderr).contains("active/active"), "{stuck:?}");
}

#[test]
fn failed_promotion_lets_another_instance_take_over() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let broken = Agent::start(&at, dir.path(), "broken", &["--on-promote", "exit 9"]);
    until("its refusal", || {
        instances_with(&at, "failing: could not be promoted: exit 9") == ["broken"]
    });
    let _whole = Agent::start(&at, dir.path(), "whole", &[]);
    until("the other", || active(&at).as_deref() == Some("whole"));
    drop(broken);
}

/// An application reports its own health. When the reports stop, the phi accrual detector notices
/// long before the TTL expires.
#[test]
fn self_reporting_instance_fails_when_reports_stop() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let extra = ["--check", "ttl:60", "--phi-pause", "300"];
    let _agent = Agent::start(&at, dir.path(), "a", &extra);
    until("its record", || !instances_with(&at, "passive").is_empty());
    assert!(active(&at).is_none(), "it has not reported yet");
    let report = |what: &str| {
        let done = run(&at, &["service", "report", "web", "--instance", "a", what, "--why", "ill"]);
        assert!(done.status.success(), "{done:?}");
    };
    let beat = |times: usize, what: &str| {
        for _ in 0..times {
            report(what);
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    beat(20, "healthy");
    until("its leadership", || {
        report("healthy");
        active(&at).is_some()
    });
    report("unhealthy");
    until("its failure", || instances_with(&at, "failing: it reports: ill") == ["a"]);
    assert!(active(&at).is_none());
    until("its recovery", || {
        report("healthy");
        active(&at).is_some()
    });
    beat(20, "healthy");
    let started = Instant::now();
    until("its silence", || {
        instances_with(&at, "failing: the instance has sent no report") == ["a"]
    });
    assert!(started.elapsed() < scaled(Duration::from_secs(20)), "{:?}", started.elapsed());
    let unregistered = run(&at, &["service", "report", "web", "--instance", "x", "healthy"]);
    assert!(text(&unregistered.stderr).contains("no instance"), "{unregistered:?}");
}

/// A script whose graceful shutdown takes two seconds, longer than its session's TTL.
const SLOW: &str = r#"
trap 'sleep 2; echo "stopped $SYNOD_INSTANCE" >>"$LOG"; exit 0' TERM
echo "begun $SYNOD_INSTANCE" >>"$LOG"
while :; do sleep 0.05; done
"#;

/// A command gets time to shut down after SIGTERM, and no other instance starts before it exits.
#[test]
fn command_shuts_down_before_successor_starts() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let start = |name: &str| {
        let args = ["service", "register", "web", "--instance", name, "--", "sh", "-c", SLOW];
        let mut command = synod(&at, &args);
        command.env("LOG", dir.path().join("log")).stdout(Stdio::null()).stderr(Stdio::null());
        Agent { child: command.spawn().unwrap(), healthy: PathBuf::new() }
    };
    let _a = start("a");
    until("a is active", || active(&at).as_deref() == Some("a"));
    let _b = start("b");
    until("b is healthy", || instances_with(&at, " healthy").len() == 2);
    let done = run(&at, &["service", "failover", "web"]);
    assert!(done.status.success(), "{done:?}");
    until("b has begun", || log(dir.path()).len() >= 3);
    assert_eq!(log(dir.path())[..3], ["begun a", "stopped a", "begun b"]);
}

/// A hook's children are killed when its agent steps down or is killed.
#[test]
fn interrupted_hook_is_killed_with_its_children() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let hook = r#"echo begun >>"$LOG"; sh -c 'sleep 2; echo "promoted late" >>"$LOG"'; true"#;
    let mut agent = Agent::start(&at, dir.path(), "a", &["--on-promote", hook]);
    until("its hook", || !log(dir.path()).is_empty());
    agent.kill();
    let agent = Agent::start(&at, dir.path(), "a", &["--on-promote", hook]);
    until("its next hook", || log(dir.path()).iter().filter(|l| *l == "begun").count() == 2);
    drop(agent);
    std::thread::sleep(Duration::from_millis(2_500));
    let log = log(dir.path());
    assert!(!log.contains(&"promoted late".to_owned()), "{log:?}");
}

/// A second agent for an existing instance is rejected, as is one with a different mode. The
/// existing instance is unaffected.
#[test]
fn duplicate_instance_and_conflicting_mode_are_rejected() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let _a = Agent::start(&at, dir.path(), "a", &[]);
    until("a", || active(&at).as_deref() == Some("a"));
    let refused = |args: &[&str], why: &str| {
        let all_args = [&["service", "register", "web", "--instance"][..], args].concat();
        let started = Instant::now();
        let done = run(&at, &all_args);
        assert_eq!(done.status.code(), Some(1), "{done:?}");
        assert!(text(&done.stderr).contains(why), "{done:?}");
        assert!(started.elapsed() < scaled(Duration::from_secs(5)), "{:?}", started.elapsed());
    };
    refused(&["a", "--", "sleep", "60"], "already registered this instance");
    refused(
        &["b", "--mode", "active/active", "--", "sleep", "60"],
        "the service is active/passive",
    );
    refused(&["b/c"], "printable");
    assert_eq!(active(&at).as_deref(), Some("a"));
    let health = run(&at, &["service", "health", "web"]);
    assert_eq!(text(&health.stdout), "1 active, 1 healthy, 1 instances\n");
    // A service name does not match by prefix.
    assert_eq!(text(&run(&at, &["service", "list", "we"]).stdout), "");
}

/// An instance stops being active when its lock is released, whoever released it.
#[test]
fn active_instance_stops_when_it_loses_leadership() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let promoted = format!(r#"{PROMOTED}; echo "$SYNOD_SEQUENCER" >"$LOG.sequencer""#);
    let extra = ["--on-promote", &promoted[..], "--ttl", "60"];
    let _a = Agent::start(&at, dir.path(), "a", &extra);
    until("a", || active(&at).as_deref() == Some("a"));
    let _b = Agent::start(&at, dir.path(), "b", &extra);
    until("b", || instances_with(&at, " healthy").len() == 2);
    let sequencer =
        std::fs::read_to_string(dir.path().join("log.sequencer")).expect("the file is readable");
    let release = v1::LockReleaseRequest { sequencer: sequencer.trim().to_owned() };
    block_on(async { LockClient::new(cluster.channel(0)).release(release).await.unwrap() });
    until("b is active", || active(&at).as_deref() == Some("b"));
    until("a is passive", || log(dir.path()).contains(&"demoted a".to_owned()));
    let beat = || std::fs::read_to_string(dir.path().join("log.a")).expect("a's heartbeat");
    let last = beat();
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(beat(), last, "a's command kept running");
}

/// After a manual failover, the instances that stepped aside are candidates again.
#[test]
fn instances_remain_candidates_after_manual_failover() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let mut a = Agent::start(&at, dir.path(), "a", &[]);
    until("a", || active(&at).as_deref() == Some("a"));
    let _b = Agent::start(&at, dir.path(), "b", &[]);
    until("b is healthy", || instances_with(&at, " healthy").len() == 2);
    assert!(run(&at, &["service", "failover", "web", "--to", "b"]).status.success());
    assert!(run(&at, &["service", "failover", "web", "--to", "a"]).status.success());
    std::thread::sleep(Duration::from_millis(500));
    a.kill();
    let started = Instant::now();
    until("b", || active(&at).as_deref() == Some("b"));
    assert!(started.elapsed() < scaled(Duration::from_millis(3_500)), "{:?}", started.elapsed());
}

/// An unavailable cluster gives a different exit code than a negative result, and does so promptly.
#[test]
fn quorum_loss_has_distinct_exit_code() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let code = |args: &[&str]| {
        let started = Instant::now();
        let done = run(&endpoints, args).status.code();
        assert!(
            started.elapsed() < scaled(Duration::from_secs(9)),
            "{args:?}: {:?}",
            started.elapsed()
        );
        done
    };
    assert_eq!(code(&["service", "health", "web"]), Some(1));
    assert_eq!(code(&["service", "failover", "web"]), Some(1));
    cluster.kill(0);
    cluster.kill(1);
    for subcommand in ["health", "list", "failover"] {
        assert_eq!(
            code(&["service", subcommand, "web", "--timeout", "2",]),
            Some(69),
            "{subcommand}"
        );
    }
}

/// Missing reports fail an instance regardless of `--fall`, and the list shows the latest reason.
#[test]
fn silence_fails_immediately_and_failure_reason_is_updated() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let extra = ["--check", "ttl:60", "--fall", "600", "--rise", "1"];
    let _agent = Agent::start(&at, dir.path(), "a", &extra);
    until("its record", || !instances_with(&at, "passive").is_empty());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(synod_client::Client::connect([&at])).unwrap();
    let report = |health: Result<(), &str>| {
        runtime.block_on(client.report("web", "a", health)).unwrap();
    };
    until("its leadership", || {
        std::thread::sleep(Duration::from_millis(80));
        report(Ok(()));
        active(&at).is_some()
    });
    for _ in 0..20 {
        std::thread::sleep(Duration::from_millis(100));
        report(Ok(()));
    }
    let started = Instant::now();
    until("its silence", || {
        instances_with(&at, "failing: the instance has sent no report") == ["a"]
    });
    assert!(started.elapsed() < scaled(Duration::from_millis(2_500)), "{:?}", started.elapsed());
    report(Err("ill"));
    until("its reason", || instances_with(&at, "failing: it reports: ill") == ["a"]);
    report(Err("disk full"));
    until("its next reason", || instances_with(&at, "failing: it reports: disk full") == ["a"]);
}

/// Uses the client crate, then the JSON API.
#[test]
fn services_work_without_an_agent() {
    let cluster = Cluster::start(1);
    block_on(example::show(&[cluster.endpoint(0)])).unwrap();
    let post = |path: &str, body: &str| -> serde_json::Value {
        let path = format!("/synod/v1/{path}");
        let (_, answer) = http(&cluster.endpoint(0), "POST", &path, body);
        serde_json::from_str(&answer).unwrap_or_else(|e| panic!("{path}: {answer:?}: {e}"))
    };
    let session = post("session/open", r#"{"ttl_s": 60}"#)["session"].as_str().unwrap().to_owned();
    let register = |extra: &str| {
        let registration =
            format!(r#"{{"service": "web", "instance": "a", "session": "{session}"{extra}}}"#);
        post("service/register", &registration)
    };
    let done = register(r#", "mode": "ACTIVE_ACTIVE", "health": "HEALTHY", "active": true"#);
    assert!(done["header"].is_object(), "{done}");
    let list = post("service/list", "{}");
    assert_eq!(list["instances"][0]["mode"], "ACTIVE_ACTIVE", "{list}");
    assert_eq!(list["instances"][0]["active"], true, "{list}");
    assert_eq!(post("service/health", r#"{"service": "web"}"#)["healthy"], 1);
    let moved = post("service/failover", r#"{"service": "web"}"#);
    assert!(moved["message"].as_str().is_some_and(|m| m.contains("active/active")), "{moved}");
    let nobody = post(
        "service/register",
        r#"{"service": "web", "instance": "b", "session": "7", "mode": "ACTIVE_ACTIVE"}"#,
    );
    assert!(nobody["message"].as_str().is_some_and(|m| m.contains("no session")), "{nobody}");
}

/// An agent whose stderr is closed keeps running, and its instance can still be demoted.
#[test]
fn agent_survives_closed_stderr() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let healthy = dir.path().join("a.up");
    std::fs::write(&healthy, "").unwrap();
    let check = format!("exec:test -e {}", healthy.display());
    let args = ["service", "register", "web", "--instance", "a", "--check", &check];
    let extra = ["--every", "50", "--on-demote", "echo demoted >>\"$LOG\""];
    let mut command = synod(&at, &[&args[..], &extra].concat());
    command.env("LOG", dir.path().join("log")).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut agent = Agent { child: command.spawn().unwrap(), healthy };
    let mut line = String::new();
    let printed = agent.child.stderr.take().unwrap();
    BufReader::new(printed).read_line(&mut line).unwrap();
    assert!(line.contains("is healthy"), "{line}");
    until("its leadership", || active(&at).is_some());
    std::fs::remove_file(&agent.healthy).unwrap();
    until("its demotion", || log(dir.path()) == ["demoted"]);
    until("its failure", || instances_with(&at, "failing") == ["a"]);
    assert!(agent.child.try_wait().unwrap().is_none(), "it has ended");
}

/// Starts an agent with a custom command.
fn agent_of(endpoints: &str, dir: &Path, name: &str, extra: &[&str], command: &str) -> Agent {
    let args = [&["service", "register", "web", "--instance", name], extra];
    let mut process =
        synod(endpoints, &[&args.concat()[..], &["--", "sh", "-c", command]].concat());
    process.env("LOG", dir.join("log")).stdout(Stdio::null()).stderr(Stdio::null());
    Agent { child: process.spawn().unwrap(), healthy: PathBuf::new() }
}

/// Waits for a file, and returns the number in it.
fn number(path: &Path) -> u32 {
    let read = || std::fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'));
    until("a number in a file", || read().is_some());
    read().and_then(|text| text.trim().parse().ok()).unwrap()
}

fn is_alive(process: u32) -> bool {
    // A zombie counts as dead.
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, after)| !after.trim_start().starts_with('Z'))
}

/// Once another instance may become active, none of the command's descendants may keep running.
#[test]
fn session_loss_kills_descendants_outside_process_group() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let work = r#"setsid sh -c 'echo $$ >"$LOG.$SYNOD_SESSION"; exec sleep 1000' & wait"#;
    let _a = agent_of(&at, dir.path(), "a", &["--ttl", "60"], work);
    until("a", || active(&at).is_some());
    let list = run(&at, &["service", "list", "web", "--output", "json"]);
    let a: serde_json::Value = serde_json::from_slice(&list.stdout).unwrap();
    let session = a["session"].as_str().unwrap();
    let child_pid = number(&dir.path().join(format!("log.{session}")));
    let id = i64::from_str_radix(session, 16).unwrap();
    let body = format!(r#"{{"session": "{id}"}}"#);
    http(&cluster.endpoint(0), "POST", "/synod/v1/session/close", &body);
    until("it to end", || !is_alive(child_pid));
}

/// An agent paused past its session's expiry resumes as passive, and its command has not run since
/// the expiry.
#[test]
fn paused_agent_does_not_cause_two_active_instances() {
    let cluster = Cluster::start(3);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let a = Agent::start(&at, dir, "a", &[]);
    until("a", || active(&at).as_deref() == Some("a"));
    let _b = Agent::start(&at, dir, "b", &[]);
    until("both healthy", || instances_with(&at, "healthy").len() == 2);
    let signal = |name: &str| {
        let pid = a.child.id().to_string();
        assert!(Command::new("kill").args(["-s", name, &pid]).status().unwrap().success());
    };
    signal("STOP");
    until("b's promotion", || log(dir).iter().any(|l| l.starts_with("promoted b")));
    let beat = || std::fs::read_to_string(dir.join("log.a")).expect("a's heartbeat");
    let last = beat();
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(beat(), last, "the command of a paused agent kept running");
    signal("CONT");
    until("a's return", || instances_with(&at, "passive") == ["a"]);
    assert_eq!((active(&at).as_deref(), beat()), (Some("b"), last));
    // Its demotion hook runs late, and no instance was promoted twice.
    until("its demotion", || log(dir).last().is_some_and(|l| l == "demoted a"));
    assert_eq!(log(dir).len(), 3, "{:?}", log(dir));
}

/// An instance is healthy while its HTTP check passes and its TCP port is open.
#[test]
fn http_and_tcp_checks_determine_health() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let page = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = page.local_addr().unwrap();
    let status = std::sync::Arc::new(std::sync::atomic::AtomicU16::new(204));
    let shared_status = status.clone();
    std::thread::spawn(move || {
        for mut stream in page.incoming().flatten() {
            use std::io::{Read, Write};
            let _ = stream.read(&mut [0; 1_024]);
            let status = shared_status.load(std::sync::atomic::Ordering::Relaxed);
            let _ = write!(stream, "HTTP/1.1 {status} x\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let checks = [format!("http://{address}/health"), format!("tcp:{address}")];
    let extra = ["--check", &checks[0], "--check", &checks[1], "--every", "100"];
    let _a = agent_of(&at, dir.path(), "a", &extra, "exec sleep 1000");
    until("a", || active(&at).is_some());
    status.store(503, std::sync::atomic::Ordering::Relaxed);
    until("its failure", || instances_with(&at, "failing") == ["a"]);
    status.store(302, std::sync::atomic::Ordering::Relaxed);
    until("a again", || active(&at).is_some());

    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let check = format!("tcp:{}", closed.local_addr().unwrap());
    let _b = agent_of(&at, dir.path(), "b", &["--check", &check, "--every", "100"], "sleep 1000");
    until("b", || instances_with(&at, "healthy").len() == 2);
    drop(closed);
    until("b's failure", || instances_with(&at, "failing") == ["b"]);
}

/// A slow shutdown is cut short as soon as another instance may become active.
#[test]
fn instance_deposed_during_shutdown_is_killed_immediately() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let ignores_sigterm = r#"trap 'echo asked >"$LOG"' TERM; echo "$SYNOD_SEQUENCER" >"$LOG.sequencer"
        echo $$ >"$LOG.pid"; while :; do sleep 0.05; done"#;
    let _a = agent_of(&at, dir.path(), "a", &["--ttl", "60"], ignores_sigterm);
    let process = number(&dir.path().join("log.pid"));
    let _b = Agent::start(&at, dir.path(), "b", &[]);
    until("b", || instances_with(&at, " healthy").len() == 2);
    let mut moving = synod(&at, &["service", "failover", "web"]);
    let mut moving = moving.stdout(Stdio::null()).spawn().unwrap();
    until("a word", || log(dir.path()) == ["asked"]);
    let started = Instant::now();
    let sequencer =
        std::fs::read_to_string(dir.path().join("log.sequencer")).expect("the file is readable");
    let release = v1::LockReleaseRequest { sequencer: sequencer.trim().to_owned() };
    block_on(async { LockClient::new(cluster.channel(0)).release(release).await.unwrap() });
    until("it to end", || !is_alive(process));
    // Otherwise the grace period would be five seconds.
    assert!(started.elapsed() < scaled(Duration::from_millis(4_500)), "{:?}", started.elapsed());
    moving.wait().unwrap();
}

#[test]
fn active_active_instance_retries_failed_promotion() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let extra = ["--mode", "active/active", "--on-promote", "test -f \"$LOG.ok\""];
    let _a = Agent::start(&at, dir.path(), "a", &extra);
    until("its refusal", || instances_with(&at, "failing: could not be promoted") == ["a"]);
    std::fs::write(dir.path().join("log.ok"), "").unwrap();
    until("its turn", || {
        instances_with(&at, " active ") == ["a"] && instances_with(&at, " healthy") == ["a"]
    });
}

/// Any graceful shutdown of an agent demotes its instance.
#[test]
fn agent_demotes_its_instance_on_sighup_and_sigquit() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    for name in ["HUP", "QUIT"] {
        let mut agent = Agent::start(&at, dir.path(), name, &[]);
        until("its turn", || active(&at).as_deref() == Some(name));
        let kill = Command::new("kill").args(["-s", name, &agent.child.id().to_string()]).status();
        assert!(kill.expect("kill runs").success());
        assert_eq!(agent.child.wait().unwrap().code(), Some(0), "{name}");
        assert_eq!(log(dir.path()).last(), Some(&format!("demoted {name}")));
    }
}

/// The last of several rapid failover requests wins: no instance steps aside for a superseded one.
#[test]
fn rapid_failovers_leave_no_gap() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let _all: Vec<Agent> =
        ["a", "b", "c"].iter().map(|name| Agent::start(&at, dir.path(), name, &[])).collect();
    until("all", || instances_with(&at, " healthy").len() == 3 && active(&at).is_some());
    let first = active(&at).expect("an instance is active");
    let other = if first == "c" { "b" } else { "c" };
    // An instance that stepped aside needlessly would stay aside for five seconds.
    for to in [&["--to", other][..], &["--to", &first], &[], &[], &[]] {
        let moved = run(&at, &[&["service", "failover", "web", "--within", "4"], to].concat());
        assert!(moved.status.success(), "{to:?}: {moved:?}");
    }
}

/// A failover does not wait for an instance whose promotion failed.
#[test]
fn failover_reports_failed_promotion() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let _a = Agent::start(&at, dir.path(), "a", &[]);
    until("a", || active(&at).as_deref() == Some("a"));
    let _b = Agent::start(&at, dir.path(), "b", &["--on-promote", "exit 9"]);
    until("b", || instances_with(&at, " healthy").len() == 2);
    // With an unlimited timeout, only the failure can end the wait.
    let max_timeout = u64::MAX.to_string();
    let moved = run(&at, &["service", "failover", "web", "--to", "b", "--within", &max_timeout]);
    assert_eq!(moved.status.code(), Some(1));
    let words = text(&moved.stderr);
    assert!(words.contains("b did not take over: failing: could not be promoted"), "{words}");
    until("a again", || active(&at).as_deref() == Some("a"));
    // The same holds without a target, when no instance can be promoted.
    until("b", || instances_with(&at, " healthy").len() == 2);
    let moved = run(&at, &["service", "failover", "web", "--within", &max_timeout]);
    let words = text(&moved.stderr);
    assert!(words.contains("no instance took over: b: failing: could not be"), "{words}");
}

/// Returns the first line of an agent's stderr.
fn first_stderr_line(endpoints: &str, extra: &[&str]) -> String {
    let args = [&["service", "register", "web", "--instance", "x"][..], extra].concat();
    let mut command = synod(endpoints, &args);
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut agent = Agent { child, healthy: PathBuf::new() };
    let mut line = String::new();
    let printed = agent.child.stderr.take().unwrap();
    BufReader::new(printed).read_line(&mut line).unwrap();
    line
}

#[test]
fn agent_reports_why_registration_fails() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    // A permanent error is not retried.
    let done = run(&endpoints, &["service", "register", "web", "--ttl", "99999999999999"]);
    assert_eq!(done.status.code(), Some(1), "{done:?}");
    // The list has one line per instance, whatever characters a record contains.
    let body = r#"{"ttl_s": 60}"#;
    let (_, opened) = http(&cluster.endpoint(0), "POST", "/synod/v1/session/open", body);
    let opened: serde_json::Value = serde_json::from_str(&opened).unwrap();
    let session = opened["session"].as_str().unwrap();
    let registration = format!(
        r#"{{"service": "web", "instance": "a", "session": "{session}", "health": "FAILING",
            "address": "x\nweb b", "why": "y\nweb c\u001b[2J"}}"#
    );
    http(&cluster.endpoint(0), "POST", "/synod/v1/service/register", &registration);
    let list = text(&run(&endpoints, &["service", "list", "web"]).stdout);
    assert!(list.lines().count() == 1 && !list.contains('\u{1b}'), "{list:?}");
    cluster.kill(0);
    cluster.kill(1);
    let line = first_stderr_line(&endpoints, &[]);
    assert!(line.contains("the cluster is not responding"), "{line}");
}
