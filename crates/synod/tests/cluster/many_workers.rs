//! `synod job nodes` and the console with 500 made-up workers.

use crate::common::shell::{fails_with, succeeds, text};
use crate::common::{Cluster, synod_binary};
use crate::console::{require_browser, scenario};
use serde_json::{Value, json};
use std::process::Command;
use synod_client::{Change, Client};
use synod_jobs::model::spec::features::LEVEL_ATTRIBUTE;
use synod_jobs::{NodeOffer, NodeRecord, NodeState, now_ms};
use synod_testkit::require_program;

/// Returns the keys of a worker. Ten workers in zone `b` are lost, five are full and five stopped.
fn worker(number: usize) -> Vec<Change> {
    let name = format!("w{number:03}");
    let zone = ["a", "b", "c"][number % 3];
    let state = match number {
        300..330 if zone == "b" => NodeState::Lost,
        400..405 => NodeState::Full,
        200..205 => NodeState::Stopped,
        _ => NodeState::Ready,
    };
    let mut offer = NodeOffer { cores_milli: 8_000, memory: 32 << 30, ..NodeOffer::default() };
    offer.machine.clone_from(&name);
    offer.attributes.insert("zone".into(), zone.into());
    offer.attributes.insert(LEVEL_ATTRIBUTE.into(), synod_base::Version::CURRENT.to_string());
    if state == NodeState::Full {
        offer.attributes.insert("synod.disk-full".into(), "1".into());
    }
    let machine = name.clone();
    let attributes = offer.attributes.clone();
    let record =
        NodeRecord { state, since_ms: now_ms(), session: 0, machine, attributes, network: None };
    let put = |kind: &str, value: Value| {
        Change::Put(format!("synod/job/{kind}/{name}"), value.to_string().into(), 0)
    };
    let is_connected = matches!(state, NodeState::Ready | NodeState::Full);
    let offer = is_connected.then(|| put("offer", json!(offer)));
    offer.into_iter().chain([put("node", json!(record))]).collect()
}

fn start() -> Cluster {
    let cluster = Cluster::start(1);
    let changes: Vec<Change> = (0..500).flat_map(worker).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = Client::connect([cluster.endpoints()]).await.unwrap();
        for batch in changes.chunks(100) {
            client.write_if(Vec::new(), batch.to_vec(), None).await.unwrap();
        }
    });
    cluster
}

#[test]
fn job_nodes_summarizes_filters_and_pages_500_workers() {
    let cluster = start();
    let endpoints = cluster.endpoints();
    let list = |options: &str| succeeds(&endpoints, &format!("job nodes {options}"), &[]);
    let names = |options: &str| -> Vec<String> {
        list(options).lines().map(|line| line[..4].to_owned()).collect()
    };

    let node_names = names("");
    assert_eq!(
        [&node_names[0], &node_names[10], &node_names[15], &node_names[20]],
        ["w301", "w400", "w200", "w000"]
    );
    assert_eq!((node_names.len(), names("--problems")), (500, node_names[..20].to_vec()));
    assert_eq!(names("--state lost,stopped --zone b").len(), 11);
    assert_eq!(names("w49").len(), 10);
    assert_eq!(names("--limit 30 --page 2"), node_names[30..60]);
    assert!(names("--page 99").is_empty() && names("--zone d").is_empty());
    fails_with(&endpoints, "job nodes --state dead", &[], "expected one of lost");

    let parse = |options: &str| -> Vec<Value> {
        list(options).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let nodes = parse("--output json");
    assert_eq!(nodes.len(), 500);
    assert!(nodes.iter().zip(0..).all(|(node, n)| node["node"] == format!("w{n:03}")));
    let states = json!({ "lost": 10, "full": 2, "stopped": 1, "ready": 154 });
    let zone = json!({ "zone": "b", "nodes": 167, "states": states, "drained": 0 });
    assert_eq!(parse("--summary --output json")[1], zone);

    require_program("script", "apt-get install bsdutils");
    let mut terminal = Command::new("script");
    terminal.args(["-qec", "\"$SYNOD\" job nodes", "/dev/null"]);
    let screen = terminal.env("SYNOD", synod_binary()).env("SYNOD_ENDPOINTS", &endpoints).output();
    let screen = text(&screen.expect("script runs").stdout);
    let lines: Vec<&str> = screen.lines().map(str::trim_end).collect();
    println!("{screen}");
    assert!(lines[1].ends_with("10 lost, 5 full, 5 stopped, 480 ready"), "{screen}");
    assert!(lines[7].starts_with("w301") && lines[47].contains("page 1 of 13"), "{screen}");
}

#[test]
fn browser_shows_500_workers_with_the_problems_first() {
    require_browser();
    println!("{}", scenario(&start(), "workers.py", &[]));
}
