//! Tests of the router's shared behavior over real sockets, with a test API.

use bytes::Bytes;
use http_body_util::StreamBody;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use synod_http::{
    AllowAll, Body, Caller, ConnectionLimits, Request, RequiredAccess, Router, ServerHandle,
    ServerStats, read_body,
};
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Returns the stream size in bytes. `SYNOD_STREAM_MIB` overrides it.
fn stream_bytes() -> u64 {
    let mib = std::env::var("SYNOD_STREAM_MIB").ok().and_then(|n| n.parse().ok());
    mib.unwrap_or(512_u64) << 20
}

async fn open(front: Router, connections: usize) -> ServerHandle {
    let bind_address: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let limits =
        ConnectionLimits { connections, connections_per_address: connections, streams: 100 };
    front.serve(&[bind_address.into()], limits).await.unwrap()
}

/// Echoes the request body.
async fn mirror(request: Request, _: Caller) -> http::Response<Body> {
    let pieces = http_body_util::BodyStream::new(request.into_body());
    let pieces = futures_util::StreamExt::filter_map(pieces, |frame| async { frame.ok() });
    http::Response::new(Body::stream(StreamBody::new(futures_util::StreamExt::map(
        pieces,
        Ok::<_, Infallible>,
    ))))
}

fn resident() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap() * 4096
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_streams_both_ways_in_constant_memory() {
    let mut router = Router::new(AllowAll, Vec::new(), Arc::default());
    router.route("/mirror", |_| RequiredAccess::Public, mirror);
    let serving = open(router, 10).await;
    let stream = TcpStream::connect(serving.addresses[0]).await.unwrap();
    let (mut from, mut to) = stream.into_split();
    let total = stream_bytes();
    let before = resident();
    let sending = tokio::spawn(async move {
        let head = format!("POST /mirror HTTP/1.1\r\nhost: x\r\ncontent-length: {total}\r\n\r\n");
        to.write_all(head.as_bytes()).await.unwrap();
        let piece = vec![7; 1 << 20];
        for _ in 0..total >> 20 {
            to.write_all(&piece).await.unwrap();
        }
        to
    });
    let mut buffer = vec![0; 1 << 20];
    let mut received = 0;
    let mut most = 0;
    while received < total {
        let n = from.read(&mut buffer).await.unwrap();
        assert!(n > 0, "it ended after {received} bytes");
        received += n as u64;
        most = most.max(resident());
    }
    sending.await.expect("all was sent");
    assert!(most < before + (64 << 20), "{before} bytes became {most}");
}

/// Sends `text`, then returns everything received until the server disconnects.
async fn send_raw(at: SocketAddr, text: &str) -> String {
    let mut stream = TcpStream::connect(at).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer).await;
    answer
}

/// The paused clock advances whenever all tasks are idle.
#[tokio::test(start_paused = true)]
async fn silent_clients_are_disconnected() {
    let mut router = Router::new(AllowAll, Vec::new(), Arc::default());
    router.route(
        "/whole",
        |_| RequiredAccess::Public,
        async |request: Request, _: Caller| match read_body(request.into_body(), 9).await {
            Ok(all) => http::Response::new(Body::from(all)),
            Err(why) => why.into(),
        },
    );
    let serving = open(router, 10).await;
    let address = serving.addresses[0];
    assert_eq!(send_raw(address, "").await, "", "not a word");
    // Prefixes of the HTTP/2 preface.
    assert_eq!(send_raw(address, "P").await, "");
    assert_eq!(send_raw(address, "PRI * HTTP/2.0").await, "");
    let half = send_raw(address, "GET /whole HT").await;
    assert!(half.is_empty() || half.starts_with("HTTP/1.1 408"), "half a head: {half}");
    let stopped =
        send_raw(address, "POST /whole HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nab").await;
    assert!(stopped.starts_with("HTTP/1.1 408"), "half a body: {stopped}");
    let oversized_response =
        send_raw(address, "POST /whole HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\n").await;
    assert!(
        oversized_response.starts_with("HTTP/1.1 413"),
        "more than allowed: {oversized_response}"
    );
}

/// A trickle of bytes does not keep a request alive.
#[tokio::test(start_paused = true)]
async fn slow_request_body_times_out() {
    let mut router = Router::new(AllowAll, Vec::new(), Arc::default());
    router.route(
        "/whole",
        |_| RequiredAccess::Public,
        async |request: Request, _: Caller| match read_body(request.into_body(), 1_000).await {
            Ok(all) => http::Response::new(Body::from(all)),
            Err(why) => why.into(),
        },
    );
    let address = open(router, 10).await.addresses[0];
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = "POST /whole HTTP/1.1\r\nhost: x\r\ncontent-length: 900\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = [0; 12];
    let started = tokio::time::Instant::now();
    loop {
        let _ = stream.write_all(b"x").await;
        let answered = stream.read_exact(&mut answer);
        if tokio::time::timeout(Duration::from_secs(10), answered).await.is_ok() {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(100), "it goes on");
    }
    assert_eq!(&answer, b"HTTP/1.1 408");
}

/// Covers CSRF protection and response compression.
#[tokio::test]
async fn cross_origin_posts_fail_and_responses_are_compressed() {
    let counts = Arc::new(ServerStats::default());
    let mut router = Router::new(AllowAll, Vec::new(), counts.clone());
    router.route(
        "/long",
        |_| RequiredAccess::Public,
        async |_: Request, _: Caller| {
            http::Response::new(Body::from("all work and no play ".repeat(500)))
        },
    );
    let address = open(router, 9).await.addresses[0];
    let send_request = |line: &'static str, more: &'static str| async move {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let text = format!("{line} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n{more}\r\n");
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        (String::from_utf8_lossy(&answer[..12]).into_owned(), answer.len())
    };
    let foreign_origin = "origin: http://evil.example\r\n";
    assert_eq!(send_request("POST /long", foreign_origin).await.0, "HTTP/1.1 403");
    let (status, plain) = send_request("POST /long", "origin: http://node\r\n").await;
    assert_eq!(status, "HTTP/1.1 200");
    let (status, packed) =
        send_request("GET /long", "accept-encoding: gzip\r\norigin: http://a\r\n").await;
    assert!(status == "HTTP/1.1 200" && packed * 10 < plain, "{packed} of {plain} bytes");
    let calls = counts.request_totals();
    assert_eq!(calls[&("/long".to_owned(), 200)].requests, 2);
}

/// TCP keepalive is enabled, even for a silent HTTP/1 client.
#[tokio::test]
async fn connections_use_tcp_keepalive() {
    const KEEPALIVE_TIMER: &str = "02:";
    let serving = open(Router::new(AllowAll, Vec::new(), Arc::default()), 10).await;
    let stream = TcpStream::connect(serving.addresses[0]).await.unwrap();
    let port_suffixes = [serving.addresses[0].port(), stream.local_addr().unwrap().port()]
        .map(|port| format!(":{port:04X}"));
    let is_watched = || {
        let table = std::fs::read_to_string("/proc/self/net/tcp").expect("the system's table");
        table.lines().any(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            matches!(&fields[..], [_, local, remote, _, _, timer, ..]
                if local.ends_with(&port_suffixes[0]) && remote.ends_with(&port_suffixes[1])
                    && timer.starts_with(KEEPALIVE_TIMER))
        })
    };
    let started = std::time::Instant::now();
    while !is_watched() {
        assert!(started.elapsed() < scaled(Duration::from_secs(5)), "no keepalive");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn connection_limit_refuses_only_new_connections() {
    let counts = Arc::new(ServerStats::default());
    let mut router = Router::new(AllowAll, Vec::new(), counts.clone());
    router.route(
        "/",
        |_| RequiredAccess::Public,
        async |_: Request, _: Caller| http::Response::new(Body::from("here\n")),
    );
    let serving = open(router, 2).await;
    let request = "GET / HTTP/1.1\r\nhost: x\r\n\r\n";
    let mut first = TcpStream::connect(serving.addresses[0]).await.unwrap();
    let second = TcpStream::connect(serving.addresses[0]).await.unwrap();
    while counts.open() < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let mut third = TcpStream::connect(serving.addresses[0]).await.unwrap();
    let refused = third.read(&mut [0]).await;
    assert!(matches!(refused, Ok(0) | Err(_)), "{refused:?}");
    assert_eq!((counts.rejected(), counts.max_connections()), (1, 2));
    first.write_all(request.as_bytes()).await.unwrap();
    let mut answer = [0; 15];
    first.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 200 OK");
    drop(second);
    while counts.open() > 1 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let mut new_stream = TcpStream::connect(serving.addresses[0]).await.unwrap();
    new_stream.write_all(request.as_bytes()).await.unwrap();
    new_stream.read_exact(&mut answer).await.unwrap();
}

#[tokio::test]
async fn longest_matching_route_wins() {
    let mut router = Router::new(AllowAll, vec!["http://a.example".into()], Arc::default());
    let expect_body = |text: &'static str| {
        async move |_: Request, _: Caller| {
            http::Response::new(Body::from(Bytes::from_static(text.as_bytes())))
        }
    };
    router.route("/a/", |_| RequiredAccess::Public, expect_body("a"));
    router.route("/a/b", |_| RequiredAccess::Public, expect_body("b"));
    router.route("/ac", |_| RequiredAccess::Public, expect_body("c"));
    let address = open(router, 9).await.addresses[0];
    let get = |path: &'static str, more: &'static str| async move {
        send_raw(
            address,
            &format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{more}\r\n"),
        )
        .await
    };
    assert!(get("/a/c", "").await.ends_with("\r\n\r\na"));
    assert!(get("/a/b/c", "").await.ends_with("\r\n\r\nb"));
    assert!(get("/b", "").await.starts_with("HTTP/1.1 404"));
    assert!(get("/a/bc", "").await.ends_with("\r\n\r\na"), "another path");
    assert!(get("/acd", "").await.starts_with("HTTP/1.1 404"));
    let allowed = "access-control-allow-origin: http://a.example";
    assert!(get("/a/", "origin: http://a.example\r\n").await.contains(allowed));
    assert!(!get("/a/", "origin: http://b.example\r\n").await.contains("access-control"));
}
