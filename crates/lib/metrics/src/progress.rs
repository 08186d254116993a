//! A register of this process's background loops, which shows the ones that have stopped.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// By ID: a loop's name, its last progress, and how long it may take until the next.
type Loops = BTreeMap<u64, (&'static str, Instant, Duration)>;

fn loops() -> MutexGuard<'static, Loops> {
    static LOOPS: Mutex<Loops> = Mutex::new(Loops::new());
    LOOPS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A loop's entry in the register. Dropping it removes the entry, unless the loop has panicked.
pub struct Progress {
    id: u64,
    name: &'static str,
}

impl Progress {
    /// `name` completes the sentence "… has stopped", such as `rule evaluation`.
    pub fn new(name: &'static str) -> Progress {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Progress { id: NEXT_ID.fetch_add(1, Relaxed), name }
    }

    /// Records progress, and promises more within `limit`.
    pub fn expect_within(&self, limit: Duration) {
        loops().insert(self.id, (self.name, Instant::now(), limit));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.expect_within(Duration::ZERO);
        } else {
            loops().remove(&self.id);
        }
    }
}

/// Returns the loops that are overdue, with the seconds since their last progress.
pub fn stalled() -> BTreeMap<String, u64> {
    let loops = loops();
    let overdue = loops.values().filter(|(_, last, limit)| last.elapsed() >= *limit);
    overdue.map(|(name, last, _)| ((*name).to_owned(), last.elapsed().as_secs())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_and_panicked_loops_are_stalled_but_finished_ones_are_not() {
        let [busy, overdue, finished] = ["busy", "overdue", "finished"].map(Progress::new);
        busy.expect_within(Duration::from_secs(3_600));
        overdue.expect_within(Duration::ZERO);
        finished.expect_within(Duration::ZERO);
        drop(finished);
        let panicked = std::panic::catch_unwind(|| {
            let _progress = Progress::new("panicked");
            std::panic::resume_unwind(Box::new(()));
        });
        assert!(panicked.is_err());
        assert_eq!(Vec::from_iter(stalled().into_keys()), ["overdue", "panicked"]);
    }
}
