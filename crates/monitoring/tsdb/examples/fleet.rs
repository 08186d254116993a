//! Measures the cost of the head and of blocks for a fleet: `cargo run --release -p synod-tsdb
//! --example fleet [HOSTS] [MINUTES] [again]`. With `again`, only startup is measured. Each host
//! has a hundred series with a sample every fifteen seconds: counters with jitter, random-walk
//! gauges, and constants.

use std::path::Path;
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_promql::{Labels, Matcher, Sample};
use synod_tsdb::{
    AppendOutcome, BlockSet, ChunkSpiller, Head, Limits, LogBuffer, OsFileSystem, SeriesId,
    SeriesLog,
};
use synod_wal::{JournalOptions, MemDisk};

const SERIES: usize = 100;
const EVERY: i64 = 15_000;
const BEGIN: i64 = 1_700_006_400_000;

struct Fleet {
    ids: Vec<SeriesId>,
    values: Vec<f64>,
    rng: Rng,
}

fn labels(host: usize, n: usize) -> Labels {
    let name = match n % 5 {
        0 => format!("node_part{n}_seconds_total"),
        1 => format!("node_part{n}_requests_total"),
        2 => format!("node_part{n}_bytes"),
        _ => format!("node_part{n}_info"),
    };
    Labels::new([
        ("__name__", &*name),
        ("cluster", "production-eu"),
        ("instance", &format!("host-{host:04}.example.net:9100")),
        ("job", "node"),
        ("rack", &format!("rack-{}", host / 40)),
        ("device", &format!("device{}", n % 7)),
        ("mode", ["idle", "user", "system", "iowait"][n % 4]),
    ])
}

impl Fleet {
    /// Advances a series, and returns its next value.
    fn step(&mut self, n: usize) -> f64 {
        let value = &mut self.values[n];
        *value = match n % SERIES % 5 {
            0 => *value + self.rng.below(1_500) as f64 / 100.0,
            1 => *value + self.rng.below(30) as f64,
            2 if self.rng.below(2) == 0 => {
                (*value + self.rng.below(9) as f64 * 4_096.0 - 16_384.0).abs()
            }
            _ => *value,
        };
        // Round as the text format of a scrape would.
        *value = (*value * 100.0).round() / 100.0;
        *value
    }
}

/// Returns this process's CPU time, which excludes other load on the machine.
fn busy() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let ns = stat.split(' ').next().and_then(|n| n.parse().ok());
    Duration::from_nanos(ns.unwrap_or(0))
}

/// A stopwatch for CPU time.
struct Watch(Duration);

impl Watch {
    fn start() -> Watch {
        Watch(busy())
    }

    fn elapsed(&self) -> Duration {
        busy() - self.0
    }
}

/// Returns the process's resident memory in bytes.
fn memory() -> f64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = pages.split(' ').nth(1).and_then(|n| n.parse::<f64>().ok());
    pages.unwrap_or(f64::NAN) * 4_096.0
}

fn per(took: Duration, count: usize) -> f64 {
    count as f64 / took.as_secs_f64()
}

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let mut numbers = words.iter().take(2).map(|n| n.parse::<usize>().expect("a number"));
    let hosts = numbers.next().unwrap_or(1_000);
    let minutes = numbers.next().unwrap_or(60);
    let count = hosts * SERIES;
    let limits = Limits { series: count, ..Limits::default() };
    let dir = std::env::temp_dir().join(format!("fleet-{}", std::process::id()));
    if words.iter().any(|word| word == "again") {
        measure_restart(&dir, limits, minutes);
        std::fs::remove_dir_all(&dir).expect("the directory is removed");
        return;
    }
    let mut fleet = Fleet { ids: Vec::new(), values: vec![1.0; count], rng: Rng::new(1) };
    let before = memory();
    let started = Watch::start();
    let mut head = Head::new(limits);
    for host in 0..hosts {
        for n in 0..SERIES {
            fleet
                .ids
                .push(head.series(&labels(host, n)).expect("the series count is within the limit"));
        }
    }
    let rate = per(started.elapsed(), count);
    println!("{count} series: {rate:.0} created per second");
    println!("{:.0} bytes per series without samples", (memory() - before) / count as f64);
    let started = Watch::start();
    for n in 0..count {
        assert_eq!(head.series(&labels(n / SERIES, n % SERIES)), Ok(fleet.ids[n]));
    }
    println!(
        "{:.0} lookups of existing series per second (including label construction)",
        per(started.elapsed(), count)
    );
    let rounds = minutes * 4;
    let head = RwLock::new(head);
    let mut spill = ChunkSpiller::open(&dir.join("head")).expect("a directory");
    let mut took = Duration::ZERO;
    let mut spilling = Duration::ZERO;
    let mut chunks = 0;
    for round in 0..rounds {
        let started = Watch::start();
        for n in 0..count {
            // Stagger the hosts' scrapes.
            let timestamp_ms = BEGIN + round as i64 * EVERY + (n / SERIES) as i64 * 15;
            let sample = Sample { timestamp_ms, value: fleet.step(n) };
            let outcome =
                head.write().expect("the lock is not poisoned").append(fleet.ids[n], sample);
            assert_eq!(outcome, Ok(AppendOutcome::InOrder));
        }
        took += started.elapsed();
        let started = Watch::start();
        chunks += spill.run(&head).expect("the chunks are spilled");
        spilling += started.elapsed();
    }
    println!(
        "{:.2} million samples generated and appended per second",
        per(took, count * rounds) / 1e6
    );
    let memory = (memory() - before) / count as f64;
    println!("{memory:.0} bytes of memory per series after {minutes} minutes");
    let stats = head.read().expect("the lock is not poisoned").stats();
    let bytes = (stats.chunk_bytes as u64 + spill.bytes()) as f64 / (count * rounds) as f64;
    println!("{bytes:.2} bytes of chunks per sample, {chunks} chunks in files");
    println!("{:.2} s to spill the chunks to files", spilling.as_secs_f64());
    measure_queries(&head, rounds);
    replay(&head.read().expect("the lock is not poisoned"), &fleet);
    measure_restart(&dir, limits, minutes);
    measure_cut(&head, &dir.join("blocks"), &fleet, rounds);
    std::fs::remove_dir_all(&dir).expect("the directory is removed");
}

fn measure_queries(head: &RwLock<Head>, rounds: usize) {
    let name = Matcher::new("__name__", "=", "node_part0_seconds_total").expect("a matcher");
    let started = Watch::start();
    let end = BEGIN + rounds as i64 * EVERY;
    let found =
        synod_tsdb::select(head, &[name], BEGIN, end, usize::MAX).expect("the series are readable");
    let samples: usize = found.iter().map(|s| s.samples.len()).sum();
    let rate = per(started.elapsed(), samples) / 1e6;
    println!("{:.0} million samples read per second, {} series", rate, found.len());
}

/// Measures the speed of WAL replay.
fn replay(head: &Head, fleet: &Fleet) {
    let options = JournalOptions { segment_bytes: 4 << 20, spares_max: 0 };
    let mut other = Head::new(head.limits());
    let opened = SeriesLog::open(MemDisk::default(), options.clone(), &mut other);
    let mut log = opened.expect("the series log opens").0;
    let mut gather = LogBuffer::default();
    for round in 0..20 {
        for host in fleet.ids.chunks(SERIES) {
            let samples: Vec<_> = host.iter().map(|id| (*id, round as f64)).collect();
            gather.add(head, BEGIN + round * EVERY, &samples);
        }
        log.write(&gather.take(), 0).expect("memory");
    }
    // Use the wall clock, because replay runs on several threads.
    let started = Instant::now();
    let opened = SeriesLog::open(log.into_disk(), options, &mut Head::new(head.limits()));
    let samples = opened.expect("the data is intact").1.samples as usize;
    let rate = per(started.elapsed(), samples) / 1e6;
    println!("{rate:.2} million samples replayed from the log per second");
}

/// Measures startup after a crash, with and without the files of full chunks.
fn measure_restart(dir: &Path, limits: Limits, minutes: usize) {
    let options = JournalOptions { segment_bytes: 4 << 20, spares_max: 0 };
    let directory = dir.join("left");
    let mut fresh = Head::new(limits);
    let mut spill = ChunkSpiller::open(&directory).expect("a directory");
    let opened = SeriesLog::open(MemDisk::default(), options.clone(), &mut fresh);
    let mut log = opened.expect("the series log opens").0;
    let mut gather = LogBuffer::default();
    let count = limits.series;
    let mut fleet = Fleet { ids: Vec::new(), values: vec![1.0; count], rng: Rng::new(1) };
    for n in 0..count {
        fleet.ids.push(
            fresh
                .series(&labels(n / SERIES, n % SERIES))
                .expect("the series count is within the limit"),
        );
    }
    let head = RwLock::new(fresh);
    let mut spilling = Duration::ZERO;
    for round in 0..minutes {
        // Use one sample per minute, so that most data is in the newest chunk.
        let timestamp_ms = BEGIN + round as i64 * 60_000;
        for host in 0..count / SERIES {
            let mut samples = Vec::with_capacity(SERIES);
            for n in host * SERIES..(host + 1) * SERIES {
                let sample = Sample { timestamp_ms, value: fleet.step(n) };
                let outcome =
                    head.write().expect("the lock is not poisoned").append(fleet.ids[n], sample);
                assert_eq!(outcome, Ok(AppendOutcome::InOrder));
                samples.push((fleet.ids[n], sample.value));
            }
            gather.add(&head.read().expect("the lock is not poisoned"), timestamp_ms, &samples);
        }
        log.write(&gather.take(), 0).expect("memory");
        let started = Watch::start();
        if round % 10 == 9 {
            spill.run(&head).expect("the chunks are spilled");
        }
        spilling += started.elapsed();
    }
    let bytes = spill.bytes() as f64 / (count * minutes) as f64;
    println!("{bytes:.2} bytes per sample in files, written in {:.2} s", spilling.as_secs_f64());
    drop((head, spill));
    let disk = log.into_disk();
    for what in ["files", "no files"] {
        let disk = disk.clone();
        let mut head = Head::new(limits);
        let started = Instant::now();
        let busy = all_busy();
        let mut spill = ChunkSpiller::open(&directory).expect("a directory");
        let opened = SeriesLog::open_spilling(disk, options.clone(), &mut head, Some(&mut spill));
        let recovered = opened.expect("the data is intact").1;
        println!(
            "{} samples ({} from {what}) recovered in {:.2} s, using {:.2} s of CPU time",
            recovered.samples,
            recovered.from_spill,
            started.elapsed().as_secs_f64(),
            (all_busy() - busy).as_secs_f64()
        );
        drop((head, spill));
        std::fs::remove_dir_all(&directory).expect("the directory is removed");
    }
}

/// Returns the CPU time of all threads, including those that have exited.
fn all_busy() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let rest = stat.rsplit(')').next().unwrap_or_default();
    let ticks = rest.split_whitespace().skip(11).take(2).filter_map(|n| n.parse::<u64>().ok());
    Duration::from_millis(ticks.sum::<u64>() * 10)
}

/// Measures the size and cost of a block.
fn measure_cut(head: &RwLock<Head>, dir: &Path, fleet: &Fleet, rounds: usize) {
    let blocks =
        BlockSet::open(dir, Arc::new(OsFileSystem), 1, Box::new(|_| {})).expect("a directory");
    // Advance the time until a block is due.
    let future_sample =
        Sample { timestamp_ms: BEGIN + rounds as i64 * EVERY + 4 * 3_600_000, value: 1.0 };
    head.write()
        .expect("the lock is not poisoned")
        .append(fleet.ids[0], future_sample)
        .expect("the sample is accepted");
    let before = memory();
    let started = Watch::start();
    while blocks.cut(head, 1).expect("the head is cut into blocks").is_some() {}
    let took = started.elapsed();
    let samples: u64 = blocks.all().iter().map(|b| b.meta().stats.samples).sum();
    let bytes = blocks.bytes() as f64;
    println!(
        "{} blocks in {:.1} s, {:.2} bytes per sample including the index",
        blocks.all().len(),
        took.as_secs_f64(),
        bytes / samples as f64
    );
    println!("{:.0} MB of additional memory afterwards", (memory() - before) / 1e6);
    let name = Matcher::new("__name__", "=", "node_part0_seconds_total").expect("a matcher");
    for _ in 0..2 {
        let started = Watch::start();
        let found = blocks.select(std::slice::from_ref(&name), 0, i64::MAX, usize::MAX);
        let count: usize =
            found.expect("the data is intact").iter().flatten().map(|s| s.samples.len()).sum();
        println!(
            "{:.1} million samples read from blocks per second",
            per(started.elapsed(), count) / 1e6
        );
    }
}
