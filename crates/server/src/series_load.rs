//! Reports to the diagnosis when a node nears its series limit.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_diagnose::Series;
use synod_door_prom::Monitor;

/// Fraction of the limit that triggers a report. It is lower while new series are being rejected: a
/// push that does not fit is rejected whole, so the limit may never be reached.
const NEARLY_ALL: f64 = 0.95;
const WHILE_REFUSED: f64 = 0.5;
/// Polling intervals. Finding the cause scans every series, so it runs less often.
const COUNT_EVERY: Duration = Duration::from_secs(2);
const CAUSE_EVERY: Duration = Duration::from_secs(30);

/// Polls the series count until the returned callback is dropped. Must be called within a Tokio
/// runtime.
pub(crate) fn watch(monitor: Option<Monitor>) -> Arc<dyn Fn() -> Option<Series> + Send + Sync> {
    let Some(monitor) = monitor else { return Arc::new(|| None) };
    let known = Arc::<Mutex<Option<Series>>>::default();
    let watched = Arc::downgrade(&known);
    tokio::spawn(async move {
        let mut refused_before = 0;
        while let Some(known) = watched.upgrade() {
            let (count, limit, refused) = monitor.series_used();
            let refuses = std::mem::replace(&mut refused_before, refused) < refused;
            let part = if refuses { WHILE_REFUSED } else { NEARLY_ALL };
            let mut found = None;
            if limit > 0 && count as f64 >= limit as f64 * part {
                let monitor = monitor.clone();
                let widest = tokio::task::spawn_blocking(move || monitor.widest()).await;
                found = widest.ok().map(|[metric, label]| Series { count, limit, metric, label });
            }
            let pause = if found.is_some() { CAUSE_EVERY } else { COUNT_EVERY };
            *known.lock().unwrap_or_else(PoisonError::into_inner) = found;
            drop(known);
            tokio::time::sleep(pause).await;
        }
    });
    Arc::new(move || known.lock().unwrap_or_else(PoisonError::into_inner).clone())
}
