//! Tests pruning, with and without a concurrent backup.

use super::*;
use crate::lock::LockKind;

fn keep_last(repository: &Repository, dry_run: bool) -> Result<PruneReport> {
    prune(repository, &"last=1,before-shrink=0s,min-age=0s".parse().unwrap(), None, dry_run)
}

fn stored_bytes(dir: &Path) -> u64 {
    let files = files(&dir.join("target/chunks"));
    files.iter().map(|file| file.metadata().unwrap().len()).sum()
}

/// Makes two backups, of which only the first has a large object.
fn two_backups(dir: &Path) -> (Repository, Cluster, [Manifest; 2]) {
    let repository = open(dir, 1).unwrap();
    let mut cluster = Cluster { dump: noise(7, 1_000), ..Cluster::default() };
    cluster.put(0, 100);
    cluster.put(1, 1 << 20);
    let first = cluster.back_up(&repository).unwrap();
    cluster.objects.remove(&1);
    let second = cluster.back_up(&repository).unwrap();
    (repository, cluster, [first, second])
}

#[test]
fn pruning_frees_only_what_no_kept_backup_needs() {
    let dir = tempfile::tempdir().unwrap();
    let (repository, _, [first, second]) = two_backups(dir.path());
    let foreign_file = dir.path().join("target/chunks/00/notes.txt");
    std::fs::create_dir_all(dir.path().join("target/chunks/00")).unwrap();
    std::fs::write(&foreign_file, "").unwrap();
    let before = stored_bytes(dir.path());
    let rule = "last=1,min-age=0s".parse().unwrap();
    let unknown = prune(&repository, &rule, Some("another cluster"), false);
    assert!(matches!(unknown, Err(BackupError::NotFound(_))));
    let held = prune(&repository, &rule, None, false).unwrap();
    assert_eq!(held.protected, [(first.id.clone(), KeepReason::BeforeShrink)].into());
    let planned = keep_last(&repository, true).unwrap();
    assert_eq!(stored_bytes(dir.path()), before);
    verify(&repository, &first, &no_progress).expect("a dry run deletes nothing");

    assert_eq!(keep_last(&repository, false).unwrap(), planned);
    assert_eq!(planned.removed, [first.id]);
    assert!(planned.freed_bytes > 1 << 20 && foreign_file.exists(), "{planned:?}");
    assert_eq!(stored_bytes(dir.path()), before - planned.freed_bytes);
    assert_eq!(repository.list().unwrap(), planned.retained);
    verify(&repository, &second, &no_progress).expect("the kept backup is intact");
    assert!(files(&dir.path().join("target/locks")).is_empty());
}

#[test]
fn unreadable_manifest_or_catalog_stops_pruning_before_it_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let (repository, _, [first, second]) = two_backups(dir.path());
    for name in [format!("backups/{}", second.id), second.catalog.chunks[0].file_name()] {
        let path = dir.path().join("target").join(name);
        flip_bit(&path);
        assert!(matches!(keep_last(&repository, false), Err(BackupError::Damaged { .. })));
        flip_bit(&path);
        verify(&repository, &first, &no_progress).expect("nothing was deleted");
    }
    let name = format!("backups/{}", second.id);
    let mut newer = serde_json::json!(second);
    newer["metrics"] = "a list of chunks".into();
    let key = BackupKey::derive(&[1; 32]).unwrap();
    let file = key.seal(&name, newer.to_string().as_bytes()).unwrap();
    std::fs::write(dir.path().join("target").join(name), file).unwrap();
    assert!(matches!(keep_last(&repository, false), Err(BackupError::Unsupported(_))));
}

#[test]
fn pruning_spares_the_chunks_of_a_running_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (repository, mut cluster, _) = two_backups(dir.path());
    let other = repository.clone();
    cluster.dump = noise(8, 1_000);
    cluster.meanwhile = Some(Box::new(move || assert!(keep_last(&other, false).unwrap().deferred)));
    let third = cluster.back_up(&repository).unwrap();
    assert_eq!(keep_last(&repository, false).unwrap().removed.len(), 2);
    verify(&repository, &third, &no_progress).expect("the backup is intact");
}

#[test]
fn backup_whose_lock_was_broken_leaves_no_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let (repository, mut cluster, [_, second]) = two_backups(dir.path());
    let other = repository.clone();
    let locks = dir.path().join("target/locks");
    cluster.dump = noise(8, 1_000);
    cluster.meanwhile = Some(Box::new(move || {
        // The backup seems to have been dead since 1970, so its new dump is deleted.
        let lock = files(&locks).remove(0);
        std::fs::remove_file(&lock).unwrap();
        std::fs::write(lock.with_file_name("backup-0123456789abcdef-1"), "1").unwrap();
        assert!(!keep_last(&other, false).unwrap().deferred);
    }));
    assert!(matches!(cluster.back_up(&repository), Err(BackupError::LockLost)));
    assert_eq!(repository.list().unwrap(), [second.id]);
}

#[test]
fn other_clusters_backups_are_not_displaced() {
    let dir = tempfile::tempdir().unwrap();
    let (repository, _, [first, second]) = two_backups(dir.path());
    let other = Cluster { id: 1, clock: 100, ..Cluster::default() }.back_up(&repository).unwrap();
    let rule = "last=1,before-shrink=0s,min-age=0s".parse().unwrap();
    assert!(prune(&repository, &rule, Some("1"), false).unwrap().removed.is_empty());
    let report = keep_last(&repository, false).unwrap();
    assert_eq!((report.removed, report.retained), (vec![first.id], vec![second.id, other.id]));
}

#[test]
fn empty_lock_is_held_since_the_time_in_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let (repository, ..) = two_backups(dir.path());
    let lock = format!("target/locks/backup-0123456789abcdef-{}", synod_clock::now_ms());
    std::fs::write(dir.path().join(lock), "").unwrap();
    assert!(keep_last(&repository, false).unwrap().deferred);
}

#[test]
fn backup_waits_until_pruning_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open(dir.path(), 1).unwrap();
    let pruning = std::cell::Cell::new(Some(repository.lock(LockKind::Prune).unwrap()));
    let release = |phase: &'static str, _: u64, _: Option<u64>| {
        if let Some(lock) = pruning.take() {
            assert!(phase.starts_with("waiting"), "{phase}");
            drop(lock);
        }
    };
    create(&repository, &mut Cluster::default(), UNIX_EPOCH, &release).unwrap();
    assert!(pruning.take().is_none());
}
