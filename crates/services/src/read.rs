//! Reads of a cell's keys.

use crate::access::permit_range;
use crate::error::STOPPED;
use crate::{Error, Keyspace, LOCKED_WITHIN, Result, Stamp, pause};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Instant;
use synod_host::HostView;
use synod_mvcc::{
    Error as StateError, KeyRange, KeyValue, Parts, Published, RangeRequest, RangeResult,
};
use tokio::sync::Semaphore;

/// Ranges of more pairs than this are read on another thread.
const INLINE_MAX: usize = 1_000;
/// And so are those of more bytes.
const INLINE_BYTES_MAX: usize = 256 << 10;

impl Keyspace {
    /// Waits until this member has all that was agreed on before.
    pub async fn barrier(&self) -> Result<()> {
        self.refuse_on_learner()?;
        self.handle().barrier().await?;
        self.learn_users().await
    }

    /// Reads what is published here, if whoever asks may.
    pub async fn read(&self, request: RangeRequest) -> Result<(RangeResult, Stamp)> {
        let published = self.handle().published();
        self.read_as(published, request, |result, at| (result, at)).await
    }

    /// The pair of one key, and as of when.
    pub(crate) async fn read_one(&self, key: Bytes) -> Result<(Option<KeyValue>, Stamp)> {
        let range = KeyRange { key, end: Bytes::new() };
        let (found, at) = self.read(RangeRequest { range, ..RangeRequest::default() }).await?;
        Ok((found.kvs.into_iter().next(), at))
    }

    /// Reads a state and makes something of it; if that is much, on a thread for it.
    pub async fn read_as<T: Send + 'static>(
        &self,
        published: Arc<Published<HostView>>,
        request: RangeRequest,
        make: impl FnOnce(RangeResult, Stamp) -> T + Send + 'static,
    ) -> Result<T> {
        permit_range(&self.users(), &request)?;
        let at = self.stamp(published.revision(), self.handle().term());
        let few = published.range_of_few(&request, INLINE_MAX, INLINE_BYTES_MAX);
        if let Some(result) = few? {
            return Ok(make(result?, at));
        }
        let read = self.beside(move || Ok(make(published.range(&request)??, at)));
        read.await?
    }

    /// Makes something of so many pairs with so many bytes; if that is much, on a thread for it.
    pub async fn make_of<T: Send + 'static>(
        &self,
        (pairs, bytes): (usize, usize),
        make: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if pairs <= INLINE_MAX && bytes <= INLINE_BYTES_MAX {
            return Ok(make());
        }
        self.beside(make).await
    }

    /// Does long work on a thread for it, as soon as one may run: they must not take all
    /// processors, nor all memory, from the others.
    pub async fn beside<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        within(self.long_reads(), work).await
    }

    /// Waits until no transaction over several cells stands in a reader's way: it may be
    /// committed already, and not yet be seen here. Gives the state in which none does; a newer
    /// one may have the next transaction's locks.
    pub async fn until_readable(
        &self,
        bars: impl Fn(&Parts) -> bool,
    ) -> Result<Arc<Published<HostView>>> {
        let begun = Instant::now();
        loop {
            let published = self.handle().published();
            if !bars(published.parts()) {
                return Ok(published);
            }
            if begun.elapsed() > LOCKED_WITHIN {
                return Err(Error::from(StateError::Locked));
            }
            tokio::time::sleep(pause(begun.elapsed())).await;
        }
    }
}

/// Does work on a thread for it, as soon as there is a place.
pub(crate) async fn within<T: Send + 'static>(
    places: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let turn = places.clone().acquire_owned().await.map_err(|_| STOPPED)?;
    let done = tokio::task::spawn_blocking(move || {
        let done = work();
        drop(turn);
        done
    });
    done.await.map_err(|_| STOPPED)
}
