//! Jobs that read the cluster's objects run on the nodes with replicas, and depend on no single
//! node.

use crate::common::{Cluster, output, synod_binary};
use crate::mapreduce::{Kind, SUM, command, pipeline, until_runs};
use crate::objects::{Aws, url};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Each object is on three of four nodes, so each node lacks about three objects.
const OBJECTS: usize = 12;

/// Returns the nodes with a replica of an object, using a command that makes each of them read it.
fn holders(cluster: &Cluster, object: &str) -> Vec<String> {
    let words = ["explain", "object", object, "--output", "json", "--endpoints"];
    let reported =
        output(Path::new(synod_binary()), &[&words[..], &[&cluster.endpoints()]].concat());
    let reported: Value =
        serde_json::from_str(&reported.1).unwrap_or_else(|_| panic!("{reported:?}"));
    let copies = reported["pieces"][0]["copies"].as_array().unwrap();
    copies.iter().map(|copy| copy["node"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn tasks_run_near_replicas_and_survive_s3_endpoint_loss() {
    let mut cluster =
        Cluster::with_settings(4, &["--jobs", "--listen-s3-urls", "http://127.0.0.1:0"]);
    let urls: Vec<String> = (0..4).map(|node| url(&cluster, node)).collect();
    let aws = Aws::new(&cluster);
    let dir = cluster.dir().join("job");
    std::fs::create_dir_all(dir.join("in")).unwrap();
    for object in 0..OBJECTS {
        let text: String = (0..3_000).map(|n| format!("w{} {n:090}\n", n * object % 97)).collect();
        std::fs::write(dir.join(format!("in/{object:02}")), text).unwrap();
    }
    aws.s3(&urls[0], &["mb", "s3://work"]);
    let from = dir.join("in").display().to_string();
    aws.s3(&urls[0], &["cp", "--recursive", &from, "s3://work/in"]);
    let name = |object: usize| format!("s3://work/in/{object:02}");
    let placements: Vec<Vec<String>> = (0..OBJECTS).map(|n| holders(&cluster, &name(n))).collect();
    let endpoints = cluster.endpoints();
    let signed = |mut command: Command| {
        command.env("SYNOD_ENDPOINTS", &endpoints).env("TMPDIR", &dir);
        command.env("AWS_ENDPOINT_URL", &urls[0]).envs(aws.keys.iter().cloned());
        command
    };

    let map = "awk '{ print $1 \"\\t1\" }'";
    let kind = Kind { name: "near", settings: "split = \"400K\"", map, reduce: SUM };
    let job =
        |kind: &Kind, out: &str| signed(command(&dir, kind, ("s3://work/in", out), "cluster"));
    let read = |object: &str| aws.s3(&urls[1], &["cp", object, "-"]);
    let expected = String::from_utf8(pipeline(&dir, &kind)).unwrap();
    let done = job(&kind, "s3://work/out").output().unwrap();
    assert!(done.status.success(), "{done:?}");
    assert_eq!(read("s3://work/out/part-00000"), expected);
    let summary: Value = serde_json::from_str(&read("s3://work/out/_SUCCESS")).unwrap();
    for (object, placements) in placements.iter().enumerate() {
        let task = &summary["done"][object];
        assert_eq!(task["input"], name(object));
        assert!(
            placements.iter().any(|node| task["times"]["node"] == **node),
            "{task}: {placements:?}"
        );
    }
    let logs: String = (0..4).map(|node| cluster.log(node)).collect();
    assert!(logs.matches("the node has the task's data").count() >= OBJECTS);

    // Locality applies to any job that names an object. Without the object, this job would run on
    // the first node.
    let object =
        placements.iter().position(|placements| !placements.contains(&"n0".into())).unwrap_or(0);
    let mut plain_job = signed(Command::new(synod_binary()));
    plain_job.args(["job", "run", "--command", "sh", "-c", "echo $SYNOD_NODE $SYNOD_S3_URL"]);
    let done = plain_job.arg(name(object)).output().unwrap();
    let printed = String::from_utf8_lossy(&done.stdout);
    let (node, own) = printed.trim().split_once(' ').unwrap_or_else(|| panic!("{done:?}"));
    assert!(
        placements[object].iter().any(|holder| holder == node),
        "{printed}: {:?}",
        placements[object]
    );
    assert_eq!(own, urls[node[1..].parse::<usize>().expect("a node's number")]);

    let slow = Kind { map: format!("sleep 0.5; {map}").leak(), ..kind };
    let mut rerun = job(&slow, "s3://work/again");
    let rerun = std::thread::spawn(move || rerun.output().unwrap());
    until_runs(&cluster);
    cluster.kill(0);
    let done = rerun.join().unwrap();
    assert!(done.status.success(), "{done:?}");
    assert_eq!(read("s3://work/again/part-00000"), expected);
}
