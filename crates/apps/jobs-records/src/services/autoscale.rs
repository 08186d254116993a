//! A service's scaling policy, and the load that balancers report.

use crate::spec::job::TASKS_MAX;
use crate::{CustomMetric, JobRecord, JobSnapshot, Latency, RequestCounts, Stored};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_base::is_planted;

/// Relative differences up to this are ignored.
const TOLERANCE: f64 = 0.1;
/// The default target of in-flight requests per instance.
pub const DEFAULT_TARGET_REQUESTS: u32 = 20;

/// A service's autoscaling policy.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct ScalingPolicy {
    /// The minimum instance count.
    pub min: u32,
    /// The maximum instance count.
    pub max: u32,
    /// The target of in-flight requests per instance.
    pub requests: u32,
    /// The target for the 95th percentile of the time to first byte, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency_ms: Option<u32>,
    /// An additional custom metric. The highest recommendation wins.
    #[serde(rename = "measure", default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<CustomMetric>,
}

impl ScalingPolicy {
    /// Validates the policy. Errors are user-facing messages.
    pub fn validate(&self) -> Result<(), String> {
        let ScalingPolicy { min, max, requests, latency_ms, metric } = self;
        if *min == 0 || min > max || *max > TASKS_MAX {
            return Err(format!(
                "scaling from {min} to {max} instances: both must be 1 to {TASKS_MAX}, and the minimum must not exceed the maximum"
            ));
        }
        metric.as_ref().map_or(Ok(()), CustomMetric::validate)?;
        if *latency_ms == Some(0) {
            return Err("scaling: the latency target must be at least 1 ms".into());
        }
        match requests {
            0 => {
                Err("scaling: the target must be at least one in-flight request per instance"
                    .into())
            }
            _ => Ok(()),
        }
    }

    /// Clamps `count` to the allowed range.
    pub fn clamp_count(&self, count: u32) -> u32 {
        count.clamp(self.min, self.max)
    }

    /// Rounds a fractional recommendation up, or keeps `count` if it is within the tolerance.
    pub fn desired_count(&self, exact: f64, count: u32) -> u32 {
        let exceeds_tolerance = (exact - f64::from(count)).abs() > TOLERANCE * f64::from(count)
            || is_planted("autoscale: small differences cause scaling");
        // Cap the value before the cast.
        let desired =
            if exceeds_tolerance { exact.ceil().min(f64::from(TASKS_MAX)) as u32 } else { count };
        self.clamp_count(desired)
    }
}

/// Maximum failing instances reported to the diagnosis.
const FAILING_MAX: usize = 5;

/// A balancer's load report. Expires with the balancer's session.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
pub struct BalancerLoad {
    /// In-flight requests per service, averaged over the last 30 s.
    #[serde(rename = "open")]
    pub in_flight: BTreeMap<String, f64>,
    /// Latency per service over the last 15 s, if there were enough samples.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub latency: BTreeMap<String, Latency>,
    /// Request counts of the last 30 s by service and version, while several versions served.
    #[serde(rename = "answers", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub responses: BTreeMap<String, BTreeMap<u64, RequestCounts>>,
    /// Instances that answered most requests of the last 30 s with a 5xx status, by service and
    /// instance name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failing: BTreeMap<String, BTreeMap<String, RequestCounts>>,
}

impl JobSnapshot {
    /// Sums a service's in-flight requests over all balancers. Returns `None` if no balancer
    /// reports.
    pub fn in_flight(&self, service: &str) -> Option<f64> {
        let reports = self.loads.values().map(|load| load.record.in_flight.get(service).copied());
        // Ignore invalid values.
        let reports = reports.flatten().filter(|open| open.is_finite() && *open > 0.0);
        let has_reports =
            !self.loads.is_empty() || is_planted("autoscale: silence counts as no load");
        has_reports.then_some(reports.fold(0.0, |sum, open| sum + open))
    }

    /// Returns the first few entries of [`BalancerLoad::failing`], summed over all balancers.
    pub fn failing_instances(&self) -> Vec<(String, String, RequestCounts)> {
        let mut sums: BTreeMap<(&String, &String), RequestCounts> = BTreeMap::new();
        for (service, instances) in self.loads.values().flat_map(|load| &load.record.failing) {
            for (instance, counts) in instances {
                let sum = sums.entry((service, instance)).or_default();
                *sum = sum.plus(*counts);
            }
        }
        let first = sums.into_iter().take(FAILING_MAX);
        first.map(|((service, instance), sum)| (service.clone(), instance.clone(), sum)).collect()
    }

    pub fn autoscaled_services(
        &self,
    ) -> impl Iterator<Item = (&String, &Stored<JobRecord>, ScalingPolicy)> {
        self.jobs
            .iter()
            .filter(|(_, stored)| !stored.record.stopped)
            .filter_map(|(name, stored)| Some((name, stored, stored.record.job.scaling.clone()?)))
    }
}
