//! Request counts and latency by service and instance, which the proxy reports to the cluster.
//!
//! Labels come from the registry and never from a request, so clients cannot create series.

use crate::admin::exposition::escape_label;
use crate::metrics::BOUNDS_US;
use crate::settings::Settings;
use crate::upstream::service::micros;
use http::StatusCode;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_metrics::{Counter, Family, Format, Histogram, MetricsPage, counter, histogram};

/// Maximum rows. Each instance has one, and so does each service.
const ROWS_MAX: usize = 1_000;
/// How long an instance's row outlives it, so that its last requests are reported.
const INSTANCE_RETENTION: Duration = Duration::from_secs(10);
/// How long a service's row outlives its last instance, or the last request that failed for lack
/// of one.
const SERVICE_RETENTION: Duration = Duration::from_secs(600);

const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// The index of `4xx`, which includes the requests whose client gave up.
const CLIENT_ERROR: usize = 3;

const REQUESTS: &str = "synod_service_requests_total";
const LATENCY: &str = "synod_service_request_seconds";
const METRICS: &[Family] = &[
    counter(REQUESTS, "Requests to a service, by instance and status class."),
    histogram(LATENCY, "Time until an instance began to respond."),
];

/// The counters of one row.
pub(crate) struct RequestCounters {
    classes: [Counter; CLASSES.len()],
    latency: Histogram,
}

impl RequestCounters {
    fn new() -> Arc<RequestCounters> {
        let latency = Histogram::with_bounds(&BOUNDS_US);
        Arc::new(RequestCounters { classes: Default::default(), latency })
    }
}

/// Returns an index into [`CLASSES`]. Statuses above 599 count as server errors.
fn class_of(status: StatusCode) -> usize {
    usize::from(status.as_u16() / 100).clamp(1, CLASSES.len()) - 1
}

/// Counts one client request when dropped, however many instances were tried.
pub(crate) struct RequestRecord<'a> {
    unassigned: &'a RequestCounters,
    /// The instance tried last, and since when.
    attempt: Option<(Arc<RequestCounters>, Instant)>,
    class: usize,
}

impl<'a> RequestRecord<'a> {
    /// Starts a record that goes to `unassigned` unless an instance is tried.
    pub fn new(unassigned: &'a RequestCounters) -> RequestRecord<'a> {
        RequestRecord { unassigned, attempt: None, class: CLIENT_ERROR }
    }

    /// Attributes the request to this instance.
    pub fn start_attempt(&mut self, instance: &Arc<RequestCounters>, started: Instant) {
        self.attempt = Some((instance.clone(), started));
    }

    /// Counts the request with the status that its client gets.
    pub fn finish(mut self, status: StatusCode) {
        self.class = class_of(status);
    }
}

impl Drop for RequestRecord<'_> {
    fn drop(&mut self) {
        match &self.attempt {
            Some((instance, started)) => {
                instance.classes[self.class].inc();
                instance.latency.observe_us(micros(*started));
            }
            None => self.unassigned.classes[self.class].inc(),
        }
    }
}

struct Row {
    counters: Arc<RequestCounters>,
    /// The last time the row was known to be in use.
    used: Instant,
}

/// Rows by service and instance. The instance is empty for requests that reached none.
type Rows = BTreeMap<(String, String), Row>;

/// All rows of a proxy. Instances hold their counters, so forwarding a request takes no lock here.
pub(crate) struct RequestSeries {
    rows: Mutex<Rows>,
    /// The only service that the proxy serves, if any.
    only: Option<String>,
    /// Whether the proxy carries raw connections, and so sees no requests.
    is_tcp: bool,
}

impl RequestSeries {
    pub fn new(settings: &Settings) -> RequestSeries {
        let only = settings.service.clone();
        RequestSeries { rows: Mutex::default(), only, is_tcp: settings.tcp }
    }

    fn lock(&self) -> MutexGuard<'_, Rows> {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a row's counters. An instance that restarts under the same name continues them.
    pub fn counters(&self, service: &str, instance: &str) -> Arc<RequestCounters> {
        if self.is_tcp || self.only.as_ref().is_some_and(|only| only != service) {
            return RequestCounters::new();
        }
        let (key, mut rows) = ((service.to_owned(), instance.to_owned()), self.lock());
        if rows.len() >= ROWS_MAX && !rows.contains_key(&key) {
            tracing::warn!(
                target: "synod::proxy",
                service,
                instance,
                limit = ROWS_MAX,
                "too many services and instances; requests to this one are not recorded"
            );
            return RequestCounters::new();
        }
        let new = || Row { counters: RequestCounters::new(), used: Instant::now() };
        rows.entry(key).or_insert_with(new).counters.clone()
    }

    /// Counts a request for a service that has lost all its instances. Ignores unknown names.
    pub fn record_unregistered(&self, service: &str, status: StatusCode) {
        if let Some(row) = self.lock().get_mut(&(service.to_owned(), String::new())) {
            row.counters.classes[class_of(status)].inc();
            row.used = Instant::now();
        }
    }

    /// Drops the rows that have expired, and renders the others in the Prometheus text format.
    pub fn render(&self, now: Instant) -> String {
        let mut all = Vec::new();
        self.lock().retain(|(service, instance), row| {
            if Arc::strong_count(&row.counters) > 1 {
                row.used = now;
            }
            let is_instance = !instance.is_empty();
            let retention = if is_instance { INSTANCE_RETENTION } else { SERVICE_RETENTION };
            let is_live = now.saturating_duration_since(row.used) <= retention;
            if is_live {
                let (service, task) = (escape_label(service), escape_label(instance));
                let labels = format!("service=\"{service}\",task=\"{task}\"");
                all.push((labels, is_instance, row.counters.clone()));
            }
            is_live
        });
        if all.is_empty() {
            return String::new();
        }
        let mut page = MetricsPage::new(Format::Text);
        page.describe(METRICS);
        // Zeros are reported too, because `rate` does not see the first value of a new series.
        let mut requests = Vec::new();
        for (labels, _, counters) in &all {
            for (class, count) in CLASSES.iter().zip(&counters.classes) {
                requests.push((format!("{labels},code_class=\"{class}\""), count.get()));
            }
        }
        page.samples(REQUESTS, requests);
        let instances = all.iter().filter(|(_, is_instance, _)| *is_instance);
        page.histograms(LATENCY, instances.map(|(labels, _, row)| (labels, &row.latency)));
        page.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the nonzero request counts as `LABELS VALUE`, without quotes.
    fn counts(series: &RequestSeries, now: Instant) -> Vec<String> {
        let page = series.render(now);
        let lines = page.lines().filter_map(|line| line.strip_prefix(REQUESTS));
        lines.filter(|line| !line.ends_with(" 0")).map(|line| line.replace('"', "")).collect()
    }

    #[test]
    fn each_request_counts_once_for_the_instance_tried_last() {
        let series = RequestSeries::new(&Settings::default());
        let [unassigned, a, b] = ["", "a", "b"].map(|name| series.counters("web", name));
        let now = Instant::now();
        let mut retried = RequestRecord::new(&unassigned);
        retried.start_attempt(&a, now);
        retried.start_attempt(&b, now);
        retried.finish(StatusCode::OK);
        let mut abandoned = RequestRecord::new(&unassigned);
        abandoned.start_attempt(&a, now);
        drop(abandoned);
        RequestRecord::new(&unassigned).finish(StatusCode::SERVICE_UNAVAILABLE);
        let expected = [
            "{service=web,task=,code_class=5xx} 1",
            "{service=web,task=a,code_class=4xx} 1",
            "{service=web,task=b,code_class=2xx} 1",
        ];
        assert_eq!(counts(&series, now), expected);
        assert_eq!([unassigned, a, b].map(|row| row.latency.snapshot().1), [0, 1, 1]);
    }

    #[test]
    fn rows_expire_after_their_instance_or_service() {
        let series = RequestSeries::new(&Settings::default());
        let _running = series.counters("db", "stays");
        drop([series.counters("web", ""), series.counters("web", "gone")]);
        for name in ["web", "random"] {
            series.record_unregistered(name, StatusCode::SERVICE_UNAVAILABLE);
        }
        assert!(series.render(Instant::now()).contains("gone"));
        let later = Instant::now() + 2 * INSTANCE_RETENTION;
        assert!(!series.render(later).contains("gone"));
        assert_eq!(counts(&series, later), ["{service=web,task=,code_class=5xx} 1"]);
        let page = series.render(later + SERVICE_RETENTION);
        assert!(page.contains("stays") && !page.contains("web"), "{page}");
    }

    #[test]
    fn rows_are_limited_to_what_the_proxy_serves() {
        let series = RequestSeries::new(&Settings::default());
        (0..=ROWS_MAX).for_each(|n| drop(series.counters("web", &n.to_string())));
        assert_eq!(series.lock().len(), ROWS_MAX);
        for (tcp, service) in [(false, "other"), (true, "web")] {
            let settings = Settings { service: Some("web".into()), tcp, ..Settings::default() };
            let series = RequestSeries::new(&settings);
            let _counters = series.counters(service, "a");
            assert_eq!(series.render(Instant::now()), "");
        }
    }
}
