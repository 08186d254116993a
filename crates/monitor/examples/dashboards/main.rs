//! Compares the latency of dashboard queries in Synod and in Prometheus, on the same samples.
//! `cargo xtask compare dashboards` runs it.
//!
//! Both servers are queried over HTTP in turn, for the last hour in steps of 30 s. The fastest of
//! several runs counts, because the machine has other load. A second argument selects the
//! expressions that contain it.

mod expressions;
mod fleet;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_monitor::{ClusterContext, Monitor, Settings, encode_write_request};
use synod_promql::Labels;

type CliResult<T> = Result<T, String>;

const STEP: i64 = 30_000;
const STEPS: i64 = 120;
/// Runs of each expression per server.
const ROUNDS: usize = 7;
/// Time steps per remote-write request.
const SENT: i64 = 10;
const READY_WITHIN: Duration = Duration::from_secs(30);

/// A Prometheus process, which is killed on drop.
struct Prometheus {
    process: Child,
    address: SocketAddr,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The latencies of one expression, in seconds.
struct Timing {
    query: String,
    ours: f64,
    theirs: f64,
}

impl Timing {
    fn ratio(&self) -> f64 {
        self.ours / self.theirs
    }
}

fn main() -> CliResult<()> {
    let program = std::env::args().nth(1).ok_or("usage: dashboards PROMETHEUS [PART]")?;
    let part = std::env::args().nth(2).unwrap_or_default();
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    let runtime = tokio::runtime::Runtime::new().map_err(|e| e.to_string())?;
    let (monitor, synod_address) = runtime.block_on(synod(dir.path()))?;
    let prometheus = prometheus(&program, dir.path())?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_err(|e| e.to_string())?;
    let end = now.as_millis() as i64 / STEP * STEP;
    let series = fleet::series();
    for at in [synod_address, prometheus.address] {
        fill(at, &series, end)?;
    }
    let measured = measure(synod_address, prometheus.address, end, &part)?;
    runtime
        .block_on(async { tokio::task::spawn_blocking(move || monitor.close()).await })
        .map_err(|e| e.to_string())?;
    report(series.len(), measured);
    Ok(())
}

/// Starts a monitor without scrape targets, and serves it on a socket.
async fn synod(dir: &Path) -> CliResult<(Monitor, SocketAddr)> {
    let settings = Settings::in_dir(&dir.join("series"));
    let monitor =
        Monitor::start(settings, ClusterContext::standalone()).map_err(|e| e.to_string())?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.map_err(|e| e.to_string())?;
    let address = listener.local_addr().map_err(|e| e.to_string())?;
    let answering = monitor.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let monitor = answering.clone();
            let service = hyper::service::service_fn(move |request: http::Request<_>| {
                let monitor = monitor.clone();
                async move {
                    let (parts, body): (_, hyper::body::Incoming) = request.into_parts();
                    let body = body.collect().await.map(|b| b.to_bytes()).unwrap_or_default();
                    let answer = monitor.handle(http::Request::from_parts(parts, body)).await;
                    Ok::<_, Infallible>(answer.map(Full::new))
                }
            });
            let serving = hyper::server::conn::http1::Builder::new();
            tokio::spawn(serving.serve_connection(TokioIo::new(stream), service));
        }
    });
    wait(address)?;
    Ok((monitor, address))
}

fn prometheus(program: &str, dir: &Path) -> CliResult<Prometheus> {
    let listener = TcpListener::bind("127.0.0.1:0").map_err(|e| e.to_string())?;
    let address = listener.local_addr().map_err(|e| e.to_string())?;
    drop(listener);
    let config = dir.join("prometheus.yml");
    std::fs::write(&config, "global: {}\n").map_err(|e| e.to_string())?;
    let process = Command::new(program)
        .arg(format!("--config.file={}", config.display()))
        .arg(format!("--storage.tsdb.path={}", dir.join("prometheus").display()))
        .arg(format!("--web.listen-address={address}"))
        .arg("--web.enable-remote-write-receiver")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|e| format!("{program}: {e}"))?;
    let prometheus = Prometheus { process, address };
    wait(address)?;
    Ok(prometheus)
}

fn wait(at: SocketAddr) -> CliResult<()> {
    let started = Instant::now();
    while !send_request(at, "GET", "/-/ready", &[]).is_ok_and(|(status, _)| status == 200) {
        if started.elapsed() > READY_WITHIN {
            return Err(format!("{at} is not ready within {READY_WITHIN:?}"));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Sends an hour of samples. Each series increases at a different rate, so no two are equal.
fn fill(at: SocketAddr, series: &[Labels], end: i64) -> CliResult<()> {
    for first in (0..STEPS).step_by(SENT as usize) {
        let samples = |n: usize| {
            let sample_at =
                move |i: i64| (end - (STEPS - 1 - i) * STEP, (i + 1) as f64 * (1_000 + n) as f64);
            (first..first + SENT).map(sample_at).collect::<Vec<_>>()
        };
        let generated = series.iter().enumerate().map(|(n, labels)| (labels.clone(), samples(n)));
        let (status, message) =
            send_request(at, "POST", "/api/v1/write", &encode_write_request(generated))?;
        if status != 204 {
            return Err(format!("writing to {at}: {status}: {message}"));
        }
    }
    Ok(())
}

fn measure(
    synod_address: SocketAddr,
    prometheus_address: SocketAddr,
    end: i64,
    part: &str,
) -> CliResult<Vec<Timing>> {
    let mut timings = Vec::new();
    for query in expressions::all().into_iter().filter(|query| query.contains(part)) {
        let escaped: String = query.bytes().map(|b| format!("%{b:02X}")).collect();
        let start = end - (STEPS - 1) * STEP;
        let form = format!(
            "query={escaped}&start={}&end={}&step={}",
            start / 1_000,
            end / 1_000,
            STEP / 1_000
        );
        let mut best = [f64::INFINITY; 2];
        let mut found = [0, 0];
        for round in 0..ROUNDS {
            // Alternate the order (A B B A) to cancel out drift.
            let order = if round % 2 == 0 { [0, 1] } else { [1, 0] };
            for side in order {
                let started = Instant::now();
                let address = [synod_address, prometheus_address][side];
                let (status, body) =
                    send_request(address, "POST", "/api/v1/query_range", form.as_bytes())?;
                best[side] = best[side].min(started.elapsed().as_secs_f64());
                if status != 200 {
                    return Err(format!("{address}: {query}: {status}: {body}"));
                }
                found[side] = body.matches("\"metric\":").count();
            }
        }
        if found[0] != found[1] {
            return Err(format!("{query}: {} series, Prometheus has {}", found[0], found[1]));
        }
        timings.push(Timing { query, ours: best[0], theirs: best[1] });
    }
    Ok(timings)
}

fn report(series: usize, mut timings: Vec<Timing>) {
    timings.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
    if timings.is_empty() {
        return eprintln!("no expression matches the filter");
    }
    let ratio_at = |part: f64| timings[((timings.len() - 1) as f64 * part) as usize].ratio();
    let sum = |of: fn(&Timing) -> f64| timings.iter().map(of).sum::<f64>();
    println!(
        "| queries | series | median ratio | p90 ratio | worst ratio | ratio of total times |\n|---|---|---|---|---|---|"
    );
    println!(
        "| {} | {series} | {:.2} | {:.2} | {:.2} | {:.2} |",
        timings.len(),
        ratio_at(0.5),
        ratio_at(0.9),
        ratio_at(1.0),
        sum(|t| t.ours) / sum(|t| t.theirs)
    );
    for timing in timings.iter().rev().take(12) {
        let (synod_ms, prometheus_ms) = (timing.ours * 1e3, timing.theirs * 1e3);
        eprintln!(
            "{:.2} ({synod_ms:.1} ms, {prometheus_ms:.1} ms) {}",
            timing.ratio(),
            timing.query
        );
    }
}

/// Returns a response's status and body. With HTTP/1.0, the body ends when the connection closes.
fn send_request(at: SocketAddr, method: &str, path: &str, body: &[u8]) -> CliResult<(u16, String)> {
    let message = |e: std::io::Error| format!("{at}{path}: {e}");
    let mut stream = TcpStream::connect(at).map_err(message)?;
    stream.set_nodelay(true).map_err(message)?;
    stream.set_read_timeout(Some(Duration::from_secs(60))).map_err(message)?;
    let form = if path.contains("query") { "x-www-form-urlencoded" } else { "x-protobuf" };
    let mut request = format!(
        "{method} {path} HTTP/1.0\r\nHost: {at}\r\nContent-Type: application/{form}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    )
    .into_bytes();
    request.extend(Bytes::copy_from_slice(body));
    stream.write_all(&request).map_err(message)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).map_err(message)?;
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("the response has no header")?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or("the response has no status")?, body.to_owned()))
}
