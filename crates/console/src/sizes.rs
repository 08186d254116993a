//! Detects links that drop large packets. Heartbeats are too small to reveal this.

use crate::SIGNALS;
use crate::members::Members;
use std::time::Duration;
use tokio::task::JoinSet;

/// Probe size, larger than a jumbo frame.
pub(crate) const LARGE_BYTES: usize = 10_000;
const TRY_EVERY: Duration = Duration::from_secs(3);
/// Number of consecutive large probes that must fail, each followed by a small one that succeeds.
const LOST_TIMES: usize = 3;

/// Periodically probes every other member for a large response.
pub(crate) async fn try_links(members: Members) {
    loop {
        tokio::time::sleep(TRY_EVERY).await;
        let mut tries = JoinSet::new();
        for node in members.list().into_iter().filter(|node| !members.is_own(node)) {
            let members = members.clone();
            tries.spawn(async move { loses_large(&members, &node.url).await.then_some(node.id) });
        }
        members.watched.lose_large(tries.join_all().await.into_iter().flatten().collect());
    }
}

async fn loses_large(members: &Members, url: &str) -> bool {
    let comes =
        async |bytes: usize| (members.ask)(format!("{url}{SIGNALS}?bytes={bytes}")).await.is_some();
    for _ in 0..LOST_TIMES {
        if comes(LARGE_BYTES).await || !comes(1).await {
            return false;
        }
    }
    true
}
