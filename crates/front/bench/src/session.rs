//! Measures the server CPU and memory that idle sessions cost.

use super::process_stats::ServerProcesses;
use super::{NodesArgs, OutputFormat};
use crate::CliResult;
use clap::Args;
use serde::Serialize;
use std::time::{Duration, Instant};
use synod_client::{Client, Session, SessionOptions};
use tokio::task::JoinSet;

/// Number of sessions opened concurrently.
const CONCURRENT_OPENS: usize = 64;
/// Time for the servers to settle before the baseline is measured.
const SETTLE_DURATION: Duration = Duration::from_secs(3);

/// Arguments of `synod bench session`.
#[derive(Args, Clone)]
pub struct SessionArgs {
    #[command(flatten)]
    cluster: NodesArgs,
    /// Number of sessions, each with its own keep-alive stream
    #[arg(long, default_value_t = 10_000)]
    sessions: usize,
    /// Number of connections per endpoint, shared by the sessions
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Session time to live
    #[arg(long, default_value_t = 12, value_name = "SECONDS")]
    ttl: u64,
    /// Duration of each measurement, without and with sessions, in seconds
    #[arg(long, default_value_t = 48.0)]
    seconds: f64,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

#[derive(Serialize)]
struct SessionCost {
    load: &'static str,
    sessions: usize,
    connections: usize,
    ttl_s: u64,
    /// Number of server processes found on this machine.
    servers: usize,
    /// Time to open all sessions.
    opened_s: f64,
    /// Total server CPU in percent of one core: the baseline, and the increase from the sessions
    /// and their connections.
    idle_cpu_percent: f64,
    cpu_percent: f64,
    /// Total server memory: the baseline, and the increase from the sessions and their connections.
    idle_memory_mib: f64,
    memory_mib: f64,
    /// Sessions that were not safe at the end.
    unsafe_sessions: usize,
}

pub async fn run(args: SessionArgs) -> CliResult {
    let servers = ServerProcesses::find(&args.cluster.endpoints);
    if servers.count() == 0 {
        return Err(format!(
            "no process of this machine listens at {}",
            args.cluster.endpoints.join(",")
        ));
    }
    // Open one session per server first, to exclude one-time initialization.
    let mut clients = connect(&args.cluster.endpoints).await?;
    let warmup_sessions = open(&clients, clients.len(), &args).await?;
    tokio::time::sleep(SETTLE_DURATION).await;
    let (idle_cpu_percent, idle_memory_mib) = measure_usage(&servers, args.seconds).await;
    let started_at = Instant::now();
    for _ in 1..args.connections {
        clients.extend(connect(&args.cluster.endpoints).await?);
    }
    let sessions = open(&clients, args.sessions, &args).await?;
    let opened_s = started_at.elapsed().as_secs_f64();
    // Exclude each session's first renewal, which opens its stream.
    tokio::time::sleep(Duration::from_secs(args.ttl)).await;
    let (cpu, memory) = measure_usage(&servers, args.seconds).await;
    let cost = SessionCost {
        load: "session",
        sessions: sessions.len(),
        connections: clients.len(),
        ttl_s: args.ttl,
        servers: servers.count(),
        opened_s,
        idle_cpu_percent,
        cpu_percent: cpu - idle_cpu_percent,
        idle_memory_mib,
        memory_mib: memory - idle_memory_mib,
        unsafe_sessions: sessions.iter().filter(|s| !s.is_safe()).count(),
    };
    print(&cost, args.output);
    // The sessions expire once they are no longer renewed.
    drop((warmup_sessions, sessions));
    Ok(())
}

/// Opens one connection to each endpoint.
async fn connect(endpoints: &[String]) -> CliResult<Vec<Client>> {
    let mut clients = Vec::with_capacity(endpoints.len());
    for endpoint in endpoints {
        clients.push(Client::connect([endpoint]).await.map_err(|e| e.to_string())?);
    }
    Ok(clients)
}

async fn open(clients: &[Client], count: usize, args: &SessionArgs) -> CliResult<Vec<Session>> {
    let mut opening = JoinSet::new();
    let mut sessions = Vec::with_capacity(count);
    for number in 0..count {
        if opening.len() >= CONCURRENT_OPENS {
            sessions.extend(into_session(opening.join_next().await)?);
        }
        let client = clients[number % clients.len()].clone();
        let ttl = Duration::from_secs(args.ttl.max(1));
        let options = SessionOptions { ttl, ..SessionOptions::named("bench") };
        opening.spawn(synod_task::boxed(async move { client.open_session(options).await }));
    }
    while !opening.is_empty() {
        sessions.extend(into_session(opening.join_next().await)?);
    }
    Ok(sessions)
}

type Opened = Option<Result<Result<Session, synod_client::Error>, tokio::task::JoinError>>;

fn into_session(joined: Opened) -> CliResult<Option<Session>> {
    match joined {
        None => Ok(None),
        Some(Ok(Ok(session))) => Ok(Some(session)),
        Some(Ok(Err(e))) => Err(e.to_string()),
        Some(Err(e)) => Err(e.to_string()),
    }
}

/// Returns CPU usage over `seconds` in percent of one core, and memory at the end.
async fn measure_usage(servers: &ServerProcesses, seconds: f64) -> (f64, f64) {
    let begun = Instant::now();
    let before = servers.cpu_s();
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    let cpu = servers.cpu_s() - before;
    (cpu * 100.0 / begun.elapsed().as_secs_f64(), servers.memory_mib())
}

fn print(cost: &SessionCost, output: OutputFormat) {
    match output {
        OutputFormat::Json => println!("{}", serde_json::to_string(cost).unwrap_or_default()),
        OutputFormat::Text => {
            println!(
                "{} idle sessions of {} s on {} connections, opened in {:.1} s, {} not safe",
                cost.sessions, cost.ttl_s, cost.connections, cost.opened_s, cost.unsafe_sessions
            );
            println!(
                "  {} servers: {:.2} % of a core and {:.1} MiB more than the {:.2} % and {:.1} MiB without",
                cost.servers,
                cost.cpu_percent,
                cost.memory_mib,
                cost.idle_cpu_percent,
                cost.idle_memory_mib
            );
        }
    }
}
