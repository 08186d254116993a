//! Sends the series of balancers and tasks to the cluster's monitors, and receives them on a node.
//!
//! The answer to a report on tasks lists the applications whose databases are to be surveyed, one on
//! each line, and then the queues to measure, one in JSON on each line. That needs no quorum, and no connection from a node to a worker.

use http::StatusCode;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use synod_api_jobs::tickets::query_param;
use synod_client::{Access, address_of};
use synod_diagnose_services::LOGGED_ERRORS;
use synod_diagnose_services::peers::{CONNECTIONS, WAITING};
use synod_diagnose_services::ranking::FindingsFn;
use synod_diagnose_services::wire_series;
use synod_http::{Body, Caller, Request, Router, read_body};
use synod_jobs::digest::NodeDigest;
use synod_jobs::exec::VOLUMES_DIR;
use synod_jobs::logs::ErrorCount;
use synod_jobs::now_ms;
use synod_jobs_agent::{SamplerStats, TaskResources, TaskSample, TaskUsage};
use synod_jobs_output::{LineCount, LogCounts};
use synod_kv_coordination::{RequiredAccess, worker_user};
use synod_metrics::{Family, Format, MetricsPage, counter, gauge, requests};
use synod_monitor::{
    EXAMPLE_PREFIX, EXAMPLES_MAX, Monitor, REPORT_BYTES_MAX, REPORT_SAMPLES_MAX, ReportKind,
};
use synod_promql::quoted;
use synod_proxy::Catalog;
use tokio::time::MissedTickBehavior;

/// Time between reports.
const INTERVAL: Duration = Duration::from_secs(4);
/// Timeout for one node to accept a report.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A balancer that stops waits this long for each node.
const LAST_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a report was denied, because each denial is an entry in a node's audit log.
const DENIED_PAUSE: Duration = Duration::from_secs(60);
/// Consecutive failed reports before a warning is logged.
const FAILURES_BEFORE_WARNING: u64 = 3;
/// Maximum characters logged of a node's response.
const REASON_MAX: usize = 200;
/// Maximum number of (calling container, called instance) pairs in a node's report.
const CALL_ROWS_MAX: usize = 1_000;

const ABANDONED: &str = "synod_service_requests_abandoned_total";
const ABANDONED_FAMILY: &[Family] = &[counter(ABANDONED, "Requests whose client gave up.")];
const EXIT_CODE: &str = "synod_task_last_exit_code";
const LOG_LINES: &str = "synod_service_log_lines_total";
const LOG_METRICS: &[Family] = &[
    counter(LOG_LINES, "Lines that a service has logged, by template."),
    counter(LOGGED_ERRORS, "Errors that a service has logged, by the ID of their group."),
];
/// The families of [`machine_values`], in the same order.
const MACHINE_METRICS: &[Family] = &[
    gauge("synod_worker_cpus", "CPUs that a worker may use."),
    counter("synod_worker_cpu_seconds_total", "CPU time of all programs on a worker's machine."),
    gauge("synod_worker_load1", "The load average of a worker's machine over one minute."),
    gauge("synod_worker_memory_bytes", "Memory of a worker's machine."),
    gauge("synod_worker_memory_available_bytes", "Available memory of a worker's machine."),
    gauge("synod_worker_disk_bytes", "Size of the file system that holds a worker's data."),
    gauge(
        "synod_worker_disk_free_bytes",
        "Free space in the file system that holds a worker's data.",
    ),
    gauge("synod_worker_volume_disk_bytes", "Size of a worker's separate disk of volumes."),
    gauge(
        "synod_worker_volume_disk_free_bytes",
        "Free space on a worker's separate disk of volumes.",
    ),
];
/// The families of [`render_sampler`], in the same order.
const SAMPLER_METRICS: &[Family] = &[
    counter("synod_worker_sampler_looks_total", "Looks of the sampler at all threads of a task."),
    counter("synod_worker_sampler_cpu_seconds_total", "CPU time of the sampler."),
    counter("synod_worker_sampler_failures_total", "Times that the sampler has crashed or hung."),
    gauge("synod_worker_sampler_hurried_tasks", "Tasks that are sampled at the higher rate."),
    gauge(
        "synod_worker_sampler_skipped_processes",
        "Processes of Python, the JVM or PHP whose functions cannot be read safely.",
    ),
];
/// Maximum number of (task, peer) pairs in a node's report.
const PEER_ROWS_MAX: usize = 1_000;
const CONNECTION_METRICS: &[Family] = &[
    gauge(CONNECTIONS, "Connections that a task has opened, by peer."),
    gauge(WAITING, "Connections on which a task waits for its peer."),
];
const RESTARTS: &str = "synod_task_restarts_total";
/// The families of [`resource_values`] in the same order, followed by the restart and exit code
/// families.
const TASK_METRICS: &[Family] = &[
    counter("synod_task_cpu_seconds_total", "CPU time of a task's current run."),
    counter(
        "synod_task_cpu_waiting_seconds_total",
        "Time that a task's current run has waited for a CPU.",
    ),
    gauge("synod_task_memory_bytes", "Memory that a task uses."),
    gauge("synod_task_memory_limit_bytes", "Memory that a task may use."),
    gauge("synod_task_threads", "Threads of a task's processes."),
    gauge("synod_task_open_files", "File descriptors of a task's processes."),
    counter(
        "synod_task_oom_kills_total",
        "Processes of a task's current run that were killed for lack of memory.",
    ),
    counter(
        "synod_task_cpu_throttled_seconds_total",
        "Time for which its CPU limit has held a task's current run back.",
    ),
    gauge(
        "synod_task_memory_unreclaimable_bytes",
        "Memory that a task uses, without the cache of files.",
    ),
    gauge(
        "synod_task_process_open_files",
        "The most file descriptors of one of a task's processes.",
    ),
    gauge("synod_task_process_open_files_limit", "File descriptors that this process may have."),
    gauge("synod_task_pids", "Threads and unreaped processes of a task."),
    gauge("synod_task_pids_limit", "Threads and processes that a task may have."),
    counter(RESTARTS, "Unexpected exits of an instance on this node."),
    gauge(EXIT_CODE, "Exit code of the last unexpected exit, or 128 plus its signal."),
];

fn resource_values(used: &TaskResources) -> [f64; 13] {
    [
        used.cpu_seconds,
        used.cpu_waiting_seconds,
        used.memory_bytes as f64,
        used.memory_limit_bytes as f64,
        used.threads as f64,
        used.open_files as f64,
        used.oom_kills as f64,
        used.cpu_throttled_seconds,
        used.unreclaimable_bytes as f64,
        used.process_open_files as f64,
        used.process_open_files_limit as f64,
        used.pids as f64,
        used.pids_limit as f64,
    ]
}

/// Returns the size and the free bytes of the file system with the volumes, unless it is that of `dir`.
fn volume_disk(dir: &Path) -> Option<(u64, u64)> {
    let volumes = dir.join(VOLUMES_DIR);
    let is_separate = volumes.metadata().ok()?.dev() != dir.metadata().ok()?.dev();
    is_separate.then(|| synod_kv_runtime::machine::read(&volumes).disk)?
}

fn machine_values(dir: &Path) -> [Option<f64>; 9] {
    let machine = synod_kv_runtime::machine::read(dir);
    let (memory, available) = machine.memory.unzip();
    let (disk, free) = machine.disk.unzip();
    let (volumes, volumes_free) = volume_disk(dir).unzip();
    let [memory, available, disk, free, volumes, volumes_free] =
        [memory, available, disk, free, volumes, volumes_free].map(|n| Some(n? as f64));
    let busy = std::fs::read_to_string("/proc/stat").ok().as_deref().and_then(busy_seconds);
    [
        Some(machine.cores as f64),
        busy,
        machine.load,
        memory,
        available,
        disk,
        free,
        volumes,
        volumes_free,
    ]
}

/// Returns the sum of the user, nice, system, IRQ and soft IRQ times in seconds. `/proc/stat`
/// counts in hundredths of a second.
fn busy_seconds(stat: &str) -> Option<f64> {
    let times: Vec<&str> = stat.lines().next()?.split_whitespace().collect();
    let ticks = [1, 2, 3, 6, 7].into_iter().map(|i: usize| times.get(i)?.parse::<f64>().ok());
    Some(ticks.sum::<Option<f64>>()? / 100.0)
}

/// Registers the endpoints that accept reports.
pub(crate) fn route(
    router: &mut Router,
    monitor: &Monitor,
    findings: &FindingsFn,
    handle: &synod_kv_runtime::MemberHandle,
) {
    for kind in ReportKind::ALL {
        let permission: fn(&Request) -> RequiredAccess = match kind {
            ReportKind::Requests => |_| RequiredAccess::REPORT_REQUESTS,
            ReportKind::Tasks | ReportKind::Logs | ReportKind::Statements => {
                |_| RequiredAccess::Worker
            }
            ReportKind::Traces => |_| RequiredAccess::WRITE_SERIES,
        };
        let monitor = monitor.clone();
        let findings = findings.clone();
        let handle = handle.clone();
        router.route(kind.path(), permission, move |request: Request, caller: Caller| {
            let monitor = monitor.clone();
            let findings = findings.clone();
            let handle = handle.clone();
            async move {
                // A sender's report replaces its previous one, so a worker must use its own name.
                let worker =
                    caller.identity.user().and_then(|user| user.strip_prefix(&worker_user("")));
                if worker.is_some_and(|worker| worker != query_param(&request, "sender")) {
                    let reason = "a worker can report metrics only under its own name\n";
                    return synod_http::respond(StatusCode::FORBIDDEN, "text/plain", reason);
                }

                let (head, body) = request.into_parts();
                let request = match read_body(body, REPORT_BYTES_MAX).await {
                    Ok(body) => http::Request::from_parts(head, body),
                    Err(reason) => return reason.into(),
                };

                let response = monitor.handle_report(kind, request).await;
                if matches!(kind, ReportKind::Tasks) && response.status().is_success() {
                    let applications = Vec::from_iter(findings().surveyed.clone()).join("\n");
                    let answer =
                        applications + "\n" + &synod_forecast_service::wanted_queues(&handle);
                    return synod_http::respond(StatusCode::OK, "text/plain", answer);
                }
                response.map(Body::from)
            }
        });
    }
}

/// Reports the errors in the log records that this node has received, as a worker reports those in
/// the output of its tasks.
pub(crate) async fn report_sent_errors(monitor: Monitor, node: String, otlp: synod_api_otlp::Otlp) {
    let render = move || {
        let page = render_logs(LogCounts { lines: Vec::new(), errors: otlp.errors(now_ms()) });
        Some(page).filter(|page| !page.is_empty())
    };
    monitor.keep_reporting(ReportKind::Logs, format!("{node}/otlp"), render).await;
}

/// Balancers on different machines often have the same listen address.
fn balancer_name(address: SocketAddr) -> String {
    format!("{}/{address}", rustix::system::uname().nodename().to_string_lossy())
}

fn render_requests(catalog: &Catalog) -> String {
    let answers = render_comments(catalog.probe_answers.borrow().iter());
    catalog.request_series() + &render_comments(catalog.access_log.digests()) + &answers
}

/// The reason no node accepted a report.
pub(crate) struct Failure {
    pub reason: String,
    pub is_denied: bool,
}

/// Sends reports to one of a cluster's nodes, which relays them to the others.
#[derive(Clone)]
pub(crate) struct Reporter {
    endpoints: Vec<String>,
    access: Access,
    /// The index of the endpoint that is tried first.
    preferred: usize,
    /// A node ignores the reports of an earlier reporter with the same name.
    started_ms: u64,
}

impl Reporter {
    pub(crate) fn new(endpoints: &[String], access: &Access) -> Reporter {
        Reporter {
            endpoints: endpoints.to_vec(),
            access: access.clone(),
            preferred: 0,
            started_ms: now_ms(),
        }
    }

    /// Reports the requests of the balancer at `address`, for as long as the future is polled.
    pub(crate) async fn report_requests(self, catalog: Arc<Catalog>, address: SocketAddr) {
        let render = move || render_requests(&catalog);
        self.run(ReportKind::Requests, balancer_name(address), render, drop).await;
    }

    /// Reports the last requests of a balancer that has stopped.
    pub(crate) async fn finish_requests(mut self, catalog: &Catalog, address: SocketAddr) {
        let page = render_requests(catalog);
        let path = self.path(ReportKind::Requests, &balancer_name(address));
        let path = format!("{path}&sequence={}", u64::MAX);

        if !page.is_empty()
            && let Err(Failure { reason, .. }) =
                self.send(&path, page.as_bytes(), LAST_TIMEOUT).await
        {
            tracing::warn!(error = reason, "cannot report the last requests");
        }
    }

    fn path(&self, kind: ReportKind, sender: &str) -> String {
        let sender: String = form_urlencoded::byte_serialize(sender.as_bytes()).collect();
        format!("{}?sender={sender}&started={}", kind.path(), self.started_ms)
    }

    /// Reports the tasks of `node`, which are in `dir`, for as long as the future is
    /// polled.
    pub(crate) async fn report_tasks(self, usage: Arc<TaskUsage>, node: String, dir: PathBuf) {
        let counted = usage.clone();
        let callers = usage.clone();
        let watched = usage.clone();
        let surveyed = usage.clone();
        let request_surveys = |answer: Vec<u8>| {
            let answer = String::from_utf8_lossy(&answer);
            let lines = answer.lines().filter(|line| !line.is_empty());
            let (queues, applications): (Vec<_>, Vec<_>) =
                lines.partition(|line| line.starts_with('{'));
            surveyed.request_surveys(applications.into_iter().map(str::to_owned).collect());
            surveyed.request_queues(
                queues.into_iter().filter_map(|json| serde_json::from_str(json).ok()).collect(),
            );
        };

        let statements = move || {
            let tasks = callers.statements(now_ms()).into_iter();
            let tasks = Vec::from_iter(tasks.map(|one| (one.job, one.instance, one.statements)));
            synod_diagnose_services::statement_series::render(&tasks)
                + &wire_series::render_remote_holds(&callers.remote_holds(now_ms()), now_ms())
        };
        let tasks = move || {
            render_machine(&dir)
                + &render_tasks(&usage.sample(now_ms()))
                + &render_queues(&usage)
                + &render_sampler(usage.sampler_stats())
                + &render_digests(&usage)
        };
        let lines = move || render_logs(counted.count_lines(now_ms()));
        let tasks = move || with_wire_series(tasks(), &watched);
        tokio::join!(
            self.clone().run(ReportKind::Tasks, node.clone(), tasks, request_surveys),
            self.clone().run(ReportKind::Statements, node.clone(), statements, drop),
            self.clone().run(ReportKind::Logs, node, lines, drop),
            surveyed.run_surveys(),
            surveyed.measure_queues(),
        );
    }

    async fn run(
        mut self,
        kind: ReportKind,
        sender: String,
        render: impl Fn() -> String + Clone + Send + Sync + 'static,
        on_answer: impl Fn(Vec<u8>),
    ) {
        let path = self.path(kind, &sender);
        let mut ticker = tokio::time::interval(INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sequence = 0_u64;
        let mut failures = 0_u64;
        let mut was_empty = true;
        let mut has_warned = false;
        loop {
            ticker.tick().await;
            let Ok(page) = synod_task::spawn_blocking(render.clone()).await else { continue };
            // Send only the first of consecutive empty reports; it ends the previous report's
            // series.
            if std::mem::replace(&mut was_empty, page.is_empty()) && page.is_empty() {
                continue;
            }
            sequence += 1;
            let sent =
                self.send(&format!("{path}&sequence={sequence}"), page.as_bytes(), TIMEOUT).await;
            let Err(Failure { reason, is_denied }) = sent.map(&on_answer) else {
                (failures, has_warned) = (0, false);
                continue;
            };
            failures += 1;
            if !has_warned && (is_denied || failures >= FAILURES_BEFORE_WARNING) {
                has_warned = true;
                tracing::warn!(
                    error = reason,
                    "cannot send service metrics to the cluster; some were dropped"
                );
            }
            if is_denied {
                tokio::time::sleep(DENIED_PAUSE).await;
            }
        }
    }

    /// Returns the body of the answer.
    pub(crate) async fn send(
        &mut self,
        path: &str,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, Failure> {
        let mut failure = Failure { reason: "no endpoint is given".into(), is_denied: true };
        for _ in 0..self.endpoints.len() {
            let endpoint = &self.endpoints[self.preferred];
            let sent = self.access.post(endpoint, path, body);
            let (status, reason) = match tokio::time::timeout(timeout, sent).await {
                Ok(Ok((200..=299, _, body))) => return Ok(body),
                Ok(Ok((status, _, body))) => {
                    let text = String::from_utf8_lossy(&body);
                    let text: String = text.trim().chars().take(REASON_MAX).collect();
                    (StatusCode::from_u16(status).ok(), format!("HTTP status {status}: {text}"))
                }
                Ok(Err(e)) => (None, e.to_string()),
                Err(elapsed) => (None, elapsed.to_string()),
            };
            failure.reason = format!("{}: {reason}", address_of(endpoint));
            // A denial counts only if every node gives one.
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

/// Adds as many of the tasks' attempts and holds to their report as a monitor accepts.
fn with_wire_series(page: String, usage: &TaskUsage) -> String {
    let room = REPORT_SAMPLES_MAX.saturating_sub(page.lines().count());
    let at_ms = now_ms();
    page + &wire_series::render_tasks(
        &usage.attempts(at_ms),
        &usage.local_holds(at_ms),
        room,
        at_ms,
    )
}

fn render_machine(dir: &Path) -> String {
    let mut page = MetricsPage::new(Format::Text);
    page.describe(MACHINE_METRICS);
    for (family, value) in MACHINE_METRICS.iter().zip(machine_values(dir)) {
        page.samples(family.name, value.map(|value| ("", value)));
    }
    page.into_text()
}

fn render_sampler(SamplerStats { totals, failures }: SamplerStats) -> String {
    let values = [
        totals.looks as f64,
        totals.cpu_us as f64 / 1e6,
        failures as f64,
        totals.hurried as f64,
        totals.skipped as f64,
    ];

    let mut page = MetricsPage::new(Format::Text);
    page.describe(SAMPLER_METRICS);
    for (family, value) in SAMPLER_METRICS.iter().zip(values) {
        page.samples(family.name, [("", value)]);
    }
    page.into_text()
}

/// Renders the counts, followed by examples of the latest errors.
fn render_logs(LogCounts { lines, mut errors }: LogCounts) -> String {
    if lines.is_empty() && errors.is_empty() {
        return String::new();
    }
    let line_labels = |count: &LineCount| {
        format!("service={},template={}", quoted(&count.service), quoted(&count.template))
    };
    let error_labels = |ErrorCount { latest, .. }: &ErrorCount| {
        format!("service={},error={}", quoted(&latest.service), quoted(&latest.id))
    };
    let mut page = MetricsPage::new(Format::Text);
    page.describe(LOG_METRICS);
    page.samples(LOG_LINES, lines.iter().map(|count| (line_labels(count), count.lines)));
    page.samples(LOGGED_ERRORS, errors.iter().map(|group| (error_labels(group), group.count)));
    errors.sort_by_key(|group| std::cmp::Reverse(group.last_ms));
    page.into_text() + &render_comments(errors.iter().map(|group| &group.latest))
}

fn render_queues(usage: &TaskUsage) -> String {
    const FAMILY: &[Family] =
        &[gauge(synod_jobs::QUEUE_METRIC, "Items that wait in a queue of Redis or RabbitMQ.")];
    let samples = usage.queue_samples(now_ms());
    if samples.is_empty() {
        return String::new();
    }

    let rows = samples.iter().map(|synod_jobs_agent::QueueSample { queue, instance, items }| {
        let [service, task, name] =
            [&queue.service, instance, &queue.name].map(|text| quoted(text));
        (
            format!("service={service},task={task},database=\"{}\",queue={name}", queue.database),
            *items,
        )
    });
    let mut page = MetricsPage::new(Format::Text);
    page.describe(FAMILY);
    page.samples(synod_jobs::QUEUE_METRIC, rows);
    page.into_text()
}

fn render_digests(usage: &TaskUsage) -> String {
    let commands = synod_api_jobs::recent_commands(now_ms()).into_iter().map(NodeDigest::Command);
    let tasks = usage.digests().into_iter().map(NodeDigest::Task);
    let conditions = usage.conditions(now_ms()).into_iter().map(NodeDigest::Conditions);
    render_comments(usage.database_digests(now_ms()))
        + &render_comments(commands.chain(tasks).chain(conditions))
}

fn render_comments<T: serde::Serialize>(values: impl IntoIterator<Item = T>) -> String {
    values.into_iter().take(EXAMPLES_MAX).fold(String::new(), |text, value| {
        text + EXAMPLE_PREFIX + &serde_json::json!(value).to_string() + "\n"
    })
}

/// Renders the requests that containers have sent.
fn render_calls(samples: &[TaskSample]) -> String {
    let mut rows = Vec::new();
    let mut abandoned = Vec::new();
    for (sample, calls) in
        samples.iter().flat_map(|entry| entry.calls.iter().map(move |calls| (entry, calls)))
    {
        let names = [&calls.service, &calls.instance, &sample.job, &sample.instance];
        let [service, task, caller, caller_task] = names.map(|name| quoted(name));
        let mut labels =
            format!("service={service},task={task},caller={caller},caller_task={caller_task}");
        if !calls.protocol.is_empty() {
            labels += &format!(",protocol={}", quoted(&calls.protocol));
        }

        // It appears with the first 4xx status, so that both increases cover the same time.
        let tally = calls.tally();
        let has_client_errors = tally.classes[requests::class_of(400)] > 0;
        if calls.protocol.is_empty() && has_client_errors && rows.len() < CALL_ROWS_MAX {
            abandoned.push((labels.clone(), calls.abandoned));
        }
        rows.push((labels, tally));
    }
    rows.truncate(CALL_ROWS_MAX);

    let mut page = MetricsPage::new(Format::Text);
    if !abandoned.is_empty() {
        page.describe(ABANDONED_FAMILY);
        page.samples(ABANDONED, abandoned);
    }
    requests::render(&rows)
        + &page.into_text()
        + &render_methods(samples, CALL_ROWS_MAX - rows.len())
}

/// Renders the gRPC calls that containers have sent, by method.
fn render_methods(samples: &[TaskSample], rows_max: usize) -> String {
    let rows = samples.iter().flat_map(|sample| {
        sample.methods.iter().map(move |calls| {
            let names = [&calls.service, &calls.page, &sample.job, &sample.instance];
            let [service, path, caller, task] = names.map(|name| quoted(name));
            let labels =
                format!("service={service},path={path},caller={caller},caller_task={task}");
            (labels, calls.tally)
        })
    });
    synod_metrics::pages::render(&Vec::from_iter(rows.take(rows_max)))
}

/// Renders samples in the Prometheus text format. The receiver adds the label `node`.
fn render_tasks(samples: &[TaskSample]) -> String {
    if samples.is_empty() {
        return String::new();
    }
    let labels = |sample: &TaskSample| {
        let [job, task] = [&sample.job, &sample.instance].map(|name| quoted(name));
        format!("service={job},task={task}")
    };
    let running: Vec<(String, [f64; 13])> = samples
        .iter()
        .filter_map(|sample| Some((labels(sample), resource_values(sample.resources.as_ref()?))))
        .collect();
    let mut page = MetricsPage::new(Format::Text);
    page.describe(TASK_METRICS);
    for (i, family) in TASK_METRICS.iter().take_while(|family| family.name != RESTARTS).enumerate()
    {
        page.samples(family.name, running.iter().map(|(labels, values)| (labels, values[i])));
    }
    page.samples(RESTARTS, samples.iter().map(|sample| (labels(sample), sample.restarts)));
    let exited = samples.iter().filter_map(|sample| Some((labels(sample), sample.last_exit_code?)));
    page.samples(EXIT_CODE, exited);
    let peers = samples.iter().flat_map(|sample| {
        let peers = sample.connections.iter();
        peers.map(move |one| (format!("{},peer={}", labels(sample), quoted(&one.peer)), one))
    });
    let peers: Vec<_> = peers.take(PEER_ROWS_MAX).collect();
    page.describe(CONNECTION_METRICS);
    page.samples(CONNECTIONS, peers.iter().map(|(labels, one)| (labels, one.open)));
    page.samples(WAITING, peers.iter().map(|(labels, one)| (labels, one.waiting)));
    page.into_text() + &render_calls(samples)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_of_volumes_is_reported_only_if_it_is_separate() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().join(VOLUMES_DIR);
        let is_reported =
            || render_machine(dir.path()).contains("\nsynod_worker_volume_disk_free_bytes");

        std::fs::create_dir(&volumes).unwrap();
        assert!(!is_reported());

        std::fs::remove_dir(&volumes).unwrap();
        std::os::unix::fs::symlink("/dev/shm", &volumes).unwrap();
        assert!(is_reported());
    }

    #[test]
    fn task_that_is_not_running_has_only_its_restarts() {
        let resources = TaskResources {
            cpu_seconds: 1.5,
            cpu_waiting_seconds: 0.25,
            memory_bytes: 3,
            memory_limit_bytes: 4,
            threads: 5,
            open_files: 6,
            oom_kills: 7,
            cpu_throttled_seconds: 0.5,
            unreclaimable_bytes: 2,
            process_open_files: 4,
            process_open_files_limit: 9,
            pids: 7,
            pids_limit: 8,
        };
        let sample = |instance: &str, restarts: u64, resources| TaskSample {
            job: "web".into(),
            instance: instance.into(),
            restarts,
            last_exit_code: (restarts > 0).then_some(137),
            resources,
            calls: Vec::new(),
            methods: Vec::new(),
            connections: Vec::new(),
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
            r#"synod_task_oom_kills_total{service="web",task="0@a"} 7"#,
            r#"synod_task_cpu_throttled_seconds_total{service="web",task="0@a"} 0.5"#,
            r#"synod_task_memory_unreclaimable_bytes{service="web",task="0@a"} 2"#,
            r#"synod_task_process_open_files{service="web",task="0@a"} 4"#,
            r#"synod_task_process_open_files_limit{service="web",task="0@a"} 9"#,
            r#"synod_task_pids{service="web",task="0@a"} 7"#,
            r#"synod_task_pids_limit{service="web",task="0@a"} 8"#,
            r#"synod_task_restarts_total{service="web",task="0@a"} 0"#,
            r#"synod_task_restarts_total{service="web",task="1@\""} 2"#,
            r#"synod_task_last_exit_code{service="web",task="1@\""} 137"#,
        ];
        assert_eq!(lines, expected);
        assert_eq!(render_tasks(&[]), "");
    }
}
