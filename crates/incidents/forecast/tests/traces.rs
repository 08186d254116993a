//! Plants leaks in traces of memory use, and counts the warnings with and without them.
//!
//! `docs/internals/evaluations.md` has the method and the results. To evaluate a file:
//!
//! ```text
//! SYNOD_TRACES=$PWD/usage.tsv cargo test -p synod-forecast --test traces -- --ignored --nocapture
//! ```

use std::collections::BTreeMap;
use synod_base::Rng;
use synod_forecast::{History, forecast};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 1_440 * MINUTE_MS;
/// A job's limit is its peak times one of these.
const LIMIT_FACTORS: [f64; 3] = [1.25, 1.5, 2.0];
/// The days in which a planted leak fills the room between a job's peak and its limit.
const LEAK_DAYS: [u64; 3] = [2, 3, 5];

/// The time and the value of each sample.
type Trace = Vec<(u64, f64)>;

#[derive(Default, Debug)]
struct Score {
    leaks: u32,
    announced: u32,
    false_warnings: u32,
    job_weeks: f64,
}

impl Score {
    fn meets_the_goal(&self) -> bool {
        self.announced * 10 >= self.leaks * 9
            && f64::from(self.false_warnings) <= self.job_weeks / 50.0
    }
}

/// Returns the times at which a warning begins.
fn warnings(trace: &[(u64, f64)], limit: f64) -> Vec<u64> {
    let mut history = History::default();
    let mut trend = None;

    let mut begun = Vec::new();
    for &(at_ms, value) in trace {
        history.add(at_ms, value);
        let next = forecast(&history, Some(limit), trend, at_ms);
        if trend.is_none() && next.is_some() {
            begun.push(at_ms);
        }
        trend = next;
    }
    begun
}

/// Returns whether a leak is announced a day before the first sample at the limit.
fn is_announced(trace: &Trace, peak: f64, limit: f64, days: u64, start_ms: u64) -> bool {
    let per_ms = (limit - peak) / (days * DAY_MS) as f64;
    let leaking = |&(at_ms, value): &(u64, f64)| {
        (at_ms, value + per_ms * at_ms.saturating_sub(start_ms) as f64)
    };
    let mut leaky = Vec::from_iter(trace.iter().map(leaking));

    // A leak that outlasts the trace must have been announced a day before its end.
    let killed = leaky.iter().position(|(_, value)| *value >= limit).unwrap_or(leaky.len() - 1);
    let killed_ms = leaky[killed].0;
    leaky.retain(|(at_ms, _)| at_ms + DAY_MS <= killed_ms);

    warnings(&leaky, limit).iter().any(|at_ms| *at_ms >= start_ms)
}

fn evaluate(traces: &[&Trace], factor: f64) -> Score {
    let mut rng = Rng::new(1);
    let mut score = Score::default();

    for trace in traces {
        let peak = trace.iter().map(|(_, value)| *value).fold(0.0, f64::max);
        let limit = factor * peak;
        let first_ms = trace[0].0;

        score.job_weeks += (trace[trace.len() - 1].0 - first_ms) as f64 / (7 * DAY_MS) as f64;
        score.false_warnings += warnings(trace, limit).len() as u32;
        for days in LEAK_DAYS {
            let start_ms = first_ms + DAY_MS + rng.below(2 * DAY_MS);
            score.leaks += 1;
            score.announced += u32::from(is_announced(trace, peak, limit, days, start_ms));
        }
    }
    score
}

/// Returns ten days with a daily cycle, noise, spikes, and a level that changes now and then.
fn synthetic(seed: u64) -> Trace {
    let mut rng = Rng::new(seed);
    let swing = rng.below(8) as f64;
    let phase_ms = rng.below(DAY_MS);
    let mut level = 40.0;

    let sample = |step: u64| {
        let at_ms = step * 5 * MINUTE_MS;
        if rng.below(600) == 0 {
            level = 38.0 + rng.below(5) as f64;
        }

        let angle = std::f64::consts::TAU * (at_ms + phase_ms) as f64 / DAY_MS as f64;
        let spike = if rng.below(200) == 0 { 10.0 } else { 0.0 };
        (at_ms, level + swing * angle.sin() + spike + rng.below(200) as f64 / 100.0)
    };
    (0..2_880).map(sample).collect()
}

#[test]
fn synthetic_leaks_are_announced_a_day_ahead() {
    let traces = Vec::from_iter((0..10).map(synthetic));
    let score = evaluate(&Vec::from_iter(&traces), 2.0);

    assert!(score.meets_the_goal(), "{score:?}");
}

/// The file has a header, and the columns job, minute, CPU and memory.
#[test]
#[ignore = "needs a file of traces in SYNOD_TRACES"]
fn recorded_traces() {
    let Some(path) = std::env::var_os("SYNOD_TRACES") else { return };
    let mut jobs = BTreeMap::<String, Trace>::new();
    for line in std::fs::read_to_string(path).unwrap().lines().skip(1) {
        let [job, minute, _, memory] = Vec::from_iter(line.split('\t'))[..] else {
            panic!("expected four columns: {line}");
        };
        let sample = (minute.parse::<u64>().unwrap() * MINUTE_MS, memory.parse().unwrap());
        jobs.entry(job.to_owned()).or_default().push(sample);
    }

    for (half, name) in ["even", "odd"].into_iter().enumerate() {
        let traces = Vec::from_iter(jobs.values().skip(half).step_by(2));
        for factor in LIMIT_FACTORS {
            println!(
                "{name} jobs, limit {factor} times the peak: {:.1?}",
                evaluate(&traces, factor)
            );
        }
    }
}
