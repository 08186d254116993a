//! The state of the certificates that the balancers obtain by ACME, and the warnings about it.

use crate::diagnosis::{Warning, reporting};
use crate::signals::{Node, Signals};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_formats::format_age;

/// The key prefix of [`CertificateRecord`]s; the host name follows.
pub const CERTIFICATES: &str = "synod/acme/host/";
/// The initial and maximum backoff after a failed order, s. It doubles with each failure.
const RETRY_S: i64 = 60;
const RETRY_S_MAX: i64 = 6 * 3_600;
/// Grace period after which a due order counts as overdue, s.
const OVERDUE_S: i64 = 300;
const DAY_S: i64 = 86_400;
/// The `retry_at` of a user's own certificate, which keeps the balancers of every release from ordering.
const NEVER: i64 = i64::MAX;
/// Such a certificate is reported for this long before it expires, or for the last third of its life.
const OWN_NOTICE_S: i64 = 21 * DAY_S;
/// The `authority` of a host that orders nothing, because the wildcard above it has a certificate.
const WILDCARD: &str = "wildcard";
const OWN_PROBLEM: &str = "it is your own, which Synod cannot renew";

/// The way to get a certificate that is not being obtained or renewed.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum CertificateRemedy {
    Wait,
    Replace,
    CheckDnsProvider,
    #[serde(other)]
    CheckHost,
}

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
    /// The end of the wait that the CA has asked for, if that is why the last order failed.
    pub throttled_until: Option<i64>,
    /// The ID of the CA at which the last order failed, or empty.
    pub failed_authority: String,
    /// The ID of the CA that has issued the certificate, or empty if unknown.
    pub authority: String,
    /// The time at which the certificate was obtained, or 0 if unknown. CAs backdate `not_before`.
    pub issued_at: i64,
    /// The time of renewal, if the CA has suggested one.
    pub renew_at: Option<i64>,
    /// The time of the next request for such a suggestion.
    pub poll_at: i64,
    /// The application that has brought the certificate for a granted host, and so knows its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
}

impl CertificateRecord {
    /// Returns the record of a certificate that a user has brought.
    pub fn own(generation: i64, not_before: i64, not_after: i64) -> CertificateRecord {
        let authority = "own".into();
        CertificateRecord {
            generation,
            not_before,
            not_after,
            authority,
            retry_at: NEVER,
            ..CertificateRecord::default()
        }
    }

    pub fn is_own(&self) -> bool {
        self.retry_at == NEVER
    }

    /// Returns the record of a host that is served with the wildcard's certificate. Balancers of every
    /// release leave it alone `until` that certificate expires.
    pub fn covered(until: i64) -> CertificateRecord {
        let authority = WILDCARD.into();
        CertificateRecord { authority, retry_at: until, ..CertificateRecord::default() }
    }

    pub fn is_covered(&self) -> bool {
        self.generation == 0 && self.failures == 0 && self.authority == WILDCARD
    }

    /// Returns the record that has the balancers replace a user's certificate, and serve it until then.
    pub fn automatic(self, now: i64) -> CertificateRecord {
        CertificateRecord { retry_at: now, renew_at: Some(now), ..self }
    }

    /// Returns when the next order is due: when the CA suggests, or else after two thirds of the
    /// certificate's lifetime.
    pub fn due_at(&self) -> i64 {
        let lifetime = self.not_after.saturating_sub(self.not_before);
        self.renew_at.unwrap_or(self.not_after.saturating_sub(lifetime / 3)).max(self.retry_at)
    }

    /// Returns the record after an order has failed. The delay doubles, since CAs limit failures.
    pub fn after_failure(&self, authority: &str, error: String, now: i64) -> CertificateRecord {
        let retry_at = now + (RETRY_S << self.failures.min(16)).min(RETRY_S_MAX);
        CertificateRecord {
            failures: self.failures.saturating_add(1),
            error,
            retry_at,
            throttled_until: None,
            failed_authority: authority.to_owned(),
            ..self.clone()
        }
    }

    /// Adds the CA's request to wait to the record of a failure.
    pub fn throttled(self, delay_s: i64, now: i64) -> CertificateRecord {
        let until = now.saturating_add(delay_s);
        CertificateRecord {
            retry_at: self.retry_at.max(until),
            throttled_until: Some(until),
            ..self
        }
    }

    /// Skips the backoff, but not a wait that the CA has asked for.
    pub fn without_backoff(self, now: i64) -> CertificateRecord {
        CertificateRecord { retry_at: self.throttled_until.unwrap_or(now).max(now), ..self }
    }

    /// Returns the record that asks for a certificate, unless the `stored` one does. If the last order
    /// has failed, it is repeated at once.
    pub fn requested(stored: Option<CertificateRecord>, now: i64) -> Option<CertificateRecord> {
        match stored {
            Some(record) if record.failures == 0 => None,
            record => Some(record.unwrap_or_default().without_backoff(now)),
        }
    }

    /// Returns the record after the certificate's file has been deleted.
    pub fn without_certificate(self, now: i64) -> CertificateRecord {
        let CertificateRecord { failures, error, throttled_until, failed_authority, .. } = self;
        CertificateRecord {
            failures,
            error,
            throttled_until,
            failed_authority,
            ..CertificateRecord::default()
        }
        .without_backoff(now)
    }

    /// Describes the time until the next order, if the CA has asked to wait.
    pub fn describe_wait(&self, now: i64) -> Option<String> {
        self.throttled_until?;
        let minutes = (self.retry_at.saturating_sub(now).max(0) as u64).div_ceil(60);
        Some(match minutes {
            0 => "the next order is due".into(),
            1..60 => format!("the next order is in {minutes} min"),
            _ => format!("the next order is in {} h {} min", minutes / 60, minutes % 60),
        })
    }

    /// Describes the certificate's validity, such as `expires in 60 days`.
    pub fn validity(&self, now: i64) -> String {
        match self.not_after.saturating_sub(now) {
            _ if self.is_covered() && now < self.retry_at => "is that of its wildcard".into(),
            _ if self.generation == 0 => "is not issued yet".into(),
            ..=0 => "has expired".into(),
            left => format!("expires in {}", format_age((left as u64).saturating_mul(1_000))),
        }
    }

    /// Returns why the certificate is not being obtained or renewed, or `None` if there is no
    /// problem.
    pub fn problem(&self, now: i64) -> Option<String> {
        if self.is_own() {
            let notice = OWN_NOTICE_S.min(self.not_after.saturating_sub(self.not_before) / 3);
            return (self.not_after.saturating_sub(now) <= notice).then(|| OWN_PROBLEM.into());
        }
        if !self.error.is_empty() {
            let wait = self.describe_wait(now).map(|wait| format!("; {wait}")).unwrap_or_default();
            Some(format!("the last ACME order failed: {}{wait}", self.error))
        } else {
            let is_overdue = now > self.due_at().saturating_add(OVERDUE_S);
            is_overdue
                .then(|| "no `synod proxy` with --https-listen is running to request it".into())
        }
    }

    /// Returns the remedy for this host's [problem](Self::problem).
    pub fn remedy(&self, host: &str) -> CertificateRemedy {
        match self.throttled_until {
            Some(_) => CertificateRemedy::Wait,
            None if self.is_own() => CertificateRemedy::Replace,
            None if host.starts_with("*.") => CertificateRemedy::CheckDnsProvider,
            None => CertificateRemedy::CheckHost,
        }
    }

    /// Returns the sentence about this host for a node's signals, if it has a problem.
    pub fn report(&self, host: &str, now: i64) -> Option<String> {
        let problem = self.problem(now)?;
        Some(format!("The certificate for {host} {}, and {problem}", self.validity(now)))
    }
}

fn problems(signals: &Signals) -> impl Iterator<Item = (&String, CertificateRemedy)> {
    let remedies = signals.certificate_remedies.iter().copied();
    let remedies = remedies.chain(std::iter::repeat(CertificateRemedy::CheckHost));
    signals.certificate_problems.iter().zip(remedies)
}

pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let reports = BTreeMap::from_iter(reporting(nodes).flat_map(|(_, signals)| problems(signals)));
    let wait = "wait: the certificate authority has asked for a pause, and the balancers order again when \
         it ends. To stay within its rate limits, experiment with its staging directory";
    let check = "point the host name's DNS records only at machines that are up and serve ports 80 and \
         443, as those of `synod init` do. A deployment of your Compose file, or `synod route set \
         HOST SERVICE --certificate auto`, then retries at once";
    let wildcard =
        "a wildcard is validated through its zone's DNS provider: see `synod dns status`";
    let replace = "get a new one from its issuer, and deploy your Compose file with it, or set the route \
         again with --certificate-file and --certificate-key";
    reports
        .into_iter()
        .map(|(summary, remedy)| {
            let remedy = match remedy {
                CertificateRemedy::Wait => wait,
                CertificateRemedy::Replace => replace,
                CertificateRemedy::CheckDnsProvider => wildcard,
                CertificateRemedy::CheckHost => check,
            };
            Warning { summary: summary.clone(), remedy: remedy.into(), services: Vec::new() }
        })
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
        let fail =
            |record: CertificateRecord, _: u32| record.after_failure("ca", "refused".into(), due);
        let delay = |times: u32| (0..times).fold(issued.clone(), fail).due_at() - due;
        assert_eq!([1, 2, 3, 100].map(delay), [60, 120, 240, RETRY_S_MAX]);
    }

    #[test]
    fn own_certificate_is_never_ordered_and_its_expiry_is_reported() {
        let own = CertificateRecord::own(1, 0, 90 * DAY_S);
        assert_eq!([68, 69, 91].map(|day| own.problem(day * DAY_S).is_some()), [false, true, true]);
        assert_eq!(CertificateRecord::requested(Some(own.clone()), 5), None);
        assert_eq!((own.due_at(), own.automatic(5).due_at()), (NEVER, 5));
    }

    #[test]
    fn wait_that_the_ca_asks_for_cannot_be_skipped() {
        let failed = CertificateRecord::default().after_failure("ca", "limit".into(), 0);
        assert_eq!(failed.clone().without_backoff(5).due_at(), 5);
        assert_eq!(failed.clone().throttled(1, 0).due_at(), RETRY_S);
        let limited = failed.throttled(12_000, 0);
        assert!(limited.problem(0).unwrap().ends_with("limit; the next order is in 3 h 20 min"));
        assert_eq!(limited.clone().without_backoff(5).due_at(), 12_000);
        assert_eq!(limited.clone().without_certificate(5).due_at(), 12_000);
        assert_eq!(limited.after_failure("ca", "refused".into(), 12_000).describe_wait(0), None);
    }

    #[test]
    fn words_do_not_choose_the_remedy() {
        let failed = CertificateRecord::default().after_failure("ca", OWN_PROBLEM.into(), 0);
        let signals = Signals {
            certificate_problems: Vec::from_iter(failed.report("*.a", 0)),
            certificate_remedies: vec![failed.remedy("*.a")],
            ..Signals::default()
        };
        assert_eq!(problems(&signals).next().unwrap().1, CertificateRemedy::CheckDnsProvider);
    }
}
