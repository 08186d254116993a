//! Schedules, warnings, volumes, and the recovery of parts into a running cluster.

use super::target::{Target, wait_for_text};
use super::{Site, synod};
use crate::common::Cluster;
use crate::common::http::http;
use crate::common::shell::{self, fails_with, succeeds, text, try_synod};
use crate::common::synod_binary;
use crate::storage_client::{Reply, Storage, WITHIN};
use std::path::PathBuf;
use synod_testkit::wait_for;

fn doctor(endpoints: &str) -> String {
    text(&shell::run(endpoints, &["doctor"]).stdout)
}

fn value(endpoints: &str, key: &str) -> String {
    succeeds(endpoints, "get --print-value-only", &[key]).trim().to_owned()
}

#[test]
fn doctor_warns_about_a_missing_or_old_backup() {
    let target = Target::new();
    let cluster = Cluster::with_settings(1, &["--backup-max-age-s", "1"]);
    let endpoints = cluster.endpoints();
    wait_for_text("a warning", "The cluster has no backup", || doctor(&endpoints));
    let backup = target.run(&endpoints, "create").unwrap().remove(0);
    let id = backup["id"].as_str().unwrap();
    wait_for_text("a warning", &format!("The last good backup, {id}, is older"), || {
        doctor(&endpoints)
    });
    let (_, metrics) = http(&endpoints, "GET", "/metrics", "");
    for line in
        ["synod_backup_last_success_timestamp_seconds 1", "synod_backup_max_age_seconds 1\n"]
    {
        assert!(metrics.contains(&format!("\n{line}")), "{metrics}");
    }
}

#[test]
fn cluster_backs_up_prunes_and_verifies_on_a_schedule_while_a_node_dies() {
    let target = Target::new();
    let settings = [
        ["--backup-to", &target.path],
        ["--backup-key-file", &target.key],
        ["--backup-schedule", "@every 2s"],
        ["--backup-keep", "last=2,min-age=0s"],
        ["--backup-verify-schedule", "@every 5s"],
    ];
    let mut cluster = Cluster::with_settings(3, &settings.concat());
    let at = cluster.endpoints();
    let survivor = cluster.endpoint(2);
    let metrics = || http(&survivor, "GET", "/metrics", "").1;
    for step in ["create", "prune", "verify"] {
        wait_for_text(step, &format!("synod_backup_step_failed{{step=\"{step}\"}} 0"), metrics);
    }
    let ids = || -> Reply {
        let listing = target.run(&at, "list")?;
        Ok(listing.iter().filter_map(|backup| backup["id"].as_str()).collect::<Vec<_>>().join(" "))
    };
    let first = wait_for("a list", WITHIN, ids).split(' ').next().unwrap().to_owned();
    wait_for("the first backup to be pruned", WITHIN, || {
        ids().and_then(|ids| if ids.contains(&first) { Err(ids) } else { Ok(()) })
    });

    cluster.kill(0);
    wait_for("a write", WITHIN, || try_synod(&survivor, "put late value", &[]));
    // The dead node may hold the claim to a step.
    wait_for("a backup with the late key", 2 * WITHIN, || {
        target.run(&survivor, "recover --prefix late")
    });

    std::fs::remove_file(&target.key).expect("the key file exists");
    wait_for_text("a failure", "synod_backup_step_failed{step=\"create\"} 1", metrics);
    wait_for_text("a warning", "The scheduled `synod backup create` failed", || doctor(&survivor));
    assert!((1..3).any(|i| cluster.log(i).contains("cannot read")), "{}", cluster.log(2));
}

#[test]
fn prefix_and_cell_are_recovered_without_overwriting() {
    let target = Target::new();
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    succeeds(&endpoints, "cell create orders --prefix /app/orders/", &[]);
    for key in ["/app/a", "/app/b", "/app/orders/1", "/other"] {
        succeeds(&endpoints, "put", &[key, "old"]);
    }
    let fill = ["bench", "put", "--fill", "--keys", "250", "--endpoints", endpoints.as_str()];
    synod(&[], &fill).expect("the keys are written");
    succeeds(&endpoints, "file set config old", &[]);
    target.run(&endpoints, "create").unwrap();
    assert_eq!(target.run(&endpoints, "verify").unwrap()[0]["verified"], true);
    for line in
        ["del /app/a", "del /app/orders/1", "del /other", "put /app/b new", "put /app/c new"]
    {
        succeeds(&endpoints, line, &[]);
    }

    assert_eq!(target.recover(&endpoints, "--prefix /app/"), [[2, 1, 0]]);
    let values =
        || ["/app/a", "/app/b", "/app/c", "/app/orders/1"].map(|key| value(&endpoints, key));
    assert_eq!(values(), ["old", "new", "new", "old"]);
    fails_with(&endpoints, "get /other", &[], "key \"/other\" not found");
    succeeds(&endpoints, "put /app/orders/1 new", &[]);
    assert_eq!(target.recover(&endpoints, "--cell orders --replace"), [[1, 0, 0]]);
    assert_eq!(values(), ["old", "new", "new", "old"]);
    let [recovered, existing, skipped] = target.recover(&endpoints, "--cell main")[0];
    assert!(recovered == 1 && existing == 252 && skipped > 0, "{recovered} {existing} {skipped}");

    target.assert_fails(
        &endpoints,
        "recover --prefix synod/",
        "belong to a lease or to Synod itself",
    );
    target.assert_fails(&endpoints, "recover --cell nowhere", "the backup has no cell");
    let other = Cluster::start(1);
    target.assert_fails(&other.endpoints(), "recover --prefix /app/", "cell \"orders\" not found");
    fails_with(&other.endpoints(), "get /app/a", &[], "key \"/app/a\" not found");
}

#[test]
fn bucket_is_recovered_with_its_tags_and_large_objects() {
    let target = Target::new();
    let site = Site::start(Cluster::prepare(1, &[]));
    let at = &site.endpoints;
    let storage = Storage::new(&site.s3, &site.key_pair());
    let large_body: String = (0..2_500_000).map(|n| n.to_string() + " ").collect();
    let objects =
        [("a b+ü", "old"), ("changed", "old"), ("empty", ""), ("large", large_body.as_str())];
    storage.put("/docs", "").unwrap();
    for (name, content) in objects {
        storage.put(&format!("/docs/{name}"), content).unwrap();
    }
    let tags = "<Tagging><TagSet><Tag><Key>k</Key><Value>v w</Value></Tag></TagSet></Tagging>";
    storage.s3("PUT", "/docs/large", &[("tagging", "")], tags).unwrap();
    target.run(at, "create").unwrap();
    for name in ["a b+ü", "empty", "large"] {
        storage.s3("DELETE", &format!("/docs/{name}"), &[], "").unwrap();
    }
    storage.put("/docs/changed", "new").unwrap();

    assert_eq!(target.recover(at, "--bucket docs"), [[3, 1, 0]]);
    assert_eq!(storage.get("/docs/changed").as_deref(), Ok("new"));
    assert_eq!(target.recover(at, "--bucket docs --replace"), [[4, 0, 0]]);
    assert_eq!(target.recover(at, "--bucket docs --into copy"), [[4, 0, 0]]);
    for bucket in ["docs", "copy"] {
        for (name, content) in objects {
            let found = storage.get(&format!("/{bucket}/{name}"));
            assert!(found.as_deref() == Ok(content), "{bucket}/{name} differs");
        }
        let tags = storage.s3("GET", &format!("/{bucket}/large"), &[("tagging", "")], "");
        assert!(tags.as_ref().is_ok_and(|tags| tags.contains(">v w<")), "{tags:?}");
    }
    target.assert_fails(at, "recover --bucket other", "the backup has no bucket");
}

/// Returns the file in the newest volume `shop-data`.
fn volume_file(cluster: &Cluster) -> PathBuf {
    let volumes = std::fs::read_dir(cluster.nodes[0].dir.join("jobs/volumes")).unwrap().flatten();
    let named = volumes.filter(|dir| dir.file_name().to_string_lossy().starts_with("shop-data."));
    named.map(|dir| dir.path()).max().unwrap().join("data/rows")
}

#[test]
fn volumes_are_dumped_or_named_and_an_application_is_recovered() {
    let target = Target::new();
    let cluster = Cluster::with_settings(1, &["--jobs", "true"]);
    let at = cluster.endpoints();
    let broken = target.dir.path().join("broken");
    let flags = "--application shop --no-port --cores 0.01 --memory 64MiB";
    let dump = format!(
        "--env=SYNOD_BACKUP_DUMP=test ! -e {} || {{ echo no way >&2; exit 3; }}; cat data/rows",
        broken.display()
    );
    let commands =
        [dump.as_str(), "--env=SYNOD_BACKUP_RESTORE=cat >data/rows", "--command", "sleep", "600"];
    succeeds(&at, &format!("deploy db {flags} --volume shop-data:data"), &commands);
    let cache = "--volume shop-cache --env=SYNOD_BACKUP_EXCLUDE=shop-cache --command sleep 600";
    succeeds(&at, &format!("deploy cache {flags} {cache}"), &[]);
    succeeds(&at, "route set shop.example shop-cache", &[]);
    let rows: String = (0..500_000).map(|n| n.to_string() + "\n").collect();
    std::fs::write(volume_file(&cluster), &rows).unwrap();
    let has_rows =
        || std::fs::read_to_string(volume_file(&cluster)).is_ok_and(|found| found == rows);

    let create = ["backup", "create", "--to", &target.path, "--key-file", &target.key];
    let mut command = shell::foreground_command(synod_binary());
    let output = command.args(create).env("SYNOD_ENDPOINTS", &at).output().expect("synod runs");
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success() && printed.contains("dumped: shop-data/0"), "{printed}");
    assert!(
        printed.contains("volume shop-cache/0 is not in the backup: SYNOD_BACKUP"),
        "{printed}"
    );
    let good_backup = target.run(&at, "list").unwrap().remove(0);
    let id = good_backup["id"].as_str().unwrap();
    let recorded = value(&at, "synod/backup/last");
    assert!(recorded.contains(id), "{recorded}");
    std::fs::write(&broken, "").unwrap();
    target.assert_fails(&at, "create", "exit code 3: no way");
    assert_eq!(value(&at, "synod/backup/last"), recorded);
    assert_eq!(target.run(&at, "prune --keep last=1,min-age=0s").unwrap()[0]["kept"][0], id);

    std::fs::write(volume_file(&cluster), "newer").unwrap();
    assert_eq!(target.recover(&at, &format!("--volumes --backup {id}")), [[0, 1, 0]]);
    assert!(!has_rows());
    let replaced = target.recover(&at, &format!("--service shop-db --replace --backup {id}"));
    assert!(replaced[1] == [1, 0, 0] && has_rows(), "{replaced:?}");

    for line in ["job stop shop-db", "job stop shop-cache", "route remove shop.example"] {
        succeeds(&at, line, &[]);
    }
    wait_for("the removal", WITHIN, || try_synod(&at, "volume remove shop-data", &[]));
    let recovered = target.recover(&at, &format!("--application shop --backup {id}"));
    assert_eq!(recovered, [[2, 0, 0], [1, 0, 0], [1, 0, 0]]);
    assert!(has_rows() && succeeds(&at, "route list", &[]).contains("shop.example"));

    // A machine that was restored under its old name has the volume's record, but not its data.
    succeeds(&at, "job stop shop-db", &[]);
    let data = volume_file(&cluster).with_file_name("");
    std::fs::remove_dir_all(data).unwrap();
    wait_for("the stop", WITHIN, || {
        target.run(&at, &format!("recover --service shop-db --backup {id}"))
    });
    assert!(has_rows());
}
