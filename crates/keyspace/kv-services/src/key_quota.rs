//! Limits what an application keeps in the keyspace: its files and its containers' keys, with the old
//! versions of both.
//!
//! A measurement reads every version, so a node reuses it for a while, and adds the writes that it
//! has admitted since.

use crate::file::QuotaLookup;
use crate::{Error, Keyspace, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::single_key;
use synod_kv_state::{Command, Op, PutRequest, TxnRequest};

/// The prefix of containers' keys, before the application's name.
const CONTAINER_KEYS: &str = "/synod/applications/";
/// The prefix of files, before their depth and their path.
const FILE_NODES: &str = "synod/file/node/";
/// A measurement is reused for this multiple of its duration, and at least for `REUSE_MIN`.
const REUSE_FACTOR: u32 = 100;
const REUSE_MIN: Duration = Duration::from_secs(1);

/// The bytes that a command may add, by application.
pub(crate) type Charges = BTreeMap<String, u64>;

#[derive(Default)]
struct Usage {
    measured: u64,
    admitted: u64,
    /// The compacted revision at the measurement. Only a compaction frees bytes.
    compacted: i64,
    expires: Option<Instant>,
}

/// The quotas on applications' keys.
#[derive(Default)]
pub struct KeyQuotas {
    lookup: OnceLock<QuotaLookup>,
    usage: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Usage>>>>,
}

impl KeyQuotas {
    /// Sets the function that finds an application's quota. Only the first call has an effect.
    pub fn set_lookup(&self, lookup: QuotaLookup) {
        let _ = self.lookup.set(lookup);
    }

    fn usage_of(&self, application: &str) -> Arc<tokio::sync::Mutex<Usage>> {
        let mut all = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(application.to_owned()).or_default().clone()
    }
}

fn application_of(key: &[u8]) -> Option<&str> {
    let (rest, position) = match key.strip_prefix(CONTAINER_KEYS.as_bytes()) {
        Some(rest) => (rest, 0),
        None => (key.strip_prefix(FILE_NODES.as_bytes())?, 1),
    };
    std::str::from_utf8(rest.split(|byte| *byte == b'/').nth(position)?).ok()
}

fn charge_put(put: &PutRequest, charges: &mut Charges) {
    if let Some(application) = application_of(&put.key) {
        *charges.entry(application.to_owned()).or_default() +=
            (put.key.len() + put.value.len()) as u64;
    }
}

fn charge_txn(txn: &TxnRequest, charges: &mut Charges) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => charge_put(put, charges),
            Op::Txn(nested) => charge_txn(nested, charges),
            Op::Range(_) | Op::Delete(_) => {}
        }
    }
}

pub(crate) fn charges(command: &Command) -> Charges {
    let mut charges = Charges::new();
    match command {
        Command::Put(put) => charge_put(put, &mut charges),
        Command::Txn(txn) => charge_txn(txn, &mut charges),
        _ => {}
    }
    charges
}

/// Returns the bytes that count for an application's quota on this member. Blocks.
pub fn application_bytes(cell: &Keyspace, name: &str) -> Result<u64> {
    let published = cell.handle().published();
    let below = |prefix: String| published.retained_bytes(&prefix_range(prefix.as_bytes()));
    let mut bytes = below(format!("{CONTAINER_KEYS}{name}/"))?;
    bytes += published.retained_bytes(&single_key(format!("{FILE_NODES}01/{name}")))?;
    // A directory outlives its files, so no level follows an empty one.
    for depth in 2.. {
        match below(format!("{FILE_NODES}{depth:02}/{name}/"))? {
            0 => break,
            level => bytes += level,
        }
    }
    Ok(bytes)
}

/// Checks a command's charges against the quotas, and counts them.
pub(crate) async fn admit(cell: &Keyspace, charges: Charges) -> Result<()> {
    let quotas = cell.key_quotas();
    for (name, added) in charges {
        let Some(check) = quotas.lookup.get().and_then(|lookup| lookup(cell, &name)) else {
            continue;
        };
        let fits = move |used: u64| check(used, used + added);
        let mut usage = quotas.usage_of(&name).lock_owned().await;
        let compacted = cell.handle().published().compacted();
        // An admitted write may have failed, so only a measurement refuses.
        let is_doubtful = usage.admitted > 0 && fits(usage.measured + usage.admitted).is_err();
        let is_old = usage.expires.is_none_or(|expires| expires <= Instant::now());
        if is_doubtful || is_old || usage.compacted != compacted {
            let reader = cell.clone();
            let measure = move || {
                let started = Instant::now();
                application_bytes(&reader, &name).map(|bytes| (bytes, started.elapsed()))
            };
            let (measured, duration) = cell.run_blocking(measure).await??;
            let expires = Some(Instant::now() + REUSE_MIN.max(duration * REUSE_FACTOR));
            *usage = Usage { measured, admitted: 0, compacted, expires };
        }
        fits(usage.measured + usage.admitted).map_err(Error::Exhausted)?;
        usage.admitted += added;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_coordination::txn::{change_if, delete, put};

    #[test]
    fn files_and_keys_are_charged_to_their_application() {
        let file = crate::file::path("shop/db/password").unwrap().key();
        let nested = change_if(Vec::new(), vec![put(file.clone(), "12", 0)]);
        let changes = vec![
            Op::Txn(nested),
            put("/synod/applications/blog/a", "1234", 0),
            put("/shop/a", "1", 0),
            delete(single_key("/synod/applications/wiki/a")),
        ];
        let expected = Charges::from([("blog".into(), 30), ("shop".into(), file.len() as u64 + 2)]);
        assert_eq!(charges(&Command::Txn(change_if(Vec::new(), changes))), expected);
    }
}
