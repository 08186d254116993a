//! Pulls and backups through a forward proxy that fails a third of the requests.

mod forward_proxy;

use crate::common::shell::{foreground_command, text};
use crate::common::{Cluster, free_ports, synod_binary};
use crate::storage_client::{Storage, WITHIN};
use base64::prelude::{BASE64_STANDARD, Engine};
use forward_proxy::{ForwardProxy, LOGIN};
use serde_json::{Value, json};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use synod_testkit::{Process, wait_for};

type Env<'a> = &'a [(&'a str, &'a str)];

/// Builds a command that has `home` as its home and working directory, and inherits no variables.
fn synod(home: &Path, env: Env<'_>, line: &str) -> Command {
    let mut command = foreground_command(synod_binary());
    command.env_clear().env("HOME", home).current_dir(home).stdin(Stdio::null());
    command.env("AWS_EC2_METADATA_DISABLED", "true").env("SYNOD_STALL_TIMEOUT", "1s");
    command.envs(env.iter().copied()).args(line.split(' '));
    command
}

/// Returns a command's stdout, or its stderr if it fails.
fn run(home: &Path, env: Env<'_>, line: &str) -> Result<String, String> {
    let output = synod(home, env, line).output().unwrap();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn start_node() -> (Cluster, Storage) {
    let mut cluster = Cluster::prepare(1, &[]);
    let storage = Storage::start(&mut cluster);
    (cluster, storage)
}

/// Returns text that compresses badly, and in which no part can stand in for another.
fn noise(bytes: usize, seed: u64) -> String {
    (0..bytes as u64 / 16)
        .map(|n| format!("{:016x}", synod_base::hash64(&[&(n + (seed << 32)).to_le_bytes()])))
        .collect()
}

/// Pulls images with `synod deploy`, and returns its stderr. One more service has no image, so the
/// command ends before it would need a container runtime.
fn pull(home: &Path, env: Env<'_>, images: &[&str]) -> String {
    let mut services = json!({ "absent": { "image": "absent", "pull_policy": "never" } });
    for (number, image) in images.iter().enumerate() {
        services[format!("s{number}")] = json!({ "image": image });
    }
    let file = json!({ "name": "app", "services": services });
    std::fs::write(home.join("compose.yaml"), file.to_string()).unwrap();
    let stderr = run(home, env, "deploy compose.yaml --anyway").unwrap_err();
    assert!(stderr.contains("absent: not in the cluster's registry"), "{stderr}");
    stderr
}

/// Returns a key pair as `USER:PASSWORD`, percent-encoded with `encode`.
fn login(storage: &Storage, encode: fn(&str) -> String) -> String {
    format!("{}:{}", encode(&storage.access.access_key), encode(&storage.access.secret_key))
}

/// Stores a `docker login` for `origin.test`.
fn log_in(home: &Path, origin: &Storage) -> String {
    let auth = BASE64_STANDARD.encode(login(origin, str::to_owned));
    std::fs::create_dir(home.join(".docker")).unwrap();
    let config = json!({ "auths": { "origin.test": { "auth": auth } } });
    std::fs::write(home.join(".docker/config.json"), config.to_string()).unwrap();
    auth
}

#[test]
fn pull_finishes_through_a_failing_proxy() {
    let ((_outside, origin), (cluster, own)) = (start_node(), start_node());
    let home = cluster.dir();
    let endpoints = cluster.endpoints();
    let layers: Vec<String> = (0..4).map(|seed| noise(1 << 20, seed)).collect();
    let names: Vec<String> = (0..4).map(|number| format!("origin.test/app{number}:1")).collect();
    for (number, layer) in layers.iter().enumerate() {
        origin.push(&format!("app{number}"), layer.as_bytes()).unwrap();
    }
    log_in(home, &origin);
    let proxy = ForwardProxy::start(home, &[("origin.test", &origin.address)], true);
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let pull_with = |proxy_url: &str, ca: &str, names: &[&str]| {
        let env =
            [("SYNOD_ENDPOINTS", &*endpoints), ("https_proxy", proxy_url), ("SSL_CERT_FILE", ca)];
        pull(home, &env, names)
    };

    let stderr = pull_with(&proxy.url(), &proxy.ca_file, &names);
    for (number, layer) in layers.iter().enumerate() {
        let copy = own.pull(&format!("origin.test/app{number}"));
        assert!(copy.as_ref() == Ok(layer), "image {number} differs: {stderr}");
    }
    proxy.assert_every_fault_was_used();
    assert!(proxy.requests().iter().any(|head| head.contains("range: bytes=")), "{stderr}");
    assert!(stderr.contains("no data for 1s") && !stderr.contains(LOGIN), "{stderr}");

    let proxy = ForwardProxy::start(home, &[("origin.test", &origin.address)], false);
    for (url, ca, image, wanted) in [
        (proxy.url().replace(LOGIN, "ann:wrong"), &*proxy.ca_file, "origin.test/a", "answered 407"),
        (proxy.url(), &proxy.ca_file, "banned.test/a", "answered 403 for banned.test"),
        (proxy.url(), "/dev/null", "origin.test/a", "set SSL_CERT_FILE"),
    ] {
        let stderr = pull_with(&url, ca, &[image]);
        assert!(stderr.contains(wanted) && !stderr.contains("retrying"), "{stderr}");
    }
}

#[test]
fn mirror_comes_first_and_never_sees_the_origins_login() {
    let ((_a, origin), (_b, mirror), (cluster, own)) = (start_node(), start_node(), start_node());
    let home = cluster.dir();
    let endpoints = cluster.endpoints();
    for name in ["cached", "rare"] {
        origin.push(name, b"from the origin").unwrap();
    }
    mirror.push("cached", b"from the mirror").unwrap();
    let origin_login = log_in(home, &origin);
    let hosts = [
        ("origin.test", &*origin.address),
        ("open.test", &mirror.address),
        ("mirror.test", &mirror.address),
    ];
    let proxy = ForwardProxy::start(home, &hosts, false);
    // The first mirror asks for a login, and has none of its own.
    let mirrors = format!(
        "origin.test=http://open.test,origin.test=https://{}@mirror.test",
        login(&mirror, synod_s3_records::signing::encode)
    );
    let env = [
        ("SYNOD_ENDPOINTS", &*endpoints),
        ("SYNOD_REGISTRY_MIRRORS", &mirrors),
        ("HTTP_PROXY", &proxy.url()),
        ("HTTPS_PROXY", &proxy.url()),
        ("SSL_CERT_FILE", &proxy.ca_file),
    ];
    let foreign = json!({ "os": "linux", "architecture": "mips" }).to_string();
    origin.push_with_config("foreign", &foreign, b"for mips").unwrap();

    let images = ["origin.test/cached:1", "origin.test/rare:1", "origin.test/foreign:1"];
    let stderr = pull(home, &env, &images);
    assert_eq!(own.pull("origin.test/cached").as_deref(), Ok("from the mirror"), "{stderr}");
    assert_eq!(own.pull("origin.test/rare").as_deref(), Ok("from the origin"), "{stderr}");
    assert!(
        own.pull("origin.test/foreign").is_err() && stderr.contains("built for linux/mips"),
        "{stderr}"
    );
    assert!(stderr.contains("the mirror mirror.test failed: the image does not exist"), "{stderr}");
    assert!(!stderr.contains(&mirror.access.secret_key), "{stderr}");
    let (to_origin, to_mirrors): (Vec<_>, Vec<_>) =
        proxy.requests().into_iter().partition(|head| head.contains("host: origin.test"));
    assert!(to_mirrors.iter().any(|head| head.contains("host: open.test")));
    assert!(!to_mirrors.iter().any(|head| head.contains(&origin_login)), "{to_mirrors:?}");
    assert!(!to_origin.iter().any(|head| head.contains("/cached/")), "{to_origin:?}");
}

#[test]
fn registry_of_a_secure_cluster_needs_no_ca_bundle() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path();
    std::fs::write(home.join("cluster.pem"), synod_tls::ClusterCa::generate().unwrap()).unwrap();
    std::fs::set_permissions(home.join("cluster.pem"), Permissions::from_mode(0o600)).unwrap();
    let urls: Vec<String> =
        free_ports(3).iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
    let [client, peer, s3] = &urls[..] else { unreachable!() };
    let line = format!(
        "server --name n --data-dir data --cluster-file cluster.pem --listen-http-urls= \
         --listen-client-urls {client} --listen-peer-urls {peer} --initial-cluster n={peer} \
         --listen-s3-urls {s3}"
    );
    let log = std::fs::File::create(home.join("log")).unwrap();
    let _node = Process::spawn(synod(home, &[], &line).stderr(log));
    wait_for("objects", WITHIN, || {
        let log = std::fs::read_to_string(home.join("log")).unwrap();
        log.contains("ready to serve objects").then_some(()).ok_or(log)
    });
    let env = [("SYNOD_ENDPOINTS", client.as_str()), ("SYNOD_CLUSTER_FILE", "cluster.pem")];
    wait_for("the key pair", WITHIN, || run(home, &env, "object key"));
    pull(home, &env, &[]);
}

#[test]
fn backup_to_a_locked_bucket_finishes_through_a_failing_proxy() {
    let ((_outside, offsite), (cluster, own)) = (start_node(), start_node());
    let home = cluster.dir();
    let endpoints = cluster.endpoints();
    offsite.put("/locked", "").unwrap();
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    offsite.s3("PUT", "/locked", &[("versioning", "")], versioning).unwrap();
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
                <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
                </ObjectLockConfiguration>";
    offsite.s3("PUT", "/locked", &[("object-lock", "")], lock).unwrap();
    own.put("/docs", "").unwrap();
    for seed in 0..3 {
        own.put(&format!("/docs/{seed}"), &noise(1 << 20, seed)).unwrap();
    }

    let proxy = ForwardProxy::start(home, &[("store.test", &offsite.address)], true);
    let id = &offsite.access.access_key;
    let secret = &offsite.access.secret_key;
    let config = format!(
        "[profile far]\nendpoint_url = https://store.test\nca_bundle = {}\n",
        proxy.ca_file
    );
    let credentials =
        format!("[far]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n");
    std::fs::create_dir(home.join(".aws")).unwrap();
    std::fs::write(home.join(".aws/config"), config).unwrap();
    std::fs::write(home.join(".aws/credentials"), credentials).unwrap();
    run(home, &[], "backup key key").unwrap();
    let url = proxy.url();
    let backup = |variable: (&str, &str), endpoint: &str, line: &str| -> Value {
        let env = [
            ("SYNOD_ENDPOINTS", &*endpoints),
            ("SYNOD_BACKUP_KEY_FILE", "key"),
            ("AWS_PROFILE", "far"),
            ("AWS_ENDPOINT_URL", endpoint),
            variable,
        ];
        // Released versions take any prefix, even one with an empty segment.
        let output = run(home, &env, &format!("backup {line}=s3://locked/a+b//ü -o json")).unwrap();
        serde_json::from_str(&output).unwrap_or_else(|e| panic!("{e}: {output}"))
    };

    let created = backup(("HTTPS_PROXY", &url), "", "create --to");
    assert_eq!(created["object_bytes"], 3 << 20, "{created}");
    proxy.assert_every_fault_was_used();
    // This restores the backup, and compares every byte.
    backup(("http_proxy", &url), "http://store.test", "verify --from");
    assert!(offsite.get("/locked/a+b//ü/synod-backup.json").is_ok());
    let retention = offsite.s3("GET", "/locked/a+b//ü/synod-backup.json", &[("retention", "")], "");
    assert!(retention.unwrap().contains("COMPLIANCE"));

    // Loopback is reached without the proxy.
    let requests = proxy.requests().len();
    let direct = format!("http://{}", offsite.address);
    let direct = |line: &str| backup(("http_proxy", &url), &direct, line);
    own.s3("DELETE", "/docs/0", &[], "").unwrap();
    direct("create --to");
    let pruned = direct("prune --keep last=1,min-age=0s,before-shrink=0s --from");
    assert_eq!(pruned["removed"], json!([created["id"]]));
    assert!(pruned["removed_chunks"].as_u64() > Some(0), "{pruned}");
    assert_eq!(direct("check --from")["intact"], true);
    assert_eq!(proxy.requests().len(), requests);
}
