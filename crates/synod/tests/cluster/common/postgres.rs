//! Real PostgreSQL servers, with an optional standby.

use super::free_ports;
use super::shell::until;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard};
use synod_testkit::{Process, skip};

pub struct Postgres {
    pub name: &'static str,
    pub port: u16,
    programs: PathBuf,
    server: Mutex<Option<Process>>,
    dir: tempfile::TempDir,
}

/// Returns the directory of the newest installed PostgreSQL, or skips the test.
pub fn programs() -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let programs = versions.map(|version| version.path().join("bin"));
    let newest = programs.filter(|bin| bin.join("postgres").exists()).max();
    newest.unwrap_or_else(|| skip("needs PostgreSQL (apt-get install postgresql)"))
}

/// The server refuses to run as root.
pub fn as_postgres_user(program: &Path) -> Command {
    if rustix::process::getuid().is_root() {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]).arg(program);
        return command;
    }
    Command::new(program)
}

impl Postgres {
    /// Initializes and starts a server.
    pub fn start(programs: &Path, name: &'static str) -> Postgres {
        let server = Postgres::prepare(programs, name);
        let initdb = as_postgres_user(&programs.join("initdb"))
            .args(["--auth=trust", "--username=postgres", "--no-sync", "-D"])
            .arg(server.data())
            .stdout(Stdio::null())
            .status();
        assert!(initdb.expect("initdb runs").success());
        server.spawn();
        server.wait();
        server
    }

    /// Starts a streaming standby from a base backup of this server.
    pub fn standby(&self) -> Postgres {
        let standby = Postgres::prepare(&self.programs, self.name);
        let backup = as_postgres_user(&self.programs.join("pg_basebackup"))
            .args(["-R", "-c", "fast", "--no-sync", "-d", &self.conninfo(), "-D"])
            .arg(standby.data())
            .status();
        assert!(backup.expect("pg_basebackup runs").success());
        standby.spawn();
        standby.wait();
        standby
    }

    fn prepare(programs: &Path, name: &'static str) -> Postgres {
        let dir = tempfile::tempdir().unwrap();
        if rustix::process::getuid().is_root() {
            let owner = Command::new("chown").arg("postgres").arg(dir.path()).status();
            assert!(owner.expect("chown runs").success());
        }
        let port = free_ports(1)[0];
        let programs = programs.to_owned();
        Postgres { name, port, programs, server: Mutex::default(), dir }
    }

    fn server(&self) -> MutexGuard<'_, Option<Process>> {
        self.server.lock().expect("the lock is not poisoned")
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Starts the process. It may exit immediately if its predecessor is still shutting down.
    pub fn spawn(&self) {
        let server = as_postgres_user(&self.programs.join("postgres"))
            .args(["-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories="])
            .args(["-c", "max_prepared_transactions=200", "-c", &format!("port={}", self.port)])
            .arg("-D")
            .arg(self.data())
            .stderr(Stdio::null())
            .spawn();
        *self.server() = Some(Process(server.expect("postgres runs")));
    }

    /// Waits until the server responds, restarting it if it has exited.
    pub fn wait(&self) {
        until("PostgreSQL", || {
            let ended = |process: &mut Process| process.0.try_wait().unwrap().is_some();
            let has_ended = self.server().as_mut().is_none_or(ended);
            if has_ended {
                self.spawn();
            }
            self.run("SELECT 1").status.success()
        });
    }

    /// kill -9.
    pub fn kill(&self) {
        *self.server() = None;
    }

    pub fn conninfo(&self) -> String {
        format!("host=127.0.0.1 port={} user=postgres dbname=postgres", self.port)
    }

    pub fn run(&self, statements: &str) -> Output {
        let mut psql = Command::new("psql");
        psql.args(["-X", "-A", "-t", "-q", "-v", "ON_ERROR_STOP=1", "-d", &self.conninfo()]);
        // A prepared transaction holds its row locks until it is resolved.
        psql.env("PGOPTIONS", "-c lock_timeout=20s");
        psql.args(["-c", statements]).output().expect("psql runs")
    }

    /// Runs a query and returns its output.
    pub fn query_value(&self, query: &str) -> String {
        let done = self.run(query);
        assert!(done.status.success(), "{query}: {}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8(done.stdout).unwrap().trim().to_owned()
    }
}
