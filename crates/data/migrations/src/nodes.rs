//! Finds the members and workers that are not upgraded, and refuses workers that are too old.

use std::sync::atomic::{AtomicI64, Ordering};
use synod_api_records::upgrade::Holdout;
use synod_base::Version;
use synod_jobs_records::NodeOffer;
use synod_jobs_records::state::keys::OFFERS;
use synod_kv_coordination::prefix_range;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::put_guard::PutGuard;
use synod_kv_services::{Error, Keyspace, Result};
use synod_kv_state::PutRequest;

/// A worker that was down during an upgrade does not delay it, so it is refused when it returns.
pub const OFFER_GUARD: PutGuard = PutGuard { prefix: OFFERS, admit: admit_offer };

fn admit_offer(keyspace: &Keyspace, put: &PutRequest) -> Result<()> {
    let oldest = keyspace.handle().cluster_version().version;
    let offer = synod_facts::if_readable::<NodeOffer>(&put.value);
    if offer.is_none_or(|offer| offer.version() >= oldest) {
        return Ok(());
    }

    // The worker retries in silence, so this is the only report. One for each session is enough.
    static REPORTED_SESSION: AtomicI64 = AtomicI64::new(0);
    let node = String::from_utf8_lossy(&put.key[OFFERS.len()..]);
    if REPORTED_SESSION.swap(put.lease, Ordering::Relaxed) != put.lease {
        tracing::warn!(%node, "a worker is too old for the cluster, and gets no work: upgrade it");
    }

    Err(Error::Precondition(format!("the cluster has version {oldest}: upgrade {node}")))
}

/// Returns the members, and the connected workers, that are not known to run this version.
pub async fn holdouts(handle: &MemberHandle) -> Result<Vec<Holdout>> {
    let mut nodes = handle.member_versions().await;

    let offers = prefix_range(OFFERS.as_bytes());
    for pair in handle.published().page(&offers, usize::MAX, usize::MAX)? {
        let name = String::from_utf8_lossy(&pair.key[OFFERS.len()..]).into_owned();
        let offer = synod_facts::if_readable::<NodeOffer>(&pair.value);
        nodes.push((name, offer.map(|offer| offer.version())));
    }

    // A machine's member and its worker may have one name.
    nodes.retain(|(_, version)| version.is_none_or(|version| version < Version::CURRENT));
    nodes.sort();
    nodes.dedup_by(|later, earlier| later.0 == earlier.0);

    let holdout = |(node, version): (String, Option<Version>)| Holdout {
        node,
        version: version.map(|version| version.0),
    };
    Ok(nodes.into_iter().map(holdout).collect())
}
