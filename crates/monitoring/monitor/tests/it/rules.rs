//! Tests rule evaluation on pushed samples, and alert notifications.

use crate::common;

use bytes::Bytes;
use common::{Fixture, serve};
use http::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synod_monitor::{ClusterContext, Monitor, Settings};
use synod_testkit::scaled;

const TIMEOUT: Duration = Duration::from_secs(30);

const RULES: &str = r#"
groups:
  - name: quick
    interval: 200ms
    rules:
      - {record: 'x:double', expr: 'x * 2', labels: {by: rule}}
      - alert: High
        expr: 'x:double > 10'
        labels: {severity: page}
        annotations: {summary: '{{ $labels.job }} has {{ $value }} in {{ $externalLabels.region }}'}
  - name: slow
    interval: 1h
    rules: [{alert: Never, expr: 'x == 99', for: 5m}]
"#;

/// Starts a monitor in a directory with these rules and a configuration that loads them.
fn fixture(config: &str, rules: &str) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("rules")).unwrap();
    std::fs::write(dir.path().join("rules/a.yml"), rules).unwrap();
    let config = format!(
        "global: {{external_labels: {{region: eu}}}}\nrule_files: ['rules/*.yml']\n{config}"
    );
    std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
    let monitor = common::start(dir.path(), ClusterContext::standalone());
    Fixture { monitor, dir }
}

async fn push(fixture: &Fixture, text: &str) {
    let answer = fixture.send(Method::PUT, "/metrics/job/a", &[], text.to_owned()).await;
    assert_eq!(answer.status(), StatusCode::OK);
}

async fn until<T>(description: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(started.elapsed() < scaled(TIMEOUT), "{description}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The requests that a server received, in order.
type Received = Arc<Mutex<Vec<(String, Value)>>>;

/// Starts a server that fails the given number of requests first. Returns its address and the
/// requests it receives.
async fn listener(failures: usize) -> (String, Received) {
    let received = Received::default();
    let request_count = AtomicUsize::new(0);
    let list = received.clone();
    let address = serve(move |request: Request<Bytes>| {
        let status =
            if request_count.fetch_add(1, Ordering::Relaxed) < failures { 503 } else { 200 };
        if status == 200 {
            let body = serde_json::from_slice(request.body()).unwrap();
            list.lock()
                .expect("the lock is not poisoned")
                .push((request.uri().path().to_owned(), body));
        }
        Response::builder().status(status).body(Bytes::new()).unwrap()
    })
    .await;
    (format!("{address}"), received)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_are_evaluated_and_alertmanager_is_notified() {
    let (at, received) = listener(1).await;
    let fixture = fixture(
        &format!(
            "alerting:\n  alert_relabel_configs:\n  - {{regex: by, action: labeldrop}}\n  \
             alertmanagers:\n  - path_prefix: /am\n    static_configs: [{{targets: ['{at}']}}]\n"
        ),
        RULES,
    );
    push(&fixture, "x 6\n").await;
    let series = "{\"__name__\":\"x:double\",\"by\":\"rule\",\"job\":\"a\"}";
    fixture.wait_for_result("x:double", &[(series, "12")]).await;
    let firing = until("a firing alert", async || {
        let (_, body) = fixture.get("/api/v1/alerts").await;
        Some(body["data"]["alerts"][0].clone()).filter(|a| a["state"] == "firing")
    })
    .await;
    let labels = json!({"alertname": "High", "by": "rule", "job": "a", "severity": "page"});
    assert_eq!(firing["labels"], labels);
    assert_eq!(firing["annotations"]["summary"], "a has 12 in eu");
    assert_eq!(firing["value"], "1.2e+01");
    assert!(firing["activeAt"].as_str().is_some_and(|t| t.ends_with('Z')), "{firing}");
    let (_, known) = fixture.get("/api/v1/alertmanagers").await;
    let url = format!("http://{at}/am/api/v2/alerts");
    assert_eq!(known["data"]["activeAlertmanagers"], json!([{"url": url}]));

    let reported = until("a notice", async || {
        received.lock().expect("the lock is not poisoned").first().cloned()
    })
    .await;
    assert_eq!(reported.0, "/am/api/v2/alerts");
    let alert = &reported.1[0];
    let labels = json!({"alertname": "High", "job": "a", "region": "eu", "severity": "page"});
    assert_eq!(alert["labels"], labels, "relabelled, and with the external label");
    assert_eq!(alert["annotations"]["summary"], "a has 12 in eu");
    let link = alert["generatorURL"].as_str().unwrap();
    assert!(link.ends_with("/graph?g0.expr=x%3Adouble+%3E+10&g0.tab=1"), "{link}");
    assert!(alert["endsAt"].as_str() > alert["startsAt"].as_str());

    push(&fixture, "x 1\n").await;
    let end = until("the end", async || {
        let received = received.lock().expect("the lock is not poisoned");
        received
            .last()
            .map(|(_, body)| body[0].clone())
            .filter(|a| a["endsAt"].as_str() < alert["endsAt"].as_str())
    })
    .await;
    assert_eq!((&end["labels"], &end["startsAt"]), (&alert["labels"], &alert["startsAt"]));
    assert!(fixture.query("ALERTS").await.is_empty(), "the series ended with the alert");
    let page_contains = |text: &str| fixture.page().contains(text).then_some(());
    let url = format!("receiver=\"http://{at}/am/api/v2/alerts\"");
    let sent = format!("synod_monitor_notifications_sent_total{{{url}}} ");
    let failed = format!("synod_monitor_notifications_failed_total{{{url}}} 1\n");
    until("the count of a failed try", async || page_contains(&failed)).await;
    assert!(page_contains(&sent).is_some() && page_contains(&format!("{sent}0\n")).is_none());
    assert!(page_contains("synod_monitor_rule_evaluation_failures_total{rule_group=").is_some());
    let zero_firing = "synod_monitor_alerts{state=\"firing\"} 0\n";
    until("the page shows no firing alert", async || page_contains(zero_firing)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_api_filters_and_paginates() {
    let fixture = fixture("", RULES);
    push(&fixture, "x 6\n").await;
    fixture.wait_for_result("count(ALERTS{alertstate=\"firing\"})", &[("{}", "1")]).await;
    let rules = async |query: &str| {
        let (status, body) = fixture.get(&format!("/api/v1/rules{query}")).await;
        assert_eq!(status, StatusCode::OK, "{query}: {body}");
        body["data"].clone()
    };
    let all_rules = rules("").await;
    let groups = all_rules["groups"].as_array().unwrap();
    assert_eq!((groups.len(), &groups[0]["name"]), (2, &json!("quick")));
    assert!(groups[0]["file"].as_str().is_some_and(|f| f.ends_with("rules/a.yml")), "{all_rules}");
    assert_eq!((&groups[0]["interval"], &groups[0]["limit"]), (&json!(0.2), &json!(0)));
    let record = &groups[0]["rules"][0];
    assert_eq!((&record["type"], &record["health"]), (&json!("recording"), &json!("ok")));
    assert_eq!((&record["query"], &record["labels"]), (&json!("x * 2"), &json!({"by": "rule"})));
    let alert = &groups[0]["rules"][1];
    assert_eq!((&alert["type"], &alert["state"]), (&json!("alerting"), &json!("firing")));
    assert_eq!((&alert["duration"], &alert["keepFiringFor"]), (&json!(0), &json!(0)));
    assert_eq!(alert["alerts"][0]["labels"]["job"], "a");
    let inactive_rule = &groups[1]["rules"][0];
    assert_eq!(
        (&inactive_rule["state"], &inactive_rule["duration"]),
        (&json!("inactive"), &json!(300))
    );
    assert_eq!(
        (&inactive_rule["health"], &inactive_rule["alerts"]),
        (&json!("unknown"), &json!([]))
    );
    assert_eq!(inactive_rule["lastEvaluation"], "0001-01-01T00:00:00Z");

    let names = |data: &Value| -> Vec<String> {
        let groups = data["groups"].as_array().unwrap().iter();
        let rules = groups.flat_map(|g| g["rules"].as_array().unwrap().clone());
        rules.map(|r| r["name"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(names(&rules("?type=alert").await), ["High", "Never"]);
    assert_eq!(names(&rules("?type=record").await), ["x:double"]);
    assert_eq!(names(&rules("?rule_name[]=Never&rule_name[]=none").await), ["Never"]);
    assert_eq!(names(&rules("?rule_group[]=slow").await), ["Never"]);
    assert_eq!(names(&rules("?file[]=none").await), Vec::<String>::new());
    assert_eq!(names(&rules("?match[]=%7Bseverity=%22page%22%7D").await), ["High"]);
    let without_alerts = rules("?exclude_alerts=true").await;
    assert_eq!(without_alerts["groups"][0]["rules"][1]["alerts"], json!([]));
    let first = rules("?group_limit=1").await;
    assert_eq!(names(&first), ["x:double", "High"]);
    let token = first["groupNextToken"].as_str().unwrap();
    let second = rules(&format!("?group_limit=1&group_next_token={token}")).await;
    assert_eq!(
        (names(&second), &second["groupNextToken"]),
        (vec!["Never".to_owned()], &Value::Null)
    );
    for bad in [
        "?type=x",
        "?match[]=%7B",
        "?group_limit=x",
        "?group_next_token=x",
        "?exclude_alerts=x",
        "?group_limit=1&group_next_token=x",
    ] {
        assert_eq!(
            fixture.get(&format!("/api/v1/rules{bad}")).await.0,
            StatusCode::BAD_REQUEST,
            "{bad}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_applies_valid_rules_and_rejects_invalid_ones() {
    let fixture = fixture("", RULES);
    push(&fixture, "x 6\n").await;
    fixture.wait_for_result("count(x:double)", &[("{}", "1")]).await;
    let file = fixture.dir.path().join("rules/a.yml");
    std::fs::write(&file, "groups: [{name: g, rules: [{record: y, expr: 'x +'}]}]").unwrap();
    let error = fixture.monitor.reload().expect_err("the invalid rules are rejected");
    assert!(error.contains("a.yml: 1:") && error.contains("could not parse expression"), "{error}");
    fixture.wait_for_result("count(x:double)", &[("{}", "1")]).await;
    let other = "groups: [{name: quick, interval: 200ms, rules: [{record: y, expr: 'x + 1'}]}]";
    std::fs::write(&file, other).unwrap();
    fixture.monitor.reload().unwrap();
    fixture.wait_for_result("y", &[("{\"__name__\":\"y\",\"job\":\"a\"}", "7")]).await;
    fixture.wait_for_result("{__name__=~\"x:double|ALERTS\"}", &[]).await;
    // A monitor does not start with invalid rules.
    std::fs::write(&file, "groups: 3").unwrap();
    let mut settings = Settings::in_dir(&fixture.dir.path().join("other"));
    settings.rules.files = vec![file.display().to_string()];
    let failed = Monitor::start(settings, ClusterContext::standalone())
        .err()
        .expect("the invalid rules are rejected");
    assert!(failed.to_string().contains("a.yml: 1:"), "{failed}");
}

fn start(dir: &Path, webhooks: Vec<String>) -> Monitor {
    let mut settings = Settings::in_dir(&dir.join("series"));
    settings.sync_interval = Duration::from_millis(20);
    settings.rules.files = vec![dir.join("*.yml").display().to_string()];
    settings.rules.webhooks = webhooks;
    settings.rules.external_url = "http://node:7070".into();
    settings.rules.restore.grace = 0;
    let monitor = Monitor::start(settings, ClusterContext::standalone()).unwrap();
    while !monitor.is_ready() {
        std::thread::sleep(Duration::from_millis(5));
    }
    monitor
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_is_notified_of_changes_with_retries() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("r.yml"), RULES).unwrap();
    let (at, received) = listener(2).await;
    let monitor = start(dir.path(), vec![format!("http://{at}/hook")]);
    let fixture = Fixture { monitor, dir };
    push(&fixture, "x{i=\"1\"} 6\nx{i=\"2\"} 7\n").await;
    let reported = until("a message", async || {
        received.lock().expect("the lock is not poisoned").first().cloned()
    })
    .await;
    assert_eq!(reported.0, "/hook");
    let message = reported.1;
    assert_eq!((&message["version"], &message["status"]), (&json!("4"), &json!("firing")));
    assert_eq!(message["groupLabels"], json!({"rule_group": "quick"}));
    assert_eq!(message["externalURL"], "http://node:7070");
    push(&fixture, "x{i=\"1\"} 1\nx{i=\"2\"} 1\n").await;
    until("the end", async || {
        let received = received.lock().expect("the lock is not poisoned");
        received.last().filter(|(_, body)| body["status"] == "resolved").map(drop)
    })
    .await;
    let count = received.lock().expect("the lock is not poisoned").len();
    assert!(count <= 3, "{count} messages for an alert that fired once and resolved");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alert_for_state_is_restored_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let rules =
        "groups: [{name: g, interval: 200ms, rules: [{alert: Held, expr: x > 5, for: 1h}]}]";
    std::fs::write(dir.path().join("r.yml"), rules).unwrap();
    let mut fixture = Fixture { monitor: start(dir.path(), Vec::new()), dir };
    push(&fixture, "x 6\n").await;
    let since = |fixture: &Fixture| {
        let monitor = fixture.monitor.clone();
        async move {
            let request = Request::get("/api/v1/alerts").body(Bytes::new()).unwrap();
            let answer = monitor.handle(request).await;
            let body: Value = serde_json::from_slice(answer.body()).unwrap();
            let active_at = body["data"]["alerts"][0]["activeAt"].as_str()?.to_owned();
            let active_at = humantime::parse_rfc3339(&active_at).unwrap();
            Some(
                active_at
                    .duration_since(std::time::UNIX_EPOCH)
                    .expect("the clock is after 1970")
                    .as_secs_f64(),
            )
        }
    };
    let before = until("an alert", async || since(&fixture).await).await;
    // Wait long enough to distinguish a restored alert from a new one.
    fixture
        .wait_for_result(
            "time() - ALERTS_FOR_STATE > bool 4",
            &[("{\"alertname\":\"Held\",\"job\":\"a\"}", "1")],
        )
        .await;
    let pause = Instant::now();
    fixture.monitor.close();
    fixture.monitor = start(fixture.dir.path(), Vec::new());
    push(&fixture, "x 6\n").await;
    let outage = pause.elapsed().as_secs_f64();
    let after = until("a restored alert", async || {
        since(&fixture).await.filter(|after| *after < before + outage + 3.0)
    })
    .await;
    assert!(after >= before - 1.0, "active since {before}, then {after}");
    until("the series", async || fixture.query("ALERTS_FOR_STATE").await.pop()).await;
}
