//! Measures event throughput to many watchers of one key, and checks that no event is lost.

use super::conn::{Conn, frame};
use super::{BenchReport, OutputFormat, histogram};
use crate::CliResult;
use clap::Args;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use tonic::transport::Endpoint;

/// Arguments of `synod bench watch`.
#[derive(Args, Clone)]
pub struct WatchArgs {
    /// Comma-separated endpoints; watchers are distributed across them
    #[arg(
        long,
        env = "SYNOD_ENDPOINTS",
        default_value = "127.0.0.1:2379",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    endpoints: Vec<String>,
    /// Number of watchers on the key, each with its own stream
    #[arg(long, default_value_t = 100)]
    watchers: usize,
    /// Number of connections per endpoint, shared by the watchers
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Number of writers, each with one request in flight
    #[arg(long, default_value_t = 4)]
    clients: usize,
    /// Duration in seconds
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Value size in bytes (at least 8, to hold the write timestamp)
    #[arg(long, default_value_t = 64)]
    value_bytes: usize,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

struct WatchStats {
    started: Instant,
    events: Cell<u64>,
    writes: Cell<u64>,
    latencies: RefCell<hdrhistogram::Histogram<u64>>,
    error: RefCell<Option<String>>,
}

const KEY: &[u8] = b"bench/watched";

pub async fn run(args: WatchArgs) -> CliResult {
    let stats = Rc::new(WatchStats {
        started: Instant::now(),
        events: Cell::new(0),
        writes: Cell::new(0),
        latencies: RefCell::new(histogram()),
        error: RefCell::new(None),
    });
    let local = tokio::task::LocalSet::new();
    let report = local.run_until(drive(args.clone(), stats.clone())).await?;
    report.print(args.output);
    let want = stats.writes.get() * args.watchers as u64;
    let received = stats.events.get();
    if want != received {
        return Err(format!("{want} events were expected, but {received} arrived"));
    }
    Ok(())
}

async fn drive(args: WatchArgs, stats: Rc<WatchStats>) -> CliResult<BenchReport> {
    let mut channels = Vec::new();
    for _ in 0..args.connections {
        for e in &args.endpoints {
            let url = format!("http://{}", e.trim_start_matches("http://"));
            let endpoint = Endpoint::from_shared(url).map_err(|e| e.to_string())?;
            let endpoint = endpoint
                .tcp_nodelay(true)
                .initial_stream_window_size(4 << 20)
                .initial_connection_window_size(64 << 20);
            channels.push(endpoint.connect().await.map_err(|e| format!("cannot connect: {e}"))?);
        }
    }
    let mut ready = Vec::new();
    for i in 0..args.watchers {
        let client = WatchClient::new(channels[i % channels.len()].clone());
        let (tx, rx) = tokio::sync::oneshot::channel();
        tokio::task::spawn_local(watcher(client, stats.clone(), tx));
        ready.push(rx);
    }
    for rx in ready {
        if rx.await.is_err() {
            let error = stats.error.borrow().clone();
            return Err(error.unwrap_or_else(|| "a watch was not created".into()));
        }
    }
    let started = Instant::now();
    let mut writers = Vec::new();
    for i in 0..args.clients {
        let conn = Conn::open(&args.endpoints[i % args.endpoints.len()]).await?;
        writers.push(tokio::task::spawn_local(writer(conn, stats.clone(), args.clone(), started)));
    }
    for w in writers {
        w.await.map_err(|e| e.to_string())?;
    }
    // Wait for events in flight; they count, and so does their delivery time.
    let expected = stats.writes.get() * args.watchers as u64;
    let deadline = Instant::now() + Duration::from_secs(20);
    while stats.events.get() < expected && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let seconds = started.elapsed().as_secs_f64();
    let latencies = stats.latencies.borrow();
    let missing = expected - stats.events.get().min(expected);
    let error = stats.error.borrow().clone();
    Ok(BenchReport::new("watch", args.watchers, &latencies, missing, seconds, error))
}

async fn writer(conn: Conn, stats: Rc<WatchStats>, args: WatchArgs, started: Instant) {
    while started.elapsed().as_secs_f64() < args.seconds {
        let mut value = vec![0; args.value_bytes.max(8)];
        value[..8].copy_from_slice(&(stats.started.elapsed().as_micros() as u64).to_le_bytes());
        let put = pb::PutRequest { key: KEY.into(), value: value.into(), ..Default::default() };
        match conn.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", frame(&put)).await {
            Ok(_) => stats.writes.set(stats.writes.get() + 1),
            Err(e) => {
                *stats.error.borrow_mut() = Some(e);
                return;
            }
        }
    }
}

async fn watcher(
    mut client: WatchClient<tonic::transport::Channel>,
    stats: Rc<WatchStats>,
    created: tokio::sync::oneshot::Sender<()>,
) {
    let create = pb::WatchCreateRequest { key: KEY.into(), ..Default::default() };
    let request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    // The request stream must stay open, or the watch ends.
    let (tx, rx) = tokio::sync::mpsc::channel(1);
    let _ = tx.send(request).await;
    let stream = tokio_stream::wrappers::ReceiverStream::new(rx);
    let stream_response = match client.watch(stream).await {
        Ok(answer) => answer,
        Err(e) => {
            *stats.error.borrow_mut() = Some(e.to_string());
            return;
        }
    };
    let mut responses = stream_response.into_inner();
    let mut created = Some(created);
    while let Ok(Some(response)) = responses.message().await {
        if response.created
            && let Some(created) = created.take()
        {
            let _ = created.send(());
        }
        let now = stats.started.elapsed().as_micros() as u64;
        for event in &response.events {
            let value = event.kv.as_ref().map(|kv| &kv.value);
            if let Some(Ok(sent)) = value.and_then(|v| v.get(..8)).map(<[u8; 8]>::try_from) {
                let us = now.saturating_sub(u64::from_le_bytes(sent));
                let _ = stats.latencies.borrow_mut().record(us.max(1));
            }
            stats.events.set(stats.events.get() + 1);
        }
    }
}
