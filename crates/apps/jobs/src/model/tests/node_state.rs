//! Tests of the states of nodes, and of their records.

use crate::model::scheduling::node_upkeep::{ABSENT_MAX, node_upkeep};
use crate::model::state::keys;
use crate::model::state::node_state::*;
use crate::model::state::records::encode;
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::{Job, NodeOffer};

fn offer(node: &str, state: NodeState) -> NodeOffer {
    let mut offer = NodeOffer {
        machine: node.into(),
        cores_milli: 4_000,
        memory: 4 << 30,
        ..NodeOffer::default()
    };
    offer.set_state(state);
    offer
}

fn put_record(store: &mut FakeKeyspace, node: &str, state: NodeState, since_ms: u64) {
    let record = NodeRecord { state, ..NodeRecord::new(&offer(node, state), 1, since_ms) };
    store.put(keys::node(node), encode(&record), 0);
}

/// Registers a node with session 1, at time 10.
fn join(store: &mut FakeKeyspace, node: &str, state: NodeState) {
    store.put(keys::offer(node), encode(&offer(node, state)), 1);
    put_record(store, node, state, 10);
}

fn states(store: &FakeKeyspace, now_ms: u64) -> Vec<(NodeState, Option<u64>)> {
    let statuses = store.snapshot().node_statuses(now_ms);
    statuses.into_iter().map(|status| (status.state, status.since_ms)).collect()
}

/// Applies the leader's changes, and returns when it checks again.
fn upkeep(store: &mut FakeKeyspace, now_ms: u64) -> Option<u64> {
    let NodeUpkeep { changes, due_ms } = node_upkeep(&store.snapshot(), now_ms, 0);
    for (node, _, change) in changes {
        match change {
            RecordChange::MarkLost(record) => store.put(keys::node(&node), encode(&record), 0),
            RecordChange::Forget(_) => drop(store.entries.remove(keys::node(&node).as_bytes())),
        }
    }
    due_ms
}

#[test]
fn lost_node_is_listed_until_its_retention_ends() {
    let mut store = FakeKeyspace::default();
    join(&mut store, "w", NodeState::Ready);
    assert_eq!(upkeep(&mut store, 30 * DAY_MS), None);
    assert_eq!(states(&store, 20), [(NodeState::Ready, Some(10))]);
    store.end_session(1);
    assert_eq!(states(&store, 20), [(NodeState::Lost, None)]);
    assert_eq!(upkeep(&mut store, 30), Some(30));
    let end_ms = 30 + LOST_RETENTION_MS;
    assert_eq!(upkeep(&mut store, end_ms - 1), Some(end_ms));
    assert_eq!(states(&store, end_ms - 1), [(NodeState::Lost, Some(30))]);
    upkeep(&mut store, end_ms);
    assert!(states(&store, end_ms).is_empty());
}

#[test]
fn failed_reload_counts_as_lost_but_clean_stop_does_not() {
    let mut store = FakeKeyspace::default();
    put_record(&mut store, "a", NodeState::Stopped, 10);
    put_record(&mut store, "b", NodeState::Reloading, 10);
    let stopped = (NodeState::Stopped, Some(10));
    assert_eq!(upkeep(&mut store, 20), Some(10 + RELOAD_GRACE_MS));
    assert_eq!(states(&store, 20), [stopped, (NodeState::Reloading, Some(10))]);
    assert_eq!(states(&store, 10 + RELOAD_GRACE_MS), [stopped, (NodeState::Lost, Some(10))]);
    upkeep(&mut store, 10 + STOPPED_RETENTION_MS);
    assert_eq!(states(&store, 10 + STOPPED_RETENTION_MS), [(NodeState::Lost, Some(10))]);
}

#[test]
fn node_with_the_record_of_another_session_is_listed_but_never_lost() {
    let mut store = FakeKeyspace::default();
    put_record(&mut store, "w", NodeState::Lost, 10);
    store.put(keys::offer("w"), encode(&offer("w", NodeState::Ready)), 2);
    assert_eq!(states(&store, 20), [(NodeState::Ready, None)]);
    upkeep(&mut store, 20);
    store.end_session(2);
    assert!(states(&store, 30).is_empty());
}

#[test]
fn oldest_stopped_nodes_are_pruned_first() {
    let mut store = FakeKeyspace::default();
    put_record(&mut store, "lost", NodeState::Lost, 0);
    for number in 1..=ABSENT_MAX as u64 {
        put_record(&mut store, &number.to_string(), NodeState::Stopped, number);
    }
    upkeep(&mut store, 2_000);
    let nodes = store.snapshot().nodes;
    assert_eq!(nodes.len(), ABSENT_MAX);
    assert!(nodes.contains_key("lost") && !nodes.contains_key("1"));
}

#[test]
fn full_node_gets_no_tasks_and_recovering_node_comes_last() {
    let job = Job { name: "a".into(), count: 1, cores_milli: 100, ..Job::default() };
    let mut store = FakeKeyspace::default();
    join(&mut store, "a", NodeState::Full);
    let run = store.snapshot().dry_run_at(&job, 20);
    assert!(run.placements.is_empty(), "{run:?}");
    let reason = run.pending_reason.unwrap().to_string();
    assert!(reason.contains("1 node with a full disk"), "{reason}");

    join(&mut store, "b", NodeState::Recovering);
    assert_eq!(store.snapshot().dry_run_at(&job, 20).placements, [(0, "b".to_owned())]);
    // Bin packing alone would save a node with more attributes for last.
    let mut labelled = offer("c", NodeState::Ready);
    labelled.attributes.extend(["rack", "zone"].map(|name| (name.to_owned(), "1".to_owned())));
    store.put(keys::offer("c"), encode(&labelled), 1);
    assert_eq!(store.snapshot().dry_run_at(&job, 20).placements, [(0, "c".to_owned())]);
}

#[test]
fn state_names_match_json() {
    for state in NodeState::ALL {
        assert_eq!(serde_json::json!(state), state.name());
    }
}
