//! Checks a store against a simple model across restarts, crashes, failed block writes and corrupt
//! files. Every acknowledged and synced sample must be present with its value, and no other samples
//! may appear unless they were sent. `SYNOD_SEED=n` runs one seed. `SYNOD_SEEDS=n` runs n seeds,
//! starting at `SYNOD_FROM`.

use crate::common;

use common::SmallDisk;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, RwLock};
use synod_base::Rng;
use synod_promql::{Histogram, Labels, Matcher, STALE, Sample, Series};
use synod_tsdb::{
    AppendOutcome, BlockSet, ChunkSpiller, Head, Limits, LogBatch, LogBuffer, SeriesLog, select_all,
};
use synod_wal::{JournalOptions, MemDisk};

const BEGIN: i64 = 1_700_000_000_000;
const SERIES: u64 = 20;
const SEEDS: u64 = 8;
const STEPS: usize = 110;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Value {
    /// The float's bits.
    Number(u64),
    /// The number of the generated histogram.
    Native(u64),
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    value: Value,
    /// Whether the sample was synced to the log.
    synced: bool,
    out_of_order: bool,
}

type Model = BTreeMap<Labels, BTreeMap<i64, Sent>>;

/// A batch waiting for the log, and the series and timestamps in it.
type Waiting = (LogBatch, Vec<(Labels, i64)>);

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn labels(n: u64) -> Labels {
    Labels::new([("__name__", "m"), ("job", &format!("j{}", n % 3)), ("n", &n.to_string())])
}

/// Generates one of several hundred distinct histograms with a few layouts.
fn histogram(n: u64) -> Histogram {
    let buckets = (0..1 + n % 5).map(|i| (i as i32 * 2 - 3, (n + i) as f64)).collect();
    Histogram {
        count: (0..1 + n % 5).map(|i| (n + i) as f64).sum(),
        sum: n as f64,
        positive: buckets,
        ..Histogram::default()
    }
}

/// Returns a series' floats and histograms by timestamp.
fn values_by_time(series: &Series) -> BTreeMap<i64, Value> {
    let numbers = &series.samples;
    let natives = &series.histograms;
    assert!(numbers.is_sorted_by(|a, b| a.timestamp_ms < b.timestamp_ms), "{}", series.labels);
    assert!(natives.is_sorted_by(|a, b| a.timestamp_ms < b.timestamp_ms), "{}", series.labels);
    let mut values: BTreeMap<i64, Value> =
        numbers.iter().map(|s| (s.timestamp_ms, Value::Number(s.value.to_bits()))).collect();
    for h in natives {
        let n = h.value.sum as u64;
        // Empty buckets and reset hints may differ.
        let is_same = h.value.same_data(&histogram(n));
        assert!(is_same, "a histogram that was never sent: {:?}", h.value);
        let previous = values.insert(h.timestamp_ms, Value::Native(n));
        assert_eq!(previous, None, "two kinds at one time: {}", series.labels);
    }
    values
}

fn options() -> JournalOptions {
    JournalOptions { segment_bytes: 64 << 10, spares_max: 1 }
}

/// The state of one process.
struct Incarnation {
    head: RwLock<Head>,
    blocks: BlockSet,
    spill: Option<ChunkSpiller>,
    log: SeriesLog<MemDisk>,
    gather: LogBuffer,
    acknowledged: Vec<(Labels, i64)>,
    waiting: Vec<Waiting>,
    /// Older samples are in blocks, as far as the log knows.
    in_blocks: i64,
}

impl Incarnation {
    fn start(
        dir: &Path,
        disk: MemDisk,
        limits: Limits,
        room: &Arc<AtomicI64>,
        spills: bool,
    ) -> Incarnation {
        let files = Arc::new(SmallDisk(room.clone()));
        let on_event = Box::new(|event: synod_tsdb::BlockEvent| {
            assert!(!event.is_error(), "{event}");
        });
        let blocks = BlockSet::open(&dir.join("blocks"), files, 7, on_event).unwrap();
        let mut head = Head::new(limits);
        let in_blocks = blocks.end().unwrap_or(i64::MIN);
        if let Some(end) = blocks.end() {
            head.raise_floor(end);
        }
        let mut spill = spills.then(|| ChunkSpiller::open(&dir.join("head")).unwrap());
        let opened = SeriesLog::open_spilling(disk, options(), &mut head, spill.as_mut());
        let (log, _) = opened.expect("a log that was never damaged");
        let head = RwLock::new(head);
        let gather = LogBuffer::default();
        let acknowledged = Vec::new();
        let waiting = Vec::new();
        Incarnation { head, blocks, spill, log, gather, acknowledged, waiting, in_blocks }
    }

    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Vec<Series> {
        let series = select_all(&self.head, Some(&self.blocks), matchers, from, to, usize::MAX);
        series.expect("the data is intact")
    }
}

/// The simulation state: the store and the model that it is checked against.
struct World {
    rng: Rng,
    dir: tempfile::TempDir,
    room: Arc<AtomicI64>,
    limits: Limits,
    model: Model,
    incarnation: Option<Incarnation>,
    /// The newest timestamp sent so far.
    clock: i64,
    interval_ms: i64,
    blocks_made: usize,
    steps_taken: Vec<String>,
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let block_range = [60_000, 200_000, 700_000][rng.below(3) as usize];
        let out_of_order = [0, 0, block_range / 3, block_range * 3][rng.below(4) as usize];
        // Long enough that nothing expires.
        let retention = 100 * 86_400_000;
        let limits = Limits {
            block_range,
            out_of_order,
            retention,
            retention_bytes: 0,
            ..Limits::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let free_bytes = Arc::new(AtomicI64::new(i64::MAX));
        let incarnation =
            Some(Incarnation::start(dir.path(), MemDisk::default(), limits, &free_bytes, true));
        let interval_ms = [100, 1_000, 5_000][rng.below(3) as usize];
        let model = Model::new();
        let clock = BEGIN;
        let blocks_made = 0;
        let steps_taken = Vec::new();
        World {
            rng,
            dir,
            room: free_bytes,
            limits,
            model,
            incarnation,
            clock,
            interval_ms,
            blocks_made,
            steps_taken,
        }
    }

    fn incarnation(&mut self) -> &mut Incarnation {
        self.incarnation.as_mut().expect("still running")
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.rng.below(one_in) == 0
    }

    /// Appends random samples to a few series.
    fn append(&mut self) {
        let first = self.rng.below(SERIES);
        let count = 1 + self.rng.below(6);
        let rounds = 1 + self.rng.below(90);
        for _ in 0..rounds {
            self.clock += 1 + self.rng.below(self.interval_ms as u64 * 2) as i64;
            let is_late = self.chance(8);
            let lag_ms =
                if is_late { self.rng.below(3 * self.limits.block_range as u64) } else { 0 };
            let timestamp_ms = self.clock - lag_ms as i64;
            let series = (first..first + count).map(|n| n % SERIES);
            if self.chance(4) {
                let natives: Vec<u64> = series.clone().filter(|n| n % 4 == 3).collect();
                self.histograms(timestamp_ms, natives);
            } else {
                self.numbers(timestamp_ms, series.collect());
            }
        }
        self.steps_taken
            .push(format!("{rounds} rounds of {count} series until {}", self.clock - BEGIN));
    }

    fn numbers(&mut self, at: i64, series: Vec<u64>) {
        let mut taken = Vec::new();
        let mut late = Vec::new();
        for n in series {
            let value = match self.rng.below(12) {
                0 => STALE,
                1..4 => f64::from_bits(self.rng.next_u64()),
                _ => (self.rng.below(50) * n) as f64,
            };
            let labels = labels(n);
            let incarnation = self.incarnation.as_mut().expect("still running");
            let head = incarnation.head.get_mut().expect("the lock is not poisoned");
            let id = head.series(&labels).expect("within the limit");
            let times = self.model.entry(labels.clone()).or_default();
            let sent =
                Sent { value: Value::Number(value.to_bits()), synced: false, out_of_order: false };
            match head.append(id, Sample { timestamp_ms: at, value }) {
                Ok(AppendOutcome::InOrder) => {
                    let before = times.insert(at, sent);
                    assert!(before.is_none(), "twice in order: {labels} at {}", at - BEGIN);
                    taken.push((id, value));
                }
                Ok(AppendOutcome::OutOfOrder) => {
                    // The first sample for a timestamp wins.
                    times.entry(at).or_insert(Sent { out_of_order: true, ..sent });
                    late.push((id, value));
                }
                Ok(AppendOutcome::Duplicate) => {
                    assert!(times.contains_key(&at), "never sent: {labels}")
                }
                Err(_) => continue,
            }
            incarnation.acknowledged.push((labels, at));
        }
        let incarnation = self.incarnation.as_mut().expect("still running");
        let head = incarnation.head.get_mut().expect("the lock is not poisoned");
        incarnation.gather.add(head, at, &taken);
        incarnation.gather.add_late(head, at, &late);
    }

    fn histograms(&mut self, at: i64, series: Vec<u64>) {
        let mut accepted = Vec::new();
        for n in series {
            let labels = labels(n);
            let which = self.rng.below(300);
            let incarnation = self.incarnation.as_mut().expect("still running");
            let head = incarnation.head.get_mut().expect("the lock is not poisoned");
            let id = head.series(&labels).expect("within the limit");
            let histogram = Arc::new(histogram(which));
            let times = self.model.entry(labels.clone()).or_default();
            if let Ok(AppendOutcome::InOrder) = head.append_histogram(id, at, &histogram) {
                let sent = Sent { value: Value::Native(which), synced: false, out_of_order: false };
                assert!(times.insert(at, sent).is_none(), "twice in order: {labels}");
                accepted.push((id, histogram));
                incarnation.acknowledged.push((labels, at));
            }
        }
        let incarnation = self.incarnation.as_mut().expect("still running");
        incarnation.gather.add_histograms(
            incarnation.head.get_mut().expect("the lock is not poisoned"),
            at,
            &accepted,
        );
    }

    /// Queues the accepted samples for the log.
    fn gather(&mut self) {
        let incarnation = self.incarnation();
        let batch = incarnation.gather.take();
        let acknowledged = std::mem::take(&mut incarnation.acknowledged);
        if !batch.is_empty() {
            incarnation.waiting.push((batch, acknowledged));
        }
    }

    /// Syncs some or all queued batches and drops old segments.
    fn sync(&mut self, sync_all: bool) {
        self.gather();
        let max_batches = if sync_all { u64::MAX } else { self.rng.below(3) };
        let incarnation = self.incarnation.as_mut().expect("still running");
        let count = incarnation.waiting.len().min(max_batches as usize);
        for (batch, acknowledged) in incarnation.waiting.drain(..count) {
            incarnation.log.write(&batch, incarnation.in_blocks).unwrap();
            for (labels, at) in acknowledged {
                let sent = self.model.get_mut(&labels).and_then(|times| times.get_mut(&at));
                sent.unwrap().synced = true;
            }
        }
        self.steps_taken.push(format!("synced {count}"));
    }

    fn spill(&mut self) {
        let incarnation = self.incarnation();
        if let Some(spill) = &mut incarnation.spill {
            let count = spill.run(&incarnation.head).expect("the chunks are spilled");
            self.steps_taken.push(format!("spilled {count}"));
        }
    }

    /// Sometimes limits free disk space to at most a block or two.
    fn limit_disk(&mut self) {
        let free_bytes = if self.chance(3) { self.rng.below(6_000) as i64 } else { i64::MAX };
        self.room.store(free_bytes, Ordering::Relaxed);
    }

    fn cut(&mut self) {
        self.limit_disk();
        let range = self.limits.block_range;
        let now = self.clock;
        let reports = !self.chance(4);
        let incarnation = self.incarnation();
        let done = loop {
            match incarnation.blocks.cut(&incarnation.head, now) {
                Ok(None) => break "all that was due",
                Ok(Some(until)) => {
                    // The log may learn of the new block later, or never.
                    if reports {
                        incarnation.in_blocks = until;
                    }
                    if let Some(spill) = &mut incarnation.spill {
                        spill.delete_before(until, range);
                    }
                }
                Err(_) => break "no space",
            }
        };
        self.blocks_made = self.blocks_made.max(self.incarnation().blocks.all().len());
        self.steps_taken.push(format!("cut: {done}"));
    }

    fn compact(&mut self) {
        self.limit_disk();
        let limits = self.limits;
        let now = self.clock;
        let limits = Limits { pack_after: limits.block_range * 2, ..limits };
        let incarnation = self.incarnation();
        while incarnation.blocks.compact(&limits, now).unwrap_or(false) {}
        // Avoid the random generator here, so that existing seeds keep their behaviour.
        if now % 2 == 0 {
            while incarnation.blocks.pack(&limits, now).unwrap_or(false) {}
        }
        self.steps_taken.push("compacted".into());
    }

    /// Restarts the store after a clean shutdown or a crash.
    fn restart(&mut self) {
        let clean = self.chance(2);
        if clean {
            self.sync(true);
        }
        let mut disk = self.incarnation.take().expect("still running").log.into_disk();
        if !clean {
            disk.crash(|_, _| self.rng.below(2) == 0);
        }
        if self.chance(3) {
            self.damage();
        }
        self.room.store(i64::MAX, Ordering::Relaxed);
        let spills = !self.chance(6);
        // Block IDs contain the creation time, so two processes must not create blocks at the same
        // instant.
        self.clock += 1;
        if !spills {
            // A process that does not spill removes the chunk files, so that no later process finds
            // them.
            let _ = std::fs::remove_dir_all(self.dir.path().join("head"));
        }
        self.steps_taken.push(format!("clean: {clean}; spills: {spills}"));
        let incarnation =
            Incarnation::start(self.dir.path(), disk, self.limits, &self.room, spills);
        self.incarnation = Some(incarnation);
        let stored = self.incarnation().select(&[], i64::MIN, i64::MAX);
        let stored: BTreeMap<Labels, BTreeMap<i64, Value>> =
            stored.iter().map(|series| (series.labels.clone(), values_by_time(series))).collect();
        let empty = BTreeMap::new();
        for (labels, times) in &mut self.model {
            let stored = stored.get(labels).unwrap_or(&empty);
            // Unsynced samples may be lost.
            times.retain(|at, sent| sent.synced || stored.contains_key(at));
        }
        self.check(&[], i64::MIN, i64::MAX);
    }

    /// Randomly corrupts or deletes the spilled chunk files.
    fn damage(&mut self) {
        let Ok(directory) = std::fs::read_dir(self.dir.path().join("head")) else { return };
        let mut files: Vec<_> = directory.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        for file in files {
            let bytes = std::fs::read(&file).unwrap();
            let offset = self.rng.below(bytes.len() as u64 + 1) as usize;
            let damage_kind = self.rng.below(5);
            match damage_kind {
                0 => std::fs::write(&file, &bytes[..offset]),
                1 if offset < bytes.len() => {
                    let mut bytes = bytes;
                    bytes[offset] ^= 1 << self.rng.below(8);
                    std::fs::write(&file, bytes)
                }
                2 => std::fs::remove_file(&file),
                3 => std::fs::write(&file, [&bytes[..], &bytes[offset..]].concat()),
                _ => Ok(()),
            }
            .unwrap();
            let name = file.file_name().unwrap().to_string_lossy().into_owned();
            self.steps_taken.push(format!("damage {damage_kind} to {name} at {offset}"));
        }
    }

    /// Checks that the store's contents match the model.
    fn check(&mut self, matchers: &[Matcher], from: i64, to: i64) {
        let found = self.incarnation().select(matchers, from, to);
        let mut found: BTreeMap<_, _> =
            found.iter().map(|s| (s.labels.clone(), values_by_time(s))).collect();
        for (labels, times) in &self.model {
            if !synod_promql::all_match(matchers, labels) {
                continue;
            }
            let mut stored = found.remove(labels).unwrap_or_default();
            for (at, sent) in times.range(from..=to) {
                let got = stored.remove(at);
                let relative_ms = at - BEGIN;
                let steps_taken = self.steps_taken.join("\n");
                assert_eq!(
                    got,
                    Some(sent.value),
                    "{steps_taken}\n{labels} at {relative_ms}, late: {}",
                    sent.out_of_order
                );
            }
            let first = stored.first_key_value().map(|(at, value)| (at - BEGIN, value));
            assert_eq!(first, None, "{}\n{labels}: never sent", self.steps_taken.join("\n"));
        }
        assert!(found.is_empty(), "{:?} were never sent", found.keys());
    }

    fn check_random_query(&mut self) {
        let n = self.rng.below(SERIES).to_string();
        let matchers = match self.rng.below(3) {
            0 => vec![Matcher::new("job", "=", "j1").unwrap()],
            1 => vec![Matcher::new("n", "!=", &n).unwrap()],
            _ => vec![Matcher::new("n", "=", &n).unwrap()],
        };
        let lookback_ms = self.rng.below(8 * self.limits.block_range as u64) as i64;
        let span = self.rng.below(3 * self.limits.block_range as u64) as i64;
        self.check(&matchers, self.clock - lookback_ms, self.clock - lookback_ms + span);
    }

    fn step(&mut self) {
        match self.rng.below(40) {
            0..18 => self.append(),
            18..23 => self.sync(false),
            23..26 => self.sync(true),
            26..30 => self.spill(),
            30..33 => self.cut(),
            33 => self.compact(),
            34..36 => self.restart(),
            36 => {
                self.gather();
                self.clock += self.rng.below(4 * self.limits.block_range as u64) as i64;
                self.steps_taken.push(format!("a gap until {}", self.clock - BEGIN));
            }
            _ => self.check_random_query(),
        }
    }
}

fn run(seed: u64) -> usize {
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        world.step();
    }
    world.restart();
    world.check(&[], i64::MIN, i64::MAX);
    world.blocks_made
}

/// Runs one seed and prints it on failure.
fn check(seed: u64) -> usize {
    let done = std::panic::catch_unwind(|| run(seed));
    done.unwrap_or_else(|panic| {
        eprintln!("seed {seed}: run it again with SYNOD_SEED={seed}");
        std::panic::resume_unwind(panic)
    })
}

/// Seeds that found bugs.
#[test]
fn regression_seeds_pass() {
    // Two late samples share a timestamp. The first must still win after a restart.
    check(172);
}

#[test]
fn acknowledged_samples_survive_restarts_and_crashes() {
    if let Some(seed) = number("SYNOD_SEED") {
        check(seed);
        return;
    }
    let from = number("SYNOD_FROM").unwrap_or(0);
    let blocks: usize = (from..from + number("SYNOD_SEEDS").unwrap_or(SEEDS)).map(check).sum();
    println!("{blocks} blocks at a time, of all seeds");
    assert!(blocks > 0, "no block was ever cut");
}
