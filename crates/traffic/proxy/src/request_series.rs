//! Request counts and latency by service, instance, caller and route, which the proxy reports to the
//! cluster.
//!
//! Labels come from the registry, the routes and the scheduler, and never from a request, so clients
//! cannot create series. The exception is the bounded series of [`crate::path_series`].

use crate::admin::exposition::escape_label;
use crate::error::Unregistered;
use crate::path_series::{PageOutcome, Paths};
use crate::route_outcomes::{self, RouteOutcomes};
use crate::settings::Settings;
use crate::upstream::service::micros;
use http::StatusCode;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};
use synod_api_records::availability::ROUTE_BYTES_MAX;
use synod_call_parser::path_pattern::Page;
use synod_metrics::requests::{BOUNDS_US, CLASSES, FAMILIES, LATENCY, REQUESTS, class_of};
use synod_metrics::{
    Counter, Family, Format, Histogram, MetricsPage, counter, fine_buckets, pages,
};

/// Maximum rows. Each instance has one, and so does each service.
const ROWS_MAX: usize = 1_000;
/// Maximum sources across all rows. Further requests are counted without caller and route.
const SOURCES_MAX: usize = 500;
/// How long a source is reported after its last request.
const SOURCE_RETENTION: Duration = Duration::from_secs(600);
/// How long an instance's row outlives it, so that its last requests are reported.
const INSTANCE_RETENTION: Duration = Duration::from_secs(10);
/// How long a service's row outlives its last instance, or the last request that failed for lack
/// of one.
const SERVICE_RETENTION: Duration = Duration::from_secs(600);

/// nginx's status for a client that gave up.
const CLIENT_CLOSED_REQUEST: u16 = 499;
/// A client that gives up after this long has found the route unavailable. Otherwise a site that hangs
/// would never fail.
const PATIENCE_US: u64 = 5_000_000;
const ABANDONED: &str = "synod_service_requests_abandoned_total";
const ABANDONED_FAMILY: &[Family] = &[counter(ABANDONED, "Requests whose client gave up.")];

/// The counters of one label set.
struct Counts {
    /// In the order of [`CLASSES`]. Every request here has a status.
    classes: [Counter; CLASSES.len() - 1],
    latency: Histogram,
    fine: [AtomicU64; fine_buckets::BUCKETS],
    sum_us: Counter,
}

impl Counts {
    fn new() -> Counts {
        Counts {
            classes: Default::default(),
            latency: Histogram::with_bounds(&BOUNDS_US),
            fine: [const { AtomicU64::new(0) }; fine_buckets::BUCKETS],
            sum_us: Counter::default(),
        }
    }

    fn add(&self, status: u16, latency_us: Option<u64>) {
        self.classes[class_of(status)].inc();
        if let Some(us) = latency_us {
            self.latency.observe_us(us);
            self.fine[fine_buckets::position_of(us)].fetch_add(1, Relaxed);
            self.sum_us.add(us);
        }
    }
}

/// A row's requests from one caller through one route.
struct Source {
    counts: Arc<Counts>,
    /// The number of requests at the last report, and when it last changed.
    reported: (u64, Instant),
}

/// The counters of one row.
pub(crate) struct RequestCounters {
    /// The requests that have no source.
    plain: Arc<Counts>,
    /// Sorted by caller and route.
    sources: RwLock<Vec<((String, String), Source)>>,
    abandoned: Counter,
    /// Only a service's row has any of these two.
    paths: Paths,
    outcomes: RouteOutcomes,
}

impl RequestCounters {
    fn new() -> Arc<RequestCounters> {
        let (sources, abandoned, paths, outcomes) = Default::default();
        let plain = Arc::new(Counts::new());
        Arc::new(RequestCounters { plain, sources, abandoned, paths, outcomes })
    }

    /// Drops the idle sources, and returns the labels and counters of the others.
    fn live_sources(&self, now: Instant) -> Vec<(String, Arc<Counts>)> {
        let mut live = Vec::new();
        let mut sources = self.sources.write().unwrap_or_else(PoisonError::into_inner);
        sources.retain_mut(|((caller, route), source)| {
            let total = source.counts.classes.iter().map(Counter::get).sum::<u64>();
            if total != source.reported.0 {
                source.reported = (total, now);
            }
            let is_live = now.saturating_duration_since(source.reported.1) <= SOURCE_RETENTION;
            if is_live {
                let caller = escape_label(caller);
                let route = escape_label(route);
                let labels = format!("caller=\"{caller}\",route=\"{route}\"");
                live.push((labels, source.counts.clone()));
            }
            is_live
        });
        live
    }
}

/// Counts one client request when dropped, however many instances were tried.
pub(crate) struct RequestRecord<'a> {
    series: &'a RequestSeries,
    unassigned: &'a RequestCounters,
    /// The caller and the route. Either may be empty.
    source: (&'a str, &'a str),
    /// The last instance tried, and the attempt's start time.
    attempt: Option<(Arc<RequestCounters>, Instant)>,
    /// Known once an instance has answered.
    latency_us: Option<u64>,
    status: u16,
    path: Option<Page>,
    is_enabled: bool,
}

impl RequestRecord<'_> {
    /// Leaves the request out of the series. Call it before any attempt.
    pub fn disable(&mut self) {
        self.is_enabled = false;
    }

    /// Counts the request by its path too.
    pub fn set_path(&mut self, method: &str, path: &str, is_grpc: bool) {
        self.path = self.is_enabled.then(|| Page::new(method, path, is_grpc));
    }

    /// Attributes the request to this instance.
    pub fn start_attempt(&mut self, instance: &Arc<RequestCounters>, started: Instant) {
        if self.is_enabled {
            self.attempt = Some((instance.clone(), started));
        }
    }

    /// Sets the last attempt's latency. If unset, latency is measured when the record is dropped.
    pub fn set_latency(&mut self, us: u64) {
        self.latency_us = Some(us);
    }

    /// Counts the request with the status that its client gets.
    pub fn finish(mut self, status: StatusCode) {
        self.status = status.as_u16();
    }

    /// Hands over a gRPC call that an instance has begun to answer. The arguments own what this record
    /// borrows.
    pub fn await_trailers(
        mut self,
        series: &Arc<RequestSeries>,
        unassigned: &Arc<RequestCounters>,
    ) -> Option<Box<PendingCall>> {
        self.disable();
        Some(Box::new(PendingCall {
            attempt: Some(self.attempt.take()?),
            series: series.clone(),
            unassigned: unassigned.clone(),
            source: (self.source.0.to_owned(), self.source.1.to_owned()),
            latency_us: self.latency_us,
            path: self.path,
            status: StatusCode::OK.as_u16(),
        }))
    }

    fn count_page(&self, outcome: PageOutcome) {
        if let Some(page) = &self.path {
            self.unassigned.paths.add(page, outcome, &self.series.patterns);
        }
    }

    fn count_outcome(&self, latency_us: u64) {
        let (_, route) = self.source;
        let has_left = self.status == CLIENT_CLOSED_REQUEST;
        let has_failed = self.status >= 500 || has_left;

        // A visitor who moves on at once says nothing about the route.
        if !route.is_empty() && (!has_left || latency_us >= PATIENCE_US) {
            let answered_us = (!has_failed).then_some(latency_us);
            self.unassigned.outcomes.add(route, answered_us, &self.series.routes);
        }
    }

    fn count_in(&self, row: &RequestCounters, latency_us: Option<u64>) {
        if self.status == CLIENT_CLOSED_REQUEST {
            row.abandoned.inc();
        }
        if self.source == ("", "") {
            return row.plain.add(self.status, latency_us);
        }
        let find = |sources: &[((String, String), Source)]| {
            sources.binary_search_by(|((caller, route), _)| (&**caller, &**route).cmp(&self.source))
        };
        let sources = row.sources.read().unwrap_or_else(PoisonError::into_inner);
        if let Ok(index) = find(&sources) {
            return sources[index].1.counts.add(self.status, latency_us);
        }
        drop(sources);
        let try_increment = |count: usize| (count < SOURCES_MAX).then_some(count + 1);
        if self.series.sources.fetch_update(Relaxed, Relaxed, try_increment).is_err() {
            return row.plain.add(self.status, latency_us);
        }
        let mut sources = row.sources.write().unwrap_or_else(PoisonError::into_inner);
        let (Ok(index) | Err(index)) = find(&sources).inspect_err(|index| {
            let key = (self.source.0.to_owned(), self.source.1.to_owned());
            let source = Source { counts: Arc::new(Counts::new()), reported: (0, Instant::now()) };
            sources.insert(*index, (key, source));
        });
        sources[index].1.counts.add(self.status, latency_us);
    }
}

impl Drop for RequestRecord<'_> {
    fn drop(&mut self) {
        match &self.attempt {
            Some((instance, started)) => {
                let latency_us = self.latency_us.unwrap_or_else(|| micros(*started));
                self.count_in(instance, Some(latency_us));
                self.count_outcome(latency_us);
                self.count_page(match self.status {
                    CLIENT_CLOSED_REQUEST => PageOutcome::Abandoned { micros: latency_us },
                    status => PageOutcome::Answered { status, micros: latency_us },
                });
            }
            None if self.is_enabled => {
                self.count_in(self.unassigned, None);
                // Its client has waited for an instance in vain, or the balancer has answered at once.
                let has_left = self.status == CLIENT_CLOSED_REQUEST;
                self.count_outcome(if has_left { PATIENCE_US } else { 0 });
                if self.status >= 500 {
                    self.count_page(PageOutcome::Unserved);
                }
            }
            None => {}
        }
    }
}

/// Counts a gRPC call when dropped. Its status comes last, in the trailers.
pub(crate) struct PendingCall {
    series: Arc<RequestSeries>,
    unassigned: Arc<RequestCounters>,
    source: (String, String),
    attempt: Option<(Arc<RequestCounters>, Instant)>,
    latency_us: Option<u64>,
    path: Option<Page>,
    /// As an HTTP status. It stays 200 if the client leaves, which is the usual way to end a stream.
    pub status: u16,
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        let mut record = self.series.record(&self.unassigned, &self.source.0, &self.source.1);
        record.attempt = self.attempt.take();
        record.latency_us = self.latency_us;
        record.path = self.path;
        record.status = self.status;
    }
}

struct Row {
    counters: Arc<RequestCounters>,
    /// The last time the row was known to be in use.
    last_used: Instant,
}

impl Row {
    fn new() -> Row {
        Row { counters: RequestCounters::new(), last_used: Instant::now() }
    }
}

/// Rows by service and instance. The instance is empty for requests that reached none.
type Rows = BTreeMap<(String, String), Row>;

/// All rows of a proxy. Instances hold their counters, so forwarding a request takes no lock here.
pub(crate) struct RequestSeries {
    rows: Mutex<Rows>,
    /// The only service that the proxy serves, if any.
    only_service: Option<String>,
    /// False for a TCP proxy, which sees no requests, and when recording is off.
    is_enabled: bool,
    /// The number of sources at the last report, plus those added since.
    sources: AtomicUsize,
    /// The same for path patterns, and for routes.
    patterns: AtomicUsize,
    routes: AtomicUsize,
}

impl RequestSeries {
    pub fn new(settings: &Settings) -> RequestSeries {
        let only = settings.service.clone();
        let is_enabled = settings.record && !settings.tcp;
        RequestSeries {
            rows: Mutex::default(),
            only_service: only,
            is_enabled,
            sources: AtomicUsize::new(0),
            patterns: AtomicUsize::new(0),
            routes: AtomicUsize::new(0),
        }
    }

    /// Starts a record that goes to `unassigned` unless an instance is tried.
    pub fn record<'a>(
        &'a self,
        unassigned: &'a RequestCounters,
        caller: &'a str,
        route: &'a str,
    ) -> RequestRecord<'a> {
        let source = (caller, &route[..route.floor_char_boundary(ROUTE_BYTES_MAX)]);
        let status = CLIENT_CLOSED_REQUEST;
        let attempt = None;
        let latency_us = None;
        let path = None;
        RequestRecord {
            series: self,
            unassigned,
            source,
            attempt,
            latency_us,
            status,
            path,
            is_enabled: self.is_enabled,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Rows> {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a row's counters. An instance that restarts under the same name keeps its counters.
    pub fn counters(&self, service: &str, instance: &str) -> Arc<RequestCounters> {
        if !self.is_enabled || self.only_service.as_ref().is_some_and(|only| only != service) {
            return RequestCounters::new();
        }
        let (key, mut rows) = ((service.to_owned(), instance.to_owned()), self.lock());
        if rows.len() >= ROWS_MAX && !rows.contains_key(&key) {
            tracing::warn!(
                target: "synod::proxy",
                service,
                instance,
                limit = ROWS_MAX,
                "too many services and instances; request metrics are not recorded for this instance"
            );
            return RequestCounters::new();
        }
        rows.entry(key).or_insert_with(Row::new).counters.clone()
    }

    /// Counts a request for a service that has no instances. Ignores an unknown name that the client chose.
    pub fn record_unregistered(&self, target: &Unregistered, page: Page, status: StatusCode) {
        let Unregistered { service, route } = target;
        let counters = {
            let key = (service.clone(), String::new());
            let mut rows = self.lock();
            if self.is_enabled && !route.is_empty() && rows.len() < ROWS_MAX {
                rows.entry(key.clone()).or_insert_with(Row::new);
            }

            let Some(row) = rows.get_mut(&key) else { return };
            row.last_used = Instant::now();
            row.counters.clone()
        };

        let mut record = self.record(&counters, "", route);
        record.path = Some(page);
        record.finish(status);
    }

    /// Drops the rows that have expired, and renders the others in the Prometheus text format.
    pub fn render(&self, now: Instant) -> String {
        let mut series = Vec::new();
        let mut sources = 0;
        let mut paths = Vec::new();
        let mut abandoned = Vec::new();
        let (mut outcomes, mut routes) = (Vec::new(), 0);
        self.lock().retain(|(service, instance), row| {
            if Arc::strong_count(&row.counters) > 1 {
                row.last_used = now;
            }
            let is_instance = !instance.is_empty();
            let retention = if is_instance { INSTANCE_RETENTION } else { SERVICE_RETENTION };
            let is_live = now.saturating_duration_since(row.last_used) <= retention;
            if is_live {
                routes += row.counters.outcomes.report(service, now, &mut outcomes);
                let service = escape_label(service);
                let task = escape_label(instance);
                let labels = format!("service=\"{service}\",task=\"{task}\"");
                for (source, counts) in row.counters.live_sources(now) {
                    series.push((format!("{labels},{source}"), is_instance, counts));
                    sources += 1;
                }
                paths.extend(row.counters.paths.live(&format!("service=\"{service}\""), now));
                abandoned.push((labels.clone(), row.counters.abandoned.get()));
                series.push((labels, is_instance, row.counters.plain.clone()));
            }
            is_live
        });
        self.sources.store(sources, Relaxed);
        self.patterns.store(paths.len(), Relaxed);
        self.routes.store(routes, Relaxed);
        if series.is_empty() {
            return String::new();
        }
        let mut page = MetricsPage::new(Format::Text);
        page.describe(FAMILIES);
        // Zeros are reported too, because `rate` does not see the first value of a new series.
        let mut requests = Vec::new();
        for (labels, _, counters) in &series {
            for (class, count) in CLASSES.iter().zip(&counters.classes) {
                requests.push((format!("{labels},code_class=\"{class}\""), count.get()));
            }
        }
        page.samples(REQUESTS, requests);
        let instances = series.iter().filter(|(_, is_instance, _)| *is_instance);
        page.histograms(LATENCY, instances.map(|(labels, _, row)| (labels, &row.latency)));
        page.describe(ABANDONED_FAMILY);
        page.samples(ABANDONED, abandoned);

        let mut text =
            page.into_text() + &pages::render(&paths) + &route_outcomes::render(outcomes);
        for (labels, _, row) in &series {
            let counts = row.fine.iter().map(|count| count.load(Relaxed));
            let name = format!("{LATENCY}{{{labels}}}");
            fine_buckets::write(&mut text, &name, row.sum_us.get(), counts);
        }
        text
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

    fn fail_unregistered(series: &RequestSeries, service: &str, route: &str) {
        let target = Unregistered { service: service.into(), route: route.into() };
        let page = Page::new("GET", "/cart", false);
        series.record_unregistered(&target, page, StatusCode::SERVICE_UNAVAILABLE);
    }

    #[test]
    fn requests_for_a_stopped_service_count_for_their_route_and_page() {
        let series = RequestSeries::new(&Settings::default());
        (0..12).for_each(|_| fail_unregistered(&series, "web", "shop.example"));

        let expected = "{service=web,task=,caller=,route=shop.example,code_class=5xx} 12";
        assert_eq!(counts(&series, Instant::now()), [expected]);
        let unserved = r#"path_unserved_total{service="web",path="GET /cart"} 2"#;
        assert!(series.render(Instant::now()).contains(unserved));
    }

    #[test]
    fn each_request_counts_once_for_the_instance_tried_last() {
        let series = RequestSeries::new(&Settings::default());
        let [unassigned, a, b] = ["", "a", "b"].map(|name| series.counters("web", name));
        let now = Instant::now();
        let mut retried = series.record(&unassigned, "", "");
        retried.start_attempt(&a, now);
        retried.start_attempt(&b, now);
        retried.finish(StatusCode::OK);
        let mut abandoned = series.record(&unassigned, "", "");
        abandoned.start_attempt(&a, now);
        drop(abandoned);
        series.record(&unassigned, "", "").finish(StatusCode::SERVICE_UNAVAILABLE);
        let expected = [
            "{service=web,task=,code_class=5xx} 1",
            "{service=web,task=a,code_class=4xx} 1",
            "{service=web,task=b,code_class=2xx} 1",
        ];
        assert_eq!(counts(&series, now), expected);
        assert_eq!([&unassigned, &a, &b].map(|row| row.abandoned.get()), [0, 1, 0]);
        assert_eq!([unassigned, a, b].map(|row| row.plain.latency.snapshot().1), [0, 1, 1]);
    }

    #[test]
    fn requests_over_the_source_limit_omit_caller_and_route() {
        let series = RequestSeries::new(&Settings::default());
        let row = series.counters("web", "");
        for caller in (0..SOURCES_MAX + 2).chain([0]) {
            series.record(&row, &format!("job{caller}"), "a/b").finish(StatusCode::OK);
        }
        let lines = counts(&series, Instant::now());
        assert_eq!(lines[0], "{service=web,task=,caller=job0,route=a/b,code_class=2xx} 2");
        assert_eq!(lines[SOURCES_MAX..], ["{service=web,task=,code_class=2xx} 2"]);
        assert_eq!(counts(&series, Instant::now() + 2 * SOURCE_RETENTION).len(), 1);
        assert_eq!(series.sources.load(Relaxed), 0);
    }

    #[test]
    fn rows_expire_after_their_instance_or_service() {
        let series = RequestSeries::new(&Settings::default());
        let _running = series.counters("db", "stays");
        drop([series.counters("web", ""), series.counters("web", "gone")]);
        for name in ["web", "random"] {
            fail_unregistered(&series, name, "");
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
