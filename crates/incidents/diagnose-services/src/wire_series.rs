//! Renders the look-ups, outside connections, FastCGI calls and holds of a node's tasks.

use synod_jobs::{AttemptKind, Attempts, Hold};
use synod_metrics::{Family, Format, MetricsPage, counter, gauge};
use synod_promql::quoted;

/// Maximum rows of each table in a report. A row has two samples.
const ROWS_MAX: usize = 1_000;

/// The names of a count and of its seconds.
pub(crate) type Pair = [&'static str; 2];
const LOOKUPS: Pair = ["synod_task_lookups_total", "synod_task_lookup_seconds_total"];
pub(crate) const CONNECTS: Pair = ["synod_task_connects_total", "synod_task_connect_seconds_total"];
const FASTCGI: Pair = ["synod_task_fastcgi_calls_total", "synod_task_fastcgi_seconds_total"];
pub(crate) const LOCAL_HOLDS: Pair = ["synod_task_holds", "synod_task_hold_seconds"];
pub(crate) const REMOTE_HOLDS: Pair =
    ["synod_service_statement_holds", "synod_service_statement_hold_seconds"];
pub(crate) const ATTEMPTS: [(AttemptKind, Pair); 3] = [
    (AttemptKind::Lookup, LOOKUPS),
    (AttemptKind::Connect, CONNECTS),
    (AttemptKind::FastCgi, FASTCGI),
];

const METRICS: &[Family] = &[
    counter(LOOKUPS[0], "Names that a container has looked up, by outcome."),
    counter(LOOKUPS[1], "Total latency of a container's look-ups."),
    counter(CONNECTS[0], "A container's attempts to connect to outside hosts, by outcome."),
    counter(CONNECTS[1], "Total latency of a container's attempts to connect."),
    counter(FASTCGI[0], "A container's FastCGI calls, by whether they had output on stderr."),
    counter(FASTCGI[1], "Total latency of a container's FastCGI calls."),
    gauge(LOCAL_HOLDS[0], "A program's file locks, and its connections within its container."),
    gauge(LOCAL_HOLDS[1], "Age of a program's oldest file lock or local connection."),
    gauge(REMOTE_HOLDS[0], "A container's open transactions, table locks and unanswered calls."),
    gauge(REMOTE_HOLDS[1], "Age of the oldest open transaction, table lock or unanswered call."),
];

/// The rows of each job and instance.
type ByTask<T> = [((String, String), Vec<T>)];

/// Takes the tasks' rows in turn, so that no task loses all of them to another. Each comes with its
/// quoted job and instance.
fn in_turn<T>(tasks: &ByTask<T>, rows_max: usize) -> Vec<([String; 2], &T)> {
    let longest = tasks.iter().map(|(_, rows)| rows.len()).max().unwrap_or(0);
    let rows = (0..longest).flat_map(|rank| {
        tasks.iter().filter_map(move |(name, rows)| Some((name, rows.get(rank)?)))
    });
    let rows = rows.take(rows_max.min(ROWS_MAX));
    rows.map(|((job, task), row)| ([quoted(job), quoted(task)], row)).collect()
}

fn render(names: Pair, rows: impl Iterator<Item = (String, u64, f64)>) -> String {
    let rows = Vec::from_iter(rows);
    if rows.is_empty() {
        return String::new();
    }
    let mut page = MetricsPage::new(Format::Text);
    page.describe(METRICS);
    page.samples(names[0], rows.iter().map(|(labels, count, _)| (labels, count)));
    page.samples(names[1], rows.iter().map(|(labels, _, seconds)| (labels, seconds)));
    page.into_text()
}

fn hold_row(
    owner: &str,
    hold: &Hold,
    [party, detail]: [&str; 2],
    now_ms: u64,
) -> (String, u64, f64) {
    let [kind, first, second] =
        [hold.kind.name(), hold.party.as_str(), hold.detail.as_str()].map(quoted);
    let labels = format!("{owner},kind={kind},{party}={first},{detail}={second}");
    (labels, hold.count, now_ms.saturating_sub(hold.since_ms) as f64 / 1e3)
}

/// Returns at most `samples_max` samples for the report of tasks.
pub fn render_tasks(
    attempts: &ByTask<Attempts>,
    holds: &ByTask<Hold>,
    samples_max: usize,
    now_ms: u64,
) -> String {
    let holds = in_turn(holds, samples_max / 4).into_iter().map(|([job, task], hold)| {
        hold_row(&format!("service={job},task={task}"), hold, ["program", "file"], now_ms)
    });
    let mut text = render(LOCAL_HOLDS, holds);
    let attempts = in_turn(attempts, samples_max / 4);
    for (kind, names) in ATTEMPTS {
        let rows = attempts.iter().filter(|(_, row)| row.kind == kind).map(|([job, task], row)| {
            let peer = quoted(&row.target);
            let outcome = quoted(&row.outcome);
            let labels = format!("service={job},task={task},peer={peer},outcome={outcome}");
            (labels, row.count, row.sum_us as f64 / 1e6)
        });
        text += &render(names, rows);
    }
    text
}

/// Returns the samples for the report of statements.
pub fn render_remote_holds(holds: &ByTask<Hold>, now_ms: u64) -> String {
    let rows = in_turn(holds, ROWS_MAX).into_iter().map(|([job, task], hold)| {
        hold_row(
            &format!("caller={job},caller_task={task}"),
            hold,
            ["service", "statement"],
            now_ms,
        )
    });
    render(REMOTE_HOLDS, rows)
}
