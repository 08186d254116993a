//! The proxy behind another load balancer.

use crate::backends::{Web, proxy, split, wire};
use std::collections::BTreeSet;
use std::time::Duration;
use synod_proxy::{Settings, Timeouts};
use synod_proxy_balance::{BalancerOptions, Policy};

const REQUEST: &str = "GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\
    X-Forwarded-For: 198.51.100.6, 192.0.2.1\r\nX-Forwarded-For: 10.0.0.2\r\n\
    X-Forwarded-Proto: https\r\nX-Forwarded-Host: shop.example\r\nX-Forwarded-Prefix: /x\r\n\
    X-Real-IP: 198.51.100.6\r\nForwarded: for=192.0.2.1\r\n\r\n";

fn trusting(networks: &str, proxy_protocol: bool) -> Settings {
    Settings { trusted_proxies: networks.parse().unwrap(), proxy_protocol, ..Settings::default() }
}

/// Sends `header` and [`REQUEST`], and returns the forwarding headers that the instance sees.
async fn forwarded(settings: Settings, header: &str) -> Vec<String> {
    let web = Web::start_ok("a").await;
    let (proxy, _catalog) = proxy(settings, vec![web.instance("web")]).await;
    assert_eq!(split(&wire(proxy.address(), &format!("{header}{REQUEST}")).await).0, 200);
    let mut lines: Vec<String> = web.seen()[0].lines().map(str::to_owned).collect();
    lines.retain(|line| line.contains("forwarded") || line.contains("real-ip"));
    lines.sort();
    lines
}

fn replaced(client: &str) -> [String; 4] {
    [
        ("forwarded-for", client),
        ("forwarded-host", "web"),
        ("forwarded-proto", "http"),
        ("real-ip", client),
    ]
    .map(|(name, value)| format!("x-{name}: {value}"))
}

#[tokio::test]
async fn only_a_trusted_peer_keeps_its_headers() {
    let kept = [
        "forwarded: for=192.0.2.1, for=127.0.0.1;proto=http",
        "x-forwarded-for: 198.51.100.6, 192.0.2.1, 10.0.0.2, 127.0.0.1",
        "x-forwarded-host: shop.example",
        "x-forwarded-proto: https",
        "x-real-ip: 192.0.2.1",
    ];
    assert_eq!(forwarded(trusting("127.0.0.1,10.0.0.0/8", false), "").await, kept);
    assert_eq!(forwarded(trusting("10.0.0.0/8", false), "").await, replaced("127.0.0.1"));
}

#[tokio::test]
async fn headers_behind_the_proxy_protocol_are_those_of_the_named_client() {
    let settings = || trusting("127.0.0.1,10.0.0.0/8", true);
    let header = |client: &str| format!("PROXY TCP4 {client} 127.0.0.1 4711 80\r\n");
    assert_eq!(forwarded(settings(), &header("203.0.113.9")).await, replaced("203.0.113.9"));
    let chained = forwarded(settings(), &header("10.0.0.3")).await;
    assert!(chained.contains(&"x-real-ip: 192.0.2.1".into()), "{chained:?}");
    for nobody in ["PROXY UNKNOWN\r\n", "\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"] {
        assert_eq!(forwarded(settings(), nobody).await, replaced("127.0.0.1"));
    }
}

#[tokio::test]
async fn proxy_protocol_is_required_from_trusted_peers_and_refused_from_others() {
    assert_eq!(forwarded(trusting("10.0.0.0/8", true), "").await, replaced("127.0.0.1"));
    let web = Web::start_ok("a").await;
    let (wary, _catalog) = proxy(trusting("10.0.0.0/8", true), vec![web.instance("web")]).await;
    let with_header = format!("PROXY TCP4 10.0.0.1 10.0.0.2 80 81\r\n{REQUEST}");
    assert_eq!(split(&wire(wary.address(), &with_header).await).0, 400);

    // Only the header's own timeout can close the connection before the test gives up.
    let head = Duration::from_millis(100);
    let idle = Duration::from_secs(3_600);
    let timeouts = Timeouts { head, idle, ..Timeouts::default() };
    let settings = Settings { timeouts, ..trusting("127.0.0.0/8", true) };
    let (strict, _catalog) = proxy(settings, vec![web.instance("web")]).await;
    for bytes in [REQUEST, "PROXY TCP4 10.0.0.1", ""] {
        assert_eq!(wire(strict.address(), bytes).await, "");
    }
    assert!(web.seen().is_empty());
}

#[tokio::test]
async fn hash_policy_follows_the_client_behind_a_trusted_proxy() {
    let webs = [Web::start_ok("a").await, Web::start_ok("b").await, Web::start_ok("c").await];
    let balance = BalancerOptions { policy: Policy::Hash, ..BalancerOptions::default() };
    let settings = Settings { balance, ..trusting("127.0.0.1", false) };
    let (proxy, _catalog) =
        proxy(settings, webs.iter().map(|web| web.instance("web")).collect()).await;
    let instance_for = async |hops: String| {
        let head = "GET / HTTP/1.1\r\nHost: web\r\nConnection: close";
        split(&wire(proxy.address(), &format!("{head}\r\nX-Forwarded-For: {hops}\r\n\r\n")).await).1
    };
    let mut used = BTreeSet::new();
    for client in 1..=24 {
        let instance = instance_for(format!("192.0.2.{client}")).await;
        assert_eq!(instance_for(format!("198.51.100.6, 192.0.2.{client}")).await, instance);
        used.insert(instance);
    }
    assert!(used.len() > 1, "{used:?}");
}
