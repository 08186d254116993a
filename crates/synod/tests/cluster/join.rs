//! Workers join with a token, get only the permissions their tasks need, and can be revoked.

use crate::common::shell::text;
use crate::common::{free_ports, synod_binary};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_client::{Access, Change, Client, Condition, SessionOptions};
use synod_testkit::{Process, wait_for, wait_until};

const TIMEOUT: Duration = Duration::from_secs(40);
const SMALL: &str = "--cores 0.01 --memory 128MiB";

/// A node with a cluster file, and the directory in which all commands run.
struct Secured {
    _node: Process,
    endpoint: String,
    /// The range of ports for tasks. Workers on one machine must offer the same.
    task_ports: String,
    dir: tempfile::TempDir,
}

impl Drop for Secured {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in ["node", "w1", "w2"] {
                eprintln!("--- {name}\n{}", self.log(name));
            }
        }
    }
}

fn finish(command: &mut Command) -> Result<String, String> {
    let output = command.output().expect("synod runs");
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{result:?}");
}

fn synod(dir: &std::path::Path, line: &str) -> Command {
    let mut command = Command::new(synod_binary());
    command.args(line.split_whitespace()).current_dir(dir).stdin(Stdio::null());
    command
}

impl Secured {
    fn start() -> Secured {
        Secured::start_with("")
    }

    fn start_with(options: &str) -> Secured {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(2);
        let endpoint = format!("127.0.0.1:{}", ports[0]);
        let line = format!(
            "server --name n1 --data-dir node --cluster-file cluster.pem --listen-http-urls= \
             --listen-client-urls https://{endpoint} --listen-peer-urls https://127.0.0.1:{} {options}",
            ports[1]
        );
        let log = File::create(dir.path().join("node.log")).unwrap();
        let node = Process::spawn(synod(dir.path(), &line).stderr(log));
        let mut free = free_ports(4);
        free.sort_unstable();
        let task_ports = format!("{}-{}", free[0], free[3]);
        let cluster = Secured { _node: node, endpoint, task_ports, dir };
        wait_until("the node", || cluster.log("node").contains("ready to serve client requests"));
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = synod(self.dir.path(), line);
        command.env("SYNOD_ENDPOINTS", &self.endpoint);
        command
    }

    fn try_root(&self, line: &str) -> Result<String, String> {
        finish(self.command(line).env("SYNOD_CLUSTER_FILE", "cluster.pem"))
    }

    #[track_caller]
    fn root(&self, line: &str) -> String {
        self.try_root(line).expect(line).trim().to_owned()
    }

    /// Returns the CAs, the certificate and the key in a worker's data directory.
    fn identity(&self, dir: &str) -> [PathBuf; 3] {
        ["ca.pem", "worker.pem", "worker.key"]
            .map(|file| self.path(&format!("{dir}/identity/{file}")))
    }

    /// Runs a client command with a worker's certificate.
    fn as_worker(&self, dir: &str, line: &str) -> Result<String, String> {
        let variables = ["SYNOD_CACERT", "SYNOD_CERT", "SYNOD_KEY"].into_iter();
        finish(self.command(line).envs(variables.zip(self.identity(dir))))
    }

    fn access(&self, dir: &str) -> Access {
        let [ca, cert, key] = self.identity(dir);
        let identity = Some((cert.as_path(), key.as_path()));
        Access::default().with_tls(&ca, identity).expect("the worker's files")
    }

    /// Builds the command of a worker, which knows nothing of the cluster but its options.
    fn worker(&self, dir: &str, options: &str) -> Command {
        let port = free_ports(1)[0];
        let task_ports = &self.task_ports;
        let worker_flags = format!("--listen 127.0.0.1:{port} --job-offer ports={task_ports}");
        synod(self.dir.path(), &format!("worker --data-dir {dir} {worker_flags} {options}"))
    }

    fn start_worker(&self, name: &str, options: &str) -> Process {
        let log = File::create(self.path(&format!("{name}.log"))).unwrap();
        let worker = Process::spawn(self.worker(name, options).stderr(log));
        self.wait_for_output(&format!("job nodes {name} --state ready"), name);
        worker
    }

    fn wait_for_output(&self, line: &str, expected: &str) {
        wait_for(line, TIMEOUT, || match self.try_root(line) {
            Ok(output) if output.contains(expected) => Ok(()),
            Ok(output) | Err(output) => Err(output),
        });
    }

    fn assert_audited(&self, event: &str, method: &str) {
        let event = format!("event=\"{event}\"");
        let method = format!("method=\"{method}\"");
        let log = self.log("node");
        assert!(
            log.lines().any(|line| line.contains(&event) && line.contains(&method)),
            "{method}"
        );
    }
}

fn stop(mut worker: Process) {
    worker.signal("INT");
    assert!(worker.0.wait().unwrap().success());
}

#[test]
fn worker_joins_runs_tasks_restarts_and_is_revoked() {
    let cluster = Secured::start();
    let token = cluster.root("join-token create");
    let worker = cluster.start_worker("w1", &format!("--name w1 --join {token}"));
    let job = format!("job run {SMALL} --command printenv SYNOD_NODE");
    assert_eq!(cluster.root(&job), "w1");
    let listed: Value = serde_json::from_str(&cluster.root("join-token list -o json")).unwrap();
    assert!(listed["state"] == "used up" && listed["created_by"] == "root", "{listed}");

    // A restart needs neither the token nor the name, and a spent token does no harm.
    stop(worker);
    stop(cluster.start_worker("w1", &format!("--join {token}")));
    // CAs that differ from the cluster's cause a renewal.
    let [ca, cert, _] = cluster.identity("w1");
    let read = |path: &PathBuf| fs::read_to_string(path).unwrap();
    let first = read(&cert);
    fs::write(&ca, read(&ca).repeat(2)).unwrap();
    let mut worker = cluster.start_worker("w1", "");
    wait_until("the renewal", || read(&cert) != first);
    assert_eq!(cluster.root(&job), "w1");

    fs::create_dir_all(cluster.path("copy/identity")).unwrap();
    for (from, to) in cluster.identity("w1").iter().zip(cluster.identity("copy")) {
        fs::copy(from, to).unwrap();
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let access = cluster.access("copy");
    let mut open = runtime.block_on(access.dial(&cluster.endpoint, "h2")).unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    runtime.block_on(tokio::io::AsyncWriteExt::write_all(&mut open, preface)).unwrap();
    cluster.root("job revoke-node w1");
    runtime.block_on(async {
        let mut sink = tokio::io::sink();
        let closed = tokio::io::copy(&mut open, &mut sink);
        let limit = synod_testkit::scaled(Duration::from_secs(5));
        drop(tokio::time::timeout(limit, closed).await.expect("the node closes the connection"));
    });
    wait_until("the worker's exit", || worker.0.try_wait().unwrap().is_some());
    assert!(cluster.log("w1").contains("this worker is revoked"));
    assert_fails(finish(&mut cluster.worker("w1", "")), "this worker is revoked");
    cluster.wait_for_output("job nodes --state lost", "w1");

    // The name can be used again, but the old certificate stays invalid.
    let token = cluster.root("join-token create");
    let _worker = cluster.start_worker("w1", &format!("--name w1 --join {token}"));
    assert_eq!(cluster.root(&job), "w1");
    cluster.as_worker("w1", "get synod/job/node/w1").expect("the new certificate works");
    assert_fails(cluster.as_worker("copy", "get synod/job/node/w1"), "permission denied");
    for method in ["JoinTokenCreate", "WorkerJoin", "WorkerRevoke"] {
        cluster.assert_audited("changed", method);
    }
}

#[test]
fn bad_tokens_names_and_hosts_are_refused() {
    let cluster = Secured::start();
    let other = Secured::start();
    let join = |token: &str, extra: &str| {
        finish(&mut cluster.worker("new", &format!("--join {token} {extra}")))
    };
    let expired = cluster.root("join-token create --ttl 1s");
    cluster.wait_for_output("join-token list", "expired");
    assert_fails(join(&expired, ""), "the token is expired");

    let token = cluster.root("join-token create");
    assert_fails(join(&token[..token.len() - 4], ""), "invalid or incomplete join token");
    assert_fails(
        join(&token, &format!("--endpoints {}", other.endpoint)),
        "does not belong to the token's cluster",
    );
    assert!(!other.log("node").contains("WorkerJoin"), "the secret went to another cluster");
    assert_fails(join(&token, "--name n1"), "is taken");
    assert_fails(join(&token, "--name a/b"), "the worker's name");
    assert_fails(join(&token, "--name w1 --advertise-url https://localhost:1"), "--hosts");
    assert_fails(cluster.try_root("join-token create --ttl 31d"), "--ttl");
    assert_fails(cluster.try_root("put synod/join/token/a b"), "nothing was written");

    let _worker = cluster.start_worker("w1", &format!("--name w1 --join {token}"));
    assert_fails(join(&token, "--name w2"), "the token is used up");
    let stored = cluster.root("get synod/join/ --prefix");
    let data = BASE64_URL_SAFE_NO_PAD.decode(token.rsplit('.').next().unwrap());
    // The secret follows the checksum.
    let secret = BASE64_URL_SAFE_NO_PAD.encode(&data.unwrap()[4..36]);
    assert!(stored.contains("\"hash\"") && !(stored + &cluster.log("node")).contains(&secret));
    let revoked = cluster.root("join-token create --uses 5");
    assert_fails(join(&revoked, "--name w1"), "is taken");
    cluster.root(&format!("join-token revoke {revoked}"));
    assert_fails(join(&revoked, "--name w2"), "the token is unknown");
    cluster.assert_audited("refused", "WorkerJoin");
    wait_until("the rate limit", || {
        join(&revoked, "--name w2")
            .is_err_and(|error| error.contains("too many invalid join tokens"))
    });
}

/// Writes a job key as `w1`, on the condition that another one is unchanged.
async fn write_as_worker(client: &Client, key: &str, unchanged: &str) -> Result<bool, String> {
    let [key, unchanged] = [key, unchanged].map(|key| format!("synod/job/{key}"));
    let (_, entries) = client.read_all(&unchanged).await.expect("workers read job keys");
    let revision = entries.get(unchanged.as_bytes()).map_or(0, |entry| entry.modified);
    let value = client.get(&key).await.expect("workers read job keys").unwrap_or_default();
    let conditions = vec![Condition::Modified(unchanged, revision)];
    let written = client.write_if(conditions, vec![Change::Put(key, value, 0)], None).await;
    written.map(|at| at.is_some()).map_err(|e| e.to_string())
}

#[test]
fn joined_worker_has_only_the_rights_of_its_own_tasks() {
    let cluster = Secured::start();
    let token = cluster.root("join-token create --uses 2");
    let workers = ["w1", "w2"]
        .map(|name| cluster.start_worker(name, &format!("--name {name} --join {token}")));
    cluster.root("put app/key value");
    for (name, node) in [("own", "w1"), ("other", "w2")] {
        cluster.root(&format!("file set {name}/password {name}-secret --parents --secret"));
        let spec =
            format!("--where node={node} --env-from PASSWORD={name}/password --volume {name}-data");
        let server = "python3 -m http.server --bind 127.0.0.1";
        let line = format!("deploy {name} {SMALL} {spec} --command sh -c");
        let mut deploy = cluster.command(&line);
        deploy.arg(format!("echo $PASSWORD; exec {server} $PORT"));
        finish(deploy.env("SYNOD_CLUSTER_FILE", "cluster.pem")).expect("the service is healthy");
        cluster.wait_for_output(&format!("job logs {name}"), &format!("{name}-secret"));
    }

    assert!(
        cluster
            .as_worker("w1", "file get own/password")
            .expect("the worker can read its own secret")
            .contains("own-secret")
    );
    for line in [
        "file get other/password",
        "file set own/password changed",
        "get app/key",
        "put app/key changed",
        "get synod/join/ --prefix",
        "get synod/s3/access",
        "job logs other",
        "job stop other",
        "job run --command true",
        "job drain w2",
        "job revoke-node w2",
        "join-token create",
        "user list",
        "lock synod/job/office -- true",
    ] {
        let error = cluster.as_worker("w1", line).expect_err(line);
        assert!(
            ["permission denied", "role"].iter().any(|word| error.contains(word)),
            "{line}: {error}"
        );
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let access = cluster.access("w1");
        let client = Client::connect_as([&cluster.endpoint], &access).await.unwrap();
        for (key, unchanged) in
            [("task/own/0", "grant/w1/own/0"), ("volume/own-data/0", "volume/own-data/0")]
        {
            assert_eq!(write_as_worker(&client, key, unchanged).await, Ok(true), "{key}");
        }
        let foreign_keys =
            ["offer/w2", "grant/w2/other/0", "grant/w1/other/0", "volume/other-data/0", "job/own"];
        let foreign_keys = foreign_keys.into_iter().map(|key| (key, key));
        for (key, unchanged) in foreign_keys.chain([("task/other/0", "grant/w1/own/0")]) {
            assert_fails(write_as_worker(&client, key, unchanged).await, "permission denied");
        }
        let session = client.open_session(SessionOptions::default()).await.unwrap();
        let record = client.instances(Some("other")).await.unwrap().remove(0).record;
        let registered = client.register("other", "false", session.id(), &record).await;
        assert_fails(registered.map_err(|e| e.to_string()), "needs a role");
        let path = "/synod/series/tasks?sender=w2&started=1&sequence=1";
        assert_eq!(access.post(&cluster.endpoint, path, b"").await.unwrap().0, 403);
    });

    // The right to a secret ends with the task.
    cluster.root("job stop own");
    wait_until("the end of the right", || {
        cluster.as_worker("w1", "file get own/password").is_err()
    });
    workers.into_iter().for_each(stop);
}

#[test]
fn joined_workers_store_objects_over_tls_only_with_a_storage_token() {
    let ports = free_ports(4);
    let cluster = Secured::start_with(&format!("--listen-s3-urls https://127.0.0.1:{}", ports[0]));
    let start = |name: &str, token: &str, port: u16| {
        let token = cluster.root(&format!("join-token create {token}"));
        let storage = format!("--listen-storage 127.0.0.1:{port}");
        cluster.start_worker(name, &format!("--name {name} --join {token} {storage}"))
    };
    let _plain = start("w2", "", ports[1]);
    wait_until("the refusal", || cluster.log("w2").contains("needs WRITE on synod/api/storage"));
    // The job's output goes to the archive, which is an object.
    let _first = start("w1", "--storage", ports[2]);
    cluster.wait_for_output("object status", &format!("https://127.0.0.1:{}", ports[2]));
    cluster.root(&format!("job run {SMALL} --command echo hello"));
    let copies = |name: &str| {
        let status: Value = serde_json::from_str(&cluster.root("object status -o json")).unwrap();
        let node = status.as_array().into_iter().flatten().find(|node| node["name"] == name);
        node.and_then(|node| node["status"]["copies"].as_u64())
    };
    wait_until("a replica that the member has sent", || copies("w1") > Some(0));
    let _second = start("w3", "--storage", ports[3]);
    wait_until("a replica that the worker has fetched", || copies("w3") > Some(0));
    assert_eq!(copies("w2"), None);
    assert_fails(cluster.as_worker("w1", "get synod/s3/secret"), "permission denied");
}
