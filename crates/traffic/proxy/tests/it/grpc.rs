//! HTTP/2, and gRPC over it.

use crate::backends::{LONG, Web, proxy, set_routes};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};
use synod_proxy::{Prober, Proxy, Settings};
use synod_testkit::scaled;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

type Answer = http_body_util::combinators::BoxBody<Bytes, hyper::Error>;

/// Starts a gRPC server. `/echo.Echo/Both` echoes the request stream, `/echo.Echo/Wait` never
/// responds, `/echo.Echo/Missing` fails in its head, and other methods end with trailers.
pub async fn calls() -> (Web, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // Only its name and address are used.
    let mut web = Web::start_ok("calls").await;
    web.address = listener.local_addr().unwrap();
    let open = Arc::new(AtomicUsize::new(0));
    let connections = web.connections.clone();
    let count = open.clone();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            connections.fetch_add(1, SeqCst);
            let count = count.clone();
            let answer = service_fn(move |request| answer(request, count.clone()));
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), answer));
        }
    });
    (web, open)
}

async fn answer(
    request: Request<Incoming>,
    open: Arc<AtomicUsize>,
) -> Result<Response<Answer>, Infallible> {
    open.fetch_add(1, SeqCst);
    let (parts, body) = request.into_parts();
    assert_eq!(parts.headers.get("te").map(HeaderValue::as_bytes), Some(&b"trailers"[..]));
    assert_eq!(parts.uri.authority().map(|a| a.as_str()), Some("echo"));
    let body = match parts.uri.path() {
        "/echo.Echo/Both" => body.boxed(),
        "/echo.Echo/Wait" => std::future::pending().await,
        "/echo.Echo/Missing" => {
            let head = Response::builder().header("grpc-status", "5");
            return Ok(head.body(Empty::new().map_err(|never| match never {}).boxed()).unwrap());
        }
        path => {
            let body_text = Full::new(Bytes::from(path.to_owned())).map_err(|never| match never {});
            let mut trailers = HeaderMap::new();
            let code = parts.headers.get("wanted-status").cloned();
            trailers.insert("grpc-status", code.unwrap_or(HeaderValue::from_static("0")));
            body_text.with_trailers(async { Some(Ok(trailers)) }).boxed()
        }
    };
    Ok(Response::new(body))
}

/// A request body fed from a channel.
pub struct Sent(pub mpsc::Receiver<Bytes>);

impl Body for Sent {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|piece| Some(Ok(Frame::data(piece?))))
    }
}

pub async fn connect<B>(to: SocketAddr) -> SendRequest<B>
where
    B: Body<Data = Bytes, Error = Infallible> + Send + Unpin + 'static,
{
    let stream = TcpStream::connect(to).await.unwrap();
    let (sender, connection) =
        handshake(TokioExecutor::new(), TokioIo::new(stream)).await.expect("HTTP/2");
    tokio::spawn(connection);
    sender
}

pub fn call<B>(path: &str, body: B) -> Request<B> {
    Request::post(format!("http://echo{path}"))
        .header("content-type", "application/grpc+proto")
        .header("te", "trailers")
        .body(body)
        .unwrap()
}

#[tokio::test]
async fn calls_count_by_their_grpc_status_and_method() {
    let (web, _) = calls().await;
    let (proxy, catalog) = proxy(Settings::default(), vec![web.instance("echo")]).await;
    let mut client = connect(proxy.address()).await;
    for (method, code, times) in [("Once", "0", 14), ("Once", "13", 6), ("Missing", "5", 1)] {
        for _ in 0..times {
            let mut request = call(&format!("/echo.Echo/{method}"), Empty::new());
            request.headers_mut().insert("wanted-status", HeaderValue::from_static(code));
            client.send_request(request).await.unwrap().into_body().collect().await.unwrap();
        }
    }

    let series = catalog.request_series();
    for ending in [
        r#"task="calls",code_class="2xx"} 14"#,
        r#"task="calls",code_class="4xx"} 1"#,
        r#"task="calls",code_class="5xx"} 6"#,
        r#"path="POST /echo.Echo/Once"} 10"#,
        r#"path="POST /echo.Echo/Once",code_class="5xx"} 6"#,
    ] {
        assert!(series.lines().any(|line| line.ends_with(ending)), "{ending}: {series}");
    }
}

#[tokio::test]
async fn probe_passes_a_service_that_speaks_only_grpc_but_no_broken_one() {
    let (web, calls) = calls().await;
    let mut broken = Web::start_ok("broken").await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    broken.address = listener.local_addr().unwrap();
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });

    let instances = vec![web.instance("echo"), broken.instance("web")];
    let (_, catalog) = proxy(Settings::default(), instances).await;
    let plain = || serde_json::json!({});
    set_routes(&catalog, &[("echo", "echo", plain()), ("web", "web", plain())]);
    let public = Proxy::start_public("127.0.0.1:0", catalog.clone()).await.unwrap();

    let (report, mut reports) = tokio::sync::watch::channel(synod_diagnose::ProbeReport::default());
    let prober = Prober::new(catalog, public.address(), None).unwrap();
    tokio::spawn(async move { prober.run(&report).await });

    let ready = tokio::time::timeout(scaled(LONG), reports.wait_for(|report| report.is_ready));
    assert_eq!(Vec::from_iter(ready.await.unwrap().unwrap().failures.keys()), ["web"]);
    assert!(calls.load(SeqCst) > 0);
}

#[tokio::test]
async fn grpc_trailers_are_forwarded() {
    let (web, _) = calls().await;
    let (proxy, _directory) = proxy(Settings::default(), vec![web.instance("echo")]).await;
    let mut client = connect(proxy.address()).await;
    for _ in 0..3 {
        let request = call("/echo.Echo/Once", Full::new(Bytes::from_static(b"hi")));
        let answer = client.send_request(request).await.unwrap();
        let collected = answer.into_body().collect().await.unwrap();
        assert_eq!(collected.trailers().map(|t| t["grpc-status"].as_bytes()), Some(&b"0"[..]));
        assert_eq!(collected.to_bytes(), "/echo.Echo/Once");
    }
    assert_eq!(web.connections.load(SeqCst), 1);
}

#[tokio::test]
async fn bidirectional_streaming_is_forwarded() {
    let (web, _) = calls().await;
    let (proxy, _directory) = proxy(Settings::default(), vec![web.instance("echo")]).await;
    let mut client = connect(proxy.address()).await;
    let (body_text, body) = mpsc::channel(1);
    body_text.send(Bytes::from_static(b"0")).await.unwrap();
    let answer = client.send_request(call("/echo.Echo/Both", Sent(body))).await.unwrap();
    let mut answer = answer.into_body();
    for n in 0..5 {
        let frame = tokio::time::timeout(scaled(LONG), answer.frame()).await.expect("no timeout");
        let data = frame.unwrap().unwrap().into_data().unwrap();
        assert_eq!(data, n.to_string());
        body_text.send((n + 1).to_string().into()).await.unwrap();
    }
    drop(body_text);
    let rest = answer.collect().await.unwrap();
    assert_eq!(rest.to_bytes(), "5");
}

/// Instances limit the streams per connection, so pending calls must not block others.
#[tokio::test]
async fn pending_calls_spill_over_to_new_connections() {
    let (web, open) = calls().await;
    let (proxy, _directory) = proxy(Settings::default(), vec![web.instance("echo")]).await;
    let client = connect(proxy.address()).await;
    for _ in 0..250 {
        let mut client = client.clone();
        tokio::spawn(async move {
            client.send_request(call("/echo.Echo/Wait", Full::new(Bytes::new()))).await.map(drop)
        });
    }
    let all_open = async {
        while open.load(SeqCst) < 250 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(scaled(LONG), all_open).await.expect("all are open");
    assert_eq!(web.connections.load(SeqCst), 3);
}

#[tokio::test]
async fn unroutable_call_gets_grpc_status_unavailable() {
    let (proxy, _directory) = proxy(Settings::default(), Vec::new()).await;
    let mut client = connect(proxy.address()).await;
    let answer = client.send_request(call("/echo.Echo/Once", Empty::<Bytes>::new())).await;
    let answer = answer.unwrap();
    assert_eq!(
        (answer.status(), answer.headers()["grpc-status"].as_bytes()),
        (StatusCode::OK, &b"14"[..])
    );
    let reason = answer.headers()["grpc-message"].to_str().unwrap();
    assert!(reason.contains("no service \"echo.Echo\" is registered"), "{reason}");
}

#[tokio::test]
async fn http1_instance_serves_http2_clients() {
    let a = Web::start_ok("a").await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    let mut client = connect(proxy.address()).await;
    let request = Request::get("http://web/x").header("cookie", "a=1").header("cookie", "b=2");
    let request = request.body(Empty::<Bytes>::new()).unwrap();
    let answer = client.send_request(request).await.unwrap();
    assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), "a");
    let seen = a.seen().remove(0);
    assert!(
        seen.starts_with("GET /x HTTP/1.1\r\n") && seen.contains("\r\nhost: web\r\n"),
        "{seen}"
    );
    assert!(seen.contains("\r\ncookie: a=1; b=2\r\n"), "{seen}");
}
