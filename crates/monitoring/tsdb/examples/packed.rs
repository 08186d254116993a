//! Compares the size, write speed and read speed of packed blocks with Prometheus's block format:
//! `cargo run --release -p synod-tsdb --example packed [HOSTS] [HOURS]`. The data is that of `synod
//! bench series`: a hundred series per host, and one sample per minute.

use std::fs;
use std::path::Path;
use std::sync::{Arc, RwLock};
use std::time::Duration;
use synod_base::Rng;
use synod_promql::{Labels, Matcher, Sample};
use synod_tsdb::{BlockSet, Head, Limits, OsFileSystem, SeriesId};

const SERIES: usize = 100;
const HOUR: i64 = 3_600_000;
const EVERY: i64 = 60_000;
const QUERIES: [&str; 4] =
    ["series of ten names", "an hour of these", "one host's series", "single series by all labels"];
/// A start time that is aligned to the 18-hour block range.
const BEGIN: i64 = 1_700_000_000_000 / (18 * HOUR) * (18 * HOUR);

fn chance(host: usize, series: usize, step: usize) -> f64 {
    let seed = ((host as u64) << 40) ^ ((series as u64) << 24) ^ step as u64;
    Rng::new(seed).below(1 << 53) as f64 / (1u64 << 53) as f64
}

/// Half of the series are counters, three in ten are random-walk gauges, and two in ten are
/// constant.
fn value(host: usize, series: usize, step: usize, size: f64) -> f64 {
    match series % 10 {
        0..5 => (step as f64 * size).floor() + (chance(host, series, step) * size).floor(),
        5..8 => {
            let wave = (step as f64 / 30.0 + size).sin() * size;
            ((wave + chance(host, series, step) * 5.0) * 100.0).round() / 100.0
        }
        _ => size,
    }
}

fn labels(host: usize, series: usize) -> Labels {
    let name = match series % 10 {
        0..5 => format!("fleet_things_{series}_total"),
        _ => format!("fleet_level_{series}"),
    };
    Labels::new([
        ("__name__", name),
        ("job", "fleet".to_owned()),
        ("instance", format!("host-{host:04}.example:9100")),
        ("zone", format!("zone-{}", host % 3)),
    ])
}

/// Returns this process's CPU time, which excludes other load on the machine.
fn busy() -> Duration {
    let stat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let ns = stat.split(' ').next().and_then(|n| n.parse().ok());
    Duration::from_nanos(ns.unwrap_or(0))
}

fn main() {
    let mut numbers = std::env::args().skip(1).map(|n| n.parse::<usize>().expect("a number"));
    let hosts = numbers.next().unwrap_or(1_000);
    let hours = numbers.next().unwrap_or(18);
    let dir = std::env::temp_dir().join(format!("packed-{}", std::process::id()));
    let limits = Limits { series: hosts * SERIES, pack_after: 1, ..Limits::default() };
    let message = Box::new(|event| println!("{event}"));
    let blocks = BlockSet::open(&dir, Arc::new(OsFileSystem), 1, message).expect("a directory");
    fill(&blocks, &limits, hosts, hours);
    let samples: u64 = blocks.all().iter().map(|b| b.meta().stats.samples).sum();
    println!("{} blocks, {samples} samples", blocks.all().len());
    let plain_rates = measure("plain", &blocks, samples, hours);
    let started = busy();
    while blocks.pack(&limits, i64::MAX).expect("the blocks are packed") {}
    let took = (busy() - started).as_secs_f64();
    println!("packed {:.1} million samples per second", samples as f64 / took / 1e6);
    let packed = measure("packed", &blocks, samples, hours);
    for (what, (plain_rates, packed)) in QUERIES.iter().zip(plain_rates.iter().zip(packed)) {
        println!("{what}: packed blocks take {:.2} times as long", packed / plain_rates);
    }
    fs::remove_dir_all(&dir).expect("the directory is removed");
}

/// Writes blocks for this many hours, and compacts them.
fn fill(blocks: &BlockSet, limits: &Limits, hosts: usize, hours: usize) {
    let mut head = Head::new(*limits);
    let mut series: Vec<(SeriesId, usize, usize, f64)> = Vec::new();
    for host in 0..hosts {
        for n in 0..SERIES {
            let size = 10.0 + (chance(host, n, 0xff_ffff) * 1_000.0).floor();
            series.push((
                head.series(&labels(host, n)).expect("the series count is within the limit"),
                host,
                n,
                size,
            ));
        }
    }
    let head = RwLock::new(head);
    for step in 0..hours * 60 {
        let timestamp_ms = BEGIN + step as i64 * EVERY;
        let mut open = head.write().expect("the lock is not poisoned");
        for (id, host, n, size) in &series {
            let sample = Sample { timestamp_ms, value: value(*host, *n, step, *size) };
            open.append(*id, sample).expect("the sample is accepted");
        }
        drop(open);
        while blocks.cut(&head, 1).expect("the head is cut into blocks").is_some() {}
    }
    // Advance the time until the last block is due and all blocks can be compacted.
    for hour in [hours as i64 + 2, hours as i64 + 6] {
        let future_sample = Sample { timestamp_ms: BEGIN + hour * HOUR, value: 1.0 };
        head.write()
            .expect("the lock is not poisoned")
            .append(series[0].0, future_sample)
            .expect("the sample is accepted");
        while blocks.cut(&head, 1).expect("the head is cut into blocks").is_some() {}
    }
    while blocks.compact(limits, 1).expect("the blocks are compacted") {}
}

/// Measures the bytes per sample, and the query times in seconds.
fn measure(label: &str, blocks: &BlockSet, samples: u64, hours: usize) -> [f64; 4] {
    let file_bytes = |file: &str| -> u64 {
        let open_blocks = blocks.all();
        open_blocks
            .iter()
            .filter_map(|b| fs::metadata(Path::new(b.dir()).join(file)).ok())
            .map(|m| m.len())
            .sum()
    };
    println!(
        "{label}: {:.3} bytes per sample, of which {:.3} are index",
        blocks.bytes() as f64 / samples as f64,
        file_bytes("index") as f64 / samples as f64
    );
    let names = Matcher::new("__name__", "=~", "fleet_.*_[0-9](_total)?").expect("a matcher");
    let end = BEGIN + hours as i64 * HOUR;
    let full_range = reads(blocks, &[vec![names.clone()]], BEGIN, end);
    let hour = reads(blocks, &[vec![names]], end - 2 * HOUR, end - HOUR);
    let equal = |(name, value): (&str, &str)| Matcher::new(name, "=", value).expect("a matcher");
    let host = |n: usize| vec![equal(("instance", labels(n, 0).get("instance")))];
    let hosts = reads(blocks, &(0..50).map(host).collect::<Vec<_>>(), BEGIN, end);
    let single = |n: usize| labels(n % 100, n * 7 % SERIES).iter().map(equal).collect();
    let single = reads(blocks, &(0..500).map(single).collect::<Vec<_>>(), BEGIN, end);
    let results = [full_range, hour, hosts, single];
    for ((rate, _), query) in results.iter().zip(QUERIES) {
        println!("{label}: {rate:.1} million samples read per second, {query}");
    }
    results.map(|(_, seconds)| seconds)
}

/// Returns the best of five runs, in million samples per second and in seconds.
fn reads(blocks: &BlockSet, queries: &[Vec<Matcher>], from: i64, to: i64) -> (f64, f64) {
    let mut best = f64::MAX;
    let mut count = 0;
    for _ in 0..5 {
        let started = busy();
        count = 0;
        for query in queries {
            let found =
                blocks.select(query, from, to, usize::MAX).expect("the series are readable");
            count += found.iter().flatten().map(|s| s.samples.len()).sum::<usize>();
        }
        best = best.min((busy() - started).as_secs_f64());
    }
    (count as f64 / best / 1e6, best)
}
