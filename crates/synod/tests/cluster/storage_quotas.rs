//! An application's quotas on files, images and volumes, and what its Compose files may upload.

use crate::common::http::try_http;
use crate::common::shell::{fails_with, succeeds, synod, text, try_synod};
use crate::common::{Cluster, Mounted, etcdctl, output};
use crate::objects::url;
use crate::storage_client::{Storage, WITHIN, digest};
use serde_json::{Value, json};
use synod_testkit::wait_for;

fn call(cluster: &Cluster, method: &str, request: &Value) -> Value {
    let endpoint = cluster.endpoint(0);
    let path = format!("/synod/v1/job/{method}");
    let address = endpoint.trim_start_matches("http://");
    let (status, body) =
        try_http(address, "POST", &path, "", request.to_string().as_bytes()).unwrap();
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

fn set_quota(cluster: &Cluster, name: &str, quota: &Value) {
    call(cluster, "set-application", &json!({ "name": name, "application": { "quota": quota } }));
}

fn usage(cluster: &Cluster, name: &str, kind: &str) -> u64 {
    let report = call(cluster, "applications", &json!({ "name": name }));
    report["applications"][0]["usage"][kind].as_u64().unwrap_or_else(|| panic!("{report}"))
}

/// Deploys a service that writes `first_mb` MB to its volume, and then `step` bytes 20 times a second.
pub fn deploy_writer(at: &str, job: &str, node: &str, first_mb: u64, step: u64) {
    let (application, name) = job.split_once('-').unwrap();
    let deploy = format!(
        "deploy {name} --application {application} --anyway --detach --no-port --cores 0.2 \
         --where node={node} --volume {job}:data --command sh -c"
    );
    let script = format!(
        "for i in $(seq {first_mb}); do head -c 1000000 /dev/zero >> data/file; sleep 0.05; done; \
         echo begun; \
         while :; do head -c {step} /dev/zero >> data/file; sleep 0.05; done"
    );
    succeeds(at, &deploy, &[&script]);
    wait_for("the first write", WITHIN, || {
        let logs = try_synod(at, "job logs", &[job])?;
        logs.contains("begun").then_some(()).ok_or(logs)
    });
}

pub fn wait_for_status(at: &str, job: &str, expected: &str) {
    wait_for(expected, WITHIN, || {
        let status = succeeds(at, "job status", &[job]);
        status.contains(expected).then_some(()).ok_or(status)
    });
}

/// Checks that a service's first instance is the same run before and after `disturb`.
pub fn keeps_running(at: &str, job: &str, disturb: impl FnOnce()) {
    let token = || {
        let status = succeeds(at, "job status --output json", &[job]);
        let parsed: Value = serde_json::from_str(&status).unwrap();
        parsed["tasks"][0]["record"]["state"]["token"].as_i64().ok_or(status)
    };
    let before = wait_for("a running instance", WITHIN, token);
    disturb();
    assert_eq!(token(), Ok(before));
}

#[test]
fn files_and_images_stay_within_their_quotas() {
    let mut cluster = Cluster::prepare(1, &[]);
    let storage = Storage::start(&mut cluster);
    let at = cluster.endpoints();
    set_quota(&cluster, "shop", &json!({ "files": 25_000, "images": 250_000 }));
    let value = "x".repeat(10_000);
    for path in ["shop/a", "shop/deep/er/b", "shop/a", "shopping/a", "blog/a"] {
        succeeds(&at, "file set --parents", &[path, &value]);
    }
    for path in ["shop/c", "shop"] {
        fails_with(&at, "file set", &[path, &value], "shop would exceed its files quota");
    }
    assert!((20_000..21_000).contains(&usage(&cluster, "shop", "files")));
    succeeds(&at, "file del shop/a", &[]);
    succeeds(&at, "file set shop/c", &[&value]);

    let layer = |byte: u8| vec![byte; 100_000];
    for (name, byte) in [("shop", 1), ("shop/web", 2), ("shop/copy", 1), ("shopping", 3)] {
        storage.push(name, &layer(byte)).unwrap();
    }
    let mount = format!("shop/blobs/uploads/?mount={}&from=shopping", digest(&layer(3)));
    // Uploads with and without a length, a manifest that names another repository's layer, and a mount of that layer.
    for refused in [
        storage.push("shop/new", &layer(4)),
        storage.upload_chunked("shop/new", &layer(4)[..50_000]),
        storage.push("shop/new", &layer(3)),
        storage.registry("POST", &mount, b""),
    ] {
        let error = refused.unwrap_err();
        assert!(error.starts_with("403") && error.contains("exceed its images quota"), "{error}");
    }
    assert!((200_000..205_000).contains(&usage(&cluster, "shop", "images")));
    assert_eq!(["logs", "series"].map(|kind| usage(&cluster, "shop", kind)), [0, 0]);
}

#[test]
fn keys_and_old_versions_count_until_they_are_compacted() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.start_all();
    let at = cluster.endpoints();
    let value = "x".repeat(10_000);
    set_quota(&cluster, "shop", &json!({ "keys": 45_000 }));
    let put = format!("put {}a", synod_jobs::etcd_prefix("shop"));
    let writes = ["file set --parents shop/a", put.as_str()];
    for write in writes.repeat(2) {
        succeeds(&at, write, &[&value]);
    }
    for write in writes {
        fails_with(&at, write, &[&value], "shop would exceed its keys quota");
    }
    succeeds(&at, "put /synod/applications/shopping/a", &[&value]);
    succeeds(&at, "file del shop/a", &[]);
    assert!((40_000..41_000).contains(&usage(&cluster, "shop", "keys")));

    let revision = call(&cluster, "read", &json!({}))["revision"].to_string();
    succeeds(&at, "compact", &[&revision]);
    assert!((10_000..11_000).contains(&usage(&cluster, "shop", "keys")));
    succeeds(&at, &put, &[&value]);
}

#[test]
fn quota_on_volumes_covers_all_nodes() {
    let mut cluster = Cluster::prepare(2, &["--jobs"]);
    let _disks: Vec<Mounted> = cluster.nodes.iter().map(|n| Mounted::new(&n.dir, "500m")).collect();
    cluster.start_all();
    let at = cluster.endpoints();
    set_quota(&cluster, "shop", &json!({ "volumes": 50_000_000 }));
    deploy_writer(&at, "shop-db", "n0", 40, 100);
    wait_for("the report of usage", WITHIN, || {
        let used = usage(&cluster, "shop", "volumes");
        (used >= 39_000_000).then_some(()).ok_or(used)
    });
    keeps_running(&at, "shop-db", || {
        deploy_writer(&at, "shop-hog", "n1", 0, 100_000);
        wait_for_status(&at, "shop-hog", "killed: application shop exceeds its volumes quota");
        wait_for_status(&at, "shop-hog", "waits for space");
    });
    let volume = std::fs::read_dir(cluster.nodes[1].dir.join("jobs/volumes")).unwrap().next();
    let written = volume.unwrap().unwrap().path().join("data/file").metadata().unwrap().len();
    assert!((9_000_000..40_000_000).contains(&written), "{written}");
    for job in ["shop-db", "shop-hog"] {
        succeeds(&at, "job stop", &[job]);
    }
    (0..2).for_each(|i| cluster.kill(i));
}

const COMPOSE_FILE: &str = "name: shop
services:
  web:
    image: shop:1
    env_file: [OUTSIDE/variables]
    volumes: ['./inside:/inside:ro', '../key:/key:ro', './link:/link:ro']
    secrets: [token]
secrets:
  token:
    file: OUTSIDE/token
";

#[test]
fn team_deploys_mounted_files_without_the_bucket_and_the_plan_lists_those_from_outside() {
    let mut cluster = Cluster::prepare(1, &["--bcrypt-cost", "4"]);
    let storage = Storage::start(&mut cluster);
    storage.push("shop", b"layer").unwrap();
    let at = cluster.endpoints();
    for login in ["root:root", "ann:ann"] {
        assert!(output(&etcdctl(), &["--endpoints", &at, "user", "add", login]).0);
    }
    for line in ["role grant-application team shop", "user grant-role ann team", "auth enable"] {
        succeeds(&at, line, &[]);
    }
    let dir = cluster.dir().canonicalize().unwrap();
    let project = dir.join("project");
    let outside = ["key", "linked", "token", "variables"];
    std::fs::create_dir(&project).unwrap();
    for name in outside.into_iter().chain(["project/inside"]) {
        std::fs::write(dir.join(name), "A=b").unwrap();
    }
    std::os::unix::fs::symlink("../linked", project.join("link")).unwrap();
    let file = project.join("compose.yaml");
    std::fs::write(&file, COMPOSE_FILE.replace("OUTSIDE", dir.to_str().unwrap())).unwrap();
    let deploy = ["deploy", file.to_str().unwrap(), "--anyway", "--user=ann:ann"];

    let plan = succeeds(&at, "", &[&deploy[..], &["--dry-run", "--output=json"]].concat());
    let plan: Value = serde_json::from_str(&plan).unwrap();
    assert_eq!(plan["outside_files"], json!(outside.map(|name| dir.join(name))));
    let plan = succeeds(&at, "", &[&deploy[..], &["--dry-run"]].concat());
    assert_eq!(plan.matches("which is outside the project").count(), 4, "{plan}");

    let keys = succeeds(&at, "object key --user=ann:ann", &[]);
    let keys = keys.split_whitespace().filter_map(|pair| pair.split_once('='));
    let mut command = synod(&at, &deploy);
    command.envs(keys).env("AWS_ENDPOINT_URL", url(&cluster, 0));
    // The cluster has no node for the service, so the command goes on waiting.
    let mut deploying = command.spawn().unwrap();
    wait_for("the service", WITHIN, || try_synod(&at, "job status shop-web --user=ann:ann", &[]));
    deploying.kill().unwrap();
    deploying.wait().unwrap();

    let doctor = || text(&synod(&at, &["doctor", "--user=root:root"]).output().unwrap().stdout);
    assert!(!doctor().contains("overwrite"));
    let grant = "role grant-permission team readwrite synod/s3/synod-images/ --prefix";
    succeeds(&at, grant, &["--user=root:root"]);
    wait_for("the warning", WITHIN, || {
        let report = doctor();
        report
            .contains("Role team lets an application's team overwrite")
            .then_some(())
            .ok_or(report)
    });
}
