//! Someone else deletes and overwrites files with the cluster's access key.

use super::store::{Policy, Store};
use super::*;
use crate::audit::{Audit, Inventory, Restorable};
use crate::wal_archive::tests::{push, push_tail, put_base, segment, set_bases};
use crate::wal_archive::{Series, WalArchive};

const FORGED: &str = "backups/29990101T000000.000Z-00000000";

pub(super) fn key() -> BackupKey {
    BackupKey::derive(&[1; 32]).unwrap()
}

pub(super) fn small_cluster() -> Cluster {
    let mut cluster = Cluster { dump: noise(1, 500), ..Cluster::default() };
    cluster.put(0, 100);
    cluster
}

/// Overwrites the files whose names contain a text, and keeps their lengths.
pub(super) fn overwrite(store: &Store, text: &str) -> Vec<String> {
    let mut files = store.state().files.clone();
    files.retain(|name, _| name.contains(text));
    for (name, (_, bytes)) in &files {
        store.state().change(name, Some(vec![b'x'; bytes.len()]));
    }
    files.into_keys().collect()
}

pub(super) fn file_ending(store: &Store, ending: &str) -> (String, Vec<u8>) {
    let state = store.state();
    let (name, (_, bytes)) = state.files.iter().find(|(name, _)| name.ends_with(ending)).unwrap();
    (name.clone(), bytes.clone())
}

/// Returns a backed-up cluster's archive that reaches the time 2,009 by a tail.
pub(super) fn archive_with_tails(is_append_only: bool) -> (Store, WalArchive, Series) {
    let (store, repository) = Store::start(Policy::Open);
    small_cluster().back_up(&repository).unwrap();
    let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
    let mut series = archive.series("9-7").unwrap();
    series.is_append_only = is_append_only;

    put_base(&series, 1);
    set_bases(&series, &[1]);
    push(&series, 1, 1);
    push(&series, 1, 2);
    push_tail(&series, 2, 8);
    push_tail(&series, 2, 9);
    (store, archive, series)
}

/// Checks that a rebuild would name a time, and that it needs none after a repair.
pub(super) fn repair(store: &Store) {
    assert!(salvage_time(store.target(), &key()).unwrap().is_some());
    Repair::begin(store.target(), key()).unwrap().run(0).unwrap();
    assert_eq!(salvage_time(store.target(), &key()).unwrap(), None);
}

#[test]
fn next_audit_notices_any_single_file_of_an_archive() {
    for ending in [segment(1, 1).as_str(), "bundle/1", "/2009", "/0/0", "marks.json"] {
        for content in [None, Some(b"forged".to_vec())] {
            let (store, archive, _) = archive_with_tails(true);
            let mut audit = Audit::default();
            let mut is_lost = || {
                audit.audit_archive("db", &archive, 2_009, 1).unwrap();
                audit.archives["db"].open_loss().is_some()
            };

            assert!(!is_lost());
            store.state().requests = 0;
            assert!(!is_lost());
            assert_eq!(store.state().requests, 5);

            let (name, _) = file_ending(&store, ending);
            store.state().change(&name, content);
            assert!(is_lost(), "{name}");

            repair(&store);
            assert!(!is_lost(), "{name}");
        }
    }
}

#[test]
fn loss_of_an_earlier_day_shortens_the_span() {
    let (store, archive, series) = archive_with_tails(true);
    put_base(&series, 3);
    set_bases(&series, &[1, 3]);
    push(&series, 1, 3);

    let mut holding = crate::audit::Holding::default();
    holding.audit_archive(&archive, 1).unwrap();
    assert_eq!(holding.span, Some((1_000, 3_000)));

    overwrite(&store, &segment(1, 2));
    holding.audit_archive(&archive, 2).unwrap();
    assert_eq!(holding.span, Some((3_000, 3_000)));

    holding.audit_archive(&archive, 3).unwrap();
    assert_eq!(holding.loss.unwrap().name, "1F");
}

#[test]
fn forged_tail_keeps_the_real_one_from_neither_lock_nor_repair() {
    let (store, archive, _) = archive_with_tails(true);
    let (real, _) = file_ending(&store, "/2009");
    store.state().change(&format!("{real}9"), Some(b"forged".to_vec()));
    assert!(archive.repository.files_in_use(0).unwrap().0.contains(&real));

    overwrite(&store, "/tails/");
    repair(&store);
    assert_eq!(archive.windows().unwrap()[0].mark.time_ms, 2_009);
}

#[test]
fn old_catalog_that_is_uploaded_again_hides_no_moment() {
    let (store, archive, series) = archive_with_tails(false);
    let (name, old) = file_ending(&store, "marks.json");
    push(&series, 1, 3);

    store.state().change(&name, Some(old));
    assert_eq!(archive.windows().unwrap()[0].mark.time_ms, 2_009);

    repair(&store);
    assert_eq!(archive.windows().unwrap()[0].mark.time_ms, 3_000);
}

#[test]
fn backups_that_the_attack_has_deleted_first_are_in_the_view() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    let ids = Vec::from_iter((0..2).map(|_| cluster.back_up(&repository).unwrap().id));
    for id in &ids {
        store.state().change(&format!("backups/{id}"), None);
    }

    let time_ms = salvage_time(store.target(), &key()).unwrap().unwrap();
    let past = Repository::open(store.target().at_time(time_ms, &key()).unwrap(), key()).unwrap();
    assert_eq!(past.list().unwrap(), ids);
}

#[test]
fn attacked_bucket_names_its_last_good_time_and_is_repaired() {
    for (text, deletes) in [("", true), ("", false), ("chunks/", false), ("archives/", true)] {
        let (store, repository) = Store::start(Policy::Open);
        let mut cluster = small_cluster();
        let backup = cluster.back_up(&repository).unwrap();
        let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
        let series = archive.series("9-7").unwrap();
        put_base(&series, 1);
        set_bases(&series, &[1]);
        push(&series, 1, 1);
        push(&series, 1, 2);

        let before = Restorable::read(&repository, &backup).unwrap();
        assert_eq!(before.archives["db"], [(1_000, 2_000)]);
        assert_eq!(salvage_time(store.target(), &key()).unwrap(), None);

        if text.is_empty() {
            store.state().change(FORGED, Some(b"forged".to_vec()));
        }
        for name in overwrite(&store, text).iter().filter(|_| deletes) {
            store.state().change(name, None);
        }

        let time_ms = salvage_time(store.target(), &key()).unwrap().expect(text);
        let past =
            Repository::open(store.target().at_time(time_ms, &key()).unwrap(), key()).unwrap();
        assert_eq!(past.select(Selection::Latest).unwrap().id, backup.id);
        assert_eq!(Restorable::read(&past, &backup).unwrap(), before);
        verify(&past, &backup, &no_progress).unwrap();
        assert!(cluster.back_up(&past).is_err());

        assert!(Repair::begin(store.target(), BackupKey::derive(&[2; 32]).unwrap()).is_err());
        let repair = || Repair::begin(store.target(), key()).unwrap().run(0).unwrap();
        assert!(repair().files > 0);
        assert_eq!(repair(), RepairReport::default());

        assert_eq!(salvage_time(store.target(), &key()).unwrap(), None);
        assert_eq!(repository.select(Selection::Latest).unwrap().id, backup.id);
        assert!(series.read(&segment(1, 2)).is_ok());
        verify(&repository, &backup, &no_progress).unwrap();
    }
}

#[test]
fn forged_names_hide_no_moment_and_lost_wal_is_noticed_at_once() {
    let (store, repository) = Store::start(Policy::Open);
    let backup = small_cluster().back_up(&repository).unwrap();
    let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
    let mut series = archive.series("9-7").unwrap();
    series.is_append_only = true;
    put_base(&series, 1);
    set_bases(&series, &[1]);
    push(&series, 1, 1);
    push(&series, 1, 2);
    let before = Restorable::read(&repository, &backup).unwrap();

    let names = Vec::from_iter(store.state().files.keys().cloned());
    for name in names {
        if name.ends_with("/0/0") || name.ends_with(&segment(1, 2)) {
            store.state().change(&format!("{name}9"), Some(b"forged".to_vec()));
        }
    }
    assert_ne!(Restorable::read(&repository, &backup).unwrap(), before);

    let time_ms = salvage_time(store.target(), &key()).unwrap().unwrap();
    let past = Repository::open(store.target().at_time(time_ms, &key()).unwrap(), key()).unwrap();
    assert_eq!(Restorable::read(&past, &backup).unwrap(), before);
    Repair::begin(store.target(), key()).unwrap().run(0).unwrap();
    assert_eq!(Restorable::read(&repository, &backup).unwrap(), before);

    let flag = store.state().files.keys().rfind(|name| name.contains("marks.json~")).cloned();
    store.state().change(&flag.unwrap(), None);
    assert!(salvage_time(store.target(), &key()).unwrap().is_some());
    Repair::begin(store.target(), key()).unwrap().run(0).unwrap();

    let mut audit = Audit::default();
    audit.audit_archive("db", &archive, 2_000, 1).unwrap();
    assert!(audit.warnings().is_empty());
    store.lose(&segment(1, 2));
    audit.audit_archive("db", &archive, 2_000, 2).unwrap();
    assert!(audit.archives["db"].open_loss().is_some());
}

#[test]
fn forgeries_get_no_lock_and_stop_no_copy() {
    let (store, repository) = Store::start(Policy::Open);
    let backup = small_cluster().back_up(&repository).unwrap();
    let (needed, damaged) = repository.files_in_use(0).unwrap();
    assert!(damaged.is_empty());

    store.state().change("chunks/00/unused", Some(Vec::new()));
    store.state().change(FORGED, Some(Vec::new()));
    assert_eq!(repository.files_in_use(0).unwrap().0, needed);

    let (_, second) = Store::start(Policy::Open);
    assert!(copy(&repository, &second, None).is_err());
    assert_eq!(second.select(Selection::Latest).unwrap().id, backup.id);

    overwrite(&store, &backup.cells[0].state.chunks[0].file_name());
    assert!(repository.files_in_use(0).unwrap().1.contains(&backup.id));
}

#[test]
fn backups_go_on_in_a_bucket_that_is_all_overwritten() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    cluster.back_up(&repository).unwrap();
    overwrite(&store, "");

    let reopened = Repository::open(store.target(), key()).unwrap();
    verify(&reopened, &cluster.back_up(&reopened).unwrap(), &no_progress).unwrap();
}

#[test]
fn audit_notices_any_chunk_and_any_backup_but_excuses_pruning() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    let ids = Vec::from_iter((0..3).map(|_| cluster.back_up(&repository).unwrap().id));
    let mut inventory = Inventory::default();
    let mut audit = Audit::default();
    audit.backup.expect_backup(&ids[2]);
    let mut lost = || {
        audit.audit_backups(&repository, &mut inventory, "0", 1).unwrap();
        audit.backup.open_loss().map(|loss| loss.name.clone())
    };

    assert_eq!(lost(), None);
    store.state().requests = 0;
    assert_eq!(lost(), None);
    assert_eq!(store.state().requests, 2);

    prune(&repository, &"last=2,before-shrink=0s,min-age=0s".parse().unwrap(), None, false)
        .unwrap();
    assert_eq!(store.count(&ids[0]), 0);
    assert_eq!(lost(), None);
    store.lose(&ids[1]);
    assert_eq!(lost().as_ref(), Some(&ids[1]));

    let latest = repository.manifest(&ids[2]).unwrap();
    for id in crate::prune::needed_chunks(&repository, &[&latest]).unwrap() {
        let name = id.file_name();
        let content = store.state().files[&name].1.clone();
        overwrite(&store, &name);
        assert_eq!(lost().as_ref(), Some(&ids[2]));

        store.state().change(&name, Some(content));
        assert_eq!(lost(), None);
    }
}

#[test]
fn second_target_gets_no_damage_and_heals_its_own() {
    let (first_store, first) = Store::start(Policy::Open);
    let (second_store, second) = Store::start(Policy::NoDelete);
    let mut cluster = small_cluster();
    let backup = cluster.back_up(&first).unwrap();
    let chunks = copy(&first, &second, None).unwrap().chunks;
    assert_eq!(copy(&first, &second, None).unwrap().chunks, 0);

    overwrite(&second_store, "chunks/");
    let (name, manifest) = file_ending(&second_store, &backup.id);
    second_store.state().change(&name, Some(manifest));
    assert_eq!(copy(&first, &second, None).unwrap().chunks, chunks);

    cluster.dump = noise(2, 500);
    cluster.back_up(&first).unwrap();
    overwrite(&first_store, "chunks/");
    assert!(copy(&first, &second, None).is_err());
    assert_eq!(second.select(Selection::Latest).unwrap().id, backup.id);
    verify(&second, &backup, &no_progress).unwrap();
}

#[test]
fn key_that_may_overwrite_protects_nothing_without_versions() {
    for (policy, survives) in
        [(Policy::Open, false), (Policy::NoDelete, false), (Policy::Locked(9), true)]
    {
        let (store, _) = Store::start(policy);
        assert_eq!(store.target().test_key().unwrap().survives_theft(), survives);
    }
}

#[test]
fn another_key_deletes_only_the_expired_base_backups() {
    let (store, repository) = Store::start(Policy::NoDelete);
    let series = WalArchive::new(&repository, "0", "shop", "db").unwrap().series("9-7").unwrap();
    for label in ["1F", "2F", "3F"] {
        series.put(&format!("backup/db/{label}/bundle/1"), Vec::new()).unwrap();
    }
    set_bases(&series, &[2]);
    assert!(!wal_archive::prune(&repository, None, 0).unwrap());

    store.state().policy = Policy::Open;
    assert!(wal_archive::prune(&repository, None, 0).unwrap());
    assert_eq!(["/1F/", "/2F/", "/3F/"].map(|label| store.count(label)), [0, 1, 1]);
}
