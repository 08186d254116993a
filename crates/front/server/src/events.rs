//! Wires a node's event service.

use crate::settings::Settings;
use crate::{CliResult, monitor};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use synod_api_jobs::CallMember;
use synod_diagnose_collector::Recording;
use synod_event_service::Events;
use synod_kv_services::Keyspace;
use synod_kv_services::access::{Principal, run_as};

const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The time for a stopping node to hand its last events to the object store.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// By default, events take this fraction of the data disk, but at least this size.
const DISK_DIVISOR: u64 = 10;
pub(crate) const BYTES_MIN: u64 = 1 << 30;

/// Returns the default of `job-log-bytes` for a data directory, which need not exist yet.
pub(crate) fn default_bytes(data_dir: &Path) -> CliResult<u64> {
    let failed = |e| format!("cannot measure the disk of {}: {e}", data_dir.display());
    let dir = std::path::absolute(data_dir).map_err(failed)?;

    let nearest = dir.ancestors().find(|dir| dir.exists()).unwrap_or(&dir);
    let disk = synod_disk::DiskSpace::measure(nearest).map_err(failed)?;
    Ok(BYTES_MIN.max(disk.total / DISK_DIVISOR))
}

pub(crate) fn config(settings: &Settings) -> synod_event_service::Config {
    synod_event_service::Config {
        dir: settings.data_dir.join("events"),
        days: settings.job_log_days,
        bytes: settings.job_log_bytes,
    }
}

pub(crate) fn member_caller(settings: &Settings) -> CliResult<CallMember> {
    let client = monitor::members_client(settings)?;
    Ok(Arc::new(move |url: String, body: Bytes| {
        let client = client();
        Box::pin(async move {
            let request = http::Request::post(url).body(body).map_err(|e| e.to_string())?;
            let response = client.send(request, RESPONSE_BYTES_MAX).await?;
            match response.status() {
                status if status.is_success() => Ok(response.into_body()),
                status => Err(format!("HTTP status {status}")),
            }
        })
    }))
}

/// Makes a deletion of events reach the incidents and the tasks that quote them.
pub(crate) fn erase_quotes(events: &Events, keyspace: &Keyspace, recording: &Recording) {
    let keyspace = keyspace.clone();
    let recording = recording.clone();
    events.on_deletion(Box::new(move |erasure| {
        let keyspace = keyspace.clone();
        let recording = recording.clone();
        synod_task::boxed(run_as(Principal::Member, async move {
            // An incident would quote the tasks' records again, so these go first.
            let erased = synod_api_jobs::erase_crash_output(&keyspace, &erasure).await;
            erased.map_err(|e| e.to_string())?;

            // From here on, the leader writes no such quote.
            recording.erase(erasure.clone()).await.map_err(|e| e.to_string())?;
            synod_notify_service::erase_quotes(&keyspace, &erasure).await.map_err(|e| e.to_string())
        }))
    }));
}

/// Lets the others answer for this node while it is down. What this leaves stays on its disk.
pub(crate) async fn flush(events: &Events) {
    if !matches!(tokio::time::timeout(FLUSH_TIMEOUT, events.flush()).await, Ok(Ok(()))) {
        tracing::info!("the latest events stay on this node until it starts again");
    }
}
