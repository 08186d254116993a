//! A snapshot of the tree's tables.
//!
//! **Why reads bypass the tree**: it holds its lock during the several syncs that persist a new
//! table list. On a slow disk, that would block all readers, including the writer, whose thread
//! sends heartbeats.

use bytes::Bytes;
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::range::seqno_filter;
use lsm_tree::table::filter::standard_bloom::Builder as Filter;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, Table, UserKey, UserValue};
use std::ops::Bound;

type LookupResult = lsm_tree::Result<Option<UserValue>>;
type GetFn = dyn Fn(&[u8], SeqNo) -> LookupResult + Send + Sync;
type RangeFn = dyn Fn(Bytes, Bytes, bool, SeqNo) -> TableIter + Send + Sync;
pub(crate) type TableIter = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>;

/// A snapshot of the tree's tables, which stay on disk while it exists.
pub(crate) struct TableSet {
    // Closures, because the library does not export the types that they capture.
    get: Box<GetFn>,
    range: Box<RangeFn>,
    pub all: Vec<Table>,
    /// Runs in level 0.
    pub runs: usize,
    /// The total size of the tables.
    pub bytes: u64,
}

impl TableSet {
    /// Captures the current tables. Waits for the tree's lock.
    pub fn capture(tree: &AnyTree) -> TableSet {
        let version = tree.current_version();
        let snapshot = version.clone();
        TableSet {
            all: version.iter_tables().cloned().collect(),
            runs: version.l0().run_count(),
            bytes: version.iter_levels().map(|level| level.size()).sum(),
            get: Box::new(move |key, seqno| {
                let hash = Filter::get_hash(key);
                let runs = version.iter_levels().flat_map(|level| level.iter());
                for table in runs.filter_map(|run| run.get_for_key(key)) {
                    if let Some(newest) = table.get(key, seqno, hash)? {
                        return Ok((!newest.is_tombstone()).then_some(newest.value));
                    }
                }
                Ok(None)
            }),
            range: Box::new(move |from, to, reverse, seqno| {
                let (from, to) = (UserKey::from(from), UserKey::from(to));
                let bounds = (Bound::Included(from.clone()), Bound::Excluded(to.clone()));
                let runs =
                    snapshot.iter_levels().flat_map(|level| level.iter()).filter_map(|run| {
                        let (first, last) = run.range_overlap_indexes(&bounds)?;
                        // Seeking to the range's end costs as much as seeking to its start, and short
                        // scans never reach it.
                        let end = if reverse { bounds.1.clone() } else { Bound::Unbounded };
                        let run = run.clone();
                        let bounds = (bounds.0.clone(), end);
                        let pairs = (first..=last).flat_map(move |i| run[i].range(bounds.clone()));
                        let is_visible = move |pair: &lsm_tree::Result<InternalValue>| match pair {
                            Ok(pair) => seqno_filter(pair.key.seqno, seqno),
                            Err(_) => true,
                        };
                        Some(Box::new(pairs.filter(is_visible)) as BoxedIterator<'static>)
                    });
                let merged = MvccStream::new(Merger::new(runs.collect()));
                if reverse {
                    return Box::new(merged.rev());
                }
                let in_range = move |pair: &lsm_tree::Result<InternalValue>| {
                    pair.as_ref().map_or(true, |pair| pair.key.user_key < to)
                };
                Box::new(merged.take_while(in_range))
            }),
        }
    }

    /// Returns the value of `key` as of `seqno`.
    pub fn get(&self, key: &[u8], seqno: SeqNo) -> LookupResult {
        (self.get)(key, seqno)
    }

    /// Iterates over the pairs in `from..to` as of `seqno`, including tombstones.
    pub fn range(&self, from: Bytes, to: Bytes, reverse: bool, seqno: SeqNo) -> TableIter {
        (self.range)(from, to, reverse, seqno)
    }
}
