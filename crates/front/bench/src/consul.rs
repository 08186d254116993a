//! Workloads for the keys of Consul's HTTP API, with one connection per client.

use super::{BenchReport, CommonArgs, histogram, show_progress};
use crate::CliResult;
use hdrhistogram::Histogram;
use http::{Method, Request};
use http_body_util::BodyExt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_http_client::{Body, Http1Sender};
use tokio::task::{JoinSet, LocalSet};

/// Operation to benchmark.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ConsulOperation {
    /// Write one of --keys keys
    Put,
    /// Read one of --keys keys with ?consistent (writes the keys first)
    Get,
}

struct Connection {
    host: String,
    sender: Http1Sender,
}

impl Connection {
    async fn open(args: &CommonArgs, number: usize) -> CliResult<Connection> {
        let host = args.endpoints[number % args.endpoints.len()].clone();
        Ok(Connection { sender: crate::conn::http1(&host).await?, host })
    }

    /// Sends a request for a key below `bench/`, and returns the `X-Consul-Index` or 0.
    async fn call(&mut self, method: Method, key: &str, body: Vec<u8>) -> CliResult<u64> {
        let request = Request::builder().method(method).uri(format!("/v1/kv/bench/{key}"));
        let request = request.header("host", &self.host).body(Body::full(body.into()));
        let request = request.map_err(|e| e.to_string())?;
        self.sender.ready().await.map_err(|e| e.to_string())?;
        let response = self.sender.send_request(request).await.map_err(|e| e.to_string())?;
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|e| e.to_string())?.to_bytes();
        if !head.status.is_success() {
            return Err(format!("{}: {}", head.status, String::from_utf8_lossy(&body)));
        }
        let index = head.headers.get("x-consul-index").and_then(|index| index.to_str().ok());
        Ok(index.and_then(|index| index.parse().ok()).unwrap_or(0))
    }
}

/// Writes the keys `PREFIX0`, `PREFIX1` and so on.
async fn fill(args: &CommonArgs, prefix: &'static str, keys: usize) -> CliResult {
    const WRITERS: usize = 32;
    let mut writers = JoinSet::new();
    for first in 0..WRITERS.min(keys) {
        let mut connection = Connection::open(args, first).await?;
        let value = vec![b'v'; args.value_bytes];
        writers.spawn_local(async move {
            for key in (first..keys).step_by(WRITERS) {
                connection.call(Method::PUT, &format!("{prefix}{key}"), value.clone()).await?;
            }
            CliResult::Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

/// Keeps a blocking query open on each of `count` keys that the load does not write. A task ends
/// only with an error.
async fn start_blocking_queries(args: &CommonArgs, count: usize) -> CliResult<JoinSet<CliResult>> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, connecting reports the limit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    fill(args, "idle/", count).await?;
    let mut queries = JoinSet::new();
    for number in 0..count {
        let mut connection = Connection::open(args, number).await?;
        let mut index = connection.call(Method::GET, &format!("idle/{number}"), Vec::new()).await?;
        queries.spawn_local(async move {
            loop {
                let key = format!("idle/{number}?index={index}");
                index = connection.call(Method::GET, &key, Vec::new()).await?;
            }
        });
    }
    Ok(queries)
}

struct Load {
    kind: ConsulOperation,
    args: CommonArgs,
    warmup_end: Instant,
    end: Instant,
    latencies: RefCell<Histogram<u64>>,
}

async fn client(load: Rc<Load>, number: usize, mut connection: Connection) -> CliResult {
    // Servers skip a write of an equal value, so the values differ between runs too.
    let mut rng = Rng::new((u64::from(std::process::id()) << 32) + number as u64);
    loop {
        let begun = Instant::now();
        let key = rng.below(load.args.keys.max(1));
        if begun >= load.end {
            return Ok(());
        }
        match load.kind {
            ConsulOperation::Put => {
                let mut value = rng.next_u64().to_le_bytes().to_vec();
                value.resize(load.args.value_bytes, b'v');
                connection.call(Method::PUT, &key.to_string(), value).await?
            }
            ConsulOperation::Get => {
                connection.call(Method::GET, &format!("{key}?consistent"), Vec::new()).await?
            }
        };
        if begun >= load.warmup_end {
            load.latencies.borrow_mut().saturating_record(begun.elapsed().as_micros() as u64);
        }
    }
}

/// Runs `synod bench consul`.
pub async fn run(kind: ConsulOperation, waiting: usize, args: CommonArgs) -> CliResult {
    if args.rate > 0.0 || args.requests > 0 || args.fill || args.serializable {
        return Err(
            "bench consul does not take --rate, --requests, --fill or --serializable".into()
        );
    }
    LocalSet::new().run_until(measure(kind, waiting, args)).await
}

async fn measure(kind: ConsulOperation, waiting: usize, args: CommonArgs) -> CliResult {
    let name = if kind == ConsulOperation::Put { "consul-put" } else { "consul-get" };
    if kind == ConsulOperation::Get && !args.filled {
        fill(&args, "", args.keys as usize).await?;
    }
    let mut queries = start_blocking_queries(&args, waiting).await?;
    let mut connections = Vec::new();
    for number in 0..args.clients {
        connections.push(Connection::open(&args, number).await?);
    }
    let count_from = Instant::now() + Duration::from_secs_f64(args.warmup);
    let end = count_from + Duration::from_secs_f64(args.seconds);
    let load = Rc::new(Load {
        kind,
        args,
        warmup_end: count_from,
        end,
        latencies: RefCell::new(histogram()),
    });
    let mut clients = JoinSet::new();
    for (number, connection) in connections.into_iter().enumerate() {
        clients.spawn_local(client(load.clone(), number, connection));
    }
    let done = || load.latencies.borrow().len();
    let mut results = tokio::select! {
        results = clients.join_all() => results,
        () = show_progress(name, end - Instant::now(), done) => Vec::new(),
    };
    results.extend(std::iter::from_fn(|| queries.try_join_next()).flatten());
    let mut errors: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    let failed = errors.len() as u64;
    let args = &load.args;
    let latencies = load.latencies.borrow();
    let report =
        BenchReport::new(name, args.clients, &latencies, failed, args.seconds, errors.pop());
    report.print(args.output);
    if report.ok == 0 {
        return Err(report.error.unwrap_or_else(|| "no request was answered".into()));
    }
    Ok(())
}
