//! The JSON log of real nodes, as log collectors read it.

use crate::common;

use common::Cluster;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// Returns a node's log entries, one JSON object each.
fn entries(cluster: &Cluster, node: usize) -> Vec<Value> {
    let log = cluster.log(node);
    // The last line may be only partly written.
    let complete_lines = log.rfind('\n').map_or("", |end| &log[..end]);
    let entry = |line: &str| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
    complete_lines.lines().map(entry).collect()
}

/// Waits for a matching log entry, and returns its fields.
fn until(cluster: &Cluster, node: usize, is_match: impl Fn(&Value) -> bool) -> Value {
    let started = Instant::now();
    loop {
        if let Some(found) = entries(cluster, node).into_iter().find(|e| is_match(&e["fields"])) {
            return found["fields"].clone();
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{}", cluster.log(node));
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The fields listed in the log reference.
fn documented_fields() -> BTreeSet<String> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/logs.md");
    let text = std::fs::read_to_string(page).unwrap();
    let name = |line: &str| Some(line.strip_prefix("| `")?.split_once('`')?.0.to_owned());
    text.lines().filter_map(name).collect()
}

#[test]
fn log_lines_are_json_with_documented_fields() {
    let config = tempfile::NamedTempFile::new().unwrap();
    let write = |text: &str| std::fs::write(config.path(), text).unwrap();
    write("global: {scrape_interval: 1s, query_log_file: x}\n");
    let path = config.path().to_str().unwrap();
    let settings = ["--log-format", "json", "--log-level", "debug", "--monitor-config", path];
    let mut cluster = Cluster::with_settings(3, &settings);
    let ready = until(&cluster, 0, |f| f["message"] == "ready to serve client requests");
    assert_eq!((&ready["node"], ready["member"].is_string()), (&"n0".into(), true), "{ready}");
    let ignored = until(&cluster, 0, |f| f["message"] == "ignoring an unsupported setting");
    assert_eq!((&ignored["file"], ignored["setting"].is_string()), (&path.into(), true));

    // Events carry their details as fields.
    let old = cluster.leader();
    let id = cluster.status(old).unwrap().header.unwrap().member_id;
    cluster.kill(old);
    let new = cluster.leader();
    let leader_event = until(&cluster, new, |f| f["event"] == "became_leader");
    let term = leader_event["term"].as_u64();
    let index = leader_event["index"].as_u64();
    assert!(term.is_some_and(|t| t > 0) && index.is_some_and(|i| i > 0), "{leader_event}");
    let follower = (0..3).find(|i| *i != old && *i != new).unwrap();
    let suspected = until(&cluster, follower, |f| f["event"] == "peer_suspected");
    assert_eq!(suspected["peer"], format!("{id:x}"), "{suspected}");
    assert!(suspected["silence_ms"].as_u64().is_some_and(|ms| ms > 0), "{suspected}");

    // The error goes in a field, and the message stays constant.
    write("global: {scrape_interval: soon}\n");
    cluster.signal(new, "-HUP");
    let message = "cannot reload the monitor's configuration; keeping the previous one";
    let refused = until(&cluster, new, |f| f["message"] == message);
    assert!(refused["error"].as_str().is_some_and(|e| e.contains("soon")), "{refused}");

    let listed = documented_fields();
    let mut count = 0;
    for node in 0..3 {
        for entry in entries(&cluster, node) {
            for name in ["timestamp", "level", "target"] {
                assert!(entry[name].is_string(), "{name} of {entry}");
            }
            // Libraries use their own field names.
            if !entry["target"].as_str().is_some_and(|t| t.starts_with("synod")) {
                continue;
            }
            let fields = entry["fields"].as_object().unwrap();
            assert!(fields["message"].as_str().is_some_and(|m| !m.is_empty()), "{entry}");
            let mut names = fields.keys().filter(|name| *name != "message");
            assert!(names.all(|name| listed.contains(name)), "{entry}");
            count += 1;
        }
    }
    assert!(count > 20, "only {count} entries");
}
