//! `synod bench`: a load generator for any etcd endpoint, Synod or not.
//!
//! By default, clients run in a closed loop. With `--rate`, requests are scheduled at fixed times
//! and latency counts from the scheduled time, so that coordinated omission does not hide a server
//! stall.
//!
//! **Where to look**
//! - `kv.rs`, `watch.rs`, `session.rs`: workloads for etcd's API, on the client in `conn.rs`.
//! - `zookeeper.rs`, `consul.rs`, `objects.rs`, `series.rs`: workloads for the other APIs.
//! - `failover.rs`, `service.rs`, `detector.rs`: the time that failures take.
//! - `process_stats.rs`: the CPU time and memory of the servers.
//!
//! **Must not know**: the server.

mod conn;
mod consul;
mod detector;
mod failover;
mod kv;
mod latency_probe;
mod noop_server;
mod objects;
mod process_stats;
mod ranker;
mod series;
mod service;
mod session;
mod size;
mod watch;
mod zookeeper;

use clap::{Args, Subcommand, ValueEnum};
use hdrhistogram::Histogram;
use serde::Serialize;
use std::io::IsTerminal;
use std::time::{Duration, Instant};
use synod_cli_base::CliResult;
use synod_cli_base::access::AccessArgs;

/// Arguments of `synod bench`.
#[derive(Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    load: Workload,
}

#[derive(Subcommand)]
enum Workload {
    /// Write one key per request
    Put(KvArgs),
    /// Read one key per request (writes the keys first)
    Get(KvArgs),
    /// Read --limit keys per request (writes the keys first)
    Range(KvArgs),
    /// Run one compare-and-write transaction per request
    Txn(KvArgs),
    /// Write 100 adjacent keys per request; --keys is the number of batches
    Batch(KvArgs),
    /// Write bench/N and bench-too/N atomically; spans two cells if one has the prefix bench-too/
    Transfer(KvArgs),
    /// Grant and revoke a lease, counted as one request
    Lease(KvArgs),
    /// Acquire and release one of --keys locks through the etcd API
    Lock(KvArgs),
    /// Acquire and release one of --keys locks through the Synod API, with sequencers
    FencedLock(KvArgs),
    /// Benchmark ZooKeeper's lock recipe, with one connection per client
    #[command(hide = true)]
    ZookeeperLock(CommonArgs),
    /// Benchmark any ZooKeeper endpoint, with one session and connection per client
    Zookeeper {
        /// Operation to benchmark
        #[arg(value_enum)]
        kind: zookeeper::ZkOperation,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Benchmark the keys of any Consul endpoint, with one connection per client
    Consul {
        /// Operation to benchmark
        #[arg(value_enum)]
        kind: consul::ConsulOperation,
        /// Number of blocking queries that wait on other keys during the run
        #[arg(long, default_value_t = 0)]
        waiting: usize,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Measure the server cost of many idle sessions
    Session(session::SessionArgs),
    /// Repeatedly kill a service's active instance and measure the failover time
    Service(service::ServiceArgs),
    /// Run an instance for the service benchmark
    #[command(hide = true)]
    Worker(service::WorkerArgs),
    /// Measure the failure detector's false positives and detection time
    Detector(detector::DetectorArgs),
    /// Run the reporter process for the detector benchmark
    #[command(hide = true)]
    Reporter(detector::ReporterArgs),
    /// Run a no-op server as a baseline
    #[command(hide = true)]
    Nothing(noop_server::NoopArgs),
    /// Measure one round of the root cause ranker; needs no cluster
    Ranker(ranker::RankerArgs),
    /// Push the time series of a synthetic fleet through remote write
    Series(series::SeriesArgs),
    /// Serve the time series of a synthetic fleet as a scrape target
    #[command(hide = true)]
    Page(series::PageArgs),
    /// Measure the delivery of writes to many watchers
    Watch(watch::WatchArgs),
    /// Measure how large data sets or large requests delay other clients
    Size(size::SizeArgs),
    /// Write, read or list objects in an S3 store
    Object(objects::ObjectArgs),
    /// Write continuously and report the longest gap between successful writes
    Failover(failover::FailoverArgs),
}

/// The three-node cluster under test.
#[derive(Args, Clone)]
struct NodesArgs {
    /// Comma-separated endpoints; clients are distributed across them
    #[arg(
        long,
        default_value = "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    endpoints: Vec<String>,
}

/// Options of the workloads that support TLS and users.
#[derive(Args)]
pub struct KvArgs {
    /// The load.
    #[command(flatten)]
    pub common: CommonArgs,
    /// TLS and authentication, which [`synod_cli_base::access::access`] provides after parsing.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// Options common to all workloads.
#[derive(Args, Clone)]
pub struct CommonArgs {
    /// Comma-separated endpoints; clients are distributed across them
    #[arg(
        long,
        env = "SYNOD_ENDPOINTS",
        default_value = "127.0.0.1:2379",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub endpoints: Vec<String>,
    /// Number of clients, each with one request in flight
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Number of connections per endpoint, shared by the clients
    #[arg(long, default_value_t = 4)]
    pub connections: usize,
    /// Duration in seconds
    #[arg(long, default_value_t = 10.0)]
    pub seconds: f64,
    /// Stop after this many requests (0 to stop only after --seconds)
    #[arg(long, default_value_t = 0)]
    pub requests: u64,
    /// Fixed rate in requests per second (0 to send as fast as responses arrive)
    #[arg(long, default_value_t = 0.0)]
    pub rate: f64,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000)]
    pub keys: u64,
    /// Write every key once, in order, and stop
    #[arg(long)]
    pub fill: bool,
    /// Assume that the keys exist, and skip writing them before reading
    #[arg(long)]
    pub filled: bool,
    /// Number of keys per range request
    #[arg(long, default_value_t = 100)]
    pub limit: i64,
    /// Read the member's local state without contacting other members
    #[arg(long)]
    pub serializable: bool,
    /// Warm-up time before measuring, in seconds
    #[arg(long, default_value_t = 1.0)]
    pub warmup: f64,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub output: OutputFormat,
}

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text
    Text,
    /// One JSON object on one line
    Json,
}

/// The results of a benchmark. Latencies are in milliseconds.
#[derive(Serialize, Debug)]
pub struct BenchReport {
    /// The workload's name.
    pub load: &'static str,
    /// Number of clients.
    pub clients: usize,
    /// Number of successful requests.
    pub ok: u64,
    /// Number of failed requests.
    pub failed: u64,
    /// Length of the measurement in seconds.
    pub seconds: f64,
    /// Successful requests per second.
    pub per_second: f64,
    /// Median latency.
    pub p50_ms: f64,
    /// 90th percentile latency.
    pub p90_ms: f64,
    /// 99th percentile latency.
    pub p99_ms: f64,
    /// 99.9th percentile latency.
    pub p999_ms: f64,
    /// Maximum latency.
    pub max_ms: f64,
    /// A sample error message.
    pub error: Option<String>,
}

/// Runs `synod bench`.
pub fn run(args: BenchArgs) -> CliResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start a runtime: {e}"))?;
    runtime.block_on(async {
        match args.load {
            Workload::Nothing(a) => noop_server::run(a).await,
            Workload::Put(c) => kv::run("put", c, kv::KvOperation::Put).await,
            Workload::Get(c) => kv::run("get", c, kv::KvOperation::Get).await,
            Workload::Range(c) => kv::run("range", c, kv::KvOperation::Range).await,
            Workload::Txn(c) => kv::run("txn", c, kv::KvOperation::Txn).await,
            Workload::Batch(c) => kv::run("batch", c, kv::KvOperation::Batch).await,
            Workload::Transfer(c) => kv::run("transfer", c, kv::KvOperation::Transfer).await,
            Workload::Lease(c) => kv::run("lease", c, kv::KvOperation::Lease).await,
            Workload::Lock(c) => kv::run("lock", c, kv::KvOperation::Lock).await,
            Workload::FencedLock(c) => kv::run("fenced-lock", c, kv::KvOperation::FencedLock).await,
            Workload::ZookeeperLock(c) => zookeeper::run(zookeeper::ZkOperation::Lock, c).await,
            Workload::Zookeeper { kind, common } => zookeeper::run(kind, common).await,
            Workload::Consul { kind, waiting, common } => consul::run(kind, waiting, common).await,
            Workload::Session(s) => session::run(s).await,
            Workload::Service(s) => service::run(s).await,
            Workload::Worker(w) => service::work(w).await,
            Workload::Detector(d) => detector::run(d).await,
            Workload::Reporter(r) => detector::report(r).await,
            Workload::Ranker(args) => ranker::run(&args),
            Workload::Series(s) => s.run().await,
            Workload::Page(p) => p.run().await,
            Workload::Watch(w) => watch::run(w).await,
            Workload::Size(s) => size::run(s).await,
            Workload::Object(o) => objects::run(o).await,
            Workload::Failover(f) => failover::run(f).await,
        }
    })
}

/// Creates a histogram for latencies in microseconds.
pub(crate) fn histogram() -> Histogram<u64> {
    // One microsecond to ten minutes with three significant digits is always valid.
    Histogram::new_with_bounds(1, 600_000_000, 3).expect("invalid histogram bounds")
}

impl BenchReport {
    pub(crate) fn new(
        load: &'static str,
        clients: usize,
        latencies: &Histogram<u64>,
        failed: u64,
        seconds: f64,
        error: Option<String>,
    ) -> BenchReport {
        let quantile_ms = |q: f64| latencies.value_at_quantile(q) as f64 / 1e3;
        BenchReport {
            load,
            clients,
            ok: latencies.len(),
            failed,
            seconds,
            per_second: latencies.len() as f64 / seconds,
            p50_ms: quantile_ms(0.5),
            p90_ms: quantile_ms(0.9),
            p99_ms: quantile_ms(0.99),
            p999_ms: quantile_ms(0.999),
            max_ms: latencies.max() as f64 / 1e3,
            error,
        }
    }

    pub(crate) fn print(&self, output: OutputFormat) {
        match output {
            OutputFormat::Json => println!("{}", serde_json::to_string(self).unwrap_or_default()),
            OutputFormat::Text => {
                println!(
                    "{} {} clients: {:.0}/s  ({} answered, {} failed, {:.1} s)",
                    self.load, self.clients, self.per_second, self.ok, self.failed, self.seconds
                );
                println!(
                    "  latency ms: p50 {:.2}  p90 {:.2}  p99 {:.2}  p99.9 {:.2}  max {:.2}",
                    self.p50_ms, self.p90_ms, self.p99_ms, self.p999_ms, self.max_ms
                );
                if let Some(e) = &self.error {
                    println!("  an error: {e}");
                }
            }
        }
    }
}

/// Shows a workload's progress on the terminal. Never returns.
pub(crate) async fn show_progress(label: &'static str, total: Duration, count: impl Fn() -> u64) {
    if !std::io::stderr().is_terminal() {
        return std::future::pending().await;
    }
    let started_at = Instant::now();
    let mut previous_count = 0;
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = count();
        let done = started_at.elapsed().as_secs_f64();
        let total = total.as_secs_f64();
        eprint!(
            "\r{label}: {done:.0} of {total:.0} s, {now} done, {}/s  ",
            (now - previous_count) * 2
        );
        previous_count = now;
    }
}
