//! Sends a balancer's access log to the log archive.

use crate::series_reports::{DENIED_PAUSE, Failure, Reporter};
use std::time::Duration;
use synod_jobs::api::ARCHIVE_PATH;
use synod_jobs::logs::ACCESS_SUFFIX;
use synod_proxy::AccessLog;
use tokio::time::{Instant, sleep, timeout};

/// The time between a service's segments, each of which is an object, and that for a busy service.
const INTERVAL: Duration = Duration::from_secs(10);
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for one node to store a segment, and for all segments of a balancer that exits.
const TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

async fn send(reporter: &mut Reporter, log: &AccessLog, only_urgent: bool) -> Result<(), Failure> {
    let mut result = Ok(());
    for service in log.services(only_urgent) {
        let name: String = form_urlencoded::byte_serialize(service.as_bytes()).collect();
        let (path, records) =
            (format!("{ARCHIVE_PATH}?job={name}{ACCESS_SUFFIX}"), log.records(&service));
        match reporter.send(&path, &records, TIMEOUT).await {
            Ok(()) => log.acknowledge(&service, records.len()),
            Err(failure) if failure.is_denied => return Err(failure),
            Err(failure) => result = Err(failure),
        }
    }
    result
}

/// Sends new lines for as long as the future is polled.
pub(crate) async fn ship(mut reporter: Reporter, log: &AccessLog) {
    let (mut due, mut is_failing) = (Instant::now() + INTERVAL, false);
    loop {
        sleep(URGENT_INTERVAL).await;
        let only_urgent = Instant::now() < due;
        if !only_urgent {
            due = Instant::now() + INTERVAL;
        }
        let round = async {
            if is_failing {
                // Ask first, so that a cluster without an archive does not get the same lines for ever.
                reporter.send(&format!("{ARCHIVE_PATH}?job={ACCESS_SUFFIX}"), &[], TIMEOUT).await?;
            }
            send(&mut reporter, log, only_urgent).await
        };
        let sent = round.await;
        let was_failing = std::mem::replace(&mut is_failing, sent.is_err());
        if let Err(Failure { reason, is_denied }) = sent {
            if !was_failing {
                tracing::warn!(error = reason, "cannot archive the access log; retrying");
            }
            sleep(if is_denied { DENIED_PAUSE } else { INTERVAL }).await;
        }
    }
}

/// Sends the last lines of a balancer that has stopped serving.
pub(crate) async fn flush(mut reporter: Reporter, log: &AccessLog) {
    // The count of dropped lines follows the lines that were kept.
    let all = async {
        send(&mut reporter, log, false).await?;
        send(&mut reporter, log, false).await
    };
    if !matches!(timeout(EXIT_TIMEOUT, all).await, Ok(Ok(()))) {
        tracing::warn!("cannot archive the last lines of the access log");
    }
}
