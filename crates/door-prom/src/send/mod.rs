//! Outgoing remote-write: forwards the samples that this node ingests.
//!
//! Each receiver has its own queue, bounded by sample count. On overflow the oldest samples are
//! dropped and counted. Queued samples are lost when the node exits, though they remain in its
//! local storage. A backlog is sent with concurrent requests ([`sender`]).

mod request;
mod sender;

pub use request::packed_write;
pub(crate) use request::{Meanings, meaning_of};

use crate::client::Client;
use crate::config::RemoteWrite;
use crate::store::Monitor;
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
const WAITING_MAX: usize = 2_000_000;
/// Poll interval for configuration changes.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Samples that share a timestamp.
type Batch = (i64, Values);

/// Samples of one kind.
enum Values {
    Numbers(Vec<(SeriesId, f64)>),
    Histograms(Vec<(SeriesId, Arc<Histogram>)>),
    /// One exemplar of a series.
    Exemplar(SeriesId, Box<Exemplar>),
}

impl Values {
    /// Returns the queue weight. A histogram counts as the number of values in it.
    fn len(&self) -> usize {
        match self {
            Values::Numbers(all) => all.len(),
            Values::Histograms(all) => all.iter().map(|(_, h)| h.weight()).sum(),
            Values::Exemplar(..) => 1,
        }
    }
}

/// A receiver's queue and delivery counters.
pub(crate) struct Outbox {
    name: String,
    /// Whether to send native histograms.
    histograms: bool,
    /// Whether to send exemplars.
    exemplars: bool,
    waiting: Mutex<Waiting>,
    more: Notify,
    sent: AtomicU64,
    refused: AtomicU64,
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
    pub refused: u64,
    /// Samples dropped because the queue was full.
    pub dropped: u64,
    /// Samples in the queue.
    pub pending: usize,
    /// Requests retried.
    pub retried: u64,
}

#[derive(Default)]
struct Waiting {
    batches: VecDeque<Batch>,
    samples: usize,
}

impl Outbox {
    fn new(settings: &RemoteWrite) -> Outbox {
        Outbox {
            name: settings.name.clone(),
            histograms: settings.histograms,
            exemplars: settings.exemplars,
            waiting: Mutex::default(),
            more: Notify::new(),
            sent: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            retried: AtomicU64::new(0),
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn status(&self) -> ReceiverStatus {
        let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
        ReceiverStatus {
            name: self.name.clone(),
            sent: count(&self.sent),
            refused: count(&self.refused),
            dropped: count(&self.dropped),
            pending: self.pending(),
            retried: count(&self.retried),
        }
    }

    /// Returns the number of queued samples.
    fn pending(&self) -> usize {
        self.waiting().samples
    }

    pub fn put(&self, at: i64, samples: &[(SeriesId, f64)]) {
        if !samples.is_empty() {
            self.queue((at, Values::Numbers(samples.to_vec())));
        }
    }

    /// Queues histograms if the receiver is configured for them.
    pub fn put_histograms(&self, at: i64, all: &[(SeriesId, Arc<Histogram>)]) {
        if !all.is_empty() && self.histograms {
            self.queue((at, Values::Histograms(all.to_vec())));
        }
    }

    /// Queues an exemplar if the receiver is configured for them.
    pub fn put_exemplar(&self, id: SeriesId, exemplar: &Exemplar) {
        if self.exemplars {
            self.queue((exemplar.at, Values::Exemplar(id, Box::new(exemplar.clone()))));
        }
    }

    fn queue(&self, batch: Batch) {
        let mut waiting = self.waiting();
        waiting.samples += batch.1.len();
        waiting.batches.push_back(batch);
        while waiting.samples > WAITING_MAX {
            let Some((_, oldest)) = waiting.batches.pop_front() else { break };
            waiting.samples -= oldest.len();
            self.dropped.fetch_add(oldest.len() as u64, Ordering::Relaxed);
        }
        drop(waiting);
        self.more.notify_one();
    }

    /// Dequeues up to `most` of the oldest samples.
    fn take(&self, most: usize) -> Vec<Batch> {
        let mut waiting = self.waiting();
        let taken = first(&mut waiting.batches, most);
        waiting.samples -= taken.iter().map(|(_, values)| values.len()).sum::<usize>();
        taken
    }

    /// Waits until `enough` samples are queued, or until the queue has been non-empty for
    /// `deadline`.
    async fn wait(&self, enough: usize, deadline: Duration) {
        while self.pending() == 0 {
            self.more.notified().await;
        }
        let filled = async {
            while self.pending() < enough {
                self.more.notified().await;
            }
        };
        // On timeout, send a partial batch.
        let _ = tokio::time::timeout(deadline, filled).await;
    }
}

/// Removes up to `most` samples from the front. Histogram batches are not split and may exceed the
/// limit.
fn first(batches: &mut VecDeque<Batch>, most: usize) -> Vec<Batch> {
    let (mut taken, mut room) = (Vec::new(), most);
    while room > 0 {
        let Some((at, mut values)) = batches.pop_front() else { break };
        if let Values::Numbers(samples) = &mut values
            && samples.len() > room
        {
            let rest = samples.split_off(room);
            batches.push_front((at, Values::Numbers(rest)));
        }
        room = room.saturating_sub(values.len());
        taken.push((at, values));
    }
    taken
}

/// Splits samples into `ways` shards by series, preserving each series' order.
fn shared(batches: Vec<Batch>, ways: usize, hasher: &RandomState) -> Vec<VecDeque<Batch>> {
    if ways <= 1 {
        return vec![batches.into()];
    }
    fn split<T>(all: Vec<T>, ways: usize, way: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
        let mut parts: Vec<Vec<T>> = (0..ways).map(|_| Vec::new()).collect();
        all.into_iter().for_each(|one| parts[way(&one)].push(one));
        parts
    }
    let way = |id: &SeriesId| (hasher.hash_one(id) % ways as u64) as usize;
    let mut shares: Vec<VecDeque<Batch>> = (0..ways).map(|_| VecDeque::new()).collect();
    for (at, values) in batches {
        let parts: Vec<Values> = match values {
            Values::Numbers(all) => {
                split(all, ways, |(id, _)| way(id)).into_iter().map(Values::Numbers).collect()
            }
            Values::Histograms(all) => {
                split(all, ways, |(id, _)| way(id)).into_iter().map(Values::Histograms).collect()
            }
            Values::Exemplar(id, one) => {
                shares[way(&id)].push_back((at, Values::Exemplar(id, one)));
                continue;
            }
        };
        for (share, part) in shares.iter_mut().zip(parts).filter(|(_, part)| part.len() > 0) {
            share.push_back((at, part));
        }
    }
    shares
}

/// Keeps one sender running per configured receiver.
pub(crate) async fn manage(monitor: Monitor) {
    let mut running: Vec<(RemoteWrite, Arc<Outbox>, JoinHandle<()>)> = Vec::new();
    let mut failed: HashMap<String, String> = HashMap::new();
    let mut ticker = tokio::time::interval(LOOK_EVERY);
    loop {
        ticker.tick().await;
        let config = monitor.config();
        let wanted = &config.remote_write;
        let before = running.len();
        running.retain(|(settings, _, task)| {
            let stays = wanted.contains(settings);
            if !stays {
                task.abort();
            }
            stays
        });
        let mut changed = before != running.len();
        for settings in wanted {
            if running.iter().any(|(r, ..)| r == settings) {
                continue;
            }
            // Keep a receiver's queue when its connection settings change.
            let gets = |o: &Outbox| (o.histograms, o.exemplars);
            let wants = (settings.histograms, settings.exemplars);
            let same = |o: &&Arc<Outbox>| o.name == settings.name && gets(o) == wants;
            let known = monitor.outboxes().iter().find(same).cloned();
            let outbox = known.unwrap_or_else(|| Arc::new(Outbox::new(settings)));
            let sender = match Client::new(&settings.http) {
                Ok(client) => Sender::new(monitor.clone(), client, settings, outbox.clone()),
                Err(why) => {
                    if failed.insert(settings.name.clone(), why.clone()) != Some(why.clone()) {
                        tracing::error!(receiver = settings.name, error = why, "nothing is sent");
                    }
                    continue;
                }
            };
            failed.remove(&settings.name);
            changed = true;
            running.push((settings.clone(), outbox, tokio::spawn(sender.run())));
        }
        if changed {
            monitor.send_to(running.iter().map(|(_, outbox, _)| outbox.clone()).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::Labels;
    use synod_tsdb::{Head, Limits};

    #[test]
    fn what_is_shared_out_keeps_its_order() {
        let mut head = Head::new(Limits::default());
        let id = |n: usize| head.series(&Labels::new([("a", &*n.to_string())])).expect("room");
        let ids: Vec<SeriesId> = (0..50).map(id).collect();
        let batch =
            |at: i64| (at, Values::Numbers(ids.iter().map(|id| (*id, at as f64)).collect()));
        let shares = shared((0..10).map(batch).collect(), 4, &RandomState::new());
        let (mut seen, mut used) = (HashMap::<SeriesId, Vec<f64>>::new(), 0);
        for (way, mut share) in shares.into_iter().enumerate() {
            let mut of_this: HashMap<SeriesId, Vec<f64>> = HashMap::new();
            loop {
                let request = first(&mut share, 7);
                let Some(count) = Some(request.iter().map(|(_, v)| v.len()).sum::<usize>())
                    .filter(|count| *count > 0)
                else {
                    break;
                };
                assert!(count <= 7, "{count}");
                for (_, values) in request {
                    let Values::Numbers(all) = values else { panic!("numbers went in") };
                    all.into_iter().for_each(|(id, v)| of_this.entry(id).or_default().push(v));
                }
            }
            used += usize::from(!of_this.is_empty());
            for (id, values) in of_this {
                assert_eq!(seen.insert(id, values), None, "in way {way} and in another");
            }
        }
        assert!(used > 1 && seen.len() == ids.len());
        assert!(seen.values().all(|values| values.len() == 10 && values.is_sorted()));
    }
}
