//! `synod top SERVICE`: the requests, errors, latency, CPU and memory of each instance.

use super::query::as_text;
use super::top::query_instant;
use super::{ConnectArgs, table};
use crate::Outcome;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::format_bytes;
use synod_supervisor::printable;

/// The window of rates and percentiles, in seconds.
const WINDOW_SECS: f64 = 30.0;
/// An instance is slow if its median exceeds its siblings' by this factor and by this margin. The
/// console has the same rule.
const SLOW_FACTOR: f64 = 3.0;
const SLOW_MARGIN_SECS: f64 = 0.02;
/// With fewer requests in the window, an instance is not compared.
const REQUESTS_MIN: f64 = 3.0;

/// One instance's values. `None` means that nothing is recorded.
#[derive(Clone, Copy, Default)]
struct Usage {
    requests: Option<f64>,
    errors: Option<f64>,
    p50: Option<f64>,
    p99: Option<f64>,
    cpu: Option<f64>,
    memory: Option<f64>,
    limit: Option<f64>,
}

impl Usage {
    /// Returns the median latency, if enough requests support it.
    fn comparable_p50(&self) -> Option<f64> {
        self.p50.filter(|_| self.requests.unwrap_or(0.0) * WINDOW_SECS >= REQUESTS_MIN)
    }
}

/// The result of one poll.
#[derive(Default)]
pub(super) struct ServiceUsage {
    service: String,
    /// By instance name, which is empty for requests that reached no instance.
    instances: BTreeMap<String, Usage>,
    warnings: BTreeSet<String>,
}

/// Selects the field that a query fills.
type Field = fn(&mut Usage) -> &mut Option<f64>;

/// Returns the query for each field. They add up the balancers.
fn queries(service: &str) -> [(Field, String); 7] {
    let service = synod_promql::quoted(service);
    let rate = |name: &str, more: &str, by: &str| {
        format!("sum by ({by}) (rate({name}{{service={service}{more}}}[{WINDOW_SECS}s]))")
    };
    let requests = |more: &str| rate("synod_service_requests_total", more, "task");
    let buckets = rate("synod_service_request_seconds_bucket", "", "task, le");
    let gauge = |name: &str| format!("max by (task) ({name}{{service={service}}})");
    let query = |field: Field, text: String| (field, text);
    [
        query(|u| &mut u.requests, requests("")),
        query(|u| &mut u.errors, format!("{} / {}", requests(",code_class=\"5xx\""), requests(""))),
        query(|u| &mut u.p50, format!("histogram_quantile(0.5, {buckets})")),
        query(|u| &mut u.p99, format!("histogram_quantile(0.99, {buckets})")),
        query(|u| &mut u.cpu, rate("synod_task_cpu_seconds_total", "", "task")),
        query(|u| &mut u.memory, gauge("synod_task_memory_bytes")),
        query(|u| &mut u.limit, gauge("synod_task_memory_limit_bytes")),
    ]
}

impl ServiceUsage {
    pub(super) async fn poll(connect: &ConnectArgs, service: &str) -> Outcome<ServiceUsage> {
        let mut usage = ServiceUsage { service: service.to_owned(), ..ServiceUsage::default() };
        for (field, query) in queries(service) {
            let (found, warnings) = query_instant(connect, &query).await?;
            usage.warnings.extend(warnings);
            for (labels, value) in found.into_iter().filter(|(_, value)| value.is_finite()) {
                let name = as_text(&labels["task"]).to_owned();
                *field(usage.instances.entry(name).or_default()) = Some(value);
            }
        }
        usage.instances.retain(|name, row| !name.is_empty() || row.requests > Some(0.0));
        Ok(usage)
    }

    /// Returns how many times slower than its siblings an instance is, if that stands out.
    fn times_slower(&self, name: &str) -> Option<f64> {
        let own = self.instances.get(name)?.comparable_p50()?;
        let others = self.instances.iter().filter(|(other, _)| *other != name);
        let mut others: Vec<f64> = others.filter_map(|(_, row)| row.comparable_p50()).collect();
        others.sort_by(f64::total_cmp);
        let usual = *others.get(others.len().checked_sub(1)? / 2)?;
        (own >= SLOW_FACTOR * usual && own - usual >= SLOW_MARGIN_SECS).then_some(own / usual)
    }

    pub(super) fn json(&self) -> Value {
        let instance = |(name, row): (&String, &Usage)| {
            json!({
                "instance": name,
                "requests_per_second": row.requests,
                "error_share": row.errors,
                "p50_seconds": row.p50,
                "p99_seconds": row.p99,
                "cpu_cores": row.cpu,
                "memory_bytes": row.memory.map(|bytes| bytes as u64),
                "memory_limit_bytes": row.limit.map(|bytes| bytes as u64),
                "times_slower": self.times_slower(name),
            })
        };
        let instances: Vec<Value> = self.instances.iter().map(instance).collect();
        json!({"service": self.service, "instances": instances, "warnings": self.warnings})
    }

    pub(super) fn render(&self) -> String {
        let show = |value: Option<f64>, how: fn(f64) -> String| value.map_or("-".to_owned(), how);
        let millis: fn(f64) -> String = |seconds| format!("{:.1} ms", seconds * 1e3);
        let bytes: fn(f64) -> String = |bytes| format_bytes(bytes as u64);
        let cells = |(name, row): (&String, &Usage)| {
            [
                if name.is_empty() { "(no instance)".to_owned() } else { name.clone() },
                show(row.requests, |rate| format!("{rate:.1}")),
                show(row.errors, |share| format!("{:.1} %", share * 100.0)),
                show(row.p50, millis),
                show(row.p99, millis),
                show(row.cpu, |cores| format!("{cores:.2}")),
                show(row.memory, bytes),
                show(row.limit, bytes),
                self.times_slower(name).map_or(String::new(), |n| format!("{n:.0} times slower")),
            ]
        };
        let mut rows: Vec<[String; 9]> = self.instances.iter().map(cells).collect();
        // Slow instances come first, because the screen may not hold all rows.
        rows.sort_by_key(|row| row[8].is_empty());
        let service = printable(&self.service);
        let mut lines = vec![if rows.is_empty() {
            format!("no data for {service}; `synod service list` shows the names")
        } else {
            format!("{service}, in the last {WINDOW_SECS} s")
        }];
        let headings =
            ["instance", "requests/s", "errors", "p50", "p99", "cores", "memory", "limit", ""];
        lines.extend(table::lines(Some(headings), &rows));
        lines.extend(self.warnings.iter().map(|warning| printable(warning)));
        lines.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which instances are slow, given each one's request rate and median.
    fn slow(all: &[(f64, f64)]) -> Vec<bool> {
        let mut usage = ServiceUsage::default();
        for (i, &(requests, p50)) in all.iter().enumerate() {
            let row = Usage { requests: Some(requests), p50: Some(p50), ..Usage::default() };
            usage.instances.insert(i.to_string(), row);
        }
        usage.instances.keys().map(|name| usage.times_slower(name).is_some()).collect()
    }

    #[test]
    fn instance_is_slow_only_by_a_clear_margin_and_with_enough_requests() {
        assert_eq!(slow(&[(1.0, 0.04), (1.0, 1.5), (1.0, 0.05)]), [false, true, false]);
        assert_eq!(slow(&[(1.0, 0.04), (1.0, 1.5), (1.0, 1.5)]), [false, true, true]);
        assert_eq!(slow(&[(1.0, 0.001), (1.0, 0.01)]), [false, false]);
        assert_eq!(slow(&[(1.0, 0.04), (0.03, 1.5)]), [false, false]);
        assert_eq!(slow(&[(1.0, 1.5)]), [false]);
    }
}
