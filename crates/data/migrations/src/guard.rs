//! Keeps what the previous version writes out of a cluster whose version has risen.

use bytes::Bytes;
use std::sync::atomic::{AtomicI64, Ordering};
use synod_base::Version;
use synod_jobs_records::state::keys::{self, LEADER_LOCK, OFFERS};
use synod_jobs_records::{NodeOffer, previous};
use synod_kv_coordination::{LockClaim, RELEASES};
use synod_kv_services::put_guard::PutGuard;
use synod_kv_services::{Error, Keyspace, Result};
use synod_kv_state::PutRequest;

pub const GUARD: PutGuard = PutGuard { prefixes: &[keys::ROOT, RELEASES], admit };

fn admit(keyspace: &Keyspace, put: &PutRequest) -> Result<Option<Bytes>> {
    let version = keyspace.handle().cluster_version().version;

    // A worker that was down during an upgrade does not delay it, so it is refused when it returns.
    check_offer(version, put)?;
    check_scheduler(version, put)?;

    if version < Version::TYPED_RECORDS {
        return Ok(None);
    }
    Ok(previous::to_current(&put.key, &put.value).map(Bytes::from))
}

fn check_offer(oldest: Version, put: &PutRequest) -> Result<()> {
    let Some(node) = put.key.strip_prefix(OFFERS.as_bytes()) else { return Ok(()) };
    let offer = synod_facts::if_readable::<NodeOffer>(&put.value);
    if offer.is_none_or(|offer| offer.version() >= oldest) {
        return Ok(());
    }

    // The worker retries in silence, so this is the only report. One for each session is enough.
    static REPORTED_SESSION: AtomicI64 = AtomicI64::new(0);
    let node = String::from_utf8_lossy(node);
    if REPORTED_SESSION.swap(put.lease, Ordering::Relaxed) != put.lease {
        tracing::warn!(%node, "a worker is too old for the cluster, and gets no work: upgrade it");
    }

    Err(Error::Precondition(format!("the cluster has version {oldest}: upgrade {node}")))
}

/// An old scheduler would drop the fields that it does not know. A candidate proclaims its version.
fn check_scheduler(oldest: Version, put: &PutRequest) -> Result<()> {
    let place = put.key.strip_prefix(LEADER_LOCK.as_bytes());

    // A candidate that resumes its place after an outage keeps the value with which it was admitted.
    if !place.is_some_and(|place| place.starts_with(b"/")) || put.ignore_value {
        return Ok(());
    }

    // A guard's entry is written together with that of its session.
    let is_guard = LockClaim::decode(&put.value).guards().is_some();
    let stated = std::str::from_utf8(&put.value).ok().and_then(|number| number.parse().ok());
    if is_guard || stated.map_or(Version::UNRECORDED, Version) >= oldest {
        return Ok(());
    }

    Err(Error::Precondition(format!(
        "the cluster has version {oldest}, so an older program cannot be its scheduler: upgrade it"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_coordination::Mode;

    #[test]
    fn previous_version_may_schedule_only_until_the_version_rises() {
        let may_enter = |lock: &str, value: Bytes, version| {
            let put = PutRequest { key: format!("{lock}/1f").into(), value, ..Default::default() };
            check_scheduler(version, &put).is_ok()
        };
        let claim = LockClaim::new(Mode::Exclusive, "w", 1);

        assert!(may_enter(LEADER_LOCK, claim.encode(), Version::UNRECORDED));
        assert!(!may_enter(LEADER_LOCK, claim.encode(), Version::CURRENT));
        assert!(may_enter(LEADER_LOCK, Version::CURRENT.to_string().into(), Version::CURRENT));
        assert!(may_enter(LEADER_LOCK, claim.guarding(7).encode(), Version::CURRENT));
        assert!(may_enter("another", claim.encode(), Version::CURRENT));
    }

    #[test]
    fn candidate_may_resume_its_place() {
        let key = format!("{LEADER_LOCK}/1f").into();
        let resumption = PutRequest { key, ignore_value: true, ..Default::default() };
        assert!(check_scheduler(Version::CURRENT, &resumption).is_ok());
    }
}
