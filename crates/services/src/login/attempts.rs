//! Throttles password guessing. Repeated failures cause exponential backoff, and each address
//! hashes one password at a time, so other clients can still log in.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The initial backoff, which doubles with each further failure.
const PAUSE: Duration = Duration::from_secs(1);
/// The age at which failures are forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);
/// Maximum number of tracked (user, address) pairs.
const KEPT: usize = 10_000;
/// Maximum requests per address that wait for hashing.
const WAITING_MAX: usize = 32;

/// Wrong passwords for one user from one address.
struct Wrong {
    count: u32,
    last: Instant,
}

/// The reason a password was rejected.
#[derive(Clone, Copy)]
pub(super) enum Refused {
    /// The password is wrong or the user does not exist.
    Wrong,
    /// The user is in backoff for this address.
    Paused,
    /// Too many requests from this address are waiting.
    Busy,
}

/// The metric labels, in the order of [`Refused`].
const REASONS: [&str; 3] = ["wrong", "paused", "busy"];

/// The tracker of failed logins.
pub(super) struct Attempts {
    /// The consecutive failures allowed without backoff, to tolerate typos.
    free: u32,
    pause_max: Duration,
    refused: [AtomicU64; REASONS.len()],
    wrong: Mutex<HashMap<(String, IpAddr), Wrong>>,
    lines: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(|e| e.into_inner())
}

impl Attempts {
    /// Creates a tracker whose backoff starts after `free` failures and grows to `pause_max_s`
    /// seconds.
    pub fn new(free: u32, pause_max_s: u64) -> Attempts {
        Attempts {
            free,
            pause_max: Duration::from_secs(pause_max_s),
            refused: Default::default(),
            wrong: Mutex::default(),
            lines: Mutex::default(),
        }
    }

    /// Counts a rejected password.
    pub fn refuse(&self, why: Refused) {
        self.refused[why as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of rejected passwords, by reason.
    pub fn refused(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.refused.iter().map(|count| count.load(Ordering::Relaxed));
        REASONS.into_iter().zip(counts)
    }

    /// Returns the remaining backoff for this user and address.
    pub fn pause(&self, user: &str, from: IpAddr, now: Instant) -> Option<Duration> {
        let wrong = lock(&self.wrong);
        let known = wrong.get(&(user.to_owned(), from))?;
        let over = known.count.checked_sub(self.free + 1)?;
        let pause = (PAUSE * 2u32.saturating_pow(over.min(30))).min(self.pause_max);
        (known.last + pause).checked_duration_since(now).filter(|left| !left.is_zero())
    }

    /// Records the result of a password check.
    pub fn tried(&self, user: &str, from: IpAddr, right: bool, now: Instant) {
        let (mut wrong, key) = (lock(&self.wrong), (user.to_owned(), from));
        if right {
            wrong.remove(&key);
            return;
        }
        self.refuse(Refused::Wrong);
        if wrong.len() >= KEPT {
            wrong.retain(|_, wrong| now.duration_since(wrong.last) < FORGOTTEN_AFTER);
        }
        if wrong.len() >= KEPT {
            let oldest = wrong.iter().min_by_key(|(_, wrong)| wrong.last).map(|(key, _)| key);
            let oldest = oldest.cloned();
            oldest.map(|key| wrong.remove(&key));
        }
        let known = wrong.entry(key).or_insert(Wrong { count: 0, last: now });
        let old = now.duration_since(known.last) > FORGOTTEN_AFTER;
        *known = Wrong { count: if old { 1 } else { known.count + 1 }, last: now };
    }

    /// Returns the semaphore that serializes an address's hashing, or `None` if too many requests
    /// are waiting.
    pub fn line(&self, from: IpAddr) -> Option<Arc<Semaphore>> {
        let mut lines = lock(&self.lines);
        // Drop semaphores that only this map references.
        lines.retain(|_, line| Arc::strong_count(line) > 1);
        let line = lines.entry(from).or_insert_with(|| Arc::new(Semaphore::new(1)));
        (Arc::strong_count(line) <= WAITING_MAX).then(|| line.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_by_user_and_address() {
        let (all, begun) = (Attempts::new(3, 30), Instant::now());
        let (a, b): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let mut pauses = Vec::new();
        for _ in 0..10 {
            all.tried("ann", a, false, begun);
            pauses.push(all.pause("ann", a, begun).map_or(0, |pause| pause.as_secs()));
        }
        assert_eq!(pauses, [0, 0, 0, 1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(all.pause("ann", b, begun), None);
        assert_eq!(all.pause("bob", a, begun), None);
        assert_eq!(all.pause("ann", a, begun + Duration::from_secs(30)), None);
        all.tried("ann", a, true, begun);
        assert_eq!(all.pause("ann", a, begun), None);
        for n in 0..2 * KEPT {
            all.tried(&n.to_string(), a, false, begun);
        }
        assert_eq!(lock(&all.wrong).len(), KEPT);
        // Without a pause there is none.
        let none = Attempts::new(0, 0);
        none.tried("ann", a, false, begun);
        assert_eq!(none.pause("ann", a, begun), None);
    }

    #[test]
    fn one_address_fills_its_own_line_only() {
        let all = Attempts::new(3, 30);
        let a = [10, 0, 0, 1].into();
        let waiting: Vec<_> = (0..40).filter_map(|_| all.line(a)).collect();
        assert_eq!(waiting.len(), WAITING_MAX);
        assert!(all.line([10, 0, 0, 2].into()).is_some());
        drop(waiting);
        assert!(all.line(a).is_some());
    }
}
