//! Audits see damage that precedes their first look, and a listing says what they have found.

use super::stolen_key::{archive_with_tails, overwrite, small_cluster};
use super::store::{Policy, Store};
use super::*;
use crate::audit::{Audit, Holding, Inventory, Restorable};
use crate::wal_archive::WalArchive;
use crate::wal_archive::tests::{push, segment, set_bases};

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
            audit.audit_backups(&repository, &mut Inventory::default(), "0", false, 1).unwrap();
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
            audit.audit_backups(&repository, &mut inventory, "0", false, 1).unwrap();
            let lost = audit.backup.open_loss().map(|loss| loss.name.clone());
            (audit.stock.as_ref().unwrap().count, lost)
        };
        assert_eq!(look(), (4, None));

        prune(&repository, &"last=3,before-shrink=0s".parse().unwrap(), None, false).unwrap();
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
