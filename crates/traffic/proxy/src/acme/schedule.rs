//! Decides when a certificate is ordered, and what the CA's advice does to its record.

use synod_diagnose::CertificateRecord;

const LETS_ENCRYPT_STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";
const HOUR_S: i64 = 3_600;
/// The bounds on the time between two requests for renewal information (RFC 9773, section 4.3.2).
const POLL_S_MIN: i64 = 60;
pub(super) const POLL_S_MAX: i64 = 24 * HOUR_S;
/// The time until a request for renewal information is repeated, if it has failed.
pub(super) const POLL_RETRY_S: i64 = HOUR_S;
/// The minimum age of a certificate that is renewed on the CA's advice. A CA that always advised
/// renewal would otherwise cause a loop.
const AGE_S_MIN: i64 = HOUR_S;

/// A certificate authority, identified by its directory.
#[derive(Clone, Debug)]
pub(super) struct Authority {
    /// The directory's host and a hash of its URL, whose path may contain a customer's token.
    pub id: String,
    /// Whether it is a test service, which clients do not trust. certbot uses the same rule.
    pub is_staging: bool,
}

impl Authority {
    pub fn new(directory: &str) -> Authority {
        let url = directory.trim_end_matches('/');
        let uri = url.parse::<http::Uri>().unwrap_or_default();
        let host = uri.host().unwrap_or_default();
        let hash = synod_base::hash64(&[url.as_bytes()]);
        Authority { id: format!("{host}#{hash:016x}"), is_staging: url.contains("staging") }
    }

    /// Returns whether to order now. `is_agreed` says that all balancers use this authority. Without
    /// that condition, two balancers would replace each other's certificates for ever.
    pub fn should_order(&self, record: &CertificateRecord, is_agreed: bool, now: i64) -> bool {
        let is_foreign = !record.authority.is_empty() && record.authority != self.id;
        let replaces = is_agreed && is_foreign && !self.is_staging;
        record.due_at() <= now || (replaces && record.retry_at <= now)
    }

    /// Returns whether to ask for renewal information now.
    pub fn should_poll(&self, record: &CertificateRecord, now: i64) -> bool {
        record.authority == self.id && record.poll_at <= now && now < record.not_after
    }

    /// Returns the record as it should be once all balancers use this authority. `is_staging` says
    /// whether Let's Encrypt's test service has signed the certificate, if it is loaded.
    pub fn adopt(
        &self,
        record: &CertificateRecord,
        is_staging: Option<bool>,
        now: i64,
    ) -> CertificateRecord {
        let mut record = record.clone();
        if !record.failed_authority.is_empty() && record.failed_authority != self.id {
            record = CertificateRecord {
                failures: 0,
                error: String::new(),
                failed_authority: String::new(),
                throttled_until: None,
                retry_at: now,
                ..record
            };
        }
        // A record may lack its authority.
        if record.authority.is_empty() {
            record.authority = match is_staging {
                Some(is_staging) if is_staging == self.is_staging => self.id.clone(),
                Some(true) => Authority::new(LETS_ENCRYPT_STAGING).id,
                Some(false) | None => String::new(),
            };
        }
        record
    }
}

/// A CA's renewal information (RFC 9773). Times are in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct RenewalAdvice {
    pub start: i64,
    pub end: i64,
    /// The time until the CA wants to be asked again.
    pub poll_s: i64,
}

impl RenewalAdvice {
    /// Schedules the renewal within the window. `seed` picks the point, so that the time changes only
    /// with the window. The last tenth of the lifetime is kept for retries.
    pub fn apply(self, record: &CertificateRecord, seed: u64, now: i64) -> CertificateRecord {
        let offset = seed % self.end.abs_diff(self.start).max(1);
        let latest = record.not_after - (record.not_after - record.not_before) / 10;
        let chosen = self.start.saturating_add_unsigned(offset);
        CertificateRecord {
            renew_at: Some(chosen.max(record.issued_at + AGE_S_MIN).min(latest)),
            poll_at: now + self.poll_s.clamp(POLL_S_MIN, POLL_S_MAX),
            ..record.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LETS_ENCRYPT;

    const DAY_S: i64 = 24 * HOUR_S;

    fn issued_by(authority: &str) -> CertificateRecord {
        let authority = authority.to_owned();
        let not_after = 90 * DAY_S;
        CertificateRecord { generation: 1, not_after, authority, ..CertificateRecord::default() }
    }

    #[test]
    fn another_authority_replaces_a_certificate_only_by_agreement() {
        let [production, staging] = [LETS_ENCRYPT, LETS_ENCRYPT_STAGING].map(Authority::new);
        let record = issued_by(&staging.id);
        assert!(production.should_order(&record, true, 1));
        assert!(!production.should_order(&record, false, 1));
        assert!(!production.should_poll(&record, 1) && staging.should_poll(&record, 1));
        let failed = record.after_failure(&production.id, "refused".into(), 1);
        assert!(!production.should_order(&failed, true, 60));
        assert!(production.should_order(&failed, true, 61));
        let trusted = issued_by(&production.id);
        assert!(!staging.should_order(&trusted, true, 1));
        assert!(!Authority::new(&format!("{LETS_ENCRYPT}/")).should_order(&trusted, true, 1));
        assert!(!Authority::new("https://ca.example/token").id.contains("token"));
    }

    #[test]
    fn certificates_without_an_authority_stay_unless_they_are_for_testing() {
        let [production, staging] = [LETS_ENCRYPT, LETS_ENCRYPT_STAGING].map(Authority::new);
        for (authority, is_staging, adopted, is_ordered) in [
            (&production, Some(false), production.id.as_str(), false),
            (&production, Some(true), staging.id.as_str(), true),
            (&production, None, "", false),
            (&staging, Some(true), staging.id.as_str(), false),
            (&staging, Some(false), "", false),
        ] {
            let record = authority.adopt(&issued_by(""), is_staging, 1);
            assert_eq!(record, issued_by(adopted));
            assert_eq!(authority.should_order(&record, true, 1), is_ordered, "{record:?}");
        }
    }

    #[test]
    fn rate_limit_binds_only_its_own_authority() {
        let [one, other] = [LETS_ENCRYPT, "https://ca.example/dir"].map(Authority::new);
        let failed = CertificateRecord::default().after_failure(&one.id, "limit".into(), 5);
        let limited = failed.throttled(12_000, 5);
        assert_eq!(one.adopt(&limited, None, 6), limited);
        assert!(!other.should_order(&limited, false, 6));
        let adopted = other.adopt(&limited, None, 6);
        assert!(other.should_order(&adopted, true, 6) && adopted.problem(6).is_none());
    }

    #[test]
    fn renewal_follows_the_window_within_bounds() {
        let due = |start: i64, end: i64, seed| {
            let advice = RenewalAdvice { start: start * DAY_S, end: end * DAY_S, poll_s: 0 };
            let record = advice.apply(&issued_by("a"), seed, 7);
            assert_eq!(record.poll_at, 7 + POLL_S_MIN);
            record.due_at()
        };
        assert_eq!(due(10, 12, 5), 10 * DAY_S + 5);
        assert!((70 * DAY_S..72 * DAY_S).contains(&due(70, 72, u64::MAX)));
        assert_eq!(due(-2, -1, 5), AGE_S_MIN);
        assert_eq!(due(100, 101, 5), 81 * DAY_S);
    }
}
