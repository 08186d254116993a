//! Instances that are reached by TLS, through the relays of their containers.

use crate::backends::{Reply, Web, get, proxy, split, wire};
use crate::{grpc, tunnels};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use synod_client::Instance;
use synod_jobs_relay::{Acceptor, RelayKeys, TlsSupport, balancer_secret, send_reply};
use synod_proxy::{Catalog, Proxy, Settings};
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// Says for each connection that a relay has carried whether it ended cleanly.
type Ends = mpsc::UnboundedReceiver<bool>;

/// Starts a relay in front of a server. The instance's registered address leads to that server too.
async fn behind_relay(web: &Web, service: &str, secret: &str, tls: TlsSupport) -> (Instance, Ends) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut instance = web.instance(service);
    let port = listener.local_addr().unwrap().port();
    instance.record.tags = vec![format!("synod-relay={port}/id"), tls.tag().unwrap()];
    // With a host name, the balancer cannot tell that the instance is on its own machine.
    instance.record.address = format!("localhost:{}", web.address.port());
    let acceptor = Acceptor::new(&RelayKeys::derive(secret, "id")).unwrap();
    let ((ended, ends), address) = (mpsc::unbounded_channel(), web.address);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            let ended = ended.clone();
            tokio::spawn(async move {
                let Ok((_, mut stream)) = acceptor.accept(stream).await else { return };
                let mut server = TcpStream::connect(address).await.unwrap();
                send_reply(&mut stream, true).await.unwrap();
                let _ = ended.send(copy_bidirectional(&mut stream, &mut server).await.is_ok());
            });
        }
    });
    (instance, ends)
}

async fn start(settings: Settings, web: &Web, service: &str) -> (Proxy, Arc<Catalog>, Ends) {
    let (instance, ends) = behind_relay(web, service, "secret", TlsSupport::Required).await;
    let (proxy, catalog) = proxy(settings, vec![instance]).await;
    catalog.set_balancer_secret(Ok(balancer_secret("secret")));
    (proxy, catalog, ends)
}

async fn status(to: SocketAddr) -> u16 {
    get(to, "web", "/").await.0
}

#[tokio::test]
async fn requests_share_a_connection_that_is_closed_without_a_reset() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog, mut ends) = start(Settings::default(), &web, "web").await;
    assert_eq!(status(proxy.address()).await, 200);
    let body = "x".repeat(300_000);
    let head = "PUT / HTTP/1.1\r\nHost: web\r\nConnection: close\r\nContent-Length: 300000\r\n\r\n";
    assert_eq!(split(&wire(proxy.address(), &format!("{head}{body}")).await).0, 200);
    assert!(web.seen()[1].ends_with(&body));
    let before = web.connections.load(SeqCst);
    assert_eq!(status(proxy.address()).await, 200);
    assert_eq!(web.connections.load(SeqCst), before);
    catalog.set(Vec::new());
    assert_eq!(ends.recv().await, Some(true));
}

#[tokio::test]
async fn response_that_ends_with_its_connection_is_complete() {
    let web = Web::start("a", |_| Reply::RawThenClose("HTTP/1.0 200 OK\r\n\r\nall".into())).await;
    let (proxy, _catalog, _ends) = start(Settings::default(), &web, "web").await;
    let (status, body) = get(proxy.address(), "web", "/").await;
    assert!(status == 200 && body.contains("all") && body.ends_with("0\r\n\r\n"), "{body:?}");
}

#[tokio::test]
async fn websockets_and_tcp_tunnels_keep_their_half_close() {
    let web = tunnels::websocket_backend().await;
    for tcp in [false, true] {
        let settings = Settings { tcp, service: Some("web".into()), ..Settings::default() };
        let (proxy, _catalog, mut ends) = start(settings, &web, "web").await;
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        stream.write_all(tunnels::UPGRADE_REQUEST.as_bytes()).await.unwrap();
        tunnels::read_until(&mut stream, String::new(), "welcome;").await;
        stream.write_all(b"one").await.unwrap();
        stream.shutdown().await.unwrap();
        tunnels::read_until(&mut stream, String::new(), "onegoodbye").await;
        assert_eq!(ends.recv().await, Some(true));
    }
}

#[tokio::test]
async fn grpc_calls_pass_through_the_relay() {
    let (web, _) = grpc::calls().await;
    let (proxy, catalog, mut ends) = start(Settings::default(), &web, "echo").await;
    let mut client = grpc::connect(proxy.address()).await;
    let request = grpc::call("/echo.Echo/Both", Full::new(Bytes::from_static(b"hi")));
    let answer = client.send_request(request).await.unwrap();
    assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), "hi");
    catalog.set(Vec::new());
    assert!(ends.recv().await.is_some());
}

#[tokio::test]
async fn relay_that_lags_behind_a_rotation_is_still_reached() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog, _ends) = start(Settings::default(), &web, "web").await;
    catalog.set_balancer_secret(Ok(balancer_secret("new")));
    assert_eq!(status(proxy.address()).await, 200);
}

#[tokio::test]
async fn clear_text_is_used_only_without_the_secret_and_where_it_is_allowed() {
    let missing = Err("status 403".to_owned());
    let wrong = Ok(balancer_secret("wrong"));
    let reaches = async |tls, secret: &Result<String, String>| {
        let web = Web::start_ok("a").await;
        let (instance, _ends) = behind_relay(&web, "web", "secret", tls).await;
        let (proxy, catalog) = proxy(Settings::default(), vec![instance]).await;
        catalog.set_balancer_secret(secret.clone());
        (status(proxy.address()).await == 200, web.connections.load(SeqCst))
    };
    let outcomes = tokio::join!(
        reaches(TlsSupport::Balancers, &missing),
        reaches(TlsSupport::Required, &missing),
        reaches(TlsSupport::Balancers, &wrong)
    );
    assert_eq!(outcomes, ((true, 1), (false, 0), (false, 0)));
}
