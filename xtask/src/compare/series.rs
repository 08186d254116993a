//! Compares monitoring with Prometheus and VictoriaMetrics, using the same pushed samples, scrape
//! target and queries.

use super::metrics_server::{
    READY_TIMEOUT, ScrapeTargets, Server, ServerKind, http_get, percent_encode, post,
};
use super::{build, describe_machine, publish};
use crate::peers;
use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The fleet: 1,000 hosts with 100 series each, sampled every minute for 170 minutes. It cannot be
/// longer: Synod monitors itself, so samples older than three hours are out of bounds.
const HOSTS: &str = "1000";
const SAMPLES: &str = "170";
/// A week of data from a twentieth of the fleet, to measure long-term storage size.
const WEEK_HOSTS: &str = "50";
const WEEK_SAMPLES: &str = "10080";
/// A store counts as settled once its size has been stable for this long.
const STABLE_FOR: Duration = Duration::from_secs(90);
const STABLE_TIMEOUT: Duration = Duration::from_secs(900);
/// Duration of scraping once per second, long enough to make background work negligible.
const SCRAPE_DURATION: Duration = Duration::from_secs(30);
/// Delay between the push and the memory reading, since allocators retain freed memory for a while.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const PAGE_PORT: u16 = 19_191;

/// A dashboard's worth of queries over the three hours.
const QUERIES: [&str; 20] = [
    "sum(rate(fleet_things_0_total[5m]))",
    "sum by (zone) (rate(fleet_things_1_total[5m]))",
    "topk(5, sum by (instance) (rate(fleet_things_2_total[5m])))",
    "avg(fleet_level_5)",
    "max by (zone) (fleet_level_6)",
    "quantile(0.9, fleet_level_7)",
    "sum(increase(fleet_things_3_total[1h]))",
    "count(fleet_level_8 > 500)",
    "fleet_level_5{instance=\"host-0007.example:9100\"}",
    "rate(fleet_things_0_total{instance=~\"host-000.*\"}[5m])",
    "avg_over_time(fleet_level_15{zone=\"zone-1\",instance=~\"host-01.*\"}[30m])",
    "max(max_over_time(fleet_level_16[10m]))",
    "sum(rate(fleet_things_10_total[5m])) / sum(rate(fleet_things_11_total[5m]))",
    "fleet_level_5{instance=~\"host-00[0-4].*\"} - fleet_level_6{instance=~\"host-00[0-4].*\"}",
    "stddev by (zone) (fleet_level_25)",
    "count by (zone) ({__name__=\"fleet_level_9\"})",
    "sum by (zone) (irate(fleet_things_12_total[5m]))",
    "bottomk(3, fleet_level_26)",
    "histogram_quantile(0.9, label_replace(fleet_things_13_total{instance=~\"host-000.*\"}, \"le\", \"1\", \"\", \"\"))",
    "sum(fleet_level_27) by (zone) > bool 0",
];

/// The results for one server.
struct Measured {
    name: &'static str,
    per_second: f64,
    per_cpu_second: f64,
    kib_per_series: f64,
    bytes_per_sample: f64,
    queries_s: f64,
    ready_s: f64,
    scraped_per_cpu_second: f64,
}

/// `cargo xtask compare series`.
pub fn series(root: &Path) -> Result<(), String> {
    let prometheus = peers::debian_program(root, "prometheus", "2.42.")?;
    let victoria = peers::victoria_metrics(root)?;
    let synod = build(root)?;
    let sides = [
        (ServerKind::Synod, "Synod", synod.clone()),
        (ServerKind::Prometheus, "Prometheus 2.42", prometheus),
        (ServerKind::Victoria, "VictoriaMetrics 1.151", victoria),
    ];
    let synod_server = Server::start(root, ServerKind::Synod, &synod, ScrapeTargets::Defaults)?;
    let page = http_get(synod_server.port(), "/metrics")?;
    let page = page.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    // `synod bench series` overwrites `job`, which would merge series that differ only in it.
    let page = page.replace("{job=", "{exported_job=");
    std::fs::write(synod_server.dir.with_file_name("cluster.metrics"), page)
        .map_err(|e| e.to_string())?;
    drop(synod_server);
    // These runs measure only sizes, and mostly wait, so they can share the machine.
    let weeks = std::thread::scope(|scope| {
        let runs = sides
            .each_ref()
            .map(|(kind, _, program)| scope.spawn(|| measure_week(root, &synod, *kind, program)));
        runs.map(|run| run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    let mut measurements = Vec::new();
    for ((kind, name, program), week) in sides.into_iter().zip(weeks) {
        eprintln!("{name}");
        measurements.push(Measured {
            bytes_per_sample: week?,
            ..measure(root, &synod, kind, name, &program)?
        });
    }
    let mut text = format!(
        "Machine: {}.\n\n\
         - For times and memory, the products run one at a time. CPU time is that of the server alone.\n\
         - **Data.** There are 1,000 simulated hosts with 100 series each: 50 % counters, 30 % fluctuating \
         gauges and 20 % constants. The data also includes the metrics of a three-node Synod cluster.\n\
         - **Ingestion.** `synod tool bench series` pushes 170 minutes of data, with one sample per series per \
         minute. It uses remote-write 1.0 over four connections, with 2,000 samples per request.\n\
         - **Memory per series.** The server's memory growth is measured 30 s after the push, and divided by \
         the number of series. Mapped files are excluded.\n\
         - **Bytes per sample.** The server stores a week of data from 50 hosts, at one sample per minute. \
         Its size, including all indexes, is measured once it is stable. For Synod, the size covers the \
         chunks still in memory and all files except the write-ahead log. For Prometheus, it covers a \
         snapshot, which also excludes the log. For VictoriaMetrics, it covers the data after a flush and a \
         merge.\n\
         - **Queries.** 20 range queries cover the last three hours in steps of 60 s. The time is the median \
         of three rounds, after one warm-up round.\n\
         - **Restart.** The server is killed with `kill -9` and restarted. The time runs until a query \
         returns the expected result.\n\
         - **Scraping.** An otherwise idle server scrapes a page of 100,000 samples every second for 30 s.\n\n\
         | product | samples/s | samples per CPU s | KiB per series | bytes per sample | 20 queries, s | \
         ready after kill -9, s | samples scraped per CPU s |\n\
         |---|---|---|---|---|---|---|---|\n",
        describe_machine()
    );
    for m in &measurements {
        let _ = writeln!(
            text,
            "| {} | {:.0} | {:.0} | {:.2} | {:.2} | {:.2} | {:.2} | {:.0} |",
            m.name,
            m.per_second,
            m.per_cpu_second,
            m.kib_per_series,
            m.bytes_per_sample,
            m.queries_s,
            m.ready_s,
            m.scraped_per_cpu_second
        );
    }
    let ours = &measurements[0];
    let theirs = &measurements[1];
    let victoria = &measurements[2];
    let _ = writeln!(
        text,
        "\nThe ratios of Synod's figures to Prometheus's are:\n\n\
         - samples ingested per CPU second: {:.2}\n\
         - memory per series: {:.2}\n\
         - bytes per sample: {:.2}; the ratio to VictoriaMetrics is {:.2}\n\
         - query time: {:.2}\n\
         - restart time: {:.2}\n\
         - samples scraped per CPU second: {:.2}",
        ours.per_cpu_second / theirs.per_cpu_second,
        ours.kib_per_series / theirs.kib_per_series,
        ours.bytes_per_sample / theirs.bytes_per_sample,
        ours.bytes_per_sample / victoria.bytes_per_sample,
        ours.queries_s / theirs.queries_s,
        ours.ready_s / theirs.ready_s,
        ours.scraped_per_cpu_second / theirs.scraped_per_cpu_second,
    );
    publish(root, "series", &text)
}

fn measure(
    root: &Path,
    synod: &Path,
    kind: ServerKind,
    name: &'static str,
    program: &Path,
) -> Result<Measured, String> {
    let mut server = Server::start(root, kind, program, ScrapeTargets::Defaults)?;
    std::thread::sleep(Duration::from_secs(3));
    let empty = server.memory_kib();
    let before = server.cpu();
    let report = server.push(synod, HOSTS, SAMPLES)?;
    // Include deferred writes, and let freed memory return to the system.
    std::thread::sleep(SETTLE_TIME);
    let cpu = server.cpu() - before;
    let samples = report["samples"].as_f64().unwrap_or(0.0);
    let hosts: f64 = HOSTS.parse().unwrap_or(1.0);
    let series = samples / SAMPLES.parse::<f64>().unwrap_or(1.0);
    let kib_per_series = (server.memory_kib() - empty) / series;
    let queries_s = server.queries()?;
    server.kill();
    let started = Instant::now();
    server.launch(ScrapeTargets::Defaults)?;
    while server.count()? < hosts {
        if started.elapsed() > READY_TIMEOUT {
            return Err(format!("{name} is not ready after a kill"));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let ready_s = started.elapsed().as_secs_f64();
    drop(server);
    Ok(Measured {
        name,
        per_second: report["per_second"].as_f64().unwrap_or(0.0),
        per_cpu_second: samples / cpu,
        kib_per_series,
        bytes_per_sample: 0.0,
        queries_s,
        ready_s,
        scraped_per_cpu_second: measure_scraping(root, synod, kind, program)?,
    })
}

/// Measures bytes per sample for a week of data at default settings.
fn measure_week(
    root: &Path,
    synod: &Path,
    kind: ServerKind,
    program: &Path,
) -> Result<f64, String> {
    let server = Server::start(root, kind, program, ScrapeTargets::Nothing)?;
    let report = server.push(synod, WEEK_HOSTS, WEEK_SAMPLES)?;
    let started = Instant::now();
    let mut changed = Instant::now();
    let mut bytes = 0;
    while changed.elapsed() < STABLE_FOR {
        if started.elapsed() > STABLE_TIMEOUT {
            return Err(format!("the data size of {} did not stabilise", program.display()));
        }
        std::thread::sleep(Duration::from_secs(1));
        let now = dir_bytes(&server.dir.join("data"));
        // Tolerate small changes, since servers constantly write their own metrics.
        if now.abs_diff(bytes) > bytes / 1_000 {
            (changed, bytes) = (Instant::now(), now);
        }
    }
    server.bytes_per_sample(report["samples"].as_f64().unwrap_or(0.0))
}

/// Measures samples scraped per CPU second.
fn measure_scraping(
    root: &Path,
    synod: &Path,
    kind: ServerKind,
    program: &Path,
) -> Result<f64, String> {
    let listen = format!("127.0.0.1:{PAGE_PORT}");
    let page = Command::new(synod)
        .args(["bench", "page", "--listen", &listen, "--hosts", HOSTS])
        .stdin(Stdio::null())
        .spawn();
    let mut page = page.map_err(|e| e.to_string())?;
    let result = (|| {
        let server = Server::start(root, kind, program, ScrapeTargets::Page(&listen))?;
        // Skip the first scrapes, which create the series.
        std::thread::sleep(Duration::from_secs(12));
        let before = server.cpu();
        let count = server.scrapes()?;
        std::thread::sleep(SCRAPE_DURATION);
        let cpu = server.cpu() - before;
        let scrapes = server.scrapes()? - count;
        Ok(scrapes * 100_000.0 / cpu)
    })();
    let _ = page.kill();
    let _ = page.wait();
    result
}

impl Server {
    /// Pushes samples that end at the current time and returns the load generator's report.
    fn push(&self, synod: &Path, hosts: &str, samples: &str) -> Result<serde_json::Value, String> {
        let url = format!("http://127.0.0.1:{}/api/v1/write", self.port());
        let page = self.dir.with_file_name("cluster.metrics");
        let pushed = Command::new(synod)
            .args(["bench", "series", "--hosts", hosts, "--samples", samples, "--url", &url])
            .arg("--cluster")
            .arg(page)
            .stderr(Stdio::inherit())
            .output()
            .map_err(|e| e.to_string())?;
        serde_json::from_slice(&pushed.stdout).map_err(|e| format!("bench series: {url}: {e}"))
    }

    fn json(&self, path: &str) -> Result<serde_json::Value, String> {
        let response = http_get(self.port(), path)?;
        let from = response.find('{').ok_or_else(|| format!("{path}: {response}"))?;
        let to = response.rfind('}').map_or(response.len(), |at| at + 1);
        // The request uses HTTP/1.0, so the body has no chunk lengths in it.
        serde_json::from_str(&response[from..to]).map_err(|e| format!("{path}: {e}"))
    }

    fn number(&self, query: &str) -> Result<f64, String> {
        let response = self.json(&format!("/api/v1/query?query={}", percent_encode(query)))?;
        let value = response["data"]["result"][0]["value"][1].as_str();
        Ok(value.and_then(|v| v.parse().ok()).unwrap_or(0.0))
    }

    /// Counts the series of one metric that a query can see.
    fn count(&self) -> Result<f64, String> {
        self.number("count(last_over_time(fleet_level_5[30m]))")
    }

    fn scrapes(&self) -> Result<f64, String> {
        self.number("count_over_time(scrape_samples_scraped{job=\"page\"}[1h])")
    }

    /// Returns the seconds that all queries take, as the median of three rounds.
    fn queries(&self) -> Result<f64, String> {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let end = now.map_err(|e| e.to_string())?.as_secs() / 60 * 60;
        let mut rounds = Vec::new();
        for _ in 0..4 {
            let started = Instant::now();
            for query in QUERIES {
                let path = format!(
                    "/api/v1/query_range?query={}&start={}&end={end}&step=60&nocache=1",
                    percent_encode(query),
                    end - 3 * 3_600
                );
                let response = self.json(&path)?;
                if response["status"] != "success" {
                    return Err(format!("{query}: {response}"));
                }
            }
            rounds.push(started.elapsed().as_secs_f64());
        }
        rounds.remove(0);
        rounds.sort_by(f64::total_cmp);
        Ok(rounds[1])
    }

    fn bytes_per_sample(&self, samples: f64) -> Result<f64, String> {
        let data = self.dir.join("data");
        match self.kind {
            ServerKind::Victoria => {
                http_get(self.port(), "/internal/force_flush")?;
                http_get(self.port(), "/internal/force_merge")?;
                std::thread::sleep(Duration::from_secs(10));
                let bytes = dir_bytes(&data.join("data")) + dir_bytes(&data.join("indexdb"));
                Ok(bytes as f64 / samples)
            }
            ServerKind::Prometheus => {
                post(self.port(), "/api/v1/admin/tsdb/snapshot", &[])?;
                blocks(&data.join("snapshots")).map(|(bytes, held)| bytes / held)
            }
            ServerKind::Synod => {
                let page = http_get(self.port(), "/metrics")?;
                let line = page.lines().find_map(|l| l.strip_prefix("synod_monitor_chunk_bytes "));
                let bytes: f64 = line.and_then(|l| l.trim().parse().ok()).unwrap_or(0.0);
                let series = data.join("series");
                let files = ["head", "blocks"].map(|dir| dir_bytes(&series.join(dir)));
                Ok((bytes + files.iter().sum::<u64>() as f64) / samples)
            }
        }
    }
}

/// Returns the bytes and samples of all blocks under `dir`.
fn blocks(dir: &Path) -> Result<(f64, f64), String> {
    let mut bytes = 0;
    let mut samples = 0.0;
    let mut dirs = vec![dir.to_owned()];
    while let Some(folder) = dirs.pop() {
        if let Ok(text) = std::fs::read_to_string(folder.join("meta.json")) {
            let meta: serde_json::Value = serde_json::from_str(&text).map_err(|e| e.to_string())?;
            samples += meta["stats"]["numSamples"].as_f64().unwrap_or(0.0);
            bytes += dir_bytes(&folder);
            continue;
        }
        let entries = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        dirs.extend(entries.map(|e| e.path()).filter(|p| p.is_dir()));
    }
    if samples == 0.0 {
        Err(format!("no block in {}", dir.display()))
    } else {
        Ok((bytes as f64, samples))
    }
}

fn dir_bytes(dir: &Path) -> u64 {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        bytes += match path.is_dir() {
            true => dir_bytes(&path),
            false => entry.metadata().map_or(0, |m| m.len()),
        };
    }
    bytes
}
