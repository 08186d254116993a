//! HTTP message framing on the wire.

use crate::backends::{LONG, Reply, Web, message, proxy, split, wire};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use synod_proxy::Settings;
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[tokio::test]
async fn ambiguous_request_is_rejected_and_the_connection_closed() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    // Each case tries to smuggle a second request.
    let hidden = "GET /hidden HTTP/1.1\r\nHost: web\r\n\r\n";
    for head in [
        "Host: web\r\nTransfer-Encoding: gzip, chunked\r\n",
        "Host: web\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
        "Host: web\r\nTransfer-Encoding: chunked, identity\r\n",
        "Host: web\r\nTransfer-Encoding: xchunked\r\n",
        "Host: web\r\nContent-Length: 1\r\nContent-Length: 2\r\n",
        "Host: web\r\nContent-Length: +1\r\n",
        "Host: web\r\nContent-Length: 1, 1\r\n",
        "Host: web\r\nContent-Length : 1\r\n",
        "Host: web\r\nX: a\r\n b\r\n",
        "Host: web\r\nX: a\0b\r\n",
        "Host: web\r\nX: a\rb\r\n",
        "Host: web\r\nHost: other\r\n",
        "Content-Length: 0\r\n",
    ] {
        let request = format!("POST / HTTP/1.1\r\n{head}\r\n0\r\n\r\n{hidden}");
        let answer = wire(proxy.address(), &request).await;
        assert!(answer.starts_with("HTTP/1.1 400 "), "{head:?}: {answer}");
        assert_eq!(answer.matches("HTTP/1.1").count(), 1, "{head:?}: {answer}");
    }
    assert!(a.seen().is_empty(), "{:?}", a.seen());
}

/// RFC 9112 (section 6.3) lets a server follow `Transfer-Encoding` even if `Content-Length` is also
/// present or the request is HTTP/1.0.
#[tokio::test]
async fn transfer_encoding_overrides_content_length() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let length = "Content-Length: 4\r\n";
    let encoding = "Transfer-Encoding: chunked\r\n";
    let old = format!("0\r\nConnection: keep-alive\r\n{encoding}");
    for headers in [format!("1\r\n{length}{encoding}"), format!("1\r\n{encoding}{length}"), old] {
        let request = format!(
            "POST / HTTP/1.{headers}Host: web\r\n\r\n2\r\nhi\r\n0\r\n\r\n\
             GET /hidden HTTP/1.1\r\nHost: web\r\n\r\n"
        );
        let answer = wire(proxy.address(), &request).await;
        assert_eq!(answer.matches("HTTP/1.1").count(), 1, "it closes: {answer}");
        let seen = a.seen().pop().unwrap();
        assert!(!seen.to_lowercase().contains("content-length"), "{seen}");
        assert!(seen.ends_with("\r\n\r\n2\r\nhi\r\n0\r\n\r\n"), "{seen}");
    }
    assert_eq!(a.seen().len(), 3);
}

#[tokio::test]
async fn bodyless_responses_are_forwarded_without_a_body() {
    let a = Web::start("a", |request| {
        let path = request.split(' ').nth(1).unwrap_or_default();
        Reply::Raw(match path {
            "/head" => "HTTP/1.1 200 OK\r\nContent-Length: 1234\r\n\r\n".into(),
            "/chunked" => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".into(),
            "/204" => "HTTP/1.1 204 No Content\r\n\r\n".into(),
            "/304" => "HTTP/1.1 304 Not Modified\r\nETag: x\r\n\r\n".into(),
            _ => "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".into(),
        })
    })
    .await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    for (method, path, wanted) in [
        ("HEAD", "/head", "content-length: 1234"),
        ("HEAD", "/chunked", " 200 "),
        ("GET", "/204", " 204 "),
        ("GET", "/304", "etag: x"),
        ("GET", "/empty", "content-length: 0"),
    ] {
        // The next response must follow the headers directly.
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: web\r\n\r\n\
             GET /empty HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n"
        );
        let answer = wire(proxy.address(), &request).await;
        let (first, rest) = answer.split_once("\r\n\r\n").unwrap();
        assert!(first.contains(wanted), "{method} {path}: {answer}");
        assert!(rest.starts_with("HTTP/1.1 200 OK\r\n"), "{method} {path}: {answer}");
    }
}

#[tokio::test]
async fn chunks_and_trailers_are_forwarded() {
    let chunked = "HTTP/1.1 200 OK\r\nTrailer: x-sum\r\nTransfer-Encoding: chunked\r\n\r\n\
                   2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n";
    let a = Web::start("a", move |_| Reply::Raw(chunked.into())).await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let make_request =
        |te: &str| format!("GET / HTTP/1.1\r\nHost: web\r\n{te}Connection: close\r\n\r\n");
    let with_trailers = wire(proxy.address(), &make_request("TE: trailers\r\n")).await;
    assert!(with_trailers.ends_with("\r\n\r\n2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n"), "{with_trailers}");
    let without_trailers = wire(proxy.address(), &make_request("")).await;
    assert!(without_trailers.ends_with("\r\n\r\n2\r\nhi\r\n0\r\n\r\n"), "{without_trailers}");
    // HTTP/1.0 has no chunked encoding, so closing the connection ends the body.
    let old = wire(proxy.address(), "GET / HTTP/1.0\r\nHost: web\r\n\r\n").await;
    assert_eq!(split(&old), (200, "hi".into()), "{old}");
}

/// Starts an instance that sends this text after the request headers, and counts the body bytes it
/// receives.
async fn at_the_head(reply: &'static str) -> (Web, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut web = Web::start_ok("a").await;
    web.address = listener.local_addr().unwrap();
    let received = Arc::new(AtomicUsize::new(0));
    let count = received.clone();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut piece = [0; 4096];
        let length = stream.read(&mut piece).await.unwrap();
        assert!(piece[..length].ends_with(b"\r\n\r\n"), "a head alone");
        stream.write_all(reply.as_bytes()).await.unwrap();
        while let Ok(length @ 1..) = stream.read(&mut piece).await {
            if count.fetch_add(length, SeqCst) == 0 {
                let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
            }
        }
    });
    (web, received)
}

const EXPECT_CONTINUE: &str =
    "POST / HTTP/1.1\r\nHost: web\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n";

#[tokio::test]
async fn expect_continue_gets_one_100_even_from_silent_instances() {
    for reply in ["HTTP/1.1 100 Continue\r\n\r\n", ""] {
        let (a, received) = at_the_head(reply).await;
        let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        stream.write_all(EXPECT_CONTINUE.as_bytes()).await.unwrap();
        let mut buffer = String::new();
        let interim = message(&mut stream, &mut buffer).await.unwrap();
        assert_eq!(interim, "HTTP/1.1 100 Continue\r\n\r\n");
        stream.write_all(b"hi").await.unwrap();
        assert_eq!(split(&message(&mut stream, &mut buffer).await.unwrap()).0, 204);
        assert_eq!(received.load(SeqCst), 2);
    }
}

#[tokio::test]
async fn instance_that_rejects_the_headers_gets_no_body() {
    let (a, received) = at_the_head("HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let answer = wire(proxy.address(), EXPECT_CONTINUE).await;
    assert!(
        answer.starts_with("HTTP/1.1 413 ") && answer.contains("connection: close"),
        "{answer}"
    );
    assert_eq!(received.load(SeqCst), 0);
}

#[tokio::test]
async fn early_hints_and_upgrade_required_are_forwarded() {
    let response = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 426 Upgrade Required\r\n\
                Upgrade: websocket\r\nConnection: upgrade\r\nContent-Length: 0\r\n\r\n";
    let a = Web::start("a", move |_| Reply::Raw(response.into())).await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let make_request =
        |minor| format!("GET / HTTP/1.{minor}\r\nHost: web\r\nConnection: close\r\n\r\n");
    let answer = wire(proxy.address(), &make_request(1)).await;
    let hint = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\nHTTP/1.1 426 ";
    assert!(answer.starts_with(hint) && answer.contains("\r\nupgrade: websocket\r\n"), "{answer}");
    // HTTP/1.0 has no interim responses.
    assert_eq!(split(&wire(proxy.address(), &make_request(0)).await).0, 426);
}

#[tokio::test]
async fn proxy_decrements_max_forwards() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    for (method, left, status, seen) in [
        ("OPTIONS", 0, 200, None),
        ("TRACE", 0, 501, None),
        ("OPTIONS", 3, 200, Some("max-forwards: 2\r\n")),
        ("GET", 0, 200, Some("max-forwards: 0\r\n")),
    ] {
        let before = a.seen().len();
        let request = format!(
            "{method} / HTTP/1.1\r\nHost: web\r\nMax-Forwards: {left}\r\nConnection: close\r\n\r\n"
        );
        assert_eq!(split(&wire(proxy.address(), &request).await).0, status, "{method}");
        let received = a.seen().get(before).cloned();
        assert_eq!(received.is_some(), seen.is_some(), "{method} {left}");
        assert!(received.unwrap_or_default().contains(seen.unwrap_or_default()), "{method} {left}");
    }
}

/// Five consecutive failures would eject an instance.
#[tokio::test]
async fn malformed_client_chunks_return_400_without_ejecting_instances() {
    let backends = [Web::start_ok("a").await, Web::start_ok("b").await];
    let (proxy, _directory) =
        proxy(Settings::default(), backends.iter().map(|web| web.instance("web")).collect()).await;
    for _ in 0..12 {
        let request =
            "POST / HTTP/1.1\r\nHost: web\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\nx\r\n";
        let (status, body_text) = split(&wire(proxy.address(), request).await);
        assert!(
            status == 400 && body_text.contains("a chunk's size is missing or invalid"),
            "{status} {body_text}"
        );
    }
    for _ in 0..2 {
        assert_eq!(crate::backends::get(proxy.address(), "web", "/").await.0, 200);
    }
    assert_eq!(backends.map(|web| web.seen().len()), [1, 1]);
}

#[tokio::test]
async fn http_1_0_keep_alive_is_honored() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let pipelined = "GET /web HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\nGET /web HTTP/1.0\r\n\r\n";
    let answers = wire(proxy.address(), pipelined).await;
    let (first, second) = answers.split_once("\r\n\r\na").expect("two answers");
    assert!(
        first.contains("connection: keep-alive") && second.contains("connection: close"),
        "{answers}"
    );
}

#[tokio::test]
async fn truncated_response_does_not_appear_complete() {
    let truncated = "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nshort";
    let a = Web::start("a", move |_| Reply::RawThenClose(truncated.into())).await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let answer = wire(proxy.address(), "GET / HTTP/1.1\r\nHost: web\r\n\r\n").await;
    assert!(answer.contains("content-length: 10\r\n") && answer.ends_with("short"), "{answer}");
}

/// A slow reader causes backpressure instead of buffering in the proxy.
#[tokio::test]
async fn bodies_are_streamed_without_buffering() {
    const BODY_BYTES: usize = 64 << 20;
    let sent = Arc::new(AtomicUsize::new(0));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut a = Web::start_ok("a").await;
    a.address = listener.local_addr().unwrap();
    let count = sent.clone();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = [0; 4096];
        stream.read(&mut head).await.map(drop).unwrap();
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let piece = vec![b'x'; 64 << 10];
        while count.load(SeqCst) < BODY_BYTES {
            stream.write_all(&piece).await.unwrap();
            count.fetch_add(piece.len(), SeqCst);
        }
    });
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
    let mut buffer = vec![0; 1 << 20];
    let mut length = stream.read(&mut buffer).await.unwrap();
    // Wait until the sender stalls, having filled the socket buffers and little more.
    let mut before = usize::MAX;
    while before != sent.load(SeqCst) {
        before = sent.load(SeqCst);
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert!(
        before < BODY_BYTES / 2,
        "{before} bytes were accepted although the client is not reading"
    );
    let rest = async {
        while length < BODY_BYTES {
            length += stream.read(&mut buffer).await.unwrap();
        }
    };
    tokio::time::timeout(scaled(LONG), rest).await.expect("no timeout");
}
