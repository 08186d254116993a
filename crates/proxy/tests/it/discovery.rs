//! Client-side service discovery, and TLS clients.

use crate::backends::{LONG, Web, get, proxy, split};
use std::sync::Arc;
use std::time::Duration;
use synod_proxy::{AdminServer, Catalog, DnsServer, Settings};
use synod_testkit::scaled;
use synod_tls::{ClientTls, Tls, TlsOptions, self_signed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// An A query for `web.service.synod` in wire format (RFC 1035, section 4.1).
const QUESTION: &[u8] =
    b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03web\x07service\x05synod\x00\x00\x01\x00\x01";

#[tokio::test]
async fn dns_is_served_over_udp_and_tcp() {
    let a = Web::plain("a").await;
    let directory = Catalog::new(Settings::default());
    directory.set(vec![a.instance("web")]);
    let names = DnsServer::start("127.0.0.1:0", directory).await.expect("a port");
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let ends_with_the_address = |reply: &[u8]| {
        assert_eq!(&reply[..8], b"\x12\x34\x85\x00\x00\x01\x00\x01", "{reply:?}");
        assert!(reply.ends_with(&[0, 0, 0, 1, 0, 4, 127, 0, 0, 1]), "{reply:?}");
    };
    // An invalid query is ignored.
    for asked in [&b"x"[..], QUESTION] {
        socket.send_to(asked, names.address()).await.expect("sent");
    }
    let mut reply = [0; 512];
    let heard = tokio::time::timeout(scaled(LONG), socket.recv(&mut reply)).await;
    ends_with_the_address(&reply[..heard.expect("in time").expect("an answer")]);
    let mut stream = TcpStream::connect(names.address()).await.expect("a connection");
    for _ in 0..2 {
        stream.write_u16(QUESTION.len() as u16).await.expect("sent");
        stream.write_all(QUESTION).await.expect("sent");
        let mut reply = vec![0; stream.read_u16().await.expect("a length").into()];
        stream.read_exact(&mut reply).await.expect("an answer");
        ends_with_the_address(&reply);
    }
}

#[tokio::test]
async fn consul_and_prometheus_discovery_list_and_watch_instances() {
    let (a, b) = (Web::plain("a").await, Web::plain("b").await);
    let directory = Catalog::new(Settings::default());
    let pages = AdminServer::start("127.0.0.1:0", directory.clone()).await.expect("a port");
    let at = pages.address();
    let ask = async |path: &str| {
        let (status, body) = get(at, "x", path).await;
        (status, serde_json::from_str::<serde_json::Value>(&body).unwrap_or_default())
    };
    assert_eq!(ask("/v1/agent/self").await.1["Config"]["Datacenter"], "synod");
    assert_eq!(ask("/v1/catalog/services").await.0, 503);
    directory.set(vec![a.exclusive("db", 7), b.exclusive("db", 0), a.instance("web")]);
    let services = ask("/v1/catalog/services").await.1;
    assert_eq!(services, serde_json::json!({"db": ["active", "passive"], "web": []}));
    let ports = |all: &serde_json::Value, path: &str| {
        let all = all.as_array().expect("a list").iter();
        all.map(|one| one.pointer(path).expect(path).clone()).collect::<Vec<_>>()
    };
    let (active, passive) = (a.address.port(), b.address.port());
    let health = ask("/v1/health/service/db").await.1;
    assert_eq!(ports(&health, "/Service/Port"), [active, passive]);
    assert_eq!(ports(&health, "/Checks/0/Status"), ["passing", "critical"]);
    for only in ["/v1/health/service/db?passing", "/v1/health/service/db?tag=active"] {
        assert_eq!(ports(&ask(only).await.1, "/Service/Port"), [active], "{only}");
    }
    assert_eq!(ports(&ask("/v1/catalog/service/db").await.1, "/ServicePort"), [active, passive]);
    assert_eq!(ask("/sd/web").await.1[0]["targets"][0], a.address.to_string());
    assert_eq!(ask("/sd").await.1.as_array().map(Vec::len), Some(3));
    assert_eq!(ask("/v1/health/service/db?index=x").await.0, 400);

    // A blocking query waits for a change.
    let request = "GET /v1/catalog/services HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let reply = crate::backends::wire(at, request).await;
    let index = reply.lines().find_map(|l| l.strip_prefix("x-consul-index: ")).expect("an index");
    let path = format!("/v1/catalog/services?index={index}&wait=20s");
    let waiting = tokio::spawn(async move { get(at, "x", &path).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!waiting.is_finished());
    directory.set(vec![a.instance("web")]);
    let (status, body) = waiting.await.expect("an answer");
    assert_eq!((status, &*body), (200, "{\"web\":[]}"));
    let path = format!("/v1/catalog/services?index={index}&wait=20s");
    assert_eq!(ask(&path).await.0, 200, "the news are there");
}

#[tokio::test]
async fn unimplemented_consul_endpoints_return_501() {
    let directory = Catalog::new(Settings::default());
    let pages = AdminServer::start("127.0.0.1:0", directory.clone()).await.expect("a port");
    for _ in ["before the services are known", "afterwards"] {
        for call in [
            "GET /v1/kv/a",
            "GET /v1/kv/a?index=1&wait=10m",
            "PUT /v1/kv/a",
            "DELETE /v1/kv/a",
            "GET /v1/session/info/1",
            "PUT /v1/catalog/register",
            "GET /v1/agent/service/web",
            "PUT /v1/agent/check/register",
            "GET /v1/health/service/web?filter=x",
        ] {
            let request = format!("{call} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            let (status, why) = split(&crate::backends::wire(pages.address(), &request).await);
            assert!(status == 501 && why.contains("not supported"), "{call}: {status} {why}");
        }
        directory.set(Vec::new());
    }
}

#[tokio::test]
async fn clients_with_tls_are_served() {
    let dir = std::env::temp_dir().join(format!("synod-proxy-tls-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a directory");
    let pair = self_signed(vec!["127.0.0.1".into()], Duration::from_secs(600)).expect("a pair");
    let (cert, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    std::fs::write(&cert, &pair.cert)
        .and_then(|()| std::fs::write(&key, &pair.key))
        .expect("written");
    let protocols = vec!["h2", "http/1.1"];
    let tls = Tls::open(TlsOptions { cert: cert.clone(), key, protocols, ..TlsOptions::default() });
    let a = Web::plain("a").await;
    let settings = Settings { tls: Some(tls.expect("a certificate")), ..Settings::default() };
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    let caller: Arc<ClientTls> = ClientTls::open(&cert, None).expect("an authority").into();
    let dial = async |protocol: &str| {
        let stream = TcpStream::connect(proxy.address()).await.expect("a connection");
        caller.connect("127.0.0.1", protocol, stream).await.expect("a handshake")
    };
    let mut stream = dial("http/1.1").await;
    let request = "GET /x HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.expect("an answer");
    assert_eq!(split(&reply), (200, "a".into()));
    assert!(a.seen()[0].contains("x-forwarded-proto: https\r\n"), "{:?}", a.seen());
    assert_eq!(dial("h2").await.protocol(), Some(&b"h2"[..]));
    // A plaintext request is not served.
    assert!(!crate::backends::wire(proxy.address(), request).await.contains("HTTP/1.1 200"));
    let _ = std::fs::remove_dir_all(dir);
}
