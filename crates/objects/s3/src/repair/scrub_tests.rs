//! A scrub detects every kind of corruption.

use super::ScrubProgress;
use crate::metadata::keyspace as keys;
use crate::repair::repairer::tests::copies;
use crate::repair::status::NodeStatus;
use crate::test_nodes::{TestCluster, wait_until};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use synod_base::Rng;

/// Runs a scrub to completion.
async fn run_scrub(nodes: &TestCluster) -> Vec<NodeStatus> {
    let mut method = "POST";
    let begun = Instant::now();
    loop {
        let (status, _, reply) = nodes.request_text(method, "/?synod-scrub=", &[], "").await;
        assert_eq!(status, 200, "{reply}");
        let statuses: Vec<NodeStatus> =
            serde_json::from_str(&reply).expect("node statuses as JSON");
        let scrub =
            |node: &NodeStatus| node.status.clone().expect("the node reports its status").scrub;
        if statuses.iter().all(|node| scrub(node).requested_ms > 0 && !scrub(node).is_running()) {
            return statuses;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "it goes on: {reply}");
        method = "GET";
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Corrupts, truncates, empties or deletes as many replicas or shards as may be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_repairs_all_recoverable_damage() {
    for names in [&["a", "b", "c"][..], &["a", "b", "c", "d", "e", "f", "g"]] {
        let nodes = TestCluster::named(names).await;
        let mut rng = Rng::new(names.len() as u64);
        let sizes = [1, 5_000, 70_000, 1 << 20, 3_000_000];
        for (number, size) in sizes.into_iter().enumerate() {
            let data: Vec<u8> = (0..size).map(|i: usize| (i * 31 + number) as u8).collect();
            nodes.put(&format!("/b/{number}"), &data).await;
        }
        let files = || names.iter().flat_map(|n| copies(&nodes.node_dir(n))).collect::<Vec<_>>();
        let large_shards = if names.len() < 7 { 3 } else { 6 };
        wait_until("copies", || files().len() == 3 * 3 + 2 * large_shards).await;
        let read = |file: PathBuf| (file.clone(), std::fs::read(file).unwrap());
        let originals: Vec<(PathBuf, Vec<u8>)> = files().into_iter().map(read).collect();
        for _ in 0..5 {
            let mut hit = BTreeMap::new();
            for (file, bytes) in &originals {
                // Each blob tolerates two losses.
                let hits: &mut u32 = hit.entry(file.file_name()).or_default();
                if *hits == 2 || rng.below(3) == 0 {
                    continue;
                }
                *hits += 1;
                let offset = rng.below(bytes.len() as u64) as usize;
                let mut corrupt = bytes.clone();
                match rng.below(4) {
                    0 => corrupt.truncate(offset),
                    1 => corrupt.push(0),
                    _ => corrupt[offset] ^= 1 << rng.below(8),
                }
                std::fs::write(file, corrupt).unwrap();
                if rng.below(5) == 0 {
                    std::fs::remove_file(file).unwrap();
                }
            }
            let statuses = run_scrub(&nodes).await;
            let sum = |metric: fn(ScrubProgress) -> u64| -> u64 {
                statuses
                    .iter()
                    .map(|node| {
                        metric(node.status.clone().expect("the node reports its status").scrub)
                    })
                    .sum()
            };
            assert_eq!(
                (sum(|s| s.checked), sum(|s| s.failed)),
                (originals.len() as u64, 0),
                "{statuses:?}"
            );
            for (file, bytes) in &originals {
                assert!(std::fs::read(file).is_ok_and(|now| now == *bytes), "{}", file.display());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_reports_lost_objects_and_repairs_the_rest() {
    let nodes = TestCluster::start().await;
    nodes.put("/b/lost%20%C3%A4", b"nobody has it").await;
    wait_until("copies", || ["a", "b", "c"].iter().all(|n| copies(&nodes.node_dir(n)).len() == 1))
        .await;
    let lost: Vec<PathBuf> = ["a", "b", "c"].map(|n| copies(&nodes.node_dir(n)).remove(0)).into();
    nodes.put("/b/kept", b"two have it").await;
    wait_until("copies", || ["a", "b", "c"].iter().all(|n| copies(&nodes.node_dir(n)).len() == 2))
        .await;
    // The first round and the repair of a late replica may read data too, and would undo the damage.
    run_scrub(&nodes).await;
    let is_idle = |node| nodes.count(&keys::repairs(node)) == 0;
    wait_until("empty repair queues", || ["a", "b", "c"].into_iter().all(is_idle)).await;
    let kept = copies(&nodes.node_dir("b")).into_iter().find(|file| !lost.contains(file)).unwrap();
    let original = std::fs::read(&kept).unwrap();
    for (file, data) in lost.iter().map(|file| (file, b"nobody")).chain([(&kept, b"two ha")]) {
        let mut corrupt = std::fs::read(file).unwrap();
        // Any round would find a missing file or a corrupt label.
        let offset = corrupt.windows(data.len()).position(|some| some == data).unwrap();
        corrupt[offset] ^= 1;
        std::fs::write(file, corrupt).unwrap();
    }
    let statuses = run_scrub(&nodes).await;
    for node in &statuses {
        let ScrubProgress { checked, repaired, failed, errors, .. } =
            node.status.clone().unwrap().scrub;
        assert_eq!(
            (checked, repaired, failed),
            (2, u64::from(node.name == "b"), 1),
            "{statuses:?}"
        );
        assert!(errors[0].starts_with("b/lost ä: "), "{errors:?}");
    }
    assert_eq!(std::fs::read(kept).unwrap(), original);
}
