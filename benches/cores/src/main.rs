//! Benchmarks Synod's three consensus cores and third-party ones on the same workload, in one
//! process. `cargo xtask bench cores` runs it and prints a table.

mod bare;
mod journal;
mod meter;
mod omni;
mod open;
mod pump;
mod synod;
mod table;
mod tikv;

use meter::{Counting, Sample, Work};
use pump::{Failure, measure, succession};
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Applied entries that every core keeps in memory (Synod's default).
const RETAINED: u64 = 20_000;

const RUNS: usize = 5;

const USAGE: &str = "usage: cores-bench [--full] [--ms MS] [--payload BYTES] [--in-flight N]
  [--batch N] [--core PART-OF-ITS-NAME] [--memory | --elections]";

type Run = fn(&Work) -> Result<Sample, Failure>;

/// The cores to compare: Synod's first, and the baseline last.
const CORES: [(&str, Run); 7] = [
    ("Synod Raft", measure::<synod::Synod<{ synod::RAFT }>>),
    ("Synod Multi-Paxos", measure::<synod::Synod<{ synod::PAXOS }>>),
    ("Synod Zab", measure::<synod::Synod<{ synod::ZAB }>>),
    ("raft 0.7.0", measure::<tikv::Tikv>),
    ("omnipaxos 0.2.4", measure::<omni::Omni>),
    ("openraft 0.9.24", open::measure),
    ("no protocol", measure::<bare::Bare>),
];

/// The core that cannot be measured on disk (see `open.rs`).
const MEMORY_ONLY: usize = 5;

/// Measures one failover, in ms. The flag says whether the followers are notified that the old
/// leader's connections have closed.
type Succession = fn(u64, bool) -> Result<u64, Failure>;

const ELECTIONS: u64 = 200;

const SUCCESSIONS: [(&str, bool, Succession); 9] = [
    ("Synod Raft", false, succession::<synod::Synod<{ synod::RAFT }>>),
    ("Synod Multi-Paxos", false, succession::<synod::Synod<{ synod::PAXOS }>>),
    ("Synod Zab", false, succession::<synod::Synod<{ synod::ZAB }>>),
    ("Synod Raft", true, succession::<synod::Synod<{ synod::RAFT }>>),
    ("Synod Multi-Paxos", true, succession::<synod::Synod<{ synod::PAXOS }>>),
    ("Synod Zab", true, succession::<synod::Synod<{ synod::ZAB }>>),
    ("raft 0.7.0", false, succession::<tikv::Tikv>),
    ("omnipaxos 0.2.4", false, succession::<omni::Omni>),
    ("openraft 0.9.24", false, |_, _| open::succession()),
];

/// Returns the table of failover times.
fn successions(core: &str) -> Result<String, Failure> {
    let mut table = table::successions(ELECTIONS);
    for (name, closed, measure) in SUCCESSIONS.iter().filter(|(name, ..)| name.contains(core)) {
        let rounds = (1..=ELECTIONS).map(|round| measure(round, *closed));
        let took = rounds.collect::<Result<Vec<_>, _>>().map_err(|e| format!("{name}: {e}"))?;
        table::add_succession(&mut table, name, *closed, took);
    }
    Ok(table)
}

/// The payload sizes, windows, run duration in ms, and cores to measure. For profiling, select one
/// core and one table cell.
struct Sweep {
    payloads: Vec<usize>,
    in_flight: Vec<usize>,
    /// Maximum commands per call. Values above the window would repeat the same measurement.
    batches: Vec<usize>,
    ms: u64,
    core: String,
    disk: bool,
    elections: bool,
}

impl Sweep {
    /// The window, and the number of commands per call.
    fn windows(&self) -> Vec<(usize, usize)> {
        let of = |&n: &usize| self.batches.iter().map(move |batch| (n, n.min((*batch).max(1))));
        let mut all: Vec<_> = self.in_flight.iter().flat_map(of).collect();
        all.dedup();
        all
    }
}

fn sweep() -> Result<Sweep, Failure> {
    let mut sweep = Sweep {
        payloads: vec![16, 256],
        in_flight: vec![1, 64, 1024],
        batches: vec![1, 4096],
        ms: 250,
        core: String::new(),
        disk: true,
        elections: false,
    };
    let args: Vec<String> = std::env::args().skip(1).collect();
    let mut rest: &[String] = &args;
    while let [arg, tail @ ..] = rest {
        rest = tail;
        match (arg.as_str(), tail) {
            ("--full", _) => {
                sweep.payloads = vec![0, 16, 256, 1024];
                sweep.in_flight = vec![1, 64, 1024, 4096];
                sweep.batches = vec![1, 16, 4096];
            }
            ("--ms", [ms, tail @ ..]) => (sweep.ms, rest) = (ms.parse()?, tail),
            ("--payload", [n, tail @ ..]) => (sweep.payloads, rest) = (vec![n.parse()?], tail),
            ("--in-flight", [n, tail @ ..]) => (sweep.in_flight, rest) = (vec![n.parse()?], tail),
            ("--batch", [n, tail @ ..]) => (sweep.batches, rest) = (vec![n.parse()?], tail),
            ("--core", [name, tail @ ..]) => (sweep.core, rest) = (name.clone(), tail),
            ("--memory", _) => sweep.disk = false,
            ("--elections", _) => sweep.elections = true,
            _ => return Err(USAGE.into()),
        }
    }
    Ok(sweep)
}

/// Measures all cores on one cell of the sweep, reversing their order in each run.
fn cell(work: &Work, core: &str) -> Result<Vec<Vec<Sample>>, Failure> {
    let mut samples: Vec<Vec<Sample>> = CORES.iter().map(|_| Vec::new()).collect();
    for run in 0..RUNS {
        for step in 0..CORES.len() {
            let which = if run % 2 == 0 { step } else { CORES.len() - 1 - step };
            let (name, measure) = CORES[which];
            if (work.dir.is_some() && which == MEMORY_ONLY) || !name.contains(core) {
                continue;
            }
            let sample = measure(work).map_err(|e| format!("{name}: {e}"))?;
            samples[which].push(sample);
        }
    }
    Ok(samples)
}

fn main() -> Result<(), Failure> {
    let sweep = sweep()?;
    if sweep.elections {
        print!("{}", successions(&sweep.core)?);
        return Ok(());
    }
    let dir = std::env::current_exe()?.with_file_name("journals-of-cores-bench");
    println!(
        "Each cell shows the median and the range of {RUNS} interleaved runs. A run lasts {} ms in memory, and four times as long on disk. The warm-up adds 20 %.",
        sweep.ms
    );
    for store in [None, Some(dir)].into_iter().take(1 + usize::from(sweep.disk)) {
        let name = if store.is_some() { "Journals on disk" } else { "In memory" };
        let mut figures = table::figures(name);
        let mut ratios = table::ratios();
        for &payload in &sweep.payloads {
            for (in_flight, batch) in sweep.windows() {
                eprintln!("{name}: {payload} bytes, {in_flight} in flight, {batch} a call");
                if let Some(dir) = &store {
                    std::fs::create_dir_all(dir)?;
                }
                // A sync takes milliseconds, so the run must be longer to include enough of them.
                let ms = if store.is_some() { 4 * sweep.ms } else { sweep.ms };
                let time = Duration::from_millis(ms);
                let work = Work { payload, in_flight, batch, dir: store.clone(), time };
                let samples = cell(&work, &sweep.core)?;
                table::add(&mut figures, &mut ratios, &work, &samples);
            }
        }
        print!("{figures}{ratios}");
        if let Some(dir) = &store {
            std::fs::remove_dir_all(dir)?;
        }
    }
    Ok(())
}
