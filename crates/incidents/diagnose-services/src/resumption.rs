//! Finds the incidents that were open when this node started. Its baseline must come from before them,
//! or their harm would count as usual, and they would end.

use crate::ranking::{INCIDENT_METRIC, select};
use crate::service_signals::SERVICE;
use std::collections::BTreeMap;
use synod_diagnose_ranker::HOLD_MS_MAX;
use synod_promql::{NAME, SeriesSource};

/// A node stores nothing while it restarts, so a shorter gap does not part two incidents, ms.
const GAP_MS_MAX: i64 = 600_000;
/// The metric appears up to this long after the harm has begun, ms.
const LEAD_MS: i64 = 90_000;

/// Returns the start of each origin's incident.
pub(crate) fn open_incidents(
    source: &dyn SeriesSource,
    now_ms: u64,
) -> Result<BTreeMap<String, u64>, String> {
    let period = (now_ms as i64 - HOLD_MS_MAX as i64, now_ms as i64);
    let mut times = BTreeMap::<String, Vec<i64>>::new();
    for series in select(source, &[(NAME, "=", INCIDENT_METRIC)], period)? {
        let present = series.samples.iter().filter(|sample| sample.value > 0.0);
        let own = times.entry(series.labels.get(SERVICE).to_owned()).or_default();
        own.extend(present.map(|sample| sample.timestamp_ms));
    }
    let start = |(service, mut times): (String, Vec<i64>)| {
        times.sort_unstable();
        let last = times.chunk_by(|a, b| b - a <= GAP_MS_MAX).next_back()?;
        let is_open = period.1 - last.last()? <= GAP_MS_MAX;
        is_open.then(|| (service, (last[0] - LEAD_MS).max(0) as u64))
    };
    Ok(times.into_iter().filter_map(start).collect())
}
