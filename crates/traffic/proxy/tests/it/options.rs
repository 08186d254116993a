//! The options of a route.

use crate::backends::{LONG, Reply, Web, get, message, proxy, set_routes, split, wire};
use crate::grpc::{Sent, connect};
use crate::tunnels;
use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::routes::check_changes;
use synod_client::Instance;
use synod_proxy::{Catalog, Prober, Proxy, RouteTarget, Settings, Timeouts, check_restrictions};
use synod_testkit::scaled;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

fn user(password: &str) -> String {
    format!("ann:{}", bcrypt::hash(password, 4).unwrap())
}

fn login(pair: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(pair))
}

fn every_option() -> Value {
    json!({ "timeout_ms": 600_000, "redirect_to": "web", "allow": ["127.0.0.0/8"], "basic_auth": [user("pw")], "rate_limit": "9/s", "compress": true, "error_page": "sorry" })
}

async fn start(settings: Settings, instance: Instance, options: Value) -> (Proxy, Arc<Catalog>) {
    let (_, catalog) = proxy(settings, vec![instance]).await;
    set_routes(&catalog, &[("web", "web", options.clone()), ("www.web", "web", options)]);
    (Proxy::start_public("127.0.0.1:0", catalog.clone()).await.unwrap(), catalog)
}

async fn ask(proxy: &Proxy, headers: &str) -> String {
    wire(
        proxy.address(),
        &format!("GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n{headers}\r\n"),
    )
    .await
}

async fn status(proxy: &Proxy, headers: &str) -> u16 {
    split(&ask(proxy, headers).await).0
}

#[tokio::test]
async fn late_response_and_pausing_events_pass_with_every_option() {
    const DEFAULT: Duration = Duration::from_millis(300);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut instance = Web::start_ok("a").await.instance("web");
    instance.record.address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        message(&mut stream, &mut String::new()).await.unwrap();
        for part in
            ["HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n", "data: 2\n\n"]
        {
            sleep(2 * DEFAULT).await;
            stream.write_all(part.as_bytes()).await.unwrap();
        }
    });
    let timeouts = Timeouts { first_byte: DEFAULT, idle: DEFAULT, ..Timeouts::default() };
    let (proxy, _) =
        start(Settings { timeouts, ..Settings::default() }, instance, every_option()).await;
    let answer = ask(&proxy, &login("ann:pw")).await;
    assert!(answer.contains("data: 1") && answer.contains("data: 2"), "{answer}");
}

#[tokio::test]
async fn websocket_passes_with_every_option_and_www_is_redirected() {
    let web = tunnels::websocket_backend().await;
    let (proxy, _) = start(Settings::default(), web.instance("web"), every_option()).await;
    let request = tunnels::UPGRADE_REQUEST.replace("Host:", &(login("ann:pw") + "Host:"));
    let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    tunnels::read_until(&mut stream, String::new(), "welcome;").await;
    let answer = wire(proxy.address(), "GET /a?b HTTP/1.0\r\nHost: www.web:81\r\n\r\n").await;
    assert!(
        split(&answer).0 == 308 && answer.contains("location: http://web:81/a?b\r\n"),
        "{answer}"
    );
}

#[tokio::test]
async fn short_timeout_ends_a_request_early() {
    let web = Web::start("a", |_| Reply::Silence).await;
    let (proxy, _) =
        start(Settings::default(), web.instance("web"), json!({ "timeout_ms": 20 })).await;
    assert_eq!(get(proxy.address(), "web", "/").await.0, 504);
}

#[tokio::test]
async fn only_the_current_password_reaches_the_service() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog) =
        start(Settings::default(), web.instance("web"), json!({ "basic_auth": [user("p:w")] }))
            .await;
    assert!(ask(&proxy, "").await.contains("www-authenticate: Basic"));
    for (pair, expected) in
        [("ann:p:w", 200), ("ann:p", 401), ("bob:p:w", 401), ("ann", 401), ("ann:p:w", 200)]
    {
        assert_eq!(status(&proxy, &login(pair)).await, expected, "{pair}");
    }
    set_routes(&catalog, &[("web", "web", json!({ "basic_auth": [user("new")] }))]);
    assert_eq!((status(&proxy, &login("ann:p:w")).await, web.seen().len()), (401, 2));
}

#[tokio::test]
async fn address_and_rate_are_those_of_the_client_behind_a_trusted_proxy() {
    let web = Web::start_ok("a").await;
    let options = json!({ "allow": ["10.0.0.0/8"], "rate_limit": "1/h" });
    let from = |client: &str| format!("X-Forwarded-For: {client}\r\n");
    let (untrusting, _) = start(Settings::default(), web.instance("web"), options.clone()).await;
    assert_eq!(status(&untrusting, &from("10.0.0.1")).await, 403);
    let settings =
        Settings { trusted_proxies: "127.0.0.1".parse().unwrap(), ..Settings::default() };
    let (proxy, catalog) = start(settings, web.instance("web"), options.clone()).await;
    for (client, expected) in
        [("10.0.0.1", 200), ("10.0.0.1", 429), ("10.0.0.2", 200), ("10.0.0.3, 192.0.2.1", 403)]
    {
        assert_eq!(status(&proxy, &from(client)).await, expected, "{client}");
        set_routes(&catalog, &[("web", "web", options.clone())]);
    }
    assert!(ask(&proxy, &from("10.0.0.1")).await.contains("retry-after: "));
}

#[tokio::test]
async fn probe_reaches_a_restricted_service_which_learns_no_way_in() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog) = start(Settings::default(), web.instance("web"), every_option()).await;
    let (report, mut reports) = watch::channel(synod_diagnose::ProbeReport::default());
    let prober = Prober::new(catalog, proxy.address(), None).unwrap();
    tokio::spawn(async move { prober.run(&report).await });
    timeout(scaled(LONG), reports.wait_for(|report| report.is_ready)).await.unwrap().unwrap();
    let copy = web.seen()[0].replace("HTTP/1.1", "HTTP/1.0");
    assert_eq!(split(&wire(proxy.address(), &copy).await).0, 401);
}

#[tokio::test]
async fn pages_are_served_with_and_without_an_instance() {
    let web = Web::start("a", |_| Reply::Silence).await;
    let (proxy, catalog) = start(Settings::default(), web.instance("web"), json!({})).await;
    let closed = json!({ "maintenance_s": 7, "maintenance_page": "soon" });
    for (service, options, status, part) in [
        ("web", json!({ "timeout_ms": 20, "error_page": "sorry" }), 504, "sorry"),
        ("gone", json!({ "error_page": "sorry" }), 503, "sorry"),
        ("web", json!({ "allow": ["10.0.0.1"], "error_page": "sorry" }), 403, "text/plain"),
        ("web", closed.clone(), 503, "retry-after: 7"),
        ("gone", closed, 503, "soon"),
    ] {
        set_routes(&catalog, &[("web", service, options)]);
        let answer = ask(&proxy, "").await;
        assert!(split(&answer).0 == status && answer.contains(part), "{answer}");
    }
}

#[test]
fn redirect_may_lead_anywhere_but_back() {
    let to = |host: &str| target("web", json!({ "redirect_to": host }));
    for (host, is_accepted) in
        [("A.test", true), ("x.b.test", true), ("other.test", true), ("www.a.test", false)]
    {
        let routes =
            [("www.a.test".into(), to("a.test")), ("*.b.test".into(), target("web", json!({})))];
        let changes = [("a.test".into(), Some(to(host)))].into();
        assert_eq!(check_changes(routes.into(), &changes).is_ok(), is_accepted, "{host}");
    }
}

fn target(service: &str, options: Value) -> RouteTarget {
    serde_json::from_value(json!({ "service": service, "options": options })).unwrap()
}

#[test]
fn invalid_options_are_refused_without_quoting_a_password() {
    for (route, options) in [
        ("a", json!({ "timeout_ms": 0 })),
        ("a", json!({ "allow": ["10.0.0.0/33"] })),
        ("a", json!({ "allow": [""] })),
        ("a", json!({ "basic_auth": ["ann:hush"] })),
        ("a", json!({ "basic_auth": [user("pw").replace("$04$", "$31$")] })),
        ("a", json!({ "rate_limit": "0/s" })),
        ("a", json!({ "redirect_to": "b\r\nx: y" })),
        ("tls:a", json!({ "passthrough": true, "basic_auth": [user("pw")] })),
        ("tcp:25", json!({})),
        ("a", json!({ "basic_auth_paths": ["/admin"] })),
        ("a", json!({ "basic_auth": [user("pw")], "basic_auth_paths": ["/admin/*"] })),
        ("a", json!({ "basic_auth": [user("pw")], "basic_auth_paths": ["/a/../admin"] })),
        ("a", json!({ "basic_auth": [user("pw")], "basic_auth_paths": ["admin"] })),
        ("a", json!({ "maintenance_allow": ["office"] })),
        ("a", json!({ "max_body": 0 })),
        ("a", json!({ "response_headers": { "x-a": "b\r\nx: y" } })),
        ("a", json!({ "response_headers": { "x a": "b" } })),
        ("a", json!({ "response_headers": { "content-length": "1" } })),
        ("a", json!({ "response_headers": { "Content-Length": "1" } })),
        ("tls:a", json!({ "passthrough": true, "max_body": 1 })),
    ] {
        assert!(!target("web", options).validate(route).unwrap_err().contains("hush"));
    }
}

#[test]
fn overlapping_route_to_the_same_service_cannot_be_more_open() {
    let restricted = || json!({ "allow": ["10.0.0.1"] });
    for (route, other, is_accepted) in [
        ("a", target("web", json!({})), false),
        ("a/open", target("web", json!({})), false),
        ("tls:b", target("web", json!({ "passthrough": true })), false),
        ("*", target("web", json!({})), false),
        ("a", target("web", restricted()), true),
        ("a", target("blog", json!({})), true),
        ("b", target("web", json!({})), true),
    ] {
        let routes = [("a/admin".into(), target("web", restricted())), (route.into(), other)];
        assert_eq!(check_restrictions(&routes.into(), "web").is_ok(), is_accepted, "{route}");
    }
}

#[tokio::test]
async fn sticky_route_keeps_each_client_with_its_first_instance() {
    let mut webs = Vec::new();
    for name in ["a", "b", "c"] {
        webs.push(Web::start_ok(name).await);
    }
    let instances = webs.iter().map(|web| web.instance("web")).collect();
    let (balancer, catalog) = proxy(Settings::default(), instances).await;
    set_routes(&catalog, &[("web", "web", json!({ "sticky": "cookie" }))]);

    let mut used = std::collections::BTreeSet::new();
    for _ in 0..20 {
        let first = ask(&balancer, "").await;
        let (_, rest) = first.split_once("set-cookie: ").expect("a new client gets a cookie");
        let cookie = format!("Cookie: {}\r\n", rest.split(';').next().unwrap());

        for _ in 0..3 {
            let again = ask(&balancer, &cookie).await;
            assert_eq!(split(&again).1, split(&first).1);
            assert!(!again.contains("set-cookie"), "{again}");
        }
        used.insert(split(&first).1.to_owned());
    }
    assert!(used.len() > 1, "{used:?}");

    // All these clients have one address.
    set_routes(&catalog, &[("web", "web", json!({ "policy": "hash" }))]);
    let first = ask(&balancer, "").await;
    for _ in 0..5 {
        assert_eq!(split(&ask(&balancer, "").await).1, split(&first).1);
    }
}

#[tokio::test]
async fn password_guards_only_its_paths_however_they_are_reached() {
    let web = Web::start_ok("a").await;
    let options = json!({ "basic_auth": [user("pw")], "basic_auth_paths": ["/admin"] });
    let (proxy, catalog) = start(Settings::default(), web.instance("web"), options.clone()).await;
    let spellings = ["/admin?a", "//admin", "/./admin", "/%2fadmin", "/Admin", "/x/..;/admin"];

    for path in spellings.into_iter().chain(["http://web/admin"]) {
        assert_eq!(get(proxy.address(), "web", path).await.0, 401, "{path}");
    }
    assert_eq!(status(&proxy, "X-Original-URL: /admin\r\n").await, 401);
    assert!(web.seen().is_empty());

    assert_eq!(get(proxy.address(), "web", "/shop?next=/admin").await.0, 200);
    let request = format!("GET /admin HTTP/1.0\r\nHost: web\r\n{}\r\n", login("ann:pw"));
    assert_eq!(split(&wire(proxy.address(), &request).await).0, 200);

    let stripping = json!({ "service": "web", "strip": true, "options": options }).to_string();
    catalog.set_routes([(&b"synod/route/web/app"[..], stripping.as_bytes())].into_iter());
    for (path, expected) in [("/app/admin", 401), ("//%61pp%2Fadmin", 401), ("/app/shop", 200)] {
        assert_eq!(get(proxy.address(), "web", path).await.0, expected, "{path}");
    }
}

#[test]
fn overlapping_route_must_protect_the_same_paths() {
    let users = [user("pw")];
    let at = |path: &str| target("web", json!({ "basic_auth": users, "basic_auth_paths": [path] }));

    for (path, is_accepted) in [("/admin", true), ("/other", false)] {
        let routes = [("a".into(), at("/admin")), ("a/x".into(), at(path))];
        assert_eq!(check_restrictions(&routes.into(), "web").is_ok(), is_accepted);
    }
}

#[tokio::test]
async fn large_body_is_refused_and_never_arrives_whole() {
    let web = Web::start_ok("a").await;
    let (proxy, _) =
        start(Settings::default(), web.instance("web"), json!({ "max_body": 4 })).await;
    let post = async |framing: &str| {
        let request = format!("POST / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n{framing}");
        split(&wire(proxy.address(), &request).await).0
    };
    let chunks =
        |last: &str| format!("Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n{last}\r\n0\r\n\r\n");

    assert_eq!(post("Content-Length: 5\r\n\r\nabcde").await, 413);
    assert_eq!(post(&chunks("2\r\nde")).await, 413);
    assert!(web.seen().is_empty(), "{:?}", web.seen());

    assert_eq!(post("Content-Length: 4\r\n\r\nabcd").await, 200);
    assert_eq!(post(&chunks("1\r\nd")).await, 200);
}

#[tokio::test]
async fn headers_replace_those_of_the_instance_and_a_refusal_is_not_cached() {
    let answer = "HTTP/1.1 200 OK\r\nServer: old\r\nX-A: 1\r\nX-A: 2\r\nContent-Length: 0\r\n\r\n";
    let web = Web::start("a", move |_| Reply::Raw(answer.into())).await;
    let (proxy, catalog) = start(Settings::default(), web.instance("web"), json!({})).await;
    let headers = json!({ "server": "", "x-a": "3", "cache-control": "max-age=60" });

    for (service, mut options, status) in [
        ("web", json!({}), 200),
        ("web", json!({ "allow": ["10.0.0.1"] }), 403),
        ("web", json!({ "maintenance_s": 1 }), 503),
        ("gone", json!({}), 503),
    ] {
        options["response_headers"] = headers.clone();
        set_routes(&catalog, &[("web", service, options)]);
        let answer = ask(&proxy, "").await;

        assert_eq!(split(&answer).0, status);
        assert!(answer.contains("x-a: 3\r\n") && !answer.contains("server:"), "{answer}");
        assert_eq!(answer.matches("x-a:").count(), 1);
        assert_eq!(answer.contains("max-age"), status == 200, "{answer}");
    }
}

#[tokio::test]
async fn staff_passes_maintenance_but_no_other_restriction() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog) = start(Settings::default(), web.instance("web"), json!({})).await;

    for (staff, users, status, part) in [
        ("127.0.0.0/8", vec![], 200, "cache-control: private, no-store"),
        ("127.0.0.0/8", vec![user("pw")], 401, "www-authenticate"),
        ("10.0.0.1", vec![], 503, "down for maintenance"),
    ] {
        let options = json!({ "maintenance_s": 7, "maintenance_allow": [staff], "basic_auth": users, "error_page": "sorry" });
        set_routes(&catalog, &[("web", "web", options)]);

        let answer = ask(&proxy, "X-Forwarded-For: 10.0.0.1\r\n").await;
        assert!(split(&answer).0 == status && answer.contains(part), "{answer}");
    }
}

#[tokio::test]
async fn own_answer_to_head_has_no_body_over_http2() {
    let web = Web::start_ok("a").await;
    let (proxy, _) = start(Settings::default(), web.instance("web"), every_option()).await;
    let stream = TokioIo::new(TcpStream::connect(proxy.address()).await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);

    for (url, status) in [("http://web/", 401), ("http://www.web/", 308), ("http://other/", 404)] {
        let request = http::Request::head(url).body(Empty::<bytes::Bytes>::new()).unwrap();
        let response = sender.send_request(request).await.unwrap();

        assert_eq!(response.status(), status);
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "");
    }
}

/// curl 7.88 discards a complete response if the stream is reset during its upload.
#[tokio::test]
async fn own_answer_does_not_reset_an_upload_over_http2() {
    let web = Web::start_ok("a").await;
    let options = json!({ "max_body": 4 });
    let (proxy, _) = start(Settings::default(), web.instance("web"), options).await;
    let mut sender = connect(proxy.address()).await;
    let chunk = bytes::Bytes::from(vec![b'x'; 64 << 10]);
    let chunks = 16;

    for (url, kind, status) in [
        ("http://web/", "text/plain", 413),
        ("http://other/", "text/plain", 404),
        ("http://other/", "application/grpc-web", 200),
    ] {
        let (upload, body) = mpsc::channel(1);
        let request = http::Request::post(url)
            .header("content-type", kind)
            .header("content-length", chunks * chunk.len());
        let response = sender.send_request(request.body(Sent(body)).unwrap()).await.unwrap();
        assert_eq!(response.status(), status);
        response.into_body().collect().await.unwrap();

        // This exceeds the stream's window, so the proxy has to read it.
        for _ in 0..chunks {
            upload.send(chunk.clone()).await.expect("the stream is open");
        }
    }
}
