//! The service's metrics.

use crate::{Events, lock};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use synod_event_store::Partition;
use synod_events::Kind;
use synod_metrics::{Counter, Family, MetricsPage, counter, gauge};

const STORED: &str = "synod_events_stored_total";
const REFUSED: &str = "synod_events_refused_batches_total";
const BYTES: &str = "synod_events_bytes";
const QUERIES: &str = "synod_events_queries_total";
const QUERY_SECONDS: &str = "synod_events_query_seconds_total";
const RETENTION: &str = "synod_events_shortened_retention_seconds";

pub const METRICS: &[Family] = &[
    counter(STORED, "Number of events that this node has stored, by kind."),
    counter(REFUSED, "Number of batches of events that this node could not store."),
    gauge(BYTES, "Size of this node's events, by state: unsealed, sealed or uploaded."),
    counter(QUERIES, "Number of queries for events that this node has answered."),
    counter(QUERY_SECONDS, "Total duration of the queries for events that this node has answered."),
    gauge(
        RETENTION,
        "How far back an application's events of a kind reach, if a budget has shortened that.",
    ),
];

/// A former leader's horizons count for this long.
const HORIZONS_TTL: Duration = Duration::from_secs(180);

#[derive(Default)]
pub(crate) struct Metrics {
    stored: [Counter; Kind::ALL.len()],
    pub refused: Counter,
    queries: Counter,
    query_us: Counter,
    horizons: Mutex<Option<(Instant, BTreeMap<Partition, u64>)>>,
}

impl Metrics {
    pub fn count_stored(&self, kind: Option<Kind>, count: usize) {
        kind.into_iter().for_each(|kind| self.stored[kind as usize].add(count as u64));
    }

    pub fn count_query(&self, duration: Duration) {
        self.queries.inc();
        self.query_us.add(duration.as_micros() as u64);
    }

    pub fn set_horizons(&self, horizons: BTreeMap<Partition, u64>) {
        *lock(&self.horizons) = Some((Instant::now(), horizons));
    }
}

impl Events {
    pub fn write_metrics(&self, page: &mut MetricsPage) {
        let metrics = &self.0.metrics;
        page.describe(METRICS);

        let stored =
            |kind: Kind| (format!("kind=\"{}\"", kind.name()), metrics.stored[kind as usize].get());
        page.samples(STORED, Kind::ALL.map(stored));
        page.scalar(REFUSED, metrics.refused.get());

        let usage = self.0.store.usage();
        let states = [
            ("state=\"unsealed\"", usage.heads),
            ("state=\"sealed\"", usage.not_uploaded),
            ("state=\"uploaded\"", usage.files - usage.not_uploaded),
        ];
        page.samples(BYTES, states);

        page.scalar(QUERIES, metrics.queries.get());
        page.scalar(QUERY_SECONDS, metrics.query_us.get() as f64 / 1e6);

        // Without an object store, each member applies the budget to its own files.
        let mut horizons = self.0.store.horizons();
        let of_bucket =
            lock(&metrics.horizons).clone().filter(|(at, _)| at.elapsed() < HORIZONS_TTL);
        horizons.extend(of_bucket.into_iter().flat_map(|(_, horizons)| horizons));

        let rows = horizons.iter().map(|(key, before_ms)| {
            let labels =
                format!("application=\"{}\",kind=\"{}\"", key.application, key.kind.name());
            (labels, synod_clock::now_ms().saturating_sub(*before_ms) / 1_000)
        });
        page.samples(RETENTION, rows);
    }
}
