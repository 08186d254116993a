//! The proxy's counters.

use http::StatusCode;
use synod_metrics::{Counter, Gauge};

/// Response counts by status class, named as in HAProxy.
#[derive(Default)]
pub(crate) struct StatusCounters([Counter; 6]);

pub(crate) const CLASSES: [&str; 6] = ["1xx", "2xx", "3xx", "4xx", "5xx", "other"];

impl StatusCounters {
    pub fn add(&self, status: StatusCode) {
        let class = usize::from(status.as_u16() / 100).wrapping_sub(1);
        self.0[class.min(CLASSES.len() - 1)].inc();
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CLASSES.into_iter().zip(self.0.iter().map(Counter::get))
    }
}

/// Frontend (client-side) counters.
#[derive(Default)]
pub(crate) struct FrontendCounters {
    pub connections: Counter,
    pub open: Gauge,
    pub requests: Counter,
    /// Invalid or ambiguous requests.
    pub malformed: Counter,
    pub responses: StatusCounters,
    pub bytes_in: Counter,
    pub bytes_out: Counter,
    /// DNS queries answered.
    pub dns_queries: Counter,
}

/// Per-service counters.
#[derive(Default)]
pub(crate) struct ServiceCounters {
    pub requests: Counter,
    pub responses: StatusCounters,
    pub waiting: Gauge,
    /// Retries on the same instance; `redispatches` counts those on another.
    pub retries: Counter,
    pub redispatches: Counter,
    pub ejections: Counter,
}

/// Per-instance counters.
#[derive(Default)]
pub(crate) struct ServerCounters {
    pub connections: Counter,
    pub requests: Counter,
    pub responses: StatusCounters,
    pub connection_errors: Counter,
    pub response_errors: Counter,
    /// Totals already reported by [`ServerCounters::take_deltas`].
    reported: [Counter; 3],
}

impl ServerCounters {
    /// Returns the requests, failures and 5xx responses since the last call. Failures include the
    /// 5xx responses.
    pub fn take_deltas(&self) -> [u64; 3] {
        let class_5xx = self.responses.iter().filter(|(class, _)| *class == "5xx");
        let server_errors = class_5xx.map(|(_, count)| count).sum::<u64>();
        let failed = server_errors + self.connection_errors.get() + self.response_errors.get();
        let take_delta = |totals: u64, reported: &Counter| {
            let new = totals.saturating_sub(reported.get());
            reported.add(new);
            new
        };
        let totals = [self.requests.get(), failed, server_errors];
        std::array::from_fn(|i| take_delta(totals[i], &self.reported[i]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_status_has_a_class() {
        let responses = StatusCounters::default();
        for status in [100, 204, 302, 404, 503, 599, 600, 999] {
            responses.add(StatusCode::from_u16(status).unwrap());
        }
        let counts: Vec<_> = responses.iter().map(|(_, count)| count).collect();
        assert_eq!(counts, [1, 1, 1, 1, 2, 2]);
    }
}
