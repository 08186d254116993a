//! Upgraded connections and TCP tunnels.

use crate::backends::{LONG, Web, message, proxy, wire};
use std::net::SocketAddr;
use std::time::Duration;
use synod_proxy::{Settings, Timeouts};
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

pub const UPGRADE_REQUEST: &str = "GET /chat HTTP/1.1\r\nHost: web\r\nConnection: keep-alive, Upgrade\r\n\
                   Upgrade: websocket\r\nSec-WebSocket-Key: x\r\n\r\n";

/// Starts a server that accepts an upgrade, echoes its input, and sends `goodbye` at EOF.
pub async fn websocket_backend() -> Web {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut web = Web::start_ok("chat").await;
    web.address = listener.local_addr().unwrap();
    let seen = web.requests.clone();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let seen = seen.clone();
            tokio::spawn(async move {
                let request = message(&mut stream, &mut String::new()).await.unwrap();
                seen.lock().unwrap().push(request);
                // The first payload bytes arrive together with the response headers.
                let head = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n\
                            Upgrade: websocket\r\nSec-WebSocket-Accept: y\r\n\r\nwelcome;";
                stream.write_all(head.as_bytes()).await.unwrap();
                let mut piece = [0; 1024];
                loop {
                    match stream.read(&mut piece).await.unwrap() {
                        0 => break,
                        n => stream.write_all(&piece[..n]).await.unwrap(),
                    }
                }
                stream.write_all(b"goodbye").await.unwrap();
            });
        }
    });
    web
}

async fn open(to: SocketAddr) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    let mut buffer = String::new();
    let head = message(&mut stream, &mut buffer).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    for line in ["connection: upgrade", "upgrade: websocket", "sec-websocket-accept: y"] {
        assert!(head.contains(&format!("\r\n{line}\r\n")), "{head}");
    }
    (stream, buffer)
}

pub async fn read_until(stream: &mut TcpStream, mut text: String, end: &str) {
    while !text.ends_with(end) {
        let mut piece = [0; 1024];
        let read = tokio::time::timeout(scaled(LONG), stream.read(&mut piece)).await;
        let count = read.expect("no timeout").unwrap();
        assert!(count > 0, "it ended after {text:?}");
        text.push_str(std::str::from_utf8(&piece[..count]).unwrap());
    }
}

#[tokio::test]
async fn websocket_is_bidirectional_and_supports_half_close() {
    let web = websocket_backend().await;
    let (proxy, directory) = proxy(Settings::default(), vec![web.instance("web")]).await;
    let (mut stream, started) = open(proxy.address()).await;
    read_until(&mut stream, started, "welcome;").await;
    for body_text in ["one", "two"] {
        stream.write_all(body_text.as_bytes()).await.unwrap();
        read_until(&mut stream, String::new(), body_text).await;
    }
    let seen = web.seen().remove(0);
    assert!(seen.contains("upgrade: websocket\r\n") && seen.contains("sec-websocket-key: x\r\n"));
    // The tunnel counts as an open session.
    let pages = synod_proxy::AdminServer::start("127.0.0.1:0", directory).await.unwrap();
    let open = async || crate::backends::get(pages.address(), "x", "/metrics").await.1;
    let line = "haproxy_server_current_sessions{proxy=\"web\",server=\"chat\"} ";
    assert!(open().await.contains(&format!("{line}1\n")));
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    stream.read_to_string(&mut rest).await.expect("the file is readable");
    assert_eq!(rest, "goodbye");
    while !open().await.contains(&format!("{line}0\n")) {}
}

#[tokio::test]
async fn idle_tunnel_is_closed() {
    let web = websocket_backend().await;
    let timeouts = Timeouts { tunnel: Duration::from_millis(300), ..Timeouts::default() };
    let settings = Settings { timeouts, ..Settings::default() };
    let (proxy, _directory) = proxy(settings, vec![web.instance("web")]).await;
    let (mut stream, _) = open(proxy.address()).await;
    let mut rest = Vec::new();
    let end = tokio::time::timeout(scaled(LONG), stream.read_to_end(&mut rest)).await;
    let _ = end.unwrap();
}

#[tokio::test]
async fn upgrades_with_a_body_or_to_h2c_are_declined() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let make_request = |extra: &str| {
        format!("POST / HTTP/1.1\r\nHost: web\r\nConnection: close, upgrade\r\n{extra}")
    };
    let body = make_request("Upgrade: websocket\r\nContent-Length: 2\r\n\r\nhi");
    assert!(wire(proxy.address(), &body).await.starts_with("HTTP/1.1 400 "));
    assert!(a.seen().is_empty());
    // An h2c tunnel would let requests bypass the proxy, so the request is served without the
    // upgrade.
    let h2 = make_request("Upgrade: h2c\r\nHTTP2-Settings: AA\r\n\r\n");
    assert!(wire(proxy.address(), &h2).await.starts_with("HTTP/1.1 200 "));
    assert!(!a.seen()[0].contains("upgrade") && !a.seen()[0].contains("http2-settings"));
}

#[tokio::test]
async fn tcp_mode_forwards_bytes_to_a_live_instance() {
    let mut dead = Web::start_ok("a").await;
    let web = websocket_backend().await;
    let instances = vec![dead.instance("db"), web.instance("db")];
    dead.kill().await;
    let settings = Settings { service: Some("db".into()), tcp: true, ..Settings::default() };
    let (proxy, directory) = proxy(settings, instances).await;
    for _ in 0..4 {
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        stream.write_all(b"HELO\r\n\r\n").await.unwrap();
        read_until(&mut stream, String::new(), "welcome;").await;
        stream.write_all(b"bye").await.unwrap();
        stream.shutdown().await.unwrap();
        read_until(&mut stream, String::new(), "byegoodbye").await;
    }
    assert_eq!(web.seen(), ["HELO\r\n\r\n"; 4]);
    directory.set(Vec::new());
    assert_eq!(wire(proxy.address(), "").await, "", "it closes");
}

/// A client must not keep writing to a former primary database.
#[tokio::test]
async fn tunnel_is_closed_on_failover() {
    let old = websocket_backend().await;
    let new = Web::start_ok("new").await;
    let settings = Settings { service: Some("db".into()), tcp: true, ..Settings::default() };
    let (proxy, directory) =
        proxy(settings, vec![old.exclusive("db", 7), new.exclusive("db", 0)]).await;
    let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
    stream.write_all(b"HELO\r\n\r\n").await.unwrap();
    read_until(&mut stream, String::new(), "welcome;").await;
    // An unrelated update leaves the tunnel open.
    directory.set(vec![old.exclusive("db", 7)]);
    stream.write_all(b"still there").await.unwrap();
    read_until(&mut stream, String::new(), "still there").await;
    directory.set(vec![old.exclusive("db", 0), new.exclusive("db", 9)]);
    let end = tokio::time::timeout(scaled(LONG), stream.read_to_end(&mut Vec::new())).await;
    let _ = end.unwrap();
}
