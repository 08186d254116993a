//! Full Debian systems with systemd, in `systemd-nspawn` containers.

use crate::container::said;
use crate::net::Net;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// The manual's path for the cluster file, which authenticates nodes and users.
pub const CLUSTER_FILE: &str = "/etc/synod/cluster.pem";

/// Returns the root filesystem of a fresh Debian, downloaded once.
pub fn debian() -> PathBuf {
    let dir = crate::root().join("target/package/debian");
    if !dir.exists() {
        let part = dir.with_extension("part");
        let _ = std::fs::remove_dir_all(&part);
        let done = Command::new("mmdebstrap")
            .args(["--variant=required", "--include=systemd,systemd-sysv,dbus", "bookworm"])
            .arg(&part)
            .status();
        let done = done.expect("mmdebstrap: install the package of that name");
        assert!(done.success(), "mmdebstrap failed");
        std::fs::rename(part, &dir).unwrap();
    }
    dir
}

/// A running machine. Its writes are discarded when it stops.
pub struct Machine<'a> {
    container: Child,
    net: &'a Net,
    number: usize,
    /// The host PID of its init process.
    init: String,
    _groups: Groups,
}

/// The machine's cgroups. On a systemd host, systemd would create them.
struct Groups(Vec<PathBuf>);

impl Groups {
    fn new(name: &str) -> Groups {
        let old = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"].map(Path::new);
        let mut hierarchies: Vec<&Path> = old.into_iter().filter(|place| place.exists()).collect();
        if hierarchies.is_empty() {
            hierarchies.push(Path::new("/sys/fs/cgroup"));
        }
        let groups: Vec<PathBuf> = hierarchies.iter().map(|place| place.join(name)).collect();
        groups.iter().for_each(|group| std::fs::create_dir(group).unwrap());
        Groups(groups)
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        // Remove child cgroups first. A cgroup's files cannot be unlinked.
        let removed = ["-depth", "-type", "d", "-exec", "rmdir", "{}", "+"];
        let _ = Command::new("find").args(&self.0).args(removed).status();
    }
}

impl<'a> Machine<'a> {
    /// Boots a machine, with the shared directory mounted at `/mnt`.
    pub fn boot(net: &'a Net, number: usize, share: &Path) -> Machine<'a> {
        let log = share.join(format!("machine-{number}.log"));
        let out = File::create(&log).unwrap();
        let name = format!("synod-test-{}-{number}", std::process::id());
        let groups = Groups::new(&name);
        let enter = |group: &PathBuf| format!("echo $$ > {}/cgroup.procs && ", group.display());
        let enter: String = groups.0.iter().map(enter).collect();
        let mut container = Command::new("sh")
            .args(["-c", &format!("{enter} exec systemd-nspawn \"$@\""), "sh"])
            .args(["--quiet", "--register=no", "--keep-unit", "--volatile=overlay", "--boot"])
            .arg(format!("--machine={name}"))
            .arg(format!("--network-namespace-path={}", net.path(number)))
            .arg(format!("--bind={}:/mnt", share.display()))
            .arg("--directory")
            .arg(debian())
            .stdin(Stdio::null())
            .stdout(out.try_clone().unwrap())
            .stderr(out)
            .spawn()
            .expect("systemd-nspawn: install systemd-container");
        let started = Instant::now();
        let said = || std::fs::read_to_string(&log).unwrap_or_default();
        while !said().contains("Reached target") || !said().contains("basic.target") {
            assert!(started.elapsed() < scaled(Duration::from_secs(120)), "no start: {}", said());
            assert!(container.try_wait().unwrap().is_none(), "it ended: {}", said());
            std::thread::sleep(Duration::from_millis(50));
        }
        let id = container.id();
        let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        let init = children.expect("the children are listed").trim().to_owned();
        Machine { container, net, number, init, _groups: groups }
    }

    /// Runs a command on the machine, and returns whether it succeeded and its output.
    pub fn try_run(&self, command: &str) -> (bool, String) {
        let mut enter = self.net.command_on(self.number);
        enter.args(["--target", &self.init, "--mount", "--uts", "--ipc", "--pid"]);
        enter.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        said(enter.args(["/bin/sh", "-c", command]).env("SYNOD_CLUSTER_FILE", CLUSTER_FILE))
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run(&self, command: &str) -> String {
        let (done, text) = self.try_run(command);
        assert!(done, "{command}: {text}\n{}", self.try_run("journalctl -u synod -n 20").1);
        text
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        // Killing init kills all processes of the machine.
        let _ = Command::new("kill").args(["-9", &self.init]).status();
        let _ = self.container.wait();
    }
}
