//! A packet-level network between namespaces, in which TCP has to recover from real loss and delay.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Mutex;
use synod_testkit::{require_program, require_root};

/// Namespaces with one device each, and the process that forwards packets between them.
pub struct Wire {
    net: u32,
    namespaces: Vec<String>,
    forwarder: Child,
    rules: Mutex<ChildStdin>,
}

fn ip(args: &[&str]) -> bool {
    Command::new("ip").args(args).status().is_ok_and(|done| done.success())
}

impl Wire {
    pub fn between(nodes: usize) -> Wire {
        require_root("create network namespaces");
        require_program("ip", "apt-get install iproute2");
        let id = std::process::id();
        let net = id % 250;
        let namespaces: Vec<String> = (1..=nodes).map(|i| format!("synod-{id}-{i}")).collect();
        for namespace in &namespaces {
            assert!(ip(&["netns", "add", namespace]), "cannot create {namespace}");
        }
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/common/wire.py");
        let mut command = Command::new("python3");
        command.arg(program).arg(net.to_string()).args(&namespaces);
        let pipes = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut forwarder = pipes.spawn().expect("python3 starts");
        let rules = Mutex::new(forwarder.stdin.take().expect("stdin is piped"));
        let mut ready = String::new();
        let printed = BufReader::new(forwarder.stdout.take().expect("the output is piped"))
            .read_line(&mut ready);
        let wire = Wire { net, namespaces, forwarder, rules };
        assert!(printed.is_ok() && ready == "ready\n", "no network");
        wire
    }

    pub fn address(&self, node: usize) -> String {
        format!("198.18.{}.{}", self.net, node + 1)
    }

    /// Builds a command that runs in this node's namespace.
    pub fn command_in(&self, node: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespaces[node], program]);
        command
    }

    fn send_rule(&self, line: &str) {
        let mut rules = self.rules.lock().unwrap();
        writeln!(rules, "{line}").and_then(|()| rules.flush()).expect("the network takes rules");
    }

    /// Drops a fraction (0 to 1) of the packets in one direction, and delays the rest.
    pub fn rule(&self, from: usize, to: usize, loss: f64, delay_ms: u32) {
        self.send_rule(&format!("{} {} {loss} {delay_ms}", from + 1, to + 1));
    }

    /// Applies loss and delay in both directions.
    pub fn rule_both(&self, a: usize, b: usize, loss: f64, delay_ms: u32) {
        self.rule(a, b, loss, delay_ms);
        self.rule(b, a, loss, delay_ms);
    }

    /// Silently drops packets larger than this between the two nodes (an MTU black hole).
    pub fn limit_mtu(&self, a: usize, b: usize, bytes: usize) {
        self.send_rule(&format!("narrow {} {} {bytes}", a + 1, b + 1));
    }

    pub fn heal(&self) {
        self.send_rule("heal");
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        let _ = self.forwarder.kill();
        let _ = self.forwarder.wait();
        for namespace in &self.namespaces {
            let _ = ip(&["netns", "del", namespace]);
        }
    }
}
