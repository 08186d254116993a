//! Test machines: network namespaces joined by a bridge. They vanish however the test ends, and are
//! isolated from the host network.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use synod_testkit::require_root;

/// A process that holds a network namespace open. It reads a pipe from the test, so it exits with
/// the test.
struct Namespace(Child);

impl Namespace {
    fn new() -> Namespace {
        require_root("create network namespaces");
        let mut cat = Command::new("unshare")
            .args(["--net", "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // The echo proves that the namespace exists.
        cat.stdin.as_mut().unwrap().write_all(b".").unwrap();
        let mut echo = [0];
        cat.stdout.as_mut().unwrap().read_exact(&mut echo).expect("a namespace, as root");
        Namespace(cat)
    }

    fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &self.0.id().to_string()]);
        command
    }

    fn ip(&self, words: &str) {
        let done = self.enter().arg("ip").args(words.split(' ')).status().unwrap();
        assert!(done.success(), "ip {words}");
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Machines that can reach only each other.
pub struct Net {
    machines: Vec<Namespace>,
    _bridge: Namespace,
}

impl Net {
    pub fn new(machines: usize) -> Net {
        let bridge = Namespace::new();
        bridge.ip("link add bridge type bridge");
        bridge.ip("link set bridge up");
        let machine = |i: usize| {
            let machine = Namespace::new();
            let id = machine.0.id();
            bridge.ip(&format!("link add to{i} type veth peer name eth0 netns {id}"));
            bridge.ip(&format!("link set to{i} master bridge up"));
            machine.ip(&format!("address add {}/24 dev eth0", Net::address(i)));
            machine.ip("link set eth0 up");
            machine.ip("link set lo up");
            machine
        };
        Net { machines: (0..machines).map(machine).collect(), _bridge: bridge }
    }

    pub fn address(machine: usize) -> String {
        format!("10.0.0.{}", machine + 1)
    }

    /// Returns the path of the machine's network namespace file.
    pub fn path(&self, machine: usize) -> String {
        format!("/proc/{}/ns/net", self.machines[machine].0.id())
    }

    /// Returns an `nsenter` command for this machine. Append any further `nsenter` options, then
    /// the program to run.
    pub fn command_on(&self, machine: usize) -> Command {
        self.machines[machine].enter()
    }
}
