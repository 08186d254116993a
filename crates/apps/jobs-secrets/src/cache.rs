//! Keeps the secrets between requests, until a job's record or a file changes.

use crate::KnownSecrets;
use std::sync::{Arc, Mutex, PoisonError};
use synod_kv_coordination::JOB_RECORDS;
use synod_kv_coordination::file::FILES;
use synod_kv_services::Keyspace;

struct Cached {
    /// The latest revision at which `known` was found to be current.
    revision: i64,
    known: Arc<KnownSecrets>,
}

/// Clones share their contents.
#[derive(Clone)]
pub struct SecretCache {
    keyspace: Keyspace,
    cached: Arc<Mutex<Option<Cached>>>,
}

impl SecretCache {
    pub fn new(keyspace: &Keyspace) -> SecretCache {
        SecretCache { keyspace: keyspace.clone(), cached: Arc::default() }
    }

    /// Returns the secrets in this node's replica. Call it after reading what is to be masked. Blocks.
    pub fn current(&self) -> Result<Arc<KnownSecrets>, String> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let revision = self.keyspace.handle().published().revision();

        let known = match cached.take().filter(|cached| self.is_current(cached, revision)) {
            Some(cached) => cached.known,
            None => {
                let read = KnownSecrets::read(&self.keyspace);
                Arc::new(read.map_err(|e| format!("cannot read the secrets to mask: {e}"))?)
            }
        };

        // A secret can become readable without a write, when the node gets its key.
        if known.incomplete.is_empty() {
            *cached = Some(Cached { revision, known: known.clone() });
        }
        Ok(known)
    }

    fn is_current(&self, cached: &Cached, revision: i64) -> bool {
        let Some((changes, newest)) = self.keyspace.handle().feed().since(cached.revision) else {
            return false;
        };

        let matters = |key: &[u8]| {
            key.starts_with(JOB_RECORDS.as_bytes()) || key.starts_with(FILES.as_bytes())
        };
        let has_changed =
            changes.iter().any(|change| change.events.iter().any(|event| matters(&event.kv.key)));
        newest >= revision && !has_changed
    }
}
