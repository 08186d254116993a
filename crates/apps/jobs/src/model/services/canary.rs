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
pub(crate) struct CanaryComparison {
    new: RequestCounts,
    old: RequestCounts,
    old_version: u64,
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
        let CanaryComparison { new, old, old_version } = self;
        write!(
            f,
            "{} of {} requests to the new version failed, compared with {} of {} for version {old_version}",
            new.failed, new.requests, old.failed, old.requests
        )
    }
}

impl JobSnapshot {
    /// Sums the counts of all balancers for a service's rollout, if one is in progress.
    pub(crate) fn compare_canary(&self, job: &JobRecord) -> Option<CanaryComparison> {
        let old_version = job.rollout.previous.as_ref().filter(|_| job.rollout.in_progress)?.number;
        let stats_for = |version: u64| {
            let responses =
                self.loads.values().filter_map(|load| load.record.responses.get(&job.job.name));
            responses
                .filter_map(|responses| responses.get(&version))
                .fold(RequestCounts::default(), |sum, counts| sum.plus(*counts))
        };
        Some(CanaryComparison {
            new: stats_for(job.rollout.version),
            old: stats_for(old_version),
            old_version,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::state::keys;
    use crate::model::state::records::encode;
    use crate::model::tests::rollout::{World, job};
    use crate::{BalancerLoad, JobEvent, RolloutFailure};
    use std::collections::BTreeMap;
    use synod_base::Rng;

    /// Rolls out an update to two instances while two load balancers send each one requests at a
    /// fixed interval, with the given failure percentages for the old and new versions. Returns the
    /// reason for the rollback, if any.
    fn update(
        seed: u64,
        request_interval: u64,
        failure_percent: [u64; 2],
    ) -> Option<RolloutFailure> {
        let (mut world, rng) = (World::new(), &mut Rng::new(seed));
        world.deploy(&job("v1", 2), false);
        world.settle();
        world.deploy(&job("v2", 2), false);
        let mut counted = [BTreeMap::<u64, RequestCounts>::new(), BTreeMap::new()];
        for moment in 0..1_000 {
            assert!(world.step() >= 2, "an instance is missing");
            let view = world.keys.snapshot();
            if !view.jobs["web"].record.rollout.in_progress {
                break;
            }
            let serves = |task: u32| view.task("web", task).is_some_and(|t| t.healthy_ms.is_some());
            let serving = view.grants.iter().filter(|((.., task), _)| serves(*task));
            let versions: Vec<u64> = serving.map(|(_, grant)| grant.record.version).collect();
            if moment % request_interval != 0 || !versions.contains(&1) || !versions.contains(&2) {
                continue;
            }
            for (balancer, counted) in counted.iter_mut().enumerate() {
                for version in &versions {
                    let failed = u64::from(rng.below(100) < failure_percent[*version as usize - 1]);
                    let sum = counted.entry(*version).or_default();
                    *sum = sum.plus(RequestCounts { requests: 1, failed });
                }
                let answers = [("web".to_owned(), counted.clone())].into();
                let load = BalancerLoad { responses: answers, ..BalancerLoad::default() };
                world.keys.put(keys::load(&balancer.to_string()), encode(&load), 7);
            }
        }
        world.settle();
        let failed = world.record().rollout.failed;
        assert_eq!(world.commands(), [if failed.is_some() { "v1" } else { "v2" }; 2]);
        let returned =
            world.events.iter().any(|event| matches!(event, JobEvent::RollingBack { .. }));
        assert_eq!(returned, failed.is_some());
        failed
    }

    #[test]
    fn version_with_a_higher_error_rate_is_rolled_back() {
        for percent in [[0, 100], [0, 40], [30, 100]] {
            let failed = update(1, 1, percent).expect("the rollout is abandoned");
            assert!(failed.version == 2 && failed.reason.contains("for version 1"), "{failed:?}");
        }
    }

    #[test]
    fn rollout_waits_for_enough_requests_under_low_traffic() {
        assert!(update(1, 20, [0, 100]).is_some());
    }

    #[test]
    fn errors_shared_by_both_versions_cause_no_rollback() {
        for (seed, percent) in [[0, 0], [100, 100], [50, 10]].into_iter().enumerate() {
            assert_eq!(update(seed as u64, 1, percent), None, "{percent:?}");
        }
        for seed in 0..10 {
            assert_eq!(update(seed, 1, [20, 20]), None, "seed {seed}");
        }
    }

    #[cfg(feature = "planted")]
    #[test]
    fn planted_bugs_are_found() {
        let bugs: [(&str, fn()); 2] = [
            (
                "canary: random noise counts as a regression",
                errors_shared_by_both_versions_cause_no_rollback,
            ),
            (
                "canary: the verdict does not wait for enough requests",
                rollout_waits_for_enough_requests_under_low_traffic,
            ),
        ];
        bugs.into_iter().for_each(crate::model::tests::fake_keyspace::assert_bug_found);
    }
}
