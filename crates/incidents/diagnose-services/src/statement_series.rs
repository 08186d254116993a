//! Renders the statements that a node's containers have sent to databases.

use crate::statements::{STATEMENT_CALLS, STATEMENT_ERRORS, STATEMENT_SECONDS};
use synod_jobs::StatementCalls;
use synod_metrics::{Family, Format, MetricsPage, counter, gauge};
use synod_promql::quoted;

/// Maximum samples of a report, and maximum bytes of their labels. A monitor rejects a report that
/// is too large as a whole.
const SAMPLES_MAX: usize = 10_000;
const LABEL_BYTES_MAX: usize = 4 << 20;

const OMITTED: &str = "synod_service_statements_omitted";

const METRICS: &[Family] = &[
    counter(STATEMENT_CALLS, "Statements that a container has sent to a database, by shape."),
    counter(STATEMENT_SECONDS, "Total latency of the statements of a shape."),
    counter(STATEMENT_ERRORS, "Failed statements, by shape and error code."),
    gauge(OMITTED, "Shapes that did not fit into the node's report."),
];

/// Returns the series in the text format. Each task is its job, its instance and its statements.
pub fn render(tasks: &[(String, String, Vec<StatementCalls>)]) -> String {
    // Each container's busiest shapes come first, so that none loses all its rows to the limits.
    let mut rows = Vec::new();
    for (job, instance, statements) in tasks {
        let mut own = Vec::from_iter(statements);
        own.sort_by_key(|row| std::cmp::Reverse(row.calls));
        rows.extend(own.into_iter().enumerate().map(|(rank, row)| (rank, job, instance, row)));
    }
    if rows.is_empty() {
        return String::new();
    }
    rows.sort_by_key(|(rank, ..)| *rank);
    let mut calls = Vec::new();
    let mut seconds = Vec::new();
    let mut errors = Vec::new();
    let mut samples = 1;
    let mut bytes = 0;
    let total = rows.len();
    for (_, job, instance, row) in rows {
        let [service, caller, caller_task, statement] =
            [&row.service, job, instance, &row.statement].map(|text| quoted(text));
        let labels = format!(
            "service={service},caller={caller},caller_task={caller_task},statement={statement}"
        );
        samples += 2 + row.errors.len();
        bytes += (2 + row.errors.len()) * labels.len();
        if samples > SAMPLES_MAX || bytes > LABEL_BYTES_MAX {
            break;
        }
        let codes = row.errors.iter();
        errors
            .extend(codes.map(|(code, count)| (format!("{labels},code={}", quoted(code)), count)));
        seconds.push((labels.clone(), row.sum_us as f64 / 1e6));
        calls.push((labels, row.calls));
    }
    let mut page = MetricsPage::new(Format::Text);
    page.describe(METRICS);
    page.scalar(OMITTED, total - calls.len());
    page.samples(STATEMENT_CALLS, calls);
    page.samples(STATEMENT_SECONDS, seconds);
    page.samples(STATEMENT_ERRORS, errors.into_iter().map(|(labels, count)| (labels, *count)));
    page.into_text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_container_keeps_its_busiest_shapes_and_the_rest_is_counted() {
        let shape = |calls| StatementCalls {
            service: "db".into(),
            statement: format!("SELECT c{calls}"),
            calls,
            sum_us: 0,
            errors: Default::default(),
        };
        let task = |number| ("web".into(), format!("{number}@n1"), (1..=100).map(shape).collect());
        let page = render(&Vec::from_iter((0..100).map(task)));
        assert!(page.lines().filter(|line| !line.starts_with('#')).count() <= SAMPLES_MAX);
        assert_eq!(page.matches("statement=\"SELECT c100\"} 100\n").count(), 100);
        assert!(page.contains("\nsynod_service_statements_omitted 5001\n"));
    }
}
