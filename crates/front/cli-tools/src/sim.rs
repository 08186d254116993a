//! `synod sim`: a whole cluster on a simulated network, disk and clock.

use crate::CliResult;
use clap::Args;
use std::path::PathBuf;
use std::time::Instant;
use synod_consensus::Protocol;
use synod_sim::{Faults, Report, Scenario, run, run_traced, shrink};

/// Arguments of `synod sim`.
#[derive(Args)]
pub struct SimArgs {
    /// Consensus protocol: raft, paxos or zab
    #[arg(long, default_value_t)]
    protocol: Protocol,
    /// Number of nodes, from 1 to 9; a real cluster has 1, 3, 5 or 7
    #[arg(long, default_value_t = 3)]
    nodes: u64,
    /// Random seed; the same seed reproduces the same run
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Faults to inject: all, none, light, or any of storm, slow-link, isolate, cut, crash, ambush,
    /// blackout, pause, clock, slow-disk, bad-disk, full-disk, rot, state-rot, astray, upgrade,
    /// replace, transfer, close, partial, minority, drift, members
    #[arg(long, default_value_t = Faults::light())]
    faults: Faults,
    /// Number of clients, each with one request in flight
    #[arg(long, default_value_t = 5)]
    clients: u64,
    /// Number of small-file clients, each with a cache
    #[arg(long, default_value_t = 0)]
    file_clients: u64,
    /// Number of users that write while their permissions are revoked and granted again
    #[arg(long, default_value_t = 0)]
    writers: u64,
    /// Duration of fault injection, in simulated milliseconds
    #[arg(long, default_value_t = 10_000)]
    ms: u64,
    /// Scheduled faults to skip, by number
    #[arg(long, value_delimiter = ',')]
    without: Vec<usize>,
    /// Run this many seeds, starting at --seed, without printing traces; the first failing run is
    /// minimised
    #[arg(long)]
    seeds: Option<u64>,
    /// Write a space-time diagram to this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Start time of the diagram, in simulated milliseconds
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// End time of the diagram, in simulated milliseconds; must be after --from [default: half a
    /// second after --from]
    #[arg(long)]
    to: Option<u64>,
}

/// Maximum number of runs spent shrinking a failing scenario.
const SHRINK_RUNS: usize = 200;

impl SimArgs {
    fn scenario(&self, seed: u64) -> Scenario {
        Scenario {
            protocol: self.protocol,
            nodes: self.nodes,
            seed,
            faults: self.faults.clone(),
            clients: self.clients,
            file_clients: self.file_clients,
            writers: self.writers,
            ms: self.ms,
            skipped_faults: self.without.iter().copied().collect(),
        }
    }

    /// Runs the command.
    pub fn run(self) -> CliResult {
        if !(1..=9).contains(&self.nodes) || self.clients == 0 {
            return Err("--nodes must be from 1 to 9, --clients at least 1".into());
        }
        if self.seeds.is_some() && self.svg.is_some() {
            return Err(
                "--svg cannot be combined with --seeds; use --seed to choose the run to draw"
                    .into(),
            );
        }
        if self.svg.is_none() && (self.from > 0 || self.to.is_some()) {
            return Err(
                "--from and --to set the time range of a diagram, so they require --svg".into()
            );
        }
        if self.to.is_some_and(|to| to <= self.from) {
            return Err(format!("--to must be after --from, which is {} ms", self.from));
        }
        match self.seeds {
            Some(count) => self.sweep(count),
            None => self.run_one(),
        }
    }

    fn run_one(&self) -> CliResult {
        let started = Instant::now();
        let scenario = self.scenario(self.seed);
        let to = self.to.unwrap_or(self.from.saturating_add(500));
        let (report, lines, svg) = run_traced(&scenario, self.from, to);
        for line in lines {
            println!("{line}");
        }
        if let Some(path) = &self.svg {
            std::fs::write(path, svg).map_err(|e| format!("{}: {e}", path.display()))?;
        }
        print_summary(&report, 1, started);
        report_verdict(&report, &scenario)
    }

    fn sweep(&self, count: u64) -> CliResult {
        let progress = synod_cli_base::progress::Progress::new("seeds");
        let started = Instant::now();
        let mut sum: Option<Report> = None;
        for seed in self.seed..self.seed.saturating_add(count) {
            let scenario = self.scenario(seed);
            let report = run(&scenario);
            if report.violation.is_some() {
                progress.finish();
                eprintln!("seed {seed} fails; looking for a smaller failing run");
                let shrunk = shrink(&scenario, SHRINK_RUNS).map_or(scenario, |(s, _)| s);
                return report_verdict(&run(&shrunk), &shrunk);
            }
            progress.show_count(seed - self.seed + 1, count);
            let sum = sum.get_or_insert(Report { violation: None, ..Report::default() });
            sum.ms += report.ms;
            sum.committed += report.committed;
            sum.answered += report.answered;
            sum.faults += report.faults;
            sum.messages += report.messages;
            sum.watched += report.watched;
            sum.cached += report.cached;
            sum.jeopardy_recoveries += report.jeopardy_recoveries;
            sum.revoked_writes += report.revoked_writes;
        }
        progress.finish();
        print_summary(&sum.unwrap_or_default(), count, started);
        Ok(())
    }
}

/// Prints the totals. The elapsed time goes to stderr, so that stdout is deterministic.
fn print_summary(r: &Report, seeds: u64, started: Instant) {
    let elapsed_s = started.elapsed().as_secs_f64();
    eprintln!("took {elapsed_s:.2} s: {:.0} x", r.ms as f64 / 1e3 / elapsed_s);
    println!(
        "{seeds} seeds: {:.1} s simulated, {} faults, {} messages, {} \
         entries agreed on, {} requests answered, {} revisions watched, {} reads from caches, \
         {} sessions recovered from near expiry, {} writes had their permission revoked in flight",
        r.ms as f64 / 1e3,
        r.faults,
        r.messages,
        r.committed,
        r.answered,
        r.watched,
        r.cached,
        r.jeopardy_recoveries,
        r.revoked_writes
    );
}

fn report_verdict(report: &Report, scenario: &Scenario) -> CliResult {
    match &report.violation {
        None => {
            println!("no invariant was violated");
            Ok(())
        }
        Some(v) => Err(format!(
            "at {} ms an invariant was violated: {}: {}\nrun it again: {}",
            v.at_ms,
            v.rule,
            v.detail,
            scenario.command()
        )),
    }
}
