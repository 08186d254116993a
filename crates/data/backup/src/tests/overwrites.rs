//! Nothing is overwritten in a bucket that would permit it.

use super::store::{Policy, Store};
use crate::BackupError;
use crate::lock::{LockKind, TargetLock};
use crate::wal_archive::WalArchive;
use crate::wal_archive::tests::segment;
use std::sync::Arc;
use synod_s3_client::time::now;

const MINUTE_MS: u64 = 60_000;

#[test]
fn lock_of_an_hour_overwrites_nothing() {
    let (store, _) = Store::start(Policy::Open);
    let target = Arc::new(store.target());
    let lock = TargetLock::acquire_at(&target, LockKind::Backup, 0).unwrap();

    for minute in (2..=60).step_by(2) {
        lock.lease().renew(minute * MINUTE_MS).unwrap();
        lock.confirm().unwrap();
    }
    assert_eq!(store.state().overwritten, [""; 0]);
    assert_eq!(store.count("locks/"), 4);

    drop(lock);
    assert_eq!(store.count("locks/"), 0);
}

#[test]
fn renewal_does_not_bring_a_broken_lock_back() {
    let (store, _) = Store::start(Policy::Open);
    let target = Arc::new(store.target());
    let lock = TargetLock::acquire_at(&target, LockKind::Backup, 0).unwrap();

    // A prune lists the lock after a stall, and deletes it only when the owner has renewed it.
    let listed = Vec::from_iter(store.state().files.keys().cloned());
    lock.lease().renew(20 * MINUTE_MS).unwrap();
    target.delete(&listed).unwrap();

    for minute in [22, 24, 26, 28, 30] {
        assert!(lock.lease().renew(minute * MINUTE_MS).is_err());
        assert!(matches!(lock.confirm(), Err(BackupError::LockLost)));
    }
}

#[test]
fn lock_is_renewed_and_broken_where_nothing_can_be_deleted() {
    let (store, repository) = Store::start(Policy::Locked(u64::MAX));
    let target = Arc::new(store.target());
    let pruning = repository.lock(LockKind::Prune).unwrap();

    let renewed = TargetLock::acquire_at(&target, LockKind::Backup, 0).unwrap();
    for _ in 0..5 {
        renewed.lease().renew(now()).unwrap();
    }
    assert!(pruning.is_contended_by(LockKind::Backup).unwrap());
    renewed.confirm().unwrap();
    drop(renewed);

    let stalled = TargetLock::acquire_at(&target, LockKind::Backup, 0).unwrap();
    assert!(!pruning.is_contended_by(LockKind::Backup).unwrap());
    assert!(matches!(stalled.confirm(), Err(BackupError::LockLost)));
}

#[test]
fn segment_of_two_replicas_is_stored_once_and_a_damaged_one_again() {
    let (store, repository) = Store::start(Policy::Open);
    let series = WalArchive::new(&repository, "0", "shop", "db").unwrap().series("9-7").unwrap();
    store.state().repeats_writes = true;
    series.put(&segment(1, 1), "wal".into()).unwrap();
    series.put(&segment(1, 1), "wal".into()).unwrap();
    assert_eq!(store.state().overwritten, [""; 0]);

    super::stolen_key::overwrite(&store, &segment(1, 1));
    series.put(&segment(1, 1), "wal".into()).unwrap();
    assert!(series.read(&segment(1, 1)).is_ok());
}

#[test]
fn store_without_conditional_writes_is_asked_for_one_file() {
    let (store, repository) = Store::start(Policy::Open);
    store.state().lacks_conditions = true;
    repository.write_once("first", b"1").unwrap();

    store.state().requests = 0;
    repository.write_once("second", b"2").unwrap();
    assert_eq!(store.state().requests, 1);
    assert!(repository.is_intact("first").unwrap() && repository.is_intact("second").unwrap());
}
