//! The state of each node that runs jobs, including the nodes that are gone.
//!
//! A node's offer expires with its session, but its [`NodeRecord`] does not. The agent writes both in one
//! transaction, and updates the record when it stops cleanly. A record without an offer and without a
//! clean stop therefore means that the node is lost. The cluster's leader adds the time of the loss and
//! deletes old records; the scheduler cannot, because it may be lost with the last node.

use crate::{JobSnapshot, NodeOffer, Stored};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::{Constraint, DISK_FULL_ATTRIBUTE, RECOVERING_ATTRIBUTE, disk_not_full};

pub const DAY_MS: u64 = 86_400_000;
/// How long a lost node's record is retained.
pub const LOST_RETENTION_MS: u64 = 7 * DAY_MS;
/// How long a cleanly stopped node's record is retained.
pub const STOPPED_RETENTION_MS: u64 = DAY_MS;
/// A node that reloads its binary is lost if it is not back within this time.
pub const RELOAD_GRACE_MS: u64 = 30_000;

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
    pub fn state(&self) -> NodeState {
        if self.attributes.contains_key(DISK_FULL_ATTRIBUTE.0) {
            NodeState::Full
        } else if self.attributes.contains_key(RECOVERING_ATTRIBUTE.0) {
            NodeState::Recovering
        } else {
            NodeState::Ready
        }
    }

    /// Reports a state, as an attribute that constraints can match.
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
    #[serde(with = "crate::previous::attributes")]
    pub attributes: BTreeMap<String, String>,
    /// Its part of the containers' network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<synod_jobs_network::NodeNetwork>,
}

impl NodeRecord {
    /// Builds the record that accompanies an offer.
    pub fn new(offer: &NodeOffer, session: i64, since_ms: u64) -> NodeRecord {
        let machine = offer.machine.clone();
        let attributes = offer.attributes.clone();
        NodeRecord { state: offer.state(), since_ms, session, machine, attributes, network: None }
    }

    /// Returns the time at which this state times out or the record's retention ends.
    pub fn deadline_ms(&self) -> u64 {
        self.since_ms.saturating_add(match self.state {
            NodeState::Ready | NodeState::Recovering | NodeState::Full => 0,
            NodeState::Reloading => RELOAD_GRACE_MS,
            NodeState::Stopped => STOPPED_RETENTION_MS,
            NodeState::Lost => LOST_RETENTION_MS,
        })
    }

    /// Returns whether the node is replacing its binary, and is not late yet.
    pub fn is_reloading(&self, now_ms: u64) -> bool {
        self.absent_state(now_ms).0 == NodeState::Reloading
    }

    /// Returns the state and its start, given that the node has no offer.
    pub fn absent_state(&self, now_ms: u64) -> (NodeState, Option<u64>) {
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
    /// The start of that state, Unix time, ms. Unknown while the node's record lags behind.
    pub since_ms: Option<u64>,
}

/// A change to a node's record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecordChange {
    /// Replace it with this record of the loss.
    MarkLost(Box<NodeRecord>),
    /// Delete it, for this reason.
    Forget(&'static str),
}

/// The changes that the cluster's leader has to make to node records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeUpkeep {
    /// Each node's name, the revision of its record, and the change.
    pub changes: Vec<(String, i64, RecordChange)>,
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

    pub fn node_status(&self, node: &str, now_ms: u64) -> Option<NodeStatus> {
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
}
