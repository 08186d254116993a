//! Timeouts and limits.

use crate::backends::{LONG, Reply, Web, get, message, proxy, split, wire};
use std::time::{Duration, Instant};
use synod_proxy::{Settings, Timeouts};
use synod_proxy_balance::BalancerOptions;
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const SHORT: Duration = Duration::from_millis(150);

fn times(timeouts: Timeouts) -> Settings {
    Settings { timeouts, ..Settings::default() }
}

/// Returns the time until the connection is closed.
async fn time_until_closed(mut stream: TcpStream) -> Duration {
    let started = Instant::now();
    let mut rest = Vec::new();
    let end = tokio::time::timeout(scaled(LONG), stream.read_to_end(&mut rest)).await;
    let _ = end.unwrap();
    assert!(rest.is_empty(), "{rest:?}");
    started.elapsed()
}

#[tokio::test]
async fn header_timeout_is_separate_from_idle_timeout() {
    let a = Web::start_ok("a").await;
    let settings = times(Timeouts { head: SHORT, idle: SHORT * 10, ..Timeouts::default() });
    let (short_idle, _short_idle_directory) = proxy(settings, vec![a.instance("web")]).await;
    // This idle timeout outlasts any stall, so only the header timeout can close a connection.
    let settings = times(Timeouts { head: SHORT, idle: scaled(LONG) * 2, ..Timeouts::default() });
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
    // Stay idle for longer than the header timeout, both before and between requests.
    for _ in 0..2 {
        tokio::time::sleep(SHORT * 2).await;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
        let answer = message(&mut stream, &mut String::new()).await.unwrap();
        assert_eq!(split(&answer).0, 200);
    }
    stream.write_all(b"GET / HT").await.unwrap();
    assert!(time_until_closed(stream).await < scaled(Duration::from_secs(4)));
    // The idle timeout can start before `connect` returns.
    let started = Instant::now();
    let idle = TcpStream::connect(short_idle.address()).await.unwrap();
    time_until_closed(idle).await;
    assert!(started.elapsed() >= SHORT * 9);
}

#[tokio::test]
async fn first_byte_timeout_returns_504() {
    let a = Web::start("a", |_| Reply::Silence).await;
    let settings = times(Timeouts { first_byte: SHORT, ..Timeouts::default() });
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    let (status, body_text) = get(proxy.address(), "web", "/").await;
    assert!(
        status == 504 && body_text.contains("did not respond within 150ms"),
        "{status} {body_text}"
    );
    assert_eq!(a.seen().len(), 1);
}

#[tokio::test]
async fn ongoing_upload_does_not_trigger_the_first_byte_timeout() {
    let a = Web::start_ok("a").await;
    // The timeout must exceed the scheduling pauses of a busy machine.
    let settings = times(Timeouts { first_byte: SHORT * 5, ..Timeouts::default() });
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
    stream.write_all(b"POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 8\r\n\r\n").await.unwrap();
    for _ in 0..8 {
        tokio::time::sleep(SHORT).await;
        stream.write_all(b"x").await.unwrap();
    }
    let answer = message(&mut stream, &mut String::new()).await.unwrap();
    assert_eq!(split(&answer).0, 200, "{answer}");
}

#[tokio::test]
async fn concurrency_limit_returns_503_naming_the_limit() {
    let a = Web::start("a", |_| Reply::Silence).await;
    let balance = BalancerOptions { open_max: 1, ..BalancerOptions::default() };
    let settings = Settings { balance, ..Settings::default() };
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    let mut first = TcpStream::connect(proxy.address()).await.unwrap();
    first.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
    while a.seen().is_empty() {
        tokio::task::yield_now().await;
    }
    let (status, body_text) = get(proxy.address(), "web", "/").await;
    assert!(
        status == 503 && body_text.contains("1 open requests, which is the limit"),
        "{body_text}"
    );
    // A client that disconnects frees its slot.
    drop(first);
    let started = Instant::now();
    while a.seen().len() < 2 {
        assert!(started.elapsed() < scaled(LONG));
        let mut next = TcpStream::connect(proxy.address()).await.unwrap();
        next.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
        let _ = tokio::time::timeout(SHORT, next.read(&mut [0; 512])).await;
    }
}

#[tokio::test]
async fn shutdown_drains_in_flight_requests() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let address = proxy.address();
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = b"POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 2\r\n\r\n";
    stream.write_all(head).await.unwrap();
    let idle = TcpStream::connect(address).await.unwrap();
    while a.connections.load(std::sync::atomic::Ordering::SeqCst) == 0 {
        tokio::task::yield_now().await;
    }
    let stopped = tokio::spawn(proxy.stop());
    time_until_closed(idle).await;
    stream.write_all(b"hi").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("an answer, then the end");
    assert_eq!(split(&answer), (200, "a".into()));
    assert!(stopped.await.unwrap(), "nothing is open");
    assert!(TcpStream::connect(address).await.is_err());
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let long_value = "x".repeat(80 << 10);
    let answer =
        wire(proxy.address(), &format!("GET / HTTP/1.1\r\nHost: web\r\nX: {long_value}\r\n\r\n"))
            .await;
    assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
    assert!(a.seen().is_empty());
}
