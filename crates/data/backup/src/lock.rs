//! Mutual exclusion between pruning and backups, using lock files in the target.
//!
//! Each side writes its lock and then lists the other side's, so at least one sees the other. A lock
//! that is not renewed is broken by deleting it. Renewals go to a second file, so they cannot bring a
//! broken lock back, and its owner finds out when it calls [`TargetLock::confirm`].

use crate::key::random;
use crate::manifest::hex;
use crate::{BackupError, Result, Target};
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use synod_s3_client::time::now;

const LOCKS: &str = "locks";
const RENEWAL_SUFFIX: &str = ".renewed";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// Time in ms without a renewal after which a lock may be broken.
const LOCK_TTL_MS: u64 = 15 * 60_000;

#[derive(Clone, Copy)]
pub(crate) enum LockKind {
    Backup,
    Prune,
}

impl LockKind {
    fn prefix(self) -> &'static str {
        match self {
            LockKind::Backup => "backup-",
            LockKind::Prune => "prune-",
        }
    }
}

/// A lock that is renewed until it is dropped.
pub(crate) struct TargetLock {
    target: Arc<Target>,
    name: String,
    /// Dropping the sender ends the thread.
    renewer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

fn write_time(target: &Target, name: &str) -> Result<()> {
    target.put(name, now().to_string().into_bytes()).map_err(BackupError::Target)
}

fn read_time(target: &Target, name: &str) -> Result<u64> {
    let text = target.get(name).map_err(BackupError::Target)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&text).parse().unwrap_or(0))
}

fn renewal_file_name(name: &str) -> String {
    format!("{name}{RENEWAL_SUFFIX}")
}

pub(crate) fn remove(target: &Target, name: &str) -> Result<()> {
    target.delete(&[name.to_owned(), renewal_file_name(name)]).map_err(BackupError::Target)
}

impl TargetLock {
    pub fn acquire(target: &Arc<Target>, kind: LockKind) -> Result<TargetLock> {
        let name = format!("{LOCKS}/{}{}-{}", kind.prefix(), hex(&random::<8>()?), now());
        match write_time(target, &name) {
            // An empty file needs no space, and pruning must work on a full disk.
            Err(BackupError::Target(e))
                if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                target.put(&name, Vec::new()).map_err(BackupError::Target)?;
            }
            written => written?,
        }
        let (stop, stopped) = mpsc::channel();
        let (shared, renewal) = (target.clone(), renewal_file_name(&name));
        let renew = move || {
            while stopped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // If renewals keep failing, the lock is broken, which `confirm` reports.
                let _ = write_time(&shared, &renewal);
            }
        };
        let mut lock = TargetLock { target: target.clone(), name, renewer: None };
        let thread = std::thread::Builder::new().name("backup-lock".into()).spawn(renew);
        lock.renewer = Some((stop, thread.map_err(BackupError::local)?));
        Ok(lock)
    }

    /// Returns whether a lock of this kind is held. Breaks expired ones.
    pub fn is_held_by_others(&self, kind: LockKind) -> Result<bool> {
        let mut is_held = false;
        for file in self.target.list(LOCKS).map_err(BackupError::Target)? {
            if !file.starts_with(kind.prefix()) || file.ends_with(RENEWAL_SUFFIX) {
                continue;
            }
            let name = format!("{LOCKS}/{file}");
            let renewed = read_time(&self.target, &renewal_file_name(&name))?;
            let named_time = file.splitn(3, '-').nth(2).and_then(|time| time.parse().ok());
            let renewed = renewed.max(read_time(&self.target, &name)?).max(named_time.unwrap_or(0));
            if now().saturating_sub(renewed) < LOCK_TTL_MS {
                is_held = true;
            } else {
                remove(&self.target, &name)?;
            }
        }
        Ok(is_held)
    }

    /// Returns the lock's path in the target, which no other file anywhere has.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Fails if the lock has been broken.
    pub fn confirm(&self) -> Result<()> {
        let length = self.target.length(&self.name).map_err(BackupError::Target)?;
        length.map(drop).ok_or(BackupError::LockLost)
    }
}

impl Drop for TargetLock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.renewer.take() {
            drop(stop);
            let _ = thread.join();
        }
        // If the account lacks delete permission, the lock is left to expire.
        let _ = remove(&self.target, &self.name);
    }
}
