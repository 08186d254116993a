//! Records the profile for profile-guided optimisation (PGO), by running an instrumented cluster
//! under load.
//!
//! The compiler optimises code that ran rarely for size. So if an idle node runs some code now and
//! then, and that code must be fast under load, it needs a workload here.

use super::binary::{self, Pgo};
use super::{Arch, output_dir};
use crate::compare::QUERIES;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

/// The addresses of `synod up --port-offset 300`, which leaves the default ports free.
const ETCD: &str = "127.0.0.1:2679,127.0.0.1:22679,127.0.0.1:32679";
const ZOOKEEPER: &str = "127.0.0.1:2481,127.0.0.1:22481,127.0.0.1:32481";
const CONSUL: &str = "127.0.0.1:8800,127.0.0.1:28800,127.0.0.1:38800";
const S3: &str = "127.0.0.1:9300,127.0.0.1:29300,127.0.0.1:39300";
const HTTP: &str = "127.0.0.1:7370";
const BALANCER: &str = "127.0.0.1:8380";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The endpoints and arguments of `synod bench`.
const KEY_WORKLOADS: [(&str, &str); 17] = [
    (ETCD, "put"),
    (ETCD, "put --clients 256"),
    (ETCD, "get"),
    (ETCD, "get --filled --clients 256"),
    (ETCD, "range --filled --clients 16"),
    (ETCD, "txn"),
    (ETCD, "lease"),
    (ETCD, "watch"),
    (ETCD, "lock --keys 1"),
    (ZOOKEEPER, "zookeeper create"),
    (ZOOKEEPER, "zookeeper get"),
    (ZOOKEEPER, "zookeeper set --clients 256"),
    (ZOOKEEPER, "zookeeper lock --keys 1"),
    (CONSUL, "consul put"),
    (CONSUL, "consul get"),
    // These keys overflow the memtable, so the reads reach the tables on disk.
    (ETCD, "batch --fill --clients 4 --keys 3000"),
    (ETCD, "get --filled --keys 300000"),
];
const OBJECT_WORKLOADS: [&str; 5] = [
    "put",
    "get",
    "list --filled",
    "put --bytes 8000000 --keys 4 --clients 2",
    "get --bytes 8000000 --keys 4 --clients 2",
];

/// Returns the file that [`record`] writes.
pub fn profile_path(root: &Path) -> PathBuf {
    Arch::host().binary_path(root).with_extension("profdata")
}

/// Returns whether a profile was recorded after the last commit that changed the product. The
/// compiler ignores the counts of functions that have changed since.
pub fn is_current(root: &Path, profile: &Path) -> bool {
    let last_change = || {
        let args = ["log", "-1", "--format=%ct", "--", "crates", "Cargo.lock", "Cargo.toml"];
        let log = Command::new("git").args(args).current_dir(root).output().ok()?;
        let seconds = String::from_utf8_lossy(&log.stdout).trim().parse().ok()?;
        Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
    };
    let recorded = profile.metadata().and_then(|file| file.modified());
    recorded.is_ok_and(|recorded| last_change().is_none_or(|changed| changed <= recorded))
}

/// `cargo xtask pgo`: records a profile for this machine's architecture, and returns its path.
pub fn record(root: &Path) -> Result<PathBuf, String> {
    let merger = binary::toolchain_bin_dir(root)?.join("llvm-profdata");
    if !merger.exists() {
        crate::run(root, "rustup", &["component", "add", "llvm-tools"])?;
    }
    let synod = binary::compile(root, Arch::host(), Pgo::Instrument)?;
    let output = output_dir(root)?;
    let dir = tempfile::tempdir_in(&output).map_err(|e| format!("{}: {e}", output.display()))?;
    Training { synod: &synod, dir: dir.path() }.run()?;
    let profile = profile_path(root);
    // `--sparse` omits the functions that never ran, so they are optimised as without a profile.
    let args = ["merge", "--sparse", "counters", "--output", &profile.to_string_lossy()];
    crate::run(dir.path(), &merger.to_string_lossy(), &args)?;
    Ok(profile)
}

/// A process that is stopped with SIGTERM on drop, because it writes its counters when it exits.
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let pid = rustix::process::Pid::from_child(&self.0);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let _ = self.0.wait();
        }
    }
}

struct Training<'a> {
    synod: &'a Path,
    dir: &'a Path,
}

impl Training<'_> {
    fn run(&self) -> Result<(), String> {
        let (_cluster, banner) = self.start_cluster()?;
        let register = format!("service register web --address {HTTP} --endpoints {ETCD}");
        let _service = self.spawn(&register, "service.log")?;
        for (endpoints, args) in KEY_WORKLOADS {
            finish(&mut self.synod(&format!("bench {args} --seconds 3 --endpoints {endpoints}")))?;
        }
        let variables = banner.split_whitespace().filter_map(|word| word.split_once('='));
        let key_pair = variables.filter(|(name, _)| name.starts_with("AWS_"));
        for args in OBJECT_WORKLOADS {
            let line = format!("bench object {args} --seconds 2 --endpoints {S3}");
            finish(self.synod(&line).envs(key_pair.clone()))?;
        }
        finish(&mut get_repeatedly(&format!("{BALANCER}/web/version"), 30_000))?;
        self.train_monitoring()
    }

    fn train_monitoring(&self) -> Result<(), String> {
        let push =
            format!("bench series --hosts 100 --samples 170 --url http://{HTTP}/api/v1/write");
        finish(&mut self.synod(&push))?;
        let now = SystemTime::UNIX_EPOCH.elapsed().map_err(|e| e.to_string())?.as_secs();
        let range = format!("start={}&end={now}&step=60", now - 3 * 3600);
        QUERIES.iter().try_for_each(|query| {
            let mut curl = get_repeatedly(&format!("{HTTP}/api/v1/query_range"), 10);
            finish(curl.args(["--data", &range, "--data-urlencode", &format!("query={query}")]))
        })
    }

    /// Returns the running cluster, and the text that `synod up` printed.
    fn start_cluster(&self) -> Result<(Daemon, String), String> {
        let mut up = self.spawn(&format!("up --port-offset 300 --proxy {BALANCER}"), "up.log")?;
        let started = Instant::now();
        loop {
            let banner = std::fs::read_to_string(self.dir.join("up.log")).unwrap_or_default();
            if banner.contains("Ctrl-C") {
                return Ok((up, banner));
            }
            if started.elapsed() > START_TIMEOUT || !matches!(up.0.try_wait(), Ok(None)) {
                return Err(format!("the training cluster did not start:\n{banner}"));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn spawn(&self, line: &str, log: &str) -> Result<Daemon, String> {
        let spawn = || {
            let log = File::create(self.dir.join(log))?;
            self.synod(line).stdout(log.try_clone()?).stderr(log).spawn()
        };
        spawn().map(Daemon).map_err(|e| format!("cannot start `synod {line}`: {e}"))
    }

    fn synod(&self, line: &str) -> Command {
        eprintln!("+ synod {line}");
        let mut command = Command::new(self.synod);
        // The caller's `SYNOD_*` variables may describe a real cluster.
        command.args(line.split(' ')).current_dir(self.dir).env_clear();
        // With `%m`, all processes add their counters to one file.
        command.env("LLVM_PROFILE_FILE", self.dir.join("counters/%m.profraw"));
        command
    }
}

fn get_repeatedly(url: &str, count: u32) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--fail-early", "--no-progress-meter", "--noproxy", "*", "--get"]);
    curl.args(["--parallel", "--parallel-max", "8", &format!("http://{url}?n=[1-{count}]")]);
    curl.stdout(Stdio::null());
    curl
}

fn finish(command: &mut Command) -> Result<(), String> {
    let status = command.status().map_err(|e| format!("cannot run {command:?}: {e}"))?;
    if status.success() { Ok(()) } else { Err(format!("{command:?} failed")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_is_stale_after_a_commit_to_the_product() {
        let dir = tempfile::tempdir().unwrap();
        let (root, profile) = (dir.path(), dir.path().join("profile"));
        let commit = |file: &str, date: &str| {
            std::fs::write(root.join(file), date).unwrap();
            let commit = "-c user.name=test -c user.email=test commit -q --no-gpg-sign -m change";
            for line in ["init -q", &format!("add {file}"), commit] {
                let mut git = Command::new("git");
                git.args(line.split(' ')).current_dir(root).env("GIT_COMMITTER_DATE", date);
                finish(&mut git).unwrap();
            }
        };
        commit("Cargo.lock", "2001-01-01T00:00:00Z");
        assert!(!is_current(root, &profile));
        let year_2023 = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        File::create(&profile).unwrap().set_modified(year_2023).unwrap();
        commit("README.md", "2024-01-01T00:00:00Z");
        assert!(is_current(root, &profile));
        commit("Cargo.lock", "2025-01-01T00:00:00Z");
        assert!(!is_current(root, &profile));
    }
}
