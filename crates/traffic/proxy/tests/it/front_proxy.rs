//! The public listeners behind the cluster's proxy.

use crate::backends::{LONG, Web, get, message, proxy, set_routes, split, wire};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::routes::{FrontProxy, HEALTH_PATH};
use synod_proxy::{Catalog, Proxy, Settings, Timeouts};
use synod_testkit::scaled;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// What Cloudflare sends in its mode Flexible, for a visitor who has made up headers.
const REQUEST: &str = "GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\
    CF-Connecting-IP: 192.0.2.1\r\nX-Forwarded-For: 198.51.100.6,192.0.2.1\r\n\
    X-Forwarded-Proto: https\r\nX-Forwarded-Host: other.test\r\nForwarded: for=198.51.100.6\r\n\r\n";

fn cloudflare_at(network: &str) -> FrontProxy {
    FrontProxy { cloudflare: vec![network.into()], ..FrontProxy::default() }
}

async fn start(settings: Settings, web: &Web, network: &str) -> (Proxy, Arc<Catalog>) {
    let (_, catalog) = proxy(settings, vec![web.instance("web")]).await;
    set_routes(&catalog, &[("web", "web", json!({}))]);
    catalog.set_front_proxy(Some(&cloudflare_at(network)));
    (Proxy::start_public("127.0.0.1:0", catalog.clone()).await.unwrap(), catalog)
}

#[tokio::test]
async fn only_the_proxy_names_the_visitor_and_nothing_else() {
    for (network, visitor, scheme, status) in
        [("127.0.0.1", "192.0.2.1", "https", 200), ("10.0.0.0/8", "127.0.0.1", "http", 403)]
    {
        let web = Web::start_ok("a").await;
        let (public, catalog) = start(Settings::default(), &web, network).await;
        wire(public.address(), REQUEST).await;

        let seen = web.seen().concat();
        let mut lines = Vec::from_iter(seen.lines());
        lines.retain(|line| line.contains("forwarded") || line.starts_with("cf-"));
        lines.sort_unstable();
        let expected = format!(
            "cf-connecting-ip: {visitor}|x-forwarded-for: {visitor}|x-forwarded-host: web|x-forwarded-proto: {scheme}"
        );
        assert_eq!(lines.join("|"), expected);

        set_routes(&catalog, &[("web", "web", json!({ "allow": ["192.0.2.1"] }))]);
        assert_eq!(split(&wire(public.address(), REQUEST).await).0, status);
    }
}

#[tokio::test]
async fn health_check_needs_no_host_but_the_setting() {
    let web = Web::start_ok("a").await;
    let (public, catalog) = start(Settings::default(), &web, "10.0.0.0/8").await;
    assert_eq!(get(public.address(), "10.0.0.9", HEALTH_PATH).await, (200, "ok\n".into()));

    catalog.set_front_proxy(None);
    assert_eq!(get(public.address(), "10.0.0.9", HEALTH_PATH).await.0, 404);
}

async fn is_answered(stream: &mut TcpStream) -> bool {
    let _ = stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await;
    message(stream, &mut String::new()).await.is_some()
}

#[tokio::test]
async fn idle_connection_of_the_proxy_stays_open_until_the_setting_changes() {
    let idle = scaled(Duration::from_millis(200));
    let timeouts = Timeouts { idle, head: idle, ..Timeouts::default() };
    let web = Web::start_ok("a").await;

    for (network, stays_open) in [("127.0.0.1", true), ("10.0.0.0/8", false)] {
        let (public, catalog) =
            start(Settings { timeouts, ..Settings::default() }, &web, network).await;
        let mut stream = TcpStream::connect(public.address()).await.unwrap();
        assert!(is_answered(&mut stream).await);

        sleep(3 * idle).await;
        assert_eq!(is_answered(&mut stream).await, stays_open);

        catalog.set_front_proxy(None);
        let mut buffer = String::new();
        let end = timeout(scaled(LONG), message(&mut stream, &mut buffer)).await;
        assert_eq!(end, Ok(None));
    }
}
