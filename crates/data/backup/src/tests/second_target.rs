//! A second target gets the WAL archives, and restores them without the first.

use super::stolen_key::{archive_with_tails, file_ending, overwrite};
use super::store::{Policy, Store};
use super::*;
use crate::release_notes::ReleaseNote;
use crate::wal_archive::tests::{push, push_tail, put_base, segment, set_bases};
use crate::wal_archive::{WalArchive, Window};

/// Returns the spans that can be restored, after a check of all their files.
pub(super) fn spans(repository: &Repository) -> Vec<(u64, u64)> {
    assert_eq!(wal_archive::check(repository, "0", &no_progress).unwrap(), []);
    Window::spans(&WalArchive::new(repository, "0", "shop", "db").unwrap().windows().unwrap())
}

#[test]
fn archive_and_later_releases_restore_from_the_copy_alone() {
    let dir = tempfile::tempdir().unwrap();
    let (_, locked) = Store::start(Policy::Locked(u64::MAX));

    for second in [locked, open(dir.path(), 1).unwrap()] {
        let (store, archive, series) = archive_with_tails(true);
        let first = &archive.repository;
        series.put("archive/db/archive.info", "info".into()).unwrap();
        assert_eq!(copy(first, &second, None).unwrap().archives["db"], 2_009);
        assert_eq!(spans(&second), [(1_000, 2_009)]);

        let note =
            ReleaseNote { application: "shop".into(), number: 2, revision: 9_999, began_ms: 1 };
        first.note_release("0", &note).unwrap();
        put_base(&series, 3);
        set_bases(&series, &[1, 3]);
        push(&series, 1, 3);
        push_tail(&series, 3, 7);
        copy_archives(first, &second, "0").unwrap();

        store.lose("");
        assert!(copy_archives(first, &second, "0").unwrap().is_empty());
        assert_eq!(spans(&second), [(1_000, 3_007)]);

        let backup = second.select(Selection::Latest).unwrap();
        verify(&second, &backup, &no_progress).unwrap();
        assert_eq!(second.releases_after(&backup).unwrap(), [note]);
    }
}

#[test]
fn hourly_copy_costs_the_first_target_few_requests_and_overwrites_nothing() {
    let (store, archive, series) = archive_with_tails(true);
    let (second_store, second) = Store::start(Policy::Open);
    set_bases(&series, &[1]);
    copy(&archive.repository, &second, None).unwrap();

    for hour in 3..6 {
        push(&series, 1, hour);
        push_tail(&series, hour, 5);

        store.state().requests = 0;
        second_store.state().requests = 0;
        let first = Repository::open(store.target(), super::stolen_key::key()).unwrap();
        copy_archives(&first, &second, "0").unwrap();

        // 720 hours must stay below 20,000.
        let requests = [store.state().requests, second_store.state().requests];
        assert!(requests[0] <= 22 && requests[1] <= 60, "{requests:?}");
    }
    assert_eq!(second_store.state().overwritten, [""; 0]);
}

#[test]
fn damage_and_old_catalogs_do_not_reach_the_copy() {
    let (store, archive, series) = archive_with_tails(false);
    let (_, second) = Store::start(Policy::Open);
    let first = &archive.repository;
    series.put("archive/db/archive.info", "info".into()).unwrap();
    let (marks, old) = file_ending(&store, "marks.json");
    push(&series, 1, 3);
    copy(first, &second, None).unwrap();

    let (_, current) = file_ending(&store, "marks.json");
    store.state().change(&marks, Some(old));
    copy_archives(first, &second, "0").unwrap();
    assert_eq!(spans(&second), [(1_000, 3_000)]);

    store.state().change(&marks, Some(current));
    push(&series, 1, 4);
    overwrite(&store, &segment(1, 4));
    assert!(copy_archives(first, &second, "0").is_err());
    assert_eq!(spans(&second), [(1_000, 3_000)]);
}

#[test]
fn copy_replaces_what_the_second_target_has_lost() {
    let (_, archive, series) = archive_with_tails(true);
    let (store, second) = Store::start(Policy::Open);
    series.put("archive/db/archive.info", "info".into()).unwrap();
    copy(&archive.repository, &second, None).unwrap();

    store.lose(&segment(1, 1));
    overwrite(&store, "archives/");
    push(&series, 1, 3);
    copy_archives(&archive.repository, &second, "0").unwrap();
    assert_eq!(spans(&second), [(1_000, 3_000)]);
}

#[test]
fn file_that_both_targets_have_lost_fails_the_copy() {
    for lost in [segment(1, 2).as_str(), "bundle/1", "archive.info"] {
        let (first_store, archive, series) = archive_with_tails(true);
        let (store, second) = Store::start(Policy::Open);
        series.put("archive/db/archive.info", "info".into()).unwrap();
        copy(&archive.repository, &second, None).unwrap();

        push(&series, 1, 3);
        overwrite(&first_store, lost);
        overwrite(&store, lost);
        assert!(copy_archives(&archive.repository, &second, "0").is_err(), "{lost}");
    }
}

#[test]
fn whole_copy_mends_an_archive_that_stands_still() {
    let (_, archive, series) = archive_with_tails(true);
    let (store, second) = Store::start(Policy::Open);
    series.put("archive/db/archive.info", "info".into()).unwrap();
    copy(&archive.repository, &second, None).unwrap();

    overwrite(&store, &segment(1, 2));
    copy(&archive.repository, &second, None).unwrap();
    assert_eq!(spans(&second), [(1_000, 2_009)]);
}

#[test]
fn both_targets_show_a_series_that_has_no_base_backup_yet() {
    let (_, archive, _) = archive_with_tails(true);
    let (_, second) = Store::start(Policy::Open);
    let copied = WalArchive::new(&second, "0", "shop", "db").unwrap();
    let ends = || {
        copy_archives(&archive.repository, &second, "0").unwrap();
        [&archive, &copied].map(|archive| archive.superseded_end_ms().unwrap())
    };
    assert_eq!(ends(), [None, None]);

    let next = archive.series("12-7").unwrap();
    next.put("archive/db/archive.info", "info".into()).unwrap();
    assert_eq!(ends(), [Some(2_009), Some(2_009)]);

    put_base(&next, 3);
    set_bases(&next, &[3]);
    push(&next, 1, 3);
    assert_eq!(ends(), [None, None]);
}
