//! The state of the certificates that the balancers obtain by ACME, and the warnings about it.

use crate::diagnosis::{Warning, reporting};
use crate::signals::Node;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The key prefix of [`CertificateRecord`]s; the host name follows.
pub const CERTIFICATES: &str = "synod/acme/host/";
/// The initial and maximum backoff after a failed order, s. It doubles with each failure.
const RETRY_S: i64 = 60;
const RETRY_S_MAX: i64 = 6 * 3_600;
/// Grace period after which a due order counts as overdue, s.
const OVERDUE_S: i64 = 300;
const DAY_S: i64 = 86_400;

/// A host that should have a certificate. Times are in Unix seconds. It holds no secret.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct CertificateRecord {
    /// The generation of the file with the certificate and its key, or 0 if there is none yet.
    pub generation: i64,
    /// The start of the certificate's validity.
    pub not_before: i64,
    /// The end of its validity.
    pub not_after: i64,
    /// The number of orders that have failed since the last success.
    pub failures: u32,
    /// Why the last order failed, or empty.
    pub error: String,
    /// The earliest time of the next order.
    pub retry_at: i64,
}

impl CertificateRecord {
    /// Returns when the next order is due: when two thirds of the certificate's lifetime have passed.
    pub fn due_at(&self) -> i64 {
        let lifetime = self.not_after.saturating_sub(self.not_before);
        self.not_after.saturating_sub(lifetime / 3).max(self.retry_at)
    }

    /// Returns the record after an order has failed. The delay doubles, since CAs limit failures.
    pub fn after_failure(&self, error: String, now: i64) -> CertificateRecord {
        let retry_at = now + (RETRY_S << self.failures.min(16)).min(RETRY_S_MAX);
        CertificateRecord {
            failures: self.failures.saturating_add(1),
            error,
            retry_at,
            ..self.clone()
        }
    }

    /// Describes the certificate's validity, such as `expires in 60 days`.
    pub fn validity(&self, now: i64) -> String {
        match self.not_after.saturating_sub(now) {
            _ if self.generation == 0 => "is not issued yet".into(),
            ..=0 => "has expired".into(),
            left if left < 2 * DAY_S => format!("expires in {} hours", left / 3_600),
            left => format!("expires in {} days", left / DAY_S),
        }
    }

    /// Returns why the certificate is not being obtained or renewed, or `None` if there is no
    /// problem.
    pub fn problem(&self, now: i64) -> Option<String> {
        if !self.error.is_empty() {
            Some(format!("the last ACME order failed: {}", self.error))
        } else {
            let is_overdue = now > self.due_at().saturating_add(OVERDUE_S);
            is_overdue
                .then(|| "no `synod proxy` with --https-listen is running to request it".into())
        }
    }

    /// Returns the sentence about this host for a node's signals, if it has a problem.
    pub fn report(&self, host: &str, now: i64) -> Option<String> {
        let problem = self.problem(now)?;
        Some(format!("The certificate for {host} {}, and {problem}", self.validity(now)))
    }
}

pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let reports: BTreeSet<&String> =
        reporting(nodes).flat_map(|(_, signals)| &signals.certificate_problems).collect();
    let remedy = "check that the host name points to port 80 of a `synod proxy --public-listen` with \
         `--https-listen`; `synod route set HOST SERVICE --certificate auto` then retries at \
         once";
    reports
        .into_iter()
        .map(|summary| Warning { summary: summary.clone(), remedy: remedy.into() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_after_two_thirds_and_backs_off() {
        let issued = CertificateRecord {
            generation: 1,
            not_after: 90 * DAY_S,
            ..CertificateRecord::default()
        };
        let due = issued.due_at();
        assert_eq!((due, issued.problem(due)), (60 * DAY_S, None));
        assert!(
            issued
                .report("a", due + DAY_S)
                .is_some_and(|text| text.contains("29 days, and no `synod proxy`"))
        );
        let fail = |record: CertificateRecord, _: u32| record.after_failure("refused".into(), due);
        let delay = |times: u32| (0..times).fold(issued.clone(), fail).due_at() - due;
        assert_eq!([1, 2, 3, 100].map(delay), [60, 120, 240, RETRY_S_MAX]);
    }
}
