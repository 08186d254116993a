//! Writes steadily through every endpoint and measures the longest gap between successes. Killing
//! the leader during the run is up to the caller.

use super::conn::{Conn, frame};
use super::kv::key;
use super::{NodesArgs, OutputFormat};
use crate::CliResult;
use clap::Args;
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;

/// Arguments of `synod bench failover`.
#[derive(Args, Clone)]
pub struct FailoverArgs {
    #[command(flatten)]
    cluster: NodesArgs,
    /// Duration in seconds
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Timeout after which a request is retried, in milliseconds
    #[arg(long, default_value_t = 2_000)]
    timeout_ms: u64,
    /// Pause between each client's writes, in milliseconds
    #[arg(long, default_value_t = 2)]
    pause_ms: u64,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

#[derive(Serialize)]
struct Gap {
    load: &'static str,
    ok: u64,
    failed: u64,
    longest_gap_ms: f64,
    /// Start of the longest gap, in seconds since the run began.
    at_s: f64,
}

struct GapStats {
    started: Instant,
    last_success: Cell<Instant>,
    longest_gap: Cell<(Duration, Instant)>,
    ok: Cell<u64>,
    failed: Cell<u64>,
    error: RefCell<Option<String>>,
}

pub async fn run(args: FailoverArgs) -> CliResult {
    let now = Instant::now();
    let stats = Rc::new(GapStats {
        started: now,
        last_success: Cell::new(now),
        longest_gap: Cell::new((Duration::ZERO, now)),
        ok: Cell::new(0),
        failed: Cell::new(0),
        error: RefCell::new(None),
    });
    let end = now + Duration::from_secs_f64(args.seconds);
    let local = tokio::task::LocalSet::new();
    for (i, endpoint) in args.cluster.endpoints.iter().enumerate() {
        local.spawn_local(client(stats.clone(), endpoint.clone(), i as u64, end, args.clone()));
    }
    local.await;
    if stats.ok.get() == 0 {
        return Err(stats.error.borrow().clone().unwrap_or_else(|| "no write succeeded".into()));
    }
    // An outage that lasts until the end has no later success to measure it.
    let unfinished =
        (end.saturating_duration_since(stats.last_success.get()), stats.last_success.get());
    let (gap, gap_time) = stats.longest_gap.get().max(unfinished);
    let gap = Gap {
        load: "failover",
        ok: stats.ok.get(),
        failed: stats.failed.get(),
        longest_gap_ms: gap.as_secs_f64() * 1e3,
        at_s: gap_time.duration_since(stats.started).as_secs_f64(),
    };
    match args.output {
        OutputFormat::Json => println!("{}", serde_json::to_string(&gap).unwrap_or_default()),
        OutputFormat::Text => println!(
            "longest time without a write: {:.0} ms, {:.1} s after the start ({} written, {} failed)",
            gap.longest_gap_ms, gap.at_s, gap.ok, gap.failed
        ),
    }
    Ok(())
}

async fn client(
    stats: Rc<GapStats>,
    endpoint: String,
    number: u64,
    end: Instant,
    args: FailoverArgs,
) {
    let mut conn: Option<Conn> = None;
    let put = pb::PutRequest { key: key(number), value: "x".into(), ..Default::default() };
    let message = frame(&put);
    while Instant::now() < end {
        let open = match conn.take().filter(|c| !c.is_closed()) {
            Some(open) => open,
            None => match Conn::open(&endpoint).await {
                Ok(open) => open,
                Err(_) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    continue;
                }
            },
        };
        let put = open.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", message.clone());
        match tokio::time::timeout(Duration::from_millis(args.timeout_ms), put).await {
            Ok(Ok(_)) => record_success(&stats),
            Ok(Err(e)) => {
                stats.failed.set(stats.failed.get() + 1);
                *stats.error.borrow_mut() = Some(e);
            }
            Err(_) => stats.failed.set(stats.failed.get() + 1),
        }
        conn = Some(open);
        tokio::time::sleep(Duration::from_millis(args.pause_ms)).await;
    }
}

fn record_success(stats: &GapStats) {
    let now = Instant::now();
    let before = stats.last_success.replace(now);
    let gap = now.duration_since(before);
    if gap > stats.longest_gap.get().0 {
        stats.longest_gap.set((gap, before));
    }
    stats.ok.set(stats.ok.get() + 1);
}
