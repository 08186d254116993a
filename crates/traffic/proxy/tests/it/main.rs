//! The proxy with real sockets, in one process.

mod access_log;
mod backends;
mod connection_loss;
mod discovery;
mod failover;
mod framing;
mod front_proxy;
mod grpc;
mod limits;
mod observability;
mod options;
mod passthrough;
mod public;
mod relays;
mod restarts;
mod trusted_proxies;
mod tunnels;

use backends::{Reply, Web, get, proxy, split, wire};
use std::sync::atomic::Ordering::SeqCst;
use synod_proxy::{HashBy, Settings, route_key};
use synod_proxy_balance::{BalancerOptions, Policy};

#[tokio::test]
async fn routes_by_host_or_path_and_rotates_instances() {
    let a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let other = Web::start_ok("other").await;
    let instances = vec![a.instance("web"), b.instance("web"), other.instance("shop")];
    let (proxy, _directory) = proxy(Settings::default(), instances).await;
    let address = proxy.address();
    let mut bodies = Vec::new();
    for (host, path) in
        [("web", "/x"), ("web.service.synod", "/x"), ("localhost:1", "/web/x"), ("x", "/web/x")]
    {
        bodies.push(get(address, host, path).await);
    }
    let expected = ["a", "b", "a", "b"].map(|name| (200, name.to_owned()));
    assert_eq!(bodies, expected);
    assert_eq!(get(address, "localhost", "/shop").await, (200, "other".into()));
    for request in a.seen().iter().chain(&b.seen()) {
        assert!(request.starts_with("GET /x HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("x-forwarded-for: 127.0.0.1\r\n"), "{request}");
    }
    assert!(other.seen()[0].contains("x-forwarded-prefix: /shop\r\n"), "{:?}", other.seen());
    // The connection to the instance is reused.
    assert_eq!(a.connections.load(SeqCst), 1);
}

#[tokio::test]
async fn single_service_listener_accepts_any_host_and_path() {
    let a = Web::start_ok("a").await;
    let settings = Settings { service: Some("web".into()), ..Settings::default() };
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    assert_eq!(get(proxy.address(), "any.example", "/web/x").await.0, 200);
    assert!(a.seen()[0].starts_with("GET /web/x HTTP/1.1\r\n"));
    // In an absolute-form request, the request line names the host.
    let request = "GET http://any.example/y?z HTTP/1.1\r\nHost: other\r\nConnection: close\r\n\r\n";
    assert_eq!(split(&wire(proxy.address(), request).await).0, 200);
    assert!(a.seen()[1].starts_with("GET /y?z HTTP/1.1\r\n"));
    assert!(a.seen()[1].contains("\r\nhost: any.example\r\n"), "{:?}", a.seen());
}

#[tokio::test]
async fn explicit_route_takes_precedence_over_service_names() {
    let web = Web::start_ok("web").await;
    let shop = Web::start_ok("shop").await;
    let instances = vec![web.instance("web"), shop.instance("shop")];
    let (proxy, directory) = proxy(Settings::default(), instances).await;
    let address = proxy.address();
    let set = |place: &str, goal: &str| (route_key(place).unwrap(), goal.to_owned());
    let routes = [
        set("x.example/web/api", r#"{"service": "shop", "strip": true}"#),
        set("gone.example", r#"{"service": "gone"}"#),
    ];
    directory.set_routes(routes.iter().map(|(key, goal)| (key.as_bytes(), goal.as_bytes())));
    assert_eq!(get(address, "X.example:80", "/web/api/y?z").await, (200, "shop".into()));
    assert!(shop.seen()[0].starts_with("GET /y?z HTTP/1.1\r\n"), "{:?}", shop.seen());
    assert_eq!(get(address, "x.example", "/web/other").await, (200, "web".into()));
    let (status, body_text) = get(address, "gone.example", "/web/").await;
    assert!(status == 503 && body_text.contains("gone"), "{status} {body_text}");
    directory.set_routes(std::iter::empty());
    assert_eq!(get(address, "x.example", "/web/api").await, (200, "web".into()));
}

#[tokio::test]
async fn proxy_protocol_sets_the_forwarded_client_address() {
    let a = Web::start_ok("a").await;
    let settings = Settings { proxy_protocol: true, ..Settings::default() };
    let (proxy, _directory) = proxy(settings, vec![a.instance("web")]).await;
    let request = "GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n";
    let proxied_request = format!("PROXY TCP4 10.0.0.1 10.0.0.2 80 81\r\n{request}");
    assert_eq!(split(&wire(proxy.address(), &proxied_request).await).0, 200);
    assert!(a.seen()[0].contains("x-forwarded-for: 10.0.0.1\r\n"), "{:?}", a.seen());
    assert_eq!(wire(proxy.address(), request).await, "");
}

#[tokio::test]
async fn hash_key_sticks_to_one_instance() {
    let names = ["a", "b", "c", "d"];
    let mut webs = Vec::new();
    for name in names {
        webs.push(Web::start_ok(name).await);
    }
    let settings = Settings {
        balance: BalancerOptions { policy: Policy::Hash, ..BalancerOptions::default() },
        hash_by: HashBy::Cookie("user".into()),
        ..Settings::default()
    };
    let instances = webs.iter().map(|w| w.instance("web")).collect();
    let (proxy, _directory) = proxy(settings, instances).await;
    let mut used = std::collections::BTreeSet::new();
    for user in 0..12 {
        let request = format!(
            "GET / HTTP/1.1\r\nHost: web\r\nCookie: x=1; user={user}\r\nConnection: close\r\n\r\n"
        );
        let first = wire(proxy.address(), &request).await;
        let first = split(&first).1;
        for _ in 0..3 {
            assert_eq!(split(&wire(proxy.address(), &request).await).1, first);
        }
        used.insert(first);
    }
    assert!(used.len() > 1, "{used:?}");
}

#[tokio::test]
async fn response_headers_are_forwarded_except_hop_by_hop() {
    let answer = "HTTP/1.1 203 Fine\r\nConnection: close, x-own\r\nX-Own: 1\r\nKeep-Alive: 5\r\n\
                  Set-Cookie: a=1\r\nSet-Cookie: b=2\r\nContent-Length: 2\r\n\r\nok";
    let a = Web::start("a", move |_| Reply::RawThenClose(answer.into())).await;
    let (proxy, _directory) = proxy(Settings::default(), vec![a.instance("web")]).await;
    // The client connection stays open until the second request closes it.
    let pipelined = "GET / HTTP/1.1\r\nHost: web\r\n\r\n\
               GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n";
    let answers = wire(proxy.address(), pipelined).await;
    assert_eq!(answers.matches("HTTP/1.1 203").count(), 2, "{answers}");
    assert_eq!(answers.matches("set-cookie: ").count(), 4, "{answers}");
    assert!(!answers.contains("x-own") && !answers.contains("keep-alive"), "{answers}");
}

#[tokio::test]
async fn traffic_follows_weights_and_zero_gets_none() {
    let a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let c = Web::start_ok("c").await;
    let weighing = |web: &Web, weight| {
        let mut instance = web.instance("web");
        instance.record.weight = weight;
        instance
    };
    let balance = BalancerOptions { policy: Policy::RoundRobin, ..BalancerOptions::default() };
    let settings = Settings { balance, ..Settings::default() };
    let instances = vec![weighing(&a, Some(3)), weighing(&b, None), weighing(&c, Some(0))];
    let (proxy, _directory) = proxy(settings, instances).await;
    for _ in 0..8 {
        assert_eq!(get(proxy.address(), "web", "/").await.0, 200);
    }
    assert_eq!([a, b, c].map(|web| web.seen().len()), [6, 2, 0]);
}
