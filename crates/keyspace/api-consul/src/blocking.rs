//! Reads with an index, and blocking queries.
//!
//! A query watches only its own range. Deleted keys leave no record of their own, so a list's index
//! includes the latest deletion of any key. Whether that deletion was in the range is decided by
//! counting the range at the client's index.

use crate::catalog::Catalog;
use crate::catalog::query::Answer;
use crate::error::{Error, Result};
use crate::kv_store::{State, Store, get};
use crate::limits::BLOCKING_QUERIES_MAX;
use crate::request::ReadOptions;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_http::ServerStats;
use synod_kv_state::{KeyRange, KeyValue};

/// How long a node may lack a leader before its waiting queries check for a quorum.
const ELECTION_GRACE: Duration = Duration::from_secs(5);

/// Answers a read from a catalog.
pub type Evaluate = dyn Fn(&Catalog) -> Result<Answer> + Send + Sync;

pub struct Query {
    pub range: KeyRange,
    pub keys_only: bool,
    /// The key that is written whenever a key of this kind is deleted.
    pub deletion_marker: String,
    pub options: ReadOptions,
}

pub struct Listing {
    pub pairs: Vec<KeyValue>,
    /// The value of `X-Consul-Index`.
    pub index: u64,
    /// The time that the query spent waiting.
    pub waited: Duration,
}

/// The revisions that determine a result's index.
#[derive(Clone, Copy, Debug)]
struct Revisions {
    current: u64,
    /// The latest write among the pairs, unless there are none.
    last_write: Option<u64>,
    /// The latest deletion that may have been in the range.
    deletion: u64,
}

#[derive(PartialEq, Eq, Debug)]
enum Change {
    Certain,
    /// The result has changed if its key count differs from the count at the client's index.
    IfCountDiffers,
    Impossible,
}

impl Revisions {
    fn index(self) -> u64 {
        self.last_write.map_or(self.current, |newest| newest.max(self.deletion)).max(1)
    }

    fn change_after(self, index: u64) -> Change {
        // Clients that know no index yet may send 1, and expect an answer.
        if self.last_write.is_some_and(|newest| newest > index) || index == 1 && self.index() > 1 {
            Change::Certain
        } else if self.deletion > index {
            Change::IfCountDiffers
        } else {
            Change::Impossible
        }
    }
}

fn revisions(state: &State, query: &Query, pairs: &[KeyValue]) -> Result<Revisions> {
    let newest = pairs.iter().map(|pair| pair.mod_revision as u64).max();
    let is_existing_key = query.range.end.is_empty() && newest.is_some();
    let deletion = if is_existing_key {
        0
    } else {
        let marker = get(state, query.deletion_marker.clone())?;
        marker.map_or(state.revision(), |pair| pair.mod_revision) as u64
    };
    Ok(Revisions { current: state.revision() as u64, last_write: newest, deletion })
}

impl Store {
    /// Reads a range. With an index, waits until the range has changed since that index, the wait
    /// times out, or the node drains its `connections`.
    pub async fn query(&self, query: &Query, connections: &ServerStats) -> Result<Listing> {
        let options = query.options;
        if !options.is_stale {
            self.keyspace.barrier().await?;
        }
        let started = Instant::now();
        let mut waited = Duration::ZERO;
        let mut is_last = options.index == 0;
        loop {
            let state = self.state();
            let pairs = self.read(&state, query.range.clone(), query.keys_only).await?;
            let revisions = revisions(&state, query, &pairs)?;
            let should_return = match revisions.change_after(options.index) {
                _ if is_last => true,
                Change::Certain => true,
                Change::Impossible => false,
                // If the index is compacted, the query may return an unchanged result, as Consul's
                // may.
                Change::IfCountDiffers => {
                    let before =
                        self.count(&state, query.range.clone(), options.index as i64).await;
                    before != Ok(pairs.len())
                }
            };
            if should_return {
                return Ok(Listing { pairs, index: revisions.index(), waited });
            }
            let from = state.revision() + 1;
            // Waiting must not keep an old state or a large result in memory.
            drop((state, pairs));
            let paused = Instant::now();
            let remaining = options.wait.saturating_sub(started.elapsed());
            let change =
                self.keyspace.wait_for_change_within(query.range.clone(), from, false, remaining);
            is_last = remaining.is_zero() || !self.wait(change, options, connections).await?;
            waited += paused.elapsed();
        }
    }

    /// Reads the catalog with `answer`. With an index or a `hash`, waits until the answer differs
    /// from the client's, the wait times out, or the node drains its `connections`. Also returns
    /// the time waited.
    pub async fn query_catalog(
        &self,
        (options, hash): (ReadOptions, &str),
        connections: &ServerStats,
        answer: Arc<Evaluate>,
    ) -> Result<(Answer, Duration)> {
        if !options.is_stale {
            self.keyspace.barrier().await?;
        }
        self.load_catalog().await?;
        let mut changes = self.catalog.subscribe();
        let started = Instant::now();
        let mut waited = Duration::ZERO;
        let mut last_hash = (!hash.is_empty()).then(|| hash.to_owned());
        let mut is_last = options.index == 0 && last_hash.is_none();
        loop {
            let catalog = changes.borrow_and_update().clone();
            let answer = answer.clone();
            let found =
                self.keyspace.run_sized((catalog.size(), 0), move || answer(&catalog)).await??;
            // The index also rises for changes outside the result, which wake no query.
            if is_last || found.index > options.index && last_hash.as_ref() != Some(&found.hash) {
                return Ok((found, waited));
            }
            last_hash = Some(found.hash);
            drop(found.body);
            let paused = Instant::now();
            let remaining = options.wait.saturating_sub(started.elapsed());
            let change = async { tokio::time::timeout(remaining, changes.changed()).await.is_ok() };
            is_last = remaining.is_zero() || !self.wait(change, options, connections).await?;
            waited += paused.elapsed();
        }
    }

    /// Waits for `change`, which returns `false` on a timeout. Returns whether the result may have
    /// changed.
    async fn wait(
        &self,
        change: impl Future<Output = bool>,
        options: ReadOptions,
        connections: &ServerStats,
    ) -> Result<bool> {
        if self.metrics.blocking_queries.get() >= BLOCKING_QUERIES_MAX {
            return Err(Error::Busy(format!(
                "this node has reached its limit of {BLOCKING_QUERIES_MAX} blocking queries"
            )));
        }
        let _waiting = self.metrics.blocking_queries.track();
        tokio::select! {
            is_woken = change => {
                self.metrics.wakeups.add(u64::from(is_woken));
                Ok(is_woken)
            }
            reason = self.wait_for_quorum_loss(), if !options.is_stale => Err(reason),
            () = connections.on_drain() => Ok(false),
        }
    }

    /// Resolves when this node is cut off from the quorum. A lock holder must learn that it can no
    /// longer see changes.
    async fn wait_for_quorum_loss(&self) -> Error {
        let mut leadership = self.keyspace.leadership();
        loop {
            // Thousands of queries may wait, so they have no timers while there is a leader.
            let _ = leadership.wait_for(|(_, leader)| *leader == 0).await;
            tokio::time::sleep(ELECTION_GRACE).await;
            if self.keyspace.handle().leader().is_some() {
                continue;
            }
            let synced = self.keyspace.barrier().await;
            if let Err(reason) = synced {
                return reason.into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_covers_deletions_and_is_never_zero() {
        assert_eq!(Revisions { current: 9, last_write: Some(4), deletion: 0 }.index(), 4);
        assert_eq!(Revisions { current: 9, last_write: Some(4), deletion: 6 }.index(), 6);
        assert_eq!(Revisions { current: 9, last_write: None, deletion: 6 }.index(), 9);
        assert_eq!(Revisions { current: 0, last_write: None, deletion: 0 }.index(), 1);
    }

    #[test]
    fn writes_to_other_keys_do_not_count_as_changes() {
        let list = Revisions { current: 9, last_write: Some(4), deletion: 6 };
        assert_eq!(list.change_after(3), Change::Certain);
        assert_eq!(list.change_after(4), Change::IfCountDiffers);
        assert_eq!(list.change_after(6), Change::Impossible);
        assert_eq!(list.change_after(100), Change::Impossible);
        let missing = Revisions { current: 9, last_write: None, deletion: 0 };
        assert_eq!(missing.change_after(5), Change::Impossible);
        assert_eq!(missing.change_after(1), Change::Certain);
    }
}
