//! What other threads bring to the core's thread: one queue, one wake per drain.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Bytes of clients' requests that may wait to be taken. While the core's thread stands still,
/// further ones are refused.
const ASKED_BYTES_MAX: usize = 64 << 20;

/// A queue with many writers and one reader that takes everything at once.
pub(crate) struct Mailbox<T> {
    items: Mutex<Vec<T>>,
    woken: AtomicBool,
    /// A task has pushed, and sees to it that the reader is woken.
    gathered: AtomicBool,
    notify: Notify,
    /// How often everything was taken.
    takes: AtomicU64,
    /// Bytes of clients' requests since.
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

    /// Whether a client's request of so many bytes may be pushed.
    pub fn has_room(&self, bytes: usize) -> bool {
        let fits = self.asked.fetch_add(bytes, Ordering::Relaxed) + bytes <= ASKED_BYTES_MAX;
        if !fits {
            self.asked.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// Changes when what was pushed before is taken.
    pub fn takes(&self) -> u64 {
        self.takes.load(Ordering::Acquire)
    }

    pub fn push(&self, item: T) {
        self.items.lock().unwrap_or_else(|e| e.into_inner()).push(item);
        self.wake();
    }

    /// For tasks: the reader is woken when the other tasks that can run now have pushed theirs, too. It would
    /// take a turn for each of them otherwise.
    pub async fn push_with_others(&self, item: T) {
        /// Also if the task ends meanwhile.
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

    /// Moves everything into `into` (empty before).
    pub fn take(&self, into: &mut Vec<T>) {
        self.woken.store(false, Ordering::Release);
        self.gathered.store(false, Ordering::Release);
        std::mem::swap(&mut *self.items.lock().unwrap_or_else(|e| e.into_inner()), into);
        self.asked.store(0, Ordering::Relaxed);
        self.takes.fetch_add(1, Ordering::Release);
    }

    /// Until there may be something to take.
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
