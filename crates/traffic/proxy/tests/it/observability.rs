//! The proxy's metrics, status page and request traces.

use crate::backends::{Web, get, proxy, wire};
use synod_proxy::{AdminServer, Catalog, Proxy, Settings};

#[tokio::test]
async fn metrics_use_haproxy_names() {
    let a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let mut unhealthy = b.instance("we\"b");
    (unhealthy.record.active, unhealthy.record.healthy) = (false, Some(false));
    let (proxy, directory) = proxy(Settings::default(), vec![a.instance("we\"b"), unhealthy]).await;
    for _ in 0..3 {
        assert_eq!(get(proxy.address(), "x", "/we\"b").await.0, 200);
    }
    wire(proxy.address(), "GET / HTTP/1.1\r\n\r\n").await;
    wire(proxy.address(), "GET / HTTP\r\n\r\n").await;
    let pages = AdminServer::start("127.0.0.1:0", directory).await.unwrap();
    let (_, text) = get(pages.address(), "x", "/metrics").await;
    for line in [
        r#"haproxy_frontend_http_requests_total{proxy="synod"} 4"#,
        r#"haproxy_frontend_request_errors_total{proxy="synod"} 2"#,
        r#"haproxy_backend_status{proxy="we\"b",state="UP"} 1"#,
        r#"haproxy_backend_active_servers{proxy="we\"b"} 1"#,
        r#"haproxy_backend_http_responses_total{proxy="we\"b",code="2xx"} 3"#,
        r#"haproxy_server_status{proxy="we\"b",server="a",state="UP"} 1"#,
        r#"haproxy_server_status{proxy="we\"b",server="b",state="UP"} 0"#,
        r#"haproxy_server_status{proxy="we\"b",server="b",state="DOWN"} 1"#,
        r#"haproxy_server_http_responses_total{proxy="we\"b",server="a",code="2xx"} 3"#,
        r#"synod_proxy_request_seconds_count{proxy="we\"b"} 3"#,
        "synod_proxy_table_age_seconds 0",
    ] {
        assert!(text.lines().any(|l| l == line), "no {line}:\n{text}");
    }
    assert_eq!(get(pages.address(), "x", "/other").await.0, 404);
}

#[tokio::test]
async fn registry_outage_keeps_the_table_and_reports_its_age() {
    let a = Web::start_ok("a").await;
    let directory = Catalog::new(Settings::default());
    let proxy = Proxy::start("127.0.0.1:0", directory.clone()).await.unwrap();
    let pages = AdminServer::start("127.0.0.1:0", directory.clone()).await.unwrap();
    directory.mark_unreachable("nobody there".into());
    let (status, body_text) = get(proxy.address(), "web", "/").await;
    assert!(status == 503 && body_text.contains("not loaded yet: nobody there"), "{body_text}");
    directory.set(vec![a.instance("web")]);
    assert!(get(pages.address(), "x", "/").await.1.contains("is up to date"));
    directory.mark_unreachable("no quorum".into());
    assert_eq!(get(proxy.address(), "web", "/").await, (200, "a".into()));
    let (_, text) = get(pages.address(), "x", "/").await;
    assert!(text.contains("is 0 s old: no quorum") && text.contains("gets requests"), "{text}");
    let (_, text) = get(pages.address(), "x", "/metrics").await;
    let age = text.lines().find_map(|l| l.strip_prefix("synod_proxy_table_age_seconds "));
    assert!(age.is_some_and(|age| age.parse::<f64>().is_ok_and(|age| age > 0.0)), "{text}");
}

#[tokio::test]
async fn request_trace_is_available_by_id() {
    let mut a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let (proxy, directory) =
        proxy(Settings::default(), vec![a.instance("web"), b.instance("web")]).await;
    a.kill().await;
    let request = "GET /x HTTP/1.1\r\nHost: web\r\nX-Request-Id: mine\r\nConnection: close\r\n\r\n";
    // One of the first two requests is routed to the dead instance.
    let answers = [wire(proxy.address(), request).await, wire(proxy.address(), request).await];
    assert!(
        answers.iter().all(|answer| answer.contains("\r\nx-request-id: mine\r\n")),
        "{answers:?}"
    );
    assert!(b.seen().iter().all(|head| head.contains("\r\nx-request-id: mine\r\n")));
    let pages = AdminServer::start("127.0.0.1:0", directory).await.unwrap();
    let reply = async |id: &str| get(pages.address(), "x", &format!("/requests/{id}")).await;
    let (status, text) = reply("mine").await;
    assert!(status == 200 && text.contains("by its host"), "{text}");
    assert_eq!(reply("another").await.0, 404);
    // A client that sent no ID gets one from the proxy.
    let answer =
        wire(proxy.address(), "GET /x HTTP/1.1\r\nHost: none\r\nConnection: close\r\n\r\n").await;
    let id = answer.split("x-request-id: ").nth(1).and_then(|rest| rest.split("\r\n").next());
    let (_, text) = reply(id.unwrap()).await;
    assert!(text.contains(r#""status":503"#) && text.contains("no service"), "{text}");
}
