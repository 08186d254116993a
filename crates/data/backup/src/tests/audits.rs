//! Losses in the target are noticed, and end with their replacement.

use super::store::{Policy, Store};
use super::*;
use crate::audit::{Audit, Holding};
use crate::wal_archive::WalArchive;
use crate::wal_archive::tests::{push, put_base, segment, set_bases};

const HOUR_MS: u64 = 3_600_000;

#[test]
fn lost_backup_is_replaced_once_and_reported_for_an_hour() {
    for lost in ["", "backups/", "chunks/"] {
        let (store, repository) = Store::start(Policy::Open);
        let mut cluster = Cluster { dump: noise(1, 500), ..Cluster::default() };
        let mut audit = Audit::default();
        audit.backup.expect_backup(&cluster.back_up(&repository).unwrap().id);
        audit.backup.audit_backup(&repository, "0", 10).unwrap();
        assert!(audit.warnings().is_empty() && !audit.needs_backup(0, 1, 2 * HOUR_MS));

        // Another cluster's backup replaces nothing.
        store.lose(lost);
        Cluster { id: 1, clock: 99, ..Cluster::default() }.back_up(&repository).unwrap();
        for now_ms in [20, 30] {
            audit.backup.audit_backup(&repository, "0", now_ms).unwrap();
        }
        assert!(audit.needs_backup(0, 1, 30), "{lost}");
        assert!(!audit.needs_backup(21, 22, 30) && audit.needs_backup(21, 22, 2 * HOUR_MS));

        audit.backup.expect_backup(&cluster.back_up(&repository).unwrap().id);
        audit.backup.audit_backup(&repository, "0", 40).unwrap();
        assert!(audit.warnings().len() == 1 && !audit.needs_backup(0, 1, 40));

        store.state().requests = 0;
        audit.backup.audit_backup(&repository, "0", 40 + HOUR_MS).unwrap();
        assert!(audit.warnings().is_empty() && store.state().requests <= 7);
    }
}

#[test]
fn overwritten_backup_is_lost_but_an_unreachable_one_is_not() {
    let (store, repository) = Store::start(Policy::Open);
    let mut holding = Holding::default();
    Cluster::default().back_up(&repository).unwrap();
    holding.audit_backup(&repository, "0", 1).unwrap();

    let before = holding.clone();
    store.state().policy = Policy::NoAccess;
    assert!(holding.audit_backup(&repository, "0", 2).is_err());
    assert_eq!(holding, before);

    store.state().policy = Policy::Open;
    store.state().files.values_mut().for_each(|(_, bytes)| bytes.push(0));
    holding.audit_backup(&repository, "0", 3).unwrap();
    assert!(holding.open_loss().is_some());
}

#[test]
fn lost_archive_is_noticed_even_if_it_has_started_anew() {
    let wal = segment(1, 1);
    for (lost, is_seen_broken) in [("", false), ("", true), (&wal, true), ("1F/", true)] {
        let (store, repository) = Store::start(Policy::Open);
        let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
        let series = archive.series("9-7").unwrap();
        let back_up = |number: u64| {
            put_base(&series, number);
            set_bases(&series, &[number]);
            push(&series, 1, number);
        };

        let mut holding = Holding::default();
        holding.audit_archive(&archive, 0).unwrap();
        back_up(1);
        holding.audit_archive(&archive, 1).unwrap();
        assert_eq!(holding.loss, None);

        store.lose(lost);
        if is_seen_broken {
            holding.audit_archive(&archive, 2).unwrap();
            assert_eq!(holding.open_loss().unwrap().name, "1F");
            assert_eq!(series.ends_with_base("1F").unwrap(), !lost.is_empty());
        }

        back_up(2);
        holding.audit_archive(&archive, 3).unwrap();
        assert_eq!(holding.loss.unwrap().replaced_ms, Some(3));
    }
}
