//! Query fan-out to the other nodes.
//!
//! Each node stores only the series that it scraped or that were pushed to it. A query reads from
//! the other nodes through node-local remote-read, and adds a warning for each node that does not
//! respond. A series present on several nodes is taken from the node with the most samples, and
//! only its gaps are filled from the others. Samples are never interleaved more finely, because
//! node clocks differ and a counter must not appear to decrease.

use crate::api::params::CancelFlag;
use crate::api::scope::SeriesScope;
use crate::ingest::histogram::decode_histogram;
use crate::ingest::wire::{
    LabelMatcher, QueryResult, ReadQuery, ReadRequest, ReadResponse, WireSample,
};
use crate::memory::{SAMPLE_BYTES, select_in_budget, selected_bytes};
use crate::monitor::{Monitor, lock_ignoring_poison};
use bytes::Bytes;
use http::{Request, header};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_kv_runtime::memory::{Exhausted, Reservation};
use synod_monitor_rules::Reading;
use synod_promql::{
    Histogram, HistogramSample, Labels, Matcher, ResetHint, Sample, Series, SeriesSource,
};
use tokio::task::JoinSet;

/// Timeout of a request to another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial backoff for an unresponsive node. It doubles with each failure, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Maximum compressed and decompressed size of a response.
const COMPRESSED_BYTES_MAX: usize = 64 << 20;
const DECODED_BYTES_MAX: usize = 512 << 20;
/// The number of in-memory copies of a response: as bytes, as a decoded message and as series.
const UNPACKED_COPIES: usize = 3;
/// A gap is filled from other nodes if it exceeds both this multiple of the median interval and
/// `GAP_MIN_MS` milliseconds.
const GAP_FACTOR: i64 = 4;
const GAP_MIN_MS: i64 = 15_000;

/// Another node that queries fan out to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// Display name.
    pub name: String,
    /// Base URL of its API: scheme, host and port.
    pub url: String,
}

/// Backoff state of recently unresponsive nodes.
#[derive(Default)]
pub(crate) struct PeerBackoffs(Mutex<HashMap<String, PeerBackoff>>);

struct PeerBackoff {
    since: Instant,
    delay: Duration,
    reason: String,
}

impl PeerBackoffs {
    fn record(&self, key: &str, reason: Option<&str>) {
        let mut backoffs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(reason) = reason else {
            backoffs.remove(key);
            return;
        };
        let delay = backoffs.get(key).map_or(BACKOFF_MIN, |s| (s.delay * 2).min(BACKOFF_MAX));
        let backoff = PeerBackoff { since: Instant::now(), delay, reason: reason.to_owned() };
        backoffs.insert(key.to_owned(), backoff);
    }

    fn reason(&self, key: &str) -> Option<String> {
        let backoffs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let backoff = backoffs.get(key)?;
        (backoff.since.elapsed() < backoff.delay).then(|| backoff.reason.clone())
    }
}

/// A failed request to another node.
struct PeerError {
    reason: String,
    /// Whether the node is unreachable, so that other queries should back off too.
    unreachable: bool,
}

/// Another node's series with their memory reservation, or the number of bytes that could not be
/// reserved for them.
type PeerSeries = Result<(Vec<Series>, Reservation), usize>;

/// A source that merges this node's series with those of its peers, for one query.
pub(crate) struct Fanout<'a> {
    monitor: &'a Monitor,
    peers: Vec<Peer>,
    deadline: Instant,
    cancel: CancelFlag,
    warnings: Mutex<BTreeSet<String>>,
    memory: Mutex<Reservation>,
    scope: SeriesScope,
    /// Where the selected series came from, if a rule needs to know.
    reading: Option<Mutex<Reading>>,
    /// Sources with the same caller share their backoffs.
    caller: String,
}

impl<'a> Fanout<'a> {
    /// Creates a source, restricted to this node if `local`. It gives up when the client
    /// disconnects or at `deadline`.
    pub fn new(
        monitor: &'a Monitor,
        local: bool,
        cancel: &CancelFlag,
        deadline: Instant,
    ) -> Fanout<'a> {
        let peers = if local { Vec::new() } else { monitor.peers() };
        let (warnings, memory, scope, caller) = Default::default();
        let cancel = cancel.clone();
        Fanout { monitor, peers, deadline, cancel, warnings, memory, scope, reading: None, caller }
    }

    /// Limits the series that this source selects.
    pub fn within(self, scope: &SeriesScope) -> Fanout<'a> {
        Fanout { scope: scope.clone(), ..self }
    }

    /// Makes it a source for the rules of an application or of the cluster, which notes where each series
    /// came from. It has its own backoffs, so that a costly query cannot blind another owner's rules.
    pub fn for_rules(self, application: Option<&str>) -> Fanout<'a> {
        let caller = format!("rules/{}", application.unwrap_or_default());
        Fanout { reading: Some(Mutex::default()), caller, ..self }
    }

    fn backoff_key(&self, peer: &Peer) -> String {
        format!("{} {}", self.caller, peer.url)
    }

    pub fn take_reading(&self) -> Reading {
        let take = |reading| std::mem::take(&mut *lock_ignoring_poison(reading));
        self.reading.as_ref().map(take).unwrap_or_default()
    }

    fn note(&self, change: impl FnOnce(&mut Reading)) {
        if let Some(reading) = &self.reading {
            change(&mut lock_ignoring_poison(reading));
        }
    }

    /// Reserves more memory until this source is dropped.
    pub fn reserve_bytes(&self, bytes: usize) -> Result<(), String> {
        lock_ignoring_poison(&self.memory).grow(bytes).map_err(|reason| reason.to_string())
    }

    /// Returns the error if the request has exceeded the node's memory budget.
    pub fn memory_refusal(&self) -> Option<Exhausted> {
        lock_ignoring_poison(&self.memory).refusal()
    }

    /// Returns the warnings about data missing from the result.
    pub fn warnings(self) -> Vec<String> {
        let warnings = self.warnings.into_inner().unwrap_or_else(PoisonError::into_inner);
        warnings.into_iter().collect()
    }

    fn warn(&self, peer: &Peer, reason: &str) {
        self.note(|reading| reading.silent.extend([peer.name.clone()]));
        self.add_warning(format!("node {} ({}) did not respond: {reason}", peer.name, peer.url));
    }

    fn add_warning(&self, warning: String) {
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner).insert(warning);
    }

    /// Sends a request to all peers concurrently and returns the successful responses. Blocks, so
    /// it must not run on an async worker thread.
    pub fn broadcast<T: Send + 'static>(
        &self,
        request: impl Fn(&Peer) -> Result<Request<Bytes>, http::Error>,
        parse_body: fn(&[u8]) -> Result<T, String>,
    ) -> Vec<T> {
        self.ask_peers(request, parse_body).into_iter().map(|(_, response)| response).collect()
    }

    /// Like [`Fanout::broadcast`], with the peer that has sent each response.
    fn ask_peers<T: Send + 'static>(
        &self,
        request: impl Fn(&Peer) -> Result<Request<Bytes>, http::Error>,
        parse_body: fn(&[u8]) -> Result<T, String>,
    ) -> Vec<(&Peer, T)> {
        let mut requests: JoinSet<(usize, Result<T, PeerError>)> = JoinSet::new();
        let runtime = tokio::runtime::Handle::current();
        let timeout = PEER_TIMEOUT.min(self.deadline.saturating_duration_since(Instant::now()));
        for (i, peer) in self.peers.iter().enumerate() {
            if let Some(reason) = self.monitor.peer_backoffs().reason(&self.backoff_key(peer)) {
                self.warn(peer, &reason);
                continue;
            }
            let client = self.monitor.client().clone();
            let request = request(peer);
            let call = async move {
                let failed = |reason| PeerError { reason, unreachable: false };
                let request = request.map_err(|e| failed(e.to_string()))?;
                let sent =
                    tokio::time::timeout(timeout, client.send(request, COMPRESSED_BYTES_MAX)).await;
                // A query with a short timeout must not trigger backoff for other queries.
                let timed_out = |_| PeerError {
                    reason: format!("no response within {timeout:?}"),
                    unreachable: timeout == PEER_TIMEOUT,
                };
                let response = sent.map_err(timed_out)?;
                let response =
                    response.map_err(|reason| PeerError { reason, unreachable: true })?;
                match response.status() {
                    status if status.is_success() => parse_body(response.body()).map_err(failed),
                    status => Err(failed(format!("HTTP status {status}"))),
                }
            };
            requests.spawn_on(async move { (i, call.await) }, &runtime);
        }
        let mut responses: Vec<(usize, T)> = Vec::new();
        runtime.block_on(async {
            while let Some(done) = requests.join_next().await {
                // The panic has already been reported.
                let Ok((i, response)) = done else { continue };
                let key = &self.backoff_key(&self.peers[i]);
                match response {
                    Ok(response) => {
                        self.monitor.peer_backoffs().record(key, None);
                        responses.push((i, response));
                    }
                    Err(PeerError { reason, unreachable }) => {
                        if unreachable {
                            self.monitor.peer_backoffs().record(key, Some(&reason));
                        }
                        self.warn(&self.peers[i], &reason);
                    }
                }
            }
        });
        responses.sort_by_key(|(i, _)| *i);
        responses.into_iter().map(|(i, response)| (&self.peers[i], response)).collect()
    }

    fn select_peers(&self, matchers: &[Matcher], from: i64, to: i64) -> Vec<(&Peer, PeerSeries)> {
        let query = ReadQuery {
            start_timestamp_ms: from,
            end_timestamp_ms: to,
            matchers: matchers.iter().map(encode_matcher).collect(),
        };
        let body = ReadRequest { queries: vec![query] }.encode_to_vec();
        let body: Bytes = snap::raw::Encoder::new().compress_vec(&body).unwrap_or_default().into();
        let request = |peer: &Peer| {
            Request::post(format!("{}/api/v1/read?nodes=local", peer.url))
                .header(header::CONTENT_TYPE, "application/x-protobuf")
                .header(header::CONTENT_ENCODING, "snappy")
                .body(body.clone())
        };
        self.ask_peers(request, |body| {
            let length = snap::raw::decompress_len(body).map_err(|e| e.to_string())?;
            if length > DECODED_BYTES_MAX {
                return Err(format!(
                    "the response has {length} bytes; the limit is {DECODED_BYTES_MAX}"
                ));
            }
            let mut memory = Reservation::default();
            if memory.grow(length * UNPACKED_COPIES).is_err() {
                return Ok(Err(length * UNPACKED_COPIES));
            }
            let body = snap::raw::Decoder::new().decompress_vec(body).map_err(|e| e.to_string())?;
            let response = ReadResponse::decode(&*body).map_err(|e| e.to_string())?;
            Ok(Ok((response.results.into_iter().flat_map(decode_series).collect(), memory)))
        })
    }

    fn select_everywhere(
        &self,
        matchers: &[Matcher],
        from: i64,
        to: i64,
    ) -> Result<Vec<Series>, String> {
        let head = &self.monitor.0.head;
        let samples_max = self.monitor.0.settings.query.samples;
        let local =
            select_in_budget(&mut lock_ignoring_poison(&self.memory), samples_max, |most| {
                synod_tsdb::select_all(head, self.monitor.blocks(), matchers, from, to, most)
            })?;
        self.reserve_bytes(selected_bytes(&local))?;
        self.monitor.blocks_warning().into_iter().for_each(|reason| self.add_warning(reason));
        if self.peers.is_empty() {
            return Ok(local);
        }
        self.note(|reading| reading.local.extend(local.iter().map(identify)));

        let mut results = vec![local];
        for (peer, response) in self.select_peers(matchers, from, to) {
            let (series, decoding) = response.map_err(|bytes| {
                let mut memory = lock_ignoring_poison(&self.memory);
                let total = memory.bytes() + bytes;
                memory.refuse(total).to_string()
            })?;
            drop(decoding);
            self.reserve_bytes(selected_bytes(&series))?;
            self.note(|reading| {
                let own = reading.remote.entry(peer.name.clone()).or_default();
                own.extend(series.iter().map(identify));
            });
            results.push(series);
        }
        Ok(merge_series(results))
    }
}

impl Monitor {
    /// Selects series from all nodes that respond. Blocks.
    pub fn select_in_cluster(
        &self,
        matchers: &[Matcher],
        (from_ms, to_ms): (u64, u64),
    ) -> Result<Vec<Series>, String> {
        let source =
            Fanout::new(self, false, &CancelFlag::default(), Instant::now() + PEER_TIMEOUT * 2);
        source.select(matchers, from_ms as i64, to_ms as i64)
    }
}

impl SeriesSource for Fanout<'_> {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        if self.scope.is_everything() {
            return self.select_everywhere(matchers, from, to);
        }
        let Some(matchers) = self.scope.narrow(matchers) else { return Ok(Vec::new()) };
        let mut series = self.select_everywhere(&matchers, from, to)?;
        series.retain(|series| self.scope.includes(&series.labels));
        Ok(series)
    }

    fn reserve(&self, samples: usize) -> Result<(), String> {
        let reserved =
            lock_ignoring_poison(&self.memory).grow_to(samples.saturating_mul(SAMPLE_BYTES));
        reserved.map_err(|reason| reason.to_string())
    }

    fn is_cancelled(&self) -> bool {
        self.cancel.is_cancelled() || Instant::now() > self.deadline
    }
}

fn identify(series: &Series) -> u64 {
    let mut hasher = DefaultHasher::new();
    series.labels.hash(&mut hasher);
    hasher.finish()
}

fn encode_matcher(matcher: &Matcher) -> LabelMatcher {
    let kind = match matcher.op() {
        "=" => 0,
        "!=" => 1,
        "=~" => 2,
        _ => 3,
    };
    LabelMatcher { kind, name: matcher.name.clone(), value: matcher.value.clone() }
}

fn decode_series(result: QueryResult) -> impl Iterator<Item = Series> {
    result.timeseries.into_iter().map(|series| {
        let labels = Labels::new(series.labels.iter().map(|l| (&*l.name, &*l.value)));
        let sample = |s: &WireSample| Sample { timestamp_ms: s.timestamp, value: s.value };
        // The other node validated the histogram on ingestion.
        let histogram = |w| {
            let value = Arc::new(decode_histogram(w).ok()?);
            Some(HistogramSample { timestamp_ms: w.timestamp, value })
        };
        Series {
            labels,
            samples: series.samples.iter().map(sample).collect(),
            histograms: series.histograms.iter().filter_map(histogram).collect(),
        }
    })
}

/// Merges the series of several nodes by label set. The first list is this node's.
fn merge_series(results: Vec<Vec<Series>>) -> Vec<Series> {
    type Views = (Vec<Vec<Sample>>, Vec<Vec<HistogramSample>>);
    let mut by_labels: BTreeMap<Labels, Views> = BTreeMap::new();
    for series in results.into_iter().flatten() {
        let (samples, histograms) = by_labels.entry(series.labels).or_default();
        samples.push(series.samples);
        if !series.histograms.is_empty() {
            histograms.push(series.histograms);
        }
    }
    let merge_one = |(labels, (samples, histograms)): (Labels, Views)| {
        let has_multiple_views = histograms.len() > 1;
        let mut histograms = merge_views(histograms);
        for sample in histograms
            .iter_mut()
            .filter(|h| has_multiple_views && h.value.hint == ResetHint::NoReset)
        {
            // The previous sample may now come from another node, so the hint no longer holds.
            let value = Histogram::clone(&sample.value);
            sample.value = Arc::new(Histogram { hint: ResetHint::Unknown, ..value });
        }
        Series { labels, samples: merge_views(samples), histograms }
    };
    by_labels.into_iter().map(merge_one).collect()
}

/// A sample with a timestamp.
trait Timestamped: Clone {
    fn timestamp_ms(&self) -> i64;
}

impl Timestamped for Sample {
    fn timestamp_ms(&self) -> i64 {
        self.timestamp_ms
    }
}

impl Timestamped for HistogramSample {
    fn timestamp_ms(&self) -> i64 {
        self.timestamp_ms
    }
}

/// Returns the view with the most samples, with its gaps filled from the other views.
fn merge_views<T: Timestamped>(mut views: Vec<Vec<T>>) -> Vec<T> {
    if views.len() == 1 {
        return views.pop().unwrap_or_default();
    }
    // The sort is stable, so this node wins ties.
    views.sort_by_key(|view| std::cmp::Reverse(view.len()));
    let mut views = views.into_iter();
    let first = views.next().unwrap_or_default();
    views.fold(first, |samples, other| fill_gaps(samples, &other))
}

/// Fills the gaps in `samples`, including both ends, from `other`.
fn fill_gaps<T: Timestamped>(samples: Vec<T>, other: &[T]) -> Vec<T> {
    if samples.is_empty() {
        return other.to_vec();
    }
    let median = median_interval(&samples);
    let min_gap = GAP_MIN_MS.max(median.saturating_mul(GAP_FACTOR));
    let mut out = Vec::with_capacity(samples.len());
    let mut rest = other;
    // Fill before the first sample, between distant samples, and after the last.
    let mut last = i64::MIN;
    for next in samples.iter().map(Some).chain([None]) {
        let next_ms = next.map_or(i64::MAX, |s| s.timestamp_ms());
        if next_ms.saturating_sub(last) > min_gap {
            let from = rest.partition_point(|s| s.timestamp_ms() <= last.saturating_add(median));
            let to = rest.partition_point(|s| s.timestamp_ms() < next_ms.saturating_sub(median));
            if from < to {
                out.extend_from_slice(&rest[from..to]);
                rest = &rest[to..];
            }
        }
        out.extend(next.cloned());
        last = next_ms;
    }
    out
}

/// Returns the median interval between samples.
fn median_interval<T: Timestamped>(samples: &[T]) -> i64 {
    let mut gaps: Vec<i64> =
        samples.windows(2).map(|pair| pair[1].timestamp_ms() - pair[0].timestamp_ms()).collect();
    if gaps.is_empty() {
        return 0;
    }
    let middle = gaps.len() / 2;
    *gaps.select_nth_unstable(middle).1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(ranges: &[(i64, i64, i64)], value: f64) -> Vec<Sample> {
        let samples_in = |&(from, to, step): &(i64, i64, i64)| {
            (from..to).step_by(step as usize).map(move |time| Sample { timestamp_ms: time, value })
        };
        ranges.iter().flat_map(samples_in).collect()
    }

    #[test]
    fn merge_prefers_denser_replica_and_fills_its_gaps() {
        let dense = view(&[(0, 60_000, 1_000), (120_000, 180_000, 1_000)], 1.0);
        let sparse = view(&[(300, 240_000, 5_000)], 2.0);
        let merged = merge_views(vec![sparse, dense.clone()]);
        assert!(merged.is_sorted_by_key(|s| s.timestamp_ms));
        let from_other: Vec<i64> =
            merged.iter().filter(|s| s.value == 2.0).map(|s| s.timestamp_ms).collect();
        // The sparse replica fills the gap and the tail, at least one interval away from existing
        // samples.
        assert_eq!(from_other.first(), Some(&60_300));
        assert!(from_other.iter().all(|time| (60_000..119_000).contains(time) || *time > 180_000));
        assert_eq!(from_other.last(), Some(&235_300));
        assert_eq!(merged.iter().filter(|s| s.value == 1.0).count(), dense.len());
    }

    #[test]
    fn merge_keeps_series_found_on_one_node() {
        let series_named = |name: &str, value| {
            Series::new(Labels::new([("__name__", name)]), view(&[(0, 3_000, 1_000)], value))
        };
        let merged = merge_series(vec![
            vec![series_named("a", 1.0), series_named("b", 1.0)],
            vec![series_named("b", 2.0), series_named("c", 2.0)],
        ]);
        let first: Vec<(&str, f64)> =
            merged.iter().map(|s| (s.labels.get("__name__"), s.samples[0].value)).collect();
        assert_eq!(first, [("a", 1.0), ("b", 1.0), ("c", 2.0)]);
        assert!(merge_views::<Sample>(vec![Vec::new(), Vec::new()]).is_empty());
    }

    #[test]
    fn histograms_round_trip_and_merge_without_duplicates() {
        let text = "{{schema:1 count:3 sum:2 buckets:[1 2] counter_reset_hint:not_reset}}";
        let value = Arc::new(synod_promql::read_histogram(text).unwrap().0);
        let series_from = |first: i64| {
            let mut series = Series::new(Labels::new([("__name__", "h")]), Vec::new());
            let sample_at =
                |i| HistogramSample { timestamp_ms: (first + i) * 1_000, value: value.clone() };
            series.histograms = (0..5).map(sample_at).collect();
            series
        };
        let sent = QueryResult {
            timeseries: vec![crate::api::remote_read::encode_series(series_from(0))],
        };
        let received: Vec<Series> = decode_series(sent).collect();
        assert_eq!(received[0].histograms, series_from(0).histograms);
        // Another node's samples are appended, so the counter reset hints may no longer hold.
        let merged = merge_series(vec![received, vec![series_from(30)]]);
        assert_eq!((merged.len(), merged[0].histograms.len()), (1, 10));
        assert!(merged[0].histograms.is_sorted_by_key(|h| h.timestamp_ms));
        assert!(merged[0].histograms.iter().all(|h| h.value.hint == ResetHint::Unknown));
    }
}
