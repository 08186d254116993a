//! The messages about alerts whose samples or rules are on single nodes, and their silences, while the leader dies.

use crate::common::Cluster;
use crate::common::http::http;
use crate::common::shell::succeeds;
use crate::stored_rules::write;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_testkit::scaled;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A receiver of webhooks, which keeps the status and the name of each alert.
pub(crate) struct Webhook {
    pub url: String,
    messages: Arc<Mutex<Vec<String>>>,
}

impl Webhook {
    pub fn start() -> Webhook {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let messages = Arc::<Mutex<Vec<String>>>::default();

        let received = messages.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut reader = BufReader::new(stream.unwrap());
                let head = (&mut reader).lines().map_while(Result::ok);
                let length = head.take_while(|line| !line.is_empty()).filter_map(|line| {
                    line.to_lowercase().strip_prefix("content-length: ")?.parse().ok()
                });

                // The sender may be killed at any point.
                let mut body = vec![0; length.last().unwrap_or(0)];
                if body.is_empty() || reader.read_exact(&mut body).is_err() {
                    continue;
                }

                let alert = &serde_json::from_slice::<Value>(&body).unwrap()["alerts"][0];
                let fields = [&alert["status"], &alert["labels"]["alertname"]];
                received.lock().unwrap().push(fields.map(|text| text.as_str().unwrap()).join(" "));
                let response = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
                let _ = reader.get_mut().write_all(response);
            }
        });
        Webhook { url, messages }
    }

    /// Returns the messages about the test's rules and about lost nodes. A busy machine makes others.
    fn messages(&self) -> Vec<String> {
        let mut messages = self.messages.lock().unwrap().clone();
        messages.retain(|text| text.contains(" Test") || text.to_lowercase().ends_with("down"));
        messages.sort();
        messages
    }

    pub fn wait_for(&self, count: usize) -> Vec<String> {
        wait_until(|| {
            let messages = self.messages();
            if messages.len() >= count { Ok(messages) } else { Err(format!("{messages:?}")) }
        })
    }
}

#[track_caller]
pub(crate) fn wait_until<T>(look: impl Fn() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(seen) => assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{seen}"),
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Waits until a command prints a line with all these words.
#[track_caller]
pub(crate) fn wait_for_line(endpoint: &str, command: &str, words: &[&str]) {
    wait_until(|| {
        let output = succeeds(endpoint, command, &[]);
        let has_line = output.lines().any(|line| words.iter().all(|word| line.contains(word)));
        if has_line { Ok(()) } else { Err(output) }
    });
}

pub(crate) fn push(cluster: &Cluster, node: usize, metric: &str, value: u32) {
    let path = format!("/metrics/job/{metric}/via/{node}");
    wait_until(|| {
        match http(&cluster.endpoint(node), "PUT", &path, &format!("{metric} {value}\n")) {
            (200..300, _) => Ok(()),
            (_, refusal) => Err(refusal),
        }
    });
}

/// Starts three nodes that share three rules. Node N alone has the rule `TestOwnN`.
fn start_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(3, &["--monitor-scrape-ms", "500"]);
    for node in 0..3 {
        let own = format!("Own{node}");
        let pushed_here = format!("own{{via='{node}'}}");
        let rules =
            [("Pushed", "pushed"), ("Late", "late"), ("Muted", "muted"), (&own, &pushed_here)]
                .map(|(name, metric)| format!("{{alert: Test{name}, expr: \"max({metric}) > 0\"}}"))
                .join(", ");

        let file = cluster.dir().join(format!("rules{node}.yml"));
        let text = format!("groups: [{{name: test, interval: 1s, rules: [{rules}]}}]");
        std::fs::write(&file, text).unwrap();
        cluster.spawn_with(node, &["--monitor-rules", file.to_str().unwrap()]);
    }
    cluster.wait_ready();
    cluster
}

#[test]
fn alert_of_any_node_makes_one_message_and_silences_mute_it() {
    let mut cluster = start_cluster();
    let webhook = Webhook::start();
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let endpoint = cluster.endpoint(followers[0]);
    succeeds(&endpoint, "notify add ops --format webhook --no-test", &[&webhook.url]);
    succeeds(&endpoint, "silence add --alert TestMuted", &[]);

    push(&cluster, followers[0], "muted", 1);
    followers.iter().for_each(|node| push(&cluster, *node, "pushed", 1));
    (0..3).for_each(|node| push(&cluster, node, "own", 1));
    let mut expected =
        Vec::from_iter(["Own0", "Own1", "Own2", "Pushed"].map(|name| format!("firing Test{name}")));
    assert_eq!(webhook.wait_for(4), expected);
    wait_for_line(&endpoint, "alerts", &["TestMuted", "silenced until"]);

    // A message whose delivery is not yet recorded would be in doubt, and be repeated.
    wait_for_line(&endpoint, "notify list --output json", &["Own0", "Own1", "Own2", "Pushed"]);
    let silence = succeeds(&endpoint, "silence add --alert SynodNodeDown", &[]);
    cluster.kill(leader);
    let successor = cluster.leader();
    let follower = followers.into_iter().find(|node| *node != successor).unwrap();
    push(&cluster, follower, "late", 1);
    push(&cluster, follower, "own", 0);

    // The dead node's alert is unknown, and must not be resolved with the follower's.
    expected.extend(["firing TestLate".into(), format!("resolved TestOwn{follower}")]);
    expected.sort();
    assert_eq!(webhook.wait_for(6), expected);
    wait_for_line(&endpoint, "incidents", &[&format!("TestOwn{leader}"), "state unknown"]);
    wait_for_line(&endpoint, "incidents", &["is not running", "silenced until"]);
    wait_for_line(&endpoint, "alerts", &["SynodNodeDown", "silenced until"]);
    assert_eq!(webhook.messages(), expected);

    let (id, _) = silence.split_once(':').unwrap();
    succeeds(&endpoint, "silence remove", &[id]);
    let mut news = webhook.wait_for(7);
    news.retain(|message| !expected.contains(message));
    assert!(matches!(&news[..], [lost] if lost.to_lowercase().ends_with("down")), "{news:?}");
}

#[test]
fn each_of_100_alerts_arrives_once_while_leaders_are_killed() {
    const ALERTS: usize = 100;
    const SILENCED: usize = 10;
    const BATCH: usize = 22;

    let seed = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start(3);
    let webhook = Webhook::start();
    let endpoints = cluster.endpoints();

    let rule = |n| json!({"alert": format!("Test{n}"), "expr": format!("max(fault{n}) > 0")});
    let rules = Vec::from_iter((0..ALERTS + SILENCED).map(rule));
    let file = json!({"groups": [{"name": "test", "interval": "3s", "rules": rules}]});
    succeeds(&endpoints, "rules set test", &[&write(&cluster, "rules.yml", &file.to_string())]);
    succeeds(&endpoints, "notify add ops --format webhook --no-test", &[&webhook.url]);

    let is_silenced = |n: &usize| n % 11 == 5;
    for n in (0..ALERTS + SILENCED).filter(is_silenced) {
        succeeds(&endpoints, "silence add --alert", &[&format!("Test{n}")]);
    }

    // The number of messages that had arrived when each leader died.
    let mut deaths = Vec::new();
    let arrived = || webhook.messages.lock().unwrap().len();
    for first in (0..ALERTS + SILENCED).step_by(BATCH) {
        for n in first..first + BATCH {
            push(&cluster, rng.below(3) as usize, &format!("fault{n}"), 1);
        }

        // Most deaths come amid the messages of a batch.
        let wanted = arrived() + rng.below(BATCH as u64 / 2) as usize;
        wait_until(|| {
            if arrived() >= wanted { Ok(()) } else { Err(format!("{:?}", webhook.messages())) }
        });
        let leader = cluster.leader();
        std::thread::sleep(Duration::from_millis(rng.below(2_000)));
        cluster.kill(leader);
        deaths.push(arrived());

        cluster.leader();
        std::thread::sleep(Duration::from_millis(rng.below(15_000)));
        cluster.spawn(leader);
        cluster.wait_ready();
    }

    let expected = (0..ALERTS + SILENCED).filter(|n| !is_silenced(n));
    let expected = Vec::from_iter(expected.map(|n| format!("firing Test{n}")));
    assert_eq!(expected.len(), ALERTS);
    for message in &expected {
        wait_until(|| {
            if webhook.messages().contains(message) {
                Ok(())
            } else {
                Err(format!("{message} is lost"))
            }
        });
    }

    // Only the message that was under way when its sender died is in doubt.
    let mut earlier = BTreeMap::new();
    let messages = webhook.messages.lock().unwrap().clone();
    for (index, message) in messages.iter().enumerate().filter(|(_, text)| text.contains(" Test")) {
        assert!(expected.contains(message), "{message} is silenced, or has not ended");

        if let Some(before) = earlier.insert(message, index) {
            let was_in_doubt = deaths.iter().any(|count| [before, before + 1].contains(count));
            assert!(was_in_doubt, "{message} is repeated: {deaths:?}, {messages:?}");
            println!("{message} was in doubt");
        }
    }
    println!("leaders died after {deaths:?} of {} messages", messages.len());
}
