//! Outgoing remote-write: forwards the samples that this node ingests.
//!
//! Each receiver has its own queue, bounded by sample count. On overflow the oldest samples are
//! dropped and counted. Queued samples are lost when the node exits, though they remain in its
//! local storage. A backlog is sent with concurrent requests ([`sender`]).

mod request;
mod sender;

pub use request::encode_write_request;
pub(crate) use request::{MetadataMap, find_metadata};

use crate::config::RemoteWrite;
use crate::monitor::Monitor;
use crate::transport::client::Client;
use sender::Sender;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_promql::Histogram;
use synod_tsdb::{Exemplar, SeriesId};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Maximum number of queued samples per receiver.
const QUEUE_SAMPLES_MAX: usize = 2_000_000;
/// Poll interval for configuration changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Samples that share a timestamp.
type Batch = (i64, BatchValues);

/// Samples of one kind.
enum BatchValues {
    Floats(Vec<(SeriesId, f64)>),
    Histograms(Vec<(SeriesId, Arc<Histogram>)>),
    /// One exemplar of a series.
    Exemplar(SeriesId, Box<Exemplar>),
}

impl BatchValues {
    /// Returns the queue weight. A histogram counts as the number of values in it.
    fn len(&self) -> usize {
        match self {
            BatchValues::Floats(values) => values.len(),
            BatchValues::Histograms(values) => values.iter().map(|(_, h)| h.weight()).sum(),
            BatchValues::Exemplar(..) => 1,
        }
    }
}

/// A receiver's queue and delivery counters.
pub(crate) struct WriteQueue {
    name: String,
    /// Whether to send native histograms.
    histograms: bool,
    /// Whether to send exemplars.
    exemplars: bool,
    backlog: Mutex<Backlog>,
    wakeup: Notify,
    sent: AtomicU64,
    rejected: AtomicU64,
    dropped: AtomicU64,
    retried: AtomicU64,
}

/// Delivery statistics of a remote-write receiver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReceiverStatus {
    /// Name in the configuration.
    pub name: String,
    /// Samples accepted.
    pub sent: u64,
    /// Samples rejected permanently.
    pub rejected: u64,
    /// Samples dropped because the queue was full.
    pub dropped: u64,
    /// Samples in the queue.
    pub pending: usize,
    /// Requests retried.
    pub retried: u64,
}

#[derive(Default)]
struct Backlog {
    batches: VecDeque<Batch>,
    samples: usize,
}

impl WriteQueue {
    fn new(settings: &RemoteWrite) -> WriteQueue {
        WriteQueue {
            name: settings.name.clone(),
            histograms: settings.histograms,
            exemplars: settings.exemplars,
            backlog: Mutex::default(),
            wakeup: Notify::new(),
            sent: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            retried: AtomicU64::new(0),
        }
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn status(&self) -> ReceiverStatus {
        let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
        ReceiverStatus {
            name: self.name.clone(),
            sent: count(&self.sent),
            rejected: count(&self.rejected),
            dropped: count(&self.dropped),
            pending: self.pending(),
            retried: count(&self.retried),
        }
    }

    /// Returns the number of queued samples.
    fn pending(&self) -> usize {
        self.backlog().samples
    }

    pub fn push_floats(&self, timestamp_ms: i64, samples: &[(SeriesId, f64)]) {
        if !samples.is_empty() {
            self.enqueue((timestamp_ms, BatchValues::Floats(samples.to_vec())));
        }
    }

    /// Queues histograms if the receiver is configured for them.
    pub fn push_histograms(&self, timestamp_ms: i64, histograms: &[(SeriesId, Arc<Histogram>)]) {
        if !histograms.is_empty() && self.histograms {
            self.enqueue((timestamp_ms, BatchValues::Histograms(histograms.to_vec())));
        }
    }

    /// Queues an exemplar if the receiver is configured for them.
    pub fn push_exemplar(&self, id: SeriesId, exemplar: &Exemplar) {
        if self.exemplars {
            self.enqueue((
                exemplar.timestamp_ms,
                BatchValues::Exemplar(id, Box::new(exemplar.clone())),
            ));
        }
    }

    fn enqueue(&self, batch: Batch) {
        let mut backlog = self.backlog();
        backlog.samples += batch.1.len();
        backlog.batches.push_back(batch);
        while backlog.samples > QUEUE_SAMPLES_MAX {
            let Some((_, oldest)) = backlog.batches.pop_front() else { break };
            backlog.samples -= oldest.len();
            self.dropped.fetch_add(oldest.len() as u64, Ordering::Relaxed);
        }
        drop(backlog);
        self.wakeup.notify_one();
    }

    /// Dequeues up to `max` of the oldest samples.
    fn take(&self, max: usize) -> Vec<Batch> {
        let mut backlog = self.backlog();
        let batches = take_front(&mut backlog.batches, max);
        backlog.samples -= batches.iter().map(|(_, values)| values.len()).sum::<usize>();
        batches
    }

    /// Waits until `batch_size` samples are queued, or until the queue has been non-empty for
    /// `deadline`.
    async fn wait(&self, batch_size: usize, deadline: Duration) {
        while self.pending() == 0 {
            self.wakeup.notified().await;
        }
        let filled = async {
            while self.pending() < batch_size {
                self.wakeup.notified().await;
            }
        };
        // On timeout, send a partial batch.
        let _ = tokio::time::timeout(deadline, filled).await;
    }
}

/// Removes up to `max` samples from the front. Histogram batches are not split and may exceed the
/// limit.
fn take_front(batches: &mut VecDeque<Batch>, max: usize) -> Vec<Batch> {
    let mut taken = Vec::new();
    let mut room = max;
    while room > 0 {
        let Some((timestamp_ms, mut values)) = batches.pop_front() else { break };
        if let BatchValues::Floats(samples) = &mut values
            && samples.len() > room
        {
            let rest = samples.split_off(room);
            batches.push_front((timestamp_ms, BatchValues::Floats(rest)));
        }
        room = room.saturating_sub(values.len());
        taken.push((timestamp_ms, values));
    }
    taken
}

/// Splits samples into `shard_count` shards by series, preserving each series' order.
fn split_by_shard(
    batches: Vec<Batch>,
    shard_count: usize,
    hasher: &RandomState,
) -> Vec<VecDeque<Batch>> {
    if shard_count <= 1 {
        return vec![batches.into()];
    }
    fn split<T>(
        samples: Vec<T>,
        shard_count: usize,
        shard_of: impl Fn(&T) -> usize,
    ) -> Vec<Vec<T>> {
        let mut parts: Vec<Vec<T>> = (0..shard_count).map(|_| Vec::new()).collect();
        samples.into_iter().for_each(|item| parts[shard_of(&item)].push(item));
        parts
    }
    let shard_of = |id: &SeriesId| (hasher.hash_one(id) % shard_count as u64) as usize;
    let mut shards: Vec<VecDeque<Batch>> = (0..shard_count).map(|_| VecDeque::new()).collect();
    for (timestamp_ms, values) in batches {
        let parts: Vec<BatchValues> = match values {
            BatchValues::Floats(samples) => split(samples, shard_count, |(id, _)| shard_of(id))
                .into_iter()
                .map(BatchValues::Floats)
                .collect(),
            BatchValues::Histograms(samples) => split(samples, shard_count, |(id, _)| shard_of(id))
                .into_iter()
                .map(BatchValues::Histograms)
                .collect(),
            BatchValues::Exemplar(id, item) => {
                shards[shard_of(&id)].push_back((timestamp_ms, BatchValues::Exemplar(id, item)));
                continue;
            }
        };
        for (shard, part) in shards.iter_mut().zip(parts).filter(|(_, part)| part.len() > 0) {
            shard.push_back((timestamp_ms, part));
        }
    }
    shards
}

/// Keeps one sender running per configured receiver.
pub(crate) async fn manage(monitor: Monitor) {
    let mut running: Vec<(RemoteWrite, Arc<WriteQueue>, JoinHandle<()>)> = Vec::new();
    let mut failed: HashMap<String, String> = HashMap::new();
    let mut ticker = synod_kv_runtime::aligned_interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        let config = monitor.config();
        let receivers = &config.remote_write;
        let count_before = running.len();
        running.retain(|(settings, _, task)| {
            let keep = receivers.contains(settings);
            if !keep {
                task.abort();
            }
            keep
        });
        let mut changed = count_before != running.len();
        for settings in receivers {
            if running.iter().any(|(r, ..)| r == settings) {
                continue;
            }
            // Keep a receiver's queue when its connection settings change.
            let enabled_kinds = |o: &WriteQueue| (o.histograms, o.exemplars);
            let enabled = (settings.histograms, settings.exemplars);
            let is_same_queue =
                |o: &&Arc<WriteQueue>| o.name == settings.name && enabled_kinds(o) == enabled;
            let existing_queue = monitor.write_queues().iter().find(is_same_queue).cloned();
            let queue = existing_queue.unwrap_or_else(|| Arc::new(WriteQueue::new(settings)));
            let sender = match Client::new(&settings.http) {
                Ok(client) => Sender::new(monitor.clone(), client, settings, queue.clone()),
                Err(reason) => {
                    if failed.insert(settings.name.clone(), reason.clone()) != Some(reason.clone())
                    {
                        tracing::error!(
                            receiver = settings.name,
                            error = reason,
                            "cannot set up a remote-write receiver; no samples will be sent to it"
                        );
                    }
                    continue;
                }
            };
            failed.remove(&settings.name);
            changed = true;
            running.push((settings.clone(), queue, synod_task::spawn(sender.run())));
        }
        if changed {
            monitor.set_write_queues(running.iter().map(|(_, queue, _)| queue.clone()).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::Labels;
    use synod_tsdb::{Head, Limits};

    #[test]
    fn sharding_preserves_sample_order_per_series() {
        let mut head = Head::new(Limits::default());
        let id = |n: usize| {
            head.series(&Labels::new([("a", &*n.to_string())])).expect("within the limit")
        };
        let ids: Vec<SeriesId> = (0..50).map(id).collect();
        let batch = |time: i64| {
            (time, BatchValues::Floats(ids.iter().map(|id| (*id, time as f64)).collect()))
        };
        let shards = split_by_shard((0..10).map(batch).collect(), 4, &RandomState::new());
        let mut seen = HashMap::<SeriesId, Vec<f64>>::new();
        let mut used = 0;
        for (shard_of, mut shard) in shards.into_iter().enumerate() {
            let mut values_by_series: HashMap<SeriesId, Vec<f64>> = HashMap::new();
            loop {
                let request = take_front(&mut shard, 7);
                let Some(count) = Some(request.iter().map(|(_, v)| v.len()).sum::<usize>())
                    .filter(|count| *count > 0)
                else {
                    break;
                };
                assert!(count <= 7, "{count}");
                for (_, values) in request {
                    let BatchValues::Floats(samples) = values else { panic!("numbers went in") };
                    samples
                        .into_iter()
                        .for_each(|(id, v)| values_by_series.entry(id).or_default().push(v));
                }
            }
            used += usize::from(!values_by_series.is_empty());
            for (id, values) in values_by_series {
                assert_eq!(seen.insert(id, values), None, "in way {shard_of} and in another");
            }
        }
        assert!(used > 1 && seen.len() == ids.len());
        assert!(seen.values().all(|values| values.len() == 10 && values.is_sorted()));
    }
}
