//! A minimal client of Consul's HTTP API.

use super::{Cluster, free_ports};
use serde_json::Value;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use synod_testkit::{scaled, wait_until};

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    /// `X-Consul-Index`, or 0.
    pub index: u64,
    pub body: String,
}

impl Reply {
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("not JSON: {self:?}"))
    }
}

/// A server of the API, given by its address.
pub struct Consul(pub String);

/// Starts a cluster whose nodes all serve the API.
pub fn start_cluster(nodes: usize) -> (Cluster, Vec<Consul>) {
    start_cluster_with(nodes, &[])
}

/// Like [`start_cluster`], with further flags for each node.
pub fn start_cluster_with(nodes: usize, settings: &[&str]) -> (Cluster, Vec<Consul>) {
    let mut cluster = Cluster::prepare(nodes, settings);
    let apis: Vec<Consul> =
        free_ports(nodes).iter().map(|port| Consul(format!("127.0.0.1:{port}"))).collect();
    for (node, api) in cluster.nodes.iter_mut().zip(&apis) {
        node.vars.push(("SYNOD_LISTEN_CONSUL_URLS", format!("http://{}", api.0).into()));
    }
    cluster.start_all();
    for api in &apis {
        wait_until("Consul's API answers", || {
            api.try_call("GET", "session/list", "").is_ok_and(|reply| reply.status == 200)
        });
    }
    (cluster, apis)
}

impl Consul {
    /// Sends a request for a path below `/v1/`. HTTP/1.0 keeps the response from being chunked.
    pub fn try_call(&self, method: &str, path: &str, body: &str) -> io::Result<Reply> {
        let mut stream = TcpStream::connect(&self.0)?;
        stream.set_read_timeout(Some(scaled(Duration::from_secs(30))))?;
        let length = body.len();
        let request =
            format!("{method} /v1/{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        let head = head.to_ascii_lowercase();
        let index = head.lines().find_map(|line| line.strip_prefix("x-consul-index: "));
        Ok(Reply {
            status: head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap(),
            index: index.map_or(0, |index| index.parse().unwrap()),
            body: body.to_owned(),
        })
    }

    pub fn call(&self, method: &str, path: &str, body: &str) -> Reply {
        self.try_call(method, path, body).unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    pub fn get(&self, path: &str) -> Reply {
        self.call("GET", path, "")
    }

    /// Sends a PUT that answers `true` or `false`.
    #[track_caller]
    pub fn put(&self, path: &str, body: &str) -> bool {
        self.call("PUT", path, body).json().as_bool().expect("true or false")
    }

    /// Creates a session, and returns its ID.
    #[track_caller]
    pub fn session(&self, settings: &str) -> String {
        let created = self.call("PUT", "session/create", settings).json();
        created["ID"].as_str().unwrap().to_owned()
    }
}
