//! Standbys: recent copies of a group of volumes on another machine, and the recovery from them.
//!
//! **Invariants**
//! - Only the scheduler assigns a standby, and its node says in its offer what it has. A worker therefore
//!   cannot grant itself another node's volumes.
//! - A standby follows one set of directories. Volumes that get other directories get another standby.

pub mod failover;
pub mod planned;
pub mod recovery;
pub mod upkeep;

use crate::state::keys;
use crate::state::snapshot::{OfferTable, StandbyTable};
use crate::volumes::placement::lacks_volume_data;
use crate::volumes::standby::failover::status::failover_status;
use crate::volumes::standby::upkeep::choose_standby_node;
use crate::volumes::switch::{plan_switch, volume_group};
use crate::{Job, JobSnapshot, VolumeId, VolumeKey, VolumeRecord, VolumeSwitch};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

pub const DEFAULT_INTERVAL_MS: u64 = 60_000;
const INTERVALS_MS: RangeInclusive<u64> = 1_000..=86_400_000;
/// The time between two copies is at least this many times the pause that the first one took.
pub const PAUSE_FACTOR: u32 = 100;
/// A copy is old after this many intervals and the margin.
const OLD_INTERVALS: u64 = 3;
const OLD_MARGIN_MS: u64 = 30_000;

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

/// A volume's standby, as users see it.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct StandbyStatus {
    pub node: Option<String>,
    pub copied_ms: Option<u64>,
    pub age_ms: Option<u64>,
    /// It exceeds the configured one if the pauses are long.
    pub interval_ms: u64,
    pub configured_interval_ms: u64,
    /// Whether there is a copy, and it is not old.
    pub is_current: bool,
    pub is_damaged: bool,
    pub verified_ms: Option<u64>,
    /// What keeps the next copy from being made.
    pub problem: Option<String>,
    pub failover: Option<failover::FailoverStatus>,
}

/// A copy that a recovery can use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StandbyCopy {
    pub id: u64,
    pub node: String,
    pub copied_ms: u64,
}

impl VolumeRecord {
    /// Returns whether the volume's data is that of this directory, or went on from it on another node.
    fn continues(&self, id: &VolumeId) -> bool {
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

impl JobSnapshot {
    /// Describes the standby of each volume that has one, or should have.
    pub fn standby_statuses(&self, now_ms: u64) -> BTreeMap<VolumeKey, StandbyStatus> {
        let kept = self.standbys.values().map(|stored| {
            (
                BTreeSet::from_iter(stored.record.volumes.iter().map(VolumeId::key)),
                stored.record.interval_ms,
            )
        });
        let kept = kept.filter(|(group, _)| best_standby(self, group).is_some());
        let mut statuses = BTreeMap::new();
        for (group, interval_ms) in kept.chain(standby_groups(self)) {
            let status = standby_status(self, &group, interval_ms, now_ms);
            statuses.extend(group.into_iter().map(|key| (key, status.clone())));
        }
        statuses
    }
}

/// Returns the groups of volumes that are to have a standby, each with its shortest interval.
fn standby_groups(view: &JobSnapshot) -> BTreeMap<BTreeSet<VolumeKey>, u64> {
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

fn standby_report<'a>(
    offers: &'a OfferTable,
    standbys: &'a StandbyTable,
    id: u64,
) -> Option<&'a StandbyReport> {
    let offer = offers.get(&standbys.get(&id)?.record.node)?;
    offer.record.standbys.iter().find(|report| report.id == id)
}

/// Returns the standby on another node that has the newest copy of a whole group, or else the newest
/// that has none.
fn best_standby<'a>(
    view: &'a JobSnapshot,
    group: &BTreeSet<VolumeKey>,
) -> Option<(u64, &'a StandbyRecord)> {
    let has = |standby: &StandbyRecord, key: &VolumeKey| {
        view.volumes.get(key).is_some_and(|volume| {
            volume.record.node != standby.node
                && standby.volumes.iter().any(|id| id.key() == *key && volume.record.continues(id))
        })
    };
    let all = view.standbys.iter().map(|(id, stored)| (*id, &stored.record));
    all.filter(|(_, standby)| !standby.is_retired && group.iter().all(|key| has(standby, key)))
        .max_by_key(|(id, _)| {
            standby_report(&view.offers, &view.standbys, *id).and_then(|report| report.copied_ms)
        })
}

/// Returns the newest copy of a volume's group on a node that is up.
pub fn standby_copy(view: &JobSnapshot, key: &VolumeKey) -> Option<StandbyCopy> {
    if view.standbys.is_empty() {
        return None;
    }
    let (id, standby) = best_standby(view, &volume_group(&view.jobs, &view.volumes, key))?;
    let copied_ms = standby_report(&view.offers, &view.standbys, id)?.copied_ms?;
    Some(StandbyCopy { id, node: standby.node.clone(), copied_ms })
}

fn standby_status(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    configured_interval_ms: u64,
    now_ms: u64,
) -> StandbyStatus {
    let best = best_standby(view, group);
    let report = best
        .and_then(|(id, _)| standby_report(&view.offers, &view.standbys, id))
        .cloned()
        .unwrap_or_default();
    let node = best.map(|(_, standby)| standby.node.clone());
    let interval_ms =
        configured_interval_ms.max(report.paused_ms.saturating_mul(PAUSE_FACTOR.into()));
    let age_ms = report.copied_ms.map(|ms| now_ms.saturating_sub(ms));
    let old_ms = interval_ms.saturating_mul(OLD_INTERVALS).saturating_add(OLD_MARGIN_MS);
    let problem = match &node {
        Some(node) if report.is_damaged => Some(match &report.error {
            Some(error) => {
                format!("the copy on {node} is damaged, and not repaired yet: {error}")
            }
            None => format!("the copy on {node} is damaged, and is being repaired"),
        }),
        Some(node) if view.offers.contains_key(node) => report.error,
        Some(node) => Some(format!("{node} is down")),
        None => choose_standby_node(view, group, now_ms).err(),
    };
    let copied_ms = report.copied_ms;
    let is_current = age_ms.is_some_and(|ms| ms <= old_ms);
    StandbyStatus {
        node,
        copied_ms,
        age_ms,
        interval_ms,
        configured_interval_ms,
        is_current,
        is_damaged: report.is_damaged,
        verified_ms: report.verified_ms,
        problem,
        failover: failover_status(view, group, now_ms),
    }
}

/// Returns whether a volume's node is down, or lacks its directory.
pub fn is_out_of_reach(view: &JobSnapshot, key: &VolumeKey) -> bool {
    let is_up =
        view.volumes.get(key).is_some_and(|stored| view.offers.contains_key(&stored.record.node));
    !is_up || lacks_volume_data(view, "", key)
}

fn plan_takeover(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    node: &str,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let mut records = BTreeMap::new();
    for key in group {
        let stored = view
            .volumes
            .get(key)
            .ok_or_else(|| format!("volume {} not found", keys::label(key)))?;
        records.insert(key.clone(), stored.record.moved());
    }
    plan_switch(view, records, &view.jobs_with(group), node, now_ms)
}

/// Plans to switch a group to its copy. Every attempt names the same directories, so it finds those of
/// an interrupted one.
pub fn plan_promotion(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    copy: &StandbyCopy,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let mut switch = plan_takeover(view, group, &copy.node, now_ms)?;
    for record in switch.records.values_mut() {
        record.created_ms = copy.id;
        // The commit puts in its own time.
        if record.replaced_ms == switch.created_ms {
            record.replaced_ms = copy.id;
        }
    }
    switch.created_ms = copy.id;
    Ok(switch)
}

/// Returns whether `node` keeps the standby `id` of exactly these directories of `source`.
pub fn keeps_standby(
    standbys: &StandbyTable,
    node: &str,
    id: u64,
    source: &str,
    volumes: &[VolumeId],
) -> bool {
    standbys.get(&id).map(|stored| &stored.record).is_some_and(|standby| {
        !standby.is_retired
            && standby.node == node
            && standby.source == source
            && standby.volumes == volumes
    })
}
