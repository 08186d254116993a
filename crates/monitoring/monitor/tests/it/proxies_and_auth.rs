//! Tests scraping through proxies and with OAuth2 tokens, and the errors reported for unreachable
//! targets.

use crate::common;

use bytes::Bytes;
use common::{Fixture, page, serve, serve_tls, tls_dir};
use http::{Response, StatusCode};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Returns a configuration with one job and these extra fields.
fn config(target: &str, extra: &str) -> String {
    format!(
        "scrape_configs:\n- job_name: t\n  scrape_interval: 100ms\n  \
         static_configs: [{{targets: [\"{target}\"]}}]\n{extra}"
    )
}

/// Waits until the only target is down with this error.
async fn output(fixture: &Fixture, reason: &str) {
    let started = Instant::now();
    loop {
        let (_, answer) = fixture.get("/api/v1/targets").await;
        let target = &answer["data"]["activeTargets"][0];
        let error = target["lastError"].as_str().unwrap_or_default();
        if target["health"] == "down" && error.contains(reason) {
            return;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{reason}: {answer}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn target_is_scraped_through_http_proxy() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let note = seen.clone();
    let proxy = serve(move |request| {
        let secret = request.headers().get("proxy-authorization");
        let secret = secret.map(|v| String::from_utf8_lossy(v.as_bytes()).into_owned());
        note.lock().unwrap().push((request.uri().to_string(), secret));
        page("a 1\n")
    })
    .await;
    // This name does not resolve, so the scrape can only succeed through the proxy.
    let extra = format!("  proxy_url: http://u:p@{proxy}\n");
    let fixture = Fixture::open(&config("shop.invalid:80", &extra));
    fixture.wait_for_result("sum(a)", &[("{}", "1")]).await;
    let (request_line, secret) = seen.lock().unwrap()[0].clone();
    assert_eq!(request_line, "http://shop.invalid:80/metrics");
    assert_eq!(secret.as_deref(), Some("Basic dTpw"));
    // Hosts listed in `no_proxy` are reached directly.
    let direct = serve(|request| page(format!("b{{at=\"{}\"}} 1\n", request.uri()))).await;
    let extra = format!("  proxy_url: http://{proxy}\n  no_proxy: 127.0.0.0/8\n");
    let fixture = Fixture::open(&config(&direct.to_string(), &extra));
    fixture.wait_for_result("sum(b{at=\"/metrics\"})", &[("{}", "1")]).await;
}

/// Starts a CONNECT proxy that always tunnels to this address and records each request.
async fn tunnels(to: SocketAddr, requests: Arc<Mutex<Vec<String>>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let requests = requests.clone();
            tokio::spawn(async move {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap());
                }
                requests.lock().unwrap().push(String::from_utf8_lossy(&head).into_owned());
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                let mut server = TcpStream::connect(to).await.unwrap();
                // The tunnel lasts until either side closes it.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_target_is_scraped_through_connect_tunnel() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let proxy = tunnels(serve_tls("a 1\n", false).await, requests.clone()).await;
    let extra = format!(
        "  scheme: https\n  proxy_url: http://u:p@{proxy}\n  proxy_connect_header: {{x-one: [y]}}\n  \
         tls_config: {{ca_file: {}/ca.pem}}\n",
        tls_dir().display()
    );
    let fixture = Fixture::open(&config("synod.test:4443", &extra));
    fixture.wait_for_result("sum(a)", &[("{}", "1")]).await;
    let head = requests.lock().unwrap()[0].to_ascii_lowercase();
    assert!(head.starts_with("connect synod.test:4443 http/1.1\r\n"), "{head}");
    assert!(
        head.contains("proxy-authorization: basic dtpw") && head.contains("x-one: y"),
        "{head}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn https_proxy_is_supported() {
    let extra = "  tls_config: {insecure_skip_verify: true}\n";
    let proxy = serve_tls("a 1\n", false).await;
    let fixture = Fixture::open(&config(
        "shop.invalid:80",
        &format!("  proxy_url: https://{proxy}\n{extra}"),
    ));
    fixture.wait_for_result("sum(a)", &[("{}", "1")]).await;
}

/// Starts a SOCKS5 proxy that requires user `u` and password `p`, always connects to this address
/// and records each requested destination.
async fn socks(to: SocketAddr, requests: Arc<Mutex<Vec<String>>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let requests = requests.clone();
            tokio::spawn(async move {
                // The handshake: version and authentication methods, then credentials, then the
                // destination.
                let mut hello = [0; 2];
                client.read_exact(&mut hello).await.unwrap();
                let mut auth_methods = vec![0; hello[1].into()];
                client.read_exact(&mut auth_methods).await.unwrap();
                assert!(auth_methods.contains(&2), "no password is offered");
                client.write_all(&[5, 2]).await.unwrap();
                let mut secret = [0; 5];
                client.read_exact(&mut secret).await.unwrap();
                assert_eq!(&secret, b"\x01\x01u\x01p");
                client.write_all(&[1, 0]).await.unwrap();
                let mut head = [0; 5];
                client.read_exact(&mut head).await.unwrap();
                assert_eq!(head[..4], [5, 1, 0, 3], "connect to a name");
                let mut name = vec![0; usize::from(head[4]) + 2];
                client.read_exact(&mut name).await.unwrap();
                let port = u16::from_be_bytes([name[name.len() - 2], name[name.len() - 1]]);
                let name = String::from_utf8_lossy(&name[..name.len() - 2]).into_owned();
                requests.lock().unwrap().push(format!("{name}:{port}"));
                client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await.unwrap();
                let mut server = TcpStream::connect(to).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn socks5_proxy_is_supported() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let socks_address = socks(serve(|_| page("a 1\n")).await, requests.clone()).await;
    let fixture = Fixture::open(&config(
        "shop.invalid:80",
        &format!("  proxy_url: socks5://u:p@{socks_address}\n"),
    ));
    fixture.wait_for_result("sum(a)", &[("{}", "1")]).await;
    let behind_tls = socks(serve_tls("b 1\n", false).await, requests.clone()).await;
    let extra = format!(
        "  scheme: https\n  proxy_url: socks5h://u:p@{behind_tls}\n  tls_config: {{ca_file: {}/ca.pem}}\n",
        tls_dir().display()
    );
    let fixture = Fixture::open(&config("synod.test:4443", &extra));
    fixture.wait_for_result("sum(b)", &[("{}", "1")]).await;
    let requests = requests.lock().unwrap().clone();
    assert!(requests.contains(&"shop.invalid:80".into()), "{requests:?}");
    assert!(requests.contains(&"synod.test:4443".into()), "{requests:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_proxy_or_ca_marks_target_down() {
    let request_count = Arc::new(AtomicUsize::new(0));
    let count = request_count.clone();
    let target = serve(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        page("a 1\n")
    })
    .await;
    for (extra, reason) in [
        ("  proxy_url: ftp://127.0.0.1:1\n", "must be one of http://, https://, socks5://"),
        ("  proxy_url: socks5://127.0.0.1:1\n", "the proxy 127.0.0.1:1"),
        ("  proxy_url: http://127.0.0.1:1\n", "the proxy 127.0.0.1:1"),
        ("  tls_config: {ca_file: none.pem}\n", "none.pem"),
    ] {
        let fixture = Fixture::open(&config(&target.to_string(), extra));
        output(&fixture, reason).await;
        fixture.wait_for_result("sum(up)", &[("{}", "0")]).await;
        assert!(fixture.metric_value("synod_monitor_targets{health=\"down\"}") == 1.0);
    }
    assert_eq!(request_count.load(Ordering::Relaxed), 0, "it was asked around its proxy");
}

/// Starts an OAuth2 server that issues tokens with this lifetime. It expects the client secret
/// either in the body or as basic auth.
async fn tokens(lasts: &'static str, in_body: bool, issued: Arc<AtomicUsize>) -> SocketAddr {
    serve(move |request| {
        let body = String::from_utf8_lossy(request.body()).into_owned();
        let basic = request.headers().get("authorization").map(|v| v.as_bytes().to_vec());
        // The client ID is `a&b` and the secret is `c:d`.
        let known = match in_body {
            true => basic.is_none() && body.contains("client_id=a%26b&client_secret=c%3Ad"),
            false => basic.as_deref() == Some(b"Basic YSUyNmI6YyUzQWQ="),
        };
        let status = |status: StatusCode| Response::builder().status(status);
        if !known {
            return status(StatusCode::UNAUTHORIZED).body(Bytes::new()).unwrap();
        }
        assert!(body.starts_with("grant_type=client_credentials&scope=one+two&who=me"), "{body}");
        let token = issued.fetch_add(1, Ordering::Relaxed);
        let body = format!(
            "{{\"access_token\":\"t{token}\",\"token_type\":\"bearer\",\"expires_in\":{lasts}}}"
        );
        status(StatusCode::OK).body(body.into()).unwrap()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_sends_oauth2_token() {
    for (in_body, lasts) in [(false, "3600"), (true, "\"3600\""), (false, "10")] {
        let issued = Arc::new(AtomicUsize::new(0));
        let token_address = tokens(lasts, in_body, issued.clone()).await;
        let target = serve(|request| {
            let authorization = request.headers().get("authorization");
            let authorization =
                authorization.map(|v| String::from_utf8_lossy(v.as_bytes()).into_owned());
            match authorization
                .as_deref()
                .and_then(|authorization| authorization.strip_prefix("Bearer t"))
            {
                Some(number) => page(format!("token {number}\n")),
                None => Response::builder().status(401).body(Bytes::new()).unwrap(),
            }
        })
        .await;
        let extra = format!(
            "  oauth2:\n    client_id: a&b\n    client_secret: 'c:d'\n    scopes: [one, two]\n    \
             endpoint_params: {{who: me}}\n    token_url: http://{token_address}/token\n"
        );
        let fixture = Fixture::open(&config(&target.to_string(), &extra));
        fixture.wait_for_result("sum(up)", &[("{}", "1")]).await;
        fixture
            .wait_for_result(
                "count_over_time(token[1m]) > bool 4",
                &[(
                    "{\"instance\":\"T\",\"job\":\"t\"}".replace('T', &target.to_string()).as_str(),
                    "1",
                )],
            )
            .await;
        // A token that is about to expire is not reused.
        let issued = issued.load(Ordering::Relaxed);
        assert!(if lasts == "10" { issued > 3 } else { issued == 1 }, "{lasts}: {issued}");
    }
    let target = serve(|_| page("a 1\n")).await;
    let failing_address =
        serve(|_| Response::builder().status(500).body(Bytes::new()).unwrap()).await;
    let extra = format!(
        "  oauth2: {{client_id: a, client_secret: b, token_url: 'http://{failing_address}/'}}\n"
    );
    let fixture = Fixture::open(&config(&target.to_string(), &extra));
    output(&fixture, "oauth2: the token endpoint returned 500").await;
}
