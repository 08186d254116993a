//! The responses that clients get when instances die, hang or refuse connections.

use crate::backends::{LONG, Reply, Web, get, message, proxy, split, wire};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use synod_proxy::{AdminServer, Settings, Timeouts};
use synod_proxy_balance::{BalancerOptions, Policy};
use synod_testkit::scaled;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

fn quick() -> Settings {
    let wait = Duration::from_millis(50);
    Settings { timeouts: Timeouts { wait, ..Timeouts::default() }, ..Settings::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_an_instance_under_load_fails_no_requests() {
    let mut a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let (proxy, _directory) = proxy(quick(), vec![a.instance("web"), b.instance("web")]).await;
    let at = proxy.address();
    let done = Arc::new(AtomicUsize::new(0));
    let clients: Vec<_> = (0..16)
        .map(|_| {
            let done = done.clone();
            tokio::spawn(async move {
                let mut stream = TcpStream::connect(at).await.unwrap();
                let mut buffer = String::new();
                let mut of_a = 0;
                for _ in 0..100 {
                    let request = b"GET / HTTP/1.1\r\nHost: web\r\n\r\n";
                    stream.write_all(request).await.unwrap();
                    let answer = message(&mut stream, &mut buffer).await.unwrap();
                    let (status, body) = split(&answer);
                    assert_eq!(status, 200, "{answer}");
                    of_a += usize::from(body == "a");
                    done.fetch_add(1, SeqCst);
                }
                of_a
            })
        })
        .collect();
    while done.load(SeqCst) < 400 {
        tokio::task::yield_now().await;
    }
    a.kill().await;
    let mut of_a = 0;
    for client in clients {
        of_a += client.await.expect("no failed request");
    }
    assert!((100..1_000).contains(&of_a), "both had their share before: {of_a}");
}

#[tokio::test]
async fn delivered_post_is_not_retried() {
    let a = Web::start("a", |_| Reply::Close).await;
    let b = Web::start_ok("b").await;
    let (proxy, _directory) = proxy(quick(), vec![a.instance("web"), b.instance("web")]).await;
    let post = "POST / HTTP/1.1\r\nHost: web\r\nConnection: close\r\nContent-Length: 2\r\n\r\nhi";
    let (status, body_text) = split(&wire(proxy.address(), post).await);
    assert!(status == 502 && body_text.contains("a (127.0.0.1:"), "{status} {body_text}");
    assert!(a.seen().len() == 1 && b.seen().is_empty());
    // A GET is idempotent, so it is retried.
    for _ in 0..4 {
        assert_eq!(get(proxy.address(), "web", "/").await, (200, "b".into()));
    }
}

#[tokio::test]
async fn unsent_request_is_retried_with_its_body() {
    let mut a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let instances = vec![a.instance("web"), b.instance("web")];
    a.kill().await;
    let (proxy, _directory) = proxy(quick(), instances).await;
    for _ in 0..8 {
        let post =
            "POST / HTTP/1.1\r\nHost: web\r\nConnection: close\r\nContent-Length: 2\r\n\r\nhi";
        assert_eq!(split(&wire(proxy.address(), post).await), (200, "b".into()));
    }
    assert!(b.seen().iter().all(|r| r.ends_with("\r\n\r\nhi")), "{:?}", b.seen());
}

#[tokio::test]
async fn stale_pooled_connection_does_not_fail_requests() {
    // The instance closes after each response, without `Connection: close`.
    let answer = "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na";
    let a = Web::start("a", move |_| Reply::RawThenClose(answer.into())).await;
    let (proxy, _directory) = proxy(quick(), vec![a.exclusive("web", 7)]).await;
    for _ in 0..20 {
        assert_eq!(get(proxy.address(), "web", "/").await, (200, "a".into()));
    }
}

#[tokio::test]
async fn active_passive_requests_queue_until_failover() {
    let mut a = Web::start_ok("a").await;
    let b = Web::start_ok("b").await;
    let timeouts = Timeouts { wait: LONG, ..Timeouts::default() };
    let settings = Settings { timeouts, ..Settings::default() };
    let (proxy, directory) =
        proxy(settings, vec![a.exclusive("web", 7), b.exclusive("web", 0)]).await;
    let address = proxy.address();
    for _ in 0..4 {
        assert_eq!(get(address, "web", "/").await.1, "a");
    }
    a.kill().await;
    let waiting = tokio::spawn(async move { get(address, "web", "/").await });
    let page = || async {
        let pages = synod_proxy::AdminServer::start("127.0.0.1:0", directory.clone()).await;
        get(pages.unwrap().address(), "x", "/metrics").await.1
    };
    while !page().await.contains("haproxy_backend_current_queue{proxy=\"web\"} 1\n") {}
    assert!(b.seen().is_empty(), "it is passive");
    directory.set(vec![b.exclusive("web", 9)]);
    assert_eq!(waiting.await.unwrap(), (200, "b".into()));
}

#[tokio::test]
async fn error_responses_explain_the_cause() {
    let mut a = Web::start_ok("a").await;
    let mut failing = a.instance("sick");
    (failing.record.active, failing.record.healthy) = (false, Some(false));
    failing.record.why = "no\ndisk".into();
    let (proxy, directory) = proxy(quick(), vec![a.instance("web"), failing]).await;
    let fetch = |host: &'static str, path: &'static str| get(proxy.address(), host, path);
    for (host, path, wanted) in [
        ("x", "/", "specifies no service; registered services: sick, web."),
        ("x", "/nope/", "no service \"nope\" is registered; registered services: sick, web."),
        ("gone.service.synod", "/web", "no service \"gone\" is registered"),
        (
            "sick",
            "/",
            "no instance of service \"sick\" became available within 50ms: a: health checks are failing: \
             no disk",
        ),
    ] {
        let (status, body_text) = fetch(host, path).await;
        assert!(status == 503 && body_text.contains(wanted), "{status} {body_text}");
    }
    a.kill().await;
    let (status, body_text) = fetch("web", "/").await;
    assert!(
        status == 502 && body_text.contains("cannot connect to a (127.0.0.1:"),
        "{status} {body_text}"
    );
    directory.set(Vec::new());
    assert!(fetch("web", "/").await.1.contains("`synod service register`"));
}

/// Clients usually time out before the proxy does.
#[tokio::test]
async fn hanging_instance_is_ejected_when_clients_time_out() {
    let a = Web::start("a", |_| Reply::Silence).await;
    let b = Web::start_ok("b").await;
    let balance = BalancerOptions { policy: Policy::RoundRobin, ..BalancerOptions::default() };
    let settings = Settings { balance, ..quick() };
    let (proxy, directory) = proxy(settings, vec![a.instance("web"), b.instance("web")]).await;
    let address = proxy.address();
    let send = async move |id: usize| {
        let request = format!(
            "GET / HTTP/1.1\r\nHost: web\r\nX-Request-Id: r{id}\r\nConnection: close\r\n\r\n"
        );
        tokio::time::timeout(Duration::from_millis(1_200), wire(address, &request)).await.is_ok()
    };
    let mut asking = JoinSet::new();
    (0..16).for_each(|id| drop(asking.spawn(async move { (id, send(id).await) })));
    let responses = asking.join_all().await;
    let lost = responses.iter().find(|(_, answered)| !answered);
    let (lost, _) = lost.expect("a request reached the hung instance");
    // The proxy notices the disconnects a moment later.
    let pages = AdminServer::start("127.0.0.1:0", directory).await.unwrap();
    let ejection = async {
        while !get(pages.address(), "x", "/").await.1.contains("ejected for ") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(scaled(Duration::from_secs(10)), ejection).await.expect("no timeout");
    for id in 100..110 {
        assert!(send(id).await, "the other one answers");
    }
    let (_, reply) = get(pages.address(), "x", &format!("/requests/r{lost}")).await;
    assert!(
        reply.contains("499") && reply.contains("the client disconnected before the response"),
        "{reply}"
    );
}

#[tokio::test]
async fn forwarding_loop_is_detected() {
    let (proxy, directory) = proxy(quick(), Vec::new()).await;
    let mut looping = Web::start_ok("a").await.instance("web");
    looping.record.address = proxy.address().to_string();
    directory.set(vec![looping]);
    let (status, body_text) = get(proxy.address(), "web", "/").await;
    assert!(
        status == 508 && body_text.contains("this proxy's own address"),
        "{status} {body_text}"
    );
}

#[tokio::test]
async fn instances_are_kept_until_they_can_reregister() {
    let a = Web::start_ok("a").await;
    let (proxy, directory) = proxy(quick(), vec![a.instance("web")]).await;
    directory.mark_unreachable("no quorum".into());
    // All sessions expired during the outage.
    directory.set(Vec::new());
    assert_eq!(get(proxy.address(), "web", "/").await, (200, "a".into()));
    directory.set(vec![a.instance("web")]);
    assert_eq!(get(proxy.address(), "web", "/").await, (200, "a".into()));
}

#[tokio::test]
async fn idempotent_request_is_retried_when_its_instance_turns_unhealthy() {
    let a = Web::start("a", |_| Reply::Silence).await;
    let b = Web::start_ok("b").await;
    let (proxy, directory) = proxy(quick(), vec![a.instance("web")]).await;
    let address = proxy.address();
    let waiting = tokio::spawn(async move { get(address, "web", "/").await });
    while a.seen().is_empty() {
        tokio::task::yield_now().await;
    }
    let mut unhealthy = a.instance("web");
    (unhealthy.record.active, unhealthy.record.healthy) = (false, Some(false));
    directory.set(vec![unhealthy, b.instance("web")]);
    let answer = tokio::time::timeout(scaled(LONG), waiting).await.expect("no timeout");
    assert_eq!(answer.unwrap(), (200, "b".into()));
}

#[tokio::test]
async fn late_check_does_not_cancel_a_request() {
    let a = Web::start("a", |_| Reply::Silence).await;
    let b = Web::start_ok("b").await;
    let timeouts = Timeouts { first_byte: Duration::from_secs(2), ..Timeouts::default() };
    let settings = Settings { timeouts, ..Settings::default() };
    let (proxy, directory) = proxy(settings, vec![a.instance("web")]).await;
    let address = proxy.address();
    let waiting = tokio::spawn(async move { get(address, "web", "/").await });
    while a.seen().is_empty() {
        tokio::task::yield_now().await;
    }
    let mut busy = a.instance("web");
    (busy.record.active, busy.record.healthy) = (false, Some(false));
    busy.record.why = "no result within 500 ms".into();
    directory.set(vec![busy, b.instance("web")]);
    assert_eq!(waiting.await.unwrap().0, 504);
    assert!(b.seen().is_empty(), "the request ran twice");
}

#[tokio::test]
async fn truncated_response_appears_in_the_request_trace() {
    let truncated = "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf";
    let a = Web::start("a", move |_| Reply::RawThenClose(truncated.into())).await;
    let (proxy, directory) = proxy(quick(), vec![a.instance("web")]).await;
    let request = "GET / HTTP/1.1\r\nHost: web\r\nX-Request-Id: r\r\nConnection: close\r\n\r\n";
    assert!(wire(proxy.address(), request).await.ends_with("half"));
    let pages = AdminServer::start("127.0.0.1:0", directory).await.unwrap();
    let (_, reply) = get(pages.address(), "x", "/requests/r").await;
    assert!(reply.contains("the instance's response was truncated"), "{reply}");
}
