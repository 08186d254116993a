//! The console in a real browser, dashboards, and what `synod explain` knows about a service. The
//! scenarios are the Python scripts in `console`.

use crate::common::http::http_with;
use crate::common::shell::{run, synod, text, until};
use crate::common::{Cluster, etcdctl, free_ports, output, peers, synod_binary};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use synod_testkit::{Process, require_peer, require_program};

/// A rule of the application's owner. It fires later than the ranker reaches its verdict.
const RULES: &str = "
groups:
- name: own
  interval: 2s
  rules:
  - alert: Errors
    expr: sum by (service) (rate(synod_service_requests_total{code_class='5xx'}[20s])) > 0
    for: 40s
";

fn scripts() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/console")
}

pub(crate) fn require_browser() {
    require_program("chromium", "apt-get install chromium");
}

/// Runs a scenario against the cluster's first node, and returns its output.
pub(crate) fn scenario(cluster: &Cluster, script: &str, args: &[&str]) -> String {
    let mut command = Command::new("python3");
    command.arg("-B").arg(scripts().join(script)).args(args).stderr(Stdio::inherit());
    command.env("SYNOD", synod_binary()).env("SYNOD_ENDPOINTS", cluster.endpoint(0));
    let done = command.output().expect("Python runs");
    assert!(done.status.success(), "{script}: {}", text(&done.stdout));
    text(&done.stdout)
}

/// Runs a scenario on a node that takes jobs, with a balancer.
fn application_scenario(script: &str, settings: &[&str], args: &[&str]) {
    let mut ports = free_ports(15);
    let [front, pages, dns] = [(); 3].map(|()| format!("127.0.0.1:{}", ports.remove(0)));
    let first = ports.iter().min().unwrap();
    let last = ports.iter().max().unwrap();
    let offer = format!("ports={first}-{last}");
    let cluster =
        Cluster::with_settings(1, &[&["--jobs", "--job-offer", &offer][..], settings].concat());
    let endpoints = cluster.endpoints();
    let mut proxy =
        synod(&endpoints, &["proxy", "--listen", &front, "--pages", &pages, "--dns", &dns]);
    let _proxy = Process::spawn(proxy.args(["--policy", "round_robin"]).stdout(Stdio::null()));
    let flags = tempfile::tempdir().unwrap();
    let flags_dir = flags.path().to_str().unwrap();
    println!("{}", scenario(&cluster, script, &[&[front.as_str(), flags_dir][..], args].concat()));
}

#[test]
fn browser_shows_the_map_and_the_slow_instance_and_changes_the_service() {
    require_browser();
    application_scenario("application.py", &[], &[]);
}

#[test]
fn browser_tells_a_failing_service_from_a_slow_one() {
    require_browser();
    application_scenario("health.py", &[], &[]);
}

#[test]
fn browser_is_truthful_without_a_machine_a_quorum_or_its_node() {
    require_browser();
    let cluster = Cluster::with_settings(3, &["--jobs"]);
    let pids = [0, 1, 2].map(|i| cluster.nodes[i].child.as_ref().unwrap().id().to_string());
    scenario(&cluster, "outage.py", &pids.each_ref().map(String::as_str));
}

#[test]
fn browser_and_command_say_what_the_data_covers() {
    require_browser();
    scenario(&Cluster::start(1), "coverage.py", &[]);
}

#[test]
fn group_robots_get_signed_messages_within_their_limits() {
    scenario(&Cluster::with_settings(1, &["--jobs"]), "robots.py", &[]);
}

#[test]
fn verdict_reaches_alerts_and_rollbacks_and_a_recurrence_shows_its_note() {
    let rules = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(rules.path(), RULES).expect("the rules are written");
    let port = free_ports(1)[0].to_string();
    let file = rules.path().display().to_string();
    let hook = format!("http://127.0.0.1:{port}/");
    let settings = ["--monitor-rules", &file, "--monitor-webhooks", &hook];
    application_scenario("incident.py", &settings, &[&port]);
}

/// The settings of a node that takes jobs and archives their logs.
const WITH_ARCHIVE: [&str; 3] = ["--jobs", "--listen-s3-urls", "http://127.0.0.1:0"];

#[test]
fn chat_message_leads_a_team_to_the_exception_and_to_the_rollback() {
    require_browser();
    let mut ports = free_ports(15);
    let [front, pages, dns] = [(); 3].map(|()| format!("127.0.0.1:{}", ports.remove(0)));
    let offer = format!("ports={}-{}", ports.iter().min().unwrap(), ports.iter().max().unwrap());
    let settings = [&WITH_ARCHIVE[..], &["--job-offer", &offer, "--bcrypt-cost", "4"]].concat();
    let cluster = Cluster::with_settings(1, &settings);
    let flags = tempfile::tempdir().unwrap();
    let args = [&front, flags.path().to_str().unwrap(), &pages, &dns];
    println!("{}", scenario(&cluster, "release.py", &args));
}

/// An unoptimised node cannot search a million lines before a search's time is up.
#[test]
fn log_viewer_pages_follows_downloads_and_searches_many_lines() {
    require_browser();
    let lines = if cfg!(debug_assertions) { "20000" } else { "1000000" };
    println!("{}", scenario(&Cluster::with_settings(1, &WITH_ARCHIVE), "logs.py", &[lines]));
}

#[test]
fn browser_adds_and_ends_silences_and_lists_receivers() {
    require_browser();
    scenario(&Cluster::start(1), "silences.py", &[]);
}

#[test]
fn browser_draws_every_kind_of_panel_and_the_builtin_dashboards() {
    require_browser();
    println!("{}", scenario(&Cluster::start(1), "dashboards.py", &[]));
}

#[test]
fn browser_builds_and_edits_a_dashboard() {
    require_browser();
    scenario(&Cluster::with_settings(1, &["--jobs", "--bcrypt-cost", "4"]), "editor.py", &[]);
}

#[test]
fn browser_picks_times_completes_queries_and_imports_dashboards() {
    require_browser();
    let days_40 = (40 * 86_400).to_string();
    let retention = ["--monitor-retention-s", &days_40, "--monitor-out-of-order-s", &days_40];
    let cluster =
        Cluster::with_settings(1, &[&["--bcrypt-cost", "4"][..], &retention[..]].concat());
    println!("{}", scenario(&cluster, "graphs.py", &[]));
}

/// Draws Ceph's dashboards, or those in the directory `SYNOD_DASHBOARDS`. Each gets a node of its
/// own, with series that are invented from its queries. The script fails if a panel's stacking or
/// transformations differ from Grafana's and the panel does not say so.
#[test]
fn browser_draws_nine_tenths_of_the_panels_of_public_dashboards() {
    require_browser();
    let ceph = "deb/ceph-grafana-dashboards/etc/grafana/dashboards/ceph-dashboard";
    let dir =
        std::env::var_os("SYNOD_DASHBOARDS").map_or_else(|| peers().join(ceph), PathBuf::from);
    require_peer(&dir);
    let mut totals = BTreeMap::<String, u64>::new();
    for file in std::fs::read_dir(dir).unwrap().flatten() {
        let path = file.path().display().to_string();
        let printed = scenario(&Cluster::start(1), "dashboards.py", &[&path]);
        println!("{}: {}", file.file_name().display(), printed.trim());
        for (state, count) in serde_json::from_str::<BTreeMap<String, u64>>(&printed).unwrap() {
            *totals.entry(state).or_default() += count;
        }
    }
    let [drawn, total] = ["drawn", "panels"].map(|key| totals.get(key).copied().unwrap_or(0));
    println!("{drawn} of {total} panels are drawn with data: {totals:?}");
    assert!(total > 0 && drawn * 10 >= total * 9);
}

/// Runs a command, and returns its output or its error message.
fn attempt(endpoints: &str, args: &[&str]) -> Result<String, String> {
    let done = run(endpoints, args);
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
}

/// Enables authentication. `ann` may edit dashboards, `bob` may read them and the timeline, and only
/// `ann` may write below `app/`.
fn add_users(endpoints: &str) {
    for words in [
        "user add root:root",
        "user add ann:ann",
        "user add bob:bob",
        "role add editor",
        "role grant-permission editor readwrite synod/dashboard/ --prefix",
        "role grant-permission editor readwrite app/ --prefix",
        "user grant-role ann editor",
        "role add viewer",
        "role grant-permission viewer read synod/dashboard/ --prefix",
        "role grant-permission viewer read synod/api/metrics",
        "user grant-role bob viewer",
        "auth enable",
    ] {
        let words: Vec<&str> =
            ["--endpoints", endpoints].into_iter().chain(words.split(' ')).collect();
        let (ok, out, err) = output(&etcdctl(), &words);
        assert!(ok, "{words:?}: {out}{err}");
    }
}

#[test]
fn dashboards_are_imported_exported_and_removed_with_key_permissions() {
    let cluster = Cluster::with_settings(1, &["--bcrypt-cost", "4"]);
    let at = cluster.endpoints();
    let file = scripts().join("panels.json");
    add_users(&at);
    let run_as = |user: &str, args: &[&str]| {
        attempt(&at, &[&["dashboard", "--user", &format!("{user}:{user}")][..], args].concat())
    };
    let refused = |user: &str, args: &[&str], why: &str| {
        let error = run_as(user, args).expect_err("the command is refused");
        assert!(error.contains(why), "{args:?}: {error}");
    };
    let path = file.to_str().unwrap();
    refused("bob", &["import", path], "permission denied");
    run_as("ann", &["import", path]).expect("ann may import");
    refused("ann", &["import", path], "--replace");
    run_as("ann", &["import", path, "--replace"]).expect("ann may replace it");
    refused("ann", &["import", path, "--name", "../x"], "invalid dashboard name");
    refused("ann", &["import", "-"], "not valid JSON");
    refused("ann", &["remove", "synod-host"], "built in");

    let parse = |json: &str| serde_json::from_str::<Value>(json).unwrap();
    let exported = run_as("bob", &["export", "all-panels"]).expect("bob may export");
    assert_eq!(parse(&exported), parse(&std::fs::read_to_string(&file).unwrap()));
    let save = |credentials: &str| {
        let headers = format!("synod-action: 1\r\nAuthorization: Basic {credentials}\r\n");
        let path = "/synod/action/save-panel?name=all-panels&title=Up&query=up";
        http_with(&at, "POST", path, &headers, "").0
    };
    // `bob:bob` and `ann:ann`.
    assert_eq!([save("Ym9iOmJvYg=="), save("YW5uOmFubg==")], [403, 200]);
    for (action, value) in [
        ("save-dashboard", r#"{"panels": []}"#),
        ("edit-dashboard", r#"{"kind": "remove", "at": "/panels/0"}"#),
        ("remove-dashboard", ""),
    ] {
        let send = |credentials: &str, query: &str| {
            let headers = format!("synod-action: 1\r\nAuthorization: Basic {credentials}\r\n");
            let path = format!("/synod/action/{action}?name=all-panels{query}");
            let body = serde_json::json!({ "value": value }).to_string();
            http_with(&at, "POST", &path, &headers, &body).0
        };
        // Without the right, without a revision, and with a stale one.
        let statuses =
            [("Ym9iOmJvYg==", "&seen=1"), ("YW5uOmFubg==", ""), ("YW5uOmFubg==", "&seen=1")];
        assert_eq!(statuses.map(|(user, query)| send(user, query)), [403, 400, 412], "{action}");
    }
    let listed = run_as("bob", &["list", "--output", "json"]).expect("bob may list");
    let first = parse(listed.lines().next().unwrap());
    assert!(first["name"] == "all-panels" && first["panels"] == 11, "{listed}");

    refused("bob", &["remove", "all-panels"], "permission denied");
    run_as("ann", &["remove", "all-panels"]).expect("ann may remove it");
    refused("ann", &["export", "all-panels"], "dashboard \"all-panels\" not found");
}

/// Creates an empty object, and its bucket, with the cluster's key pair.
fn put_object(cluster: &Cluster, object: &str) {
    let url = crate::objects::url(cluster, 0);
    let pair = attempt(&cluster.endpoints(), &["object", "key"]).unwrap();
    let values = pair.split_whitespace().filter_map(|word| Some(word.split_once('=')?.1));
    let user = values.collect::<Vec<_>>().join(":");
    for path in [object.split('/').next().unwrap(), object] {
        until(path, || {
            let mut curl = Command::new("curl");
            curl.args(["-sf", "-X", "PUT", "-u", &user, "--aws-sigv4", "aws:amz:us-east-1:s3"]);
            curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", &format!("{url}/{path}")]);
            curl.output().expect("curl runs").status.success()
        });
    }
}

#[test]
fn timeline_has_job_starts_and_rare_writes_with_their_author() {
    let s3 = ["--listen-s3-urls", "http://127.0.0.1:0"];
    let cluster =
        Cluster::with_settings(2, &[&["--jobs", "--bcrypt-cost", "4"][..], &s3[..]].concat());
    let writer = cluster.endpoint(0);
    let reader = cluster.endpoint(1);
    let baseline = cluster.nodes[1].dir.join("recorder/changes.json");
    until("the baseline", || {
        std::fs::read_to_string(&baseline).is_ok_and(|contents| contents.contains("rollback"))
    });
    let job = ["job", "run", "--name", "report", "--detach", "--anyway", "--command", "true"];
    attempt(&writer, &job).expect("the job is submitted");
    put_object(&cluster, "site/index.html");
    add_users(&cluster.endpoints());
    let run_as = |user: &str, args: &[&str]| {
        attempt(&writer, &[args, &["--user", user][..]].concat()).unwrap();
    };
    for count in 0..8 {
        run_as("ann:ann", &["put", "app/counter", &count.to_string()]);
    }
    run_as("ann:ann", &["put", "app/config", "secret-value"]);
    run_as("ann:ann", &["del", "app/config"]);
    run_as("root:root", &["file", "set", "flags", "on"]);

    let changes = |user: &str| attempt(&reader, &["explain", "--changes", "--user", user]);
    for line in [
        "Job report was submitted",
        "Object site/index.html was written",
        "Key app/config was written by ann@127.0.0.1",
        "Key app/config was deleted by ann@127.0.0.1",
        "flags was written by root@127.0.0.1",
    ] {
        until(line, || changes("root:root").is_ok_and(|contents| contents.contains(line)));
    }
    let contents = changes("root:root").expect("root sees the timeline");
    assert!(
        contents.matches("app/counter").count() <= 4 && !contents.contains("secret-value"),
        "{contents}"
    );
    let limited = changes("bob:bob").expect("bob sees the timeline");
    assert!(limited.contains("Job report") && !limited.contains("app/"), "{limited}");
}
