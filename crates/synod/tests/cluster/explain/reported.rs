//! Faults that operators have reported, and that need a cluster of their own.

use super::{run_json, stop};
use crate::common::shell::{run, text, until};
use crate::common::{Cluster, output};
use crate::objects::{Aws, url};
use serde_json::Value;
use std::path::Path;

/// Waits until the most severe incident has this cause, and returns it.
fn headline(endpoints: &str, cause: &str) -> Value {
    let mut found = Value::Null;
    until(cause, || {
        found = run_json(endpoints, &["explain"]);
        found["incidents"][0]["cause"] == cause
    });
    let worst = &found["incidents"][0];
    let description = worst["what"].as_str().unwrap();
    assert!(
        found["summary"].as_str().is_some_and(|summary| summary.starts_with(description)),
        "{found}"
    );
    worst.clone()
}

/// Writes `node.pem`, valid for this many days, with its key and CA.
fn certify(dir: &Path, days: &str) {
    let script = "cd $0 && new='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        test -e ca.pem || {
            openssl req -x509 $new -subj /CN=ca -keyout ca.key -out ca.pem &&
            openssl req $new -subj /CN=node -keyout node.key -out node.csr &&
            echo subjectAltName=IP:127.0.0.1 >names
        } &&
        openssl x509 -req -in node.csr -CA ca.pem -CAkey ca.key -extfile names -days $1 -out new.pem &&
        mv new.pem node.pem";
    let dir = dir.to_str().unwrap();
    let (ok, out, err) = output(Path::new("sh"), &["-c", script, dir, days]);
    assert!(ok, "{out}{err}");
}

#[test]
fn certificates_that_expired_during_downtime_are_diagnosed() {
    let mut cluster = Cluster::prepare(3, &[]);
    let dir = cluster.dir().to_owned();
    let file = |name: &str| dir.join(name).display().to_string();
    let certificate = file("node.pem");
    let key = file("node.key");
    let authority = file("ca.pem");
    cluster.settings = ["--peer-cert-file", &certificate, "--peer-key-file", &key]
        .into_iter()
        .chain(["--peer-trusted-ca-file", &authority])
        .map(str::to_owned)
        .collect();
    cluster.peer_scheme = "https";
    certify(&dir, "90");
    cluster.start_all();
    (0..3).for_each(|i| stop(&mut cluster, i));
    // This certificate expires in the second in which it is issued.
    certify(&dir, "0");
    std::thread::sleep(std::time::Duration::from_secs(2));
    (0..3).for_each(|i| cluster.spawn(i));
    let endpoints = cluster.endpoints();
    until("an answer", || run(&endpoints, &["explain"]).status.success());
    let worst = headline(&endpoints, "certificate ended");
    assert!(worst["remedy"].to_string().contains("peer-cert-file"), "{worst}");
    certify(&dir, "90");
    until("the remedy to work", || run(&endpoints, &["put", "a", "1"]).status.success());
}

#[test]
fn lost_object_is_the_top_incident() {
    let cluster = Cluster::with_settings(3, &["--listen-s3-urls", "http://127.0.0.1:0"]);
    let at = cluster.endpoints();
    let aws = Aws::new(&cluster);
    let url = url(&cluster, 0);
    let file = cluster.dir().join("photo");
    std::fs::write(&file, vec![7; 1 << 20]).unwrap();
    aws.s3(&url, &["mb", "s3://photos"]);
    aws.s3(&url, &["cp", file.to_str().unwrap(), "s3://photos/sea"]);
    until("all copies", || {
        text(&run(&at, &["explain", "object", "photos/sea"]).stdout)
            .contains("all copies are intact")
    });
    for node in &cluster.nodes {
        let objects = node.dir.join("objects").display().to_string();
        assert!(
            output(Path::new("find"), &[&objects, "-type", "f", "-size", "+100k", "-delete"]).0
        );
    }
    assert!(!run(&at, &["object", "scrub"]).status.success());
    let worst = headline(&at, "objects lost");
    assert!(worst["remedy"].to_string().contains("synod object scrub"), "{worst}");
}
