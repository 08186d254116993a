//! Backups that look like others, and targets and objects that are not what they seem.

use super::target::Target;
use super::{Site, restored_site};
use crate::common::shell::succeeds;
use crate::common::{Cluster, Mounted};
use crate::restore::files;
use crate::storage_client::{Storage, WITHIN};
use std::path::Path;
use synod_testkit::wait_for;

#[test]
fn cluster_that_starts_on_an_empty_disk_prunes_nothing_of_its_predecessor() {
    let target = Target::new();
    let settings = [
        ["--backup-to", &target.path],
        ["--backup-key-file", &target.key],
        ["--backup-schedule", "@every 1s"],
        ["--backup-keep", "last=1,min-age=0s"],
    ];
    let mut cluster = Cluster::with_settings(1, &settings.concat());
    let at = cluster.endpoints();
    succeeds(&at, "put precious value", &[]);
    wait_for("a backup of the key", WITHIN, || target.run(&at, "recover --prefix precious"));
    let old = wait_for("a list", WITHIN, || target.run(&at, "list")).remove(0)["cluster"].clone();
    cluster.kill(0);
    std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    // A killed command may have left its lock, which would defer all pruning.
    let _ = std::fs::remove_dir_all(Path::new(&target.path).join("locks"));
    cluster.start_all();

    let mut first = None;
    wait_for("the new cluster to prune", WITHIN, || {
        let mut backups = target.run(&at, "list")?;
        backups.retain(|backup| backup["cluster"] != old);
        let oldest = backups.first().ok_or("no backup")?;
        if first.get_or_insert_with(|| oldest.clone()) == oldest {
            return Err(format!("{oldest} is still there"));
        }
        Ok(())
    });
    let old = old.as_str().unwrap();
    target.assert_fails(&at, "recover --prefix precious", old);
    assert_eq!(target.recover(&at, &format!("--prefix precious --cluster {old}")), [[1, 0, 0]]);
}

#[test]
fn lost_object_fails_the_backup_but_the_rest_is_saved() {
    let target = Target::new();
    let site = Site::start(Cluster::prepare(1, &[]));
    let at = &site.endpoints;
    let key_pair = site.key_pair();
    let storage = Storage::new(&site.s3, &key_pair);
    let dir = &site.cluster.nodes[0].dir;
    storage.put("/docs", "").unwrap();
    storage.put("/docs/kept", &"kept".repeat(50_000)).unwrap();
    let before = files(dir);
    storage.put("/docs/lost", &"lost".repeat(50_000)).unwrap();
    for file in files(dir).difference(&before) {
        std::fs::remove_file(dir.join(file)).unwrap();
    }
    succeeds(at, "put greeting hello", &[]);
    target.assert_fails(at, "create", "docs/lost");

    let copy = restored_site(&[("SYNOD_BACKUP_KEY_FILE", &target.key)], &target.path, 1, &[]);
    assert!(succeeds(&copy.endpoints, "get greeting", &[]).contains("hello"));
    let storage = Storage::new(&copy.s3, &key_pair);
    assert!(wait_for("the object", WITHIN, || storage.get("/docs/kept")) == "kept".repeat(50_000));
    assert!(storage.get("/docs/lost").is_err());
}

#[test]
fn full_target_can_be_pruned() {
    let target = Target::new();
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = Path::new(&target.path);
    let _disk = Mounted::new(dir, "1m");
    target.assert_fails(&at, "prune --keep last=1", "no complete backup");
    for value in ["first", "second"] {
        succeeds(&at, "put key", &[value]);
        target.run(&at, "create").unwrap();
    }
    std::fs::write(dir.join("filler"), vec![1; 1 << 20]).expect_err("the disk is full");
    let pruned = target.run(&at, "prune --keep last=1,min-age=0s").unwrap().remove(0);
    assert!(pruned["freed_bytes"].as_u64() > Some(0), "{pruned}");
    assert_eq!(target.run(&at, "check").unwrap()[0]["intact"], true);
}

#[test]
fn target_that_would_be_lost_with_the_cluster_is_reported() {
    let mut target = Target::new();
    let site = Site::start(Cluster::prepare(1, &[]));
    target.path = site.cluster.nodes[0].dir.join("backups").display().to_string();
    let warnings = target.run(&site.endpoints, "create").unwrap()[0]["warnings"].to_string();
    assert!(warnings.contains("in a node's data directory"), "{warnings}");

    let pair = site.key_pair();
    let url = format!("http://{}", site.s3);
    Storage::new(&site.s3, &pair).put("/own", "").unwrap();
    let env = [
        ("SYNOD_BACKUP_KEY_FILE", target.key.as_str()),
        ("AWS_ENDPOINT_URL_S3", &url),
        ("AWS_ACCESS_KEY_ID", &pair.access_key),
        ("AWS_SECRET_ACCESS_KEY", &pair.secret_key),
    ];
    let created = site.run(&env, &["backup", "create", "--to", "s3://own/synod", "-o", "json"]);
    let warnings = super::json(created)["warnings"].to_string();
    assert!(warnings.contains("bucket of this cluster"), "{warnings}");
}
