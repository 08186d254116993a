//! The lines of the access log.

use crate::backends::{Reply, Web, get, proxy, set_routes, wire};
use serde_json::json;
use synod_proxy::Settings;

#[tokio::test]
async fn line_has_no_secret_and_a_visitor_forges_no_field() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog) = proxy(Settings::default(), vec![web.instance("web")]).await;
    set_routes(&catalog, &[("shop", "web", json!({}))]);
    let request = "GET /cart;sid=secret?token=secret HTTP/1.1\r\nHost: shop\r\nCookie: a=secret\r\n\
                   X-Request-Id: r1\r\nUser-Agent: é\tb status=500\r\nConnection: close\r\n\r\n";
    wire(proxy.address(), request).await;
    let line = String::from_utf8(catalog.access_log.records("web").1).unwrap();
    let start =
        " 0 client=127.0.0.1 method=GET host=shop path=/cart status=200 instance=a bytes=1 ms=";
    assert!(line.contains(start) && !line.contains("secret"), "{line}");
    assert!(line.ends_with(" id=r1 agent=%C3%A9%09b status%3D500\n"), "{line}");
}

#[tokio::test]
async fn balancers_own_answers_are_logged_unless_the_log_is_off() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog) = proxy(Settings::default(), vec![web.instance("web")]).await;
    let closed = json!({"allow": ["192.0.2.1"]});
    let quiet = json!({"no_access_log": true});
    set_routes(&catalog, &[("a", "web", closed), ("b", "gone", json!({})), ("c", "web", quiet)]);
    for host in ["a", "b", "c", "unrouted"] {
        get(proxy.address(), host, "/").await;
    }
    assert_eq!(catalog.access_log.services(), ["gone", "web"]);
    let series = catalog.request_series();
    let counted = Vec::from_iter(series.lines().filter(|line| line.contains(r#"route="a""#)));
    assert!(counted.len() == 1 && counted[0].ends_with(r#"setting="allow"} 1"#), "{series}");

    for (service, outcome) in
        [("web", " status=403 instance=- "), ("gone", " status=503 instance=- ")]
    {
        let log = String::from_utf8(catalog.access_log.records(service).1).unwrap();
        assert!(log.lines().count() == 1 && log.contains(outcome), "{log}");
        assert_eq!(log.ends_with(" refused_by=allow\n"), service == "web", "{log}");
    }
}

#[tokio::test]
async fn only_a_redirect_to_the_very_page_counts_as_a_loop() {
    for (target, location, is_loop) in [
        ("/cart", "/cart", true),
        ("/cart", "http://shop/cart", true),
        ("/cart", "https://shop/cart", false),
        ("/cart", "/cart/", false),
        ("/cart?a=1", "/cart", false),
    ] {
        let response =
            format!("HTTP/1.1 302 Found\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n");
        let web = Web::start("a", move |_| Reply::Raw(response.clone())).await;
        let (proxy, catalog) = proxy(Settings::default(), vec![web.instance("web")]).await;
        set_routes(&catalog, &[("shop", "web", json!({}))]);

        get(proxy.address(), "shop", target).await;

        let digests = catalog.access_log.digests();
        let (_, all) = &digests[0].pages[0];
        assert_eq!(
            (all.redirected, all.looped),
            (1.0, f64::from(is_loop)),
            "{target} to {location}"
        );
    }
}

#[tokio::test]
async fn request_that_names_its_service_is_logged_unless_a_route_opts_out() {
    let web = Web::start_ok("a").await;
    let (proxy, catalog) = proxy(Settings::default(), vec![web.instance("web")]).await;
    get(proxy.address(), "localhost", "/web/kept").await;
    set_routes(&catalog, &[("shop", "web", json!({"no_access_log": true}))]);
    get(proxy.address(), "localhost", "/web/private").await;

    let log = String::from_utf8(catalog.access_log.records("web").1).unwrap();
    assert!(log.lines().count() == 1 && log.contains(" path=/web/kept status=200 "), "{log}");
}
