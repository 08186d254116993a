//! Benchmarks active/passive failover. Repeatedly fails the active instance by killing its agent or
//! refusing its health check. Measures the time until another instance is active, and detects if
//! two are ever active at once.

use super::{NodesArgs, OutputFormat, histogram};
use crate::CliResult;
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_client::Client;
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;

/// Timeout for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `synod bench service`.
#[derive(Args, Clone)]
pub struct ServiceArgs {
    #[command(flatten)]
    cluster: NodesArgs,
    /// Number of times to fail the active instance
    #[arg(long, default_value_t = 200)]
    kills: usize,
    /// Failure to inject
    #[arg(long, value_enum, default_value_t = FailureMode::Agent)]
    kill: FailureMode,
    /// Number of service instances, each with its own agent
    #[arg(long, default_value_t = 3)]
    instances: usize,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

/// How an active instance fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum FailureMode {
    /// Kill the instance's agent (kill -9)
    Agent,
    /// Close the port that the instance's TCP check connects to
    Check,
}

/// Arguments of the process that the agents run.
#[derive(Args, Clone)]
pub struct WorkerArgs {
    /// File in which the process records its start
    log: PathBuf,
}

#[derive(Serialize)]
struct FailoverReport {
    load: &'static str,
    instances: usize,
    kill: FailureMode,
    kills: u64,
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    /// Histogram of failover times, as pairs of upper bound in milliseconds and count.
    by_ms: Vec<(u64, u64)>,
    /// Number of times that two instances were active at once.
    #[serde(rename = "doubles")]
    double_activations: u64,
    /// Number of times that the fencing token did not increase.
    stale_tokens: u64,
    /// Number of failovers without an injected failure.
    #[serde(rename = "unasked")]
    spurious_failovers: u64,
}

/// Returns milliseconds on the monotonic clock, which all local processes share.
fn monotonic_ms() -> f64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec as f64 * 1e3 + now.tv_nsec as f64 / 1e6
}

/// Runs as the active instance. Logs its start, and whether it got an exclusive file lock.
pub async fn work(args: WorkerArgs) -> CliResult {
    let to_message = |e: &dyn std::fmt::Display| format!("{}: {e}", args.log.display());
    let lock = File::create(args.log.with_extension("lock")).map_err(|e| to_message(&e))?;
    let is_exclusive = lock.try_lock().is_ok();
    let now_ms = monotonic_ms();
    let env_var = |name: &str| std::env::var(name).unwrap_or_default();
    let line = format!(
        "{now_ms} {} {} {is_exclusive}\n",
        env_var("SYNOD_INSTANCE"),
        env_var("SYNOD_TOKEN")
    );
    let mut log = OpenOptions::new().append(true).create(true).open(&args.log);
    let log = log.as_mut().map_err(|e| to_message(&e))?;
    log.write_all(line.as_bytes()).map_err(|e| to_message(&e))?;
    std::future::pending().await
}

/// One line of the log.
struct Activation {
    at_ms: f64,
    instance: usize,
    token: i64,
    is_exclusive: bool,
}

fn read_log(log: &Path) -> Vec<Activation> {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let complete_lines = text.rfind('\n').map_or("", |end| &text[..end]);
    let line = |line: &str| {
        let mut fields = line.split(' ');
        Some(Activation {
            at_ms: fields.next()?.parse().ok()?,
            instance: fields.next()?.parse().ok()?,
            token: fields.next()?.parse().ok()?,
            is_exclusive: fields.next()? == "true",
        })
    };
    complete_lines.lines().filter_map(line).collect()
}

/// The listener that an instance's health check connects to.
struct HealthListener {
    port: u16,
    task: Option<JoinHandle<()>>,
}

impl HealthListener {
    /// Listens on `port`, or on any free port if it is 0.
    async fn bind(port: u16) -> CliResult<HealthListener> {
        let to_message = |e: std::io::Error| format!("cannot listen: {e}");
        let listener = TcpListener::bind(("127.0.0.1", port)).await.map_err(to_message)?;
        let port = listener.local_addr().map_err(to_message)?.port();
        let accept = async move { while listener.accept().await.is_ok() {} };
        Ok(HealthListener { port, task: Some(synod_task::spawn(accept)) })
    }

    async fn stop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            // The cancellation error is expected.
            let _ = task.await;
        }
    }
}

struct Agents {
    service: String,
    endpoints: String,
    dir: PathBuf,
    children: Vec<Child>,
    /// One listener per instance, if the instances have health checks.
    listeners: Vec<HealthListener>,
}

impl Agents {
    fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn start(&self, instance: usize) -> CliResult<Child> {
        let executable =
            std::env::current_exe().map_err(|e| format!("cannot find this executable: {e}"))?;
        let check =
            self.listeners.get(instance).map(|l| format!("--check=tcp:127.0.0.1:{}", l.port));
        Command::new(&executable)
            .args(["service", "register", &self.service, "--endpoints", &self.endpoints])
            .args(["--instance", &instance.to_string()])
            .args(check)
            // `timeout` creates its own process group, so survivors there are detected too.
            .args(["--", "sh", "-c", "timeout 600 \"$0\" bench worker \"$1\"; true"])
            .arg(&executable)
            .arg(self.log())
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| format!("cannot start an agent: {e}"))
    }

    /// Waits until all instances are healthy again and one is active.
    async fn wait_until_ready(
        &self,
        client: &Client,
        count: usize,
        activations: usize,
    ) -> CliResult {
        let started_at = Instant::now();
        loop {
            let found = client.instances(Some(&self.service)).await.map_err(|e| e.to_string())?;
            if found.iter().filter(|i| i.is_healthy()).count() == count
                && read_log(&self.log()).len() >= activations
            {
                return Ok(());
            }
            if started_at.elapsed() > STEP_TIMEOUT {
                return Err(format!("the instances are not ready: {} are known", found.len()));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

pub async fn run(args: ServiceArgs) -> CliResult {
    if args.instances < 2 {
        return Err("a service that can fail over needs at least two instances".into());
    }
    let id = std::process::id();
    let dir = std::env::temp_dir().join(format!("synod-bench-{id}"));
    std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let endpoints = args.cluster.endpoints.join(",");
    let service = format!("bench-{id}");
    let children = Vec::new();
    let mut agents = Agents { service, endpoints, dir, children, listeners: Vec::new() };
    for _ in (0..args.instances).filter(|_| args.kill == FailureMode::Check) {
        agents.listeners.push(HealthListener::bind(0).await?);
    }
    for instance in 0..args.instances {
        let child = agents.start(instance)?;
        agents.children.push(child);
    }
    let client = Client::connect(&args.cluster.endpoints).await.map_err(|e| e.to_string())?;
    let mut latencies = histogram();
    let mut rng = Rng::new(1);
    for kill in 1..=args.kills {
        agents.wait_until_ready(&client, args.instances, kill).await?;
        // Fail at a random point between two renewals.
        tokio::time::sleep(Duration::from_millis(rng.between(100, 1_100))).await;
        latencies.saturating_record(fail_over(&mut agents).await?);
        if args.output == OutputFormat::Text && kill % 20 == 0 {
            eprintln!("{kill} of {} kills", args.kills);
        }
    }
    print(&report(&args, &latencies, &read_log(&agents.log())), args.output);
    Ok(())
}

/// Fails the active instance, and returns the microseconds until another is active.
async fn fail_over(agents: &mut Agents) -> CliResult<u64> {
    let log = read_log(&agents.log());
    let active = log.last().map(|b| b.instance).ok_or("no instance is active")?;
    let activations = log.len();
    let killed_at_ms = monotonic_ms();
    match agents.listeners.get_mut(active) {
        Some(listening) => listening.stop().await,
        None => {
            let child = agents.children.get_mut(active).ok_or("an instance of another service")?;
            child.kill().await.map_err(|e| format!("cannot kill an agent: {e}"))?;
        }
    }
    let started_at = Instant::now();
    let next = loop {
        let log = read_log(&agents.log());
        if let Some(next) = log.get(activations) {
            break next.at_ms;
        }
        if started_at.elapsed() > STEP_TIMEOUT {
            return Err(format!("no instance took over from instance {active}"));
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    match agents.listeners.get(active).map(|l| l.port) {
        Some(port) => agents.listeners[active] = HealthListener::bind(port).await?,
        None => agents.children[active] = agents.start(active)?,
    }
    Ok(((next - killed_at_ms).max(0.0) * 1e3) as u64)
}

fn report(
    args: &ServiceArgs,
    latencies: &hdrhistogram::Histogram<u64>,
    log: &[Activation],
) -> FailoverReport {
    let quantile_ms = |q: f64| latencies.value_at_quantile(q) as f64 / 1e3;
    let bucket_bounds_ms = [400, 500, 600, 700, 800, 900, 1_000, 1_100, 1_200, 1_300, 1_400, 1_500];
    let mut by_ms: Vec<(u64, u64)> = Vec::new();
    let mut counted = 0;
    for ms in bucket_bounds_ms {
        let upto = latencies.count_between(0, ms * 1_000);
        by_ms.push((ms, upto - counted));
        counted = upto;
    }
    FailoverReport {
        load: "service",
        instances: args.instances,
        kill: args.kill,
        kills: latencies.len(),
        p50_ms: quantile_ms(0.5),
        p90_ms: quantile_ms(0.9),
        p99_ms: quantile_ms(0.99),
        max_ms: latencies.max() as f64 / 1e3,
        by_ms,
        double_activations: log.iter().filter(|b| !b.is_exclusive).count() as u64,
        spurious_failovers: (log.len() as u64).saturating_sub(1 + latencies.len()),
        stale_tokens: log.windows(2).filter(|w| w[1].token <= w[0].token).count() as u64,
    }
}

fn print(report: &FailoverReport, output: OutputFormat) {
    match output {
        OutputFormat::Json => println!("{}", serde_json::to_string(report).unwrap_or_default()),
        OutputFormat::Text => {
            println!(
                "{} failures ({}) of the active one of {}: {} times two were active, {} tokens did not increase, \
                 {} switches without a failure",
                report.kills,
                match report.kill {
                    FailureMode::Agent => "agent killed",
                    FailureMode::Check => "check refused",
                },
                report.instances,
                report.double_activations,
                report.stale_tokens,
                report.spurious_failovers
            );
            println!(
                "  until the next was active, ms: p50 {:.0}  p90 {:.0}  p99 {:.0}  max {:.0}",
                report.p50_ms, report.p90_ms, report.p99_ms, report.max_ms
            );
            let steps = report.by_ms.iter().filter(|(_, count)| *count > 0);
            let steps: Vec<_> = steps.map(|(ms, count)| format!("to {ms} ms {count}")).collect();
            println!("  {}", steps.join(", "));
        }
    }
}
