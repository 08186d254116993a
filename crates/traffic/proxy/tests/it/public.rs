//! The public listener serves only explicit routes, and reveals no internal names.

use crate::backends::{Reply, Web, get, proxy, split, wire};
use std::time::Duration;
use synod_proxy::{Catalog, Proxy, Settings, Timeouts, route_key};

fn set_routes(directory: &Catalog, routes: &[(&str, &str)]) {
    let mut pairs = Vec::new();
    for (place, service) in routes {
        pairs.push((route_key(place).unwrap(), format!(r#"{{"service": "{service}"}}"#)));
    }
    directory.set_routes(pairs.iter().map(|(key, goal)| (key.as_bytes(), goal.as_bytes())));
}

#[tokio::test]
async fn only_routes_are_served() {
    let site = Web::start_ok("a").await;
    let billing = Web::start_ok("b").await;
    let instances = vec![site.instance("site"), billing.instance("billing")];
    let (internal, directory) = proxy(Settings::default(), instances).await;
    let public = Proxy::start_public("127.0.0.1:0", directory.clone()).await.unwrap();
    let address = public.address();
    assert_eq!(get(address, "www.example", "/").await.0, 503, "the routes are not known yet");
    set_routes(&directory, &[("www.example", "site")]);
    assert_eq!(get(address, "www.example", "/billing/").await, (200, "a".into()));
    for (host, path) in [
        ("billing", "/"),
        ("billing.service.synod", "/"),
        ("other", "/billing/"),
        ("www.example", "http://billing/"),
        ("other", "/"),
        ("other", "/metrics"),
        ("other", "/sd"),
        ("other", "/v1/catalog/services"),
    ] {
        let answer = get(address, host, path).await;
        assert_eq!(answer, (404, "synod proxy: Not Found\n".into()), "{host} {path}");
    }
    assert!(billing.seen().is_empty());
    assert_eq!(get(internal.address(), "other", "/billing/").await, (200, "b".into()));
}

#[tokio::test]
async fn errors_name_no_service_or_instance() {
    let broken = Web::start("hidden-instance", |_| Reply::Close).await;
    let timeouts = Timeouts { wait: Duration::from_millis(10), ..Timeouts::default() };
    let instances = vec![broken.instance("hidden-broken"), broken.exclusive("hidden-passive", 0)];
    let (internal, directory) =
        proxy(Settings { timeouts, ..Settings::default() }, instances).await;
    let public = Proxy::start_public("127.0.0.1:0", directory.clone()).await.unwrap();
    set_routes(
        &directory,
        &[("a", "hidden-broken"), ("b", "hidden-passive"), ("c", "hidden-gone")],
    );
    for (host, status) in [("a", 502), ("b", 503), ("c", 503), ("d", 404)] {
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let answer = wire(public.address(), &request).await;
        assert_eq!(split(&answer).0, status, "{answer}");
        assert!(!answer.contains("hidden") && !answer.contains("127.0.0.1"), "{answer}");
        assert!(wire(internal.address(), &request).await.contains("hidden"), "{host}");
    }
}

#[tokio::test]
async fn single_service_proxy_has_no_public_listener() {
    let directory = Catalog::new(Settings { service: Some("db".into()), ..Settings::default() });
    assert!(Proxy::start_public("127.0.0.1:0", directory).await.is_err());
}
