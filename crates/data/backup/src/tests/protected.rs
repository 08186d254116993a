//! Keys that may not delete, and buckets that forbid overwriting.

use super::store::{Policy, Store};
use super::*;
use crate::audit::Holding;
use crate::trials::Trials;
use crate::wal_archive::tests::{push, segment, set_bases};
use crate::wal_archive::{Series, WalArchive, Window};

const FOREVER: Policy = Policy::Locked(u64::MAX);
const SEGMENTS_PER_NIGHT: u64 = 3;

fn keep_three(repository: &Repository) -> PruneReport {
    prune(repository, &"last=3,before-shrink=0s,min-age=0s".parse().unwrap(), None, false).unwrap()
}

fn never_wait(phase: &'static str, _: u64, _: Option<u64>) {
    assert!(!phase.starts_with("waiting"), "{phase}");
}

/// Writes and expires as pgBackRest does, with a week's retention. Returns the span that must result.
fn archive_night(series: &Series, night: u64) -> (u64, u64) {
    let first = night * SEGMENTS_PER_NIGHT;
    let last = first + SEGMENTS_PER_NIGHT - 1;
    let manifest = format!("backup/db/{first}F/backup.manifest");
    let text = "option-compress-type=\"zst\"\n[target:file]\n";
    series.put("archive/db/archive.info", "info".into()).unwrap();
    series.put(&format!("{manifest}.copy"), "unfinished".into()).unwrap();
    series.put(&format!("{manifest}.copy"), text.into()).unwrap();
    series.put(&manifest, text.into()).unwrap();
    series.delete(&["backup/db/latest".into()]).unwrap();

    let bases = Vec::from_iter((night.max(7) - 6..=night).map(|night| night * SEGMENTS_PER_NIGHT));
    set_bases(series, &bases);
    series.delete(&Vec::from_iter((0..bases[0]).map(|number| segment(1, number)))).unwrap();
    series.trim_editions().unwrap();

    for number in first..=last {
        // A standby archives the same segment.
        series.put(&segment(1, number), Vec::new()).unwrap();
        assert_eq!(push(series, 1, number).0, Some(number * 1_000));
    }
    (bases[0] * 1_000, last * 1_000)
}

/// Reads back each backup in the target, and returns their number.
fn assert_restorable(repository: &Repository, data: &BTreeMap<String, [Vec<u8>; 2]>) -> usize {
    let ids = repository.list().unwrap();
    for id in &ids {
        let backup = repository.manifest(id).unwrap();
        verify(repository, &backup, &no_progress).unwrap();

        let dump: Result<Vec<_>> = backup.dumps().next().unwrap().1.read(repository).collect();
        let (mut reader, objects) = BucketReader::open(repository, &backup, "b").unwrap();
        let object: Result<Vec<_>> = reader.read(&objects[0]).collect();
        assert!([dump.unwrap().concat(), object.unwrap().concat()] == data[id], "{id}");
    }
    ids.len()
}

fn thirty_nights(policy: Policy, backups_left: usize) {
    let (store, repository) = Store::start(policy);
    let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
    let series = archive.series("9-7").unwrap();
    let mut cluster = Cluster::default();
    let mut data = BTreeMap::new();
    let mut backups = Holding::default();
    let mut moments = Holding::default();

    for night in 1..=30 {
        store.state().night = night;
        store.state().repeats_writes = night % 5 == 1;

        // Dumps recur, so that young backups need chunks whose protection has ended.
        cluster.dump = noise(100 + night % 8, 500);
        cluster.put(0, 100);
        let began = UNIX_EPOCH + Duration::from_secs(night * 86_400);
        let backup = create(&repository, &mut cluster, began, &never_wait).unwrap().manifest;
        data.insert(backup.id, [cluster.dump.clone(), cluster.objects[&0].1.clone()]);

        let report = keep_three(&repository);
        assert_eq!((report.deferred, report.refused), (false, night > 3));
        assert_eq!(report.retained, repository.list().unwrap());

        let span = archive_night(&series, night);
        assert_eq!(Window::spans(&archive.windows().unwrap()), [span]);

        let trials = Trials { finished_ms: night, ..Trials::default() };
        repository.store_trials("0", &trials).unwrap();
        assert_eq!(repository.trials("0").unwrap(), trials);

        backups.audit_backup(&repository, "0", night).unwrap();
        moments.audit_archive(&archive, night).unwrap();
        assert_eq!([&backups.loss, &moments.loss], [&None, &None]);
    }

    assert_eq!(assert_restorable(&repository, &data), backups_left);
    restore_into(&repository, &tempfile::tempdir().unwrap().path().join("a")).unwrap();

    // Another key may delete.
    store.state().policy = Policy::Open;
    assert!(!keep_three(&repository).refused);
    assert_eq!((assert_restorable(&repository, &data), store.count("locks/")), (3, 0));

    series.trim_editions().unwrap();
    assert!(store.count("marks.json") <= 22, "the file, its flag and two pages");
    assert_eq!(archive.windows().unwrap().len(), 7);
    assert_eq!(wal_archive::check(&repository, "0", &no_progress).unwrap(), []);
    assert_eq!(wal_archive::find_deleted(&repository, "0", |_, _, _| true).unwrap(), []);
}

#[test]
fn thirty_nights_with_a_key_that_cannot_delete() {
    thirty_nights(Policy::NoDelete, 30);
}

#[test]
fn thirty_nights_with_a_bucket_that_cannot_overwrite() {
    thirty_nights(FOREVER, 30);
}

#[test]
fn thirty_nights_with_a_lock_of_ten_days() {
    thirty_nights(Policy::Locked(10), 10);
}

#[test]
fn leftover_locks_stop_neither_backup_nor_pruning() {
    let (_store, repository) = Store::start(Policy::NoDelete);
    let leave =
        |name: &str| repository.parts().0.put(&format!("locks/{name}"), "1".into()).unwrap();
    let names = ["prune-0a-1", "prune-t0b-1", "backup-t0c-1", "backup-0d-1", "backup-0d-1.renewed"];
    names.into_iter().for_each(leave);

    create(&repository, &mut Cluster::default(), UNIX_EPOCH, &never_wait).unwrap();
    let report = keep_three(&repository);
    assert!(!report.refused && !report.deferred);
}

#[test]
fn refused_write_never_passes_for_a_stored_one() {
    let (store, repository) = Store::start(FOREVER);
    repository.write_once("file", b"first").unwrap();
    assert!(repository.write_once("file", b"second").is_err());

    store.state().policy = Policy::NoAccess;
    assert!(repository.write_mutable("file", b"second").is_err());
}

#[test]
fn editions_continue_a_file_and_end_when_it_is_overwritten() {
    let (store, repository) = Store::start(FOREVER);
    let read = || repository.read_mutable("file").unwrap().unwrap();
    repository.write_once("file", b"old").unwrap();
    assert_eq!(read(), b"old");
    repository.write_mutable("file", b"new").unwrap();
    assert_eq!(read(), b"new");

    store.state().policy = Policy::Open;
    let (target, key) = repository.parts();
    target.put("file", key.seal("file", b"old").unwrap()).unwrap();
    assert_eq!(read(), b"old");

    repository.write_mutable("file", b"last").unwrap();
    repository.trim_editions("file").unwrap();
    assert_eq!(store.count("file"), 1);
}
