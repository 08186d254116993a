//! Recent request load by client and request kind, for diagnosing the source of load.
//!
//! Most requests are fast. One in [`RARER`] of these is sampled and weighted accordingly, and the
//! others cost one atomic addition.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The length of a window. Reports cover the current and the previous window.
const SPAN: Duration = Duration::from_secs(5);
/// The maximum number of kinds tracked per window. Heavy clients appear early enough to be
/// included.
const KINDS_MAX: usize = 256;
/// Requests faster than this are sampled at one in `RARER`, which is prime because clients are
/// periodic.
const QUICK_US: u64 = 1_000;
const RARER: u64 = 13;
/// The maximum stored length of a key or path, in bytes.
const KEYS_BYTES: usize = 64;

/// The load from one client for one kind of request.
#[derive(Clone, PartialEq, Debug)]
pub struct Asked {
    /// The client's address, prefixed with the user name if known.
    pub client: String,
    /// The method or path.
    pub call: String,
    /// The key prefix.
    pub keys: String,
    /// Requests per second.
    pub rate: f64,
    /// The mean number of requests in flight.
    pub open: f64,
}

/// The key by which requests are aggregated.
#[derive(PartialEq, Eq, Hash)]
pub struct Kind {
    from: IpAddr,
    user: Option<Arc<str>>,
    call: String,
    keys: Vec<u8>,
}

impl Kind {
    /// Creates the aggregation key of a request. For plain HTTP, `call` is the path.
    pub fn new(from: IpAddr, user: Option<Arc<str>>, call: &str, key: &[u8]) -> Kind {
        let (call, keys) = (parts(call.as_bytes(), 3), common(key).to_vec());
        Kind { from, user, call: String::from_utf8_lossy(call).into_owned(), keys }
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

struct Span {
    begun: Instant,
    kinds: HashMap<Kind, Sum>,
    all: Sum,
}

impl Default for Span {
    fn default() -> Span {
        Span { begun: Instant::now(), kinds: HashMap::new(), all: Sum::default() }
    }
}

/// A sliding-window tracker of request load.
#[derive(Default)]
pub struct Demand {
    quick: AtomicU64,
    /// The current and the previous window.
    spans: Mutex<(Span, Option<Span>)>,
    /// The number of stalled streams per client that is not reading.
    deaf: Mutex<HashMap<IpAddr, u64>>,
}

/// Returns the first `count` segments of a path with their trailing slashes, or the whole path if
/// it is shorter.
fn parts(path: &[u8], count: usize) -> &[u8] {
    let slashes = path.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let end = slashes.map(|(at, _)| at + 1).nth(count - 1).unwrap_or(path.len());
    &path[..end.min(KEYS_BYTES)]
}

/// Returns a key's grouping prefix: its directory up to two levels deep, or the key without a
/// numeric suffix.
fn common(key: &[u8]) -> &[u8] {
    let two = parts(key, 2);
    match two.iter().rposition(|byte| *byte == b'/') {
        Some(at @ 1..) => &two[..=at],
        _ => &two[..two.iter().rposition(|byte| !byte.is_ascii_digit()).map_or(0, |at| at + 1)],
    }
}

impl Demand {
    fn spans(&self) -> MutexGuard<'_, (Span, Option<Span>)> {
        let mut spans = self.spans.lock().unwrap_or_else(PoisonError::into_inner);
        let age = spans.0.begun.elapsed();
        if age >= SPAN {
            let last = std::mem::take(&mut spans.0);
            spans.1 = Some(last).filter(|_| age < 2 * SPAN);
        }
        spans
    }

    /// Records a request that took `us` microseconds. Fast requests are sampled.
    pub fn note(&self, us: u64, kind: impl FnOnce() -> Option<Kind>) {
        let stands_for = match us {
            QUICK_US.. => 1,
            _ if !self.quick.fetch_add(1, Relaxed).is_multiple_of(RARER) => return,
            _ => RARER,
        };
        if let Some(kind) = kind() {
            self.add(kind, Sum { requests: stands_for, us: us * stands_for });
        }
    }

    /// Records a rare request without sampling.
    pub fn note_each(&self, us: u64, kind: Kind) {
        self.add(kind, Sum { requests: 1, us });
    }

    fn add(&self, kind: Kind, sum: Sum) {
        let mut spans = self.spans();
        spans.0.all.add(sum);
        let room = spans.0.kinds.len() < KINDS_MAX;
        match spans.0.kinds.get_mut(&kind) {
            Some(known) => known.add(sum),
            None if room => drop(spans.0.kinds.insert(kind, sum)),
            None => {}
        }
    }

    /// Returns the `count` heaviest recent kinds, the total requests per second, and the mean total
    /// in flight.
    pub fn most(&self, count: usize) -> (Vec<Asked>, f64, f64) {
        let spans = self.spans();
        let (mut sums, mut all) = (HashMap::new(), Sum::default());
        let since = spans.1.as_ref().unwrap_or(&spans.0).begun;
        for span in [Some(&spans.0), spans.1.as_ref()].into_iter().flatten() {
            all.add(span.all);
            for (kind, sum) in &span.kinds {
                sums.entry(kind).or_insert(Sum::default()).add(*sum);
            }
        }
        let seconds = since.elapsed().as_secs_f64().max(1.0);
        let rates = |sum: Sum| (sum.requests as f64 / seconds, sum.us as f64 / 1e6 / seconds);
        let asked = |(kind, sum): (&Kind, Sum)| {
            let (rate, open) = rates(sum);
            let client = match kind.user.as_deref().filter(|user| !user.is_empty()) {
                Some(user) => format!("{user}@{}", kind.from),
                None => kind.from.to_string(),
            };
            let keys = kind.keys.escape_ascii().to_string();
            Asked { client, call: kind.call.clone(), keys, rate, open }
        };
        let mut found: Vec<Asked> = sums.into_iter().map(asked).collect();
        // Rank by share of request rate plus share of concurrency.
        let part = |of: f64, all: f64| if all > 0.0 { of / all } else { 0.0 };
        let (rate, open) = rates(all);
        let weight = |asked: &Asked| part(asked.rate, rate) + part(asked.open, open);
        found.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
        found.truncate(count);
        (found, rate, open)
    }

    /// Counts a stream as stalled by its client until the guard is dropped.
    pub fn is_deaf(self: &Arc<Self>, from: IpAddr) -> Deaf {
        *self.deaf().entry(from).or_default() += 1;
        Deaf(self.clone(), from)
    }

    fn deaf(&self) -> MutexGuard<'_, HashMap<IpAddr, u64>> {
        self.deaf.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the clients that are not reading, each with its number of stalled streams.
    pub fn all_deaf(&self) -> Vec<(IpAddr, u64)> {
        self.deaf().iter().map(|(from, streams)| (*from, *streams)).collect()
    }
}

/// The guard returned by [`Demand::is_deaf`].
pub struct Deaf(Arc<Demand>, IpAddr);

impl Drop for Deaf {
    fn drop(&mut self) {
        let mut deaf = self.0.deaf();
        if let Some(streams) = deaf.get_mut(&self.1) {
            *streams -= 1;
            if *streams == 0 {
                deaf.remove(&self.1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_for_most_comes_first() {
        let demand = Demand::default();
        let (one, other) = ([10, 0, 0, 7].into(), [10, 0, 0, 8].into());
        let user: Option<Arc<str>> = Some("ann".into());
        for i in 0..1_300 {
            let key = format!("/jobs/all/{i}");
            demand.note(200, || Some(Kind::new(one, None, "Range", key.as_bytes())));
        }
        for _ in 0..10 {
            demand.note(2_000, || Some(Kind::new(other, user.clone(), "Put", b"plain")));
        }
        let (all, rate, open) = demand.most(5);
        let seen: Vec<_> = all.iter().map(|a| (&*a.client, &*a.call, &*a.keys)).collect();
        assert_eq!(seen, [("10.0.0.7", "Range", "/jobs/all/"), ("ann@10.0.0.8", "Put", "plain")]);
        // One in thirteen was looked at, for all; the time is less than a second, and counts as one.
        assert!((all[0].rate - 1_300.0).abs() < 1.0 && (rate - 1_310.0).abs() < 1.0, "{all:?}");
        assert!((open - 0.28).abs() < 0.01, "{open}");
    }

    #[test]
    fn keys_of_one_kind_are_one() {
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
            assert_eq!(common(key.as_bytes()), wanted.as_bytes(), "{key}");
        }
        assert_eq!(common(&[b'x'; 100]).len(), KEYS_BYTES);
    }

    #[test]
    fn a_client_is_deaf_as_long_as_one_of_its_streams() {
        let demand = Arc::<Demand>::default();
        let from = [10, 0, 0, 7].into();
        let (a, b) = (demand.is_deaf(from), demand.is_deaf(from));
        assert_eq!(demand.all_deaf(), [(from, 2)]);
        drop(a);
        assert_eq!(demand.all_deaf(), [(from, 1)]);
        drop(b);
        assert_eq!(demand.all_deaf(), []);
    }
}
