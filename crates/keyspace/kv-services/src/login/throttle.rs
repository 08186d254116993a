//! Throttles password guessing. Repeated failures cause exponential backoff, and each address
//! hashes one password at a time, so other clients can still log in.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The initial backoff, which doubles with each further failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// The age at which failures are forgotten.
const FAILURE_TTL: Duration = Duration::from_secs(600);
/// Maximum number of tracked (user, address) pairs.
const TRACKED_MAX: usize = 10_000;
/// Maximum requests per address that wait for hashing.
const WAITING_MAX: usize = 32;

/// Wrong passwords for one user from one address.
struct Failures {
    count: u32,
    last: Instant,
}

/// The reason a password was rejected.
#[derive(Clone, Copy)]
pub(super) enum LoginRejection {
    /// The password is wrong or the user does not exist.
    WrongPassword,
    /// The user is in backoff for this address.
    InBackoff,
    /// Too many requests from this address are waiting.
    Busy,
}

/// The metric labels, in the order of [`LoginRejection`].
const REASONS: [&str; 3] = ["wrong", "paused", "busy"];

/// The tracker of failed logins.
pub(super) struct LoginThrottle {
    /// The consecutive failures allowed without backoff, to tolerate typos.
    free_attempts: u32,
    backoff_max: Duration,
    rejections: [AtomicU64; REASONS.len()],
    failures: Mutex<HashMap<(String, IpAddr), Failures>>,
    hash_queues: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|e| e.into_inner())
}

impl LoginThrottle {
    /// Creates a tracker whose backoff starts after `free_attempts` failures and grows to
    /// `backoff_max_s` seconds.
    pub fn new(free_attempts: u32, backoff_max_s: u64) -> LoginThrottle {
        LoginThrottle {
            free_attempts,
            backoff_max: Duration::from_secs(backoff_max_s),
            rejections: Default::default(),
            failures: Mutex::default(),
            hash_queues: Mutex::default(),
        }
    }

    /// Counts a rejected password.
    pub fn count_rejection(&self, reason: LoginRejection) {
        self.rejections[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of rejected passwords, by reason.
    pub fn rejections(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.rejections.iter().map(|count| count.load(Ordering::Relaxed));
        REASONS.into_iter().zip(counts)
    }

    /// Returns the remaining backoff for this user and address.
    pub fn remaining_backoff(&self, user: &str, from: IpAddr, now: Instant) -> Option<Duration> {
        let failures = lock(&self.failures);
        let history = failures.get(&(user.to_owned(), from))?;
        let excess = history.count.checked_sub(self.free_attempts + 1)?;
        let backoff = (INITIAL_BACKOFF * 2u32.saturating_pow(excess.min(30))).min(self.backoff_max);
        (history.last + backoff).checked_duration_since(now).filter(|left| !left.is_zero())
    }

    /// Records the result of a password check.
    pub fn record_attempt(&self, user: &str, from: IpAddr, is_correct: bool, now: Instant) {
        let (mut failures, key) = (lock(&self.failures), (user.to_owned(), from));
        if is_correct {
            failures.remove(&key);
            return;
        }
        self.count_rejection(LoginRejection::WrongPassword);
        if failures.len() >= TRACKED_MAX {
            failures.retain(|_, failures| now.duration_since(failures.last) < FAILURE_TTL);
        }
        if failures.len() >= TRACKED_MAX {
            let oldest =
                failures.iter().min_by_key(|(_, failures)| failures.last).map(|(key, _)| key);
            let oldest = oldest.cloned();
            oldest.map(|key| failures.remove(&key));
        }
        let history = failures.entry(key).or_insert(Failures { count: 0, last: now });
        let is_expired = now.duration_since(history.last) > FAILURE_TTL;
        *history = Failures { count: if is_expired { 1 } else { history.count + 1 }, last: now };
    }

    /// Returns the semaphore that serializes an address's hashing, or `None` if too many requests
    /// are waiting.
    pub fn hash_queue(&self, from: IpAddr) -> Option<Arc<Semaphore>> {
        let mut queues = lock(&self.hash_queues);
        // Drop semaphores that only this map references.
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        let queue = queues.entry(from).or_insert_with(|| Arc::new(Semaphore::new(1)));
        (Arc::strong_count(queue) <= WAITING_MAX).then(|| queue.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_backoff_grows_per_user_and_address() {
        let all = LoginThrottle::new(3, 30);
        let started = Instant::now();
        let (a, b): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let mut pauses = Vec::new();
        for _ in 0..10 {
            all.record_attempt("ann", a, false, started);
            pauses.push(
                all.remaining_backoff("ann", a, started).map_or(0, |backoff| backoff.as_secs()),
            );
        }
        assert_eq!(pauses, [0, 0, 0, 1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(all.remaining_backoff("ann", b, started), None);
        assert_eq!(all.remaining_backoff("bob", a, started), None);
        assert_eq!(all.remaining_backoff("ann", a, started + Duration::from_secs(30)), None);
        all.record_attempt("ann", a, true, started);
        assert_eq!(all.remaining_backoff("ann", a, started), None);
        for n in 0..2 * TRACKED_MAX {
            all.record_attempt(&n.to_string(), a, false, started);
        }
        assert_eq!(lock(&all.failures).len(), TRACKED_MAX);
        // A maximum delay of zero disables the backoff.
        let disabled = LoginThrottle::new(0, 0);
        disabled.record_attempt("ann", a, false, started);
        assert_eq!(disabled.remaining_backoff("ann", a, started), None);
    }

    #[test]
    fn login_queue_is_limited_per_address() {
        let shared_throttle = LoginThrottle::new(3, 30);
        let a = [10, 0, 0, 1].into();
        let waiting: Vec<_> = (0..40).filter_map(|_| shared_throttle.hash_queue(a)).collect();
        assert_eq!(waiting.len(), WAITING_MAX);
        assert!(shared_throttle.hash_queue([10, 0, 0, 2].into()).is_some());
        drop(waiting);
        assert!(shared_throttle.hash_queue(a).is_some());
    }
}
