//! Starting a node the way etcd is started: systemd units, flags and environment variables.

use crate::common;
use crate::common::synod_binary;

use common::{free_ports, output};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

fn synod(args: &[&str]) -> (bool, String, String) {
    output(Path::new(synod_binary()), args)
}

/// A single node, started by `synod server` or `synod etcd`. It is killed on drop.
struct SingleNode {
    child: Child,
    client: u16,
    dir: tempfile::TempDir,
}

impl SingleNode {
    fn start(how: &str, args: &[&str], variables: &[(&str, &str)]) -> SingleNode {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(2);
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let mut command = Command::new(synod_binary());
        command
            .arg(how)
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .args(["--listen-client-urls", &url(ports[0])])
            .args(["--advertise-client-urls", &url(ports[0])])
            .args(["--listen-peer-urls", &url(ports[1])])
            .args(["--initial-advertise-peer-urls", &url(ports[1])])
            .args(args)
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        if how == "server" {
            command.args(["--listen-http-urls", ""]);
        }
        SingleNode { child: command.spawn().unwrap(), client: ports[0], dir }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Waits until the log contains this text.
    fn until(&self, text: &str) {
        let started = Instant::now();
        while !self.log().contains(text) {
            assert!(
                started.elapsed() < scaled(Duration::from_secs(30)),
                "no {text:?} in:\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn terminate(&mut self) {
        let id = self.child.id().to_string();
        assert!(Command::new("kill").args(["-TERM", &id]).status().unwrap().success());
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}:\n{}", self.log());
    }
}

impl Drop for SingleNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Receives the next `sd_notify` message.
fn word(socket: &UnixDatagram) -> io::Result<String> {
    let mut buffer = [0; 256];
    let n = socket.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..n]).into_owned())
}

/// The supervisor gets `READY=1` and `STOPPING=1`, once each.
fn supervise(how: &str, socket: &UnixDatagram, name: &str) {
    socket.set_read_timeout(Some(scaled(Duration::from_secs(30)))).expect("the timeout is set");
    let mut node = SingleNode::start(how, &[], &[("NOTIFY_SOCKET", name)]);
    assert_eq!(word(socket).expect(how), "READY=1");
    let endpoint = format!("127.0.0.1:{}", node.client);
    let (ok, _, err) = synod(&["put", "a", "b", "--endpoints", &endpoint]);
    assert!(ok, "{err}");
    node.terminate();
    assert_eq!(word(socket).expect(how), "STOPPING=1");
    socket.set_nonblocking(true).unwrap();
    assert_eq!(word(socket).expect_err("the call fails").kind(), io::ErrorKind::WouldBlock);
}

#[test]
fn systemd_is_notified_of_ready_and_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    supervise("etcd", &socket, path.to_str().unwrap());

    let name = format!("synod-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    let socket = UnixDatagram::bind_addr(&address).unwrap();
    supervise("server", &socket, &format!("@{name}"));

    // If nothing listens on the socket, the node logs that and keeps running.
    let missing = dir.path().join("gone");
    let node = SingleNode::start("server", &[], &[("NOTIFY_SOCKET", missing.to_str().unwrap())]);
    node.until("cannot notify the service manager");
    let endpoint = format!("127.0.0.1:{}", node.client);
    let (ok, _, err) = synod(&["put", "a", "b", "--endpoints", &endpoint]);
    assert!(ok, "{err}");
}

/// A cell keeps its protocol, which `status` shows. Here it comes from `SYNOD_PROTOCOL`, which runs
/// the whole suite on each protocol.
#[test]
fn restart_with_different_protocol_is_rejected() {
    let expected = std::env::var("SYNOD_PROTOCOL").unwrap_or("raft".to_owned());
    let mut cluster = common::Cluster::start(1);
    let (ok, status, err) = synod(&["status", "--endpoints", &cluster.endpoint(0)]);
    assert!(ok && status.contains(&expected), "{status}{err}");
    cluster.kill(0);
    let dir = cluster.nodes[0].dir.clone();
    let dir = dir.to_str().unwrap();
    for other in ["raft", "paxos", "zab"].into_iter().filter(|other| *other != expected) {
        let (ok, _, err) = synod(&["server", "--protocol", other, "--data-dir", dir]);
        let reported = format!("was created with protocol {expected} and cannot run {other}");
        assert!(!ok && err.contains(&reported), "{err}");
    }
}

/// A misspelled variable is logged once, without its value. Known variables are not logged.
#[test]
fn unknown_environment_variables_log_a_warning() {
    let env_vars = [
        ("ETCD_NMAE", "secret"),
        ("ETCD_MAX_WALS", "3"),
        ("SYNOD_NMAE", "secret"),
        ("SYNOD_TOKEN", "7"),
    ];
    for (how, reported) in [("server", &["SYNOD_NMAE"][..]), ("etcd", &["ETCD_NMAE", "SYNOD_NMAE"])]
    {
        let node = SingleNode::start(how, &[], &env_vars);
        node.until("ready to serve client requests");
        let log = node.log();
        let lines = log.lines().filter(|l| l.contains("unrecognized environment variable"));
        let mentions_var = |l: &&str| env_vars.iter().any(|(name, _)| l.contains(name));
        let lines: Vec<&str> = lines.filter(mentions_var).collect();
        assert_eq!(lines.len(), reported.len(), "{how}: {log}");
        for (line, name) in lines.iter().zip(reported) {
            assert!(line.to_uppercase().contains("WARN") && line.contains(name), "{how}: {line}");
        }
        assert!(!log.contains("secret"), "{how}: {log}");
    }
}
