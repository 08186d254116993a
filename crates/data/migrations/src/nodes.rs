//! Finds the members and workers that are not upgraded.

use std::time::{SystemTime, UNIX_EPOCH};
use synod_api_records::upgrade::Holdout;
use synod_base::Version;
use synod_jobs_records::state::keys::{NODES, OFFERS};
use synod_jobs_records::{NodeOffer, NodeRecord};
use synod_kv_coordination::prefix_range;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Result;

/// Returns the members, and the connected or reloading workers, that are not known to run this version.
pub async fn holdouts(handle: &MemberHandle) -> Result<Vec<Holdout>> {
    let mut nodes = handle.member_versions().await;

    let state = handle.published();
    let read = |prefix: &str| state.page(&prefix_range(prefix.as_bytes()), usize::MAX, usize::MAX);
    for pair in read(OFFERS)? {
        let name = String::from_utf8_lossy(&pair.key[OFFERS.len()..]).into_owned();
        let offer = synod_facts::if_readable::<NodeOffer>(&pair.value);
        nodes.push((name, offer.map(|offer| offer.version())));
    }

    // A worker has no offer while it reloads, and may return with the same program.
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64);
    for pair in read(NODES)? {
        let name = String::from_utf8_lossy(&pair.key[NODES.len()..]).into_owned();
        let record = synod_facts::if_readable::<NodeRecord>(&pair.value);
        let reloading = record.filter(|record| record.is_reloading(now_ms));
        nodes.extend(reloading.map(|record| (name, Some(record.version()))));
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
