//! The state of each node that runs jobs, including the nodes that are gone.
//!
//! A node's offer expires with its session, but its [`NodeRecord`] does not. The agent writes both in one
//! transaction, and updates the record when it stops cleanly. A record without an offer and without a
//! clean stop therefore means that the node is lost. The cluster's leader adds the time of the loss and
//! deletes old records; the scheduler cannot, because it may be lost with the last node.

use crate::{JobSnapshot, NodeOffer, Stored};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::{Constraint, DISK_FULL_ATTRIBUTE, RECOVERING_ATTRIBUTE, disk_not_full};

const DAY_MS: u64 = 86_400_000;
/// How long a lost node's record is retained.
const LOST_RETENTION_MS: u64 = 7 * DAY_MS;
/// How long a cleanly stopped node's record is retained.
const STOPPED_RETENTION_MS: u64 = DAY_MS;
/// Maximum records of offline nodes. Stopped nodes are pruned first, then the oldest.
const ABSENT_MAX: usize = 1_000;
/// A node that reloads its binary is lost if it is not back within this time.
const RELOAD_GRACE_MS: u64 = 30_000;

/// The state of a node that runs jobs. The names are stored, and are part of the API.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It accepts tasks.
    Ready,
    /// It lost its session a short time ago, so other nodes are preferred.
    Recovering,
    /// Its disk is full, so it gets no new tasks.
    Full,
    /// It is replacing its binary.
    Reloading,
    /// It was stopped cleanly.
    Stopped,
    /// Its session expired: it is dead, hung or partitioned.
    Lost,
}

impl NodeState {
    pub const ALL: [NodeState; 6] = [
        NodeState::Ready,
        NodeState::Recovering,
        NodeState::Full,
        NodeState::Reloading,
        NodeState::Stopped,
        NodeState::Lost,
    ];

    /// Returns the name used in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            NodeState::Ready => "ready",
            NodeState::Recovering => "recovering",
            NodeState::Full => "full",
            NodeState::Reloading => "reloading",
            NodeState::Stopped => "stopped",
            NodeState::Lost => "lost",
        }
    }
}

impl NodeOffer {
    /// Returns the state that the node reports.
    pub(crate) fn state(&self) -> NodeState {
        if self.attributes.contains_key(DISK_FULL_ATTRIBUTE.0) {
            NodeState::Full
        } else if self.attributes.contains_key(RECOVERING_ATTRIBUTE.0) {
            NodeState::Recovering
        } else {
            NodeState::Ready
        }
    }

    /// Reports a state. It is an attribute, which older schedulers can decode.
    pub fn set_state(&mut self, state: NodeState) {
        for (marked, (name, value)) in
            [(NodeState::Full, DISK_FULL_ATTRIBUTE), (NodeState::Recovering, RECOVERING_ATTRIBUTE)]
        {
            if state == marked {
                self.attributes.insert(name.into(), value.into());
            } else {
                self.attributes.remove(name);
            }
        }
    }
}

/// A node's persistent record, which outlives the node's session.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct NodeRecord {
    /// The last recorded state.
    pub state: NodeState,
    /// The start of that state, Unix time, ms.
    pub since_ms: u64,
    /// The agent's last session.
    pub session: i64,
    /// The machine of its last offer.
    pub machine: String,
    /// The attributes of its last offer.
    pub attributes: BTreeMap<String, String>,
    /// Its part of the containers' network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<synod_jobs_network::NodeNetwork>,
}

impl NodeRecord {
    /// Builds the record that accompanies an offer.
    pub fn new(offer: &NodeOffer, session: i64, since_ms: u64) -> NodeRecord {
        let (machine, attributes) = (offer.machine.clone(), offer.attributes.clone());
        NodeRecord { state: offer.state(), since_ms, session, machine, attributes, network: None }
    }

    /// Returns the time at which this state times out or the record's retention ends.
    fn deadline_ms(&self) -> u64 {
        self.since_ms.saturating_add(match self.state {
            NodeState::Ready | NodeState::Recovering | NodeState::Full => 0,
            NodeState::Reloading => RELOAD_GRACE_MS,
            NodeState::Stopped => STOPPED_RETENTION_MS,
            NodeState::Lost => LOST_RETENTION_MS,
        })
    }

    /// Returns the state and its start, given that the node has no offer.
    fn absent_state(&self, now_ms: u64) -> (NodeState, Option<u64>) {
        match self.state {
            NodeState::Ready | NodeState::Recovering | NodeState::Full => (NodeState::Lost, None),
            NodeState::Reloading if now_ms >= self.deadline_ms() => {
                (NodeState::Lost, Some(self.since_ms))
            }
            state => (state, Some(self.since_ms)),
        }
    }
}

/// A node's current state.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct NodeStatus {
    /// Its name.
    pub node: String,
    pub state: NodeState,
    /// The start of that state, Unix time, ms. Unknown for a node of an older release, and for a loss
    /// that the leader has not recorded yet.
    pub since_ms: Option<u64>,
}

/// A change to a node's record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RecordChange {
    /// Replace it with this record of the loss.
    MarkLost(Box<NodeRecord>),
    /// Delete it, for this reason.
    Forget(&'static str),
}

/// The changes that the cluster's leader has to make to node records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeUpkeep {
    /// Each node's name, the revision of its record, and the change.
    pub(crate) changes: Vec<(String, i64, RecordChange)>,
    /// When to check again even if nothing is written, Unix time, ms.
    pub due_ms: Option<u64>,
}

impl NodeUpkeep {
    /// Returns whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

impl JobSnapshot {
    /// Returns the state of every node that has an offer or a record, sorted by name.
    pub fn node_statuses(&self, now_ms: u64) -> Vec<NodeStatus> {
        let names: BTreeSet<&String> = self.offers.keys().chain(self.nodes.keys()).collect();
        names.into_iter().filter_map(|node| self.node_status(node, now_ms)).collect()
    }

    pub(crate) fn node_status(&self, node: &str, now_ms: u64) -> Option<NodeStatus> {
        let record = self.nodes.get(node).map(|stored| &stored.record);
        let (state, since_ms) = match self.offers.get(node) {
            Some(offer) => {
                let state = offer.record.state();
                let record = record.filter(|r| r.session == offer.session && r.state == state);
                (state, record.map(|record| record.since_ms))
            }
            None => record?.absent_state(now_ms),
        };
        Some(NodeStatus { node: node.to_owned(), state, since_ms })
    }

    /// Returns the constraint that excludes nodes with a full disk, if there are any.
    pub(crate) fn disk_constraint(&self) -> Option<Constraint> {
        let is_full = |offer: &Stored<NodeOffer>| offer.record.state() == NodeState::Full;
        self.offers.values().any(is_full).then(disk_not_full)
    }

    /// Decides which losses to record and which node records to delete.
    pub fn node_upkeep(&self, now_ms: u64) -> NodeUpkeep {
        let (mut changes, mut retained) = (Vec::new(), Vec::new());
        for (node, stored) in &self.nodes {
            let record = &stored.record;
            let (state, since_ms) = record.absent_state(now_ms);
            let change = match self.offers.get(node) {
                Some(offer) if offer.session == record.session => continue,
                // An older release does not record a clean stop, so it would look like a loss.
                Some(_) => RecordChange::Forget("the node runs an older release"),
                None if state != record.state => {
                    let since_ms = since_ms.unwrap_or(now_ms);
                    RecordChange::MarkLost(NodeRecord { state, since_ms, ..record.clone() }.into())
                }
                None if now_ms >= record.deadline_ms() => {
                    RecordChange::Forget("the node has been offline for too long")
                }
                None => {
                    retained.push((node, stored));
                    continue;
                }
            };
            changes.push((node.clone(), stored.modified, change));
        }
        retained.sort_by_key(|(_, stored)| {
            (stored.record.state == NodeState::Stopped, Reverse(stored.record.since_ms))
        });
        for (node, stored) in retained.iter().skip(ABSENT_MAX) {
            let change = RecordChange::Forget("the limit on records of offline nodes was reached");
            changes.push(((*node).clone(), stored.modified, change));
        }
        let deadlines = retained.iter().map(|(_, stored)| stored.record.deadline_ms());
        let due_ms = if changes.is_empty() { deadlines.min() } else { Some(now_ms) };
        NodeUpkeep { changes, due_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Job;
    use crate::model::state::keys;
    use crate::model::state::records::encode;
    use crate::model::tests::fake_keyspace::FakeKeyspace;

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
        let NodeUpkeep { changes, due_ms } = store.snapshot().node_upkeep(now_ms);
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
    fn node_of_an_older_release_is_listed_but_never_lost() {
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
}
