//! A target fails at each request in turn. Nothing then passes for done, and the next run finishes the work.

use super::salvage::{delete, replay};
use super::second_target::spans;
use super::stolen_key::{archive_with_tails, key, overwrite, small_cluster};
use super::store::{Policy, Store};
use super::*;
use crate::audit::{Audit, Inventory};
use crate::lock::{LockKind, TargetLock};
use crate::release_notes::ReleaseNote;
use crate::wal_archive::tests::{push, push_tail, put_base, segment, set_bases};
use std::sync::Arc;

#[test]
fn copy_never_replays_a_release_without_its_note() {
    let (first_store, archive, series) = archive_with_tails(true);
    let (store, second) = Store::start(Policy::Open);
    let first = &archive.repository;
    series.put("archive/db/archive.info", "info".into()).unwrap();
    copy(first, &second, None).unwrap();
    let backup = second.select(Selection::Latest).unwrap();

    let note = ReleaseNote { application: "shop".into(), number: 2, revision: 9_999, began_ms: 1 };
    first.note_release("0", &note).unwrap();
    push(&series, 1, 3);
    push_tail(&series, 3, 7);

    let attempt = || copy_archives(first, &second, "0");
    let judge = |result: Result<BTreeMap<String, u64>>| {
        let (until_ms, files) = replay(&second);
        assert!(result.ok().is_none_or(|moments| moments["db"] == until_ms));
        if files.contains(&segment(1, 3)) {
            assert_eq!(second.releases_after(&backup).unwrap().len(), 1);
        }

        copy_archives(first, &second, "0").unwrap();
        assert_eq!(spans(&second), [(1_000, 3_007)]);
    };

    let copied = store.state().clone();
    first_store.interrupt_each(attempt, |result| {
        judge(result);
        *store.state() = copied.clone();
    });
    store.interrupt_each(attempt, judge);
}

#[test]
fn next_copy_mends_what_an_interrupted_one_has_left_damaged() {
    let (_, archive, series) = archive_with_tails(true);
    let (store, second) = Store::start(Policy::Open);
    let first = &archive.repository;
    series.put("archive/db/archive.info", "info".into()).unwrap();
    copy(first, &second, None).unwrap();

    // The new moment is later than the damage, on the store's clock too.
    overwrite(&store, "bundle/1");
    push_tail(&series, 2, 900_000);

    store.interrupt_each(
        || copy_archives(first, &second, "0"),
        |_| {
            copy_archives(first, &second, "0").unwrap();
            assert_eq!(spans(&second), [(1_000, 902_000)]);
        },
    );
}

#[test]
fn copy_has_its_old_or_its_new_moments_while_its_catalog_changes() {
    for (is_refilled, first_ms) in [(false, 1_000), (true, 3_000)] {
        let (first_store, archive, series) = archive_with_tails(true);
        let (store, second) = Store::start(Policy::Open);
        let first = &archive.repository;
        series.put("archive/db/archive.info", "info".into()).unwrap();
        copy(first, &second, None).unwrap();

        if is_refilled {
            first_store.lose("archives/");
            series.put("archive/db/archive.info", "info".into()).unwrap();
        }
        put_base(&series, 3);
        set_bases(&series, if is_refilled { &[3] } else { &[1, 3] });
        push(&series, 1, 3);

        store.interrupt_each(
            || copy_archives(first, &second, "0"),
            |result| {
                let found = spans(&second);
                let is_old = result.is_err() && found == [(1_000, 2_009)];
                assert!(is_old || found == [(first_ms, 3_000)], "{found:?}");

                assert_eq!(copy_archives(first, &second, "0").unwrap()["db"], 3_000);
                assert_eq!(spans(&second), [(first_ms, 3_000)]);
            },
        );
    }
}

#[test]
fn interrupted_repair_hides_nothing_and_is_finished_by_the_next() {
    let (store, archive, _) = archive_with_tails(false);
    let whole = replay(&archive.repository);
    delete(&store, "");

    let repair = || Repair::begin(store.target(), key())?.run(0);
    store.interrupt_each(repair, |result| {
        // A rebuild reads the current files unless it finds harm.
        if salvage_time(store.target(), &key()).unwrap().is_some() {
            assert!(result.is_err());
            repair().unwrap();
        }

        let backup = archive.repository.select(Selection::Latest).unwrap();
        verify(&archive.repository, &backup, &no_progress).unwrap();
        assert_eq!(replay(&archive.repository), whole);
    });
    assert_eq!(repair().unwrap(), RepairReport::default());
}

#[test]
fn interrupted_search_never_calls_a_harmed_bucket_intact() {
    let (store, _, _) = archive_with_tails(true);
    overwrite(&store, &segment(1, 2));

    store.interrupt_each(
        || salvage_time(store.target(), &key()),
        |result| match result {
            Err(BackupError::Target(e)) => assert_ne!(e.kind(), io::ErrorKind::Unsupported),
            result => assert!(result.unwrap().is_some()),
        },
    );
}

#[test]
fn interrupted_audit_leaves_the_damage_to_the_next() {
    let (store, repository) = Store::start(Policy::Open);
    let backup = small_cluster().back_up(&repository).unwrap();
    overwrite(&store, &backup.dumps().next().unwrap().1.chunks[0].file_name());

    let look = |audit: &mut Audit, inventory: &mut Inventory| {
        audit.audit_backups(&repository, inventory, "0", 1)
    };
    let attempt = || {
        let mut audit = Audit::default();
        let mut inventory = Inventory::default();
        let result = look(&mut audit, &mut inventory);
        (audit, inventory, result)
    };
    store.interrupt_each(attempt, |(mut audit, mut inventory, result)| {
        assert_eq!(audit.backup.open_loss().is_some(), result.is_ok());
        look(&mut audit, &mut inventory).unwrap();
        assert!(audit.backup.open_loss().is_some());
    });
}

#[test]
fn interrupted_prune_does_not_look_like_an_attack() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    let backups = Vec::from_iter((0..2).map(|night| {
        cluster.dump = noise(night, 500);
        cluster.back_up(&repository).unwrap()
    }));

    let rules = "last=1,before-shrink=0s,min-age=0s".parse().unwrap();
    store.interrupt_each(
        || prune(&repository, &rules, None, false),
        |_| {
            assert_eq!(salvage_time(store.target(), &key()).unwrap(), None);
            verify(&repository, &backups[1], &no_progress).unwrap();
        },
    );
}

#[test]
fn interrupted_renewal_keeps_the_lock() {
    let (store, _) = Store::start(Policy::Open);
    let target = Arc::new(store.target());
    let lock = TargetLock::acquire_at(&target, LockKind::Backup, 0).unwrap();

    for (round, last) in (0..6).cycle().take(24).enumerate() {
        store.state().requests = 0;
        store.state().fails_after = Some(last);
        let _ = lock.lease().renew(round as u64);

        store.state().fails_after = None;
        lock.confirm().unwrap();
    }
    assert_eq!(store.state().overwritten, [""; 0]);
}
