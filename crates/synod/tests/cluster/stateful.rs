//! The parts of an application besides its web tier: a database, a queue worker and slow pages.

use crate::common::http::try_http;
use crate::common::postgres::programs;
use crate::common::shell::{fails_with, succeeds, text, try_synod, until};
use crate::common::{Cluster, free_ports};
use crate::deploy::{SetOnDrop, load, served_by};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use synod_testkit::{require_root, wait_for};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Initializes a database on first use and runs it. `$0` is the directory of PostgreSQL's programs.
const POSTGRES: &str = r#"
[ -f data/db/PG_VERSION ] || "$0/initdb" --auth=trust --no-sync --no-locale -D data/db || exit
exec "$0/postgres" -D "$SYNOD_VOLUME_PG/db" -p "$PORT" -c listen_addresses=127.0.0.1 \
    -c unix_socket_directories= -c shared_buffers=16MB -c "cluster_name=$RELEASE"
"#;

/// Needs longer than the default grace period after `SIGUSR1`, and then creates the file `$0`.
const WORKER: &str = r#"trap 'sleep 6; touch "$0"; exit' USR1; while :; do sleep 0.1; done"#;

/// Serves one request at a time, and accepts health checks only for its host name. It appends a
/// byte to the file in its argument for each slow request.
const SERIAL_WEB: &str = "
import http.server, os, sys, time
class Web(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get('Content-Length') or 0))
        if 'slow' in self.path:
            with open(sys.argv[1], 'a') as file: file.write('x')
            time.sleep(4)
        refused = self.path == '/up' and not self.headers['Host'].endswith('.example')
        self.send_response(400 if refused else 200)
        self.send_header('Content-Length', '0')
        self.end_headers()
    do_POST = do_GET
    def log_message(self, *args): pass
http.server.HTTPServer(('127.0.0.1', int(os.environ['PORT'])), Web).serve_forever()";

/// Starts a node. Once it says that it is ready, it has to accept jobs.
fn ready_node() -> (Cluster, String) {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let endpoints = cluster.endpoints();
    wait_for("a ready node", TIMEOUT, || try_synod(&endpoints, "status --ready", &[]));
    (cluster, endpoints)
}

#[test]
fn postgres_keeps_its_rows_through_restarts_and_an_update() {
    let bin = programs();
    require_root("running a task as another user");
    let (mut cluster, at) = ready_node();
    let port = free_ports(1)[0];
    let query = |sql: &str| {
        let server = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres");
        wait_for(sql, TIMEOUT, || {
            let mut psql = Command::new(bin.join("psql"));
            let output =
                psql.args(["-XAtq", "-d", &server, "-c", sql]).output().expect("psql runs");
            if output.status.success() {
                return Ok(text(&output.stdout).trim().to_owned());
            }
            Err(format!("{}{:?}", text(&output.stderr), try_synod(&at, "job status db", &[])))
        })
    };
    let deploy = format!(
        "deploy db --volume pg:data --run-as postgres --port db={port} --tcp --stop-signal SIGINT \
         --stop-grace-period 30s --cores 1 --memory 512MiB --env RELEASE=one --command sh -c"
    );
    succeeds(&at, &deploy, &[POSTGRES, bin.to_str().unwrap()]);
    query("CREATE TABLE orders(id int); INSERT INTO orders VALUES (1), (2), (3)");
    let started = || query("SELECT pg_postmaster_start_time()");
    let first = started();

    succeeds(&at, "job restart db", &[]);
    assert_ne!(started(), first);
    assert_eq!(query("SELECT count(*) FROM orders"), "3");
    query("INSERT INTO orders VALUES (4)");

    succeeds(&at, "deploy db --env RELEASE=two", &[]);
    assert_eq!(query("SELECT current_setting('cluster_name'), count(*) FROM orders"), "two|4");

    // An interrupt stops the node together with its tasks.
    let before = started();
    cluster.signal(0, "-INT");
    assert!(cluster.wait_end(0, Duration::from_secs(15)), "the node does not stop");
    cluster.spawn(0);
    cluster.wait_node(0);
    assert_ne!(started(), before);
    assert_eq!(query("SELECT count(*) FROM orders"), "4");

    let listed = || succeeds(&at, "volume list", &[]);
    assert_eq!(
        listed().split_whitespace().take(4).collect::<Vec<_>>(),
        ["pg/0", "n0", "in-use", "db"]
    );
    fails_with(&at, "volume remove pg", &[], "in use by service \"db\"");
    fails_with(&at, "deploy other --volume pg --command true", &[], "cannot be shared");
    fails_with(&at, "job drain n0", &[], "pg/0");

    let dir = cluster.nodes[0].dir.join("jobs/volumes");
    let on_disk = || std::fs::read_dir(&dir).expect("the directory of volumes").count();
    succeeds(&at, "job stop db", &[]);
    assert!(listed().contains("unused") && on_disk() == 1, "{}", listed());
    assert_eq!(succeeds(&at, "volume remove pg", &[]), "deleted pg/0\n");
    assert_eq!((listed(), on_disk()), (String::new(), 0));
}

#[test]
fn worker_without_a_port_deploys_and_updates() {
    let (cluster, at) = ready_node();
    let [one, two] = ["one", "two"].map(|name| cluster.dir().join(name));
    let flags = "--no-port --stop-signal USR1 --stop-grace-period 1m";
    let deploy = format!("deploy mailer {flags} --command sh -c");
    succeeds(&at, &deploy, &[WORKER, one.to_str().unwrap()]);
    succeeds(&at, "deploy mailer --command sh -c", &[WORKER, two.to_str().unwrap()]);
    assert!(one.exists(), "the first version did not get its signal or its grace period");

    let failing_deploy = "deploy mailer --command sh -c";
    fails_with(&at, failing_deploy, &["exit 7"], "mailer keeps running release 2");
    wait_for("one instance of version 2", TIMEOUT, || {
        let grants = succeeds(&at, "get --prefix synod/job/grant/", &[]);
        let is_settled =
            grants.matches("/mailer/").count() == 1 && grants.contains("\"version\":2");
        if is_settled { Ok(()) } else { Err(grants) }
    });
    succeeds(&at, "job stop mailer", &[]);
}

#[test]
fn one_slow_request_runs_once_and_fails_no_other() {
    let (cluster, front, _proxy) = served_by(1);
    let endpoints = cluster.endpoints();
    // The checks of `strict` time out during the slow request, and those of `web` do not.
    let strict =
        "--check-host a.example --check-interval 200ms --check-timeout 1s --check-failures 1";
    for (name, flags) in [("web", "--host shop.example"), ("strict", strict)] {
        let runs = cluster.dir().join(name);
        let deploy =
            format!("deploy {name} --count 3 --check-path /up {flags} --command python3 -c");
        succeeds(&endpoints, &deploy, &[SERIAL_WEB, runs.to_str().unwrap()]);
        let path = format!("/{name}/");
        until(name, || matches!(try_http(&front, "GET", &path, "", b""), Ok((200, _))));

        let stop = AtomicBool::new(false);
        let answered = AtomicUsize::new(0);
        let (slow, lost) = std::thread::scope(|scope| {
            let stops = SetOnDrop(&stop);
            let client = scope.spawn(|| load(&front, &path, &stop, &answered));
            let slow = try_http(&front, "GET", &format!("{path}slow"), "", b"");
            drop(stops);
            (slow, client.join().unwrap())
        });
        let status = succeeds(&endpoints, "job status", &[name]);
        assert!(matches!(slow, Ok((200, _))), "{slow:?}\n{status}");
        assert_eq!(lost, Vec::<String>::new(), "{status}");
        assert_eq!(std::fs::read_to_string(&runs).expect("the file is readable"), "x", "{status}");
        succeeds(&endpoints, "job stop", &[name]);
    }
}
