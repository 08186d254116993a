//! Compares monitoring with Prometheus and VictoriaMetrics, using the same pushed samples, scrape
//! target and queries.

use super::servers::{cpu_of, fresh_dir, spawn, status_kib};
use super::{build, describe_machine, write_section};
use crate::peers;
use std::fmt::Write;
use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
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
/// The readiness timeout.
const READY_TIMEOUT: Duration = Duration::from_secs(180);

/// A dashboard's worth of queries over the three hours.
pub const QUERIES: [&str; 20] = [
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

#[derive(Clone, Copy, PartialEq)]
enum ServerKind {
    Synod,
    Prometheus,
    Victoria,
}

/// The targets that a server scrapes.
#[derive(Clone, Copy)]
enum ScrapeTargets<'a> {
    /// Its defaults: Synod scrapes itself.
    Defaults,
    /// The defaults and the metrics page at this address.
    Page(&'a str),
    /// Nothing, so that historical samples can be pushed.
    Nothing,
}

struct Server {
    kind: ServerKind,
    program: PathBuf,
    dir: PathBuf,
    child: Option<Child>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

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
    let dir = peers::fetch(root)?;
    // Fetched here because no test needs it.
    peers::debian(&dir, "victoria-metrics", "1.79.")?;
    let synod = build(root)?;
    let prometheus = dir.join("deb/prometheus/usr/bin/prometheus");
    let victoria = dir.join("deb/victoria-metrics/usr/bin/victoria-metrics");
    let sides = [
        (ServerKind::Synod, "Synod", synod.clone()),
        (ServerKind::Prometheus, "Prometheus 2.42", prometheus),
        (ServerKind::Victoria, "VictoriaMetrics 1.79", victoria),
    ];
    let synod_server = Server::start(root, ServerKind::Synod, &synod, ScrapeTargets::Defaults)?;
    let page = http_get(synod_server.port(), "/metrics")?;
    let page = page.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    std::fs::write(synod_server.dir.with_file_name("cluster.metrics"), page)
        .map_err(|e| e.to_string())?;
    drop(synod_server);
    let mut measurements = Vec::new();
    for (kind, name, program) in sides {
        eprintln!("{name}");
        measurements.push(Measured {
            bytes_per_sample: measure_week(root, &synod, kind, &program)?,
            ..measure(root, &synod, kind, name, &program)?
        });
    }
    let mut text = format!(
        "Machine: {}.\n\n\
         - The products run one at a time. CPU time is that of the server alone.\n\
         - **Data.** There are 1,000 simulated hosts with 100 series each: 50 % counters, 30 % fluctuating \
         gauges and 20 % constants. The data also includes the metrics of a three-node Synod cluster.\n\
         - **Ingestion.** `synod bench series` pushes 170 minutes of data, with one sample per series per \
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
    let (ours, theirs, victoria) = (&measurements[0], &measurements[1], &measurements[2]);
    let _ = writeln!(
        text,
        "\nThe ratios of Synod's figures to Prometheus's are:\n\n\
         - samples ingested per CPU second: {:.2} (target: ≥ 2)\n\
         - memory per series: {:.2} (target: ≤ 0.5)\n\
         - bytes per sample: {:.2} (target: ≤ 1); the ratio to VictoriaMetrics is {:.2} (target: ≤ 1.5)\n\
         - query time: {:.2} (target: ≤ 0.5)\n\
         - restart time: {:.2} (target: ≤ 0.5)\n\
         - samples scraped per CPU second: {:.2} (target: ≥ 2)",
        ours.per_cpu_second / theirs.per_cpu_second,
        ours.kib_per_series / theirs.kib_per_series,
        ours.bytes_per_sample / theirs.bytes_per_sample,
        ours.bytes_per_sample / victoria.bytes_per_sample,
        ours.queries_s / theirs.queries_s,
        ours.ready_s / theirs.ready_s,
        ours.scraped_per_cpu_second / theirs.scraped_per_cpu_second,
    );
    write_section(&root.join("docs/internals/performance.md"), "compare series", &text)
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
    let (empty, before) = (server.memory_kib(), server.cpu());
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
    let (started, mut changed, mut bytes) = (Instant::now(), Instant::now(), 0);
    while changed.elapsed() < STABLE_FOR {
        if started.elapsed() > STABLE_TIMEOUT {
            return Err(format!("{} does not come to rest", program.display()));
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
        let (before, count) = (server.cpu(), server.scrapes()?);
        std::thread::sleep(SCRAPE_DURATION);
        let (cpu, scrapes) = (server.cpu() - before, server.scrapes()? - count);
        Ok(scrapes * 100_000.0 / cpu)
    })();
    let _ = page.kill();
    let _ = page.wait();
    result
}

impl Server {
    fn start(
        root: &Path,
        kind: ServerKind,
        program: &Path,
        targets: ScrapeTargets<'_>,
    ) -> Result<Server, String> {
        let dir = fresh_dir(root, "series")?;
        let program = program.to_owned();
        let mut server = Server { kind, program, dir, child: None };
        server.launch(targets)?;
        Ok(server)
    }

    fn port(&self) -> u16 {
        match self.kind {
            ServerKind::Synod => 12_379,
            ServerKind::Prometheus => 19_090,
            ServerKind::Victoria => 18_428,
        }
    }

    fn launch(&mut self, looks: ScrapeTargets<'_>) -> Result<(), String> {
        let scrape = match looks {
            ScrapeTargets::Page(at) => format!(
                "scrape_configs:\n- job_name: page\n  scrape_interval: 1s\n  scrape_timeout: 1s\n  \
                 static_configs: [{{targets: [\"{at}\"]}}]\n"
            ),
            _ => String::new(),
        };
        let config = self.dir.join("prometheus.yml");
        std::fs::write(&config, scrape).map_err(|e| e.to_string())?;
        let (config, data) = (config.display(), self.dir.join("data"));
        let (data, port) = (data.display(), self.port());
        let mut args: Vec<String> = match self.kind {
            ServerKind::Synod => vec![
                "server".into(),
                format!("--data-dir={data}"),
                format!("--listen-client-urls=http://127.0.0.1:{port}"),
                format!("--listen-peer-urls=http://127.0.0.1:{}", port + 1),
                format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", port + 1),
                format!("--initial-cluster=default=http://127.0.0.1:{}", port + 1),
                "--listen-http-urls=".into(),
                "--monitor-series=300000".into(),
                format!("--monitor-config={config}"),
            ],
            ServerKind::Prometheus => vec![
                format!("--config.file={config}"),
                format!("--storage.tsdb.path={data}"),
                format!("--web.listen-address=127.0.0.1:{port}"),
                "--web.enable-remote-write-receiver".into(),
                "--web.enable-admin-api".into(),
            ],
            ServerKind::Victoria => vec![
                format!("-storageDataPath={data}"),
                format!("-httpListenAddr=127.0.0.1:{port}"),
                format!("-promscrape.config={config}"),
                "-promscrape.maxScrapeSize=268435456".into(),
                "-search.latencyOffset=0s".into(),
            ],
        };
        if matches!((looks, self.kind), (ScrapeTargets::Nothing, ServerKind::Synod)) {
            let idle_flags = ["--monitor-scrape-ms=86400000", "--monitor-shipped-rules=false"];
            args.extend(idle_flags.map(str::to_owned));
        }
        self.child = Some(spawn(&self.program, &args, &self.dir.join("log"))?);
        let started = Instant::now();
        let page = if self.kind == ServerKind::Victoria { "/health" } else { "/-/ready" };
        while !http_get(self.port(), page).is_ok_and(|a| a.starts_with("HTTP/1.1 200")) {
            if started.elapsed() > READY_TIMEOUT {
                return Err(format!("{} does not start", self.program.display()));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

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

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn id(&self) -> u32 {
        self.child.as_ref().map_or(0, Child::id)
    }

    fn cpu(&self) -> f64 {
        cpu_of(self.id())
    }

    fn memory_kib(&self) -> f64 {
        status_kib(self.id(), "RssAnon:")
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
                post(self.port(), "/api/v1/admin/tsdb/snapshot")?;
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
    let (mut bytes, mut samples) = (0, 0.0);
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

fn percent_encode(text: &str) -> String {
    text.bytes().map(|b| format!("%{b:02X}")).collect()
}

fn http_get(port: u16, path: &str) -> Result<String, String> {
    request(port, "GET", path)
}

fn post(port: u16, path: &str) -> Result<String, String> {
    request(port, "POST", path)
}

fn request(port: u16, method: &str, path: &str) -> Result<String, String> {
    let report = |e: std::io::Error| format!("127.0.0.1:{port}{path}: {e}");
    let mut stream = TcpStream::connect(("127.0.0.1", port)).map_err(report)?;
    stream.set_read_timeout(Some(Duration::from_secs(120))).map_err(report)?;
    let head = format!("{method} {path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(head.as_bytes()).map_err(report)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).map_err(report)?;
    Ok(String::from_utf8_lossy(&response).replacen("HTTP/1.0", "HTTP/1.1", 1))
}
