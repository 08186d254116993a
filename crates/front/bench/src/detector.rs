//! Benchmarks the adaptive failure detector on real heartbeats. An instance reports through the
//! cluster on an idle machine, on a busy one, and with occasional pauses. The benchmark measures
//! the false suspicion rate and the time to detect a real failure.

use crate::{CliResult, NodesArgs};
use clap::Args;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_client::{Client, SessionOptions};
use synod_kv_coordination::{InstanceRecord, PhiDetector, PhiOptions, report_key};
use tokio::process::Command;

/// Arguments of `synod bench detector`.
#[derive(Args, Clone)]
pub struct DetectorArgs {
    #[command(flatten)]
    cluster: NodesArgs,
    /// Duration of each of the three conditions, in seconds
    #[arg(long, default_value_t = 60.0)]
    seconds: f64,
    /// Interval between reports
    #[arg(long, default_value_t = 100, value_name = "MS")]
    every: u64,
}

/// Arguments of the reporter process.
#[derive(Args, Clone)]
pub struct ReporterArgs {
    service: String,
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long)]
    every: u64,
}

const INSTANCE: &str = "a";

/// Sends reports until the process is killed.
pub async fn report(args: ReporterArgs) -> CliResult {
    let client = Client::connect(&args.endpoints).await.map_err(|e| e.to_string())?;
    let mut ticker = tokio::time::interval(Duration::from_millis(args.every.max(1)));
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let done = client.report(&args.service, INSTANCE, Ok(())).await;
        done.map_err(|e| e.to_string())?;
    }
}

/// The stress applied to the machine or to the reporting process.
#[derive(Clone, Copy, PartialEq)]
enum Condition {
    Quiet,
    /// Twice as many busy threads as cores.
    Busy,
    /// The process is paused for 50 to 500 ms about every 2 s.
    Paused,
}

/// A failure detector: phi accrual or a fixed timeout.
enum Detector {
    Phi(PhiOptions),
    Fixed(u64),
}

fn detectors(interval_ms: u64) -> Vec<(String, Detector)> {
    let mut results = Vec::new();
    for acceptable_pause_ms in [0.0, 200.0, 500.0] {
        for threshold in [1.0, 3.0, 8.0, 12.0] {
            let options = PhiOptions { threshold, acceptable_pause_ms, ..PhiOptions::default() };
            let name = format!("phi {threshold}, pause {acceptable_pause_ms} ms");
            results.push((name, Detector::Phi(options)));
        }
    }
    for times in [3, 5, 10] {
        results.push((
            format!("fixed, {} ms", interval_ms * times),
            Detector::Fixed(interval_ms * times),
        ));
    }
    results
}

/// Returns the number of false suspicions and the mean detection time in milliseconds.
fn evaluate(detector: &Detector, arrivals: &[u64]) -> (u64, f64) {
    let mut wrong = 0;
    let mut sum = 0;
    let mut count = 0u64;
    let mut phi = match detector {
        Detector::Phi(options) => Some(PhiDetector::new(*options)),
        Detector::Fixed(_) => None,
    };
    for (i, arrival) in arrivals.iter().enumerate() {
        let Some(phi) = &mut phi else { break };
        // The first heartbeats only train the detector.
        if i > 10 {
            wrong += u64::from(phi.is_suspect(*arrival));
        }
        phi.record_heartbeat(*arrival);
        if i > 10 && i % 10 == 0 {
            sum += phi.suspect_at_ms().map_or(0, |s| s - arrival);
            count += 1;
        }
    }
    if let Detector::Fixed(ms) = detector {
        wrong = arrivals.windows(2).skip(10).filter(|w| w[1] - w[0] > *ms).count() as u64;
        (sum, count) = (*ms, 1);
    }
    (wrong, sum as f64 / count.max(1) as f64)
}

pub async fn run(args: DetectorArgs) -> CliResult {
    println!(
        "An instance that reports every {} ms, {} s a condition. False suspicions per \
         hour; and ms until a real failure is detected.\n",
        args.every, args.seconds
    );
    println!("| judged by | quiet | busy machine | paused now and then |\n|---|---|---|---|");
    let mut columns = Vec::new();
    for condition in [Condition::Quiet, Condition::Busy, Condition::Paused] {
        columns.push(record_arrivals(&args, condition).await?);
    }
    let hours = args.seconds / 3_600.0;
    for (name, detector) in detectors(args.every) {
        let cell = |arrivals: &Vec<u64>| {
            let (wrong, after) = evaluate(&detector, arrivals);
            format!("{:.0} an hour, {after:.0} ms", wrong as f64 / hours)
        };
        let cells: Vec<String> = columns.iter().map(cell).collect();
        println!("| {name} | {} |", cells.join(" | "));
    }
    let longest = |arrivals: &Vec<u64>| arrivals.windows(2).map(|w| w[1] - w[0]).max().unwrap_or(0);
    let longest: Vec<String> = columns.iter().map(|h| format!("{} ms", longest(h))).collect();
    println!("| longest silence | {} |", longest.join(" | "));
    Ok(())
}

/// Returns the reports' arrival times in milliseconds.
async fn record_arrivals(args: &DetectorArgs, condition: Condition) -> CliResult<Vec<u64>> {
    let client = Client::connect(&args.cluster.endpoints).await.map_err(|e| e.to_string())?;
    let session = client.open_session(SessionOptions::named("bench")).await;
    let session = session.map_err(|e| e.to_string())?;
    let service = format!("bench-{}", std::process::id());
    let record = InstanceRecord::default();
    let registered = client.register(&service, INSTANCE, session.id(), &record).await;
    registered.map_err(|e| e.to_string())?;
    let mut reports = client.follow(&report_key(&service, INSTANCE));
    let executable =
        std::env::current_exe().map_err(|e| format!("cannot find this executable: {e}"))?;
    let mut child = Command::new(executable)
        .args(["bench", "reporter", &service, "--every", &args.every.to_string()])
        .args(["--endpoints", &args.cluster.endpoints.join(",")])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| format!("cannot start the reporting process: {e}"))?;
    let busy = Busy::spawn(if condition == Condition::Busy { 2 } else { 0 });
    let pid = child.id().and_then(|id| rustix::process::Pid::from_raw(id as i32));
    let pauses = synod_task::spawn(pause(pid.filter(|_| condition == Condition::Paused)));
    let begun = Instant::now();
    let mut arrivals = Vec::new();
    let end = tokio::time::Instant::now() + Duration::from_secs_f64(args.seconds);
    loop {
        match tokio::time::timeout_at(end, reports.next()).await {
            Ok(Ok(_)) => arrivals.push(begun.elapsed().as_millis() as u64),
            Ok(Err(e)) => return Err(e.to_string()),
            Err(_) => break,
        }
    }
    pauses.abort();
    drop(busy);
    let _ = child.kill().await;
    let _ = session.close().await;
    Ok(arrivals)
}

async fn pause(pid: Option<rustix::process::Pid>) {
    use rustix::process::{Signal, kill_process};
    let Some(pid) = pid else { return };
    let mut rng = Rng::new(7);
    loop {
        tokio::time::sleep(Duration::from_millis(rng.between(1_000, 3_000))).await;
        let _ = kill_process(pid, Signal::STOP);
        tokio::time::sleep(Duration::from_millis(rng.between(50, 500))).await;
        let _ = kill_process(pid, Signal::CONT);
    }
}

/// Threads that spin until dropped.
struct Busy(Arc<AtomicBool>, Vec<std::thread::JoinHandle<()>>);

impl Busy {
    /// Starts `threads_per_core` threads for each core.
    fn spawn(threads_per_core: usize) -> Busy {
        let stop = Arc::new(AtomicBool::new(false));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let spin = |_| {
            let stop = stop.clone();
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            })
        };
        let threads = (0..cores * threads_per_core).map(spin).collect();
        Busy(stop, threads)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        for thread in self.1.drain(..) {
            let _ = thread.join();
        }
    }
}
