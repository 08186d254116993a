//! Counter reset detection for histograms. When a query needs only counts and sums, Prometheus
//! skips the buckets and detects resets while reading. It can then warn about conflicting resets
//! that no stored hint shows.

use super::Eval;
use crate::ast::{Aggregation, BinaryOp, Expr, Node};
use crate::native::{HistogramSample, ResetHint};
use std::sync::Arc;

/// The histogram data that an expression needs.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Wanted {
    #[default]
    Unknown,
    /// Only counts and sums.
    Counts,
    /// Buckets. No subexpression overrides this.
    Buckets,
}

impl Wanted {
    /// Returns the requirement for `node`'s subexpressions.
    fn below(self, node: &Node) -> Wanted {
        use BinaryOp::{Eq, Ne, TrimLower, TrimUpper};
        match &node.expr {
            _ if self == Wanted::Buckets => self,
            Expr::Call { function, .. } => match function.name {
                "histogram_avg" | "histogram_count" | "histogram_sum" | "absent" | "timestamp" => {
                    Wanted::Counts
                }
                "changes"
                | "histogram_fraction"
                | "histogram_quantile"
                | "histogram_quantiles"
                | "histogram_stddev"
                | "histogram_stdvar" => Wanted::Buckets,
                _ => self,
            },
            Expr::Aggregate { op: Aggregation::CountValues, .. }
            | Expr::Binary { op: Eq | Ne | TrimLower | TrimUpper, .. } => Wanted::Buckets,
            _ => self,
        }
    }
}

impl Eval<'_> {
    /// Runs `evaluate` with the requirement for `node`'s subexpressions in effect.
    pub(super) fn within<T>(&self, node: &Node, evaluate: impl FnOnce() -> T) -> T {
        let before = self.wanted.replace(self.wanted.get().below(node));
        let value = evaluate();
        self.wanted.set(before);
        value
    }

    /// Evaluates the inside of a subquery, which needs the buckets to find resets.
    pub(super) fn with_buckets<T>(&self, evaluate: impl FnOnce() -> T) -> T {
        let before = self.wanted.replace(Wanted::Buckets);
        let value = evaluate();
        self.wanted.set(before);
        value
    }

    /// Fills in unknown reset hints after the first histogram, in the cases where Prometheus does.
    pub(super) fn find_resets(&self, all: &mut [HistogramSample]) {
        if self.wanted.get() != Wanted::Counts {
            return;
        }
        let mut before: Option<Arc<_>> = None;
        for next in all.iter_mut().filter(|next| !next.value.is_stale()) {
            let own = next.value.clone();
            if let Some(before) = before.filter(|_| own.hint == ResetHint::Unknown) {
                let reset = own.is_reset_since(&before);
                let hint = if reset { ResetHint::Reset } else { ResetHint::NoReset };
                Arc::make_mut(&mut next.value).hint = hint;
            }
            before = Some(own);
        }
    }
}
