//! The spec of a custom autoscaling metric.

use serde::{Deserialize, Serialize};

/// Maximum query length, bytes.
const QUERY_MAX: usize = 2_000;

/// A custom autoscaling metric.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct CustomMetric {
    /// A PromQL query that returns one number.
    pub query: String,
    /// The target value per instance.
    pub target: f64,
}

impl CustomMetric {
    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.query.trim().is_empty() || self.query.len() > QUERY_MAX {
            return Err(format!("scaling: the query must have 1 to {QUERY_MAX} characters"));
        }
        match self.target.is_finite() && self.target > 0.0 {
            true => Ok(()),
            false => Err("scaling: the target of a query must be more than 0".into()),
        }
    }
}
