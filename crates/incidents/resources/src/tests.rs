use super::*;
use synod_jobs::digest::{ProgramUsage, TaskDigest};
use synod_promql::{Labels, Matcher, NAME, Sample, Series, SeriesSource, all_match};

/// A metric's name and labels, and its value by the second.
type Curve = (&'static str, &'static [(&'static str, &'static str)], fn(f64) -> f64);

const DB: &[(&str, &str)] = &[("service", "db"), ("task", "0@n1")];
const CURVES: [Curve; 13] = [
    (MEMORY, DB, |_| 100.0),
    (MEMORY, &[("service", "web"), ("task", "0@n1")], |_| 7.0),
    ("synod_task_memory_limit_bytes", DB, |_| 1_000.0),
    ("synod_worker_memory_available_bytes", &[("node", "n1")], |_| 300.0),
    ("synod_worker_memory_available_bytes", &[("node", "n1"), ("service", "web")], |_| 1.0),
    ("synod_task_process_open_files", DB, |second| if second == 80.0 { 1_020.0 } else { 9.0 }),
    ("synod_task_process_open_files_limit", DB, |_| 1_024.0),
    ("synod_task_cpu_seconds_total", DB, |second| second / 4.0),
    ("synod_task_cpu_throttled_seconds_total", DB, |second| second.min(100.0) / 5.0),
    ("synod_task_connections", &[("service", "web"), ("task", "0@n1"), ("peer", "db")], |_| 20.0),
    ("synod_task_connections", &[("service", "web"), ("task", "1@n1"), ("peer", "db")], |_| 20.0),
    ("synod_task_connections", &[("service", "cron"), ("task", "0@n1"), ("peer", "db")], |_| 30.0),
    (QUEUES[0], &[("service", "db"), ("database", "1"), ("queue", "mail")], |_| 5.0),
];

struct Curves;

impl SeriesSource for Curves {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let series = CURVES.iter().filter_map(|(name, pairs, curve)| {
            let labels = Labels::new(pairs.iter().copied().chain([(NAME, *name)]));
            let times = (0..=to).step_by(4_000).filter(|ms| *ms >= from);
            let sample = |ms: i64| Sample { timestamp_ms: ms, value: curve(ms as f64 / 1e3) };
            all_match(matchers, &labels).then(|| Series::new(labels, times.map(sample).collect()))
        });
        Ok(series.collect())
    }
}

fn lines(now_ms: u64) -> Vec<String> {
    let stated = StatedLimits { cores: Some(0.5), connections: Some(100.0), ..Default::default() };
    let programs = vec![
        ProgramUsage { name: "gzip".into(), cores: 0.2, open_files: 3, ..Default::default() },
        ProgramUsage { name: "postgres".into(), open_files: 9, ..Default::default() },
    ];
    let task = TaskDigest { job: "db".into(), instance: "0@n1".into(), programs, backlog: 0 };

    let line = |Row { subject, used, limit, is_reached, holder }| {
        let limit = limit.map_or("-".into(), |limit| limit.amount.to_string());
        let mark = if is_reached { "!" } else { "" };
        let holder = holder.unwrap_or("-".into());
        format!("{} {} {used}/{limit}{mark} {holder}", subject.resource.name(), subject.name)
    };
    rows(&Curves, ("db", Some(&stated)), &[task], now_ms).unwrap().into_iter().map(line).collect()
}

#[test]
fn service_has_a_row_for_each_resource_with_its_limit_and_holder() {
    let expected = [
        "memory 0@n1 100/400 -",
        "open_files 0@n1 1020/1024! postgres",
        "connections  70/100 web",
        "queue mail (database 1) 5/- -",
        "cpu 0@n1 0.25/0.5! gzip",
    ];
    assert_eq!(lines(100_000), expected);
}

#[test]
fn limit_is_no_longer_reached_half_a_minute_later() {
    assert!(!lines(132_000).concat().contains('!'));
}
