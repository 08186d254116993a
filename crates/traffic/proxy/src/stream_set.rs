//! Runs the streams of an HTTP/2 connection in the connection's own task.
//!
//! Streams with tasks of their own would contend for the connection's lock, and each response would wake
//! the connection for a write of its own. Here, all responses that are ready share a write.

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use synod_task::BoxFuture;

type Stream = BoxFuture<'static, ()>;

/// The executor that hyper gets. Whoever polls the connection calls [`StreamSet::poll`] afterwards.
#[derive(Clone, Default)]
pub(crate) struct NewStreams(Arc<Mutex<Vec<Stream>>>);

impl NewStreams {
    fn lock(&self) -> MutexGuard<'_, Vec<Stream>> {
        // Ignore poisoning: only one task uses the lock, and no stream runs while it is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for NewStreams {
    fn execute(&self, stream: F) {
        // Behind a proxy, one connection carries the requests of many visitors.
        self.lock().push(Box::pin(AssertUnwindSafe(stream).catch_unwind().map(drop)));
    }
}

/// The open streams. Dropping the set cancels them.
#[derive(Default)]
pub(crate) struct StreamSet {
    new: NewStreams,
    running: FuturesUnordered<Stream>,
}

impl StreamSet {
    pub fn executor(&self) -> NewStreams {
        self.new.clone()
    }

    /// Polls the streams that are new or have been woken.
    pub fn poll(&mut self, cx: &mut Context<'_>) {
        self.running.extend(self.new.lock().drain(..));
        while let Poll::Ready(Some(())) = self.running.poll_next_unpin(cx) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::rt::Executor;
    use std::task::Waker;

    #[test]
    fn panic_ends_only_its_own_stream() {
        let mut streams = StreamSet::default();
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        streams.executor().execute(async { panic!("planted") });
        streams.executor().execute(async { sender.send("answered").unwrap() });

        streams.poll(&mut Context::from_waker(Waker::noop()));

        assert_eq!(receiver.try_recv(), Ok("answered"));
        assert!(streams.running.is_empty());
    }
}
