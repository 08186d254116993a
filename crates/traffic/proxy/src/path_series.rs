//! Requests by path pattern, which reveal one slow or failing page among healthy ones.
//!
//! **Invariant**: clients choose paths, so a pattern has only the first word of a path, and gets series
//! only after the service has accepted it repeatedly.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};
use synod_metrics::{Counter, Family, MetricsPage, counter};

const REQUESTS: &str = "synod_service_request_paths_total";
const SECONDS: &str = "synod_service_request_path_seconds_total";
const ERRORS: &str = "synod_service_request_path_errors_total";
const FAMILIES: &[Family] = &[
    counter(REQUESTS, "Requests to a service, by path pattern."),
    counter(SECONDS, "Their total time until the response began."),
    counter(ERRORS, "Those that got an error, by status class."),
];

/// Maximum patterns of one service, and of a proxy.
const SERVICE_PATTERNS_MAX: usize = 30;
const PATTERNS_MAX: usize = 500;
/// The responses other than 4xx that a pattern needs to get series.
const ADMISSION_REQUESTS: u32 = 10;
/// Maximum patterns of a service that wait for admission. The count begins anew when there are more.
const CANDIDATES_MAX: usize = 200;
/// How long a pattern is reported after its last request.
const RETENTION: Duration = Duration::from_secs(600);
const WORD_BYTES_MAX: usize = 24;
const METHODS: [&str; 7] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];
/// Maximum leading segments, such as `api` and `v2`, that do not count as the first word.
const PREFIXES_MAX: usize = 2;
const PATTERN_BYTES_MAX: usize = 48;

/// A method and a path, such as `GET /api/v2/orders/*`. It is padded with zeros, so that a request
/// allocates nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pattern([u8; PATTERN_BYTES_MAX]);

impl Pattern {
    pub fn new(method: &str, path: &str) -> Pattern {
        let mut bytes = [0; PATTERN_BYTES_MAX];
        let mut length = 0;
        let mut push = |text: &str| {
            if let Some(room) = bytes.get_mut(length..length + text.len()) {
                room.copy_from_slice(text.as_bytes());
                length += text.len();
            }
        };
        push(if METHODS.contains(&method) { method } else { "*" });
        push(" /");
        let mut segments = path.split('/').filter(|segment| !segment.is_empty()).peekable();
        for index in 0.. {
            let Some(segment) = segments.next() else { break };
            let is_prefix =
                index < PREFIXES_MAX && matches!(segment.as_bytes(), b"api" | [b'v', b'0'..=b'9']);
            let is_word = segment.len() <= WORD_BYTES_MAX
                && segment.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'-' | b'_'));
            push(if is_prefix || is_word { segment } else { "*" });
            if segments.peek().is_some() {
                push(if is_prefix { "/" } else { "/*" });
            }
            if !is_prefix {
                break;
            }
        }
        Pattern(bytes)
    }

    fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }
}

#[derive(Default)]
pub(crate) struct PathCounts {
    requests: Counter,
    micros: Counter,
    client_errors: Counter,
    server_errors: Counter,
}

struct Entry {
    counts: Arc<PathCounts>,
    /// The number of requests at the last report, and when it last changed.
    reported: (u64, Instant),
}

/// The patterns of one service.
#[derive(Default)]
pub(crate) struct Paths {
    admitted: RwLock<BTreeMap<Pattern, Entry>>,
    candidates: Mutex<BTreeMap<Pattern, u32>>,
}

impl Paths {
    /// Counts a request. `status` is `None` if its client gave up. `total` counts the proxy's patterns.
    pub fn add(&self, pattern: Pattern, status: Option<u16>, micros: u64, total: &AtomicUsize) {
        let admitted = self.admitted.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(Entry { counts, .. }) = admitted.get(&pattern) {
            counts.requests.inc();
            counts.micros.add(micros);
            match status {
                Some(400..500) => counts.client_errors.inc(),
                Some(500..) => counts.server_errors.inc(),
                _ => {}
            }
            return;
        }
        let has_room = admitted.len() < SERVICE_PATTERNS_MAX && total.load(Relaxed) < PATTERNS_MAX;
        drop(admitted);
        if has_room && status.is_some_and(|status| status / 100 != 4) {
            self.nominate(pattern, total);
        }
    }

    fn nominate(&self, pattern: Pattern, total: &AtomicUsize) {
        let Ok(mut candidates) = self.candidates.try_lock() else { return };
        if candidates.len() >= CANDIDATES_MAX {
            candidates.clear();
        }
        let seen = candidates.entry(pattern).or_default();
        *seen += 1;
        if *seen >= ADMISSION_REQUESTS {
            candidates.remove(&pattern);
            let mut admitted = self.admitted.write().unwrap_or_else(PoisonError::into_inner);
            if admitted.len() < SERVICE_PATTERNS_MAX {
                let new = || Entry { counts: Arc::default(), reported: (0, Instant::now()) };
                admitted.entry(pattern).or_insert_with(new);
                total.fetch_add(1, Relaxed);
            }
        }
    }

    /// Drops the idle patterns, and returns the others, with `labels` before their own.
    pub fn live(&self, labels: &str, now: Instant) -> Vec<(String, Arc<PathCounts>)> {
        let mut admitted = self.admitted.write().unwrap_or_else(PoisonError::into_inner);
        admitted.retain(|_, entry| {
            if entry.counts.requests.get() != entry.reported.0 {
                entry.reported = (entry.counts.requests.get(), now);
            }
            now.saturating_duration_since(entry.reported.1) <= RETENTION
        });
        let row = |(pattern, entry): (&Pattern, &Entry)| {
            (format!("{labels},path=\"{}\"", pattern.as_str()), entry.counts.clone())
        };
        admitted.iter().map(row).collect()
    }
}

pub(crate) fn render(page: &mut MetricsPage, rows: &[(String, Arc<PathCounts>)]) {
    if rows.is_empty() {
        return;
    }
    page.describe(FAMILIES);
    page.samples(REQUESTS, rows.iter().map(|(labels, row)| (labels, row.requests.get())));
    page.samples(SECONDS, rows.iter().map(|(labels, row)| (labels, row.micros.get() as f64 / 1e6)));
    let errors = rows.iter().flat_map(|(labels, row)| {
        [("4xx", row.client_errors.get()), ("5xx", row.server_errors.get())]
            .map(|(class, count)| (format!("{labels},code_class=\"{class}\""), count))
    });
    page.samples(ERRORS, errors);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_keeps_only_the_first_word() {
        for (path, expected) in [
            ("/", "GET /"),
            ("/orders/", "GET /orders"),
            ("/users/alice/photos", "GET /users/*"),
            ("/api/v2/orders/17", "GET /api/v2/orders/*"),
            ("/api/api/api/api", "GET /api/api/api/*"),
            ("/4f9a\"}", "GET /*"),
            ("/Zk3Token/reset", "GET /*/*"),
        ] {
            assert_eq!(Pattern::new("GET", path).as_str(), expected);
        }
        assert_eq!(Pattern::new("BREW", "/tea").as_str(), "* /tea");
    }

    #[test]
    fn only_repeatedly_accepted_patterns_get_series_up_to_the_limit() {
        let paths = Paths::default();
        let total = AtomicUsize::new(0);
        let send = |path: &str, status, times| {
            (0..times).for_each(|_| paths.add(Pattern::new("GET", path), status, 7, &total));
        };
        send("/wp-admin", Some(404), 100);
        send("/rare", Some(200), ADMISSION_REQUESTS - 1);
        send("/cart", Some(200), ADMISSION_REQUESTS);
        [Some(503), Some(404), None].into_iter().for_each(|status| send("/cart", status, 1));
        let [(labels, cart)] = &paths.live("a", Instant::now())[..] else { panic!("not one") };
        assert_eq!(labels, "a,path=\"GET /cart\"");
        let counters = [&cart.requests, &cart.micros, &cart.client_errors, &cart.server_errors];
        assert_eq!(counters.map(Counter::get), [3, 21, 1, 1]);
        for (a, b) in ('a'..='z').flat_map(|a| ('a'..='z').map(move |b| (a, b))) {
            send(&format!("/{a}{b}"), Some(200), ADMISSION_REQUESTS);
        }
        assert_eq!(paths.live("", Instant::now()).len(), SERVICE_PATTERNS_MAX);
        assert!(paths.live("", Instant::now() + 2 * RETENTION).is_empty());
    }
}
