//! The counts that a relay reports.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The statements of one shape from a container to a database. Later releases must be able to read
/// it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct StatementCalls {
    /// The job that was called.
    pub service: String,
    /// The shape, which has no values.
    pub statement: String,
    pub calls: u64,
    /// The sum of the latencies.
    pub sum_us: u64,
    /// The failed calls by error code.
    pub errors: BTreeMap<String, u64>,
}
