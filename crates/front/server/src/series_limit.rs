//! Reports to the diagnosis when a node nears its series limit.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_diagnose::SeriesUsage;
use synod_monitor::Monitor;

/// Fraction of the limit that triggers a report. It is lower while new series are being rejected: a
/// push that does not fit is rejected whole, so the limit may never be reached.
const THRESHOLD: f64 = 0.95;
const REJECTING_THRESHOLD: f64 = 0.5;
/// Polling intervals. Finding the cause scans every series, so it runs less often.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Polls the series count until the returned callback is dropped. Must be called within a Tokio
/// runtime.
pub(crate) fn watch(
    monitor: Option<Monitor>,
) -> Arc<dyn Fn() -> Option<SeriesUsage> + Send + Sync> {
    let Some(monitor) = monitor else { return Arc::new(|| None) };
    let latest = Arc::<Mutex<Option<SeriesUsage>>>::default();
    let weak_latest = Arc::downgrade(&latest);
    synod_task::spawn(async move {
        let mut refused_before = 0;
        while let Some(latest) = weak_latest.upgrade() {
            let (count, limit, refused) = monitor.series_usage();
            let is_rejecting = std::mem::replace(&mut refused_before, refused) < refused;
            let threshold = if is_rejecting { REJECTING_THRESHOLD } else { THRESHOLD };
            let mut usage = None;
            if limit > 0 && count as f64 >= limit as f64 * threshold {
                let monitor = monitor.clone();
                let top_cardinality =
                    synod_task::spawn_blocking(move || monitor.top_cardinality()).await;
                usage = top_cardinality.ok().map(|[metric, label]| SeriesUsage {
                    count,
                    limit,
                    metric,
                    label,
                });
            }
            let delay = if usage.is_some() { SCAN_INTERVAL } else { POLL_INTERVAL };
            *latest.lock().unwrap_or_else(PoisonError::into_inner) = usage;
            drop(latest);
            tokio::time::sleep(delay).await;
        }
    });
    Arc::new(move || latest.lock().unwrap_or_else(PoisonError::into_inner).clone())
}
