//! Applications and the job API: what a team's role can do, and what commands read.

use crate::common::http::try_http;
use crate::common::shell::{synod, text, until};
use crate::common::{Cluster, block_on, etcdctl, output};
use crate::objects::url;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use synod_client::{Change, Client};
use synod_jobs::{Job, JobConstraint};

/// Runs commands as one user, whose password is its name. An empty name means no user.
pub struct User<'a> {
    pub endpoints: &'a str,
    pub name: &'a str,
}

impl User<'_> {
    /// Runs a command whose words are separated by spaces, and returns all that it printed.
    pub fn run(&self, line: &str) -> Result<String, String> {
        let mut words: Vec<&str> = line.split(' ').collect();
        let login = format!("--user={0}:{0}", self.name);
        if !self.name.is_empty() {
            words.insert(1, &login);
        }
        let done = synod(self.endpoints, &words).output().expect("synod runs");
        let printed = text(&done.stdout) + &text(&done.stderr);
        if done.status.success() { Ok(printed) } else { Err(printed) }
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.run(line).unwrap_or_else(|error| panic!("{}: synod {line}: {error}", self.name))
    }

    #[track_caller]
    pub fn fails(&self, line: &str, reason: &str) {
        let result = self.run(line);
        let is_refused = result.as_ref().is_err_and(|error| error.contains(reason));
        assert!(is_refused, "{}: synod {line}: expected {reason:?}, got {result:?}", self.name);
    }

    pub fn status(&self, job: &str) -> Value {
        let printed = self.ok(&format!("job status {job} --output json"));
        serde_json::from_str(&printed).expect(&printed)
    }

    fn get(&self, path: &str) -> u16 {
        self.request("GET", path, "").0
    }

    /// Sends a request to the node, and returns the status and the body.
    pub fn request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let login = BASE64_STANDARD.encode(format!("{0}:{0}", self.name));
        let headers = format!("Authorization: Basic {login}\r\n");
        let address = self.endpoints.trim_start_matches("http://");
        try_http(address, method, path, &headers, body.as_bytes()).unwrap()
    }

    /// Sends a request to the image registry, and returns the status.
    fn registry(&self, cluster: &Cluster, method: &str, path: &str, body: &[u8]) -> u16 {
        let keys = self.ok(&format!("object key {}", self.name));
        let pair: Vec<&str> =
            keys.split_whitespace().filter_map(|pair| Some(pair.split_once('=')?.1)).collect();
        let headers = format!(
            "Authorization: Basic {}\r\nContent-Type: application/vnd.oci.image.manifest.v1+json\r\n",
            BASE64_STANDARD.encode(pair[..2].join(":"))
        );
        let address = url(cluster, 0);
        let address = address.trim_start_matches("http://");
        try_http(address, method, path, &headers, body).unwrap().0
    }

    /// Pushes an image without layers as `NAME:1`, and returns the status of the last request.
    pub fn push(&self, cluster: &Cluster, name: &str) -> u16 {
        let config = json!({ "config": { "Cmd": [self.name], "Volumes": { "/data": {} } } });
        let config = config.to_string().into_bytes();
        let digest = format!("sha256:{:x}", Sha256::digest(&config));
        let upload = format!("/v2/{name}/blobs/uploads/?digest={digest}");
        self.registry(cluster, "POST", &upload, &config);
        let config = json!({ "digest": digest, "size": config.len() });
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [] }).to_string();
        self.registry(cluster, "PUT", &format!("/v2/{name}/manifests/1"), manifest.as_bytes())
    }
}

fn wait_for_node(user: &User<'_>) {
    until("a node that takes jobs", || {
        user.run("job nodes").is_ok_and(|stdout| stdout.contains("n0"))
    });
}

/// Starts a node with two cores, on which `ann` has the application `shop`, `bob` has `blog`, `cy`
/// has `wiki` for containers only, and `dan` may look at `shop`.
pub fn start_with_teams() -> Cluster {
    start_with_teams_and(&[])
}

pub fn start_with_teams_and(extra: &[&str]) -> Cluster {
    let settings = ["--jobs", "--job-offer", "cores=2", "--bcrypt-cost", "4"];
    let cluster = Cluster::with_settings(
        1,
        &[&settings[..], &["--listen-s3-urls", "http://127.0.0.1:0"], extra].concat(),
    );
    let endpoints = cluster.endpoints();
    let admin = User { endpoints: &endpoints, name: "" };
    wait_for_node(&admin);
    for name in ["root", "ann", "bob", "cy", "dan"] {
        let login = format!("{name}:{name}");
        assert!(output(&etcdctl(), &["--endpoints", &endpoints, "user", "add", &login]).0);
    }
    for (user, grant) in [
        ("ann", "shop --host shop.example --unconfined"),
        ("bob", "blog --host blog.example --unconfined"),
        ("cy", "wiki --image postgres"),
        ("dan", "shop --read-only"),
    ] {
        admin.ok(&format!("role grant-application {user}-role {grant}"));
        admin.ok(&format!("user grant-role {user} {user}-role"));
    }
    admin.ok("role grant-application other shop-eu");
    admin.ok("auth enable");
    cluster
}

const DENIED: &str = "permission denied";

/// Checks that `ann` finds nothing of the service `blog-web`, and cannot change it.
fn check_jobs_are_apart(ann: &User<'_>, bob: &User<'_>) {
    for command in
        ["status blog-web", "logs blog-web", "logs blog-web --earlier", "restart blog-web"]
    {
        ann.fails(&format!("job {command}"), "not found (see `synod job list --endpoints");
    }
    ann.fails(
        "job run --like blog-web --command env",
        "not found: create it with `synod deploy --endpoints",
    );
    assert!(!ann.ok("job list").contains("blog") && !ann.ok("volume list").contains("blog"));
    let token = &bob.status("blog-web")["tasks"][0]["record"]["state"]["token"];
    for page in ["output?task=blog-web.0.", "ticket?task=blog-web.0.", "logs?job=blog-web&x="] {
        let path = format!("/synod/job/{page}{token}");
        assert_eq!((ann.get(&path), bob.get(&path)), (403, 200), "{path}");
    }
    assert_eq!(ann.get("/synod/jobs?job=blog-web"), 404);
    ann.fails("job revert blog-web", "not found");
    for line in [
        "job stop blog-web",
        "job drain n0",
        "job nodes",
        "job queue shop --min 100%",
        "get synod/job/job/blog-web",
        "deploy blog-web --detach --command true",
        "deploy web --application blog --detach --command true",
        "job run --detach --command true",
    ] {
        ann.fails(line, DENIED);
    }
    ann.fails("job run --application shop --name eu-web --command true", "another application");
}

/// Checks that `ann` cannot use the secret, the volume, the image or the host of `blog`.
fn check_resources_are_apart(cluster: &Cluster, ann: &User<'_>, bob: &User<'_>) {
    let deploy = |flags: &str| format!("deploy x --application shop --detach --anyway {flags}");
    ann.fails("file get blog/password", DENIED);
    ann.fails(&deploy("--env-from P=blog/password --command env"), "may read the file");
    ann.fails(&deploy("--volume blog-data --command ls"), "belongs to another application");
    ann.fails(&deploy("--volume blog-new --command ls"), "must start with");
    ann.fails(
        "volume remove blog-data",
        &format!("not found; see `synod volume list --endpoints {} --user ann`", ann.endpoints),
    );

    until("the registry", || bob.push(cluster, "blog/web") == 201);
    assert_eq!((ann.push(cluster, "blog/web"), ann.push(cluster, "shop/web")), (403, 201));
    for (method, path) in [
        ("GET", "/v2/blog/web/manifests/1"),
        ("DELETE", "/v2/blog/web/manifests/1"),
        ("GET", "/v2/blog/web/tags/list"),
        ("GET", "/v2/_catalog"),
    ] {
        assert_eq!(ann.registry(cluster, method, path, b""), 403, "{method} {path}");
    }
    ann.fails(&deploy("--image blog/web:1"), "needs READ");

    ann.fails(&deploy("--host blog.example/x --command true"), DENIED);
    ann.fails("route set blog.example shop-web", DENIED);
    ann.fails("route set shop.example blog-web", DENIED);
    ann.fails("route remove blog.example", "route blog.example not found");
    ann.ok("route set shop.example/a shop-web");
    let routes = ann.ok("route list");
    assert!(routes.contains("shop.example/a") && !routes.contains("blog"), "{routes}");
    ann.ok("route remove shop.example/a");
}

/// Checks that `ann`'s highest priority takes room from her own job, and none from `blog`'s.
fn check_priority_is_confined(ann: &User<'_>, bob: &User<'_>) {
    let run = |name: &str, flags: &str| {
        format!("job run --detach --name {name} {flags} --command sleep 600")
    };
    bob.ok(&run("batch", "--application blog --priority 0 --cores 1"));
    ann.ok(&run("batch", "--application shop --priority 0 --cores 0.5"));
    until("both jobs", || {
        bob.status("blog-batch")["running"] == 1 && ann.status("shop-batch")["running"] == 1
    });
    ann.fails(&run("big", "--application shop --priority 100"), "--queue shop");
    ann.fails(&run("big", "--application shop --queue blog"), "--queue shop");
    ann.ok(&run("big", "--application shop --queue shop --priority 100 --cores 1.5"));
    let reason = ann.ok("job status shop-big");
    assert!(reason.contains("pending") && !reason.contains("blog"), "{reason}");
    let plan = ann
        .ok("job plan --application shop --queue shop --priority 100 --cores 1.5 --command true");
    assert!(plan.contains("would wait") && !plan.contains("blog"), "{plan}");
    // The scheduler considers `shop-big` before this job, so it has decided by the time this runs.
    ann.ok(&run("small", "--application shop --queue shop --priority 90 --cores 0.7"));
    until("the preemption within shop", || ann.status("shop-small")["running"] == 1);
    assert_eq!(ann.status("shop-big")["waiting"], 1);
    let task = &bob.status("blog-batch")["tasks"][0]["record"];
    assert!(task["state"]["state"] == "running" && task["before"].is_null(), "{task}");
}

#[test]
fn a_team_cannot_read_change_or_evict_another_application() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, ann, bob, dan] =
        ["root", "ann", "bob", "dan"].map(|name| User { endpoints: &endpoints, name });
    let program = cluster.dir().join("web.sh");
    std::fs::write(&program, "echo password=$P; exec sleep 600").unwrap();
    for (user, application) in [(&ann, "shop"), (&bob, "blog")] {
        user.ok(&format!("file set {application}/password {application}-secret --parents"));
        user.ok(&format!(
            "deploy web --application {application} --no-port --volume {application}-data \
             --env-from P={application}/password --command sh {}",
            program.display()
        ));
        let logs = format!("job logs {application}-web");
        until("its output", || user.ok(&logs).contains(&format!("password={application}-secret")));
    }
    bob.ok("route set blog.example blog-web");
    let before = bob.status("blog-web");

    check_jobs_are_apart(&ann, &bob);
    check_resources_are_apart(&cluster, &ann, &bob);
    check_priority_is_confined(&ann, &bob);
    assert_eq!(bob.status("blog-web"), before);
    assert!(bob.ok("route list").contains("blog-web"));
    assert!(cluster.log(0).lines().any(|line| {
        line.contains("event=\"job\" user=\"ann\"") && line.contains("key=\"shop-web\"")
    }));

    assert!(dan.ok("job logs shop-web").contains("password="));
    dan.fails("job stop shop-web", DENIED);
    dan.fails("file get shop/password", DENIED);
    let listed = root.ok("job list --application blog");
    assert!(listed.contains("blog-web") && !listed.contains("shop"), "{listed}");

    let group = |name: &str| {
        format!("group \"{name}\" {{\n task \"a\" {{\n config {{ command = \"true\" }}\n }}\n}}\n")
    };
    let file = cluster.dir().join("shop.hcl");
    std::fs::write(&file, format!("job \"shop\" {{\n{}{}}}", group("a"), group("b"))).unwrap();
    assert_eq!(ann.ok(&format!("deploy {} --detach", file.display())), "shop-a\nshop-b\n");

    ann.ok("job stop shop-web");
    ann.ok("volume remove shop-data");
    root.ok("role revoke-application ann-role shop");
    ann.fails("job list", DENIED);
}

#[test]
fn a_confined_team_runs_only_isolated_containers_of_its_images() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, cy] = ["root", "cy"].map(|name| User { endpoints: &endpoints, name });
    cy.fails("job run --application wiki --command true", "only isolated containers");
    until("the registry", || root.push(&cluster, "postgres") == 201);
    assert_eq!((cy.push(&cluster, "postgres"), cy.push(&cluster, "wiki")), (403, 201));
    // No node has this attribute, so the images are never started.
    cy.ok("deploy db --application wiki --image postgres:1 --where absent=1 --anyway --detach");
    let job = &cy.status("wiki-db")["job"];
    assert!(job["image"]["digest"].is_string() && job["isolation"]["names"][0] == "db", "{job}");

    let file = cluster.dir().join("compose.yaml");
    std::fs::write(&file, "name: wiki\nservices:\n  web:\n    image: wiki:1\n").unwrap();
    let plan = cy.ok(&format!("deploy {} --dry-run --anyway --output json", file.display()));
    assert!(plan.contains("\"wiki-web\"") && plan.contains("sha256:"), "{plan}");

    for (service, top_level, reason) in [
        ("networks: [all]", "networks:\n  all:\n    external: true", "--network all"),
        ("volumes: ['/srv:/srv:ro']", "", "may not use /srv"),
        ("devices: [/dev/null]", "", "may not use /dev/null"),
        ("network_mode: host", "", "may not use the host network"),
        ("volumes: ['/srv:/srv']\n    x-synod: { schedule: '@daily' }", "", "--unconfined"),
        ("secrets: [key]", "secrets:\n  key:\n    external: true\n    name: blog/key", DENIED),
    ] {
        let yaml = format!("name: wiki\nservices:\n  web:\n    image: wiki:1\n    {service}\n");
        std::fs::write(&file, yaml + top_level).unwrap();
        cy.fails(&format!("deploy {} --anyway", file.display()), reason);
    }
    let mut job = job.clone();
    let access = json!({ "uid": 0, "gid": 0, "mode": 256 });
    let source = json!({ "file": { "name": "blog/key", "generation": 1, "access": access } });
    job["isolation"]["container"] = json!({ "mounts": [{ "path": "/key", "source": source }] });
    let request = json!({ "job": job, "anyway": true }).to_string();
    let (status, why) = cy.request("POST", "/synod/v1/job/deploy", &request);
    assert!(status == 403 && why.contains("blog/key"), "{status} {why}");

    // A job that an administrator deployed can be restarted, but not changed.
    root.ok("deploy agent --application wiki --no-port --command sleep 600");
    cy.ok("job restart wiki-agent");
    cy.fails("deploy wiki-agent --command env", "only isolated containers");
}

#[test]
fn a_confined_team_gets_no_host_path_from_a_job_that_has_one() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, ann, cy] = ["root", "ann", "cy"].map(|name| User { endpoints: &endpoints, name });
    until("the registry", || cy.push(&cluster, "wiki") == 201);
    assert_eq!(ann.push(&cluster, "shop"), 201);
    // No node has this name, so a service for every such node is deployed without an instance.
    let spec = |application: &str, mounts: Value| {
        let job = json!({
            "name": format!("{application}-web"), "command": [], "count": 1, "together": false,
            "cores_milli": 1, "memory": 1 << 28, "priority": 50, "queue": "default", "reruns": 0, "stays": true,
            "constraints": [{ "attribute": "node", "is": true, "value": "absent" }],
            "every_node": true, "image": { "name": format!("{application}:1") },
            "isolation": { "application": application, "container": { "mounts": mounts } },
        });
        json!({ "job": job, "anyway": true }).to_string()
    };
    let host = || json!([{ "path": "/data", "source": { "host": cluster.dir() } }]);
    let deploy =
        |user: &User<'_>, spec: String| user.request("POST", "/synod/v1/job/deploy", &spec).0;
    assert_eq!((deploy(&ann, spec("shop", host())), deploy(&cy, spec("wiki", host()))), (200, 403));
    assert_eq!(deploy(&root, spec("wiki", host())), 200);
    cy.fails("job run --like wiki-web --anyway --command true", "--unconfined");
    cy.fails("deploy wiki-web --anyway --detach --command env", "--unconfined");

    // The administrator takes the path away, and the version that had it is the one to go back to.
    until("the end of the rollout", || {
        !root.ok("get --print-value-only synod/job/job/wiki-web").contains("\"open\"")
    });
    assert_eq!(deploy(&root, spec("wiki", json!([]))), 200);
    cy.fails("job revert wiki-web", "--unconfined");
}

#[test]
fn a_team_gains_nothing_from_a_digest_and_cannot_take_a_fixed_port() {
    let cluster = start_with_teams();
    let endpoints = cluster.endpoints();
    let [root, ann, bob] = ["root", "ann", "bob"].map(|name| User { endpoints: &endpoints, name });
    until("the registry", || bob.push(&cluster, "blog/web") == 201);
    assert_eq!(ann.push(&cluster, "shop/web"), 201);
    // No node has this attribute, so no instance holds its port.
    let deploy = |application: &str, flags: &str| {
        format!("deploy web --application {application} --where absent=1 --anyway --detach {flags}")
    };
    bob.ok(&deploy("blog", "--image blog/web:1 --port web=8080"));
    ann.fails(&deploy("shop", "--image shop/web:1 --port web=8080"), "port 8080 belongs");
    ann.ok(&deploy("shop", "--image shop/web:1 --port web=8081"));
    ann.fails("deploy shop-web --anyway --detach --port web=8080", "port 8080 belongs");

    let own = ann.status("shop-web")["job"].take();
    let foreign = bob.status("blog-web")["job"].take();
    let foreign_digest = foreign["image"]["digest"].as_str().unwrap();
    let send = |user: &User<'_>, pointer: &str, value: Value| {
        let mut job = own.clone();
        job["isolation"]["container"] = json!({});
        *job.pointer_mut(pointer).expect(pointer) = value;
        let request = json!({ "job": job, "anyway": true }).to_string();
        user.request("POST", "/synod/v1/job/deploy", &request)
    };
    let image = |image: Value| send(&ann, "/image", image).0;
    let by_digest = format!("shop/web@{foreign_digest}");
    assert_eq!(image(json!({ "name": "shop/web:1", "digest": foreign_digest })), 403);
    assert_eq!(image(json!({ "name": by_digest })), 403);
    assert_eq!(image(json!({ "name": format!("shop/web@sha256:{}", "0".repeat(64)) })), 403);
    let lookup = json!({ "name": by_digest }).to_string();
    assert_eq!(ann.request("POST", "/synod/v1/job/image", &lookup).0, 403);
    assert_eq!(
        ann.registry(&cluster, "GET", &format!("/v2/shop/web/blobs/{foreign_digest}"), b""),
        404
    );
    // An image of her own, which no job uses yet, may be named by its digest.
    assert_eq!(root.push(&cluster, "shop/tool"), 201);
    let tool = ann.request("POST", "/synod/v1/job/image", r#"{"name": "shop/tool:1"}"#).1;
    assert_eq!(image(serde_json::from_str::<Value>(&tool).expect(&tool)["image"].take()), 200);

    let mount = |user: &User<'_>, owner: &User<'_>, application: &str, bytes: &str| {
        let digest = format!("sha256:{:x}", Sha256::digest(bytes));
        let upload = format!("/v2/{application}/content/blobs/uploads/?digest={digest}");
        assert_eq!(owner.registry(&cluster, "POST", &upload, bytes.as_bytes()), 201);
        let source = json!({ "content": { "digest": digest, "size": 1, "fingerprint": "" } });
        send(
            user,
            "/isolation/container",
            json!({ "mounts": [{ "path": "/a", "source": source }] }),
        )
        .0
    };
    assert_eq!(mount(&ann, &ann, "shop", "her files"), 200);
    assert_eq!(mount(&ann, &bob, "blog", "his files"), 403);
    // The team can still change a job that an administrator deployed for it.
    assert_eq!(mount(&root, &bob, "blog", "his files"), 200);
    ann.ok("deploy shop-web --anyway --detach --count 2");

    bob.ok("job stop blog-web");
    ann.ok("deploy shop-web --anyway --detach --port web=8080");
}

#[test]
fn files_cannot_override_assigned_variables_and_stop_outlasts_its_timeout() {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let endpoints = cluster.endpoints();
    let admin = User { endpoints: &endpoints, name: "" };
    wait_for_node(&admin);
    let program = cluster.dir().join("web.sh");
    let script = "trap '' TERM; echo $SYNOD_JOB $OWN $((SYNOD_PORT_WEB == PORT)); exec sleep 600";
    std::fs::write(&program, script).unwrap();
    admin.ok("file set value 1");
    admin.ok(&format!(
        "deploy web --detach --port web --stop-grace-period 5s --env-from OWN=value \
         --env-from SYNOD_JOB=value --env-from SYNOD_PORT_WEB=value --command sh {}",
        program.display()
    ));
    until("its output", || admin.run("job logs web").is_ok_and(|logs| logs.contains("web 1 1")));
    admin.ok("job stop web --timeout 3");
    assert_eq!(admin.status("web")["state"], "stopped");
}

/// Forwards connections to `target`. Returns its own address, and the bytes that clients have read.
fn count_bytes(target: &str) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = target.trim_start_matches("http://").to_owned();
    let count = Arc::default();
    let copy = |from: &TcpStream, to: &TcpStream, count: Arc<AtomicUsize>| {
        let [mut from, mut to] = [from, to].map(|end| end.try_clone().unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 16 << 10];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                count.fetch_add(length, SeqCst);
                if to.write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    };
    let read = Arc::clone(&count);
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&target) else { return };
            copy(&client, &server, Arc::default());
            copy(&server, &client, Arc::clone(&read));
        }
    });
    (address, count)
}

/// Stores jobs that wait for a node, as a program does that writes their keys.
fn add_waiting_jobs(cluster: &Cluster, numbers: std::ops::Range<usize>) {
    let absent = JobConstraint { attribute: "absent".into(), equals: true, value: "1".into() };
    let put = |number: usize| {
        let name = format!("other-{number}");
        let constraints = vec![absent.clone()];
        let key = format!("synod/job/job/{name}");
        let job = Job { name, command: vec!["true".into()], constraints, ..Job::default() };
        Change::Put(key, json!({ "job": job, "submitted_ms": 1 }).to_string().into(), 0)
    };
    let changes: Vec<Change> = numbers.map(put).collect();
    block_on(async {
        let client = Client::connect([cluster.endpoint(0)]).await.unwrap();
        for batch in changes.chunks(125) {
            client.write_if(Vec::new(), batch.to_vec(), None).await.unwrap();
        }
    });
}

#[test]
fn commands_read_no_more_with_5000_other_jobs_than_with_50() {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let (endpoints, count) = count_bytes(&cluster.endpoint(0));
    let user = User { endpoints: &endpoints, name: "" };
    wait_for_node(&user);
    let measure = |name: &str| {
        let deploy = format!("deploy {name} --no-port --priority 60 --command sleep 600");
        [deploy, format!("job status {name}")].map(|line| {
            let before = count.load(SeqCst);
            user.ok(&line);
            count.load(SeqCst) - before
        })
    };
    add_waiting_jobs(&cluster, 0..50);
    let small_cost = measure("first");
    add_waiting_jobs(&cluster, 50..5_000);
    let large_cost = measure("later");
    println!(
        "bytes read by deploy and job status: {small_cost:?} with 50 jobs, {large_cost:?} with 5,000"
    );
    assert!(
        large_cost[0] <= 2 * small_cost[0] && large_cost[1] <= 2 * small_cost[1],
        "{small_cost:?} {large_cost:?}"
    );
    assert_eq!(user.ok("job list --timeout 60").lines().count(), 5_002);
}
