//! Reads what services have done from the stored samples. `increase` would extrapolate, which on a
//! quiet site invents requests.

use crate::service_signals::{CALLER, LOG_LINES, REQUESTS, SERVICE};
use crate::statements::{STATEMENT_CALLS, STATEMENT_ERRORS, STATEMENT_SECONDS};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use synod_jobs::logs::STACK_TRACE;
use synod_jobs::model::releases::verdict::{Counts, SLOT_MS, Slot, Traffic};
use synod_promql::{Labels, Matcher, NAME, Sample, SeriesSource};

const PAGE_REQUESTS: &str = "synod_service_request_paths_total";
const PAGE_SECONDS: &str = "synod_service_request_path_seconds_total";
const PAGE_ERRORS: &str = "synod_service_request_path_errors_total";
const EXITS: &str = "synod_task_restarts_total";
const MEMORY: &str = "synod_task_memory_bytes";
const CPU_USED: &str = "synod_task_cpu_seconds_total";
const CPU_WAITED: &str = "synod_task_cpu_waiting_seconds_total";
const CPU_THROTTLED: &str = "synod_task_cpu_throttled_seconds_total";

/// Each metric, and its label that names the job.
const METRICS: [(&str, &str); 13] = [
    (REQUESTS, SERVICE),
    (PAGE_REQUESTS, SERVICE),
    (PAGE_SECONDS, SERVICE),
    (PAGE_ERRORS, SERVICE),
    (STATEMENT_CALLS, CALLER),
    (STATEMENT_SECONDS, CALLER),
    (STATEMENT_ERRORS, CALLER),
    (EXITS, SERVICE),
    (MEMORY, SERVICE),
    (CPU_USED, SERVICE),
    (CPU_WAITED, SERVICE),
    (CPU_THROTTLED, SERVICE),
    (LOG_LINES, SERVICE),
];
/// An increase between samples that are further apart belongs to no slot, and perhaps to another release.
const SAMPLE_GAP_MAX_MS: i64 = 30_000;

fn count_errors(counts: &mut Counts, labels: &Labels, amount: f64) {
    match labels.get("code_class") {
        "4xx" => counts.refused += amount,
        "5xx" => counts.failed += amount,
        _ => {}
    }
}

fn count(slot: &mut Slot, metric: &str, labels: &Labels, amount: f64) {
    match metric {
        MEMORY => slot.memory = slot.memory.max(amount),
        EXITS => slot.exits += amount,
        CPU_USED => slot.cpu.used += amount,
        CPU_WAITED => slot.cpu.waited += amount,
        CPU_THROTTLED => slot.cpu.waited -= amount,
        LOG_LINES => slot.has_stack_trace = true,
        REQUESTS => {
            // A request without a task is a balancer's own answer. Statements count for their sender.
            let has_status =
                labels.get("protocol").is_empty() && labels.get("code_class") != "other";
            if has_status && !labels.get("task").is_empty() {
                slot.requests.total += amount;
                count_errors(&mut slot.requests, labels, amount);
                if labels.get("code_class") == "3xx" {
                    slot.redirects += amount;
                }
            }
        }
        _ => {
            let counts = match labels.get("path") {
                "" => slot.statements.entry(labels.get("statement").to_owned()).or_default(),
                page => slot.pages.entry(page.to_owned()).or_default(),
            };
            match metric {
                PAGE_REQUESTS | STATEMENT_CALLS => counts.total += amount,
                PAGE_SECONDS | STATEMENT_SECONDS => counts.seconds += amount,
                PAGE_ERRORS => count_errors(counts, labels, amount),
                _ => counts.failed += amount,
            }
        }
    }
}

/// Returns a job's slots by their start.
fn read_slots(
    source: &dyn SeriesSource,
    job: &str,
    time_ms: &Range<u64>,
) -> Result<BTreeMap<u64, Slot>, String> {
    let mut slots = BTreeMap::<u64, Slot>::new();
    let from_ms = time_ms.start as i64 - SAMPLE_GAP_MAX_MS;

    for (metric, label) in METRICS {
        let mut matchers = vec![Matcher::new(NAME, "=", metric)?, Matcher::new(label, "=", job)?];
        if metric == LOG_LINES {
            matchers.push(Matcher::new("template", "=", STACK_TRACE)?);
        }

        for mut series in source.select(&matchers, from_ms, time_ms.end as i64)? {
            series.samples.retain(|sample| sample.value.is_finite());

            for pair in series.samples.windows(2) {
                let Sample { timestamp_ms: last_ms, value: last } = pair[0];
                let Sample { timestamp_ms, value } = pair[1];
                let at_ms = timestamp_ms as u64;
                if !time_ms.contains(&at_ms) || timestamp_ms - last_ms > SAMPLE_GAP_MAX_MS {
                    continue;
                }

                // A counter that has fallen has begun anew.
                let amount = if metric == MEMORY || value < last { value } else { value - last };
                let slot = slots.entry(at_ms - at_ms % SLOT_MS).or_default();
                if amount > 0.0 {
                    count(slot, metric, &series.labels, amount);
                }
            }
        }
    }
    Ok(slots)
}

/// Adds a time of whole slots. After an error, the traffic is incomplete.
pub(crate) fn read(
    source: &dyn SeriesSource,
    jobs: &BTreeSet<String>,
    time_ms: Range<u64>,
    traffic: &mut Traffic,
) -> Result<(), String> {
    for job in jobs {
        for (at_ms, slot) in read_slots(source, job, &time_ms)? {
            traffic.add(job, at_ms, &slot);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::{STALE, Series, all_match};

    /// Counters of failed requests: each has a task, and its values by second.
    struct Failures(Vec<(&'static str, Vec<(i64, f64)>)>);

    impl SeriesSource for Failures {
        fn select(&self, matchers: &[Matcher], _: i64, _: i64) -> Result<Vec<Series>, String> {
            let all = self.0.iter().map(|(task, values)| {
                let labels =
                    [(NAME, REQUESTS), (SERVICE, "web"), ("task", *task), ("code_class", "5xx")];
                let samples = values
                    .iter()
                    .map(|&(second, value)| Sample { timestamp_ms: second * 1_000, value });
                Series::new(Labels::new(labels), samples.collect())
            });
            Ok(all.filter(|series| all_match(matchers, &series.labels)).collect())
        }
    }

    #[test]
    fn counts_are_exact_across_resets_and_gaps_and_lack_the_balancers_own_answers() {
        let instance = vec![(8, 50.0), (12, 51.0), (16, 53.0), (20, STALE), (24, 2.0), (90, 70.0)];
        let balancer = vec![(8, 0.0), (12, 100.0)];
        let source = Failures(vec![("0@n1", instance), ("", balancer)]);

        let slots = read_slots(&source, "web", &(10_000..100_000)).unwrap();

        let failed =
            Vec::from_iter(slots.iter().map(|(at_ms, slot)| (*at_ms, slot.requests.failed)));
        assert_eq!(failed, [(10_000, 3.0), (20_000, 2.0)]);
    }
}
