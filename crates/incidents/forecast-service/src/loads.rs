//! Measures the instances of the services that allow a restart.

use std::collections::BTreeMap;
use synod_jobs::{Fault, JobSnapshot, TaskState};
use synod_promql::{Limits, QueryRange, QueryValue, SeriesSource};
use synod_remedies::InstanceLoad;
use synod_resources::{MEMORY, parse_instance};

/// The mean time from which unsuccessful requests count as timeouts, s.
const TIMEOUT_SECONDS: f64 = 1.0;

type ByInstance<T> = BTreeMap<(String, u32), T>;

/// Evaluates a query, and keeps the series of the instances that run.
fn query(
    source: &dyn SeriesSource,
    jobs: &JobSnapshot,
    text: &str,
    now_ms: u64,
) -> Result<ByInstance<f64>, String> {
    let result =
        synod_promql::parse(&format!("sum by (service, task) ({text})")).and_then(|node| {
            synod_promql::evaluate(
                &node,
                QueryRange::instant(now_ms as i64),
                source,
                Limits::default(),
            )
        });
    let QueryValue::Vector(all) = result.map_err(|error| error.to_string())? else {
        return Err(format!("the query {text} yields no series"));
    };

    let rows = all.iter().filter_map(|series| {
        let service = series.labels.get("service");
        let (number, on) = parse_instance(series.labels.get("task"))?;
        let is_current = matches!(&jobs.task(service, number)?.state, TaskState::Running { node, .. } if node == on);
        is_current.then_some(((service.to_owned(), number), series.samples.last()?.value))
    });
    Ok(rows.collect())
}

pub(crate) fn read(
    source: &dyn SeriesSource,
    jobs: &JobSnapshot,
    now_ms: u64,
) -> Result<ByInstance<InstanceLoad>, String> {
    let records = jobs.jobs.values().map(|stored| &stored.record).filter(|record| {
        !record.stopped && record.job.remedies.iter().any(|fault| *fault != Fault::WorseRelease)
    });
    let names = Vec::from_iter(records.map(|record| record.job.name.replace('.', "[.]")));
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }

    let of = format!("service=~{}", synod_promql::quoted(&names.join("|")));
    let query = |text: String| query(source, jobs, &text, now_ms);
    let requests = |classes: &str, window: &str| {
        query(format!(
            r#"increase(synod_service_requests_total{{{of},code_class=~"{classes}"}}[{window}])"#
        ))
    };

    // An unparsed protocol's answers have the class `other`.
    let answered = requests("1xx|2xx|3xx|other", "30s")?;
    let answered_earlier = requests("1xx|2xx|3xx|other", "90s")?;
    let unsuccessful = requests("4xx|5xx", "90s")?;
    let seconds = query(format!("increase(synod_service_request_seconds_sum{{{of}}}[90s])"))?;
    let waiting = query(format!("max_over_time(synod_task_connections_waiting{{{of}}}[30s])"))?;
    let memory = query(format!("last_over_time({MEMORY}{{{of}}}[10s])"))?;
    let cores = query(format!("rate(synod_task_cpu_seconds_total{{{of}}}[30s])"))?;

    let loads = cores.into_iter().map(|(instance, cores)| {
        let value = |values: &ByInstance<f64>| values.get(&instance).copied().unwrap_or(0.0);
        let is_slow = value(&seconds) >= TIMEOUT_SECONDS * value(&unsuccessful);
        let load = InstanceLoad {
            answered: value(&answered),
            answered_earlier: value(&answered_earlier),
            timeouts: if is_slow { value(&unsuccessful) } else { 0.0 },
            is_waiting: value(&waiting) > 0.0,
            cores,
            memory: memory.get(&instance).copied(),
        };
        (instance, load)
    });
    Ok(loads.collect())
}
