//! TLS and TCP routes, and the default application.

use crate::backends::{LONG, Web, get, proxy, set_routes};
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use synod_client::Instance;
use synod_proxy::{Proxy, Settings, serve_ports};
use synod_testkit::{free_ports, scaled};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// Starts a service that answers the end of its input with its name, and with that input.
async fn echo(service: &'static str) -> Instance {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut instance = Web::start_ok("a").await.instance(service);
    instance.record.address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut answer = Vec::from(service);
            let _ = stream.read_to_end(&mut answer).await;
            let _ = stream.write_all(&answer).await;
        }
    });
    instance
}

fn client_hello(name: &'static str) -> Vec<u8> {
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(synod_tls::provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let client = rustls::ClientConnection::new(Arc::new(config), name.try_into().unwrap());
    let mut bytes = Vec::new();
    client.unwrap().write_tls(&mut bytes).unwrap();
    bytes
}

/// Sends bytes in two packets, and returns the service that has received all of them.
async fn receiver(to: SocketAddr, bytes: &[u8]) -> Option<String> {
    let mut stream = TcpStream::connect(to).await.ok()?;
    let mut answer = Vec::new();
    for part in bytes.chunks(bytes.len() / 2 + 1) {
        stream.write_all(part).await.ok()?;
        sleep(Duration::from_millis(5)).await;
    }
    stream.shutdown().await.ok()?;
    stream.read_to_end(&mut answer).await.ok()?;
    String::from_utf8(answer.strip_suffix(bytes)?.to_vec()).ok()
}

#[tokio::test]
async fn tls_is_passed_on_by_name_and_the_default_takes_no_routed_host() {
    let (_internal, catalog) =
        proxy(Settings::default(), vec![echo("mail").await, echo("any").await]).await;
    let https = Proxy::start_https("127.0.0.1:0", catalog.clone()).await.unwrap();
    let passed = || json!({ "passthrough": true });
    set_routes(
        &catalog,
        &[
            ("tls:mail.test", "mail", passed()),
            ("tls:*", "any", passed()),
            ("shop.test/api", "shop", json!({})),
        ],
    );
    for (name, service) in [
        ("Mail.test", Some("mail")),
        ("other.test", Some("any")),
        ("127.0.0.1", Some("any")),
        ("shop.test", None),
    ] {
        assert_eq!(
            receiver(https.address(), &client_hello(name)).await.as_deref(),
            service,
            "{name}"
        );
    }
    assert_eq!(receiver(https.address(), b"GET / HTTP/1.0\r\n\r\n").await, None);
}

#[tokio::test]
async fn port_is_open_while_its_route_exists() {
    let (_internal, catalog) = proxy(Settings::default(), vec![echo("git").await]).await;
    let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
    let served = catalog.clone();
    tokio::spawn(async move { serve_ports(&served, address.ip()).await });
    let until_open = async |is_open| {
        while TcpStream::connect(address).await.is_ok() != is_open {
            sleep(Duration::from_millis(10)).await;
        }
    };
    set_routes(
        &catalog,
        &[(&format!("tcp:{}", address.port()), "git", json!({ "passthrough": true }))],
    );
    timeout(scaled(LONG), until_open(true)).await.unwrap();
    assert_eq!(receiver(address, b"SSH-2.0").await.as_deref(), Some("git"));
    let restricted = json!({ "passthrough": true, "allow": ["10.0.0.0/8"] });
    set_routes(&catalog, &[(&format!("tcp:{}", address.port()), "git", restricted)]);
    assert_eq!(receiver(address, b"SSH-2.0").await, None);
    set_routes(&catalog, &[]);
    timeout(scaled(LONG), until_open(false)).await.unwrap();
}

#[tokio::test]
async fn default_application_gets_only_public_requests_for_hosts_without_a_route() {
    let any = Web::start_ok("any").await;
    let shop = Web::start_ok("shop").await;
    let (internal, catalog) =
        proxy(Settings::default(), vec![any.instance("any"), shop.instance("shop")]).await;
    let public = Proxy::start_public("127.0.0.1:0", catalog.clone()).await.unwrap();
    set_routes(
        &catalog,
        &[
            ("*", "any", json!({ "is_default": true })),
            ("shop.test/api", "shop", json!({})),
            ("shop.test/api/new", "shop", json!({ "of_a_later_release": 1 })),
            ("tls:mail.test", "shop", json!({ "passthrough": true })),
        ],
    );
    for host in ["shop", "tls:mail.test"] {
        assert_eq!(get(public.address(), host, "/").await, (200, "any".into()));
    }
    for host in ["shop.test", "shop.test.", "mail.test"] {
        assert_eq!(get(public.address(), host, "/").await.0, 404, "{host}");
    }
    assert_eq!(get(public.address(), "shop.test", "/api/new").await.0, 503);
    assert_eq!(get(internal.address(), "shop", "/").await, (200, "shop".into()));
}

#[tokio::test]
async fn instance_that_asks_for_it_learns_its_clients_address() {
    for (tag, has_header) in
        [("synod-proxy-protocol=443/20001", true), ("synod-proxy-protocol=22/20001", false)]
    {
        let mut instance = echo("mail").await;
        instance.record.tags.push(tag.into());
        let (_internal, catalog) = proxy(Settings::default(), vec![instance]).await;
        let https = Proxy::start_https("127.0.0.1:0", catalog.clone()).await.unwrap();
        set_routes(&catalog, &[("tls:mail.test", "mail", json!({ "passthrough": true }))]);

        let hello = client_hello("mail.test");
        let mut stream = TcpStream::connect(https.address()).await.unwrap();
        stream.write_all(&hello).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();

        let ports = [stream.local_addr().unwrap().port(), https.address().port()];
        let header = format!("PROXY TCP4 127.0.0.1 127.0.0.1 {} {}\r\n", ports[0], ports[1]);
        let header = if has_header { header.as_bytes() } else { &[] };
        assert_eq!(answer, [b"mail", header, &hello].concat());
    }
}
