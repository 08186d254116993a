//! The core thread's input queue, with one wakeup per drain.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Maximum bytes of queued client requests. Further requests are refused while the core thread is
/// stalled.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// A queue with many writers and one reader that takes everything at once.
pub(crate) struct Mailbox<T> {
    items: Mutex<Vec<T>>,
    woken: AtomicBool,
    /// Whether a task has pushed an item and will wake the reader.
    wake_pending: AtomicBool,
    notify: Notify,
    /// The number of drains.
    drains: AtomicU64,
    /// Bytes of client requests since the last drain.
    request_bytes: AtomicUsize,
}

impl<T> Mailbox<T> {
    pub fn new() -> Mailbox<T> {
        Mailbox {
            items: Mutex::new(Vec::new()),
            woken: AtomicBool::new(false),
            wake_pending: AtomicBool::new(false),
            notify: Notify::new(),
            drains: AtomicU64::new(0),
            request_bytes: AtomicUsize::new(0),
        }
    }

    /// Reserves space for a client request of `bytes` bytes, and returns whether it fits.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let has_capacity =
            self.request_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= REQUEST_BYTES_MAX;
        if !has_capacity {
            self.request_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        has_capacity
    }

    /// Returns a counter that changes on each drain.
    pub fn drains(&self) -> u64 {
        self.drains.load(Ordering::Acquire)
    }

    pub fn push(&self, item: T) {
        self.items.lock().unwrap_or_else(|e| e.into_inner()).push(item);
        self.wake();
    }

    /// Pushes an item, and yields so that other runnable tasks can push theirs before the reader
    /// wakes. Otherwise the reader would run a turn for each.
    pub async fn push_batched(&self, item: T) {
        /// Wakes the reader even if the task is cancelled.
        struct WakeOnDrop<'a>(&'a Notify);
        impl Drop for WakeOnDrop<'_> {
            fn drop(&mut self) {
                self.0.notify_one();
            }
        }
        self.items.lock().unwrap_or_else(|e| e.into_inner()).push(item);
        if !self.wake_pending.swap(true, Ordering::AcqRel) {
            let _wake_guard = WakeOnDrop(&self.notify);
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
    pub fn drain_into(&self, into: &mut Vec<T>) {
        self.woken.store(false, Ordering::Release);
        self.wake_pending.store(false, Ordering::Release);
        std::mem::swap(&mut *self.items.lock().unwrap_or_else(|e| e.into_inner()), into);
        self.request_bytes.store(0, Ordering::Relaxed);
        self.drains.fetch_add(1, Ordering::Release);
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
    fn full_mailbox_refuses_requests_until_drained() {
        let mailbox = Mailbox::<u8>::new();
        assert!(mailbox.try_reserve(REQUEST_BYTES_MAX - 1) && mailbox.try_reserve(1));
        assert!(!mailbox.try_reserve(1));
        let before = mailbox.drains();
        mailbox.drain_into(&mut Vec::new());
        assert!(mailbox.try_reserve(1) && mailbox.drains() > before);
    }
}
