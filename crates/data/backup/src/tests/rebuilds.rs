//! The records of rebuilds and of releases.

use super::{Cluster, files, open};
use crate::lineage::Origin;
use crate::release_notes::ReleaseNote;
use crate::{Repository, Selection};

fn origin(cluster: &str, rebuilt_ms: u64) -> Origin {
    Origin { cluster: cluster.into(), revision: 0, rebuilt_ms }
}

fn successors(repository: &Repository, cluster: &str) -> String {
    Vec::from_iter(repository.lineage().unwrap().successors(cluster)).join(" ")
}

#[test]
fn last_rebuild_supersedes_its_relatives_and_no_stranger() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open(dir.path(), 1).unwrap();

    repository.record_succession("b", origin("a", 20)).unwrap();
    // The clock of c is behind.
    repository.record_succession("c", origin("b", 10)).unwrap();
    assert_eq!(successors(&repository, "a"), "b c");
    assert_eq!(successors(&repository, "c"), "");

    repository.record_succession("d", origin("a", 30)).unwrap();
    assert_eq!(successors(&repository, "c"), "d");
    assert_eq!(successors(&repository, "d"), "");
    assert_eq!(successors(&repository, "stranger"), "");
}

#[test]
fn succession_needs_the_key_and_is_written_once() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open(dir.path(), 1).unwrap();

    open(dir.path(), 2).unwrap().record_succession("b", origin("a", 1)).unwrap();
    assert_eq!(successors(&repository, "a"), "");

    repository.record_succession("b", origin("a", 1)).unwrap();
    repository.record_succession("b", origin("a", 1)).unwrap();
    assert_eq!(successors(&repository, "a"), "b");
    assert_eq!(files(dir.path()).len(), 2);
}

#[test]
fn history_continues_only_the_past_that_was_restored() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open(dir.path(), 1).unwrap();
    let back_up =
        |id| Cluster { id, clock: id, ..Cluster::default() }.back_up(&repository).unwrap();
    let [original, rebuilt, from_older] = [1, 2, 3].map(back_up);
    let history = |cluster: &str| {
        let own = repository.history(Selection::LatestOf(cluster)).unwrap();
        repository.with_inherited(own).unwrap().backups().to_vec()
    };

    let revision = original.revision();
    repository.record_succession("2", Origin { revision, ..origin("1", 1) }).unwrap();
    repository.record_succession("3", Origin { revision: revision - 1, ..origin("1", 2) }).unwrap();

    assert_eq!(history("2"), [original, rebuilt]);
    assert_eq!(history("3"), [from_older]);
}

#[test]
fn backup_lacks_only_the_later_releases_of_its_own_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open(dir.path(), 1).unwrap();
    let backup = Cluster::default().back_up(&repository).unwrap();
    let note = |later: i64| ReleaseNote {
        application: "shop".into(),
        number: 7,
        revision: backup.revision() + later,
        began_ms: 0,
    };

    repository.note_release(&backup.cluster, &note(0)).unwrap();
    repository.note_release(&backup.cluster, &note(1)).unwrap();
    repository.note_release("other", &note(2)).unwrap();

    assert_eq!(repository.releases_after(&backup).unwrap(), [note(1)]);
}
