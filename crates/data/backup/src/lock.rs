//! Mutual exclusion between pruning and backups, using lock files in the target.
//!
//! Each side writes its lock and then lists the other side's, so at least one sees the other. A lock
//! that is not renewed is broken by deleting it. Renewals go to a second file, so they cannot bring a
//! broken lock back, and its owner finds out when it calls [`TargetLock::confirm`].
//!
//! A lock that cannot be deleted is ended by a *tombstone* beside it, and a renewal that cannot be
//! overwritten gets a new name. A tombstone is deleted only after its lock.

use crate::key::random;
use crate::manifest::hex;
use crate::{BackupError, Result, Target};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use synod_s3_client::time::now;

const LOCKS: &str = "locks";
const RENEWAL_SUFFIX: &str = ".renewed";
/// Releases up to 0.4 would take a tombstone for a lock if it began like one.
const TOMBSTONE_PREFIX: &str = "ended-";
/// Precedes the random part of the name of a lock whose owner looks for a tombstone.
const HEEDS_TOMBSTONE: &str = "-t";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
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

/// A lock that is renewed until it is dropped.
pub(crate) struct TargetLock {
    target: Arc<Target>,
    name: String,
    /// Dropping the sender ends the thread.
    renewer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

/// What other commands' locks mean for this one. The worst sorts last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Contention {
    Free,
    /// A backup's lock has expired, but nothing can tell its owner so.
    Unbreakable,
    Held,
}

/// The files of one lock in a listing.
#[derive(Default)]
struct ListedLock {
    exists: bool,
    is_ended: bool,
    /// The latest time in their names, in Unix ms.
    named_ms: u64,
    /// The paths of its renewals and its tombstone.
    companions: Vec<String>,
}

/// Groups the files in [`LOCKS`] by the path of their lock.
fn list_locks(target: &Target) -> Result<BTreeMap<String, ListedLock>> {
    let mut locks = BTreeMap::<String, ListedLock>::new();
    for file in target.list(LOCKS).map_err(BackupError::Target)? {
        let ended = file.strip_prefix(TOMBSTONE_PREFIX);
        let stem = ended.or(file.strip_suffix(RENEWAL_SUFFIX)).unwrap_or(&file);
        let (name, renewed) = stem.split_once('@').unwrap_or((stem, ""));
        let created = name.splitn(3, '-').nth(2).unwrap_or("");
        let times = [created, renewed].into_iter().filter_map(|time| time.parse().ok());

        let lock = locks.entry(format!("{LOCKS}/{name}")).or_default();
        lock.named_ms = times.fold(lock.named_ms, u64::max);
        lock.is_ended |= ended.is_some();
        if name == file {
            lock.exists = true;
        } else {
            lock.companions.push(format!("{LOCKS}/{file}"));
        }
    }
    Ok(locks)
}

fn is_expired(renewed_ms: u64) -> bool {
    now().saturating_sub(renewed_ms) >= LOCK_TTL_MS
}

pub(crate) fn renew(target: &Target, name: &str) -> std::io::Result<()> {
    match target.put(&renewal_file_name(name), now().to_string().into_bytes()) {
        Err(e) if target.is_refusal(&e) => {
            target.put_flag(&renewal_file_name(&format!("{name}@{}", now())), Vec::new())
        }
        result => result,
    }
}

fn read_time(target: &Target, name: &str) -> Result<u64> {
    let text = target.get(name).map_err(BackupError::Target)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&text).parse().unwrap_or(0))
}

fn renewal_file_name(name: &str) -> String {
    format!("{name}{RENEWAL_SUFFIX}")
}

fn tombstone_name(name: &str) -> String {
    name.replacen('/', &format!("/{TOMBSTONE_PREFIX}"), 1)
}

fn try_delete(target: &Target, name: &str) -> Result<bool> {
    let files = [name.to_owned(), renewal_file_name(name)];
    target.try_delete_group(&files).map_err(BackupError::Target)
}

/// Releases or breaks a lock.
pub(crate) fn end(target: &Target, name: &str) -> Result<()> {
    if try_delete(target, name)? {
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
    let renewal_ms = read_time(target, &renewal_file_name(name))?;
    Ok(renewal_ms.max(read_time(target, name)?).max(lock.named_ms))
}

impl TargetLock {
    pub fn acquire(target: &Arc<Target>, kind: LockKind) -> Result<TargetLock> {
        let id = hex(&random::<8>()?);
        let name = format!("{LOCKS}/{}{HEEDS_TOMBSTONE}{id}-{}", kind.prefix(), now());
        let written = match target.put_flag(&name, now().to_string().into_bytes()) {
            // An empty file needs no space, and pruning must work on a full disk.
            Err(e) if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                target.put(&name, Vec::new())
            }
            written => written,
        };
        written.map_err(BackupError::Target)?;

        let (stop, stopped) = mpsc::channel();
        let shared = target.clone();
        let own_name = name.clone();
        let keep_alive = move || {
            while stopped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // If renewals keep failing, the lock is broken, which `confirm` reports.
                let _ = renew(&shared, &own_name);
            }
        };
        let mut lock = TargetLock { target: target.clone(), name, renewer: None };
        let thread = std::thread::Builder::new().name("backup-lock".into()).spawn(keep_alive);
        lock.renewer = Some((stop, thread.map_err(BackupError::local)?));
        Ok(lock)
    }

    /// Looks at the locks of this kind, and breaks expired ones.
    pub fn contention(&self, kind: LockKind) -> Result<Contention> {
        let target = &*self.target;
        let prefix = format!("{LOCKS}/{}-", kind.prefix());
        let mut contention = Contention::Free;
        for (name, lock) in list_locks(target)? {
            if !name.starts_with(&prefix) || !lock.exists || lock.is_ended {
                continue;
            }

            if !is_expired(renewed_ms(target, &name, &lock)?) {
                contention = Contention::Held;
            } else if kind == LockKind::Prune || name.contains(HEEDS_TOMBSTONE) {
                end(target, &name)?;
            } else if !try_delete(target, &name)? {
                // Despite a tombstone, this backup would complete, without the chunks that were pruned.
                contention = contention.max(Contention::Unbreakable);
            }
        }
        Ok(contention)
    }

    /// Deletes what ended locks have left behind, oldest first, until the target refuses.
    pub fn sweep(&self) -> Result<()> {
        let mut locks = Vec::from_iter(list_locks(&self.target)?);
        locks.retain(|(_, lock)| lock.is_ended || !lock.exists && is_expired(lock.named_ms));
        locks.sort_by_key(|(_, lock)| lock.named_ms);

        for (name, lock) in locks {
            let files = [vec![name], lock.companions].concat();
            if !self.target.try_delete_group(&files).map_err(BackupError::Target)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns the lock's path in the target, which no other file anywhere has.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Fails if the lock has been broken.
    pub fn confirm(&self) -> Result<()> {
        let length = |name: &str| self.target.length(name).map_err(BackupError::Target);

        // In the other order, a sweep between the two requests would hide the break.
        if length(&tombstone_name(&self.name))?.is_some() {
            return Err(BackupError::LockLost);
        }

        length(&self.name)?.map(drop).ok_or(BackupError::LockLost)
    }
}

impl Drop for TargetLock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.renewer.take() {
            drop(stop);
            let _ = thread.join();
        }
        // If the target is down, the lock is left to expire.
        let _ = end(&self.target, &self.name);
    }
}
