//! Isolated containers under real runc and nftables. The whole cluster runs in a
//! network namespace of its own.

use crate::common::http::try_http;
use crate::common::shell::{run, text, until};
use crate::common::{Cluster, block_on, etcdctl};
use crate::objects::url;
use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;
use synod_client::Client;
use synod_jobs::{Isolation, Job, JobClient, JobConstraint, PinnedImage, Port};
use synod_testkit::{require_peer, require_program, require_root, scaled, wait_for};

const TIMEOUT: Duration = Duration::from_secs(30);
/// An address in the test's namespace that stands for the outside world.
const OUTSIDE: &str = "192.0.2.1";
/// The modification time of the image's files.
const MODIFIED: u64 = 1_600_000_000;
/// Serves who and where it is on two ports, and calls `$GOODBYE` when it is stopped.
const SERVER: &str = "trap 'busybox wget -qO- $GOODBYE; exit' TERM; \
    echo $(busybox hostname) pid=$$ time=$(busybox stat -c %Y /bin/busybox) run=$SYNOD_TOKEN \
    > /www/index.html; \
    busybox httpd -p 5432 -h /www; busybox httpd -p 80 -h /www; busybox sleep 600 & wait";
/// CGI programs through which the test acts from inside a container.
const PROGRAMS: [(&str, &str); 1] = [("get", "busybox wget -qO- http://$QUERY_STRING/ 2>&1")];

fn peer(path: &str) -> PathBuf {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/peers/deb").join(path);
    require_peer(&file);
    file.canonicalize().unwrap()
}

fn run_ok(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    output.stdout
}

/// Builds a layer with BusyBox and the CGI programs.
fn layer(root: &Path, busybox: &Path) -> Vec<u8> {
    for dir in ["bin", "www/cgi-bin"] {
        std::fs::create_dir_all(root.join(dir)).unwrap();
    }
    std::fs::copy(busybox, root.join("bin/busybox")).unwrap();
    symlink("busybox", root.join("bin/sh")).unwrap();
    for (name, line) in PROGRAMS {
        let file = root.join("www/cgi-bin").join(name);
        let script = format!("#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\n{line}\n");
        std::fs::write(&file, script).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut tar = Command::new("tar");
    tar.args(["--create", "--file=-", "--mode=a+rwX"]).arg(format!("--mtime=@{MODIFIED}"));
    run_ok(tar.arg("--directory").arg(root).arg("."))
}

/// Pushes an image with one layer as `NAME:1`.
fn push(cluster: &Cluster, name: &str, layer: &[u8], config: &Value) {
    let registry = url(cluster, 0).trim_start_matches("http://").to_owned();
    let keys = wait_for("the key pair", TIMEOUT, || {
        let output = run(&cluster.endpoints(), &["object", "key"]);
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    });
    let pair: Vec<&str> =
        keys.split_whitespace().filter_map(|pair| Some(pair.split_once('=')?.1)).collect();
    let headers = format!(
        "Authorization: Basic {}\r\nContent-Type: application/vnd.oci.image.manifest.v1+json\r\n",
        BASE64_STANDARD.encode(pair[..2].join(":"))
    );
    let send = |method: &str, path: &str, body: &[u8]| {
        wait_for(path, TIMEOUT, || match try_http(&registry, method, path, &headers, body) {
            Ok((201, _)) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    let blob = |body: &[u8]| {
        let digest = format!("sha256:{:x}", Sha256::digest(body));
        send("POST", &format!("/v2/{name}/blobs/uploads/?digest={digest}"), body);
        json!({ "digest": digest, "size": body.len() })
    };
    let config = blob(json!({ "config": config }).to_string().as_bytes());
    let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [blob(layer)] });
    send("PUT", &format!("/v2/{name}/manifests/1"), manifest.to_string().as_bytes());
}

/// Starts three nodes with the images `plain:1`, `checked:1` and `leaky:1`.
fn start_cluster(runc: &Path, busybox: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(3, &["--listen-s3-urls", "http://127.0.0.1:0", "--jobs"]);
    let runc_dir = runc.parent().unwrap().display();
    let path = format!("{runc_dir}:{}", std::env::var("PATH").unwrap_or_default());
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        node.vars.push(("PATH", path.clone().into()));
        node.vars.push(("SYNOD_JOB_OFFER", format!("ports=5{index}00-5{index}99").into()));
    }
    cluster.start_all();
    let layer = layer(&cluster.dir().join("image"), busybox);
    let mut config = json!({
        "User": "33:33",
        "Cmd": ["/bin/sh", "-c", SERVER],
        "ExposedPorts": { "80/tcp": {} },
    });
    push(&cluster, "plain", &layer, &config);
    config["Healthcheck"] = json!({
        "Test": ["CMD-SHELL", "echo task $SYNOD_TASK; [ $SYNOD_TASK = 0 ]"],
        "Interval": 1_000_000_000,
        "Retries": 1,
    });
    push(&cluster, "checked", &layer, &config);
    let fails_later = "[ ! -e /www/seen ] && echo > /www/seen || { echo swordfish; false; }";
    config["Healthcheck"]["Test"][1] = fails_later.into();
    push(&cluster, "leaky", &layer, &config);
    cluster
}

/// Returns the service `APPLICATION-NAME`, which runs on `node`.
fn service(application: &str, name: &str, image: &str, node: &str) -> Job {
    Job {
        name: format!("{application}-{name}"),
        is_service: true,
        cores_milli: 100,
        memory: 64 << 20,
        image: Some(PinnedImage { name: format!("{image}:1"), digest: None }),
        constraints: vec![JobConstraint {
            attribute: "node".into(),
            equals: true,
            value: node.into(),
        }],
        isolation: Some(Isolation {
            application: application.into(),
            names: vec![name.into()],
            ..Isolation::default()
        }),
        ..Job::default()
    }
}

async fn connect(cluster: &Cluster) -> Client {
    Client::connect([cluster.endpoint(0)]).await.unwrap()
}

fn deploy(cluster: &Cluster, job: &Job) {
    block_on(async {
        let jobs = JobClient::new(connect(cluster).await);
        jobs.deploy(&job.name, false, |_| Ok(job.clone())).await.unwrap();
    });
}

/// Describes a job for a failure message.
fn describe(cluster: &Cluster, job: &str) -> String {
    let outputs =
        ["status", "logs"].map(|subcommand| run(&cluster.endpoints(), &["job", subcommand, job]));
    outputs.map(|output| text(&output.stdout) + &text(&output.stderr)).concat()
}

/// Waits for a service to have a healthy instance, and returns its address.
fn wait_healthy(cluster: &Cluster, job: &str) -> String {
    wait_for(job, TIMEOUT, || {
        let instances = block_on(async { connect(cluster).await.instances(Some(job)).await });
        let healthy = instances.into_iter().flatten().find(|instance| instance.record.active);
        healthy.map(|instance| instance.record.address).ok_or_else(|| describe(cluster, job))
    })
}

/// Returns the page at a published port, or the error.
fn page(address: &str, path: &str) -> String {
    try_http(address, "GET", path, "", b"").map_or_else(|e| e.to_string(), |(_, body)| body)
}

fn wait_for_page(address: &str, path: &str, expected: &str) -> String {
    wait_for(&format!("{expected:?} at {path}"), TIMEOUT, || match page(address, path) {
        body if body.contains(expected) => Ok(body),
        body => Err(body),
    })
}

/// Answers two requests from outside the containers. Returns its address and the request lines.
fn serve_outside() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind((OUTSIDE, 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().take(2).flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\noutside\n");
            let _ = sender.send(head.join("\n"));
        }
    });
    (address, requests)
}

#[test]
fn isolated_services_find_each_other_by_name() {
    require_root("run containers");
    require_program("ip", "apt-get install iproute2");
    require_program("nft", "apt-get install nftables");
    let runc = peer("runc/usr/sbin/runc");
    let busybox = peer("busybox-static/bin/busybox");
    in_own_network(move || {
        run_ok(Command::new("ip").args(["address", "add", OUTSIDE, "dev", "lo"]));
        run_applications(start_cluster(&runc, &busybox));
    });
}

#[test]
fn output_of_a_health_check_reaches_the_diagnosis_but_not_the_registry() {
    require_root("run containers");
    let runc = peer("runc/usr/sbin/runc");
    let busybox = peer("busybox-static/bin/busybox");
    in_own_network(move || {
        let cluster = start_cluster(&runc, &busybox);
        deploy(&cluster, &service("shop", "db", "leaky", "n0"));
        let printed = |args: &[&str]| text(&run(&cluster.endpoints(), args).stdout);
        let quoted = "one check reports: the health check failed (exit status: 1): \"swordfish\"";
        until("the verdict", || printed(&["explain"]).contains(quoted));
        let listed = printed(&["service", "list"]);
        assert!(
            listed.contains("health check failed") && !listed.contains("swordfish"),
            "{listed}"
        );
    });
}

/// Runs a test in a new network namespace that has only a loopback interface.
#[allow(unsafe_code)]
pub fn in_own_network(test: impl FnOnce() + Send + 'static) {
    // The threads and processes that this thread starts inherit its namespace.
    let test = std::thread::spawn(move || {
        // SAFETY: this thread unshares only its network namespace, and keeps its file descriptors.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.unwrap();
        run_ok(Command::new("ip").args(["link", "set", "lo", "up"]));

        // An outgoing connection must not take one of the ports of `synod up`, which reach 40000.
        std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "41000 60999").unwrap();
        test();
    });
    test.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

/// Enabling users creates the secret from which the relays' is derived. Waits until the six
/// containers have new keys.
fn replace_relay_secret(cluster: &Cluster) {
    for line in ["user add root:root", "auth enable", "auth disable --user root:root"] {
        run_ok(
            Command::new(etcdctl())
                .args(line.split(' '))
                .args(["--endpoints", &cluster.endpoint(0)]),
        );
    }
    until("the relays have new keys", || {
        let mut find = Command::new("find");
        let found =
            find.arg(cluster.dir()).args(["-name", "relay-key"]).output().expect("find runs");
        text(&found.stdout).lines().count() == 6
    });
}

fn run_applications(mut cluster: Cluster) {
    let endpoints = cluster.endpoints();
    let (outside, requests) = serve_outside();
    // Four containers on n0 listen on the same ports. The second of shop-db fails its check.
    deploy(&cluster, &Job { count: 2, ..service("shop", "db", "checked", "n0") });
    deploy(&cluster, &service("blog", "db", "plain", "n0"));
    deploy(&cluster, &service("blog", "wiki", "plain", "n0"));
    let mut job = service("shop", "web", "plain", "n1");
    job.extras.ports.push(Port { name: "http".into(), number: None });
    job.env.insert("GOODBYE".into(), format!("http://{outside}/goodbye"));
    deploy(&cluster, &job);
    let [.., web] =
        ["shop-db", "blog-db", "blog-wiki", "shop-web"].map(|job| wait_healthy(&cluster, job));
    wait_for("the failing check", TIMEOUT, || {
        let view = block_on(async { JobClient::new(connect(&cluster).await).view().await });
        let task = view.ok().and_then(|mut view| view.tasks.remove(&("shop-db".to_owned(), 1)));
        let fails = task.is_some_and(|task| task.record.health_error.contains("\"task 1\""));
        fails.then_some(()).ok_or_else(|| describe(&cluster, "shop-db"))
    });

    // The published port leads to the image's EXPOSE.
    let identity = wait_for_page(&web, "/", &format!("shop-web-0 pid=1 time={MODIFIED} "));
    wait_for_page(&web, "/cgi-bin/get?shop-db-0", "shop-db-0 ");
    wait_for_page(&web, "/cgi-bin/get?wiki", "bad address");
    // Every call reaches the one healthy instance of this application's db, on any port.
    for port in [5432, 5432, 80, 80] {
        let answer = page(&web, &format!("/cgi-bin/get?db:{port}"));
        assert!(answer.starts_with("shop-db-0 pid=1 "), "port {port}: {answer}");
    }
    // A command runs as the container's user and in its network, and the relay counts the calls.
    let script = "busybox id -u; busybox wget -qO- http://db/";
    let exec_output = run(&endpoints, &["job", "exec", "shop-web", "--", "sh", "-c", script]);
    assert!(text(&exec_output.stdout).starts_with("33\nshop-db-0 "), "{exec_output:?}");
    let calls = "synod_service_requests_total%7Bcaller=%22shop-web%22,service=%22shop-db%22,\
                 task=%220@n0%22,code_class=%222xx%22%7D==6";
    wait_for_page(&cluster.endpoint(0), &format!("/api/v1/query?query={calls}"), "shop-db");
    assert_eq!(page(&web, &format!("/cgi-bin/get?{outside}")), "outside\n");
    let get = ["busybox", "wget", "-qO-", "http://db:5432/"];
    let run_output = run(
        &endpoints,
        &[&["job", "run", "--like", "shop-web", "--command"][..], &get[..]].concat(),
    );
    assert!(text(&run_output.stdout).starts_with("shop-db-0 "), "{run_output:?}");

    // The network works while the agent is away, and the next agent adds new names.
    cluster.signal(1, "-TERM");
    assert!(cluster.wait_end(1, Duration::from_secs(15)), "the node does not stop");
    wait_for_page(&web, "/cgi-bin/get?db:5432", "shop-db-0 ");
    cluster.spawn(1);
    until("the adoption", || cluster.log(1).contains("continues on n1"));
    deploy(&cluster, &service("shop", "cache", "plain", "n0"));
    wait_for_page(&web, "/cgi-bin/get?cache:80", "shop-cache-0 ");
    replace_relay_secret(&cluster);
    wait_for_page(&web, "/cgi-bin/get?db:5432", "shop-db-0 ");
    assert_eq!(page(&web, "/"), identity, "the container was restarted");

    // The stop signal reaches process 1, which still has its network.
    for job in ["shop-web", "shop-db", "shop-cache", "blog-db", "blog-wiki"] {
        let stopped = run(&endpoints, &["job", "stop", job]);
        assert!(stopped.status.success(), "{stopped:?}");
    }
    let requests = [(); 2].map(|()| requests.recv_timeout(scaled(TIMEOUT)).unwrap());
    assert!(requests[1].starts_with("GET /goodbye "), "{requests:?}");
    until("the published port to close", || TcpListener::bind(web.as_str()).is_ok());
}
