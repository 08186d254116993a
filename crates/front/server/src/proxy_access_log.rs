//! Connects a balancer's access log to the cluster's log archive.

use crate::series_reports::{self, Reporter};
use std::time::Duration;
use synod_jobs::api::ARCHIVE_PATH;
use synod_jobs::logs::ACCESS_SUFFIX;
use synod_proxy::log_shipping::{Archive, Failure};

/// The time for one node to store a segment.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Archive for Reporter {
    const DENIED_PAUSE: Duration = series_reports::DENIED_PAUSE;

    async fn store(&mut self, service: &str, records: &[u8]) -> Result<(), Failure> {
        let name: String = form_urlencoded::byte_serialize(service.as_bytes()).collect();
        let path = format!("{ARCHIVE_PATH}?job={name}{ACCESS_SUFFIX}");
        let sent = self.send(&path, records, TIMEOUT).await;
        sent.map(drop).map_err(|e| Failure { reason: e.reason, is_denied: e.is_denied })
    }
}
