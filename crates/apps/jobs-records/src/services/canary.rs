//! Canary analysis: compares the error rates that load balancers counted for a service's new and
//! old versions. A fault that affects both, such as a database outage, causes no rollback.

use crate::{JobRecord, JobSnapshot};
use serde::{Deserialize, Serialize};
use std::fmt;
use synod_base::is_planted;

/// Minimum number of failures for a verdict. A balancer ejects an instance after this many in a
/// row.
const FAILED_MIN: u64 = 5;
/// Minimum difference between the error rates.
const RATE_DIFFERENCE_MIN: f64 = 0.01;
/// Z-score thresholds. `Z_SIGNIFICANT` holds up under repeated testing; `Z_SUSPICIOUS` only makes
/// the rollout wait for more requests.
const Z_SIGNIFICANT: f64 = 4.0;
const Z_SUSPICIOUS: f64 = 2.0;

/// Request counts for the instances of one version.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RequestCounts {
    /// Total requests.
    pub requests: u64,
    /// Requests with a 5xx status or an incomplete response.
    pub failed: u64,
}

impl RequestCounts {
    /// Returns the sum of both counts.
    pub fn plus(self, other: RequestCounts) -> RequestCounts {
        let requests = self.requests.saturating_add(other.requests);
        RequestCounts { requests, failed: self.failed.saturating_add(other.failed) }
    }

    fn error_rate(self) -> f64 {
        (self.failed as f64 / self.requests.max(1) as f64).min(1.0)
    }
}

/// Request counts of a rollout's new and old versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CanaryComparison {
    new: RequestCounts,
    old: RequestCounts,
}

impl CanaryComparison {
    /// Returns by how many standard errors the new version's error rate is higher.
    fn z_score(&self) -> f64 {
        let difference = self.new.error_rate() - self.old.error_rate();
        if difference < RATE_DIFFERENCE_MIN || self.new.requests == 0 || self.old.requests == 0 {
            return 0.0;
        }
        if is_planted("canary: random noise counts as a regression") {
            return Z_SIGNIFICANT;
        }
        let pooled = self.new.plus(self.old).error_rate();
        let inverse_sizes = 1.0 / self.new.requests as f64 + 1.0 / self.old.requests as f64;
        difference / (pooled * (1.0 - pooled) * inverse_sizes).sqrt()
    }

    /// Returns whether the new version is significantly worse.
    pub fn is_worse(&self) -> bool {
        self.new.failed >= FAILED_MIN && self.z_score() >= Z_SIGNIFICANT
    }

    /// Returns whether the rollout should wait for more requests.
    pub fn is_suspicious(&self) -> bool {
        self.z_score() >= Z_SUSPICIOUS
            && !is_planted("canary: the verdict does not wait for enough requests")
    }
}

impl fmt::Display for CanaryComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CanaryComparison { new, old } = self;
        write!(
            f,
            "{} of {} requests to the new instances failed, compared with {} of {} for the old ones",
            new.failed, new.requests, old.failed, old.requests
        )
    }
}

impl JobSnapshot {
    /// Sums the counts of all balancers for a service's rollout, if one is in progress.
    pub fn compare_canary(&self, job: &JobRecord) -> Option<CanaryComparison> {
        let old_version = job.rollout.previous.as_ref().filter(|_| job.rollout.in_progress)?.number;
        let stats_for = |version: u64| {
            let responses =
                self.loads.values().filter_map(|load| load.record.responses.get(&job.job.name));
            responses
                .filter_map(|responses| responses.get(&version))
                .fold(RequestCounts::default(), |sum, counts| sum.plus(*counts))
        };
        Some(CanaryComparison { new: stats_for(job.rollout.version), old: stats_for(old_version) })
    }
}
