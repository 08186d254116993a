//! Requests during the planned restart of a service's only instance.

use crate::backends::{LONG, Web, get, proxy, split, wire};
use crate::tunnels;
use std::time::Duration;
use synod_client::Instance;
use synod_jobs_relay::REPLACED_TAG;
use synod_proxy::{Catalog, Settings, Timeouts};
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Longer than a test waits for any response.
const FOR_EVER: Duration = Duration::from_secs(3_600);

fn holding(hold: Duration) -> Settings {
    let timeouts = Timeouts { wait: Duration::ZERO, hold, ..Timeouts::default() };
    Settings { timeouts, ..Settings::default() }
}

fn replaced(web: &Web) -> Instance {
    let mut instance = web.instance("web");
    (instance.record.weight, instance.record.tags) = (Some(0), vec![REPLACED_TAG.into()]);
    instance
}

async fn until_held(catalog: &Catalog, count: u32) {
    let held = async {
        while catalog.traffic().get("web").map(|traffic| traffic.open) != Some(count) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(scaled(LONG), held).await.unwrap();
}

#[tokio::test]
async fn requests_reach_the_successor_with_their_bodies() {
    let old = Web::start_ok("old").await;
    let new = Web::start_ok("new").await;
    let (proxy, catalog) = proxy(holding(FOR_EVER), vec![replaced(&old)]).await;
    let post =
        "POST / HTTP/1.1\r\nHost: web\r\nConnection: close\r\nContent-Length: 5\r\n\r\norder";
    let during_drain = tokio::spawn(wire(proxy.address(), post));
    until_held(&catalog, 1).await;
    catalog.set(Vec::new());
    let during_gap = tokio::spawn(wire(proxy.address(), post));
    until_held(&catalog, 2).await;
    catalog.set(vec![new.instance("web")]);
    for request in [during_drain, during_gap] {
        assert_eq!(split(&request.await.unwrap()), (200, "new".into()));
    }
    assert!(old.seen().is_empty() && new.seen().iter().all(|request| request.ends_with("order")));
    catalog.set(Vec::new());
    assert_eq!(get(proxy.address(), "web", "/").await.0, 503, "a crash holds nothing");
}

#[tokio::test]
async fn held_request_fails_with_the_successor_or_at_the_limit() {
    let web = Web::start_ok("a").await;
    let (patient, catalog) = proxy(holding(FOR_EVER), vec![replaced(&web)]).await;
    let mut starting = web.instance("web");
    (starting.record.healthy, starting.record.active) = (None, false);
    catalog.set(vec![starting]);
    let request = tokio::spawn(get(patient.address(), "web", "/"));
    until_held(&catalog, 1).await;
    catalog.set(Vec::new());
    assert_eq!(request.await.unwrap().0, 503);

    let (hasty, _catalog) = proxy(holding(Duration::from_millis(20)), vec![replaced(&web)]).await;
    let (status, reason) = get(hasty.address(), "web", "/").await;
    assert!(status == 503 && reason.contains("restart has not finished"), "{reason}");
}

#[tokio::test]
async fn websocket_does_not_prolong_the_drain() {
    let web = tunnels::websocket_backend().await;
    let (proxy, catalog) = proxy(holding(FOR_EVER), vec![web.instance("web")]).await;
    let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
    stream.write_all(tunnels::UPGRADE_REQUEST.as_bytes()).await.unwrap();
    tunnels::read_until(&mut stream, String::new(), "welcome;").await;
    catalog.set(vec![replaced(&web)]);
    assert!(timeout(scaled(LONG), stream.read_u8()).await.unwrap().is_err());
}
