//! Lists a service's slowest, most frequent and failing statements.

use crate::reader::Reader;
use crate::service_signals::{CALLER, REQUESTS, SERVICE};
use std::collections::BTreeMap;
pub use synod_api_records::usage::{StatementUsage, Statements};
use synod_diagnose_comparison::{Counter, LEAD_MS};

/// The counters of each shape's calls, of their total latency, and of their errors.
pub const STATEMENT_CALLS: &str = "synod_service_statements_total";
pub const STATEMENT_SECONDS: &str = "synod_service_statement_seconds_total";
pub const STATEMENT_ERRORS: &str = "synod_service_statement_errors_total";

/// The window of a service's lists, ms, and their length.
const WINDOW_MS: u64 = 300_000;
const LISTED_MAX: usize = 5;

/// Returns the statements that a service sends or receives, or `None` if it has none.
pub(crate) fn report(reader: &Reader<'_>, service: &str) -> Option<Statements> {
    let window_ms = reader.now_ms.saturating_sub(WINDOW_MS) + 1..u64::MAX;
    let from_ms = window_ms.start.saturating_sub(LEAD_MS);
    let sum = |counter: Option<&Counter>| counter.map_or(0.0, |counter| counter.sum(&window_ms));

    let by = [CALLER, SERVICE, "statement", "code"];
    let [calls, seconds, errors] =
        [STATEMENT_CALLS, STATEMENT_SECONDS, STATEMENT_ERRORS].map(|metric| {
            let sides = [SERVICE, CALLER]
                .map(|side| reader.counters(metric, &[(side, service)], by, from_ms));
            BTreeMap::from_iter(sides.into_iter().flatten())
        });

    let mut served = BTreeMap::new();
    let mut rows = Vec::new();
    for (key @ [caller, database, statement, _], counter) in &calls {
        let count = sum(Some(counter));
        let requests = *served
            .entry(caller)
            .or_insert_with(|| sum(Some(&reader.total(REQUESTS, &[(SERVICE, caller)], from_ms))));

        let codes = errors.iter().filter(|(other, _)| other.starts_with(&key[..key.len() - 1]));
        let codes = codes.map(|([.., code], counter)| (code.clone(), sum(Some(counter)) as u64));
        rows.extend((count > 0.0).then(|| StatementUsage {
            calls: count as u64,
            calls_per_request: (requests > 0.0).then(|| count / requests),
            mean_seconds: Some(sum(seconds.get(key)) / count).filter(|mean| *mean > 0.0),
            errors: codes.filter(|(_, count)| *count > 0).collect(),
            caller: caller.clone(),
            service: database.clone(),
            statement: statement.clone(),
        }));
    }

    let top = |score: fn(&StatementUsage) -> f64| {
        let mut best: Vec<&StatementUsage> = rows.iter().filter(|row| score(row) > 0.0).collect();
        best.sort_by(|a, b| score(b).total_cmp(&score(a)));
        best.into_iter().take(LISTED_MAX).cloned().collect()
    };
    (!rows.is_empty()).then(|| Statements {
        window_seconds: WINDOW_MS as f64 / 1e3,
        slowest: top(|row| row.mean_seconds.unwrap_or(0.0)),
        most_frequent: top(|row| row.calls as f64),
        failing: top(|row| row.errors.values().sum::<u64>() as f64),
    })
}
