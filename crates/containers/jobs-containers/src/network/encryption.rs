//! The state of a relay's TLS connections.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use synod_jobs_relay::{Acceptor, ContainerDialer, RelayKeys};

/// The number of other relays whose sessions are kept for resumption.
const DIALERS_MAX: usize = 512;

/// The callers that a relay accepts.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Admission {
    pub keys: RelayKeys,
    /// Always false. A keeper of the previous version cannot read the table without it.
    accepts_clear_text: bool,
}

impl Admission {
    pub fn new(keys: RelayKeys) -> Admission {
        Admission { keys, accepts_clear_text: false }
    }
}

/// TLS settings by key. They hold the sessions that can be resumed.
#[derive(Default)]
pub(super) struct TlsCache {
    acceptor: Mutex<Option<(RelayKeys, Acceptor)>>,
    dialers: Mutex<BTreeMap<String, ContainerDialer>>,
}

impl TlsCache {
    pub fn acceptor(&self, keys: &RelayKeys) -> io::Result<Acceptor> {
        let mut cached = self.acceptor.lock().unwrap_or_else(PoisonError::into_inner);
        match &*cached {
            Some((known, acceptor)) if known == keys => Ok(acceptor.clone()),
            _ => Ok(cached.insert((keys.clone(), Acceptor::new(keys)?)).1.clone()),
        }
    }

    pub fn dialer(&self, key: &str) -> io::Result<ContainerDialer> {
        let mut dialers = self.dialers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(dialer) = dialers.get(key) {
            return Ok(dialer.clone());
        }
        if dialers.len() >= DIALERS_MAX {
            dialers.clear();
        }
        let dialer = ContainerDialer::new(key)?;
        dialers.insert(key.to_owned(), dialer.clone());
        Ok(dialer)
    }
}

/// A lock on the bundle that is held while a balancer is connected to the relay. A drain waits for
/// these connections, and the kernel's socket table cannot tell them from those of other relays.
#[derive(Default)]
pub(super) struct BalancerLock(Mutex<Weak<File>>);

impl BalancerLock {
    /// Holds the lock until the result is dropped. A connection must not fail for lack of it.
    pub fn share(&self, bundle: &Path) -> Option<Arc<File>> {
        let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        held.upgrade().or_else(|| {
            let file = Arc::new(File::open(bundle).ok()?);
            file.try_lock_shared().ok()?;
            *held = Arc::downgrade(&file);
            Some(file)
        })
    }
}

/// Returns whether a balancer is connected to the relay of the container in `bundle`.
pub fn has_balancer_connections(bundle: &Path) -> bool {
    File::open(bundle).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}
