//! Tests of the parsers, through the crate's interface.

mod captures;
#[path = "../../../../../fuzz/src/calls.rs"]
mod entry;
mod protocols;
mod sampler;
mod shapes;
mod table;

use synod_call_parser::{Call, Outcome};

/// Describes the calls in the order of their first occurrence: count, status, error and shape.
fn tally(calls: &[Call]) -> Vec<String> {
    let mut counts = Vec::<(String, usize)>::new();
    for call in calls {
        let status = match call.outcome {
            Outcome::Timed { status, .. } => status.to_string(),
            Outcome::Untimed => "untimed".into(),
        };
        let error = call.error.as_deref().map_or(String::new(), |code| format!(" [{code}]"));
        let text = format!("{status}{error} {}", call.statement.as_deref().unwrap_or("-"));
        match counts.iter_mut().find(|(known, _)| *known == text) {
            Some((_, count)) => *count += 1,
            None => counts.push((text, 1)),
        }
    }
    counts.into_iter().map(|(text, count)| format!("{count} {text}")).collect()
}
