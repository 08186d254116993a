//! Decides when the cluster tells an outside monitor that it is alive.

use crate::{Failure, Ledger};

/// The delay after a failed request.
const RETRY_MS: u64 = 10_000;

/// The requests to one monitor. Periods count from the Unix epoch, and the ledger has the last one
/// with a request, so a new sender neither repeats nor skips one.
pub struct Heartbeat {
    ledger: Ledger,
    period_ms: u64,
    failed_ms: Option<u64>,
}

impl Heartbeat {
    pub fn new(ledger: Ledger, period_s: u64) -> Heartbeat {
        Heartbeat { ledger, period_ms: period_s.max(1).saturating_mul(1_000), failed_ms: None }
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        now_ms / self.period_ms != self.ledger.beat_ms / self.period_ms
            && self.failed_ms.is_none_or(|failed_ms| now_ms.abs_diff(failed_ms) >= RETRY_MS)
    }

    /// Records the result of the request that began at `now_ms`.
    pub fn record(&mut self, result: &Result<(), Failure>, now_ms: u64) {
        self.ledger.record(result);
        self.failed_ms = result.is_err().then_some(now_ms);
        if result.is_ok() {
            self.ledger.beat_ms = now_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_has_one_request_whoever_sends() {
        let mut heartbeat = Heartbeat::new(Ledger::default(), 60);
        let mut attempts = Vec::new();
        let refused = Failure { reason: "no".into(), is_rejected: true, retry_after_ms: None };
        for second in 630..800 {
            if second == 670 {
                heartbeat = Heartbeat::new(heartbeat.ledger().clone(), 60);
            }
            if heartbeat.is_due(second * 1_000) {
                attempts.push(second);
                let result = if second == 720 { Err(refused.clone()) } else { Ok(()) };
                heartbeat.record(&result, second * 1_000);
            }
        }
        assert_eq!(attempts, [630, 660, 720, 730, 780]);
        assert!(heartbeat.is_due(5_000 * 60), "a clock that went back stops nothing");
    }
}
