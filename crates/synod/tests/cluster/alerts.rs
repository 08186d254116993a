//! Alerting on real clusters: built-in rules, user-supplied rules, and the related commands.

use crate::common;
use crate::common::synod_binary;

use common::Cluster;
use common::http::http;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use synod_monitor_rules::RuleFile;
use synod_promql::ast::Expr;
use synod_promql::{NAME, Node};
use synod_testkit::{require_peer, scaled};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn synod(args: &[&str]) -> Output {
    Command::new(synod_binary()).args(args).output().expect("synod runs")
}

fn promtool(args: &[&str]) -> Output {
    let program = root().join("target/peers/deb/prometheus/usr/bin/promtool");
    require_peer(&program);
    Command::new(program).args(args).output().expect("promtool runs")
}

fn text(out: &Output) -> String {
    let combined = [&out.stdout[..], &out.stderr[..]].concat();
    String::from_utf8_lossy(&combined).into_owned()
}

/// Collects the metric names in an expression.
fn names(node: &Node, found: &mut BTreeSet<String>) {
    let add_name = |s: &synod_promql::ast::Selector, found: &mut BTreeSet<String>| {
        let name = s.matchers.iter().find(|m| m.name == NAME).and_then(|m| m.equal_to());
        found.insert(name.expect("a selector with a name").to_owned());
    };
    match &node.expr {
        Expr::Number(_) | Expr::Text(_) => {}
        Expr::Vector(selector) | Expr::Matrix { selector, .. } => add_name(selector, found),
        Expr::Subquery { inner, .. }
        | Expr::Minus(inner)
        | Expr::Plus(inner)
        | Expr::Paren(inner) => {
            names(inner, found);
        }
        Expr::Call { args, .. } => args.iter().for_each(|a| names(a, found)),
        Expr::Aggregate { param, inner, .. } => {
            param.iter().for_each(|p| names(p, found));
            names(inner, found);
        }
        Expr::Binary { left, right, .. } => {
            names(left, found);
            names(right, found);
        }
    }
}

fn names_of(file: &Path) -> BTreeSet<String> {
    let text = std::fs::read_to_string(file).unwrap();
    let rules = RuleFile::parse(&text).unwrap_or_else(|e| panic!("{}: {e:?}", file.display()));
    let mut found = BTreeSet::new();
    for rule in rules.groups.iter().flat_map(|g| &g.rules) {
        if let synod_monitor_rules::Expression::Series(node) = &rule.expr {
            names(node, &mut found);
        }
    }
    found
}

fn get(cluster: &Cluster, path: &str) -> Option<Value> {
    let (status, body) = http(&cluster.endpoint(0), "GET", path, "");
    (status == 200).then(|| serde_json::from_str(&body).unwrap())
}

fn until<T>(description: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        let error = match look() {
            Ok(found) => return found,
            Err(error) => error,
        };
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{description}: {error}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Returns the number of rules if all were evaluated without an error.
fn healthy(cluster: &Cluster) -> Result<usize, String> {
    let answer = get(cluster, "/api/v1/rules").ok_or("not ready")?;
    let groups = answer["data"]["groups"].as_array().unwrap().clone();
    let rules = groups.iter().flat_map(|g| g["rules"].as_array().unwrap().clone());
    let rules: Vec<Value> = rules.collect();
    match rules.iter().find(|r| r["health"] != "ok") {
        Some(rule) => Err(format!("{rule}")),
        None => Ok(rules.len()),
    }
}

#[test]
fn builtin_and_etcd_alerts_evaluate_and_detect_node_loss() {
    let dir = tempfile::tempdir().unwrap();
    let quick = "groups: [{name: quick, interval: 500ms, rules: [{alert: Down, expr: node_status == 0, \
                 for: 1s, labels: {severity: page}, annotations: {summary: '{{ $labels.node }} is gone'}}]}]";
    std::fs::write(dir.path().join("quick.yml"), quick).unwrap();
    let mixin = root().join("crates/synod/tests/cluster/alerts/etcd_mixin.yml");
    let rules = format!("{},{}", dir.path().join("*.yml").display(), mixin.display());
    // Nothing listens on this port, but configuring it exports the receiver metrics.
    let settings = [
        "--monitor-scrape-ms",
        "200",
        "--monitor-rules",
        &rules,
        "--monitor-webhooks",
        "http://127.0.0.1:1/",
        // Likewise, export the job and ZooKeeper metrics.
        "--jobs",
        "--listen-zookeeper-urls",
        "http://127.0.0.1:0",
    ];
    let mut cluster = Cluster::with_settings(3, &settings);
    let endpoint = cluster.endpoint(0);
    let put = synod(&["put", "a", "b", "--endpoints", &endpoint]);
    assert!(put.status.success(), "{}", text(&put));
    // An unschedulable service has metrics but never starts a process.
    let service = ["--gpus", "9", "--anyway", "--detach", "--command", "true"];
    let deployed = synod(&[&["deploy", "web", "--endpoints", &endpoint], &service[..]].concat());
    assert!(deployed.status.success(), "{}", text(&deployed));
    let shipped = root().join("alerts/synod.yml");
    // Only nodes with TLS, objects or backups export these, or nodes that see an incident, a forecast,
    // an objective or a shortened retention.
    let other_prefixes = [
        "synod_service_incident",
        "synod_backup",
        "synod_certificate",
        "synod_events_shortened",
        "synod_forecast",
        "synod_route",
        "synod_tls",
        "synod_object",
    ];
    let is_own = |name: &&String| !other_prefixes.iter().any(|other| name.starts_with(other));
    for name in names_of(&shipped).union(&names_of(&mixin)).filter(is_own) {
        until("every name is exported", || {
            let path = format!("/api/v1/query?nodes=local&query=count({name})");
            let answer = get(&cluster, &path).ok_or("not ready")?;
            let count = answer["data"]["result"][0]["value"][1].as_str();
            count.map(drop).ok_or_else(|| format!("no series {name}"))
        });
    }
    let count = until("all rules evaluate", || healthy(&cluster));
    assert!(count > 45, "{count} rules");
    let firing = |cluster: &Cluster| -> Vec<String> {
        let answer = get(cluster, "/api/v1/alerts").unwrap();
        let alerts = answer["data"]["alerts"].as_array().unwrap().clone();
        let firing = alerts.iter().filter(|a| a["state"] == "firing");
        firing.map(|a| a["labels"]["alertname"].as_str().unwrap().to_owned()).collect()
    };
    // On a busy machine, a scrape can miss its 200 ms and raise an alert for a moment.
    until("no alert fires in a new cluster", || {
        let mut unexpected = firing(&cluster);
        // The test machine may really be low on disk or memory.
        unexpected.retain(|n| !["SynodDiskNearlyFull", "SynodMemoryLow"].contains(&n.as_str()));
        if unexpected.is_empty() { Ok(()) } else { Err(format!("{unexpected:?}")) }
    });
    let listed = text(&synod(&["rules", "list", "--endpoints", &endpoint]));
    assert!(listed.contains("synod-disk in synod.yml, evaluated every 15s"), "{listed}");
    let listed: Vec<String> =
        listed.lines().map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let expected = "ok inactive SynodNodeDown node_status{job=~\".*synod.*\"} == 0 or on (job, instance) up{job=~\".*synod.*\"} == 0".to_owned();
    assert!(listed.contains(&expected), "{listed:?}");
    cluster.kill(2);
    let reported = until("the loss is reported", || {
        let reported = text(&synod(&["alerts", "--endpoints", &endpoint]));
        let page = reported.lines().any(|l| l.starts_with("firing") && l.contains("page"));
        if page { Ok(reported) } else { Err(reported) }
    });
    assert!(reported.contains("n2 is gone"), "{reported}");
    let json = synod(&["alerts", "--output", "json", "--endpoints", &endpoint]);
    let json: Value = serde_json::from_slice(&json.stdout).unwrap();
    assert!(json["alerts"].to_string().contains("\"alertname\":\"Down\""), "{json}");
    // Two of three nodes are a quorum; one is not.
    let lacks_members =
        |firing: Vec<String>| firing.iter().any(|name| name == "InsufficientMembers");
    assert!(!lacks_members(firing(&cluster)), "{:?}", firing(&cluster));
    cluster.kill(1);
    until("the loss of the quorum is reported", || match lacks_members(firing(&cluster)) {
        true => Ok(()),
        false => Err("not yet".to_owned()),
    });
}

#[test]
fn builtin_alert_tests_pass_in_synod_and_promtool() {
    let file = root().join("alerts/synod_test.yml");
    let path = file.to_str().unwrap();
    for out in [synod(&["rules", "test", path]), promtool(&["test", "rules", path])] {
        assert!(out.status.success(), "{}", text(&out));
    }
    let tests = std::fs::read_to_string(&file).unwrap();
    let rules = root().join("alerts/synod.yml");
    let checked = synod(&["rules", "check", "--lint-fatal", rules.to_str().unwrap()]);
    assert!(checked.status.success(), "{}", text(&checked));
    let rules = std::fs::read_to_string(&rules).unwrap();
    assert_eq!(text(&synod(&["rules", "shipped"])), rules, "the built-in rules");
    for rule in RuleFile::parse(&rules).unwrap().groups.iter().flat_map(|g| &g.rules) {
        assert!(tests.contains(rule.name()), "{} has no test", rule.name());
    }
}

#[test]
fn rules_check_and_test_match_promtool_exit_codes() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name).display().to_string();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write(
        "good.yml",
        "groups: [{name: g, rules: [{record: a, expr: up}, {alert: A, expr: a == 0}]}]",
    );
    write(
        "twice.yml",
        "groups: [{name: g, rules: [{record: a, expr: up}, {record: a, expr: down}]}]",
    );
    write(
        "bad.yml",
        "groups:\n- name: g\n  rules:\n  - alert: A\n    expr: up ==\n  - record: b\n",
    );
    let test = |rules: &str, value: u32| {
        format!(
            "rule_files: [{rules}]\ntests:\n- name: one\n  interval: 1m\n  \
             input_series: [{{series: up, values: '3 4'}}]\n  promql_expr_test:\n  \
             - {{expr: a, eval_time: 1m, exp_samples: [{{labels: a, value: {value}}}]}}\n"
        )
    };
    write("pass.yml", &test("good.yml", 4));
    write("fail.yml", &test("good.yml", 5));
    write("none.yml", &test("bad.yml", 4));
    let cases: [(&[&str], &[&str]); 9] = [
        (&["check", "good.yml"], &["SUCCESS: 2 rules found"]),
        (
            &["check", "bad.yml"],
            &["bad.yml: 5:11: group \"g\", rule 1, \"A\": could not parse expression"],
        ),
        (&["check", "good.yml", "bad.yml"], &["1 of 2 files cannot be used"]),
        (&["check", "missing.yml"], &["No such file"]),
        (&["check", "twice.yml"], &["more than one rule a"]),
        (&["check", "twice.yml", "--lint-fatal"], &[]),
        (&["test", "pass.yml"], &["SUCCESS"]),
        (&["test", "fail.yml"], &["test \"one\" (line 3): query \"a\" at 1m", "- a 5", "+ a 4"]),
        (&["test", "none.yml", "pass.yml"], &["the tests of 1 of 2 files failed"]),
    ];
    for (args, wanted) in cases {
        let resolved_args: Vec<String> = args[1..]
            .iter()
            .map(|a| if a.starts_with("--") { (*a).to_owned() } else { path_of(a) })
            .collect();
        let rest: Vec<&str> = resolved_args.iter().map(String::as_str).collect();
        let synod_output = synod(&[&["rules", args[0]], &rest[..]].concat());
        let promtool_output = promtool(&[&[args[0], "rules"], &rest[..]].concat());
        let our_output = text(&synod_output);
        let their_output = text(&promtool_output);
        assert_eq!(
            synod_output.status.code(),
            promtool_output.status.code(),
            "{args:?}\n{our_output}\n{their_output}"
        );
        for part in wanted {
            assert!(our_output.contains(part), "{args:?}: {our_output}");
        }
    }
}
