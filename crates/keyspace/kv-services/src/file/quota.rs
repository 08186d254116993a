//! Limits the bytes below a top-level directory, which is an application's.

use crate::{Error, Keyspace, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use synod_kv_coordination::file::{FILES, FileChange, FileWrite, Node};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::single_key;
use synod_kv_state::{KeyRange, KeyValue};
use tokio::sync::OwnedMutexGuard;

const PAGE_PAIRS: usize = 1_000;
const PAGE_BYTES: usize = 4 << 20;

/// Takes the bytes used before and after a change, and returns the refusal if there is one.
pub type QuotaCheck = Box<dyn Fn(u64, u64) -> Result<(), String> + Send + Sync>;
/// Finds the check of an application's quota, if it has one.
pub type QuotaLookup = fn(&Keyspace, &str) -> Option<QuotaCheck>;

/// The quotas of top-level directories.
#[derive(Default)]
pub struct FileQuotas {
    lookup: OnceLock<QuotaLookup>,
    /// Keeps concurrent writes through this node from counting on the same free bytes.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl FileQuotas {
    /// Sets the function that finds a directory's quota, since this crate cannot read the records of
    /// applications. Only the first call has an effect.
    pub fn set_lookup(&self, lookup: QuotaLookup) {
        let _ = self.lookup.set(lookup);
    }

    fn turn(&self, directory: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(directory.to_owned()).or_default().clone()
    }
}

/// Counts the key too, so that empty files are not free.
fn stored_bytes(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64
}

/// Returns the bytes of a top-level directory and of all files below it on this member. Blocks.
pub fn directory_bytes(cell: &Keyspace, directory: &str) -> Result<u64> {
    let published = cell.handle().published();
    let own = published.page(&single_key(format!("{FILES}node/01/{directory}")), 1, PAGE_BYTES)?;
    let mut bytes: u64 = own.iter().map(stored_bytes).sum();
    // Every node has a parent, so no level follows an empty one.
    for depth in 2.. {
        let prefix = format!("{FILES}node/{depth:02}/{directory}/");
        let mut range = prefix_range(prefix.as_bytes());
        let before = bytes;
        loop {
            let page = published.page(&range, PAGE_PAIRS, PAGE_BYTES)?;
            let Some(last) = page.last() else { break };
            range = KeyRange { key: [&last.key[..], &[0]].concat().into(), ..range };
            bytes += page.iter().map(stored_bytes).sum::<u64>();
        }
        if bytes == before {
            break;
        }
    }
    Ok(bytes)
}

/// Checks a write against its directory's quota. Hold the result until the write is done.
pub(super) async fn admit(
    cell: &Keyspace,
    write: &FileWrite,
) -> Result<Option<OwnedMutexGuard<()>>> {
    let FileChange::Set(contents) = &write.change else { return Ok(None) };
    let directory = write.path.as_str().split('/').next().unwrap_or_default().to_owned();
    let quotas = cell.file_quotas();
    let Some(check) = quotas.lookup.get().and_then(|lookup| lookup(cell, &directory)) else {
        return Ok(None);
    };
    let turn = quotas.turn(&directory).lock_owned().await;
    cell.barrier().await?;
    let reader = cell.clone();
    let used = cell.run_blocking(move || directory_bytes(&reader, &directory)).await??;
    let key = write.path.key();
    let new = (key.len() + Node::encode(contents).len()) as u64;
    let old = cell.handle().published().page(&single_key(key), 1, PAGE_BYTES)?;
    let needed = (used + new).saturating_sub(old.iter().map(stored_bytes).sum());
    check(used, needed).map_err(Error::Exhausted)?;
    Ok(Some(turn))
}
