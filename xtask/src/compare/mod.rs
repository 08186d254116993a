//! Comparative benchmarks, interleaved in one run at equal durability. The result tables are
//! written to pages under `docs/`.

mod baseline;
mod catalog;
mod consul;
mod containers;
mod cores;
mod dashboards;
mod deletion;
mod deploys;
mod etcd;
mod etcd_extras;
mod idle;
mod locks;
mod many_keys;
mod mapreduce;
mod metrics_server;
mod objects;
mod outages;
mod protocols;
mod proxies;
mod recording;
mod restic;
mod scheduler;
mod series;
mod servers;
mod sizes;
mod standby;
mod summary;
mod takeover;
mod word_count;
mod zookeeper;

pub use catalog::run;
pub use cores::cores;

use crate::package::PROGRAM_ENV;
use servers::{Servers, endpoints};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const PAGES_DIR: &str = "docs/internals";
/// The pages with the benchmarks' tables. The first has the summary.
const PAGES: [&str; 2] = ["performance.md", "measurements.md"];

/// The result of one run of a load generator.
#[derive(Default)]
struct Sample {
    per_second: f64,
    p99_ms: f64,
    p50_ms: f64,
    cpu_s_per_1000: f64,
    /// TCP segments per request, including the clients' and the peers'.
    segments: f64,
    /// The servers' context switches per request.
    switches: f64,
    /// The number of failed requests.
    failed: f64,
}

fn mean(samples: &[Sample], metric: fn(&Sample) -> f64) -> f64 {
    samples.iter().map(metric).sum::<f64>() / samples.len() as f64
}

/// Formats the throughput ratio of two sides, with its range over all pairs of runs.
fn ratio(ours: &[Sample], peer: &[Sample]) -> String {
    let pairs = ours.iter().flat_map(|a| peer.iter().map(|b| a.per_second / b.per_second));
    let (low, high) = pairs.fold((f64::MAX, 0f64), |(low, high), r| (low.min(r), high.max(r)));
    let rate = |samples| mean(samples, |s| s.per_second);
    format!("**{:.2}** ({low:.2} to {high:.2})", rate(ours) / rate(peer))
}

/// Parses the optional `--seconds S` argument.
fn seconds<'a>(args: &[&'a str]) -> Result<&'a str, String> {
    match args {
        ["--seconds", s] => Ok(s),
        [] => Ok("5"),
        _ => Err("this benchmark takes only the option --seconds S".into()),
    }
}

/// Builds Synod with the `release` profile, unless [`PROGRAM_ENV`] names a binary.
fn build(root: &Path) -> Result<std::path::PathBuf, String> {
    if std::env::var_os(PROGRAM_ENV).is_none() {
        let args =
            ["build", "--release", "--locked", "--package", "synod", "--target-dir", "target"];
        crate::run(root, "cargo", &args)?;
    }
    Ok(binary_path(root))
}

fn binary_path(root: &Path) -> std::path::PathBuf {
    std::env::var_os(PROGRAM_ENV).map_or_else(|| root.join("target/release/synod"), Into::into)
}

fn bench(synod: &Path, args: &[&str], nodes: usize) -> Result<serde_json::Value, String> {
    let flags = ["--output", "json", "--endpoints"];
    report_of(Command::new(synod).arg("bench").args(args).args(flags).arg(endpoints(nodes)))
}

/// Runs a load generator, and parses the last line of its output.
fn report_of(command: &mut Command) -> Result<serde_json::Value, String> {
    let out = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    let text = String::from_utf8_lossy(&out.stdout);
    let line = text.lines().last().and_then(|l| serde_json::from_str(l).ok());
    line.ok_or_else(|| format!("{command:?}: {}", String::from_utf8_lossy(&out.stderr)))
}

/// Measures a workload of `synod tool bench`.
fn load(
    synod: &Path,
    args: &[&str],
    nodes: usize,
    seconds: &str,
    servers: &Servers,
) -> Result<Sample, String> {
    // Disable the built-in warm-up so that it does not add to the CPU time. The keys that a read
    // load writes first still count, equally on all sides.
    let warm: &[&str] = if args == ["watch"] { &[] } else { &["--warmup", "0"] };
    measure(servers, seconds, |seconds| {
        bench(synod, &[args, &["--seconds", seconds], warm].concat(), nodes)
    })
}

/// Measures one run after a warm-up run. `generate` sends requests for the given seconds.
fn measure(
    servers: &Servers,
    seconds: &str,
    generate: impl Fn(&str) -> Result<serde_json::Value, String>,
) -> Result<Sample, String> {
    generate("1")?;
    let before = servers.cpu();
    let segments = servers::tcp_segments();
    let switches = servers.context_switches();
    let line = generate(seconds)?;
    let number = |name: &str| line[name].as_f64().unwrap_or(0.0);
    let cpu = servers.cpu() - before;
    let requests = number("ok").max(1.0);
    Ok(Sample {
        per_second: number("per_second"),
        p99_ms: number("p99_ms"),
        p50_ms: number("p50_ms"),
        cpu_s_per_1000: cpu * 1_000.0 / requests,
        segments: (servers::tcp_segments() - segments) / requests,
        switches: (servers.context_switches() - switches) / requests,
        failed: number("failed"),
    })
}

/// Measures the longest gap between writes around a `kill -9` of the leader, in ms.
fn failover_gap(synod: &Path, servers: &mut Servers) -> Result<f64, String> {
    let child = Command::new(synod)
        .args(["bench", "failover", "--seconds", "4", "--output", "json", "--endpoints"])
        .arg(endpoints(3))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|e| e.to_string())?;
    std::thread::sleep(Duration::from_millis(1_500));
    servers.kill_leader()?;
    let out = child.wait_with_output().map_err(|e| e.to_string())?;
    let line: serde_json::Value =
        serde_json::from_slice(&out.stdout).map_err(|e| format!("bench failover: {e}"))?;
    line["longest_gap_ms"].as_f64().ok_or_else(|| "bench failover reported no gap".into())
}

/// Describes the hardware, kernel and Synod version.
fn describe_machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let memory = read("/proc/meminfo");
    let model = cpu.lines().find_map(|l| l.strip_prefix("model name")).unwrap_or("");
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kib: u64 = memory.split_whitespace().nth(1).and_then(|n| n.parse().ok()).unwrap_or(0);
    let kernel = read("/proc/sys/kernel/osrelease");
    let kernel: Vec<_> = kernel.split(['.', '-']).take(2).collect();
    let commit = Command::new("git").args(["rev-parse", "--short", "HEAD"]).output();
    let commit = commit.map_or(String::new(), |o| String::from_utf8_lossy(&o.stdout).into_owned());
    let profile = if std::env::var_os(PROGRAM_ENV).is_some() { "" } else { ", `release` profile" };
    format!(
        "{cores} cores, {}, {} GiB, Linux {}; Synod {} at {}{profile}",
        model.trim_start_matches([' ', '\t', ':']),
        (kib + (1 << 19)) >> 20,
        kernel.join("."),
        env!("CARGO_PKG_VERSION"),
        commit.trim()
    )
}

/// Returns the name and the text of the page that has a benchmark's section.
fn page_of(root: &Path, benchmark: &str) -> Result<(&'static str, String), String> {
    for name in PAGES {
        let path = root.join(PAGES_DIR).join(name);
        let text = std::fs::read_to_string(path).map_err(|e| format!("{name}: {e}"))?;
        if text.contains(&format!("<!-- compare {benchmark}: begin -->")) {
            return Ok((name, text));
        }
    }
    Err(format!("no page in {PAGES_DIR} has the section of `compare {benchmark}`"))
}

/// Replaces a benchmark's section.
fn publish(root: &Path, benchmark: &str, text: &str) -> Result<(), String> {
    let (page, _) = page_of(root, benchmark)?;
    write_section(&root.join(PAGES_DIR).join(page), &format!("compare {benchmark}"), text)
}

/// Replaces the text between the `name` markers on a page.
fn write_section(path: &Path, name: &str, text: &str) -> Result<(), String> {
    let begin = format!("<!-- {name}: begin -->");
    let end = format!("<!-- {name}: end -->");
    let old = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let (Some(a), Some(b)) = (old.find(&begin), old.find(&end)) else {
        return Err(format!("{} has no markers for {name:?}", path.display()));
    };
    let page = format!("{}{begin}\n{text}{}", &old[..a], &old[b..]);
    std::fs::write(path, page).map_err(|e| format!("{}: {e}", path.display()))
}
