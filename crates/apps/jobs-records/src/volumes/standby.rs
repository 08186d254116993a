//! Standbys: recent copies of a group of volumes on another machine, and the recovery from them.
//!
//! **Invariants**
//! - Only the scheduler assigns a standby, and its node says in its offer what it has. A worker therefore
//!   cannot grant itself another node's volumes.
//! - A standby follows one set of directories. Volumes that get other directories get another standby.

pub mod failover;
pub mod planned;
pub mod upkeep;

use crate::state::snapshot::{OfferTable, StandbyTable};
use crate::volumes::placement::lacks_volume_data;
use crate::volumes::switch::volume_group;
use crate::{Job, JobSnapshot, VolumeId, VolumeKey, VolumeRecord};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

pub const DEFAULT_INTERVAL_MS: u64 = 60_000;
const INTERVALS_MS: RangeInclusive<u64> = 1_000..=86_400_000;

/// Tells a node to keep a standby. The ID in its key is the creation time that its directories get when
/// they become volumes or orphans.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct StandbyRecord {
    pub node: String,
    /// The node that has the volumes.
    pub source: String,
    pub volumes: Vec<VolumeId>,
    pub application: String,
    pub interval_ms: u64,
    /// Those of the volumes that a user has deleted.
    #[serde(default)]
    pub removed: BTreeSet<VolumeKey>,
    /// Whether the node is to delete the copy.
    #[serde(default)]
    pub is_retired: bool,
    /// Set while the copy may take over without an operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub armed: Option<failover::Armed>,
}

/// What a node has of a standby.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct StandbyReport {
    pub id: u64,
    pub application: String,
    /// The moment that the copy shows, by the source's clock. `None` without a usable copy.
    pub copied_ms: Option<u64>,
    pub bytes: u64,
    /// The volumes that have no file in the copy, as `NAME/NUMBER`.
    pub empty: BTreeSet<String>,
    /// How long the last copy paused the programs.
    pub paused_ms: u64,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// Whether a recovery has begun to take the copy, which then stays as it is.
    pub is_sealed: bool,
    /// Whether the copy has become directories of volumes, as a failover has asked.
    pub is_promoted: bool,
    pub is_deleted: bool,
    /// Whether the copy differs from what was sent. It has no `copied_ms` until it is repaired.
    pub is_damaged: bool,
    /// When the node last finished reading the whole copy and found it intact, by its own clock.
    pub verified_ms: Option<u64>,
}

impl VolumeRecord {
    /// Returns whether the volume's data is that of this directory, or went on from it on another node.
    pub fn continues(&self, id: &VolumeId) -> bool {
        self.created_ms == id.created_ms || self.moved_from_ms == Some(id.created_ms)
    }
}

impl Job {
    pub fn has_standby(&self) -> bool {
        self.volumes.iter().any(|mount| mount.standby_ms.is_some())
    }

    pub(crate) fn validate_standbys(&self) -> Result<(), String> {
        for mount in &self.volumes {
            let reason = match mount.standby_ms {
                Some(ms) if !INTERVALS_MS.contains(&ms) => {
                    "the interval of its standby must be 1s to 24h"
                }
                Some(_) if self.is_replicated_database() => {
                    "a replicated database cannot have a standby, because its replicas are its copies"
                }
                _ => continue,
            };
            return Err(format!("volume {}: {reason}", mount.name));
        }
        Ok(())
    }
}

/// Returns the groups of volumes that are to have a standby, each with its shortest interval.
pub fn standby_groups(view: &JobSnapshot) -> BTreeMap<BTreeSet<VolumeKey>, u64> {
    let mut groups: BTreeMap<BTreeSet<VolumeKey>, u64> = BTreeMap::new();
    let records = view.jobs.values().map(|stored| &stored.record);
    for record in records.filter(|r| r.job.has_standby() && !r.stopped && !view.has_ended(r)) {
        for mount in &record.job.volumes {
            let Some(interval_ms) = mount.standby_ms else { continue };
            let keys = BTreeSet::from_iter((0..record.job.count).map(|task| mount.key(task)));
            for key in keys.iter().filter(|key| view.volumes.contains_key(*key)) {
                let shortest = groups
                    .entry(volume_group(&view.jobs, &view.volumes, key))
                    .or_insert(interval_ms);
                *shortest = interval_ms.min(*shortest);
            }
        }
    }
    groups
}

pub fn standby_report<'a>(
    offers: &'a OfferTable,
    standbys: &'a StandbyTable,
    id: u64,
) -> Option<&'a StandbyReport> {
    let offer = offers.get(&standbys.get(&id)?.record.node)?;
    offer.record.standbys.iter().find(|report| report.id == id)
}

/// Returns whether a volume's node is down, or lacks its directory.
pub fn is_out_of_reach(view: &JobSnapshot, key: &VolumeKey) -> bool {
    let is_up =
        view.volumes.get(key).is_some_and(|stored| view.offers.contains_key(&stored.record.node));
    !is_up || lacks_volume_data(view, "", key)
}
