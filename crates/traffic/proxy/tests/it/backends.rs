//! Scriptable web servers, and helpers for raw HTTP requests.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use synod_client::{Instance, InstanceRecord, ServiceMode};
use synod_proxy::{Catalog, Proxy, Settings};
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// A timeout that only a broken test reaches.
pub const LONG: Duration = Duration::from_secs(20);

/// How a server handles a request.
#[derive(Clone)]
pub enum Reply {
    /// Responds 200 with the server's name and this text.
    Words(&'static str),
    /// Sends these bytes and keeps the connection open.
    Raw(String),
    /// Sends these bytes, then closes.
    RawThenClose(String),
    /// Closes without responding.
    Close,
    /// Never responds.
    Silence,
}

/// A test server on its own port.
pub struct Web {
    pub name: &'static str,
    pub address: SocketAddr,
    /// The number of accepted connections.
    pub connections: Arc<AtomicUsize>,
    /// The raw requests received, with their bodies.
    pub requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl Web {
    pub async fn start(
        name: &'static str,
        reply: impl Fn(&str) -> Reply + Send + Sync + 'static,
    ) -> Web {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::<AtomicUsize>::default();
        let requests = Arc::default();
        let count = connections.clone();
        let seen = Arc::clone(&requests);
        let reply = Arc::new(reply);
        let task = tokio::spawn(async move {
            // Connection tasks are aborted with this task.
            let mut serving = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, SeqCst);
                serving.spawn(serve(name, stream, reply.clone(), Arc::clone(&seen)));
            }
        });
        Web { name, address, connections, requests, task }
    }

    /// Starts a server that responds 200 to every request.
    pub async fn start_ok(name: &'static str) -> Web {
        Web::start(name, |_| Reply::Words("")).await
    }

    /// Simulates a killed process: closes the connections and the listener.
    pub async fn kill(&mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }

    pub fn seen(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    pub fn instance(&self, service: &str) -> Instance {
        let record = InstanceRecord {
            address: self.address.to_string(),
            mode: ServiceMode::ActiveActive,
            healthy: Some(true),
            active: true,
            ..Default::default()
        };
        let service = service.to_owned();
        let instance = self.name.to_owned();
        Instance { service, instance, session: 1, record, ..Default::default() }
    }

    /// Returns the server's record as an instance of an active/passive service.
    pub fn exclusive(&self, service: &str, token: i64) -> Instance {
        let mut instance = self.instance(service);
        instance.record.mode = ServiceMode::ActivePassive;
        instance.record.active = token > 0;
        instance.record.token = token;
        instance.in_office = token > 0;
        instance
    }
}

impl Drop for Web {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(
    name: &'static str,
    mut stream: TcpStream,
    reply: Arc<impl Fn(&str) -> Reply>,
    seen: Arc<Mutex<Vec<String>>>,
) {
    let mut buffer = String::new();
    while let Some(request) = message(&mut stream, &mut buffer).await {
        seen.lock().unwrap().push(request.clone());
        let (bytes, keep_alive) = match reply(&request) {
            Reply::Words(body_text) => {
                let n = name.len() + body_text.len();
                let close = request.contains("/last ");
                let close = if close { "connection: close\r\n" } else { "" };
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {n}\r\n{close}\r\n");
                (format!("{head}{name}{body_text}"), true)
            }
            Reply::Raw(bytes) => (bytes, true),
            Reply::RawThenClose(bytes) => (bytes, false),
            Reply::Close => return,
            Reply::Silence => std::future::pending().await,
        };
        if stream.write_all(bytes.as_bytes()).await.is_err() || !keep_alive {
            return;
        }
    }
}

/// Reads the next message: its headers, and its body if it has a length or is chunked.
pub async fn message(stream: &mut TcpStream, buffer: &mut String) -> Option<String> {
    loop {
        if let Some(head) = buffer.find("\r\n\r\n").map(|at| at + 4) {
            let lower = buffer[..head].to_ascii_lowercase();
            let after =
                |name: &str| Some(lower.split_once(name)?.1.lines().next()?.trim().to_owned());
            let length = match after("\r\ncontent-length:") {
                Some(length) => Some(head + length.parse::<usize>().unwrap()),
                None if lower.contains("\r\ntransfer-encoding: chunked") => {
                    let rest = &buffer[head - 2..];
                    let end = rest.find("\r\n0\r\n").map(|at| at + 5);
                    let end = end.and_then(|at| Some(at + rest[at - 2..].find("\r\n\r\n")? + 2));
                    end.map(|end| head - 2 + end)
                }
                None => Some(head),
            };
            if let Some(length) = length.filter(|length| buffer.len() >= *length) {
                return Some(buffer.drain(..length).collect());
            }
        }
        let mut piece = [0; 16 << 10];
        match stream.read(&mut piece).await {
            Ok(0) | Err(_) => return None,
            Ok(n) => buffer.push_str(std::str::from_utf8(&piece[..n]).unwrap()),
        }
    }
}

/// Starts a proxy for these instances.
pub async fn proxy(settings: Settings, instances: Vec<Instance>) -> (Proxy, Arc<Catalog>) {
    let directory = Catalog::new(settings);
    directory.set(instances);
    let proxy = Proxy::start("127.0.0.1:0", directory.clone()).await.unwrap();
    (proxy, directory)
}

/// Replaces the routes, each given as its name, service and options.
pub fn set_routes(catalog: &Catalog, routes: &[(&str, &str, serde_json::Value)]) {
    let pairs = Vec::from_iter(routes.iter().map(|(route, service, options)| {
        let target = serde_json::json!({ "service": service, "options": options });
        (synod_proxy::route_key(route).unwrap(), target.to_string())
    }));
    catalog.set_routes(pairs.iter().map(|(key, target)| (key.as_bytes(), target.as_bytes())));
}

/// Sends these bytes and reads until the connection is closed.
pub async fn wire(to: SocketAddr, bytes: &str) -> String {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(bytes.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    let read = tokio::time::timeout(scaled(LONG), stream.read_to_end(&mut answer)).await;
    // A server that rejects the request may close before reading all of it.
    let _ = read.unwrap();
    String::from_utf8(answer).unwrap()
}

/// Sends one GET, and returns the status and body.
pub async fn get(to: SocketAddr, host: &str, path: &str) -> (u16, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    split(&wire(to, &request).await)
}

pub fn split(answer: &str) -> (u16, String) {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
    let status = head.split(' ').nth(1).and_then(|s| s.parse().ok());
    (status.unwrap_or_else(|| panic!("no answer: {answer:?}")), body.to_owned())
}
