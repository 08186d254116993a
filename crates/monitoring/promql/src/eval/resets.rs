//! Counter reset detection for histograms. When a query needs only counts and sums, Prometheus
//! skips the buckets and detects resets while reading. It can then warn about conflicting resets
//! that no stored hint shows.

use super::Evaluator;
use crate::ast::{Aggregation, BinaryOp, Expr, Node};
use crate::native::{HistogramSample, ResetHint};
use std::sync::Arc;

/// The histogram data that an expression needs.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum HistogramNeeds {
    #[default]
    Unknown,
    /// Only counts and sums.
    Counts,
    /// Buckets. No subexpression overrides this.
    Buckets,
}

impl HistogramNeeds {
    /// Returns the requirement for `node`'s subexpressions.
    fn for_children(self, node: &Node) -> HistogramNeeds {
        use BinaryOp::{Eq, Ne, TrimLower, TrimUpper};
        match &node.expr {
            _ if self == HistogramNeeds::Buckets => self,
            Expr::Call { function, .. } => match function.name {
                "histogram_avg" | "histogram_count" | "histogram_sum" | "absent" | "timestamp" => {
                    HistogramNeeds::Counts
                }
                "changes"
                | "histogram_fraction"
                | "histogram_quantile"
                | "histogram_quantiles"
                | "histogram_stddev"
                | "histogram_stdvar" => HistogramNeeds::Buckets,
                _ => self,
            },
            Expr::Aggregate { op: Aggregation::CountValues, .. }
            | Expr::Binary { op: Eq | Ne | TrimLower | TrimUpper, .. } => HistogramNeeds::Buckets,
            _ => self,
        }
    }
}

impl Evaluator<'_> {
    /// Runs `evaluate` with the requirement for `node`'s subexpressions in effect.
    pub(super) fn with_needs<T>(&self, node: &Node, evaluate: impl FnOnce() -> T) -> T {
        let before = self.histogram_needs.replace(self.histogram_needs.get().for_children(node));
        let value = evaluate();
        self.histogram_needs.set(before);
        value
    }

    /// Evaluates the inside of a subquery, which needs the buckets to find resets.
    pub(super) fn with_buckets<T>(&self, evaluate: impl FnOnce() -> T) -> T {
        let before = self.histogram_needs.replace(HistogramNeeds::Buckets);
        let value = evaluate();
        self.histogram_needs.set(before);
        value
    }

    /// Fills in unknown reset hints after the first histogram, in the cases where Prometheus does.
    pub(super) fn find_resets(&self, samples: &mut [HistogramSample]) {
        if self.histogram_needs.get() != HistogramNeeds::Counts {
            return;
        }
        let mut before: Option<Arc<_>> = None;
        for next in samples.iter_mut().filter(|next| !next.value.is_stale()) {
            let current = next.value.clone();
            if let Some(before) = before.filter(|_| current.hint == ResetHint::Unknown) {
                let reset = current.is_reset_since(&before);
                let hint = if reset { ResetHint::Reset } else { ResetHint::NoReset };
                Arc::make_mut(&mut next.value).hint = hint;
            }
            before = Some(current);
        }
    }
}
