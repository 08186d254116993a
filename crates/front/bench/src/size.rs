//! Measures the server cost of one very large workload, and its effect on other clients' latency.

use super::conn::{Conn, frame};
use super::latency_probe::{LatencyProbes, MaxLatencies};
use super::process_stats::ServerProcesses;
use super::{NodesArgs, OutputFormat};
use crate::CliResult;
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::any::Any;
use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_api_proto::synod::v1;
use synod_api_proto::v3lockpb;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

/// Workload to scale up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum SizeWorkload {
    /// Write keys in transactions of 100
    Keys,
    /// Read the first page of 100 keys
    Page,
    /// Count the keys
    Count,
    /// Read all keys in one request
    Read,
    /// Delete all keys in one request
    Delete,
    /// Revoke a lease that holds all keys
    Revoke,
    /// Create watchers on one key each, 1,000 per stream
    Watchers,
    /// Renew 10-second leases over one stream
    Leases,
    /// Queue clients on one lock
    Waiters,
    /// Register instances of one service
    Instances,
}

/// Arguments of `synod bench size`.
#[derive(Args, Clone)]
pub struct SizeArgs {
    /// Workload to scale up
    what: SizeWorkload,
    /// Number of keys, watchers, leases, waiters or instances
    #[arg(long, default_value_t = 10_000)]
    size: u64,
    /// Value size in bytes
    #[arg(long, default_value_t = 64)]
    value_bytes: usize,
    #[command(flatten)]
    cluster: NodesArgs,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

/// The measured cost of a workload.
#[derive(Serialize)]
struct WorkloadCost {
    load: SizeWorkload,
    size: u64,
    /// Number of keys, requests, watchers, renewals, locks or instances.
    done: u64,
    seconds: f64,
    /// Server CPU time per item, in milliseconds.
    cpu_ms: f64,
    /// Increase in total server memory.
    memory_mib: f64,
    /// Largest increase in one server's memory at any moment.
    node_peak_mib: f64,
    /// Number of leases that expired despite renewals, or were never granted.
    lost: u64,
    /// Maximum latencies of the other clients.
    #[serde(rename = "others")]
    probe_latencies: MaxLatencies,
}

const PREFIX: &str = "size/";
const PUTS_PER_TXN: u64 = 100;
/// Number of repetitions of a repeated request.
const REPEATS: u64 = 300;
/// Number of watchers per stream.
const WATCHERS_PER_STREAM: u64 = 1_000;
/// Maximum number of streams per connection.
const STREAMS_PER_CONN: u64 = 200;
/// TTL of the leases, which one stream renews every third of the TTL.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// Timeout for granting all leases. Those not granted count as lost.
const GRANT_TIMEOUT: Duration = Duration::from_secs(60);
/// Duration of the renewal phase.
const RENEW_DURATION: Duration = Duration::from_secs(25);
/// Time to wait for a delete to finish after its request timed out.
const DELETE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time to wait for outstanding responses at the end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of lock handoffs between waiters.
const LOCK_HANDOFFS: u64 = 20;
/// A TTL that outlasts a run.
const HOLDER_TTL_S: i64 = 3_600;
const LOCK_NAME: &str = "size-lock";
/// Idle period for measuring the servers' baseline CPU usage.
const BASELINE_DURATION: Duration = Duration::from_secs(3);
/// Additional idle period before a deletion. For some seconds, a server retains the memory that it
/// freed after writing the keys. Reusing that memory would hide the deletion's memory use.
const SETTLE_DURATION: Duration = Duration::from_secs(12);
/// Time after a deletion during which memory and latencies are still measured.
const POST_DELETE_DURATION: Duration = Duration::from_secs(3);

const RANGE: &str = "/etcdserverpb.KV/Range";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";

pub async fn run(args: SizeArgs) -> CliResult {
    let servers = ServerProcesses::find(&args.cluster.endpoints);
    if servers.count() == 0 {
        let endpoints = args.cluster.endpoints.join(",");
        return Err(format!("no process of this machine listens at {endpoints}"));
    }
    let mut load = SizeLoad::new(&args).await?;
    if args.what == SizeWorkload::Revoke {
        let grant = frame(&pb::LeaseGrantRequest { ttl: HOLDER_TTL_S, id: 0 });
        load.lease = load.conns[0].unary::<pb::LeaseGrantResponse>(GRANT, grant).await?.id;
    }
    let is_deletion = matches!(args.what, SizeWorkload::Delete | SizeWorkload::Revoke);
    if is_deletion
        || matches!(args.what, SizeWorkload::Page | SizeWorkload::Count | SizeWorkload::Read)
    {
        load.fill().await?;
    }
    let probes = LatencyProbes::start(&args.cluster.endpoints);
    if is_deletion {
        tokio::time::sleep(SETTLE_DURATION).await;
    }
    tokio::time::sleep(BASELINE_DURATION).await;
    let cpu = servers.cpu_s();
    let memory = servers.memory_mib();
    tokio::time::sleep(BASELINE_DURATION).await;
    let idle_cpu_rate = (servers.cpu_s() - cpu) / BASELINE_DURATION.as_secs_f64();
    let cpu = servers.cpu_s();
    let begun = Instant::now();
    let work = async {
        let (done, lost) = load.run(args.what).await?;
        let seconds = begun.elapsed().as_secs_f64();
        if is_deletion {
            // The other nodes may finish later than the one that answered.
            for conn in &load.conns {
                wait_empty(conn, "a node has not deleted the keys".into()).await?;
            }
            tokio::time::sleep(POST_DELETE_DURATION).await;
        }
        Ok::<_, String>((done, lost, seconds))
    };
    let (result, node_peak_mib) = servers.peak_growth_mib(work).await;
    let (done, lost, seconds) = result?;
    let cpu_used_s =
        (servers.cpu_s() - cpu - idle_cpu_rate * begun.elapsed().as_secs_f64()).max(0.0);
    let cost = WorkloadCost {
        load: args.what,
        size: args.size,
        done,
        seconds,
        cpu_ms: cpu_used_s * 1e3 / done.max(1) as f64,
        memory_mib: servers.memory_mib() - memory,
        node_peak_mib,
        lost,
        probe_latencies: probes.stop()?,
    };
    print(&cost, args.output);
    Ok(())
}

fn print(cost: &WorkloadCost, output: OutputFormat) {
    if output == OutputFormat::Json {
        println!("{}", serde_json::to_string(cost).unwrap_or_default());
        return;
    }
    let WorkloadCost {
        size, done, seconds, cpu_ms, memory_mib, lost, probe_latencies: others, ..
    } = cost;
    let name = format!("{:?}", cost.load).to_lowercase();
    println!("{name}, size {size}: {done} in {seconds:.2} s, {lost} lost");
    println!("  servers: {cpu_ms:.3} ms of CPU for each, {memory_mib:.0} MiB more");
    println!("  one server: at most {:.0} MiB more", cost.node_peak_mib);
    let MaxLatencies { read_ms, write_ms, renewal_ms } = others;
    println!(
        "  others waited at most: reads {read_ms:.0} ms, writes {write_ms:.0} ms, renewals \
         {renewal_ms:.0} ms"
    );
}

/// Runs `call` for each number in `0..count`, with at most `concurrency` in flight.
async fn for_each_concurrent<F>(
    count: u64,
    concurrency: usize,
    call: impl Fn(u64) -> F,
) -> CliResult
where
    F: Future<Output = CliResult> + Send + 'static,
{
    let mut calls = JoinSet::new();
    for number in 0..count {
        if calls.len() >= concurrency
            && let Some(done) = calls.join_next().await
        {
            done.map_err(|e| e.to_string())??;
        }
        calls.spawn(synod_task::boxed(call(number)));
    }
    while let Some(done) = calls.join_next().await {
        done.map_err(|e| e.to_string())??;
    }
    Ok(())
}

struct SizeLoad {
    conns: Vec<Conn>,
    channel: Channel,
    size: u64,
    value: bytes::Bytes,
    /// The lease of the keys, or 0.
    lease: i64,
    /// Values kept alive until the servers' memory has been measured.
    retained: Mutex<Vec<Box<dyn Any>>>,
}

impl SizeLoad {
    async fn new(args: &SizeArgs) -> CliResult<SizeLoad> {
        let endpoints = &args.cluster.endpoints;
        let streams = if args.what == SizeWorkload::Waiters { args.size } else { 0 };
        let mut conns = Vec::new();
        for number in 0..(streams / STREAMS_PER_CONN + 4) as usize {
            conns.push(Conn::open(&endpoints[number % endpoints.len()]).await?);
        }
        let url = format!("http://{}", endpoints[0].trim_start_matches("http://"));
        let endpoint = Endpoint::from_shared(url).map_err(|e| e.to_string())?.tcp_nodelay(true);
        let channel = endpoint.connect().await.map_err(|e| format!("cannot connect: {e}"))?;
        let value = vec![b'v'; args.value_bytes].into();
        Ok(SizeLoad {
            conns,
            channel,
            size: args.size,
            value,
            lease: 0,
            retained: Mutex::default(),
        })
    }

    fn retain(&self, value: impl Any) {
        self.retained.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(value));
    }

    fn conn(&self, number: u64) -> Conn {
        self.conns[number as usize % self.conns.len()].clone()
    }

    /// Writes all keys.
    async fn fill(&self) -> CliResult {
        for_each_concurrent(self.size.div_ceil(PUTS_PER_TXN), 16, |number| {
            let end = self.size.min((number + 1) * PUTS_PER_TXN);
            let put = |n: u64| pb::PutRequest {
                key: key(n),
                value: self.value.clone(),
                lease: self.lease,
                ..Default::default()
            };
            let success = (number * PUTS_PER_TXN..end).map(put).map(super::kv::put_op).collect();
            let txn = frame(&pb::TxnRequest { success, ..Default::default() });
            let conn = self.conn(number);
            async move { conn.unary::<pb::TxnResponse>("/etcdserverpb.KV/Txn", txn).await.map(drop) }
        })
        .await
    }

    /// Runs the workload, and returns the numbers of completed items and lost leases.
    async fn run(&self, workload: SizeWorkload) -> CliResult<(u64, u64)> {
        let key_range = all_keys();
        let done = match workload {
            SizeWorkload::Keys => self.fill().await.map(|()| self.size),
            SizeWorkload::Page => {
                self.repeat_range(pb::RangeRequest { limit: 100, ..key_range }, REPEATS).await
            }
            SizeWorkload::Count => {
                self.repeat_range(pb::RangeRequest { count_only: true, ..key_range }, REPEATS).await
            }
            SizeWorkload::Read => self.repeat_range(key_range, 1).await,
            SizeWorkload::Delete => {
                let key = key_range.key;
                let range_end = key_range.range_end;
                let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
                let path = "/etcdserverpb.KV/DeleteRange";
                let response = self.conns[0].unary(path, frame(&delete)).await;
                let done = match response {
                    Ok(pb::DeleteRangeResponse { deleted, .. }) => expect_count(deleted, self.size),
                    // Servers time out after seven seconds but keep deleting.
                    Err(reason) => wait_empty(&self.conns[0], reason).await,
                };
                done.map(|()| 1)
            }
            SizeWorkload::Revoke => {
                let revoke = frame(&pb::LeaseRevokeRequest { id: self.lease });
                let path = "/etcdserverpb.Lease/LeaseRevoke";
                let response = self.conns[0].unary::<pb::LeaseRevokeResponse>(path, revoke).await;
                let reason = response.err().unwrap_or_else(|| "keys outlived their lease".into());
                wait_empty(&self.conns[0], reason).await.map(|()| 1)
            }
            SizeWorkload::Watchers => self.watch().await,
            SizeWorkload::Leases => return self.renew().await,
            SizeWorkload::Waiters => self.contend_lock().await,
            SizeWorkload::Instances => self.register().await,
        };
        done.map(|done| (done, 0))
    }

    async fn repeat_range(&self, range: pb::RangeRequest, repeats: u64) -> CliResult<u64> {
        let range = frame(&range);
        for _ in 0..repeats {
            let response: pb::RangeResponse = self.conns[0].unary(RANGE, range.clone()).await?;
            expect_count(response.count, self.size)?;
        }
        Ok(repeats)
    }

    /// Watches the keys, and returns the number of watchers once all are confirmed.
    async fn watch(&self) -> CliResult<u64> {
        let mut streams = Vec::new();
        let mut next = 0;
        while next < self.size {
            let end = self.size.min(next + WATCHERS_PER_STREAM);
            let (to, requests) = tokio::sync::mpsc::channel(64);
            let mut client = WatchClient::new(self.channel.clone());
            let keys = next..end;
            let sender = synod_task::spawn(async move {
                for number in keys {
                    let create = pb::WatchCreateRequest { key: key(number), ..Default::default() };
                    let union = pb::watch_request::RequestUnion::CreateRequest(create);
                    let _ = to.send(pb::WatchRequest { request_union: Some(union) }).await;
                }
                // The stream lasts as long as its sender.
                to
            });
            let responses = client.watch(ReceiverStream::new(requests)).await;
            let mut responses = responses.map_err(|e| e.to_string())?.into_inner();
            let mut created = 0;
            while created < end - next {
                let response = responses.message().await.map_err(|e| e.to_string())?;
                created += u64::from(response.ok_or("a stream of watchers ended")?.created);
            }
            streams.push((sender.await, responses));
            next = end;
        }
        self.retain(streams);
        Ok(self.size)
    }

    /// Grants leases while one stream renews them all. Returns the numbers of renewals and lost
    /// leases.
    async fn renew(&self) -> CliResult<(u64, u64)> {
        let leases = Arc::new(Mutex::new(Vec::new()));
        let (to, requests) = tokio::sync::mpsc::channel(1_024);
        let shared_leases = leases.clone();
        let send_task = synod_task::spawn(async move {
            let mut ticker = tokio::time::interval(LEASE_TTL / 3);
            loop {
                ticker.tick().await;
                let ids: Vec<i64> =
                    shared_leases.lock().unwrap_or_else(PoisonError::into_inner).clone();
                for id in ids {
                    if to.send(pb::LeaseKeepAliveRequest { id }).await.is_err() {
                        return;
                    }
                }
            }
        });
        let mut client = LeaseClient::new(self.channel.clone());
        let (end, mut ended) = tokio::sync::oneshot::channel::<()>();
        let receive_task = synod_task::spawn(async move {
            // etcd sends headers only at the first renewal, so grants must run concurrently.
            let responses = client.lease_keep_alive(ReceiverStream::new(requests)).await;
            let mut responses = responses.map_err(|e| e.to_string())?.into_inner();
            let mut renewed = 0;
            let mut lost = BTreeSet::new();
            loop {
                let response = tokio::select! {
                    response = responses.message() => response,
                    _ = &mut ended => break,
                };
                let Ok(Some(response)) = response else { break };
                renewed += 1;
                if response.ttl <= 0 {
                    lost.insert(response.id);
                }
            }
            Ok::<_, String>((renewed, lost.len() as u64))
        });
        let grant = frame(&pb::LeaseGrantRequest { ttl: LEASE_TTL.as_secs() as i64, id: 0 });
        let granted = for_each_concurrent(self.size, 64, |number| {
            let conn = self.conn(number);
            let grant = grant.clone();
            let leases = leases.clone();
            async move {
                let lease: pb::LeaseGrantResponse = conn.unary(GRANT, grant).await?;
                leases.lock().unwrap_or_else(PoisonError::into_inner).push(lease.id);
                Ok(())
            }
        });
        // Renewals may starve new grants.
        if let Ok(done) = tokio::time::timeout(GRANT_TIMEOUT, granted).await {
            done?;
        }
        let granted = leases.lock().unwrap_or_else(PoisonError::into_inner).len() as u64;
        tokio::time::sleep(RENEW_DURATION).await;
        send_task.abort();
        // Do not wait for a server that is minutes behind.
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        drop(end);
        let (receive_task, lost) = receive_task.await.map_err(|e| e.to_string())??;
        Ok((receive_task, lost + self.size - granted))
    }

    /// Queues all clients on one lock, then hands it over a few times.
    async fn contend_lock(&self) -> CliResult<u64> {
        let (to, mut held) = tokio::sync::mpsc::channel(1);
        let mut waiters = JoinSet::new();
        for number in 0..self.size {
            let conn = self.conn(number);
            let to = to.clone();
            waiters.spawn(synod_task::boxed(async move {
                let grant = frame(&pb::LeaseGrantRequest { ttl: HOLDER_TTL_S, id: 0 });
                let lease = conn.unary::<pb::LeaseGrantResponse>(GRANT, grant).await?.id;
                let lock = frame(&v3lockpb::LockRequest { name: LOCK_NAME.into(), lease });
                let lock: v3lockpb::LockResponse = conn.unary("/v3lockpb.Lock/Lock", lock).await?;
                to.send(lock.key).await.map_err(|e| e.to_string())
            }));
        }
        let queued = pb::RangeRequest {
            key: format!("{LOCK_NAME}/").into(),
            range_end: prefix_end(&format!("{LOCK_NAME}/")),
            count_only: true,
            ..Default::default()
        };
        let queued = frame(&queued);
        while self.conns[0].unary::<pb::RangeResponse>(RANGE, queued.clone()).await?.count
            < self.size as i64
        {
            if let Some(Ok(Err(e))) = waiters.try_join_next() {
                return Err(e);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        for _ in 0..LOCK_HANDOFFS.min(self.size) {
            let key = held.recv().await.ok_or("nobody holds the lock")?;
            let unlock = frame(&v3lockpb::UnlockRequest { key });
            self.conns[0]
                .unary::<v3lockpb::UnlockResponse>("/v3lockpb.Lock/Unlock", unlock)
                .await?;
        }
        self.retain(waiters);
        Ok(self.size)
    }

    /// Registers the instances, each with its own session.
    async fn register(&self) -> CliResult<u64> {
        for_each_concurrent(self.size, 16, |number| {
            let conn = self.conn(number);
            async move {
                let open = v1::SessionOpenRequest { ttl_s: HOLDER_TTL_S, ..Default::default() };
                let open: v1::SessionOpenResponse =
                    conn.unary("/synod.v1.Session/Open", frame(&open)).await?;
                let register = v1::ServiceRegisterRequest {
                    service: "size".into(),
                    instance: format!("i{:x}", open.session),
                    session: open.session,
                    address: format!("127.0.0.1:{}", 1 + number % 65_535),
                    mode: v1::ServiceMode::ActiveActive.into(),
                    health: v1::InstanceHealth::Healthy.into(),
                    ..Default::default()
                };
                let path = "/synod.v1.Service/Register";
                conn.unary::<v1::ServiceRegisterResponse>(path, frame(&register)).await.map(drop)
            }
        })
        .await?;
        Ok(self.size)
    }
}

/// Returns a request for all keys of the workload.
fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX), ..Default::default() }
}

/// Waits until a node has none of the keys. Fails with `reason` on timeout.
async fn wait_empty(conn: &Conn, reason: String) -> CliResult {
    let count = frame(&pb::RangeRequest { count_only: true, ..all_keys() });
    let started_at = Instant::now();
    while started_at.elapsed() < DELETE_TIMEOUT {
        let left = conn.unary::<pb::RangeResponse>(RANGE, count.clone()).await;
        if left.is_ok_and(|left| left.count == 0) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(reason)
}

fn key(number: u64) -> bytes::Bytes {
    format!("{PREFIX}{number:012}").into()
}

/// Returns the range end for a prefix.
fn prefix_end(prefix: &str) -> bytes::Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        // The prefixes here are text, so this cannot overflow.
        *last += 1;
    }
    end.into()
}

fn expect_count(found: i64, expected: u64) -> CliResult {
    if found as u64 == expected {
        Ok(())
    } else {
        Err(format!("{found} keys instead of {expected}"))
    }
}
