//! Sends a balancer's access log to the log archive.

use crate::AccessLog;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time between a service's segments, each of which is an object, and that for a busy service.
const INTERVAL: Duration = Duration::from_secs(10);
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for all segments of a balancer that exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a segment was not stored.
pub struct Failure {
    /// The text for the log.
    pub reason: String,
    /// Whether the balancer lacks the right, so that other segments would fail too.
    pub is_denied: bool,
}

/// The store of the access log's segments.
pub trait Archive {
    /// The pause after a denial.
    const DENIED_PAUSE: Duration;

    /// Stores a segment. With an empty name and no records, it only checks that the archive works.
    fn store(&mut self, service: &str, records: &[u8])
    -> impl Future<Output = Result<(), Failure>>;
}

async fn send(
    archive: &mut impl Archive,
    log: &AccessLog,
    only_urgent: bool,
) -> Result<(), Failure> {
    let mut result = Ok(());
    for service in log.services(only_urgent) {
        let records = log.records(&service);
        match archive.store(&service, &records).await {
            Ok(()) => log.acknowledge(&service, records.len()),
            Err(failure) if failure.is_denied => return Err(failure),
            Err(failure) => result = Err(failure),
        }
    }
    result
}

/// Sends new lines for as long as the future is polled.
pub async fn ship<A: Archive>(mut archive: A, log: &AccessLog) {
    let mut due = Instant::now() + INTERVAL;
    let mut is_failing = false;
    loop {
        let _ = timeout(URGENT_INTERVAL, log.crowded.notified()).await;
        let only_urgent = Instant::now() < due;
        if !only_urgent {
            due = Instant::now() + INTERVAL;
        }
        let round = async {
            if is_failing {
                // Ask first, so that a cluster without an archive does not get the same lines for ever.
                archive.store("", &[]).await?;
            }
            send(&mut archive, log, only_urgent).await
        };
        let sent = round.await;
        let was_failing = std::mem::replace(&mut is_failing, sent.is_err());
        if let Err(Failure { reason, is_denied }) = sent {
            if !was_failing {
                tracing::warn!(target: "synod::proxy", error = reason, "cannot archive the access log; retrying");
            }
            sleep(if is_denied { A::DENIED_PAUSE } else { INTERVAL }).await;
        }
    }
}

/// Sends the last lines of a balancer that has stopped serving.
pub async fn flush(mut archive: impl Archive, log: &AccessLog) {
    // The count of dropped lines follows the lines that were kept.
    let all = async {
        send(&mut archive, log, false).await?;
        send(&mut archive, log, false).await
    };
    if !matches!(timeout(EXIT_TIMEOUT, all).await, Ok(Ok(()))) {
        tracing::warn!(target: "synod::proxy", "cannot archive the last lines of the access log");
    }
}
