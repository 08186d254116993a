//! Reads of a cell's keys.

use crate::access::permit_range;
use crate::error::STOPPED;
use crate::{Error, Keyspace, LOCKED_KEY_TIMEOUT, ResponseMeta, Result, lock_backoff};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Instant;
use synod_kv_runtime::HostView;
use synod_kv_state::{
    Error as StateError, KeyRange, KeyValue, PreparedTxns, PublishedState, RangeRequest,
    RangeResult,
};
use tokio::sync::Semaphore;

/// Ranges with more pairs are read on a blocking thread.
const INLINE_PAIRS_MAX: usize = 1_000;
/// Ranges with more bytes are read on a blocking thread.
const INLINE_BYTES_MAX: usize = 256 << 10;

impl Keyspace {
    /// Waits until this member has applied everything committed before the call.
    pub async fn barrier(&self) -> Result<()> {
        self.reject_on_learner()?;
        self.handle().barrier().await?;
        self.sync_users().await
    }

    /// Authorizes a read and serves it from this member's state.
    pub async fn read(&self, request: RangeRequest) -> Result<(RangeResult, ResponseMeta)> {
        let published = self.handle().published();
        self.read_as(published, request, |result, meta| (result, meta)).await
    }

    /// Reads a single key.
    pub(crate) async fn read_one(&self, key: Bytes) -> Result<(Option<KeyValue>, ResponseMeta)> {
        let range = KeyRange { key, end: Bytes::new() };
        let (found, meta) = self.read(RangeRequest { range, ..RangeRequest::default() }).await?;
        Ok((found.kvs.into_iter().next(), meta))
    }

    /// Reads from `published` and converts the result with `convert`. Large reads run on a blocking
    /// thread.
    pub async fn read_as<T: Send + 'static>(
        &self,
        published: Arc<PublishedState<HostView>>,
        request: RangeRequest,
        convert: impl FnOnce(RangeResult, ResponseMeta) -> T + Send + 'static,
    ) -> Result<T> {
        permit_range(&self.users(), &request)?;
        let meta = self.response_meta(published.revision(), self.handle().term());
        let inline_result = published.range_if_cheap(&request, INLINE_PAIRS_MAX, INLINE_BYTES_MAX);
        if let Some(result) = inline_result? {
            return Ok(convert(result?, meta));
        }
        let read = self.run_blocking(move || Ok(convert(published.range(&request)??, meta)));
        read.await?
    }

    /// Runs `work`, on a blocking thread if the given numbers of pairs and bytes are large.
    pub async fn run_sized<T: Send + 'static>(
        &self,
        (pairs, bytes): (usize, usize),
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if pairs <= INLINE_PAIRS_MAX && bytes <= INLINE_BYTES_MAX {
            return Ok(work());
        }
        self.run_blocking(work).await
    }

    /// Runs slow work on a blocking thread, with limited concurrency so that it cannot take all CPU
    /// or memory.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        run_blocking_limited(self.large_reads(), work).await
    }

    /// Waits until no cross-cell transaction blocks a read, since such a transaction may be
    /// committed but not yet applied here. Returns the unblocked state, because a newer one may
    /// have new locks.
    pub async fn wait_until_readable(
        &self,
        is_blocked: impl Fn(&PreparedTxns) -> bool,
    ) -> Result<Arc<PublishedState<HostView>>> {
        let started = Instant::now();
        loop {
            let published = self.handle().published();
            if !is_blocked(published.prepared_txns()) {
                return Ok(published);
            }
            if started.elapsed() > LOCKED_KEY_TIMEOUT {
                return Err(Error::from(StateError::Locked));
            }
            tokio::time::sleep(lock_backoff(started.elapsed())).await;
        }
    }
}

/// Runs `work` on a blocking thread once the semaphore has a permit.
pub(crate) async fn run_blocking_limited<T: Send + 'static>(
    semaphore: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let permit = semaphore.clone().acquire_owned().await.map_err(|_| STOPPED)?;
    let task = synod_task::spawn_blocking(move || {
        let output = work();
        drop(permit);
        output
    });
    task.await.map_err(|_| STOPPED)
}
