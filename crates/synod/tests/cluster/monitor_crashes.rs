//! Ingested samples survive crashes and a full disk, except for the configured sync interval.

use crate::common;
use crate::common::synod_binary;

use common::http::{http, try_http};
use common::{Cluster, output};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_promql::Labels;
use synod_testkit::scaled;

/// The window of samples that a crash may lose with these settings.
const SYNC: Duration = Duration::from_millis(1_000);
const SETTINGS: [&str; 4] = ["--monitor-sync-ms", "1000", "--monitor-scrape-ms", "200"];
const WRITE: &str = "Content-Type: application/x-protobuf\r\nContent-Encoding: snappy\r\n";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_millis()
        as i64
}

/// Sends samples by remote write, and returns whether they were accepted.
fn push(address: &str, series: Vec<(Labels, Vec<(i64, f64)>)>) -> std::io::Result<bool> {
    let body = synod_monitor::encode_write_request(series);
    let (status, _) = try_http(address, "POST", "/api/v1/write", WRITE, &body)?;
    Ok((200..300).contains(&status))
}

/// The accepted samples of one series: their timestamps, and when each was acknowledged.
#[derive(Default)]
struct Marks {
    accepted: Vec<(i64, Instant)>,
    /// The highest write latency seen. A sync may be late by as much.
    longest: Duration,
}

impl Marks {
    /// Writes samples until stopped, or until the node is gone.
    fn set(&mut self, address: &str, end: &AtomicBool) {
        let mut last = 0;
        while !end.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(5));
            let at = now_ms().max(last + 1);
            let started = Instant::now();
            last = at;
            let marks = Labels::new([("__name__", "marks")]);
            match push(address, vec![(marks, vec![(at, at as f64)])]) {
                Ok(true) => self.accepted.push((at, Instant::now())),
                Ok(false) => {}
                Err(_) => return,
            }
            self.longest = self.longest.max(started.elapsed());
        }
    }

    /// Asserts that every sample acknowledged before the last sync interval is present.
    fn assert_present(&self, address: &str, killed: Instant) {
        let started = Instant::now();
        let found = loop {
            let (status, body) = http(address, "GET", "/api/v1/query?query=marks[1h]", "");
            if status == 200 {
                break serde_json::from_str::<Value>(&body).unwrap();
            }
            assert!(status == 503 && started.elapsed() < scaled(WAIT_TIMEOUT), "{status}: {body}");
            std::thread::sleep(Duration::from_millis(50));
        };
        let values = found["data"]["result"][0]["values"].as_array().cloned().unwrap_or_default();
        let ms = |v: &Value| (v[0].as_f64().unwrap() * 1e3).round() as i64;
        let stored: BTreeSet<i64> = values.iter().map(ms).collect();
        let spared = SYNC + self.longest + Duration::from_millis(200);
        let synced =
            self.accepted.iter().filter(|(_, taken_at)| killed.duration_since(*taken_at) > spared);
        let mut count = 0;
        let mut lost = Vec::new();
        for (at, taken_at) in synced {
            count += 1;
            if !stored.contains(at) {
                lost.push(killed.duration_since(*taken_at));
            }
        }
        assert!(count > 50, "{count} marks");
        assert!(lost.is_empty(), "{} of {count}, taken so long before: {lost:?}", lost.len());
    }
}

/// Pushes samples for a simulated fleet until the node dies.
fn fleet(address: &str) -> Child {
    Command::new(synod_binary())
        .args(["bench", "series", "--hosts", "50", "--step", "1", "--samples", "5000"])
        .args(["--url", &format!("http://{address}/api/v1/write")])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

#[test]
fn crash_during_ingestion_loses_only_unsynced_samples() {
    let mut cluster = Cluster::with_settings(1, &SETTINGS);
    let address = cluster.endpoint(0);
    until_written(&address, "1");
    let mut marks = Marks::default();
    for life in 0..3 {
        let mut load = fleet(&address);
        let killed = std::thread::scope(|scope| {
            scope.spawn(|| marks.set(&address, &AtomicBool::new(false)));
            std::thread::sleep(SYNC * 3 + Duration::from_millis(270 * life));
            cluster.kill(0);
            Instant::now()
        });
        assert!(!load.wait().unwrap().success(), "the load ended before the node did");
        cluster.spawn(0);
        cluster.wait_node(0);
        marks.assert_present(&address, killed);
        // Do not expect samples that this crash may have lost in the next round.
        marks
            .accepted
            .retain(|(_, taken_at)| killed.duration_since(*taken_at) > SYNC + marks.longest * 2);
    }
}

/// Stops a thread on drop, even if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A small tmpfs, which is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(at: &Path) -> SmallDisk {
        std::fs::create_dir_all(at).unwrap();
        let path = at.to_str().unwrap();
        let args = ["-t", "tmpfs", "-o", "size=32m", "none", path];
        let (ok, _, err) = output(Path::new("mount"), &args);
        assert!(ok, "as root: {err}");
        SmallDisk(at.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Waits until the metric for write-ahead log health has this value.
fn until_written(address: &str, expected: &str) {
    let started = Instant::now();
    let expected = format!("synod_monitor_log_writes {expected}");
    while !http(address, "GET", "/metrics", "").1.lines().any(|line| line == expected) {
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "not {expected}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn full_disk_loses_no_samples() {
    let settings = [&SETTINGS[..], &["--monitor-reserve-bytes", "0"]].concat();
    let mut cluster = Cluster::with_settings(1, &settings);
    let address = cluster.endpoint(0);
    cluster.kill(0);
    let _disk = SmallDisk::mount(&cluster.nodes[0].dir.join("series"));
    cluster.spawn(0);
    cluster.wait_node(0);
    until_written(&address, "1");
    let filler = cluster.nodes[0].dir.join("series/ballast");
    std::fs::write(&filler, vec![1; 20 << 20]).unwrap();
    let mut marks = Marks::default();
    let end = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| marks.set(&address, &end));
        let _ends = SetOnDrop(&end);
        // Long labels fill the log quickly: 10 MB, which fits only without the ballast.
        let pad = "x".repeat(1_500);
        for batch in 0..13 {
            let name = |n: usize| {
                let number = format!("{batch}.{n}");
                Labels::new([("__name__", "fills"), ("number", &number), ("pad", &pad)])
            };
            let series = (0..500).map(|n| (name(n), vec![(now_ms(), 1.0)])).collect();
            assert!(push(&address, series).unwrap(), "refused");
        }
        until_written(&address, "0");
        // Ingestion continues in memory, and everything is written once there is space.
        std::thread::sleep(SYNC);
        std::fs::remove_file(&filler).expect("the file is removed");
        until_written(&address, "1");
        std::thread::sleep(SYNC * 2);
        until_written(&address, "1");
    });
    let killed = Instant::now();
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait_node(0);
    marks.assert_present(&address, killed);
    assert!(cluster.log(0).contains("No space left on device"), "{}", cluster.log(0));
}
