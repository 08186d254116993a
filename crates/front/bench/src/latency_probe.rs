//! Measures the latency that light clients see while a heavy client runs.

use super::conn::{Conn, frame};
use crate::CliResult;
use prost::Message;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;

/// Delay between a client's requests.
const PAUSE: Duration = Duration::from_millis(20);
/// TTL of the renewed leases, in seconds.
const TTL_S: i64 = 60;

/// Maximum latencies of small requests in milliseconds, including retries.
#[derive(Clone, Copy, Default, Serialize)]
pub struct MaxLatencies {
    /// Serializable reads of one key.
    pub read_ms: f64,
    /// Writes of one key.
    pub write_ms: f64,
    /// Renewals of a lease.
    pub renewal_ms: f64,
}

/// Light clients for each node. They run on their own thread, so that the heavy client's
/// computation does not delay them.
pub struct LatencyProbes {
    stopping: Arc<AtomicBool>,
    thread: JoinHandle<CliResult<MaxLatencies>>,
}

impl LatencyProbes {
    /// Starts the clients.
    pub fn start(endpoints: &[String]) -> LatencyProbes {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let endpoints = endpoints.to_vec();
        let stopping = stop_flag.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(|e| e.to_string())?.block_on(run_probes(endpoints, stopping))
        });
        LatencyProbes { stopping: stop_flag, thread }
    }

    /// Stops the clients and returns their maximum latencies.
    pub fn stop(self) -> CliResult<MaxLatencies> {
        self.stopping.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| "a client panicked".to_owned())?
    }
}

async fn run_probes(endpoints: Vec<String>, stopping: Arc<AtomicBool>) -> CliResult<MaxLatencies> {
    let key = || "others/key".into();
    let read = pb::RangeRequest { key: key(), serializable: true, ..Default::default() };
    let write = pb::PutRequest { key: key(), value: "value".into(), ..Default::default() };
    let mut reads = Vec::new();
    let mut writes = Vec::new();
    let mut renewals = Vec::new();
    for endpoint in &endpoints {
        let conn = Conn::open(endpoint).await?;
        let grant = frame(&pb::LeaseGrantRequest { ttl: TTL_S, id: 0 });
        let lease: pb::LeaseGrantResponse =
            conn.unary("/etcdserverpb.Lease/LeaseGrant", grant).await?;
        let renew = pb::LeaseKeepAliveRequest { id: lease.id };
        let spawn_probe = |path, message| {
            synod_task::spawn(max_latency(conn.clone(), path, message, stopping.clone()))
        };
        reads.push(spawn_probe("/etcdserverpb.KV/Range", frame(&read)));
        writes.push(spawn_probe("/etcdserverpb.KV/Put", frame(&write)));
        renewals.push(spawn_probe("/etcdserverpb.Lease/LeaseKeepAlive", frame(&renew)));
    }
    let mut latencies = MaxLatencies::default();
    for (request, longest) in [
        (reads, &mut latencies.read_ms),
        (writes, &mut latencies.write_ms),
        (renewals, &mut latencies.renewal_ms),
    ] {
        for client in request {
            *longest = longest.max(client.await.map_err(|e| e.to_string())?);
        }
    }
    Ok(latencies)
}

/// Timeout for requests still in flight at the end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// An empty message type. Any response decodes into it.
#[derive(Clone, PartialEq, Message)]
struct AnyMessage {}

/// Repeats a request, and returns the maximum latency in milliseconds.
async fn max_latency(
    conn: Conn,
    path: &str,
    message: bytes::Bytes,
    stopping: Arc<AtomicBool>,
) -> f64 {
    let mut longest = Duration::ZERO;
    while !stopping.load(Ordering::Relaxed) {
        let started_at = Instant::now();
        let request = async {
            while conn.unary::<AnyMessage>(path, message.clone()).await.is_err()
                && !stopping.load(Ordering::Relaxed)
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let drain_deadline = async {
            while !stopping.load(Ordering::Relaxed) {
                tokio::time::sleep(PAUSE).await;
            }
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = request => {}
            () = drain_deadline => {}
        }
        longest = longest.max(started_at.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    longest.as_secs_f64() * 1e3
}
