//! The rules, scrape targets and retention that the cluster stores, while nodes die.

use crate::alert_messages::{Webhook, push, wait_for_line, wait_until};
use crate::common::Cluster;
use crate::common::http::{http, http_with, try_http};
use crate::common::shell::{fails_with, run, succeeds, text};
use crate::console::scenario;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

/// Writes a file for a command, and returns its path.
pub(crate) fn write(cluster: &Cluster, name: &str, content: &str) -> String {
    let path = cluster.dir().join(name);
    std::fs::write(&path, content).unwrap();
    path.display().to_string()
}

fn rule_file(alerts: &[(&str, &str)]) -> String {
    let rules =
        Vec::from_iter(alerts.iter().map(|(name, expr)| json!({"alert": name, "expr": expr})));
    json!({"groups": [{"name": "test", "interval": "1s", "rules": rules}]}).to_string()
}

fn log(cluster: &Cluster, node: usize, line: &str) {
    let now_ns = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos().to_string();
    let stream =
        json!({"stream": {"application": "shop", "service": "web"}, "values": [[now_ns, line]]});

    let body = json!({"streams": [stream]}).to_string();
    let header = "Content-Type: application/json\r\n";
    let (status, refusal) =
        http_with(&cluster.endpoint(node), "POST", "/loki/api/v1/push", header, &body);
    assert_eq!(status, 204, "{refusal}");
}

/// Fails while the node is starting.
fn get(endpoint: &str, path: &str) -> Result<String, String> {
    try_http(endpoint, "GET", path, "", b"").map(|(_, body)| body).map_err(|e| e.to_string())
}

/// Waits until a node's own rule has this state, and lacks the data of these nodes.
#[track_caller]
fn wait_for_rule(cluster: &Cluster, node: usize, (name, state): (&str, &str), missing: Value) {
    wait_until(|| {
        let body = get(&cluster.endpoint(node), &format!("/api/v1/rules?rule_name[]={name}"))?;
        let rule = &serde_json::from_str::<Value>(&body).unwrap_or_default()["data"]["groups"][0]["rules"]
            [0];

        let is_so =
            rule["health"] == "ok" && rule["state"] == state && rule["missingNodes"] == missing;
        if is_so { Ok(()) } else { Err(body) }
    });
}

#[test]
fn rules_see_all_nodes_and_alert_without_a_quorum() {
    let mut cluster = Cluster::start(3);
    let webhook = Webhook::start();
    let endpoint = cluster.endpoint(0);
    succeeds(&endpoint, "notify add ops --format webhook --no-test", &[&webhook.url]);

    let series = rule_file(&[
        ("TestSum", "sum(orders) > 10"),
        ("TestFar", "far > 0"),
        ("TestLate", "late > 0"),
    ]);
    let lines = rule_file(&[(
        "TestLines",
        r#"sum(count_over_time({application="shop"} |= "declined" [10m])) > 1"#,
    )]);
    let lines = write(&cluster, "lines.yml", &lines);
    succeeds(&endpoint, "rules set shop", &[&write(&cluster, "series.yml", &series)]);
    fails_with(&endpoint, "rules set lines", &[&lines], "could not parse expression");
    succeeds(&endpoint, "rules set lines --logql", &[&lines]);

    // No node has enough on its own.
    for node in 0..3 {
        push(&cluster, node, "orders", 4);
        log(&cluster, node, if node == 0 { "paid" } else { "card declined" });
    }
    push(&cluster, 2, "far", 1);
    let mut expected = vec!["firing TestFar", "firing TestLines", "firing TestSum"];
    assert_eq!(webhook.wait_for(3), expected);
    wait_for_line(&endpoint, "notify list --output json", &["TestFar", "TestLines", "TestSum"]);

    // The death of a sample's only node is no recovery.
    succeeds(&endpoint, "silence add --alert SynodNodeDown", &[]);
    cluster.kill(2);
    for name in ["TestSum", "TestFar", "TestLines"] {
        wait_for_rule(&cluster, 0, (name, "firing"), json!([cluster.nodes[2].name]));
    }
    wait_for_rule(&cluster, 0, ("TestLate", "inactive"), Value::Null);

    // The last survivor tells, and after a restart has the rules from its own disk.
    cluster.kill(1);
    push(&cluster, 0, "late", 1);
    expected.insert(1, "firing TestLate");
    assert_eq!(webhook.wait_for(4), expected);
    fails_with(&endpoint, "rules remove shop", &[], "nothing was changed");

    cluster.kill(0);
    cluster.spawn(0);
    wait_for_rule(&cluster, 0, ("TestLate", "firing"), Value::Null);
}

#[test]
fn documents_have_a_history_reach_all_nodes_and_survive_a_restore() {
    let mut cluster = Cluster::prepare(2, &[]);
    let own = write(&cluster, "own.yml", &rule_file(&[("Own", "vector(0) > 0")]));
    cluster.spawn_with(0, &["--monitor-rules", &own]);
    cluster.spawn(1);
    cluster.wait_ready();
    let [first, second] = [0, 1].map(|node| cluster.endpoint(node));

    let versions = ["Old", "New"].map(|name| rule_file(&[(name, "vector(1)")]));
    for (content, outcome) in
        versions.iter().chain([&versions[1]]).zip(["version 1", "version 2", "unchanged"])
    {
        let stored = succeeds(&first, "rules set a", &[&write(&cluster, "a.yml", content)]);
        assert!(stored.contains(outcome), "{stored}");
    }
    wait_for_rule(&cluster, 1, ("New", "firing"), Value::Null);
    assert_eq!(succeeds(&second, "rules show a --at-version 1", &[]), versions[0]);
    assert_eq!(succeeds(&second, "rules history --output json", &[]).lines().count(), 2);

    let stale = json!({"id": {"kind": "rules", "name": "a"}, "action": "remove", "seen": 1});
    assert_eq!(http(&second, "POST", "/synod/monitor/change", &stale.to_string()).0, 409);

    let notes = text(&run(&second, &["rules", "files"]).stderr);
    assert!(notes.contains("lacks the rule file own.yml"), "{notes}");
    wait_for_line(&second, "alerts", &["SynodMonitorFilesDiffer"]);

    let job = json!({"job_name": "own", "scrape_interval": "1s", "static_configs": [{"targets": [first]}]});
    let targets = write(&cluster, "targets.yml", &json!({"scrape_configs": [job]}).to_string());
    succeeds(&first, "scrape set own", &[&targets]);
    fails_with(&first, "scrape set twice", &[&targets], "scrape/own has a job");
    wait_for_line(&second, "targets", &["own", "up"]);

    succeeds(&first, "retention set 90d --size 2GB", &[]);
    wait_for_line(&first, "retention show", &[&cluster.nodes[1].name, "90d", "2 GiB"]);
    fails_with(&first, "retention set 30d --size 2GB", &[], "--yes");
    let unconfirmed = json!({"id": {"kind": "retention", "name": "series"}, "action": "remove"});
    assert_eq!(http(&first, "POST", "/synod/monitor/change", &unconfirmed.to_string()).0, 428);

    let snapshot = crate::restore::save(&cluster, "snapshot", &[]);
    let mut restored = Cluster::prepare(1, &[]);
    crate::restore::restore(&restored, &[&snapshot]);
    restored.start_all();
    wait_for_rule(&restored, 0, ("New", "firing"), Value::Null);
    wait_for_line(&restored.endpoint(0), "retention show", &["90d"]);
    wait_for_line(&restored.endpoint(0), "targets", &["own"]);

    succeeds(&second, "rules remove a", &[]);
    wait_until(|| match succeeds(&first, "rules list", &[]) {
        listed if listed.contains("rules/a") => Err(listed),
        _ => Ok(()),
    });
}

#[test]
fn longer_retention_keeps_old_samples_across_a_restart() {
    let settings =
        ["--monitor-retention-s", "4", "--monitor-block-s", "2", "--monitor-scrape-ms", "200"];
    let mut cluster = Cluster::with_settings(1, &settings);
    let endpoint = cluster.endpoint(0);
    succeeds(&endpoint, "retention set 1d", &[]);
    wait_for_line(&endpoint, "retention show", &["1d"]);

    let count = || {
        let body = get(&endpoint, "/api/v1/query?query=count_over_time(up[1h])")?;
        let value = &serde_json::from_str::<Value>(&body).unwrap_or_default()["data"]["result"][0]
            ["value"][1];
        value.as_str().and_then(|text| text.parse::<u32>().ok()).ok_or(body)
    };
    wait_until(|| {
        count().and_then(|found| if found > 100 { Ok(()) } else { Err(found.to_string()) })
    });

    cluster.signal(0, "-TERM");
    assert!(cluster.wait_end(0, Duration::from_secs(60)));
    cluster.spawn(0);
    let before = wait_until(count);
    assert!(before > 100, "{before}");

    // By then, the node has checked its retention several times.
    wait_until(|| {
        let found = count()?;
        assert!(found >= before, "{found} of {before} samples are left");
        if found > before + 30 { Ok(()) } else { Err(found.to_string()) }
    });
}

#[test]
fn rules_of_a_team_see_and_touch_only_its_application() {
    crate::console::require_browser();
    let cluster = Cluster::with_settings(1, &["--jobs", "--bcrypt-cost", "4"]);
    println!("{}", scenario(&cluster, "team_rules.py", &[]));
}

#[test]
fn browser_alerts_on_a_metric_and_on_log_lines_and_silences_a_row() {
    crate::console::require_browser();
    println!("{}", scenario(&Cluster::start(1), "rules.py", &[]));
}
