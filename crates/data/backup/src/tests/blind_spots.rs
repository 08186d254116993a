//! Audits see damage that precedes their first look, and a listing says what they have found.

use super::stolen_key::{archive_with_tails, overwrite, small_cluster};
use super::store::{Policy, Store};
use super::*;
use crate::audit::{Audit, Holding, Inventory, Restorable};
use crate::wal_archive::WalArchive;
use crate::wal_archive::tests::{push, put_base, segment, set_bases};

fn listed(repository: &Repository) -> Restorable {
    Restorable::read(repository, &repository.select(Selection::Latest).unwrap()).unwrap()
}

fn is_lost_at_first_sight(archive: &WalArchive) -> bool {
    let mut holding = Holding::default();
    holding.audit_archive(archive, 1).unwrap();
    holding.open_loss().is_some()
}

#[test]
fn file_of_a_base_backup_is_missed_without_an_earlier_count() {
    for lost in ["bundle/1", "large.zst~part~u-2", "large.zst~part~"] {
        let (store, repository) = Store::start(Policy::Open);
        small_cluster().back_up(&repository).unwrap();
        let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
        let series = archive.series("9-7").unwrap();

        let manifest = "option-compress-type=\"zst\"\n[target:file]\n\
            pg_data/large={\"size\":1073741824}\npg_data/small={\"bni\":1,\"size\":3}\n";
        let large = "backup/db/1F/pg_data/large.zst";
        series.put_part(large, "u", 1, "a".into()).unwrap();
        series.put_part(large, "u", 2, "b".into()).unwrap();
        series.complete(large, "u", &[1, 1]).unwrap();
        series.put("backup/db/1F/bundle/1", "row".into()).unwrap();
        series.put("backup/db/1F/backup.manifest", manifest.into()).unwrap();
        set_bases(&series, &[1]);
        push(&series, 1, 1);
        assert!(!is_lost_at_first_sight(&archive));
        assert_eq!(listed(&repository).archives["db"], [(1_000, 1_000)]);

        store.lose(lost);
        assert!(is_lost_at_first_sight(&archive), "{lost}");
        assert_eq!(listed(&repository).archives["db"], [], "{lost}");
    }
}

#[test]
fn listing_agrees_with_the_audit_on_an_overwritten_segment() {
    let (store, archive, series) = archive_with_tails(true);
    for number in 3..=9 {
        push(&series, 1, number);
    }
    let name = overwrite(&store, &segment(1, 8)).remove(0);

    // The archive goes on, with a mark that is later than the overwriting on the store's clock.
    let late = crate::wal_archive::Mark {
        time_ms: 900_000,
        timeline: 1,
        lsn: 10 << 24,
        segment_bytes: 1 << 24,
    };
    series.advance(Some(late), late.time_ms).unwrap();

    for _ in 0..2 {
        assert!(is_lost_at_first_sight(&archive));
        assert_eq!(listed(&archive.repository).archives["db"], []);
        store.lose("findings/");
    }

    // A note about a file that is intact again raises no alarm.
    assert!(is_lost_at_first_sight(&archive));
    series.put(&segment(1, 8), Vec::new()).unwrap();
    assert!(archive.repository.findings().unwrap().contains(&name));
    assert_eq!(listed(&archive.repository).archives["db"], [(1_000, 900_000)]);
}

#[test]
fn chunk_that_is_overwritten_before_a_restart_is_noticed() {
    for is_reused in [true, false] {
        let (store, repository) = Store::start(Policy::Open);
        let mut cluster = small_cluster();
        let mut backup = cluster.back_up(&repository).unwrap();

        let mut audit = Audit::default();
        let mut is_lost_after_restart = |id: &str| {
            audit.backup.expect_backup(id);
            audit.audit_backups(&repository, &mut Inventory::default(), "0", 1).unwrap();
            audit.backup.open_loss().is_some()
        };
        assert!(!is_lost_after_restart(&backup.id));

        let entry = crate::records::read_catalog(&repository, &backup.catalog).next().unwrap();
        overwrite(&store, &entry.unwrap().extents[0].chunk.file_name());
        if is_reused {
            backup = cluster.back_up(&repository).unwrap();
        } else {
            let name = format!("backups/{}", backup.id);
            let manifest = store.state().files[&name].1.clone();
            store.state().change(&name, Some(manifest));
        }

        assert!(is_lost_after_restart(&backup.id), "{is_reused}");
        assert!(!listed(&repository).is_complete, "{is_reused}");
    }
}

#[test]
fn rot_in_an_unchanged_object_is_found_in_turn_and_repaired() {
    let (store, repository) = Store::start(Policy::Open);
    let mut cluster = small_cluster();
    let mut backup = cluster.back_up(&repository).unwrap();
    let VolumeData::Dump(dump) = &mut backup.volumes[0].data else { unreachable!() };
    dump.chunks.extend((0..100).map(|number| repository.put_chunk(&[number]).unwrap().0));
    commit_again(&repository, &backup);

    let mut audit = Audit::default();
    let mut is_lost_at = |hour: u64, id: &str| {
        audit.backup.expect_backup(id);
        let inventory = &mut Inventory::default();
        audit.audit_backups(&repository, inventory, "0", hour * 3_600_000).unwrap();
        audit.backup.open_loss().is_some()
    };
    let mut downloads_at = |hour| {
        store.state().downloaded.clear();
        assert!(!is_lost_at(hour, &backup.id));
        store.state().downloaded.len()
    };
    let [_, idle, first, second, resting] = [0, 1, 24, 25, 26].map(&mut downloads_at);
    assert!(first == idle + 64 && (idle + 37..first).contains(&second) && resting == idle);

    // The file keeps its length, its time and its sum.
    let entry = crate::records::read_catalog(&repository, &backup.catalog).next().unwrap();
    let name = entry.unwrap().extents[0].chunk.file_name();
    store.state().files.get_mut(&name).unwrap().1[20] ^= 1;
    assert!(!is_lost_at(27, &backup.id));
    assert!(is_lost_at(49, &backup.id) || is_lost_at(50, &backup.id));

    let next = cluster.back_up(&repository).unwrap();
    assert!(!is_lost_at(51, &next.id) && repository.is_intact(&name).unwrap());
}

#[test]
fn earlier_backup_that_has_lost_a_chunk_no_longer_counts() {
    for content in [None, Some(b"forged".to_vec())] {
        let (store, repository) = Store::start(Policy::Open);
        let mut cluster = small_cluster();
        let backups = Vec::from_iter((0..4).map(|night| {
            cluster.dump = noise(night, 500);
            cluster.back_up(&repository).unwrap()
        }));

        let mut inventory = Inventory::default();
        let mut audit = Audit::default();
        let mut look = || {
            audit.audit_backups(&repository, &mut inventory, "0", 1).unwrap();
            let lost = audit.backup.open_loss().map(|loss| loss.name.clone());
            (audit.stock.as_ref().unwrap().count, lost)
        };
        assert_eq!(look(), (4, None));

        prune(&repository, &"last=3,before-shrink=0s,min-age=0s".parse().unwrap(), None, false)
            .unwrap();
        assert_eq!(look(), (3, None));

        let chunk = backups[1].dumps().next().unwrap().1.chunks[0].file_name();
        let original = store.state().files[&chunk].1.clone();
        store.state().change(&chunk, content);
        assert_eq!(look(), (2, Some(backups[1].id.clone())));
        assert_eq!(look(), (2, None));

        let found = listed(&repository);
        assert!(found.is_complete && !found.backups[&backups[1].id]);

        store.state().change(&chunk, Some(original));
        assert_eq!(look(), (3, None));
        assert!(listed(&repository).backups[&backups[1].id]);
    }
}

#[test]
fn chunk_that_is_overwritten_during_its_own_backup_is_noticed() {
    for (has_opaque_etags, is_first, restarts) in
        [(false, true, false), (false, false, false), (false, false, true), (true, false, false)]
    {
        let (store, repository) = Store::start(Policy::Open);
        store.state().has_opaque_etags = has_opaque_etags;
        let mut cluster = small_cluster();
        let mut audit = Audit::default();
        let mut inventory = Inventory::default();

        if !is_first {
            cluster.back_up(&repository).unwrap();
            audit.audit_backups(&repository, &mut inventory, "0", 1).unwrap();
        }
        if restarts {
            inventory = Inventory::default();
        }

        // The samples of an audit pass over the second of many chunks.
        cluster.dump = noise(2, 500);
        let mut backup = cluster.back_up(&repository).unwrap();
        let VolumeData::Dump(dump) = &mut backup.volumes[0].data else { unreachable!() };
        dump.chunks.extend((0..20).map(|number| repository.put_chunk(&[number]).unwrap().0));
        overwrite(&store, &dump.chunks[1].file_name());
        commit_again(&repository, &backup);

        // Without checksums, a listing relies on the audit.
        assert!(has_opaque_etags || !listed(&repository).is_complete);

        audit.backup.expect_backup(&backup.id);
        audit.audit_backups(&repository, &mut inventory, "0", 1).unwrap();
        assert!(audit.backup.open_loss().is_some(), "{has_opaque_etags} {is_first} {restarts}");
        assert!(!listed(&repository).is_complete);
    }
}

/// Replaces a manifest, as if its backup had ended only now.
fn commit_again(repository: &Repository, backup: &Manifest) {
    let json = serde_json::to_vec(backup).unwrap();
    repository.write_mutable(&format!("backups/{}", backup.id), &json).unwrap();
}

#[test]
fn file_that_is_overwritten_during_its_base_backup_is_noticed() {
    for forged in ["bundle/1", &segment(1, 200)] {
        let (store, repository) = Store::start(Policy::Open);
        small_cluster().back_up(&repository).unwrap();
        let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
        let series = archive.series("9-7").unwrap();

        // This base backup ends after all writes, on the store's clock too.
        put_base(&series, 200);
        set_bases(&series, &[200]);
        push(&series, 1, 200);
        store.state().downloaded.clear();
        assert!(!is_lost_at_first_sight(&archive));
        assert!(!store.state().downloaded.iter().any(|name| name.ends_with(forged)));

        overwrite(&store, forged);
        assert_eq!(listed(&repository).archives["db"], [], "{forged}");
        assert!(is_lost_at_first_sight(&archive), "{forged}");
    }
}

#[test]
fn new_chunks_are_read_back_only_without_checksums_and_over_several_audits() {
    for (has_opaque_etags, audits) in [(false, 1), (true, 2)] {
        let (store, repository) = Store::start(Policy::Open);
        store.state().has_opaque_etags = has_opaque_etags;
        let mut backup = small_cluster().back_up(&repository).unwrap();
        let VolumeData::Dump(dump) = &mut backup.volumes[0].data else { unreachable!() };
        dump.chunks.extend((0..100).map(|number| repository.put_chunk(&[number]).unwrap().0));
        commit_again(&repository, &backup);

        let mut audit = Audit::default();
        let mut inventory = Inventory::default();
        store.state().downloaded.clear();
        for number in 1..=audits {
            audit.audit_backups(&repository, &mut inventory, "0", 1).unwrap();
            assert_eq!(audit.stock.as_ref().unwrap().is_unproven, number < audits);
        }
        assert_eq!(store.state().downloaded.len() > 100, has_opaque_etags);
    }
}

#[test]
fn series_without_a_base_backup_promises_nothing() {
    let (_store, archive, _) = archive_with_tails(true);
    let repository = &archive.repository;
    let begin = |name: &str| {
        let series = archive.series(name).unwrap();
        series.put("archive/db/archive.info", "info".into()).unwrap();
        series
    };

    // Neither the series of a restore nor that of a namesake has commits that the restore lacks.
    let restored = begin("20-7");
    begin("10-8");
    assert_eq!(archive.superseded_end_before(&restored).unwrap(), None);

    let next = begin("12-7");
    assert_eq!(archive.superseded_end_before(&restored).unwrap(), Some(2_009));
    assert!(listed(repository).superseded.contains("db"));

    let mut audit = Audit::default();
    audit.audit_backups(repository, &mut Inventory::default(), "0", 1).unwrap();
    audit.audit_archive("db", &archive, 2_009, 1).unwrap();
    let status = audit.restorable(&["db".into()]).unwrap();
    assert!(status.contains("no new commit of db") && !status.contains("at least"), "{status}");

    for (series, number, end_ms) in [(&restored, 4, Some(2_009)), (&next, 3, None)] {
        put_base(series, number);
        set_bases(series, &[number]);
        push(series, 1, number);
        assert_eq!(archive.superseded_end_before(&restored).unwrap(), end_ms);
        assert!(listed(repository).superseded.is_empty());
    }
}
