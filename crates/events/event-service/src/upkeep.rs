//! The loops that seal events, copy them to the object store, and keep them within their budgets.

use crate::{Bucket, DAY_MS, Events, lock, unavailable};
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use synod_clock::now_ms;
use synod_event_store::policy::{Budget, charged_bytes};
use synod_event_store::{FileName, Listing, LocalFile, Partition};
use synod_events::Error;
use tokio::time::{sleep, timeout};

/// With two ticks and the upload, events leave their member within 30 s.
const SEAL_AGE: Duration = Duration::from_secs(20);
const TICK: Duration = Duration::from_secs(2);
/// An error ends when its stream has been silent for this long.
const TRACE_PAUSE: Duration = Duration::from_secs(2);
const BUDGET_INTERVAL: Duration = Duration::from_secs(60);
/// The time between comparisons of all local files with the bucket.
const COMPARE_INTERVAL: Duration = Duration::from_secs(600);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(120);
const UPLOADS_AT_ONCE: usize = 4;
/// A member keeps its uploaded files for this long, which lets it merge each day's, and within this
/// size.
const CACHE_MS: u64 = 2 * DAY_MS;
const CACHE_BYTES_MAX: u64 = 1 << 30;

/// The sealed events of one application.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub bytes: u64,
    pub newest_ms: u64,
}

/// Repeats a step for ever, and logs the first failure of a series.
async fn repeat(
    interval: Duration,
    what: &str,
    mut step: impl FnMut() -> synod_task::BoxFuture<'static, Result<(), Error>>,
) {
    let mut is_failing = false;
    loop {
        sleep(interval).await;
        let result = step().await;

        if let (false, Err(error)) = (is_failing, &result) {
            tracing::warn!(%error, reason = what, "the upkeep of events has failed; retrying");
        }
        is_failing = result.is_err();
    }
}

impl Events {
    /// Runs a member's upkeep for as long as the future is polled. Each loop goes on while another
    /// waits for a quorum.
    pub async fn run(self) {
        let blocking = |work: fn(&Events) -> Result<(), Error>| {
            let events = self.clone();
            move || {
                let events = events.clone();
                synod_task::boxed(async move { events.run_blocking(work).await })
            }
        };
        let upload = |compares_all: bool| {
            let events = self.clone();
            move || {
                let events = events.clone();
                synod_task::boxed(
                    async move { events.upload(compares_all).await.map_err(unavailable) },
                )
            }
        };
        let suspects = async {
            loop {
                sleep(TICK).await;
                self.clear_suspects().await;
            }
        };
        let applications = async {
            loop {
                if let Ok(usage) = self.usage().await {
                    *lock(&self.0.applications) = usage.into_keys().collect();
                }
                sleep(BUDGET_INTERVAL).await;
            }
        };

        tokio::join!(
            repeat(TICK, "sealing", blocking(|events| events.seal(SEAL_AGE))),
            repeat(TICK, "uploading", upload(false)),
            repeat(COMPARE_INTERVAL, "comparing", upload(true)),
            repeat(BUDGET_INTERVAL, "merging", blocking(|events| events.tidy(now_ms()))),
            suspects,
            applications,
        );
    }

    /// Seals the events that have waited for `age`. Blocks.
    pub fn seal(&self, age: Duration) -> Result<(), Error> {
        let closed = self.close_errors(TRACE_PAUSE.min(age));
        let sealed = self.0.store.seal_older_than(age, now_ms()).map_err(unavailable);

        self.store_notices();
        sealed.and(closed)
    }

    /// Seals and uploads everything, before the member stops.
    pub async fn flush(&self) -> Result<(), Error> {
        self.run_blocking(|events| events.seal(Duration::ZERO)).await?;
        self.upload(false).await.map_err(unavailable)
    }

    /// Keeps this member's files within their limits, and merges them as of a time. Blocks.
    pub fn tidy(&self, now_ms: u64) -> Result<(), Error> {
        let store = &self.0.store;
        let quota = |application: &str| self.0.cluster.quota(application);
        let sizes = |is_wanted: fn(&LocalFile) -> bool| {
            let files = store.files().into_values().flatten().filter(|file| is_wanted(file));
            Vec::from_iter(files.map(|file| (file.name.clone(), file.bytes)))
        };

        let expiry_ms = self.expiry_ms();
        let budget = Budget { bytes: self.0.bytes, expiry_ms, quota: &quota };
        store.evict(&budget.evict(&sizes(|_| true), now_ms), expiry_ms).map_err(unavailable)?;

        let cache = Budget {
            bytes: CACHE_BYTES_MAX.min(self.0.bytes / 4),
            expiry_ms: now_ms.saturating_sub(CACHE_MS),
            quota: &|_| None,
        };
        let cached = cache.evict(&sizes(LocalFile::is_uploaded), now_ms);
        let cached = synod_event_store::policy::Eviction { horizons: BTreeMap::new(), ..cached };
        store.evict(&cached, expiry_ms).map_err(unavailable)?;

        store.merge(now_ms).map_err(unavailable)
    }

    /// Copies new files to the object store, and deletes those that they replace there.
    pub async fn upload(&self, compares_all: bool) -> io::Result<()> {
        let Some(bucket) = self.bucket() else { return Ok(()) };
        let _uploading = self.0.uploading.lock().await;
        if compares_all {
            // A recovery can bring segments back.
            self.0.may_have_segments.store(true, Relaxed);
        }

        let mut partitions = self.0.store.files();
        partitions.retain(|_, files| compares_all || files.iter().any(|file| !file.is_uploaded()));

        let bucket = &*bucket;
        let uploads = Vec::from_iter(partitions.into_iter().map(|(key, files)| async move {
            let upload = timeout(UPLOAD_TIMEOUT, self.upload_partition(bucket, key, files));
            upload.await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
        }));
        let results = stream::iter(uploads).buffer_unordered(UPLOADS_AT_ONCE).collect::<Vec<_>>();
        results.await.into_iter().collect()
    }

    async fn upload_partition(
        &self,
        bucket: &dyn Bucket,
        key: Partition,
        files: Vec<Arc<LocalFile>>,
    ) -> io::Result<()> {
        let mut keys = bucket.list(key.prefix()).await?;
        let listing = Listing::new(keys.iter().cloned());

        // The leader has deleted these, and they would only return.
        let horizon_ms = listing.horizons.get(&key).copied().unwrap_or(0);
        let is_evicted = move |file: &LocalFile| file.name.age_from_ms() < horizon_ms;
        if is_evicted(&files[0]) {
            let store = self.0.store.clone();
            synod_task::spawn_blocking(move || store.drop_oldest(&key, is_evicted)).await??;
        }

        for file in files.iter().skip_while(|file| is_evicted(file)) {
            let is_there =
                |(name, _): &(FileName, u64)| *name == file.name || name.covers(&file.name);
            if !listing.files.iter().any(is_there) {
                let reading = file.clone();
                let bytes = synod_task::spawn_blocking(move || reading.read()).await??;
                bucket.put(file.name.key(), bytes.into()).await?;
                keys.push((file.name.key(), file.bytes));
            }
            file.set_uploaded();
        }

        for key in Listing::new(keys).obsolete {
            bucket.delete(key).await?;
        }
        Ok(())
    }

    /// Deletes the files of the object store that are expired or beyond a budget. Only the leader
    /// calls it.
    pub async fn enforce_budget(&self) -> io::Result<()> {
        let Some(bucket) = self.bucket() else { return Ok(()) };
        bucket.catch_up().await?;
        let Listing { files, horizons, mut obsolete, .. } =
            Listing::new(bucket.list(String::new()).await?);

        let expiry_ms = self.expiry_ms();
        let quota = |application: &str| self.0.cluster.quota(application);
        let eviction =
            Budget { bytes: self.0.bytes, expiry_ms, quota: &quota }.evict(&files, now_ms());

        // A horizon comes first, so that no event goes without a trace.
        for (key, before_ms) in &eviction.horizons {
            bucket.put(key.horizon_key(*before_ms), bytes::Bytes::new()).await?;
            if !horizons.contains_key(key) {
                let application = &key.application;
                tracing::warn!(
                    application,
                    "events are deleted before job-log-days, to stay within a quota or job-log-bytes"
                );
            }
        }

        // A file that another covers would count again if that one went first.
        obsolete.extend(eviction.files.iter().map(FileName::key));
        let expired = horizons.iter().filter(|(_, before_ms)| **before_ms < expiry_ms);
        obsolete.extend(expired.map(|(key, before_ms)| key.horizon_key(*before_ms)));
        for key in obsolete {
            bucket.delete(key).await?;
        }

        let current =
            horizons.into_iter().chain(eviction.horizons).filter(|(_, time)| *time >= expiry_ms);
        self.0.metrics.set_horizons(current.collect());
        Ok(())
    }

    /// Returns the files that count towards each application's quota: those in the object store, or
    /// else those on this member.
    pub async fn usage(&self) -> io::Result<BTreeMap<String, Usage>> {
        let files = match self.bucket() {
            Some(bucket) => Listing::new(bucket.list(String::new()).await?).files,
            None => {
                let files = self.0.store.files().into_values().flatten();
                files.map(|file| (file.name.clone(), file.bytes)).collect()
            }
        };

        let mut usage = BTreeMap::<String, Usage>::new();
        for (name, bytes) in files {
            let own = usage.entry(name.partition.application).or_default();
            own.bytes += charged_bytes(bytes);
            own.newest_ms = own.newest_ms.max(name.newest_ms);
        }
        Ok(usage)
    }
}
