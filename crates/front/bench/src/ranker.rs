//! Measures one round of the root cause ranker, without a cluster.

use super::OutputFormat;
use crate::CliResult;
use clap::Args;
use std::time::Instant;
use synod_base::Rng;
use synod_diagnose_ranker::{
    Kind, Observation, PAST_ROUNDS, ROUND_MS, SERIES_MAX, Signal, Thresholds, Tracker, Unit,
};

const SERIES_PER_SERVICE: usize = 100;
/// Number of measured rounds. They run after `PAST_ROUNDS` rounds have filled the history.
const ROUNDS: usize = 5;

#[derive(Args)]
pub struct RankerArgs {
    /// Number of series, 100 for each service
    #[arg(long, default_value_t = SERIES_MAX)]
    series: usize,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

fn signal(name: &'static str, kind: Kind) -> Signal {
    let instance_label = (kind == Kind::Other).then_some("task");
    let unit = Unit::Number("");
    let thresholds = Thresholds::NONE;
    Signal {
        name,
        query: String::new(),
        instance_label,
        kind,
        evidence: synod_diagnose::EvidenceKind::Measurement,
        unit,
        thresholds,
    }
}

/// Ranks services that call each other as a binary tree. In the measured rounds the last service
/// and its callers are slow.
pub fn run(args: &RankerArgs) -> CliResult {
    if !(SERIES_PER_SERVICE..=SERIES_MAX).contains(&args.series) {
        return Err(format!("--series must be between {SERIES_PER_SERVICE} and {SERIES_MAX}"));
    }
    let services = args.series / SERIES_PER_SERVICE;
    let signals = vec![signal("the latency", Kind::Latency), signal("a resource", Kind::Other)];
    let mut tracker = Tracker::new(signals);
    let mut rng = Rng::new(1);
    let name = |service: usize| format!("service-{service}");
    let calls: Vec<_> = (2..=services).map(|callee| (name(callee / 2), name(callee))).collect();
    let slow: Vec<usize> = (0..usize::BITS).map(|level| services >> level).collect();
    let mut slowest = 0.0_f64;
    let mut origin = None;
    for round in 0..PAST_ROUNDS + ROUNDS {
        let is_measured = round >= PAST_ROUNDS;
        let observation = |i: usize| {
            let service = 1 + i / SERIES_PER_SERVICE;
            let task = i % SERIES_PER_SERVICE;
            let is_slow = is_measured && task == 0 && slow.contains(&service);
            let value = rng.between(90, 110) as f64 / if is_slow { 100.0 } else { 1_000.0 };
            let instance = (task > 0).then(|| task.to_string());
            Observation { signal: task.min(1), owner: name(service), instance, value }
        };
        let values = (0..services * SERIES_PER_SERVICE).map(observation).collect();
        let started = Instant::now();
        let report = tracker.observe(round as u64 * ROUND_MS, values, calls.clone());
        if is_measured {
            slowest = slowest.max(started.elapsed().as_secs_f64());
            origin = report.suspects.into_iter().next().map(|suspect| suspect.service);
        }
    }
    if origin != Some(name(services)) {
        return Err(format!("the ranker named {origin:?} instead of {}", name(services)));
    }
    let series = services * SERIES_PER_SERVICE;
    match args.output {
        OutputFormat::Json => {
            println!(
                "{}",
                serde_json::json!({"load": "ranker", "series": series, "seconds": slowest})
            );
        }
        OutputFormat::Text => {
            println!(
                "the slowest of {ROUNDS} rounds over {series} series took {slowest:.3} s on one thread"
            );
        }
    }
    Ok(())
}
