//! Recent request load by client and request kind, for diagnosing the source of load.
//!
//! Most requests are fast. One in [`SAMPLE_EVERY`] of these is sampled and weighted accordingly, and the
//! others cost one atomic addition.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The length of a window. Reports cover the current and the previous window.
const WINDOW: Duration = Duration::from_secs(5);
/// The maximum number of kinds tracked per window. Heavy clients appear early enough to be
/// included.
const KINDS_MAX: usize = 256;
/// Requests faster than this are sampled at one in `SAMPLE_EVERY`, which is prime because clients are
/// periodic.
const FAST_US: u64 = 1_000;
const SAMPLE_EVERY: u64 = 13;
/// The maximum stored length of a key or path, in bytes.
const KEY_BYTES_MAX: usize = 64;

/// The load from one client for one kind of request.
#[derive(Clone, PartialEq, Debug)]
pub struct ClientLoad {
    /// The client's address, prefixed with the user name if known.
    pub client: String,
    /// The method or path.
    pub call: String,
    /// The key prefix.
    pub keys: String,
    /// Requests per second.
    pub rate: f64,
    /// The mean number of requests in flight.
    pub in_flight: f64,
}

/// The key by which requests are aggregated.
#[derive(PartialEq, Eq, Hash)]
pub struct LoadKey {
    from: IpAddr,
    user: Option<Arc<str>>,
    call: String,
    keys: Vec<u8>,
}

impl LoadKey {
    /// Creates the aggregation key of a request. For plain HTTP, `call` is the path.
    pub fn new(from: IpAddr, user: Option<Arc<str>>, call: &str, key: &[u8]) -> LoadKey {
        let call = leading_segments(call.as_bytes(), 3);
        let keys = key_prefix(key).to_vec();
        LoadKey { from, user, call: String::from_utf8_lossy(call).into_owned(), keys }
    }
}

#[derive(Clone, Copy, Default)]
struct Sum {
    requests: u64,
    us: u64,
}

impl Sum {
    fn add(&mut self, other: Sum) {
        self.requests += other.requests;
        self.us += other.us;
    }
}

struct Window {
    started: Instant,
    kinds: HashMap<LoadKey, Sum>,
    total: Sum,
}

impl Default for Window {
    fn default() -> Window {
        Window { started: Instant::now(), kinds: HashMap::new(), total: Sum::default() }
    }
}

/// A sliding-window tracker of request load.
#[derive(Default)]
pub struct LoadTracker {
    fast_requests: AtomicU64,
    /// The current and the previous window.
    windows: Mutex<(Window, Option<Window>)>,
    /// The number of stalled streams per client that is not reading.
    stalled: Mutex<HashMap<IpAddr, u64>>,
}

/// Returns the first `count` segments of a path with their trailing slashes, or the whole path if
/// it is shorter.
fn leading_segments(path: &[u8], count: usize) -> &[u8] {
    let slashes = path.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let end = slashes.map(|(pos, _)| pos + 1).nth(count - 1).unwrap_or(path.len());
    &path[..end.min(KEY_BYTES_MAX)]
}

/// Returns a key's grouping prefix: its directory up to two levels deep, or the key without a
/// numeric suffix.
pub(crate) fn key_prefix(key: &[u8]) -> &[u8] {
    let two_segments = leading_segments(key, 2);
    match two_segments.iter().rposition(|byte| *byte == b'/') {
        Some(pos @ 1..) => &two_segments[..=pos],
        _ => {
            &two_segments[..two_segments
                .iter()
                .rposition(|byte| !byte.is_ascii_digit())
                .map_or(0, |pos| pos + 1)]
        }
    }
}

impl LoadTracker {
    fn windows(&self) -> MutexGuard<'_, (Window, Option<Window>)> {
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        let age = windows.0.started.elapsed();
        if age >= WINDOW {
            let last = std::mem::take(&mut windows.0);
            windows.1 = Some(last).filter(|_| age < 2 * WINDOW);
        }
        windows
    }

    /// Records a request that took `us` microseconds. Fast requests are sampled.
    pub fn record(&self, us: u64, kind: impl FnOnce() -> Option<LoadKey>) {
        let weight = match us {
            FAST_US.. => 1,
            _ if !self.fast_requests.fetch_add(1, Relaxed).is_multiple_of(SAMPLE_EVERY) => return,
            _ => SAMPLE_EVERY,
        };
        if let Some(kind) = kind() {
            self.add(kind, Sum { requests: weight, us: us * weight });
        }
    }

    /// Records a rare request without sampling.
    pub fn record_unsampled(&self, us: u64, kind: LoadKey) {
        self.add(kind, Sum { requests: 1, us });
    }

    fn add(&self, kind: LoadKey, sum: Sum) {
        let mut windows = self.windows();
        windows.0.total.add(sum);
        let has_capacity = windows.0.kinds.len() < KINDS_MAX;
        match windows.0.kinds.get_mut(&kind) {
            Some(known) => known.add(sum),
            None if has_capacity => drop(windows.0.kinds.insert(kind, sum)),
            None => {}
        }
    }

    /// Returns the `count` heaviest recent kinds, the total requests per second, and the mean total
    /// in flight.
    pub fn heaviest(&self, count: usize) -> (Vec<ClientLoad>, f64, f64) {
        let windows = self.windows();
        let mut sums = HashMap::new();
        let mut total = Sum::default();
        let since = windows.1.as_ref().unwrap_or(&windows.0).started;
        for window in [Some(&windows.0), windows.1.as_ref()].into_iter().flatten() {
            total.add(window.total);
            for (kind, sum) in &window.kinds {
                sums.entry(kind).or_insert(Sum::default()).add(*sum);
            }
        }
        let seconds = since.elapsed().as_secs_f64().max(1.0);
        let rates = |sum: Sum| (sum.requests as f64 / seconds, sum.us as f64 / 1e6 / seconds);
        let to_client_load = |(kind, sum): (&LoadKey, Sum)| {
            let (rate, in_flight) = rates(sum);
            let client = match kind.user.as_deref().filter(|user| !user.is_empty()) {
                Some(user) => format!("{user}@{}", kind.from),
                None => kind.from.to_string(),
            };
            let keys = kind.keys.escape_ascii().to_string();
            ClientLoad { client, call: kind.call.clone(), keys, rate, in_flight }
        };
        let mut loads: Vec<ClientLoad> = sums.into_iter().map(to_client_load).collect();
        // Rank by share of request rate plus share of concurrency.
        let share = |part: f64, total: f64| if total > 0.0 { part / total } else { 0.0 };
        let (rate, in_flight) = rates(total);
        let weight = |to_client_load: &ClientLoad| {
            share(to_client_load.rate, rate) + share(to_client_load.in_flight, in_flight)
        };
        loads.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
        loads.truncate(count);
        (loads, rate, in_flight)
    }

    /// Counts a stream as stalled by its client until the guard is dropped.
    pub fn mark_stalled(self: &Arc<Self>, from: IpAddr) -> StallGuard {
        *self.stalled().entry(from).or_default() += 1;
        StallGuard(self.clone(), from)
    }

    fn stalled(&self) -> MutexGuard<'_, HashMap<IpAddr, u64>> {
        self.stalled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the clients that are not reading, each with its number of stalled streams.
    pub fn stalled_clients(&self) -> Vec<(IpAddr, u64)> {
        self.stalled().iter().map(|(from, streams)| (*from, *streams)).collect()
    }
}

/// The guard returned by [`LoadTracker::mark_stalled`].
pub struct StallGuard(Arc<LoadTracker>, IpAddr);

impl Drop for StallGuard {
    fn drop(&mut self) {
        let mut stalled = self.0.stalled();
        if let Some(streams) = stalled.get_mut(&self.1) {
            *streams -= 1;
            if *streams == 0 {
                stalled.remove(&self.1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busiest_client_is_listed_first() {
        let demand = LoadTracker::default();
        let one = [10, 0, 0, 7].into();
        let other = [10, 0, 0, 8].into();
        let user: Option<Arc<str>> = Some("ann".into());
        for i in 0..1_300 {
            let key = format!("/jobs/all/{i}");
            demand.record(200, || Some(LoadKey::new(one, None, "Range", key.as_bytes())));
        }
        for _ in 0..10 {
            demand.record(2_000, || Some(LoadKey::new(other, user.clone(), "Put", b"plain")));
        }
        let (all, rate, open) = demand.heaviest(5);
        let seen: Vec<_> = all.iter().map(|a| (&*a.client, &*a.call, &*a.keys)).collect();
        assert_eq!(seen, [("10.0.0.7", "Range", "/jobs/all/"), ("ann@10.0.0.8", "Put", "plain")]);
        // One request in thirteen was sampled. The elapsed time is rounded up to one second.
        assert!((all[0].rate - 1_300.0).abs() < 1.0 && (rate - 1_310.0).abs() < 1.0, "{all:?}");
        assert!((open - 0.28).abs() < 0.01, "{open}");
    }

    #[test]
    fn keys_are_grouped_by_common_prefix() {
        for (key, wanted) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("jobs/7", "jobs/"),
            ("jobs/7/", "jobs/7/"),
            ("/a", "/a"),
            ("/a/b", "/a/"),
            ("key-0012", "key-"),
            ("a/b/c/d", "a/b/"),
            ("", ""),
            ("/", "/"),
        ] {
            assert_eq!(key_prefix(key.as_bytes()), wanted.as_bytes(), "{key}");
        }
        assert_eq!(key_prefix(&[b'x'; 100]).len(), KEY_BYTES_MAX);
    }

    #[test]
    fn client_is_stalled_while_any_stream_is_stalled() {
        let demand = Arc::<LoadTracker>::default();
        let from = [10, 0, 0, 7].into();
        let a = demand.mark_stalled(from);
        let b = demand.mark_stalled(from);
        assert_eq!(demand.stalled_clients(), [(from, 2)]);
        drop(a);
        assert_eq!(demand.stalled_clients(), [(from, 1)]);
        drop(b);
        assert_eq!(demand.stalled_clients(), []);
    }
}
