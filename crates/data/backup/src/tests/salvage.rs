//! What a rebuild reads from a bucket that was attacked while the cluster went on writing.

use super::stolen_key::{archive_with_tails, key, overwrite, repair, small_cluster};
use super::store::{Policy, Store};
use super::*;
use crate::lineage::Origin;
use crate::wal_archive::WalArchive;
use crate::wal_archive::tests::{push, push_tail, put_base, segment, set_bases};

pub(super) fn delete(store: &Store, text: &str) {
    let names = Vec::from_iter(store.state().files.keys().cloned());
    for name in names.iter().filter(|name| name.contains(text)) {
        store.state().change(name, None);
    }
}

/// Opens the bucket as a rebuild does that has found it harmed.
fn salvaged(store: &Store) -> Repository {
    let time_ms = salvage_time(store.target(), &key()).unwrap().expect("the bucket is harmed");
    Repository::open(store.target().at_time(time_ms, &key()).unwrap(), key()).unwrap()
}

/// Returns the latest moment of the archive and the files of its replay, all of which it has read.
pub(super) fn replay(repository: &Repository) -> (u64, Vec<String>) {
    let archive = WalArchive::new(repository, "0", "shop", "db").unwrap();
    let window = archive.windows().unwrap().pop().expect("the archive has a moment");

    let mut files = window.files(true).unwrap();
    files.retain(|name| !name.ends_with("archive.info"));
    for name in &files {
        assert!(window.series.read(name).is_ok(), "{name}");
    }
    (window.mark.time_ms, files)
}

#[test]
fn wal_that_was_archived_after_the_attack_is_replayed() {
    for is_append_only in [true, false] {
        let (store, _, series) = archive_with_tails(is_append_only);
        overwrite(&store, "");
        delete(&store, "");

        push_tail(&series, 2, 500);
        assert_eq!(replay(&salvaged(&store)).0, 2_500);

        // The database finds no catalog, and begins an empty one for a base backup that never ends.
        series.put(&segment(1, 3), Vec::new()).unwrap();
        set_bases(&series, &[]);
        assert!(replay(&salvaged(&store)).1.contains(&segment(1, 3)));

        // That base backup ends, but has no mark yet.
        put_base(&series, 4);
        set_bases(&series, &[4]);
        assert_eq!(replay(&salvaged(&store)).0, 2_500);

        push(&series, 1, 4);
        assert_eq!(replay(&salvaged(&store)).0, 4_000);

        delete(&store, "");
        assert_eq!(replay(&salvaged(&store)).0, 4_000);
    }
}

#[test]
fn marks_that_the_database_has_emptied_hide_no_moment() {
    let (store, archive, series) = archive_with_tails(true);
    delete(&store, "backup.info");
    push(&series, 1, 3);
    assert!(archive.windows().unwrap().is_empty());

    let (until_ms, files) = replay(&salvaged(&store));
    assert!(until_ms == 2_009 && files.contains(&segment(1, 3)));

    repair(&store);
    assert_eq!(replay(&archive.repository), (until_ms, files));
}

#[test]
fn repair_keeps_marks_that_it_cannot_read() {
    let (store, archive, series) = archive_with_tails(true);
    series.put("marks.json", b"of a newer version".to_vec()).unwrap();
    assert!(archive.windows().is_err());

    Repair::begin(store.target(), key()).unwrap().run(0).unwrap();

    let (_, pieces) = series.read("marks.json").unwrap();
    assert_eq!(Vec::from_iter(pieces.flat_map(Result::unwrap)), b"of a newer version");
}

#[test]
fn forged_segment_after_the_last_stops_no_replay() {
    let (store, _, series) = archive_with_tails(true);
    store.state().change(&format!("{}/{}", series.root(), segment(1, 3)), Some("forged".into()));
    assert_eq!(replay(&salvaged(&store)).0, 2_009);
}

#[test]
fn pruned_backups_stay_away_and_deleted_ones_return_after_days() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    let ids = Vec::from_iter((0..3).map(|night| {
        cluster.dump = noise(night, 500);
        cluster.back_up(&repository).unwrap().id
    }));
    prune(&repository, &"last=2,before-shrink=0s,min-age=0s".parse().unwrap(), None, false)
        .unwrap();
    assert_eq!(salvage_time(store.target(), &key()).unwrap(), None);

    // The thief also claims that pruning has deleted the newest backup.
    delete(&store, "");
    store.state().change("pruned", Some(ids[2].clone().into()));
    assert_eq!(salvaged(&store).list().unwrap(), ids[1..]);

    let next_month = store.target().at_time(30 * 86_400_000, &key()).unwrap();
    assert_eq!(Repository::open(next_month, key()).unwrap().list().unwrap(), ids[1..]);

    repair(&store);
    assert_eq!(repository.list().unwrap(), ids[1..]);
}

#[test]
fn backup_whose_data_has_expired_returns_only_if_it_is_the_newest() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    let backups = Vec::from_iter((0..3).map(|night| {
        cluster.dump = noise(night, 500);
        cluster.back_up(&repository).unwrap()
    }));

    // The first is pruned without a note, and a thief deletes the last.
    for backup in [&backups[0], &backups[2]] {
        let chunk = backup.dumps().next().unwrap().1.chunks[0].file_name();
        delete(&store, &backup.id);
        delete(&store, &chunk);
        store.state().expire(&chunk);
    }

    let view = salvaged(&store);
    assert_eq!(view.list().unwrap(), [backups[1].id.as_str(), backups[2].id.as_str()]);
    assert!(verify(&view, &view.select(Selection::Latest).unwrap(), &no_progress).is_err());
}

#[test]
fn deleted_last_copy_of_a_volume_counts_as_harm() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    let ids = Vec::from_iter((0..2).map(|_| cluster.back_up(&repository).unwrap().id));
    cluster.dump.clear();
    cluster.back_up(&repository).unwrap();

    delete(&store, &ids[0]);
    assert_eq!(salvage_time(store.target(), &key()).unwrap(), None);

    delete(&store, &ids[1]);
    assert!(salvaged(&store).list().unwrap().contains(&ids[1]));
}

#[test]
fn copied_record_supersedes_no_other_cluster() {
    let (store, repository) = Store::start(Policy::Open);
    small_cluster().back_up(&repository).unwrap();
    let origin = Origin { cluster: "a".into(), revision: 1, rebuilt_ms: 1 };
    repository.record_succession("b", origin).unwrap();

    let name = format!("successions/{}", repository.parts().0.list("successions").unwrap()[0]);
    let record = store.state().files[&name].1.clone();
    let forged = br#"{"successor":"x","origin":{"cluster":"b","revision":1,"rebuilt_ms":2}}"#;
    store.state().change("successions/0a", Some(record));
    store.state().change("successions/0b", Some(forged.to_vec()));
    delete(&store, "");

    let lineage = salvaged(&store).lineage().unwrap();
    assert_eq!(Vec::from_iter(lineage.successors("a")), ["b"]);
    assert!(lineage.successors("b").is_empty());
}

#[test]
fn file_that_is_added_to_a_running_base_backup_stops_no_replay() {
    let (store, archive, series) = archive_with_tails(true);
    let forged = "backup/db/3F/bundle/9";
    store.state().change(&format!("{}/{forged}", series.root()), Some("forged".into()));
    put_base(&series, 3);
    set_bases(&series, &[1, 3]);
    push(&series, 1, 3);

    let window = archive.windows().unwrap().pop().unwrap();
    assert!(window.files(true).unwrap().contains(&forged.to_owned()));
    assert!(window.read(forged).unwrap().is_none());

    for needed in ["backup/db/3F/bundle/1", "backup/db/3F/backup.manifest", &segment(1, 3)] {
        assert!(window.read(needed).unwrap().is_some());
        overwrite(&store, needed);
        assert!(window.read(needed).is_err(), "{needed}");
    }
}

#[test]
fn only_a_refusal_passes_for_a_store_without_versions() {
    let (store, _, _) = archive_with_tails(true);

    for (status, is_unsupported) in [(501, true), (405, true), (403, true), (400, false)] {
        store.state().hides_versions = Some(status);
        let Err(BackupError::Target(error)) = salvage_time(store.target(), &key()) else {
            panic!("{status} has passed for a listing");
        };
        assert_eq!(error.kind() == io::ErrorKind::Unsupported, is_unsupported, "{status}");
    }
}

#[test]
fn repair_keeps_a_file_that_the_database_has_written_over_a_forged_one() {
    let (store, archive, series) = archive_with_tails(true);
    store.state().change(&format!("{}/{}", series.root(), segment(1, 3)), Some("forged".into()));
    let repair = Repair::begin(store.target(), key()).unwrap();

    push(&series, 1, 3);
    repair.run(0).unwrap();
    assert_eq!(replay(&archive.repository).0, 3_000);
}
