//! Mutual exclusion between pruning and backups, using lock files in the target.
//!
//! Each side writes its lock and then lists the other side's, so at least one sees the other. A lock
//! that is not renewed is broken by deleting it, and its owner finds out when it calls
//! [`TargetLock::confirm`].
//!
//! A renewal overwrites nothing. It is a further lock file, and the owner ends the oldest of its files.
//! It always confirms that oldest one, which is the one that a command has seen if it has listed the
//! locks in the last minutes, and then broken all it saw.
//!
//! A lock that cannot be deleted is ended by a *tombstone* beside it, which is deleted only after its lock.

use crate::key::random;
use crate::manifest::hex;
use crate::{BackupError, Result, Target};
use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use synod_s3_client::time::now;

const LOCKS: &str = "locks";
const TOMBSTONE_PREFIX: &str = "ended-";
/// Precedes the random part of a lock's name. The previous version ends no other lock by a tombstone.
const HEEDS_TOMBSTONE: &str = "-t";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(120);
/// How many files an owner keeps. The oldest must be far from its expiry, and yet older than any listing
/// on which another command may still act.
const FILES_MAX: usize = 4;
/// Time in ms without a renewal after which a lock may be broken.
const LOCK_TTL_MS: u64 = 15 * 60_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockKind {
    Backup,
    Prune,
}

impl LockKind {
    fn prefix(self) -> &'static str {
        match self {
            LockKind::Backup => "backup",
            LockKind::Prune => "prune",
        }
    }
}

/// The files with which one command holds a lock.
pub(crate) struct Lease {
    target: Arc<Target>,
    /// Their paths up to the time.
    stem: String,
    /// The times in their names, oldest first. Empty once the lock is released.
    times: Mutex<VecDeque<u64>>,
}

/// A lock that is renewed until it is dropped.
pub(crate) struct TargetLock {
    lease: Arc<Lease>,
    /// Dropping the sender ends the thread.
    renewer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

/// The files of one lock in a listing.
#[derive(Default)]
struct ListedLock {
    exists: bool,
    is_ended: bool,
    /// The time in its name, in Unix ms.
    named_ms: u64,
}

/// Groups the files in [`LOCKS`] by the path of their lock.
fn list_locks(target: &Target) -> Result<BTreeMap<String, ListedLock>> {
    let mut locks = BTreeMap::<String, ListedLock>::new();
    for file in target.list(LOCKS).map_err(BackupError::Target)? {
        let ended = file.strip_prefix(TOMBSTONE_PREFIX);
        let name = ended.unwrap_or(&file);

        let lock = locks.entry(format!("{LOCKS}/{name}")).or_default();
        lock.named_ms = name.splitn(3, '-').nth(2).and_then(|time| time.parse().ok()).unwrap_or(0);
        lock.is_ended |= ended.is_some();
        lock.exists |= ended.is_none();
    }
    Ok(locks)
}

fn is_expired(renewed_ms: u64) -> bool {
    now().saturating_sub(renewed_ms) >= LOCK_TTL_MS
}

fn read_time(target: &Target, name: &str) -> Result<u64> {
    let text = target.get(name).map_err(BackupError::Target)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&text).parse().unwrap_or(0))
}

fn tombstone_name(name: &str) -> String {
    name.replacen('/', &format!("/{TOMBSTONE_PREFIX}"), 1)
}

/// Releases or breaks a lock.
fn end(target: &Target, name: &str) -> Result<()> {
    if target.try_delete_group(&[name.to_owned()]).map_err(BackupError::Target)? {
        return Ok(());
    }

    target.put_flag(&tombstone_name(name), Vec::new()).map_err(BackupError::Target)
}

/// Breaks the locks that are dated in the future, and so would not expire.
pub(crate) fn end_postdated(target: &Target) -> Result<()> {
    for (name, lock) in list_locks(target)? {
        if lock.exists && !lock.is_ended && renewed_ms(target, &name, &lock)? > now() + LOCK_TTL_MS
        {
            end(target, &name)?;
        }
    }
    Ok(())
}

fn renewed_ms(target: &Target, name: &str, lock: &ListedLock) -> Result<u64> {
    Ok(read_time(target, name)?.max(lock.named_ms))
}

impl Lease {
    fn times(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, time_ms: u64) -> String {
        format!("{}{time_ms}", self.stem)
    }

    fn write(&self, time_ms: u64) -> Result<()> {
        let name = self.path(time_ms);
        let written = match self.target.put_flag(&name, time_ms.to_string().into_bytes()) {
            // An empty file needs no space, and pruning must work on a full disk.
            Err(e) if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                self.target.put(&name, Vec::new())
            }
            written => written,
        };
        written.map_err(BackupError::Target)
    }

    fn confirm(&self, times: &VecDeque<u64>) -> Result<()> {
        let name = self.path(*times.front().ok_or(BackupError::LockLost)?);
        let length = |name: &str| self.target.length(name).map_err(BackupError::Target);

        // In the other order, a sweep between the two requests would hide the break.
        if length(&tombstone_name(&name))?.is_some() {
            return Err(BackupError::LockLost);
        }

        length(&name)?.map(drop).ok_or(BackupError::LockLost)
    }

    /// Fails, and writes nothing, if the lock has been broken.
    pub fn renew(&self, now_ms: u64) -> Result<()> {
        let mut times = self.times();
        self.confirm(&times)?;

        // A clock that was set back must not repeat a name.
        let time_ms = times.back().map_or(now_ms, |newest| now_ms.max(newest + 1));
        self.write(time_ms)?;
        times.push_back(time_ms);

        if times.len() > FILES_MAX
            && let Some(oldest) = times.pop_front()
        {
            end(&self.target, &self.path(oldest))?;
        }
        Ok(())
    }

    pub fn release(&self) -> Result<()> {
        self.times().drain(..).try_for_each(|time_ms| end(&self.target, &self.path(time_ms)))
    }
}

impl TargetLock {
    pub fn acquire(target: &Arc<Target>, kind: LockKind) -> Result<TargetLock> {
        TargetLock::acquire_at(target, kind, now())
    }

    pub fn acquire_at(target: &Arc<Target>, kind: LockKind, now_ms: u64) -> Result<TargetLock> {
        let id = hex(&random::<8>()?);
        let lease = Arc::new(Lease {
            target: target.clone(),
            stem: format!("{LOCKS}/{}{HEEDS_TOMBSTONE}{id}-", kind.prefix()),
            times: Mutex::new([now_ms].into()),
        });
        lease.write(now_ms)?;

        let (stop, stopped) = mpsc::channel();
        let shared = lease.clone();
        let keep_alive = move || {
            while stopped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // If renewals keep failing, the lock is broken, which `confirm` reports.
                let _ = shared.renew(now());
            }
        };
        let mut lock = TargetLock { lease, renewer: None };
        let thread = std::thread::Builder::new().name("backup-lock".into()).spawn(keep_alive);
        lock.renewer = Some((stop, thread.map_err(BackupError::local)?));
        Ok(lock)
    }

    /// Returns whether a lock of this kind is held, and breaks expired ones.
    pub fn is_contended_by(&self, kind: LockKind) -> Result<bool> {
        let target = &*self.lease.target;
        let prefix = format!("{LOCKS}/{}-", kind.prefix());
        let mut is_held = false;
        for (name, lock) in list_locks(target)? {
            if !name.starts_with(&prefix) || !lock.exists || lock.is_ended {
                continue;
            }

            if is_expired(renewed_ms(target, &name, &lock)?) {
                end(target, &name)?;
            } else {
                is_held = true;
            }
        }
        Ok(is_held)
    }

    /// Deletes what ended locks have left behind, oldest first, until the target refuses.
    pub fn sweep(&self) -> Result<()> {
        let target = &*self.lease.target;
        let mut locks = Vec::from_iter(list_locks(target)?);
        locks.retain(|(_, lock)| lock.is_ended);
        locks.sort_by_key(|(_, lock)| lock.named_ms);

        for (name, _) in locks {
            let tombstone = tombstone_name(&name);
            let files = [name, tombstone];
            if !target.try_delete_group(&files).map_err(BackupError::Target)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns how the paths of the lock's files begin, as those of no other file anywhere do.
    pub fn stem(&self) -> &str {
        &self.lease.stem
    }

    pub fn lease(&self) -> Arc<Lease> {
        self.lease.clone()
    }

    /// Fails if the lock has been broken.
    pub fn confirm(&self) -> Result<()> {
        self.lease.confirm(&self.lease.times())
    }
}

impl Drop for TargetLock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.renewer.take() {
            drop(stop);
            let _ = thread.join();
        }
        // If the target is down, the lock is left to expire.
        let _ = self.lease.release();
    }
}
