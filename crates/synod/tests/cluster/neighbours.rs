//! What one application cannot do to the others, and what ends when its team loses a right.

use crate::applications::{User, start_with_teams, start_with_teams_and};
use crate::common::shell::{synod, text, until};
use crate::common::{Cluster, free_ports, synod_binary};
use crate::memory_budgets::MemoryCap;
use serde_json::{Value, json};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use synod_testkit::{Process, wait_for};

const DENIED: &str = "permission denied";

fn wait_for_text(user: &User<'_>, line: &str, expected: &str) {
    wait_for(expected, Duration::from_secs(90), || {
        let printed = user.run(line).unwrap_or_else(|printed| printed);
        if printed.contains(expected) { Ok(()) } else { Err(printed) }
    });
}

fn deploy_spec(user: &User<'_>, job: Value) -> (u16, String) {
    user.request("POST", "/synod/v1/job/deploy", &json!({ "job": job, "anyway": true }).to_string())
}

fn service(name: &str, script: &str) -> Value {
    json!({
        "name": name, "application": name.split('-').next(), "service": true, "min_healthy_ms": 0,
        "cores_milli": 10, "memory": 32 << 20, "command": ["sh", "-c", script],
    })
}

/// The node's own limit on requests is lowered, so that a legal spec exceeds it.
#[test]
fn job_that_the_scheduler_cannot_write_is_reported_and_stops_no_other() {
    let cluster = start_with_teams_and(&["--max-request-bytes", "100000"]);
    let endpoints = cluster.endpoints();
    let [root, ann, bob] = ["root", "ann", "bob"].map(|name| User { endpoints: &endpoints, name });
    let large = |bytes: usize| {
        let mut job = service("shop-large", "exec sleep 600");
        job["constraints"] = json!([{ "attribute": "a", "is": false, "value": "x".repeat(bytes) }]);
        deploy_spec(&ann, job)
    };
    let (status, reason) = large(1_700_000);
    assert!(status == 400 && reason.contains("over the limit"), "{status} {reason}");
    assert_eq!(large(200_000).0, 200);
    wait_for_text(&root, "explain", "no progress with job shop-large of application shop");
    bob.ok("deploy web --application blog --no-port --command sleep 600");
    root.ok("job stop shop-large");
    wait_for_text(&root, "explain", "All is well");
}

#[test]
fn new_grant_replaces_the_old_one() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, ann] = ["root", "ann"].map(|name| User { endpoints: &endpoints, name });
    ann.ok("file set shop/password x --parents");
    root.ok("role grant-application ann-role wiki --image postgres");
    root.ok("role grant-application ann-role shop --image postgres --image redis");
    ann.fails("job run --application shop --command true", "only isolated containers");
    ann.fails("route set shop.example shop-web", DENIED);

    root.ok("role grant-application ann-role shop --read-only");
    ann.fails("file get shop/password", DENIED);
    ann.fails("file set shop/password y", DENIED);
    ann.ok("job list --application shop");
    let role = root.ok("role get ann-role");
    assert!(role.contains("synod-images/postgres/") && !role.contains("redis"), "{role}");

    assert!(root.ok("role revoke-application ann-role shop").contains("schedules, routes"));
    root.ok("role revoke-application ann-role wiki");
    assert!(!root.ok("role get ann-role").contains("synod/"));
    root.fails("role grant-application x shop --image a.example:9000/team/app", "--image team/app");
}

#[test]
fn next_owner_of_a_name_does_not_see_the_old_logs() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, ann, bob] = ["root", "ann", "bob"].map(|name| User { endpoints: &endpoints, name });
    let run = "job run --application shop --name report --cores 0.1 --command echo";
    ann.ok(&format!("{run} old-team"));
    wait_for_text(&ann, "job logs shop-report --grep team", "old-team");
    root.ok("role revoke-application ann-role shop");
    let grant = "role grant-application bob-role shop --unconfined";
    root.fails(grant, "application forget");
    root.ok("role grant-application auditor shop --read-only --inherit");
    root.ok("application forget shop");
    root.ok(grant);
    bob.ok(&format!("{run} new-team"));
    let logs = bob.ok("job logs shop-report --grep team");
    assert!(logs.contains("new-team") && !logs.contains("old-team"), "{logs}");
}

#[test]
fn administrator_sets_quotas_and_privileges() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, ann, cy] = ["root", "ann", "cy"].map(|name| User { endpoints: &endpoints, name });
    ann.fails("application set shop --memory 1TiB", DENIED);
    root.ok("application set shop --memory 100MiB --host-ports 8080-8089");
    root.ok("application set shop --jobs 2");
    let deploy = |name: &str, flags: &str| {
        format!(
            "deploy {name} --application shop --where absent=1 --anyway --detach --memory 32MiB {flags} --command true"
        )
    };
    ann.fails(&deploy("web", "--count 1"), "may not publish a dynamic port");
    ann.fails(&deploy("web", "--port web=9000"), "may not publish port 9000");
    ann.ok(&deploy("web", "--port web=8080 --count 2"));
    ann.fails(&deploy("db", "--no-port --count 2"), "memory quota: it uses 64 MiB of 100 MiB");
    ann.fails(&deploy("db", "--no-port --count 4"), "it uses 64 MiB of 100 MiB");
    ann.fails("job plan --application shop --memory 64MiB --command true", "memory quota");
    ann.fails("job scale shop-web 1..4", "memory quota");
    ann.fails(&deploy("EU-web", "--no-port"), "belongs to another application");
    ann.fails(&deploy("pay.example.com", "--no-port"), "without a dot");
    ann.ok(&deploy("db", "--no-port"));
    let shown = ann.ok("application show shop");
    for part in ["ann-role (users: ann)", "dan-role (users: dan)", "96 MiB of 100 MiB", "2 of 2"] {
        assert!(shown.contains(part), "{shown}");
    }
    assert!(!ann.ok("application").contains("blog") && root.ok("application").contains("blog"));
    ann.fails("application show blog", "not found");
    root.ok("application reset shop");
    ann.ok(&deploy("more", "--count 9"));
    ann.ok("job run --application shop --name batch --cores 0.1 --detach --command sleep 600");
    root.ok("application set shop --jobs 1");
    ann.fails("job restart shop-batch", "was not stopped");

    until("the registry", || cy.push(&cluster, "wiki") == 201);
    cy.ok("deploy web --application wiki --image wiki:1 --where absent=1 --anyway --detach");
    let mut job = cy.status("wiki-web")["job"].take();
    job["isolation"]["container"] = json!({ "cap_add": ["CAP_NET_ADMIN", "CAP_NET_RAW"] });
    let (status, reason) = deploy_spec(&cy, job.clone());
    assert!(status == 403 && reason.contains("capability NET_ADMIN"), "{status} {reason}");
    root.ok("application set wiki --capabilities NET_ADMIN");
    assert_eq!(deploy_spec(&cy, job).0, 200);
}

/// Starts the worker `w1` in a shell that first runs `prelude`.
fn start_worker(cluster: &Cluster, prelude: &str, flags: &[&str]) -> Process {
    let log = std::fs::File::create(cluster.dir().join("w1.log")).unwrap();
    let listen = format!("--listen=127.0.0.1:{}", free_ports(1)[0]);
    let mut worker = Command::new("sh");
    worker.args([
        "-c",
        &format!("{prelude}; exec \"$@\""),
        "sh",
        synod_binary(),
        "worker",
        "--name=w1",
        &listen,
    ]);
    worker.args(["--endpoints", &cluster.endpoints()]).args(flags);
    Process::spawn(worker.arg("--data-dir").arg(cluster.dir().join("w1")).stderr(log))
}

fn shells(root: &User<'_>) -> Vec<Value> {
    root.ok("job shells --output json")
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Opens a shell, and returns once it is listed.
fn open_shell(root: &User<'_>, user: &str, job: &str) -> Child {
    let login = format!("--user={user}:{user}");
    let count = shells(root).len();
    let mut exec = synod(root.endpoints, &["job", &login, "exec", job, "--", "sleep", "601"]);
    let child = exec.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    until("the shell", || shells(root).len() > count);
    child
}

fn assert_ends(mut shell: Child, reason: &str) {
    wait_for("the shell's end", Duration::from_secs(30), || {
        shell.try_wait().unwrap().ok_or("it runs")
    });
    let output = shell.wait_with_output().unwrap();
    assert!(
        output.status.code() == Some(129) && text(&output.stderr).contains(reason),
        "{output:?}"
    );
}

#[test]
fn shells_end_with_the_right_that_opened_them() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, ann, bob] = ["root", "ann", "bob"].map(|name| User { endpoints: &endpoints, name });
    let worker = start_worker(&cluster, ":", &["--user=root:root"]);
    wait_for_text(&root, "job nodes", "w1");
    ann.ok("deploy web --application shop --where node=w1 --no-port --command sleep 600");
    bob.ok("deploy web --application blog --where node=n0 --no-port --command sleep 600");

    let [first, on_worker] = [(); 2].map(|()| open_shell(&root, "ann", "shop-web"));
    let mut on_member = open_shell(&root, "bob", "blog-web");
    ann.fails("job shells", DENIED);
    let listed = shells(&root);
    assert_eq!((&listed[0]["user"], &listed[0]["job"]), (&json!("ann"), &json!("shop-web")));
    root.ok(&format!("job shells --end {}", listed[0]["id"].as_str().unwrap()));
    assert_ends(first, "an administrator has ended");
    root.fails("job shells --end 0", "not found");

    root.ok("role grant-application ann-role shop --read-only");
    assert_ends(on_worker, "was revoked");
    assert!(on_member.try_wait().unwrap().is_none());
    root.ok("user delete bob");
    assert_ends(on_member, "was revoked");
    for job in ["shop-web", "blog-web"] {
        let find = format!("job exec {job} -- pgrep -f ^sleep.601$");
        until("the commands to exit", || root.run(&find).is_err_and(|printed| printed.is_empty()));
    }
    worker.signal("STOP");
    wait_for_text(&root, "job nodes", "lost");
    root.fails("job shells", "cannot ask w1, which is lost");
    worker.signal("CONT");
}

/// The database is by far the largest process, and would be the kernel's own choice.
#[test]
fn task_over_its_reservation_is_killed_before_its_neighbour() {
    let cap = MemoryCap::new("neighbours", 700 << 20);
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let root = User { endpoints: &endpoints, name: "" };
    let worker = start_worker(&cluster, &format!("echo $$ >{}/cgroup.procs", cap.0.display()), &[]);
    wait_for_text(&root, "job nodes", "w1");
    let hold = |mib: u32| {
        format!(
            "python3 -uc 'import time; a = b\"x\" * ({mib} << 20); print(\"full\"); time.sleep(600)'"
        )
    };
    let mut database = service("shop-db", &hold(350));
    database["memory"] = json!(400 << 20);
    assert_eq!(deploy_spec(&root, database).0, 200);
    wait_for_text(&root, "job logs shop-db", "full");

    let script = format!("for n in $(seq 20); do {} || kill $$ & sleep 0.3; done; wait", hold(30));
    let mut careless = service("blog-web", &script);
    careless["memory_max"] = json!(4_u64 << 30);
    assert_eq!(deploy_spec(&root, careless).0, 200);
    wait_for_text(&root, "job status blog-web", "its machine ran out of memory");
    wait_for_text(&root, "explain", "Application blog takes more");
    let task = &root.status("shop-db")["tasks"][0]["record"];
    assert!(task["state"]["state"] == "running" && task["before"].is_null(), "{task}");
    for job in ["blog-web", "shop-db"] {
        root.ok(&format!("job stop {job}"));
    }
    worker.signal("TERM");
    wait_for_text(&root, "job nodes", "stopped");
}
