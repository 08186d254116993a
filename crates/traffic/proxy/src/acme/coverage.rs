//! Spares a host its own certificate while the wildcard above it has one, because a CA limits the
//! certificates of a domain.

use synod_diagnose::CertificateRecord;

/// The longest wait for a wildcard's first order, s.
const WAIT_S: i64 = 200;

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Coverage {
    /// The host's record decides when it gets a certificate.
    Unchanged,
    /// The wildcard's first order is under way.
    Pending,
    Replace(CertificateRecord),
}

/// Decides for a host's record, given that of the wildcard above it.
pub(super) fn decide(
    record: &CertificateRecord,
    wildcard: Option<&CertificateRecord>,
    now: i64,
) -> Coverage {
    if record.generation != 0 {
        return Coverage::Unchanged;
    }

    // A user has the key of their own certificate, so it is not served for the hosts of others.
    let wildcard = wildcard.filter(|wildcard| !wildcard.is_own() && wildcard.team.is_none());
    let wanted = match wildcard {
        Some(issued) if issued.generation != 0 && now < issued.not_after => {
            CertificateRecord::covered(issued.not_after)
        }
        _ if record.is_covered() => CertificateRecord::default().without_backoff(now),
        Some(first) if first.failures == 0 && now < first.due_at().saturating_add(WAIT_S) => {
            return Coverage::Pending;
        }
        _ => return Coverage::Unchanged,
    };

    if wanted == *record { Coverage::Unchanged } else { Coverage::Replace(wanted) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_orders_only_while_no_automatic_wildcard_serves_it() {
        let now = 1_000;
        let new = CertificateRecord::default().without_backoff(now);
        let failed = new.after_failure("ca", "no".into(), now);
        let issued = |not_after| CertificateRecord { generation: 1, not_after, ..new.clone() };
        let covered = CertificateRecord::covered;

        for (record, wildcard, expected) in [
            (new.clone(), None, Coverage::Unchanged),
            (new.clone(), Some(new.clone()), Coverage::Pending),
            (new.clone(), Some(failed), Coverage::Unchanged),
            (new.clone(), Some(issued(5_000)), Coverage::Replace(covered(5_000))),
            (new.clone(), Some(CertificateRecord::own(1, 0, 5_000)), Coverage::Unchanged),
            (covered(5_000), Some(issued(5_000)), Coverage::Unchanged),
            (covered(5_000), Some(issued(9_000)), Coverage::Replace(covered(9_000))),
            (covered(now), Some(issued(now)), Coverage::Replace(new.clone())),
            (covered(5_000), None, Coverage::Replace(new.clone())),
            (issued(2_000), Some(issued(5_000)), Coverage::Unchanged),
        ] {
            assert_eq!(
                decide(&record, wildcard.as_ref(), now),
                expected,
                "{record:?} {wildcard:?}"
            );
        }
        assert_eq!(covered(5_000).due_at(), 5_000);
        assert_eq!(covered(5_000).problem(now), None);
    }
}
