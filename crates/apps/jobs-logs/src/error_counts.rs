//! Counts one service's errors by their IDs, and keeps the latest of each.

use crate::{ErrorExample, LoggedError};
use std::collections::BTreeMap;

/// Stands for the templates and the errors beyond a limit.
pub const OTHER: &str = "(other)";
/// How long a template or an error is reported after its last line.
pub const COUNT_RETENTION_MS: u64 = 600_000;
pub const ERRORS_MAX: usize = 30;

/// The errors with one ID.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ErrorCount {
    pub latest: ErrorExample,
    pub count: u64,
    pub last_ms: u64,
}

#[derive(Default, Debug)]
pub struct ErrorCounts(BTreeMap<String, ErrorCount>);

impl ErrorCounts {
    pub fn add(&mut self, service: &str, error: LoggedError, weight: u64, now_ms: u64) {
        let has_room = |id: &String| self.0.len() < ERRORS_MAX || self.0.contains_key(id);
        let id = Some(error.id()).filter(has_room).unwrap_or_else(|| OTHER.into());
        let LoggedError { message, location, text, outer_id, .. } = error;
        let outer_id = (outer_id != id && id != OTHER).then_some(outer_id);

        // A line of JSON has its trace in a string.
        let has_trace =
            !location.is_empty() && (text.trim_end().contains('\n') || text.contains("\\n"));

        let group = self.0.entry(id.clone()).or_default();
        group.latest =
            ErrorExample { service: service.into(), id, message, location, has_trace, outer_id };
        group.count += weight;
        group.last_ms = now_ms;
    }

    /// Forgets the errors that have stopped, and returns the others.
    pub fn recent(&mut self, now_ms: u64) -> Vec<ErrorCount> {
        self.0.retain(|_, group| now_ms.saturating_sub(group.last_ms) <= COUNT_RETENTION_MS);
        self.0.values().cloned().collect()
    }
}
