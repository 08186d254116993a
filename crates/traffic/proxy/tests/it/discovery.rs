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
    let a = Web::start_ok("a").await;
    let directory = Catalog::new(Settings::default());
    directory.set(vec![a.instance("web")]);
    let names = DnsServer::start("127.0.0.1:0", directory).await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let ends_with_the_address = |reply: &[u8]| {
        assert_eq!(&reply[..8], b"\x12\x34\x85\x00\x00\x01\x00\x01", "{reply:?}");
        assert!(reply.ends_with(&[0, 0, 0, 1, 0, 4, 127, 0, 0, 1]), "{reply:?}");
    };
    // An invalid query is ignored.
    for datagram in [&b"x"[..], QUESTION] {
        socket.send_to(datagram, names.address()).await.unwrap();
    }
    let mut reply = [0; 512];
    let received = tokio::time::timeout(scaled(LONG), socket.recv(&mut reply)).await;
    ends_with_the_address(&reply[..received.expect("no timeout").unwrap()]);
    let mut stream = TcpStream::connect(names.address()).await.unwrap();
    for _ in 0..2 {
        stream.write_u16(QUESTION.len() as u16).await.unwrap();
        stream.write_all(QUESTION).await.unwrap();
        let mut reply = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut reply).await.unwrap();
        ends_with_the_address(&reply);
    }
}

#[tokio::test]
async fn prometheus_discovery_lists_all_instances() {
    let a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let catalog = Catalog::new(Settings::default());
    let pages = AdminServer::start("127.0.0.1:0", catalog.clone()).await.unwrap();
    let targets = async |path: &str| {
        let (status, body) = get(pages.address(), "x", path).await;
        (status, serde_json::from_str::<serde_json::Value>(&body).unwrap_or_default())
    };
    assert_eq!(targets("/sd").await.0, 503);
    catalog.set(vec![a.exclusive("db", 7), b.exclusive("db", 0), a.instance("web")]);
    assert_eq!(targets("/sd/web").await.1[0]["targets"][0], a.address.to_string());
    assert_eq!(targets("/sd").await.1.as_array().map(Vec::len), Some(3));
}

#[tokio::test]
async fn clients_with_tls_are_served() {
    let dir = std::env::temp_dir().join(format!("synod-proxy-tls-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let pair = self_signed(vec!["127.0.0.1".into()], Duration::from_secs(600)).unwrap();
    let cert = dir.join("cert.pem");
    let key = dir.join("key.pem");
    std::fs::write(&cert, &pair.cert).and_then(|()| std::fs::write(&key, &pair.key)).unwrap();
    let protocols = vec!["h2", "http/1.1"];
    let tls = Tls::open(TlsOptions { cert: cert.clone(), key, protocols, ..TlsOptions::default() });
    let a = Web::start_ok("a").await;
    let settings = Settings { tls: Some(tls.unwrap()), ..Settings::default() };
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    let caller: Arc<ClientTls> = ClientTls::open(&cert, None).unwrap().into();
    let dial = async |protocol: &str| {
        let stream = TcpStream::connect(proxy.address()).await.unwrap();
        caller.connect("127.0.0.1", protocol, stream).await.unwrap()
    };
    let mut stream = dial("http/1.1").await;
    let request = "GET /x HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    assert_eq!(split(&reply), (200, "a".into()));
    assert!(a.seen()[0].contains("x-forwarded-proto: https\r\n"), "{:?}", a.seen());
    assert_eq!(dial("h2").await.protocol(), Some(&b"h2"[..]));
    // A plaintext request is not served.
    assert!(!crate::backends::wire(proxy.address(), request).await.contains("HTTP/1.1 200"));
    let _ = std::fs::remove_dir_all(dir);
}
