//! The console's actions, their authorization, and the redirect to the console.

use super::run_json;
use crate::common::http::{http, http_with};
use crate::common::shell::{run, text, until};
use crate::common::{Cluster, etcdctl, output};
use serde_json::Value;

const MARK: &str = "synod-action: 1\r\n";
/// `ann::ann`, `bob::bob` and `root::root`.
const ANN: &str = "Authorization: Basic YW5uOmFubg==\r\n";
const BOB: &str = "Authorization: Basic Ym9iOmJvYg==\r\n";
const ROOT: &str = "Authorization: Basic cm9vdDpyb290\r\n";

#[test]
fn console_actions_require_authorization() {
    let cluster = Cluster::with_settings(3, &["--jobs", "--cors", "*", "--bcrypt-cost", "4"]);
    let leader = cluster.leader();
    let at = cluster.endpoints();
    let endpoint = cluster.endpoint((leader + 1) % 3);
    let next = (leader + 2) % 3;
    until("nodes for jobs", || {
        http(&endpoint, "GET", "/synod/jobs", "").1.matches("\"whole\"").count() == 3
    });
    let done =
        run(&at, &["deploy", "web", "--detach", "--cores", "0.01", "--command", "sleep", "600"]);
    assert!(done.status.success(), "{}", text(&done.stderr));
    until("it to run", || http(&endpoint, "GET", "/synod/jobs", "").1.contains("\"runs\":1"));
    for words in [
        "user add root:root",
        "user add ann:ann",
        "user add bob:bob",
        "role add jobs",
        "role grant-permission jobs readwrite synod/job/ --prefix",
        "user grant-role ann jobs",
        // Grants only the key that represents the permission, not the job keys under it.
        "role add half",
        "role grant-permission half readwrite synod/job/",
        "user grant-role bob half",
        "auth enable",
    ] {
        let words: Vec<&str> = ["--endpoints", &at].into_iter().chain(words.split(' ')).collect();
        let (ok, out, err) = output(&etcdctl(), &words);
        assert!(ok, "{words:?}: {out}{err}");
    }
    let act = |action: &str, headers: &[&str]| {
        http_with(&endpoint, "POST", &format!("/synod/action/{action}"), &headers.concat(), "")
    };
    let jobs = |query: &str| {
        let (_, all) = http_with(&endpoint, "GET", &format!("/synod/jobs?{query}"), ROOT, "");
        serde_json::from_str::<Value>(&all).expect(&all)
    };
    until("users at all nodes", || act("stop?name=web", &[]).0 == 401);
    // A cross-origin page cannot send the action header.
    assert_eq!(act("stop?name=web", &[ROOT, "Origin: http://other.example\r\n"]).0, 400);
    let (status, reason) = act("stop?name=web", &[BOB, MARK]);
    assert!(status == 403 && reason.contains("You may not"), "{status} {reason}");
    assert_eq!(act(&format!("lead?name=n{next}"), &[ANN, MARK]).0, 403);
    assert_eq!(act("stop?name=none", &[ANN, MARK]).0, 409);
    assert_eq!(act("burn?name=web", &[ROOT, MARK]).0, 404);
    assert_eq!(jobs("")["states"]["runs"], 1);

    let act_ok = |action: &str| assert_eq!(act(action, &[ANN, MARK]).0, 200, "{action}");
    act_ok("restart?name=web");
    assert_eq!(jobs("job=web")["rollout"]["version"], 2);
    act_ok("drain?name=n1");
    assert_eq!(jobs("")["drained"][0], "n1");
    act_ok("undrain?name=n1");
    assert!(jobs("")["drained"][0].is_null());
    act_ok("stop?name=web");
    until("it to end", || jobs("find=we&state=stopped")["jobs"][0]["job"] == "web");
    assert!(jobs("find=other")["jobs"][0].is_null());
    until("the member's token", || act(&format!("lead?name=n{next}"), &[ROOT, MARK]).0 == 200);
    until("the new leader", || {
        let summary = run_json(&at, &["explain", "--user", "root:root"])["summary"].to_string();
        summary.contains(&format!("n{next} leads"))
    });
    assert!(
        cluster
            .log((leader + 1) % 3)
            .contains("user=\"ann\" address=127.0.0.1 method=\"stop\" key=\"web\"")
    );

    let log = |headers| {
        http_with(&endpoint, "GET", &format!("/synod/node/log?name=n{next}"), headers, "")
    };
    let (status, lines) = log(ROOT);
    let full_log = cluster.log(next);
    assert!(status == 200 && lines.lines().count() > 1, "{status} {lines}");
    assert!(full_log.contains(&lines), "{lines} is no part of {full_log}");
    assert_eq!(log(ANN).0, 403);

    assert_eq!(http_with(&endpoint, "GET", "/", "Accept: text/html\r\n", "").0, 302);
    let (status, body) = http(&endpoint, "GET", "/", "");
    assert!(status == 404 && body.contains("/console"), "{status} {body}");
}

#[test]
fn restart_reruns_both_running_and_finished_jobs() {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let at = cluster.endpoints();
    let starts = cluster.dir().join("starts");
    let count = || std::fs::read_to_string(&starts).unwrap_or_default().lines().count();
    // The first run ignores SIGTERM, so the restart has to wait until it is killed.
    let program = "echo >>$0; test $(wc -l <$0) -gt 1 || { trap '' TERM; sleep 60; }";
    let mut args = vec!["job", "run", "--name", "sum", "--detach", "--anyway", "--cores", "0.01"];
    args.extend(["--stop-grace-period", "1s"]);
    args.extend(["--command", "sh", "-c", program, starts.to_str().unwrap()]);
    assert!(run(&at, &args).status.success());
    until("its first run", || count() == 1);
    let restarted = http_with(&at, "POST", "/synod/action/restart?name=sum", MARK, "");
    assert!(restarted.0 == 200 && restarted.1.contains("sum:finished"), "{restarted:?}");
    let is_done = || http(&at, "GET", "/synod/jobs?job=sum", "").1.contains("\"state\":\"done\"");
    until("its second run", || count() == 2 && is_done());
    assert_eq!(run_json(&at, &["job", "restart", "sum"])["job"], "sum");
    until("its third run", || count() == 3 && is_done());
    let unknown = run(&at, &["job", "restart", "other"]);
    assert!(text(&unknown.stderr).contains("job \"other\" not found"), "{}", text(&unknown.stderr));
}
