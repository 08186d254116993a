//! A node with 1 GiB of memory serves the largest requests of each API, and quickly refuses larger ones.

mod etcd;
mod native;
mod prometheus;
mod s3;
mod zookeeper;

use crate::common::{Cluster, free_ports};
use std::cell::RefCell;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_testkit::{require_root, scaled, skip};

const MIB: usize = 1 << 20;
/// The part of the error that names the node's memory budget.
const MEMORY: &str = "memory budget for requests (512 MiB";

/// Success, or the text of the refusal.
type RequestResult = Result<(), String>;

/// A limit's name, a size that is served, a size that is refused, a part of the refusal, and a
/// function that sends a request of a size.
type Limit<'a> = (&'a str, usize, usize, &'a str, &'a dyn Fn(usize) -> RequestResult);

/// A control group that limits memory. It is removed on drop, if it is empty by then.
pub struct MemoryCap(pub PathBuf);

impl MemoryCap {
    pub fn new(name: &str, bytes: usize) -> MemoryCap {
        require_root("limit a node's memory");
        let (parent, file) = match Path::new("/sys/fs/cgroup/memory") {
            v1 if v1.exists() => (v1, "memory.limit_in_bytes"),
            _ => (Path::new("/sys/fs/cgroup"), "memory.max"),
        };
        let cap = MemoryCap(parent.join(format!("synod-budgets-{name}-{}", std::process::id())));
        let created = std::fs::create_dir(&cap.0)
            .and_then(|()| std::fs::write(cap.0.join(file), bytes.to_string()));
        if let Err(e) = created {
            drop(cap);
            skip(format!("no control group for memory: {e}"));
        }
        cap
    }
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

thread_local! {
    /// The limits that did not hold, so that one run reports them all.
    static FAILURES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// The time that each refusal took, with the name of its limit.
    static REFUSALS: RefCell<Vec<(Duration, String)>> = const { RefCell::new(Vec::new()) };
}

/// Returns the time within which a request must be refused. The scenarios of the topic `limits` read
/// the same variable.
fn refusal_deadline() -> Duration {
    std::env::var("TEST_REFUSAL_SECONDS").map_or(scaled(Duration::from_secs(1)), |seconds| {
        Duration::from_secs_f64(seconds.parse().expect("TEST_REFUSAL_SECONDS is a number"))
    })
}

/// Checks for each limit that one request is served, that the other is refused in time, and that
/// another client is still served.
fn check(node: &Cluster, limits: &[Limit<'_>]) {
    for &(name, served, refused, text, send) in limits {
        eprintln!("checking the limit on {name}");
        let fail = |error: String| {
            FAILURES.with_borrow_mut(|entries| entries.push(format!("{name}: {error:.400}")))
        };
        if let Err(error) = send(served) {
            fail(format!("{served} is refused: {error}"));
        }
        let started = Instant::now();
        let outcome = send(refused);
        let elapsed = started.elapsed();
        REFUSALS.with_borrow_mut(|entries| entries.push((elapsed, name.to_owned())));
        match outcome {
            Ok(()) => fail(format!("{refused} is served")),
            Err(error) if !error.contains(text) => fail(format!("expected {text:?} in {error}")),
            Err(_) if elapsed < refusal_deadline() => {}
            Err(_) => fail(format!("the refusal took {elapsed:?}")),
        }
        etcd::assert_serving(node);
    }
}

/// Sends a POST request with these header lines. The response may be binary.
fn post(node: &Cluster, path: &str, headers: &str, body: &[u8]) -> RequestResult {
    let mut stream = TcpStream::connect(node.endpoint(0)).unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}Content-Length: {}\r\n\r\n",
        body.len()
    );
    // The node may respond and close the connection before it has read the whole body.
    let _ = stream.write_all(&[head.as_bytes(), body].concat());
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    match response.starts_with(b"HTTP/1.1 2") {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&response).into_owned()),
    }
}

/// Concatenates the texts for the numbers below `count`.
fn concat_map(count: usize, text: impl Fn(usize) -> String) -> String {
    (0..count).map(text).collect::<Vec<_>>().concat()
}

#[test]
fn memory_capped_node_enforces_request_size_limits() {
    // Declared first, so that it is removed after the node has ended.
    let cap = MemoryCap::new("main", 1 << 30);
    let ports = free_ports(2);
    let zookeeper_address = format!("127.0.0.1:{}", ports[0]);
    let zookeeper_url = format!("http://{zookeeper_address}");
    let s3_url = format!("http://127.0.0.1:{}", ports[1]);
    let node = Cluster::with_settings(
        1,
        &["--listen-zookeeper-urls", &zookeeper_url, "--listen-s3-urls", &s3_url],
    );
    let id = node.nodes[0].child.as_ref().unwrap().id();
    std::fs::write(cap.0.join("cgroup.procs"), id.to_string()).expect("the node is capped");

    etcd::requests(&node);
    etcd::watches(&node);
    native::requests(&node);
    zookeeper::requests(&node, &zookeeper_address);
    zookeeper::watches(&node, &zookeeper_address);
    s3::requests(&node, &s3_url);
    prometheus::queries(&node);
    prometheus::writes_and_reads(&node);
    prometheus::pushes(&node);
    etcd::large_ranges(&node);
    let (elapsed, name) = REFUSALS.take().into_iter().max().expect("some limit was checked");
    println!("the slowest refusal took {:.2} s: {name}", elapsed.as_secs_f64());
    let failures = FAILURES.take();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
