//! The report on a cluster's version, and on an upgrade that is under way.

use serde::{Deserialize, Serialize};

/// The path at which a node serves its [`UpgradeStatus`].
pub const UPGRADE_PATH: &str = "/synod/upgrade";

/// The directory, in a member's data directory, of the snapshot from before the migrations.
pub const SNAPSHOT_DIR: &str = "before-upgrade";

/// The cluster's version, as one member sees it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct UpgradeStatus {
    /// The cluster's version. No older program can join.
    pub version: u32,
    /// The latest migration that has finished.
    pub migrated: u32,
    /// The version of the program that answers.
    pub program: u32,
    /// The nodes that keep the cluster's version from rising to `program`.
    pub waiting_for: Vec<Holdout>,
    /// The member that has saved a snapshot before the version last rose.
    pub snapshot_member: Option<String>,
}

/// A node that is not known to be upgraded.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Holdout {
    pub node: String,
    /// The version of its program, or `None` if it does not answer.
    pub version: Option<u32>,
}

impl UpgradeStatus {
    /// Says what the upgrade is waiting for. Returns `None` once it has finished.
    pub fn progress(&self) -> Option<String> {
        if self.migrated >= self.program {
            return None;
        }
        if self.waiting_for.is_empty() {
            return Some("the leader is migrating the stored data".into());
        }

        let steps = self.waiting_for.iter().map(|Holdout { node, version }| match version {
            Some(_) => format!("upgrade {node}"),
            None => format!("start {node}, or remove it from the cluster"),
        });
        Some(Vec::from_iter(steps).join("; "))
    }
}
