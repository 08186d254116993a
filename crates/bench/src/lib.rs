//! `synod bench`: a load generator for any etcd endpoint, Synod or not.
//!
//! By default, clients run in a closed loop. With `--rate`, requests are scheduled at fixed times
//! and latency counts from the scheduled time, so that coordinated omission does not hide a server
//! stall.

mod conn;
mod detector;
mod failover;
mod kv;
mod latency_probe;
mod noop_server;
mod objects;
mod process_stats;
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
use synod_supervisor::Outcome;

/// Arguments of `synod bench`.
#[derive(Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    load: Workload,
}

#[derive(Subcommand)]
enum Workload {
    /// Write one key a request
    Put(CommonArgs),
    /// Read one key a request (writes the keys first)
    Get(CommonArgs),
    /// Read --limit keys a request (writes the keys first)
    Range(CommonArgs),
    /// Compare, then write, one transaction a request
    Txn(CommonArgs),
    /// Write 100 neighbouring keys a request; --keys counts these hundreds
    Batch(CommonArgs),
    /// Write bench/N and bench-too/N at once: in two cells, if one has the prefix bench-too/
    Transfer(CommonArgs),
    /// Grant and revoke a lease, as one request
    Lease(CommonArgs),
    /// Take and give back one of --keys locks, by etcd's interface
    Lock(CommonArgs),
    /// The same by Synod's own interface, with sequencers
    FencedLock(CommonArgs),
    /// The locks of a ZooKeeper, by its recipe, with a connection for each client
    #[command(hide = true)]
    ZookeeperLock(CommonArgs),
    /// Ask any ZooKeeper endpoint, with a session and a connection for each client
    Zookeeper {
        /// What each request does
        #[arg(value_enum)]
        kind: zookeeper::ZkOperation,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Keep many sessions that do nothing, and see what they cost the servers
    Session(session::SessionArgs),
    /// Kill the active instance of a service again and again, and time the switch
    Service(service::ServiceArgs),
    /// What the instances of that service do
    #[command(hide = true)]
    Worker(service::WorkerArgs),
    /// Judge an instance's reports: false suspicions, and time to a true one
    Detector(detector::DetectorArgs),
    /// The process that reports
    #[command(hide = true)]
    Reporter(detector::ReporterArgs),
    /// A server that does nothing, to compare with
    #[command(hide = true)]
    Nothing(noop_server::NoopArgs),
    /// Push the series of a made-up fleet by remote-write
    Series(series::SeriesArgs),
    /// Show them as a page to scrape
    #[command(hide = true)]
    Page(series::PageArgs),
    /// Deliver each write to many watchers
    Watch(watch::WatchArgs),
    /// Have much of something, or ask for much at once, and see how long others wait
    Size(size::SizeArgs),
    /// Write, read or list the objects of an S3 store
    Object(objects::ObjectArgs),
    /// Write steadily and report the longest time without a success
    Failover(failover::FailoverArgs),
}

/// The cluster of three that a load is put on.
#[derive(Args, Clone)]
struct NodesArgs {
    /// Endpoints, separated by commas; clients are spread over them
    #[arg(
        long,
        default_value = "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    endpoints: Vec<String>,
}

/// What all loads share.
#[derive(Args, Clone)]
pub struct CommonArgs {
    /// Endpoints, separated by commas; clients are spread over them
    #[arg(
        long,
        env = "SYNOD_ENDPOINTS",
        default_value = "127.0.0.1:2379",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub endpoints: Vec<String>,
    /// Clients, each with one request in flight
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Connections to each endpoint that the clients share
    #[arg(long, default_value_t = 4)]
    pub connections: usize,
    /// How long, in seconds
    #[arg(long, default_value_t = 10.0)]
    pub seconds: f64,
    /// Stop after so many requests (0: after --seconds only)
    #[arg(long, default_value_t = 0)]
    pub requests: u64,
    /// Requests per second at fixed times (0: as fast as answers come)
    #[arg(long, default_value_t = 0.0)]
    pub rate: f64,
    /// Bytes of a value
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Different keys
    #[arg(long, default_value_t = 10_000)]
    pub keys: u64,
    /// Write every key once, in order, and stop
    #[arg(long)]
    pub fill: bool,
    /// The keys are there already: do not write them before reading
    #[arg(long)]
    pub filled: bool,
    /// Keys of a range
    #[arg(long, default_value_t = 100)]
    pub limit: i64,
    /// Read what the member has, without asking the others
    #[arg(long)]
    pub serializable: bool,
    /// Seconds before counting starts
    #[arg(long, default_value_t = 1.0)]
    pub warmup: f64,
    /// How to print the result
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub output: OutputFormat,
}

/// How a result is printed.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// For people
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
pub fn run(args: BenchArgs) -> Outcome {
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
            Workload::Session(s) => session::run(s).await,
            Workload::Service(s) => service::run(s).await,
            Workload::Worker(w) => service::work(w).await,
            Workload::Detector(d) => detector::run(d).await,
            Workload::Reporter(r) => detector::report(r).await,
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
    Histogram::new_with_bounds(1, 600_000_000, 3).expect("valid bounds")
}

impl BenchReport {
    pub(crate) fn new(
        load: &'static str,
        clients: usize,
        h: &Histogram<u64>,
        failed: u64,
        seconds: f64,
        error: Option<String>,
    ) -> BenchReport {
        let at = |q: f64| h.value_at_quantile(q) as f64 / 1e3;
        BenchReport {
            load,
            clients,
            ok: h.len(),
            failed,
            seconds,
            per_second: h.len() as f64 / seconds,
            p50_ms: at(0.5),
            p90_ms: at(0.9),
            p99_ms: at(0.99),
            p999_ms: at(0.999),
            max_ms: h.max() as f64 / 1e3,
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
pub(crate) async fn show_progress(what: &'static str, total: Duration, count: impl Fn() -> u64) {
    if !std::io::stderr().is_terminal() {
        return std::future::pending().await;
    }
    let begun = Instant::now();
    let mut before = 0;
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (now, done) = (count(), begun.elapsed().as_secs_f64());
        let total = total.as_secs_f64();
        eprint!("\r{what}: {done:.0} of {total:.0} s, {now} done, {}/s  ", (now - before) * 2);
        before = now;
    }
}
