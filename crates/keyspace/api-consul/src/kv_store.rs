//! Reads the keyspace, and commits operations on Consul's keys.

use crate::catalog::store::CatalogCache;
use crate::error::{Error, Result};
use crate::kv::{self, KvOp, Snapshot, TxnOutcome, Verb, check_read_size};
use crate::layout::{self, Entry, NODE, TTL};
use crate::limits::{CONFLICT_TIMEOUT, READ_KEYS_MAX};
use crate::metrics::Metrics;
use crate::permissions::{Client, stored_range};
use bytes::Bytes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::txn::{put, single_key};
use synod_kv_runtime::HostView;
use synod_kv_services::{Keyspace, lock_backoff};
use synod_kv_state::{
    AuthStore, Command, KeyRange, KeyValue, Outcome, PublishedState, RangeRequest, TxnRequest,
};

/// Larger ranges are read on a blocking thread.
const INLINE_KEYS_MAX: usize = 1_000;
const INLINE_BYTES_MAX: usize = 256 << 10;
/// Page size of a large read, in keys and value bytes. Limits are checked after each page.
const PAGE_KEYS: usize = 128;
const PAGE_BYTES: usize = 1 << 20;
/// Leases last whole seconds, so an acquisition waits for a shorter lock delay instead of failing.
const SHORT_DELAY: Duration = Duration::from_secs(1);

/// This node's state at one revision.
pub type State = Arc<PublishedState<HostView>>;

/// Consul's data in a keyspace. Its functions must run as the member; they check the permissions of
/// a [`Client`] themselves.
pub struct Store {
    pub keyspace: Keyspace,
    pub metrics: Metrics,
    pub catalog: CatalogCache,
}

/// Reads one key.
pub fn get(state: &State, key: String) -> Result<Option<KeyValue>> {
    Ok(state.page(&single_key(key), 1, usize::MAX)?.pop())
}

/// Returns the total size of the keys and values, in bytes.
pub fn size(pairs: &[KeyValue]) -> usize {
    pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum()
}

/// Reads a range page by page, and stops as soon as it exceeds the limits of one request.
fn read_pages(state: &State, mut range: KeyRange, keys_only: bool) -> Result<Vec<KeyValue>> {
    let mut pairs = Vec::new();
    let mut bytes = 0;
    loop {
        let mut page = state.page(&range, PAGE_KEYS, PAGE_BYTES)?;
        let Some(last) = page.last() else { return Ok(pairs) };
        range.key = [&last.key[..], &[0]].concat().into();
        if keys_only {
            for pair in &mut page {
                // The key may share its buffer with the value.
                (pair.key, pair.value) = (Bytes::copy_from_slice(&pair.key), Bytes::new());
            }
        }
        bytes += size(&page);
        pairs.append(&mut page);
        check_read_size(pairs.len(), bytes)?;
        if range.end.is_empty() {
            return Ok(pairs);
        }
    }
}

impl Store {
    pub fn state(&self) -> State {
        self.keyspace.handle().published()
    }

    /// Reads a range, within the limits of one request.
    pub async fn read(
        &self,
        state: &State,
        range: KeyRange,
        keys_only: bool,
    ) -> Result<Vec<KeyValue>> {
        let limit = READ_KEYS_MAX as i64;
        let request = RangeRequest { range, keys_only, limit, ..RangeRequest::default() };
        if let Some(Ok(inline_result)) =
            state.range_if_cheap(&request, INLINE_KEYS_MAX, INLINE_BYTES_MAX)?
        {
            return Ok(inline_result.kvs);
        }
        let state = state.clone();
        self.keyspace.run_blocking(move || read_pages(&state, request.range, keys_only)).await?
    }

    /// Counts the keys of a range at `revision`, or at the state's revision if it is 0.
    pub async fn count(&self, state: &State, range: KeyRange, revision: i64) -> Result<usize> {
        let request = RangeRequest { range, revision, count_only: true, ..RangeRequest::default() };
        Ok(self.keyspace.read_as(state.clone(), request, |found, _| found.count as usize).await?)
    }

    /// Commits a transaction. Returns its revision, or `None` if its conditions did not hold.
    pub async fn commit(
        &self,
        txn: TxnRequest,
        permit: impl Fn(&AuthStore) -> synod_kv_services::Result<()>,
    ) -> Result<Option<i64>> {
        let command = Command::Txn(txn);
        let mut committed = self.keyspace.commit_if_permitted(&command, &permit).await;
        if committed.as_ref().is_err_and(synod_kv_services::Error::is_no_space)
            && let Command::Txn(txn) = command
            && let Some(txn) = layout::without_puts(txn)
        {
            committed = self.keyspace.commit_if_permitted(&Command::Txn(txn), &permit).await;
        }
        let (outcome, meta) = committed?;
        Ok(matches!(outcome, Outcome::Txn(result) if result.succeeded).then_some(meta.revision))
    }

    /// Pauses after a conflict, or gives up if the attempts since `started` have taken too long.
    pub async fn back_off(&self, started: Instant) -> Result<()> {
        self.metrics.conflicts.inc();
        if started.elapsed() > CONFLICT_TIMEOUT {
            return Err(Error::conflict());
        }
        tokio::time::sleep(lock_backoff(started.elapsed())).await;
        Ok(())
    }

    /// Runs operations atomically. `is_stale` applies only if none of them writes.
    pub async fn execute(
        &self,
        client: &Client,
        ops: &[KvOp],
        is_stale: bool,
    ) -> Result<TxnOutcome> {
        let permit = |users: &AuthStore| client.permit_ops(users, ops);
        let is_read_only = ops.iter().all(|op| !op.verb.is_write());
        // A write first tries the local state without a barrier, because its guards are checked
        // when the log entry is applied.
        let mut is_synced = is_read_only;
        if is_read_only && !is_stale {
            self.keyspace.barrier().await?;
        }
        let started = Instant::now();
        loop {
            permit(&self.keyspace.users())?;
            let snapshot = self.snapshot(ops).await?;
            let (outcome, txn) = kv::plan(ops, &snapshot)?;
            match txn {
                None if is_synced => return Ok(outcome),
                None => self.keyspace.barrier().await?,
                Some(mut txn) => {
                    if snapshot.deletion_revision == 0 {
                        // Without the marker, the index of every list rises with every revision.
                        let marker = put(layout::key_deletion_marker(), "", 0);
                        if !txn.success.contains(&marker) {
                            txn.success.push(marker);
                        }
                    }
                    let committed = self.commit(txn, permit).await?;
                    if let Some(revision) = committed {
                        return Ok(outcome.committed_at(revision));
                    }
                    // This node has applied the failed transaction, which is as good as a barrier.
                    self.back_off(started).await?;
                }
            }
            is_synced = true;
        }
    }

    /// Reads the state that the operations depend on.
    async fn snapshot(&self, ops: &[KvOp]) -> Result<Snapshot> {
        let state = self.state();
        let deletion =
            get(&state, layout::key_deletion_marker())?.map_or(0, |pair| pair.mod_revision);
        let mut snapshot = Snapshot {
            revision: state.revision(),
            deletion_revision: deletion,
            ..Snapshot::default()
        };
        let mut keys = 0;
        let mut bytes = 0;
        let mut pause = Duration::ZERO;
        for op in ops {
            if op.verb == Verb::DeleteTree {
                continue;
            }
            let pairs = self.read(&state, stored_range(&op.key, op.verb.is_tree()), false).await?;
            keys += pairs.len();
            bytes += size(&pairs);
            check_read_size(keys, bytes)?;
            for pair in &pairs {
                let entry = Entry::decode(pair)?;
                snapshot.entries.insert(entry.key.clone(), entry);
            }
            let Verb::Lock(id) = &op.verb else { continue };
            if is_alive(&state, id)? {
                snapshot.live_sessions.insert(id.clone());
            }
            let delay = lock_delay(&state, &op.key)?;
            if delay < SHORT_DELAY {
                pause = pause.max(delay);
            } else {
                snapshot.delayed.insert(op.key.clone());
            }
        }
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        Ok(snapshot)
    }
}

fn is_alive(state: &State, id: &str) -> Result<bool> {
    Ok(layout::is_session_id(id)
        && get(state, layout::session_key(id, TTL))?.is_some()
        && get(state, layout::session_key(id, NODE))?.is_some())
}

/// Returns the full duration of the key's active lock delay, or zero if there is none.
fn lock_delay(state: &State, key: &str) -> Result<Duration> {
    let Some(pair) = get(state, layout::delay_key(key))? else { return Ok(Duration::ZERO) };
    let nanos = str::from_utf8(&pair.value).ok().and_then(|text| text.parse::<u64>().ok());
    nanos.map(Duration::from_nanos).ok_or_else(|| Error::corrupt(&pair.key))
}
