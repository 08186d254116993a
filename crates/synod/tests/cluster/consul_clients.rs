//! Patroni and OpenTofu on Consul's API.

use crate::common::consul::{Consul, start_cluster};
use crate::common::postgres::{as_postgres_user, programs};
use crate::common::{free_ports, output, peers};
use serde_json::json;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_testkit::{Process, require_peer, wait_for, wait_until};

/// A Patroni with its PostgreSQL. Dropping it kills both.
struct Patroni {
    process: Option<Process>,
    port: u16,
    programs: PathBuf,
    dir: tempfile::TempDir,
}

impl Patroni {
    fn start(name: &str, api: &Consul) -> Patroni {
        let program = peers().join("patroni-consul/bin/patroni");
        let programs = programs();
        require_peer(&program);
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(2);
        let home = dir.path();
        let [database, rest] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
        let config = json!({
            "scope": "demo",
            "name": name,
            "consul": {"host": api.0, "register_service": true, "service_check_interval": "1s"},
            "restapi": {"listen": rest, "connect_address": rest},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9},
                "initdb": ["no-sync", {"auth": "trust"}],
            },
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "bin_dir": programs,
                "data_dir": home.join("data"),
                "pgpass": home.join("pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator", "password": "replicator"},
                },
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": home, "fsync": "off", "shared_buffers": "16MB"},
            },
        });
        std::fs::write(home.join("patroni.yml"), config.to_string()).unwrap();
        let log = File::create(home.join("log")).unwrap();
        if rustix::process::getuid().is_root() {
            let owned = Command::new("chown").args(["-R", "postgres"]).arg(home).status();
            assert!(owned.expect("chown runs").success());
        }
        let mut command = as_postgres_user(&program);
        command.arg("patroni.yml").current_dir(home).env("HOME", home).stdin(Stdio::null());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        Patroni { process: Some(Process::spawn(&mut command)), port: ports[0], programs, dir }
    }

    fn sql(&self, statement: &str) -> Result<String, String> {
        let server = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", self.port);
        let args = ["-XAtq", "-d", &server, "-c", statement];
        let (ok, out, err) = output(&self.programs.join("psql"), &args);
        if ok { Ok(out.trim().to_owned()) } else { Err(err) }
    }

    #[track_caller]
    fn wait_for_answer(&self, query: &str, answer: &str) {
        wait_for(query, Duration::from_secs(60), || {
            let found = self.sql(query)?;
            if found == answer { Ok(()) } else { Err(found) }
        });
    }

    /// Stops both as a crash would, so that Patroni cannot give up its lock.
    fn crash(&mut self) {
        if self.process.take().is_some() {
            let mut stop = as_postgres_user(&self.programs.join("pg_ctl"));
            stop.args(["stop", "-m", "immediate", "-D", "data"]).current_dir(self.dir.path());
            let _ = stop.output();
        }
    }
}

impl Drop for Patroni {
    fn drop(&mut self) {
        self.crash();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            eprintln!("the log of the Patroni on port {}:\n{log}", self.port);
        }
    }
}

#[test]
fn patroni_fails_over_when_the_primary_and_its_node_crash() {
    const IS_STANDBY: &str = "SELECT pg_is_in_recovery()";
    let (mut cluster, apis) = start_cluster(3);
    let leader = cluster.leader();
    let lost = &apis[leader];
    let surviving = &apis[(leader + 1) % 3];
    let mut first = Patroni::start("first", lost);
    first.wait_for_answer(IS_STANDBY, "f");
    first.sql("CREATE TABLE numbers AS SELECT 42 AS n").expect("the primary takes writes");
    let second = Patroni::start("second", surviving);
    second.wait_for_answer("SELECT n FROM numbers", "42");
    assert_eq!(second.sql(IS_STANDBY).as_deref(), Ok("t"));
    assert_eq!(surviving.get("kv/service/demo/leader?raw").body, "first");
    let is_registered_primary = |name: &str| {
        let found = surviving.get("health/service/demo?passing&tag=primary").json();
        found[0]["Service"]["ID"] == format!("demo/{name}") && found[1].is_null()
    };
    wait_until("the first is registered as the primary", || is_registered_primary("first"));
    // This session has no TTL, so only the failure of its node can end it.
    let checked = lost.session("");
    assert!(lost.put(&format!("kv/checked?acquire={checked}"), ""));
    let healthy = surviving.session("");

    first.crash();
    cluster.kill(leader);
    second.wait_for_answer(IS_STANDBY, "f");
    second.sql("INSERT INTO numbers VALUES (43)").expect("the new primary takes writes");
    assert_eq!(surviving.get("kv/service/demo/leader?raw").body, "second");
    wait_until("the second is registered as the primary", || is_registered_primary("second"));
    wait_until("serfHealth ends the session of the lost node", || {
        surviving.get("kv/checked").json()[0]["Session"].is_null()
    });
    assert_eq!(surviving.get(&format!("session/info/{healthy}")).json()[0]["ID"], healthy);
}

const TOFU_CONFIG: &str = r#"
terraform {
  backend "consul" {
    path = "tofu/state"
  }
}
variable "text" {}
resource "terraform_data" "example" {
  input = var.text
}
output "text" {
  value = terraform_data.example.output
}
"#;

fn tofu(dir: &Path, api: &Consul, args: &[&str]) -> Command {
    let program = peers().join("conda/bin/tofu");
    require_peer(&program);
    let mut command = Command::new(program);
    command.args(args).current_dir(dir).stdin(Stdio::null()).env_clear();
    command.env("HOME", dir).env("CONSUL_HTTP_ADDR", &api.0);
    command.env("CHECKPOINT_DISABLE", "1").env("TF_CLI_ARGS", "-no-color");
    command
}

#[test]
fn opentofu_keeps_and_locks_its_state_while_a_node_is_killed() {
    let (mut cluster, mut apis) = start_cluster(3);
    // The leader's API comes last.
    let leader = cluster.leader();
    apis.swap(leader, 2);
    let dir = cluster.dir().join("tofu");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("main.tf"), TOFU_CONFIG).unwrap();
    let run = |node: usize, args: &[&str]| {
        let done = tofu(&dir, &apis[node], args).output().expect("tofu runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    };
    let stored = || run(1, &["output", "-raw", "text"]).unwrap();
    run(0, &["init"]).unwrap();
    run(2, &["apply", "-auto-approve", "-var=text=one"]).unwrap();
    assert_eq!(stored(), "one");

    // An apply holds the lock while it waits for approval, also when the leader is killed.
    let mut waiting = tofu(&dir, &apis[0], &["apply", "-var=text=two"]);
    let mut holder = Process::spawn(waiting.stdin(Stdio::piped()).stdout(Stdio::null()));
    wait_until("the state is locked", || apis[1].get("kv/tofu/state/.lockinfo").status == 200);
    cluster.kill(leader);
    wait_until("there is a new leader", || apis[1].get("kv/tofu/state/.lockinfo").status == 200);
    let refused = run(1, &["apply", "-auto-approve", "-var=text=three"]).expect_err("run fails");
    assert!(refused.contains("state lock") && refused.contains("Lock Info"), "{refused}");
    holder.0.stdin.take().unwrap().write_all(b"yes\n").unwrap();
    assert!(holder.0.wait().unwrap().success());
    assert_eq!(stored(), "two");
    assert_eq!(apis[0].get("kv/tofu/?keys").json(), json!(["tofu/state"]));

    // A state that exceeds one value is split.
    let large_value = "x".repeat(300_000);
    std::fs::write(dir.join("large.tfvars"), format!("text = \"{large_value}\"\n")).unwrap();
    run(1, &["apply", "-auto-approve", "-var-file=large.tfvars"]).unwrap();
    assert!(stored() == large_value, "the large state differs");
    assert_eq!(apis[0].get("kv/tofu/state/tfstate.?keys").status, 200);
}
