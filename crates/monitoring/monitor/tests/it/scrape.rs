//! Tests scraping as configured in `prometheus.yml`: service discovery, relabelling, limits and
//! authentication.

use crate::common;

use common::{Fixture, page, serve, start};
use http::{Response, StatusCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use synod_monitor::config::Job;
use synod_monitor::{ClusterContext, NODE};
use synod_promql::Labels;
use synod_testkit::scaled;

const PAGE: &str = "# TYPE a counter\na{x=\"1\"} 5\na{x=\"2\"} 6\nb{job=\"theirs\"} 7\n";

/// Returns a configuration with one job that scrapes this address.
fn job(address: impl std::fmt::Display, extra: &str) -> String {
    format!(
        "scrape_configs:\n- job_name: t\n  scrape_interval: 200ms\n  static_configs: \
         [{{targets: [\"{address}\"], labels: {{env: prod}}}}]\n  {}\n",
        extra.replace('\n', "\n  ")
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_applies_relabelling_and_honor_labels() {
    let address = serve(|_| page(PAGE)).await;
    let fixture = Fixture::open(&job(
        address,
        "relabel_configs: [{target_label: instance, replacement: one}]\n\
         metric_relabel_configs:\n\
         - {source_labels: [x], regex: '2', action: drop}\n\
         - {source_labels: [x], regex: '(.+)', target_label: y, replacement: 'v$1'}",
    ));
    fixture.wait_for_result(
        "a",
        &[("{\"__name__\":\"a\",\"env\":\"prod\",\"instance\":\"one\",\"job\":\"t\",\"x\":\"1\",\"y\":\"v1\"}", "5")],
    )
    .await;
    let exported = "{\"__name__\":\"b\",\"env\":\"prod\",\"exported_job\":\"theirs\",\"instance\":\"one\",\"job\":\"t\"}";
    fixture.wait_for_result("b", &[(exported, "7")]).await;
    for (series, value) in [
        ("scrape_samples_scraped", "3"),
        ("scrape_samples_post_metric_relabeling", "2"),
        ("up", "1"),
    ] {
        fixture.wait_for_result(&format!("sum({series})"), &[("{}", value)]).await;
    }
    // With `honor_labels`, scraped labels win. Series of the old configuration go stale after the
    // reload.
    let config = job(address, "honor_labels: true");
    std::fs::write(fixture.dir.path().join("prometheus.yml"), config).unwrap();
    let message = fixture.send(http::Method::POST, "/-/reload", &[], "").await;
    assert_eq!(message.status(), StatusCode::OK, "{message:?}");
    let instance = format!("\"instance\":\"{address}\"");
    fixture
        .wait_for_result(
            "b",
            &[(
                &format!("{{\"__name__\":\"b\",\"env\":\"prod\",{instance},\"job\":\"theirs\"}}"),
                "7",
            )],
        )
        .await;
    fixture.wait_for_result("count(a)", &[("{}", "2")]).await;
    // An invalid configuration leaves the current one in effect.
    std::fs::write(fixture.dir.path().join("prometheus.yml"), "x: y").unwrap();
    let message = fixture.send(http::Method::POST, "/-/reload", &[], "").await;
    assert_eq!(message.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert!(String::from_utf8_lossy(message.body()).contains("unknown field"), "{message:?}");
    let (_, targets) = fixture.get("/api/v1/targets").await;
    let target = &targets["data"]["activeTargets"][0];
    assert_eq!(target["scrapePool"], "t", "{targets}");
    assert_eq!(target["discoveredLabels"]["__address__"], address.to_string());
    assert_eq!(target["scrapeInterval"], "200ms");
}

/// Serves this body with gzip. Clients that do not accept gzip get a different body.
async fn packing(body: &'static str) -> std::net::SocketAddr {
    serve(move |request| {
        let accepts_gzip =
            request.headers().get("accept-encoding").is_some_and(|encoding| encoding == "gzip");
        let mut response = page("a 1\n");
        if accepts_gzip {
            let mut packed = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            std::io::Write::write_all(&mut packed, body.as_bytes()).unwrap();
            *response.body_mut() = packed.finish().unwrap().into();
            response.headers_mut().insert("content-encoding", "gzip".parse().unwrap());
        }
        response
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_accepts_gzip_responses() {
    for (extra, sum) in [("honor_labels: true", "11"), ("enable_compression: false", "1")] {
        let fixture = Fixture::open(&job(packing(PAGE).await, extra));
        fixture.wait_for_result("sum(a)", &[("{}", sum)]).await;
    }
    // The size limit applies to the decompressed body.
    let large_body: &'static str = Box::leak(" \n".repeat(200_000).into_boxed_str());
    let fixture = Fixture::open(&job(packing(large_body).await, "body_size_limit: 64KB"));
    fixture.wait_for_result("max(up)", &[("{}", "0")]).await;
    let started = std::time::Instant::now();
    loop {
        let (_, targets) = fixture.get("/api/v1/targets").await;
        let message = targets["data"]["activeTargets"][0]["lastError"].as_str().unwrap_or_default();
        if message.contains("body size limit exceeded") {
            break;
        }
        // On a busy machine, some scrapes time out instead.
        assert!(started.elapsed() < scaled(std::time::Duration::from_secs(20)), "{targets}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_negotiates_utf8_metric_names() {
    let address = serve(|request| {
        let accept = request.headers()["accept"].to_str().unwrap();
        let allows_utf8 = accept.contains("text/plain;version=1.0.0;escaping=allow-utf-8");
        page(if allows_utf8 {
            "{\"http.server.duration\"} 1\n"
        } else {
            "http_server_duration 1\n"
        })
    })
    .await;
    let fixture = Fixture::open(&job(address, ""));
    fixture.wait_for_result("sum({\"http.server.duration\"})", &[("{}", "1")]).await;
    let fixture = Fixture::open(&job(address, "metric_name_escaping_scheme: underscores"));
    fixture.wait_for_result("sum(http_server_duration)", &[("{}", "1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeded_limits_fail_the_scrape_with_a_reason() {
    for (limit, reason) in [
        ("sample_limit: 2", "sample limit exceeded"),
        ("label_limit: 3", "label_limit exceeded"),
        ("label_value_length_limit: 4", "label_value_length_limit exceeded"),
        ("label_name_length_limit: 5", "label_name_length_limit exceeded"),
        ("body_size_limit: 10B", "body size limit exceeded"),
        ("metrics_path: /none", "404"),
        ("metrics_path: /kind", "no content type"),
        // This case goes last because it blocks threads that the others need.
        ("scrape_timeout: 1ms\nmetrics_path: /slow", "no response within 0.001 s"),
    ] {
        let address = serve(|request| match request.uri().path() {
            "/none" => Response::builder().status(404).body("".into()).unwrap(),
            "/kind" => Response::new(PAGE.into()),
            "/slow" => {
                // Long enough that the timeout fires first even if this process stalls.
                std::thread::sleep(Duration::from_secs(1));
                page(PAGE)
            }
            _ => page(PAGE),
        })
        .await;
        let fixture = Fixture::open(&job(address, limit));
        fixture.wait_for_result("sum(up)", &[("{}", "0")]).await;
        assert!(fixture.query("a").await.is_empty(), "{limit}");
        // A rejected scrape creates no series. These five describe the scrape itself.
        let (_, status) = fixture.get("/api/v1/status/tsdb").await;
        assert_eq!(status["data"]["headStats"]["numSeries"], 5, "{limit}");
        let (_, targets) = fixture.get("/api/v1/targets?state=active").await;
        let error = targets["data"]["activeTargets"][0]["lastError"].to_string();
        assert!(error.contains(reason), "{limit}: {error}");
    }
    let address = serve(|_| Response::new(PAGE.into())).await;
    let fixture = Fixture::open(&job(address, "fallback_scrape_protocol: PrometheusText0.0.4"));
    fixture.wait_for_result("sum(up)", &[("{}", "1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn targets_are_discovered_from_files_http_registry_and_dns() {
    let address = serve(|_| page(PAGE)).await;
    let list = format!("[{{\"targets\": [\"{address}\"], \"labels\": {{\"from\": \"http\"}}}}]");
    let failing = Arc::new(AtomicUsize::new(0));
    let request_count = failing.clone();
    let sd = serve(move |_| {
        // The endpoint responds once and then fails. Its targets must be kept.
        let answer = Response::builder().header("content-type", "application/json");
        match request_count.fetch_add(1, Ordering::Relaxed) {
            0 => answer.body(list.clone().into()).unwrap(),
            _ => answer.status(500).body("".into()).unwrap(),
        }
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("sd")).unwrap();
    let config = format!(
        "global: {{scrape_interval: 200ms}}\nscrape_configs:\n\
         - job_name: files\n  file_sd_configs: [{{files: [\"sd/*.yml\"], refresh_interval: 1s}}]\n\
         \x20 relabel_configs: [{{source_labels: [__meta_filepath], regex: '.*/(.*)', target_label: file}}]\n\
         - job_name: http\n  http_sd_configs: [{{url: \"http://{sd}/\", refresh_interval: 1s}}]\n\
         - job_name: registry\n  synod_sd_configs: [{{services: [web], refresh_interval: 1s}}]\n\
         \x20 relabel_configs:\n\
         \x20 - {{source_labels: [__meta_synod_healthy], regex: 'true', action: keep}}\n\
         \x20 - {{source_labels: [__meta_synod_instance], target_label: instance}}\n\
         - job_name: dns\n  dns_sd_configs: [{{names: [localhost], type: A, port: {}}}]\n",
        address.port()
    );
    std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
    let registry = move |service: &str| {
        let labels = |name: &str, healthy: &str| {
            Labels::new([
                ("__address__", &*address.to_string()),
                ("__meta_synod_service", service),
                ("__meta_synod_instance", name),
                ("__meta_synod_healthy", healthy),
            ])
        };
        Ok(vec![labels("a", "true"), labels("b", "false")])
    };
    let around = ClusterContext { registry: Arc::new(registry), ..ClusterContext::standalone() };
    let fixture = Fixture { monitor: start(dir.path(), around), dir };
    let file = fixture.dir.path().join("sd/one.yml");
    let write = |text: String| std::fs::write(&file, text).unwrap();
    write(format!("- targets: [\"{address}\"]\n  labels: {{from: file}}\n"));
    fixture
        .wait_for_result("count(up{job=\"files\",from=\"file\",file=\"one.yml\"})", &[("{}", "1")])
        .await;
    fixture.wait_for_result("count(up{job=\"http\",from=\"http\"})", &[("{}", "1")]).await;
    fixture.wait_for_result("count(up{job=\"registry\",instance=\"a\"})", &[("{}", "1")]).await;
    fixture.wait_for_result("count(up{job=\"registry\"})", &[("{}", "1")]).await;
    fixture.wait_for_result("count(up{job=\"dns\"} == 1)", &[("{}", "1")]).await;
    // An unparsable file keeps its targets. An empty list removes them.
    write("nonsense: [".into());
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert_eq!(fixture.query("up{job=\"files\"}").await.len(), 1);
    write("[]".into());
    fixture.wait_for_result("count(up{job=\"files\"})", &[]).await;
    assert!(failing.load(Ordering::Relaxed) > 1);
    assert_eq!(fixture.query("up{job=\"http\"}").await.len(), 1);
    let (_, targets) = fixture.get("/api/v1/targets?state=dropped").await;
    assert_eq!(targets["data"]["droppedTargetCounts"]["registry"], 1, "{targets}");
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_authenticates_and_follows_redirects() {
    let address = serve(|request| {
        let header = |name: &str| request.headers().get(name).and_then(|v| v.to_str().ok());
        let has_header = |name, value: &str| header(name) == Some(value);
        if request.uri().path() == "/old" {
            let moved =
                Response::builder().status(302).header("location", "/new?module=a&module=b");
            return moved.body("".into()).unwrap();
        }
        // The first URL carries the configured parameters. The redirect location has its own.
        let known = has_header("authorization", "Basic dTpwYXNz") && has_header("x-tenant", "one");
        let has_params = request.uri().query() == Some("module=a&module=b");
        let status = if known && has_params { 200 } else { 401 };
        let (mut parts, body) = page(PAGE).into_parts();
        parts.status = StatusCode::from_u16(status).unwrap();
        Response::from_parts(parts, body)
    })
    .await;
    let extra = "metrics_path: /METRICS\nparams: {module: [a, b]}\nbasic_auth: {username: u, password_file: pw}\n\
                http_headers: {X-Tenant: {values: [one]}}";
    for path in ["/metrics", "/old"] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("pw"), "pass\n").unwrap();
        let config = job(address, &extra.replace("/METRICS", path));
        std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        let fixture = Fixture { monitor: start(dir.path(), ClusterContext::standalone()), dir };
        fixture.wait_for_result("sum(up)", &[("{}", "1")]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_members_are_scraped_without_configuration() {
    let address = serve(|_| page("v 1\n")).await;
    let dir = tempfile::tempdir().unwrap();
    let members = move || vec![Labels::new([("__address__", &*address.to_string()), (NODE, "n1")])];
    let job = Job::new("own", Duration::from_millis(200));
    let around = ClusterContext { job, members: Arc::new(members), ..ClusterContext::standalone() };
    let fixture = Fixture { monitor: start(dir.path(), around), dir };
    fixture
        .wait_for_result("count(node_status{job=\"own\",node=\"n1\"} == 1)", &[("{}", "1")])
        .await;
    fixture.wait_for_result("count(v{job=\"own\",node=\"n1\"} == 1)", &[("{}", "1")]).await;
    // Rules that count members aggregate by every label except the instance.
    fixture.wait_for_result("count(up{job=\"own\",node=\"\"} == 1)", &[("{}", "1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scraped_exemplars_are_stored() {
    const PAGE: &str = "# TYPE took histogram\ntook_bucket{le=\"1\"} 3 # {trace=\"abc\"} 0.7 1700000000.5\n\
                        took_bucket{le=\"+Inf\"} 4 # {trace=\"def\"} 2.5\ntook_count 4\ntook_sum 5\n# EOF\n";
    let address = serve(|_| {
        let page = Response::builder()
            .header("content-type", "application/openmetrics-text; version=1.0.0");
        page.body(PAGE.into()).unwrap()
    })
    .await;
    let fixture = Fixture::open(&job(address, ""));
    fixture.wait_for_result("sum(took_count)", &[("{}", "4")]).await;
    let (_, found) = fixture
        .get("/api/v1/query_exemplars?query=rate(took_bucket[5m])&start=0&end=99999999999")
        .await;
    let results = found["data"].as_array().unwrap();
    assert_eq!(results.len(), 2, "{found}");
    let first = results.iter().find(|s| s["seriesLabels"]["le"] == "1.0").unwrap();
    assert_eq!(first["seriesLabels"]["job"], "t");
    let exemplar = &first["exemplars"][0];
    assert_eq!(exemplar["labels"]["trace"], "abc", "{found}");
    assert_eq!(
        (&exemplar["value"], &exemplar["timestamp"]),
        (&"0.7".into(), &1_700_000_000.5.into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeding_target_limit_marks_all_targets_down() {
    let address = serve(|_| page(PAGE)).await;
    let fixture = Fixture::open(&format!(
        "scrape_configs:\n- job_name: t\n  scrape_interval: 200ms\n  target_limit: 1\n  static_configs: \
         [{{targets: [\"{address}\", \"localhost:{}\"]}}]\n",
        address.port()
    ));
    fixture.wait_for_result("count(up == 0)", &[("{}", "2")]).await;
    let (_, targets) = fixture.get("/api/v1/targets").await;
    assert!(targets.to_string().contains("target_limit exceeded"), "{targets}");
}

#[tokio::test(flavor = "multi_thread")]
async fn honor_labels_keeps_empty_label_empty() {
    let address = serve(|_| page("a{instance=\"\",job=\"orig\"} 1\n")).await;
    let fixture = Fixture::open(&job(address, "honor_labels: true"));
    fixture
        .wait_for_result("a", &[("{\"__name__\":\"a\",\"env\":\"prod\",\"job\":\"orig\"}", "1")])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn extreme_timestamps_do_not_break_ingestion() {
    let address =
        serve(|_| page("now 1\nfar 1 9223372036854775807\npast 1 -9223372036854775808\n")).await;
    let fixture = Fixture::open(&job(address, ""));
    fixture.wait_for_result("sum(now)", &[("{}", "1")]).await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    fixture.wait_for_result("sum(now)", &[("{}", "1")]).await;
    let (_, status) = fixture.get("/api/v1/status/tsdb").await;
    let newest = status["data"]["headStats"]["maxTime"].as_i64().unwrap();
    assert!(newest < common::now_ms() + 600_000, "{newest}");
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_not_forwarded_on_cross_origin_redirect() {
    let seen = Arc::new(std::sync::Mutex::new(String::new()));
    let seen_headers = seen.clone();
    let other = serve(move |request| {
        *seen_headers.lock().expect("the lock is not poisoned") =
            format!("{:?}", request.headers());
        page(PAGE)
    })
    .await;
    let address = serve(move |request| {
        let to = match request.uri().path() {
            "/metrics" => "further/on".to_owned(),
            _ => format!("http://{other}/there"),
        };
        let moved = Response::builder().status(302).header("location", to);
        moved.body("".into()).unwrap()
    })
    .await;
    let extra = "bearer_token: hush\nhttp_headers: {X-Token: {secrets: [hush]}}";
    let fixture = Fixture::open(&job(address, extra));
    fixture.wait_for_result("sum(up)", &[("{}", "1")]).await;
    let seen = seen.lock().expect("the lock is not poisoned").clone();
    assert!(
        seen.contains("user-agent") && !seen.contains("hush") && !seen.contains("authorization"),
        "{seen}"
    );
}
