//! Compares the latency of dashboard queries in Synod and in Prometheus, on the same samples.

mod expressions;
mod fleet;

use super::metrics_server::{ScrapeTargets, Server, ServerKind, http_get, percent_encode, post};
use super::{build, describe_machine, publish};
use crate::peers;
use prost::Message;
use std::path::Path;
use std::time::{Instant, SystemTime};

const STEP_S: u64 = 30;
const STEPS: u64 = 120;
/// Series per remote-write request.
const BATCH: usize = 1_000;
/// Runs of each query per server.
const ROUNDS: usize = 4;

#[derive(Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    series: Vec<TimeSeries>,
}

#[derive(Message)]
struct TimeSeries {
    /// A map's entries have the same encoding as remote write's `Label` messages.
    #[prost(btree_map = "string, string", tag = "1")]
    labels: fleet::Labels,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

#[derive(Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(uint64, tag = "2")]
    timestamp_ms: u64,
}

/// The latencies of one query, in seconds.
struct Timing {
    query: String,
    synod: f64,
    prometheus: f64,
}

impl Timing {
    fn ratio(&self) -> f64 {
        self.synod / self.prometheus
    }
}

/// `cargo xtask compare dashboards`.
pub fn dashboards(root: &Path) -> Result<(), String> {
    let prometheus = peers::debian_program(root, "prometheus", "2.42.")?;
    let synod = build(root)?;
    let servers = [
        Server::start(root, ServerKind::Synod, &synod, ScrapeTargets::Nothing)?,
        Server::start(root, ServerKind::Prometheus, &prometheus, ScrapeTargets::Nothing)?,
    ];
    let now = SystemTime::UNIX_EPOCH.elapsed().map_err(|e| e.to_string())?.as_secs();
    let start = (now / STEP_S - STEPS) * STEP_S;
    let series = fleet::series();
    fill(&servers, &series, start)?;
    let timings = expressions::all().into_iter().map(|query| measure(&servers, query, start));
    let mut timings = timings.collect::<Result<Vec<_>, _>>()?;
    timings.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
    for timing in timings.iter().rev().take(12) {
        eprintln!("{:.2} ({:.1} ms) {}", timing.ratio(), timing.synod * 1e3, timing.query);
    }
    let [median, p90, worst] =
        [50, 90, 100].map(|p| timings[(timings.len() - 1) * p / 100].ratio());
    let sum = |of: fn(&Timing) -> f64| timings.iter().map(of).sum::<f64>();
    let text = format!(
        "Machine: {}.\n\n\
         The peer is Prometheus 2.42. Each query runs {ROUNDS} times per product, in the order A B B A, and \
         its fastest run counts.\n\n\
         | queries | series | median ratio | p90 ratio | worst ratio | ratio of total times |\n\
         |---|---|---|---|---|---|\n\
         | {} | {} | {median:.2} | {p90:.2} | {worst:.2} | {:.2} |\n",
        describe_machine(),
        timings.len(),
        series.len(),
        sum(|t| t.synod) / sum(|t| t.prometheus)
    );
    publish(root, "dashboards", &text)
}

/// Sends an hour of samples. Each series increases at a different rate, so no two are equal.
fn fill(servers: &[Server], series: &[fleet::Labels], start: u64) -> Result<(), String> {
    let mut rates = 1_000..;
    for batch in series.chunks(BATCH) {
        let series = batch.iter().zip(&mut rates).map(|(labels, rate): (_, u64)| {
            let sample = |step: u64| Sample {
                value: ((step + 1) * rate) as f64,
                timestamp_ms: (start + step * STEP_S) * 1_000,
            };
            TimeSeries { labels: labels.clone(), samples: (0..STEPS).map(sample).collect() }
        });
        let request = WriteRequest { series: series.collect() }.encode_to_vec();
        let body = snap::raw::Encoder::new().compress_vec(&request).map_err(|e| e.to_string())?;
        for server in servers {
            let response = post(server.port(), "/api/v1/write", &body)?;
            if !response.starts_with("HTTP/1.1 204") {
                return Err(format!("{:?} rejected the samples: {response}", server.kind));
            }
        }
    }
    Ok(())
}

fn measure(servers: &[Server; 2], query: String, start: u64) -> Result<Timing, String> {
    let escaped = percent_encode(&query);
    let end = start + (STEPS - 1) * STEP_S;
    let path = format!("/api/v1/query_range?query={escaped}&start={start}&end={end}&step={STEP_S}");
    let mut best = [f64::INFINITY; 2];
    let mut found = [0; 2];
    for side in [0, 1, 1, 0].into_iter().cycle().take(2 * ROUNDS) {
        let started = Instant::now();
        let response = http_get(servers[side].port(), &path)?;
        best[side] = best[side].min(started.elapsed().as_secs_f64());
        if !response.starts_with("HTTP/1.1 200") {
            return Err(format!("{:?}: {query}: {response}", servers[side].kind));
        }
        found[side] = response.matches("\"metric\":").count();
    }
    if found[0] != found[1] {
        return Err(format!("{query}: Synod returns {} series, Prometheus {}", found[0], found[1]));
    }
    Ok(Timing { query, synod: best[0], prometheus: best[1] })
}
