//! Buckets that only hide what is deleted, as those at Backblaze B2 do by default.

use super::store::{Policy, Store};
use super::*;

/// Makes two backups with different dumps, and prunes the first.
fn prune_one(repository: &Repository) -> PruneReport {
    let mut cluster = Cluster::default();
    for seed in [1, 2] {
        cluster.dump = noise(seed, 5_000);
        cluster.back_up(repository).unwrap();
    }
    prune(repository, &"last=1,before-shrink=0s,min-age=0s".parse().unwrap(), None, false).unwrap()
}

#[test]
fn hidden_files_are_not_reported_as_freed_and_stay_restorable() {
    for hides_settings in [false, true] {
        let (store, repository) = Store::start(Policy::Open);
        store.state().shows_versioning = true;
        store.state().hides_settings = hides_settings;

        let report = prune_one(&repository);
        assert!(report.freed_bytes == 0 && report.hidden_bytes >= 5_000, "{report:?}");
        assert!(report.lifecycle.unwrap().describe_versions().contains("daysFromHidingToDeleting"));

        // Only the bucket's rule removes the versions.
        let billed = store.state().billed_bytes();
        store.state().expire("chunks/");
        assert_eq!((billed - store.state().billed_bytes()) as u64, report.hidden_bytes);
    }
}

#[test]
fn bucket_without_versions_frees_the_space() {
    for hides_settings in [false, true] {
        let (store, repository) = Store::start(Policy::Open);
        store.state().hides_settings = hides_settings;

        let report = prune_one(&repository);
        assert!(report.freed_bytes >= 5_000 && report.lifecycle.is_none(), "{report:?}");
    }
}

#[test]
fn test_of_the_key_names_the_missing_rule() {
    let (store, _) = Store::start(Policy::NoDelete);
    store.state().shows_versioning = true;
    let verdict = || store.target().test_key().unwrap().describe().join("\n");
    assert!(verdict().contains("for ever, so pruning frees no space: add a lifecycle rule"));

    store.state().noncurrent_days = Some(30);
    assert!(verdict().contains("after 30 d") && !verdict().contains("warning"));

    store.state().hides_settings = true;
    assert!(verdict().contains("does not show its rules to this key"));
}
