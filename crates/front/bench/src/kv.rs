//! Request workloads, in which each client has one request in flight.

use super::conn::{Conn, frame};
use super::{BenchReport, CommonArgs, KvArgs, histogram, show_progress};
use crate::CliResult;
use bytes::Bytes;
use hdrhistogram::Histogram;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::synod::v1;
use synod_api_proto::v3lockpb;
use synod_base::Rng;
use synod_cli_base::access::access;

/// The operation that each request performs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KvOperation {
    /// Writes a key.
    Put,
    /// Reads a key.
    Get,
    /// Reads a range of keys.
    Range,
    /// Compares and writes.
    Txn,
    /// Writes [`BATCH`] keys in a transaction.
    Batch,
    /// Writes two keys at once, in one or two cells.
    Transfer,
    /// Grants and revokes a lease.
    Lease,
    /// Acquires and releases a lock through etcd's API.
    Lock,
    /// Acquires and releases a lock through Synod's API, with a sequencer.
    FencedLock,
}

/// Number of keys per batch.
const BATCH: u64 = 100;
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const RUN: &str = "/synod.v1.Transaction/Run";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const LOCK: &str = "/v3lockpb.Lock/Lock";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
const OPEN: &str = "/synod.v1.Session/Open";
const ACQUIRE: &str = "/synod.v1.Lock/Acquire";
const RELEASE: &str = "/synod.v1.Lock/Release";
/// TTL in seconds of the lease or session behind a client's locks. It outlasts a run.
const HOLDER_TTL_S: i64 = 3_600;

struct LoadState {
    args: CommonArgs,
    kind: KvOperation,
    value: Bytes,
    started: Instant,
    warmup_end: Instant,
    end: Instant,
    /// Number of requests started by all clients.
    started_count: Cell<u64>,
    done: Cell<u64>,
    failed: Cell<u64>,
    latencies: RefCell<Histogram<u64>>,
    error: RefCell<Option<String>>,
}

pub(crate) fn key(n: u64) -> Bytes {
    Bytes::from(format!("bench/{n:012}"))
}

/// Opens connections to all endpoints, round-robin. They share one login.
async fn connect(args: &CommonArgs) -> CliResult<Vec<Conn>> {
    let mut conns = Vec::new();
    for _ in 0..args.connections {
        for endpoint in &args.endpoints {
            conns.push(Conn::open(endpoint).await?);
        }
    }
    if let (Some((name, password)), Some(first)) = (access().user().cloned(), conns.first()) {
        let login = frame(&pb::AuthenticateRequest { name, password });
        let token = match first.unary::<pb::AuthenticateResponse>(AUTHENTICATE, login).await {
            Ok(response) => response.token,
            Err(reason) if reason.contains("authentication is not enabled") => return Ok(conns),
            Err(reason) => return Err(format!("cannot log in: {reason}")),
        };
        conns.iter_mut().try_for_each(|conn| conn.set_token(&token))?;
    }
    Ok(conns)
}

pub async fn run(name: &'static str, args: KvArgs, kind: KvOperation) -> CliResult {
    let args = args.common;
    let conns = connect(&args).await?;
    if matches!(kind, KvOperation::Get | KvOperation::Range) && !args.filled {
        let fill = CommonArgs { fill: true, rate: 0.0, clients: 128, ..args.clone() };
        drive("fill", fill, KvOperation::Put, &conns).await?;
    }
    let output = args.output;
    let report = drive(name, args, kind, &conns).await?;
    report.print(output);
    if report.ok == 0 {
        return Err(report.error.unwrap_or_else(|| "no request was answered".into()));
    }
    Ok(())
}

async fn drive(
    name: &'static str,
    args: CommonArgs,
    kind: KvOperation,
    conns: &[Conn],
) -> CliResult<BenchReport> {
    let started = Instant::now();
    // Skip the warmup if the request count is fixed, or it would use up those requests.
    let has_fixed_count = args.fill || args.requests > 0;
    let warmup = Duration::from_secs_f64(if has_fixed_count { 0.0 } else { args.warmup });
    let seconds = if args.fill { 3_600.0 } else { args.seconds };
    let clients = args.clients;
    let shared = Rc::new(LoadState {
        value: (0..args.value_bytes).map(|i| b'a' + (i % 26) as u8).collect(),
        started,
        warmup_end: started + warmup,
        end: started + warmup + Duration::from_secs_f64(seconds),
        args,
        kind,
        started_count: Cell::new(0),
        done: Cell::new(0),
        failed: Cell::new(0),
        latencies: RefCell::new(histogram()),
        error: RefCell::new(None),
    });
    let local = tokio::task::LocalSet::new();
    for i in 0..clients {
        let conn = conns[i % conns.len()].clone();
        local.spawn_local(client(shared.clone(), conn, i as u64));
    }
    let total = warmup + Duration::from_secs_f64(seconds);
    let progress = shared.clone();
    tokio::select! {
        () = local => {}
        () = show_progress(name, total, move || progress.done.get()) => {}
    }
    let measured_time = Instant::now().min(shared.end).saturating_duration_since(shared.warmup_end);
    let latencies = shared.latencies.borrow();
    Ok(BenchReport::new(
        name,
        clients,
        &latencies,
        shared.failed.get(),
        measured_time.as_secs_f64(),
        shared.error.borrow().clone(),
    ))
}

async fn client(shared: Rc<LoadState>, conn: Conn, number: u64) {
    let mut rng = Rng::new(number + 1);
    let holder = match create_holder(shared.kind, &conn).await {
        Ok(holder) => holder,
        Err(e) => {
            shared.failed.set(shared.failed.get() + 1);
            *shared.error.borrow_mut() = Some(e);
            return;
        }
    };
    loop {
        let n = shared.started_count.get();
        if shared.args.fill && n >= shared.args.keys
            || shared.args.requests > 0 && n >= shared.args.requests
        {
            return;
        }
        shared.started_count.set(n + 1);
        let mut intended = Instant::now();
        if shared.args.rate > 0.0 {
            intended = shared.started + Duration::from_secs_f64(n as f64 / shared.args.rate);
            tokio::time::sleep_until(intended.into()).await;
        }
        if intended >= shared.end {
            return;
        }
        let key_index = if shared.args.fill { n } else { rng.below(shared.args.keys) };
        match send_one(&shared, &conn, key_index, holder).await {
            Ok(()) => shared.record_success(intended),
            Err(e) => {
                shared.failed.set(shared.failed.get() + 1);
                *shared.error.borrow_mut() = Some(e);
                if conn.is_closed() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

impl LoadState {
    fn record_success(&self, intended: Instant) {
        self.done.set(self.done.get() + 1);
        let now = Instant::now();
        if intended >= self.warmup_end && now <= self.end {
            let us = now.duration_since(intended).as_micros() as u64;
            // Recording fails only above ten minutes, which no request reaches.
            let _ = self.latencies.borrow_mut().record(us.max(1));
        }
    }
}

/// Creates the lease or session with which a client holds its locks.
async fn create_holder(kind: KvOperation, conn: &Conn) -> Result<i64, String> {
    let ttl = HOLDER_TTL_S;
    match kind {
        KvOperation::Lock => {
            let grant = frame(&pb::LeaseGrantRequest { ttl, id: 0 });
            Ok(conn.unary::<pb::LeaseGrantResponse>(GRANT, grant).await?.id)
        }
        KvOperation::FencedLock => {
            let open = frame(&v1::SessionOpenRequest { ttl_s: ttl, ..Default::default() });
            Ok(conn.unary::<v1::SessionOpenResponse>(OPEN, open).await?.session)
        }
        _ => Ok(0),
    }
}

async fn send_one(
    shared: &LoadState,
    conn: &Conn,
    key_index: u64,
    holder: i64,
) -> Result<(), String> {
    let put = || pb::PutRequest {
        key: key(key_index),
        value: shared.value.clone(),
        ..Default::default()
    };
    let get = || pb::RangeRequest {
        key: key(key_index),
        serializable: shared.args.serializable,
        ..Default::default()
    };
    match shared.kind {
        KvOperation::Put => conn.unary::<pb::PutResponse>(PUT, frame(&put())).await.map(drop),
        KvOperation::Get => {
            let r = conn.unary::<pb::RangeResponse>(RANGE, frame(&get())).await?;
            if r.count == 1 { Ok(()) } else { Err(format!("key {key_index} is not there")) }
        }
        KvOperation::Range => {
            let from = key_index.min(shared.args.keys.saturating_sub(shared.args.limit as u64));
            let range = pb::RangeRequest {
                key: key(from),
                range_end: key(from + shared.args.limit as u64),
                ..get()
            };
            let r = conn.unary::<pb::RangeResponse>(RANGE, frame(&range)).await?;
            if r.kvs.is_empty() { Err("an empty range".into()) } else { Ok(()) }
        }
        KvOperation::Txn => {
            let txn = compare_and_put(put());
            conn.unary::<pb::TxnResponse>(TXN, frame(&txn)).await.map(drop)
        }
        KvOperation::Batch => {
            let keys = key_index * BATCH..(key_index + 1) * BATCH;
            let success = keys.map(|n| put_op(pb::PutRequest { key: key(n), ..put() })).collect();
            let txn = pb::TxnRequest { success, ..Default::default() };
            conn.unary::<pb::TxnResponse>(TXN, frame(&txn)).await.map(drop)
        }
        KvOperation::Transfer => {
            let second_key = Bytes::from(format!("bench-too/{key_index:012}"));
            let puts = [put(), pb::PutRequest { key: second_key, ..put() }].map(put_op);
            let txn = pb::TxnRequest { success: puts.into(), ..Default::default() };
            let run = frame(&v1::TransactionRequest { txn: Some(txn) });
            conn.unary::<v1::TransactionResponse>(RUN, run).await.map(drop)
        }
        KvOperation::Lease => {
            let grant = pb::LeaseGrantRequest { ttl: 60, id: 0 };
            let lease = conn.unary::<pb::LeaseGrantResponse>(GRANT, frame(&grant)).await?;
            let revoke = pb::LeaseRevokeRequest { id: lease.id };
            conn.unary::<pb::LeaseRevokeResponse>(REVOKE, frame(&revoke)).await.map(drop)
        }
        KvOperation::Lock => {
            let lock = v3lockpb::LockRequest { name: key(key_index), lease: holder };
            let acquired = conn.unary::<v3lockpb::LockResponse>(LOCK, frame(&lock)).await?;
            let unlock = v3lockpb::UnlockRequest { key: acquired.key };
            conn.unary::<v3lockpb::UnlockResponse>(UNLOCK, frame(&unlock)).await.map(drop)
        }
        KvOperation::FencedLock => {
            let name = key(key_index);
            let session = holder;
            let acquire = v1::LockAcquireRequest { name, session, ..Default::default() };
            let acquired = conn.unary::<v1::LockAcquireResponse>(ACQUIRE, frame(&acquire)).await?;
            let release = v1::LockReleaseRequest { sequencer: acquired.sequencer };
            conn.unary::<v1::LockReleaseResponse>(RELEASE, frame(&release)).await.map(drop)
        }
    }
}

/// Builds a transaction that puts if the key's version exceeds −1, which is always true.
fn compare_and_put(put: pb::PutRequest) -> pb::TxnRequest {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let compare = pb::Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Version.into(),
        key: put.key.clone(),
        target_union: Some(TargetUnion::Version(-1)),
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![compare], success: vec![put_op(put)], failure: vec![] }
}

pub(crate) fn put_op(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}
