//! Sends the series of balancers and tasks to the cluster's monitors, and receives them on a node.

use http::StatusCode;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use synod_client::{Access, address_of};
use synod_http::{Body, Caller, Request, Router, read_body};
use synod_jobs::{TaskResources, TaskSample, TaskUsage, now_ms};
use synod_kv_coordination::RequiredAccess;
use synod_metrics::{Family, Format, MetricsPage, counter, gauge};
use synod_monitor::{Monitor, REPORT_BYTES_MAX, ReportKind};
use synod_proxy::Catalog;
use tokio::time::MissedTickBehavior;

/// Time between reports.
const INTERVAL: Duration = Duration::from_secs(4);
/// Timeout for one node to accept a report.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a report was denied, because each denial is an entry in a node's audit log.
const DENIED_PAUSE: Duration = Duration::from_secs(60);
/// Consecutive failed reports before a warning is logged.
const FAILURES_BEFORE_WARNING: u64 = 3;
/// Maximum characters logged of a node's response.
const REASON_MAX: usize = 200;

const RESTARTS: &str = "synod_task_restarts_total";
/// The families of [`resource_values`] in the same order, and then the restarts.
const TASK_METRICS: &[Family] = &[
    counter("synod_task_cpu_seconds_total", "CPU time of a task's current run."),
    counter("synod_task_cpu_waiting_seconds_total", "Time that the run has waited for a CPU."),
    gauge("synod_task_memory_bytes", "Memory that a task uses."),
    gauge("synod_task_memory_limit_bytes", "Memory that a task may use."),
    gauge("synod_task_threads", "Threads of a task's processes."),
    gauge("synod_task_open_files", "File descriptors of a task's processes."),
    counter(RESTARTS, "Unexpected exits of an instance on this node."),
];

fn resource_values(used: &TaskResources) -> [f64; 6] {
    [
        used.cpu_seconds,
        used.cpu_waiting_seconds,
        used.memory_bytes as f64,
        used.memory_limit_bytes as f64,
        used.threads as f64,
        used.open_files as f64,
    ]
}

/// Registers the endpoints that accept reports.
pub(crate) fn route(router: &mut Router, monitor: &Monitor) {
    for kind in ReportKind::ALL {
        let permission: fn(&Request) -> RequiredAccess = match kind {
            ReportKind::Requests => |_| RequiredAccess::REPORT_REQUESTS,
            ReportKind::Tasks | ReportKind::Logs => |_| RequiredAccess::REPORT_TASKS,
            ReportKind::Traces => |_| RequiredAccess::WRITE_SERIES,
        };
        let monitor = monitor.clone();
        router.route(kind.path(), permission, move |request: Request, _: Caller| {
            let monitor = monitor.clone();
            async move {
                let (head, body) = request.into_parts();
                match read_body(body, REPORT_BYTES_MAX).await {
                    Ok(body) => {
                        let request = http::Request::from_parts(head, body);
                        monitor.handle_report(kind, request).await.map(Body::from)
                    }
                    Err(why) => why.into(),
                }
            }
        });
    }
}

/// The reason no node accepted a report.
struct Failure {
    reason: String,
    is_denied: bool,
}

/// Sends reports to one of a cluster's nodes, which relays them to the others.
pub(crate) struct Reporter {
    endpoints: Vec<String>,
    access: Access,
    /// The index of the endpoint that is tried first.
    preferred: usize,
}

impl Reporter {
    pub(crate) fn new(endpoints: &[String], access: &Access) -> Reporter {
        Reporter { endpoints: endpoints.to_vec(), access: access.clone(), preferred: 0 }
    }

    /// Reports the requests of the balancer at `address`, for as long as the future is polled.
    pub(crate) async fn report_requests(self, catalog: Arc<Catalog>, address: SocketAddr) {
        // Balancers on different machines often have the same listen address.
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let render = move || catalog.request_series();
        self.run(ReportKind::Requests, format!("{host}/{address}"), render).await;
    }

    /// Reports the tasks of `node`, for as long as the future is polled.
    pub(crate) async fn report_tasks(self, usage: Arc<TaskUsage>, node: String) {
        self.run(ReportKind::Tasks, node, move || render_tasks(&usage.sample(now_ms()))).await;
    }

    async fn run(
        mut self,
        kind: ReportKind,
        sender: String,
        render: impl Fn() -> String + Clone + Send + Sync + 'static,
    ) {
        let sender: String = form_urlencoded::byte_serialize(sender.as_bytes()).collect();
        let path = format!("{}?sender={sender}&started={}", kind.path(), now_ms());
        let mut ticker = tokio::time::interval(INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut sequence, mut failures) = (0_u64, 0_u64);
        let (mut was_empty, mut has_warned) = (true, false);
        loop {
            ticker.tick().await;
            let Ok(page) = tokio::task::spawn_blocking(render.clone()).await else { continue };
            // One empty report ends the series of the previous one.
            if std::mem::replace(&mut was_empty, page.is_empty()) && page.is_empty() {
                continue;
            }
            sequence += 1;
            let sent = self.send(&format!("{path}&sequence={sequence}"), &page).await;
            let Err(Failure { reason, is_denied }) = sent else {
                (failures, has_warned) = (0, false);
                continue;
            };
            failures += 1;
            if !has_warned && (is_denied || failures >= FAILURES_BEFORE_WARNING) {
                has_warned = true;
                tracing::warn!(
                    error = reason,
                    "the cluster does not record all series of services"
                );
            }
            if is_denied {
                tokio::time::sleep(DENIED_PAUSE).await;
            }
        }
    }

    async fn send(&mut self, path: &str, page: &str) -> Result<(), Failure> {
        let mut failure = Failure { reason: "no endpoint is given".into(), is_denied: true };
        for _ in 0..self.endpoints.len() {
            let endpoint = &self.endpoints[self.preferred];
            let sent = self.access.post(endpoint, path, page.as_bytes());
            let (status, reason) = match tokio::time::timeout(TIMEOUT, sent).await {
                Ok(Ok((200..=299, ..))) => return Ok(()),
                Ok(Ok((status, _, body))) => {
                    let text = String::from_utf8_lossy(&body);
                    let text: String = text.trim().chars().take(REASON_MAX).collect();
                    (StatusCode::from_u16(status).ok(), format!("HTTP status {status}: {text}"))
                }
                Ok(Err(e)) => (None, e.to_string()),
                Err(elapsed) => (None, elapsed.to_string()),
            };
            failure.reason = format!("{}: {reason}", address_of(endpoint));
            // A node of an older release denies the unknown path, so the others are still tried.
            failure.is_denied &=
                matches!(status, Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN));
            if status == Some(StatusCode::TOO_MANY_REQUESTS) {
                // That node has stored what fits, and has relayed the report.
                break;
            }
            self.preferred = (self.preferred + 1) % self.endpoints.len();
        }
        Err(failure)
    }
}

/// Renders samples in the Prometheus text format. The receiver adds the label `node`.
fn render_tasks(samples: &[TaskSample]) -> String {
    if samples.is_empty() {
        return String::new();
    }
    let labels = |sample: &TaskSample| {
        let [job, task] = [&sample.job, &sample.instance].map(|name| synod_promql::quoted(name));
        format!("service={job},task={task}")
    };
    let running: Vec<(String, [f64; 6])> = samples
        .iter()
        .filter_map(|sample| Some((labels(sample), resource_values(sample.resources.as_ref()?))))
        .collect();
    let mut page = MetricsPage::new(Format::Text);
    page.describe(TASK_METRICS);
    for (i, family) in TASK_METRICS.iter().filter(|family| family.name != RESTARTS).enumerate() {
        page.samples(family.name, running.iter().map(|(labels, values)| (labels, values[i])));
    }
    page.samples(RESTARTS, samples.iter().map(|sample| (labels(sample), sample.restarts)));
    page.into_text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_that_is_not_running_has_only_its_restarts() {
        let resources = TaskResources {
            cpu_seconds: 1.5,
            cpu_waiting_seconds: 0.25,
            memory_bytes: 3,
            memory_limit_bytes: 4,
            threads: 5,
            open_files: 6,
        };
        let sample = |instance: &str, restarts, resources| TaskSample {
            job: "web".into(),
            instance: instance.into(),
            restarts,
            resources,
        };
        let page = render_tasks(&[sample("0@a", 0, Some(resources)), sample("1@\"", 2, None)]);
        let lines: Vec<&str> = page.lines().filter(|line| !line.starts_with('#')).collect();
        let expected = [
            r#"synod_task_cpu_seconds_total{service="web",task="0@a"} 1.5"#,
            r#"synod_task_cpu_waiting_seconds_total{service="web",task="0@a"} 0.25"#,
            r#"synod_task_memory_bytes{service="web",task="0@a"} 3"#,
            r#"synod_task_memory_limit_bytes{service="web",task="0@a"} 4"#,
            r#"synod_task_threads{service="web",task="0@a"} 5"#,
            r#"synod_task_open_files{service="web",task="0@a"} 6"#,
            r#"synod_task_restarts_total{service="web",task="0@a"} 0"#,
            r#"synod_task_restarts_total{service="web",task="1@\""} 2"#,
        ];
        assert_eq!(lines, expected);
        assert_eq!(render_tasks(&[]), "");
    }
}
