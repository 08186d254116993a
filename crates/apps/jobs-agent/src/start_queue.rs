//! Runs the blocking steps of starting a task outside the async worker threads, which must stay
//! free to renew the session.

use std::io;
use tokio::sync::Semaphore;

/// Maximum steps at a time, so that a burst of starts cannot starve the node of CPU.
const CONCURRENT_MAX: usize = 4;

static SLOTS: Semaphore = Semaphore::const_new(CONCURRENT_MAX);

/// Waits for a free slot, and runs `step` on a blocking thread.
pub(crate) async fn run<T: Send + 'static>(
    step: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let _slot = SLOTS.acquire().await.map_err(io::Error::other)?;
    synod_task::spawn_blocking(step).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use std::time::Duration;

    /// The test's runtime has one thread, so the message can be sent only if the step leaves it free.
    #[tokio::test]
    async fn blocked_start_does_not_block_the_runtime() {
        let (renew, renewed) = mpsc::channel();
        let step = move || renewed.recv_timeout(Duration::from_secs(30)).map_err(io::Error::other);
        let renewal = async move {
            tokio::task::yield_now().await;
            renew.send("renewed").unwrap();
        };
        let (received, ()) = tokio::join!(run(step), renewal);
        assert_eq!(received.unwrap(), "renewed");
    }
}
