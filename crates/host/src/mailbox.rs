//! The core thread's input queue, with one wakeup per drain.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Maximum bytes of queued client requests. Further requests are refused while the core thread is
/// stalled.
const ASKED_BYTES_MAX: usize = 64 << 20;

/// A queue with many writers and one reader that takes everything at once.
pub(crate) struct Mailbox<T> {
    items: Mutex<Vec<T>>,
    woken: AtomicBool,
    /// Whether a task has pushed an item and will wake the reader.
    gathered: AtomicBool,
    notify: Notify,
    /// The number of drains.
    takes: AtomicU64,
    /// Bytes of client requests since the last drain.
    asked: AtomicUsize,
}

impl<T> Mailbox<T> {
    pub fn new() -> Mailbox<T> {
        Mailbox {
            items: Mutex::new(Vec::new()),
            woken: AtomicBool::new(false),
            gathered: AtomicBool::new(false),
            notify: Notify::new(),
            takes: AtomicU64::new(0),
            asked: AtomicUsize::new(0),
        }
    }

    /// Reserves space for a client request of `bytes` bytes, and returns whether it fits.
    pub fn has_room(&self, bytes: usize) -> bool {
        let fits = self.asked.fetch_add(bytes, Ordering::Relaxed) + bytes <= ASKED_BYTES_MAX;
        if !fits {
            self.asked.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// Returns a counter that changes on each drain.
    pub fn takes(&self) -> u64 {
        self.takes.load(Ordering::Acquire)
    }

    pub fn push(&self, item: T) {
        self.items.lock().unwrap_or_else(|e| e.into_inner()).push(item);
        self.wake();
    }

    /// Pushes an item, and yields so that other runnable tasks can push theirs before the reader
    /// wakes. Otherwise the reader would run a turn for each.
    pub async fn push_with_others(&self, item: T) {
        /// Wakes the reader even if the task is cancelled.
        struct Wakes<'a>(&'a Notify);
        impl Drop for Wakes<'_> {
            fn drop(&mut self) {
                self.0.notify_one();
            }
        }
        self.items.lock().unwrap_or_else(|e| e.into_inner()).push(item);
        if !self.gathered.swap(true, Ordering::AcqRel) {
            let _wakes = Wakes(&self.notify);
            tokio::task::yield_now().await;
        }
    }

    pub fn push_all(&self, items: &mut Vec<T>) {
        self.items.lock().unwrap_or_else(|e| e.into_inner()).append(items);
        self.wake();
    }

    fn wake(&self) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            self.notify.notify_one();
        }
    }

    /// Moves all items into `into`, which must be empty.
    pub fn take(&self, into: &mut Vec<T>) {
        self.woken.store(false, Ordering::Release);
        self.gathered.store(false, Ordering::Release);
        std::mem::swap(&mut *self.items.lock().unwrap_or_else(|e| e.into_inner()), into);
        self.asked.store(0, Ordering::Relaxed);
        self.takes.fetch_add(1, Ordering::Release);
    }

    /// Waits until items may be available.
    pub async fn wait(&self) {
        self.notify.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_refused_while_nobody_takes_them() {
        let mailbox = Mailbox::<u8>::new();
        assert!(mailbox.has_room(ASKED_BYTES_MAX - 1) && mailbox.has_room(1));
        assert!(!mailbox.has_room(1));
        let before = mailbox.takes();
        mailbox.take(&mut Vec::new());
        assert!(mailbox.has_room(1) && mailbox.takes() > before);
    }
}
