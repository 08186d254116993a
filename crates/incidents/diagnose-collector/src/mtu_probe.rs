//! Detects links that drop large packets. Heartbeats are too small to reveal this.

use crate::SIGNALS_PATH;
use crate::collector::SignalCollector;
use std::time::Duration;
use tokio::task::JoinSet;

/// Probe size, larger than a jumbo frame.
pub const MTU_PROBE_BYTES: usize = 10_000;
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Number of consecutive large probes that must fail, each followed by a small one that succeeds.
const FAILURES_MIN: usize = 3;

/// Periodically probes every other member for a large response.
pub(crate) async fn probe_links(collector: SignalCollector) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let mut probes = JoinSet::new();
        for node in collector.list().into_iter().filter(|node| !collector.is_local(node)) {
            let collector = collector.clone();
            probes.spawn(synod_task::boxed(async move {
                drops_large_packets(&collector, &node.url).await.then_some(node.id)
            }));
        }
        collector.sampler.set_large_lost(probes.join_all().await.into_iter().flatten().collect());
    }
}

async fn drops_large_packets(collector: &SignalCollector, url: &str) -> bool {
    let arrives = async |bytes: usize| {
        (collector.fetch)(format!("{url}{SIGNALS_PATH}?bytes={bytes}")).await.is_some()
    };
    for _ in 0..FAILURES_MIN {
        if arrives(MTU_PROBE_BYTES).await || !arrives(1).await {
            return false;
        }
    }
    true
}
