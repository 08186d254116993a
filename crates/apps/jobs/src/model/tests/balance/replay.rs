//! Replays ten days of memory use through the meter, the scheduler and the rebalancer. The method is in
//! `docs/internals/evaluations.md`.

use super::{Fleet, MIB, service};
use crate::TaskRecord;
use crate::model::scheduling::usage::{MemoryMeter, MemoryPeaks};
use crate::model::state::keys;
use crate::model::state::records::encode;
use std::collections::BTreeMap;
use synod_base::Rng;

const SAMPLE_MS: u64 = 300_000;
const DAY: usize = 288;
const WEEK: usize = 7 * DAY;
const JOBS: usize = 12;
const LOAD_PERCENT: u64 = 55;
const NODES: [&str; 3] = ["a", "b", "c"];

/// One job's memory in bytes, every five minutes.
struct Series {
    samples: Vec<u64>,
    /// What its agent writes, by the number of the sample.
    writes: BTreeMap<usize, MemoryPeaks>,
}

impl Series {
    fn new(samples: Vec<u64>) -> Series {
        assert!(samples.len() >= WEEK + DAY, "a job needs at least eight days");
        let mut meter = MemoryMeter::new(None, 0);
        let mut writes = BTreeMap::new();
        for (index, bytes) in samples.iter().enumerate() {
            meter.observe(*bytes, index as u64 * SAMPLE_MS);
            if meter.take_due(index as u64 * SAMPLE_MS) {
                writes.insert(index, meter.peaks().clone());
            }
        }
        Series { samples, writes }
    }

    fn peak(&self, samples: usize) -> u64 {
        self.samples.iter().take(samples).copied().max().unwrap_or(0)
    }
}

/// Counts of draws.
#[derive(Debug, Default)]
struct Tally {
    /// The sum of the peaks on a survivor exceeds its memory.
    peaks_overfill: u64,
    /// Its jobs together exceed its memory at some moment after the loss.
    moment_overfills: u64,
    /// Something moves on the day after the week, if no machine is lost.
    moves_on_quiet_day: u64,
}

impl Fleet {
    fn store_peaks(&mut self, name: &str, peaks: &MemoryPeaks) {
        let record =
            TaskRecord { peaks: peaks.clone(), ..self.store.view.task(name, 0).unwrap().clone() };
        self.store.put(keys::task(name, 0), encode(&record), 0);
    }
}

/// Deploys the jobs before anything is known about them, and measures them for a week.
fn after_week(jobs: &[&Series], memory: u64, count: u32, is_measured: bool) -> Fleet {
    let mut fleet = Fleet::new(&NODES, memory * u64::from(count));
    (0..jobs.len()).for_each(|number| fleet.submit(&service(&number.to_string(), count)));
    fleet.run(3);

    fleet.now_ms = WEEK as u64 * SAMPLE_MS;
    for (number, series) in jobs.iter().enumerate().filter(|_| is_measured) {
        let (_, peaks) = series.writes.range(..WEEK).next_back().unwrap();
        fleet.store_peaks(&number.to_string(), peaks);
    }
    fleet
}

/// Plays the eighth day with two instances of each job, which may then move, and returns whether any does.
fn moves_on_quiet_day(jobs: &[&Series], memory: u64) -> bool {
    let mut fleet = after_week(jobs, memory, 2, true);

    // The first placement was blind, and its correction belongs to the week.
    let mut corrected = usize::MAX;
    while corrected != fleet.moves.len() {
        corrected = fleet.moves.len();
        fleet.run(1);
        fleet.run(if fleet.moves.len() > corrected { 12 } else { 0 });
    }

    for sample in WEEK..WEEK + DAY {
        for (number, series) in jobs.iter().enumerate() {
            if let Some(peaks) = series.writes.get(&sample) {
                fleet.now_ms = fleet.now_ms.max(sample as u64 * SAMPLE_MS);
                fleet.store_peaks(&number.to_string(), peaks);
                fleet.run(1);
            }
        }
    }
    fleet.moves.len() > corrected
}

fn replay(trace: &[Series], draws: u64, is_measured: bool) -> Tally {
    let mut tally = Tally::default();
    for seed in 0..draws {
        let mut rng = Rng::new(seed);
        let mut rest = Vec::from_iter(trace);
        let jobs = Vec::from_iter(
            (0..JOBS).map(|_| rest.swap_remove(rng.below(rest.len() as u64) as usize)),
        );
        let total: u64 = jobs.iter().map(|series| series.peak(WEEK)).sum();
        let memory = total * 100 / LOAD_PERCENT / NODES.len() as u64;

        // A stop-first job with one instance never moves, so only the placement of the lost ones can help.
        let mut fleet = after_week(&jobs, memory, 1, is_measured);
        fleet.lose(NODES[rng.below(3) as usize]);
        fleet.run(2);
        assert_eq!(fleet.store.view.grants.len(), JOBS);

        let survivors = NODES.map(|node| {
            let own = fleet.store.view.grants.keys().filter(|key| key.0 == node);
            Vec::from_iter(own.map(|key| jobs[key.1.parse::<usize>().unwrap()]))
        });
        let end = jobs.iter().map(|series| series.samples.len()).min().unwrap();
        let by_peaks =
            |own: &Vec<&Series>| own.iter().map(|series| series.peak(end)).sum::<u64>() > memory;
        let at_moment = |own: &Vec<&Series>| {
            (WEEK..end)
                .any(|sample| own.iter().map(|series| series.samples[sample]).sum::<u64>() > memory)
        };

        tally.peaks_overfill += u64::from(survivors.iter().any(by_peaks));
        tally.moment_overfills += u64::from(survivors.iter().any(at_moment));
        tally.moves_on_quiet_day += u64::from(is_measured && moves_on_quiet_day(&jobs, memory));
    }
    tally
}

/// Returns the tally with measurements, after it has printed both.
fn compare(trace: &[Series], draws: u64) -> Tally {
    let by_count = replay(trace, draws, false);
    let by_peak = replay(trace, draws, true);
    let writes: usize = trace.iter().map(|series| series.writes.len()).sum();
    let samples: usize = trace.iter().map(|series| series.samples.len()).sum();
    println!(
        "{draws} draws from {} jobs\nby count: {by_count:?}\nby peak:  {by_peak:?}",
        trace.len()
    );
    println!("{:.2} writes for each instance and day", (writes * DAY) as f64 / samples as f64);

    assert!(by_peak.peaks_overfill * 10 < draws && by_peak.moment_overfills * 10 < draws);
    assert!(by_peak.peaks_overfill < by_count.peaks_overfill);
    by_peak
}

#[test]
fn survivors_rarely_overfill_and_a_quiet_day_has_no_moves() {
    let mut rng = Rng::new(1);
    let mut synthetic = |_| {
        let base = (200_u64 << rng.below(4)) * MIB;
        let phase = rng.below(DAY as u64) as usize;
        let sample = |index: usize| {
            let daily = ((index + phase) % DAY).abs_diff(DAY / 2) as u64;
            base + base * daily / 400 + rng.below(base / 20)
        };
        Series::new((0..10 * DAY).map(sample).collect())
    };

    let trace = Vec::from_iter((0..30).map(&mut synthetic));
    assert_eq!(compare(&trace, 60).moves_on_quiet_day, 0);
}

#[test]
#[ignore = "needs the path of a trace in TEST_TRACE"]
fn trace() {
    let path = std::env::var("TEST_TRACE").expect("TEST_TRACE names no file");
    let unpacked = std::process::Command::new("gzip").args(["-dcf", &path]).output().unwrap();
    assert!(unpacked.status.success(), "cannot read {path}");

    let mut by_job: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for line in std::str::from_utf8(&unpacked.stdout).unwrap().lines().skip(1) {
        let [job, _, _, percent] = Vec::from_iter(line.split('\t'))[..] else { panic!("{line}") };
        let bytes = percent.parse::<f64>().unwrap() / 100.0 * (4_096 * MIB) as f64;
        by_job.entry(job).or_default().push(bytes as u64);
    }

    let draws = std::env::var("TEST_DRAWS").map_or(300, |draws| draws.parse().unwrap());
    compare(&Vec::from_iter(by_job.into_values().map(Series::new)), draws);
}
