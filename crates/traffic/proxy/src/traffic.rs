//! Recent traffic statistics of a service, used for autoscaling and rollouts.

use std::collections::BTreeMap;

/// Significant bits kept of a latency, for a precision of 6%.
const SIGNIFICANT_BITS: u32 = 5;

/// A service's traffic since the last poll.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Requests currently in flight.
    pub open: u32,
    /// Response counts by rounded latency in microseconds.
    pub latencies: BTreeMap<u64, u64>,
    /// Requests and failures per version, if several numbered versions are serving.
    pub versions: BTreeMap<u64, (u64, u64)>,
    /// Requests and 5xx responses per instance that had traffic.
    pub instances: BTreeMap<String, (u64, u64)>,
}

/// Rounds a latency down to limit the number of buckets.
pub(crate) fn round_latency(us: u64) -> u64 {
    let shift = (u64::BITS - us.leading_zeros()).saturating_sub(SIGNIFICANT_BITS);
    us >> shift << shift
}

#[cfg(test)]
mod tests {
    use super::round_latency;

    #[test]
    fn latency_rounding_error_is_bounded() {
        for us in [0, 1, 31, 33, 199_999, 60_000_000, u64::MAX] {
            assert!(round_latency(us) <= us && us - round_latency(us) <= us / 16, "{us}");
        }
        assert_eq!(round_latency(200_000), round_latency(201_000));
    }
}
