//! `synod bench series` pushes the series of a synthetic fleet to any remote-write receiver. `synod
//! bench page` serves the same fleet as one scrape target.

use crate::CliResult;
use bytes::Bytes;
use clap::Args;
use http::{Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_base::Rng;
use synod_cli_base::progress::Progress;
use synod_http_client::Body;
use synod_promql::{Labels, parse_selector};
use tokio::net::TcpListener;
use tokio::sync::Barrier;

/// Number of samples per request.
const REQUEST_SAMPLES: usize = 2_000;
/// Number of steps after which connections synchronize, because servers reject samples much older
/// than their newest.
const SYNC_STEPS: usize = 30;
/// Number of distinct pages, served in rotation.
const PAGES: usize = 4;

/// Arguments of `synod bench series`.
#[derive(Args)]
pub struct SeriesArgs {
    /// Remote write URL
    #[arg(long, default_value = "http://127.0.0.1:7070/api/v1/write", value_name = "URL")]
    url: Uri,
    #[command(flatten)]
    fleet: Fleet,
    /// Number of samples per series; the last is at the current time
    #[arg(long, default_value_t = 180)]
    samples: usize,
    /// Interval between samples
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    step: i64,
    /// Number of connections to push over
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Metrics page whose series are added to the fleet's, for each node of a three-node cluster
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
}

/// Arguments of `synod bench page`.
#[derive(Args)]
pub struct PageArgs {
    /// Address to listen on
    #[arg(long, value_name = "HOST:PORT")]
    listen: SocketAddr,
    #[command(flatten)]
    fleet: Fleet,
}

/// Size of the synthetic fleet.
#[derive(Args, Clone, Copy)]
pub struct Fleet {
    /// Number of hosts
    #[arg(long, default_value_t = 1_000)]
    hosts: usize,
    /// Number of series per host
    #[arg(long, default_value_t = 100)]
    series: usize,
}

/// Returns a deterministic pseudorandom number from 0 to 1.
fn pseudo_random(host: usize, series: usize, step: usize) -> f64 {
    let seed = ((host as u64) << 40) ^ ((series as u64) << 24) ^ step as u64;
    Rng::new(seed).below(1 << 53) as f64 / (1u64 << 53) as f64
}

/// Returns a sample. Of ten series, five are counters, three are gauges and two are constant.
fn value(host: usize, series: usize, step: usize) -> f64 {
    let size = 10.0 + (pseudo_random(host, series, 0xff_ffff) * 1_000.0).floor();
    match series % 10 {
        0..5 => {
            let steady = (step as f64 * size).floor();
            steady + (pseudo_random(host, series, step) * size).floor()
        }
        5..8 => {
            let wave = (step as f64 / 30.0 + size).sin() * size;
            ((wave + pseudo_random(host, series, step) * 5.0) * 100.0).round() / 100.0
        }
        _ => size,
    }
}

fn name(series: usize) -> String {
    match series % 10 {
        0..5 => format!("fleet_things_{series}_total"),
        _ => format!("fleet_level_{series}"),
    }
}

impl SeriesArgs {
    pub async fn run(self) -> CliResult {
        if self.fleet.hosts == 0 || self.fleet.series == 0 || self.connections == 0 {
            return Err("--hosts, --series and --connections must be at least 1".into());
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let (now, begun) = (now.as_millis() as i64, Instant::now());
        let done = Arc::new(AtomicU64::new(0));
        let page = self.cluster.as_ref().map(std::fs::read_to_string).transpose();
        let page = page.map_err(|e| format!("--cluster: {e}"))?.unwrap_or_default();
        let cluster = Arc::new(self.cluster_series(&page)?);
        let total = ((self.fleet.hosts * self.fleet.series + cluster.len()) * self.samples) as u64;
        let barrier = Arc::new(Barrier::new(self.connections));
        let args = Arc::new(self);
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..args.connections {
            let extra = if number == 0 { cluster.clone() } else { Arc::default() };
            tasks.spawn(synod_task::boxed(push(
                args.clone(),
                number,
                extra,
                now,
                barrier.clone(),
                done.clone(),
            )));
        }
        let progress = Progress::new("pushing");
        let mut ticker = tokio::time::interval(Duration::from_millis(500));
        loop {
            tokio::select! {
                _ = ticker.tick() => progress.show_count(done.load(Ordering::Relaxed), total),
                ended = tasks.join_next() => match ended {
                    None => break,
                    Some(ended) => ended.map_err(|e| e.to_string())??,
                },
            }
        }
        progress.finish();
        let samples = done.load(Ordering::Relaxed);
        let seconds = begun.elapsed().as_secs_f64();
        let rate = samples as f64 / seconds;
        println!("{{\"samples\":{samples},\"seconds\":{seconds:.2},\"per_second\":{rate:.0}}}");
        Ok(())
    }

    /// Replicates a metrics page's series for three nodes. Counters grow; the rest fluctuate.
    fn cluster_series(&self, page: &str) -> CliResult<Vec<FleetSeries>> {
        let mut series_labels = Vec::new();
        let lines = page.lines().filter(|l| !l.starts_with('#')).enumerate();
        for (i, (series, _)) in lines.filter_map(|(i, l)| Some((i, l.rsplit_once(' ')?))) {
            let matchers = parse_selector(series).map_err(|e| format!("{series}: {e}"))?;
            let exact_labels = Labels::new(matchers.iter().map(|m| (&*m.name, &*m.value)));
            let counter_suffixes = ["_total", "_bucket", "_count", "_sum"];
            let kind = if counter_suffixes.iter().any(|c| exact_labels.get("__name__").ends_with(c))
            {
                0
            } else {
                5
            };
            for node in 0..3 {
                let labels = [("node", &*format!("n{node}")), ("job", "synod-etcd")]
                    .into_iter()
                    .fold(exact_labels.clone(), with_target_label);
                series_labels.push((self.fleet.hosts + node, i * 10 + kind, labels));
            }
        }
        Ok(series_labels)
    }

    /// Returns the series of the given hosts, in order.
    fn host_series(&self, hosts: &[usize]) -> Vec<FleetSeries> {
        let host_series = |host: usize| {
            (0..self.fleet.series).map(move |series| {
                let labels = Labels::new([
                    ("__name__", name(series)),
                    ("job", "fleet".to_owned()),
                    ("instance", format!("host-{host:04}.example:9100")),
                    ("zone", format!("zone-{}", host % 3)),
                ]);
                (host, series, labels)
            })
        };
        hosts.iter().flat_map(|host| host_series(*host)).collect()
    }
}

/// Adds a target's label as a scrape does: a label of that name on the page becomes `exported_NAME`.
fn with_target_label(labels: Labels, (name, value): (&str, &str)) -> Labels {
    match labels.get(name) {
        "" => labels.with(name, value),
        own => labels.with(&format!("exported_{name}"), own).with(name, value),
    }
}

/// A series: the host and series numbers that seed its values, and its labels.
type FleetSeries = (usize, usize, Labels);

/// Pushes this connection's share of the hosts, plus the series in `extra`, in time order.
async fn push(
    args: Arc<SeriesArgs>,
    number: usize,
    extra: Arc<Vec<FleetSeries>>,
    now: i64,
    barrier: Arc<Barrier>,
    done: Arc<AtomicU64>,
) -> CliResult {
    let hosts: Vec<usize> = (number..args.fleet.hosts).step_by(args.connections).collect();
    let mut all_series = args.host_series(&hosts);
    all_series.extend(extra.iter().cloned());
    let address = args.url.authority().ok_or("--url names no host")?.to_string();
    let mut sender = crate::conn::http1(&address).await?;
    for step in 0..args.samples {
        if step % SYNC_STEPS == 0 {
            barrier.wait().await;
        }
        let timestamp_ms = now - (args.samples - 1 - step) as i64 * args.step * 1_000;
        for batch in all_series.chunks(REQUEST_SAMPLES) {
            let series = batch.iter().map(|(host, series, labels)| {
                (labels.clone(), vec![(timestamp_ms, value(*host, *series, step))])
            });
            let body = synod_monitor::encode_write_request(series);
            let path = args.url.path_and_query().map_or("/", |p| p.as_str());
            let request = Request::post(path)
                .header("host", &address)
                .header("content-type", "application/x-protobuf")
                .header("content-encoding", "snappy")
                .header("x-prometheus-remote-write-version", "0.1.0")
                .body(Body::full(body))
                .map_err(|e| e.to_string())?;

            // VictoriaMetrics closes each connection after two minutes.
            if sender.ready().await.is_err() {
                sender = crate::conn::http1(&address).await?;
            }

            let response = sender.send_request(request).await.map_err(|e| e.to_string())?;
            let status = response.status();
            let error_body =
                response.into_body().collect().await.map_err(|e| e.to_string())?.to_bytes();
            if !status.is_success() {
                return Err(format!(
                    "{}: {status}: {}",
                    args.url,
                    String::from_utf8_lossy(&error_body)
                ));
            }
            done.fetch_add(batch.len() as u64, Ordering::Relaxed);
        }
    }
    Ok(())
}

impl PageArgs {
    pub async fn run(self) -> CliResult {
        let pages: Arc<Vec<Bytes>> = Arc::new((0..PAGES).map(|step| self.page(step)).collect());
        let listener = TcpListener::bind(self.listen).await.map_err(|e| e.to_string())?;
        let scrapes = Arc::new(AtomicUsize::new(0));
        loop {
            let (stream, _) = listener.accept().await.map_err(|e| e.to_string())?;
            let pages = pages.clone();
            let scrapes = scrapes.clone();
            let service = hyper::service::service_fn(move |_| {
                let page = pages[scrapes.fetch_add(1, Ordering::Relaxed) % PAGES].clone();
                async move {
                    let response = http::Response::builder()
                        .header("content-type", "text/plain; version=0.0.4")
                        .body(Full::new(page));
                    Ok::<_, Infallible>(response.unwrap_or_default())
                }
            });
            let builder = hyper::server::conn::http1::Builder::new();
            synod_task::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    }

    fn page(&self, step: usize) -> Bytes {
        let mut text = String::new();
        for series in 0..self.fleet.series {
            let name = name(series);
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let _ = writeln!(text, "# HELP {name} Of each host.\n# TYPE {name} {kind}");
            for host in 0..self.fleet.hosts {
                let value = value(host, series, step);
                let zone = host % 3;
                let _ = writeln!(
                    text,
                    "{name}{{host=\"host-{host:04}.example\",zone=\"zone-{zone}\"}} {value}"
                );
            }
        }
        text.into()
    }
}
